//! The load that Grayfin puts on the database: requests and chunk scans, as the nodes count them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Context;
use grayfin_types::{Code, rollout::RolloutState};
use jiff::{SignedDuration, Timestamp};
use standin::{call_log::CallCounts, config::Role, faults::Kind};

use super::rollouts::CONSENTS;
use super::table::{Figure, Goal, Row};
use super::{Arguments, releases};
use lab_harness::Lab;

/// A start has the cluster probed for 75 s, as a plan does.
const START_PROBES: Duration = Duration::from_secs(80);

/// The host agent's heaviest periodic queries take longer than its timeout of 2 s.
const SLOW_ANSWERS: &str = "objs=2500 getClusterDFSDatabases=2500";

/// What each node was asked in some time.
struct Load {
    by_node: BTreeMap<String, CallCounts>,
    elapsed: Duration,
}

impl Load {
    /// Counts for as long as `period` runs.
    async fn during(
        lab: &Lab,
        period: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<Self> {
        let read = |alias: &str| anyhow::Ok(CallCounts::read(&lab.faults(alias)?)?);
        let mut by_node = BTreeMap::new();
        for node in &lab.cluster().nodes {
            by_node.insert(node.alias().to_owned(), read(node.alias())?);
        }

        let started_at = Instant::now();
        period.await?;
        let elapsed = started_at.elapsed();
        for (alias, counts) in &mut by_node {
            *counts = read(alias)?.since(counts);
        }
        Ok(Self { by_node, elapsed })
    }

    #[expect(clippy::cast_precision_loss, reason = "calls of some minutes")]
    fn per_minute(&self, count: u64) -> Figure {
        Figure::Count(count as f64 * 60.0 / self.elapsed.as_secs_f64())
    }

    fn requests_to(&self, alias: &str) -> Figure {
        self.per_minute(self.by_node.get(alias).map_or(0, CallCounts::requests))
    }

    fn requests_to_busiest(&self, lab: &Lab, role: Role) -> Figure {
        let counts = lab.cluster().with_role(role).filter_map(|it| self.by_node.get(it.alias()));
        self.per_minute(counts.map(CallCounts::requests).max().unwrap_or(0))
    }

    /// Prints and returns the rows of one situation.
    fn rows(&self, lab: &Lab, situation: &str, scan_goal: Option<Goal>) -> [Row; 2] {
        let busiest = |role| self.requests_to_busiest(lab, role);
        let requests = Row::new(
            format!("{situation}: requests a minute to the busiest controller"),
            busiest(Role::Controller),
        )
        .with_baseline("the busiest data node", Some(busiest(Role::DataNode)));

        let scans = self.per_minute(self.by_node.values().map(CallCounts::chunk_scans).sum());
        let scans = Row::new(format!("{situation}: chunk scans a minute"), scans);
        let rows = [requests, Row { aim: scan_goal, ..scans }];
        rows.iter().for_each(Row::print);
        rows
    }
}

pub(super) async fn measure(lab: &Lab, arguments: &Arguments) -> anyhow::Result<Vec<Row>> {
    let (_, targets) = releases(arguments)?;
    let target = targets.first().context("there is no release to upgrade to")?;
    let wait = async || {
        tokio::time::sleep(Duration::from_secs(arguments.load_seconds)).await;
        Ok(())
    };
    let no_scan = Some(Goal::AtMost(Figure::Count(0.0)));
    for node in &lab.cluster().nodes {
        lab.inject_fault(node.alias(), Kind::LogCalls, "")?;
    }
    let idle = Load::during(lab, wait()).await?;
    let mut rows = Vec::from(idle.rows(lab, "idle", no_scan));

    let tomorrow = Timestamp::now() + SignedDuration::from_hours(24);
    let tomorrow = tomorrow.strftime("%Y-%m-%dT%H:%M:%S+00:00").to_string();
    let id = start(lab, target, &["--not-before", &tomorrow]).await?;
    lab.wait_status(&id, "to wait for its time", |status| {
        status.waiting.iter().any(|why| why.code == Code::WindowClosed)
    })
    .await?;
    tokio::time::sleep(START_PROBES).await;
    let postponed = Load::during(lab, wait()).await?;
    rows.extend(postponed.rows(lab, "postponed", no_scan));
    for (role, name) in [(Role::Controller, "controller"), (Role::DataNode, "data node")] {
        let what = format!("postponed, against idle: requests a minute to the busiest {name}");
        let row = Row::new(what, postponed.requests_to_busiest(lab, role))
            .with_baseline("idle", Some(idle.requests_to_busiest(lab, role)))
            .with_goal(Goal::Times(1.5));
        row.print();
        rows.push(row);
    }

    // The first host agent probes the cluster, and asks its own data node first.
    let slow_node = lab.alias(1, Role::DataNode)?;
    lab.inject_fault(&slow_node, Kind::SlowAnswer, SLOW_ANSWERS)?;
    let slow = Load::during(lab, wait()).await?;
    lab.clear_fault(&slow_node, Kind::SlowAnswer)?;
    let row =
        Row::new("postponed: requests a minute to a slow data node", slow.requests_to(&slow_node))
            .with_baseline("while it was quick", Some(postponed.requests_to(&slow_node)))
            .with_goal(Goal::NoMore);
    row.print();
    rows.push(row);
    lab.steer("abort", &id).await?;
    lab.wait_state(&id, RolloutState::Aborted).await?;

    let soak = format!("{}s", arguments.load_seconds.min(60));
    let id = start(lab, target, &["--pause-after", "first", "--soak", &soak]).await?;
    lab.wait_status(&id, "to lock a host", |it| {
        it.hosts.iter().any(|run| run.started_ms.is_some())
    })
    .await?;
    let turn = async { lab.wait_state(&id, RolloutState::Paused).await.map(drop) };
    rows.extend(Load::during(lab, turn).await?.rows(lab, "a host's turn", None));

    settle(arguments).await;
    rows.extend(Load::during(lab, wait()).await?.rows(lab, "paused", no_scan));
    Ok(rows)
}

async fn start(lab: &Lab, target: &str, options: &[&str]) -> anyhow::Result<String> {
    let options = [options, &CONSENTS].concat();
    lab.wait_ready(target, &options).await?;
    lab.start_rollout(target, &options).await
}

/// Lets the probes end that were requested before the rollout came to rest.
async fn settle(arguments: &Arguments) {
    tokio::time::sleep(Duration::from_millis(arguments.look_interval_ms.max(2_000).into())).await;
}
