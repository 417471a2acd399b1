//! Probes the whole cluster from this host.

mod votes;

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use grayfin_proto::{net::client::error_chain, wire::documents::DecodedText};
use grayfin_types::{
    NodeAlias,
    cluster::{
        BaselineRequest, ChunkFacts, ClusterFacts, ClusterNode, DEFAULT_ELECTION_TICK, RaftGroup,
        ZoneFacts,
    },
    host::NodeSpec,
    ids::NodeRole,
    known_problems::SettingsFacts,
    reason::Observed,
    serving::MemoryUsage,
};

use crate::{
    ddb::{
        CallOptions, Error, Table, Value, Vector,
        catalogue::{
            self, Account, GET_CLUSTER_NODES_CFG, GET_CLUSTER_PERF, GET_DATANODE_RESTART_INTERVAL,
            GET_SETTING, LOAD_CLUSTER_NODES_CONFIGS,
        },
        pool::{PooledConnection, QueryError},
    },
    host::config_files::{BadLine, ConfiguredNodes, DdbConfig, Properties},
    probe::{
        Prober, chunks::ScanInput, environment, features, live_config::GROUP_KEYS,
        node::NodeResponse, to_observed,
    },
};

/// What the controllers start data and compute nodes with: the live `cluster.cfg`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LiveSettings {
    /// Keys and values, in order.
    pub pairs: Vec<(String, String)>,
    /// The Raft groups of data nodes in it.
    pub groups: Vec<RaftGroup>,
}

/// DolphinDB raises every recovery wait below this one to it.
const RECOVERY_WAIT_FLOOR_MS: u64 = 60_000;
/// Above this fraction of its memory in use, the leader is not queried for its chunk table.
const LEADER_MEMORY_MAX: f64 = 0.8;
/// How long a probe waits for a scan. A slower scan is reported by the first probe after it
/// finishes.
const SCAN_WAIT: Duration = Duration::from_secs(10);
/// The same for a guard, whose permit is fresh for five seconds.
const GUARD_SCAN_WAIT: Duration = Duration::from_secs(2);
/// How long the live `cluster.cfg` is cached. Each read makes the controller reload its
/// configuration and write a line to its audit log.
const CFG_AGE_MAX: Duration = Duration::from_secs(120);

impl Prober {
    /// Probes the whole cluster: each controller's view of who leads, the leader's view of all
    /// nodes, and each node directly. With `with_chunks` it also scans the chunks if the
    /// cooldown allows; the result has its age. The scan compares the chunks with the baseline
    /// `baseline`, if given.
    pub async fn cluster_facts(
        &self,
        with_chunks: bool,
        baseline: Option<&BaselineRequest>,
    ) -> ClusterFacts {
        let facts = self.probe_cluster(with_chunks, baseline, SCAN_WAIT, CFG_AGE_MAX).await;
        self.with_progress(facts).await
    }

    /// Finds the leading controller and collects the facts of the whole cluster. `scan_wait` limits
    /// the wait for a chunk scan; `cfg_age` is the maximum age of a cached `cluster.cfg`.
    pub(super) async fn probe_cluster(
        &self,
        with_chunks: bool,
        baseline: Option<&BaselineRequest>,
        scan_wait: Duration,
        cfg_age: Duration,
    ) -> ClusterFacts {
        let _guard = self.0.cluster_probe_lock.lock().await;
        let local = self.0.probe_local().await;
        let topology = self.topology(&local).await;
        let controllers = filter_controllers(&topology.nodes);
        let votes = self.collect_votes(&controllers).await;
        let mut leader = votes.leader(controllers.len());
        let mut view =
            self.query_leader(&leader, &topology.nodes, &local.configured, cfg_age).await;

        // The live configuration may have more controllers than this host's file.
        if let Observed::Known(listed) = &view.listed {
            let live_count = filter_controllers(listed).len();
            if live_count > controllers.len() {
                leader = votes.leader(live_count);
                if let Observed::Unknown(why) = &leader {
                    view = LeaderView::unknown(why);
                }
            }
        }

        let nodes = match merge_node_lists(&view) {
            Observed::Known(nodes) => {
                Observed::Known(with_memory(self.probe_nodes(nodes).await, &view))
            }
            Observed::Unknown(why) => Observed::Unknown(why),
        };
        let chunks = match (&leader, &nodes) {
            (Observed::Known(alias), Observed::Known(nodes)) if with_chunks => {
                self.scan_chunks(alias, nodes, &view, baseline, scan_wait).await
            }
            _ => self.0.scanner.cached_facts(),
        };
        let scan_running_ms = self.0.scanner.running_ms();

        // A caller that is about to stop a node passes a zero `cfg_age`, and has no time to wait.
        let may_wait = !cfg_age.is_zero();
        let uses =
            self.features_in_use(&view.raft_groups, &view.replicates, may_wait, with_chunks).await;
        let apply_floor =
            |wait: &u64| if *wait == 0 { 0 } else { (*wait).max(RECOVERY_WAIT_FLOOR_MS) };
        ClusterFacts {
            cluster: self.0.installation.cluster.clone(),
            seen_from: self.0.host.clone(),
            // The link to the coordinator fills in the probe number (`look`) and `asked_ms`.
            probe_seq: 0,
            requested_at_ms: None,
            leader,
            leader_votes: votes
                .all
                .iter()
                .filter_map(|(spec, vote)| Some((spec.alias.clone(), vote.as_ref().ok()?.clone())))
                .collect(),
            nodes,
            replication_factor: narrow_to_u32(&view.factor),
            zones: view.zones,
            reliability_level: narrow_to_u32(&view.reliability),
            recovery_wait_ms: match &view.recovery_wait {
                Observed::Known(wait) => Observed::Known(apply_floor(wait)),
                Observed::Unknown(why) => Observed::Unknown(why.clone()),
            },
            restart_interval_s: view.restart_interval,
            election_tick: view.election_tick,
            chunks,
            scan_running_ms,
            recovery_tasks: view.recovery_tasks,
            copies_to: view.copies_to,
            raft_groups: view.raft_groups,
            group_progress: Vec::new(),
            settings: view.settings,
            uses,
            reads: Observed::Unknown("no node was queried yet".to_owned()),
            pipelines: grayfin_types::pipelines::PipelineFacts::default(),
        }
    }

    /// Fresh facts from this host to evaluate S4 on: like [`Self::cluster_facts`] with chunks.
    /// Every node that is counted on has just been probed directly. Must finish while a permit
    /// is still fresh, so if the scan takes more than two seconds, the last one is reported
    /// with its age.
    pub async fn guard_facts(&self) -> ClusterFacts {
        self.probe_cluster(true, None, GUARD_SCAN_WAIT, Duration::ZERO).await
    }

    /// Probes every node directly.
    async fn probe_nodes(&self, nodes: Vec<(NodeSpec, Option<bool>)>) -> Vec<ClusterNode> {
        let probes = self.fan_out(nodes, |prober, (spec, up)| async move {
            let response = prober.query_node(&spec).await;
            let answers = node_readiness(&response, up);
            // Versions before 2.00.7 list only the leading controller: for the others, their own
            // responses count.
            let up = up.unwrap_or_else(|| answers == Observed::Known(true));
            ClusterNode { up, answers, version: response.version, spec, memory: None }
        });
        probes.await
    }

    /// Starts a chunk scan if one may begin, waits up to `wait`, and returns the latest result.
    /// The scan is skipped if the leader is short of memory.
    async fn scan_chunks(
        &self,
        leader: &NodeAlias,
        nodes: &[ClusterNode],
        view: &LeaderView,
        baseline: Option<&BaselineRequest>,
        wait: Duration,
    ) -> Observed<ChunkFacts> {
        let Some(spec) = nodes.iter().map(|node| &node.spec).find(|spec| spec.alias == *leader)
        else {
            return Observed::Unknown(format!(
                "the leader `{leader}` is not in its own list of nodes"
            ));
        };

        let row = view.nodes.known().and_then(|rows| rows.iter().find(|r| r.spec.alias == *leader));
        if let Some(permit) = self.0.scanner.try_begin() {
            let cluster = self.0.installation.cluster.as_str();
            let input = ScanInput {
                leader: spec.clone(),
                factor: narrow_to_u32(&view.factor).known().copied(),
                nodes: nodes.iter().map(|node| node.spec.clone()).collect(),
                up: nodes
                    .iter()
                    .filter(|node| is_live_data_node(node))
                    .map(alias_and_address)
                    .collect(),
                baseline: baseline.cloned(),
                baseline_dir: self.0.state_dir.join("chunks").join(cluster),
                spare: row.and_then(memory_pressure),
                deadline: self.0.options.scan,
            };
            let inner = Arc::clone(&self.0);
            tokio::spawn(async move { inner.scanner.run(permit, &inner.pool, &input).await });
        }

        self.0.scanner.wait(wait).await;
        self.0.scanner.cached_facts()
    }
}

/// Whether a node's replicas count: it is a data node that is up and ready.
fn is_live_data_node(node: &ClusterNode) -> bool {
    node.spec.role == NodeRole::DataNode && node.up && node.answers == Observed::Known(true)
}

fn alias_and_address(node: &ClusterNode) -> (NodeAlias, String) {
    (node.spec.alias.clone(), node.spec.address.clone())
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a figure for people; the cast saturates"
)]
fn with_memory(mut nodes: Vec<ClusterNode>, leader: &LeaderView) -> Vec<ClusterNode> {
    let bytes = |size: Option<f64>| size.map(|it| it as u64).filter(|it| *it > 0);
    let usage = |row: &PerfRow| {
        Some(MemoryUsage {
            used_bytes: bytes(row.memory_used)?,
            limit_bytes: bytes(row.memory_max),
        })
    };
    let rows: BTreeMap<_, _> =
        leader.nodes.known().into_iter().flatten().map(|row| (&row.spec.alias, row)).collect();
    for node in &mut nodes {
        node.memory = rows.get(&node.spec.alias).copied().and_then(usage);
    }
    nodes
}

/// Returns why a controller is too short of memory for a chunk scan, if it is.
fn memory_pressure(row: &PerfRow) -> Option<String> {
    let (used, max) = (row.memory_used?, row.memory_max.filter(|max| *max > 0.0)?);
    (used > max * LEADER_MEMORY_MAX).then(|| {
        format!(
            "no chunk scan: `{}` uses {:.0} % of its memory, more than {:.0} %; raise its limit \
             with `setMaxMemSize`",
            row.spec.alias,
            used / max * 100.0,
            LEADER_MEMORY_MAX * 100.0
        )
    })
}

/// Whether a node can be counted on: it responds, and does not report that it is not ready. If its
/// readiness cannot be read, it is enough that the leader counts it as `up`.
fn node_readiness(response: &NodeResponse, up: Option<bool>) -> Observed<bool> {
    match &response.ready {
        Observed::Unknown(_) if response.answered && up == Some(true) => Observed::Known(true),
        ready @ (Observed::Known(_) | Observed::Unknown(_)) => ready.clone(),
    }
}

fn narrow_to_u32(value: &Observed<u64>) -> Observed<u32> {
    match value {
        Observed::Known(number) => u32::try_from(*number)
            .map_or_else(|_| Observed::Unknown(format!("{number} is too large")), Observed::Known),
        Observed::Unknown(why) => Observed::Unknown(why.clone()),
    }
}

/// Bytes in one GiB, the unit of `maxMemSize`.
const GIB: f64 = 1_073_741_824.0;
/// The setting that says how many replicas a new chunk gets; with zones, each has its own.
const FACTOR: &str = "dfsReplicationFactor";

/// How long controllers wait before an election, in units of 10 ms.
const ELECTION_TICK: &str = "raftElectionTick";

/// A node's line in `getClusterPerf`.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct PerfRow {
    pub(super) spec: NodeSpec,
    /// The leader counts it as alive.
    pub(super) up: bool,
    /// Memory that the node uses, in bytes.
    memory_used: Option<f64>,
    /// Memory that the node may use, in bytes.
    memory_max: Option<f64>,
    /// Empty if the cluster has no zones, or the node is in none.
    zone: String,
}

/// Queries the nodes of the live configuration.
async fn query_nodes(
    lease: &mut PooledConnection<'_>,
    call: &CallOptions,
) -> Result<ConfiguredNodes, String> {
    let response = lease.call_function(&GET_CLUSTER_NODES_CFG, &[], call).await;
    parse_nodes(&response.map_err(|e| error_chain(&e))?)
}

pub(super) fn parse_nodes(response: &Value) -> Result<ConfiguredNodes, String> {
    let lines = response.vector().map(Vector::to_strings).unwrap_or_default();
    let lines = lines.iter().map(String::as_str);
    ConfiguredNodes::from_lines("getClusterNodesCfg()", lines).map_err(|error| error.to_string())
}

/// Queries the live `cluster.cfg`. The inner error says why the response cannot be used.
async fn query_cluster_cfg(
    lease: &mut PooledConnection<'_>,
    call: &CallOptions,
) -> Result<Result<Properties, String>, String> {
    let response = match lease.call_function(&LOAD_CLUSTER_NODES_CONFIGS, &[], call).await {
        Ok(response) => response,
        Err(error) if error.is_unreadable() => return Ok(Err(error_chain(&error))),
        Err(error) => return Err(error_chain(&error)),
    };
    let lines = response.vector().map(Vector::to_strings).unwrap_or_default();
    let text: Vec<&str> =
        lines.iter().map(String::as_str).filter(|line| !line.trim().is_empty()).collect();
    Ok(parse_cluster_cfg(text.join("\n")))
}

/// Parses leniently, because the cluster runs even with lines that are not settings. A bad line is
/// an error only if it may name a Raft group: then it is unknown what must stay up, and no host
/// goes down.
fn parse_cluster_cfg(text: String) -> Result<Properties, String> {
    let text = DecodedText { text, guessed: false };
    let (cfg, bad_lines) = Properties::parse_lenient("loadClusterNodesConfigs()", &text);
    let names_a_group = |bad_line: &&BadLine| {
        let line = bad_line.line.and_then(|line| text.text.lines().nth(line.checked_sub(1)?));
        line.is_none_or(|line| line.to_ascii_lowercase().contains("raftgroup"))
    };
    match bad_lines.iter().find(names_a_group) {
        Some(bad_line) => Err(bad_line.to_string()),
        None => Ok(cfg),
    }
}

/// Queries every node's state. Call it only on the leader, never on several controllers
/// concurrently: versions before 3.00.3.3 can hang then. `None` if the response cannot be parsed.
async fn query_perf(
    lease: &mut PooledConnection<'_>,
    call: &CallOptions,
    specs: &[NodeSpec],
) -> Result<Option<Vec<PerfRow>>, String> {
    let response = match lease.call_function(&GET_CLUSTER_PERF, &[Value::bool(true)], call).await {
        Ok(response) => response,
        Err(error) if matches!(error, Error::Form { .. }) || error.is_unknown_function() => {
            return Ok(None);
        }
        Err(error) => return Err(error_chain(&error)),
    };

    let table = response.table().ok_or("`getClusterPerf` answered no table")?;
    // Skip unreadable rows. Such a row is either a new kind of node, or a configured node that
    // then counts as down.
    let parse_row =
        |row| parse_perf_row(table, row, specs).inspect_err(|why| tracing::debug!(why)).ok();
    Ok(Some((0..table.rows).filter_map(parse_row).collect()))
}

/// Parses a row of `getClusterPerf`. If its `mode` is unknown, the role comes from `specs`.
pub(super) fn parse_perf_row(
    table: &Table,
    row: usize,
    specs: &[NodeSpec],
) -> Result<PerfRow, String> {
    let column = |name: &str| table.column(name);
    let missing = |name: &str| format!("row {row} of `getClusterPerf` has no good `{name}`");
    let text = |name: &str| {
        let cell = column(name).and_then(|c| c.text_at(row)).map(std::borrow::Cow::into_owned);
        cell.filter(|text| !text.is_empty())
    };
    let integer = |name: &str| column(name).and_then(|c| c.integer(row));

    let alias = text("name").ok_or_else(|| missing("name"))?;
    let configured = specs.iter().find(|spec| spec.alias.as_str() == alias);
    let role = match integer("mode") {
        Some(0) => NodeRole::DataNode,
        Some(1) => NodeRole::DdbAgent,
        Some(2) => NodeRole::Controller,
        Some(4) => NodeRole::ComputeNode,
        Some(_) | None => configured.ok_or_else(|| missing("mode"))?.role,
    };

    Ok(PerfRow {
        spec: NodeSpec {
            alias: NodeAlias::new(alias).map_err(|_| missing("name"))?,
            role,
            address: text("host").ok_or_else(|| missing("host"))?,
            port: integer("port").and_then(|p| p.try_into().ok()).ok_or_else(|| missing("port"))?,
            compute_group: text("computeGroup").unwrap_or_default(),
        },
        up: column("state").and_then(|c| c.boolean(row)) == Some(true),
        memory_used: column("memoryUsed").and_then(|c| c.number(row)),
        // In GiB, unlike `memoryUsed`.
        memory_max: column("maxMemSize").and_then(|c| c.number(row)).map(|gib| gib * GIB),
        zone: text("zone").unwrap_or_default(),
    })
}

/// Queries the leader for a setting's running value. Null means that the key is unset or hidden
/// from the account; if this host's file sets it, it is hidden.
async fn query_setting(
    lease: &mut PooledConnection<'_>,
    call: &CallOptions,
    key: &str,
    file: &Properties,
    default: u64,
) -> Observed<u64> {
    let response = lease.call_function(&GET_SETTING, &[Value::text(key)], call).await;
    parse_setting(response.map_err(QueryError::Call), key, file, default)
}

/// Parses a numeric setting. A null response means `default`, unless `file` sets the key.
fn parse_setting(
    response: Result<Value, QueryError>,
    key: &str,
    file: &Properties,
    default: u64,
) -> Observed<u64> {
    match response {
        Ok(value) if value.is_null() => match file.get(key) {
            None => Observed::Known(default),
            Some(text) => Observed::Unknown(format!(
                "`controller.cfg` has `{key}={text}`, but the leading controller does not tell \
                 the running value"
            )),
        },
        Ok(value) => {
            let number = value.vector().and_then(|v| v.integer(0));
            number.and_then(|n| u64::try_from(n).ok()).map_or_else(
                || Observed::Unknown(format!("the leading controller's `{key}` is not a number")),
                Observed::Known,
            )
        }
        Err(error) => Observed::Unknown(error.describe()),
    }
}

/// The election tick only lengthens a wait. If the leader does not report it, this host's file or
/// the default will do.
async fn query_election_tick(
    lease: &mut PooledConnection<'_>,
    call: &CallOptions,
    file: &Properties,
) -> u64 {
    let running_value =
        query_setting(lease, call, ELECTION_TICK, file, DEFAULT_ELECTION_TICK).await;
    let configured = || file.get(ELECTION_TICK)?.parse().ok();
    running_value.known().copied().or_else(configured).unwrap_or(DEFAULT_ELECTION_TICK)
}

/// Queries the replication factor and the zones. With zones, the factor is the sum of theirs.
async fn query_factor(
    lease: &mut PooledConnection<'_>,
    call: &CallOptions,
    rows: &[PerfRow],
    file: &Properties,
    lacks_table: bool,
) -> (Observed<u64>, Vec<ZoneFacts>) {
    let global_factor = query_setting(lease, call, FACTOR, file, DEFAULT_FACTOR).await;
    let is_zone_factor = |key: &str| key != FACTOR && key.ends_with(FACTOR);
    match query_zones(lease, call, rows, file).await {
        // Only the table shows which nodes are in which zone.
        Ok(zones) if lacks_table && file.pairs().iter().any(|(key, _)| is_zone_factor(key)) => {
            (Observed::Unknown("`getClusterPerf` answered no table".to_owned()), zones)
        }
        Ok(zones) if zones.is_empty() => (global_factor, zones),
        Ok(zones) => (Observed::Known(zones.iter().map(|it| u64::from(it.replicas)).sum()), zones),
        Err(why) => (Observed::Unknown(why), Vec::new()),
    }
}

/// Queries the zones of the data nodes, each with its replication factor; empty if no data node is
/// in a zone. Every zone must have a factor, so a missing one is an error.
async fn query_zones(
    lease: &mut PooledConnection<'_>,
    call: &CallOptions,
    rows: &[PerfRow],
    file: &Properties,
) -> Result<Vec<ZoneFacts>, String> {
    let mut members: BTreeMap<&str, Vec<NodeAlias>> = BTreeMap::new();
    for row in rows.iter().filter(|row| row.spec.role == NodeRole::DataNode) {
        members.entry(&row.zone).or_default().push(row.spec.alias.clone());
    }
    if members.keys().all(|zone| zone.is_empty()) {
        return Ok(Vec::new());
    }

    let mut zones = Vec::new();
    for (name, data_nodes) in members {
        let key = if name.is_empty() { FACTOR.to_owned() } else { format!("{name}.{FACTOR}") };
        // The manual does not say whether a zone's key can be queried, so fall back to this host's
        // `controller.cfg`, which has the same value.
        let factor = match query_setting(lease, call, &key, file, 0).await {
            Observed::Known(0) => {
                Err(format!("`{key}` is not set, though data nodes are in that zone"))
            }
            Observed::Known(factor) => Ok(factor),
            Observed::Unknown(why) => file.get(&key).and_then(|text| text.parse().ok()).ok_or(why),
        };
        let replicas = u32::try_from(factor?).map_err(|error| format!("`{key}`: {error}"))?;
        zones.push(ZoneFacts { name: name.to_owned(), replicas, data_nodes });
    }
    Ok(zones)
}

impl Prober {
    /// The settings that the controllers would start data and compute nodes with now. Bypasses the
    /// cache.
    pub(super) async fn live_settings(&self) -> Result<LiveSettings, String> {
        let (cfg, _) = self.fetch_live_cfg().await?;
        Ok(LiveSettings { groups: parse_raft_groups(&cfg)?, pairs: cfg.pairs() })
    }

    /// The same, but never a fallback that has only the Raft groups.
    pub(super) async fn complete_live_settings(&self) -> Result<Vec<(String, String)>, String> {
        match self.fetch_live_cfg().await? {
            (cfg, true) => Ok(cfg.pairs()),
            (_, false) => Err("the controllers do not report the live cluster.cfg".to_owned()),
        }
    }

    async fn fetch_live_cfg(&self) -> Result<(Properties, bool), String> {
        let leader = self.find_leader().await?;
        let timeout = self.0.options.probe;
        let lease = self.0.pool.checkout(&leader, Account::Probe, timeout).await;
        let mut lease = lease.map_err(|error| error.describe())?;
        self.live_cfg(&mut lease, &CallOptions::urgent(timeout)).await
    }

    /// The live `cluster.cfg` or its fallback, and whether it is valid for all settings and not
    /// just the Raft groups.
    async fn live_cfg(
        &self,
        lease: &mut PooledConnection<'_>,
        call: &CallOptions,
    ) -> Result<(Properties, bool), String> {
        let why = match query_cluster_cfg(lease, call).await? {
            Ok(cfg) => return Ok((cfg, true)),
            Err(why) => why,
        };

        let local = self.0.probe_local().await;
        let nodes = self.topology(&local).await.nodes;
        let configured = &local.configured;
        let cfg = self.config_from_nodes(&nodes, &configured.cluster_cfg).await;
        let cfg = cfg.map_err(|fallback_error| format!("{why}; {fallback_error}"))?;
        // A host without a controller has no `cluster.cfg`, or only the package's example.
        let is_complete = configured.controller.is_some();
        Ok((cfg, is_complete))
    }
}

/// Counts waiting and running recovery tasks, in total and by destination node. Only the terminal
/// states are known by name in all versions (`Finished`, before 2.00.10 `Finish`; `Aborted`, before
/// that `Abort`); any other counts as active.
///
/// There may be very many, so this is not an urgent call: a controller has one worker for those,
/// and while that is busy it can consider nodes dead.
async fn count_recovery_tasks(
    lease: &mut PooledConnection<'_>,
    timeout: Duration,
) -> Result<(u64, Vec<(NodeAlias, u64)>), String> {
    let response =
        lease.run_script(&catalogue::recovery_tasks(), &CallOptions::normal(timeout)).await;
    let response = response.map_err(|e| error_chain(&e))?;
    let table = response.table().ok_or("`getRecoveryTaskStatus` answered no table")?;

    let mut active = 0_u64;
    let mut by_destination = BTreeMap::new();
    for row in 0..table.rows {
        let status = table.column("Status").and_then(|c| c.text_at(row)).unwrap_or_default();
        if ["Finished", "Finish", "Aborted", "Abort"].iter().any(|terminal| status == *terminal) {
            continue;
        }

        let count = table.column("n").and_then(|c| c.integer(row));
        let count = count.and_then(|n| u64::try_from(n).ok());
        let count = count.ok_or("a row of `getRecoveryTaskStatus` has no count")?;
        active += count;
        let node = table.column("Dest").and_then(|c| c.text_at(row)).unwrap_or_default();
        // A task that has no node yet copies nowhere.
        if let Ok(node) = NodeAlias::new(node) {
            *by_destination.entry(node).or_default() += count;
        }
    }
    Ok((active, by_destination.into_iter().collect()))
}

/// Parses the data nodes' Raft groups from a configuration:
/// `streamingRaftGroups=2:n1:n2:n3,3:n2:n3:n4`, and likewise for MVCC tables.
fn parse_raft_groups(cfg: &Properties) -> Result<Vec<RaftGroup>, String> {
    let mut groups: Vec<RaftGroup> = Vec::new();
    for (kind, key) in GROUP_KEYS {
        for item in cfg.get_all(key).flat_map(|value| value.split(',')).map(str::trim) {
            if item.is_empty() {
                continue;
            }
            let mut parts = item.split(':').map(str::trim);
            let id = parts.next().unwrap_or_default().to_owned();
            let members = parts.map(NodeAlias::new).collect::<Result<Vec<_>, _>>();
            let members = members.map_err(|error| format!("`{key}={item}`: {error}"))?;
            if members.is_empty() {
                return Err(format!("`{key}={item}` names no member"));
            }

            let group = RaftGroup { kind: kind.into(), id, members };
            if !groups.contains(&group) {
                groups.push(group);
            }
        }
    }
    Ok(groups)
}

/// `dfsReplicationFactor` where nothing is set.
const DEFAULT_FACTOR: u64 = 2;
/// After this time DolphinDB re-replicates the chunks of an offline node; never if it is 0.
const RECOVERY_WAIT: &str = "dfsRecoveryWaitTime";
/// The cached `cluster.cfg` expires after this long without a probe: somebody is starting afresh,
/// perhaps after a change.
const CFG_IDLE_MAX: Duration = Duration::from_secs(15);

/// The cached live `cluster.cfg`.
#[derive(Debug)]
pub(super) struct ClusterCfg {
    fetched_at: Instant,
    used_at: Instant,
    /// The cache key: the leader that was queried, and the digest of its node list.
    cache_key: (NodeAlias, Option<String>),
    cfg: (Properties, bool),
}

/// Facts that only the leading controller has.
pub(super) struct LeaderView {
    pub(crate) nodes: Observed<Vec<PerfRow>>,
    /// The leader's table cannot be read, so `nodes` is empty: each node's own response counts.
    lacks_table: bool,
    /// The live `cluster.nodes`.
    pub(super) listed: Observed<Vec<NodeSpec>>,
    pub(super) factor: Observed<u64>,
    pub(super) zones: Vec<ZoneFacts>,
    reliability: Observed<u64>,
    recovery_wait: Observed<u64>,
    restart_interval: Observed<u64>,
    pub(super) election_tick: Observed<u64>,
    pub(super) recovery_tasks: Observed<u64>,
    pub(super) copies_to: Vec<(NodeAlias, u64)>,
    pub(super) raft_groups: Observed<Vec<RaftGroup>>,
    pub(super) settings: Observed<SettingsFacts>,
    /// Data nodes replicate to or from another cluster.
    replicates: Observed<bool>,
}

impl LeaderView {
    pub(super) fn unknown(why: &str) -> Self {
        Self {
            nodes: Observed::Unknown(why.to_owned()),
            lacks_table: false,
            listed: Observed::Unknown(why.to_owned()),
            factor: Observed::Unknown(why.to_owned()),
            zones: Vec::new(),
            reliability: Observed::Unknown(why.to_owned()),
            recovery_wait: Observed::Unknown(why.to_owned()),
            restart_interval: Observed::Unknown(why.to_owned()),
            election_tick: Observed::Unknown(why.to_owned()),
            recovery_tasks: Observed::Unknown(why.to_owned()),
            copies_to: Vec::new(),
            raft_groups: Observed::Unknown(why.to_owned()),
            settings: Observed::Unknown(why.to_owned()),
            replicates: Observed::Unknown(why.to_owned()),
        }
    }
}

impl Prober {
    /// Whether DolphinDB re-replicates the chunks of a host that stays offline. False if unknown.
    pub(super) async fn is_recovery_enabled(&self) -> bool {
        self.recovery_wait_ms().await.is_some_and(|wait_ms| wait_ms > 0)
    }

    /// Whether it is known never to re-replicate: then there is no recovery to suspend.
    pub(super) async fn is_recovery_disabled(&self) -> bool {
        self.recovery_wait_ms().await == Some(0)
    }

    async fn recovery_wait_ms(&self) -> Option<u64> {
        let leader = self.find_leader().await.ok()?;
        let call = CallOptions::urgent(self.0.options.probe);
        let key = [Value::text(RECOVERY_WAIT)];
        let response = self.0.pool.query(&leader, &GET_SETTING, &key, &call).await;
        let file = &self.0.probe_local().await.configured.controller_cfg;
        parse_setting(response, RECOVERY_WAIT, file, 0).known().copied()
    }

    /// Runs the leader-only queries sequentially on one connection.
    async fn query_leader(
        &self,
        leader: &Observed<NodeAlias>,
        nodes: &[NodeSpec],
        configured: &DdbConfig,
        cfg_age: Duration,
    ) -> LeaderView {
        let spec = match leader {
            Observed::Known(alias) => nodes.iter().find(|node| &node.alias == alias),
            Observed::Unknown(why) => return LeaderView::unknown(why),
        };
        let Some(spec) = spec else {
            return LeaderView::unknown("the leader is not among the configured controllers");
        };

        // The leader has just responded on this connection.
        let lease = self.0.pool.checkout(spec, Account::Probe, self.0.options.probe).await;
        let mut lease = match lease {
            Ok(lease) => lease,
            Err(error) => return LeaderView::unknown(&error.describe()),
        };

        let call = CallOptions::urgent(self.0.options.probe);
        let file = &configured.controller_cfg;
        let live_nodes = query_nodes(&mut lease, &call).await;
        let specs = live_nodes.as_ref().map_or(nodes, |listed| &listed.nodes);
        let table = query_perf(&mut lease, &call, specs).await;
        let lacks_table = table == Ok(None);
        let nodes = table.map(Option::unwrap_or_default);

        let rows = nodes.as_deref().unwrap_or_default();
        let (factor, zones) = query_factor(&mut lease, &call, rows, file, lacks_table).await;
        let reliability =
            query_setting(&mut lease, &call, "dfsReplicaReliabilityLevel", file, 0).await;
        let recovery_wait = query_setting(&mut lease, &call, RECOVERY_WAIT, file, 0).await;
        let (restart_interval, _) = self.restart_interval(spec, file).await;
        let election_tick = Observed::Known(query_election_tick(&mut lease, &call, file).await);

        let digest = live_nodes.as_ref().ok().and_then(|nodes| nodes.digest.known().cloned());
        let cache_key = (spec.alias.clone(), digest);
        let cfg = self.cached_cluster_cfg(&mut lease, &call, cache_key, cfg_age).await;
        let complete_cfg = match &cfg {
            Ok((cfg, is_complete)) if *is_complete => Ok(cfg),
            Ok(_) => Err(format!("`{LOAD_CLUSTER_NODES_CONFIGS}` has no readable answer")),
            Err(why) => Err(why.clone()),
        };
        let settings = complete_cfg.clone().map(|cfg| environment::cluster_settings(cfg, specs));
        let replicates = to_observed(complete_cfg.map(features::has_cluster_replication));

        // Last: if a busy leader times out, losing the connection affects only this query.
        let (recovery_tasks, copies_to) =
            match count_recovery_tasks(&mut lease, call.deadline).await {
                Ok((active, by_destination)) => (Observed::Known(active), by_destination),
                Err(why) => (Observed::Unknown(why), Vec::new()),
            };

        LeaderView {
            nodes: to_observed(nodes),
            lacks_table,
            listed: match lacks_table {
                true => Observed::Known(specs.to_vec()),
                false => to_observed(live_nodes.map(|nodes| nodes.nodes)),
            },
            factor,
            zones,
            reliability,
            recovery_wait,
            restart_interval,
            election_tick,
            recovery_tasks,
            copies_to,
            settings: to_observed(settings),
            replicates,
            raft_groups: to_observed(cfg.and_then(|(cfg, _)| parse_raft_groups(&cfg))),
        }
    }

    /// The effective restart interval, which only administrators may query; otherwise the
    /// configured one. Also returns whether this version can change it.
    pub(super) async fn restart_interval(
        &self,
        controller: &NodeSpec,
        file: &Properties,
    ) -> (Observed<u64>, bool) {
        let pool = &self.0.pool;
        let call = CallOptions::urgent(self.0.options.probe);
        let live = pool.query(controller, &GET_DATANODE_RESTART_INTERVAL, &[], &call).await;
        if let Ok(value) = &live
            && let Some(seconds) = value.integer().and_then(|seconds| u64::try_from(seconds).ok())
        {
            return (Observed::Known(seconds), true);
        }
        let is_missing =
            live.is_err_and(|error| error.call_error().is_some_and(Error::is_unknown_function));

        let key = "datanodeRestartInterval";
        let response = pool
            .query_with_guest_fallback(controller, &GET_SETTING, &[Value::text(key)], &call)
            .await;
        (parse_setting(response, key, file, 0), !is_missing)
    }

    /// The live `cluster.cfg`, from the cache if that is fresh.
    async fn cached_cluster_cfg(
        &self,
        lease: &mut PooledConnection<'_>,
        call: &CallOptions,
        cache_key: (NodeAlias, Option<String>),
        max_age: Duration,
    ) -> Result<(Properties, bool), String> {
        if let Some(cached) = &mut self.0.lock_cache().cluster_cfg
            && cached.cache_key == cache_key
            && cached.fetched_at.elapsed() < max_age
            && cached.used_at.elapsed() < CFG_IDLE_MAX
        {
            cached.used_at = Instant::now();
            return Ok(cached.cfg.clone());
        }

        let fetched_at = Instant::now();
        let cfg = self.live_cfg(lease, call).await?;
        let used_at = Instant::now();
        self.0.lock_cache().cluster_cfg =
            Some(ClusterCfg { fetched_at, used_at, cache_key, cfg: cfg.clone() });
        Ok(cfg)
    }
}

/// Every node of the live list, with whether the leader counts it as up. Without a list, the
/// leader's table is used.
fn merge_node_lists(view: &LeaderView) -> Observed<Vec<(NodeSpec, Option<bool>)>> {
    let rows = match &view.nodes {
        Observed::Known(rows) => rows,
        Observed::Unknown(why) => return Observed::Unknown(why.clone()),
    };
    let Observed::Known(listed) = &view.listed else {
        // A right may be missing for the list; that problem is reported separately.
        return Observed::Known(rows.iter().map(|row| (row.spec.clone(), Some(row.up))).collect());
    };

    let is_up = |spec: &NodeSpec| {
        let row = rows.iter().find(|row| row.spec.alias == spec.alias).map(|row| row.up);
        // A node without a row counts as down. Its state is unknown instead if there is no table,
        // or if it is a controller, because old versions leave controllers out.
        if spec.role == NodeRole::Controller || view.lacks_table {
            row
        } else {
            Some(row.unwrap_or(false))
        }
    };

    let mut nodes: Vec<(NodeSpec, Option<bool>)> =
        listed.iter().map(|spec| (spec.clone(), is_up(spec))).collect();
    for row in rows {
        if !listed.iter().any(|spec| spec.alias == row.spec.alias) {
            nodes.push((row.spec.clone(), Some(row.up)));
        }
    }
    Observed::Known(nodes)
}

impl Prober {
    /// Finds the leading controller: the one that a majority of the configured controllers names
    /// now.
    pub async fn find_leader(&self) -> Result<NodeSpec, String> {
        let local = self.0.probe_local().await;
        let controllers = filter_controllers(&self.topology(&local).await.nodes);
        let votes = self.collect_votes(&controllers).await;
        match votes.leader(controllers.len()) {
            Observed::Known(alias) => {
                let leader = controllers.into_iter().find(|spec| spec.alias == alias);
                leader.ok_or_else(|| format!("the leader `{alias}` is not configured here"))
            }
            Observed::Unknown(why) => Err(why),
        }
    }
}

pub(super) fn filter_controllers(nodes: &[NodeSpec]) -> Vec<NodeSpec> {
    nodes.iter().filter(|node| node.role == NodeRole::Controller).cloned().collect()
}

#[cfg(test)]
mod tests;
