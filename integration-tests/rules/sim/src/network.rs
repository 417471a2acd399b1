//! The network: the messages between host agents and coordinators, and their sessions.

use grayfin_agent_core::{entries::LeaderEpoch, fence};
use grayfin_coordinator_core::Cmd;
use grayfin_types::Token;

use crate::{
    message::{FromHost, SimEvent, ToHost},
    truth::Permit,
    world::World,
};

impl World {
    /// Sends to a host agent; perhaps late, perhaps twice, perhaps never.
    pub(crate) fn send_to_host(&mut self, g: usize, r: usize, h: usize, message: ToHost) {
        let Some(session) = &self.agents[h].session else { return };
        if (session.group, session.replica) != (g, r) || self.chaos.is_cut(h, self.now_ms) {
            return;
        }
        let line = self.agents[h].line;
        let bound = matches!(message, ToHost::Go { .. });
        let session = session.id;
        if self.chaos.loses(&mut self.dice, self.now_ms) {
            self.tally.record("message lost");
            self.end_session(h);
            return;
        }
        if !bound && self.chaos.duplicates(&mut self.dice, self.now_ms) {
            let late = self.dice.between(1, 4_000);
            self.tally.record("order or request doubled, the second one late");
            let message = message.clone();
            self.schedule(late, SimEvent::ToHost { host: h, line, session, bound, message });
        }
        let delay = self.chaos.delay(&mut self.dice, self.now_ms);
        self.schedule(delay, SimEvent::ToHost { host: h, line, session, bound, message });
    }

    /// Sends to the coordinator, in order, as long as the session lasts.
    pub(crate) fn send_to_coordinator(&mut self, h: usize, message: FromHost) {
        if self.agents[h].session.is_none() || self.chaos.is_cut(h, self.now_ms) {
            return;
        }
        if self.chaos.loses(&mut self.dice, self.now_ms) {
            self.tally.record("message lost");
            self.end_session(h);
            return;
        }
        let at = self.now_ms + self.chaos.delay(&mut self.dice, self.now_ms);
        let again =
            matches!(message, FromHost::Promise(_) | FromHost::Answer(_) | FromHost::Report(_))
                && self.chaos.duplicates(&mut self.dice, self.now_ms);
        let Some(session) = &mut self.agents[h].session else { return };
        session.fifo_ms = session.fifo_ms.max(at);
        let (after, session) = (session.fifo_ms - self.now_ms, session.id);
        if again {
            self.tally.record("answer or report doubled");
            let message = message.clone();
            let late = after + self.dice.between(1, 1_500);
            self.schedule(late, SimEvent::FromHost { host: h, session, message });
        }
        self.schedule(after, SimEvent::FromHost { host: h, session, message });
    }

    /// A message reaches a host agent, if that is still the one that it was meant for.
    pub(crate) fn deliver_to_host(
        &mut self,
        h: usize,
        line: u64,
        (session, bound): (u64, bool),
        message: ToHost,
    ) {
        let agent = &self.agents[h];
        // Late ones too come over some session, and so after a coordinator's word about the ledger.
        let over = agent.session.as_ref().is_none_or(|s| bound && s.id != session);
        if !agent.up || agent.line != line || over {
            return;
        }
        let thaws = self.thaws_in(h);
        if thaws > 0 {
            self.schedule(thaws, SimEvent::ToHost { host: h, line, session, bound, message });
            return;
        }
        match message {
            ToHost::Promise(by, token, held) => self.on_promise_request(h, &by, token, &held),
            ToHost::Order(order) => self.on_order(h, &order),
            ToHost::Temporary(by, asked) => self.on_settings_request(h, &by, asked),
            ToHost::Go { by, token, request, allowed, confirmed } => {
                self.on_permit_reply(h, &by, token, request, allowed, confirmed);
            }
        }
    }

    /// A message reaches the coordinator of a session that has not ended.
    pub(crate) fn deliver_to_coordinator(&mut self, h: usize, session: u64, message: FromHost) {
        let Some((g, r)) = self.agents[h]
            .session
            .as_ref()
            .filter(|s| s.id == session)
            .map(|s| (s.group, s.replica))
        else {
            return;
        };
        if !self.groups[g].alive || !self.groups[g].replicas[r].up {
            return;
        }
        if self.groups[g].leader != Some(r) {
            // It cannot be committed there: the session ends, and all is said again elsewhere.
            if !matches!(message, FromHost::Host(_) | FromHost::Cluster(_)) {
                self.end_session(h);
            }
            return;
        }
        let now_ms = self.now_ms;
        match message {
            FromHost::Promise(answer) => drop(self.propose(g, Cmd::RecordPromise(answer))),
            FromHost::Answer(answer) => drop(self.propose(g, Cmd::OrderAnswered(answer))),
            FromHost::Report(report) => drop(self.propose(g, Cmd::Reported { report })),
            FromHost::Go(ask) => self.on_permit_request(g, r, h, ask),
            FromHost::Canary(report) if report.order.0 == 0 => {
                let group = &mut self.groups[g];
                let (id, host, epoch) = (report.rollout, report.host, report.epoch);
                let view = &mut group.replicas[r].view;
                view.record_canary_report(&group.state, &id, &host, epoch, report.status, now_ms);
            }
            FromHost::Canary(report) => drop(self.propose(g, Cmd::CanaryReported(report))),
            FromHost::Host(facts) => {
                let group = &mut self.groups[g];
                group.replicas[r].view.ingest_host_facts(&group.state, *facts, now_ms);
                self.schedule_decision(g, r);
            }
            FromHost::Cluster(facts) => {
                self.record_seen_facts(&facts);
                let group = &mut self.groups[g];
                group.replicas[r].view.ingest_cluster_facts(&group.state, *facts, now_ms);
                self.schedule_decision(g, r);
            }
        }
    }

    /// Numbers a session.
    pub(crate) fn next_session(&mut self) -> u64 {
        self.sessions += 1;
        self.sessions
    }

    pub(crate) fn end_session(&mut self, h: usize) {
        let Some(session) = self.agents[h].session.take() else { return };
        let now_ms = self.now_ms;
        let host = self.agents[h].id.clone();
        let group = self.groups.get_mut(session.group);
        // In a fleet another cluster may have put back a group that was smaller.
        if let Some(replica) = group.and_then(|group| group.replicas.get_mut(session.replica)) {
            replica.view.on_disconnected(&host, session.id, now_ms);
            replica.gos.retain(|(ask, _, _)| ask.host != host);
        }
    }

    pub(crate) fn end_sessions_of(&mut self, g: usize, r: usize) {
        if let Some(among) = &mut self.fleet {
            among.ended.push((g, r));
        }
        for h in 0..self.agents.len() {
            let here = self.agents[h].session.as_ref();
            if here.is_some_and(|s| (s.group, s.replica) == (g, r)) {
                self.end_session(h);
            }
        }
    }

    fn on_permit_reply(
        &mut self,
        h: usize,
        by: &LeaderEpoch,
        token: Token,
        request: u64,
        allowed: bool,
        confirmed: bool,
    ) {
        if fence::check_authority(&self.agents[h].state, by).is_err() {
            return;
        }
        if self.lock(h).is_none_or(|lock| lock.token != token) {
            return;
        }
        let now_ms = self.now_ms;
        let ask = self.agents[h].call.as_mut().and_then(|call| call.ask.as_mut());
        let Some(ask) = ask.filter(|ask| ask.request == request) else { return };
        (ask.answer, ask.answered_ms) = (Some(allowed), now_ms);
        if allowed {
            let go = Permit { at_ms: now_ms, token, confirmed, used: false };
            self.truth.hosts[h].go = Some(go);
        }
    }
}
