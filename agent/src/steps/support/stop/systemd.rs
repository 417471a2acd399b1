//! Keeps systemd from killing or restarting nodes, and handles its side effects: it stops dependent
//! units together with a node, and stops the nodes at a reboot.
//!
//! A side effect is no reason to keep a host down. Its failure is reported, and the step continues.

use std::time::Duration;

use grayfin_agent_core::entries::UNITS_DOWN;
use grayfin_proto::net::client::error_chain;
use grayfin_types::ids::NodeRole;

use crate::{
    probe::node_control::LocalNode,
    process::{
        LaunchSpec, is_alive,
        scopes::Scopes,
        units::{UnitState, is_same_unit},
    },
    step_context::{Context, Key, StepError, process_error},
    steps::support::{
        common::installation_systemctl,
        host::HostSteps,
        inheritance::unfinished_join,
        records::{captured_units, is_signalled, launch_specs},
        stop::failed_nodes::skipped_by_undo,
    },
};

/// Lets units be started again, as they could be before.
pub(in crate::steps) async fn unmask_units(ctx: &Context) -> Result<(), StepError> {
    let isolated_units = isolated_units(ctx)?;
    for original in captured_units(ctx)?.iter().filter(|it| !isolated_units.contains(it)) {
        let result = ctx.with_deadline(installation_systemctl(ctx).unmask(original)).await?;
        result.map_err(|e| process_error(&e, "release a systemd unit"))?;
    }
    Ok(())
}

/// In the undo of a repair: the units that an isolation has inhibited, and whose nodes stay down.
fn isolated_units(ctx: &Context) -> Result<Vec<UnitState>, StepError> {
    let down = skipped_by_undo(ctx)?;
    if down.is_empty() || captured_units(ctx)?.is_empty() {
        return Ok(Vec::new());
    }
    let mut started = launch_specs(ctx)?;
    started.retain(|launch| !down.contains(&launch.spec.alias));
    let mut units = unfinished_join(ctx)?.inhibited_units;
    units.retain(|unit| !started.iter().any(|launch| is_same_unit(&launch.unit, &unit.name)));
    Ok(units)
}

/// Whether a unit that could not be masked would start its nodes again once they have exited.
pub(in crate::steps) async fn may_units_restart(ctx: &Context) -> Result<bool, StepError> {
    for unit in captured_units(ctx)? {
        let result = ctx.with_deadline(installation_systemctl(ctx).may_restart(&unit.name)).await?;
        if result.map_err(|e| process_error(&e, "inspect a systemd unit"))? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Stops each unit that could not be masked, and whose stop would reach no running node. Otherwise
/// it would restart its node while others are still exiting.
pub(in crate::steps) async fn stop_idle_units(
    host: &HostSteps,
    ctx: &Context,
) -> Result<(), StepError> {
    for unit in captured_units(ctx)? {
        if is_idle_and_unmasked(host, ctx, &unit.name).await? {
            stop_unit(ctx, &unit.name).await?;
        }
    }
    Ok(())
}

async fn is_idle_and_unmasked(
    host: &HostSteps,
    ctx: &Context,
    unit: &str,
) -> Result<bool, StepError> {
    let systemctl = installation_systemctl(ctx);
    let to_step_error = |e: crate::process::Error| process_error(&e, "inspect a systemd unit");
    let state = ctx.with_deadline(systemctl.show(unit)).await?.map_err(to_step_error)?;
    if state.is_masked() {
        return Ok(false);
    }

    // The stop also reaches the units that require this one.
    let mut stopped_units = vec![state];
    let dependents = ctx.with_deadline(systemctl.active_dependents(&[unit.to_owned()])).await?;
    for dependent in dependents.map_err(to_step_error)? {
        let state = ctx.with_deadline(systemctl.show(&dependent)).await?;
        stopped_units.push(state.map_err(to_step_error)?);
    }

    let launches = launch_specs(ctx)?;
    let is_reached = |node: &LocalNode, state: &UnitState| {
        launches.iter().any(|it| it.spec == node.spec && is_same_unit(&it.unit, &state.name))
            || node.process.as_ref().is_some_and(|process| state.kills(process.pid))
    };
    let running = host.running_nodes(ctx, |_| true).await?;
    Ok(!running.iter().any(|node| stopped_units.iter().any(|state| is_reached(node, state))))
}

/// Call only when no node runs.
pub(in crate::steps) async fn stop_all_units(ctx: &Context) -> Result<(), StepError> {
    for unit in captured_units(ctx)? {
        stop_unit(ctx, &unit.name).await?;
    }
    Ok(())
}

async fn stop_unit(ctx: &Context, unit: &str) -> Result<(), StepError> {
    let result = ctx.with_deadline(installation_systemctl(ctx).stop(unit)).await?;
    result.map_err(|e| process_error(&e, "tell systemd that a unit is down"))
}

/// The other nodes that the unit of `launch` starts.
pub(in crate::steps) fn unit_peers<'a>(
    launch: &'a LaunchSpec,
    launches: &'a [LaunchSpec],
) -> impl Iterator<Item = &'a LaunchSpec> {
    launches.iter().filter(|it| it.spec != launch.spec && is_same_unit(&it.unit, &launch.unit))
}

/// Whether a node's unit is still active for another node that was never stopped. Starting the unit
/// would then do nothing.
pub(in crate::steps) fn has_surviving_peer(
    ctx: &Context,
    launch: &LaunchSpec,
    launches: &[LaunchSpec],
) -> Result<bool, StepError> {
    for process in unit_peers(launch, launches).filter_map(|it| it.identity.as_ref()) {
        if is_alive(process).unwrap_or(false) && !is_signalled(ctx, process)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The nodes' units, deduplicated.
pub(in crate::steps) fn node_units(specs: &[LaunchSpec]) -> Vec<String> {
    let mut units: Vec<String> =
        specs.iter().map(|spec| spec.unit.clone()).filter(|unit| !unit.is_empty()).collect();
    units.sort();
    units.dedup();
    units
}

/// The units that were running and that systemd stops together with a node.
pub(in crate::steps) const DEPENDENT_UNITS: Key<Vec<String>> = Key::new("tied-units");

const FAILED_UNITS: Key<Vec<String>> = Key::new(UNITS_DOWN);

/// A broken unit has failed within this time, even if its start succeeded.
const UNIT_SETTLE_TIME: Duration = Duration::from_secs(2);

/// Call before anything is stopped.
pub(in crate::steps) async fn capture_dependent_units(ctx: &Context) -> Result<(), StepError> {
    let units = node_units(&launch_specs(ctx)?);
    if units.is_empty() || ctx.captured(&DEPENDENT_UNITS)?.is_some() {
        return Ok(());
    }
    let dependents =
        ctx.with_deadline(installation_systemctl(ctx).active_dependents(&units)).await?;
    let dependents =
        dependents.map_err(|e| process_error(&e, "ask which units stop with the nodes"))?;
    if !dependents.is_empty() {
        ctx.capture(&DEPENDENT_UNITS, &dependents)?;
    }
    Ok(())
}

/// Restarts the dependent units, once the nodes are ready.
pub(in crate::steps) async fn start_dependent_units(ctx: &Context) -> Result<String, StepError> {
    let mut dependents = ctx.captured(&DEPENDENT_UNITS)?.unwrap_or_default();
    if !ctx.is_undo() {
        let mut inherited = unfinished_join(ctx)?.units;
        inherited.retain(|unit| !dependents.contains(unit));
        dependents.extend(inherited);
    }
    if dependents.is_empty() {
        return Ok(String::new());
    }

    let systemctl = installation_systemctl(ctx);
    let start_all = async {
        for unit in &dependents {
            if let Err(error) = systemctl.start_dependent(unit).await {
                tracing::warn!(unit, error = error_chain(&error), "it does not start again");
            }
        }
        tokio::time::sleep(UNIT_SETTLE_TIME).await;
    };
    ctx.with_deadline(tokio::time::timeout(ctx.remaining() / 2, start_all)).await?.ok();

    let (mut up, mut down) = (Vec::new(), Vec::new());
    for unit in dependents {
        let is_active =
            ctx.with_deadline(systemctl.show(&unit)).await?.is_ok_and(|it| it.active == "active");
        if is_active {
            up.push(unit);
        } else {
            down.push(unit);
        }
    }
    // Best effort: nothing depends on this entry.
    ctx.append_journal(&FAILED_UNITS, &down).ok();

    Ok(describe_unit_starts(&up, &down))
}

/// Names the units that run again, and those that do not.
fn describe_unit_starts(up: &[String], down: &[String]) -> String {
    let mut parts = Vec::new();
    for (label, units) in [("started again", up), ("did not start again", down)] {
        if !units.is_empty() {
            parts.push(format!("{label}: {}", units.join(", ")));
        }
    }
    parts.join("; ")
}

/// Moves each node that runs in the host agent's own service into a scope. A reboot then stops them
/// in the order of steps `quiesce` and `stop`: the DolphinDB agent, its nodes, the controller.
/// Returns a warning if the move fails, and otherwise an empty string.
pub(in crate::steps) async fn move_into_scopes(host: &HostSteps, ctx: &Context) -> String {
    let stop_limit = Duration::from_millis(ctx.plan().policy.stop_timeout_ms);
    let Some(mut scopes) = Scopes::new(installation_systemctl(ctx), stop_limit) else {
        return String::new();
    };

    let assign_all = async {
        let mut nodes = host.running_nodes(ctx, |_| true).await?;
        for roles in [
            &[NodeRole::Controller][..],
            &[NodeRole::DataNode, NodeRole::ComputeNode],
            &[NodeRole::DdbAgent],
        ] {
            let wave = nodes.extract_if(.., |node| roles.contains(&node.spec.role));
            let wave: Vec<_> = wave.filter_map(|it| Some((it.spec, it.process?))).collect();
            let result = ctx.with_deadline(scopes.assign(&wave)).await?;
            result.map_err(|e| process_error(&e, "ask systemd for a scope"))?;
        }
        Ok::<(), StepError>(())
    };

    let Err(error) = assign_all.await else { return String::new() };
    tracing::warn!(%error, "nodes stay in the host agent's service");
    format!(
        "stop DolphinDB by hand before a reboot, which would not wait for it: {}",
        error.message
    )
}
