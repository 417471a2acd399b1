//! Records each node's command line, environment and account, to start it the same way again. For a
//! node that is down on a failed host, the record of its last stop is used. On other hosts that
//! record may be months old, and is not used.

use grayfin_types::{Code, host::NodeSpec};
use serde::{Deserialize, Serialize};

use crate::{
    checks::account::{check_no_su, check_root_command},
    files::write_durably,
    probe::node_control::LocalNode,
    process::{self, LaunchSpec, Owner, boot_id, environment::Environment},
    step_context::{Context, Key, StepError, process_error},
    steps::support::{
        common::{file_error, installation_systemctl, is_control_role, is_worker_role},
        hooks::account::{choose_account, reject_guessed_root},
        host::HostSteps,
        inheritance,
        records::LAUNCH_SPECS,
        start::starting::{environment_file, load_environment, start_command},
        stop::failed_nodes::has_failed,
    },
};

const LAST_LAUNCHES: Key<Vec<Launch>> = Key::new("launches");

/// Has no `Debug`: the environment may hold secrets.
#[derive(Serialize, Deserialize)]
struct Launch {
    spec: LaunchSpec,
    environment: Environment,
}

/// Records how each node was started, once per lock. A node that is down inherits an earlier record
/// if there is a usable one, and otherwise gets a guessed account.
pub(in crate::steps) async fn capture_launch_specs(
    host: &HostSteps,
    ctx: &Context,
) -> Result<(), StepError> {
    if ctx.captured(&LAUNCH_SPECS)?.is_some() {
        return Ok(());
    }

    let boot = boot_id().map_err(|e| {
        StepError::new(Code::FactUnknown, format!("read the machine's boot id: {e}"))
    })?;
    let mut launches = Vec::new();
    let mut unrecorded_nodes = Vec::new();
    for (index, node) in host.local_nodes(ctx, |_| true).await?.into_iter().enumerate() {
        let configured_unit = ctx.installation().units.unit_for(&node.spec).map(str::to_owned);
        match inspect_or_inherit_launch(ctx, &node, &boot).await? {
            Some(launch) => launches.push(launch),
            None => unrecorded_nodes.push((index, node.spec, configured_unit.unwrap_or_default())),
        }
    }

    let mut specs: Vec<LaunchSpec> = launches.iter().map(|it| it.spec.clone()).collect();
    for (index, spec, unit) in unrecorded_nodes {
        let owner = choose_account(ctx.installation(), &specs)?;
        specs.insert(
            index,
            LaunchSpec { unit, ..LaunchSpec::for_stopped_node(&spec, owner, &boot) },
        );
    }

    check_start_commands(ctx, &specs)?;
    save_launches(host, ctx, launches)?;
    ctx.capture(&LAUNCH_SPECS, &specs).map(drop)
}

/// Returns how a node runs now or, without a reliable process to read, how it last ran.
async fn inspect_or_inherit_launch(
    ctx: &Context,
    node: &LocalNode,
    boot: &str,
) -> Result<Option<Launch>, StepError> {
    let inspection = inspect_launch(ctx, node, boot).await;
    // The process of a crash loop may end while it is read, and show an empty environment.
    let is_unreliable =
        has_failed(ctx, &node.spec.alias) && node.process.as_ref().is_none_or(process::has_exited);
    if !is_unreliable && let Some(launch) = inspection? {
        return Ok(Some(launch));
    }
    inherit_launch(ctx, &node.spec).await
}

/// Fails if a start script may not be run. Checked before anything is stopped: such a script could
/// not start the node again.
fn check_start_commands(ctx: &Context, specs: &[LaunchSpec]) -> Result<(), StepError> {
    for spec in specs.iter().filter(|it| it.unit.is_empty() && is_control_role(it.spec.role)) {
        let command = start_command(ctx.installation(), spec.spec.role);
        reject_guessed_root(&spec.owner, ctx.installation(), specs)?;
        check_root_command(&spec.owner, ctx.installation(), command)?;
        check_no_su(&spec.owner, ctx.installation(), command)?;
    }
    Ok(())
}

/// Saves the nodes' environments, and the records that a later lock may inherit.
fn save_launches(
    host: &HostSteps,
    ctx: &Context,
    mut launches: Vec<Launch>,
) -> Result<(), StepError> {
    launches.iter().try_for_each(|launch| save_environment(host, ctx, launch))?;
    if inheritance::is_failed_host(ctx) {
        // Keep the unused records too. One that did not match `user` in `agent.toml` is needed once
        // that setting is corrected.
        let mut unused = inheritance::load(ctx, &LAST_LAUNCHES)?;
        unused.retain(|old| launches.iter().all(|it| it.spec.spec.alias != old.spec.spec.alias));
        launches.append(&mut unused);
    }
    inheritance::save(host, ctx, &LAST_LAUNCHES, &launches)?;
    Ok(())
}

async fn inspect_launch(
    ctx: &Context,
    node: &LocalNode,
    boot: &str,
) -> Result<Option<Launch>, StepError> {
    let to_step_error = |error| inspect_error(&error);
    let Some(process) = &node.process else { return Ok(None) };
    let unit = match ctx.installation().units.unit_for(&node.spec) {
        Some(unit) => Some(unit.to_owned()),
        None if is_worker_role(node.spec.role) => None,
        None => installation_systemctl(ctx).find_unit(process).await.map_err(to_step_error)?,
    };
    let spec = LaunchSpec::from_process(&node.spec, process, &unit.unwrap_or_default(), boot)
        .map_err(to_step_error)?;
    Ok(Some(Launch { environment: spec.environment(), spec }))
}

/// Saves what this lock has captured, before its work directory is removed.
pub(in crate::steps) fn save_captured_launches(
    host: &HostSteps,
    ctx: &Context,
) -> Result<(), StepError> {
    let mut launches = inheritance::load(ctx, &LAST_LAUNCHES)?;
    for spec in
        ctx.captured(&LAUNCH_SPECS)?.into_iter().flatten().filter(|it| it.identity.is_some())
    {
        launches.retain(|it| it.spec.spec.alias != spec.spec.alias);
        launches.push(Launch { environment: load_environment(ctx, &spec), spec });
    }
    inheritance::save(host, ctx, &LAST_LAUNCHES, &launches)
}

fn inspect_error(error: &process::Error) -> StepError {
    process_error(error, "see how the nodes run")
}

/// On a failed host, returns how the node last ran, as recorded under an earlier lock. `agent.toml`
/// takes precedence: a record of another account is ignored, and a configured unit is used.
async fn inherit_launch(ctx: &Context, node: &NodeSpec) -> Result<Option<Launch>, StepError> {
    if !inheritance::is_failed_host(ctx) {
        return Ok(None);
    }

    let to_step_error = |error| inspect_error(&error);
    let user = ctx
        .installation()
        .user
        .as_deref()
        .map(Owner::from_name)
        .transpose()
        .map_err(to_step_error)?;
    let is_usable = |record: &Launch| {
        record.spec.spec.alias == node.alias
            && user.as_ref().is_none_or(|user| user.uid == record.spec.owner.uid)
    };
    let records = inheritance::load(ctx, &LAST_LAUNCHES)?;
    let Some(mut launch) = records.into_iter().find(is_usable) else {
        return Ok(None);
    };

    launch.spec.spec = node.clone();
    let unit = &mut launch.spec.unit;
    if let Some(configured) = ctx.installation().units.unit_for(node) {
        configured.clone_into(unit);
    } else if !unit.is_empty() {
        let state = ctx.with_deadline(installation_systemctl(ctx).show(unit)).await?;
        if state.map_err(to_step_error)?.load == "not-found" {
            unit.clear();
        }
    }
    Ok(Some(launch))
}

/// This lock's own copy, which only root reads, and which is removed with the lock.
fn save_environment(host: &HostSteps, ctx: &Context, launch: &Launch) -> Result<(), StepError> {
    let path = environment_file(ctx, &launch.spec.spec.alias);
    let bytes = serde_json::to_vec(&launch.environment).unwrap_or_default();
    write_durably(&*host.disk, &path, &bytes, 0o600)
        .map_err(|e| file_error(ctx, Code::FactUnknown, &e))
}
