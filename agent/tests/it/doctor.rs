//! `grayfin-agent doctor` as a person runs it: without a configuration, and with nothing running.

use std::process::Command;

#[test]
fn doctor_reads_a_folder_and_prints_tables_or_json() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(
        folder.path().join("controller.cfg"),
        "localSite=198.51.100.1:8900:c1\ndfsReplicationFactor=2\n",
    )
    .unwrap();
    let run = |more: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_grayfin-agent"));
        command.args(["doctor", "--files"]).arg(folder.path()).args(more).output().unwrap()
    };
    let tables = run(&[]);
    assert!(tables.status.success(), "{tables:?}");
    assert!(String::from_utf8(tables.stdout).unwrap().contains("dfsReplicationFactor  2"));
    let json: serde_json::Value = serde_json::from_slice(&run(&["--json"]).stdout).unwrap();
    assert_eq!(json["nodes"][0]["alias"], "c1");
    assert_eq!(json["nodes"][0]["own"], true);
    assert_eq!(json["settings"]["controller.cfg"]["dfsReplicationFactor"], "2");
    assert_eq!(json["problems"], serde_json::json!([]));

    let wrong = run(&["--json", "--cluster"]);
    assert_eq!(wrong.status.code(), Some(2));
    std::fs::remove_file(folder.path().join("controller.cfg")).unwrap();
    let nothing = run(&["--json"]);
    let words = String::from_utf8(nothing.stderr).unwrap();
    assert_eq!(nothing.status.code(), Some(2));
    assert!(words.contains(&*folder.path().to_string_lossy()), "{words}");
}

/// Runs `doctor --files` on a site with a controller, an agent and a data node on each host.
fn inspect(hosts: u8, factor: u8, cluster_cfg: &str, flags: &str) -> (Option<i32>, String) {
    let folder = tempfile::tempdir().unwrap();
    let nodes = (1..=hosts).map(|n| {
        format!("198.51.100.{n}:8900:c{n},controller\n198.51.100.{n}:8901:a{n},agent\n198.51.100.{n}:8902:n{n},datanode\n")
    });
    for (file, text) in [
        ("cluster.nodes", format!("localSite,mode\n{}", String::from_iter(nodes))),
        (
            "controller.cfg",
            format!("localSite=198.51.100.1:8900:c1\ndfsReplicationFactor={factor}\n"),
        ),
        ("cluster.cfg", cluster_cfg.to_owned()),
        ("PluginZip.txt", "zip,libPluginZip.so,3.00.4\n".to_owned()),
    ] {
        std::fs::write(folder.path().join(file), text).unwrap();
    }

    let mut command = Command::new(env!("CARGO_BIN_EXE_grayfin-agent"));
    command.args(["doctor", "--files"]).arg(folder.path()).args(flags.split_whitespace());
    let output = command.env("LC_ALL", "C.UTF-8").output().unwrap();
    (output.status.code(), String::from_utf8(output.stdout).unwrap())
}

#[test]
fn doctor_judges_an_upgrade_against_the_files() {
    const PATCH: &str = "--from 3.00.4.3 --to V3.00.4.4";
    const RELEASE: &str = "--from 3.00.4.3 --to 3.00.5";
    let (small, large) = ("maxMemSize=16\n", "maxMemSize=16\nn2.OLAPCacheEngineSize=12\n");
    for (hosts, factor, settings, flags, code, words) in [
        (3, 2, large, RELEASE, 1, "n2 (cluster.cfg): OLAPCacheEngineSize=12, maxMemSize=16"),
        (3, 2, small, RELEASE, 3, "zip: 3.00.4"),
        (3, 2, "", RELEASE, 3, "only if `OLAPCacheEngineSize`"),
        (3, 2, large, PATCH, 0, "live settings, which may differ"),
        (3, 3, small, PATCH, 0, "Waiver: it needs `--override partition-capacity"),
        (3, 1, small, PATCH, 1, "Rolling upgrade: not possible"),
        (1, 2, small, PATCH, 1, "Rolling upgrade: not possible"),
        (3, 1, small, "", 0, "single replica"),
        (2, 2, small, "", 0, "lose their majority"),
        (3, 1, small, "--lang zh", 0, "只有一个副本"),
    ] {
        let (exit, screen) = inspect(hosts, factor, settings, flags);
        assert!(exit == Some(code) && screen.contains(words), "{exit:?}, {words}: {screen}");
    }
    assert!(!inspect(3, 2, small, RELEASE).1.contains("OLAPCacheEngineSize"));
}
