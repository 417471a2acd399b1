//! What serves older builds is in each crate's `legacy`, and says for how long it is needed.

use std::path::{Path, PathBuf};

use crate::{every_source, is_for_tests, is_within, product_part};

fn sources_in(folders: &[&str]) -> Vec<(PathBuf, String)> {
    let mut sources = every_source();
    sources.retain(|(path, _)| !is_for_tests(path) && is_within(path, folders));
    sources
}

fn is_legacy(path: &Path) -> bool {
    path.ends_with("src/legacy.rs") || path.parent().is_some_and(|it| it.ends_with("src/legacy"))
}

fn is_mark(line: &str) -> bool {
    let mark = line
        .strip_prefix("/// Needed up to ")
        .and_then(|it| it.strip_suffix('.')?.rsplit_once(' '));
    mark.is_some_and(|(kind, number)| {
        ["format", "ledger format"].contains(&kind) && number.parse::<u8>().is_ok()
    })
}

#[test]
fn each_item_names_the_last_format_that_needs_it() {
    let mut items = 0;
    for (path, text) in sources_in(&["agent", "coordinator", "proto"]) {
        let lines = product_part(&text).lines().map(str::trim).filter(|it| !it.starts_with("#["));
        for (previous, line) in lines.clone().zip(lines.skip(1)) {
            let is_item = line.starts_with("pub")
                && [" fn ", " struct ", " enum ", " const "].iter().any(|it| line.contains(it));
            assert_eq!(
                is_mark(previous),
                is_item && is_legacy(&path),
                "{}: {line}",
                path.display()
            );
            items += usize::from(is_mark(previous));
        }
    }
    assert!(items > 20, "only {items} items were found");
}

/// The phrase of two or more words that a line of code looks for.
fn matched_phrase(line: &str) -> Option<&str> {
    let tests = [
        "contains(",
        "_with(",
        "strip_prefix(",
        "strip_suffix(",
        "split_once(",
        "find(",
        "== ",
        "!= ",
    ];
    let mut literals =
        tests.iter().filter_map(|test| line.split_once(&format!("{test}\""))?.1.split('"').next());
    literals.find(|it| it.split(' ').filter(|word| word.contains(char::is_alphabetic)).count() > 1)
}

/// Those of tonic, the kernel and the standard library.
const FOREIGN_PHRASES: [&str; 4] =
    ["too large: ", "/32 host LOCAL", "valid UTF-8", "No space left on device"];

/// These crates never talk to DolphinDB, so any other phrase that they look for is ours.
#[test]
fn only_legacy_code_matches_on_our_own_english_messages() {
    assert_eq!(matched_phrase(r#"if why.contains("is too old") {"#), Some("is too old"));
    let mut found = Vec::new();
    for (path, text) in sources_in(&["agent/core", "coordinator", "proto/types"]) {
        let phrases = product_part(&text).lines().filter_map(matched_phrase);
        found.extend(
            phrases
                .filter(|it| !is_legacy(&path) && !FOREIGN_PHRASES.contains(it))
                .map(|it| format!("{}: {it}", path.display())),
        );
    }
    assert!(found.is_empty(), "use a type, or move it to `legacy`: {found:#?}");
}
