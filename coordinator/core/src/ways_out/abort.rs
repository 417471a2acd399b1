//! How a rollout that stands is ended, and the state that this leaves.

use std::sync::Arc;

use grayfin_types::{
    Code, DdbVersion, HostId,
    host_sequence::{LeftDown, SequenceState},
    reason::Observed,
    rollout::RolloutState,
    ways_out::WayStep,
};

use crate::{
    advice::{
        left_down::disk_risk,
        operator_actions::{
            Work, has_failed_before_start, host_without_undo, is_busy, is_left_down_at_abort,
            is_undo_impossible, locked_host, read_only_reason,
        },
    },
    apply::assume,
    state::{HostRun, Rollout, State, code_policy::code_policy},
    view::{HostView, View},
};

/// Whether an operator has to choose how a rollout continues, and nothing must be done before.
pub(super) fn is_decision_due(state: &State, rollout: &Rollout) -> bool {
    let is_suspect = |code: Code| code_policy(code).offers_rollback || code == Code::NodeHung;
    let is_stuck = rollout.state == RolloutState::Halted
        || rollout.state != RolloutState::Aborting
            && (rollout.is_overdue() || rollout.waiting.iter().any(|why| is_suspect(why.code)));
    let is_out_of_reach = |run: &HostRun| {
        is_busy(run)
            || read_only_reason(state, &rollout.cluster, &run.host, Work::UnderLock).is_some()
    };
    is_stuck
        && rollout.plan.kind().controls_nodes()
        && !rollout.current_host().is_some_and(is_out_of_reach)
}

/// Says why an abort cannot end a rollout.
pub(super) fn abort_blocker(rollout: &Rollout) -> Option<String> {
    if let Some(HostRun { host, .. }) = host_without_undo(rollout) {
        let id = &rollout.id;
        return Some(if rollout.plan.lacks_undo(host) {
            format!("{host} has no undo, so it must come up first")
        } else {
            format!(
                "files of {host} were replaced. Only once they are put back: `grayfin rollout \
                 abort {id}`"
            )
        });
    }
    let HostRun { host, .. } = rollout.current_host().filter(|run| is_undo_impossible(run))?;
    Some(format!("the metadata of {host} differs from its backup, so it must come up first"))
}

/// A cluster after the abort of its rollout.
pub(super) struct Ending {
    pub(super) step: WayStep,
    pub(super) disk_risk: Option<String>,
    /// The abort starts nodes, so what is seen now says little.
    pub(super) starts_nodes: bool,
    /// The host whose steps it undoes, with the version that this restores.
    pub(super) restored: Option<(HostId, DdbVersion)>,
    pub(super) state: State,
    pub(super) view: View,
}

impl Ending {
    /// Simulates an abort of `rollout` on copies of the state and the view, so that the ways out
    /// can be checked against the result.
    pub(super) fn assume(state: &State, view: &View, rollout: &Rollout, now_ms: u64) -> Self {
        let id = &rollout.id;
        let cluster = &rollout.cluster;
        let locked = locked_host(state, rollout);
        let left_down = locked.filter(|run| is_left_down_at_abort(run.sequence()));
        let disk_risk =
            left_down.and_then(|run| disk_risk(state, view, cluster, &run.host, now_ms));

        let state_after = assume(state, view.fleet.wall_ms, |applier| {
            // Do not skip this state: entering it records the causes of a halt as failures.
            applier.set_state(id, RolloutState::Aborting);
            if let Some(run) = left_down
                && let Some(mark) = mark_of(rollout, run)
            {
                applier.record_left_down(&run.host, &mark);
            }
            applier.state.locks.remove(cluster);
            applier.set_state(id, RolloutState::Aborted);
        });

        let undone = locked.filter(|run| has_failed_before_start(run));
        let restored = undone
            .and_then(|run| Some((run.host.clone(), rollout.plan.host(&run.host)?.from.clone()?)));

        let mut view_after = view.for_plan(state, cluster);
        if let Some(run) = locked
            && let Some(host) = view_after.hosts.get_mut(&run.host)
        {
            assume_closed(host);
            let restored_version = restored.as_ref().map(|(_, version)| version);
            assume_installed(host, rollout, run, restored_version);
        }
        detach_read_probes(&mut view_after, rollout);

        let has_failed_step =
            |run: &HostRun| matches!(run.sequence(), Some(SequenceState::Failed { .. }));
        Self {
            step: WayStep::Abort {
                rollout: id.clone(),
                leave_down: left_down.is_some(),
                accept_disk_risk: disk_risk.is_some(),
            },
            disk_risk,
            starts_nodes: left_down.is_none() && locked.is_some_and(has_failed_step),
            restored,
            state: state_after,
            view: view_after,
        }
    }
}

/// Detaches the read probes from the aborted rollout, so that a new plan can use them.
fn detach_read_probes(view: &mut View, rollout: &Rollout) {
    let Rollout { id, cluster, .. } = rollout;
    let facts = view.clusters.get_mut(cluster).and_then(|it| it.facts.as_mut());
    if let Some(Observed::Known(reads)) = facts.map(|it| &mut it.value.reads) {
        reads.rollout.take_if(|it| it == id);
    }
}

/// Sets the version that the locked host will report after the abort.
fn assume_installed(
    host: &mut HostView,
    rollout: &Rollout,
    run: &HostRun,
    restored: Option<&DdbVersion>,
) {
    let Some(facts) = host.facts.get_mut(&rollout.cluster) else { return };
    let facts = &mut Arc::make_mut(facts).value;
    if let Some(version) = restored {
        facts.installed = Observed::Known(version.clone());
        facts.nodes.iter_mut().for_each(|node| node.version = facts.installed.clone());
    } else if facts.newest_version().is_none() && run.has_started_target() {
        // No node has reported a version, but the host agent will identify the executable.
        facts.installed = Observed::Known(rollout.plan.target_of(&facts.host).clone());
    }
}

/// A machine has one lock, which it reports for each of its clusters.
fn assume_closed(host: &mut HostView) {
    for facts in host.facts.values_mut() {
        Arc::make_mut(facts).value.agent_status.open_lock = None;
    }
    for fence in host.connection.iter_mut().flat_map(|it| it.fences.values_mut()) {
        fence.open_lock = None;
    }
}

/// The mark that the host agent will write.
fn mark_of(rollout: &Rollout, run: &HostRun) -> Option<LeftDown> {
    let nodes = rollout.plan.host(&run.host)?.nodes.iter();
    Some(LeftDown {
        cluster: rollout.cluster.clone(),
        token: run.token?,
        rollout: rollout.id.clone(),
        target: rollout.plan.target_of(&run.host).clone(),
        is_upgrade: rollout.plan.kind().is_upgrade(),
        nodes: nodes.map(|node| node.alias.clone()).collect(),
        failure: run.sequence()?.clone(),
    })
}
