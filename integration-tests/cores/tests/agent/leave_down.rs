//! A failed lock is closed with its host down, and that host promises nothing until it is repaired.

use grayfin_agent_core::{
    entries::Task,
    fence::{self, PromiseVerdict},
    host_sequence::{ActionOutcome, NextAction},
};
use grayfin_types::{Token, host_sequence::SequenceState, plan::MaintenanceTurn, step::Step};

use crate::common::{CLUSTER, Driver, HOST, authority, fails, failure, plan};

fn ordered() -> Driver {
    let mut driver = Driver::running();
    driver.finish(|action| fails(Step::Join)(action));
    assert!(driver.order(5, Task::LeaveDown));
    driver
}

fn left_down() -> Driver {
    let mut driver = ordered();
    assert_eq!(driver.finish_well(), None);
    driver
}

fn promises(driver: &Driver) -> bool {
    [(CLUSTER, 1), (CLUSTER, 99), ("other", 99)].into_iter().any(|(cluster, token)| {
        let verdict = fence::check_promise(
            &driver.state,
            &authority(1, 1),
            &cluster.parse().unwrap(),
            Token(token),
            None,
        );
        !matches!(verdict, PromiseVerdict::Refuse(_))
    })
}

#[test]
fn the_mark_outlives_a_crash_a_reboot_and_a_checkpoint() {
    let mut driver = ordered();
    driver.crash();
    driver.boot += 1;
    assert_eq!(driver.finish_well(), None);
    driver.crash();
    driver.state = serde_json::from_value(serde_json::to_value(&driver.state).unwrap()).unwrap();
    assert!(!driver.order(5, Task::Run { plan: plan() }));
    assert!(
        driver.order(5, Task::Close) && driver.order(4, Task::Acknowledge) && !promises(&driver)
    );
    assert!(driver.order(5, Task::Acknowledge) && promises(&driver));
}

#[test]
fn only_a_rollout_that_brings_the_host_up_ends_the_mark() {
    let (mut driver, mut turn) = (left_down(), plan());
    turn.turn = Some(MaintenanceTurn {
        host: HOST.parse().unwrap(),
        tool: "yum".to_owned(),
        boot_id: None,
        renews: true,
        reboots: false,
    });
    assert!(driver.order(6, Task::Run { plan: turn }));
    driver.finish_well();
    driver.order(6, Task::Retry);
    driver.finish_well();
    assert!(driver.order(6, Task::Close) && !promises(&driver));
    driver.order(7, Task::Run { plan: plan() });
    driver.finish(fails(Step::Backup));
    assert!(driver.order(7, Task::Close) && !promises(&driver));
    driver.order(8, Task::Run { plan: plan() });
    driver.finish_well();
    assert!(!driver.order(8, Task::LeaveDown));
    assert!(driver.order(8, Task::Close) && promises(&driver));
}

#[test]
fn leave_down_is_refused_during_a_step_or_with_half_replaced_software() {
    for step in Step::ALL {
        assert!(!Driver::at(step).order(5, Task::LeaveDown), "{step}");
    }
    for stuck in Step::rollback_order() {
        let mut driver = Driver::running();
        driver.finish(|action| match action {
            NextAction::Undo { step, .. } if *step == stuck => {
                Some(ActionOutcome::Undid(stuck, Err(failure(stuck))))
            }
            _ => fails(Step::Upgrade)(action),
        });
        assert_eq!(driver.order(5, Task::LeaveDown), stuck != Step::Upgrade, "{stuck}");
    }
}

#[test]
fn a_host_that_cannot_be_released_keeps_its_lock_and_can_be_retried() {
    let mut driver = ordered();
    let end = driver.finish(|_| Some(ActionOutcome::Released(Err("held".to_owned()))));
    assert!(
        matches!(end, Some(SequenceState::Failed { message, first_start: true, .. }) if message.contains("left down: held"))
    );
    assert!(driver.order(5, Task::Retry));
    assert_eq!(driver.finish_well(), Some(SequenceState::Up));
}
