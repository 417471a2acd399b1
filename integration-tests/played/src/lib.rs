//! What played host agents say of hosts and clusters that are well: the one sample of facts.
//!
//! Tests, the simulator and benchmarks write only the facts that they are about, and take the rest from here with
//! `..played::host(…)`. So a new fact needs a value in this file, and in no other that does not care.

use grayfin_types::{
    ClusterId, Generation, HostId, LedgerId, Token,
    cluster::ClusterFacts,
    host::{AgentStanding, HostFacts, LicenceFacts, NodeFacts, NodeSpec, ProcessState},
    known_problems::SettingsFacts,
    proofs::Uses,
    why::Probe,
};

/// A fact that every test has to play itself.
fn not_played<T>() -> Probe<T> {
    Probe::Unknown("it is not played".to_owned())
}

/// The id of a host's ledger.
pub fn ledger(host: &HostId) -> LedgerId {
    LedgerId::new(format!("ledger-{host}")).expect("a host's name is part of a good id")
}

/// A host without problems, and as yet without nodes, volumes and packages.
pub fn host(cluster: &ClusterId, host: &HostId) -> HostFacts {
    HostFacts {
        cluster: cluster.clone(),
        host: host.clone(),
        boot_id: "boot".to_owned(),
        look: 1,
        asked_ms: None,
        standing: AgentStanding {
            version: "0.1.0".to_owned(),
            generation: Generation(1),
            ledger_id: ledger(host),
            ledger_position: 1,
            floor: Token(0),
            open_lock: None,
        },
        server_dir: "/ddb/server".to_owned(),
        installed: not_played(),
        upgrade_mode: "native".to_owned(),
        nodes: Vec::new(),
        configured: Vec::new(),
        nodes_digest: Probe::Known("digest".to_owned()),
        volumes: Vec::new(),
        packages: Vec::new(),
        backup: Vec::new(),
        licence: Probe::Known(LicenceFacts {
            expires: Probe::Known("2099.12.31".to_owned()),
            days_left: Probe::Known(1_000),
            version_cap: Probe::Known(None),
            product: String::new(),
        }),
        plugins: Probe::Known(Vec::new()),
        memory: Probe::Known(Vec::new()),
        settings: Probe::Known(SettingsFacts::of(Vec::new())),
        problems: Vec::new(),
        notes: Vec::new(),
        other_tools: Vec::new(),
        temporary: None,
    }
}

/// A node that no unit starts, and that does not run yet.
pub fn node(spec: NodeSpec) -> NodeFacts {
    NodeFacts {
        spec,
        process: ProcessState::Absent,
        version: not_played(),
        ready: not_played(),
        leader: None,
        start_marker: None,
        unit: String::new(),
        lan_cluster: None,
        last_words: String::new(),
    }
}

/// A cluster with two replicas of each chunk, in which nothing is being recovered; as yet without nodes and chunks.
pub fn cluster(cluster: &ClusterId, seen_from: &HostId) -> ClusterFacts {
    ClusterFacts {
        cluster: cluster.clone(),
        seen_from: seen_from.clone(),
        look: 1,
        asked_ms: None,
        leader: not_played(),
        leader_votes: Vec::new(),
        nodes: not_played(),
        replication_factor: Probe::Known(2),
        zones: Vec::new(),
        reliability_level: Probe::Known(1),
        recovery_wait_ms: Probe::Known(0),
        restart_interval_s: Probe::Known(0),
        election_tick: Probe::Known(800),
        chunks: not_played(),
        recovery_tasks: Probe::Known(0),
        copies_to: Vec::new(),
        raft_groups: Probe::Known(Vec::new()),
        group_progress: None,
        settings: Probe::Known(SettingsFacts::of(Vec::new())),
        uses: Probe::Known(Uses::default()),
    }
}
