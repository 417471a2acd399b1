//! `grayfin assess` as a process.

use grayfin_types::{
    assessment::offline::OfflineAssessment,
    known_problems::{Assessment, SettingValue, Severity},
};

use crate::{
    cli::{Ran, grayfin, ran},
    common,
    rollout::Lab,
    world::{NEW, host},
};

#[test]
fn a_path_is_assessed_and_the_exit_code_says_whether_something_must_be_mended() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = lab.up().await;
        // There is only one cluster.
        let patch = grayfin(&lab, &["assess", "--to", NEW]).await.expect(0);
        assert!(patch.out.starts_with("trade: 2.00.8.10 to 2.00.8.12\n"), "{}", patch.out);
        assert!(patch.out.contains("\nRISK      monitoring can hang"), "{}", patch.out);
        let line = ["assess", "trade", "--to", "3.00.5", "--json"];
        let major: Assessment = grayfin(&lab, &line).await.expect(1).document();
        assert_eq!(major.risks[0].id, "other-major-line");
        let line = ["assess", "trade", "--to", "2.00.16", "--json"];
        let unread: Assessment = grayfin(&lab, &line).await.expect(3).document();
        assert_eq!((unread.risks[0].severity, unread.complete), (Severity::Unknown, false));
        for (args, code) in [(["trade", "latest"], "GF0301"), (["nosuch", NEW], "GF0205")] {
            let refused = grayfin(&lab, &["assess", args[0], "--to", args[1]]).await.expect(1);
            assert!(refused.err.contains(&format!("error {code}: ")), "{}", refused.err);
        }
        let preflight =
            grayfin(&lab, &["preflight", "trade", "--to", NEW, "--canary", "off"]).await;
        let out = preflight.expect(0).out;
        assert!(out.contains("\n2.00.8.10 to 2.00.8.12: "), "{out}");
        running.stop().await.unwrap();
    });
}

#[test]
fn a_setting_that_prevents_a_start_is_shown_first_and_refuses_the_rollout() {
    let lab = Lab::new();
    for name in lab.world.hosts() {
        lab.world.change(&name, |machine| machine.version = "3.00.4.1".parse().unwrap());
    }
    let set = |key: &str, value: &str| SettingValue {
        node: "node-db2".parse().unwrap(),
        key: key.to_owned(),
        value: value.to_owned(),
        source_file: "getConfig()".to_owned(),
    };
    let settings = vec![set("OLAPCacheEngineSize", "12"), set("maxMemSize", "16")];
    lab.world.change(&host("db2"), |machine| machine.settings = settings);
    common::process(async {
        let (running, _fakes) = lab.up().await;
        let shown = grayfin(&lab, &["assess", "--to", "3.00.5"]).await.expect(1).out;
        let first = shown.split("\n\n").nth(1).unwrap();
        assert!(first.starts_with("BLOCKS    OLAPCacheEngineSize is above half"), "{shown}");
        assert!(first.contains("OLAPCacheEngineSize=12, maxMemSize=16"), "{shown}");
        let line = ["preflight", "trade", "--to", "3.00.5", "--canary", "off"];
        let preflight = grayfin(&lab, &line).await.expect(1).out;
        let row = preflight.lines().find(|line| line.starts_with("start-blockers ")).unwrap();
        assert!(row.split_whitespace().skip(1).take(2).eq(["BLOCK", "db2:"]), "{preflight}");
        running.stop().await.unwrap();
    });
}

fn offline(from: &str, to: &str, flag: &str) -> Ran {
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_grayfin"));
    command.env_clear().env("LC_ALL", "C.UTF-8").args(["assess", "--from", from, "--to", to, flag]);
    ran(command)
}

#[test]
fn two_versions_are_assessed_without_any_set_up() {
    // Whether it can roll, needs a waiver, and has a rollback.
    const PATCH: [bool; 3] = [true, false, true];
    const RELEASE: [bool; 3] = [true, true, false];
    const IMPOSSIBLE: [bool; 3] = [false; 3];
    for (from, to, answers, code) in [
        ("2.00.14.4", "2.00.16.5", RELEASE, 3),
        ("2.00.16.2", "2.00.16.11", PATCH, 3),
        ("2.00.12.3", "2.00.18", RELEASE, 3),
        ("3.00.2.4", "3.00.4.3", RELEASE, 0),
        ("3.00.4.1", "3.00.5", RELEASE, 3),
        ("3.00.5", "3.00.99", RELEASE, 3),
        ("3.00.5", "3.00.4.3", IMPOSSIBLE, 1),
        ("2.00.16", "3.00.5", IMPOSSIBLE, 1),
        ("3.00.4.3 2025.12.01 LINUX x86_64", "V3.00.4.4", PATCH, 0),
        ("'3.00.4.3 2025.12.01 LINUX_JIT x86_64'", "3.00.4.4", PATCH, 1),
    ] {
        let result: OfflineAssessment = offline(from, to, "--json").expect(code).document();
        assert_eq!(
            [result.can_roll, !result.waivers.is_empty(), result.has_rollback],
            answers,
            "{to}"
        );

        let chinese = offline(from, to, "--lang=zh").expect(code).out;
        assert!(![" the ", " is ", " of "].iter().any(|it| chinese.contains(it)), "{chinese}");
    }
    offline("3.00.5", "v3.00.5", "--json").expect(2);
    offline("3.00.4 3.00.5", "3.00.6", "--json").expect(1);
}

#[test]
fn an_assessment_says_what_it_has_not_read_or_judged() {
    let patch = offline("3.00.4.3", "3.00.4.99", "--lang=en").expect(0).out;
    assert!(
        patch.contains("only up to 3.00.4.3") && !patch.contains("no known problem"),
        "{patch}"
    );

    let release = offline("3.00.4.3", "3.00.5", "--lang=en").out;
    assert!(release.contains("only if `OLAPCacheEngineSize` exceeds half"), "{release}");
    assert!(release.contains("doctor --files DIR --from 3.00.4.3 --to 3.00.5"), "{release}");

    let stubborn = offline("3.00.4.1", "3.00.4.3", "--lang=en").out;
    assert!(stubborn.contains("settings, it needs `--override controllers-end"), "{stubborn}");
    assert_eq!(stubborn.matches("controllers-end").count(), stubborn.matches("SIGKILL").count());

    let build = offline("3.00.2.4_JIT", "3.00.4.3", "--lang=en").expect(1).out;
    assert!(build.contains("only after you have fixed"), "{build}");

    let twin = offline("2.00.14.4", "2.00.16.5", "--lang=en").out;
    assert!(twin.contains("unconfirmed") && !twin.contains("published"), "{twin}");
}

#[test]
fn notes_are_listed_by_their_titles_unless_all_is_requested() {
    let assess = |flag| offline("3.00.2.4", "3.00.4.3", flag).expect(0).out;
    let (short, full) = (assess("--lang=en"), assess("--verbose"));
    assert_eq!(short.matches("\nNOTE ").count(), full.matches("\nNOTE ").count());

    let (_, notes) = short.split_once("\nNOTE ").unwrap();
    assert!(!notes.contains("  effect") && notes.contains("`--verbose`"), "{short}");
    let (_, notes) = full.split_once("\nNOTE ").unwrap();
    assert!(notes.contains("  effect") && !notes.contains("`--verbose`"), "{full}");
}
