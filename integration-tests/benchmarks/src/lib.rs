//! `cargo bench-lab`: Grayfin's own overhead, compared with other ways of doing the same.
//!
//! Backups: with the nodes down, compared with `cp -r` and `rsync -a --checksum`.
//!
//! Downtime: a lab with the shipped probe interval and limits is upgraded from release to release, with packages as
//! large as the vendor's. Each host's downtime is observed from outside. Before each rollout the same nodes go through
//! the tutorial's steps as a script, without any noticeable pause: once without new software, and once with
//! `upgrade.sh`. Soak and settling time are 0, because they are deliberate waits; time lost to probing too seldom
//! counts.
//!
//! Footprint: a host agent's resource use on a working server.
//!
//! Load: what Grayfin asks of the database.
//!
//! Calls: commands, the web UI and the API, on a usual input and on one ten times as large.
//!
//! Scale: one coordinator with many host agents, chunk placements, watchers and clusters ([`scale`]).
//!
//! Each row is printed as soon as it is known, and all of them once more at the end, as they are in
//! `docs/develop/benchmarks.md`. A part that fails is named, and the others are still measured.

mod calls;
mod downtime;
mod failover;
mod files;
mod footprint;
pub mod group;
mod idle;
mod large_packages;
mod large_site;
mod load;
mod manual;
mod rollouts;
pub mod scale;
mod table;
mod timeline;

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use standin::package::Release;
use tempfile::TempDir;

use self::files::Dataset;
pub use self::table::{Figure, Goal, Row};
use lab_harness::binaries::Binaries;
use lab_harness::demo::{print_line, run_to_end};
use lab_harness::{Lab, Options, Target, wait};

/// Files of the backup that has few and large ones.
const LARGE_FILES: u64 = 20;
/// For one part: about twice what the longest one takes. One that hangs must not keep the others from being measured.
const PART_MAX: Duration = Duration::from_mins(20);
/// The factor on the stand-in's times at which they are the documented ones.
const DOCUMENTED: f64 = 1.0;
/// The size of DolphinDB 2.00.9's package.
const SMALL_PACKAGE_MIB: u64 = 70;

/// What can be measured automatically.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Part {
    /// A backup of many small files, beside `cp -r`: some 2 minutes.
    SmallFiles,
    /// A backup of few large files, beside `cp -r`: some 2 minutes.
    LargeFiles,
    /// How long hosts are down, beside the tutorial's steps: some 6 minutes.
    Down,
    /// The same at the documented times, with two rollouts: some 7 minutes.
    DownDocumented,
    /// The same with five rollouts, and packages as small as those of DolphinDB 2.00.9: some 10 minutes.
    DownSmallPackage,
    /// A host agent's memory, processor time and ledger: some 3 minutes.
    Footprint,
    /// Requests and chunk scans that the database gets: some 11 minutes.
    Load,
    /// What users call, with many files, past rollouts or objects: some 5 minutes.
    LargeSite,
    /// The same with many hosts: less than a minute.
    LargeCluster,
    /// One coordinator with thousands of host agents: some 2 minutes.
    Hosts,
    /// A plan for a large cluster: less than a minute.
    Plans,
    /// One event for a thousand watchers: less than a minute.
    Watchers,
    /// A fleet rollout over hundreds of clusters: some 3 minutes.
    FleetRollout,
    /// The page of hundreds of clusters for a thousand viewers: a minute.
    Page,
}

impl Part {
    /// All of them, in the order in which they are measured.
    pub const ALL: [Self; 14] = [
        Self::SmallFiles,
        Self::LargeFiles,
        Self::Down,
        Self::DownDocumented,
        Self::DownSmallPackage,
        Self::Footprint,
        Self::Load,
        Self::LargeSite,
        Self::LargeCluster,
        Self::Plans,
        Self::Watchers,
        Self::Hosts,
        Self::FleetRollout,
        Self::Page,
    ];

    const fn description(self) -> &'static str {
        match self {
            Self::SmallFiles => "backups of many small files",
            Self::LargeFiles => "backups of few large files",
            Self::Down => "hosts that are down",
            Self::DownDocumented => "hosts that are down, at the documented times",
            Self::DownSmallPackage => "hosts that are down, with a small package",
            Self::Footprint => "what a host agent takes",
            Self::Load => "the load on the database",
            Self::LargeSite => "calls on a large site",
            Self::LargeCluster => "calls for a large cluster",
            Self::Hosts => "one coordinator with many host agents",
            Self::Plans => "plans for a large cluster",
            Self::Watchers => "events for many watchers",
            Self::FleetRollout => "a fleet rollout over many clusters",
            Self::Page => "the page for many viewers",
        }
    }
}

/// What is measured.
#[derive(Debug, Clone, clap::Parser)]
#[command(about = "Measures what Grayfin costs beside other ways to do the same, in about an hour")]
pub struct Arguments {
    /// Rollouts, each over three hosts; at most one for each release after the first of its line.
    #[arg(long, default_value_t = 3)]
    pub rollouts: usize,
    /// Factor on the stand-in's times: at 0.05 a node that is silent for 0.4 s is taken for dead, which a
    /// busy machine does not often make of a live one.
    #[arg(long, default_value_t = 0.05)]
    pub time_scale: f64,
    /// Milliseconds between two looks of a host agent; the shipped default.
    #[arg(long, default_value_t = 5_000)]
    pub look_interval_ms: u32,
    /// `off` leaves the canary out: what reading its rows back takes is then not in the figures.
    #[arg(long, default_value = "new")]
    pub canary: String,
    /// Small files of a backup, 4 KiB each.
    #[arg(long, default_value_t = 100_000)]
    pub small_files: u64,
    /// Mebibytes of a backup of 20 files.
    #[arg(long, default_value_t = 4_096)]
    pub large_mib: u64,
    /// How often each backup is made at most; the median counts. After a minute no other one is begun.
    #[arg(long, default_value_t = 3)]
    pub times: usize,
    /// Mebibytes of metadata that each data node has more in the second half of the rollouts.
    #[arg(long, default_value_t = 1_100)]
    pub metadata_mib: u64,
    /// Mebibytes that each package has more, zipped and unpacked.
    #[arg(long, default_value_t = 600)]
    pub package_mib: u64,
    /// Turns that the long ledger has seen.
    #[arg(long, default_value_t = 1_000)]
    pub turns: usize,
    /// Seconds for which the database's load is counted in each situation.
    #[arg(long, default_value_t = 120)]
    pub load_seconds: u64,
    /// Past rollouts of a large site.
    #[arg(long, default_value_t = 100)]
    pub past_rollouts: u64,
    /// Objects in the memory of one of its nodes.
    #[arg(long, default_value_t = 10_000)]
    pub objects: u64,
    /// One coordinator with many hosts.
    #[command(flatten)]
    pub scale: scale::Arguments,
}

impl Arguments {
    /// The short form: everything once, with next to nothing. Its figures say little; that there are some
    /// says that the benchmark still works.
    #[must_use]
    pub fn short() -> Self {
        Self {
            rollouts: 2,
            time_scale: 0.1,
            look_interval_ms: 500,
            canary: "new".to_owned(),
            small_files: 500,
            large_mib: 20,
            times: 1,
            metadata_mib: 16,
            package_mib: 4,
            turns: 20,
            load_seconds: 6,
            past_rollouts: 3,
            objects: 100,
            scale: scale::Arguments::short(),
        }
    }

    /// Two rollouts at most, with the stand-in's timers as the vendor's manual gives them.
    fn at_documented_times(&self) -> Self {
        let rollouts = self.rollouts.min(2);
        Self { time_scale: DOCUMENTED, rollouts, metadata_mib: 0, ..self.clone() }
    }

    fn small(&self) -> Dataset {
        let name = format!("{} small files", self.small_files);
        Dataset { name, files: self.small_files, bytes: 4 << 10 }
    }

    fn large(&self) -> Dataset {
        let name = format!("{} MiB in {LARGE_FILES} files", self.large_mib);
        Dataset { name, files: LARGE_FILES, bytes: (self.large_mib << 20) / LARGE_FILES }
    }
}

/// Runs until its end, Ctrl-C or SIGTERM; the lab is gone afterwards in each case.
pub fn main(arguments: &Arguments) -> std::process::ExitCode {
    run_to_end(run(arguments))
}

async fn run(arguments: &Arguments) -> anyhow::Result<bool> {
    ensure_optimised(arguments.scale.release, "cargo bench-lab --release")?;
    print_line("The database is simulated, not a real DolphinDB server.");
    print_line(&format!("build profile: {}; {}", profile(), machine()));
    if let Some(programs) = &arguments.scale.programs {
        print_line(&format!(
            "the programs in `{}` are measured, whatever that profile is",
            programs.display()
        ));
    }
    // Whatever has to be built is built before anything is measured.
    tokio::task::spawn_blocking(Binaries::ensure).await??;
    measure_parts(&arguments.scale.selected_parts(&Part::ALL), async |part| {
        measure(part, arguments).await
    })
    .await
}

/// Measures the parts in sequence. Returns whether all produced figures.
async fn measure_parts(
    parts: &[Part],
    measure: impl AsyncFn(Part) -> anyhow::Result<Vec<Row>>,
) -> anyhow::Result<bool> {
    let (mut rows, mut failed) = (Vec::new(), Vec::new());
    for part in parts {
        let words = part.description();
        print_line(&format!("\n{words} …"));
        let begun = Instant::now();
        let outcome = wait::within(words, PART_MAX, measure(*part)).await;
        let took = begun.elapsed().as_secs();
        match outcome.map_err(anyhow::Error::from).and_then(|outcome| outcome) {
            Ok(known) => {
                rows.extend(known);
                print_line(&format!("{words}: {took} s"));
            }
            Err(error) => {
                print_line(&format!("FAILED after {took} s: {words}: {error:#}"));
                failed.push(words);
            }
        }
    }
    table::print_table(&rows);
    if !failed.is_empty() {
        print_line(&format!("\nnot measured, or not to the end: {}", failed.join("; ")));
    }
    Ok(failed.is_empty())
}

async fn measure(part: Part, arguments: &Arguments) -> anyhow::Result<Vec<Row>> {
    let folder = scratch_dir(arguments.scale.dir.as_deref())?;
    match part {
        Part::SmallFiles => {
            measure_backups(arguments.small(), arguments.times, folder.path()).await
        }
        Part::LargeFiles => {
            measure_backups(arguments.large(), arguments.times, folder.path()).await
        }
        Part::Down => Box::pin(in_own_lab(arguments, folder, measure_downtime)).await,
        Part::Footprint => Box::pin(in_own_lab(arguments, folder, measure_footprint)).await,
        Part::Load => Box::pin(in_own_lab(arguments, folder, measure_load)).await,
        Part::LargeSite => Box::pin(in_own_lab(arguments, folder, measure_calls)).await,
        Part::DownDocumented => {
            Box::pin(in_own_lab(&arguments.at_documented_times(), folder, measure_downtime)).await
        }
        Part::DownSmallPackage => Box::pin(measure_small_package(arguments)).await,
        Part::LargeCluster
        | Part::Hosts
        | Part::Plans
        | Part::Watchers
        | Part::FleetRollout
        | Part::Page => Box::pin(scale::measure(part, &arguments.scale, folder.path())).await,
    }
}

/// Takes two labs: one has too few releases for ten hosts of followers.
async fn measure_small_package(arguments: &Arguments) -> anyhow::Result<Vec<Row>> {
    let second = Arguments { package_mib: SMALL_PACKAGE_MIB, ..arguments.at_documented_times() };
    let first = Arguments { rollouts: arguments.rollouts, ..second.clone() };
    let mut measured = rollouts::Measurements::default();
    let both = async {
        for arguments in [&first, &second] {
            let folder = scratch_dir(arguments.scale.dir.as_deref())?;
            let rounds = async |lab: &Lab, arguments: &Arguments| {
                let upgrades = rollouts::prepare(lab, arguments).await?;
                measured.add_rounds(lab, arguments, &upgrades).await
            };
            Box::pin(in_own_lab(arguments, folder, rounds)).await?;
        }
        Ok(())
    };
    let outcome = both.await;
    measured.report(&first, "", outcome)
}

/// Measures something in a lab. If that fails, the lab's files stay.
async fn in_own_lab<T>(
    arguments: &Arguments,
    folder: TempDir,
    measure: impl AsyncFnOnce(&Lab, &Arguments) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let (place, options) = (folder.path().join("lab"), options(arguments)?);
    let lab = Box::pin(Lab::up(&place, &options)).await?;
    let measured = measure(&lab, arguments).await;
    if measured.is_ok() {
        lab.down()?;
        return measured;
    }
    let kept = lab.down_keeping_files()?;
    let _kept_folder = folder.keep();
    measured.with_context(|| format!("the lab's files are kept: {}", kept.display()))
}

/// Measures backups of both kinds against other ways to copy; `folder` must exist.
///
/// # Errors
/// If something cannot be copied.
pub async fn measure_both_backups(
    arguments: &Arguments,
    folder: &Path,
) -> anyhow::Result<Vec<Row>> {
    let mut rows = measure_backups(arguments.small(), arguments.times, folder).await?;
    rows.extend(measure_backups(arguments.large(), arguments.times, folder).await?);
    Ok(rows)
}

async fn measure_backups(amount: Dataset, times: usize, folder: &Path) -> anyhow::Result<Vec<Row>> {
    let folder = folder.to_owned();
    tokio::task::spawn_blocking(move || files::measure(&folder, &amount, times)).await?
}

/// Measures host downtime in a lab that was brought up with [`options`].
///
/// # Errors
/// If a rollout fails, or a process does not come back.
pub async fn measure_downtime(lab: &Lab, arguments: &Arguments) -> anyhow::Result<Vec<Row>> {
    Box::pin(rollouts::measure(lab, arguments)).await
}

/// Measures a host agent's resource use in a lab that was brought up with [`options`]. One host agent is gone
/// afterwards.
///
/// # Errors
/// If a rollout fails, or the host agent does not start.
pub async fn measure_footprint(lab: &Lab, arguments: &Arguments) -> anyhow::Result<Vec<Row>> {
    Box::pin(footprint::measure(lab, arguments)).await
}

/// Measures the load on the database in a lab that was brought up with [`options`]. A rollout stays paused there.
///
/// # Errors
/// If a rollout does not start, or does not come to rest.
pub async fn measure_load(lab: &Lab, arguments: &Arguments) -> anyhow::Result<Vec<Row>> {
    Box::pin(load::measure(lab, arguments)).await
}

/// Times what users call, in a lab that was brought up with [`options`]. A node keeps many objects afterwards.
///
/// # Errors
/// If a call gets no answer.
pub async fn measure_calls(lab: &Lab, arguments: &Arguments) -> anyhow::Result<Vec<Row>> {
    Box::pin(large_site::measure(lab, arguments)).await
}

/// Shipped limits; only what is waited for on purpose is 0.
///
/// # Errors
/// If there are not so many releases.
pub fn options(arguments: &Arguments) -> anyhow::Result<Options> {
    let (version, _) = releases(arguments)?;
    let shipped = grayfin_types::plan::Policy::default();
    let policy = [
        "soak_ms=0".to_owned(),
        "leader_settled_ms=0".to_owned(),
        "stage_watch_ms=0".to_owned(),
        format!("fact_age_max_ms={}", shipped.fact_age_max_ms),
        format!("constructing_look_ms={}", shipped.constructing_look_ms),
    ];
    let parts = [Target::Coordinator(1), Target::Agent(1), Target::Agent(2), Target::Agent(3)];
    Ok(Options {
        version,
        other: if arguments.scale.programs.is_some() { parts.to_vec() } else { Vec::new() },
        other_build: arguments.scale.programs.as_deref().map(std::path::absolute).transpose()?,
        time_scale: arguments.time_scale,
        look_interval_ms: arguments.look_interval_ms,
        policy_cfg: policy.to_vec(),
        web: true,
        ..Options::default()
    })
}

/// The release to begin with, and those to upgrade to.
fn releases(arguments: &Arguments) -> anyhow::Result<(String, Vec<String>)> {
    let mut versions = first_line_releases().into_iter();
    let first = versions.next().context("no release is modelled")?;
    let targets: Vec<String> = versions.collect();
    ensure!(
        (1..=targets.len()).contains(&arguments.rollouts),
        "{} rollouts: 1 to {} are possible",
        arguments.rollouts,
        targets.len()
    );
    Ok((first, targets.into_iter().take(arguments.rollouts).collect()))
}

/// The releases of the first major line, oldest first: servers of another one do not talk to them.
fn first_line_releases() -> Vec<String> {
    let major = |version: &str| version.split('.').next().map(str::to_owned);
    let all: Vec<String> =
        Release::upgrade_chain().into_iter().map(|release| release.version).collect();
    let first = all.first().and_then(|version| major(version));
    all.into_iter().take_while(|version| major(version) == first).collect()
}

/// Creates a directory on a disk, under the given one or the temporary directory: memory has none of a disk's costs.
fn scratch_dir(given: Option<&Path>) -> anyhow::Result<TempDir> {
    /// What `statfs` calls a file system in memory.
    const TMPFS: i64 = 0x0102_1994;
    let usual = std::env::temp_dir();
    let is_memory = rustix::fs::statfs(&usual).is_ok_and(|found| found.f_type == TMPFS);
    let place = match given {
        Some(given) => given.to_owned(),
        None if is_memory => PathBuf::from("/var/tmp"),
        None => usual,
    };
    fs::create_dir_all(&place).with_context(|| format!("make `{}`", place.display()))?;
    // The database runs as an ordinary user, who has to get to his directory.
    let passable = Permissions::from_mode(0o711);
    let made =
        tempfile::Builder::new().prefix("grayfin-bench-").permissions(passable).tempdir_in(&place);
    made.with_context(|| format!("make a directory in `{}`", place.display()))
}

/// Fails if this program was to be optimised and is not; `command` builds one that is.
fn ensure_optimised(wanted: bool, command: &str) -> anyhow::Result<()> {
    ensure!(
        !wanted || !cfg!(debug_assertions),
        "this program was built without `--release`, which belongs to cargo: type `{command}`"
    );
    Ok(())
}

/// The directory that this program was built into is named after the profile.
fn profile() -> String {
    let program = std::env::current_exe().ok();
    let folder = program.as_deref().and_then(|path| path.parent()?.file_name()?.to_str());
    match folder {
        Some("debug") => "dev: NOT OPTIMISED, its figures say nothing about what ships".to_owned(),
        Some(other) => other.to_owned(),
        None => "unknown".to_owned(),
    }
}

fn machine() -> String {
    let processors = std::thread::available_parallelism().map_or(0, std::num::NonZero::get);
    let load = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let load = load.split_ascii_whitespace().next().unwrap_or("?");
    format!("{processors} processors, load {load} before the start")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_part_that_fails_does_not_take_the_others_with_it() {
        let asked = std::sync::Mutex::new(Vec::new());
        let whole = measure_parts(&[Part::Down, Part::Plans], async |part| {
            asked.lock().unwrap().push(part);
            ensure!(part == Part::Plans, "it fails");
            Ok(Vec::new())
        });
        assert!(!whole.await.unwrap());
        assert_eq!(*asked.lock().unwrap(), [Part::Down, Part::Plans]);
    }

    #[test]
    fn rollouts_stay_within_one_major_line() {
        let line = first_line_releases();
        assert!(line.len() > 3 && line.iter().all(|version| version.starts_with("2.")), "{line:?}");
    }

    #[test]
    fn the_command_lines_are_well_formed() {
        use clap::{Args, Command};
        Arguments::augment_args(Command::new("lab")).debug_assert();
        group::Arguments::augment_args(Command::new("group")).debug_assert();
        scale::Arguments::augment_args(Command::new("scale")).debug_assert();
    }
}
