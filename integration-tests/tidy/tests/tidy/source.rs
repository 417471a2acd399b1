//! Rules for the source: sizes, purity of the cores, words, names of safety rules.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use grayfin_coordinator_core::gates::Gate;
use mutation_tests::MUTATIONS;

use crate::{every_source, existing, is_for_tests, is_within, product_part};

/// What somebody reads in one sitting, without its unit tests. A file that grows beyond it has two jobs.
const FILE_LINES_MAX: usize = 900;

#[test]
fn files_are_small_enough_to_read() {
    let long: Vec<String> = every_source()
        .iter()
        .filter(|(path, _)| !is_for_tests(path))
        .map(|(path, text)| (path, product_part(text).lines().count()))
        .filter(|(_, lines)| *lines > FILE_LINES_MAX)
        .map(|(path, lines)| format!("{}: {lines} lines", path.display()))
        .collect();
    assert!(long.is_empty(), "split these by responsibility:\n{}", long.join("\n"));
}

#[test]
fn the_cores_stay_pure() {
    let banned = [
        "tokio",
        "tonic",
        "tracing",
        "SystemTime",
        "Instant::now",
        "std::fs",
        "std::net",
        "std::process",
        "std::thread",
        "rand::",
        "async fn",
        "println!",
    ];
    let mut seen = 0;
    for (path, text) in every_source() {
        let cores = [
            "coordinator/core/src",
            "agent/core/src",
            "integration-tests/standin/model/src",
            "proto/types/src",
        ];
        if !is_within(&path, cores) {
            continue;
        }
        seen += 1;
        for line in product_part(&text).lines().filter(|l| !l.trim_start().starts_with("//")) {
            for word in banned {
                assert!(!line.contains(word), "{}: `{word}` in: {line}", path.display());
            }
        }
    }
    assert!(seen > 10, "only {seen} core sources found");
}

/// Texts are for people. What is done depends on codes and on what is seen.
#[test]
fn no_decision_depends_on_the_words_of_a_reason() {
    let core = existing("coordinator/core/src");
    // These only write: what is alike is said once.
    let writers = ["status_view", "plan/assess.rs"].map(|part| existing(core.join(part)));
    let asks = [" ==", " !=", ".as_str() =="];
    for (path, text) in every_source().iter().filter(|(path, _)| path.starts_with(&core)) {
        if writers.iter().any(|part| path.starts_with(part)) {
            continue;
        }
        for line in product_part(text).lines() {
            for field in [".subject", ".evidence", ".remedy"] {
                let asked = asks.iter().any(|ask| line.contains(&format!("{field}{ask}")));
                assert!(!asked, "{}: {line}", path.display());
            }
        }
    }
}

#[test]
fn only_rollout_kind_reads_the_flags_of_a_kind() {
    let fields = ["plan.restart", "plan().restart", "status.restart", "status.rollback"];
    let tests = [".turn", ".restart", ".rollback"]
        .into_iter()
        .flat_map(|field| [format!("{field}.is_some()"), format!("{field}.is_none()")]);
    let flags: Vec<String> = fields.map(str::to_owned).into_iter().chain(tests).collect();
    let is_product =
        |path: &Path| !path.starts_with(existing("integration-tests")) && !is_for_tests(path);
    for (path, text) in every_source().iter().filter(|(path, _)| is_product(path)) {
        let code =
            product_part(text).split_whitespace().collect::<Vec<_>>().join(" ").replace(" .", ".");
        for statement in code.split([';', '{', '}']).filter(|it| !it.contains("from_flags(")) {
            let mut rests = flags.iter().flat_map(|flag| statement.split(flag.as_str()).skip(1));
            let is_read = rests.any(|rest| !rest.starts_with('_'));
            assert!(!is_read, "{}: ask `kind()` in: {statement}", path.display());
        }
    }
}

#[test]
fn each_kind_has_a_chinese_noun() {
    for noun in grayfin_types::RolloutKind::ALL.map(grayfin_types::RolloutKind::noun) {
        assert!(!grayfin_language::Language::Chinese.translate(noun).is_ascii(), "{noun}");
    }
}

#[test]
fn our_types_never_take_the_words_that_dolphindb_has_taken() {
    // The stand-in may: there they mean what they mean in DolphinDB.
    let stand_in = existing("integration-tests");
    for (path, text) in every_source().into_iter().filter(|(path, _)| !path.starts_with(&stand_in))
    {
        for line in text.lines() {
            for word in [
                "struct Agent",
                "enum Agent",
                "trait Agent",
                "struct Controller",
                "enum Controller",
                "trait Controller",
            ] {
                if let Some(rest) = line.split(word).nth(1) {
                    let next = rest.chars().next().unwrap_or(' ');
                    assert!(next.is_alphanumeric(), "{}: {line}", path.display());
                }
            }
        }
    }
}

#[test]
fn the_source_has_no_markers_of_unfinished_work() {
    // The words are put together here so that this file does not find itself.
    let marks = [["TO", "DO"].concat(), ["FIX", "ME"].concat(), ["XX", "X"].concat()];
    for (path, text) in every_source() {
        for (at, line) in text.lines().enumerate() {
            for mark in &marks {
                assert!(!line.contains(mark.as_str()), "{}:{}: {line}", path.display(), at + 1);
            }
        }
    }
}

/// A search for a type should not lead to several others.
#[test]
fn no_type_name_is_defined_more_than_twice_in_the_product() {
    let mut homes = std::collections::BTreeMap::<String, Vec<_>>::new();
    for (path, text) in every_source() {
        let is_product = ["agent", "coordinator", "proto"].map(existing);
        if is_for_tests(&path) || !is_product.iter().any(|it| path.starts_with(it)) {
            continue;
        }
        for line in product_part(&text).lines() {
            let mut words = line.split_whitespace().skip_while(|word| word.starts_with("pub"));
            let is_type = match words.next() {
                Some("struct" | "enum" | "trait") => true,
                // Indented, it is an associated type.
                Some("type") => !line.starts_with(' '),
                Some(_) | None => false,
            };
            let name = words.next().and_then(|it| it.split(|c: char| !c.is_alphanumeric()).next());
            if let Some(name) = name.filter(|it| is_type && !it.is_empty()) {
                homes.entry(name.to_owned()).or_default().push(path.clone());
            }
        }
    }
    assert!(homes.len() > 500, "only {} types found", homes.len());
    homes.retain(|name, all| all.len() > 2 && !["Error", "Result", "Args"].contains(&&**name));
    assert!(homes.is_empty(), "{homes:#?}");
}

/// Cargo builds no tests there, so they would never run.
#[test]
fn no_test_stands_where_none_is_built() {
    let is_program = |path: &Path| {
        path.ends_with("src/main.rs") || path.parent().is_some_and(|dir| dir.ends_with("src/bin"))
    };
    let untested = |path: &Path| {
        let above = path.ancestors().find(|dir| dir.join("Cargo.toml").is_file());
        let says = |file: &str, words: &str| {
            let text = above.map(|dir| fs::read_to_string(dir.join(file)));
            text.is_some_and(|text| text.is_ok_and(|text| text.contains(words)))
        };
        // The tests of a library that is optimised for labs are built by a package of their own.
        says("Cargo.toml", "[lib]\ntest = false")
            && !says("tests/Cargo.toml", "path = \"../src/lib.rs\"")
    };
    for (path, text) in every_source() {
        let inside = path.components().any(|part| part.as_os_str() == "src");
        if inside && text.contains(concat!("#[cfg", "(test)]")) {
            assert!(!is_program(&path) && !untested(&path), "{}", path.display());
        }
    }
}

/// Names that follow `check_rule(`, `rule_enforced(` or `test_breaks_rule(` in a source.
fn rules_named(text: &str) -> impl Iterator<Item = &str> {
    let calls = ["check_rule(", "rule_enforced(", "test_breaks_rule("]
        .into_iter()
        .flat_map(|call| text.split(call).skip(1));
    let names = calls.filter_map(|rest| rest.trim_start().strip_prefix('"')?.split('"').next());
    // Others have functions of these names, which take sentences.
    names.filter(|name| !name.contains(' '))
}

/// A misspelt name would be a rule that no test can break.
#[test]
fn every_rule_that_code_names_is_broken_by_a_mutation_and_every_mutation_breaks_one() {
    let mut named: BTreeSet<String> = Gate::ALL.iter().map(|gate| gate.name().to_owned()).collect();
    let broken: BTreeSet<&str> = MUTATIONS.iter().flat_map(|one| one.breaks).copied().collect();
    let own = Path::new(file!()).file_name();
    for (path, text) in every_source().into_iter().filter(|(path, _)| path.file_name() != own) {
        for name in rules_named(&text) {
            assert!(broken.contains(name), "{}: no mutation breaks `{name}`", path.display());
            named.insert(name.to_owned());
        }
    }
    let unused: Vec<&&str> = broken.iter().filter(|name| !named.contains(**name)).collect();
    assert!(unused.is_empty(), "no code names these rules: {unused:?}");
}

#[test]
fn the_host_agent_listens_on_no_port() {
    let listens: Vec<PathBuf> = every_source()
        .into_iter()
        .filter(|(path, text)| {
            let is_product = path.starts_with(existing("agent/src"));
            is_product && product_part(text).contains("Listener::bind")
        })
        .map(|(path, _)| path)
        .filter(|path| !is_for_tests(path))
        .collect();
    assert_eq!(listens, Vec::<PathBuf>::new(), "docs/operate/security.md says otherwise");
}

#[test]
fn transitions_word_no_command() {
    for (path, text) in every_source() {
        if path.starts_with(existing("coordinator/core/src/apply")) {
            let mut code = text.lines().filter(|line| !line.trim_start().starts_with("//"));
            let line = code.find(|line| line.contains("`grayfin ") || line.contains("\"grayfin "));
            assert_eq!(line, None, "move it from {} to `advice`", path.display());
        }
    }
}
