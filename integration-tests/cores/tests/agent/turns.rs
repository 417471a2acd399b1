//! The turn that another tool takes: the host is lent after the guard, and only its return leads to a close.

use grayfin_agent_core::{entries::Task, fence, host_sequence::NextAction};
use grayfin_types::{Token, host_sequence::SequenceState, plan::MaintenanceTurn, step::Step};

use crate::common::{CLUSTER, Driver, HOST, authority, fails, kind, plan, refuses};

fn ordered() -> Driver {
    let (mut driver, mut plan) = (Driver::default(), plan());
    let (host, tool) = (HOST.parse().unwrap(), "reboot".to_owned());
    plan.turn = Some(MaintenanceTurn { host, tool, boot_id: None, renews: true, reboots: false });
    assert!(driver.order(5, Task::Run { plan }));
    driver
}

fn lent() -> Driver {
    let mut driver = ordered();
    assert_eq!(driver.finish_well(), Some(SequenceState::Lent));
    driver
}

#[test]
fn a_host_that_is_lent_stays_so_whatever_happens_but_the_end_of_its_tool() {
    let mut driver = lent();
    assert_eq!(driver.trace(2), ["started guard 1", "finished guard", "ended lent"]);
    driver.crash();
    assert!(driver.order(5, Task::Abort) && driver.order(5, Task::Undo));
    assert!(!driver.order(5, Task::LeaveDown));
    assert_eq!(driver.finish_well(), Some(SequenceState::Lent));
    assert!(!driver.order(5, Task::Close));
    let cluster = CLUSTER.parse().unwrap();
    let promise = fence::check_promise(&driver.state, &authority(1, 1), &cluster, Token(6), None);
    assert!(matches!(promise, fence::PromiseVerdict::Refuse(_)));

    assert!(driver.order(5, Task::Retry));
    assert_eq!(driver.next(), NextAction::Check(Step::Join));
    assert!(driver.order(5, Task::Abort) && !driver.order(5, Task::Close));
    assert_eq!(driver.finish_well(), Some(SequenceState::Up));
    assert!(driver.order(5, Task::Close));
}

#[test]
fn after_each_reboot_the_nodes_are_waited_for() {
    let mut driver = lent();
    for _ in 0..2 {
        driver.boot += 1;
        assert!(!driver.order(5, Task::Close));
        let from = driver.entries.len();
        assert_eq!(driver.finish_well(), Some(SequenceState::Up));
        assert_eq!(
            driver.trace(from),
            ["host-restarted", "started join 1", "finished join", "ended up"]
        );
    }
}

#[test]
fn nodes_that_do_not_come_keep_the_lock_and_nothing_is_undone() {
    let mut driver = lent();
    driver.order(5, Task::Retry);
    assert_eq!(driver.finish(fails(Step::Join)).as_ref().map(kind), Some("failed"));
    assert!(!driver.order(5, Task::Close));
    assert!(driver.order(5, Task::Undo));
    assert_eq!(driver.finish_well(), Some(SequenceState::Up));
    assert!(!driver.trace(0).iter().any(|entry| entry.contains("undo")));
}

#[test]
fn no_host_is_lent_without_a_guard_of_this_boot_or_after_an_abort() {
    let mut driver = ordered();
    assert_eq!(driver.finish(refuses(Step::Guard)).as_ref().map(kind), Some("refused"));
    assert!(driver.order(5, Task::Retry));
    while !driver.lock().is_done(Step::Guard) {
        driver.turn(&mut |_| None);
    }
    let mut rebooted = driver.clone();
    rebooted.boot += 1;
    assert_eq!(rebooted.finish(refuses(Step::Guard)).as_ref().map(kind), Some("refused"));
    assert!(driver.order(5, Task::Abort));
    assert_eq!(driver.finish_well().as_ref().map(kind), Some("refused"));
    assert!(driver.order(5, Task::Close));
}
