//! Temporary settings of DolphinDB's controllers (S10).
//!
//! - No host goes down before the host agents have confirmed that every controller has them.
//! - No next host follows, and no rollout succeeds, before every controller is restored.
//! - Settings that host agents know of but these coordinators do not, because their state was
//!   restored, are adopted.

use grayfin_types::{
    ClusterId, Token,
    cluster::up_nodes,
    host_sequence::SequenceState,
    plan::Policy,
    reason::Reason,
    rule::{check_rule, rule_enforced, test_breaks_rule},
    temporary_settings::{TemporaryFacts, TemporarySetting, merge_changes},
};

use crate::{
    advice::temporary_settings::{
        copies_elsewhere, is_up, needed_settings, outstanding_settings, would_fill_others,
    },
    decide::RolloutDecider,
    state::{
        HostLock, HostRun, LockStage, Rollout, State, code_policy::code_policy, commands::Cmd,
        deadlines::WaitClass,
    },
    view::View,
};

impl RolloutDecider<'_> {
    /// Whether a host waits for chunks to recover while recovery is already suspended for it,
    /// because another host was briefly away since. They never will, unless the fencing token
    /// is abandoned.
    pub(super) fn is_recovery_deadlocked(&self, token: Token, blockers: &[Reason]) -> bool {
        let requested = self.state.requested_settings(&self.rollout.cluster);
        let is_suspended = requested
            .changes
            .iter()
            .any(|it| it.is_same_setting(TemporarySetting::SuspendedRecovery));
        let awaits_recovery =
            |reason: &Reason| code_policy(reason.code).wait_class == WaitClass::Recovery;
        requested.lock == Some(token) && is_suspended && blockers.iter().any(awaits_recovery)
    }

    /// Whether a fencing token's settings were abandoned, so that only a new token applies them
    /// again. That one is allocated after an equally long backoff: what blocked this token may
    /// block it too, and settings must not stay applied all the time.
    pub(super) fn are_settings_abandoned(&self, token: Token) -> bool {
        let backoff_ms = max_downtime_ms(&self.rollout.plan.policy).saturating_mul(2);
        self.state.requested_settings(&self.rollout.cluster).lock != Some(token)
            && idle_ms(self.view, self.rollout, self.now_ms) >= backoff_ms
    }
}

/// The settings commands that are due for every cluster, whatever became of its rollout.
pub(super) fn drive(state: &State, view: &View, now_ms: u64) -> Vec<Cmd> {
    let recorded = state.temporary.keys().chain(state.locks.keys()).cloned();
    let reported = view.hosts.values().flat_map(|host| &host.facts).filter(|(_, facts)| {
        facts.value.temporary.as_ref().is_some_and(|it| it.version > 0 || !it.changed.is_empty())
    });
    let clusters: std::collections::BTreeSet<ClusterId> =
        recorded.chain(reported.map(|(cluster, _)| cluster.clone())).collect();
    clusters.into_iter().filter_map(|cluster| next_command(state, view, cluster, now_ms)).collect()
}

/// The command that updates a cluster's temporary settings, if one is needed. A request with a
/// `lock` asks host agents to apply its `changes`; one without asks them to restore these.
fn next_command(state: &State, view: &View, cluster: ClusterId, now_ms: u64) -> Option<Cmd> {
    let requested = state.requested_settings(&cluster);
    let reports = trusted_reports(state, view, &cluster);
    let lock = state.locks.get(&cluster).filter(|lock| needs_settings(state, view, lock, now_ms));
    let lock_token = lock.map(|lock| lock.token);

    let mut desired = requested.clone();
    merge_changes(&mut desired.changes, reports.iter().flat_map(|it| it.changed.iter().copied()));
    if requested.lock.is_some() && rule_enforced("settings-restored") {
        // The settings stay applied only while the same lock needs them.
        desired.lock = requested.lock.filter(|token| lock_token == Some(*token));
    } else if desired.changes.is_empty() {
        // Nothing is left to restore, so the next lock may have its settings.
        desired.lock = lock_token;
    } else if desired == requested
        && check_rule(
            "restored-everywhere",
            outstanding_settings(state, view, &cluster, None, now_ms).is_empty(),
        )
    {
        // Not if a report has just added a setting: the confirmations do not cover that one.
        desired.changes.clear();
    }

    if let Some(rollout) = state.locks.get(&cluster).and_then(|it| state.rollouts.get(&it.rollout))
        && desired.lock.is_some()
    {
        merge_changes(&mut desired.changes, needed_settings(state, view, rollout));
        if desired.changes.is_empty() {
            desired.lock = None;
        }
    }

    // If the coordinators' state was restored or copied, host agents may report settings that
    // these coordinators never requested.
    let newest_version = reports.iter().map(|it| it.version).max().unwrap_or_default();
    let has_other_lock =
        |it: &&TemporaryFacts| it.version == requested.version && it.lock != requested.lock;
    let has_foreign_settings =
        newest_version > requested.version || reports.iter().any(has_other_lock);
    // Above every reported version too, or a host agent that has a newer one would ignore the
    // request.
    desired.version = newest_version.max(requested.version).saturating_add(1);

    let is_unchanged = (desired.lock, &desired.changes) == (requested.lock, &requested.changes);
    let is_restoring = requested.lock.is_some() && desired.lock.is_none();
    let ending_lock = state.locks.get(&cluster).filter(|_| is_restoring);
    let copies =
        ending_lock.map(|lock| copies_elsewhere(view, &cluster, &lock.host)).unwrap_or_default();
    (has_foreign_settings || !is_unchanged).then_some(Cmd::Temporary {
        cluster,
        asked: desired,
        copies,
    })
}

/// What a cluster's host agents report of their temporary settings, unless their ledger is stale.
fn trusted_reports<'a>(
    state: &'a State,
    view: &'a View,
    cluster: &'a ClusterId,
) -> Vec<&'a TemporaryFacts> {
    let ignores_reports = test_breaks_rule("host-agents-know-settings");
    state
        .hosts_of(cluster)
        .filter(|registration| registration.stale_ledger.is_none() && !ignores_reports)
        .filter_map(|registration| view.facts(&registration.host, cluster))
        .filter_map(|facts| facts.value.temporary.as_ref())
        .collect()
}

/// Whether a lock's host needs the settings: it is down, or about to go down. A host that is up or
/// untouched does not, even if it failed. Nor does one that has made no progress for so long that
/// its replicas are better copied, if the other hosts have disk space for them.
fn needs_settings(state: &State, view: &View, lock: &HostLock, now_ms: u64) -> bool {
    let Some(rollout) = state.rollouts.get(&lock.rollout) else { return false };
    let sequence = rollout.host(&lock.host).and_then(|run| run.sequence());
    let has_ended = matches!(
        sequence,
        Some(
            SequenceState::Up
                | SequenceState::Refused { .. }
                | SequenceState::Undone { .. }
                | SequenceState::Closed
        )
    );
    // A failed host may stay locked for hours. If its nodes run, its replicas should catch up.
    let has_failed = matches!(sequence, Some(SequenceState::Failed { .. }));
    let runs_again = (has_failed || has_rejoined(state, view, rollout, lock))
        && is_up(view, &rollout.cluster, &lock.host, now_ms);

    let is_in_progress = match lock.stage {
        LockStage::Acquiring => true,
        LockStage::Held => !has_ended && !runs_again,
        LockStage::Closing => false,
    };
    let is_recent = idle_ms(view, rollout, now_ms) < max_downtime_ms(&rollout.plan.policy);
    is_in_progress && (is_recent || would_fill_others(state, view, &rollout.cluster, &lock.host))
}

/// Whether the host's start has finished, and the leading controller has seen its nodes ready. Its
/// startup scripts and hooks may still run, and may be waiting for the recovery.
fn has_rejoined(state: &State, view: &View, rollout: &Rollout, lock: &HostLock) -> bool {
    if !rollout.host(&lock.host).is_some_and(HostRun::has_started_nodes) {
        return false;
    }
    // An election hides nodes for a moment. Only an exit brings the settings back.
    if state.requested_settings(&rollout.cluster).lock != Some(lock.token) {
        return true;
    }

    let step_began_ms = view.turns.get(&rollout.id).and_then(|it| it.since_ms);
    let facts = view.clusters.get(&rollout.cluster).and_then(|it| it.facts.as_ref());
    let nodes =
        facts.filter(|it| Some(it.at_ms) > step_began_ms).and_then(|it| it.value.nodes.known());
    let ready_nodes = nodes.map(|nodes| up_nodes(nodes)).unwrap_or_default();
    let host_plan = rollout.plan.host(&lock.host);
    host_plan.is_some_and(|it| it.nodes.iter().all(|node| ready_nodes.contains(&node.alias)))
}

/// How long taking a host down and up again may last.
fn max_downtime_ms(policy: &Policy) -> u64 {
    let steps_ms = [
        policy.stop_timeout_ms,
        policy.backup_timeout_ms,
        policy.upgrade_timeout_ms,
        policy.start_timeout_ms,
        policy.join_timeout_ms,
    ];
    steps_ms.into_iter().fold(0, u64::saturating_add)
}

/// How long a rollout's lock has made no progress.
fn idle_ms(view: &View, rollout: &Rollout, now_ms: u64) -> u64 {
    let since_ms = view.held.get(&rollout.id).map_or(now_ms, |progress| progress.at_ms);
    now_ms.saturating_sub(since_ms)
}
