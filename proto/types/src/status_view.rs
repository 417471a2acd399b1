//! A rollout's status as the coordinator words it, so that all screens and pages agree.
//!
//! Each text is complete: a view adds nothing to it. The numbers next to the texts are for bars,
//! colours and alarms. An enum variant that a reader does not know is read as the enum's last
//! variant.

use serde::{Deserialize, Serialize};

use crate::{
    Code, HostId, Remedy,
    consent::{Consent, Risk},
    health::ClusterHealth,
    reason::Responsible,
    reason::{CheckDecision, CheckReport},
    serving::{Latency, MemoryUsage},
    text::{format_bytes, format_latency},
};

/// Whether a rollout progresses, waits, or needs an operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RolloutHealth {
    #[serde(rename = "works")]
    Working,
    /// It waits for something that clears automatically.
    #[serde(rename = "waits")]
    Waiting,
    /// It waits for a person. Nothing failed.
    #[serde(rename = "needs_person")]
    NeedsOperator,
    /// It was stopped by a failure and waits for a decision.
    Halted,
    /// It is in a final state.
    Ended,
    /// Not known to this reader.
    #[serde(other)]
    Other,
}

/// The progress of an operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// Done so far.
    pub done: u64,
    /// The total, 0 if unknown.
    pub total: u64,
    /// `ms`, `bytes`, or what is counted: `files`, `hosts`.
    pub unit: String,
}

/// An estimated duration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Estimate {
    /// How long, in milliseconds.
    pub ms: u64,
    /// What the estimate is based on.
    pub basis: String,
}

/// A blocker that the rollout waits for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wait {
    /// The code, with a page of its own: `grayfin help CODE`.
    pub code: Code,
    /// What is waited for, and its progress.
    pub text: String,
    /// The progress as numbers, if there are any.
    #[serde(default)]
    pub progress: Option<Progress>,
    /// Who can clear it.
    #[serde(rename = "who")]
    pub responsible: Responsible,
    /// How to clear it, with the exact command if there is one.
    #[serde(flatten)]
    pub remedy: Remedy,
}

/// An action that the operator can take now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperatorAction {
    pub kind: ActionKind,
    /// The whole command.
    pub command: String,
    /// What it does, here and now.
    pub effect: String,
}

/// What an [`OperatorAction`] does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ActionKind {
    Watch,
    Pause,
    Resume,
    Retry,
    Skip,
    RollbackHost,
    Abort,
    LeaveDown,
    Vouch,
    AcknowledgeLoss,
    BreakLock,
    EndTurn,
    Repair,
    /// Begins another rollout.
    Start,
}

/// A host's coarse status, for colours and totals.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HostGroup {
    /// It has not started yet.
    #[serde(rename = "to_come")]
    Pending,
    /// It is being worked on.
    #[serde(rename = "in_turn")]
    InProgress,
    /// It runs the new version.
    Done,
    /// Skipped: on the target already, or by an operator.
    #[serde(rename = "left_out")]
    Skipped,
    /// It needs a person.
    Failed,
    /// Not known to this reader.
    #[serde(other)]
    Other,
}

/// One host's row in the [`StatusView`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostSummary {
    /// Its name.
    pub host: HostId,
    /// Its coarse status.
    pub group: HostGroup,
    /// The current step and its progress: `backing up, 1.2 of 3.4 GiB`.
    pub step: String,
    /// The progress as numbers.
    #[serde(default)]
    pub progress: Option<Progress>,
    /// When work on the host began, in Unix milliseconds.
    #[serde(default)]
    pub started_ms: Option<u64>,
    /// When it ended.
    #[serde(default)]
    pub ended_ms: Option<u64>,
    /// The estimated remaining time; the total if it has not started yet.
    #[serde(default)]
    pub left_ms: Option<u64>,
    /// It has the leading DolphinDB controller.
    #[serde(default)]
    pub leads: bool,
}

/// How the upgraded nodes do, beside how they did before.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Comparison {
    /// A few upgraded nodes, the worst first; then the median of the old nodes.
    pub rows: Vec<ComparisonRow>,
    /// What is not judged, or not listed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComparisonRow {
    pub node: String,
    pub before: Option<Latency>,
    pub now: Option<Latency>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_before: Option<MemoryUsage>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_now: Option<MemoryUsage>,
    /// The verdict in words; empty for the old nodes.
    pub result: String,
    /// The verdict holds the rollout back, unless its check is overridden.
    pub failed: bool,
}

impl ComparisonRow {
    /// The memory before and now, then its limit; `None` if the node reports none.
    pub fn memory(&self) -> Option<[String; 3]> {
        let limit = self.memory_now.or(self.memory_before)?.limit_bytes;
        let used = |usage: MemoryUsage| usage.used_bytes;
        let sizes = [self.memory_before.map(used), self.memory_now.map(used), limit];
        Some(sizes.map(|bytes| bytes.map_or_else(|| "-".to_owned(), format_bytes)))
    }

    /// The write before and now; `None` if none was timed.
    pub fn write_times(&self) -> Option<[String; 2]> {
        let times = [self.before, self.now].map(|it| it.map(|it| it.write_us).filter(|us| *us > 0));
        let format = |us: Option<u64>| us.map_or_else(|| "-".to_owned(), format_latency);
        times.iter().any(Option::is_some).then(|| times.map(format))
    }

    /// The query before and now, then the ping before and now.
    pub fn times(&self) -> [String; 4] {
        let query = |it: Latency| it.query_us;
        let ping = |it: Latency| it.ping_us;
        [self.before.map(query), self.now.map(query), self.before.map(ping), self.now.map(ping)]
            .map(|us| us.map_or_else(|| "-".to_owned(), format_latency))
    }
}

/// A rollout's status, worded by the coordinator, for every screen and page.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusView {
    /// The time of this snapshot by the coordinator's clock, in Unix milliseconds. Compare all
    /// times here with it, not with the reader's own clock.
    pub at_ms: u64,
    /// The rollout's health.
    #[serde(rename = "standing")]
    pub rollout_health: RolloutHealth,
    /// That of its cluster. Only the leader knows it, and only the cluster's newest rollout has
    /// it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<ClusterHealth>,
    /// What happens now.
    pub now: String,
    /// When the current activity began.
    #[serde(default)]
    pub since_ms: Option<u64>,
    /// The timeout of the current activity in milliseconds, after which the rollout halts
    /// automatically.
    #[serde(default)]
    pub limit_ms: Option<u64>,
    /// How long the whole rollout still takes.
    #[serde(default)]
    pub left: Option<Estimate>,
    /// Every host, in order.
    #[serde(default)]
    pub hosts: Vec<HostSummary>,
    /// The leading DolphinDB controller.
    #[serde(default)]
    pub leader: Option<String>,
    /// What the canary found.
    #[serde(default)]
    pub canary: String,
    /// Absent until a host is upgraded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub comparison: Option<Comparison>,
    /// The blockers, the most important first.
    #[serde(default)]
    pub waits: Vec<Wait>,
    /// What may be done now, the most likely first.
    #[serde(default)]
    pub actions: Vec<OperatorAction>,
    /// Notifications that could not be sent: the channel, and why.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unsent: Vec<String>,
    /// The hosts that are out of the site's load balancer, and the failed ones that are not.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub traffic: Vec<String>,
}

// The result of a preflight: worded by the coordinator, and rendered alike by every view. See the
// top of this file for what that means.

/// Whether a rollout can start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PreflightOutcome {
    /// It can start now.
    Ready,
    /// Every node runs the target version.
    NothingToDo,
    /// Something must clear first, and does so automatically.
    Wait,
    /// Somebody has to do something first.
    Block,
    /// Not known to this reader.
    #[serde(other)]
    Other,
}

/// The result of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CheckResult {
    /// Somebody has to do something first.
    Block,
    /// It may clear automatically.
    Wait,
    /// An operator overrode it.
    #[serde(rename = "set_aside")]
    Overridden,
    /// It holds nothing back, and has not passed either.
    NotJudged,
    /// The check passes.
    Pass,
    /// Not known to this reader.
    #[serde(other)]
    Other,
}

impl CheckReport {
    /// The result that every surface shows.
    pub const fn outcome(&self) -> CheckResult {
        match (&self.decision, &self.overridden) {
            (CheckDecision::Pass, _) if self.skipped => CheckResult::NotJudged,
            (CheckDecision::Pass, _) => CheckResult::Pass,
            (CheckDecision::Wait { .. } | CheckDecision::Block { .. }, Some(_)) => {
                CheckResult::Overridden
            }
            (CheckDecision::Wait { .. }, None) => CheckResult::Wait,
            (CheckDecision::Block { .. }, None) => CheckResult::Block,
        }
    }
}

/// One cluster check and its result, as status shows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// The check's name, as `--override` takes it.
    pub name: String,
    pub result: CheckResult,
    /// What was seen, in one line.
    #[serde(rename = "seen")]
    pub detail: String,
    /// The code, where it does not pass.
    #[serde(default)]
    pub code: Option<Code>,
    /// Who can clear it, where it does not pass.
    #[serde(rename = "who", default)]
    pub responsible: Option<Responsible>,
    /// How to clear it, with the exact command if there is one.
    #[serde(default)]
    pub remedy: String,
}

/// How long a host will take.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostTime {
    /// The host's name.
    pub host: HostId,
    /// Milliseconds, from its first check to the end of the last one.
    pub ms: u64,
}

/// A consent that a start lacks, as scripts read it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissingConsent {
    pub option: String,
    /// `None` for a flag, and if the operator has to word it.
    pub value: Option<String>,
    /// The option takes the operator's own reason or reference.
    pub needs_reason: bool,
}

impl From<&Consent> for MissingConsent {
    fn from(consent: &Consent) -> Self {
        let spec = consent.spec();
        Self {
            option: spec.option.to_owned(),
            value: consent.value().map(str::to_owned),
            needs_reason: spec.placeholder.is_some(),
        }
    }
}

/// The summary of all preflight checks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preflight {
    /// Whether a rollout can start.
    pub outcome: PreflightOutcome,
    /// The outcome in a sentence.
    pub text: String,
    /// Every check, the blocking ones first.
    #[serde(default)]
    pub checks: Vec<Check>,
    /// How long a rollout would take.
    #[serde(default)]
    pub time: Option<Estimate>,
    /// How long each host would take, in the plan's order.
    #[serde(default)]
    pub hosts: Vec<HostTime>,
    /// What the site's users will notice while a host is down, although every check passes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// Those of `notes` that name no risk, or only that of `start_loss`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub routine_notes: Vec<String>,
    /// The value for `--expect-back`, if the rollout needs that consent or has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expect_back: Option<String>,
    /// The value for `--accept-loss`, if the hosts have objects whose rows are only in memory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accept_loss: Option<String>,
    /// When the first host may stop, in words, if that is not at once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_stop: Option<String>,
    /// If at most consents are missing: the command that starts the rollout, with them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_command: Option<String>,
    /// The consents that that command adds.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_consents: Vec<MissingConsent>,
    /// The same, with what each risks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub risks: Vec<Risk>,
    /// What that command may lose.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_warning: Option<String>,
    /// The loss of rows that that command accepts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_loss: Option<String>,
    /// If the checks lack a chunk scan that is still running: for how long it has run, in
    /// milliseconds. Ask again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scan_running_ms: Option<u64>,
}
