//! Server directories as sites have them.

use super::*;

/// Writes a directory and reads it.
fn read_files(files: &[(&str, &[u8])]) -> DirInspection {
    let dir = tempfile::tempdir().unwrap();
    for (name, bytes) in files {
        let path = dir.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, bytes).unwrap();
    }
    let found = read(dir.path()).unwrap();
    let mut printed = Vec::new();
    found.print(&mut printed, Notes::Full).unwrap();
    let printed = String::from_utf8(printed).unwrap();
    let told = found.nodes.iter().all(|node| printed.contains(&node.alias));
    assert!(told && printed.lines().all(|line| line == line.trim_end()), "{printed}");
    found
}

/// `alias role address:port`, with a star for own ones.
fn shown(found: &DirInspection) -> Vec<String> {
    let star = |node: &ConfiguredNode| if node.is_local { "*" } else { "" };
    let line =
        |n: &ConfiguredNode| format!("{}{} {} {}:{}", star(n), n.alias, n.role, n.address, n.port);
    found.nodes.iter().map(line).collect()
}

#[test]
fn comments_headers_and_blank_lines_are_no_part_of_what_a_file_says() {
    let found = read_files(&[
        (
            "cluster.nodes",
            b"// trade, room 2\nLocalSite,mode\n198.51.100.1:8900:c1,controller // first\n\n\
              198.51.100.1:8901:a1,agent\n# new\n198.51.100.2:8901:a2,agent\n198.51.100.2:8903:n2,datanode\n",
        ),
        (
            "controller.cfg",
            b"localSite=198.51.100.1:8900:c1 // here\r\ndfsMetaDir=/ssd/meta  // fast\r\n\
              dfsReplicationFactor=3\t//copies\r\ncoldVolumes=file://hdd/<ALIAS>\r\n",
        ),
    ]);
    assert_eq!(
        shown(&found),
        [
            "*c1 controller 198.51.100.1:8900",
            "*a1 DolphinDB agent 198.51.100.1:8901",
            "a2 DolphinDB agent 198.51.100.2:8901",
            "n2 data node 198.51.100.2:8903",
        ]
    );
    let settings = &found.settings["controller.cfg"];
    assert_eq!(settings["localSite"], "198.51.100.1:8900:c1");
    assert_eq!(settings["dfsMetaDir"], "/ssd/meta");
    assert_eq!(settings["dfsReplicationFactor"], "3");
    assert_eq!(settings["coldVolumes"], "file://hdd/<ALIAS>");
    assert!(found.problems.is_empty() && found.plugins.is_empty(), "{found:?}");
}

#[test]
fn a_host_without_a_controller_owns_its_agent_and_data_node() {
    let found = read_files(&[
        (
            "clusterDemo/config/cluster.nodes",
            b"localSite,mode\n198.51.100.1:8900:c1,controller\n198.51.100.4:8901:a4,agent\n198.51.100.4:8903:n4,datanode\n",
        ),
        (
            "clusterDemo/config/agent.cfg",
            b"localSite=198.51.100.4:8901:a4\ncontrollerSite=198.51.100.1:8900:c1\n",
        ),
        (
            "clusterDemo/config/controller.cfg",
            b"mode=controller\nlocalSite=localhost:8900:controller8900\n",
        ),
        ("dolphindb.cfg", b"localSite=localhost:8848:local8848\n"),
    ]);
    let own: Vec<&str> = found.nodes.iter().filter(|n| n.is_local).map(|n| &*n.alias).collect();
    assert_eq!((found.nodes.len(), own), (3, vec!["a4", "n4"]));
    assert_eq!(found.unused, ["controller.cfg"]);
    assert!(found.problems.is_empty(), "{:?}", found.problems);
}

#[test]
fn a_host_with_a_dolphindb_agent_alone_knows_itself_and_the_controllers() {
    let agent: &[u8] = b"localSite=198.51.100.4:8901:a4\ncontrollerSite=198.51.100.1:8900:c1\n";
    let found = read_files(&[("agent.cfg", agent)]);
    let expected = ["c1 controller 198.51.100.1:8900", "*a4 DolphinDB agent 198.51.100.4:8901"];
    assert_eq!(shown(&found), expected);
}

#[test]
fn plugins_are_listed_with_the_versions_that_they_name() {
    let found = read_files(&[
        (
            "plugins/odbc/PluginODBC.txt",
            b"odbc,libPluginODBC.so\nodbcConnect,connect,system,1,2,0\n",
        ),
        ("plugins/own/rates.txt", b"\xef\xbb\xbfrates,librates.so,2.00.10\r\n"),
        ("PluginZip.txt", b"zip,libPluginZip.so,2.00.10\n"),
    ]);
    let json = serde_json::to_string(&found.plugins).unwrap();
    let expected = r#"[{"name":"odbc","version":null},{"name":"own","version":"2.00.10"},{"name":"zip","version":"2.00.10"}]"#;
    assert_eq!(json, expected);
}

#[test]
fn unparsable_lines_are_reported_without_showing_secrets() {
    let found = read_files(&[
        ("cluster.cfg", b"s3SecretAccessKey=abc\nworkerNum 4\nmaxMemSize=8\n"),
        ("cluster.nodes", b"localSite,mode\n198.51.100.1:8900:c1,controller\nsomething\n"),
    ]);
    let places: Vec<(bool, Option<usize>)> =
        found.problems.iter().map(|p| (p.file.ends_with("cluster.nodes"), p.line)).collect();
    assert_eq!(places, [(true, Some(3)), (false, Some(2))]);
    assert_eq!((found.nodes.len(), &*found.settings["cluster.cfg"]["maxMemSize"]), (1, "8"));
    assert!(!format!("{found:?}").contains("abc"));
}

#[test]
fn controllers_of_one_cluster_on_one_host_are_not_supported() {
    let nodes: &[u8] =
        b"localSite,mode\n198.51.100.1:8900:c1,controller\n198.51.100.1:8910:c2,controller\n";
    let found = read_files(&[
        ("cluster.nodes", nodes),
        ("controller.cfg", b"localSite=198.51.100.1:8900:c1\n"),
    ]);
    assert!(found.problems[0].text.contains("does not support"), "{:?}", found.problems);
}

#[test]
fn a_folder_that_says_nothing_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("readme.txt");
    std::fs::write(&file, "nothing of interest").unwrap();
    let missing = dir.path().join("missing");
    for (path, words) in
        [(dir.path(), "holds no configuration"), (&file, "is a file"), (&missing, "does not exist")]
    {
        let error = read(path).unwrap_err().to_string();
        assert!(error.contains(words) && error.contains(&*path.to_string_lossy()), "{error}");
    }
}

#[test]
fn files_that_can_be_read_may_still_describe_no_cluster_for_grayfin() {
    let remarks = |files: &[(&str, &[u8])]| read_files(files).remarks;
    let nodes: &[u8] =
        b"localSite,mode\n198.51.100.1:8901:a1,agent\n198.51.100.1:8902:n1,datanode\n";
    let agent: &[u8] =
        b"localSite=198.51.100.1:8901:a1,agent\ncontrollerSite=198.51.100.9:8900:master\n";
    let cluster: &[u8] = b"n1.volumes=/mnt/data1:/hdd/data2\nn1.publicName=127.0.0.1\n";
    let found =
        read_files(&[("cluster.nodes", nodes), ("agent.cfg", agent), ("cluster.cfg", cluster)]);
    assert!(found.problems.is_empty(), "{:?}", found.problems);
    assert_eq!(found.nodes.iter().filter(|node| node.is_local).count(), 2, "{:?}", found.nodes);
    let [volumes, one] = &found.remarks[..] else { panic!("{:?}", found.remarks) };
    assert!(
        volumes.contains("`/mnt/data1:/hdd/data2`") && one.contains("one DolphinDB controller")
    );

    for alone in [("cluster.nodes", nodes), ("agent.cfg", agent)] {
        assert!(remarks(&[alone])[0].contains("one DolphinDB controller"));
    }
    let oldest = read_files(&[("agent.cfg", b"site,mode,memory\nlocalhost:8501:a,agent,15\n")]);
    assert!(matches!(&oldest.problems[..], [one] if one.text.contains("older than any")));

    let single = remarks(&[("dolphindb.cfg", b"mode=single\nlocalSite=0.0.0.0:8848:local8848\n")]);
    assert!(single.len() == 1 && single[0].contains("single node"), "{single:?}");
    let pods: &[u8] = b"localSite,mode\nc0:8900:c0,controller\nc1:8900:c1,controller\n\
        c2:8900:c2,controller\nn0:8901:n0,datanode\n";
    let pods = remarks(&[("cluster.nodes", pods)]);
    let [agents, replicas] = &pods[..] else { panic!("{pods:?}") };
    assert!(agents.contains("no DolphinDB agents") && replicas.contains("has all data nodes"));
}

#[test]
fn a_known_key_in_another_letter_case_gets_a_remark_with_its_line() {
    let cfg = b"streamingHAMode=raft\nmyOwnKEY=1\nstreamingHaMode=raft\nN1.streamingHalogdir=/a\n";
    let found = read_files(&[("cluster.cfg", cfg)]);

    assert!(found.problems.is_empty(), "{:?}", found.problems);
    let [mode, dir] = &found.remarks[..] else { panic!("{:?}", found.remarks) };
    assert!(mode.contains("cluster.cfg:3: Grayfin reads `streamingHaMode` as `streamingHAMode`"));
    assert!(dir.contains("cluster.cfg:4: ") && dir.contains("`streamingHALogDir`"), "{dir}");
}

#[test]
fn volumes_that_are_joined_by_another_mark_get_a_remark() {
    for (volumes, remarks) in [("/a,/b", 0), ("/a:/b", 1), ("/a，/b", 1), ("/a;/b,/c", 1)] {
        let cfg = Properties::parse("cluster.cfg", &format!("volumes={volumes}")).unwrap();
        assert_eq!(volume_separator_remarks(&cfg).len(), remarks, "{volumes}");
    }
}
