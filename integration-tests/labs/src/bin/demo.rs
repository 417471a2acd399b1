//! `cargo demo`: see `integration_tests::demo`.

use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

use anyhow::Context;
use clap::Parser;
use lab_harness::{binaries::Binaries, demo};

fn main() -> anyhow::Result<ExitCode> {
    let arguments = demo::Arguments::parse();
    if arguments.vendor.packages().is_none() {
        return Ok(demo::main(&arguments));
    }
    // The trial on a real server is part of `lab`.
    let lab = Binaries::ensure_for_demo()?.lab();
    Err(Command::new(lab).arg("demo").args(std::env::args_os().skip(1)).exec()).context("run `lab`")
}
