//! Another cluster's upgrade proves that two versions work side by side, and only a whole one does.

use grayfin_coordinator_core::{
    Cmd, State,
    gates::software::proofs::{SIDE_BY_SIDE_MS, WATCHED_MS},
    state::{ProofStage, Proofs, commands::ControlAction, rollout::RolloutStart},
};
use grayfin_types::{
    Code, HostId,
    plan::{CanarySpec, HostPlan, PauseAfter, Plan, PlanRequest},
    proofs::{Compatibility, Evidence, EvidenceKind, FeaturesInUse},
    reason::Observed,
    rollout::RolloutState,
    step::Step,
};

use crate::support::{
    agent::Fault,
    model::{NEW, cluster, host, version},
    world::{World, request},
};

/// The vendor promises nothing for this version and [`NEW`].
const BEFORE: &str = "2.00.6.4";

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;

fn uses(engines: &[&str], features: &[&str]) -> FeaturesInUse {
    let all = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
    FeaturesInUse { engines: all(engines), features: all(features), stand_in: false }
}

fn world() -> World {
    let mut world = World::new(3);
    world.model.uses = Observed::Known(uses(&["OLAP", "TSDB"], &["streams"]));
    for node in &mut world.model.nodes {
        node.version = version(BEFORE);
    }
    world
}

fn wish() -> PlanRequest {
    PlanRequest {
        accept_compat_risk: Some("the first cluster has to begin".to_owned()),
        pause_after: PauseAfter::First,
        ..request(CanarySpec::New { rows_per_second: 100 })
    }
}

/// Lets time pass in which nobody does anything else.
fn pass(world: &mut World, ms: u64, step_ms: u64) {
    for _ in 0..ms / step_ms {
        world.now_ms += step_ms;
        world.step();
    }
}

/// Upgrades one host, runs both versions side by side for a while, and upgrades the others.
fn upgraded(world: &mut World, request: &PlanRequest, side_by_side_ms: u64) {
    let answer = world.start(request);
    assert!(answer.ready, "{:#?}", answer.findings);
    world.until_state(RolloutState::Paused);
    pass(world, side_by_side_ms, MINUTE_MS);
    world.control(ControlAction::Resume);
    world.finish(RolloutState::Succeeded);
}

fn a_day(world: &mut World) {
    pass(world, WATCHED_MS + 20 * MINUTE_MS, 10 * MINUTE_MS);
}

/// An hour, and what is lost where a part begins.
const LONG_ENOUGH_MS: u64 = SIDE_BY_SIDE_MS + 3 * MINUTE_MS;

/// Why the cluster proves nothing; empty if it did, or still may.
fn void(world: &World) -> String {
    match world.state.proofs.candidates.get(&cluster()).map(|candidate| &candidate.stage) {
        Some(ProofStage::Void { why }) => why.clone(),
        Some(ProofStage::Upgrading | ProofStage::Watched) | None => String::new(),
    }
}

fn is_proven(world: &World) -> bool {
    !world.state.proofs.proven.is_empty()
}

/// What a whole candidate leaves behind, as if another cluster had made it.
fn proofs_of_another() -> Proofs {
    let mut world = world();
    upgraded(&mut world, &wish(), LONG_ENOUGH_MS);
    a_day(&mut world);
    let mut proofs = world.state.proofs;
    assert_eq!((proofs.proven.len(), proofs.candidates.len()), (1, 0), "{proofs:#?}");
    proofs.proven[0].cluster = "test".parse().unwrap();
    proofs
}

#[test]
fn a_whole_upgrade_is_proven_after_a_day_whoever_leads_and_whoever_was_away() {
    let mut world = world();
    upgraded(&mut world, &wish(), LONG_ENOUGH_MS);
    pass(&mut world, 10 * HOUR_MS, 10 * MINUTE_MS);
    world.restart_coordinator();
    world.disconnect(&host(2));
    pass(&mut world, 20 * HOUR_MS, 10 * MINUTE_MS);
    assert!(!is_proven(&world), "nobody knows whether the nodes of db2 are the same");
    assert_eq!(void(&world), "");
    world.connect(&host(2));
    world.steps(10);
    let proven = &world.state.proofs.proven;
    assert_eq!(proven.len(), 1, "{:#?}", world.state.proofs);
    assert_eq!(proven[0].pair.from, version(BEFORE));
    assert_eq!(proven[0].engines, uses(&["OLAP", "TSDB"], &[]).engines);
    assert_eq!(proven[0].features, uses(&[], &["streams"]).features);
    let stored = serde_json::to_string(&world.state).unwrap();
    assert_eq!(serde_json::from_str::<State>(&stored).unwrap(), world.state);
}

/// Each thing that a proof needs is missing once.
#[test]
fn an_upgrade_that_lacks_anything_is_no_proof() {
    type Spoil = fn(&mut World, &mut PlanRequest);
    let whole: Spoil = |_, _| ();
    let spoils: [(&str, u64, Spoil); 6] = [
        ("not for an hour", SIDE_BY_SIDE_MS - 5 * MINUTE_MS, whole),
        ("read no rows back", LONG_ENOUGH_MS, |_, wish| wish.canary = CanarySpec::Off),
        ("rows of the engine PKEY", LONG_ENOUGH_MS, |world, _| {
            world.model.uses = Observed::Known(uses(&["OLAP", "PKEY"], &[]));
        }),
        ("simulated", LONG_ENOUGH_MS, |world, _| {
            world.model.uses =
                Observed::Known(FeaturesInUse { stand_in: true, ..FeaturesInUse::default() });
        }),
        ("not known what it uses", LONG_ENOUGH_MS, |world, _| {
            world.model.uses = Observed::Unknown("nobody could be asked".to_owned());
        }),
        ("db3 ran 2.00.8.12 before", LONG_ENOUGH_MS, |world, _| {
            let new = world.model.nodes.iter_mut().filter(|node| node.host == host(3));
            new.for_each(|node| node.version = version(NEW));
        }),
    ];
    for (why, side_by_side_ms, spoil) in spoils {
        let (mut world, mut wish) = (world(), wish());
        spoil(&mut world, &mut wish);
        upgraded(&mut world, &wish, side_by_side_ms);
        assert!(void(&world).contains(why), "{why}: {:?}", world.state.proofs);
        a_day(&mut world);
        assert!(!is_proven(&world), "{why}");
    }
}

#[test]
fn a_rollout_that_halts_or_leaves_a_host_out_is_no_proof() {
    let mut world = world();
    assert!(world.start(&wish()).ready);
    world.until_state(RolloutState::Paused);
    pass(&mut world, LONG_ENOUGH_MS, MINUTE_MS);
    let left: HostId = (1..=3).map(host).find(|it| !world.granted().contains(it)).unwrap();
    world.agents.get_mut(&left).unwrap().fault = Some(Fault::Undo(Step::Backup));
    world.control(ControlAction::Resume);
    world.until_state(RolloutState::Halted);
    assert_eq!(void(&world), "its rollout halted");
    world.agents.get_mut(&left).unwrap().fault = None;
    world.control(ControlAction::Retry);
    world.finish(RolloutState::Succeeded);
    a_day(&mut world);
    assert!(!is_proven(&world));

    let mut world = self::world();
    assert!(world.start(&wish()).ready);
    world.until_state(RolloutState::Paused);
    pass(&mut world, LONG_ENOUGH_MS, MINUTE_MS);
    let left = (1..=3).map(host).find(|it| !world.granted().contains(it));
    world.control(ControlAction::Skip { host: left });
    world.control(ControlAction::Resume);
    world.finish(RolloutState::Incomplete);
    assert_eq!(void(&world), "its rollout did not upgrade every host");
}

#[test]
fn a_node_that_restarts_within_the_day_ends_the_proof_and_a_reboot_begins_the_day_anew() {
    let mut world = world();
    upgraded(&mut world, &wish(), LONG_ENOUGH_MS);
    let good = (world.state.clone(), world.model.clone());
    pass(&mut world, 3 * HOUR_MS, 10 * MINUTE_MS);
    world.model.node_mut("node2").start_ticks += 1;
    world.steps(10);
    assert_eq!(void(&world), "`node2` on db2 restarted unexpectedly 3h 00m after the upgrade");

    (world.state, world.model) = good;
    pass(&mut world, 20 * HOUR_MS, 10 * MINUTE_MS);
    assert_eq!(void(&world), "");
    world.model.boot = "another".to_owned();
    pass(&mut world, 20 * HOUR_MS, 10 * MINUTE_MS);
    assert!(!is_proven(&world), "a day after the reboot is needed");
    pass(&mut world, 5 * HOUR_MS, 10 * MINUTE_MS);
    assert!(is_proven(&world), "{:#?}", world.state.proofs);
}

/// The next upgrade of the cluster, as far as the state needs it.
fn next_upgrade(world: &World, evidence: Option<EvidenceKind>) -> Cmd {
    let hosts = (1..=3)
        .map(|number| HostPlan { from: Some(version(NEW)), ..HostPlan::minimal(host(number)) });
    let source = "somebody".to_owned();
    let evidence = evidence.map(|kind| Evidence { kind, source, first: false, operator: None });
    let bare = Plan::minimal(cluster(), version("2.00.8.13"), hosts.collect());
    let compatibility = Compatibility { evidence, ..bare.compatibility.clone() };
    Cmd::Start(Box::new(RolloutStart {
        request_id: format!("next-{}", world.now_ms),
        rollout: "next".parse().unwrap(),
        plan: Plan { compatibility, ..bare },
        findings: Vec::new(),
        by: "ann".to_owned(),
    }))
}

#[test]
fn the_next_upgrade_within_the_day_ends_the_proof_and_what_was_proven_stays() {
    let mut world = world();
    upgraded(&mut world, &wish(), LONG_ENOUGH_MS);
    let (state, next) = (world.state.clone(), next_upgrade(&world, Some(EvidenceKind::Patch)));
    world.apply(next.clone());
    assert!(void(&world).starts_with("its next upgrade began"), "{}", void(&world));
    world.state = state;
    a_day(&mut world);
    world.apply(next);
    assert!(is_proven(&world));
}

/// A plan for a cluster like that of the proof.
fn planned(
    proofs: &Proofs,
    uses: FeaturesInUse,
    request: &PlanRequest,
) -> (World, grayfin_types::plan::PlanResponse) {
    let mut world = world();
    world.model.uses = Observed::Known(uses);
    world.state.proofs = proofs.clone();
    world.look_around(NEW);
    let answer = world.plan(request);
    (world, answer)
}

fn against(answer: &grayfin_types::plan::PlanResponse) -> (Option<Code>, String) {
    let found = answer.findings.iter().find(|finding| finding.gate.as_str() == "compat").unwrap();
    let reason = found.decision.reasons().first();
    (reason.map(|it| it.code), reason.map(|it| it.evidence.clone()).unwrap_or_default())
}

#[test]
fn the_first_cluster_that_relies_on_a_proof_is_asked_and_no_other() {
    let proofs = proofs_of_another();
    let like = || uses(&["TSDB"], &["streams"]);
    let bare = request(CanarySpec::Off);
    let (_, answer) = planned(&proofs, like(), &bare);
    assert_eq!(against(&answer).0, Some(Code::ProofNew), "{:#?}", answer.findings);
    let accepted = PlanRequest { accept_proof: true, ..bare.clone() };
    let (mut world, answer) = planned(&proofs, like(), &accepted);
    assert!(answer.ready, "{:#?}", answer.findings);
    let evidence = answer.plan.unwrap().compatibility.evidence.unwrap();
    assert_eq!((evidence.kind, evidence.source.as_str()), (EvidenceKind::Site, "test"));
    assert!(evidence.first);
    assert!(world.start(&accepted).ready);
    assert!(world.state.proofs.candidates.is_empty(), "it needs no further proof");

    let (_, answer) = planned(&world.state.proofs, like(), &bare);
    assert!(answer.ready, "{:#?}", answer.findings);
    assert!(!answer.plan.unwrap().compatibility.evidence.unwrap().first);
}

#[test]
fn a_proof_counts_for_clusters_that_use_nothing_else_and_for_others_alone() {
    let proofs = proofs_of_another();
    let request = PlanRequest { accept_proof: true, ..request(CanarySpec::Off) };
    let more = [
        (uses(&["PKEY"], &[]), "also uses PKEY"),
        (uses(&[], &["replication", "streams"]), "also uses replication"),
    ];
    for (uses, why) in more {
        let (_, answer) = planned(&proofs, uses, &request);
        let (code, evidence) = against(&answer);
        assert_eq!(code, Some(Code::CompatRisk), "a proof for less counts: {why}");
        assert!(evidence.contains(&format!("test: it works there, but trade {why}")), "{evidence}");
    }
    let (mut world, _) = planned(&proofs, FeaturesInUse::default(), &request);
    world.model.uses = Observed::Unknown("nobody could be asked".to_owned());
    world.look_around(NEW);
    assert_eq!(against(&world.plan(&request)).0, Some(Code::CompatRisk), "unknown is never fine");
    let mut own = proofs.clone();
    own.proven[0].cluster = cluster();
    let (_, answer) = planned(&own, FeaturesInUse::default(), &request);
    assert_eq!(against(&answer).0, Some(Code::CompatRisk), "its own proof");
    let mut other = proofs;
    other.proven[0].pair.to = version("2.00.8.11");
    let (_, answer) = planned(&other, FeaturesInUse::default(), &request);
    assert_eq!(against(&answer).0, Some(Code::CompatRisk), "another pair");
}

#[test]
fn a_proof_in_progress_is_shown_in_the_plan() {
    let mut test = world();
    upgraded(&mut test, &wish(), LONG_ENOUGH_MS);
    pass(&mut test, 3 * HOUR_MS, 10 * MINUTE_MS);
    let mut proofs = test.state.proofs.clone();
    let candidate = proofs.candidates.get(&cluster()).unwrap().clone();
    proofs.candidates.remove(&cluster());
    proofs.candidates.insert("test".parse().unwrap(), candidate);
    let wish = request(CanarySpec::Off);
    let (mut world, _) = planned(&Proofs::default(), FeaturesInUse::default(), &wish);
    world.state.proofs = proofs;
    let answer = world.plan(&wish);
    let (_, evidence) = against(&answer);
    let told = "it is upgraded, and no node has restarted unexpectedly for 3h 00m of 24h 00m";
    assert!(evidence.contains(&format!("test: {told}")), "{evidence}");
    let risks = answer.assessment.unwrap().risks;
    let risk = risks.iter().find(|risk| risk.id == "no-rolling-promised").unwrap();
    assert!(risk.evidence.iter().any(|it| it.subject == "test" && it.value == told), "{risk:#?}");
    assert!(risk.remedy.contains("--pause-after first"), "{}", risk.remedy);
}

#[test]
fn a_state_without_proofs_is_stored_as_before() {
    let world = World::new(3);
    assert!(!serde_json::to_string(&world.state).unwrap().contains("proofs"));
}

#[test]
fn an_upgraded_node_that_exits_in_a_pause_voids_the_proof() {
    let mut world = world();
    assert!(world.start(&wish()).ready);
    world.until_state(RolloutState::Paused);
    world.model.node_mut("node2").start_ticks += 1;
    assert_eq!(world.until_halted().code, Code::NodeExited);
    world.control(ControlAction::Resume);
    world.until("it continues", |it| it.granted().len() > 1);
    assert!(!void(&world).is_empty() && !is_proven(&world));
}
