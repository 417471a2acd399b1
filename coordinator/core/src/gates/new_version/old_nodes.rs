//! The check that old nodes keep serving beside upgraded ones (S7). Finishing the upgrade may be
//! the cure, or may spread the cause, so an operator chooses.

use grayfin_types::{Code, NodeAlias, Remedy, reason::Reason, ways_out::halt_remedy};

use crate::gates::{
    Findings, Gate, GateInput, GateResult,
    new_version::serving::{ProbedNode, Skipped, failing_nodes, has_lasted, probed_nodes},
};

/// Whether a node is not upgraded, and answered before the first host.
fn is_old_and_served(node: &ProbedNode<'_>) -> bool {
    !node.upgraded && node.before.is_some_and(|it| it.failing().is_none())
}

/// Whether an operator has chosen to continue although this old node fails.
fn is_accepted(input: &GateInput<'_>, alias: &NodeAlias) -> bool {
    input.rollout.is_some_and(|it| it.accepted_old_nodes.contains(alias))
        || input.is_overridden_for(Gate::Serves, alias)
}

/// The old nodes that answered before the first host, and fail now.
pub(crate) fn newly_failing<'a>(input: &GateInput<'a>) -> impl Iterator<Item = ProbedNode<'a>> {
    failing_nodes(input).filter(is_old_and_served)
}

/// Whether each old node that the check judges has answered its last probe. The check itself also
/// passes while no failure is confirmed: in an election, or when the probes begin anew.
pub(crate) fn have_all_answered(input: &GateInput<'_>) -> bool {
    let is_judged =
        |node: &&ProbedNode<'_>| is_old_and_served(node) && !is_accepted(input, node.alias);
    probed_nodes(input).is_ok_and(|nodes| nodes.iter().filter(is_judged).all(|it| it.now.serves()))
}

/// While both versions run, the old nodes that answered queries before the first host still do.
pub(in crate::gates) fn old_nodes_serve(input: &GateInput<'_>) -> GateResult {
    match probed_nodes(input) {
        Ok(_) => {}
        Err(Skipped::Never(why)) => return Ok(Findings::unjudged(why.describe())),
        // The check `serves` waits for the probes.
        Err(Skipped::NotYet(why)) => return Ok(Findings::unjudged(&why.evidence)),
    }

    let mut findings = Findings::default();
    let mixed_rollout = input
        .rollout
        .filter(|it| it.plan.kind().replaces_software() && it.upgraded_hosts().next().is_some());
    let Some(rollout) = mixed_rollout else { return Ok(findings) };

    let nodes: Vec<ProbedNode<'_>> =
        newly_failing(input).filter(|node| !is_accepted(input, node.alias)).collect();
    let streaks = nodes.iter().filter_map(|node| node.now.failing());
    let Some(streak) = streaks.max_by_key(|streak| streak.lasted_ms) else { return Ok(findings) };

    let names: Vec<&str> = nodes.iter().map(|node| node.alias.as_str()).collect();
    let error = &streak.error;
    let is_rollback = rollout.plan.kind().is_rollback();
    let evidence = if is_rollback {
        format!("not rolled back, and queries fail that worked before the first host: {error}")
    } else {
        format!("not upgraded yet, and queries fail that worked before the first host: {error}")
    };

    if has_lasted(input, streak) {
        let advice = if is_rollback {
            "see the log, and ask the vendor, since damage may be spreading"
        } else {
            "see the log. If the versions do not work side by side, continuing may be the cure"
        };
        let remedy = Remedy::from(advice).then(halt_remedy(input.cluster));
        findings.block(Reason::new(Code::OldNodeFails, names.join(", "), evidence, remedy));
    } else {
        let remedy = "see the log. If this lasts, the rollout halts, and you choose";
        findings.wait(Reason::new(Code::OldNodeFails, names.join(", "), evidence, remedy));
    }
    Ok(findings)
}
