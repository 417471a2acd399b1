//! How many replicas a chunk should have: with zones, and after the factor was changed.

use super::*;

#[tokio::test]
async fn with_zones_the_factor_is_the_sum_of_theirs() {
    let cluster = Cluster::start(PASSWORD).await;
    let is_data = |spec: &NodeSpec| spec.role == NodeRole::DataNode;
    let zone =
        |spec: &NodeSpec| if is_data(spec) { format!("z-{}", spec.alias) } else { String::new() };
    cluster.leader().set_reply("getClusterPerf", cluster.perf(zone));
    let facts = cluster.prober.cluster_facts(false, None).await;
    let why = facts.replication_factor.why_unknown().unwrap();
    assert!(why.contains("`z-n1.dfsReplicationFactor` is not set"), "{why}");

    // The leader tells nothing about such a key; the file of this host's controller does.
    let file = cluster.dir.path().join("server/clusterDemo/config/controller.cfg");
    let mut text = fs::read_to_string(&file).unwrap();
    text.push_str("z-n1.dfsReplicationFactor=2\nz-n2.dfsReplicationFactor=1\n");
    fs::write(&file, text).unwrap();
    let facts = cluster.prober.cluster_facts(false, None).await;
    assert_eq!(facts.replication_factor, Observed::Known(3));
    let zones: Vec<(&str, u32, usize)> =
        facts.zones.iter().map(|z| (z.name.as_str(), z.replicas, z.data_nodes.len())).collect();
    assert_eq!(zones, [("z-n1", 2, 1), ("z-n2", 1, 1)]);

    cluster.leader().set_reply("getConfig", Value::string("2"));
    let facts = cluster.prober.cluster_facts(false, None).await;
    assert_eq!(facts.replication_factor, Observed::Known(4));
}

/// Chunks from before the factor was lowered have more replicas than it says, and miss none.
#[tokio::test]
async fn more_replicas_than_the_factor_are_settled_and_fewer_are_not() {
    let cluster = Cluster::start(PASSWORD).await;
    let rows: [ChunkRow; 3] = [
        ("COMPLETE", 1, "n1:1:0,n2:1:0,n3:1:0", 3),
        ("COMPLETE", 1, "n1:1:0,n2:1:0", 2),
        ("COMPLETE", 1, "n1:1:0", 1),
    ];
    cluster.leader().set_reply("getClusterChunksStatus", chunks(&rows));
    let facts = cluster.prober.cluster_facts(true, None).await;
    let unsettled: Vec<&str> =
        known(&facts.chunks).unsettled.iter().map(|chunk| chunk.path.as_str()).collect();
    assert_eq!(unsettled, ["/db/2"]);
}
