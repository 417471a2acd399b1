//! Step `quiesce`: captures how everything runs, inhibits automatic restarts, and stops the
//! DolphinDB agent and the nodes that it starts.

mod isolation;

use std::time::Duration;

use grayfin_types::{
    Code,
    host::{NodeSpec, ProcessIdentity},
    ids::NodeRole,
    reason::Observed,
    vouch::VouchedFact,
};
use serde_json::Value;

use crate::{
    config::StopMethod,
    probe::node_control::LocalNode,
    step_context::{Context, Poller, StepError, StopPermit, process_error},
    step_summary::StepSummary,
    steps::support::{
        backup::{
            backup_volume::select_parts,
            copying::{precopy, remove_precopy},
        },
        common::{fail_point, format_aliases, installation_systemctl, is_worker_role},
        hooks::{close_connections, is_out_of_service, return_to_service, take_out_of_service},
        host::{HostStep, HostSteps, Precheck},
        inheritance,
        records::{BACKUP_SOURCES, DOWN, LAUNCH_SPECS, UNITS, captured_units, launch_specs},
        software::{running_software::capture_software, site_paths::capture_site_paths},
        start::{
            launch_capture::capture_launch_specs,
            node_accounts::ensure_same_accounts,
            node_identity::capture_identities,
            starting::{start_controlling_nodes, start_worker_nodes, wait_for_old_version},
        },
        stop::{
            failed_nodes::{has_failed, record_down_nodes, skipped_by_undo},
            jobs::{take_job_waits, wait_for_jobs},
            memory::{describe_losses, is_before_first_stop, record_before_stop},
            permit::{acquire_permit, ensure_all_running, ensure_restartable},
            queries::{describe_cut_off, wait_for_queries},
            stopping::{
                ROUNDS_MAX, UndoWait, hold_executable, is_untouched, persist_stop_intent,
                record_stop_intent, release_for_undo, signal_to_stop, stop_nodes, wait_for_exit,
                wait_for_signalled,
            },
            systemd::{
                capture_dependent_units, move_into_scopes, node_units, start_dependent_units,
                stop_idle_units, unit_peers, unmask_units,
            },
        },
    },
};

const NOTHING_RUNS: &str = "no data node, no compute node and no DolphinDB agent runs here";

/// The step `quiesce`. Stops the data nodes, the compute nodes and the DolphinDB agent.
pub(super) struct QuiesceStep;

impl HostStep for QuiesceStep {
    async fn precheck(host: &HostSteps, ctx: &Context) -> Result<Precheck, StepError> {
        let local_nodes = host.local_nodes(ctx, is_stopped_in_quiesce).await?;
        let is_captured =
            ctx.captured(&LAUNCH_SPECS)?.is_some() && ctx.captured(&BACKUP_SOURCES)?.is_some();
        let is_prepared = is_captured && is_out_of_service(ctx)?;
        if is_prepared
            && !ctx.plan().kind().is_isolation()
            && local_nodes.iter().all(|node| node.process.is_none())
            && are_units_masked(ctx).await?
        {
            return Ok(Precheck::AlreadyDone);
        }
        Ok(Precheck::Ready)
    }

    /// Drains the host, then stops its workers (data and compute nodes) and DolphinDB agents.
    async fn execute(host: &HostSteps, ctx: &Context) -> Result<StepSummary, StepError> {
        if ctx.plan().kind().is_isolation() {
            return isolation::stop_isolated_nodes(host, ctx).await;
        }
        if ctx.captured(&DOWN)?.is_none() {
            // A node may have exited since the guard's probe: the host agent may have been down
            // meanwhile.
            ensure_all_running(host, ctx).await?;
        }

        let mut summary = precopy(host, ctx).await?;
        capture_all(host, ctx).await?;
        let out_of_service = take_out_of_service(host, ctx).await?;
        // Queries first: a batch job that begins meanwhile is still awaited.
        let queries_summary = wait_for_queries(host, ctx).await?;
        let drain_summary = close_connections(host, ctx).await?;
        wait_for_jobs(host, ctx).await?;

        capture_dependent_units(ctx).await?;
        mask_units(ctx).await?;
        fail_point("step.quiesce.kept_down");

        let running = host.running_nodes(ctx, is_stopped_in_quiesce).await?;
        let (workers, agents): (Vec<_>, Vec<_>) =
            running.into_iter().partition(|node| is_worker_role(node.spec.role));
        if workers.is_empty() && agents.is_empty() {
            // Step `stop` checks the controller's jobs again, and `join` expects some back.
            if is_before_first_stop(host, ctx).await? {
                record_before_stop(host, ctx).await?;
            }
            let summary = StepSummary::routine(NOTHING_RUNS).and(out_of_service).and(drain_summary);
            return Ok(summary.and(take_job_waits(ctx)));
        }

        let specs: Vec<NodeSpec> = workers.iter().map(|node| node.spec.clone()).collect();
        let flush_summary = ctx.with_deadline(host.nodes(ctx).flush(ctx, &specs)).await??;
        summary = summary.and(out_of_service).and(queries_summary).and(drain_summary);
        summary = summary.and(flush_summary).and(describe_cut_off(host, ctx).await?);

        summary.push(take_down_in_order(host, ctx, &workers, &agents).await?);
        summary.push(take_down_restarted(host, ctx).await?);
        Ok(summary.and(take_job_waits(ctx)).and(describe_losses(ctx)?))
    }

    async fn verify(host: &HostSteps, ctx: &Context) -> Result<StepSummary, StepError> {
        let mut local_nodes = host.local_nodes(ctx, is_stopped_in_quiesce).await?;
        local_nodes.retain(|node| is_affected(ctx, &node.spec));
        let still_running =
            local_nodes.iter().filter(|node| node.process.is_some()).map(|node| &node.spec.alias);
        let still_running = format_aliases(still_running);
        if !still_running.is_empty() {
            return Err(StepError::new(Code::StopFailed, format!("{still_running} still run")));
        }

        if !are_units_masked(ctx).await? {
            let message = "a systemd unit of this installation can be started again: find out who \
                           has unmasked it, and retry";
            return Err(StepError::new(Code::StopFailed, message));
        }
        let nodes = format_aliases(local_nodes.iter().map(|node| &node.spec.alias));
        Ok(StepSummary::routine(format!("down: {nodes}")))
    }

    /// Starts everything that went down here, and lets systemd start units again.
    async fn undo(host: &HostSteps, ctx: &Context) -> Result<StepSummary, StepError> {
        let summary = restart_nodes(host, ctx).await?;
        // Removing the pre-copy may take a while, so it comes after the nodes' start.
        remove_precopy(host, ctx).await;
        let scopes = move_into_scopes(host, ctx).await;
        let summary = summary.and(scopes).and(start_dependent_units(ctx).await?);

        let down_nodes = format_aliases(&skipped_by_undo(ctx)?);
        if down_nodes.is_empty() {
            return return_to_service(host, ctx, summary).await;
        }
        if let Some(version) = &ctx.host_plan().from {
            ctx.with_deadline(host.nodes(ctx).assume_version(version)).await?;
        }
        Ok(summary
            .and(format!("down as before, so the host is not put into service: {down_nodes}")))
    }
}

/// Any controller may be the leader by the time a node has exited, so all are queried.
async fn is_auto_restart_off(host: &HostSteps, ctx: &Context) -> Result<bool, StepError> {
    let nodes = ctx.plan().hosts.iter().flat_map(|host| &host.nodes);
    let controllers: Vec<NodeSpec> =
        nodes.filter(|node| node.role == NodeRole::Controller).cloned().collect();
    ctx.with_deadline(host.nodes(ctx).is_auto_restart_off(&controllers)).await
}

/// Stops nodes that were restarted: a site's watchdog checks every minute, and data nodes may take
/// longer than that to exit.
async fn take_down_restarted(host: &HostSteps, ctx: &Context) -> Result<StepSummary, StepError> {
    let mut summaries = StepSummary::default();
    for _ in 0..ROUNDS_MAX {
        if host.running_nodes(ctx, is_stopped_in_quiesce).await?.is_empty() {
            break;
        }
        hold_executable(host, ctx).await?;
        let restarted = host.running_nodes(ctx, is_stopped_in_quiesce).await?;
        if restarted.is_empty() {
            break;
        }

        let names = format_aliases(restarted.iter().map(|node| &node.spec.alias));
        let summary = take_agents_down(host, ctx, &restarted).await?;
        summaries.push(format!("somebody had started {names} again"));
        summaries.push(summary);
    }
    Ok(summaries)
}

/// Stops workers and DolphinDB agents, and returns the summaries.
/// - If the agent's exit could kill the workers, the workers stop first.
/// - If no controller restarts workers, all exit together, signalled in the vendor's order.
/// - Otherwise the agent stops first, so that it cannot restart the workers.
async fn take_down_in_order(
    host: &HostSteps,
    ctx: &Context,
    workers: &[LocalNode],
    agents: &[LocalNode],
) -> Result<StepSummary, StepError> {
    let mut summaries = StepSummary::default();
    if let Err(why) = check_workers_survive(ctx, agents, workers).await? {
        summaries.push(format!("the data nodes went before the DolphinDB agent: {why}"));
        summaries.push(stop_nodes(host, ctx, workers).await?);
        summaries.push(take_agents_down(host, ctx, agents).await?);
    } else if !workers.is_empty() && is_auto_restart_off(host, ctx).await? {
        summaries.push(take_down_with_follower(host, ctx, workers, agents).await?);
        fail_point("step.quiesce.agent_down");
    } else {
        summaries.push(take_agents_down(host, ctx, agents).await?);
        fail_point("step.quiesce.agent_down");
        summaries.push(take_down_with_follower(host, ctx, workers, &[]).await?);
    }
    Ok(summaries)
}

/// Stops data and compute nodes, `agents` with them and, while they exit, a follower controller:
/// they do not need it, and the host is back sooner. It gets its own permit and guard. If it may
/// not stop yet, it is left to step `stop`, which asks again.
async fn take_down_with_follower(
    host: &HostSteps,
    ctx: &Context,
    workers: &[LocalNode],
    agents: &[LocalNode],
) -> Result<StepSummary, StepError> {
    if workers.is_empty() {
        return Ok(StepSummary::default());
    }
    // The guard's result may be stale: a host agent that crashed since resumes here.
    if ctx.captured(&DOWN)?.is_none() {
        ensure_restartable(host, ctx).await?;
    }

    let nodes = [workers, agents].concat();
    record_stop_intent(host, ctx, &nodes).await?;
    signal_to_stop(ctx, &nodes)?;

    let mut workers_exit = Box::pin(async {
        let (workers_summary, agents_summary) =
            tokio::join!(wait_for_exit(ctx, workers), wait_for_agents(host, ctx, agents));
        Ok::<_, StepError>(workers_summary?.and(agents_summary?))
    });
    let find_follower = Box::pin(stoppable_follower(host, ctx));
    let follower = tokio::select! {
        biased;
        workers_summary = &mut workers_exit => return workers_summary,
        follower = find_follower => follower,
    };
    let Some((permit, follower)) = follower else { return workers_exit.await };

    // Both are awaited, even if one of them fails.
    let (workers_summary, follower_summary) =
        tokio::join!(workers_exit, stop_follower(host, ctx, permit, follower));
    Ok(workers_summary?.and(follower_summary?))
}

/// Finds a follower controller of this host that may go down now.
async fn stoppable_follower(host: &HostSteps, ctx: &Context) -> Option<(StopPermit, LocalNode)> {
    if matches!(ctx.installation().stop, StopMethod::Script(_)) {
        // The stop script stops all that is left.
        return None;
    }
    let launches = launch_specs(ctx).ok()?;
    let mut controllers = launches.iter().filter(|it| it.spec.role == NodeRole::Controller);
    if controllers.any(|it| unit_peers(it, &launches).next().is_some()) {
        // Its exit could end the unit, with the nodes that are still in it.
        return None;
    }

    for controller in host.running_nodes(ctx, |role| role == NodeRole::Controller).await.ok()? {
        let probe = ctx
            .with_deadline(host.nodes(ctx).probe_node(ctx, &controller, &Value::Null))
            .await
            .ok()?;
        let alias = controller.spec.alias.clone();
        if matches!(probe.leader, Some(Observed::Known(leader)) if leader != alias) {
            let (permit, _summary) = acquire_permit(host, ctx, &[alias]).await.ok()?;
            return Some((permit, controller));
        }
    }
    None
}

/// Stops it, and stops its systemd unit, as with a DolphinDB agent.
async fn stop_follower(
    host: &HostSteps,
    ctx: &Context,
    permit: StopPermit,
    follower: LocalNode,
) -> Result<StepSummary, StepError> {
    let follower = [follower];
    if persist_stop_intent(ctx, permit, &follower)?.is_err() {
        return Ok(StepSummary::default());
    }
    signal_to_stop(ctx, &follower)?;
    let summary = wait_for_exit(ctx, &follower).await?;
    stop_idle_units(host, ctx).await?;
    Ok(summary)
}

/// Checks that data and compute nodes keep running when their DolphinDB agent exits. The inner
/// error says why that is not certain.
async fn check_workers_survive(
    ctx: &Context,
    agents: &[LocalNode],
    workers: &[LocalNode],
) -> Result<Result<(), String>, StepError> {
    let launches = launch_specs(ctx)?;
    let worker_processes: Vec<ProcessIdentity> =
        workers.iter().filter_map(|node| node.process.clone()).collect();

    for agent in agents {
        let Some(process) = &agent.process else { continue };
        let agent_launch = launches.iter().find(|launch| launch.spec.alias == agent.spec.alias);
        let unit = agent_launch.map_or("", |launch| launch.unit.as_str());
        let survival = ctx
            .with_deadline(installation_systemctl(ctx).verify_survivors(
                process,
                unit,
                &worker_processes,
            ))
            .await?;
        if survival.is_err() {
            return Ok(survival);
        }
    }
    Ok(Ok(()))
}

/// Stops the DolphinDB agent, and its systemd unit: a unit that cannot be masked would restart it
/// while its nodes are still flushing.
async fn take_agents_down(
    host: &HostSteps,
    ctx: &Context,
    agents: &[LocalNode],
) -> Result<StepSummary, StepError> {
    let summary = stop_nodes(host, ctx, agents).await?;
    if !agents.is_empty() {
        stop_idle_units(host, ctx).await?;
    }
    Ok(summary)
}

/// The same for agents that are signalled already.
async fn wait_for_agents(
    host: &HostSteps,
    ctx: &Context,
    agents: &[LocalNode],
) -> Result<StepSummary, StepError> {
    if agents.is_empty() {
        return Ok(StepSummary::default());
    }
    let summary = wait_for_exit(ctx, agents).await?;
    stop_idle_units(host, ctx).await?;
    Ok(summary)
}

/// Starts the nodes with the old version. Nodes that were still exiting start in a second round.
async fn restart_nodes(host: &HostSteps, ctx: &Context) -> Result<StepSummary, StepError> {
    unmask_units(ctx).await?;
    if is_untouched(host, ctx).await? {
        return Ok("nothing was stopped".into());
    }

    release_for_undo(host, ctx).await?;
    // The undo of `stop` may have started controllers and DolphinDB agents already. If `stop` never
    // began, they may still be down for another reason.
    start_controlling_nodes(host, ctx).await?;
    start_worker_nodes(host, ctx).await?;
    if wait_for_signalled(host, ctx, |_| true, UndoWait::All).await? {
        start_controlling_nodes(host, ctx).await?;
        start_worker_nodes(host, ctx).await?;
    }

    let summary = wait_for_old_version(host, ctx).await?;
    ensure_same_accounts(host, ctx).await?;
    Ok(summary)
}

/// Captures everything that cannot be determined once the nodes are down (S10).
async fn capture_all(host: &HostSteps, ctx: &Context) -> Result<(), StepError> {
    record_down_nodes(host, ctx).await?;
    capture_software(host, ctx).await?;
    capture_launch_specs(host, ctx).await?;
    if ctx.captured(&BACKUP_SOURCES)?.is_none() {
        capture_site_paths(host, ctx).await?;
        let sources = select_parts(host, ctx).await?;
        inheritance::save(host, ctx, &BACKUP_SOURCES, &sources)?;
        ctx.capture(&BACKUP_SOURCES, &sources)?;
    }
    capture_identities(host, ctx).await?;
    if is_before_first_stop(host, ctx).await? {
        wait_until_ready(host, ctx).await?;
    }
    Ok(())
}

/// Waits for nodes that are still loading: the machine may have rebooted since the guard's probe.
async fn wait_until_ready(host: &HostSteps, ctx: &Context) -> Result<(), StepError> {
    let timeout = Duration::from_millis(ctx.plan().policy.start_timeout_ms);
    let started_at = ctx.now();
    let mut poller = Poller::default();
    loop {
        let mut loading = Vec::new();
        let running = host.running_nodes(ctx, is_worker_role).await?.into_iter();
        for node in running.filter(|node| !has_failed(ctx, &node.spec.alias)) {
            let report =
                ctx.with_deadline(host.nodes(ctx).probe_node(ctx, &node, &Value::Null)).await?;
            match report.ready {
                Observed::Known(true) => {}
                Observed::Unknown(_) if ctx.is_vouched(VouchedFact::Readiness) => {}
                Observed::Known(false) => loading.push(format!("`{}` loads", node.spec.alias)),
                Observed::Unknown(why) => loading.push(format!("`{}`: {why}", node.spec.alias)),
            }
        }

        if loading.is_empty() {
            return Ok(());
        }
        if ctx.now().duration_since(started_at) >= timeout {
            let message = format!("not ready, so nothing was stopped: {}", loading.join("; "));
            return Err(StepError::new(Code::FactUnknown, message));
        }
        poller.pause(ctx).await?;
    }
}

/// Records the original state of the nodes' systemd units once, then masks the units.
async fn mask_units(ctx: &Context) -> Result<(), StepError> {
    let to_step_error = |e: crate::process::Error| process_error(&e, "keep a systemd unit down");
    let systemctl = installation_systemctl(ctx);
    if ctx.captured(&UNITS)?.is_none() {
        let mut states = Vec::new();
        let mut launches = launch_specs(ctx)?;
        launches.retain(|launch| is_affected(ctx, &launch.spec));
        let inhibited = inheritance::unfinished_join(ctx)?.inhibited_units;
        for unit in node_units(&launches) {
            let state = ctx.with_deadline(systemctl.show(&unit)).await?.map_err(to_step_error)?;
            if state.load == "not-found" {
                let message =
                    format!("there is no systemd unit `{unit}`: correct `[installation.units]`");
                return Err(StepError::new(Code::ConfigUnreadable, message));
            }
            // An isolation has left it masked or disabled, which is not the state to restore.
            let original = inhibited.iter().find(|original| original.name == state.name);
            states.push(original.cloned().unwrap_or(state));
        }
        ctx.capture(&UNITS, &states)?;
    }

    for original in captured_units(ctx)? {
        ctx.with_deadline(systemctl.mask(&original)).await?.map_err(to_step_error)?;
    }
    Ok(())
}

/// Tells whether no unit can bring a node back.
async fn are_units_masked(ctx: &Context) -> Result<bool, StepError> {
    let Some(units) = ctx.captured(&UNITS)? else { return Ok(false) };
    for original in units {
        let current = ctx.with_deadline(installation_systemctl(ctx).show(&original.name)).await?;
        let current = current.map_err(|e| process_error(&e, "inspect a systemd unit"))?;
        if !original.is_inhibited(&current) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether this lock stops a node of its host.
fn is_affected(ctx: &Context, node: &NodeSpec) -> bool {
    !ctx.plan().kind().is_isolation() || ctx.plan().isolated.contains(&node.alias)
}

/// All but the controllers go down in this step.
fn is_stopped_in_quiesce(role: NodeRole) -> bool {
    role != NodeRole::Controller
}
