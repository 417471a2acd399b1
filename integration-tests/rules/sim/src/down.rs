//! How the nodes of a host go down: with a fresh permit, after one more probe, and with the intent recorded first.

use std::ops::Range;

use grayfin_agent_core::{EntryBody, SequenceRun, entries::Event};
use grayfin_coordinator_core::decide::permit::Request;
use grayfin_types::{Code, NodeAlias, ids::NodeRole};
use serde_json::json;

use crate::{
    agent::{Call, PendingPermit, WriteOutcome},
    executor::{FINE, Flow, fail},
    message::FromHost,
    site::SITES_FROM,
    world::World,
};

/// The seeds in which data nodes and their DolphinDB agent go together, where every controller confirms a restart interval
/// of 0. The others play host agents that never do so, and stay what they were.
pub const VENDOR_ORDER: Range<u64> = 7_500_000_000_000..SITES_FROM;

/// A go is asked for again after this.
const ASK_AGAIN_MS: u64 = 250;
/// Without an answer it counts as refused after this.
const NO_GO_MS: u64 = 900;

/// An older one is not used: something stood still between.
const PERMIT_OLD_MS: u64 = 150;

const TOGETHER: &str = "DolphinDB agent stopped with its data nodes";
const AGENT_FIRST: &str = "DolphinDB agent stopped first: restart interval not confirmed";

impl World {
    /// Records the value before anything is touched; the first one counts (S10).
    fn capture(&mut self, h: usize) -> Option<Flow> {
        let token = self.lock(h)?.token;
        let host = &self.cluster.hosts[h];
        let value = json!(host.inherited_units.unwrap_or(host.units_on));
        let event = Event::Captured { key: "units".to_owned(), value };
        match self.append(h, EntryBody::Sequence { token, event }) {
            WriteOutcome::Yes => None,
            WriteOutcome::Illegal | WriteOutcome::Full => {
                Some(fail(Code::Internal, "not recorded"))
            }
            WriteOutcome::Died => Some(Flow::Died),
        }
    }

    pub(crate) fn quiesce(&mut self, h: usize, call: &mut Call) -> Flow {
        if call.at == 1 {
            if let Some(flow) = self.capture(h) {
                return flow;
            }
            return Flow::Wait(5);
        }
        self.cluster.hosts[h].units_on = false;
        if self.is_isolating(h) {
            let running = self.nodes_with_role(h, |_| true);
            return if running.is_empty() { FINE } else { self.take_down(h, call, running) };
        }
        let together = self.vendor_order && self.restarts_are_off();
        for role in [NodeRole::DdbAgent, NodeRole::DataNode] {
            let wave =
                self.nodes_with_role(h, |one| (together || one == role) && self.stops_early(one));
            if !wave.is_empty() {
                if self.vendor_order && role == NodeRole::DdbAgent {
                    self.tally.record(if together { TOGETHER } else { AGENT_FIRST });
                }
                return self.take_down(h, call, wave);
            }
        }
        FINE
    }

    /// Tells whether nodes of a role go down before `stop`.
    pub(crate) fn stops_early(&self, role: NodeRole) -> bool {
        role == NodeRole::DataNode || (role == NodeRole::DdbAgent && self.agent_first)
    }

    /// The running ones that the lock may stop.
    pub(crate) fn nodes_with_role(&self, h: usize, role: impl Fn(NodeRole) -> bool) -> Vec<usize> {
        let up = |n: &usize| {
            let node = &self.cluster.nodes[*n];
            node.up && role(node.spec.role) && self.is_affected(h, *n)
        };
        self.cluster.nodes_of(h).filter(up).collect()
    }

    pub(crate) fn stop(&mut self, h: usize, call: &mut Call) -> Flow {
        let again = self.nodes_with_role(h, |role| role == NodeRole::DataNode);
        if !again.is_empty() {
            self.tally.record("data node came back while the host was stopped");
            return self.take_down(h, call, again);
        }
        let left = self.nodes_with_role(h, |_| true);
        if left.is_empty() { FINE } else { self.take_down(h, call, left) }
    }

    /// One down action: go, guard, intent, and at once the act.
    pub(crate) fn take_down(&mut self, h: usize, call: &mut Call, nodes: Vec<usize>) -> Flow {
        let stopping = nodes.iter().all(|n| self.cluster.nodes[*n].stopping_at.is_some());
        if stopping {
            return Flow::Wait(20);
        }
        let Some(ask) = call.ask.clone() else {
            self.agents[h].requests += 1;
            let request = self.agents[h].requests;
            let until_ms = self.now_ms + NO_GO_MS;
            let (sent_ms, answer, answered_ms) = (self.now_ms, None, 0);
            let ask = PendingPermit { request, sent_ms, until_ms, nodes, answer, answered_ms };
            self.request_permit(h, &ask);
            call.ask = Some(ask);
            return Flow::Wait(10);
        };
        match ask.answer {
            None if self.now_ms >= ask.until_ms => {
                self.tally.record("no permit in time");
                fail(Code::NoPermit, "no coordinator that leads answered in time")
            }
            None => {
                if self.now_ms >= ask.sent_ms + ASK_AGAIN_MS {
                    self.agents[h].requests += 1;
                    let request = self.agents[h].requests;
                    let ask = PendingPermit { request, sent_ms: self.now_ms, ..ask };
                    self.request_permit(h, &ask);
                    call.ask = Some(ask);
                }
                Flow::Wait(10)
            }
            Some(false) => {
                self.tally.record("go refused");
                fail(Code::NoPermit, "the coordinator gave no permit")
            }
            Some(true) if self.now_ms > ask.answered_ms + PERMIT_OLD_MS => {
                self.tally.record("go too old when it was to be used");
                fail(Code::NoPermit, "the permit is too old")
            }
            Some(true) => {
                call.ask = None;
                self.act_on_permit(h, &ask.nodes)
            }
        }
    }

    fn act_on_permit(&mut self, h: usize, nodes: &[usize]) -> Flow {
        self.maybe_stop_other_node(h);
        if let Err((code, why)) = self.guard_host(h) {
            return fail(code, &why);
        }
        if self.lock(h).is_some_and(SequenceRun::is_turn) {
            // The tool stops them.
            return FINE;
        }
        let Some(token) = self.lock(h).map(|lock| lock.token) else { return Flow::Died };
        let event = Event::GoingDown { nodes: self.aliases(nodes), marks: Vec::new() };
        match self.append(h, EntryBody::Sequence { token, event }) {
            WriteOutcome::Yes => {}
            WriteOutcome::Illegal | WriteOutcome::Full => {
                return fail(Code::Aborted, "turned round");
            }
            WriteOutcome::Died => return Flow::Died,
        }
        self.go_down(h, token, nodes.to_vec());
        Flow::Wait(20)
    }

    pub(crate) fn aliases(&self, nodes: &[usize]) -> Vec<NodeAlias> {
        nodes.iter().map(|n| self.cluster.nodes[*n].spec.alias.clone()).collect()
    }

    fn request_permit(&mut self, h: usize, ask: &PendingPermit) {
        let Some(token) = self.lock(h).map(|lock| lock.token) else { return };
        let ask = Request {
            cluster: self.cluster.id.clone(),
            host: self.agents[h].id.clone(),
            token,
            request: ask.request,
            nodes: self.aliases(&ask.nodes),
        };
        self.send_to_coordinator(h, FromHost::Go(ask));
    }
}
