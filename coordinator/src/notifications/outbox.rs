//! What is sent when: retries, and each channel's rate limit.
//!
//! A channel with a rate limit sends one message per interval, so a new leader needs no history to
//! keep below it. The most urgent notification goes first, and queued successes share a message.
//! Nothing here is replicated.
//!
//! A receiver closes its incident at `resolved`. So that never arrives before its alarm, nor after
//! the next one. An alarm itself waits for no other notification.

use std::{collections::BTreeMap, time::Duration};

use grayfin_coordinator_core::{
    advice::notifications::{is_pause, is_success},
    state::code_policy::code_policy,
};
use grayfin_proto::util::backoff::Backoff;
use grayfin_types::{
    Code,
    notifications::{Notification, NotificationKind},
};
use tokio::{
    task::{self, JoinError, JoinSet},
    time::Instant,
};

use crate::{
    context::DeliveryFailures,
    notifiers::{DeliveryError, Message, Notifier, NotifyConfig, Retry},
};

/// Retries last some three hours: a site's alerting may be down for an hour, and the news still
/// counts then.
const BACKOFF: Backoff = Backoff::starting_at(Duration::from_secs(5));
const BACKOFF_MAX: Duration = Duration::from_mins(60);
const ATTEMPTS_MAX: usize = 13;

/// The limits of a merged message, which must fit a chat's 2,048 bytes in any language.
const MERGED_MAX: usize = 12;
const MERGED_BYTES_MAX: usize = 1_200;

/// What the outbox needs: the configuration, past failures and the rendering.
pub(super) struct DeliveryContext<'a> {
    pub(super) settings: &'a NotifyConfig,
    pub(super) unsent: &'a DeliveryFailures,
    /// Adds the current status to a notification.
    pub(super) message: &'a dyn Fn(&Notification) -> Message,
}

/// The order on a channel with a rate limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Priority {
    Alarm,
    UrgentFailure,
    /// A rollout has succeeded, but its nodes are down now, or not known to be up.
    UrgentSuccess,
    Failure,
    Wait,
    Pause,
    Success,
}

impl Priority {
    fn of(Message { notification, outlook, .. }: &Message) -> Self {
        match (outlook.urgent, is_success(notification)) {
            _ if notification.code.is_some_and(|code| code_policy(code).is_alarm) => Self::Alarm,
            (true, false) => Self::UrgentFailure,
            (true, true) => Self::UrgentSuccess,
            (false, true) => Self::Success,
            (false, false)
                if is_pause(notification) || notification.event == NotificationKind::Resolved =>
            {
                Self::Pause
            }
            (false, false) if notification.event == NotificationKind::Waiting => Self::Wait,
            (false, false) => Self::Failure,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DeliveryState {
    Due(Instant),
    /// It is not awaited: another notification may be more urgent.
    InFlight(task::Id),
    /// Sent, or given up.
    Finished,
}

/// One notification on one channel.
#[derive(Debug, Clone)]
struct Delivery {
    state: DeliveryState,
    attempts: usize,
    backoff: Backoff,
    /// The recipients who have it already.
    reached: Vec<String>,
    /// It ends an alarm, and the cluster has had another one since.
    is_obsolete: bool,
}

impl Delivery {
    const fn new(now: Instant) -> Self {
        Self {
            state: DeliveryState::Due(now),
            attempts: 0,
            backoff: BACKOFF,
            reached: Vec::new(),
            is_obsolete: false,
        }
    }

    /// Records the result of an attempt on the channel named `way`, and schedules any retry.
    fn record(
        &mut self,
        notification: &str,
        way: &str,
        result: &Result<(), DeliveryError>,
        now: Instant,
    ) {
        self.state = DeliveryState::Finished;
        let Err(DeliveryError { why, retry, reached, .. }) = result else {
            tracing::info!(notice = notification, way, "a notification was sent");
            return;
        };

        self.reached.extend_from_slice(reached);
        let code = Code::NotificationFailed;
        tracing::warn!(%code, notice = notification, way, attempt = self.attempts + 1, why, "a notification could not be sent");
        match retry {
            // The outbox delays the whole channel, so this attempt does not count as failed.
            Retry::After(_) => self.state = DeliveryState::Due(now),
            Retry::Backoff if self.attempts + 1 < ATTEMPTS_MAX => {
                self.attempts += 1;
                self.state = DeliveryState::Due(now + self.backoff.advance(BACKOFF_MAX));
            }
            Retry::Needless => {}
            Retry::Backoff | Retry::Never => {
                tracing::error!(%code, notice = notification, way, "a notification could not be sent, and is not retried");
            }
        }
    }
}

/// Whether `end` says that an alarm has ended, and `alarm` raises one for the same cluster.
fn is_end_and_alarm(end: &Notification, alarm: &Notification) -> bool {
    end.event == NotificationKind::Resolved
        && alarm.code.is_some_and(|code| code_policy(code).is_alarm)
        && alarm.cluster == end.cluster
}

fn are_all_finished(deliveries: &[Delivery]) -> bool {
    deliveries.iter().all(|delivery| delivery.state == DeliveryState::Finished)
}

#[derive(Debug, Default)]
pub(super) struct Outbox {
    /// Each pending notification by its id, with a delivery for each channel.
    entries: BTreeMap<String, (Notification, Vec<Delivery>)>,
    /// When each channel may send again, by its index.
    free_at: BTreeMap<usize, Instant>,
    in_flight: JoinSet<Result<(), DeliveryError>>,
}

impl Outbox {
    pub(super) fn contains(&self, id: &str) -> bool {
        self.entries.contains_key(id)
    }

    /// Forgets all but what is in flight, because another coordinator leads.
    pub(super) fn abandon(&mut self) {
        self.entries.clear();
        while self.in_flight.try_join_next().is_some() {}
    }

    /// Collects results, and starts the deliveries that are due. Returns the ids of finished
    /// notifications.
    pub(super) fn advance(
        &mut self,
        ctx: &DeliveryContext<'_>,
        pending: &[Notification],
        now: Instant,
    ) -> Vec<String> {
        let channels = &ctx.settings.ways;
        while let Some(joined) = self.in_flight.try_join_next_with_id() {
            self.record(ctx, joined, now);
        }
        self.sync_entries(pending, channels.len(), now);
        self.drop_obsolete_ends(pending);

        for (index, channel) in channels.iter().enumerate() {
            if self.free_at.get(&index).is_none_or(|at| *at <= now) {
                self.start_due(ctx, (index, channel), pending, now);
            }
        }

        self.entries
            .iter()
            .filter(|(_, (_, deliveries))| are_all_finished(deliveries))
            .map(|(id, _)| id.clone())
            .collect()
    }

    /// Drops the entries that are no longer pending, and adds one for each new notification.
    fn sync_entries(&mut self, pending: &[Notification], channel_count: usize, now: Instant) {
        self.entries.retain(|id, (notification, deliveries)| {
            let is_pending = pending.iter().any(|it| &it.id == id);
            // Log only a rollout's lost notification. A fleet rollout withdraws its notification on
            // purpose when its wait ends.
            if !is_pending && !are_all_finished(deliveries) && notification.rollout.is_some() {
                tracing::error!(code = %Code::NotificationFailed, notice = id, "a notification was dropped: too many are queued");
            }
            is_pending
        });
        for notification in pending {
            let new_entry = || (notification.clone(), vec![Delivery::new(now); channel_count]);
            self.entries.entry(notification.id.clone()).or_insert_with(new_entry);
        }
    }

    /// Gives up the end of an alarm once the next alarm is queued. One that is in flight is only
    /// not retried.
    fn drop_obsolete_ends(&mut self, pending: &[Notification]) {
        let mut later = pending.iter();
        while let Some(notification) = later.next() {
            let is_obsolete = notification.event == NotificationKind::Resolved
                && later.clone().any(|alarm| is_end_and_alarm(notification, alarm));
            let deliveries =
                self.entries.get_mut(&notification.id).into_iter().flat_map(|(_, it)| it);
            for delivery in deliveries {
                delivery.is_obsolete |= is_obsolete;
                if delivery.is_obsolete && matches!(delivery.state, DeliveryState::Due(_)) {
                    delivery.state = DeliveryState::Finished;
                }
            }
        }
    }

    fn delivery(&self, notification: &Notification, channel_index: usize) -> Option<&Delivery> {
        self.entries.get(&notification.id)?.1.get(channel_index)
    }

    /// Whether a notification ends an alarm that a channel has yet to deliver.
    fn awaits_alarm(
        &self,
        notification: &Notification,
        pending: &[Notification],
        channel_index: usize,
    ) -> bool {
        let alarms = pending.iter().filter(|alarm| is_end_and_alarm(notification, alarm));
        let mut deliveries = alarms.filter_map(|alarm| self.delivery(alarm, channel_index));
        notification.event == NotificationKind::Resolved
            && deliveries.any(|delivery| delivery.state != DeliveryState::Finished)
    }

    /// Records the result of a finished task in every delivery that it carried. Delays the channel
    /// if the service has asked for that.
    fn record(
        &mut self,
        ctx: &DeliveryContext<'_>,
        joined: Result<(task::Id, Result<(), DeliveryError>), JoinError>,
        now: Instant,
    ) {
        let (task, result) = &joined.unwrap_or_else(|e| (e.id(), Err(e.to_string().into())));
        for (notification, deliveries) in self.entries.values_mut() {
            let by_channel = deliveries.iter_mut().zip(&ctx.settings.ways).enumerate();
            for (index, (delivery, channel)) in by_channel {
                if delivery.state != DeliveryState::InFlight(*task) {
                    continue;
                }
                ctx.unsent.record(notification, &channel.name(), result);
                delivery.record(&notification.id, &channel.name(), result, now);
                if let Err(DeliveryError { retry: Retry::After(delay), .. }) = result {
                    let free_at = self.free_at.entry(index).or_insert(now);
                    *free_at = (*free_at).max(now + *delay);
                }
            }
        }
    }

    /// Starts the deliveries that are due on a channel. A rate-limited channel sends only one
    /// message per interval.
    fn start_due(
        &mut self,
        ctx: &DeliveryContext<'_>,
        (index, channel): (usize, &Notifier),
        pending: &[Notification],
        now: Instant,
    ) {
        let due_message = |notification: &Notification| {
            let delivery = self.delivery(notification, index)?;
            let is_due = matches!(delivery.state, DeliveryState::Due(at) if at <= now)
                && !self.awaits_alarm(notification, pending, index);
            is_due.then(|| ((ctx.message)(notification), delivery.reached.clone()))
        };
        let mut batch: Vec<(Message, Vec<String>)> =
            pending.iter().filter_map(due_message).collect();
        if let Some(interval) = channel.interval()
            && !batch.is_empty()
        {
            batch = next_message(batch).into_iter().collect();
            self.free_at.insert(index, now + interval);
        }

        for (message, reached) in batch {
            let ids: Vec<String> = message.notifications().map(|it| it.id.clone()).collect();
            let channel = channel.clone();
            let limit = ctx.settings.limit;
            let task = self
                .in_flight
                .spawn(async move { channel.send(&message, &reached, limit).await })
                .id();
            self.mark_in_flight(&ids, index, task);
        }
    }

    /// Records that `task` is sending these notifications on a channel.
    fn mark_in_flight(&mut self, ids: &[String], channel_index: usize, task: task::Id) {
        for id in ids {
            if let Some((_, deliveries)) = self.entries.get_mut(id)
                && let Some(delivery) = deliveries.get_mut(channel_index)
            {
                delivery.state = DeliveryState::InFlight(task);
            }
        }
    }
}

/// Picks the most urgent message, and the oldest among equals. If it reports a success, merges
/// further messages into it. Each message is paired with the recipients already reached.
fn next_message(mut due: Vec<(Message, Vec<String>)>) -> Option<(Message, Vec<String>)> {
    due.sort_by_key(|(message, _)| Priority::of(message));
    let mut due = due.into_iter();
    let (mut first, reached) = due.next()?;
    if Priority::of(&first) == Priority::Success {
        let mut bytes = first.notification.text.len();
        let others = due
            .filter(|(_, recipients)| *recipients == reached)
            .map(|(message, _)| message.notification);
        let mut merged = Vec::new();
        for notification in others.take(MERGED_MAX - 1) {
            bytes += notification.text.len();
            if bytes > MERGED_BYTES_MAX {
                break;
            }
            merged.push(notification);
        }
        first.merged = merged;
    }
    Some((first, reached))
}

#[cfg(test)]
mod tests;
