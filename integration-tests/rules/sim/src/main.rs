//! `cargo sim`: runs seeds, replays one, lists mutations.

use std::{fs, io::Write, ops::Range, process::ExitCode, time::Instant};

use clap::{Parser, Subcommand};
use grayfin_sim::{
    crash_points::{CrashPoint, SCENARIOS, Sampling, Scenario, explore},
    fixed_seeds, mutations,
    run::{Outcome, replay_command, run, seed_ranges},
    tally::Tally,
};

/// Deterministic simulation of Grayfin's cores.
#[derive(Debug, Parser)]
struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run many seeds, or replay one with a trace.
    Run {
        /// How many.
        #[arg(long, default_value_t = 1_000)]
        seeds: u64,
        /// The first one. Without it the seeds are divided among all ranges: those without changes to the
        /// cluster as a whole, those with them, and those in which calls come late, too.
        #[arg(long)]
        from: Option<u64>,
        /// Replay this one and print everything that happens.
        #[arg(long)]
        seed: Option<u64>,
        /// Break a rule in the cores on purpose (debug builds only).
        #[arg(long)]
        mutation: Option<String>,
        /// Continue after this many failing seeds.
        #[arg(long, default_value_t = 10)]
        failures: u64,
        /// Print which kinds of faults met within one rollout, and which never did.
        #[arg(long)]
        pairs: bool,
    },
    /// End host agents, coordinators and machines, stop host agents and lose ledgers, at every write and
    /// commit of undisturbed runs and in the middle of every step; and once more in the recovery.
    Deaths {
        /// One of `one-coordinator`, `three-coordinators`, `undo`, `effects`, `effects-undo`; all without
        /// it.
        #[arg(long)]
        scenario: Option<String>,
        /// Try each so-manieth place only.
        #[arg(long, default_value_t = 1)]
        first: usize,
        /// Try second deaths after each so-manieth of those only.
        #[arg(long, default_value_t = 1)]
        second: usize,
        /// Replay one run of a scenario and print everything that happens: `agent:12:before` or
        /// `machine:40:within`, one for each place; `agent+` takes the coordinator with it.
        #[arg(long, requires = "scenario")]
        at: Vec<CrashPoint>,
        /// Break a rule in the cores on purpose (debug builds only).
        #[arg(long)]
        mutation: Option<String>,
    },
    /// Look for the fixed seeds that show everything together, and print `tests/telling.txt` anew.
    Telling,
    /// List the mutations.
    Mutations {
        /// Look for a seed that finds each, among so many, and rewrite `tests/mutations.txt` (debug builds
        /// only). A `rare` mutation is skipped unless it is named in full.
        #[arg(long, value_name = "SEEDS")]
        find: Option<u64>,
        /// Only those whose names contain this.
        #[arg(default_value = "")]
        name: String,
    },
}

fn main() -> anyhow::Result<ExitCode> {
    let command = Args::parse().command;
    // A panic is caught and reported with its seed.
    std::panic::set_hook(Box::new(|_| {}));
    let mut out = std::io::stdout().lock();
    match command {
        Command::Mutations { find: Some(seeds), name } => find_seeds(&mut out, &name, seeds),
        Command::Mutations { find: None, name: part } => {
            for (name, what) in mutations::all().iter().filter(|(name, _)| name.contains(&part)) {
                writeln!(out, "{name:<28} {what}")?;
            }
            Ok(ExitCode::SUCCESS)
        }
        Command::Telling => {
            write!(out, "{}", fixed_seeds::covering_seeds()?)?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Deaths { scenario, first, second, at, mutation } => {
            let mutation = mutation.map(|name| mutations::find(&name)).transpose()?;
            let scenario = scenario.map(|name| Scenario::find(&name)).transpose()?;
            if let Some(scenario) = scenario.filter(|_| !at.is_empty()) {
                return print(&mut out, &scenario.replay(&at, mutation), mutation);
            }
            explore_crashes(&mut out, scenario, Sampling { first, second }, mutation)
        }
        Command::Run { seeds, from, seed, mutation, failures, pairs } => {
            let mutation = mutation.map(|name| mutations::find(&name)).transpose()?;
            match seed {
                Some(seed) => print(&mut out, &run(seed, mutation, true), mutation),
                None => {
                    let ranges = match from {
                        Some(from) => std::iter::once(from..from.saturating_add(seeds)).collect(),
                        None => seed_ranges(seeds),
                    };
                    run_seeds(&mut out, &ranges, mutation, failures, pairs)
                }
            }
        }
    }
}

/// Searches a seed for each mutation whose name contains `part`, and stores each as it is found.
fn find_seeds(out: &mut impl Write, part: &str, seeds: u64) -> anyhow::Result<ExitCode> {
    let mut names: Vec<&str> = mutations::all().into_iter().map(|(name, _)| name).collect();
    names.retain(|name| name.contains(part));
    anyhow::ensure!(!names.is_empty(), "no mutation matches `{part}`: see `cargo sim mutations`");
    let mut exit = ExitCode::SUCCESS;
    for name in names {
        if mutations::is_rare(name) && name != part {
            writeln!(out, "{name}: rare, searched only by its full name")?;
            continue;
        }
        let (name, stored) = (mutations::find(name)?, mutations::stored_seed(name));
        let candidates = mutations::candidates(stored, seeds);
        match mutations::search(&candidates, |seed| mutations::is_found_by(name, seed)) {
            Some(hit) if Some(hit.seed) == stored => writeln!(out, "{name}: {}", hit.seed)?,
            Some(hit) => {
                let file = fs::read_to_string(mutations::SEED_FILE)?;
                fs::write(mutations::SEED_FILE, mutations::with_seed(&file, name, hit.seed))?;
                writeln!(out, "{name}: {}, written to mutations.txt", hit.seed)?;
            }
            None => {
                exit = ExitCode::FAILURE;
                writeln!(
                    out,
                    "{name}: not found in {seeds} seeds; list a directed test for it in `JUDGED`"
                )?;
            }
        }
    }
    Ok(exit)
}

fn explore_crashes(
    out: &mut impl Write,
    scenario: Option<Scenario>,
    share: Sampling,
    mutation: Option<&'static str>,
) -> anyhow::Result<ExitCode> {
    let mut broken = 0;
    for one in SCENARIOS.into_iter().filter(|one| scenario.is_none_or(|wanted| wanted == *one)) {
        let begun = Instant::now();
        let all = explore(one, share, mutation);
        broken += all.broken.len();
        writeln!(out, "{}: {all}, in {} s", one.name, begun.elapsed().as_secs())?;
        for (places, outcome) in all.broken.iter().take(10) {
            for broken in &outcome.broken {
                writeln!(out, "  {}: {}", broken.rule, broken.what)?;
            }
            let at: String = places.iter().map(|place| format!(" --at {place}")).collect();
            writeln!(out, "  replay: cargo sim deaths --scenario {}{at}", one.name)?;
        }
    }
    Ok(if broken == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn print(
    out: &mut impl Write,
    outcome: &Outcome,
    mutation: Option<&'static str>,
) -> anyhow::Result<ExitCode> {
    let seed = outcome.seed;
    for line in &outcome.trace {
        writeln!(out, "{line}")?;
    }
    print_tally(out, &outcome.tally)?;
    if outcome.broken.is_empty() {
        writeln!(out, "seed {seed}: no rule is broken; {} virtual ms", outcome.virtual_ms)?;
        return Ok(ExitCode::SUCCESS);
    }
    print_outcome(out, outcome, mutation)?;
    Ok(ExitCode::FAILURE)
}

fn run_seeds(
    out: &mut impl Write,
    ranges: &[Range<u64>],
    mutation: Option<&'static str>,
    failures_max: u64,
    pairs: bool,
) -> anyhow::Result<ExitCode> {
    let begun = Instant::now();
    let (mut tally, mut failures, mut ran) = (Tally::default(), 0, 0u64);
    let (mut virtual_ms, mut happenings) = (0u64, 0u64);
    let of = |range: &Range<u64>| format!("{} from {}", range.end - range.start, range.start);
    let told: Vec<String> = ranges.iter().map(of).collect();
    let told = told.join(", ");
    writeln!(out, "seeds: {told}")?;
    for seed in ranges.iter().cloned().flatten() {
        let outcome = run(seed, mutation, false);
        ran += 1;
        virtual_ms += outcome.virtual_ms;
        happenings += outcome.happenings;
        tally.add(&outcome.tally);
        if !outcome.broken.is_empty() {
            failures += 1;
            print_outcome(out, &outcome, mutation)?;
            if failures >= failures_max {
                break;
            }
        }
        if ran.is_multiple_of(10_000) {
            writeln!(out, "{ran} seeds after {} s", begun.elapsed().as_secs())?;
        }
    }
    let seconds = begun.elapsed().as_secs_f64();
    print_tally(out, &tally)?;
    if pairs {
        writeln!(out, "{}never: {:?}", tally.pairs, tally.pairs.missing_pairs())?;
    }
    writeln!(
        out,
        "{ran} seeds ({told}), {failures} with a broken rule; {} rollouts, {happenings} happenings, {} virtual hours in {seconds:.1} s: {:.0} seeds a second",
        tally.count("rollout started"),
        virtual_ms / 3_600_000,
        f64::from(u32::try_from(ran).unwrap_or(u32::MAX)) / seconds.max(0.001),
    )?;
    Ok(if failures == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn print_tally(out: &mut impl Write, tally: &Tally) -> std::io::Result<()> {
    for (what, count) in tally.all() {
        writeln!(out, "{count:>10}  {what}")?;
    }
    Ok(())
}

fn print_outcome(
    out: &mut impl Write,
    outcome: &Outcome,
    mutation: Option<&'static str>,
) -> std::io::Result<()> {
    let seed = outcome.seed;
    for broken in &outcome.broken {
        writeln!(
            out,
            "seed {seed} at {} ms: {}: {}",
            outcome.virtual_ms, broken.rule, broken.what
        )?;
    }
    writeln!(out, "  replay: {}", replay_command(seed, mutation))
}
