//! What clients see while the leader's host is down. The election takes most of that time and varies by seconds, so
//! the time after it is measured apart.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use grayfin_types::text::millis;
use standin::config::Role;

use super::manual::{is_ready, poll_until, processes};
use lab_harness::Lab;
use lab_harness::ddb::Ddb;
use lab_harness::load::{WRITE, run_on_any};
use lab_harness::processes::ProcessId;
use lab_harness::topology::Node;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The durations of one failover, in milliseconds.
#[derive(Debug, Clone, Copy)]
pub(super) struct Failover {
    /// From the new leader until the last node of the host is ready.
    after_election_ms: u64,
    /// The longest time in which no data node took a write.
    write_gap_ms: u64,
}

pub(super) type DurationOf = fn(&Failover) -> u64;

/// Each duration, with its name in the table.
pub(super) const FAILOVER_PARTS: [(&str, DurationOf); 2] = [
    ("from the new leader to the last ready node", |it| it.after_election_ms),
    ("longest write gap", |it| it.write_gap_ms),
];

/// Measures the next restart of the leader's host. Until it begins, no request disturbs the other hosts' turns.
pub(super) async fn measure(lab: &Lab, leader: &Node) -> anyhow::Result<Failover> {
    let on_host = lab.cluster().nodes.iter().filter(|node| node.host == leader.host);
    let workers: Vec<&Node> =
        on_host.filter(|node| matches!(node.role, Role::DataNode | Role::ComputeNode)).collect();
    let (old_leader, old_workers) = (processes(lab, &[leader])?, processes(lab, &workers)?);
    let have_exited = |all: &[ProcessId]| !all.iter().any(|process| process.is_alive());
    let data_nodes = lab.data_nodes()?;

    let has_begun = || async { have_exited(&old_leader) || have_exited(&old_workers) };
    poll_until("the turn of the leader's host", POLL_INTERVAL, has_begun).await?;
    let is_back = AtomicBool::new(false);
    let comeback = async {
        let is_down = || async { have_exited(&old_leader) && have_exited(&old_workers) };
        poll_until("its nodes to end", POLL_INTERVAL, is_down).await?;
        poll_until("a new leader", POLL_INTERVAL, || has_leader(lab)).await?;
        let elected_at = Instant::now();
        for node in &workers {
            poll_until("a node to be ready", POLL_INTERVAL, || is_ready(node)).await?;
        }
        is_back.store(true, Ordering::Relaxed);
        anyhow::Ok(elected_at.elapsed())
    };
    let writes = async {
        let (mut written_at, mut longest_gap) = (Instant::now(), Duration::ZERO);
        while !is_back.load(Ordering::Relaxed) {
            tokio::time::sleep(POLL_INTERVAL).await;
            let write = || async { run_on_any(&data_nodes, WRITE).await.is_ok() };
            poll_until("a write", POLL_INTERVAL, write).await?;
            longest_gap = longest_gap.max(written_at.elapsed());
            written_at = Instant::now();
        }
        Ok(longest_gap)
    };

    let (after_election, write_gap) = tokio::try_join!(comeback, writes)?;
    Ok(Failover { after_election_ms: millis(after_election), write_gap_ms: millis(write_gap) })
}

/// Whether a controller names itself. The others name the old leader until they have heard of the new one.
async fn has_leader(lab: &Lab) -> bool {
    for controller in lab.cluster().with_role(Role::Controller) {
        let client = Ddb::for_address(controller.site.address()).as_guest();
        if client.text("getActiveMaster()").await.is_ok_and(|it| it == controller.alias()) {
            return true;
        }
    }
    false
}
