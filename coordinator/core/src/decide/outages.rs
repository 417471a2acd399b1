//! Notices nodes that go down without a stop by Grayfin, and their return. Only reports read that.

use std::collections::BTreeSet;

use grayfin_types::{
    HostId, NodeAlias, host::NodeSpec, ids::NodeRole, reason::Observed, rollout::HostPhase,
};

use crate::{
    gates::{GateInput, GatePhase},
    health::NodeState,
    state::{HostRun, Rollout, State, commands::Cmd},
    view::View,
};

pub(super) fn drive(state: &State, view: &View, now_ms: u64) -> impl Iterator<Item = Cmd> {
    state.rollouts.values().filter_map(move |rollout| changes(state, view, rollout, now_ms))
}

fn changes(state: &State, view: &View, rollout: &Rollout, now_ms: u64) -> Option<Cmd> {
    let open = Vec::from_iter(rollout.outages.iter().filter(|it| it.is_open()));
    let is_watched = is_watched(state, rollout);
    if open.is_empty() && !is_watched {
        return None;
    }

    let input = GateInput::for_rollout(state, view, rollout, GatePhase::Grant, None, now_ms);
    let returned =
        open.iter().filter(|it| observe(&input, rollout, &it.host, &it.node) == NodeState::Up);
    let up = BTreeSet::from_iter(returned.map(|it| it.node.clone()));

    let mut down = BTreeSet::new();
    for host in rollout.plan.hosts.iter().filter(|_| is_watched) {
        let has_gone_down = |node: &&NodeSpec| {
            node.role != NodeRole::DdbAgent
                && observe(&input, rollout, &host.host, &node.alias).is_down()
                && open.iter().all(|it| it.node != node.alias)
                && is_unplanned(state, rollout, &host.host, &node.alias)
        };
        down.extend(host.nodes.iter().filter(has_gone_down).map(|it| it.alias.clone()));
    }

    let has_changes = !down.is_empty() || !up.is_empty();
    has_changes.then(|| Cmd::RecordOutages { rollout: rollout.id.clone(), down, up })
}

/// From its first host on, or from its start if it is a repair. After its end, for the repair to
/// come.
fn is_watched(state: &State, rollout: &Rollout) -> bool {
    if rollout.state.is_final() {
        return state.has_failed_hosts(&rollout.cluster) && state.is_latest(rollout);
    }
    rollout.has_judged_hosts() || !rollout.plan.failed_hosts.is_empty()
}

/// A host agent reports its own stops, and an operator has named the nodes that stay down.
fn is_unplanned(state: &State, rollout: &Rollout, host: &HostId, node: &NodeAlias) -> bool {
    let is_failed = state.failed_host(&rollout.cluster, host).is_some();
    let is_accepted = rollout.plan.down.iter().flatten().any(|it| it == node);
    let is_stopping =
        |run: &HostRun| matches!(run.phase(), HostPhase::Working { .. }) && run.may_be_down();
    rollout.host(host).is_some_and(|run| !is_stopping(run))
        && (is_failed || !(is_accepted || rollout.state.is_final()))
}

/// A node is down if its process is gone, or is not ready yet after a start that has failed. Silence
/// alone may be an election. If its machine is lost, only the other hosts can tell.
fn observe(
    input: &GateInput<'_>,
    rollout: &Rollout,
    host: &HostId,
    alias: &NodeAlias,
) -> NodeState {
    let Ok(facts) = input.host_facts(host) else {
        let node = input.nodes().unwrap_or_default().iter().find(|it| it.spec.alias == *alias);
        return match node.map(|it| (it.up, it.answers == Observed::Known(true))) {
            Some((true, true)) => NodeState::Up,
            Some((false, false)) => NodeState::Unresponsive,
            Some(_) | None => NodeState::Unseen,
        };
    };

    // Facts from before the host's last report may still show Grayfin's own stop.
    let committed = input.state.hosts.get(host).map_or(0, |it| it.committed_position);
    let is_current = facts.agent_status.ledger_position >= committed;
    let has_failed_start =
        rollout.host(host).is_some_and(|run| run.phase() == HostPhase::Failed && run.may_be_down());
    let node = facts.nodes.iter().find(|it| it.spec.alias == *alias);
    match node.map(|it| NodeState::on_host(it, facts)) {
        Some(NodeState::Up) => NodeState::Up,
        Some(NodeState::Exited) if is_current => NodeState::Exited,
        Some(NodeState::Unresponsive) if is_current && has_failed_start => NodeState::Unresponsive,
        Some(_) | None => NodeState::Unseen,
    }
}
