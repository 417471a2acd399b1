//! Sessions of host agents, as the view knows them.

use std::collections::BTreeMap;

use grayfin_coordinator_core::{View, view::AgentConnection};
use grayfin_types::{HostId, LedgerId, plan::CanarySpec};

use crate::support::{model::cluster, world::World};

#[test]
fn sessions_that_overlap_leave_the_newest_one_connected() {
    let host = HostId::new("db1").expect("a name");
    let connection = |session| AgentConnection {
        session,
        since_ms: 0,
        ledger_id: LedgerId::new("ledger").expect("an id"),
        fences: BTreeMap::new(),
    };
    // However the beginnings and ends of two sessions mix.
    for order in [[1, 2], [2, 1]] {
        let mut view = View::default();
        order.into_iter().for_each(|session| view.on_connected(&host, connection(session)));
        view.on_disconnected(&host, 1, 5);
        assert!(view.is_connected(&host), "{order:?}");
        view.on_disconnected(&host, 2, 6);
        assert!(!view.is_connected(&host), "{order:?}");
    }
}

/// Its process counts them from the beginning.
#[test]
fn the_looks_of_an_observer_that_was_restarted_are_taken_at_once() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until("the cluster is seen", |w| w.view.clusters[&cluster()].facts.is_some());
    let observer = world.view.clusters[&cluster()].observer.clone().expect("somebody looks").host;
    world.disconnect(&observer);
    world.connect(&observer);
    let facts = world.model.cluster_facts(&observer, 1, world.now_ms);
    assert!(world.view.ingest_cluster_facts(&world.state, facts, world.now_ms));
}
