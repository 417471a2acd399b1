//! The coordinator group for operators: membership status and changes.

pub mod service;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use grayfin_coordinator_core::{
    Cmd, Response, State,
    state::{GroupAction, GroupChangeRecord, joining::GroupChangeRequest},
};
use grayfin_proto::{
    tls::{
        certificate_files,
        certificates::{self, Identity},
    },
    v1::{
        ControlResponse, CoordinatorLine, CoordinatorsAct, CoordinatorsAction, CoordinatorsRequest,
        CoordinatorsResponse, Empty, Introduction, group_client::GroupClient,
    },
};
use grayfin_types::{Code, Incarnation};
use tokio::task::JoinSet;
use tonic::{Request, Status};

use crate::{
    auth::{self, check_reason, check_request_id, control_answer},
    context::CoordinatorContext,
    raft::{Member, MembershipChange, Store, StoreRefusal, is_restored},
};

/// Fails unless this coordinator is the confirmed leader, and drives.
pub(crate) async fn require_leader(ctx: &CoordinatorContext) -> Result<(), Status> {
    let Err(why) = confirm_leadership(ctx).await else { return Ok(()) };
    if matches!(why, StoreRefusal::NoQuorum | StoreRefusal::NotLeader { leader: None })
        && let Some(explanation) = explain_no_leader(ctx).await
    {
        return Err(auth::status_with(Code::NoQuorum, tonic::Code::Unavailable, &explanation));
    }
    Err(auth::refusal_status(&why))
}

/// Confirms that this coordinator is the leader and drives.
pub(crate) async fn confirm_leadership(ctx: &CoordinatorContext) -> Result<(), StoreRefusal> {
    ctx.store.ensure_linearizable().await?;
    // A leader may not be ready yet: it drives only after its leadership was recorded.
    if ctx.is_driving() { Ok(()) } else { Err(StoreRefusal::NotLeader { leader: None }) }
}

/// A change waits up to a minute for a new member to catch up, and then for two quorums.
pub(crate) const CHANGE_MAX: Duration = Duration::from_secs(90);

/// The longest address that is stored.
const ADDRESS_MAX: usize = 4_096;

/// Describes the group as this coordinator sees it.
pub(crate) async fn describe_group(ctx: &CoordinatorContext) -> CoordinatorsResponse {
    let members = ctx.store.members();
    let (confirmation, probes) = tokio::join!(
        ctx.store.ensure_linearizable(),
        probe_members(&ctx.config.tls, ctx.store.as_ref(), &members)
    );
    let leadership = ctx.leadership();
    let state = ctx.store.state();

    let coordinators: Vec<CoordinatorLine> =
        members.into_iter().map(|member| describe_member(ctx, &state, member, &probes)).collect();

    // A diverged coordinator starts no election, so it remembers its last leader forever.
    let is_defunct =
        |line: &CoordinatorLine| line.diverged || (!line.reached && ctx.store.is_diverged());
    let leader = leadership.leader.map(|(id, _)| id);
    let leader =
        leader.filter(|id| !coordinators.iter().any(|line| line.id == *id && is_defunct(line)));

    CoordinatorsResponse {
        answering: ctx.store.id(),
        leader: leader.unwrap_or(0),
        term: leadership.term.0,
        coordinators,
        group: state.group.clone(),
        incarnation: state.incarnation.0,
        confirmed: confirmation.is_ok(),
        acts: state.coordinators.audit_log.iter().map(record_to_proto).collect(),
    }
}

/// Describes this coordinator from its own state, and any other from its answer to the probe.
fn describe_member(
    ctx: &CoordinatorContext,
    state: &State,
    member: Member,
    probes: &[MemberReachability],
) -> CoordinatorLine {
    let probe = probes.iter().find(|it| it.id == member.id);
    let error = probe.and_then(|probe| probe.silent.clone());
    let peer = probe.and_then(|probe| probe.introduction.as_ref());
    let (group, incarnation, diverged) = if member.id == ctx.store.id() {
        (state.group.clone(), state.incarnation.0, ctx.store.is_diverged())
    } else if let Some(peer) = peer {
        (peer.group.clone(), peer.incarnation.unwrap_or(0), is_diverged(state, &member, peer))
    } else {
        (String::new(), 0, false)
    };
    let state_differs = if member.id == ctx.store.id() {
        ctx.store.state_differs()
    } else {
        peer.is_some_and(|it| it.state_differs)
    };
    CoordinatorLine {
        group,
        incarnation,
        diverged,
        state_differs,
        id: member.id,
        address: member.address,
        voter: member.voter,
        reached: error.is_none(),
        why: error.unwrap_or_default(),
        behind: member.behind.unwrap_or(0),
    }
}

/// Whether a member lacks the state that was restored before it was added. It may not know that
/// itself.
fn is_diverged(state: &State, member: &Member, peer: &Introduction) -> bool {
    let differs = match peer.incarnation {
        // Without a group it may still be waiting for its snapshot.
        Some(incarnation) => !peer.group.is_empty() && Incarnation(incarnation) < state.incarnation,
        None => member.voter && peer.group != state.group,
    };
    peer.diverged || is_restored(state.incarnation) && differs
}

/// Returns the ids of the probed members that are diverged.
fn diverged_members(state: &State, members: &[Member], probes: &[MemberReachability]) -> Vec<u64> {
    let introduction_of = |id| probes.iter().find(|probe| probe.id == id)?.introduction.as_ref();
    let diverged = members.iter().filter(|member| {
        introduction_of(member.id).is_some_and(|peer| is_diverged(state, member, peer))
    });
    diverged.map(|member| member.id).collect()
}

fn record_to_proto(record: &GroupChangeRecord) -> CoordinatorsAct {
    CoordinatorsAct {
        at_ms: record.at_ms,
        by: record.by.clone(),
        signed_with: record.cert_serial.clone(),
        what: record.what.to_string(),
        id: record.id,
        address: record.address.clone(),
        certificate: record.certificate.clone(),
        reason: record.reason.clone(),
    }
}

/// Explains why there is no leader: which coordinators are unreachable, or diverged. `None` if no
/// cause is found.
async fn explain_no_leader(ctx: &CoordinatorContext) -> Option<String> {
    let voters: Vec<Member> = ctx.store.members().into_iter().filter(|m| m.voter).collect();
    if voters.len() < 2 {
        return None;
    }

    let probes = probe_members(&ctx.config.tls, ctx.store.as_ref(), &voters).await;
    let diverged = diverged_members(&ctx.store.state(), &voters, &probes);
    let unreachable: Vec<String> = probes
        .into_iter()
        .filter_map(|probe| {
            let why = probe.silent?;
            let member = voters.iter().find(|member| member.id == probe.id)?;
            Some(format!("coordinator {} at {} ({why})", member.id, member.address))
        })
        .collect();

    let quorum = voters.len() / 2 + 1;
    let reachable = voters.len() - unreachable.len();
    if reachable >= quorum {
        return diverged.first().map(|id| auth::describe_divergence(*id));
    }
    let detail = format!(
        "{reachable} of {} coordinators answer and {quorum} are needed; missing: {}",
        voters.len(),
        unreachable.join(", ")
    );
    Some(format!("the coordinators have no majority: {detail}"))
}

/// Changes the group in steps; a retry resumes where the first attempt stopped.
pub(crate) async fn change_group(
    ctx: &CoordinatorContext,
    request: CoordinatorsRequest,
    operator: auth::Operator,
) -> Result<ControlResponse, Status> {
    check_request_id(&request.request_id)?;
    check_reason(&request.reason)?;
    if request.address.len() > ADDRESS_MAX {
        let why = format!("an address has {ADDRESS_MAX} bytes at most");
        return Err(auth::bad_request(&why));
    }
    // A repair needs no leader, because the group may be unable to elect one until it is repaired.
    if request.action() != CoordinatorsAction::Repair {
        require_leader(ctx).await?;
    }

    let is_revocation = request.action() == CoordinatorsAction::Revoke;
    let warning =
        if is_revocation { unknown_serial_warning(ctx, &request.certificate).await } else { None };
    let result = match request.action() {
        CoordinatorsAction::Add => add_member(ctx, request, operator).await,
        CoordinatorsAction::Remove => remove_member(ctx, request, operator).await,
        CoordinatorsAction::TransferLead => transfer_leadership(ctx, request, operator).await,
        CoordinatorsAction::Revoke => revoke_certificate(ctx, request, operator).await,
        CoordinatorsAction::Repair => repair_diverged(ctx, operator).await,
        CoordinatorsAction::Unspecified => {
            return Err(auth::bad_request("the action is missing or unknown"));
        }
    };

    match result {
        Ok(()) => Ok(ControlResponse {
            why: warning.unwrap_or_default(),
            ..control_answer(Response::Done)
        }),
        Err(StoreRefusal::Group(why)) => {
            Ok(control_answer(Response::Refused { code: Code::GroupChange, why }))
        }
        Err(refusal) => Err(auth::refusal_status(&refusal)),
    }
}

/// Adds a coordinator to the group, or updates its address. It joins as a learner before it becomes
/// a voter, so that it does not count towards the quorum while it is still empty.
async fn add_member(
    ctx: &CoordinatorContext,
    request: CoordinatorsRequest,
    operator: auth::Operator,
) -> Result<(), StoreRefusal> {
    let id = request.id;
    let address = request.address.clone();
    let revoked = revoked_certificates(ctx.store.as_ref());
    let peer = identify_peer(&ctx.config.tls, &address, revoked).await.map_err(|why| {
        StoreRefusal::Group(format!(
            "no new coordinator answers at `{address}`: {why}; start `grayfin serve` there with \
             `id = {id}`, `join = true` and an empty state directory"
        ))
    })?;
    check_new_member(ctx, &request, &peer)?;

    record_change(ctx, request, GroupAction::Add, operator).await?;
    let find_member = || ctx.store.members().into_iter().find(|member| member.id == id);
    if find_member().is_none() {
        tracing::info!(coordinator = id, address, "a newcomer learns the log");
        let instance = peer.instance;
        let address = address.clone();
        ctx.store.change_membership(MembershipChange::Learn { id, address, instance }).await?;
    }
    if find_member().is_some_and(|member| member.address != address) {
        tracing::info!(coordinator = id, address, "it is reached at another address");
        ctx.store.change_membership(MembershipChange::Move { id, address }).await?;
    }
    if find_member().is_some_and(|member| !member.voter) {
        ctx.store.change_membership(MembershipChange::Vote(id)).await?;
    }
    tracing::info!(coordinator = id, "it votes");
    Ok(())
}

/// Checks that the peer at the requested address may be added. It must be in no group yet, or be
/// a member with the same state directory (`instance`) as before.
fn check_new_member(
    ctx: &CoordinatorContext,
    request: &CoordinatorsRequest,
    peer: &Introduction,
) -> Result<(), StoreRefusal> {
    let id = request.id;
    let address = &request.address;
    if peer.id != id {
        return Err(StoreRefusal::Group(format!(
            "coordinator {} answers at `{address}`, not coordinator {id}",
            peer.id
        )));
    }

    match ctx.store.members().into_iter().find(|member| member.id == id) {
        Some(member) if member.instance == peer.instance && !member.voter && peer.diverged => {
            Err(StoreRefusal::Group(auth::describe_divergence(id)))
        }
        Some(member) if member.instance == peer.instance => Ok(()),
        Some(_) => Err(StoreRefusal::Group(format!(
            "coordinator {id} has another state directory than before, and may have forgotten its \
             votes: remove it from the group, and add the new one under a number that was never \
             used"
        ))),
        None if peer.grouped => Err(StoreRefusal::Group(format!(
            "coordinator {id} at `{address}` is, or was, part of a group (`{}`): give it an empty \
             state directory and `join = true`",
            peer.group
        ))),
        None => Ok(()),
    }
}

/// Copies this coordinator's state to every diverged member. The log cannot record this, as there
/// may be no leader; nothing that the group has committed changes.
async fn repair_diverged(
    ctx: &CoordinatorContext,
    operator: auth::Operator,
) -> Result<(), StoreRefusal> {
    let state = ctx.store.state();
    let members = ctx.store.members();
    if !is_restored(state.incarnation) {
        return Err(StoreRefusal::Group(format!(
            "coordinator {} does not have a restored state",
            ctx.store.id()
        )));
    }

    let probes = probe_members(&ctx.config.tls, ctx.store.as_ref(), &members).await;
    let mut outcome = Ok(());
    for id in diverged_members(&state, &members, &probes) {
        tracing::info!(
            coordinator = id,
            by = operator.name,
            certificate = operator.certificate,
            "repair the state"
        );
        // Continue after a failure: a repaired member may make a leader possible, which the next
        // one needs.
        let result = ctx.store.change_membership(MembershipChange::Repair(id)).await;
        outcome = outcome.and(result);
    }
    outcome
}

async fn remove_member(
    ctx: &CoordinatorContext,
    request: CoordinatorsRequest,
    operator: auth::Operator,
) -> Result<(), StoreRefusal> {
    let id = request.id;
    let members = ctx.store.members();
    let is_removed = ctx.store.state().coordinators.removed.contains(&id);
    let Some(member) = members.iter().find(|member| member.id == id) else {
        return if is_removed {
            Ok(())
        } else {
            Err(StoreRefusal::Group(format!("there is no coordinator {id} in the group")))
        };
    };
    if id == ctx.store.id() {
        return Err(StoreRefusal::Group(format!(
            "coordinator {id} leads: `grayfin coordinator transfer-lead` first"
        )));
    }

    if member.voter {
        ensure_majority_without(ctx, &members, id).await?;
    }

    record_change(ctx, request, GroupAction::Remove, operator).await?;
    ctx.store.change_membership(MembershipChange::Drop(id)).await?;
    tracing::info!(coordinator = id, "it was removed from the group");
    Ok(())
}

/// Fails unless a majority of the voters other than `id` answers.
async fn ensure_majority_without(
    ctx: &CoordinatorContext,
    members: &[Member],
    id: u64,
) -> Result<(), StoreRefusal> {
    let other_voters: Vec<Member> =
        members.iter().filter(|it| it.voter && it.id != id).cloned().collect();
    let probes = probe_members(&ctx.config.tls, ctx.store.as_ref(), &other_voters).await;
    let unreachable: Vec<u64> =
        probes.iter().filter(|it| it.silent.is_some()).map(|it| it.id).collect();
    let reachable = other_voters.len() - unreachable.len();
    let quorum = other_voters.len() / 2 + 1;
    if reachable < quorum {
        return Err(StoreRefusal::Group(format!(
            "the group would lose its majority: of the {} that stay, coordinators \
                 {unreachable:?} do not answer",
            other_voters.len()
        )));
    }
    Ok(())
}

async fn transfer_leadership(
    ctx: &CoordinatorContext,
    mut request: CoordinatorsRequest,
    operator: auth::Operator,
) -> Result<(), StoreRefusal> {
    let local_id = ctx.store.id();
    if is_already_transferred(&ctx.store.state(), local_id, &request.request_id) {
        // Otherwise each retry would transfer the leadership again.
        return Ok(());
    }

    let voters: Vec<Member> = ctx.store.members().into_iter().filter(|m| m.voter).collect();
    let probes = probe_members(&ctx.config.tls, ctx.store.as_ref(), &voters).await;
    let reachable = probes.iter().filter(|it| it.silent.is_none()).count();
    if let Some(id) = diverged_members(&ctx.store.state(), &voters, &probes).first() {
        return Err(StoreRefusal::Group(auth::describe_divergence(*id)));
    }
    let quorum = voters.len() / 2 + 1;
    let has_successor = voters.len() >= 2 && reachable >= 2;
    if !has_successor || reachable < quorum {
        return Err(StoreRefusal::Group(format!(
            "nobody could take over: {reachable} of {} coordinators answer",
            voters.len()
        )));
    }

    request.id = local_id;
    record_change(ctx, request, GroupAction::TransferLead, operator).await?;
    ctx.store.change_membership(MembershipChange::TransferLeader).await
}

/// Whether another coordinator has already transferred the leadership for this request. A transfer
/// is recorded first and may then fail, which leaves the old leader in place.
fn is_already_transferred(state: &State, local_id: u64, request_id: &str) -> bool {
    let mut newest_first = state.coordinators.audit_log.iter().rev();
    let last_transfer = newest_first.find(|record| record.what == GroupAction::TransferLead);
    let digest =
        grayfin_coordinator_core::apply::requests::transfer_digest(&crate::raft::sha256_hex);
    state.request_digests.get(request_id).is_some_and(|it| **it == *digest)
        && last_transfer.is_some_and(|record| record.id != local_id)
}

/// A mistyped number would be revoked in silence, and its holder would keep the access. It is not
/// refused: a certificate that was never used, or only for reading, leaves no record.
async fn unknown_serial_warning(ctx: &CoordinatorContext, serial: &str) -> Option<String> {
    let serial = certificates::normalize_serial(serial)?;
    let state = ctx.store.state();
    let mut fleet_acts = state.fleet.fleet_rollouts.values().flat_map(|it| &it.audit_log);
    let is_in_state = state.coordinators.audit_log.iter().any(|it| it.cert_serial == serial)
        || fleet_acts.any(|it| it.cert_serial == serial);
    if is_in_state {
        return None;
    }

    let warning = format!(
        "{serial} is revoked, but Grayfin has no record that an operator has used it. Check the \
         number: `grayfin help security.md` says how to find it"
    );
    let store = Arc::clone(&ctx.store);
    let search = tokio::task::spawn_blocking(move || store.has_event_signed_with(&serial));
    (!matches!(search.await, Ok(Ok(true)))).then_some(warning)
}

/// Revokes a certificate. Every coordinator refuses it from then on, and host agents learn of it at
/// their next hello.
async fn revoke_certificate(
    ctx: &CoordinatorContext,
    mut request: CoordinatorsRequest,
    operator: auth::Operator,
) -> Result<(), StoreRefusal> {
    request.certificate =
        certificates::normalize_serial(&request.certificate).ok_or_else(|| {
            StoreRefusal::Group(format!(
                "`{}` is not the serial number of a certificate",
                request.certificate
            ))
        })?;
    let is_agent = |holder: &str| matches!(holder.parse(), Ok(Identity::HostAgent { .. }));
    if !request.holder.is_empty() && !is_agent(&request.holder) {
        return Err(StoreRefusal::Group(format!("`{}` is not a host agent", request.holder)));
    }

    let local_serial = ctx.config.tls.serial().map_err(|e| StoreRefusal::Group(e.to_string()))?;
    if local_serial == request.certificate {
        return Err(StoreRefusal::Group(
            "it is the certificate of the coordinator that leads: copy the file, give the \
             coordinator another key and certificate, then revoke the copy"
                .to_owned(),
        ));
    }

    record_change(ctx, request, GroupAction::Revoke, operator).await?;
    // Make read-only host agents reconnect: some may be read-only only because of what the
    // certificate's holder reported.
    let state = ctx.store.state();
    for host in state.hosts.values().filter(|it| it.stale_ledger.is_some()) {
        ctx.agent_sessions.disconnect(
            &host.host,
            Status::unavailable("a certificate was revoked: connect again"),
        );
    }
    Ok(())
}

/// Updates this coordinator's address in the membership to match its configuration.
pub(crate) async fn sync_own_address(ctx: &CoordinatorContext) {
    let id = ctx.store.id();
    let address = ctx.config.advertise.clone();
    let members = ctx.store.members();
    if members.iter().all(|member| member.id != id || member.address == address) {
        return;
    }
    match ctx.store.change_membership(MembershipChange::Move { id, address: address.clone() }).await
    {
        Ok(()) => tracing::info!(address, "others reach this coordinator at another address now"),
        Err(error) => tracing::warn!(%error, address, "the group keeps the old address for now"),
    }
}

/// Returns an id that no coordinator of the group ever had.
pub(crate) fn next_member_id(ctx: &CoordinatorContext) -> u64 {
    let state = ctx.store.state();
    let members = ctx.store.members().into_iter().map(|member| member.id);
    let used_ids = state.coordinators.removed.iter().chain(&state.joining.coordinators).copied();
    members.chain(used_ids).max().unwrap_or_default().saturating_add(1)
}

/// Persists who requested a change and when, before it is carried out.
async fn record_change(
    ctx: &CoordinatorContext,
    request: CoordinatorsRequest,
    action: GroupAction,
    operator: auth::Operator,
) -> Result<(), StoreRefusal> {
    tracing::info!(what = %action, coordinator = request.id, by = operator.name, reason = request.reason, "operator's request");
    let command = Cmd::Coordinators(GroupChangeRequest {
        request_id: request.request_id,
        what: action,
        id: request.id,
        address: request.address,
        certificate: request.certificate,
        holder: request.holder,
        reason: request.reason,
        by: operator.name,
    });
    let response = control_answer(ctx.store.propose_signed(&operator.certificate, command).await?);
    if response.accepted { Ok(()) } else { Err(StoreRefusal::Group(response.why)) }
}

/// The timeout for a live peer's response, which needs no disk I/O.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether a member of the coordinator group responded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberReachability {
    /// The member's id.
    pub id: u64,
    /// The error, if it did not respond.
    pub silent: Option<String>,
    /// Its response; `None` for the probing coordinator itself.
    pub introduction: Option<Introduction>,
}

/// Returns the revoked certificates, which no coordinator may present.
pub fn revoked_certificates(store: &dyn Store) -> Arc<BTreeSet<String>> {
    Arc::new(store.state().coordinators.revoked.clone())
}

/// Asks the coordinator at an address for its identity. A peer with a revoked certificate is
/// rejected.
pub async fn identify_peer(
    files: &certificate_files::TlsFiles,
    address: &str,
    revoked: Arc<BTreeSet<String>>,
) -> Result<Introduction, String> {
    call_introduce(files, address, revoked).await.map_err(|status| auth::describe_status(&status))
}

/// Asks the coordinator at an address whether it considers this one removed, and returns its
/// message if so. A peer with a revoked certificate is rejected.
async fn query_removal(
    files: &certificate_files::TlsFiles,
    address: &str,
    revoked: Arc<BTreeSet<String>>,
) -> Option<String> {
    let status = call_introduce(files, address, revoked).await.err()?;
    let is_removed = status.code() == tonic::Code::PermissionDenied
        && auth::has_code(&status, Code::CoordinatorRefused);
    is_removed.then(|| status.message().to_owned())
}

async fn call_introduce(
    files: &certificate_files::TlsFiles,
    address: &str,
    revoked: Arc<BTreeSet<String>>,
) -> Result<Introduction, Status> {
    let channel = files.channel_with_revoked(address, revoked);
    let channel = channel.map_err(|e| Status::unavailable(e.to_string()))?;

    let mut request = Request::new(Empty {});
    request.set_timeout(RESPONSE_TIMEOUT);
    let call = async move { GroupClient::new(channel).introduce(request).await };
    match tokio::time::timeout(RESPONSE_TIMEOUT, call).await {
        Ok(result) => result.map(tonic::Response::into_inner),
        Err(_) => {
            let why = format!("no answer within {} s", RESPONSE_TIMEOUT.as_secs());
            Err(Status::deadline_exceeded(why))
        }
    }
}

/// Probes these members concurrently. The results are sorted by id.
pub async fn probe_members(
    files: &certificate_files::TlsFiles,
    store: &dyn Store,
    members: &[Member],
) -> Vec<MemberReachability> {
    let local_id = store.id();
    let revoked = revoked_certificates(store);
    let mut tasks = JoinSet::new();
    for member in members.iter().filter(|member| member.id != local_id).cloned() {
        let files = files.clone();
        let revoked = Arc::clone(&revoked);
        tasks.spawn(async move {
            let result = match identify_peer(&files, &member.address, revoked).await {
                Ok(peer) if peer.id != member.id => {
                    Err(format!("coordinator {} answers there", peer.id))
                }
                Ok(peer) if peer.instance != member.instance => {
                    Err("it has another state directory than the group knows".to_owned())
                }
                result => result,
            };
            MemberReachability {
                id: member.id,
                silent: result.as_ref().err().cloned(),
                introduction: result.ok(),
            }
        });
    }

    let mut probes = tasks.join_all().await;
    probes.push(MemberReachability { id: local_id, silent: None, introduction: None });
    probes.sort_by_key(|probe| probe.id);
    probes
}
