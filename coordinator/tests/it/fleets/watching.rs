//! Clusters after their upgrade: they are watched, and a node that goes down there stops all others.

use grayfin_coordinator_core::{
    advice::notifications::WaitTracker, fleet, state::fleet::FleetRolloutAction,
};
use grayfin_types::{
    Code, HostId, NodeAlias,
    fleet::{ClusterState, FleetRolloutState},
    host::{HostFacts, NodeFacts, ProcessState},
};

use super::{
    fleet_rollouts::WAVES,
    world::{FleetWorld, HOUR, MINUTE, cluster},
};

const NOW: &str = "2026-12-21T10:00:00Z";

const SECOND: u64 = 1_000;

/// The host agent of a cluster's first host sees three nodes, of which one may have no process.
pub(super) fn see(world: &mut FleetWorld, name: &str, down: Option<&str>) {
    let model = crate::world::World::new(&["db1"]);
    let facts = model.host_facts(&HostId::new("db1").unwrap());
    let node = facts.nodes.first().unwrap().clone();
    let nodes = ["n1", "n2", "n3"].map(|alias| {
        let mut node = node.clone();
        node.spec.alias = NodeAlias::new(alias).unwrap();
        let absent = down == Some(alias);
        NodeFacts { process: if absent { ProcessState::Absent } else { node.process }, ..node }
    });
    let host = world.sites[&cluster(name)].hosts[0].clone();
    let facts = HostFacts { cluster: cluster(name), host, nodes: nodes.to_vec(), ..facts };
    world.view.ingest_host_facts(&world.state, facts, world.now_ms);
}

pub(super) fn watched() -> FleetWorld {
    let mut world = FleetWorld::new(NOW, &[("a", 3), ("b", 3), ("c", 3)]);
    world.declare(WAVES);
    world.launch("careful");
    world.until("the first wave to be done", |it| {
        it.of("a") == ClusterState::Soaking && it.of("b") == ClusterState::Soaking
    });
    world
}

#[test]
fn a_node_that_goes_down_after_the_upgrade_speaks_against_the_version() {
    let mut world = watched();
    see(&mut world, "a", Some("n2"));
    world.pass(30 * SECOND);
    world.pass(30 * SECOND);
    assert_ne!(world.status().state, FleetRolloutState::Halted, "it may only have been restarted");
    world.pass(30 * SECOND);
    let status = world.status();
    assert_eq!(
        (status.state, status.code),
        (FleetRolloutState::Halted, Some(Code::FleetRolloutHeld))
    );
    let text = "a speaks against 2.00.16.2: `n2` was upgraded to 2.00.16.2 and has gone down since";
    assert_eq!(status.text, text);
}

#[test]
fn a_node_of_an_upgraded_host_counts_while_other_hosts_wait() {
    let mut world = FleetWorld::new(NOW, &[("a", 3), ("b", 3)]);
    world.launch("");
    world.until("the second host", |it| it.begun.len() == 2);
    see(&mut world, "a", Some("n1"));
    world.pass(MINUTE);
    world.pass(MINUTE);
    assert_eq!(world.status().state, FleetRolloutState::Halted);
    world.pass(HOUR);
    assert_eq!(world.begun.len(), 2, "no other host begins");
}

#[test]
fn nodes_that_are_restarted_one_after_the_other_speak_against_nothing() {
    let mut world = watched();
    for down in [Some("n1"), Some("n2"), Some("n3"), None] {
        see(&mut world, "a", down);
        world.pass(40 * SECOND);
    }
    assert_ne!(world.status().state, FleetRolloutState::Halted);
}

#[test]
fn nodes_that_nobody_has_started_since_a_reboot_hold_the_watch_and_speak_against_nothing() {
    let mut world = watched();
    see(&mut world, "a", None);
    see(&mut world, "a", Some("n2"));
    let host = world.sites[&cluster("a")].hosts[0].clone();
    let mut facts = world.view.facts(&host, &cluster("a")).unwrap().value.clone();
    facts.boot_id = "the next one".to_owned();
    world.view.ingest_host_facts(&world.state, facts, world.now_ms);
    for _ in 0..3 {
        world.pass(HOUR);
    }
    let status = world.status();
    assert_ne!(status.state, FleetRolloutState::Halted);
    assert!(status.text.ends_with("; `n2` of `a` does not run"), "{}", status.text);

    let blocker = fleet::soak_blocker(&world.state, &world.view, world.now_ms);
    let mut waits = WaitTracker::default();
    let notification = waits.overdue_fleet_notification(&world.state, blocker.as_deref(), 0, 0);
    assert!(notification.unwrap().text.ends_with("waits in a soak: `n2` of `a` does not run"));

    see(&mut world, "a", None);
    world.until("the approval", |it| it.status().code == Some(Code::ApprovalMissing));
}

#[test]
fn a_cluster_that_comes_after_its_wave_is_watched_before_the_campaign_ends() {
    let mut world = FleetWorld::new(NOW, &[("a", 3), ("b", 3), ("c", 3)]);
    world.declare(WAVES);
    world.disconnect(&cluster("b"));
    world.launch("careful");
    world.until("the approval", |it| it.status().code == Some(Code::ApprovalMissing));
    world.steer(FleetRolloutAction::Approve);
    world.until("the next wave", |it| it.of("c") == ClusterState::Running);
    world.connect(&cluster("b"));
    world.until("the late one", |it| it.of("b") == ClusterState::Soaking);
    let began_ms = world.now_ms;
    world.pass(HOUR);
    assert_eq!(world.status().text, "3 clusters on 2.00.16.2; 1 still watched");
    world.until("the end", |it| it.status().state == FleetRolloutState::Succeeded);
    assert!(world.now_ms - began_ms >= 2 * HOUR);
}
