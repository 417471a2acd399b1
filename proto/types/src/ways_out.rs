//! The ways out of a failure. The coordinator judges and words them, so that every screen shows the
//! same list.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{
    ClusterId, HostId, Remedy, RolloutId, consent::Risk, edited_files::EditChoice,
    plan::PlanRequest, reason::Reason,
};

/// What an operator wants after a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Goal {
    Continue,
    GoBack,
    OtherVersion,
    Stop,
}

impl Goal {
    /// In the order of their numbers on every screen.
    pub const ALL: [Self; 4] = [Self::Continue, Self::GoBack, Self::OtherVersion, Self::Stop];

    /// As in JSON.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Continue => "continue",
            Self::GoBack => "go_back",
            Self::OtherVersion => "other_version",
            Self::Stop => "stop",
        }
    }

    const fn label(self) -> &'static str {
        match self {
            Self::Continue => "continue",
            Self::GoBack => "go back",
            Self::OtherVersion => "another version",
            Self::Stop => "stop here",
        }
    }
}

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
    /// Upgrade or restart the remaining hosts.
    Finish,
    /// Restore a host on which the new version has never run.
    Undo,
    /// End the rollout, and start no other.
    Stop,
    /// Stop the failing nodes of a failed host, and leave them down.
    Isolate,
    /// Not known to this reader.
    #[serde(other)]
    Other,
}

impl WayKind {
    /// Those that `rollout repair` takes.
    pub const REPAIRS: [Self; 10] = [
        Self::Retry,
        Self::Restart,
        Self::Finish,
        Self::Undo,
        Self::Rollback,
        Self::Forward,
        Self::Fix,
        Self::Stop,
        Self::Isolate,
        Self::Acknowledge,
    ];

    pub const fn goal(self) -> Option<Goal> {
        match self {
            Self::Retry | Self::Restart | Self::Finish => Some(Goal::Continue),
            Self::Undo | Self::Rollback => Some(Goal::GoBack),
            Self::Forward | Self::Fix => Some(Goal::OtherVersion),
            Self::Stop => Some(Goal::Stop),
            Self::Isolate | Self::Acknowledge | Self::Other => None,
        }
    }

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
            Self::Undo => "undo",
            Self::Stop => "stop",
            Self::Isolate => "isolate",
            Self::Other => "other",
        }
    }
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
                let target =
                    cluster.as_ref().map_or_else(|| host.to_string(), |it| format!("{it}/{host}"));
                let version_flag = flag(clears_version, " --clear-version");
                format!("grayfin host acknowledge {target}{version_flag} --reason REASON")
            }
            Self::Start(request) if request.kind().is_isolation() => request.start_command(),
            Self::Start(request) => request.start_command() + " --watch",
        }
    }
}

/// One way out.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WayOut {
    pub kind: WayKind,
    /// That of its kind.
    #[serde(default)]
    pub goal: Option<Goal>,
    /// What it does, and when to choose it.
    pub title: String,
    /// In order, with the consents that they need. Words in capitals are to be filled in.
    pub commands: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub risks: Vec<Risk>,
    /// What would refuse it now.
    #[serde(rename = "lacks", default, skip_serializing_if = "Vec::is_empty")]
    pub blockers: Vec<Reason>,
    /// What its package still waits for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub package_wait: Option<Reason>,
    /// What becomes of edited files, and what was not checked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub edits_note: Option<String>,
    /// What else to read before taking it, such as the failures that it clears.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// Taken if its abort fails.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fallback: Option<WayStep>,
    /// Some checks cannot be judged before the abort, or before the start.
    #[serde(default)]
    pub unchecked: bool,
    /// The same as `commands`, for `rollout repair`. Statuses leave them out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<WayStep>,
}

/// What has become of the last upgrade, rollback or restart that was requested for a cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// Something has failed, or hosts remain.
    #[default]
    Open,
    Done,
    /// Every host runs the version from before.
    Undone,
    /// Not every node is seen to run, or rows are missing.
    #[serde(other)]
    Unknown,
}

/// A goal, with its best way or the reason why it has none.
#[derive(Debug, Clone, Copy)]
pub struct MenuItem<'a> {
    pub number: usize,
    pub goal: Goal,
    pub way: Result<&'a WayOut, &'a str>,
    pub is_recommended: bool,
}

impl MenuItem<'_> {
    /// `describe` words the way.
    pub fn text(&self, describe: impl Fn(&WayOut) -> String) -> String {
        let goal = self.goal.label();
        match self.way.map(describe) {
            Ok(way) if self.is_recommended => format!("{goal} (recommended): {way}"),
            Ok(way) => format!("{goal}: {way}"),
            Err(why) => format!("{goal} (not available): {why}"),
        }
    }
}

/// What has failed in a cluster, and the ways out, best first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaysOut {
    pub cluster: ClusterId,
    /// The rollout that stands, if it has not ended.
    pub rollout: Option<RolloutId>,
    /// The command that ends it. Every way but a retry has it.
    pub abort: Option<String>,
    /// That command has `--leave-down`.
    #[serde(default)]
    pub leaves_down: bool,
    /// The hosts that have failed, or that the abort will record. Without any, the ways finish a
    /// rollout.
    pub failed_hosts: Vec<HostId>,
    /// What has failed, in sentences.
    pub failures: Vec<String>,
    /// Whether the database serves.
    pub serves: String,
    /// Somebody has to act now.
    #[serde(default)]
    pub urgent: bool,
    /// The same in a sentence.
    pub urgency: String,
    pub ways: Vec<WayOut>,
    /// Why the other goals have no way.
    #[serde(default)]
    pub unavailable: BTreeMap<Goal, String>,
    /// Its best way never risks data.
    #[serde(default)]
    pub recommended: Option<Goal>,
    #[serde(default)]
    pub outcome: Outcome,
    /// The hosts that still lack the upgrade, rollback or restart.
    #[serde(default)]
    pub remaining_hosts: Vec<HostId>,
    /// These two in a sentence.
    #[serde(default)]
    pub progress: String,
    /// How failures are cleared by hand.
    #[serde(default)]
    pub notes: Vec<String>,
}

impl WaysOut {
    /// The four goals.
    pub fn menu(&self) -> impl Iterator<Item = MenuItem<'_>> {
        (1..).zip(Goal::ALL).map(|(number, goal)| {
            let why = self.unavailable.get(&goal);
            let why = why.map_or("this coordinator does not offer it", String::as_str);
            let way = self.ways.iter().find(|way| way.kind.goal() == Some(goal)).ok_or(why);
            MenuItem { number, goal, way, is_recommended: self.recommended == Some(goal) }
        })
    }

    /// The way that screens name above the goals: an isolation, while clients suffer and nothing
    /// better is at hand.
    pub fn leading_way(&self) -> Option<&WayOut> {
        self.ways.first().filter(|way| way.kind == WayKind::Isolate)
    }

    /// That way in a line, for screens that have no room for commands.
    pub fn leading_line(&self) -> Option<String> {
        let title = &self.leading_way()?.title;
        Some(format!("To relieve clients, `--way isolate`: {title}"))
    }

    /// The ways that screens name below the goals.
    pub fn other_ways(&self) -> impl Iterator<Item = &WayOut> {
        let ways = self.ways.iter().filter(|way| self.leading_way() != Some(way));
        ways.filter(|way| self.menu().all(|item| item.way != Ok(way)))
    }

    pub fn way(&self, kind: WayKind) -> Option<&WayOut> {
        self.ways.iter().find(|way| way.kind == kind)
    }

    /// Whether a rollout stands, or a host has failed.
    pub const fn is_repair(&self) -> bool {
        self.rollout.is_some() || !self.failed_hosts.is_empty()
    }

    pub fn has_command(&self, command: &String) -> bool {
        self.ways.iter().any(|way| way.commands.contains(command))
    }

    /// The line above the list.
    pub fn heading(&self) -> String {
        format!("Type `{}`, and choose one of these:", repair_command(&self.cluster))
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
    /// A way without risks, whose commands are those of its steps.
    pub fn new(kind: WayKind, title: String, steps: Vec<WayStep>) -> Self {
        Self {
            kind,
            goal: kind.goal(),
            title,
            commands: steps.iter().map(WayStep::command).collect(),
            risks: Vec::new(),
            blockers: Vec::new(),
            package_wait: None,
            edits_note: None,
            notes: Vec::new(),
            fallback: None,
            unchecked: false,
            steps,
        }
    }

    /// Its title and its commands.
    pub fn describe(&self) -> String {
        let commands: Vec<String> = self.commands.iter().map(|it| format!("`{it}`")).collect();
        format!("{}: {}", self.title, commands.join("; "))
    }

    /// Says what would refuse it.
    pub fn describe_lack(&self) -> Option<String> {
        let Reason { code, subject, evidence, .. } = self.blockers.first()?;
        Some(format!("not possible yet: {subject}: {evidence} ({code})"))
    }
}

pub fn repair_command(cluster: &ClusterId) -> String {
    format!("grayfin rollout repair {cluster}")
}

/// How the remedy of every halt ends.
pub fn halt_remedy(cluster: &ClusterId) -> Remedy {
    let command = repair_command(cluster);
    Remedy::from(format!("choose a way out with `{command}`")).with_command(command)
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
    /// `--edited-files`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub edited_files: Option<EditChoice>,
    /// Answer the goals in a pause and after a success too. The client only prints them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_preview: bool,
}

impl WaysRequest {
    pub const fn new(cluster: ClusterId) -> Self {
        Self {
            cluster,
            probe: None,
            fix: None,
            overrides: Vec::new(),
            edited_files: None,
            is_preview: false,
        }
    }
}
