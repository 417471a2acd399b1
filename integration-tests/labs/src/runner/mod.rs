//! `lab suite`: runs labs in parallel, each in its own process, and reports their outcomes.
//!
//! One runs for each processor, and at least two. A lab whose failure an overloaded machine can explain (a missed
//! deadline, an extra election, an address in use) is retried once after the others. No other failure is retried, nor a
//! panic in the log of a host agent or a coordinator. The suite runs every part, and lists all failures at its end. A lab
//! that cannot run on this machine has shown nothing, so that fails the suite too.

mod ignored;
mod selection;
mod test_programs;

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Instant;

use anyhow::Context;
use tokio::task::JoinSet;

use crate::binaries::{self, Binaries};
use crate::hostns::Isolation;
use crate::in_lab::{NO_SLOT, max_concurrent_labs};
use crate::verdict::Verdict;
use ignored::IgnoredTests;
use selection::IDLE_LAB;

/// What the names of the logs of a lab's first and second run end with.
const FIRST: &str = "";
const SECOND: &str = ".again";

/// In front of the reason where a lab cannot run.
pub(crate) const SKIPPED: &str = "!!! SKIPPED: ";

/// Letters of a reason in the last lines.
const WHY_MAX: usize = 400;

/// Which labs.
#[derive(Debug, Clone, PartialEq, Eq, clap::Args)]
pub struct Arguments {
    /// Run this part alone: a name in front of `::` in the list, one whole name of it, or `gate` for
    /// those that `.ci/run` runs. `root` and `fresh` are tests without a lab that `cargo test` leaves out: they
    /// need root, or try something new each time. Without a part, all that CI leaves out, and those.
    #[arg(long, value_name = "NAME")]
    part: Option<String>,
    /// Print the names and run nothing.
    #[arg(long)]
    list: bool,
    /// Succeed although some labs cannot run on this machine.
    #[arg(long)]
    allow_skipped: bool,
}

/// The outcome of one run of a lab.
#[derive(Debug)]
struct LabRun {
    test: String,
    name: String,
    log: PathBuf,
    seconds: u64,
    failed: Option<Verdict>,
    /// Why it has shown nothing on this machine, if so.
    skipped: Option<String>,
}

/// The outcomes of all parts so far.
#[derive(Debug, Default)]
struct Summary {
    passed: usize,
    /// Each with where to read more.
    failed: Vec<String>,
    skipped: Vec<String>,
    /// A line for each lab that passed only on retry.
    flaky: Vec<String>,
}

impl Summary {
    fn record(&mut self, run: &LabRun) {
        if run.failed.is_some() {
            self.failed.push(format!("{}: {}", run.name, run.log.display()));
        } else if run.skipped.is_some() {
            self.skipped.push(run.name.clone());
        } else {
            self.passed += 1;
        }
    }

    fn render(&self) -> String {
        let mut lines = self.flaky.clone();
        lines.extend(self.failed.iter().map(|failure| format!("FAILED  {failure}")));
        let (passed, failed, skipped) = (self.passed, self.failed.len(), self.skipped.len());
        lines.push(format!("{passed} passed, {failed} failed, {skipped} skipped\n"));
        lines.join("\n")
    }

    fn ensure_success(&self, allow_skipped: bool) -> anyhow::Result<()> {
        anyhow::ensure!(self.failed.is_empty(), "{} failed: see the list above", self.failed.len());
        ensure_none_skipped(&self.skipped, allow_skipped)
    }
}

/// Runs the suite; fails if a test or a lab does.
pub async fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let part = arguments.part.as_deref();
    let left_out = IgnoredTests::for_part(part);
    let has_labs = left_out.iter().all(|tests| part != Some(tests.name()));
    let (mut names, mut tests) = (Vec::new(), Vec::new());
    let program = tokio::task::spawn_blocking(build_test_binary).await??;
    if has_labs {
        let all = list_tests(&program).await?.into_iter();
        let mut by_name = BTreeMap::from_iter(all.map(|test| (lab_name(&test).to_owned(), test)));
        names = selection::choose(&Vec::from_iter(by_name.keys().cloned()), part)?;
        tests.extend(names.iter().filter_map(|name| by_name.remove(name)));
    }
    if arguments.list {
        let others = left_out.into_iter().map(|tests| tests.name().to_owned());
        return print(&format!("{}\n", others.chain(names).collect::<Vec<_>>().join("\n")));
    }
    let mut summary = Summary::default();
    for tests in left_out {
        if let Some(why) = tests.unsupported_reason() {
            print(&format!("skipped {}: {why}\n", tests.name()))?;
            summary.skipped.push(tests.name().to_owned());
            continue;
        }
        match tokio::task::spawn_blocking(move || tests.run()).await? {
            Ok(()) => summary.passed += 1,
            Err(error) => summary.failed.push(format!("{}: {error:#}", tests.name())),
        }
    }
    if has_labs && Isolation::detect() == Isolation::Signals {
        print("labs need the right to make namespaces: run this as root\n")?;
        summary.skipped.extend(names);
    } else if has_labs {
        let binaries = tokio::task::spawn_blocking(Binaries::ensure).await??;
        run_labs(program, tests, binaries.folder.join("labs"), &mut summary).await?;
    }
    print(&summary.render())?;
    summary.ensure_success(arguments.allow_skipped)
}

fn ensure_none_skipped(skipped: &[String], is_allowed: bool) -> anyhow::Result<()> {
    anyhow::ensure!(
        skipped.is_empty() || is_allowed,
        "nothing has failed, but these could not run here: {}; `--allow-skipped` accepts that",
        one_line(&skipped.join(", "))
    );
    Ok(())
}

/// Runs labs in parallel, and retries those that were late once.
async fn run_labs(
    program: PathBuf,
    tests: Vec<String>,
    logs: PathBuf,
    summary: &mut Summary,
) -> anyhow::Result<()> {
    fs::create_dir_all(&logs).with_context(|| format!("make `{}`", logs.display()))?;
    let mut again = Vec::new();
    let mut waiting: VecDeque<String> = tests.into();
    let mut running = JoinSet::new();
    let mut busy = 0;
    loop {
        while busy < max_concurrent_labs()
            && let Some(test) = waiting.pop_front()
        {
            busy += usize::from(lab_name(&test) != IDLE_LAB);
            running.spawn(run_lab(program.clone(), test, logs.clone(), FIRST));
        }
        let Some(ended) = running.join_next().await else { break };
        let run = ended??;
        busy -= usize::from(run.name != IDLE_LAB);
        print_outcome(&run)?;
        if let Some(Verdict::Late(why)) = run.failed {
            again.push((run.test, run.name, why));
        } else {
            print_failure(&run)?;
            summary.record(&run);
        }
    }
    // Alone on the machine, so that only the lab itself can be late.
    for (test, name, why) in again {
        let run = run_lab(program.clone(), test, logs.clone(), SECOND).await?;
        print_outcome(&run)?;
        print_failure(&run)?;
        summary.record(&run);
        if run.failed.is_none() {
            let log = log_path(&logs, &name, FIRST);
            summary.flaky.push(format!("{}; see {}", flaky_summary(&name, &why), log.display()));
        }
    }
    Ok(())
}

/// The summary line for something that passed only on retry.
pub(crate) fn flaky_summary(name: &str, why: &str) -> String {
    format!("unsteady: {name} passed when it ran again; at first: {}", one_line(why))
}

/// A reason as the lines of a suite have it.
fn one_line(why: &str) -> String {
    let why = why.split_whitespace().collect::<Vec<&str>>().join(" ");
    let mut short: String = why.chars().take(WHY_MAX).collect();
    if short.len() < why.len() {
        short.push('…');
    }
    short
}

fn log_path(logs: &Path, name: &str, run: &str) -> PathBuf {
    logs.join(format!("{}{run}.log", name.replace("::", ".")))
}

/// Builds the test binary that contains the labs.
fn build_test_binary() -> anyhow::Result<PathBuf> {
    Ok(test_programs::build(&["labs"])?.remove(0).path)
}

/// A test is `TOPIC::PART::LAB`. Labs are chosen and reported without their topic.
fn lab_name(test: &str) -> &str {
    test.split_once("::").map_or(test, |(_, name)| name)
}

/// Labs are marked `ignore`, so that `cargo test` skips them.
async fn list_tests(program: &Path) -> anyhow::Result<Vec<String>> {
    let mut command = tokio::process::Command::new(program);
    let output = command.args(["--list", "--ignored"]).output().await?;
    anyhow::ensure!(output.status.success(), "list the labs: {}", output.status);
    let lines = String::from_utf8(output.stdout)?;
    Ok(lines.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect())
}

/// Runs one lab to its end.
async fn run_lab(
    program: PathBuf,
    test: String,
    logs: PathBuf,
    run: &'static str,
) -> anyhow::Result<LabRun> {
    let name = lab_name(&test).to_owned();
    let log = log_path(&logs, &name, run);
    let verdict = log.with_extension("verdict");
    fs::remove_file(&verdict).ok();
    let out = File::create(&log).with_context(|| format!("write `{}`", log.display()))?;
    let (variable, value) = Verdict::env_var(verdict.clone());
    let began = Instant::now();
    let mut child = tokio::process::Command::new(program)
        .args([&test, "--exact", "--ignored", "--nocapture"])
        .env(variable, value)
        .env(binaries::NO_BUILD, "1")
        .envs((name == IDLE_LAB).then_some((NO_SLOT, "1")))
        .stdin(Stdio::null())
        .stdout(out.try_clone()?)
        .stderr(out)
        .kill_on_drop(true)
        .spawn()
        .with_context(|| format!("run `{name}`"))?;
    let failed = match crate::wait::within("the lab", LAB_LIMIT, child.wait()).await {
        Ok(status) => (!status?.success()).then(|| Verdict::read(&verdict)),
        Err(timeout) => Some(Verdict::Wrong(timeout.to_string())),
    };

    let seconds = began.elapsed().as_secs();
    let said = fs::read(&log).unwrap_or_default();
    let skipped = skip_reason(&String::from_utf8_lossy(&said));
    Ok(LabRun { test, name, log, seconds, failed, skipped })
}

/// Ends a lab that has no limit of its own. The longest ones build packages.
const LAB_LIMIT: std::time::Duration = std::time::Duration::from_mins(90);

/// Why a lab could not run, as its log says.
fn skip_reason(log: &str) -> Option<String> {
    log.lines().find_map(|line| Some(line.split_once(SKIPPED)?.1.to_owned()))
}

fn print_outcome(run: &LabRun) -> anyhow::Result<()> {
    let LabRun { name, seconds, skipped, .. } = run;
    match (&run.failed, skipped) {
        (None, None) => print(&format!("ok      {name} ({seconds} s)\n")),
        (None, Some(why)) => print(&format!("skipped {name}: {why}\n")),
        (Some(Verdict::Late(why)), _) => {
            print(&format!("late    {name} ({seconds} s): {}\n", one_line(why)))
        }
        (Some(Verdict::Wrong(_)), _) => print(&format!("FAILED  {name} ({seconds} s)\n")),
    }
}

/// Shows the end of a failed lab's log, which also says where its files are.
fn print_failure(run: &LabRun) -> anyhow::Result<()> {
    if run.failed.is_none() {
        return Ok(());
    }
    let log = fs::read(&run.log).unwrap_or_default();
    let log = String::from_utf8_lossy(&log);
    let lines: Vec<&str> = log.lines().collect();
    let end = lines.get(lines.len().saturating_sub(60)..).unwrap_or_default().join("\n");
    print(&format!("{end}\n"))
}

fn print(text: &str) -> anyhow::Result<()> {
    std::io::stdout().write_all(text.as_bytes()).context("write to standard output")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The shell stands in for the test binary, and a script for each lab.
    #[tokio::test]
    async fn the_suite_continues_after_a_failure_and_lists_every_one() {
        let directory = tempfile::tempdir().unwrap();
        let lab = |number: usize| {
            let script = directory.path().join(format!("lab{number}"));
            fs::write(&script, format!("exit {}", u8::from(matches!(number, 0 | 9)))).unwrap();
            script.display().to_string()
        };
        let (names, mut summary) = ((0..10).map(lab).collect(), Summary::default());
        run_labs("/bin/sh".into(), names, directory.path().into(), &mut summary).await.unwrap();
        let output = summary.render();
        assert!(output.contains("/lab0: ") && output.contains("/lab9: "), "{output}");
        assert!(output.ends_with("8 passed, 2 failed, 0 skipped\n"), "{output}");
        assert!(summary.ensure_success(true).is_err());
    }

    #[test]
    fn a_lab_that_passed_only_on_its_rerun_is_named_in_one_line_with_the_reason() {
        let line = flaky_summary("cuts::one", "waited 90s for a leader:\n  nobody leads");
        let expected = "unsteady: cuts::one passed when it ran again; at first: waited 90s for a leader: nobody leads";
        assert_eq!(line, expected);
        let long = flaky_summary("cuts::one", &"ä".repeat(WHY_MAX + 1));
        assert!(long.ends_with("ä…") && long.chars().count() < WHY_MAX + 80, "{long}");
    }

    #[test]
    fn a_lab_that_could_not_run_has_not_passed() {
        let log = "running 1 test\n!!! SKIPPED: no network\ntest cuts::one ... ok\n";
        assert_eq!(skip_reason(log).as_deref(), Some("no network"));
        assert_eq!(skip_reason("running 1 test\ntest cuts::one ... ok\n"), None);
        let skipped = ["cuts::one".to_owned()];
        let error = ensure_none_skipped(&skipped, false).unwrap_err();
        assert!(error.to_string().contains("cuts::one"), "{error}");
        assert!(
            ensure_none_skipped(&skipped, true).is_ok() && ensure_none_skipped(&[], false).is_ok()
        );
    }

    #[test]
    #[should_panic(expected = "it cannot run here: no network")]
    fn a_skip_fails_where_no_runner_would_see_it() {
        crate::suite::skip("no network");
    }

    #[test]
    fn the_second_run_leaves_the_log_of_the_first_alone() {
        let of = |run| log_path(Path::new("/logs"), "cuts::one", run);
        assert_eq!(of(FIRST), Path::new("/logs/cuts.one.log"));
        assert_eq!(of(SECOND), Path::new("/logs/cuts.one.again.log"));
    }
}
