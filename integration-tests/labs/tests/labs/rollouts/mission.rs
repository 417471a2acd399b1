//! The main job, on the cluster of the vendor's tutorial, while the official client writes.

use std::{fs, path::Path, time::Duration};

use anyhow::{Context, ensure};
use grayfin_types::{
    Code,
    health::HealthLevel,
    rollout::{RolloutState, RolloutStatus},
};
use lab_harness::{
    Lab, Options, load,
    suite::{self, CANARY, FROM, TO},
    wait,
};
use standin::{call_log::CallCounts, config::Role, faults::Kind};

use crate::{
    clients::official_client::{Client, python},
    installation::packages::tell,
    repairs::{
        alarms::{notifications, wait_for_notification},
        goals::ensure_healthy,
        repair::{add_package, run},
    },
    rollouts::long_running_site::paste,
};

fn options(version: &str) -> Options {
    Options {
        version: version.to_owned(),
        controller_cfg: vec![suite::short_recovery_wait()],
        policy_cfg: vec!["recover_timeout_ms=60000".to_owned()],
        ..Options::default()
    }
}

async fn start_writing<'lab>(lab: &'lab Lab, python: &Path) -> anyhow::Result<Client<'lab>> {
    let mut client = Client::start(lab, python)?;
    client.create_for_today().await?;
    client.write_every("0.1").await?;
    client.rows(10).await?;
    Ok(client)
}

/// Gives the host agents an account that no other client has, and has every node log its logins.
pub(crate) async fn watch_logins(lab: &Lab) -> anyhow::Result<()> {
    let create = "createUser(`grayfin, \"Hunter2xy\", , true)";
    lab.ddb(lab.leader(lab.cluster()).await?.alias())?.run(create).await?;
    for node in &lab.cluster().nodes {
        lab.inject_fault(node.alias(), Kind::LogCalls, "")?;
    }
    for node in lab.cluster().nodes.iter().filter(|it| it.role != Role::DdbAgent) {
        let client = lab.ddb(node.alias())?;
        let knows_user = async || client.run("login(`grayfin, \"Hunter2xy\")").await.is_ok();
        wait::until_true("the new account", suite::NOTICE_LIMIT, knows_user).await?;
    }
    let account = "user = \"grayfin\"\npassword = \"Hunter2xy\"\n";
    for host in &lab.topology().hosts {
        let file = lab.paths().agent(&host.name).join("credentials.toml");
        let text = format!("[probe]\n{account}[operate]\n{account}");
        grayfin_proto::util::atomic_file::replace(&file, text.as_bytes())?;
    }
    Ok(())
}

/// Gives each data node a startup script, and one a table that is made by hand. Returns its name.
async fn fill_memory(lab: &Lab) -> anyhow::Result<String> {
    const SCRIPT: &str = "share table(1..3 as x) as positions";
    for node in lab.cluster().with_role(Role::DataNode) {
        let server_dir = lab.paths().server(&lab.host(node.host)?.name, lab.cluster());
        fs::write(server_dir.join("startup.dos"), SCRIPT)?;
        lab.ddb(node.alias())?.run(SCRIPT).await?;
    }
    let node = lab.alias(2, Role::DataNode)?;
    lab.ddb(&node)?.run("share table(1..3 as a) as scratch").await?;
    Ok(format!("{node}/shared_table/scratch"))
}

/// The logins in clear text with the host agents' account, and the encrypted ones.
pub(crate) fn count_logins(lab: &Lab) -> anyhow::Result<(u64, u64)> {
    lab.cluster().nodes.iter().try_fold((0, 0), |(clear, encrypted), node| {
        let calls = CallCounts::read(&lab.faults(node.alias())?)?;
        Ok((
            clear + calls.clear_text_logins("grayfin"),
            encrypted + calls.runs_of("getDynamicPublicKey"),
        ))
    })
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_tutorials_upgrade_loses_no_row_and_wakes_nobody() {
    let Some(python) = python() else { return };
    suite::in_lab(&options("2.00.7.4"), async |lab| {
        let notification_file = tell(lab).await?;
        let mut client = start_writing(lab, &python).await?;
        watch_logins(lab).await?;
        let before = count_logins(lab)?;
        ensure!(before.0 > 0, "the lab's own logins in clear text are counted");

        lab.wait_ready(TO, &CANARY).await?;
        let scratch = fill_memory(lab).await?;
        let observer = lab.observer()?;
        let command = ["grayfin rollout start --to", TO, &CANARY.join(" ")].join(" ");
        let id = paste(lab, &command, "y\nlose\nonly a scratch table\n").await?;
        lab.ensure_restarts(&lab.wait_succeeded(&id, TO, observer).await?, &[])?;
        let report = lab.paths().root().join("report.html").display().to_string();
        run(lab, &["rollout", "report", &id, "--output", &report], 0).await?;
        ensure!(fs::read_to_string(report)?.contains(&scratch));
        run(lab, &["rollout", "status", &id], 0).await?;

        client.rows(10).await?;
        let rows = client.finish().await?;
        client.ensure_rows_stored(rows).await?;
        let after = count_logins(lab)?;
        ensure!(after.0 == before.0 && after.1 > before.1, "logins: {before:?}, then {after:?}");
        let ended = wait_for_notification(&notification_file, "\"ended\"").await?;
        let all = notifications(&notification_file, "");
        ensure!(all.len() == 1 && ended["urgent"] == false, "{all:?}");
        ensure_healthy(lab, TO).await
    })
    .await;
}

async fn does_every_node_accept_writes(lab: &Lab) -> anyhow::Result<bool> {
    for node in lab.cluster().with_role(Role::DataNode) {
        let client = lab.ddb(node.alias())?.with_timeout(Duration::from_secs(3));
        if client.run(load::WRITE).await.is_err() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Waits for the first good news in a status or a notification, which must be true.
async fn verify_first_good_news(lab: &Lab, notification_file: &Path) -> anyhow::Result<()> {
    let news = wait::until("good news", suite::ROLLOUT_LIMIT, async || {
        let status = lab.cli_json::<RolloutStatus>(&["rollout", "status", "--json"]).await;
        let status = status.map_err(|error| format!("{error:#}"))?;
        let health = status.situation.and_then(|it| it.health);
        let resolved = notifications(notification_file, "\"resolved\"");
        let serves = health.as_ref().is_some_and(|it| it.level == HealthLevel::Serves);
        let news = format!("{health:?}; {resolved:?}");
        if serves || !resolved.is_empty() { Ok(news) } else { Err(news) }
    })
    .await?;
    ensure!(does_every_node_accept_writes(lab).await?, "a node refuses writes: {news}");
    Ok(())
}

/// Types what the screens print, until every host is rolled back.
async fn roll_back(lab: &Lab, id: &str) -> anyhow::Result<()> {
    lab.wait_halted(id, &[Code::WritesFail.as_str()]).await?;
    ensure!(run(lab, &["rollout", "status"], 0).await?.contains("grayfin rollout repair"));

    let answers = "rollback\nwrites fail\ntrade\n";
    let output = lab.cli_at_terminal(&["rollout", "repair"], answers, suite::ROLLOUT_LIMIT).await?;
    ensure!(output.code == Some(0), "{}", output.out);

    // One host is back. The others still refuse writes.
    let screen = run(lab, &["rollout", "status"], 0).await?;
    ensure!(screen.contains("may be unavailable") && !screen.contains("can wait"));
    let command = screen.split('`').find_map(|it| it.strip_prefix("grayfin rollout rollback"));
    let command = format!("rollout rollback{} --confirm trade", command.context("the command")?);
    let command = command.replace("REASON", "refused-writes").replace("REFERENCE", "T-1");
    let command = command.replace("--watch", "--yes");
    run(lab, &Vec::from_iter(command.split(' ')), 0).await?;

    let status: RolloutStatus = lab.cli_json(&["rollout", "status", "--json"]).await?;
    let rollback = status.id.as_str();
    lab.wait_state(rollback, RolloutState::Paused).await?;
    ensure!(run(lab, &["rollout", "status"], 0).await?.contains("may be unavailable"));
    lab.steer("resume", rollback).await?;
    lab.wait_state(rollback, RolloutState::Succeeded).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_patch_that_refuses_all_writes_is_rolled_back_by_the_printed_commands() {
    let Some(python) = python() else { return };
    suite::in_lab(&options(FROM), async |lab| {
        let notification_file = tell(lab).await?;
        let nodes = || lab.cluster().nodes.iter();
        nodes().try_for_each(|it| lab.inject_fault(it.alias(), Kind::ReadNewerPatch, ""))?;
        add_package(lab, FROM).await?;
        drop(lab.write_rows().await?);
        let mut client = start_writing(lab, &python).await?;

        let flags = [&CANARY[..], &["--soak", "20s"]].concat();
        lab.wait_ready(TO, &flags).await?;
        let id = lab.start_rollout(TO, &flags).await?;
        let is_last_soak = |status: &RolloutStatus| {
            status.state == RolloutState::Running
                && status.hosts.iter().all(|it| it.started_ms.is_some())
                && status.waiting.iter().any(|why| why.code == Code::Soaking)
        };
        lab.wait_status(&id, "to reach its last soak", is_last_soak).await?;

        // The client ends at its first error.
        let rows = client.finish().await?;
        let mut data_nodes = lab.cluster().with_role(Role::DataNode);
        data_nodes.try_for_each(|it| lab.inject_fault(it.alias(), Kind::RefuseInserts, TO))?;
        let alarm = wait_for_notification(&notification_file, "needs you now").await?;
        ensure!(alarm["health"] == "outage" && alarm["urgent"] == true, "{alarm}");

        tokio::try_join!(
            Box::pin(roll_back(lab, &id)),
            Box::pin(verify_first_good_news(lab, &notification_file))
        )?;
        ensure!(does_every_node_accept_writes(lab).await?);
        wait_for_notification(&notification_file, "\"resolved\"").await?;
        client.ensure_rows_stored(rows).await?;
        ensure_healthy(lab, FROM).await
    })
    .await;
}
