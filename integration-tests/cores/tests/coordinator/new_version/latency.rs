//! An upgraded node that is much slower holds the rollout back (S7). The order of hosts is db2, db3, db1.

use std::collections::BTreeMap;

use grayfin_coordinator_core::{
    gates::new_version::latency::{Speed, judge},
    state::{code_policy::code_policy, commands::ControlAction},
};
use grayfin_types::{
    Code,
    plan::{CanarySpec, PauseAfter, PlanRequest},
    rollout::{HostPhase, RolloutState},
    serving::{Latency, ProbeSnapshot, ProbeWindow},
};

use crate::{
    new_version::serving::{CANARY, behave, is_new, note, started},
    support::{
        model::{Node, alias, host},
        probes::{FAST, ReadProber},
        world::{Dice, REPAIR, World, request},
    },
};

pub(crate) const SLOW: Option<Latency> =
    Some(Latency { ping_us: 400, query_us: 210_000, write_us: 0 });

pub(crate) fn new_is_slow(node: &Node) -> Option<Latency> {
    if is_new(node) { SLOW } else { FAST }
}

/// Node, query before, query now, and result of each row.
fn table(world: &World) -> Vec<String> {
    let rows = world.screen().comparison.unwrap().rows.into_iter();
    rows.map(|row| format!("{}: {} {}", row.node, row.times()[..2].join(" to "), row.result))
        .collect()
}

#[test]
fn a_much_slower_version_waits_after_one_host_notifies_and_continues_when_it_is_faster() {
    let mut world = started(&request(CANARY), new_is_slow);
    let why = world.until_waiting(Code::NodeSlow);
    assert!(why.evidence.starts_with("it answers in 210 ms, and did in 3.0 ms before"), "{why:?}");
    world.restart_coordinator();
    world.steps(600);
    assert_eq!((world.granted(), world.halts()), (vec![host(2)], 0));
    assert_eq!(
        table(&world),
        ["node2: 3.0 ms to 210 ms much slower", "old nodes: 3.0 ms to 3.0 ms "]
    );
    assert_eq!(world.pass_deadline(), 1);
    behave(&mut world, |_| FAST);
    world.finish(RolloutState::Succeeded);
}

#[test]
fn the_remedy_continues_and_the_aborted_rollout_keeps_its_figures() {
    let mut world = started(&request(CANARY), new_is_slow);
    let (why, first) = (world.until_waiting(Code::NodeSlow), world.id.clone());
    world.follow_override(&why);
    let why = world.until_waiting(Code::NodeSlow);
    world.follow_override(&why);
    world.finish(RolloutState::Succeeded);
    world.id = first;
    assert_eq!(table(&world)[0], "node2: 3.0 ms to 210 ms much slower");
}

#[test]
fn a_wait_beyond_the_recovery_timeout_halts_and_blames_the_version() {
    let mut world = World::new(3);
    (world.policy.recover_timeout_ms, world.reads) = (30_000, ReadProber::new(new_is_slow));
    assert!(world.start(&request(CANARY)).ready);
    let why = world.until_halted();
    assert_eq!(
        (why.code, code_policy(why.code).stops_fleet_rollout(false)),
        (Code::NodeSlow, true)
    );
    assert_eq!(why.remedy, REPAIR);
}

#[test]
fn the_site_sets_the_factor() {
    let mut world = World::new(3);
    (world.policy.slow_factor, world.reads) = (22, ReadProber::new(new_is_slow));
    assert!(world.start(&request(CANARY)).ready);
    world.finish(RolloutState::Succeeded);
}

#[test]
fn a_slowdown_that_the_old_nodes_share_is_load() {
    let mut world =
        started(&PlanRequest { pause_after: PauseAfter::First, ..request(CANARY) }, |_| FAST);
    world.until_state(RolloutState::Paused);
    assert_eq!(table(&world)[0], "node2: 3.0 ms to 3.0 ms passes");
    behave(&mut world, |_| SLOW);
    world.steps(150);
    assert_eq!(table(&world), ["node2: 3.0 ms to 210 ms passes", "old nodes: 3.0 ms to 210 ms "]);
    world.control(ControlAction::Resume);
    world.until_phase(1, HostPhase::Recovering);
    world.steps(15);
    assert!(note(&world, "latency").unwrap().ends_with("not checked: no old node to compare with"));
    world.finish(RolloutState::Succeeded);
}

#[test]
fn a_slow_node_is_found_by_its_ping_if_the_old_nodes_read_its_replicas() {
    let mut world = started(&request(CANARY), |_| FAST);
    world.until_at_work(2);
    behave(&mut world, |node| {
        Some(Latency {
            ping_us: if is_new(node) { 150_000 } else { 400 },
            query_us: 210_000,
            write_us: 0,
        })
    });
    assert_eq!(world.until_waiting(Code::NodeSlow).subject, "node2");
}

#[test]
fn without_a_canary_the_table_says_that_nothing_is_judged() {
    let mut world = started(&request(CanarySpec::Off), new_is_slow);
    assert_eq!(world.screen().comparison, None);
    world.finish(RolloutState::Succeeded);
    let notes = world.screen().comparison.unwrap().notes;
    assert_eq!(notes, ["queries, writes and latency are not checked: the canary is off"]);
}

/// One minute of probes after a host, with jitter of a factor of three, spikes in one probe of fifty, a cold start of
/// up to four probes, and a load that all nodes share. Returns in how many seconds the upgraded node counts as slow.
fn slow_seconds(seed: u64, slowdown: u64) -> usize {
    let mut dice = Dice(seed);
    let base_us = [500, 3_000, 20_000, 150_000][usize::try_from(dice.roll(4)).unwrap()];
    let (cold, load, load_from) = (dice.roll(5), 1 + dice.roll(20), dice.roll(120));
    let mut probe = |window: &mut ProbeWindow, times: u64| {
        let spike = if dice.roll(50) == 0 { 40 } else { 1 };
        let query_us = base_us * times * spike * (50 + dice.roll(101)) / 100;
        window.record_success(Latency { ping_us: query_us / 8, query_us, write_us: 0 }, 0);
    };
    let names = ["new", "old1", "old2"].map(alias);
    let mut before = BTreeMap::new();
    for name in &names {
        let mut window = ProbeWindow::default();
        [30, 1, 1].into_iter().for_each(|times| probe(&mut window, times));
        before.insert(name.clone(), window.results());
    }
    let mut windows: [ProbeWindow; 3] = Default::default();
    let is_slow = |second: &u64| {
        let shared = if *second >= load_from { load } else { 1 };
        let own = if *second < cold { 100 } else { slowdown };
        let mut now = ProbeSnapshot::default();
        for (at, (name, window)) in names.iter().zip(&mut windows).enumerate() {
            probe(window, if at == 0 { shared * own } else { shared });
            let side = if at == 0 { &mut now.upgraded } else { &mut now.old };
            side.insert(name.clone(), window.results());
        }
        matches!(judge(&before, &now, 5)[&names[0]], Speed::Slow { .. })
    };
    (0..60).filter(is_slow).count()
}

#[test]
fn noise_and_cold_starts_do_not_last_and_a_gross_slowdown_does() {
    let healthy: Vec<usize> = (0..1_000).map(|seed| slow_seconds(seed, 1)).collect();
    let alarms = healthy.iter().filter(|seconds| **seconds > 0).count();
    assert!(alarms <= 2, "{alarms} of 1,000 healthy series are slow at some moment");
    assert!(healthy.iter().all(|seconds| *seconds < 3), "{:?}", healthy.iter().max());
    // A spike in two of a baseline's three probes hides the slowdown.
    let found = (0..1_000).filter(|seed| slow_seconds(*seed, 300) >= 45).count();
    assert!(found >= 950, "{found} of 1,000");
}
