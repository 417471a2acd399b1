//! `lab suite`: runs labs in parallel, each in its own process, and reports their outcomes.
//!
//! CI runs one for each processor, the suite three for two. A lab whose failure an overloaded machine can explain (a missed
//! deadline, an extra election, an address in use) is retried once after the others. No other failure is retried, nor a
//! panic in the log of a host agent or a coordinator, nor a halt that the lab has not waited for, unless a starved machine
//! causes its code. The suite runs every part, and lists all failures at its end. A lab
//! that cannot run on this machine has shown nothing, so that fails the suite too.

mod ignored;
mod results;
mod selection;
mod test_programs;

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::io::Write;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::Context;
use tokio::task::JoinSet;

use crate::binaries::{self, Binaries};
use crate::hostns::Isolation;
use crate::in_lab::{NO_SLOT, SLOTS, max_concurrent_labs, max_concurrent_suite_labs};
use crate::verdict::Verdict;
use ignored::IgnoredTests;
use results::Results;
use selection::{CI_PART, IDLE_LAB};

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
    /// Begin nothing after this time, such as `30m`, and leave out what has passed before. The same command continues.
    #[arg(long = "for", value_name = "TIME", value_parser = parse_time_limit)]
    time_limit: Option<Duration>,
    /// How many labs run at once. Fast processors bear more than the default, which goes by their number.
    #[arg(long, value_name = "N")]
    jobs: Option<NonZero<usize>>,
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
    /// How many were not begun, because the time was up.
    not_run: usize,
    /// Lines about earlier passes, and about each lab that passed only on retry.
    notes: Vec<String>,
}

impl Summary {
    fn record(&mut self, run: &LabRun) {
        if let Some(Verdict::Late(why) | Verdict::Wrong(why)) = &run.failed {
            // Whoever reads only the end of a CI log has no access to the file.
            self.failed.push(format!("{}: {}; see {}", run.name, one_line(why), run.log.display()));
        } else if run.skipped.is_some() {
            self.skipped.push(run.name.clone());
        } else {
            self.passed += 1;
        }
    }

    fn render(&self) -> String {
        let mut lines = self.notes.clone();
        lines.extend(self.failed.iter().map(|failure| format!("FAILED  {failure}")));
        let (passed, failed, skipped) = (self.passed, self.failed.len(), self.skipped.len());
        lines.push(format!("{passed} passed, {failed} failed, {skipped} skipped\n"));
        lines.join("\n")
    }

    fn ensure_success(&self, allow_skipped: bool) -> anyhow::Result<()> {
        anyhow::ensure!(self.failed.is_empty(), "{} failed: see the list above", self.failed.len());
        anyhow::ensure!(
            self.not_run == 0,
            "the time is up, and {} have not run: the same command continues",
            self.not_run
        );
        ensure_none_skipped(&self.skipped, allow_skipped)
    }
}

/// One run of the suite.
#[derive(Debug)]
struct Runner {
    /// The test binary with the labs.
    program: PathBuf,
    logs: PathBuf,
    labs_at_once: usize,
    /// Nothing is begun after it.
    deadline: Option<Instant>,
    /// `None` for CI's part, which always runs whole.
    results: Option<Results>,
    summary: Summary,
}

/// Runs the suite; fails if a test or a lab does, or has not run.
pub async fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let part = arguments.part.as_deref();
    let mut groups = IgnoredTests::for_part(part);
    let program = tokio::task::spawn_blocking(build_test_binary).await??;
    let has_labs = groups.iter().all(|group| part != Some(group.name()));
    let mut tests = if has_labs { choose_tests(&program, part).await? } else { Vec::new() };

    let is_ci = part == Some(CI_PART);
    let logs = binaries::profile_dir()?.join("labs");
    fs::create_dir_all(&logs).with_context(|| format!("make `{}`", logs.display()))?;
    let load_results = || Results::load(logs.join("results.json"), results::current_commit());
    let results = (!is_ci).then(load_results).transpose()?;
    let mut summary = Summary::default();
    if let Some(results) = results.as_ref().filter(|_| arguments.time_limit.is_some()) {
        summary.notes.extend(
            results
                .drop_passed(&mut groups, |group| group.name())
                .map(|it| format!("parts without a lab: {it}")),
        );
        summary.notes.extend(results.drop_passed(&mut tests, |test| lab_name(test)));
    }

    if arguments.list {
        let names = groups.iter().map(|it| it.name()).chain(tests.iter().map(|it| lab_name(it)));
        return print(&String::from_iter(names.map(|name| format!("{name}\n"))));
    }
    if !tests.is_empty() && Isolation::detect() == Isolation::Signals {
        print("labs need the right to make namespaces: run this as root\n")?;
        summary.skipped.extend(tests.drain(..).map(|test| lab_name(&test).to_owned()));
    }
    if !tests.is_empty() {
        tokio::task::spawn_blocking(Binaries::ensure).await??;
    }

    let default_jobs = if is_ci { max_concurrent_labs() } else { max_concurrent_suite_labs() };
    let mut runner = Runner {
        program,
        logs,
        labs_at_once: arguments.jobs.map_or(default_jobs, NonZero::get),
        deadline: arguments.time_limit.map(|limit| Instant::now() + limit),
        results,
        summary,
    };
    // The groups cannot be run in pieces, and `fresh` is long: with a time limit, they take what the labs leave.
    if runner.deadline.is_some() {
        runner.run_labs(std::mem::take(&mut tests)).await?;
    }
    for group in groups {
        runner.run_group(group).await?;
    }
    runner.run_labs(tests).await?;

    print(&runner.summary.render())?;
    runner.summary.ensure_success(arguments.allow_skipped)
}

/// The tests of a part, in the order in which they run.
async fn choose_tests(program: &Path, part: Option<&str>) -> anyhow::Result<Vec<String>> {
    let all = list_tests(program).await?.into_iter();
    let mut by_name = BTreeMap::from_iter(all.map(|test| (lab_name(&test).to_owned(), test)));
    let names = selection::choose(&Vec::from_iter(by_name.keys().cloned()), part)?;
    Ok(names.iter().filter_map(|name| by_name.remove(name)).collect())
}

fn ensure_none_skipped(skipped: &[String], is_allowed: bool) -> anyhow::Result<()> {
    anyhow::ensure!(
        skipped.is_empty() || is_allowed,
        "nothing has failed, but these could not run here: {}; `--allow-skipped` accepts that",
        one_line(&skipped.join(", "))
    );
    Ok(())
}

impl Runner {
    fn has_time(&self) -> bool {
        self.deadline.is_none_or(|deadline| Instant::now() < deadline)
    }

    fn store_result(&mut self, name: &str, passed: bool, seconds: u64) -> anyhow::Result<()> {
        self.results.as_mut().map_or(Ok(()), |results| results.record(name, passed, seconds))
    }

    async fn run_group(&mut self, group: IgnoredTests) -> anyhow::Result<()> {
        let name = group.name();
        if let Some(why) = group.unsupported_reason() {
            self.summary.skipped.push(name.to_owned());
            return print(&format!("skipped {name}: {why}\n"));
        }
        if !self.has_time() {
            self.summary.not_run += 1;
            return Ok(());
        }

        let started_at = Instant::now();
        let result = tokio::task::spawn_blocking(move || group.run()).await?;
        self.store_result(name, result.is_ok(), started_at.elapsed().as_secs())?;
        match result {
            Ok(()) => self.summary.passed += 1,
            Err(error) => self.summary.failed.push(format!("{name}: {error:#}")),
        }
        Ok(())
    }

    /// Runs labs in parallel, and retries those that were late once.
    async fn run_labs(&mut self, tests: Vec<String>) -> anyhow::Result<()> {
        let mut late = Vec::new();
        let mut waiting: VecDeque<String> = tests.into();
        let mut running = JoinSet::new();
        let mut busy = 0;
        loop {
            while busy < self.labs_at_once
                && self.has_time()
                && let Some(test) = waiting.pop_front()
            {
                busy += usize::from(lab_name(&test) != IDLE_LAB);
                running.spawn(self.lab(test, FIRST));
            }
            let Some(ended) = running.join_next().await else { break };
            let run = ended??;
            busy -= usize::from(run.name != IDLE_LAB);
            self.report(&run)?;
            if let Some(Verdict::Late(why)) = run.failed {
                late.push((run.test, run.name, why));
            } else {
                print_failure(&run)?;
                self.summary.record(&run);
            }
        }
        self.summary.not_run += waiting.len();

        // Alone on the machine, so that only the lab itself can be late.
        for (test, name, why) in late {
            let first_log = log_path(&self.logs, &name, FIRST);
            if !self.has_time() {
                self.summary
                    .failed
                    .push(format!("{name} (late, no time for a retry): {}", first_log.display()));
                continue;
            }
            let run = self.lab(test, SECOND).await?;
            self.report(&run)?;
            print_failure(&run)?;
            self.summary.record(&run);
            if run.failed.is_none() {
                self.summary.notes.push(format!(
                    "{}; see {}",
                    flaky_summary(&name, &why),
                    first_log.display()
                ));
            }
        }
        Ok(())
    }

    fn lab(
        &self,
        test: String,
        run: &'static str,
    ) -> impl Future<Output = anyhow::Result<LabRun>> + use<> {
        run_lab(self.program.clone(), test, self.logs.clone(), run, self.labs_at_once)
    }

    /// Prints a lab's outcome, and stores it unless the lab was skipped.
    fn report(&mut self, run: &LabRun) -> anyhow::Result<()> {
        print_outcome(run)?;
        if run.failed.is_none() && run.skipped.is_some() {
            return Ok(());
        }
        self.store_result(&run.name, run.failed.is_none(), run.seconds)
    }
}

fn parse_time_limit(text: &str) -> Result<Duration, String> {
    let limit = text.parse::<jiff::SignedDuration>().ok().filter(jiff::SignedDuration::is_positive);
    limit
        .map(|it| it.unsigned_abs())
        .ok_or_else(|| "expected a time such as `30m` or `2h`".to_owned())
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
    labs_at_once: usize,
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
        .env(SLOTS, labs_at_once.to_string())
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
const LAB_LIMIT: Duration = Duration::from_mins(90);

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

    /// The shell stands in for the test binary.
    fn runner(dir: &Path) -> Runner {
        Runner {
            program: "/bin/sh".into(),
            logs: dir.to_owned(),
            labs_at_once: 2,
            deadline: None,
            results: Some(Results::load(dir.join("results.json"), "abc".to_owned()).unwrap()),
            summary: Summary::default(),
        }
    }

    /// A script stands in for each lab.
    fn labs(dir: &Path, scripts: &[&str]) -> Vec<String> {
        let write = |(number, script)| {
            let file = dir.join(format!("lab{number}"));
            fs::write(&file, script).unwrap();
            file.display().to_string()
        };
        scripts.iter().enumerate().map(write).collect()
    }

    #[tokio::test]
    async fn the_suite_continues_after_a_failure_and_lists_every_one() {
        let dir = tempfile::tempdir().unwrap();
        let mut runner = runner(dir.path());
        runner.run_labs(labs(dir.path(), &["false", "true", "true", "false"])).await.unwrap();
        let output = runner.summary.render();
        assert!(output.contains("/lab0: ") && output.contains("/lab3: "), "{output}");
        assert!(output.ends_with("2 passed, 2 failed, 0 skipped\n"), "{output}");
        assert!(runner.summary.ensure_success(true).is_err());
    }

    #[tokio::test]
    async fn a_run_that_is_out_of_time_fails_and_leaves_the_rest_to_the_next() {
        let dir = tempfile::tempdir().unwrap();
        let all =
            labs(dir.path(), &["false", "true", &format!("echo '{SKIPPED}no network'"), "true"]);
        runner(dir.path()).run_labs(all[..3].to_vec()).await.unwrap();

        let mut out_of_time = Runner { deadline: Some(Instant::now()), ..runner(dir.path()) };
        out_of_time.run_labs(all[3..].to_vec()).await.unwrap();
        let error = out_of_time.summary.ensure_success(true).unwrap_err();
        assert!(error.to_string().contains("1 have not run"), "{error}");

        let mut left = all.clone();
        runner(dir.path()).results.unwrap().drop_passed(&mut left, |test| lab_name(test));
        assert_eq!(left, [2, 3, 0].map(|number| all[number].clone()));
    }

    #[test]
    fn a_time_limit_has_a_unit_and_is_positive() {
        assert_eq!(parse_time_limit("30m"), Ok(Duration::from_mins(30)));
        assert!(["30", "0s", "-1h", "soon"].iter().all(|text| parse_time_limit(text).is_err()));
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
