//! The commands that the programs and the manual name: whoever copies one is not refused for that. Here `grayfin` runs
//! them; the crate `named-commands` parses those of both programs.

use std::{path::PathBuf, thread};

use named_commands::all_named;

use crate::{
    cli::{command, ran},
    common::Pki,
};

/// These work without a coordinator, and are not run here.
const ALONE: [&str; 7] = ["force-recover", "generate", "help", "pki", "serve", "setup", "state"];

/// Runs a command that knows no coordinator, and returns why it was not understood.
fn refused(pki: &Pki, words: &[String]) -> Option<String> {
    let args: Vec<&str> = words.iter().map(String::as_str).collect();
    let mut command = command(pki, "", &args);
    command.env("GRAYFIN_CLUSTER", "trade");
    let ran = ran(command);
    // It is asked for the coordinators when the whole line was read.
    if ran.code == 0 || ran.err.contains("GRAYFIN_COORDINATORS") {
        return None;
    }
    // Whoever names only the verb, as in "see `grayfin rollout abort`", leaves out what it needs.
    let verb = |word: &&str| word.chars().all(|it| it.is_ascii_lowercase() || it == '-');
    let mention = args.iter().all(|word| verb(word) && !word.starts_with('-'));
    let lacks = !ran.err.starts_with("error: ") || ran.err.contains("require");
    // The verb itself is filled in.
    let any = ran.err.contains("unrecognized subcommand '7'");
    (!(any || mention && lacks)).then_some(ran.err)
}

#[test]
fn every_command_that_a_text_names_is_understood() {
    let mut commands = all_named("grayfin");
    commands.retain(|words, _| !words.iter().any(|word| ALONE.contains(&word.as_str())));
    assert!(commands.len() > 80, "{commands:?}");

    let pki = Pki::new();
    // All of them use one certificate, which is made now.
    drop(command(&pki, "", &[]));
    let ask = |part: &[(Vec<String>, PathBuf)]| -> Vec<String> {
        let why = |(words, file): &(Vec<String>, PathBuf)| {
            let why = refused(&pki, words)?;
            Some(format!("{}: grayfin {}: {why}", file.display(), words.join(" ")))
        };
        part.iter().filter_map(why).collect()
    };
    let commands: Vec<_> = commands.into_iter().collect();
    let refused: Vec<String> = thread::scope(|scope| {
        let parts = commands.chunks(commands.len().div_ceil(8));
        let parts: Vec<_> = parts.map(|part| scope.spawn(move || ask(part))).collect();
        parts.into_iter().flat_map(|part| part.join().unwrap()).collect()
    });
    assert!(refused.is_empty(), "{}", refused.join("\n"));
}
