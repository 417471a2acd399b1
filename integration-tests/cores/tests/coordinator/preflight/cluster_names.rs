//! A name is not a cluster.

use grayfin_coordinator_core::{
    Cmd, Response, advice::cluster_names::rename_warnings, gates::Gate, packages::package_lines,
    state::joining::JoinCmd,
};
use grayfin_types::{Code, Generation, host::HostFacts, reason::Observed, rollout::RolloutState};

use crate::{
    new_version::serving::CANARY,
    preflight::packages::add,
    repairs::failures::{aborted_after, records},
    support::{
        bench::GateFixture,
        model::{NEW, OLD, cluster, host, version},
        world::World,
    },
};

fn leave(world: &mut World, number: usize) {
    world.disconnect(&host(number));
    let leave = JoinCmd::Leave { host: host(number), reason: String::new(), by: "ann".to_owned() };
    assert_eq!(world.apply(Cmd::Join(leave)), Response::Done);
}

fn rejoined(facts: &mut HostFacts) {
    facts.agent_status.generation = Generation(2);
}

/// The same aliases on other machines.
fn copy(facts: &mut HostFacts) {
    rejoined(facts);
    let nodes = facts.nodes.iter_mut().map(|it| &mut it.spec);
    nodes.chain(&mut facts.configured).for_each(|it| it.address.push_str(".test"));
}

#[test]
fn the_rollback_target_is_dropped_only_if_every_host_had_left_and_the_controllers_differ() {
    for (leaving, is_copy, keeps_target) in [(3, true, false), (3, false, true), (2, true, true)] {
        let mut world = aborted_after(Code::NodeExited);
        (1..=leaving).for_each(|number| leave(&mut world, number));

        world.tamper = if is_copy { copy } else { rejoined };
        for number in 1..=leaving {
            world.agents.get_mut(&host(number)).unwrap().generation = Generation(2);
            world.connect(&host(number));
        }
        world.look_around(NEW);

        let target = world.state.upgrade_record(&cluster()).map(|it| it.previous);
        assert_eq!(target, keeps_target.then(|| version(OLD)), "{leaving} {is_copy}");
        assert!(records(&world).1, "the failed version stays");
    }
}

#[test]
fn a_changed_name_is_told_its_history_also_after_the_host_has_left() {
    let mut world = aborted_after(Code::NodeExited);
    let warnings = |world: &World, names: &[&str]| {
        let names = names.iter().map(|it| it.parse().unwrap()).collect();
        rename_warnings(&world.state, &host(1), &names, 0).concat()
    };
    let warning = warnings(&world, &["prod"]);
    assert!(["1 rollout", OLD, NEW, "db2"].iter().all(|it| warning.contains(it)), "{warning}");
    assert_eq!(warnings(&world, &["trade", "prod"]), "");

    leave(&mut world, 1);
    assert_eq!(warnings(&world, &["prod"]), warning);
    assert_eq!(warnings(&world, &["trade"]), "");
}

#[test]
fn a_host_of_another_cluster_is_told_to_leave_and_no_file_is_to_be_rewritten() {
    let mut bench = GateFixture::new(3);
    copy(bench.host(1));
    bench.host(1).nodes_digest = Observed::Known("other".to_owned());
    bench.stops(Gate::ConfigEqual, Code::NodesDiffer, "db1");
    assert!(
        bench
            .ask(Gate::ConfigEqual)
            .reasons()
            .iter()
            .all(|it| it.remedy.contains("grayfin-agent leave"))
    );
}

#[test]
fn the_previous_package_is_the_way_back_from_the_start_of_an_upgrade() {
    let mut world = World::started(3, CANARY);
    for version in [OLD, NEW] {
        add(&mut world, &format!("DolphinDB_Linux64_V{version}.zip"), "ab");
    }
    let needs = |world: &World| {
        Vec::from_iter(
            package_lines(&world.state, &world.view).into_iter().map(|it| it.rollback_for),
        )
    };
    assert_eq!(needs(&world), [vec![cluster()], vec![]]);
    world.finish(RolloutState::Succeeded);
    assert_eq!(needs(&world), [vec![cluster()], vec![]]);
}
