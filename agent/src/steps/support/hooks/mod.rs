//! The site's own hooks around the upgrade of this host: `before_stop` takes it out of service
//! (load balancer, feed handler), `after_drain` follows the wait for queries, `after_join` puts it
//! back.
//!
//! They run like the site's scripts, as the same account. `before_stop` runs until it has succeeded
//! once, before anything is stopped. Once it has begun, `after_join` follows whenever the host is
//! up again, on the new version or, after an undo, on the old one. Either may run again after a
//! restart of the host agent or with a retry.

pub(in crate::steps) mod account;
pub(in crate::steps) mod hook_command;
pub(in crate::steps) mod traffic;

use std::time::Duration;

use grayfin_types::{hooks::HookSubject, step::Step};
use serde::{Deserialize, Serialize};

use crate::{
    step_context::{Context, Key, StepError},
    step_summary::StepSummary,
    steps::support::{
        common::is_worker_role,
        hooks::{account::script_account, hook_command::HookCommand, traffic::HookSite},
        host::HostSteps,
        records::DOWN,
        stop::{memory::is_before_first_stop, queries::describe_cut_off},
    },
};

/// The journal's key, in `quiesce`.
const HOOK: Key<HookRecord> = Key::new("hook");

/// The part of the step's timeout that is reserved for what follows a hook.
const MARGIN: Duration = Duration::from_secs(20);

/// The journal record of the `before_stop` hook; the last one counts.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct HookRecord {
    /// The hook succeeded. Otherwise it was only about to begin, or `after_join` may have run
    /// since.
    ended: bool,
}

/// Tells whether nothing of `before_stop` is left to do.
pub(in crate::steps) fn is_out_of_service(ctx: &Context) -> Result<bool, StepError> {
    let records: Vec<HookRecord> = ctx.read_journal(Step::Quiesce, &HOOK)?;
    let has_no_hooks = ctx.installation().hooks.configured().next().is_none();
    Ok(has_no_hooks || records.last().is_some_and(|record| record.ended))
}

/// Takes the host out of service. If that fails, no node is stopped.
pub(in crate::steps) async fn take_out_of_service(
    host: &HostSteps,
    ctx: &Context,
) -> Result<StepSummary, StepError> {
    if is_out_of_service(ctx)? {
        return Ok(StepSummary::default());
    }

    let hooks = &ctx.installation().hooks;
    // A forbidden or missing hook must be detected now, not when the host is down.
    let subject = subject(ctx);
    for (name, arguments) in hooks.configured() {
        command(ctx, name, arguments, &subject).program(script_account(ctx, arguments)?)?;
    }

    ctx.append_journal(&HOOK, &HookRecord { ended: false })?;
    if !hooks.admit.is_empty() {
        let owner = script_account(ctx, &hooks.admit)?;
        ctx.with_deadline(host.traffic.take_out(site(ctx), ctx.input().token, owner, subject))
            .await??;
    }
    let summary = run_hook(host, ctx, "before_stop", &hooks.before_stop, "").await?;
    ctx.append_journal(&HOOK, &HookRecord { ended: true })?;
    Ok(summary)
}

/// Runs `after_drain`, unless an interrupted attempt has got past it.
pub(in crate::steps) async fn close_connections(
    host: &HostSteps,
    ctx: &Context,
) -> Result<StepSummary, StepError> {
    let arguments = &ctx.installation().hooks.after_drain;
    if arguments.is_empty()
        || ctx.captured(&DOWN)?.is_some() && !is_before_first_stop(host, ctx).await?
    {
        return Ok(StepSummary::default());
    }
    // Such a query may end before the stop, without its client.
    let cut_off = describe_cut_off(host, ctx).await?;
    Ok(run_hook(host, ctx, "after_drain", arguments, "").await?.and(cut_off))
}

/// A failed host serves nobody if it was out of the load balancer before this lock, or if no node
/// runs that could.
async fn is_serving(host: &HostSteps, ctx: &Context) -> Result<bool, StepError> {
    if !ctx.plan().failed_hosts.contains(&ctx.input().host) {
        return Ok(true);
    }
    Ok(host.traffic.was_admitted(site(ctx), ctx.input().token)
        && !host.running_nodes(ctx, is_worker_role).await?.is_empty())
}

/// Puts the host back into service on the new version.
pub(in crate::steps) async fn put_into_service(
    host: &HostSteps,
    ctx: &Context,
) -> Result<StepSummary, StepError> {
    run_hook(host, ctx, "after_join", &ctx.installation().hooks.after_join, "upgraded").await
}

/// Puts the host back into service after an undo, if it was taken out, or was about to be.
pub(in crate::steps) async fn return_to_service(
    host: &HostSteps,
    ctx: &Context,
    summary: StepSummary,
) -> Result<StepSummary, StepError> {
    let records: Vec<HookRecord> = ctx.read_journal(Step::Quiesce, &HOOK)?;
    let Some(last) = records.last() else { return Ok(summary) };
    let crate::config::Hooks { after_join, admit, .. } = &ctx.installation().hooks;
    let has_return_hook = !after_join.is_empty() || !admit.is_empty();
    if last.ended && has_return_hook {
        // First record that the host is no longer known to be out of service. A retry then takes it
        // out again, even if a hook below fails or the host agent crashes.
        ctx.append_journal(&HOOK, &HookRecord { ended: false })?;
    }

    let hook_summary = run_hook(host, ctx, "after_join", after_join, "undone").await?;
    if !admit.is_empty() {
        ctx.with_deadline(host.traffic.undo(site(ctx), ctx.input().token)).await??;
    }
    Ok(summary.and(hook_summary))
}

/// Runs a hook to completion; does nothing for an empty command.
async fn run_hook(
    host: &HostSteps,
    ctx: &Context,
    name: &str,
    arguments: &[String],
    outcome: &str,
) -> Result<StepSummary, StepError> {
    if arguments.is_empty() {
        return Ok(StepSummary::default());
    }

    let subject = subject(ctx);
    let command = HookCommand { outcome, ..command(ctx, name, arguments, &subject) };
    let serving = if is_serving(host, ctx).await? { "yes" } else { "no" };
    let program =
        command.program(script_account(ctx, arguments)?)?.with_env("GRAYFIN_SERVING", serving);
    let timeout = ctx.installation().hooks.limit.min(ctx.remaining().saturating_sub(MARGIN));
    ctx.with_deadline(command.run(&host.helper(ctx), &program, timeout.max(Duration::from_secs(1))))
        .await?
        .map(|success| success.summary)
}

fn command<'a>(
    ctx: &'a Context,
    name: &'a str,
    words: &'a [String],
    subject: &'a HookSubject,
) -> HookCommand<'a> {
    HookCommand {
        name,
        argv: words,
        host: &ctx.input().host,
        installation: ctx.installation(),
        subject,
        outcome: "",
    }
}

fn subject(ctx: &Context) -> HookSubject {
    HookSubject {
        nodes: ctx.host_plan().nodes.clone(),
        rollout: Some((ctx.input().rollout.clone(), ctx.plan().target.clone())),
    }
}

fn site(ctx: &Context) -> HookSite<'_> {
    HookSite {
        state_dir: &ctx.input().state_dir,
        host: &ctx.input().host,
        installation: ctx.installation(),
    }
}
