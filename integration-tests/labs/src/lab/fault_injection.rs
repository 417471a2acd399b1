//! Invariants of every lab, whatever else fails there: no hosts down together, no rows lost, no false halt.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use grayfin_types::{
    Code, RolloutId,
    rollout::{RolloutState, RolloutStatus},
};
use parking_lot::Mutex;
use rustix::process::Signal;

use super::{Lab, Target};
use crate::hostns::Isolation;
use crate::observer::Report;
use crate::relay::Mode;
use crate::{suite, wait};

/// For coordinators that a test has ended or cut off to come back and to answer.
const ANSWER_LIMIT: Duration = Duration::from_secs(120);

/// The halts that a starved machine causes: a step or a permit takes too long, or a probe gets no answer in time. Any
/// other one that a lab has not waited for fails it for good.
const STARVATION_HALTS: [Code; 4] =
    [Code::StepTimeout, Code::NoPermit, Code::FactUnknown, Code::FactStale];

/// Why a rollout is halted.
fn halt_code(status: &RolloutStatus) -> Option<Code> {
    Some(status.waiting.first().filter(|_| status.state == RolloutState::Halted)?.code)
}

/// What a lab records to check these invariants.
#[derive(Debug, Default)]
pub(super) struct SafetyLog {
    /// What its observers see.
    reports: Mutex<Vec<Arc<Mutex<Report>>>>,
    /// Hosts that a test disturbed itself, by name.
    disturbed: Mutex<BTreeSet<String>>,
    /// A test deletes acknowledged rows itself.
    deletes_rows: AtomicBool,
    /// The halts that a test has waited for.
    expected_halts: Mutex<Vec<(RolloutId, Code)>>,
}

impl SafetyLog {
    /// Retains an observer's report.
    pub(super) fn add_report(&self, report: Arc<Mutex<Report>>) {
        self.reports.lock().push(report);
    }

    /// Records that the test took nodes of this host down, or makes them fail.
    pub(super) fn record_disruption(&self, host: &str) {
        self.disturbed.lock().insert(host.to_owned());
    }

    /// Whether neither the test nor a starved machine explains a halt.
    fn is_false_halt(&self, rollout: &RolloutId, code: Code) -> bool {
        !STARVATION_HALTS.contains(&code)
            && !self.expected_halts.lock().contains(&(rollout.clone(), code))
    }

    /// Hosts that were down together although the test disturbed neither.
    fn overlapping_downtime(&self) -> Option<String> {
        let disturbed = self.disturbed.lock().clone();
        let reports = self.reports.lock().clone();
        reports.iter().find_map(|report| {
            let report = report.lock().clone();
            let overlaps = report.overlaps();
            let ours = |host: &String| !disturbed.contains(host);
            let found = overlaps.iter().find(|it| ours(&it.first) && ours(&it.second))?;
            Some(format!("`{}` and `{}` were down together", found.first, found.second))
        })
    }
}

impl Lab {
    /// Every node has come back with the surroundings that it had. That is not Grayfin's doing where a unit starts
    /// it, or the test has.
    pub(crate) fn ensure_same_surroundings(&self, report: &Report) -> anyhow::Result<()> {
        let disturbed = self.memory.disturbed.lock().clone();
        if self.options().installation_cfg.iter().any(|line| line.starts_with("units")) {
            return Ok(());
        }
        for node in report.nodes.iter().filter(|node| !disturbed.contains(&node.host)) {
            let changes = node.changed_surroundings();
            anyhow::ensure!(changes.is_empty(), "`{}` is not as it was: {changes:?}", node.alias);
        }
        Ok(())
    }

    /// Records that the test deletes rows that were acknowledged to the canary, so their loss is no violation.
    pub fn expect_row_loss(&self) {
        self.memory.deletes_rows.store(true, Ordering::Relaxed);
    }

    /// Records that the test has waited for this status, so that its halt, if any, is no false one.
    pub(crate) fn expect_halt(&self, status: &RolloutStatus) {
        let halt = halt_code(status).map(|code| (status.id.clone(), code));
        self.memory.expected_halts.lock().extend(halt);
    }

    /// Describes a violation that no overloaded machine excuses. If the coordinators cannot be queried for lost rows, a
    /// loss cannot be ruled out.
    pub(crate) async fn safety_violation(&self) -> Option<String> {
        if let Some(together) = self.memory.overlapping_downtime() {
            return Some(together);
        }
        if self.options().no_grayfin {
            return None;
        }
        self.restore_coordinators().await;
        let asked = wait::until("the coordinators to say what is lost", ANSWER_LIMIT, || async {
            let all = self.cli_json::<Vec<RolloutStatus>>(&["rollout", "list", "--json"]).await;
            all.map_err(|error| format!("{error:#}"))
        });
        match asked.await {
            Ok(rollouts) => {
                let may_lose_rows = self.memory.deletes_rows.load(Ordering::Relaxed);
                let lost = rollouts.iter().find(|it| it.canary.lost > 0 && !may_lose_rows);
                if let Some(lost) = lost {
                    return Some(format!("{} acknowledged rows are lost", lost.canary.lost));
                }
                let halted = rollouts.iter().find(|it| {
                    halt_code(it).is_some_and(|code| self.memory.is_false_halt(&it.id, code))
                })?;
                Some(format!("a halt that nothing explains: {}", suite::summary(halted)))
            }
            Err(error) => Some(format!("whether rows are lost is unknown: {error:#}")),
        }
    }

    /// The test may have stopped while coordinators were dead, suspended or partitioned.
    async fn restore_coordinators(&self) {
        self.relays.iter().for_each(|relay| relay.set(Mode::Open));
        if self.isolation() == Isolation::Networks
            && let Err(error) = self.heal_partitions()
        {
            tracing::warn!(error = format!("{error:#}"), "the networks are not joined again");
        }
        for coordinator in &self.topology().coordinators {
            let target = Target::Coordinator(coordinator.number);
            let running = self.processes_of(&target).await.unwrap_or_default();
            running.iter().for_each(|process| process.signal(Signal::CONT));
            if running.is_empty()
                && let Err(error) = self.start_coordinator(coordinator.number).await
            {
                tracing::warn!(error = format!("{error:#}"), "{target} does not start again");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observer::{NodeRecord, Span};

    fn seen() -> Report {
        let node = |alias: &str, host: &str| NodeRecord {
            alias: alias.to_owned(),
            host: host.to_owned(),
            cluster: "c".to_owned(),
            down: vec![Span { from_ms: 10, to_ms: Some(20) }],
            processes: Vec::new(),
            surroundings: Vec::new(),
        };
        Report {
            started_epoch_ms: 0,
            samples: 3,
            longest_gap_ms: 10,
            late_samples: 0,
            last_sample_ms: 30,
            nodes: vec![node("a", "h1"), node("b", "h2")],
            leaders: Vec::new(),
        }
    }

    #[test]
    fn hosts_that_were_down_together_are_harm_unless_the_test_did_it() {
        let memory = SafetyLog::default();
        assert_eq!(memory.overlapping_downtime(), None);
        memory.add_report(Arc::new(Mutex::new(seen())));
        assert_eq!(memory.overlapping_downtime().unwrap(), "`h1` and `h2` were down together");
        memory.record_disruption("h2");
        assert_eq!(memory.overlapping_downtime(), None);
    }

    #[test]
    fn a_halt_is_false_unless_the_test_has_waited_for_it_or_a_starved_machine_causes_it() {
        let memory = SafetyLog::default();
        let [first, second] = ["r1", "r2"].map(|id| RolloutId::new(id).unwrap());
        memory.expected_halts.lock().push((first.clone(), Code::NodeExited));

        assert!(!memory.is_false_halt(&first, Code::NodeExited));
        assert!(memory.is_false_halt(&first, Code::NotServing));
        assert!(memory.is_false_halt(&second, Code::NodeExited));
        assert!(!memory.is_false_halt(&second, Code::StepTimeout));
    }
}
