//! Planning for a cluster with many hosts and many chunk placements, and its effect on other clients.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, ensure};
use parking_lot::RwLock;

use super::agents::Fleet;
use super::coordinator::CoordinatorProcess;
use super::facts::Cluster;
use super::{Arguments, record_row, time_plan};
use crate::table::{Figure, Goal, Row, Samples, ms};

/// Host agents of other clusters, three for each.
pub(super) const OTHERS: usize = 99;
/// The cluster's name.
const NAME: &str = "planned";
/// Places of chunks beside which the many are shown.
const FEW_PLACES: usize = 100;
/// Each plan is made so often; the median counts. The first one after a scan also waits for its places, and is told
/// apart.
const PLANS: usize = 5;
/// How long echoes are taken while nothing happens.
const CALM: Duration = Duration::from_secs(3);

pub(super) async fn measure(
    arguments: &Arguments,
    site: &CoordinatorProcess,
) -> anyhow::Result<Vec<Row>> {
    let mut rows = Vec::new();
    let fleet = Fleet::start(site);
    let planned = Arc::new(RwLock::new(Cluster::new(NAME, arguments.planned)?));
    fleet.spawn_cluster(site, &planned, false)?;
    fleet.spawn_clusters(site, ("c", OTHERS), true)?;
    fleet.wait_connected(arguments.planned + OTHERS).await?;
    fleet.measuring.store(true, Ordering::Relaxed);
    tokio::time::sleep(CALM).await;
    let calm = fleet.longest_echo();
    let lost = fleet.lost.load(Ordering::Relaxed);

    let few = time_plans(site, &planned, |it| it.set_placements(FEW_PLACES, 100_000)).await;
    let few = few.context("a plan with few places")?.median;
    fleet.longest_echo();
    let row = |what: &str, took: &PlanTimings| {
        let row =
            Row::new(what, took.median).with_baseline(&format!("{FEW_PLACES} places"), Some(few));
        let note = format!("the first one, with which the places came: {}", took.first);
        row.with_goal(Goal::Below(ms(1_000))).with_note(note)
    };
    let many = time_plans(site, &planned, |it| it.set_placements(arguments.places, 125)).await;
    let many = many.context("a plan with many places")?;
    let busy = fleet.longest_echo();
    record_row(&mut rows, row(&format!("a plan, chunks in {} places", arguments.places), &many));
    let what = "longest echo to other host agents meanwhile";
    record_row(&mut rows, Row::new(what, busy).with_baseline("before", Some(calm)));
    let spread = time_plans(site, &planned, |it| it.set_spread(5_000, 10_000_000)).await;
    let spread = spread.context("a plan for ten million chunks")?;
    record_row(&mut rows, row("a plan, ten million chunks, told by how they are spread", &spread));
    let lost = fleet.lost.load(Ordering::Relaxed) - lost;
    ensure!(lost == 0, "{lost} host agents lost their sessions while plans were made");
    Ok(rows)
}

/// How long plans took.
struct PlanTimings {
    median: Figure,
    first: Figure,
}

/// Changes the cluster's chunk placements and requests plans for it.
async fn time_plans(
    site: &CoordinatorProcess,
    planned: &RwLock<Cluster>,
    change: impl FnOnce(&mut Cluster),
) -> anyhow::Result<PlanTimings> {
    change(&mut planned.write());
    let mut took = Vec::new();
    for _ in 0..PLANS {
        took.push(time_plan(site, NAME).await?);
    }
    let first = ms(took.first().copied().unwrap_or_default());
    Ok(PlanTimings { median: took.into_iter().collect::<Samples>().median_ms(), first })
}
