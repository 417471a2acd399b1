//! Queues notifications.

use std::collections::VecDeque;

use grayfin_types::{
    RolloutId,
    notifications::{Notification, NotificationKind},
    rollout::RolloutState,
};

use crate::{
    advice::notifications::{is_success, rollout_notification},
    apply::Applier,
    state::{
        WAITING_MAX,
        commands::{NotificationAction, Response},
    },
};

impl Applier<'_> {
    pub(crate) fn apply_notification(&mut self, action: &NotificationAction) -> Response {
        match action {
            NotificationAction::Alarm { cluster, alarm } => self.set_alarm(cluster, alarm.as_ref()),
            NotificationAction::FailingNodes { cluster, nodes } => {
                self.set_failing_nodes(cluster, nodes)
            }
            NotificationAction::Unmute { cluster, host } => self.unmute_host(cluster, host),
            NotificationAction::Clocks { rollout, clocks } => self.record_clocks(rollout, clocks),
            NotificationAction::Overdue {} => {
                Response::ignored("this command has no effect any more")
            }
            NotificationAction::Delivered { ids } => {
                self.state
                    .notifications
                    .pending
                    .retain(|notification| !ids.contains(&notification.id));
                Response::Done
            }
        }
    }

    /// Queues a notification if the state that a rollout has just entered warrants one.
    pub(crate) fn notify_state_change(&mut self, rollout: &RolloutId, new_state: RolloutState) {
        if new_state == RolloutState::Halted {
            self.queue_notification(rollout, NotificationKind::Halted);
        } else if new_state.is_final() {
            self.queue_notification(rollout, NotificationKind::Ended);
        }
    }

    fn queue_notification(&mut self, id: &RolloutId, event: NotificationKind) {
        let Some(rollout) = self.state.rollouts.get(id) else { return };
        let notification =
            rollout_notification(rollout, event, rollout.halt.reason.as_ref(), self.at_ms);
        enqueue(&mut self.state.notifications.pending, notification);

        // While an alarm's cause has paused, this says that all can wait. Its return is news then.
        let alarm = self.state.alarms.get_mut(&rollout.cluster);
        if let Some(alarm) = alarm.filter(|it| it.reasons.is_empty()) {
            alarm.hosts.clear();
        }
    }
}

/// A full queue drops its oldest success, or else its oldest notification.
pub(crate) fn enqueue(pending: &mut VecDeque<Notification>, notification: Notification) {
    if pending.len() >= WAITING_MAX {
        pending.remove(pending.iter().position(is_success).unwrap_or(0));
    }
    pending.push_back(notification);
}
