//! Describes rollout events as text, and writes each to the coordinator's log once.

use std::collections::BTreeMap;

use grayfin_coordinator_core::{
    State,
    status_view::{describe_canary, describe_waits},
};
use grayfin_types::{
    Code, RolloutId, RolloutKind, Seq,
    events::{Event, EventBody},
    fleet::{ClusterState, WaveState},
    host_sequence::{Report, ReportKind, SequenceState},
    plan::{HostPlan, Plan, with_change},
    proofs::EvidenceKind,
    reason::{CheckReport, Reason},
    rollout::{RolloutState, RolloutStatus},
    status_view::CheckResult,
    status_view::Wait,
    text::{format_duration, format_progress, pluralize, quoted},
};
use jiff::{Timestamp, tz::TimeZone};
use tracing::field::display;

use crate::raft::Store;

/// Writes each new rollout event to the log, once.
#[derive(Debug)]
pub(crate) struct EventLogger {
    last_logged: BTreeMap<RolloutId, Seq>,
}

impl EventLogger {
    /// Starts with the events that follow this state.
    pub(crate) fn new(state: &State) -> Self {
        Self { last_logged: state.rollouts.values().map(|r| (r.id.clone(), r.last_seq)).collect() }
    }

    /// Logs the events that are new since the last call.
    pub(crate) fn log_new(&mut self, store: &dyn Store) {
        let state = store.state();
        self.last_logged.retain(|id, _| state.rollouts.contains_key(id));
        for rollout in state.rollouts.values() {
            let last_logged = self.last_logged.entry(rollout.id.clone()).or_default();
            if *last_logged >= rollout.last_seq {
                continue;
            }
            match store.events_from(&rollout.id, last_logged.next(), usize::MAX) {
                Ok(events) => {
                    for event in &events {
                        log_event(event, &rollout.cluster);
                        *last_logged = event.seq;
                    }
                }
                Err(error) => tracing::error!(rollout = %rollout.id, %error, "read events"),
            }
        }
    }
}

fn log_event(event: &Event, cluster: &grayfin_types::ClusterId) {
    let rollout = &event.rollout;
    let seq = event.seq.0;
    let by = event.by.as_str();
    let report = if let EventBody::Reported { report } = &event.body { Some(report) } else { None };
    let host = report.map(|report| display(&report.host));
    let _rollout = tracing::error_span!("rollout", %rollout, %cluster, host).entered();
    let _step =
        report.map(|it| tracing::error_span!("step", step = %it.step, undo = it.undo).entered());

    let is_progress = report.is_some_and(|it| matches!(it.kind, ReportKind::Progress { .. }));
    let is_routine = is_progress
        || matches!(
            &event.body,
            EventBody::Canary { .. } | EventBody::Waiting { .. } | EventBody::Gates { .. }
        );
    let what = describe_event(event);
    if is_routine {
        tracing::debug!(%rollout, seq, by, what, "event");
    } else {
        tracing::info!(%rollout, seq, by, what, "event");
    }
}

/// Describes an event, for the log and for watchers.
pub(crate) fn describe_event(event: &Event) -> String {
    if let Some(finding) = event.body.site_check() {
        let evidence = finding.decision.reasons().first().map(|why| &why.evidence);
        return evidence.or(finding.note.as_ref()).cloned().unwrap_or_default();
    }

    match &event.body {
        EventBody::Started { plan } => {
            with_change(describe_start(&event.by, plan), plan.schedule.change.as_deref())
        }
        EventBody::Gates { findings, .. } if event.body.has_only_unjudged() => {
            describe_unjudged(findings)
        }
        EventBody::Gates { host, findings } => {
            let subject = host.as_ref().map_or("the cluster", |h| h.as_str());
            summarize_checks(subject, findings)
        }
        EventBody::Baseline { chunks, kept } => {
            let count = usize::try_from(*kept).unwrap_or(usize::MAX).max(chunks.len());
            let they = if count == 1 { "it needs" } else { "they need" };
            format!(
                "{} had too few copies before the rollout; {they} no more",
                pluralize(count, "chunk")
            )
        }
        EventBody::TokenAllocated { host, token } => {
            format!("{host} is next; the other hosts must agree, fencing token {token}")
        }
        EventBody::Promised { host, token } => format!("{host} agrees, fencing token {token}"),
        EventBody::Granted { host, token, reason } => {
            format!("{host}: its turn begins, fencing token {token}; {reason}")
        }
        EventBody::Permit { host, action, allowed: true, .. } => {
            format!("{host}: may stop {action}")
        }
        EventBody::Permit { host, action, allowed: false, reasons, .. } => {
            format!("{host}: may not stop {action}: {}", join_reasons(reasons))
        }
        EventBody::Reported { report } => describe_report(report),
        EventBody::LeaderChanged { from: Some(from), to } => {
            format!("the leading DolphinDB controller changed from {from} to {to}")
        }
        EventBody::LeaderChanged { from: None, to } => format!("DolphinDB controller {to} leads"),
        EventBody::Waiting { reasons } if reasons.is_empty() => "continues".to_owned(),
        EventBody::Waiting { reasons } => format!("waits: {}", join_reasons(reasons)),
        EventBody::HostVerified { host, soaked_ms } => {
            format!("{host}: the cluster has been healthy for {}", format_duration(*soaked_ms))
        }
        EventBody::Released { host, token } => {
            format!("{host}: lock released, fencing token {token}")
        }
        EventBody::Skipped { host, reason } => {
            format!("{host}: left out, {}", reason.describe())
        }
        EventBody::Operator { action, reason } if reason.is_empty() => {
            format!("{}: {action}", event.by)
        }
        EventBody::Operator { action, reason } => {
            // Quote only what a person wrote. A coordinator's reason is Grayfin's own text.
            let reason = if event.by == "coordinator" { reason.clone() } else { quoted(reason) };
            format!("{}: {action}, {reason}", event.by)
        }
        EventBody::Canary { canary: status } => format!("canary: {}", describe_canary(status)),
        EventBody::State { state } => describe_state(*state).to_owned(),
        EventBody::FinalVerification { versions, ok: true } => {
            format!("all {} run the target version", pluralize(versions.len(), "node"))
        }
        EventBody::FinalVerification { versions, ok: false } => {
            let node_versions: Vec<_> =
                versions.iter().map(|(node, _, version)| format!("{node} {version}")).collect();
            format!("not every node runs the new version: {}", node_versions.join(", "))
        }
        EventBody::Debt { debt, effect, state, detail } => {
            let state = if state == "paid" { "restored" } else { state };
            format!("temporary setting {debt} ({effect}) {state}: {detail}")
        }
        EventBody::Lease { coordinator, term } => {
            format!("coordinator {coordinator} leads, term {term}")
        }
    }
}

/// Lists checks that were not judged, each with its note.
fn describe_unjudged(findings: &[CheckReport]) -> String {
    let describe = |finding: &CheckReport| {
        Some(format!("`{check}` is {note}", check = finding.gate, note = finding.note.as_ref()?))
    };
    Vec::from_iter(findings.iter().filter_map(describe)).join("; ")
}

/// Counts the checks that pass or are ignored, and names those that are not judged.
fn summarize_checks(subject: &str, findings: &[CheckReport]) -> String {
    let checks_with = |result| {
        let matching = findings.iter().filter(|it| it.outcome() == result);
        Vec::from_iter(matching.map(|it| it.gate.as_str()))
    };
    let passed = checks_with(CheckResult::Pass).len();
    let overridden = checks_with(CheckResult::Overridden).len();

    let mut text = format!("checks for {subject}: {passed} of {} pass", findings.len());
    if overridden > 0 {
        text.push_str(&format!(", {overridden} ignored"));
    }
    match checks_with(CheckResult::NotJudged).as_slice() {
        [] => {}
        [check] => text.push_str(&format!("; `{check}` is not checked")),
        checks => {
            text.push_str(&format!("; `{checks}` are not checked", checks = checks.join(", ")));
        }
    }
    text
}

fn describe_start(operator: &str, plan: &Plan) -> String {
    if let Some(turn) = &plan.turn {
        return format!("started by {operator}: {}, {turn}", plan.cluster);
    }
    if plan.kind().is_isolation() {
        let nodes = grayfin_types::text::join_names(&plan.isolated);
        return format!("started by {operator}: isolation of `{nodes}`");
    }
    if plan.kind().is_restart() {
        let hosts = pluralize(plan.hosts.iter().filter(|it| !it.already_done).count(), "host");
        return format!("started by {operator}: restart of {}, {hosts}", plan.cluster);
    }

    // The plan in an event does not mark a rollback, so infer one from the versions.
    let cluster = &plan.cluster;
    let target = &plan.target;
    let is_rollback = plan
        .hosts
        .iter()
        .filter(|it| !it.already_done)
        .filter_map(|it| it.from.as_ref())
        .any(|from| from.numbers() > target.numbers());
    if is_rollback {
        let hosts = pluralize(plan.hosts.iter().filter(|it| !it.already_done).count(), "host");
        return format!("started by {operator}: rollback of {cluster} to {target}, {hosts}");
    }

    // A repair marks hosts as done although they stay on other versions. Do not count those.
    let is_targeted = |host: &&HostPlan| {
        !host.already_done || host.from.as_ref().is_none_or(|from| from.has_same_numbers(target))
    };
    let hosts = pluralize(plan.hosts.iter().filter(is_targeted).count(), "host");
    let evidence = plan.compatibility.evidence.as_ref();
    let evidence = evidence.filter(|evidence| evidence.kind != EvidenceKind::Patch);
    let versions = evidence.map_or_else(String::new, |it| format!("; versions: {it}"));
    format!("started by {operator}: {} to {}, {hosts}{versions}", plan.cluster, plan.target)
}

const fn describe_state(state: RolloutState) -> &'static str {
    match state {
        RolloutState::Staging => "preparing the hosts",
        RolloutState::Running => "the rollout is running",
        RolloutState::Paused => "the rollout is paused",
        RolloutState::Halted => "the rollout has halted and needs you",
        RolloutState::Aborting => "the rollout is being aborted",
        RolloutState::Verifying => "checking every node",
        RolloutState::Succeeded => "the rollout has succeeded",
        RolloutState::Incomplete => "the rollout has ended; some hosts were left out",
        RolloutState::Aborted => "the rollout was aborted",
        RolloutState::Failed => "the rollout has failed",
    }
}

fn describe_report(report: &Report) -> String {
    let host = &report.host;
    let step = report.activity().unwrap_or_else(|| report.step.spec().wording);
    let step = if report.undo { format!("undoing: {step}") } else { step.to_owned() };
    let detail =
        if report.detail.is_empty() { String::new() } else { format!(" ({})", report.detail) };

    match &report.kind {
        ReportKind::Started => format!("{host}: {step}{detail}"),
        ReportKind::Progress { done, total, unit } => {
            format!("{host}: {step}, {}{detail}", format_progress(*done, *total, unit))
        }
        ReportKind::Finished { took_ms, .. } => {
            format!("{host}: {step} took {}{detail}", format_duration(*took_ms))
        }
        ReportKind::Failed { code: Code::VolumeSilent, message } => {
            format!("{host}: {step}, {message}")
        }
        ReportKind::Failed { code, message } => {
            format!("{host}: failed while {step}: {message} ({code})")
        }
        ReportKind::Node { alias, state } => format!("{host}: {alias} {state}{detail}"),
        ReportKind::LeftDown { .. } => format!("{host}: has closed its lock{detail}"),
        ReportKind::State { state } => match state {
            SequenceState::Running { step } => {
                format!("{host}: continues with {}", step.spec().wording)
            }
            SequenceState::Lent => format!("{host}: is lent to the tool"),
            SequenceState::Up => format!("{host}: is up"),
            SequenceState::Refused { code, message, .. } => {
                format!("{host}: failed a check, nothing was changed: {message} ({code})")
            }
            SequenceState::Undone { step, code, message } => {
                let step = step.spec().wording;
                format!("{host}: failed while {step}, and was undone: {message} ({code})")
            }
            SequenceState::Failed { step, code, message, .. } => {
                format!(
                    "{host}: failed while {} and needs you: {message} ({code})",
                    step.spec().wording
                )
            }
            SequenceState::Closed => format!("{host}: has closed its lock{detail}"),
        },
    }
}

fn join_reasons(reasons: &[Reason]) -> String {
    join_waits(&describe_waits(reasons))
}

/// Formats waits as one line.
pub(crate) fn join_waits(waits: &[Wait]) -> String {
    let parts: Vec<_> = waits.iter().map(|wait| format!("{} ({})", wait.text, wait.code)).collect();
    parts.join("; ")
}

pub(crate) fn rollout_title(status: &RolloutStatus) -> String {
    let title = match (&status.turn, status.kind()) {
        (Some(turn), _) => format!("{}, {turn}", status.cluster),
        (None, RolloutKind::Restart) => format!("{}, restart", status.cluster),
        (None, RolloutKind::Isolation) => format!("{}, isolation", status.cluster),
        (None, RolloutKind::Rollback) => format!(
            "{cluster}, rollback to {version}",
            cluster = status.cluster,
            version = status.target
        ),
        (None, RolloutKind::Upgrade | RolloutKind::Turn) => {
            format!("{} to {}", status.cluster, status.target)
        }
    };
    with_change(title, status.change.as_deref())
}

/// Formats a timestamp in a time zone.
pub(crate) fn format_timestamp(ms: u64, zone: &TimeZone, format: &str) -> Option<String> {
    let timestamp = Timestamp::from_millisecond(i64::try_from(ms).ok()?).ok()?;
    Some(timestamp.to_zoned_datetime(zone.clone()).strftime(format).to_string())
}

/// Returns a short label for a wave's state.
pub(crate) const fn wave_label(state: WaveState) -> &'static str {
    match state {
        WaveState::Pending => "to come",
        WaveState::Approval => "to be approved",
        WaveState::Running => "running",
        WaveState::Soaking => "watched",
        WaveState::Finished => "over",
        WaveState::Other => "?",
    }
}

/// Returns a short label for a cluster's state.
pub(crate) const fn cluster_label(state: ClusterState) -> &'static str {
    match state {
        ClusterState::Waiting => "waiting",
        ClusterState::Running => "running",
        ClusterState::Soaking => "watched",
        ClusterState::Succeeded => "done",
        ClusterState::Skipped => "left out",
        ClusterState::Halted => "halted",
        ClusterState::Failed => "failed",
        ClusterState::Other => "?",
    }
}

/// The display order of states when there are many clusters.
pub(crate) const fn display_rank(state: ClusterState) -> u8 {
    match state {
        ClusterState::Halted => 0,
        ClusterState::Failed => 1,
        ClusterState::Running => 2,
        ClusterState::Soaking => 3,
        ClusterState::Waiting => 4,
        ClusterState::Succeeded => 5,
        ClusterState::Skipped => 6,
        ClusterState::Other => 7,
    }
}
