//! What a rollout's events say about time: each host's stops, and the halts, pauses and
//! elections.

pub(crate) mod downtime;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use grayfin_coordinator_core::{
    State,
    state::{Rollout, commands::ControlAction},
};
use grayfin_types::{
    HostId, NodeAlias, RolloutId, Seq,
    events::{Event, EventBody},
    host_sequence::{Report, ReportKind, SequenceState, node_state},
    ids::NodeRole,
    plan::HostPlan,
    reason::Reason,
    rollout::RolloutState,
    step::Step,
};
use parking_lot::Mutex;

use crate::raft::{Error, Store};

/// The batch size for reading events.
const READ_MAX: usize = 1_000;

/// A time span in Unix milliseconds. It has no end while it lasts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) from_ms: u64,
    pub(crate) until_ms: Option<u64>,
}

impl Span {
    const fn open(from_ms: u64) -> Self {
        Self { from_ms, until_ms: None }
    }

    fn contains(self, ms: u64) -> bool {
        self.from_ms <= ms && self.until_ms.is_none_or(|until_ms| ms <= until_ms)
    }

    pub(crate) fn duration_ms(self, now_ms: u64) -> u64 {
        self.until_ms.unwrap_or(now_ms).saturating_sub(self.from_ms)
    }
}

/// Grayfin's stops of one host: each from the stop of its first node until its last one is ready. DolphinDB
/// agents do not count, because they serve no client.
///
/// Reports about single nodes are lost while a host agent is disconnected. The start and end of
/// steps then stand in for them, which gives an upper bound.
#[derive(Debug, Clone)]
struct Lane {
    nodes: BTreeSet<NodeAlias>,
    /// After this step, some of them are down for sure.
    first_stop: Step,
    /// When the first step that stops nodes began, until the host is up again.
    stop_began_ms: Option<u64>,
    /// The nodes whose stop was reported since then.
    stopped: BTreeSet<NodeAlias>,
    ready: BTreeSet<NodeAlias>,
    /// By the host's clock: reports may arrive late.
    outages: Vec<Span>,
    /// The coordinator's clock minus the host's, from the report that arrived soonest.
    offset_ms: Option<i64>,
    is_upper_bound: bool,
    /// When its last step began, by the coordinator's clock.
    last_step_ms: u64,
    /// From each failure of its sequence until the next step, by the coordinator's clock.
    idle: Vec<Span>,
}

impl Lane {
    fn new(host: &HostPlan) -> Self {
        let serving_nodes = || host.nodes.iter().filter(|node| node.role != NodeRole::DdbAgent);
        let only_controllers = serving_nodes().all(|node| node.role == NodeRole::Controller);
        Self {
            nodes: serving_nodes().map(|node| node.alias.clone()).collect(),
            first_stop: if only_controllers { Step::Stop } else { Step::Quiesce },
            stop_began_ms: None,
            stopped: BTreeSet::new(),
            ready: BTreeSet::new(),
            outages: Vec::new(),
            offset_ms: None,
            is_upper_bound: false,
            last_step_ms: 0,
            idle: Vec::new(),
        }
    }

    /// The times in which it was down, by the coordinator's clock.
    fn outages(&self) -> impl Iterator<Item = Span> {
        let shift = |ms: u64| ms.saturating_add_signed(self.offset_ms.unwrap_or(0));
        let shift_span =
            move |it: &Span| Span { from_ms: shift(it.from_ms), until_ms: it.until_ms.map(shift) };
        self.outages.iter().map(shift_span)
    }

    fn is_down(&self) -> bool {
        self.outages.last().is_some_and(|it| it.until_ms.is_none())
    }

    /// Updates the host's outages and its clock offset from one report of its host agent.
    fn apply(&mut self, report: &Report, received_ms: u64) {
        let at_ms = report.at_ms;
        let offset_ms = received_ms.cast_signed().saturating_sub(at_ms.cast_signed());
        self.offset_ms = Some(self.offset_ms.map_or(offset_ms, |previous| previous.min(offset_ms)));
        if matches!(
            report.kind,
            ReportKind::Started | ReportKind::State { state: SequenceState::Lent }
        ) {
            self.last_step_ms = received_ms;
            close(self.idle.last_mut(), received_ms);
        }

        let is_step = |step| report.step == step && !report.undo;
        match &report.kind {
            ReportKind::Started if is_step(Step::Quiesce) || is_step(Step::Stop) => {
                self.stop_began_ms.get_or_insert(at_ms);
            }
            ReportKind::Finished { .. } if is_step(Step::Stop) && self.stopped != self.nodes => {
                // The stop of some node was not reported. That node may have stopped first, so the
                // outage is counted from the time at which stopping began.
                self.infer_stop();
                if let (Some(outage), Some(ms)) = (self.outages.last_mut(), self.stop_began_ms) {
                    outage.from_ms = outage.from_ms.min(ms);
                    self.is_upper_bound = true;
                }
            }
            ReportKind::Finished { .. } if is_step(self.first_stop) => self.infer_stop(),
            ReportKind::Node { alias, state } if self.nodes.contains(alias) => {
                self.apply_node_state(alias, state, at_ms);
            }
            ReportKind::State { state: SequenceState::Lent } => {
                // The other tool reports nothing, so a lent host counts as down from now on.
                self.stop_began_ms = Some(at_ms);
                self.infer_stop();
            }
            ReportKind::State {
                state:
                    SequenceState::Up | SequenceState::Undone { .. } | SequenceState::Refused { .. },
            } => {
                self.is_upper_bound |= self.is_down();
                self.end_outage(at_ms);
            }
            ReportKind::State { state: SequenceState::Failed { .. } } => {
                self.idle.push(Span::open(received_ms));
            }
            ReportKind::Started
            | ReportKind::Progress { .. }
            | ReportKind::Finished { .. }
            | ReportKind::Failed { .. }
            | ReportKind::Node { .. }
            | ReportKind::LeftDown { .. }
            | ReportKind::State { .. } => {}
        }
    }

    fn apply_node_state(&mut self, alias: &NodeAlias, state: &str, at_ms: u64) {
        match state {
            node_state::STOPPING => {
                self.ready.remove(alias);
                self.stopped.insert(alias.clone());
                self.begin_outage(at_ms);
            }
            node_state::STOPPED | node_state::STARTING => self.infer_stop(),
            node_state::READY if self.is_down() => {
                self.ready.insert(alias.clone());
                if self.ready == self.nodes {
                    self.end_outage(at_ms);
                }
            }
            _ => {}
        }
    }

    fn begin_outage(&mut self, at_ms: u64) {
        if !self.is_down() {
            self.ready.clear();
            self.outages.push(Span::open(at_ms));
        }
    }

    /// Nodes were stopped. If that was not reported, it happened after the step began.
    fn infer_stop(&mut self) {
        if let Some(at_ms) = self.stop_began_ms.filter(|_| !self.is_down()) {
            self.is_upper_bound = true;
            self.begin_outage(at_ms);
        }
    }

    fn end_outage(&mut self, at_ms: u64) {
        self.stop_began_ms = None;
        self.stopped.clear();
        close(self.outages.last_mut(), at_ms);
    }
}

fn close(span: Option<&mut Span>, at_ms: u64) {
    if let Some(span) = span {
        span.until_ms.get_or_insert(at_ms);
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Halt {
    pub(crate) span: Span,
    pub(crate) reason: Option<Reason>,
}

/// The fold of a rollout's events.
#[derive(Debug, Clone, Default)]
pub(crate) struct Timeline {
    lanes: BTreeMap<HostId, Lane>,
    pub(crate) halts: Vec<Halt>,
    pub(crate) pauses: Vec<Span>,
    /// When which DolphinDB controller became the leader.
    pub(crate) elections: Vec<(u64, String)>,
    /// Who has let it continue with a version that has failed elsewhere, and why.
    pub(crate) accepted_failures: Vec<(String, String)>,
    /// The first reason of the last wait: a halt's reason comes just before it.
    wait_reason: Option<Reason>,
    last_seq: Seq,
}

impl Timeline {
    fn new(hosts: &[HostPlan]) -> Self {
        let lanes = hosts.iter().map(|it| (it.host.clone(), Lane::new(it))).collect();
        Self { lanes, ..Self::default() }
    }

    fn apply(&mut self, event: &Event) {
        self.last_seq = event.seq;
        let at_ms = event.at_ms;
        match &event.body {
            EventBody::Reported { report } => {
                if let Some(lane) = self.lanes.get_mut(&report.host) {
                    lane.apply(report, at_ms);
                }
            }
            EventBody::Waiting { reasons } => self.wait_reason = reasons.first().cloned(),
            EventBody::State { state } => {
                close(self.halts.last_mut().map(|halt| &mut halt.span), at_ms);
                close(self.pauses.last_mut(), at_ms);
                if *state == RolloutState::Halted {
                    self.halts
                        .push(Halt { span: Span::open(at_ms), reason: self.wait_reason.clone() });
                } else if *state == RolloutState::Paused {
                    self.pauses.push(Span::open(at_ms));
                }
            }
            EventBody::LeaderChanged { from: Some(_), to } => {
                self.elections.push((at_ms, to.clone()));
            }
            EventBody::Operator { action, reason } if action == ControlAction::ACCEPT_FAILURES => {
                self.accepted_failures.push((event.by.clone(), reason.clone()));
            }
            EventBody::LeaderChanged { from: None, .. }
            | EventBody::Started { .. }
            | EventBody::Gates { .. }
            | EventBody::Baseline { .. }
            | EventBody::TokenAllocated { .. }
            | EventBody::Promised { .. }
            | EventBody::Granted { .. }
            | EventBody::Permit { .. }
            | EventBody::HostVerified { .. }
            | EventBody::Released { .. }
            | EventBody::Skipped { .. }
            | EventBody::Operator { .. }
            | EventBody::Canary { .. }
            | EventBody::FinalVerification { .. }
            | EventBody::Debt { .. }
            | EventBody::Lease { .. } => {}
        }
    }
}

/// The timelines of the rollouts that were looked at, so that a live page reads each event only
/// once.
#[derive(Debug, Default)]
pub(crate) struct TimelineCache(Mutex<BTreeMap<RolloutId, Arc<Timeline>>>);

impl TimelineCache {
    /// Blocking.
    pub(crate) fn get(
        &self,
        store: &dyn Store,
        state: &State,
        rollout: &Rollout,
    ) -> Result<Arc<Timeline>, Error> {
        let mut timelines = self.0.lock();
        if !timelines.contains_key(&rollout.id) {
            timelines.retain(|id, _| state.rollouts.contains_key(id));
        }
        let timeline = timelines
            .entry(rollout.id.clone())
            .or_insert_with(|| Arc::new(Timeline::new(&rollout.plan.hosts)));

        while timeline.last_seq < rollout.last_seq {
            let events = store.events_from(&rollout.id, timeline.last_seq.next(), READ_MAX)?;
            if events.is_empty() {
                break;
            }
            let timeline = Arc::make_mut(timeline);
            events.iter().for_each(|event| timeline.apply(event));
        }
        Ok(Arc::clone(timeline))
    }
}

#[cfg(test)]
mod tests {
    use grayfin_types::{Code, Token, host::NodeSpec};

    use super::*;

    /// The host's clock is an hour behind.
    const SKEW_MS: u64 = 3_600_000;

    fn node(alias: &str, state: &str) -> ReportKind {
        ReportKind::Node { alias: alias.parse().unwrap(), state: state.to_owned() }
    }

    const fn state(state: SequenceState) -> ReportKind {
        ReportKind::State { state }
    }

    /// Each report has the second at which it happened. All but the first arrive a minute late.
    fn lane(reports: impl IntoIterator<Item = (u64, Step, ReportKind)>) -> Lane {
        let roles = [
            ("agent", NodeRole::DdbAgent),
            ("data", NodeRole::DataNode),
            ("ctl", NodeRole::Controller),
        ];
        let spec = |(alias, role): (&str, _)| NodeSpec {
            alias: alias.parse().unwrap(),
            role,
            address: "db1".to_owned(),
            port: 8848,
            compute_group: String::new(),
        };
        let plan =
            HostPlan { nodes: roles.map(spec).into(), ..HostPlan::minimal("db1".parse().unwrap()) };
        let mut lane = Lane::new(&plan);
        for (number, (second, step, kind)) in reports.into_iter().enumerate() {
            let report = Report {
                host: plan.host.clone(),
                token: Token(1),
                cluster: None,
                step,
                undo: false,
                kind,
                detail: String::new(),
                position: 0,
                chain: String::new(),
                at_ms: second * 1_000,
            };
            lane.apply(&report, report.at_ms + SKEW_MS + if number == 0 { 0 } else { 60_000 });
        }
        lane
    }

    fn upgrade() -> Vec<(u64, Step, ReportKind)> {
        vec![
            (10, Step::Quiesce, ReportKind::Started),
            (15, Step::Quiesce, node("agent", node_state::STOPPING)),
            (20, Step::Quiesce, node("data", node_state::STOPPING)),
            (22, Step::Quiesce, ReportKind::finished(0)),
            (23, Step::Stop, node("ctl", node_state::STOPPING)),
            (24, Step::Stop, ReportKind::finished(0)),
            (30, Step::Join, node("ctl", node_state::READY)),
            (32, Step::Join, node("data", node_state::READY)),
            (50, Step::Join, state(SequenceState::Up)),
        ]
    }

    fn measure(lane: &Lane) -> (Option<u64>, bool, bool) {
        let durations = lane.outages().map(|it| it.duration_ms(SKEW_MS + 100_000));
        (durations.reduce(u64::saturating_add), lane.is_upper_bound, lane.is_down())
    }

    #[test]
    fn downtime_lasts_from_the_first_stop_to_the_last_ready_node_whatever_the_clocks_say() {
        let lane = lane(upgrade());
        assert_eq!(measure(&lane), (Some(12_000), false, false));
        let span = Span { from_ms: SKEW_MS + 20_000, until_ms: Some(SKEW_MS + 32_000) };
        assert_eq!(lane.outages().collect::<Vec<_>>(), [span]);
    }

    #[test]
    fn lost_reports_give_an_upper_bound() {
        for (lost, expected) in [(20..21, 22_000), (23..24, 22_000), (32..33, 30_000)] {
            let lane = lane(upgrade().into_iter().filter(|it| !lost.contains(&it.0)));
            assert_eq!(measure(&lane), (Some(expected), true, false), "{lost:?}");
        }
        let durable = upgrade().into_iter().filter(|it| !matches!(it.2, ReportKind::Node { .. }));
        assert_eq!(measure(&lane(durable)), (Some(40_000), true, false));
    }

    #[test]
    fn a_host_that_was_not_stopped_has_no_downtime_and_a_retry_adds_to_it() {
        let (step, code, message) = (Step::Quiesce, Code::StartFailed, String::new());
        let undone = state(SequenceState::Undone { step, code, message });
        let untouched = [(1, step, ReportKind::Started), (2, step, undone)];
        assert_eq!(measure(&lane(untouched.clone())), (None, false, false));
        assert_eq!(
            measure(&lane(untouched.into_iter().chain(upgrade()))),
            (Some(12_000), false, false)
        );
        let again = upgrade().into_iter().map(|(second, step, what)| (second + 45, step, what));
        assert_eq!(
            measure(&lane(upgrade().into_iter().chain(again))),
            (Some(24_000), false, false)
        );
    }

    #[test]
    fn a_host_that_did_not_come_up_is_still_down() {
        assert_eq!(measure(&lane(upgrade().into_iter().take(7))), (Some(80_000), false, true));
    }
}
