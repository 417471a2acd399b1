//! The prober against fake nodes.

mod fallbacks;
mod graphs;
mod groups;
mod hosts;
pub(crate) mod memory;
mod replicas;
mod running;
mod serving;
mod temporary;
mod uses;

use std::{fs, os::unix::fs::PermissionsExt, path::Path, sync::atomic::Ordering};

use grayfin_types::{
    Code, LedgerId, Token,
    host::{MemoryInventory, MemoryObject},
};
use standin_lang::value::{Type, Value, Vector};

use super::*;
use crate::{
    probe::fake::{FakeBehaviour, FakeNode, FakeStore, PASSWORD},
    testing::installation,
};

/// A cluster of fake nodes, and a host whose files name them.
pub(crate) struct Cluster {
    dir: tempfile::TempDir,
    pub(crate) controllers: Vec<Arc<FakeNode>>,
    pub(crate) data: Vec<Arc<FakeNode>>,
    pub(crate) prober: Prober,
}

impl Cluster {
    pub(crate) async fn start(password: &str) -> Self {
        Self::within(password, PATIENT).await
    }

    /// With a limit for each question.
    async fn within(password: &str, probe: Duration) -> Self {
        let store = Arc::new(FakeStore::default());
        let (mut controllers, mut data) = (Vec::new(), Vec::new());
        for alias in ["c1", "c2", "c3"] {
            let fake = FakeNode::start(alias, NodeRole::Controller, &store).await;
            fake.set_reply("getActiveMaster", Value::string("c2"));
            controllers.push(fake);
        }
        for alias in ["n1", "n2"] {
            data.push(FakeNode::start(alias, NodeRole::DataNode, &store).await);
        }
        let dir = tempfile::tempdir().unwrap();
        let config = dir.path().join("server/clusterDemo/config");
        fs::create_dir_all(&config).unwrap();
        fs::create_dir_all(dir.path().join("packages")).unwrap();
        let lines: Vec<String> =
            controllers.iter().chain(&data).map(|fake| line(&fake.spec)).collect();
        let nodes = format!("localSite,mode\n{}\n", lines.join("\n"));
        fs::write(config.join("cluster.nodes"), nodes).unwrap();
        let site = &controllers[0].spec;
        let own = format!("mode=controller\nlocalSite={}:{}:c1\n", site.address, site.port);
        fs::write(config.join("controller.cfg"), own).unwrap();
        let prober = prober_within(dir.path(), password, probe);
        let cluster = Self { dir, controllers, data, prober };
        cluster.set_leader_answers(&lines);
        cluster
    }

    fn leader(&self) -> &FakeNode {
        &self.controllers[1]
    }

    fn set_leader_answers(&self, lines: &[String]) {
        let leader = self.leader();
        leader.set_reply("getClusterNodesCfg", Vector::strings(lines.to_vec()).into());
        leader.set_reply(
            "loadClusterNodesConfigs",
            Vector::strings(["streamingRaftGroups=2:n1:n2"]).into(),
        );
        leader.set_reply("getClusterPerf", self.perf(|_| String::new()));
        leader.set_reply("getConfig", Value::null());
        leader.set_reply("getDatanodeRestartInterval", Value::int(0));
        leader.set_reply("getRecoveryTaskStatus", statuses(&["Finish", "Aborted", "In-Progress"]));
        leader.set_reply("getClusterChunksStatus", chunks(&GOOD));
    }

    /// What the leader says of every node, each in its zone.
    fn perf(&self, zone: impl Fn(&NodeSpec) -> String) -> Value {
        let specs: Vec<&NodeSpec> =
            self.controllers.iter().chain(&self.data).map(|fake| &fake.spec).collect();
        let mode = |spec: &&NodeSpec| if spec.role == NodeRole::Controller { 2 } else { 0 };
        Value::table([
            ("host", Vector::strings(specs.iter().map(|s| s.address.clone()))),
            ("port", Vector::ints(specs.iter().map(|s| i32::from(s.port)))),
            ("mode", Vector::ints(specs.iter().map(mode))),
            ("state", Vector::ints(specs.iter().map(|_| 1))),
            ("name", Vector::strings(specs.iter().map(|s| s.alias.to_string()))),
            ("memoryUsed", Vector::longs(specs.iter().map(|_| 1000))),
            ("maxMemSize", Vector::doubles(specs.iter().map(|_| 4.0))),
            ("zone", Vector::strings(specs.iter().map(|s| zone(s)))),
        ])
        .unwrap()
    }

    async fn host(&self, depth: ProbeDepth) -> HostFacts {
        self.prober.host_facts(&depth, agent_status()).await
    }

    /// What a data node holds in its memory.
    async fn inventory(&self, node: &FakeNode) -> MemoryInventory {
        let (pool, call) = (self.prober.pool(), CallOptions::urgent(Duration::from_secs(5)));
        pool.credentials().refresh();
        let startup = self.prober.read_startup_scripts().await;
        crate::probe::memory::list_objects(pool, &node.spec, &call, &startup).await.inventory
    }

    /// The same, if nothing of it is unreadable.
    async fn held(&self, node: &FakeNode) -> Result<Vec<MemoryObject>, String> {
        complete(self.inventory(node).await)
    }
}

fn complete(inventory: MemoryInventory) -> Result<Vec<MemoryObject>, String> {
    inventory.why_incomplete().map(str::to_owned).map_or(Ok(inventory.objects), Err)
}

fn line(spec: &NodeSpec) -> String {
    let mode = if spec.role == NodeRole::Controller { "controller" } else { "datanode" };
    format!("{}:{}:{},{mode}", spec.address, spec.port, spec.alias)
}

fn agent_status() -> AgentStatus {
    AgentStatus {
        version: "0".into(),
        generation: Generation(1),
        ledger_id: LedgerId::new("l").unwrap(),
        ledger_position: 0,
        fenced_up_to: Token(0),
        open_lock: None,
        lent_to: None,
        wall_ms: None,
    }
}

/// On a busy machine, too, every node that answers does so by then.
const PATIENT: Duration = Duration::from_secs(20);

fn prober(dir: &Path, password: &str) -> Prober {
    prober_within(dir, password, PATIENT)
}

fn prober_within(dir: &Path, password: &str, probe: Duration) -> Prober {
    let credentials = dir.join("credentials.toml");
    write_credentials(&credentials, password);
    let installation = Installation { backup_dir: dir.join("backups/deep"), ..installation(dir) };
    let options = Options { probe, effect: 4 * probe, ..Options::default() };
    let host = HostId::new("host1").unwrap();
    Prober::new(host, Arc::new(installation), dir.join("state"), options)
}

pub(crate) fn write_credentials(path: &Path, password: &str) {
    let entry = |name: &str| format!("[{name}]\nuser = \"{name}\"\npassword = \"{password}\"\n");
    fs::write(path, entry("probe") + &entry("operate")).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o600)).unwrap();
}

fn statuses(texts: &[&str]) -> Value {
    let to = texts.iter().map(|_| "n1");
    Value::table([("Status", Vector::strings(texts.to_vec())), ("Dest", Vector::strings(to))])
        .unwrap()
}

type ChunkRow = (&'static str, i32, &'static str, i32);

const GOOD: [ChunkRow; 4] = [
    ("COMPLETE", 3, "n1:3:0:false:7494976728710525:52,n2:3:0:false:7494976728710526:52", 2),
    ("COMPLETE", 4, "n2:4:0:false:7494976728710527:52,n1:4:0:false:7494976728710528:52", 2),
    ("COMPLETE", 5, "n2:5:0:false:7494976728710529:52,n1:4:0:false:7494976728710530:52", 2),
    ("RECOVERING", 5, "n2:5:0:false:7494976728710529:52", 1),
];

fn chunks(rows: &[ChunkRow]) -> Value {
    let ids = (0..rows.len()).map(|at| {
        let mut id = [7; 16];
        id[15] = u8::try_from(at).unwrap();
        id
    });
    Value::table([
        ("chunkId", Vector::uuids(ids)),
        ("file", Vector::strings((0..rows.len()).map(|at| format!("/db/{at}")))),
        ("version", Vector::ints(rows.iter().map(|row| row.1))),
        ("state", Vector::strings(rows.iter().map(|row| row.0))),
        ("replicas", Vector::strings(rows.iter().map(|row| row.2))),
        ("replicaCount", Vector::ints(rows.iter().map(|row| row.3))),
    ])
    .unwrap()
}

fn known<T>(probe: &Observed<T>) -> &T {
    probe.known().unwrap_or_else(|| panic!("unknown: {:?}", probe.why_unknown()))
}

#[tokio::test]
async fn the_cluster_is_seen_whole() {
    let cluster = Cluster::start(PASSWORD).await;
    let facts = cluster.prober.cluster_facts(true, None).await;
    assert_eq!(known(&facts.leader).as_str(), "c2");
    assert_eq!(facts.leader_votes.len(), 3);
    let nodes = known(&facts.nodes);
    assert_eq!(nodes.len(), 5);
    assert!(nodes.iter().all(|node| node.up && node.answers == Observed::Known(true)));
    assert!(nodes.iter().all(|node| known(&node.version).to_string() == "2.00.8.10"));
    assert_eq!(*known(&facts.replication_factor), 2);
    assert_eq!((*known(&facts.recovery_wait_ms), *known(&facts.election_tick)), (0, 800));
    assert_eq!(*known(&facts.recovery_tasks), 1);
    assert_eq!(facts.copies_to, [(NodeAlias::new("n1").unwrap(), 1)]);
    assert_eq!(known(&facts.raft_groups)[0].members.len(), 2);

    let chunks = known(&facts.chunks);
    assert_eq!(chunks.total, 4);
    let shown: Vec<String> = chunks
        .placements
        .iter()
        .map(|p| {
            let on: Vec<&str> = p.current_on.iter().map(NodeAlias::as_str).collect();
            let off: Vec<&str> = p.stale_on.iter().map(NodeAlias::as_str).collect();
            format!("{} {on:?} {off:?} x{}", p.state, p.chunks)
        })
        .collect();
    let expected = [
        "COMPLETE [\"n1\", \"n2\"] [] x2",
        "RECOVERING [\"n2\"] [] x1",
        "COMPLETE [\"n2\"] [\"n1\"] x1",
    ];
    assert_eq!(shown, expected);
    assert_eq!(chunks.unsettled[0].id, "07070707-0707-0707-0707-070707070703");
    let unsettled: Vec<(&str, u32)> =
        chunks.unsettled.iter().map(|it| (it.path.as_str(), it.replica_count)).collect();
    // Of the complete one with two replicas one is outdated.
    assert_eq!((unsettled, chunks.truncated), (vec![("/db/3", 1), ("/db/2", 1)], false));
    let short = chunks.under_replicated.as_ref().unwrap();
    assert_eq!((short.chunks, short.complete, short.example.as_str()), (1, 1, "/db/2"));
    assert!(cluster.leader().unmodelled.lock().unwrap().is_empty());
    // Only the leader is asked for the expensive things, and each once.
    assert_eq!(cluster.leader().call_count("getClusterPerf"), 1);
    assert_eq!(cluster.leader().call_count("getClusterChunksStatus"), 1);
    assert_eq!(cluster.controllers[0].call_count("getClusterPerf"), 0);
}

#[tokio::test]
async fn the_controllers_configuration_is_rarely_loaded_again() {
    let cluster = Cluster::start(PASSWORD).await;
    let leader = cluster.leader();
    for _ in 0..3 {
        let facts = cluster.prober.cluster_facts(false, None).await;
        assert_eq!(known(&facts.raft_groups).len(), 1);
    }
    assert_eq!(leader.call_count("loadClusterNodesConfigs"), 1);
    // What a stop depends on is asked for anew.
    cluster.prober.guard_facts().await;
    assert_eq!(leader.call_count("loadClusterNodesConfigs"), 2);
}

#[tokio::test]
async fn the_restart_interval_is_the_one_in_force() {
    let cluster = Cluster::start(PASSWORD).await;
    let leader = cluster.leader();
    leader.set_reply("getConfig", Value::string("30"));
    leader.set_reply("getDatanodeRestartInterval", Value::int(60));
    let facts = cluster.prober.cluster_facts(false, None).await;
    assert_eq!(*known(&facts.restart_interval_s), 60);
    let text = "Only administrators can execute the function getDatanodeRestartInterval.";
    leader.set_behaviour("getDatanodeRestartInterval", FakeBehaviour::Error(text.to_owned()));
    let facts = cluster.prober.cluster_facts(false, None).await;
    assert_eq!(*known(&facts.restart_interval_s), 30, "the configured one is better than none");
}

#[tokio::test]
async fn both_formats_of_replicas_are_grouped_alike() {
    let cluster = Cluster::start(PASSWORD).await;
    let old: [ChunkRow; 3] = [
        ("COMPLETE", 1, "n1:1:0,n2:1:0", 2),
        ("COMPLETE", 2, "n2:2:0,n1:2:0", 2),
        ("COMPLETE", 2, "n2:2:0,n1:2:1", 2),
    ];
    cluster.leader().set_reply("getClusterChunksStatus", chunks(&old));
    let facts = cluster.prober.cluster_facts(true, None).await;
    let placements = &known(&facts.chunks).placements;
    assert_eq!(placements.len(), 2, "{placements:?}");
    assert_eq!((placements[0].current_on.len(), placements[0].chunks), (2, 2));
    assert_eq!((placements[1].current_on.len(), placements[1].stale_on.len()), (1, 1));
}

#[tokio::test]
async fn scans_are_rationed_and_their_age_is_told() {
    let mut rationed = None;
    // The first one took some milliseconds. Unless this machine stood still for twenty times that,
    // the next look has the same scan.
    for _ in 0..20 {
        let cluster = Cluster::start(PASSWORD).await;
        let began = Instant::now();
        let first = cluster.prober.cluster_facts(true, None).await;
        let second = cluster.prober.cluster_facts(true, None).await;
        let (first, second) = (known(&first.chunks).age_ms, known(&second.chunks).age_ms);
        assert!(u128::from(first.max(second)) <= began.elapsed().as_millis());
        if cluster.leader().call_count("getClusterChunksStatus") == 1 {
            assert!(second >= first, "{first} {second}");
            rationed = Some(cluster);
            break;
        }
    }
    let cluster = rationed.expect("one scan for two looks");
    let limit = Instant::now() + Duration::from_secs(60);
    while cluster.leader().call_count("getClusterChunksStatus") < 2 {
        assert!(Instant::now() < limit, "no second scan");
        cluster.prober.cluster_facts(true, None).await;
    }
}

#[tokio::test]
async fn a_failed_scan_is_unknown_and_names_the_missing_right() {
    let cluster = Cluster::start(PASSWORD).await;
    let text = "Only administrators can call getClusterChunksStatus. RefId: S04".to_owned();
    cluster.leader().set_behaviour("getClusterChunksStatus", FakeBehaviour::Error(text));
    let facts = cluster.prober.cluster_facts(true, None).await;
    assert!(facts.chunks.why_unknown().unwrap().contains("administrators"));
    let problems = cluster.prober.pool().credentials().problems();
    assert_eq!(problems.len(), 1, "{problems:?}");
    assert_eq!(problems[0].code, Code::RightMissing);
    assert_eq!(problems[0].subject, "getClusterChunksStatus");
}

/// Looks at clusters with longer and longer limits for each question, until one look is as it
/// should be: within the first a busy machine may not come far enough.
async fn within_some_limit(mut look: impl AsyncFnMut(Duration) -> Result<(), String>) {
    let mut why = String::new();
    for limit in [500, 4_000, 30_000] {
        match look(Duration::from_millis(limit)).await {
            Ok(()) => return,
            Err(found) => why = found,
        }
    }
    panic!("{why}");
}

#[tokio::test]
async fn a_hung_node_costs_its_deadline_and_nothing_else() {
    within_some_limit(async |limit| {
        let cluster = Cluster::within(PASSWORD, limit).await;
        cluster.data[0].set_behaviour("version", FakeBehaviour::Hang);
        cluster.data[1].set_reply("isDataNodeInitialized", Value::bool(false));
        let began = Instant::now();
        let facts = cluster.prober.cluster_facts(false, None).await;
        let took = began.elapsed();
        let answers = |alias: &str| {
            let mut nodes = facts.nodes.known()?.iter();
            Some(nodes.find(|node| node.spec.alias.as_str() == alias)?.answers.clone())
        };
        let hung = answers("n1").and_then(|it| Some(it.why_unknown()?.contains("did not answer")));
        let others = [answers("n2"), answers("c1")];
        let expected = [false, true].map(|answer| Some(Observed::Known(answer)));
        let holds = took < 6 * limit && hung == Some(true) && others == expected;
        if holds { Ok(()) } else { Err(format!("{took:?} of {limit:?}: {:?}", facts.nodes)) }
    })
    .await;
}

#[tokio::test]
#[should_panic(expected = "broke off")]
async fn a_panic_in_one_task_fails_the_whole_fan_out() {
    let cluster = Cluster::start(PASSWORD).await;
    let all = vec![1, 2, 3];
    cluster
        .prober
        .fan_out(all, |_, node: u32| async move { assert!(node != 2, "broke off") })
        .await;
}

#[tokio::test]
async fn controllers_that_disagree_leave_everything_of_the_leader_unknown() {
    let cluster = Cluster::start(PASSWORD).await;
    cluster.controllers[0].set_reply("getActiveMaster", Value::string("c1"));
    cluster.controllers[2].set_down(true);
    let facts = cluster.prober.cluster_facts(true, None).await;
    assert!(facts.leader.known().is_none() && facts.nodes.known().is_none());
    assert!(facts.chunks.known().is_none());
    assert_eq!(facts.leader_votes.len(), 2);
    assert!(cluster.prober.find_leader().await.is_err());
}

#[tokio::test]
async fn a_wrong_password_is_sent_once_and_reported() {
    let cluster = Cluster::start("wrong").await;
    for _ in 0..3 {
        cluster.prober.cluster_facts(true, None).await;
        let facts = cluster.host(ProbeDepth::Cheap).await;
        let problem = facts.problems.iter().find(|p| p.code == Code::CredentialsRefused);
        assert!(problem.is_some(), "{:?}", facts.problems);
    }
    let logins = || -> usize {
        let all = cluster.controllers.iter().chain(&cluster.data);
        all.map(|fake| fake.logins.load(Ordering::SeqCst)).sum()
    };
    assert_eq!(logins(), 1);
    // What guests may ask is still asked.
    let facts = cluster.prober.cluster_facts(true, None).await;
    assert_eq!(known(&facts.leader).as_str(), "c2");
    assert_eq!(logins(), 1);
    write_credentials(&cluster.dir.path().join("credentials.toml"), PASSWORD);
    let facts = cluster.prober.cluster_facts(true, None).await;
    assert_eq!(known(&facts.nodes).len(), 5);
    assert!(cluster.prober.pool().credentials().problems().is_empty());
}

#[tokio::test]
async fn broken_connections_are_replaced_in_the_next_look() {
    let cluster = Cluster::start(PASSWORD).await;
    cluster.prober.cluster_facts(false, None).await;
    for fake in cluster.controllers.iter().chain(&cluster.data) {
        fake.drop_connections();
    }
    let facts = cluster.prober.cluster_facts(false, None).await;
    assert!(known(&facts.nodes).iter().all(|node| node.answers == Observed::Known(true)));
    assert!(known(&facts.leader).as_str() == "c2");
}

#[tokio::test]
async fn commands_are_sent_once_and_an_unknown_outcome_is_said() {
    let cluster = Cluster::start(PASSWORD).await;
    let aliases = [NodeAlias::new("n1").unwrap()];
    let leader = cluster.leader();
    leader.set_reply("startDataNode", Value::Nothing);
    cluster.prober.start_data_nodes(&aliases).await.unwrap();
    leader.set_behaviour("startDataNode", FakeBehaviour::Break);
    let error = cluster.prober.start_data_nodes(&aliases).await.unwrap_err();
    assert!(error.is_outcome_unknown(), "{error}");
    assert_eq!(leader.call_count("startDataNode"), 2);
    leader
        .set_behaviour("startDataNode", FakeBehaviour::Error("node n9 does not exist".to_owned()));
    let error = cluster.prober.start_data_nodes(&aliases).await.unwrap_err();
    assert!(matches!(error, CommandError::Refused { .. }), "{error}");
    assert_eq!(
        leader.call_count("startDataNode"),
        4,
        "by alias, and by address as the manual has it"
    );
    leader.set_behaviour(
        "startDataNode",
        FakeBehaviour::Error("<NotLeader>127.0.0.1:1:c1".to_owned()),
    );
    let error = cluster.prober.start_data_nodes(&aliases).await.unwrap_err();
    assert!(matches!(error, CommandError::NoLeader(_)), "{error}");

    let node = &cluster.data[0];
    node.set_reply("flushOLAPCache", Value::Nothing);
    node.set_reply("getRedoLogGCStat", {
        let counts = || Vector::longs([2, 1]);
        Value::table([
            ("numOfTxnPendingGC", counts()),
            ("numOfTxnPendingFlush", counts()),
            ("minTidPendingFlush", Vector::longs([9, 8])),
        ])
        .unwrap()
    });
    cluster.prober.flush_caches(&node.spec).await.unwrap();
    assert_eq!(node.call_count("flushOLAPCache"), 1);
    let pending = cluster.prober.pending_transactions(&node.spec).await.unwrap();
    assert_eq!((pending.flush, pending.oldest), (3, Some(8)));
}

#[tokio::test]
async fn the_account_that_starts_nodes_must_be_an_administrator() {
    let cluster = Cluster::start(PASSWORD).await;
    let node = &cluster.data[0];
    let call = CallOptions::urgent(Duration::from_secs(5));
    let file = Path::new("credentials.toml");
    for (answer, code) in [
        (Value::bool(true), None),
        (Value::bool(false), Some(Code::RightMissing)),
        (Value::null(), Some(Code::FactUnknown)),
    ] {
        let column = answer.to_vector().unwrap().cast(Type::Bool).unwrap();
        let users = Vector::strings(["porter"]);
        node.set_reply(
            "getUserAccess",
            Value::table([("userId", users), ("isAdmin", column)]).unwrap(),
        );
        cluster.prober.0.pool.credentials().refresh();
        let found = node::missing_rights(&cluster.prober.0.pool, &node.spec, &call, file).await;
        assert_eq!(found.first().map(|problem| problem.code), code, "{found:?}");
        let named = found.iter().all(|p| p.detail.contains("startDataNode"));
        assert!(named && found.len() < 2, "{found:?}");
    }
}

#[tokio::test]
async fn objects_in_memory_are_listed_by_kind() {
    let cluster = Cluster::start(PASSWORD).await;
    let node = &cluster.data[0];
    let texts = |texts: &[&str]| Vector::strings(texts.to_vec());
    let shared = Value::table([
        ("name", texts(&["trades", "lookup", "handle", "local"])),
        ("type", texts(&["REALTIME", "BASIC", "ALIAS", "BASIC"])),
        ("form", texts(&["TABLE", "TABLE", "TABLE", "TABLE"])),
        ("shared", Vector::bools([true, true, true, false])),
        ("extra", texts(&["", "", "dfs://x/y", ""])),
    ]);
    node.set_reply("objs", shared.unwrap());
    let workers = Value::table([
        ("topic", texts(&["h:1:n2/trades/agg", "h:1:n2/ha/agg"])),
        ("raftGroup", Vector::integers(Type::Int, [None, Some(2)])),
    ]);
    node.set_reply("getStreamingStat", Value::dictionary([("subWorkers", workers.unwrap())]));
    let engines = Value::table([("name", texts(&["bars"]))]).unwrap();
    node.set_reply("getStreamEngineStat", Value::dictionary([("TimeSeriesEngine", engines)]));
    node.set_reply("getLoadedPlugins", Value::table([("plugin", texts(&["zip"]))]).unwrap());
    let jobs = Value::table([
        ("jobId", texts(&["done", "runs"])),
        ("endTime", Vector::integers(Type::Timestamp, [Some(5), None])),
    ]);
    node.set_reply("getRecentJobs", jobs.unwrap());
    node.set_reply("getScheduledJobs", Value::table([("jobId", texts(&["nightly"]))]).unwrap());
    let startup = "share streamTable(1:0, `a, [INT]) as trades\n";
    fs::write(cluster.dir.path().join("server/startup.dos"), startup).unwrap();
    let objects = cluster.held(node).await.unwrap();
    let shown: Vec<String> =
        objects.iter().map(|o| format!("{} {} {}", o.kind, o.name, o.survives_restart)).collect();
    let expected = [
        "batch_job runs false",
        "engine bars false",
        "plugin zip false",
        "scheduled_job nightly true",
        "shared_table lookup false",
        "stream_table trades true",
        "subscription h:1:n2/trades/agg false",
    ];
    assert_eq!(shown, expected);
    let why = cluster.held(&cluster.data[1]).await.unwrap_err();
    assert!(why.contains("`objs` on `n2`"), "{why}");

    // An unreadable response hides its own kind, and no other.
    let mut hidden = Vec::new();
    for (function, kind) in
        [("getStreamEngineStat", "engine"), ("getScheduledJobs", "scheduled_job")]
    {
        node.set_reply(function, Value::int(7));
        hidden.push(kind);
        let inventory = cluster.inventory(node).await;
        assert_eq!(inventory.gaps.iter().map(|it| it.kind.as_str()).collect::<Vec<_>>(), hidden);
        let others = objects.iter().filter(|it| !hidden.contains(&it.kind.as_str()));
        assert!(inventory.objects.iter().eq(others), "{inventory:?}");
        assert!(inventory.missing(&objects).is_empty());
    }
    let many: Vec<String> = (0..10_001).map(|at| format!("job{at}")).collect();
    node.set_reply("getScheduledJobs", Value::table([("jobId", Vector::strings(many))]).unwrap());
    let inventory = cluster.inventory(node).await;
    assert!(inventory.objects.iter().any(|it| it.name == "lookup"));
    assert!(inventory.gaps.iter().any(|it| it.why.contains("more than 10000")));
    assert_eq!(super::memory::overfull_nodes(&inventory)[0].code, Code::CannotCheck);
}
