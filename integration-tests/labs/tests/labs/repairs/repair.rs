//! From a failed host back to a healthy cluster.

use std::{fs, time::Duration};

use anyhow::{Context, ensure};
use grayfin_types::rollout::RolloutState;
use lab_harness::suite::{self, CANARY, FROM, NOTICE_LIMIT, TO};
use lab_harness::{Lab, Options, Target, wait};
use serde_json::Value;
use standin::config::Role;
use standin::faults::Kind;
use standin::package::Release;

use crate::{
    clients::official_client::{Client, python},
    rollouts::units,
};

pub(crate) const FIX: &str = "2.00.9.4";

/// Starts that are given up soon.
pub(crate) fn options() -> Options {
    let policy_cfg = ["start_attempts=1", "start_timeout_ms=30000", "backups_kept=1"]
        .map(str::to_owned)
        .to_vec();
    Options { version: FROM.to_owned(), policy_cfg, ..Options::default() }
}

/// Prints what a command says, and returns it on one line.
pub(crate) async fn run(lab: &Lab, arguments: &[&str], code: i32) -> anyhow::Result<String> {
    let output = lab.cli(arguments).await?;
    let text = suite::combined_output(&output);
    suite::print_line(&format!("$ grayfin {}\n{text}", arguments.join(" ")));
    ensure!(output.code == Some(code), "{:?}: {text}", output.code);
    Ok(text.split_whitespace().collect::<Vec<_>>().join(" "))
}

pub(crate) async fn leave_down(lab: &Lab, id: &str, code: i32) -> anyhow::Result<String> {
    // All hosts of a lab share one disk, which may be mostly full.
    run(
        lab,
        &[
            "rollout",
            "abort",
            id,
            "--leave-down",
            "--accept-disk-risk",
            "--reason",
            "it does not start",
        ],
        code,
    )
    .await
}

/// The stand-in has no later patch of the bad version.
fn fix_options() -> Vec<&'static str> {
    [&CANARY[..], &["--accept-compat-risk", "a test"]].concat()
}

async fn start_fix(lab: &Lab) -> anyhow::Result<String> {
    lab.wait_ready(FIX, &fix_options()).await?;
    lab.start_rollout(FIX, &fix_options()).await
}

async fn ensure_repaired(lab: &Lab, id: &str) -> anyhow::Result<()> {
    lab.wait_state(id, RolloutState::Succeeded).await?;
    lab.wait_healthy().await?;
    for host in &lab.topology().hosts {
        lab.wait_host_version(host.number, FIX).await?;
    }
    ensure!(!run(lab, &["hosts"], 0).await?.contains("GF0"));
    Ok(())
}

pub(crate) async fn roll_out_fix(lab: &Lab) -> anyhow::Result<()> {
    let observer = lab.observer()?;
    ensure_repaired(lab, &start_fix(lab).await?).await?;
    let overlaps = observer.stop().overlaps();
    ensure!(overlaps.is_empty(), "two hosts at once: {overlaps:?}");
    Ok(())
}

/// Returns the halted rollout, and its host.
pub(crate) async fn fail_to_start(lab: &Lab, role: Role) -> anyhow::Result<(String, u8)> {
    lab.cluster()
        .with_role(role)
        .try_for_each(|node| lab.inject_fault(node.alias(), Kind::RefuseStartVersion, TO))?;
    lab.wait_ready(TO, &CANARY).await?;
    let id = lab.start_rollout(TO, &CANARY).await?;
    let host = lab.host_number(&lab.wait_halted(&id, &["GF0505"]).await?.hosts[0].host)?;
    Ok((id, host))
}

/// Takes a package away from the hosts, and adds it as an operator would.
pub(crate) async fn add_package(lab: &Lab, version: &str) -> anyhow::Result<()> {
    let name = Release::find(version).context("the version is modelled")?.zip_name();
    let download = lab.paths().root().join(&name);
    let copies: Vec<_> = lab
        .topology()
        .hosts
        .iter()
        .map(|host| lab.paths().packages(&host.name).join(&name))
        .collect();
    tokio::fs::copy(&copies[0], &download).await?;
    copies.iter().try_for_each(fs::remove_file)?;
    let path = download.display().to_string();
    let output = tokio::time::timeout(NOTICE_LIMIT, lab.cli(&["package", "add", &path])).await??;
    ensure!(
        output.code == Some(0) && (version == FROM || copies.iter().all(|it| it.exists())),
        "{}",
        suite::combined_output(&output)
    );
    Ok(())
}

/// The first host halts, gets the fix meanwhile, and loses all its processes after the abort.
async fn fail_first_host(lab: &Lab) -> anyhow::Result<u8> {
    let (id, host) = fail_to_start(lab, Role::DataNode).await?;
    add_package(lab, FIX).await?;
    leave_down(lab, &id, 0).await?;
    for node in
        lab.cluster().nodes.iter().filter(|node| node.host == host && node.role != Role::DataNode)
    {
        lab.kill(&Target::Node(node.alias().to_owned())).await?;
    }
    lab.restart_agent(host).await?;
    lab.wait_hosts_connected().await?;
    Ok(host)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_fix_starts_the_down_nodes_of_a_failed_host_as_they_were() {
    suite::in_lab(&options(), async |lab| {
        let host = fail_first_host(lab).await?;
        let node = lab
            .cluster()
            .with_role(Role::DataNode)
            .find(|it| it.host == host)
            .context("its data node")?;
        let chunks = lab.home(node)?.join("storage/CHUNKS");
        let unmounted = chunks.with_file_name("unmounted");
        tokio::fs::rename(&chunks, &unmounted).await?;
        let observer = lab.observer()?;
        let id = start_fix(lab).await?;
        lab.wait_halted(&id, &["GF0507", "Is its volume mounted?"]).await?;
        for language in ["en", "zh"] {
            suite::print_line(&lab.cli(&["explain", &id, "--lang", language]).await?.out);
        }
        tokio::fs::rename(&unmounted, &chunks).await?;
        lab.steer("retry", &id).await?;
        lab.wait_succeeded(&id, FIX, observer).await?;

        let controller = Target::Node(lab.alias(host, Role::Controller)?);
        let pid = lab.processes_of(&controller).await?.first().context("its process")?.pid;
        let environment = tokio::fs::read_to_string(format!("/proc/{pid}/environ")).await?;
        ensure!(environment.contains("LANG=C.UTF-8"), "{environment}");
        ensure_good_backup_outlasts_restart(lab, host).await
    })
    .await;
}

fn backup_names(lab: &Lab, host: &str) -> anyhow::Result<Vec<String>> {
    let entries = fs::read_dir(lab.paths().backups(host, lab.cluster()))?.flatten();
    let mut names: Vec<String> = entries.map(|it| it.file_name().display().to_string()).collect();
    names.retain(|name| name.starts_with(&lab.cluster().name));
    names.sort();
    Ok(names)
}

async fn ensure_good_backup_outlasts_restart(lab: &Lab, host: u8) -> anyhow::Result<()> {
    let name = &lab.host(host)?.name;
    let before = backup_names(lab, name)?;
    let [good, failed] = &before[..] else { anyhow::bail!("{before:?}") };
    let id = lab.start_restart(&["--host", name]).await?;
    lab.wait_state(&id, RolloutState::Succeeded).await?;
    let output = lab.cli(&["rollout", "watch", &id, "--from", "1", "--json"]).await?;
    let is_named = output.out.contains(&format!("removed the old backup `{failed}`"));
    ensure!(output.code == Some(0) && is_named, "{}", suite::combined_output(&output));
    let after = backup_names(lab, name)?;
    ensure!(after.contains(good) && !after.contains(failed), "{after:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_data_node_that_never_starts_gets_the_fix_while_the_official_client_writes() {
    let Some(python) = python() else { return };
    suite::in_lab(&options(), async |lab| {
        let mut client = Client::start(lab, &python)?;
        client.create_for_today().await?;
        client.write_every("0.1").await?;
        client.rows(5).await?;
        let (id, _) = fail_to_start(lab, Role::DataNode).await?;
        run(lab, &["rollout", "abort", &id], 0).await?;
        lab.wait_halted(&id, &["GF0505"]).await?;
        ensure!(run(lab, &["explain", &id], 0).await?.contains("--leave-down --reason REASON"));
        run(lab, &["rollout", "abort", &id, "--leave-down"], 2).await?;
        ensure!(leave_down(lab, &id, 0).await?.contains("recovery and automatic restarts resume"));
        for language in ["en", "zh"] {
            ensure!(run(lab, &["explain", &id, "--lang", language], 0).await?.contains("GF0610"));
            run(lab, &["rollout", "status", &id, "--lang", language], 0).await?;
        }
        add_package(lab, FIX).await?;
        roll_out_fix(lab).await?;
        client.rows(5).await?;
        let rows = client.finish().await?;
        client.ensure_rows_stored(rows).await.map(drop)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_crash_loop_under_a_service_manager_gets_the_fix() {
    let options = Options {
        controller_cfg: vec!["datanodeRestartInterval=2".to_owned()],
        ..units::options()
    };
    suite::in_lab(&options, async |lab| {
        units::install(lab).await?;
        let host = lab.host_order().await?[0];
        let options =
            [&CANARY[..], &["--pause-after", "first", "--first", &lab.host(host)?.name]].concat();
        lab.wait_ready(TO, &options).await?;
        let id = lab.start_rollout(TO, &options).await?;
        lab.wait_state(&id, RolloutState::Paused).await?;
        for role in [Role::Controller, Role::DataNode] {
            let node = lab.alias(host, role)?;
            lab.inject_fault(&node, Kind::StartThenDie, &format!("1500 {TO}"))?;
            lab.kill(&Target::Node(node)).await?;
        }
        lab.wait_halted(&id, &["GF0423"]).await?;
        wait::until_true("a crash loop", NOTICE_LIMIT, || async {
            units::started(lab, host).is_ok_and(|count| count > 2)
        })
        .await?;
        lab.steer("abort", &id).await?;
        lab.wait_state(&id, RolloutState::Aborted).await?;
        // Whatever the moment of the loop.
        for _ in 0..10 {
            run(lab, &[&["preflight", "--to", FIX][..], &fix_options()].concat(), 0).await?;
        }
        roll_out_fix(lab).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_hung_node_is_named_with_the_command_that_ends_it() {
    let options = Options { version: FROM.to_owned(), ..Options::default() };
    suite::in_lab(&options, async |lab| {
        let options = [&CANARY[..], &["--pause-after", "first"]].concat();
        lab.wait_ready(TO, &options).await?;
        let id = lab.start_rollout(TO, &options).await?;
        let host =
            lab.host_number(&lab.wait_state(&id, RolloutState::Paused).await?.hosts[0].host)?;
        let node = lab.alias(host, Role::DataNode)?;
        lab.inject_fault(&node, Kind::Hang, "")?;
        lab.wait_status(&id, "to name the node", |it| suite::summary(it).contains(&node)).await?;
        lab.steer("abort", &id).await?;
        lab.wait_state(&id, RolloutState::Aborted).await?;
        ensure!(
            run(lab, &[&["plan", "--to", FIX][..], &fix_options()].concat(), 0)
                .await?
                .contains("kill -9")
        );
        let id = start_fix(lab).await?;
        lab.wait_status(&id, "to name the process", |it| suite::summary(it).contains("kill -9"))
            .await?;
        run(lab, &["explain", &id], 0).await?;
        lab.kill(&Target::Node(node.clone())).await?;
        lab.clear_fault(&node, Kind::Hang)?;
        ensure_repaired(lab, &id).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn after_a_fix_that_fails_too_a_restart_accepts_the_repair_by_hand() {
    suite::in_lab(&options(), async |lab| {
        let (id, host) = fail_to_start(lab, Role::DataNode).await?;
        leave_down(lab, &id, 0).await?;
        lab.inject_fault(&lab.alias(host, Role::Controller)?, Kind::RefuseStartVersion, FIX)?;
        let id = start_fix(lab).await?;
        lab.wait_halted(&id, &["GF0505"]).await?;
        ensure!(leave_down(lab, &id, 1).await?.contains("its executable is still held"));
        lab.steer("abort", &id).await?;
        lab.wait_state(&id, RolloutState::Aborted).await?;
        run(lab, &["rollout", "watch", &id, "--from", "1"], 1).await?;

        let other = host % 3 + 1;
        let (name, other_name) = (&lab.host(host)?.name, &lab.host(other)?.name);
        ensure!(
            run(lab, &["rollout", "restart", "--host", other_name, "--yes"], 1)
                .await?
                .contains("GF0610")
        );
        lab.clear_fault(&lab.alias(host, Role::DataNode)?, Kind::RefuseStartVersion)?;
        run(lab, &["plan", "--restart", "--host", name, "--host", other_name], 0).await?;
        let id = lab
            .start_restart(&[&CANARY[..], &["--host", name, "--host", other_name]].concat())
            .await?;
        lab.wait_state(&id, RolloutState::Succeeded).await?;
        run(lab, &["rollout", "watch", &id, "--from", "1"], 0).await?;
        lab.wait_healthy().await?;
        lab.wait_host_version(host, TO).await?;
        lab.wait_host_version(other, FROM).await?;
        let hosts = run(lab, &["hosts"], 0).await?;
        ensure!(!hosts.contains("GF0610") && !hosts.contains("GF0437"));
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_repair_repeated_after_its_retry_watches_the_rollout_to_its_end() {
    suite::in_lab(&options(), async |lab| {
        let (id, host) = fail_to_start(lab, Role::DataNode).await?;
        let refusal = run(lab, &["rollout", "rollback-host", &id], 1).await?;
        ensure!(refusal.contains("`grayfin rollout repair trade`"));
        lab.cluster()
            .with_role(Role::DataNode)
            .try_for_each(|node| lab.clear_fault(node.alias(), Kind::RefuseStartVersion))?;
        let command = ["rollout", "repair", "--way", "retry", "--reason", "mended", "--yes"];
        tokio::select! {
            output = run(lab, &command, 0) => anyhow::bail!("it was not interrupted: {output:?}"),
            status = lab.wait_state(&id, RolloutState::Running) => status?,
        };
        let output = run(lab, &command, 0).await?;
        ensure!(output.contains("is under way") && output.contains("Nothing is left to do"));
        ensure!(lab.rollout_ids().await? == [id], "another rollout was started");
        lab.wait_host_version(host, TO).await?;
        lab.wait_healthy().await.map(drop)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn without_its_host_agent_a_left_down_host_is_neither_removed_nor_cleared() {
    suite::in_lab(&options(), async |lab| {
        let (id, host) = fail_to_start(lab, Role::DataNode).await?;
        leave_down(lab, &id, 0).await?;
        lab.kill(&Target::Agent(host)).await?;
        let removal = ["host", "remove", &lab.host(host)?.name, "--reason", "retired"];
        ensure!(run(lab, &removal, 1).await?.contains("`grayfin rollout repair trade`"));

        lab.cluster()
            .with_role(Role::DataNode)
            .try_for_each(|node| lab.clear_fault(node.alias(), Kind::RefuseStartVersion))?;
        lab.restart(&Target::Node(lab.alias(host, Role::DataNode)?)).await?;
        lab.wait_healthy().await?;
        let command = ["rollout", "repair", "--way", "acknowledge", "--reason", "mended", "--yes"];
        ensure!(run(lab, &command, 1).await?.contains("not possible yet"));

        // The host agent is back, and hangs before it confirms.
        lab.restart_agent_with_stops(host, &["ledger.ordered.acknowledge.before".to_owned()])
            .await?;
        lab.wait_hosts_connected().await?;
        ensure!(
            run(lab, &command, 3).await?.contains("stays failed until its host agent confirms")
        );
        lab.resume_agent(host).await?;
        lab.wait_hosts_connected().await?;
        ensure!(run(lab, &command, 0).await?.contains("No host of trade needs a repair"));
        roll_out_fix(lab).await
    })
    .await;
}

/// `texts` are in the language's list of ways, in its risks, and in what is left to do.
async fn repair_last_host_at_terminal(language: &str, reason: &str, texts: [&str; 3]) {
    let Some(python) = python() else { return };
    suite::in_lab(&options(), async |lab| {
        let mut client = Client::start(lab, &python)?;
        client.create_for_today().await?;
        client.write_every("0.1").await?;
        client.rows(5).await?;
        lab.wait_ready(TO, &CANARY).await?;
        let last = *lab.host_order().await?.last().context("a host")?;
        lab.inject_fault(&lab.alias(last, Role::DataNode)?, Kind::RefuseStartVersion, TO)?;
        lab.cluster()
            .nodes
            .iter()
            .try_for_each(|it| lab.inject_fault(it.alias(), Kind::ReadNewerPatch, ""))?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        lab.wait_halted(&id, &["GF0505"]).await?;

        let screen = lab
            .cli_at_terminal(&["rollout", "status", "--lang", language], "", NOTICE_LIMIT)
            .await?
            .out;
        suite::print_line(&screen);
        let table = lab.topology().hosts.len() + 1;
        ensure!(screen.lines().count() - table <= 24);
        ensure!(
            screen.contains("grayfin rollout repair")
                && screen.matches("grayfin rollout").count() == 1
        );
        ensure!(
            run(lab, &["rollout", "repair", "--way", "rollback", "--yes"], 2)
                .await?
                .contains("--confirm trade")
        );

        let answers = format!("2\n{reason}\ntrade\n");
        let output = lab
            .cli_at_terminal(
                &["rollout", "repair", "--lang", language],
                &answers,
                Duration::from_mins(5),
            )
            .await?;
        ensure!(
            output.code == Some(0) && texts.iter().all(|it| output.out.contains(it)),
            "{}",
            output.out
        );
        lab.wait_healthy().await?;
        for host in &lab.topology().hosts {
            lab.wait_host_version(host.number, if host.number == last { FROM } else { TO }).await?;
        }
        ensure_reports_agree(lab, &id, reason).await?;
        client.rows(5).await?;
        let rows = client.finish().await?;
        client.ensure_rows_stored(rows).await.map(drop)
    })
    .await;
}

/// The reports of the failure and of its repair name each other, and have the same outage.
async fn ensure_reports_agree(lab: &Lab, failed: &str, reason: &str) -> anyhow::Result<()> {
    let failure = lab.report_summary(failed).await?;
    let repair_id = failure["repaired_by"][0].as_str().context("its repair")?;
    let repair = lab.report_summary(repair_id).await?;
    let last = |summary: &Value| {
        summary["hosts"].as_array().and_then(|it| it.last().cloned()).unwrap_or_default()
    };
    ensure!(repair["repairs"][0] == failed && repair["waivers"][0]["reason"] == reason, "{repair}");
    ensure!(
        last(&failure)["down"] == false
            && last(&failure)["downtime_ms"] == last(&repair)["downtime_ms"],
        "{failure} {repair}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn one_command_brings_the_last_host_back_while_the_official_client_writes() {
    repair_last_host_at_terminal(
        "en",
        "no fix yet",
        ["Which way?", "damage could spread", "Not on "],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_repair_command_brings_the_last_host_back_in_chinese() {
    repair_last_host_at_terminal("zh", "暂无修复版本", ["选择哪个方案", "损坏可能从", "尚未运行"])
        .await;
}
