//! Many clusters: when a fleet rollout and its waves begin, and what keeps a cluster from its turn because of its partner.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_coordinator_core::{
    Cmd, Response,
    fleet::{decide, fleet_rollout_status, preflight_outcome},
    gates::Gate,
    state::{
        CloseAs, FleetRolloutStage, HostLock, LockStage, Rollout,
        commands::{ControlAction, Register},
        fleet::{
            CheckOutcome, FleetAction, FleetChangeRequest, FleetCmd, FleetRolloutAction,
            FleetRolloutSpec,
        },
        rollout::RolloutStart,
    },
    status_view::lists,
};
use grayfin_types::{
    ClusterId, Code, FleetRolloutId, Token,
    fleet::{ClusterSettings, FleetConfig, RolloutOptions, Strategy, Wave},
    plan::{CanarySpec, Plan, PlanResponse, RecoveryPolicy},
    reason::{CheckDecision, CheckReport, Reason},
    rollout::{HostPhase, RolloutState},
    step::Step,
};

use crate::{
    operators::operator_commands::{code, failing, mend},
    support::{
        agent::Fault,
        model::{NEW, cluster, host, version},
        world::{World, register, request},
    },
};

/// An operator does something with the fleet.
pub(crate) fn wish(world: &mut World, act: FleetAction) {
    assert_eq!(world.apply(wished(act, world.now_ms)), Response::Done);
}

/// What an operator wishes at a time, as a command.
pub(crate) fn wished(action: FleetAction, at_ms: u64) -> Cmd {
    Cmd::Fleet(FleetCmd::Request(FleetChangeRequest {
        request_id: format!("{action:?} at {at_ms}"),
        action,
        reason: "because".to_owned(),
        by: "ann".to_owned(),
    }))
}

/// Declares that two clusters are never upgraded at the same time.
pub(crate) fn apart(one: ClusterId, other: ClusterId) -> FleetAction {
    let never_with = BTreeSet::from([other]);
    let declared = ClusterSettings { never_with, ..ClusterSettings::default() };
    let clusters = BTreeMap::from([(one, declared)]);
    FleetAction::Declare { settings: Box::new(FleetConfig { clusters, ..FleetConfig::default() }) }
}

/// A fleet rollout starts.
pub(crate) fn launch(world: &mut World, strategy: &str) {
    let launch = FleetRolloutSpec {
        fleet_rollout: FleetRolloutId::new("c1").unwrap(),
        target: version(NEW),
        strategy: strategy.to_owned(),
        options: RolloutOptions::default(),
    };
    wish(world, FleetAction::Launch(Box::new(launch)));
}

/// A world with a fleet rollout that has not looked at its cluster yet.
fn launched() -> World {
    let mut world = World::new(3);
    launch(&mut world, "");
    world
}

/// Asks as the driver does how far the fleet rollout is now, if that has changed.
fn next_stage(world: &mut World) -> Option<FleetRolloutStage> {
    let now_ms = world.now_ms;
    world.view.fleet.wall_ms = 1_700_000_000_000 + now_ms;
    world.view.track_down_nodes(&world.state, now_ms);
    let decided = decide(&world.state, &world.view, now_ms);
    decided.commands.iter().find_map(|cmd| match cmd {
        Cmd::Fleet(FleetCmd::Advance { to, .. }) => Some(*to),
        _ => None,
    })
}

#[test]
fn no_wave_begins_before_every_cluster_has_the_package_or_is_left_out() {
    let mut world = launched();
    let why = Reason::new(
        Code::PackageMissing,
        "db1",
        "no file is in its package directory",
        "`grayfin package add FILE`",
    );
    let findings = vec![CheckReport {
        gate: Gate::Package.name().into(),
        rule: Gate::Package.rule().to_owned(),
        decision: CheckDecision::Block { reasons: vec![why] },
        overridden: None,
        note: None,
        skipped: false,
    }];
    let answer =
        PlanResponse { plan: None, findings, ready: false, assessment: None, preflight: None };
    let found = preflight_outcome(&PlanResponse {
        preflight: Some(lists::preflight_summary(&answer)),
        ..answer
    });
    let fleet_rollout = FleetRolloutId::new("c1").unwrap();
    world.apply(Cmd::Fleet(FleetCmd::Checked { fleet_rollout, cluster: cluster(), found }));
    assert_eq!(next_stage(&mut world), None);
    let fleet_rollout = world.state.fleet.active().unwrap();
    let told = fleet_rollout_status(&world.state, &world.view, fleet_rollout, world.now_ms);
    assert_eq!(told.code, Some(Code::PackageMissing), "{told:?}");
    for way in ["grayfin package add FILE", "grayfin fleet skip trade"] {
        assert!(told.remedy.contains(way), "{way}: {told:?}");
    }
    let steer = FleetRolloutAction::Skip { cluster: cluster() };
    wish(&mut world, FleetAction::Control { fleet_rollout: None, steer });
    assert_eq!(next_stage(&mut world), Some(FleetRolloutStage::Wave { wave: 0 }));
}

#[test]
fn a_campaign_begins_without_the_clusters_that_are_away() {
    let mut world = launched();
    world.disconnect(&host(1));
    assert_eq!(next_stage(&mut world), None, "it may be on its rollback");
    world.now_ms += 300_000;
    assert_eq!(next_stage(&mut world), Some(FleetRolloutStage::Wave { wave: 0 }));
}

/// Takes the fleet rollout as far as it goes by itself.
fn go_on(world: &mut World) -> FleetRolloutStage {
    loop {
        let from = world.state.fleet.active().unwrap().stage;
        let Some(to) = next_stage(world) else { return from };
        let fleet_rollout = FleetRolloutId::new("c1").unwrap();
        let advance = FleetCmd::Advance { fleet_rollout, from, to };
        assert_eq!(world.apply(Cmd::Fleet(advance)), Response::Done);
    }
}

fn far() -> ClusterId {
    ClusterId::new("far").unwrap()
}

/// A person has to approve the first wave, and its only cluster is away.
fn to_be_approved() -> World {
    let mut world = World::new(3);
    world.apply(Cmd::Register(Register {
        clusters: BTreeSet::from([far()]),
        ..register(&host(9), 1, "ledger-db9")
    }));
    let first =
        Wave { clusters: BTreeSet::from([far()]), approval: true, ..Wave::catch_all("far") };
    let waves = vec![first, Wave::catch_all("others")];
    let strategies = BTreeMap::from([("careful".to_owned(), Strategy { waves })]);
    let settings = Box::new(FleetConfig { strategies, ..FleetConfig::default() });
    wish(&mut world, FleetAction::Declare { settings });
    launch(&mut world, "careful");
    let fleet_rollout = FleetRolloutId::new("c1").unwrap();
    let found = CheckOutcome { supplied: true, ..CheckOutcome::default() };
    world.apply(Cmd::Fleet(FleetCmd::Checked { fleet_rollout, cluster: cluster(), found }));
    assert_eq!(go_on(&mut world), FleetRolloutStage::Checking, "it may be on its rollback");
    world.now_ms += 300_000;
    world
}

#[test]
fn an_unapproved_wave_blocks_the_next_one() {
    let mut world = to_be_approved();
    assert_eq!(go_on(&mut world), FleetRolloutStage::Wave { wave: 0 });
    wish(
        &mut world,
        FleetAction::Control { fleet_rollout: None, steer: FleetRolloutAction::Approve },
    );
    assert_eq!(go_on(&mut world), FleetRolloutStage::Wave { wave: 1 });
}

#[test]
fn a_cluster_that_is_taken_up_again_after_its_wave_can_be_approved() {
    let mut world = to_be_approved();
    wish(
        &mut world,
        FleetAction::Control {
            fleet_rollout: None,
            steer: FleetRolloutAction::Skip { cluster: far() },
        },
    );
    assert_eq!(go_on(&mut world), FleetRolloutStage::Wave { wave: 1 });
    wish(
        &mut world,
        FleetAction::Control {
            fleet_rollout: None,
            steer: FleetRolloutAction::Retry { cluster: far() },
        },
    );
    let fleet_rollout = world.state.fleet.active().unwrap();
    let told = fleet_rollout_status(&world.state, &world.view, fleet_rollout, world.now_ms);
    assert_eq!(told.code, Some(Code::ApprovalMissing), "{told:?}");
    wish(
        &mut world,
        FleetAction::Control { fleet_rollout: None, steer: FleetRolloutAction::Approve },
    );
    assert!(world.state.fleet.active().unwrap().is_approved(0));
}

/// Declares another cluster that is never upgraded at the same time.
fn partner(world: &mut World) -> ClusterId {
    let partner = ClusterId::new("dr").unwrap();
    wish(world, apart(cluster(), partner.clone()));
    partner
}

/// A rollout of that cluster which began before ours, and is paused.
fn earlier(world: &World) -> Rollout {
    Rollout {
        id: "r0".parse().unwrap(),
        cluster: ClusterId::new("dr").unwrap(),
        state: RolloutState::Paused,
        started_ms: 0,
        ..world.state.rollouts[&world.id].clone()
    }
}

/// Says why no rollout of a cluster starts. It has no hosts, so something always stands against one.
fn against(world: &mut World, cluster: &ClusterId) -> Option<Code> {
    let start = RolloutStart {
        request_id: format!("{cluster} at {}", world.now_ms),
        rollout: "r2".parse().unwrap(),
        plan: Plan::minimal(cluster.clone(), version(NEW), Vec::new()),
        findings: Vec::new(),
        by: "ann".to_owned(),
    };
    code(&world.apply(Cmd::Start(Box::new(start))))
}

#[test]
fn no_partner_begins_while_a_host_may_be_down_whose_lock_was_broken() {
    let mut world = failing(Fault::Fail(Step::Start));
    let partner = partner(&mut world);
    assert_eq!(against(&mut world, &partner), Some(Code::PartnerBusy));
    let token = world.token();
    assert_eq!(world.control(ControlAction::BreakLock { token }), Response::Done);
    world.step();
    assert_eq!(against(&mut world, &partner), Some(Code::LockBroken));
    mend(&mut world);
    assert_eq!(world.control(ControlAction::Abort), Response::Done);
    world.until_closed();
    assert_eq!(against(&mut world, &partner), Some(Code::BadRequest));
}

/// Two clusters are declared to be partners when both are upgraded. That may last for hours.
#[test]
fn recovery_is_not_suspended_while_a_host_waits_for_a_partner() {
    let mut world = World::new(3);
    let mut asked = request(CanarySpec::Off);
    asked.recovery = Some(RecoveryPolicy::Suspend);
    assert!(world.start(&asked).ready);
    let first = earlier(&world);
    world.until("it is to be suspended", |w| w.state.requested_settings(&cluster()).lock.is_some());
    world.state.rollouts.insert(first.id.clone(), first);
    partner(&mut world);
    world.until("it continues", |w| w.state.requested_settings(&cluster()).changes.is_empty());
    assert!(world.granted().is_empty() && world.state.locks.is_empty());
    let waiting = &world.state.rollouts[&world.id].waiting;
    assert!(waiting.iter().any(|why| why.code == Code::PartnerBusy), "{waiting:?}");
}

/// Somebody declares it because both are upgraded, and both have a host locked.
#[test]
fn a_cluster_goes_on_when_the_host_of_a_partner_that_began_later_is_done() {
    let mut world = World::new(3);
    world.state.last_token = Token(1);
    assert!(world.start(&request(CanarySpec::Off)).ready);
    let (own, dr) = (&world.state.rollouts[&world.id], ClusterId::new("dr").unwrap());
    let mut later = Rollout {
        id: "r9".parse().unwrap(),
        cluster: dr.clone(),
        state: RolloutState::Running,
        started_ms: own.started_ms + 1,
        baseline: Some(Vec::new()),
        ..own.clone()
    };
    let (id, run) = (later.id.clone(), &mut later.hosts[0]);
    (run.host, run.token) = (host(9), Some(Token(1)));
    run.on_ordered(Step::Start);
    let lock = HostLock {
        token: Token(1),
        host: host(9),
        rollout: id.clone(),
        covers: [dr.clone()].into(),
        stage: LockStage::Held,
        promises: Vec::new(),
        allocated_ms: 0,
        granted_ms: Some(0),
        restored_since: false,
        forgotten: false,
    };
    world.state.rollouts.insert(id.clone(), later);
    world.state.locks.insert(dr.clone(), lock);
    partner(&mut world);
    world.steps(200);
    assert!(world.granted().is_empty(), "one of each would be down");
    let waiting = &world.state.rollouts[&world.id].waiting;
    let names = |why: &Reason| why.evidence.starts_with("`db9` of `dr` is being upgraded");
    assert!(waiting.iter().any(names), "{waiting:?}");

    world.state.locks.remove(&dr);
    let run = &mut world.state.rollouts.get_mut(&id).unwrap().hosts[0];
    run.on_close_ordered(Some(CloseAs::Done));
    run.on_released(world.now_ms);
    world.finish(RolloutState::Succeeded);
}

#[test]
fn a_host_that_has_its_lock_and_is_still_up_gives_way_to_a_partner_that_began_first() {
    let mut world = World::started(3, CanarySpec::Off);
    let first = earlier(&world);
    let id = first.id.clone();
    world.until("db2 is held", |w| w.held() == Some(host(2)));
    world.state.rollouts.insert(id.clone(), first);
    partner(&mut world);
    world.until("its turn is over", |w| w.held().is_none());
    assert!(world.model.of_host(&host(2)).all(|node| node.up));
    assert_eq!((world.rollout_state(), world.halts()), (Some(RolloutState::Running), 0));
    world.state.rollouts.remove(&id);
    world.finish(RolloutState::Succeeded);
    assert_eq!(world.halts(), 0);
}

/// Undoing it has failed, and a person has started its nodes. The partner waits for its lock: if it were turned back,
/// both would wait for ever.
#[test]
fn a_host_that_was_begun_is_finished_although_a_partner_began_first() {
    let mut world = World::started(3, CanarySpec::Off);
    let first = earlier(&world);
    world.agents.get_mut(&host(2)).unwrap().fault = Some(Fault::Fail(Step::Upgrade));
    world.until_state(RolloutState::Halted);
    mend(&mut world);
    let nodes: Vec<_> = world.model.of_host(&host(2)).map(|node| node.spec.alias.clone()).collect();
    for node in nodes {
        let now_ms = world.now_ms;
        world.model.set_up(&node, true, now_ms);
    }
    world.state.rollouts.insert(first.id.clone(), first);
    partner(&mut world);
    world.steps(20);
    assert_eq!(world.control(ControlAction::Retry), Response::Done);
    world.until_phase(2, HostPhase::Done);
    assert_eq!(world.granted(), [host(2)], "it was not turned back, and no other host follows");
}

#[test]
fn a_left_down_host_holds_the_partner_back() {
    let mut world = crate::repairs::repair::leave_down(World::new(3));
    let partner = partner(&mut world);
    assert_eq!(against(&mut world, &partner), Some(Code::HostLeftDown));
}
