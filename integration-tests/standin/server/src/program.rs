//! The program: a command line in, an exit code out.

use std::io::Write as _;
use std::process::ExitCode;

use crate::node::{start, stop};
use crate::options::{Error, HIDDEN_ARGUMENTS, Options};
use crate::package::trailer;

/// Runs a node until it ends. 0 is a clean end, 1 a node that does not start or cannot go on, 2 a
/// command line or a binary that cannot be used.
pub fn run(words: impl IntoIterator<Item = String>) -> ExitCode {
    let hidden = std::env::var(HIDDEN_ARGUMENTS).unwrap_or_default();
    let options = match Options::parse(words.into_iter().chain(hidden.lines().map(str::to_owned))) {
        Ok(options) => options,
        Err(Error::Help) => {
            print_line(&Error::Help.to_string());
            return ExitCode::SUCCESS;
        }
        Err(error) => return refuse(&error.to_string()),
    };
    let trailer = match trailer::read_own() {
        Ok(Some(trailer)) => trailer,
        Ok(None) => {
            return refuse(
                "this binary stands in for DolphinDB and has no version; it is not an installed \
                 package",
            );
        }
        Err(error) => return refuse(&error.to_string()),
    };
    // Two threads for the network: the machine and its files have one of their own.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .max_blocking_threads(4)
        .enable_all()
        .build();
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(error) => return refuse(&format!("start threads: {error}")),
    };
    runtime.block_on(async {
        let started = match start::start(&options, trailer).await {
            Ok(started) => started,
            Err(refused) => {
                print_error(&refused.0);
                return ExitCode::FAILURE;
            }
        };
        match stop::run_until_exit(started).await {
            Ok(code) => code,
            Err(error) => {
                print_error(&error.to_string());
                ExitCode::FAILURE
            }
        }
    })
}

fn refuse(text: &str) -> ExitCode {
    print_error(text);
    ExitCode::from(2)
}

fn print_line(text: &str) {
    // Whoever reads it may have had enough.
    drop(writeln!(std::io::stdout(), "{text}"));
}

/// The package's scripts keep standard error in a file.
fn print_error(text: &str) {
    drop(writeln!(std::io::stderr(), "{text}"));
}
