//! Runs a test in its own lab and reports the outcome.

use std::fs::{self, File, OpenOptions};
use std::num::NonZero;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::FlockOperation;

use crate::hostns::Isolation;
use crate::suite::print_line;
use crate::verdict::{MaybeFlaky, Verdict};
use crate::wait::{self, DeadlineExceeded};
use crate::{Lab, Options};

/// Labs that run at once, at least and at most.
const AT_ONCE: RangeInclusive<usize> = 2..=6;
/// Set by the runner for a lab that does not count among them.
pub(crate) const NO_SLOT: &str = "GRAYFIN_LAB_NO_SLOT";
/// Set by the runner: how many labs it runs at once.
pub(crate) const SLOTS: &str = "GRAYFIN_LAB_SLOTS";
/// For one of the places to be free: the other suites are not endless.
const PLACE_LIMIT: Duration = Duration::from_secs(3_600);
/// For everything that a test does in its lab.
const TEST_LIMIT: Duration = Duration::from_secs(1_200);
/// Logs of Grayfin's parts in a machine's directory, and what of them is shown when a test fails.
const LOGS: [&str; 2] = ["grayfin.log", "grayfin/grayfin-agent.log"];
const LOG_LINES: usize = 3;
const LINE_LETTERS: usize = 300;

/// How many labs run at once: one for each processor. A lab has a dozen processes that wake up often; with more than
/// that it is the scheduler that is tested.
pub(crate) fn max_concurrent_labs() -> usize {
    let processors = std::thread::available_parallelism().map_or(1, NonZero::get);
    processors.clamp(*AT_ONCE.start(), *AT_ONCE.end())
}

/// The same for the suite: three for two processors. Labs wait much of their time, and a late one blocks no change there.
pub(crate) fn max_concurrent_suite_labs() -> usize {
    (max_concurrent_labs() * 3 / 2).min(*AT_ONCE.end())
}

/// Runs a test in a lab of its own. If the test fails, the lab's files are kept and their place is
/// said, and whoever runs the suite learns whether a busy machine can have done it. Waits for its turn: only so
/// many labs run at once, also across test programs.
///
/// # Panics
/// If the test fails or takes too long.
pub async fn in_lab(options: &Options, test: impl AsyncFnOnce(&Lab) -> anyhow::Result<()>) {
    if !can_isolate(options) {
        return;
    }
    let _slot = match std::env::var_os(NO_SLOT) {
        Some(_) => None,
        None => Some(LabSlot::acquire().await.expect("a place for a lab becomes free")),
    };
    let folder = TestDir::create();
    let began = Instant::now();
    let lab = match Lab::up_for_test(&folder.lab(), options).await {
        Ok(lab) => lab,
        Err(error) => fail(&error.context("the lab did not come up"), None, &folder.lab()),
    };
    print_line(&format!("the lab is up after {:.1} s", began.elapsed().as_secs_f64()));
    let outcome = match tokio::time::timeout(TEST_LIMIT, test(&lab)).await {
        Ok(outcome) => outcome,
        Err(_) => {
            let (what, missing) = ("the whole test".to_owned(), "it is not through".to_owned());
            Err(DeadlineExceeded { what, limit: TEST_LIMIT, missing }.into())
        }
    };
    let outcome = ensure_no_panic(&folder.lab()).and(outcome);
    print_line(&format!("the test took {:.1} s", began.elapsed().as_secs_f64()));
    if let Err(error) = outcome {
        let is_late = Verdict::from_error(&error).is_late();
        let harm = if is_late { Box::pin(lab.safety_violation()).await } else { None };
        if let Err(left) = lab.down_keeping_files() {
            print_line(&format!("something of the lab may still run: {left:#}"));
        }
        fail(&error, harm, &folder.lab());
    }
    if let Err(error) = lab.down() {
        let left = MaybeFlaky(format!("the lab does not go down: {error:#}"));
        fail(&left.into(), None, &folder.lab());
    }
}

/// Tells why, to the runner of the suite and to whoever reads the log.
#[expect(clippy::panic, reason = "it fails the test")]
fn fail(error: &anyhow::Error, harm: Option<String>, kept: &Path) -> ! {
    let verdict = Verdict::from_error(error).with_violation(harm);
    verdict.report();
    let said = format!("{error:#}");
    let judged = Some(verdict.to_string()).filter(|judged| *judged != said).unwrap_or_default();
    panic!("{said}\n{judged}\n{}the lab's files: {}", log_tails(kept), kept.display());
}

/// The logs of Grayfin's parts, each with the name of its machine.
fn logs(lab: &Path) -> impl Iterator<Item = (String, String)> {
    fs::read_dir(lab).into_iter().flatten().flatten().flat_map(|machine| {
        LOGS.map(|log| {
            let text = fs::read(machine.path().join(log)).unwrap_or_default();
            (machine.file_name().display().to_string(), String::from_utf8_lossy(&text).into_owned())
        })
    })
}

/// A part outlives the panic of one of its tasks, so a test may pass in spite of it.
fn ensure_no_panic(lab: &Path) -> anyhow::Result<()> {
    for (machine, log) in logs(lab) {
        if let Some((_, rest)) = log.split_once(" panicked at ") {
            let words: Vec<&str> = rest.lines().take(2).collect();
            anyhow::bail!("a part of Grayfin on `{machine}` panicked at {}", words.join(" "));
        }
    }
    Ok(())
}

/// The last log lines of Grayfin's processes: a reader of a remote CI log has no access to the files.
fn log_tails(lab: &Path) -> String {
    let mut words = String::new();
    for (machine, log) in logs(lab) {
        let lines: Vec<&str> = log.lines().collect();
        for line in lines.iter().skip(lines.len().saturating_sub(LOG_LINES)) {
            let line: String = line.chars().take(LINE_LETTERS).collect();
            words.push_str(&format!("{machine}: {line}\n"));
        }
    }
    words
}

/// Returns whether a lab can have networks here; if not, reports the test as skipped.
pub fn can_create_networks() -> bool {
    can_isolate(&Options { netns: true, ..Options::default() })
}

/// Hosts should be namespaces; a test that cannot have them is skipped, loudly.
fn can_isolate(options: &Options) -> bool {
    let why = if options.netns {
        crate::lab::net::unsupported_reason()
    } else if options.names && !rustix::process::geteuid().is_root() {
        Some("only root can give hosts names of their own".to_owned())
    } else if options.no_namespaces || Isolation::detect() != Isolation::Signals {
        None
    } else {
        Some("this user may not make namespaces (`unshare --user --pid --mount`)".to_owned())
    };
    let Some(why) = why else { return true };
    crate::suite::skip(why);
    false
}

/// The permit to run a lab. It is a file lock, so it is released when its holder exits.
#[derive(Debug)]
struct LabSlot {
    _file: File,
}

impl LabSlot {
    async fn acquire() -> anyhow::Result<Self> {
        let folder = std::env::temp_dir().join("grayfin-lab-places");
        fs::create_dir_all(&folder)?;
        let slots = std::env::var(SLOTS).ok().and_then(|it| it.parse().ok());
        wait::until("a place for a lab", PLACE_LIMIT, || async {
            for number in 0..slots.unwrap_or_else(max_concurrent_labs) {
                let path = folder.join(format!("{number}.lock"));
                let file = OpenOptions::new().create(true).truncate(false).write(true).open(&path);
                let file = file.map_err(|error| format!("open `{}`: {error}", path.display()))?;
                if rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive).is_ok() {
                    return Ok(Self { _file: file });
                }
            }
            Err("all are taken".to_owned())
        })
        .await
    }
}

/// A temporary directory that is kept if the test fails.
#[derive(Debug)]
struct TestDir {
    place: Option<tempfile::TempDir>,
}

impl TestDir {
    fn create() -> Self {
        let place = crate::lab::temp_lab_dir("suite-");
        Self { place: Some(place.expect("a temporary directory can be made")) }
    }

    fn lab(&self) -> PathBuf {
        let place = self.place.as_ref().expect("it is there until it is dropped");
        place.path().canonicalize().expect("it was just made").join("lab")
    }
}

impl Drop for TestDir {
    fn drop(&mut self) {
        if std::thread::panicking()
            && let Some(place) = self.place.take()
        {
            drop(place.keep());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_in_a_log_fails_a_lab_and_is_no_lateness() {
        let lab = tempfile::tempdir().unwrap();
        let log = lab.path().join("host43").join(LOGS[1]);
        fs::create_dir_all(log.parent().unwrap()).unwrap();
        fs::write(&log, "INFO host agent started\n").unwrap();
        ensure_no_panic(lab.path()).unwrap();
        fs::write(&log, "\nthread 'worker' (73) panicked at src/a.rs:7:5:\nwhy\nINFO more\n")
            .unwrap();
        let error = ensure_no_panic(lab.path()).unwrap_err();
        assert_eq!(
            error.to_string(),
            "a part of Grayfin on `host43` panicked at src/a.rs:7:5: why"
        );
        assert!(!Verdict::from_error(&error).is_late());
    }
}
