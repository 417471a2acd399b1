//! The view of a rollout: one that runs, one that waits and one that halted, on any terminal.

use grayfin_language::Language;
use grayfin_types::{
    rollout::RolloutStatus,
    status_view::{HostGroup, OperatorAction, RolloutHealth},
};
use unicode_width::UnicodeWidthStr;

use super::{
    START_MS, ensure_colours_say_nothing, ensure_fits, halted, hundred, running, status, waiting,
};
use crate::cli::status_view::{StatusLayout, rollout};

fn live(width: usize) -> StatusLayout {
    StatusLayout { full: false, ..StatusLayout::full(width) }
}

fn drawn(status: &RolloutStatus, width: usize) -> String {
    rollout(status, live(width)).paint(false)
}

#[test]
fn one_that_runs() {
    let expected = "\
trade to 2.00.8.12: upgrading db3, host 2 of 3
rollout 4f1c by ann: 7m 30s, about 7 min left
this step: 1m 02s, 31m 00s at most

HOST   STEP                            TIME    LEFT
db2    done                            4m 10s
db3    backing up, 1.2 of 3.4 GiB      2m 00s  about 3 min
db1 *  prepared, waits for its turn            about 5 min

* has the leading DolphinDB controller, ctl1
canary: 0 lost of 12,000 rows read back, longest gap 0.3 s
";
    for width in [60, 80, 200] {
        assert_eq!(drawn(&running(), width), expected, "{width} columns");
    }
}

#[test]
fn one_that_waits() {
    let expected = "\
trade to 2.00.8.12: checking the cluster after db3, host 2 of 3
rollout 4f1c by ann: 7m 30s, about 7 min left
this step: 10 s, 1h 00m at most

HOST   STEP                            TIME    LEFT
db2    done                            4m 10s
db3    up, being checked               2m 00s  about 3 min
db1 *  prepared, waits for its turn            about 5 min

* has the leading DolphinDB controller, ctl1
canary: 0 lost of 12,000 rows read back, longest gap 0.3 s

Waiting for a stable DolphinDB leader: 6 of 16 s (GF0409)
";
    assert_eq!(drawn(&waiting(), 80), expected);
    ensure_fits(|width| drawn(&waiting(), width));
}

#[test]
fn one_that_halted() {
    let expected = "\
trade to 2.00.8.12: halted, db3 failed while starting
rollout 4f1c by ann: 7m 30s
halted for 20 s

HOST   STEP                            TIME
db2    done                            4m 10s
db3    failed while starting           2m 00s
db1 *  prepared, waits for its turn

* has the leading DolphinDB controller, ctl1

YOU CAN
  grayfin rollout retry 4f1c  try db3 again from where it failed
  grayfin rollout abort 4f1c  start db3 with 2.00.8.12, then end the rollout
  grayfin help GF0505         explain this code

canary: 0 lost of 12,000 rows read back, longest gap 0.3 s

db3: `node3` did not start in 3 attempts; its log node3.log says: <ERROR> :The
license has expired. (GF0505)
  you: fix the cause, then `grayfin rollout retry 4f1c`; if that does not help,
       see `grayfin explain 4f1c`
";
    assert_eq!(drawn(&halted(), 80), expected);
    ensure_fits(|width| drawn(&halted(), width));
    assert_eq!(drawn(&halted(), 200), drawn(&halted(), 100), "longer lines are hard to read");
}

#[test]
fn a_hundred_hosts_fit_a_terminal() {
    let many = hundred();
    let expected = "\
trade to 2.00.8.12: upgrading db3, host 2 of 3
rollout 4f1c by ann: 7m 30s, about 7 min left
this step: 1m 02s, 31m 00s at most

HOST  STEP                            TIME    LEFT
db60  done                            4m 10s
db61  done                            4m 10s
db62  stopping the data nodes         2m 00s  about 3 min
db63  prepared, waits for its turn            about 5 min
db64  prepared, waits for its turn            about 5 min
95 more hosts: 59 done, 36 waiting

canary: 0 lost of 12,000 rows read back, longest gap 0.3 s
";
    let frame = StatusLayout { hosts_max: 5, ..live(60) };
    assert_eq!(rollout(&many, frame).paint(false), expected);
    assert_eq!(rollout(&many, live(60)).height(), 107);
}

/// Whoever waits between two hosts is at no step, and knows how it ends when it takes long.
#[test]
fn a_pause_and_a_long_wait_are_told_as_such() {
    let mut paused = waiting();
    let now = paused.situation.as_mut().unwrap();
    "paused, 1 of 3 hosts done".clone_into(&mut now.now);
    (now.standing, now.limit_ms) = (RolloutHealth::NeedsPerson, None);
    now.hosts[1].group = HostGroup::ToCome;
    let text = drawn(&paused, 60);
    assert!(text.contains("\nhas waited for 10 s\n"), "{text}");

    let remedy = "(GF0409)\n  wait: it catches up by itself\n";
    assert!(!drawn(&waiting(), 60).contains(remedy));
    let long = RolloutStatus { waiting_since_ms: Some(START_MS + 300_000), ..waiting() };
    assert!(drawn(&long, 60).contains(remedy), "{}", drawn(&long, 60));
}

#[test]
fn a_leader_without_a_row_is_named_and_nobody_is_told_to_watch_who_watches() {
    let mut many = hundred();
    let now = many.situation.as_mut().unwrap();
    (now.leader, now.hosts[99].leads) = (Some("ctl1".to_owned()), true);
    now.standing = RolloutHealth::NeedsPerson;
    let action = |command: &str| OperatorAction {
        command: format!("grayfin rollout {command} 4f1c"),
        effect: "do it".to_owned(),
    };
    now.actions = vec![action("watch"), action("pause")];
    let text = rollout(&many, StatusLayout { hosts_max: 5, ..live(60) }).paint(false);
    assert!(text.contains("\ndb100 has the leading DolphinDB controller, ctl1\n"), "{text}");
    assert!(text.contains("rollout pause") && !text.contains("rollout watch"), "{text}");
}

#[test]
fn times_go_on_between_two_answers() {
    let later = StatusLayout { later_ms: 65_000, ..live(80) };
    let text = rollout(&running(), later).paint(false);
    for part in ["8m 35s, about 6 min left", "this step: 2m 07s", "3m 05s  about 2 min"] {
        assert!(text.contains(part), "no `{part}` in {text}");
    }
}

#[test]
fn colours_only_repeat_what_the_words_say() {
    for status in [running(), waiting(), halted()] {
        ensure_colours_say_nothing(&rollout(&status, live(80)));
    }
}

#[test]
fn an_older_coordinators_answer_is_drawn_and_says_what_is_missing() {
    let text = drawn(&status(), 80);
    for part in [
        "trade to 2.00.8.12: halted, db3 failed while starting\n",
        "\ndb3   failed while starting ",
        "\ncanary: 0 lost of 12,000 rows read back, longest gap 0.3 s\n",
        "\ndb3: node3 exited (GF0505)\n",
        "\n  you: `grayfin rollout retry 4f1c`\n",
        "\nThe coordinator is older than this program",
    ] {
        assert!(text.contains(part), "no `{part}` in {text}");
    }
}

#[test]
fn chinese_letters_take_two_columns_and_a_name_is_never_translated() {
    let named = super::changed(running(), |now| now.hosts[0].host = "backup".parse().unwrap());
    for width in [60, 80, 200] {
        for status in [&named, &waiting(), &halted(), &hundred()] {
            let text = Language::Chinese.with_language(|| drawn(status, width));
            assert!(text.lines().all(|line| line.width() <= width), "{width} columns:\n{text}");
        }
        let text = Language::Chinese.with_language(|| drawn(&named, width));
        let column = |row: &str, cell: &str| {
            let line = text.lines().find(|line| line.starts_with(row)).expect(&text);
            line.split_once(cell).expect(&text).0.width()
        };
        assert_eq!(
            [column("backup ", "4 分"), column("db3 ", "2 分")],
            [column("服务器", "用时"); 2],
            "{text}"
        );
    }
}
