//! From a failed host back to a healthy cluster.

use std::fs;

use anyhow::{Context, ensure};
use grayfin_types::rollout::RolloutState;
use integration_tests::suite::{self, CANARY, FROM, NOTICE_LIMIT, TO};
use integration_tests::{Lab, Options, Target};
use standin::config::Role;
use standin::faults::Kind;
use standin::package::Release;

const FIX: &str = "2.00.9.4";

/// Takes the fix away from the hosts, and adds it as an operator would.
async fn add_fix(lab: &Lab) -> anyhow::Result<()> {
    let name = Release::find(FIX).context("the fix is modelled")?.zip_name();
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
        output.code == Some(0) && copies.iter().all(|it| it.exists()),
        "{}",
        suite::combined_output(&output)
    );
    Ok(())
}

/// The first host halts, gets the fix meanwhile, and loses all its processes after the abort.
async fn fail_first_host(lab: &Lab) -> anyhow::Result<u8> {
    let data_nodes = || lab.cluster().with_role(Role::DataNode);
    data_nodes()
        .try_for_each(|node| lab.inject_fault(node.alias(), Kind::RefuseStartVersion, TO))?;
    lab.wait_ready(TO, &CANARY).await?;
    let id = lab.start_rollout(TO, &CANARY).await?;
    let host = lab.host_number(&lab.wait_halted(&id, &["GF0505"]).await?.hosts[0].host)?;
    add_fix(lab).await?;
    data_nodes().try_for_each(|node| lab.clear_fault(node.alias(), Kind::RefuseStartVersion))?;
    lab.steer("abort", &id).await?;
    lab.wait_state(&id, RolloutState::Aborted).await?;
    lab.wait_healthy().await?;
    for node in lab.cluster().nodes.iter().filter(|node| node.host == host) {
        lab.kill(&Target::Node(node.alias().to_owned())).await?;
    }
    lab.restart_agent(host).await?;
    lab.wait_hosts_connected().await?;
    Ok(host)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_fix_starts_the_down_nodes_of_a_failed_host_as_they_were() {
    let policy_cfg = ["start_attempts=1", "start_timeout_ms=30000", "backups_kept=1"]
        .map(str::to_owned)
        .to_vec();
    let options = Options { version: FROM.to_owned(), policy_cfg, ..Options::default() };
    suite::in_lab(&options, async |lab| {
        let host = fail_first_host(lab).await?;
        let node = lab
            .cluster()
            .with_role(Role::DataNode)
            .find(|it| it.host == host)
            .context("its data node")?;
        let chunks = lab.home(node)?.join("storage/CHUNKS");
        let unmounted = chunks.with_file_name("unmounted");
        tokio::fs::rename(&chunks, &unmounted).await?;
        let consents = ["--override", "nodes-up=a test", "--accept-compat-risk", "a test"];
        let options = [&CANARY[..], &consents].concat();
        lab.wait_ready(FIX, &options).await?;
        let observer = lab.observer()?;
        let id = lab.start_rollout(FIX, &options).await?;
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
