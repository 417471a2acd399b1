//! The screen of a halt fits a small terminal, whatever has failed.

use grayfin_language::Language;
use grayfin_types::{
    Code,
    rollout::RolloutStatus,
    ways_out::{WayKind, WayOut, WaysOut},
};
use unicode_width::UnicodeWidthStr;

use super::{assert_screen, changed, halted};
use crate::cli::status_view::{StatusLayout, draw_rollout};

const CHANGE: &str = " --change 'CHG-2026-004711: the quarterly patch of the trading database'";

fn way(kind: WayKind, title: &str, command: &str) -> WayOut {
    WayOut {
        kind,
        title: title.to_owned(),
        commands: vec![format!("grayfin rollout {command}")],
        risks: Vec::new(),
        lacks: Vec::new(),
        package_wait: None,
        unchecked: false,
        steps: Vec::new(),
    }
}

/// So many nodes do not start, each with so many lines of its log.
fn failure(nodes: usize, log_lines: usize, options: &str) -> RolloutStatus {
    let start =
        |kind, title, command| way(kind, title, &format!("{command} --host db3{options} --watch"));
    let ways_out = WaysOut {
        cluster: "trade".parse().unwrap(),
        rollout: Some(halted().id),
        abort: Some("grayfin rollout abort 4f1c --leave-down --reason REASON".to_owned()),
        failed_hosts: vec!["db3".parse().unwrap()],
        failures: Vec::new(),
        serves: "The database serves.".to_owned(),
        urgency: "It can wait.".to_owned(),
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
            wait.remedy.clear();
        }
    });
    RolloutStatus { ways_out: Some(ways_out), ..status }
}

fn screen(status: &RolloutStatus) -> String {
    draw_rollout(status, StatusLayout::full(100)).render(false)
}

#[test]
fn it_fits_24_rows_with_every_way_and_the_first_cause() {
    for (nodes, log_lines) in [(1, 1), (1, 40), (2, 8), (5, 8), (20, 1)] {
        for options in ["", CHANGE] {
            let status = failure(nodes, log_lines, options);
            for language in [Language::English, Language::Chinese] {
                let text = language.with_language(|| screen(&status));
                let rows: usize = text.lines().map(|it| it.width().div_ceil(100).max(1)).sum();
                assert!(rows - (status.hosts.len() + 1) <= 24, "{text}");
                for part in ["rollout repair trade`", "\n4. ", "`node1`", "GF0505", "explain 4f1c`"]
                {
                    assert!(text.contains(part), "{part}: {text}");
                }
            }
        }
    }
}

#[test]
fn what_is_left_out_is_marked() {
    assert_screen("halts-long_error", &screen(&failure(1, 80, CHANGE)));
    assert_screen("halts-many_nodes", &screen(&failure(40, 8, CHANGE)));
}

#[test]
fn without_a_failed_host_it_leads_with_the_repair_and_keeps_the_other_commands() {
    let mut ways_out = failure(1, 1, "").ways_out.unwrap();
    (ways_out.abort, ways_out.failed_hosts) = (None, Vec::new());
    ways_out.ways = vec![way(WayKind::Retry, "retry, once you have fixed the cause", "retry 4f1c")];
    assert_screen(
        "halts-no_failed_host",
        &screen(&RolloutStatus { ways_out: Some(ways_out), ..halted() }),
    );
}

#[test]
fn what_clients_experience_is_never_left_out() {
    let status = changed(failure(40, 8, CHANGE), |now| {
        now.waits[39].code = Code::ClientsAffected;
        now.traffic = ["db1", "db2", "db3"].map(|host| format!("{host} is withdrawn")).into();
    });
    let text = screen(&status);
    assert!(text.contains("`node40`") && !text.contains("`node39`"), "{text}");
    assert_eq!(text.matches("is withdrawn").count(), 3, "{text}");
}
