//! The judge of the rules that tests guard which the simulator does not reach.

#[test]
fn the_rules_that_are_guarded_here_cannot_be_broken_unnoticed() {
    mutation_tests::every_mutation_is_caught(concat!(
        env!("CARGO_PKG_NAME"),
        "/",
        env!("CARGO_CRATE_NAME")
    ))
    .unwrap();
}
