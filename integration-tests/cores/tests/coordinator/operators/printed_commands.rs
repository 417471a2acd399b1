//! The commands that a halt prints are safe to paste. The order of hosts is db2, db3, db1.

use grayfin_coordinator_core::{decide, gates::failures};
use grayfin_types::{
    Code,
    plan::{CanarySpec, PauseAfter, PlanRequest, RecoveryPolicy},
};

use crate::{
    new_version::serving::{CANARY, behave, new_fails, started},
    support::{
        model::{NEW, alias},
        probes::FAST,
        world::{World, request},
    },
};

pub(crate) fn overriding(check: &str, request: PlanRequest) -> PlanRequest {
    let overrides = [request.overrides, vec![(check.to_owned(), "known".to_owned())]].concat();
    PlanRequest { overrides, ..request }
}

#[test]
fn a_remedy_repeats_every_option_of_the_rollout() {
    let request = PlanRequest {
        pause_after: PauseAfter::Each,
        soak_ms: Some(7_000),
        recovery: Some(RecoveryPolicy::Suspend),
        accept_compat_risk: Some("tried it".to_owned()),
        ..overriding("room", request(CANARY))
    };
    let mut world = started(&request, new_fails);
    let why = world.until_halted();
    let options = format!(
        "--to {NEW} --pause-after each --soak 7s --recovery suspend --accept-compat-risk 'tried it' --override room=known --override serves=REASON"
    );
    assert!(world.advice(&why).contains(&options), "{why:?}");
    let repeated = world.state.rollouts[&world.id].repeat_request();
    assert_eq!(PlanRequest { by: request.by.clone(), ..repeated }, request);
}

#[test]
fn a_repeated_override_covers_no_other_node_and_no_other_version() {
    let mut world = World::new(3);
    world.model.set_up(&alias("agent2"), false, world.now_ms);
    assert!(world.start(&overriding("nodes-up", request(CanarySpec::Off))).ready);
    world.abort();
    assert!(world.screen().actions[0].command.ends_with(" --override nodes-up@r1=known"));
    let repeated = world.state.rollouts[&world.id].repeat_request();

    world.model.set_up(&alias("agent3"), false, world.now_ms);
    let refusals = failures(&world.start_next(&repeated).findings);
    assert_eq!(refusals[0].evidence, "in rollout r1 this override did not cover «agent3»");
    world.model.set_up(&alias("agent3"), true, world.now_ms);

    world.model.target = "2.00.8.13";
    let edited = PlanRequest { target: "2.00.8.13".to_owned(), ..repeated.clone() };
    let refusals = failures(&world.start_next(&edited).findings);
    assert_eq!(refusals[0].subject, "nodes-up@r1");
    world.model.target = NEW;
    assert!(world.start_next(&repeated).ready);
}

fn stop_advice(world: &World) -> Option<String> {
    let mut waits = world.screen().waits.into_iter();
    waits.find(|wait| wait.code == Code::ClientsAffected).map(|wait| wait.remedy.into())
}

#[test]
fn a_halt_says_how_to_stop_a_node_that_fails_queries_or_writes_until_it_is_stopped() {
    let mut refusing = started(&request(CANARY), |_| FAST);
    refusing.writes.refusing = vec![alias("node2")];
    for mut world in [started(&request(CANARY), new_fails), refusing] {
        world.until_halted();
        world.steps(300);
        let probes = decide(&world.state, &world.view, world.now_ms).requests.probes;
        assert!(probes.iter().any(|probe| probe.chunks), "the scan would go stale");
        let advice = stop_advice(&world).unwrap();
        assert!(advice.starts_with("`grayfin rollout repair trade --way isolate`"), "{advice}");
        world.model.set_up(&alias("node2"), false, world.now_ms);
        world.steps(10);
        assert_eq!(stop_advice(&world), None);
    }
}

#[test]
fn a_node_that_the_cluster_may_need_must_stay_up() {
    for cause in ["no live node would have one", "is known to work", "the last probe is"] {
        let mut world = started(&request(CANARY), new_fails);
        world.until_halted();
        match cause {
            "no live node would have one" => {
                world.model.set_up(&alias("node3"), false, world.now_ms);
            }
            "is known to work" => behave(&mut world, |_| None),
            _ => {}
        }
        world.steps(30);
        world.now_ms += if cause == "the last probe is" { 60_000 } else { 0 };
        let advice = stop_advice(&world).unwrap();
        assert!(advice.contains(cause) && !advice.contains("isolate"), "{advice}");
    }
}
