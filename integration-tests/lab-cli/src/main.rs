//! `lab`: a cluster of simulated DolphinDB servers with Grayfin on top. Invoked as `unzip` or `clear`, it acts as that
//! tool, for hosts that lack it.

use std::process::ExitCode;

fn main() -> ExitCode {
    match lab_harness::tools::run_as_named() {
        Some(code) => ExitCode::from(code),
        None => lab_cli::cli::main(),
    }
}
