//! Nodes were added or removed online, or run from another directory.

use grayfin_coordinator_core::{gates::failures, status_view::lists};
use grayfin_types::{
    Code,
    host::{NodeFacts, NodeSpec, Problem, ProcessState},
    plan::CanarySpec,
    reason::{Observed, Reason},
};

use crate::support::{bench::GateFixture, model::alias, world::request};

const FILE: &str = "/ddb/config/cluster.nodes";

fn bench() -> GateFixture {
    let mut bench = GateFixture::new(4);
    let is_kept = |spec: &NodeSpec| spec.alias != alias("ctl4");
    if let Observed::Known(nodes) = &mut bench.cluster().nodes {
        nodes.retain(|it| is_kept(&it.spec));
    }
    for number in 1..=4 {
        bench.host(number).nodes.retain(|it| is_kept(&it.spec));
        bench.host(number).configured.retain(is_kept);
        bench.host(number).nodes_file = Some(FILE.to_owned());
    }
    bench
}

#[track_caller]
fn only_finding(bench: &GateFixture) -> Reason {
    let mut reasons = failures(&bench.world.plan(&request(CanarySpec::Off)).findings);
    reasons.dedup();
    assert_eq!(reasons.len(), 1, "{reasons:#?}");
    reasons.remove(0)
}

fn data_node(bench: &mut GateFixture, number: usize) -> NodeFacts {
    let name = alias(&format!("node{number}"));
    bench.host(number).nodes.iter().find(|it| it.spec.alias == name).unwrap().clone()
}

fn line(NodeSpec { address, port, alias, .. }: &NodeSpec) -> String {
    format!("«{address}:{port}:{alias},datanode»")
}

#[test]
fn a_live_node_that_files_lack_is_one_finding_with_file_and_line() {
    // db4 has no controller, so only its host agent reads its file.
    for (owner, stale, named) in
        [(3, &[1, 2, 3, 4][..], "db1, db2, db3"), (3, &[2], "db2"), (4, &[4], "db4")]
    {
        let mut bench = bench();
        let spec = data_node(&mut bench, owner).spec;
        for number in stale {
            bench.host(*number).configured.retain(|it| *it != spec);
            bench.host(*number).nodes.retain(|it| it.spec != spec);
        }
        let (subject, detail) = ("process 7".to_owned(), "it is not configured".to_owned());
        let stranger = Problem { code: Code::NodeUnclaimed, subject, detail };
        bench.host(owner).problems.extend(stale.contains(&owner).then_some(stranger));
        let remedy = only_finding(&bench).remedy;
        let parts = [&format!("add the line {}", line(&spec)), FILE, &format!("`{named}`")];
        assert!(parts.iter().all(|it| remedy.contains(*it)), "{remedy}");
    }
}

#[test]
fn a_retired_node_is_one_finding_and_nobody_is_to_start_or_join_it() {
    for is_machine_gone in [true, false] {
        let mut bench = bench();
        let mut node = NodeFacts { process: ProcessState::Absent, ..data_node(&mut bench, 3) };
        (node.spec.alias, node.spec.port) = (alias("retired"), 9);
        if is_machine_gone {
            "192.0.2.9".clone_into(&mut node.spec.address);
        } else {
            bench.host(3).nodes.push(node.clone());
        }
        (1..=3).for_each(|number| bench.host(number).configured.push(node.spec.clone()));
        let remedy = only_finding(&bench).remedy;
        assert!(remedy.contains(&format!("remove the line {}", line(&node.spec))), "{remedy}");
        let hosts = lists::hosts(&bench.world.state, &bench.world.view, bench.world.now_ms);
        assert!(!format!("{hosts:?}").contains("join"));
    }
}

#[test]
fn nodes_in_another_directory_are_one_finding() {
    let mut bench = bench();
    assert!(bench.world.plan(&request(CanarySpec::Off)).ready);
    for node in &mut bench.host(2).nodes {
        node.process = ProcessState::Unknown("it runs from `/new`".to_owned());
    }
    let (subject, detail) = ("/new".to_owned(), "set `server_dir`".to_owned());
    bench.host(2).problems.push(Problem { code: Code::NodesMoved, subject, detail });
    assert!(only_finding(&bench).evidence.contains("`server_dir`"));
}
