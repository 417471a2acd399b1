//! A host agent's replies to promise requests and orders: decided by the core, and durable before they are sent.

use grayfin_agent_core::{
    entries::{LeaderEpoch, Order, OrderResponse},
    fence::{self, OrderVerdict, PromiseVerdict},
};
use grayfin_coordinator_core::state::commands::{OrderAnswered, PromiseAnswered};
use grayfin_types::{Code, HostId, Token};

use crate::{
    agent::{LedgerTrust, WriteOutcome},
    message::FromHost,
    world::World,
};

impl World {
    /// Answers a promise request.
    pub(crate) fn on_promise_request(
        &mut self,
        h: usize,
        by: &LeaderEpoch,
        token: Token,
        held: &HostId,
    ) {
        let stale_ledger = self.agents[h].trust == LedgerTrust::StaleLedger;
        let cluster = self.cluster.id.clone();
        let decided = if stale_ledger {
            Err((Code::StaleLedger, "an old copy".to_owned()))
        } else {
            match fence::check_promise(&self.agents[h].state, by, &cluster, token, Some(held)) {
                PromiseVerdict::Record(body) => match self.append(h, *body) {
                    WriteOutcome::Yes => Ok(()),
                    WriteOutcome::Full => Err((Code::DiskTooSmall, "no room".to_owned())),
                    WriteOutcome::Illegal => Err((Code::Internal, "it does not fit".to_owned())),
                    WriteOutcome::Died => return,
                },
                PromiseVerdict::Already => Ok(()),
                PromiseVerdict::Refuse(refusal) => Err((refusal.code, refusal.why)),
            }
        };
        if decided.is_err() {
            self.tally.record("promise refused");
        }
        let (code, why) = decided.as_ref().err().cloned().unzip();
        self.send_to_coordinator(
            h,
            FromHost::Promise(PromiseAnswered {
                host: self.agents[h].id.clone(),
                cluster,
                token,
                promised: decided.is_ok(),
                code,
                why: why.unwrap_or_default(),
                ledger_position: self.agents[h].state.position,
                chain: self.agents[h].chain_at(self.agents[h].state.position),
            }),
        );
    }

    /// Answers an order that was sent in a session; one about the cluster as a whole when it is carried out.
    pub(crate) fn on_order(&mut self, h: usize, order: &Order) {
        let Some(answer) = self.decide_order(h, order) else { return };
        self.log_trace(|w| {
            format!("{} answers order {}: {answer:?}", w.agents[h].id, order.number)
        });
        self.send_to_coordinator(
            h,
            FromHost::Answer(OrderAnswered {
                host: self.agents[h].id.clone(),
                cluster: order.cluster.clone(),
                number: order.number,
                token: order.token,
                accepted: answer.accepted,
                code: answer.code,
                why: answer.why,
                ledger_position: self.agents[h].state.position,
                chain: self.agents[h].chain_at(self.agents[h].state.position),
                state: answer.state,
            }),
        );
    }

    /// Judges an order and writes it down. None if the host agent dies of it.
    pub(crate) fn decide_order(&mut self, h: usize, order: &Order) -> Option<OrderResponse> {
        let no = |code, why: String| OrderResponse::reject(code, why);
        Some(if self.agents[h].trust == LedgerTrust::StaleLedger {
            no(Code::StaleLedger, "an old copy".to_owned())
        } else {
            let boot = self.boot_id(h);
            match fence::check_order(&self.agents[h].state, order, &boot) {
                OrderVerdict::Record(body, answer) => match self.append(h, *body) {
                    WriteOutcome::Yes => answer,
                    WriteOutcome::Full => {
                        no(Code::DiskTooSmall, "no disk space for the ledger".to_owned())
                    }
                    WriteOutcome::Illegal => no(Code::Internal, "it does not fit".to_owned()),
                    WriteOutcome::Died => return None,
                },
                OrderVerdict::Repeat(answer) => {
                    self.tally.record("order came twice");
                    answer
                }
                OrderVerdict::Refuse(refusal) => {
                    self.tally.record("stale order refused");
                    no(refusal.code, refusal.why)
                }
            }
        })
    }
}
