//! `docs/develop/architecture.md` is true: what it names is there, and imports run in the direction that it gives.

use std::{collections::BTreeSet, fs, path::Path};

use crate::{every_source, is_for_tests, product_part, root};

const STEPS: &str = "Inside `agent/src/steps`";

/// The lines below a heading of the page.
fn part(heading: &str) -> String {
    let page = fs::read_to_string(root().join("docs/develop/architecture.md"));
    let page = page.expect("it is readable");
    page.split("\n## ").find(|part| part.starts_with(heading)).expect("it is there").to_owned()
}

/// The word with which a text begins.
fn word(text: &str) -> &str {
    let text = text.trim_start();
    text.split(|letter: char| !letter.is_alphanumeric() && letter != '_').next().unwrap_or(text)
}

/// The first word of the path, or of each path in the braces, with which a text begins.
fn first_words(paths: &str) -> Vec<&str> {
    let Some(inside) = paths.strip_prefix('{') else { return vec![word(paths)] };
    let (mut words, mut depth) = (vec![word(inside)], 0);
    for (at, letter) in inside.char_indices() {
        match letter {
            '{' => depth += 1,
            '}' if depth == 0 => break,
            '}' => depth -= 1,
            ',' if depth == 0 => words.extend(inside.get(at + 1..).map(word)),
            _ => {}
        }
    }
    words
}

/// What a source takes from the root of its crate, from which it is `depth` modules away.
fn taken_from_root(text: &str, depth: usize) -> BTreeSet<String> {
    let lines = product_part(text).lines().filter(|line| !line.trim_start().starts_with("//"));
    let code = lines.collect::<Vec<_>>().join("\n");
    let ways = ["crate::".to_owned(), "super::".repeat(depth)];
    let paths = ways.iter().flat_map(|way| code.split(way.as_str()).skip(1));
    paths.flat_map(first_words).filter(|word| !word.is_empty()).map(str::to_owned).collect()
}

/// The module behind a name in the root of a crate: the name itself, unless `lib.rs` hands it on.
fn module_of<'a>(name: &'a str, lib: &'a str) -> &'a str {
    let handed_on = lib.split("pub use ").skip(1).filter_map(|rest| rest.split_once("::"));
    let mut homes = handed_on.filter(|(_, names)| first_words(names).contains(&name));
    homes.next().map_or(name, |(module, _)| module)
}

#[test]
fn imports_are_found_however_they_are_written() {
    let text = "use crate::{\n    a::{b, c},\n    D,\n};\n// crate::e\nfn f() { crate::g::h(super::i, super::super::j) }";
    assert_eq!(Vec::from_iter(taken_from_root(text, 2)), ["D", "a", "g", "j"]);
    let lib = "pub use one::{A, D};\npub use two::E;";
    assert_eq!(["D", "E", "a"].map(|name| module_of(name, lib)), ["one", "two", "a"]);
}

#[test]
fn each_module_imports_only_from_those_before_it() {
    let (part, sources) = (part("Who may use whom"), every_source());
    let (part, _) = part.split_once(STEPS).expect("the steps have a rule of their own");
    let crates: Vec<_> = part.split("\n- `").skip(1).filter_map(|it| it.split_once("`:")).collect();
    assert_eq!(crates.len(), 6);
    let mut wrong = Vec::new();
    for (folder, order) in crates {
        let order: Vec<&str> = order.split_whitespace().collect();
        let src = root().join(folder).join("src");
        let lib = fs::read_to_string(src.join("lib.rs")).expect("it is readable");
        let mut seen = BTreeSet::new();
        for (path, text) in &sources {
            let Ok(inside) = path.strip_prefix(&src) else { continue };
            let own = word(inside.to_str().expect("names are UTF-8"));
            if ["lib", "main", "legacy"].contains(&own) {
                continue;
            }
            seen.insert(own);
            let depth = inside.components().count() - usize::from(inside.ends_with("mod.rs"));
            let later: Vec<_> = order.iter().skip_while(|it| **it != own).skip(1).collect();
            for name in taken_from_root(text, depth).iter().filter(|_| !is_for_tests(path)) {
                if later.contains(&&module_of(name, &lib)) {
                    wrong.push(format!("{folder}/src/{} uses `{name}`", inside.display()));
                }
            }
        }
        assert_eq!(seen, order.into_iter().collect(), "modules of {folder}, and those on the page");
    }
    assert!(wrong.is_empty(), "move what is shared further down:\n{}", wrong.join("\n"));
}

#[test]
fn steps_import_only_what_they_share() {
    let (steps, mut imports) = (root().join("agent/src/steps"), 0);
    for (path, text) in every_source().iter().filter(|(path, _)| !is_for_tests(path)) {
        let Some(inside) = path.strip_prefix(&steps).ok().and_then(Path::to_str) else { continue };
        let own = word(inside);
        let code = product_part(text).lines().filter(|line| !line.trim_start().starts_with("//"));
        let depth = inside.trim_end_matches("/mod.rs").split('/').count();
        let code = code.collect::<Vec<_>>().join("\n").replace(&"super::".repeat(depth), "steps::");
        for name in code.split("steps::").skip(1).flat_map(first_words) {
            imports += 1;
            assert!(["", "legacy", "support", own].contains(&name), "{inside} uses `{name}`");
        }
    }
    assert!(imports > 25, "only {imports} imports were found");
}

#[test]
fn every_place_in_the_table_of_capabilities_is_there() {
    let part = part("Where things are");
    let quoted = |cell: &str| -> Vec<String> {
        cell.split('`').skip(1).step_by(2).map(str::to_owned).collect()
    };
    let mut rows = part.lines().filter(|line| line.starts_with("| "));
    let crates = quoted(rows.next().expect("the table has a head"));
    let mut named = 0;
    for row in rows {
        for (folder, cell) in crates.iter().zip(row.split('|').skip(2)) {
            for name in quoted(cell) {
                let place = match name.strip_prefix("core/") {
                    Some(name) => Path::new(folder).join("core/src").join(name),
                    None => Path::new(folder).join("src").join(name),
                };
                let whole = root().join(&place);
                let is_there = whole.is_dir() || whole.with_extension("rs").is_file();
                assert!(is_there, "the page names {}", place.display());
                named += 1;
            }
        }
    }
    assert!(named > 80, "only {named} places are named");
}
