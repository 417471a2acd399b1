//! The interface through which steps probe and command DolphinDB nodes.
//!
//! Steps decide by what they see here and on the host; they speak no protocol. The real
//! implementation queries the nodes (`crate::probe`); the one in the tests fakes a small cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use grayfin_agent_core::guard::{GuardInput, check_safety};
use grayfin_types::{
    CheckName, Code, DdbVersion, NodeAlias,
    host::MemoryObject,
    host::PendingSetting,
    host::{MemoryInventory, NodeSpec, Problem, ProcessIdentity, ProcessState},
    ids::NodeRole,
    reason::Observed,
    rule::rule_enforced,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::Instant;

use crate::{
    checks::is_hard_blocker,
    ddb::{CallOptions, catalogue::count_own_chunks},
    host::logs::scripts::{ScriptRun, read_runs},
    host::{logs, software::file_id, state_dirs::NodeSource},
    packages::Inspection,
    probe::{CommandError, Prober, Topology, cluster::LiveSettings, host::Refresh, run_blocking},
    step_context::{Boxed, Context, Poller, StepError},
    step_summary::StepSummary,
};

/// A node of this host, with its process if it runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalNode {
    pub spec: NodeSpec,
    /// Its process; `None` if it is known not to run.
    pub process: Option<ProcessIdentity>,
    /// Its log file, if known.
    pub log: Option<PathBuf>,
}

/// A node's version, readiness and leader, as the steps need them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeSelfReport {
    pub version: Observed<DdbVersion>,
    pub ready: Observed<bool>,
    /// For a controller: the leader that it reports.
    pub leader: Option<Observed<NodeAlias>>,
    /// Whether its log has the start marker after the marked position.
    pub start_marker: Observed<bool>,
    /// The node responded, although perhaps unreadably.
    pub answered: bool,
}

/// Whether the leading controller accepted a request to start nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StartRequestOutcome {
    /// It accepted the request.
    Accepted,
    /// It refused, or could not be reached: the request has no effect.
    Rejected(String),
    /// It is unknown whether the request will take effect.
    Unknown(String),
}

/// The interface through which steps probe and command DolphinDB nodes.
pub trait NodeControl: Send + Sync + 'static {
    /// Every node configured for this host with its process. Fails if that is unknown, and if a
    /// process of the installation is no configured node.
    fn local_nodes<'a>(&'a self, ctx: &'a Context) -> Boxed<'a, Result<Vec<LocalNode>, StepError>>;

    /// Checks S4 from this host with fresh, direct probes: may the nodes in `gone` go down,
    /// together with those of this host that are down already?
    fn guard<'a>(
        &'a self,
        ctx: &'a Context,
        gone: &'a [NodeAlias],
    ) -> Boxed<'a, Result<StepSummary, StepError>>;

    /// Waits for a chunk scan that [`Self::guard`] has started: in a large cluster it takes
    /// minutes, and a guard has seconds. Returns whether one finished.
    fn await_chunk_scan<'a>(&'a self, _ctx: &'a Context) -> Boxed<'a, bool> {
        Box::pin(std::future::ready(false))
    }

    /// Re-probes what would keep this host's nodes from restarting (S14), except for checks that an
    /// operator overrode.
    fn restart_blockers<'a>(&'a self, ctx: &'a Context) -> Boxed<'a, Vec<Problem>>;

    /// What differs between the running nodes and their configuration; nothing if that cannot be
    /// compared.
    fn pending_settings<'a>(&'a self, ctx: &'a Context) -> Boxed<'a, Vec<PendingSetting>>;

    /// The home directory and running configuration of each node of this host.
    fn node_sources<'a>(
        &'a self,
        ctx: &'a Context,
    ) -> Boxed<'a, Result<Vec<NodeSource>, StepError>>;

    /// Asks data nodes to flush their caches, and waits a bounded time for transactions and redo
    /// logs. Whatever is still pending is noted in the summary, and is not an error.
    fn flush<'a>(
        &'a self,
        ctx: &'a Context,
        nodes: &'a [NodeSpec],
    ) -> Boxed<'a, Result<StepSummary, StepError>>;

    /// Asks the leading controller to start data and compute nodes.
    fn request_start<'a>(
        &'a self,
        ctx: &'a Context,
        nodes: &'a [NodeSpec],
    ) -> Boxed<'a, StartRequestOutcome>;

    /// What the nodes of this host hold only in memory; with `only`, just those nodes.
    fn memory_objects<'a>(
        &'a self,
        ctx: &'a Context,
        only: Option<&'a [NodeAlias]>,
    ) -> Boxed<'a, Result<MemoryInventory, StepError>>;

    fn running_queries<'a>(&'a self, nodes: &'a [NodeSpec]) -> Boxed<'a, super::RunningQueries>;

    /// The chunk count of each data node of this host that reports one.
    fn chunk_counts<'a>(&'a self, ctx: &'a Context) -> Boxed<'a, BTreeMap<NodeAlias, u64>>;

    /// Whether DolphinDB re-replicates the chunks of a host that stays offline. False if unknown.
    fn is_recovery_enabled<'a>(&'a self, _ctx: &'a Context) -> Boxed<'a, bool> {
        Box::pin(std::future::ready(false))
    }

    /// Whether each of these controllers confirms that it does not restart stopped nodes
    /// automatically.
    fn is_auto_restart_off<'a>(&'a self, _controllers: &'a [NodeSpec]) -> Boxed<'a, bool> {
        Box::pin(std::future::ready(false))
    }

    /// Why the host agent cannot log in, if no single host is the cause.
    fn login_failure(&self) -> Boxed<'_, Option<String>> {
        Box::pin(std::future::ready(None))
    }

    /// The version of the installed executable, if a node that ran it has answered.
    fn installed_version(&self) -> Boxed<'_, Option<DdbVersion>> {
        Box::pin(std::future::ready(None))
    }

    /// Takes this for the version of the installed executable, until a node that runs it has
    /// answered.
    fn assume_version<'a>(&'a self, _version: &'a DdbVersion) -> Boxed<'a, ()> {
        Box::pin(std::future::ready(()))
    }

    /// A probe's cached inspection of this package and version, if it verified the package as
    /// intact. May block.
    fn cached_inspection(&self, package: &Path, version: &DdbVersion) -> Option<Inspection>;

    /// Queries the leading controller for the live settings. The error says why they are unknown.
    fn live_settings<'a>(&'a self, ctx: &'a Context) -> Boxed<'a, Result<LiveSettings, String>>;

    /// Records the current end of each node's log, to tell a later start marker from an earlier
    /// one. The result is stored verbatim.
    fn mark_logs<'a>(
        &'a self,
        ctx: &'a Context,
        nodes: &'a [LocalNode],
    ) -> Boxed<'a, Result<Value, StepError>>;

    /// What a node's log shows of the site's startup scripts. `marks` is what [`Self::mark_logs`]
    /// returned.
    fn script_runs<'a>(
        &'a self,
        _node: &'a LocalNode,
        _marks: &'a Value,
    ) -> Boxed<'a, Vec<ScriptRun>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    /// Whether a node has a script whose run its log should show.
    fn has_logged_script<'a>(&'a self, _node: &'a NodeAlias) -> Boxed<'a, bool> {
        Box::pin(std::future::ready(false))
    }

    /// The startup scripts that may create these objects.
    fn scripts_creating<'a>(&'a self, _objects: &'a [&MemoryObject]) -> Boxed<'a, Vec<PathBuf>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    /// Whether a node has written to its log since it was marked.
    fn has_log_grown<'a>(&'a self, _node: &'a LocalNode, _marks: &'a Value) -> Boxed<'a, bool> {
        Box::pin(std::future::ready(false))
    }

    /// Probes one node. `marks` is what [`Self::mark_logs`] returned, null if nothing was marked.
    fn probe_node<'a>(
        &'a self,
        ctx: &'a Context,
        node: &'a LocalNode,
        marks: &'a Value,
    ) -> Boxed<'a, NodeSelfReport>;
}

/// How long to wait for transactions that were pending when a node was told to flush. The engines
/// flush automatically every 30 and 60 s; what is left after that only makes the stop and the next
/// start longer.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(75);
/// That wait may take at most the step's remaining time divided by this.
const FLUSH_SHARE: u32 = 4;

/// Returns a finding of `host-checks`, unless the plan's override covers it.
fn unless_accepted(ctx: &Context, mut problem: Problem) -> Option<Problem> {
    let plan = ctx.plan();
    let input = ctx.input();
    if is_hard_blocker(&problem, ctx.mode()) || !plan.is_overridden(CheckName::HostChecks) {
        return Some(problem);
    }
    if plan.accepts_finding(&input.host, problem.code, &problem.subject) {
        return None;
    }

    let detail = &problem.detail;
    let commands =
        plan.accept_finding_commands(&input.rollout, grayfin_proto::util::clock::wall_ms());
    problem.detail = format!(
        "{detail}. The override covers only what was found at the start. To accept this too: \
         {commands}"
    );
    Some(problem)
}

/// The nodes of one installation, as the steps see them through a prober.
#[derive(Debug, Clone)]
pub struct ProbedNodes(Prober);

impl ProbedNodes {
    pub const fn new(prober: Prober) -> Self {
        Self(prober)
    }

    /// Every node of this host with its process.
    async fn list_local_nodes(&self, ctx: &Context) -> Result<Vec<LocalNode>, StepError> {
        let local = self.0.0.probe_local().await;
        let topology = self.0.topology(&local).await;
        if let Some(bad_line) = &local.configured.unclear {
            return Err(StepError::new(Code::ConfigUnreadable, bad_line.to_string()));
        }
        if let Some(unclaimed) = topology.unclaimed_processes.first() {
            let text = format!("{} is no configured node of this host", unclaimed.describe());
            return Err(StepError::new(Code::NodeUnclaimed, text));
        }

        let specs = local_or_planned(topology, &ctx.host_plan().nodes);
        if specs.is_empty() {
            let text = "which nodes are this host's is unknown";
            return Err(StepError::new(Code::FactUnknown, text));
        }

        let mut nodes = Vec::new();
        for spec in specs {
            let process = match local.processes.state(&spec) {
                ProcessState::Running(identity) => Some(identity),
                ProcessState::Absent => None,
                ProcessState::Unknown(why) => {
                    let text = format!("whether `{}` runs is unknown: {why}", spec.alias);
                    return Err(StepError::new(Code::FactUnknown, text));
                }
            };
            let log = Some(self.0.0.log_path(&local, &spec));
            nodes.push(LocalNode { spec, process, log });
        }
        Ok(nodes)
    }

    /// Checks, from this host's own view of the cluster, that its nodes can safely stop.
    async fn evaluate_guard(
        &self,
        ctx: &Context,
        stopping: &[NodeAlias],
    ) -> Result<StepSummary, StepError> {
        let mut going_down: BTreeSet<NodeAlias> = stopping.iter().cloned().collect();
        let local_nodes = self.list_local_nodes(ctx).await?;
        let is_any_running = local_nodes.iter().any(|node| node.process.is_some());
        // A node of this host that the plan did not know goes down with it all the same.
        going_down.extend(local_nodes.into_iter().map(|node| node.spec.alias));

        let facts = self.0.guard_facts().await;
        let plan = ctx.plan();
        let hosts: BTreeMap<_, _> = plan
            .hosts
            .iter()
            .flat_map(|host| host.nodes.iter().map(|n| (n.alias.clone(), host.host.clone())))
            .collect();
        let input = GuardInput {
            facts: &facts,
            stopping_nodes: &going_down,
            runs: is_any_running,
            is_rollback: plan.kind().is_rollback(),
            hosts: &hosts,
            fact_age_max_ms: plan.policy.fact_age_max_ms,
            capacity_overridden: plan.is_overridden(CheckName::PartitionCapacity),
        };

        match check_safety(&input) {
            Ok(summary) => Ok(summary.into()),
            Err(refusal) => {
                let text =
                    format!("as seen from this host, its nodes must stay up: {}", refusal.message);
                Err(StepError::new(refusal.code, text))
            }
        }
    }

    async fn find_restart_blockers(&self, ctx: &Context) -> Vec<Problem> {
        let plan = ctx.plan();
        let blockers = self.0.probe_blockers(Some(&plan.target)).await;
        let next_config = self.0.next_config(plan).await;
        let checks = blockers
            .checks
            .into_iter()
            .chain(next_config.missing_plugins.iter().cloned())
            .filter_map(|problem| unless_accepted(ctx, problem));
        let licence =
            blockers.licence.into_iter().filter(|_| !plan.is_overridden(CheckName::Licence));
        let mut problems: Vec<Problem> = checks.chain(licence).collect();
        problems.extend(self.0.identity_changes(plan, &next_config).await);
        problems
    }

    /// Flushes the caches and waits a bounded time for what was pending then. Clients keep writing
    /// meanwhile; later writes are left to the stop itself.
    async fn flush_nodes(
        &self,
        ctx: &Context,
        nodes: &[NodeSpec],
    ) -> Result<StepSummary, StepError> {
        let deadline = Instant::now() + FLUSH_TIMEOUT.min(ctx.remaining() / FLUSH_SHARE);
        let mut summaries = Vec::new();
        for node in nodes {
            let summary = match node.role {
                NodeRole::DataNode => self.flush_data_node(ctx, node, deadline).await?,
                NodeRole::ComputeNode => {
                    ctx.check_cancelled()?;
                    let result = ctx.with_deadline(self.0.flush_caches(node)).await?;
                    result
                        .map_err(|error| error.to_string())
                        .map(|refusals| describe_flush(&node.alias, &refusals))
                }
                NodeRole::Controller | NodeRole::DdbAgent => continue,
            };
            summaries.push(summary.unwrap_or_else(|why| format!("`{}`: {why}", node.alias).into()));
        }

        if summaries.is_empty() {
            return Ok(StepSummary::routine("nothing to flush"));
        }
        Ok(summaries.into_iter().collect())
    }

    /// Flushes one data node, and waits until `deadline` for its pending transactions. The inner
    /// result is a summary, or why a query failed. A failed query does not prevent the stop.
    async fn flush_data_node(
        &self,
        ctx: &Context,
        node: &NodeSpec,
        deadline: Instant,
    ) -> Result<Result<StepSummary, String>, StepError> {
        ctx.check_cancelled()?;
        let alias = &node.alias;
        let pending_before = ctx.with_deadline(self.0.pending_transactions(node)).await?;
        let refusals = match ctx.with_deadline(self.0.flush_caches(node)).await? {
            Ok(refusals) => refusals,
            Err(error) => return Ok(Err(error.to_string())),
        };
        let pending_before = match pending_before {
            Ok(pending) => pending,
            Err(why) => return Ok(Err(why)),
        };

        let mut poller = Poller::default();
        loop {
            match ctx.with_deadline(self.0.pending_transactions(node)).await? {
                Ok(pending) if pending.has_flushed(&pending_before) => {
                    return Ok(Ok(describe_flush(alias, &refusals)));
                }
                Ok(pending) if Instant::now() >= deadline => {
                    let remaining = pending.flush;
                    return Ok(Ok(format!(
                        "`{alias}` still has {remaining} transactions to write out"
                    )
                    .into()));
                }
                Ok(_) => {
                    poller.pause(ctx).await?;
                }
                Err(why) => return Ok(Err(why)),
            }
        }
    }

    async fn list_memory_objects(
        &self,
        only: Option<&[NodeAlias]>,
    ) -> Result<MemoryInventory, StepError> {
        let local = self.0.0.probe_local().await;
        let mut topology = self.0.topology(&local).await;
        topology.local_nodes.retain(|it| only.is_none_or(|nodes| nodes.contains(&it.alias)));
        let inventory = self.0.probe_memory(&local, &topology, Refresh::All).await;
        inventory.map_err(|why| StepError::new(Code::FactUnknown, why))
    }

    /// A data node that does not respond is omitted, and not compared. This is not an urgent call:
    /// a node has one worker for those, which also serves logins.
    async fn count_local_chunks(&self) -> BTreeMap<NodeAlias, u64> {
        let pool = self.0.pool();
        let call = CallOptions::normal(self.0.0.options.scan);
        let mut counts = BTreeMap::new();
        for spec in self.0.local_nodes().await {
            if spec.role == NodeRole::DataNode {
                let response = pool.run_script(&spec, &count_own_chunks(), &call).await;
                let count = response.ok().and_then(|value| u64::try_from(value.integer()?).ok());
                counts.extend(count.map(|count| (spec.alias, count)));
            }
        }
        counts
    }

    /// All or nothing: otherwise a backup would be verified without the state of a node that is
    /// missing here.
    async fn collect_sources(&self) -> Result<Vec<NodeSource>, StepError> {
        let local = self.0.0.probe_local().await;
        let topology = self.0.topology(&local).await;
        let settings = self.0.probe_settings(&local, &topology).await;
        if settings.is_empty() || settings.len() != topology.local_nodes.len() {
            let text = "where the nodes of this host keep their state is unknown";
            return Err(StepError::new(Code::FactUnknown, text));
        }
        Ok(settings.into_iter().map(|settings| settings.source).collect())
    }

    /// Queries a node, and searches its log for the start marker. `marks` holds the log positions
    /// from which to search, or is null if none were recorded.
    async fn inspect_node(&self, node: &LocalNode, marks: &Value) -> NodeSelfReport {
        let mut response = self.0.probe_node(&node.spec).await;
        let inner = Arc::clone(&self.0.0);
        let node = node.clone();
        let marks = marks.clone();
        let (response, start_marker) = run_blocking(move || {
            let marker = match inner.host_cache.is_log_quiet(&node.spec) {
                true => Observed::Unknown("its `logLevel` leaves the marker out".to_owned()),
                false => find_start_marker(&inner.markers, &node, &marks),
            };
            let is_in_unmarked_log = || {
                let log = node.log.as_ref().filter(|_| marks.is_null());
                log.is_some_and(|log| has_start_marker(&inner.markers, &node, log))
            };
            let has_marker = || marker == Observed::Known(true) || is_in_unmarked_log();
            inner.fill_gaps(&mut response, node.process.as_ref(), has_marker);
            (response, marker)
        })
        .await;

        NodeSelfReport {
            version: response.version,
            ready: response.ready,
            leader: response.leader,
            start_marker,
            answered: response.answered,
        }
    }
}

/// The nodes of this host, plus the planned ones that are down now. Those may be recognizable as
/// local only by their process, if `cluster.nodes` gives them another host name or network than
/// their neighbours.
fn local_or_planned(topology: Topology, planned: &[NodeSpec]) -> Vec<NodeSpec> {
    let Topology { nodes: all, local_nodes: own, .. } = topology;
    let is_same_node = |node: &NodeSpec, other: &NodeSpec| {
        (&node.alias, &node.address, node.port) == (&other.alias, &other.address, other.port)
    };
    let is_local = |spec: &NodeSpec| {
        own.iter().any(|it| it.alias == spec.alias)
            || planned.iter().any(|it| is_same_node(it, spec))
    };
    all.into_iter().filter(is_local).collect()
}

/// Describes a node's flush, including the engines that refused.
fn describe_flush(alias: &NodeAlias, refusals: &[String]) -> StepSummary {
    if refusals.is_empty() {
        return StepSummary::routine(format!("`{alias}` has flushed"));
    }
    format!("`{alias}` has flushed, but not everything: {}", refusals.join("; ")).into()
}

/// The end of a log at some time, to read only what follows.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct LogMark {
    log: PathBuf,
    /// Device, inode, bytes; none if there was no log.
    at: Option<(u64, u64, u64)>,
}

/// Records where the logs end.
fn mark_all(nodes: &[LocalNode]) -> Result<Value, StepError> {
    let mut marks: BTreeMap<String, LogMark> = BTreeMap::new();
    for node in nodes {
        let Some(log) = &node.log else { continue };
        let end = logs::LogPosition::end_of(log).map_err(|error| {
            let text = format!("inspect the log `{}`: {error}", log.display());
            StepError::new(Code::FactUnknown, text)
        })?;
        let at = end.map(|position| (position.file.0, position.file.1, position.bytes));
        marks.insert(node.spec.alias.to_string(), LogMark { log: log.clone(), at });
    }
    serde_json::to_value(marks)
        .map_err(|error| StepError::new(Code::Internal, format!("log marks: {error}")))
}

/// A node's log, and the marked position in it. If the process logs to another file than before,
/// all of that file counts.
fn marked_position(
    node: &LocalNode,
    marks: &Value,
) -> Option<(PathBuf, Option<logs::LogPosition>)> {
    let mark: LogMark =
        serde_json::from_value(marks.get(node.spec.alias.as_str())?.clone()).ok()?;
    let log = node.log.clone().unwrap_or_else(|| mark.log.clone());
    let since = mark.at.filter(|_| log == mark.log && rule_enforced("marker-of-this-life"));
    let since =
        since.map(|(device, inode, bytes)| logs::LogPosition { file: (device, inode), bytes });
    Some((log, since))
}

/// Searches for the start marker after a mark, as a substitute for an unreadable readiness flag.
/// Data and compute nodes respond before their startup script has run, and write the marker
/// afterwards.
fn find_start_marker(
    markers: &logs::LogFollower,
    node: &LocalNode,
    marks: &Value,
) -> Observed<bool> {
    if node.spec.role == NodeRole::DdbAgent {
        return Observed::Unknown(
            "it is not looked for in the logs of DolphinDB agents".to_owned(),
        );
    }
    let Some((log, since)) = marked_position(node, marks) else {
        return Observed::Unknown("its log was not marked".to_owned());
    };
    if node.process.as_ref().is_some_and(|process| logs::is_logging_elsewhere(&log, process)) {
        return Observed::Unknown(format!("it does not write to `{}`", log.display()));
    }

    let result = logs::has_marker_since(&log, since).map(|has_marker| {
        has_marker || (is_rotated(&log, since) && has_start_marker(markers, node, &log))
    });
    match result {
        Ok(has_marker) => Observed::Known(has_marker),
        Err(error) => Observed::Unknown(format!("`{}`: {error}", log.display())),
    }
}

/// Whether a log is no longer the file that was marked: a full one is rotated, perhaps days after
/// the start.
fn is_rotated(log: &Path, since: Option<logs::LogPosition>) -> bool {
    let end = logs::LogPosition::end_of(log).ok().flatten();
    end.zip(since).is_none_or(|(end, mark)| end.file != mark.file || end.bytes < mark.bytes)
}

/// Whether a node's process has written its start marker, to this log or to one rotated since.
fn has_start_marker(markers: &logs::LogFollower, node: &LocalNode, log: &Path) -> bool {
    let scan = |process| markers.scan(&node.spec.alias, process, log);
    node.process.as_ref().map(scan) == Some(Observed::Known(true))
}

fn to_start_outcome(outcome: Result<(), CommandError>) -> StartRequestOutcome {
    match outcome {
        Ok(()) => StartRequestOutcome::Accepted,
        Err(error) if error.is_outcome_unknown() => StartRequestOutcome::Unknown(error.to_string()),
        Err(error) => StartRequestOutcome::Rejected(error.to_string()),
    }
}

fn node_aliases(nodes: &[NodeSpec]) -> Vec<NodeAlias> {
    nodes.iter().map(|spec| spec.alias.clone()).collect()
}

impl NodeControl for ProbedNodes {
    fn login_failure(&self) -> Boxed<'_, Option<String>> {
        Box::pin(self.0.login_failure())
    }

    fn installed_version(&self) -> Boxed<'_, Option<DdbVersion>> {
        let inner = Arc::clone(&self.0.0);
        Box::pin(run_blocking(move || inner.recorded_version()))
    }

    fn assume_version<'a>(&'a self, version: &'a DdbVersion) -> Boxed<'a, ()> {
        let (inner, version) = (Arc::clone(&self.0.0), version.clone());
        Box::pin(async move {
            let local = inner.probe_local().await;
            run_blocking(move || {
                if inner.installed_version(&local, &[], &[]).known().is_none()
                    && let Ok(id) = file_id(&inner.installation.executable_path())
                {
                    inner.store_version(id, version);
                }
            })
            .await;
        })
    }

    fn cached_inspection(&self, package: &Path, version: &DdbVersion) -> Option<Inspection> {
        self.0.0.host_cache.packages.cached_inspection(package, version)
    }

    fn local_nodes<'a>(&'a self, ctx: &'a Context) -> Boxed<'a, Result<Vec<LocalNode>, StepError>> {
        Box::pin(self.list_local_nodes(ctx))
    }

    fn guard<'a>(
        &'a self,
        ctx: &'a Context,
        stopping: &'a [NodeAlias],
    ) -> Boxed<'a, Result<StepSummary, StepError>> {
        Box::pin(self.evaluate_guard(ctx, stopping))
    }

    fn await_chunk_scan<'a>(&'a self, ctx: &'a Context) -> Boxed<'a, bool> {
        Box::pin(self.0.0.scanner.wait(ctx.remaining() / 2))
    }

    fn restart_blockers<'a>(&'a self, ctx: &'a Context) -> Boxed<'a, Vec<Problem>> {
        Box::pin(self.find_restart_blockers(ctx))
    }

    fn pending_settings<'a>(&'a self, ctx: &'a Context) -> Boxed<'a, Vec<PendingSetting>> {
        Box::pin(async {
            self.0.next_config(ctx.plan()).await.pending.known().cloned().unwrap_or_default()
        })
    }

    fn node_sources<'a>(&'a self, _: &'a Context) -> Boxed<'a, Result<Vec<NodeSource>, StepError>> {
        Box::pin(self.collect_sources())
    }

    fn flush<'a>(
        &'a self,
        ctx: &'a Context,
        nodes: &'a [NodeSpec],
    ) -> Boxed<'a, Result<StepSummary, StepError>> {
        Box::pin(self.flush_nodes(ctx, nodes))
    }

    fn request_start<'a>(
        &'a self,
        _: &'a Context,
        nodes: &'a [NodeSpec],
    ) -> Boxed<'a, StartRequestOutcome> {
        Box::pin(
            async move { to_start_outcome(self.0.start_data_nodes(&node_aliases(nodes)).await) },
        )
    }

    fn memory_objects<'a>(
        &'a self,
        _: &'a Context,
        only: Option<&'a [NodeAlias]>,
    ) -> Boxed<'a, Result<MemoryInventory, StepError>> {
        Box::pin(self.list_memory_objects(only))
    }

    fn running_queries<'a>(&'a self, nodes: &'a [NodeSpec]) -> Boxed<'a, super::RunningQueries> {
        Box::pin(self.0.running_queries(nodes))
    }

    fn chunk_counts<'a>(&'a self, _: &'a Context) -> Boxed<'a, BTreeMap<NodeAlias, u64>> {
        Box::pin(self.count_local_chunks())
    }

    fn is_auto_restart_off<'a>(&'a self, controllers: &'a [NodeSpec]) -> Boxed<'a, bool> {
        Box::pin(self.0.is_auto_restart_off(controllers))
    }

    fn is_recovery_enabled<'a>(&'a self, _: &'a Context) -> Boxed<'a, bool> {
        Box::pin(self.0.is_recovery_enabled())
    }

    fn live_settings<'a>(&'a self, _: &'a Context) -> Boxed<'a, Result<LiveSettings, String>> {
        Box::pin(self.0.live_settings())
    }

    fn mark_logs<'a>(
        &'a self,
        _: &'a Context,
        nodes: &'a [LocalNode],
    ) -> Boxed<'a, Result<Value, StepError>> {
        let nodes = nodes.to_vec();
        Box::pin(run_blocking(move || mark_all(&nodes)))
    }

    fn script_runs<'a>(
        &'a self,
        node: &'a LocalNode,
        marks: &'a Value,
    ) -> Boxed<'a, Vec<ScriptRun>> {
        let (node, marks) = (node.clone(), marks.clone());
        Box::pin(run_blocking(move || {
            let position = marked_position(&node, &marks);
            position.and_then(|(log, since)| read_runs(&log, since).ok()).unwrap_or_default()
        }))
    }

    fn has_logged_script<'a>(&'a self, node: &'a NodeAlias) -> Boxed<'a, bool> {
        Box::pin(async { self.0.read_startup_scripts().await.has_logged_script(node) })
    }

    fn scripts_creating<'a>(&'a self, objects: &'a [&MemoryObject]) -> Boxed<'a, Vec<PathBuf>> {
        Box::pin(async { self.0.read_startup_scripts().await.files_creating(objects) })
    }

    fn has_log_grown<'a>(&'a self, node: &'a LocalNode, marks: &'a Value) -> Boxed<'a, bool> {
        let (node, marks) = (node.clone(), marks.clone());
        Box::pin(run_blocking(move || {
            let position = marked_position(&node, &marks);
            position.is_none_or(|(log, since)| logs::has_grown(&log, since).unwrap_or(true))
        }))
    }

    fn probe_node<'a>(
        &'a self,
        _: &'a Context,
        node: &'a LocalNode,
        marks: &'a Value,
    ) -> Boxed<'a, NodeSelfReport> {
        Box::pin(self.inspect_node(node, marks))
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;
    use crate::host::{config_files::NodeAddress, logs::LogFollower};

    #[test]
    fn only_a_marker_behind_the_mark_counts() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("controller.log");
        let line = "2026-11-22 10:00:00.000000 <INFO> :Job scheduler initialization completed.\n";
        std::fs::write(&log, line).unwrap();
        let node = |alias: &str, role| LocalNode {
            spec: NodeAddress::parse(&format!("h:1:{alias}")).unwrap().to_spec(role),
            process: None,
            log: Some(log.clone()),
        };
        let (controller, data) = (node("c1", NodeRole::Controller), node("n1", NodeRole::DataNode));
        let agent = node("a1", NodeRole::DdbAgent);
        let marks = mark_all(&[controller.clone(), data.clone(), agent.clone()]).unwrap();
        let marked = |node: &LocalNode, marks: &Value| {
            find_start_marker(&LogFollower::default(), node, marks)
        };
        assert_eq!(marked(&controller, &marks), Observed::Known(false), "written before");
        assert_eq!(marked(&data, &marks), Observed::Known(false), "its startup script runs");
        assert!(matches!(marked(&agent, &marks), Observed::Unknown(_)));
        let mut file = std::fs::OpenOptions::new().append(true).open(&log).unwrap();
        file.write_all(line.as_bytes()).unwrap();
        assert_eq!(marked(&controller, &marks), Observed::Known(true));
        assert!(matches!(marked(&controller, &Value::Null), Observed::Unknown(_)));
        // Another file than the one that was marked.
        let moved = LocalNode { log: Some(dir.path().join("other.log")), ..controller };
        assert_eq!(marked(&moved, &marks), Observed::Known(false));
        std::fs::write(dir.path().join("other.log"), line).unwrap();
        assert_eq!(marked(&moved, &marks), Observed::Known(true));
    }

    /// As with `-stdoutLog 1`, or a log that is a link to `/dev/null`.
    #[test]
    fn a_log_that_nobody_writes_to_says_nothing_about_a_node() {
        let dir = tempfile::tempdir().unwrap();
        let process = crate::process::identify(std::process::id()).unwrap();
        let node = |log: &str| LocalNode {
            spec: NodeAddress::parse("h:1:c1").unwrap().to_spec(NodeRole::Controller),
            process: process.clone(),
            log: Some(dir.path().join(log)),
        };
        std::os::unix::fs::symlink("/dev/null", dir.path().join("null.log")).unwrap();
        std::fs::write(dir.path().join("old.log"), "begin\n").unwrap();
        let (null, old) = (node("null.log"), node("old.log"));
        let look = |node: &LocalNode| {
            let marks = mark_all(std::slice::from_ref(node)).unwrap();
            find_start_marker(&LogFollower::default(), node, &marks)
        };
        let why = look(&null);
        assert!(why.why_unknown().is_some_and(|why| why.contains("does not write to")), "{why:?}");
        assert_eq!(look(&old), Observed::Known(false), "it may have begun a moment ago");
    }

    /// A host was halted for days, and its controller has filled its log meanwhile.
    #[test]
    fn a_marker_is_found_in_a_log_that_was_renamed_since() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("controller.log");
        std::fs::write(&log, "begin\n").unwrap();
        let mut controller = LocalNode {
            spec: NodeAddress::parse("h:1:c1").unwrap().to_spec(NodeRole::Controller),
            process: None,
            log: Some(log.clone()),
        };
        let marks = mark_all(std::slice::from_ref(&controller)).unwrap();
        let now = jiff::ZonedDateTime::now().strftime("%Y-%m-%d %H:%M:%S%.6f").to_string();
        let line = format!("begin\n{now} <INFO> :Job scheduler initialization completed.\n");
        std::fs::write(&log, line).unwrap();
        std::fs::rename(&log, dir.path().join("20260202000controller.log")).unwrap();
        std::fs::write(&log, "much later\n").unwrap();
        assert_eq!(
            find_start_marker(&LogFollower::default(), &controller, &marks),
            Observed::Known(false)
        );
        controller.process = crate::process::identify(std::process::id()).unwrap();
        assert_eq!(
            find_start_marker(&LogFollower::default(), &controller, &marks),
            Observed::Known(true)
        );
    }

    #[test]
    fn a_node_that_is_down_stays_its_hosts_own_whatever_it_is_called() {
        let spec = |site: &str| NodeAddress::parse(site).unwrap().to_spec(NodeRole::DataNode);
        let all = ["db1:8902:n1", "db1.corp:8903:n2", "db2:8902:n3"].map(spec).to_vec();
        let here = |planned: &[NodeSpec]| {
            let (all, own) = (all.clone(), all[..1].to_vec());
            let digest = Observed::Known(String::new());
            local_or_planned(
                Topology {
                    nodes: all,
                    local_nodes: own,
                    digest,
                    unclaimed_processes: Vec::new(),
                    list_error: None,
                },
                planned,
            )
        };
        assert_eq!(here(&all[..2]), all[..2]);
        assert_eq!(here(&[spec("db1:8902:n3")]), all[..1], "it has moved to another host");
    }
}
