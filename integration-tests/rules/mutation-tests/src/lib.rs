//! Shows that tests detect a broken rule: a test binary runs itself again with one mutation after another, and the test
//! for that rule must fail, for the right reason. Also hands out unique ports, for this and for all tests that run
//! concurrently.
//!
//! [`MUTATIONS`] lists all mutations; the simulator finds those that are not in [`JUDGED`].

use std::{
    io::{self, Read, Seek},
    process::Command,
    sync::Mutex,
    thread,
};

use grayfin_types::rule::{BREAKABLE, VARIABLE};

mod mutations;
mod test_cases;

pub use mutations::{MUTATIONS, Mutation};
pub use test_cases::{JUDGED, MutationCase};

/// More side by side would only wait for each other, and for the tests beside them.
const AT_ONCE: usize = 2;

/// Seconds that one test may take; more than any of them waits for something.
const LIMIT_S: &str = "600";

/// The exit code of a test program in which a test failed.
const FAILED: i32 = 101;

/// Runs the judges of this test program, `package/target`, each with its mutation. It says which
/// judges found nothing wrong, or something else than they should.
///
/// # Errors
/// If a mutation was not caught, or the program has none.
pub fn every_mutation_is_caught(program: &str) -> Result<(), String> {
    if !BREAKABLE {
        return Err("mutations are compiled into debug builds only".to_owned());
    }
    let own: Vec<&MutationCase> = JUDGED.iter().filter(|one| one.program == program).collect();
    if own.is_empty() {
        return Err(format!("no mutation is judged by a test of `{program}`"));
    }
    let left = Mutex::new(own.into_iter());
    let missed = Mutex::new(Vec::new());
    let take = || left.lock().ok()?.next();
    thread::scope(|scope| {
        for _ in 0..AT_ONCE {
            scope.spawn(|| {
                while let Some(one) = take() {
                    let verdict = check_caught(one);
                    print_result(one, verdict.is_ok());
                    if let (Err(why), Ok(mut missed)) = (verdict, missed.lock()) {
                        missed.push(format!("{}: {why}", one.name));
                    }
                }
            });
        }
    });
    let missed = missed.into_inner().map_err(|e| e.to_string())?;
    if missed.is_empty() { Ok(()) } else { Err(missed.join("\n\n")) }
}

#[expect(clippy::print_stderr, reason = "one line for whoever runs it with `--nocapture`")]
fn print_result(one: &MutationCase, caught: bool) {
    eprintln!("{} {}: {}", if caught { "caught" } else { "MISSED" }, one.name, one.test);
}

/// Runs one test with its mutation on.
fn check_caught(one: &MutationCase) -> Result<(), String> {
    let mutation = Mutation::find(one.name).ok_or("there is no such mutation")?;
    let (code, text) = run(one, mutation).map_err(|e| format!("`timeout` and the test: {e}"))?;
    let failed = text.contains(&format!("test {} ... FAILED", one.test));
    if code == Some(FAILED) && failed && text.contains(one.words) {
        return Ok(());
    }
    Err(format!("`{}` did not fail with `{}` (exit code {code:?}):\n{text}", one.test, one.words))
}

fn run(one: &MutationCase, mutation: &Mutation) -> io::Result<(Option<i32>, String)> {
    // A file and not a pipe: what a broken rule leaves running would keep a pipe open.
    let mut said = tempfile::tempfile()?;
    let status = Command::new("timeout")
        .args(["--kill-after=10", LIMIT_S])
        .arg(std::env::current_exe()?)
        .args(["--exact", one.test, "--test-threads=1"])
        .env(VARIABLE, mutation.breaks.join(","))
        .stdout(said.try_clone()?)
        .stderr(said.try_clone()?)
        .status()?;
    said.rewind()?;
    let mut bytes = Vec::new();
    said.read_to_end(&mut bytes)?;
    Ok((status.code(), String::from_utf8_lossy(&bytes).into_owned()))
}
