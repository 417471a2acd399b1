//! Whatever Grayfin asks DolphinDB, the stand-in knows, and answers in the form that the catalogue
//! names. Asked through the product's own client.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use grayfin_agent::ddb::{
    CallOptions, Connection, Endpoint, Error, Login, Value, Vector,
    catalogue::{self, CallTarget, ChunkGroups, Function, Privilege, Script},
};
use grayfin_types::DdbVersion;

use crate::cluster::{Cluster, Options, PATIENCE, until};

const DATABASE: &str = "dfs://catalogue";
const TABLE: &str = "rows";

async fn connect(cluster: &Cluster, alias: &str, user: Option<&str>) -> Connection {
    let site = cluster.site(alias);
    let (host, port) = site.rsplit_once(':').unwrap();
    let endpoint = Endpoint::new(host, port.parse().unwrap());
    let password = if user == Some("admin") { "123456" } else { "Se-cret" };
    let login = user.map(|user| Login::new(user, password));
    // Data nodes hear of a new user a moment later.
    until(alias, || async {
        let opened = Connection::open(&endpoint, login.as_ref(), None, PATIENCE).await;
        opened.map_err(|error| error.to_string())
    })
    .await
}

/// The nodes that must have a function.
fn nodes(function: &Function) -> &'static [&'static str] {
    match function.on {
        CallTarget::Every => &["ctl1", "agent1", "node1", "comp1"],
        CallTarget::Members => &["ctl1", "node1", "comp1"],
        CallTarget::Controllers | CallTarget::Leader => &["ctl1"],
        CallTarget::Workers => &["node1", "comp1"],
        CallTarget::DataNodes => &["node1"],
        CallTarget::ComputeNodes => &["comp1"],
    }
}

/// Arguments for what is not to be tried lightly; none for functions that only scripts call.
fn arguments(function: &Function) -> Option<Vec<Value>> {
    if let Some(trial) = function.trial {
        return Some(trial());
    }
    let node = || vec![Value::Vector(Vector::text(["node1"]))];
    match function.arguments {
        "" => Some(vec![]),
        "seconds" => Some(vec![Value::int(0)]),
        "aliases" => Some(node()),
        "name" if function.name.contains("Orca") => Some(vec![Value::text("graph")]),
        "limit" => Some(vec![Value::int(1)]),
        "groupId" => Some(vec![Value::int(5)]),
        _ => None,
    }
}

async fn answers_as_listed(version: &'static str) {
    let cluster = "OLAPCacheEngineSize=1\nTSDBCacheEngineSize=1\nmaxPubConnections=8\nenableORCA=true\n\
        persistenceDir=persisted\nmvccTableRaftGroups=5:node1:comp1\nstreamingRaftGroups=5:node1:comp1\n";
    let options = Options { hosts: 1, version, compute_nodes: true, cluster, ..Options::default() };
    let cluster = Cluster::up(&options).await;
    cluster.run("ctl1", "createUser(`reader, \"Se-cret\")").await.unwrap();
    let running: DdbVersion = version.parse().unwrap();
    let call = CallOptions::normal(PATIENCE);
    let mut called = BTreeSet::new();
    for function in catalogue::functions() {
        let Some(arguments) = arguments(function) else { continue };
        called.insert(function.name);
        for alias in nodes(function) {
            let user = match function.right {
                _ if alias.starts_with("agent") => None,
                Privilege::Guest => None,
                Privilege::User => Some("reader"),
                Privilege::Granted(_) | Privilege::Administrator => Some("admin"),
            };
            let mut connection = connect(&cluster, alias, user).await;
            let answer = connection.call_function(function, &arguments, &call).await;
            match answer {
                Ok(_) if function.exists_in(&running) => {}
                Err(error) if !function.exists_in(&running) && error.is_unknown_function() => {}
                other => panic!("{function} on {alias} of {version}: {other:?}"),
            }
        }
    }

    // The same session for all of a scan, as in the product.
    let mut leader = connect(&cluster, "ctl1", Some("reader")).await;
    let mut node = connect(&cluster, "node1", Some("admin")).await;
    let mut run = async |connection: &mut Connection, script: Script| {
        called.extend(script.calls());
        let answer = connection.run_script(&script, &call).await;
        answer.unwrap_or_else(|error| panic!("{} of {version}: {error}", script.source()))
    };
    let table = "enableTableShareAndPersistence(streamTable(1:0, [`x], [INT]), `kept)";
    cluster.run("node1", table).await.unwrap();
    let groups = run(&mut node, catalogue::table_raft_groups(&[&"kept".to_owned()])).await;
    assert_eq!(groups.vector().unwrap().integer(0), Some(-1), "no Raft group keeps it");
    let numbers = run(&mut node, catalogue::table_log_positions(&[&"kept".to_owned()])).await;
    assert_eq!(numbers.vector().unwrap().integer(0), Some(-1), "nor has it a log there");
    run(&mut node, catalogue::create_canary_table(DATABASE, TABLE, "OLAP", 10)).await;
    let mut made = vec![(DATABASE, "")];
    if running.release() >= [3, 0, 1] {
        made.push(("dfs://of_pkey", "PKEY"));
    }
    made.push(("dfs://of_tsdb", "TSDB"));
    for (database, engine) in made.iter().skip(1) {
        run(&mut node, catalogue::create_canary_table(database, TABLE, engine, 10)).await;
    }
    let paths: Vec<&str> = made.iter().map(|(database, _)| *database).collect();
    let engines = run(&mut node, catalogue::database_engines(&paths)).await;
    let engines = engines.vector().unwrap().to_strings();
    assert!(engines.iter().zip(&made).all(|(told, (_, engine))| told == engine), "{engines:?}");
    let answer =
        node.call_function(&catalogue::GET_CLUSTER_DFS_DATABASES, &[], &call).await.unwrap();
    assert_eq!(answer.vector().unwrap().to_strings(), paths);
    let licence = node.call_function(&catalogue::LICENSE, &[], &call).await.unwrap();
    let client = licence.dictionary().unwrap().get_text("clientName");
    assert_eq!(client.as_deref(), Some(catalogue::STAND_IN), "it must not be taken for a real one");
    let rows = || grayfin_agent::ddb::Table {
        rows: 1,
        columns: vec![
            ("epoch".to_owned(), Vector::long(vec![1])),
            ("seq".to_owned(), Vector::long(vec![5])),
            ("attempt".to_owned(), Vector::int(vec![1])),
            ("part".to_owned(), Vector::int(vec![2])),
            ("sent".to_owned(), Vector::timestamp(vec![0])),
        ],
    };
    let insert = catalogue::insert_into(DATABASE, TABLE);
    for (database, engine) in &made {
        let insert = catalogue::insert_into(database, TABLE);
        for _ in 0..2 {
            let taken = node.call_partial(&insert, &[Value::Table(rows())], &call).await.unwrap();
            assert_eq!(taken.integer(), Some(1));
        }
        let counts = run(&mut node, catalogue::count_canary_rows(database, TABLE, 1, 0, 9)).await;
        // A row replaces the one with its primary key.
        let found = if *engine == "PKEY" { 1 } else { 2 };
        let count = counts.table().unwrap().column("n").unwrap().integer(0);
        assert_eq!(count, Some(found), "{engine}");
    }
    for (database, engine) in made.iter().skip(1) {
        let sample = run(&mut node, catalogue::sample_row(database, TABLE)).await;
        assert_eq!(sample.table().map(|it| (it.rows, it.columns.len())), Some((1, 5)));
        let newest = run(&mut node, catalogue::newest_other_row(database, TABLE, (2, 3))).await;
        assert_eq!(newest.table().unwrap().column("newest").unwrap().integer(0), Some(0));
        for (epochs, is_kept) in [((1, 2), true), ((2, 3), false)] {
            run(&mut node, catalogue::drop_canary_table(database, TABLE, epochs)).await;
            let names = [Value::text(*database), Value::text(TABLE)];
            let there = node.call_function(&catalogue::EXISTS_TABLE, &names, &call).await.unwrap();
            assert_eq!(there.boolean(), Some(is_kept), "{engine}");
        }
        run(&mut node, catalogue::add_canary_table(database, TABLE, engine)).await;
    }
    let rows = run(&mut node, catalogue::count_first_partition(DATABASE, TABLE)).await;
    assert_eq!(rows.integer(), Some(0));
    run(&mut leader, catalogue::recovery_tasks()).await;
    run(&mut leader, catalogue::fetch_chunks(true)).await;
    let sample = run(&mut leader, catalogue::sample_replicas()).await;
    let sample = sample.vector().and_then(|v| v.str(0)).unwrap().to_owned();
    run(&mut leader, catalogue::split_replicas(&sample)).await;
    run(&mut leader, catalogue::group_current_chunks()).await;
    run(&mut leader, catalogue::group_uneven_chunks(2, &sample)).await;
    let groups = [ChunkGroups::Whole, ChunkGroups::Uneven { replicas: 2 }];
    run(&mut leader, catalogue::widest_uneven_chunk()).await;
    let short = catalogue::ReplicaFilter { factor: 3, down: vec!["node2".parse().unwrap()] };
    run(&mut leader, catalogue::sort_under_replicated(&short)).await;
    let mut counts = vec![catalogue::count_uneven_chunks(), catalogue::count_sorted_chunks()];
    let mut tables = vec![
        catalogue::uneven_chunks(10),
        catalogue::recovering_chunks(10),
        catalogue::incomplete_chunks(10, Some(&short)),
        catalogue::under_replicated_chunks(10, &short),
        catalogue::constructing_chunks(10),
        catalogue::count_under_replicated(&short),
        catalogue::sorted_chunks(&(0..10)),
        catalogue::chunk_paths(&["none".to_owned()]),
    ];
    for groups in groups {
        let nodes = [("node1".parse().unwrap(), "host1".to_owned())];
        counts.push(catalogue::count_groups(groups));
        run(&mut leader, catalogue::widest_group(groups)).await;
        run(&mut leader, catalogue::measure_groups(groups, 2, &nodes)).await;
        tables.extend([catalogue::count_measured(groups), catalogue::list_groups(groups, Some(1))]);
    }
    for script in counts {
        assert!(run(&mut leader, script).await.integer().is_some());
    }
    for script in tables {
        assert!(run(&mut leader, script).await.table().is_some());
    }
    let mut leader = connect(&cluster, "ctl1", Some("admin")).await;
    let command = &catalogue::RESUME_RECOVERY;
    run(&mut leader, catalogue::set_call_deadline(command, Duration::from_secs(600))).await;
    run(&mut leader, catalogue::call_before_deadline(command, "")).await;
    run(&mut leader, catalogue::set_call_deadline(command, Duration::ZERO)).await;
    let begun = Instant::now();
    let late = loop {
        match leader.run_script(&catalogue::call_before_deadline(command, ""), &call).await {
            Ok(_) => assert!(begun.elapsed() < PATIENCE, "its last moment never passes"),
            Err(late) => break late,
        }
    };
    assert!(matches!(&late, Error::Server { text, .. } if text.contains("too late")), "{late}");

    for (filter, stat) in [
        (&catalogue::FILTER_STREAMING_STAT, &catalogue::GET_STREAMING_STAT),
        (&catalogue::FILTER_ENGINE_STAT, &catalogue::GET_STREAM_ENGINE_STAT),
    ] {
        called.insert(filter.name);
        match node.run_script(&catalogue::without_orca(filter, stat), &call).await {
            Ok(answer) => stat.answer.check(&answer).unwrap(),
            Err(error) => assert!(error.is_unknown_function() && running.release() < [3, 0, 3]),
        }
    }

    called.extend(insert.calls());
    let missed: Vec<_> = catalogue::functions().filter(|f| !called.contains(f.name)).collect();
    assert!(missed.is_empty(), "never called: {missed:?}");
}

/// As the vendor's manual says: without dates only the years of the file count, with them every weekday of a later one.
#[tokio::test(flavor = "multi_thread")]
async fn a_market_has_trading_days_in_the_years_of_its_file() {
    let cluster = Cluster::up(&Options { hosts: 1, version: "3.00.5", ..Options::default() }).await;
    let days = async |arguments: &str| {
        let script = format!("getMarketCalendar({arguments})");
        let days = cluster.eval("node1", &script).await.unwrap();
        days.as_vector().unwrap().values().filter_map(|day| day.as_i64()).collect::<Vec<_>>()
    };
    // New Year's Day of 2024 was a Monday.
    assert_eq!(days("`XSHG, 2024.01.01, 2024.01.07").await.len(), 4);
    let late = days("`XSHG, 2099.01.01, 2099.01.07").await;
    assert_eq!(late.len(), 5);
    assert!(days("`XSHG").await.last() < late.first());
    let unknown = cluster.eval("node1", "getMarketCalendar(`NONE)").await.unwrap_err();
    assert!(unknown.contains("The market [NONE] does not exist"), "{unknown}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_older_version_answers_as_listed() {
    answers_as_listed("2.00.8.10").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_newer_version_answers_as_listed() {
    answers_as_listed("3.00.5").await;
}
