//! One iteration of a host agent's runner: the core's decision is written ahead and then begun.

use grayfin_agent_core::{
    EntryBody,
    entries::Event,
    host_sequence::{self, NextAction, SequenceInput},
    staging,
    state::CanaryTask,
};
use grayfin_coordinator_core::state::commands::CanaryReported;
use grayfin_types::{OrderNumber, Token, step::Step};

use crate::{
    agent::{CallKind, LedgerTrust, WriteOutcome},
    message::FromHost,
    world::World,
};

/// Open work waits so long after a start for a coordinator's word about the ledger.
const RESUME_WAIT_MS: u64 = 300;

impl World {
    pub(crate) fn step_runner(&mut self, h: usize) {
        self.agents[h].woken = false;
        if self.agents[h].trust == LedgerTrust::StaleLedger {
            return;
        }
        if self.agents[h].call.is_some() {
            self.advance_call(h);
            return;
        }
        let agent = &self.agents[h];
        let since = self.now_ms.saturating_sub(agent.began_ms);
        if agent.resumes && agent.trust == LedgerTrust::Unknown && since < RESUME_WAIT_MS {
            self.wake(h, 50);
            return;
        }
        self.step_canary(h);
        if !self.agents[h].up || self.step_staging(h) {
            return;
        }
        if self.agents[h].up {
            self.step_sequence(h);
        }
    }

    fn step_canary(&mut self, h: usize) {
        let Some(known) = self.agents[h].state.cluster(&self.cluster.id) else { return };
        let (start, owed) = (known.canary.clone(), known.canary_owed.clone());
        for (number, task) in owed {
            if self.agents[h].writer.answered.contains_key(&number) {
                continue;
            }
            let (order, status) = match task {
                CanaryTask::Stop(order) => {
                    let status = self.agents[h].writer.status(&order.rollout, &self.cluster);
                    self.agents[h].writer.stop();
                    (order, status)
                }
                CanaryTask::Check(order) => {
                    let blind = !self.chaos.over && self.chaos.side.percent(4);
                    let writer = &mut self.agents[h].writer;
                    let status = writer.check(&order.rollout, &self.cluster, blind);
                    if blind {
                        self.tally.record("rows that could not be read back in time");
                    }
                    (order, status)
                }
            };
            let report = CanaryReported {
                rollout: order.rollout,
                host: self.agents[h].id.clone(),
                epoch: order.epoch,
                order: number,
                status,
            };
            self.agents[h].writer.answered.insert(number, report.clone());
            self.send_to_coordinator(h, FromHost::Canary(report));
        }
        if let Some((number, order)) = start
            && self.agents[h].writer.runs != Some(number)
        {
            self.agents[h].writer.start(number, &order);
        }
    }

    fn step_staging(&mut self, h: usize) -> bool {
        let cluster = self.cluster.id.clone();
        let Some(now) = self.agents[h].state.cluster(&cluster).and_then(|c| c.staging.clone())
        else {
            return false;
        };
        let done = self.agents[h].staged.take().filter(|(number, _)| *number == now.number);
        let action = staging::next_action(&now, done.as_ref().map(|(_, outcome)| outcome));
        let write =
            |event| EntryBody::Staging { cluster: cluster.clone(), number: now.number, event };
        match action {
            staging::StagingAction::Idle => false,
            staging::StagingAction::Write(event) => {
                self.append(h, write(event));
                true
            }
            staging::StagingAction::Run { intent, .. } => {
                match self.append(h, write(intent)) {
                    WriteOutcome::Yes => {
                        self.begin_call(h, CallKind::Stage, Step::Stage, false, now.number);
                    }
                    // No room: looked at again when there is.
                    WriteOutcome::Full => self.wake(h, 100),
                    WriteOutcome::Illegal | WriteOutcome::Died => {}
                }
                true
            }
        }
    }

    fn step_sequence(&mut self, h: usize) {
        let boot = self.boot_id(h);
        let agent = &mut self.agents[h];
        let outcome = agent.outcome.take();
        let Some(lock) = agent.state.lock.as_ref() else { return };
        let token = lock.token;
        let action = host_sequence::next_action(lock, &SequenceInput { boot_id: &boot, outcome });
        match action {
            NextAction::Idle => {}
            NextAction::Write(event) => {
                if self.append(h, EntryBody::Sequence { token, event }) == WriteOutcome::Illegal {
                    self.wake(h, 1);
                }
            }
            NextAction::Release => self.release_host(h),
            NextAction::Check(step) => {
                self.begin_call(h, CallKind::Check, step, false, OrderNumber(0));
            }
            NextAction::Run { intents, step, already, .. } => {
                if self.write_intents(h, token, intents) {
                    self.begin_call(h, CallKind::Run, step, already, OrderNumber(0));
                }
            }
            NextAction::Undo { intent, step, .. } => {
                if self.write_intents(h, token, vec![intent]) {
                    self.begin_call(h, CallKind::Undo, step, false, OrderNumber(0));
                }
            }
        }
    }

    fn write_intents(&mut self, h: usize, token: Token, intents: Vec<Event>) -> bool {
        for event in intents {
            match self.append(h, EntryBody::Sequence { token, event }) {
                WriteOutcome::Yes => {}
                WriteOutcome::Illegal | WriteOutcome::Full => {
                    self.wake(h, 1);
                    return false;
                }
                WriteOutcome::Died => return false,
            }
        }
        true
    }
}
