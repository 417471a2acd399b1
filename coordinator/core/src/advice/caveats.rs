//! Which edited files a rollout replaces.

use std::collections::BTreeSet;

use grayfin_types::{
    ClusterId, DdbVersion, HostId, caveats::ReplacedEdits, edited_files::EditPlan, plan::Plan,
    rollout::RolloutState, text::shell_quote,
};

use crate::{
    advice::windows::is_postponed,
    state::{HostRun, Rollout, State},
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
