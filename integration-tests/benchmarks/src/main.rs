//! `cargo bench-lab`, `cargo bench-group` and `cargo bench-scale`.

use std::process::ExitCode;

use benchmarks::{group, scale};
use clap::Parser;
use lab_harness::demo::run_to_end;

#[derive(Debug, Parser)]
#[command(name = "bench", args_conflicts_with_subcommands = true)]
struct Cli {
    #[command(flatten)]
    lab: benchmarks::Arguments,
    #[command(subcommand)]
    other: Option<Benchmark>,
}

#[derive(Debug, clap::Subcommand)]
enum Benchmark {
    /// Measure three coordinators beside three members of etcd.
    Group(group::Arguments),
    /// Measure one coordinator with thousands of host agents, a large plan and many watchers.
    Scale(scale::Arguments),
    /// The bare tonic server that `scale` starts.
    #[command(hide = true)]
    Reference(scale::reference::Arguments),
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    match cli.other {
        None => benchmarks::main(&cli.lab),
        Some(Benchmark::Group(arguments)) => {
            run_to_end(async { group::run(&arguments).await.map(|()| true) })
        }
        Some(Benchmark::Reference(arguments)) => {
            run_to_end(async { scale::reference::serve(&arguments).await.map(|()| true) })
        }
        Some(Benchmark::Scale(arguments)) => {
            run_to_end(async { scale::run(&arguments).await.map(|()| true) })
        }
    }
}
