//! A rollout's status as the coordinator words it, so that all screens and pages agree.
//!
//! Each text is complete: a view adds nothing to it. The numbers beside the texts are for bars, colours
//! and alarms. A choice that a reader does not know yet is read as the last one of its list.

use serde::{Deserialize, Serialize};

use crate::{Code, HostId, reason::Responsible};

/// Whether a rollout progresses, waits, or needs an operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RolloutHealth {
    Works,
    /// It waits for something that clears by itself.
    Waits,
    /// It waits for a person. Nothing failed.
    NeedsPerson,
    /// It was stopped by a failure and waits for a decision.
    Halted,
    /// Nothing follows.
    Ended,
    /// Not known to this reader.
    #[serde(other)]
    Other,
}

/// How far something is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// Done so far.
    pub done: u64,
    /// In all, 0 if not known.
    pub total: u64,
    /// `ms`, `bytes`, or what is counted: `files`, `hosts`.
    pub unit: String,
}

/// A length of time that is not measured yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Estimate {
    /// How long, in milliseconds.
    pub ms: u64,
    /// What it is taken from.
    pub basis: String,
}

/// What stands in the way.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wait {
    /// The code, with a page of its own: `grayfin help CODE`.
    pub code: Code,
    /// What is waited for, and how far it is.
    pub text: String,
    /// The same as numbers, where it has some.
    #[serde(default)]
    pub progress: Option<Progress>,
    /// Who can clear it.
    pub who: Responsible,
    /// How, with the exact command where there is one.
    pub remedy: String,
}

/// What may be done now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperatorAction {
    /// The whole command.
    pub command: String,
    /// What it does, here and now.
    pub effect: String,
}

/// Where a host stands, for colours and sums.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HostGroup {
    /// Its turn is to come.
    ToCome,
    /// Its turn is now.
    InTurn,
    /// It runs the new version.
    Done,
    /// Left out: on the target already, or by an operator.
    LeftOut,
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
    /// Where it stands.
    pub group: HostGroup,
    /// What is done there, and how far it is: `backing up, 1.2 of 3.4 GiB`.
    pub step: String,
    /// The same as numbers.
    #[serde(default)]
    pub progress: Option<Progress>,
    /// When its turn began, milliseconds since 1970.
    #[serde(default)]
    pub started_ms: Option<u64>,
    /// When it ended.
    #[serde(default)]
    pub ended_ms: Option<u64>,
    /// How long it will still take, or take in all where its turn is to come.
    #[serde(default)]
    pub left_ms: Option<u64>,
    /// It has the leading DolphinDB controller.
    #[serde(default)]
    pub leads: bool,
}

/// A rollout's status, worded by the coordinator, for every screen and page.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusView {
    /// When this was so, by the coordinator's clock: all times here are to be compared with it, and not with
    /// the reader's own clock. Milliseconds since 1970.
    pub at_ms: u64,
    /// How the rollout stands.
    pub standing: RolloutHealth,
    /// What happens now.
    pub now: String,
    /// Since when that has been so.
    #[serde(default)]
    pub since_ms: Option<u64>,
    /// After how many milliseconds of it the rollout halts by itself.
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
    /// What stands in the way, the most important first.
    #[serde(default)]
    pub waits: Vec<Wait>,
    /// What may be done now, the most likely first.
    #[serde(default)]
    pub actions: Vec<OperatorAction>,
    /// Notices that did not go out: by which way, and why.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unsent: Vec<String>,
}

// What a preflight comes to: made by the coordinator, drawn by every view in the same words. See
// the head of this file for what that means.

/// Whether a rollout can start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PreflightOutcome {
    /// It can start now.
    Ready,
    /// Every node runs the target version.
    NothingToDo,
    /// Something must clear first, and does so by itself.
    Wait,
    /// Somebody has to do something first.
    Block,
    /// Not known to this reader.
    #[serde(other)]
    Other,
}

/// What a check came to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CheckResult {
    /// Somebody has to do something first.
    Block,
    /// It may clear by itself.
    Wait,
    /// An operator set it aside.
    SetAside,
    /// All is well.
    Pass,
    /// Not known to this reader.
    #[serde(other)]
    Other,
}

/// One cluster check and its result, as status shows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// The gate's name, as `--override` takes it.
    pub name: String,
    /// What it came to.
    pub result: CheckResult,
    /// What was seen, in one line.
    pub seen: String,
    /// The code, where it does not pass.
    #[serde(default)]
    pub code: Option<Code>,
    /// Who can clear it, where it does not pass.
    #[serde(default)]
    pub who: Option<Responsible>,
    /// How, with the exact command where there is one.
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

/// What all checks come to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preflight {
    /// Whether a rollout can start.
    pub outcome: PreflightOutcome,
    /// The same in a sentence.
    pub text: String,
    /// Every check; those that stand in the way first.
    #[serde(default)]
    pub checks: Vec<Check>,
    /// How long a rollout would take.
    #[serde(default)]
    pub time: Option<Estimate>,
    /// How long each host would take, in the plan's order.
    #[serde(default)]
    pub hosts: Vec<HostTime>,
    /// What people of the site notice while a host is down, although every check passes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}
