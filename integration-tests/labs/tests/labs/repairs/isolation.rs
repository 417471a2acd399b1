//! A release refuses writes on the first host, and no fix exists yet. By the printed commands alone the
//! node is taken out, stays down, and comes back with the fix.

use std::collections::BTreeSet;

use anyhow::{Context, ensure};
use grayfin_types::Code;
use lab_harness::{
    Lab, Options,
    lab::long_running_site::{TO as OLD, append},
    suite::{self, CANARY},
};
use standin::{config::Role, faults::Kind, package::Release};

use crate::{
    clients::official_client::{Client, python},
    preflight::variants::put_package,
    repairs::{
        goals::{choose, ensure_healthy},
        repair::run,
    },
    rollouts::units,
};

const BAD: &str = "3.00.5";
const FIX: &str = "3.00.5.1";

/// Rounds of the service manager, 0.5 s each: more than it and the controllers take to restart a node.
const RESTART_ROUNDS: usize = 30;

/// Upgrades until the first host has failed, and returns that host.
async fn fail_first_host(lab: &Lab) -> anyhow::Result<u8> {
    let fix = Release::find(FIX).context("the fix is modelled")?.zip_name();
    for host in &lab.topology().hosts {
        std::fs::remove_file(lab.paths().packages(&host.name).join(&fix))?;
    }
    for node in &lab.cluster().nodes {
        lab.inject_fault(node.alias(), Kind::RefuseInserts, BAD)?;
    }
    let options = [&CANARY[..], &["--accept-compat-risk", "tested"]].concat();
    let host = lab.host_order_for(BAD, &options).await?[0];
    let id = lab.start_rollout(BAD, &options).await?;
    lab.wait_halted(&id, &[Code::WritesRefused.as_str()]).await?;
    Ok(host)
}

fn down_nodes(lab: &Lab) -> BTreeSet<String> {
    lab.node_processes()
        .into_iter()
        .filter(|(_, it)| it.is_empty())
        .map(|(alias, _)| alias)
        .collect()
}

/// Takes the way that the menu names first, and checks that just these nodes are down after `settle`.
async fn isolate(
    lab: &Lab,
    host: u8,
    roles: &[Role],
    settle: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    run(lab, &["explain", "--lang", "zh"], 0).await?;
    let screen = run(lab, &["explain"], 0).await?;
    let (above, _) = screen.split_once("1. continue").context("no menu")?;
    ensure!(above.contains("one copy fewer") && screen.contains("It cannot wait"));

    let mut running = lab.node_processes();
    choose(lab, "isolate", &["down until a repair"]).await?;
    settle.await?;

    let isolated = roles.iter().map(|role| lab.alias(host, *role));
    let isolated = isolated.collect::<anyhow::Result<BTreeSet<String>>>()?;
    ensure!(down_nodes(lab) == isolated, "{:?} are down", down_nodes(lab));
    running.retain(|alias, _| !isolated.contains(alias));
    let now = lab.node_processes();
    ensure!(running.iter().all(|(alias, processes)| now.get(alias) == Some(processes)));

    for command in [&["rollout", "list"][..], &["hosts"], &["rollout", "status", "--lang", "zh"]] {
        suite::print_line(&lab.cli(command).await?.out);
    }
    ensure!(run(lab, &["explain"], 0).await?.contains("It can wait"));
    Ok(())
}

async fn finish_with_fix(lab: &Lab) -> anyhow::Result<()> {
    put_package(lab, FIX).await?;
    lab_harness::wait::until_true("the fix to be recommended", suite::NOTICE_LIMIT, async || {
        let screen = run(lab, &["explain"], 0).await.unwrap_or_default();
        screen.contains("another version (recommended)") && screen.contains(FIX)
    })
    .await?;
    choose(lab, "3", &[]).await?;
    choose(lab, "1", &["Nothing is left to do"]).await?;
    ensure_healthy(lab, FIX).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_official_client_writes_through_another_node_and_a_fix_finishes_the_upgrade() {
    let Some(python) = python() else { return };
    suite::in_lab(&Options { version: OLD.to_owned(), ..Options::default() }, async |lab| {
        let mut client = Client::start(lab, &python)?;
        client.create_for_today().await?;
        let host = fail_first_host(lab).await?;
        client.write_until_refused(host).await?;
        let writes_again = async {
            ensure!(client.rows(20).await?.host != host);
            Ok(())
        };
        isolate(lab, host, &[Role::DataNode], writes_again).await?;

        finish_with_fix(lab).await?;
        client.rows(5).await?;
        let rows = client.finish().await?;
        client.ensure_rows_stored(rows).await.map(drop)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn neither_the_controllers_nor_systemd_start_an_isolated_node() {
    let controller_cfg = vec!["datanodeRestartInterval=5".to_owned()];
    let options = Options { version: OLD.to_owned(), controller_cfg, ..units::options() };
    suite::in_lab(&options, async |lab| {
        units::install(lab).await?;
        let unit_file =
            |host| Ok::<_, anyhow::Error>(units::home(lab, host)?.join("units/db-agent.service"));
        for host in &lab.topology().hosts {
            append(&unit_file(host.number)?, "KillMode=process\n")?;
        }
        let host = fail_first_host(lab).await?;
        let rounds = units::rounds(lab, host, RESTART_ROUNDS);
        isolate(lab, host, &[Role::DataNode, Role::DdbAgent], rounds).await?;

        finish_with_fix(lab).await?;
        let unit = std::fs::read_to_string(unit_file(host)?)?;
        ensure!(
            unit.contains("UnitFileState=enabled") && unit.contains("LoadState=loaded"),
            "{unit}"
        );
        Ok(())
    })
    .await;
}
