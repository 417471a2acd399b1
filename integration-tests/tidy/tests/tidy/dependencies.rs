//! Every dependency is used.

use std::{fs, path::Path};

use toml::{Table, Value};

use crate::{every_source, root};

fn manifest(folder: &Path) -> Table {
    let text = fs::read_to_string(folder.join("Cargo.toml")).expect("the manifest is readable");
    text.parse().expect("it is TOML")
}

fn dependencies(manifest: &Table) -> Vec<&String> {
    let tables = ["dependencies", "dev-dependencies", "build-dependencies"];
    tables.iter().filter_map(|name| manifest.get(*name)?.as_table()).flat_map(Table::keys).collect()
}

#[test]
fn every_dependency_is_named_in_the_source_of_its_crate() {
    let (sources, top) = (every_source(), manifest(&root()));
    let workspace = top["workspace"].as_table().expect("a workspace");
    let members = workspace["members"].as_array().expect("it has members");
    let folders: Vec<_> =
        members.iter().filter_map(Value::as_str).map(|it| root().join(it)).collect();
    let (mut unused, mut by_nobody) = (Vec::new(), dependencies(workspace));
    for folder in &folders {
        let manifest = manifest(folder);
        // Some crates build the source of the crate above them once more.
        let lib = manifest.get("lib").and_then(|lib| lib.get("path")?.as_str());
        let borrowed =
            lib.filter(|path| path.starts_with("../")).map(|_| folder.with_file_name("src"));
        let is_own = |path: &Path| {
            let owner =
                folders.iter().filter(|it| path.starts_with(it) && !it.ends_with("tests")).max();
            owner == Some(folder) || borrowed.as_ref().is_some_and(|it| path.starts_with(it))
        };
        for name in dependencies(&manifest) {
            by_nobody.retain(|other| *other != name);
            let uses = ["::", ";", " as "].map(|end| name.replace('-', "_") + end);
            let mut own = sources.iter().filter(|(path, _)| is_own(path));
            if !own.any(|(_, text)| uses.iter().any(|it| text.contains(it))) {
                unused.push(format!("{}: {name}", folder.display()));
            }
        }
    }
    assert!(unused.is_empty() && by_nobody.is_empty(), "unused: {unused:#?} {by_nobody:?}");
}
