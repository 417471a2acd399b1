//! What every change must pass in the simulator: fixed seeds, every seed that ever failed, that every
//! interesting thing did happen, and that every mutation of the cores is found. Fresh seeds have a part of
//! `cargo lab suite`.

use std::{
    collections::BTreeSet,
    io::Write as _,
    num::NonZero,
    thread,
    time::{SystemTime, UNIX_EPOCH},
};

use grayfin_sim::{
    crash_points::{Sampling, Scenario, explore},
    down::VENDOR_ORDER,
    executor::AGENT_FIRST_FROM,
    fixed_seeds,
    fleet::FLEETS_FROM,
    injected_faults::InjectedFault,
    late::LATE_FROM,
    mutations,
    restarts::RESTARTS,
    rewinds::REWINDS,
    run::{replay_command, run, seed_ranges},
    site::SITES_FROM,
    tally::Tally,
    temporary::PLAYED_FROM,
    tools::TOOLS_FROM,
};
use grayfin_types::{rule::BREAKABLE, step::Step};

/// Fresh seeds; as many again of each later range but the fleets.
const FRESH: u64 = 200;

/// The same from [`FLEETS_FROM`].
const FRESH_FLEETS: u64 = 20;

/// What must happen when something strikes at each place.
const STRUCK: &str = "
    helper outlives its host agent
    lock of a host agent that stands still broken
    host agent stood still between its intent and the act
    ledger put back to an older copy
    ledger wiped
    machine restarted
";

/// The scenarios of `cargo sim deaths` that together have all of them: one coordinator and three, undoing or not,
/// temporary settings or not.
const STRUCK_IN: [&str; 2] = ["three-coordinators", "effects-undo"];

/// Seeds that failed once.
const REGRESSIONS: &str = include_str!("regressions.txt");

fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'))
}

/// Runs the seeds on every processor.
fn all_good(seeds: impl Iterator<Item = u64>) -> Tally {
    let seeds: Vec<u64> = seeds.collect();
    let threads = thread::available_parallelism().map_or(1, NonZero::get);
    let part = |first: usize| {
        let mut tally = Tally::default();
        for seed in seeds.iter().copied().skip(first).step_by(threads) {
            let outcome = run(seed, None, false);
            let replay = replay_command(seed, None);
            assert!(outcome.broken.is_empty(), "{:?}\nreplay: {replay}", outcome.broken);
            tally.add(&outcome.tally);
        }
        tally
    };
    let mut tally = Tally::default();
    thread::scope(|scope| {
        let parts: Vec<_> = (0..threads).map(|first| scope.spawn(move || part(first))).collect();
        for part in parts {
            tally.add(&part.join().expect("no rule is broken"));
        }
    });
    tally
}

#[test]
fn no_rule_is_broken_over_the_fixed_seeds_and_everything_interesting_happens() {
    let (some, others) = fixed_seeds::split_seeds();
    let mut tally = all_good(some.into_iter());
    if !fixed_seeds::missing_coverage(&tally).is_empty() {
        let hint = b"`cargo sim telling` names fewer seeds that show everything\n";
        std::io::stdout().write_all(hint).unwrap();
        tally.add(&all_good(others.into_iter()));
    }
    let never = fixed_seeds::missing_coverage(&tally);
    assert!(never.is_empty(), "these never happened or met over the fixed seeds: {never:?}");
}

/// By these a change could fail that has nothing to do with it. The seed that fails is printed.
#[test]
#[ignore = "takes other seeds each time: `cargo lab suite --part fresh` runs it"]
fn no_rule_is_broken_over_fresh_seeds() {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let first = now.as_secs() * 1_000;
    all_good(first..first + FRESH);
    let rewind = REWINDS.start + now.as_secs();
    all_good(rewind..rewind + FRESH);
    for (range, seeds) in [
        (AGENT_FIRST_FROM, FRESH),
        (VENDOR_ORDER.start, FRESH),
        (SITES_FROM, FRESH),
        (FLEETS_FROM, FRESH_FLEETS),
        (TOOLS_FROM, FRESH),
    ] {
        all_good(range + first..range + first + seeds);
    }
}

#[test]
fn seeds_that_failed_once_are_good_now() {
    all_good(lines(REGRESSIONS).map(|line| line.parse().unwrap()));
}

/// A part of `cargo sim deaths`: some writes and commits, and every step for everything that strikes.
#[test]
fn the_rules_hold_with_a_fault_at_any_write_commit_or_step_and_another_in_recovery() {
    let share = Sampling { first: 31, second: 60 };
    let within = |blow: &InjectedFault| !blow.applies_to_commits();
    let every: BTreeSet<(InjectedFault, Step)> = InjectedFault::ALL
        .into_iter()
        .filter(within)
        .flat_map(|blow| Step::ALL.map(|step| (blow, step)))
        .collect();
    let mut tally = Tally::default();
    for scenario in STRUCK_IN.map(|name| Scenario::find(name).unwrap()) {
        let all = explore(scenario, share, None);
        let told = format!("{}: {all}\n", scenario.name);
        std::io::stdout().write_all(told.as_bytes()).unwrap();
        assert!(all.broken.is_empty(), "{told}{:#?}", all.broken);
        assert!(all.writes > 50 && all.commits > 50 && all.twice > 20, "{told}");
        let left: Vec<_> = every.difference(&all.struck).collect();
        assert!(left.is_empty(), "{}: these were left out: {left:?}", scenario.name);
        tally.add(&all.tally);
    }
    let never: Vec<&str> = lines(STRUCK).filter(|what| tally.count(what) == 0).collect();
    assert!(never.is_empty(), "these never happened: {never:?}");
}

#[test]
fn a_long_run_without_a_first_seed_goes_through_every_range() {
    let ranges = seed_ranges(198);
    assert_eq!(ranges.iter().map(|range| range.end - range.start).sum::<u64>(), 198);
    assert!(ranges.iter().all(|range| range.end - range.start == 18), "{ranges:?}");
    let firsts: Vec<u64> = ranges.iter().map(|range| range.start).collect();
    assert_eq!(
        firsts,
        [
            0,
            PLAYED_FROM,
            LATE_FROM,
            AGENT_FIRST_FROM,
            VENDOR_ORDER.start,
            REWINDS.start,
            grayfin_sim::left_down::REPAIRS.start,
            RESTARTS.start,
            SITES_FROM,
            FLEETS_FROM,
            TOOLS_FROM
        ]
    );
}

#[test]
fn the_same_seed_gives_the_same_run() {
    for seed in [7, FLEETS_FROM, TOOLS_FROM] {
        let (one, other) = (run(seed, None, true), run(seed, None, true));
        assert!(one.trace.len() > 100);
        assert_eq!(one.trace, other.trace);
    }
}

/// How many seeds may miss their mutations, all together: about two minutes on two cores.
const SPARE_SEEDS: u64 = 1_200;

/// A change of the cores shifts what a seed draws, so the search goes on where a stored seed misses.
#[test]
fn every_mutation_is_found() {
    assert!(std::hint::black_box(BREAKABLE), "mutations are compiled into debug builds only");
    // A panic of an assertion in the cores counts as found; it need not be printed. One in another test names the seed
    // that broke a rule.
    let usual = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if thread::current().name() != Some(mutations::SEARCH_THREAD) {
            usual(panic);
        }
    }));
    let (mut spare, mut missed) = (SPARE_SEEDS, Vec::new());
    for (name, what) in mutations::all().into_iter().filter(|(name, _)| !mutations::is_rare(name)) {
        let candidates = mutations::candidates(mutations::stored_seed(name), spare + 1);
        let hit = mutations::search(&candidates, |seed| mutations::is_found_by(name, seed));
        spare -= hit.map_or(spare, |hit| hit.misses);
        if hit.is_none() {
            missed.push(format!("{name}: {what}"));
        }
    }
    drop(std::panic::take_hook());
    assert!(missed.is_empty(), "`cargo sim mutations --find 3000` searches further: {missed:#?}");
    if spare < SPARE_SEEDS {
        let hint = b"some seeds have shifted: `cargo sim mutations --find 3000` stores new ones\n";
        std::io::stdout().write_all(hint).unwrap();
    }
}

#[test]
fn a_search_goes_on_from_the_stored_seed_and_then_through_every_range() {
    let seeds = mutations::candidates(Some(500), 36);
    assert_eq!(seeds[..18], (500..518).collect::<Vec<u64>>());
    let firsts: Vec<u64> = seed_ranges(11).iter().map(|range| range.start).collect();
    assert_eq!((&seeds[18..29], seeds.len()), (&firsts[..], 36));
    assert_eq!(mutations::candidates(Some(500), 1), [500]);
    assert_eq!(mutations::candidates(None, 11), firsts);

    let hit = mutations::search(&seeds, |seed| seed >= 503);
    assert_eq!(hit, Some(mutations::Hit { seed: 503, misses: 3 }));
    assert_eq!(mutations::search(&seeds, |_| false), None);
}

#[test]
fn a_new_seed_replaces_only_the_line_of_its_mutation() {
    let file = "# a comment\ns1-a 1\ns1-ab rare\n";
    assert_eq!(mutations::with_seed(file, "s1-a", 7), "# a comment\ns1-a 7\ns1-ab rare\n");
    assert_eq!(mutations::with_seed(file, "s1-b", 7), format!("{file}s1-b 7\n"));
}

#[test]
fn the_manual_names_every_mutation_that_no_test_checks() {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/develop/simulation.md");
    let page = std::fs::read_to_string(page).unwrap();
    for (name, _) in mutations::all().into_iter().filter(|(name, _)| mutations::is_rare(name)) {
        assert!(page.contains(&format!("`{name}`")), "simulation.md does not name `{name}`");
    }
}
