//! On a terminal, a start asks for the consents that a printed command would carry.

use std::collections::BTreeSet;

use clap::ValueEnum;
use grayfin_language::translate;
use grayfin_types::{
    edited_files::EditChoice,
    memory::is_shared_name,
    plan::{Plan, PlanRequest},
    status_view::{ConsentOption, MissingConsent, Preflight},
    text::{join_names, quoted, replace_lookalikes},
};

use crate::cli::{
    output::{Error, Output},
    placeholders,
};

/// Asks for the missing consents, and returns the request with them. `None` if the operator stops.
pub(super) fn ask(
    request: &PlanRequest,
    plan: &Plan,
    preflight: &Preflight,
    start_question: &str,
    output: Output,
) -> Result<Option<PlanRequest>, Error> {
    let acceptance = translate("A yes accepts the risks above.");
    if !output.confirm(&format!("{acceptance}\n{}", translate(start_question)))? {
        return Ok(None);
    }

    let mut request = request.clone();
    let mut missing = preflight.missing_consents.clone();
    if missing.iter().any(|it| it.option == ConsentOption::EditedFiles) {
        let Some(choice) = ask_edit_choice(plan, output)? else { return Ok(None) };
        request.edited_files = Some(choice);
    }

    if missing.iter().any(|it| it.lost_table().is_some()) {
        let Some(choice) = ask_table_choice(output)? else { return Ok(None) };
        if choice == TableChoice::Expect {
            missing.retain(|it| it.lost_table().is_none());
            request.expect_back = Vec::from_iter(preflight.expect_back.clone());
        }
    }

    let question = translate("Type a reason to continue, or nothing to stop:");
    let reason = placeholders::ask(output, "", &question)?;
    Ok(reason.map(|reason| with_consents(request, &missing, reason)))
}

fn ask_edit_choice(plan: &Plan, output: Output) -> Result<Option<EditChoice>, Error> {
    let edits = plan.edits.iter().flat_map(|it| it.hosts.values()).flat_map(|it| &it.files);
    let files = edits.filter(|(_, kind)| kind.needs_choice()).map(|(path, _)| path);
    let files = quoted(&join_names(BTreeSet::from_iter(files)));
    Output { quiet: false, ..output }
        .print_note(&format!("The choice applies to these edited files: {files}"));

    let question = "Type `keep` or `replace` for the edited files, or nothing to stop:";
    ask_choice(question, output, |answer| answer.parse().ok())
}

/// What is to become of the shared tables and dictionaries that no script mentions.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum TableChoice {
    Lose,
    Expect,
}

fn ask_table_choice(output: Output) -> Result<Option<TableChoice>, Error> {
    let question = "Type `lose` if the shared tables may be lost, `expect` if your scripts create \
                    them, or nothing to stop:";
    ask_choice(question, output, |answer| {
        TableChoice::from_str(&replace_lookalikes(answer), true).ok()
    })
}

/// Asks until `parse` understands the answer. `None` if the operator stops.
fn ask_choice<T>(
    question: &str,
    output: Output,
    parse: impl Fn(&str) -> Option<T>,
) -> Result<Option<T>, Error> {
    while let Some(answer) = placeholders::ask(output, "", &translate(question))? {
        if let Some(choice) = parse(&answer) {
            return Ok(Some(choice));
        }
    }
    Ok(None)
}

fn with_consents(
    mut request: PlanRequest,
    missing: &[MissingConsent],
    reason: String,
) -> PlanRequest {
    for MissingConsent { option, value, .. } in missing {
        match (option, value.clone()) {
            (ConsentOption::Proof, _) => request.accept_proof = true,
            (ConsentOption::CompatRisk, _) => request.accept_compat_risk = Some(reason.clone()),
            (ConsentOption::ExpectBack, Some(digest)) => request.expect_back = vec![digest],
            (ConsentOption::Loss, Some(name)) if is_shared_name(&name) => {
                request.accept_losses.push(name);
            }
            (ConsentOption::Loss, Some(loss)) => request = request.with_row_loss(loss),
            // These have questions of their own.
            (
                ConsentOption::EditedFiles | ConsentOption::RollbackRisk | ConsentOption::Vendor,
                _,
            )
            | (ConsentOption::ExpectBack | ConsentOption::Loss, None) => {}
        }
    }
    PlanRequest { consent_reason: Some(reason), ..request }
}
