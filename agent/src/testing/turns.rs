//! Fills a ledger as years of turns do.

use grayfin_agent_core::{
    EntryBody,
    entries::{LeaderEpoch, Order, Task},
    fence::{self, OrderVerdict},
    host_sequence::{self, ActionOutcome, NextAction, PrecheckResult, SequenceInput, StepSuccess},
};
use grayfin_types::{Incarnation, Term, Token, host_sequence::SequenceState, plan::Plan};

use crate::ledger::{Error, LOCK_ROOM, Ledger};

/// Writes the entries that a host agent would if each host of a plan took one turn for another
/// tool: promises for the other hosts, and its own lock from the order to the close.
///
/// # Errors
/// If the ledger rejects a write.
pub fn take_turn(ledger: &Ledger, plan: &Plan) -> Result<(), Error> {
    const BOOT_ID: &str = "0c1d6f0e-5b0a-4c58-9d53-1f6f3a9f7b21";
    let first = LeaderEpoch { group: "g".to_owned(), incarnation: Incarnation(1), term: Term(1) };
    let authority = ledger.state(|state| state.authority.clone()).unwrap_or(first);
    let next_token = || Token(ledger.state(|state| state.fenced_up_to.0) + 1);
    for other in plan.hosts.iter().filter(|it| it.host != *ledger.host()) {
        let (cluster, authority) = (plan.cluster.clone(), authority.clone());
        let held = Some(other.host.clone());
        ledger.append(EntryBody::Promised { cluster, token: next_token(), authority, held })?;
    }
    let token = next_token();
    let order = |task: Task| {
        ledger.decide_and_append(|state| {
            let (authority, cluster) = (authority.clone(), plan.cluster.clone());
            let number = state.last_order_number(&cluster).next();
            let rollout = format!("turn-{token}").parse().expect("a good id");
            let order = Order { authority, cluster, number, token, rollout, task };
            let OrderVerdict::Record(body, answer) = fence::check_order(state, &order, BOOT_ID)
            else {
                unreachable!("it is the next order");
            };
            assert!(answer.accepted, "{answer:?}");
            (Some(*body), ())
        })
    };
    let turn = serde_json::json!({ "host": ledger.host(), "tool": "dnf" });
    let turn = Some(serde_json::from_value(turn).expect("it is a turn"));
    ledger.reserve(LOCK_ROOM)?;
    order(Task::Run { plan: Box::new(Plan { turn, ..plan.clone() }) })?;
    let mut outcome = None;
    while let Some(lock) = ledger.state(|state| state.lock.clone()) {
        let seen = SequenceInput { boot_id: BOOT_ID, outcome: outcome.take() };
        let write = |event| ledger.append(EntryBody::Sequence { token, event }).map(drop);
        match host_sequence::next_action(&lock, &seen) {
            NextAction::Idle if lock.state() == SequenceState::Lent => drop(order(Task::Retry)?),
            NextAction::Idle => drop(order(Task::Close)?),
            NextAction::Write(event) => write(event)?,
            NextAction::Check(step) => {
                outcome = Some(ActionOutcome::Checked(step, PrecheckResult::Ready));
            }
            NextAction::Run { intents, step, .. } => {
                intents.into_iter().try_for_each(write)?;
                let success =
                    StepSuccess { detail: "as it should be".to_owned(), brief: None, took_ms: 1 };
                outcome = Some(ActionOutcome::Ran(step, Ok(success)));
            }
            NextAction::Undo { .. } | NextAction::Release => unreachable!("nothing fails"),
        }
    }
    Ok(())
}
