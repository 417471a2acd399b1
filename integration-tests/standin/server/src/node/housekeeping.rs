//! A node's periodic background tasks.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use standin_model::member;
use standin_model::message::NodeStats;

use super::{Node, NodeEngine, inserts};
use crate::config::Role;
use crate::functions::{jobs, stream_groups};
use crate::quirks::Quirk;

/// Redo logs wait for 30 s at least: a look every second is soon enough, scaled.
const COLLECT: Duration = Duration::from_secs(1);
/// Never more often than this, however small the scale.
const LEAST: Duration = Duration::from_millis(200);

/// Between two looks whether a node is ready: nobody should wait for its scripts.
const SOON: Duration = Duration::from_millis(10);

/// Starts the tasks of a node.
pub(crate) fn start(node: &Arc<Node>, left: Vec<PathBuf>) {
    if matches!(node.brain, NodeEngine::Controller(_)) {
        return;
    }
    tokio::spawn(tick(Arc::clone(node)));
    if matches!(node.shared.role, Role::DataNode | Role::ComputeNode) {
        tokio::spawn(finish_startup(Arc::clone(node), left));
        tokio::spawn(stream_groups::follow(Arc::clone(node)));
        tokio::spawn(watch_agent(Arc::clone(node)));
    }
}

/// Notices the end of the DolphinDB agent that started this node: the node gets another parent.
async fn watch_agent(node: Arc<Node>) {
    let agent = rustix::process::getppid();
    while rustix::process::getppid() == agent {
        tokio::time::sleep(LEAST).await;
    }
    if node.shared.has(Quirk::NodesDieWithAgent) {
        super::stop::die();
    }
}

/// Load for the heartbeats, and redo logs.
async fn tick(node: Arc<Node>) {
    let pause = node.shared.scaled(COLLECT).max(LEAST);
    loop {
        let stats = stats(&node);
        let NodeEngine::Member(engine) = &node.brain else { return };
        engine.input(member::Input::Stats(stats));
        if node.shared.role == Role::DataNode {
            let collect = |m: &mut super::member::MemberMachine, _| {
                if let Some(store) = &mut m.store {
                    store.collect_redo();
                }
            };
            if engine.with_machine(collect).await.is_err() {
                return;
            }
        }
        tokio::time::sleep(pause).await;
    }
}

/// Once the node answers: the startup script, then the last marker of a start, then the script for after it; and
/// what became of the last run's inserts.
async fn finish_startup(node: Arc<Node>, left: Vec<PathBuf>) {
    while !node.is_ready().await {
        tokio::time::sleep(SOON).await;
    }
    jobs::run_script(&node, &jobs::STARTUP).await;
    super::start::log_complete(&node.shared);
    jobs::run_script(&node, &jobs::POST_START).await;
    inserts::settle(&node, left).await;
}

/// What `getClusterPerf` shows of this node.
pub(crate) fn stats(node: &Node) -> NodeStats {
    let number = |key: &str, default: u32| {
        node.shared.setting(key).and_then(|text| text.parse().ok()).unwrap_or(default)
    };
    let gigabytes = node.shared.setting("maxMemSize").and_then(|text| text.parse().ok());
    let (disk_capacity, disk_free) = disk_usage(&node.shared.places.home);
    NodeStats {
        connections: u32::try_from(node.sessions.count()).unwrap_or(u32::MAX),
        memory: resident_bytes(),
        connections_max: number("maxConnections", 512),
        memory_max_gb: gigabytes.unwrap_or(8.0),
        workers: number("workerNum", 4),
        running_jobs: u32::try_from(node.sessions.running()).unwrap_or(u32::MAX),
        disk_capacity,
        disk_free,
    }
}

/// Resident memory of this process, in bytes.
fn resident_bytes() -> u64 {
    let text = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kilobytes = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    kilobytes.unwrap_or(0) * 1_024
}

/// Size and free bytes of the disk that holds a folder.
fn disk_usage(folder: &std::path::Path) -> (u64, u64) {
    match rustix::fs::statvfs(folder) {
        Ok(found) => (found.f_blocks * found.f_frsize, found.f_bavail * found.f_frsize),
        Err(_) => (0, 0),
    }
}
