//! Running seeds.

use std::{
    ops::Range,
    panic::{AssertUnwindSafe, catch_unwind},
};

use crate::{
    crash_points::CrashPlan,
    down::VENDOR_ORDER,
    executor::AGENT_FIRST_FROM,
    fleet::{FLEETS_FROM, Fleet},
    late::LATE_FROM,
    left_down::REPAIRS,
    mutations,
    restarts::RESTARTS,
    rewinds::REWINDS,
    site::SITES_FROM,
    tally::Tally,
    temporary::PLAYED_FROM,
    tools::TOOLS_FROM,
    truth::Violation,
    world::World,
};

/// After the last fault a run must end within this virtual time: a hundred times what a rollout takes
/// here would be 600 s; every remedy fits into a third of it.
pub(crate) const LIVENESS_MS: u64 = 180_000;

/// How one seed went.
#[derive(Debug)]
pub struct Outcome {
    pub seed: u64,
    /// The first rules that were broken; empty is good.
    pub broken: Vec<Violation>,
    /// What happened how often.
    pub tally: Tally,
    /// Virtual milliseconds.
    pub virtual_ms: u64,
    /// How many happenings the run had.
    pub happenings: u64,
    /// Deaths that were planned, and what was counted for them.
    pub deaths: CrashPlan,
    /// What happened, if it was asked for.
    pub trace: Vec<String>,
}

/// Returns the one command that runs a seed again with everything that happens.
pub fn replay_command(seed: u64, mutation: Option<&str>) -> String {
    let mutation = mutation.map_or_else(String::new, |name| format!(" --mutation {name}"));
    format!("cargo sim run --seed {seed}{mutation}")
}

/// Divides so many seeds evenly among the ranges. What a seed can draw depends on its range:
///
/// | seeds from | drawn in addition |
/// |---|---|
/// | 0 | |
/// | 10^12 | changes to settings of the cluster |
/// | 1.1 · 10^12 | calls that come late; in every fourth thousand, steps take the time that they say |
/// | 5 · 10^12 | a host's DolphinDB agent goes down before its data nodes; a service that restarts nodes while hosts are prepared |
/// | 7.5 · 10^12 | the same, but data nodes and their DolphinDB agent go together where no controller restarts them |
/// | 7.9 · 10^12 | the same, and the coordinators are put back to a snapshot |
/// | 8 · 10^12 | the same, and a host does not come up: it is left down, and repaired |
/// | 9 · 10^12 | as from 7.5 · 10^12, but the operator restarts the cluster, or one host of it |
/// | 10^13 | what goes wrong at sites |
/// | 2 · 10^13 | fleets, with all of that |
/// | 3 · 10^13 | one cluster, in which other tools take turns; nothing goes wrong at its site |
pub fn seed_ranges(seeds: u64) -> Vec<Range<u64>> {
    let firsts = [
        0,
        PLAYED_FROM,
        LATE_FROM,
        AGENT_FIRST_FROM,
        VENDOR_ORDER.start,
        REWINDS.start,
        REPAIRS.start,
        RESTARTS.start,
        SITES_FROM,
        FLEETS_FROM,
        TOOLS_FROM,
    ];
    let ranges = firsts.len() as u64;
    let some = |at: u64| seeds / ranges + u64::from(at < seeds % ranges);
    (0..).zip(firsts).map(|(at, first)| first..first + some(at)).collect()
}

/// Runs one seed; with a mutation, if one is named.
pub fn run(seed: u64, mutation: Option<&'static str>, traced: bool) -> Outcome {
    if (FLEETS_FROM..TOOLS_FROM).contains(&seed) {
        return with_mutation(seed, mutation, || Fleet::new(seed, traced).run(seed));
    }
    run_world(seed, mutation, || World::new(seed, traced))
}

/// Runs a world that was created from a seed to its end.
pub(crate) fn run_world(
    seed: u64,
    mutation: Option<&'static str>,
    make: impl FnOnce() -> World,
) -> Outcome {
    with_mutation(seed, mutation, || run_to_end(seed, make()))
}

/// Runs with a mutation active. A panic counts as a broken rule.
fn with_mutation(
    seed: u64,
    mutation: Option<&'static str>,
    run: impl FnOnce() -> Outcome,
) -> Outcome {
    mutations::set(mutation);
    let ran = catch_unwind(AssertUnwindSafe(run));
    mutations::set(None);
    ran.unwrap_or_else(|panic| {
        let words = panic
            .downcast_ref::<String>()
            .cloned()
            .or_else(|| panic.downcast_ref::<&str>().map(|s| (*s).to_owned()))
            .unwrap_or_default();
        Outcome {
            seed,
            broken: vec![Violation { rule: "panic", what: words }],
            tally: Tally::default(),
            virtual_ms: 0,
            happenings: 0,
            deaths: CrashPlan::default(),
            trace: Vec::new(),
        }
    })
}

/// Says where a run stands that should have ended.
pub(crate) fn describe_stall(world: &World) -> String {
    let newest = world.groups[0].state.newest_rollout(Some(&world.cluster.id));
    format!(
        "not at an end {} s after the last fault: rollout {:?}, waiting {:?}, halted {:?}, against {:?}",
        (world.now_ms - world.chaos.until_ms) / 1_000,
        newest.map(|r| r.state),
        newest.map(|r| &r.waiting),
        newest.map(|r| &r.halt.reason),
        world.operator.against,
    )
}

fn run_to_end(seed: u64, mut world: World) -> Outcome {
    let limit_ms = world.chaos.until_ms + LIVENESS_MS;
    while world.truth.broken.is_empty() && !world.is_finished() {
        if world.now_ms > limit_ms {
            let what = describe_stall(&world);
            world.truth.expect("Liveness", false, || what);
            break;
        }
        world.step();
    }
    if world.is_finished() {
        world.check_restored();
    }
    world.tally.pairs.end();
    let trace = world.trace.take().unwrap_or_default();
    Outcome {
        seed,
        broken: world.truth.broken,
        tally: world.tally,
        virtual_ms: world.now_ms,
        happenings: world.happenings,
        deaths: world.deaths,
        trace,
    }
}
