//! `cargo bench-scale`: one coordinator with thousands of host agents, a plan for a large cluster, one event for many
//! watchers, and a fleet rollout over hundreds of clusters.
//!
//! The coordinator is the real one, in its own process; host agents are fakes that use the real protocol and mTLS, and
//! report synthetic clusters. Each part has its own coordinator and can be measured alone. Its figures are compared
//! with those of a bare tonic server ([`reference`](mod@reference)) or of a small site, from the same run.

mod agents;
mod coordinator;
mod facts;
mod fleet_rollout;
mod hosts;
mod large_cluster;
mod page;
mod plans;
pub mod reference;
mod watchers;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use grayfin_proto::wire::documents;
use grayfin_types::{
    plan::{CanarySpec, PlanRequest, PlanResponse},
    text::millis,
};

use self::coordinator::CoordinatorProcess;
use super::table::Row;
use super::{Part, idle};
use lab_harness::binaries::Binaries;
use lab_harness::demo::print_line;
use lab_harness::suite::{TO, blocking_reasons};

pub use self::hosts::LOST;
pub(super) use self::page::log_in;

/// For one event to reach everybody, or one plan to be made: far more than it takes.
pub(super) const ANSWER_MAX: Duration = Duration::from_secs(60);

/// What is measured, and with how many of everything.
#[derive(Debug, Clone, clap::Args)]
// The benchmark that has these options among its own has a group of this name already.
#[group(skip)]
pub struct Arguments {
    /// Measure these parts alone, with commas in between.
    #[arg(long, value_enum, value_name = "PARTS", value_delimiter = ',')]
    pub only: Vec<Part>,
    /// Directory for everything that is written; a new directory is made in it and removed at the end. Where temporary
    /// files go if not given, or `/var/tmp` if they go into memory.
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Directory with the `grayfin` and `grayfin-agent` to measure, in the place of this build's.
    #[arg(long, value_name = "DIR")]
    pub programs: Option<PathBuf>,
    /// Fails in a program that was built without it.
    #[arg(long, hide = true)]
    pub release: bool,
    /// Host agents of one coordinator.
    #[arg(long, default_value_t = 10_000)]
    pub hosts: usize,
    /// Hosts of the cluster that a plan is made for.
    #[arg(long, default_value_t = 100)]
    pub planned: usize,
    /// Hosts of the cluster that commands are timed for.
    #[arg(long, default_value_t = 50)]
    pub cluster_hosts: u64,
    /// Different places of the planned cluster's chunks.
    #[arg(long, default_value_t = 80_000)]
    pub places: usize,
    /// Those who watch one rollout, or look at the page; a person can have 1,024 connections.
    #[arg(long, default_value_t = 1_000)]
    pub watchers: usize,
    /// Events that are sent to them.
    #[arg(long, default_value_t = 100)]
    pub events: usize,
    /// Seconds for which nothing happens.
    #[arg(long, default_value_t = 15)]
    pub idle_seconds: u64,
    /// Clusters of a fleet rollout.
    #[arg(long, default_value_t = 500)]
    pub clusters: usize,
    /// Seconds after which nobody looks closer any more at clusters that were checked.
    #[arg(long, default_value_t = 80)]
    pub settle_seconds: u64,
}

impl Arguments {
    /// So little that only what would be wrong on any machine shows.
    #[must_use]
    pub const fn short() -> Self {
        Self {
            only: Vec::new(),
            dir: None,
            programs: None,
            release: false,
            hosts: 300,
            planned: 60,
            cluster_hosts: 30,
            places: 30_000,
            watchers: 300,
            events: 10,
            idle_seconds: 3,
            clusters: 12,
            settle_seconds: 1,
        }
    }

    /// Those of `parts` that were requested.
    pub(super) fn selected_parts(&self, parts: &[Part]) -> Vec<Part> {
        let wanted = |part: &Part| self.only.is_empty() || self.only.contains(part);
        parts.iter().copied().filter(wanted).collect()
    }
}

/// What needs one coordinator and nothing else.
pub const PARTS: [Part; 6] =
    [Part::LargeCluster, Part::Plans, Part::Watchers, Part::Hosts, Part::FleetRollout, Part::Page];

/// Measures and prints.
///
/// # Errors
/// If a part does not work at all; the others are measured all the same.
pub async fn run(arguments: &Arguments) -> anyhow::Result<()> {
    super::ensure_optimised(arguments.release, "cargo bench-scale")?;
    print_line(&format!("build profile: {}; {}", super::profile(), super::machine()));
    tokio::task::spawn_blocking(Binaries::ensure).await??;
    let parts = arguments.selected_parts(&PARTS);
    ensure!(!parts.is_empty(), "`cargo bench-lab --release` measures that");
    let whole = super::measure_parts(&parts, async |part| {
        let folder = super::scratch_dir(arguments.dir.as_deref())?;
        measure(part, arguments, folder.path()).await
    });
    ensure!(whole.await?, "not everything was measured");
    Ok(())
}

/// Measures one of [`PARTS`], with a coordinator of its own whose files go into `folder`, which must exist. Each row is
/// printed when it is known.
///
/// # Errors
/// If it does not work at all.
pub async fn measure(part: Part, arguments: &Arguments, folder: &Path) -> anyhow::Result<Vec<Row>> {
    let seats = match part {
        Part::Hosts => arguments.hosts,
        Part::LargeCluster => 2 * usize::try_from(arguments.cluster_hosts)?,
        Part::Plans => arguments.planned + plans::OTHERS,
        Part::Watchers => watchers::HOSTS,
        Part::FleetRollout | Part::Page => arguments.clusters * fleet_rollout::HOSTS,
        Part::SmallFiles
        | Part::LargeFiles
        | Part::Down
        | Part::DownDocumented
        | Part::DownSmallPackage
        | Part::Footprint
        | Part::LargeSite
        | Part::Load => {
            bail!("it needs no coordinator")
        }
    };
    let program = match &arguments.programs {
        Some(dir) => std::path::absolute(dir.join("grayfin"))?,
        None => tokio::task::spawn_blocking(Binaries::ensure).await??.grayfin(),
    };
    let mut site = CoordinatorProcess::start(program, folder.to_owned(), seats).await?;
    let measured = match part {
        Part::Hosts => Box::pin(hosts::measure(arguments, &mut site)).await,
        Part::LargeCluster => Box::pin(large_cluster::measure(arguments, &site)).await,
        Part::Plans => Box::pin(plans::measure(arguments, &site)).await,
        Part::Watchers => Box::pin(watchers::measure(arguments, &mut site)).await,
        Part::FleetRollout => Box::pin(fleet_rollout::measure(arguments, &site)).await,
        Part::Page => Box::pin(page::measure(arguments, &site)).await,
        Part::SmallFiles
        | Part::LargeFiles
        | Part::Down
        | Part::DownDocumented
        | Part::DownSmallPackage
        | Part::Footprint
        | Part::LargeSite
        | Part::Load => Ok(Vec::new()),
    };
    measured.with_context(|| format!("the coordinator's log ends so:\n{}", site.log_tail()))
}

/// Stores a row and prints it.
fn record_row(rows: &mut Vec<Row>, row: Row) {
    row.print();
    rows.push(row);
}

fn request(cluster: &str) -> anyhow::Result<PlanRequest> {
    Ok(PlanRequest { canary: CanarySpec::Off, ..PlanRequest::new(cluster.parse()?, TO) })
}

/// Requests a plan and returns how long that took, in milliseconds.
async fn time_plan(site: &CoordinatorProcess, cluster: &str) -> anyhow::Result<u64> {
    let mut operator = site.operator()?;
    let wanted = documents::to_document(&request(cluster)?);
    let began = std::time::Instant::now();
    let answer = tokio::time::timeout(ANSWER_MAX, operator.plan(wanted)).await??;
    let took = millis(began.elapsed());
    let answer: PlanResponse = documents::read("PlanAnswer", Some(answer.get_ref()))?;
    ensure!(answer.ready, "it is not ready: {:?}", blocking_reasons(&answer));
    Ok(took)
}
