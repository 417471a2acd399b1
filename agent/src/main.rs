//! The host agent binary.

use std::process::ExitCode;

/// Empty if the source is not in a Git repository.
const COMMIT: &str = git_version::git_version!(
    args = ["--always", "--abbrev=8", "--dirty=-modified", "--exclude=*"],
    fallback = ""
);

fn main() -> ExitCode {
    // Before any thread starts: this process may be the small helper that starts a node or watches
    // a script.
    if let Some(code) = grayfin_agent::process::launch::entry() {
        return code;
    }
    grayfin_proto::util::logging::warn_of_test_switches();
    grayfin_agent::cli::main(std::env::args_os(), COMMIT)
}
