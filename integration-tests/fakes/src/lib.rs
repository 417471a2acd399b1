//! Sample facts of healthy hosts and clusters, for fake host agents.
//!
//! Tests, the simulator and benchmarks set only the facts that they care about, and take the rest from here with
//! `..fakes::host(…)`. So a new fact needs a value in this file only.

mod agent_core;
// The stand-in does not depend on this crate, so that a change of our types does not rebuild it.
#[path = "../../standin/server/src/package/library.rs"]
mod library;
mod ports;
mod terminal;

pub use agent_core::{AgentCore, StepCall};
use grayfin_types::{
    ClusterId, Generation, HostId, LedgerId, Token,
    cluster::ClusterFacts,
    host::{AgentStatus, HostFacts, LicenceFacts, NodeFacts, NodeSpec, ProcessState},
    ids::NodeRole,
    known_problems::SettingsFacts,
    plan::ReadProbe,
    proofs::FeaturesInUse,
    reason::Observed,
    serving::{ProbeResults, ReadFacts, WINDOW},
};
pub use library::shared_library;
pub use ports::{ensure_free, free_port};
pub use terminal::Terminal;

/// A whole executable for a package, with `payload` at its end. It cannot run.
pub fn executable(payload: &[u8]) -> Vec<u8> {
    shared_library(&[], payload)
}

/// A fact that every test has to supply itself.
fn not_faked<T>() -> Observed<T> {
    Observed::Unknown("it is not played".to_owned())
}

/// The id of a host's ledger.
pub fn ledger_id(host: &HostId) -> LedgerId {
    LedgerId::new(format!("ledger-{host}")).expect("a host's name is part of a good id")
}

/// A host without problems, and as yet without nodes, volumes and packages.
pub fn host(cluster: &ClusterId, host: &HostId) -> HostFacts {
    HostFacts {
        cluster: cluster.clone(),
        host: host.clone(),
        boot_id: "boot".to_owned(),
        probe_seq: 1,
        requested_at_ms: None,
        agent_status: AgentStatus {
            version: "0.1.0".to_owned(),
            generation: Generation(1),
            ledger_id: ledger_id(host),
            ledger_position: 1,
            fenced_up_to: Token(0),
            open_lock: None,
            lent_to: None,
            wall_ms: None,
        },
        server_dir: "/ddb/server".to_owned(),
        installed: not_faked(),
        upgrade_mode: "native".to_owned(),
        nodes: Vec::new(),
        configured: Vec::new(),
        nodes_digest: Observed::Known("digest".to_owned()),
        volumes: Vec::new(),
        packages: Vec::new(),
        backup: Vec::new(),
        licence: Observed::Known(LicenceFacts {
            expires: Observed::Known("2099.12.31".to_owned()),
            days_left: Observed::Known(26_000),
            version_cap: Observed::Known(None),
            product: String::new(),
        }),
        plugins: Observed::Known(Vec::new()),
        memory: Observed::Known(Vec::new()),
        partial_memory: None,
        unchecked_controllers: Vec::new(),
        nodes_without_script: Some([].into()),
        canary_journals: None,
        settings: Observed::Known(SettingsFacts::from_values(Vec::new())),
        pending_settings: Some(Observed::Known(Vec::new())),
        uncompared_nodes: Vec::new(),
        ignored_settings: [].into(),
        preloaded_plugins: Vec::new(),
        workload: grayfin_types::host::WorkloadFacts::default(),
        problems: Vec::new(),
        notes: Vec::new(),
        other_tools: Vec::new(),
        temporary: None,
        traffic: None,
        replaced_files: [].into(),
        edited_files: None,
        nodes_file: None,
        orca_settings: Vec::new(),
        login_failure: None,
    }
}

/// A node that no unit starts, and that does not run yet.
pub fn node(spec: NodeSpec) -> NodeFacts {
    NodeFacts {
        spec,
        process: ProcessState::Absent,
        version: not_faked(),
        ready: not_faked(),
        leader: None,
        start_marker: None,
        unit: String::new(),
        lan_cluster: None,
        clean_exit: None,
        last_words: String::new(),
        start_command: String::new(),
    }
}

/// A cluster with two replicas of each chunk, in which nothing is being recovered; as yet without nodes and chunks.
pub fn cluster(cluster: &ClusterId, seen_from: &HostId) -> ClusterFacts {
    ClusterFacts {
        cluster: cluster.clone(),
        seen_from: seen_from.clone(),
        probe_seq: 1,
        requested_at_ms: None,
        leader: not_faked(),
        leader_votes: Vec::new(),
        nodes: not_faked(),
        replication_factor: Observed::Known(2),
        zones: Vec::new(),
        reliability_level: Observed::Known(1),
        recovery_wait_ms: Observed::Known(0),
        restart_interval_s: Observed::Known(0),
        election_tick: Observed::Known(800),
        chunks: not_faked(),
        recovery_tasks: Observed::Known(0),
        copies_to: Vec::new(),
        raft_groups: Observed::Known(Vec::new()),
        group_progress: Vec::new(),
        settings: Observed::Known(SettingsFacts::from_values(Vec::new())),
        uses: Observed::Known(FeaturesInUse::default()),
        reads: not_faked(),
        scan_running_ms: None,
        pipelines: grayfin_types::pipelines::PipelineFacts::default(),
    }
}

/// Adds the results of a read probe, which every data node that is up has passed.
pub fn with_reads(facts: ClusterFacts, probe: Option<ReadProbe>) -> ClusterFacts {
    let Some(ReadProbe { rollout, .. }) = probe else { return facts };
    let nodes = facts.nodes.known().into_iter().flatten();
    let nodes = nodes.filter(|node| node.up && node.spec.role == NodeRole::DataNode);
    let results = ProbeResults { successes: WINDOW, ..ProbeResults::NONE };
    let nodes = nodes.map(|node| (node.spec.alias.clone(), results.clone())).collect();
    ClusterFacts {
        reads: Observed::Known(ReadFacts { rollout, nodes, lacks_table: false }),
        ..facts
    }
}
