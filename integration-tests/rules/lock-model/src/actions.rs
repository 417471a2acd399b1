//! Compact actions at the coordinators, and the real commands that they stand for.

use std::collections::BTreeMap;

use grayfin_coordinator_core::{
    Cmd, State,
    advice::operator_actions,
    state::commands::{
        Control, ControlAction, LedgerClaims, OrderAnswered, PermitDecision, PromiseAnswered,
        Register, TurnChange,
    },
};
use grayfin_types::{
    Generation, Incarnation, LedgerId, OrderNumber, RolloutId, Term, Token,
    host_sequence::{Report, ReportKind},
    rollout::RolloutState,
    step::Step,
};

use crate::values::{CLUSTERS, GROUP, Mark, SequenceKind, cluster, host, rollout, rollout_of};

/// A command in compact form. Of two unnamed numbers, the first is the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum OperatorAction {
    /// A coordinator takes the lead, in the next term.
    Lead,
    /// An operator declares that the state was restored: the next incarnation.
    Raise,
    /// A host agent says hello.
    Hello {
        /// The host whose agent speaks.
        host: u8,
        /// The clusters that it serves, a bit each.
        serves: u8,
        /// Its certificate's generation.
        generation: u8,
        ledger: u8,
        /// The ledger's position.
        position: u16,
        /// Its last order of each cluster.
        last_orders: [u8; CLUSTERS],
        /// Tokens up to this one are refused there.
        floor: u8,
        /// The registration whose floor it has taken over, by its generation; 0 for none.
        taken: u8,
        left_down: Option<Mark>,
    },
    /// A token is allocated for this host.
    Allocate(u8, u8),
    /// The token is given up.
    Abandon(u8),
    /// The lock takes effect.
    Grant(u8),
    /// The held host is to close.
    Close(u8),
    /// A broken lock's host is to close.
    CloseBroken(u8),
    /// The turn of the tool is withdrawn, as if its client were silent.
    Withdraw,
    /// The first rollout, or that turn, has nothing left to do, and takes the next step to its end.
    EndTurn,
    /// An operator's act.
    Operator(u8, ControlVerb),
    /// A host agent answered a promise request.
    Promise {
        /// The host whose agent answers.
        host: u8,
        /// For which cluster.
        of: u8,
        token: u8,
        /// It promised; otherwise it refused.
        yes: bool,
        /// The ledger's position then.
        position: u16,
    },
    /// A host agent answered an order.
    Answer {
        /// The host whose agent answers.
        host: u8,
        /// Of which cluster.
        of: u8,
        /// The order.
        number: u8,
        token: u8,
        /// Taken up.
        yes: bool,
        /// The sequence's state then.
        told: Option<SequenceKind>,
        /// The ledger's position then.
        position: u16,
    },
    /// A host agent reported; position 0 is not in its ledger.
    Report {
        /// The host whose agent reports.
        host: u8,
        token: u8,
        /// Where the sequence stands.
        told: SequenceKind,
        /// Where in its ledger.
        position: u16,
    },
    /// A go is asked for by this host.
    Go(u8, u8),
}

/// What operators do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum ControlVerb {
    /// Begin no other host.
    Pause,
    /// Continue after a pause.
    Resume,
    /// End the rollout.
    Abort,
    /// End it, and leave its failed host down.
    LeaveDown,
    /// This host no longer counts as failed.
    Acknowledge(u8),
    /// Try the failed host again.
    Retry,
    /// Leave the held host out.
    Skip,
    /// Leave a host out that waits.
    SkipHost(u8),
    /// Roll the held host back.
    Rollback,
    /// Break the lock.
    Break,
    /// Attest that this host is powered off.
    Attest(u8),
    /// Give the host of the tool back.
    GiveBack,
    /// Start the second rollout.
    Start,
}

/// Makes the real command.
pub(crate) fn command(state: &State, deed: OperatorAction) -> Option<Cmd> {
    let held = |of: u8| state.locks.get(&cluster(of));
    Some(match deed {
        OperatorAction::Lead => {
            let term = state.lease.as_ref().map_or(Term(1), |lease| lease.term.next());
            Cmd::Lease { coordinator: 1, term }
        }
        OperatorAction::Raise => {
            let incarnation = Incarnation(state.incarnation.0.saturating_add(1));
            Cmd::Bootstrap { group: GROUP.to_owned(), incarnation }
        }
        OperatorAction::Hello {
            host: of,
            serves,
            generation,
            ledger,
            position,
            last_orders,
            floor,
            taken,
            left_down,
        } => {
            let served =
                || (0..).zip(last_orders).filter(|(number, _)| serves & (1 << number) != 0);
            Cmd::Register(Register {
                host: host(of),
                clusters: served().map(|(number, _)| cluster(number)).collect(),
                generation: Generation(generation.into()),
                ledger_id: ledger_id(of, ledger),
                ledger_position: position.into(),
                history: None,
                agent_version: String::new(),
                last_orders: served()
                    .map(|(number, last)| (cluster(number), OrderNumber(last.into())))
                    .collect(),
                ledger: Some(LedgerClaims {
                    chain: String::new(),
                    proof: None,
                    fenced_up_to: Token(floor.into()),
                    open_lock: None,
                    readmitted: (taken > 0).then(|| registration_id(taken)),
                    last_own_token: Token(0),
                    promised_for: BTreeMap::new(),
                    lost: None,
                    left_down: left_down.map(Mark::to_left_down).into_iter().collect(),
                }),
            })
        }
        OperatorAction::Allocate(of, to) => {
            let rollout = state.active_rollout(&cluster(of))?.id.clone();
            Cmd::AllocateToken { rollout, host: host(to) }
        }
        OperatorAction::Abandon(of) => {
            let held = held(of)?;
            Cmd::AbandonToken { rollout: held.rollout.clone(), token: held.token }
        }
        OperatorAction::Grant(of) => {
            let held = held(of)?;
            Cmd::Grant {
                rollout: held.rollout.clone(),
                host: held.host.clone(),
                token: held.token,
                reason: String::new(),
                findings: Vec::new(),
                skipped: Vec::new(),
            }
        }
        OperatorAction::Close(of) => {
            let held = held(of)?;
            let (rollout, host) = (held.rollout.clone(), held.host.clone());
            Cmd::Close { rollout, host, token: held.token, soaked_ms: 1 }
        }
        OperatorAction::CloseBroken(of) => {
            let mut broken = state.broken.iter().filter(|b| b.cluster == cluster(of));
            Cmd::CloseBroken { token: broken.find(|b| b.settled)?.token }
        }
        OperatorAction::Withdraw => Cmd::Turn { rollout: turn_id(), change: TurnChange::Withdraw },
        OperatorAction::EndTurn => {
            let rollout = turn_id();
            let now = state.rollouts.get(&rollout)?.state;
            if now == RolloutState::Aborting {
                Cmd::FinishAbort { rollout }
            } else if now == RolloutState::Verifying {
                Cmd::Finish {
                    rollout,
                    versions: Vec::new(),
                    ok: true,
                    unapplied_settings: Vec::new(),
                }
            } else {
                Cmd::Verify { rollout }
            }
        }
        OperatorAction::Operator(of, act) => Cmd::Control(control(state, of, act)?),
        OperatorAction::Promise { .. }
        | OperatorAction::Answer { .. }
        | OperatorAction::Report { .. } => agent_command(deed)?,
        OperatorAction::Go(of, by) => {
            let held = held(of)?;
            Cmd::Permit(PermitDecision {
                rollout: held.rollout.clone(),
                host: host(by),
                token: held.token,
                request: 1,
                action: String::new(),
                allowed: true,
                reasons: Vec::new(),
            })
        }
    })
}

/// Builds the real command for a host agent's message.
fn agent_command(deed: OperatorAction) -> Option<Cmd> {
    Some(match deed {
        OperatorAction::Promise { host: by, of, token, yes, position } => {
            Cmd::RecordPromise(PromiseAnswered {
                host: host(by),
                cluster: cluster(of),
                token: Token(token.into()),
                promised: yes,
                code: None,
                why: String::new(),
                ledger_position: position.into(),
                chain: String::new(),
            })
        }
        OperatorAction::Answer { host: by, of, number, token, yes, told, position } => {
            Cmd::OrderAnswered(OrderAnswered {
                host: host(by),
                cluster: cluster(of),
                number: OrderNumber(number.into()),
                token: Token(token.into()),
                accepted: yes,
                code: None,
                why: String::new(),
                ledger_position: position.into(),
                chain: String::new(),
                state: told.map(SequenceKind::to_state),
            })
        }
        OperatorAction::Report { host: of, token, told, position } => Cmd::Reported {
            report: Report {
                host: host(of),
                token: Token(token.into()),
                cluster: None,
                step: Step::Stop,
                undo: false,
                kind: if let SequenceKind::LeftDown(mark) = told {
                    ReportKind::LeftDown { left_down: Box::new(mark.to_left_down()) }
                } else {
                    ReportKind::State { state: told.to_state() }
                },
                detail: String::new(),
                position: position.into(),
                chain: String::new(),
                at_ms: 0,
            },
        },
        OperatorAction::Lead
        | OperatorAction::Raise
        | OperatorAction::Hello { .. }
        | OperatorAction::Allocate(..)
        | OperatorAction::Abandon(_)
        | OperatorAction::Grant(_)
        | OperatorAction::Close(_)
        | OperatorAction::CloseBroken(_)
        | OperatorAction::Withdraw
        | OperatorAction::EndTurn
        | OperatorAction::Operator(..)
        | OperatorAction::Go(..) => return None,
    })
}

fn control(state: &State, of: u8, act: ControlVerb) -> Option<Control> {
    let of = cluster(of);
    let active = state.active_rollout(&of).map(|r| r.id.clone());
    let action = match act {
        ControlVerb::Pause => ControlAction::Pause,
        ControlVerb::Resume => ControlAction::Resume,
        ControlVerb::Abort => ControlAction::Abort,
        ControlVerb::LeaveDown => ControlAction::LeaveDown,
        ControlVerb::Acknowledge(failed) => ControlAction::acknowledge(host(failed)),
        ControlVerb::Retry => ControlAction::Retry,
        ControlVerb::Skip => ControlAction::Skip { host: None },
        ControlVerb::SkipHost(out) => ControlAction::Skip { host: Some(host(out)) },
        ControlVerb::Rollback => ControlAction::RollbackHost,
        ControlVerb::Break => ControlAction::BreakLock { token: state.locks.get(&of)?.token },
        ControlVerb::Attest(gone) => {
            let token = operator_actions::known_tokens(state, &host(gone)).into_iter().next()?;
            ControlAction::AttestPoweredOff { host: host(gone), token, nodes: BTreeMap::new() }
        }
        ControlVerb::GiveBack => ControlAction::GiveBack,
        ControlVerb::Start => return None,
    };
    // An abort or a retry of an ended rollout with a broken lock brings its host up.
    let broken = || state.broken.iter().find(|b| b.cluster == of).map(|b| b.rollout.clone());
    let any = || state.rollouts.values().find(|r| r.cluster == of).map(|r| r.id.clone());
    let turn = (act == ControlVerb::GiveBack).then(turn_id);
    let rollout = turn.or(active).or_else(broken).or_else(any)?;
    Some(Control {
        // Every act is a new wish; the memory of answers is taken out of the state below.
        request_id: format!("{act:?}"),
        rollout,
        action,
        reason: "because".to_owned(),
        by: "ann".to_owned(),
    })
}

fn turn_id() -> RolloutId {
    rollout(rollout_of(0, false))
}

fn ledger_id(of: u8, ledger: u8) -> LedgerId {
    format!("ledger-{of}-{ledger}").parse().expect("a word is a ledger's id")
}

/// Names a registration as the coordinators do.
pub(crate) fn registration_id(generation: u8) -> String {
    format!("enrolment {generation}")
}
