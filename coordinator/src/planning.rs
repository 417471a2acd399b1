//! Plans and starts rollouts: the cluster is probed deeply, then the core decides.

use std::{sync::Arc, time::Duration};

use grayfin_coordinator_core::{
    Cmd, Response, State, View, apply::requests, decide::site_check, plan, state::rollout,
    view::ChunkScan, ways_out,
};
use grayfin_proto::{
    v1::{StartRequest, StartResponse},
    wire::documents,
};
use grayfin_types::{
    CheckName, ClusterId, Code, DdbVersion, RolloutKind,
    cluster::{ChunkFacts, scan_cooldown_ms},
    host::PackageFacts,
    plan::{Plan, PlanRequest, PlanResponse},
    reason::{CheckDecision, CheckReport, Reason},
    text::millis,
    ways_out::{WayStep, WaysOut, WaysRequest},
};
use tonic::Status;

use crate::{
    auth::{self, check_request_id, new_rollout_id},
    context::CoordinatorContext,
    coordinators::{probe_members, require_leader},
    raft::{monotonic_ms, sha256_hex},
};

/// The longest wait for fresh facts. Hashing and inflating a package of 1 GiB takes some 10 s the
/// first time; whatever is still missing then is reported as unknown.
const DEEP_PROBE_TIMEOUT: Duration = Duration::from_secs(45);

/// How long deep probes continue after the response: a start often follows.
const KEEP_PROBING_MS: u64 = 30_000;

/// On the wire, a probe is deep only if it names a package's version. No package has this one, and
/// no plan sees it.
const NO_PACKAGE: &str = "1.00.0";

/// Builds a plan, or reports what blocks it.
pub(crate) async fn plan(
    ctx: &Arc<CoordinatorContext>,
    mut request: PlanRequest,
    by: String,
) -> Result<PlanResponse, Status> {
    request.by = by;
    let mut reasons = request
        .overrides
        .iter()
        .map(|(_, reason)| reason)
        .chain(&request.accept_compat_risk)
        .chain(&request.consent_reason);
    reasons.try_for_each(|reason| auth::check_reason(reason))?;
    if let Some(consent) = &request.rollback {
        auth::check_reason(&consent.reason)?;
        if let Some(reference) = &consent.vendor_reference {
            auth::check_reason(reference)?;
        }
    }
    request.site_check = ctx.config.check(&request.cluster).is_some();
    if let Some(time) = &mut request.schedule.not_before {
        time.text = format_start_time(time.at_ms)?;
    }

    require_leader(ctx).await?;
    let members = ctx.store.members();
    let probe_peers = probe_members(&ctx.config.tls, ctx.store.as_ref(), &members);
    let ((), peers) = tokio::join!(probe_for(ctx, &request), probe_peers);
    // Probing took a while: leadership may be lost, and the state may have changed.
    require_leader(ctx).await?;

    let state = ctx.store.state();
    let policy = ctx.config.policy(&request.cluster).clone();
    let mut view = ctx.view.read(|view| view.for_plan(&state, &request.cluster));
    view.coordinator = ctx.own_facts();
    let peer_space = peers.into_iter().filter_map(|it| Some((it.id, it.introduction?.free_bytes?)));
    view.coordinator.free_bytes.extend(peer_space);

    // A cluster may have a hundred hosts and tens of thousands of chunk placements, so plan on a
    // blocking thread.
    let build_plan =
        move || plan::build(&state, &view, &request, &policy, &sha256_hex, monotonic_ms());
    let result = tokio::task::spawn_blocking(build_plan).await;
    result.map_err(|e| Status::internal(format!("{}: a plan was not made: {e}", Code::Internal)))
}

/// Like [`plan`], for callers that can wait for a chunk scan however long it takes.
pub(crate) async fn plan_after_scan(
    ctx: &Arc<CoordinatorContext>,
    request: PlanRequest,
    by: String,
) -> Result<PlanResponse, Status> {
    loop {
        let response = plan(ctx, request.clone(), by.clone()).await?;
        if response.scan_running_ms().is_none() {
            return Ok(response);
        }
    }
}

/// Probes what the plan of a request needs. Does nothing if the target version is invalid.
async fn probe_for(ctx: &CoordinatorContext, request: &PlanRequest) {
    let state = ctx.store.state();
    let target = match request.kind() {
        // A restart has no target version, but a deep probe must name one: use a placeholder.
        RolloutKind::Restart | RolloutKind::Isolation => NO_PACKAGE.parse().ok(),
        RolloutKind::Upgrade | RolloutKind::Rollback | RolloutKind::Turn => {
            // Ignore the hosts to repair: before an abort, they may not count as failed yet.
            let full_request = PlanRequest { repair: Vec::new(), ..request.clone() };
            ctx.view.read(|view| plan::resolve_target(&state, view, &full_request)).ok()
        }
    };
    let Some(target) = target else { return };

    // Probe the request's own cluster last: the plan is built from its facts.
    for cluster in state.colocated_clusters(&request.cluster, request.turn.as_ref()) {
        deep_probe(ctx, cluster, request, &target).await;
    }
    deep_probe(ctx, &request.cluster, request, &target).await;
}

/// A removal has a deadline of ten seconds.
const REMOVAL_PROBE_MAX: Duration = Duration::from_secs(3);

/// Asks which nodes the clusters of a host list. Without an answer in time, the last one counts.
pub(crate) async fn probe_clusters_of(ctx: &CoordinatorContext, host: &grayfin_types::HostId) {
    let clusters =
        ctx.store.state().hosts.get(host).map(|it| it.clusters.clone()).unwrap_or_default();
    let probes = async {
        for cluster in clusters {
            probe_for(
                ctx,
                &PlanRequest { restart: Some(Vec::new()), ..PlanRequest::new(cluster, "") },
            )
            .await;
        }
    };
    tokio::time::timeout(REMOVAL_PROBE_MAX, probes).await.ok();
}

/// Finds the ways out of a cluster, after probing for the one that the request names.
pub(crate) async fn ways_out(
    ctx: &CoordinatorContext,
    request: WaysRequest,
    by: String,
) -> Result<Option<WaysOut>, Status> {
    let find = async || {
        require_leader(ctx).await?;
        let state = ctx.store.state();
        Ok::<_, Status>(
            ctx.view.read(|view| ways_out::find(&state, view, &request, monotonic_ms())),
        )
    };

    let ways = find().await?;
    let Some(probe_request) = ways.as_ref().and_then(|ways| request_to_probe(ways, &request))
    else {
        return Ok(ways);
    };

    probe_for(ctx, &PlanRequest { by, ..probe_request }).await;
    find().await
}

/// A plan and the site check together must fit into the deadline of their request.
const PREFLIGHT_MAX_MS: u64 = 52_000;

/// What to probe for, if the request names a way out that needs fresh facts.
fn request_to_probe(offered: &WaysOut, request: &WaysRequest) -> Option<PlanRequest> {
    let requested_kind = request.probe?;
    let Some(way) = offered.ways.iter().find(|way| way.kind == requested_kind) else {
        // The requested way is not offered, perhaps because the facts predate an abort. Refresh
        // them by probing as for a restart.
        return Some(PlanRequest {
            restart: Some(Vec::new()),
            ..PlanRequest::new(request.cluster.clone(), "")
        });
    };
    let Some(WayStep::Start(start)) = way.steps.last() else { return None };
    Some((**start).clone())
}

/// Builds a plan, and adds findings about the site check and the configuration. The site check's
/// command runs only if the caller is an operator.
pub(crate) async fn preflight(
    ctx: &Arc<CoordinatorContext>,
    request: PlanRequest,
    by: String,
    is_operator: bool,
) -> Result<PlanResponse, Status> {
    let deadline_ms = monotonic_ms() + PREFLIGHT_MAX_MS;
    let mut response = plan(ctx, request, by).await?;

    if let Some(input) = response.plan.as_ref().and_then(site_check::for_preflight)
        && let Some(config) = ctx.config.check(&input.cluster)
    {
        let remaining = Duration::from_millis(deadline_ms.saturating_sub(monotonic_ms()));
        let result = if is_operator {
            tokio::time::timeout(remaining, crate::site_check::run_once(config, &input))
                .await
                .map_err(|_| "not tried to its end, because a plan cannot wait that long")
        } else {
            Err("not tried, because a viewer's request runs no command")
        };
        plan::add_finding(
            &mut response,
            site_check::preflight_finding(&input.cluster, result.as_ref().map_err(|why| *why)),
        );
    }

    let channels = ctx.unsent.failed_channels_note(is_operator);
    let channels = channels.map(|note| plan::note_finding(CheckName::Notifications, note));
    for finding in [unknown_sections(ctx), channels].into_iter().flatten() {
        plan::add_finding(&mut response, finding);
    }
    Ok(response)
}

/// Reports `[cluster.NAME]` sections that match no cluster. A misspelt name would silently leave
/// a cluster without its site check or policy.
fn unknown_sections(ctx: &CoordinatorContext) -> Option<CheckReport> {
    let clusters = ctx.store.state().clusters();
    let unknown = ctx.config.policies.keys().filter(|name| !clusters.contains(name));
    let sections = Vec::from_iter(unknown.map(|name| format!("[cluster.{name}]"))).join(", ");
    let note = format!(
        "`{sections}` in coordinator.toml matches no cluster, and has no effect; `grayfin hosts` \
         shows their names"
    );
    (!sections.is_empty()).then(|| plan::note_finding(CheckName::Configuration, note))
}

/// As `--not-before` takes it.
pub(crate) fn format_start_time(at_ms: u64) -> Result<String, Status> {
    let at = i64::try_from(at_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    let at = at.ok_or_else(|| auth::bad_request("`not_before` is too far in the future"))?;
    Ok(at
        .to_zoned_datetime(jiff::tz::TimeZone::system())
        .strftime("%Y-%m-%dT%H:%M:%S%:z")
        .to_string())
}

/// Starts a rollout.
pub(crate) async fn start(
    ctx: &Arc<CoordinatorContext>,
    message: &StartRequest,
    request: PlanRequest,
    operator: auth::Operator,
) -> Result<StartResponse, Status> {
    check_request_id(&message.request_id)?;
    require_leader(ctx).await?;

    let state = ctx.store.state();
    if requests::is_start_id_reused(&state, &message.request_id, &request, &sha256_hex) {
        return Ok(refuse_reused_id(&message.request_id));
    }
    if let Some(answer) = replay_start(&state, &message.request_id) {
        return Ok(answer);
    }
    drop(state);

    let digest = requests::start_digest(&request, &sha256_hex);
    let response = Box::pin(preflight(ctx, request, operator.name.clone(), true)).await?;
    let Some(plan) = response.plan.clone().filter(|_| response.ready) else {
        return Ok(start_answer(String::new(), response));
    };
    let repeat_request = PlanRequest { schedule: plan.schedule.clone(), ..plan.to_request() };
    if !message.plan_hash.is_empty() && message.plan_hash != plan.hash {
        let reason = Reason::new(
            Code::WrongState,
            plan.cluster.to_string(),
            "the cluster has changed since the plan was shown, and the plan with it",
            format!("look at the new plan: `{}`", repeat_request.dry_run_command("plan")),
        );
        return Ok(refuse_start(response, reason));
    }

    let command = Cmd::Start(Box::new(rollout::RolloutStart {
        request_id: message.request_id.clone(),
        rollout: new_rollout_id(&ctx.store.state()),
        plan: plan.clone(),
        findings: response.findings.clone(),
        by: operator.name.clone(),
    }));
    match ctx
        .store
        .propose_request(&operator.certificate, digest, command)
        .await
        .map_err(|e| auth::refusal_status(&e))?
    {
        Response::Started { rollout } => {
            // Tools take turns all day, and their scripts read no warning.
            if plan.kind().controls_nodes() {
                ctx.begin_channel_test(&operator.name);
            }
            Ok(start_answer(rollout.to_string(), response))
        }
        Response::Refused { code, why } => {
            let remedy = format!("`{}` says more", repeat_request.dry_run_command("preflight"));
            let subject = plan.cluster.to_string();
            Ok(refuse_start(response, Reason::new(code, subject, why, remedy)))
        }
        other @ (Response::Done
        | Response::Ignored { .. }
        | Response::Registered { .. }
        | Response::Allocated { .. }
        | Response::Committed { .. }
        | Response::Permit { .. }) => {
            Err(Status::internal(format!("GF9999: a start was answered {other:?}")))
        }
    }
}

fn replay_start(state: &State, request_id: &str) -> Option<StartResponse> {
    let Response::Started { rollout } = state.cached_response(request_id)? else { return None };
    let plan = state.rollouts.get(rollout).map(|r| r.plan.clone());
    Some(start_answer(rollout.to_string(), unchecked_response(plan)))
}

fn refuse_reused_id(request_id: &str) -> StartResponse {
    let remedy = "`grayfin rollout list` shows what was started";
    refuse_start(
        unchecked_response(None),
        Reason::new(Code::BadRequest, request_id, requests::ID_REUSED, remedy),
    )
}

/// A response for which no check was run.
const fn unchecked_response(plan: Option<Plan>) -> PlanResponse {
    PlanResponse { plan, findings: Vec::new(), ready: true, assessment: None, preflight: None }
}

/// `rollout` is empty where none was started.
fn start_answer(rollout: String, response: PlanResponse) -> StartResponse {
    StartResponse { rollout, answer: Some(documents::to_document_with_facts(response)) }
}

fn refuse_start(mut response: PlanResponse, reason: Reason) -> StartResponse {
    response.ready = false;
    response.findings.push(CheckReport {
        gate: "start".into(),
        rule: "S1".to_owned(),
        decision: CheckDecision::Block { reasons: vec![reason] },
        overridden: None,
        note: None,
        skipped: false,
    });
    start_answer(String::new(), response)
}

/// Requests a deep probe from every host agent of the cluster, and waits for the results. One
/// request at a time: two concurrent versions would alternate at the hosts, and neither would get
/// all of its results.
async fn deep_probe(
    ctx: &CoordinatorContext,
    cluster: &ClusterId,
    request: &PlanRequest,
    target: &DdbVersion,
) {
    if ctx.store.state().hosts_of(cluster).next().is_none() {
        // No host agent to ask; the core reports that.
        return;
    }

    let requested_ms = monotonic_ms();
    let has_facts = || {
        let state = ctx.store.state();
        ctx.view.read(|view| has_plan_facts(&state, view, cluster, target, requested_ms))
    };
    let probe = async {
        let _queue_guard = ctx.turns.acquire(cluster, &request.by).await;
        // The previous request in the queue may have fetched the same facts.
        if has_facts() {
            return;
        }

        // A probe within the cooldown brings no scan, and the next probe is a whole interval away.
        let last_scan = ctx.view.read(|view| view.clusters.get(cluster)?.chunks.clone());
        let cooldown_ms = last_scan.map_or(0, |it| cooldown_left_ms(&it, monotonic_ms()));
        tokio::time::sleep(Duration::from_millis(cooldown_ms)).await;

        let mut changes = ctx.view.changes();
        let until_ms = monotonic_ms()
            .saturating_add(millis(DEEP_PROBE_TIMEOUT))
            .saturating_add(KEEP_PROBING_MS);
        // Expedite before the view update wakes the driver, or the probes are requested twice.
        ctx.agent_sessions.expedite(cluster);
        ctx.view.update(|view| {
            view.request_probes(cluster, Some(target.clone()), until_ms);
            view.request_reads(&ctx.store.state(), cluster, request);
        });
        let _probe_guard = DeepProbeGuard { ctx, cluster };
        // The wait cannot fail, because `ctx` keeps the channel's sender alive.
        drop(changes.wait_for(|_| has_facts()).await);
    };

    if tokio::time::timeout(DEEP_PROBE_TIMEOUT, probe).await.is_err() {
        tracing::warn!(%cluster, "facts for a plan did not all arrive in time");
    }
}

/// With more hosts than this, cached facts are used, and shown with their age.
const PROBED_HOSTS_MAX: usize = 200;

/// The longest wait for fresh facts when listing hosts.
const HOST_PROBE_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Requests a probe from every host agent, and waits for the results.
pub(crate) async fn probe_hosts(ctx: &CoordinatorContext) {
    let state = ctx.store.state();
    if state.hosts.is_empty() || state.hosts.len() > PROBED_HOSTS_MAX {
        return;
    }

    let begin_round =
        || state.clusters().iter().for_each(|cluster| ctx.agent_sessions.expedite(cluster));
    let requested_ms = ctx.rounds.join(begin_round).await;
    let are_all_fresh = || ctx.view.read(|view| have_hosts_reported(&state, view, requested_ms));

    let wait = async {
        while !are_all_fresh() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    // A host that does not respond in time is shown with its last known facts.
    tokio::time::timeout(HOST_PROBE_TIMEOUT, wait).await.ok();
}

/// Keeps deep probes of a cluster coming until it is dropped.
struct DeepProbeGuard<'a> {
    ctx: &'a CoordinatorContext,
    cluster: &'a ClusterId,
}

impl Drop for DeepProbeGuard<'_> {
    fn drop(&mut self) {
        self.ctx.view.update(|view| view.finish_probe_request(self.cluster));
    }
}

/// Whether every connected host has reported facts for each of its clusters since `since_ms`.
fn have_hosts_reported(state: &State, view: &View, since_ms: u64) -> bool {
    let is_fresh =
        |host, cluster| view.facts(host, cluster).is_some_and(|facts| facts.at_ms >= since_ms);
    let mut connected = state.hosts.values().filter(|it| view.is_connected(&it.host));
    connected.all(|registration| {
        registration.clusters.iter().all(|cluster| is_fresh(&registration.host, cluster))
    })
}

/// Whether everything that a plan needs was observed since `requested_ms`. Hosts with disconnected
/// agents are not waited for: the checks report them.
fn has_plan_facts(
    state: &State,
    view: &View,
    cluster: &ClusterId,
    target: &DdbVersion,
    requested_ms: u64,
) -> bool {
    let mut connected = state.hosts_of(cluster).filter(|it| view.is_connected(&it.host));
    let has_host_facts = connected.all(|registration| {
        let Some(observation) = view.facts(&registration.host, cluster) else { return false };
        let facts = &observation.value;
        let mut target_packages = facts.packages.iter().filter(|it| &it.version == target);
        // Once the backup is measured, the installation itself is always part of it.
        is_after_request(facts.requested_at_ms, requested_ms)
            && !facts.backup.is_empty()
            && target_packages.all(is_inspected)
    });
    let are_cluster_facts_settled = are_cluster_facts_settled(view, cluster, requested_ms);
    has_host_facts && are_cluster_facts_settled
}

/// Whether the host agent has measured a package, or found it damaged.
fn is_inspected(package: &PackageFacts) -> bool {
    let is_damaged = package.intact.known().is_some_and(|intact| !intact);
    let is_measured = package.sha256.known().is_some() && package.unpacked_bytes.known().is_some();
    is_damaged || is_measured
}

/// Whether the cluster's facts were observed since `requested_ms`, or none will arrive.
fn are_cluster_facts_settled(view: &View, cluster: &ClusterId, requested_ms: u64) -> bool {
    let Some(cluster_view) = view.clusters.get(cluster) else { return false };
    let is_fresh = cluster_view.facts.as_ref().is_some_and(|observation| {
        let at_ms = observation.at_ms;
        let echoed_ms = observation.value.requested_at_ms;
        let scan = cluster_view.chunks.as_ref();
        let can_scan = observation.value.nodes.known().is_some();
        let has_fresh_scan =
            scan.is_some_and(|it| is_scan_fresh(&it.facts, it.scanned_ms, requested_ms, can_scan));
        let is_scan_settled = has_fresh_scan || has_no_scan(at_ms, echoed_ms, requested_ms);
        is_scan_settled && is_after_request(echoed_ms, requested_ms)
    });
    // Without an observer no cluster facts will arrive, so the host facts are enough.
    is_fresh || cluster_view.observer.is_none()
}

/// A plan waits out a scan's cooldown up to this long.
const COOLDOWN_WAIT_MS: u64 = 5_000;

/// Returns the cooldown after a scan, if a plan waits it out.
fn awaited_cooldown_ms(scan: &ChunkFacts) -> Option<u64> {
    Some(scan_cooldown_ms(scan.scan_ms)).filter(|ms| *ms <= COOLDOWN_WAIT_MS)
}

/// Returns how long a plan has to wait before it can ask for the next scan.
fn cooldown_left_ms(scan: &ChunkScan, now_ms: u64) -> u64 {
    let age_ms = now_ms.saturating_sub(scan.scanned_ms);
    awaited_cooldown_ms(&scan.facts).map_or(0, |ms| ms.saturating_sub(age_ms))
}

/// Whether a chunk scan is fresh enough for a plan. One from before the request may show what the
/// operator has just mended, so it is accepted only where the next one is far off. An observer that
/// cannot query the cluster makes none, and waiting would only delay the refusal.
fn is_scan_fresh(scan: &ChunkFacts, scanned_ms: u64, requested_ms: u64, can_scan: bool) -> bool {
    let is_next_scan_near = can_scan && awaited_cooldown_ms(scan).is_some();
    let allowance_ms = if is_next_scan_near { 0 } else { scan.staleness_allowance_ms() };
    scanned_ms.saturating_add(allowance_ms) >= requested_ms
}

/// For this long after a request, the chunk scan is awaited in any case: the controllers may be
/// electing a leader, which takes up to 16 s.
const LEADERLESS_MS: u64 = 17_000;

/// A host agent waits ten seconds for a running chunk scan; this is a little less.
const SCAN_WAIT_MS: u64 = 9_000;

/// Whether no chunk scan will come. None is running if the host agent responded without one before
/// its wait was over: there is no leader to query, its account lacks the permission, or the leader
/// is short of memory. The agent reports which.
fn has_no_scan(received_ms: u64, echoed_ms: Option<u64>, requested_ms: u64) -> bool {
    echoed_ms.is_some_and(|echoed_ms| {
        echoed_ms >= requested_ms.saturating_add(LEADERLESS_MS)
            && received_ms.saturating_sub(echoed_ms) < SCAN_WAIT_MS
    })
}

/// Whether a probe began after a request: one that was already in flight, or that reuses earlier
/// measurements, may have missed later changes.
fn is_after_request(echoed_ms: Option<u64>, requested_ms: u64) -> bool {
    echoed_ms.is_some_and(|echoed_ms| echoed_ms >= requested_ms)
}

#[cfg(test)]
mod tests {
    use grayfin_types::HostId;

    use super::*;

    #[test]
    fn a_scan_from_before_the_request_is_accepted_only_if_the_next_is_far_off() {
        let scan = |scan_ms| ChunkFacts { scan_ms, ..ChunkFacts::default() };
        let requested_at_ms = 100_000;
        assert!(!is_scan_fresh(&scan(100), 99_500, requested_at_ms, true));
        assert!(is_scan_fresh(&scan(100), 100_200, requested_at_ms, true));
        assert!(is_scan_fresh(&scan(2_000), 70_000, requested_at_ms, true));
        assert!(!is_scan_fresh(&scan(2_000), 50_000, requested_at_ms, true), "the next one is due");
        assert!(is_scan_fresh(&scan(100), 99_500, requested_at_ms, false), "none will come");
    }

    #[test]
    fn a_plan_asks_for_its_scan_when_a_short_cooldown_ends() {
        let left_ms = |scan_ms, now_ms| {
            let facts = ChunkFacts { scan_ms, ..ChunkFacts::default() }.into();
            let seen_from = HostId::new("db1").unwrap();
            cooldown_left_ms(&ChunkScan { seen_from, scanned_ms: 100_000, facts }, now_ms)
        };
        assert_eq!(left_ms(100, 100_500), 1_500);
        assert_eq!(left_ms(100, 103_000), 0);
        assert_eq!(left_ms(2_000, 100_500), 0, "the last scan is accepted");
    }

    #[test]
    fn a_scan_that_cannot_be_made_keeps_nobody_waiting() {
        let requested_at_ms = 100_000;
        assert!(has_no_scan(117_300, Some(117_000), requested_at_ms));
        assert!(!has_no_scan(100_300, Some(100_000), requested_at_ms), "a leader may be elected");
        assert!(!has_no_scan(127_100, Some(117_000), requested_at_ms), "one runs");
        assert!(!has_no_scan(117_300, None, requested_at_ms), "it answers no request");
    }
}
