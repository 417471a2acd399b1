//! The coordinator and the operator's command line in one binary.

use std::process::ExitCode;

/// Empty if the source is not in a Git repository.
const COMMIT: &str = git_version::git_version!(
    args = ["--always", "--abbrev=8", "--dirty=-modified", "--exclude=*"],
    fallback = ""
);

fn main() -> ExitCode {
    grayfin_proto::util::logging::warn_of_test_switches();
    grayfin_coordinator::cli::main(std::env::args_os(), COMMIT)
}
