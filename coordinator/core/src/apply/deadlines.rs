//! Stores the clocks of a rollout's waits, and notifies those that become overdue. That ends no
//! lock, and halts nothing (S3).

use std::collections::BTreeSet;

use grayfin_types::{RolloutId, notifications::NotificationKind};

use crate::{
    advice::{
        deadlines::with_deadlines,
        notifications::{gone_feed_notification, rollout_notification},
    },
    apply::{Applier, notifications::enqueue},
    state::{
        code_policy::code_policy,
        commands::Response,
        deadlines::{WaitClass, WaitClocks},
    },
};

impl Applier<'_> {
    pub(super) fn record_clocks(&mut self, id: &RolloutId, clocks: &WaitClocks) -> Response {
        let Some(rollout) =
            self.state.rollouts.get_mut(id).filter(|it| it.milestone() == clocks.milestone)
        else {
            return Response::ignored("the rollout has made progress");
        };

        let was_overdue = rollout.is_overdue();
        let notified = rollout.current_clocks().map(|it| it.notified.clone()).unwrap_or_default();
        let mut new_classes = BTreeSet::from_iter(clocks.notified.difference(&notified));
        let is_feed_gone = new_classes.remove(&WaitClass::RestingFeed);
        rollout.wait_clocks = Some(clocks.clone());

        if rollout.is_overdue() != was_overdue {
            self.emit_waits(id);
        }
        if !new_classes.is_empty() && !was_overdue {
            self.notify_overdue(id);
        }
        if is_feed_gone && let Some(rollout) = self.state.rollouts.get(id) {
            let notification = gone_feed_notification(rollout, self.at_ms);
            enqueue(&mut self.state.notifications.pending, notification);
        }
        Response::Done
    }

    fn notify_overdue(&mut self, id: &RolloutId) {
        let Some(rollout) = self.state.rollouts.get(id) else { return };
        let waits = with_deadlines(rollout, rollout.waiting.clone());
        let reason = waits
            .iter()
            .find(|why| rollout.is_overdue_for(code_policy(why.code).wait_class))
            .or_else(|| waits.first());
        let notification =
            rollout_notification(rollout, NotificationKind::Waiting, reason, self.at_ms);
        enqueue(&mut self.state.notifications.pending, notification);
    }
}
