//! Drawn nights: an activity, its course, and up to two faults, at any time and on any node.
//! A fault stays, ends, or comes and goes.
//!
//! The oracle knows the faults, and uses none of the product's tables. `GRAYFIN_SEED=N` plays one
//! night, and prints it.

mod excuses;
mod intermittent;
mod night;
mod oracle;
mod site;

use std::{collections::BTreeMap, ops::Range, time::SystemTime};

use self::{
    night::{Activity, Course, Fault, FaultKind, Night},
    oracle::{Finding, Violation},
    site::DrawnSite,
};

fn play_all(seeds: Range<u64>) {
    let only_seed = std::env::var("GRAYFIN_SEED").ok().map(|it| it.parse().unwrap());
    let mut violations: BTreeMap<Finding, Vec<(u64, String)>> = BTreeMap::new();
    for seed in only_seed.map_or(seeds, |seed| seed..seed + 1) {
        let result = DrawnSite::new(Night::draw(seed), only_seed.is_some()).play();
        if let Err(Violation { finding, evidence }) = result {
            violations.entry(finding).or_default().push((seed, evidence));
        }
    }

    let mut report = Vec::new();
    for (finding, nights) in &violations {
        let seeds = Vec::from_iter(nights.iter().map(|(seed, _)| seed));
        report.push(format!("{finding:?}, {} nights: {seeds:?}\n  {}", seeds.len(), nights[0].1));
    }
    assert!(report.is_empty(), "{}", report.join("\n"));
}

#[test]
fn half_of_the_drawn_nights_keep_both_rules() {
    play_all(0..250);
}

/// Two tests use two processors.
#[test]
fn the_other_half_of_the_drawn_nights_keeps_both_rules() {
    play_all(250..500);
}

#[test]
#[ignore = "is never the same twice: `cargo lab suite --part fresh`"]
fn new_nights_keep_both_rules() {
    let first = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() * 1_000;
    play_all(first..first + 1_000);
}

/// Nights that have misled an operator, and that a draw seldom hits. The order of hosts is db2,
/// db3, db1, and db2 soaks from about second 110.
#[test]
fn the_named_nights_keep_both_rules() {
    use FaultKind::{DoesNotStart, FailsQueries, Hangs, RefusesWrites};
    let fault = Fault::steady;
    let pause = Course::Paused { at_s: 100, for_s: 900 };
    let nights = [
        (Activity::Upgrade, Course::Running, vec![fault(Hangs, "node2", 120)]),
        (
            Activity::Upgrade,
            Course::Running,
            vec![fault(DoesNotStart, "node3", 0), fault(FailsQueries, "node2", 260)],
        ),
        (
            Activity::Upgrade,
            pause,
            vec![fault(RefusesWrites, "node1", 200), fault(RefusesWrites, "node3", 200)],
        ),
        (Activity::Upgrade, Course::Halted { at_s: 120 }, vec![fault(RefusesWrites, "node2", 260)]),
        (Activity::WaveSoak, Course::Running, vec![fault(FailsQueries, "node1", 0)]),
        (
            Activity::Turn,
            Course::Running,
            vec![fault(FailsQueries, "node1", 0), fault(FailsQueries, "node3", 0)],
        ),
    ];

    for (activity, course, faults) in nights {
        let night = Night { course, faults, ..Night::calm(activity) };
        DrawnSite::new(night, false).play().unwrap();
    }
}

#[test]
fn no_soak_ends_between_two_failed_probes() {
    let upgraded_node = [22, 227, 246, 260].map(|it| 1_799_546_471_000 + it);
    let old_node = [1_799_547_642_526];
    for seed in upgraded_node.into_iter().chain(old_node) {
        DrawnSite::new(Night::draw(seed), false).play().unwrap();
    }
}

#[test]
fn an_election_in_a_halt_does_not_calm_the_screen_while_an_old_node_fails() {
    let faults = vec![Fault::steady(FaultKind::FailsQueries, "compute3", 30)];
    let calm = Night::calm(Activity::Repair);
    let night = Night { faults, soak_s: 10, recovery_s: 45, election_at_s: Some(119), ..calm };
    DrawnSite::new(night, false).play().unwrap();
}
