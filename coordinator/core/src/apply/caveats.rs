//! Stores what a rollout has not checked, and the losses that an operator accepts by resuming it.

use std::collections::BTreeSet;

use grayfin_types::{
    ClusterId, Code, DdbVersion, HostId, RolloutId,
    caveats::{Caveats, ReplacedEdits},
    edited_files::EditPlan,
    plan::Plan,
    rollout::RolloutState,
    text::shell_quote,
};

use crate::{
    apply::{Applier, windows::is_postponed},
    state::{
        HostRun, Rollout, State,
        commands::Response,
        workload::{LossKind, PendingLosses, subscription_name},
    },
};

impl Rollout {
    /// Whether it waits for a window, a start time or the end of a pause, and for no host.
    pub(crate) fn is_resting(&self) -> bool {
        self.current_host().is_none()
            && (self.state == RolloutState::Paused || is_postponed(&self.waiting))
    }
}

/// For a rollback: the edits that its hosts have lost in the upgrades since its target.
pub(crate) fn replaced_edits(state: &State, plan: &Plan) -> BTreeSet<ReplacedEdits> {
    let hosts = plan.hosts.iter().filter(|it| plan.kind().is_rollback() && !it.already_done);
    let hosts = Vec::from_iter(hosts.map(|it| it.host.clone()));
    edits_lost_since(state, &plan.cluster, &plan.target, &hosts, plan.edits.as_ref())
}

/// The edits that hosts have lost in upgrades to later versions, and that are not `present` again.
pub(crate) fn edits_lost_since(
    state: &State,
    cluster: &ClusterId,
    version: &DdbVersion,
    hosts: &[HostId],
    present: Option<&EditPlan>,
) -> BTreeSet<ReplacedEdits> {
    let is_later = |upgrade: &&Rollout| {
        upgrade.cluster == *cluster
            && upgrade.plan.kind().is_upgrade()
            && upgrade.plan.target.numbers() > version.numbers()
    };
    let mut lost = BTreeSet::new();
    for upgrade in state.rollouts.values().filter(is_later) {
        let runs = hosts.iter().filter_map(|host| upgrade.host(host));
        lost.extend(runs.filter_map(|run| edits_lost_in(upgrade, run, present)));
    }
    lost
}

fn edits_lost_in(
    upgrade: &Rollout,
    run: &HostRun,
    present: Option<&EditPlan>,
) -> Option<ReplacedEdits> {
    let host = &run.host;
    let has_software = upgrade.installed_version(host) == Some(&upgrade.plan.target);
    let token = run.token.filter(|_| has_software)?;

    // A file that is edited now was restored by hand. The check `edited-files` names it.
    let present_edits = present.and_then(|it| it.hosts.get(host));
    let is_lost = |path: &&String| {
        present_edits.is_none_or(|it| !it.files.contains_key(*path) || it.is_decided_by_dates(path))
    };
    let replaced = upgrade.plan.edits.as_ref()?.replaced_files(host);
    let files = Vec::from_iter(replaced.filter(is_lost).cloned());

    // Only the host agent knows the time in a backup's name.
    let backup_dir = shell_quote(&upgrade.plan.host(host)?.backup_dir);
    let copies = format!("{backup_dir}/{}-*-hold{token}/tree/software", upgrade.cluster);
    (!files.is_empty()).then(|| ReplacedEdits { host: host.clone(), files, copies })
}

impl Applier<'_> {
    /// Called at a resume. One that ends a halt with another cause accepts nothing.
    pub(super) fn accept_pending_losses(&mut self, id: &RolloutId) {
        let Some(rollout) = self.state.rollouts.get_mut(id) else { return };
        let is_for_losses = |code| matches!(code, Code::MemoryLoss | Code::FeedStopped);
        if rollout.halt.reason.as_ref().is_some_and(|why| !is_for_losses(why.code)) {
            return;
        }

        let losses = std::mem::take(&mut rollout.pending_losses);
        for workload in rollout.workloads.values_mut() {
            let flowing = &mut workload.baseline.flowing;
            flowing.retain(|(node, topic)| !losses.contains_key(&subscription_name(node, topic)));
        }
        for (name, kind) in losses {
            match kind {
                LossKind::Gone => rollout.caveats.given_up.insert(name),
                LossKind::Silent => rollout.caveats.silent_feeds.insert(name),
            };
        }
    }

    /// An upgrade that finishes an aborted one names the feeds for which that had waited, unless it
    /// repeats their soak. A rollback names the edits that its upgrade has replaced.
    pub(super) fn inherited_caveats(&self, plan: &Plan) -> Caveats {
        let aborted = self.state.latest_rollout(&plan.cluster).filter(|rollout| {
            plan.kind().is_upgrade()
                && plan.failed_hosts.is_empty()
                && rollout.plan.target == plan.target
                && plan.soak_first.is_empty()
        });
        let feeds = aborted.into_iter().flat_map(|rollout| rollout.pending_losses.keys());
        Caveats {
            silent_feeds: feeds.cloned().collect(),
            replaced_edits: replaced_edits(self.state, plan),
            ..Caveats::default()
        }
    }

    /// Called when a host may stop, so that an abort names its losses too.
    pub(super) fn record_accepted_losses(&mut self, id: &RolloutId, host: &HostId) {
        let Some(Rollout { caveats, plan, .. }) = self.state.rollouts.get_mut(id) else { return };
        caveats.accepted_losses.extend(plan.accepted_losses.iter().cloned());
        if let Some((consent, host_plan)) = plan.accepted_row_loss.as_ref().zip(plan.host(host)) {
            let names = consent.for_nodes(&host_plan.nodes, &plan.accepted_losses).names;
            caveats.accepted_row_losses.extend(names);
        }
    }

    pub(super) fn record_caveats(&mut self, id: &RolloutId, caveats: &Caveats) -> Response {
        let Some(rollout) = self.state.rollouts.get_mut(id).filter(|it| !it.state.is_final())
        else {
            return Response::ignored("there is no such unfinished rollout");
        };
        rollout.caveats.merge(caveats.clone());
        Response::Done
    }

    pub(super) fn record_losses(&mut self, id: &RolloutId, losses: &PendingLosses) -> Response {
        let accepts = |it: &&mut Rollout| {
            matches!(it.state, RolloutState::Running | RolloutState::Paused | RolloutState::Halted)
        };
        let Some(rollout) = self.state.rollouts.get_mut(id).filter(accepts) else {
            return Response::ignored("the rollout does not run");
        };
        if rollout.state == RolloutState::Paused {
            // The resume that ends an operator's pause must accept nothing.
            rollout.pending_losses.retain(|name, _| losses.contains_key(name));
        } else {
            rollout.pending_losses.clone_from(losses);
        }
        Response::Done
    }
}
