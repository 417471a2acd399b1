//! Observes upgrades that may prove that two versions work side by side ([`crate::gates::proofs`]).
//!
//! A process that is still the same after a day has not restarted, however long its host agent was disconnected.

use std::collections::BTreeMap;

use grayfin_types::{
    ClusterId, HostId,
    host::{HostFacts, ProcessState, Processes},
    rule::check_rule,
};

use crate::{
    gates::{is_target, proofs::WATCHED_MS},
    state::{
        Enrolment, Rollout, State, Trial, TrialStage,
        commands::Cmd,
        proofs::{TrialFact, TrialObservation},
    },
    view::{OBSERVER_SILENT_MS, Timestamped, View},
};

/// Side-by-side time is recorded in increments of this size.
const SIDE_BY_SIDE_PART_MS: u64 = 60 * 1_000;

/// The day of watching afterwards is recorded in increments of this size; a leader that dies loses at most one.
const WATCHED_PART_MS: u64 = 10 * 60 * 1_000;

impl View {
    /// Tracks since when time counts for each trial: since the last increment was recorded and, while its rollout is in
    /// progress, only as long as both versions run.
    pub(crate) fn track_trials(&mut self, state: &State, now_ms: u64) {
        let mut known = BTreeMap::new();
        for (cluster, trial) in state.proofs.trials.iter().filter(|(_, trial)| trial.is_open()) {
            let counts = trial.stage == TrialStage::Watched
                || is_side_by_side(state, self, cluster, trial, now_ms);
            let value = (trial.side_by_side_ms, trial.watched_ms, counts);
            let before = self.trials.remove(&trial.rollout).filter(|seen| seen.value == value);
            let seen = before.unwrap_or(Timestamped { at_ms: now_ms, value });
            known.insert(trial.rollout.clone(), seen);
        }
        self.trials = known;
    }
}

/// Whether nodes of both versions run.
fn is_side_by_side(
    state: &State,
    view: &View,
    cluster: &ClusterId,
    trial: &Trial,
    now_ms: u64,
) -> bool {
    let hosts = state.hosts_of(cluster).filter_map(|host| view.facts(&host.host, cluster));
    let fresh = hosts.filter(|seen| now_ms.saturating_sub(seen.at_ms) < OBSERVER_SILENT_MS);
    let (mut old, mut new) = (false, false);
    for node in fresh.flat_map(|seen| &seen.value.nodes) {
        if let (ProcessState::Running(_), Some(version)) = (&node.process, node.version.known()) {
            old |= is_target(version, &trial.pair.from);
            new |= is_target(version, &trial.pair.to);
        }
    }
    old && new
}

/// The commands that record new observations of every trial.
pub(super) fn drive(state: &State, view: &View, now_ms: u64) -> Vec<Cmd> {
    let trials = state.proofs.trials.iter();
    let said = trials.filter_map(|(cluster, trial)| {
        let counts = view.trials.get(&trial.rollout)?;
        let fact = match trial.stage {
            TrialStage::Upgrading => side_by_side_fact(view, cluster, counts, now_ms),
            TrialStage::Watched => watched_fact(state, view, cluster, trial, counts.at_ms, now_ms),
            TrialStage::Void { .. } => None,
        };
        Some(Cmd::Trial(TrialObservation { rollout: trial.rollout.clone(), fact: fact? }))
    });
    said.collect()
}

fn side_by_side_fact(
    view: &View,
    cluster: &ClusterId,
    counts: &Timestamped<(u64, u64, bool)>,
    now_ms: u64,
) -> Option<TrialFact> {
    let ms = now_ms.saturating_sub(counts.at_ms);
    let (_, _, both) = counts.value;
    let facts = view.clusters.get(cluster).and_then(|it| it.facts.as_ref());
    let uses = facts.and_then(|seen| seen.value.uses.known()).cloned();
    (both && ms >= SIDE_BY_SIDE_PART_MS).then_some(TrialFact::SideBySide { ms, uses })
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

fn watched_fact(
    state: &State,
    view: &View,
    cluster: &ClusterId,
    trial: &Trial,
    since_ms: u64,
    now_ms: u64,
) -> Option<TrialFact> {
    let (mut rebooted, mut all_same) = (BTreeMap::new(), true);
    for (host, before) in &trial.processes {
        let belongs = |it: &Enrolment| it.gone.is_none() && it.clusters.contains(cluster);
        if !state.hosts.get(host).is_some_and(belongs) {
            return Some(TrialFact::Void { why: format!("{host} left the cluster") });
        }
        let seen = view.facts(host, cluster);
        match seen.map_or(WatchedNodes::Unseen, |seen| compare_processes(host, before, &seen.value))
        {
            WatchedNodes::Same => all_same &= seen.is_some_and(|seen| seen.at_ms > since_ms),
            WatchedNodes::Unseen => all_same = false,
            WatchedNodes::Rebooted(now) => drop(rebooted.insert(host.clone(), now)),
            WatchedNodes::Restarted(why) => return Some(TrialFact::Void { why }),
        }
    }
    if !rebooted.is_empty() {
        return Some(TrialFact::Run { processes: rebooted });
    }
    if trial.watched_ms >= WATCHED_MS {
        return all_same.then_some(TrialFact::Same);
    }
    let ms = now_ms.saturating_sub(since_ms);
    let part_ms = WATCHED_PART_MS.min(WATCHED_MS.saturating_sub(trial.watched_ms));
    (ms >= part_ms).then_some(TrialFact::Watched { ms })
}

fn compare_processes(host: &HostId, before: &Processes, facts: &HostFacts) -> WatchedNodes {
    if facts.boot_id != before.boot_id {
        return running_processes(facts).map_or(WatchedNodes::Unseen, WatchedNodes::Rebooted);
    }
    let mut same = true;
    for (alias, process) in &before.nodes {
        let node = facts.nodes.iter().find(|node| node.spec.alias == *alias);
        let how = match node.map(|node| &node.process) {
            Some(ProcessState::Running(id)) => {
                let is_same = id.key(&facts.boot_id) == *process;
                if check_rule("restart-ends-proof", is_same) {
                    continue;
                }
                "restarted unexpectedly"
            }
            Some(ProcessState::Unknown(_)) => {
                same = false;
                continue;
            }
            Some(ProcessState::Absent) => "exited on its own",
            None => "was taken out of the cluster",
        };
        return WatchedNodes::Restarted(format!("`{alias}` on {host} {how}"));
    }
    if same { WatchedNodes::Same } else { WatchedNodes::Unseen }
}

/// Returns the processes of a host's nodes if all run.
fn running_processes(facts: &HostFacts) -> Option<Processes> {
    Some(facts.running_processes()).filter(|it| it.nodes.len() == facts.nodes.len())
}

/// The command that records the processes of a rollout's hosts at its end, if the rollout is an open trial.
pub(super) fn final_observation(state: &State, view: &View, rollout: &Rollout) -> Option<Cmd> {
    let trial = state.proofs.trials.get(&rollout.cluster)?;
    if trial.rollout != rollout.id || !trial.is_open() {
        return None;
    }
    let hosts = rollout.hosts.iter().filter_map(|run| {
        let seen = view.facts(&run.host, &rollout.cluster)?;
        Some((run.host.clone(), running_processes(&seen.value)?))
    });
    let fact = TrialFact::Run { processes: hosts.collect() };
    Some(Cmd::Trial(TrialObservation { rollout: rollout.id.clone(), fact }))
}
