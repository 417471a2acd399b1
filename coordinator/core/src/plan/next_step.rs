//! What follows a preflight: the command that starts the rollout, and when its first host may stop.

use std::collections::BTreeSet;

use grayfin_types::{
    CheckName, Code,
    edited_files::{EditChoice, EditPlan},
    memory::{
        ObjectList, describe_all_objects, is_job_name, is_shared_kind, is_shared_name,
        row_loss_digest,
    },
    plan::{Plan, PlanRequest, PlanResponse},
    rollback::RollbackConsent,
    start_command::YOUR_REASON,
    status_view::{ConsentOption, MissingConsent, Preflight, PreflightOutcome},
    text::quoted,
};

use crate::{
    advice::windows::{WindowFit, clock_reason, closed_reason, first_fit, with_margin},
    gates::{
        self, Gate, GateInput,
        workload::{memory, row_loss},
    },
    state::State,
    view::View,
};

pub(super) struct StartCommand {
    pub(super) command: String,
    pub(super) consents: Vec<MissingConsent>,
    /// What it may lose.
    pub(super) warning: Option<String>,
    /// The loss of rows that it accepts.
    pub(super) loss: Option<String>,
}

/// Returns the start command with the missing consents added, if `build_plan` finds the request
/// ready with them. A request with an override gets no command to paste, because that switches a
/// check off. Nor does one that gives up more than shared tables and rows, or that names a job,
/// which only the operator can know.
pub(super) fn start_command(
    state: &State,
    view: &View,
    request: &PlanRequest,
    response: &PlanResponse,
    build_plan: impl Fn(&PlanRequest) -> PlanResponse,
) -> Option<StartCommand> {
    let has_named_loss =
        request.accept_losses.iter().any(|it| row_loss_digest(it).is_none() && !is_shared_name(it));
    let has_named_job = request.expect_back.iter().any(|it| is_job_name(it));
    if !request.overrides.is_empty() || has_named_loss || has_named_job {
        return None;
    }

    let preflight =
        response.preflight.as_ref().filter(|it| it.outcome != PreflightOutcome::NothingToDo)?;
    let plan =
        response.plan.as_ref().filter(|it| it.kind().controls_nodes() && !request.for_fleet)?;
    let reasons = gates::failures(&response.findings);
    let lacks = |code| reasons.iter().any(|why| why.code == code);

    let mut completed = with_missing_consents(request, plan, preflight, lacks)?;
    if lacks(Code::MemoryLoss) {
        completed = with_object_consents(state, view, completed, plan, preflight)?;
    }

    // The placeholder of the vendor's reference confirms nothing, so the trial needs another value.
    let mut candidate = completed.clone();
    if lacks(Code::RollbackUnconfirmed) {
        completed.rollback.as_mut()?.vendor_reference =
            RollbackConsent::template(true).vendor_reference;
        candidate.rollback.as_mut()?.vendor_reference = Some(YOUR_REASON.to_owned());
    }
    let trial = (candidate != *request).then(|| build_plan(&candidate));
    let trial = trial.as_ref().unwrap_or(response);
    // What the operator is shown comes from the plan that would start, so nothing is left out.
    let accepted = trial.plan.as_ref().filter(|_| trial.ready)?;
    let row_loss = accepted.accepted_row_loss.as_ref();
    let row_loss = row_loss.filter(|it| completed.accept_losses.contains(&it.row_loss_name()));
    Some(StartCommand {
        command: completed.start_command() + " --watch",
        consents: added_consents(request, &candidate, accepted),
        warning: loss_warning(request, &completed, preflight),
        loss: row_loss.map(row_loss::explain_consent),
    })
}

fn added_consents(
    request: &PlanRequest,
    completed: &PlanRequest,
    accepted: &Plan,
) -> Vec<MissingConsent> {
    let consent = |option, value: Option<&str>, needs_reason| MissingConsent {
        option,
        value: value.map(str::to_owned),
        needs_reason,
        objects: BTreeSet::new(),
    };
    let mut consents = Vec::new();
    if completed.accept_proof != request.accept_proof {
        consents.push(consent(ConsentOption::Proof, None, false));
    }
    if completed.accept_compat_risk != request.accept_compat_risk {
        consents.push(consent(ConsentOption::CompatRisk, None, true));
    }
    if let Some((given, needed)) = request.rollback.as_ref().zip(completed.rollback.as_ref()) {
        if needed.reason != given.reason {
            consents.push(consent(ConsentOption::RollbackRisk, None, true));
        }
        if needed.vendor_reference != given.vendor_reference {
            consents.push(consent(ConsentOption::Vendor, None, true));
        }
    }

    if completed.edited_files != request.edited_files {
        consents.push(consent(
            ConsentOption::EditedFiles,
            completed.edited_files.map(EditChoice::name),
            false,
        ));
    }
    if completed.expect_back != request.expect_back
        && let Some(ObjectList { digest, names }) = &accepted.expected_back
    {
        let expect_back = consent(ConsentOption::ExpectBack, Some(digest), false);
        consents.push(MissingConsent { objects: names.clone(), ..expect_back });
    }
    for loss in completed.accept_losses.iter().filter(|it| !request.accept_losses.contains(it)) {
        let list = accepted.accepted_row_loss.as_ref().filter(|it| it.row_loss_name() == *loss);
        let objects = list.map_or_else(|| [loss.clone()].into(), |it| it.names.clone());
        consents
            .push(MissingConsent { objects, ..consent(ConsentOption::Loss, Some(loss), false) });
    }
    consents
}

/// Adds the consents for the objects that no script mentions. Shared tables and dictionaries are
/// mostly made by hand, so they are given up unless they came back last time. The others are
/// expected back. Returns `None` if such a one is on a node that may have no startup script.
fn with_object_consents(
    state: &State,
    view: &View,
    mut request: PlanRequest,
    plan: &Plan,
    preflight: &Preflight,
) -> Option<PlanRequest> {
    let returned = memory::returned_objects(state, &plan.cluster);
    for host in plan.hosts.iter().filter(|it| !it.already_done) {
        let without_script = &view.facts(&host.host, &plan.cluster)?.value.nodes_without_script;
        for object in host.memory.iter().filter(|it| memory::is_unmentioned(it)) {
            let name = object.loss_name();
            let is_shared = is_shared_kind(&object.kind);
            if plan.accepted_losses.contains(&name) {
                continue;
            }
            if is_shared && !returned.contains(&name) {
                request.accept_losses.push(name);
            } else if is_shared || !without_script.as_ref()?.contains(&object.node) {
                request.expect_back = Vec::from_iter(preflight.expect_back.clone());
            } else {
                return None;
            }
        }
    }
    Some(request)
}

/// The objects that the command for `completed` may lose, beyond those that `request` names.
fn loss_warning(
    request: &PlanRequest,
    completed: &PlanRequest,
    preflight: &Preflight,
) -> Option<String> {
    let mut warnings = Vec::new();
    if !completed.expect_back.is_empty() {
        warnings
            .push("With `--expect-back`, objects that were made by hand will be lost.".to_owned());
    }

    let mut tables = Vec::from_iter(completed.accept_losses.iter().filter(|it| is_shared_name(it)));
    tables.retain(|it| !request.accept_losses.contains(it));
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

/// Returns `request` with the consent for each code that it `lacks`, except for objects and the
/// vendor's confirmation. Returns `None` if one of them is not safe to suggest.
fn with_missing_consents(
    request: &PlanRequest,
    plan: &Plan,
    preflight: &Preflight,
    lacks: impl Fn(Code) -> bool,
) -> Option<PlanRequest> {
    let mut completed = request.clone();
    completed.accept_proof |= lacks(Code::ProofNew);
    if lacks(Code::CompatRisk) {
        completed.accept_compat_risk = Some(YOUR_REASON.to_owned());
    }
    // Also while the tables are empty: rows that arrive at night would halt the rollout. A repair
    // that inherits the consent needs none.
    let inherited = plan.accepted_row_loss.as_ref().map(ObjectList::row_loss_name);
    if let Some(loss) = preflight.accept_loss.clone().filter(|it| Some(it) != inherited.as_ref()) {
        completed = completed.with_row_loss(loss);
    }
    if lacks(Code::FilesEdited) {
        // Never `replace`: a repair would inherit that for files that nobody has seen.
        // Without the old package, `keep` would be a guess.
        let is_known = |edits: &&EditPlan| edits.hosts.values().all(|it| it.base.is_some());
        plan.edits.as_ref().filter(is_known).filter(|it| !it.has_risky_conflicts())?;
        completed.edited_files = Some(EditChoice::Keep);
    }
    if let Some(consent) = completed.rollback.as_mut().filter(|it| it.reason.is_empty()) {
        YOUR_REASON.clone_into(&mut consent.reason);
    }
    Some(completed)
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
