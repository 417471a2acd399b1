//! What is stored keeps its meaning. A newer coordinator continues with the state and the log of an older
//! one, so a change of either needs another [`FORMAT_VERSION`], which an older one refuses.
//!
//! `tests/form.jsonl` has the commands of a rollout as they were stored once; its first line says in
//! which form, and what applying them made.

use std::{fs, path::Path};

use grayfin_coordinator_core::{
    FORMAT_VERSION, StampedCmd, State, apply, state::commands::ControlAction,
};
use grayfin_types::{
    plan::{CanarySpec, RecoveryPolicy},
    rollout::RolloutState,
    step::Step,
};

use crate::support::{
    model::host,
    world::{World, hasher, request},
};

/// Set to anything: what is applied now is the new form.
const WRITE: &str = "GRAYFIN_WRITE_FORM";

/// A rollout with much in it: temporary settings, a canary, messages that come twice, another
/// coordinator, an operator.
fn record() -> Vec<String> {
    let mut world = World::new(3);
    let mut message = request(CanarySpec::Off);
    message.recovery = Some(RecoveryPolicy::Suspend);
    assert!(world.start(&message).ready);
    world.twice = 10;
    world.until("db2 is down", |w| w.model.of_host(&host(2)).all(|n| !n.up));
    world.restart_coordinator();
    world.control(ControlAction::Pause);
    world.until_state(RolloutState::Paused);
    world.control(ControlAction::Resume);
    world.finish(RolloutState::Succeeded);
    world.stored
}

/// The form, and what applying these commands makes, as one line.
fn applied<'a>(commands: impl IntoIterator<Item = &'a str>) -> String {
    let (mut state, mut made) = (State::default(), String::new());
    for stored in commands {
        let stamped: StampedCmd = serde_json::from_str(stored).unwrap();
        // Nothing is added to what is stored, and nothing left out.
        made += &serde_json::to_string(&stamped).unwrap();
        let applied = apply(&mut state, &stamped, &hasher);
        assert_eq!(applied.violations, []);
        made += &serde_json::to_string(&applied.events).unwrap();
    }
    made += &serde_json::to_string(&state).unwrap();
    format!("form {FORMAT_VERSION}: {}", hasher(made.as_bytes()))
}

#[test]
fn stored_commands_make_what_they_always_made_in_this_form() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/form.jsonl");
    if std::env::var_os(WRITE).is_some() {
        let commands = record();
        let first = applied(commands.iter().map(String::as_str));
        fs::write(&file, format!("{first}\n{}\n", commands.join("\n"))).unwrap();
    }
    let text = fs::read_to_string(&file).unwrap();
    let mut lines = text.lines();
    let expected = lines.next().unwrap();
    assert_eq!(
        applied(lines),
        expected,
        "a command, the state, or what `apply` makes of them has changed: raise `FORMAT_VERSION` if a build with \
         the present one was delivered, then `{WRITE}=1 cargo test --workspace --test coordinator stored_commands`"
    );
}

/// Reports are stored as they came. An older build must see a newer format there, and no corruption.
#[test]
fn a_new_step_takes_a_new_form() {
    assert_eq!(
        Step::ALL.map(Step::name).join(" "),
        "stage guard quiesce stop backup upgrade start join",
        "a new step takes the next `FORMAT_VERSION`, and the ledger's next `VERSION`"
    );
}
