//! Asks whether an older patch runs on what a newer one has written. It is done by hand, so that one host is enough.

use std::{fs, path::Path};

use anyhow::{Context, ensure};
use integration_tests::{Lab, demo::site, topology::Node, vendor, wait};
use rustix::process::Signal;
use standin::config::Role;

use super::assumptions::{NODE_LIMIT, WATCHED, process, restarted_host};

/// Keeps these databases apart from those that the older version has made.
const SUFFIX: &str = "_newer";

/// Returns the answer, and what was seen. An error means that the question could not be asked.
pub(super) async fn check_older_patch(lab: &Lab) -> anyhow::Result<(bool, String)> {
    let [old, new] = lab.options().vendor.packages().context("no packages are named")?;
    let (older, newer) = (vendor::version(old)?, vendor::version(new)?);
    ensure!(
        older.release() == newer.release() && older < newer,
        "it needs two packages that differ only in the fourth number"
    );
    let roles = [Role::Controller, Role::DdbAgent, Role::DataNode];
    let nodes: Vec<&Node> = roles
        .into_iter()
        .filter_map(|role| lab.cluster().on_host(restarted_host(lab), role))
        .collect();
    let data_node = nodes.last().context("the host has no node")?.alias();

    install(lab, &nodes, new).await?;
    start(lab, &nodes).await?;
    site::create_databases(lab, data_node, SUFFIX).await?;
    install(lab, &nodes, old).await?;
    let result = async {
        start(lab, &nodes).await?;
        site::verify_databases(lab, data_node, SUFFIX).await
    };
    Ok(match result.await {
        Ok(()) => {
            (true, format!("{older} started after {newer}, and has all rows in OLAP and TSDB"))
        }
        Err(error) => (false, format!("{older} after {newer}: {error:#}")),
    })
}

/// Stops the nodes, and replaces the executable and its libraries.
async fn install(lab: &Lab, nodes: &[&Node], package: &Path) -> anyhow::Result<()> {
    for process in nodes.iter().rev().filter_map(|node| process(lab, node).ok()) {
        process.signal(Signal::TERM);
        wait::until_true("a node to end", NODE_LIMIT, || async { !process.is_alive() }).await?;
    }
    let unpacked = tempfile::tempdir_in(lab.paths().root())?;
    lab.options().vendor.install(package, unpacked.path())?;
    let server = lab.paths().server(&lab.host(restarted_host(lab))?.name, lab.cluster());
    for entry in fs::read_dir(unpacked.path().join("server"))? {
        let entry = entry?;
        let is_sites = entry.path().extension().is_some_and(|it| it == "cfg" || it == "lic");
        if entry.file_type()?.is_file() && !is_sites {
            fs::rename(entry.path(), server.join(entry.file_name()))?;
        }
    }
    Ok(())
}

async fn start(lab: &Lab, nodes: &[&Node]) -> anyhow::Result<()> {
    for node in nodes {
        lab.start_node(node).await?;
        // A node that refuses its files exits at once.
        tokio::time::sleep(WATCHED).await;
        process(lab, node)?;
    }
    lab.wait_healthy().await
}
