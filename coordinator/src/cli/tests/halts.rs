//! The screen of a halt fits a small terminal, whatever has failed.

use grayfin_language::Language;
use grayfin_types::{
    Code,
    rollout::RolloutStatus,
    ways_out::{Goal, Outcome, WayKind, WayOut, WaysOut, halt_remedy},
};
use unicode_width::UnicodeWidthStr;

use super::{assert_screen, changed, halted};
use crate::cli::status_view::{StatusLayout, draw_rollout};

const CHANGE: &str = " --change 'CHG-2026-004711: the quarterly patch of the trading database'";

fn way(kind: WayKind, title: &str, command: &str) -> WayOut {
    let commands = vec![format!("grayfin rollout {command}")];
    WayOut { commands, ..WayOut::new(kind, title.to_owned(), Vec::new()) }
}

/// So many nodes do not start, each with so many lines of its log.
fn failure(nodes: usize, log_lines: usize, options: &str) -> RolloutStatus {
    let start =
        |kind, title, command| way(kind, title, &format!("{command} --host db3{options} --watch"));
    let ways_out = WaysOut {
        cluster: "trade".parse().unwrap(),
        rollout: Some(halted().id),
        abort: Some("grayfin rollout abort 4f1c --leave-down --reason REASON".to_owned()),
        leaves_down: true,
        failed_hosts: vec!["db3".parse().unwrap()],
        failures: Vec::new(),
        serves: "The database serves.".to_owned(),
        urgent: false,
        urgency: "It can wait.".to_owned(),
        unavailable: [(Goal::Stop, "db3 has no undo, so it must come up first".to_owned())].into(),
        recommended: Some(Goal::OtherVersion),
        outcome: Outcome::Open,
        remaining_hosts: vec!["db1".parse().unwrap()],
        progress: "Not on 2.00.8.12: `db1`.".to_owned(),
        notes: Vec::new(),
        ways: vec![
            start(
                WayKind::Fix,
                "upgrade db3 to a version with the fix",
                "start trade --to VERSION",
            ),
            start(
                WayKind::Rollback,
                "roll db3 back to 2.00.8.10, at a risk to your data",
                "rollback trade",
            ),
            start(WayKind::Restart, "restart db3, if you have repaired it", "restart trade"),
            way(WayKind::Retry, "retry, only if the version is not at fault", "retry 4f1c"),
        ],
    };
    let status = changed(halted(), |now| {
        let log = "<ERROR> :Failed to replay the redo log of a chunk. ".repeat(log_lines);
        now.waits = vec![now.waits[0].clone(); nodes];
        for (number, wait) in (1..).zip(&mut now.waits) {
            wait.text = format!("db3: `node{number}` did not start: «{log}Exiting.»");
            wait.remedy = halt_remedy(&ways_out.cluster);
        }
    });
    RolloutStatus { ways_out: Some(ways_out), ..status }
}

fn screen(status: &RolloutStatus) -> String {
    draw_rollout(status, StatusLayout::full(100)).render(false)
}

#[test]
fn the_halt_screen_fits_24_rows_with_the_repair_and_the_first_cause() {
    for (nodes, log_lines) in [(1, 1), (1, 40), (2, 8), (5, 8), (20, 1)] {
        for options in ["", CHANGE] {
            let status = failure(nodes, log_lines, options);
            for language in [Language::English, Language::Chinese] {
                let text = language.with_language(|| screen(&status));
                let rows: usize = text.lines().map(|it| it.width().div_ceil(100).max(1)).sum();
                assert!(rows - (status.hosts.len() + 1) <= 24, "{text}");
                for part in ["rollout repair trade`", "`node1`", "GF0505", "explain 4f1c`"] {
                    assert!(text.contains(part), "{part}: {text}");
                }
            }
        }
    }
}

#[test]
fn omissions_on_the_halt_screen_are_marked() {
    assert_screen("halts-long_error", &screen(&failure(1, 80, CHANGE)));
    assert_screen("halts-many_nodes", &screen(&failure(40, 8, CHANGE)));
}

#[test]
fn a_remedy_of_an_earlier_release_is_followed_by_the_repair() {
    let mut ways_out = failure(1, 1, "").ways_out.unwrap();
    (ways_out.abort, ways_out.failed_hosts) = (None, Vec::new());
    ways_out.ways = vec![way(WayKind::Retry, "retry, once you have fixed the cause", "retry 4f1c")];
    assert_screen(
        "halts-no_failed_host",
        &screen(&RolloutStatus { ways_out: Some(ways_out), ..halted() }),
    );
}

#[test]
fn the_halt_screen_never_omits_the_impact_on_clients() {
    let status = changed(failure(40, 8, CHANGE), |now| {
        now.waits[39].code = Code::ClientsAffected;
        now.traffic = ["db1", "db2", "db3"].map(|host| format!("{host} is withdrawn")).into();
    });
    let text = screen(&status);
    assert!(text.contains("`node40`") && !text.contains("`node39`"), "{text}");
    assert_eq!(text.matches("is withdrawn").count(), 3, "{text}");
}

#[test]
fn the_goals_keep_their_numbers_whatever_the_order_of_the_ways() {
    let found = failure(1, 1, "").ways_out.unwrap();
    let mut text = crate::cli::ways_out::draw_menu(&found, 100);
    crate::cli::ways_out::append(&mut text, &found, 100);
    assert_screen("halts-goals", &text.render(false));
}
