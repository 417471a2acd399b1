//! Staging: repeated after a crash, replaced by a newer order, ended once.

use crate::common::{self, CLUSTER, Driver, failure, plan, success};
use grayfin_agent_core::{
    EntryBody,
    entries::{self, StagingEvent, Task},
    host_sequence::ATTEMPTS_MAX,
    staging::{self, StagingAction},
    state::{Staging, StagingState},
};
use grayfin_types::{Code, OrderNumber, Token, step::Step};

fn staged(driver: &Driver) -> &Staging {
    let cluster = CLUSTER.parse().unwrap();
    driver.state.cluster(&cluster).unwrap().staging.as_ref().unwrap()
}

fn body(number: u64, event: StagingEvent) -> EntryBody {
    EntryBody::Staging { cluster: CLUSTER.parse().unwrap(), number: OrderNumber(number), event }
}

#[test]
fn staging_is_begun_again_after_a_crash_and_ends_once() {
    let mut driver = Driver::default();
    assert!(driver.order(0, Task::Stage { plan: plan() }));
    for attempt in 1..=2 {
        let StagingAction::Run { intent, .. } = staging::next_action(staged(&driver), None) else {
            unreachable!()
        };
        assert_eq!(intent, StagingEvent::Started { attempt });
        driver.write(body(1, intent));
        driver.crash();
    }
    let StagingAction::Write(event) = staging::next_action(staged(&driver), Some(&Ok(success())))
    else {
        unreachable!()
    };
    driver.write(body(1, event.clone()));
    assert_eq!(staging::next_action(staged(&driver), None), StagingAction::Idle);
    assert!(!driver.try_write(body(1, event)), "it ends once");
    let told =
        entries::entry_report(&common::HOST.parse().unwrap(), 4, "c", &driver.entries[3]).unwrap();
    assert_eq!((told.step, told.token, told.position), (Step::Stage, Token(0), 4));
    assert!(told.cluster.is_some(), "a machine may serve several");
}

#[test]
fn a_newer_order_replaces_an_older_one() {
    let mut driver = Driver::default();
    assert!(driver.order(0, Task::Stage { plan: plan() }));
    assert!(driver.order(0, Task::Stage { plan: plan() }));
    let late = StagingEvent::Started { attempt: 1 };
    assert!(!driver.try_write(body(1, late.clone())), "the older one is over");
    assert!(driver.try_write(body(2, late)));
}

#[test]
fn staging_ends_on_a_failure_or_after_repeated_crashes() {
    let mut driver = Driver::default();
    assert!(driver.order(0, Task::Stage { plan: plan() }));
    let failed = Err(failure(Step::Stage));
    let StagingAction::Write(event) = staging::next_action(staged(&driver), Some(&failed)) else {
        unreachable!()
    };
    driver.write(body(1, event));
    assert_eq!(staged(&driver).stage, StagingState::Failed);

    assert!(driver.order(0, Task::Stage { plan: plan() }));
    for attempt in 1..=ATTEMPTS_MAX {
        driver.write(body(2, StagingEvent::Started { attempt }));
    }
    let StagingAction::Write(StagingEvent::Failed { code, .. }) =
        staging::next_action(staged(&driver), None)
    else {
        unreachable!()
    };
    assert_eq!(code, Code::Internal);
}
