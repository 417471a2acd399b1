//! Which temporary settings DolphinDB's controllers need, have and lack (S10).

use std::collections::BTreeSet;

use grayfin_types::{
    ClusterId, Code, HostId, NodeAlias, RolloutId, Token,
    events::EventBody,
    host::{HostFacts, NodeFacts, NodeSpec, ProcessState, VolumeFacts},
    ids::NodeRole,
    plan::RecoveryPolicy,
    reason::Reason,
    rule::mutant_active,
    temporary_settings::{TemporaryFacts, TemporarySetting, TemporarySettings},
};

use crate::{
    apply::{Applier, operator_actions},
    state::{DesiredTemporarySettings, Enrolment, Rollout, State, commands::Response},
    view::{OBSERVER_SILENT_MS, View},
};

/// How to cancel copies that nobody needs. Grayfin cancels none: it cannot tell them from repairs.
pub(crate) const CANCEL: &str = "getRecoveryTaskStatus() on the leading DolphinDB controller lists the copies, and `cancelRecoveryTask(TaskId)` cancels one that is not needed";

/// Returns the settings that must be changed while a host of a rollout is down.
pub(crate) fn needed_settings(
    state: &State,
    view: &View,
    rollout: &Rollout,
) -> Vec<TemporarySetting> {
    if mutant_active("settings-before-lock") || rollout.plan.kind().is_turn() {
        return Vec::new();
    }
    let suspends = rollout.plan.policy.recovery == RecoveryPolicy::Suspend;
    // Otherwise a controller restarts stopped nodes in the middle of their host's upgrade. Where the interval cannot be
    // read, the interlock alone keeps nodes from starting (S6).
    let interval_s = |host: &Enrolment| {
        let facts = view.facts(&host.host, &rollout.cluster)?;
        facts.value.temporary.as_ref()?.restart_interval_s.known().copied()
    };
    let longest_s = state.hosts_of(&rollout.cluster).filter_map(interval_s).max();
    let interval = longest_s.filter(|seconds| *seconds > 0);
    let interval = interval.map(|original_s| TemporarySetting::RestartInterval { original_s });
    suspends.then_some(TemporarySetting::SuspendedRecovery).into_iter().chain(interval).collect()
}

/// Returns what a lock lacks before its host may go down; empty if every controller has its settings.
pub(crate) fn missing_protection(
    state: &State,
    view: &View,
    rollout: &Rollout,
    token: Token,
    now_ms: u64,
) -> Vec<Reason> {
    let asked = state.requested_settings(&rollout.cluster);
    if asked.changes.is_empty() && needed_settings(state, view, rollout).is_empty() {
        return Vec::new();
    }
    outstanding_settings(state, view, &rollout.cluster, Some(token), now_ms)
}

/// Returns which controllers of a cluster do not have a lock's settings yet or, without a lock, are not restored.
pub(crate) fn outstanding_settings(
    state: &State,
    view: &View,
    cluster: &ClusterId,
    lock: Option<Token>,
    now_ms: u64,
) -> Vec<Reason> {
    let asked = state.requested_settings(cluster);
    let hosts = state.hosts_of(cluster).filter(|_| !asked.changes.is_empty());
    let mut reasons: Vec<Reason> =
        hosts.filter_map(|host| unconfirmed_reason(state, view, cluster, host, now_ms)).collect();
    if asked.lock != lock && reasons.is_empty() {
        let (evidence, remedy) = if asked.lock.is_some() {
            (
                format!(
                    "the DolphinDB controllers have temporary settings, which Grayfin restores: {}",
                    describe_changes(&asked.changes)
                ),
                "they are restored when the host that is upgraded is up again; if that takes long, as soon as the other hosts have disk space for its replicas",
            )
        } else {
            (
                "the DolphinDB controllers do not have the temporary settings of this lock"
                    .to_owned(),
                "it continues automatically; if this stays, pause and resume the rollout",
            )
        };
        reasons.push(Reason::new(Code::DebtOpen, cluster.to_string(), evidence, remedy));
    }
    if lock.is_none() && asked.lock.is_none() && asked.changes.is_empty() {
        let again = |host| reapplied_reason(state, view, cluster, host);
        reasons.extend(state.hosts_of(cluster).filter_map(again));
    }
    reasons
}

/// Lists the settings that a host agent has confirmed without applying them: its controller lacks the function, or has
/// it only as the leader.
pub(crate) fn skipped_settings(
    state: &State,
    view: &View,
    cluster: &ClusterId,
) -> Vec<(NodeAlias, TemporarySetting)> {
    let asked = state.requested_settings(cluster);
    let facts = state.hosts_of(cluster).filter_map(|host| view.facts(&host.host, cluster));
    let said = facts.filter_map(|seen| seen.value.temporary.as_ref());
    let mut skipped = Vec::new();
    for said in said.filter(|said| said.version == asked.version && said.since_ms.is_some()) {
        let Some(controller) = &said.controller else { continue };
        let lacks = |effect: &&TemporarySetting| {
            !said.changed.iter().any(|made| made.is_same_setting(**effect))
        };
        skipped.extend(asked.changes.iter().filter(lacks).map(|it| (controller.clone(), *it)));
    }
    skipped
}

/// A host agent with an older copy of its ledger may have reapplied settings that were restored since. It restores them
/// when its host is readmitted; until then its reports are ignored.
fn reapplied_reason(
    state: &State,
    view: &View,
    cluster: &ClusterId,
    enrolment: &Enrolment,
) -> Option<Reason> {
    let host = &enrolment.host;
    let stale = operator_actions::read_only_reason(state, cluster, host, false)?;
    let said = view.facts(host, cluster)?.value.temporary.as_ref()?;
    if said.changed.is_empty() {
        return None;
    }
    let subject = said.controller.as_ref().map_or_else(|| host.to_string(), ToString::to_string);
    let evidence = format!(
        "the DolphinDB controller of `{host}` may have temporary settings again: {}",
        describe_changes(&said.changed)
    );
    Some(Reason::new(Code::DebtOpen, &subject, evidence, stale.remedy))
}

fn unconfirmed_reason(
    state: &State,
    view: &View,
    cluster: &ClusterId,
    enrolment: &Enrolment,
    now_ms: u64,
) -> Option<Reason> {
    let (host, asked) = (&enrolment.host, state.requested_settings(cluster));
    let seen = view.facts(host, cluster);
    let fresh = seen.filter(|seen| now_ms.saturating_sub(seen.at_ms) <= OBSERVER_SILENT_MS);
    let said = fresh.and_then(|seen| seen.value.temporary.as_ref());
    let confirms = |said: &TemporaryFacts| {
        (said.version, said.lock) == (asked.version, asked.lock) && said.since_ms.is_some()
    };
    let stays_down =
        asked.lock.is_some() && fresh.is_some_and(|seen| is_controller_down(state, &seen.value));
    let planned = state.temporary.get(cluster).and_then(|it| it.rollout.as_ref());
    let planned = planned.and_then(|id| state.rollouts.get(id)?.plan.host(host));
    let seen_nodes = seen.into_iter().flat_map(|seen| &seen.value.nodes);
    let mut nodes: Vec<&NodeSpec> = seen_nodes.map(|node| &node.spec).collect();
    if nodes.is_empty() {
        nodes.extend(planned.into_iter().flat_map(|host| &host.nodes));
    }
    let controller = nodes.iter().find(|node| node.role == NodeRole::Controller);
    // A host agent may lose sight of its controller for a while, and still know what it has changed there.
    let last_said = seen.and_then(|seen| seen.value.temporary.as_ref());
    let has_changed = last_said.is_some_and(|said| !said.changed.is_empty());
    let none_there = controller.is_none() && !nodes.is_empty() && !has_changed;
    if none_there || stays_down || said.is_some_and(confirms) {
        return None;
    }
    let why = match (said, &enrolment.stale_ledger) {
        (_, Some(_)) => "its host agent is read-only".to_owned(),
        (Some(said), None) => said.problem.clone().unwrap_or_else(|| "it is being told".to_owned()),
        (None, None) if fresh.is_some() => "its host agent is too old for that".to_owned(),
        (None, None) => "its host agent is not connected".to_owned(),
    };
    let subject = controller.map_or_else(|| host.to_string(), |node| node.alias.to_string());
    let state_of =
        if asked.lock.is_some() { "lacks what was asked" } else { "is not restored yet" };
    let by_hand: Vec<String> = asked.changes.iter().map(|it| it.undo_script()).collect();
    let evidence = format!(
        "the DolphinDB controller of `{host}` {state_of}: {}; {why}",
        describe_changes(&asked.changes)
    );
    let remedy = format!(
        "its host agent does that as soon as it can: start it, and fix what it names. By hand, `{}` on `{subject}` restores it. If `{host}` is switched off for good, `{}`",
        by_hand.join("; "),
        operator_actions::declare_dead_command(state, host)
    );
    Some(Reason::new(Code::DebtOpen, &subject, evidence, remedy))
}

fn describe_changes(changes: &[TemporarySetting]) -> String {
    let words: Vec<String> = changes.iter().map(ToString::to_string).collect();
    words.join(", ")
}

/// A failed controller that does not answer counts as down.
fn is_controller_down(state: &State, facts: &HostFacts) -> bool {
    let record = state.failed_host(&facts.cluster, &facts.host);
    let is_silent = |node: &NodeFacts| {
        node.version.known().is_none()
            && node.ready.known().is_none()
            && record.is_some_and(|it| it.nodes.contains(&node.spec.alias))
    };
    let own = facts.nodes.iter().filter(|node| node.spec.role == NodeRole::Controller);
    let mut own = own.peekable();
    own.peek().is_some() && own.all(|node| node.process == ProcessState::Absent || is_silent(node))
}

/// Returns whether every node of a host runs, according to its agent's fresh facts.
pub(crate) fn is_up(view: &View, cluster: &ClusterId, host: &HostId, now_ms: u64) -> bool {
    let seen = view.facts(host, cluster);
    let fresh = seen.filter(|seen| now_ms.saturating_sub(seen.at_ms) <= OBSERVER_SILENT_MS);
    let runs = |node: &NodeFacts| matches!(node.process, ProcessState::Running(_));
    fresh.is_some_and(|seen| !seen.value.nodes.is_empty() && seen.value.nodes.iter().all(runs))
}

/// Counts the pending or running copies to nodes of other hosts. DolphinDB may have created them while a host was down,
/// and its manual does not say whether it drops them when the host is back.
pub(crate) fn copies_elsewhere(view: &View, cluster: &ClusterId, host: &HostId) -> u64 {
    let own = view.facts(host, cluster).into_iter().flat_map(|seen| &seen.value.nodes);
    let own: BTreeSet<&NodeAlias> = own.map(|node| &node.spec.alias).collect();
    let seen = view.clusters.get(cluster).and_then(|seen| seen.facts.as_ref());
    let copies = seen.into_iter().flat_map(|seen| &seen.value.copies_to);
    let elsewhere = copies.filter(|(node, _)| !own.contains(node));
    elsewhere.map(|(_, count)| *count).fold(0, u64::saturating_add)
}

/// Returns whether the other hosts are known to lack the disk space for a host's replicas: DolphinDB would copy them
/// until those volumes are full and their data nodes exit.
pub(crate) fn would_fill_others(
    state: &State,
    view: &View,
    cluster: &ClusterId,
    host: &HostId,
) -> bool {
    let volumes = |host: &HostId| {
        let volumes = view.facts(host, cluster).into_iter().flat_map(|seen| &seen.value.volumes);
        volumes.filter(|volume| volume.purpose == VolumeFacts::DATA)
    };
    let used = volumes(host).map(|it| it.total_bytes.saturating_sub(it.free_bytes));
    let others = state.hosts_of(cluster).filter(|other| &other.host != host);
    let free = others.flat_map(|other| volumes(&other.host)).map(|volume| volume.free_bytes);
    used.fold(0, u64::saturating_add) > free.fold(0, u64::saturating_add)
}

impl Applier<'_> {
    /// Replaces the desired settings of a cluster's controllers.
    pub(crate) fn set_temporary(
        &mut self,
        cluster: &ClusterId,
        asked: &TemporarySettings,
        copies: u64,
    ) -> Response {
        let before = self.state.temporary.get(cluster).cloned().unwrap_or_default();
        let held = self.state.locks.get(cluster).filter(|held| asked.lock == Some(held.token));
        if asked.version <= before.asked.version || asked.lock.is_some() != held.is_some() {
            return Response::ignored("the settings or the lock changed meanwhile");
        }
        let rollout = held.map(|held| held.rollout.clone()).or(before.rollout);
        let now = DesiredTemporarySettings { asked: asked.clone(), rollout };
        let rollout = now.rollout.clone();
        self.state.temporary.insert(cluster.clone(), now);
        let new = |all: &[TemporarySetting], one: &TemporarySetting| {
            !all.iter().any(|known| known.is_same_setting(*one))
        };
        let (old, changes) = (before.asked.changes, &asked.changes);
        for effect in changes.iter().filter(|one| new(&old, one)) {
            let detail = "each host agent sets the controller of its host, and restores it when the host that is held is up";
            self.emit_temporary(rollout.as_ref(), *effect, "recorded", detail);
        }
        let suspended =
            changes.iter().find(|one| one.is_same_setting(TemporarySetting::SuspendedRecovery));
        if let Some(effect) = suspended.filter(|_| copies > 0) {
            let detail = format!(
                "{copies} copies of chunks to other hosts wait, and begin now. The host is up again, so DolphinDB may not need them: {CANCEL}"
            );
            self.emit_temporary(rollout.as_ref(), *effect, "ends", &detail);
        }
        for effect in old.iter().filter(|one| new(changes, one)) {
            let detail = match effect {
                TemporarySetting::SuspendedRecovery => {
                    "Grayfin suspends recovery on no controller any more"
                }
                TemporarySetting::RestartInterval { .. } => {
                    "no controller has Grayfin's value any more"
                }
            };
            self.emit_temporary(rollout.as_ref(), *effect, "paid", detail);
        }
        Response::Done
    }

    /// Logs for each setting of a lock whether the controllers have it.
    pub(crate) fn emit_applied(
        &mut self,
        rollout: &RolloutId,
        cluster: &ClusterId,
        skipped: &[(NodeAlias, TemporarySetting)],
    ) {
        for effect in self.state.requested_settings(cluster).changes {
            let without = skipped.iter().filter(|(_, one)| one.is_same_setting(effect));
            let without: Vec<String> = without.map(|(node, _)| format!("`{node}`")).collect();
            if without.is_empty() {
                self.emit_temporary(Some(rollout), effect, "in force", "every controller has it");
            } else {
                let detail = format!("it is not supported by {}", without.join(", "));
                self.emit_temporary(Some(rollout), effect, "skipped", &detail);
            }
        }
    }

    fn emit_temporary(
        &mut self,
        rollout: Option<&RolloutId>,
        effect: TemporarySetting,
        state: &str,
        detail: &str,
    ) {
        let debt = match effect {
            TemporarySetting::SuspendedRecovery => 1,
            TemporarySetting::RestartInterval { .. } => 2,
        };
        let body =
            EventBody::Debt { debt, effect, state: state.to_owned(), detail: detail.to_owned() };
        if let Some(rollout) = rollout {
            self.emit(rollout, "coordinator", body);
        }
    }
}
