//! Raises an alarm if the database may have stopped serving during a halt. Silence counts too (S9).

use std::collections::BTreeMap;

use grayfin_types::{
    Code,
    host::{NodeSpec, ProcessState},
    ids::NodeRole,
    reason::Reason,
    rollout::RolloutState,
};

use crate::{
    decide::RolloutDecider,
    gates::{self, Gate, GateInput, GatePhase},
    state::{CanaryPhase, Rollout, State},
    view::{View, live_canary_status},
};

/// Outlasts an election (16 s) and the restart of a host agent. Facts turn stale after 15 s, so an alarm takes less than
/// a minute.
const GRACE_MS: u64 = 30_000;

const QUORUM: &str = "quorum";

fn alarm(subject: &str, evidence: String) -> Reason {
    let remedy =
        "call whoever is responsible for DolphinDB now; `grayfin hosts` shows which nodes are down";
    Reason::new(Code::HaltWorsened, subject, evidence, remedy)
}

/// What is an alarm if it lasts, one for each subject.
fn possible_outages(input: &GateInput<'_>, rollout: &Rollout) -> Vec<(String, String)> {
    let hosts = input.state.hosts_of(input.cluster).map(|it| &it.host);
    let silent = hosts.filter(|host| input.host_facts(host).is_err()).map(|host| {
        (host.to_string(), "its host agent is silent, so the machine may be lost".to_owned())
    });
    let quorum = input
        .leader()
        .err()
        .map(|why| format!("no leading DolphinDB controller is seen: {}", why.evidence));
    let chunk = gates::unavailable_chunk(input)
        .map(|example| format!("no node that is up has a current copy of {example}"));
    let is_writing = matches!(rollout.canary.phase, CanaryPhase::Writing { .. });
    let writes = match live_canary_status(rollout, Some(input.view)).problem {
        Some(problem) => Some(format!("test writes fail: {problem}")),
        None => (Gate::Canary.evaluate(input).reasons().first().filter(|_| is_writing))
            .map(|why| format!("test writes do not arrive: {}", why.evidence)),
    };
    let writer = rollout.canary.phase.host().and_then(|host| input.host_facts(host).ok());
    let writes = writes.filter(|_| writer.is_none_or(|it| it.login_failure.is_none()));
    let of_cluster = [(QUORUM, quorum), ("chunks", chunk), ("canary", writes)];
    let of_cluster = of_cluster.into_iter().filter_map(|(it, why)| Some((it.to_owned(), why?)));
    silent.chain(of_cluster).collect()
}

/// Counts processes, which no election changes.
fn has_lost_quorum(input: &GateInput<'_>, rollout: &Rollout) -> bool {
    let is_controller = |spec: &&NodeSpec| spec.role == NodeRole::Controller;
    let hosts = || rollout.plan.hosts.iter();
    let controllers = hosts().flat_map(|it| &it.nodes).filter(is_controller).count();
    let nodes = hosts().filter_map(|it| input.host_facts(&it.host).ok()).flat_map(|it| &it.nodes);
    let exited = nodes.filter(|it| it.process == ProcessState::Absent).map(|it| &it.spec);
    controllers > 0 && exited.filter(is_controller).count() >= controllers.div_ceil(2)
}

impl View {
    pub(super) fn track_alarms(&mut self, state: &State, now_ms: u64) {
        let mut alarms_since = BTreeMap::new();
        for rollout in state.unfinished_rollouts().filter(|it| it.state == RolloutState::Halted) {
            let input =
                GateInput::for_rollout(state, self, rollout, GatePhase::Permit, None, now_ms);
            for (subject, _) in possible_outages(&input, rollout) {
                let key = (rollout.id.clone(), subject);
                let since_ms = self.alarms_since.get(&key).copied().unwrap_or(now_ms);
                alarms_since.insert(key, since_ms);
            }
        }
        self.alarms_since = alarms_since;
    }
}

impl RolloutDecider<'_> {
    pub(super) fn report_alarms(&mut self) {
        let (rollout, input) = (self.rollout, self.gate_input(GatePhase::Permit, None));
        if has_lost_quorum(&input, rollout) {
            self.wait(alarm(QUORUM, "no majority of the DolphinDB controllers is up".to_owned()));
        }
        for (subject, evidence) in possible_outages(&input, rollout) {
            let why = alarm(&subject, evidence);
            let is_same =
                |it: &Reason| it.code == why.code && it.subject_key() == why.subject_key();
            let since_ms = self.view.alarms_since.get(&(rollout.id.clone(), subject));
            // A new leader keeps the alarms of the one before it.
            let is_due = since_ms.is_some_and(|it| self.now_ms.saturating_sub(*it) >= GRACE_MS)
                || rollout.waiting.iter().any(is_same);
            if is_due && !self.waiting.iter().any(is_same) {
                self.wait(why);
            }
        }
    }
}
