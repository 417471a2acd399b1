//! Estimates how long hosts take: from this rollout's measurements, else from an earlier rollout's,
//! else from backup sizes, waits and the time of a chunk scan.

use grayfin_types::{
    RolloutId,
    cluster::scan_cooldown_ms,
    host::BackupPart,
    plan::{HostPlan, Plan},
    rollout::{HostPhase, RolloutState},
    status_view::Estimate,
    text::{format_duration, pluralize},
};

use crate::{
    state::{HostRun, Rollout, State},
    view::View,
};

/// The time to stop and start a host, excluding its backup; generous, since a loaded node flushes.
const DOWN_BASE_MS: u64 = 30_000;

/// Bytes a millisecond that a backup copies and verifies: 100 MB a second, a plain disk.
const BACKUP_BYTES_PER_MS: u64 = 100_000;

/// A quicker chunk scan and its cooldown pass unnoticed while a host is down.
const SLOW_SCAN_MS: u64 = 1_000;

/// The basis of a host's estimated duration.
#[derive(Debug, Clone, PartialEq, Eq)]
enum EstimateSource {
    /// Other hosts of the same rollout.
    Others(usize),
    /// The same host, in an earlier rollout.
    Before(RolloutId),
    /// Backup sizes and waits.
    Sizes,
}

/// Predicts times for the hosts of a plan.
pub(crate) struct Forecast<'a> {
    plan: &'a Plan,
    /// The mean of the hosts that are done in this rollout, and how many there are.
    mean: Option<(u64, usize)>,
    /// Earlier rollouts of the cluster, the newest first.
    earlier: Vec<&'a Rollout>,
    /// How long the last chunk scan took, if it was slow.
    slow_scan_ms: Option<u64>,
}

impl<'a> Forecast<'a> {
    /// Collects the measurements available before a rollout starts, or while it runs.
    pub(crate) fn new(
        state: &'a State,
        view: &View,
        plan: &'a Plan,
        rollout: Option<&Rollout>,
    ) -> Self {
        let current_id = rollout.map(|rollout| &rollout.id);
        let runs = rollout.map(|rollout| rollout.hosts.as_slice()).unwrap_or_default();
        let durations: Vec<u64> = runs.iter().filter_map(took_ms).collect();
        let sum = durations.iter().copied().fold(0, u64::saturating_add);
        let mean = u64::try_from(durations.len()).ok().and_then(|count| sum.checked_div(count));
        Self {
            plan,
            mean: mean.map(|mean| (mean, durations.len())),
            earlier: earlier_rollouts(state, plan, current_id),
            slow_scan_ms: Some(view.scan_ms(&plan.cluster)).filter(|ms| *ms >= SLOW_SCAN_MS),
        }
    }

    /// Returns how long a host takes in all, in milliseconds.
    pub(crate) fn host_ms(&self, host: &HostPlan) -> u64 {
        self.estimate_with_scans(host).0
    }

    /// The same without its soak, and without an estimate for chunk scans.
    pub(crate) fn work_ms(&self, host: &HostPlan) -> u64 {
        let (host_ms, _) = self.estimate_host(host);
        host_ms.saturating_sub(self.plan.policy.soak_ms).max(downtime_ms(&host.backup))
    }

    /// Sums the hosts' durations, minus the time that has already passed.
    pub(crate) fn estimate_remaining<'h>(
        &self,
        hosts: impl IntoIterator<Item = &'h HostPlan>,
        elapsed_ms: u64,
    ) -> Estimate {
        let (mut total_ms, mut sources): (u64, Vec<EstimateSource>) = Default::default();
        for host in hosts {
            let (host_ms, source) = self.estimate_with_scans(host);
            total_ms = total_ms.saturating_add(host_ms);
            if !sources.contains(&source) {
                sources.push(source);
            }
        }

        let mut descriptions: Vec<String> =
            sources.iter().map(|source| self.describe(source)).collect();
        if let Some(scan_ms) =
            self.slow_scan_ms.filter(|_| sources.contains(&EstimateSource::Sizes))
        {
            descriptions.push(format!(
                "a chunk scan takes {scan}, and the next one begins {cooldown} later",
                scan = format_duration(scan_ms),
                cooldown = format_duration(scan_cooldown_ms(scan_ms))
            ));
        }
        Estimate { ms: total_ms.saturating_sub(elapsed_ms), basis: descriptions.join("; ") }
    }

    /// Adds the waits for chunk scans to an estimate. A measured time has them already.
    fn estimate_with_scans(&self, host: &HostPlan) -> (u64, EstimateSource) {
        let (host_ms, source) = self.estimate_host(host);
        let Some(scan_ms) = self.slow_scan_ms.filter(|_| source == EstimateSource::Sizes) else {
            return (host_ms, source);
        };

        // The host agent scans before it stops a node. The soak ends with a scan that began after
        // the host was up, and after the cooldown of the one that let the host begin.
        let up_after_ms = scan_ms.saturating_add(downtime_ms(&host.backup));
        let last_scan_ends_ms = up_after_ms.max(scan_cooldown_ms(scan_ms)).saturating_add(scan_ms);
        (host_ms.saturating_add(scan_ms).max(last_scan_ends_ms), source)
    }

    /// Estimates a host's duration from the best source available: the mean of other hosts, this
    /// host in an earlier rollout, or the size of its backup.
    fn estimate_host(&self, host: &HostPlan) -> (u64, EstimateSource) {
        if let Some((mean, count)) = self.mean {
            return (mean, EstimateSource::Others(count));
        }

        let previous = self.earlier.iter().find_map(|rollout| {
            // Ignore a run that an abort cut short: it lacks its soak, and may include a long wait.
            let run = rollout
                .host(&host.host)
                .filter(|run| run.soaked || rollout.state != RolloutState::Aborted)?;
            Some((took_ms(run)?.saturating_sub(rollout.plan.policy.soak_ms), rollout.id.clone()))
        });
        let policy = &self.plan.policy;
        if let Some((work_ms, id)) = previous {
            return (work_ms.saturating_add(policy.soak_ms), EstimateSource::Before(id));
        }

        let waits_ms = policy.leader_settled_ms.max(policy.soak_ms);
        (downtime_ms(&host.backup).saturating_add(waits_ms), EstimateSource::Sizes)
    }

    fn describe(&self, source: &EstimateSource) -> String {
        match source {
            EstimateSource::Others(count) => {
                format!("as long as {} of this rollout took", pluralize(*count, "host"))
            }
            EstimateSource::Before(id) => format!("as long as the same hosts took in rollout {id}"),
            EstimateSource::Sizes => {
                "estimated from the size of the backups and the waits in between".to_owned()
            }
        }
    }
}

/// Predicts how long a host will be down, in milliseconds, from what is to be backed up.
pub(crate) fn downtime_ms(backup: &[BackupPart]) -> u64 {
    let bytes = backup
        .iter()
        .filter_map(|part| part.bytes.known().copied().flatten())
        .fold(0, u64::saturating_add);
    DOWN_BASE_MS.saturating_add(bytes / BACKUP_BYTES_PER_MS)
}

/// How long a host's upgrade took. `None` for a retried host, whose time includes waiting for an
/// operator, and after a failover.
fn took_ms(run: &HostRun) -> Option<u64> {
    let is_measurable = run.phase() == HostPhase::Done && run.attempt == 0 && !run.unmeasured;
    is_measurable.then(|| Some(run.ended_ms?.saturating_sub(run.started_ms?))).flatten()
}

fn earlier_rollouts<'a>(
    state: &'a State,
    plan: &Plan,
    current_id: Option<&RolloutId>,
) -> Vec<&'a Rollout> {
    let mut rollouts: Vec<&Rollout> = state
        .rollouts
        .values()
        .filter(|rollout| rollout.cluster == plan.cluster && Some(&rollout.id) != current_id)
        .filter(|rollout| {
            rollout.plan.kind().controls_nodes()
                && rollout.plan.kind().is_restart() == plan.kind().is_restart()
        })
        .collect();
    rollouts.sort_by_key(|rollout| std::cmp::Reverse(rollout.started_ms));
    rollouts
}
