//! Helpers shared by the lab suites: refusals, stop points, and how a rollout must end.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use grayfin_types::{
    Code,
    plan::{Plan, PlanResponse},
    rollout::{RolloutState, RolloutStatus},
};
use parking_lot::Mutex;

use crate::lab::Query;
use crate::observer::{Observer, Report};
use crate::processes::ProcessId;
use crate::rollout::CliOutput;
use crate::verdict::MaybeFlaky;
use crate::{Lab, Options, Target, wait};

pub use crate::file_override::FileOverride;
pub use crate::in_lab::{can_create_networks, in_lab};

/// The versions between which most suites upgrade: only the fourth number differs.
pub const FROM: &str = "2.00.8.10";
/// The target.
pub const TO: &str = "2.00.8.12";
/// The canary writes all the time, a little: what is tested is that nothing is lost.
pub const CANARY: [&str; 4] = ["--canary", "new", "--rate", "20"];

/// `datanodeRestartInterval` where it is configured: it is 0 while a host is down, and restored. Long enough,
/// scaled too, to start nothing in the middle of a test; the version that is installed does not count the first
/// hundred seconds.
pub const RESTART_INTERVAL_S: i64 = 900;

/// A lab of three hosts that run [`FROM`].
pub fn options() -> Options {
    Options { version: FROM.to_owned(), ..Options::default() }
}

/// Returns the line for [`RESTART_INTERVAL_S`] in the controllers' configuration.
pub fn restart_interval() -> Vec<String> {
    vec![format!("datanodeRestartInterval={RESTART_INTERVAL_S}")]
}

/// The shortest recovery wait that a DolphinDB controller takes, 60 s, here 6 s: it copies the replicas of
/// a host that is down for longer.
#[must_use]
pub fn short_recovery_wait() -> String {
    "dfsRecoveryWaitTime=30000".to_owned()
}

/// A rollout over three hosts takes half a minute; this is for a machine that is very busy.
pub const ROLLOUT_LIMIT: Duration = Duration::from_secs(420);
/// A halt that nobody ends for this long was not expected.
const HALT_LIMIT: Duration = Duration::from_secs(30);
/// For something that Grayfin notices by itself.
pub const NOTICE_LIMIT: Duration = Duration::from_secs(90);

/// Prints a line for the person who runs the test.
pub fn print_line(text: &str) {
    // Nobody can be told that standard error is gone.
    writeln!(std::io::stderr(), "{text}").ok();
}

/// Says that a lab cannot run here; it returns then. Only `lab suite` can tell that from a pass.
///
/// # Panics
/// Under any other runner, such as `cargo test -- --ignored`.
#[track_caller]
pub fn skip(why: impl fmt::Display) {
    assert!(crate::verdict::is_under_runner(), "it cannot run here: {why}");
    print_line(&format!("{}{why}", crate::runner::SKIPPED));
}

/// Everything that a command printed.
pub fn combined_output(done: &CliOutput) -> String {
    format!("exit code {:?}\n{}{}", done.code, done.out, done.err)
}

/// The page of a code is there and is about it.
pub fn ensure_code_page(code: Code) -> anyhow::Result<()> {
    let pages = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/errors");
    let page = fs::read_to_string(pages.join(format!("{code}.md")))
        .with_context(|| format!("the page of {code}"))?;
    ensure!(page.contains(code.title()), "the page of {code} is about something else");
    Ok(())
}

/// Checks that the observer saw nothing stopped, after at least one more sample.
pub async fn ensure_untouched(observer: &Observer) -> anyhow::Result<()> {
    let before = observer.report().samples;
    wait::until("the observer to look once more", NOTICE_LIMIT, || async {
        let seen = observer.report().samples;
        if seen > before + 1 { Ok(()) } else { Err(format!("{seen} looks")) }
    })
    .await?;
    let report = observer.report();
    let changed = report.changed_nodes();
    ensure!(changed.is_empty(), "these nodes were stopped or restarted: {changed:?}");
    ensure!(
        report.nodes.iter().all(|node| node.processes.len() == 1),
        "the observer did not see one process of each node"
    );
    Ok(())
}

/// What a refusal must look like.
#[derive(Debug, Clone, Copy)]
pub struct Refusal<'a> {
    /// The target.
    pub to: &'a str,
    /// More arguments.
    pub more: &'a [&'a str],
    /// The code that it must name.
    pub code: Code,
    /// Codes that may be named beside it; any other one would mislead.
    pub also: &'a [Code],
    /// Words that must be there: the file, the host, the line.
    pub names: &'a [&'a str],
}

impl Refusal<'_> {
    /// Whether its code blocks a rollout, with no other reason that would mislead.
    fn matches_plan(&self, answer: &PlanResponse) -> bool {
        let reasons = answer.findings.iter().flat_map(|finding| finding.decision.reasons());
        let codes: Vec<Code> = reasons.map(|reason| reason.code).collect();
        let is_known = |code: &Code| *code == self.code || self.also.contains(code);
        !answer.ready && codes.contains(&self.code) && codes.iter().all(is_known)
    }
}

impl Lab {
    /// Asks what stands against a rollout of the first cluster.
    pub async fn preflight(&self, to: &str, more: &[&str]) -> anyhow::Result<PlanResponse> {
        let name = self.cluster().name.clone();
        let mut arguments = vec!["preflight", &name, "--to", to, "--json"];
        arguments.extend_from_slice(more);
        let done = self.cli(&arguments).await?;
        serde_json::from_slice(done.out.as_bytes())
            .with_context(|| format!("`preflight` printed no document: {}", combined_output(&done)))
    }

    /// Waits until a rollout could start.
    pub async fn wait_ready(&self, to: &str, more: &[&str]) -> anyhow::Result<()> {
        self.plan(to, more).await.map(drop)
    }

    /// Waits until a rollout could start, and returns its plan.
    pub async fn plan(&self, to: &str, more: &[&str]) -> anyhow::Result<Plan> {
        let what = format!("a rollout to {to} to be possible");
        wait::until(&what, NOTICE_LIMIT, || async {
            let answer = self.preflight(to, more).await.map_err(|error| format!("{error:#}"))?;
            let against = blocking_reasons(&answer);
            answer.plan.filter(|_| answer.ready).ok_or_else(|| format!("{against:?}"))
        })
        .await
    }

    /// The hosts in the order of the plan, by number.
    pub async fn host_order(&self) -> anyhow::Result<Vec<u8>> {
        self.host_order_for(TO, &CANARY).await
    }

    /// The hosts in the order of a plan to another version.
    pub async fn host_order_for(&self, to: &str, more: &[&str]) -> anyhow::Result<Vec<u8>> {
        let plan = self.plan(to, more).await?;
        plan.hosts.iter().map(|host| self.host_number(&host.host)).collect()
    }

    /// The hosts of the plan that do not run the version yet.
    pub async fn pending_hosts(&self, to: &str, more: &[&str]) -> anyhow::Result<Vec<u8>> {
        let plan = self.plan(to, more).await?;
        let due = plan.hosts.iter().filter(|host| !host.already_done);
        due.map(|host| self.host_number(&host.host)).collect()
    }

    /// `rollout start` is refused as it should be, and nothing was stopped or begun.
    pub async fn ensure_refused(&self, expected: &Refusal<'_>) -> anyhow::Result<()> {
        let (processes, rollouts) = (self.node_processes(), self.rollout_ids().await?);
        let what = format!("{} to stand against a rollout, and nothing else", expected.code);
        wait::until(&what, NOTICE_LIMIT, || async {
            let answer = self.preflight(expected.to, expected.more).await;
            let answer = answer.map_err(|error| format!("{error:#}"))?;
            let found = || format!("ready: {}; {:?}", answer.ready, blocking_reasons(&answer));
            if expected.matches_plan(&answer) { Ok(()) } else { Err(found()) }
        })
        .await?;
        let name = self.cluster().name.clone();
        let mut arguments = vec!["rollout", "start", &name, "--to", expected.to, "--yes"];
        arguments.extend_from_slice(expected.more);
        let done = self.expect_refusal(&arguments, expected.code).await?;
        let said = combined_output(&done);
        ensure!(done.code == Some(1), "it must be refused with exit code 1: {said}");
        ensure!(
            said.contains(expected.code.as_str()),
            "it does not name {}: {said}",
            expected.code
        );
        for name in expected.names {
            ensure!(said.contains(name), "it does not name `{name}`: {said}");
        }
        ensure!(self.rollout_ids().await? == rollouts, "a rollout was begun: {said}");
        let now = self.node_processes();
        ensure!(now == processes, "nodes were stopped or started: {processes:?}, then {now:?}");
        ensure_code_page(expected.code)
    }

    /// Runs a command that must be refused with this code. A transient refusal may come first: then nothing has
    /// happened, and the command is retried.
    pub async fn expect_refusal(
        &self,
        arguments: &[&str],
        code: Code,
    ) -> anyhow::Result<CliOutput> {
        let what = format!("a refusal for {code}");
        let refused = wait::until(&what, NOTICE_LIMIT, || async {
            let done = self.cli(arguments).await.map_err(|error| format!("{error:#}"))?;
            let said = combined_output(&done);
            if done.is_transient_refusal() && !said.contains(code.as_str()) {
                Err(said)
            } else {
                Ok(done)
            }
        });
        Box::pin(refused).await
    }

    /// Ids of all rollouts, newest first.
    pub async fn rollout_ids(&self) -> anyhow::Result<Vec<String>> {
        let all: Vec<RolloutStatus> = self.query(Query::Rollouts).await?;
        Ok(all.into_iter().map(|rollout| rollout.id.to_string()).collect())
    }

    /// Waits until a rollout is in a state, and returns what `status` says then.
    pub async fn wait_state(&self, id: &str, state: RolloutState) -> anyhow::Result<RolloutStatus> {
        self.wait_status(id, &format!("to be {state}"), |status| status.state == state).await
    }

    /// Waits until a rollout is halted, and returns what it says: it must name all of these, and
    /// `explain` a way on.
    pub async fn wait_halted(&self, id: &str, names: &[&str]) -> anyhow::Result<RolloutStatus> {
        let status = self.wait_state(id, RolloutState::Halted).await?;
        let said = summary(&status);
        print_line(&said);
        for name in names {
            ensure!(said.contains(name), "it does not name `{name}`: {said}");
        }
        // While a host agent is still at work, `explain` says to watch, and names no other way yet.
        let explained = wait::until("`explain` to name a way on", NOTICE_LIMIT, || async {
            let named = self.suggested_verbs(id).await.map_err(|error| format!("{error:#}"))?;
            let leads_on = named.iter().any(|verb| verb == "retry" || verb == "resume");
            let at_work = named.first().is_some_and(|verb| verb == "watch");
            if at_work && !leads_on { Err(format!("{named:?}")) } else { Ok((leads_on, named)) }
        });
        let (leads_on, named) = Box::pin(explained).await?;
        ensure!(leads_on, "`explain` names no way on: {named:?}");
        Ok(status)
    }

    /// Waits until `status` is as wanted; fails at once if the rollout ends in another way.
    pub async fn wait_status(
        &self,
        id: &str,
        what: &str,
        wanted: impl Fn(&RolloutStatus) -> bool,
    ) -> anyhow::Result<RolloutStatus> {
        self.wait_status_within(id, what, ROLLOUT_LIMIT, wanted).await
    }

    /// The same with a limit. It also fails soon after a halt that no wanted status can have. The
    /// halt's code decides whether the lab may run again.
    pub(crate) async fn wait_status_within(
        &self,
        id: &str,
        what: &str,
        limit: Duration,
        wanted: impl Fn(&RolloutStatus) -> bool,
    ) -> anyhow::Result<RolloutStatus> {
        let goal = format!("rollout {id} {what}");
        let halted_since = Mutex::new(None::<Instant>);
        let outcome = wait::until(&goal, limit, || async {
            let status = self.rollout_status(id).await.map_err(|error| format!("{error:#}"))?;
            if wanted(&status) {
                self.expect_halt(&status);
                return Ok(Ok(status));
            }
            let text = summary(&status);
            if status.state.is_final() {
                return Ok(Err(anyhow!("waited for {goal}, but it ended: {text}")));
            }

            // Some labs wait in a halt, for an alarm or an undo. They want no other state.
            let wants = |state| wanted(&RolloutStatus { state, ..status.clone() });
            let is_stuck = status.state == RolloutState::Halted
                && [RolloutState::Succeeded, RolloutState::Paused, RolloutState::Aborted]
                    .into_iter()
                    .any(wants);
            let mut since = halted_since.lock();
            *since = is_stuck.then(|| since.unwrap_or_else(Instant::now));
            if since.is_some_and(|it| it.elapsed() >= HALT_LIMIT) {
                return Ok(Err(MaybeFlaky(format!("waited for {goal}, but it is {text}")).into()));
            }
            Err(text)
        });
        outcome.await?
    }

    /// The rollout ended with everything proven: state, versions asked of each node directly, and
    /// nobody seen down together.
    pub async fn ensure_succeeded(
        &self,
        id: &str,
        to: &str,
        seen: &Report,
    ) -> anyhow::Result<RolloutStatus> {
        self.wait_rollout(id, ROLLOUT_LIMIT).await?;
        let status: RolloutStatus = self.cli_json(&["rollout", "status", id, "--json"]).await?;
        ensure!(status.state == RolloutState::Succeeded, "{}", summary(&status));
        for (alias, version) in self.versions().await? {
            ensure!(version == to, "`{alias}` answers {version}, not {to}");
        }
        let down: Vec<String> =
            seen.nodes.iter().map(|node| format!("{} {:?}", node.alias, node.down)).collect();
        let overlaps = seen.overlaps();
        ensure!(overlaps.is_empty(), "two hosts at once: {overlaps:?}; down: {}", down.join(", "));
        self.ensure_same_surroundings(seen)?;
        let canary = &status.canary;
        ensure!(canary.lost == 0 && canary.verified == canary.acknowledged, "{canary:?}");
        Ok(status)
    }

    /// Waits until the rollout ended with everything proven, and returns what the observer saw until then.
    pub async fn wait_succeeded(
        &self,
        id: &str,
        to: &str,
        observer: Observer,
    ) -> anyhow::Result<Report> {
        self.wait_rollout(id, ROLLOUT_LIMIT).await?;
        let seen = observer.stop();
        self.ensure_succeeded(id, to, &seen).await?;
        Ok(seen)
    }

    /// Every node was restarted once: it had two processes. The others had as many as is said here.
    pub fn ensure_restarts(&self, seen: &Report, others: &[(&str, usize)]) -> anyhow::Result<()> {
        let mut wrong = Vec::new();
        for node in &self.cluster().nodes {
            let other = others.iter().find(|(alias, _)| *alias == node.alias());
            let expected = other.map_or(2, |(_, processes)| *processes);
            let found = seen.node(node.alias()).map_or(0, |record| record.processes.len());
            if found != expected {
                wrong.push(format!("`{}` had {found} processes, not {expected}", node.alias()));
            }
        }
        ensure!(wrong.is_empty(), "{}", wrong.join("; "));
        Ok(())
    }

    /// Starts a host's agent again so that it stands still (SIGSTOP) at each of these places.
    pub async fn restart_agent_with_stops(
        &self,
        host: u8,
        places: &[String],
    ) -> anyhow::Result<()> {
        let variables = [("GRAYFIN_STOPPOINTS".to_owned(), places.join(","))];
        let variables: BTreeMap<String, String> =
            variables.into_iter().filter(|_| !places.is_empty()).collect();
        self.restart_with(&Target::Agent(host), &variables).await
    }

    /// Whether a host agent is stopped at a fail point.
    pub async fn is_agent_stopped(&self, host: u8) -> anyhow::Result<bool> {
        Ok(self.processes_of(&Target::Agent(host)).await?.into_iter().any(ProcessId::is_stopped))
    }

    /// Waits until a host agent is stopped, and returns the fail point that it logged.
    pub async fn wait_agent_stopped(&self, host: u8) -> anyhow::Result<String> {
        // Finding it takes a look at every process of this machine.
        let found = Cell::new(None::<ProcessId>);
        wait::until(&format!("the agent of host {host} to stand still"), ROLLOUT_LIMIT, || async {
            let known = found.get().filter(|process| process.is_alive());
            let process = match known {
                Some(process) => process,
                None => {
                    let all = self.processes_of(&Target::Agent(host)).await;
                    let first = all.map_err(|error| format!("{error:#}"))?.into_iter().next();
                    first.ok_or("it does not run")?
                }
            };
            found.set(Some(process));
            if process.is_stopped() { Ok(()) } else { Err("it continues".to_owned()) }
        })
        .await?;
        self.last_stop(host)
    }

    /// The place at which a host's agent stood last.
    pub fn last_stop(&self, host: u8) -> anyhow::Result<String> {
        self.last_fail_point(host, "stop point reached")
    }

    /// How many lines of a host agent's log have these words.
    pub fn times_logged(&self, host: u8, words: &str) -> anyhow::Result<usize> {
        Ok(self.agent_log(host)?.lines().filter(|line| line.contains(words)).count())
    }

    fn agent_log(&self, host: u8) -> anyhow::Result<String> {
        let folder = self.paths().agent(&self.host(host)?.name);
        Ok(fs::read_to_string(folder.join("grayfin-agent.log"))?)
    }

    /// The last fail point that a host agent logged after this text.
    pub fn last_fail_point(&self, host: u8, words: &str) -> anyhow::Result<String> {
        let log = self.agent_log(host)?;
        let line = log.lines().rev().find(|line| line.contains(words));
        let line = line.with_context(|| format!("no `{words}` in the log of host {host}"))?;
        let place = line.split("place=").nth(1).context("a stop has a place")?;
        let place = place.trim_start_matches('"');
        let end = |letter: char| !(letter.is_ascii_alphanumeric() || "._".contains(letter));
        Ok(place.split(end).next().unwrap_or_default().to_owned())
    }

    /// Lets a stopped host agent continue.
    pub async fn resume_agent(&self, host: u8) -> anyhow::Result<()> {
        self.signal(&Target::Agent(host), rustix::process::Signal::CONT).await
    }

    /// The number of the host with a name.
    pub fn host_number(&self, name: impl fmt::Display) -> anyhow::Result<u8> {
        let name = name.to_string();
        let host = self.topology().hosts.iter().find(|host| host.name == name);
        Ok(host.with_context(|| format!("there is no host `{name}`"))?.number)
    }
}

/// The reasons of the checks that block a rollout.
pub fn blocking_reasons(answer: &PlanResponse) -> Vec<String> {
    let findings = answer.findings.iter().filter(|finding| finding.overridden.is_none());
    let reasons = findings.flat_map(|finding| {
        let reasons = finding.decision.reasons().iter();
        reasons.map(|r| format!("{}: {} {}: {}", finding.gate, r.code, r.subject, r.evidence))
    });
    reasons.collect()
}

/// Where a rollout stands, in a line.
pub fn summary(status: &RolloutStatus) -> String {
    let hosts: Vec<String> = status
        .hosts
        .iter()
        .map(|host| format!("{} {:?} {:?}", host.host, host.phase, host.sequence))
        .collect();
    let waiting: Vec<String> = status
        .waiting
        .iter()
        .map(|r| format!("{} {}: {}", r.code, r.subject, r.evidence))
        .collect();
    format!("{}; hosts: {}; waits for: {}", status.state, hosts.join(", "), waiting.join("; "))
}

/// Copies a directory recursively, as an administrator would.
pub fn copy_dir(from: &Path, to: &Path) -> anyhow::Result<()> {
    let done = std::process::Command::new("cp").arg("-aT").arg(from).arg(to).status()?;
    anyhow::ensure!(done.success(), "copy `{}`", from.display());
    Ok(())
}
