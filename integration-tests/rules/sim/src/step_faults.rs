//! Steps that go wrong while a host is worked on. A step that is drawn for any host at any time is mostly
//! over already, or never comes before the last fault clears.

use grayfin_types::step::Step;

use crate::{agent::StepFault, message::SimEvent, world::World};

/// No host is worked on: looked at again after this.
const AGAIN_MS: u64 = 150;

impl World {
    /// Draws whether, and when.
    pub(crate) fn plan_steps(&mut self) {
        if self.chaos.as_before || !self.chaos.steps.percent(25) {
            return;
        }
        for _ in 0..self.chaos.steps.between(1, 3) {
            let at = self.chaos.steps.between(300, self.chaos.until_ms);
            self.schedule(at, SimEvent::Step);
        }
    }

    /// One of the next steps of the held host fails, hangs or lies; sometimes its undoing does too.
    pub(crate) fn next_step_fails(&mut self) {
        if self.chaos.over {
            return;
        }
        let held = (0..self.agents.len())
            .find_map(|h| self.lock(h).and_then(|lock| Some((h, lock.current_step()?))));
        let Some((h, now)) = held else {
            self.schedule(AGAIN_MS, SimEvent::Step);
            return;
        };
        let dice = &mut self.chaos.steps;
        let coming: Vec<Step> = Step::ALL.into_iter().filter(|step| *step >= now).collect();
        let step = coming[dice.index(coming.len().min(3))];
        let faults = [StepFault::Fail, StepFault::Hang, StepFault::Lie];
        let fault = faults[dice.index(faults.len())];
        let undoable: Vec<Step> = Step::rollback_order().collect();
        let undo = dice.percent(30).then(|| undoable[dice.index(undoable.len())]);
        self.log_trace(|w| {
            format!("FAULT {} {step} will {fault:?}, undo of {undo:?} too", w.agents[h].id)
        });
        self.agents[h].faults.push((step, false, fault));
        self.agents[h].faults.extend(undo.map(|step| (step, true, fault)));
        self.tally.record("step of a held host is to go wrong");
    }
}
