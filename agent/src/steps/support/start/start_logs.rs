//! Follows a node's start by its logs and by the record of its start command.

use std::{path::PathBuf, time::Duration};

use grayfin_types::{
    NodeAlias,
    host::NodeSpec,
    ids::NodeRole,
    text::{format_duration, millis, quoted},
};
use serde_json::Value;
use tokio::time::Instant;

use crate::{
    files,
    host::logs::{self, LogLine},
    probe::node_control::LocalNode,
    process::{LaunchSpec, ProcessSession, launch::exited_with_error},
    step_context::{Context, Key, StepError},
    steps::support::{
        common::installation_systemctl, host::HostSteps, start::misplaced::record_new_start,
    },
};

/// The end positions of the logs before anything was started.
pub(in crate::steps) const LOG_MARKS: Key<Value> = Key::new("log-marks");

/// Where the logs ended before the first start; null if nothing was started yet.
pub(in crate::steps) fn log_marks(ctx: &Context) -> Result<Value, StepError> {
    Ok(ctx.captured(&LOG_MARKS)?.unwrap_or(Value::Null))
}

/// Interval between progress reports on a node that is still starting.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// How many trailing lines of a start command's output are quoted.
const COMMAND_LINES: usize = 3;

/// Records when a node was last started under this lock, and by which command, if the host agent
/// ran one. Not in the ledger: a full disk must not keep a node down, and no command survives a
/// power loss.
fn start_record_file(ctx: &Context, alias: &NodeAlias) -> PathBuf {
    ctx.work_dir().join(format!("start-{alias}.json"))
}

pub(in crate::steps) fn record_start(
    ctx: &Context,
    alias: &NodeAlias,
    command: Option<&ProcessSession>,
) {
    record_new_start(ctx, alias);
    let bytes = serde_json::to_vec(&command).unwrap_or_default();
    if let Err(error) = std::fs::write(start_record_file(ctx, alias), bytes) {
        tracing::warn!(%alias, %error, "a later life of this host agent will not know of this start");
    }
}

/// The command that last started a node under this lock, even if the host agent has restarted
/// since.
pub(in crate::steps) fn last_command(ctx: &Context, alias: &NodeAlias) -> Option<ProcessSession> {
    let bytes = std::fs::read(start_record_file(ctx, alias)).ok()?;
    serde_json::from_slice(&bytes).ok()?
}

/// Whether a node without a process has logged an error since it was started, which means that it
/// ran and exited.
pub(in crate::steps) fn has_failed(ctx: &Context, node: &LocalNode) -> bool {
    let started_ms = logs::mtime_ms(&start_record_file(ctx, &node.spec.alias));
    let log = node.log.as_ref();
    started_ms.zip(log).is_some_and(|(started_ms, log)| {
        // If the clock was set back since, an error from the node's previous run may look new.
        logs::mtime_ms(log).is_some_and(|mtime| mtime >= started_ms)
            && logs::has_failed_since(log, started_ms)
    })
}

/// Whether a start that is no longer pending ended with an error.
pub(in crate::steps) async fn has_start_failed(
    ctx: &Context,
    spec: &LaunchSpec,
) -> Result<bool, StepError> {
    if spec.unit.is_empty() {
        return Ok(exited_with_error(&output_file(ctx, &spec.spec.alias)));
    }
    let state = ctx.with_deadline(installation_systemctl(ctx).show(&spec.unit)).await?;
    Ok(state.is_ok_and(|state| state.active == "failed"))
}

pub(in crate::steps) fn output_file(ctx: &Context, alias: &NodeAlias) -> PathBuf {
    ctx.work_dir().join(format!("start-{alias}.log"))
}

/// The suffix of every message about a node that exited or does not start: the last error in its
/// log since it was started here, or else the output of its start command. Empty if there is
/// neither.
pub(in crate::steps) async fn log_excerpt(
    host: &HostSteps,
    ctx: &Context,
    spec: &NodeSpec,
) -> String {
    let alias = &spec.alias;
    let started_ms = logs::mtime_ms(&start_record_file(ctx, alias));
    let nodes = host.nodes(ctx).local_nodes(ctx).await.unwrap_or_default();
    let log = nodes.into_iter().find(|node| node.spec.alias == *alias).and_then(|it| it.log);
    let error = log.and_then(|log| logs::last_error(&log, started_ms));
    if let Some(line) = error.or_else(|| last_nohup_line(ctx, spec, started_ms?)) {
        return format!("; {line}");
    }

    let text = std::fs::read(output_file(ctx, alias)).unwrap_or_default();
    let text = files::decode_lines(&text);
    let mut last_lines: Vec<String> =
        text.lines().rev().take(COMMAND_LINES).map(logs::quote).collect();
    last_lines.reverse();
    if last_lines.is_empty() {
        return String::new();
    }
    format!("; its start command said: {}", quoted(&last_lines.join(" | ")))
}

/// Lists the awaited nodes, each with what is missing and its log excerpt.
pub(in crate::steps) async fn describe_waiting(
    host: &HostSteps,
    ctx: &Context,
    waiting: &[(LocalNode, String)],
) -> String {
    let mut descriptions = Vec::new();
    for (node, missing) in waiting {
        let excerpt = log_excerpt(host, ctx, &node.spec).await;
        descriptions.push(format!("`{}`: {missing}{excerpt}", node.spec.alias));
    }
    descriptions.join("; ")
}

/// The vendor's start scripts redirect what a node prints before it has a log to a file next to
/// them.
fn last_nohup_line(ctx: &Context, spec: &NodeSpec, started_ms: i64) -> Option<LogLine> {
    let name = match spec.role {
        NodeRole::Controller => "controller.nohup",
        NodeRole::DdbAgent => "agent.nohup",
        NodeRole::DataNode | NodeRole::ComputeNode => return None,
    };
    let file = ctx.installation().work_dir.join(name);
    let is_new = logs::mtime_ms(&file).is_some_and(|mtime| mtime >= started_ms);
    is_new.then(|| logs::last_line(&file, None)).flatten()
}

/// Periodically reports on nodes that are still starting.
#[derive(Debug)]
pub(crate) struct StartProgress {
    pub(in crate::steps) started_at: Instant,
    last_report: Instant,
    limit: Duration,
}

impl StartProgress {
    /// Starts the clock; `limit` is the timeout.
    pub(crate) fn new(ctx: &Context, limit: Duration) -> Self {
        Self { started_at: ctx.now(), last_report: ctx.now(), limit }
    }

    /// If a report is due, reports for each node what is missing and the last line of its log.
    pub(in crate::steps) fn report_if_due<'a>(
        &mut self,
        ctx: &Context,
        nodes: impl IntoIterator<Item = (&'a LocalNode, &'a str)>,
    ) {
        if ctx.now().duration_since(self.last_report) < REPORT_INTERVAL {
            return;
        }
        self.last_report = ctx.now();

        let elapsed = format_duration(millis(ctx.now().duration_since(self.started_at)));
        let limit = format_duration(millis(self.limit));
        for (node, missing) in nodes {
            let alias = &node.spec.alias;
            let started_ms = logs::mtime_ms(&start_record_file(ctx, alias));
            let line = node.log.as_ref().and_then(|log| logs::last_line(log, started_ms));
            let line = line.map(|line| format!("; {line}")).unwrap_or_default();
            ctx.report_node(
                alias,
                &format!("is still starting, {elapsed} of {limit}: {missing}{line}"),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        fs::{self, File},
        sync::Arc,
        time::SystemTime,
    };

    use grayfin_types::step::Step;

    use super::*;
    use crate::{
        step_context::StepInput,
        testing::{FakeEnvironment, step_input},
    };

    #[tokio::test]
    async fn a_node_that_has_written_nothing_since_has_not_come_and_gone() {
        let dir = tempfile::tempdir().unwrap();
        let work = StepInput { work_dir: dir.path().to_path_buf(), ..step_input() };
        let ctx = Arc::new(FakeEnvironment::default()).context(work, Step::Start);
        let log = dir.path().join("node43.log");
        // As one that is hours ahead.
        let words = "2100-01-01 00:00:00.000001 <ERROR> :The connection was closed.\n";
        fs::write(&log, words).unwrap();
        let before = SystemTime::now().checked_sub(Duration::from_secs(60)).unwrap();
        File::options().append(true).open(&log).unwrap().set_modified(before).unwrap();
        let spec = NodeSpec {
            alias: "node43".parse().unwrap(),
            role: NodeRole::DataNode,
            address: "127.0.0.1".into(),
            port: 8922,
            compute_group: String::new(),
        };
        let node = LocalNode { spec, process: None, log: Some(log.clone()) };
        record_start(&ctx, &node.spec.alias, None);
        assert!(!has_failed(&ctx, &node), "it may still wait for its DolphinDB agent");
        fs::write(&log, words).unwrap();
        assert!(has_failed(&ctx, &node));
    }
}
