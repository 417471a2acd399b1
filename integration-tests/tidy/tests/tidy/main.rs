//! What lints cannot say about the source, and whether the manual keeps up with it.

mod blocking;
mod catalogue;
mod cycles;
mod dependencies;
mod file_access;
mod legacy;
mod manual;
mod order;
mod own_texts;
mod serialized_names;
mod source;
mod switches;

use std::{
    fs,
    path::{Path, PathBuf},
};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(2)
        .expect("the workspace is above")
        .to_owned()
}

/// A path of the workspace that a lint names. After a rename, the lint must fail, not pass on nothing.
fn existing(path: impl AsRef<Path>) -> PathBuf {
    let path = root().join(path);
    assert!(path.exists(), "a lint names `{}`, which does not exist", path.display());
    path
}

/// Whether a path is at or below one of these paths of the workspace, which must all exist.
fn is_within(path: &Path, parts: impl IntoIterator<Item = impl AsRef<Path>>) -> bool {
    let parts: Vec<PathBuf> = parts.into_iter().map(existing).collect();
    parts.iter().any(|part| root().join(path).starts_with(part))
}

fn sources(dir: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).expect("the folder is readable") {
        let path = entry.expect("the entry is readable").path();
        let name = path.file_name().and_then(|n| n.to_str()).expect("names are UTF-8").to_owned();
        if path.is_dir() {
            if !name.starts_with('.') && name != "target" {
                sources(&path, found);
            }
        } else if path.extension().is_some_and(|e| e == "rs") {
            found.push(path);
        }
    }
}

fn every_source() -> Vec<(PathBuf, String)> {
    let mut found = Vec::new();
    sources(&root(), &mut found);
    assert!(found.len() > 50, "only {} sources found", found.len());
    found
        .into_iter()
        .map(|path| {
            let text = fs::read_to_string(&path).expect("a source is readable");
            (path, text)
        })
        .collect()
}

/// The part of a source before its unit tests.
fn product_part(text: &str) -> &str {
    let begins_tests = |(at, mark): &(usize, &str)| {
        let next = text.get(at + mark.len()..).and_then(|rest| rest.lines().next());
        next.is_some_and(|line| line.contains("mod ") && line.ends_with('{'))
    };
    let tests = text.match_indices("\n#[cfg(test)]\n").find(begins_tests);
    tests.and_then(|(at, _)| text.get(..at)).unwrap_or(text)
}

/// Whether a whole file serves tests alone.
fn is_for_tests(path: &Path) -> bool {
    let inside = path.strip_prefix(root()).unwrap_or(path);
    inside.components().any(|part| part.as_os_str() == "tests" || part.as_os_str() == "testing")
        || ["tests.rs", "testing.rs"].iter().any(|name| path.ends_with(name))
        || is_within(path, ["agent/src/probe/fake.rs"])
}

#[test]
#[should_panic(expected = "agent/src/renamed.rs`, which does not exist")]
fn a_lint_fails_if_one_of_its_paths_is_gone() {
    is_within(Path::new("agent/src/steps/mod.rs"), ["agent/src/steps", "agent/src/renamed.rs"]);
}
