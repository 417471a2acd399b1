//! The last notification of a coordinator that must exit. It cannot be stored, so each channel is
//! tried once.

use std::{
    fs::File,
    time::{Duration, SystemTime},
};

use grayfin_coordinator_core::status_view::impact::ImpactSummary;
use grayfin_proto::util::clock::wall_ms;
use grayfin_types::{
    Code,
    notifications::{Notification, NotificationKind},
};
use tokio::task::spawn_blocking;

use crate::{
    context::CoordinatorContext,
    notifiers::{Message, Retry},
};

/// An empty file in the state directory, whose time is that of the last such notification. Setting
/// that takes no space.
const MARKER: &str = "exit-notified";

/// The service starts again every few seconds, and may exit each time.
const REPEAT_AFTER: Duration = Duration::from_mins(60);

/// Tells the site why this coordinator exits, unless that was done a short while ago.
pub async fn notify_exit(ctx: &CoordinatorContext, why: &str) {
    let marker = ctx.config.state_dir.join(MARKER);
    let read_time = {
        let marker = marker.clone();
        move || marker.metadata()?.modified()
    };
    let age = spawn_blocking(read_time).await.ok().and_then(|time| time.ok()?.elapsed().ok());
    if age.is_some_and(|age| age < REPEAT_AFTER) {
        return;
    }

    let results = ctx.send_once(&exit_message(ctx, why), |_| true).await;
    let mut errors = results.into_iter().map(|(_, result)| result.err());
    if errors.any(|error| error.is_none_or(|it| it.retry == Retry::Needless)) {
        let touched = spawn_blocking(move || File::create(marker)?.set_modified(SystemTime::now()));
        if let Ok(Err(error)) = touched.await {
            tracing::warn!(%error, "the notification of this exit may be sent again");
        }
    }
}

fn exit_message(ctx: &CoordinatorContext, why: &str) -> Message {
    let coordinator = ctx.store.id();
    let id = format!("exit-{}", uuid::Uuid::new_v4().simple());
    let text = format!("Coordinator {coordinator} has exited: {why}");
    let notification = Notification {
        event: NotificationKind::Waiting,
        remedy: "see its log, and the free space for its state".to_owned(),
        code: Some(Code::Internal),
        ..Notification::for_test(id, text, wall_ms())
    };

    let voters = ctx.store.members().iter().filter(|it| it.voter).count();
    let state = ctx.store.state();
    let has_work = state.unfinished_rollouts().next().is_some() || state.fleet.active().is_some();
    let serves = if voters > 2 {
        "The other coordinators continue while a majority of all runs."
    } else {
        "Until it runs again, no rollout continues, and no alarm is sent."
    };
    let urgent = has_work && voters <= 2;
    let urgency = if urgent {
        "It cannot wait: a rollout is unfinished."
    } else {
        "It can wait until the morning."
    };
    let outlook = ImpactSummary {
        serves: serves.to_owned(),
        urgent,
        urgency: urgency.to_owned(),
        health: None,
    };
    Message { outlook, language: ctx.config.language, ..Message::for_test(notification) }
}
