//! Decides what should happen next. Pure: the same state, view and time give the same decision.
//!
//! For each unfinished rollout, [`decide`] determines its position and advances it by one step:
//!
//! 1. **Prepare.** Record which chunks already lack replicas. Have one host unpack the package,
//!    watch its nodes for a while, then have the other hosts do the same. Nothing is stopped.
//! 2. **Choose** the next host, that of the DolphinDB leader controller last. Move the canary to
//!    another host. When all checks pass, allocate a fencing token. When no host is left, go to 6.
//!    Hosts that run the target without a passed soak get one first.
//! 3. **Grant.** Wait until every other host agent has promised the token. Run the checks again.
//!    Then the lock is in force, and the host agent is ordered to upgrade its host.
//! 4. **Follow.** The host agent works autonomously. Before it stops nodes it requests a permit,
//!    which [`crate::permit()`] grants or denies.
//! 5. **Verify** the host once it is up: the checks must pass for the entire soak time, and every
//!    canary row must be present. Then the host agent closes the lock. Back to 2.
//! 6. **End** when all that worked before still does, and every node reports the target version.
//!
//! An unmet condition becomes a reason, and the rollout waits. A timeout halts it, and an operator
//! decides. A paused rollout continues with 4 and 5 and begins no other host. All the while the
//! upgraded nodes are watched: if one fails, the rollout halts as soon as no host is being worked
//! on.
//!
//! Deadlines and alarms stand outside these steps, so no state of a rollout escapes them.
//!
//! # What the driver does with the [`Actions`]
//!
//! In this order:
//!
//! 1. Send the [`requests`](Actions::requests) to the host agents, and resend them until they
//!    respond. They follow from committed state, so they need no further commit.
//! 2. Propose the [`commands`](Actions::commands), in order. Nothing that follows from them may be
//!    sent before they are committed and applied.
//! 3. Decide again, on the new state. [`waiting`](Actions::waiting) is for operators, and
//!    determines how soon to probe.

mod alarms;
pub(crate) mod canary;
mod chunk_scans;
mod deadlines;
mod evidence;
mod feeds;
mod final_settings;
mod follow;
mod halt_causes;
mod halted;
mod late_soak;
mod new_version;
pub mod next_host;
mod outages;
pub mod permit;
pub(crate) mod proof_records;
mod proofs;
mod quiet_wait;
mod read_back;
pub mod site_check;
pub(crate) mod staging;
mod temporary_settings;
pub mod vouching;
mod workload;

use std::collections::BTreeMap;

use grayfin_types::{
    ClusterId, Code, DdbVersion, HostId, NodeAlias, RolloutId, Token,
    cluster::BaselineRequest,
    hooks::TrafficRequest,
    plan::ReadProbe,
    reason::{Reason, ReasonKey},
    rollout::HostPhase,
    rollout::{CanaryStatus, RolloutState},
    rule::{rule_enforced, test_breaks_rule},
    temporary_settings::TemporarySettings,
    text::quoted,
    traffic::TrafficState,
};

use crate::{
    advice::{
        absent_agents::agent_remedy,
        history::rewind_reason,
        operator_actions::{self, Work},
        turns,
    },
    apply::locks,
    gates::{
        GateInput, GatePhase, cluster::host_agents::login_failures, workload::traffic::Traffic,
    },
    state::{
        BrokenLock, HostLock, LockStage, OrderEntry, Registration, Rollout, StagingProgress, State,
        commands::{CanaryReported, Cmd},
    },
    view::View,
};

/// Minimum interval between records of a host's transient progress, by the host's own clock.
const PROGRESS_RECORD_MS: u64 = 2_000;

/// A canary's transient report is recorded when this many seconds' worth of rows have been
/// acknowledged since the last one: 720 events an hour.
const CANARY_RECORD_SECS: u64 = 5;

/// At most this many reasons are recorded for one wait.
const REASONS_MAX: usize = 20;

/// The requests that the driver should send to host agents.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DesiredRequests {
    /// Probes, one per host and cluster; request them every probe interval while they are listed.
    /// Host agents probe their own host automatically; an entry asks for more than that.
    pub probes: Vec<ProbeDemand>,
    /// Missing promises; resend until they are given.
    pub promises: Vec<PendingPromise>,
    /// The oldest unanswered order of each host and cluster; resend until answered. Only for
    /// connected hosts.
    pub orders: Vec<PendingOrder>,
    /// Temporary settings that a host agent has not received yet; resend until it has.
    pub temporary: Vec<DesiredSettings>,
    /// Hooks that are due; resend until the facts show their result.
    pub hooks: Vec<PendingHook>,
}

/// The hook `admit` or `withdraw` that a host agent has yet to run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingHook {
    pub host: HostId,
    pub cluster: ClusterId,
    pub request: TrafficRequest,
}

/// A probe that a host agent should run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeDemand {
    /// The host whose agent probes.
    pub host: HostId,
    pub cluster: ClusterId,
    /// Also probe the entire cluster: this host is the observer.
    pub whole_cluster: bool,
    /// Also scan the chunks.
    pub chunks: bool,
    /// The baseline list that the scan compares the chunks with, or creates.
    pub baseline: Option<BaselineRequest>,
    /// Also query each data and compute node.
    pub reads: Option<ReadProbe>,
    /// The data nodes through which this host's canary is to write in turn.
    pub writes: Option<Vec<NodeAlias>>,
    /// Also check packages of this version and measure the backup's size.
    pub package: Option<DdbVersion>,
}

/// A promise that a host agent has yet to give.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingPromise {
    /// The host whose agent promises.
    pub host: HostId,
    pub cluster: ClusterId,
    pub token: Token,
    /// The host that is to be held under it.
    pub held: HostId,
}

/// The temporary settings that a host's DolphinDB controller should have (S10).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DesiredSettings {
    pub host: HostId,
    pub cluster: ClusterId,
    pub settings: TemporarySettings,
}

/// An order that a host agent has yet to answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingOrder {
    /// The recipient.
    pub host: HostId,
    pub cluster: ClusterId,
    /// The order. Its plan, if it needs one, is the rollout's.
    pub order: OrderEntry,
}

/// What should happen next.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Actions {
    /// Commands to propose, in order. The next decision is made after they were applied.
    pub commands: Vec<Cmd>,
    /// Requests to send. They follow from durable state, so they may be sent immediately.
    pub requests: DesiredRequests,
    /// The wait reasons of each rollout that waits.
    pub waiting: BTreeMap<RolloutId, Vec<Reason>>,
}

/// Computes the next decision. Only the leader calls it, after [`View::tick`], whenever the state
/// or the view changed, and at least once a second.
pub fn decide(state: &State, view: &View, now_ms: u64) -> Actions {
    let mut decision = Actions::default();
    let mut active: Vec<&Rollout> = state.unfinished_rollouts().collect();
    // Oldest first: if two rollouts want the same machine, the first command gets the token.
    active.sort_by_key(|r| (r.started_ms, r.id.clone()));
    for rollout in active {
        let mut decider = RolloutDecider {
            state,
            view,
            rollout,
            now_ms,
            commands: Vec::new(),
            waiting: Vec::new(),
        };
        decider.drive();
        decider.follow_feed_wait();
        decider.finish(&mut decision);
        decision.commands.extend(deadlines::checkpoint(view, rollout));
    }

    // A turn whose lock was broken has ended, but its host may still be lent.
    let broken_turns = state.broken.iter().filter_map(|it| state.rollouts.get(&it.rollout));
    decision
        .commands
        .extend(broken_turns.filter_map(|turn| turns::decide_change(view, turn, now_ms)));
    let may_close = |broken: &&BrokenLock| {
        let is_stale = state.hosts.get(&broken.host).is_some_and(|e| e.stale_ledger.is_some());
        broken.settled && view.is_connected(&broken.host) && !is_stale
    };
    for broken in state.broken.iter().filter(may_close) {
        decision.commands.push(Cmd::CloseBroken { token: broken.token });
    }

    decision.commands.extend(temporary_settings::drive(state, view, now_ms));
    decision.commands.extend(alarms::drive(state, view, now_ms));
    decision.commands.extend(proofs::drive(state, view, now_ms));
    decision.commands.extend(outages::drive(state, view, now_ms));
    decision.commands.extend(crate::advice::cluster_names::returned_clusters(state, view));

    decision.requests = desired_requests(state, view);
    quiet_wait::skip_probes(state, view, &mut decision, now_ms);
    decision.requests.hooks = pending_hooks(state, view, now_ms);
    decision
}

/// Computes one rollout's share of the [`Actions`].
pub(crate) struct RolloutDecider<'a> {
    pub(crate) state: &'a State,
    pub(crate) view: &'a View,
    pub(crate) rollout: &'a Rollout,
    pub(crate) now_ms: u64,
    pub(crate) commands: Vec<Cmd>,
    pub(crate) waiting: Vec<Reason>,
}

impl<'a> RolloutDecider<'a> {
    fn drive(&mut self) {
        if let Some(change) = turns::decide_change(self.view, self.rollout, self.now_ms) {
            self.commands.push(change);
            return;
        }
        if self.awaits_recovery() {
            self.set_canary_rate(canary::CanaryRate::Idle);
            return;
        }
        if self.wait_for_duplicates() || self.watch_new_version() {
            return;
        }

        let current_run = self.rollout.current_host();
        match self.rollout.state {
            RolloutState::Staging => self.decide_staging(),
            RolloutState::Running => match current_run {
                Some(run) => self.follow_host(run),
                None => self.advance_to_next_host(),
            },
            RolloutState::Paused => match current_run {
                Some(run) => self.follow_host(run),
                None if test_breaks_rule("pause-between-hosts") => self.advance_to_next_host(),
                None => {
                    self.idle_canary(None);
                    self.report_failing_nodes();
                    self.wait(self.pause_reason());
                }
            },
            RolloutState::Halted => {
                self.forget_restored_objects();
                self.watch_halt();
            }
            RolloutState::Aborting => self.drive_abort(current_run),
            RolloutState::Verifying => self.drive_final_check(),
            RolloutState::Succeeded
            | RolloutState::Incomplete
            | RolloutState::Aborted
            | RolloutState::Failed => {}
        }
    }

    fn pause_reason(&self) -> Reason {
        let id = &self.rollout.id;
        let remedy = if self.rollout.plan.kind().is_rollback() && self.rollout.has_begun() {
            format!(
                "check your data before another host goes back, then `grayfin rollout resume {id}`"
            )
        } else {
            format!("`grayfin rollout resume {id}`")
        };
        Reason::new(Code::WrongState, id.to_string(), "the rollout is paused", remedy)
    }

    /// Coordinators that went back in time may drive a rollout that has ended long ago, and would
    /// blame its version for every restart since. They still follow a locked host, an abort and
    /// a halt.
    fn awaits_recovery(&self) -> bool {
        self.state.is_held_by_rewind(self.rollout)
            && !matches!(self.rollout.state, RolloutState::Aborting | RolloutState::Halted)
            && self.rollout.current_host().is_none()
    }

    /// Puts it first among the waits that the coordinators went back in time.
    fn report_rewind(&mut self) {
        let mut clusters = self.state.clusters_of(self.rollout);
        if let Some(why) = clusters.find_map(|it| rewind_reason(self.state, self.view, it)) {
            self.waiting.retain(|it| it.code != why.code);
            self.waiting.insert(0, why);
        }
    }

    /// While no host is at work, a known duplicate of a host agent is the only reason given.
    fn wait_for_duplicates(&mut self) -> bool {
        let is_active = matches!(
            self.rollout.state,
            RolloutState::Staging | RolloutState::Running | RolloutState::Verifying
        );
        let is_idle =
            self.rollout.current_host().is_none_or(|run| run.phase() == HostPhase::Recovering);
        if is_active && is_idle {
            let input = self.gate_input(GatePhase::Grant, None);
            self.waiting.extend(crate::gates::cluster::host_agents::duplicates(&input));
        }
        !self.waiting.is_empty()
    }

    /// Puts refused logins first among the waits, in place of the missing answers that they cause.
    /// A halted rollout keeps its waits, and gets the refused logins after them.
    fn report_login_failures(&mut self) {
        let mut failures = login_failures(&self.gate_input(GatePhase::Grant, None));
        if failures.is_empty() {
            return;
        }

        if self.rollout.state == RolloutState::Halted {
            let is_listed = |why: &Reason| {
                self.waiting
                    .iter()
                    .any(|it| it.code == why.code && it.subject_key() == why.subject_key())
            };
            failures.retain(|why| !is_listed(why));
            self.waiting.append(&mut failures);
        } else {
            let side_effects =
                [Code::CredentialsRefused, Code::FactUnknown, Code::NodeProbed, Code::CanaryDown];
            self.waiting.retain(|why| !side_effects.contains(&why.code));
            self.waiting.splice(..0, failures);
        }
    }

    /// Adds this rollout's commands and wait reasons to the decision.
    fn finish(mut self, decision: &mut Actions) {
        self.report_login_failures();
        self.report_rewind();
        self.view.excuse_restart(self.rollout, &mut self.waiting, self.now_ms);
        if self.waiting.iter().any(|why| why.code == Code::WritesFail) {
            // The check `canary` reports the same, and promises an automatic end.
            self.waiting.retain(|why| why.code != Code::CanaryDown);
        }
        self.waiting.truncate(REASONS_MAX);
        // Read before observations are added, or a steady flow of them would keep a wait from being
        // recorded.
        let is_advancing = !self.commands.is_empty();
        self.record_transient();

        // A rollout that advances emits its own events; wait reasons are recorded only when it
        // stalls.
        if !is_advancing && !are_same_reasons(&self.waiting, &self.rollout.waiting) {
            self.commands.push(Cmd::Waiting {
                rollout: self.rollout.id.clone(),
                reasons: self.waiting.clone(),
            });
        }
        self.record_judged_probes();

        // This command names the last event's number, so it must precede any that emits an event.
        decision.commands.extend(self.halt_causes_change());
        if !self.waiting.is_empty() {
            decision.waiting.insert(self.rollout.id.clone(), self.waiting);
        }
        decision.commands.append(&mut self.commands);
    }

    /// Proposes, at a limited rate, to record transient observations: the leader, progress, the
    /// canary.
    fn record_transient(&mut self) {
        let id = &self.rollout.id;
        if let Ok(leader) = self.gate_input(GatePhase::Grant, None).leader()
            && self.rollout.leader.as_ref() != Some(leader)
        {
            self.commands.push(Cmd::LeaderSeen { rollout: id.clone(), leader: leader.clone() });
        }

        for run in &self.rollout.hosts {
            let Some(report) = self.view.progress.get(&run.host) else { continue };
            // Do not propose a report that would be ignored: it would be proposed for ever.
            let registration = self.state.hosts.get(&run.host);
            let is_trusted =
                registration.is_some_and(|registration| registration.stale_ledger.is_none());
            let is_same_cluster =
                report.cluster.as_ref().is_none_or(|cluster| cluster == &self.rollout.cluster);
            let is_for_lock = run.token == Some(report.token) && run.is_current();
            let is_for_staging = report.token == Token(0)
                && is_same_cluster
                && run.staging == StagingProgress::Ordered;
            let is_due = report.at_ms >= run.progress_ms.saturating_add(PROGRESS_RECORD_MS);
            if is_trusted && (is_for_lock || is_for_staging) && is_due {
                self.commands.push(Cmd::Reported { report: report.clone() });
            }
        }

        if let Some(report) = self.canary_to_record() {
            self.commands.push(Cmd::CanaryReported(report));
        }
    }

    /// Returns the canary's live status if it differs enough from the recorded one.
    fn canary_to_record(&self) -> Option<CanaryReported> {
        let live = &self.view.canaries.get(&self.rollout.id)?.value;
        let canary = &self.rollout.canary;
        if live.epoch != canary.epoch || !canary.wrote.contains(&live.host) {
            return None;
        }
        let recorded = canary.writers.iter().find(|w| w.epoch == live.epoch).map(|w| &w.status);
        if recorded.is_some_and(|recorded| live.status.sent < recorded.sent) {
            // Older than the report that the writer sent when it was stopped.
            return None;
        }

        let rows_per_record =
            canary_rows_per_second(self.rollout).saturating_mul(CANARY_RECORD_SECS);
        let should_record = recorded.is_none_or(|recorded| {
            recorded.state != live.status.state
                || recorded.problem != live.status.problem
                || recorded.table_vanished != live.status.table_vanished
                || live.status.acknowledged >= recorded.acknowledged.saturating_add(rows_per_record)
                || live.status.longest_gap_ms >= recorded.longest_gap_ms.saturating_add(1_000)
        });

        should_record.then(|| CanaryReported {
            rollout: self.rollout.id.clone(),
            host: live.host.clone(),
            epoch: live.epoch,
            order: grayfin_types::OrderNumber(0),
            // Drop the figures per node: the next leader only needs to know that they are reported.
            status: CanaryStatus {
                nodes: live.status.nodes.as_ref().map(|_| BTreeMap::new()),
                ..live.status.clone()
            },
        })
    }

    pub(crate) fn gate_input(&self, phase: GatePhase, host: Option<&'a HostId>) -> GateInput<'a> {
        GateInput::for_rollout(self.state, self.view, self.rollout, phase, host, self.now_ms)
    }

    pub(crate) fn wait(&mut self, why: Reason) {
        self.waiting.push(why);
    }

    pub(crate) fn wait_for_agent(&mut self, host: &HostId, detail: &str) {
        let remedy = agent_remedy(self.state, self.view, host);
        let mut remedy = format!("{remedy}; the rollout then continues");
        // No other host agent can finish a locked host's sequence.
        if let Some(lock) = self.state.lock_in_force(host) {
            let command = operator_actions::break_command(self.state, lock);
            remedy.push_str(&format!(". Only if the machine never comes back: `{command}`"));
        }
        let evidence = format!("its host agent is not connected: {detail}");
        self.wait(Reason::new(Code::AgentMissing, host.to_string(), evidence, remedy));
    }

    /// Waits for an operator if the host's agent is read-only (S8), in which case none of its
    /// reports count. Returns false if it may work.
    fn wait_for_readmission(&mut self, host: &HostId) -> bool {
        let read_only = operator_actions::read_only_reason(
            self.state,
            &self.rollout.cluster,
            host,
            Work::UnderLock,
        );
        let Some(why) = read_only.filter(|_| rule_enforced("old-ledger-decides-nothing")) else {
            return false;
        };
        self.wait(why);
        true
    }

    /// Waits for an operator if the host is declared dead, since it will not return. Returns false
    /// otherwise.
    pub(crate) fn wait_if_dead(&mut self, host: &HostId) -> bool {
        let registration = self.state.hosts.get(host);
        let Some(declaration) =
            registration.and_then(|registration| registration.declared_dead.as_ref())
        else {
            return false;
        };
        self.wait(Reason::new(
            Code::PoweredOff,
            host.to_string(),
            format!("`{}` declared it dead: {}", declaration.by, quoted(&declaration.reason)),
            format!(
                "`grayfin rollout skip {} --host {host}` leaves it out; or enrol it anew",
                self.rollout.id
            ),
        ));
        true
    }

    /// The stage of this rollout's lock, if it has one.
    fn lock_stage(&self) -> Option<LockStage> {
        self.state.lock_of(&self.rollout.id).map(|lock| lock.stage)
    }
}

/// Whether two lists of reasons are equivalent. Evidence, with its growing numbers, is ignored.
pub(crate) fn are_same_reasons(a: &[Reason], b: &[Reason]) -> bool {
    reason_keys(a) == reason_keys(b)
}

/// The codes and subjects of the reasons, without what changes between probes. Dozens of chunks
/// come and go while a host catches up, so they are named only once, with the first such reason. So
/// are nodes that are being probed.
fn reason_keys(reasons: &[Reason]) -> std::collections::BTreeSet<(Code, Option<ReasonKey<'_>>)> {
    reasons
        .iter()
        .map(|reason| {
            let ignores_subject = matches!(
                reason.code,
                Code::ChunksRecovering | Code::ReplicasMissing | Code::NodeProbed
            );
            (reason.code, (!ignores_subject).then(|| reason.subject_key()))
        })
        .collect()
}

/// 0 when the canary is off.
fn canary_rows_per_second(rollout: &Rollout) -> u64 {
    use grayfin_types::plan::CanarySpec;
    match rollout.plan.canary {
        CanarySpec::Off => 0,
        CanarySpec::New { rows_per_second } | CanarySpec::Table { rows_per_second, .. } => {
            u64::from(rows_per_second)
        }
    }
}

/// Whether every host agent that a lock concerns has sent its hello to this leader. Each hello
/// lists the hosts for which it has promised fencing tokens. Only with all of them is it known that
/// no host that is asked to promise was held while these coordinators, or its ledger, were restored
/// (S8). All must promise in any case.
fn are_all_connected(state: &State, view: &View, lock: &HostLock) -> bool {
    let required = locks::required_promises(state, &lock.host, &lock.covers);
    required.iter().all(|(host, _)| view.is_connected(host)) && view.is_connected(&lock.host)
}

/// Whether a host agent is connected, and neither read-only nor declared dead.
fn can_take_orders(view: &View, registration: &Registration) -> bool {
    let is_eligible = registration.stale_ledger.is_none() && registration.declared_dead.is_none();
    is_eligible && view.is_connected(&registration.host)
}

fn pending_hooks(state: &State, view: &View, now_ms: u64) -> Vec<PendingHook> {
    let failed_hosts = state
        .failures
        .iter()
        .flat_map(|(cluster, it)| it.hosts.keys().map(move |host| (cluster, host)));
    let unadmitted = view.traffic.iter().filter(|(_, state)| **state != TrafficState::Admitted);
    let halted_rollouts = state.unfinished_rollouts().filter(|it| it.state == RolloutState::Halted);
    let halted_hosts =
        halted_rollouts.flat_map(|it| it.upgraded_hosts().map(|run| (&it.cluster, &run.host)));
    let candidates: std::collections::BTreeSet<_> = unadmitted
        .map(|((cluster, host), _)| (cluster, host))
        .chain(failed_hosts)
        .chain(halted_hosts)
        .collect();

    let pending_hook = |(cluster, host): (&ClusterId, &HostId)| {
        state.hosts.get(host).filter(|it| can_take_orders(view, it))?;
        let request = Traffic { state, view, cluster, now_ms }.request(host)?;
        Some(PendingHook { host: host.clone(), cluster: cluster.clone(), request })
    };
    candidates.into_iter().filter_map(pending_hook).collect()
}

/// Lists what to ask of the host agents now: promises, temporary settings, orders and probes.
fn desired_requests(state: &State, view: &View) -> DesiredRequests {
    let mut requests = DesiredRequests::default();
    request_promises(state, view, &mut requests);
    request_temporary_settings(state, view, &mut requests);
    request_orders(state, view, &mut requests);
    request_probes(state, view, &mut requests);
    requests
}

/// Adds the promises that pending locks lack, once all their host agents are connected.
fn request_promises(state: &State, view: &View, requests: &mut DesiredRequests) {
    for lock in state.locks.values().filter(|it| it.stage == LockStage::Acquiring) {
        if !are_all_connected(state, view, lock) {
            continue;
        }
        for (host, cluster) in locks::missing_promises(state, lock) {
            let token = lock.token;
            let locked_host = lock.host.clone();
            requests.promises.push(PendingPromise { host, cluster, token, held: locked_host });
        }
    }
}

/// Adds the temporary settings for each host agent that has not reported the newest ones.
fn request_temporary_settings(state: &State, view: &View, requests: &mut DesiredRequests) {
    for (cluster, temporary) in &state.temporary {
        let requested = &temporary.asked;
        for registration in state.hosts_of(cluster).filter(|it| can_take_orders(view, it)) {
            let facts = view.facts(&registration.host, cluster);
            let reported = facts.and_then(|facts| facts.value.temporary.as_ref());
            // A host agent that has restored its controller need not learn that all others have,
            // too.
            let is_outdated = reported.is_none_or(|report| {
                report.version < requested.version
                    && (report.lock.is_some() || !requested.changes.is_empty())
            });
            if is_outdated && requested.version > 0 {
                let host = registration.host.clone();
                let cluster = cluster.clone();
                requests.temporary.push(DesiredSettings {
                    host,
                    cluster,
                    settings: requested.clone(),
                });
            }
        }
    }
}

/// Adds the first pending order of each outbox.
fn request_orders(state: &State, view: &View, requests: &mut DesiredRequests) {
    for registration in state.hosts.with_orders().filter(|it| can_take_orders(view, it)) {
        for (cluster, outbox) in &registration.outboxes {
            // One at a time: a host agent remembers only its last response, and refuses an order
            // that arrives after a later one.
            requests.orders.extend(outbox.pending.first().map(|order| PendingOrder {
                host: registration.host.clone(),
                cluster: cluster.clone(),
                order: order.clone(),
            }));
        }
    }
}

/// Adds a probe for each connected host that must observe its cluster, a package, or writes.
fn request_probes(state: &State, view: &View, requests: &mut DesiredRequests) {
    for cluster in view.watched_clusters(state) {
        let demand = view.clusters.get(&cluster).and_then(|c| c.demand.as_ref());
        let active = state.active_rollout(&cluster);
        let observer = view.clusters.get(&cluster).and_then(|c| c.observer.as_ref());
        let package = demand.and_then(|d| d.package.clone());
        let needs_chunks = chunk_scans::is_needed(state, view, &cluster);

        for registration in state.hosts_of(&cluster).filter(|e| view.is_connected(&e.host)) {
            // Only the observer is asked about the whole cluster: such facts from any other host
            // are dropped (S9).
            let whole_cluster = observer.is_some_and(|o| o.host == registration.host);
            let writes = active.and_then(|rollout| view.write_probe(rollout, &registration.host));
            // The final comparison of the settings needs a full probe, and a host agent runs one
            // only when it is asked about a package.
            let verifying =
                active.filter(|it| final_settings::is_probe_due(view, it, &registration.host));
            let package = package.clone().or_else(|| verifying.map(|it| it.plan.target.clone()));
            if whole_cluster || package.is_some() || writes.is_some() {
                requests.probes.push(ProbeDemand {
                    host: registration.host.clone(),
                    cluster: cluster.clone(),
                    whole_cluster,
                    chunks: whole_cluster && needs_chunks,
                    baseline: active
                        .filter(|_| whole_cluster)
                        .and_then(|rollout| view.baseline_request(rollout, &registration.host)),
                    reads: whole_cluster.then(|| view.read_probe(state, &cluster)).flatten(),
                    writes,
                    package,
                });
            }
        }
    }
}
