//! Step `quiesce` of an isolation: stops only the nodes that the plan names, so that they stay down.
//!
//! Their systemd units stay inhibited until a repair. Where controllers restart nodes, the plan also
//! names the DolphinDB agent, through which they would do that.

use grayfin_types::Code;

use super::{capture_all, is_affected, mask_units};
use crate::{
    probe::node_control::LocalNode,
    step_context::{Context, StepError},
    step_summary::StepSummary,
    steps::support::{
        common::{installation_systemctl, is_worker_role},
        hooks::{close_connections, take_out_of_service},
        host::HostSteps,
        records::launch_specs,
        stop::{
            interlock::{InterlockState, installation_interlock},
            jobs::{take_job_waits, wait_for_jobs},
            memory::describe_losses,
            stopping::{
                ROUNDS_MAX, hold_executable, record_stop_intent, release_executable,
                signal_to_stop, wait_for_exit,
            },
            systemd::{capture_dependent_units, may_units_restart, stop_idle_units},
        },
    },
};

pub(super) async fn stop_isolated_nodes(
    host: &HostSteps,
    ctx: &Context,
) -> Result<StepSummary, StepError> {
    capture_all(host, ctx).await?;
    running_isolated_nodes(host, ctx).await?;
    let mut summaries =
        take_out_of_service(host, ctx).await?.and(close_connections(host, ctx).await?);
    wait_for_jobs(host, ctx).await?;
    capture_dependent_units(ctx).await?;
    mask_units(ctx).await?;

    for _ in 0..ROUNDS_MAX {
        let isolated = running_isolated_nodes(host, ctx).await?;
        if isolated.is_empty() {
            break;
        }

        // The workers go first: the end of their DolphinDB agent's unit could kill them.
        let (workers, agents): (Vec<_>, Vec<_>) =
            isolated.into_iter().partition(|node| is_worker_role(node.spec.role));
        if !workers.is_empty() {
            // The repair finds them down, and starts another version on their files.
            let specs = Vec::from_iter(workers.iter().map(|node| node.spec.clone()));
            summaries.push(ctx.with_deadline(host.nodes(ctx).flush(ctx, &specs)).await??);
        }
        let nodes = if workers.is_empty() { agents } else { workers };
        record_stop_intent(host, ctx, &nodes).await?;
        signal_to_stop(ctx, &nodes)?;
        // A unit that cannot be masked may restart its node a tenth of a second after the exit.
        if may_units_restart(ctx).await? {
            hold_executable(host, ctx).await?;
        }
        summaries.push(wait_for_exit(ctx, &nodes).await?);
        stop_idle_units(host, ctx).await?;
    }

    stop_idle_units(host, ctx).await?;
    if installation_interlock(ctx).state() == InterlockState::On {
        release_executable(host, ctx).await?;
    }
    Ok(summaries.and(take_job_waits(ctx)).and(describe_losses(ctx)?))
}

/// The isolated nodes that still run. Fails if systemd would end another node together with one.
async fn running_isolated_nodes(
    host: &HostSteps,
    ctx: &Context,
) -> Result<Vec<LocalNode>, StepError> {
    let running = host.running_nodes(ctx, |_| true).await?.into_iter();
    let (isolated, others): (Vec<_>, Vec<_>) =
        running.partition(|node| is_affected(ctx, &node.spec));
    let survivors = Vec::from_iter(others.iter().filter_map(|node| node.process.clone()));
    let systemctl = installation_systemctl(ctx);
    for launch in launch_specs(ctx)?.iter().filter(|it| !it.unit.is_empty()) {
        let node = isolated.iter().find(|node| node.spec.alias == launch.spec.alias);
        let Some(process) = node.and_then(|node| node.process.as_ref()) else { continue };
        let survival = systemctl.verify_survivors(process, &launch.unit, &survivors);
        if let Err(why) = ctx.with_deadline(survival).await? {
            let alias = &launch.spec.alias;
            let message = format!(
                "`{alias}` cannot be stopped alone: {why}. Stop the failing nodes with \
                 `stopDataNode` on the leading DolphinDB controller"
            );
            return Err(StepError::new(Code::GuardRefused, message));
        }
    }
    Ok(isolated)
}
