//! What release notes and compatibility levels say against an upgrade path.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    Code, DdbVersion, HostId, NodeAlias,
    host::{HostFacts, NodeSpec},
    ids::NodeRole,
    known_problems::{
        Condition, ConditionResult, Evidence, MEMORY, ReleaseNote, Risk, SettingPredicate,
        SettingValue, SettingsFacts, Severity, VersionVerdict, includes_change, release_notes,
    },
    plan::PlanRequest,
    proofs::{self, Compatibility, EvidenceKind},
    reason::{Observed, Reason},
};

use crate::gates::{GateInput, host_version};

/// What to do where a cluster cannot be upgraded host by host.
pub(crate) const WHOLE_CLUSTER: &str = "upgrade all hosts at once, as `grayfin help outage.md` describes; or build a new cluster beside this one and copy the data. Ask the vendor's support first";

/// Whether servers of the two versions refuse each other's connections, as they do if the first number differs (error
/// S00014).
pub fn is_major_change(from: &DdbVersion, to: &DdbVersion) -> bool {
    from.release()[0] != to.release()[0]
}

/// The newest release of a version's line whose release notes the known problems cover.
pub(crate) fn latest_covered_release(version: &DdbVersion) -> Option<&'static DdbVersion> {
    let line = |version: &DdbVersion| [version.release()[0], version.release()[1]];
    release_notes().covers.iter().find(|covered| line(covered) == line(version))
}

/// Whether the known problems cover a version's release notes.
pub(crate) fn has_release_notes(version: &DdbVersion) -> bool {
    latest_covered_release(version).is_some_and(|covered| version.release() <= covered.release())
}

/// Whether a release note applies to an upgrade path.
fn path_verdict(entry: &ReleaseNote, from: &DdbVersion, to: &DdbVersion) -> VersionVerdict {
    if from.has_same_numbers(to) {
        return VersionVerdict::Clear;
    }
    if entry.variant.as_deref().is_some_and(|variant| variant != from.variant()) {
        return VersionVerdict::Clear;
    }
    let mut combined = entry.change_verdict(from, to);
    let mut combine = |verdict: VersionVerdict| combined = verdict_and(combined, verdict);
    if let Some(range) = &entry.running {
        combine(range.verdict(from));
    }
    if let Some(range) = &entry.target {
        combine(range.verdict(to));
    }
    if let Some(range) = &entry.either {
        combine(verdict_or(range.verdict(from), range.verdict(to)));
    }
    combined
}

/// A change that the hosts have behind them still keeps a node from starting with a setting that was saved since.
fn start_verdict(
    input: &GateInput<'_>,
    entry: &ReleaseNote,
    from: &DdbVersion,
    hosts: &[HostId],
) -> VersionVerdict {
    let to = if input.kind.is_restart() { from } else { input.target };
    let is_pending = |key: &str| {
        hosts
            .iter()
            .flat_map(|host| input.pending_settings(host))
            .any(|it| it.key.eq_ignore_ascii_case(key))
    };
    let has_changed = |condition: &Condition| {
        condition.names().any(is_pending)
            || condition.is == SettingPredicate::AboveHalfOfMemory && is_pending(MEMORY)
    };
    // A key that is unset may have a default, which only the step across the change moves.
    let is_refusal = entry.severity == Severity::Blocks
        && entry.when.iter().all(|it| it.is != SettingPredicate::Unset);
    if is_refusal && includes_change(&entry.change, to) && entry.when.iter().any(has_changed) {
        return VersionVerdict::Affected;
    }
    path_verdict(entry, from, to)
}

const fn verdict_and(a: VersionVerdict, b: VersionVerdict) -> VersionVerdict {
    match (a, b) {
        (VersionVerdict::Clear, _) | (_, VersionVerdict::Clear) => VersionVerdict::Clear,
        (VersionVerdict::Unclear, _) | (_, VersionVerdict::Unclear) => VersionVerdict::Unclear,
        (VersionVerdict::Affected, VersionVerdict::Affected) => VersionVerdict::Affected,
    }
}

const fn verdict_or(a: VersionVerdict, b: VersionVerdict) -> VersionVerdict {
    match (a, b) {
        (VersionVerdict::Affected, _) | (_, VersionVerdict::Affected) => VersionVerdict::Affected,
        (VersionVerdict::Unclear, _) | (_, VersionVerdict::Unclear) => VersionVerdict::Unclear,
        (VersionVerdict::Clear, VersionVerdict::Clear) => VersionVerdict::Clear,
    }
}

/// Returns the nearest version after the target that has none of the target's known faults. Only versions
/// that the notes name are considered, and first those whose own notes were read.
fn next_unaffected_version<'a>(
    from: impl Iterator<Item = &'a DdbVersion> + Clone,
    to: &DdbVersion,
) -> Option<&'static DdbVersion> {
    let entries = &release_notes().entry;
    let faults = entries.iter().filter(|entry| entry.target.is_some() || entry.either.is_some());
    let fixed_versions = faults
        .clone()
        .flat_map(|entry| entry.target.iter().chain(&entry.either).flat_map(|range| &range.fixed));
    let is_unaffected_upgrade = |candidate: &&DdbVersion| {
        let applies = |entry: &ReleaseNote| {
            let may_include = |range: &grayfin_types::known_problems::VersionRange| {
                range.verdict(candidate) != VersionVerdict::Clear
            };
            let in_range = entry.target.iter().chain(&entry.either).any(may_include);
            in_range
                && from
                    .clone()
                    .any(|from| path_verdict(entry, from, candidate) != VersionVerdict::Clear)
        };
        !is_major_change(to, candidate)
            && candidate.numbers() > to.numbers()
            && !faults.clone().any(applies)
    };
    fixed_versions
        .filter(is_unaffected_upgrade)
        .min_by_key(|version| (!has_release_notes(version), version.numbers()))
}

/// The settings of every node of the cluster.
pub(crate) struct ClusterNodeSettings<'a> {
    /// The live `cluster.cfg`, with which data and compute nodes start next time, by node and key. Indexed because it
    /// has the settings of every node, and each node is looked up.
    cluster: BTreeMap<(&'a NodeAlias, &'a str), &'a SettingValue>,
    /// What the last full probe found changed. The observer caches the live file, so these may be newer.
    pending: BTreeMap<(&'a NodeAlias, &'a str), SettingValue>,
    nodes: Vec<NodeWithSettings<'a>>,
    unreported: Vec<Evidence>,
}

/// A node and its configuration, to match against the known problems of a version.
struct NodeWithSettings<'a> {
    host: &'a HostId,
    spec: &'a NodeSpec,
    host_settings: &'a SettingsFacts,
}

impl NodeWithSettings<'_> {
    /// Whether the node's host agent looked for a setting: an older one knows fewer.
    fn is_reported(&self, condition: &Condition) -> bool {
        self.host_settings.looked_for.contains(&condition.key)
    }
}

/// Whether the settings meet the condition of a release note.
pub(crate) enum ConditionMatch {
    /// The note does not apply to this cluster.
    No,
    /// It applies, with this evidence; empty if it needs no setting.
    Yes(Vec<Evidence>),
    /// It may apply, for these reasons.
    Unknown(Vec<Evidence>),
    /// A host agent does not report what is needed.
    Unreported,
}

impl<'a> ClusterNodeSettings<'a> {
    fn read(input: &GateInput<'a>) -> Self {
        let live = input.cluster_facts().ok().and_then(|facts| facts.settings.known());
        let live = live.into_iter().flat_map(|facts| &facts.values);
        let mut settings = Self {
            cluster: live.map(|it| ((&it.node, it.key.as_str()), it)).collect(),
            pending: BTreeMap::new(),
            nodes: Vec::new(),
            unreported: Vec::new(),
        };
        for enrolment in input.state.hosts_of(input.cluster) {
            let host = &enrolment.host;
            let facts = match input.host_facts(host) {
                Ok(facts) => facts,
                Err(why) => {
                    settings.unreported.push(unreported_evidence(host, &why.evidence));
                    continue;
                }
            };
            settings.pending.extend(input.pending_settings(host).iter().filter_map(|it| {
                let value = SettingValue {
                    node: it.node.clone(),
                    key: it.key.clone(),
                    value: it.next.clone()?,
                    place: it.place.clone(),
                };
                Some(((&it.node, it.key.as_str()), value))
            }));
            match &facts.settings {
                Observed::Known(host_settings) => {
                    settings.nodes.extend(facts.nodes.iter().map(|node| NodeWithSettings {
                        host,
                        spec: &node.spec,
                        host_settings,
                    }));
                }
                Observed::Unknown(why) => settings.unreported.push(unreported_evidence(host, why)),
            }
        }
        settings
    }

    /// Why settings that `entries` need are missing, host by host.
    fn missing_settings(&self, entries: &[&ReleaseNote]) -> Vec<Evidence> {
        let mut missing = self.unreported.clone();
        let mut listed = BTreeSet::new();
        for condition in entries.iter().flat_map(|entry| &entry.when) {
            for node in self.readers(condition).filter(|node| !node.is_reported(condition)) {
                if listed.insert((node.host, &condition.key)) {
                    let why = format!("its host agent does not know {} yet", condition.key);
                    missing.push(unreported_evidence(node.host, &why));
                }
            }
        }
        missing
    }

    /// The nodes that read a setting.
    fn readers(&self, condition: &Condition) -> impl Iterator<Item = &NodeWithSettings<'a>> {
        let roles = release_notes().setting.get(&condition.key).map(|s| s.nodes.as_slice());
        let roles = roles.unwrap_or_default();
        self.nodes.iter().filter(move |node| roles.contains(&node.spec.role))
    }

    /// Checks an entry's conditions on the nodes: each must hold on one of them.
    pub(crate) fn match_note(&self, entry: &ReleaseNote) -> ConditionMatch {
        let (mut confirmed, mut unknown) = (Vec::new(), Vec::new());
        for condition in &entry.when {
            let (matching, uncertain) = self.evaluate_condition(condition);
            if matching.is_empty() && uncertain.is_empty() {
                // The condition may hold on a host whose settings are missing.
                let all_reported = self.unreported.is_empty()
                    && self.readers(condition).all(|node| node.is_reported(condition));
                return if all_reported { ConditionMatch::No } else { ConditionMatch::Unreported };
            }
            if matching.is_empty() {
                unknown.extend(uncertain);
            } else {
                confirmed.extend(matching);
            }
        }
        if unknown.is_empty() {
            ConditionMatch::Yes(confirmed)
        } else {
            ConditionMatch::Unknown(unknown)
        }
    }

    /// Returns the nodes on which a condition holds, and those on which it may.
    fn evaluate_condition(&self, condition: &Condition) -> (Vec<Evidence>, Vec<Evidence>) {
        let (mut matching, mut uncertain) = (Vec::new(), Vec::new());
        for node in self.readers(condition).filter(|node| node.is_reported(condition)) {
            let get_setting =
                |key: &str| self.effective_value(node, key).map(|setting| setting.value.clone());
            match condition.evaluate(&get_setting) {
                ConditionResult::No if condition.is == SettingPredicate::UnsetEverywhere => {
                    return Default::default();
                }
                ConditionResult::No => {}
                ConditionResult::Yes => matching.push(self.evidence(node, condition)),
                ConditionResult::Unknown(why) => {
                    uncertain.push(Evidence { value: why, ..node_evidence(node, "") });
                }
            }
        }
        (matching, uncertain)
    }

    /// The value that the node starts with next time: the live `cluster.cfg` takes precedence over its running value.
    fn effective_value<'s>(
        &'s self,
        node: &NodeWithSettings<'a>,
        key: &'s str,
    ) -> Option<&'s SettingValue> {
        let alias = &node.spec.alias;
        if let Some(pending) = self.pending.get(&(alias, key)) {
            return Some(pending);
        }
        let is_worker = matches!(node.spec.role, NodeRole::DataNode | NodeRole::ComputeNode);
        if is_worker && let Some(live) = self.cluster.get(&(alias, key)) {
            return Some(*live);
        }
        node.host_settings
            .values
            .iter()
            .find(|setting| setting.node == *alias && setting.key == key)
    }

    fn evidence(&self, node: &NodeWithSettings<'a>, condition: &Condition) -> Evidence {
        let Some(setting) = condition.names().find_map(|name| self.effective_value(node, name))
        else {
            return Evidence {
                value: format!("{} is not set", condition.key),
                ..node_evidence(node, "")
            };
        };
        let mut value = format!("{}={}", setting.key, setting.value);
        if let (SettingPredicate::AboveHalfOfMemory, Some(memory)) =
            (condition.is, self.effective_value(node, MEMORY))
        {
            value.push_str(&format!(", {MEMORY}={}", memory.value));
        }
        Evidence { value, ..node_evidence(node, &setting.place) }
    }
}

fn node_evidence(node: &NodeWithSettings<'_>, place: &str) -> Evidence {
    let alias = &node.spec.alias;
    let subject = if place.is_empty() { alias.to_string() } else { format!("{alias} ({place})") };
    Evidence { host: Some(node.host.clone()), subject, value: String::new() }
}

fn unreported_evidence(host: &HostId, why: &str) -> Evidence {
    Evidence { host: Some(host.clone()), subject: "settings".to_owned(), value: why.to_owned() }
}

// What DolphinDB publishes about rolling upgrade between two versions, as data.
//
// DolphinDB gives each release a compatibility level with the one before: 4 and 5 support rolling upgrade, 1 to 3 may
// not. The level of a path is the minimum over its steps. Where a document gives two levels for a release, the lower
// one counts. A change of the fourth number alone has no published level; it is class `patch`: allowed, and shown as
// not published.
//
// The level is not the vendor's only statement: it says "may not", and a vendor tutorial upgrades one such pair host by
// host.

/// The level from which on rolling upgrade is supported.
pub const ROLLING_LEVEL: u8 = 4;

/// The published levels: a release, and its level with the release before it.
pub const LEVELS: &[([u16; 3], u8)] = &[
    ([1, 30, 17], 3),
    ([1, 30, 18], 2),
    ([1, 30, 19], 1),
    ([1, 30, 20], 2),
    ([1, 30, 21], 2),
    ([1, 30, 22], 1),
    ([2, 0, 5], 2),
    ([2, 0, 6], 2),
    ([2, 0, 7], 1),
    ([2, 0, 8], 2),
    ([2, 0, 9], 2),
    // Two documents differ: one says 2, the other 1.
    ([2, 0, 10], 1),
    ([2, 0, 11], 2),
    ([2, 0, 12], 2),
    ([2, 0, 14], 2),
    ([2, 0, 16], 2),
    ([2, 0, 17], 2),
    ([2, 0, 18], 1),
    ([2, 0, 19], 2),
    ([3, 0, 0], 2),
    ([3, 0, 1], 2),
    ([3, 0, 2], 2),
    ([3, 0, 3], 2),
    ([3, 0, 4], 2),
    ([3, 0, 5], 1),
    ([3, 0, 6], 2),
];

/// Where the levels are explained; each release's own notes give its level.
const LEVELS_PAGE: &str = "https://docs.dolphindb.cn/zh/rn/compat_def.html";

/// The page that states that releases with the same third number mostly reach level 4 or 5.
const PATCH_PAGE: &str = "https://docs.dolphindb.cn/zh/rn/compat_lv.html";

/// Releases that a tutorial of the vendor upgrades host by host while clients write, and that tutorial. It
/// holds for all their fourth numbers.
const TUTORIALS: &[([u16; 3], [u16; 3], &str)] = &[(
    [2, 0, 7],
    [2, 0, 8],
    "https://github.com/dolphindb/Tutorials_CN/blob/master/gray_scale_upgrade_ha.md",
)];

/// The level of a step from 1.30 to 2.00: "1, sometimes 2".
const MAJOR_LEVEL: u8 = 1;

/// The longest path that is considered: beyond it nothing is published anyway.
const STEPS_MAX: u16 = 64;

/// What is published about the path from one version to another, and whether that is sufficient evidence for a rolling
/// upgrade.
pub fn compatibility_between(from: &DdbVersion, to: &DdbVersion) -> Compatibility {
    let published = published_compatibility(from, to);
    let evidence = |kind, source: &str| {
        Some(proofs::Evidence { kind, source: source.to_owned(), first: false })
    };
    let tutorial =
        TUTORIALS.iter().find(|(old, new, _)| *old == from.release() && *new == to.release());
    let evidence = if published.patch {
        evidence(EvidenceKind::Patch, PATCH_PAGE)
    } else if published.level.is_some_and(|level| level >= ROLLING_LEVEL) {
        evidence(EvidenceKind::Level, LEVELS_PAGE)
    } else {
        tutorial.and_then(|(_, _, page)| evidence(EvidenceKind::Tutorial, page))
    };
    Compatibility { evidence, ..published }
}

fn published_compatibility(from: &DdbVersion, to: &DdbVersion) -> Compatibility {
    if from.release() == to.release() {
        let patch = from.patch() != to.patch();
        let why = if patch {
            format!(
                "{from} to {to} changes the fourth number alone: class `patch`; no level is published for this pair"
            )
        } else {
            format!("{from} and {to} are the same release")
        };
        return Compatibility { level: None, patch, why, evidence: None };
    }
    if to.release() < from.release() {
        let why = format!("{to} is older than {from}: no level is published for rolling back");
        return Compatibility { level: None, patch: false, why, evidence: None };
    }
    let steps = release_steps(from.release(), to.release());
    let mut step_texts = Vec::new();
    let mut level = Some(5);
    let mut lowest = None;
    for (name, step) in &steps {
        match step {
            Some(published) => {
                step_texts.push(format!("{name}: level {published}"));
                lowest = Some(lowest.map_or(*published, |low: u8| low.min(*published)));
                level = level.map(|so_far: u8| so_far.min(*published));
            }
            None => {
                step_texts.push(format!("{name}: nothing published"));
                level = None;
            }
        }
    }
    // Level 1 is the lowest: one such step settles the path, whatever the others are.
    if lowest == Some(1) {
        level = Some(1);
    }
    if steps.is_empty() {
        level = None;
        step_texts.push("no path of published releases".to_owned());
    }
    Compatibility { level, patch: false, why: step_texts.join(", "), evidence: None }
}

/// Adds the operator's acceptance of the risk as evidence, if the vendor provides none.
pub(crate) fn with_accepted_risk(
    compatibility: Compatibility,
    request: &PlanRequest,
) -> Compatibility {
    let acceptance = request.accept_compat_risk.as_ref().map(|reason| proofs::Evidence {
        kind: EvidenceKind::Operator,
        source: format!("{}: {reason}", request.by),
        first: false,
    });
    Compatibility { evidence: compatibility.evidence.or(acceptance), ..compatibility }
}

/// Returns the steps of a path with their levels, oldest first.
fn release_steps(from: [u16; 3], to: [u16; 3]) -> Vec<(String, Option<u8>)> {
    let mut steps = Vec::new();
    let line = |release: [u16; 3]| [release[0], release[1]];
    if line(from) == line(to) {
        for last in (from[2]..to[2]).take(usize::from(STEPS_MAX)) {
            push_release_step(&mut steps, [from[0], from[1], last.saturating_add(1)]);
        }
        return steps;
    }
    let name = format!("{}.{:02} to {}.{:02}", from[0], from[1], to[0], to[1]);
    let major = (line(from) == [1, 30] && line(to) == [2, 0]).then_some(MAJOR_LEVEL);
    steps.push((name, major));
    // What lies between the last release of the old line and the first of the new one is not
    // published; the steps within the new line are.
    for last in (0..=to[2]).take(usize::from(STEPS_MAX)) {
        push_release_step(&mut steps, [to[0], to[1], last]);
    }
    steps
}

fn push_release_step(steps: &mut Vec<(String, Option<u8>)>, release: [u16; 3]) {
    let level = LEVELS.iter().find(|(listed, _)| *listed == release).map(|(_, level)| *level);
    steps.push((format!("{}.{:02}.{}", release[0], release[1], release[2]), level));
}

// Assesses the risk of an upgrade path: the vendor's release notes, matched against this cluster's configuration.
//
// The notes are data (`grayfin_types::known_problems`). This code decides which of them apply to the versions and
// settings at hand; `blockers` turns them into a check's reasons.

/// The id of the risk that unreported settings cannot be assessed.
const UNREPORTED: &str = "settings-unreported";

/// A risk, and whether it blocks a rollout.
pub(crate) struct AssessedRisk {
    pub(crate) risk: Risk,
    blocks: bool,
}

/// Returns what keeps a node from starting with the target, or may do so and cannot be determined.
pub(crate) fn blockers(input: &GateInput<'_>) -> Vec<Reason> {
    let (versions, _) = hosts_by_version(input);
    let blocking =
        assess_release_notes(input, &versions).into_iter().filter(|assessed| assessed.blocks);
    blocking
        .map(|AssessedRisk { risk, .. }| {
            let unknown = risk.severity == Severity::Unknown;
            let code = if unknown { Code::FactUnknown } else { Code::StartBlocked };
            let hosts: BTreeSet<&HostId> =
                risk.evidence.iter().filter_map(|evidence| evidence.host.as_ref()).collect();
            let subject = join_truncated(hosts.iter().map(|host| host.as_str()), ", ");
            let values =
                join_truncated(risk.evidence.iter().map(|evidence| evidence.value.as_str()), "; ");
            Reason::new(
                code,
                subject,
                format!("{}: {} ({seen})", risk.what, risk.effect, seen = values),
                risk.remedy,
            )
        })
        .collect()
}

/// Joins the first few distinct texts, and counts the rest.
fn join_truncated<'a>(texts: impl Iterator<Item = &'a str>, separator: &str) -> String {
    const SHOWN_MAX: usize = 3;
    let distinct: BTreeSet<&str> = texts.collect();
    let first: Vec<&str> = distinct.iter().copied().take(SHOWN_MAX).collect();
    let more = distinct.len().saturating_sub(SHOWN_MAX);
    let end = if more == 0 {
        String::new()
    } else {
        format!("{between}and {more} more", between = separator)
    };
    format!("{}{end}", first.join(separator))
}

/// Returns the versions that the input's hosts run, and a risk for each that is not known.
pub(crate) fn hosts_by_version(
    input: &GateInput<'_>,
) -> (BTreeMap<DdbVersion, Vec<HostId>>, Vec<Risk>) {
    let mut versions: BTreeMap<DdbVersion, Vec<HostId>> = BTreeMap::new();
    let mut unknown = Vec::new();
    for host in input.hosts {
        match input.host_facts(host).and_then(|facts| host_version(input.state, host, facts)) {
            Ok(newest) => {
                let mut own =
                    input.host_facts(host).map(HostFacts::running_versions).unwrap_or_default();
                own.insert(&newest);
                if own.len() > 1 {
                    own.remove(input.target);
                }
                for version in own {
                    versions.entry(version.clone()).or_default().push(host.clone());
                }
            }
            Err(why) => unknown.push(Evidence {
                host: Some(host.clone()),
                subject: "version".to_owned(),
                value: why.evidence,
            }),
        }
    }
    let risk = (!unknown.is_empty()).then(|| Risk {
        id: "version-unknown".to_owned(),
        severity: Severity::Unknown,
        what: "not every host's version is known".to_owned(),
        effect: "what is known about its path cannot be told".to_owned(),
        evidence: unknown,
        remedy: "start its host agent and nodes, then assess again".to_owned(),
        source: String::new(),
    });
    (versions, risk.into_iter().collect())
}

/// Evidence that these hosts run a version.
pub(crate) fn running_version_evidence(from: &DdbVersion, hosts: &[HostId]) -> Vec<Evidence> {
    let host_evidence = |host: &HostId| Evidence {
        host: Some(host.clone()),
        subject: String::new(),
        value: format!("runs {from}"),
    };
    hosts.iter().map(host_evidence).collect()
}

/// Matches every release note against the versions and the settings.
pub(crate) fn assess_release_notes(
    input: &GateInput<'_>,
    versions: &BTreeMap<DdbVersion, Vec<HostId>>,
) -> Vec<AssessedRisk> {
    let settings = ClusterNodeSettings::read(input);
    let next = match next_unaffected_version(versions.keys(), input.target) {
        None => "a newer version".to_owned(),
        Some(next) if has_release_notes(next) => next.to_string(),
        Some(next) => format!("{next} (read its notes first: Grayfin does not know them)"),
    };
    let mut risks = Vec::new();
    let mut unassessed: Vec<&ReleaseNote> = Vec::new();
    for entry in &release_notes().entry {
        let affected: Vec<_> = versions
            .iter()
            .map(|(from, hosts)| (start_verdict(input, entry, from, hosts), from, hosts))
            .filter(|(verdict, ..)| *verdict != VersionVerdict::Clear)
            .collect();
        if affected.is_empty() {
            continue;
        }
        let is_unclear = affected.iter().all(|(verdict, ..)| *verdict == VersionVerdict::Unclear);
        // What no page confirms for these versions holds no rollout back.
        let known_severity = match entry.severity {
            Severity::Blocks if is_unclear => Severity::Risk,
            Severity::Blocks | Severity::Unknown | Severity::Risk | Severity::Note => {
                entry.severity
            }
        };
        let (severity, mut evidence) = match settings.match_note(entry) {
            ConditionMatch::No => continue,
            ConditionMatch::Unreported if known_severity != entry.severity => continue,
            ConditionMatch::Unreported => {
                unassessed.push(entry);
                continue;
            }
            ConditionMatch::Yes(evidence) => (known_severity, evidence),
            ConditionMatch::Unknown(evidence) => (Severity::Unknown, evidence),
        };
        if evidence.is_empty() {
            evidence = affected
                .iter()
                .flat_map(|(_, from, hosts)| running_version_evidence(from, hosts))
                .collect();
        }
        let mut effect = entry.effect.clone();
        if is_unclear {
            effect
                .push_str("; the vendor's notes leave open whether your versions have this fault");
        }
        risks.push(AssessedRisk {
            blocks: known_severity == Severity::Blocks,
            risk: Risk {
                id: entry.id.clone(),
                severity,
                what: entry.what.clone(),
                effect,
                evidence,
                remedy: entry.remedy.replace("{next}", &next),
                source: entry.source_for(input.target).to_owned(),
            },
        });
    }
    risks.extend(unreported_settings_risk(&settings, &unassessed));
    risks
}

/// One risk for all that cannot be assessed because host agents do not report settings.
fn unreported_settings_risk(
    settings: &ClusterNodeSettings<'_>,
    unassessed: &[&ReleaseNote],
) -> Option<AssessedRisk> {
    // A mere change of behaviour is no reason to hold up a rollout.
    let serious: Vec<&ReleaseNote> =
        unassessed.iter().copied().filter(|e| e.severity != Severity::Note).collect();
    if serious.is_empty() {
        return None;
    }
    let titles: Vec<&str> = serious.iter().map(|entry| entry.what.as_str()).collect();
    Some(AssessedRisk {
        blocks: serious.iter().any(|entry| entry.severity == Severity::Blocks),
        risk: Risk {
            id: UNREPORTED.to_owned(),
            severity: Severity::Unknown,
            what: "not every node's settings are known".to_owned(),
            effect: format!("it cannot be told whether these concern you: {}", titles.join("; ")),
            evidence: settings.missing_settings(&serious),
            remedy: "upgrade the host agents that do not report them, then assess again".to_owned(),
            source: String::new(),
        },
    })
}
