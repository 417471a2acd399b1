//! What a ledger says of the temporary settings of its host's DolphinDB controller (S10).

use grayfin_agent_core::{
    EntryBody, LedgerEntry, fold,
    state::RecordedSettings,
    temporary_settings::{may_have_pending_calls, planned_changes},
};
use grayfin_types::{
    ClusterId, Token,
    temporary_settings::{TemporarySetting, TemporarySettings},
};

use crate::common::{CLUSTER, Driver};

const RECOVERY: TemporarySetting = TemporarySetting::SuspendedRecovery;
const INTERVAL: TemporarySetting = TemporarySetting::RestartInterval { original_s: 60 };

fn cluster() -> ClusterId {
    CLUSTER.parse().unwrap()
}

fn asked(version: u64, lock: Option<u64>) -> TemporarySettings {
    TemporarySettings { version, lock: lock.map(Token), changes: vec![RECOVERY, INTERVAL] }
}

fn write(driver: &mut Driver, asked: TemporarySettings, changed: Vec<TemporarySetting>) {
    driver.write(EntryBody::Temporary { cluster: cluster(), asked, changed });
}

#[test]
fn the_original_value_of_a_setting_is_recorded_once_and_kept_until_restored() {
    let mut driver = Driver::default();
    let of = |driver: &Driver, asked, interval_s| {
        planned_changes(&driver.state, &cluster(), &asked, interval_s)
    };
    let own = TemporarySetting::RestartInterval { original_s: 30 };
    let first = of(&driver, asked(1, Some(5)), Some(30));
    assert_eq!(first, [RECOVERY, own], "the value of this controller, not that of another one");
    write(&mut driver, asked(1, Some(5)), first);
    // It is 0 by now, and that is this host agent's own doing.
    assert_eq!(of(&driver, asked(2, Some(5)), Some(0)), [RECOVERY, own]);
    assert_eq!(of(&driver, asked(3, None), Some(0)), [RECOVERY, own]);
    write(&mut driver, asked(3, None), Vec::new());
    assert_eq!(
        of(&driver, asked(4, Some(6)), Some(0)),
        [RECOVERY, TemporarySetting::RestartInterval { original_s: 0 }]
    );
    // What is older than the newest that is known never gets into the ledger.
    let old =
        EntryBody::Temporary { cluster: cluster(), asked: asked(2, Some(5)), changed: vec![] };
    assert!(driver.state.clone().apply(&LedgerEntry { at_ms: 0, body: old }).is_err());
}

/// Another ledger, or an older host agent, may have changed the controller.
#[test]
fn a_ledger_that_knows_of_nothing_restores_what_the_coordinators_know() {
    let driver = Driver::default();
    let of = |asked, interval_s| planned_changes(&driver.state, &cluster(), &asked, interval_s);
    assert_eq!(of(asked(2, None), Some(0)), [RECOVERY, INTERVAL]);
    assert_eq!(of(asked(2, Some(5)), Some(0)), [RECOVERY, INTERVAL]);
    let own = TemporarySetting::RestartInterval { original_s: 30 };
    assert_eq!(of(asked(2, Some(5)), Some(30)), [RECOVERY, own]);
    assert_eq!(
        of(asked(1, Some(5)), Some(0)),
        [RECOVERY, TemporarySetting::RestartInterval { original_s: 0 }]
    );
}

/// A host agent dies while its controller has a call. The next process knows only what the ledger says.
#[test]
fn settings_count_as_restored_only_after_pending_calls_of_an_earlier_process() {
    let mut driver = Driver::default();
    let left = |driver: &Driver, asked| may_have_pending_calls(&driver.state, &cluster(), &asked);
    assert!(!left(&driver, asked(1, Some(5))));
    write(&mut driver, asked(1, Some(5)), vec![RECOVERY]);
    assert!(!left(&driver, asked(2, Some(5))) && left(&driver, asked(2, None)));
    write(&mut driver, asked(2, None), vec![RECOVERY]);
    assert!(left(&driver, asked(2, None)) && left(&driver, asked(3, Some(6))));
    // Whoever wrote this has waited: so the next lock need not, even after one more death.
    write(&mut driver, asked(2, None), Vec::new());
    assert!(!left(&driver, asked(3, Some(6))));
}

/// A host joined anew, seconds after its last host agent died with a call to the controller.
#[test]
fn a_new_ledger_waits_for_calls_of_which_the_one_before_it_knew() {
    let mut driver = Driver::default();
    let left = |driver: &Driver, asked| may_have_pending_calls(&driver.state, &cluster(), &asked);
    assert!(left(&driver, asked(2, None)) && left(&driver, asked(2, Some(5))));
    write(&mut driver, asked(2, None), Vec::new());
    assert!(!left(&driver, asked(3, Some(6))));
}

/// A ledger of `d94d4b6`: the interval was changed, restored and begun to be changed again, and it is not sure that
/// recovery was suspended.
#[test]
fn settings_changed_by_an_older_host_agent_must_still_be_restored() {
    let lines = include_str!("../ledger-with-debts.jsonl").lines();
    let entries: Vec<LedgerEntry> = lines.map(|line| serde_json::from_str(line).unwrap()).collect();
    let state = fold(&entries).unwrap();
    let known = state.recorded_settings(&cluster());
    assert_eq!(
        known,
        RecordedSettings { changed: vec![RECOVERY, INTERVAL], ..RecordedSettings::default() }
    );
    assert_eq!(planned_changes(&state, &cluster(), &asked(2, None), Some(0)), [RECOVERY, INTERVAL]);
}
