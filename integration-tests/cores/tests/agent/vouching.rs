//! What an operator vouches for belongs to one lock.

use grayfin_agent_core::entries::Task;
use grayfin_types::{
    host_sequence::SequenceState,
    step::Step,
    vouch::{Vouch, VouchedFact},
};

use crate::common::{Driver, plan};

#[test]
fn a_vouch_outlasts_a_crash_and_ends_with_its_lock() {
    let (fact, text) = (VouchedFact::Version, String::new());
    let vouch = Vouch { fact, answer: text.clone(), reason: text, by: "ann".to_owned() };
    let task = || Task::Vouch { vouch: vouch.clone() };
    let mut driver = Driver::at(Step::Join);
    assert!(!driver.order(4, task()) && driver.lock().captured(&fact.key()).is_none());
    assert!(driver.order(5, task()));
    driver.crash();
    assert!(driver.lock().captured(&fact.key()).is_some());
    assert_eq!(driver.finish_well(), Some(SequenceState::Up));
    assert!(driver.order(5, Task::Close) && !driver.order(5, task()));
    assert!(driver.order(6, Task::Run { plan: plan() }));
    assert!(driver.lock().captured(&fact.key()).is_none());
}
