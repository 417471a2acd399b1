//! The consents for lists of memory-only objects, and how such lists are shown (S13).
//!
//! An object is named `NODE/KIND/NAME`, as by [`MemoryObject::loss_name`].

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{
    ObjectKind,
    consent::Consent,
    host::{MemoryObject, NodeSpec, Unpersisted},
    subscriptions::is_same_topic,
    subscriptions::publisher_alias,
    text::{join_names, pluralize, quoted},
};

/// Up to this many objects are shown with their full names.
pub const UNGROUPED_MAX: usize = 3;

/// The most names in a grouped list; the other objects are counted.
const LISTED_MAX: usize = 200;

/// `--accept-loss` takes the digest of the objects with unpersisted rows after this.
const ROW_LOSS_PREFIX: &str = "rows/";

/// The value of `--accept-loss` with which a stop ends the batch jobs that are younger than
/// `job_wait_ms`.
pub const SHORT_JOBS: &str = "short-jobs";

/// Whether a value of `--expect-back` names a batch job, and is no digest.
pub fn is_job_name(value: &str) -> bool {
    let (node, kind, name) = split_name(value);
    !node.is_empty() && !name.is_empty() && ObjectKind::from(kind) == ObjectKind::BatchJob
}

/// The objects that a consent by digest covers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectList {
    /// It identifies the cluster and the list.
    pub digest: String,
    pub names: BTreeSet<String>,
}

impl ObjectList {
    /// The value of `--accept-loss` that accepts the loss of these objects' rows.
    pub fn row_loss_name(&self) -> String {
        [ROW_LOSS_PREFIX, &self.digest].concat()
    }

    /// Whether it names an object. A subscription is renamed when its publisher's Raft group gets
    /// another leader, and a rollout causes that.
    pub fn covers(&self, object: &MemoryObject) -> bool {
        let name = object.loss_name();
        let prefix = name.strip_suffix(&object.name).unwrap_or(&name);
        let alike = self.names.range(prefix.to_owned()..).map_while(|it| it.strip_prefix(prefix));
        let mut topics = alike.take_while(|_| object.kind == ObjectKind::Subscription);
        self.names.contains(&name)
            || topics.any(|earlier| is_same_topic(earlier, &object.name, &object.publisher_peers))
    }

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
    pub fn mark_expected(&self, objects: &mut [MemoryObject]) {
        for object in objects {
            object.survives_restart |= self.names.contains(&object.loss_name());
        }
    }
}

/// The digest in a value of `--accept-loss`, if it accepts the loss of rows.
pub fn row_loss_digest(loss: &str) -> Option<&str> {
    loss.strip_prefix(ROW_LOSS_PREFIX).filter(|it| it.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

/// Whether the loss of an object's rows is accepted: by the digest, or with the whole object.
pub fn is_row_loss_accepted(
    object: &MemoryObject,
    consent: Option<&ObjectList>,
    accepted_losses: &[String],
) -> bool {
    consent.is_some_and(|it| it.covers(object)) || accepted_losses.contains(&object.loss_name())
}

/// Counts and names the rows and messages that a restart would lose now.
pub fn describe_row_loss(objects: &[&MemoryObject]) -> String {
    let mut counted = Vec::new();
    let mut uncounted = Vec::new();
    let mut subscriptions = Vec::new();
    let mut engines = Vec::new();
    let mut total_rows = 0_u64;
    for object in objects {
        match object.unpersisted {
            Some(Unpersisted::Rows(rows)) => {
                total_rows = total_rows.saturating_add(rows);
                counted.push(object.loss_name());
            }
            Some(Unpersisted::UnknownRows) => uncounted.push(object.loss_name()),
            Some(Unpersisted::Messages) => subscriptions.push(object.loss_name()),
            Some(Unpersisted::EngineState) => engines.push(object.loss_name()),
            Some(Unpersisted::Nothing) | None => {}
        }
    }

    let mut sentences = Vec::new();
    if !counted.is_empty() {
        let rows = pluralize(usize::try_from(total_rows).unwrap_or(usize::MAX), "row");
        let count = pluralize(counted.len(), "object");
        let names = describe_objects(counted);
        sentences.push(format!(
            "{rows} in {count}, only in memory, will be lost unless your scripts save or reload \
             them: {names}"
        ));
    }
    if !uncounted.is_empty() {
        let names = describe_objects(uncounted);
        sentences.push(format!(
            "an unknown number of rows, only in memory, will be lost unless your scripts save or \
             reload them: {names}"
        ));
    }
    if !subscriptions.is_empty() {
        let count = pluralize(subscriptions.len(), "subscription");
        let names = describe_objects(subscriptions);
        sentences.push(format!(
            "{count} without both `persistOffset` and the offset -2 will skip messages: {names}"
        ));
    }
    if !engines.is_empty() {
        let names = describe_objects(engines);
        sentences.push(format!("engines without a snapshot will lose their open windows: {names}"));
    }
    sentences.join("; ")
}

/// Shared tables and dictionaries are the likeliest to be made by hand.
pub const fn is_shared_kind(kind: &ObjectKind) -> bool {
    matches!(kind, ObjectKind::SharedTable | ObjectKind::SharedDict)
}

/// The same for a value of `--accept-loss`.
pub fn is_shared_name(name: &str) -> bool {
    is_shared_kind(&split_name(name).1.into())
}

/// The shared table or dictionary that a consent gives up.
pub fn lost_table(consent: &Consent) -> Option<&String> {
    let Consent::Loss(name) = consent else { return None };
    is_shared_name(name).then_some(name)
}

/// Lists objects. Nodes that have the same ones share an entry, and shared tables come first.
pub fn describe_objects(names: impl IntoIterator<Item: AsRef<str>>) -> String {
    list_objects(names, LISTED_MAX)
}

/// The same without a limit, for what an operator is asked to accept.
pub fn describe_all_objects(names: impl IntoIterator<Item: AsRef<str>>) -> String {
    list_objects(names, usize::MAX)
}

fn list_objects(names: impl IntoIterator<Item: AsRef<str>>, mut room: usize) -> String {
    let names = Vec::from_iter(names);
    let names = BTreeSet::from_iter(names.iter().map(AsRef::as_ref));
    let objects = BTreeSet::from_iter(names.iter().map(|it| it.split_once('/').map(|it| it.1)));
    let is_same_everywhere = objects.len() == 1 && names.len() > 2;
    if names.len() <= UNGROUPED_MAX && !is_same_everywhere {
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
    let mut omitted = 0;
    for ((_, kind, nodes), mut names) in groups {
        omitted += names.len().saturating_sub(room) * nodes.len();
        names.truncate(room);
        room -= names.len();
        if !names.is_empty() {
            let nodes = nodes.join(", ");
            let names = quoted(&fold_ranges(names));
            entries.push(format!("`{kind}` on `{nodes}`: {names}"));
        }
    }
    if omitted > 0 {
        entries.push(format!("and {omitted} more like this"));
    }
    entries.join("; ")
}

/// Joins names, and writes those with consecutive numbers as a range: `Order1…Order30`.
fn fold_ranges(mut names: Vec<&str>) -> String {
    names.sort_by_key(|name| split_number(name));
    let is_successor = |first: &&str, second: &&str| {
        let (stem, number) = split_number(first);
        let next = number.and_then(|it| it.checked_add(1));
        next.is_some() && split_number(second) == (stem, next)
    };
    join_names(names.chunk_by(is_successor).map(|run| match run {
        [first, _, _, .., last] => format!("{first}…{last}"),
        _ => run.join(", "),
    }))
}

/// Splits the number off a name's end. Leading zeros stay with the stem.
fn split_number(name: &str) -> (&str, Option<u64>) {
    let digits_at = name.trim_end_matches(|letter: char| letter.is_ascii_digit()).len();
    let number = name.get(digits_at..).and_then(|it| it.parse::<u64>().ok());
    let stem = number.and_then(|it| name.strip_suffix(&it.to_string()));
    (stem.unwrap_or(name), number)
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
