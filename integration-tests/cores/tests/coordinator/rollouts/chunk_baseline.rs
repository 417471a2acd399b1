//! Many chunks that had too few replicas before a rollout: host agents keep the list of them, and compare one by one (S7).

use std::collections::BTreeMap;

use grayfin_coordinator_core::status_view::hosts::explain;
use grayfin_types::{
    Code, HostId, RolloutId,
    cluster::{
        BaselineComparison, BaselineRef, BaselineRequest, ClusterFacts, UnderReplicatedChunk,
    },
    events::EventBody,
    plan::{CanarySpec, Policy},
    reason::Observed,
    rollout::{HostPhase, RolloutState},
    scheduled_jobs::DAY_MS,
};

use crate::{
    operators::printed_commands::overriding,
    repairs::dead_host::dies,
    rollouts::faults::codes,
    support::{
        model::{alias, cluster, host},
        world::{World, hasher, policy, request},
    },
};

/// The lists on the hosts' disks.
#[derive(Debug, Clone, Default)]
pub(crate) struct Lists {
    kept: BTreeMap<HostId, (RolloutId, BTreeMap<String, u32>)>,
    /// Host agents that have not made their list yet.
    slow: Vec<HostId>,
}

impl Lists {
    /// Does what a host agent does with the list that is wanted.
    pub(crate) fn add(
        &mut self,
        host: &HostId,
        facts: &mut ClusterFacts,
        wanted: Option<BaselineRequest>,
    ) {
        let Observed::Known(chunks) = &mut facts.chunks else { return };
        let Some(wanted) = wanted.filter(|_| !self.slow.contains(host)) else { return };
        let factor = *facts.replication_factor.known().unwrap();
        let now = chunks.unsettled.iter().filter(|c| c.replica_count < factor);
        let mut kept = self.kept.get(host).filter(|(rollout, _)| *rollout == wanted.rollout);
        if kept.is_none() && wanted.digest.is_none() {
            let list = now.clone().map(|c| (c.id.clone(), c.replica_count)).collect();
            self.kept.insert(host.clone(), (wanted.rollout.clone(), list));
            kept = self.kept.get(host);
        }
        let said = kept.map_or_else(
            || Observed::Unknown("this host agent has lost its list of them".to_owned()),
            |(rollout, list)| {
                let needed = |id: &String| list.get(id).copied().unwrap_or(factor);
                let fewer = now.filter(|c| c.replica_count < needed(&c.id));
                let examples: Vec<UnderReplicatedChunk> = fewer
                    .map(|c| UnderReplicatedChunk {
                        id: c.id.clone(),
                        path: c.path.clone(),
                        replicas: c.replica_count,
                        needed: needed(&c.id),
                    })
                    .collect();
                let digest = hasher(format!("{host} {rollout} {list:?}").as_bytes());
                Observed::Known(BaselineComparison {
                    rollout: rollout.clone(),
                    baseline: BaselineRef { digest, chunks: list.len() as u64 },
                    fewer: examples.len() as u64,
                    examples,
                })
            },
        );
        chunks.under_replicated.as_mut().unwrap().comparison = Some(said);
    }
}

/// Four hosts, eight chunks with two replicas each, and a factor that was raised to three.
fn raised() -> World {
    let mut world = World::new(4);
    world.model.factor = 3;
    world.policy = Policy { baseline_max: 2, ..policy() };
    world
}

fn begun(mut world: World) -> World {
    let answer = world.start(&request(CanarySpec::Off));
    assert!(answer.ready, "{:?}", answer.findings);
    let whole = answer.preflight.unwrap().checks.into_iter().find(|c| c.name == "replicas-whole");
    let said = whole.unwrap().detail;
    assert!(said.starts_with("8 chunks have fewer than 3 replicas"), "{said}");
    world
}

#[test]
fn a_site_that_raised_its_factor_upgrades_and_host_agents_keep_the_list() {
    let mut world = begun(raised());
    world.finish(RolloutState::Succeeded);
    let rollout = &world.state.rollouts[&world.id];
    assert_eq!(
        (rollout.baseline.as_deref(), rollout.baselines.len()),
        (Some(&[][..]), 3),
        "the state lists them"
    );
    let told = |body: &EventBody| matches!(body, EventBody::Baseline { chunks, kept: 8 } if chunks.is_empty());
    assert!(world.events.iter().any(|event| told(&event.body)));
}

#[test]
fn a_loss_does_not_hide_behind_a_repair() {
    let mut world = begun(raised());
    world.until("the first host soaks", |w| codes(w) == [Code::Soaking]);
    let both = world.model.chunks[2].current_on.clone();
    // One chunk has one more, another one less: the sum is what it was.
    world.model.chunks[0].current_on = vec![alias("node1"), alias("node2"), alias("node3")];
    world.model.chunks[2].current_on.truncate(1);
    world.until("the loss is seen", |w| codes(w).contains(&Code::ReplicasMissing));
    let why = &world.state.rollouts[&world.id].waiting;
    let lost = world.model.chunks[2].path.clone();
    assert!(why.iter().any(|it| it.subject == lost && it.evidence.contains("2 are needed")));
    world.steps(100);
    assert!(codes(&world).contains(&Code::ReplicasMissing));
    world.model.chunks[2].current_on = both;
    // One that is new and one that is gone need nothing.
    world.model.chunks.pop();
    world.finish(RolloutState::Succeeded);
}

#[test]
fn another_host_agent_compares_where_one_has_lost_its_list() {
    let mut world = begun(raised());
    world.until("the lists are made", |w| w.state.rollouts[&w.id].baseline.is_some());
    let keepers: Vec<HostId> = world.state.rollouts[&world.id].baselines.keys().cloned().collect();
    world.lists.kept.remove(&keepers[1]);
    world.finish(RolloutState::Succeeded);
}

#[test]
fn a_list_that_was_made_later_is_never_used() {
    let mut world = begun(raised());
    world.until("the first host soaks", |w| codes(w) == [Code::Soaking]);
    let rollout = &world.state.rollouts[&world.id];
    let keepers: Vec<HostId> = rollout.baselines.keys().cloned().collect();
    // Copies from another time, which would let every loss pass.
    for keeper in &keepers {
        let (_, list) = world.lists.kept.get_mut(keeper).unwrap();
        list.values_mut().for_each(|count| *count = 0);
    }
    world.until("it is not believed", |w| codes(w).contains(&Code::FactUnknown));
    world.steps(100);
    assert!(codes(&world).contains(&Code::FactUnknown));
}

#[test]
fn a_rollout_says_how_many_host_agents_have_listed_the_chunks() {
    let mut world = raised();
    world.lists.slow = vec![host(2), host(3)];
    let mut world = begun(world);
    world.until("two host agents list nothing", |w| codes(w) == [Code::FactUnknown]);
    let said = |w: &World| {
        let explained = explain(&w.state, &w.view, &w.id, w.now_ms).unwrap();
        explained.waiting.into_iter().find(|why| why.code == Code::FactUnknown).unwrap()
    };
    world.until("the others have", |w| said(w).evidence.contains("2 of 3 host agents"));
    world.lists.slow.clear();
    world.finish(RolloutState::Succeeded);
}

#[test]
fn chunks_in_construction_never_wait_for_being_too_many_to_be_listed() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until("the first host soaks", |w| codes(w) == [Code::Soaking]);
    let seen = world.view.clusters.get_mut(&cluster()).unwrap().chunks.as_mut().unwrap();
    std::sync::Arc::make_mut(&mut seen.facts).truncated = true;
    assert_eq!(codes(&world), [Code::Soaking]);
}

/// A rollout is aborted after db2. After `gap_ms`, the next one starts with a host down.
fn restarted_without(number: usize, baseline_max: u32, gap_ms: u64) -> World {
    let mut world = raised();
    world.policy.baseline_max = baseline_max;
    let mut world = begun(world);
    world.until_phase(2, HostPhase::Done);
    world.abort();
    world.now_ms += gap_ms;
    world.model.leader = Some(alias("ctl2"));
    start_without(&mut world, number);
    world
}

fn start_without(world: &mut World, number: usize) {
    dies(world, number);
    let response = world.start_next(&overriding("nodes-up", request(CanarySpec::Off)));
    assert!(response.ready, "{:?}", response.findings);
    world.until_phase(number, HostPhase::Recovering);
}

#[test]
fn a_start_with_a_host_down_inherits_the_baseline_and_still_detects_a_loss() {
    for (number, baseline_max) in [(1, 100), (1, 2), (3, 2), (4, 2)] {
        let mut world = restarted_without(number, baseline_max, 0);
        let replicas = world.model.chunks[2].current_on.clone();
        world.model.chunks[2].current_on.truncate(1);
        world.steps(100);
        assert_eq!(world.phase(number), HostPhase::Recovering);
        let reason = world.until_waiting(Code::ReplicasMissing);
        assert!(reason.evidence.ends_with("1 replica(s); 2 are needed"), "{reason:?}");
        assert!(!reason.remedy.contains("--override"), "{reason:?}");
        world.model.chunks[2].current_on = replicas;
        world.finish(RolloutState::Succeeded);
    }
}

#[test]
fn an_inherited_baseline_survives_another_abort() {
    for baseline_max in [100, 2] {
        let mut world = restarted_without(4, baseline_max, 0);
        world.abort();
        assert!(world.start_next(&request(CanarySpec::Off)).ready);
        world.finish(RolloutState::Succeeded);
    }
}

#[test]
fn without_a_recent_baseline_every_replica_is_needed_and_the_remedy_names_the_override() {
    let mut first_rollout = raised();
    start_without(&mut first_rollout, 4);
    let mut aborted_again = restarted_without(4, 100, 2 * DAY_MS);
    aborted_again.abort();
    assert!(aborted_again.start_next(&request(CanarySpec::Off)).ready);
    for mut world in [first_rollout, aborted_again, restarted_without(4, 100, 2 * DAY_MS)] {
        world.steps(100);
        let reason = world.until_waiting(Code::ReplicasMissing);
        assert!(reason.evidence.ends_with("2 replica(s); 3 are needed"), "{reason:?}");
        world.follow_override(&reason);
        world.finish(RolloutState::Succeeded);
    }
}

#[test]
fn the_override_is_not_offered_if_the_last_rollout_saw_every_replica() {
    let mut world = World::started(4, CanarySpec::Off);
    world.until_phase(2, HostPhase::Done);
    world.abort();
    start_without(&mut world, 4);
    world.model.chunks[2].current_on.truncate(1);
    let reason = world.until_waiting(Code::ReplicasMissing);
    assert!(!reason.remedy.contains("--override"), "{reason:?}");
}

#[test]
fn a_baseline_ages_from_its_scan_however_late_its_rollout_ends_or_it_is_inherited() {
    let mut inherited = restarted_without(4, 100, DAY_MS * 2 / 3);
    inherited.until_phase(4, HostPhase::Done);
    let mut ended_late = begun(raised());
    ended_late.until_phase(2, HostPhase::Done);
    ended_late.now_ms += DAY_MS * 2 / 3;
    for mut world in [inherited, ended_late] {
        world.abort();
        world.now_ms += DAY_MS * 2 / 3;
        start_without(&mut world, 3);
        assert_eq!(world.state.rollouts[&world.id].baseline, Some(Vec::new()));
    }
}
