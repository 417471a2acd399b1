//! The notes of a plan: which settings change, and what users notice while a host is down, even
//! though every check passes. Nobody should find that out from a client that has stopped.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    Code, HostId,
    cluster::ClusterFacts,
    host::PendingSetting,
    ids::NodeRole,
    plan::Plan,
    reason::Observed,
    text::{join_names, pluralize},
};

use crate::{
    advice::{caveats::replaced_edits, windows::inverted_calendar_warning},
    gates::{
        GateInput,
        evidence::{feeds, subscriptions},
        failures::{other_cluster_notes, repair, rollback_note},
        new_version::serving,
        software::{edited_files, licence},
        workload::{memory, pipelines, row_loss, scheduled_jobs},
    },
    plan::{overrides, rollback},
};

const CLIENTS: &str =
    "clients without `highAvailability` fail while the host of their node is down";

/// The vendor's page on zones lists these operations: they need all replicas, or all data nodes.
const ZONES: &str = "while a host is down, a cluster with zones refuses dropDatabase, dropTable, \
                     renameTable, truncate, dropPartition without forceDelete, dropColumn and \
                     replaceColumn";

/// How many changed settings are listed; the rest are counted.
const SETTINGS_MAX: usize = 30;

pub(super) struct Notes {
    pub(super) all: Vec<String>,
    /// See `Preflight::routine_notes`.
    pub(super) routine: Vec<String>,
}

/// Describes what changes and the impact on users, one sentence per item.
pub(super) fn describe(input: &GateInput<'_>, plan: Option<&Plan>) -> Notes {
    let mut routine = Vec::new();
    let mut mark_routine = |note: Option<String>| note.inspect(|it| routine.push(it.clone()));

    let failed_hosts = input.state.failed_hosts(input.cluster);
    let mut notes: Vec<String> = failed_hosts.map(crate::state::FailedHost::describe).collect();
    let hung = repair::hung_failed_nodes(input).into_iter();
    notes.extend(hung.map(|why| format!("{}: {}; {}", why.subject, why.evidence, why.remedy)));
    notes.extend(other_cluster_notes(input));
    notes.extend(rollback_note(input));
    notes.extend(inverted_calendar_warning(&input.state.fleet, input.cluster));

    notes.extend(rollback::warnings(input));
    let lost_edits = plan.into_iter().flat_map(|it| replaced_edits(input.state, it));
    notes.extend(lost_edits.map(|it| it.describe()));
    notes.extend(plan.and_then(no_undo_note));
    notes.extend(plan.and_then(mixed_note));
    notes.extend(plan.and_then(soak_note));
    notes.extend(serving::failing_before_note(input));
    notes.extend(plan.into_iter().flat_map(overrides::coverage_notes));

    let edits = plan.and_then(|it| it.edits.as_ref()).filter(|it| !it.hosts.is_empty());
    notes.extend(edits.and_then(|it| edited_files::note(input, it)).map(|it| it.text));
    notes.extend(setting_notes(input));
    if let Some(plan) = plan.filter(|it| it.kind().controls_nodes()) {
        notes.extend(licence::expiry_note(input));
        notes.extend(row_loss::accepted_note(input));
        notes.extend(mark_routine(row_loss::idle_note(input)));
        notes.extend(memory::short_jobs_note(input, plan));
        notes.extend(mark_routine(memory::plan_note(input, plan)));
        notes.extend(scheduled_jobs::plan_notes(input, plan));
        notes.extend(mark_routine(feeds::plan_note(input)));
        notes.extend(subscriptions::unjudged_note(input, input.hosts));
        for kind in [pipelines::Kind::Replication, pipelines::Kind::Graphs] {
            notes.extend(pipelines::plan_notes(input, kind).into_iter().map(|it| it.text));
        }
    }

    notes.push(CLIENTS.to_owned());
    notes.extend(tied_unit_notes(input));
    if let Ok(facts) = input.cluster_facts() {
        notes.extend((!facts.zones.is_empty()).then(|| ZONES.to_owned()));
        notes.extend(compute_group_notes(input));
        notes.extend(raft_progress_notes(facts));
    }
    notes.extend(plan.into_iter().flat_map(|plan| rollback::outlook(input, plan)));
    Notes { all: notes, routine }
}

pub(super) fn no_undo_note(plan: &Plan) -> Option<String> {
    let hosts = join_names(plan.hosts_without_undo());
    (!hosts.is_empty()).then(|| {
        format!(
            "there is no undo on `{hosts}`: once a node is stopped there, the host only goes \
             forward"
        )
    })
}

fn mixed_note(plan: &Plan) -> Option<String> {
    plan.is_mixed_restart().then(|| {
        let restarted = plan.hosts.iter().filter(|it| !it.already_done);
        let versions: Vec<String> =
            restarted.map(|it| format!("{} ({})", it.host, plan.target_of(&it.host))).collect();
        format!(
            "the cluster runs different versions, and each host keeps its own: {}",
            versions.join(", ")
        )
    })
}

fn soak_note(plan: &Plan) -> Option<String> {
    let hosts: Vec<&str> = plan.soak_first.iter().map(HostId::as_str).collect();
    plan.soak_first.first().map(|first| {
        format!(
            "`{}` must pass a soak with {} before any host is stopped",
            hosts.join(", "),
            plan.target_of(first)
        )
    })
}

/// Units that systemd stops together with nodes; hosts with the same ones share a sentence.
fn tied_unit_notes(input: &GateInput<'_>) -> Vec<String> {
    let mut hosts_by_units: BTreeMap<Vec<&str>, Vec<&str>> = BTreeMap::new();
    for host in input.hosts {
        let notes = input.host_facts(host).into_iter().flat_map(|facts| &facts.notes);
        let tied = notes.filter(|note| note.code == Code::UnitsStopToo);
        hosts_by_units
            .entry(tied.map(|note| note.subject.as_str()).collect())
            .or_default()
            .push(host.as_str());
    }

    let describe_units = |(units, hosts): (Vec<&str>, Vec<&str>)| {
        format!(
            "systemd stops {} together with the nodes of {}; Grayfin starts them again when the \
             nodes are ready",
            units.join(", "),
            hosts.join(", ")
        )
    };
    hosts_by_units.into_iter().filter(|(units, _)| !units.is_empty()).map(describe_units).collect()
}

/// Compute groups whose nodes are all on one host. A query runs on the nodes of one group, and
/// users may be bound to it.
fn compute_group_notes(input: &GateInput<'_>) -> Vec<String> {
    let owners = input.node_owners();
    let mut groups: BTreeMap<&str, BTreeSet<Option<&HostId>>> = BTreeMap::new();
    for node in input.nodes().unwrap_or_default() {
        let role = node.spec.role;
        let group = node.spec.compute_group.as_str();
        if role == NodeRole::ComputeNode && !group.is_empty() {
            groups.entry(group).or_default().insert(owners.get(&node.spec.alias));
        }
    }

    let notes = groups.into_iter().filter_map(|(group, hosts)| match hosts.first() {
        Some(Some(host)) if hosts.len() == 1 && input.hosts.contains(host) => Some(format!(
            "all nodes of compute group `{group}` are on {host}: whoever uses this group waits \
             while {host} is down"
        )),
        Some(_) | None => None,
    });
    notes.collect()
}

/// Raft groups for which it cannot be observed whether a member has caught up after its restart.
fn raft_progress_notes(facts: &ClusterFacts) -> Vec<String> {
    let mut groups_by_reason: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for group in &facts.group_progress {
        if let Observed::Unknown(why) = &group.behind {
            groups_by_reason.entry(why).or_default().push(format!("{} {}", group.kind, group.id));
        }
    }

    let describe_groups = |(why, groups): (&str, Vec<String>)| {
        format!(
            "whether members of the Raft groups {} have caught up after a restart is not seen \
             ({why}): `--pause-after each` lets you look before the next host",
            groups.join(", ")
        )
    };
    groups_by_reason.into_iter().map(describe_groups).collect()
}

/// How many changes a restart's plan keeps for the report, over all nodes.
const CHANGES_MAX: usize = 500;

pub(super) fn changed_settings(input: &GateInput<'_>) -> Vec<PendingSetting> {
    let pending = input
        .hosts
        .iter()
        .filter(|_| input.kind.is_restart())
        .flat_map(|host| input.pending_settings(host));
    pending.filter(|it| it.caveat.is_none()).take(CHANGES_MAX).cloned().collect()
}

/// What takes effect at the next start; nodes with the same change share a sentence.
fn setting_notes(input: &GateInput<'_>) -> Vec<String> {
    let mut changes: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    let mut unknown: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    let mut uncompared: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    let mut compared_hosts = 0_usize;
    for host in input.hosts {
        let facts = input.host_facts(host).ok();
        for node in facts.into_iter().flat_map(|facts| &facts.uncompared_nodes) {
            uncompared.entry(&node.why).or_default().push(node.node.as_str());
        }
        match facts.and_then(|facts| facts.pending_settings.as_ref()) {
            Some(Observed::Known(settings)) => {
                compared_hosts = compared_hosts.saturating_add(1);
                for setting in settings {
                    changes.entry(setting.describe()).or_default().push(setting.node.as_str());
                }
            }
            Some(Observed::Unknown(why)) => unknown.entry(why).or_default().push(host.as_str()),
            None => {}
        }
    }

    let mut notes = describe_setting_changes(&changes);
    notes.extend(unknown.into_iter().map(|(why, hosts)| {
        format!("which settings change on {} is unknown: {why}", hosts.join(", "))
    }));
    notes.extend(uncompared.into_iter().map(|(why, nodes)| {
        let nodes = nodes.join(", ");
        format!("the settings of `{nodes}` are not compared: {why}")
    }));

    if input.kind.is_restart() && notes.is_empty() && compared_hosts == input.hosts.len() {
        notes.push("no configured setting differs from its running value".to_owned());
    }
    if input.kind.is_restart() && input.controllers().is_ok_and(|it| it.len() > 1) {
        notes.extend(ignored_settings_note(input));
    }
    notes
}

/// With HA the controllers read the file only at the cluster's very first start.
fn ignored_settings_note(input: &GateInput<'_>) -> Option<String> {
    let facts = input.hosts.iter().filter_map(|host| input.host_facts(host).ok());
    let keys = BTreeSet::from_iter(facts.flat_map(|it| &it.ignored_settings));
    let keys = join_names(keys.into_iter().take(SETTINGS_MAX));
    (!keys.is_empty()).then(|| {
        format!(
            "`{keys}` in the file cluster.cfg has no effect: in an HA cluster, Raft holds the \
             settings of data and compute nodes. Change them on the controller's web page"
        )
    })
}

/// The settings that a restart changes.
pub(crate) fn changed_setting_notes(plan: &Plan) -> Vec<String> {
    let mut changes: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for setting in &plan.changed_settings {
        changes.entry(setting.describe()).or_default().push(setting.node.as_str());
    }
    describe_setting_changes(&changes)
}

/// One sentence for each change and its nodes, up to `SETTINGS_MAX`. The rest is only counted.
fn describe_setting_changes(changes: &BTreeMap<String, Vec<&str>>) -> Vec<String> {
    let describe_change = |(change, nodes): (&String, &Vec<&str>)| match nodes.len() {
        ..=4 => format!("{}: {change}", nodes.join(", ")),
        count => format!("{}: {change}", pluralize(count, "node")),
    };
    let mut notes: Vec<String> = changes.iter().take(SETTINGS_MAX).map(describe_change).collect();
    let omitted = changes.len().saturating_sub(SETTINGS_MAX);
    if omitted > 0 {
        notes.push(format!("{omitted} more settings change"));
    }
    notes
}
