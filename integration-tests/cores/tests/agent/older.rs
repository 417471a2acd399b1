//! Ledgers of builds that knew fewer steps.

use crate::common::{Driver, kind, refuses};
use grayfin_agent_core::{EntryBody, entries::Event};
use grayfin_types::{host_sequence::SequenceState, step::Step};

/// Reads a ledger as if the build that wrote it had not known a step.
fn read_without(driver: &mut Driver, step: Step) {
    driver.entries.retain(|entry| match &entry.body {
        EntryBody::Sequence {
            event: Event::Started { step: of, .. } | Event::Finished { step: of, .. },
            ..
        } => *of != step,
        _ => true,
    });
    driver.crash();
}

/// A host agent may be replaced by a newer one while its host is locked.
#[test]
fn a_lock_of_a_build_that_did_not_know_a_step_goes_on_from_where_it_is() {
    for step in Step::ALL.into_iter().filter(|step| *step > Step::Guard) {
        let mut driver = Driver::at(step);
        read_without(&mut driver, Step::Stage);
        assert_eq!(driver.lock().current_step(), Some(step));
        assert_eq!(driver.finish_well(), Some(SequenceState::Up), "{step}");
        assert!(!driver.trace(0).contains(&"started stage 1".to_owned()), "{step}");
    }
}

#[test]
fn a_lock_that_such_a_build_has_ended_is_read() {
    let mut driver = Driver::running();
    driver.finish(refuses(Step::Guard));
    read_without(&mut driver, Step::Stage);
    assert_eq!(kind(&driver.lock().state()), "refused");
}

#[test]
fn no_step_is_left_out_of_what_is_written() {
    let mut driver = Driver::running();
    let token = driver.state.open_token().unwrap();
    for event in [
        Event::Started { step: Step::Guard, attempt: 1 },
        Event::Started { step: Step::Upgrade, attempt: 1 },
    ] {
        assert!(!driver.try_write(EntryBody::Sequence { token, event }));
    }
}
