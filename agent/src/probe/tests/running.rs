//! What a host asks its nodes while they run, and whom it asks instead.

use grayfin_types::step::Step;

use super::*;
use crate::probe::host::Refresh;
use crate::{
    probe::{node::NodeSettings, node_control::NodeControl as _},
    testing::{FakeEnvironment, step_input},
};

/// This very process, as if it were a node's.
fn process(spec: &NodeSpec) -> NodeProcess {
    NodeProcess {
        identity: crate::process::identify(std::process::id()).unwrap().unwrap(),
        role: Some(spec.role),
        alias: Some(spec.alias.clone()),
        site: None,
        home: Some(PathBuf::from("/data")),
        log: None,
        config: None,
        nodes_file: None,
        cluster_config: None,
    }
}

/// A host with this node alone.
async fn host_of(cluster: &Cluster, spec: &NodeSpec) -> (LocalFacts, Topology) {
    let mut local = cluster.prober.0.probe_local().await;
    local.processes.all = Ok(vec![process(spec)]);
    let (all, digest) = (cluster.prober.nodes().await, Observed::Known(String::new()));
    (
        local,
        Topology {
            nodes: all,
            local_nodes: vec![spec.clone()],
            digest,
            unclaimed_processes: vec![],
            list_error: None,
        },
    )
}

/// Before 2.00.9 only controllers know it.
#[tokio::test]
async fn a_host_without_a_controller_learns_elsewhere_what_its_account_may_do() {
    let cluster = Cluster::start(PASSWORD).await;
    let node = &cluster.data[0];
    let text = "Only master or single mode supports function getUserAccess";
    node.set_behaviour("getUserAccess", FakeBehaviour::Error(text.to_owned()));
    for controller in &cluster.controllers {
        let access = [("userId", Vector::strings(["operate"])), ("isAdmin", Vector::bools([true]))];
        controller.set_reply("getUserAccess", Value::table(access).unwrap());
    }
    let (local, topology) = host_of(&cluster, &node.spec).await;
    assert_eq!(cluster.prober.probe_rights(&local, &topology, Refresh::All).await, []);
    assert_eq!(node.call_count("getUserAccess"), 0);
}

/// It knows no accounts, and with `enableClientAuth` a guest may not ask for a home directory.
#[tokio::test]
async fn a_dolphindb_agent_is_asked_only_what_guests_may_ask() {
    let cluster = Cluster::start(PASSWORD).await;
    let agent = FakeNode::start("a1", NodeRole::DdbAgent, &Arc::new(FakeStore::default())).await;
    agent.set_reply("getConfig", Value::dictionary([("workerNum", Value::string("4"))]));
    agent.set_behaviour(
        "getHomeDir",
        FakeBehaviour::Error("Login is required for this function.".to_owned()),
    );
    let pool = cluster.prober.pool();
    pool.credentials().refresh();
    let (process, call) = (process(&agent.spec), CallOptions::urgent(Duration::from_secs(5)));
    let asked = NodeSettings::query(pool, &agent.spec, Some(&process), &call).await.unwrap();
    assert_eq!(asked.get("workerNum").as_deref(), Some("4"));
    assert_eq!((agent.call_count("getHomeDir"), agent.logins.load(Ordering::SeqCst)), (0, 0));
    assert_eq!(pool.credentials().problems(), []);
}

/// A look that took longer than facts count would never tell which nodes hang.
#[tokio::test]
async fn nodes_that_hang_cost_a_look_their_deadline_once() {
    within_some_limit(async |limit| {
        let cluster = Cluster::within(PASSWORD, limit).await;
        let nodes: Vec<&Arc<FakeNode>> = cluster.controllers.iter().chain(&cluster.data).collect();
        nodes.iter().for_each(|node| node.set_behaviour("getConfig", FakeBehaviour::Hang));
        let own: Vec<NodeSpec> = nodes.iter().map(|node| node.spec.clone()).collect();
        let (mut local, topology) = host_of(&cluster, &own[0]).await;
        local.processes.all = Ok(own.iter().map(process).collect());
        let topology = Topology { local_nodes: own, ..topology };
        let began = Instant::now();
        let settings = cluster.prober.probe_settings(&local, &topology).await;
        let took = began.elapsed();
        assert_eq!(settings.len(), 5);
        assert!(settings.iter().all(|settings| !settings.running));
        if took < 4 * limit { Ok(()) } else { Err(format!("{took:?} of {limit:?}")) }
    })
    .await;
}

/// A backup without the nodes' state would be proven, and lead nowhere.
#[tokio::test]
async fn without_a_list_of_nodes_nothing_is_selected_for_a_backup() {
    let cluster = Cluster::start(PASSWORD).await;
    let nodes = ProbedNodes::new(cluster.prober.clone());
    let ctx = Arc::new(FakeEnvironment::default()).context(step_input(), Step::Quiesce);
    assert_eq!(nodes.node_sources(&ctx).await.unwrap().len(), 5);
    fs::remove_dir_all(cluster.dir.path().join("server/clusterDemo/config")).unwrap();
    assert_eq!(nodes.node_sources(&ctx).await.unwrap_err().code, Code::FactUnknown);
}

/// The next start reads the file; a node's memory may hold another licence.
#[tokio::test]
async fn a_licence_is_judged_by_its_file_unless_a_server_gives_it() {
    let cluster = Cluster::start(PASSWORD).await;
    let node = &cluster.data[0];
    let until = |day| Value::dictionary([("expiration", Value::date(day))]);
    node.set_reply("license", until(60_000));
    node.set_reply("license/1", until(40_000));
    node.set_reply("getConfig", Value::dictionary([("useLicenseServer", Value::string("true"))]));
    let (local, topology) = host_of(&cluster, &node.spec).await;
    let look = async || {
        let licence = cluster.prober.probe_licence(&local, &topology, Refresh::All).await;
        let codes: Vec<Code> = licence.problems.iter().map(|problem| problem.code).collect();
        (known(&known(&licence.facts).expires).clone(), codes)
    };
    assert_eq!(look().await, ("2134.04.11".to_owned(), vec![Code::MayNotRestart]), "no file");
    let file = cluster.dir.path().join("server/dolphindb.lic");
    fs::write(&file, "").unwrap();
    assert_eq!(look().await, ("2079.07.08".to_owned(), vec![]));
    fs::remove_file(&file).unwrap();
    assert!(cluster.prober.probe_settings(&local, &topology).await[0].running);
    let expires = "2134.04.11".to_owned();
    let server = file.with_file_name("licenseServer.lic");
    assert_eq!(look().await, (expires.clone(), vec![Code::MayNotRestart]), "where is the server?");
    fs::write(server, "").unwrap();
    assert_eq!(look().await, (expires, vec![]), "it needs no file of its own");
}

/// Versions before 3.00.2 name their licence server in the configuration.
#[tokio::test]
async fn a_licence_server_that_is_down_is_noticed_before_a_node_stops() {
    let cluster = Cluster::start(PASSWORD).await;
    let node = &cluster.data[0];
    let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let site = format!("{}:licences", server.local_addr().unwrap());
    node.set_reply("license", Value::dictionary([("expiration", Value::date(60_000))]));
    node.set_reply(
        "getConfig",
        Value::dictionary([
            ("useLicenseServer", Value::string("1")),
            ("licenseServerSite", Value::string(&site)),
        ]),
    );
    let (local, topology) = host_of(&cluster, &node.spec).await;
    assert!(cluster.prober.probe_settings(&local, &topology).await[0].running);
    assert_eq!(cluster.prober.probe_licence(&local, &topology, Refresh::All).await.problems, []);
    drop(server);
    let problems = cluster.prober.probe_licence(&local, &topology, Refresh::All).await.problems;
    assert!(problems[0].detail.contains("the licence server does not answer"), "{problems:?}");
}
