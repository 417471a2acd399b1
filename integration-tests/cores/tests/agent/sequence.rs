//! The sequence, table by table: every step failing, every order in every state, every restart.

use crate::common::{self, Driver, fails, failure, kind, refuses};
use grayfin_agent_core::{
    EntryBody,
    entries::{self, BACKUP_TAKEN, Event, Task},
    host_sequence::{ATTEMPTS_MAX, ActionOutcome, NextAction, Phase, PrecheckResult},
};
use grayfin_types::{
    Code,
    host_sequence::{ReportKind, SequenceState, VerifiedBackup},
    step::Step,
};

/// A driver that ended as `failed`, before or after the first start.
fn failed(first_start: bool) -> Driver {
    let mut driver = Driver::running();
    let state = if first_start {
        driver.finish(|action| match action {
            NextAction::Run { step: Step::Start, .. } => {
                Some(ActionOutcome::Ran(Step::Start, Err(failure(Step::Start))))
            }
            // It has changed something.
            NextAction::Undo { step: Step::Start, .. } => {
                Some(ActionOutcome::Undid(Step::Start, Err(failure(Step::Start))))
            }
            NextAction::Run { .. }
            | NextAction::Idle
            | NextAction::Release
            | NextAction::Write(_)
            | NextAction::Check(_)
            | NextAction::Undo { .. } => None,
        })
    } else {
        let mut broken = fails(Step::Upgrade);
        driver.finish(|action| match action {
            NextAction::Undo { step: Step::Stop, .. } => {
                Some(ActionOutcome::Undid(Step::Stop, Err(failure(Step::Stop))))
            }
            NextAction::Undo { .. }
            | NextAction::Idle
            | NextAction::Release
            | NextAction::Write(_)
            | NextAction::Check(_)
            | NextAction::Run { .. } => broken(action),
        })
    };
    assert_eq!(state.as_ref().map(kind), Some("failed"));
    driver
}

#[test]
fn a_successful_sequence_records_an_intent_before_each_action() {
    let mut driver = Driver::running();
    let from = driver.entries.len();
    assert_eq!(driver.finish_well(), Some(SequenceState::Up));
    let mut expected = Vec::new();
    for step in Step::ALL {
        expected.push(format!("started {step} 1"));
        expected.extend(step.takes_nodes_down().then(|| "going-down".to_owned()));
        expected.extend((step == Step::Start).then(|| "first-start".to_owned()));
        expected.push(format!("finished {step}"));
    }
    expected.push("ended up".to_owned());
    assert_eq!(driver.trace(from), expected);
}

#[test]
fn a_failed_step_is_undone_in_reverse_before_the_first_start_and_never_after() {
    use Step::{Backup, Guard, Join, Quiesce, Stage, Start, Stop, Upgrade};
    let rows: [(Step, &str, &[Step]); 8] = [
        (Stage, "refused", &[]),
        (Guard, "refused", &[]),
        (Quiesce, "refused", &[Quiesce]),
        (Stop, "undone", &[Stop, Quiesce]),
        (Backup, "undone", &[Backup, Stop, Quiesce]),
        (Upgrade, "undone", &[Upgrade, Backup, Stop, Quiesce]),
        (Start, "up", &[]),
        (Join, "up", &[]),
    ];
    for (step, end, undone) in rows {
        let mut driver = Driver::running();
        let state = driver.finish(fails(step)).unwrap();
        assert_eq!(kind(&state), end, "{step}");
        let seen: Vec<Step> = driver
            .entries
            .iter()
            .filter_map(|entry| match &entry.body {
                EntryBody::Sequence { event: Event::Undone { step, .. }, .. } => Some(*step),
                _ => None,
            })
            .collect();
        assert_eq!(seen, undone, "{step}");
    }
}

#[test]
fn a_look_that_refuses_is_a_failure_and_a_step_found_done_still_gets_its_intent() {
    for step in Step::ALL {
        let mut driver = Driver::running();
        let state = driver.finish(refuses(step));
        let end = match step {
            _ if step <= Step::Quiesce => "refused",
            _ if step <= Step::Start => "undone",
            _ => "failed",
        };
        assert_eq!(state.as_ref().map(kind), Some(end), "{step}");

        let mut driver = Driver::running();
        let mut already_run = false;
        let state = driver.finish(|action| {
            already_run |=
                matches!(action, NextAction::Run { step: now, already: true, .. } if *now == step);
            (*action == NextAction::Check(step))
                .then_some(ActionOutcome::Checked(step, PrecheckResult::AlreadyDone))
        });
        assert_eq!(state, Some(SequenceState::Up), "{step}");
        assert!(already_run, "{step}");
        assert!(driver.trace(0).contains(&format!("started {step} 1")), "{step}");
        assert!(driver.trace(0).contains(&"first-start".to_owned()), "{step}");
    }
}

#[test]
fn after_the_first_start_starting_is_repeated_but_not_for_ever() {
    let driver = failed(true);
    // start_attempts is 2 in this plan: once, and twice again.
    let starts = driver.trace(0).iter().filter(|w| *w == "started start 1").count();
    assert_eq!(starts, 3);
    let Phase::Ended(SequenceState::Failed { first_start, .. }) = driver.lock().phase else {
        unreachable!("{:?}", driver.lock().phase)
    };
    assert!(first_start);
    let back: Vec<String> =
        driver.trace(0).into_iter().filter(|words| words.starts_with("undo")).collect();
    assert_eq!(back, ["undo-started start 1", "undo-failed start"], "nothing else is undone");
}

/// Its metadata are as they were, so an operator chooses the way.
#[test]
fn a_start_of_which_nothing_came_leaves_both_ways_open() {
    let unstarted = || {
        let mut driver = Driver::running();
        let state = driver.finish(|action| match action {
            NextAction::Run { step: Step::Start, .. } => {
                Some(ActionOutcome::Ran(Step::Start, Err(failure(Step::Start))))
            }
            NextAction::Run { .. }
            | NextAction::Idle
            | NextAction::Release
            | NextAction::Write(_)
            | NextAction::Check(_)
            | NextAction::Undo { .. } => None,
        });
        let Some(SequenceState::Failed { step: Step::Start, first_start: false, message, .. }) =
            state
        else {
            unreachable!("{state:?}")
        };
        assert!(message.contains("the metadata are as they were"), "{message}");
        driver
    };
    for (task, end) in [(Task::Retry, "up"), (Task::Undo, "undone"), (Task::Abort, "undone")] {
        let mut driver = unstarted();
        driver.crash();
        let from = driver.entries.len();
        assert!(driver.order(5, task.clone()), "{task:?}");
        assert_eq!(driver.finish_well().as_ref().map(kind), Some(end), "{task:?}");
        let trace = driver.trace(from);
        let starts_at_once = trace.get(1).map(String::as_str) == Some("started start 1");
        assert_eq!(starts_at_once, end == "up", "nothing before it is done again: {trace:?}");
    }
    // The machine was restarted, and nothing could run: the executable is held.
    let mut driver = unstarted();
    driver.boot += 1;
    driver.crash();
    assert_eq!(driver.finish_well().as_ref().map(kind), Some("failed"));
    assert!(driver.order(5, Task::Undo));
}

/// Each death, also with the machine's power, has the question asked again, until it is answered.
#[test]
fn whether_a_start_changed_anything_is_asked_until_it_is_answered_but_not_for_ever() {
    for deaths in [1, ATTEMPTS_MAX] {
        let mut driver = Driver::at(Step::Start);
        let mut starts = |action: &NextAction| match action {
            NextAction::Run { step: Step::Start, .. } => {
                Some(ActionOutcome::Ran(Step::Start, Err(failure(Step::Start))))
            }
            NextAction::Run { .. }
            | NextAction::Idle
            | NextAction::Release
            | NextAction::Write(_)
            | NextAction::Check(_)
            | NextAction::Undo { .. } => None,
        };
        for _ in 0..deaths {
            while !matches!(driver.next(), NextAction::Undo { step: Step::Start, .. }) {
                driver.turn(&mut starts);
            }
            driver.turn(&mut starts);
            driver.boot += 1;
            driver.crash();
        }
        let state = driver.finish(&mut starts);
        let Some(SequenceState::Failed { first_start, .. }) = state else {
            unreachable!("{state:?}")
        };
        assert_eq!(first_start, deaths == ATTEMPTS_MAX);
    }
}

#[test]
fn a_crash_in_a_step_repeats_it_and_one_that_always_crashes_ends() {
    for step in Step::ALL {
        let mut driver = Driver::at(step);
        for _ in 0..3 {
            while !matches!(driver.next(), NextAction::Run { .. }) {
                driver.turn(&mut |_| None);
            }
            driver.turn(&mut |_| None);
            driver.crash();
        }
        assert_eq!(driver.finish_well(), Some(SequenceState::Up), "{step}");
        assert!(driver.trace(0).contains(&format!("started {step} 4")), "{step}");
    }
    let mut driver = Driver::at(Step::Backup);
    for _ in 0..ATTEMPTS_MAX {
        while !matches!(driver.next(), NextAction::Run { .. }) {
            driver.turn(&mut |_| None);
        }
        driver.turn(&mut |_| None);
        driver.crash();
    }
    let state = driver.finish_well().unwrap();
    assert!(matches!(
        state,
        SequenceState::Undone { step: Step::Backup, code: Code::Internal, .. }
    ));
}

#[test]
fn an_undo_that_always_crashes_ends_too() {
    let mut driver = Driver::at(Step::Upgrade);
    assert!(driver.order(5, Task::Abort));
    for _ in 0..ATTEMPTS_MAX {
        while !matches!(driver.next(), NextAction::Undo { .. }) {
            driver.turn(&mut |_| None);
        }
        driver.turn(&mut |_| None);
        driver.crash();
    }
    assert_eq!(driver.finish_well().as_ref().map(kind), Some("failed"));
}

#[test]
fn a_restart_of_the_machine_leads_back_or_forward_as_its_place_says() {
    use Step::{Backup, Guard, Join, Quiesce, Stage, Start, Stop, Upgrade};
    let rows: [(Step, &str); 8] = [
        (Stage, "up"),
        (Guard, "up"),
        (Quiesce, "up"),
        (Stop, "undone"),
        (Backup, "undone"),
        (Upgrade, "up"),
        (Start, "up"),
        (Join, "up"),
    ];
    for (step, end) in rows {
        let mut driver = Driver::at(step);
        driver.boot += 1;
        driver.crash();
        let from = driver.entries.len();
        let state = driver.finish_well().unwrap();
        assert_eq!(kind(&state), end, "{step}");
        let trace = driver.trace(from);
        assert_eq!(trace.first().map(String::as_str), Some("host-restarted"), "{step}");
        match step {
            Stage | Guard | Quiesce => assert!(trace.contains(&"started guard 1".to_owned())),
            Stop | Backup => assert!(trace.contains(&format!("failed {step} GF0512"))),
            Upgrade | Start => assert!(!trace.contains(&"started stop 1".to_owned())),
            _ => assert!(trace.contains(&"started start 1".to_owned()), "{trace:?}"),
        }
    }
}

#[test]
fn a_restart_while_undoing_starts_again_what_was_started() {
    let mut driver = Driver::at(Step::Upgrade);
    assert!(driver.order(5, Task::Abort));
    while !driver.trace(0).contains(&"undone stop".to_owned()) {
        driver.turn(&mut |_| None);
    }
    driver.boot += 1;
    let from = driver.entries.len();
    assert_eq!(driver.finish_well().as_ref().map(kind), Some("undone"));
    let trace = driver.trace(from);
    assert!(trace.contains(&"undone stop".to_owned()), "{trace:?}");
    assert!(trace.contains(&"undone quiesce".to_owned()), "{trace:?}");
}

#[test]
fn abort_and_undo_turn_round_where_they_may_at_every_step() {
    for step in Step::ALL {
        for (task, name) in [(Task::Abort, "abort"), (Task::Undo, "undo")] {
            let mut driver = Driver::at(step);
            let accepted = driver.order(5, task);
            let end = driver.finish_well();
            let end = end.as_ref().map(kind);
            let expected = match (step, name) {
                _ if step <= Step::Quiesce => Some("refused"),
                // At `Upgrade` it has not begun yet; at `Start` the first start has not.
                _ if step <= Step::Upgrade => Some("undone"),
                (_, "undo") if step <= Step::Start => Some("undone"),
                _ => Some("up"),
            };
            assert_eq!(end, expected, "{name} at {step}");
            // At `Join` the first start is past: undo is refused, abort goes forward.
            assert_eq!(accepted, !(step == Step::Join && name == "undo"), "{name} at {step}");
        }
    }
}

#[test]
fn an_order_that_comes_between_intent_and_act_wins() {
    let mut driver = Driver::at(Step::Start);
    driver.turn(&mut |_| None);
    let NextAction::Run { intents, .. } = driver.next() else { unreachable!() };
    assert!(driver.order(5, Task::Undo));
    let token = driver.state.open_token().unwrap();
    for event in intents {
        assert!(!driver.try_write(EntryBody::Sequence { token, event }));
    }
    assert_eq!(driver.finish_well().as_ref().map(kind), Some("undone"));
}

#[test]
fn each_order_in_each_ended_state_is_answered_as_the_table_says() {
    let ended = |end: &str| match end {
        "refused" => {
            let mut driver = Driver::running();
            driver.finish(fails(Step::Guard));
            driver
        }
        "undone" => {
            let mut driver = Driver::running();
            driver.finish(fails(Step::Upgrade));
            driver
        }
        "up" => {
            let mut driver = Driver::running();
            driver.finish_well();
            driver
        }
        "failed before" => failed(false),
        _ => failed(true),
    };
    // Order, state, taken?, and how it ends when all goes well from there.
    let rows = [
        ("retry", "refused", true, "up"),
        ("retry", "undone", true, "up"),
        ("retry", "up", false, "up"),
        ("retry", "failed before", true, "up"),
        ("retry", "failed after", true, "up"),
        ("undo", "refused", true, "refused"),
        ("undo", "undone", true, "undone"),
        ("undo", "up", false, "up"),
        ("undo", "failed before", true, "undone"),
        ("undo", "failed after", false, "failed"),
        ("abort", "refused", true, "refused"),
        ("abort", "undone", true, "undone"),
        ("abort", "up", true, "up"),
        ("abort", "failed before", true, "undone"),
        ("abort", "failed after", true, "up"),
        ("close", "refused", true, "closed"),
        ("close", "undone", true, "closed"),
        ("close", "up", true, "closed"),
        ("close", "failed before", false, "failed"),
        ("close", "failed after", false, "failed"),
    ];
    for (name, state, taken, end) in rows {
        let task = match name {
            "retry" => Task::Retry,
            "undo" => Task::Undo,
            "abort" => Task::Abort,
            _ => Task::Close,
        };
        let mut driver = ended(state);
        assert_eq!(driver.order(5, task), taken, "{name} when {state}");
        let told = driver.entries.last().map(|entry| match &entry.body {
            EntryBody::Ordered { answer, .. } => answer.state.clone(),
            _ => None,
        });
        let now = driver.state.lock.as_ref().map_or(SequenceState::Closed, |lock| lock.state());
        assert_eq!(told, Some(taken.then_some(now)), "the answer is the state after the order");
        let now = driver.finish_well();
        assert_eq!(now.as_ref().map_or("closed", kind), end, "{name} when {state}");
        if end == "closed" {
            assert_eq!(driver.state.fenced_up_to.0, 5);
            assert!(!driver.order(5, Task::Run { plan: common::plan() }), "closed for ever");
        }
    }
}

/// A host whose upgrade failed, and could not be undone, and was ordered to be tried again; with the
/// number of entries then.
fn retried_in_the_middle_of_an_upgrade() -> (Driver, usize) {
    let mut driver = Driver::running();
    let mut broken = fails(Step::Upgrade);
    driver.finish(|action| match action {
        NextAction::Undo { step: Step::Upgrade, .. } => {
            Some(ActionOutcome::Undid(Step::Upgrade, Err(failure(Step::Upgrade))))
        }
        _ => broken(action),
    });
    assert!(driver.order(5, Task::Retry));
    let from = driver.entries.len();
    (driver, from)
}

#[test]
fn a_half_made_upgrade_is_undone_when_the_retry_is_refused_by_the_guard() {
    // The undo of the upgrade fails, an operator retries, the guard says no: the upgrade must
    // still be known as begun.
    let (mut driver, from) = retried_in_the_middle_of_an_upgrade();
    let end = driver.finish(fails(Step::Guard));
    assert_eq!(end.as_ref().map(kind), Some("undone"));
    assert!(driver.trace(from).contains(&"undone upgrade".to_owned()));
}

#[test]
fn after_an_undo_a_retry_proves_the_package_again_but_not_in_the_middle_of_an_upgrade() {
    // Files of the new software lay in the installation for a while and were moved back.
    let mut driver = Driver::running();
    driver.finish(fails(Step::Upgrade));
    assert!(driver.order(5, Task::Retry));
    let from = driver.entries.len();
    driver.finish_well();
    assert!(driver.trace(from).contains(&"started stage 1".to_owned()), "{:?}", driver.trace(from));
    // A half-made upgrade needs what is left of the unpacked package as it is.
    let (mut driver, from) = retried_in_the_middle_of_an_upgrade();
    driver.finish_well();
    assert!(
        !driver.trace(from).contains(&"started stage 1".to_owned()),
        "{:?}",
        driver.trace(from)
    );
}

#[test]
fn journals_end_with_their_undo_and_captured_values_stay() {
    let mut driver = Driver::at(Step::Stop);
    driver.turn(&mut |_| None);
    driver.turn(&mut |_| None);
    let value = |n: u64| serde_json::json!(n);
    driver.event(Event::Captured { key: "unit".to_owned(), value: value(1) });
    driver.event(Event::Captured { key: "unit".to_owned(), value: value(2) });
    driver.event(Event::Journal { step: Step::Stop, key: "pid".to_owned(), value: value(3) });
    assert_eq!(driver.lock().captured("unit"), Some(&value(1)), "the first one counts");
    assert_eq!(driver.lock().journal(Step::Stop, "pid").count(), 1);
    assert_eq!(driver.lock().journal(Step::Stop, "other").count(), 0);
    assert!(driver.order(5, Task::Abort));
    driver.finish_well();
    assert_eq!(driver.lock().journal(Step::Stop, "pid").count(), 0);
    assert_eq!(driver.lock().captured("unit"), Some(&value(1)));
}

/// A host that was undone, rebooted while it was still held, and ordered to be tried again; with the
/// number of entries then.
fn retried_after_an_undo_and_a_reboot() -> (Driver, usize) {
    let mut driver = Driver::running();
    driver.finish(fails(Step::Upgrade));
    driver.boot += 1;
    driver.finish_well();
    assert!(driver.order(5, Task::Retry));
    let from = driver.entries.len();
    (driver, from)
}

#[test]
fn nodes_that_went_down_after_an_undo_are_restarted_if_the_retry_is_refused() {
    for step in [Step::Stage, Step::Guard] {
        let (mut driver, from) = retried_after_an_undo_and_a_reboot();
        let end = driver.finish(refuses(step));
        let Some(SequenceState::Undone { step: why, .. }) = end else { panic!("{end:?}") };
        assert_eq!(why, step);
        let trace = driver.trace(from);
        let brought_back = ["undo-started quiesce 1", "undone quiesce", "ended undone"];
        assert!(trace.ends_with(&brought_back.map(str::to_owned)), "{trace:?}");
    }
}

#[test]
fn a_host_that_cannot_be_brought_back_again_is_never_called_undone() {
    let (mut driver, _) = retried_after_an_undo_and_a_reboot();
    let mut refused = fails(Step::Guard);
    let end = driver.finish(|action| match action {
        NextAction::Undo { step, .. } => Some(ActionOutcome::Undid(*step, Err(failure(*step)))),
        _ => refused(action),
    });
    assert_eq!(end.as_ref().map(kind), Some("failed"));
    assert!(!driver.order(5, Task::Close), "nodes are down");
    assert!(driver.order(5, Task::Undo));
    // Each crash costs an attempt, as with every other undo.
    for attempt in 1..=2 {
        driver.turn(&mut |_| None);
        driver.crash();
        assert!(driver.trace(0).ends_with(&[format!("undo-started quiesce {attempt}")]));
    }
    assert_eq!(driver.finish_well().as_ref().map(kind), Some("undone"));
    assert!(driver.order(5, Task::Close));
}

#[test]
fn a_stored_undo_without_the_field_again_is_read() {
    let older = r#"{"event":"undo_started","step":"quiesce","attempt":1}"#;
    let read: Event = serde_json::from_str(older).unwrap();
    assert_eq!(serde_json::to_string(&read).unwrap(), older);
}

#[test]
fn a_backup_is_reported_with_its_name_and_size() {
    let mut driver = Driver::at(Step::Backup);
    driver.turn(&mut |_| None);
    driver.turn(&mut |_| None);
    let value = serde_json::json!({ "name": "trade-1", "digest": "ab", "bytes": 7 });
    driver.event(Event::Journal { step: Step::Backup, key: BACKUP_TAKEN.to_owned(), value });
    driver.finish_well();
    let host = common::HOST.parse().unwrap();
    let reports =
        driver.entries.iter().filter_map(|entry| entries::entry_report(&host, 1, "", entry));
    let taken: Vec<(Step, VerifiedBackup)> = reports
        .filter_map(|report| {
            let ReportKind::Finished { backup, .. } = report.kind else { return None };
            Some((report.step, backup?))
        })
        .collect();
    assert_eq!(taken, [(Step::Backup, VerifiedBackup { name: "trade-1".to_owned(), bytes: 7 })]);
}
