//! The ways out of a failure. The coordinator judges and words them, so that every screen shows the same list.

use serde::{Deserialize, Serialize};

use crate::{ClusterId, HostId, RolloutId, plan::PlanRequest, reason::Reason, text::shell_quote};

/// What a way out does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WayKind {
    /// Continue the halted rollout.
    Retry,
    /// Upgrade to a version with the fix.
    Fix,
    /// After a failed rollback: upgrade to the version that the host came from.
    Forward,
    Rollback,
    Restart,
    Acknowledge,
    /// Give the remaining hosts the version that the others have.
    Finish,
    /// Not known to this reader.
    #[serde(other)]
    Other,
}

impl WayKind {
    /// Those that `rollout repair` takes.
    pub const REPAIRS: [Self; 6] =
        [Self::Retry, Self::Fix, Self::Forward, Self::Rollback, Self::Restart, Self::Acknowledge];

    /// The value of `--way`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Retry => "retry",
            Self::Fix => "fix",
            Self::Forward => "forward",
            Self::Rollback => "rollback",
            Self::Restart => "restart",
            Self::Acknowledge => "acknowledge",
            Self::Finish => "finish",
            Self::Other => "other",
        }
    }
}

/// What an operator must accept before a way is taken.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "consent", content = "name")]
pub enum Consent {
    DiskRisk,
    LostRows,
    RollbackRisk,
    Vendor,
    CompatRisk,
    Proof,
    /// Of an object that lives only in memory.
    Loss(String),
    /// Of a check.
    Override(String),
}

impl Consent {
    /// The flag with which a script gives it to `rollout repair`.
    pub fn flag(&self) -> String {
        match self {
            Self::DiskRisk => "--accept-disk-risk".to_owned(),
            Self::LostRows => "--acknowledge-loss".to_owned(),
            Self::RollbackRisk => "--accept-rollback-risk REASON".to_owned(),
            Self::Vendor => "--vendor-confirmed REFERENCE".to_owned(),
            Self::CompatRisk => "--accept-compat-risk REASON".to_owned(),
            Self::Proof => "--accept-proof".to_owned(),
            Self::Loss(name) => format!("--accept-loss {}", shell_quote(name)),
            Self::Override(check) => format!("--override {check}=REASON"),
        }
    }
}

/// A consent, and what it risks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Risk {
    #[serde(flatten)]
    pub consent: Consent,
    pub text: String,
}

/// One command of a way out. Its reasons are placeholders.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WayStep {
    AddPackage,
    Continue { rollout: RolloutId, is_retry: bool },
    Abort { rollout: RolloutId, leave_down: bool, accept_disk_risk: bool },
    AcknowledgeLoss { rollout: RolloutId },
    AcknowledgeHost { host: HostId, cluster: Option<ClusterId>, clears_version: bool },
    Start(Box<PlanRequest>),
}

impl WayStep {
    pub fn command(&self) -> String {
        let flag = |is_set: &bool, flag: &'static str| if *is_set { flag } else { "" };
        match self {
            Self::AddPackage => "grayfin package add FILE".to_owned(),
            Self::Continue { rollout, is_retry } => {
                format!("grayfin rollout {} {rollout}", if *is_retry { "retry" } else { "resume" })
            }
            Self::Abort { rollout, leave_down, accept_disk_risk } => [
                &format!("grayfin rollout abort {rollout}"),
                flag(leave_down, " --leave-down --reason REASON"),
                flag(accept_disk_risk, " --accept-disk-risk"),
            ]
            .concat(),
            Self::AcknowledgeLoss { rollout } => {
                format!("grayfin rollout acknowledge-loss {rollout} --reason REASON")
            }
            Self::AcknowledgeHost { host, cluster, clears_version } => {
                let place =
                    cluster.as_ref().map_or_else(|| host.to_string(), |it| format!("{it}/{host}"));
                let version = flag(clears_version, " --clear-version");
                format!("grayfin host acknowledge {place}{version} --reason REASON")
            }
            Self::Start(request) => request.start_command() + " --watch",
        }
    }
}

/// One way out.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WayOut {
    pub kind: WayKind,
    /// What it does, and when to choose it.
    pub title: String,
    /// In order, with the consents that they need. Words in capitals are to be filled in.
    pub commands: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub risks: Vec<Risk>,
    /// What would refuse it now.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lacks: Vec<Reason>,
    /// What its package still waits for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub package_wait: Option<Reason>,
    /// Some checks cannot be judged before the abort, or before the start.
    #[serde(default)]
    pub unchecked: bool,
    /// The same as `commands`, for `rollout repair`. Statuses leave them out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<WayStep>,
}

/// What has failed in a cluster, and the ways out, best first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaysOut {
    pub cluster: ClusterId,
    /// The rollout that stands, if it has not ended.
    pub rollout: Option<RolloutId>,
    /// The command that ends it. Every way but a retry has it.
    pub abort: Option<String>,
    /// The hosts that have failed, or that the abort will record. Without any, the ways finish a rollout.
    pub failed_hosts: Vec<HostId>,
    /// What has failed, in sentences.
    pub failures: Vec<String>,
    /// Whether the database serves.
    pub serves: String,
    /// Whether it can wait.
    pub urgency: String,
    pub ways: Vec<WayOut>,
}

impl WaysOut {
    /// Whether `rollout repair` takes these ways. The others stop healthy hosts.
    pub const fn is_repair(&self) -> bool {
        self.rollout.is_some() || !self.failed_hosts.is_empty()
    }

    /// A way's commands, but for the abort that all share.
    pub fn own_commands<'a>(&'a self, way: &'a WayOut) -> impl Iterator<Item = &'a String> {
        way.commands.iter().filter(|command| Some(*command) != self.abort.as_ref())
    }

    pub fn has_command(&self, command: &String) -> bool {
        self.ways.iter().any(|way| way.commands.contains(command))
    }

    /// The line above the list.
    pub fn heading(&self) -> String {
        if self.is_repair() {
            format!("Type `{}`. It takes one of these ways out:", repair_command(&self.cluster))
        } else {
            format!("Left to do in {}, one of these:", self.cluster)
        }
    }

    /// What stands between the heading and the list.
    pub fn abort_note(&self) -> Option<String> {
        let abort = self.abort.as_ref()?;
        Some(format!("By hand, each but a retry begins with `{abort}`"))
    }

    /// A way in one sentence.
    pub fn describe(&self, way: &WayOut) -> String {
        let commands: Vec<String> = self.own_commands(way).map(|it| format!("`{it}`")).collect();
        format!("{}: {}", way.title, commands.join("; "))
    }

    /// What stands below the list.
    pub fn unchecked_note(&self) -> Option<&'static str> {
        let note = if self.abort.is_some() {
            "What cannot be known yet is checked after the abort."
        } else {
            "What cannot be known yet is checked at the start."
        };
        self.ways.iter().any(|way| way.unchecked).then_some(note)
    }
}

impl WayOut {
    /// Says what would refuse it.
    pub fn describe_lack(&self) -> Option<String> {
        let Reason { code, subject, evidence, .. } = self.lacks.first()?;
        Some(format!("not possible yet: {subject}: {evidence} ({code})"))
    }
}

pub fn repair_command(cluster: &ClusterId) -> String {
    format!("grayfin rollout repair {cluster}")
}

/// What `rollout repair` asks the coordinator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaysRequest {
    pub cluster: ClusterId,
    /// The cluster and the package are probed for this way first.
    pub probe: Option<WayKind>,
    /// The version with the fix, if the operator names one.
    pub fix: Option<crate::DdbVersion>,
    /// The checks that the operator overrides.
    pub overrides: Vec<String>,
}

impl WaysRequest {
    pub const fn new(cluster: ClusterId) -> Self {
        Self { cluster, probe: None, fix: None, overrides: Vec::new() }
    }
}
