//! The consents that Grayfin offers. The trial's cluster is disposable, so it takes each and records a failure.

use std::collections::BTreeSet;

use grayfin_coordinator_core::gates::{Gate, is_passing};
use grayfin_types::Code;
use grayfin_types::plan::{PlanResponse, undo_loss_name};
use grayfin_types::reason::Reason;
use grayfin_types::rollout::{RolloutState, RolloutStatus};
use grayfin_types::vouch::VouchedFact;

const REASON: &str = "recorded as a failure of the trial";

/// An override or a consent: the flag, and its value.
pub(super) type Waiver = (&'static str, String);

/// What a rollout needs to get under way. The vendor's confirmation is not the trial's to give.
pub(super) fn for_start(response: &PlanResponse) -> BTreeSet<Waiver> {
    let refusals = response.findings.iter().filter(|it| !is_passing(it));
    refusals
        .flat_map(|it| it.decision.reasons().iter().map(move |why| (it.gate.as_str(), why)))
        // A rollout may start while a check waits, but would wait forever for an unreadable fact.
        .filter(|(_, why)| !response.ready || why.code == Code::FactUnknown)
        .filter_map(|(check, why)| waiver(check, why))
        .collect()
}

fn waiver(check: &str, why: &Reason) -> Option<Waiver> {
    if matches!(why.code, Code::MemoryLoss | Code::RowsInMemory) {
        Some(("--accept-loss", why.subject.clone()))
    } else if why.code == Code::ExecutableReplaced {
        Some(("--accept-loss", undo_loss_name(&why.subject.parse().ok()?)))
    } else if why.code == Code::FilesEdited {
        Some(("--edited-files", "replace".to_owned()))
    } else {
        Gate::from_name(check)?
            .is_overridable()
            .then(|| ("--override", format!("{check}={REASON}")))
    }
}

/// The arguments of `grayfin rollout` that vouch for an unreadable fact, or give up missing objects.
pub(super) fn for_wait(status: &RolloutStatus) -> Option<Vec<String>> {
    let retry = ["retry", status.id.as_str()].map(str::to_owned).to_vec();
    for host in status.hosts.iter().map(|it| &it.host) {
        let is_offered = |fact: &VouchedFact| {
            let command = fact.vouch_command(&status.id, host);
            status
                .waiting
                .iter()
                .any(|why| why.remedy.contains(&command) || why.evidence.contains(&command))
        };
        if let Some(fact) = VouchedFact::ALL.into_iter().find(is_offered) {
            let vouch = format!("{}={REASON}", fact.name());
            let options = ["--host", host.as_str(), "--override", &vouch].map(str::to_owned);
            return Some([retry, options.to_vec()].concat());
        }
    }

    let lacks_objects =
        status.waiting.iter().any(|why| matches!(why.code, Code::MemoryLoss | Code::NotRestored));
    (status.state == RolloutState::Halted && lacks_objects).then_some(retry)
}
