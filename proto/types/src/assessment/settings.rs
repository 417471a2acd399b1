//! Matches the conditions of release notes against the settings of a cluster's nodes.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    HostId, NodeAlias,
    host::NodeSpec,
    ids::NodeRole,
    known_problems::{
        Condition, ConditionResult, Evidence, FORMER_STREAM_LOG_DIR, MEMORY, ReleaseNote,
        STREAM_LOG_DIR, SettingPredicate, SettingValue, SettingsFacts, release_notes,
    },
};

/// The settings of every node of the cluster.
#[derive(Debug, Default)]
pub struct ClusterNodeSettings<'a> {
    /// The live `cluster.cfg`, with which data and compute nodes start next time, by node and key.
    /// Indexed because it has the settings of every node, and each node is looked up.
    cluster: BTreeMap<(&'a NodeAlias, &'a str), &'a SettingValue>,
    /// What the last full probe found changed. The observer caches the live file, so these may be
    /// newer.
    pending: BTreeMap<(&'a NodeAlias, &'a str), SettingValue>,
    nodes: Vec<NodeWithSettings<'a>>,
    unreported: Vec<Evidence>,
    unread_roles: Vec<NodeRole>,
}

/// A node and its configuration, to match against the known problems of a version.
#[derive(Debug)]
struct NodeWithSettings<'a> {
    host: Option<&'a HostId>,
    spec: &'a NodeSpec,
    host_settings: &'a SettingsFacts,
    /// This node's values among them.
    values: Vec<&'a SettingValue>,
}

impl NodeWithSettings<'_> {
    /// Whether the node's host agent looked for a setting: one of an earlier patch knows fewer.
    fn is_reported(&self, condition: &Condition) -> bool {
        self.host_settings.looked_for.contains(&condition.key)
    }
}

/// Whether the settings meet the condition of a release note.
pub(super) enum ConditionMatch {
    /// The note does not apply to this cluster.
    No,
    /// It applies, with this evidence; empty if it needs no setting.
    Yes(Vec<Evidence>),
    /// It may apply, for these reasons.
    Unknown(Vec<Evidence>),
    /// A host agent does not report what is needed.
    Unreported,
    /// It applies if these conditions hold, whose files were not read.
    OnlyIf(Vec<String>),
}

impl<'a> ClusterNodeSettings<'a> {
    /// Adds what a host reports of its nodes.
    pub fn add_nodes(
        &mut self,
        host: Option<&'a HostId>,
        specs: impl IntoIterator<Item = &'a NodeSpec>,
        host_settings: &'a SettingsFacts,
    ) {
        let mut values_by_node: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for value in &host_settings.values {
            values_by_node.entry(&value.node).or_default().push(value);
        }

        self.nodes.extend(specs.into_iter().map(|spec| NodeWithSettings {
            host,
            spec,
            host_settings,
            values: values_by_node.get(&spec.alias).cloned().unwrap_or_default(),
        }));
    }

    pub fn add_live(&mut self, live: &'a SettingsFacts) {
        self.cluster.extend(live.values.iter().map(|it| ((&it.node, it.key.as_str()), it)));
    }

    pub fn add_pending(&mut self, node: &'a NodeAlias, key: &'a str, value: &str, place: &str) {
        let setting = SettingValue {
            node: node.clone(),
            key: key.to_owned(),
            value: value.to_owned(),
            source_file: place.to_owned(),
        };
        self.pending.insert((node, key), setting);
    }

    pub fn add_unreported(&mut self, host: &HostId, why: &str) {
        self.unreported.push(unreported_evidence(Some(host), why));
    }

    /// Offline, the files of some roles may be missing. Conditions on them stay open.
    pub fn add_unread(&mut self, roles: &[NodeRole]) {
        self.unread_roles.extend(roles);
    }

    /// The lines of `cluster.cfg` that keep each node's Raft log of stream tables where it is.
    pub(super) fn stream_log_lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        let mut templates = BTreeSet::new();
        for NodeWithSettings { spec, values, .. } in &self.nodes {
            let alias = &spec.alias;
            if let Some(dir) = values.iter().find(|it| it.key == FORMER_STREAM_LOG_DIR) {
                let line = format!("{STREAM_LOG_DIR}={}", dir.value);
                templates.insert(line.replace(alias.as_str(), "<ALIAS>"));
                lines.push(format!("{alias}.{line}"));
            }
        }
        if templates.len() == 1 { Vec::from_iter(templates) } else { lines }
    }

    fn is_unread(&self, condition: &Condition) -> bool {
        let setting = release_notes().setting.get(&condition.key);
        setting.is_some_and(|it| it.nodes.iter().any(|role| self.unread_roles.contains(role)))
    }

    /// Why settings that `entries` need are missing, host by host.
    pub(super) fn missing_settings(&self, entries: &[&ReleaseNote]) -> Vec<Evidence> {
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
    pub(super) fn match_note(&self, entry: &ReleaseNote) -> ConditionMatch {
        let mut confirmed = Vec::new();
        let mut unknown = Vec::new();
        let mut open_conditions = Vec::new();
        for condition in &entry.when {
            let (matching, uncertain) = self.evaluate_condition(condition);
            // Nodes whose settings were not read could still refute "unset everywhere", or meet a
            // condition that no other node meets.
            let needs_more_nodes = if condition.is == SettingPredicate::UnsetEverywhere {
                matching.len() == self.readers(condition).count()
            } else {
                matching.is_empty()
            };
            if needs_more_nodes && self.is_unread(condition) {
                open_conditions.push(condition.describe());
                continue;
            }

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

        if !open_conditions.is_empty() {
            ConditionMatch::OnlyIf(open_conditions)
        } else if unknown.is_empty() {
            ConditionMatch::Yes(confirmed)
        } else {
            ConditionMatch::Unknown(unknown)
        }
    }

    /// Returns the nodes on which a condition holds, and those on which it may.
    fn evaluate_condition(&self, condition: &Condition) -> (Vec<Evidence>, Vec<Evidence>) {
        let mut matching = Vec::new();
        let mut uncertain = Vec::new();
        for node in self.readers(condition).filter(|node| node.is_reported(condition)) {
            let get_setting =
                |key: &str| self.effective_value(node, key).map(|setting| setting.value.clone());
            match condition.evaluate(&get_setting) {
                ConditionResult::No if condition.is == SettingPredicate::UnsetEverywhere => {
                    // One node that has the setting refutes this condition for all nodes.
                    return (Vec::new(), Vec::new());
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

    /// The value that the node starts with next time: the live `cluster.cfg` takes precedence over
    /// its running value.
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
        node.values.iter().copied().find(|setting| setting.key == key)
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
        Evidence { value, ..node_evidence(node, &setting.source_file) }
    }
}

fn node_evidence(node: &NodeWithSettings<'_>, place: &str) -> Evidence {
    let alias = &node.spec.alias;
    let subject = if place.is_empty() { alias.to_string() } else { format!("{alias} ({place})") };
    Evidence { host: node.host.cloned(), subject, value: String::new() }
}

fn unreported_evidence(host: Option<&HostId>, why: &str) -> Evidence {
    Evidence { host: host.cloned(), subject: "settings".to_owned(), value: why.to_owned() }
}
