//! What a host held only in memory is there again (S13).

use grayfin_types::{
    Code, HostId,
    caveats::SkipReason,
    host::{HostFacts, MemoryObject},
    reason::{Observed, Reason},
    rollout::{HostPhase, RolloutState},
    rule::check_rule,
};

use crate::{
    advice::failures::acknowledge_target,
    gates::{
        GateInput,
        evidence::{EvidenceState, Outcome, Reaction},
    },
};

/// How long after its host is up an object may be missing: a host agent caches its list for 30 s.
const GRACE_MS: u64 = 45_000;

pub(super) fn assess<'a>(input: &GateInput<'a>) -> Vec<Outcome<'a>> {
    let mut outcomes = Vec::new();
    for host in input.hosts {
        // The check `memory-loss` waits for an unreadable list, unless an operator vouches.
        let facts = input.host_facts(host).ok();
        let is_listed = facts.is_some_and(|it| it.memory.known().is_some());
        let missing = facts.map(|it| missing_objects(input, it)).unwrap_or_default();
        if !is_listed {
            outcomes.push(Outcome::overall(EvidenceState::NotChecked(SkipReason::Unreadable)));
        } else if missing.is_empty() {
            outcomes.push(Outcome::overall(EvidenceState::Works));
        }

        let code = facts.map_or(Code::MemoryLoss, |it| missing_code(input, it, &missing));
        outcomes.extend(missing.into_iter().map(|object| Outcome {
            object: Some(object.loss_name()),
            ..Outcome::of_node(&object.node, judge_missing(input, host, object, code))
        }));
        let run = input.rollout.and_then(|rollout| rollout.host(host));
        outcomes.extend(run.into_iter().flat_map(|it| &it.missing_objects).map(|name| Outcome {
            object: Some(name.clone()),
            ..Outcome::overall(EvidenceState::GivenUp)
        }));
    }
    outcomes
}

fn judge_missing(
    input: &GateInput<'_>,
    host: &HostId,
    object: &MemoryObject,
    code: Code,
) -> EvidenceState {
    let is_owed = owed_objects(input, host).contains(object);
    let remedy = if is_owed {
        let target = acknowledge_target(input.state, input.cluster, host);
        format!(
            "create it by hand; the node's log has the errors of startup.dos. Only if you give up \
             what is missing: `grayfin host acknowledge {target} --reason REASON`"
        )
    } else {
        "create it by hand; the node's log has the errors of startup.dos".to_owned()
    };
    let listed = input.host_facts(host).map(HostFacts::known_memory).unwrap_or_default();
    let (absent, _) = MemoryObject::split_missing(&[object], listed);
    let why = if absent.is_empty() {
        let evidence = "it was persisted before the restart, and is not now";
        let remedy = "persist it again, and let the node's startup.dos do so too";
        Reason::new(code, object.loss_name(), evidence, remedy)
    } else {
        let evidence = "it was there before the restart, and is missing now";
        Reason::new(code, object.loss_name(), evidence, remedy)
    };

    let soak = input.rollout.and_then(|rollout| input.view.soaks.get(&rollout.id));
    if soak.is_none_or(|it| input.now_ms.saturating_sub(it.began_ms) < GRACE_MS) {
        return EvidenceState::Pending(why);
    }
    // The host agent halts for what it saw before the stop. It never saw what was lost earlier.
    let run = input.rollout.and_then(|rollout| rollout.host(host));
    let was_restarted = run.is_some_and(|it| it.phase() == HostPhase::Recovering);
    EvidenceState::Fails(
        why,
        if is_owed && was_restarted { Reaction::Halt } else { Reaction::Wait },
    )
}

/// The objects that a restarted host must have again, and lacks.
pub(crate) fn missing_objects<'a>(
    input: &GateInput<'a>,
    facts: &HostFacts,
) -> Vec<&'a MemoryObject> {
    let run = input.rollout.and_then(|it| it.host(&facts.host));
    let owed = owed_objects(input, &facts.host);
    let planned = input
        .rollout
        .and_then(|it| it.plan.host(&facts.host))
        .into_iter()
        .flat_map(|it| &it.memory);
    // The plan may list an owed object under a newer name.
    let expected = MemoryObject::missing(planned, owed)
        .into_iter()
        // The host agent has seen the jobs come back. They may end during the soak.
        .filter(|it| it.survives_restart && !it.is_batch_job())
        .filter(|it| !run.is_some_and(|run| run.was_gone_before_stop(&it.loss_name())))
        .chain(owed);

    let mut missing = match (&facts.memory, &facts.partial_memory) {
        (Observed::Known(current), _) => {
            let is_listed = |it: &&MemoryObject| !facts.unchecked_controllers.contains(&it.node);
            MemoryObject::missing(expected.filter(is_listed), current)
        }
        (Observed::Unknown(_), Some(partial)) => partial.missing(expected),
        (Observed::Unknown(_), None) => Vec::new(),
    };

    // An abort goes on without the objects too, but accepts no loss.
    let is_aborting = input
        .rollout
        .is_some_and(|it| matches!(it.state, RolloutState::Aborting | RolloutState::Aborted));
    missing.retain(|object| {
        let name = object.loss_name();
        let is_given_up = (!is_aborting
            && run.is_some_and(|it| it.missing_objects.contains(&name)))
            || input.rollout.is_some_and(|it| it.caveats.given_up.contains(&name));
        !check_rule("memory-there-again", is_given_up || input.accepted_losses.contains(&name))
    });
    missing
}

/// The one code for all that a host lacks. What it owes from an earlier halt is as urgent as then.
pub(crate) fn missing_code(
    input: &GateInput<'_>,
    facts: &HostFacts,
    missing: &[&MemoryObject],
) -> Code {
    let record = input.state.failed_host(input.cluster, &facts.host);
    let owed_calmly = record.filter(|it| !it.codes.contains(&Code::MemoryLoss));
    let mut missing = missing.to_vec();
    missing.retain(|object| owed_calmly.is_none_or(|it| !it.memory.contains(object)));
    input
        .rollout
        .map_or(Code::MemoryLoss, |it| it.plan.code_for_missing(&missing, facts.known_memory()))
}

/// What a failed host had. No later plan lists what it has lost.
fn owed_objects<'a>(input: &GateInput<'a>, host: &HostId) -> &'a [MemoryObject] {
    input.state.failed_host(input.cluster, host).map_or(&[], |it| &it.memory)
}
