//! Why something waits, is refused or is unknown: [`Code`], [`Reason`], [`Observed`], and the
//! results of checks.

use crate::consent::Consent;
use crate::{CheckName, remedy::Remedy};
use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};

/// A probed fact: known, or unknown with the reason. Unknown never counts as healthy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Observed<T> {
    /// The observed value.
    Known(T),
    /// It could not be determined; the text is a human-readable reason.
    Unknown(String),
}

impl<T> Observed<T> {
    /// Returns the value if it is known.
    pub const fn known(&self) -> Option<&T> {
        match self {
            Self::Known(value) => Some(value),
            Self::Unknown(_) => None,
        }
    }

    /// Returns the reason if it is unknown.
    pub fn why_unknown(&self) -> Option<&str> {
        match self {
            Self::Known(_) => None,
            Self::Unknown(why) => Some(why),
        }
    }
}

/// Who can resolve a [`Reason`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Responsible {
    /// Nobody has to do anything.
    #[serde(rename = "itself")]
    Automatic,
    /// The operator who runs the rollout.
    You,
    /// The host's administrator.
    HostAdmin,
    /// The DolphinDB administrator.
    DatabaseAdmin,
    /// The vendor of DolphinDB.
    Vendor,
    /// Not known to this reader.
    #[serde(other)]
    Somebody,
}

impl Responsible {
    /// For what no longer clears by itself.
    #[must_use]
    pub const fn or_operator(self) -> Self {
        if matches!(self, Self::Automatic) { Self::You } else { self }
    }

    /// A human-readable label.
    pub const fn describe(self) -> &'static str {
        match self {
            Self::Automatic => "automatically",
            Self::You => "you",
            Self::HostAdmin => "host admin",
            Self::DatabaseAdmin => "DolphinDB admin",
            Self::Vendor => "vendor",
            Self::Somebody => "somebody",
        }
    }
}

// Error codes. Each has a page `docs/errors/GFnnnn.md`; a test compares this list with the
// directory.
//
// Groups: 01 configuration and identity, 02 probing (facts), 03 checks before a rollout, 04 checks
// during it, 05 host steps, 06 lock and fencing, 07 coordinator and wire, 08 backup and restore,
// from GF0811 on fleets, 09 canary.

macro_rules! codes {
    ($($(#[$doc:meta])* $name:ident = $code:literal, $who:ident, $title:literal;)*) => {
        /// A reason that has a page of its own.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Code {
            $($(#[$doc])* #[doc = ""] #[doc = $title] $name,)*
        }

        impl Code {
            /// Every code, in order.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// Returns the text of the code: `GF0301`.
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$name => $code,)* }
            }

            /// Who can clear a reason with this code.
            pub const fn responsible(self) -> Responsible {
                match self { $(Self::$name => Responsible::$who,)* }
            }

            /// A one-line description of the code.
            pub const fn title(self) -> &'static str {
                match self { $(Self::$name => $title,)* }
            }
        }

        /// Matches a [`Code`]. Each arm calls the macro `$arm` with the code's text as a literal, as `include_str!`
        /// needs it.
        #[macro_export]
        macro_rules! match_code {
            ($value:expr, $arm:ident) => {
                match $value { $($crate::Code::$name => $arm!($code),)* }
            };
        }
    };
}

codes! {
    ConfigUnreadable = "GF0101", HostAdmin, "a configuration file cannot be read or has a bad line";
    NodesDiffer = "GF0102", DatabaseAdmin, "cluster.nodes differs between hosts or from the live configuration";
    BadIdentity = "GF0103", HostAdmin, "a certificate does not match the host, role or generation";
    ForbiddenName = "GF0104", HostAdmin, "a user, path or argument contains `dolphindb`, so the vendor's stop script would kill it";
    AgentLocked = "GF0105", HostAdmin, "another host agent works on this ledger or installation";
    JoinRefused = "GF0106", You, "the coordinators did not let somebody join";
    CredentialsRefused = "GF0201", DatabaseAdmin, "DolphinDB refused the user name or password";
    RightMissing = "GF0202", DatabaseAdmin, "the database account lacks a right";
    FactUnknown = "GF0203", Automatic, "a needed fact is unknown";
    FactStale = "GF0204", Automatic, "a needed fact is too old";
    AgentMissing = "GF0205", HostAdmin, "a host agent is not connected";
    NodeUnclaimed = "GF0206", HostAdmin, "a running node is claimed by no host agent, or by two";
    NodeDown = "GF0207", DatabaseAdmin, "a node is down";
    SharedHost = "GF0208", DatabaseAdmin, "several DolphinDB controllers of one cluster share a host";
    NodesMoved = "GF0209", HostAdmin, "nodes run from another directory than the configured one";
    CannotCheck = "GF0210", DatabaseAdmin, "Grayfin cannot check all objects or startup scripts of a node";
    UnknownVersion = "GF0301", You, "the new version is unknown or not written correctly";
    CompatRisk = "GF0302", You, "the vendor does not publish rolling upgrade for this pair of versions";
    PackageMissing = "GF0303", HostAdmin, "the package is not in the host's package directory";
    PackageCorrupt = "GF0304", HostAdmin, "the package is damaged or unusable";
    PackageWrongVersion = "GF0305", HostAdmin, "the package has another version than its name says";
    PackageDiffers = "GF0306", HostAdmin, "the package is not the same on all hosts";
    DiskTooSmall = "GF0307", HostAdmin, "a volume has too little disk space";
    LicenceExpired = "GF0308", Vendor, "the licence has expired: a stopped node would not start again";
    LicenceCap = "GF0309", Vendor, "the licence does not cover the target version";
    VariantMismatch = "GF0310", You, "the installed and the target build variants differ";
    PluginMismatch = "GF0311", DatabaseAdmin, "an installed plugin does not match the target version";
    Downgrade = "GF0312", You, "the target is older than what is installed";
    MajorLine = "GF0314", You, "servers of different major lines do not talk to each other";
    StartBlocked = "GF0315", DatabaseAdmin, "the target version would not start as the cluster is configured";
    MayNotRestart = "GF0316", HostAdmin, "a node that runs could not be started again, or not as the same node";
    InitScriptHidden = "GF0317", HostAdmin, "an old copy of dolphindb.dos would hide the new one";
    MountForgotten = "GF0319", HostAdmin, "a volume of the database is not mounted again after a reboot";
    SettingsSaved = "GF0320", HostAdmin, "a node would start with other settings than it runs with";
    StagingWatched = "GF0321", Automatic, "one host was prepared first, and its nodes are watched";
    StagingDisturbed = "GF0322", You, "nodes were restarted where a host was prepared";
    RootScript = "GF0323", HostAdmin, "a script that accounts other than root can change would run as root";
    CertificateEnds = "GF0324", HostAdmin, "a certificate expires soon";
    StartAtRisk = "GF0325", HostAdmin, "a node may be late to start again, or its start may not be seen";
    InitScriptChanged = "GF0326", HostAdmin, "the upgrade would replace what was added to dolphindb.dos";
    BackupsExposed = "GF0327", HostAdmin, "accounts other than root can change the backups of a host";
    UnitsStopToo = "GF0328", HostAdmin, "systemd stops other units together with a node";
    NodeWouldChange = "GF0329", HostAdmin, "a restart would change the address, directories or Raft groups of a node";
    ProofNew = "GF0330", You, "another cluster has proven this upgrade, and nobody has relied on that yet";
    PackageTravels = "GF0331", Automatic, "the package is on its way to the host";
    VersionsMixed = "GF0332", You, "a restart needs one version on every host";
    VersionFailed = "GF0333", You, "this version has failed before";
    UpgradeUnfinished = "GF0334", You, "the hosts run different versions, and no rollout is under way";
    RollbackRefused = "GF0335", You, "this rollback is not allowed";
    RollbackUnconfirmed = "GF0336", You, "a rollback of more than one host needs the vendor's confirmation";
    RollbackOffered = "GF0337", You, "you can attempt a rollback";
    SettingsNotCompared = "GF0338", You, "the settings of a controller cannot be compared before its restart";
    FilesEdited = "GF0339", You, "the package would replace files that were edited";
    StopCommandSkipped = "GF0340", HostAdmin, "a unit's stop command would be skipped, and does more than stop its node";
    QuorumAtRisk = "GF0401", DatabaseAdmin, "too few DolphinDB controllers would stay alive";
    ReplicaAtRisk = "GF0402", DatabaseAdmin, "a chunk would have no current replica on another host";
    GroupAtRisk = "GF0403", DatabaseAdmin, "a streaming or MVCC Raft group would lose its majority";
    PartitionCapacity = "GF0404", You, "too few data nodes would stay for new partitions";
    ChunksRecovering = "GF0405", Automatic, "chunks are recovering";
    ReplicasMissing = "GF0406", Automatic, "chunks have too few replicas";
    RecoveryRunning = "GF0407", Automatic, "recovery tasks are running";
    LeaderUnclear = "GF0408", Automatic, "the DolphinDB controllers do not agree on a leader";
    NotCaughtUp = "GF0409", Automatic, "a DolphinDB controller has not caught up";
    VersionNotReached = "GF0410", Automatic, "a node does not answer with the target version";
    MemoryLoss = "GF0411", You, "a restart would lose something that is only in memory";
    RecoveryWait = "GF0412", You, "the host would be down longer than DolphinDB waits before it copies its chunks";
    BaselineTooLarge = "GF0413", DatabaseAdmin, "too many chunks already differ from the replication factor";
    Soaking = "GF0414", Automatic, "the cluster is healthy, but not for long enough yet";
    ClusterBusy = "GF0415", You, "another rollout of this cluster is not finished";
    WindowClosed = "GF0416", Automatic, "no maintenance window is open";
    SettingsPending = "GF0417", Automatic, "a DolphinDB controller does not have its temporary settings, or is not restored yet";
    GroupBehind = "GF0418", Automatic, "a member of a Raft group of data nodes has not caught up";
    OtherTool = "GF0419", Automatic, "another tool is about to take a host down, or changes its software";
    TurnInDoubt = "GF0420", You, "nothing proves that the command of a turn has ended";
    TurnNotRenewed = "GF0421", Automatic, "nobody waits for a turn any more";
    TurnLost = "GF0422", You, "a command has lost its turn while it ran";
    NodeExited = "GF0423", You, "an upgraded node has exited or was restarted";
    NodeProbed = "GF0424", Automatic, "a node has not answered enough probes yet";
    NotServing = "GF0425", You, "an upgraded node does not answer queries";
    LastServing = "GF0426", You, "the next host has the last data node that answers queries or accepts writes";
    NodeSlow = "GF0427", You, "an upgraded node is much slower than before";
    WritesRefused = "GF0428", You, "an upgraded data node does not accept writes";
    ClockSkew = "GF0429", HostAdmin, "the clocks of a coordinator and of hosts differ";
    SiteCheckWaits = "GF0430", Automatic, "the site check has not passed yet";
    SiteCheckFailed = "GF0431", You, "the site check has failed";
    SiteCheckBroken = "GF0432", You, "the site check gives no answer";
    NodeLost = "GF0433", DatabaseAdmin, "a node has gone down unexpectedly";
    ExecutableReplaced = "GF0434", HostAdmin, "the executable on disk is not the one that runs";
    NoWindow = "GF0435", You, "no maintenance window will open";
    ClientsAffected = "GF0436", DatabaseAdmin, "clients keep using a node that fails";
    HostFailed = "GF0437", You, "a host has failed in a rollout, and has passed no soak since";
    OldNodeFails = "GF0438", You, "an old node fails queries beside upgraded ones";
    NodeHung = "GF0439", You, "a node has a process, and does not answer";
    SubscriptionFails = "GF0440", You, "a subscription on an upgraded node keeps failing or is stuck";
    JobDue = "GF0441", Automatic, "a scheduled job is due while the host would be down";
    PossibleOutage = "GF0442", DatabaseAdmin, "the database may have stopped serving, or a machine is lost";
    AwaitsAdmission = "GF0443", Automatic, "a host waits for the hook `admit`";
    HostOut = "GF0444", You, "a host is out of the load balancer, or a failed one is not";
    ReplicationStopped = "GF0445", DatabaseAdmin, "replication between clusters has stopped";
    GraphStopped = "GF0446", DatabaseAdmin, "a stream graph does not run again";
    WritesFail = "GF0447", DatabaseAdmin, "no data node accepts the canary's writes";
    FeedStopped = "GF0448", You, "a subscription is gone, or gets no messages any more";
    WorkloadFails = "GF0449", DatabaseAdmin, "part of the workload keeps failing, or test rows are lost";
    RowsInMemory = "GF0450", You, "a restart would lose rows that are only in memory";
    JobsOverlap = "GF0451", You, "a host is never without a batch job";
    NotRestored = "GF0453", You, "your scripts have not restored an object in memory";
    AwaitingObjects = "GF0454", Automatic, "objects in memory are not back yet";
    StepTimeout = "GF0501", You, "a step took longer than its limit";
    StopFailed = "GF0502", You, "a process did not end";
    ProcessAppeared = "GF0503", You, "a DolphinDB process appeared while none may run";
    UpgradeFailed = "GF0504", You, "the software was not replaced as it should be";
    StartFailed = "GF0505", You, "a node did not start";
    JoinFailed = "GF0506", You, "a node started but did not become ready with the target version";
    GuardRefused = "GF0507", You, "the host agent's own check refused to take a node down";
    NoPermit = "GF0508", You, "the leading coordinator gave no permission to stop a node";
    UndoFailed = "GF0509", You, "a failed step could not be undone";
    UndoImpossible = "GF0510", You, "the new version may have been started, so the upgrade cannot be undone";
    ScriptFailed = "GF0511", You, "the site's script failed or did not do what it says";
    HostRestarted = "GF0512", You, "the machine restarted in the middle of an upgrade";
    StopScriptTooWide = "GF0513", HostAdmin, "the stop script would match processes beyond this installation";
    Aborted = "GF0514", You, "an operator aborted the rollout";
    VolumeSilent = "GF0515", HostAdmin, "a step waits for a volume that does not answer";
    WrongAccount = "GF0516", HostAdmin, "something else has started a node under another account";
    StartObstructed = "GF0517", HostAdmin, "something on the host keeps a node from starting";
    StartupScriptRegressed = "GF0518", You, "a startup script fails that completed before";
    StartupScriptFailed = "GF0519", You, "a startup script fails, and may have failed before";
    WrongDirectory = "GF0520", HostAdmin, "a node was started on the wrong directory";
    HookFailed = "GF0521", You, "a hook of the site failed";
    PromiseMissing = "GF0601", Automatic, "a host agent has not promised the fencing token";
    TokenStale = "GF0602", You, "an order or a command is out of date";
    LockOpen = "GF0603", Automatic, "a lock is open";
    StaleLedger = "GF0604", You, "a host agent's ledger was lost or replaced by an older copy";
    LedgerCorrupt = "GF0605", HostAdmin, "the ledger is damaged";
    LockBroken = "GF0606", You, "an operator broke the lock";
    PoweredOff = "GF0607", You, "an operator declared the host dead";
    TurnTaken = "GF0608", Automatic, "another tool has the turn of a host";
    StateDiverged = "GF0609", You, "a coordinator's state differs from its group's";
    HostLeftDown = "GF0610", You, "a host was left down, so no other one is stopped";
    LeaveDownRefused = "GF0611", You, "the host cannot be left down";
    NotLeader = "GF0701", Automatic, "this coordinator does not lead";
    NoQuorum = "GF0702", Automatic, "the coordinators have no majority: the outcome is unknown";
    BadRequest = "GF0703", You, "the request is not valid";
    NoSuchObject = "GF0704", You, "what was asked for does not exist";
    WrongState = "GF0705", You, "the present state must change first";
    Unreachable = "GF0706", You, "no coordinator could be reached";
    StoreDamaged = "GF0707", You, "the coordinator's store is damaged";
    NotAllowed = "GF0708", You, "the certificate's role does not allow this";
    GroupChange = "GF0709", You, "the coordinators' group cannot be changed in this way";
    CoordinatorRefused = "GF0710", You, "a coordinator has an older state or group";
    TooManyHosts = "GF0711", You, "the coordinator serves no more host agents";
    NotificationFailed = "GF0721", You, "a notification could not be sent";
    BackupIncomplete = "GF0801", You, "a backup is incomplete or damaged";
    BackupSourceChanged = "GF0802", You, "a source changed while it was copied";
    RestoreRefused = "GF0803", You, "a restore in place is not allowed now";
    RestoreUnfinished = "GF0804", You, "a restore in place was interrupted";
    PartnerBusy = "GF0811", Automatic, "a cluster that is never upgraded at the same time is being upgraded";
    FleetRolloutHeld = "GF0812", You, "the fleet rollout is paused, or has a problem";
    QueuedInFleet = "GF0813", Automatic, "the cluster's turn in the fleet rollout has not come";
    ApprovalMissing = "GF0814", You, "a wave waits for a person's approval";
    CanaryLoss = "GF0901", You, "an acknowledged row of the canary is missing";
    CanaryDown = "GF0902", Automatic, "the canary cannot write";
    LossUnacknowledged = "GF0903", You, "rows were lost, and nobody has acknowledged that";
    RowsUnverified = "GF0904", You, "the canary's rows were not read back";
    Internal = "GF9999", You, "a fault in Grayfin itself";
}

impl Code {
    /// Finds a code by its text.
    pub fn from_text(text: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|code| code.as_str() == text)
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl Serialize for Code {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl<'de> Deserialize<'de> for Code {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        // A newer peer may send codes that we do not know; its texts are still usable.
        Ok(Self::from_text(&text).unwrap_or(Self::Internal))
    }
}

// Named checks that pass, wait or block, always with reasons.
//
// Decisions about a reason depend on its `Code` and on the observed facts, never on its texts:
// those are for people.

/// Why something waits or is refused: the one object that every surface shows.
///
/// The texts are stored with the code, not derived from it for display: they name hosts, files and
/// commands.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reason {
    /// The code, with a page in `docs/errors`.
    pub code: Code,
    /// What it is about: a host, node, chunk path, file with line.
    pub subject: String,
    /// What was seen.
    pub evidence: String,
    /// What clears it, with the exact command where there is one.
    #[serde(flatten)]
    pub remedy: Remedy,
    /// What an operator can accept in place of the remedy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cleared_by: Option<Box<Consent>>,
    /// How many more like it its check has left out. The evidence says so too.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub omitted: usize,
    /// The placeholder values of evidence and remedy, by name. A coordinator adds them when it
    /// sends the reason out. They are not stored: the effect of a command on the state must
    /// not depend on a build's catalogue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub facts: Option<BTreeMap<String, String>>,
}

const fn is_zero(count: &usize) -> bool {
    *count == 0
}

/// A document with reasons in it.
pub trait HasReasons {
    /// All reasons in the document.
    fn reasons_mut(&mut self) -> Vec<&mut Reason>;
}

impl HasReasons for CheckReport {
    fn reasons_mut(&mut self) -> Vec<&mut Reason> {
        match &mut self.decision {
            CheckDecision::Pass => Vec::new(),
            CheckDecision::Wait { reasons } | CheckDecision::Block { reasons } => {
                reasons.iter_mut().collect()
            }
        }
    }
}

impl<T: HasReasons> HasReasons for Vec<T> {
    fn reasons_mut(&mut self) -> Vec<&mut Reason> {
        self.iter_mut().flat_map(T::reasons_mut).collect()
    }
}

/// The subject of a reason. It is opaque, and only compared with another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReasonKey<'a>(&'a str);

impl Reason {
    pub fn new(
        code: Code,
        subject: impl Into<String>,
        evidence: impl Into<String>,
        remedy: impl Into<Remedy>,
    ) -> Self {
        let subject = subject.into();
        let evidence = evidence.into();
        let remedy = remedy.into();
        Self { code, subject, evidence, remedy, cleared_by: None, omitted: 0, facts: None }
    }

    #[must_use]
    pub fn with_consent(self, consent: Consent) -> Self {
        Self { cleared_by: Some(Box::new(consent)), ..self }
    }

    /// For a wait that has lasted too long: the remedy keeps its advice, and no longer says that
    /// nobody has to act.
    pub fn withdraw_promise(&mut self) {
        self.remedy = std::mem::take(&mut self.remedy).without_promise();
        if self.remedy.is_empty() {
            self.remedy =
                format!("`grayfin help {code}` says what to check", code = self.code).into();
        }
    }

    /// Appends a clause to the remedy.
    pub fn add_advice(&mut self, advice: impl Into<Remedy>) {
        self.remedy = std::mem::take(&mut self.remedy).then(advice);
    }

    /// Whether its subject is this node.
    pub fn is_about(&self, node: &crate::NodeAlias) -> bool {
        self.subject_key() == ReasonKey(node.as_str())
    }

    /// The subject, as a key that distinguishes reasons with the same code.
    pub const fn subject_key(&self) -> ReasonKey<'_> {
        ReasonKey(self.subject.as_str())
    }
}

/// The result of a check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "decision")]
pub enum CheckDecision {
    /// Nothing blocks.
    #[serde(rename = "go")]
    Pass,
    /// Wait and check again: it may clear automatically.
    #[serde(rename = "hold")]
    Wait {
        /// Why; never empty.
        reasons: Vec<Reason>,
    },
    /// It will not clear without a person.
    #[serde(rename = "stop")]
    Block {
        /// Why; never empty.
        reasons: Vec<Reason>,
    },
}

impl CheckDecision {
    pub const fn is_pass(&self) -> bool {
        matches!(self, Self::Pass)
    }

    /// Returns the reasons, none for [`CheckDecision::Pass`].
    pub fn reasons(&self) -> &[Reason] {
        match self {
            Self::Pass => &[],
            Self::Wait { reasons } | Self::Block { reasons } => reasons,
        }
    }
}

/// One check's result, as preflight and `explain` list it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckReport {
    /// The check's name, e.g. `controller-quorum`.
    pub gate: CheckName,
    /// The safety rule it serves, e.g. `S4`.
    pub rule: String,
    pub decision: CheckDecision,
    /// An operator overrode the check, with this reason.
    pub overridden: Option<String>,
    /// What the operator should know although the check passes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// It could not look at all that it is about. The note says why.
    #[serde(default)]
    pub skipped: bool,
}
