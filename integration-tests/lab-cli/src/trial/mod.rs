//! A trial on the vendor's own server: the demo with `--server`. It produces one report.
//!
//! Nothing is taken for granted here. Failures are recorded, and the trial continues with what is left.

mod assumptions;
mod consents;
mod degraded_writes;
mod log_tails;
mod manual_steps;
mod probes;
mod record;
mod rollback;
mod rollouts;
mod two_hosts;
mod whole_cluster;
mod workload;

use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use lab_harness::demo::{Arguments, print_line};
use lab_harness::lab::net;
use lab_harness::vendor::Vendor;
use lab_harness::{Lab, Options};
use rustix::fs::Mode;

pub use record::Trial;

/// For a rollout over three hosts with little data.
const ROLLOUT_LIMIT: Duration = Duration::from_mins(20);

const TIME_ZONE_DIR: &str = "/usr/share/zoneinfo";

const MANUAL_RESTART: &str = "a stop and a start by hand";

const AGREEMENT_NOTICE: &str = "\
Before you share anything, read DolphinDB_Evaluation_License_Agreement.pdf in the vendor's package.
It seems to allow only internal evaluation. Sharing the report may need the vendor's consent.";

// The clusters' directories, below that of the trial.
const LAB_DIR: &str = "lab";
const ONE_HOST_DIR: &str = "one";
const ZONES_DIR: &str = "zones";
const LAB_DIRS: [&str; 3] = [LAB_DIR, ONE_HOST_DIR, ZONES_DIR];

/// A node's words about a licence that does not allow the cluster.
#[derive(Debug, thiserror::Error)]
#[error("the licence refuses this cluster: {0}")]
struct LicenceRefusal(String);

/// Writes the report of a trial that a signal or a panic cuts short.
struct ReportGuard<'a> {
    trial: Trial,
    unwritten: Option<&'a Path>,
    folder: &'a Path,
}

impl Drop for ReportGuard<'_> {
    fn drop(&mut self) {
        let Some(file) = self.unwritten else { return };
        self.trial.failures.push("the trial was interrupted".to_owned());
        let outcome = match self.trial.write(file) {
            Ok(()) => format!("`{}` has what was seen so far.", file.display()),
            Err(error) => format!("error: {error:#}"),
        };
        let kept_files = describe_kept_files(self.folder);
        // The terminal may be closed.
        drop(writeln!(std::io::stdout(), "{outcome}\n{kept_files}\n{AGREEMENT_NOTICE}"));
    }
}

fn describe_kept_files(folder: &Path) -> String {
    format!("All files and logs are kept in `{}`. Remove them when you are done.", folder.display())
}

/// Leaves a directory that the user has named, with whatever else is in it.
fn remove_files(folder: &Path, is_temporary: bool) -> std::io::Result<()> {
    if is_temporary {
        return std::fs::remove_dir_all(folder);
    }
    let labs = LAB_DIRS.iter().map(|name| folder.join(name));
    labs.filter(|it| it.exists()).try_for_each(std::fs::remove_dir_all)
}

fn check_time_zones(dir: &Path) -> anyhow::Result<()> {
    ensure!(
        dir.join("UTC").exists(),
        "`{}` has no time zones, and DolphinDB does not start without them: install the package \
         `tzdata`",
        dir.display()
    );
    Ok(())
}

/// Runs it; true if nothing failed. Once the input is accepted, the file is written whatever happens.
pub(crate) async fn run(arguments: &Arguments) -> anyhow::Result<bool> {
    let (vendor, file) = (&arguments.vendor, &arguments.output);
    let [old, new] = vendor.packages().context("no packages are named")?;
    let versions = arguments.two_hosts.then(|| two_hosts::Versions::new(old, new)).transpose()?;
    net::check_system_versions()?;
    vendor.check()?;
    let is_stand_in = probes::is_stand_in(old)? || probes::is_stand_in(new)?;
    if !is_stand_in {
        check_time_zones(Path::new(TIME_ZONE_DIR))?;
    }
    net::check_network_support()?;
    Trial::ensure_writable(file)?;
    // The database's account must be able to enter what root makes.
    rustix::process::umask(Mode::WGRP | Mode::WOTH);
    let folder = std::path::absolute(match &arguments.dir {
        Some(dir) => dir.clone(),
        None => lab_harness::lab::temp_lab_dir("grayfin-trial-")?.keep(),
    })?;
    for dir in LAB_DIRS.map(|name| folder.join(name)) {
        ensure!(!dir.exists(), "`{}` exists already: name another `--dir`", dir.display());
    }

    let mut guard = ReportGuard {
        trial: Trial::new([old, new], &folder),
        unwritten: Some(file),
        folder: &folder,
    };
    let trial = &mut guard.trial;
    if is_stand_in {
        trial.mark_stand_in();
    }
    trial.stand_in.iter().for_each(|notice| print_line(notice));
    let result = probes::record_packages(trial, [old, new]);
    trial.record_error("read the packages", result);
    trial.expect_part(MANUAL_RESTART);
    if let Some(versions) = versions {
        if !Box::pin(two_hosts::run(trial, vendor, &versions, &folder)).await {
            print_line("   Continuing with one host, as `--one-host` does.");
            Box::pin(whole_cluster::run_on_one_host(trial, vendor, &folder)).await;
        }
    } else if arguments.one_host {
        Box::pin(whole_cluster::run_on_one_host(trial, vendor, &folder)).await;
    } else {
        Box::pin(whole_cluster::run_on_three_hosts(trial, vendor, new, &folder)).await;
    }

    guard.unwritten = None;
    let written = guard.trial.write(file);
    print_line(&format!("\n{}", guard.trial.replay()));

    let has_passed = guard.trial.failures.is_empty();
    if !has_passed || written.is_err() || remove_files(&folder, arguments.dir.is_none()).is_err() {
        print_line(&describe_kept_files(&folder));
    }
    written?;
    print_line(&format!("The report is `{}`.\n{AGREEMENT_NOTICE}", file.display()));
    Ok(has_passed)
}

fn base_options(vendor: &Vendor) -> Options {
    Options {
        vendor: vendor.clone(),
        cluster_cfg: vec![assumptions::SUBSCRIBING.to_owned(), "maxPubConnections=64".to_owned()],
        controller_cfg: vec![format!(
            "dfsRecoveryWaitTime={}",
            assumptions::RECOVERY_WAIT.as_millis()
        )],
        ..Options::default()
    }
}

/// Returns a cluster for the free licence, with a replica on each host, and records what it cannot show.
fn with_one_controller(trial: &mut Trial, vendor: &Vendor, hosts: u8) -> Options {
    let reason = "it needs three hosts, and a licence for them";
    for part in ["an election", "Grayfin's stop, backup and upgrade of a controller"] {
        trial.skip_part(part, reason);
    }
    for question in &assumptions::NEED_THREE_HOSTS {
        trial.record_answer(question, Err(anyhow!(reason)));
    }
    Options { hosts, controllers: 1, replication: hosts, ..base_options(vendor) }
}

/// The error is a [`LicenceRefusal`] if a node has blamed the licence.
async fn bring_up(trial: &mut Trial, folder: &Path, options: &Options) -> anyhow::Result<Lab> {
    trial.log_tails = log_tails::LogTails::new(folder);
    let error = match Box::pin(Lab::up_for_test(folder, options)).await {
        Ok(mut lab) => {
            lab.keep_files();
            probes::find_site_names(&lab, trial).await;
            return Ok(lab);
        }
        Err(error) => error,
    };
    let Ok(lab) = Lab::open(folder) else { return Err(error) };
    // What the nodes have said is all that there is.
    probes::record_log_lines(&lab, trial, false);
    trial.record_log_tails("the failed start");
    trial.logs.entry("the failed start".to_owned()).or_default().push(format!("{error:#}"));
    let logs = lab.cluster().nodes.iter().map(|node| probes::node_log(&lab, node));
    let root = lab.paths().root().display().to_string();
    let complaint = logs
        .chain([format!("{error:#}")])
        .find_map(|text| probes::licence_complaint(&text.replace(&root, "LAB")));
    trial.record_error("take the lab down", lab.down_keeping_files());
    Err(complaint.map_or(error, |line| LicenceRefusal(line).into()))
}

/// The restart also removes what the questions have left in memory.
async fn ask_questions(lab: &Lab, trial: &mut Trial) {
    Box::pin(assumptions::check_running_cluster(lab, trial)).await;
    let result = Box::pin(assumptions::check_restart(lab, trial)).await;
    trial.record_part(MANUAL_RESTART, result.map(|()| "a node of each role came back".to_owned()));
}

async fn record_installation(lab: &Lab, trial: &mut Trial) {
    probes::record_doctor(lab, trial, "after").await;
    let result = probes::record_dirs(lab, trial);
    trial.record_error("list the directories", result);
    let result = probes::record_upgrade_dialogue(lab, trial).await;
    trial.record_error("run upgrade.sh on a copy", result);
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_machine_without_time_zones_is_told_which_package_to_install() {
        let dir = tempfile::tempdir().unwrap();
        let error = super::check_time_zones(dir.path()).unwrap_err().to_string();
        assert!(error.contains("install the package `tzdata`"), "{error}");

        std::fs::write(dir.path().join("UTC"), "TZif").unwrap();
        super::check_time_zones(dir.path()).unwrap();
    }
}
