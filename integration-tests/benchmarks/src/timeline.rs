//! Derives from a rollout's events what the time under each host's lock was spent on.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    HostId, NodeAlias,
    events::{Event, EventBody},
    host_sequence::{Report, ReportKind, node_state},
    ids::NodeRole,
    step::Step,
};

/// The parts of one host's turn, milliseconds.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct HostTimeline {
    pub(super) host: String,
    /// From the release of the host before (or the first token) to the token for this one.
    pub(super) before_token: u64,
    /// From the token to the grant: promises, and the gates once more.
    pub(super) promises: u64,
    /// From the grant to the first step.
    pub(super) order: u64,
    /// Each step, from its start to its end.
    pub(super) steps: BTreeMap<Step, u64>,
    /// From the end of a step to the start of the next, together.
    pub(super) between_steps: u64,
    /// From the end of the last step to the gates that let the host be closed.
    pub(super) gates: u64,
    /// From there to the release.
    pub(super) close: u64,
    /// When each step ended.
    ended_ms: BTreeMap<Step, u64>,
    /// When the first node that serves was told to end.
    told_ms: Option<u64>,
    /// When the last node was ready.
    ready_ms: Option<u64>,
}

impl HostTimeline {
    /// From the grant to the release.
    pub(super) fn lock_ms(&self) -> u64 {
        self.order + self.steps.values().sum::<u64>() + self.between_steps + self.gates + self.close
    }

    /// From the release of the host before to this one's grant.
    pub(super) fn between_hosts(&self) -> u64 {
        self.before_token + self.promises
    }

    /// The downtime, split into a script's phases: stop, backup, upgrade, start. The probe before a step counts towards
    /// that step.
    pub(super) fn downtime_phases(&self) -> Option<[u64; 4]> {
        let [stop, backup, upgrade] =
            [Step::Stop, Step::Backup, Step::Upgrade].map(|step| self.ended_ms.get(&step).copied());
        let between = |from: Option<u64>, to: Option<u64>| Some(to?.saturating_sub(from?));
        Some([
            between(self.told_ms, stop)?,
            between(stop, backup)?,
            between(backup, upgrade)?,
            between(upgrade, self.ready_ms)?,
        ])
    }

    /// A step's time; 0 if there was none.
    pub(super) fn step(&self, step: Step) -> u64 {
        self.steps.get(&step).copied().unwrap_or(0)
    }
}

/// A turn that is not over.
#[derive(Debug, Default)]
struct OpenTurn {
    turn: HostTimeline,
    /// When the part that runs now began.
    since: u64,
    /// A step was started.
    begun: bool,
}

/// Splits a rollout's events into the turns of its hosts, in order. Every millisecond between the grant
/// and the release is in exactly one part.
pub(super) fn turns(events: &[Event]) -> Vec<HostTimeline> {
    let mut done = Vec::new();
    let mut open: Option<OpenTurn> = None;
    let mut released_ms: Option<u64> = None;
    let mut unnoticed = BTreeSet::new();
    for event in events {
        let at = event.at_ms;
        match &event.body {
            EventBody::Started { plan } => {
                let nodes = plan.hosts.iter().flat_map(|host| &host.nodes);
                unnoticed
                    .extend(nodes.filter(|it| it.role == NodeRole::DdbAgent).map(|it| &it.alias));
            }
            EventBody::TokenAllocated { host, .. } => {
                let mut next = OpenTurn { since: at, ..OpenTurn::default() };
                next.turn.host = host.to_string();
                next.turn.before_token = at.saturating_sub(released_ms.unwrap_or(at));
                open = Some(next);
            }
            EventBody::Granted { .. } => advance(&mut open, at, |turn| &mut turn.promises),
            EventBody::Reported { report } => {
                if let Some(open) = &mut open {
                    apply_report(open, at, report, &unnoticed);
                }
            }
            EventBody::HostVerified { .. } => advance(&mut open, at, |turn| &mut turn.gates),
            EventBody::Released { host, .. } => {
                advance(&mut open, at, |turn| &mut turn.close);
                if let Some(open) = open.take().filter(|open| is_turn_of(host, &open.turn)) {
                    done.push(open.turn);
                }
                released_ms = Some(at);
            }
            EventBody::Gates { .. }
            | EventBody::Baseline { .. }
            | EventBody::Promised { .. }
            | EventBody::Permit { .. }
            | EventBody::LeaderChanged { .. }
            | EventBody::Waiting { .. }
            | EventBody::Skipped { .. }
            | EventBody::Operator { .. }
            | EventBody::Canary { .. }
            | EventBody::State { .. }
            | EventBody::FinalVerification { .. }
            | EventBody::Debt { .. }
            | EventBody::Lease { .. } => {}
        }
    }
    done
}

fn is_turn_of(host: &HostId, turn: &HostTimeline) -> bool {
    host.as_str() == turn.host
}

/// Ends the part that runs and begins the next one.
fn advance(open: &mut Option<OpenTurn>, at: u64, part: impl FnOnce(&mut HostTimeline) -> &mut u64) {
    if let Some(open) = open {
        *part(&mut open.turn) += at.saturating_sub(open.since);
        open.since = open.since.max(at);
    }
}

/// Applies a host agent's report at its own timestamp, not at its arrival. Both clocks are this machine's. Clients do
/// not notice whether DolphinDB agents run.
fn apply_report(
    open: &mut OpenTurn,
    heard_ms: u64,
    report: &Report,
    unnoticed: &BTreeSet<&NodeAlias>,
) {
    if !is_turn_of(&report.host, &open.turn) || report.token.0 == 0 || report.undo {
        return;
    }
    let at = report.at_ms.min(heard_ms).max(open.since);
    let passed = at.saturating_sub(open.since);
    match &report.kind {
        ReportKind::Started => {
            if open.begun {
                open.turn.between_steps += passed;
            } else {
                open.turn.order += passed;
            }
            open.begun = true;
            open.since = at;
        }
        ReportKind::Finished { .. } => {
            *open.turn.steps.entry(report.step).or_default() += passed;
            open.turn.ended_ms.insert(report.step, at);
            open.since = at;
        }
        ReportKind::Node { alias, state }
            if state == node_state::STOPPING && !unnoticed.contains(alias) =>
        {
            open.turn.told_ms.get_or_insert(report.at_ms);
        }
        ReportKind::Node { state, .. } if state == node_state::READY => {
            open.turn.ready_ms = Some(report.at_ms);
        }
        ReportKind::Progress { .. }
        | ReportKind::Failed { .. }
        | ReportKind::Node { .. }
        | ReportKind::LeftDown { .. }
        | ReportKind::State { .. } => {}
    }
}

#[cfg(test)]
mod tests {
    use grayfin_types::{RolloutId, Seq, Token, rollout::RolloutState};

    use super::*;

    fn host(name: &str) -> HostId {
        name.parse().unwrap()
    }

    fn report(name: &str, at_ms: u64, step: Step, kind: ReportKind) -> EventBody {
        let report = Report {
            host: host(name),
            token: Token(7),
            cluster: None,
            step,
            undo: false,
            kind,
            detail: String::new(),
            position: 1,
            chain: String::new(),
            at_ms,
        };
        EventBody::Reported { report }
    }

    fn one(name: &str, from: u64) -> Vec<(u64, EventBody)> {
        let finished = ReportKind::finished(0);
        let (id, token) = (host(name), Token(7));
        vec![
            (from + 10, EventBody::TokenAllocated { host: id.clone(), token }),
            (from + 30, EventBody::Granted { host: id.clone(), token, reason: String::new() }),
            // Heard late: what the agent says counts.
            (from + 90, report(name, from + 35, Step::Guard, ReportKind::Started)),
            (from + 90, report(name, from + 60, Step::Guard, finished.clone())),
            (from + 90, report(name, from + 62, Step::Join, ReportKind::Started)),
            (from + 100, report(name, from + 99, Step::Join, finished)),
            (from + 150, EventBody::HostVerified { host: id.clone(), soaked_ms: 0 }),
            (from + 157, EventBody::Released { host: id, token }),
        ]
    }

    #[test]
    fn every_millisecond_of_a_lock_is_in_one_part() {
        let mut bodies = one("host43", 1_000);
        // Another host's staging report changes nothing.
        bodies.insert(4, (1_095, report("host44", 1_050, Step::Stage, ReportKind::Started)));
        bodies.extend(one("host44", 2_000));
        bodies.push((3_000, EventBody::State { state: RolloutState::Verifying }));
        let events: Vec<Event> = (1..)
            .zip(bodies)
            .map(|(seq, (at_ms, body))| Event {
                rollout: RolloutId::new("r1").unwrap(),
                seq: Seq(seq),
                at_ms,
                by: String::new(),
                cert_serial: String::new(),
                body,
                previous: String::new(),
                hash: String::new(),
            })
            .collect();
        let found = turns(&events);
        assert_eq!(found.len(), 2);
        let first = &found[0];
        assert_eq!((first.host.as_str(), first.before_token, first.promises), ("host43", 0, 20));
        assert_eq!((first.order, first.between_steps), (5, 2));
        assert_eq!(first.steps, BTreeMap::from([(Step::Guard, 25), (Step::Join, 37)]));
        assert_eq!((first.gates, first.close), (51, 7));
        assert_eq!(first.lock_ms(), 157 - 30);
        assert_eq!(found[1].before_token, 2_010 - 1_157);
        assert_eq!(found[1].between_hosts(), 2_010 - 1_157 + 20);
    }

    #[test]
    fn the_time_without_nodes_is_told_as_a_script_spends_it() {
        let ended_ms =
            [(Step::Quiesce, 30), (Step::Stop, 40), (Step::Backup, 45), (Step::Upgrade, 65)].into();
        let turn = HostTimeline { ended_ms, told_ms: Some(10), ..HostTimeline::default() };
        assert_eq!(turn.downtime_phases(), None, "no node was ready");
        assert_eq!(
            HostTimeline { ready_ms: Some(100), ..turn }.downtime_phases(),
            Some([30, 5, 20, 35])
        );
    }

    #[test]
    fn a_turn_without_its_release_is_left_out() {
        let events: Vec<Event> = Vec::new();
        assert_eq!(turns(&events), []);
    }
}
