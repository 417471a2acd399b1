//! Whether a host may be left down, or its failure acknowledged.

use grayfin_types::{
    ClusterId, Code, HostId,
    host_sequence::SequenceState,
    reason::{Observed, Reason},
    ways_out::repair_command,
};

use crate::{
    advice::{
        absent_agents::agent_remedy,
        operator_actions::{
            RolloutAction, Work, locked_host, read_only_reason, start_agent_remedy,
        },
        temporary_settings::{is_up, would_fill_others},
    },
    state::{
        Rollout, State,
        commands::{ControlAction, Response},
    },
    view::View,
};

/// Checks a request to leave a host down against the current facts. Closing the lock resumes
/// recovery even if the other hosts lack the disk space, so that risk needs consent.
pub fn review(
    state: &State,
    view: &View,
    rollout: &Rollout,
    accepts_disk_risk: bool,
    now_ms: u64,
) -> Result<ControlAction, Response> {
    let failed_run = locked_host(state, rollout)
        .filter(|run| matches!(run.sequence(), Some(SequenceState::Failed { .. })));
    let cluster = &rollout.cluster;
    let Some(host) = failed_run.map(|run| &run.host) else {
        return Ok(ControlAction::LeaveDown);
    };
    if !view.is_connected(host) || view.facts(host, cluster).is_none() {
        return Err(refuse_without_agent(host));
    }

    match disk_risk(state, view, cluster, host, now_ms) {
        None => Ok(ControlAction::LeaveDown),
        Some(_) if accepts_disk_risk => Ok(ControlAction::LeaveDownAtRisk),
        Some(risk) => {
            let command =
                format!("{} --accept-disk-risk", RolloutAction::LeaveDown.command(&rollout.id));
            let repair = repair_command(cluster);
            let why = format!("{risk}. `{repair}` starts the repair at once. By hand: `{command}`");
            Err(Response::refused(Code::LeaveDownRefused, why))
        }
    }
}

/// Says why leaving a host down needs consent, if it does.
pub(crate) fn disk_risk(
    state: &State,
    view: &View,
    cluster: &ClusterId,
    host: &HostId,
    now_ms: u64,
) -> Option<String> {
    let facts = view.clusters.get(cluster).and_then(|it| it.facts.as_ref());
    let may_copy = facts.is_none_or(|it| it.value.recovery_wait_ms != Observed::Known(0))
        && !is_up(view, cluster, host, now_ms);
    (may_copy && would_fill_others(state, view, cluster, host)).then(|| {
        format!(
            "recovery resumes until the repair begins, and the other hosts may lack the disk \
             space for the chunks of `{host}`"
        )
    })
}

/// The agent of a left-down host must take part.
pub fn review_acknowledgement(
    state: &State,
    view: &View,
    host: &HostId,
    only_cluster: Option<&ClusterId>,
) -> Option<Response> {
    let mut clusters =
        state.failures.keys().filter(|cluster| only_cluster.is_none_or(|it| it == *cluster));
    let cluster = clusters.find(|cluster| state.is_left_down(cluster, host))?;
    let why = acknowledgement_blocker(state, view, cluster, host)?;
    Some(Response::refused(why.code, format!("{}: {}", why.evidence, why.remedy)))
}

pub(crate) fn acknowledgement_blocker(
    state: &State,
    view: &View,
    cluster: &ClusterId,
    host: &HostId,
) -> Option<Reason> {
    if !state.is_left_down(cluster, host) {
        return None;
    }
    if view.is_connected(host) {
        return read_only_reason(state, cluster, host, Work::UnderLock);
    }
    let evidence = "its host agent is not connected";
    Some(Reason::new(Code::AgentMissing, host.as_str(), evidence, agent_remedy(state, view, host)))
}

fn refuse_without_agent(host: &HostId) -> Response {
    let why =
        format!("there is no news from the host agent of `{host}`: {}", start_agent_remedy(host));
    Response::refused(Code::AgentMissing, why)
}

pub(crate) fn refuse_read_only(
    state: &State,
    cluster: &ClusterId,
    host: &HostId,
) -> Option<Response> {
    let why = read_only_reason(state, cluster, host, Work::UnderLock)?;
    Some(Response::refused(why.code, format!("{}: {}", why.evidence, why.remedy)))
}
