//! Whatever the code lists, the manual lists as well; whatever the manual names is there.

use std::fs;

use grayfin_coordinator_core::gates::Gate;
use grayfin_types::{Code, step::Step};

use crate::{every_source, existing, root};

#[test]
fn every_error_code_has_its_page_and_no_page_is_left_over() {
    let dir = root().join("docs/errors");
    let mut pages: Vec<String> = fs::read_dir(&dir)
        .expect("the folder of error pages is there")
        .map(|e| e.expect("readable").file_name().to_string_lossy().into_owned())
        .collect();
    pages.sort();
    let codes: Vec<String> = Code::ALL.iter().map(|c| format!("{c}.md")).collect();
    assert_eq!(pages, codes);
    for code in Code::ALL {
        let text =
            fs::read_to_string(dir.join(format!("{code}.md"))).expect("the page is readable");
        let title = format!("# {code}: {}\n", code.title());
        assert!(text.starts_with(&title), "{code}.md must begin with: {title}");
        for part in ["**What happened.**", "**What Grayfin did.**", "**What to do.**"] {
            assert!(text.contains(part), "{code}.md lacks {part}");
        }
    }
}

#[test]
fn the_index_has_every_error_code() {
    let index = fs::read_to_string(root().join("docs/error-codes.md")).expect("it is readable");
    for code in Code::ALL {
        let row = format!("| [{code}](errors/{code}.md) | {} |", code.title());
        assert!(index.contains(&row), "docs/error-codes.md lacks {row}");
    }
    assert_eq!(index.matches("| [GF").count(), Code::ALL.len());
}

/// Whoever changes something looks up there which labs to run.
#[test]
fn every_part_of_the_labs_is_in_the_manual() {
    let text = fs::read_to_string(root().join("docs/develop/testing.md")).expect("it is readable");
    let topics =
        fs::read_dir(root().join("integration-tests/labs/tests/labs")).expect("it is readable");
    let labs: String =
        topics.filter_map(|it| fs::read_to_string(it.ok()?.path().join("mod.rs")).ok()).collect();
    let parts: Vec<&str> = labs.lines().filter_map(|l| l.strip_prefix("pub(crate) mod ")).collect();
    assert!(parts.len() > 10, "{parts:?}");
    for part in parts {
        let part = part.trim_end_matches(';');
        let row = |line: &str| line.starts_with('|') && line.contains(&format!("`{part}`"));
        assert!(text.lines().any(row), "docs/develop/testing.md names no change for `{part}`");
    }
}

/// Operators look up there what a check means, and whether `--override` takes it.
#[test]
fn every_gate_is_in_the_table_of_checks() {
    let text = fs::read_to_string(root().join("docs/rules.md")).expect("it is readable");
    let (_, table) = text.split_once("## Checks").expect("it has the table");
    let rows: Vec<&str> = table.lines().filter(|line| line.starts_with("| `")).collect();
    for gate in Gate::ALL {
        let begins = format!("| `{}` |", gate.name());
        let ends =
            format!("| {} | {}|", gate.rule(), if gate.is_overridable() { "yes " } else { "" });
        let fits = |row: &&str| row.starts_with(&begins) && row.ends_with(&ends);
        assert!(rows.iter().any(fits), "docs/rules.md lacks a row `{begins} … {ends}`");
    }
    assert_eq!(rows.len(), Gate::ALL.len(), "docs/rules.md names checks that do not exist");
}

/// Returns the names of what a struct or an enum has, as its source lists them.
fn members(file: &str, head: &str) -> Vec<String> {
    let text = fs::read_to_string(root().join(file)).expect("it is readable");
    let (_, rest) = text.split_once(head).expect("the type is there");
    names_in(rest)
}

/// Returns the names up to the end of a struct or an enum; of a renamed member, the serialized one.
fn names_in(rest: &str) -> Vec<String> {
    let body = rest.split("\n}\n").next().unwrap_or(rest);
    let (mut names, mut serialized) = (Vec::new(), None);
    for line in body.lines().filter_map(|line| line.strip_prefix("    ")) {
        let line = line.strip_prefix("pub ").unwrap_or(line);
        if let Some(name) = line.strip_prefix("#[serde(rename = \"") {
            serialized = Some(name);
        } else if line.starts_with(char::is_alphabetic) {
            let mut words = serialized
                .take()
                .unwrap_or(line)
                .split(|it: char| !it.is_alphanumeric() && it != '_');
            names.extend(words.next().map(str::to_owned));
        }
    }
    names
}

/// Writes a name as JSON documents have it.
fn in_json(name: &str) -> String {
    let mut written = String::new();
    for letter in name.chars() {
        if letter.is_uppercase() && !written.is_empty() {
            written.push('_');
        }
        written.extend(letter.to_lowercase());
    }
    written
}

/// Scripts read these documents, and the manual says what is in them.
#[test]
fn every_field_of_a_rollout_and_every_event_is_in_the_manual() {
    let text = fs::read_to_string(root().join("docs/operate/scripts.md")).expect("it is readable");
    let mut names = members("proto/types/src/rollout.rs", "pub struct RolloutStatus {");
    names.extend(members("proto/types/src/events.rs", "pub enum EventBody {"));
    assert!(names.len() > 30, "{names:?}");
    for name in names.iter().map(|name| in_json(name)) {
        let is_named = text.contains(&format!("`{name}`")) || text.contains(&format!("\"{name}\""));
        assert!(is_named, "docs/operate/scripts.md does not name `{name}`");
    }
}

/// Scripts look up there what a command prints, and whether it has a document.
#[test]
fn every_verb_of_a_command_is_in_the_table_of_documents() {
    let text = fs::read_to_string(root().join("docs/operate/scripts.md")).expect("it is readable");
    let (_, table) = text.split_once("| command | document |\n").expect("it has the table");
    let rows = table.lines().take_while(|line| line.starts_with('|'));
    let told: Vec<&str> = rows.filter_map(|row| row.split(" | ").next()).collect();
    let folder = existing("coordinator/src/cli");
    let mut verbs = Vec::new();
    for (_, text) in every_source().iter().filter(|(path, _)| path.starts_with(&folder)) {
        for rest in text.split("#[derive(Debug, Subcommand)]\npub(crate) enum ").skip(1) {
            let name = rest.split(' ').next().unwrap_or_default();
            let group = in_json(name.strip_suffix("Command").unwrap_or(name));
            let names = names_in(rest).into_iter();
            verbs.extend(names.map(|name| (group.clone(), in_json(&name).replace('_', "-"))));
        }
    }
    assert!(verbs.len() > 40, "{verbs:?}");
    // Commands themselves, and for whom a certificate is.
    let is_other = |group: &str| ["", "cert_subject"].contains(&group);
    for (group, verb) in verbs.iter().filter(|(group, _)| !is_other(group)) {
        let is_named = |cell: &&str| {
            let beside =
                cell.contains(&format!("`{group} ")) && cell.contains(&format!("`{verb}`"));
            beside
                || [verb.as_str(), "…"].iter().any(|it| cell.contains(&format!("`{group} {it}`")))
        };
        assert!(told.iter().any(is_named), "docs/operate/scripts.md lacks `{group} {verb}`");
    }
}

/// What the compiler does not ask for when a step is added.
#[test]
fn every_step_has_a_file_and_a_place_in_the_manual() {
    let read = |file: &str| fs::read_to_string(root().join(file)).expect("it is readable");
    let manual = read("docs/operate/upgrade.md");
    for step in Step::ALL {
        let own = root().join("agent/src/steps").join(step.name());
        assert!(own.is_dir() || own.with_extension("rs").is_file(), "{} is missing", own.display());
        assert!(manual.contains(&format!("`{step}`")), "docs/operate/upgrade.md lacks `{step}`");
    }
}

/// Whoever adds something goes by that page.
#[test]
fn every_file_that_the_page_about_adding_names_is_there() {
    let text = fs::read_to_string(root().join("docs/develop/adding.md")).expect("it is readable");
    let words = text.split('`').skip(1).step_by(2).filter(|word| word.contains('/'));
    let placeholders = ["NAME", "GFnnnn", "*", "--"];
    let files = words.filter(|word| !placeholders.iter().any(|part| word.contains(part)));
    let gone: Vec<&str> = files.filter(|file| !root().join(file).exists()).collect();
    assert!(gone.is_empty(), "docs/develop/adding.md names {gone:?}");
}

/// Of each row in `security.txt`.
#[test]
fn the_tests_behind_the_page_about_security_are_there() {
    let rows = include_str!("security.txt").lines().filter(|line| line.starts_with("| "));
    let sources = every_source();
    let mut named = 0;
    for row in rows.skip(1) {
        for name in row.split('`').skip(1).step_by(2) {
            let test = format!("fn {name}(");
            assert!(sources.iter().any(|(_, text)| text.contains(&test)), "no test `{name}`");
            named += 1;
        }
    }
    assert!(named > 30, "only {named} tests are named");
}
