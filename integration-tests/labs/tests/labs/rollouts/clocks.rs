//! One wrong clock neither opens a maintenance window nor stretches a duration.

use anyhow::ensure;
use grayfin_types::rollout::{RolloutState, RolloutStatus};
use jiff::{SignedDuration, Timestamp};
use lab_harness::Lab;
use lab_harness::suite::{self, CANARY, TO, options};

/// A hardware clock in Chinese local time, read as UTC, is ahead by this much.
const AHEAD_MS: i64 = 8 * 3_600_000;

fn set_coordinators_clock(lab: &Lab, ahead_ms: i64) -> anyhow::Result<()> {
    Ok(std::fs::write(lab.paths().clock(&lab.coordinator(1)?.name), ahead_ms.to_string())?)
}

async fn declare_window(lab: &Lab, opens_in_hours: i64, duration: &str) -> anyhow::Result<()> {
    let start = (Timestamp::now() + SignedDuration::from_hours(opens_in_hours)).strftime("%H:%M");
    let (file, cluster) = (lab.paths().pki().join("fleet.toml"), &lab.cluster().name);
    let window = format!("{{ zone = 'UTC', start = '{start}', duration = '{duration}' }}");
    std::fs::write(&file, format!("[cluster.{cluster}]\nwindow = {window}"))?;
    let done = lab.cli(&["fleet", "apply", &file.display().to_string()]).await?;
    ensure!(done.code == Some(0), "{}", suite::combined_output(&done));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_coordinator_that_is_hours_ahead_begins_no_host_before_its_window() {
    suite::in_lab(&options(), async |lab| {
        let (untouched, observer) = (lab.observer()?, lab.observer()?);
        declare_window(lab, 7, "4h").await?;
        set_coordinators_clock(lab, AHEAD_MS)?;
        let preflight = lab.cli(&["preflight", "--to", TO]).await?.out;
        let id = lab.start_rollout(TO, &CANARY).await?;
        let names_clock = |status: &RolloutStatus| suite::summary(status).contains("GF0429");
        lab.wait_status(&id, "to wait for the clock", names_clock).await?;
        let hosts = lab.cli(&["hosts"]).await?.out;
        for shown in [&preflight, &hosts] {
            suite::print_line(shown);
            ensure!(shown.contains("8h 00m behind"), "the skew is not shown");
        }
        for language in ["en", "zh"] {
            suite::print_line(&lab.cli(&["explain", &id, "--lang", language]).await?.out);
        }
        let seen = untouched.stop();
        ensure!(seen.changed_nodes().is_empty(), "{:?} were stopped", seen.changed_nodes());

        // Open by both clocks: the skew decides nothing.
        declare_window(lab, -1, "12h").await?;
        lab.wait_succeeded(&id, TO, observer).await.map(drop)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_jump_while_a_host_is_down_is_not_part_of_its_time() {
    suite::in_lab(&options(), async |lab| {
        let places = ["act.execute.upgrade.before"; 2];
        let hosts = lab.arm_stop_points(&places).await?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        for (host, ahead_ms) in hosts.iter().zip([AHEAD_MS, -AHEAD_MS]) {
            lab.wait_agent_stopped(*host).await?;
            set_coordinators_clock(lab, ahead_ms)?;
            lab.resume_agent(*host).await?;
        }
        let status = lab.wait_state(&id, RolloutState::Succeeded).await?;
        let spans = status.hosts.iter().map(|it| (it.started_ms, it.ended_ms));
        for (from, until) in spans.chain([(Some(status.started_ms), status.ended_ms)]) {
            let took_ms = until.unwrap_or(0).saturating_sub(from.unwrap_or(0));
            ensure!((1..3_600_000).contains(&took_ms), "something took {took_ms} ms");
        }
        Ok(())
    })
    .await;
}
