//! Two hosts are new; the third one is old, dies, and is refused by those that are new. Only its upgrade can
//! start it again, and an operator's word leads there.

use grayfin_coordinator_core::{
    Response, fleet,
    gates::{Gate, GatePhase},
    state::{StagingProgress, commands::ControlAction},
    status_view::hosts::explain,
};
use grayfin_types::{
    Code, HostId,
    host::ProcessState,
    plan::{CanarySpec, PauseAfter, PlanRequest},
    rollout::{HostPhase, RolloutState},
};

use crate::support::{
    bench::GateFixture,
    model::{NEW, alias, host, version},
    world::{World, request},
};

/// What an operator must know who has a host upgraded that has the only current copy of something.
const AT_STAKE: &str =
    "`db1` may have the only one. Once 2.00.8.12 has started there, there is no rollback";

/// Every node of a host ends.
pub(crate) fn dies(world: &mut World, number: usize) {
    let nodes: Vec<_> = world.model.of_host(&host(number)).map(|n| n.spec.alias.clone()).collect();
    for node in nodes {
        let now_ms = world.now_ms;
        world.model.set_up(&node, false, now_ms);
    }
}

/// All but the last host are done, and that one dies.
fn last_one_dies(hosts: usize) -> World {
    let mut world = World::new(hosts);
    let request = PlanRequest { pause_after: PauseAfter::Each, ..request(CanarySpec::Off) };
    assert!(world.start(&request).ready);
    for done in 1..hosts {
        world.until("the next host is done", |w| {
            let runs = &w.state.rollouts[&w.id].hosts;
            runs.iter().filter(|run| run.phase() == HostPhase::Done).count() == done
        });
        if done + 1 < hosts {
            world.until_state(RolloutState::Paused);
            assert_eq!(world.control(ControlAction::Resume), Response::Done);
        }
    }
    world.until_state(RolloutState::Paused);
    world.model.leader = Some(alias("ctl2"));
    dies(&mut world, 1);
    assert_eq!(world.control(ControlAction::Resume), Response::Done);
    world
}

#[test]
fn explain_names_the_way_of_a_host_that_only_its_upgrade_can_start() {
    let mut world = last_one_dies(3);
    world.steps(200);
    assert_eq!(world.rollout_state(), Some(RolloutState::Running));
    assert!(world.held().is_none(), "nobody has said so yet");
    let told = explain(&world.state, &world.view, &world.id, world.now_ms).unwrap();
    let down = told.waiting.iter().find(|why| why.code == Code::NodeDown).unwrap();
    let way = format!(
        "`grayfin rollout abort r1`, then `grayfin rollout start trade --to {NEW} --pause-after each --canary off --override nodes-up=REASON`"
    );
    assert!(down.remedy.contains(&way) && !down.remedy.contains(AT_STAKE), "{down:?}");

    assert_eq!(world.control(ControlAction::Abort), Response::Done);
    world.finish(RolloutState::Aborted);
    world.id = "r2".parse().unwrap();
    let plain = world.start(&request(CanarySpec::Off));
    assert!(!plain.ready, "without a word it does not begin");
    let mut message = request(CanarySpec::Off);
    message.overrides = vec![("nodes-up".to_owned(), "the new ones refuse db1".to_owned())];
    let answer = world.start(&message);
    assert!(answer.ready, "{:#?}", answer.findings);
    assert!(!fleet::preflight_outcome(&answer).blocked, "the same word does for a whole fleet");
    world.finish(RolloutState::Succeeded);
    assert_eq!(world.granted(), [host(1)]);
    assert!(world.model.nodes.iter().all(|n| n.up && n.version == version(NEW)));
}

/// One other host was down when it died, so it alone has what was written last.
#[test]
fn a_dead_host_that_has_the_only_copy_of_a_chunk_is_upgraded_next() {
    let mut world = last_one_dies(3);
    let both = std::mem::replace(&mut world.model.chunks[0].current_on, vec![alias("node1")]);
    assert_eq!(world.control(ControlAction::Abort), Response::Done);
    world.finish(RolloutState::Aborted);
    world.id = "r2".parse().unwrap();
    let mut message = request(CanarySpec::Off);
    let plain = world.start(&message);
    let passes = |gate: &str| {
        plain.findings.iter().find(|found| found.gate.as_str() == gate).unwrap().decision.is_pass()
    };
    assert!(!passes("nodes-up"));
    let down = plain.findings.iter().find(|found| found.gate.as_str() == "nodes-up").unwrap();
    let remedy = &down.decision.reasons()[0].remedy;
    assert!(remedy.contains("--override nodes-up=REASON`") && remedy.contains(AT_STAKE));
    assert!(passes("replica-elsewhere"), "nothing is taken away with a host that is down");
    message.overrides = vec![("nodes-up".to_owned(), "the new ones refuse db1".to_owned())];
    let answer = world.start(&message);
    assert!(answer.ready, "{:#?}", answer.findings);
    let in_fleet = fleet::preflight_outcome(&answer);
    assert!(in_fleet.blocked, "a word for a whole fleet does not do here: {in_fleet:?}");
    assert_eq!(in_fleet.reason.map(|why| why.code), Some(Code::ReplicaAtRisk));
    let plan = answer.plan.unwrap();
    assert!(
        plan.host(&host(1)).unwrap().reason.ends_with(AT_STAKE),
        "whoever starts it reads that"
    );
    world.until("it is up again", |w| w.model.of_host(&host(1)).all(|n| n.up));
    // DolphinDB copies it to the other host, which has an older one.
    world.model.chunks[0].current_on = both;
    world.finish(RolloutState::Succeeded);
}

/// No other host goes down beside it.
#[test]
fn a_host_that_is_down_is_upgraded_before_all_others() {
    let mut world = World::new(5);
    dies(&mut world, 4);
    let mut message = request(CanarySpec::Off);
    message.overrides = vec![("nodes-up".to_owned(), "db4 does not start any more".to_owned())];
    let answer = world.start(&message);
    assert!(answer.ready, "{:#?}", answer.findings);
    assert_eq!(answer.plan.unwrap().hosts[0].host, host(4), "and the plan says so");
    world.until("a host is held", |w| w.held().is_some());
    assert_eq!(world.held(), Some(host(4)));
    world.until_phase(4, HostPhase::Done);
    assert!(world.model.of_host(&host(4)).all(|n| n.up));
    world.finish(RolloutState::Succeeded);
    assert_eq!(world.granted().len(), 5);
}

/// The word is about the host that is down: what must stay alive has no override.
#[test]
fn a_host_that_is_down_is_not_upgraded_while_another_controller_is_missing() {
    let mut world = World::new(3);
    dies(&mut world, 3);
    let now_ms = world.now_ms;
    world.model.set_up(&alias("ctl2"), false, now_ms);
    let mut message = request(CanarySpec::Off);
    message.overrides = vec![("nodes-up".to_owned(), "db3 does not start any more".to_owned())];
    let answer = world.start(&message);
    assert!(!answer.ready);
    let stops = answer.findings.iter().filter(|f| !f.decision.is_pass() && f.overridden.is_none());
    let gates: Vec<&str> = stops.map(|finding| finding.gate.as_str()).collect();
    assert!(gates.contains(&"controller-quorum"), "{gates:?}");
}

/// Nobody would see that preparing it disturbs something, and the others would follow all at once (S15).
#[test]
fn a_host_of_which_nothing_runs_is_not_the_one_that_is_prepared_first() {
    let mut world = World::new(5);
    dies(&mut world, 2);
    let mut message = request(CanarySpec::Off);
    message.overrides = vec![("nodes-up".to_owned(), "db2 does not start any more".to_owned())];
    assert!(world.start(&message).ready);
    let told = |world: &World| -> Vec<HostId> {
        let hosts = world.state.rollouts[&world.id].hosts.iter();
        hosts
            .filter(|run| run.staging != StagingProgress::Waiting)
            .map(|run| run.host.clone())
            .collect()
    };
    world.until("somebody is prepared", |w| !told(w).is_empty());
    assert_eq!(told(&world), [host(3)]);
    world.finish(RolloutState::Succeeded);
}

/// The data node of db2 has ended, and with it the last current copy of a chunk.
fn half_dead() -> GateFixture {
    let mut bench = GateFixture::new(3);
    bench.hosts = vec![host(2)];
    bench.chunks().placements[0].current_on.clear();
    let nodes = &mut bench.host(2).nodes;
    let node = nodes.iter_mut().find(|node| node.spec.alias == alias("node2")).unwrap();
    node.process = ProcessState::Absent;
    bench.node_down("node2");
    bench
}

/// Whoever reads that does it at once.
#[test]
fn the_remedy_never_advises_stopping_nodes_that_the_cluster_needs() {
    let told = |bench: &GateFixture| {
        let found = bench.ask(Gate::ReplicaElsewhere);
        found.reasons()[0].remedy.contains("end its other nodes too")
    };
    assert!(told(&half_dead()));
    let mut bench = half_dead();
    bench.node_down("ctl3");
    assert!(!told(&bench), "one controller of three would be up");
    let mut bench = half_dead();
    // As if it had another data node.
    bench.chunks().placements[1].current_on = vec![alias("agent2")];
    assert!(!told(&bench), "the only copy of another chunk would go down");
    let mut bench = half_dead();
    bench.moment = GatePhase::Permit;
    assert!(!told(&bench), "its host agent has ended them, and brings them back");
}

/// It is on the new version already.
#[test]
fn a_node_that_ends_after_its_upgrade_is_to_be_started_and_not_upgraded_again() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until_phase(2, HostPhase::Recovering);
    let now_ms = world.now_ms;
    world.model.set_up(&alias("node2"), false, now_ms);
    world.until_halted();
    let found = world.status().ways_out.unwrap();
    let start = found.menu().next().unwrap().way.unwrap().commands.last().unwrap();
    assert_eq!(start, "grayfin rollout restart trade --host db2 --canary off --watch");
}
