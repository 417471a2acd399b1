//! The steps of a turn taken by another tool. They only probe: the host agent runs nothing of that
//! tool, and starts no node after it.

use grayfin_types::{Code, NodeAlias, reason::Observed, step::Step};
use serde_json::Value;

use crate::{
    step_context::{Context, Poller, StepError},
    step_summary::StepSummary,
    steps::support::{
        host::HostSteps,
        stop::permit::{acquire_permit, all_nodes},
    },
};

/// Runs a step of a turn. `guard` checks every installation of the host; any other step waits until
/// all nodes are up.
pub(in crate::steps) async fn execute_step(
    host: &HostSteps,
    step: Step,
    ctx: &Context,
) -> Result<StepSummary, StepError> {
    if step == Step::Guard {
        for other_ctx in ctx.for_other_installations() {
            let verdict = ctx.with_deadline(host.nodes(&other_ctx).guard(&other_ctx, &[])).await?;
            verdict.map_err(|error| with_cluster_name(&other_ctx, &error))?;
        }
        return acquire_permit(host, ctx, &all_nodes(ctx)).await.map(|(_permit, summary)| summary);
    }

    let mut poller = Poller::default();
    loop {
        // After a reboot, volumes and name resolution may become available late.
        let why = match ensure_all_up(host, ctx).await {
            Ok(summary) => return Ok(summary),
            Err(error) => error.message,
        };
        if poller.pause(ctx).await.is_err() {
            let text =
                format!("{why}: start the nodes of this host, Grayfin starts none after a turn");
            return Err(StepError::new(Code::JoinFailed, text));
        }
    }
}

async fn ensure_all_up(host: &HostSteps, ctx: &Context) -> Result<StepSummary, StepError> {
    ensure_up(host, ctx, all_nodes(ctx)).await?;
    for other_ctx in ctx.for_other_installations() {
        let check = async {
            let nodes = host.local_nodes(&other_ctx, |_| true).await?;
            ensure_up(host, &other_ctx, nodes.into_iter().map(|node| node.spec.alias).collect())
                .await
        };
        check.await.map_err(|error| with_cluster_name(&other_ctx, &error))?;
    }
    Ok("the nodes of this host are ready".into())
}

async fn ensure_up(
    host: &HostSteps,
    ctx: &Context,
    aliases: Vec<NodeAlias>,
) -> Result<(), StepError> {
    let local_nodes = host.local_nodes(ctx, |_| true).await?;
    let accepted_down = ctx.plan().down.as_deref().unwrap_or_default();

    for alias in aliases.iter().filter(|alias| !accepted_down.contains(alias)) {
        let node =
            local_nodes.iter().find(|node| node.spec.alias == *alias && node.process.is_some());
        let why = match node {
            None => "does not run",
            Some(node) => {
                let report =
                    ctx.with_deadline(host.nodes(ctx).probe_node(ctx, node, &Value::Null)).await?;
                if report.ready == Observed::Known(true) {
                    continue;
                }
                "is not ready"
            }
        };
        return Err(StepError::new(Code::NodeDown, format!("`{alias}` {why}")));
    }
    Ok(())
}

fn with_cluster_name(ctx: &Context, error: &StepError) -> StepError {
    StepError::new(error.code, format!("in {}, {}", ctx.installation().cluster, error.message))
}
