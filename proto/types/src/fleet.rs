//! Fleets: many clusters, upgraded in waves, each within its maintenance windows.
//!
//! [`FleetConfig`] is what a site declares, in one file. The other types are the coordinators'
//! response documents. All texts in them are complete: a view adds nothing to them.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{
    ClusterId, Code, DdbVersion, FleetRolloutId, RolloutId,
    edited_files::EditChoice,
    plan::{CanarySpec, PauseAfter, PlanRequest, RecoveryPolicy, UpgradeMode},
    reason::Responsible,
    windows::{Freeze, MaintenanceWindow, Selector, Span},
};

/// What `fleet show`, `freeze list` and `window next` print.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FleetOverview {
    /// The time of this snapshot, by the coordinator's clock, in Unix milliseconds.
    pub at_ms: u64,
    /// The last applied configuration.
    pub settings: FleetConfig,
    /// Who applied it; empty if nobody ever did.
    pub applied_by: String,
    /// When it was applied, milliseconds since 1970.
    #[serde(default)]
    pub applied_ms: Option<u64>,
    /// Freezes that have not ended, the next one first.
    pub freezes: Vec<Freeze>,
    /// Every cluster that is declared or has host agents.
    pub clusters: Vec<ClusterInfo>,
}

/// A cluster of the fleet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterInfo {
    /// The cluster's name.
    pub cluster: ClusterId,
    pub labels: BTreeMap<String, String>,
    /// How many hosts have joined; 0 for one that is only declared.
    pub hosts: usize,
    /// How many of their host agents are connected.
    pub connected: usize,
    /// When its hosts may be taken down.
    pub window: WindowStatus,
    /// What is known of its market's calendar, if that comes from its own DolphinDB; else empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub calendar: String,
}

/// Whether a cluster's maintenance window is open, and when it opens next.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WindowStatus {
    /// Hosts may be taken down now.
    pub open: bool,
    /// A description: `open until …`, `closed by freeze 3: …`.
    pub text: String,
    /// The current and upcoming windows, in order. Empty for a cluster that is always open.
    pub next: Vec<Span>,
}

impl WindowStatus {
    /// [`Self::next`] has this many windows at most. What follows them is not known.
    pub const NEXT_MAX: usize = 10;
}

/// The clusters, strategies and calendars that a site declares. It is applied as a whole.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FleetConfig {
    /// Clusters by name. One that is not named here has no labels and no windows.
    #[serde(default)]
    pub clusters: BTreeMap<ClusterId, ClusterSettings>,
    /// Strategies by name.
    #[serde(default)]
    pub strategies: BTreeMap<String, Strategy>,
    /// Trading calendars by name.
    #[serde(default)]
    pub calendars: BTreeMap<String, Calendar>,
}

/// An invalid key of the [`FleetConfig`], with the reason.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{}`: {why}", key.join("."))]
pub struct SettingsError {
    /// The path of the key in the file, such as `cluster`, `trade`, `calendar`.
    pub key: Vec<String>,
    /// What is wrong.
    pub why: String,
}

impl FleetConfig {
    /// Makes `never_with` symmetric.
    #[must_use]
    pub fn with_mutual_partners(mut self) -> Self {
        let pairs: Vec<(ClusterId, ClusterId)> = self
            .clusters
            .iter()
            .flat_map(|(cluster, settings)| {
                settings.never_with.iter().map(|partner| (partner.clone(), cluster.clone()))
            })
            .collect();
        for (partner, cluster) in pairs {
            self.clusters.entry(partner).or_default().never_with.insert(cluster);
        }
        self
    }

    /// Validates the values, and the references between sections.
    pub fn validate(&self) -> Result<(), SettingsError> {
        for (cluster, declared) in &self.clusters {
            self.validate_cluster(cluster, declared)?;
        }
        self.validate_strategies()
    }

    /// Validates a cluster's calendar, partners and maintenance windows.
    fn validate_cluster(
        &self,
        cluster: &ClusterId,
        declared: &ClusterSettings,
    ) -> Result<(), SettingsError> {
        let invalid = |key: &str, why: String| {
            let key = ["cluster", cluster.as_str(), key].map(str::to_owned).to_vec();
            Err(SettingsError { key, why })
        };

        if let Some(calendar) = &declared.calendar
            && !self.calendars.contains_key(calendar)
        {
            return invalid("calendar", format!("there is no `[calendar.{calendar}]`"));
        }
        if let Some(market) = &declared.market
            && !is_market_name(market)
        {
            let market = crate::text::truncate_foreign(market);
            let why = format!("`{market}` is no market: use DolphinDB's name, such as `XSHG`");
            return invalid("calendar", why);
        }
        if declared.calendar.is_some() && declared.market.is_some() {
            return invalid("calendar", "a cluster has one calendar, not two".to_owned());
        }
        if declared.never_with.contains(cluster) {
            return invalid("never_with", "a cluster is not its own partner".to_owned());
        }

        let has_calendar = declared.calendar.is_some() || declared.market.is_some();
        let mut days = declared.windows.iter().flat_map(|window| &window.days);
        if !has_calendar && let Some(day) = days.find(|day| day.needs_calendar()) {
            let why = format!("`{}` needs a `calendar` for this cluster", day.label());
            return invalid("window", why);
        }
        if declared.windows.iter().any(|window| window.duration_ms == 0) {
            return invalid("window", "its `duration` must be more than 0".to_owned());
        }
        Ok(())
    }

    fn validate_strategies(&self) -> Result<(), SettingsError> {
        for (name, strategy) in &self.strategies {
            let invalid = |why: String| {
                let key = ["strategy", name.as_str(), "waves"].map(str::to_owned).to_vec();
                Err(SettingsError { key, why })
            };
            if strategy.waves.is_empty() {
                return invalid("a strategy needs a wave".to_owned());
            }
            if let Some(wave) = strategy.waves.iter().find(|wave| wave.concurrency == 0) {
                return invalid(format!("`at_once` of wave `{}` must be at least 1", wave.name));
            }
        }
        Ok(())
    }
}

/// DolphinDB names calendars by four letters, older versions by any word.
fn is_market_name(text: &str) -> bool {
    let is_word_char = |c: char| c.is_ascii_alphanumeric() || c == '_';
    (1..=32).contains(&text.len()) && text.chars().all(is_word_char)
}

/// The declared settings of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSettings {
    /// Such as `env=prod`.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// When its hosts may be taken down; empty for always.
    #[serde(default)]
    pub windows: Vec<MaintenanceWindow>,
    /// The calendar that `trading` and `closed` in its windows refer to.
    #[serde(default)]
    pub calendar: Option<String>,
    /// The alternative to `calendar`: a market whose calendar comes from the cluster's own
    /// DolphinDB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub market: Option<String>,
    /// Partners, such as its disaster recovery copy, which are never upgraded at the same time.
    /// The relation is symmetric.
    #[serde(default)]
    pub never_with: BTreeSet<ClusterId>,
}

/// Days on which a market trades.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Calendar {
    /// `YYYY-MM-DD`.
    pub trading_days: BTreeSet<String>,
    /// The years that it covers, if it was made from holidays. If empty, it covers the days from
    /// its first trading day to its last.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub years: BTreeSet<i16>,
    /// The site means that most weekdays are closed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub mostly_closed: bool,
}

/// In which order clusters are upgraded.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Strategy {
    /// One after the other. A cluster belongs to the first wave that selects it.
    pub waves: Vec<Wave>,
}

/// Clusters that are upgraded before the next wave begins.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wave {
    /// The display name.
    pub name: String,
    /// Clusters with these labels; all if it is empty and none is named.
    #[serde(default)]
    pub select: Selector,
    /// Clusters by name, in addition to those with the labels.
    #[serde(default)]
    pub clusters: BTreeSet<ClusterId>,
    /// At most this many of the selected clusters, the smallest first; the others are left to
    /// later waves.
    #[serde(default)]
    pub take: Option<u32>,
    /// The number of clusters that are upgraded concurrently.
    #[serde(rename = "at_once")]
    pub concurrency: u32,
    /// The soak time after the wave, in milliseconds.
    #[serde(default)]
    pub soak_ms: u64,
    /// It begins only after a person has approved it.
    #[serde(default)]
    pub approval: bool,
    /// The number of clusters that may fail before no further one begins.
    #[serde(default)]
    pub tolerate: u32,
}

impl Wave {
    /// A wave of all remaining clusters, one at a time.
    pub fn catch_all(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            select: Selector::default(),
            clusters: BTreeSet::new(),
            take: None,
            concurrency: 1,
            soak_ms: 0,
            approval: false,
            tolerate: 0,
        }
    }

    /// Whether the wave selects a cluster with these labels.
    pub fn selects(&self, cluster: &ClusterId, labels: &BTreeMap<String, String>) -> bool {
        let by_label = !self.select.is_empty() || self.clusters.is_empty();
        self.clusters.contains(cluster) || by_label && self.select.matches(labels)
    }
}

impl Strategy {
    /// The default if no strategy is named: one cluster first, then one at a time.
    pub fn builtin() -> Self {
        let first = Wave { take: Some(1), ..Wave::catch_all("first") };
        Self { waves: vec![first, Wave::catch_all("others")] }
    }
}

impl From<Selector> for String {
    fn from(selector: Selector) -> Self {
        selector.to_string()
    }
}

/// The state of a fleet rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FleetRolloutState {
    /// Every cluster is being checked, and packages are being distributed; nothing is disrupted.
    Checking,
    /// Clusters are upgraded, or are queued.
    Running,
    /// An operator paused it: no host begins.
    Paused,
    /// There is evidence against the new version, or too many clusters failed: an operator decides.
    Halted,
    /// Final: every cluster runs the target.
    Succeeded,
    /// Final: an operator skipped clusters, and every other one runs the target.
    Incomplete,
    /// Final: an operator stopped it.
    Stopped,
    /// Not known to this reader.
    #[serde(other)]
    Other,
}

impl FleetRolloutState {
    pub const fn is_final(self) -> bool {
        matches!(self, Self::Succeeded | Self::Incomplete | Self::Stopped)
    }
}

/// The state of a cluster in a fleet rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClusterState {
    /// It is not due yet, or something blocks it.
    Waiting,
    /// Its rollout is under way.
    Running,
    /// It runs the target, and is monitored until its wave is over.
    Soaking,
    /// It runs the target.
    Succeeded,
    /// An operator skipped it.
    Skipped,
    /// Its rollout has halted: a person decides.
    Halted,
    /// Its rollout has ended without having reached the target.
    Failed,
    /// Not known to this reader.
    #[serde(other)]
    Other,
}

/// The state of a wave.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WaveState {
    /// It has not started yet.
    #[serde(rename = "to_come")]
    Pending,
    /// It waits for a person's approval.
    Approval,
    /// Its clusters are upgraded.
    Running,
    /// Its clusters are done, and are monitored before the next wave begins.
    Soaking,
    #[serde(rename = "over")]
    Finished,
    /// Not known to this reader.
    #[serde(other)]
    Other,
}

/// What `fleet status` and `fleet report` print.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FleetRolloutStatus {
    pub id: FleetRolloutId,
    pub target: DdbVersion,
    /// The strategy's name; empty for the default one.
    pub strategy: String,
    /// Who started it.
    pub by: String,
    /// When it started, in Unix milliseconds.
    pub started_ms: u64,
    /// When it ended.
    #[serde(default)]
    pub ended_ms: Option<u64>,
    /// The time of this snapshot, by the coordinator's clock.
    pub at_ms: u64,
    pub state: FleetRolloutState,
    /// What happens now, or why nothing does, in one line.
    pub text: String,
    /// The code of the blocker.
    #[serde(default)]
    pub code: Option<Code>,
    /// Who can clear the blocker.
    #[serde(rename = "who", default)]
    pub responsible: Option<Responsible>,
    /// How to proceed, with the exact command if there is one.
    #[serde(default)]
    pub remedy: String,
    /// The estimated time when the last cluster will be done.
    #[serde(default)]
    pub ends_ms: Option<u64>,
    /// The waves in their order.
    pub waves: Vec<WaveStatus>,
    /// What operators did, oldest first.
    #[serde(rename = "acts", default)]
    pub audit_log: Vec<ActionRecord>,
    /// The ways out in the first clusters that have halted or failed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ways_out: Vec<crate::ways_out::WaysOut>,
    /// The worst among the clusters that it has begun.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<crate::health::ClusterHealth>,
}

/// One wave of a fleet rollout, as status shows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaveStatus {
    pub name: String,
    pub state: WaveState,
    /// A description of the state.
    pub text: String,
    pub clusters: Vec<ClusterStatus>,
}

/// A cluster in a fleet rollout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterStatus {
    /// The cluster's name.
    pub cluster: ClusterId,
    pub state: ClusterState,
    /// What it waits for, how far its rollout is, or why it was skipped.
    pub text: String,
    /// The code of the blocker.
    #[serde(default)]
    pub code: Option<Code>,
    /// Who can clear the blocker.
    #[serde(rename = "who", default)]
    pub responsible: Option<Responsible>,
    /// How to clear the blocker.
    #[serde(default)]
    pub remedy: String,
    /// Until when it waits, where that is known; milliseconds since 1970.
    #[serde(default)]
    pub until_ms: Option<u64>,
    /// Its newest rollout.
    #[serde(default)]
    pub rollout: Option<RolloutId>,
    /// Hosts that run the target.
    pub hosts_done: usize,
    /// All of its hosts; 0 before they are known.
    pub hosts: usize,
    /// When its rollout began.
    #[serde(default)]
    pub started_ms: Option<u64>,
    /// When it ended.
    #[serde(default)]
    pub ended_ms: Option<u64>,
    /// The total duration of its hosts, as predicted before the first one; milliseconds.
    #[serde(default)]
    pub predicted_ms: Option<u64>,
    /// The actual duration.
    #[serde(default)]
    pub took_ms: Option<u64>,
}

/// The audit record of an operator's action.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActionRecord {
    /// When, milliseconds since 1970.
    pub at_ms: u64,
    /// The operator's name.
    pub by: String,
    /// Serial number of the certificate that was used.
    #[serde(rename = "signed_with", default, skip_serializing_if = "String::is_empty")]
    pub cert_serial: String,
    /// The action: `start`, `pause`, `skip trade`, …
    pub what: String,
    /// The reason that the operator gave.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
}

/// The request to plan or start a fleet rollout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FleetRequest {
    /// The target version as typed.
    pub target: String,
    /// The strategy's name; empty for the default: one cluster first, then one at a time.
    #[serde(default)]
    pub strategy: String,
    /// How each cluster is upgraded.
    #[serde(rename = "terms", default)]
    pub options: RolloutOptions,
}

/// How each cluster of a fleet rollout is upgraded: the options of `rollout start`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutOptions {
    /// `--accept-compat-risk REASON`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accept_compat_risk: Option<String>,
    /// `--accept-proof`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accept_proof: bool,
    /// `--override GATE=REASON`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub overrides: Vec<(String, String)>,
    /// `--accept-loss`. With `CLUSTER:` before it, a name counts in that cluster only.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub accept_losses: Vec<String>,
    /// `--expect-back DIGEST`, one for each cluster that needs it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub expect_back: Vec<String>,
    /// `--edited-files`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub edited_files: Option<EditChoice>,
    /// The canary of each rollout.
    pub canary: CanarySpec,
    /// `--soak`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub soak_ms: Option<u64>,
    /// `--recovery`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<RecoveryPolicy>,
    /// `--allow-kill`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_kill: bool,
}

impl Default for RolloutOptions {
    /// As a rollout that is started without options.
    fn default() -> Self {
        Self {
            accept_compat_risk: None,
            accept_proof: false,
            overrides: Vec::new(),
            accept_losses: Vec::new(),
            expect_back: Vec::new(),
            edited_files: None,
            canary: CanarySpec::New { rows_per_second: crate::plan::CANARY_RATE },
            soak_ms: None,
            recovery: None,
            allow_kill: false,
        }
    }
}

/// With `CLUSTER:` before it, a name counts in that cluster only.
fn names_in(cluster: &ClusterId, names: &[String]) -> Vec<String> {
    // The name of a subscription has colons too, after its first slash.
    let select = |name: &String| match name.split_once(':').filter(|(it, _)| !it.contains('/')) {
        Some((scope, name)) => (scope == cluster.as_str()).then(|| name.to_owned()),
        None => Some(name.clone()),
    };
    names.iter().filter_map(select).collect()
}

impl RolloutOptions {
    /// The accepted losses that count in a cluster.
    pub fn losses_in(&self, cluster: &ClusterId) -> Vec<String> {
        names_in(cluster, &self.accept_losses)
    }

    /// The values of `--expect-back` that count in a cluster.
    pub fn expect_back_in(&self, cluster: &ClusterId) -> Vec<String> {
        names_in(cluster, &self.expect_back)
    }

    /// Builds the request for one cluster.
    pub fn plan_request(&self, cluster: &ClusterId, target: &DdbVersion, by: &str) -> PlanRequest {
        PlanRequest {
            cluster: cluster.clone(),
            target: target.to_string(),
            mode: UpgradeMode::Native,
            mode_of_hosts: true,
            accept_compat_risk: self.accept_compat_risk.clone(),
            accept_proof: self.accept_proof,
            overrides: self.overrides.clone(),
            accept_losses: self.losses_in(cluster),
            expect_back: self.expect_back_in(cluster),
            edited_files: self.edited_files,
            canary: self.canary.clone(),
            soak_ms: self.soak_ms,
            recovery: self.recovery,
            allow_kill: self.allow_kill,
            pause_after: PauseAfter::Never,
            by: by.to_owned(),
            turn: None,
            restart: None,
            isolate: Vec::new(),
            rollback: None,
            site_check: false,
            consent_reason: None,
            repair: Vec::new(),
            schedule: crate::plan::Schedule::default(),
            for_fleet: true,
        }
    }
}

/// What `fleet plan` prints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FleetPlan {
    /// The time of this snapshot, by the coordinator's clock, in Unix milliseconds.
    pub at_ms: u64,
    pub target: DdbVersion,
    /// The strategy's name; empty for the default one.
    pub strategy: String,
    /// A summary; if no fleet rollout could start, the reason.
    pub text: String,
    /// A fleet rollout could start now.
    pub ready: bool,
    /// When the last cluster would be done, with windows and freezes taken into account; `None` if
    /// that cannot be predicted.
    #[serde(default)]
    pub ends_ms: Option<u64>,
    /// The waves in their order.
    pub waves: Vec<WavePlan>,
    /// Another cluster has proven the versions, and nobody has relied on that yet: the operator
    /// who starts the fleet rollout is asked to confirm.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proven_on: Option<ClusterId>,
    /// Clusters that no wave selects: they stay as they are.
    #[serde(default)]
    pub left_out: Vec<ClusterId>,
    /// What the operator should know, although it blocks nothing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// A wave before it begins.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WavePlan {
    pub name: String,
    /// The number of clusters that are upgraded concurrently.
    #[serde(rename = "at_once")]
    pub concurrency: u32,
    /// The soak time after the wave, in milliseconds.
    pub soak_ms: u64,
    /// It waits for a person's approval first. That time is not part of any prediction.
    pub approval: bool,
    /// The number of clusters that may fail.
    pub tolerate: u32,
    /// When its first cluster would begin.
    #[serde(default)]
    pub begins_ms: Option<u64>,
    /// When its last one would be done.
    #[serde(default)]
    pub ends_ms: Option<u64>,
    pub clusters: Vec<ClusterPlan>,
}

/// The result of a cluster's preflight.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Readiness {
    /// Nothing blocks it.
    Ready,
    /// Every node runs the target already.
    Done,
    /// It has a blocker that may clear automatically.
    Waits,
    /// It has a blocker that an operator has to fix.
    Blocked,
    /// Some of its host agents are not connected: it waits and blocks nobody.
    #[serde(rename = "away")]
    Disconnected,
    /// It has not been checked yet.
    Unknown,
    /// Not known to this reader.
    #[serde(other)]
    Other,
}

/// The plan for one cluster of a wave.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterPlan {
    /// The cluster's name.
    pub cluster: ClusterId,
    /// How many hosts are to be upgraded.
    pub hosts: usize,
    /// The result of its preflight.
    pub readiness: Readiness,
    /// A description of the result, with any blocker.
    pub text: String,
    #[serde(default)]
    pub code: Option<Code>,
    /// Who can clear the blocker.
    #[serde(rename = "who", default)]
    pub responsible: Option<Responsible>,
    /// How to clear the blocker.
    #[serde(default)]
    pub remedy: String,
    /// How long its hosts take together, in milliseconds.
    #[serde(default)]
    pub takes_ms: Option<u64>,
    /// When its first host would go down.
    #[serde(default)]
    pub begins_ms: Option<u64>,
    /// When it would be done; none where no window of the next two months is long enough.
    #[serde(default)]
    pub ends_ms: Option<u64>,
    /// The number of the freeze that begins before it is done.
    #[serde(default)]
    pub not_before_freeze: Option<u64>,
}
