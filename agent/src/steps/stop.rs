//! Step `stop`: stops the controllers, until no process of the installation is left.

use std::time::Duration;

use grayfin_types::{
    Code,
    ids::NodeRole,
    text::{format_duration, millis},
};

use crate::{
    checks::stop_script::check_scope,
    config::StopMethod,
    probe::node_control::LocalNode,
    step_context::{Context, StepError, process_error},
    step_summary::StepSummary,
    steps::support::{
        common::{fail_point, is_control_role},
        hooks::account::{script_account, site_program},
        host::{HostStep, HostSteps, Precheck},
        records::DOWN,
        start::starting::start_controlling_nodes,
        stop::{
            interlock::ensure_nothing_runs,
            jobs::take_job_waits,
            stopping::{
                ROUNDS_MAX, UndoWait, hold_executable, is_untouched, record_stop_intent,
                release_for_undo, signal_all, stop_nodes, stop_targets, wait_for_signalled,
                wait_or_kill,
            },
            systemd::{may_units_restart, stop_all_units, unmask_units},
        },
    },
};

/// Timeout for the site's stop script itself, which only sends signals and does not wait.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(60);

/// The step `stop`. Stops the controllers.
pub(super) struct StopStep;

impl HostStep for StopStep {
    async fn precheck(host: &HostSteps, ctx: &Context) -> Result<Precheck, StepError> {
        // The running nodes must be known before anything more is stopped. If none runs, because
        // `quiesce` stopped the controller too, the systemd units are still stopped.
        host.local_nodes(ctx, |_| true).await?;
        Ok(Precheck::Ready)
    }

    async fn execute(host: &HostSteps, ctx: &Context) -> Result<StepSummary, StepError> {
        // A unit may restart its nodes a tenth of a second after the last has exited. Before the
        // first stop the interlock must stay off, since the undo would not turn it off.
        if ctx.captured(&DOWN)?.is_some() && may_units_restart(ctx).await? {
            hold_executable(host, ctx).await?;
        }

        let started_at = ctx.now();
        let mut count = 0;
        for _ in 0..ROUNDS_MAX {
            let running = host.running_nodes(ctx, |_| true).await?;
            if running.is_empty() {
                stop_all_units(ctx).await?;
                if count == 0 {
                    return Ok(StepSummary::routine("no process of the installation runs"));
                }
                let elapsed = format_duration(millis(ctx.now().duration_since(started_at)));
                let noun = if count == 1 { "process" } else { "processes" };
                let summary = format!("{count} {noun} ended after {elapsed}");
                return Ok(StepSummary::routine(summary).and(take_job_waits(ctx)));
            }

            count += running.len();
            match &ctx.installation().stop {
                StopMethod::Signal => stop_by_signal(host, ctx, &running).await?,
                StopMethod::Script(script) => stop_by_script(host, ctx, script, &running).await?,
            }
            // A process that started before the interlock engaged is found in the next round.
            hold_executable(host, ctx).await?;
        }

        let message = "processes of the installation keep coming back while they are stopped: \
                       find out what starts them";
        Err(StepError::new(Code::ProcessAppeared, message))
    }

    async fn verify(_: &HostSteps, ctx: &Context) -> Result<StepSummary, StepError> {
        ensure_nothing_runs(ctx)?;
        Ok(StepSummary::routine("no process of the installation runs"))
    }

    /// Restarts the controllers and the DolphinDB agent.
    async fn undo(host: &HostSteps, ctx: &Context) -> Result<StepSummary, StepError> {
        unmask_units(ctx).await?;
        if is_untouched(host, ctx).await? {
            return Ok("nothing was stopped".into());
        }
        release_for_undo(host, ctx).await?;
        start_controlling_nodes(host, ctx).await?;
        if wait_for_signalled(host, ctx, is_control_role, UndoWait::Unwatched).await? {
            start_controlling_nodes(host, ctx).await?;
        }
        fail_point("step.stop.started_again");
        Ok("controllers and DolphinDB agent run again".into())
    }
}

/// Stops the running nodes in this order, each batch with its own permit and guard:
/// 1. Data and compute nodes that came back. Chunks may depend on them by now.
/// 2. The first controller and any DolphinDB agent. An agent may have come back, or an older host
///    agent may have left it for this step.
/// 3. The other controllers, one at a time.
async fn stop_by_signal(
    host: &HostSteps,
    ctx: &Context,
    running: &[LocalNode],
) -> Result<(), StepError> {
    let with_role = |is_selected: fn(NodeRole) -> bool| -> Vec<LocalNode> {
        running.iter().filter(|node| is_selected(node.spec.role)).cloned().collect()
    };
    stop_nodes(host, ctx, &with_role(|role| !is_control_role(role))).await?;

    let mut first_batch = with_role(|role| role == NodeRole::DdbAgent);
    let mut controllers = with_role(|role| role == NodeRole::Controller).into_iter();
    first_batch.extend(controllers.next());
    stop_nodes(host, ctx, &first_batch).await?;
    for controller in controllers {
        stop_nodes(host, ctx, &[controller]).await?;
    }
    Ok(())
}

async fn stop_by_script(
    host: &HostSteps,
    ctx: &Context,
    script: &[String],
    running: &[LocalNode],
) -> Result<(), StepError> {
    let installation = ctx.installation();
    let owner = script_account(ctx, script)?;
    let controllers = running.iter().filter(|node| node.spec.role == NodeRole::Controller);
    let controller_pids: Vec<u32> =
        controllers.filter_map(|node| Some(node.process.as_ref()?.pid)).collect();
    check_scope(installation, script, owner.uid, &controller_pids)?;
    let program = site_program(installation, owner, script, &installation.work_dir);

    record_stop_intent(host, ctx, running).await?;
    fail_point("step.stop.going_down");
    let helper = host.helper(ctx);
    let result = ctx.with_deadline(helper.run(&program, "", SCRIPT_TIMEOUT)).await?;
    result.map_err(|e| process_error(&e, "run the stop script"))?;

    // The script's exit code is meaningless (123 when there was nothing to do), so its targets are
    // signalled again by identity, and waited for.
    let targets = stop_targets(running);
    signal_all(&targets)?;
    wait_or_kill(ctx, &targets).await.map(drop)
}
