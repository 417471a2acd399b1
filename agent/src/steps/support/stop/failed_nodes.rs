//! The failed nodes of a host that is being repaired. They may be down, hang, or be in a crash
//! loop.

use std::time::Duration;

use grayfin_types::{Code, NodeAlias, ids::NodeRole, reason::Observed, step::Step};
use serde_json::Value;
use tokio::time::Instant;

use crate::{
    probe::node_control::LocalNode,
    step_context::{Context, Key, StepError},
    steps::support::{common::is_worker_role, host::HostSteps},
};

/// The failed nodes that were not up before the stop. Journalled for each attempt, and captured for
/// an undo that is repeated after a reboot.
const DOWN_BEFORE: Key<Vec<NodeAlias>> = Key::new("down-before");
const HUNG_POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(in crate::steps) fn has_failed(ctx: &Context, node: &NodeAlias) -> bool {
    ctx.plan().failed_nodes.contains(node)
}

async fn failed_nodes(host: &HostSteps, ctx: &Context) -> Result<Vec<LocalNode>, StepError> {
    if ctx.plan().failed_nodes.is_empty() {
        return Ok(Vec::new());
    }
    let mut nodes = host.local_nodes(ctx, |_| true).await?;
    nodes.retain(|node| has_failed(ctx, &node.spec.alias));
    Ok(nodes)
}

/// Lists this host's failed nodes that have no process, do not answer, or are still loading.
pub(in crate::steps) async fn down_failed_nodes(
    host: &HostSteps,
    ctx: &Context,
) -> Result<Vec<NodeAlias>, StepError> {
    let mut down = Vec::new();
    for node in failed_nodes(host, ctx).await? {
        let is_up = node.process.is_some() && {
            let report =
                ctx.with_deadline(host.nodes(ctx).probe_node(ctx, &node, &Value::Null)).await?;
            report.answered && report.ready != Observed::Known(false)
        };
        if !is_up {
            down.push(node.spec.alias);
        }
    }
    Ok(down)
}

/// The same, but a missed probe is not enough: it waits while a process does not answer. That may
/// be replaying its redo log; one of a crash loop ends by itself.
pub(in crate::steps) async fn confirm_down_nodes(
    host: &HostSteps,
    ctx: &Context,
) -> Result<Vec<NodeAlias>, StepError> {
    let deadline = ctx.now()
        + Duration::from_millis(ctx.plan().policy.start_timeout_ms).min(ctx.remaining() / 2);
    let mut down = Vec::new();
    for node in failed_nodes(host, ctx).await? {
        if !wait_for_answer(host, ctx, &node, deadline).await? {
            down.push(node.spec.alias);
        }
    }
    Ok(down)
}

/// Waits until a failed node answers or its process exits, and returns whether the node is up.
/// Fails if the node still hangs at `deadline`.
async fn wait_for_answer(
    host: &HostSteps,
    ctx: &Context,
    node: &LocalNode,
    deadline: Instant,
) -> Result<bool, StepError> {
    let (alias, Some(pid)) = (&node.spec.alias, node.process.as_ref().map(|it| it.pid)) else {
        return Ok(false);
    };
    loop {
        let report = ctx.with_deadline(host.nodes(ctx).probe_node(ctx, node, &Value::Null)).await?;
        if report.answered {
            return Ok(report.ready != Observed::Known(false));
        }

        ctx.with_deadline(tokio::time::sleep(HUNG_POLL_INTERVAL)).await?;
        let has_exited = failed_nodes(host, ctx).await?.iter().all(|it| it.process != node.process);
        if has_exited {
            return Ok(false);
        }

        let host_name = &ctx.input().host;
        let text = format!(
            "`{alias}` runs as process {pid}, and does not answer; if its log shows no progress, \
             end it: `kill -9 {pid}` on {host_name}"
        );
        let error = StepError::new(Code::NodeHung, text);
        if ctx.now() >= deadline {
            return Err(error);
        }
        ctx.report_problem(error);
    }
}

/// Records once which failed nodes are already down, so that an undo does not start them. Call
/// before anything is stopped.
pub(in crate::steps) async fn record_down_nodes(
    host: &HostSteps,
    ctx: &Context,
) -> Result<(), StepError> {
    if failed_nodes(host, ctx).await?.is_empty()
        || !ctx.read_journal(Step::Quiesce, &DOWN_BEFORE)?.is_empty()
    {
        return Ok(());
    }

    let mut down = confirm_down_nodes(host, ctx).await?;
    let nodes = &ctx.host_plan().nodes;
    let is_any_worker_up =
        nodes.iter().any(|node| is_worker_role(node.role) && !down.contains(&node.alias));
    if is_any_worker_up {
        // An undo needs the DolphinDB agent to restart that worker, so the agent may not stay down.
        let is_agent = |alias: &NodeAlias| {
            nodes.iter().any(|node| node.alias == *alias && node.role == NodeRole::DdbAgent)
        };
        down.retain(|alias| !is_agent(alias));
    }

    ctx.capture(&DOWN_BEFORE, &down)?;
    ctx.append_journal(&DOWN_BEFORE, &down)
}

/// The nodes that an undo does not start: the version that it puts back has failed on them. Empty
/// in any other call.
pub(in crate::steps) fn skipped_by_undo(ctx: &Context) -> Result<Vec<NodeAlias>, StepError> {
    if !ctx.is_undo() {
        return Ok(Vec::new());
    }
    Ok(ctx
        .read_journal(Step::Quiesce, &DOWN_BEFORE)?
        .pop()
        .or(ctx.captured(&DOWN_BEFORE)?)
        .unwrap_or_default())
}
