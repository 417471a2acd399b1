//! How a host agent establishes a session: hello, registration, welcome.

use std::collections::BTreeMap;

use grayfin_agent_core::fence::{self, ReadmissionVerdict};
use grayfin_coordinator_core::{
    Cmd, Response,
    state::commands::{LedgerClaims, Register},
    view::{AgentConnection, Fence},
};
use grayfin_types::lost_state::{LedgerMark, Readmit, RecoveryAct, SignedRecoveryAct};

use crate::{
    agent::{LedgerTrust, Session, WriteOutcome},
    group::Group,
    message::FromHost,
    world::World,
};

/// Stands for the operator's key.
const SIGNED: &str = "signed by ann";

/// Signs an operator's act, as the operator's tool does.
pub fn sign(recovery_act: &RecoveryAct) -> SignedRecoveryAct {
    SignedRecoveryAct {
        text: serde_json::to_string(recovery_act).expect("plain fields make a document"),
        certificate: "ann".to_owned(),
        signature: SIGNED.to_owned(),
    }
}

fn verify(signed: &SignedRecoveryAct) -> Option<RecoveryAct> {
    if signed.signature != SIGNED {
        return None;
    }
    serde_json::from_str(&signed.text).ok()
}

impl World {
    /// Tries to reach a coordinator that leads.
    pub(crate) fn connect(&mut self, h: usize) {
        if self.agents[h].session.is_some() || self.chaos.is_cut(h, self.now_ms) {
            return;
        }
        let alive: Vec<usize> = (0..self.groups.len()).filter(|g| self.groups[*g].alive).collect();
        if alive.is_empty() {
            return;
        }
        let g = alive[self.dice.index(alive.len())];
        let Some(r) = self.groups[g].leader else { return };
        let position = self.agents[h].state.position;
        let hello = self.hello(h, g);
        let fence = Fence {
            fenced_up_to: self.agents[h].state.fenced_up_to,
            open_lock: self.agents[h].state.open_token(),
            last_order: self.agents[h].state.last_order_number(&self.cluster.id),
        };
        let ledger_id = hello.ledger_id.clone();
        let known = self.groups[g].state.hosts.get(&hello.host);
        let known = known.map(|e| {
            let agent = &self.agents[h];
            // What this group has heard of the very copy that speaks tells nothing against it.
            let same = e.ledger_head.as_ref().is_some_and(|mark| {
                mark.position <= agent.state.position && agent.chain_at(mark.position) == mark.chain
            });
            (e.ledger_id.clone(), if same { 0 } else { e.ledger_position })
        });
        let Some(Response::Registered { committed_position, stale_ledger, readmit }) =
            self.propose(g, Cmd::Register(hello))
        else {
            return;
        };
        if stale_ledger.is_none() {
            self.check_ledger_intact(g, h, known);
        }
        self.end_stale_sessions(g);
        if !self.accept_welcome(h, g) {
            return;
        }
        let old = stale_ledger.is_some() || committed_position > position || self.agents[h].lost;
        if let Some(readmit) = readmit
            && self.accept_readmission(h, g, &readmit, old)
        {
            // The session ends, and it says hello again.
            return;
        }
        let trust = if old { LedgerTrust::StaleLedger } else { LedgerTrust::Confirmed };
        if trust == LedgerTrust::StaleLedger {
            self.tally.record("host agent told that its ledger is old");
        }
        self.agents[h].trust = trust;
        let id = self.next_session();
        let connection = AgentConnection {
            session: id,
            since_ms: self.now_ms,
            ledger_id,
            fences: BTreeMap::from([(self.cluster.id.clone(), fence)]),
        };
        let host = self.agents[h].id.clone();
        self.groups[g].replicas[r].view.on_connected(&host, connection);
        let session =
            Session { id, group: g, replica: r, fifo_ms: 0, reported: committed_position };
        self.agents[h].session = Some(session);
        let answered: Vec<_> = self.agents[h].writer.answered.values().cloned().collect();
        for report in answered {
            self.send_to_coordinator(h, FromHost::Canary(report));
        }
        self.send_reports(h);
        self.probe_host(h);
        self.wake(h, 2);
        self.schedule_decision(g, r);
    }

    /// The host agent accepts an operator's readmission. False if it does not, or not now.
    fn accept_readmission(&mut self, h: usize, g: usize, readmit: &Readmit, old: bool) -> bool {
        let by = Group::authority(&self.groups[g].state);
        let state = &self.agents[h].state;
        let body = match fence::check_readmission(state, &by, readmit, old, &self.boot_id(h)) {
            ReadmissionVerdict::Record(body) => *body,
            ReadmissionVerdict::Already => return true,
            ReadmissionVerdict::Refuse(refusal) => {
                self.log_trace(|w| format!("{} refuses: {}", w.agents[h].id, refusal.why));
                self.tally.record("readmission not taken in yet");
                return false;
            }
        };
        // Nothing runs any more that an earlier step began.
        self.agents[h].call = None;
        self.cluster.hosts[h].helper_until = None;
        self.append(h, body);
        true
    }

    fn hello(&self, h: usize, g: usize) -> Register {
        let agent = &self.agents[h];
        let known = self.groups[g].state.hosts.get(&agent.id);
        let mark = known.and_then(|e| e.ledger_head.as_ref()).map(|mark| mark.position);
        let said = LedgerClaims {
            chain: agent.chain_at(agent.state.position),
            proof: mark.map(|position| LedgerMark { position, chain: agent.chain_at(position) }),
            fenced_up_to: agent.state.fenced_up_to,
            open_lock: agent.state.open_token(),
            readmitted: agent.state.readmitted.clone(),
            last_own_token: agent.state.last_own_token,
            left_down: agent.state.left_down().cloned().collect(),
            promised_for: agent.state.promised_for.clone(),
            lost: agent.lost.then(|| "a mark says more".to_owned()),
        };
        Register {
            host: agent.id.clone(),
            clusters: std::collections::BTreeSet::from([self.cluster.id.clone()]),
            generation: agent.generation(),
            ledger_id: agent.state.ledger.clone().expect("every ledger begins with its id"),
            ledger_position: agent.state.position,
            history: self.rewinds.as_ref().and_then(|rewinds| rewinds.mark(h)),
            agent_version: "0.1.0".to_owned(),
            last_orders: BTreeMap::from([(
                self.cluster.id.clone(),
                agent.state.last_order_number(&self.cluster.id),
            )]),
            ledger: Some(said),
        }
    }

    /// The host agent validates the coordinator's welcome. False if it refuses.
    fn accept_welcome(&mut self, h: usize, g: usize) -> bool {
        let state = &self.groups[g].state;
        let by = Group::authority(state);
        let recovery_act = state.coordinators.recovery_act.as_ref().and_then(verify);
        let membership = self.groups[g].membership;
        let asked = (by.incarnation.0, membership);
        match fence::check_welcome(&self.agents[h].state, &by, membership, recovery_act.as_ref()) {
            Ok(None) => {
                self.check_membership(h, asked);
                true
            }
            // Written before the session exists, so that nothing is reported into the void.
            Ok(Some(body)) => {
                let written = self.append(h, body) == WriteOutcome::Yes;
                if written {
                    self.check_membership(h, asked);
                }
                written
            }
            Err(_) => {
                self.tally.record(if membership < self.agents[h].state.membership {
                    "host agent refused an older membership"
                } else {
                    "host agent refused an older authority"
                });
                self.operator.refused += 1;
                false
            }
        }
    }
}
