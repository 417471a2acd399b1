//! The checks whose verdict follows from the evidence.

use crate::{
    gates::Note,
    gates::{
        Findings, Gate, GateInput, GatePhase, GateResult,
        evidence::{subscriptions::unjudged_note, verdict},
        new_version::serving::failing_before_note,
    },
};

pub(in crate::gates) fn serves(input: &GateInput<'_>) -> GateResult {
    let mut findings = verdict(input, Gate::Serves);
    findings.note = findings.note.or_else(|| failing_before_note(input).map(Note::remark));
    Ok(findings)
}

pub(in crate::gates) fn accepts_writes(input: &GateInput<'_>) -> GateResult {
    Ok(verdict(input, Gate::AcceptsWrites))
}

pub(in crate::gates) fn subscriptions(input: &GateInput<'_>) -> GateResult {
    let Some(rollout) = input.rollout else { return Ok(Findings::default()) };
    if input.phase != GatePhase::After && input.host().is_some_and(|host| input.is_repair(host)) {
        return Ok(Findings::excused());
    }

    let mut findings = verdict(input, Gate::Subscriptions);
    let hosts = rollout.upgraded_hosts().map(|run| &run.host);
    findings.note = findings.note.or_else(|| unjudged_note(input, hosts).map(Note::skip));
    Ok(findings)
}

pub(in crate::gates) fn feeds(input: &GateInput<'_>) -> GateResult {
    Ok(verdict(input, Gate::Feeds))
}
