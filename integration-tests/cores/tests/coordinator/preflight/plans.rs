//! Plans: what they say, and what refuses them.

use std::sync::Arc;

use grayfin_coordinator_core::{decide, gates::Gate, plan};
use grayfin_types::{
    Code,
    cluster::ZoneFacts,
    host::BackupClass,
    ids::NodeRole,
    plan::{CanarySpec, PlanRequest, PlanResponse, RecoveryPolicy, UpgradeMode},
    proofs::EvidenceKind,
    reason::Observed,
};

use crate::support::{
    bench::GateFixture,
    model::{NEW, OLD, alias, cluster, host, version},
    world::{World, hasher, request},
};

fn code_of(answer: &PlanResponse, gate: &str) -> Option<Code> {
    let finding =
        answer.findings.iter().find(|f| f.gate.as_str() == gate && !f.decision.is_pass())?;
    finding.decision.reasons().first().map(|r| r.code)
}

#[test]
fn a_plan_says_order_reasons_and_what_stays_alive() {
    let mut world = World::new(3);
    world.look_around(NEW);
    let answer = world.plan(&request(CanarySpec::Off));
    assert!(answer.ready);
    let plan = answer.plan.unwrap();
    let order: Vec<_> = plan.hosts.iter().map(|h| h.host.clone()).collect();
    assert_eq!(order, [host(2), host(3), host(1)]);
    let last = plan.host(&host(1)).unwrap();
    assert!(last.has_leader && last.reason.starts_with("last,"), "{}", last.reason);
    assert_eq!(last.from, Some(version(OLD)));
    assert_eq!((last.stays.controllers, last.stays.controllers_of), (2, 3));
    assert_eq!((last.stays.data_nodes, last.stays.data_nodes_of), (2, 3));
    assert_eq!(last.stays.replicas_min, Some(1));
    assert_eq!((last.backup_dir.as_str(), last.backup.len()), ("/backup", 1));
    assert!(plan.compatibility.patch);
    assert_eq!(plan.package.sha256, "ab".repeat(32));
    assert!(plan.point_of_no_return.starts_with("start:"));
}

#[test]
fn a_plan_says_what_people_notice_while_a_host_is_down() {
    let mut bench = GateFixture::new(3);
    let notes =
        |bench: &GateFixture| bench.world.plan(&request(CanarySpec::Off)).preflight.unwrap().notes;
    let all = notes(&bench);
    assert!(all.len() == 3 && all[0].contains("`highAvailability`"), "{all:?}");

    let cluster = bench.cluster();
    let data_nodes = vec![alias("node3")];
    cluster.zones = vec![ZoneFacts { name: "east".to_owned(), replicas: 1, data_nodes }];
    let Observed::Known(nodes) = &mut cluster.nodes else { panic!("known") };
    for (name, group) in [("node1", "alone"), ("node2", "both"), ("node3", "both")] {
        let node = nodes.iter_mut().find(|node| node.spec.alias == alias(name)).unwrap();
        node.spec.role = NodeRole::ComputeNode;
        group.clone_into(&mut node.spec.compute_group);
    }
    let all = notes(&bench);
    for words in ["renameTable", "compute group `alone` are on db1"] {
        assert!(all.iter().any(|note| note.contains(words)), "{words}: {all:?}");
    }
    assert!(!all.iter().any(|note| note.contains("`both`")), "{all:?}");
}

#[test]
fn a_plans_hash_names_its_decisions_and_not_the_size_of_a_backup() {
    let mut world = World::new(3);
    world.look_around(NEW);
    let first = world.plan(&request(CanarySpec::Off)).plan.unwrap();
    let mut grown = first.clone();
    grown.hosts[0].backup[0].bytes = Observed::Known(Some(5));
    let mut left_out = first.hosts[0].backup[0].clone();
    left_out.class = BackupClass::Optional;
    grown.hosts[0].backup.push(left_out);
    assert_eq!(plan::hash(&grown, &hasher), first.hash);
    let mut other = first.clone();
    other.hosts.swap(0, 1);
    assert_ne!(plan::hash(&other, &hasher), first.hash);
    let mut longer = request(CanarySpec::Off);
    longer.soak_ms = Some(5);
    assert_ne!(world.plan(&longer).plan.unwrap().hash, first.hash);
}

#[test]
fn a_target_that_is_no_version_is_refused() {
    let mut world = World::new(3);
    world.look_around(NEW);
    for bad in ["", "latest", "2.0.8", "2.00.8.12.1"] {
        let request = PlanRequest { target: bad.to_owned(), ..request(CanarySpec::Off) };
        let answer = world.plan(&request);
        assert_eq!(code_of(&answer, "target"), Some(Code::UnknownVersion), "{bad}");
        assert!(answer.plan.is_none() && !answer.ready);
    }
}

#[test]
fn the_tutorials_own_pair_needs_nothing_accepted_and_the_plan_says_why() {
    let mut world = World::new(3);
    for node in &mut world.model.nodes {
        node.version = version("2.00.7.4");
    }
    world.look_around(NEW);
    let mut message = request(CanarySpec::Off);
    // An operator's word adds nothing where the vendor's is enough.
    message.accept_compat_risk = Some("out of habit".to_owned());
    let answer = world.plan(&message);
    assert!(answer.ready, "{:?}", answer.findings);
    let evidence = answer.plan.unwrap().compatibility.evidence.unwrap();
    assert_eq!(evidence.kind, EvidenceKind::Tutorial);
    let risks = answer.assessment.unwrap().risks;
    assert!(risks.iter().any(|risk| risk.id == "way-back-after-good-stop"), "{risks:?}");
}

#[test]
fn a_pair_without_the_vendors_word_needs_an_operators_and_the_plan_keeps_it() {
    let mut world = World::new(3);
    for node in &mut world.model.nodes {
        node.version = version("2.00.6.4");
    }
    world.look_around(NEW);
    let mut message = request(CanarySpec::Off);
    let answer = world.plan(&message);
    assert!(!answer.ready);
    assert_eq!(code_of(&answer, "compat"), Some(Code::CompatRisk));
    let found = answer.plan.unwrap().compatibility;
    assert_eq!((found.level, found.evidence), (Some(1), None));
    message.accept_compat_risk = Some("the vendor was asked".to_owned());
    let answer = world.plan(&message);
    assert!(answer.ready);
    let evidence = answer.plan.unwrap().compatibility.evidence.unwrap();
    assert_eq!(evidence.kind, EvidenceKind::Operator);
    assert!(evidence.source.ends_with(": the vendor was asked"), "{}", evidence.source);
}

#[test]
fn an_override_of_a_gate_that_has_none_is_refused_and_not_ignored() {
    let mut world = World::new(3);
    world.look_around(NEW);
    for (gate, why) in
        [("controller-quorum", "x"), ("no-such-gate", "x"), ("partition-capacity", " ")]
    {
        let mut message = request(CanarySpec::Off);
        message.overrides.push((gate.to_owned(), why.to_owned()));
        let answer = world.plan(&message);
        assert!(!answer.ready);
        assert_eq!(code_of(&answer, "overrides"), Some(Code::BadRequest), "{gate}");
    }
}

#[test]
fn an_override_is_shown_with_its_reason_and_author() {
    let mut world = World::new(3);
    world.model.factor = 3;
    world.look_around(NEW);
    let mut message = request(CanarySpec::Off);
    assert!(!world.plan(&message).ready);
    message.overrides.push(("partition-capacity".to_owned(), "no new partitions".to_owned()));
    let answer = world.plan(&message);
    assert!(answer.ready);
    let name = Gate::PartitionCapacity.name();
    let finding = answer.findings.iter().find(|f| f.gate.as_str() == name).unwrap();
    assert_eq!(finding.overridden.as_deref(), Some("«no new partitions» (`ann`)"));
    assert!(!finding.decision.is_pass());
}

#[test]
fn a_chunk_that_recovers_lets_a_rollout_start_and_wait() {
    let mut world = World::new(3);
    world.model.chunks[0].state = "RECOVERING".to_owned();
    world.look_around(NEW);
    let answer = world.plan(&request(CanarySpec::Off));
    assert_eq!(code_of(&answer, "chunks-settled"), Some(Code::ChunksRecovering));
    assert!(answer.ready);
    assert!(world.start(&request(CanarySpec::Off)).ready);
    world.steps(100);
    assert!(world.granted().is_empty());
    let waiting = &world.state.rollouts[&world.id].waiting;
    assert_eq!(waiting[0].code, Code::ChunksRecovering);
    world.model.chunks[0].state = "COMPLETE".to_owned();
    world.finish(grayfin_types::rollout::RolloutState::Succeeded);
}

#[test]
fn a_cluster_that_nobody_knows_is_refused() {
    let world = World::new(3);
    let request = PlanRequest { cluster: "other".parse().unwrap(), ..request(CanarySpec::Off) };
    let answer = world.plan(&request);
    assert!(!answer.ready && answer.plan.is_none());
    assert_eq!(code_of(&answer, "agents-connected"), Some(Code::AgentMissing));
}

#[test]
fn each_host_is_upgraded_the_way_that_its_agent_is_configured_for_unless_somebody_chooses() {
    let mut world = World::new(3);
    world.look_around(NEW);
    let facts = &mut world.view.hosts.get_mut(&host(2)).unwrap().facts;
    Arc::make_mut(facts.get_mut(&cluster()).unwrap()).value.upgrade_mode = "script".to_owned();
    let planned = |mode, mode_of_hosts| {
        let plan = world.plan(&PlanRequest { mode, mode_of_hosts, ..request(CanarySpec::Off) });
        let plan = plan.plan.unwrap();
        [1, 2].map(|number| plan.host(&host(number)).unwrap().mode.unwrap_or(plan.mode))
    };
    let (native, script) = (UpgradeMode::Native, UpgradeMode::Script);
    assert_eq!(planned(native, true), [native, script]);
    assert_eq!(planned(native, false), [native, native]);
    assert_eq!(planned(script, false), [script, script]);
}

#[test]
fn recovery_is_suspended_where_dolphindb_has_a_wait_and_nobody_says_otherwise() {
    let mut world = World::new(3);
    world.look_around(NEW);
    let planned = |world: &World, asked: Option<RecoveryPolicy>| {
        let request = PlanRequest { recovery: asked, ..request(CanarySpec::Off) };
        world.plan(&request).plan.unwrap().policy.recovery
    };
    assert_eq!(planned(&world, None), RecoveryPolicy::Allow, "there is no wait: nothing is copied");
    let seen = world.view.clusters.get_mut(&cluster()).unwrap().facts.as_mut().unwrap();
    seen.value.recovery_wait_ms = Observed::Known(60_000);
    assert_eq!(planned(&world, None), RecoveryPolicy::Suspend);
    for asked in [RecoveryPolicy::Allow, RecoveryPolicy::Refuse] {
        assert_eq!(planned(&world, Some(asked)), asked);
    }
}

/// A deep look weighs every directory of state: the question that needs it ends it.
#[test]
fn hosts_are_looked_at_deeply_until_the_last_question_is_answered() {
    let mut world = World::new(3);
    world.look_around(NEW);
    let deep = |world: &World| {
        let looks = decide(&world.state, &world.view, world.now_ms).requests.probes;
        assert!(!looks.is_empty(), "a start mostly follows");
        looks.iter().filter(|look| look.package.is_some()).count()
    };
    for _ in 1..20 {
        world.view.finish_probe_request(&cluster());
        assert_eq!(deep(&world), 3);
    }
    world.view.finish_probe_request(&cluster());
    assert_eq!(deep(&world), 0);
    world.view.request_probes(&cluster(), Some(version(NEW)), world.now_ms + 5_000);
    assert_eq!(deep(&world), 3);
}

#[test]
fn a_version_that_lacks_its_zero_is_corrected_in_the_remedy() {
    let asked = PlanRequest { target: "2.0.9.4".to_owned(), ..request(CanarySpec::Off) };
    let answer = World::new(3).plan(&asked);
    assert_eq!(answer.findings[0].decision.reasons()[0].remedy, "did you mean 2.00.9.4?");
}
