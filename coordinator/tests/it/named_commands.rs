//! The commands that the programs and the manual name: whoever copies one is not refused for that.
//! That holds for both programs, for their messages and pages, and in both languages.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
    thread,
};

use clap::error::{ContextKind, ContextValue, ErrorKind};

use crate::{
    cli::{command, ran},
    common::Pki,
};

/// These work without a coordinator, and are not run here.
const ALONE: [&str; 7] = ["force-recover", "generate", "help", "pki", "serve", "setup", "state"];

/// Lists the files with texts, without tests.
fn texts(folder: &Path, into: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let named = |name| path.ends_with(name);
        if path.is_dir() {
            if !named("tests") && !named("target") {
                texts(&path, into);
            }
        } else if path.extension().is_none_or(|it| it != "png") && !named("tests.rs") {
            into.push(path);
        }
    }
}

/// Lists the messages, their translations, the manual, and the scripts and samples that are installed.
fn all_texts() -> Vec<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut files = vec![root.join("README.md"), root.join("README.zh.md")];
    for folder in ["agent", "coordinator", "deploy", "docs", "proto"] {
        texts(&root.join(folder), &mut files);
    }
    files
}

/// Returns what a file says, without a program's comments and tests. What continues after `\\` is in one line.
fn whole_lines(source: &str) -> String {
    let source = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let mut code = String::new();
    for line in source.lines().filter(|line| !line.trim_start().starts_with("//")) {
        if code.ends_with('\\') {
            code.pop();
            code.push_str(line.trim_start());
        } else {
            code.push('\n');
            code.push_str(line);
        }
    }
    code
}

/// Returns the commands of a program that a file names, without the program's name.
fn named(file: &Path, program: &str) -> Vec<String> {
    let text = whole_lines(&fs::read_to_string(file).unwrap());
    let text = text.replace("\\`", "`").replace("sudo grayfin", "grayfin");
    let mut named: Vec<&str> = Vec::new();
    for quote in ['`', '"'] {
        let open = format!("{quote}{program} ");
        let parts = text.split(open.as_str()).skip(1);
        named.extend(parts.filter_map(|rest| rest.split(quote).next()));
    }
    // On a line of its own, in a page or in a message.
    let (name, is_page) = (format!("{program} "), file.extension().is_some_and(|it| it == "md"));
    if is_page {
        named.extend(text.lines().filter_map(|line| line.trim_start().strip_prefix(&name)));
    } else {
        let lines = text.split("\\n").skip(1).filter_map(|line| line.split(['"', '\n']).next());
        named.extend(lines.filter_map(|line| line.trim_start().strip_prefix(&name)));
    }
    // Some only show a form.
    let whole = named.into_iter().filter(|it| !it.contains(['…', '[']) || it.contains('|'));
    whole.filter_map(|it| it.split("\\n").next()).map(str::to_owned).collect()
}

/// Returns the words of each command of a program that any text names, with one such text.
fn all_named(program: &str) -> BTreeMap<Vec<String>, PathBuf> {
    let mut commands = BTreeMap::new();
    for file in all_texts() {
        commands.extend(named(&file, program).iter().map(|it| (words(it), file.clone())));
    }
    commands
}

/// Splits a command as a shell does. Where somebody or the program fills something in, there is a 7.
fn words(command: &str) -> Vec<String> {
    // Behind two spaces there is an explanation.
    let command = command.split("  ").next().unwrap_or_default();
    let command = command.split(['|', '>', '&']).next().unwrap_or_default().replace("\\\"", "\"");
    let mut words = vec![String::new()];
    let (mut quoted, mut hole) = (false, false);
    for letter in command.chars() {
        let word = words.last_mut().unwrap();
        match letter {
            '"' => quoted = !quoted,
            '{' => hole = true,
            '}' => {
                hole = false;
                // Right behind an option stand further options, or nothing.
                if !word.starts_with("--") || word.contains('=') {
                    word.push('7');
                }
            }
            _ if hole => {}
            _ if letter.is_whitespace() && !quoted => words.push(String::new()),
            _ => word.push(letter),
        }
    }
    words.retain(|word| !word.is_empty());
    let filled = |part: &str| {
        let name = part.trim_end_matches(".md");
        let own = name.is_empty() || !name.chars().all(|letter| letter.is_ascii_uppercase());
        if own { part.to_owned() } else { "7".to_owned() }
    };
    let of_word = |word: &String| -> String {
        let parts = word.split_inclusive(['/', '=']).map(|part| {
            let bare = part.trim_end_matches(['/', '=']);
            filled(bare) + part.strip_prefix(bare).unwrap_or_default()
        });
        parts.collect()
    };
    words.iter().map(of_word).collect()
}

/// Runs a command that knows no coordinator, and returns why it was not understood.
fn refused(pki: &Pki, words: &[String]) -> Option<String> {
    let args: Vec<&str> = words.iter().map(String::as_str).collect();
    let mut command = command(pki, "", &args);
    command.env("GRAYFIN_CLUSTER", "trade");
    let ran = ran(command);
    // It is asked for the coordinators when the whole line was read.
    if ran.code == 0 || ran.err.contains("GRAYFIN_COORDINATORS") {
        return None;
    }
    // Whoever names only the verb, as in "see `grayfin rollout abort`", leaves out what it needs.
    let verb = |word: &&str| word.chars().all(|it| it.is_ascii_lowercase() || it == '-');
    let mention = args.iter().all(|word| verb(word) && !word.starts_with('-'));
    let lacks = !ran.err.starts_with("error: ") || ran.err.contains("require");
    // The verb itself is filled in.
    let any = ran.err.contains("unrecognized subcommand '7'");
    (!(any || mention && lacks)).then_some(ran.err)
}

/// Whoever copies a command cannot type what was left out.
#[test]
fn no_command_that_a_program_names_leaves_something_out() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut files = Vec::new();
    for folder in ["agent", "coordinator", "proto"] {
        texts(&root.join(folder), &mut files);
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

#[test]
fn every_command_that_a_text_names_is_understood() {
    let mut commands = all_named("grayfin");
    commands.retain(|words, _| !words.iter().any(|word| ALONE.contains(&word.as_str())));
    assert!(commands.len() > 80, "{commands:?}");

    let pki = Pki::new();
    // All of them use one certificate, which is made now.
    drop(command(&pki, "", &[]));
    let ask = |part: &[(Vec<String>, PathBuf)]| -> Vec<String> {
        let why = |(words, file): &(Vec<String>, PathBuf)| {
            let why = refused(&pki, words)?;
            Some(format!("{}: grayfin {}: {why}", file.display(), words.join(" ")))
        };
        part.iter().filter_map(why).collect()
    };
    let commands: Vec<_> = commands.into_iter().collect();
    let refused: Vec<String> = thread::scope(|scope| {
        let parts = commands.chunks(commands.len().div_ceil(8));
        let parts: Vec<_> = parts.map(|part| scope.spawn(move || ask(part))).collect();
        parts.into_iter().flat_map(|part| part.join().unwrap()).collect()
    });
    assert!(refused.is_empty(), "{}", refused.join("\n"));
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

/// Also those that are not run above.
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
        for (words, file) in commands {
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
