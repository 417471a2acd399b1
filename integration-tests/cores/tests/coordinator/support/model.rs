//! A cluster as DolphinDB would show it: nodes on hosts, a leader, chunks with replicas.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    ClusterId, DdbVersion, Generation, HostId, LedgerId, NodeAlias, Token,
    cluster::{
        ChunkFacts, ClusterFacts, ClusterNode, Placement, UnderReplicatedChunks, UnsettledChunk,
    },
    edited_files::EditedFiles,
    host::{
        AgentStatus, BackupClass, BackupPart, HostFacts, NodeFacts, NodeSpec, PackageFacts,
        ProcessIdentity, ProcessState, VolumeFacts,
    },
    ids::NodeRole,
    proofs::FeaturesInUse,
    reason::Observed,
    vouch::VouchedFact,
};

/// What hosts run before.
pub(crate) const OLD: &str = "2.00.8.10";
/// What hosts run afterwards.
pub(crate) const NEW: &str = "2.00.8.12";

pub(crate) fn cluster() -> ClusterId {
    ClusterId::new("trade").unwrap()
}

pub(crate) fn neighbour() -> ClusterId {
    ClusterId::new("test").unwrap()
}

pub(crate) fn host(number: usize) -> HostId {
    HostId::new(format!("db{number}")).unwrap()
}

pub(crate) fn alias(text: &str) -> NodeAlias {
    NodeAlias::new(text).unwrap()
}

pub(crate) fn version(text: &str) -> DdbVersion {
    text.parse().unwrap()
}

#[derive(Debug, Clone)]
pub(crate) struct Node {
    pub(crate) spec: NodeSpec,
    pub(crate) host: HostId,
    pub(crate) up: bool,
    pub(crate) answers: bool,
    /// It does not answer its own host agent either.
    pub(crate) hangs: bool,
    /// The versions in which it exits at once.
    pub(crate) fails_in: Vec<DdbVersion>,
    pub(crate) version: DdbVersion,
    pub(crate) start_ticks: u64,
    /// The [`Model::settings`] that its process has read.
    pub(crate) settings: u32,
    /// The `start_ticks` of the process that was last shut down cleanly.
    pub(crate) clean_exit: Option<u64>,
    /// What a controller was told, until it restarts: recovery is suspended, and its restart interval.
    pub(crate) suspended: bool,
    pub(crate) interval_s: Option<u64>,
}

/// Whether nodes of this role serve clients.
pub(crate) const fn is_worker(role: NodeRole) -> bool {
    matches!(role, NodeRole::DataNode | NodeRole::ComputeNode)
}

#[derive(Debug, Clone)]
pub(crate) struct Chunk {
    pub(crate) id: String,
    pub(crate) path: String,
    pub(crate) state: String,
    pub(crate) version: i64,
    pub(crate) current_on: Vec<NodeAlias>,
}

#[derive(Debug, Clone)]
pub(crate) struct Model {
    pub(crate) nodes: Vec<Node>,
    pub(crate) leader: Option<NodeAlias>,
    pub(crate) elect_at: Option<u64>,
    pub(crate) election_ms: u64,
    /// A new leader knows neither a node nor its replicas before that node's next heartbeat.
    pub(crate) heartbeat_ms: u64,
    heard_at: u64,
    /// A data node that was started does not answer until the test lets it.
    pub(crate) starts_slowly: bool,
    /// Every node does.
    pub(crate) refuses_writes: bool,
    /// Inserts get no answer, and so no error either.
    pub(crate) writes_hang: bool,
    /// The host that reaches the coordinator, and no other host.
    pub(crate) cut_off: Option<HostId>,
    pub(crate) has_canary_table: bool,
    pub(crate) chunks: Vec<Chunk>,
    pub(crate) factor: u32,
    pub(crate) recovery_tasks: u64,
    pub(crate) copies_to: Vec<(NodeAlias, u64)>,
    /// The site's own; every controller begins with it.
    pub(crate) restart_interval_s: Observed<u64>,
    /// The volumes of data nodes are nearly full.
    pub(crate) crowded: bool,
    /// `dfsRecoveryWaitTime`; 0 turns recovery off.
    pub(crate) recovery_wait_ms: u64,
    pub(crate) is_disk_full: bool,
    pub(crate) settled_at: u64,
    pub(crate) elections: u32,
    /// What it uses of DolphinDB.
    pub(crate) uses: Observed<FeaturesInUse>,
    /// The boot of all its machines.
    pub(crate) boot: String,
    /// That of the machines which were rebooted since.
    pub(crate) boots: BTreeMap<HostId, String>,
    /// The version of the package that its hosts have.
    pub(crate) target: &'static str,
    /// Facts that nodes tell in a form that nobody can read, while they run this version.
    pub(crate) unreadable: Vec<(VouchedFact, DdbVersion)>,
    /// The revision of the configuration files.
    pub(crate) settings: u32,
    /// The hosts on which the installed executable has never answered. Their metadata are untouched.
    pub(crate) unstarted: BTreeSet<HostId>,
}

impl Model {
    /// Hosts `db1` to `dbN`, each with a controller, a DolphinDB agent and a data node; the first
    /// controller leads. Every chunk has replicas on two hosts.
    pub(crate) fn new(hosts: usize) -> Self {
        let mut nodes = Vec::new();
        for number in 1..=hosts {
            let of = |name: &str, role, port| Node {
                spec: NodeSpec {
                    alias: alias(&format!("{name}{number}")),
                    role,
                    address: format!("127.0.0.{number}"),
                    port,
                    compute_group: String::new(),
                },
                host: host(number),
                up: true,
                answers: true,
                hangs: false,
                fails_in: Vec::new(),
                version: version(OLD),
                start_ticks: 1,
                settings: 0,
                clean_exit: None,
                suspended: false,
                interval_s: None,
            };
            nodes.push(of("ctl", NodeRole::Controller, 8920));
            nodes.push(of("agent", NodeRole::DdbAgent, 8921));
            nodes.push(of("node", NodeRole::DataNode, 8922));
        }
        let chunks = (0..hosts * 2)
            .map(|n| Chunk {
                id: format!("c{n}"),
                path: format!("/db/2022.12.{:02}/c{n}", n + 1),
                state: "COMPLETE".to_owned(),
                version: 1,
                current_on: vec![
                    alias(&format!("node{}", n % hosts + 1)),
                    alias(&format!("node{}", (n + 1) % hosts + 1)),
                ],
            })
            .collect();
        Self {
            nodes,
            leader: Some(alias("ctl1")),
            elect_at: None,
            election_ms: 800,
            heartbeat_ms: 0,
            heard_at: 0,
            starts_slowly: false,
            refuses_writes: false,
            writes_hang: false,
            cut_off: None,
            has_canary_table: true,
            chunks,
            factor: 2,
            recovery_tasks: 0,
            copies_to: Vec::new(),
            restart_interval_s: Observed::Known(0),
            crowded: false,
            recovery_wait_ms: 0,
            is_disk_full: false,
            settled_at: 0,
            elections: 0,
            uses: Observed::Known(FeaturesInUse::default()),
            boot: "boot".to_owned(),
            boots: BTreeMap::new(),
            target: NEW,
            unreadable: Vec::new(),
            settings: 0,
            unstarted: BTreeSet::new(),
        }
    }

    /// Adds `computeN` to the host `dbN`.
    pub(crate) fn add_compute_node(&mut self, number: usize) {
        let mut node = self.node_mut(&format!("node{number}")).clone();
        node.spec.alias = alias(&format!("compute{number}"));
        node.spec.role = NodeRole::ComputeNode;
        node.spec.port += 1;
        self.nodes.push(node);
    }

    pub(crate) fn node_mut(&mut self, name: &str) -> &mut Node {
        self.nodes.iter_mut().find(|n| n.spec.alias.as_str() == name).unwrap()
    }

    pub(crate) fn of_host(&self, host: &HostId) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(move |n| &n.host == host)
    }

    pub(crate) fn set_up(&mut self, name: &NodeAlias, up: bool, now_ms: u64) {
        let (settings, starts_slowly) = (self.settings, self.starts_slowly);
        let node = self.node_mut(name.as_str());
        node.up = up && !node.fails_in.contains(&node.version);
        node.hangs = node.up && starts_slowly && node.spec.role == NodeRole::DataNode;
        node.answers = node.up && !node.hangs;
        if up {
            node.start_ticks += 1;
            node.settings = settings;
            (node.suspended, node.interval_s) = (false, None);
        }
        let data = node.spec.role == NodeRole::DataNode;
        if !up && self.leader.as_ref() == Some(name) {
            self.leader = None;
            self.elect_at = Some(now_ms + self.election_ms);
        }
        if up && data {
            // It catches up for a while.
            self.settled_at = now_ms + 600;
        }
    }

    pub(crate) fn shut_down(&mut self, name: &NodeAlias, now_ms: u64) {
        let node = self.node_mut(name.as_str());
        node.clean_exit = Some(node.start_ticks);
        self.set_up(name, false, now_ms);
    }

    pub(crate) fn install(&mut self, host: &HostId, version: &DdbVersion) {
        let own = self.nodes.iter_mut().filter(|it| it.host == *host);
        own.for_each(|node| node.version = version.clone());
    }

    /// The other nodes wait for the controller. Returns whether all are up.
    pub(crate) fn start_host(&mut self, host: &HostId, now_ms: u64) -> bool {
        for spec in Vec::from_iter(self.of_host(host).map(|it| it.spec.clone())) {
            self.set_up(&spec.alias, true, now_ms);
            if spec.role == NodeRole::Controller && !self.up(&spec.alias) {
                break;
            }
            self.unstarted.remove(host);
        }
        self.of_host(host).all(|node| node.up)
    }

    /// What happens by itself.
    pub(crate) fn tick(&mut self, now_ms: u64) {
        if !self.has_quorum() {
            self.leader = None;
            self.elect_at = Some(now_ms + self.election_ms);
        }
        if self.elect_at.is_some_and(|at| at <= now_ms) {
            let winner = self.controllers().find(|it| it.up).map(|it| it.spec.alias.clone());
            self.leader = winner;
            self.elect_at = None;
            self.heard_at = now_ms + self.heartbeat_ms;
            self.elections += 1;
        }
    }

    fn controllers(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|it| it.spec.role == NodeRole::Controller)
    }

    pub(crate) fn has_quorum(&self) -> bool {
        self.controllers().filter(|it| it.up).count() * 2 > self.controllers().count()
    }

    /// Why no row is acknowledged now.
    pub(crate) fn write_error(&self) -> Option<String> {
        let error = if self.leader.is_none() { "no leader" } else { "read-only" };
        (self.leader.is_none() || self.refuses_writes).then(|| error.to_owned())
    }

    /// The controller of a host, if it has one.
    pub(crate) fn controller(&mut self, host: &HostId) -> Option<&mut Node> {
        let is = |n: &&mut Node| &n.host == host && n.spec.role == NodeRole::Controller;
        self.nodes.iter_mut().find(is)
    }

    /// Names the controllers that have something else than the site.
    pub(crate) fn changed(&self) -> Vec<&str> {
        let own = self.restart_interval_s.known();
        let changed =
            |n: &&Node| n.up && (n.suspended || n.interval_s.is_some_and(|s| Some(&s) != own));
        self.nodes.iter().filter(changed).map(|n| n.spec.alias.as_str()).collect()
    }

    fn up(&self, name: &NodeAlias) -> bool {
        self.nodes.iter().any(|n| &n.spec.alias == name && n.up)
    }

    pub(crate) fn chunk_facts(&self, now_ms: u64) -> ChunkFacts {
        let recovering = now_ms < self.settled_at;
        let mut groups: BTreeMap<(String, Vec<NodeAlias>), (u64, String, u32)> = BTreeMap::new();
        let mut unsettled = Vec::new();
        for chunk in &self.chunks {
            let is_known = |node: &&NodeAlias| self.up(node) && now_ms >= self.heard_at;
            let on: Vec<_> = chunk.current_on.iter().filter(is_known).cloned().collect();
            let replica_count = u32::try_from(on.len()).unwrap();
            let state = if recovering && chunk.state == "COMPLETE" {
                "RECOVERING".to_owned()
            } else {
                chunk.state.clone()
            };
            if state != "COMPLETE" || replica_count < self.factor {
                unsettled.push(UnsettledChunk {
                    id: chunk.id.clone(),
                    path: chunk.path.clone(),
                    state: state.clone().into(),
                    version: chunk.version,
                    replica_count,
                });
            }
            let entry =
                groups.entry((state, on)).or_insert_with(|| (0, chunk.path.clone(), replica_count));
            entry.0 += 1;
        }
        let placements = groups
            .into_iter()
            .map(|((state, current_on), (chunks, example, replica_count))| Placement {
                current_on,
                stale_on: Vec::new(),
                state: state.into(),
                replica_count,
                chunks,
                example,
            })
            .collect();
        let short =
            |c: &&UnsettledChunk| c.state.as_str() != "RECOVERING" && c.replica_count < self.factor;
        let short: Vec<&UnsettledChunk> = unsettled.iter().filter(short).collect();
        let complete = short.iter().filter(|c| c.state.as_str() == "COMPLETE").count();
        let short = UnderReplicatedChunks {
            chunks: short.len() as u64,
            complete: complete as u64,
            example: short.first().map(|c| c.path.clone()).unwrap_or_default(),
            comparison: None,
        };
        ChunkFacts {
            total: u64::try_from(self.chunks.len()).unwrap(),
            placements,
            under_replicated: Some(short),
            unsettled,
            truncated: false,
            scan_ms: 1,
            age_ms: 0,
            ..ChunkFacts::default()
        }
    }

    pub(crate) fn cluster_facts(&self, from: &HostId, probe_seq: u64, now_ms: u64) -> ClusterFacts {
        if self.cut_off.as_ref() == Some(from) {
            return ClusterFacts { probe_seq, ..fakes::cluster(&cluster(), from) };
        }
        let is_reached = |node: &Node| self.cut_off.as_ref() != Some(&node.host);
        let is_heard =
            |node: &Node| node.spec.role == NodeRole::Controller || now_ms >= self.heard_at;
        let leader = match &self.leader {
            Some(leader) => Observed::Known(leader.clone()),
            None => Observed::Unknown("no majority names a leader".to_owned()),
        };
        let leader_votes = self
            .nodes
            .iter()
            .filter(|n| n.spec.role == NodeRole::Controller && n.up && is_reached(n))
            .filter_map(|n| Some((n.spec.alias.clone(), self.leader.clone()?)))
            .collect();
        let nodes = match self.leader {
            None => Observed::Unknown("no leader to ask".to_owned()),
            Some(_) => Observed::Known(
                self.nodes
                    .iter()
                    .map(|n| ClusterNode {
                        memory: None,
                        spec: n.spec.clone(),
                        up: n.up && is_reached(n) && is_heard(n),
                        answers: Observed::Known(n.answers && is_reached(n)),
                        version: Observed::Known(n.version.clone()),
                    })
                    .collect(),
            ),
        };
        ClusterFacts {
            probe_seq,
            leader,
            leader_votes,
            nodes,
            replication_factor: Observed::Known(self.factor),
            restart_interval_s: self.restart_interval_s.clone(),
            chunks: match self.leader {
                Some(_) => Observed::Known(self.chunk_facts(now_ms)),
                None => Observed::Unknown("no leader to ask".to_owned()),
            },
            recovery_tasks: Observed::Known(self.recovery_tasks),
            copies_to: self.copies_to.clone(),
            uses: self.uses.clone(),
            recovery_wait_ms: Observed::Known(self.recovery_wait_ms),
            ..fakes::cluster(&cluster(), from)
        }
    }

    /// Makes unknown what this host's nodes do not tell.
    pub(crate) fn garble(&self, facts: &mut HostFacts) {
        let raw = || "it answered `???`".to_owned();
        for (fact, _) in
            self.unreadable.iter().filter(|(_, of)| facts.installed.known() == Some(of))
        {
            let nodes = facts.nodes.iter_mut();
            match fact {
                VouchedFact::Memory => facts.memory = Observed::Unknown(raw()),
                VouchedFact::Version => nodes.for_each(|it| it.version = Observed::Unknown(raw())),
                VouchedFact::Readiness => nodes.for_each(|it| it.ready = Observed::Unknown(raw())),
            }
        }
    }

    pub(crate) fn host_facts(
        &self,
        host: &HostId,
        agent_status: AgentStatus,
        probe_seq: u64,
    ) -> HostFacts {
        let nodes: Vec<NodeFacts> =
            self.of_host(host).map(|node| node_facts(node, self.leader.as_ref())).collect();
        let on_disk = self.of_host(host).next().map_or_else(|| version(OLD), |n| n.version.clone());
        HostFacts {
            boot_id: self.boots.get(host).unwrap_or(&self.boot).clone(),
            probe_seq,
            agent_status,
            installed: if self.unstarted.contains(host) {
                Observed::Unknown("it has never answered".to_owned())
            } else {
                Observed::Known(on_disk.clone())
            },
            nodes,
            configured: self.nodes.iter().map(|n| n.spec.clone()).collect(),
            volumes: ["backup", "package", "installation", "ledger", "data"]
                .into_iter()
                .filter(|purpose| *purpose != "data" || self.crowded)
                .map(|purpose| VolumeFacts {
                    path: format!("/{purpose}"),
                    purpose: purpose.into(),
                    device: 1,
                    free_bytes: match (self.is_disk_full, self.crowded) {
                        (true, _) => 4_096,
                        (false, true) => 10 << 30,
                        (false, false) => 100 << 30,
                    },
                    total_bytes: 200 << 30,
                })
                .collect(),
            packages: vec![PackageFacts {
                file: format!("DolphinDB_Linux64_V{}.zip", self.target),
                version: version(self.target),
                bytes: 1 << 20,
                sha256: Observed::Known("ab".repeat(32)),
                intact: Observed::Known(true),
                unpacked_bytes: Observed::Known(4 << 20),
                plugins: Vec::new(),
            }],
            backup: vec![BackupPart {
                node: format!("ctl-{host}"),
                class: BackupClass::Must,
                what: "controller Raft log and snapshots".to_owned(),
                path: "/ddb/raft".to_owned(),
                bytes: Observed::Known(Some(1 << 20)),
            }],
            edited_files: Some(Observed::Known(EditedFiles::new(
                Some(on_disk),
                version(self.target),
                BTreeMap::new(),
            ))),
            ..fakes::host(&cluster(), host)
        }
    }
}

fn node_facts(node: &Node, leader: Option<&NodeAlias>) -> NodeFacts {
    let controller = node.spec.role == NodeRole::Controller;
    let unknown = || "it has no process".to_owned();
    let identity = |start_ticks| ProcessIdentity {
        pid: 100,
        start_ticks,
        executable: "/ddb/server/dolphindb".to_owned(),
        executable_deleted: false,
        working_directory: "/ddb/server".to_owned(),
    };
    NodeFacts {
        process: if node.up {
            ProcessState::Running(identity(node.start_ticks))
        } else {
            ProcessState::Absent
        },
        clean_exit: node.clean_exit.map(identity),
        version: if node.up && !node.hangs {
            Observed::Known(node.version.clone())
        } else {
            Observed::Unknown(unknown())
        },
        ready: if node.up && !node.hangs {
            Observed::Known(!controller || leader.is_some())
        } else {
            Observed::Unknown(unknown())
        },
        leader: controller.then(|| {
            leader.map_or_else(
                || Observed::Unknown(unknown()),
                |leader| Observed::Known(leader.clone()),
            )
        }),
        start_marker: controller.then_some(Observed::Known(node.up)),
        ..fakes::node(node.spec.clone())
    }
}

pub(crate) fn standing(
    ledger: &str,
    position: u64,
    fenced_up_to: Token,
    open: Option<Token>,
) -> AgentStatus {
    AgentStatus {
        version: "0.1.0".to_owned(),
        generation: Generation(1),
        ledger_id: LedgerId::new(ledger).unwrap(),
        ledger_position: position,
        fenced_up_to,
        open_lock: open,
        lent_to: None,
        wall_ms: None,
    }
}
