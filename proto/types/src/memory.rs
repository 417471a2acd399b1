//! The consent that memory-only objects come back, and how lists of them are shown (S13).
//!
//! An object is named `NODE/KIND/NAME`, as by [`MemoryObject::loss_name`].

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{
    ObjectKind,
    host::{MemoryObject, NodeSpec},
    subscriptions::publisher_alias,
    text::{join_names, quoted},
};

/// Up to this many objects are shown with their full names.
pub const UNGROUPED_MAX: usize = 3;

/// The most names in a grouped list; the other objects are counted.
const LISTED_MAX: usize = 200;

/// The objects that `--expect-back` covers. They may be stopped, and must exist again after the
/// start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpectedBack {
    /// The value of the option. It identifies the cluster and the list.
    pub digest: String,
    pub names: BTreeSet<String>,
}

impl ExpectedBack {
    /// The part that concerns these nodes, without the accepted losses.
    #[must_use]
    pub fn for_nodes(&self, nodes: &[NodeSpec], accepted_losses: &[String]) -> Self {
        let applies = |name: &&String| {
            let (node, _, _) = split_name(name);
            nodes.iter().any(|it| it.alias.as_str() == node) && !accepted_losses.contains(name)
        };
        Self {
            digest: self.digest.clone(),
            names: self.names.iter().filter(applies).cloned().collect(),
        }
    }

    /// Marks the objects that it covers as provided for.
    pub fn mark(&self, objects: &mut [MemoryObject]) {
        for object in objects {
            object.survives_restart |= self.names.contains(&object.loss_name());
        }
    }
}

/// Shared tables and dictionaries are the likeliest to be made by hand.
pub const fn is_shared_kind(kind: &ObjectKind) -> bool {
    matches!(kind, ObjectKind::SharedTable | ObjectKind::SharedDict)
}

/// Lists objects. Nodes that have the same ones share an entry, and shared tables come first.
pub fn describe_objects(names: impl IntoIterator<Item: AsRef<str>>) -> String {
    let names = Vec::from_iter(names);
    let names = BTreeSet::from_iter(names.iter().map(AsRef::as_ref));
    if names.len() <= UNGROUPED_MAX {
        return quoted(&join_names(names));
    }

    let mut nodes_by_object: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for (node, kind, name) in names.into_iter().map(split_name) {
        nodes_by_object.entry((kind, local_name(node, name))).or_default().push(node);
    }
    let mut groups: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for ((kind, name), nodes) in nodes_by_object {
        groups.entry((!is_shared_kind(&kind.into()), kind, nodes)).or_default().push(name);
    }

    let mut entries = Vec::new();
    let mut room = LISTED_MAX;
    let mut omitted = 0;
    for ((_, kind, nodes), mut names) in groups {
        omitted += names.len().saturating_sub(room) * nodes.len();
        names.truncate(room);
        room -= names.len();
        if !names.is_empty() {
            let nodes = nodes.join(", ");
            let names = quoted(&names.join(", "));
            entries.push(format!("`{kind}` on `{nodes}`: {names}"));
        }
    }
    if omitted > 0 {
        entries.push(format!("and {omitted} more like this"));
    }
    entries.join("; ")
}

fn split_name(name: &str) -> (&str, &str, &str) {
    let (node, rest) = name.split_once('/').unwrap_or(("", name));
    let (kind, name) = rest.split_once('/').unwrap_or(("", rest));
    (node, kind, name)
}

/// A subscription to the node's own table is shown without its publisher.
fn local_name<'a>(node: &str, name: &'a str) -> &'a str {
    name.split_once('/')
        .filter(|_| publisher_alias(name) == Some(node))
        .map_or(name, |(_, rest)| rest)
}
