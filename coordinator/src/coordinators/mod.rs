//! The coordinator group for operators: membership status and changes.

pub mod service;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use grayfin_coordinator_core::{
    Cmd, Response, State,
    state::{GroupAction, GroupChangeRecord, joining::GroupChangeRequest},
};
use grayfin_proto::{
    certificate_files,
    certificates::{self, Identity},
    v1::{
        ControlAnswer, CoordinatorLine, CoordinatorsAct, CoordinatorsAction, CoordinatorsAnswer,
        CoordinatorsRequest, Empty, Introduction, group_client::GroupClient,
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
        && let Some(missing) = explain_no_leader(ctx).await
    {
        return Err(auth::status_with(Code::NoQuorum, tonic::Code::Unavailable, &missing));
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
pub(crate) async fn describe_group(ctx: &CoordinatorContext) -> CoordinatorsAnswer {
    let members = ctx.store.members();
    let (confirmed, reached) = tokio::join!(
        ctx.store.ensure_linearizable(),
        probe_members(&ctx.config.tls, ctx.store.as_ref(), &members)
    );
    let leadership = ctx.leadership();
    let state = ctx.store.state();
    let line = |member: Member| {
        let found = reached.iter().find(|reached| reached.id == member.id);
        let silent = found.and_then(|reached| reached.silent.clone());
        let who = found.and_then(|reached| reached.who.as_ref());
        let (group, incarnation, diverged) = match who {
            _ if member.id == ctx.store.id() => {
                (state.group.clone(), state.incarnation.0, ctx.store.is_diverged())
            }
            Some(who) => {
                (who.group.clone(), who.incarnation.unwrap_or(0), is_diverged(&state, &member, who))
            }
            None => (String::new(), 0, false),
        };
        CoordinatorLine {
            group,
            incarnation,
            diverged,
            id: member.id,
            address: member.address,
            voter: member.voter,
            reached: silent.is_none(),
            why: silent.unwrap_or_default(),
            behind: member.behind.unwrap_or(0),
        }
    };
    let coordinators: Vec<CoordinatorLine> = members.into_iter().map(line).collect();
    // A diverged coordinator starts no election, so it remembers its last leader forever.
    let is_gone = |one: &CoordinatorLine| one.diverged || !one.reached && ctx.store.is_diverged();
    let leader = leadership.leader.map(|(id, _)| id);
    let leader = leader.filter(|id| !coordinators.iter().any(|one| one.id == *id && is_gone(one)));
    CoordinatorsAnswer {
        answering: ctx.store.id(),
        leader: leader.unwrap_or(0),
        term: leadership.term.0,
        coordinators,
        group: state.group.clone(),
        incarnation: state.incarnation.0,
        confirmed: confirmed.is_ok(),
        acts: state.coordinators.acts.iter().map(record_to_proto).collect(),
    }
}

/// Whether a member lacks the state that was restored before it was added. It may not know that itself.
fn is_diverged(own: &State, member: &Member, who: &Introduction) -> bool {
    let differs = match who.incarnation {
        // Without a group it may still be waiting for its snapshot.
        Some(incarnation) => !who.group.is_empty() && Incarnation(incarnation) < own.incarnation,
        None => member.voter && who.group != own.group,
    };
    who.diverged || is_restored(own.incarnation) && differs
}

/// Returns the ids of the probed members that are diverged.
fn diverged_members(own: &State, members: &[Member], reached: &[MemberReachability]) -> Vec<u64> {
    let answer = |id| reached.iter().find(|reached| reached.id == id)?.who.as_ref();
    let diverged =
        members.iter().filter(|it| answer(it.id).is_some_and(|who| is_diverged(own, it, who)));
    diverged.map(|member| member.id).collect()
}

fn record_to_proto(act: &GroupChangeRecord) -> CoordinatorsAct {
    CoordinatorsAct {
        at_ms: act.at_ms,
        by: act.by.clone(),
        signed_with: act.signed_with.clone(),
        what: act.what.to_string(),
        id: act.id,
        address: act.address.clone(),
        certificate: act.certificate.clone(),
        reason: act.reason.clone(),
    }
}

/// Explains why there is no leader: which coordinators are unreachable, or diverged. `None` if no cause is found.
async fn explain_no_leader(ctx: &CoordinatorContext) -> Option<String> {
    let voters: Vec<Member> = ctx.store.members().into_iter().filter(|m| m.voter).collect();
    if voters.len() < 2 {
        return None;
    }
    let reached = probe_members(&ctx.config.tls, ctx.store.as_ref(), &voters).await;
    let diverged = diverged_members(&ctx.store.state(), &voters, &reached);
    let silent: Vec<String> = reached
        .into_iter()
        .filter_map(|reached| {
            let why = reached.silent?;
            let member = voters.iter().find(|member| member.id == reached.id)?;
            Some(format!("coordinator {} at {} ({why})", member.id, member.address))
        })
        .collect();
    let needed = voters.len() / 2 + 1;
    let here = voters.len() - silent.len();
    if here >= needed {
        return diverged.first().map(|id| auth::describe_divergence(*id));
    }
    let missing = format!(
        "{here} of {} coordinators answer and {needed} are needed; missing: {}",
        voters.len(),
        silent.join(", ")
    );
    Some(format!("the coordinators have no majority: {missing}"))
}

/// Changes the group in steps; a retry resumes where the first attempt stopped.
pub(crate) async fn change_group(
    ctx: &CoordinatorContext,
    request: CoordinatorsRequest,
    by: auth::Operator,
) -> Result<ControlAnswer, Status> {
    check_request_id(&request.request_id)?;
    check_reason(&request.reason)?;
    if request.address.len() > ADDRESS_MAX {
        let why = format!("an address has {ADDRESS_MAX} bytes at most");
        return Err(auth::bad_request(&why));
    }
    // Before a repair, there may be no possible leader.
    if request.action() != CoordinatorsAction::Repair {
        require_leader(ctx).await?;
    }
    let done = match request.action() {
        CoordinatorsAction::Add => add_member(ctx, request, by).await,
        CoordinatorsAction::Remove => remove_member(ctx, request, by).await,
        CoordinatorsAction::TransferLead => transfer_leadership(ctx, request, by).await,
        CoordinatorsAction::Revoke => revoke_certificate(ctx, request, by).await,
        CoordinatorsAction::Repair => repair_diverged(ctx, by).await,
        CoordinatorsAction::Unspecified => {
            return Err(auth::bad_request("the action is missing or unknown"));
        }
    };
    match done {
        Ok(()) => Ok(control_answer(Response::Done)),
        Err(StoreRefusal::Group(why)) => {
            Ok(control_answer(Response::Refused { code: Code::GroupChange, why }))
        }
        Err(refused) => Err(auth::refusal_status(&refused)),
    }
}

/// Learner first, then voter: a new member that is still empty must not count towards the quorum.
async fn add_member(
    ctx: &CoordinatorContext,
    request: CoordinatorsRequest,
    by: auth::Operator,
) -> Result<(), StoreRefusal> {
    let (id, address) = (request.id, request.address.clone());
    let revoked = revoked_certificates(ctx.store.as_ref());
    let who = identify_peer(&ctx.config.tls, &address, revoked).await.map_err(|why| {
        StoreRefusal::Group(format!(
            "no new coordinator answers at `{address}`: {why}; start `grayfin serve` there with `id = {id}`, `join = true` and an empty state directory"
        ))
    })?;
    check_new_member(ctx, &request, &who)?;
    record_change(ctx, request, GroupAction::Add, by).await?;
    let known = || ctx.store.members().into_iter().find(|member| member.id == id);
    if known().is_none() {
        tracing::info!(coordinator = id, address, "a newcomer learns the log");
        let instance = who.instance;
        let address = address.clone();
        ctx.store.change_membership(MembershipChange::Learn { id, address, instance }).await?;
    }
    if known().is_some_and(|member| member.address != address) {
        tracing::info!(coordinator = id, address, "it is reached at another address");
        ctx.store.change_membership(MembershipChange::Move { id, address }).await?;
    }
    if known().is_some_and(|member| !member.voter) {
        ctx.store.change_membership(MembershipChange::Vote(id)).await?;
    }
    tracing::info!(coordinator = id, "it votes");
    Ok(())
}

fn check_new_member(
    ctx: &CoordinatorContext,
    request: &CoordinatorsRequest,
    who: &Introduction,
) -> Result<(), StoreRefusal> {
    let (id, address) = (request.id, &request.address);
    if who.id != id {
        return Err(StoreRefusal::Group(format!(
            "coordinator {} answers at `{address}`, not coordinator {id}",
            who.id
        )));
    }
    match ctx.store.members().into_iter().find(|member| member.id == id) {
        Some(known) if known.instance == who.instance && !known.voter && who.diverged => {
            Err(StoreRefusal::Group(auth::describe_divergence(id)))
        }
        Some(known) if known.instance == who.instance => Ok(()),
        Some(_) => Err(StoreRefusal::Group(format!(
            "coordinator {id} has another state directory than before, and may have forgotten its votes: remove it from the group, and add the new one under a number that was never used"
        ))),
        None if who.grouped => Err(StoreRefusal::Group(format!(
            "coordinator {id} at `{address}` is, or was, part of a group (`{}`): give it an empty state directory and `join = true`",
            who.group
        ))),
        None => Ok(()),
    }
}

/// Copies this coordinator's state to every diverged member. The log cannot record this, as there may be no leader;
/// nothing that the group has committed changes.
async fn repair_diverged(ctx: &CoordinatorContext, by: auth::Operator) -> Result<(), StoreRefusal> {
    let (state, members) = (ctx.store.state(), ctx.store.members());
    if !is_restored(state.incarnation) {
        return Err(StoreRefusal::Group(format!(
            "coordinator {} does not have a restored state",
            ctx.store.id()
        )));
    }
    let reached = probe_members(&ctx.config.tls, ctx.store.as_ref(), &members).await;
    let mut outcome = Ok(());
    for id in diverged_members(&state, &members, &reached) {
        tracing::info!(
            coordinator = id,
            by = by.name,
            certificate = by.certificate,
            "repair the state"
        );
        // Continue after a failure: a repaired member may make a leader possible, which the next one needs.
        outcome = outcome.and(ctx.store.change_membership(MembershipChange::Repair(id)).await);
    }
    outcome
}

async fn remove_member(
    ctx: &CoordinatorContext,
    request: CoordinatorsRequest,
    by: auth::Operator,
) -> Result<(), StoreRefusal> {
    let id = request.id;
    let members = ctx.store.members();
    let gone = ctx.store.state().coordinators.removed.contains(&id);
    let Some(member) = members.iter().find(|member| member.id == id) else {
        return if gone {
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
        let rest: Vec<Member> =
            members.iter().filter(|it| it.voter && it.id != id).cloned().collect();
        let reached = probe_members(&ctx.config.tls, ctx.store.as_ref(), &rest).await;
        let silent: Vec<u64> =
            reached.iter().filter(|it| it.silent.is_some()).map(|it| it.id).collect();
        if rest.len() - silent.len() < rest.len() / 2 + 1 {
            return Err(StoreRefusal::Group(format!(
                "the group would lose its majority: of the {} that stay, coordinators {silent:?} do not answer",
                rest.len()
            )));
        }
    }
    record_change(ctx, request, GroupAction::Remove, by).await?;
    ctx.store.change_membership(MembershipChange::Drop(id)).await?;
    tracing::info!(coordinator = id, "it was removed from the group");
    Ok(())
}

async fn transfer_leadership(
    ctx: &CoordinatorContext,
    mut request: CoordinatorsRequest,
    by: auth::Operator,
) -> Result<(), StoreRefusal> {
    let own = ctx.store.id();
    if is_already_transferred(&ctx.store.state(), own, &request.request_id) {
        // Otherwise each retry would transfer the leadership again.
        return Ok(());
    }
    let voters: Vec<Member> = ctx.store.members().into_iter().filter(|m| m.voter).collect();
    let reached = probe_members(&ctx.config.tls, ctx.store.as_ref(), &voters).await;
    let alive = reached.iter().filter(|it| it.silent.is_none()).count();
    if let Some(id) = diverged_members(&ctx.store.state(), &voters, &reached).first() {
        return Err(StoreRefusal::Group(auth::describe_divergence(*id)));
    }
    // The others elect a leader while this one stays silent, though it still votes.
    if voters.len() < 2 || alive < voters.len() / 2 + 1 || alive < 2 {
        return Err(StoreRefusal::Group(format!(
            "nobody could take over: {alive} of {} coordinators answer",
            voters.len()
        )));
    }
    request.id = own;
    record_change(ctx, request, GroupAction::TransferLead, by).await?;
    ctx.store.change_membership(MembershipChange::StepAside).await
}

/// Whether another coordinator has already transferred the leadership for this request. A transfer is recorded first
/// and may then fail, which leaves the old leader in place.
fn is_already_transferred(state: &State, own: u64, request_id: &str) -> bool {
    let mut newest_first = state.coordinators.acts.iter().rev();
    let last = newest_first.find(|act| act.what == GroupAction::TransferLead);
    let transfer =
        grayfin_coordinator_core::apply::requests::transfer_digest(&crate::raft::sha256_hex);
    state.request_digests.get(request_id) == Some(&transfer)
        && last.is_some_and(|act| act.id != own)
}

/// Revokes a certificate. Every coordinator refuses it from then on, and host agents learn of it at their next hello.
async fn revoke_certificate(
    ctx: &CoordinatorContext,
    mut request: CoordinatorsRequest,
    by: auth::Operator,
) -> Result<(), StoreRefusal> {
    request.certificate =
        certificates::normalize_serial(&request.certificate).ok_or_else(|| {
            StoreRefusal::Group(format!(
                "`{}` is not the serial number of a certificate",
                request.certificate
            ))
        })?;
    let agent = |holder: &str| matches!(holder.parse(), Ok(Identity::HostAgent { .. }));
    if !request.holder.is_empty() && !agent(&request.holder) {
        return Err(StoreRefusal::Group(format!("`{}` is not a host agent", request.holder)));
    }
    let own = ctx.config.tls.serial().map_err(|e| StoreRefusal::Group(e.to_string()))?;
    if own == request.certificate {
        return Err(StoreRefusal::Group(
            "it is the certificate of the coordinator that leads: copy the file, give the coordinator another key and certificate, then revoke the copy"
                .to_owned(),
        ));
    }
    record_change(ctx, request, GroupAction::Revoke, by).await?;
    // Some of these hosts are read-only because of what the certificate's holder reported.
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
    let (id, address) = (ctx.store.id(), ctx.config.advertise.clone());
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
    let given = state.coordinators.removed.iter().chain(&state.joining.coordinators).copied();
    members.chain(given).max().unwrap_or_default().saturating_add(1)
}

/// Persists who requested a change and when, before it is carried out.
async fn record_change(
    ctx: &CoordinatorContext,
    request: CoordinatorsRequest,
    what: GroupAction,
    by: auth::Operator,
) -> Result<(), StoreRefusal> {
    tracing::info!(%what, coordinator = request.id, by = by.name, reason = request.reason, "operator's request");
    let command = Cmd::Coordinators(GroupChangeRequest {
        request_id: request.request_id,
        what,
        id: request.id,
        address: request.address,
        certificate: request.certificate,
        holder: request.holder,
        reason: request.reason,
        by: by.name,
    });
    let answer = control_answer(ctx.store.propose_signed(&by.certificate, command).await?);
    if answer.accepted { Ok(()) } else { Err(StoreRefusal::Group(answer.why)) }
}

/// The timeout for a live peer's response, which needs no disk I/O.
const ANSWER_MAX: Duration = Duration::from_secs(1);

/// Whether a member of the coordinator group responded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberReachability {
    /// The member's id.
    pub id: u64,
    /// The error, if it did not respond.
    pub silent: Option<String>,
    /// Its response; `None` for the probing coordinator itself.
    pub who: Option<Introduction>,
}

/// Returns the revoked certificates, which no coordinator may present.
pub fn revoked_certificates(store: &dyn Store) -> Arc<BTreeSet<String>> {
    Arc::new(store.state().coordinators.revoked.clone())
}

/// Asks the coordinator at an address for its identity. A peer with a revoked certificate is rejected.
pub async fn identify_peer(
    files: &certificate_files::TlsFiles,
    address: &str,
    revoked: Arc<BTreeSet<String>>,
) -> Result<Introduction, String> {
    call_introduce(files, address, revoked).await.map_err(|refused| auth::describe_status(&refused))
}

/// Asks the coordinator at an address whether it considers this one removed, and returns its message if so. A peer with
/// a revoked certificate is rejected.
async fn query_removal(
    files: &certificate_files::TlsFiles,
    address: &str,
    revoked: Arc<BTreeSet<String>>,
) -> Option<String> {
    let refused = call_introduce(files, address, revoked).await.err()?;
    let removed = refused.code() == tonic::Code::PermissionDenied
        && auth::has_code(&refused, Code::CoordinatorRefused);
    removed.then(|| refused.message().to_owned())
}

async fn call_introduce(
    files: &certificate_files::TlsFiles,
    address: &str,
    revoked: Arc<BTreeSet<String>>,
) -> Result<Introduction, Status> {
    let channel = files.channel_with_revoked(address, revoked);
    let channel = channel.map_err(|e| Status::unavailable(e.to_string()))?;
    let mut request = Request::new(Empty {});
    request.set_timeout(ANSWER_MAX);
    let call = async move { GroupClient::new(channel).introduce(request).await };
    match tokio::time::timeout(ANSWER_MAX, call).await {
        Ok(answer) => answer.map(tonic::Response::into_inner),
        Err(_) => {
            let why = format!("no answer within {} s", ANSWER_MAX.as_secs());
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
    let (own, revoked) = (store.id(), revoked_certificates(store));
    let mut asked = JoinSet::new();
    for member in members.iter().filter(|member| member.id != own).cloned() {
        let (files, revoked) = (files.clone(), Arc::clone(&revoked));
        asked.spawn(async move {
            let answer = match identify_peer(&files, &member.address, revoked).await {
                Ok(who) if who.id != member.id => {
                    Err(format!("coordinator {} answers there", who.id))
                }
                Ok(who) if who.instance != member.instance => {
                    Err("it has another state directory than the group knows".to_owned())
                }
                answer => answer,
            };
            MemberReachability {
                id: member.id,
                silent: answer.as_ref().err().cloned(),
                who: answer.ok(),
            }
        });
    }
    let mut all = asked.join_all().await;
    all.push(MemberReachability { id: own, silent: None, who: None });
    all.sort_by_key(|reached| reached.id);
    all
}
