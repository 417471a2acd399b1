//! How long steps may take.

use grayfin_types::{
    plan::{self, Policy},
    step::Step,
};

#[test]
fn every_step_has_a_limit_and_silly_policies_do_not_overflow() {
    let silly = Policy { start_timeout_ms: u64::MAX, ..Policy::default() };
    for step in Step::ALL {
        for undo in [false, true] {
            assert!(plan::step_timeout_ms(step, undo, &Policy::default(), 4) > 60_000);
            assert!(plan::step_timeout_ms(step, undo, &silly, usize::MAX) > 60_000);
        }
    }
}
