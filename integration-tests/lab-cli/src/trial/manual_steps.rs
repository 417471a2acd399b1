//! What an administrator does on a host without Grayfin, by the vendor's tutorial.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use grayfin_types::DdbVersion;
use grayfin_types::text::{shell_quote, truncate_foreign};
use lab_harness::{Lab, demo::site, topology::Node, vendor, wait};
use rustix::process::Signal;
use standin::config::Role;

use super::assumptions::{NODE_LIMIT, becomes_true, describe_exit, process};
use super::{Trial, probes};

const SCRIPT_LIMIT: Duration = Duration::from_mins(10);

/// A start script returns before its node has a process.
const SPAWN_LIMIT: Duration = Duration::from_secs(10);

/// A host's nodes, in the order of their start.
fn nodes(lab: &Lab, host: u8) -> impl Iterator<Item = &Node> {
    let roles = [Role::Controller, Role::DdbAgent, Role::DataNode];
    roles.into_iter().filter_map(move |role| lab.cluster().on_host(host, role))
}

/// Runs a command in `clusterDemo` as the database's account, and returns its output.
async fn shell(lab: &Lab, host: u8, command: &str) -> anyhow::Result<String> {
    let host = lab.host(host)?;
    let work = lab.paths().work(&host.name, lab.cluster());
    let result = lab.run_as_database(host, work, &["sh", "-c", command], SCRIPT_LIMIT).await?;
    ensure!(
        result.is_success(),
        "`{command}`, {}: {}",
        describe_exit(&result),
        last_line(&result.output)
    );
    Ok(result.output)
}

fn last_line(output: &str) -> String {
    truncate_foreign(output.trim_end().lines().last().unwrap_or_default()).into_owned()
}

/// Ends a host's nodes with the package's script. What that leaves gets SIGTERM, then SIGKILL, and is recorded.
pub(super) async fn stop(lab: &Lab, trial: &mut Trial, host: u8) -> anyhow::Result<()> {
    let running =
        || nodes(lab, host).filter_map(|node| Some((node.alias(), process(lab, node).ok()?)));
    let have_ended = async || running().next().is_none();
    // Its exit code says nothing about the nodes.
    shell(lab, host, "bash stopAllNode.sh").await.ok();
    for (signal, name) in [(Signal::TERM, "SIGTERM"), (Signal::KILL, "SIGKILL")] {
        becomes_true(NODE_LIMIT, have_ended).await;
        for (alias, process) in running() {
            trial.record_error::<()>(
                "stop a host with `stopAllNode.sh`",
                Err(anyhow!("`{alias}` still runs, and gets {name}")),
            );
            process.signal(signal);
        }
    }
    wait::until_true("the nodes to end", NODE_LIMIT, have_ended).await
}

/// Copies the metadata into the account's home directory.
pub(super) async fn back_up_metadata(lab: &Lab, host: u8) -> anyhow::Result<()> {
    let command = r#"find . \( -name 'DFSM*' -o -name dfsMeta -o -name CHUNK_METADATA -o -name sysmgmt \) -prune -exec cp -a --parents -t "$HOME" {} +"#;
    shell(lab, host, command).await.map(drop)
}

/// Runs `upgrade.sh` with the answers for an offline upgrade.
pub(super) fn upgrade_command(package: &Path) -> anyhow::Result<String> {
    let version = shell_quote(&vendor::version(package)?.to_string());
    Ok(format!("printf '%s\\n' y 2 {version} | bash upgrade.sh"))
}

pub(super) async fn run_upgrade_script(lab: &Lab, host: u8, package: &Path) -> anyhow::Result<()> {
    let copy = lab.paths().work(&lab.host(host)?.name, lab.cluster()).join(vendor::name(package));
    // No link: only root may be able to read the original.
    fs::copy(package, &copy).with_context(|| format!("copy to `{}`", copy.display()))?;
    fs::set_permissions(&copy, fs::Permissions::from_mode(0o644))?;
    // The lab's own `unzip` is only for machines that have none.
    let command = format!("PATH=/usr/bin:/bin:$PATH; {}", upgrade_command(package)?);
    let output = shell(lab, host, &command).await?;
    // It exits with 0 after most failures.
    ensure!(output.contains("UpgradeSuccess"), "it ends with: {}", last_line(&output));
    shell(lab, host, "chmod +x ../dolphindb").await.map(drop)
}

/// Replaces everything in `server` but the configuration, the licence and `clusterDemo`.
pub(super) async fn copy_software(lab: &Lab, host: u8, package: &Path) -> anyhow::Result<()> {
    let unpacked = tempfile::tempdir_in(lab.paths().root())?;
    lab.options().vendor.install(package, unpacked.path())?;
    let host = &lab.host(host)?.name;
    let server = lab.paths().server(host, lab.cluster()).display().to_string();
    let script = r#"rm -rf clusterDemo dolphindb.cfg dolphindb.lic && chown -R --reference="$1" . && cp -a --remove-destination ./* "$1""#;
    let argv = ["sh", "-c", script, "sh", &server];
    let result = lab.run_on(host, unpacked.path().join("server"), &argv, SCRIPT_LIMIT).await?;
    ensure!(result.is_success(), "copy the software to `{host}`: {}", last_line(&result.output));
    Ok(())
}

/// Starts those of a host's nodes that do not run, and waits until each answers.
pub(super) async fn start(lab: &Lab, host: u8) -> anyhow::Result<()> {
    for node in nodes(lab, host).filter(|node| process(lab, node).is_err()) {
        let log_start = probes::node_log(lab, node);
        if let Err(error) = Box::pin(start_node(lab, node)).await {
            let log = probes::node_log(lab, node);
            let is_new_error = |line: &&str| {
                grayfin_agent::host::logs::is_error(line) && !log_start.contains(line)
            };
            let logged = log
                .lines()
                .rfind(is_new_error)
                .map(|line| format!("; it logs: {}", last_line(line)));
            anyhow::bail!("{error:#}{}", logged.unwrap_or_default());
        }
    }
    Ok(())
}

async fn start_node(lab: &Lab, node: &Node) -> anyhow::Result<()> {
    lab.start_node(node).await?;
    becomes_true(SPAWN_LIMIT, async || process(lab, node).is_ok()).await;
    let client = lab.ddb(node.alias())?;
    let is_ready = async || match node.role {
        Role::Controller => lab.version_of(node).await.is_ok(),
        // It may answer no guest. The start of its data node shows that it works.
        Role::DdbAgent => true,
        Role::DataNode | Role::ComputeNode => {
            client.eval("isDataNodeInitialized()").await.is_ok_and(|it| it.as_bool() == Some(true))
        }
    };
    let what = format!("`{}` to be ready", node.alias());
    wait::until_true(&what, NODE_LIMIT, || async {
        process(lab, node).is_err() || is_ready().await
    })
    .await?;
    process(lab, node).map(drop)
}

/// Asks a host's controller and data node directly.
pub(super) async fn verify_version(
    lab: &Lab,
    host: u8,
    expected: &DdbVersion,
) -> anyhow::Result<()> {
    for node in nodes(lab, host).filter(|node| node.role != Role::DdbAgent) {
        let reply = lab.ddb(node.alias())?.as_guest().text("version()").await?;
        let is_expected =
            DdbVersion::from_server_reply(&reply).is_ok_and(|it| it.has_same_numbers(expected));
        ensure!(is_expected, "`{}` answers {reply}, not {expected}", node.alias());
    }
    Ok(())
}

/// Counts the rows of the trial's databases through a host. After a start, its chunks take a while to be reported.
pub(super) async fn verify_rows(lab: &Lab, host: u8, suffix: &str) -> anyhow::Result<()> {
    let alias = lab.alias(host, Role::DataNode)?;
    wait::until("all rows", NODE_LIMIT, || async {
        site::verify_databases(lab, &alias, suffix).await.map_err(|error| format!("{error:#}"))
    })
    .await
}
