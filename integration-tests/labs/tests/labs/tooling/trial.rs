//! The trial for the vendor's server, with real times: on the stand-in's packages, and on the second ones.

mod two_hosts;

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::ensure;
use lab_cli::trial::Trial;
use lab_harness::binaries::Binaries;
use lab_harness::packages::Packages;
use lab_harness::{lab, suite};
use standin::package::Release;

const VERSIONS: [&str; 2] = ["3.00.4.1", "3.00.5"];

/// Types what the page for strangers says. None where there are no networks to be had.
fn trial(folder: &Path, [old, new]: [PathBuf; 2], more: &[&str]) -> anyhow::Result<Option<Trial>> {
    if !suite::can_create_networks() {
        return Ok(None);
    }
    let mut lab = Command::new(Binaries::ensure()?.lab());
    lab.arg("demo").arg("--server").arg(old).arg("--to-server").arg(new).args(more);
    let status = lab.current_dir(folder).env("GRAYFIN_LAB_NO_BUILD", "1").status()?;
    let file = folder.join("grayfin-trial.json");
    let text = std::fs::read_to_string(&file)?;
    // `doctor` masks word by word.
    let named = text.lines().find(|it| it.contains("/grayfin-trial-") && !it.contains("NAME-"));
    ensure!(named.is_none(), "it has a directory: {named:?}");
    let trial = Trial::read(&file)?;
    ensure!(status.success() == trial.failures.is_empty(), "{status}: {:?}", trial.failures);
    ensure!(trial.stand_in.is_some(), "it looks like the report of a real server");
    Ok(Some(trial))
}

fn of_stand_in(versions: [&str; 2]) -> anyhow::Result<[PathBuf; 2]> {
    let packages = Packages::ensure(&Binaries::ensure()?)?;
    Ok(versions.map(|version| packages.zip(&Release::find(version).expect("it is modelled"))))
}

fn of_minimal_server(folder: &Path) -> anyhow::Result<[PathBuf; 2]> {
    let packed = Command::new(Binaries::ensure()?.folder.join("minimal-server"))
        .arg("pack")
        .arg(folder)
        .status()?;
    ensure!(packed.success(), "{packed}");
    Ok(VERSIONS.map(|it| folder.join(format!("DolphinDB_Linux64_V{it}.zip"))))
}

/// That server lacks `getClusterNodesCfg`, and the host without a controller has no list of nodes of its own.
#[test]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
fn the_second_package_is_restarted_and_upgraded_on_two_hosts() -> anyhow::Result<()> {
    let folder = lab::temp_lab_dir("grayfin-")?;
    let packages = of_minimal_server(folder.path())?;
    let Some(trial) = trial(folder.path(), packages, &["--two-hosts"])? else { return Ok(()) };
    let rollouts = trial.parts.iter().filter(|it| it.shown && it.name.starts_with("Grayfin's"));
    ensure!(trial.failures.is_empty() && rollouts.count() == 2, "{}", trial.replay());
    ensure!(trial.overrides.iter().any(|it| it.starts_with("--accept-compat-risk")));
    Ok(())
}

#[test]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
fn a_trial_of_the_stand_in_confirms_every_assumption() -> anyhow::Result<()> {
    let folder = lab::temp_lab_dir("grayfin-")?;
    let Some(trial) = trial(folder.path(), of_stand_in(VERSIONS)?, &[])? else { return Ok(()) };
    ensure!(trial.failures.is_empty() && trial.compare() == (vec![], vec![]), "{}", trial.replay());
    Ok(())
}

#[test]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
fn a_one_host_trial_covers_everything_but_the_upgrade() -> anyhow::Result<()> {
    let folder = lab::temp_lab_dir("grayfin-")?;
    let Some(trial) = trial(folder.path(), of_stand_in(VERSIONS)?, &["--one-host"])? else {
        return Ok(());
    };
    ensure!(trial.failures.is_empty() && trial.compare().0.is_empty(), "{}", trial.replay());
    ensure!(trial.replay().contains(" chunks in "), "{}", trial.replay());
    for question in ["outlives-agent", "job-lists"] {
        ensure!(trial.questions[question].holds == Some(true), "{}", trial.replay());
    }
    Ok(())
}

#[test]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
fn the_second_package_contradicts_what_its_kept_trial_does() -> anyhow::Result<()> {
    let folder = lab::temp_lab_dir("grayfin-")?;
    let packages = of_minimal_server(folder.path())?;
    let Some(trial) = trial(folder.path(), packages, &[])? else { return Ok(()) };
    let kept = Trial::read(
        &Path::new(env!("CARGO_MANIFEST_DIR")).join("../lab-cli/trials/minimal-server.json"),
    )?;
    let outcome = |it: &Trial| (it.failures.len(), it.compare().0.len());
    ensure!(outcome(&trial) == outcome(&kept), "{}", trial.replay());
    Ok(())
}

#[test]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
#[expect(clippy::disallowed_methods, reason = "this test has no runtime")]
fn a_one_host_trial_shows_whether_an_older_patch_starts() -> anyhow::Result<()> {
    for starts in [true, false] {
        let folder = lab::temp_lab_dir("grayfin-")?;
        let (path, packages) = (folder.path().to_owned(), of_stand_in(["3.00.5", "3.00.5.1"])?);
        let running = std::thread::spawn(move || {
            trial(&path, packages, &["--one-host", "--dir", &path.display().to_string()])
        });
        while starts && !running.is_finished() && accept_newer_files(folder.path()).is_err() {
            std::thread::sleep(std::time::Duration::from_millis(200));
        }
        let Some(trial) = running.join().expect("it does not panic")? else { return Ok(()) };
        ensure!(trial.questions["older-patch"].holds == Some(starts), "{}", trial.replay());
    }
    Ok(())
}

/// Fails until the trial's nodes have started.
fn accept_newer_files(folder: &Path) -> anyhow::Result<()> {
    for alias in ["node43", "HActl43"] {
        let home = folder.join("one/host43/ddb/server/clusterDemo/data").join(alias);
        ensure!(home.exists());
        standin::faults::Faults::for_home(home).set(standin::faults::Kind::ReadNewerPatch, "")?;
    }
    Ok(())
}
