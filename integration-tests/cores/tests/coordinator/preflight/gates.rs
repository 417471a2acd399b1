//! Gates about the cluster: pass, wait, block, and what missing, stale and wrong facts do to them.

use std::collections::BTreeSet;

use grayfin_coordinator_core::{
    gates::{Gate, GatePhase},
    status_view::lists::hosts,
};
use grayfin_types::{
    Code,
    cluster::{UnderReplicatedChunks, ZoneFacts},
    host::{Problem, ProcessState},
    plan::Override,
    reason::{CheckDecision, Observed},
};

use crate::support::{
    bench::{GateFixture, after_a_while, unknown},
    model::{NEW, alias, cluster, host, version},
};

#[test]
fn a_healthy_cluster_passes_every_gate() {
    let bench = GateFixture::new(3);
    // The bench plans an upgrade.
    for gate in Gate::for_phase(GatePhase::Start)
        .filter(|gate| ![Gate::SameNodes, Gate::Rollback].contains(gate))
    {
        bench.goes(gate);
    }
}

#[test]
fn gates_that_judge_by_facts_hold_when_these_are_missing_or_stale() {
    // These are about rollouts, sessions, locks and times, or pass until a fact speaks against it.
    let others = [
        Gate::CoordinatorState,
        Gate::ClusterFree,
        Gate::LostRows,
        Gate::Partners,
        Gate::AgentsConnected,
        Gate::LocksClosed,
        Gate::SettingsRestored,
        Gate::HostChecks,
        Gate::OtherTools,
        Gate::StartBlockers,
        Gate::RecoveryWait,
        Gate::ControllersEnd,
        Gate::Window,
        Gate::SiteCheck,
        Gate::FirstHost,
        Gate::NotBefore,
        Gate::FleetRollout,
        Gate::Canary,
        Gate::StaysUp,
        Gate::Serves,
        Gate::AcceptsWrites,
        Gate::Latency,
        Gate::Subscriptions,
        Gate::Feeds,
        Gate::JobsDue,
        Gate::Admitted,
        Gate::Replication,
        Gate::StreamGraphs,
        Gate::ServingElsewhere,
        Gate::FailedVersion,
        Gate::FailedHosts,
        Gate::OldNodesServe,
        Gate::Rollback,
        Gate::SameNodes,
    ];
    let stale = after_a_while(3, 60_000);
    let mut missing = GateFixture::new(3);
    missing.world.view.clusters.clear();
    for seen in missing.world.view.hosts.values_mut() {
        seen.facts.clear();
    }
    let mut away = GateFixture::new(3);
    let agents: Vec<_> = away.world.agent_sessions.iter().cloned().collect();
    for agent in &agents {
        away.world.disconnect(agent);
    }
    away.world.view.clusters.clear();
    for gate in Gate::ALL.into_iter().filter(|gate| !others.contains(gate)) {
        for (bench, codes) in [
            (&stale, &[Code::FactStale][..]),
            (&missing, &[Code::FactUnknown][..]),
            (&away, &[Code::AgentMissing, Code::FactUnknown][..]),
        ] {
            let found = bench.ask(gate);
            assert!(matches!(found, CheckDecision::Wait { .. }), "{} {found:?}", gate.name());
            assert!(
                found.reasons().iter().all(|r| codes.contains(&r.code)),
                "{} {found:?}",
                gate.name()
            );
        }
    }
}

#[test]
fn agents_connected_wants_every_agent_and_no_stale_ledger() {
    let mut bench = GateFixture::new(3);
    bench.world.disconnect(&host(2));
    bench.stops(Gate::AgentsConnected, Code::AgentMissing, "db2");
    bench.moment = GatePhase::Grant;
    bench.holds(Gate::AgentsConnected, Code::AgentMissing, "db2");
    let mut bench = GateFixture::new(3);
    bench.world.state.hosts.get_mut(&host(2)).unwrap().stale_ledger = Some("older".to_owned());
    bench.stops(Gate::AgentsConnected, Code::StaleLedger, "db2");
    bench.world.state.hosts.clear();
    bench.stops(Gate::AgentsConnected, Code::AgentMissing, "trade");
}

#[test]
fn nodes_claimed_wants_each_live_node_seen_by_one_agent() {
    let mut bench = GateFixture::new(3);
    bench.host(2).nodes.retain(|n| n.spec.alias != alias("node2"));
    bench.stops(Gate::NodesClaimed, Code::NodeUnclaimed, "node2");
    let mut bench = GateFixture::new(3);
    let foreign = bench.host(1).nodes[0].clone();
    bench.host(2).nodes.push(foreign);
    bench.stops(Gate::NodesClaimed, Code::NodeUnclaimed, "ctl1");
    let mut bench = GateFixture::new(3);
    bench.host(2).nodes[2].process = ProcessState::Absent;
    bench.stops(Gate::NodesClaimed, Code::NodeUnclaimed, "node2");
}

#[test]
fn nodes_claimed_does_not_tell_to_join_a_server_whose_host_agent_is_only_away() {
    let mut bench = GateFixture::new(3);
    bench.world.view.hosts.remove(&host(2));
    bench.holds(Gate::NodesClaimed, Code::AgentMissing, host(2).as_str());
    assert_eq!(bench.ask(Gate::NodesClaimed).reasons().len(), 1);
}

/// The likeliest first mistake: somebody has typed `join` on one server only.
#[test]
fn nodes_claimed_and_hosts_say_on_which_servers_nobody_has_joined() {
    let mut bench = GateFixture::new(3);
    bench.world.state.hosts.remove(&host(2));
    let decision = bench.ask(Gate::NodesClaimed);
    let reasons = decision.reasons();
    assert_eq!(reasons.len(), 3, "{reasons:?}");
    for reason in reasons {
        assert_eq!(reason.evidence, "there is no Grayfin on its server");
        assert!(
            reason.remedy.starts_with("type `sudo grayfin-agent join` on 127.0.0.2;"),
            "{reason:?}"
        );
    }
    let told = |bench: &GateFixture| {
        let lines = hosts(&bench.world.state, &bench.world.view, bench.world.now_ms);
        let told = lines.into_iter().flat_map(|line| line.problems);
        told.filter(|it| it.detail.contains("on 127.0.0.2;")).count()
    };
    assert_eq!((told(&bench), told(&GateFixture::new(3))), (1, 0));
}

#[test]
fn config_equal_compares_hosts_and_the_live_cluster() {
    let mut bench = GateFixture::new(3);
    bench.host(3).nodes_digest = Observed::Known("other".to_owned());
    bench.stops(Gate::ConfigEqual, Code::NodesDiffer, "db3");
    let mut bench = GateFixture::new(3);
    bench.host(3).nodes_digest = unknown();
    bench.holds(Gate::ConfigEqual, Code::FactUnknown, "db3");
    let mut bench = GateFixture::new(3);
    if let Observed::Known(nodes) = &mut bench.cluster().nodes {
        nodes.retain(|n| n.spec.alias != alias("node3"));
    }
    bench.stops(Gate::ConfigEqual, Code::NodesDiffer, "node3");
}

/// A host without a controller keeps the files of the package, which nobody reads there.
#[test]
fn config_equal_passes_over_files_that_no_controller_reads() {
    let mut bench = GateFixture::new(4);
    bench.world.model.nodes.retain(|node| node.spec.alias != alias("ctl4"));
    bench.world.look_around(NEW);
    let host = bench.host(4);
    host.nodes_digest = Observed::Known("of the package".to_owned());
    let mut sample = host.configured[0].clone();
    sample.alias = alias("dnode1");
    host.configured = vec![sample];
    bench.goes(Gate::ConfigEqual);
    bench.goes(Gate::NodesClaimed);
}

#[test]
fn partition_capacity_lets_one_zone_be_short() {
    let mut bench = GateFixture::new(5);
    let zone = |name: &str, replicas, nodes: &[&str]| ZoneFacts {
        name: name.to_owned(),
        replicas,
        data_nodes: nodes.iter().map(|it| alias(it)).collect(),
    };
    // The vendor's own example: one zone has no more data nodes than replicas.
    let two = zone("AZ1", 2, &["node1", "node2"]);
    bench.cluster().zones = vec![two.clone(), zone("AZ2", 3, &["node3", "node4", "node5"])];
    bench.goes(Gate::PartitionCapacity);
    // Another one is short already.
    bench.node_down("node5");
    bench.hosts = vec![host(1)];
    bench.stops(Gate::PartitionCapacity, Code::PartitionCapacity, "db1");
    bench.hosts = vec![host(3)];
    bench.goes(Gate::PartitionCapacity);
    // One zone alone is a cluster like any other.
    let mut bench = GateFixture::new(2);
    bench.cluster().zones = vec![two];
    bench.stops(Gate::PartitionCapacity, Code::PartitionCapacity, "db1");
}

#[test]
fn a_reboot_that_is_planned_keeps_every_host_up_and_no_host_from_being_done() {
    let mut bench = GateFixture::new(3);
    bench.goes(Gate::OtherTools);
    let (subject, detail) = ("shutdown".to_owned(), "a reboot is planned".to_owned());
    bench.host(2).other_tools.push(Problem { code: Code::OtherTool, subject, detail });
    for moment in [GatePhase::Start, GatePhase::Grant, GatePhase::FirstPermit] {
        bench.moment = moment;
        bench.holds(Gate::OtherTools, Code::OtherTool, "db2");
    }
    bench.moment = GatePhase::After;
    bench.goes(Gate::OtherTools);
}

#[test]
fn host_checks_pass_problems_on_with_their_codes() {
    let mut bench = GateFixture::new(3);
    bench.host(2).problems.push(Problem {
        code: Code::ConfigUnreadable,
        subject: "cluster.cfg:7".to_owned(),
        detail: "no `=` in the line".to_owned(),
    });
    bench.stops(Gate::HostChecks, Code::ConfigUnreadable, "db2: cluster.cfg:7");
    bench.overrides.push(Override {
        gate: "host-checks".into(),
        reason: "as we want it".to_owned(),
        by: "ann".to_owned(),
    });
    assert!(bench.find(Gate::HostChecks).1);
    // No host agent would stop a node.
    bench.host(3).problems.push(Problem {
        code: Code::StopScriptTooWide,
        subject: "stop_script".to_owned(),
        detail: "it would also end process 5".to_owned(),
    });
    assert!(!bench.find(Gate::HostChecks).1);
}

#[test]
fn nodes_up_wants_the_leaders_the_observers_and_the_hosts_word() {
    let mut bench = GateFixture::new(3);
    bench.node_down("node3");
    bench.stops(Gate::NodesUp, Code::NodeDown, "node3");
    let mut bench = GateFixture::new(3);
    if let Observed::Known(nodes) = &mut bench.cluster().nodes {
        nodes[4].answers = unknown();
    }
    bench.stops(Gate::NodesUp, Code::NodeDown, "agent2");
    let mut bench = GateFixture::new(3);
    bench.host(1).nodes[1].process = ProcessState::Unknown("not allowed".to_owned());
    bench.stops(Gate::NodesUp, Code::NodeDown, "agent1");
    // Later a node may come back by itself.
    bench.moment = GatePhase::Grant;
    bench.holds(Gate::NodesUp, Code::NodeDown, "agent1");
}

/// What runs need not be started; what ended says why.
#[test]
fn nodes_up_tells_a_node_that_ended_from_one_that_the_leader_does_not_see() {
    let mut bench = GateFixture::new(3);
    if let Observed::Known(nodes) = &mut bench.cluster().nodes {
        nodes[4].up = false;
    }
    let unseen = bench.ask(Gate::NodesUp);
    let [reason] = unseen.reasons() else { panic!("{unseen:?}") };
    assert!(reason.evidence.contains("runs and answers, but the leading"), "{reason:?}");
    assert!(!reason.remedy.starts_with("start"), "{reason:?}");

    let mut bench = GateFixture::new(3);
    let node = &mut bench.host(1).nodes[1];
    node.process = ProcessState::Absent;
    node.last_words = "`/ddb/log/a.log` says: <ERROR> :The license has expired.".to_owned();
    let ended = bench.ask(Gate::NodesUp);
    let [reason] = ended.reasons() else { panic!("{ended:?}") };
    assert!(
        reason
            .evidence
            .ends_with("has no process; `/ddb/log/a.log` says: <ERROR> :The license has expired.")
    );
    assert!(reason.remedy.starts_with("start `agent1`"), "{reason:?}");
}

#[test]
fn leader_clear_counts_votes_of_all_configured_controllers() {
    let mut bench = GateFixture::new(3);
    bench.cluster().leader_votes.truncate(1);
    bench.holds(Gate::LeaderClear, Code::LeaderUnclear, "trade");
    let mut bench = GateFixture::new(3);
    // The same voter twice is one vote, and a stranger's does not count.
    let vote = bench.cluster().leader_votes[0].clone();
    bench.cluster().leader_votes = vec![vote.clone(), vote, (alias("x"), alias("ctl1"))];
    bench.holds(Gate::LeaderClear, Code::LeaderUnclear, "trade");
    let mut bench = GateFixture::new(3);
    bench.cluster().leader = unknown();
    bench.holds(Gate::LeaderClear, Code::LeaderUnclear, "trade");
}

#[test]
fn controller_quorum_counts_all_configured_controllers() {
    let mut bench = GateFixture::new(3);
    bench.node_down("ctl3");
    bench.stops(Gate::ControllerQuorum, Code::QuorumAtRisk, "db1");
    // With its own controller dead already, taking db3 down costs nothing more.
    bench.hosts = vec![host(3)];
    bench.goes(Gate::ControllerQuorum);
    bench.hosts = vec![host(2)];
    bench.moment = GatePhase::Permit;
    bench.holds(Gate::ControllerQuorum, Code::QuorumAtRisk, "db2");
    // Two hosts can never do it.
    let mut bench = GateFixture::new(2);
    bench.moment = GatePhase::Permit;
    bench.stops(Gate::ControllerQuorum, Code::QuorumAtRisk, "db1");
    // Five can, with one down.
    let mut bench = GateFixture::new(5);
    bench.node_down("ctl5");
    bench.goes(Gate::ControllerQuorum);
}

#[test]
fn a_controller_that_does_not_answer_directly_does_not_count() {
    let mut bench = GateFixture::new(3);
    if let Observed::Known(nodes) = &mut bench.cluster().nodes {
        nodes[0].answers = Observed::Known(false);
    }
    bench.stops(Gate::ControllerQuorum, Code::QuorumAtRisk, "db2");
}

#[test]
fn replica_elsewhere_names_the_chunk_and_the_host() {
    let mut bench = GateFixture::new(3);
    bench.chunks().placements[0].current_on = vec![alias("node2")];
    let path = bench.chunks().placements[0].example.clone();
    bench.stops(Gate::ReplicaElsewhere, Code::ReplicaAtRisk, &path);
    let found = bench.ask(Gate::ReplicaElsewhere);
    assert!(found.reasons()[0].evidence.contains("`db2`"), "{found:?}");
    bench.hosts = vec![host(1)];
    bench.goes(Gate::ReplicaElsewhere);
    // A replica on a node that is down, or that is outdated, is none.
    let mut bench = GateFixture::new(3);
    bench.node_down("node3");
    bench.stops(Gate::ReplicaElsewhere, Code::ReplicaAtRisk, "/db/");
    // Chunks that were counted and not placed are somewhere.
    let mut bench = GateFixture::new(3);
    bench.chunks().placements.pop();
    bench.holds(Gate::ReplicaElsewhere, Code::FactUnknown, "trade");
}

#[test]
fn a_host_of_which_nothing_runs_takes_no_replica_away() {
    let mut bench = GateFixture::new(3);
    bench.hosts = vec![host(2)];
    bench.chunks().placements[0].current_on.clear();
    let ends = |bench: &mut GateFixture, name: &str| {
        let nodes = &mut bench.host(2).nodes;
        let node = nodes.iter_mut().find(|node| node.spec.alias == alias(name)).unwrap();
        node.process = ProcessState::Absent;
        bench.node_down(name);
    };
    let way = "end its other nodes too";
    assert!(!bench.ask(Gate::ReplicaElsewhere).reasons()[0].remedy.contains(way));
    ends(&mut bench, "node2");
    bench.stops(Gate::ReplicaElsewhere, Code::ReplicaAtRisk, "/db/");
    let found = bench.ask(Gate::ReplicaElsewhere);
    assert!(found.reasons()[0].remedy.contains(way), "{found:?}");
    ends(&mut bench, "agent2");
    ends(&mut bench, "ctl2");
    bench.goes(Gate::ReplicaElsewhere);
    // Any other host would be one more that is down.
    bench.hosts = vec![host(1)];
    bench.stops(Gate::ReplicaElsewhere, Code::ReplicaAtRisk, "/db/");
}

#[test]
fn a_scan_that_is_rationed_may_be_older_than_other_facts() {
    let mut bench = GateFixture::new(3);
    let now_ms = bench.world.now_ms;
    let seen = bench.world.view.clusters.get_mut(&cluster()).unwrap();
    let chunks = seen.chunks.as_mut().unwrap();
    chunks.scanned_ms = now_ms - 3_000;
    bench.chunks().scan_ms = 10;
    bench.holds(Gate::ReplicaElsewhere, Code::FactStale, "trade");
    bench.chunks().scan_ms = 100;
    bench.goes(Gate::ReplicaElsewhere);
}

#[test]
fn partition_capacity_may_be_overridden_and_quorum_may_not() {
    let mut bench = GateFixture::new(3);
    bench.cluster().replication_factor = Observed::Known(3);
    bench.stops(Gate::PartitionCapacity, Code::PartitionCapacity, "db1");
    for gate in ["partition-capacity", "controller-quorum", "replica-elsewhere"] {
        bench.overrides.push(Override {
            gate: gate.into(),
            reason: "no new partitions tonight".to_owned(),
            by: "ann".to_owned(),
        });
    }
    assert!(bench.find(Gate::PartitionCapacity).1);
    bench.node_down("ctl3");
    assert!(!bench.find(Gate::ControllerQuorum).1);
    bench.chunks().placements[0].current_on.clear();
    assert!(!bench.find(Gate::ReplicaElsewhere).1);
    let mut bench = GateFixture::new(3);
    bench.cluster().reliability_level = unknown();
    bench.holds(Gate::PartitionCapacity, Code::FactUnknown, "trade");
}

#[test]
fn with_level_0_replicas_may_share_a_host() {
    // Two hosts stay, each with one data node; a second data node on db1 makes three nodes.
    let mut bench = GateFixture::new(3);
    bench.cluster().replication_factor = Observed::Known(2);
    bench.cluster().reliability_level = Observed::Known(0);
    bench.goes(Gate::PartitionCapacity);
    bench.node_down("node1");
    bench.stops(Gate::PartitionCapacity, Code::PartitionCapacity, "db2");
}

#[test]
fn no_override_exists_for_the_rules_that_have_none() {
    for gate in Gate::ALL {
        let hard = ["S1", "S2", "S3", "S6", "S8", "S12"].contains(&gate.rule());
        assert!(!(hard && gate.is_overridable()), "{}", gate.name());
        assert_eq!(Gate::from_name(gate.name()), Some(gate));
    }
    for gate in [Gate::ControllerQuorum, Gate::RaftGroups, Gate::ReplicaElsewhere] {
        assert!(!gate.is_overridable());
    }
    let names: BTreeSet<_> = Gate::ALL.iter().map(|g| g.name()).collect();
    assert_eq!(names.len(), Gate::ALL.len());
}

#[test]
fn controllers_caught_up_wants_time_agreement_and_start_markers() {
    let mut bench = GateFixture::new(3);
    bench.goes(Gate::ControllersCaughtUp);
    let now_ms = bench.world.now_ms;
    let votes = |bench: &mut GateFixture, since| {
        let seen = bench.world.view.clusters.get_mut(&cluster()).unwrap();
        seen.votes.insert(alias("ctl2"), (alias("ctl1"), since));
    };
    votes(&mut bench, now_ms - 1_599);
    bench.holds(Gate::ControllersCaughtUp, Code::NotCaughtUp, "ctl2");
    votes(&mut bench, now_ms - 1_600);
    bench.goes(Gate::ControllersCaughtUp);
    let seen = bench.world.view.clusters.get_mut(&cluster()).unwrap();
    seen.votes.insert(alias("ctl2"), (alias("ctl3"), 0));
    bench.holds(Gate::ControllersCaughtUp, Code::NotCaughtUp, "ctl2");
    let mut bench = GateFixture::new(3);
    bench.host(3).nodes[0].start_marker = Some(Observed::Known(false));
    bench.goes(Gate::ControllersCaughtUp);
    bench.host(3).nodes[0].ready = Observed::Known(false);
    bench.holds(Gate::ControllersCaughtUp, Code::NotCaughtUp, "ctl3");
    bench.host(3).nodes[0].start_marker = Some(unknown());
    bench.holds(Gate::ControllersCaughtUp, Code::NotCaughtUp, "ctl3");
}

#[test]
fn controllers_that_elect_more_slowly_are_given_more_time() {
    let mut bench = GateFixture::new(3);
    let settled_for = |bench: &mut GateFixture, ms: u64| {
        let since_ms = bench.world.now_ms - ms;
        let seen = bench.world.view.clusters.get_mut(&cluster()).unwrap();
        seen.votes.values_mut().for_each(|(_, since)| *since = since_ms);
    };
    settled_for(&mut bench, 1_600);
    bench.goes(Gate::ControllersCaughtUp);
    // Half as long again as the usual tick.
    bench.cluster().election_tick = Observed::Known(1_200);
    bench.holds(Gate::ControllersCaughtUp, Code::NotCaughtUp, "ctl2");
    settled_for(&mut bench, 2_400);
    bench.goes(Gate::ControllersCaughtUp);
}

#[test]
fn chunks_settled_knows_recovering_stuck_and_strange_ones() {
    let mut bench = GateFixture::new(3);
    bench.chunks().placements[1].state = "RECOVERING".into();
    bench.holds(Gate::ChunksSettled, Code::ChunksRecovering, "/db/");
    bench.chunks().placements[1].state = "CONSTRUCTING".into();
    bench.goes(Gate::ChunksSettled);
    bench.chunks().placements[1].state = "MELTING".into();
    bench.holds(Gate::ChunksSettled, Code::FactUnknown, "/db/");
    let mut bench = GateFixture::new(3);
    // Too many in construction to be listed: the state of each one is known all the same.
    bench.chunks().truncated = true;
    bench.goes(Gate::ChunksSettled);
    bench.chunks().total += 1;
    bench.holds(Gate::ChunksSettled, Code::FactUnknown, "trade");
}

#[test]
fn replicas_whole_passes_with_more_chunks_than_the_state_lists() {
    let mut bench = GateFixture::new(3);
    bench.policy.baseline_max = 3;
    let short = |id: usize| grayfin_types::cluster::UnsettledChunk {
        id: format!("c{id}"),
        path: format!("/db/c{id}"),
        state: "COMPLETE".into(),
        version: 1,
        replica_count: 1,
    };
    bench.chunks().unsettled = (0..4).map(short).collect();
    let many = UnderReplicatedChunks {
        chunks: 1_000_000,
        complete: 1_000_000,
        ..UnderReplicatedChunks::default()
    };
    bench.chunks().under_replicated = Some(many);
    bench.goes(Gate::ReplicasWhole);
}

#[test]
fn recovery_idle_wants_no_task() {
    let mut bench = GateFixture::new(3);
    bench.cluster().recovery_tasks = Observed::Known(2);
    bench.holds(Gate::RecoveryIdle, Code::RecoveryRunning, "trade");
    bench.cluster().recovery_tasks = unknown();
    bench.holds(Gate::RecoveryIdle, Code::FactUnknown, "trade");
}

#[test]
fn versions_wants_every_node_of_the_host_by_its_own_agent() {
    let mut bench = GateFixture::new(3);
    bench.hosts = vec![host(2)];
    bench.holds(Gate::Versions, Code::VersionNotReached, "node2");
    for node in &mut bench.host(2).nodes {
        node.version = Observed::Known(version(NEW));
    }
    bench.goes(Gate::Versions);
    bench.host(2).nodes[0].version = unknown();
    bench.holds(Gate::Versions, Code::VersionNotReached, "ctl2");
    bench.host(2).nodes[0].version = Observed::Known(version("2.00.8.12_JIT"));
    bench.holds(Gate::Versions, Code::VersionNotReached, "ctl2");
    bench.host(2).nodes[0].version = Observed::Known(version(NEW));
    bench.host(2).nodes[1].ready = Observed::Known(false);
    bench.holds(Gate::Versions, Code::VersionNotReached, "agent2");
}

#[test]
fn a_node_that_ended_is_named_once_and_with_the_end_of_its_log() {
    let mut bench = GateFixture::new(3);
    for answers in [Observed::Known(false), unknown(), Observed::Known(true)] {
        bench.node_down("node3");
        let Observed::Known(nodes) = &mut bench.cluster().nodes else { panic!("no nodes") };
        let known = nodes.iter_mut().find(|node| node.spec.alias.as_str() == "node3");
        known.unwrap().answers = answers;
        let nodes = &mut bench.host(3).nodes;
        let node = nodes.iter_mut().find(|node| node.spec.alias.as_str() == "node3").unwrap();
        node.process = ProcessState::Absent;
        node.last_words = "`/ddb/log/node3.log` says: <ERROR> :No space left".to_owned();
        let found = bench.ask(Gate::NodesUp);
        let [reason] = found.reasons() else { panic!("{found:?}") };
        assert!(reason.evidence.ends_with("says: <ERROR> :No space left"), "{reason:?}");
    }
}
