//! The vendor's release notes about upgrades, as data: `releases.toml` next to this file.
//!
//! Coordinators assess an upgrade path with it, host agents report exactly the settings that it
//! names, and both learn from it how the running version behaves when it is stopped. Nothing here
//! decides: see the module `assessment`.

use std::{collections::BTreeMap, sync::LazyLock};

use serde::{Deserialize, Serialize};

use crate::{ClusterId, DdbVersion, HostId, NodeAlias, ids::NodeRole, proofs::Compatibility};

/// The directory of the Raft log of stream tables, from 2.00.18 and 3.00.5 on.
pub const STREAM_LOG_DIR: &str = "streamingHALogDir";

/// The same in earlier versions.
pub const FORMER_STREAM_LOG_DIR: &str = "streamingHADir";

/// The ID of the release note about these two.
pub const STREAM_LOG_NOTE: &str = "streaming-ha-log-folder";

/// Whether a version reads [`STREAM_LOG_DIR`].
pub fn has_renamed_stream_log(version: &DdbVersion) -> bool {
    let mut notes = release_notes().entry.iter();
    notes.any(|note| note.id == STREAM_LOG_NOTE && includes_change(&note.change, version))
}

/// Whether a version refuses this setting, so that its removal is a remedy.
pub fn must_be_removed(key: &str) -> bool {
    release_notes().entry.iter().any(|note| {
        note.severity == Severity::Blocks
            && matches!(&*note.when, [only] if only.key == key && only.is == SettingPredicate::Set)
    })
}

/// The settings of some nodes: exactly those that a release note names, so that an upgrade path can
/// be assessed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingsFacts {
    /// The settings that were queried. One that is not among the values is not set.
    pub looked_for: Vec<String>,
    /// What was found.
    pub values: Vec<SettingValue>,
}

impl SettingsFacts {
    /// The facts of a host agent that queried every setting and found these values.
    pub fn from_values(values: Vec<SettingValue>) -> Self {
        Self { looked_for: setting_names().map(str::to_owned).collect(), values }
    }
}

/// One setting of one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingValue {
    pub node: NodeAlias,
    /// The setting.
    pub key: String,
    /// Its value, truncated to 200 characters.
    pub value: String,
    /// The file that sets it, or `getConfig()` for what the node runs with.
    #[serde(rename = "place")]
    pub source_file: String,
}

/// How much an entry matters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// The new version does not start, or a part of the cluster does not come back up.
    Blocks,
    /// The severity cannot be determined. No entry has this: it is reported when a needed fact is
    /// unknown.
    Unknown,
    /// It can go wrong; what to do about it is known.
    Risk,
    /// Something is different afterwards.
    Note,
}

/// The part of a rollout that an entry concerns, where code needs to know.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Topic {
    /// A DolphinDB controller keeps running after SIGTERM.
    ControllerStop,
}

/// A setting that entries refer to.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Setting {
    /// The nodes that read it.
    pub nodes: Vec<NodeRole>,
    /// The value if it is not set; `None` if that means off.
    pub default: Option<String>,
    /// Its older names, which still work.
    #[serde(default)]
    pub aliases: Vec<String>,
}

/// A known problem or change of some DolphinDB versions.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReleaseNote {
    /// A stable id.
    pub id: String,
    /// How much it matters.
    pub severity: Severity,
    /// Lets code find the entry.
    pub topic: Option<Topic>,
    /// The versions that introduced a change: it concerns every upgrade path that crosses it.
    #[serde(default)]
    pub change: Vec<DdbVersion>,
    /// Each version in `change` brings it anew.
    #[serde(default)]
    pub recurring: bool,
    /// The twin release of 2.00, if its notes neither confirm the change nor rule it out.
    pub unconfirmed: Option<DdbVersion>,
    /// The running versions that it concerns.
    pub running: Option<VersionRange>,
    /// The target versions that it concerns.
    pub target: Option<VersionRange>,
    /// The versions that it concerns whether they run or are the target.
    pub either: Option<VersionRange>,
    /// The build variant that must run, e.g. `JIT`.
    pub variant: Option<String>,
    /// Conditions on the configuration, all of which must hold.
    #[serde(default)]
    pub when: Vec<Condition>,
    /// A short description.
    pub what: String,
    /// What happens.
    pub effect: String,
    /// What to do.
    pub remedy: String,
    /// The vendor's page.
    pub source: String,
    /// The same for the line 2.00, if that has its own.
    pub source_2_00: Option<String>,
}

impl ReleaseNote {
    /// Whether an upgrade brings the change that this note describes. A note that names no version
    /// for a change applies to every upgrade.
    pub fn change_verdict(&self, from: &DdbVersion, to: &DdbVersion) -> VersionVerdict {
        let is_on_path = |version: &DdbVersion| {
            line(version) == line(to)
                && from.numbers() < version.numbers()
                && version.numbers() <= to.numbers()
        };
        let is_crossed = if self.recurring {
            self.change.iter().any(is_on_path)
        } else {
            !includes_change(&self.change, from) && includes_change(&self.change, to)
        };

        if is_crossed || self.change.is_empty() {
            VersionVerdict::Affected
        } else if self.unconfirmed.as_ref().is_some_and(is_on_path) {
            VersionVerdict::Unclear
        } else {
            VersionVerdict::Clear
        }
    }

    /// The vendor's page for a target version.
    pub fn source_for(&self, target: &DdbVersion) -> &str {
        self.source_2_00.as_ref().filter(|_| line(target) == [2, 0]).unwrap_or(&self.source)
    }
}

/// The first two numbers.
fn line(version: &DdbVersion) -> [u16; 2] {
    let [major, minor, _] = version.release();
    [major, minor]
}

/// A row of the table of releases. `releases.toml` explains its keys.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VendorRelease {
    pub version: DdbVersion,
    pub level: Option<u8>,
    pub read_to: Option<DdbVersion>,
    #[serde(default)]
    pub unread_patches: Vec<DdbVersion>,
    pub twin: Option<DdbVersion>,
    pub tutorial: Option<Tutorial>,
}

/// A vendor's tutorial of a rolling upgrade. It holds for all patches of both releases.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Tutorial {
    pub from: DdbVersion,
    pub source: String,
}

/// The contents of `releases.toml`.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReleaseNotes {
    /// The known releases, in order.
    pub release: Vec<VendorRelease>,
    /// The settings that entries may name.
    pub setting: BTreeMap<String, Setting>,
    /// The entries.
    pub entry: Vec<ReleaseNote>,
}

impl ReleaseNotes {
    pub fn find_release(&self, numbers: [u16; 3]) -> Option<&VendorRelease> {
        self.release.iter().find(|it| it.version.release() == numbers)
    }
}

// The text is compiled in, and a test parses it the same way.
static KNOWLEDGE: LazyLock<ReleaseNotes> =
    LazyLock::new(|| toml::from_str(include_str!("releases.toml")).unwrap_or_default());

/// The built-in release notes.
pub fn release_notes() -> &'static ReleaseNotes {
    &KNOWLEDGE
}

/// The names of all settings that entries refer to, aliases included: these are what host agents
/// report.
pub fn setting_names() -> impl Iterator<Item = &'static str> {
    let settings = release_notes().setting.iter();
    settings
        .flat_map(|(name, setting)| std::iter::once(name).chain(&setting.aliases))
        .map(String::as_str)
}

/// The known problems of a running version, each with whether it is certain.
pub fn known_faults(
    version: &DdbVersion,
) -> impl Iterator<Item = (&'static ReleaseNote, VersionVerdict)> {
    let entries = release_notes().entry.iter();
    entries.filter(|entry| entry.target.is_none() && entry.change.is_empty()).filter_map(|entry| {
        let verdict = entry.running.as_ref().or(entry.either.as_ref())?.verdict(version);
        (verdict != VersionVerdict::Clear).then_some((entry, verdict))
    })
}

/// The release note by which a DolphinDB controller of this version keeps running after SIGTERM.
/// `get` returns the controller's own settings. If the vendor's notes are unclear, the controller
/// is assumed to exit.
pub fn controller_sigterm_fault(
    version: &DdbVersion,
    get: &dyn Fn(&str) -> Option<String>,
) -> Option<&'static ReleaseNote> {
    let certain = known_faults(version).filter(|(_, verdict)| *verdict == VersionVerdict::Affected);
    certain.map(|(entry, _)| entry).find(|entry| {
        entry.topic == Some(Topic::ControllerStop)
            && entry.when.iter().all(|condition| condition.evaluate(get) != ConditionResult::No)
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
    /// It is set explicitly.
    Set,
    /// It is unset on at least one node.
    Unset,
    /// It is unset on all nodes.
    UnsetEverywhere,
    /// True or a number above 0, set or by default.
    On,
    /// False or 0, set or by default.
    Off,
    /// `master`: the cluster sends replication.
    Master,
    /// `slave`: the cluster receives replication.
    Slave,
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
    /// It cannot be determined, for this reason.
    Unknown(String),
}

impl Condition {
    /// Returns the names of the setting, the older ones last.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        let aliases = release_notes().setting.get(&self.key).into_iter().flat_map(|it| &it.aliases);
        std::iter::once(&self.key).chain(aliases).map(String::as_str)
    }

    /// Describes the condition in words, so that an operator can check it by hand.
    pub fn describe(&self) -> String {
        let key = &self.key;
        let holds_by_default = self.evaluate(&|_| None) == ConditionResult::Yes;
        match self.is {
            SettingPredicate::Set => format!("`{key}` is set on a node"),
            SettingPredicate::Unset => format!("`{key}` is missing on a node"),
            SettingPredicate::UnsetEverywhere => format!("`{key}` is set on no node"),
            SettingPredicate::On if holds_by_default => format!("`{key}` is on, as by default"),
            SettingPredicate::On => format!("`{key}` is on, or above 0"),
            SettingPredicate::Off if holds_by_default => format!("`{key}` is off, as by default"),
            SettingPredicate::Off => format!("`{key}` is off, or 0"),
            SettingPredicate::Master => format!("`{key}=master`"),
            SettingPredicate::Slave => format!("`{key}=slave`"),
            SettingPredicate::AboveHalfOfMemory => {
                format!("`{key}` exceeds half of a node's `maxMemSize`")
            }
            SettingPredicate::WithoutMemoryLimit => {
                format!("`{key}` is set on a node without `maxMemSize`")
            }
        }
    }

    /// Reads the setting under its name or an older one.
    pub fn value(&self, get: &dyn Fn(&str) -> Option<String>) -> Option<String> {
        self.names().find_map(get).filter(|text| !text.trim().is_empty())
    }

    /// Evaluates the condition on one node, whose settings `get` returns.
    pub fn evaluate(&self, get: &dyn Fn(&str) -> Option<String>) -> ConditionResult {
        let value = self.value(get);
        let default = || release_notes().setting.get(&self.key).and_then(|s| s.default.clone());
        let is_word = |word| value.as_ref().is_some_and(|it| it.trim().eq_ignore_ascii_case(word));

        match self.is {
            SettingPredicate::Set => yes_if(value.is_some()),
            SettingPredicate::Master => yes_if(is_word("master")),
            SettingPredicate::Slave => yes_if(is_word("slave")),
            SettingPredicate::Unset | SettingPredicate::UnsetEverywhere => yes_if(value.is_none()),
            SettingPredicate::On | SettingPredicate::Off => {
                let text = value.or_else(default).unwrap_or_else(|| "false".to_owned());
                match parse_switch(&text) {
                    Some(is_on) => yes_if(is_on == (self.is == SettingPredicate::On)),
                    None => ConditionResult::Unknown(format!(
                        "`{}={text}` is neither on nor off",
                        self.key
                    )),
                }
            }
            SettingPredicate::AboveHalfOfMemory | SettingPredicate::WithoutMemoryLimit => {
                self.evaluate_memory(value, get)
            }
        }
    }

    /// Compares a size setting with the node's memory limit, where 0 means unlimited. An unset size
    /// never matches, because the vendor's default fits unless the memory is tiny.
    fn evaluate_memory(
        &self,
        value: Option<String>,
        get: &dyn Fn(&str) -> Option<String>,
    ) -> ConditionResult {
        let Some(text) = value else { return ConditionResult::No };
        let Some(size) = parse_gigabytes(&text) else {
            return ConditionResult::Unknown(format!("`{}={text}` is no size", self.key));
        };

        let memory = get(MEMORY).unwrap_or_else(|| "0".to_owned());
        if size == 0.0 {
            return ConditionResult::No;
        }
        match parse_gigabytes(&memory) {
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

/// A number is on unless it is 0.
fn parse_switch(text: &str) -> Option<bool> {
    match text.trim().to_ascii_lowercase().as_str() {
        "true" => Some(true),
        "false" => Some(false),
        number => number.parse::<u64>().ok().map(|number| number != 0),
    }
}

fn parse_gigabytes(text: &str) -> Option<f64> {
    text.trim().parse().ok().filter(|size: &f64| size.is_finite() && *size >= 0.0)
}

/// The affected versions: from one on, until the fix.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VersionRange {
    /// The oldest version that the vendor's notes connect with it.
    pub since: DdbVersion,
    /// The first unaffected version, if the range ends without a fix.
    pub below: Option<DdbVersion>,
    /// The first fixed version of each release that was fixed.
    #[serde(default)]
    pub fixed: Vec<DdbVersion>,
    /// Releases whose notes mention neither the fault nor a fix, although neighbouring ones do.
    #[serde(default)]
    pub unclear: Vec<DdbVersion>,
}

/// What is known about one version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VersionVerdict {
    /// It is not affected.
    Clear,
    Affected,
    /// The vendor's notes leave it open.
    Unclear,
}

impl VersionRange {
    /// Whether a version is affected. The build variant makes no difference.
    pub fn verdict(&self, version: &DdbVersion) -> VersionVerdict {
        if self.unclear.iter().any(|release| release.release() == version.release()) {
            return VersionVerdict::Unclear;
        }
        let numbers = version.numbers();
        let is_past_range = self.below.as_ref().is_some_and(|below| numbers >= below.numbers());
        if numbers < self.since.numbers() || is_past_range || includes_change(&self.fixed, version)
        {
            return VersionVerdict::Clear;
        }
        VersionVerdict::Affected
    }
}

/// Whether `version` includes the change that the versions in `introduced_in` introduced. A listed
/// release has it from the listed fourth number on; any other if it is newer than all listed
/// versions of its line.
pub fn includes_change(introduced_in: &[DdbVersion], version: &DdbVersion) -> bool {
    if let Some(same_release) = introduced_in.iter().find(|v| v.release() == version.release()) {
        return version.patch() >= same_release.patch();
    }
    let same_line = introduced_in.iter().filter(|v| line(v) == line(version));
    let newest = same_line
        .max_by_key(|v| v.numbers())
        .or_else(|| introduced_in.iter().max_by_key(|v| v.numbers()));
    newest.is_some_and(|newest| version.numbers() > newest.numbers())
}

// A risk assessment of an upgrade path: its known risks, with evidence from the cluster.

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
    /// The risks found, the most severe first.
    pub risks: Vec<Risk>,
    /// All facts that the assessment needed were known.
    pub complete: bool,
    /// How far the release notes of the target were read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_read: Option<DdbVersion>,
}

impl Assessment {
    /// The risks that a plan shows: all but the notes.
    pub fn serious_risks(&self) -> impl Iterator<Item = &Risk> {
        self.risks.iter().filter(|risk| risk.severity != Severity::Note)
    }
}

/// What a plan keeps of a [`Risk`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownRisk {
    pub id: String,
    pub what: String,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unconfirmed: bool,
}

impl From<&Risk> for KnownRisk {
    fn from(risk: &Risk) -> Self {
        Self { id: risk.id.clone(), what: risk.what.clone(), unconfirmed: risk.unconfirmed }
    }
}

impl KnownRisk {
    pub fn describe(&self) -> String {
        let caveat = if self.unconfirmed { " (unconfirmed)" } else { "" };
        [self.what.as_str(), caveat].concat()
    }
}

/// One thing that can go wrong.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Risk {
    /// A stable id.
    pub id: String,
    /// How much it matters.
    pub severity: Severity,
    /// A short description.
    pub what: String,
    /// What happens.
    pub effect: String,
    /// The evidence that this cluster is affected.
    pub evidence: Vec<Evidence>,
    /// What to do.
    pub remedy: String,
    /// The vendor's page; empty if the finding is Grayfin's own.
    pub source: String,
    /// No page that was read says that these versions have it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unconfirmed: bool,
    /// Without the settings: it applies only if all of these are true.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub only_if: Vec<String>,
}

impl Risk {
    /// Without evidence and source.
    pub fn new(id: &str, severity: Severity, what: &str, effect: &str, remedy: &str) -> Self {
        Self {
            id: id.to_owned(),
            severity,
            what: what.to_owned(),
            effect: effect.to_owned(),
            evidence: Vec::new(),
            remedy: remedy.to_owned(),
            source: String::new(),
            unconfirmed: false,
            only_if: Vec::new(),
        }
    }

    #[must_use]
    pub fn with_source(self, source: &str) -> Self {
        Self { source: source.to_owned(), ..self }
    }

    /// `None` if there is none.
    pub fn with_evidence(self, evidence: Vec<Evidence>) -> Option<Self> {
        (!evidence.is_empty()).then_some(Self { evidence, ..self })
    }

    /// Whether it blocks a rollout, and no open condition could excuse it.
    pub fn is_blocking(&self) -> bool {
        self.severity == Severity::Blocks && self.only_if.is_empty()
    }
}

/// Something that was seen in this cluster.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Evidence {
    /// The host, where it is about one.
    pub host: Option<HostId>,
    /// A node with the file that configures it, a plugin: whatever it is about. Empty for the host
    /// itself.
    pub subject: String,
    /// What was seen there.
    pub value: String,
}
