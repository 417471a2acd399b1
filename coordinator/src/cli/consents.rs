//! Asks for consents at a terminal, for a start and for a repair alike.

use clap::ValueEnum;
use grayfin_language::translate;
use grayfin_types::{
    ClusterId,
    consent::{Consent, Risk},
    edited_files::EditChoice,
    memory::{describe_all_objects, lost_table},
    text::replace_lookalikes,
};

use crate::cli::{
    output::{Error, Output},
    placeholders,
    text::{Text, Tone},
};

pub(super) struct Question<'a> {
    /// What stands above the risks.
    pub(super) screen: Text,
    pub(super) risks: &'a [Risk],
    /// The question for yes or no. `None` if the choice of a way was the yes.
    pub(super) confirmation: Option<&'a str>,
    /// The consent with which the shared tables are expected back, if that may replace their loss.
    pub(super) expect_tables: Option<Consent>,
    /// From a flag.
    pub(super) vendor_reference: Option<String>,
}

pub(super) struct Answers {
    /// Those of the risks, as the operator has chosen among them.
    pub(super) consents: Vec<Consent>,
    pub(super) reason: String,
    pub(super) vendor_reference: Option<String>,
}

/// What is to become of the shared tables and dictionaries that no script mentions.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum TableChoice {
    Lose,
    Expect,
}

/// Shows the risks, and asks for all that accepts them. `None` if the operator stops.
pub(super) fn ask(question: Question<'_>, output: Output) -> Result<Option<Answers>, Error> {
    let Question { mut screen, risks, confirmation, expect_tables, mut vendor_reference } =
        question;
    let tables = Vec::from_iter(risks.iter().filter_map(|it| lost_table(&it.consent)));
    let expect_tables = expect_tables.filter(|_| !tables.is_empty());
    for risk in
        risks.iter().filter(|it| expect_tables.is_none() || lost_table(&it.consent).is_none())
    {
        screen.paragraph(Tone::Wait, "risk: ", &risk.text, output.width());
    }
    if expect_tables.is_some() {
        let names = describe_all_objects(tables);
        let risk = format!(
            "no startup script mentions these shared tables and dictionaries. They are lost, \
             unless your scripts create them: {names}"
        );
        screen.paragraph(Tone::Wait, "risk: ", &risk, output.width());
    }
    // Nobody accepts what `--quiet` has hidden.
    Output { quiet: false, ..output }.print_note(screen.render(false).trim_end());

    if let Some(confirmation) = confirmation {
        let acceptance = translate("A yes accepts the risks above.");
        if !output.confirm(&format!("{acceptance}\n{}", translate(confirmation)))? {
            return Ok(None);
        }
    }

    let consents = risks.iter().map(|it| it.consent.clone()).collect();
    let Some(consents) = choose(consents, expect_tables, output)? else { return Ok(None) };
    let question = if confirmation.is_some() || risks.is_empty() {
        "Type a reason to continue, or nothing to stop:"
    } else {
        "Type a reason to accept these risks, or nothing to stop:"
    };
    let Some(reason) = placeholders::ask(output, &translate(question))? else { return Ok(None) };

    if consents.contains(&Consent::Vendor) && vendor_reference.is_none() {
        vendor_reference = ask_about(&Consent::Vendor, output, |it| Some(it.to_owned()))?;
        if vendor_reference.is_none() {
            return Ok(None);
        }
    }
    Ok(Some(Answers { consents, reason, vendor_reference }))
}

/// Asks which to give of the consents that have an alternative.
fn choose(
    mut consents: Vec<Consent>,
    expect_tables: Option<Consent>,
    output: Output,
) -> Result<Option<Vec<Consent>>, Error> {
    if let Some(consent) = consents.iter_mut().find(|it| **it == Consent::KeepEdits) {
        let Some(choice) = ask_about(consent, output, |it| it.parse::<EditChoice>().ok())? else {
            return Ok(None);
        };
        if choice == EditChoice::Replace {
            *consent = Consent::ReplaceEdits;
        }
    }

    if let Some(expectation) = expect_tables {
        let parse = |answer: &str| TableChoice::from_str(&replace_lookalikes(answer), true).ok();
        let Some(choice) = ask_about(&expectation, output, parse)? else { return Ok(None) };
        if choice == TableChoice::Expect {
            consents.retain(|it| lost_table(it).is_none());
            consents.push(expectation);
        }
    }
    Ok(Some(consents))
}

/// Asks a consent's own question until `parse` understands the answer.
fn ask_about<T>(
    consent: &Consent,
    output: Output,
    parse: impl Fn(&str) -> Option<T>,
) -> Result<Option<T>, Error> {
    let question = translate(consent.spec().question.unwrap_or_default());
    while let Some(answer) = placeholders::ask(output, &question)? {
        if let Some(choice) = parse(&answer) {
            return Ok(Some(choice));
        }
    }
    Ok(None)
}

/// A rollback also takes its cluster's name.
pub(super) fn confirm_cluster(cluster: &ClusterId, output: Output) -> Result<(), Error> {
    let question = format!("Type `{cluster}` to accept this risk:");
    let name = placeholders::ask(output, &translate(&question))?;
    let name = name.ok_or_else(|| Error::unconfirmed("nothing was started"))?;
    ensure_cluster_named(&name, cluster)
}

pub(super) fn ensure_cluster_named(name: &str, cluster: &ClusterId) -> Result<(), Error> {
    if name != cluster.as_str() {
        return Err(Error::unconfirmed(format!("`{name}` is not `{cluster}`: nothing was done")));
    }
    Ok(())
}
