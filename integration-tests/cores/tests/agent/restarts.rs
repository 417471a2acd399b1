//! A machine that is restarted after its host was brought up, and before its lock is closed.

use crate::common::{Driver, authority, fails, kind, order, refuses};
use grayfin_agent_core::{
    EntryBody, LedgerEntry,
    entries::{Event, OrderResponse, Task},
    fence::{self, ReadmissionVerdict},
};
use grayfin_types::{Token, host_sequence::SequenceState, lost_state::Readmit, step::Step};

/// A host that was undone because its upgrade failed.
fn undone() -> Driver {
    let mut driver = Driver::running();
    let end = driver.finish(fails(Step::Upgrade));
    assert_eq!(end.as_ref().map(kind), Some("undone"));
    driver
}

#[test]
fn an_undone_host_is_restarted_after_a_reboot_before_its_lock_closes() {
    let mut driver = undone();
    let why = driver.lock().failure.clone();
    let from = driver.entries.len();
    driver.boot += 1;
    assert!(!driver.order(5, Task::Close), "its nodes are down, recorded or not");
    driver.turn(&mut |_| None);
    assert!(!driver.order(5, Task::Close), "it is recorded, and they are still down");
    assert_eq!(kind(&driver.lock().state()), "running");
    assert_eq!(driver.finish_well().as_ref().map(kind), Some("undone"));
    let expected = [
        "refused",
        "host-restarted",
        "refused",
        "undo-started quiesce 1",
        "undone quiesce",
        "ended undone",
    ];
    assert_eq!(driver.trace(from), expected);
    assert_eq!(driver.lock().failure, why, "why it was undone stays");
    assert!(driver.order(5, Task::Close));
}

#[test]
fn a_second_reboot_restarts_the_undo_again() {
    let mut driver = undone();
    driver.boot += 1;
    driver.turn(&mut |_| None);
    driver.turn(&mut |_| None);
    driver.boot += 1;
    driver.crash();
    let from = driver.entries.len();
    assert_eq!(driver.finish_well().as_ref().map(kind), Some("undone"));
    let expected = [
        "host-restarted",
        "undo-started stop 1",
        "undone stop",
        "undo-started quiesce 2",
        "undone quiesce",
        "ended undone",
    ];
    assert_eq!(driver.trace(from), expected);
}

/// The order to close may come before the sequence has noticed the new boot: nobody else starts the nodes then.
#[test]
fn a_host_that_is_up_on_the_new_version_is_started_again_first() {
    let mut driver = Driver::running();
    assert_eq!(driver.finish_well(), Some(SequenceState::Up));
    driver.boot += 1;
    assert!(!driver.order(5, Task::Close));
    let from = driver.entries.len();
    assert_eq!(driver.finish_well(), Some(SequenceState::Up));
    assert!(driver.trace(from).contains(&"started start 1".to_owned()));
    assert!(driver.order(5, Task::Close));
}

#[test]
fn a_host_that_was_never_touched_is_closed_all_the_same() {
    let mut driver = Driver::running();
    let end = driver.finish(refuses(Step::Guard));
    assert_eq!(end.as_ref().map(kind), Some("refused"));
    driver.boot += 1;
    assert!(driver.order(5, Task::Close));
}

/// Builds before this one closed such a lock. Their ledgers must be read.
#[test]
fn a_ledger_whose_lock_closed_right_after_a_reboot_is_read() {
    let mut driver = undone();
    driver.event(Event::HostRestarted { boot_id: "boot-2".to_owned() });
    let mut close = order(7, 5, Task::Close);
    close.authority = authority(1, 1);
    let answer = OrderResponse::accept(Some(SequenceState::Closed));
    let body = EntryBody::Ordered { order: Box::new(close), answer, boot_id: "boot-2".to_owned() };
    driver.entries.push(LedgerEntry { at_ms: 7, body });
    driver.crash();
    assert!(driver.state.lock.is_none());
}

/// Its ledger is whole, and its coordinators, which were put back, know nothing of the lock.
#[test]
fn an_operators_close_waits_until_the_host_is_at_an_end() {
    let readmit = Readmit {
        act_id: "readmission".to_owned(),
        fenced_up_to: Token(9),
        closes: Some(Token(5)),
        orders: [].into(),
        forget: false,
    };
    let taken = |driver: &Driver, stale_ledger| {
        let judged = fence::check_readmission(
            &driver.state,
            &authority(1, 1),
            &readmit,
            stale_ledger,
            &driver.boot_id(),
        );
        matches!(judged, ReadmissionVerdict::Record(_))
    };
    let mut driver = Driver::running();
    driver.turn(&mut |_| None);
    assert!(!taken(&driver, false), "a step that runs leaves the host half-way");
    assert!(taken(&driver, true), "an old ledger does not know what runs, and nothing of it does");
    let mut driver = undone();
    assert!(taken(&driver, false));
    driver.boot += 1;
    assert!(!taken(&driver, false), "what was brought back is down again");
    driver.finish_well();
    assert!(taken(&driver, false));
}
