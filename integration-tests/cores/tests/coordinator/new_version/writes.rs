//! An upgraded data node that refuses writes stops the rollout (S7). The order of hosts is db2, db3, db1.

use grayfin_coordinator_core::state::{code_policy::code_policy, commands::ControlAction};
use grayfin_types::{
    CanaryState, Code, RolloutId,
    health::HealthLevel,
    plan::{PauseAfter, PlanRequest},
    rollout::{CanaryStatus, HostPhase, RolloutState},
};

use crate::{
    new_version::serving::{CANARY, behave, new_fails, note, started},
    operators::printed_commands::overriding,
    support::{
        model::{Model, NEW, Node, alias, host, version},
        probes::FAST,
        world::{World, request},
    },
};

fn refusing(nodes: &[&str]) -> World {
    let mut world = started(&PlanRequest { soak_ms: Some(0), ..request(CANARY) }, |_| FAST);
    world.until_at_work(2);
    world.writes.refusing = nodes.iter().map(|it| alias(it)).collect();
    world
}

#[test]
fn a_node_that_reads_but_refuses_writes_halts_after_one_host_under_any_coordinator() {
    let mut world = refusing(&["node2"]);
    world.until_phase(2, HostPhase::Recovering);
    world.restart_coordinator();
    let why = world.until_halted();
    assert_eq!((why.code, why.subject.as_str()), (Code::WritesRefused, "node2"));
    assert_eq!(
        (code_policy(why.code).stops_fleet_rollout(false), world.granted()),
        (true, vec![host(2)])
    );
    assert_eq!(world.screen().comparison.unwrap().rows[0].result, "refuses writes");
    world.writes.refusing.clear();
    world.follow_remedy(&why, ControlAction::Resume);
    world.finish(RolloutState::Succeeded);
}

#[test]
fn starting_again_halts_before_any_host_and_the_override_continues() {
    let mut world = refusing(&["node2"]);
    let why = world.until_halted();
    world.follow_remedy(&why, ControlAction::Abort);
    world.finish(RolloutState::Aborted);
    world.id = RolloutId::new("again").unwrap();
    assert!(world.start(&overriding("failed-version", request(CANARY))).ready);
    let why = world.until_halted();
    assert_eq!((why.code, world.granted().len()), (Code::WritesRefused, 0));
    world.follow_override(&why);
    world.finish(RolloutState::Succeeded);
}

#[test]
fn the_override_for_a_node_that_fails_queries_covers_its_writes() {
    let is_broken = |node: &Node| node.spec.alias == alias("node2") && node.version == version(NEW);
    let mut world = started(&request(CANARY), move |node| FAST.filter(|_| !is_broken(node)));
    world.writes.refusing = [alias("node2")].into();
    let why = world.until_halted();
    assert_eq!(why.code, Code::NotServing);
    world.follow_override(&why);
    world.finish(RolloutState::Succeeded);
}

#[test]
fn no_node_is_written_through_for_a_probe_while_a_host_is_down() {
    let mut world = refusing(&[]);
    let named = |world: &World| {
        let rollout = &world.state.rollouts[&world.id];
        world.view.write_probe(rollout, rollout.canary.phase.host()?)
    };
    world.until("db3 is down", |w| w.model.of_host(&host(3)).any(|node| !node.up));
    assert_eq!(named(&world), Some(Vec::new()));
    world.until_phase(3, HostPhase::Recovering);
    world.steps(4);
    assert_eq!(named(&world), Some(["node2", "node3", "node1"].map(alias).into()));
    world.finish(RolloutState::Succeeded);
    assert_eq!(
        world.screen().comparison.unwrap().notes,
        ["these figures are from the last check, and not current"]
    );
}

#[test]
fn a_host_agent_is_not_called_too_old_before_the_canary_has_written() {
    let mut world = refusing(&[]);
    world.until_phase(2, HostPhase::Recovering);
    world.steps(4);

    // As at the start of a repair, where the first query can precede the canary's first report.
    world.view.canaries.clear();
    world.state.rollouts.get_mut(&world.id).unwrap().canary.writers.clear();
    let comparison = world.screen().comparison.unwrap();
    assert!(comparison.rows[0].now.is_some());
    assert_eq!(comparison.notes, Vec::<String>::new());
    let why = "not checked: the canary has written no row yet";
    assert_eq!(note(&world, "accepts-writes").as_deref(), Some(why));
}

#[test]
fn a_host_agent_is_not_called_too_old_because_its_writer_does_not_run() {
    let stopped =
        CanaryStatus { state: CanaryState::Ended, acknowledged: 50, ..Default::default() };
    let broken =
        CanaryStatus { state: CanaryState::Failed, writer_broken: true, ..Default::default() };
    for status in [stopped, broken] {
        let mut world = refusing(&[]);
        world.until_phase(2, HostPhase::Recovering);
        world.steps(4);

        // Only a running writer reports on the nodes. The canary has none while it moves.
        world.view.canaries.clear();
        for writer in &mut world.state.rollouts.get_mut(&world.id).unwrap().canary.writers {
            writer.status = status.clone();
        }
        let why = "not checked: no node was queried yet";
        assert_eq!(note(&world, "accepts-writes").as_deref(), Some(why));
        assert_eq!(world.screen().comparison.unwrap().notes, Vec::<String>::new());
    }
}

/// The ways in which no node accepts a write, each with its switch.
const OUTAGES: [fn(&mut Model, bool); 2] =
    [|model, is_on| model.refuses_writes = is_on, |model, is_on| model.writes_hang = is_on];

pub(crate) fn with_long_soak(pause_after: PauseAfter) -> World {
    let mut world = World::new(3);
    world.policy.recover_timeout_ms = 40_000;
    let request = PlanRequest { soak_ms: Some(15_000), pause_after, ..request(CANARY) };
    assert!(world.start(&request).ready);
    world
}

#[test]
fn a_cluster_that_accepts_no_write_in_a_pause_raises_an_alarm() {
    for set_outage in OUTAGES {
        let mut world = with_long_soak(PauseAfter::First);
        world.until_state(RolloutState::Paused);
        set_outage(&mut world.model, true);
        world.until_waiting(Code::PossibleOutage);
        assert_eq!(world.impact().health, Some(HealthLevel::Outage));
        assert!(world.screen().canary.starts_with("cannot write"));

        world.control(ControlAction::Resume);
        world.steps(50);
        assert_eq!((world.granted(), world.screen().left), (vec![host(2)], None));
        set_outage(&mut world.model, false);
        world.finish(RolloutState::Succeeded);
    }
}

#[test]
fn writes_that_fail_in_the_last_soak_halt_the_rollout_however_late_they_begin() {
    for (set_outage, soaked_ms) in OUTAGES.into_iter().flat_map(|it| [(it, 1_000), (it, 14_000)]) {
        let mut world = with_long_soak(PauseAfter::Never);
        world.until_phase(1, HostPhase::Recovering);
        world.until("it soaks", |it| it.view.soaks[&it.id].soaked_ms() >= Some(soaked_ms));
        set_outage(&mut world.model, true);
        let why = world.until_halted();
        assert!(why.evidence.contains("test writes fail") && world.impact().urgent, "{why:?}");

        set_outage(&mut world.model, false);
        world.follow_remedy(&why, ControlAction::Resume);
        world.finish(RolloutState::Succeeded);
    }
}

#[test]
fn an_abort_sends_no_all_clear_while_writes_fail() {
    let mut on_one_node = refusing(&["node2"]);
    on_one_node.until_halted();
    let mut everywhere = with_long_soak(PauseAfter::First);
    everywhere.until_state(RolloutState::Paused);
    everywhere.model.refuses_writes = true;
    everywhere.steps(120);

    for mut world in [on_one_node, everywhere] {
        world.control(ControlAction::Abort);
        for _ in 0..100 {
            world.step();
            let impact = world.impact();
            assert!(impact.urgent && impact.health != Some(HealthLevel::Serves), "{impact:?}");
        }
        assert_eq!(world.rollout_state(), Some(RolloutState::Aborted));
    }
}

#[test]
fn a_resume_after_the_last_host_succeeds_only_once_writes_work() {
    let mut world = with_long_soak(PauseAfter::Never);
    world.until_phase(1, HostPhase::Recovering);
    world.control(ControlAction::Pause);
    world.until_phase(1, HostPhase::Done);
    world.model.writes_hang = true;
    world.steps(10);

    world.control(ControlAction::Resume);
    world.steps(200);
    assert_eq!(world.rollout_state(), Some(RolloutState::Running));
    world.model.writes_hang = false;
    world.finish(RolloutState::Succeeded);
}

#[test]
fn a_canary_that_falls_silent_clears_no_failure_of_writes() {
    let mut world = with_long_soak(PauseAfter::First);
    world.until_state(RolloutState::Paused);
    world.model.refuses_writes = true;
    world.steps(120);
    let writer = world.state.rollouts[&world.id].canary.phase.host().unwrap().clone();
    world.disconnect(&writer);
    for _ in 0..200 {
        world.step();
        assert_eq!(world.impact().health, Some(HealthLevel::Outage));
    }
}

#[test]
fn an_abort_records_a_node_whose_probes_have_only_begun_to_fail() {
    let faults: [fn(&mut World); 2] =
        [|world| behave(world, new_fails), |world| world.writes.refusing.push(alias("node2"))];
    for inject in faults {
        let mut world = with_long_soak(PauseAfter::First);
        world.until_state(RolloutState::Paused);
        inject(&mut world);
        world.steps(1_500 / usize::try_from(world.step_ms).unwrap());
        world.abort();
        assert_eq!(crate::repairs::failures::records(&world).0, [host(2)]);
        assert!(world.impact().urgent);
    }
}

#[test]
fn an_old_node_that_refuses_writes_holds_nothing_back_and_blames_nothing() {
    let mut world = with_long_soak(PauseAfter::Never);
    world.until_phase(2, HostPhase::Recovering);
    world.writes.refusing = vec![alias("node1")];
    world.until_phase(2, HostPhase::Done);
    let rows = world.screen().comparison.unwrap().rows;
    assert_eq!(
        (rows[0].node.as_str(), rows[0].result.as_str()),
        ("node1", "old node, refuses writes")
    );

    world.until_phase(3, HostPhase::Recovering);
    world.abort();
    assert!(world.halts() == 0 && world.state.failures.is_empty());
}

#[test]
fn the_last_node_that_accepts_writes_is_not_stopped() {
    let mut world = with_long_soak(PauseAfter::Never);
    world.writes.refusing = ["node1", "node3"].map(alias).into();
    let why = world.until_waiting(Code::LastServing);
    world.steps(100);
    assert_eq!((why.subject.as_str(), world.granted()), ("node2", vec![]));

    world.writes.refusing.clear();
    world.finish(RolloutState::Succeeded);
}

#[test]
fn writes_that_fail_through_all_nodes_in_a_recovery_blame_no_node() {
    let mut world = with_long_soak(PauseAfter::First);
    world.until_state(RolloutState::Paused);
    world.model.recovery_tasks = 1;
    world.steps(10);
    world.writes.refusing = ["node1", "node2", "node3"].map(alias).into();
    world.steps(400);

    // One node gets over it a moment after the others.
    world.model.recovery_tasks = 0;
    world.writes.refusing = vec![alias("node2")];
    world.steps(100);
    assert_eq!(world.halts(), 0);
    assert_eq!(world.until_halted().code, Code::WritesRefused);
}
