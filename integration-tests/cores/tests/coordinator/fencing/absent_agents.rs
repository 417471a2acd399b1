//! A host without a session gets one remedy, which fits its cause.

use std::collections::BTreeSet;

use grayfin_coordinator_core::{
    advice::absent_agents::{confirmed_addresses, expired_certificate_remedy, former_name_refusal},
    gates::Gate,
    state::JoinRecord,
    status_view::lists,
};
use grayfin_types::{Code, plan::CanarySpec};

use crate::support::{
    bench::{GateFixture, unknown},
    model::{cluster, host},
    world::{World, request},
};

/// The remedies that preflight gives for missing host agents.
fn remedies(world: &World) -> BTreeSet<String> {
    let findings = world.plan(&request(CanarySpec::Off)).findings;
    let reasons = findings.iter().flat_map(|it| it.decision.reasons());
    reasons.filter(|why| why.code == Code::AgentMissing).map(|why| why.remedy.to_string()).collect()
}

/// Records that db3 has joined with the address of its nodes, and returns that.
fn join_db3(bench: &mut GateFixture) -> String {
    let address = bench.host(3).nodes[0].spec.address.clone();
    let record = JoinRecord { addresses: [address.clone()].into(), ..JoinRecord::default() };
    bench.world.state.joining.hosts.insert(host(3), record);
    address
}

#[test]
fn every_check_names_the_refusal_of_a_host_agent_and_none_declares_it_dead() {
    let mut world = GateFixture::new(3).world;
    world.disconnect(&host(2));
    assert!(remedies(&world).iter().any(|it| it.contains("declare-dead")));

    world.view.coordinator.refusals.insert(host(2), "it has expired".to_owned());
    assert_eq!(remedies(&world), ["it has expired".to_owned()].into());
}

#[test]
fn an_expired_host_joins_again_where_that_works() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until("db2 is locked", |w| w.held() == Some(host(2)));
    let remedy = |number, join_address| {
        expired_certificate_remedy(&world.state, &world.state.hosts[&host(number)], join_address)
    };
    assert!(remedy(3, Some("c:1")).contains("join --replace c:1"));
    assert!(remedy(3, None).contains("pki issue") && remedy(2, Some("c:1")).contains("pki issue"));
}

#[test]
fn a_host_whose_nodes_another_name_has_is_to_be_removed() {
    let mut bench = GateFixture::new(4);
    let nodes = bench.host(3).nodes.clone();
    bench.host(4).nodes = nodes;
    let world = &mut bench.world;
    world.disconnect(&host(3));

    let remedy =
        "its machine has joined again as `db4`: type `grayfin host remove db3 --reason REASON`";
    assert_eq!(remedies(world), [remedy.to_owned()].into());
    assert_eq!(lists::hosts(&world.state, &world.view, world.now_ms)[2].problems[0].detail, remedy);
}

#[test]
fn a_new_name_is_refused_only_for_the_address_of_an_absent_host_of_its_cluster() {
    let mut bench = GateFixture::new(3);
    let addresses = [join_db3(&mut bench)];
    let refusal = |world: &World, number, cluster| {
        former_name_refusal(&world.state, &world.view, &host(number), &[cluster].into(), &addresses)
    };
    let world = &mut bench.world;
    assert_eq!(refusal(world, 9, cluster()), None);

    world.disconnect(&host(3));
    for _ in 0..2 {
        assert!(refusal(world, 9, cluster()).unwrap().starts_with("this server was `db3`"));
        assert_eq!(refusal(world, 3, cluster()), None);
        assert_eq!(refusal(world, 9, "far".parse().unwrap()), None);
        // The next leader knows only the address of the join.
        world.restart_coordinator();
    }
}

#[test]
fn the_last_report_of_a_copy_does_not_give_its_original_away() {
    let mut bench = GateFixture::new(4);
    join_db3(&mut bench);
    let nodes = bench.host(4).nodes.clone();
    let addresses = [nodes[0].spec.address.clone()];
    bench.host(3).nodes = nodes;
    let world = &mut bench.world;
    world.disconnect(&host(3));

    let clusters = [cluster()].into();
    let refusal = former_name_refusal(&world.state, &world.view, &host(4), &clusters, &addresses);
    assert_eq!(refusal, None);
    assert!(!remedies(world).iter().any(|it| it.contains("host remove")));
}

#[test]
fn the_address_of_a_join_counts_until_the_host_has_moved() {
    let mut bench = GateFixture::new(3);
    let address = join_db3(&mut bench);
    let confirmed = |world: &World| confirmed_addresses(&world.state, &world.view, &host(3));
    assert_eq!(confirmed(&bench.world), [address].into());

    // It had joined with an address that nobody has now, or that db2 has.
    for former in ["10.9.9.9".to_owned(), bench.host(2).nodes[0].spec.address.clone()] {
        bench.world.state.joining.hosts.get_mut(&host(3)).unwrap().addresses = [former].into();
        assert_eq!(confirmed(&bench.world), BTreeSet::new());
    }
}

#[test]
fn a_host_agent_that_cannot_read_the_list_of_nodes_is_not_told_to_join() {
    let mut bench = GateFixture::new(4);
    bench.host(4).nodes.clear();
    assert_eq!(bench.ask(Gate::NodesClaimed).reasons()[0].code, Code::NodeUnclaimed);

    bench.host(4).nodes_digest = unknown();
    bench.holds(Gate::NodesClaimed, Code::FactUnknown, "db4");
}
