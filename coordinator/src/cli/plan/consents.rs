//! On a terminal, a start asks for the consents that a printed command would carry.

use grayfin_language::translate;
use grayfin_types::{
    edited_files::EditChoice,
    plan::{Plan, PlanRequest},
    status_view::{ConsentOption, MissingConsent},
};

use crate::cli::{
    output::{Error, Output},
    placeholders,
};

/// Asks for the missing consents, and returns the request with them. `None` if the operator stops.
pub(super) fn ask(
    request: &PlanRequest,
    missing: &[MissingConsent],
    summary: &str,
    output: Output,
) -> Result<Option<PlanRequest>, Error> {
    let mut request = request.clone();
    if missing.iter().any(|it| it.option == ConsentOption::EditedFiles) {
        let Some(choice) = ask_edit_choice(output)? else { return Ok(None) };
        request.edited_files = Some(choice);
    }

    let preface = format!("{}\n", translate(summary));
    let question = translate("Type a reason to accept these risks, or nothing to stop:");
    let reason = placeholders::ask(output, &preface, &question)?;
    Ok(reason.map(|reason| with_consents(request, missing, reason)))
}

fn ask_edit_choice(output: Output) -> Result<Option<EditChoice>, Error> {
    let question = translate("Type `keep` or `replace` for the edited files, or nothing to stop:");
    while let Some(answer) = placeholders::ask(output, "", &question)? {
        if let Ok(choice) = answer.parse() {
            return Ok(Some(choice));
        }
    }
    Ok(None)
}

pub(super) fn with_consents(
    mut request: PlanRequest,
    missing: &[MissingConsent],
    reason: String,
) -> PlanRequest {
    for MissingConsent { option, value, .. } in missing {
        match (option, value.clone()) {
            (ConsentOption::Proof, _) => request.accept_proof = true,
            (ConsentOption::CompatRisk, _) => request.accept_compat_risk = Some(reason.clone()),
            (ConsentOption::ExpectBack, Some(digest)) => request.expect_back = vec![digest],
            (ConsentOption::RowLoss, Some(loss)) => request = request.with_row_loss(loss),
            // These have questions of their own.
            (
                ConsentOption::EditedFiles | ConsentOption::RollbackRisk | ConsentOption::Vendor,
                _,
            )
            | (ConsentOption::ExpectBack | ConsentOption::RowLoss, None) => {}
        }
    }
    PlanRequest { consent_reason: Some(reason), ..request }
}

/// Whether the answers cover `current`. The digests in the request see to what is in memory.
pub(super) fn is_as_shown(shown: &Plan, current: &Plan) -> bool {
    let hosts = |plan: &Plan| {
        Vec::from_iter(plan.hosts.iter().map(|it| (it.host.clone(), it.from.clone())))
    };
    let edits = |plan: &Plan| plan.edits.clone().map(|it| it.hosts);
    hosts(shown) == hosts(current)
        && edits(shown) == edits(current)
        && shown.files().eq(current.files())
}
