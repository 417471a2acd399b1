//! What serves older builds is in each crate's `legacy`, and says for how long it is needed.

use std::path::{Path, PathBuf};

use crate::{every_source, is_for_tests, is_within, product_part};

pub(crate) fn sources_in(folders: &[&str]) -> Vec<(PathBuf, String)> {
    let mut sources = every_source();
    sources.retain(|(path, _)| !is_for_tests(path) && is_within(path, folders));
    sources
}

pub(crate) fn is_legacy(path: &Path) -> bool {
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
    assert!(items > 10, "only {items} items were found");
}
