//! Which temporary settings DolphinDB's controllers need, have and lack (S10).

use std::collections::BTreeSet;

use grayfin_types::{
    ClusterId, Code, HostId, NodeAlias, Remedy, Token, VolumePurpose,
    host::{HostFacts, NodeFacts, NodeSpec, ProcessState},
    ids::NodeRole,
    plan::RecoveryPolicy,
    reason::Reason,
    rule::test_breaks_rule,
    temporary_settings::{TemporaryFacts, TemporarySetting},
};

use crate::{
    advice::operator_actions::{self, Work},
    state::{Registration, Rollout, State},
    view::{OBSERVER_SILENT_MS, View},
};

/// How to cancel copies that nobody needs. Grayfin cancels none: it cannot tell them from repairs.
pub(crate) const CANCEL: &str = "getRecoveryTaskStatus() on the leading DolphinDB controller \
                                 lists the copies, and `cancelRecoveryTask(TaskId)` cancels one \
                                 that is not needed";

/// Returns the settings that must be changed while a host of a rollout is down.
pub(crate) fn needed_settings(
    state: &State,
    view: &View,
    rollout: &Rollout,
) -> Vec<TemporarySetting> {
    if test_breaks_rule("settings-before-lock") || rollout.plan.kind().is_turn() {
        return Vec::new();
    }

    let suspends = rollout.plan.policy.recovery == RecoveryPolicy::Suspend;
    // With a restart interval, a controller would restart stopped nodes during their upgrade. Where
    // the interval cannot be read, the interlock alone keeps nodes from starting (S6).
    let interval_s = |host: &Registration| {
        let facts = view.facts(&host.host, &rollout.cluster)?;
        facts.value.temporary.as_ref()?.restart_interval_s.known().copied()
    };
    let longest_s = state.hosts_of(&rollout.cluster).filter_map(interval_s).max();
    let mut settings = Vec::new();
    if suspends {
        settings.push(TemporarySetting::SuspendedRecovery);
    }
    if let Some(original_s) = longest_s
        && original_s > 0
    {
        settings.push(TemporarySetting::RestartInterval { original_s });
    }
    settings
}

/// Returns what a lock lacks before its host may go down; empty if every controller has its
/// settings.
pub(crate) fn missing_protection(
    state: &State,
    view: &View,
    rollout: &Rollout,
    token: Token,
    now_ms: u64,
) -> Vec<Reason> {
    let requested = state.requested_settings(&rollout.cluster);
    if requested.changes.is_empty() && needed_settings(state, view, rollout).is_empty() {
        return Vec::new();
    }
    outstanding_settings(state, view, &rollout.cluster, Some(token), now_ms)
}

/// Returns which controllers of a cluster do not have a lock's settings yet or, without a lock, are
/// not restored.
pub(crate) fn outstanding_settings(
    state: &State,
    view: &View,
    cluster: &ClusterId,
    lock: Option<Token>,
    now_ms: u64,
) -> Vec<Reason> {
    let requested = state.requested_settings(cluster);
    let hosts = state.hosts_of(cluster).filter(|_| !requested.changes.is_empty());
    let mut reasons: Vec<Reason> =
        hosts.filter_map(|host| unconfirmed_reason(state, view, cluster, host, now_ms)).collect();

    if requested.lock != lock && reasons.is_empty() {
        let (evidence, remedy) = if requested.lock.is_some() {
            (
                format!(
                    "the DolphinDB controllers have temporary settings, which Grayfin restores: {}",
                    describe_changes(&requested.changes)
                ),
                "they are restored when the host that is upgraded is up again; if that takes \
                 long, as soon as the other hosts have disk space for its replicas"
                    .into(),
            )
        } else {
            (
                "the DolphinDB controllers do not have the temporary settings of this lock"
                    .to_owned(),
                Remedy::automatic("it continues automatically")
                    .then("if this stays, pause and resume the rollout"),
            )
        };
        reasons.push(Reason::new(Code::SettingsPending, cluster.to_string(), evidence, remedy));
    }

    let is_all_restored = requested.lock.is_none() && requested.changes.is_empty();
    if lock.is_none() && is_all_restored {
        let reapplied_on = |host| reapplied_reason(state, view, cluster, host);
        reasons.extend(state.hosts_of(cluster).filter_map(reapplied_on));
    }
    reasons
}

/// Lists the settings that a host agent has confirmed without applying them: its controller lacks
/// the function, or has it only as the leader.
pub(crate) fn skipped_settings(
    state: &State,
    view: &View,
    cluster: &ClusterId,
) -> Vec<(NodeAlias, TemporarySetting)> {
    let requested = state.requested_settings(cluster);
    let facts = state.hosts_of(cluster).filter_map(|host| view.facts(&host.host, cluster));
    let reports = facts.filter_map(|observation| observation.value.temporary.as_ref());

    let mut skipped = Vec::new();
    for report in
        reports.filter(|report| report.version == requested.version && report.since_ms.is_some())
    {
        let Some(controller) = &report.controller else { continue };
        let is_missing = |setting: &&TemporarySetting| {
            !report.changed.iter().any(|applied| applied.is_same_setting(**setting))
        };
        skipped.extend(
            requested.changes.iter().filter(is_missing).map(|it| (controller.clone(), *it)),
        );
    }
    skipped
}

/// A host agent with an older copy of its ledger may have reapplied settings that were restored
/// since. It restores them when its host is readmitted; until then its reports are ignored.
fn reapplied_reason(
    state: &State,
    view: &View,
    cluster: &ClusterId,
    registration: &Registration,
) -> Option<Reason> {
    let host = &registration.host;
    let read_only = operator_actions::read_only_reason(state, cluster, host, Work::WithoutLock)?;
    let report = view.facts(host, cluster)?.value.temporary.as_ref()?;
    if report.changed.is_empty() {
        return None;
    }

    let subject = report.controller.as_ref().map_or_else(|| host.to_string(), ToString::to_string);
    let evidence = format!(
        "the DolphinDB controller of `{host}` may have temporary settings again: {}",
        describe_changes(&report.changed)
    );
    Some(Reason::new(Code::SettingsPending, &subject, evidence, read_only.remedy))
}

/// Returns a reason if a host has yet to confirm that its controller has the requested settings.
fn unconfirmed_reason(
    state: &State,
    view: &View,
    cluster: &ClusterId,
    registration: &Registration,
    now_ms: u64,
) -> Option<Reason> {
    let host = &registration.host;
    let requested = state.requested_settings(cluster);
    let facts = view.facts(host, cluster);
    let fresh_facts = facts.filter(|it| now_ms.saturating_sub(it.at_ms) <= OBSERVER_SILENT_MS);
    let report = fresh_facts.and_then(|it| it.value.temporary.as_ref());
    let is_confirmation = |report: &TemporaryFacts| {
        (report.version, report.lock) == (requested.version, requested.lock)
            && report.since_ms.is_some()
    };
    // A controller that is down cannot take the settings, so waiting for it would block its own
    // repair.
    let stays_down = requested.lock.is_some()
        && fresh_facts.is_some_and(|it| is_controller_down(state, &it.value));

    let nodes = reported_or_planned_nodes(state, cluster, host, facts.map(|it| &it.value));
    let controller = nodes.iter().find(|node| node.role == NodeRole::Controller);

    // A host agent may lose sight of its controller for a while, and still know what it has changed
    // there.
    let last_report = facts.and_then(|it| it.value.temporary.as_ref());
    let has_changed = last_report.is_some_and(|it| !it.changed.is_empty());
    let has_no_controller = controller.is_none() && !nodes.is_empty() && !has_changed;
    if has_no_controller || stays_down || report.is_some_and(is_confirmation) {
        return None;
    }

    let why = why_unconfirmed(registration, fresh_facts.map(|it| &it.value));
    let subject = controller.map_or_else(|| host.to_string(), |node| node.alias.to_string());
    let status =
        if requested.lock.is_some() { "lacks what was asked" } else { "is not restored yet" };

    let undo_scripts: Vec<String> = requested.changes.iter().map(|it| it.undo_script()).collect();
    let evidence = format!(
        "the DolphinDB controller of `{host}` {status}: {}; {why}",
        describe_changes(&requested.changes)
    );
    let remedy = format!(
        "its host agent does that as soon as it can: start it, and fix what it names. By hand, \
         `{}` on `{subject}` restores it. If `{host}` is switched off for good, `{}`",
        undo_scripts.join("; "),
        operator_actions::declare_dead_command(state, host)
    );
    Some(Reason::new(Code::SettingsPending, &subject, evidence, remedy))
}

/// A host's nodes by its facts or, if they name none, by the plan that asked for the settings.
fn reported_or_planned_nodes<'a>(
    state: &'a State,
    cluster: &ClusterId,
    host: &HostId,
    facts: Option<&'a HostFacts>,
) -> Vec<&'a NodeSpec> {
    let rollout_id = state.temporary.get(cluster).and_then(|it| it.rollout.as_ref());
    let host_plan = rollout_id.and_then(|id| state.rollouts.get(id)?.plan.host(host));
    let reported_nodes = facts.into_iter().flat_map(|it| &it.nodes);
    let mut nodes: Vec<&NodeSpec> = reported_nodes.map(|node| &node.spec).collect();
    if nodes.is_empty() {
        nodes.extend(host_plan.into_iter().flat_map(|host| &host.nodes));
    }
    nodes
}

/// Says what keeps a host agent from confirming the settings.
fn why_unconfirmed(registration: &Registration, fresh_facts: Option<&HostFacts>) -> String {
    if registration.stale_ledger.is_some() {
        return "its host agent is read-only".to_owned();
    }
    let Some(facts) = fresh_facts else { return "its host agent is not connected".to_owned() };
    let Some(report) = &facts.temporary else {
        return "its controller was not queried yet".to_owned();
    };
    report.problem.clone().unwrap_or_else(|| "it is being told".to_owned())
}

fn describe_changes(changes: &[TemporarySetting]) -> String {
    let descriptions: Vec<String> = changes.iter().map(ToString::to_string).collect();
    descriptions.join(", ")
}

/// A failed controller that does not answer counts as down.
fn is_controller_down(state: &State, facts: &HostFacts) -> bool {
    let record = state.failed_host(&facts.cluster, &facts.host);
    let is_silent = |node: &NodeFacts| {
        node.version.known().is_none()
            && node.ready.known().is_none()
            && record.is_some_and(|it| it.nodes.contains(&node.spec.alias))
    };
    let controllers = facts.nodes.iter().filter(|node| node.spec.role == NodeRole::Controller);
    let mut controllers = controllers.peekable();
    controllers.peek().is_some()
        && controllers.all(|node| node.process == ProcessState::Absent || is_silent(node))
}

/// Returns whether every node of a host runs, according to its agent's fresh facts.
pub(crate) fn is_up(view: &View, cluster: &ClusterId, host: &HostId, now_ms: u64) -> bool {
    let facts = view.facts(host, cluster);
    let fresh = facts.filter(|it| now_ms.saturating_sub(it.at_ms) <= OBSERVER_SILENT_MS);
    let is_running = |node: &NodeFacts| matches!(node.process, ProcessState::Running(_));
    fresh.is_some_and(|it| !it.value.nodes.is_empty() && it.value.nodes.iter().all(is_running))
}

/// Counts the pending or running copies to nodes of other hosts. DolphinDB may have created them
/// while a host was down, and its manual does not say whether it drops them when the host is back.
pub(crate) fn copies_elsewhere(view: &View, cluster: &ClusterId, host: &HostId) -> u64 {
    let nodes = view.facts(host, cluster).into_iter().flat_map(|facts| &facts.value.nodes);
    let aliases: BTreeSet<&NodeAlias> = nodes.map(|node| &node.spec.alias).collect();
    let observed = view.clusters.get(cluster).and_then(|observed| observed.facts.as_ref());
    let copies = observed.into_iter().flat_map(|facts| &facts.value.copies_to);
    let remote_copies = copies.filter(|(node, _)| !aliases.contains(node));
    remote_copies.map(|(_, count)| *count).fold(0, u64::saturating_add)
}

/// Returns whether the other hosts are known to lack the disk space for a host's replicas:
/// DolphinDB would copy them until those volumes are full and their data nodes exit.
pub(crate) fn would_fill_others(
    state: &State,
    view: &View,
    cluster: &ClusterId,
    host: &HostId,
) -> bool {
    let volumes = |host: &HostId| {
        let volumes = view.facts(host, cluster).into_iter().flat_map(|facts| &facts.value.volumes);
        volumes.filter(|volume| volume.purpose == VolumePurpose::Data)
    };
    let used_bytes = volumes(host).map(|it| it.total_bytes.saturating_sub(it.free_bytes));
    let other_hosts = state.hosts_of(cluster).filter(|other| &other.host != host);
    let free_bytes =
        other_hosts.flat_map(|other| volumes(&other.host)).map(|volume| volume.free_bytes);
    used_bytes.fold(0, u64::saturating_add) > free_bytes.fold(0, u64::saturating_add)
}
