//! Test switches never reach a site. The lab `package` shows that of the packaged programs; this needs no release build.

use std::{fs, path::Path, process::Command};

use crate::{every_source, is_for_tests, product_part, root};

/// The one file that reads them.
const HOME: &str = "proto/types/src/rule.rs";

const SWITCHES: [&str; 4] =
    ["GRAYFIN_BREAKS", "GRAYFIN_FAILPOINT", "GRAYFIN_STOPPOINTS", "GRAYFIN_CLOCK_OFFSET_MS"];

/// The other variables of ours that the programs know: settings, and what they tell hooks and helpers.
const SETTINGS: &[&str] = &[
    "GRAYFIN_ACCESS",
    "GRAYFIN_CA",
    "GRAYFIN_CERT",
    "GRAYFIN_CLUSTER",
    "GRAYFIN_COORDINATORS",
    "GRAYFIN_HELPER",
    "GRAYFIN_HOOK",
    "GRAYFIN_HOST",
    "GRAYFIN_KEY",
    "GRAYFIN_LANG",
    "GRAYFIN_LOG",
    "GRAYFIN_LOG_FORMAT",
    "GRAYFIN_NEW_NODES",
    "GRAYFIN_NODES",
    "GRAYFIN_OLD_NODES",
    "GRAYFIN_OUTCOME",
    "GRAYFIN_SERVING",
    "GRAYFIN_PHASE",
    "GRAYFIN_ROLLOUT",
    "GRAYFIN_TARGET",
    "GRAYFIN_TOKEN",
];

/// Prints how many switches have a value, how many are in force, and whether a rule is broken.
const PROBE: &str = r#"
fn main() {
    let values = TestSwitch::ALL.into_iter().filter_map(TestSwitch::value).count();
    let name = "1";
    print!("{values} {} {}", TestSwitch::list_active().len(), test_breaks_rule(name));
}
"#;

/// Compiles the file alone, and runs it with every switch set. Returns what it prints, and how many names it contains.
#[expect(clippy::unwrap_used, reason = "it fails the test")]
fn probe(flags: &[&str]) -> (String, usize) {
    let folder =
        Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("switches-{}", std::process::id()));
    fs::create_dir_all(&folder).unwrap();
    let (source, program) = (folder.join("probe.rs"), folder.join("probe"));
    fs::write(&source, fs::read_to_string(root().join(HOME)).unwrap() + PROBE).unwrap();
    let mut rustc = Command::new(std::env::var_os("RUSTC").unwrap_or_else(|| "rustc".into()));
    rustc.args(["--edition=2024", "-Awarnings"]).args(flags).arg(&source).arg("-o").arg(&program);
    let built = rustc.output().unwrap();
    assert!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
    let ran = Command::new(&program).envs(SWITCHES.map(|name| (name, "1"))).output().unwrap();
    let bytes = String::from_utf8_lossy(&fs::read(&program).unwrap()).into_owned();
    fs::remove_dir_all(folder).unwrap();
    let names = SWITCHES.iter().filter(|name| bytes.contains(**name)).count();
    (String::from_utf8(ran.stdout).unwrap(), names)
}

#[test]
fn only_a_debug_build_obeys_the_switches() {
    assert_eq!(probe(&[]), ("4 4 true".to_owned(), 4));
    assert_eq!(probe(&["-Copt-level=3", "-Coverflow-checks"]), ("0 0 false".to_owned(), 0));
}

#[test]
fn release_builds_never_enable_debug_assertions() {
    let manifest = fs::read_to_string(root().join("Cargo.toml")).unwrap();
    let others = manifest.split("\n[").filter(|table| !table.starts_with("profile.dev"));
    let files = [".cargo/config.toml", "deploy/package"];
    let files = files.map(|file| fs::read_to_string(root().join(file)).unwrap());
    for text in others.chain(files.iter().map(String::as_str)) {
        let plain = text.to_lowercase().replace('_', "-");
        assert!(!plain.contains("debug-assertions"), "{text}");
    }
}

#[test]
fn every_variable_of_the_programs_is_a_setting_or_a_switch() {
    for (path, text) in every_source() {
        let inside = path.strip_prefix(root()).unwrap();
        let is_product = ["agent", "coordinator", "proto"].iter().any(|it| inside.starts_with(it));
        if !is_product || is_for_tests(&path) {
            continue;
        }
        for name in product_part(&text)
            .split('"')
            .filter(|it| it.starts_with("GRAYFIN_") && *it != "GRAYFIN_")
        {
            let is_name = name.chars().all(|it| it.is_ascii_uppercase() || it == '_');
            let known = if inside == Path::new(HOME) { &SWITCHES[..] } else { SETTINGS };
            assert!(
                !is_name || known.contains(&name),
                "{}: `{name}` is a `TestSwitch` if it is for tests; else list it here",
                inside.display()
            );
        }
    }
}
