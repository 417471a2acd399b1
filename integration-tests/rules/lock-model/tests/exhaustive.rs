//! S1 to S3 hold in every reachable state within small bounds, and a rule that is left out is missed.
//!
//! The bounds here take a minute of processor time together; larger ones are one command each, see
//! `bounds.txt`.

use lock_model::{
    model::Protocol,
    properties::{AFTER_TOOL, REPAIR, S1, S1_TOOL, S2_OPEN, S2_PROMISED, S3_CLOSED, S3_KEPT},
    rules::{Bounds, Rule},
};
use stateright::{Checker, HasDiscoveries, Model};

/// Checks every state; returns how many there are.
fn holds(bounds: Bounds) -> usize {
    let checker = Protocol::new(bounds, None)
        .checker()
        .threads(2)
        .finish_when(HasDiscoveries::AnyFailures)
        .spawn_bfs()
        .join();
    for property in checker.model().properties() {
        let found = checker.discovery(property.name).map(|path| path.into_actions());
        let sometimes = property.expectation == stateright::Expectation::Sometimes;
        assert!(found.is_none() || sometimes, "{}: {found:#?}", property.name);
    }
    assert_eq!(checker.discovery(AFTER_TOOL).is_some(), bounds.tool);
    assert_eq!(checker.discovery(REPAIR).is_some(), bounds.repair);
    checker.unique_state_count()
}

/// Leaves a rule out and expects the property to be violated.
fn missed(rule: Rule, property: &'static str, bounds: Bounds) {
    let checker = Protocol::new(bounds, Some(rule))
        .only(property)
        .checker()
        .finish_when(HasDiscoveries::AnyFailures)
        .spawn_dfs()
        .join();
    assert!(checker.discovery(property).is_some(), "{rule:?} is not missed by `{property}`");
}

const ONE: Bounds = Bounds { tokens: 1, ..Bounds::PLAIN };

#[test]
fn two_locks_an_operator_and_a_change_of_the_leader() {
    let states = holds(Bounds { acts: 1, leads: 1, ..Bounds::PLAIN });
    assert!(states > 200_000, "{states}");
}

#[test]
fn two_locks_an_operator_and_a_step_that_fails() {
    let states = holds(Bounds { acts: 1, faults: 1, ..Bounds::PLAIN });
    assert!(states > 60_000, "{states}");
}

#[test]
fn a_machine_that_is_switched_off_and_attested_to_be() {
    let states = holds(Bounds { acts: 1, power: 1, ..Bounds::PLAIN });
    assert!(states > 20_000, "{states}");
}

#[test]
fn a_state_that_is_cloned_and_nobody_says_so() {
    let states = holds(Bounds { clones: 1, ..ONE });
    assert!(states > 100_000, "{states}");
}

#[test]
fn a_state_that_is_restored_while_the_old_coordinators_live_on() {
    let states = holds(Bounds { restores: 1, ..ONE });
    assert!(states > 100_000, "{states}");
}

#[test]
fn a_ledger_that_is_lost_or_put_back() {
    let states = holds(Bounds { ledgers: 1, ..ONE });
    assert!(states > 40_000, "{states}");
}

#[test]
fn two_clusters_that_share_a_machine() {
    let states = holds(Bounds { shared: 1, ..Bounds::PLAIN });
    assert!(states > 40_000, "{states}");
}

#[test]
fn two_clusters_on_the_same_machines_and_an_operator() {
    let states = holds(Bounds { shared: 3, acts: 1, ..Bounds::PLAIN });
    assert!(states > 100_000, "{states}");
}

#[test]
fn two_clusters_on_the_same_machines_and_a_state_that_is_cloned() {
    let states = holds(Bounds { shared: 3, clones: 1, ..ONE });
    assert!(states > 300_000, "{states}");
}

const TOOL: Bounds = Bounds { tool: true, ..Bounds::PLAIN };

#[test]
fn a_tool_whose_host_reboots_and_an_upgrade() {
    let states = holds(Bounds { faults: 1, ..TOOL });
    assert!(states > 60_000, "{states}");
}

#[test]
fn a_tool_an_operator_and_an_upgrade() {
    let states = holds(Bounds { acts: 1, ..TOOL });
    assert!(states > 200_000, "{states}");
}

#[test]
fn dropping_the_rules_that_tie_a_turn_to_its_tool_violates_safety() {
    missed(Rule::TurnOutlivesReboot, S1_TOOL, Bounds { faults: 1, ..TOOL });
    missed(Rule::SignalProvesNothing, S1_TOOL, TOOL);
}

#[test]
fn dropping_the_single_lock_over_both_clusters_violates_safety() {
    missed(Rule::OneLockOverBoth, S1, Bounds { shared: 1, ..Bounds::PLAIN });
    missed(Rule::OneLockOverBoth, S1, Bounds { shared: 2, ..Bounds::PLAIN });
}

#[test]
fn dropping_the_promise_rules_violates_safety() {
    missed(Rule::PromisesAsked, S1, Bounds { clones: 1, ..ONE });
    // The older group must come to the same term, or its orders are refused for that.
    missed(Rule::PromiseKept, S1, Bounds { clones: 1, leads: 1, ..ONE });
    missed(Rule::NoPromiseWhileOpen, S2_OPEN, Bounds { acts: 2, ..Bounds::PLAIN });
}

#[test]
fn dropping_the_lock_closing_rules_violates_safety() {
    missed(Rule::ReleaseByEvidence, S3_KEPT, Bounds::PLAIN);
    missed(Rule::CloseRecorded, S3_KEPT, Bounds::PLAIN);
    missed(Rule::CloseKept, S3_CLOSED, Bounds { clones: 1, ..ONE });
}

#[test]
fn dropping_the_rule_that_a_lock_break_closes_nothing_violates_safety() {
    missed(Rule::BreakClosesNothing, S2_OPEN, Bounds { acts: 2, ..Bounds::PLAIN });
}

#[test]
fn dropping_the_stale_ledger_rules_violates_safety() {
    missed(Rule::FloorTaken, S2_PROMISED, Bounds { ledgers: 1, ..ONE });
    missed(Rule::Amnesia, S1, Bounds { ledgers: 1, ..Bounds::PLAIN });
}

const LEFT_DOWN: Bounds = Bounds { repair: true, ..Bounds::PLAIN };

#[test]
fn a_host_that_is_left_down_and_a_fix_that_fails_too() {
    holds(Bounds { acts: 1, faults: 1, tokens: 3, ..LEFT_DOWN });
}

#[test]
fn a_host_that_is_left_down_under_restored_coordinators() {
    holds(Bounds { restores: 1, ..LEFT_DOWN });
}

#[test]
fn a_host_that_is_left_down_loses_its_ledger_or_serves_two_clusters() {
    holds(Bounds { ledgers: 1, ..LEFT_DOWN });
    holds(Bounds { shared: 3, acts: 1, ..LEFT_DOWN });
}

#[test]
fn dropping_the_left_down_host_rules_violates_safety() {
    missed(Rule::LeftDownHostFirst, S1, LEFT_DOWN);
    missed(Rule::NoPromiseWhileLeftDown, S1, Bounds { restores: 1, ..LEFT_DOWN });
}
