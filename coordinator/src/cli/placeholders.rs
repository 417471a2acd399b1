//! Words in capitals that were pasted with a printed command. A terminal asks for the real value; a
//! script is warned.

use std::{collections::BTreeMap, ffi::OsString, path::Path};

use clap::FromArgMatches;
use grayfin_language::translate;
use grayfin_proto::cli::{command_line::LanguageOption, input::parse_yes_no};
use grayfin_types::start_command::{FIXED_VERSION, YOUR_REASON};

use crate::cli::output::{Error, Output};

const PLACEHOLDERS: [&str; 5] = ["REASON", YOUR_REASON, "REFERENCE", FIXED_VERSION, "FILE"];

/// Splits an argument into what stands before its placeholder, and the placeholder.
fn split(arg: &OsString) -> Option<(&str, &'static str)> {
    let arg = arg.to_str()?;
    let value = arg.rsplit_once('=').map_or(arg, |(_, value)| value);
    let placeholder = PLACEHOLDERS.into_iter().find(|it| *it == value)?;
    // A file may really have this name.
    let prefix = arg.strip_suffix(placeholder)?;
    (placeholder != "FILE" || !Path::new(placeholder).exists()).then_some((prefix, placeholder))
}

/// Replaces placeholders, such as `REASON`, among the arguments. Arguments after `--` belong to
/// the command of a turn, and stay as they are.
pub(super) fn resolve(
    mut args: Vec<OsString>,
    definition: fn() -> clap::Command,
    output: Output,
) -> Result<Vec<OsString>, Error> {
    if args.iter().take_while(|arg| *arg != "--").all(|arg| split(arg).is_none()) {
        return Ok(args);
    }

    // Set the language for the prompts. Parse leniently: some placeholders are invalid values.
    if let Ok(matches) = definition().ignore_errors(true).try_get_matches_from(&args)
        && !output.json
        && let Ok(language) = LanguageOption::from_arg_matches(&matches)
    {
        language.apply();
    }

    let can_ask = output.is_interactive()
        && !output.json
        && !args.iter().any(|arg| arg == "--yes" || arg == "-y");
    let mut values: BTreeMap<&str, String> = BTreeMap::new();
    for arg in args.iter_mut().take_while(|arg| *arg != "--") {
        let Some((prefix, placeholder)) = split(arg) else { continue };
        let value = match values.get(placeholder) {
            Some(value) => value.clone(),
            None => value_of(placeholder, can_ask, output)?,
        };
        *arg = format!("{prefix}{value}").into();
        values.insert(placeholder, value);
    }
    Ok(args)
}

/// Prompts for the real value of a placeholder. If no prompt is possible, `FIXED_VERSION` and
/// `YOUR_REASON` are errors, and any other placeholder is taken literally.
fn value_of(placeholder: &str, can_ask: bool, output: Output) -> Result<String, Error> {
    if can_ask {
        let question =
            format!("`{placeholder}` is a placeholder. Type the real value, or nothing to stop:");
        return ask(output, &translate(&question))?
            .ok_or_else(|| Error::unconfirmed("nothing was changed"));
    }

    let message = format!("`{placeholder}` is a placeholder: write the real value in its place");
    if [FIXED_VERSION, YOUR_REASON].contains(&placeholder) {
        return Err(Error::usage(message));
    }
    // With `--json`, a script may read stderr as one document.
    if !output.json {
        output.print_warning(&message);
    }
    Ok(placeholder.to_owned())
}

/// Prompts until the answer is no placeholder. `None` if it declines.
pub(super) fn ask(output: Output, question: &str) -> Result<Option<String>, Error> {
    let mut answer = output.prompt(&format!("{question} "))?;
    while PLACEHOLDERS.contains(&answer.trim()) {
        answer = output.prompt(&format!("{question} "))?;
    }
    Ok(Some(answer.trim().to_owned()).filter(|it| !is_declined(it)))
}

/// Whether the answer to an open question means "stop". It is never taken as a reason or a value.
pub(super) fn is_declined(answer: &str) -> bool {
    answer.is_empty() || parse_yes_no(answer) == Some(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_value_is_a_placeholder() {
        let found = |arg: &str| split(&arg.into()).map(|(before, name)| format!("{before}|{name}"));
        assert_eq!(found("serves=REASON").as_deref(), Some("serves=|REASON"));
        assert_eq!(found("--to=FIXED_VERSION").as_deref(), Some("--to=|FIXED_VERSION"));
        assert_eq!([found("NO REASON"), found("reason"), found("REASON=x")], [None, None, None]);
    }
}
