//! Deadlines of waits, and the ways out of a recovery that makes no progress.

use grayfin_coordinator_core::{
    Cmd, decide,
    gates::GateInput,
    state::commands::{ControlAction, NotificationAction},
    status_view::lists::explain_with_status,
};
use grayfin_language::Language;
use grayfin_types::{
    Code, Remedy,
    plan::PlanRequest,
    reason::Reason,
    rollout::{HostPhase, RolloutState},
    ways_out::WayKind,
};

use super::site::{HealthSite, Loss, Situation};
use crate::{
    new_version::serving::CANARY,
    repairs::{
        failures::{FIX, records},
        ways_out::way,
    },
    scheduling::fleets::{apart, wish},
    support::{
        model::{NEW, alias, host, version},
        typing::type_command,
        world::{World, request},
    },
};

/// Lets the rollout wait for these codes in turn, each for a minute. Returns the minute of its notification.
fn minute_of_notice(world: &mut World, codes: &[Code]) -> Option<usize> {
    let remedy = Remedy::automatic("it ends automatically");
    let waits = codes.iter().map(|code| Reason::new(*code, "db2", "so it is", remedy.clone()));
    wait_until_notified(world, &Vec::from_iter(waits))
}

fn wait_until_notified(world: &mut World, waits: &[Reason]) -> Option<usize> {
    (1..=90).zip(waits.iter().cycle()).find_map(|(minute, wait)| {
        let reasons = vec![wait.clone()];
        world.apply(Cmd::Waiting { rollout: world.id.clone(), reasons });
        world.now_ms += 60_000;
        world.view.tick(&world.state, world.now_ms);

        let commands = decide(&world.state, &world.view, world.now_ms).commands.into_iter();
        for command in commands.filter(|it| matches!(it, Cmd::Notification(NotificationAction::Clocks { rollout, .. }) if rollout.as_str() == "r1")) {
            world.apply(command);
        }
        (!world.state.notifications.pending.is_empty()).then_some(minute)
    })
}

#[test]
fn every_code_has_a_deadline_but_a_time_that_is_announced() {
    let mut world = HealthSite::new(Situation::NotBefore).world;
    let before = (world.state.clone(), world.view.clone(), world.now_ms);
    for code in Code::ALL {
        (world.state, world.view, world.now_ms) = before.clone();
        assert_eq!(
            minute_of_notice(&mut world, &[*code]).is_none(),
            *code == Code::WindowClosed,
            "{code}"
        );
        assert!(
            world
                .state
                .notifications
                .pending
                .iter()
                .all(|it| *code == Code::WrongState || !it.remedy.contains("automatically"))
        );
    }

    (world.state, world.view, world.now_ms) = before;
    world.view.fleet.wall_ms = u64::MAX;
    assert_eq!(minute_of_notice(&mut world, &[Code::WindowClosed]), Some(15));
}

#[test]
fn an_overdue_wait_keeps_its_advice_and_loses_its_promise() {
    let mut world = HealthSite::new(Situation::NotBefore).world;
    let wait = GateInput::unknown_host_fact(&host(2), "its version", "no answer");
    assert!(wait.remedy.contains("automatically"));
    wait_until_notified(&mut world, &[wait]).unwrap();

    let explanation =
        explain_with_status(&world.state, &world.view, &world.id, world.now_ms, 0).unwrap();
    for remedy in [
        world.screen().waits[0].remedy.as_str(),
        explanation.waiting[0].remedy.as_str(),
        world.state.notifications.pending[0].remedy.as_str(),
    ] {
        assert!(remedy.starts_with("if this stays, "), "{remedy}");
        let chinese = Language::Chinese.translate(remedy);
        assert!(chinese.contains("一直如此，请") && !chinese.contains("自动"), "{chinese}");
    }
}

#[test]
fn a_changed_reason_does_not_restart_the_clock() {
    for (codes, minute) in [
        ([Code::AgentMissing, Code::ClockSkew], 15),
        ([Code::ChunksRecovering, Code::RecoveryRunning], 62),
        ([Code::FactStale, Code::WindowClosed], 29),
    ] {
        let mut world = HealthSite::new(Situation::NotBefore).world;
        // Before the announced time, a fault is notified sooner.
        world.view.fleet.wall_ms = u64::MAX;
        assert_eq!(minute_of_notice(&mut world, &codes), Some(minute), "{codes:?}");
    }
}

#[test]
fn a_wait_for_a_partner_is_overdue_only_when_that_stands() {
    for (state, minute) in [(RolloutState::Running, None), (RolloutState::Halted, Some(15))] {
        let mut world = HealthSite::new(Situation::NotBefore).world;
        let mut partner = world.state.rollouts[&world.id].clone();
        let pair = apart(partner.cluster.clone(), "far".parse().unwrap());
        partner.id = "r0".parse().unwrap();
        partner.cluster = "far".parse().unwrap();
        partner.state = state;
        partner.halt.reason = (state == RolloutState::Halted).then(|| partner.waiting[0].clone());
        wish(&mut world, pair);
        world.state.rollouts.insert(partner.id.clone(), partner);
        assert_eq!(minute_of_notice(&mut world, &[Code::PartnerBusy]), minute);
    }
}

#[test]
fn a_deadline_outlasts_leaders_ends_no_lock_and_is_forgotten_with_its_cause() {
    let mut site = HealthSite::new(Situation::Soak);
    site.lose(Loss::OneAgent, &host(3));
    for _ in 0..4 {
        site.world.restart_coordinator();
        site.wait_minutes(5);
    }
    site.check_needs_person().unwrap();
    assert_eq!((site.overdue_notifications(), site.world.held()), (1, Some(host(2))));
    assert_eq!(site.world.status().ways_out.unwrap().recommended, None);

    site.mend();
    site.wait(30);
    assert_eq!(site.world.status().ways_out, None);
    site.world.finish(RolloutState::Succeeded);
}

#[test]
fn an_overdue_wait_that_returns_is_overdue_at_once_and_not_notified_again() {
    let mut site = HealthSite::new(Situation::BetweenWindows);
    for minutes in [16, 1] {
        site.lose(Loss::OneAgent, &host(3));
        site.wait_minutes(minutes);
        site.check_needs_person().unwrap();
        site.mend();
        site.wait(60);
        assert!(site.check_needs_person().is_err());
    }
    assert_eq!(site.overdue_notifications(), 1);
}

#[test]
fn a_soak_that_is_longer_than_every_limit_is_not_overdue() {
    let mut world = World::new(3);
    world.policy.soak_ms = 20_000;
    world.policy.recover_timeout_ms = 5_000;
    world.view.limits.wait_ms = 5_000;
    assert!(world.start(&request(CANARY)).ready);
    world.finish(RolloutState::Succeeded);
    assert_eq!(world.state.notifications.pending.len(), 1);
}

fn halted_by_recovery(number: usize) -> HealthSite {
    let mut site = HealthSite::new(Situation::Soak);
    site.world.until_phase(number, HostPhase::Recovering);
    site.lose(Loss::StuckRecovery, &host(number));
    site.wait_minutes(63);
    assert_eq!(site.world.rollout_state(), Some(RolloutState::Halted));
    site
}

fn take(site: &mut HealthSite, kind: WayKind) {
    let way = way(&site.world, kind).unwrap();
    assert_eq!(way.blockers, []);
    for command in &way.commands {
        assert_eq!(type_command(&mut site.world, command, FIX), []);
        site.world
            .until("it has ended", |it| it.rollout_state().is_some_and(RolloutState::is_final));
    }
    site.wait(10);
}

#[test]
fn a_stuck_recovery_refuses_the_ways_that_would_wait_and_prints_a_restart() {
    for number in [2, 1] {
        let mut site = halted_by_recovery(number);
        // The first restart does not help.
        for _ in 0..2 {
            let ways = site.world.status().ways_out.unwrap();
            assert!(
                ways.recommended.is_none() && ways.urgency.contains("stop nothing else"),
                "{ways:?}"
            );
            for kind in [WayKind::Fix, WayKind::Rollback] {
                assert_eq!(ways.way(kind).unwrap().blockers[0].code, Code::ChunksRecovering);
            }
            assert_eq!(ways.way(WayKind::Restart).unwrap().risks.len(), 2);

            take(&mut site, WayKind::Restart);
            assert_eq!(
                (site.world.granted(), records(&site.world).0),
                (vec![host(number)], vec![host(number)])
            );
        }

        site.mend();
        site.wait(10);
        take(&mut site, WayKind::Finish);
        let plan = &site.world.state.rollouts[&site.world.id].plan;
        assert!(plan.overrides.iter().all(|it| it.gate.as_str() == "failed-version"), "{plan:?}");
        assert_eq!(records(&site.world), (Vec::new(), false));
        assert!(site.world.model.nodes.iter().all(|it| it.answers && it.version == version(NEW)));
    }
}

#[test]
fn the_restart_for_a_stuck_recovery_never_stops_the_last_current_replica() {
    let mut site = halted_by_recovery(2);
    site.world.model.chunks[0].current_on = vec![alias("node2")];
    site.wait(10);
    assert_eq!(way(&site.world, WayKind::Restart).unwrap().blockers[0].code, Code::ReplicaAtRisk);
}

#[test]
fn a_repair_that_is_started_by_hand_inherits_the_time_of_the_recovery() {
    let mut site = halted_by_recovery(2);
    site.control(ControlAction::Abort);
    site.wait(20);
    let restart =
        PlanRequest { restart: Some(vec![host(2)]), target: String::new(), ..request(CANARY) };
    assert!(site.world.start_next(&restart).ready);
    site.wait(60);

    site.check_needs_person().unwrap();
    assert_eq!(site.overdue_notifications(), 1);
    take(&mut site, WayKind::Restart);
}
