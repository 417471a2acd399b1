//! What a release has stored keeps working.
//!
//! `tests/released/format-N` has logs that the release of that format wrote. The first line of each is the digest of its
//! replay then. Never write them anew: if a test here fails, keep the old effect in `legacy`.

use std::{
    fs,
    path::{Path, PathBuf},
};

use grayfin_coordinator_core::{
    FORMAT_VERSION, StampedCmd, State, apply, state::commands::ControlAction,
};
use grayfin_types::{Code, rollout::RolloutState, step::Step, ways_out::WayKind};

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
        world::{REPAIR, World, hasher},
    },
};

/// Set at a release: the logs of its format are written, unless they exist.
const PIN: &str = "GRAYFIN_PIN_RELEASE";

/// The code of the log `failed-join`. `codes.txt` has the digests with each other code in its place.
const JOIN_CODE: Code = Code::JoinFailed;

fn released_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released")
}

fn take(world: &mut World, kind: WayKind) {
    for command in way(world, kind).unwrap().commands {
        assert_eq!(type_command(world, &command, FIX), [], "{command}");
        if !command.contains("package add") {
            world.until("its end", |it| it.rollout_state().is_some_and(RolloutState::is_final));
        }
    }
}

fn scenarios() -> [(&'static str, World); 5] {
    let mut failed_join = halted_in_join(JOIN_CODE);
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
    [
        ("failed-join", failed_join),
        ("failed-backup", failed_backup),
        ("repaired", repaired),
        ("acknowledged", acknowledged),
        ("halted-fleet", fleet),
    ]
}

/// The digest covers every response and event, and the last state.
fn replay(log: &str) -> (String, State) {
    let (mut state, mut effects) = (State::default(), String::new());
    for line in log.lines() {
        let command: StampedCmd = serde_json::from_str(line).unwrap();
        let applied = apply(&mut state, &command, &hasher);
        assert_eq!(applied.violations, []);
        effects += &serde_json::to_string(&(applied.response, applied.events)).unwrap();
    }
    effects += &serde_json::to_string(&state).unwrap();
    (hasher(effects.as_bytes()), state)
}

fn digest_with_code(log: &str, code: &str) -> String {
    replay(&log.replace(JOIN_CODE.as_str(), code)).0
}

fn pin(dir: &Path) {
    let scenarios = scenarios();
    fs::create_dir_all(dir).unwrap();
    for (name, world) in &scenarios {
        let log = world.stored.join("\n");
        let (digest, state) = replay(&log);
        assert!(state == world.state, "{name}");
        fs::write(dir.join(format!("{name}.jsonl")), format!("{digest}\n{log}\n")).unwrap();
    }
    let log = scenarios[0].1.stored.join("\n");
    let line = |code: &Code| format!("{code} {}\n", digest_with_code(&log, code.as_str()));
    fs::write(dir.join("codes.txt"), String::from_iter(Code::ALL.iter().map(line))).unwrap();
}

#[test]
fn released_logs_keep_their_effect() {
    let current = released_dir().join(format!("format-{FORMAT_VERSION}"));
    if std::env::var_os(PIN).is_some() && !current.exists() {
        pin(&current);
    }
    let list = |dir: &Path| fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    for dir in list(&released_dir()) {
        let mut states = Vec::new();
        for file in list(&dir).filter(|it| it.extension().is_some_and(|it| it == "jsonl")) {
            let text = fs::read_to_string(&file).unwrap();
            let (expected, log) = text.split_once('\n').unwrap();
            let (digest, state) = replay(log);
            assert_eq!(digest, expected, "{}", file.display());
            let snapshot = serde_json::to_string(&state).unwrap();
            assert!(serde_json::from_str::<State>(&snapshot).unwrap() == state);
            states.push(state);
        }
        assert!(states.iter().any(|it| !it.failures.is_empty()));
        assert!(states.iter().any(|it| !it.fleet.fleet_rollouts.is_empty()));
        assert!(states.iter().flat_map(|it| it.rollouts.values()).any(|it| it.halted.is_some()));

        let text = fs::read_to_string(dir.join("failed-join.jsonl")).unwrap();
        let log = text.split_once('\n').unwrap().1;
        for line in fs::read_to_string(dir.join("codes.txt")).unwrap().lines() {
            let (code, expected) = line.split_once(' ').unwrap();
            assert_eq!(digest_with_code(log, code), expected, "the verdict of {code}");
        }
    }
}

#[test]
fn a_halt_of_format_14_shows_the_repair_instead_of_its_stored_advice() {
    let text = fs::read_to_string(released_dir().join("format-14/halted-fleet.jsonl")).unwrap();
    let mut world = World::new(3);
    world.state = replay(text.split_once('\n').unwrap().1).1;
    let halted = world.state.active_rollout(&cluster()).unwrap();
    assert!(halted.halted.as_ref().unwrap().remedy.contains("rollout retry"));
    world.id = halted.id.clone();
    let wait = world.screen().waits.into_iter().find(|it| it.code == Code::StartFailed);
    assert_eq!(wait.unwrap().remedy, REPAIR);
}
