//! The view of a rollout: one that runs, one that waits and one that halted, on any terminal.

use grayfin_language::Language;
use grayfin_types::{
    rollout::RolloutStatus,
    status_view::ActionKind,
    status_view::{HostGroup, OperatorAction, RolloutHealth},
};
use unicode_width::UnicodeWidthStr;

use super::{
    START_MS, assert_screen, ensure_colours_say_nothing, ensure_fits, halted, hundred, running,
    waiting,
};
use crate::cli::status_view::{StatusLayout, draw_rollout};

fn live(width: usize) -> StatusLayout {
    StatusLayout { full: false, ..StatusLayout::full(width) }
}

fn drawn(status: &RolloutStatus, width: usize) -> String {
    draw_rollout(status, live(width)).render(false)
}

#[test]
fn a_running_rollout_is_rendered() {
    for width in [60, 80, 200] {
        assert_screen("rollouts-a_running_rollout_is_rendered", &drawn(&running(), width));
    }
}

#[test]
fn a_waiting_rollout_is_rendered() {
    assert_screen("rollouts-a_waiting_rollout_is_rendered", &drawn(&waiting(), 80));
    ensure_fits(|width| drawn(&waiting(), width));
}

#[test]
fn a_halted_rollout_is_rendered() {
    assert_screen("rollouts-a_halted_rollout_is_rendered", &drawn(&halted(), 80));
    ensure_fits(|width| drawn(&halted(), width));
    assert_eq!(drawn(&halted(), 200), drawn(&halted(), 100), "longer lines are hard to read");
}

#[test]
fn a_hundred_hosts_fit_a_terminal() {
    let many = hundred();
    let layout = StatusLayout { hosts_max: 5, ..live(60) };
    assert_screen(
        "rollouts-a_hundred_hosts_fit_a_terminal",
        &draw_rollout(&many, layout).render(false),
    );
    assert_eq!(draw_rollout(&many, live(60)).height(), 107);
}

/// Whoever waits between two hosts is at no step, and knows how it ends when it takes long.
#[test]
fn a_pause_and_a_long_wait_are_told_as_such() {
    let mut paused = waiting();
    let now = paused.situation.as_mut().unwrap();
    "paused, 1 of 3 hosts done".clone_into(&mut now.now);
    (now.rollout_health, now.limit_ms) = (RolloutHealth::NeedsOperator, None);
    now.hosts[1].group = HostGroup::Pending;
    assert_screen("rollouts-paused", &drawn(&paused, 60));
    let long = RolloutStatus { waiting_since_ms: Some(START_MS + 300_000), ..waiting() };
    assert_screen("rollouts-long_wait", &drawn(&long, 60));
}

#[test]
fn a_leader_without_a_row_is_named_and_nobody_is_told_to_watch_who_watches() {
    let mut many = hundred();
    let now = many.situation.as_mut().unwrap();
    (now.leader, now.hosts[99].leads) = (Some("ctl1".to_owned()), true);
    now.rollout_health = RolloutHealth::NeedsOperator;
    let action = |kind, command: &str| OperatorAction {
        kind,
        command: format!("grayfin rollout {command} 4f1c"),
        effect: "do it".to_owned(),
    };
    now.actions = vec![action(ActionKind::Watch, "watch"), action(ActionKind::Pause, "pause")];
    let text = draw_rollout(&many, StatusLayout { hosts_max: 5, ..live(60) }).render(false);
    assert_screen("rollouts-leader_without_a_row", &text);
    assert!(text.contains("rollout pause") && !text.contains("rollout watch"), "{text}");
}

#[test]
fn times_go_on_between_two_answers() {
    let later = StatusLayout { later_ms: 65_000, ..live(80) };
    let text = draw_rollout(&running(), later).render(false);
    assert_screen("rollouts-later", &text);
}

#[test]
fn colours_only_repeat_what_the_words_say() {
    for status in [running(), waiting(), halted()] {
        ensure_colours_say_nothing(&draw_rollout(&status, live(80)));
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
