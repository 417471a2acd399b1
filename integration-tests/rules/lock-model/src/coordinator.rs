//! The coordinators' side: the real state and the real `apply`, each answer computed once.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use grayfin_coordinator_core::{
    Cmd, Response, StampedCmd, State, View,
    advice::turns::ToolExit,
    apply::apply,
    decide,
    state::{HostLock, LockStage, OrderKind, commands::TurnChange, rollout::RolloutStart},
    view::AgentConnection,
};
use grayfin_types::{Incarnation, Seq, Term, Token, plan::Plan, rollout::RolloutState, rule};

use crate::{
    actions::{ControlVerb, OperatorAction, command},
    intern::{Interner, Memo},
    rules::{Bounds, Rule},
    values::{
        self, CLUSTERS, GROUP, MessageKind, SequenceKind, cluster, cluster_number, cluster_of,
        host, host_number, rollout, rollout_number, rollout_of, to_u8,
    },
};

/// What a coordinator wants to send.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct OutgoingMessage {
    /// To which host's agent.
    pub to: u8,
    pub token: u8,
    pub asked: MessageKind,
}

/// A coordinators' state, and what follows from it.
#[derive(Debug)]
pub struct CoordinatorProcess {
    pub state: State,
    /// What it wants to send.
    pub wants: BTreeSet<OutgoingMessage>,
}

impl CoordinatorProcess {
    /// The incarnation and term of its orders.
    pub fn authority(&self) -> (u8, u8) {
        let term = self.state.lease.as_ref().map_or(0, |lease| lease.term.0);
        (to_u8(self.state.incarnation.0), to_u8(term))
    }

    /// A cluster's lock: token, host, and whether it is in force or being closed.
    pub fn lock(&self, of: u8) -> Option<(u8, u8, bool)> {
        let held = self.state.locks.get(&cluster(of))?;
        let in_force = held.stage != LockStage::Acquiring;
        Some((to_u8(held.token.0), host_number(&held.host), in_force))
    }

    /// Tells whether this host's token is held in force, or broken and not closed yet.
    pub fn remembers(&self, of: u8, token: u8) -> bool {
        let token = Token(token.into());
        let in_force = |held: &HostLock| held.stage != LockStage::Acquiring;
        let held = |held: &HostLock| held.token == token && held.host == host(of) && in_force(held);
        self.state.locks.values().any(held)
            || self.state.broken.iter().any(|b| b.token == token && b.host == host(of))
    }

    /// Tells whether a waiting client would run its tool now.
    pub fn is_turn_granted(&self) -> bool {
        self.state.unfinished_rollouts().any(|turn| {
            matches!(turn.state, RolloutState::Running | RolloutState::Paused)
                && turn.hosts.iter().any(|run| run.is_lent())
        })
    }

    /// Tells whether an operator attested that this host is powered off.
    pub fn is_attested_off(&self, of: u8) -> bool {
        self.state.hosts.get(&host(of)).is_some_and(|e| e.declared_dead.is_some())
    }

    /// Tells whether the host's agent is told that its ledger is an old one.
    pub fn has_stale_ledger(&self, of: u8) -> bool {
        self.state.hosts.get(&host(of)).is_some_and(|e| e.stale_ledger.is_some())
    }

    /// Returns the floor that a host's new ledger is to take over, with the registration's generation.
    pub fn floor_for(&self, of: u8) -> Option<(u8, u8)> {
        let registration = self.state.hosts.get(&host(of))?;
        let readmit = &registration.readmission.as_ref()?.readmit;
        Some((to_u8(readmit.fenced_up_to.0), to_u8(registration.generation.0)))
    }

    /// Returns up to which position this host's reports are in the event log.
    pub fn committed(&self, of: u8) -> u16 {
        let committed = self.state.hosts.get(&host(of)).map_or(0, |e| e.committed_position);
        u16::try_from(committed).unwrap_or(u16::MAX)
    }
}

/// The result of an action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ActionResult {
    /// The state that follows.
    pub life: u32,
    /// It was not refused or ignored; for a permit: it is allowed.
    pub yes: bool,
}

/// All coordinator states that were reached, interned.
#[derive(Debug)]
pub struct Coordinators {
    lives: Interner<CoordinatorProcess>,
    done: Memo<(u32, OperatorAction), ActionResult>,
    /// Ledger positions are exact, because ledgers may be lost.
    exact: bool,
    /// The core's rules that are left out, by their names there.
    left_out: &'static [&'static str],
}

impl Coordinators {
    /// Makes an empty collection.
    pub fn new(exact: bool, rule: Option<Rule>) -> Self {
        let left_out = rule.map(Rule::core_names).unwrap_or_default();
        Self { lives: Interner::default(), done: Memo::default(), exact, left_out }
    }

    /// A group with three hosts, and for each cluster a rollout that has staged and taken its baseline.
    pub fn initial(&self, bounds: &Bounds) -> u32 {
        let mut state = State::default();
        let mut take = |cmd| drop(run(&mut state, cmd));
        take(Cmd::Bootstrap { group: GROUP.to_owned(), incarnation: Incarnation(1) });
        take(Cmd::Lease { coordinator: 1, term: Term(1) });
        for (number, serves) in (0..).zip(bounds.cluster_masks()) {
            let hello = OperatorAction::Hello {
                host: number,
                serves,
                generation: 1,
                ledger: 1,
                position: 1,
                last_orders: [0; CLUSTERS],
                floor: 0,
                taken: 0,
                left_down: None,
            };
            let cmd = command(&State::default(), hello).expect("a hello always fits");
            take(cmd);
        }
        for of in 0..bounds.clusters() {
            start(&mut state, rollout_of(of, false), bounds.tool);
        }
        strip(&mut state, self.exact);
        self.intern(state)
    }

    /// Returns an interned state.
    pub fn get(&self, number: u32) -> Arc<CoordinatorProcess> {
        self.lives.value(number)
    }

    /// Returns how many distinct states were reached.
    pub fn state_count(&self) -> usize {
        self.lives.len()
    }

    /// Tells whether the client gives its turn back after a signal.
    pub fn trusts_signal(&self) -> bool {
        rule::set_mutants(self.left_out);
        ToolExit::Signalled.proves_completion()
    }

    /// Applies an action.
    pub fn step(&self, life: u32, deed: OperatorAction) -> ActionResult {
        self.done.get((life, deed), || {
            let before = self.get(life);
            let mut state = before.state.clone();
            rule::set_mutants(self.left_out);
            let yes = if let OperatorAction::Operator(of, ControlVerb::Start) = deed {
                start(&mut state, rollout_of(of, true), false)
            } else {
                match command(&state, deed).map(|cmd| run(&mut state, cmd)) {
                    None | Some(Response::Ignored { .. } | Response::Refused { .. }) => false,
                    Some(Response::Permit { allowed, .. }) => allowed,
                    Some(
                        Response::Done
                        | Response::Registered { .. }
                        | Response::Started { .. }
                        | Response::Allocated { .. }
                        | Response::Committed { .. },
                    ) => true,
                }
            };
            if state != before.state {
                strip(&mut state, self.exact);
            }
            // Most deeds change nothing that counts, which is seen sooner than a state is written out.
            let next = if state == before.state { life } else { self.intern(state) };
            ActionResult { life: next, yes }
        })
    }

    fn intern(&self, state: State) -> u32 {
        let text = serde_json::to_string(&state).expect("a state has a JSON form");
        self.lives.intern(text, || {
            let wants = outgoing_messages(&state);
            CoordinatorProcess { state, wants }
        })
    }
}

fn run(state: &mut State, cmd: Cmd) -> Response {
    let applied = apply(state, &StampedCmd::new(1, cmd), &|_| "#".to_owned());
    assert!(applied.violations.is_empty(), "{:?}", applied.violations);
    applied.response
}

/// Starts a rollout and takes it through staging, which disturbs nothing.
fn start(state: &mut State, number: u8, tool: bool) -> bool {
    let turn = values::is_turn(number, tool).then(values::turn);
    let of = cluster_of(number);
    let hosts: Vec<_> = state.hosts_of(&cluster(of)).map(|e| e.host.clone()).collect();
    let stage = Cmd::Stage { rollout: rollout(number), hosts: hosts.clone(), watched: None };
    let begin = RolloutStart {
        request_id: format!("start-{number}"),
        rollout: rollout(number),
        plan: Plan { turn, ..values::plan(of, hosts.into_iter()) },
        findings: Vec::new(),
        by: "ann".to_owned(),
    };
    if !matches!(run(state, Cmd::Start(Box::new(begin))), Response::Started { .. }) {
        return false;
    }
    drop(run(state, Cmd::Turn { rollout: rollout(number), change: TurnChange::Track }));
    drop(run(state, stage));
    let orders: Vec<_> = state
        .hosts
        .values()
        .flat_map(|e| e.outboxes.values().flat_map(|o| o.pending.iter()).map(|o| (&e.host, o)))
        .filter(|(_, order)| order.kind == OrderKind::Stage)
        .map(|(host, order)| (host_number(host), to_u8(order.number.0)))
        .collect();
    for (host, number) in orders {
        let told = None;
        let answer =
            OperatorAction::Answer { host, of, number, token: 0, yes: true, told, position: 0 };
        let staged = OperatorAction::Report { host, token: 0, told: SequenceKind::Up, position: 0 };
        for deed in [answer, staged] {
            let cmd = command(state, deed).expect("answers and reports always fit");
            drop(run(state, cmd));
        }
    }
    drop(run(
        state,
        Cmd::SetBaseline {
            rollout: rollout(number),
            chunks: Vec::new(),
            baselines: BTreeMap::new(),
            baselines_of: None,
        },
    ));
    true
}

/// Takes out what is only told to people, so that states differ only where the protocol does.
fn strip(state: &mut State, exact: bool) {
    state.requests.clear();
    state.request_order.clear();
    for registration in state.hosts.values_mut() {
        if let Some(why) = &mut registration.stale_ledger {
            "stale".clone_into(why);
        }
        // What witnesses are judged by; the model's promises name no host.
        (registration.allocated, registration.last_own_token) = (Token(0), Token(0));
        if !exact {
            registration.ledger_position = 0;
        }
    }
    for held in state.locks.values_mut() {
        for promise in &mut held.promises {
            promise.refusal = None;
        }
    }
    for entry in state.rollouts.values_mut() {
        entry.last_seq = Seq(0);
        entry.last_hash = String::new();
        entry.waiting.clear();
        entry.waiting_since_ms = None;
        entry.halt.reason = None;
        for run in &mut entry.hosts {
            run.attempt = 0;
            run.started_ms = None;
            run.last_go = None;
            if let Some(state) =
                run.sequence().map(|state| SequenceKind::from_state(state).to_state())
            {
                run.record_sequence(&state);
            }
        }
    }
}

/// Asks the real decision what is to be sent while every host agent is connected.
fn outgoing_messages(state: &State) -> BTreeSet<OutgoingMessage> {
    let mut view = View::default();
    for registration in state.hosts.values() {
        let connection = AgentConnection {
            session: 1,
            since_ms: 0,
            ledger_id: registration.ledger_id.clone(),
            fences: BTreeMap::new(),
        };
        view.on_connected(&registration.host, connection);
    }
    let wanted = decide(state, &view, 1).requests;
    let promises = wanted.promises.iter().map(|p| OutgoingMessage {
        to: host_number(&p.host),
        token: to_u8(p.token.0),
        asked: MessageKind::Promise(cluster_number(&p.cluster)),
    });
    let orders = wanted.orders.iter().map(|o| OutgoingMessage {
        to: host_number(&o.host),
        token: to_u8(o.order.token.0),
        asked: MessageKind::Order {
            number: to_u8(o.order.number.0),
            kind: o.order.kind,
            rollout: rollout_number(&o.order.rollout),
        },
    });
    promises.chain(orders).collect()
}
