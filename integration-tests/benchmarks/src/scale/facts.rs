//! The facts that fake host agents report about healthy clusters.

use grayfin_types::{
    ClusterId, DdbVersion, HostId, NodeAlias,
    cluster::{ChunkFacts, ClusterFacts, ClusterNode, Placement, Spread, UnlistedChunks},
    host::{
        BackupClass, BackupPart, HostFacts, NodeFacts, NodeSpec, PackageFacts, ProcessIdentity,
        ProcessState, VolumeFacts,
    },
    ids::NodeRole,
    reason::Observed,
};

use lab_harness::suite::{FROM, TO};

/// Controllers of a cluster.
const CONTROLLERS: usize = 3;

/// Replicas of each chunk.
const FACTOR: usize = 3;

/// What a scan of millions of chunks takes.
const SCAN_MS: u64 = 2_000;

/// A synthetic cluster.
#[derive(Debug, Clone)]
pub(super) struct Cluster {
    pub(super) id: ClusterId,
    pub(super) hosts: Vec<HostId>,
    chunks: ChunkFacts,
}

impl Cluster {
    /// Makes a cluster whose hosts are named after it.
    pub(super) fn new(name: &str, hosts: usize) -> anyhow::Result<Self> {
        let host = |number| HostId::new(format!("{name}-{number}"));
        let hosts = (0..hosts).map(host).collect::<Result<_, _>>()?;
        let mut cluster = Self { id: ClusterId::new(name)?, hosts, chunks: ChunkFacts::default() };
        cluster.set_placements(1, 1);
        Ok(cluster)
    }

    /// Lists this many distinct placements, with this many chunks in each.
    pub(super) fn set_placements(&mut self, places: usize, chunks: u64) {
        let placements = self.placements().take(places).map(|on| placement(on, chunks));
        let placements: Vec<Placement> = placements.collect();
        let total = placements.iter().map(|it| it.chunks).sum();
        // Another number: the coordinator asks only for a scan that it does not know.
        let scan = self.chunks.scan + 1;
        // After a scan that takes a second the next one comes much later, and this one counts until then.
        self.chunks =
            ChunkFacts { total, placements, scan, scan_ms: SCAN_MS, ..ChunkFacts::default() };
    }

    /// The same as host agents tell it of a cluster with more places than can be sent: all other chunks lie at
    /// three addresses.
    pub(super) fn set_spread(&mut self, places: usize, chunks: u64) {
        self.set_placements(places, 1);
        let data = self.hosts.iter().map(|host| (alias("dn", host), host.to_string()));
        let group = Spread {
            state: "COMPLETE".into(),
            addresses: 3,
            replicas: 3,
            chunks: chunks.saturating_sub(self.chunks.total),
            example: "/trade/2026.01.05/7".to_owned(),
        };
        self.chunks.total = chunks;
        self.chunks.others = Some(UnlistedChunks { groups: vec![group], nodes: data.collect() });
    }

    /// Every combination of three data nodes.
    fn placements(&self) -> impl Iterator<Item = [&HostId; FACTOR]> {
        let hosts = &self.hosts;
        let pairs = (0..hosts.len()).flat_map(move |a| (a + 1..hosts.len()).map(move |b| (a, b)));
        pairs.flat_map(move |(a, b)| {
            let third = hosts.iter().skip(b + 1);
            third.filter_map(move |c| Some([hosts.get(a)?, hosts.get(b)?, c]))
        })
    }

    fn specs(&self, at: usize, host: &HostId) -> Vec<NodeSpec> {
        let all = [
            ("ctl", NodeRole::Controller, 8920),
            ("agent", NodeRole::DdbAgent, 8921),
            ("dn", NodeRole::DataNode, 8922),
        ];
        let here = all.into_iter().skip(usize::from(at >= CONTROLLERS));
        let spec = |(kind, role, port)| NodeSpec {
            alias: alias(kind, host),
            role,
            address: host.to_string(),
            port,
            compute_group: String::new(),
        };
        here.map(spec).collect()
    }

    fn all_specs(&self) -> Vec<NodeSpec> {
        self.hosts.iter().enumerate().flat_map(|(at, host)| self.specs(at, host)).collect()
    }

    fn leader(&self) -> Observed<NodeAlias> {
        let first = self.hosts.first().map(|host| alias("ctl", host));
        first.map_or_else(|| Observed::Unknown("no host".to_owned()), Observed::Known)
    }

    /// What a host agent says of its host. It came after this request.
    pub(super) fn host_facts(&self, at: usize, host: &HostId, asked_ms: u64) -> HostFacts {
        HostFacts {
            boot_id: "b1f7c0de-0000-4000-8000-000000000000".to_owned(),
            requested_at_ms: Some(asked_ms),
            server_dir: "/opt/ddb/server".to_owned(),
            installed: version(FROM),
            nodes: self.specs(at, host).into_iter().map(|spec| self.node(spec)).collect(),
            // Only controllers read it.
            configured: if at < CONTROLLERS { self.all_specs() } else { Vec::new() },
            nodes_digest: Observed::Known("5e".repeat(32)),
            volumes: volumes(),
            packages: package().into_iter().collect(),
            backup: backup(host),
            ..fakes::host(&self.id, host)
        }
    }

    fn node(&self, spec: NodeSpec) -> NodeFacts {
        let controller = spec.role == NodeRole::Controller;
        NodeFacts {
            process: ProcessState::Running(ProcessIdentity {
                pid: 4_711,
                start_ticks: 815,
                executable: "/opt/ddb/server/ddb".to_owned(),
                executable_deleted: false,
                working_directory: "/opt/ddb/server/clusterDemo".to_owned(),
            }),
            version: version(FROM),
            ready: Observed::Known(true),
            leader: controller.then(|| self.leader()),
            start_marker: controller.then_some(Observed::Known(true)),
            lan_cluster: controller.then_some(false),
            ..fakes::node(spec)
        }
    }

    /// What an observer says of the whole cluster; the coordinator has the scan with this number.
    pub(super) fn cluster_facts(&self, from: &HostId, asked_ms: u64, known: u64) -> ClusterFacts {
        let nodes = self.all_specs().into_iter().map(|spec| ClusterNode {
            memory: None,
            spec,
            up: true,
            answers: Observed::Known(true),
            version: version(FROM),
        });
        let controllers = self.hosts.iter().take(CONTROLLERS).map(|host| alias("ctl", host));
        let votes = controllers.filter_map(|it| Some((it, self.leader().known()?.clone())));
        ClusterFacts {
            requested_at_ms: Some(asked_ms),
            leader: self.leader(),
            leader_votes: votes.collect(),
            nodes: Observed::Known(nodes.collect()),
            chunks: if known == self.chunks.scan {
                Observed::Unknown("it is known".to_owned())
            } else {
                Observed::Known(self.chunks.clone())
            },
            ..fakes::cluster(&self.id, from)
        }
    }
}

fn alias(kind: &str, host: &HostId) -> NodeAlias {
    NodeAlias::new(format!("{kind}-{host}")).expect("a host's name is part of a good alias")
}

fn version(text: &str) -> Observed<DdbVersion> {
    text.parse().map_or_else(|_| Observed::Unknown(text.to_owned()), Observed::Known)
}

fn placement(on: [&HostId; FACTOR], chunks: u64) -> Placement {
    Placement {
        current_on: on.map(|host| alias("dn", host)).to_vec(),
        stale_on: Vec::new(),
        state: "COMPLETE".into(),
        replica_count: 3,
        chunks,
        example: "/trade/2026.01.05/7".to_owned(),
    }
}

fn volumes() -> Vec<VolumeFacts> {
    let volume = |purpose: &str| VolumeFacts {
        path: format!("/var/lib/{purpose}"),
        purpose: purpose.into(),
        device: 1,
        free_bytes: 1 << 40,
        total_bytes: 1 << 41,
    };
    ["backup", "package", "installation", "ledger"].map(volume).to_vec()
}

fn package() -> Option<PackageFacts> {
    Some(PackageFacts {
        file: format!("DolphinDB_Linux64_V{TO}.zip"),
        version: TO.parse().ok()?,
        bytes: 70 << 20,
        sha256: Observed::Known("ab".repeat(32)),
        intact: Observed::Known(true),
        unpacked_bytes: Observed::Known(200 << 20),
        plugins: Vec::new(),
    })
}

/// As many parts as a host has with a controller and a data node.
fn backup(host: &HostId) -> Vec<BackupPart> {
    let part = |number: usize| BackupPart {
        node: format!("dn-{host}"),
        class: BackupClass::Must,
        what: "metadata of the data node's chunks".to_owned(),
        path: format!("/opt/ddb/server/clusterDemo/data/dn-{host}/storage/{number}"),
        bytes: Observed::Known(Some(1 << 20)),
    };
    (0..16).map(part).collect()
}
