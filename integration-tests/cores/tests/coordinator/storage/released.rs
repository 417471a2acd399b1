//! What a release has stored opens whole. `tests/released/README.md` describes the files.

use std::{
    fs,
    path::{Path, PathBuf},
};

use data_encoding::HEXLOWER;
use grayfin_coordinator_core::{
    FORMAT_VERSION, StampedCmd, State, apply,
    apply::{check_invariants, event_log},
    migrate,
    state::commands::ControlAction,
};
use grayfin_types::{Code, reason::Reason, rollout::RolloutState, step::Step, ways_out::WayKind};
use serde_json::Value;

use crate::{
    new_version::serving::CANARY,
    repairs::{
        failures::{FIX, aborted_after, begin_in_fleet, launch_fleet},
        halts::{fail_join, halted_in_join},
        repair::halt,
        ways_out::way,
    },
    support::{
        agent::Fault,
        model::{cluster, host},
        typing::type_command,
        world::{REPAIR, World},
    },
};

/// Set at a release: the files of its format are written, unless they exist.
const PIN: &str = "GRAYFIN_PIN_RELEASE";

/// Each has a directory.
const FORMATS: [u8; 12] = [2, 8, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19];

fn released_dir(format: u8) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/released/format-{format}"))
}

fn read_lines(format: u8, file: &str) -> Vec<String> {
    let text = fs::read_to_string(released_dir(format).join(file)).unwrap();
    text.lines().map(str::to_owned).collect()
}

fn stored_states(format: u8) -> Vec<Value> {
    read_lines(format, "states.jsonl").iter().map(|it| serde_json::from_str(it).unwrap()).collect()
}

fn halted_state(format: u8) -> State {
    migrate(stored_states(format).remove(0)).unwrap()
}

fn sha256(bytes: &[u8]) -> String {
    HEXLOWER.encode(ring::digest::digest(&ring::digest::SHA256, bytes).as_ref())
}

fn take(world: &mut World, kind: WayKind) {
    for command in way(world, kind).unwrap().commands {
        assert_eq!(type_command(world, &command, FIX), [], "{command}");
        if !command.contains("package add") {
            world.until("its end", |it| it.rollout_state().is_some_and(RolloutState::is_final));
        }
    }
}

/// The first one is halted, with an open lock.
fn scenarios() -> [World; 5] {
    let mut failed_join = halted_in_join(Code::JoinFailed);
    failed_join.control(ControlAction::LeaveDown);
    failed_join.finish(RolloutState::Aborted);

    let mut failed_backup = World::started(3, CANARY);
    failed_backup.agents.get_mut(&host(2)).unwrap().fault = Some(Fault::Fail(Step::Backup));
    failed_backup.until_halted();
    failed_backup.agents.get_mut(&host(2)).unwrap().fault = None;
    failed_backup.abort();

    let mut repaired = halt(World::new(3));
    repaired.control(ControlAction::RollbackHost);
    take(&mut repaired, WayKind::Fix);

    let mut acknowledged = aborted_after(Code::NodeExited);
    take(&mut acknowledged, WayKind::Acknowledge);

    let mut fleet = World::new(3);
    launch_fleet(&mut fleet);
    assert!(begin_in_fleet(&mut fleet, false).ready);
    fail_join(&mut fleet, 3, Code::StartFailed);
    [fleet, failed_join, failed_backup, repaired, acknowledged]
}

/// Applies a log by today's rules. Returns the state and the events.
fn replay(log: &[String]) -> (State, Vec<String>) {
    let (mut state, mut events) = (State::default(), Vec::new());
    for line in log {
        let command: StampedCmd = serde_json::from_str(line).unwrap();
        let applied = apply(&mut state, &command, &sha256);
        assert_eq!(applied.violations, []);
        events.extend(applied.events.iter().map(event_log::encode));
    }
    (state, events)
}

fn pin(dir: &Path) {
    let write =
        |file, lines: &[String]| fs::write(dir.join(file), lines.join("\n") + "\n").unwrap();
    let logs = scenarios().map(|world| world.stored);
    fs::create_dir(dir).unwrap();
    write("log.jsonl", &logs[0]);
    write("events.jsonl", &replay(&logs[0]).1);
    write("states.jsonl", &logs.map(|log| serde_json::to_string(&replay(&log).0).unwrap()));
}

/// Lists the paths of the values in `old` that `new` lacks. It may have more, also in a list.
fn lost_paths(old: &Value, new: &Value, path: &str) -> Vec<String> {
    match old {
        Value::Object(fields) => fields
            .iter()
            .flat_map(|(key, value)| lost_paths(value, &new[key], &format!("{path}/{key}")))
            .collect(),
        Value::Array(items) => {
            let candidates = new.as_array().map_or(&[Value::Null][..], Vec::as_slice);
            let closest = |item| {
                let losses = candidates.iter().map(|it| lost_paths(item, it, path));
                losses.min_by_key(Vec::len).unwrap_or_else(|| vec![path.to_owned()])
            };
            items.iter().flat_map(closest).collect()
        }
        _ if old == new => Vec::new(),
        _ => vec![path.to_owned()],
    }
}

/// Puts the fields of a halt where they are today.
fn with_todays_names(mut stored: Value) -> Value {
    for rollout in stored["rollouts"].as_object_mut().unwrap().values_mut() {
        for (old, new) in [("halted", "reason"), ("halted_ms", "at_ms"), ("halt_causes", "causes")]
        {
            if let Some(value) = rollout.as_object_mut().unwrap().remove(old) {
                rollout["halt"][new] = value;
            }
        }
    }
    stored
}

#[test]
fn every_value_of_a_released_state_is_kept() {
    let current = released_dir(FORMAT_VERSION);
    if std::env::var_os(PIN).is_some() && !current.exists() {
        pin(&current);
    }
    for format in FORMATS {
        for stored in stored_states(format) {
            let state = migrate(stored.clone()).unwrap();
            assert_eq!(check_invariants(&state), [], "format {format}");
            let migrated = serde_json::to_value(&state).unwrap();
            assert!(migrate(migrated.clone()).unwrap() == state, "format {format}, a second time");

            let mut lost = lost_paths(&with_todays_names(stored), &migrated, "");
            // Nothing reads these two. The other tests here follow the rest.
            lost.retain(|path| !path.ends_with("/late_stop_ms") && path != "/last_debt");
            if format <= 14 {
                lost.retain(|path| !path.contains("/halt_cause/") && !path.ends_with("/remedy"));
            }
            assert_eq!(lost, [""; 0], "format {format}");
        }
    }
}

#[test]
fn a_released_halt_keeps_its_lock_and_shows_the_repair() {
    for format in FORMATS {
        let mut world = World::new(3);
        world.state = halted_state(format);
        let rollout = world.state.active_rollout(&cluster()).unwrap();
        assert_eq!(rollout.state, RolloutState::Halted);
        assert!(world.state.lock_of(&rollout.id).is_some() && rollout.halt.at_ms.is_some());

        let code = rollout.halt.reason.as_ref().unwrap().code;
        world.id = rollout.id.clone();
        let wait = world.screen().waits.into_iter().find(|it| it.code == code);
        assert_eq!(wait.unwrap().remedy, REPAIR, "format {format}");
    }
}

#[test]
fn a_halt_of_format_14_keeps_its_first_and_its_later_cause() {
    let state = halted_state(14);
    let causes = &state.active_rollout(&cluster()).unwrap().halt.causes;
    assert_eq!(
        Vec::from_iter(causes.iter().map(|it| it.code)),
        [Code::NodeDown, Code::WritesRefused]
    );
}

#[test]
fn causes_that_a_later_release_found_for_a_halt_of_format_14_stay() {
    let mut stored = stored_states(14).remove(0);
    let cause = Reason::new(Code::NodeHung, "node2", "it does not answer", "see its log");
    stored["rollouts"]["r1"]["halt_causes"] = serde_json::to_value([&cause]).unwrap();
    assert_eq!(migrate(stored).unwrap().active_rollout(&cluster()).unwrap().halt.causes, [cause]);
}

#[test]
fn a_released_upgrade_names_the_version_for_a_rollback() {
    for format in FORMATS {
        let record = halted_state(format).upgrade_record(&cluster());
        assert!(record.is_some_and(|it| it.previous < it.newest), "format {format}");
    }
}

#[test]
fn released_events_verify_until_a_byte_is_changed() {
    for format in FORMATS {
        let mut events = read_lines(format, "events.jsonl");
        event_log::verify(&events, &sha256).unwrap();
        // Today's types do not have `late_stop_ms`, and the hash still covers it.
        let field = if format <= 18 { "\"late_stop_ms\":" } else { "\"bytes\":" };
        events[0] = events[0].replace(field, &format!("{field}1"));
        event_log::verify(&events, &sha256).unwrap_err();
    }
}

/// A member has only the end of it left.
#[test]
fn a_released_log_is_applied_by_todays_rules() {
    for format in FORMATS {
        let (state, migrated) = (replay(&read_lines(format, "log.jsonl")).0, halted_state(format));
        assert_eq!(state.active_rollout(&cluster()).unwrap().state, RolloutState::Halted);
        // Format 2 prepared hosts without a command, so today its log locks none.
        assert!(state.locks == migrated.locks || format == 2, "format {format}");
        assert_eq!(state.coordinators, migrated.coordinators, "format {format}");
        assert_eq!(state.joining, migrated.joining, "format {format}");
        assert_eq!(state.fleet.freezes, migrated.fleet.freezes, "format {format}");
    }
}
