//! The site's own hooks around the upgrade of this host: `before_stop` takes it out of service (load balancer, feed
//! handler), `after_join` puts it back.
//!
//! They run like the site's scripts, as the same account. `before_stop` runs until it has succeeded once, before
//! anything is stopped. Once it has begun, `after_join` follows whenever the host is up again, on the new version or,
//! after an undo, on the old one. Either may run again after a restart of the host agent or with a retry.

use std::time::Duration;

use grayfin_types::{
    Code,
    step::Step,
    text::{format_duration, millis},
};
use serde::{Deserialize, Serialize};

use crate::{
    checks::why_not_runnable,
    process::launch::Program,
    step_context::{Context, Key, StepError, StepSummary, process_error},
    steps::{
        account::{script_account, site_program},
        host::HostSteps,
    },
};

/// The journal's key, in `quiesce`.
const HOOK: Key<HookRecord> = Key::new("hook");

/// The part of the step's timeout that is reserved for what follows a hook.
const MARGIN: Duration = Duration::from_secs(20);

/// The journal record of the `before_stop` hook; the last one counts.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct HookRecord {
    /// The hook succeeded. Otherwise it was only about to begin, or `after_join` may have run since.
    ended: bool,
}

/// Tells whether nothing of `before_stop` is left to do.
pub(super) fn is_out_of_service(ctx: &Context) -> Result<bool, StepError> {
    let ran: Vec<HookRecord> = ctx.read_journal(Step::Quiesce, &HOOK)?;
    let hooks = &ctx.installation().hooks;
    let none = hooks.before_stop.is_empty() && hooks.after_join.is_empty();
    Ok(none || ran.last().is_some_and(|ran| ran.ended))
}

/// Takes the host out of service. If that fails, no node is stopped.
pub(super) async fn take_out_of_service(
    host: &HostSteps,
    ctx: &Context,
) -> Result<String, StepError> {
    if is_out_of_service(ctx)? {
        return Ok(String::new());
    }
    let hooks = &ctx.installation().hooks;
    // A forbidden or missing hook must be detected now, not when the host is down.
    for (name, command) in [("before_stop", &hooks.before_stop), ("after_join", &hooks.after_join)]
    {
        if !command.is_empty() {
            hook_program(ctx, name, command, "")?;
        }
    }
    ctx.append_journal(&HOOK, &HookRecord { ended: false })?;
    let said = run_hook(host, ctx, "before_stop", &hooks.before_stop, "").await?;
    ctx.append_journal(&HOOK, &HookRecord { ended: true })?;
    Ok(said)
}

/// Puts the host back into service on the new version.
pub(super) async fn put_into_service(host: &HostSteps, ctx: &Context) -> Result<String, StepError> {
    run_hook(host, ctx, "after_join", &ctx.installation().hooks.after_join, "upgraded").await
}

/// Puts the host back into service after an undo, if it was taken out, or was about to be.
pub(super) async fn return_to_service(
    host: &HostSteps,
    ctx: &Context,
    seen: StepSummary,
) -> Result<StepSummary, StepError> {
    let ran: Vec<HookRecord> = ctx.read_journal(Step::Quiesce, &HOOK)?;
    let Some(last) = ran.last() else { return Ok(seen) };
    let after_join = &ctx.installation().hooks.after_join;
    if last.ended && !after_join.is_empty() {
        // The hook may fail, or the host agent may crash. A retry then takes the host out of service again.
        ctx.append_journal(&HOOK, &HookRecord { ended: false })?;
    }
    let said = run_hook(host, ctx, "after_join", after_join, "undone").await?;
    Ok(if said.is_empty() { seen } else { format!("{}; {said}", seen.0).into() })
}

/// Runs a hook to completion; does nothing for an empty command.
async fn run_hook(
    host: &HostSteps,
    ctx: &Context,
    name: &str,
    command: &[String],
    outcome: &str,
) -> Result<String, StepError> {
    if command.is_empty() {
        return Ok(String::new());
    }
    let program = hook_program(ctx, name, command, outcome)?;
    let limit = ctx.installation().hooks.limit.min(ctx.remaining().saturating_sub(MARGIN));
    let (began, helper) = (ctx.now(), host.helper(ctx));
    let ended =
        ctx.with_deadline(helper.run(&program, "", limit.max(Duration::from_secs(1)))).await?;
    let ended = ended.map_err(|e| {
        let error = process_error(&e, &format!("run the hook `{name}`"));
        StepError { code: Code::HookFailed, ..error }
    })?;
    let took = format_duration(millis(ctx.now().duration_since(began)));
    let said = ended.output_tail();
    if !ended.succeeded() {
        let text = format!(
            "the hook `{name}` (`{}`) ended with {} after {took}; it said: {said}",
            program.display(),
            ended.status
        );
        return Err(StepError::new(Code::HookFailed, text));
    }
    Ok(format!("`{name}` ended well after {took}; it said: {said}"))
}

fn hook_program(
    ctx: &Context,
    name: &str,
    command: &[String],
    outcome: &str,
) -> Result<Program, StepError> {
    let installation = ctx.installation();
    if let Some(why) = why_not_runnable(command, &installation.work_dir, &installation.path) {
        return Err(StepError::new(Code::HookFailed, format!("the hook `{name}` {why}")));
    }
    let owner = script_account(ctx, command)?;
    Ok(site_program(installation, owner, command, &installation.work_dir)
        .with_env("GRAYFIN_HOOK", name)
        .with_env("GRAYFIN_HOST", ctx.input().host.as_str())
        .with_env("GRAYFIN_CLUSTER", installation.cluster.as_str())
        .with_env("GRAYFIN_ROLLOUT", ctx.input().rollout.as_str())
        .with_env("GRAYFIN_TARGET", &ctx.plan().target.to_string())
        .with_env("GRAYFIN_OUTCOME", outcome))
}
