//! The limits of a rollout, and the timeouts of its steps.

use serde::{Deserialize, Serialize};

use crate::step::{Direction, Rollback, Step, Timeout};

/// What to do about DolphinDB's recovery, which copies the chunks of a host that is down for longer
/// than its recovery wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecoveryPolicy {
    /// Refuse a host that would be down for longer.
    Refuse,
    /// Let it copy, and wait for its end afterwards. Only `--recovery allow` has this effect. In
    /// `coordinator.toml` it is called `auto`: plans get [`RecoveryPolicy::Suspend`] instead,
    /// wherever there is a recovery wait.
    Allow,
    /// Suspend recovery for the time in which a host is down (S10).
    Suspend,
}

/// In a configuration, `auto` names the default. It is stored and sent as `allow`, which older
/// builds read.
fn configured_recovery<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<RecoveryPolicy, D::Error> {
    match String::deserialize(deserializer)?.as_str() {
        "auto" | "allow" => Ok(RecoveryPolicy::Allow),
        "refuse" => Ok(RecoveryPolicy::Refuse),
        "suspend" => Ok(RecoveryPolicy::Suspend),
        other => Err(serde::de::Error::unknown_variant(other, &["auto", "refuse", "suspend"])),
    }
}

/// Node supervisors poll every few seconds; a hand-written one, once a minute.
const STAGE_WATCH_MS: u64 = 60_000;

/// The default is not serialized, so that older plans keep their hash.
const fn is_default_watch(stage_watch_ms: &u64) -> bool {
    *stage_watch_ms == STAGE_WATCH_MS
}

const SLOW_FACTOR: u32 = 5;

/// As [`is_default_watch`].
const fn is_default_factor(slow_factor: &u32) -> bool {
    *slow_factor == SLOW_FACTOR
}

pub(super) const JOB_WAIT_MS: u64 = 60_000;

/// A stop waits for batch jobs that follow each other for this many times `job_wait_ms`.
pub const JOB_WAITS_MAX: u32 = 5;

/// As [`is_default_watch`].
const fn is_default_job_wait(job_wait_ms: &u64) -> bool {
    *job_wait_ms == JOB_WAIT_MS
}

/// The limits of a rollout. All durations in milliseconds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Policy {
    /// How long everything must be healthy after a host before the next (S7).
    pub soak_ms: u64,
    /// How long a majority must have named the same leader: two election ticks, which are 8 s each
    /// by default (S4, "caught up").
    pub leader_settled_ms: u64,
    /// Facts older than this make the rollout wait (S9).
    pub fact_age_max_ms: u64,
    /// The interval between two probes that must show the same CONSTRUCTING chunk and version
    /// (S7).
    pub constructing_look_ms: u64,
    /// The longest baseline of chunks that already differ (S7).
    pub baseline_max: u32,
    /// What to do about DolphinDB's recovery: see [`RecoveryPolicy::Allow`].
    #[serde(deserialize_with = "configured_recovery")]
    pub recovery: RecoveryPolicy,
    /// SIGKILL may follow when a process outlives `stop_timeout_ms`.
    pub allow_kill: bool,
    /// The timeout for one process to exit, and for the data nodes of a host together.
    pub stop_timeout_ms: u64,
    pub backup_timeout_ms: u64,
    /// For the upgrade itself.
    pub upgrade_timeout_ms: u64,
    /// For one node to start.
    pub start_timeout_ms: u64,
    /// For all nodes of a host to become ready.
    pub join_timeout_ms: u64,
    /// For the cluster to recover after a host, before the rollout is held with a reason.
    pub recover_timeout_ms: u64,
    /// How long the nodes of the first prepared host must run undisturbed before other hosts are
    /// prepared; 0 prepares all concurrently (S15).
    #[serde(skip_serializing_if = "is_default_watch")]
    pub stage_watch_ms: u64,
    /// The rollout waits while an upgraded node is more than this many times slower than before
    /// (S7).
    #[serde(skip_serializing_if = "is_default_factor")]
    pub slow_factor: u32,
    /// How long a host waits for running queries before its stop, and then for each batch job.
    #[serde(skip_serializing_if = "is_default_job_wait")]
    pub job_wait_ms: u64,
    /// How often a node that died at startup is restarted after the first start.
    pub start_attempts: u32,
    /// How many backups per installation are kept.
    pub backups_kept: u32,
    /// Bytes that stay free on every volume.
    pub free_floor_bytes: u64,
}

impl Policy {
    /// How long after its start a host may still be unhealthy.
    pub const fn recovery_limit_ms(&self) -> u64 {
        self.recover_timeout_ms.saturating_add(self.soak_ms)
    }
}

impl Default for Policy {
    /// The documented timing of a production cluster.
    fn default() -> Self {
        Self {
            // Four times the longest election (16 s): a leader that is going to be lost is lost by
            // then.
            soak_ms: 60_000,
            leader_settled_ms: 16_000,
            // Three probes at the default interval of 5 s.
            fact_age_max_ms: 15_000,
            constructing_look_ms: 60_000,
            baseline_max: 100,
            recovery: RecoveryPolicy::Allow,
            allow_kill: false,
            // A loaded node flushes and waits for transactions; the vendor gives no bound.
            stop_timeout_ms: 600_000,
            backup_timeout_ms: 1_800_000,
            upgrade_timeout_ms: 600_000,
            // Redo replay can take minutes.
            start_timeout_ms: 600_000,
            join_timeout_ms: 600_000,
            // "Normally within about half an hour".
            recover_timeout_ms: 3_600_000,
            stage_watch_ms: STAGE_WATCH_MS,
            slow_factor: SLOW_FACTOR,
            job_wait_ms: JOB_WAIT_MS,
            start_attempts: 3,
            backups_kept: 3,
            free_floor_bytes: 1 << 30,
        }
    }
}

/// Added to each step's timeout for the work around it: listing processes, a stop permit (30 s).
const MARGIN_MS: u64 = 60_000;

/// The timeout of a step, or of its rollback, on a host with this many nodes.
pub fn step_timeout_ms(step: Step, direction: Direction, policy: &Policy, nodes: usize) -> u64 {
    // Nodes start in parallel, except that the DolphinDB agent waits for the controller and data
    // nodes for both.
    let waves = u64::try_from(nodes).unwrap_or(u64::MAX).clamp(1, 3);
    let terms = match step.spec().rollback {
        Rollback::Undo(terms) | Rollback::IfUnchanged(terms) if direction.is_undo() => terms,
        Rollback::None | Rollback::Undo(_) | Rollback::IfUnchanged(_) => step.spec().timeout,
    };

    let terms_ms = terms.iter().map(|term| match term {
        Timeout::Stop => policy.stop_timeout_ms,
        Timeout::Backup => policy.backup_timeout_ms,
        Timeout::Upgrade => policy.upgrade_timeout_ms,
        Timeout::Start => policy.start_timeout_ms.saturating_mul(waves),
        Timeout::Join => policy.join_timeout_ms,
        Timeout::Fixed { ms } => *ms,
    });
    terms_ms.fold(MARGIN_MS, u64::saturating_add)
}
