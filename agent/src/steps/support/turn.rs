//! The steps of a turn taken by another tool. They only probe: the host agent runs nothing of that tool, and starts no
//! node after it.

use grayfin_types::{Code, NodeAlias, reason::Observed, step::Step};
use serde_json::Value;

use crate::{
    step_context::{Context, Poller, StepError, StepSummary},
    steps::support::{
        host::HostSteps,
        permit::{acquire_permit, all_nodes},
    },
};

pub(in crate::steps) async fn execute_step(
    host: &HostSteps,
    step: Step,
    ctx: &Context,
) -> Result<StepSummary, StepError> {
    if step == Step::Guard {
        for other in ctx.for_other_installations() {
            let judged = ctx.with_deadline(host.nodes(&other).guard(&other, &[])).await?;
            judged.map_err(|error| with_cluster_name(&other, &error))?;
        }
        return acquire_permit(host, ctx, &all_nodes(ctx)).await.map(|(_permit, seen)| seen);
    }
    let mut poller = Poller::default();
    loop {
        // After a reboot, volumes and name resolution may become available late.
        let why = match ensure_all_up(host, ctx).await {
            Ok(seen) => return Ok(seen),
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
    for other in ctx.for_other_installations() {
        let up = async {
            let here = host.local_nodes(&other, |_| true).await?;
            ensure_up(host, &other, here.into_iter().map(|node| node.spec.alias).collect()).await
        };
        up.await.map_err(|error| with_cluster_name(&other, &error))?;
    }
    Ok("the nodes of this host are ready".into())
}

async fn ensure_up(
    host: &HostSteps,
    ctx: &Context,
    nodes: Vec<NodeAlias>,
) -> Result<(), StepError> {
    let here = host.local_nodes(ctx, |_| true).await?;
    let accepted = ctx.plan().down.as_deref().unwrap_or_default();
    for alias in nodes.iter().filter(|alias| !accepted.contains(alias)) {
        let node = here.iter().find(|node| node.spec.alias == *alias && node.process.is_some());
        let why = match node {
            None => "does not run",
            Some(node) => {
                let look =
                    ctx.with_deadline(host.nodes(ctx).probe_node(ctx, node, &Value::Null)).await?;
                if look.ready == Observed::Known(true) {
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
