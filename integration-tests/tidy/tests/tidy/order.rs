//! `docs/develop/architecture.md` is true: what it names is there, and imports run in the direction that it gives.

use std::{collections::BTreeSet, fs, path::Path};

use crate::{cycles::Crate, root};

const STEPS: &str = "Inside `agent/src/steps`";

/// The lines below a heading of the page.
fn part(heading: &str) -> String {
    let page = fs::read_to_string(root().join("docs/develop/architecture.md"));
    let page = page.expect("it is readable");
    page.split("\n## ").find(|part| part.starts_with(heading)).expect("it is there").to_owned()
}

#[test]
fn each_module_imports_only_from_those_before_it() {
    let part = part("Who may use whom");
    let (part, _) = part.split_once(STEPS).expect("the steps have a rule of their own");
    let crates: Vec<_> = part.split("\n- `").skip(1).filter_map(|it| it.split_once("`:")).collect();
    assert_eq!(crates.len(), 6);
    let mut wrong = Vec::new();
    for (folder, order) in crates {
        let order: Vec<&str> = order.split_whitespace().collect();
        let rank =
            |path: &[String]| path.first().and_then(|top| order.iter().position(|it| it == top));
        let src = root().join(folder).join("src");
        for (own, targets) in Crate::read(&src).imports().filter(|(own, _)| rank(own).is_some()) {
            for target in targets.iter().filter(|it| rank(it) > rank(own)) {
                wrong.push(format!("{folder}: {} uses {}", own.join("::"), target.join("::")));
            }
        }
        let files: Vec<_> = fs::read_dir(src).unwrap().map(|it| it.unwrap().path()).collect();
        let sources = files.iter().filter(|it| it.extension().is_none_or(|it| it == "rs"));
        let names = sources.filter_map(|it| it.file_stem()?.to_str());
        let modules: BTreeSet<_> =
            names.filter(|it| !["lib", "main", "legacy"].contains(it)).collect();
        assert_eq!(
            modules,
            order.into_iter().collect(),
            "modules of {folder}, and those on the page"
        );
    }
    assert!(wrong.is_empty(), "move what is shared further down:\n{}", wrong.join("\n"));
}

#[test]
fn steps_import_only_what_they_share() {
    let step = |path: &[String]| path.get(1).filter(|_| path[0] == "steps").cloned();
    let mut imports = 0;
    for (module, targets) in Crate::read(&root().join("agent/src")).imports() {
        let Some(own) = step(module) else { continue };
        for name in targets.iter().filter_map(|it| step(it)).filter(|it| *it != own) {
            imports += 1;
            assert!(["legacy", "support"].contains(&&*name), "{} uses `{name}`", module.join("::"));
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
