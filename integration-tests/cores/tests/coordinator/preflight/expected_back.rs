//! `--expect-back` permits a stop, and excuses no absence (S13). The order of hosts is db2, db3, db1.

use grayfin_coordinator_core::{
    Cmd, Response, fleet, gates::failures, state::commands::ControlAction, ways_out,
};
use grayfin_types::{
    Code,
    caveats::Caveats,
    consent::Consent,
    fleet::RolloutOptions,
    host::{HostFacts, MemoryObject},
    ids::NodeRole,
    plan::PlanRequest,
    reason::{Observed, Reason},
    rollout::RolloutState,
    step::Step,
    ways_out::{WayKind, WaysOut, WaysRequest},
};

use crate::{
    new_version::serving::CANARY,
    repairs::{
        failures::{FIX, records, refusals, restart},
        halts::fail_join,
    },
    support::{
        agent::Fault,
        model::{NEW, cluster, host, version},
        typing::type_command,
        world::{World, request},
    },
};

/// Adds an object that no startup script mentions.
pub(crate) fn add_object<'a>(
    facts: &'a mut HostFacts,
    kind: &str,
    name: &str,
) -> Option<&'a mut MemoryObject> {
    let node = facts.nodes.iter().find(|it| it.spec.role == NodeRole::DataNode).unwrap();
    let Observed::Known(memory) = &mut facts.memory else { return None };
    memory.push(MemoryObject {
        node: node.spec.alias.clone(),
        kind: kind.into(),
        name: name.into(),
        survives_restart: false,
        user: None,
        age_ms: None,
        publisher_peers: Vec::new(),
        unpersisted: None,
        is_persisted: None,
    });
    memory.last_mut()
}

/// Each node has 13 objects whose names its startup script computes.
pub(crate) fn with_feed(facts: &mut HostFacts) {
    without_engine(facts);
    add_object(facts, "engine", "bars");
}

fn without_engine(facts: &mut HostFacts) {
    for number in 1..=12 {
        add_object(facts, "stream_table", &format!("ticks{number}"));
    }
}

pub(crate) fn with_manual_table(facts: &mut HostFacts) {
    with_feed(facts);
    if facts.host == host(3) {
        add_object(facts, "shared_table", "manual");
    }
}

fn new_version_drops_engine(facts: &mut HostFacts) {
    let is_new = facts.running_versions().contains(&version(NEW));
    if is_new { without_engine(facts) } else { with_feed(facts) }
}

/// A startup script names the engine, so its absence speaks against a version.
fn new_version_drops_named_engine(facts: &mut HostFacts) {
    new_version_drops_engine(facts);
    name_engine(facts);
}

fn db2_lacks_named_engine(facts: &mut HostFacts) {
    db2_lacks_engine(facts);
    name_engine(facts);
}

fn name_engine(facts: &mut HostFacts) {
    let Observed::Known(memory) = &mut facts.memory else { return };
    memory.iter_mut().for_each(|it| it.survives_restart |= it.name == "bars");
}

fn db2_lacks_engine(facts: &mut HostFacts) {
    if facts.host == host(2) { without_engine(facts) } else { with_feed(facts) }
}

pub(crate) fn site(tamper: fn(&mut HostFacts)) -> World {
    let mut world = World::new(3);
    world.tamper = tamper;
    world.look_around(NEW);
    world
}

fn with_consent(world: &World, request: PlanRequest) -> PlanRequest {
    let digest = world.plan(&request).preflight.unwrap().expect_back.unwrap();
    PlanRequest { expect_back: vec![digest], ..request }
}

fn started(tamper: fn(&mut HostFacts), request: PlanRequest) -> World {
    let mut world = site(tamper);
    assert!(world.start(&with_consent(&world, request)).ready);
    world
}

pub(crate) fn only_refusal(world: &World, request: &PlanRequest) -> Reason {
    let [reason] = failures(&world.plan(request).findings).try_into().unwrap();
    reason
}

pub(crate) fn ways(world: &World) -> WaysOut {
    ways_out::find(&world.state, &world.view, &WaysRequest::new(cluster()), world.now_ms).unwrap()
}

fn report_engine_missing(world: &mut World, step: Step) {
    world.missing_objects.insert((host(2), step), vec!["node2/engine/bars".to_owned()]);
    world.agents.get_mut(&host(2)).unwrap().fault = None;
}

#[test]
fn objects_that_all_came_back_last_time_take_one_line() {
    let mut world = started(with_feed, request(CANARY));
    world.finish(RolloutState::Succeeded);
    world.look_around(NEW);
    let why = only_refusal(&world, &restart());
    assert_eq!(why.evidence, "39 objects only in memory; all came back last time");
    let notes = world.plan(&with_consent(&world, restart())).preflight.unwrap().notes.join("\n");
    assert!(notes.contains("all came back last time") && !notes.contains("ticks"), "{notes}");

    // One new object, or one that stayed missing, and all are listed again.
    world.tamper = with_manual_table;
    world.look_around(NEW);
    assert!(only_refusal(&world, &restart()).evidence.contains("ticks12"));

    let mut world = started(with_feed, request(CANARY));
    report_engine_missing(&mut world, Step::Join);
    world.finish(RolloutState::Succeeded);
    world.look_around(NEW);
    assert!(only_refusal(&world, &restart()).evidence.contains("ticks12"));
}

#[test]
fn preflight_counts_and_names_every_object_with_shared_tables_first() {
    let why = only_refusal(&site(with_manual_table), &request(CANARY));
    assert!(why.evidence.starts_with("40 objects"), "{why:?}");
    let positions = ["manual", "bars", "«ticks1…ticks12»"].map(|it| why.evidence.find(it).unwrap());
    assert!(positions.is_sorted(), "{why:?}");
    assert!(
        why.remedy.find("loses one host's objects").unwrap()
            < why.remedy.find("--expect-back").unwrap()
    );
}

#[test]
fn the_consent_finishes_an_upgrade_and_a_restart() {
    for request in [request(CANARY), restart()] {
        started(with_feed, request).finish(RolloutState::Succeeded);
    }
}

#[test]
fn a_version_that_drops_an_object_reaches_no_second_host() {
    let mut world = started(new_version_drops_engine, request(CANARY));
    assert_eq!(world.until_waiting(Code::NotRestored).subject, "node2/engine/bars");
    world.steps(200);
    assert_eq!(world.granted(), [host(2)]);
}

#[test]
fn an_accepted_loss_leaves_the_digest_as_it_is() {
    let mut world = site(with_manual_table);
    let accept_losses = vec!["node3/shared_table/manual".to_owned()];
    assert!(
        world.start(&PlanRequest { accept_losses, ..with_consent(&world, request(CANARY)) }).ready
    );
    world.tamper = with_feed;
    world.finish(RolloutState::Succeeded);

    let stored = world.state.rollouts[&world.id].plan.expected_back.as_ref().unwrap();
    assert!(!stored.names.contains("node3/shared_table/manual"), "a repair would expect it back");
}

#[test]
fn a_stale_digest_prints_the_command_for_the_new_list() {
    let stale = with_consent(&site(with_feed), request(CANARY));
    let mut world = site(with_manual_table);
    let why = only_refusal(&world, &stale);
    let command = why.remedy.split('`').find(|it| it.starts_with("grayfin ")).unwrap();
    assert_eq!(type_command(&mut world, command, FIX), []);
}

#[test]
fn the_consent_covers_no_later_object_and_no_batch_job() {
    let mut world = started(with_feed, request(CANARY));
    world.tamper = with_manual_table;
    assert_eq!(world.until_waiting(Code::MemoryLoss).subject, "node3/shared_table/manual");
    world.abort();
    world.look_around(NEW);
    let repeated = world.state.rollouts[&world.id].repeat_request();
    assert_eq!(only_refusal(&world, &repeated).subject, "node3/shared_table/manual");

    let world = site(|facts| {
        with_feed(facts);
        add_object(facts, "batch_job", "import");
    });
    assert_eq!(
        refusals(&world.plan(&with_consent(&world, request(CANARY)))),
        [Code::MemoryLoss; 3]
    );
}

#[test]
fn an_object_that_was_gone_before_the_stop_is_neither_awaited_nor_reported() {
    let mut world = started(with_feed, request(CANARY));
    world.tamper = db2_lacks_engine;
    report_engine_missing(&mut world, Step::Quiesce);
    report_engine_missing(&mut world, Step::Join);
    world.finish(RolloutState::Succeeded);
    assert!(world.status().hosts.iter().all(|it| it.missing_objects.is_empty()));
}

#[test]
fn a_retry_gives_up_the_named_objects_on_that_host_only() {
    let mut world = started(new_version_drops_engine, request(CANARY));
    fail_join(&mut world, 2, Code::NotRestored);
    world.steps(30);
    assert!(ways(&world).way(WayKind::Retry).unwrap().title.contains("node2/engine/bars"));

    report_engine_missing(&mut world, Step::Join);
    assert_eq!(world.control(ControlAction::Retry), Response::Done);
    world.until_at_work(3);
    assert_eq!(world.until_waiting(Code::NotRestored).subject, "node3/engine/bars");
    assert!(world.screen().now.contains("1 object stayed missing"));
}

#[test]
fn a_retry_is_not_recommended_while_objects_are_missing() {
    let mut world = started(with_feed, restart());
    world.tamper = db2_lacks_engine;
    fail_join(&mut world, 2, Code::NotRestored);
    world.steps(30);
    assert_eq!(ways(&world).recommended, None);

    world.tamper = with_feed;
    world.steps(30);
    assert!(ways(&world).recommended.is_some());
}

#[test]
fn a_repair_inherits_the_names_and_still_owes_what_the_abort_went_on_without() {
    let mut world = started(new_version_drops_engine, request(CANARY));
    fail_join(&mut world, 2, Code::NotRestored);
    world.steps(30);
    let risks = Vec::from_iter(ways(&world).ways.into_iter().flat_map(|it| it.risks));
    assert!(!risks.iter().any(|it| matches!(it.consent, Consent::Loss(_))), "{risks:?}");
    report_engine_missing(&mut world, Step::Join);
    world.abort();

    world.missing_objects.clear();
    world.tamper = db2_lacks_engine;
    assert_eq!(
        type_command(&mut world, "grayfin rollout start trade --to FIXED_VERSION --host db2", FIX),
        []
    );
    assert_eq!(world.until_waiting(Code::NotRestored).subject, "node2/engine/bars");
    world.tamper = with_feed;
    world.finish(RolloutState::Succeeded);
    assert_eq!(records(&world).0, []);
}

#[test]
fn a_fleet_takes_the_digests_and_losses_of_several_clusters() {
    let world = site(with_feed);
    let plan = |options: &RolloutOptions| {
        world.plan(&options.plan_request(&cluster(), &version(NEW), "ann"))
    };
    let digest = fleet::preflight_outcome(&plan(&RolloutOptions::default())).expect_back.unwrap();

    let topic = "node1/subscription/db1:8902:node1/ticks/save";
    let response = plan(&RolloutOptions {
        expect_back: vec!["0badcafe".to_owned(), digest],
        accept_losses: ["trade:node2/engine/bars", "test:node3/engine/bars", topic]
            .map(str::to_owned)
            .into(),
        ..RolloutOptions::default()
    });
    assert!(response.ready);
    assert_eq!(response.plan.unwrap().accepted_losses, ["node2/engine/bars", topic]);
}

#[test]
fn a_lost_engine_is_urgent_until_it_is_back_also_after_an_abort() {
    let mut world = started(new_version_drops_named_engine, request(CANARY));
    fail_join(&mut world, 2, Code::MemoryLoss);
    assert!(world.impact().urgent);
    report_engine_missing(&mut world, Step::Join);
    world.abort();
    world.steps(30);
    assert!(world.impact().urgent);

    world.tamper = with_feed;
    world.steps(30);
    assert!(!world.impact().urgent);
}

fn halted_in_fix_with_same_fault() -> World {
    let mut world = started(new_version_drops_named_engine, request(CANARY));
    fail_join(&mut world, 2, Code::MemoryLoss);
    report_engine_missing(&mut world, Step::Join);
    world.abort();

    world.missing_objects.clear();
    world.tamper = db2_lacks_named_engine;
    type_command(&mut world, "grayfin rollout start trade --to FIXED_VERSION --host db2", FIX);
    let why = world.until_halted();
    assert!(why.evidence.contains("node2/engine/bars") && world.impact().urgent, "{why:?}");
    world.steps(30);
    world
}

#[test]
fn a_fix_with_the_same_fault_halts_and_fails_as_the_first_version_did() {
    let mut world = halted_in_fix_with_same_fault();
    world.abort();
    assert!(world.state.failed_version(&cluster(), &version(FIX)).is_some());
}

#[test]
fn a_retry_of_such_a_fix_gives_the_objects_up_and_names_them() {
    let mut world = halted_in_fix_with_same_fault();
    assert!(ways(&world).way(WayKind::Retry).unwrap().title.contains("give up 1 object"));
    assert_eq!(world.control(ControlAction::Resume), Response::Done);
    world.finish(RolloutState::Succeeded);
    assert!(world.screen().now.contains("given up: «node2/engine/bars»"));
    assert_eq!(records(&world).0, []);
}

#[test]
fn objects_that_are_created_by_hand_in_such_a_halt_are_not_given_up() {
    let mut world = halted_in_fix_with_same_fault();
    world.tamper = with_feed;
    world.steps(30);
    assert_eq!(world.control(ControlAction::Resume), Response::Done);
    world.finish(RolloutState::Succeeded);
    assert!(world.status().caveats.given_up.is_empty());
}

#[test]
fn a_failed_host_is_described_with_the_objects_that_it_lacks() {
    for is_seen_by_host_agent in [true, false] {
        let mut world = site(with_feed);
        world.policy.recover_timeout_ms = 60_000;
        assert!(world.start(&with_consent(&world, request(CANARY))).ready);
        world.tamper = |facts| {
            if !facts.running_versions().contains(&version(NEW)) {
                with_feed(facts);
            }
        };
        if is_seen_by_host_agent {
            fail_join(&mut world, 2, Code::MemoryLoss);
            world.agents.get_mut(&host(2)).unwrap().fault = None;
        }
        world.until_halted();
        world.steps(30);
        world.abort();

        let text = world.state.failed_host(&cluster(), &host(2)).unwrap().describe();
        assert!(text.contains("bars") && text.contains("ticks12"), "{text}");
    }
}

fn add_job(facts: &mut HostFacts, id: &str, age_ms: u64, is_in_script: bool) {
    let Some(job) = add_object(facts, "batch_job", id) else { return };
    job.age_ms = Some(age_ms);
    job.survives_restart = is_in_script;
}

#[test]
fn young_jobs_hold_nothing_back_and_old_ones_do() {
    let mut world = site(|facts| add_job(facts, &format!("bars{}", facts.probe_seq), 5_000, false));
    assert!(world.start(&request(CANARY)).ready);
    world.finish(RolloutState::Succeeded);

    let world = site(|facts| add_job(facts, "backfill", 3_600_000, false));
    assert_eq!(refusals(&world.plan(&request(CANARY))), [Code::MemoryLoss; 3]);
}

#[test]
fn an_old_job_of_a_startup_script_needs_no_consent_and_is_back_under_any_suffix() {
    let mut world = site(|facts| add_job(facts, "collect20270103", 3_600_000, true));
    let before = world.start(&request(CANARY)).plan.unwrap().hosts.remove(0).memory;
    world.finish(RolloutState::Succeeded);

    for (id, missing) in [("collect20270104001", 0), ("collector", 1)] {
        let job = MemoryObject { name: id.to_owned(), ..before[0].clone() };
        assert_eq!(MemoryObject::missing(&before, &[job]).len(), missing);
    }
}

#[test]
fn only_the_operator_names_an_old_job_that_is_expected_back() {
    let mut world = site(|facts| add_job(facts, "collect", 3_600_000, false));
    let response = world.plan(&request(CANARY));
    assert!(failures(&response.findings)[0].remedy.contains("`--expect-back node"));
    assert_eq!(response.preflight.unwrap().start_command, None);

    let expect_back = Vec::from_iter((1..=3).map(|it| format!("node{it}/batch_job/collect")));
    let request = PlanRequest { expect_back, ..request(CANARY) };
    let plan = world.start(&request).plan.unwrap();
    assert!(plan.expected_back.is_none() && plan.accepted_losses.is_empty());
    assert!(plan.hosts.iter().all(|it| it.memory[0].survives_restart));

    for command in [request.start_command(), plan.repeat_request(&world.id).start_command()] {
        assert!(!command.contains("batch_job"), "{command}");
    }
    world.finish(RolloutState::Succeeded);
}

#[test]
fn preflight_and_the_way_out_of_its_halt_name_the_consent_for_short_jobs() {
    let mut world = site(|facts| add_job(facts, "bars", 5_000, false));
    let notes = world.start(&request(CANARY)).preflight.unwrap().notes;
    assert!(notes.concat().contains("`--accept-loss short-jobs`"), "{notes:?}");

    let agent = world.agents.get_mut(&host(2)).unwrap();
    agent.fault = Some(Fault::UndoFor(Step::Quiesce, Code::JobsOverlap));
    assert_eq!(world.until_halted().code, Code::JobsOverlap);
    assert!(!world.impact().urgent);
    let finish = ways(&world).ways.into_iter().find(|it| it.kind == WayKind::Finish).unwrap();
    assert!(finish.risks.iter().any(|it| it.consent == Consent::Loss("short-jobs".to_owned())));
    assert!(finish.commands.last().unwrap().contains("--accept-loss short-jobs"));
}

#[test]
fn a_follower_that_lists_no_jobs_is_not_checked() {
    let mut world = site(|facts| facts.unchecked_controllers = vec!["ctl1".parse().unwrap()]);
    assert!(world.start(&request(CANARY)).ready);
    world.finish(RolloutState::Succeeded);
    assert!(world.status().caveats.describe().concat().contains("not checked: `memory-loss`"));
}

#[test]
fn a_failed_startup_script_is_urgent_and_blames_the_version_only_if_it_completed_before() {
    for (code, is_blamed) in
        [(Code::StartupScriptRegressed, true), (Code::StartupScriptFailed, false)]
    {
        let mut world = World::started(3, CANARY);
        fail_join(&mut world, 2, code);
        world.steps(30);
        assert!(world.impact().urgent);
        world.agents.get_mut(&host(2)).unwrap().fault = None;
        world.abort();
        assert_eq!(records(&world).1, is_blamed);

        // A soak without a start shows nothing about the script.
        let request =
            crate::operators::printed_commands::overriding("failed-version", request(CANARY));
        assert!(world.start_next(&request).ready);
        world.finish(RolloutState::Succeeded);
        assert_eq!(records(&world).0.len(), usize::from(is_blamed));
    }
}

#[test]
fn the_health_does_not_repeat_the_reason_of_a_halt() {
    let mut world = World::started(3, CANARY);
    fail_join(&mut world, 2, Code::StartupScriptFailed);
    world.steps(90);

    let (halt, impact) = (world.until_halted(), world.impact());
    assert!(impact.urgent && !impact.serves.contains(&halt.evidence), "{impact:?}");
    let codes = Vec::from_iter(world.screen().waits.iter().map(|it| it.code));
    assert!(!codes.contains(&Code::WorkloadFails), "{codes:?}");
}

#[test]
fn an_abort_gives_no_all_clear_for_a_failed_script_that_blames_nobody() {
    let mut world = World::started(3, CANARY);
    fail_join(&mut world, 2, Code::StartupScriptFailed);
    world.agents.get_mut(&host(2)).unwrap().fault = None;
    // The host agent reports this when the abort has finished its host.
    let caveats = Caveats { failed_scripts: ["node2".to_owned()].into(), ..Caveats::default() };
    world.apply(Cmd::RecordCaveats { rollout: world.id.clone(), caveats });

    world.abort();
    world.steps(30);
    assert_eq!((records(&world), world.impact().urgent), ((vec![], false), true));
}

#[test]
fn a_skipped_stop_command_and_an_overfull_node_refuse_an_upgrade_and_no_repair() {
    fn add_problems(facts: &mut HostFacts) {
        facts.problems.extend([Code::StopCommandSkipped, Code::CannotCheck].map(|code| {
            let (subject, detail) = (code.to_string(), "it is so".to_owned());
            grayfin_types::host::Problem { code, subject, detail }
        }));
    }
    let world = site(add_problems);
    assert!(!world.plan(&request(CANARY)).ready);
    let overrides = [("host-checks".to_owned(), "we have a hook".to_owned())].into();
    assert!(world.plan(&PlanRequest { overrides, ..request(CANARY) }).ready);

    let mut world = site(|_| {});
    assert!(world.start(&request(CANARY)).ready);
    fail_join(&mut world, 2, Code::JoinFailed);
    world.agents.get_mut(&host(2)).unwrap().fault = None;
    world.abort();
    (world.model.target, world.tamper) = (FIX, add_problems);
    let repair = PlanRequest { target: FIX.to_owned(), repair: vec![host(2)], ..request(CANARY) };
    assert!(world.start_next(&repair).ready);
}

#[test]
fn the_automatic_retry_excuses_no_object_that_its_undo_has_lost() {
    let mut world = started(with_feed, request(CANARY));
    world.until("the first stop", |it| it.model.of_host(&host(2)).any(|node| !node.up));
    // Under a unit, `quiesce` asks for a second permit.
    world.agents.get_mut(&host(2)).unwrap().fault =
        Some(Fault::UndoFor(Step::Quiesce, Code::NoPermit));
    world.until("the retry", |it| it.granted().len() == 2);

    world.tamper = db2_lacks_engine;
    report_engine_missing(&mut world, Step::Quiesce);
    report_engine_missing(&mut world, Step::Join);
    world.until("a verdict", |it| {
        let waits = &it.state.rollouts[&it.id].waiting;
        waits.iter().any(|why| why.subject == "node2/engine/bars") || it.granted().len() > 2
    });
    assert_eq!(world.granted(), [2, 2].map(host));
}

#[test]
fn a_refusal_that_stopped_no_node_leaves_a_dropped_object_excused() {
    let mut world = started(with_feed, request(CANARY));
    world.until("the permit", |it| it.model.of_host(&host(2)).any(|node| !node.up));
    // The host agent's last list comes after the permit.
    world.model.start_host(&host(2), world.now_ms);
    world.agents.get_mut(&host(2)).unwrap().fault =
        Some(Fault::UndoFor(Step::Quiesce, Code::MemoryLoss));
    world.until_halted();

    world.tamper = db2_lacks_engine;
    report_engine_missing(&mut world, Step::Quiesce);
    report_engine_missing(&mut world, Step::Join);
    assert_eq!(world.control(ControlAction::Retry), Response::Done);
    world.finish(RolloutState::Succeeded);
}
