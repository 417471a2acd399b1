//! Asks whether an older patch runs on what a newer one has written. It is done by hand, so that one host is enough.

use anyhow::{Context, anyhow};
use grayfin_types::DdbVersion;
use lab_harness::{Lab, demo::site, vendor};
use standin::config::Role;

use super::assumptions::{OLDER_PATCH, restarted_host};
use super::{Trial, manual_steps};

pub(super) const NEEDS_PATCH: &str = "it needs two packages that differ only in the fourth number";

/// Keeps these databases apart from those that the older version has made.
pub(super) const SUFFIX: &str = "_newer";

/// Records the answer. An older patch that does not start is no failure of the trial; missing rows are one.
pub(super) async fn check_older_patch(lab: &Lab, trial: &mut Trial) -> anyhow::Result<()> {
    let [old, new] = lab.options().vendor.packages().context("no packages are named")?;
    let (older, newer) = (vendor::version(old)?, vendor::version(new)?);
    if older.release() != newer.release() || older >= newer {
        trial.record_answer(&OLDER_PATCH, Err(anyhow!(NEEDS_PATCH)));
        return Ok(());
    }
    let host = restarted_host(lab);
    manual_steps::stop(lab, trial, host).await?;
    manual_steps::copy_software(lab, host, new).await?;
    manual_steps::start(lab, host).await?;
    lab.wait_healthy().await?;
    site::create_databases(lab, &lab.alias(host, Role::DataNode)?, SUFFIX).await?;
    if !restore_old_software(lab, trial, host).await? {
        return Ok(());
    }
    let rows = manual_steps::verify_rows(lab, host, SUFFIX).await;
    record_rows(trial, &older, &rows);
    rows
}

/// Puts the old software back on a host, and keeps its metadata. Returns whether it starts; if not, that is recorded.
pub(super) async fn restore_old_software(
    lab: &Lab,
    trial: &mut Trial,
    host: u8,
) -> anyhow::Result<bool> {
    let [old, _] = lab.options().vendor.packages().context("no packages are named")?;
    let older = vendor::version(old)?;
    manual_steps::stop(lab, trial, host).await?;
    manual_steps::copy_software(lab, host, old).await?;
    if let Err(error) = manual_steps::start(lab, host).await {
        trial
            .record_answer(&OLDER_PATCH, Ok((false, format!("{older} does not start: {error:#}"))));
        trial.record_log_tails("the older patch");
        return Ok(false);
    }
    manual_steps::verify_version(lab, host, &older).await.map(|()| true)
}

/// Answers the question for an older patch that has started.
pub(super) fn record_rows(trial: &mut Trial, older: &DdbVersion, rows: &anyhow::Result<()>) {
    let detail = match rows {
        Ok(()) => format!("{older} started, and has all rows"),
        Err(error) => format!("{older} started, but: {error:#}"),
    };
    trial.record_answer(&OLDER_PATCH, Ok((rows.is_ok(), detail)));
}
