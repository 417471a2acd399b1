//! The test message: on request through every channel, and at a start through those that are not
//! known to work.

use std::{sync::Arc, time::Duration};

use grayfin_proto::util::clock::wall_ms;
use grayfin_types::notifications::Notification;
use tokio::task::JoinSet;

use crate::{
    context::CoordinatorContext,
    notifiers::{DeliveryError, Message, Notifier},
};

/// A little more than the default timeout of a channel.
const AWAIT_MAX: Duration = Duration::from_secs(11);

impl CoordinatorContext {
    pub(crate) fn test_message(&self, operator: &str) -> Message {
        let coordinator = self.store.id();
        let text =
            format!("A test by {operator}: coordinator {coordinator} can send you notifications");
        let id = format!("test-{}", uuid::Uuid::new_v4().simple());
        let language = self.config.language;
        Message { language, ..Message::for_test(Notification::for_test(id, text, wall_ms())) }
    }

    /// Sends a message once through each selected channel. Records the results, and returns them
    /// with the channels' names.
    pub(crate) async fn send_once(
        &self,
        message: &Message,
        is_selected: impl Fn(&Notifier) -> bool,
    ) -> Vec<(String, Result<(), DeliveryError>)> {
        let Some(settings) = &self.config.notify else { return Vec::new() };
        let mut tasks = JoinSet::new();
        for (index, channel) in settings.ways.iter().filter(|it| is_selected(it)).enumerate() {
            let channel = channel.clone();
            let message = message.clone();
            let limit = settings.limit;
            tasks.spawn(async move {
                (index, channel.name(), channel.send(&message, &[], limit).await)
            });
        }

        // Recorded one by one: a channel that hangs must not hide one that has refused.
        let mut ways = Vec::new();
        while let Some(Ok((index, way, result))) = tasks.join_next().await {
            self.unsent.record(&message.notification, &way, &result);
            ways.push((index, (way, result)));
        }
        ways.sort_by_key(|(index, _)| *index);
        ways.into_iter().map(|(_, way)| way).collect()
    }

    /// Tests the channels that are not known to work, in the background. Nothing waits for that
    /// but [`Self::await_channel_test`].
    pub(crate) fn begin_channel_test(self: &Arc<Self>, operator: &str) {
        // A test that is still running serves this start too.
        let Ok(guard) = Arc::clone(&self.channel_test).try_lock_owned() else { return };
        let message = Message { mentions_nobody: true, ..self.test_message(operator) };
        let ctx = Arc::clone(self);
        tokio::spawn(async move {
            let needs_test = |it: &Notifier| !ctx.unsent.is_proven(&it.name(), wall_ms());
            ctx.send_once(&message, needs_test).await;
            drop(guard);
        });
    }

    /// Returns whether the test has ended in time.
    pub(crate) async fn await_channel_test(&self) -> bool {
        tokio::time::timeout(AWAIT_MAX, self.channel_test.lock()).await.is_ok()
    }
}
