//! The trial for the vendor's server, with real times: on the stand-in's packages, and on the second ones.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::ensure;
use integration_tests::binaries::Binaries;
use integration_tests::packages::Packages;
use integration_tests::{lab, suite};
use lab_cli::trial::Trial;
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
    Ok(Some(trial))
}

fn of_stand_in() -> anyhow::Result<[PathBuf; 2]> {
    let packages = Packages::ensure(&Binaries::ensure()?)?;
    Ok(VERSIONS.map(|version| packages.zip(&Release::find(version).expect("it is modelled"))))
}

#[test]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
fn our_beliefs_are_what_the_stand_in_shows() -> anyhow::Result<()> {
    let folder = lab::temp_lab_dir("grayfin-")?;
    let Some(trial) = trial(folder.path(), of_stand_in()?, &[])? else { return Ok(()) };
    ensure!(trial.failures.is_empty() && trial.compare() == (vec![], vec![]), "{}", trial.replay());
    Ok(())
}

#[test]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
fn one_host_shows_all_but_the_upgrade() -> anyhow::Result<()> {
    let folder = lab::temp_lab_dir("grayfin-")?;
    let Some(trial) = trial(folder.path(), of_stand_in()?, &["--one-host"])? else { return Ok(()) };
    ensure!(trial.failures.is_empty() && trial.compare().0.is_empty(), "{}", trial.replay());
    ensure!(trial.questions["outlives-agent"].holds == Some(true), "{}", trial.replay());
    Ok(())
}

#[test]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
fn the_second_package_contradicts_what_its_kept_trial_does() -> anyhow::Result<()> {
    let folder = lab::temp_lab_dir("grayfin-")?;
    let packed = Command::new(Binaries::ensure()?.folder.join("minimal-server"))
        .arg("pack")
        .arg(folder.path())
        .status()?;
    ensure!(packed.success(), "{packed}");
    let packages = VERSIONS.map(|it| folder.path().join(format!("DolphinDB_Linux64_V{it}.zip")));
    let Some(trial) = trial(folder.path(), packages, &[])? else { return Ok(()) };
    let kept = Trial::read(
        &Path::new(env!("CARGO_MANIFEST_DIR")).join("../lab-cli/trials/minimal-server.json"),
    )?;
    let outcome = |it: &Trial| (it.failures.len(), it.compare().0.len());
    ensure!(outcome(&trial) == outcome(&kept), "{}", trial.replay());
    Ok(())
}
