//! This coordinator's current observations. Never persisted: a new leader starts with an empty view
//! and waits until it is fresh (S9).
//!
//! All times in here are milliseconds of the coordinator's own monotonic clock, from any origin.
//!
//! Ten thousand host agents report every few seconds. Time-dependent state is therefore updated for
//! watched clusters only ([`View::watched_clusters`]), and facts are shared, so that a copy is
//! cheap.

pub mod cluster;
mod probes;
mod restarts;
pub mod timers;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use grayfin_types::{
    ClusterId, Code, DdbVersion, HostId, LedgerId, NodeAlias, OrderNumber, RolloutId, Token,
    caveats::SkipReason,
    cluster::ClusterFacts,
    host::{HostFacts, NodeSpec, ProcessState},
    host_sequence::{Report, ReportKind},
    packages::{PackageTransfer, TransferState},
    plan::CanarySpec,
    reason::CheckReport,
    rollout::{CanaryStatus, HostPhase, RolloutState},
    traffic::TrafficState,
    windows::Span,
};

use crate::state::{
    CanaryPhase, CheckMoment, CheckVerdict, HostRun, Rollout, StagingProgress, State,
};

pub use cluster::{AdHocProbe, ChunkScan, ClusterView, Observer};
pub(crate) use cluster::{exceeds_baseline_max, is_majority, under_replicated, votes_for};

/// How long an observer may be silent before another host is asked: three probes at the default
/// interval of 5 s, the default limit for the age of facts.
pub const OBSERVER_SILENT_MS: u64 = 15_000;

/// How long a host agent's report about a node that does not start stays valid. The agent repeats
/// it after each attempt, and attempts are at most a minute apart.
const TROUBLE_MS: u64 = 90_000;

/// An observation, with the time at which it was received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Timestamped<T> {
    /// When it was received, by this coordinator's monotonic clock.
    pub at_ms: u64,
    /// What was seen.
    pub value: T,
}

/// What a host agent reported in its hello about one cluster (S2).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fence {
    /// Tokens up to this one are refused.
    pub fenced_up_to: Token,
    /// The token of the lock that is open there.
    pub open_lock: Option<Token>,
    /// The last order that it ran.
    pub last_order: OrderNumber,
}

/// The leader's record of a connected host agent's session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AgentConnection {
    /// The session's number: unique in this coordinator's process, and higher for a later session.
    /// It does not come from the host agent, because one that reconnects before its old
    /// session has ended would end both.
    pub session: u64,
    /// When it connected.
    pub since_ms: u64,
    /// The ledger's random id.
    pub ledger_id: LedgerId,
    /// What S2 needs, by cluster.
    pub fences: BTreeMap<ClusterId, Fence>,
}

/// What is known of one host.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HostView {
    /// Its agent's connection.
    pub connection: Option<AgentConnection>,
    /// When the last connection ended.
    pub lost_ms: Option<u64>,
    /// Its last facts, by cluster.
    pub facts: BTreeMap<ClusterId, Arc<Timestamped<HostFacts>>>,
    /// The boot of its machine in which all nodes of a cluster were last seen to run.
    pub ran_in: BTreeMap<ClusterId, String>,
    /// When each node's process was last seen to change.
    pub changed_ms: BTreeMap<(ClusterId, NodeAlias), u64>,
    /// The nodes whose new process has not been ready yet.
    pub starting: BTreeSet<(ClusterId, NodeAlias)>,
    /// Its nodes when its last connection ended.
    pub former_nodes: BTreeMap<ClusterId, Vec<NodeSpec>>,
}

impl HostView {
    /// Its nodes by its last report, however old.
    pub(crate) fn last_nodes(&self, cluster: &ClusterId) -> Vec<&NodeSpec> {
        match self.facts.get(cluster) {
            Some(facts) => facts.value.nodes.iter().map(|node| &node.spec).collect(),
            None => self.former_nodes.get(cluster).into_iter().flatten().collect(),
        }
    }

    fn forget_facts(&mut self) {
        for (cluster, facts) in std::mem::take(&mut self.facts) {
            self.former_nodes
                .insert(cluster, facts.value.nodes.iter().map(|node| node.spec.clone()).collect());
        }
    }
}

/// A canary's transient report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LiveCanary {
    /// The host on which the canary writes.
    pub host: HostId,
    /// Which writer.
    pub epoch: u64,
    /// What it reported.
    pub status: CanaryStatus,
    /// Its report before this one had a problem.
    pub had_problem: bool,
    /// When a report last showed a new acknowledgement.
    pub acked_ms: Option<u64>,
    /// When writes last failed through all nodes, during an election or a recovery.
    pub blocked_ms: Option<u64>,
}

/// The phase of the host that a rollout is working on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ActiveHost {
    /// The host and its phase; `None` between two hosts.
    pub phase: Option<(HostId, HostPhase)>,
    /// Since when; `None` if the phase began before this coordinator observed it.
    pub since_ms: Option<u64>,
}

/// The result of a run of the site check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SiteCheckResult {
    /// The rollout's moment when the run began.
    pub moment: CheckMoment,
    pub verdict: CheckVerdict,
    /// The end of its output.
    pub output: String,
    /// Why it is broken; otherwise empty.
    pub error: String,
    /// By then the next run has ended, unless something is stuck.
    pub valid_until_ms: u64,
}

/// What the leader knows of itself.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CoordinatorFacts {
    /// For the commands that it prints.
    pub config_file: String,
    /// Its group has other members.
    pub has_peers: bool,
    /// Equal to that of a host agent on the same machine.
    pub boot_id: Option<String>,
    /// Its time zone, which stands for that of the hosts.
    pub utc_offset_ms: i64,
    /// The free space for the state of each coordinator that was asked, by its id.
    pub free_bytes: BTreeMap<u64, u64>,
    pub free_floor_bytes: u64,
    /// Where hosts join; `None` if it issues no certificates.
    pub join_address: Option<String>,
    /// For each host agent that runs and gets no session: why, and what helps.
    pub refusals: BTreeMap<HostId, String>,
}

/// All current observations.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct View {
    pub hosts: BTreeMap<HostId, HostView>,
    pub clusters: BTreeMap<ClusterId, ClusterView>,
    /// Transient reports of canaries, by rollout.
    pub canaries: BTreeMap<RolloutId, Timestamped<LiveCanary>>,
    /// The last transient progress report of each host's sequence.
    pub progress: BTreeMap<HostId, Report>,
    /// The last transient report of each host's sequence: its progress, or a node's state.
    pub transient_reports: BTreeMap<HostId, Report>,
    /// What keeps a host's nodes from starting while its agent keeps retrying.
    pub troubles: BTreeMap<HostId, Timestamped<Report>>,
    /// How long everything has been healthy after a host, by rollout.
    pub soaks: BTreeMap<RolloutId, Soak>,
    /// Since when each rollout has been in its state.
    pub stages: BTreeMap<RolloutId, Timestamped<RolloutState>>,
    /// The phase of each rollout's current host.
    pub turns: BTreeMap<RolloutId, ActiveHost>,
    /// How long each rollout has waited for scheduled jobs since its last host, as of the last
    /// tick.
    pub job_waits: BTreeMap<RolloutId, Timestamped<u64>>,
    /// When the client of each turn last renewed it.
    pub renewals: BTreeMap<RolloutId, u64>,
    /// Since when each rollout has been in its state with this many hosts staged.
    pub staged: BTreeMap<RolloutId, Timestamped<(RolloutState, usize)>>,
    /// Since when each canary has been in its phase, with its epoch.
    pub canary_phases: BTreeMap<RolloutId, Timestamped<(CanaryPhase, u64)>>,
    /// Since when a complete response from the canary has been awaited, by rollout, host and order
    /// number.
    pub checks_since: BTreeMap<(RolloutId, HostId, OrderNumber), u64>,
    /// Since when each rollout has waited for something other than what is recorded.
    pub waits_since: BTreeMap<RolloutId, u64>,
    /// When this coordinator began to lead.
    pub first_tick_ms: Option<u64>,
    pub limits: timers::SiteLimits,
    pub coordinator: CoordinatorFacts,
    /// The clusters for which Grayfin is on duty.
    pub duties: BTreeMap<ClusterId, timers::Duty>,
    /// The watched clusters that lack a node or a copy. Their chunks are scanned.
    pub unhealthy: BTreeSet<ClusterId>,
    /// When each rollout last rested, and so requested no chunk scans.
    pub rested_until_ms: BTreeMap<RolloutId, u64>,
    pub wait_timers: BTreeMap<RolloutId, timers::WaitTimer>,
    /// Since when each rollout has had its lock without a change of its state.
    pub held: BTreeMap<RolloutId, Timestamped<(Token, RolloutState)>>,
    /// Since when time counts for upgrades that may prove something, with what is recorded, and
    /// whether it counts.
    pub trials: BTreeMap<RolloutId, Timestamped<(u64, u64, bool)>>,
    /// The latest result of each rollout's site check.
    pub site_checks: BTreeMap<RolloutId, SiteCheckResult>,
    /// What each host with the hook `admit` has reported last. Unlike its facts, this outlasts its
    /// session.
    pub traffic: BTreeMap<(ClusterId, HostId), TrafficState>,
    /// The progress of package transfers to the hosts.
    pub packages: PackageTransfers,
    /// Fleet-wide observations.
    pub fleet: FleetView,
}

impl View {
    /// Records a host agent's connection. It replaces an older connection of the same host, but
    /// never a newer one.
    pub fn on_connected(&mut self, host: &HostId, connection: AgentConnection) {
        let entry = self.hosts.entry(host.clone()).or_default();
        if entry.connection.as_ref().is_some_and(|newer| newer.session > connection.session) {
            return;
        }

        // Facts of an earlier connection may be those of an earlier host agent process.
        entry.forget_facts();
        for cluster in connection.fences.keys() {
            // A new agent process numbers its probes (`look`) from the beginning. Reset the stored
            // number, so that its next probe counts as newer.
            let last = self.clusters.get_mut(cluster).and_then(|it| it.facts.as_mut());
            if let Some(last) = last.filter(|last| last.value.seen_from == *host) {
                last.value.probe_seq = 0;
            }
        }
        entry.connection = Some(connection);
    }

    /// Records that a connection ended. Does nothing if the host has another one by now.
    pub fn on_disconnected(&mut self, host: &HostId, session: u64, now_ms: u64) {
        if let Some(entry) = self.hosts.get_mut(host)
            && entry.connection.as_ref().is_some_and(|it| it.session == session)
        {
            entry.connection = None;
            entry.lost_ms = Some(now_ms);
            entry.forget_facts();
        }
    }

    pub fn is_connected(&self, host: &HostId) -> bool {
        self.hosts.get(host).is_some_and(|it| it.connection.is_some())
    }

    /// Stores a host agent's facts about its own host, unless it is not connected or newer facts
    /// are stored.
    pub(crate) fn store_host_facts(&mut self, facts: HostFacts, now_ms: u64) -> bool {
        let Some(entry) = self.hosts.get_mut(&facts.host).filter(|it| it.connection.is_some())
        else {
            return false;
        };

        let cluster = facts.cluster.clone();
        // `look` numbers the probes of one host agent.
        let is_newer = entry
            .facts
            .get(&cluster)
            .is_none_or(|stored| stored.value.probe_seq <= facts.probe_seq);
        if !is_newer {
            return false;
        }

        let key = (cluster.clone(), facts.host.clone());
        match &facts.traffic {
            Some(traffic) => self.traffic.insert(key, traffic.state),
            None => self.traffic.remove(&key),
        };
        if facts.nodes.iter().all(|node| matches!(node.process, ProcessState::Running(_))) {
            entry.ran_in.insert(cluster.clone(), facts.boot_id.clone());
        }

        track_process_changes(entry, &facts, now_ms);
        entry.facts.insert(cluster, Arc::new(Timestamped { at_ms: now_ms, value: facts }));
        true
    }

    /// Removes and returns the facts of a host's probe with this number, to build those of a later
    /// probe from them. `None` if that is not the stored probe.
    pub fn take_facts(
        &mut self,
        host: &HostId,
        cluster: &ClusterId,
        probe_number: u64,
    ) -> Option<HostFacts> {
        let facts = &mut self.hosts.get_mut(host)?.facts;
        facts.get(cluster).filter(|it| it.value.probe_seq == probe_number)?;
        Some(Arc::unwrap_or_clone(facts.remove(cluster)?).value)
    }

    /// Stores an observer's facts about a cluster, unless it is not the designated observer (S9).
    pub(crate) fn store_cluster_facts(
        &mut self,
        state: &State,
        facts: ClusterFacts,
        now_ms: u64,
    ) -> bool {
        let Some(entry) = self.clusters.get_mut(&facts.cluster) else { return false };
        if entry.observer.as_ref().is_none_or(|it| it.host != facts.seen_from) {
            return false;
        }
        let stuck_after_ms = state
            .active_rollout(&facts.cluster)
            .map_or(u64::MAX, |it| it.plan.policy.constructing_look_ms);
        entry.record_probe(facts, now_ms, stuck_after_ms)
    }

    /// Returns the number of the last scan of a cluster's chunks that is known here; 0 where none
    /// is.
    pub fn known_scan(&self, cluster: &ClusterId) -> u64 {
        let chunks = self.clusters.get(cluster).and_then(|it| it.chunks.as_ref());
        chunks.map_or(0, |scan| scan.facts.scan)
    }

    /// Returns how long the last scan of a cluster's chunks took, in milliseconds; 0 if none is known.
    pub(crate) fn scan_ms(&self, cluster: &ClusterId) -> u64 {
        let chunks = self.clusters.get(cluster).and_then(|it| it.chunks.as_ref());
        chunks.map_or(0, |scan| scan.facts.scan_ms)
    }

    /// Records a canary's transient report (order number 0). A response to an order is proposed as
    /// [`crate::Cmd::CanaryReported`] instead. Only reports from the host that runs the writer
    /// count.
    pub fn record_canary_report(
        &mut self,
        state: &State,
        rollout: &RolloutId,
        host: &HostId,
        epoch: u64,
        status: CanaryStatus,
        now_ms: u64,
    ) {
        let is_writer =
            |it: &&Rollout| it.canary.epoch == epoch && it.canary.phase.host() == Some(host);
        let Some(Rollout { cluster, .. }) = state.rollouts.get(rollout).filter(is_writer) else {
            return;
        };

        let previous = self.canaries.get(rollout).map(|it| &it.value);
        let had_problem = previous.is_some_and(|it| it.status.problem.is_some());
        let acked_ms = previous.filter(|it| it.epoch == epoch).and_then(|it| {
            (status.acknowledged > it.status.acknowledged).then_some(now_ms).or(it.acked_ms)
        });
        let is_blocked = self.are_writes_blocked(cluster, &status, now_ms);
        let blocked_ms = is_blocked.then_some(now_ms).or_else(|| previous?.blocked_ms);

        let host = host.clone();
        let value = LiveCanary { host, epoch, status, had_problem, acked_ms, blocked_ms };
        self.canaries.insert(rollout.clone(), Timestamped { at_ms: now_ms, value });
    }

    /// Records a transient progress report (position 0, [`ReportKind::Progress`]); `decide` has one
    /// committed periodically. Other reports are proposed as they arrive.
    pub fn record_progress(&mut self, report: Report) {
        self.record_last_report(&report);
        self.progress.insert(report.host.clone(), report);
    }

    /// Records a host agent's transient report, for status displays.
    pub fn record_last_report(&mut self, report: &Report) {
        if matches!(report.kind, ReportKind::Progress { .. } | ReportKind::Node { .. }) {
            self.transient_reports.insert(report.host.clone(), report.clone());
        }
    }

    /// Records that a host agent cannot start a node yet. A failure that ends its step is durable,
    /// and is not recorded here.
    pub fn record_problem(&mut self, report: &Report, now_ms: u64) {
        if report.position == 0 && matches!(report.kind, ReportKind::Failed { .. }) {
            let trouble = Timestamped { at_ms: now_ms, value: report.clone() };
            self.troubles.insert(report.host.clone(), trouble);
        } else if report.position > 0 || matches!(report.kind, ReportKind::Progress { .. }) {
            self.troubles.remove(&report.host);
        }
    }

    /// Returns what keeps the nodes of a host from starting: its code and message. The host agent
    /// keeps repeating it while it lasts.
    pub(crate) fn problem_of(&self, run: &HostRun, now_ms: u64) -> Option<(Code, &str)> {
        let HostPhase::Working { step } = run.phase() else { return None };
        let trouble = self.troubles.get(&run.host)?;
        let report = &trouble.value;
        let is_fresh = now_ms.saturating_sub(trouble.at_ms) <= TROUBLE_MS;
        let ReportKind::Failed { code, message } = &report.kind else { return None };
        let is_current =
            is_fresh && run.token == Some(report.token) && (report.undo || report.step == step);
        is_current.then_some((*code, message))
    }

    /// Requests probes of a cluster until `until_ms`, for a query about a plan or hosts. With a
    /// version, its packages are checked and backups are measured as well.
    pub fn request_probes(
        &mut self,
        cluster: &ClusterId,
        package: Option<DdbVersion>,
        until_ms: u64,
    ) {
        // All queries about a cluster share one request. A later one is merged into it, so that it
        // does not end the probes that an earlier one still waits for.
        let entry = self.clusters.entry(cluster.clone()).or_default();
        let package =
            package.or_else(|| entry.demand.as_ref().and_then(|demand| demand.package.clone()));
        let until_ms = entry.demand.as_ref().map_or(until_ms, |it| it.until_ms.max(until_ms));
        let questions = entry.demand.as_ref().map_or(0, |it| it.questions).saturating_add(1);
        let canary = entry.demand.take().map_or(CanarySpec::Off, |demand| demand.canary);
        entry.demand = Some(AdHocProbe { until_ms, package, questions, canary });
    }

    /// A caller that requested probes has them, or no longer waits. The cluster is still probed,
    /// but after the last query no longer deeply: that costs a hundred times as much.
    pub fn finish_probe_request(&mut self, cluster: &ClusterId) {
        let demand = self.clusters.get_mut(cluster).and_then(|entry| entry.demand.as_mut());
        if let Some(demand) = demand {
            demand.questions = demand.questions.saturating_sub(1);
            if demand.questions == 0 {
                demand.package = None;
            }
        }
    }

    /// Returns the clusters that have to be probed: somebody queries them, a rollout is in
    /// progress, Grayfin is on duty, or a wave's soak is due for a check.
    pub fn watched_clusters(&self, state: &State) -> BTreeSet<ClusterId> {
        let active = state.unfinished_rollouts().flat_map(|rollout| {
            state
                .colocated_clusters(&rollout.cluster, rollout.plan.turn.as_ref())
                .chain([&rollout.cluster])
        });
        let queried = self.clusters.iter().filter(|(_, it)| it.demand.is_some()).map(|(id, _)| id);
        active
            .chain(queried)
            .chain(state.clusters_on_duty())
            .chain(self.duties.keys())
            .chain(self.fleet.soak_checks.keys().filter(|it| self.fleet.is_checking(it)))
            .cloned()
            .collect()
    }

    /// Returns whether a cluster is one of [`Self::watched_clusters`].
    pub(crate) fn is_watched(&self, state: &State, cluster: &ClusterId) -> bool {
        self.clusters.get(cluster).is_some_and(|it| it.demand.is_some())
            || state.active_rollout(cluster).is_some()
            || self.duties.contains_key(cluster)
            || self.fleet.is_checking(cluster)
            || state.colocated_turns(cluster).next().is_some()
    }

    /// Copies the part of the view that a cluster's plan depends on, because the plan is built
    /// outside the shared lock.
    #[must_use]
    pub fn for_plan(&self, state: &State, cluster: &ClusterId) -> Self {
        // Other clusters of its machines count as well: their open locks, and in a turn their
        // health.
        let shared = state.hosts_of(cluster).flat_map(|host| host.clusters.iter());
        let clusters: BTreeSet<&ClusterId> = shared.chain([cluster]).collect();
        let hosts = clusters.iter().flat_map(|cluster| state.hosts_of(cluster));
        let host_views = hosts.filter_map(|it| self.hosts.get_key_value(&it.host));
        let cluster_hosts = state.hosts_of(cluster);
        let transfers =
            cluster_hosts.filter_map(|it| self.packages.by_host.get_key_value(&it.host));
        let by_host = transfers.map(|(host, it)| (host.clone(), it.clone())).collect();
        let cluster_views =
            clusters.iter().filter_map(|cluster| self.clusters.get_key_value(*cluster));

        Self {
            hosts: host_views.map(|(host, view)| (host.clone(), view.clone())).collect(),
            clusters: cluster_views.map(|(id, view)| (id.clone(), view.clone())).collect(),
            fleet: self.fleet.clone(),
            limits: self.limits,
            coordinator: self.coordinator.clone(),
            renewals: self.renewals.clone(),
            stages: self.stages.clone(),
            packages: PackageTransfers { by_host },
            ..Self::default()
        }
    }

    /// Applies the changes that time alone causes: observers that fall silent, probe requests that
    /// expire.
    pub(crate) fn advance_clock(&mut self, state: &State, now_ms: u64) {
        for cluster_view in self.clusters.values_mut() {
            cluster_view.demand.take_if(|demand| demand.until_ms < now_ms);
        }

        let watched = self.watched_clusters(state);
        for (cluster, cluster_view) in &mut self.clusters {
            if !watched.contains(cluster) {
                cluster_view.observer = None;
            }
        }
        for cluster in &watched {
            self.designate_observer(state, cluster, now_ms);
        }

        self.evict_finished(state);
        self.track_stages(state, now_ms);
        self.track_checks(state, now_ms);
        self.track_locks(state, now_ms);
        self.track_candidates(state, now_ms);
    }

    /// Returns a host's facts about a cluster.
    pub fn facts(&self, host: &HostId, cluster: &ClusterId) -> Option<&Timestamped<HostFacts>> {
        self.hosts.get(host)?.facts.get(cluster).map(AsRef::as_ref)
    }

    /// Whether a node has got a new process, and has not been ready since.
    pub(crate) fn is_starting(&self, host: &HostId, cluster: &ClusterId, node: &NodeAlias) -> bool {
        let mut starting = self.hosts.get(host).into_iter().flat_map(|it| &it.starting);
        starting.any(|(id, alias)| id == cluster && alias == node)
    }

    /// Returns the boot ID that a host's agent reports now.
    pub fn boot_id(&self, host: &HostId) -> Option<&str> {
        let facts = self.hosts.get(host)?.facts.values();
        facts.map(|it| it.value.boot_id.as_str()).find(|id| !id.is_empty())
    }

    /// The client of a turn still waits for it, or runs its tool.
    pub fn renew_turn(&mut self, turn: &RolloutId, now_ms: u64) {
        self.renewals.insert(turn.clone(), now_ms);
    }

    /// Returns the fencing token of a lock that is open at a host, as its agent last reported.
    pub fn open_lock(&self, host: &HostId, cluster: &ClusterId) -> Option<Token> {
        let entry = self.hosts.get(host)?;
        if let Some(facts) = entry.facts.get(cluster) {
            return facts.value.agent_status.open_lock;
        }
        entry.connection.as_ref()?.fences.get(cluster)?.open_lock
    }

    fn evict_finished(&mut self, state: &State) {
        let is_active =
            |id: &RolloutId| state.rollouts.get(id).is_some_and(|it| !it.state.is_final());
        self.canaries.retain(|id, _| is_active(id));
        self.soaks.retain(|id, _| is_active(id));
        self.wait_timers.retain(|id, _| is_active(id));
        self.rested_until_ms.retain(|id, _| is_active(id));
        self.stages.retain(|id, _| is_active(id));
        self.turns.retain(|id, _| is_active(id));
        self.job_waits.retain(|id, _| is_active(id));
        self.renewals.retain(|id, _| is_active(id));
        self.staged.retain(|id, _| is_active(id));
        self.canary_phases.retain(|id, _| is_active(id));

        // A halt discards the site check's result, so that a resume runs the check again.
        let is_halted = |id: &RolloutId| {
            state.rollouts.get(id).is_some_and(|it| it.state == RolloutState::Halted)
        };
        self.site_checks.retain(|id, _| is_active(id) && !is_halted(id));
    }

    /// Tracks since when rollouts and canaries have been in their current states.
    fn track_stages(&mut self, state: &State, now_ms: u64) {
        for rollout in state.unfinished_rollouts() {
            let id = &rollout.id;
            track_change(&mut self.stages, id, rollout.state, now_ms);

            self.track_job_wait(rollout, now_ms);
            self.track_host_phase(rollout, now_ms);

            let staged_count =
                rollout.hosts.iter().filter(|run| run.staging == StagingProgress::Done).count();
            track_change(&mut self.staged, id, (rollout.state, staged_count), now_ms);
            let canary = (rollout.canary.phase.clone(), rollout.canary.epoch);
            track_change(&mut self.canary_phases, id, canary, now_ms);
        }
    }

    /// Sums the milliseconds that a rollout has spent waiting for jobs before its next host.
    fn track_job_wait(&mut self, rollout: &Rollout, now_ms: u64) {
        let id = &rollout.id;
        let job_wait =
            self.job_waits.entry(id.clone()).or_insert(Timestamped { at_ms: now_ms, value: 0 });
        let tick_ms = now_ms.saturating_sub(job_wait.at_ms);
        job_wait.at_ms = now_ms;
        let waits_for =
            |codes: &[Code]| rollout.waiting.iter().any(|reason| codes.contains(&reason.code));
        if waits_for(&[Code::WindowClosed])
            || rollout.current_host().is_some_and(HostRun::is_upgraded)
        {
            job_wait.value = 0;
        } else if waits_for(&[Code::JobDue, Code::MemoryLoss]) {
            // A scheduled job that has begun holds the host back as a batch job, so the wait for
            // what is in memory counts too.
            job_wait.value = job_wait.value.saturating_add(tick_ms);
        }
    }

    /// Tracks since when a rollout's current host has been in its phase.
    fn track_host_phase(&mut self, rollout: &Rollout, now_ms: u64) {
        let id = &rollout.id;
        let phase = rollout.current_host().map(|run| (run.host.clone(), run.phase()));
        let previous = self.turns.get(id);
        if previous.is_none_or(|turn| turn.phase != phase) {
            // The start of the first phase that this leader sees is unknown.
            let since_ms = previous.map(|_| now_ms);
            self.turns.insert(id.clone(), ActiveHost { phase, since_ms });
        }
    }

    fn track_locks(&mut self, state: &State, now_ms: u64) {
        let mut timers = BTreeMap::new();
        for lock in state.locks.values() {
            let Some(rollout) = state.rollouts.get(&lock.rollout) else { continue };
            let current = Timestamped { at_ms: now_ms, value: (lock.token, rollout.state) };
            let previous = self.held.remove(&rollout.id).filter(|it| it.value == current.value);
            timers.insert(rollout.id.clone(), previous.unwrap_or(current));
        }
        self.held = timers;
    }

    fn track_checks(&mut self, state: &State, now_ms: u64) {
        let mut awaited = BTreeMap::new();
        let is_read = |it: &&Rollout| !it.state.is_final() || it.has_unverified_rows();
        for rollout in state.rollouts.values().filter(is_read) {
            for (host, check) in rollout.canary.checks.iter().filter(|(_, it)| !it.is_complete()) {
                let key = (rollout.id.clone(), host.clone(), check.number);
                let since = self.checks_since.get(&key).copied().unwrap_or(now_ms);
                awaited.insert(key, since);
            }
        }
        self.checks_since = awaited;
    }
}

/// Tracks when each node's process last changed, and whether it has been ready since. Forgets nodes
/// that no longer exist.
fn track_process_changes(host: &mut HostView, facts: &HostFacts, now_ms: u64) {
    let cluster = &facts.cluster;
    let previous_nodes = host.facts.get(cluster).into_iter().flat_map(|it| &it.value.nodes);
    for old in previous_nodes {
        let new = facts.nodes.iter().find(|new| new.spec.alias == old.spec.alias);
        if new.is_some_and(|new| old.process != new.process) {
            let key = (cluster.clone(), old.spec.alias.clone());
            host.changed_ms.insert(key.clone(), now_ms);
            host.starting.insert(key);
        }
    }

    let node = |alias: &NodeAlias| facts.nodes.iter().find(|node| node.spec.alias == *alias);
    host.changed_ms.retain(|(id, alias), _| id != cluster || node(alias).is_some());
    host.starting.retain(|(id, alias)| {
        id != cluster || node(alias).is_some_and(|it| it.ready.known() != Some(&true))
    });
}

/// Records a rollout's value with the current time, if the value has changed.
fn track_change<T: PartialEq>(
    entries: &mut BTreeMap<RolloutId, Timestamped<T>>,
    id: &RolloutId,
    value: T,
    now_ms: u64,
) {
    if entries.get(id).is_none_or(|entry| entry.value != value) {
        entries.insert(id.clone(), Timestamped { at_ms: now_ms, value });
    }
}

/// The latest download status that each host agent reported.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PackageTransfers {
    by_host: BTreeMap<HostId, (u64, Vec<PackageTransfer>)>,
}

impl PackageTransfers {
    /// Records the latest report on a host agent's stream with this number. Reports on an older
    /// stream are ignored.
    pub fn record_report(&mut self, host: &HostId, stream: u64, transfers: Vec<PackageTransfer>) {
        if self.by_host.get(host).is_none_or(|(current, _)| *current <= stream) {
            self.by_host.insert(host.clone(), (stream, transfers));
        }
    }

    /// A stream has ended; nothing happens if the host has another one by now.
    pub fn on_stream_ended(&mut self, host: &HostId, stream: u64) {
        if self.by_host.get(host).is_some_and(|(current, _)| *current == stream) {
            self.by_host.remove(host);
        }
    }

    /// Returns a package's transfer state at a host. `None` if its agent has no stream.
    pub fn transfer_state(
        &self,
        host: &HostId,
        cluster: &ClusterId,
        file: &str,
    ) -> Option<&TransferState> {
        let (_, transfers) = self.by_host.get(host)?;
        let transfer = transfers.iter().find(|it| &it.cluster == cluster && it.file == file);
        Some(transfer.map_or(&TransferState::Unknown, |it| &it.transfer_state))
    }
}

/// A period in which a cluster's hosts may be taken down.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenWindow {
    /// From when until when.
    pub span: Span,
    /// Its start, formatted in its time zone.
    pub begins: String,
}

/// What is known of a fleet. The driver keeps the times current, because the core has neither a
/// clock nor time zones.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FleetView {
    /// The wall clock, milliseconds since 1970.
    pub wall_ms: u64,
    /// When it was read, by the view's clock.
    pub wall_read_ms: u64,
    /// Since when this coordinator has been observing, by the view's clock. Before that no host
    /// agent was connected.
    pub since_ms: Option<u64>,
    /// The recent, present and next openings of each cluster that is bounded by windows or
    /// freezes, in order. They do not overlap.
    pub openings: BTreeMap<ClusterId, Arc<Vec<OpenWindow>>>,
    /// For each cluster of a fleet rollout, one node that is down or fails its clients after its
    /// upgrade, and since when by the view's clock.
    pub down: BTreeMap<ClusterId, (NodeAlias, u64)>,
    /// Upgraded nodes that are down, and had a full volume then. They blame no version.
    pub(crate) full_volume_exits: BTreeSet<(ClusterId, NodeAlias)>,
    /// For the clusters that are in their wave's soak, unless the canary is off.
    pub soak_checks: BTreeMap<ClusterId, SoakCheck>,
}

impl FleetView {
    /// Whether a cluster's nodes are being queried for its wave's soak.
    pub(crate) fn is_checking(&self, cluster: &ClusterId) -> bool {
        self.soak_checks.get(cluster).is_some_and(|it| it.round_since_ms.is_some())
    }
}

/// The rounds of queries in a wave's soak. A round lasts until every node has answered.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SoakCheck {
    /// When the running round began, by the view's clock.
    pub(crate) round_since_ms: Option<u64>,
    /// When the last round ended, by the wall clock.
    pub(crate) passed_ms: Option<u64>,
    /// Why it could query nothing.
    pub(crate) not_checked: Option<SkipReason>,
    /// A node that fails its clients in the running round, and how.
    pub(crate) failure: Option<(NodeAlias, String)>,
}

/// The soak of the host that is up and waits for the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Soak {
    pub host: HostId,
    /// Its lock's fencing token; 0 in a soak without a lock.
    pub token: Token,
    /// A retry or resume restarts the soak.
    pub attempt: u32,
    /// When it was first sampled.
    pub began_ms: u64,
    /// Since when every sample has been good; none if the last one was bad.
    pub good_since_ms: Option<u64>,
    /// The last probe of the whole cluster that counted.
    pub last_look_ms: Option<u64>,
    /// The leader while it has been good.
    pub leader: Option<NodeAlias>,
    /// How often the soak restarted.
    pub restarts: u32,
    /// The results of the checks in the last sample.
    pub findings: Vec<CheckReport>,
    /// By `table/action`. A restart of the soak keeps them.
    pub feeds: BTreeMap<String, FeedHistory>,
}

/// When a feed has got messages on as many nodes as before the stop, since the host's join.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FeedHistory {
    /// `None` while it does not.
    pub(crate) flowing_since_ms: Option<u64>,
    pub(crate) last_flow_ms: Option<u64>,
    /// It has done so for long enough to show that the restart has not ended it.
    pub(crate) has_survived: bool,
}

impl Soak {
    /// Returns how long the cluster has been healthy, as far as probes prove it.
    pub fn soaked_ms(&self) -> Option<u64> {
        Some(self.last_look_ms?.saturating_sub(self.good_since_ms?))
    }
}

/// The canary's results, including its writer's last report.
pub(crate) fn live_canary_status(rollout: &Rollout, view: Option<&View>) -> CanaryStatus {
    let live = view
        .and_then(|view| view.canaries.get(&rollout.id))
        .filter(|it| it.value.epoch == rollout.canary.epoch)
        .map(|it| &it.value.status);
    let mut canary = rollout.canary_status(live);
    // While rows are read again, what was missing still counts.
    if let Some(loss) = rollout.loss.as_ref().filter(|loss| loss.rows > canary.lost) {
        (canary.lost, canary.lost_examples) = (loss.rows, loss.examples.clone());
    }
    canary
}
