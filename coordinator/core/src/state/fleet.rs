//! A site's declared fleet settings, and the fleet rollouts that upgrade its clusters.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use grayfin_types::{
    ClusterId, DdbVersion, FleetRolloutId, RolloutId,
    calendar::TradingDays,
    fleet::{
        ActionRecord, ClusterState, FleetConfig, FleetRolloutState, RolloutOptions, Strategy, Wave,
    },
    reason::Reason,
    text::Attribution,
    windows::{CalendarFacts, Freeze, Selector},
};
use serde::{Deserialize, Serialize};

use crate::state::{SharedMap, rollout::RolloutStart};

/// How many finished fleet rollouts are retained.
pub const FLEET_ROLLOUTS_KEPT: usize = 20;

/// The maximum number of freezes at a time; a year has a handful.
pub const FREEZES_MAX: usize = 100;

/// A calendar changes once a year.
const CALENDAR_AGAIN_MS: u64 = 24 * 60 * 60 * 1_000;

/// Somebody may have fixed what kept DolphinDB from returning a calendar.
const PROBLEM_AGAIN_MS: u64 = 10 * 60 * 1_000;

/// The replicated state that spans clusters: fleet settings, freezes and trading calendars.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fleet {
    /// The settings applied last. They are shared, because applying a command copies the state.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "shared")]
    pub declared: Option<Arc<AppliedSettings>>,
    /// Freezes that were not ended.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub freezes: Vec<Freeze>,
    /// Raised by each change of settings, freezes and calendars. Freezes take their numbers from
    /// it.
    #[serde(default)]
    pub changes: u64,
    /// Market calendars, as each cluster's DolphinDB returned them.
    #[serde(default, skip_serializing_if = "SharedMap::is_empty")]
    pub calendars: SharedMap<ClusterId, MarketCalendar>,
    /// Fleet rollouts by id; at most one is unfinished.
    #[serde(rename = "campaigns", default, skip_serializing_if = "SharedMap::is_empty")]
    pub fleet_rollouts: SharedMap<FleetRolloutId, FleetRollout>,
}

/// The fleet's configuration, and who applied it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppliedSettings {
    /// The complete settings.
    pub settings: FleetConfig,
    /// Who applied them.
    pub by: String,
    /// When, milliseconds since 1970.
    pub at_ms: u64,
}

/// A market's trading days, as a cluster's DolphinDB returned them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MarketCalendar {
    pub market: String,
    /// When DolphinDB was last queried, milliseconds since 1970; 0 to query immediately.
    #[serde(rename = "asked_ms")]
    pub requested_at_ms: u64,
    /// Why that query returned nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The days last returned, `YYYY-MM-DD`. They stay valid while the cluster cannot be queried.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub trading_days: BTreeSet<String>,
}

impl MarketCalendar {
    /// Returns whether DolphinDB is due to be queried again.
    fn is_due(&self, wall_ms: u64) -> bool {
        let interval_ms = if self.problem.is_none() { CALENDAR_AGAIN_MS } else { PROBLEM_AGAIN_MS };
        wall_ms.abs_diff(self.requested_at_ms) >= interval_ms
    }
}

/// How far a fleet rollout is: checking, in a wave, soaking after one, or over.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "stage")]
pub enum FleetRolloutStage {
    /// Every cluster is checked, and packages are being distributed.
    Checking,
    /// Clusters up to this wave may be upgraded.
    Wave {
        /// The first is 0.
        wave: usize,
    },
    /// That wave is done, and its clusters are watched.
    Soaking {
        /// The first is 0.
        wave: usize,
    },
    /// The fleet rollout has ended.
    #[serde(rename = "over")]
    Finished,
}

/// A fleet rollout: one upgrade across many clusters.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FleetRollout {
    pub id: FleetRolloutId,
    pub target: DdbVersion,
    /// The strategy's name; empty for the default.
    pub strategy_name: String,
    pub strategy: Strategy,
    /// How each cluster is upgraded.
    #[serde(rename = "terms")]
    pub options: RolloutOptions,
    /// SHA-256 by file name: every cluster gets the same packages.
    pub packages: BTreeMap<String, String>,
    /// Who started it.
    pub by: String,
    /// When, milliseconds since 1970.
    pub started_ms: u64,
    /// By how much the coordinator's clock has jumped since the start.
    #[serde(default, skip_serializing_if = "super::is_default")]
    pub jumped_ms: i64,
    /// When it ended.
    pub ended_ms: Option<u64>,
    /// The current stage.
    pub stage: FleetRolloutStage,
    /// When that stage began.
    pub stage_ms: u64,
    /// An operator paused it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
    /// An operator stopped it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stopped: bool,
    /// A failure that counts against the new version: no host of any cluster begins.
    #[serde(rename = "against", default, skip_serializing_if = "Option::is_none")]
    pub version_failure: Option<VersionFailure>,
    /// Waves that were approved.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub approved: BTreeSet<usize>,
    pub members: BTreeMap<ClusterId, FleetRolloutMember>,
    /// What operators did, oldest first.
    #[serde(rename = "acts")]
    pub audit_log: Vec<ActionRecord>,
}

/// A failure that counts against the new version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionFailure {
    /// Where it was seen.
    pub cluster: ClusterId,
    /// What was seen there.
    pub reason: Reason,
}

/// One cluster's state within a fleet rollout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FleetRolloutMember {
    /// The number of its wave; the first is 0.
    pub wave: usize,
    /// The cluster's state.
    pub state: ClusterState,
    /// The result of its last check. Once its rollout has begun, the reason says why that halted
    /// or failed.
    #[serde(flatten)]
    pub found: CheckOutcome,
    /// It is not checked again before this time, milliseconds since 1970.
    #[serde(rename = "again_ms", default)]
    pub next_check_ms: u64,
    /// Its newest rollout.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollout: Option<RolloutId>,
    /// When that began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_ms: Option<u64>,
    /// When it ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_ms: Option<u64>,
    /// How long its hosts took together.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub took_ms: Option<u64>,
    /// Who skipped it, and why.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub skipped: Option<Attribution>,
    /// It lasts until the cluster's next rollout begins.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consent: Option<FailureConsent>,
}

/// An operator's consent to upgrade a cluster to a version that has failed there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailureConsent {
    /// The rollout in which it failed.
    pub rollout: RolloutId,
    pub by: String,
    pub reason: String,
}

impl FleetRolloutMember {
    /// Creates a member that is waiting for its upgrade.
    pub(crate) fn new(wave: usize) -> Self {
        Self {
            wave,
            state: ClusterState::Waiting,
            found: CheckOutcome::default(),
            next_check_ms: 0,
            rollout: None,
            started_ms: None,
            ended_ms: None,
            took_ms: None,
            skipped: None,
            consent: None,
        }
    }

    /// Returns whether the cluster runs the target, or is not meant to.
    pub const fn is_settled(&self) -> bool {
        matches!(
            self.state,
            ClusterState::Soaking | ClusterState::Succeeded | ClusterState::Skipped
        )
    }

    /// Returns whether the cluster needs an operator.
    pub const fn has_failed(&self) -> bool {
        self.found.blocked || matches!(self.state, ClusterState::Halted | ClusterState::Failed)
    }

    /// Returns whether its rollout has begun and not ended.
    pub const fn is_in_progress(&self) -> bool {
        matches!(self.state, ClusterState::Running | ClusterState::Halted)
    }
}

impl Fleet {
    /// Returns whether there is nothing to store.
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the settings applied last.
    pub fn settings(&self) -> Option<&FleetConfig> {
        self.declared.as_ref().map(|declared| &declared.settings)
    }

    /// Returns the unfinished fleet rollout.
    pub fn active(&self) -> Option<&FleetRollout> {
        self.fleet_rollouts.values().find(|fleet_rollout| fleet_rollout.ended_ms.is_none())
    }

    pub fn newest(&self) -> Option<&FleetRollout> {
        self.fleet_rollouts
            .values()
            .max_by_key(|fleet_rollout| (fleet_rollout.started_ms, &fleet_rollout.id))
    }

    /// Returns the labels of a cluster.
    pub fn labels(&self, cluster: &ClusterId) -> BTreeMap<String, String> {
        let declared = self.settings().and_then(|settings| settings.clusters.get(cluster));
        declared.map(|declared| declared.labels.clone()).unwrap_or_default()
    }

    /// Returns the freezes that apply to a cluster.
    pub fn freezes_of(&self, cluster: &ClusterId) -> impl Iterator<Item = &Freeze> {
        let declared = self.settings().and_then(|settings| settings.clusters.get(cluster));
        let labels = declared.map(|declared| &declared.labels);
        self.freezes.iter().filter(move |freeze| {
            let select = &freeze.select;
            labels.map_or_else(|| select.is_empty(), |labels| select.matches(labels))
        })
    }

    /// Returns the market whose calendar is queried from a cluster's own DolphinDB.
    pub fn market(&self, cluster: &ClusterId) -> Option<&str> {
        self.settings()?.clusters.get(cluster)?.market.as_deref()
    }

    /// Returns what DolphinDB has returned for the cluster's market so far.
    pub fn market_calendar(&self, cluster: &ClusterId) -> Option<&MarketCalendar> {
        let market = self.market(cluster)?;
        self.calendars.get(cluster).filter(|calendar| calendar.market == market)
    }

    /// Returns the cluster's market if its calendar is due to be queried.
    pub fn market_to_query(&self, cluster: &ClusterId, wall_ms: u64) -> Option<&str> {
        let cached = self.market_calendar(cluster);
        self.market(cluster).filter(|_| cached.is_none_or(|calendar| calendar.is_due(wall_ms)))
    }

    /// Returns the calendars that still apply after settings were applied. They are queried again
    /// immediately: the operator may have corrected one in DolphinDB.
    pub(crate) fn reset_calendars(&self) -> SharedMap<ClusterId, MarketCalendar> {
        let clusters = self.calendars.keys();
        let applicable = clusters
            .filter_map(|cluster| Some((cluster.clone(), self.market_calendar(cluster)?.clone())));
        applicable
            .map(|(cluster, calendar)| (cluster, MarketCalendar { requested_at_ms: 0, ..calendar }))
            .collect()
    }

    /// Returns the trading days of a cluster's calendar; none without a calendar, or until
    /// DolphinDB has returned them.
    pub fn trading_days(&self, cluster: &ClusterId) -> Option<TradingDays> {
        if self.market(cluster).is_some() {
            let calendar = self.market_calendar(cluster)?;
            return Some(TradingDays::new(&calendar.trading_days, &BTreeSet::new()));
        }
        let settings = self.settings()?;
        let calendar =
            settings.calendars.get(settings.clusters.get(cluster)?.calendar.as_ref()?)?;
        Some(TradingDays::new(&calendar.trading_days, &calendar.years))
    }

    /// Returns whether there are times at which no host of a cluster may be taken down.
    pub fn has_time_limits(&self, cluster: &ClusterId) -> bool {
        let declared = self.settings().and_then(|settings| settings.clusters.get(cluster));
        declared.is_some_and(|declared| !declared.windows.is_empty())
            || self.freezes_of(cluster).next().is_some()
    }

    /// Returns the clusters that are never upgraded at the same time as this one.
    pub fn partners(&self, cluster: &ClusterId) -> impl Iterator<Item = &ClusterId> {
        let declared = self.settings().and_then(|settings| settings.clusters.get(cluster));
        declared.into_iter().flat_map(|declared| &declared.never_with)
    }
}

impl FleetRollout {
    /// Returns the number of the wave in progress, or of the last one.
    pub fn wave(&self) -> Option<usize> {
        match self.stage {
            FleetRolloutStage::Checking => None,
            FleetRolloutStage::Wave { wave } | FleetRolloutStage::Soaking { wave } => Some(wave),
            FleetRolloutStage::Finished => Some(self.strategy.waves.len().saturating_sub(1)),
        }
    }

    pub fn planned_wave(&self, wave: usize) -> Option<&Wave> {
        self.strategy.waves.get(wave)
    }

    /// Returns the clusters of a wave.
    pub fn wave_members(
        &self,
        wave: usize,
    ) -> impl Iterator<Item = (&ClusterId, &FleetRolloutMember)> {
        self.members.iter().filter(move |(_, member)| member.wave == wave)
    }

    /// Returns whether more clusters of a wave failed than it tolerates.
    pub fn has_too_many_failures(&self, wave: usize) -> bool {
        let failed = self.wave_members(wave).filter(|(_, member)| member.has_failed()).count();
        let tolerated = self.planned_wave(wave).map_or(0, |planned| planned.tolerate);
        u32::try_from(failed).unwrap_or(u32::MAX) > tolerated
    }

    /// Returns whether a wave was approved, or needs no approval.
    pub fn is_approved(&self, wave: usize) -> bool {
        !self.planned_wave(wave).is_some_and(|planned| planned.approval)
            || self.approved.contains(&wave)
    }

    /// Returns the wave whose clusters wait for an operator's approval. It may be an earlier wave:
    /// a skipped cluster can be retried.
    pub(crate) fn wave_awaiting_approval(&self) -> Option<usize> {
        let is_waiting =
            |(_, member): (&ClusterId, &FleetRolloutMember)| member.state == ClusterState::Waiting;
        let needs_approval =
            |wave: &usize| !self.is_approved(*wave) && self.wave_members(*wave).any(is_waiting);
        (0..=self.wave()?).find(needs_approval)
    }

    /// Derives the overall state.
    pub fn state(&self) -> FleetRolloutState {
        let all_succeeded = || self.members.values().all(|it| it.state == ClusterState::Succeeded);
        if self.stopped {
            FleetRolloutState::Stopped
        } else if self.ended_ms.is_some() {
            if all_succeeded() {
                FleetRolloutState::Succeeded
            } else {
                FleetRolloutState::Incomplete
            }
        } else if self.version_failure.is_some() {
            // A cluster has a failure that may come from the new version.
            FleetRolloutState::Halted
        } else if self.paused {
            FleetRolloutState::Paused
        } else if self.stage == FleetRolloutStage::Checking {
            FleetRolloutState::Checking
        } else if self
            .wave()
            .is_some_and(|current| (0..=current).any(|wave| self.has_too_many_failures(wave)))
        {
            FleetRolloutState::Halted
        } else {
            FleetRolloutState::Running
        }
    }
}

/// A command about fleets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FleetCmd {
    /// An operator's request.
    #[serde(rename = "wish")]
    Request(FleetChangeRequest),
    /// A cluster was checked, and no rollout was started.
    Checked {
        #[serde(rename = "campaign")]
        fleet_rollout: FleetRolloutId,
        cluster: ClusterId,
        /// The result of the check.
        found: CheckOutcome,
    },
    /// A cluster is next: its rollout is to start.
    Begin {
        #[serde(rename = "campaign")]
        fleet_rollout: FleetRolloutId,
        start: Box<RolloutStart>,
        /// Predicted times of its hosts, in milliseconds.
        hosts_ms: Vec<u64>,
    },
    /// Something was observed on an upgraded host that counts against the new version.
    #[serde(rename = "against")]
    VersionFailed {
        #[serde(rename = "campaign")]
        fleet_rollout: FleetRolloutId,
        /// The cluster of that host.
        cluster: ClusterId,
        /// What was seen.
        reason: Reason,
    },
    /// A fleet rollout advances to another stage.
    Advance {
        #[serde(rename = "campaign")]
        fleet_rollout: FleetRolloutId,
        /// The previous stage.
        from: FleetRolloutStage,
        /// The new stage.
        to: FleetRolloutStage,
    },
    /// A cluster's DolphinDB was queried for its market's calendar.
    Calendar(CalendarFacts),
}

/// The preflight result of one cluster of a fleet rollout.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckOutcome {
    /// Every node runs the target already.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub done: bool,
    /// What blocks the cluster; `None` if it is ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<Reason>,
    /// Only an operator can clear the reason.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub blocked: bool,
    /// The right package is on every host.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub supplied: bool,
    /// Predicted times of the hosts that are to be upgraded, in milliseconds.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hosts_ms: Vec<u64>,
    /// The value for `--expect-back`, if the cluster needs that consent or has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expect_back: Option<String>,
    /// The value for `--accept-loss`, if the cluster has objects whose rows are only in memory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accept_loss: Option<String>,
}

/// An operator's request to change the fleet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FleetChangeRequest {
    /// Unique per request.
    pub request_id: String,
    /// What is to be done.
    #[serde(rename = "act")]
    pub action: FleetAction,
    /// The operator's reason, if one was given.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// The operator's name, from the certificate.
    pub by: String,
}

/// A replicated command that changes fleet settings, freezes or fleet rollouts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FleetAction {
    /// Replaces all previous settings.
    Declare {
        /// The complete settings.
        settings: Box<FleetConfig>,
    },
    /// No host of these clusters is taken down for a while.
    Freeze {
        /// When it begins, milliseconds since 1970.
        from_ms: u64,
        /// When it ends.
        until_ms: u64,
        /// Which clusters.
        select: Selector,
    },
    /// A freeze ends now.
    Unfreeze {
        /// Its number.
        id: u64,
    },
    /// A fleet rollout starts.
    Launch(Box<FleetRolloutSpec>),
    /// An action on a fleet rollout.
    #[serde(rename = "steer")]
    Control {
        /// Its id; `None` for the unfinished one.
        #[serde(rename = "campaign")]
        fleet_rollout: Option<FleetRolloutId>,
        /// The action.
        steer: FleetRolloutAction,
    },
}

/// The parameters of a new fleet rollout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FleetRolloutSpec {
    /// The id of the new fleet rollout.
    #[serde(rename = "campaign")]
    pub fleet_rollout: FleetRolloutId,
    pub target: DdbVersion,
    /// The strategy's name; empty for the default.
    pub strategy: String,
    /// How each cluster is upgraded.
    #[serde(rename = "terms")]
    pub options: RolloutOptions,
}

/// An operator's action on a running fleet rollout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FleetRolloutAction {
    /// No host of any cluster begins.
    Pause,
    /// The fleet rollout resumes, even after a failure that counts against the new version.
    Resume,
    /// The next wave that needs an approval may begin.
    Approve,
    /// A cluster is skipped.
    Skip { cluster: ClusterId },
    /// A failed or skipped cluster is retried, or its halted rollout resumes.
    Retry { cluster: ClusterId },
    /// The same, although the version has failed in that cluster.
    RetryFailedVersion { cluster: ClusterId },
    /// The fleet rollout ends, and its rollouts are paused.
    Stop,
}

impl FleetRolloutAction {
    /// Describes the action for the audit trail.
    pub fn describe(&self) -> String {
        match self {
            Self::Pause => "pause".to_owned(),
            Self::Resume => "resume".to_owned(),
            Self::Approve => "approve".to_owned(),
            Self::Skip { cluster } => format!("skip {cluster}"),
            Self::Retry { cluster } => format!("retry {cluster}"),
            Self::RetryFailedVersion { cluster } => {
                format!("retry {cluster} in spite of its failure")
            }
            Self::Stop => "stop".to_owned(),
        }
    }
}

/// Serializes the settings transparently through their `Arc`.
mod shared {
    use std::sync::Arc;

    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use crate::state::fleet::AppliedSettings;

    pub(super) fn serialize<S: Serializer>(
        declared: &Option<Arc<AppliedSettings>>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        declared.as_deref().serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Arc<AppliedSettings>>, D::Error> {
        Ok(Option::<AppliedSettings>::deserialize(deserializer)?.map(Arc::new))
    }
}
