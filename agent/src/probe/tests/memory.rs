//! What nodes of several versions say about what they hold in memory.

use super::*;

fn texts(texts: &[&str]) -> Vector {
    Vector::strings(texts.to_vec())
}

/// A node that holds nothing.
pub(crate) fn empty(node: &FakeNode) {
    node.set_reply(
        "objs",
        Value::table([
            ("name", texts(&[])),
            ("type", texts(&[])),
            ("form", texts(&[])),
            ("shared", Vector::bools([])),
            ("extra", texts(&[])),
        ])
        .unwrap(),
    );
    node.set_reply("getStreamTables", streams(&[]));
    let workers = Value::table([("topic", texts(&[]))]).unwrap();
    node.set_reply("getStreamingStat", Value::dictionary([("subWorkers", workers)]));
    node.set_reply("getStreamEngineStat", Value::dictionary::<String>([]));
    let jobs =
        Value::table([("jobId", texts(&[])), ("endTime", Vector::integers(Type::Timestamp, []))]);
    node.set_reply("getRecentJobs", jobs.unwrap());
    node.set_reply("getScheduledJobs", Value::table([("jobId", texts(&[]))]).unwrap());
}

/// Rows of `getStreamTables`: name, persisted, loaded.
fn streams(rows: &[(&str, bool, bool)]) -> Value {
    Value::table([
        ("name", Vector::strings(rows.iter().map(|row| row.0))),
        ("persisted", Vector::bools(rows.iter().map(|row| row.1))),
        ("loaded", Vector::bools(rows.iter().map(|row| row.2))),
    ])
    .unwrap()
}

async fn seen(cluster: &Cluster) -> Result<Vec<String>, String> {
    let objects = cluster.held(&cluster.data[0]).await?;
    Ok(objects.iter().map(|o| format!("{} {} {}", o.kind, o.name, o.survives_restart)).collect())
}

#[tokio::test]
async fn a_persisted_stream_table_that_is_not_loaded_is_not_there() {
    let cluster = Cluster::start(PASSWORD).await;
    let node = &cluster.data[0];
    empty(node);
    node.set_reply("getStreamTables", streams(&[("kept", true, true), ("away", true, false)]));
    // It does not say whether a Raft group keeps them: then nobody counts on it.
    assert_eq!(seen(&cluster).await.unwrap(), ["stream_table kept false"]);
    node.set_reply("objByName", Value::string("kept"));
    node.set_reply("getPersistenceMeta", Value::dictionary([("raftGroup", Value::int(-1))]));
    assert_eq!(seen(&cluster).await.unwrap(), ["stream_table kept false"]);
}

#[tokio::test]
async fn objects_that_dolphindb_persists_count_as_surviving_a_restart() {
    let cluster = Cluster::start(PASSWORD).await;
    let node = &cluster.data[0];
    empty(node);
    node.set_reply("getStreamTables", streams(&[("ha", true, true), ("plain", false, true)]));
    node.set_reply("objByName", Value::string("ha"));
    node.set_reply("getPersistenceMeta", Value::dictionary([("raftGroup", Value::int(2))]));
    node.set_reply("getScheduledJobs", Value::table([("jobId", texts(&["nightly"]))]).unwrap());
    assert_eq!(
        seen(&cluster).await.unwrap(),
        ["scheduled_job nightly true", "stream_table ha true", "stream_table plain false"]
    );
    assert_eq!(node.call_count("getPersistenceMeta"), 1, "only persisted ones are asked for");
}

#[tokio::test]
async fn a_node_that_publishes_nothing_says_nothing_about_streaming() {
    let cluster = Cluster::start(PASSWORD).await;
    let node = &cluster.data[0];
    empty(node);
    let off = "The feature of publish is not enabled. RefId: S00001";
    node.set_behaviour("getStreamingStat", FakeBehaviour::Error(off.to_owned()));
    assert_eq!(seen(&cluster).await.unwrap(), Vec::<String>::new());
    node.set_behaviour("getStreamingStat", FakeBehaviour::Error("Out of memory".to_owned()));
    assert!(seen(&cluster).await.unwrap_err().contains("`getStreamingStat` on `n1`"));
}

#[tokio::test]
async fn subscriptions_of_raft_groups_are_taken_over_and_others_are_not() {
    let cluster = Cluster::start(PASSWORD).await;
    let node = &cluster.data[0];
    empty(node);
    let topics = [
        "10.0.0.1:8902:n1/trades/plain",
        "prod_2/ha/plain",
        "10.0.0.1:8902:n1/trades/shared/n1",
        "prod_2/ha/shared/n1",
    ];
    let workers = Value::table([("topic", texts(&topics))]).unwrap();
    node.set_reply("getStreamingStat", Value::dictionary([("subWorkers", workers)]));
    assert_eq!(
        seen(&cluster).await.unwrap(),
        ["subscription 10.0.0.1:8902:n1/trades/plain false", "subscription prod_2/ha/plain false"]
    );
}

#[tokio::test]
async fn one_engine_that_refuses_does_not_keep_the_others_from_flushing() {
    let cluster = Cluster::start(PASSWORD).await;
    let node = &cluster.data[0];
    let needs = "Please set OLAPCacheEngineSize and dataSync=1 first.";
    node.set_behaviour("flushOLAPCache", FakeBehaviour::Error(needs.to_owned()));
    node.set_reply("flushTSDBCache", Value::Nothing);
    let refused = cluster.prober.flush_caches(&node.spec).await.unwrap();
    assert!(refused.len() == 1 && refused[0].contains("dataSync"), "{refused:?}");
    assert_eq!((node.call_count("flushTSDBCache"), node.call_count("flushPKEYCache")), (1, 0));
    node.set_reply("version", Value::string("3.00.2.4 2025.01.21 LINUX x86_64"));
    node.set_reply("flushPKEYCache", Value::Nothing);
    cluster.prober.flush_caches(&node.spec).await.unwrap();
    assert_eq!((node.call_count("flushTSDBCache"), node.call_count("flushPKEYCache")), (2, 1));
    assert_eq!(node.call_count("flushComputeNodeMemCache"), 0, "it is no compute node");
}

#[tokio::test]
async fn logs_of_mvcc_groups_are_written_out_where_there_are_some() {
    let cluster = Cluster::start(PASSWORD).await;
    let node = &cluster.data[0];
    node.set_reply("getHaMvccRaftGroups", Value::table([("id", Vector::ints([5, 7]))]).unwrap());
    node.set_reply("checkpointHaMvcc", Value::Nothing);
    cluster.prober.flush_caches(&node.spec).await.unwrap();
    assert_eq!(node.call_count("checkpointHaMvcc"), 0, "2.00.8 has no such groups");
    node.set_reply("version", Value::string("3.00.5 2026.02.11 LINUX x86_64"));
    cluster.prober.flush_caches(&node.spec).await.unwrap();
    assert_eq!(node.call_count("checkpointHaMvcc"), 2);
    // One that cannot be written out is told, and keeps nothing else from it.
    node.set_behaviour(
        "checkpointHaMvcc",
        FakeBehaviour::Error("this member does not lead".to_owned()),
    );
    assert_eq!(cluster.prober.flush_caches(&node.spec).await.unwrap().len(), 2);
}

#[tokio::test]
async fn subscriptions_of_a_node_that_publishes_nothing_are_told_by_those_that_do() {
    let cluster = Cluster::start(PASSWORD).await;
    let (own, publisher) = (&cluster.data[0], &cluster.data[1]);
    empty(own);
    let off = "The feature of publish is not enabled. RefId: S00001";
    own.set_behaviour("getStreamingStat", FakeBehaviour::Error(off.to_owned()));
    let subscriber = format!("{}:{}", own.spec.address, own.spec.port);
    let tables = Value::table([
        ("tableName", texts(&["trades"])),
        ("subscriber", texts(&[&subscriber])),
        ("actions", texts(&["agg"])),
    ]);
    let workers = Value::table([("topic", texts(&[]))]).unwrap();
    let both = [("subWorkers", workers), ("pubTables", tables.unwrap())];
    publisher.set_reply("getStreamingStat", Value::dictionary(both));
    let prober = &cluster.prober;
    let (local, startup) = (prober.0.probe_local().await, prober.read_startup_scripts().await);
    let topology = prober.topology(&local).await;
    let running =
        [(own.spec.clone(), crate::process::identify(std::process::id()).unwrap().unwrap())];
    let look = async |full| {
        let call = CallOptions::urgent(Duration::from_secs(5));
        let held = crate::probe::memory::list_objects(prober.pool(), &own.spec, &call, &startup);
        let held = vec![held.await];
        let found =
            complete(prober.merge_subscriptions(&topology, held, &running, &startup, full).await)?;
        Ok::<_, String>(found.iter().map(MemoryObject::loss_name).collect::<Vec<_>>())
    };
    let site = format!("{}:{}:n2", publisher.spec.address, publisher.spec.port);
    let expected = Ok(vec![format!("n1/subscription/{site}/trades/agg")]);
    assert_eq!(look(true).await, expected);
    // What a publisher does not tell is unknown. Between full looks nobody asks it.
    publisher.set_behaviour("getStreamingStat", FakeBehaviour::Error("Out of memory".to_owned()));
    assert_eq!(look(false).await, expected);
    assert!(look(true).await.unwrap_err().contains("on `n2`"));
}

#[tokio::test]
async fn what_nothing_persists_is_counted() {
    use grayfin_types::host::Unpersisted::{Messages, Nothing, Rows, UnknownRows};

    let cluster = Cluster::start(PASSWORD).await;
    let node = &cluster.data[0];
    empty(node);
    write_startup_script(&cluster, "subscribeTable(, `t, `resumes, -2)");
    let shared = Value::table([
        ("name", texts(&["orders", "prices", "kept", "ticks"])),
        ("form", texts(&["TABLE", "DICTIONARY", "TABLE", "TABLE"])),
        ("shared", Vector::bools([true; 4])),
        ("rows", Vector::integers(Type::Int, [Some(3), Some(0), Some(9), Some(500)])),
    ]);
    node.set_reply("objs", shared.unwrap());
    let tables = [("kept", true, true), ("ticks", false, true), ("uncounted", false, true)];
    node.set_reply("getStreamTables", streams(&tables));
    let workers = Value::table([
        ("topic", texts(&["a:1:n/t/busy", "a:1:n/t/idle", "a:1:n/t/resumes"])),
        ("processedMsgCount", Vector::integers(Type::Long, [Some(5), None, Some(5)])),
        ("failedMsgCount", Vector::integers(Type::Long, [Some(0); 3])),
        ("persistOffset", Vector::bools([false, false, true])),
    ]);
    node.set_reply("getStreamingStat", Value::dictionary([("subWorkers", workers.unwrap())]));

    let objects = cluster.held(node).await.unwrap();
    let mut contents = Vec::from_iter(objects.iter().map(|it| (it.name.as_str(), it.unpersisted)));
    contents.sort();
    assert_eq!(
        contents,
        [
            ("a:1:n/t/busy", Some(Messages)),
            ("a:1:n/t/idle", Some(Nothing)),
            ("a:1:n/t/resumes", None),
            ("kept", None),
            ("orders", Some(Rows(3))),
            ("prices", Some(Nothing)),
            ("ticks", Some(Rows(500))),
            ("uncounted", Some(UnknownRows)),
        ]
    );
}

#[tokio::test]
async fn a_controller_lists_its_batch_jobs_and_tables_unless_it_sends_the_caller_to_its_leader() {
    let cluster = Cluster::start(PASSWORD).await;
    let controller = &cluster.controllers[0];
    let jobs =
        [("jobId", texts(&["import"])), ("endTime", Vector::integers(Type::Timestamp, [None]))];
    controller.set_reply("getRecentJobs", Value::table(jobs).unwrap());
    let shared = Vector::integers(Type::Bool, [Some(1)]);
    let tables = [("name", texts(&["limits"])), ("form", texts(&["TABLE"])), ("shared", shared)];
    controller.set_reply("objs", Value::table(tables).unwrap());
    let inventory = cluster.inventory(controller).await;
    let listed = inventory.objects.iter().map(|it| (it.name.as_str(), it.has_unpersisted_rows()));
    assert_eq!(BTreeSet::from_iter(listed), [("import", false), ("limits", true)].into());
    assert!(inventory.gaps.is_empty() && inventory.unchecked_controllers.is_empty());

    controller
        .set_behaviour("getRecentJobs", FakeBehaviour::Error("<NotLeader>db2:8990:ctl2".into()));
    let inventory = cluster.inventory(controller).await;
    assert_eq!((inventory.gaps.len(), inventory.unchecked_controllers.len()), (0, 1));
}

fn write_startup_script(cluster: &Cluster, script: &str) {
    fs::write(cluster.dir.path().join("server/startup.dos"), script).unwrap();
}

fn subscriptions(persists_offset: bool) -> Value {
    let workers = Value::table([
        ("topic", texts(&["a:1:n/trades/save"])),
        ("processedMsgCount", Vector::integers(Type::Long, [Some(5)])),
        ("failedMsgCount", Vector::integers(Type::Long, [Some(0)])),
        ("persistOffset", Vector::bools([persists_offset])),
    ]);
    Value::dictionary([("subWorkers", workers.unwrap())])
}

/// Rows of `getStreamEngineStat`: name, `numRows`, `snapshotDir`.
fn engines(rows: &[(&str, i64, &str)]) -> Value {
    Value::table([
        ("name", Vector::strings(rows.iter().map(|row| row.0))),
        ("numRows", Vector::integers(Type::Long, rows.iter().map(|row| Some(row.1)))),
        ("snapshotDir", Vector::strings(rows.iter().map(|row| row.2))),
    ])
    .unwrap()
}

#[tokio::test]
async fn what_was_persisted_is_back_only_if_it_is_persisted_again() {
    let cluster = Cluster::start(PASSWORD).await;
    let node = &cluster.data[0];
    empty(node);
    let list = async |is_persisted| {
        node.set_reply("getStreamTables", streams(&[("orders", is_persisted, true)]));
        node.set_reply("getStreamingStat", subscriptions(is_persisted));
        let bars = engines(&[("bars", 0, if is_persisted { "/snapshots" } else { "" })]);
        node.set_reply("getStreamEngineStat", Value::dictionary([("TimeSeriesEngine", bars)]));
        cluster.held(node).await.unwrap()
    };
    let (persisted, unpersisted) = (list(true).await, list(false).await);
    assert_eq!(MemoryObject::missing(&persisted, &unpersisted).len(), 3);
    assert_eq!(MemoryObject::missing(&persisted, &persisted).len(), 0);
    assert_eq!(MemoryObject::missing(&unpersisted, &persisted).len(), 0);
}

#[tokio::test]
async fn a_stored_offset_saves_no_message_unless_a_script_resumes_there() {
    let cluster = Cluster::start(PASSWORD).await;
    let node = &cluster.data[0];
    empty(node);
    node.set_reply("getStreamingStat", subscriptions(true));
    for (offset, skips_messages) in [("", true), ("offset=-1,", true), ("offset=-2,", false)] {
        let script = format!("subscribeTable(, `trades, `save, {offset} persistOffset=true)");
        write_startup_script(&cluster, &script);
        let objects = cluster.held(node).await.unwrap();
        assert_eq!(objects[0].has_unpersisted_rows(), skips_messages, "{script}");
    }
}

#[tokio::test]
async fn an_engine_without_a_snapshot_loses_its_state_unless_it_only_passes_rows_on() {
    let cluster = Cluster::start(PASSWORD).await;
    let node = &cluster.data[0];
    empty(node);
    let only_name = |name| Value::table([("name", texts(&[name]))]).unwrap();
    let stat = Value::dictionary([
        ("TimeSeriesEngine", engines(&[("bars", 7, ""), ("idle", 0, ""), ("saved", 7, "/snap")])),
        ("AsofJoinEngine", only_name("join")),
        ("StreamFilter", only_name("filter")),
        ("StreamDispatchEngine", only_name("dispatch")),
    ]);
    node.set_reply("getStreamEngineStat", stat);

    let objects = cluster.held(node).await.unwrap();
    let names = |matches: fn(&&MemoryObject) -> bool| {
        Vec::from_iter(objects.iter().filter(matches).map(|it| it.name.as_str()))
    };
    assert_eq!(names(|it| it.unpersisted.is_some()), ["bars", "idle", "join"]);
    assert_eq!(names(|it| it.has_unpersisted_rows()), ["bars", "join"]);
}
