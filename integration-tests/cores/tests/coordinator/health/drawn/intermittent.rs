//! Faults that come and go, and slow nodes, at the shipped times. The host db2 is the first, and
//! soaks from about second 110.

use grayfin_coordinator_core::gates::new_version::latency::{Speed, judge};
use grayfin_types::{
    Code,
    notifications::NotificationKind,
    rollout::{HostPhase, RolloutState},
};

use super::{
    night::{Activity, Fault, FaultKind, Night, Rhythm},
    site::DrawnSite,
};
use crate::{
    repairs::failures::records,
    support::model::{cluster, host},
};

const HALF: Rhythm = Rhythm::HalfOfCalls { pattern: 0b0101_0101 };

fn upgrade_with(faults: &[(FaultKind, &'static str, u64, Rhythm)]) -> Night {
    let faults =
        faults.iter().map(|&(kind, node, at_s, rhythm)| Fault { kind, node, at_s, rhythm });
    Night { faults: faults.collect(), ..Night::calm(Activity::Upgrade) }
}

fn alarm_count(site: &DrawnSite) -> usize {
    let pending = &site.world.state.notifications.pending;
    pending.iter().filter(|it| it.text.contains("needs you now")).count()
}

#[test]
fn a_new_node_that_half_works_or_is_slow_wakes_once_and_its_recovery_is_told() {
    for (kind, rhythm, words) in [
        (FaultKind::FailsQueries, HALF, "queries through `node2` fail on and off"),
        (FaultKind::RefusesWrites, HALF, "writes through `node2` fail on and off"),
        (FaultKind::Hangs, Rhythm::OnAndOff { on_s: 20, off_s: 6 }, "`node2`"),
        (FaultKind::SlowQueries, Rhythm::Steady, "`node2` is much slower"),
        (FaultKind::SlowWrites, Rhythm::Steady, "`node2` is much slower"),
    ] {
        let mut site = DrawnSite::new(upgrade_with(&[(kind, "node2", 100, rhythm)]), false);
        site.wait(400);
        let impact = site.world.impact();
        assert!(impact.urgent && impact.serves.contains(words), "{kind:?}: {impact:?}");
        assert_eq!(site.world.granted(), [host(2)], "{kind:?}");

        site.night.faults[0].rhythm = Rhythm::Once { for_s: 0 };
        site.wait(200);
        assert_eq!(alarm_count(&site), 1, "{kind:?}");
        let pending = &site.world.state.notifications.pending;
        assert!(pending.iter().any(|it| it.event == NotificationKind::Resolved), "{kind:?}");
        assert!(!site.world.state.alarms.contains_key(&cluster()), "{kind:?}");
    }
}

#[test]
fn brief_faults_of_two_nodes_do_not_add_up() {
    for kind in [FaultKind::Hangs, FaultKind::FailsQueries, FaultKind::RefusesWrites] {
        let brief = Rhythm::Once { for_s: 15 };
        let faults =
            [(kind, "node2", 120, brief), (kind, "node1", 134, brief), (kind, "node3", 148, brief)];
        let mut site = DrawnSite::new(upgrade_with(&faults), false);
        site.wait(700);
        assert_eq!(alarm_count(&site), 0, "{kind:?}");
        assert_eq!(site.world.rollout_state(), Some(RolloutState::Succeeded), "{kind:?}");
    }
}

#[test]
fn two_elections_are_no_nodes_fault() {
    let mut site = DrawnSite::new(upgrade_with(&[]), false);
    for at_s in [120, 145] {
        site.night.election_at_s = Some(at_s);
        site.wait(at_s + 20 - site.elapsed_s);
    }
    site.wait(20);
    assert!(!site.world.impact().urgent, "{:?}", site.world.impact());
    site.wait(500);
    assert_eq!(
        (alarm_count(&site), site.world.rollout_state()),
        (0, Some(RolloutState::Succeeded))
    );
}

fn has_waited_for(site: &mut DrawnSite, seconds: u64, code: Code) -> bool {
    (0..seconds).fold(false, |has_waited, _| {
        site.wait(1);
        let waiting = &site.world.state.rollouts[&site.world.id].waiting;
        has_waited || waiting.iter().any(|why| why.code == code)
    })
}

#[test]
fn slow_writes_blame_no_node_if_an_old_one_shares_them() {
    let slow = |node| (FaultKind::SlowWrites, node, 100, Rhythm::Steady);
    let night = upgrade_with(&[slow("node2"), slow("node1")]);
    let mut site = DrawnSite::new(night, false);
    assert!(!has_waited_for(&mut site, 700, Code::NodeSlow));
    assert_eq!(
        (alarm_count(&site), site.world.rollout_state()),
        (0, Some(RolloutState::Succeeded))
    );
}

#[test]
fn slow_writes_in_a_recovery_blame_no_node() {
    let slow = (FaultKind::SlowWrites, "node2", 60, Rhythm::Steady);
    let mut site = DrawnSite::new(Night { recovery_s: 300, ..upgrade_with(&[slow]) }, false);
    site.wait(150);
    while site.world.model.recovery_tasks > 0 {
        assert!(!has_waited_for(&mut site, 1, Code::NodeSlow), "at {} s", site.elapsed_s);
    }
    site.night.faults.clear();
    assert!(!has_waited_for(&mut site, 100, Code::NodeSlow));
    assert_eq!((alarm_count(&site), records(&site.world)), (0, (vec![], false)));
}

#[test]
fn a_node_that_hangs_and_then_exits_gets_no_second_grace() {
    let steady = Rhythm::Steady;
    let faults =
        [(FaultKind::Hangs, "node1", 120, steady), (FaultKind::Exits, "node1", 145, steady)];
    let mut site = DrawnSite::new(upgrade_with(&faults), false);
    site.wait(158);
    assert_eq!(alarm_count(&site), 1);
}

#[test]
fn an_old_node_that_begins_to_refuse_writes_raises_its_alarm_before_the_probes_rest() {
    let mut site = DrawnSite::new(upgrade_with(&[]), false);
    while site.world.phase(2) != HostPhase::Recovering {
        site.wait(1);
    }
    site.wait(58);
    site.night.faults.push(Fault::steady(FaultKind::RefusesWrites, "node1", site.elapsed_s));
    while site.world.granted().len() < 2 {
        site.wait(1);
    }
    assert_eq!(alarm_count(&site), 1);
}

#[test]
fn queries_that_are_a_little_slow_do_not_hide_slow_writes() {
    let slow = (FaultKind::SlowWrites, "node2", 100, Rhythm::Steady);
    let mut site = DrawnSite::new(upgrade_with(&[slow]), false);
    site.wait(200);
    let mut probes = site.world.state.rollouts[&site.world.id].probes_after.clone().unwrap();
    for results in probes.upgraded.values_mut() {
        (results.latency.query_us, results.lower_quartile.query_us) = (100_000, 100_000);
    }
    let speeds = judge(&site.world.state.rollouts[&site.world.id].probes_before, &probes, 5);
    assert!(
        matches!(Vec::from_iter(speeds.values())[..], [Speed::Slow { now_us: 4_000_000, .. }]),
        "{speeds:?}"
    );
}
