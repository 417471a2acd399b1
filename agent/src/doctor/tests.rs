//! The doctor in a played cluster: three controllers and two data nodes, without processes.

use standin_lang::value::{Table, Value, Vector};

use super::*;
use crate::{
    ddb::catalogue,
    probe::{
        fake::{FakeBehaviour, PASSWORD},
        tests::{Cluster, memory},
    },
};

/// A cluster in which every question has an answer.
async fn played() -> Cluster {
    let cluster = Cluster::start(PASSWORD).await;
    let lines = Vector::strings(["198.51.100.7:8920:c1,controller"]);
    for controller in &cluster.controllers {
        let access = [("userId", Vector::strings(["operate"])), ("isAdmin", Vector::bools([true]))];
        memory::empty(controller);
        controller.set_reply("getUserAccess", Value::table(access).unwrap());
        controller.set_reply("getDatanodeRestartInterval", Value::int(0));
        controller.set_reply("loadClusterNodesConfigs", Vector::strings(["maxMemSize=4"]).into());
        if controller.spec.alias.as_str() != "c2" {
            controller.set_reply("getClusterNodesCfg", lines.clone().into());
        }
    }
    for node in &cluster.data {
        memory::empty(node);
        let counts = ["numOfTxnPendingGC", "numOfTxnPendingFlush", "minTidPendingFlush"];
        let counts = counts.map(|name| (name, Vector::longs([0])));
        node.set_reply("getRedoLogGCStat", Value::table(counts).unwrap());
    }
    for node in cluster.controllers.iter().chain(&cluster.data) {
        node.set_reply(
            "getConfig",
            Value::dictionary([("secretVolume", Value::string("/d/hush"))]),
        );
        node.set_reply("getConfig/1", Value::null());
        node.set_reply("getHomeDir", Value::string("/srv/hush/home"));
        let licence = [("expiration", Value::date(60_000)), ("clientName", Value::string("Hush"))];
        node.set_reply("license", Value::dictionary(licence));
    }
    cluster
}

fn of_calls(findings: &Findings) -> Vec<&Row> {
    findings.rows.iter().filter(|row| row.part != RowCategory::Host).collect()
}

fn bad_calls(findings: &Findings) -> Vec<&Row> {
    of_calls(findings).into_iter().filter(|row| !row.rely).collect()
}

#[tokio::test]
async fn every_row_agrees_where_all_is_as_the_catalogue_says() {
    let cluster = played().await;
    let findings = Findings::from_report(&DoctorReport::diagnose(&cluster.prober).await);
    assert_eq!(bad_calls(&findings), Vec::<&Row>::new());
    let row = |about: &str| findings.rows.iter().find(|row| row.about == about).unwrap();
    assert_eq!(row("version").came, "as expected from 5 nodes");
    assert_eq!(row("getClusterPerf").came, "as expected from c2");
    assert!(row("getLoadedPlugins").came.starts_with("not in this version yet"));
    assert_eq!(row("loadTable").came, "not asked: that needs the canary's table");
    assert!(row("getClusterChunksStatus").came.starts_with("4 chunks"));
    // No process runs here, and that is said.
    assert!(!findings.well);
    let mut printed = Vec::new();
    findings.print(&mut printed, true).unwrap();
    let printed = String::from_utf8(printed).unwrap();
    assert!(
        printed.contains("it does not run") && printed.contains("  do    start it"),
        "{printed}"
    );
    let calls = printed.split("THIS HOST").next().unwrap();
    assert!(calls.lines().all(|line| line.chars().count() <= 82), "{calls}");
}

/// What is not tried here would fail in a rollout for the first time.
#[tokio::test]
async fn every_call_of_the_catalogue_that_only_reads_is_made_and_has_a_row() {
    let cluster = played().await;
    // Of everything that can only be asked about where it is there, there is one.
    let node = &cluster.data[0];
    let yes = || Vector::bools([true]);
    let kept = [("name", Vector::strings(["kept"])), ("persisted", yes()), ("loaded", yes())];
    node.set_reply("getStreamTables", Value::table(kept).unwrap());
    node.set_reply("objByName", Value::string("kept"));
    node.set_reply("getPersistenceMeta", Value::dictionary([("raftGroup", Value::int(-1))]));
    node.set_reply("getLoadedPlugins", one_column("plugin", Vector::strings(["zip"])));
    node.set_reply("getAllChunks", one_column("chunkId", Vector::strings(["c"])));
    node.set_reply("getConsoleJobs", one_column("rootJobId", Vector::strings(["j"])));
    node.set_reply("getHaMvccRaftGroups", one_column("id", Vector::ints([5])));
    let graphs = [("fqn", Vector::strings(["g"])), ("status", Vector::strings(["running"]))];
    node.set_reply("getStreamGraphMeta", Value::table(graphs).unwrap());
    node.set_reply("getOrcaCheckpointConfig", Value::dictionary([("enable", Value::bool(false))]));
    node.set_reply("getOrcaCheckpointJobInfo", one_column("status", Vector::strings(["SUCCESS"])));
    node.set_reply("getOrcaStreamEngineMeta", one_column("type", Vector::strings(["t"])));
    let standbys = [
        ("connectedController", Vector::strings(["a:1"])),
        ("lastFinishedTaskId", Vector::ints([1])),
    ];
    cluster.controllers[1]
        .set_reply("getRecentSlaveReplicationInfo", Value::table(standbys).unwrap());
    cluster.controllers[1]
        .set_reply("getMasterReplicationStatus", one_column("taskId", Vector::ints([1])));
    cluster.controllers[1]
        .set_reply("getSlaveReplicationQueueStatus", one_column("queueId", Vector::ints([0])));
    let groups = ["streamingRaftGroups=2:n1:n2", "mvccTableRaftGroups=5:n1:n2"];
    cluster.controllers[1].set_reply("loadClusterNodesConfigs", Vector::strings(groups).into());
    for node in &cluster.data {
        node.set_reply("getStreamingLeader", Value::string("n1"));
        node.set_reply("getHaMvccLeader", Value::string("n1"));
    }
    node.set_reply("getMarketCalendar", Vector::collect(vec![Value::date(20_808)]).into());
    let canary = format!("{}/{}", catalogue::OWN_DATABASE, catalogue::OWN_TABLE);
    let rows = Table::new([("part", Vector::ints([0]))]).unwrap();
    node.store.tables.lock().unwrap().insert(canary, rows);
    let site = ("dfs://site".to_owned(), "TSDB".to_owned());
    node.store.engines.lock().unwrap().extend([site]);
    std::fs::write(cluster.prober.installation().licence_path(), "").unwrap();

    let findings = Findings::from_report(&DoctorReport::diagnose(&cluster.prober).await);
    assert_eq!(bad_calls(&findings), Vec::<&Row>::new());
    // Without Orca's filters the unfiltered answer counts, so they cannot fail a rollout.
    let reads = catalogue::functions().filter(|function| function.changes.is_none());
    // The fake's interpreter answers `now` itself, and counts no call.
    assert!(
        findings.rows.iter().any(|row| row.about == "now" && row.came.starts_with("as expected"))
    );
    for function in
        reads.filter(|function| !function.name.starts_with("filter") && function.name != "now")
    {
        let arguments = function.arguments.split(',').filter(|one| !one.is_empty()).count();
        let call = format!("{function}/{arguments}");
        let nodes = cluster.controllers.iter().chain(&cluster.data);
        assert!(
            nodes.map(|node| node.call_count(&call)).sum::<usize>() > 0,
            "{call} is never called"
        );
        assert!(findings.rows.iter().any(|row| row.about == function.name), "{call} has no row");
    }
    assert!(findings.rows.iter().all(|row| !row.came.contains("not asked")), "{findings:?}");
}

fn one_column(name: &str, values: Vector) -> Value {
    Value::table([(name, values)]).unwrap()
}

#[tokio::test]
async fn an_answer_in_an_unknown_form_is_named_and_breaks_nothing() {
    let cluster = played().await;
    let strange = Value::table([("jobName", Vector::strings(["hush"]))]).unwrap();
    cluster.data[1].set_reply("getRecentJobs", strange);
    let findings = Findings::from_report(&DoctorReport::diagnose(&cluster.prober).await);
    let bad = bad_calls(&findings);
    assert_eq!(bad.len(), 1, "{bad:?}");
    assert_eq!(bad[0].about, "getRecentJobs");
    assert_eq!(bad[0].came, "n2: no column `jobId`, but a table with jobName");
    assert!(bad[0].remedy.as_ref().unwrap().contains("--report"), "{bad:?}");
    assert!(bad[0].effect.as_ref().unwrap().contains("no rollout starts"), "{bad:?}");
    let agrees = |row: &&&Row| row.about == "getRecentJobs" && row.rely;
    assert_eq!(of_calls(&findings).iter().filter(agrees).count(), 1, "the other node is well");
}

#[tokio::test]
async fn a_silent_node_and_a_missing_right_have_a_row_each() {
    let cluster = played().await;
    cluster.data[0].set_down(true);
    let refused = "Only administrators can execute the function getScheduledJobs.".to_owned();
    cluster.data[1].set_behaviour("getScheduledJobs", FakeBehaviour::Error(refused));
    let findings = Findings::from_report(&DoctorReport::diagnose(&cluster.prober).await);
    let bad: Vec<&str> = bad_calls(&findings).iter().map(|row| row.about.as_str()).collect();
    // Asked once; the cluster's own row says that it is down.
    assert_eq!(bad, ["version", "getScheduledJobs", "n1"]);
    let right = findings.failed_rows().find(|row| row.about == "getScheduledJobs").unwrap();
    assert!(right.remedy.as_ref().unwrap().contains("account `probe`"), "{right:?}");
}

#[tokio::test]
async fn accounts_without_a_login_are_one_row_each() {
    let cluster = played().await;
    std::fs::remove_file(&cluster.prober.installation().credentials_file).unwrap();
    let findings = Findings::from_report(&DoctorReport::diagnose(&cluster.prober).await);
    let accounts = findings.failed_rows().filter(|row| row.about.starts_with("account "));
    let accounts: Vec<&str> = accounts.map(|row| row.about.as_str()).collect();
    assert_eq!(accounts, ["account probe", "account operate"]);
    assert!(findings.rows.iter().any(|row| row.about == "version" && row.rely), "guests may ask");
}

#[tokio::test]
async fn a_report_has_no_name_and_is_judged_alike() {
    let cluster = played().await;
    let strange = Value::table([("jobName", Vector::strings(["hush"]))]).unwrap();
    cluster.data[1].set_reply("getRecentJobs", strange);
    cluster.data[0].set_behaviour(
        "getScheduledJobs",
        FakeBehaviour::Error("no such thing as hush_table".to_owned()),
    );
    let record = DoctorReport::diagnose(&cluster.prober).await;
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("report.json");
    let users = cluster.prober.pool().credentials().users();
    assert_eq!(users, ["probe", "operate"]);
    write_report(&file, &record, &users).unwrap();
    let text = std::fs::read_to_string(&file).unwrap();
    for name in ["hush", "Hush", "127.0.0.1", "trade", "host1", "\"n1\"", "\"c2\""] {
        assert!(!text.contains(name), "`{name}` is in the report: {text}");
    }
    let temporary = cluster.prober.installation().server_dir.display().to_string();
    assert!(!text.contains(&temporary) && text.contains("jobName"), "{text}");

    let (live, replayed) =
        (Findings::from_report(&record), Findings::from_report(&read_report(&file).unwrap()));
    assert_eq!(live.rows.len(), replayed.rows.len());
    for (live, replayed) in live.rows.iter().zip(&replayed.rows) {
        assert_eq!((live.part, live.rely), (replayed.part, replayed.rely), "{live:?} {replayed:?}");
        assert_eq!(live.expected, replayed.expected);
    }
    assert!(ensure_new(&folder.path().join("none/report.json")).is_err());
    assert!(ensure_new(&folder.path().join("new.json")).is_ok());
    let again = write_report(&file, &record, &users).unwrap_err();
    assert!(again.to_string().contains("exists already"), "{again}");
    assert_eq!(std::fs::read_to_string(&file).unwrap(), text);
}

#[test]
fn long_cells_go_on_in_the_next_line() {
    let rows = [["ok", "one two three", "x"], ["", "four", "y"]];
    let rows = rows.map(|row| row.map(str::to_owned));
    let mut out = Vec::new();
    print_table(&mut out, &rows, [4, 8, 4]).unwrap();
    let text = String::from_utf8(out).unwrap();
    assert_eq!(text, "ok  one two  x\n    three\n    four     y\n");
    let mut out = Vec::new();
    print_unwrapped_table(
        &mut out,
        &[["  key", "a  long value"], ["", "b"]].map(|row| row.map(str::to_owned)),
    )
    .unwrap();
    assert_eq!(String::from_utf8(out).unwrap(), "  key  a  long value\n       b\n");
}

#[test]
fn long_lists_are_cut() {
    assert_eq!(join_names(["a", "b", "c", "d", "e", "f"].into_iter()), "a, b, c, d and 2 more");
    assert_eq!(join_names(["a"].into_iter()), "a");
}

#[tokio::test]
async fn a_report_with_uncertain_settings_can_be_masked() {
    use grayfin_types::{
        host::{PendingSetting, SettingCaveat},
        reason::Observed,
    };

    let mut report = DoctorReport::diagnose(&played().await.prober).await;
    let settings = [SettingCaveat::Hidden, SettingCaveat::Repeated].map(|caveat| PendingSetting {
        node: "n1".parse().unwrap(),
        key: "volumes".to_owned(),
        running: Some("/hush".to_owned()),
        next: None,
        source_file: "controller.cfg".to_owned(),
        changes_identity: false,
        caveat: Some(caveat),
    });
    report.host.pending_settings = Some(Observed::Known(settings.to_vec()));
    report.host.uncompared_nodes = vec![grayfin_types::host::UncomparedNode {
        node: "hush".parse().unwrap(),
        role: grayfin_types::ids::NodeRole::Controller,
        why: "`/hush` cannot be read".to_owned(),
    }];
    let masked = serde_json::to_string(&redact(&report, &[], "machine").unwrap()).unwrap();
    assert!(masked.contains("repeated") && !masked.contains("hush"), "{masked}");
}

#[test]
fn a_chinese_name_shifts_no_column() {
    let rows = [["行情", "3.00.2"], ["mysql", "3.00.1"]].map(|row| row.map(str::to_owned));
    let mut table = Vec::new();
    print_unwrapped_table(&mut table, &rows).unwrap();
    assert_eq!(String::from_utf8(table).unwrap(), "行情   3.00.2\nmysql  3.00.1\n");
}
