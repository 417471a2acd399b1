//! The baseline: the tutorial's manual steps as a script without pauses. It measures what the database itself takes.
//!
//! All nodes of a host are stopped concurrently, as the vendor's script does; the metadata are copied with `cp -r`; the
//! vendor's `upgrade.sh` runs, or nothing does; the nodes are started, the controller first. There is no guard, no
//! verification of the copy or of the software, no lock and no fsync. The poll interval is one millisecond, so that
//! polling adds almost nothing to the result.

use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::Context;
use grayfin_types::text::millis;
use rustix::process::Signal;
use standin::{config::Role, package::Release};

use super::downtime::BALLAST;
use lab_harness::Lab;
use lab_harness::ddb::Ddb;
use lab_harness::processes::ProcessId;
use lab_harness::topology::Node;

/// Between two looks.
const LOOK: Duration = Duration::from_millis(1);
/// For anything that is waited for here.
const LIMIT: Duration = Duration::from_secs(120);

/// The durations for one host, in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct HostTimings {
    /// From the signals until the last process is gone.
    pub(super) stop_ms: u64,
    /// For the copy of the metadata.
    pub(super) copy_ms: u64,
    /// For `upgrade.sh`.
    pub(super) upgrade_ms: u64,
    /// From the first start until every node answers and is ready.
    pub(super) start_ms: u64,
    /// From there until the cluster is whole: all on line, one leader, every chunk complete.
    pub(super) whole_ms: u64,
}

/// Restarts the nodes of every host of the first cluster, the leader's host last. With a version, `upgrade.sh`
/// installs its package in between. That may be the one that runs: it unpacks and copies everything all the same.
pub(super) async fn restart_all(
    lab: &Lab,
    version: Option<&str>,
) -> anyhow::Result<Vec<HostTimings>> {
    let leader = lab.leader(lab.cluster()).await?.host;
    let mut hosts: Vec<u8> = lab.topology().hosts.iter().map(|host| host.number).collect();
    hosts.sort_by_key(|number| (*number == leader, *number));
    let mut taken = Vec::new();
    for host in hosts {
        let one = restart(lab, host, version).await;
        taken.push(one.with_context(|| format!("restart host {host}"))?);
    }
    Ok(taken)
}

async fn restart(lab: &Lab, host: u8, version: Option<&str>) -> anyhow::Result<HostTimings> {
    let cluster = lab.cluster();
    let on = |role: Role| -> Vec<&Node> {
        cluster.with_role(role).filter(|node| node.host == host).collect()
    };
    let mut working = on(Role::DataNode);
    working.extend(on(Role::ComputeNode));
    let mut controlling = on(Role::Controller);
    controlling.extend(on(Role::DdbAgent));
    let mut running = processes(lab, &controlling)?;
    running.extend(processes(lab, &working)?);
    if let Some(version) = version {
        upload(lab, host, version)?;
    }
    super::large_packages::flush_to_disk(lab)?;
    let begun = Instant::now();
    running.iter().for_each(|process| process.signal(Signal::TERM));
    wait_exited(&running).await?;
    let stop_ms = millis(begun.elapsed());
    let folders = metadata_dirs(lab, &controlling, &working)?;
    let copy = lab.paths().machine(&lab.host(host)?.name).join("copied-by-hand");
    let to = copy.clone();
    let copy_ms = tokio::task::spawn_blocking(move || copy_all(&folders, &to)).await??;

    let begun = Instant::now();
    if let Some(version) = version {
        upgrade(lab, host, version).await?;
    }
    let upgrade_ms = millis(begun.elapsed());

    let begun = Instant::now();
    for node in &controlling {
        lab.start_node(node).await?;
        poll_until("a node to answer", LOOK, || is_responding(node)).await?;
    }
    poll_until("the leader to take the order", LOOK, || async {
        call_on_leader(lab, "startDataNode", &working).await.is_ok()
    })
    .await?;
    for node in &working {
        poll_until("a node to be ready", LOOK, || is_ready(node)).await?;
    }
    let start_ms = millis(begun.elapsed());

    let begun = Instant::now();
    lab.wait_cluster_healthy(cluster).await?;
    let whole_ms = millis(begun.elapsed());
    std::fs::remove_dir_all(&copy).with_context(|| format!("remove `{}`", copy.display()))?;
    Ok(HostTimings { stop_ms, copy_ms, upgrade_ms, start_ms, whole_ms })
}

/// Puts the package beside the script, which removes it.
fn upload(lab: &Lab, host: u8, version: &str) -> anyhow::Result<()> {
    let (name, file) =
        (&lab.host(host)?.name, Release::find(version).context("no such release")?.zip_name());
    let beside = lab.paths().work(name, lab.cluster()).join(&file);
    std::fs::hard_link(lab.paths().packages(name).join(&file), beside).context("upload the package")
}

async fn upgrade(lab: &Lab, host: u8, version: &str) -> anyhow::Result<()> {
    let host = lab.host(host)?;
    let typed =
        format!("printf 'y\\n2\\n{version}\\n' | TERM=xterm bash upgrade.sh | grep UpgradeSuccess");
    let folder = lab.paths().work(&host.name, lab.cluster());
    let done = lab.run_as_database(host, folder, &["bash", "-c", &typed], LIMIT).await?;
    anyhow::ensure!(done.is_success(), "`upgrade.sh` on `{}`: {done:?}", host.name);
    Ok(())
}

/// The directories that the tutorial says to copy, as far as these nodes have them.
fn metadata_dirs(
    lab: &Lab,
    controlling: &[&Node],
    working: &[&Node],
) -> anyhow::Result<Vec<PathBuf>> {
    let mut folders = Vec::new();
    for node in controlling {
        folders.push(lab.home(node)?);
    }
    for node in working {
        let home = lab.home(node)?;
        folders.extend(["storage/CHUNK_METADATA", "sysmgmt", BALLAST].map(|name| home.join(name)));
    }
    folders.retain(|folder| folder.is_dir());
    Ok(folders)
}

/// Copies them with `cp -r`, each to a directory of its own; returns the time of the copies alone.
fn copy_all(folders: &[PathBuf], to: &std::path::Path) -> anyhow::Result<u64> {
    std::fs::create_dir_all(to).with_context(|| format!("make `{}`", to.display()))?;
    let begun = Instant::now();
    for (number, folder) in folders.iter().enumerate() {
        let target = to.join(number.to_string());
        let status = Command::new("cp").arg("-r").arg(folder).arg(target).status()?;
        anyhow::ensure!(status.success(), "copy `{}`: {status}", folder.display());
    }
    Ok(millis(begun.elapsed()))
}

pub(super) fn processes(lab: &Lab, nodes: &[&Node]) -> anyhow::Result<Vec<ProcessId>> {
    let mut found = Vec::new();
    for node in nodes {
        found.extend(lab.node(node.alias())?.processes());
    }
    Ok(found)
}

async fn call_on_leader(lab: &Lab, function: &str, nodes: &[&Node]) -> anyhow::Result<()> {
    let quoted: Vec<String> = nodes.iter().map(|node| format!("\"{}\"", node.alias())).collect();
    let leader = lab.leader(lab.cluster()).await?;
    let script = format!("{function}([{}])", quoted.join(","));
    Ddb::for_address(leader.site.address()).run(&script).await.map(drop)
}

async fn is_responding(node: &Node) -> bool {
    // A DolphinDB agent takes no login.
    Ddb::for_address(node.site.address()).as_guest().text("version()").await.is_ok()
}

pub(super) async fn is_ready(node: &Node) -> bool {
    let asked = Ddb::for_address(node.site.address()).eval("isDataNodeInitialized()").await;
    asked.is_ok_and(|value| value.as_bool() == Some(true))
}

async fn wait_exited(processes: &[ProcessId]) -> anyhow::Result<()> {
    poll_until("processes to end", LOOK, || async {
        !processes.iter().any(|process| process.is_alive())
    })
    .await
}

/// Keeps its interval, which `wait::until` would stretch and so add to the result.
pub(super) async fn poll_until<F>(
    what: &str,
    interval: Duration,
    mut look: impl FnMut() -> F,
) -> anyhow::Result<()>
where
    F: Future<Output = bool>,
{
    let begun = Instant::now();
    while !look().await {
        anyhow::ensure!(begun.elapsed() < LIMIT, "waited {LIMIT:?} for {what}");
        tokio::time::sleep(interval).await;
    }
    Ok(())
}
