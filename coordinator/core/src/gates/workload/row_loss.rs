//! The rows and messages that a restart loses even if their objects come back, and the one consent
//! for them all: `--accept-loss rows/DIGEST` (S13).

use std::borrow::Cow;

use grayfin_types::{
    ClusterId, Code,
    consent::Consent,
    host::MemoryObject,
    memory::{
        ObjectList, describe_all_objects, describe_row_loss, is_row_loss_accepted, row_loss_digest,
    },
    reason::Reason,
    text::pluralize,
};

use crate::{
    gates::{
        Gate, GateInput,
        workload::object_lists::{self, Field, objects},
    },
    state::State,
    view::View,
};

/// The list that a new consent would cover. It has empty and idle objects too, and those of every
/// host, so that its digest changes neither with the traffic nor with a rollout's progress.
fn current_list(state: &State, view: &View, cluster: &ClusterId) -> ObjectList {
    let facts = state.hosts_of(cluster).filter_map(|it| view.facts(&it.host, cluster));
    let memory = facts.flat_map(|it| it.value.known_memory());
    object_lists::list_of(cluster, memory.filter(|it| it.unpersisted.is_some()))
}

const ACCEPTED: Field = |plan| plan.accepted_row_loss.as_ref();

/// The list that a value of `--accept-loss` stands for: the current one, or a stored one.
pub(crate) fn find_list(
    state: &State,
    view: &View,
    cluster: &ClusterId,
    loss: &str,
) -> Option<ObjectList> {
    let digest = row_loss_digest(loss)?;
    Some(current_list(state, view, cluster)).filter(|it| it.digest == digest).or_else(|| {
        object_lists::stored(state, cluster, ACCEPTED).find(|it| it.digest == digest).cloned()
    })
}

pub(crate) fn consent<'a>(input: &GateInput<'a>) -> Option<Cow<'a, ObjectList>> {
    let digests = Vec::from_iter(input.accepted_losses.iter().filter_map(|it| row_loss_digest(it)));
    let current_list = || current_list(input.state, input.view, input.cluster);
    object_lists::resolve(input, ACCEPTED, &digests, current_list)
}

/// The objects on the hosts to be stopped that nothing persists, and that no consent covers.
fn unaccepted<'a>(input: &GateInput<'a>) -> Vec<&'a MemoryObject> {
    let consent = consent(input);
    let is_accepted = |object| {
        is_row_loss_accepted(object, consent.as_deref(), input.accepted_losses)
            || input.rollout.is_some_and(|it| it.plan.predates_consent_for(object))
    };
    objects(input).filter(|it| it.unpersisted.is_some() && !is_accepted(it)).collect()
}

/// Refuses a start, and halts a rollout. A wait would not end: tables seldom empty themselves.
pub(super) fn refusal(input: &GateInput<'_>) -> Option<Reason> {
    let mut at_risk = unaccepted(input);
    at_risk.retain(|it| it.has_unpersisted_rows());
    if at_risk.is_empty() {
        return None;
    }

    let loss = current_list(input.state, input.view, input.cluster).row_loss_name();
    let accept = if input.repeat_request().for_fleet && input.state.fleet.active().is_some() {
        format!("`grayfin fleet stop`, and start again with `--accept-loss {loss}`")
    } else if let Some(rollout) = input.rollout {
        format!("`{}`", rollout.plan.accept_losses_command())
    } else {
        format!("add `--accept-loss {loss}`")
    };
    let remedy = format!(
        "persist them: a stream table with `enableTableShareAndPersistence`, a subscription with \
         `persistOffset=true` and `offset=-2` in the startup script, an engine with \
         `snapshotDir`. To accept the loss: {accept}"
    );
    let why = Reason::new(Code::RowsInMemory, &loss, describe_row_loss(&at_risk), remedy);
    Some(why.with_consent(Consent::Loss(loss)))
}

/// The value of `--accept-loss` that the rollout has, or needs as soon as rows arrive.
pub(crate) fn offer(input: &GateInput<'_>) -> Option<String> {
    if !input.kind.controls_nodes() || input.is_overridden(Gate::MemoryLoss) {
        return None;
    }
    if unaccepted(input).is_empty() {
        return consent(input).map(|it| it.row_loss_name());
    }
    Some(current_list(input.state, input.view, input.cluster).row_loss_name())
}

/// The objects whose rows only the consent by digest gives up.
fn covered<'a>(input: &GateInput<'a>, consent: &ObjectList) -> Vec<&'a MemoryObject> {
    let is_covered =
        |it: &&MemoryObject| consent.covers(it) && !input.accepted_losses.contains(&it.loss_name());
    objects(input).filter(is_covered).collect()
}

/// Says what the consent gives up.
pub(crate) fn accepted_note(input: &GateInput<'_>) -> Option<String> {
    let covered = consent(input).map(|it| covered(input, &it))?;
    let has_rows = covered.iter().any(|it| it.has_unpersisted_rows());
    has_rows.then(|| format!("accepted loss: {loss}", loss = describe_row_loss(&covered)))
}

/// If the check passes without a consent, says when that will halt the rollout.
pub(crate) fn idle_note(input: &GateInput<'_>) -> Option<String> {
    let objects = unaccepted(input);
    if objects.is_empty() || objects.iter().any(|it| it.has_unpersisted_rows()) {
        return None;
    }

    let loss = offer(input)?;
    let count = pluralize(objects.len(), "object");
    Some(format!(
        "nothing persists the rows or messages of {count}, now empty or idle. If any arrive, \
         the rollout halts before that host stops, unless it has `--accept-loss {loss}`"
    ))
}

/// Says what a consent gives up, above the question or the printed command that gives it.
pub(crate) fn explain_consent(consent: &ObjectList) -> String {
    let loss = consent.row_loss_name();
    let count = pluralize(consent.names.len(), "object");
    let names = describe_all_objects(&consent.names);
    format!(
        "With `--accept-loss {loss}`, the rows and messages of {count} in memory are lost unless \
         your scripts save or reload them: {names}"
    )
}
