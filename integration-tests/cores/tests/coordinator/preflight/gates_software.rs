//! Gates about the software and the terms of a rollout.

use grayfin_coordinator_core::gates::Gate;
use grayfin_types::{
    Code, VolumePurpose,
    cluster::ZoneFacts,
    host::{LicenceFacts, MemoryObject, Problem, VolumeFacts},
    ids::NodeRole,
    plan::{CanarySpec, RecoveryPolicy},
    reason::Observed,
};

use crate::support::{
    bench::{GateFixture, unknown},
    model::{NEW, alias, version},
};

#[test]
fn memory_loss_is_accepted_by_name_only() {
    let mut bench = GateFixture::new(3);
    let table = MemoryObject {
        node: alias("node2"),
        kind: "stream_table".into(),
        name: "ticks".to_owned(),
        survives_restart: false,
        user: None,
        age_ms: None,
        publisher_peers: Vec::new(),
        unpersisted: None,
        is_persisted: None,
    };
    bench.host(2).memory = Observed::Known(vec![table.clone()]);
    bench.stops(Gate::MemoryLoss, Code::MemoryLoss, "node2/stream_table/ticks");
    bench.losses = vec!["node2/stream_table/*".to_owned()];
    bench.stops(Gate::MemoryLoss, Code::MemoryLoss, "node2/stream_table/ticks");
    bench.losses = vec!["node2/stream_table/ticks".to_owned()];
    bench.goes(Gate::MemoryLoss);
    bench.losses.clear();
    bench.host(2).memory = Observed::Known(vec![MemoryObject { survives_restart: true, ..table }]);
    bench.goes(Gate::MemoryLoss);
    bench.host(2).memory = unknown();
    bench.holds(Gate::MemoryLoss, Code::FactUnknown, "db2");
}

#[test]
fn a_batch_job_is_named_with_its_user_and_is_to_be_waited_for() {
    let mut bench = GateFixture::new(3);
    let (node, kind, name) = (alias("node2"), "batch_job".to_owned(), "import".to_owned());
    let job = MemoryObject {
        node,
        kind: kind.into(),
        name,
        survives_restart: false,
        user: Some("etl".to_owned()),
        age_ms: None,
        publisher_peers: Vec::new(),
        unpersisted: None,
        is_persisted: None,
    };
    bench.host(2).memory = Observed::Known(vec![job]);
    bench.stops(Gate::MemoryLoss, Code::MemoryLoss, "node2/batch_job/import");
    let why = bench.ask(Gate::MemoryLoss).reasons()[0].clone();
    assert!(why.evidence.contains("`etl`"), "{why:?}");
    assert!(
        why.remedy.starts_with("wait for its end") && why.remedy.contains("--accept-loss"),
        "{why:?}"
    );
}

#[test]
fn compat_wants_a_level_a_patch_or_a_reason() {
    let mut bench = GateFixture::new(3);
    for (from, goes) in
        [("2.00.8.10", true), ("2.00.7.4", true), ("2.00.6.4", false), ("2.00.8.12", true)]
    {
        for number in 1..=3 {
            for node in &mut bench.host(number).nodes {
                node.version = Observed::Known(version(from));
            }
        }
        assert_eq!(bench.ask(Gate::Compat).is_pass(), goes, "{from}");
    }
    for node in &mut bench.host(1).nodes {
        node.version = Observed::Known(version("2.00.6.4"));
    }
    bench.stops(Gate::Compat, Code::CompatRisk, "db1");
    bench.accepted = Some("the vendor said yes".to_owned());
    bench.goes(Gate::Compat);
    // Each version of a host counts.
    bench.accepted = None;
    bench.host(1).nodes[0].version = Observed::Known(version("2.00.8.10"));
    bench.stops(Gate::Compat, Code::CompatRisk, "db1");
}

#[test]
fn downgrade_and_variant_have_no_way_around() {
    let mut bench = GateFixture::new(3);
    // Nobody is sent to the vendor for a version to which there is no way.
    bench.target = "2.00.7.4".to_owned();
    bench.stops(Gate::Compat, Code::Downgrade, "db1");
    bench.target = "2.00.8.4".to_owned();
    bench.stops(Gate::Downgrade, Code::Downgrade, "db1");
    bench.target = "2.00.8.12_JIT".to_owned();
    bench.goes(Gate::Downgrade);
    bench.stops(Gate::Variant, Code::VariantMismatch, "db1");
}

/// `version()` tells it from no other build.
#[test]
fn a_server_for_graphics_processors_is_not_replaced_by_an_ordinary_one() {
    let mut bench = GateFixture::new(3);
    bench.goes(Gate::Variant);
    let Observed::Known(licence) = &mut bench.host(2).licence else { panic!("it is known") };
    licence.product = "SHARK".to_owned();
    bench.stops(Gate::Variant, Code::VariantMismatch, "db2");
}

#[test]
fn a_build_that_has_ended_is_continued_by_another() {
    let mut bench = GateFixture::new(3);
    let mut set = |from: &str, file: &str, target: &str| {
        for number in 1..=3 {
            for node in &mut bench.host(number).nodes {
                node.version = Observed::Known(version(from));
            }
            let package = &mut bench.host(number).packages[0];
            (package.file, package.version) = (file.to_owned(), version(target));
        }
        bench.target = target.to_owned();
        bench.ask(Gate::Variant).is_pass()
    };
    assert!(!set("3.00.4_JIT", "DolphinDB_Linux64_V3.00.6.zip", "3.00.6"));
    assert!(set("3.00.4_JIT", "DolphinDB_Linux64_V3.00.6_ABI.zip", "3.00.6_ABI"));
    assert!(!set("3.00.4", "DolphinDB_Linux64_V3.00.6_ABI.zip", "3.00.6_ABI"));
    assert!(set("3.00.4", "DolphinDB_ARM64_V3.00.6_ABI.zip", "3.00.6_ABI"));
}

#[test]
fn package_wants_it_there_intact_and_equal() {
    let mut bench = GateFixture::new(3);
    bench.target = "2.00.8.14".to_owned();
    bench.stops(Gate::Package, Code::PackageMissing, "db1");
    let mut bench = GateFixture::new(3);
    bench.host(2).packages[0].intact = Observed::Known(false);
    bench.stops(Gate::Package, Code::PackageCorrupt, "db2");
    let subject = bench.host(2).packages[0].file.clone();
    let code = Code::PackageWrongVersion;
    bench.host(2).problems = vec![Problem { code, subject, detail: "another".to_owned() }];
    bench.stops(Gate::Package, Code::PackageWrongVersion, "db2");
    let mut bench = GateFixture::new(3);
    bench.host(3).packages[0].sha256 = Observed::Known("cd".repeat(32));
    bench.stops(Gate::Package, Code::PackageDiffers, NEW);
    let mut bench = GateFixture::new(3);
    bench.host(3).packages[0].intact = unknown();
    bench.holds(Gate::Package, Code::FactUnknown, "db3");
}

#[test]
fn a_bad_package_blocks_only_its_own_version() {
    let mut bench = GateFixture::new(3);
    let (code, subject) = (Code::PackageCorrupt, "DolphinDB_Linux64_V2.00.9.4.zip".to_owned());
    bench.host(2).problems = vec![Problem { code, subject, detail: "damaged".to_owned() }];
    bench.goes(Gate::Package);
    bench.goes(Gate::HostChecks);
}

#[test]
fn a_bundled_plugin_that_lags_behind_blocks_unless_it_is_known_to_be_unused() {
    let passes = |from: &str, target: &str, installed: &str, loaded: &str| {
        let mut bench = GateFixture::new(3);
        bench.target = target.to_owned();
        let host = bench.host(1);
        host.nodes.iter_mut().for_each(|node| node.version = Observed::Known(version(from)));
        host.plugins = Observed::Known(vec![("aws".to_owned(), installed.to_owned())]);
        host.packages[0].version = version(target);
        host.packages[0].plugins = vec![("aws".to_owned(), from.to_owned())];
        let (kind, name) = ("plugin".to_owned(), loaded.to_owned());
        let loaded = MemoryObject {
            node: alias("node1"),
            kind: kind.into(),
            name,
            survives_restart: true,
            user: None,
            age_ms: None,
            publisher_peers: Vec::new(),
            unpersisted: None,
            is_persisted: None,
        };
        host.memory = Observed::Known(vec![loaded]);
        bench.ask(Gate::Plugins).is_pass()
    };
    assert!(passes("3.00.2", "3.00.3", "3.00.2", "zip"), "no node has loaded it");
    assert!(!passes("3.00.2", "3.00.3", "3.00.2", "aws"));
    assert!(passes("3.00.2", "3.00.3", "3.00.3", "aws"), "the installed one fits, and stays");
    assert!(!passes("3.00.1", "3.00.2", "3.00.1", "zip"), "these nodes do not tell");
    assert!(passes("3.00.1", "3.00.2", "3.00.0", "zip"), "no node can have loaded it");
}

#[test]
fn a_cluster_of_two_kinds_of_processors_is_refused_by_that_name() {
    let mut bench = GateFixture::new(3);
    let package = &mut bench.host(3).packages[0];
    package.file = package.file.replace("Linux64", "ARM64");
    package.sha256 = Observed::Known("cd".repeat(32));
    bench.stops(Gate::Package, Code::PackageDiffers, NEW);
    let evidence = &bench.ask(Gate::Package).reasons()[0].evidence.clone();
    assert!(evidence.ends_with("have different kinds of processors"), "{evidence}");
}

#[test]
fn room_adds_up_what_goes_onto_one_volume() {
    let mut bench = GateFixture::new(3);
    // 1 MiB of backup, 4 MiB unpacked and 64 MiB of the ledger's, with a floor of 1 MiB.
    let set = |bench: &mut GateFixture, free: u64| {
        for volume in &mut bench.host(2).volumes {
            volume.free_bytes = free;
        }
    };
    set(&mut bench, 70 << 20);
    bench.goes(Gate::Room);
    set(&mut bench, (70 << 20) - 1);
    bench.stops(Gate::Room, Code::DiskTooSmall, "db2");
    bench.host(2).backup[0].bytes = unknown();
    bench.holds(Gate::Room, Code::FactUnknown, "db2");
    let mut bench = GateFixture::new(3);
    bench.host(1).volumes.retain(|v| v.purpose.as_str() != "backup");
    bench.holds(Gate::Room, Code::FactUnknown, "db1");
}

#[test]
fn plugins_match_in_the_first_three_numbers() {
    let mut bench = GateFixture::new(3);
    let plugin = |v: &str| Observed::Known(vec![("mysql".to_owned(), v.to_owned())]);
    bench.host(1).plugins = plugin("2.00.8.1.1");
    bench.goes(Gate::Plugins);
    for wrong in ["2.00.7.4", "2.00", "", "two"] {
        bench.host(1).plugins = plugin(wrong);
        bench.stops(Gate::Plugins, Code::PluginMismatch, "db1: mysql");
    }
    // One that the package brings is replaced with it; one in another directory is not.
    bench.host(1).packages[0].plugins = vec![("mysql".to_owned(), "2.00.8.12".to_owned())];
    bench.goes(Gate::Plugins);
    // Up to 2.00.8 neither names a version.
    bench.host(1).packages[0].plugins = vec![("mysql".to_owned(), String::new())];
    bench.host(1).plugins = plugin("");
    bench.goes(Gate::Plugins);
    let place = "/data/plugins/mysql".to_owned();
    bench.host(1).plugins = Observed::Known(vec![(place, "2.00.7.4".to_owned())]);
    bench.stops(Gate::Plugins, Code::PluginMismatch, "/data/plugins");
    bench.host(1).plugins = unknown();
    bench.holds(Gate::Plugins, Code::FactUnknown, "db1");
}

#[test]
fn licence_wants_days_left_and_a_cap_that_covers() {
    let mut bench = GateFixture::new(3);
    let licence = |days: Observed<i64>, cap: Option<&str>| {
        Observed::Known(LicenceFacts {
            expires: Observed::Known("2022.01.01".to_owned()),
            days_left: days,
            version_cap: Observed::Known(cap.map(str::to_owned)),
            product: String::new(),
        })
    };
    for days in [0, -5] {
        bench.host(2).licence = licence(Observed::Known(days), None);
        bench.stops(Gate::Licence, Code::LicenceExpired, "db2");
    }
    for covers in ["2.00.8", "2.00.8.12", "3.00", "2.00.9.1"] {
        bench.host(2).licence = licence(Observed::Known(30), Some(covers));
        bench.goes(Gate::Licence);
    }
    for lower in ["2.00.7", "2.00.8.11", "1.30"] {
        bench.host(2).licence = licence(Observed::Known(30), Some(lower));
        bench.stops(Gate::Licence, Code::LicenceCap, "db2");
    }
    bench.host(2).licence = licence(Observed::Known(30), Some("any"));
    bench.stops(Gate::Licence, Code::FactUnknown, "db2");
    bench.host(2).licence = licence(unknown(), None);
    bench.stops(Gate::Licence, Code::FactUnknown, "db2");
    assert!(bench.ask(Gate::Licence).reasons()[0].remedy.contains("--override licence=REASON"));
    // A node that has not answered may do so next time.
    bench.host(2).licence = unknown();
    bench.holds(Gate::Licence, Code::FactUnknown, "db2");
}

#[test]
fn recovery_wait_refuses_what_would_take_longer() {
    let mut bench = GateFixture::new(3);
    bench.policy.recovery = RecoveryPolicy::Refuse;
    bench.goes(Gate::RecoveryWait);
    bench.cluster().recovery_wait_ms = Observed::Known(60_000);
    bench.goes(Gate::RecoveryWait);
    // 10 GB at 100 MB a second are 100 s.
    bench.host(3).backup[0].bytes = Observed::Known(Some(10_000_000_000));
    bench.stops(Gate::RecoveryWait, Code::RecoveryWait, "db3");
    // It is suspended for the time (S10).
    bench.policy.recovery = RecoveryPolicy::Suspend;
    bench.goes(Gate::RecoveryWait);
}

#[test]
fn copies_are_allowed_only_where_the_other_hosts_have_room_for_them() {
    let mut bench = GateFixture::new(3);
    bench.policy.recovery = RecoveryPolicy::Allow;
    bench.policy.free_floor_bytes = 5;
    bench.goes(Gate::RecoveryWait);
    bench.cluster().recovery_wait_ms = Observed::Known(60_000);
    bench.holds(Gate::RecoveryWait, Code::FactUnknown, "db1");
    for (number, free_bytes) in [(1, 60), (2, 25), (3, 25)] {
        bench.host(number).volumes.push(VolumeFacts {
            path: "/data".to_owned(),
            purpose: VolumePurpose::Data,
            device: 7,
            free_bytes,
            total_bytes: 100,
        });
    }
    // 40 bytes of db1 fit into 20 and 20; 75 of db2 into 55 and 20.
    bench.goes(Gate::RecoveryWait);
    bench.host(3).volumes.last_mut().unwrap().free_bytes = 24;
    bench.stops(Gate::RecoveryWait, Code::RecoveryWait, "db1");
}

#[test]
fn a_canary_needs_a_rate() {
    let mut bench = GateFixture::new(3);
    bench.canary = CanarySpec::New { rows_per_second: 0 };
    bench.stops(Gate::Canary, Code::BadRequest, "canary");
    bench.canary = CanarySpec::New { rows_per_second: 50 };
    bench.goes(Gate::Canary);
}

#[test]
fn a_canary_must_not_make_partitions_that_keep_a_host_from_going_down() {
    let mut bench = GateFixture::new(3);
    bench.canary = CanarySpec::New { rows_per_second: 50 };
    bench.cluster().reliability_level = Observed::Known(0);
    bench.goes(Gate::Canary);
    // Two data nodes on one host, as many as there are replicas.
    let all = std::mem::take(&mut bench.host(2).nodes);
    let (data, others) = all.into_iter().partition(|n| n.spec.role == NodeRole::DataNode);
    bench.host(2).nodes = others;
    bench.host(1).nodes.extend::<Vec<_>>(data);
    bench.stops(Gate::Canary, Code::ReplicaAtRisk, "canary");
    bench.cluster().reliability_level = Observed::Known(2);
    bench.goes(Gate::Canary);
    bench.cluster().replication_factor = Observed::Known(1);
    bench.stops(Gate::Canary, Code::ReplicaAtRisk, "canary");
    // With zones, each keeps a replica of its own; only a host with nodes of all zones could take all.
    bench.cluster().reliability_level = Observed::Known(0);
    bench.cluster().replication_factor = Observed::Known(2);
    let zone = |name: &str, nodes: &[&str]| ZoneFacts {
        name: name.to_owned(),
        replicas: 1,
        data_nodes: nodes.iter().map(|it| alias(it)).collect(),
    };
    bench.cluster().zones = vec![zone("east", &["node1", "node2"]), zone("west", &["node3"])];
    bench.goes(Gate::Canary);
    bench.cluster().zones = vec![zone("east", &["node1"]), zone("west", &["node2", "node3"])];
    bench.stops(Gate::Canary, Code::ReplicaAtRisk, "canary");
    // Partitions that are there already are judged as they lie.
    let (database, table) = ("dfs://trade".to_owned(), "quotes".to_owned());
    bench.canary = CanarySpec::Table { database, table, rows_per_second: 50 };
    bench.goes(Gate::Canary);
}
