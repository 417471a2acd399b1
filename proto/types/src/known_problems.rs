//! What the vendor's release notes say about upgrades, as data: `releases.toml` beside this file.
//!
//! Coordinators judge a path by it, host agents report exactly the settings that it names, and both
//! know from it how the running version behaves when it is stopped. Nothing here decides: see
//! `assess` in the coordinator's core.

use std::{collections::BTreeMap, sync::LazyLock};

use serde::{Deserialize, Serialize};

use crate::{ClusterId, DdbVersion, HostId, NodeAlias, ids::NodeRole, proofs::Compatibility};

/// What some nodes are configured with: of all settings exactly those that
/// a release note names, so that an upgrade path can be judged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingsFacts {
    /// The settings that were looked for. One that is not among the values is not set.
    pub looked_for: Vec<String>,
    /// What was found.
    pub values: Vec<SettingValue>,
}

impl SettingsFacts {
    /// Makes what a host agent reports that looked for every setting and found these.
    pub fn of(values: Vec<SettingValue>) -> Self {
        Self { looked_for: setting_names().map(str::to_owned).collect(), values }
    }
}

/// One setting of one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingValue {
    pub node: NodeAlias,
    /// The setting.
    pub key: String,
    /// Its value, cut to 200 characters.
    pub value: String,
    /// The file that sets it, or `getConfig()` for what the node runs with.
    pub place: String,
}

/// How much an entry matters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// The new version does not start, or a part of the cluster does not come back.
    Blocks,
    /// It cannot be told. No entry has this: it is said where something needed is not known.
    Unknown,
    /// It can go wrong; what to do about it is known.
    Risk,
    /// Something is different afterwards.
    Note,
}

/// What part of a rollout an entry speaks of, where code needs to know.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Topic {
    /// A DolphinDB controller goes on running after SIGTERM.
    ControllerStop,
}

/// A setting that entries look at.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Setting {
    /// The nodes that read it.
    pub nodes: Vec<NodeRole>,
    /// What counts where it is not set; none where that means off.
    pub default: Option<String>,
    /// Its older names, which still work.
    #[serde(default)]
    pub aliases: Vec<String>,
}

/// A known problem or change of some DolphinDB versions.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReleaseNote {
    /// A name that stays the same.
    pub id: String,
    /// How much it matters.
    pub severity: Severity,
    /// For code that looks for it.
    pub topic: Option<Topic>,
    /// The versions that brought a change: it concerns each path from before to after.
    #[serde(default)]
    pub change: Vec<DdbVersion>,
    /// The running versions that it concerns.
    pub running: Option<VersionRange>,
    /// The target versions that it concerns.
    pub target: Option<VersionRange>,
    /// The versions that it concerns whether they run or are the target.
    pub either: Option<VersionRange>,
    /// The build variant that must run, e.g. `JIT`.
    pub variant: Option<String>,
    /// What must be so in the configuration; all of it.
    #[serde(default)]
    pub when: Vec<Condition>,
    /// What it is, in a few words.
    pub what: String,
    /// What happens.
    pub effect: String,
    /// What to do.
    pub remedy: String,
    /// The vendor's page.
    pub source: String,
}

/// The contents of `releases.toml`.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReleaseNotes {
    /// The newest release of each line whose notes were read, with all before it.
    pub covers: Vec<DdbVersion>,
    /// The settings that entries may name.
    pub setting: BTreeMap<String, Setting>,
    /// The entries.
    pub entry: Vec<ReleaseNote>,
}

// The text is part of the program, and a test reads it as this does.
static KNOWLEDGE: LazyLock<ReleaseNotes> =
    LazyLock::new(|| toml::from_str(include_str!("releases.toml")).unwrap_or_default());

/// Returns what is known.
pub fn knowledge() -> &'static ReleaseNotes {
    &KNOWLEDGE
}

/// Returns the names of all settings that entries look at, older names too: what host agents report.
pub fn setting_names() -> impl Iterator<Item = &'static str> {
    let settings = knowledge().setting.iter();
    settings
        .flat_map(|(name, setting)| std::iter::once(name).chain(&setting.aliases))
        .map(String::as_str)
}

/// Returns what is known about a running version that a rollout meets, and whether it is certain.
pub fn faults_of(
    version: &DdbVersion,
) -> impl Iterator<Item = (&'static ReleaseNote, VersionVerdict)> {
    let entries = knowledge().entry.iter();
    entries.filter(|entry| entry.target.is_none() && entry.change.is_empty()).filter_map(|entry| {
        let standing = entry.running.as_ref().or(entry.either.as_ref())?.status(version);
        (standing != VersionVerdict::Clear).then_some((entry, standing))
    })
}

/// Says why a DolphinDB controller of this version goes on running after SIGTERM. `get` returns the
/// controller's own settings. Where the vendor's notes leave it open, it is taken to end.
pub fn controller_outlives_sigterm(
    version: &DdbVersion,
    get: &dyn Fn(&str) -> Option<String>,
) -> Option<&'static ReleaseNote> {
    let certain = faults_of(version).filter(|(_, standing)| *standing == VersionVerdict::Affected);
    certain.map(|(entry, _)| entry).find(|entry| {
        entry.topic == Some(Topic::ControllerStop)
            && entry.when.iter().all(|condition| condition.outcome(get) != ConditionResult::No)
    })
}

/// The setting that limits a node's memory, in GB.
pub const MEMORY: &str = "maxMemSize";

/// A setting and what it must be.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Condition {
    /// The setting.
    pub key: String,
    /// What it must be.
    pub is: SettingPredicate,
}

/// The test that a [`Condition`] applies to a setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SettingPredicate {
    /// Somebody set it.
    Set,
    /// Nobody set it, on one node at least.
    Unset,
    /// Nobody set it on any node.
    UnsetEverywhere,
    /// True or a number above 0, set or by default.
    On,
    /// False or 0, set or by default.
    Off,
    /// A size above half of the node's `maxMemSize`.
    AboveHalfOfMemory,
    /// A size above 0 on a node that has no `maxMemSize`.
    WithoutMemoryLimit,
}

/// Whether the condition of a known problem holds for a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConditionResult {
    /// It holds.
    Yes,
    /// It does not.
    No,
    /// It cannot be told, for this reason.
    Unknown(String),
}

impl Condition {
    /// Returns the names of the setting, the older ones last.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        let aliases = knowledge().setting.get(&self.key).into_iter().flat_map(|it| &it.aliases);
        std::iter::once(&self.key).chain(aliases).map(String::as_str)
    }

    /// Reads the setting under its name or an older one.
    pub fn value(&self, get: &dyn Fn(&str) -> Option<String>) -> Option<String> {
        self.names().find_map(get).filter(|text| !text.trim().is_empty())
    }

    /// Tells whether it holds on one node, whose settings `get` returns.
    pub fn outcome(&self, get: &dyn Fn(&str) -> Option<String>) -> ConditionResult {
        let value = self.value(get);
        let default = || knowledge().setting.get(&self.key).and_then(|s| s.default.clone());
        match self.is {
            SettingPredicate::Set => yes_if(value.is_some()),
            SettingPredicate::Unset | SettingPredicate::UnsetEverywhere => yes_if(value.is_none()),
            SettingPredicate::On | SettingPredicate::Off => {
                let text = value.or_else(default).unwrap_or_else(|| "false".to_owned());
                match switch(&text) {
                    Some(on) => yes_if(on == (self.is == SettingPredicate::On)),
                    None => ConditionResult::Unknown(format!(
                        "`{}={text}` is neither on nor off",
                        self.key
                    )),
                }
            }
            SettingPredicate::AboveHalfOfMemory | SettingPredicate::WithoutMemoryLimit => {
                self.memory(value, get)
            }
        }
    }

    /// A size that nobody set is the vendor's own, which fits wherever the memory is not tiny. The manual does not say
    /// what half of a memory without a limit is.
    fn memory(
        &self,
        value: Option<String>,
        get: &dyn Fn(&str) -> Option<String>,
    ) -> ConditionResult {
        let Some(text) = value else { return ConditionResult::No };
        let Some(size) = gigabytes(&text) else {
            return ConditionResult::Unknown(format!("`{}={text}` is no size", self.key));
        };
        let memory = get(MEMORY).unwrap_or_else(|| "0".to_owned());
        match gigabytes(&memory) {
            _ if size == 0.0 => ConditionResult::No,
            Some(memory) if memory > 0.0 => {
                yes_if(self.is == SettingPredicate::AboveHalfOfMemory && size > memory / 2.0)
            }
            Some(_) => yes_if(self.is == SettingPredicate::WithoutMemoryLimit),
            None => ConditionResult::Unknown(format!("`{MEMORY}={memory}` is no size")),
        }
    }
}

const fn yes_if(holds: bool) -> ConditionResult {
    if holds { ConditionResult::Yes } else { ConditionResult::No }
}

/// Reads a switch; a number is on unless it is 0.
fn switch(text: &str) -> Option<bool> {
    match text.trim().to_ascii_lowercase().as_str() {
        "true" => Some(true),
        "false" => Some(false),
        number => number.parse::<u64>().ok().map(|number| number != 0),
    }
}

fn gigabytes(text: &str) -> Option<f64> {
    text.trim().parse().ok().filter(|size: &f64| size.is_finite() && *size >= 0.0)
}

/// The affected versions: from one on, until the fix.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VersionRange {
    /// The oldest version that the vendor's notes connect with it.
    pub since: DdbVersion,
    /// The first version that it does not speak of, where it ends without a repair.
    pub below: Option<DdbVersion>,
    /// The first repaired version of each release that was repaired.
    #[serde(default)]
    pub fixed: Vec<DdbVersion>,
    /// Releases whose notes name neither fault nor repair, although others around them do.
    #[serde(default)]
    pub unclear: Vec<DdbVersion>,
}

/// What is known about one version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VersionVerdict {
    /// It is not concerned.
    Clear,
    Affected,
    /// The vendor's notes leave it open.
    Unclear,
}

impl VersionRange {
    /// Says what is known about a version. The build variant makes no difference.
    pub fn status(&self, version: &DdbVersion) -> VersionVerdict {
        if self.unclear.iter().any(|release| release.release() == version.release()) {
            return VersionVerdict::Unclear;
        }
        let numbers = version.numbers();
        let ended = self.below.as_ref().is_some_and(|below| numbers >= below.numbers());
        if numbers < self.since.numbers() || ended || has_release(&self.fixed, version) {
            return VersionVerdict::Clear;
        }
        VersionVerdict::Affected
    }
}

/// Tells whether a version has what the named ones brought. A release that is named itself has it
/// from the named fourth number on; any other if it is newer than all that are named of its line.
pub fn has_release(brought: &[DdbVersion], version: &DdbVersion) -> bool {
    if let Some(same) = brought.iter().find(|v| v.release() == version.release()) {
        return version.patch() >= same.patch();
    }
    let line = |v: &DdbVersion| [v.release()[0], v.release()[1]];
    let of_line = brought.iter().filter(|v| line(v) == line(version));
    let newest =
        of_line.max_by_key(|v| v.numbers()).or_else(|| brought.iter().max_by_key(|v| v.numbers()));
    newest.is_some_and(|newest| version.numbers() > newest.numbers())
}

// A risk assessment of an upgrade path: what is known to speak against it, with evidence from the
// cluster.

/// The answer to "what can go wrong between these versions, here?"
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assessment {
    pub cluster: ClusterId,
    /// The versions that its hosts run now; empty where none is known.
    pub from: Vec<DdbVersion>,
    /// The target.
    pub to: DdbVersion,
    /// What the vendor publishes about the worst pair.
    pub compatibility: Compatibility,
    /// What was found, the gravest first.
    pub risks: Vec<Risk>,
    /// Everything that the judgement needed was known.
    pub complete: bool,
}

/// One thing that can go wrong.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Risk {
    /// A name that stays the same.
    pub id: String,
    /// How much it matters.
    pub severity: Severity,
    /// What it is, in a few words.
    pub what: String,
    /// What happens.
    pub effect: String,
    /// What this cluster has of it.
    pub evidence: Vec<Evidence>,
    /// What to do.
    pub remedy: String,
    /// The vendor's page; empty where Grayfin found it out by itself.
    pub source: String,
}

/// Something that was seen in this cluster.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Evidence {
    /// The host, where it is about one.
    pub host: Option<HostId>,
    /// A node with the file that configures it, a plugin: whatever it is about. Empty for the host itself.
    pub subject: String,
    /// What was seen there.
    pub value: String,
}
