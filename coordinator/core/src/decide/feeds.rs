//! Follows the wait for subscriptions that are gone or silent: what a resume would accept, and the
//! halt after ten minutes. The checks `subscriptions` and `feeds` make the wait itself.

use grayfin_types::{
    Code, memory::describe_objects, reason::Reason, rollout::RolloutState, text::format_duration,
};

use crate::{
    decide::RolloutDecider,
    gates::{
        Gate, GatePhase,
        evidence::{self, Aspect, EvidenceState, Reaction},
    },
    state::{
        commands::Cmd,
        deadlines::WaitClass,
        workload::{FEED_WAIT_MS, LossKind, PendingLosses},
    },
};

impl RolloutDecider<'_> {
    /// Called when the rollout's waits are known.
    pub(super) fn follow_feed_wait(&mut self) {
        let rollout = self.rollout;
        let is_followed = matches!(rollout.state, RolloutState::Running | RolloutState::Paused)
            || rollout.is_halted_by_feeds();
        let is_held_back = self.waiting.iter().any(|why| why.code == Code::FeedStopped)
            && rollout.state != RolloutState::Halted
            && !rollout.is_resting();
        if !is_followed || (!is_held_back && rollout.pending_losses.is_empty()) {
            return;
        }

        let (current_losses, mut losses) = self.judge_losses();
        if is_held_back && self.feed_wait_ms() >= FEED_WAIT_MS && !current_losses.is_empty() {
            return self.halt_for_losses(self.feed_halt_reason(&current_losses), current_losses);
        }

        // A decision that proposes something may not have evaluated the checks.
        if rollout.state == RolloutState::Running && (is_held_back || self.commands.is_empty()) {
            losses = if is_held_back { current_losses } else { PendingLosses::new() };
        }
        if losses != rollout.pending_losses {
            let rollout = rollout.id.clone();
            self.commands.push(Cmd::RecordLosses { rollout, losses });
        }
    }

    /// Returns the losses that are seen now, and those on record that have not ended.
    fn judge_losses(&self) -> (PendingLosses, PendingLosses) {
        let input = self.gate_input(GatePhase::After, None);
        let mut current_losses = PendingLosses::new();
        let mut standing_losses = self.rollout.pending_losses.clone();

        // One that is gone is silent too. The later entry stays.
        for (aspect, kind) in
            [(Aspect::Feeds, LossKind::Silent), (Aspect::Subscriptions, LossKind::Gone)]
        {
            for outcome in evidence::assess(&input, aspect) {
                let Some((node, name)) = outcome.node.zip(outcome.object) else { continue };
                if matches!(outcome.evidence, EvidenceState::Fails(_, Reaction::AwaitFeed(_)))
                    && !input.is_overridden_for(Gate::Subscriptions, node)
                {
                    current_losses.insert(name, kind);
                } else if matches!(outcome.evidence, EvidenceState::Works)
                    && standing_losses.get(&name) == Some(&kind)
                {
                    standing_losses.remove(&name);
                }
            }
        }
        (current_losses, standing_losses)
    }

    fn feed_wait_ms(&self) -> u64 {
        let timer = self.view.wait_timers.get(&self.rollout.id);
        let clocks =
            timer.map(|it| &it.clocks).filter(|it| it.milestone == self.rollout.milestone());
        clocks.and_then(|it| it.elapsed_ms.get(&WaitClass::Feed)).copied().unwrap_or(0)
    }

    fn feed_halt_reason(&self, losses: &PendingLosses) -> Reason {
        let id = &self.rollout.id;
        let limit = format_duration(FEED_WAIT_MS);
        let names = describe_objects(losses.keys());
        let evidence = format!("gone or without messages for {limit}: {names}");
        let remedy = format!(
            "start its feed, or subscribe again. Then `grayfin rollout resume {id}`, which accepts \
             what is still gone or silent"
        );
        Reason::new(Code::FeedStopped, self.rollout.cluster.as_str(), evidence, remedy)
    }
}
