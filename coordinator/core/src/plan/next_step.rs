//! What follows a preflight: the command that starts the rollout, and when its first host may stop.

use std::collections::BTreeSet;

use grayfin_types::{
    CheckName,
    consent::{Consent, Risk},
    memory::{ObjectList, describe_all_objects, is_job_name, lost_table, row_loss_digest},
    plan::{Plan, PlanRequest, PlanResponse},
    rollback::RISK,
    start_command::YOUR_REASON,
    status_view::{MissingConsent, Preflight, PreflightOutcome},
    text::{join_names, pluralize, quoted},
};

use crate::{
    advice::windows::{WindowFit, clock_reason, closed_reason, first_fit, with_margin},
    gates::{Gate, GateInput, workload::row_loss},
    plan::consents::{self, Solution},
    state::State,
    view::View,
};

/// Whether a printed start command may give a consent. An override switches a check off, and only
/// the operator can know that a job, or an object other than a shared table, may go.
fn is_offered(consent: &Consent) -> bool {
    if let Consent::Loss(name) = consent {
        return row_loss_digest(name).is_some() || lost_table(consent).is_some();
    }
    !matches!(consent, Consent::Override(_))
        && !matches!(consent, Consent::ExpectBack(name) if is_job_name(name))
}

/// Adds the risks that a terminal asks about to a response, if at most such consents are missing,
/// and the command that starts the rollout. A request that has another kind gets no command to paste.
pub(super) fn add_start_command(
    state: &State,
    view: &View,
    request: &PlanRequest,
    response: &mut PlanResponse,
    build_plan: impl Fn(&PlanRequest) -> PlanResponse,
) {
    let mut given = (request.overrides.iter().map(|(check, _)| Consent::Override(check.clone())))
        .chain(request.accept_losses.iter().cloned().map(Consent::Loss))
        .chain(request.expect_back.iter().cloned().map(Consent::ExpectBack));
    let has_work = response.plan.as_ref().is_some_and(|it| it.kind().controls_nodes())
        && response
            .preflight
            .as_ref()
            .is_some_and(|it| it.outcome != PreflightOutcome::NothingToDo);
    if !has_work || request.for_fleet {
        return;
    }

    let Some(solution) = solve_start(request, response, build_plan) else { return };
    let Solution { request: completed, response: planned, mut risks } = solution;
    let Some((preflight, plan)) = response.preflight.as_mut().zip(planned.plan) else { return };
    for risk in &mut risks {
        consents::name_lost_rows(state, view, &request.cluster, risk);
        name_covered(&plan, risk);
    }

    if given.all(|it| is_offered(&it)) {
        let row_losses = completed.accept_losses.iter();
        let mut row_losses =
            row_losses.filter_map(|it| row_loss::find_list(state, view, &request.cluster, it));
        preflight.start_loss = row_losses.next().as_ref().map(row_loss::explain_consent);
        preflight.start_warning = loss_warning(&completed, &risks, preflight);
        preflight.start_command = Some(completed.start_command() + " --watch");
        preflight.missing_consents =
            risks.iter().map(|it| MissingConsent::from(&it.consent)).collect();
    }
    preflight.risks = risks;
}

/// Returns the request with the consents that make it ready, each once. `None` if they do not.
fn solve_start(
    request: &PlanRequest,
    response: &PlanResponse,
    build_plan: impl Fn(&PlanRequest) -> PlanResponse,
) -> Option<Solution> {
    let build_confirmed = |request: &PlanRequest| {
        let mut request = request.clone();
        if let Some(rollback) = &mut request.rollback {
            // The placeholder of the vendor's reference confirms nothing.
            rollback.vendor_reference =
                rollback.vendor_reference.as_ref().map(|_| YOUR_REASON.to_owned());
        }
        build_plan(&request)
    };
    let offer = |_: &PlanRequest, finding: &_| {
        consents::named_risks(finding, |consent, _| is_offered(consent).then(|| consent.clone()))
    };
    let mut solution = if response.ready {
        Solution { request: request.clone(), response: response.clone(), risks: Vec::new() }
    } else {
        consents::solve(request.clone(), YOUR_REASON, build_confirmed, offer)
    };

    // No check asks for these. Rows that arrive in empty tables at night would halt the rollout,
    // unless it is a repair that inherits the consent.
    let inherited =
        response.plan.as_ref()?.accepted_row_loss.as_ref().map(ObjectList::row_loss_name);
    let rows = response
        .preflight
        .as_ref()?
        .accept_loss
        .clone()
        .filter(|it| Some(it) != inherited.as_ref());
    let rows = rows.map(|it| Risk { consent: Consent::Loss(it), text: String::new() });
    let rollback = request
        .kind()
        .is_rollback()
        .then(|| Risk { consent: Consent::RollbackRisk, text: RISK.to_owned() });

    let mut risks = std::mem::take(&mut solution.risks);
    let mut covered = request.clone();
    risks.extend(rollback.into_iter().chain(rows));
    for risk in risks {
        if !covered.has_consent(&risk.consent) {
            covered = covered.with_consent(&risk.consent, YOUR_REASON);
            solution.risks.push(risk);
        }
    }
    solution.response.ready.then_some(Solution { request: covered, ..solution })
}

/// Names all that a consent covers in the plan that would start. The line of a check may leave some
/// out.
fn name_covered(plan: &Plan, Risk { consent, text }: &mut Risk) {
    if let (Consent::ExpectBack(_), Some(list)) = (&consent, &plan.expected_back) {
        let count = pluralize(list.names.len(), "object");
        let names = describe_all_objects(&list.names);
        *text = format!(
            "no startup script mentions {count} in memory. Unless your scripts create them, one \
             host loses them, and the rollout halts: {names}"
        );
    } else if let (Consent::KeepEdits, Some(edits)) = (&consent, &plan.edits) {
        let files = edits.hosts.values().flat_map(|it| &it.files);
        let files = files.filter(|(_, kind)| kind.needs_choice()).map(|(path, _)| path);
        let files = quoted(&join_names(BTreeSet::from_iter(files)));
        text.extend([". ", &format!("The choice applies to these edited files: {files}")]);
    }
}

/// The objects that the command for `completed` may lose.
fn loss_warning(completed: &PlanRequest, risks: &[Risk], preflight: &Preflight) -> Option<String> {
    let mut warnings = Vec::new();
    if !completed.expect_back.is_empty() {
        warnings
            .push("With `--expect-back`, objects that were made by hand will be lost.".to_owned());
    }

    let tables = Vec::from_iter(risks.iter().filter_map(|it| lost_table(&it.consent)));
    if let Some(digest) = preflight.expect_back.as_ref().filter(|_| !tables.is_empty()) {
        let names = describe_all_objects(tables);
        warnings.push(format!(
            "No startup script mentions these shared tables and dictionaries, so the command \
             accepts their loss: {names}. If your scripts create them, leave their `--accept-loss` \
             out, and give `--expect-back {digest}`."
        ));
    }
    (!warnings.is_empty()).then(|| warnings.join(" "))
}

/// Says when the first host may stop, by `--not-before`, windows and freezes. `None` if at once.
pub(super) fn first_stop(
    input: &GateInput<'_>,
    plan: &Plan,
    preflight: &Preflight,
) -> Option<String> {
    let GateInput { state, view, cluster, .. } = *input;
    let first_host = preflight.hosts.first()?;
    let not_before = plan.schedule.not_before.as_ref().filter(|it| it.at_ms > view.fleet.wall_ms);
    let describe_start = |time: &String| format!("The first host may stop from {time} on");

    let ignores_windows = input.is_overridden(Gate::Window)
        || input.is_overridden(CheckName::RepairWindow) && input.is_failed_host(&first_host.host);
    if ignores_windows || !state.fleet.has_time_limits(cluster) {
        return not_before.map(|it| describe_start(&it.text));
    }
    let is_clock_right = clock_reason(state, view, cluster, first_host.ms).is_none();
    let Some(openings) = view.fleet.openings.get(cluster).filter(|_| is_clock_right) else {
        let (why, _) = closed_reason(state, view, cluster, first_host.ms)?;
        return Some(format!("When the first host may stop is unknown: {why}", why = why.evidence));
    };

    let earliest_ms = not_before.map_or(view.fleet.wall_ms, |it| it.at_ms);
    let fit = first_fit(openings.iter().map(|it| it.span), earliest_ms, with_margin(first_host.ms));
    let time = match fit {
        WindowFit::Now => return not_before.map(|it| describe_start(&it.text)),
        WindowFit::From(at_ms) => {
            describe_start(&openings.iter().find(|it| it.span.from_ms == at_ms)?.begins)
        }
        WindowFit::Never => "No host may stop in the next two months".to_owned(),
    };
    Some([time, describe_delay(input, earliest_ms)].join("; "))
}

/// Says why no host may stop at `earliest_ms`: a freeze, or else the windows.
fn describe_delay(input: &GateInput<'_>, earliest_ms: u64) -> String {
    let GateInput { state, cluster, .. } = *input;
    let freeze =
        state.fleet.freezes_of(cluster).find(|it| (it.from_ms..it.until_ms).contains(&earliest_ms));
    match freeze {
        Some(freeze) => format!("freeze {} is in force: {}", freeze.id, quoted(&freeze.reason)),
        None => "no earlier maintenance window has time for it".to_owned(),
    }
}
