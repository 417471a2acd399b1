//! Fleet rollouts that cannot continue: whose fault it is, and what leads on.

use grayfin_coordinator_core::{
    Cmd, Response,
    fleet::start_blocker,
    state::{fleet::FleetRolloutAction, rollout::RolloutStart},
};
use grayfin_types::{
    Code, RolloutId,
    fleet::{ClusterState, ClusterStatus, FleetRolloutState, Strategy},
    host::ProcessState,
    plan::{HostPlan, Plan},
};

use super::{
    fleet_rollouts::WAVES,
    watching,
    world::{FleetWorld, MINUTE, cluster, reason, target},
};

const NOW: &str = "2026-12-21T10:00:00Z";

#[test]
fn a_node_that_goes_down_after_the_upgrade_is_named_with_the_end_of_its_log() {
    let mut world = watching::watched();
    watching::see(&mut world, "a", Some("n2"));
    let host = world.sites[&cluster("a")].hosts[0].clone();
    let mut facts = world.view.facts(&host, &cluster("a")).unwrap().value.clone();
    let ended = facts.nodes.iter_mut().find(|node| node.process == ProcessState::Absent);
    ended.unwrap().last_words = "`/ddb/log/n2.log` says: <ERROR> :Bad alloc".to_owned();
    world.view.ingest_host_facts(&world.state, facts, world.now_ms);
    for _ in 0..3 {
        world.pass(MINUTE);
    }
    let status = world.status();
    assert_eq!(status.state, FleetRolloutState::Halted);
    assert!(status.text.ends_with("down since; `/ddb/log/n2.log` says: <ERROR> :Bad alloc"));
}

/// Returns how cluster `b` stands, which is in the first wave.
fn b(world: &FleetWorld) -> ClusterStatus {
    let status = world.status();
    let mut clusters = status.waves.into_iter().flat_map(|wave| wave.clusters);
    clusters.find(|it| it.cluster == cluster("b")).unwrap()
}

#[test]
fn a_cluster_that_waits_for_a_rollout_names_the_command_that_shows_it() {
    const ALL: &str =
        "[cluster.a]\nnever_with = [\"b\"]\n[strategy.all]\nwaves = [{ at_once = 3 }]";
    let mut world = FleetWorld::new(NOW, &[("a", 3), ("b", 3), ("c", 3)]);
    world.declare(ALL);
    world.launch("all");
    world.until("its partner", |it| b(it).code == Some(Code::PartnerBusy));
    let id = world.state.active_rollout(&cluster("a")).unwrap().id.clone();
    assert!(b(&world).remedy.ends_with(&format!("`grayfin rollout status {id}`")));

    // Somebody upgrades it without the fleet rollout.
    let mut world = FleetWorld::new(NOW, &[("a", 3), ("b", 3)]);
    let hosts = world.sites[&cluster("b")].hosts.iter().cloned().map(HostPlan::minimal).collect();
    let start = RolloutStart {
        request_id: "own".to_owned(),
        rollout: RolloutId::new("own").unwrap(),
        plan: Plan::minimal(cluster("b"), target(), hosts),
        findings: Vec::new(),
        by: "ann".to_owned(),
    };
    let answer = world.apply(Cmd::Start(Box::new(start)));
    assert!(matches!(answer, Response::Started { .. }), "{answer:?}");
    world.declare("[strategy.all]\nwaves = [{ at_once = 2 }]");
    world.launch("all");
    world.until("the other rollout", |it| b(it).code == Some(Code::ClusterBusy));
    assert!(b(&world).remedy.starts_with("`grayfin rollout status own`"));
}

#[test]
fn a_campaign_keeps_the_strategy_that_it_began_with() {
    let mut world = FleetWorld::new(NOW, &[("a", 3), ("b", 3), ("c", 3)]);
    world.declare(WAVES);
    world.launch("careful");
    world.until("the first wave", |it| !it.begun.is_empty());
    world.declare("[strategy.careful]\nwaves = [{ at_once = 3 }]");
    world.until("the approval", |it| it.status().code == Some(Code::ApprovalMissing));
    assert!(world.begun.iter().all(|(_, of)| *of != cluster("c")));
}

#[test]
fn a_bad_version_halts_the_fleet_rollout_however_many_failures_are_tolerated() {
    let next_begins = |code| {
        let mut world = FleetWorld::new(NOW, &[("a", 3), ("b", 4), ("c", 5)]);
        world.declare("[strategy.s]\nwaves = [{ at_once = 2, tolerate = 5 }]");
        world.sites.get_mut(&cluster("a")).unwrap().halts = Some(code);
        assert_eq!(world.launch("s"), Response::Done);
        for _ in 0..120 {
            world.pass(MINUTE);
        }
        let begins = world.begun.iter().any(|(_, it)| *it == cluster("c"));
        assert_eq!(world.status().state == FleetRolloutState::Halted, !begins, "{code}");
        begins
    };
    assert!(next_begins(Code::DiskTooSmall), "a fault of the site is tolerated");
    for code in [Code::NodeExited, Code::NotServing, Code::NodeSlow, Code::WritesRefused] {
        assert!(!next_begins(code), "{code}");
    }
}

fn fail_a_host(world: &mut FleetWorld, name: &str) {
    let host = world.sites[&cluster(name)].hosts[0].clone();
    let failure = serde_json::json!({
        "rollout": "earlier", "host": host, "version": "2.00.8.11", "at_ms": 0, "code": "GF0423", "evidence": "",
    });
    let hosts = serde_json::json!({ host.as_str(): { "failure": failure, "entries": [failure], "nodes": [], "codes": [] } });
    let failures = serde_json::json!({ "hosts": hosts, "versions": [] });
    world.state.failures.insert(cluster(name), serde_json::from_value(failures).unwrap());
}

#[test]
fn a_cluster_with_a_failed_host_goes_first_within_its_wave() {
    let mut world = FleetWorld::new(NOW, &[("a", 3), ("b", 3), ("c", 3)]);
    fail_a_host(&mut world, "c");
    world.declare("[strategy.s]\nwaves = [{ take = 1 }, { at_once = 1 }]");
    world.launch("s");
    world.until("the repair", |it| it.of("c") == ClusterState::Running);
    assert_eq!(
        ["a", "b"].map(|name| world.of(name)),
        [ClusterState::Succeeded, ClusterState::Waiting]
    );
}

#[test]
fn a_left_down_host_that_would_block_an_earlier_wave_refuses_the_start() {
    for (failed, partner, is_left_down, is_refused) in [
        ("c", "a", true, true),
        ("c", "b", true, false),
        ("c", "a", false, false),
        ("a", "c", true, false),
    ] {
        let mut world = FleetWorld::new(NOW, &[("a", 3), ("b", 3), ("c", 3)]);
        fail_a_host(&mut world, failed);
        for record in world.state.failures.get_mut(&cluster(failed)).unwrap().hosts.values_mut() {
            record.left_down = is_left_down.then_some(grayfin_types::Token(0));
        }
        world.declare(&format!("[cluster.{failed}]\nnever_with = [\"{partner}\"]"));
        let refusal = start_blocker(&world.state, &Strategy::builtin());
        assert_eq!(
            refusal.map(|it| it.ends_with("`grayfin rollout repair c`")),
            is_refused.then_some(true)
        );
    }
}

#[test]
fn a_cluster_that_waits_for_the_repair_of_a_shared_machine_does_not_halt_the_fleet_rollout() {
    let mut world = FleetWorld::new(NOW, &[("a", 3), ("c", 3)]);
    fail_a_host(&mut world, "c");
    let host = world.sites[&cluster("c")].hosts[0].clone();
    let mut hosts = serde_json::to_value(&world.state.hosts).unwrap();
    hosts[host.as_str()]["clusters"] = serde_json::json!(["a", "c"]);
    let (shared, own) = (serde_json::from_value(hosts).unwrap(), world.state.hosts.clone());
    let failures = world.state.failures.get_mut(&cluster("c")).unwrap();
    failures.hosts.get_mut(&host).unwrap().left_down = Some(grayfin_types::Token(0));
    world.state.hosts = shared;
    let blocked = Some((reason(Code::HostLeftDown), true));
    world.sites.get_mut(&cluster("a")).unwrap().against = blocked;
    world.declare("[strategy.s]\nwaves = [{ at_once = 1 }]");
    world.launch("s");
    world.until("the repair", |it| it.of("c") == ClusterState::Running);
    let status = world.status();
    assert_eq!((status.state, status.remedy.as_str()), (FleetRolloutState::Running, ""));

    (world.state.hosts, world.sites.get_mut(&cluster("a")).unwrap().against) = (own, None);
    world.state.failures.clear();
    world.until("its end", |it| it.status().state == FleetRolloutState::Succeeded);
}

#[test]
fn a_failed_host_does_not_take_its_cluster_past_an_approval() {
    let mut world = FleetWorld::new(NOW, &[("a", 3), ("b", 3), ("c", 3), ("d", 3), ("e", 3)]);
    fail_a_host(&mut world, "e");
    world.declare(WAVES);
    world.launch("careful");
    world.until("the approval", |it| it.status().code == Some(Code::ApprovalMissing));
    assert_eq!(world.of("e"), ClusterState::Waiting);
    world.steer(FleetRolloutAction::Approve);
    world.until("the repair", |it| it.of("e") == ClusterState::Running);
    assert_eq!(world.of("d"), ClusterState::Waiting);
}
