//! Finds the commands that messages, translations, the manual and the shipped scripts name.
//!
//! Only this crate's tests link both programs, so an edit of one does not rebuild the tests of the other.

#![expect(clippy::unwrap_used, reason = "it fails the test")]

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

/// The top of the repository.
pub fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap()
}

/// Lists the files with texts, without tests.
pub fn texts(folder: &Path, into: &mut Vec<PathBuf>) {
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
pub fn all_texts() -> Vec<PathBuf> {
    let root = root();
    let mut files = vec![root.join("README.md"), root.join("README.zh.md")];
    for folder in ["agent", "coordinator", "deploy", "docs", "proto"] {
        texts(&root.join(folder), &mut files);
    }
    files
}

/// Returns what a file says, without a program's comments and tests. What continues after `\\` is in one line.
pub fn whole_lines(source: &str) -> String {
    let source = source.split("]\nmod tests {").next().unwrap_or_default();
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
pub fn all_named(program: &str) -> BTreeMap<Vec<String>, PathBuf> {
    let mut commands = BTreeMap::new();
    for file in all_texts() {
        commands.extend(named(&file, program).iter().map(|it| (words(it), file.clone())));
    }
    commands
}

/// Splits a command as a shell does. Where somebody or the program fills something in, there is a 7.
pub fn words(command: &str) -> Vec<String> {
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
        let own = name.is_empty()
            || !name.chars().all(|letter| letter.is_ascii_uppercase() || letter == '_');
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
