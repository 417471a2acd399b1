//! Rollouts in a lab, driven through the command line as an operator would, and judged without it.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, ensure};
use grayfin_types::{Code, rollout::RolloutStatus};
use serde::de::DeserializeOwned;
use standin::config::Role;
use tokio::io::{AsyncBufReadExt, BufReader};

use crate::lab::Query;
use crate::observer::Report;
use crate::suite::{NOTICE_LIMIT, combined_output};
use crate::topology::Node;
use crate::verdict::MaybeFlaky;
use crate::{Lab, wait};

/// For a command that only asks.
const ASK_LIMIT: Duration = Duration::from_secs(120);

/// With these the command line gives up, after a while of its own: no coordinator has answered for the group.
const GAVE_UP: [Code; 3] = [Code::NotLeader, Code::NoQuorum, Code::Unreachable];

/// What may stand against a rollout for a moment on a busy machine: an election, or a look or a heartbeat that comes
/// late.
const PASSING: [Code; 7] = [
    Code::FactUnknown,
    Code::FactStale,
    Code::AgentMissing,
    Code::NodeDown,
    Code::QuorumAtRisk,
    Code::LeaderUnclear,
    Code::NotCaughtUp,
];

/// The result of a finished command.
#[derive(Debug, Clone)]
pub struct CliOutput {
    /// Exit code; none if a signal ended it.
    pub code: Option<i32>,
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
}

impl From<std::process::Output> for CliOutput {
    fn from(output: std::process::Output) -> Self {
        Self {
            code: output.status.code(),
            out: String::from_utf8_lossy(&output.stdout).into_owned(),
            err: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }
}

impl CliOutput {
    /// Tells whether it failed and names one of these codes.
    fn failed_with(&self, codes: &[Code]) -> bool {
        let named =
            |code: &Code| [&self.out, &self.err].iter().any(|it| it.contains(code.as_str()));
        self.code != Some(0) && codes.iter().any(named)
    }

    /// Whether the request was refused for a reason that clears automatically.
    pub fn is_transient_refusal(&self) -> bool {
        self.failed_with(&PASSING) || self.failed_with(&GAVE_UP)
    }

    /// Returns the output if a coordinator has responded, whatever the response. On a busy machine none may for a
    /// while.
    pub fn ensure_answered(self) -> Result<Self, MaybeFlaky> {
        if self.failed_with(&GAVE_UP) { Err(MaybeFlaky(combined_output(&self))) } else { Ok(self) }
    }
}

impl Lab {
    /// Runs the CLI to its end.
    pub async fn cli(&self, arguments: &[&str]) -> anyhow::Result<CliOutput> {
        let what = format!("`grayfin {}`", arguments.join(" "));
        let output = wait::within(&what, ASK_LIMIT, self.grayfin(arguments).output()).await??;
        Ok(output.into())
    }

    /// Runs the CLI under a pseudo-terminal of 100 columns, at which `answers` are typed.
    pub async fn cli_at_terminal(
        &self,
        arguments: &[&str],
        answers: &str,
        limit: Duration,
    ) -> anyhow::Result<CliOutput> {
        let terminal = fakes::Terminal::new(self.spawn_at_terminal(arguments)?)?;
        Ok(wait::within(&arguments.join(" "), limit, terminal.answer(answers)).await??.into())
    }

    /// Starts the CLI at a terminal, whose keyboard and screen are the child's pipes.
    pub fn spawn_at_terminal(&self, arguments: &[&str]) -> anyhow::Result<tokio::process::Child> {
        let direct = self.grayfin(arguments);
        let direct = direct.as_std();
        let words = [direct.get_program()].into_iter().chain(direct.get_args());
        let words: Vec<String> =
            words.map(|it| grayfin_types::text::shell_quote(&it.to_string_lossy())).collect();
        let line = format!("stty cols 100 rows 60; {}", words.join(" "));
        let mut script = tokio::process::Command::new("script");
        script.args(["--quiet", "--return", "--flush", "--command", &line, "/dev/null"]);
        script.envs(direct.get_envs().filter_map(|(name, value)| Some((name, value?))));
        script.envs([("LC_ALL", "C.UTF-8"), ("NO_COLOR", "1")]).kill_on_drop(true);
        let piped = Stdio::piped;
        Ok(script.stdin(piped()).stdout(piped()).stderr(piped()).spawn()?)
    }

    /// Runs the CLI and reads the one document that it prints.
    pub async fn cli_json<T: DeserializeOwned>(&self, arguments: &[&str]) -> anyhow::Result<T> {
        let done = self.cli(arguments).await?.ensure_answered()?;
        ensure!(
            done.code == Some(0),
            "`grayfin {}` ended with {:?}: {}{}",
            arguments.join(" "),
            done.code,
            done.out,
            done.err
        );
        let answer = serde_json::from_str(&done.out).map_err(anyhow::Error::from);
        answer.and_then(|answer| self.parse_answer(answer)).with_context(|| {
            format!("`grayfin {}` printed no document: {}", arguments.join(" "), done.out)
        })
    }

    /// Starts a rollout of the first cluster and returns its id. Where something stands against it that passes by
    /// itself, nothing has begun, and it is started again.
    pub async fn start_rollout(&self, target: &str, more: &[&str]) -> anyhow::Result<String> {
        self.start_with(&["start", "--to", target], more).await
    }

    /// The same for a restart.
    pub async fn start_restart(&self, more: &[&str]) -> anyhow::Result<String> {
        self.start_with(&["restart"], more).await
    }

    /// The same for a rollback, with its consent.
    pub async fn start_rollback(&self, more: &[&str]) -> anyhow::Result<String> {
        self.start_with(
            &["rollback", "--accept-rollback-risk", "a test", "--confirm", &self.cluster().name],
            more,
        )
        .await
    }

    /// The same for any subcommand of `rollout`.
    pub async fn start_with(&self, command: &[&str], more: &[&str]) -> anyhow::Result<String> {
        let name = self.cluster().name.clone();
        // If only the answer was lost, the same rollout is meant.
        let wish = uuid::Uuid::new_v4().to_string();
        let mut arguments = [&["rollout"], command, &[&name, "--yes", "--json"]].concat();
        arguments.extend(["--request-id", &wish]);
        arguments.extend_from_slice(more);
        let what = format!("`rollout {}` to begin", command.join(" "));
        let begun = wait::until(&what, NOTICE_LIMIT, || async {
            let done = self.cli(&arguments).await.map_err(|error| format!("{error:#}"))?;
            if done.is_transient_refusal() { Err(combined_output(&done)) } else { Ok(done) }
        });
        let done = Box::pin(begun).await?;
        ensure!(done.code == Some(0), "no rollout begins: {}", combined_output(&done));
        let answer: serde_json::Value =
            serde_json::from_slice(done.out.as_bytes()).with_context(|| {
                format!("`rollout start` printed no document: {}", combined_output(&done))
            })?;
        let id = answer.get("id").and_then(serde_json::Value::as_str);
        Ok(id.with_context(|| format!("no rollout id in {answer}"))?.to_owned())
    }

    pub async fn rollout_status(&self, id: &str) -> anyhow::Result<RolloutStatus> {
        self.query(Query::Rollout(id)).await
    }

    /// Waits until a rollout is in a final state, within a limit.
    pub async fn wait_rollout(&self, id: &str, limit: Duration) -> anyhow::Result<RolloutStatus> {
        self.wait_status_within(id, "to end", limit, |status| status.state.is_final()).await
    }

    /// Runs a command and hands every line of its output on as it comes; returns the exit code.
    pub async fn stream(
        &self,
        arguments: &[&str],
        limit: Duration,
        mut line: impl FnMut(&str),
    ) -> anyhow::Result<Option<i32>> {
        let mut child =
            self.grayfin(arguments).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        let mut out = BufReader::new(child.stdout.take().context("standard output")?).lines();
        let mut err = BufReader::new(child.stderr.take().context("standard error")?).lines();
        let whole = async {
            let (mut out_open, mut err_open) = (true, true);
            while out_open || err_open {
                let (next, open) = tokio::select! {
                    next = out.next_line(), if out_open => (next?, &mut out_open),
                    next = err.next_line(), if err_open => (next?, &mut err_open),
                };
                match next {
                    Some(text) => line(&text),
                    None => *open = false,
                }
            }
            anyhow::Ok(child.wait().await?.code())
        };
        wait::within(&format!("`grayfin {}`", arguments.join(" ")), limit, whole).await?
    }

    /// The version that every node of the first cluster answers with when it is asked directly.
    pub async fn versions(&self) -> anyhow::Result<BTreeMap<String, String>> {
        let mut versions = BTreeMap::new();
        for node in &self.cluster().nodes {
            versions.insert(node.alias().to_owned(), self.version_of(node).await?);
        }
        Ok(versions)
    }

    /// The version that a node answers with when it is asked directly.
    pub async fn version_of(&self, node: &Node) -> anyhow::Result<String> {
        // A DolphinDB agent takes no login.
        let answer = self.ddb(node.alias())?.as_guest().text("version()").await;
        let answer = answer.with_context(|| format!("ask `{}` for its version", node.alias()))?;
        Ok(answer.split_whitespace().next().unwrap_or_default().to_owned())
    }

    /// Runs a verb of the host agent's own command line on a host, with that host's configuration.
    pub async fn agent_cli(
        &self,
        host: u8,
        verb: &[&str],
    ) -> anyhow::Result<crate::hostns::Finished> {
        let host = self.host(host)?;
        let folder = self.paths().agent(&host.name);
        let program = self.binary(&host.name, "grayfin-agent").display().to_string();
        let config = folder.join("agent.toml").display().to_string();
        let mut argv = vec![program.as_str()];
        argv.extend_from_slice(verb);
        argv.extend_from_slice(&["--config", &config]);
        let done = self.run_on(&host.name, folder, &argv, ASK_LIMIT).await?;
        Ok(wait::ensure_in_time(&argv.join(" "), ASK_LIMIT, done)?)
    }

    /// Checks that the DolphinDB controllers' leader changed at most once over a rollout. On a busy machine they may
    /// elect another at any time.
    pub fn ensure_stable_leader(&self, seen: &Report) -> Result<(), MaybeFlaky> {
        let changes = seen.leader_changes(&self.cluster().name);
        if changes.len() <= 1 {
            return Ok(());
        }
        let count = changes.len();
        Err(MaybeFlaky(format!(
            "the leading DolphinDB controller changed {count} times: {changes:?}"
        )))
    }

    /// How many nodes of the first cluster have a role.
    pub fn count_nodes(&self, role: Role) -> usize {
        self.cluster().with_role(role).count()
    }
}
