//! `grayfin-agent doctor` on hosts of a cluster that runs.
//!
//! Needs the stand-in for the answer that nobody knows; the rest could run on a real cluster.

use std::path::Path;

use anyhow::{Context, ensure};
use grayfin_types::Code;
use lab_harness::suite::{self, CANARY, FROM, TO};
use lab_harness::{Lab, Options, Target};
use serde::Deserialize;
use standin::config::Role;
use standin::faults::Kind;

/// What `doctor --json` prints.
#[derive(Debug, Deserialize)]
struct Findings {
    well: bool,
    rows: Vec<Row>,
}

#[derive(Debug, Deserialize)]
struct Row {
    part: String,
    about: String,
    came: String,
    rely: bool,
    remedy: Option<String>,
}

impl Findings {
    fn bad(&self) -> Vec<&Row> {
        self.rows.iter().filter(|row| !row.rely).collect()
    }
}

/// Runs the doctor on a host; its exit code must say the same as its document.
async fn doctor(lab: &Lab, host: u8, more: &[&str]) -> anyhow::Result<Findings> {
    let verb = [&["doctor", "--json"], more].concat();
    let done = lab.agent_cli(host, &verb).await?;
    let document = done.output.lines().find(|line| line.starts_with('{'));
    let document = document.with_context(|| format!("no document: {done:?}"))?;
    let findings: Findings = serde_json::from_str(document)?;
    let code = if findings.well { 0 } else { 1 };
    ensure!(done.code == Some(code) && findings.well == findings.bad().is_empty(), "{done:?}");
    Ok(findings)
}

/// Nothing in a report names this lab.
fn ensure_nameless(lab: &Lab, report: &Path) -> anyhow::Result<()> {
    let text = std::fs::read_to_string(report)?;
    let mut names: Vec<String> =
        lab.cluster().nodes.iter().map(|it| it.alias().to_owned()).collect();
    names.extend(lab.topology().hosts.iter().flat_map(|it| [it.name.clone(), it.address.clone()]));
    names.extend(["admin", "suite-", "orders_of_ann"].map(str::to_owned));
    for name in names {
        let found = text.lines().find(|line| line.contains(&name));
        ensure!(found.is_none(), "`{name}` is in the report: {found:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn every_row_agrees_on_a_healthy_cluster_with_and_without_a_coordinator() {
    let options = Options { compute_nodes_per_host: 1, ..Options::default() };
    suite::in_lab(&options, async |lab| {
        let node = lab.alias(1, Role::DataNode)?;
        let job =
            "scheduleJob(`orders_of_ann, `counts, version, 03:00m, 2026.01.01, 2036.01.01, 'D')";
        lab.ddb(&node)?.run(job).await?;
        lab.wait_ready(TO, &CANARY).await?;
        let observer = lab.observer()?;
        let report = lab.paths().machine(&lab.host(1)?.name).join("report.json");
        let path = report.display().to_string();
        for host in [1, 2, 3] {
            let more: &[&str] = if host == 1 { &["--report", &path] } else { &[] };
            let findings = doctor(lab, host, more).await?;
            ensure!(findings.well, "host {host}: {:?}", findings.bad());
            suite::print_line(&format!("host {host}: {} rows agree", findings.rows.len()));
        }
        ensure_nameless(lab, &report)?;
        ensure!(doctor(lab, 2, &["--replay", &path]).await?.well, "the report is judged otherwise");
        let again = lab.agent_cli(1, &["doctor", "--report", &path]).await?;
        ensure!(again.code == Some(2) && again.output.contains("exists already"), "{again:?}");

        lab.kill(&Target::Coordinator(1)).await?;
        lab.kill(&Target::Agent(1)).await?;
        let alone = doctor(lab, 1, &[]).await?;
        ensure!(alone.well, "without a coordinator: {:?}", alone.bad());
        let table = lab.agent_cli(1, &["doctor"]).await?;
        suite::print_line(&table.output);
        ensure!(table.output.contains("A rollout can rely on all of this."), "{table:?}");
        suite::ensure_untouched(&observer).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn an_answer_that_nobody_knows_is_named_and_a_rollout_waits_for_it() {
    let options = Options { version: FROM.to_owned(), ..Options::default() };
    suite::in_lab(&options, async |lab| {
        let node = lab.alias(2, Role::DataNode)?;
        lab.wait_ready(TO, &CANARY).await?;
        lab.inject_fault(&node, Kind::StrangeAnswer, "getRecentJobs")?;
        let findings = doctor(lab, 1, &[]).await?;
        let bad = findings.bad();
        let [row] = bad.as_slice() else { anyhow::bail!("not one row: {bad:?}") };
        ensure!(row.part == "call" && row.about == "getRecentJobs", "{row:?}");
        ensure!(row.came.contains(&node) && row.came.contains("strangeColumn"), "{row:?}");
        ensure!(row.remedy.as_ref().is_some_and(|it| it.contains("--report")), "{row:?}");
        lab.wait_preflight_refusal(TO, &CANARY, &["getRecentJobs", "grayfin-agent doctor"]).await?;
        lab.clear_fault(&node, Kind::StrangeAnswer)?;

        // The same in the middle: the host comes up, and the next one waits for an answer.
        let first = lab.host_order().await?.first().copied().context("a host")?;
        let place = "act.execute.upgrade.before".to_owned();
        lab.restart_agent_with_stops(first, &[place]).await?;
        lab.wait_hosts_connected().await?;
        lab.wait_ready(TO, &CANARY).await?;
        let observer = lab.observer()?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        lab.wait_agent_stopped(first).await?;
        let leader = lab.leader(lab.cluster()).await?.alias().to_owned();
        lab.inject_fault(&leader, Kind::StrangeAnswer, "getClusterChunksStatus")?;
        lab.resume_agent(first).await?;
        let waits = lab.wait_status(&id, "to wait for an answer", |status| {
            status.waiting.iter().any(|reason| {
                reason.code == Code::FactStale && reason.evidence.contains("getClusterChunksStatus")
            })
        });
        suite::print_line(&suite::summary(&waits.await?));
        lab.clear_fault(&leader, Kind::StrangeAnswer)?;
        lab.wait_succeeded(&id, TO, observer).await.map(drop)
    })
    .await;
}
