//! Servers that do not answer as expected: each fact is found another way, or is unknown with the
//! raw answer.

use super::*;
use crate::probe::tests::memory::empty;

fn odd() -> Value {
    Value::table([("verdict", Vector::strings(["fine"]))]).unwrap()
}

fn missing(function: &str) -> FakeBehaviour {
    FakeBehaviour::Error(format!("Can't recognize function name {function}"))
}

async fn all_answer(cluster: &Cluster) -> ClusterFacts {
    let facts = cluster.prober.cluster_facts(false, None).await;
    assert_eq!(known(&facts.leader).as_str(), "c2");
    let nodes = known(&facts.nodes);
    let well = nodes.iter().filter(|node| node.up && node.answers == Observed::Known(true));
    assert_eq!((well.count(), nodes.len()), (5, 5), "{nodes:?}");
    facts
}

#[tokio::test]
async fn followers_that_take_no_login_are_asked_as_a_guest() {
    for words in ["<NotLeader>127.0.0.1:1:c2", "Only the leader can authenticate users."] {
        let cluster = Cluster::start(PASSWORD).await;
        for at in [0, 2] {
            *cluster.controllers[at].login_error.lock().unwrap() = Some(words.to_owned());
        }
        all_answer(&cluster).await;
        assert_eq!(cluster.prober.pool().credentials().problems(), []);
    }
}

#[tokio::test]
async fn the_leader_is_found_without_get_active_master() {
    let cluster = Cluster::start(PASSWORD).await;
    let leader = async || cluster.prober.find_leader().await.map(|spec| spec.alias.to_string());
    for fake in &cluster.controllers {
        fake.set_reply("getActiveMaster", Value::string("10.0.0.2:8900:c2"));
    }
    assert_eq!(leader().await.as_deref(), Ok("c2"));

    let Value::Table(perf) = cluster.perf(|_| String::new()) else { unreachable!() };
    let leads = ("isLeader".to_owned(), Vector::bools([false, true, false, false, false]));
    let perf = Value::table(perf.into_columns().into_iter().chain([leads])).unwrap();
    for fake in &cluster.controllers {
        fake.set_behaviour("getActiveMaster", missing("getActiveMaster"));
        fake.set_reply("getClusterPerf", perf.clone());
    }
    // Each says that it is initialised, and these versions must not all be asked for their table.
    assert!(leader().await.is_err());
    assert_eq!(cluster.controllers[0].call_count("getClusterPerf"), 0);
    let redirect = FakeBehaviour::Error("<NotLeader>10.0.0.2:8900:c2".to_owned());
    cluster.controllers[0].set_behaviour("isControllerInitialized", redirect);
    assert_eq!(leader().await.as_deref(), Ok("c2"));

    for fake in &cluster.controllers {
        fake.set_reply("version", Value::string("3.00.5 2026.02.11 LINUX x86_64"));
        fake.set_reply("isControllerInitialized", odd());
    }
    assert_eq!(leader().await.as_deref(), Ok("c2"));
}

#[tokio::test]
async fn odd_rows_of_the_leaders_table_hide_no_node() {
    let cluster = Cluster::start(PASSWORD).await;
    let Value::Table(perf) = cluster.perf(|_| String::new()) else { unreachable!() };
    let replaced = |(name, column): (String, Vector)| match name.as_str() {
        "mode" => (name, Vector::ints([2, 2, 2, 9, 0, 9])),
        "name" => (name, Vector::strings(["c1", "c2", "c3", "n1", "n2", "gateway"])),
        _ => (name, column),
    };
    let columns = perf.pick(&[0, 1, 2, 3, 4, 4]).into_columns().into_iter().map(replaced);
    cluster.leader().set_reply("getClusterPerf", Value::table(columns).unwrap());
    all_answer(&cluster).await;

    // Without a table each node's own answer counts.
    cluster.leader().set_reply("getClusterPerf", odd());
    all_answer(&cluster).await;
    cluster.data[0].set_down(true);
    let facts = cluster.prober.cluster_facts(false, None).await;
    assert_eq!(known(&facts.nodes).iter().filter(|node| node.up).count(), 4);
}

#[tokio::test]
async fn raft_groups_are_told_by_their_members_if_the_leader_does_not() {
    let cluster = Cluster::start(PASSWORD).await;
    cluster.leader().set_behaviour("loadClusterNodesConfigs", missing("loadClusterNodesConfigs"));
    cluster.data[0].set_reply("getConfig", Value::string("3:n1:n2"));
    let facts = cluster.prober.guard_facts().await;
    assert!(facts.raft_groups.why_unknown().unwrap().contains("`n2`"), "it may be in another one");
    cluster.data[1].set_reply("getConfig", Value::null());
    let facts = cluster.prober.guard_facts().await;
    let groups = known(&facts.raft_groups);
    assert!(groups.len() == 2 && groups.iter().all(|it| it.id == "3"), "{groups:?}");
    assert_eq!(&cluster.prober.live_settings().await.unwrap().groups, groups);
}

#[tokio::test]
async fn an_election_tick_that_is_no_number_is_the_default() {
    let cluster = Cluster::start(PASSWORD).await;
    cluster.leader().set_reply("getConfig", Value::string("auto"));
    assert_eq!(all_answer(&cluster).await.election_tick, Observed::Known(800));
}

#[tokio::test]
async fn recovery_tasks_are_not_counted_by_the_urgent_worker() {
    let cluster = Cluster::start(PASSWORD).await;
    assert_eq!(*known(&cluster.prober.cluster_facts(true, None).await.recovery_tasks), 1);
    assert_eq!(*cluster.leader().urgent_scripts.lock().unwrap(), [""; 0]);
}

#[tokio::test]
async fn the_version_is_found_among_other_words() {
    let cluster = Cluster::start(PASSWORD).await;
    let node = &cluster.data[0];
    for (answer, version) in [
        (Value::string("3.00.4 2025.09.09 LINUX_JIT x86_64"), "3.00.4_JIT"),
        (Value::string("DolphinDB (built 2026.10.10) v3.0.7.1, Linux ABI"), "3.00.7.1_ABI"),
        (Value::dictionary([("server", Value::string("3.00.7"))]), "3.00.7"),
    ] {
        node.set_reply("version", answer);
        assert_eq!(
            known(&cluster.prober.probe_node(&node.spec).await.version).to_string(),
            version
        );
    }
    for text in ["winter release", "API 1.30.22, server 3.00.7", "2026.10.10"] {
        node.set_reply("version", Value::string(text));
        let answer = cluster.prober.probe_node(&node.spec).await;
        assert_eq!(answer.version, Observed::Unknown(format!("`version()` answered `{text}`")));
        // It keeps its replicas all the same.
        all_answer(&cluster).await;
    }
}

#[tokio::test]
async fn readiness_has_fallbacks_but_a_no_stays_a_no() {
    let cluster = Cluster::start(PASSWORD).await;
    let node = &cluster.data[0];
    let ready = async || cluster.prober.probe_node(&node.spec).await.ready;
    node.set_reply("isDataNodeInitialized", odd());
    assert_eq!(ready().await, Observed::Known(true));
    node.set_reply("isNodeInitialized", Value::bool(false));
    assert_eq!(ready().await, Observed::Known(false));
    node.set_reply("isNodeInitialized", odd());
    let raw = "`isDataNodeInitialized()` answered `verdict=[fine]`";
    assert_eq!(ready().await, Observed::Unknown(raw.to_owned()));
    cluster.controllers[0].set_reply("isNodeInitialized", Value::bool(false));
    // The leader counts both as alive.
    all_answer(&cluster).await;

    let process = crate::process::identify(std::process::id()).unwrap();
    for has_marker in [false, true] {
        let mut answer = cluster.prober.probe_node(&node.spec).await;
        cluster.prober.0.fill_gaps(&mut answer, process.as_ref(), || has_marker);
        assert_eq!(answer.ready.known(), has_marker.then_some(&true));
    }
}

#[tokio::test]
async fn a_second_order_to_start_names_the_nodes_in_the_other_form() {
    let cluster = Cluster::start(PASSWORD).await;
    let (leader, node) = (cluster.leader(), &cluster.data[0].spec);
    leader.set_reply("startDataNode", Value::Nothing);
    for name in [node.alias.to_string(), format!("{}:{}", node.address, node.port)] {
        cluster.prober.start_data_nodes(std::slice::from_ref(&node.alias)).await.unwrap();
        assert_eq!(
            leader.arguments.lock().unwrap()["startDataNode"][0].to_texts().unwrap(),
            [name]
        );
    }
}

async fn held_names(cluster: &Cluster) -> Result<Vec<String>, String> {
    Ok(cluster.held(&cluster.data[0]).await?.into_iter().map(|object| object.name).collect())
}

#[tokio::test]
async fn objects_that_orca_restores_are_not_lost_but_a_group_zero_subscription_is() {
    let cluster = Cluster::start(PASSWORD).await;
    let node = &cluster.data[0];
    empty(node);
    let stat = |topics: &[&str]| {
        let groups = Vector::ints(topics.iter().map(|_| 0));
        let workers = [("topic", Vector::strings(topics.to_vec())), ("raftGroup", groups)];
        Value::dictionary([("subWorkers", Value::table(workers).unwrap())])
    };
    let engines = |names: &[&str]| {
        let engines = Value::table([("name", Vector::strings(names.to_vec()))]);
        Value::dictionary([("TimeSeriesEngine", engines.unwrap())])
    };
    node.set_reply("getStreamingStat", stat(&["n/t/own", "n/t/orca"]));
    node.set_reply("getStreamEngineStat", engines(&["bars", "graph"]));
    assert_eq!(held_names(&cluster).await.unwrap(), ["bars", "graph", "n/t/orca", "n/t/own"]);
    node.set_reply("filterStreamingStat", stat(&["n/t/own"]));
    node.set_reply("filterEngineStat", engines(&["bars"]));
    assert_eq!(held_names(&cluster).await.unwrap(), ["bars", "n/t/own"]);
}

#[tokio::test]
async fn the_memory_list_has_fallbacks_and_else_quotes_the_answer() {
    let cluster = Cluster::start(PASSWORD).await;
    let node = &cluster.data[0];
    empty(node);
    node.set_reply("getStreamTables", odd());
    node.set_behaviour("getStreamingStat", FakeBehaviour::Error("No stream service.".to_owned()));
    node.set_reply("getConfig", Value::null());
    *node.refused_word.lock().unwrap() = Some("isNull");
    let ends = Vector::integers(Type::Timestamp, [Some(5), None]);
    let jobs = Value::table([("jobId", Vector::strings(["done", "runs"])), ("endTime", ends)]);
    node.set_reply("getRecentJobs", jobs.unwrap());
    assert_eq!(held_names(&cluster).await.unwrap(), ["runs"]);

    node.set_reply("getConfig", Value::string("8"));
    let why = held_names(&cluster).await.unwrap_err();
    assert!(why.contains("`getStreamingStat()`") && why.contains("No stream service."), "{why}");
    node.set_reply("objs", Value::table([("blob", Vector::strings(["x".repeat(9_000)]))]).unwrap());
    let why = held_names(&cluster).await.unwrap_err();
    assert!(why.contains("`objs(true)` answered `blob=[xxx") && why.len() < 600, "{why}");
}
