//! A cluster's health in words.

use std::collections::BTreeSet;

use grayfin_types::{
    ClusterId, NodeAlias,
    caveats::SkipReason,
    health::{ClusterHealth, HealthLevel},
    ids::NodeRole,
    text::quoted,
};

use crate::{
    advice::alarms::mute_hint,
    health::{
        self, Health, NodeState,
        clients::{ProbeState, ServingNode},
        facts::describe_cut_off,
    },
    state::{State, alarms::Mute},
    view::View,
};

/// The maximum number of nodes or hosts that are named.
const NAMED_MAX: usize = 6;

/// The maximum number of nodes whose faults are described.
const FAULTS_MAX: usize = 2;

pub fn summarize(state: &State, view: &View, cluster: &ClusterId, now_ms: u64) -> ClusterHealth {
    let health = health::of(state, view, cluster, now_ms);
    let mut notes = Vec::new();
    if health.level == HealthLevel::Degraded {
        notes.push("Stop nothing else: a second host that fails may stop the database.".to_owned());
    }

    notes.extend(mute_hints(state, cluster, &health));
    for (host, Mute { by, reason, .. }) in state.muted_hosts.get(cluster).into_iter().flatten() {
        notes.push(format!("`{by}` has muted {host}: {reason}", reason = quoted(reason)));
    }

    let alarm = !state.alarm_reasons(cluster).is_empty();
    ClusterHealth {
        cluster: cluster.clone(),
        level: health.level,
        text: health.describe(),
        alarm,
        notes,
        nodes: health.facts.nodes.len(),
        nodes_up: health.facts.nodes.values().filter(|it| it.state == NodeState::Up).count(),
        restarting: health.planned_restart().cloned(),
    }
}

/// Says how to mute each unrepaired or alarmed host that is down and not muted yet.
fn mute_hints(state: &State, cluster: &ClusterId, health: &Health<'_>) -> Vec<String> {
    // During a rollout, an unrepaired host is its business.
    let is_idle = state.active_rollout(cluster).is_none();
    let unrepaired =
        state.unrepaired_hosts().filter(|(it, _)| is_idle && *it == cluster).map(|(_, host)| host);
    let alarmed = state.alarms.get(cluster).into_iter().flat_map(|it| &it.hosts);
    let down = unrepaired
        .chain(alarmed)
        .filter(|it| !health.facts.is_up(it) && !state.is_muted(cluster, it));
    let hosts = BTreeSet::from_iter(down).into_iter().take(NAMED_MAX);
    hosts.map(|host| mute_hint(state, cluster, host)).collect()
}

/// Among equals, one with an alarm; then the first.
pub fn worst<'a>(
    state: &State,
    view: &View,
    clusters: impl IntoIterator<Item = &'a ClusterId>,
    now_ms: u64,
) -> Option<ClusterHealth> {
    let summaries = clusters.into_iter().map(|cluster| summarize(state, view, cluster, now_ms));
    summaries.min_by_key(|health| {
        (HealthLevel::WORST_FIRST.iter().position(|it| *it == health.level), !health.alarm)
    })
}

impl Health<'_> {
    pub(crate) fn describe(&self) -> String {
        let facts = &self.facts;
        let has_clients = |node: &NodeAlias| {
            self.clients.nodes.iter().any(|row| row.alias() == node && row.failure.is_some())
        };
        let down =
            facts.nodes.iter().filter(|(alias, it)| it.state.is_down() && !has_clients(alias));
        let down = down.map(|(alias, _)| alias.as_str());
        let silent = facts.hosts.keys().filter(|it| facts.is_silent(it)).map(|it| it.as_str());
        let unseen =
            facts.nodes.values().filter(|it| it.state == NodeState::Unseen).map(|it| it.machine());

        let mut sentences = vec![self.headline()];
        let has_no_symptom =
            self.symptom.is_none() && self.clients.urgent_faults().next().is_none();
        if facts.nodes.values().all(|it| it.state == NodeState::Up) && has_no_symptom {
            sentences.push("Every node is up.".to_owned());
        }
        sentences
            .extend(self.describe_faults(true).map(|faults| format!("Known already: {faults}.")));
        sentences.extend(list(down).map(|names| format!("Down: {names}.")));
        sentences.extend(facts.cut_off_hosts.iter().map(|host| describe_cut_off(host) + "."));
        sentences.extend(list(silent.chain(unseen)).map(|names| format!("No news of: {names}.")));

        let has_all_data_nodes =
            facts.with_role(NodeRole::DataNode).all(|it| it.state == NodeState::Up);
        if self.lacks_copies && has_all_data_nodes {
            sentences.push("Some chunks lack copies, or are being copied.".to_owned());
        } else if facts.chunks.is_none() && has_no_symptom {
            sentences.push("The replicas of the chunks are not scanned now.".to_owned());
        }
        if self.facts.is_probed && (has_no_symptom || self.planned_write_pause().is_some()) {
            sentences.extend(self.describe_gaps());
        }
        sentences.join(" ")
    }

    /// How nodes fail their clients: those that are excused, or the others.
    fn describe_faults(&self, are_excused: bool) -> Option<String> {
        let faults = Vec::from_iter(self.clients.nodes.iter().filter_map(|row| {
            let fault = row.failure.filter(|it| it.is_excused == are_excused)?.fault;
            Some(if are_excused { row.describe_all(fault) } else { row.describe(fault) })
        }));
        let omitted = faults.len().saturating_sub(FAULTS_MAX);
        let rest = (omitted > 0).then(|| format!("and {omitted} more like this"));
        let listed = faults.into_iter().take(FAULTS_MAX).chain(rest);
        listed.reduce(|first, second| [first, second].join("; "))
    }

    /// Says which probes have no result. Without test rows, the headline has said so.
    fn describe_gaps(&self) -> Option<String> {
        let writes = self.gap(|row| row.writes).filter(|_| self.facts.do_writes_work());
        match (self.gap(|row| Some(row.queries)), writes) {
            (Some(why), Some(_)) => Some(format!(
                "Queries and writes through each node are not checked: {why}.",
                why = why.describe()
            )),
            (Some(why), None) => {
                Some(format!("Queries are not checked: {why}.", why = why.describe()))
            }
            (None, Some(why)) => Some(format!(
                "Writes through each node are not checked: {why}.",
                why = why.describe()
            )),
            (None, None) => None,
        }
    }

    /// Why a node that is up has no result of this probe.
    fn gap(&self, probe: fn(&ServingNode<'_>) -> Option<ProbeState>) -> Option<SkipReason> {
        self.clients.up_nodes().filter_map(probe).find_map(|state| match state {
            ProbeState::NotChecked(why) => Some(why),
            ProbeState::Suspect => Some(SkipReason::Unconfirmed),
            ProbeState::Works
            | ProbeState::WorksAgain
            | ProbeState::Fails
            | ProbeState::Intermittent { .. }
            | ProbeState::FailedEarlier => None,
        })
    }

    fn headline(&self) -> String {
        let symptom = self.symptom.as_ref().map(|it| it.evidence.clone());
        match symptom.or_else(|| self.describe_faults(false)) {
            Some(why) if self.level == HealthLevel::Unknown => {
                format!("Whether the database serves is not known: {why}.")
            }
            Some(why) if let Some(host) = self.planned_write_pause() => {
                format!("Writes may pause while {host} restarts: {why}.")
            }
            Some(why) => format!("The database may be unavailable: {why}."),
            None if let Some(why) = &self.workload_failure => {
                format!("The database serves, but not everything works: {why}.")
            }
            None => {
                let proof = if self.facts.do_writes_work() {
                    "test writes continue"
                } else {
                    "its controllers have a leader (no test rows are being written)"
                };
                format!("The database serves: {proof}.")
            }
        }
    }
}

fn list<'a>(names: impl Iterator<Item = &'a str>) -> Option<String> {
    let names = Vec::from_iter(BTreeSet::from_iter(names));
    match names.split_at_checked(NAMED_MAX) {
        Some((listed, omitted @ [_, ..])) => Some(format!(
            "{names} and {more} more",
            names = listed.join(", "),
            more = omitted.len()
        )),
        Some(_) | None => (!names.is_empty()).then(|| names.join(", ")),
    }
}
