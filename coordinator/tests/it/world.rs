//! A cluster of three hosts as host agents would see it: one DolphinDB controller, DolphinDB agent
//! and data node each. Nothing is real but the facts' form.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

pub use fake_agent::alias;
use fake_agent::{Dialect, HostState};
pub use fakes::ledger_id;
use grayfin_proto::{
    tls::{certificate_files::TlsFiles, certificates::Identity},
    v1,
    wire::documents,
};
use grayfin_types::{
    ClusterId, Generation, HostId, NodeAlias,
    cluster::{ChunkFacts, ClusterFacts, ClusterNode, Placement},
    host::WorkloadFacts,
    host::{
        AgentStatus, BackupClass, BackupPart, HostFacts, MemoryObject, NodeFacts, NodeSpec,
        PackageFacts, ProcessIdentity, ProcessState,
    },
    ids::NodeRole,
    known_problems::SettingsFacts,
    pipelines::{Pipeline, PipelineFacts, PipelineHealth, PipelineId},
    plan::ReadProbe,
    reason::Observed,
    subscriptions::{SubscriptionHealth, SubscriptionStatus},
    temporary_settings::TemporaryFacts,
};

use crate::common::{CLUSTER, Pki};

/// What all hosts run at first.
pub const OLD: &str = "2.00.8.10";

/// What they are to run.
pub const NEW: &str = "2.00.8.12";

/// The cluster.
#[derive(Debug)]
pub struct World {
    pub cluster: ClusterId,
    machines: Mutex<BTreeMap<HostId, HostState>>,
    /// The most hosts that ever had a node down at the same time.
    pub down_at_once: Mutex<usize>,
    /// Whether it replicates to other clusters.
    has_standbys: bool,
    /// Changes what each host reports.
    pub tamper: Mutex<fn(&mut HostFacts)>,
    /// What the nodes hold only in memory.
    pub memory: Mutex<Vec<MemoryObject>>,
}

pub fn host(name: &str) -> HostId {
    HostId::new(name).unwrap()
}

impl World {
    pub fn new(hosts: &[&str]) -> Self {
        Self::of(CLUSTER, hosts)
    }

    /// Another cluster than the usual one.
    pub fn of(cluster: &str, hosts: &[&str]) -> Self {
        let machine = HostState::new(OLD.parse().unwrap());
        Self {
            cluster: cluster.parse().unwrap(),
            machines: Mutex::new(hosts.iter().map(|h| (host(h), machine.clone())).collect()),
            down_at_once: Mutex::new(0),
            has_standbys: false,
            tamper: Mutex::new(|_| {}),
            memory: Mutex::default(),
        }
    }

    /// Each upgraded data node brings a standby cluster.
    pub fn with_standbys(self) -> Self {
        Self { has_standbys: true, ..self }
    }

    pub fn hosts(&self) -> Vec<HostId> {
        self.lock().keys().cloned().collect()
    }

    pub fn change<T>(&self, host: &HostId, change: impl FnOnce(&mut HostState) -> T) -> T {
        let mut machines = self.lock();
        let out = change(machines.get_mut(host).unwrap());
        let down = machines.values().filter(|m| !m.down.is_empty()).count();
        let mut most = self.down_at_once.lock().unwrap();
        *most = down.max(*most);
        out
    }

    pub fn look(&self, host: &HostId) -> HostState {
        self.lock()[host].clone()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<HostId, HostState>> {
        self.machines.lock().unwrap()
    }

    /// The DolphinDB controller that leads: the last host's, so that its host is last.
    fn leader(&self) -> Option<NodeAlias> {
        let machines = self.lock();
        let up = machines.iter().rev().filter(|(host, m)| !m.down.contains(&alias("ctl", host)));
        up.map(|(host, _)| alias("ctl", host)).next()
    }

    pub fn host_facts(&self, host: &HostId) -> HostFacts {
        let leader = self.leader();
        let machine = self.change(host, |m| {
            m.look += 1;
            m.clone()
        });
        let asked = machine.asked.clone();
        let temporary = TemporaryFacts {
            version: asked.version,
            lock: asked.lock,
            controller: Some(alias("ctl", host)),
            restart_interval_s: Observed::Known(0),
            changed: asked.lock.map(|_| asked.changes).unwrap_or_default(),
            since_ms: Some(1),
            problem: None,
        };
        let mut memory = self.memory.lock().unwrap().clone();
        memory.retain(|it| it.node == alias("node", host));
        let mut facts = HostFacts {
            probe_seq: machine.look,
            requested_at_ms: Some(machine.weighed.0),
            agent_status: AgentStatus {
                version: "0.1.0".to_owned(),
                generation: Generation(1),
                ledger_id: ledger_id(host),
                ledger_position: machine.position,
                fenced_up_to: machine.floor,
                open_lock: machine.open_lock,
                lent_to: None,
                wall_ms: None,
            },
            installed: Observed::Known(machine.version.clone()),
            nodes: specs(host).into_iter().map(|s| node(s, &machine, leader.as_ref())).collect(),
            configured: self.hosts().iter().flat_map(specs).collect(),
            volumes: volumes(),
            packages: [NEW, OLD].map(package).into(),
            backup: vec![BackupPart {
                node: String::new(),
                class: BackupClass::Must,
                what: "the installation".to_owned(),
                path: "/ddb/server".to_owned(),
                bytes: Observed::Known(Some(machine.weighed.1)),
            }],
            settings: Observed::Known(SettingsFacts::from_values(machine.settings)),
            temporary: Some(temporary),
            workload: one_subscription(),
            memory: Observed::Known(memory),
            ..fakes::host(&self.cluster, host)
        };
        self.tamper.lock().unwrap()(&mut facts);
        facts
    }

    pub fn cluster_facts(&self, seen_from: &HostId, chunks: bool) -> ClusterFacts {
        let probe_seq = self.change(seen_from, |m| {
            m.look += 1;
            m.look
        });
        let hosts = self.hosts();
        let leader = self.leader();
        let up = |spec: &NodeSpec, host: &HostId| !self.look(host).down.contains(&spec.alias);
        let nodes: Vec<ClusterNode> = hosts
            .iter()
            .flat_map(|host| specs(host).into_iter().map(move |spec| (host, spec)))
            .map(|(host, spec)| ClusterNode {
                memory: None,
                up: up(&spec, host),
                answers: Observed::Known(up(&spec, host)),
                version: Observed::Known(self.look(host).version),
                spec,
            })
            .collect();
        let data: Vec<NodeAlias> = nodes
            .iter()
            .filter(|n| n.spec.role == NodeRole::DataNode && n.up)
            .map(|n| n.spec.alias.clone())
            .collect();
        // One more standby with each upgraded host. A record that is committed only once may share its entry with another
        // command, whose fail point then ends the coordinator first.
        let standbys: Vec<Pipeline> = nodes
            .iter()
            .filter(|n| self.has_standbys && n.spec.role == NodeRole::DataNode)
            .filter(|n| n.version.known().is_some_and(|it| it.to_string() == NEW))
            .map(|n| {
                Pipeline::new(
                    PipelineId::ToStandby(n.spec.alias.to_string()),
                    PipelineHealth::Healthy,
                )
            })
            .collect();
        let votes = nodes.iter().filter(|n| n.spec.role == NodeRole::Controller && n.up);
        ClusterFacts {
            probe_seq,
            leader_votes: votes
                .filter_map(|n| Some((n.spec.alias.clone(), leader.clone()?)))
                .collect(),
            leader: leader.map_or_else(|| Observed::Unknown("none".to_owned()), Observed::Known),
            nodes: Observed::Known(nodes),
            reliability_level: Observed::Known(0),
            chunks: if chunks {
                Observed::Known(chunk_facts(data))
            } else {
                Observed::Unknown("not asked for".to_owned())
            },
            pipelines: PipelineFacts {
                replication: (!standbys.is_empty()).then_some(Observed::Known(standbys)),
                graphs: None,
            },
            ..fakes::cluster(&self.cluster, seen_from)
        }
    }
}

impl fake_agent::World for World {
    const FULL_LOOK: Duration = Duration::from_millis(30);

    fn cluster(&self) -> ClusterId {
        self.cluster.clone()
    }

    fn with_host<T>(&self, host: &HostId, change: impl FnOnce(&mut HostState) -> T) -> T {
        self.change(host, change)
    }

    fn host_facts(&self, host: &HostId) -> HostFacts {
        self.host_facts(host)
    }

    fn cluster_facts(&self, from: &HostId, asked: &v1::Observe) -> ClusterFacts {
        let facts = self.cluster_facts(from, asked.chunks);
        let probe = documents::read::<ReadProbe>("ReadProbe", asked.read_probe.as_ref()).ok();
        ClusterFacts { requested_at_ms: Some(asked.asked_ms), ..fakes::with_reads(facts, probe) }
    }
}

/// A played host agent of it.
pub type Agent = fake_agent::Agent<World>;

pub fn agent(world: &Arc<World>, host: &HostId, pki: &Pki, address: &str) -> Arc<Agent> {
    agent_of_build(world, host, pki, address, Dialect::Same)
}

pub fn agent_of_build(
    world: &Arc<World>,
    host: &HostId,
    pki: &Pki,
    address: &str,
    dialect: Dialect,
) -> Arc<Agent> {
    let identity = Identity::HostAgent { host: host.clone(), generation: Generation(1) };
    Agent::new(world, host, pki.files(&identity), address, dialect)
}

/// One with any certificate.
pub fn agent_with(world: &Arc<World>, host: &HostId, files: TlsFiles, address: &str) -> Arc<Agent> {
    Agent::new(world, host, files, address, Dialect::Same)
}

/// All chunks lie on all live data nodes.
fn chunk_facts(current_on: Vec<NodeAlias>) -> ChunkFacts {
    ChunkFacts {
        total: 10,
        placements: vec![Placement {
            current_on,
            stale_on: Vec::new(),
            state: "COMPLETE".into(),
            replica_count: 2,
            chunks: 10,
            example: "/db/1".to_owned(),
        }],
        unsettled: Vec::new(),
        truncated: false,
        scan_ms: 1,
        age_ms: 0,
        ..ChunkFacts::default()
    }
}

pub fn specs(host: &HostId) -> Vec<NodeSpec> {
    [
        ("ctl", NodeRole::Controller, 8920),
        ("agent", NodeRole::DdbAgent, 8921),
        ("node", NodeRole::DataNode, 8922),
    ]
    .into_iter()
    .map(|(kind, role, port)| NodeSpec {
        alias: alias(kind, host),
        role,
        address: host.to_string(),
        port,
        compute_group: String::new(),
    })
    .collect()
}

fn node(spec: NodeSpec, machine: &HostState, leader: Option<&NodeAlias>) -> NodeFacts {
    let down = machine.down.contains(&spec.alias);
    let controller = spec.role == NodeRole::Controller;
    let unknown = || "it is down".to_owned();
    NodeFacts {
        process: if down {
            ProcessState::Absent
        } else {
            ProcessState::Running(ProcessIdentity {
                pid: 1,
                start_ticks: 1,
                executable: "/ddb/server/ddb".to_owned(),
                executable_deleted: false,
                working_directory: "/ddb/server/clusterDemo".to_owned(),
            })
        },
        version: if down {
            Observed::Unknown(unknown())
        } else {
            Observed::Known(machine.version.clone())
        },
        ready: Observed::Known(!down),
        leader: controller
            .then(|| leader.cloned().map_or_else(|| Observed::Unknown(unknown()), Observed::Known)),
        start_marker: controller.then_some(Observed::Known(!down)),
        ..fakes::node(spec)
    }
}

fn volumes() -> Vec<grayfin_types::host::VolumeFacts> {
    ["backup", "package", "installation", "ledger"]
        .into_iter()
        .map(|purpose| grayfin_types::host::VolumeFacts {
            path: format!("/{purpose}"),
            purpose: purpose.into(),
            device: 1,
            free_bytes: 1 << 40,
            total_bytes: 1 << 41,
        })
        .collect()
}

fn package(version: &str) -> PackageFacts {
    PackageFacts {
        file: format!("server_V{version}.zip"),
        version: version.parse().unwrap(),
        bytes: 1_000,
        sha256: Observed::Known("ab".repeat(32)),
        intact: Observed::Known(true),
        unpacked_bytes: Observed::Known(3_000),
        plugins: Vec::new(),
    }
}

/// So that every rollout records a workload.
fn one_subscription() -> WorkloadFacts {
    let status = SubscriptionStatus {
        flow: None,
        node: "subscriber".parse().unwrap(),
        topic: "trades/sums".to_owned(),
        health: SubscriptionHealth::Healthy,
        last_error: String::new(),
    };
    WorkloadFacts { subscriptions: vec![status], ..WorkloadFacts::default() }
}
