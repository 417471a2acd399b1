//! Two clusters on the same hosts, upgraded by one fleet rollout in two waves: within their windows, and no further than
//! the first wave where the new version does not work. Needs the stand-in for its faults.

use std::time::Instant;

use anyhow::{Context, ensure};
use grayfin_types::Code;
use grayfin_types::fleet::{
    ClusterInfo, ClusterState, ClusterStatus, FleetRolloutState, FleetRolloutStatus,
};
use jiff::Timestamp;
use lab_harness::observer::{Observer, Report, Span};
use lab_harness::suite::{self, FROM, NOTICE_LIMIT, ROLLOUT_LIMIT, TO};
use lab_harness::{Lab, Options, wait};
use standin::config::Role;
use standin::faults::Kind;

fn options() -> Options {
    Options { clusters: 2, version: FROM.to_owned(), ..Options::default() }
}

/// The two clusters in the order of the waves.
fn names(lab: &Lab) -> anyhow::Result<[&str; 2]> {
    let names: Vec<&str> = lab.topology().clusters.iter().map(|it| it.name.as_str()).collect();
    <[&str; 2]>::try_from(names).map_err(|names| anyhow::anyhow!("two clusters, not {names:?}"))
}

/// Where a cluster of the fleet rollout stands.
fn of<'a>(status: &'a FleetRolloutStatus, cluster: &str) -> anyhow::Result<&'a ClusterStatus> {
    let mut all = status.waves.iter().flat_map(|wave| &wave.clusters);
    let found = all.find(|it| it.cluster.as_str() == cluster);
    found.with_context(|| format!("`{cluster}` is not in the fleet rollout"))
}

/// Waits until the fleet rollout is as wanted.
async fn wait_fleet_rollout(
    lab: &Lab,
    what: &str,
    wanted: impl Fn(&FleetRolloutStatus) -> bool,
) -> anyhow::Result<FleetRolloutStatus> {
    wait::until(&format!("the fleet rollout {what}"), ROLLOUT_LIMIT, || async {
        let status: FleetRolloutStatus =
            lab.cli_json(&["fleet", "status", "--json"]).await.map_err(|e| format!("{e:#}"))?;
        if wanted(&status) { Ok(status) } else { Err(format!("{status:?}")) }
    })
    .await
}

/// Starts a fleet rollout as an operator does who gives no options.
async fn start(lab: &Lab) -> anyhow::Result<()> {
    // Both clusters have been looked at: nothing has to be asked again a minute later.
    wait::until("every cluster to be ready", NOTICE_LIMIT, || async {
        let done = lab.cli(&["fleet", "plan", "--to", TO]).await.map_err(|e| format!("{e:#}"))?;
        let said = suite::combined_output(&done);
        if said.contains("2 clusters: 2 ready") { Ok(said) } else { Err(said) }
    })
    .await
    .map(|said| suite::print_line(&said))?;
    let done = lab.cli(&["fleet", "start", "--to", TO, "--yes"]).await?;
    ensure!(done.code == Some(0), "{}", suite::combined_output(&done));
    Ok(())
}

/// What people see, as if no line were broken.
async fn shown(lab: &Lab, verb: &str) -> anyhow::Result<String> {
    let done = lab.cli(&["fleet", verb]).await?;
    ensure!(done.code == Some(0), "{}", suite::combined_output(&done));
    suite::print_line(&done.out);
    Ok(done.out.split_whitespace().collect::<Vec<_>>().join(" "))
}

/// Waits for the end of the fleet rollout: every node of every cluster answers with the target, and never was more than
/// one host down.
async fn ensure_succeeded(lab: &Lab, observer: Observer) -> anyhow::Result<Report> {
    let ended = wait_fleet_rollout(lab, "to end", |status| status.state.is_final()).await?;
    ensure!(ended.state == FleetRolloutState::Succeeded, "{ended:?}");
    for node in lab.topology().nodes() {
        let answer = lab.version_of(node).await?;
        ensure!(answer == TO, "`{}` answers {answer}, not {TO}", node.alias());
    }
    shown(lab, "report").await?;
    let seen = observer.stop();
    ensure!(seen.overlaps().is_empty(), "two hosts at once: {:?}", seen.overlaps());
    Ok(seen)
}

/// No window here depends on it: the old version has no calendars.
const MARKET: &str = "calendar = { market = \"XSHG\" }\n";

/// Waits until people can read what the cluster's DolphinDB said of the calendar.
async fn ensure_calendar_is_explained(lab: &Lab, cluster: &str) -> anyhow::Result<()> {
    wait::until("DolphinDB to be asked for its calendar", NOTICE_LIMIT, || async {
        let asked = lab.cli_json(&["window", "next", cluster, "--json"]).await;
        let lines: Vec<ClusterInfo> = asked.map_err(|e| format!("{e:#}"))?;
        let explained = lines.iter().any(|it| it.calendar.contains("has no trading calendars"));
        if explained { Ok(()) } else { Err(format!("{lines:?}")) }
    })
    .await
}

/// Declares a window that is open until `closes`, and another from the minute that begins in about `opens_in_s`. Returns
/// when that one opens.
async fn declare_windows(
    lab: &Lab,
    closes: Timestamp,
    opens_in_s: i64,
) -> anyhow::Result<Timestamp> {
    let minute = |seconds: i64| Timestamp::from_second(seconds.div_euclid(60) * 60);
    let first = minute(closes.as_second() - 65)?;
    let opens = minute(Timestamp::now().as_second() + opens_in_s)?;
    let window = |at: Timestamp, seconds: i64| {
        let start = at.strftime("%H:%M");
        format!("{{ zone = \"UTC\", start = \"{start}\", duration = \"{seconds}s\" }}")
    };
    let windows = [window(first, closes.as_second() - first.as_second()), window(opens, 6 * 3_600)]
        .join(", ");
    let clusters = lab.topology().clusters.iter();
    let text: String = clusters
        .map(|it| format!("[cluster.{}]\nwindow = [{windows}]\n{MARKET}", it.name))
        .collect();
    let file = lab.paths().pki().join("fleet.toml");
    std::fs::write(&file, &text)?;
    let done = lab.cli(&["fleet", "apply", &file.display().to_string()]).await?;
    ensure!(done.code == Some(0), "{text}{}", suite::combined_output(&done));
    suite::print_line(&done.out);
    Ok(opens)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_window_that_closes_in_the_middle_lets_the_host_end_and_the_next_wait() {
    suite::in_lab(&options(), async |lab| {
        let [first, second] = names(lab)?;
        let hosts = lab.arm_stop_points(&["act.execute.upgrade.before"]).await?;
        let host = *hosts.first().context("a first host")?;
        let (observer, began, began_at) = (lab.observer()?, Instant::now(), Timestamp::now());
        start(lab).await?;

        // The window closes while the host is down: it is brought up whatever the clock says.
        lab.wait_agent_stopped(host).await?;
        let closes = Timestamp::from_second(Timestamp::now().as_second() + 5)?;
        declare_windows(lab, closes, 3_600).await?;
        wait::until_true("the window to close", NOTICE_LIMIT, || async {
            Timestamp::now() >= closes
        })
        .await?;
        lab.resume_agent(host).await?;
        let waits = |status: &FleetRolloutStatus| {
            of(status, first)
                .is_ok_and(|it| it.hosts_done == 1 && it.code == Some(Code::WindowClosed))
        };
        wait_fleet_rollout(lab, "to wait for the next window after one host", waits).await?;
        let said = shown(lab, "status").await?;
        ensure!(said.contains("no maintenance window is open"), "{said}");
        // The second cluster is not to stand still at the same place.
        lab.restart_agent(host).await?;

        ensure_calendar_is_explained(lab, second).await?;

        // Only now is it known how long the host has taken. It continues when the time has come.
        let opens = declare_windows(lab, closes, 70).await?;
        let seen = ensure_succeeded(lab, observer).await?;
        let opened_ms = u64::try_from(opens.duration_since(began_at).as_millis())?;
        let early = |name: &str| {
            let disturbed = seen.downtime_by_host(name);
            let before = |spans: &&Vec<Span>| spans.iter().any(|span| span.from_ms < opened_ms);
            (disturbed.values().filter(before).count(), format!("{disturbed:?}"))
        };
        let (before, downs) = early(first);
        ensure!(before == 1, "{before} hosts of `{first}` before {opened_ms}: {downs}");
        let (before, downs) = early(second);
        ensure!(before == 0, "{before} hosts of `{second}` before {opened_ms}: {downs}");
        suite::print_line(&format!(
            "the fleet rollout took {:.0} s",
            began.elapsed().as_secs_f64()
        ));
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_new_version_that_does_not_start_in_the_first_wave_reaches_no_other_cluster() {
    let mut options = options();
    options.policy_cfg.extend(["start_attempts=1", "start_timeout_ms=30000"].map(str::to_owned));
    suite::in_lab(&options, async |lab| {
        let [first, second] = names(lab)?;
        let host = *lab.host_order().await?.first().context("a first host")?;
        let data = lab.alias(host, Role::DataNode)?;
        lab.inject_fault(&data, Kind::RefuseStartVersion, TO)?;
        let (observer, began) = (lab.observer()?, Instant::now());
        start(lab).await?;
        let halted =
            wait_fleet_rollout(lab, "to halt", |status| status.state == FleetRolloutState::Halted)
                .await?;
        ensure!(of(&halted, first)?.state == ClusterState::Halted, "{halted:?}");
        ensure!(of(&halted, second)?.state == ClusterState::Waiting, "{halted:?}");

        // One line says why nothing happens.
        let said = shown(lab, "status").await?;
        let why = halted.text.lines().count() == 1
            && halted.text.contains(&format!("{first} speaks against {TO}"))
            && halted.text.contains(&data);
        ensure!(why && said.starts_with(&format!("{first} speaks against {TO}")), "{said}");
        // Whoever looks on is told that a person is needed.
        let watched = lab.cli(&["fleet", "watch"]).await?;
        ensure!(watched.code == Some(5), "{}", suite::combined_output(&watched));
        // With the cause gone it continues where it was.
        lab.clear_fault(&data, Kind::RefuseStartVersion)?;
        let id = of(&halted, first)?.rollout.clone().context("the cluster has a rollout")?;
        lab.steer("retry", id.as_str()).await?;
        let resumed_ms = u64::try_from(began.elapsed().as_millis())?;
        let resumed = lab.cli(&["fleet", "resume", "--reason", "the cause is gone"]).await?;
        ensure!(resumed.code == Some(0), "{}", suite::combined_output(&resumed));
        let seen = ensure_succeeded(lab, observer).await?;
        let touched = seen.downtime_by_host(second);
        let early = touched.values().flatten().any(|span| span.from_ms < resumed_ms);
        ensure!(!early, "the second wave was touched before {resumed_ms}: {touched:?}");
        Ok(())
    })
    .await;
}
