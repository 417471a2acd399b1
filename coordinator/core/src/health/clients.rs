//! What each data and compute node does for its clients: the one table behind screens, alarms and
//! the soak of a wave.
//!
//! It starts from the nodes that run, not from the results that have come. A missing result is
//! "not checked", and ends no failure.

use std::collections::BTreeMap;

use grayfin_types::{
    ClusterId, Code, NodeAlias,
    caveats::SkipReason,
    ids::NodeRole,
    plan::CanarySpec,
    serving::{ProbeResults, ReadFacts},
};

use crate::{
    gates::{
        Gate, GateInput, GatePhase,
        evidence::{standing::StandingFailure, writes::write_results},
        new_version::{
            latency::{Speed, current_speeds},
            serving::Skipped,
        },
        snapshot,
    },
    health::facts::{HealthFacts, NodeState, ObservedNode},
    state::{Rollout, State, alarms::FailingNodes},
    view::View,
};

pub(crate) use crate::view::timers::ClientFault;

/// Probes that failed in an election may be reported for this long after it.
const ELECTION_ECHO_MS: u64 = 15_000;

/// A node that is much slower than before fails its clients once a probe takes longer than this.
const SLOW_US: u64 = 1_000_000;

/// So many of a slow node's last nine probes were slow, one after the other.
const SLOW_PROBES: u64 = 7;

/// What the queries or the writes through a node show.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProbeState {
    Works,
    /// It works, and has failed a short while ago.
    WorksAgain,
    Fails,
    /// It fails on and off: for so long in all, and perhaps not now.
    Intermittent {
        failed_ms: u64,
        has_paused: bool,
    },
    /// It failed when it was last probed, or a failure on record names it.
    FailedEarlier,
    /// Its latest result is old or bad, but confirms no failure.
    Suspect,
    NotChecked(SkipReason),
}

impl ProbeState {
    pub(crate) const fn is_failing(self) -> bool {
        matches!(self, Self::Fails | Self::Intermittent { .. } | Self::FailedEarlier)
    }

    /// Whether it is failing, and its last probe has not succeeded.
    pub(crate) const fn fails_now(self) -> bool {
        self.is_failing() && !matches!(self, Self::Intermittent { has_paused: true, .. })
    }
}

impl ClientFault {
    /// The probe that can end a failure with this code, if it is one of these.
    pub(super) fn of_record(record: &StandingFailure) -> Option<Self> {
        let is_about_queries = record.code == Code::NotServing
            || (record.code == Code::OldNodeFails && record.node.is_some());
        let is_about_writes = matches!(record.code, Code::WritesRefused | Code::WritesFail);
        is_about_queries
            .then_some(Self::Queries)
            .or_else(|| is_about_writes.then_some(Self::Writes))
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct ClientFailure {
    pub(crate) fault: ClientFault,
    /// It is muted, overridden or from before the rollout, or its node is being restarted.
    pub(crate) is_excused: bool,
    pub(crate) evidence: FailureEvidence,
}

/// What the alarm's timer counts of a node's failure.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct FailureEvidence {
    /// Its last probe has failed, and neither an election nor a stop keeps the next from telling.
    pub(crate) is_current: bool,
    /// For how long in all its probes have failed on and off.
    pub(crate) intermittent_ms: u64,
    /// The time that its slow probes have taken.
    pub(crate) slow_ms: u64,
    /// Only the node's timer knows that it fails on and off.
    pub(crate) is_remembered: bool,
}

/// A row of the table: a data or compute node that has not exited.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ServingNode<'a> {
    pub(crate) node: ObservedNode<'a>,
    pub(crate) queries: ProbeState,
    /// `None` for a compute node.
    pub(crate) writes: Option<ProbeState>,
    pub(crate) failure: Option<ClientFailure>,
}

impl<'a> ServingNode<'a> {
    pub(crate) const fn alias(&self) -> &'a NodeAlias {
        &self.node.spec.alias
    }

    fn probe(&self, fault: ClientFault) -> Option<ProbeState> {
        match fault {
            ClientFault::Queries => Some(self.queries),
            ClientFault::Writes => self.writes,
            ClientFault::Hang { .. } | ClientFault::Slow => None,
        }
    }

    pub(crate) fn describe(&self, fault: ClientFault) -> String {
        let node = self.alias();
        let is_intermittent = matches!(self.probe(fault), Some(ProbeState::Intermittent { .. }))
            || self.failure.is_some_and(|it| it.evidence.is_remembered);
        match (fault, is_intermittent) {
            (ClientFault::Hang { .. }, false) => format!("`{node}` hangs, and so do its clients"),
            (ClientFault::Hang { .. }, true) => format!("`{node}` hangs on and off"),
            (ClientFault::Queries, false) => format!("queries through `{node}` fail"),
            (ClientFault::Queries, true) => format!("queries through `{node}` fail on and off"),
            (ClientFault::Writes, false) => format!("writes through `{node}` fail"),
            (ClientFault::Writes, true) => format!("writes through `{node}` fail on and off"),
            (ClientFault::Slow, _) => format!("`{node}` is much slower than before its restart"),
        }
    }

    /// Names each probe that fails. [`Self::failure`] has only the worst fault.
    pub(super) fn describe_all(&self, fault: ClientFault) -> String {
        let node = self.alias();
        if fault == ClientFault::Queries && self.writes.is_some_and(ProbeState::is_failing) {
            return format!("queries and writes through `{node}` fail");
        }
        self.describe(fault)
    }

    /// How it fails its clients, unless that is excused.
    pub(crate) fn urgent_fault(&self) -> Option<ClientFault> {
        self.failure.filter(|it| !it.is_excused).map(|it| it.fault)
    }
}

#[derive(Debug, Default)]
pub(crate) struct ClientTable<'a> {
    pub(crate) nodes: Vec<ServingNode<'a>>,
    /// The failures to store, because nothing else would remember them while no probe runs.
    pub(crate) to_remember: FailingNodes,
    /// An election goes on, or has just ended.
    pub(crate) has_had_election: bool,
}

impl<'a> ClientTable<'a> {
    pub(super) fn build(
        state: &'a State,
        view: &'a View,
        cluster: &'a ClusterId,
        facts: &HealthFacts<'a>,
        now_ms: u64,
    ) -> Self {
        let judge = NodeJudge::new(state, view, cluster, facts, now_ms);
        let workers = facts.nodes.values().filter(|node| {
            matches!(node.spec.role, NodeRole::DataNode | NodeRole::ComputeNode)
                && node.state != NodeState::Exited
        });

        let mut table = Self {
            nodes: Vec::new(),
            to_remember: judge.failures_across_restart(),
            has_had_election: judge.has_had_election,
        };
        for node in workers {
            let row = judge.judge(node);
            let FailingNodes { queries, writes } = &mut table.to_remember;
            let probes = [
                (ClientFault::Queries, Some(row.queries), queries),
                (ClientFault::Writes, row.writes, writes),
            ];
            for (fault, probe, failing) in probes {
                if matches!(probe, Some(ProbeState::Works | ProbeState::WorksAgain)) {
                    failing.remove(row.alias());
                } else if probe.is_some_and(|it| judge.must_remember(node, fault, it)) {
                    failing.insert(row.alias().clone());
                }
            }
            table.nodes.push(row);
        }
        table
    }

    pub(super) fn up_nodes(&self) -> impl Iterator<Item = &ServingNode<'a>> + Clone {
        self.nodes.iter().filter(|row| row.node.state == NodeState::Up)
    }

    pub(crate) fn urgent_faults(&self) -> impl Iterator<Item = (&ServingNode<'a>, ClientFault)> {
        self.nodes.iter().filter_map(|row| Some((row, row.urgent_fault()?)))
    }
}

/// The latest results of a probe, or why there are none.
type Results<'a> = Result<&'a BTreeMap<NodeAlias, ProbeResults>, SkipReason>;

struct NodeJudge<'a, 'f> {
    state: &'a State,
    view: &'a View,
    cluster: &'a ClusterId,
    facts: &'f HealthFacts<'a>,
    /// Of the cluster's latest rollout.
    input: Option<GateInput<'a>>,
    reads: Results<'a>,
    writes: Results<'a>,
    has_had_election: bool,
    /// With the time that their slow probes have taken.
    slow_nodes: BTreeMap<NodeAlias, u64>,
    now_ms: u64,
}

impl<'a, 'f> NodeJudge<'a, 'f> {
    fn new(
        state: &'a State,
        view: &'a View,
        cluster: &'a ClusterId,
        facts: &'f HealthFacts<'a>,
        now_ms: u64,
    ) -> Self {
        let latest = state.latest_rollout(cluster);
        let input = latest
            .map(|it| GateInput::for_rollout(state, view, it, GatePhase::Grant, None, now_ms));
        let writes = match input.as_ref().map(write_results) {
            Some(Ok(_)) if latest.is_some_and(Rollout::do_probes_rest) => Err(SkipReason::Resting),
            Some(Ok(results)) => Ok(results),
            Some(Err(Skipped::Never(why))) => Err(why),
            Some(Err(Skipped::NotYet(_))) | None => Err(SkipReason::NotProbed),
        };

        let leaderless_ms = view.clusters.get(cluster).and_then(|it| it.leaderless_ms);
        let has_had_election =
            leaderless_ms.is_some_and(|at_ms| now_ms.saturating_sub(at_ms) <= ELECTION_ECHO_MS);
        let reads = read_results(state, view, cluster, facts);
        let slow_nodes =
            input.as_ref().filter(|_| reads.is_ok()).map(slow_nodes).unwrap_or_default();
        Self {
            state,
            view,
            cluster,
            facts,
            input,
            reads,
            writes,
            has_had_election,
            slow_nodes,
            now_ms,
        }
    }

    fn judge(&self, node: &ObservedNode<'a>) -> ServingNode<'a> {
        let queries = self.probe_state(node, ClientFault::Queries, self.reads);
        let writes = (node.spec.role == NodeRole::DataNode)
            .then(|| self.probe_state(node, ClientFault::Writes, self.writes));

        let faults = [
            hang(node),
            queries.is_failing().then_some(ClientFault::Queries),
            writes.filter(|it| it.is_failing()).map(|_| ClientFault::Writes),
            self.slow_nodes.contains_key(&node.spec.alias).then_some(ClientFault::Slow),
        ];
        let row = ServingNode { node: *node, queries, writes, failure: None };
        let seen = faults.into_iter().flatten().map(|it| (it, self.evidence(&row, it)));
        let remembered = self.remembered_fault(node).map(|fault| {
            (fault, FailureEvidence { is_remembered: true, ..FailureEvidence::default() })
        });
        let faults = seen.chain(remembered).filter(|(fault, _)| self.reaches_clients(node, *fault));
        let failures = faults.map(|(fault, evidence)| ClientFailure {
            fault,
            is_excused: self.is_excused(node, fault),
            evidence,
        });
        let failure = failures.min_by_key(|it| (it.is_excused, !it.evidence.is_current));
        ServingNode { failure, ..row }
    }

    fn remembered_fault(&self, node: &ObservedNode<'_>) -> Option<ClientFault> {
        let timer = self.view.duties.get(self.cluster)?.faulty_nodes.get(&node.spec.alias)?;
        timer.remembered_fault(self.now_ms).filter(|_| timer.pid == node.pid())
    }

    /// A hang and slowness have no probe state, and are always current.
    fn evidence(&self, row: &ServingNode<'_>, fault: ClientFault) -> FailureEvidence {
        let Some(probe) = row.probe(fault) else {
            let slow_ms = self.slow_nodes.get(row.alias()).copied().unwrap_or(0);
            return FailureEvidence { is_current: true, slow_ms, ..FailureEvidence::default() };
        };
        let do_probes_rest =
            self.state.active_rollout(self.cluster).is_some_and(Rollout::do_probes_rest);
        FailureEvidence {
            is_current: probe.fails_now() && !self.has_had_election && !do_probes_rest,
            intermittent_ms: if let ProbeState::Intermittent { failed_ms, .. } = probe {
                failed_ms
            } else {
                0
            },
            ..FailureEvidence::default()
        }
    }

    fn probe_state(
        &self,
        node: &ObservedNode<'_>,
        fault: ClientFault,
        results: Results<'_>,
    ) -> ProbeState {
        let alias = &node.spec.alias;
        let results = results.and_then(|all| {
            let results = all.get(alias).filter(|it| !it.is_empty() && node.state == NodeState::Up);
            results.ok_or(SkipReason::NotProbed)
        });
        // The writer probes no node while it retries a batch, so its results grow old.
        let is_current = fault != ClientFault::Writes || self.facts.do_writes_work();

        match results {
            Ok(results) if results.serves() && is_current => {
                if results.failed_recently {
                    ProbeState::WorksAgain
                } else {
                    ProbeState::Works
                }
            }
            Ok(ProbeResults { failure: Some(streak), .. }) if streak.is_intermittent => {
                ProbeState::Intermittent {
                    failed_ms: streak.lasted_ms,
                    has_paused: streak.has_paused,
                }
            }
            Ok(results) if results.failing().is_some() && !self.has_had_election => {
                ProbeState::Fails
            }
            _ if self.is_remembered(alias, fault) || self.is_on_record(alias, fault) => {
                ProbeState::FailedEarlier
            }
            Ok(_) => ProbeState::Suspect,
            Err(why) => ProbeState::NotChecked(why),
        }
    }

    fn is_remembered(&self, node: &NodeAlias, fault: ClientFault) -> bool {
        self.state.failing_nodes.get(self.cluster).is_some_and(|nodes| match fault {
            ClientFault::Queries => nodes.queries.contains(node),
            ClientFault::Writes => nodes.writes.contains(node),
            ClientFault::Hang { .. } | ClientFault::Slow => false,
        })
    }

    /// Whether a halt or a failed host has this failure. One that names no node is that of all.
    fn is_on_record(&self, node: &NodeAlias, fault: ClientFault) -> bool {
        let mut records = self.facts.failures.iter();
        records.any(|record| {
            ClientFault::of_record(record) == Some(fault)
                && record.node.as_ref().is_none_or(|it| it == node)
        })
    }

    /// A failure on record is not stored twice, so that an acknowledgement ends it.
    fn must_remember(
        &self,
        node: &ObservedNode<'_>,
        fault: ClientFault,
        probe: ProbeState,
    ) -> bool {
        let is_unrecorded =
            probe == ProbeState::FailedEarlier && !self.is_on_record(&node.spec.alias, fault);
        (matches!(probe, ProbeState::Fails | ProbeState::Intermittent { .. }) || is_unrecorded)
            && !self.is_stopping_or_starting(node)
    }

    /// A restart proves nothing. What failed before it stands until a probe passes.
    fn failures_across_restart(&self) -> FailingNodes {
        let mut failing = self.state.failing_nodes.get(self.cluster).cloned().unwrap_or_default();
        let is_restarting = |alias: &NodeAlias| {
            self.facts.nodes.get(alias).is_some_and(|node| self.is_stopping_or_starting(node))
        };
        failing.queries.retain(is_restarting);
        failing.writes.retain(is_restarting);
        failing
    }

    /// Whether clients may be connected to the node, and meet this fault. A stop or a start
    /// explains a new failure, but no known one.
    fn reaches_clients(&self, node: &ObservedNode<'_>, fault: ClientFault) -> bool {
        if !self.is_stopping_or_starting(node) {
            return node.state == NodeState::Up || node.pid().is_some();
        }
        let alias = &node.spec.alias;
        node.state == NodeState::Up
            && (self.is_remembered(alias, fault) || self.is_on_record(alias, fault))
    }

    /// A node that was never ready has no clients, unless its start takes too long.
    fn is_stopping_or_starting(&self, node: &ObservedNode<'_>) -> bool {
        let Some(host) = node.host else { return false };
        let lock = self.state.lock_in_force(host);
        let rollout = lock.and_then(|it| self.state.rollouts.get(&it.rollout));
        let rollout = rollout.filter(|it| self.state.clusters_of(it).any(|it| it == self.cluster));
        if rollout.is_some_and(|it| it.host_at_work() == Some(host)) {
            return true;
        }

        let is_late = rollout.is_some_and(|it| it.is_overdue() || it.has_failed_start());
        let is_starting = self.view.is_starting(host, self.cluster, &node.spec.alias);
        let duty = self.view.duties.get(self.cluster);
        let is_rebooting = duty.is_some_and(|it| it.announced_ms.contains_key(host));
        node.state != NodeState::Up && (is_rebooting || (is_starting && !is_late))
    }

    fn is_excused(&self, node: &ObservedNode<'_>, fault: ClientFault) -> bool {
        let alias = &node.spec.alias;
        if node.host.is_some_and(|host| self.state.is_muted(self.cluster, host)) {
            return true;
        }
        // Who was woken for it hears of its end when it works, and not when a rollout begins.
        let mut alarm_reasons = self.state.alarm_reasons(self.cluster).iter();
        if alarm_reasons.any(|why| why.is_about(alias)) {
            return false;
        }

        let is_overridden = |gate| self.input.is_some_and(|it| it.is_overridden_for(gate, alias));
        let is_waived = match fault {
            ClientFault::Hang { .. } => false,
            ClientFault::Slow => is_overridden(Gate::Latency),
            ClientFault::Queries => is_overridden(Gate::Serves),
            ClientFault::Writes => {
                is_overridden(Gate::Serves) || is_overridden(Gate::AcceptsWrites)
            }
        };
        let is_before_duty = !self.view.duties.contains_key(self.cluster)
            && self.state.active_rollout(self.cluster).is_some_and(|it| !it.is_on_duty());
        // An override mends no failed host.
        is_before_duty
            || self.is_stopping_or_starting(node)
            || self.failed_before(node, fault)
            || (is_waived && !self.is_on_record(alias, fault))
    }

    /// Whether it failed before the first host, and has passed no soak since. What fails before a
    /// repair may be what the repair is for, so the rollout before that counts.
    fn failed_before(&self, node: &ObservedNode<'_>, fault: ClientFault) -> bool {
        let is_origin = |it: &&Rollout| {
            it.cluster == *self.cluster
                && it.plan.failed_hosts.is_empty()
                && !it.plan.kind().is_rollback()
        };
        let origin = self.state.rollouts.values().filter(is_origin).max_by_key(|it| it.started_ms);
        let Some(origin) = origin else { return false };

        let alias = &node.spec.alias;
        let failed_queries =
            origin.probes_before.get(alias).is_some_and(|it| it.failing().is_some());
        let has_failed = match fault {
            ClientFault::Hang { .. } | ClientFault::Slow => false,
            ClientFault::Queries => failed_queries,
            ClientFault::Writes => failed_queries || origin.refused_writes_before.contains(alias),
        };
        let run = node.host.and_then(|host| origin.host(host));
        has_failed && !run.is_some_and(|it| it.soaked && origin.plan.kind().controls_nodes())
    }
}

/// The upgraded nodes that the check `latency` finds slow, and whose probes take long.
fn slow_nodes(input: &GateInput<'_>) -> BTreeMap<NodeAlias, u64> {
    let Ok(probes) = snapshot(input) else { return BTreeMap::new() };
    let speeds = current_speeds(input, &probes).into_iter();
    let slow = speeds.filter_map(|(node, speed)| {
        let Speed::Slow { now_us, .. } = speed else { return None };
        (now_us > SLOW_US).then(|| (node.clone(), now_us.saturating_mul(SLOW_PROBES) / 1_000))
    });
    slow.collect()
}

/// Its own host agent sees its process, and neither that nor the observer gets an answer.
fn hang(node: &ObservedNode<'_>) -> Option<ClientFault> {
    let is_silent = node.state == NodeState::Unresponsive && node.local?.version.known().is_none();
    Some(ClientFault::Hang { pid: node.pid().filter(|_| is_silent)? })
}

/// The results of the queries of the cluster's own canary table. A plan may query another one.
fn read_results<'a>(
    state: &State,
    view: &View,
    cluster: &ClusterId,
    facts: &HealthFacts<'a>,
) -> Results<'a> {
    let counts = |reads: &&ReadFacts| {
        reads.rollout.is_some()
            || view.read_probe(state, cluster).is_some_and(|probe| {
                probe.rollout.is_none()
                    && probe.canary.has_same_table(&state.queried_canary(cluster))
            })
    };
    let active = state.active_rollout(cluster);
    match facts.observed.and_then(|it| it.reads.known()).filter(counts) {
        Some(reads) if reads.lacks_table => Err(SkipReason::NoCanaryTable),
        Some(reads) => Ok(&reads.nodes),
        None if active.is_none() && facts.observed.is_none() => Err(SkipReason::NotProbed),
        None if state.queried_canary(cluster) == CanarySpec::Off => Err(SkipReason::CanaryOff),
        None if active.is_some_and(Rollout::do_probes_rest) => Err(SkipReason::Resting),
        None => Err(SkipReason::NotProbed),
    }
}
