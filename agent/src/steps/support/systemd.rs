//! Handles systemd's side effects: it stops dependent units together with a node, and stops the
//! nodes at a reboot.
//!
//! Neither is a reason to keep a host down. Failures here are reported, and the step continues.

use std::time::Duration;

use grayfin_agent_core::entries::UNITS_DOWN;
use grayfin_proto::client::error_chain;
use grayfin_types::ids::NodeRole;

use crate::{
    process::{LaunchSpec, scopes::Scopes},
    step_context::{Context, Key, StepError, process_error},
    steps::support::{
        common::installation_systemctl,
        host::HostSteps,
        inheritance::unfinished_join,
        records::{captured_units, launch_specs},
    },
};

/// Lets units be started again, as they could be before.
pub(in crate::steps) async fn unmask_units(ctx: &Context) -> Result<(), StepError> {
    for original in captured_units(ctx)? {
        let result = ctx.with_deadline(installation_systemctl(ctx).unmask(&original)).await?;
        result.map_err(|e| process_error(&e, "release a systemd unit"))?;
    }
    Ok(())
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
