//! Notifications: the leader notifies the site when a rollout halts, is overdue or ends, when an
//! alarm begins or ends, and when a fleet rollout waits for an operator.
//!
//! Pending notifications are part of the replicated state, written atomically with their cause, and
//! removed only after delivery on every channel. Until then, each new leader sends them on all
//! channels, as it does not know what its predecessor delivered; the id in the document stays the
//! same.

mod exit;
mod outbox;

use std::{sync::Arc, time::Duration};

use grayfin_coordinator_core::{
    Cmd, State, advice::notifications::WaitTracker, fleet, state::commands::NotificationAction,
    status_view::impact, ways_out,
};
use grayfin_proto::{
    util::clock::wall_ms,
    v1::{Empty, NoticeWay, NoticesTried, notices_server::Notices},
};
use grayfin_types::{Code, notifications::Notification, text::millis};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

pub use self::exit::notify_exit;
use self::outbox::{DeliveryContext, Outbox};
use crate::{
    auth, context::CoordinatorContext, coordinators::require_leader, notifiers::Message,
    notifiers::Notifier, raft::monotonic_ms,
};

/// The poll interval for pending notifications.
const TICK: Duration = Duration::from_millis(500);

/// A new leader has no observations yet. For this long, that is no reason to page anybody.
const FIRST_LOOKS_MS: u64 = 20_000;

/// Delivers pending notifications until the coordinator stops.
pub async fn run(ctx: Arc<CoordinatorContext>) {
    tokio::select! {
        () = ctx.stopped() => {}
        () = delivery_loop(&ctx) => {}
    }
}

async fn delivery_loop(ctx: &CoordinatorContext) {
    let mut outbox = Outbox::default();
    let mut waits = WaitTracker::default();
    loop {
        tokio::time::sleep(TICK).await;
        if !ctx.is_driving() {
            // The new leader sends the pending notifications. A notification command that is
            // already running here is left to finish.
            outbox.abandon();
            waits = WaitTracker::default();
            continue;
        }

        let state = ctx.store.state();
        let finished_ids = advance_deliveries(ctx, &state, &mut outbox, &mut waits);
        drop(state);
        if finished_ids.is_empty() {
            continue;
        }

        let command = Cmd::Notification(NotificationAction::Delivered { ids: finished_ids });
        if let Err(refused) = ctx.store.propose(command).await {
            tracing::debug!(%refused, "what was told is not recorded yet");
        }
    }
}

/// Hands the pending notifications to the outbox. Returns the ids of those that are finished, and
/// can be removed from the replicated state.
fn advance_deliveries(
    ctx: &CoordinatorContext,
    state: &State,
    outbox: &mut Outbox,
    waits: &mut WaitTracker,
) -> Vec<String> {
    let mut pending: Vec<Notification> = state.notifications.pending.iter().cloned().collect();
    let stored_ids: Vec<String> =
        pending.iter().map(|notification| notification.id.clone()).collect();
    // Without `[notify]`, pending notifications are dropped, so a site that configures it later
    // gets no stale ones.
    let Some(settings) = &ctx.config.notify else { return stored_ids };
    let blocker = ctx.view.read(|view| fleet::soak_blocker(state, view, monotonic_ms()));
    let after_ms = millis(settings.wait);
    pending.extend(waits.overdue_fleet_notification(
        state,
        blocker.as_deref(),
        wall_ms(),
        after_ms,
    ));

    let message = &|notification: &Notification| build_message(ctx, state, notification);
    let leading_since_ms = ctx.view.read(|view| view.fleet.since_ms);
    let leading_ms = leading_since_ms.map_or(0, |ms| monotonic_ms().saturating_sub(ms));
    pending.retain(|notification| {
        outbox.contains(&notification.id) || can_send(leading_ms, || message(notification))
    });

    let delivery = DeliveryContext { settings, unsent: &ctx.unsent, message };
    let finished_ids = outbox.advance(&delivery, &pending, Instant::now());
    stored_ids.into_iter().filter(|id| finished_ids.contains(id)).collect()
}

/// Whether a coordinator that has been the leader for `leading_ms` may send a message.
fn can_send(leading_ms: u64, message: impl FnOnce() -> Message) -> bool {
    leading_ms >= FIRST_LOOKS_MS || !message().outlook.urgent
}

fn build_message(ctx: &CoordinatorContext, state: &State, notification: &Notification) -> Message {
    let rollout = notification.rollout.as_ref().and_then(|id| state.rollouts.get(id));
    let outlook = ctx.view.read(|view| match &notification.cluster {
        Some(cluster) => impact::for_cluster(state, view, cluster, rollout, monotonic_ms()),
        None => impact::for_fleet(state, view, monotonic_ms()),
    });

    let path = rollout.map_or_else(|| "fleet".to_owned(), |it| format!("rollout/{}", it.id));
    let page = ctx.config.web.as_ref().map(|web| format!("{}/{path}", web.url));
    let page = page.unwrap_or_default();
    let language = ctx.config.language;

    let cluster = rollout.filter(|it| it.plan.kind().controls_nodes()).map(|it| &it.cluster);
    let ways_out = cluster.and_then(|it| {
        ctx.view.read(|view| ways_out::for_cluster(state, view, it, monotonic_ms()))
    });
    let notification = notification.clone();
    let merged = Vec::new();
    Message { notification, outlook, ways_out, page, language, merged, mentions_nobody: false }
}

/// The `Notices` service of this coordinator.
#[derive(Debug, Clone)]
pub(crate) struct NotificationService {
    ctx: Arc<CoordinatorContext>,
}

impl NotificationService {
    /// Serves operators.
    pub(crate) const fn new(ctx: Arc<CoordinatorContext>) -> Self {
        Self { ctx }
    }
}

#[tonic::async_trait]
impl Notices for NotificationService {
    /// Works on any coordinator: each may become the leader and have to notify.
    async fn test(&self, request: Request<Empty>) -> Result<Response<NoticesTried>, Status> {
        let operator = auth::require_operator(&request)?.name;
        let results = self.ctx.send_once(&self.ctx.test_message(&operator), |_| true).await;
        let channels = self.ctx.config.notify.iter().flat_map(|it| &it.ways);
        let ways = Vec::from_iter(results.into_iter().map(|(way, result)| NoticeWay {
            is_command:
                channels.clone().any(|it| matches!(it, Notifier::Command(_)) && it.name() == way),
            way,
            problem: result.err().map(|it| it.describe()).unwrap_or_default(),
        }));
        Ok(Response::new(NoticesTried { coordinator: self.ctx.store.id(), ways }))
    }

    /// Only the leader has tested anything.
    async fn await_test(&self, request: Request<Empty>) -> Result<Response<NoticesTried>, Status> {
        auth::require_operator(&request)?;
        require_leader(&self.ctx).await?;
        let has_ended = self.ctx.await_channel_test().await;

        let failures = self.ctx.unsent.failed_channels(true).into_iter();
        let ways = Vec::from_iter(failures.map(|(way, _, problem)| NoticeWay {
            way,
            problem,
            is_command: false,
        }));
        // No failure must mean that every channel works.
        if !has_ended && ways.is_empty() {
            return Err(Status::failed_precondition(Code::NotificationFailed.as_str()));
        }
        Ok(Response::new(NoticesTried { coordinator: self.ctx.store.id(), ways }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_leader_wakes_nobody_before_it_has_looked() {
        let message = |urgent| {
            let outlook = impact::ImpactSummary { urgent, ..impact::ImpactSummary::default() };
            let notification = Notification::for_test("a".to_owned(), String::new(), 0);
            Message { outlook, ..Message::for_test(notification) }
        };
        assert!(can_send(0, || message(false)));
        assert!(!can_send(FIRST_LOOKS_MS - 1, || message(true)));
        assert!(can_send(FIRST_LOOKS_MS, || message(true)));
    }
}
