//! Notifications of the time when alarms were among a rollout's waits.

use grayfin_types::{
    Code, RolloutId,
    notifications::NotificationKind,
    reason::{Reason, Responsible},
    rollout::RolloutState,
};

use crate::{
    apply::{
        Applier,
        notifications::{enqueue, rollout_notification},
    },
    state::{Rollout, alarms::is_alarm, commands::Response},
};

const fn is_self_resolving(code: Code) -> bool {
    matches!(
        code,
        Code::Soaking
            | Code::WindowClosed
            | Code::PartnerBusy
            | Code::ChunksRecovering
            | Code::ReplicasMissing
            | Code::RecoveryRunning
            | Code::StagingWatched
    )
}

impl Rollout {
    /// Needed up to format 15.
    pub(crate) fn former_alarm(&self) -> Option<&Reason> {
        self.waiting.iter().find(|why| is_alarm(why.code))
    }
}

impl Applier<'_> {
    /// Queues a notification of the wait that began at `since_ms`, at most once for each wait.
    ///
    /// Needed up to format 15.
    pub(crate) fn notify_former_wait(&mut self, id: &RolloutId, since_ms: u64) -> Response {
        let rollout = self.state.rollouts.get(id).filter(|rollout| {
            !rollout.state.is_final()
                && rollout.waiting_since_ms == Some(since_ms)
                && self.state.notifications.waits.get(id) != Some(&since_ms)
        });
        let Some(rollout) = rollout else {
            return Response::ignored("it does not wait any more, or that was told");
        };

        let waits = &rollout.waiting;
        let halt_alarm = rollout.former_alarm().filter(|_| rollout.state == RolloutState::Halted);
        // The notification names only the reason that most needs a person.
        let reason = halt_alarm
            .or_else(|| waits.iter().find(|why| why.code.responsible() != Responsible::Automatic))
            .or_else(|| waits.iter().find(|why| !is_self_resolving(why.code)))
            .or_else(|| waits.first());
        let notification =
            rollout_notification(rollout, NotificationKind::Waiting, reason, self.at_ms);
        self.state.notifications.waits.insert(id.clone(), since_ms);
        enqueue(&mut self.state.notifications.pending, notification);
        Response::Done
    }
}
