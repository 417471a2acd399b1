//! Nights that a draw seldom hits. They are scripts, because a seed changes its meaning with the
//! draw. The order of hosts is db2, db3, db1, and db2 soaks from about second 110.

use super::{
    night::{
        Activity::{Repair, Restart, Rollback, Turn, Upgrade, WaveSoak},
        Course::{Aborted, Halted, Paused},
        Fault,
        FaultKind::{
            self, DoesNotStart, Exits, FailsQueries, Hangs, RefusesWrites, SlowQueries, SlowWrites,
        },
        Night,
        Rhythm::{self, HalfOfCalls, OnAndOff, Once, Steady},
    },
    play_all,
};

const IRREGULAR: Rhythm = HalfOfCalls { pattern: 0b1001_0110 };

fn with_faults(night: Night, faults: &[(FaultKind, &'static str, u64, Rhythm)]) -> Night {
    let faults =
        faults.iter().map(|&(kind, node, at_s, rhythm)| Fault { kind, node, at_s, rhythm });
    Night { faults: faults.collect(), ..night }
}

fn short_soak() -> Night {
    Night { soak_s: 10, ..Night::calm(Upgrade) }
}

fn play(nights: impl IntoIterator<Item = Night>) {
    play_all(nights.into_iter().enumerate(), false);
}

/// The mutations of the alarms are judged here.
#[test]
fn a_failing_upgraded_node_holds_the_soak_and_wakes_somebody() {
    let nights = [Hangs, FailsQueries, RefusesWrites]
        .map(|kind| with_faults(Night::calm(Upgrade), &[(kind, "node2", 120, Steady)]));
    let coverage = play_all(nights.into_iter().enumerate(), false);
    assert!(coverage.iter().all(|it| it.is_judged), "{coverage:?}");
}

#[test]
fn no_halt_pause_wave_or_turn_hides_a_failing_node() {
    let long_pause = Paused { at_s: 100, for_s: 900 };
    play([
        with_faults(
            Night::calm(Upgrade),
            &[(DoesNotStart, "node3", 0, Steady), (FailsQueries, "node2", 260, Steady)],
        ),
        with_faults(
            Night { course: long_pause, ..Night::calm(Upgrade) },
            &[(RefusesWrites, "node1", 200, Steady), (RefusesWrites, "node3", 200, Steady)],
        ),
        with_faults(
            Night { course: Halted { at_s: 120 }, ..Night::calm(Upgrade) },
            &[(RefusesWrites, "node2", 260, Steady)],
        ),
        with_faults(Night::calm(WaveSoak), &[(FailsQueries, "node1", 0, Steady)]),
        with_faults(
            Night::calm(Turn),
            &[(FailsQueries, "node1", 0, Steady), (FailsQueries, "node3", 0, Steady)],
        ),
    ]);
}

#[test]
fn no_soak_ends_between_two_failed_probes() {
    let pause = |at_s, for_s| Paused { at_s, for_s };
    play([
        with_faults(
            Night { course: pause(127, 90), start_s: 20, election_at_s: Some(112), ..short_soak() },
            &[
                (FailsQueries, "node1", 277, IRREGULAR),
                (FailsQueries, "node3", 0, Once { for_s: 4 }),
            ],
        ),
        with_faults(
            Night { recovery_s: 45, failover_at_s: Some(327), ..short_soak() },
            &[
                (FailsQueries, "node1", 207, OnAndOff { on_s: 20, off_s: 20 }),
                (FailsQueries, "node3", 207, OnAndOff { on_s: 5, off_s: 5 }),
            ],
        ),
        with_faults(
            Night { course: Halted { at_s: 22 }, failover_at_s: Some(122), ..Night::calm(Repair) },
            &[
                (RefusesWrites, "node2", 148, Once { for_s: 15 }),
                (FailsQueries, "node2", 76, HalfOfCalls { pattern: 0b0101_0101 }),
            ],
        ),
        with_faults(
            Night {
                activity: Repair,
                course: pause(50, 900),
                recovery_s: 45,
                failover_at_s: Some(19),
                ..short_soak()
            },
            &[(FailsQueries, "node2", 55, IRREGULAR)],
        ),
        with_faults(
            Night { course: pause(254, 90), ..short_soak() },
            &[
                (FailsQueries, "node3", 109, IRREGULAR),
                (Hangs, "compute3", 215, OnAndOff { on_s: 20, off_s: 6 }),
            ],
        ),
    ]);
}

#[test]
fn a_short_soak_does_not_fit_between_the_failures_of_a_node_that_fails_half_its_calls() {
    let rhythms = (0..8).map(|shift| HalfOfCalls { pattern: 0b0000_1111_u8.rotate_left(shift) });
    play(rhythms.flat_map(|rhythm| {
        ["node2", "node1"].map(|node| {
            with_faults(Night { start_s: 20, ..short_soak() }, &[(FailsQueries, node, 85, rhythm)])
        })
    }));
}

#[test]
fn neither_an_election_nor_a_recovery_hides_a_slow_node() {
    play([
        with_faults(
            Night {
                course: Halted { at_s: 243 },
                start_s: 20,
                election_at_s: Some(298),
                ..Night::calm(Upgrade)
            },
            &[
                (SlowQueries, "compute3", 169, Steady),
                (FailsQueries, "node2", 322, Once { for_s: 15 }),
            ],
        ),
        with_faults(short_soak(), &[(SlowWrites, "node3", 163, Steady)]),
        with_faults(
            Night { election_at_s: Some(195), ..Night::calm(Upgrade) },
            &[(SlowQueries, "compute3", 197, Steady)],
        ),
        with_faults(
            Night { activity: Restart, recovery_s: 45, election_at_s: Some(147), ..short_soak() },
            &[(SlowWrites, "node2", 91, Steady)],
        ),
    ]);
}

#[test]
fn a_node_that_has_hung_on_and_off_since_before_the_rollout_stays_urgent_between_its_hangs() {
    let course = Paused { at_s: 82, for_s: 90 };
    play([with_faults(
        Night { course, start_s: 20, failover_at_s: Some(281), ..short_soak() },
        &[
            (Hangs, "compute3", 8, OnAndOff { on_s: 5, off_s: 5 }),
            (SlowWrites, "node2", 187, Steady),
        ],
    )]);
}

#[test]
fn an_election_between_two_stops_of_a_host_undoes_nothing() {
    let night =
        Night { recovery_s: 45, failover_at_s: Some(8), load_at_s: Some(55), ..short_soak() };
    play((163..170).map(|at_s| Night { election_at_s: Some(at_s), ..night.clone() }));
}

#[test]
fn a_new_leader_does_not_make_the_canary_forget_that_writes_fail_on_and_off() {
    play([with_faults(
        Night { course: Halted { at_s: 102 }, election_at_s: Some(247), ..Night::calm(Restart) },
        &[
            (RefusesWrites, "node3", 34, HalfOfCalls { pattern: 0b0000_1111 }),
            (SlowWrites, "node2", 173, Once { for_s: 40 }),
        ],
    )]);
}

#[test]
fn a_failover_in_an_election_makes_nobody_forget_a_failing_node() {
    let course = Paused { at_s: 122, for_s: 90 };
    play([with_faults(
        Night { course, election_at_s: Some(131), failover_at_s: Some(145), ..Night::calm(Repair) },
        &[
            (RefusesWrites, "node2", 88, Once { for_s: 4 }),
            (RefusesWrites, "node1", 88, HalfOfCalls { pattern: 0b0011_0011 }),
        ],
    )]);
}

#[test]
fn a_turn_that_ends_between_two_failed_probes_does_not_end_the_watch() {
    let turn = |start_s, at_s| Night {
        activity: Turn,
        start_s,
        election_at_s: Some(at_s),
        ..short_soak()
    };
    play([
        with_faults(
            turn(100, 29),
            &[(FailsQueries, "node3", 142, HalfOfCalls { pattern: 0b0000_1111 })],
        ),
        with_faults(
            turn(20, 70),
            &[(FailsQueries, "compute3", 76, HalfOfCalls { pattern: 0b0101_0101 })],
        ),
    ]);
}

#[test]
fn a_pause_of_writes_does_not_hide_that_queries_are_not_checked() {
    let night = Night { has_canary: false, start_s: 20, recovery_s: 45, ..Night::calm(Rollback) };
    play([with_faults(
        Night { course: Paused { at_s: 15, for_s: 900 }, election_at_s: Some(41), ..night },
        &[(FailsQueries, "compute3", 12, Steady)],
    )]);
}

#[test]
fn a_fault_that_comes_and_goes_stays_urgent_when_its_probes_move_or_do_not_run() {
    let every = |on_s| OnAndOff { on_s, off_s: on_s };
    let calm = || Night::calm(Upgrade);
    play([
        with_faults(
            Night {
                activity: Restart,
                course: Halted { at_s: 128 },
                recovery_s: 45,
                ..short_soak()
            },
            &[(Hangs, "node1", 17, every(20))],
        ),
        with_faults(
            Night { recovery_s: 45, election_at_s: Some(303), ..calm() },
            &[(RefusesWrites, "node1", 93, every(10)), (DoesNotStart, "agent2", 259, Steady)],
        ),
        with_faults(
            Night { course: Aborted { at_s: 196 }, has_canary: false, start_s: 20, ..calm() },
            &[(Hangs, "node3", 122, every(10))],
        ),
        with_faults(
            Night { election_at_s: Some(202), ..short_soak() },
            &[(FailsQueries, "node1", 144, every(28))],
        ),
        with_faults(
            Night {
                course: Aborted { at_s: 213 },
                start_s: 100,
                failover_at_s: Some(209),
                ..calm()
            },
            &[(Hangs, "node1", 92, every(5))],
        ),
    ]);
}

#[test]
fn a_fault_that_returns_after_a_calm_notification_wakes_again() {
    let night = Night { activity: Restart, start_s: 20, recovery_s: 45, ..short_soak() };
    play([with_faults(
        Night { election_at_s: Some(249), ..night },
        &[
            (FailsQueries, "node1", 161, OnAndOff { on_s: 5, off_s: 5 }),
            (Exits, "compute3", 250, Steady),
        ],
    )]);
}

#[test]
fn one_failed_query_of_an_old_node_holds_the_next_host() {
    let four_and_four = HalfOfCalls { pattern: 0b0000_1111 };
    play([
        with_faults(
            Night { recovery_s: 45, election_at_s: Some(157), ..short_soak() },
            &[(FailsQueries, "node1", 130, four_and_four)],
        ),
        with_faults(
            Night { election_at_s: Some(65), ..short_soak() },
            &[(FailsQueries, "compute3", 119, four_and_four)],
        ),
    ]);
}

#[test]
fn a_brief_fault_just_after_an_election_halts_nothing() {
    play((125..130).map(|at_s| {
        let fault = (FailsQueries, "node2", at_s + 16, Once { for_s: 15 });
        with_faults(Night { election_at_s: Some(at_s), ..short_soak() }, &[fault])
    }));
}

#[test]
fn an_election_in_a_halt_does_not_calm_the_screen_while_an_old_node_fails() {
    play([with_faults(
        Night { activity: Repair, recovery_s: 45, election_at_s: Some(119), ..short_soak() },
        &[(FailsQueries, "compute3", 30, Steady)],
    )]);
}
