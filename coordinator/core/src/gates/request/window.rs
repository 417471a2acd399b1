//! The check of maintenance windows and freezes, and the consent that lets a repair go outside
//! them.

use grayfin_types::{
    CheckName, ClusterId, Code, HostId, host::ProcessState, ids::NodeRole, plan::REPAIR_WINDOW,
    reason::Reason, text::join_names,
};

use crate::{
    advice::windows::closed_reason,
    forecast::Forecast,
    gates::{Findings, Gate, GateInput, GatePhase, GateResult, Note},
    view::View,
};

/// A window is open, and the next host's predicted duration fits into the rest of it.
pub(in crate::gates) fn window(input: &GateInput<'_>) -> GateResult {
    let mut findings = Findings::default();
    if !input.state.fleet.has_time_limits(input.cluster) {
        // Fast path: every rollout runs this constantly, and a prediction scans all earlier
        // rollouts.
        return Ok(findings);
    }

    // Once the host has its lock, only the window itself must still be open.
    let granting = input.rollout.filter(|_| input.phase == GatePhase::Grant);
    let host_ms = granting.and_then(|rollout| {
        let host = rollout.plan.host(input.host()?)?;
        Some(Forecast::new(input.state, input.view, &rollout.plan, Some(rollout)).host_ms(host))
    });
    let closed = closed_reason(input.state, input.view, input.cluster, host_ms.unwrap_or_default());
    let Some((why, _)) = closed else { return Ok(findings) };

    let failed = next_repairs(input);
    let is_start = input.phase == GatePhase::Start;
    // A rollout may start long before its window, but should know if none will come.
    let applies = !is_start || why.code == Code::NoWindow;
    if failed.is_empty() || input.is_overridden(Gate::Window) {
        findings.waits.extend(applies.then_some(why));
    } else if input.is_overridden(CheckName::RepairWindow) {
        let has_healthy_hosts = input.hosts.iter().any(|host| !failed.contains(&host));
        findings.note =
            is_start.then(|| Note::remark(describe_consent(input.view, input.cluster, failed)));
        findings.waits.extend((applies && has_healthy_hosts).then_some(why));
    } else {
        // A repair gets this wait before the start too, or neither the plan nor the ways out would
        // offer the override.
        let commands = input.start_commands(&input.repeat_request().with_override(REPAIR_WINDOW));
        let remedy = format!("{}: {commands}", describe_consent(input.view, input.cluster, failed));
        findings.wait(Reason { remedy: remedy.into(), ..why });
    }
    Ok(findings)
}

/// The failed hosts that the rollout repairs or soaks next. A soak without a lock stops no host.
fn next_repairs<'a>(input: &GateInput<'a>) -> Vec<&'a HostId> {
    let hosts: Vec<&HostId> = match (input.rollout, input.host()) {
        (Some(_), Some(host)) => vec![host],
        (Some(rollout), None) => rollout.unsoaked_hosts().map(|run| &run.host).collect(),
        (None, _) => {
            let failed = input.state.failed_hosts(input.cluster).map(|it| &it.failure.host);
            failed.filter(|host| input.hosts.contains(host) || !input.keeps_version(host)).collect()
        }
    };
    hosts.into_iter().filter(|host| input.is_repair(host)).collect()
}

/// Says what the override `repair-window` means for these failed hosts.
pub(crate) fn describe_consent<'a>(
    view: &View,
    cluster: &ClusterId,
    failed: impl IntoIterator<Item = &'a HostId>,
) -> String {
    let failed: Vec<&HostId> = failed.into_iter().collect();
    let may_serve = |host: &&HostId| {
        view.facts(host, cluster).is_none_or(|facts| {
            facts.value.nodes.iter().any(|node| {
                matches!(node.spec.role, NodeRole::DataNode | NodeRole::ComputeNode)
                    && node.process != ProcessState::Absent
            })
        })
    };

    let hosts = join_names(&failed);
    if failed.iter().any(may_serve) {
        format!(
            "with `repair-window`, `{hosts}` goes outside the window, although it may still serve \
             clients. Healthy hosts wait"
        )
    } else {
        format!(
            "with `repair-window`, `{hosts}` goes outside the window; it serves no client now. \
             Healthy hosts wait"
        )
    }
}
