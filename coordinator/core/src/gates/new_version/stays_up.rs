//! The check that upgraded nodes stay up (S7).
//!
//! A process is compared with the one that was recorded, so an exit is seen however quickly the
//! node is started again, and however long nobody probed it. The record is part of the replicated
//! state.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    Code, HostId, NodeAlias, VolumePurpose,
    host::{HostFacts, NodeFacts, ProcessState, VolumeFacts},
    reason::Reason,
};

use crate::{
    advice::operator_actions::reprobe_remedy,
    gates::{Findings, GateInput, GateResult},
    state::{HostRun, WatchedProcesses},
};

/// A volume with less free space is full: a write that fails may leave a little.
const FULL_BELOW_BYTES: u64 = 1 << 20;

/// How an upgraded host's processes differ from those that are recorded.
#[derive(Debug, Default)]
pub(crate) struct ProcessChanges {
    /// The new record, if it differs.
    pub(crate) watched: Option<WatchedProcesses>,
    pub(crate) exits: BTreeMap<NodeAlias, Reason>,
    /// Those of them that were clean shutdowns.
    pub(crate) clean_exits: BTreeSet<NodeAlias>,
    /// Those of them that have met a full volume.
    pub(crate) on_full_volume: BTreeSet<NodeAlias>,
    /// Why some processes cannot be compared now.
    unknown: Vec<Reason>,
}

/// No upgraded node has exited or hangs, and no upgraded host's executable was replaced.
pub(in crate::gates) fn stays_up(input: &GateInput<'_>) -> GateResult {
    let mut findings = Findings::default();
    for why in input.rollout.iter().flat_map(|rollout| rollout.exits.values()) {
        findings.block(why.clone());
    }
    for (_, changes) in process_changes(input) {
        changes.exits.into_values().for_each(|why| findings.block(why));
        changes.unknown.into_iter().for_each(|why| findings.wait(why));
    }
    crate::gates::failures::repair::hung_upgraded_nodes(input)
        .into_iter()
        .for_each(|why| findings.wait(why));
    replaced_executables(input).for_each(|why| findings.block(why));
    Ok(findings)
}

/// An upgraded host whose executable was replaced would not come up as it runs now.
pub(crate) fn replaced_executables(input: &GateInput<'_>) -> impl Iterator<Item = Reason> {
    let hosts = input.rollout.into_iter().flat_map(|it| it.upgraded_hosts().map(|run| &run.host));
    let is_replaced = |host| input.host_facts(host).is_ok_and(HostFacts::has_replaced_software);
    hosts.filter(move |host| is_replaced(host)).map(|host| {
        let commands = crate::gates::software::same_software::upgrade_commands(input, host);
        let remedy = format!(
            "keep whoever replaced it from doing so again; to install it once more, without an \
             undo: {commands}"
        );
        Reason::new(
            Code::ExecutableReplaced,
            host.as_str(),
            Code::ExecutableReplaced.title(),
            remedy,
        )
    })
}

/// Compares the processes of every upgraded host that is not declared dead.
pub(crate) fn process_changes<'a>(
    input: &GateInput<'a>,
) -> impl Iterator<Item = (&'a HostId, ProcessChanges)> {
    let is_alive = |host| input.state.hosts.get(host).is_some_and(|it| it.declared_dead.is_none());
    let runs = input.rollout.into_iter().flat_map(crate::state::Rollout::upgraded_hosts);
    runs.filter(move |run| is_alive(&run.host)).map(|run| {
        let changes = compare_host(input, run).unwrap_or_else(|why| ProcessChanges {
            unknown: run.watched.iter().map(|_| why.clone()).collect(),
            ..ProcessChanges::default()
        });
        (&run.host, changes)
    })
}

/// Compares a host's processes with the recorded ones. Returns the exits, and any new set of
/// processes to record. After a reboot, the new processes are recorded and no exit is reported.
fn compare_host(input: &GateInput<'_>, run: &HostRun) -> Result<ProcessChanges, Reason> {
    let host = &run.host;
    let facts = input.host_facts(&run.host)?;
    let position = facts.agent_status.ledger_position;
    let mut running = facts.running_processes();
    // Older facts may still show the processes from before the restart. They would be recorded, or
    // taken for exits.
    let are_facts_outdated = position < min_ledger_position(input, run);
    if are_facts_outdated && run.watched.as_ref().is_none_or(|it| it.processes != running) {
        let evidence = "waiting for news from its host agent";
        return Err(Reason::new(
            Code::FactUnknown,
            host.as_str(),
            evidence,
            reprobe_remedy(Some(host)),
        ));
    }

    let mut changes = ProcessChanges::default();
    let Some(recorded) = run.watched.as_ref().filter(|it| it.processes.boot_id == facts.boot_id)
    else {
        // While a machine boots, a node may need several attempts to start.
        let accepted = input.accepted_down();
        let has_started = |node: &NodeFacts| {
            running.nodes.contains_key(&node.spec.alias) || accepted.contains(&node.spec.alias)
        };
        if !facts.nodes.is_empty() && facts.nodes.iter().all(has_started) {
            changes.watched = Some(WatchedProcesses { processes: running, position });
        }
        return Ok(changes);
    };

    for (alias, key) in &recorded.processes.nodes {
        if running.nodes.get(alias) == Some(key) {
            continue;
        }
        let is_clean = facts
            .nodes
            .iter()
            .filter(|node| node.spec.alias == *alias)
            .flat_map(|node| &node.clean_exit)
            .any(|process| process.key(&facts.boot_id) == *key);
        match find_exit(input, host, facts, alias, is_clean) {
            Ok(exit) => {
                changes.exits.insert(alias.clone(), exit);
                changes.clean_exits.extend(is_clean.then(|| alias.clone()));
                changes.on_full_volume.extend(has_full_volume(facts, alias).then(|| alias.clone()));
            }
            Err(why) => {
                changes.unknown.push(why);
                // Keep the recorded process until it is known whether it has exited.
                running.nodes.insert(alias.clone(), key.clone());
            }
        }
    }

    if running != recorded.processes {
        changes.watched = Some(WatchedProcesses { processes: running, position });
    }
    Ok(changes)
}

/// The ledger position below which a host's facts are older than its recorded processes. The lower
/// of two positions counts, because a replaced ledger counts from the start again.
fn min_ledger_position(input: &GateInput<'_>, run: &HostRun) -> u64 {
    let committed = input.state.hosts.get(&run.host).map_or(0, |it| it.committed_position);
    run.watched.as_ref().map_or(committed, |watched| watched.position.min(committed))
}

/// Whether a node has run out of disk space. Its log knows that even if space was freed since.
pub(crate) fn has_full_volume(facts: &HostFacts, alias: &NodeAlias) -> bool {
    let is_full = |volume: &VolumeFacts| {
        matches!(volume.purpose, VolumePurpose::Data | VolumePurpose::Installation)
            && volume.free_bytes < FULL_BELOW_BYTES
    };
    let mut nodes = facts.nodes.iter().filter(|node| node.spec.alias == *alias);
    facts.volumes.iter().any(is_full)
        || nodes.any(|node| node.last_words.contains("No space left on device"))
}

/// Describes the exit of a node whose recorded process is not seen, or why it is not known to have
/// exited.
fn find_exit(
    input: &GateInput<'_>,
    host: &HostId,
    facts: &HostFacts,
    alias: &NodeAlias,
    is_clean: bool,
) -> Result<Reason, Reason> {
    let unknown = |why: &str| {
        GateInput::unknown_host_fact(host, &format!("whether `{alias}` was restarted"), why)
    };
    let node = facts.nodes.iter().find(|node| node.spec.alias == *alias);
    let node = node.ok_or_else(|| unknown("its host agent does not name it any more"))?;

    let role = node.spec.role;
    let mut evidence = match &node.process {
        ProcessState::Unknown(why) => return Err(unknown(why)),
        ProcessState::Absent if !facts.other_tools.is_empty() => {
            return Err(unknown(
                "it has no process, and another tool may be rebooting its machine",
            ));
        }
        ProcessState::Absent if !input.kind.is_upgrade() => {
            format!("this {role} has exited after the restart of {host}")
        }
        ProcessState::Running(_) if !input.kind.is_upgrade() => {
            format!("this {role} has exited after the restart of {host}, and was started again")
        }
        ProcessState::Absent => format!("this {role} has exited after the upgrade of {host}"),
        ProcessState::Running(_) => {
            format!("this {role} has exited after the upgrade of {host}, and was started again")
        }
    };

    if has_full_volume(facts, alias) {
        evidence = format!("{evidence}; a volume of its host is full");
    }
    if is_clean {
        evidence = format!("{evidence}; its log shows a clean shutdown");
    } else if !node.last_words.is_empty() {
        evidence = format!("{evidence}; {}", node.last_words);
    }
    let remedy = format!(
        "see its log on {host}. No further host is stopped: the rollout halts when the present \
         one is up"
    );
    Ok(Reason::new(Code::NodeExited, alias.as_str(), evidence, remedy))
}
