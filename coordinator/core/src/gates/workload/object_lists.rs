//! Consents that name a list of objects in memory by its digest (S13).

use std::{borrow::Cow, collections::BTreeSet};

use grayfin_types::{ClusterId, host::MemoryObject, memory::ObjectList, plan::Plan};

use crate::{gates::GateInput, state::State};

/// Where a plan stores one such consent.
pub(super) type Field = fn(&Plan) -> Option<&ObjectList>;

pub(super) fn list_of<'a>(
    cluster: &ClusterId,
    objects: impl Iterator<Item = &'a MemoryObject>,
) -> ObjectList {
    let names: BTreeSet<String> = objects.map(MemoryObject::loss_name).collect();

    // It tells a changed list, and is no secret.
    let mut hasher = crc32fast::Hasher::new();
    for name in names.iter().map(String::as_str).chain([cluster.as_str()]) {
        hasher.update(name.as_bytes());
        hasher.update(&[0]);
    }
    ObjectList { digest: format!("{:08x}", hasher.finalize()), names }
}

/// The list to which the operator has consented. One of `digests` names either the current list,
/// or one that an earlier plan has stored. Without any, a repair inherits the consent.
pub(super) fn resolve<'a>(
    input: &GateInput<'a>,
    field: Field,
    digests: &[&str],
    current_list: impl FnOnce() -> ObjectList,
) -> Option<Cow<'a, ObjectList>> {
    if let Some(rollout) = input.rollout {
        return field(&rollout.plan).map(Cow::Borrowed);
    }
    input.request.filter(|_| input.kind.controls_nodes())?;
    if digests.is_empty() {
        return input.repaired_plans().find_map(field).map(Cow::Borrowed);
    }

    let current = current_list();
    if digests.contains(&current.digest.as_str()) {
        return Some(Cow::Owned(current));
    }
    stored(input.state, input.cluster, field)
        .find(|it| digests.contains(&it.digest.as_str()))
        .map(Cow::Borrowed)
}

/// The lists of the cluster's earlier plans, newest first.
pub(super) fn stored<'a>(
    state: &'a State,
    cluster: &ClusterId,
    field: Field,
) -> impl Iterator<Item = &'a ObjectList> + use<'a> {
    let mut rollouts = Vec::from_iter(state.rollouts.values().filter(|it| it.cluster == *cluster));
    rollouts.sort_by_key(|it| it.started_ms);
    rollouts.into_iter().rev().filter_map(move |it| field(&it.plan))
}

/// The objects on the hosts that are to be stopped.
pub(super) fn objects<'a>(input: &GateInput<'a>) -> impl Iterator<Item = &'a MemoryObject> {
    let facts = input.hosts.iter().filter_map(|host| input.view.facts(host, input.cluster));
    facts.flat_map(|it| it.value.known_memory())
}
