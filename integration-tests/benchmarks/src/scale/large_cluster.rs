//! What users call, for a cluster of many hosts.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use lab_harness::suite::FROM;
use parking_lot::RwLock;
use tokio::process::Command;

use super::Arguments;
use super::agents::Fleet;
use super::coordinator::CoordinatorProcess;
use super::facts::Cluster;
use crate::calls::{FACTOR, LANGUAGES, Timings, compare_sizes, median_time, run_to_answer};
use crate::table::Row;

pub(super) async fn measure(
    arguments: &Arguments,
    site: &CoordinatorProcess,
) -> anyhow::Result<Vec<Row>> {
    let fleet = Fleet::start(site);
    let caller = site.caller()?;
    let mut connected = 0;
    let with_hosts = async |count: u64| {
        let name = format!("of{count}");
        let count = usize::try_from(count)?;
        fleet.spawn_cluster(site, &Arc::new(RwLock::new(Cluster::new(&name, count)?)), false)?;
        connected += count;
        fleet.wait_connected(connected).await?;
        fleet.wait_probed().await?;
        caller.time_calls(&name, &caller.add_past_rollout(&name).await?).await
    };
    let mut rows = compare_sizes((arguments.cluster_hosts, "hosts"), with_hosts).await?;

    let program = caller.program.with_file_name("grayfin-agent");
    let dir = site.pki().with_file_name("config");
    let with_files = async |count| time_doctor_files(&program, &dir, count).await;
    rows.extend(compare_sizes((arguments.cluster_hosts * FACTOR, "hosts"), with_files).await?);
    Ok(rows)
}

async fn time_doctor_files(program: &Path, dir: &Path, hosts: u64) -> anyhow::Result<Timings> {
    let node_lines = |it| {
        let controller = format!("db{it}:8920:ctl{it},controller\n");
        let others = format!("db{it}:8921:agent{it},agent\ndb{it}:8922:node{it},datanode\n");
        if it < 3 { controller + &others } else { others }
    };
    let nodes = String::from_iter((0..hosts).map(node_lines));
    let settings = String::from_iter((0..hosts).map(|it| format!("node{it}.volumes=/disk{it}\n")));
    fs::create_dir_all(dir)?;
    fs::write(dir.join("controller.cfg"), "localSite=db0:8920:ctl0\ndfsHAMode=Raft\n")?;
    fs::write(dir.join("cluster.nodes"), format!("localSite,mode\n{nodes}"))?;
    fs::write(dir.join("cluster.cfg"), format!("maxMemSize=64\nlanCluster=0\n{settings}"))?;

    let mut timings = Timings::new();
    for language in LANGUAGES {
        let time = median_time(async || {
            let mut command = Command::new(program);
            command.args(["doctor", "--lang", language, "--from", FROM, "--to", "3.00.4.3"]);
            run_to_answer(command.arg("--files").arg(dir)).await.map(drop)
        });
        timings.push((format!("doctor --files, {language}"), time.await?));
    }
    Ok(timings)
}
