//! Rows that are only in memory need a consent of their own (S13). The order of hosts is db2, db3, db1.

use grayfin_coordinator_core::{fleet, gates::failures};
use grayfin_types::{
    Code,
    consent::Consent,
    fleet::RolloutOptions,
    host::{HostFacts, MemoryObject, Unpersisted},
    plan::PlanRequest,
    rollout::{HostPhase, RolloutState},
    ways_out::WayKind,
};

use crate::{
    new_version::serving::CANARY,
    preflight::expected_back::{self, only_refusal, site, ways},
    repairs::{failures::FIX, halts::fail_join},
    support::{
        model::{NEW, cluster, host, version},
        typing::type_command,
        world::{World, request},
    },
};

/// Adds an object that the startup script creates.
fn add_object(facts: &mut HostFacts, kind: &str, name: &str, contents: Unpersisted) {
    if let Some(object) = expected_back::add_object(facts, kind, name) {
        (object.survives_restart, object.unpersisted) = (true, Some(contents));
    }
}

fn with_rows(facts: &mut HostFacts) {
    add_object(facts, "stream_table", "ticks", Unpersisted::Rows(500));
}

fn with_empty_table(facts: &mut HostFacts) {
    add_object(facts, "stream_table", "ticks", Unpersisted::Nothing);
}

fn with_second_table(facts: &mut HostFacts) {
    with_rows(facts);
    add_object(facts, "shared_dict", "prices", Unpersisted::UnknownRows);
}

fn new_version_drops_table(facts: &mut HostFacts) {
    if !facts.running_versions().contains(&version(NEW)) {
        with_rows(facts);
    }
}

fn offered_loss(world: &World) -> String {
    world.plan(&request(CANARY)).preflight.unwrap().accept_loss.unwrap()
}

fn with_consent(world: &World) -> PlanRequest {
    request(CANARY).with_row_loss(offered_loss(world))
}

#[test]
fn rows_refuse_the_start_although_a_script_creates_their_table() {
    let world = site(with_rows);
    let why = only_refusal(&world, &request(CANARY));
    assert_eq!(why.code, Code::RowsInMemory);
    assert!(why.evidence.starts_with("1500 rows in 3 objects"), "{why:?}");
    assert!(why.evidence.contains("lost unless your scripts save or reload them"), "{why:?}");
    assert!(why.remedy.starts_with("persist them"), "{why:?}");
    assert!(why.remedy.contains("`persistOffset=true` and `offset=-2`"), "{why:?}");

    let wrong_digest = request(CANARY).with_row_loss("rows/0badcafe".to_owned());
    assert_eq!(only_refusal(&world, &wrong_digest).code, Code::RowsInMemory);
}

#[test]
fn a_flowing_subscription_and_uncounted_rows_refuse_it_too() {
    let world = site(|it| add_object(it, "subscription", "db1:1:node1/t/a", Unpersisted::Messages));
    assert!(only_refusal(&world, &request(CANARY)).evidence.contains("will skip messages"));
    let world = site(|it| add_object(it, "shared_dict", "prices", Unpersisted::UnknownRows));
    assert!(only_refusal(&world, &request(CANARY)).evidence.contains("unknown number of rows"));
}

#[test]
fn the_printed_command_carries_the_loss_and_the_end_names_it() {
    for tamper in [with_rows, with_empty_table] {
        let mut world = site(tamper);
        let loss = offered_loss(&world);
        let preflight = world.plan(&request(CANARY)).preflight.unwrap();
        assert!(preflight.start_loss.unwrap().contains(&loss));
        assert_eq!(type_command(&mut world, &preflight.start_command.unwrap(), FIX), []);

        world.tamper = with_rows;
        world.finish(RolloutState::Succeeded);
        assert!(world.state.rollouts[&world.id].plan.accepted_losses.is_empty());
        assert_eq!(world.status().caveats.accepted_row_losses.len(), 3);
        let ending = &world.state.notifications.pending.back().unwrap().text;
        assert!(ending.contains("on `node1, node2, node3`: «ticks»"), "{ending}");
    }
}

#[test]
fn neither_the_digest_nor_the_plan_depends_on_the_rows() {
    let (full, empty) = (site(with_rows), site(with_empty_table));
    let hash = |world: &World| world.plan(&with_consent(&full)).plan.unwrap().hash;
    assert_eq!(hash(&full), hash(&empty));
    assert_ne!(offered_loss(&full), offered_loss(&site(with_second_table)));
}

#[test]
fn rows_that_arrive_later_halt_before_the_stop_and_blame_nothing() {
    let mut world = site(with_empty_table);
    assert!(world.start(&request(CANARY)).ready);
    world.until_phase(2, HostPhase::Done);
    world.tamper = with_rows;

    let why = world.until_halted();
    assert_eq!((why.code, world.granted()), (Code::RowsInMemory, vec![host(2)]));
    assert!(!world.impact().urgent);
    let finish = ways(&world).ways.into_iter().find(|it| it.kind == WayKind::Finish).unwrap();
    assert!(finish.risks.iter().any(|it| it.consent == Consent::Loss(why.subject.clone())));

    assert!(why.remedy.ends_with("`grayfin rollout repair trade --way finish`"), "{why:?}");
    for command in &finish.commands {
        assert_eq!(type_command(&mut world, command, FIX), [], "{command}");
    }
    world.finish(RolloutState::Succeeded);
    assert_eq!(world.status().caveats.accepted_row_losses.len(), 2);
}

#[test]
fn the_way_out_of_a_halt_for_a_table_that_was_made_by_hand_gives_that_table_up() {
    let mut world = site(|_| {});
    assert!(world.start(&request(CANARY)).ready);
    world.until_phase(2, HostPhase::Done);
    world.tamper = |facts| {
        if facts.host == host(3) {
            let table = expected_back::add_object(facts, "shared_table", "scratch").unwrap();
            table.unpersisted = Some(Unpersisted::Rows(5));
        }
    };
    assert!(!world.until_halted().remedy.contains("rollout start"));

    for command in &ways(&world).way(WayKind::Finish).unwrap().commands {
        assert_eq!(type_command(&mut world, command, FIX), [], "{command}");
    }
    world.finish(RolloutState::Succeeded);
    assert!(world.status().caveats.accepted_losses.contains("node3/shared_table/scratch"));
}

#[test]
fn rows_that_arrive_while_a_lock_is_acquired_leave_no_lock_behind() {
    let mut world = site(with_empty_table);
    // So that the rows are seen before the promises arrive.
    world.look_ms = world.step_ms;
    assert!(world.start(&request(CANARY)).ready);
    world.until("a token", |it| !it.state.locks.is_empty());
    world.tamper = with_rows;
    world.look_around(NEW);
    assert_eq!(world.until_halted().code, Code::RowsInMemory);
    assert!(world.state.locks.is_empty() && world.granted().is_empty());
}

#[test]
fn the_consent_covers_no_table_that_appears_later() {
    let mut world = site(with_rows);
    assert!(world.start(&with_consent(&world)).ready);
    world.until_phase(2, HostPhase::Done);
    world.tamper = with_second_table;
    let why = world.until_halted();
    assert!(why.evidence.contains("prices") && !why.evidence.contains("ticks"), "{why:?}");
    let finish = ways(&world).way(WayKind::Finish).unwrap().commands.concat();
    assert_eq!(finish.matches("--accept-loss").count(), 1, "{finish}");
}

#[test]
fn the_consent_excuses_no_table_that_stays_missing() {
    let mut world = site(new_version_drops_table);
    assert!(world.start(&with_consent(&world)).ready);
    assert_eq!(world.until_waiting(Code::MemoryLoss).subject, "node2/stream_table/ticks");
}

#[test]
fn the_repair_of_a_failed_host_inherits_the_consent() {
    let mut world = site(with_rows);
    assert!(world.start(&with_consent(&world)).ready);
    fail_join(&mut world, 2, Code::JoinFailed);
    world.agents.get_mut(&host(2)).unwrap().fault = None;
    world.abort();
    world.look_around(FIX);

    let fix = PlanRequest { target: FIX.to_owned(), ..request(CANARY) };
    let lacks_consent = |request: &PlanRequest| {
        failures(&world.plan(request).findings).iter().any(|why| why.code == Code::RowsInMemory)
    };
    assert!(lacks_consent(&fix));
    assert!(!lacks_consent(&PlanRequest { repair: vec![host(2)], ..fix }));
}

#[test]
fn a_fleet_takes_one_digest_for_each_cluster() {
    let world = site(with_rows);
    let plan = |accept_losses| {
        let options = RolloutOptions { accept_losses, ..RolloutOptions::default() };
        world.plan(&options.plan_request(&cluster(), &version(NEW), "ann"))
    };
    let loss = fleet::preflight_outcome(&plan(Vec::new())).accept_loss.unwrap();
    assert!(!plan(vec!["rows/0badcafe".to_owned()]).ready);
    assert!(plan(vec!["rows/0badcafe".to_owned(), loss]).ready);
}

#[test]
fn a_loss_by_name_covers_its_rows_and_is_named_at_the_end() {
    let mut world = site(with_rows);
    let accept_losses = Vec::from_iter((1..=3).map(|it| format!("node{it}/stream_table/ticks")));
    assert!(world.start(&PlanRequest { accept_losses, ..request(CANARY) }).ready);
    world.finish(RolloutState::Succeeded);
    assert!(world.status().caveats.describe().concat().contains("node3/stream_table/ticks"));
}

#[test]
fn the_consent_follows_a_subscription_to_the_next_leader_of_its_publishers_group() {
    let names = ["node1/subscription/db2:8848:node2/trades/save".to_owned()].into();
    let consent = grayfin_types::memory::ObjectList { digest: "0".to_owned(), names };
    let covers = |topic: &str, peer: &str| {
        consent.covers(&MemoryObject {
            node: "node1".parse().unwrap(),
            kind: "subscription".into(),
            name: topic.to_owned(),
            survives_restart: true,
            user: None,
            age_ms: None,
            publisher_peers: vec![peer.to_owned()],
            unpersisted: Some(Unpersisted::Messages),
            is_persisted: None,
        })
    };
    assert!(covers("db3:8848:node3/trades/save", "node2"));
    assert!(
        !covers("db3:8848:node3/trades/save", "node4")
            && !covers("db3:8848:node3/quotes/save", "node2")
    );
}

/// As a host agent of 0.6.0 reports them.
fn with_streams_unasked(facts: &mut HostFacts) {
    for (kind, name) in [("engine", "bars"), ("subscription", "db1:1:node1/t/a")] {
        expected_back::add_object(facts, kind, name).unwrap().survives_restart = true;
    }
}

/// The same site today: the engine has no snapshot, and the subscription lacks the offset -2.
fn with_streams(facts: &mut HostFacts) {
    for (kind, name, contents) in [
        ("engine", "bars", Unpersisted::EngineState),
        ("subscription", "db1:1:node1/t/a", Unpersisted::Messages),
    ] {
        let object = expected_back::add_object(facts, kind, name).unwrap();
        object.survives_restart = true;
        object.unpersisted = Some(contents);
        object.is_persisted = Some(kind == "subscription");
    }
}

#[test]
fn an_engine_without_a_snapshot_needs_the_consent() {
    let mut world = site(with_streams);
    let why = only_refusal(&world, &request(CANARY));
    assert!(why.evidence.contains("open windows") && why.evidence.contains("skip messages"));
    assert!(world.start(&with_consent(&world)).ready);
    world.finish(RolloutState::Succeeded);
    assert_eq!(world.status().caveats.accepted_row_losses.len(), 6);
}

#[test]
fn a_rollout_that_was_planned_before_engines_needed_a_consent_finishes_and_can_be_repaired() {
    for fails in [false, true] {
        let mut world = site(with_streams_unasked);
        assert!(world.start(&request(CANARY)).ready);
        world.tamper = with_streams;
        if !fails {
            world.finish(RolloutState::Succeeded);
            continue;
        }

        fail_join(&mut world, 2, Code::JoinFailed);
        world.agents.get_mut(&host(2)).unwrap().fault = None;
        let fix = ways(&world).way(WayKind::Fix).unwrap().clone();
        assert!(fix.risks.iter().any(|it| it.text.contains("bars")), "{fix:?}");
        for command in &fix.commands {
            assert_eq!(type_command(&mut world, command, FIX), [], "{command}");
            if !command.contains("package add") {
                world.until("its end", |it| it.rollout_state().is_some_and(RolloutState::is_final));
            }
        }
        assert!(world.state.failed_host(&cluster(), &host(2)).is_none());
    }
}

#[test]
fn a_table_that_is_back_without_its_persistence_stops_after_one_host_and_blames_no_version() {
    let mut world = site(|facts| {
        let is_old = !facts.running_versions().contains(&version(NEW));
        let table = expected_back::add_object(facts, "stream_table", "orders").unwrap();
        (table.survives_restart, table.is_persisted) = (true, Some(is_old));
    });
    world.policy.recover_timeout_ms = 60_000;
    assert!(world.start(&request(CANARY)).ready);
    let why = world.until_halted();
    assert!(why.code == Code::NotRestored && why.evidence.contains("was persisted"), "{why:?}");
    world.steps(30);
    assert_eq!((world.granted(), world.impact().urgent), (vec![host(2)], false));
    world.abort();
    assert!(world.state.failed_version(&cluster(), &version(NEW)).is_none());
}
