//! How far members of Raft groups are.

use grayfin_types::cluster::{GroupProgress, LaggingMember};

use super::*;

/// Lets a data node have a stream table of group 2, up to an entry of the group's log.
fn has(node: &FakeNode, number: i64) {
    let yes = || Vector::bools([true]);
    let names = Vector::strings(["orders"]);
    let tables = Value::table([("name", names), ("persisted", yes()), ("loaded", yes())]);
    node.set_reply("getStreamTables", tables.unwrap());
    node.set_reply("objByName", Value::string("orders"));
    let meta = [("raftGroup", Value::int(2)), ("lastLogSeqNum", Value::long(number))];
    node.set_reply("getPersistenceMeta", Value::dictionary(meta));
    node.set_reply("getStreamingLeader", Value::string("n1"));
}

async fn seen(cluster: &Cluster) -> GroupProgress {
    let facts = cluster.prober.cluster_facts(false, None).await;
    let [group] = <[_; 1]>::try_from(facts.group_progress).unwrap();
    group
}

fn lacks(has: i64, needs: i64) -> Observed<Vec<LaggingMember>> {
    let (node, table) = (NodeAlias::new("n2").unwrap(), "orders".to_owned());
    Observed::Known(vec![LaggingMember { node, table, has: Some(has), needs }])
}

#[tokio::test]
async fn a_member_has_to_reach_what_the_leader_had_when_it_was_asked() {
    let cluster = Cluster::start(PASSWORD).await;
    let [leader, member] = &cluster.data[..] else { panic!("two data nodes") };
    has(leader, 10);
    has(member, 7);
    let group = seen(&cluster).await;
    assert_eq!(group.leader, Observed::Known(Some(leader.spec.alias.clone())));
    assert_eq!((group.behind, group.apart), (lacks(7, 10), vec![]));
    // The leader continues, and that moves nothing.
    has(leader, 20);
    has(member, 9);
    assert_eq!(seen(&cluster).await.behind, lacks(9, 10));
    has(member, 10);
    assert_eq!(seen(&cluster).await.behind, Observed::Known(vec![]));
    // It had caught up, so a write that is on its way is no reason to wait.
    assert_eq!(seen(&cluster).await.behind, Observed::Known(vec![]));

    // After it was away it has to prove that anew.
    member.set_down(true);
    assert_eq!(seen(&cluster).await.behind, Observed::Known(vec![]));
    member.set_down(false);
    assert_eq!(seen(&cluster).await.behind, lacks(10, 20));
    // What only the last leader had may never come.
    has(member, 15);
    for node in [leader, member] {
        node.set_reply("getStreamingLeader", Value::string("n2"));
    }
    assert_eq!(seen(&cluster).await.behind, Observed::Known(vec![]));
}

#[tokio::test]
async fn a_group_without_a_leader_and_one_that_tells_nothing_are_told_apart() {
    let cluster = Cluster::start(PASSWORD).await;
    let [leader, member] = &cluster.data[..] else { panic!("two data nodes") };
    has(leader, 10);
    has(member, 10);
    let none = "The leader has not been elected. Try again later. RefId: S03020";
    member.set_behaviour("getStreamingLeader", FakeBehaviour::Error(none.to_owned()));
    assert_eq!(seen(&cluster).await.apart, std::slice::from_ref(&member.spec.alias));
    leader.set_behaviour("getStreamingLeader", FakeBehaviour::Error(none.to_owned()));
    assert_eq!(seen(&cluster).await.leader, Observed::Known(None));

    // An account without the right will never be told: that is no fault of the cluster.
    let refused = FakeBehaviour::Error("No permission to call getStreamingLeader".to_owned());
    for node in [leader, member] {
        node.set_behaviour("getStreamingLeader", refused.clone());
    }
    let group = seen(&cluster).await;
    assert!(group.leader.why_unknown().unwrap().contains("No permission"), "{group:?}");
    assert!(group.behind.known().is_none() && group.apart.is_empty(), "{group:?}");

    let config = ["mvccTableRaftGroups=5:n1:n2"];
    cluster.leader().set_reply("loadClusterNodesConfigs", Vector::strings(config).into());
    let prober = prober(cluster.dir.path(), PASSWORD);
    for node in [leader, member] {
        node.set_reply("getHaMvccLeader", Value::string("n1"));
    }
    let facts = prober.cluster_facts(false, None).await;
    let group = &facts.group_progress[0];
    assert_eq!(group.leader, Observed::Known(Some(leader.spec.alias.clone())));
    assert!(group.behind.why_unknown().unwrap().contains("MVCC"), "{group:?}");
}
