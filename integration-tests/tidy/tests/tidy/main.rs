//! What lints cannot say about the source, and whether the manual keeps up with it.

mod blocking;
mod catalogue;
mod cycles;
mod dependencies;
mod door;
mod legacy;
mod manual;
mod order;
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
        || ["tests.rs", "testing.rs", "probe/fake.rs"].iter().any(|name| path.ends_with(name))
}
