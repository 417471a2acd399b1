//! What an abort remembers of a halt, and what clears it (S7). The order of hosts is db2, db3, db1.

use grayfin_coordinator_core::{
    Cmd, Response,
    state::{code_policy::code_policy, commands::ControlAction},
};
use grayfin_types::{
    Code,
    host::{HostFacts, MemoryObject},
    ids::NodeRole,
    plan::{CanarySpec, PauseAfter, PlanRequest},
    reason::{Observed, Reason},
    rollout::{HostPhase, RolloutState},
    step::Step,
};

use crate::{
    new_version::serving::{CANARY, behave, is_new, started},
    operators::printed_commands::overriding,
    repairs::{
        failures::{FIX, aborted_after, crash, records, refusals, restart},
        rollback::rollback,
    },
    support::{
        agent::Fault,
        model::{NEW, OLD, alias, cluster, host, version},
        probes::{FAST, ReadProber},
        world::{World, request},
    },
};

/// Aborts, changes the coordinator, and returns what refuses the same start.
fn abort_and_repeat(world: &mut World) -> Vec<Code> {
    world.agents.values_mut().for_each(|agent| agent.fault = None);
    world.abort();
    world.restart_coordinator();
    world.steps(5);
    refusals(&world.start_next(&request(CANARY)))
}

pub(crate) fn halted_in_join(code: Code) -> World {
    let mut world = started(&request(CANARY), |_| FAST);
    fail_join(&mut world, 2, code);
    world
}

pub(crate) fn fail_join(world: &mut World, number: usize, code: Code) {
    let agent = world.agents.get_mut(&host(number)).unwrap();
    (agent.fault, agent.failure_code) = (Some(Fault::Fail(Step::Join)), code);
    assert_eq!(world.until_halted().code, code);
}

/// Returns whether the next start needs consent, after a halt by a step and after one by the coordinator.
pub(crate) fn needs_consent(code: Code) -> [bool; 2] {
    let mut in_soak = started(&request(CANARY), |_| FAST);
    in_soak.until_phase(2, HostPhase::Recovering);
    let reason = Reason::new(code, "node2", "seen", "");
    in_soak.apply(Cmd::Halt { rollout: in_soak.id.clone(), reason });
    [halted_in_join(code), in_soak].map(|mut world| {
        let is_refused = abort_and_repeat(&mut world).contains(&Code::VersionFailed);
        let fails_host = is_refused || code_policy(code).spares_version;
        assert_eq!(records(&world), (Vec::from_iter(fails_host.then(|| host(2))), is_refused));
        is_refused
    })
}

#[test]
fn a_hook_or_a_full_disk_needs_no_consent_and_an_unknown_cause_does() {
    assert_eq!([Code::HookFailed, Code::DiskTooSmall].map(needs_consent), [[false; 2]; 2]);
    assert_eq!([Code::GroupBehind, Code::ScriptFailed].map(needs_consent), [[true; 2]; 2]);
}

#[test]
fn a_healthy_rollout_that_is_aborted_at_any_point_needs_no_consent() {
    for steps in (0..200).step_by(7) {
        let mut world = started(&request(CANARY), |_| FAST);
        world.steps(steps);
        if world.rollout_state().is_some_and(|it| !it.is_final()) {
            assert_eq!(abort_and_repeat(&mut world), [], "{steps}");
            world.finish(RolloutState::Succeeded);
        }
        assert!(world.state.failures.is_empty(), "{steps}");
    }
}

#[test]
fn a_host_that_fails_before_its_first_start_blames_nothing() {
    let mut world = started(&request(CANARY), |_| FAST);
    world.agents.get_mut(&host(3)).unwrap().fault = Some(Fault::Refuse);
    world.until_halted();
    assert_eq!(abort_and_repeat(&mut world), []);
}

fn impatient(request: &PlanRequest) -> World {
    let mut world = World::new(3);
    world.policy.recover_timeout_ms = 20_000;
    assert!(world.start(request).ready);
    world
}

/// Takes from a node the replicas that it does not share with the last host. Returns how to give them back.
fn lose_replicas(world: &mut World, loser: &str) -> impl Fn(&mut World) + use<> {
    let chunks = world.model.chunks.clone();
    for chunk in world.model.chunks.iter_mut().filter(|it| !it.current_on.contains(&alias("node1")))
    {
        chunk.current_on.retain(|node| *node != alias(loser));
    }
    move |world| world.model.chunks.clone_from(&chunks)
}

#[test]
fn a_recovery_that_times_out_counts_only_if_it_stands_at_the_abort() {
    for stands in [true, false] {
        let mut world = impatient(&request(CANARY));
        world.until_phase(3, HostPhase::Recovering);
        let restore = lose_replicas(&mut world, "node3");
        assert_eq!(world.until_halted().code, Code::ReplicasMissing);
        if !stands {
            restore(&mut world);
        }
        world.steps(100);
        assert_eq!(abort_and_repeat(&mut world).contains(&Code::VersionFailed), stands);
    }
}

#[test]
fn a_soak_without_a_lock_misses_the_chunks_that_its_host_has_lost() {
    for has_halted in [true, false] {
        let mut world = impatient(&request(CANARY));
        world.until_phase(3, HostPhase::Recovering);
        let restore = lose_replicas(&mut world, "node3");
        world.until_waiting(Code::ReplicasMissing);
        let mut again = request(CANARY);
        if has_halted {
            world.until_halted();
            again = overriding("failed-version", again);
        }
        world.abort();
        assert!(world.start_next(&again).ready);
        assert_eq!((world.until_halted().code, world.granted()), (Code::ReplicasMissing, vec![]));
        restore(&mut world);
        world.control(ControlAction::Resume);
        world.finish(RolloutState::Succeeded);
        assert!(world.state.failures.is_empty());
    }
}

#[test]
fn a_repeated_rollback_does_not_succeed_without_the_chunks() {
    let mut world = aborted_after(Code::NodeExited);
    (world.model.target, world.policy.recover_timeout_ms) = (OLD, 20_000);
    assert!(world.start_next(&rollback(None)).ready);
    world.until_phase(2, HostPhase::Recovering);
    let _restore = lose_replicas(&mut world, "node2");
    world.until_halted();
    world.abort();
    assert!(world.start_next(&rollback(None)).ready);
    assert_eq!(
        (world.until_halted().code, records(&world).0),
        (Code::ReplicasMissing, vec![host(2)])
    );
}

/// Each data node has a table that its startup script creates.
fn with_table(facts: &mut HostFacts) {
    let node = facts.nodes.iter().find(|it| it.spec.role == NodeRole::DataNode).unwrap();
    let (node, kind, name) = (node.spec.alias.clone(), "stream_table".into(), "ticks".into());
    facts.memory = Observed::Known(vec![MemoryObject {
        node,
        kind,
        name,
        survives_restart: true,
        user: None,
        age_ms: None,
        publisher_peers: Vec::new(),
        unpersisted: None,
        is_persisted: None,
    }]);
}

fn with_table_in_the_old_version(facts: &mut HostFacts) {
    if facts.nodes.iter().all(|it| it.version.known() == Some(&version(OLD))) {
        with_table(facts);
    }
}

fn halted_without_the_table() -> World {
    let mut world = World::new(3);
    world.tamper = with_table_in_the_old_version;
    assert!(world.start(&request(CANARY)).ready);
    fail_join(&mut world, 2, Code::MemoryLoss);
    world.steps(30);
    world
}

#[test]
fn an_abort_accepts_no_loss_and_the_host_stays_failed_while_its_objects_are_missing() {
    let consent = overriding("failed-version", request(CANARY));
    for next in [consent, PlanRequest { target: FIX.to_owned(), ..request(CANARY) }] {
        let mut world = halted_without_the_table();
        assert_eq!(abort_and_repeat(&mut world), [Code::VersionFailed]);
        world.model.target = if next.target == FIX { FIX } else { NEW };
        assert!(world.start_next(&next).ready);
        assert_eq!(world.until_waiting(Code::MemoryLoss).subject, "node2/stream_table/ticks");
        world.steps(100);
        assert!(!world.granted().contains(&host(3)) && records(&world).0 == [host(2)]);
        world.tamper = with_table;
        world.finish(RolloutState::Succeeded);
        assert_eq!(records(&world).0, []);
    }
}

#[test]
fn objects_that_are_back_before_the_abort_leave_no_record() {
    let mut world = halted_without_the_table();
    world.tamper = with_table;
    world.steps(30);
    assert_eq!(abort_and_repeat(&mut world), []);
}

#[test]
fn a_version_that_loses_rows_is_remembered_even_if_only_the_abort_finds_that() {
    for has_halted in [true, false] {
        let mut world = started(&request(CANARY), |_| FAST);
        world.until_phase(2, HostPhase::Recovering);
        world.agents.values_mut().for_each(|agent| agent.rows_lost = 1);
        if has_halted {
            assert_eq!(world.until_halted().code, Code::CanaryLoss);
        }
        assert_eq!(abort_and_repeat(&mut world), [Code::LossUnacknowledged, Code::VersionFailed]);
        assert_eq!(records(&world), (vec![host(2)], true));
    }
}

pub(crate) fn halted_by_old_nodes() -> World {
    let mut world =
        started(&PlanRequest { pause_after: PauseAfter::First, ..request(CANARY) }, |_| FAST);
    world.until_state(RolloutState::Paused);
    behave(&mut world, |node| FAST.filter(|_| is_new(node)));
    assert_eq!(world.until_halted().code, Code::OldNodeFails);
    world
}

#[test]
fn old_nodes_that_fail_count_against_the_upgraded_host_while_they_do() {
    for stands in [true, false] {
        let mut world = halted_by_old_nodes();
        behave(&mut world, move |node| FAST.filter(|_| is_new(node) || !stands));
        world.steps(100);
        world.abort();
        assert_eq!(records(&world), (Vec::from_iter(stands.then(|| host(2))), stands));
    }
}

/// One node fails its clients in a pause, in the way that halts with this code.
fn halted_by_one_node(code: Code) -> World {
    let mut world =
        started(&PlanRequest { pause_after: PauseAfter::First, ..request(CANARY) }, |_| FAST);
    world.until_state(RolloutState::Paused);
    let node = alias(if code == Code::OldNodeFails { "node1" } else { "node2" });
    if code == Code::WritesRefused {
        world.writes.refusing.push(node);
    } else {
        behave(&mut world, move |it| FAST.filter(|_| it.spec.alias != node));
    }
    assert_eq!(world.until_halted().code, code);
    world.steps(20);
    world
}

#[test]
fn a_failing_node_stays_a_cause_until_a_probe_of_it_passes() {
    type Disturbance = fn(&mut World);
    let disturbances: [(&str, Disturbance); 3] = [
        ("an election", |world| {
            (world.model.leader, world.model.elect_at) = (None, Some(world.now_ms + 10_000));
        }),
        ("probes that begin anew", |world| {
            let behaviour = std::mem::replace(&mut world.reads.behaviour, Box::new(|_| FAST));
            world.reads = ReadProber::new(behaviour);
            let refusing = std::mem::take(&mut world.writes).refusing;
            world.writes.refusing = refusing;
        }),
        ("a new coordinator", World::restart_coordinator),
    ];

    let mut cleared = Vec::new();
    for code in [Code::OldNodeFails, Code::NotServing, Code::WritesRefused] {
        for (name, disturb) in disturbances {
            let mut world = halted_by_one_node(code);
            disturb(&mut world);
            let stands = (0..100).all(|_| {
                world.step();
                world.state.rollouts[&world.id].halt.causes.iter().any(|it| it.code == code)
            });
            cleared.extend((!stands).then_some((code, name)));
        }
    }
    assert_eq!(cleared, []);
}

#[test]
fn an_unknown_cause_does_not_move_the_target_of_a_rollback() {
    for (code, previous) in [(Code::ScriptFailed, NEW), (Code::JoinFailed, OLD)] {
        let mut world = started(&request(CANARY), |_| FAST);
        fail_join(&mut world, 1, code);
        assert!(abort_and_repeat(&mut world).contains(&Code::VersionFailed));
        world.model.target = FIX;
        assert!(world.start_next(&PlanRequest { target: FIX.to_owned(), ..request(CANARY) }).ready);
        world.finish(RolloutState::Succeeded);
        assert_eq!(world.state.upgrade_record(&cluster()).unwrap().previous, version(previous));
    }
}

#[test]
fn a_fix_without_the_check_that_failed_clears_nothing() {
    let mut world = aborted_after(Code::WritesRefused);
    world.model.target = FIX;
    assert!(
        world.start_next(&PlanRequest { target: FIX.to_owned(), ..request(CanarySpec::Off) }).ready
    );
    world.finish(RolloutState::Succeeded);
    assert_eq!(records(&world).0, [host(2)]);
}

#[test]
fn a_restart_makes_up_for_a_soak_that_an_abort_cut_short() {
    let first = PlanRequest { soak_ms: Some(30_000), ..restart() };
    let mut world = started(&first, |_| FAST);
    world.until_phase(2, HostPhase::Recovering);
    world.abort();
    let printed = world.state.rollouts[&world.id].repeat_request();
    assert_eq!(world.start_next(&printed).plan.unwrap().soak_first, [host(2)]);
    let started_ms = world.now_ms;
    world.until_at_work(3);
    assert!(world.now_ms - started_ms > 30_000);
    world.until_phase(3, HostPhase::Done);
    world.abort();
    let printed = world.state.rollouts[&world.id].repeat_request();
    assert_eq!(world.start_next(&printed).plan.unwrap().soak_first, []);
}

fn acknowledge(cluster: &str, clears_version: bool) -> ControlAction {
    let cluster = Some(cluster.parse().unwrap());
    ControlAction::AcknowledgeHost { host: host(2), cluster, clears_version }
}

#[test]
fn an_operator_clears_one_cluster_of_a_machine_and_after_a_false_alarm_the_version() {
    let mut world = aborted_after(Code::NodeExited);
    let (other, failures) = ("other".parse().unwrap(), world.state.failures[&cluster()].clone());
    world.state.failures.insert("other".parse().unwrap(), failures.clone());
    assert_ne!(world.control(acknowledge("mistyped", true)), Response::Done);
    assert_eq!(world.control(acknowledge("trade", false)), Response::Done);
    assert_eq!(records(&world), (vec![], true));
    assert_eq!(world.control(acknowledge("trade", true)), Response::Done);
    assert_eq!((records(&world), &world.state.failures[&other]), ((vec![], false), &failures));
}

#[test]
fn a_version_that_has_failed_on_another_host_too_is_not_cleared() {
    let mut world = started(&request(CANARY), |_| FAST);
    world.until_phase(3, HostPhase::Recovering);
    for node in ["node2", "node3"] {
        world.steps(5);
        crash(&mut world, node);
    }
    world.steps(20);
    world.abort();
    assert_eq!(world.control(acknowledge("trade", true)), Response::Done);
    assert_eq!(world.state.failed_version(&cluster(), &version(NEW)).unwrap().host, host(3));
}

#[test]
fn replicas_that_stay_missing_after_an_old_node_is_back_are_a_cause() {
    for (steps, has_failed) in [(50, false), (300, true)] {
        let mut world = impatient(&request(CANARY));
        world.until_phase(2, HostPhase::Recovering);
        let _restore = lose_replicas(&mut world, "node2");
        world.model.set_up(&alias("node1"), false, world.now_ms);
        assert!(world.until_halted().remedy.starts_with("start it now: `startDataNode("));
        world.model.set_up(&alias("node1"), true, world.now_ms);
        world.steps(steps);
        world.abort();
        assert_eq!(records(&world).1, has_failed);
    }
}

#[test]
fn waits_that_are_committed_after_a_halt_do_not_replace_its_reason() {
    let mut world = started(&request(CANARY), |_| FAST);
    world.agents.get_mut(&host(2)).unwrap().fault = Some(Fault::Fail(Step::Join));
    let halt = world.until_halted();

    let reasons = vec![Reason::new(Code::Soaking, "db2", "", "")];
    world.apply(Cmd::Waiting { rollout: world.id.clone(), reasons });
    world.steps(5);
    let waiting = &world.state.rollouts[&world.id].waiting;
    assert_eq!(Vec::from_iter(waiting.iter().map(|why| why.code)), [halt.code]);
}
