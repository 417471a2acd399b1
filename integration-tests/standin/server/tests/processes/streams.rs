//! Stream tables that are on disk, and what newer versions say about streaming.

use rustix::process::Signal;

use standin::faults::Kind;

use crate::cluster::{Cluster, Options, until};

const STREAMING: &str = "maxPubConnections=8\npersistenceDir=persisted\nstreamingHAMode=raft\n\
    streamingRaftGroups=2:node1:node2:node3\nclusterName=prod\n";
const TABLE: &str = "(1:0, [`time,`x], [TIMESTAMP,INT])";

async fn texts(cluster: &Cluster, alias: &str, script: &str) -> Vec<String> {
    let value = cluster.eval(alias, script).await.unwrap();
    let vector = value.as_vector().unwrap();
    vector.values().map(|v| v.as_str().unwrap_or_default().to_owned()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_lists_persisted_tables_and_loads_those_of_raft_groups() {
    let options = Options { version: "3.00.5", cluster: STREAMING, ..Options::default() };
    let mut cluster = Cluster::up(&options).await;
    let persist = format!("enableTableShareAndPersistence(streamTable{TABLE}, `kept)");
    cluster.run("node1", &persist).await.unwrap();
    cluster.run("node1", &format!("haStreamTable(2, table{TABLE}, `ha, 1000)")).await.unwrap();
    let groups = "[getPersistenceMeta(objByName(\"kept\", true)).raftGroup, \
        getPersistenceMeta(objByName(\"ha\", true)).raftGroup]";
    let groups = cluster.eval("node1", groups).await.unwrap();
    let groups: Vec<_> = groups.as_vector().unwrap().values().map(|v| v.as_i64()).collect();
    assert_eq!(groups, [Some(-1), Some(2)]);
    cluster.run("node3", "subscribeTable(\"node1\", `ha, `act, 0, print)").await.unwrap();
    let topics = "exec topic from getStreamingStat().subWorkers";
    assert_eq!(texts(&cluster, "node3", topics).await, ["prod_2/ha/act"]);

    let loaded = "exec name from getStreamTables() where loaded == true";
    assert_eq!(texts(&cluster, "node1", loaded).await, ["ha", "kept"]);
    cluster.signal("node1", Signal::TERM);
    cluster.wait_gone("node1").await;
    cluster.start_nodes(&["node1".to_owned()]).await;
    assert_eq!(texts(&cluster, "node1", loaded).await, ["ha"]);
    assert_eq!(cluster.number("node1", "exec count(*) from getStreamTables()").await, 2);
    cluster.run("node1", &persist).await.unwrap();
    assert_eq!(texts(&cluster, "node1", loaded).await, ["ha", "kept"]);
    cluster.run("node2", "dropStreamTable(`ha)").await.unwrap();
    assert_eq!(texts(&cluster, "node1", loaded).await, ["kept"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_publishes_nothing_tells_nothing_of_streaming() {
    let options = Options { hosts: 1, version: "3.00.5", ..Options::default() };
    let cluster = Cluster::up(&options).await;
    let off = cluster.run("node1", "getStreamingStat()").await.unwrap_err();
    assert!(off.contains("S00001"), "{off}");
}

/// How far a node is with the table of the group.
const NUMBER: &str = "getPersistenceMeta(objByName(\"ha\", true)).lastLogSeqNum";
const WRITE: &str = "tableInsert(objByName(\"ha\", true), table([now()] as time, [1] as x))";

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_was_away_counts_when_it_has_caught_up() {
    let options = Options { version: "3.00.5", cluster: STREAMING, ..Options::default() };
    let mut cluster = Cluster::up(&options).await;
    cluster.run("node2", &format!("haStreamTable(2, table{TABLE}, `ha, 1000)")).await.unwrap();
    let leader = cluster.eval("node1", "getStreamingLeader(2)").await.unwrap();
    let leader = leader.as_str().unwrap().to_owned();
    let names = ["node1", "node2", "node3"];
    let others: Vec<&str> = names.into_iter().filter(|name| *name != leader).collect();
    let [away, other] = others[..] else { panic!("{others:?}") };
    cluster.run(&leader, WRITE).await.unwrap();
    let refused = cluster.run(other, WRITE).await.unwrap_err();
    assert!(refused.contains("<NotLeader>"), "{refused}");

    cluster.signal(away, Signal::TERM);
    cluster.wait_gone(away).await;
    for _ in 0..3 {
        cluster.run(&leader, WRITE).await.unwrap();
    }
    cluster.faults(away).set(Kind::SlowCatchUp, "600000").unwrap();
    cluster.start_nodes(&[away.to_owned()]).await;
    assert_eq!((cluster.number(away, NUMBER).await, cluster.number(&leader, NUMBER).await), (2, 5));

    // Two of three run, and one of them is not up to date.
    cluster.signal(other, Signal::TERM);
    cluster.wait_gone(other).await;
    let refused = cluster.run(&leader, WRITE).await.unwrap_err();
    assert!(refused.contains("1 of 3 members"), "{refused}");
    cluster.faults(away).clear(Kind::SlowCatchUp).unwrap();
    until("it catches up", || async { cluster.run(&leader, WRITE).await.map(drop) }).await;
    assert_eq!(cluster.number(away, NUMBER).await, 6);
    assert_eq!(cluster.number(away, "exec count(*) from objByName(\"ha\", true)").await, 5);

    // One of three: nobody leads.
    cluster.signal(away, Signal::TERM);
    cluster.wait_gone(away).await;
    let nobody = cluster.run(&leader, "getStreamingLeader(2)").await.unwrap_err();
    assert!(nobody.contains("S03020"), "{nobody}");
}
