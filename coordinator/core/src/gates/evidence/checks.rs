//! The checks whose verdict follows from the evidence.

use crate::{
    gates::Note,
    gates::{
        Gate, GateInput, GatePhase, GateResult, GateVerdict,
        evidence::{subscriptions::unjudged_note, verdict},
        new_version::serving::failing_before_note,
    },
};

pub(in crate::gates) fn serves(input: &GateInput<'_>) -> GateResult {
    let mut verdict = verdict(input, Gate::Serves);
    verdict.note = verdict.note.or_else(|| failing_before_note(input).map(Note::remark));
    Ok(verdict)
}

pub(in crate::gates) fn accepts_writes(input: &GateInput<'_>) -> GateResult {
    Ok(verdict(input, Gate::AcceptsWrites))
}

pub(in crate::gates) fn subscriptions(input: &GateInput<'_>) -> GateResult {
    let Some(rollout) = input.rollout else { return Ok(GateVerdict::default()) };
    if input.phase != GatePhase::After && input.host().is_some_and(|host| input.is_repair(host)) {
        return Ok(GateVerdict::excused());
    }

    let mut verdict = verdict(input, Gate::Subscriptions);
    let hosts = rollout.upgraded_hosts().map(|run| &run.host);
    verdict.note = verdict.note.or_else(|| unjudged_note(input, hosts).map(Note::skip));
    Ok(verdict)
}

pub(in crate::gates) fn feeds(input: &GateInput<'_>) -> GateResult {
    Ok(verdict(input, Gate::Feeds))
}
