//! `grayfin assess` as a process.

use grayfin_types::known_problems::{Assessment, SettingValue, Severity};

use crate::{
    cli::grayfin,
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
fn what_keeps_a_node_from_starting_is_shown_first_and_refuses_the_rollout() {
    let lab = Lab::new();
    for name in lab.world.hosts() {
        lab.world.change(&name, |machine| machine.version = "3.00.4.1".parse().unwrap());
    }
    let set = |key: &str, value: &str| SettingValue {
        node: "node-db2".parse().unwrap(),
        key: key.to_owned(),
        value: value.to_owned(),
        place: "getConfig()".to_owned(),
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
