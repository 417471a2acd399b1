//! Rolling restarts, with a good setting, one that keeps a node from starting, and one that would move its data.
//!
//! Could run on a real cluster.

use std::{fs, path::PathBuf};

use anyhow::{Context, ensure};
use grayfin_types::rollout::RolloutState;
use integration_tests::suite::{self, CANARY, FROM, combined_output, print_line};
use integration_tests::{Lab, Options};
use standin::config::Role;

use crate::official_client::{Client, python};

pub(crate) fn options() -> Options {
    Options { version: FROM.to_owned(), ..Options::default() }
}

pub(crate) fn controller_cfg(lab: &Lab, host: u8) -> anyhow::Result<PathBuf> {
    Ok(lab.paths().work(&lab.host(host)?.name, lab.cluster()).join("config/controller.cfg"))
}

/// Adds a line to a host's `controller.cfg`, and returns the file as it was.
pub(crate) fn configure(lab: &Lab, host: u8, line: &str) -> anyhow::Result<String> {
    let path = controller_cfg(lab, host)?;
    let before = fs::read_to_string(&path)?;
    fs::write(path, format!("{before}\n{line}\n"))?;
    Ok(before)
}

/// Saves the live `cluster.cfg` with one more line, as the controller's web page does.
pub(crate) async fn save_live(lab: &Lab, line: &str) -> anyhow::Result<()> {
    let leader = lab.ddb(lab.leader(lab.cluster()).await?.alias())?;
    let mut lines = leader.texts("loadClusterNodesConfigs()").await?;
    lines.push(line.to_owned());
    leader.run(&format!("saveClusterNodesConfigs({lines:?})")).await.map(drop)
}

pub(crate) async fn show(lab: &Lab, arguments: &[&str]) -> anyhow::Result<String> {
    print_line(&combined_output(&lab.cli(&[arguments, &["--lang", "zh"]].concat()).await?));
    let shown = combined_output(&lab.cli(arguments).await?);
    print_line(&shown);
    Ok(shown.split_whitespace().collect::<Vec<_>>().join(" "))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn every_node_gets_a_changed_setting_while_the_official_client_writes() {
    let Some(python) = python() else { return };
    suite::in_lab(&options(), async |lab| {
        let mut client = Client::start(lab, &python)?;
        client.create_for_today().await?;
        client.write_every("0.1").await?;
        client.rows(5).await?;
        for host in lab.host_order().await? {
            configure(lab, host, "webWorkerNum=777")?;
        }
        save_live(lab, "webWorkerNum=777").await?;
        save_live(lab, "s3SecretAccessKey=hush").await?;
        let plan = show(lab, &["plan", "--restart"]).await?;
        for words in [
            "«777» (controller.cfg)",
            "«777» (the live cluster.cfg)",
            "cannot be compared",
            "no effect",
        ] {
            ensure!(plan.contains(words) && !plan.contains("hush"), "{words}: {plan}");
        }

        let observer = lab.observer()?;
        let id = lab.start_restart(&CANARY).await?;
        lab.wait_state(&id, RolloutState::Succeeded).await?;
        let seen = observer.stop();
        ensure!(seen.overlaps().is_empty(), "two hosts at once: {:?}", seen.overlaps());
        lab.ensure_restarts(&seen, &[])?;
        for node in lab.cluster().nodes.iter().filter(|node| node.role != Role::DdbAgent) {
            let value = lab.ddb(node.alias())?.text("getConfig(\"webWorkerNum\")").await?;
            ensure!(value == "777", "`{}` has {value}", node.alias());
        }
        client.rows(5).await?;
        let rows = client.finish().await?;
        client.ensure_rows_stored(rows).await?;
        let events = show(lab, &["rollout", "watch", &id, "--from", "1"]).await?;
        ensure!(!events.contains("upgrad") && !events.contains("replacing"), "{events}");
        show(lab, &["rollout", "status", &id]).await?;
        show(lab, &["rollout", "list"]).await?;
        let plan = show(lab, &["plan", "--restart"]).await?;
        ensure!(!plan.contains("«777»") && !plan.contains("hush"), "{plan}");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_setting_that_keeps_a_node_from_starting_meets_one_host() {
    suite::in_lab(&options(), async |lab| {
        let hosts = lab.host_order().await?;
        let mut files = Vec::new();
        for host in &hosts {
            files.push((
                controller_cfg(lab, *host)?,
                configure(lab, *host, "raftElectionTick=abc")?,
            ));
        }
        let observer = lab.observer()?;
        let id = lab.start_restart(&CANARY).await?;
        lab.wait_halted(&id, &["raftElectionTick"]).await?;
        ensure!(show(lab, &["explain", &id]).await?.contains("such as a wrong setting"));
        let seen = observer.stop();
        let changed = seen.changed_nodes();
        let number = lab.host(hosts[0])?.name.trim_start_matches("host");
        let is_first = |alias: &&str| alias.ends_with(number);
        ensure!(!changed.is_empty() && changed.iter().all(is_first), "{changed:?}");
        for (path, before) in files {
            fs::write(path, before)?;
        }
        lab.steer("retry", &id).await?;
        lab.wait_state(&id, RolloutState::Succeeded).await.map(drop)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_changed_directory_is_refused_by_the_plan_and_again_before_the_stop() {
    suite::in_lab(&options(), async |lab| {
        let second = *lab.host_order().await?.get(1).context("a second host")?;
        let (path, name) = (controller_cfg(lab, second)?, lab.host(second)?.name.clone());
        let before = configure(lab, second, "dfsMetaDir=/elsewhere")?;
        let refused = show(lab, &["preflight", "--restart", "--host", &name]).await?;
        ensure!(refused.contains("GF0329") && refused.contains("/elsewhere"), "{refused}");
        fs::write(&path, &before)?;

        let id = lab.start_restart(&[&CANARY[..], &["--pause-after", "first"]].concat()).await?;
        lab.wait_state(&id, RolloutState::Paused).await?;
        configure(lab, second, "dfsMetaDir=/elsewhere")?;
        let observer = lab.observer()?;
        lab.steer("resume", &id).await?;
        lab.wait_halted(&id, &["GF0329", "dfsMetaDir"]).await?;
        show(lab, &["explain", &id]).await?;
        suite::ensure_untouched(&observer).await?;
        fs::write(&path, &before)?;
        lab.steer("retry", &id).await?;
        lab.wait_state(&id, RolloutState::Succeeded).await.map(drop)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_operator_chooses_the_first_host_the_time_and_the_ticket() {
    suite::in_lab(&options(), async |lab| {
        let order = lab.host_order().await?;
        let (second, leads) = (&lab.host(order[1])?.name, &lab.host(order[2])?.name);
        let refused = show(lab, &["preflight", "--restart", "--first", leads]).await?;
        ensure!(refused.contains("two elections"), "{refused}");

        let at = jiff::Timestamp::now() + jiff::SignedDuration::from_secs(20);
        let time = at.to_string();
        let chosen = ["--first", second, "--not-before", &time, "--change", "done <b>7"];
        show(lab, &[&["plan", "--restart"][..], &chosen].concat()).await?;
        let id = lab.start_restart(&[&CANARY[..], &chosen].concat()).await?;
        lab.wait_status(&id, "to wait", |it| !it.waiting.is_empty()).await?;
        show(lab, &["rollout", "status", &id]).await?;
        let status = lab.wait_state(&id, RolloutState::Succeeded).await?;
        let first = status.hosts.iter().min_by_key(|it| it.started_ms).context("a host")?;
        ensure!(first.host.as_str() == second, "{} went first", first.host);
        ensure!(first.started_ms >= Some(at.as_millisecond().try_into()?), "it began early");

        for command in [&["rollout", "list"][..], &["rollout", "watch", &id, "--from", "1"]] {
            let chinese = lab.cli(&[command, &["--lang", "zh"]].concat()).await?.out;
            let english = show(lab, command).await?;
            ensure!([chinese, english].iter().all(|it| it.contains("«done <b>7»")), "{command:?}");
        }
        let report = lab.paths().root().join("report.html");
        lab.cli(&["rollout", "report", &id, "--output", &report.to_string_lossy()]).await?;
        ensure!(fs::read_to_string(report)?.contains("done &lt;b&gt;7"));
        Ok(())
    })
    .await;
}
