//! From the handlers' documents to the API's messages.

use std::time::Duration;

use grayfin_coordinator_core::status_view::lists;
use grayfin_coordinator_core::{State, View, advice::failures, health};
use grayfin_types::{
    Code, DdbVersion, RolloutKind,
    events::{Event, EventBody},
    fleet::ClusterInfo,
    health::{ClusterHealth, HealthLevel},
    host_sequence::{Report, ReportKind},
    ids::NodeRole,
    plan::PlanResponse,
    reason::{CheckReport, Reason, Responsible},
    rollout::{CanaryStatus, HostInfo, HostPhase, HostStatus, RolloutState, RolloutStatus},
    status_view::CheckResult,
    status_view::PreflightOutcome,
    step::Step,
    ways_out::{WayOut, WaysOut},
};

use crate::{
    api::v1::{self, event::Detail},
    event_text::describe_event,
    raft::monotonic_ms,
    timeline::downtime::{Accuracy, Downtime, Downtimes},
};

fn duration(ms: u64) -> Option<prost_types::Duration> {
    Duration::from_millis(ms).try_into().ok()
}

fn timestamp(ms: u64) -> Option<prost_types::Timestamp> {
    duration(ms)
        .map(|prost_types::Duration { seconds, nanos }| prost_types::Timestamp { seconds, nanos })
}

fn strings<T: ToString>(items: &[T]) -> Vec<String> {
    items.iter().map(ToString::to_string).collect()
}

pub(super) fn cluster(
    state: &State,
    view: &View,
    line: ClusterInfo,
    ways_out: Option<WaysOut>,
) -> v1::Cluster {
    v1::Cluster {
        health: Some(cluster_health(health::summarize(state, view, &line.cluster, monotonic_ms()))),
        unavailable: unavailable_goals(ways_out.as_ref()).collect(),
        remaining_hosts: ways_out.iter().flat_map(|it| strings(&it.remaining_hosts)).collect(),
        ways_out: ways(ways_out),
        failed_hosts: state
            .failed_hosts(&line.cluster)
            .map(|it| it.failure.host.to_string())
            .collect(),
        failed_versions: state
            .failed_versions(&line.cluster)
            .iter()
            .map(|it| it.version.to_string())
            .collect(),
        mixed_versions: failures::mixed_versions(state, view, &line.cluster).is_some(),
        name: line.cluster.to_string(),
        labels: line.labels.into_iter().collect(),
        host_count: line.hosts.try_into().unwrap_or(u32::MAX),
        connected_host_count: line.connected.try_into().unwrap_or(u32::MAX),
        window_open: line.window.open,
        window_text: line.window.text,
    }
}

fn cluster_health(ClusterHealth { level, text, alarm, notes, .. }: ClusterHealth) -> v1::Health {
    let level = match level {
        HealthLevel::Serves => v1::HealthLevel::Serves,
        HealthLevel::Degraded => v1::HealthLevel::Degraded,
        HealthLevel::Outage => v1::HealthLevel::Outage,
        HealthLevel::Unknown => v1::HealthLevel::Unknown,
    };
    v1::Health { level: level.into(), text, alarm, notes }
}

/// A wait that has halted the rollout or is past its deadline needs a person, whatever its code.
fn waits(status: &RolloutStatus) -> Vec<v1::Reason> {
    let mut waits = reasons(&status.waiting);
    for (wait, reason) in waits.iter_mut().zip(&status.waiting) {
        let mut view_waits = status.situation.iter().flat_map(|it| &it.waits);
        wait.needs_person |=
            view_waits.any(|it| it.code == reason.code && it.responsible != Responsible::Automatic);
    }
    waits
}

fn unavailable_goals(ways: Option<&WaysOut>) -> impl Iterator<Item = (String, String)> {
    let goals = ways.into_iter().flat_map(|it| &it.unavailable);
    goals.map(|(goal, why)| (goal.name().to_owned(), why.clone()))
}

fn ways(ways_out: Option<WaysOut>) -> Vec<v1::WayOut> {
    let recommended = ways_out.iter().flat_map(WaysOut::menu).find(|it| it.is_recommended);
    let recommended = recommended.and_then(|it| Some(it.way.ok()?.kind));
    let to_message = |way: WayOut| v1::WayOut {
        recommended: recommended == Some(way.kind),
        goal: way.goal.map(|goal| goal.name().to_owned()).unwrap_or_default(),
        kind: way.kind.name().to_owned(),
        title: way.title,
        commands: way.commands,
        risks: way.risks.into_iter().map(|risk| risk.text).collect(),
        lacks: reasons(&way.blockers),
        unchecked: way.unchecked,
    };
    ways_out.into_iter().flat_map(|it| it.ways).map(to_message).collect()
}

pub(super) fn host(line: HostInfo) -> v1::Host {
    v1::Host {
        name: line.host.to_string(),
        clusters: strings(&line.clusters),
        connected: line.connected,
        agent_version: line.agent_version,
        locked: line.open_lock.is_some(),
        nodes: line.nodes.into_iter().map(node).collect(),
        report_age: line.facts_age_ms.and_then(duration),
        problems: line
            .problems
            .iter()
            .map(|it| failure(it.code, &it.subject, &it.detail))
            .collect(),
    }
}

/// Converts an entry of [`HostInfo::nodes`], which has the role, state and version as text.
fn node((alias, role, state, version): (String, String, String, String)) -> v1::Node {
    let roles = [
        (NodeRole::Controller, v1::NodeRole::Controller),
        (NodeRole::DdbAgent, v1::NodeRole::Agent),
        (NodeRole::DataNode, v1::NodeRole::DataNode),
        (NodeRole::ComputeNode, v1::NodeRole::ComputeNode),
    ];
    let role = roles.into_iter().find(|(it, _)| it.to_string() == role);
    let state = match state.as_str() {
        "up" => v1::NodeState::Up,
        "down" => v1::NodeState::Down,
        _ => v1::NodeState::Unspecified,
    };

    v1::Node {
        alias,
        role: role.map_or(v1::NodeRole::Unspecified, |(_, role)| role).into(),
        state: state.into(),
        version: if version.parse::<DdbVersion>().is_ok() { version } else { String::new() },
    }
}

fn failure(code: Code, subject: &str, evidence: &str) -> v1::Reason {
    v1::Reason {
        code: code.to_string(),
        subject: subject.to_owned(),
        evidence: evidence.to_owned(),
        remedy: String::new(),
        needs_person: code.responsible() != Responsible::Automatic,
    }
}

fn reasons(reasons: &[Reason]) -> Vec<v1::Reason> {
    let to_message = |reason: &Reason| v1::Reason {
        remedy: reason.remedy.to_string(),
        ..failure(reason.code, &reason.subject, &reason.evidence)
    };
    reasons.iter().map(to_message).collect()
}

pub(super) fn rollout(status: RolloutStatus, downtimes: &Downtimes) -> v1::Rollout {
    let traffic_notes = status.situation.iter().flat_map(|it| it.traffic.clone()).collect();
    let kind = match status.kind() {
        RolloutKind::Upgrade => v1::RolloutKind::Upgrade,
        RolloutKind::Restart => v1::RolloutKind::Restart,
        RolloutKind::Rollback => v1::RolloutKind::Rollback,
        RolloutKind::Turn => v1::RolloutKind::Turn,
        RolloutKind::Isolation => v1::RolloutKind::Isolation,
    };
    let mut canary = canary(&status.canary);
    canary.lost_rows = status.lost_rows().unwrap_or(0);

    v1::Rollout {
        id: status.id.to_string(),
        cluster: status.cluster.to_string(),
        kind: kind.into(),
        from_versions: strings(&status.from),
        target_version: status.target.to_string(),
        state: state(status.state).into(),
        ended: status.state.is_final(),
        hosts: status.hosts.iter().map(|it| rollout_host(it, downtimes.get(&it.host))).collect(),
        waits: waits(&status),
        health: status.situation.as_ref().and_then(|it| it.health.clone()).map(cluster_health),
        canary: Some(canary),
        unacknowledged_loss: status.unacknowledged_loss().is_some(),
        unverified_rows: status.unverified_rows.is_some(),
        status_text: status.situation.map(|it| it.now).unwrap_or_default(),
        started_by: status.by,
        change_ticket: status.change.unwrap_or_default(),
        start_time: timestamp(status.started_ms),
        end_time: status.ended_ms.and_then(timestamp),
        last_sequence: status.last_seq.0,
        plan_hash: status.plan_hash,
        unavailable: unavailable_goals(status.ways_out.as_ref()).collect(),
        remaining_hosts: status
            .ways_out
            .iter()
            .flat_map(|it| strings(&it.remaining_hosts))
            .collect(),
        ways_out: ways(status.ways_out),
        traffic_notes,
    }
}

const fn state(state: RolloutState) -> v1::RolloutState {
    match state {
        RolloutState::Staging => v1::RolloutState::Staging,
        RolloutState::Running => v1::RolloutState::Running,
        RolloutState::Paused => v1::RolloutState::Paused,
        RolloutState::Halted => v1::RolloutState::Halted,
        RolloutState::Aborting => v1::RolloutState::Aborting,
        RolloutState::Verifying => v1::RolloutState::Verifying,
        RolloutState::Succeeded => v1::RolloutState::Succeeded,
        RolloutState::Incomplete => v1::RolloutState::Incomplete,
        RolloutState::Aborted => v1::RolloutState::Aborted,
        RolloutState::Failed => v1::RolloutState::Failed,
    }
}

const fn step(step: Step) -> v1::Step {
    match step {
        Step::Stage => v1::Step::Stage,
        Step::Guard => v1::Step::Guard,
        Step::Quiesce => v1::Step::Quiesce,
        Step::Stop => v1::Step::Stop,
        Step::Backup => v1::Step::Backup,
        Step::Upgrade => v1::Step::Upgrade,
        Step::Start => v1::Step::Start,
        Step::Join => v1::Step::Join,
    }
}

fn host_downtime(downtime: &Downtime) -> v1::Downtime {
    let accuracy = match downtime.accuracy {
        Accuracy::Exact => v1::Accuracy::Exact,
        Accuracy::AtMost => v1::Accuracy::AtMost,
        Accuracy::AtLeast => v1::Accuracy::AtLeast,
        Accuracy::Approximate => v1::Accuracy::Approximate,
    };
    v1::Downtime {
        duration: duration(downtime.ms),
        accuracy: accuracy.into(),
        ongoing: downtime.is_down(),
    }
}

fn rollout_host(status: &HostStatus, downtime: Option<&Downtime>) -> v1::RolloutHost {
    let mut current_step = v1::Step::Unspecified;
    let phase = match status.phase {
        HostPhase::Waiting => v1::HostPhase::Waiting,
        HostPhase::Staged => v1::HostPhase::Staged,
        HostPhase::Granting => v1::HostPhase::Locking,
        HostPhase::Working { step: current } => {
            current_step = step(current);
            v1::HostPhase::Working
        }
        HostPhase::Recovering => v1::HostPhase::Recovering,
        HostPhase::Closing => v1::HostPhase::Unlocking,
        HostPhase::Done => v1::HostPhase::Done,
        HostPhase::Skipped => v1::HostPhase::Skipped,
        HostPhase::Failed => v1::HostPhase::Failed,
    };

    v1::RolloutHost {
        name: status.host.to_string(),
        phase: phase.into(),
        step: current_step.into(),
        start_time: status.started_ms.and_then(timestamp),
        end_time: status.ended_ms.and_then(timestamp),
        backup: status.backup.clone().map(|(name, _)| name).unwrap_or_default(),
        downtime: downtime.map(host_downtime),
    }
}

fn canary(status: &CanaryStatus) -> v1::Canary {
    v1::Canary {
        acknowledged_rows: status.acknowledged,
        verified_rows: status.verified,
        lost_rows: status.lost,
        unread_rows: status.unread_rows(),
        duplicate_rows: status.duplicates,
        longest_gap: duration(status.longest_gap_ms),
        problem: status.problem.clone().unwrap_or_default(),
    }
}

pub(super) fn event(event: &Event) -> v1::Event {
    let change =
        |host, change: v1::HostChange| (Some(host), Some(Detail::HostChange(change.into())));
    let (host, detail) = match &event.body {
        EventBody::State { state: new } => (None, Some(Detail::State(state(*new).into()))),
        EventBody::Waiting { reasons: waiting } => {
            (None, Some(Detail::Waits(v1::Waits { reasons: reasons(waiting) })))
        }
        EventBody::Canary { canary: status } => (None, Some(Detail::Canary(canary(status)))),
        EventBody::Granted { host, .. } => change(host, v1::HostChange::Locked),
        EventBody::HostVerified { host, .. } => change(host, v1::HostChange::Verified),
        EventBody::Released { host, .. } => change(host, v1::HostChange::Released),
        EventBody::Skipped { host, .. } => change(host, v1::HostChange::Skipped),
        EventBody::Reported { report } => {
            (Some(&report.host), step_change(report).map(Detail::Step))
        }
        EventBody::Gates { host, .. } => (host.as_ref(), None),
        EventBody::TokenAllocated { host, .. }
        | EventBody::Promised { host, .. }
        | EventBody::Permit { host, .. } => (Some(host), None),
        EventBody::Started { .. }
        | EventBody::Baseline { .. }
        | EventBody::LeaderChanged { .. }
        | EventBody::Operator { .. }
        | EventBody::FinalVerification { .. }
        | EventBody::Debt { .. }
        | EventBody::Lease { .. } => (None, None),
    };

    v1::Event {
        sequence: event.seq.0,
        time: timestamp(event.at_ms),
        actor: event.by.clone(),
        text: describe_event(event),
        host: host.map(ToString::to_string).unwrap_or_default(),
        detail,
    }
}

fn step_change(report: &Report) -> Option<v1::StepChange> {
    let (state, failure) = match &report.kind {
        ReportKind::Started => (v1::StepState::Started, None),
        ReportKind::Finished { .. } => (v1::StepState::Finished, None),
        // A slow volume is reported like a failure, but the step goes on.
        ReportKind::Failed { code: Code::VolumeSilent, .. }
        | ReportKind::Progress { .. }
        | ReportKind::Node { .. }
        | ReportKind::LeftDown { .. }
        | ReportKind::State { .. } => return None,
        ReportKind::Failed { code, message } => {
            (v1::StepState::Failed, Some(failure(*code, report.host.as_str(), message)))
        }
    };

    Some(v1::StepChange {
        step: step(report.step).into(),
        state: state.into(),
        undo: report.undo,
        failure,
    })
}

pub(super) fn plan(response: &PlanResponse) -> v1::PlanRolloutResponse {
    let preflight =
        response.preflight.clone().unwrap_or_else(|| lists::preflight_summary(response));
    let outcome = match preflight.outcome {
        PreflightOutcome::Ready => v1::PlanOutcome::Ready,
        PreflightOutcome::NothingToDo => v1::PlanOutcome::NothingToDo,
        PreflightOutcome::Wait => v1::PlanOutcome::Wait,
        PreflightOutcome::Block => v1::PlanOutcome::Block,
        PreflightOutcome::Other => v1::PlanOutcome::Unspecified,
    };

    let hosts = response.plan.iter().flat_map(|plan| &plan.hosts).filter(|it| !it.already_done);
    v1::PlanRolloutResponse {
        outcome: outcome.into(),
        text: preflight.text,
        checks: response.findings.iter().map(check).collect(),
        plan_hash: response.plan.as_ref().map(|plan| plan.hash.clone()).unwrap_or_default(),
        hosts: hosts.map(|it| it.host.to_string()).collect(),
        estimated_duration: preflight.time.and_then(|it| duration(it.ms)),
        notes: preflight.notes,
        expect_back: preflight.expect_back.unwrap_or_default(),
        accept_loss: preflight.accept_loss.unwrap_or_default(),
        fallback: response.plan.as_ref().map(|plan| plan.fallback().to_owned()).unwrap_or_default(),
    }
}

fn check(finding: &CheckReport) -> v1::Check {
    let result = match finding.outcome() {
        CheckResult::Pass => v1::CheckResult::Pass,
        CheckResult::NotJudged => v1::CheckResult::NotJudged,
        CheckResult::Overridden => v1::CheckResult::Overridden,
        CheckResult::Wait => v1::CheckResult::Wait,
        CheckResult::Block => v1::CheckResult::Block,
        CheckResult::Other => v1::CheckResult::Unspecified,
    };
    v1::Check {
        name: finding.gate.to_string(),
        result: result.into(),
        reasons: reasons(finding.decision.reasons()),
        note: finding.note.clone().unwrap_or_default(),
    }
}
