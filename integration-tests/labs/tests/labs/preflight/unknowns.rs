//! What Grayfin cannot know refuses a start, and the remedy that it names leads on.

use std::fs;

use anyhow::{Context, ensure};
use lab_harness::{
    Lab, Options, Target,
    lab::long_running_site::append,
    suite::{self, CANARY, TO},
};
use standin::config::Role;

use crate::{
    installation::{first_hour::zips, packages::tell},
    repairs::{alarms::wait_for_notification, repair::run},
    rollouts::units,
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_huge_script_a_stop_command_and_a_missing_old_package_each_have_a_remedy() {
    suite::in_lab(&units::options(), async |lab| {
        units::install_without_restarts(lab).await?;
        lab.wait_ready(TO, &CANARY).await?;

        let script = lab.paths().server(&lab.host(2)?.name, lab.cluster()).join("startup.dos");
        fs::write(&script, "// A comment.\n".repeat(1 << 20))?;
        lab.wait_preflight_refusal(TO, &CANARY, &["GF0210", "startup.dos"]).await?;
        fs::write(&script, "x = 1\n")?;
        lab.wait_ready(TO, &CANARY).await?;

        let unit = units::home(lab, 2)?.join("units/db-agent.service");
        let program = "/usr/bin/curl";
        append(
            &unit,
            &format!("ExecStop={{ path={program} ; argv[]={program} ; ignore_errors=no }}\n"),
        )?;
        lab.wait_preflight_refusal(TO, &CANARY, &["GF0340", "curl"]).await?;
        let options = [&CANARY[..], &["--override", "host-checks=it only reports"]].concat();
        lab.wait_ready(TO, &options).await?;

        let [old_zip, _] = zips(lab)?;
        let name = old_zip.file_name().context("a zip has a name")?;
        for host in &lab.topology().hosts {
            fs::remove_file(lab.paths().packages(&host.name).join(name))?;
        }
        lab.wait_preflight_refusal(TO, &options, &["GF0339"]).await?;
        let screen = run(lab, &[&["preflight", "--to", TO], &options[..]].concat(), 1).await?;
        ensure!(screen.contains("--edited-files"));

        let observer = lab.observer()?;
        let options = [&options[..], &["--edited-files", "keep"]].concat();
        let id = lab.start_rollout(TO, &options).await?;
        lab.wait_succeeded(&id, TO, observer).await?;

        // On this release the canary leaves its table, and the manual says how to drop it.
        let manual = include_str!("../../../../../docs/operate/backups.md");
        let command = manual.lines().find(|line| line.starts_with("    dropTable("));
        let node = lab.ddb(&lab.alias(1, Role::DataNode)?)?;
        node.run(command.context("the manual has no such command")?).await.map(drop)
    })
    .await;
}

/// Leaves an endless job of the startup script on a data node, whose log no longer shows its origin.
async fn start_collector(lab: &Lab, alias: &str) -> anyhow::Result<()> {
    let server_dir = lab.paths().server(&lab.host(2)?.name, lab.cluster());
    fs::write(server_dir.join("startup.dos"), r#"submitJob("collector", "", sleep, 3000000)"#)?;
    let node = Target::Node(alias.to_owned());
    lab.kill(&Target::Agent(2)).await?;
    lab.kill(&node).await?;
    lab.restart(&node).await?;
    lab.wait_healthy().await?;
    fs::write(server_dir.join(format!("clusterDemo/log/{alias}.log")), "")?;
    lab.restart(&Target::Agent(2)).await?;
    lab.wait_hosts_connected().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_job_older_than_its_log_is_expected_back_and_an_accepted_loss_is_told_everywhere() {
    let options = Options { policy_cfg: vec!["job_wait_ms=5000".to_owned()], ..suite::options() };
    suite::in_lab(&options, async |lab| {
        let notification_file = tell(lab).await?;
        let alias = lab.alias(2, Role::DataNode)?;
        start_collector(lab, &alias).await?;
        let job = format!("{alias}/batch_job/collector");
        lab.wait_preflight_refusal(TO, &CANARY, &[&job]).await?;
        let screen = lab.cli(&["preflight", "--to", TO]).await?.out;
        suite::print_line(&screen);
        ensure!(screen.contains(&format!("--expect-back {job}")), "it is not offered");
        ensure!(!screen.lines().any(|it| it.trim().starts_with("grayfin rollout start")));

        let node = lab.ddb(&alias)?;
        node.run("share table(1..3 as x) as orders").await?;
        let options = [&CANARY[..], &["--expect-back", &job]].concat();
        lab.wait_preflight_refusal(TO, &options, &["orders"]).await?;
        let loss = format!("--accept-loss={alias}/shared_table/orders");
        let observer = lab.observer()?;
        let id = lab.start_rollout(TO, &[&options[..], &[&loss]].concat()).await?;
        lab.wait_succeeded(&id, TO, observer).await?;

        let jobs = "exec jobId from getRecentJobs() where isNull(endTime)";
        let jobs = lab.ddb(&alias)?.texts(jobs).await?;
        ensure!(jobs.iter().any(|it| it.starts_with("collector")), "{jobs:?}");
        wait_for_notification(&notification_file, "orders").await?;
        ensure!(run(lab, &["rollout", "status", &id], 0).await?.contains("orders"));
        let report = lab.paths().root().join("report.html").display().to_string();
        run(lab, &["rollout", "report", &id, "--output", &report], 0).await?;
        ensure!(fs::read_to_string(report)?.contains("orders"));
        Ok(())
    })
    .await;
}
