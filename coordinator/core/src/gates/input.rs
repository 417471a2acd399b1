//! The input of checks: the state, the view, the time, and the request.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    CheckName, ClusterId, Code, DdbVersion, HostId, NodeAlias, Remedy, RolloutKind,
    cluster::{self, ChunkFacts, ClusterFacts, ClusterNode},
    host::{HostFacts, PendingSetting, ProcessState, WorkloadFacts},
    ids::NodeRole,
    plan::{CanarySpec, MaintenanceTurn, Override, Plan, PlanRequest, Policy, Schedule},
    reason::{Observed, Reason},
    rollback::RollbackConsent,
    rollout::HostPhase,
    rule::check_rule,
    text::format_duration,
};

use crate::{
    advice::{absent_agents::agent_remedy, operator_actions::reprobe_remedy},
    gates::Gate,
    state::{Rollout, State},
    view::{ChunkScan, View, cluster::Topology, is_majority, votes_for},
};

/// How often a rollout that waits for a distant start probes its cluster.
pub(crate) const QUIET_PROBE_INTERVAL_MS: u64 = 120_000;

/// The point of a rollout at which a check is evaluated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GatePhase {
    /// Before a rollout starts.
    Start,
    /// Before a host is held.
    Grant,
    /// Before the first node of a held host goes down.
    FirstPermit,
    /// Before each further one.
    Permit,
    /// After a host, in every sample of the soak (S7).
    After,
    /// When every host is done: each node of each host is verified.
    End,
}

/// All that a check may read.
#[derive(Debug, Clone, Copy)]
pub struct GateInput<'a> {
    /// The replicated state.
    pub state: &'a State,
    /// The leader's observations.
    pub view: &'a View,
    /// Now, by the view's clock.
    pub now_ms: u64,
    /// The phase in which the check runs.
    pub phase: GatePhase,
    pub cluster: &'a ClusterId,
    /// Limits and timeouts.
    pub policy: &'a Policy,
    pub target: &'a DdbVersion,
    /// The hosts that would go down, one after the other; one alone except before the start.
    pub hosts: &'a [HostId],
    /// Overridden checks.
    pub overrides: &'a [Override],
    /// Memory-only objects accepted by name.
    pub accepted_losses: &'a [String],
    /// The reason for accepting that the vendor does not support this path.
    pub compat_accepted: Option<&'a str>,
    /// Accept a proof from another cluster of this site, even if nobody has relied on it yet.
    pub proof_accepted: bool,
    pub canary: &'a CanarySpec,
    pub kind: RolloutKind,
    /// Another tool's turn, in which nothing is upgraded.
    pub turn: Option<&'a MaintenanceTurn>,
    pub rollback: Option<&'a RollbackConsent>,
    /// The failed hosts that are upgraded or rolled back alone; empty for the whole cluster.
    pub repair: &'a [HostId],
    pub schedule: &'a Schedule,
    /// The rollout; none before the start.
    pub rollout: Option<&'a Rollout>,
    /// The operator's request; none after the start.
    pub request: Option<&'a PlanRequest>,
}

impl<'a> GateInput<'a> {
    pub(crate) fn is_overridden(&self, check: impl Into<CheckName>) -> bool {
        Override::any_for(self.overrides, &check.into())
    }

    /// The nodes to which the override of a check is limited.
    fn overridden_nodes(&self, gate: Gate) -> Option<&'a BTreeSet<NodeAlias>> {
        self.rollout?.plan.overridden_nodes.get(gate.name())
    }

    /// Whether an override of the check, if there is one, reaches this reason.
    pub(super) fn is_in_override_scope(&self, gate: Gate, why: &Reason) -> bool {
        self.overridden_nodes(gate).is_none_or(|nodes| nodes.iter().any(|node| why.is_about(node)))
    }

    pub(crate) fn is_overridden_for(&self, gate: Gate, node: &NodeAlias) -> bool {
        self.is_overridden(gate)
            && self.overridden_nodes(gate).is_none_or(|nodes| nodes.contains(node))
    }

    pub(crate) fn is_failed_host(&self, host: &HostId) -> bool {
        self.state.failed_host(self.cluster, host).is_some()
    }

    /// If only failed hosts are to be stopped: the plans in which they have failed.
    pub(crate) fn repaired_plans(&self) -> impl Iterator<Item = &'a Plan> {
        let is_repair = self.hosts.iter().all(|host| self.is_failed_host(host));
        self.hosts.iter().filter(move |_| is_repair).filter_map(|host| {
            let failed_in = &self.state.failed_host(self.cluster, host)?.failure.rollout;
            Some(&self.state.rollouts.get(failed_in)?.plan)
        })
    }

    /// Creates the input for a running rollout and one host.
    pub fn for_rollout(
        state: &'a State,
        view: &'a View,
        rollout: &'a Rollout,
        phase: GatePhase,
        host: Option<&'a HostId>,
        now_ms: u64,
    ) -> Self {
        let plan: &Plan = &rollout.plan;
        Self {
            state,
            view,
            now_ms,
            phase,
            cluster: &rollout.cluster,
            policy: &plan.policy,
            target: &plan.target,
            hosts: host.map_or(&[], std::slice::from_ref),
            overrides: &plan.overrides,
            accepted_losses: &plan.accepted_losses,
            compat_accepted: Some("the rollout was started with it"),
            proof_accepted: true,
            canary: &plan.canary,
            turn: plan.turn.as_ref(),
            kind: plan.kind(),
            rollback: plan.rollback.as_ref(),
            repair: &plan.repair,
            schedule: &plan.schedule,
            rollout: Some(rollout),
            request: None,
        }
    }

    /// The request for this rollout, or for its rest.
    pub(crate) fn repeat_request(&self) -> PlanRequest {
        let request = match (self.rollout, self.request) {
            (Some(rollout), _) => rollout.repeat_request(),
            // `fleet start` sets it before it asks the operator.
            (None, Some(request)) => PlanRequest {
                accept_proof: request.accept_proof && !request.for_fleet,
                ..request.clone()
            },
            (None, None) => PlanRequest {
                canary: self.canary.clone(),
                mode_of_hosts: true,
                ..PlanRequest::new(self.cluster.clone(), self.target.to_string())
            },
        };
        // A time that was just typed may be mistyped: the start must still see it.
        if self.rollout.is_some() { request.as_of(self.view.fleet.wall_ms) } else { request }
    }

    /// The commands that start `request` in place of this rollout.
    pub(crate) fn start_commands(&self, request: &PlanRequest) -> String {
        match self.rollout {
            Some(rollout) => request.replace_commands(&rollout.id),
            None => format!("`{}`", request.start_command()),
        }
    }

    /// The commands that continue without a check.
    pub(crate) fn override_commands(&self, gate: Gate) -> String {
        self.start_commands(&self.repeat_request().with_override(gate.name()))
    }

    /// The rollout, if its plan is for this cluster: a turn is also checked against the other
    /// clusters of its host.
    pub(super) fn cluster_rollout(&self) -> Option<&'a Rollout> {
        self.rollout.filter(|rollout| rollout.cluster == *self.cluster)
    }

    /// Returns the host that is, or is to be, down.
    pub fn host(&self) -> Option<&'a HostId> {
        if self.rollout.is_some() { self.hosts.first() } else { None }
    }

    /// See [`Plan::keeps_version`].
    pub(crate) fn keeps_version(&self, host: &HostId) -> bool {
        self.kind.is_restart() || !self.repair.is_empty() && !self.repair.contains(host)
    }

    /// The version that a host is to run.
    pub(crate) fn target_of(&self, host: &HostId) -> DdbVersion {
        if let Some(rollout) = self.rollout {
            return rollout.plan.target_of(host).clone();
        }
        let running_version = self
            .keeps_version(host)
            .then(|| host_version(self.state, host, self.host_facts(host)?));
        running_version.and_then(Result::ok).unwrap_or_else(|| self.target.clone())
    }

    /// Returns the facts of a host, or why they do not count.
    pub fn host_facts(&self, host: &HostId) -> Result<&'a HostFacts, Reason> {
        if !self.view.is_connected(host) {
            return Err(Reason::new(
                Code::AgentMissing,
                host.to_string(),
                "its host agent is not connected",
                agent_remedy(self.state, self.view, host),
            ));
        }

        let Some(observed) = self.view.facts(host, self.cluster) else {
            return Err(Reason::new(
                Code::FactUnknown,
                host.to_string(),
                "waiting for news from its host agent",
                reprobe_remedy(Some(host)),
            ));
        };
        self.ensure_fresh(observed.at_ms, host.as_str(), Some(host))?;
        Ok(&observed.value)
    }

    pub(crate) fn workload(&self, host: &HostId) -> Option<&'a WorkloadFacts> {
        self.host_facts(host).ok().map(|it| &it.workload)
    }

    /// What the next start would change on a host, as far as that is known.
    pub(crate) fn pending_settings(&self, host: &HostId) -> &'a [PendingSetting] {
        let facts = self.host_facts(host).ok();
        facts.and_then(|it| it.pending_settings.as_ref()?.known()).map_or(&[], Vec::as_slice)
    }

    /// Returns the observer's latest facts about the cluster, or why they do not count.
    pub fn cluster_facts(&self) -> Result<&'a ClusterFacts, Reason> {
        let observed = self.view.clusters.get(self.cluster).and_then(|c| c.facts.as_ref());
        let Some(observed) = observed else {
            return Err(Reason::new(
                Code::FactUnknown,
                self.cluster.to_string(),
                "no host agent has probed the whole cluster yet",
                reprobe_remedy(self.observer()),
            ));
        };
        self.ensure_fresh(observed.at_ms, self.cluster.as_str(), self.observer())
            .map_err(|stale| self.skipped_probe().unwrap_or(stale))?;
        Ok(&observed.value)
    }

    /// Why the cluster's facts may be old although nothing is wrong. They are no evidence then.
    pub(crate) fn skipped_probe(&self) -> Option<Reason> {
        let observed = self.view.clusters.get(self.cluster)?.facts.as_ref()?;
        let age_max_ms = QUIET_PROBE_INTERVAL_MS.saturating_add(self.policy.fact_age_max_ms);
        let is_skipped = self.rollout.is_some_and(Rollout::awaits_start_time)
            && self.now_ms.saturating_sub(observed.at_ms) <= age_max_ms;

        is_skipped.then(|| {
            Reason::new(
                Code::FactStale,
                self.cluster.as_str(),
                "the cluster is probed only every two minutes while the start is far off",
                "it is checked again before any host is stopped",
            )
        })
    }

    /// Returns the nodes of the live configuration.
    pub fn nodes(&self) -> Result<&'a [ClusterNode], Reason> {
        let nodes = self.require_known(&self.cluster_facts()?.nodes, "the list of nodes")?;
        if nodes.is_empty() {
            return Err(self.unknown_fact("the list of nodes", "it is empty"));
        }
        Ok(nodes)
    }

    /// Returns the latest chunk scan. It may be older than other facts, since scans are
    /// rate-limited.
    pub fn chunks(&self) -> Result<&'a ChunkFacts, Reason> {
        let facts = self.cluster_facts()?;
        let scan = self.view.clusters.get(self.cluster).and_then(|c| c.chunks.as_ref());
        let explain = |default: &str| match facts.scan_running_ms {
            Some(ms) => {
                format!("DolphinDB has been counting the chunks for {}", format_duration(ms))
            }
            None => facts.chunks.why_unknown().unwrap_or(default).to_owned(),
        };
        let Some(scan) = scan else {
            return Err(
                self.unknown_fact("the state of the chunks", &explain("no scan was made yet"))
            );
        };

        let age_ms = self.now_ms.saturating_sub(scan.scanned_ms);
        let age_max_ms =
            self.policy.fact_age_max_ms.saturating_add(scan.facts.staleness_allowance_ms());
        if !check_rule("fact-recent", age_ms <= age_max_ms) || self.was_next_scan_skipped(scan) {
            let why = explain("the next scan is not there yet");
            return Err(self.stale_fact("the scan of the chunks", age_ms, &why));
        }
        if self.is_scan_outdated(scan) {
            let cooldown_ms = cluster::scan_cooldown_ms(scan.facts.scan_ms).saturating_sub(age_ms);
            let why = if cooldown_ms > self.policy.fact_age_max_ms {
                format!(
                    "the host has come up since. To spare the DolphinDB controller, the next scan \
                     begins in {}",
                    format_duration(cooldown_ms)
                )
            } else {
                "the host has come up since, and the next scan is not there yet".to_owned()
            };
            return Err(self.stale_fact("the scan of the chunks", age_ms, &why));
        }
        Ok(&scan.facts)
    }

    /// For how long the scan has run that [`Self::chunks`] lacks, in milliseconds.
    pub(crate) fn awaited_scan_ms(&self) -> Option<u64> {
        self.cluster_facts().ok()?.scan_running_ms.filter(|_| self.chunks().is_err())
    }

    /// Whether the next scan was due while the rollout rested. It might have shown a lost replica,
    /// so it is made up for before a host is locked.
    fn was_next_scan_skipped(&self, scan: &ChunkScan) -> bool {
        let due_ms = scan.scanned_ms.saturating_add(cluster::scan_cooldown_ms(scan.facts.scan_ms));
        let rested_until_ms = self.rollout.and_then(|it| self.view.rested_until_ms.get(&it.id));
        rested_until_ms.is_some_and(|until_ms| due_ms < *until_ms)
    }

    /// Whether a host whose soak is over would pass on a scan that began before it was up, and so
    /// cannot show what its replicas missed. In a large cluster the interval between scans is
    /// longer than a host's downtime.
    fn is_scan_outdated(&self, scan: &ChunkScan) -> bool {
        let soak = self.rollout.and_then(|rollout| self.view.soaks.get(&rollout.id));
        let Some(soak) = soak.filter(|_| self.phase == GatePhase::After) else { return false };
        let scan_start_ms = scan.scanned_ms.saturating_sub(scan.facts.scan_ms);
        soak.soaked_ms() >= Some(self.policy.soak_ms) && scan_start_ms < soak.began_ms
    }

    /// Returns the leader, if a majority of the configured DolphinDB controllers names it.
    pub fn leader(&self) -> Result<&'a NodeAlias, Reason> {
        let unclear = |evidence: String| {
            Reason::new(
                Code::LeaderUnclear,
                self.cluster.to_string(),
                evidence,
                "an election takes up to 16 s; if this stays, see the logs of the DolphinDB \
                 controllers",
            )
        };

        let facts = self.cluster_facts()?;
        let leader = match &facts.leader {
            Observed::Known(leader) => leader,
            Observed::Unknown(why) => return Err(unclear(why.clone())),
        };

        let controllers = self.controllers()?;
        let votes = votes_for(facts, leader, &controllers);
        if is_majority(votes, controllers.len()) {
            return Ok(leader);
        }
        Err(unclear(format!(
            "{votes} of {} configured DolphinDB controllers name `{leader}` as the leader; a \
             majority must",
            controllers.len()
        )))
    }

    /// Returns every configured DolphinDB controller: of the live configuration and of the plan.
    pub fn controllers(&self) -> Result<BTreeSet<NodeAlias>, Reason> {
        let live = self.nodes()?.iter().map(|n| &n.spec);
        let planned =
            self.cluster_rollout().into_iter().flat_map(|r| &r.plan.hosts).flat_map(|h| &h.nodes);
        let aliases: BTreeSet<NodeAlias> = live
            .chain(planned)
            .filter(|spec| spec.role == NodeRole::Controller)
            .map(|spec| spec.alias.clone())
            .collect();
        if aliases.is_empty() {
            return Err(self.unknown_fact("the list of DolphinDB controllers", "it is empty"));
        }
        Ok(aliases)
    }

    /// The nodes that count as alive: the leader reports them as up, and they responded to the
    /// observer.
    pub fn live_nodes(&self) -> Result<BTreeSet<NodeAlias>, Reason> {
        self.nodes().map(cluster::up_nodes)
    }

    /// Returns the nodes that would go down with a host: those that its agent has in its
    /// installation, and those that the plan names.
    pub fn nodes_of(&self, host: &HostId) -> Result<BTreeSet<NodeAlias>, Reason> {
        let planned = self.cluster_rollout().and_then(|r| r.plan.host(host));
        let mut nodes: BTreeSet<NodeAlias> =
            planned.iter().flat_map(|h| h.nodes.iter().map(|n| n.alias.clone())).collect();
        match self.view.facts(host, self.cluster) {
            Some(observed) => {
                nodes.extend(observed.value.nodes.iter().map(|n| n.spec.alias.clone()));
            }
            None if nodes.is_empty() => return self.host_facts(host).map(|_| nodes),
            None => {}
        }
        Ok(nodes)
    }

    /// Returns the nodes that were down when the rollout was planned, and that an operator accepted
    /// as down, and the failed nodes. Once their host is done, they must be up like any other
    /// node.
    pub fn accepted_down(&self) -> BTreeSet<NodeAlias> {
        let Some(rollout) = self.cluster_rollout() else { return self.failed_nodes() };
        let mut down: BTreeSet<NodeAlias> = rollout.plan.down.iter().flatten().cloned().collect();
        if !down.is_empty() {
            let finished_runs = rollout.hosts.iter().filter(|run| run.phase() == HostPhase::Done);
            let finished_hosts: BTreeSet<&HostId> = finished_runs.map(|run| &run.host).collect();
            let hosts =
                rollout.plan.hosts.iter().filter(|host| finished_hosts.contains(&host.host));
            for node in hosts.flat_map(|host| &host.nodes) {
                down.remove(&node.alias);
            }
        }
        down.extend(self.failed_nodes());
        down
    }

    /// A host's nodes that have no process, according to its own host agent.
    pub fn exited_nodes(&self, host: &HostId) -> BTreeMap<NodeAlias, NodeRole> {
        let facts = self.host_facts(host).ok();
        let nodes = facts.iter().flat_map(|facts| &facts.nodes);
        let absent = nodes.filter(|node| node.process == ProcessState::Absent);
        absent.map(|node| (node.spec.alias.clone(), node.spec.role)).collect()
    }

    pub fn has_exited_data_nodes(&self, host: &HostId) -> bool {
        self.exited_nodes(host).values().any(|role| *role == NodeRole::DataNode)
    }

    /// A host's nodes that have no process, where an operator accepted that. It may take the
    /// upgrade to start them again next to nodes that run the new version. So this host goes
    /// next, and its nodes are not waited for.
    pub fn accepted_exited_nodes(&self, host: &HostId) -> BTreeMap<NodeAlias, NodeRole> {
        let accepts_all = self.rollout.is_none() && self.is_overridden(Gate::NodesUp);
        let mut exited = self.exited_nodes(host);
        // This runs for each of thousands of hosts, and hardly any has such a node.
        if !accepts_all && !exited.is_empty() {
            let accepted = self.accepted_down();
            exited.retain(|alias, _| accepted.contains(alias));
        }
        exited
    }

    /// Whether a host that is accepted as down, and not done yet, has replicas. They come back with
    /// it, and are counted then.
    pub fn has_accepted_down_replicas(&self) -> bool {
        let unfinished =
            self.rollout.iter().flat_map(|rollout| &rollout.hosts).filter(|run| !run.has_ended());
        unfinished.into_iter().any(|run| {
            self.accepted_exited_nodes(&run.host).values().any(|role| *role == NodeRole::DataNode)
        })
    }

    /// Computes which host agent claims which node.
    pub fn topology(&self) -> Topology {
        Topology::from_view(self.state, self.view, self.cluster)
    }

    /// Maps each node to its host, for the cluster's hosts whose agent has reported.
    pub fn node_owners(&self) -> BTreeMap<NodeAlias, HostId> {
        self.topology()
            .owners
            .into_iter()
            .filter_map(|(alias, mut hosts)| Some((alias, hosts.pop_first()?)))
            .collect()
    }

    /// Returns a fact's value, or a reason that says why it is unknown.
    pub fn require_known<T>(
        &self,
        fact: &'a Observed<T>,
        fact_name: &str,
    ) -> Result<&'a T, Reason> {
        match fact {
            Observed::Known(value) => Ok(value),
            Observed::Unknown(why) => Err(self.unknown_fact(fact_name, why)),
        }
    }

    /// The reason for an unknown fact of the cluster.
    pub fn unknown_fact(&self, fact_name: &str, why: &str) -> Reason {
        Reason::new(
            Code::FactUnknown,
            self.cluster.to_string(),
            format!("{fact_name} is unknown: {why}"),
            Remedy::automatic("Grayfin probes again automatically")
                .then("if this stays, fix what is named here"),
        )
    }

    /// The reason for an unknown fact of one host.
    pub fn unknown_host_fact(host: &HostId, fact_name: &str, why: &str) -> Reason {
        Reason::new(
            Code::FactUnknown,
            host.to_string(),
            format!("{fact_name} is unknown: {why}"),
            Remedy::automatic("Grayfin probes again automatically")
                .then(format!("if this stays, fix it on {host}")),
        )
    }

    /// The host whose agent probes the entire cluster.
    fn observer(&self) -> Option<&'a HostId> {
        let cluster = self.view.clusters.get(self.cluster)?;
        cluster.observer.as_ref().map(|observer| &observer.host)
    }

    fn ensure_fresh(
        &self,
        at_ms: u64,
        subject: &str,
        probing_host: Option<&HostId>,
    ) -> Result<(), Reason> {
        let age_ms = self.now_ms.saturating_sub(at_ms);
        if check_rule("fact-recent", age_ms <= self.policy.fact_age_max_ms) {
            return Ok(());
        }

        Err(Reason::new(
            Code::FactStale,
            subject,
            format!(
                "the last probe is {} old, {} are allowed",
                format_duration(age_ms),
                format_duration(self.policy.fact_age_max_ms)
            ),
            reprobe_remedy(probing_host),
        ))
    }

    fn stale_fact(&self, fact_name: &str, age_ms: u64, why: &str) -> Reason {
        Reason::new(
            Code::FactStale,
            self.cluster.to_string(),
            format!("{fact_name} is {} old: {why}", format_duration(age_ms)),
            reprobe_remedy(self.observer()),
        )
    }
}

/// The version that a host runs: the newest that its nodes report or have run, or else that of the
/// installed file.
pub(crate) fn host_version(
    state: &State,
    host: &HostId,
    facts: &HostFacts,
) -> Result<DdbVersion, Reason> {
    let has_failed = |node: &NodeAlias| {
        state.failed_host(&facts.cluster, host).is_some_and(|it| it.nodes.contains(node))
    };

    let mut newest = facts.installed.known().filter(|_| facts.has_software_drift());
    for node in &facts.nodes {
        match &node.version {
            // For a node that does not run, or has failed, the installed file's version counts.
            Observed::Unknown(_)
                if node.process == ProcessState::Absent || has_failed(&node.spec.alias) => {}
            Observed::Unknown(why) => {
                let fact_name = format!("the version of `{}`", node.spec.alias);
                return Err(GateInput::unknown_host_fact(host, &fact_name, why));
            }
            Observed::Known(version) => newest = newest.max(Some(version)),
        }
    }

    match (newest, &facts.installed) {
        (Some(version), _) | (None, Observed::Known(version)) => Ok(version.clone()),
        (None, Observed::Unknown(why)) => Err(unidentified_executable(facts)
            .unwrap_or_else(|| GateInput::unknown_host_fact(host, "the host's version", why))),
    }
}

/// Only a running node tells its version, so no further probe helps.
pub(super) fn unidentified_executable(facts: &HostFacts) -> Option<Reason> {
    let why = facts.installed.why_unknown()?;
    let is_down =
        !facts.nodes.is_empty() && facts.nodes.iter().all(|it| it.process == ProcessState::Absent);
    (is_down && facts.agent_status.open_lock.is_none()).then(|| Reason {
        remedy: "start one node, so that its version is known. Take the DolphinDB agent, which \
                 keeps no metadata; but first call `setDatanodeRestartInterval(0)` on the \
                 controllers, if they restart data nodes"
            .into(),
        ..GateInput::unknown_host_fact(&facts.host, "the host's version", why)
    })
}
