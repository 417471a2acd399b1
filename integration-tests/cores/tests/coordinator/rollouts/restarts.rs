//! A rolling restart is a rollout without a package. The order of hosts is db2, db3, db1.

use grayfin_coordinator_core::{
    gates::{Gate, failures},
    state::commands::{ControlAction, Response},
};
use grayfin_types::{
    Code,
    events::EventBody,
    host::{HostFacts, PendingSetting, UncomparedNode},
    ids::NodeRole,
    plan::{PlanRequest, PlanResponse, UPGRADE_FALLBACK},
    reason::Observed,
    rollout::RolloutState,
    step::Step,
};

use crate::{
    new_version::serving::{CANARY, started},
    support::{
        agent::Fault,
        model::{NEW, OLD, host, version},
        probes::FAST,
        world::{World, request},
    },
};

pub(crate) fn restart(hosts: &[usize]) -> PlanRequest {
    let restart = Some(hosts.iter().copied().map(host).collect());
    PlanRequest { target: String::new(), restart, ..request(CANARY) }
}

fn start_counts(world: &World) -> Vec<u64> {
    (1..=3).map(|it| world.model.of_host(&host(it)).map(|n| n.start_ticks).min().unwrap()).collect()
}

fn codes(answer: &PlanResponse) -> Vec<Code> {
    failures(&answer.findings).iter().map(|why| why.code).collect()
}

#[test]
fn every_host_is_backed_up_and_restarted_once_and_nothing_is_replaced() {
    let mut world = started(&restart(&[]), |_| FAST);
    world.finish(RolloutState::Succeeded);
    assert_eq!((world.granted(), start_counts(&world)), ([2, 3, 1].map(host).into(), vec![2; 3]));
    let has = |step| {
        world.bodies().any(|it| matches!(it, EventBody::Reported { report } if report.step == step))
    };
    assert_eq!((has(Step::Backup), has(Step::Upgrade)), (true, false));
    assert!(world.model.nodes.iter().all(|node| node.version == version(OLD)));
    assert!(world.state.proofs.candidates.is_empty());
    assert_eq!(world.screen().now, "done, 3 hosts restarted");
}

#[test]
fn only_named_hosts_are_restarted_and_judged() {
    // A node of a host that is not named fails all along.
    let mut world = started(&restart(&[1]), |node| FAST.filter(|_| node.host != host(3)));
    world.finish(RolloutState::Succeeded);
    assert_eq!((start_counts(&world), world.halts()), (vec![2, 1, 1], 0));
    assert_eq!(codes(&world.plan(&restart(&[1, 9]))), [Code::BadRequest]);
}

#[test]
fn a_host_that_does_not_start_halts_it_and_a_retry_continues() {
    let mut world = started(&restart(&[]), |_| FAST);
    world.agents.get_mut(&host(2)).unwrap().fault = Some(Fault::Fail(Step::Start));
    let why = world.until_halted();
    world.steps(300);
    assert_eq!(world.granted(), [host(2)]);
    assert!(!why.evidence.contains("roll back"), "{why:?}");
    assert!(world.status().ways_out.unwrap().ways[0].title.contains("wrong setting"));
    let refused = world.control(ControlAction::RollbackHost);
    assert!(matches!(refused, Response::Refused { code: Code::WrongState, .. }), "{refused:?}");
    world.agents.get_mut(&host(2)).unwrap().fault = None;
    world.follow_remedy(&why, ControlAction::Retry);
    world.finish(RolloutState::Succeeded);
}

#[test]
fn a_restarted_node_that_fails_halts_it_and_the_remedy_names_the_remaining_hosts() {
    let mut world = started(&restart(&[]), |node| FAST.filter(|_| node.start_ticks == 1));
    let why = world.until_halted();
    assert_eq!((why.code, world.granted()), (Code::NotServing, vec![host(2)]));
    let rest =
        "`grayfin rollout restart trade --host db2 --host db1 --host db3 --override serves=REASON";
    assert!(world.advice(&why).contains(rest), "{}", world.advice(&why));
}

#[test]
fn mixed_versions_are_refused() {
    let mut world = World::new(3);
    let upgraded = world.model.nodes.iter_mut().filter(|node| node.host == host(2));
    upgraded.for_each(|node| node.version = version(NEW));
    let answer = world.start(&restart(&[]));
    assert_eq!(codes(&answer), [Code::VersionsMixed]);
    assert!(failures(&answer.findings)[0].remedy.contains(&format!("trade --to {NEW}`")));
}

pub(crate) fn facts(world: &mut World) -> &mut HostFacts {
    let seen = world.view.hosts.get_mut(&host(2)).unwrap().facts.values_mut().next().unwrap();
    &mut std::sync::Arc::make_mut(seen).value
}

fn pending(node: &str, key: &str, changes_identity: bool) -> PendingSetting {
    let (running, next) = (Some("a".to_owned()), Some("b".to_owned()));
    let (node, key, source_file) = (node.parse().unwrap(), key.to_owned(), "f".to_owned());
    PendingSetting { node, key, running, next, source_file, changes_identity, caveat: None }
}

#[test]
fn a_changed_setting_is_listed_and_only_a_changed_identity_is_refused() {
    let known = |it| Some(Observed::Known(vec![it]));
    for (settings, expected) in [
        (known(pending("node2", "maxMemSize", false)), vec![]),
        (known(pending("node2", "volumes", true)), vec![Code::NodeWouldChange]),
        (Some(Observed::Unknown("why".to_owned())), vec![Code::FactUnknown]),
        (None, vec![Code::FactUnknown]),
    ] {
        let mut world = World::new(3);
        world.look_around(NEW);
        facts(&mut world).pending_settings = settings;
        assert!(!world.plan(&restart(&[])).preflight.unwrap().notes.concat().contains("no effect"));
        facts(&mut world).ignored_settings = ["workerNum".to_owned()].into();
        let (restart, upgrade) = (world.plan(&restart(&[])), world.plan(&request(CANARY)));
        assert_eq!((codes(&restart), restart.ready), (expected.clone(), expected.is_empty()));
        assert_eq!(upgrade.ready, expected != [Code::NodeWouldChange]);
        if expected.is_empty() {
            let notes = [restart, upgrade].map(|it| it.preflight.unwrap().notes);
            let change = "node2: `maxMemSize` changes from «a» to «b» (f)";
            assert_eq!([&notes[0][0], &notes[1][0]], [change; 2]);
            assert_eq!(notes.map(|it| it[1].starts_with("`workerNum` in the file")), [true, false]);
        }
    }
}

#[test]
fn a_node_that_is_not_compared_hides_no_other_and_only_a_controller_can_be_accepted() {
    for (node, role, unaccepted, accepted) in [
        ("ctl2", NodeRole::Controller, Code::SettingsNotCompared, vec![]),
        ("node2", NodeRole::DataNode, Code::FactUnknown, vec![Code::FactUnknown]),
    ] {
        let mut world = World::new(3);
        world.look_around(NEW);
        let why = "it does not report its settings".to_owned();
        facts(&mut world).uncompared_nodes =
            vec![UncomparedNode { node: node.parse().unwrap(), role, why }];
        let consent =
            |name: &str| PlanRequest { accept_losses: vec![name.to_owned()], ..restart(&[]) };
        assert_eq!(codes(&world.plan(&consent("ctl3/settings"))), [unaccepted]);
        assert_eq!(codes(&world.plan(&consent(&format!("{node}/settings")))), accepted);

        let upgrade = world.plan(&request(CANARY));
        assert!(upgrade.ready && upgrade.preflight.unwrap().notes[0].contains("not compared"));
        facts(&mut world).pending_settings =
            Some(Observed::Known(vec![pending("other2", "volumes", true)]));
        assert_eq!(codes(&world.plan(&request(CANARY))), [Code::NodeWouldChange]);
    }
}

#[test]
fn a_replaced_executable_is_refused() {
    let mut world = World::new(3);
    world.look_around(NEW);
    facts(&mut world).installed = Observed::Unknown("no node runs it".to_owned());
    assert_eq!(codes(&world.plan(&restart(&[]))), [Code::VersionsMixed]);
    assert!(!Gate::SameNodes.is_overridable());
}

#[test]
fn a_downgrade_is_refused_with_the_fallback() {
    let mut world = World::new(3);
    world.look_around(NEW);
    let answer = world.plan(&PlanRequest { target: "2.00.8.1".to_owned(), ..request(CANARY) });
    let why = failures(&answer.findings).into_iter().find(|it| it.code == Code::Downgrade).unwrap();
    assert!(why.remedy.ends_with(UPGRADE_FALLBACK));
}

#[test]
fn a_plugin_of_another_release_stands_against_a_restart_only_if_it_is_used() {
    for (preloaded, expected) in [("odbc", vec![Code::PluginMismatch]), ("zip", vec![])] {
        let mut world = World::new(3);
        world.look_around(NEW);
        facts(&mut world).preloaded_plugins = vec![preloaded.to_owned()];
        facts(&mut world).plugins = Observed::Known(vec![("odbc".to_owned(), "2.00.7".to_owned())]);
        assert_eq!(codes(&world.plan(&restart(&[]))), expected);
    }
}

#[test]
fn a_printed_command_omits_a_start_time_that_has_passed() {
    let (mut world, mut request) = (World::new(3), restart(&[]));
    let at_ms = 2_000_000_000_000;
    request.schedule.not_before =
        Some(grayfin_types::plan::StartTime { at_ms, text: "later".to_owned() });
    assert!(world.start(&request).ready);
    world.abort();
    let command = |wall_ms| {
        grayfin_coordinator_core::advice::operator_actions::suggested_commands(
            &world.state,
            &world.state.rollouts[&world.id],
            wall_ms,
        )
        .remove(0)
    };
    assert_eq!([at_ms - 1, at_ms].map(|it| command(it).contains("--not-before")), [true, false]);
}
