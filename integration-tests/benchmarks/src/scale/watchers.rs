//! How soon the last of many watchers has an event.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use grayfin_proto::{
    v1::{ControlAction, ControlRequest, StartRequest, WatchRequest},
    wire::documents,
};
use grayfin_types::text::millis;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;

use super::agents::Fleet;
use super::coordinator::CoordinatorProcess;
use super::reference::{self, Recording};
use super::{ANSWER_MAX, Arguments, idle, request};
use crate::table::{Figure, Row, Samples, kib, ms};

/// Hosts of the cluster whose rollout is watched.
pub(super) const HOSTS: usize = 3;
/// Who attaches waits for its turn: a coordinator drops further handshakes of one address.
const ATTACHING: usize = 64;
/// After each event. Only then is read what has arrived: that takes the processor from the coordinator, on the same
/// machine. And whatever else follows from an event is over before the next one.
const QUIET: Duration = Duration::from_millis(150);
/// After this long without an event, all watchers have the rollout's history.
const HISTORY_QUIET: Duration = Duration::from_secs(1);

pub(super) async fn measure(
    arguments: &Arguments,
    site: &mut CoordinatorProcess,
) -> anyhow::Result<Vec<Row>> {
    let fleet = Fleet::start(site);
    fleet.spawn_clusters(site, ("watched", HOSTS), false)?;
    fleet.wait_connected(HOSTS).await?;
    let rollout = start(site, "watched0").await?;
    let one = measure_watchers(site, &rollout, 1, arguments.events).await?;
    let watchers = arguments.watchers;
    let ours = measure_watchers(site, &rollout, watchers, arguments.events).await?;
    drop(fleet);

    site.replace_with_reference(&ours.recording).await?;
    let bare = measure_watchers(site, &rollout, watchers, arguments.events).await?;

    let compare = |what: String, figure: fn(&WatchFigures) -> Figure| {
        Row::new(what, figure(&ours))
            .with_baseline(reference::NAME, Some(figure(&bare)))
            .with_baseline("one watcher", Some(figure(&one)))
    };
    let delay = format!("an event to the last of {watchers} watchers");
    let server = format!("coordinator with {watchers} watchers");
    let rows = vec![
        compare(format!("{delay}, median"), |it| it.delays.median_ms()).with_goal(reference::GOAL),
        compare(format!("{delay}, p99"), |it| ms(it.delays.percentile(99))),
        compare(format!("{server}, resident"), |it| it.resident).with_goal(reference::GOAL),
        compare(format!("{server}, anonymous"), |it| it.anonymous).with_goal(reference::GOAL),
        compare(format!("{server}, processor time for all events"), |it| it.cpu_time)
            .with_goal(reference::GOAL),
    ];
    rows.iter().for_each(Row::print);
    Ok(rows)
}

struct WatchFigures {
    /// From each request until the last watcher has its event.
    delays: Samples,
    cpu_time: Figure,
    resident: Figure,
    /// Without the pages of the program's file.
    anonymous: Figure,
    recording: Recording,
}

/// Starts a rollout that nobody works on.
pub(super) async fn start(site: &CoordinatorProcess, cluster: &str) -> anyhow::Result<String> {
    let message = StartRequest {
        request_id: "bench-scale".to_owned(),
        request: Some(documents::to_document(&request(cluster)?)),
        plan_hash: String::new(),
    };
    let answer = site.operator()?.start(message).await?.into_inner();
    ensure!(!answer.rollout.is_empty(), "no rollout was started: {answer:?}");
    Ok(answer.rollout)
}

/// A raw event with its arrival time. It is decoded later, see [`QUIET`].
type ReceivedEvent = (Instant, Vec<u8>);

/// Waits until the watchers have all earlier events. Returns each of them once, in order.
async fn receive_history(arrived: &mut mpsc::UnboundedReceiver<ReceivedEvent>) -> Vec<Vec<u8>> {
    let mut history = Vec::new();
    let mut known = BTreeSet::new();
    while let Ok(Some((_, event))) = tokio::time::timeout(HISTORY_QUIET, arrived.recv()).await {
        if known.insert(event.clone()) {
            history.push(event);
        }
    }
    history
}

/// Connects this many watchers, each over its own connection, and pauses and resumes the rollout.
async fn measure_watchers(
    site: &CoordinatorProcess,
    rollout: &str,
    watchers: usize,
    events: usize,
) -> anyhow::Result<WatchFigures> {
    let (seen, mut arrived) = mpsc::unbounded_channel::<ReceivedEvent>();
    let (attached, mut ready) = mpsc::unbounded_channel::<()>();
    let attaching = Arc::new(Semaphore::new(ATTACHING));
    let mut watching = JoinSet::new();
    for _ in 0..watchers {
        let mut operator = site.operator()?;
        let wanted = WatchRequest { rollout: rollout.to_owned(), from: 1 };
        let (seen, attached, attaching) = (seen.clone(), attached.clone(), Arc::clone(&attaching));
        watching.spawn(async move {
            let turn = attaching.acquire_owned().await?;
            let mut stream = operator.watch(wanted).await?.into_inner();
            drop(turn);
            attached.send(()).ok();
            while let Some(event) = stream.message().await? {
                seen.send((Instant::now(), event.json)).ok();
            }
            Ok::<_, anyhow::Error>(())
        });
    }
    for number in 0..watchers {
        tokio::select! {
            next = tokio::time::timeout(ANSWER_MAX, ready.recv()) => {
                next.with_context(|| format!("{number} of {watchers} watchers are attached"))?;
            }
            Some(ended) = watching.join_next() => {
                ended?.context("a watcher was refused")?;
                anyhow::bail!("a watcher was told that the rollout has ended");
            }
        }
    }

    let history = tokio::time::timeout(ANSWER_MAX, receive_history(&mut arrived)).await;
    let history = history.context("the rollout's history has no end")?;

    let mut operator = site.operator()?;
    let mut times = Vec::new();
    let mut recording = Recording { history, ..Recording::default() };
    let cpu_before = idle::cpu_time_ms(site.process()?)?;
    for number in 0..events {
        let reason = format!("event {number} for {watchers}");
        let action = if number % 2 == 0 { ControlAction::Pause } else { ControlAction::Resume };
        let request = ControlRequest {
            request_id: reason.clone(),
            rollout: rollout.to_owned(),
            action: action.into(),
            reason: reason.clone(),
            ..ControlRequest::default()
        };
        let began = Instant::now();
        let answer = operator.control(request).await?.into_inner();
        ensure!(answer.accepted, "{}: {}", answer.code, answer.why);
        let (mut last, mut left) = (began, watchers);
        tokio::time::sleep(QUIET).await;
        let mut distinct_events = Vec::new();
        while left > 0 || !arrived.is_empty() {
            let next = tokio::time::timeout(ANSWER_MAX, arrived.recv()).await;
            let next = next.with_context(|| format!("{left} of {watchers} have no `{reason}`"))?;
            let (at, event) = next.context("a watcher")?;
            if event.windows(reason.len()).any(|part| part == reason.as_bytes()) {
                left = left.saturating_sub(1);
                last = last.max(at);
            }
            if !distinct_events.contains(&event) {
                distinct_events.push(event);
            }
        }
        times.push(millis(last - began));
        recording.events.push_back(distinct_events);
    }

    let cpu_time = ms(idle::cpu_time_ms(site.process()?)? - cpu_before);
    let memory = idle::watch_one(site.process()?, QUIET).await?.memory;
    let (resident, anonymous) = (kib(memory.resident), kib(memory.anonymous));
    let delays = times.into_iter().collect();
    Ok(WatchFigures { delays, cpu_time, resident, anonymous, recording })
}
