//! Compaction forgets nothing that counts, whenever the power is lost.

use std::fs;

use grayfin_agent_core::entries::{Order, OrderResponse};
use grayfin_types::{
    lost_state::Readmit,
    plan::{CanaryOrder, CanarySpec, HostPlan, Plan},
    temporary_settings::{TemporarySetting, TemporarySettings},
};

use super::*;
use crate::{
    files::temp_path,
    ledger::{
        checkpoint::{Checkpoint, REPORTS_KEPT},
        log::COMPACT_AFTER,
    },
    testing::take_turn,
};

fn plan() -> Plan {
    let hosts = ["host43", "host44", "host45"].map(|host| HostPlan::minimal(host.parse().unwrap()));
    Plan::minimal("trade".parse().unwrap(), "2.00.8.12".parse().unwrap(), hosts.to_vec())
}

fn authority() -> LeaderEpoch {
    LeaderEpoch { group: "g".to_owned(), incarnation: Incarnation(1), term: Term(1) }
}

fn order(ledger: &Ledger, token: Token, task: Task) {
    let cluster = plan().cluster;
    let number = ledger.state(|state| state.last_order_number(&cluster).next());
    let rollout = "r1".parse().unwrap();
    let order = Box::new(Order { authority: authority(), cluster, number, token, rollout, task });
    let (answer, boot_id) = (OrderResponse::accept(None), "b".to_owned());
    ledger.append(EntryBody::Ordered { order, answer, boot_id }).unwrap();
}

/// Opens a lock, notes a backup in it, and leaves it open.
fn back_up(ledger: &Ledger, digest: &str) -> Token {
    let token = Token(floor(ledger) + 1);
    order(ledger, token, Task::Run { plan: Box::new(plan()) });
    let write = |event| ledger.append(EntryBody::Sequence { token, event }).unwrap();
    for step in Step::ALL.into_iter().filter(|step| *step < Step::Backup) {
        write(Event::Started { step, attempt: 1 });
        let (seen, units_down) = (String::new(), Vec::new());
        write(Event::Finished {
            brief: None,
            step,
            detail: seen,
            took_ms: 1,
            backup: None,
            units_down,
            missing_objects: Vec::new(),
            failed_scripts: Vec::new(),
            script_warnings: Vec::new(),
            processes: None,
        });
    }
    write(Event::Started { step: Step::Backup, attempt: 1 });
    let value = serde_json::json!({ "name": "b1", "digest": digest });
    write(Event::Journal { step: Step::Backup, key: "taken".to_owned(), value });
    token
}

fn readmit(ledger: &Ledger, closes: Option<Token>) {
    let (act_id, fenced_up_to) = (format!("act{}", ledger.position()), Token(floor(ledger)));
    let readmit = Readmit { act_id, fenced_up_to, closes, orders: [].into(), forget: false };
    ledger.append(EntryBody::Readmitted { readmit, authority: authority() }).unwrap();
}

/// Gives every part of the state a value.
fn fill(ledger: &Ledger) {
    ledger.append(EntryBody::Welcomed { authority: authority(), membership: 7 }).unwrap();
    take_turn(ledger, &plan()).unwrap();
    readmit(ledger, None);
    let canary = CanaryOrder::new("r1".parse().unwrap(), 1, CanarySpec::New { rows_per_second: 5 });
    order(ledger, Token(0), Task::Stage { plan: Box::new(plan()) });
    order(ledger, Token(0), Task::CanaryStop { canary: canary.clone() });
    order(ledger, Token(0), Task::CanaryCheck { canary: canary.clone() });
    order(ledger, Token(0), Task::CanaryStart { canary });
    let changed = vec![TemporarySetting::RestartInterval { original_s: 30 }];
    let asked = TemporarySettings { version: 1, lock: Some(Token(9)), changes: changed.clone() };
    ledger.append(EntryBody::Temporary { cluster: plan().cluster, asked, changed }).unwrap();
}

fn compact(ledger: &Ledger) -> Result<(), Error> {
    ledger.lock_writer().compact(ledger.host())
}

/// All that others can learn from a ledger: its state, every running hash, and its newest reports.
fn observable_state(ledger: &Ledger) -> (State, Vec<LedgerMark>, Vec<Report>) {
    let marks = (1..=ledger.position()).map(|position| ledger.mark(Some(position))).collect();
    let (mut reports, upto) = ledger.reports_after(0, usize::MAX).unwrap();
    assert_eq!(upto, ledger.position());
    reports.drain(..reports.len().saturating_sub(REPORTS_KEPT));
    (ledger.state(State::clone), marks, reports)
}

/// Bytes without the preallocated room.
fn used(bytes: &[u8]) -> usize {
    bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)
}

#[test]
fn a_thousand_turns_leave_only_their_running_hashes() {
    let file = LossyFile::default();
    let ledger = open(&file).unwrap();
    (0..10).for_each(|_| take_turn(&ledger, &plan()).unwrap());
    let (ten, early) = (used(&file.durable_bytes()) as u64, ledger.mark(None));
    (10..1000).for_each(|_| take_turn(&ledger, &plan()).unwrap());
    let thousand = used(&file.durable_bytes()) as u64;
    // A hash takes 22 letters; a report less than 400.
    let bound = COMPACT_AFTER + 22 * ledger.position() + 400 * REPORTS_KEPT as u64;
    assert!(thousand < bound && bound < 100 * ten / 3, "{ten} {thousand} {bound}");
    let again = open(&file).unwrap();
    assert_eq!(observable_state(&again), observable_state(&ledger));
    assert_eq!(
        again.mark(Some(early.position)),
        early,
        "coordinators from an old backup ask for it"
    );
    assert_eq!(floor(&again), 3000);
}

#[test]
fn the_ledger_survives_any_sequence_of_appends_compactions_and_power_losses() {
    for seed in 0..8_u64 {
        let mut dice = seed;
        let mut roll = |sides: u64| {
            dice = dice
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (dice >> 33) % sides
        };
        let file = LossyFile::default();
        let mut ledger = open(&file).unwrap();
        fill(&ledger);
        for _ in 0..12 {
            (0..roll(3)).for_each(|_| take_turn(&ledger, &plan()).unwrap());
            let before = observable_state(&ledger);
            let is_cut_short = roll(2) == 0;
            if is_cut_short {
                file.fail_next_sync();
            }
            assert_eq!(compact(&ledger).is_err(), is_cut_short);
            if is_cut_short {
                // The old file may come back, without it.
                let refused = ledger.append(EntryBody::EpochAdvanced { authority: authority() });
                assert!(matches!(refused, Err(Error::Poisoned { .. })), "{refused:?}");
            }
            match roll(4) {
                0 => file.lose_power(),
                1 => file.lose_power_keeping(|_| true),
                2 if !is_cut_short => continue,
                _ => {}
            }
            ledger = open(&file).unwrap();
            assert_eq!(observable_state(&ledger), before, "seed {seed}");
        }
        let before = observable_state(&ledger);
        file.lose_power();
        assert_eq!(observable_state(&open(&file).unwrap()), before, "seed {seed}");
    }
}

#[test]
fn a_real_file_keeps_its_backups_its_marks_and_its_room() {
    let folder = tempfile::tempdir().unwrap();
    let (path, host) = (folder.path().join(FILE), "host43".parse().unwrap());
    let open = || {
        let ledger = Ledger::open(folder.path(), &host).unwrap();
        ledger.with_high_water_marks([folder.path().to_owned()], Generation(1))
    };
    let token = back_up(&open(), "d1");
    let ledger = open();
    assert!(compact(&ledger).is_err(), "a lock is open");
    assert_eq!(peek(folder.path()).unwrap().open_token(), Some(token));
    readmit(&ledger, Some(token));
    fill(&ledger);
    let older = fs::read(&path).unwrap();
    // A crash has left more than the new file takes.
    fs::write(temp_path(&path), vec![1; 1 << 20]).unwrap();
    for _ in 0..2 {
        ledger.reserve(LOCK_ROOM).unwrap();
        compact(&ledger).unwrap();
        let bytes = fs::read(&path).unwrap();
        assert!((bytes.len() - used(&bytes)) as u64 >= LOCK_ROOM);
        take_turn(&ledger, &plan()).unwrap();
    }
    assert!(!temp_path(&path).exists());
    assert!(
        has_taken_backup(folder.path(), "d1").unwrap()
            && !has_taken_backup(folder.path(), "d2").unwrap()
    );
    assert_eq!(peek(folder.path()).unwrap(), ledger.state(State::clone));
    assert_eq!(
        (observable_state(&open()), open().stale_reason()),
        (observable_state(&ledger), None)
    );

    // An older copy is still told, also when it was compacted itself and has grown beyond the mark.
    let newest = ledger.mark(None);
    fs::write(&path, older).unwrap();
    let old = open();
    compact(&old).unwrap();
    readmit(&old, None);
    (0..3).for_each(|_| take_turn(&old, &plan()).unwrap());
    assert!(old.position() > newest.position && old.mark(Some(newest.position)) != newest);
    assert!(open().stale_reason().is_some());
}

#[test]
fn a_disk_without_room_for_a_second_file_refuses_no_entry() {
    let file = LossyFile::default();
    let ledger = open(&file).unwrap();
    file.set_capacity(Some(6 << 20));
    let grow = || (0..200).for_each(|_| take_turn(&ledger, &plan()).unwrap());
    grow();
    let long = used(&file.durable_bytes());
    assert!(long as u64 > COMPACT_AFTER, "{long}");
    assert_eq!(observable_state(&open(&file).unwrap()), observable_state(&ledger));
    file.set_capacity(None);
    grow();
    assert!(used(&file.durable_bytes()) < long, "it is retried");
}

#[test]
fn a_damaged_checkpoint_is_never_taken_for_an_incomplete_entry() {
    let file = LossyFile::default();
    let ledger = open(&file).unwrap();
    fill(&ledger);
    compact(&ledger).unwrap();
    let mut good = file.durable_bytes();
    good.truncate(used(&good));
    for at in (16..good.len()).step_by(97) {
        let (mut flipped, mut holed) = (good.clone(), good.clone());
        flipped[at] ^= 4;
        holed[at..].fill(0);
        for bytes in [flipped, holed, good[..at].to_vec()] {
            let error = open(&LossyFile::from_bytes(bytes)).unwrap_err();
            assert!(matches!(error, Error::Damaged { .. }), "{at}: {error}");
        }
    }
}

#[test]
fn a_ledger_of_an_earlier_build_is_compacted_whole() {
    let bytes = include_bytes!("../../../../integration-tests/fuzzing/corpus/ledger/good");
    let file = LossyFile::from_bytes(bytes.to_vec());
    let open = || {
        Ledger::open_with_storage(Box::new(file.clone()), Path::new("l"), &"db1".parse().unwrap())
    };
    let ledger = open().unwrap();
    let before = observable_state(&ledger);
    assert!(before.0.position > 1);
    compact(&ledger).unwrap();
    assert_eq!(observable_state(&open().unwrap()), before);
}

/// Fails when the state gets a field without a default, or when one is renamed or removed.
#[test]
fn a_checkpoint_of_an_earlier_build_is_read_whole() {
    fn is_within(old: &serde_json::Value, new: &serde_json::Value) -> bool {
        match old.as_object() {
            Some(old) => {
                // Plans have lost these two, which had no effect.
                let mut kept = old
                    .iter()
                    .filter(|(key, _)| !["late_stop_ms", "windows"].contains(&key.as_str()));
                kept.all(|(key, it)| new.get(key).is_some_and(|new| is_within(it, new)))
            }
            None => old.is_array() == new.is_array() && (old.is_array() || old == new),
        }
    }
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/earlier/checkpoint.json");
    let stored = fs::read_to_string(file).unwrap();
    let read: Checkpoint = serde_json::from_str(&stored).unwrap();
    let (old, new) = (serde_json::from_str(&stored).unwrap(), serde_json::to_value(read).unwrap());
    assert!(is_within(&old, &new), "{new}");
}
