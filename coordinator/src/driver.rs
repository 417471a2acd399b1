//! The driver loop: observe, decide, propose, send. Only the leader runs it.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use grayfin_coordinator_core::{
    Actions, Cmd, Response, State, View,
    apply::Violation,
    decide,
    decide::{DesiredRequests, ProbeDemand},
    state::{HostRun, Rollout, StagingProgress},
};
use grayfin_types::{
    ClusterId, Code, Incarnation, RolloutId, Term,
    fleet::ClusterState,
    reason::Reason,
    rollout::{HostPhase, RolloutState},
};

use crate::{
    context::{
        CoordinatorContext,
        host_agents::{LARGE_FLEET, ProbeInterval},
    },
    coordinators,
    event_text::EventLogger,
    fleet,
    raft::{Leadership, StoreRefusal, monotonic_ms},
    site_check,
    windows::{self, ClockReading, Windows},
};

/// Time alone causes changes: facts go stale, deadlines pass, responses become overdue.
const TICK: Duration = Duration::from_millis(200);

/// While idle, little changes, and a round visits every host. So the next round starts after this
/// multiple of the last one's duration, at the latest after [`IDLE_TICK_MAX`].
const IDLE_ROUNDS: u32 = 300;
const IDLE_TICK_MAX: Duration = Duration::from_secs(2);

/// The longest pause between two rounds; a round of a small group takes far less than 1 ms.
const REST_MAX: Duration = Duration::from_millis(100);

/// The backoff between attempts to confirm leadership.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// How often the leader observes itself. A plan does not rely on that.
const OWN_FACTS_INTERVAL: Duration = Duration::from_secs(1);

/// Why the driver loop ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DriverExit {
    /// Another term began, or leadership was lost.
    LeadLost,
    /// The coordinator stops.
    Stopped,
}

/// Runs until the coordinator stops.
pub async fn run(ctx: Arc<CoordinatorContext>) {
    let mut leadership = ctx.store.leadership();
    loop {
        let lead = tokio::select! {
            () = ctx.stopped() => return,
            lead = leadership.wait_for(|l| l.leads || l.fatal.is_some()) => match lead {
                Ok(lead) if lead.fatal.is_none() => lead.clone(),
                // The store has failed or is gone. The caller exits the process.
                _ => return,
            },
        };

        tracing::info!(term = %lead.term, "this coordinator leads");
        let exit = drive(&ctx, lead.term).await;

        ctx.driving.send_replace(None);
        DOZES.store(false, Ordering::Relaxed);
        ctx.agent_sessions.disconnect_all(&ctx.redirect_to_leader());
        // Observing is up to the next leader; this view would be stale by the time this one leads
        // again.
        ctx.view.update(|view| *view = View::default());

        if exit == DriverExit::Stopped {
            return;
        }
        tracing::warn!(term = %lead.term, "this coordinator does not lead any more");
        // The engine may report leadership for a moment longer.
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn drive(ctx: &Arc<CoordinatorContext>, term: Term) -> DriverExit {
    let mut leadership = ctx.store.leadership();
    let is_lost = |l: &Leadership| !l.leads || l.term != term || l.fatal.is_some();
    tokio::select! {
        () = ctx.stopped() => DriverExit::Stopped,
        // Cancels the loop immediately, wherever it is.
        _ = leadership.wait_for(is_lost) => DriverExit::LeadLost,
        () = run_rounds(ctx, term) => DriverExit::LeadLost,
        () = fleet::run(ctx) => DriverExit::LeadLost,
        () = site_check::run(ctx) => DriverExit::LeadLost,
    }
}

/// Confirms and records leadership, then runs decision rounds. Returns when leadership is lost.
async fn run_rounds(ctx: &Arc<CoordinatorContext>, term: Term) {
    if assume_leadership(ctx, term).await.is_err() {
        return;
    }
    observe_self(ctx);
    ctx.driving.send_replace(Some(term));
    coordinators::sync_own_address(ctx).await;

    let mut store_changes = ctx.store.changes();
    let mut view_changes = ctx.view.changes();
    let violations = ctx.store.violations();
    let mut event_logger = EventLogger::new(&ctx.store.state());
    let mut windows = Windows::default();
    let mut clock = None;
    let mut observed_at = Instant::now();

    loop {
        store_changes.borrow_and_update();
        view_changes.borrow_and_update();
        let current_violations = violations.borrow().clone();
        event_logger.log_new(ctx.store.as_ref());

        if observed_at.elapsed() >= OWN_FACTS_INTERVAL {
            observed_at = Instant::now();
            observe_self(ctx);
        }

        let started_at = Instant::now();
        let result = if current_violations.is_empty() {
            run_round(ctx, &mut windows, &mut clock).await
        } else {
            halt_all(ctx, &current_violations).await
        };
        match result {
            // The next round is due immediately.
            Ok(None) => {}
            Ok(Some(tick)) => {
                // Facts from thousands of hosts arrive continuously: leave half of the time to
                // other tasks.
                tokio::time::sleep(started_at.elapsed().min(REST_MAX)).await;
                tokio::select! {
                    _ = store_changes.changed() => {}
                    _ = view_changes.changed() => {}
                    () = ctx.agent_sessions.wait_for_expedite() => {}
                    () = tokio::time::sleep(tick) => {}
                }
            }
            Err(StoreRefusal::NotLeader { .. }) => return,
            Err(refusal) => {
                tracing::warn!(refused = %refusal, "the coordinators could not record a decision; this one retries");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

fn observe_self(ctx: &CoordinatorContext) {
    let facts = ctx.own_facts();
    ctx.view.update_silently(|view| view.coordinator = facts);
}

/// Confirms leadership with a quorum, and commits this term's lease. Founds the group first if
/// there is none. Retries for as long as there is no quorum.
async fn assume_leadership(ctx: &CoordinatorContext, term: Term) -> Result<(), StoreRefusal> {
    let store = &ctx.store;
    loop {
        match store.ensure_linearizable().await {
            Ok(()) => break,
            Err(StoreRefusal::NoQuorum) => tokio::time::sleep(RETRY_DELAY).await,
            Err(refusal) => return Err(refusal),
        }
    }

    let mut commands = Vec::new();
    if store.state().group.is_empty() {
        // A group is founded before it grows. An added member must get the group id from the
        // others.
        if store.members().len() > 1 {
            return Err(StoreRefusal::NotLeader { leader: None });
        }
        let group = uuid::Uuid::new_v4().to_string();
        commands.push(Cmd::Bootstrap { group, incarnation: Incarnation(1) });
    }
    commands.push(Cmd::Lease { coordinator: store.id(), term });

    loop {
        match store.propose_all(commands.clone()).await {
            Ok(_) => return Ok(()),
            Err(StoreRefusal::NoQuorum) => tokio::time::sleep(RETRY_DELAY).await,
            Err(refusal) => return Err(refusal),
        }
    }
}

/// Records a jump of the wall clock or, with `None`, that this coordinator's clock counts from now
/// on.
async fn record_clock_change(
    ctx: &CoordinatorContext,
    jump_ms: Option<i64>,
) -> Result<(), StoreRefusal> {
    let state = ctx.store.state();
    let is_relevant = match jump_ms {
        Some(jump_ms) => {
            tracing::warn!(jump_ms, "this machine's clock has jumped");
            state.fleet.active().is_some() || state.unfinished_rollouts().next().is_some()
        }
        None => !state.locks.is_empty(),
    };
    if is_relevant {
        ctx.store.propose(Cmd::ClockChanged { jump_ms }).await?;
    }
    Ok(())
}

/// Runs one round. Returns the longest delay until the next one; `None` for immediately.
async fn run_round(
    ctx: &CoordinatorContext,
    windows: &mut Windows,
    last_clock: &mut Option<ClockReading>,
) -> Result<Option<Duration>, StoreRefusal> {
    let clock = track_clock(ctx, windows, last_clock).await?;

    let started_at = Instant::now();
    let openings = windows.refresh_if_stale(&ctx.store.state());
    let look_interval = ctx.config.look_interval;
    let (Actions { commands, requests: desired, waiting }, intervals, state) =
        ctx.view.update_silently(|view| {
            // With a state that is older than the facts, a permitted stop would look like an outage.
            let state = ctx.store.state();
            let now = monotonic_ms();
            windows::update_view(view, clock, openings);
            view.limits = ctx.config.site_limits();
            view.tick(&state, now);
            view.track_down_nodes(&state, now);
            let mut decision = decide(&state, view, now);
            view.debounce(&mut decision, now);

            let pace = plan_probe_pace(&state, view, &mut decision, now, look_interval);
            let scans = known_scans(view, &decision.requests);
            let intervals = ProbeInterval { look_interval, pace, scans };
            (decision, intervals, state)
        });
    if !waiting.is_empty() {
        tracing::trace!(?waiting, "waiting");
    }

    let next_probe_at = ctx.agent_sessions.send_due(&desired, &state, &ctx.authority(), &intervals);
    let is_idle = is_idle(&state, &desired);
    DOZES.store(is_idle && state.hosts.len() >= LARGE_FLEET, Ordering::Relaxed);
    let tick = delay_after_round(started_at, is_idle, next_probe_at);
    drop(state);
    if commands.is_empty() {
        return Ok(Some(tick));
    }

    let responses = ctx.store.propose_all(commands.clone()).await?;
    let has_progress = log_responses(&commands, &responses);

    if !has_progress {
        // The same decision would repeat immediately; something has to change first.
        tokio::time::sleep(TICK).await;
    }
    Ok(None)
}

/// Reads the clock into `last_clock`. In the first round and after a jump, also resets the
/// windows and records the change.
async fn track_clock(
    ctx: &CoordinatorContext,
    windows: &mut Windows,
    last_clock: &mut Option<ClockReading>,
) -> Result<ClockReading, StoreRefusal> {
    let clock = ClockReading::now();
    let is_first_round = last_clock.is_none();
    let jump_ms = last_clock.and_then(|last| clock.jump_since(last));
    *last_clock = Some(clock);
    if is_first_round || jump_ms.is_some() {
        *windows = Windows::default();
        record_clock_change(ctx, jump_ms).await?;
    }
    Ok(clock)
}

/// Returns the longest delay after the round that began at `started_at`.
fn delay_after_round(
    started_at: Instant,
    is_idle: bool,
    next_probe_at: Option<Instant>,
) -> Duration {
    let tick = if is_idle {
        (started_at.elapsed() * IDLE_ROUNDS).clamp(TICK, IDLE_TICK_MAX)
    } else {
        TICK
    };
    // Every observation or commit triggers a round, so only the next probe needs a timer.
    next_probe_at.map_or(tick, |at| at.saturating_duration_since(Instant::now()).min(tick))
}

/// Returns the scan that the view knows of each cluster that is to be probed as a whole.
fn known_scans(view: &View, desired: &DesiredRequests) -> BTreeMap<ClusterId, u64> {
    let cluster_probes = desired.probes.iter().filter(|probe| probe.whole_cluster);
    cluster_probes.map(|probe| (probe.cluster.clone(), view.known_scan(&probe.cluster))).collect()
}

/// Logs the commands that were ignored or refused. Returns whether any other took effect.
fn log_responses(commands: &[Cmd], responses: &[Response]) -> bool {
    let mut has_progress = false;
    for (command, response) in commands.iter().zip(responses) {
        match response {
            Response::Ignored { why } => tracing::debug!(?command, %why, "decision ignored"),
            Response::Refused { code, why } => {
                tracing::warn!(?command, %code, %why, "decision refused");
            }
            Response::Done
            | Response::Registered { .. }
            | Response::Started { .. }
            | Response::Allocated { .. }
            | Response::Committed { .. }
            | Response::Permit { .. } => has_progress = true,
        }
    }
    has_progress
}

/// Whether nothing is in progress. A fleet rollout may wait days for an approval or a window: it
/// counts only while it soaks upgraded clusters and measures their nodes' downtime.
fn is_idle(state: &State, desired: &DesiredRequests) -> bool {
    let mut members = state.fleet.active().into_iter().flat_map(|it| it.members.values());
    *desired == DesiredRequests::default()
        && state.unfinished_rollouts().next().is_none()
        && members.all(|member| member.state != ClusterState::Soaking)
}

/// Halts every running rollout, including those started or resumed later: a broken invariant is a
/// bug in Grayfin.
async fn halt_all(
    ctx: &CoordinatorContext,
    violations: &[Violation],
) -> Result<Option<Duration>, StoreRefusal> {
    let details: Vec<String> =
        violations.iter().map(|v| format!("{}: {}", v.id, v.detail)).collect();
    let is_haltable = |state: RolloutState| {
        !state.is_final() && !matches!(state, RolloutState::Halted | RolloutState::Aborting)
    };
    let state = ctx.store.state();
    let active: Vec<RolloutId> =
        state.rollouts.values().filter(|r| is_haltable(r.state)).map(|r| r.id.clone()).collect();
    drop(state);

    let evidence = format!("an invariant of the coordinator is broken: {}", details.join("; "));
    let remedy = "Grayfin has halted every rollout: keep the coordinators' state directories and \
                  logs, and report this fault";
    let commands: Vec<Cmd> = active
        .into_iter()
        .map(|rollout| Cmd::Halt {
            reason: Reason::new(Code::Internal, rollout.to_string(), &evidence, remedy),
            rollout,
        })
        .collect();

    if !commands.is_empty() {
        ctx.store.propose_all(commands).await?;
    }
    Ok(Some(TICK))
}

// In a large idle fleet, some host agent sends a message every millisecond, and the wakeup costs
// more than the message. So incoming messages are batched briefly, like interrupt coalescing in
// network cards.

/// The latency that this adds at most.
const DOZE: Duration = Duration::from_millis(10);

/// Set while this process leads a large idle fleet with no probe pending.
static DOZES: AtomicBool = AtomicBool::new(false);

/// Called by a runtime thread that has run out of work.
#[expect(clippy::disallowed_methods, reason = "it would sleep anyway")]
pub(crate) fn coalesce_wakeups() {
    if DOZES.load(Ordering::Relaxed) {
        std::thread::sleep(DOZE);
    }
}

// Probe pacing: a rollout that waits for an observation must not lose time to the probe interval,
// and one that waits for hours must not be probed ten times a second.
//
// One rule serves every wait: re-probe after a twentieth of the time waited so far. Only a soak has
// a known end, so its last probe comes exactly then. `context/host_agents.rs` applies this pace. It
// never spends more than half of the time on probes, and probes immediately when something has just
// happened.

/// The shortest interval between probes. Each wait loses half of it on average; more frequent
/// probes would not be worth the load on the database hosts.
const PROBE_INTERVAL_MIN: Duration = Duration::from_millis(200);

/// A wait is re-probed after its elapsed time divided by this, so probing adds at most a twentieth
/// to the wait.
const PART: u32 = 20;

/// Returns the probe interval of each waiting cluster. Also requests probes of the current host
/// from its own agent.
fn plan_probe_pace(
    state: &State,
    view: &View,
    decision: &mut Actions,
    now_ms: u64,
    probe_interval: Duration,
) -> BTreeMap<ClusterId, Duration> {
    let mut pace = BTreeMap::new();
    let Actions { waiting, requests: wanted, .. } = decision;
    for rollout in waiting.keys().filter_map(|id| state.rollouts.get(id)) {
        let current_host = rollout.current_host();
        if !is_awaiting_probes(rollout, current_host) {
            continue;
        }

        let remaining_soak = current_host.and_then(|_| soak_remaining(view, rollout, now_ms));
        let gap = remaining_soak.unwrap_or_else(|| time_in_state(view, rollout, now_ms) / PART);
        pace.insert(rollout.cluster.clone(), gap.max(PROBE_INTERVAL_MIN).min(probe_interval));
        if let Some(run) = current_host.or_else(|| watched_host(rollout)) {
            request_host_probe(&mut wanted.probes, run, &rollout.cluster);
        }
    }
    pace
}

/// Returns how long a rollout and its current host have been in their present state.
fn time_in_state(view: &View, rollout: &Rollout, now_ms: u64) -> Duration {
    let rollout_since_ms = view.stages.get(&rollout.id).map(|stage| stage.at_ms);
    let host_since_ms = view.turns.get(&rollout.id).and_then(|turn| turn.since_ms);
    let since_ms = rollout_since_ms.max(host_since_ms).unwrap_or(now_ms);
    Duration::from_millis(now_ms.saturating_sub(since_ms))
}

/// Whether the rollout's next step depends on probe results.
fn is_awaiting_probes(rollout: &Rollout, current_host: Option<&HostRun>) -> bool {
    match rollout.state {
        RolloutState::Running | RolloutState::Paused => match current_host.map(|run| run.phase()) {
            None => rollout.state == RolloutState::Running,
            Some(HostPhase::Granting | HostPhase::Recovering) => true,
            Some(
                HostPhase::Waiting
                | HostPhase::Staged
                | HostPhase::Working { .. }
                | HostPhase::Closing
                | HostPhase::Done
                | HostPhase::Skipped
                | HostPhase::Failed,
            ) => false,
        },
        RolloutState::Verifying => true,
        RolloutState::Staging => {
            let is_preparing =
                |run: &HostRun| !run.has_ended() && run.staging == StagingProgress::Ordered;
            !rollout.hosts.iter().any(is_preparing)
        }
        RolloutState::Halted
        | RolloutState::Aborting
        | RolloutState::Succeeded
        | RolloutState::Incomplete
        | RolloutState::Aborted
        | RolloutState::Failed => false,
    }
}

/// Returns the host that was staged first and alone, while the others wait for it to be observed.
fn watched_host(rollout: &Rollout) -> Option<&HostRun> {
    let watched = rollout.watched.as_ref().filter(|_| rollout.state == RolloutState::Staging)?;
    rollout.host(&watched.host)
}

/// Returns the remaining time of a healthy soak: its last probe is due then.
fn soak_remaining(view: &View, rollout: &Rollout, now_ms: u64) -> Option<Duration> {
    let soak = view.soaks.get(&rollout.id)?;
    let soak_ms = rollout.plan.policy.soak_ms;
    if soak.soaked_ms() >= Some(soak_ms) {
        // What is still missing, such as a chunk scan, may take minutes.
        return None;
    }
    let end_ms = soak.good_since_ms?.saturating_add(soak_ms);
    Some(Duration::from_millis(end_ms.saturating_sub(now_ms)))
}

fn request_host_probe(probes: &mut Vec<ProbeDemand>, run: &HostRun, cluster: &ClusterId) {
    if !probes.iter().any(|probe| probe.host == run.host && &probe.cluster == cluster) {
        probes.push(ProbeDemand {
            host: run.host.clone(),
            cluster: cluster.clone(),
            whole_cluster: false,
            chunks: false,
            baseline: None,
            reads: None,
            writes: None,
            package: None,
        });
    }
}
