//! Risk assessments: what is known about versions, held against a cluster's settings.

use grayfin_coordinator_core::{gates::Gate, plan::assess::assess, status_view::lists};
use grayfin_types::{
    Code,
    host::Problem,
    ids::NodeRole,
    known_problems::{Assessment, Risk, SettingValue, SettingsFacts, Severity},
    reason::Observed,
    rollout::HostInfo,
};

use crate::support::{
    bench::{GateFixture, unknown},
    model::{alias, version},
};

/// A cluster that runs one version and is to run another.
fn path(from: &str, to: &str) -> GateFixture {
    let mut bench = GateFixture::new(3);
    bench.target = to.to_owned();
    for number in 1..=3 {
        let facts = bench.host(number);
        facts.installed = Observed::Known(version(from));
        for node in &mut facts.nodes {
            node.version = Observed::Known(version(from));
        }
    }
    bench
}

/// Sets something on a host's node of a role.
fn set(bench: &mut GateFixture, number: usize, role: NodeRole, key: &str, value: &str) {
    let facts = bench.host(number);
    let node = facts.nodes.iter().find(|n| n.spec.role == role).unwrap().spec.alias.clone();
    let Observed::Known(settings) = &mut facts.settings else { panic!("no settings") };
    settings.values.push(SettingValue {
        node,
        key: key.to_owned(),
        value: value.to_owned(),
        source_file: "getConfig()".to_owned(),
    });
}

fn assessed(bench: &GateFixture) -> Assessment {
    bench.with_input(assess)
}

fn find<'a>(assessment: &'a Assessment, id: &str) -> Option<&'a Risk> {
    assessment.risks.iter().find(|risk| risk.id == id)
}

fn places(risk: &Risk) -> Vec<String> {
    let host =
        |e: &grayfin_types::known_problems::Evidence| e.host.as_ref().map(ToString::to_string);
    let line = |e| format!("{} {}: {}", host(e).unwrap_or_default(), e.subject, e.value);
    risk.evidence.iter().map(line).collect()
}

#[test]
fn an_unread_patch_gets_only_a_note() {
    let assessment = assessed(&path("3.00.4.3", "3.00.4.4"));
    let risks = Vec::from_iter(assessment.risks.iter().map(|it| (it.id.as_str(), it.severity)));
    assert_eq!((risks, assessment.complete), (vec![("patch-not-read", Severity::Note)], true));
    assert_eq!(find(&assessed(&path("3.00.4.2", "3.00.4.3")), "patch-not-read"), None);
}

#[test]
fn every_condition_for_going_back_is_named() {
    for (from, to, needs_graceful_shutdown) in [
        ("3.00.4.1", "3.00.5", true),    // level 1
        ("2.00.7.4", "2.00.8.12", true), // level 2, without a waiver
        ("2.00.12.1", "2.00.13", true),  // no published level
        ("2.00.10.2", "3.00.2.4", true), // another major line
        ("1.30.16", "1.30.17", false),   // level 3
    ] {
        let risks = assessed(&path(from, to)).risks;
        let effect = &risks.iter().find(|it| it.effect.contains("going back")).expect(from).effect;
        for condition in
            ["backup of the metadata", "no writes", "all hosts", "never after a rolling"]
        {
            assert!(effect.contains(condition), "{from}: {effect}");
        }
        assert_eq!(
            effect.contains("graceful shutdown"),
            needs_graceful_shutdown,
            "{from}: {effect}"
        );
    }
}

#[test]
fn a_certificate_that_ends_soon_is_mentioned_with_what_follows() {
    let mut bench = path("2.00.10.9", "2.00.10.10");
    bench.host(2).notes.push(Problem {
        code: Code::CertificateEnds,
        subject: "/etc/grayfin/agent.pem".to_owned(),
        detail: "the host agent's certificate expires in 9 days".to_owned(),
    });
    let assessment = assessed(&bench);
    let risk = find(&assessment, Code::CertificateEnds.as_str()).unwrap();
    assert_eq!(risk.severity, Severity::Risk, "it stands against nothing yet");
    assert!(risk.effect.contains("refused") && risk.remedy.contains("pki issue"), "{risk:?}");
    assert!(places(risk)[0].starts_with("db2 /etc/grayfin/agent.pem"), "{risk:?}");
    let world = &bench.world;
    let hosts = lists::hosts(&world.state, &world.view, world.now_ms);
    let told = |line: &HostInfo| line.problems.iter().any(|it| it.code == Code::CertificateEnds);
    assert_eq!(hosts.iter().map(told).collect::<Vec<_>>(), [false, true, false]);
}

#[test]
fn a_cache_above_half_of_the_memory_blocks_and_names_its_node() {
    let mut bench = path("3.00.4.1_JIT", "3.00.5_JIT");
    set(&mut bench, 2, NodeRole::DataNode, "OLAPCacheEngineSize", "6");
    set(&mut bench, 2, NodeRole::DataNode, "maxMemSize", "8");
    let assessment = assessed(&bench);
    let risk = &assessment.risks[0];
    assert_eq!((risk.id.as_str(), risk.severity), ("olap-cache-above-half", Severity::Blocks));
    assert_eq!(places(risk), ["db2 node2 (getConfig()): OLAPCacheEngineSize=6, maxMemSize=8"]);
    bench.stops(Gate::StartBlockers, Code::StartBlocked, "db2");

    // What the live configuration says is what the next start reads.
    let mended = SettingValue {
        node: alias("node2"),
        key: "OLAPCacheEngineSize".to_owned(),
        value: "4".to_owned(),
        source_file: "cluster.cfg".to_owned(),
    };
    bench.cluster().settings = Observed::Known(SettingsFacts::from_values(vec![mended]));
    assert_eq!(find(&assessed(&bench), "olap-cache-above-half"), None);
    bench.goes(Gate::StartBlockers);
}

#[test]
fn a_cache_without_a_limit_of_the_memory_is_a_risk_and_blocks_nothing() {
    let mut bench = path("3.00.4.1", "3.00.5");
    set(&mut bench, 1, NodeRole::DataNode, "TSDBCacheEngineSize", "6");
    let assessment = assessed(&bench);
    let risk = find(&assessment, "tsdb-cache-without-memory-limit").unwrap();
    assert_eq!((risk.severity, places(risk).len()), (Severity::Risk, 1));
    assert_eq!(find(&assessment, "tsdb-cache-above-half"), None);
    bench.goes(Gate::StartBlockers);
}

#[test]
fn a_size_that_cannot_be_judged_is_unknown_and_holds_up() {
    let mut bench = path("3.00.4.1", "3.00.5");
    set(&mut bench, 1, NodeRole::DataNode, "TSDBCacheEngineSize", "much");
    let assessment = assessed(&bench);
    let risk = find(&assessment, "tsdb-cache-above-half").unwrap();
    assert_eq!((risk.severity, assessment.complete), (Severity::Unknown, false));
    bench.stops(Gate::StartBlockers, Code::FactUnknown, "db1");
}

#[test]
fn settings_of_different_nodes_count_together() {
    let mut bench = path("3.00.4.3", "3.00.5");
    assert_eq!(find(&assessed(&bench), "streaming-ha-needs-cluster-name"), None);
    set(&mut bench, 1, NodeRole::DataNode, "streamingRaftGroups", "2:node1:node2:node3");
    for number in 1..=3 {
        set(&mut bench, number, NodeRole::DataNode, "streamingHALogDir", "/log");
    }
    let assessment = assessed(&bench);
    let risk = find(&assessment, "streaming-ha-needs-cluster-name").unwrap();
    assert!(places(risk).contains(&"db3 ctl3: clusterName is not set".to_owned()), "{risk:?}");
    bench.stops(Gate::StartBlockers, Code::StartBlocked, "db1");
    // The manual names two places for it: one is enough to continue, and both are better.
    let one = "streaming-ha-cluster-name-in-one-place";
    for number in 1..=3 {
        set(&mut bench, number, NodeRole::DataNode, "clusterName", "trade");
    }
    let assessment = assessed(&bench);
    assert_eq!(find(&assessment, "streaming-ha-needs-cluster-name"), None);
    assert_eq!(find(&assessment, one).map(|risk| risk.severity), Some(Severity::Risk));
    bench.goes(Gate::StartBlockers);
    for number in 1..=3 {
        set(&mut bench, number, NodeRole::Controller, "clusterName", "trade");
    }
    assert_eq!(find(&assessed(&bench), one), None);
}

#[test]
fn a_host_agent_that_reports_no_settings_is_never_taken_for_fine() {
    let mut bench = path("3.00.4.1", "3.00.5");
    bench.host(2).settings = unknown();
    let assessment = assessed(&bench);
    let risk = find(&assessment, "settings-unreported").unwrap();
    assert_eq!((risk.severity, assessment.complete), (Severity::Unknown, false));
    assert!(risk.effect.contains("OLAPCacheEngineSize") && places(risk)[0].starts_with("db2 "));
    bench.stops(Gate::StartBlockers, Code::FactUnknown, "db2");
    // An older one that looks for less is no better.
    bench.host(2).settings = Observed::Known(SettingsFacts::default());
    let assessment = assessed(&bench);
    let risk = find(&assessment, "settings-unreported").unwrap();
    assert!(places(risk).iter().any(|p| p.contains("does not know OLAPCacheEngineSize")));
    // Where nothing depends on settings, nobody is asked for them.
    let mut patch = path("2.00.8.10", "2.00.8.12");
    patch.host(2).settings = unknown();
    assert!(assessed(&patch).complete);
    patch.goes(Gate::StartBlockers);
}

#[test]
fn faulty_targets_name_the_nearest_version_without_known_faults() {
    let catalogs = "catalogs-keep-nodes-from-starting";
    let assessment = assessed(&path("3.00.2.4", "3.00.4.1"));
    let risk = find(&assessment, catalogs).unwrap();
    assert!(risk.remedy.starts_with("choose 3.00.4.2,"), "{}", risk.remedy);
    assert_eq!(find(&assessed(&path("3.00.2.4", "3.00.4.2")), catalogs), None);
    assert_eq!(find(&assessed(&path("3.00.3.1", "3.00.4.1")), catalogs), None);
}

#[test]
fn other_major_lines_are_refused_whatever_was_accepted() {
    let mut bench = path("2.00.12", "3.00.5");
    bench.accepted = Some("the vendor said yes".to_owned());
    bench.stops(Gate::Compat, Code::MajorLine, "db1");
    let assessment = assessed(&bench);
    let risk = &assessment.risks[0];
    assert_eq!((risk.id.as_str(), risk.severity), ("other-major-line", Severity::Blocks));
    assert!(risk.remedy.contains("`grayfin help outage.md`"), "{}", risk.remedy);
    path("1.30.22", "2.00.8").stops(Gate::Compat, Code::MajorLine, "db3");
}

#[test]
fn shutdown_faults_of_the_running_version_are_reported() {
    let assessment = assessed(&path("3.00.4.1", "3.00.5"));
    let id = "controller-outlives-sigterm-udp";
    assert_eq!(find(&assessment, id).unwrap().severity, Severity::Risk);
    let mut bench = path("3.00.4.1", "3.00.5");
    for number in 1..=3 {
        set(&mut bench, number, NodeRole::Controller, "lanCluster", "0");
    }
    assert_eq!(find(&assessed(&bench), id), None);
}

#[test]
fn notes_that_were_not_read_and_versions_that_are_not_known_are_unknown() {
    let assessment = assessed(&path("3.00.4.1", "3.00.99"));
    assert_eq!(find(&assessment, "notes-not-read").unwrap().severity, Severity::Unknown);
    let mut bench = path("2.00.8.10", "2.00.8.12");
    bench.host(1).nodes[0].version = unknown();
    let assessment = assessed(&bench);
    assert!(!assessment.complete);
    assert_eq!(places(find(&assessment, "version-unknown").unwrap()).len(), 1);
}

#[test]
fn plugins_are_wrong_replaced_or_not_seen_yet() {
    let mut bench = path("2.00.8.10", "2.00.8.12");
    bench.host(1).plugins = Observed::Known(vec![("mysql".to_owned(), "2.00.7".to_owned())]);
    assert_eq!(find(&assessed(&bench), "plugins-differ").unwrap().severity, Severity::Blocks);
    bench.host(1).packages[0].plugins = vec![("mysql".to_owned(), "2.00.8".to_owned())];
    assert!(!assessed(&bench).risks.iter().any(|risk| risk.id.starts_with("plugins")));
    bench.host(1).packages.clear();
    let assessment = assessed(&bench);
    assert_eq!(find(&assessment, "plugins-not-seen").unwrap().severity, Severity::Unknown);
}

#[test]
fn settings_that_keep_3_00_5_from_starting_block_2_00_18_too() {
    for (key, value, id) in [
        ("OLAPCacheEngineSize", "6", "olap-cache-above-half"),
        ("TSDBCacheEngineSize", "6", "tsdb-cache-above-half"),
        ("streamingRaftGroups", "2:node1:node2:node3", "streaming-ha-needs-cluster-name"),
        ("streamingRaftGroups", "2:node1:node2:node3", "streaming-ha-log-folder"),
    ] {
        for (from, to, blocks) in [
            ("2.00.17.1", "2.00.18", true),
            ("2.00.16.4", "2.00.19.1", true),
            ("2.00.16.4", "2.00.17.1", false),
            ("2.00.18", "2.00.19", false),
            ("3.00.3.4", "3.00.4.3", false),
        ] {
            let mut bench = path(from, to);
            bench.goes(Gate::StartBlockers);
            set(&mut bench, 2, NodeRole::DataNode, key, value);
            set(&mut bench, 2, NodeRole::DataNode, "maxMemSize", "8");
            let assessment = assessed(&bench);
            let risk = find(&assessment, id).map(|it| (it.severity, it.source.contains("2_00_18")));
            assert_eq!(risk, blocks.then_some((Severity::Blocks, true)), "{id}: {from} to {to}");
        }
    }
}

#[test]
fn changes_of_both_lines_and_of_patches_are_named() {
    for (id, from, to, is_named) in [
        ("new-init-script", "2.00.16.4", "2.00.17", true),
        ("new-init-script", "2.00.17.1", "2.00.18", true),
        ("new-init-script", "2.00.9.4", "2.00.12", true),
        ("new-init-script", "3.00.0.2", "3.00.5", true),
        ("new-init-script", "2.00.18", "2.00.19", false),
        ("new-init-script", "2.00.17", "2.00.17.1", false),
        ("answers-2-00-17", "2.00.16.4", "2.00.17", true),
        ("text-in-int-columns", "2.00.18.1", "2.00.19", true),
        ("text-in-int-columns", "3.00.5.1", "3.00.6", true),
        ("bond-functions-changed", "2.00.16", "2.00.16.1", true),
        ("nested-append-takes-effect", "2.00.16.3", "2.00.16.4", true),
        ("write-partitions-limited", "2.00.16.10", "2.00.16.11", true),
        ("write-partitions-limited", "2.00.19", "2.00.19.1", true),
        ("write-partitions-limited", "2.00.16.11", "2.00.16.12", false),
        ("write-partitions-limited", "3.00.5", "3.00.6", false),
    ] {
        let assessment = assessed(&path(from, to));
        assert_eq!(find(&assessment, id).is_some(), is_named, "{id}: {from} to {to}");
    }
}

#[test]
fn a_change_that_only_the_twin_release_documents_is_a_risk_and_blocks_nothing() {
    for (from, to, severity) in [
        ("3.00.1.4", "3.00.2", Some(Severity::Blocks)),
        ("2.00.13.3", "2.00.14", Some(Severity::Risk)),
        ("2.00.14", "2.00.15", None),
        ("3.00.0.2", "3.00.1.4", None),
    ] {
        let mut bench = path(from, to);
        set(&mut bench, 1, NodeRole::DataNode, "licenseServerSite", "db9:8848");
        let assessment = assessed(&bench);
        let risk = find(&assessment, "internal-licence-server-gone");
        assert_eq!(risk.map(|it| it.severity), severity, "{from} to {to}");
        if severity != Some(Severity::Blocks) {
            assert!(
                risk.is_none_or(|it| it.unconfirmed && it.effect.contains("has not read")),
                "{risk:?}"
            );
            bench.goes(Gate::StartBlockers);
        }
    }
}

/// On the sending cluster, stopping the replication ends the queueing of new writes.
#[test]
fn advice_on_replication_goes_only_to_the_role_that_it_is_for() {
    for (mode, expected) in [("master", [false, true]), ("Slave", [true, false])] {
        let mut bench = path("3.00.1.3", "3.00.1.4");
        set(&mut bench, 1, NodeRole::DataNode, "clusterReplicationMode", mode);
        let assessment = assessed(&bench);
        let ids = ["replication-crash-at-restart", "replication-loses-the-leader"];
        assert_eq!(ids.map(|id| find(&assessment, id).is_some()), expected, "{mode}");
    }
}
