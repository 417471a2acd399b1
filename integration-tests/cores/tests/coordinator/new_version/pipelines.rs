//! Replication and stream graphs that worked before a host must work after it. The order of hosts is db2, db3, db1.

use grayfin_coordinator_core::{
    gates::{Gate, failures},
    status_view::lists,
};
use grayfin_types::{
    Code,
    events::EventBody,
    pipelines::{Pipeline, PipelineFacts, PipelineHealth, PipelineId},
    plan::{PlanRequest, PlanResponse},
    reason::Observed,
    rollout::{HostPhase, RolloutState},
    status_view::CheckResult,
};

use crate::{
    new_version::serving::{CANARY, note},
    repairs::failures::{FIX, aborted_after, records},
    support::{
        bench::GateFixture,
        model::{alias, host, version},
        typing::type_command,
        world::{REPAIR, World, request},
    },
};

fn ids() -> [(PipelineId, Code); 3] {
    [
        (PipelineId::ToStandby("s:1".to_owned()), Code::ReplicationStopped),
        (PipelineId::FromMaster, Code::ReplicationStopped),
        (PipelineId::Graph("bars".to_owned()), Code::GraphStopped),
    ]
}

fn stopped() -> PipelineHealth {
    PipelineHealth::Broken("STOPPED".to_owned())
}

/// `None` leaves it out of the list.
fn show(world: &mut World, id: &PipelineId, health: Option<PipelineHealth>) {
    let listed =
        Some(Observed::Known(Vec::from_iter(health.map(|it| Pipeline::new(id.clone(), it)))));
    world.pipelines = match id {
        PipelineId::Graph(_) => PipelineFacts { graphs: listed, replication: None },
        _ => PipelineFacts { replication: listed, graphs: None },
    };
}

fn started(id: &PipelineId, health: PipelineHealth) -> (World, PlanResponse) {
    let mut world = World::new(3);
    show(&mut world, id, Some(health));
    let response = world.start(&request(CANARY));
    assert!(response.ready, "{:?}", failures(&response.findings));
    (world, response)
}

fn broken_by(number: usize, id: &PipelineId, health: Option<PipelineHealth>) -> World {
    let (mut world, _) = started(id, PipelineHealth::Healthy);
    world.until_at_work(number);
    show(&mut world, id, health);
    world
}

#[test]
fn a_pipeline_broken_by_any_host_holds_the_rollout_until_it_works() {
    for (id, code) in ids() {
        for (number, health) in
            [(2, Some(stopped())), (3, Some(PipelineHealth::Stalled)), (1, None)]
        {
            let mut world = broken_by(number, &id, health);
            world.until_waiting(code);
            world.restart_coordinator();
            world.steps(100);
            assert_eq!(world.phase(number), HostPhase::Recovering);
            show(&mut world, &id, Some(PipelineHealth::Healthy));
            world.finish(RolloutState::Succeeded);
        }
    }
}

#[test]
fn a_broken_pipeline_is_judged_across_an_abort_and_the_printed_override_continues() {
    for (id, code) in ids() {
        let mut world = broken_by(2, &id, Some(stopped()));
        world.until_waiting(code);
        world.abort();
        let notes = world.start_next(&request(CANARY)).preflight.unwrap().notes.join("\n");
        assert!(notes.contains("has stopped in an earlier rollout"), "{notes}");
        let why = world.until_waiting(code);
        assert_eq!(world.granted(), []);
        world.follow_override(&why);
        world.finish(RolloutState::Succeeded);
    }
}

#[test]
fn an_already_broken_pipeline_is_named_and_blocks_nothing() {
    for (id, _) in ids() {
        let (mut world, response) = started(&id, stopped());
        assert!(
            response.preflight.unwrap().notes.iter().any(|it| it.contains("is broken already"))
        );
        world.finish(RolloutState::Succeeded);
    }
}

#[test]
fn an_unreadable_answer_an_older_host_agent_and_a_dropped_graph_block_nothing() {
    let (graph, unread) = (&ids()[2].0, Some(Observed::Unknown("no table".to_owned())));
    for facts in [PipelineFacts::default(), PipelineFacts { graphs: unread, replication: None }] {
        let mut world = broken_by(2, graph, None);
        world.pipelines = facts;
        world.until_phase(2, HostPhase::Recovering);
        assert!(note(&world, "stream-graphs").unwrap().starts_with("not checked: "));
        world.finish(RolloutState::Succeeded);
    }
    broken_by(2, graph, Some(PipelineHealth::Retired)).finish(RolloutState::Succeeded);
}

#[test]
fn no_host_is_stopped_before_a_backlog_is_seen_to_advance_or_to_stall() {
    let (mut world, _) = started(&PipelineId::FromMaster, PipelineHealth::Unconfirmed);
    world.steps(200);
    assert_eq!(world.granted(), []);
    show(&mut world, &PipelineId::FromMaster, Some(PipelineHealth::Stalled));
    world.finish(RolloutState::Succeeded);
}

#[test]
fn only_a_graph_fails_the_host_and_its_repair_does_not_wait_for_it() {
    for (id, code) in ids() {
        let mut world = World::new(3);
        world.policy.recover_timeout_ms = 10_000;
        show(&mut world, &id, Some(PipelineHealth::Healthy));
        assert!(world.start(&request(CANARY)).ready);
        world.until_at_work(2);
        show(&mut world, &id, Some(stopped()));
        assert_eq!(world.until_halted().code, code);
        world.abort();
        if code == Code::ReplicationStopped {
            assert!(world.state.failures.is_empty());
            continue;
        }
        let repairs = [
            (format!("start trade --to {FIX}"), stopped()),
            ("restart trade".to_owned(), PipelineHealth::Healthy),
        ];
        for (command, health) in repairs {
            assert_eq!(records(&world).0, [host(2)], "only a graph that runs clears it");
            show(&mut world, &id, Some(health));
            assert_eq!(
                type_command(&mut world, &format!("grayfin rollout {command} --host db2"), FIX),
                []
            );
            world.finish(RolloutState::Succeeded);
        }
        assert_eq!(records(&world).0, []);
    }
}

#[test]
fn a_graph_with_state_and_no_checkpoints_needs_consent_where_it_has_tasks() {
    let mut world = World::new(3);
    let graph = Pipeline::new(ids()[2].0.clone(), PipelineHealth::Healthy);
    let volatile = Pipeline { is_volatile: true, nodes: ["node3".to_owned()].into(), ..graph };
    world.pipelines.graphs = Some(Observed::Known(vec![volatile]));
    let [why] = &failures(&world.start(&request(CANARY)).findings)[..] else {
        panic!("one reason")
    };
    assert!(why.remedy.ends_with("`--accept-loss graph/bars`"), "{why:?}");
    let restart =
        PlanRequest { restart: Some(vec![host(2)]), target: String::new(), ..request(CANARY) };
    assert!(world.plan(&restart).ready);
    assert!(
        world
            .start(&PlanRequest { accept_losses: vec![why.subject.clone()], ..request(CANARY) })
            .ready
    );
    world.finish(RolloutState::Succeeded);
}

#[test]
fn a_soak_ends_only_on_a_recent_advance() {
    let mut world = broken_by(1, &PipelineId::FromMaster, Some(PipelineHealth::Unconfirmed));
    world.steps(200);
    assert_eq!((world.phase(1), world.view.soaks[&world.id].restarts), (HostPhase::Recovering, 0));
    show(&mut world, &PipelineId::FromMaster, Some(PipelineHealth::Healthy));
    world.finish(RolloutState::Succeeded);
}

#[test]
fn a_pipeline_that_becomes_unreadable_is_named_to_the_end_and_does_not_pass() {
    for ((id, code), number) in ids().into_iter().zip([1, 2, 1]) {
        let check = if code == Code::GraphStopped { "stream-graphs" } else { "replication" };
        let mut world = broken_by(number, &id, None);
        world.pipelines = PipelineFacts::default();
        world.finish(RolloutState::Succeeded);
        assert!(world.screen().now.contains(&format!("no longer checked: `{check}`")));
        assert!(
            world.state.notifications.pending.back().unwrap().text.contains("no longer checked")
        );
        let findings = world.bodies().filter_map(|body| match body {
            EventBody::Gates { findings, .. } => Some(findings),
            _ => None,
        });
        let checks = lists::describe_checks(findings.last().unwrap());
        assert!(checks.iter().any(|it| it.name == check && it.result != CheckResult::Pass));
    }
}

#[test]
fn a_pipeline_that_is_readable_again_is_no_longer_named() {
    let mut world = broken_by(2, &PipelineId::FromMaster, None);
    world.pipelines = PipelineFacts::default();
    world.until_phase(2, HostPhase::Done);
    assert!(world.screen().now.contains("no longer checked"));
    show(&mut world, &PipelineId::FromMaster, Some(PipelineHealth::Healthy));
    world.finish(RolloutState::Succeeded);
    assert!(!world.screen().now.contains("not checked"));
}

#[test]
fn an_upgrade_that_switches_orca_off_is_blocked_while_a_graph_runs() {
    use PipelineHealth::{Healthy, Retired};
    for (target, running, next, health, is_repair, blocks) in [
        ("3.00.5.1", None, None, Healthy, false, true),
        ("3.00.5.1", Some(true), None, Healthy, false, true),
        ("3.00.4.2", Some(true), Some(false), Healthy, false, true),
        ("3.00.5.1", None, Some(true), Healthy, false, false),
        ("3.00.5.1", Some(false), Some(false), Healthy, false, false),
        ("3.00.4.2", None, None, Healthy, false, false),
        ("3.00.5.1", None, None, Retired, false, false),
        ("3.00.5.1", None, None, Healthy, true, false),
    ] {
        let mut bench = GateFixture { target: target.to_owned(), ..GateFixture::new(3) };
        if is_repair {
            bench.world.state.failures = aborted_after(Code::NodeExited).state.failures;
        }
        let graph = Pipeline::new(ids()[2].0.clone(), health);
        bench.cluster().pipelines.graphs = Some(Observed::Known(vec![graph]));
        for node in &mut bench.host(2).nodes {
            node.version = Observed::Known(version("3.00.4.1"));
        }
        let (node, source_file) = (alias("ctl2"), "controller.cfg".to_owned());
        bench.host(2).orca_settings =
            vec![grayfin_types::pipelines::OrcaSetting { node, running, next, source_file }];
        let decision = bench.ask(Gate::StreamGraphs);
        assert_eq!(!decision.is_pass(), blocks, "{target} {running:?} {next:?}");
        for why in decision.reasons() {
            let parts = ["`enableORCA=true`", "controller.cfg", "--override stream-graphs="];
            assert!(parts.iter().all(|it| why.remedy.contains(it)), "{why:?}");
        }
    }
}

#[test]
fn after_the_recovery_timeout_the_repair_offers_the_override() {
    for (id, code) in ids() {
        let mut world = broken_by(2, &id, Some(stopped()));
        world.until_waiting(code);
        world.state.rollouts.get_mut(&world.id).unwrap().plan.policy.recover_timeout_ms = 20_000;
        let why = world.until_halted();
        assert_eq!((why.code, why.remedy.as_str()), (code, REPAIR));
        world.follow_override(&why);
        world.finish(RolloutState::Succeeded);
    }
}
