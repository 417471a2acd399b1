//! The checks that have used up their time and still wait. A new rollout would only wait for them
//! again.

use grayfin_types::{Code, reason::Reason};

use crate::{
    gates::{Gate, GateInput, GatePhase},
    state::{Rollout, State, code_policy::code_policy},
    view::View,
};

/// They see one recovery from three sides, so the failure of one is that of all.
pub(super) const RECOVERY: [Gate; 3] =
    [Gate::ChunksSettled, Gate::RecoveryIdle, Gate::ReplicasWhole];

/// The checks that let a rollout start, and then hold even a failed host back.
const GROUPS: [&[Gate]; 3] = [&RECOVERY, &[Gate::GroupsCaughtUp], &[Gate::ControllersCaughtUp]];

/// Lists the checks that still do not pass, in each of the `GROUPS` in which a check has failed a
/// host or is overdue. `state` and `last` are as they would be after the abort of `active`.
pub(super) fn stalled_checks(
    state: &State,
    view: &View,
    last: &Rollout,
    active: Option<&Rollout>,
    now_ms: u64,
) -> Vec<(Gate, Reason)> {
    let failed_hosts = || state.failed_hosts(&last.cluster);
    let overdue = active.into_iter().flat_map(|it| &it.waiting);
    let overdue = overdue
        .filter(|why| active.is_some_and(|it| it.is_overdue_for(code_policy(why.code).wait_class)));
    let codes =
        failed_hosts().flat_map(|it| it.codes.iter().copied()).chain(overdue.map(|why| why.code));
    let failed_checks = Vec::from_iter(codes.filter_map(|code| code_policy(code).check()));

    let hosts = Vec::from_iter(failed_hosts().map(|it| it.failure.host.clone()));
    let input = GateInput::for_rollout(state, view, last, GatePhase::Grant, None, now_ms);
    // The repair of a node that is down waits for none of these checks.
    let repair_input = GateInput { rollout: None, hosts: &hosts, ..input };
    if !repair_input.unstable_nodes().is_empty() {
        return Vec::new();
    }

    let groups =
        GROUPS.into_iter().filter(|group| group.iter().any(|it| failed_checks.contains(it)));
    let still_waits = |check: &Gate| {
        let decision = check.evaluate(&input);
        let why =
            decision.reasons().iter().find(|why| code_policy(why.code).check() == Some(*check))?;
        Some((*check, Reason { remedy: remedy(why.code).into(), ..why.clone() }))
    };
    groups.flatten().filter_map(still_waits).collect()
}

fn remedy(code: Code) -> String {
    format!(
        "this has outlasted its limit, and a new rollout would only wait for it; `grayfin help \
         {code}` says what to check"
    )
}
