//! Notifications: the leader notifies the site when a rollout halts, waits for an operator or ends, and when a fleet
//! rollout waits for an operator.
//!
//! Pending notifications are part of the replicated state, written atomically with their cause, and removed only after
//! delivery on every channel. Until then, each new leader sends them on all channels, as it does not know what its
//! predecessor delivered; the id in the document stays the same.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use grayfin_coordinator_core::{
    Cmd, State, notices::WaitTracker, state::commands::NoticeAction, status_view::impact,
};
use grayfin_proto::backoff::Backoff;
use grayfin_proto::{
    clock::wall_ms,
    v1::{Empty, NoticeWay, NoticesTried, notices_server::Notices},
};
use grayfin_types::{Code, notices::Notice, text::millis};
use tokio::{task::JoinSet, time::Instant};
use tonic::{Request, Response, Status};

use crate::{
    auth,
    context::{CoordinatorContext, DeliveryFailures},
    notifiers::{DeliveryError, Message, NotifyConfig},
    raft::monotonic_ms,
};

/// The poll interval for pending notifications.
const TICK: Duration = Duration::from_millis(500);

/// A new leader has no observations yet. For this long, that is no reason to page anybody.
const FIRST_LOOKS_MS: u64 = 20_000;

/// Retries last some three hours: a site's alerting may be down for an hour, and the news still counts then.
const BACKOFF: Backoff = Backoff::starting_at(Duration::from_secs(5));
const BACKOFF_MAX: Duration = Duration::from_mins(60);
const ATTEMPTS_MAX: usize = 13;

/// A notifier's index and name, and the result of its delivery.
type DeliveryResult = (usize, String, Result<(), DeliveryError>);

/// What the sender of notifications needs: the configuration, past failures and the rendering.
struct DeliveryContext<'a> {
    settings: &'a NotifyConfig,
    unsent: &'a DeliveryFailures,
    /// Adds the current status to a notification.
    message: &'a dyn Fn(&Notice) -> Message,
}

/// Attempts and backoff of one notification. Not replicated: a new leader starts again.
#[derive(Debug)]
struct DeliveryState {
    /// Rounds started so far: each tries every channel that has not succeeded yet.
    count: usize,
    backoff: Backoff,
    /// When the next round is due; `None` after giving up.
    next: Option<Instant>,
    /// Channels that succeeded: only the others are retried.
    told: BTreeSet<usize>,
    /// Deliveries in flight. They are not awaited: another notification may be more urgent.
    trying: JoinSet<DeliveryResult>,
}

impl DeliveryState {
    fn new() -> Self {
        let (next, told, trying) = (Some(Instant::now()), BTreeSet::new(), JoinSet::new());
        Self { count: 0, backoff: BACKOFF, next, told, trying }
    }

    /// Collects the results of the last round, and starts the next one when it is due. Returns whether there is nothing
    /// more to do.
    fn advance(&mut self, notice: &Notice, round: &DeliveryContext<'_>) -> bool {
        let DeliveryContext { settings, unsent, message } = round;
        let mut heard = false;
        while let Some(tried) = self.trying.try_join_next() {
            heard = true;
            if let Ok(tried) = tried {
                self.record_result(notice, tried, unsent);
            }
        }
        if !self.trying.is_empty() {
            return false;
        }
        if self.told.len() == settings.ways.len() {
            return true;
        }
        if heard {
            let delay = self.backoff.advance(BACKOFF_MAX);
            self.next = (self.count < ATTEMPTS_MAX).then(|| Instant::now() + delay);
            if self.next.is_none() {
                let code = Code::NoticeFailed;
                tracing::error!(%code, notice = notice.id, "a notification could not be sent, and is not retried");
            }
        }
        if self.next.is_some_and(|next| next <= Instant::now()) {
            self.start_round(&message(notice), settings);
        }
        self.next.is_none()
    }

    fn start_round(&mut self, message: &Message, settings: &NotifyConfig) {
        self.count += 1;
        for (number, way) in settings.ways.iter().enumerate() {
            if !self.told.contains(&number) {
                let (way, message, limit) = (way.clone(), message.clone(), settings.limit);
                self.trying.spawn(async move {
                    let told = way.send(&message, limit).await;
                    (number, way.name(), told)
                });
            }
        }
    }

    fn record_result(
        &mut self,
        notice: &Notice,
        (number, way, told): DeliveryResult,
        unsent: &DeliveryFailures,
    ) {
        unsent.record(notice, &way, &told);
        let notice = notice.id.as_str();
        match told {
            Ok(()) => {
                tracing::info!(notice, way, "a notification was sent");
                self.told.insert(number);
            }
            Err(DeliveryError { why, .. }) => {
                let (code, attempt) = (Code::NoticeFailed, self.count);
                tracing::warn!(%code, notice, way, attempt, why, "a notification could not be sent");
            }
        }
    }

    /// Whether a delivery is still in flight.
    fn is_in_flight(&mut self) -> bool {
        while self.trying.try_join_next().is_some() {}
        !self.trying.is_empty()
    }
}

/// Delivers pending notifications until the coordinator stops.
pub async fn run(ctx: Arc<CoordinatorContext>) {
    tokio::select! {
        () = ctx.stopped() => {}
        () = delivery_loop(&ctx) => {}
    }
}

async fn delivery_loop(ctx: &CoordinatorContext) {
    let mut all: BTreeMap<String, DeliveryState> = BTreeMap::new();
    let mut waits = WaitTracker::default();
    loop {
        tokio::time::sleep(TICK).await;
        if !ctx.is_driving() {
            // The new leader sends them anyway, but a running command of the site is not killed for that.
            all.retain(|_, telling| telling.is_in_flight());
            waits = WaitTracker::default();
            continue;
        }
        let state = ctx.store.state();
        let mut commands: Vec<Cmd> = Vec::new();
        let mut pending: Vec<Notice> = state.notices.pending.iter().cloned().collect();
        // Without `[notify]`, pending notifications are dropped, so a site that configures it later gets no stale ones.
        let mut ids: Vec<String> = pending.iter().map(|notice| notice.id.clone()).collect();
        if let Some(settings) = &ctx.config.notify {
            let (now_ms, wait_ms) = (wall_ms(), millis(settings.wait));
            commands
                .extend(waits.overdue_waits(&state, now_ms, wait_ms).into_iter().map(Cmd::Notice));
            pending.extend(waits.overdue_fleet_notice(&state, now_ms, wait_ms));
            let message = &|notice: &Notice| build_message(ctx, &state, notice);
            let since_ms = ctx.view.read(|view| view.fleet.since_ms);
            let led_ms = since_ms.map_or(0, |ms| monotonic_ms().saturating_sub(ms));
            pending.retain(|it| all.contains_key(&it.id) || can_send(led_ms, || message(it)));
            let over = start_deliveries(
                &DeliveryContext { settings, unsent: &ctx.unsent, message },
                &pending,
                &mut all,
            );
            ids.retain(|id| over.contains(id));
        }
        drop(state);
        if !ids.is_empty() {
            commands.push(Cmd::Notice(NoticeAction::Delivered { ids }));
        }
        if !commands.is_empty()
            && let Err(refused) = ctx.store.propose_all(commands).await
        {
            tracing::debug!(%refused, "what was told is not recorded yet");
        }
    }
}

/// Whether a coordinator that has been the leader for `led_ms` may send a message.
fn can_send(led_ms: u64, message: impl FnOnce() -> Message) -> bool {
    led_ms >= FIRST_LOOKS_MS || !message().outlook.urgent
}

fn build_message(ctx: &CoordinatorContext, state: &State, notice: &Notice) -> Message {
    let rollout = notice.rollout.as_ref().and_then(|id| state.rollouts.get(id));
    let outlook = ctx.view.read(|view| match rollout {
        Some(rollout) => impact::for_rollout(state, view, rollout, monotonic_ms()),
        None => impact::for_fleet(state, view, monotonic_ms()),
    });
    let path = rollout.map_or_else(|| "fleet".to_owned(), |it| format!("rollout/{}", it.id));
    let page = ctx.config.web.as_ref().map(|web| format!("{}/{path}", web.url));
    let (page, language) = (page.unwrap_or_default(), ctx.config.language);
    Message { notice: notice.clone(), outlook, page, language }
}

/// Starts the deliveries that are due. Returns the ids of finished notifications.
fn start_deliveries(
    round: &DeliveryContext<'_>,
    pending: &[Notice],
    all: &mut BTreeMap<String, DeliveryState>,
) -> Vec<String> {
    all.retain(|id, _| pending.iter().any(|notice| &notice.id == id));
    let mut over = Vec::new();
    for notice in pending {
        let telling = all.entry(notice.id.clone()).or_insert_with(DeliveryState::new);
        if telling.advance(notice, round) {
            over.push(notice.id.clone());
        }
    }
    over
}

/// The `Notices` service of this coordinator.
#[derive(Debug, Clone)]
pub(crate) struct NoticeService {
    ctx: Arc<CoordinatorContext>,
}

impl NoticeService {
    /// Serves operators.
    pub(crate) const fn new(ctx: Arc<CoordinatorContext>) -> Self {
        Self { ctx }
    }
}

#[tonic::async_trait]
impl Notices for NoticeService {
    /// Works on any coordinator: each may become the leader and have to notify.
    async fn test(&self, request: Request<Empty>) -> Result<Response<NoticesTried>, Status> {
        let by = auth::require_operator(&request)?.name;
        let coordinator = self.ctx.store.id();
        let text = format!("A test by {by}: coordinator {coordinator} can send you notifications");
        let id = format!("test-{}", uuid::Uuid::new_v4().simple());
        let language = self.ctx.config.language;
        let message =
            Message { language, ..Message::for_test(Notice::for_test(id, text, wall_ms())) };
        let mut trying = JoinSet::new();
        let Some(settings) = &self.ctx.config.notify else {
            return Ok(Response::new(NoticesTried { coordinator, ways: Vec::new() }));
        };
        for (number, way) in settings.ways.iter().cloned().enumerate() {
            let (message, limit) = (message.clone(), settings.limit);
            trying.spawn(async move {
                let problem = match way.send(&message, limit).await {
                    Ok(()) => String::new(),
                    Err(failure) => failure.describe(),
                };
                (number, NoticeWay { way: way.name(), problem })
            });
        }
        let mut tried = trying.join_all().await;
        tried.sort_by_key(|(number, _)| *number);
        let ways = tried.into_iter().map(|(_, way)| way).collect();
        Ok(Response::new(NoticesTried { coordinator, ways }))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::notifiers::Notifier;

    fn shell(script: &str, folder: &Path) -> Notifier {
        let script = format!("cd '{}'; {script}", folder.display());
        Notifier::Command(["sh", "-c", script.as_str()].map(str::to_owned).to_vec())
    }

    /// Continues with them until the one with this id need not be told any more.
    async fn until_over(
        id: &str,
        settings: &NotifyConfig,
        pending: &[Notice],
        all: &mut BTreeMap<String, DeliveryState>,
    ) {
        let over = async {
            let message = &|notice: &Notice| Message::for_test(notice.clone());
            let round = DeliveryContext { settings, unsent: &DeliveryFailures::default(), message };
            while !start_deliveries(&round, pending, all).iter().any(|one| one == id) {
                // Nobody waits for the pause.
                let resting = all.values_mut().filter(|one| one.trying.is_empty());
                resting.for_each(|one| one.next = one.next.map(|_| Instant::now()));
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), over).await.expect("it ends");
    }

    fn notice(id: &str) -> Notice {
        Notice::for_test(id.to_owned(), String::new(), 0)
    }

    fn lines(folder: &Path, file: &str) -> usize {
        std::fs::read_to_string(folder.join(file)).unwrap_or_default().lines().count()
    }

    #[test]
    fn a_new_leader_wakes_nobody_before_it_has_looked() {
        let message = |urgent| {
            let outlook = impact::ImpactSummary { urgent, ..impact::ImpactSummary::default() };
            Message { outlook, ..Message::for_test(notice("a")) }
        };
        assert!(can_send(0, || message(false)));
        assert!(!can_send(FIRST_LOOKS_MS - 1, || message(true)));
        assert!(can_send(FIRST_LOOKS_MS, || message(true)));
    }

    #[tokio::test]
    async fn only_the_way_that_failed_is_tried_again_and_not_for_ever() {
        let dir = tempfile::tempdir().unwrap();
        let good = shell("cat >> good", dir.path());
        let bad = shell("cat >> bad; test $(wc -l < bad) = 3", dir.path());
        let limit = Duration::from_secs(60);
        let mut settings = NotifyConfig { ways: vec![good, bad], limit, wait: limit };
        let (pending, mut all) = ([notice("a")], BTreeMap::new());
        until_over("a", &settings, &pending, &mut all).await;
        assert_eq!((lines(dir.path(), "good"), lines(dir.path(), "bad")), (1, 3));
        // That may not be recorded at once.
        until_over("a", &settings, &pending, &mut all).await;
        assert_eq!((lines(dir.path(), "good"), lines(dir.path(), "bad")), (1, 3));

        settings.ways = vec![shell("cat >> never; false", dir.path())];
        let pending = [notice("b")];
        for _ in 0..2 {
            until_over("b", &settings, &pending, &mut all).await;
            assert_eq!(lines(dir.path(), "never"), ATTEMPTS_MAX);
        }
    }

    #[tokio::test]
    async fn one_that_hangs_keeps_no_other_notice_waiting() {
        let dir = tempfile::tempdir().unwrap();
        let hangs = shell("read line; case $line in *slow*) sleep 600;; esac", dir.path());
        let limit = Duration::from_secs(600);
        let settings = NotifyConfig { ways: vec![hangs], limit, wait: limit };
        let (pending, mut all) = ([notice("slow"), notice("quick")], BTreeMap::new());
        until_over("quick", &settings, &pending, &mut all).await;
        assert!(all.get_mut("slow").unwrap().is_in_flight());
    }
}
