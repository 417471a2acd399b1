//! The plan of a rollout: immutable content and order.

mod canary;
mod policy;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use self::policy::JOB_WAIT_MS;
pub use self::{
    canary::{CanaryOrder, CanarySpec, ReadProbe},
    policy::{JOB_WAITS_MAX, Policy, RecoveryPolicy, step_timeout_ms},
};
use crate::{
    CheckName, ClusterId, Code, DdbVersion, HostId, NodeAlias, RolloutId, RolloutKind,
    edited_files::{EditChoice, EditPlan},
    host::{BackupPart, MemoryObject, NodeSpec, PendingSetting},
    known_problems::KnownRisk,
    memory::{ObjectList, SHORT_JOBS},
    proofs::Compatibility,
    reason::{CheckReport, HasReasons, Reason},
    rollback::RollbackConsent,
    step::{Direction, Step},
    text::quoted,
};

/// How the software is replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UpgradeMode {
    /// Grayfin replaces it entry by entry, each rename journalled.
    Native,
    /// The site's `upgrade.sh` is driven.
    Script,
}

/// A check that an operator overrode.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Override {
    /// The check's name.
    pub gate: CheckName,
    /// The operator's reason.
    pub reason: String,
    /// The operator's name.
    pub by: String,
}

impl Override {
    pub fn any_for(overrides: &[Self], check: &CheckName) -> bool {
        overrides.iter().any(|it| it.gate == *check)
    }
}

/// The check whose override covers only the findings that were listed with it.
pub const HOST_CHECKS: &str = "host-checks";

/// The check whose override covers only the nodes that were down when it was given.
pub const NODES_UP: &str = "nodes-up";

/// The check whose override is the consent to a version that has failed.
pub const FAILED_VERSION: &str = "failed-version";

/// An override that names no check: failed hosts go outside the maintenance windows, and healthy
/// ones wait.
pub const REPAIR_WINDOW: &str = "repair-window";

/// The rows that the canary writes per second, unless a request says otherwise.
pub const CANARY_RATE: u32 = 100;

/// The subject of the finding that a host's loader refuses the new executable. Only staging finds it.
pub const LIBRARIES: &str = "libraries";

/// A finding of [`HOST_CHECKS`] that an operator accepted.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AcceptedFinding {
    pub host: HostId,
    pub code: Code,
    /// What it is about: a file, a node, a name.
    pub subject: String,
}

/// When the rollout pauses automatically.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PauseAfter {
    /// It runs to the end.
    Never,
    /// After the first host.
    First,
    /// After each host.
    Each,
}

/// The package, the same on every host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Package {
    /// File name in each host's package directory.
    pub file: String,
    /// SHA-256 in hex.
    pub sha256: String,
    /// The file's size in bytes.
    pub bytes: u64,
}

/// The controllers, data nodes and replicas that stay up while one host is down.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemainingCapacity {
    /// DolphinDB controllers that stay up.
    pub controllers: u32,
    /// All configured controllers.
    pub controllers_of: u32,
    /// Data nodes that stay up.
    pub data_nodes: u32,
    /// All configured data nodes.
    pub data_nodes_of: u32,
    /// The fewest current replicas that any chunk keeps on live nodes of other hosts.
    pub replicas_min: Option<u32>,
    /// Raft groups of data nodes: id, members that stay, members.
    pub groups: Vec<(String, u32, u32)>,
}

/// One host's part of the plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostPlan {
    pub host: HostId,
    /// Why the host has this position in the order.
    pub reason: String,
    /// What it runs now.
    pub from: Option<DdbVersion>,
    /// On the target already, or not named with `--host`: verified and skipped.
    pub already_done: bool,
    /// Every node of the host; all are stopped.
    pub nodes: Vec<NodeSpec>,
    /// It has the leading DolphinDB controller at planning time.
    pub has_leader: bool,
    /// What stays alive meanwhile.
    pub stays: RemainingCapacity,
    /// What is backed up.
    pub backup: Vec<BackupPart>,
    /// Where the backup goes.
    pub backup_dir: String,
    /// What would be lost from memory.
    pub memory: Vec<MemoryObject>,
    /// DolphinDB controllers whose version may not exit on SIGTERM, and whose kill an operator
    /// accepted by name: SIGKILL follows, regardless of `allow_kill`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub may_kill: Vec<NodeAlias>,
    /// How its software is replaced, where that differs from [`Plan::mode`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mode: Option<UpgradeMode>,
}

impl HostPlan {
    /// A host plan without nodes or facts: tests and tools fill in what they need.
    pub fn minimal(host: HostId) -> Self {
        Self {
            host,
            reason: String::new(),
            from: None,
            already_done: false,
            nodes: Vec::new(),
            has_leader: false,
            stays: RemainingCapacity::default(),
            backup: Vec::new(),
            backup_dir: String::new(),
            memory: Vec::new(),
            may_kill: Vec::new(),
            mode: None,
        }
    }
}

/// A host's lock for an external tool (`grayfin turn`): the same checks, but no upgrade.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MaintenanceTurn {
    /// The host that the tool may take down.
    pub host: HostId,
    /// The name of the tool's executable, without its arguments, which may be secrets.
    pub tool: String,
    /// The boot ID of the machine that runs the tool. A plan keeps it only if that machine is
    /// `host`: then a reboot proves that the tool has exited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boot_id: Option<String>,
    /// The client calls `RenewTurn` for as long as it waits or runs the tool. False only in
    /// stored plans of older builds.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub renews: bool,
    /// The tool reboots the host, perhaps after its own exit: the turn lasts until then.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reboots: bool,
}

impl std::fmt::Display for MaintenanceTurn {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "turn of {} for `{}`", self.host, self.tool)
    }
}

/// What an operator has chosen about one rollout.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Schedule {
    /// `--first`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first: Option<HostId>,
    /// `--not-before`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub not_before: Option<StartTime>,
    /// `--change`: the site's change ticket.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub change: Option<String>,
}

/// The time before which no host is stopped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartTime {
    /// Milliseconds since 1970.
    pub at_ms: u64,
    /// The same in RFC 3339, in the coordinator's zone; set by the coordinator.
    #[serde(default)]
    pub text: String,
}

impl Schedule {
    pub const fn is_empty(&self) -> bool {
        self.first.is_none() && self.not_before.is_none() && self.change.is_none()
    }
}

/// Appends a change ticket to a title.
pub fn with_change(title: String, change: Option<&str>) -> String {
    match change {
        Some(change) => format!("{title} (change {})", quoted(change)),
        None => title,
    }
}

/// The options of a request that its plan shows only merged with the configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestedOptions {
    pub mode: Option<UpgradeMode>,
    pub soak_ms: Option<u64>,
    pub recovery: Option<RecoveryPolicy>,
    pub allow_kill: bool,
    pub accept_compat_risk: Option<String>,
}

/// A plan. It is immutable, and identified by its hash.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// SHA-256 over the plan's JSON with this field empty.
    pub hash: String,
    pub cluster: ClusterId,
    pub target: DdbVersion,
    /// How the software is replaced where a host's part does not say otherwise.
    pub mode: UpgradeMode,
    pub package: Package,
    /// The plugin archives that are installed with it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub plugins: Vec<Package>,
    /// What the vendor publishes about this pair.
    pub compatibility: Compatibility,
    /// Hosts in order; which host has the leader is read again before each choice.
    pub hosts: Vec<HostPlan>,
    /// The overridden checks.
    pub overrides: Vec<Override>,
    /// Nodes that were down at planning time, if an operator overrode `nodes-up`: the override
    /// covers only these. Older plans have `None`, and there it covers any node at any time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub down: Option<Vec<NodeAlias>>,
    /// The findings at planning time, if an operator overrode `host-checks`: the override covers
    /// only these. Older plans and those of fleet rollouts have `None`, and there it covers
    /// any finding.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accepted_findings: Option<Vec<AcceptedFinding>>,
    /// Memory-only objects accepted by name, as `node/kind/name`.
    pub accepted_losses: Vec<String>,
    /// `--expect-back`: these may be stopped, and must exist again after the start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expected_back: Option<ObjectList>,
    /// `--accept-loss rows/DIGEST`: these may lose their rows or messages. It excuses no absence.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accepted_row_loss: Option<ObjectList>,
    /// `--expect-back NODE/batch_job/NAME`: a startup script submits these again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub expected_jobs: Vec<String>,
    /// `None` if no software is replaced, and in the plans of older coordinators.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub edits: Option<EditPlan>,
    /// How long to wait, and for what.
    #[serde(deserialize_with = "Policy::deserialize_stored")]
    pub policy: Policy,
    pub canary: CanarySpec,
    /// When to pause automatically.
    pub pause_after: PauseAfter,
    /// The step after which there is no automatic rollback.
    pub point_of_no_return: String,
    /// Set if the plan is a maintenance turn, not an upgrade; `target` is then the version that
    /// the host runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub turn: Option<MaintenanceTurn>,
    /// A rolling restart: there is no package and no step `upgrade`, and `target` is the newest
    /// version that the restarted hosts run.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restart: bool,
    /// In an isolation, the only nodes that are stopped. They stay down.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub isolated: Vec<NodeAlias>,
    /// Set if `target` is the version from before the last upgrade.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollback: Option<RollbackConsent>,
    /// See [`PlanRequest::repair`]. Such a rollout proves and clears no version.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub repair: Vec<HostId>,
    #[serde(default, skip_serializing_if = "Schedule::is_empty")]
    pub schedule: Schedule,
    /// The site's own check must pass, whichever coordinator leads.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub site_check: bool,
    /// What the operator answered when asked for the consents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consent_reason: Option<String>,
    /// `None` in the plans of older coordinators.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requested: Option<RequestedOptions>,
    /// The rollout in which the target has failed, if an operator overrode `failed-version`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accepted_failure: Option<RolloutId>,
    /// Hosts that run the target already, and must pass a soak before another host is stopped.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub soak_first: Vec<HostId>,
    /// The cluster's failed hosts at planning time.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failed_hosts: Vec<HostId>,
    /// Their recorded nodes, which may be down until their host is locked.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub failed_nodes: BTreeSet<NodeAlias>,
    /// The cluster's failed versions at planning time. Their backups displace none of a good
    /// version.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failed_versions: Vec<DdbVersion>,
    /// The nodes that the override of a probe covers, by check. Without an entry it covers all: in
    /// older plans, in those of fleet rollouts, and if no node had failed at the start.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub overridden_nodes: BTreeMap<String, BTreeSet<NodeAlias>>,
    /// What a restart was to change, at planning time.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub changed_settings: Vec<PendingSetting>,
    /// In a turn, the boot of its host at planning time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_boot_id: Option<String>,
    /// The risks of its assessment, as the operator was shown them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub known_risks: Vec<KnownRisk>,
    /// Only in the ledgers of older builds, in place of [`Policy::job_wait_ms`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub agent_job_wait_ms: Option<u64>,
}

/// What can be done if an upgrade goes wrong.
pub const UPGRADE_FALLBACK: &str = "A failed step is undone until the new version has started on its host. \
    After that there is no undo: abort, and upgrade to a version with the fix; or see \
    `grayfin help rollback`";

/// The same for a rollback.
const ROLLBACK_FALLBACK: &str = "If the older version fails, no other host is stopped. Abort, and \
                                 upgrade to a version with the fix";

/// The same if an operator has given up the undo of a host.
const NO_UNDO_FALLBACK: &str = "A host whose files were replaced has no undo: fix the cause, and \
                                retry. If the new version fails, upgrade to a version with the fix";

/// The name by which `--accept-loss` gives up the undo of a host whose files were replaced (S12).
pub fn undo_loss_name(host: &HostId) -> String {
    [host.as_str(), "/undo"].concat()
}

/// What can be done if a restart goes wrong.
const RESTART_FALLBACK: &str = "If a host does not start, no other one is stopped. Undo the \
                                change, retry, and restart the finished hosts again";

impl Plan {
    /// A plan without canary, overrides, windows or package digest, and with the default policy:
    /// tests and tools fill in what they need.
    pub fn minimal(cluster: ClusterId, target: DdbVersion, hosts: Vec<HostPlan>) -> Self {
        let package = Package { file: "p.zip".to_owned(), sha256: String::new(), bytes: 0 };
        Self {
            hash: String::new(),
            cluster,
            target,
            mode: UpgradeMode::Native,
            package,
            plugins: Vec::new(),
            compatibility: Compatibility {
                level: None,
                patch: true,
                why: String::new(),
                evidence: None,
            },
            hosts,
            overrides: Vec::new(),
            down: None,
            accepted_findings: None,
            accepted_losses: Vec::new(),
            expected_back: None,
            accepted_row_loss: None,
            expected_jobs: Vec::new(),
            edits: None,
            policy: Policy::default(),
            canary: CanarySpec::Off,
            pause_after: PauseAfter::Never,
            point_of_no_return: "start".to_owned(),
            turn: None,
            restart: false,
            isolated: Vec::new(),
            rollback: None,
            repair: Vec::new(),
            requested: None,
            accepted_failure: None,
            soak_first: Vec::new(),
            failed_hosts: Vec::new(),
            failed_nodes: BTreeSet::new(),
            failed_versions: Vec::new(),
            overridden_nodes: BTreeMap::new(),
            changed_settings: Vec::new(),
            host_boot_id: None,
            known_risks: Vec::new(),
            agent_job_wait_ms: None,
            site_check: false,
            consent_reason: None,
            schedule: Schedule::default(),
        }
    }

    /// The plan as a host's agent gets it: with that host's target, and its failed nodes accepted
    /// as down.
    #[must_use]
    pub fn for_host(&self, host: &HostId) -> Self {
        let mut plan = Self { target: self.target_of(host).clone(), ..self.clone() };
        if !self.failed_nodes.is_empty() {
            plan.down.get_or_insert_default().extend(self.failed_nodes.iter().cloned());
        }

        let nodes = self.host(host).map_or(&[][..], |it| &it.nodes);
        plan.expected_back =
            plan.expected_back.map(|it| it.for_nodes(nodes, &self.accepted_losses));
        plan.accepted_row_loss = plan.accepted_row_loss.map(|it| it.for_nodes(nodes, &[]));
        if let Some(edits) = &mut plan.edits {
            edits.hosts.retain(|it, _| it == host);
        }
        plan
    }

    /// The version that a host runs afterwards.
    pub fn target_of(&self, host: &HostId) -> &DdbVersion {
        let current_version = self.keeps_version(host).then(|| self.host(host)?.from.as_ref());
        current_version.flatten().unwrap_or(&self.target)
    }

    /// In a restart every host does, and in a repair those that it does not name.
    pub fn keeps_version(&self, host: &HostId) -> bool {
        self.kind().is_restart() || self.is_repair() && !self.repair.contains(host)
    }

    /// Whether it upgrades or rolls back only some failed hosts.
    pub const fn is_repair(&self) -> bool {
        !self.repair.is_empty()
    }

    /// Whether it neither stops nor judges a host that needs no work, unless that owes a soak.
    pub fn leaves_alone(&self, host: &HostId) -> bool {
        self.kind().starts_known_version() || self.keeps_version(host)
    }

    /// Whether it is a restart in a cluster whose hosts run different versions.
    pub fn is_mixed_restart(&self) -> bool {
        let mut versions = self.hosts.iter().filter_map(|host| host.from.as_ref());
        self.kind().is_restart()
            && versions
                .any(|it| !it.has_same_numbers(&self.target) || !it.has_same_variant(&self.target))
    }

    pub const fn kind(&self) -> RolloutKind {
        RolloutKind::from_flags(
            self.turn.is_some(),
            self.restart,
            self.rollback.is_some(),
            !self.isolated.is_empty(),
        )
    }

    /// The hosts that a restart, a rollback or a repair does not stop.
    pub fn untouched_hosts(&self) -> impl Iterator<Item = &HostId> {
        self.hosts
            .iter()
            .filter(|it| it.already_done && self.leaves_alone(&it.host))
            .map(|it| &it.host)
    }

    /// What can be done if the rollout goes wrong, in words for a change ticket.
    pub fn fallback(&self) -> &'static str {
        match self.kind() {
            _ if self.hosts_without_undo().next().is_some() => NO_UNDO_FALLBACK,
            RolloutKind::Restart => RESTART_FALLBACK,
            RolloutKind::Isolation => "A repair starts the nodes again",
            RolloutKind::Rollback => ROLLBACK_FALLBACK,
            RolloutKind::Upgrade | RolloutKind::Turn => UPGRADE_FALLBACK,
        }
    }

    pub fn ends_short_jobs(&self) -> bool {
        self.accepted_losses.iter().any(|it| it == SHORT_JOBS)
    }

    /// The code for objects that are missing from a host's list `now`, after a start. An operator's
    /// word that they would come back is no evidence against the version, nor is a persistence that
    /// somebody may have turned on by hand. A startup script that names an absent one is.
    pub fn code_for_missing(&self, missing: &[&MemoryObject], now: &[MemoryObject]) -> Code {
        let (absent, _) = MemoryObject::split_missing(missing, now);
        let rests_on_word = |object: &&MemoryObject| {
            self.expected_back.as_ref().is_some_and(|it| it.covers(object))
                || self.expected_jobs.contains(&object.loss_name())
        };
        if absent.iter().all(rests_on_word) { Code::NotRestored } else { Code::MemoryLoss }
    }

    /// Every value of `--accept-loss`.
    pub fn loss_consents(&self) -> Vec<String> {
        let row_loss = self.accepted_row_loss.iter().map(ObjectList::row_loss_name);
        self.accepted_losses.iter().cloned().chain(row_loss).collect()
    }

    /// Whether an operator has given up the undo of a host. A restart would start the replaced
    /// files, so it cannot.
    pub fn lacks_undo(&self, host: &HostId) -> bool {
        self.kind().replaces_software() && self.accepted_losses.contains(&undo_loss_name(host))
    }

    pub fn hosts_without_undo(&self) -> impl Iterator<Item = &HostId> {
        let pending = self.hosts.iter().filter(|it| !it.already_done).map(|it| &it.host);
        pending.filter(|host| self.lacks_undo(host))
    }

    /// The package and the plugin archives.
    pub fn files(&self) -> impl Iterator<Item = &Package> {
        std::iter::once(&self.package).chain(&self.plugins)
    }

    /// Finds a host's part.
    pub fn host(&self, host: &HostId) -> Option<&HostPlan> {
        self.hosts.iter().find(|it| &it.host == host)
    }

    pub fn is_overridden(&self, check: impl Into<CheckName>) -> bool {
        Override::any_for(&self.overrides, &check.into())
    }

    /// Whether an override of `host-checks` covers a finding.
    pub fn accepts_finding(&self, host: &HostId, code: Code, subject: &str) -> bool {
        let is_same = |finding: &AcceptedFinding| {
            (&finding.host, finding.code, finding.subject.as_str()) == (host, code, subject)
        };
        self.is_overridden(CheckName::HostChecks)
            && self.accepted_findings.as_ref().is_none_or(|findings| findings.iter().any(is_same))
    }

    /// See [`step_timeout_ms`]. After another tool's turn a person may have to start the nodes.
    pub fn step_timeout_ms(&self, step: Step, direction: Direction, nodes: usize) -> u64 {
        if self.kind().is_turn() && step == Step::Join {
            return self.policy.recover_timeout_ms;
        }
        // A host waits once for queries, and in either step for batch jobs.
        let waits = match (step, direction.is_undo()) {
            (Step::Quiesce, false) => JOB_WAITS_MAX + 1,
            (Step::Stop, false) => JOB_WAITS_MAX,
            _ => 0,
        };
        let waits_ms = self.extra_job_wait_ms().saturating_mul(waits.into());
        step_timeout_ms(step, direction, &self.policy, nodes).saturating_add(waits_ms)
    }

    pub fn job_wait_ms(&self) -> u64 {
        self.agent_job_wait_ms.unwrap_or(self.policy.job_wait_ms)
    }

    /// By how much that exceeds the default, for which the step's timeout has room.
    pub fn extra_job_wait_ms(&self) -> u64 {
        self.job_wait_ms().saturating_sub(JOB_WAIT_MS)
    }

    /// Returns every node's alias, in the plan's order.
    pub fn nodes(&self) -> impl Iterator<Item = &NodeAlias> {
        self.hosts.iter().flat_map(|host| host.nodes.iter().map(|node| &node.alias))
    }
}

/// An operator's request to plan or start a rollout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanRequest {
    pub cluster: ClusterId,
    /// The target version as typed; parsed strictly.
    pub target: String,
    /// How the software is replaced.
    pub mode: UpgradeMode,
    /// No mode was chosen: each host is upgraded in the mode that its agent is configured for.
    #[serde(default)]
    pub mode_of_hosts: bool,
    /// `--accept-compat-risk REASON`.
    #[serde(default)]
    pub accept_compat_risk: Option<String>,
    /// `--accept-proof`.
    #[serde(default)]
    pub accept_proof: bool,
    /// `--override GATE=REASON`.
    #[serde(default)]
    pub overrides: Vec<(String, String)>,
    /// `--accept-loss NODE/KIND/NAME`, or `rows/DIGEST`.
    #[serde(default)]
    pub accept_losses: Vec<String>,
    /// `--expect-back DIGEST`, or the name of a batch job. A fleet rollout passes on the digests of all its clusters.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub expect_back: Vec<String>,
    /// `--edited-files`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub edited_files: Option<EditChoice>,
    pub canary: CanarySpec,
    /// Limits that differ from the coordinator's own policy for the cluster.
    #[serde(default)]
    pub soak_ms: Option<u64>,
    /// `--recovery`.
    #[serde(default)]
    pub recovery: Option<RecoveryPolicy>,
    /// `--allow-kill`.
    #[serde(default)]
    pub allow_kill: bool,
    /// `--pause-after`.
    pub pause_after: PauseAfter,
    /// The requester; set by the coordinator from the certificate.
    #[serde(default)]
    pub by: String,
    /// `grayfin turn`. It has no `target`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub turn: Option<MaintenanceTurn>,
    /// A fleet rollout asks. Its overrides were given for all its clusters in advance, so they
    /// cover any finding.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub for_fleet: bool,
    /// `grayfin rollout restart`, with the hosts of `--host`; empty for all. It has no `target`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart: Option<Vec<HostId>>,
    /// With `restart` of one failed host: its data and compute nodes that are to be stopped and left
    /// down.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub isolate: Vec<NodeAlias>,
    /// A rollback. It has no `target` either.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollback: Option<RollbackConsent>,
    /// `--host` of an upgrade or a rollback: only these failed hosts; empty for the whole cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub repair: Vec<HostId>,
    /// The cluster has a site check; set by the coordinator from its configuration.
    #[serde(skip)]
    pub site_check: bool,
    /// What the operator answered when asked for the consents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consent_reason: Option<String>,
    #[serde(default, skip_serializing_if = "Schedule::is_empty")]
    pub schedule: Schedule,
}

impl PlanRequest {
    pub const fn kind(&self) -> RolloutKind {
        RolloutKind::from_flags(
            self.turn.is_some(),
            self.restart.is_some(),
            self.rollback.is_some(),
            !self.isolate.is_empty(),
        )
    }

    /// A minimal request: native mode, no canary, no overrides.
    pub fn new(cluster: ClusterId, target: impl Into<String>) -> Self {
        Self {
            cluster,
            target: target.into(),
            mode: UpgradeMode::Native,
            mode_of_hosts: false,
            accept_compat_risk: None,
            accept_proof: false,
            overrides: Vec::new(),
            accept_losses: Vec::new(),
            expect_back: Vec::new(),
            edited_files: None,
            canary: CanarySpec::Off,
            soak_ms: None,
            recovery: None,
            allow_kill: false,
            pause_after: PauseAfter::Never,
            by: String::new(),
            turn: None,
            for_fleet: false,
            restart: None,
            isolate: Vec::new(),
            rollback: None,
            repair: Vec::new(),
            site_check: false,
            consent_reason: None,
            schedule: Schedule::default(),
        }
    }
}

/// The response to a plan or preflight request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanResponse {
    /// The plan, where one could be made.
    pub plan: Option<Plan>,
    /// Every check that was evaluated.
    pub findings: Vec<CheckReport>,
    /// A rollout could start now.
    pub ready: bool,
    /// The known risks of the upgrade path; `None` from coordinators that cannot assess one.
    #[serde(default)]
    pub assessment: Option<crate::known_problems::Assessment>,
    /// A readable summary of all results; `None` from coordinators that do not produce one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preflight: Option<crate::status_view::Preflight>,
}

impl PlanResponse {
    /// For how long the chunk scan has run that the checks still lack, in milliseconds.
    pub fn scan_running_ms(&self) -> Option<u64> {
        self.preflight.as_ref()?.scan_running_ms
    }
}

impl HasReasons for PlanResponse {
    fn reasons_mut(&mut self) -> Vec<&mut Reason> {
        self.findings.reasons_mut()
    }
}
