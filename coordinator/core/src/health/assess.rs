//! The health function. The first level that matches counts: outage, unknown, degraded, serves.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    ChunkState, Code, HostId, NodeAlias,
    health::HealthLevel,
    ids::NodeRole,
    reason::{Observed, Reason},
};

use crate::{
    gates::evidence::EvidenceState,
    health::{
        clients::{ClientFault, ClientTable, ProbeState},
        facts::{HealthFacts, NodeState, ObservedNode},
    },
};

/// Why the database may not serve.
#[derive(Debug, Clone)]
pub(crate) struct Symptom {
    pub(crate) subject: &'static str,
    pub(crate) evidence: String,
    /// It follows from the nodes that are down: no election or reconnect ends it.
    pub(crate) is_lasting: bool,
    /// A healthy restart of a host may cause it for some seconds.
    is_write_pause: bool,
    pub(crate) remedy: &'static str,
}

impl Symptom {
    fn lasting(subject: &'static str, evidence: impl Into<String>) -> Self {
        let remedy = "call whoever is responsible for DolphinDB now; `grayfin hosts` shows which \
                      nodes are down";
        Self { subject, evidence: evidence.into(), is_lasting: true, is_write_pause: false, remedy }
    }

    fn maybe_transient(subject: &'static str, evidence: impl Into<String>) -> Self {
        Self { is_lasting: false, ..Self::lasting(subject, evidence) }
    }

    fn write_pause(subject: &'static str, evidence: impl Into<String>) -> Self {
        Self { is_write_pause: true, ..Self::maybe_transient(subject, evidence) }
    }
}

#[derive(Debug)]
pub(crate) struct Health<'a> {
    pub(crate) level: HealthLevel,
    /// Set for an outage, and for unknown health.
    pub(crate) symptom: Option<Symptom>,
    pub(crate) clients: ClientTable<'a>,
    /// Anything else that worked before, and is urgent: a subscription, an engine, a script.
    pub(crate) workload_failure: Option<String>,
    /// Chunks are being recovered, or have fewer copies than the baseline.
    pub(super) lacks_copies: bool,
    pub(crate) facts: HealthFacts<'a>,
}

/// The subject of what only the canary shows.
const CANARY: &str = "canary";

impl<'a> Health<'a> {
    /// Whether writes pause during Grayfin's restart of a host, and not yet long enough for an alarm.
    fn is_pause_in_restart(&self) -> bool {
        let is_pause = self.symptom.as_ref().is_some_and(|it| it.is_write_pause);
        is_pause && self.facts.restarting_host.is_some() && !self.facts.has_alarm
    }

    /// The host whose restart makes writes pause, unless another loss may be the cause.
    pub(crate) fn planned_write_pause(&self) -> Option<&'a HostId> {
        let is_only_loss = !self.facts.nodes.values().any(|node| self.is_unplanned_down(node));
        let is_reporting =
            |host: &&HostId| self.facts.hosts.get(*host).is_some_and(Option::is_some);
        self.facts
            .restarting_host
            .filter(|_| self.is_pause_in_restart() && is_only_loss)
            .filter(is_reporting)
    }

    /// Whether a node is down, and neither Grayfin's restart nor its election explains that.
    pub(crate) fn is_unplanned_down(&self, node: &ObservedNode<'_>) -> bool {
        let is_restarting = node.host.is_some() && node.host == self.facts.restarting_host;
        let may_await_leader = node.state == NodeState::Unresponsive
            && self.is_pause_in_restart()
            && leadership(&self.facts) == Leadership::Missing;
        node.state.is_down() && !is_restarting && !may_await_leader
    }

    /// The host whose restart explains all that is missing.
    pub(super) fn planned_restart(&self) -> Option<&'a HostId> {
        let is_explained = (self.symptom.is_none() || self.planned_write_pause().is_some())
            && !self.facts.has_alarm
            && self.workload_failure.is_none()
            && self.clients.urgent_faults().next().is_none()
            && self.facts.hosts.values().all(Option::is_some)
            && !self.facts.nodes.values().any(|node| self.is_unplanned_down(node));
        self.facts.restarting_host.filter(|_| is_explained && self.level != HealthLevel::Serves)
    }

    /// Whether an alarm's reason seems to be gone only because no test rows are written.
    pub(crate) fn lacks_probes_for(&self, reason: &Reason) -> bool {
        let canary = Reason::new(reason.code, CANARY, "", "");
        reason.subject_key() == canary.subject_key()
            && self.symptom.is_none()
            && !self.facts.do_writes_work()
    }
}

pub(super) fn assess<'a>(facts: HealthFacts<'a>, clients: ClientTable<'a>) -> Health<'a> {
    let leader = leadership(&facts);
    let missing_leader = || {
        (leader == Leadership::Missing).then(|| {
            Symptom::write_pause(
                "quorum",
                "the DolphinDB controllers have no leader, as during an election",
            )
        })
    };
    let outage = lost_majority(&facts)
        .or_else(|| lost_chunk(&facts))
        .or_else(missing_leader)
        .or_else(|| failing_everywhere(&facts, &clients));
    let blind_spot = blind_spot(&facts, leader);

    let mut workload_failures =
        facts.failures.iter().filter(|it| ClientFault::of_record(it).is_none());
    let workload_failure = workload_failures.next().map(|it| it.text.clone());
    let has_failure =
        workload_failure.is_some() || clients.nodes.iter().any(|row| row.failure.is_some());
    let lacks_copies = lacks_copies(&facts);
    let is_all_up = facts.nodes.values().all(|node| node.state == NodeState::Up)
        && facts.hosts.values().all(Option::is_some);

    let level = match (&outage, &blind_spot) {
        (Some(_), _) => HealthLevel::Outage,
        (None, Some(_)) => HealthLevel::Unknown,
        (None, None) if !is_all_up || lacks_copies || has_failure => HealthLevel::Degraded,
        (None, None) => HealthLevel::Serves,
    };
    Health { level, symptom: outage.or(blind_spot), clients, workload_failure, lacks_copies, facts }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Leadership {
    Elected,
    Missing,
    Unseen,
}

/// Whether a majority of the controllers names one leader. The votes come from the observer, or
/// else from each controller's own host agent.
fn leadership(facts: &HealthFacts<'_>) -> Leadership {
    let controllers = facts.with_role(NodeRole::Controller);
    let mut votes: BTreeMap<&NodeAlias, BTreeSet<&NodeAlias>> = BTreeMap::new();
    let mut unseen = Vec::new();

    if let Some(observed) = facts.observed {
        for (voter, leader) in &observed.leader_votes {
            votes.entry(leader).or_default().insert(voter);
        }
    } else {
        for node in controllers.clone().filter(|it| !it.state.is_down()) {
            let vote = node.local.and_then(|it| it.leader.as_ref());
            match vote.filter(|_| node.state == NodeState::Up) {
                Some(Observed::Known(leader)) => {
                    votes.entry(leader).or_default().insert(&node.spec.alias);
                }
                Some(Observed::Unknown(_)) => {}
                None => unseen.push(node),
            }
        }
    }

    let count = controllers.count();
    let most_votes = votes.values().map(BTreeSet::len).max().unwrap_or(0);
    if most_votes > count / 2 {
        Leadership::Elected
    } else if count == 0 || most_votes.saturating_add(unseen.len()) > count / 2 {
        // The controllers that cannot be seen may complete a majority, so this is no proof of an
        // outage.
        Leadership::Unseen
    } else {
        Leadership::Missing
    }
}

fn lacks_majority(members: impl Iterator<Item = NodeState> + Clone) -> bool {
    let count = members.clone().count();
    count > 0 && members.filter(|it| !it.is_down()).count() <= count / 2
}

/// The symptom if the controllers, or a Raft group of data nodes, have no majority.
fn lost_majority(facts: &HealthFacts<'_>) -> Option<Symptom> {
    lost_controller_majority(facts).or_else(|| lost_group_majority(facts))
}

fn lost_controller_majority(facts: &HealthFacts<'_>) -> Option<Symptom> {
    let has_voted = |node: &ObservedNode<'_>| {
        facts
            .observed
            .is_none_or(|it| it.leader_votes.iter().any(|(voter, _)| *voter == node.spec.alias))
    };
    let controllers = facts.with_role(NodeRole::Controller);
    if lacks_majority(controllers.clone().map(|node| node.state)) {
        return Some(Symptom::lasting("quorum", "no majority of the DolphinDB controllers is up"));
    }

    let is_unreached =
        |node: &ObservedNode<'_>| node.state == NodeState::Unseen && !has_voted(node);
    let states = controllers
        .map(|node| if is_unreached(node) { NodeState::Unresponsive } else { node.state });
    lacks_majority(states).then(|| {
        Symptom::maybe_transient("quorum", "no majority of the DolphinDB controllers answers")
    })
}

fn lost_group_majority(facts: &HealthFacts<'_>) -> Option<Symptom> {
    let groups = facts.observed?.raft_groups.known()?;
    let lost_group = groups
        .iter()
        .find(|group| lacks_majority(group.members.iter().map(|member| facts.state_of(member))))?;
    let id = &lost_group.id;
    Some(Symptom::lasting("quorum", format!("no majority of the Raft group `{id}` is up")))
}

fn lost_chunk(facts: &HealthFacts<'_>) -> Option<Symptom> {
    let may_be_up = |node: &NodeAlias| !facts.state_of(node).is_down();
    let chunks = facts.chunks.filter(|_| !facts.is_scan_premature);
    let placements = chunks.into_iter().flat_map(|it| &it.placements);
    let listed = placements
        .filter(|it| !it.current_on.iter().any(may_be_up))
        .map(|it| (&it.state, &it.example));
    let groups = chunks.into_iter().flat_map(|it| &it.others).flat_map(|it| &it.groups);
    let counted = groups.filter(|it| it.replicas == 0).map(|it| (&it.state, &it.example));

    // A chunk in its first transaction has no copy yet.
    if let Some((_, example)) =
        listed.chain(counted).find(|(state, _)| **state != ChunkState::Constructing)
    {
        return Some(Symptom::lasting(
            "chunks",
            format!("no node that is up has a current copy of {example}"),
        ));
    }

    let mut data_nodes = facts.with_role(NodeRole::DataNode).peekable();
    (data_nodes.peek().is_some() && data_nodes.all(|it| it.state.is_down()))
        .then(|| Symptom::lasting("chunks", "no data node is up"))
}

/// The canary tries every data node in turn.
fn failing_everywhere(facts: &HealthFacts<'_>, clients: &ClientTable<'_>) -> Option<Symptom> {
    if let Some(why) = facts.writes.as_ref().and_then(EvidenceState::failure) {
        let is_write_pause = why.code == Code::CanaryDown && !facts.have_writes_timed_out;
        return Some(Symptom { is_write_pause, ..Symptom::maybe_transient(CANARY, &why.evidence) });
    }
    if do_all_fail(clients.up_nodes().map(|row| row.queries)) {
        return Some(Symptom::maybe_transient("queries", "queries fail through every node"));
    }

    let evidence = "test writes have failed through every data node, and none has worked since";
    let remedy = "call whoever is responsible for DolphinDB now; `grayfin rollout repair` lists the \
                  ways out";
    (!facts.do_writes_work() && do_all_fail(clients.up_nodes().filter_map(|row| row.writes)))
        .then(|| Symptom { remedy, ..Symptom::maybe_transient(CANARY, evidence) })
}

fn do_all_fail(probes: impl Iterator<Item = ProbeState>) -> bool {
    let mut probes = probes.peekable();
    probes.peek().is_some() && probes.all(ProbeState::fails_now)
}

/// Why it cannot be told whether the database serves, if that is so.
fn blind_spot(facts: &HealthFacts<'_>, leader: Leadership) -> Option<Symptom> {
    if leader == Leadership::Unseen {
        let refusal = facts.hosts.values().flatten().find_map(|it| it.login_failure.as_ref());
        let Some(refusal) = refusal else {
            return Some(Symptom::maybe_transient("quorum", "too few host agents report"));
        };
        let evidence = format!("DolphinDB refuses the login of the host agents; {refusal}");
        return Some(Symptom {
            remedy: grayfin_types::host::LOGIN_REMEDY,
            ..Symptom::maybe_transient("quorum", evidence)
        });
    }

    let missing = facts.with_role(NodeRole::DataNode).filter(|it| it.state != NodeState::Up);
    let affected_machines = BTreeSet::from_iter(missing.clone().map(ObservedNode::machine));
    if affected_machines.len() < 2 {
        return None;
    }

    let is_up = |node: &NodeAlias| facts.state_of(node) == NodeState::Up;
    let is_covered =
        facts.chunks.is_some_and(|it| matches!(it.count_under_replicated(1, is_up), Ok((0, _))));
    let evidence =
        "data nodes of several hosts are missing, and may have the only copies of a chunk";
    (!is_covered).then(|| Symptom {
        is_lasting: missing.clone().all(|it| it.state.is_down()),
        ..Symptom::lasting("chunks", evidence)
    })
}

fn lacks_copies(facts: &HealthFacts<'_>) -> bool {
    let is_copying =
        facts.observed.and_then(|it| it.recovery_tasks.known()).is_some_and(|tasks| *tasks > 0);
    is_copying
        || facts.chunks.is_some_and(|chunks| {
            let short = chunks.under_replicated.as_ref().zip(facts.baseline_chunks);
            short.is_some_and(|(short, baseline)| short.complete > baseline)
                || chunks.chunk_groups().any(|(state, ..)| *state == ChunkState::Recovering)
        })
}
