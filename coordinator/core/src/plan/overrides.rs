//! The overrides of a request: whether they are valid, and what they cover.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    CheckName, Code, NodeAlias, RolloutId,
    plan::{Override, Plan, PlanRequest},
    reason::Reason,
    start_command::split_override,
    text::quoted,
};

use crate::gates::{Gate, GateInput, new_version::serving};

pub(super) fn requested(request: &PlanRequest) -> Vec<Override> {
    let to_override = |(name, reason): &(String, String)| Override {
        gate: split_override(name).0,
        reason: reason.clone(),
        by: request.by.clone(),
    };
    request.overrides.iter().map(to_override).collect()
}

/// An override must name a check that can be overridden. Otherwise an operator would believe that a
/// rule no longer applies.
pub(crate) fn invalid(request: &PlanRequest) -> impl Iterator<Item = Reason> {
    request.overrides.iter().filter_map(|(name, reason)| {
        let (check, _) = split_override(name);
        let evidence = match Gate::from_check(&check) {
            None if !matches!(check, CheckName::BackupShould | CheckName::RepairWindow) => {
                "there is no check of this name".to_owned()
            }
            Some(gate) if !gate.is_overridable() => {
                format!("this check serves rule {} and cannot be overridden", gate.rule())
            }
            None | Some(_) if reason.trim().is_empty() => {
                "it needs a reason: `--override CHECK=REASON`".to_owned()
            }
            None | Some(_) => return None,
        };
        Some(Reason::new(Code::BadRequest, name, evidence, "see `grayfin rollout start --help`"))
    })
}

/// The plan that `CHECK@ROLLOUT` refers to, if it had that override for the same cluster and
/// version.
fn earlier_plan<'a>(input: &GateInput<'a>, name: &str) -> Option<&'a Plan> {
    let (check, rollout) = split_override(name);
    let plan = &input.state.rollouts.get(&RolloutId::new(rollout?).ok()?)?.plan;
    let is_alike = plan.cluster == *input.cluster && plan.target == *input.target;
    (is_alike && plan.is_overridden(check)).then_some(plan)
}

/// Refuses each `CHECK@ROLLOUT` that would cover more than it did in that rollout.
pub(super) fn widened(input: &GateInput<'_>, request: &PlanRequest, plan: &Plan) -> Vec<Reason> {
    request
        .overrides
        .iter()
        .filter_map(|(name, _)| refuse_if_widened(input, request, plan, name))
        .collect()
}

/// Refuses the override `name` if it has the form `CHECK@ROLLOUT`, and covers more in `plan` than
/// it did in that rollout.
fn refuse_if_widened(
    input: &GateInput<'_>,
    request: &PlanRequest,
    plan: &Plan,
    name: &str,
) -> Option<Reason> {
    let (check, Some(rollout)) = split_override(name) else { return None };
    if check == Gate::FailedVersion {
        let is_same = plan.accepted_failure.as_ref().is_some_and(|id| id.as_str() == rollout);
        let evidence =
            format!("this version has not failed in rollout {rollout}, or has failed again since");
        let remedy = "start without overrides, and read what stands against it now";
        return (!is_same).then(|| Reason::new(Code::BadRequest, name, evidence, remedy));
    }

    let evidence = match earlier_plan(input, name).filter(|_| !request.for_fleet) {
        None => format!(
            "rollout {rollout} is unknown, or had no such override for this cluster and \
                 version"
        ),
        Some(earlier) => {
            let earlier_scope = earlier.override_scope(check.as_str())?;
            let scope = plan.override_scope(check.as_str())?;
            let added: Vec<&str> = scope.difference(&earlier_scope).map(String::as_str).collect();
            if added.is_empty() {
                return None;
            }
            format!(
                "in rollout {rollout} this override did not cover {}",
                quoted(&added.join(", "))
            )
        }
    };

    let remedy = format!(
        "only if you accept all that the check finds now, write `--override {check}=REASON` \
             in its place"
    );
    Some(Reason::new(Code::BadRequest, name, evidence, remedy))
}

/// The nodes that each override of a probe covers: those that fail now or are in the failure
/// record.
pub(super) fn covered_nodes(
    input: &GateInput<'_>,
    request: &PlanRequest,
) -> BTreeMap<String, BTreeSet<NodeAlias>> {
    let mut coverage = BTreeMap::new();
    if request.for_fleet {
        return coverage;
    }

    for (name, _) in &request.overrides {
        let (check, _) = split_override(name);
        let Some(gate) = Gate::from_check(&check).filter(|it| Gate::PROBES.contains(it)) else {
            continue;
        };
        let mut nodes = BTreeSet::new();
        if gate == Gate::Serves {
            nodes.extend(serving::failing_nodes(input).map(|node| node.alias.clone()));
        }
        match earlier_plan(input, name).and_then(|plan| plan.overridden_nodes.get(gate.name())) {
            Some(earlier) => nodes.extend(earlier.iter().cloned()),
            None => nodes
                .extend(input.state.failed_hosts(input.cluster).flat_map(|it| it.nodes.clone())),
        }
        if !nodes.is_empty() {
            coverage.insert(gate.name().to_owned(), nodes);
        }
    }
    coverage
}

/// Says what each override of a probe covers.
pub(super) fn coverage_notes(plan: &Plan) -> Vec<String> {
    let checks =
        Gate::PROBES.map(Gate::name).into_iter().filter(|check| plan.is_overridden(*check));
    let describe = |check| match plan.override_scope(check) {
        Some(nodes) => describe_scope(check, nodes),
        None => format!(
            "WARNING: the override of `{check}` lists no node, so it covers all: this check stops \
             no bad version"
        ),
    };
    let feeds = plan.is_overridden(Gate::Feeds).then(|| {
        "the override of `feeds` covers all nodes: a feed that falls silent is only noted"
            .to_owned()
    });
    checks.map(describe).chain(feeds).collect()
}

/// Says what each override covers that is limited to some nodes or findings.
pub(crate) fn scope_notes(plan: &Plan) -> impl Iterator<Item = String> {
    plan.overrides.iter().filter_map(|Override { gate, .. }| {
        let scope = plan.override_scope(gate.as_str()).filter(|it| !it.is_empty())?;
        Some(describe_scope(gate.as_str(), scope))
    })
}

fn describe_scope(check: &str, scope: BTreeSet<String>) -> String {
    format!("the override of `{check}` covers only `{}`", Vec::from_iter(scope).join(", "))
}
