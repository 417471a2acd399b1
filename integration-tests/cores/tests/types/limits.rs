//! How long steps may take.

use grayfin_types::{
    plan::{self, Policy},
    step::{Direction, Step},
};

#[test]
fn every_step_has_a_limit_and_silly_policies_do_not_overflow() {
    let silly = Policy { start_timeout_ms: u64::MAX, ..Policy::default() };
    for step in Step::ALL {
        for direction in [Direction::Forward, Direction::Undo] {
            assert!(plan::step_timeout_ms(step, direction, &Policy::default(), 4) > 60_000);
            assert!(plan::step_timeout_ms(step, direction, &silly, usize::MAX) > 60_000);
        }
    }
}

#[test]
fn the_default_recovery_is_read_by_both_names_and_stored_by_the_older() {
    for name in ["auto", "allow"] {
        let policy: Policy =
            serde_json::from_value(serde_json::json!({ "recovery": name })).unwrap();
        assert_eq!(policy, Policy::default());
        assert_eq!(serde_json::to_value(policy).unwrap()["recovery"], "allow");
    }
}
