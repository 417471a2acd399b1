//! The host agent's named fail points. The available actions are described in
//! `grayfin_proto::util::failpoint`.
//!
//! There is one before and after each durable write and each action, and a `.torn` one in the
//! middle of a write. The list is built from the core's own list of steps, so that a new step
//! cannot be forgotten; `grayfin-agent fail-points` prints it.

use grayfin_agent_core::{
    EntryBody,
    entries::{Event, StagingEvent, Task},
};
use grayfin_types::{
    host_sequence::SequenceState,
    step::{Rollback, Step},
};

/// Actions that surround each step.
const ACTS: [&str; 4] = ["settle", "check", "execute", "verify"];

/// Names the kind of a ledger entry.
pub fn entry_name(body: &EntryBody) -> String {
    match body {
        EntryBody::Created { .. } => "made".to_owned(),
        EntryBody::EpochAdvanced { .. } => "raised".to_owned(),
        EntryBody::Welcomed { .. } => "welcomed".to_owned(),
        EntryBody::Promised { .. } => "promised".to_owned(),
        EntryBody::Readmitted { .. } => "readmitted".to_owned(),
        EntryBody::Ordered { order, .. } => format!("ordered.{}", task_name(&order.task)),
        EntryBody::Staging { event, .. } => match event {
            StagingEvent::Started { .. } => "staging.started".to_owned(),
            StagingEvent::Finished { .. } => "staging.finished".to_owned(),
            StagingEvent::Failed { .. } => "staging.failed".to_owned(),
        },
        EntryBody::CanaryAnswered { .. } => "canary_answered".to_owned(),
        EntryBody::Temporary { .. } | EntryBody::Effect { .. } => "temporary".to_owned(),
        EntryBody::Sequence { event, .. } => event_name(event),
    }
}

const fn task_name(task: &Task) -> &'static str {
    match task {
        Task::Stage { .. } => "stage",
        Task::Run { .. } => "run",
        Task::Retry => "retry",
        Task::Undo => "undo",
        Task::Vouch { .. } => "vouch",
        Task::Abort => "abort",
        Task::LeaveDown => "leave_down",
        Task::Acknowledge => "acknowledge",
        Task::Close => "close",
        Task::CanaryStart { .. } => "canary_start",
        Task::CanaryStop { .. } => "canary_stop",
        Task::CanaryCheck { .. } => "canary_check",
        Task::Debt { .. } => "debt",
    }
}

fn event_name(event: &Event) -> String {
    match event {
        Event::Started { step, .. } => format!("started.{step}"),
        Event::LeftDown { .. } => "left_down".to_owned(),
        Event::FirstStart => "first_start".to_owned(),
        Event::Finished { step, .. } => format!("finished.{step}"),
        Event::Failed { step, .. } => format!("failed.{step}"),
        Event::UndoStarted { step, .. } => format!("undo_started.{step}"),
        Event::Undone { step, .. } => format!("undone.{step}"),
        Event::UndoFailed { step, .. } => format!("undo_failed.{step}"),
        Event::Captured { .. } => "captured".to_owned(),
        Event::Journal { step, .. } => format!("journal.{step}"),
        Event::GoingDown { .. } => "going_down".to_owned(),
        Event::HostRestarted { .. } => "host_restarted".to_owned(),
        Event::Ended { state } => format!("ended.{}", end_state_name(state)),
    }
}

const fn end_state_name(state: &SequenceState) -> &'static str {
    match state {
        SequenceState::Running { .. } => "running",
        SequenceState::Lent => "lent",
        SequenceState::Up => "up",
        SequenceState::Refused { .. } => "refused",
        SequenceState::Undone { .. } => "undone",
        SequenceState::Failed { .. } => "failed",
        SequenceState::Closed => "closed",
    }
}

/// Lists every fail point. `ordered.debt` has none: only older host agents wrote that entry.
pub fn fail_points() -> Vec<String> {
    let mut kinds: Vec<String> =
        ["made", "welcomed", "raised", "promised", "first_start", "captured"]
            .into_iter()
            .chain(["going_down", "host_restarted", "canary_answered", "readmitted", "temporary"])
            .chain(["staging.started", "staging.finished", "staging.failed"])
            .chain([
                "ordered.stage",
                "ordered.run",
                "ordered.retry",
                "ordered.undo",
                "ordered.abort",
            ])
            .chain(["ordered.close", "ordered.canary_start", "ordered.canary_stop"])
            .chain(["ordered.canary_check", "ordered.vouch"])
            .chain(["ordered.leave_down", "ordered.acknowledge", "left_down"])
            .chain(["ended.up", "ended.refused", "ended.undone", "ended.failed", "ended.lent"])
            .map(str::to_owned)
            .collect();
    let mut actions =
        vec!["fetch_package".to_owned(), "tidy".to_owned(), "release.start".to_owned()];

    for step in Step::ALL {
        for kind in ["started", "finished", "failed", "journal"] {
            kinds.push(format!("{kind}.{step}"));
        }
        actions.extend(ACTS.iter().map(|act| format!("{act}.{step}")));
        if step.spec().rollback != Rollback::None {
            for kind in ["undo_started", "undone", "undo_failed"] {
                kinds.push(format!("{kind}.{step}"));
            }
            actions.push(format!("undo.{step}"));
        }
    }

    let mut names = Vec::new();
    for kind in kinds {
        names.extend(["before", "torn", "after"].map(|place| format!("ledger.{kind}.{place}")));
    }
    for action in actions {
        names.extend(["before", "after"].map(|place| format!("act.{action}.{place}")));
    }
    names
}
