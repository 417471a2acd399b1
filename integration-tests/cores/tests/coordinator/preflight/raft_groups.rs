//! Raft groups of data nodes: their majority, and how far their members are.

use grayfin_coordinator_core::gates::Gate;
use grayfin_types::{
    Code,
    cluster::{GroupProgress, LaggingMember, RaftGroup},
    reason::{CheckDecision, Observed},
};

use crate::support::{
    bench::{GateFixture, unknown},
    model::{alias, host},
};

#[test]
fn raft_groups_keep_a_majority_of_their_configured_members() {
    let mut bench = GateFixture::new(3);
    let group = |members: &[&str]| RaftGroup {
        kind: "streaming".into(),
        id: "2".to_owned(),
        members: members.iter().map(|m| alias(m)).collect(),
    };
    bench.cluster().raft_groups = Observed::Known(vec![group(&["node1", "node2", "node3"])]);
    bench.goes(Gate::RaftGroups);
    bench.node_down("node3");
    bench.stops(Gate::RaftGroups, Code::GroupAtRisk, "streaming group 2");
    let mut bench = GateFixture::new(3);
    bench.cluster().raft_groups = Observed::Known(vec![group(&["node1", "node2"])]);
    bench.stops(Gate::RaftGroups, Code::GroupAtRisk, "streaming group 2");
    bench.hosts = vec![host(3)];
    bench.goes(Gate::RaftGroups);
    bench.cluster().raft_groups = unknown();
    bench.holds(Gate::RaftGroups, Code::FactUnknown, "trade");
}

#[test]
fn members_of_raft_groups_catch_up_before_the_next_host() {
    let mut bench = GateFixture::new(3);
    let members = ["node1", "node2", "node3"].map(alias).to_vec();
    let (kind, id) = ("streaming".to_owned(), "2".to_owned());
    let progress = GroupProgress {
        kind: kind.clone().into(),
        id: id.clone(),
        leader: Observed::Known(Some(alias("node1"))),
        apart: Vec::new(),
        behind: Observed::Known(Vec::new()),
    };
    let mut see = |change: &dyn Fn(&mut GroupProgress)| {
        let mut seen = progress.clone();
        change(&mut seen);
        let groups =
            vec![RaftGroup { kind: kind.clone().into(), id: id.clone(), members: members.clone() }];
        bench.cluster().raft_groups = Observed::Known(groups);
        bench.cluster().group_progress = vec![seen];
        bench.ask(Gate::GroupsCaughtUp)
    };
    assert_eq!(see(&|_| {}), CheckDecision::Pass);
    let (node, table) = (alias("node3"), "orders".to_owned());
    let behind = LaggingMember { node, table, has: Some(7), needs: 10 };
    let waits = [
        (
            see(&|it| it.behind = Observed::Known(vec![behind.clone()])),
            "`node3` has the group's log up to 7",
        ),
        (see(&|it| it.apart = vec![alias("node2")]), "`node2` runs"),
        (see(&|it| it.leader = Observed::Known(None)), "no leader"),
    ];
    for (found, words) in waits {
        let [reason] = found.reasons() else { panic!("{found:?}") };
        assert!(matches!(found, CheckDecision::Wait { .. }), "{found:?}");
        assert!(reason.code == Code::GroupBehind && reason.evidence.contains(words), "{reason:?}");
    }
    // What DolphinDB never tells is said in the plan, and holds nobody up.
    assert_eq!(see(&|it| it.behind = unknown()), CheckDecision::Pass);
    // A group that has lost its majority has no leader: that is another check's matter.
    let mut bench = GateFixture::new(3);
    bench.cluster().raft_groups =
        Observed::Known(vec![RaftGroup { kind: kind.into(), id, members }]);
    bench.cluster().group_progress =
        vec![GroupProgress { leader: Observed::Known(None), ..progress }];
    bench.node_down("node2");
    bench.node_down("node3");
    bench.goes(Gate::GroupsCaughtUp);
}
