//! What is seen of a host itself.

use super::*;
use crate::{
    host::state_dirs::NodeSource,
    probe::{init_script::StartupScripts, node::NodeSettings},
};

#[tokio::test]
async fn a_host_without_processes_is_told_so_and_what_it_has() {
    let cluster = Cluster::start(PASSWORD).await;
    let server = cluster.dir.path().join("server");
    for folder in
        ["clusterDemo/data/c1/raft", "clusterDemo/data/n1/storage/CHUNK_METADATA", "plugins/zip"]
    {
        fs::create_dir_all(server.join(folder)).unwrap();
    }
    fs::write(server.join("clusterDemo/data/c1/raft/raftWAL"), [0; 100]).unwrap();
    fs::write(server.join("plugins/zip/PluginZip.txt"), "zip,libZip.so,2.00.8.10\n").unwrap();
    let facts = cluster.host(ProbeDepth::Full { package: None }).await;
    // All fake nodes have the same address as this host's controller: all are own.
    assert_eq!(facts.nodes.len(), 5);
    assert!(facts.nodes.iter().all(|node| node.process == ProcessState::Absent));
    assert!(facts.nodes.iter().all(|node| node.ready == Observed::Known(false)));
    assert!(facts.nodes.iter().all(|node| node.version.known().is_none()));
    assert_eq!(facts.configured.len(), 5);
    assert_eq!(known(&facts.nodes_digest).len(), 64);
    assert_eq!(known(&facts.memory), &[]);
    assert_eq!(known(&facts.plugins), &[("zip".to_owned(), "2.00.8.10".to_owned())]);
    assert!(facts.licence.why_unknown().unwrap().contains("no node of this host runs"));
    let purposes: Vec<&str> = facts.volumes.iter().map(|v| v.purpose.as_str()).collect();
    assert_eq!(purposes, ["backup", "package", "installation", "ledger", "data"]);
    let part = |end: &str| facts.backup.iter().find(|p| p.path.ends_with(end)).unwrap();
    assert_eq!(part("c1/raft").bytes, Observed::Known(Some(100)));
    assert!(part("c1/raft").what.contains("from the configuration files"));
    assert_eq!(part("n1/storage/CHUNK_METADATA").bytes, Observed::Known(Some(0)));
    assert_eq!(part("n2/storage/CHUNK_METADATA").bytes, Observed::Known(None));
    assert_eq!(part("clusterDemo/config").class, grayfin_types::host::BackupClass::Must);
    // Nor can that be: several controllers of one cluster on one host.
    let codes: Vec<Code> = facts.problems.iter().map(|problem| problem.code).collect();
    assert_eq!(codes, [Code::SharedHost], "{:?}", facts.problems);
    // Nobody's password was needed for that.
    assert_eq!(cluster.controllers[0].logins.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn a_host_without_cluster_nodes_takes_the_live_list() {
    let cluster = Cluster::start(PASSWORD).await;
    let config = cluster.dir.path().join("server/clusterDemo/config");
    fs::remove_file(config.join("cluster.nodes")).unwrap();
    let own = &cluster.data[0].spec;
    let sites: Vec<String> = cluster
        .controllers
        .iter()
        .map(|c| format!("{}:{}:{}:controller:voter", c.spec.address, c.spec.port, c.spec.alias))
        .collect();
    let agent = format!(
        "mode=agent\nlocalSite={}:1:a1\nsites={}:1:a1:agent,{}\n",
        own.address,
        own.address,
        sites.join(",")
    );
    fs::write(config.join("agent.cfg"), agent).unwrap();
    fs::remove_file(config.join("controller.cfg")).unwrap();
    // The first controller does not answer the question; the second does.
    let facts = cluster.host(ProbeDepth::Cheap).await;
    assert_eq!(facts.configured.len(), 5, "{:?}", facts.problems);
    assert!(facts.nodes_digest.known().is_some());
    fs::write(config.join("cluster.nodes"), "localSite,mode\nnonsense\n").unwrap();
    let facts = cluster.host(ProbeDepth::Cheap).await;
    let problem = facts.problems.iter().find(|p| p.code == Code::ConfigUnreadable).unwrap();
    assert!(problem.subject.ends_with("cluster.nodes:2"), "{problem:?}");
    assert!(facts.nodes_digest.known().is_none());
}

/// Each would take another thread, until there are none for anything else.
#[tokio::test]
async fn no_quick_look_is_begun_beside_one_that_hangs_on_a_silent_volume() {
    let cluster = Cluster::start(PASSWORD).await;
    let hangs = Arc::clone(&cluster.prober.0.host_cache.reads).lock_owned().await;
    let look = cluster.host(ProbeDepth::Cheap);
    assert!(tokio::time::timeout(Duration::from_millis(500), look).await.is_err());
    drop(hangs);
    assert_eq!(cluster.host(ProbeDepth::Cheap).await.nodes.len(), 5);
}

#[tokio::test]
async fn a_copy_that_hides_the_new_init_script_is_told() {
    let cluster = Cluster::start(PASSWORD).await;
    let server = cluster.dir.path().join("server");
    let copy = server.join("clusterDemo/dolphindb.dos");
    fs::write(server.join("dolphindb.dos"), "// 2.00.8.10\n").unwrap();
    std::os::unix::fs::symlink("../dolphindb.dos", &copy).unwrap();
    let told = async || {
        let facts = cluster.host(ProbeDepth::Cheap).await;
        let mut problems = facts.problems.into_iter();
        problems.find(|p| p.code == Code::InitScriptHidden).map(|problem| problem.subject)
    };
    assert_eq!(told().await, None, "a link leads to the new one");
    fs::remove_file(&copy).unwrap();
    fs::write(&copy, "// 2.00.8.10\n").unwrap();
    let copy = fs::canonicalize(copy).unwrap();
    assert_eq!(told().await, Some(copy.display().to_string()));
}

#[tokio::test]
async fn a_file_that_init_names_is_told_and_counts_as_a_startup_script() {
    let cluster = Cluster::start(PASSWORD).await;
    let installation = cluster.prober.installation();
    let server = cluster.dir.path().join("server");
    for (name, text) in
        [("dolphindb.dos", "loadPlugin(\"zip\")\n"), ("site.dos", "loadPlugin(\"mysql\")\n")]
    {
        fs::write(server.join(name), text).unwrap();
    }
    let look = |init: &str| {
        let config = [("init".to_owned(), init.to_owned())].into();
        let (spec, home) = (cluster.data[0].spec.clone(), server.join("clusterDemo/data/n1"));
        let source = NodeSource { spec, home, config };
        let nodes = [NodeSettings { source, running: true }];
        let told = init_script::shadowing_scripts(installation, &nodes);
        let startup = StartupScripts::read(installation, &nodes);
        let provides = ["zip", "mysql"].map(|it| startup.recreates("plugin", it));
        (told.into_iter().map(|it| it.detail).collect::<String>(), provides)
    };
    // An upgrade replaces that one.
    assert_eq!(look("dolphindb.dos"), (String::new(), [false, false]));
    let (told, provides) = look("site.dos");
    assert!(told.contains("`init` of `n1`") && provides == [false, true], "{told} {provides:?}");
}

#[tokio::test]
async fn a_relative_startup_script_is_the_first_one_found() {
    let cluster = Cluster::start(PASSWORD).await;
    let server = cluster.dir.path().join("server");
    let home = server.join("clusterDemo/data/n1");
    fs::create_dir_all(&home).unwrap();
    let config = [("startup".to_owned(), "boot.dos".to_owned())].into();
    let source = NodeSource { spec: cluster.data[0].spec.clone(), home: home.clone(), config };
    let settings = [NodeSettings { source, running: true }];
    let provides = |name: &str| {
        let startup = StartupScripts::read(cluster.prober.installation(), &settings);
        startup.recreates("shared_table", name)
    };
    fs::write(server.join("boot.dos"), "share(t, `beside)\n").unwrap();
    assert!(provides("beside"), "the executable's directory is searched too");
    fs::write(home.join("boot.dos"), "share(t, `own)\n").unwrap();
    assert!(provides("own") && !provides("beside"), "only one of them is run");
}
