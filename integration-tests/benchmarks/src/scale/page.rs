//! The cost of the web page with hundreds of clusters, and how soon the last of many viewers sees a change.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use grayfin_proto::v1::{ControlAction, ControlRequest, Empty, web_client::WebClient};
use grayfin_types::text::millis;
use http_body_util::BodyExt;
use hyper::{Request, header};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use super::agents::Fleet;
use super::coordinator::CoordinatorProcess;
use super::{ANSWER_MAX, Arguments, fleet_rollout, idle, record_row, watchers};
use crate::table::{Goal, Row, Samples, kib, ms};
use lab_harness::browser::send;

/// Between two events: a page rests after it was drawn.
const QUIET: Duration = Duration::from_millis(300);

/// How the page of all clusters shows that the one rollout is paused.
const PAUSED: &str = ">paused</span>";

pub(super) async fn measure(
    arguments: &Arguments,
    site: &CoordinatorProcess,
) -> anyhow::Result<Vec<Row>> {
    let (clusters, viewers) = (arguments.clusters, arguments.watchers);
    let fleet = Fleet::start(site);
    fleet.spawn_clusters(site, ("f", clusters * fleet_rollout::HOSTS), false)?;
    fleet.wait_connected(clusters * fleet_rollout::HOSTS).await?;
    fleet.wait_probed().await?;
    let rollout = watchers::start(site, "f0").await?;
    let time = Duration::from_secs(arguments.idle_seconds);
    let before = idle::watch_one(site.process()?, time).await?;
    let (one, _) = measure_viewers(site, &rollout, 1, arguments.events).await?;
    let (all, _viewing) = measure_viewers(site, &rollout, viewers, arguments.events).await?;
    let after = idle::watch_one(site.process()?, time).await?;
    let mut rows = Vec::new();
    let what =
        format!("the page of {clusters} clusters, an event to the last of {viewers} viewers, p99");
    let row = Row::new(what, ms(all.percentile(99)))
        .with_baseline("one viewer", Some(ms(one.percentile(99))));
    let note = format!("median {} ms, one viewer {} ms", all.median(), one.median());
    record_row(&mut rows, row.with_goal(Goal::Below(ms(1_000))).with_note(note));
    let row = Row::new("coordinator with these viewers, resident", kib(after.memory.resident));
    let note = format!(
        "{:.1} % of a processor without them, {:.1} % with them",
        before.cpu_percent, after.cpu_percent
    );
    let row = row.with_baseline("without", Some(kib(before.memory.resident)));
    record_row(&mut rows, row.with_goal(Goal::Below(kib(256 << 10))).with_note(note));
    Ok(rows)
}

/// Returns the page's address and a cookie.
pub(crate) async fn log_in(operator: Channel) -> anyhow::Result<(String, String)> {
    let mut web = WebClient::new(operator);
    let link = web.login(Empty {}).await?.into_inner().url;
    let answer = send(Request::post(&link).body(String::new())?).await?;
    let cookie = answer.headers().get(header::SET_COOKIE).context("a cookie")?.to_str()?;
    let page = link.split("/login/").next().unwrap_or_default();
    Ok((page.to_owned(), cookie.split(';').next().unwrap_or_default().to_owned()))
}

/// Connects this many viewers, each over its own connection, and pauses and resumes the rollout. Returns the times from
/// each request until the last viewer has the changed list, and the viewers.
async fn measure_viewers(
    site: &CoordinatorProcess,
    rollout: &str,
    viewers: usize,
    events: usize,
) -> anyhow::Result<(Samples, JoinSet<()>)> {
    let (page, cookie) = log_in(site.tls_files("operator").channel(&site.address)?).await?;
    let (seen, mut arrived) = mpsc::unbounded_channel::<Instant>();
    let mut viewing = JoinSet::new();
    for _ in 0..viewers {
        let request = Request::get(format!("{page}/events/")).header(header::COOKIE, &cookie);
        let (mut body, seen) =
            (send(request.body(String::new())?).await?.into_body(), seen.clone());
        viewing.spawn(async move {
            let (mut text, mut is_paused) = (Vec::new(), None);
            while let Some(Ok(frame)) = body.frame().await {
                text.extend_from_slice(frame.data_ref().map_or(&[][..], |data| data));
                if text.ends_with(b"\n\n") {
                    let whole = String::from_utf8_lossy(&text).into_owned();
                    text.clear();
                    let now = whole.contains("\"id\":\"list\"").then(|| whole.contains(PAUSED));
                    if now.is_some() && std::mem::replace(&mut is_paused, now) != now {
                        seen.send(Instant::now()).ok();
                    }
                }
            }
        });
    }
    let mut last_of_all = async || {
        let mut last = None;
        for number in 0..viewers {
            let next = tokio::time::timeout(ANSWER_MAX, arrived.recv()).await;
            last =
                last.max(next.with_context(|| format!("{number} of {viewers} viewers have it"))?);
        }
        last.context("a viewer")
    };
    last_of_all().await?;
    let (mut operator, mut times) = (site.operator()?, Vec::new());
    for (number, action) in
        [ControlAction::Pause, ControlAction::Resume].repeat(events / 2).into_iter().enumerate()
    {
        tokio::time::sleep(QUIET).await;
        let message = ControlRequest {
            request_id: format!("event {number} for {viewers}"),
            rollout: rollout.to_owned(),
            action: action.into(),
            ..ControlRequest::default()
        };
        let began = Instant::now();
        let answer = operator.control(message).await?.into_inner();
        ensure!(answer.accepted, "{}: {}", answer.code, answer.why);
        times.push(millis(last_of_all().await? - began));
    }
    Ok((times.into_iter().collect(), viewing))
}
