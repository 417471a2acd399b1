//! Every command that a text names is complete and parses: for both programs, their messages and pages, in both
//! languages.

mod reference;

use std::{collections::BTreeSet, ffi::OsString, fs, path::PathBuf};

use clap::error::{ContextKind, ContextValue, ErrorKind};
use named_commands::{all_named, all_texts, root, texts, whole_lines, words};

/// Whoever copies a command cannot type what was left out.
#[test]
fn no_command_that_a_program_names_leaves_something_out() {
    let mut files = Vec::new();
    for folder in ["agent", "coordinator", "proto"] {
        texts(&root().join(folder), &mut files);
    }
    for file in files {
        let text = whole_lines(&fs::read_to_string(&file).unwrap());
        let commands = text.split('`').skip(1).step_by(2);
        let mut commands =
            commands.filter(|it| it.trim_start_matches("sudo ").starts_with("grayfin"));
        let short = commands.find(|command| command.contains('…'));
        assert_eq!(short, None, "{}", file.display());
    }
}

/// Parses a command of either program without running it, and returns why that failed.
fn syntax_error(program: &str, words: &[String]) -> Option<String> {
    let line = std::iter::once(program).chain(words.iter().map(String::as_str)).map(OsString::from);
    let error = match program {
        "grayfin" => grayfin_coordinator::cli::check_syntax(line).err()?,
        _ => grayfin_agent::cli::definition().try_get_matches_from(line).err()?,
    };
    let is_verb = |word: &String| {
        !word.starts_with('-') && word.chars().all(|it| it.is_ascii_lowercase() || it == '-')
    };
    // Whoever names only the verb leaves out what it needs.
    let is_mention = words.iter().all(is_verb)
        && matches!(
            error.kind(),
            ErrorKind::MissingRequiredArgument
                | ErrorKind::MissingSubcommand
                | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
        );
    let verb = error.get(ContextKind::InvalidSubcommand);
    let is_filled_in = matches!(verb, Some(ContextValue::String(verb)) if verb.starts_with('7'));
    (error.use_stderr() && !is_mention && !is_filled_in).then(|| error.to_string())
}

/// A placeholder reads `7`, which `doctor` does not accept as a version.
fn fill_in_versions(words: &mut [String]) {
    let is_doctor = words.first().is_some_and(|verb| verb == "doctor");
    let mut expects_version = false;
    for word in words {
        if expects_version && word == "7" {
            "3.00.5".clone_into(word);
        }
        expects_version = is_doctor && matches!(word.as_str(), "--from" | "--to");
    }
}

/// Also those that the coordinator's tests do not run.
#[test]
fn every_command_of_both_programs_that_a_text_names_is_parsed() {
    for (program, wrong) in [
        ("grayfin", "state restore --from FILE --nonsense"),
        ("grayfin", "rollout start --to"),
        ("grayfin", "help no-such-page.md"),
        ("grayfin", "help GF0000"),
        ("grayfin-agent", "backup erase"),
        ("grayfin-agent", "backup restore --in-place --to"),
    ] {
        assert!(syntax_error(program, &words(wrong)).is_some(), "{program} {wrong}");
    }
    let mut refused = Vec::new();
    for (program, at_least) in [("grayfin", 150), ("grayfin-agent", 20)] {
        let commands = all_named(program);
        assert!(commands.len() >= at_least, "{commands:?}");
        for (mut words, file) in commands {
            fill_in_versions(&mut words);
            let line = format!("{}: {program} {}", file.display(), words.join(" "));
            refused.extend(syntax_error(program, &words).map(|why| format!("{line}: {why}")));
        }
    }
    assert!(refused.is_empty(), "{}", refused.join("\n"));
}

/// Remedies such as "then `--accept-proof`" name an option alone, to be added to the command at hand.
#[test]
fn every_option_that_a_message_or_an_error_page_names_alone_exists() {
    let mut commands =
        vec![grayfin_coordinator::cli::definition(), grayfin_agent::cli::definition()];
    let mut known = BTreeSet::from(["help".to_owned(), "version".to_owned()]);
    while let Some(command) = commands.pop() {
        known.extend(command.get_arguments().filter_map(|it| it.get_long()).map(str::to_owned));
        commands.extend(command.get_subcommands().cloned());
    }
    let is_message = |file: &PathBuf| {
        let folder = file.parent().unwrap();
        file.extension().is_some_and(|it| it == "rs")
            || folder.ends_with("errors")
            || folder.ends_with("language/zh")
    };
    let (mut count, mut unknown) = (0, BTreeSet::new());
    for file in all_texts().into_iter().filter(is_message) {
        for rest in whole_lines(&fs::read_to_string(&file).unwrap()).split("`--").skip(1) {
            let name = rest.split(|it: char| !it.is_ascii_lowercase() && it != '-').next().unwrap();
            count += 1;
            if !name.is_empty() && !known.contains(name) {
                unknown.insert(format!("{}: --{name}", file.display()));
            }
        }
    }
    assert!(count > 100 && unknown.is_empty(), "of {count}: {unknown:#?}");
}
