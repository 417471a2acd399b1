//! What the rules leave open: who is not woken, what ends an alarm, and what is blamed.

use grayfin_coordinator_core::{fleet, state::commands::ControlAction};
use grayfin_types::{
    Code, health::HealthLevel, notifications::NotificationKind, rollout::RolloutState,
};

use super::{
    night::{Activity, Course, Fault, FaultKind, Night},
    site::DrawnSite,
};
use crate::{
    repairs::failures::records,
    support::{
        model::{alias, cluster, host},
        world::World,
    },
};

const LONG_PAUSE: Course = Course::Paused { at_s: 100, for_s: 900 };

fn site_with(night: Night, faults: &[(FaultKind, &'static str, u64)]) -> DrawnSite {
    let faults = faults.iter().map(|&(kind, node, at_s)| Fault::steady(kind, node, at_s)).collect();
    DrawnSite::new(Night { faults, ..night }, false)
}

fn paused() -> Night {
    Night { course: LONG_PAUSE, ..Night::calm(Activity::Upgrade) }
}

fn alarm_codes(site: &DrawnSite) -> Vec<Code> {
    site.world.state.alarm_reasons(&cluster()).iter().map(|it| it.code).collect()
}

#[test]
fn a_node_that_failed_before_the_rollout_is_named_and_wakes_nobody() {
    for kind in [FaultKind::FailsQueries, FaultKind::RefusesWrites] {
        let mut site = site_with(paused(), &[(kind, "node1", 0)]);
        site.wait(400);

        let impact = site.world.impact();
        assert!(impact.serves.contains("Known already") && impact.serves.contains("`node1`"));
        assert_eq!((impact.urgent, impact.health), (false, Some(HealthLevel::Degraded)));
        assert_eq!(alarm_codes(&site), []);
    }
}

#[test]
fn a_node_that_has_recovered_since_the_first_host_is_no_longer_excused() {
    for kind in [FaultKind::FailsQueries, FaultKind::RefusesWrites] {
        let mut site = site_with(Night::calm(Activity::Upgrade), &[(kind, "node1", 0)]);
        while site.world.held().is_none() {
            site.wait(1);
        }
        let fault = site.night.faults.pop().unwrap();
        while site.world.held() != Some(host(3)) {
            site.wait(1);
        }

        site.world.control(ControlAction::Pause);
        site.night.faults.push(fault);
        site.wait(200);
        assert_eq!(alarm_codes(&site), [Code::ClientsAffected], "{kind:?}");
    }
}

#[test]
fn an_old_node_that_fails_in_a_pause_wakes_once_and_its_recovery_is_told() {
    for kind in [FaultKind::FailsQueries, FaultKind::RefusesWrites, FaultKind::Hangs] {
        let mut site = site_with(paused(), &[(kind, "node1", 250)]);
        site.wait(400);
        assert_eq!(alarm_codes(&site), [Code::ClientsAffected], "{kind:?}");
        assert_eq!(records(&site.world), (vec![], false));

        site.night.faults.clear();
        let node = site.world.model.node_mut("node1");
        (node.answers, node.hangs) = (true, false);
        site.wait(100);

        let pending = &site.world.state.notifications.pending;
        let alarms = pending.iter().filter(|it| it.text.contains("needs you now"));
        assert_eq!(alarms.count(), 1, "{kind:?}: {pending:?}");
        assert_eq!(pending.back().unwrap().event, NotificationKind::Resolved);
        assert!(!site.world.impact().urgent);
    }
}

#[test]
fn refused_writes_are_not_forgotten_when_the_canary_ends() {
    let mut site = site_with(paused(), &[(FaultKind::RefusesWrites, "node1", 250)]);
    site.wait(400);
    site.world.control(ControlAction::Abort);
    site.wait(30);
    site.world.restart_coordinator();
    site.wait(300);

    let impact = site.world.impact();
    assert!(impact.urgent && impact.serves.contains("writes through `node1` fail"), "{impact:?}");
    assert_eq!(alarm_codes(&site), [Code::ClientsAffected]);

    site.world.control(ControlAction::MuteHost { host: host(1), cluster: None });
    site.wait(100);
    assert_eq!((alarm_codes(&site), site.world.impact().urgent), (vec![], false));
}

#[test]
fn a_failure_stands_across_its_nodes_restart_until_a_probe_passes() {
    for kind in [FaultKind::FailsQueries, FaultKind::RefusesWrites] {
        let night = Night { start_s: 20, ..Night::calm(Activity::Upgrade) };
        let mut site = site_with(night, &[(kind, "node1", 0)]);
        while site.world.held() != Some(host(1)) {
            site.wait(1);
        }

        for second in 0..120 {
            site.wait(1);
            let impact = site.world.impact();
            assert_ne!(
                impact.health,
                Some(HealthLevel::Serves),
                "{kind:?}, {second} s: {impact:?}"
            );
        }
    }
}

#[test]
fn a_failure_that_an_election_may_explain_is_named_as_not_checked() {
    let night = Night {
        start_s: 100,
        election_at_s: Some(129),
        failover_at_s: Some(122),
        ..Night::calm(Activity::Repair)
    };
    site_with(night, &[(FaultKind::RefusesWrites, "node2", 0)]).play().unwrap();
}

#[test]
fn both_known_failures_of_a_node_are_named() {
    let faults = [(FaultKind::FailsQueries, "node1", 0), (FaultKind::RefusesWrites, "node1", 250)];
    let mut site = site_with(paused(), &faults);
    site.wait(400);

    let impact = site.world.impact();
    assert!(impact.serves.contains("queries and writes through `node1` fail"), "{impact:?}");
}

#[test]
fn an_exit_on_a_full_volume_holds_a_waves_soak_and_blames_no_version() {
    let mut site = site_with(Night::calm(Activity::WaveSoak), &[(FaultKind::Exits, "node2", 100)]);
    site.wait(95);
    site.world.model.is_disk_full = true;
    site.wait(100);
    // Somebody makes room, and has not started the node yet.
    site.world.model.is_disk_full = false;
    site.wait(400);

    let World { state, view, now_ms, .. } = &site.world;
    let fleet_rollout = state.fleet.active().unwrap();
    assert_eq!(fleet_rollout.version_failure, None);
    let status = fleet::fleet_rollout_status(state, view, fleet_rollout, *now_ms);
    assert!(status.text.contains("does not run, and a volume of its host was full"), "{status:?}");
    assert!(!site.has_next_wave_begun());

    site.world.model.set_up(&alias("node2"), true, site.world.now_ms);
    site.wait(60);
    assert!(site.has_next_wave_begun());
}

#[test]
fn an_exit_on_a_full_volume_blames_no_version() {
    for is_disk_full in [false, true] {
        let mut site = site_with(paused(), &[(FaultKind::Exits, "node2", 250)]);
        site.wait(245);
        site.world.model.is_disk_full = is_disk_full;
        site.wait(60);

        let halt = site.world.until_halted();
        assert_eq!(halt.evidence.contains("is full"), is_disk_full, "{halt:?}");
        site.world.abort();
        assert_eq!(records(&site.world), (vec![host(2)], !is_disk_full));
    }
}

#[test]
fn without_a_canary_a_turn_goes_on_and_says_what_is_not_checked() {
    let night = Night { has_canary: false, ..Night::calm(Activity::Turn) };
    let mut site = site_with(night, &[(FaultKind::FailsQueries, "node1", 0)]);
    site.wait(15);
    let impact = site.world.impact();
    assert!(impact.serves.contains("Queries are not checked"), "{impact:?}");

    site.wait(300);
    assert_eq!(site.world.rollout_state(), Some(RolloutState::Succeeded));
}

#[test]
fn a_waves_soak_names_the_node_that_holds_it_or_says_that_nothing_is_queried() {
    for (has_canary, expected) in
        [(true, "queries through `node1` fail"), (false, "queries are not checked")]
    {
        let night = Night { has_canary, ..Night::calm(Activity::WaveSoak) };
        let mut site = site_with(night, &[(FaultKind::FailsQueries, "node1", 100)]);
        site.wait(330);

        let World { state, view, now_ms, .. } = &site.world;
        let status =
            fleet::fleet_rollout_status(state, view, state.fleet.active().unwrap(), *now_ms);
        let text = serde_json::to_string(&status).unwrap();
        assert!(text.contains(expected), "{text}");
        site.wait(200);
        assert_eq!(site.has_next_wave_begun(), !has_canary);
    }
}
