//! The coordinator and the operator's command line in one binary.

use std::process::ExitCode;

fn main() -> ExitCode {
    grayfin_proto::logging::warn_of_test_switches();
    grayfin_coordinator::cli::main(std::env::args_os())
}
