//! Step `guard`: may this host go down, as seen from here, now (S4)? It changes nothing.

use grayfin_types::Code;

use crate::{
    step_context::{Context, StepError},
    step_summary::StepSummary,
    steps::support::{
        backup::copying::ensure_backup_exists,
        common::installation_processes,
        host::{HostStep, HostSteps, Precheck},
        records::is_backed_up,
        software::running_software::{ensure_not_newer, is_forward_only},
        start::node_identity::{ensure_inherited_data, wait_for_volumes},
        stop::{
            failed_nodes::confirm_down_nodes,
            interlock::{InterlockState, installation_interlock},
            permit::{acquire_permit, all_nodes, check_host},
        },
    },
};

/// The step `guard`. Checks that this host may go down and can come back.
pub(super) struct GuardStep;

impl HostStep for GuardStep {
    async fn precheck(host: &HostSteps, ctx: &Context) -> Result<Precheck, StepError> {
        ensure_not_newer(host, ctx).await?;
        let host = host.clone();
        let is_forward_only = is_forward_only(ctx).await?;
        let is_left_down = ctx
            .run_blocking(move |ctx| {
                let is_left_down =
                    ctx.nodes_left_down().is_some() && installation_processes(ctx)?.is_empty();
                if !is_left_down {
                    precheck_running_host(&host, ctx, is_forward_only)?;
                }
                Ok(is_left_down)
            })
            .await?;
        if is_left_down { precheck_stopped_host(ctx).await } else { Ok(Precheck::Ready) }
    }

    async fn execute(host: &HostSteps, ctx: &Context) -> Result<StepSummary, StepError> {
        confirm_down_nodes(host, ctx).await?;
        // An isolation starts nothing, and what keeps a node from starting may be why it fails.
        if !ctx.plan().kind().is_isolation() {
            check_host(host, ctx).await?;
            ensure_inherited_data(host, ctx).await?;
        }
        // Requests a permit this early so that a rollout that may not continue fails before
        // anything is prepared.
        let (_permit, summary) = acquire_permit(host, ctx, &all_nodes(ctx)).await?;
        Ok(summary)
    }

    async fn verify(host: &HostSteps, ctx: &Context) -> Result<StepSummary, StepError> {
        // If there is a backup, it was verified when the nodes were stopped, perhaps days ago. Once
        // the new version has started, nothing else has the old metadata (S6).
        let owned_host = host.clone();
        ctx.run_blocking(move |ctx| ensure_backup_exists(&owned_host, ctx)).await?;
        let nodes = host.local_nodes(ctx, |_| true).await?;
        let running = nodes.iter().filter(|node| node.process.is_some()).count();
        Ok(format!("{running} of {} nodes run here", nodes.len()).into())
    }
}

/// Fails unless the state of the interlock allows the host to be stopped.
fn precheck_running_host(
    host: &HostSteps,
    ctx: &Context,
    is_forward_only: bool,
) -> Result<(), StepError> {
    match installation_interlock(ctx).state() {
        InterlockState::Off => {
            ensure_not_started_midway(ctx)?;
            ensure_package_staged(host, ctx)
        }
        InterlockState::On if is_forward_only && !is_backed_up(ctx)? => Ok(()),
        InterlockState::On | InterlockState::Both | InterlockState::Neither => {
            let executable = installation_interlock(ctx).open;
            let message = format!("the executable is not simply at `{}`", executable.display());
            Err(StepError::new(Code::GuardRefused, message))
        }
    }
}

/// Fails if the running nodes were stopped and backed up already, so that the undo verifies them.
fn ensure_not_started_midway(ctx: &Context) -> Result<(), StepError> {
    if ctx.nodes_left_down().is_some() && is_backed_up(ctx)? {
        let message = "somebody has started nodes of this host in the middle of an \
                       upgrade. Grayfin first starts all of them with the old \
                       version; retry when they run";
        return Err(StepError::new(Code::ProcessAppeared, message));
    }
    Ok(())
}

/// Nothing is stopped before the package is there (S5). `stage`, which the runner verifies first,
/// checks that it is still intact.
fn ensure_package_staged(host: &HostSteps, ctx: &Context) -> Result<(), StepError> {
    if !ctx.plan().kind().is_restart() && host.open_staged(ctx)?.is_none() {
        let message = "somebody has removed the unpacked package from this host: \
                       retry unpacks it again";
        return Err(StepError::new(Code::PackageMissing, message));
    }
    Ok(())
}

/// This lock has stopped the host, the undo has failed, and nothing runs here. So there is nothing
/// left to guard, and no other host may go down meanwhile. An operator who retries then wants the
/// host up. It rolls forward, because perhaps only the new version can read the metadata.
async fn precheck_stopped_host(ctx: &Context) -> Result<Precheck, StepError> {
    installation_interlock(ctx).ensure_no_partial_restore()?;
    // Before any means of rollback is given up: a difference may only be an unmounted volume.
    wait_for_volumes(ctx).await?;
    Ok(Precheck::AlreadyDone)
}
