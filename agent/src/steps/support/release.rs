//! Prepares a failed host for being left down. Neither `after_join` nor the cleanup runs: the
//! repair does both.

use grayfin_types::{Code, DdbVersion};

use crate::{
    packages::BINARY,
    step_context::{Context, StepError},
    steps::{
        legacy,
        support::{
            backup::copying::open_manifest,
            common::cancellable_control,
            host::HostSteps,
            inheritance,
            records::captured_units,
            software::{
                compare_with_backup,
                running_software::{ensure_unchanged, ensure_undo_exists},
            },
            stop::{
                interlock::{InterlockState, installation_interlock},
                memory::expected_objects,
                systemd::{DEPENDENT_UNITS, unmask_units},
            },
        },
    },
};

/// Prepares the host to be left down: saves what a later `join` must bring back, and unmasks the
/// systemd units, so that the nodes can be started. An isolation leaves that to the repair.
pub(in crate::steps) async fn release_host(
    host: &HostSteps,
    ctx: &Context,
) -> Result<(), StepError> {
    ctx.run_blocking(ensure_startable).await?;
    legacy::save_captures(host, ctx)?;

    let mut unfinished = inheritance::unfinished_join(ctx)?;
    unfinished.units.extend(ctx.captured(&DEPENDENT_UNITS)?.unwrap_or_default());
    unfinished.memory =
        expected_objects(ctx)?.into_iter().filter(|it| it.survives_restart).collect();
    let is_isolation = ctx.plan().kind().is_isolation();
    if is_isolation {
        let units = captured_units(ctx)?;
        unfinished.inhibited_units.retain(|it| units.iter().all(|unit| unit.name != it.name));
        unfinished.inhibited_units.extend(units);
    }
    inheritance::save(host, ctx, &inheritance::UNFINISHED_JOIN, &unfinished)?;
    if is_isolation {
        return Ok(());
    }

    let owned_host = host.clone();
    let installed = ctx.run_blocking(move |ctx| Ok(identify_executable(&owned_host, ctx))).await?;
    if let Some(version) = &installed {
        ctx.with_deadline(host.nodes(ctx).assume_version(version)).await?;
    }
    unmask_units(ctx).await
}

fn ensure_startable(ctx: &Context) -> Result<(), StepError> {
    let interlock = installation_interlock(ctx);
    interlock.ensure_no_partial_restore()?;
    match interlock.state() {
        InterlockState::Off => Ok(()),
        InterlockState::On => {
            ensure_undo_exists(ctx)?;
            let text = format!(
                "its executable is still held, which a plain `grayfin rollout abort {}` must undo \
                 first",
                ctx.input().rollout
            );
            Err(StepError::new(Code::LeaveDownRefused, text))
        }
        InterlockState::Both => Err(interlock.duplicate_executable_error()),
        InterlockState::Neither => Err(interlock.missing_executable_error()),
    }
}

/// The version of an executable that may never have answered; `None` if somebody has put another
/// one there.
fn identify_executable(host: &HostSteps, ctx: &Context) -> Option<DdbVersion> {
    if is_staged_executable(host, ctx) == Some(true) {
        return Some(ctx.plan().target.clone());
    }
    ensure_unchanged(ctx).ok()?;
    let backup = open_manifest(host, ctx).ok()??;
    compare_with_backup(host, ctx, &backup, &|part| part.id == "executable", Code::FactUnknown)
        .ok()?;
    ctx.host_plan().from.clone()
}

fn is_staged_executable(host: &HostSteps, ctx: &Context) -> Option<bool> {
    let staged = host.open_staged(ctx).ok()??;
    let installation = ctx.installation();
    let mut entry = staged.entries.iter().find(|it| it.path == format!("server/{BINARY}"))?.clone();
    entry.path.clone_from(&installation.executable);
    let result = staged
        .compare_options(&*host.disk, &cancellable_control(ctx))
        .run(&installation.server_dir, &[entry]);
    Some(result.ok()?.differences.is_empty())
}
