//! Host downtime, as seen by an observer that is independent of Grayfin and of the script.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, chown};

use anyhow::Context;
use standin::config::Role;

use super::failover::{self, DurationOf, Failover};
use super::table::Samples;
use lab_harness::Lab;
use lab_harness::observer::Report;

/// A data node keeps there what another cluster has not taken yet; it may be of any size.
pub(super) const BALLAST: &str = "clusterReplication";
const MEBIBYTE: usize = 1 << 20;
/// Of each file.
const FILE_MIB: u64 = 64;

/// Whether a host has the leading controller. Its nodes can start again only after an election.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HostRole {
    Follower,
    Leader,
}

impl HostRole {
    pub(super) const ALL: [Self; 2] = [Self::Follower, Self::Leader];

    pub(super) const fn description(self) -> &'static str {
        match self {
            Self::Follower => "a follower's host",
            Self::Leader => "the leader's host",
        }
    }
}

/// How long hosts were down, in milliseconds.
#[derive(Debug, Default)]
pub(super) struct Downtimes {
    hosts: Vec<(HostRole, u64)>,
    failovers: Vec<Failover>,
}

impl Downtimes {
    /// Observes the hosts while `operation` restarts each of them, the leader's last.
    pub(super) async fn record<T>(
        &mut self,
        lab: &Lab,
        operation: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        let leader = lab.leader(lab.cluster()).await?;
        let observer = lab.observer()?;
        let (output, failover) = tokio::try_join!(operation, failover::measure(lab, leader))?;
        let report = observer.stop();

        self.failovers.push(failover);
        for host in &lab.topology().hosts {
            let role =
                if host.number == leader.host { HostRole::Leader } else { HostRole::Follower };
            self.hosts.extend(host_downtime_ms(lab, &report, host.number).map(|ms| (role, ms)));
        }
        Ok(output)
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.hosts.is_empty()
    }

    pub(super) fn samples(&self, role: HostRole) -> Samples {
        self.hosts.iter().filter(|(it, _)| *it == role).map(|(_, ms)| *ms).collect()
    }

    pub(super) fn failover_samples(&self, part: DurationOf) -> Samples {
        self.failovers.iter().map(part).collect()
    }
}

/// The time from a host's first node going down until all were up again. The DolphinDB agent does not count:
/// clients do not notice whether it runs.
fn host_downtime_ms(lab: &Lab, report: &Report, host: u8) -> Option<u64> {
    let serving = lab.cluster().nodes.iter().filter(|node| node.role != Role::DdbAgent);
    let records = serving.filter(|node| node.host == host).filter_map(|it| report.node(it.alias()));
    let spans: Vec<_> = records.flat_map(|record| record.down.iter()).collect();
    let from = spans.iter().map(|span| span.from_ms).min()?;
    let to = spans.iter().map(|span| span.to_ms.unwrap_or(report.last_sample_ms)).max()?;
    Some(to.saturating_sub(from))
}

/// Gives each data node so many mebibytes of metadata more. They belong to its user, as if it had written them, and
/// are on disk: what comes next does not wait for them.
pub(super) fn add_metadata(lab: &Lab, mebibytes: u64) -> anyhow::Result<()> {
    for node in lab.cluster().with_role(Role::DataNode) {
        let home = lab.home(node)?;
        let owner = fs::metadata(&home).with_context(|| format!("look at `{}`", home.display()))?;
        let give = |path: &std::path::Path| chown(path, Some(owner.uid()), Some(owner.gid()));
        let folder = home.join(BALLAST);
        fs::create_dir_all(&folder).with_context(|| format!("make `{}`", folder.display()))?;
        give(&folder)?;
        for number in 0..mebibytes.div_ceil(FILE_MIB) {
            let path = folder.join(format!("kept{number}"));
            let mut file = File::create(&path)?;
            give(&path)?;
            for part in 0..FILE_MIB.min(mebibytes - number * FILE_MIB) {
                let byte = u8::try_from((number + part) % 251)?;
                file.write_all(&vec![byte; MEBIBYTE])?;
            }
        }
    }
    super::large_packages::flush_to_disk(lab)
}
