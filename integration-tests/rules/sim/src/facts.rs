//! What host agents see of the cluster: the ground truth as facts.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    HostId, NodeAlias,
    cluster::{
        ChunkFacts, ClusterFacts, ClusterNode, Placement, RaftGroup, UnderReplicatedChunks,
        UnsettledChunk,
    },
    host::{
        AgentStatus, BackupClass, BackupPart, HostFacts, MemoryObject, NodeFacts, PackageFacts,
        ProcessIdentity, ProcessState, Unpersisted, VolumeFacts,
    },
    ids::NodeRole,
    reason::Observed,
};

use crate::cluster::{Cluster, InstalledSoftware, NEW, Node, OLD, parse_version};

/// Copies of each chunk.
pub const FACTOR: u32 = 2;

/// A fault of the probe itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeFault {
    /// Everything can be seen.
    Clear,
    /// The leading controller cannot be asked.
    NoLeader,
    /// The chunks cannot be scanned.
    NoChunks,
    /// Nodes do not answer the direct probe in time.
    NoAnswers,
    /// One controller names another leader than the others.
    OneDissents,
    /// Every controller but the leader names another one.
    AllDissent,
    /// The leader has not noticed yet that nodes are gone.
    Ghosts,
}

const UNKNOWN: &str = "no answer in time";

impl Cluster {
    /// Names what lives on a host's data node and no startup script makes again, as it is accepted.
    pub fn unrecreated_object(&self, host: usize) -> Option<String> {
        let data = |n: &usize| self.nodes[*n].spec.role == NodeRole::DataNode && self.nodes[*n].up;
        let node = self.nodes_of(host).find(data).filter(|_| self.hosts[host].scratch)?;
        Some(format!("{}/shared_table/scratch", self.nodes[node].spec.alias))
    }
}

/// What is seen of the cluster as a whole.
pub fn cluster_facts(
    cluster: &Cluster,
    from: &HostId,
    probe_seq: u64,
    blur: ProbeFault,
) -> ClusterFacts {
    let unknown = || UNKNOWN.to_owned();
    let leader = cluster.leader.filter(|_| blur != ProbeFault::NoLeader);
    let named = leader.map(|n| cluster.nodes[n].spec.alias.clone());
    let last = cluster.controllers().filter(|n| Some(*n) != leader).last();
    let votes = cluster.controllers().filter(|n| cluster.nodes[*n].up).filter_map(|n| {
        let dissents = blur == ProbeFault::AllDissent && Some(n) != leader
            || blur == ProbeFault::OneDissents && Some(n) == last;
        let own = cluster.nodes[n].spec.alias.clone();
        let vote = if dissents { own.clone() } else { named.clone()? };
        Some((own, vote))
    });
    let nodes = leader.map(|_| cluster.nodes.iter().map(|n| cluster_node(n, blur)).collect());
    let chunks = leader.filter(|_| blur != ProbeFault::NoChunks).map(|_| chunk_facts(cluster));
    ClusterFacts {
        probe_seq,
        leader: named.clone().map_or_else(|| Observed::Unknown(unknown()), Observed::Known),
        leader_votes: votes.collect(),
        nodes: nodes.map_or_else(|| Observed::Unknown(unknown()), Observed::Known),
        replication_factor: Observed::Known(cluster.factor),
        recovery_wait_ms: Observed::Known(if cluster.crowded { 60_000 } else { 0 }),
        recovery_tasks: Observed::Known(
            cluster.chunks.iter().filter(|c| is_recovering(cluster, c)).count() as u64,
        ),
        chunks: chunks.map_or_else(|| Observed::Unknown(unknown()), Observed::Known),
        raft_groups: Observed::Known(vec![RaftGroup {
            id: "1".to_owned(),
            kind: "streaming".into(),
            members: cluster
                .raft_group()
                .iter()
                .map(|n| cluster.nodes[*n].spec.alias.clone())
                .collect(),
        }]),
        ..fakes::cluster(&cluster.id, from)
    }
}

fn cluster_node(node: &Node, blur: ProbeFault) -> ClusterNode {
    let known = |value| match blur {
        ProbeFault::NoAnswers => Observed::Unknown(UNKNOWN.to_owned()),
        ProbeFault::Clear
        | ProbeFault::NoLeader
        | ProbeFault::NoChunks
        | ProbeFault::OneDissents
        | ProbeFault::AllDissent
        | ProbeFault::Ghosts => Observed::Known(value),
    };
    ClusterNode {
        spec: node.spec.clone(),
        up: node.up || blur == ProbeFault::Ghosts,
        answers: known(node.up),
        memory: None,
        version: if node.up {
            Observed::Known(node.version.clone())
        } else {
            Observed::Unknown(UNKNOWN.to_owned())
        },
    }
}

fn is_recovering(cluster: &Cluster, chunk: &crate::cluster::Chunk) -> bool {
    cluster.is_readable(chunk, None)
        && chunk.replicas.iter().any(|(n, v)| cluster.nodes[*n].up && *v < chunk.version)
}

fn chunk_facts(cluster: &Cluster) -> ChunkFacts {
    type PlacementKey = (&'static str, Vec<NodeAlias>, Vec<NodeAlias>);
    let mut groups: BTreeMap<PlacementKey, (u64, String)> = BTreeMap::new();
    let mut unsettled = Vec::new();
    for chunk in &cluster.chunks {
        let alias = |(n, _): &&(usize, u64)| cluster.nodes[*n].spec.alias.clone();
        let up = || chunk.replicas.iter().filter(|(n, _)| cluster.nodes[*n].up);
        let current: Vec<_> =
            up().filter(|(_, v)| *v == chunk.version).map(|r| alias(&r)).collect();
        let stale: Vec<_> = up().filter(|(_, v)| *v != chunk.version).map(|r| alias(&r)).collect();
        let replica_count = u32::try_from(current.len()).unwrap_or(u32::MAX);
        let state = if is_recovering(cluster, chunk) { "RECOVERING" } else { "COMPLETE" };
        if state != "COMPLETE" || replica_count != cluster.factor {
            unsettled.push(UnsettledChunk {
                id: chunk.id.clone(),
                path: chunk.path.clone(),
                state: state.into(),
                version: i64::try_from(chunk.version).unwrap_or(i64::MAX),
                replica_count,
            });
        }
        let entry =
            groups.entry((state, current, stale)).or_insert_with(|| (0, chunk.path.clone()));
        entry.0 += 1;
    }
    let placements =
        groups.into_iter().map(|((state, current_on, stale_on), (chunks, example))| {
            let replica_count = u32::try_from(current_on.len()).unwrap_or(u32::MAX);
            let state = state.to_owned();
            Placement { current_on, stale_on, state: state.into(), replica_count, chunks, example }
        });
    let short = |chunk: &&UnsettledChunk| {
        chunk.state.as_str() != "RECOVERING" && chunk.replica_count < cluster.factor
    };
    let short: Vec<&UnsettledChunk> = unsettled.iter().filter(short).collect();
    let short = UnderReplicatedChunks {
        chunks: short.len() as u64,
        complete: short.len() as u64,
        example: short.first().map(|chunk| chunk.path.clone()).unwrap_or_default(),
        comparison: None,
    };
    ChunkFacts {
        total: cluster.chunks.len() as u64,
        under_replicated: Some(short),
        placements: placements.collect(),
        unsettled,
        truncated: false,
        scan_ms: 1,
        age_ms: 0,
        ..ChunkFacts::default()
    }
}

/// What a host agent sees of its own host.
pub fn host_facts(
    cluster: &Cluster,
    host: usize,
    agent_status: AgentStatus,
    probe_seq: u64,
) -> HostFacts {
    let machine = &cluster.hosts[host];
    let installed = match machine.tree {
        InstalledSoftware::Old => Observed::Known(parse_version(OLD)),
        InstalledSoftware::New => Observed::Known(parse_version(NEW)),
        InstalledSoftware::Half => Observed::Unknown("the installation is half-way".to_owned()),
    };
    let volume = |purpose: &str| VolumeFacts {
        path: format!("/{purpose}"),
        purpose: purpose.into(),
        device: 1,
        free_bytes: if machine.full { 0 } else { 100 << 30 },
        total_bytes: 200 << 30,
    };
    let data = VolumeFacts { device: 2, free_bytes: 1 << 30, ..volume("data") };
    let volumes = ["backup", "package", "installation", "ledger"].map(volume).into_iter();
    HostFacts {
        boot_id: machine.boot_id(),
        probe_seq,
        agent_status,
        installed,
        nodes: cluster.nodes_of(host).map(|n| node_facts(cluster, n)).collect(),
        configured: cluster.nodes.iter().map(|n| n.spec.clone()).collect(),
        volumes: volumes.chain(cluster.crowded.then_some(data)).collect(),
        packages: vec![PackageFacts {
            file: format!("DolphinDB_Linux64_V{NEW}.zip"),
            version: parse_version(NEW),
            bytes: 1 << 20,
            sha256: Observed::Known("ab".repeat(32)),
            intact: Observed::Known(true),
            unpacked_bytes: Observed::Known(4 << 20),
            plugins: Vec::new(),
        }],
        backup: vec![BackupPart {
            node: String::new(),
            class: BackupClass::Must,
            what: "controller Raft log and snapshots".to_owned(),
            path: "/ddb/raft".to_owned(),
            bytes: Observed::Known(Some(1 << 20)),
        }],
        memory: Observed::Known(memory_objects(cluster, host)),
        ..fakes::host(&cluster.id, &machine.id)
    }
}

fn memory_objects(cluster: &Cluster, host: usize) -> Vec<MemoryObject> {
    let data = cluster.nodes_of(host).find(|n| cluster.nodes[*n].spec.role == NodeRole::DataNode);
    let Some(node) = data.filter(|n| cluster.nodes[*n].up) else { return Vec::new() };
    let object = |name: &str, survives_restart| MemoryObject {
        node: cluster.nodes[node].spec.alias.clone(),
        kind: "shared_table".into(),
        name: name.to_owned(),
        survives_restart,
        user: None,
        age_ms: None,
        publisher_peers: Vec::new(),
        unpersisted: None,
        is_persisted: None,
    };
    let unpersisted = cluster.hosts[host].rows_since_ms.map(|_| Unpersisted::Rows(1));
    let quotes = MemoryObject { unpersisted, ..object("quotes", true) };
    let quotes = cluster.hosts[host].memory_there.then_some(quotes);
    let scratch = cluster.unrecreated_object(host).map(|_| object("scratch", false));
    quotes.into_iter().chain(scratch).collect()
}

fn node_facts(cluster: &Cluster, node: usize) -> NodeFacts {
    let one = &cluster.nodes[node];
    let controller = one.spec.role == NodeRole::Controller;
    let unknown = || "it has no process".to_owned();
    let leader = cluster.leader.map(|n| cluster.nodes[n].spec.alias.clone());
    NodeFacts {
        process: if one.up {
            ProcessState::Running(ProcessIdentity {
                pid: u32::try_from(100 + node).unwrap_or(u32::MAX),
                start_ticks: one.ticks,
                executable: "/ddb/server/dolphindb".to_owned(),
                executable_deleted: false,
                working_directory: "/ddb/server".to_owned(),
            })
        } else {
            ProcessState::Absent
        },
        version: if one.up {
            Observed::Known(one.version.clone())
        } else {
            Observed::Unknown(unknown())
        },
        ready: if one.up { Observed::Known(true) } else { Observed::Unknown(unknown()) },
        leader: controller
            .then(|| leader.map_or_else(|| Observed::Unknown(unknown()), Observed::Known)),
        start_marker: controller.then_some(Observed::Known(one.up)),
        ..fakes::node(one.spec.clone())
    }
}

/// The host agent's own guard (S4), fed with what is seen from its host right now.
pub fn guard(
    cluster: &Cluster,
    host: usize,
    blur: ProbeFault,
) -> Result<String, (grayfin_types::Code, String)> {
    let facts = cluster_facts(cluster, &cluster.hosts[host].id, 1, blur);
    let gone: BTreeSet<NodeAlias> =
        cluster.nodes_of(host).map(|n| cluster.nodes[n].spec.alias.clone()).collect();
    let hosts: BTreeMap<NodeAlias, HostId> = cluster
        .nodes
        .iter()
        .map(|n| (n.spec.alias.clone(), cluster.hosts[n.host].id.clone()))
        .collect();
    let question = grayfin_agent_core::guard::GuardInput {
        facts: &facts,
        stopping_nodes: &gone,
        runs: cluster.any_running(host),
        is_rollback: false,
        hosts: &hosts,
        fact_age_max_ms: 1_000,
        capacity_overridden: false,
    };
    grayfin_agent_core::guard::check_safety(&question).map_err(|r| (r.code, r.message))
}
