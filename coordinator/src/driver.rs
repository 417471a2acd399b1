//! The one loop that drives: look, decide, propose, send. Only the leader runs it.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use grayfin_coordinator_core::{
    Cmd, Decision, Response, State, View,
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
    windows::{self, Windows},
};

/// Time alone changes something: facts get too old, limits are passed, answers are late.
const TICK: Duration = Duration::from_millis(200);

/// While nothing is under way it changes little, and a round goes through every host: the next one comes after so many
/// times what this one took, at the latest after [`IDLE_TICK_MAX`].
const IDLE_ROUNDS: u32 = 300;
const IDLE_TICK_MAX: Duration = Duration::from_secs(2);

/// The longest rest between two rounds; a round of a small group takes far less than 1 ms.
const REST_MAX: Duration = Duration::from_millis(100);

/// Between two tries to confirm a lead.
const CONFIRM_AGAIN: Duration = Duration::from_millis(200);

/// Why the driver loop ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DriverExit {
    /// Another term began, or the lead is gone.
    LeadLost,
    /// The coordinator stops.
    Stopped,
}

/// Runs until the coordinator stops.
pub async fn run(shared: Arc<CoordinatorContext>) {
    let mut leadership = shared.store.leadership();
    loop {
        let lead = tokio::select! {
            () = shared.stopped() => return,
            lead = leadership.wait_for(|l| l.leads || l.fatal.is_some()) => match lead {
                Ok(lead) if lead.fatal.is_none() => lead.clone(),
                // Whoever runs us ends the process then.
                _ => return,
            },
        };
        tracing::info!(term = %lead.term, "this coordinator leads");
        let end = drive(&shared, lead.term).await;
        shared.driving.send_replace(None);
        DOZES.store(false, Ordering::Relaxed);
        shared.agent_sessions.end_all(&shared.sent_on());
        // What was seen is the next leader's business; for this one it is old by the time it leads
        // again.
        shared.view.update(|view| *view = View::default());
        if end == DriverExit::Stopped {
            return;
        }
        tracing::warn!(term = %lead.term, "this coordinator does not lead any more");
        // The engine may say for a moment longer that it leads.
        tokio::time::sleep(CONFIRM_AGAIN).await;
    }
}

async fn drive(shared: &Arc<CoordinatorContext>, term: Term) -> DriverExit {
    let mut leadership = shared.store.leadership();
    let lost = |l: &Leadership| !l.leads || l.term != term || l.fatal.is_some();
    tokio::select! {
        () = shared.stopped() => DriverExit::Stopped,
        // Whatever the loop is at: it ends at once.
        _ = leadership.wait_for(lost) => DriverExit::LeadLost,
        () = rounds(shared, term) => DriverExit::LeadLost,
        () = fleet::run(shared) => DriverExit::LeadLost,
    }
}

/// Confirms and records the lead, then decides round after round. Returns when the lead is lost.
async fn rounds(shared: &Arc<CoordinatorContext>, term: Term) {
    if take_over(shared, term).await.is_err() {
        return;
    }
    shared.driving.send_replace(Some(term));
    coordinators::correct_address(shared).await;
    let mut changes = shared.store.changes();
    let mut seen = shared.view.changes();
    let violations = shared.store.violations();
    let mut narrator = EventLogger::new(&shared.store.state());
    let mut windows = Windows::default();
    loop {
        changes.borrow_and_update();
        seen.borrow_and_update();
        let found = violations.borrow().clone();
        narrator.log_new(shared.store.as_ref());
        let begun = Instant::now();
        let next = if found.is_empty() {
            round(shared, &mut windows).await
        } else {
            halt_all(shared, &found).await
        };
        match next {
            Ok(None) => {}
            Ok(Some(tick)) => {
                // Facts of thousands of hosts arrive all the time: half of the time is for others.
                tokio::time::sleep(begun.elapsed().min(REST_MAX)).await;
                tokio::select! {
                    _ = changes.changed() => {}
                    _ = seen.changed() => {}
                    () = shared.agent_sessions.is_expedited() => {}
                    () = tokio::time::sleep(tick) => {}
                }
            }
            Err(StoreRefusal::NotLeader { .. }) => return,
            Err(refused) => {
                tracing::warn!(%refused, "the coordinators could not record a decision; this one tries again");
                tokio::time::sleep(CONFIRM_AGAIN).await;
            }
        }
    }
}

async fn take_over(shared: &CoordinatorContext, term: Term) -> Result<(), StoreRefusal> {
    let store = &shared.store;
    loop {
        match store.linearizable().await {
            Ok(()) => break,
            Err(StoreRefusal::NoQuorum) => tokio::time::sleep(CONFIRM_AGAIN).await,
            Err(refused) => return Err(refused),
        }
    }
    let mut commands = Vec::new();
    if store.state().group.is_empty() {
        // A group is founded before it grows. Whoever was added to one has to get its id from the others.
        if store.members().len() > 1 {
            return Err(StoreRefusal::NotLeader { leader: None });
        }
        let group = uuid::Uuid::new_v4().to_string();
        commands.push(Cmd::Found { group, incarnation: Incarnation(1) });
    }
    commands.push(Cmd::Lease { coordinator: store.id(), term });
    loop {
        match store.propose_all(commands.clone()).await {
            Ok(_) => return Ok(()),
            Err(StoreRefusal::NoQuorum) => tokio::time::sleep(CONFIRM_AGAIN).await,
            Err(refused) => return Err(refused),
        }
    }
}

/// One round. Returns when the next one should follow at the latest; none for at once.
async fn round(
    shared: &CoordinatorContext,
    windows: &mut Windows,
) -> Result<Option<Duration>, StoreRefusal> {
    let (begun, state) = (Instant::now(), shared.store.state());
    let openings = windows.renewed(&state);
    let look_interval = shared.config.look_interval;
    let (Decision { commands, wanted, waiting }, tempo) = shared.view.update_silently(|view| {
        let now = monotonic_ms();
        windows::update_view(view, openings);
        view.tick(&state, now);
        view.supervise(&state, now);
        let mut decision = decide(&state, view, now);
        view.debounce(&mut decision, now);
        let pace = pace(&state, view, &mut decision, now, look_interval);
        let whole = decision.wanted.looks.iter().filter(|look| look.whole_cluster);
        let scans = whole.map(|look| (look.cluster.clone(), view.known_scan(&look.cluster)));
        let tempo = ProbeInterval { look_interval, pace, scans: scans.collect() };
        (decision, tempo)
    });
    if !waiting.is_empty() {
        tracing::trace!(?waiting, "waiting");
    }
    let next = shared.agent_sessions.send_due(&wanted, &state, &shared.authority(), &tempo);
    // Whatever is seen or recorded begins a round by itself: only the next look has to be asked for on time.
    let is_idle = is_idle(&state, &wanted);
    DOZES.store(is_idle && state.hosts.len() >= LARGE_FLEET, Ordering::Relaxed);
    let tick =
        if is_idle { (begun.elapsed() * IDLE_ROUNDS).clamp(TICK, IDLE_TICK_MAX) } else { TICK };
    let tick = next.map_or(tick, |at| at.saturating_duration_since(Instant::now()).min(tick));
    drop(state);
    if commands.is_empty() {
        return Ok(Some(tick));
    }
    let responses = shared.store.propose_all(commands.clone()).await?;
    let mut progress = false;
    for (command, response) in commands.iter().zip(&responses) {
        match response {
            Response::Ignored { why } => tracing::debug!(?command, %why, "decision ignored"),
            Response::Refused { code, why } => {
                tracing::warn!(?command, %code, %why, "decision refused");
            }
            Response::Done
            | Response::Enrolled { .. }
            | Response::Started { .. }
            | Response::Allotted { .. }
            | Response::Committed { .. }
            | Response::Go { .. } => progress = true,
        }
    }
    if !progress {
        // The same would be decided again at once; something has to change first.
        tokio::time::sleep(TICK).await;
    }
    Ok(None)
}

/// Tells whether nothing is under way. A campaign may wait for days, for an approval or a window: it counts only while
/// it watches upgraded clusters, and how long their nodes are away.
fn is_idle(state: &State, wanted: &DesiredRequests) -> bool {
    let mut members = state.fleet.active().into_iter().flat_map(|it| it.members.values());
    *wanted == DesiredRequests::default()
        && state.unfinished().next().is_none()
        && members.all(|member| member.state != ClusterState::Soaking)
}

/// Stops every rollout that runs, also those that somebody starts or resumes later: an invariant is broken, which is a
/// fault of ours.
async fn halt_all(
    shared: &CoordinatorContext,
    violations: &[Violation],
) -> Result<Option<Duration>, StoreRefusal> {
    let text: Vec<String> = violations.iter().map(|v| format!("{}: {}", v.id, v.detail)).collect();
    let runs = |state: RolloutState| {
        // Others are not halted.
        !state.is_final() && !matches!(state, RolloutState::Halted | RolloutState::Aborting)
    };
    let state = shared.store.state();
    let active: Vec<RolloutId> =
        state.rollouts.values().filter(|r| runs(r.state)).map(|r| r.id.clone()).collect();
    drop(state);
    let evidence = format!("an invariant of the coordinator is broken: {}", text.join("; "));
    let remedy = "Grayfin has halted every rollout: keep the coordinators' state folders and logs, and report this fault";
    let commands: Vec<Cmd> = active
        .into_iter()
        .map(|rollout| Cmd::Halt {
            reason: Reason::new(Code::Internal, rollout.to_string(), &evidence, remedy),
            rollout,
        })
        .collect();
    if !commands.is_empty() {
        shared.store.propose_all(commands).await?;
    }
    Ok(Some(TICK))
}

// A large fleet at rest: some host agent says something every millisecond, and waking up for it costs more than what it
// says. So what arrives is left to gather for a moment, as network cards do it.

/// So much later anybody may be heard.
const DOZE: Duration = Duration::from_millis(10);

/// This process leads a large fleet in which nothing is under way, and nobody waits for a look.
static DOZES: AtomicBool = AtomicBool::new(false);

/// For a thread of the runtime that has nothing left to do.
#[expect(clippy::disallowed_methods, reason = "it would sleep anyway")]
pub(crate) fn doze() {
    if DOZES.load(Ordering::Relaxed) {
        std::thread::sleep(DOZE);
    }
}

// How soon to look again: a rollout that waits for something to be seen must not lose time to the
// look interval, and one that waits for hours must not be looked at ten times a second.
//
// One rule serves every wait: look again after a twentieth of the time that it has taken so far. Only a soak's end is
// known, so its last look comes exactly then. `context/host_agents.rs` keeps to this pace. It never spends more
// than half of the time on looks, and looks at once when something has just happened.

/// The shortest time between two looks. Half of it is lost on average with each wait; closer looks would cost the
/// database's hosts more than that is worth.
const SHORTEST: Duration = Duration::from_millis(200);

/// A wait is looked at again after this part of the time that it has taken so far: looking then
/// costs at most a twentieth of the time that is waited anyway.
const PART: u32 = 20;

/// Returns after which time each waiting cluster is to be looked at again; also asks the host that is in turn for
/// looks at itself.
fn pace(
    state: &State,
    view: &View,
    decision: &mut Decision,
    now_ms: u64,
    look_interval: Duration,
) -> BTreeMap<ClusterId, Duration> {
    let mut pace = BTreeMap::new();
    let Decision { waiting, wanted, .. } = decision;
    for rollout in waiting.keys().filter_map(|id| state.rollouts.get(id)) {
        let turn = rollout.host_in_turn();
        if !waits_for_looks(rollout, turn) {
            continue;
        }
        let soaking = turn.and_then(|_| soak_left(view, rollout, now_ms));
        let gap = soaking.unwrap_or_else(|| waited(view, rollout, now_ms) / PART);
        pace.insert(rollout.cluster.clone(), gap.max(SHORTEST).min(look_interval));
        if let Some(run) = turn.or_else(|| watched(rollout)) {
            ask_host(&mut wanted.looks, run, &rollout.cluster);
        }
    }
    pace
}

/// Returns how long a rollout and its host have stood where they stand.
fn waited(view: &View, rollout: &Rollout, now_ms: u64) -> Duration {
    let rollouts_ms = view.stages.get(&rollout.id).map(|seen| seen.at_ms);
    let hosts_ms = view.turns.get(&rollout.id).and_then(|turn| turn.since_ms);
    let since_ms = rollouts_ms.max(hosts_ms).unwrap_or(now_ms);
    Duration::from_millis(now_ms.saturating_sub(since_ms))
}

/// Tells whether the next thing to happen depends on what is seen.
fn waits_for_looks(rollout: &Rollout, turn: Option<&HostRun>) -> bool {
    match rollout.state {
        RolloutState::Running | RolloutState::Paused => match turn.map(|run| run.phase()) {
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
            !rollout.hosts.iter().any(|run| !run.ended() && run.staging == StagingProgress::Ordered)
        }
        RolloutState::Halted
        | RolloutState::Aborting
        | RolloutState::Succeeded
        | RolloutState::Incomplete
        | RolloutState::Aborted
        | RolloutState::Failed => false,
    }
}

/// Returns the host that was prepared alone, as long as others wait for what is seen of it.
fn watched(rollout: &Rollout) -> Option<&HostRun> {
    let watched = rollout.watched.as_ref().filter(|_| rollout.state == RolloutState::Staging)?;
    rollout.host(&watched.host)
}

/// Returns how long a soak that goes well still takes: its last look has to come then.
fn soak_left(view: &View, rollout: &Rollout, now_ms: u64) -> Option<Duration> {
    let (soak, soak_ms) = (view.soaks.get(&rollout.id)?, rollout.plan.policy.soak_ms);
    if soak.soaked_ms() >= Some(soak_ms) {
        // What is still missing, as a scan of the chunks, may take minutes.
        return None;
    }
    let end = soak.good_since_ms?.saturating_add(soak_ms);
    Some(Duration::from_millis(end.saturating_sub(now_ms)))
}

fn ask_host(looks: &mut Vec<ProbeDemand>, run: &HostRun, cluster: &ClusterId) {
    if !looks.iter().any(|l| l.host == run.host && &l.cluster == cluster) {
        looks.push(ProbeDemand {
            host: run.host.clone(),
            cluster: cluster.clone(),
            whole_cluster: false,
            chunks: false,
            list: None,
            package: None,
        });
    }
}
