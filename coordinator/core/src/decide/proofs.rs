//! Observes upgrades that may prove that two versions work side by side
//! ([`crate::gates::software::proofs`]).
//!
//! A process that is still the same after a day has not restarted, however long its host agent was
//! disconnected.

use std::collections::BTreeMap;

use grayfin_types::{
    ClusterId, HostId,
    host::{HostFacts, ProcessState, Processes},
    rule::check_rule,
};

use crate::{
    gates::{is_target, software::proofs::WATCHED_MS},
    state::{
        ProofCandidate, ProofStage, Registration, Rollout, State,
        commands::Cmd,
        proofs::{ProofFact, ProofObservation},
    },
    view::{OBSERVER_SILENT_MS, Timestamped, View},
};

/// Side-by-side time is recorded in increments of this size.
const SIDE_BY_SIDE_INCREMENT_MS: u64 = 60 * 1_000;

/// The day of watching afterwards is recorded in increments of this size; a leader that dies loses
/// at most one.
const WATCHED_INCREMENT_MS: u64 = 10 * 60 * 1_000;

impl View {
    /// Tracks since when time counts for each candidate: since the last increment was recorded and,
    /// while its rollout is in progress, only as long as both versions run.
    pub(crate) fn track_candidates(&mut self, state: &State, now_ms: u64) {
        let mut timers = BTreeMap::new();
        for (cluster, candidate) in
            state.proofs.candidates.iter().filter(|(_, candidate)| candidate.is_open())
        {
            let is_counting = candidate.stage == ProofStage::Watched
                || is_side_by_side(state, self, cluster, candidate, now_ms);
            let value = (candidate.side_by_side_ms, candidate.watched_ms, is_counting);
            let previous =
                self.trials.remove(&candidate.rollout).filter(|timer| timer.value == value);
            let timer = previous.unwrap_or(Timestamped { at_ms: now_ms, value });
            timers.insert(candidate.rollout.clone(), timer);
        }
        self.trials = timers;
    }
}

/// Whether nodes of both versions run.
fn is_side_by_side(
    state: &State,
    view: &View,
    cluster: &ClusterId,
    candidate: &ProofCandidate,
    now_ms: u64,
) -> bool {
    let host_facts = state.hosts_of(cluster).filter_map(|host| view.facts(&host.host, cluster));
    let fresh = host_facts.filter(|facts| now_ms.saturating_sub(facts.at_ms) < OBSERVER_SILENT_MS);
    let (mut runs_old, mut runs_new) = (false, false);
    for node in fresh.flat_map(|facts| &facts.value.nodes) {
        if let (ProcessState::Running(_), Some(version)) = (&node.process, node.version.known()) {
            runs_old |= is_target(version, &candidate.pair.from);
            runs_new |= is_target(version, &candidate.pair.to);
        }
    }
    runs_old && runs_new
}

/// The commands that record new observations of every candidate.
pub(super) fn drive(state: &State, view: &View, now_ms: u64) -> Vec<Cmd> {
    let trials = state.proofs.candidates.iter();
    let commands = trials.filter_map(|(cluster, candidate)| {
        let timer = view.trials.get(&candidate.rollout)?;
        let fact = match candidate.stage {
            ProofStage::Upgrading => side_by_side_fact(view, cluster, timer, now_ms),
            ProofStage::Watched => {
                watched_fact(state, view, cluster, candidate, timer.at_ms, now_ms)
            }
            ProofStage::Void { .. } => None,
        };
        Some(Cmd::Proof(ProofObservation { rollout: candidate.rollout.clone(), fact: fact? }))
    });
    commands.collect()
}

fn side_by_side_fact(
    view: &View,
    cluster: &ClusterId,
    timer: &Timestamped<(u64, u64, bool)>,
    now_ms: u64,
) -> Option<ProofFact> {
    let ms = now_ms.saturating_sub(timer.at_ms);
    let (_, _, runs_both) = timer.value;
    let facts = view.clusters.get(cluster).and_then(|it| it.facts.as_ref());
    let uses = facts.and_then(|it| it.value.uses.known()).cloned();
    (runs_both && ms >= SIDE_BY_SIDE_INCREMENT_MS).then_some(ProofFact::SideBySide { ms, uses })
}

/// Whether a watched host's nodes still have the same processes.
enum WatchedNodes {
    /// Every process is unchanged.
    Same,
    /// Some process's state is unknown.
    Unseen,
    /// The machine was rebooted, and these processes run now.
    Rebooted(Processes),
    /// A process exited or was restarted without a reboot.
    Restarted(String),
}

/// Compares a candidate's recorded processes with the running ones, and returns what to record, if
/// anything. The time from `since_ms` on is not yet counted as watched.
fn watched_fact(
    state: &State,
    view: &View,
    cluster: &ClusterId,
    candidate: &ProofCandidate,
    since_ms: u64,
    now_ms: u64,
) -> Option<ProofFact> {
    let mut rebooted = BTreeMap::new();
    let mut all_same = true;
    for (host, recorded) in &candidate.processes {
        let is_member =
            |it: &Registration| it.declared_dead.is_none() && it.clusters.contains(cluster);
        if !state.hosts.get(host).is_some_and(is_member) {
            return Some(ProofFact::Void { why: format!("{host} left the cluster") });
        }
        let facts = view.facts(host, cluster);
        let comparison = facts
            .map_or(WatchedNodes::Unseen, |facts| compare_processes(host, recorded, &facts.value));
        match comparison {
            // Older facts would miss a restart at the end of the watched time.
            WatchedNodes::Same => all_same &= facts.is_some_and(|facts| facts.at_ms > since_ms),
            WatchedNodes::Unseen => all_same = false,
            WatchedNodes::Rebooted(processes) => {
                rebooted.insert(host.clone(), processes);
            }
            WatchedNodes::Restarted(why) => return Some(ProofFact::Void { why }),
        }
    }

    if !rebooted.is_empty() {
        return Some(ProofFact::Run { processes: rebooted });
    }
    if candidate.watched_ms >= WATCHED_MS {
        return all_same.then_some(ProofFact::Same);
    }

    let ms = now_ms.saturating_sub(since_ms);
    let increment_ms = WATCHED_INCREMENT_MS.min(WATCHED_MS.saturating_sub(candidate.watched_ms));
    (ms >= increment_ms).then_some(ProofFact::Watched { ms })
}

fn compare_processes(host: &HostId, recorded: &Processes, facts: &HostFacts) -> WatchedNodes {
    if facts.boot_id != recorded.boot_id {
        return running_processes(facts).map_or(WatchedNodes::Unseen, WatchedNodes::Rebooted);
    }

    let mut all_same = true;
    for (alias, process) in &recorded.nodes {
        let node = facts.nodes.iter().find(|node| node.spec.alias == *alias);
        let change = match node.map(|node| &node.process) {
            Some(ProcessState::Running(id)) => {
                let is_same = id.key(&facts.boot_id) == *process;
                if check_rule("restart-ends-proof", is_same) {
                    continue;
                }
                "restarted unexpectedly"
            }
            Some(ProcessState::Unknown(_)) => {
                all_same = false;
                continue;
            }
            Some(ProcessState::Absent) => "exited on its own",
            None => "was taken out of the cluster",
        };
        return WatchedNodes::Restarted(format!("`{alias}` on {host} {change}"));
    }
    if all_same { WatchedNodes::Same } else { WatchedNodes::Unseen }
}

/// Returns the processes of a host's nodes if all run.
fn running_processes(facts: &HostFacts) -> Option<Processes> {
    Some(facts.running_processes()).filter(|it| it.nodes.len() == facts.nodes.len())
}

/// The command that records the processes of a rollout's hosts at its end, if the rollout is an
/// open candidate.
pub(super) fn final_observation(state: &State, view: &View, rollout: &Rollout) -> Option<Cmd> {
    let candidate = state.proofs.candidates.get(&rollout.cluster)?;
    if candidate.rollout != rollout.id || !candidate.is_open() {
        return None;
    }
    let hosts = rollout.hosts.iter().filter_map(|run| {
        let facts = view.facts(&run.host, &rollout.cluster)?;
        Some((run.host.clone(), running_processes(&facts.value)?))
    });
    let fact = ProofFact::Run { processes: hosts.collect() };
    Some(Cmd::Proof(ProofObservation { rollout: rollout.id.clone(), fact }))
}
