//! The one table that says what a [`Code`] means for waits, alarms, hosts, versions and fleets (S7).
//!
//! The table has no default: a new code does not compile without its row. If you cannot tell whose
//! fault it is, take `unknown`.

use grayfin_types::Code;

use self::{
    FleetStop::{AfterStart, Always, Never},
    Recording::{AfterReadBack, AtAbort, AtAbortOfHalt, AtFailedStart, AtHalt, AtOnce},
    Urgency::{CanWait, Urgent},
};
use crate::state::{
    deadlines::WaitClass::{
        self, Feed, Holder, Job, Other, Pause, Person, Recovery, Schedule, Soak, StagingWatch, Step,
    },
    gate::Gate,
};

/// Whose fault it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// An upgraded node shows it. It fails the host, and blames the version in every cluster.
    Node,
    /// It fails the host, and blames the version in this cluster only.
    Unknown,
    /// The site's machines, files, scripts or operators. It fails nothing.
    Site,
    /// Grayfin itself. It fails nothing.
    Own,
    /// Nothing has failed.
    Wait,
}

/// When a failure is recorded. Whatever has halted a rollout is recorded at its abort at the
/// latest, if it still stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Recording {
    /// When it is seen.
    AtOnce,
    /// When a step fails with it after the first start.
    AtFailedStart,
    /// When it halts the rollout.
    AtHalt,
    /// At an abort, even if the rollout only waited for it.
    AtAbort,
    /// At an abort, if it has halted the rollout.
    AtAbortOfHalt,
    /// When an ended rollout has read its rows back for the last time.
    AfterReadBack,
}

/// Whether a halt stops all clusters of a fleet rollout. That is cheap and one command ends it, so
/// it takes less evidence than a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FleetStop {
    Never,
    /// If the new version may have been started on the locked host.
    AfterStart,
    Always,
}

/// Whether somebody must get up for a failure that stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Urgency {
    /// Clients fail or data is lost, even though every node may be up.
    Urgent,
    /// Any harm shows in the cluster's health. Beside a cluster that serves, it can wait.
    CanWait,
}

/// How a failure is recorded and cleared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FailureRule {
    pub recording: Recording,
    /// The check that can see it. A soak clears the host only if this check has judged it.
    pub check: Gate,
}

/// A row of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "independent columns of a table")]
pub struct CodePolicy {
    pub cause: Cause,
    pub urgency: Urgency,
    /// `None` if it fails nothing.
    pub failure: Option<FailureRule>,
    pub fleet_stop: FleetStop,
    /// It fails the host, and is no evidence against the version.
    pub spares_version: bool,
    /// It results from probing the nodes that are up. A host that is refused its stop for it goes
    /// back into the queue.
    pub is_probe_result: bool,
    /// A rollback is offered while it holds a rollout back, also before anything is recorded.
    pub offers_rollback: bool,
    /// The clock and the deadline of a wait with this code.
    pub wait_class: WaitClass,
    /// It is an alarm about a cluster, and no wait of a rollout.
    pub is_alarm: bool,
    /// It only postpones a host. That may last for days, and the host is queued again.
    pub is_postponement: bool,
    /// It is known to end without a person. An unknown fact or a neighbour's rollout may last.
    pub is_transient: bool,
    /// Every healthy restart brings it, so the short log abridges it.
    pub is_routine: bool,
    /// A host cannot be observed, and may be fine.
    pub is_unobserved: bool,
    /// A request for a permit is kept open for it, and not refused.
    pub clears_in_seconds: bool,
}

const fn blameless(
    cause: Cause,
    urgency: Urgency,
    wait_class: WaitClass,
    fleet_stop: FleetStop,
) -> CodePolicy {
    CodePolicy {
        cause,
        urgency,
        failure: None,
        fleet_stop,
        spares_version: false,
        is_probe_result: false,
        offers_rollback: false,
        wait_class,
        is_alarm: false,
        is_postponement: false,
        is_transient: false,
        is_routine: false,
        is_unobserved: false,
        clears_in_seconds: false,
    }
}

const fn unknown(check: Gate, urgency: Urgency, wait_class: WaitClass) -> CodePolicy {
    let failure = Some(FailureRule { recording: AtAbortOfHalt, check });
    CodePolicy { failure, ..blameless(Cause::Unknown, urgency, wait_class, AfterStart) }
}

const fn node(check: Gate, urgency: Urgency, wait_class: WaitClass) -> CodePolicy {
    CodePolicy { cause: Cause::Node, fleet_stop: Always, ..unknown(check, urgency, wait_class) }
}

const fn site(urgency: Urgency, wait_class: WaitClass) -> CodePolicy {
    blameless(Cause::Site, urgency, wait_class, Never)
}

const fn own(urgency: Urgency, wait_class: WaitClass) -> CodePolicy {
    blameless(Cause::Own, urgency, wait_class, AfterStart)
}

const fn wait(urgency: Urgency, wait_class: WaitClass) -> CodePolicy {
    blameless(Cause::Wait, urgency, wait_class, AfterStart)
}

impl CodePolicy {
    const fn recorded(mut self, recording: Recording) -> Self {
        if let Some(rule) = &mut self.failure {
            rule.recording = recording;
        }
        self
    }

    const fn stops_fleet(self, fleet_stop: FleetStop) -> Self {
        Self { fleet_stop, ..self }
    }

    const fn spares_version(self) -> Self {
        Self { spares_version: true, ..self }
    }

    const fn probed(self) -> Self {
        Self { is_probe_result: true, ..self }
    }

    const fn offers_rollback(self) -> Self {
        Self { offers_rollback: true, ..self }
    }

    const fn alarm(self) -> Self {
        Self { is_alarm: true, ..self }
    }

    const fn postpones(self) -> Self {
        Self { is_postponement: true, ..self }
    }

    const fn transient(self) -> Self {
        Self { is_transient: true, ..self }
    }

    const fn routine(self) -> Self {
        Self { is_routine: true, ..self }
    }

    const fn unobserved(self) -> Self {
        Self { is_unobserved: true, ..self }
    }

    const fn clears_in_seconds(self) -> Self {
        Self { clears_in_seconds: true, ..self }
    }

    /// The check that can see this failure.
    pub fn check(self) -> Option<Gate> {
        self.failure.map(|rule| rule.check)
    }

    /// Whether it is about objects in memory that a host lacks, or would lose.
    pub fn lacks_objects(self) -> bool {
        self.check() == Some(Gate::MemoryLoss)
    }

    pub fn is_recorded(self, recording: Recording) -> bool {
        self.failure.is_some_and(|rule| rule.recording == recording)
    }

    /// Whether it is recorded only if it still stands when its halt is aborted.
    pub fn is_pending_at_halt(self) -> bool {
        self.failure.is_some_and(|rule| match rule.recording {
            AtFailedStart | AtAbort | AtAbortOfHalt => true,
            AtOnce | AtHalt | AfterReadBack => false,
        })
    }

    /// Whether a start has failed for a cause that was found on the host.
    pub fn is_obstructed_start(self) -> bool {
        self.cause == Cause::Unknown && self.is_recorded(AtFailedStart)
    }

    /// Whether the node runs, and fails its clients.
    pub fn fails_clients(self) -> bool {
        self.cause == Cause::Node && self.is_recorded(AtHalt)
    }

    /// Whether the hook `withdraw` runs for the node's host: it has crashed, or fails its clients.
    pub fn withdraws_host(self) -> bool {
        self.fails_clients() || self.cause == Cause::Node && self.is_recorded(AtOnce)
    }

    /// `has_started` is whether the new version may have been started on the locked host.
    pub const fn stops_fleet_rollout(self, has_started: bool) -> bool {
        match self.fleet_stop {
            Never => false,
            AfterStart => has_started,
            Always => true,
        }
    }
}

/// Each row names the code's cause, its urgency and the class of its wait.
#[expect(clippy::too_many_lines, reason = "one table, grouped by cause")]
pub const fn code_policy(code: Code) -> CodePolicy {
    match code {
        // An upgraded node does not work.
        Code::NodeExited => node(Gate::StaysUp, CanWait, Person).recorded(AtOnce).probed(),
        Code::NotServing => node(Gate::Serves, Urgent, Person).recorded(AtHalt).probed(),
        Code::WritesRefused => node(Gate::AcceptsWrites, Urgent, Person).recorded(AtHalt).probed(),
        Code::NodeSlow => {
            node(Gate::Latency, CanWait, Person).recorded(AtAbort).probed().offers_rollback()
        }
        Code::SubscriptionFails => {
            node(Gate::Subscriptions, Urgent, Person).recorded(AtAbort).probed().offers_rollback()
        }
        // An old node may hang too, in its stop.
        Code::NodeHung => {
            node(Gate::StaysUp, CanWait, Person).recorded(AtAbort).stops_fleet(AfterStart)
        }
        Code::StartFailed | Code::JoinFailed => {
            node(Gate::Versions, CanWait, Person).recorded(AtFailedStart)
        }
        Code::VersionNotReached => node(Gate::Versions, CanWait, Other).recorded(AtFailedStart),
        Code::StartupScriptRegressed => node(Gate::Versions, Urgent, Person),
        // These also hold a host back before its first start.
        Code::StepTimeout => {
            node(Gate::Versions, CanWait, Step).recorded(AtFailedStart).stops_fleet(AfterStart)
        }
        Code::MemoryLoss => node(Gate::MemoryLoss, Urgent, Person).stops_fleet(AfterStart),
        Code::CanaryLoss => node(Gate::Canary, Urgent, Person).recorded(AfterReadBack),

        // The cluster does not work, and nobody knows why.
        Code::SiteCheckFailed => {
            unknown(Gate::SiteCheck, Urgent, Person).recorded(AtHalt).probed().stops_fleet(Always)
        }
        Code::WritesFail => unknown(Gate::AcceptsWrites, Urgent, Person)
            .recorded(AtAbort)
            .probed()
            .offers_rollback(),
        // The cause is the host's, but the new version has not shown that it starts.
        Code::StartObstructed => unknown(Gate::Versions, CanWait, Person).recorded(AtFailedStart),
        // It answers its clients from an empty state.
        Code::WrongDirectory => unknown(Gate::Versions, Urgent, Person).recorded(AtFailedStart),
        Code::OldNodeFails => {
            unknown(Gate::OldNodesServe, Urgent, Person).stops_fleet(Always).offers_rollback()
        }
        Code::ChunksRecovering => {
            unknown(Gate::ChunksSettled, CanWait, Recovery).transient().routine()
        }
        Code::ReplicasMissing => unknown(Gate::ReplicasWhole, CanWait, Recovery).routine(),
        Code::ReplicaAtRisk => unknown(Gate::ReplicasWhole, CanWait, Person),
        Code::RecoveryRunning => {
            unknown(Gate::RecoveryIdle, CanWait, Recovery).transient().routine()
        }
        Code::LeaderUnclear => {
            unknown(Gate::LeaderClear, CanWait, Other).routine().clears_in_seconds()
        }
        Code::NotCaughtUp => {
            unknown(Gate::ControllersCaughtUp, CanWait, Other).transient().routine()
        }
        Code::QuorumAtRisk => unknown(Gate::ControllersCaughtUp, CanWait, Person),
        Code::GroupBehind => unknown(Gate::GroupsCaughtUp, CanWait, Other).routine(),
        Code::GroupAtRisk => unknown(Gate::GroupsCaughtUp, CanWait, Person),
        Code::GraphStopped => unknown(Gate::StreamGraphs, Urgent, Person),
        // Only an operator has said that these objects would come back.
        Code::NotRestored => unknown(Gate::MemoryLoss, CanWait, Person).spares_version(),
        Code::NodeLost | Code::PossibleOutage => unknown(Gate::NodesUp, Urgent, Person).alarm(),
        Code::NodeDown | Code::PartitionCapacity => unknown(Gate::NodesUp, CanWait, Person),
        Code::ScriptFailed
        | Code::UpgradeFailed
        | Code::StopFailed
        | Code::GuardRefused
        | Code::StartBlocked
        | Code::PluginMismatch => unknown(Gate::Versions, CanWait, Person),

        // The site has to mend it, whatever the version.
        Code::AgentMissing => site(CanWait, Person).unobserved().clears_in_seconds(),
        Code::StaleLedger
        | Code::LedgerCorrupt
        | Code::DiskTooSmall
        | Code::HostRestarted
        | Code::HookFailed
        | Code::WrongAccount
        | Code::PoweredOff
        | Code::BackupIncomplete
        | Code::BackupSourceChanged
        | Code::Aborted
        | Code::LossUnacknowledged => site(CanWait, Person),
        Code::LockBroken => site(CanWait, Person).postpones(),
        // Nothing of the new version has run yet, but the same package goes to every cluster.
        Code::StagingDisturbed => site(CanWait, Person).stops_fleet(Always),
        // Any downtime can stop replication. After an abort the host must still pass a soak, so
        // the next rollout waits for replication too.
        Code::ReplicationStopped => site(Urgent, Person).stops_fleet(AfterStart),
        // Nothing shows that the version has caused these.
        Code::FeedStopped => site(Urgent, Feed).stops_fleet(AfterStart),
        Code::StartupScriptFailed => site(Urgent, Person).stops_fleet(AfterStart),
        Code::ConfigUnreadable
        | Code::NodesDiffer
        | Code::ForbiddenName
        | Code::AgentLocked
        | Code::JoinRefused
        | Code::RightMissing
        | Code::NodeUnclaimed
        | Code::NodesMoved
        | Code::SharedHost
        | Code::PackageMissing
        | Code::PackageCorrupt
        | Code::PackageWrongVersion
        | Code::PackageDiffers
        | Code::LicenceExpired
        | Code::LicenceCap
        | Code::MayNotRestart
        | Code::InitScriptHidden
        | Code::MountForgotten
        | Code::SettingsSaved
        | Code::RootScript
        | Code::CertificateEnds
        | Code::StartAtRisk
        | Code::InitScriptChanged
        | Code::FilesEdited
        | Code::RowsInMemory
        | Code::JobsOverlap
        | Code::BackupsExposed
        | Code::UnitsStopToo
        | Code::StopCommandSkipped
        | Code::CannotCheck
        | Code::NodeWouldChange
        | Code::SiteCheckBroken
        | Code::ExecutableReplaced
        | Code::ProcessAppeared
        | Code::StopScriptTooWide
        | Code::VolumeSilent
        | Code::TurnInDoubt
        | Code::TurnLost
        | Code::NotificationFailed
        | Code::RestoreUnfinished => site(CanWait, Person).stops_fleet(AfterStart),
        Code::BadIdentity | Code::ClockSkew => {
            site(CanWait, Person).stops_fleet(AfterStart).postpones()
        }
        Code::CredentialsRefused => site(CanWait, Person).stops_fleet(AfterStart).unobserved(),

        // The cause is in Grayfin itself.
        // A fault in Grayfin would reach every cluster.
        Code::Internal => own(CanWait, Person).stops_fleet(Always),
        Code::NoPermit
        | Code::UndoFailed
        | Code::UndoImpossible
        | Code::TokenStale
        | Code::StateDiverged
        | Code::Unreachable
        | Code::StoreDamaged
        | Code::GroupChange
        | Code::CoordinatorRefused
        | Code::TooManyHosts => own(CanWait, Person),
        Code::NotLeader | Code::NoQuorum => own(CanWait, Other),

        // Nothing has failed: a wait, a refused request, or advice.
        Code::LastServing => wait(CanWait, Person).probed().stops_fleet(Always),
        Code::AwaitingObjects => wait(CanWait, Step),
        Code::CanaryDown => wait(CanWait, Other).stops_fleet(Never),
        Code::FactUnknown | Code::FactStale => {
            wait(CanWait, Other).unobserved().clears_in_seconds()
        }
        Code::UnknownVersion
        | Code::CompatRisk
        | Code::VariantMismatch
        | Code::Downgrade
        | Code::MajorLine
        | Code::ProofNew
        | Code::VersionsMixed
        | Code::UpgradeUnfinished
        | Code::RollbackRefused
        | Code::RollbackUnconfirmed
        | Code::RollbackOffered
        | Code::SettingsNotCompared
        | Code::RecoveryWait
        | Code::BaselineTooLarge
        | Code::ClusterBusy
        | Code::HostFailed
        | Code::HostOut
        | Code::HostLeftDown
        | Code::LeaveDownRefused
        | Code::BadRequest
        | Code::NoSuchObject
        | Code::NotAllowed
        | Code::RestoreRefused
        | Code::ApprovalMissing
        | Code::RowsUnverified => wait(CanWait, Person),
        Code::StagingWatched => wait(CanWait, StagingWatch),
        Code::PackageTravels => wait(CanWait, Other).transient(),
        Code::VersionFailed | Code::NoWindow | Code::FleetRolloutHeld => {
            wait(CanWait, Person).postpones()
        }
        Code::Soaking => wait(CanWait, Soak).routine(),
        Code::WindowClosed => wait(CanWait, Schedule).postpones().transient(),
        Code::SettingsPending | Code::TurnNotRenewed => wait(CanWait, Other).clears_in_seconds(),
        Code::OtherTool => wait(CanWait, Other).postpones(),
        Code::NodeProbed => wait(CanWait, Other).transient().routine(),
        Code::SiteCheckWaits | Code::PromiseMissing | Code::QueuedInFleet => wait(CanWait, Other),
        Code::ClientsAffected | Code::WorkloadFails => wait(CanWait, Person).alarm(),
        Code::JobDue => wait(CanWait, Job).postpones().transient(),
        Code::AwaitsAdmission => wait(CanWait, Other).routine(),
        Code::LockOpen | Code::TurnTaken => wait(CanWait, Holder),
        Code::WrongState => wait(CanWait, Pause),
        Code::PartnerBusy => wait(CanWait, Holder).postpones(),
    }
}
