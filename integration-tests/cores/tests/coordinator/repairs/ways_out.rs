//! The list of ways out, and a machine that is gone. The order of hosts is db2, db3, db1.

use grayfin_coordinator_core::{
    Cmd, Response,
    advice::dead_hosts,
    gates::failures,
    state::{commands::ControlAction, joining::JoinCmd},
    status_view::{hosts::explain, lists},
};
use grayfin_types::{
    Code,
    consent::Consent,
    plan::{CanarySpec, PauseAfter, PlanRequest},
    rollback::RollbackConsent,
    rollout::{HostPhase, RolloutState},
    step::Step,
    ways_out::{Goal, WayKind, WayOut},
};

use crate::{
    new_version::{
        latency::new_is_slow,
        serving::{CANARY, behave, is_new, started},
    },
    operators::printed_commands::overriding,
    repairs::{
        failures::{FIX, aborted_after, records, refusals},
        halts::halted_in_join,
        repair::{halt, leave_down, succeed},
        rollback::{rollback, versions},
    },
    support::{
        model::{NEW, OLD, alias, cluster, host, version},
        probes::FAST,
        typing::type_command,
        world::{World, request},
    },
};

fn kinds(world: &World) -> Vec<WayKind> {
    world.status().ways_out.iter().flat_map(|it| &it.ways).map(|way| way.kind).collect()
}

pub(crate) fn way(world: &World, kind: WayKind) -> Option<WayOut> {
    world.status().ways_out?.ways.into_iter().find(|way| way.kind == kind)
}

fn take(world: &mut World, kind: WayKind) {
    for command in way(world, kind).unwrap().commands {
        assert_eq!(type_command(world, &command, ""), [], "{command}");
        world.until("its end", |it| {
            it.rollout_state().is_some_and(|it| it.is_final() || it == RolloutState::Halted)
        });
    }
    world.steps(10);
}

#[test]
fn a_retry_comes_first_unless_the_version_has_failed_and_the_list_outlasts_the_abort() {
    use WayKind::{Acknowledge, Finish, Fix, Restart, Retry, Rollback, Stop};
    assert_eq!(kinds(&halted_in_join(Code::HookFailed)), [Retry, Rollback, Fix, Stop]);
    assert_eq!(kinds(&halt(World::new(3))), [Fix, Rollback, Retry, Restart, Stop, Acknowledge]);
    assert_eq!(kinds(&leave_down(World::new(3))), [Fix, Rollback, Restart, Finish, Acknowledge]);
    assert_eq!(
        kinds(&aborted_after(Code::NotServing)),
        [WayKind::Isolate, Fix, Rollback, Restart, Finish, Acknowledge]
    );
    assert_eq!(kinds(&World::started(3, CANARY)), []);
}

#[test]
fn the_abort_has_the_consent_for_the_disks_and_the_rollout_records_it() {
    let mut world = World::new(3);
    world.model.crowded = true;
    let mut world = halt(world);
    world.steps(10);
    let facts = world.view.clusters.get_mut(&cluster()).unwrap().facts.as_mut().unwrap();
    facts.value.recovery_wait_ms = grayfin_types::reason::Observed::Known(60_000);
    assert!(
        way(&world, WayKind::Rollback)
            .unwrap()
            .risks
            .iter()
            .any(|it| it.consent == Consent::DiskRisk)
    );
    take(&mut world, WayKind::Rollback);
    assert!(
        world.state.rollouts[&"r1".parse().unwrap()].host(&host(2)).unwrap().disk_risk.is_some()
    );
    assert_eq!((versions(&mut world), kinds(&world)), ([OLD; 3].map(str::to_owned), vec![]));
}

#[test]
fn at_a_halt_no_check_gives_advice() {
    let mut world = halt(World::new(3));
    world.steps(20);
    let reasons =
        failures(&explain(&world.state, &world.view, &world.id, world.now_ms).unwrap().gates);
    assert!(!reasons.is_empty() && reasons.iter().all(|it| it.remedy.is_empty()), "{reasons:?}");
}

#[test]
fn after_a_failed_rollback_it_names_the_version_that_the_host_came_from() {
    let mut world = World::started(3, CANARY);
    world.finish(RolloutState::Succeeded);
    world.model.target = OLD;
    world
        .model
        .nodes
        .iter_mut()
        .filter(|it| it.spec.alias.as_str().starts_with("node"))
        .for_each(|it| it.fails_in = vec![version(OLD)]);
    assert!(world.start_next(&rollback(Some("T-1"))).ready);
    world.until_halted();
    world.steps(10);
    assert_eq!(way(&world, WayKind::Rollback), None);
    take(&mut world, WayKind::Forward);
    assert_eq!(
        (versions(&mut world), records(&world)),
        ([NEW; 3].map(str::to_owned), (vec![], false))
    );
    assert!(
        explain(&world.state, &world.view, &world.id, world.now_ms)
            .unwrap()
            .way_back
            .contains("has failed before")
    );
}

#[test]
fn a_rollback_of_the_last_node_that_serves_is_refused_before_its_start_and_finishing_is_the_way() {
    let mut world =
        started(&PlanRequest { pause_after: PauseAfter::First, ..request(CANARY) }, |_| FAST);
    world.until_state(RolloutState::Paused);
    behave(&mut world, |node| FAST.filter(|_| is_new(node)));
    assert_eq!(world.until_halted().code, Code::OldNodeFails);
    assert_eq!(way(&world, WayKind::Rollback).unwrap().blockers[0].code, Code::LastServing);
    world.abort();
    world.model.target = OLD;
    assert_eq!(refusals(&world.start_next(&rollback(None))), [Code::LastServing]);
    take(&mut world, WayKind::Acknowledge);
    let finish = way(&world, WayKind::Finish).unwrap().commands.pop().unwrap();
    assert_eq!(type_command(&mut world, &finish.replace(" --pause-after first", ""), ""), []);
    world.finish(RolloutState::Succeeded);
    assert_eq!((versions(&mut world), kinds(&world)), ([NEW; 3].map(str::to_owned), vec![]));
}

#[test]
fn a_rollback_starts_with_the_hash_of_a_plan_that_had_no_consent() {
    let mut world = leave_down(World::new(3));
    world.model.target = OLD;
    world.look_around(OLD);
    let planned = PlanRequest { rollback: Some(RollbackConsent::default()), ..rollback(None) };
    let [planned, started] = [planned, rollback(None)].map(|it| world.plan(&it).plan.unwrap().hash);
    assert_eq!(planned, started);
}

#[test]
fn the_refusal_of_rollback_host_names_the_repair() {
    let mut world = halt(World::new(3));
    let refusal = format!("{:?}", world.control(ControlAction::RollbackHost));
    assert!(refusal.contains("`grayfin rollout repair trade`"), "{refusal}");
}

#[test]
fn without_the_agent_of_a_left_down_host_every_way_says_what_it_lacks() {
    for mut world in [halt(World::new(3)), leave_down(World::new(3))] {
        world.disconnect(&host(2));
        let ways = world.status().ways_out.unwrap().ways;
        assert!(ways.iter().any(|it| it.kind == WayKind::Acknowledge), "{ways:?}");
        for way in ways.iter().filter(|it| it.kind != WayKind::Retry) {
            assert!(way.blockers.iter().any(|it| it.code == Code::AgentMissing), "{way:?}");
        }
    }
}

#[test]
fn a_false_alarm_clears_the_version_only_once_its_check_passes() {
    for passes in [false, true] {
        let mut world = started(&request(CANARY), |node| FAST.filter(|_| !is_new(node)));
        world.until_halted();
        behave(&mut world, move |node| FAST.filter(|_| passes || !is_new(node)));
        world.steps(30);
        let title = way(&world, WayKind::Acknowledge).unwrap().title;
        assert_eq!(title.contains("for all clusters"), passes, "{title}");
        take(&mut world, WayKind::Acknowledge);
        assert_eq!((records(&world), way(&world, WayKind::Acknowledge)), ((vec![], !passes), None));
    }
    let mut world = aborted_after(Code::SiteCheckFailed);
    take(&mut world, WayKind::Acknowledge);
    assert_eq!(records(&world), (vec![], true));
}

#[test]
fn a_slow_version_is_not_cleared_for_lack_of_old_nodes() {
    let mut world = aborted_after(Code::NodeSlow);
    behave(&mut world, |node| if node.host == host(2) { new_is_slow(node) } else { FAST });
    for request in [overriding("latency", request(CANARY)), request(CANARY)] {
        succeed(&mut world, &overriding("failed-version", request));
        assert_eq!(records(&world), (vec![host(2)], true));
    }
}

#[test]
fn the_urgency_is_the_same_after_the_abort_until_another_host_fails() {
    let urgency = |world: &mut World| {
        world.steps(10);
        world.status().ways_out.unwrap().urgency
    };
    let (at_halt, mut world) = (urgency(&mut halt(World::new(3))), leave_down(World::new(3)));
    assert_eq!(urgency(&mut world), at_halt);
    world.model.set_up(&alias("node3"), false, world.now_ms);
    assert!(
        urgency(&mut world).starts_with("It cannot wait") && at_halt.starts_with("It can wait")
    );
}

#[test]
fn repeated_consents_are_shown_and_a_risk_to_the_data_is_not_recommended() {
    for accept_compat_risk in [None, Some("tried".to_owned())] {
        let is_risky = accept_compat_risk.is_some();
        let request = PlanRequest { accept_compat_risk, ..overriding("room", request(CANARY)) };
        let mut world = started(&request, |_| FAST);
        world.until_phase(2, HostPhase::Done);
        world.abort();
        let found = world.status().ways_out.unwrap();
        assert_eq!(found.way(WayKind::Finish).unwrap().risks.len(), 1 + usize::from(is_risky));
        assert_eq!(found.recommended, (!is_risky).then_some(Goal::Continue));
        assert_eq!(found.remaining_hosts, [host(1), host(3)]);
    }
}

#[test]
fn the_last_soak_is_owed_after_an_abort_and_takes_no_stop() {
    let mut world = World::started(3, CANARY);
    world.until_phase(1, HostPhase::Recovering);
    world.abort();
    take(&mut world, WayKind::Finish);
    assert_eq!((world.granted(), kinds(&world)), (vec![], vec![]));
}

#[test]
fn a_fix_that_is_older_than_the_failed_version_is_the_one_to_continue_with() {
    let mut world = World::new(3);
    world.model.node_mut("ctl2").fails_in = vec![version(FIX)];
    world.model.target = FIX;
    assert!(world.start(&PlanRequest { target: FIX.to_owned(), ..request(CANARY) }).ready);
    world.until_halted();
    world.abort();
    world.model.target = NEW;
    succeed(&mut world, &PlanRequest { repair: vec![host(2)], ..request(CANARY) });
    take(&mut world, WayKind::Finish);
    assert_eq!((versions(&mut world), kinds(&world)), ([NEW; 3].map(str::to_owned), vec![]));
}

#[test]
fn a_first_host_that_came_up_under_a_broken_lock_is_not_named_again() {
    let mut first = request(CanarySpec::Off);
    first.schedule.first = Some(host(3));
    let mut world = started(&first, |_| FAST);
    world.until_phase(3, HostPhase::Working { step: Step::Upgrade });
    world.control(ControlAction::BreakLock { token: world.token() });
    world.until_closed();
    world.steps(10);
    take(&mut world, WayKind::Finish);
    assert_eq!(versions(&mut world), [NEW; 3].map(str::to_owned));
}

fn switch_off(world: &mut World, number: usize) {
    for role in ["ctl", "agent", "node"] {
        let name = alias(&format!("{role}{number}"));
        if world.model.nodes.iter().any(|it| it.spec.alias == name) {
            world.model.set_up(&name, false, world.now_ms);
        }
    }
    world.disconnect(&host(number));
    world.look_around(NEW);
}

fn declare_dead(world: &mut World, number: usize) {
    let nodes = dead_hosts::nodes_of(&world.state, &world.view, &host(number));
    let action = ControlAction::AttestPoweredOff {
        host: host(number),
        token: world.state.last_token,
        nodes,
    };
    assert_eq!(world.control(action), Response::Done);
}

#[test]
fn a_host_whose_nodes_are_down_is_not_removed_and_one_that_was_can_be_declared_dead() {
    let mut world = World::new(5);
    world.look_around(NEW);
    assert_eq!(dead_hosts::review_removal(&world.state, &world.view, &host(5)), None);
    world
        .model
        .chunks
        .iter_mut()
        .for_each(|it| it.current_on = ["node1", "node2"].map(alias).into());
    switch_off(&mut world, 5);
    let refusal = dead_hosts::review_removal(&world.state, &world.view, &host(5));
    assert!(
        format!("{refusal:?}").contains("grayfin host declare-dead db5 --token"),
        "{refusal:?}"
    );

    // As earlier releases did it. No plan has ever named its nodes.
    let what = JoinCmd::Leave { host: host(5), reason: String::new(), by: "ann".to_owned() };
    world.apply(Cmd::Join(what));
    world.restart_coordinator();
    let reasons = failures(&world.start_next(&overriding("nodes-up", request(CANARY))).findings);
    assert!(reasons[0].remedy.contains("`grayfin host declare-dead db5 --token"), "{reasons:?}");
    declare_dead(&mut world, 5);
    succeed(&mut world, &request(CANARY));
}

fn removal_refusal(world: &World, number: usize) -> String {
    format!("{:?}", dead_hosts::review_removal(&world.state, &world.view, &host(number)))
}

#[test]
fn one_node_that_is_down_keeps_its_host_until_it_runs_or_the_others_have_left() {
    let mut world = World::started(3, CANARY);
    world.finish(RolloutState::Succeeded);
    for is_up in [false, true, false] {
        world.model.set_up(&alias("node2"), is_up, world.now_ms);
        world.look_around(NEW);
        let refusal = removal_refusal(&world, 2);
        assert_eq!(refusal.contains("`node2` as down"), !is_up, "{refusal}");
        assert!(!refusal.contains("declare-dead"), "its machine runs: {refusal}");
        assert_eq!(removal_refusal(&world, 3), "None");
    }
    (1..=3).for_each(|number| world.disconnect(&host(number)));
    assert_ne!(removal_refusal(&world, 2), "None", "an outage changes nothing");
    for host in [1, 3].map(host) {
        world.apply(Cmd::Join(JoinCmd::Leave {
            host,
            reason: String::new(),
            by: "ann".to_owned(),
        }));
    }
    assert_eq!(removal_refusal(&world, 2), "None");
}

#[test]
fn a_failed_host_with_a_node_down_is_repaired_before_it_leaves() {
    let mut world = aborted_after(Code::NotServing);
    world.model.set_up(&alias("node2"), false, world.now_ms);
    world.look_around(NEW);
    let refusal = removal_refusal(&world, 2);
    assert!(refusal.contains("`grayfin rollout repair trade`"), "{refusal}");
}

#[test]
fn after_declare_dead_it_says_what_is_at_risk_and_advises_nothing_that_is_done_or_refused() {
    let mut world = halt(World::new(3));
    switch_off(&mut world, 2);
    world.control(ControlAction::BreakLock { token: world.token() });
    declare_dead(&mut world, 2);
    world.look_around(NEW);
    let explained =
        lists::explain_with_status(&world.state, &world.view, &world.id, world.now_ms, 0);
    let hosts = lists::hosts(&world.state, &world.view, world.now_ms);
    for screen in
        [serde_json::to_string(&explained).unwrap(), serde_json::to_string(&hosts).unwrap()]
    {
        assert!(
            screen.contains("2 of 3 controllers are left")
                && screen.contains("replace the machine"),
            "{screen}"
        );
        assert!(
            !screen.contains("declare-dead") && !screen.contains("have not joined"),
            "{screen}"
        );
    }
    assert_eq!((world.screen().actions, world.state.failed_hosts(&cluster()).count()), (vec![], 0));
}

#[test]
fn a_machine_with_two_clusters_has_the_same_ways() {
    let [alone, shared] = [false, true].map(|has_neighbour| {
        let mut world = World::started(3, CANARY);
        if has_neighbour {
            world.add_neighbour();
        }
        world.model.node_mut("node2").fails_in = vec![version(NEW)];
        world.until_halted();
        world.steps(20);
        [WayKind::Fix, WayKind::Rollback, WayKind::Restart].map(|kind| way(&world, kind).unwrap())
    });
    assert!(alone.iter().all(|way| way.blockers.is_empty()), "{alone:?}");
    assert_eq!(shared, alone);
}

#[test]
fn hosts_that_an_earlier_rollout_has_upgraded_count_as_done() {
    let request = PlanRequest { pause_after: PauseAfter::First, ..request(CANARY) };
    let mut world = started(&request, |_| FAST);
    world.until_state(RolloutState::Paused);
    world.abort();

    assert!(world.start_next(&request).ready);
    world.until_state(RolloutState::Paused);
    let screen = format!("{:?}", world.screen());
    assert!(screen.contains("2 of 3 hosts done"), "{screen}");
}
