//! A host whose turn began well, and what happens before anything of it is stopped: its window closes, or nodes die.

use std::sync::Arc;

use grayfin_coordinator_core::{
    Cmd, Response,
    decide::permit::{Request, permit},
    state::{
        commands::{ControlAction, PermitDecision},
        fleet::FleetAction,
    },
    view::OpenWindow,
};
use grayfin_types::{
    Code,
    events::EventBody,
    plan::CanarySpec,
    reason::{Observed, Reason},
    rollout::{HostPhase, RolloutState},
    step::Step,
    windows::{Selector, Span},
};

use crate::{
    scheduling::fleets::wish,
    support::{
        agent::Fault,
        model::{alias, cluster, host},
        world::World,
    },
};

/// What the driver does with the windows that it has worked out.
pub(crate) fn tell(world: &mut World, openings: Vec<OpenWindow>) {
    world.view.fleet.openings.insert(cluster(), Arc::new(openings));
}

/// No window is open from now on.
pub(crate) fn freeze(world: &mut World) {
    let from_ms = 1_700_000_000_000 + world.now_ms;
    let (until_ms, select) = (from_ms + 3_600_000, Selector::default());
    wish(world, FleetAction::Freeze { from_ms, until_ms, select });
    world.view.fleet.wall_ms = from_ms;
}

/// Gives db2 its first permit: the one of its guard, before its files are copied, which takes a while.
fn first_permit(world: &mut World) -> Request {
    let ask = Request {
        cluster: cluster(),
        host: host(2),
        token: world.token(),
        request: 0,
        nodes: vec![alias("node2")],
    };
    let first = permit(&world.state, &world.view, &ask, world.now_ms);
    assert!(first.allowed, "{first:?}");
    world.apply(first.record.unwrap());
    ask
}

/// Also when it was tried before: what was stopped then is up again.
#[test]
fn a_host_of_which_a_node_dies_while_files_are_copied_goes_down_only_beside_whole_hosts() {
    for tried_before in [false, true] {
        let mut world = World::started(3, CanarySpec::Off);
        if tried_before {
            world.agents.get_mut(&host(2)).unwrap().fault = Some(Fault::Undo(Step::Backup));
            world.until_state(RolloutState::Halted);
            world.agents.get_mut(&host(2)).unwrap().fault = None;
            assert_eq!(world.control(ControlAction::Retry), Response::Done);
        }
        world.until_phase(2, HostPhase::Working { step: Step::Guard });
        first_permit(&mut world);
        for dead in ["node2", "agent3"] {
            let now_ms = world.now_ms;
            world.model.set_up(&alias(dead), false, now_ms);
        }
        world.until_state(RolloutState::Halted);
        let names = |why: &Reason| why.code == Code::NodeDown && why.subject == "agent3";
        let denied = world.bodies().any(|body| match body {
            EventBody::Permit { allowed: false, reasons, .. } => reasons.iter().any(names),
            _ => false,
        });
        assert!(denied, "tried before: {tried_before}");
    }
}

#[test]
fn a_host_that_comes_too_late_for_its_window_has_its_turn_again_in_the_next_one() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until("db2 is held", |w| w.held() == Some(host(2)));
    let ask = first_permit(&mut world);

    freeze(&mut world);
    let unknown = permit(&world.state, &world.view, &ask, world.now_ms);
    assert!(unknown.wait, "a new leader has to work the windows out first: {unknown:?}");

    tell(&mut world, Vec::new());
    world.until("its turn is over", |w| w.held().is_none());
    assert_eq!((world.rollout_state(), world.halts()), (Some(RolloutState::Running), 0));
    let span = Span { from_ms: 0, until_ms: u64::MAX };
    tell(&mut world, vec![OpenWindow { span, begins: String::new() }]);
    world.finish(RolloutState::Succeeded);
    assert_eq!(world.halts(), 0);
}

/// Its controller goes after the data nodes, and the last look may be from before they ended.
#[test]
fn a_host_that_clients_miss_already_is_not_turned_back_when_its_window_closes() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until_phase(2, HostPhase::Working { step: Step::Stop });
    let facts = world.view.clusters.get_mut(&cluster()).unwrap().facts.as_mut().unwrap();
    let Observed::Known(nodes) = &mut facts.value.nodes else { panic!("the nodes are known") };
    for node in nodes {
        (node.up, node.answers) = (true, Observed::Known(true));
    }
    freeze(&mut world);
    tell(&mut world, Vec::new());
    let ask = |nodes: &[&str]| {
        let (cluster, host, token) = (cluster(), host(2), world.token());
        let nodes = nodes.iter().map(|node| alias(node)).collect();
        let ask = Request { cluster, host, token, request: 9, nodes };
        permit(&world.state, &world.view, &ask, world.now_ms)
    };
    let controller = ask(&["agent2", "ctl2"]);
    assert!(controller.allowed, "{controller:?}");
    // If they had come back, nobody would miss anything yet.
    let data = ask(&["node2"]);
    assert!(data.reasons.iter().any(|why| why.code == Code::NoWindow), "{data:?}");
}

/// Its fleet rollout went on while it still asked.
#[test]
fn a_host_that_was_late_and_may_go_after_all_is_not_tried_again_when_it_fails() {
    let mut world = World::started(3, CanarySpec::Off);
    world.agents.get_mut(&host(2)).unwrap().fault = Some(Fault::Undo(Step::Backup));
    world.until("db2 is held", |w| w.held() == Some(host(2)));
    let why = Reason::new(
        Code::FleetRolloutHeld,
        String::new(),
        "the fleet rollout is paused",
        "`grayfin fleet resume`",
    );
    let denied = PermitDecision {
        rollout: world.id.clone(),
        host: host(2),
        token: world.token(),
        request: 0,
        action: "data node node2".to_owned(),
        allowed: false,
        reasons: vec![why],
    };
    world.apply(Cmd::Permit(denied));
    world.until_state(RolloutState::Halted);
    assert_eq!(world.granted(), [host(2)], "it failed once, and a person decides");
}
