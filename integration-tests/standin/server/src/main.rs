//! One node of the simulated DolphinDB server. It is a test double.

use std::process::ExitCode;

fn main() -> ExitCode {
    standin::run(std::env::args().skip(1))
}
