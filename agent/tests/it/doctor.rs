//! `grayfin-agent doctor` as a person runs it: without a configuration, and with nothing running.

use std::{fs, path::Path, process::Command};

use tempfile::TempDir;

#[test]
fn doctor_reads_a_folder_and_prints_tables_or_json() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(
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
    fs::remove_file(folder.path().join("controller.cfg")).unwrap();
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
        fs::write(folder.path().join(file), text).unwrap();
    }

    run_doctor(folder.path(), flags)
}

fn run_doctor(dir: &Path, flags: &str) -> (Option<i32>, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_grayfin-agent"));
    command.args(["doctor", "--files"]).arg(dir).args(flags.split_whitespace());
    let output = command.env("LC_ALL", "C.UTF-8").output().unwrap();
    (output.status.code(), String::from_utf8(output.stdout).unwrap())
}

#[test]
fn doctor_judges_an_upgrade_against_the_files() {
    const RELEASE: &str = "--from 3.00.4.3 --to 3.00.5";
    let (small, large) = ("maxMemSize=16\n", "maxMemSize=16\nn2.OLAPCacheEngineSize=12\n");
    for (hosts, factor, settings, flags, code, words) in [
        (3, 2, large, RELEASE, 1, "n2 (cluster.cfg): OLAPCacheEngineSize=12, maxMemSize=16"),
        (3, 2, small, RELEASE, 3, "zip: 3.00.4"),
        (3, 2, "", RELEASE, 3, "only if `OLAPCacheEngineSize`"),
        (3, 2, large, PATCH, 0, "live settings, which may differ"),
        (3, 3, small, PATCH, 0, "Consent: it needs `--override partition-capacity"),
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

const PATCH: &str = "--from 3.00.4.3 --to V3.00.4.4";

const CONTROLLER: &str = "localSite=198.51.100.1:8900:c1\ndfsReplicationFactor=2\n";
const EXAMPLE_CONTROLLER: &str = "localSite=localhost:8900:c8900\ndfsReplicationFactor=1\n";

/// A server directory with the package's examples, and the files of a healthy cluster in `config`.
fn server_dir(config: &str, data_nodes_per_host: u8) -> TempDir {
    let mut nodes = "localSite,mode\n".to_owned();
    for host in 1..=3 {
        nodes += &format!("198.51.100.{host}:8900:c{host},controller\n");
        nodes += &format!("198.51.100.{host}:8901:a{host},agent\n");
        for node in 0..data_nodes_per_host {
            nodes += &format!("198.51.100.{host}:891{node}:n{host}{node},datanode\n");
        }
    }

    let dir = tempfile::tempdir().unwrap();
    for (file, text) in [
        ("dolphindb.cfg", "mode=single\n"),
        ("plugins/zip/PluginZip.txt", "zip,libPluginZip.so,3.00.4\n"),
        ("clusterDemo/config/controller.cfg", EXAMPLE_CONTROLLER),
        ("clusterDemo/config/cluster.nodes", "localSite,mode\nlocalhost:8902:dnode1,datanode\n"),
        (&format!("{config}/controller.cfg"), CONTROLLER),
        (&format!("{config}/cluster.nodes"), &nodes),
        (&format!("{config}/cluster.cfg"), "maxMemSize=16\n"),
    ] {
        let path = dir.path().join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    dir
}

/// Makes a path unreadable, for root too.
fn replace_by_loop(path: &Path) {
    fs::rename(path, path.with_extension("away")).unwrap();
    std::os::unix::fs::symlink(path, path).unwrap();
}

#[test]
fn doctor_judges_the_sites_files_and_names_their_directory() {
    for config in ["clusterDemo/config", "config", "cluster1/config"] {
        let server = server_dir(config, 1);
        let config = server.path().join(config);
        for dir in [server.path(), &config] {
            let (exit, screen) = run_doctor(dir, PATCH);
            let judged = format!("`{}`", config.display());
            assert!(exit == Some(0) && screen.contains(&judged), "{screen}");
            assert!(screen.contains("zip  3.00.4"), "{screen}");
        }
    }
}

#[test]
fn doctor_says_unknown_where_it_could_not_read() {
    let damages: [fn(&Path); 6] = [
        replace_by_loop,
        |config| replace_by_loop(&config.join("cluster.nodes")),
        |config| replace_by_loop(&config.join("controller.cfg")),
        |config| replace_by_loop(&config.join("cluster.cfg")),
        |config| {
            let nodes = fs::read_to_string(config.join("cluster.nodes")).unwrap();
            fs::write(config.join("cluster.nodes"), nodes.replace(",controller", " ctl")).unwrap();
        },
        |config| {
            fs::write(config.join("controller.cfg"), "localSite=198.51.100.7:8900:c7\n").unwrap();
            fs::write(config.join("controller8.cfg"), "localSite=198.51.100.8:8900:c8\n").unwrap();
        },
    ];
    for config in ["clusterDemo/config", "config"] {
        for damage in damages {
            let server = server_dir(config, 1);
            damage(&server.path().join(config));
            let (exit, screen) = run_doctor(server.path(), PATCH);
            assert!(exit == Some(3) && screen.contains("Rolling upgrade: unknown"), "{screen}");
            assert!(
                !screen.contains("BLOCKS") && !screen.contains("has one DolphinDB"),
                "{screen}"
            );
        }
    }
}

#[test]
fn doctor_judges_a_controllers_file_of_another_name() {
    let server = server_dir("config", 1);
    let config = server.path().join("config");
    fs::write(config.join("controller.cfg"), EXAMPLE_CONTROLLER).unwrap();
    fs::write(config.join("controller1.cfg"), CONTROLLER.replace("Factor=2", "Factor=1")).unwrap();
    let (exit, screen) = run_doctor(server.path(), PATCH);
    assert!(exit == Some(1) && screen.contains("single replica"), "{screen}");
    assert!(!screen.contains("one controller"), "{screen}");
}

#[test]
fn doctor_warns_of_replicas_that_may_share_a_host() {
    for (data_nodes, level, warns) in [(2, 0, true), (2, 1, false), (1, 0, false)] {
        let server = server_dir("config", data_nodes);
        let settings = format!("{CONTROLLER}dfsReplicaReliabilityLevel={level}\n");
        fs::write(server.path().join("config/controller.cfg"), settings).unwrap();
        let (exit, screen) = run_doctor(server.path(), PATCH);
        assert_eq!((exit, screen.contains("may share a host")), (Some(0), warns), "{screen}");
    }
}

#[test]
fn a_closed_pipe_changes_no_verdict_and_prints_no_error() {
    let (healthy, unreadable) = (server_dir("config", 1), server_dir("config", 1));
    replace_by_loop(&unreadable.path().join("config/cluster.nodes"));
    let mut codes = Vec::new();
    for dir in [healthy.path(), unreadable.path()] {
        let closed_pipe = std::io::pipe().unwrap().1;
        let mut command = Command::new(env!("CARGO_BIN_EXE_grayfin-agent"));
        command.args(["doctor", "--files"]).arg(dir).args(PATCH.split(' '));
        let open = command.output().unwrap();
        let closed = command.stdout(closed_pipe).output().unwrap();
        assert_eq!((closed.status, closed.stderr), (open.status, open.stderr));
        codes.push(open.status.success());
    }
    assert_eq!(codes, [true, false]);
}
