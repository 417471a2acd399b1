//! Waits for running batch jobs: a node is stopped only while it runs none (S13).

use std::{collections::BTreeMap, time::Duration};

use grayfin_types::{
    Code, NodeAlias,
    host::MemoryObject,
    plan::JOB_WAITS_MAX,
    step::Step,
    text::{format_duration, millis},
};

use crate::{
    step_context::{Context, JobWaits, StepError},
    steps::support::{
        host::HostSteps,
        stop::memory::{
            RunningJob, accept_command, describe, format_names, is_before_first_stop,
            is_memory_overridden, job_label, job_wait_limit, record_before_stop, running_jobs,
            undisturbed_nodes,
        },
    },
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// What the last check before a stop has found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::steps) enum LastCheck {
    Clear,
    /// Jobs were running, and have ended. The permit is too old by now.
    Waited,
}

/// Waits for the host's jobs once it is out of service. Those that run now are awaited even if
/// short jobs may be ended. Each attempt of `quiesce` has the whole time limit.
pub(in crate::steps) async fn wait_for_jobs(
    host: &HostSteps,
    ctx: &Context,
) -> Result<(), StepError> {
    *ctx.job_waits() = JobWaits::default();
    if !is_before_first_stop(host, ctx).await? || is_memory_overridden(ctx) {
        return Ok(());
    }
    let jobs = running_jobs(host, ctx, None).await?;
    wait_until_idle(host, ctx, None, jobs).await
}

/// Checks the memory just before `nodes` stop: the whole host's before its first stop, and later
/// the jobs of these nodes. A controller may stop minutes after its host's data nodes.
pub(in crate::steps) async fn check_before_stop(
    host: &HostSteps,
    ctx: &Context,
    nodes: &[NodeAlias],
) -> Result<LastCheck, StepError> {
    if !matches!(ctx.step(), Step::Quiesce | Step::Stop) {
        return Ok(LastCheck::Clear);
    }

    let (only, mut jobs) = if ctx.step() == Step::Quiesce && is_before_first_stop(host, ctx).await?
    {
        (None, record_before_stop(host, ctx).await?)
    } else {
        let nodes = undisturbed_nodes(host, ctx, nodes).await?;
        if nodes.is_empty() || is_memory_overridden(ctx) {
            return Ok(LastCheck::Clear);
        }
        let jobs = running_jobs(host, ctx, Some(&nodes)).await?;
        (Some(nodes), jobs)
    };

    jobs.retain(|job| !may_end(ctx, job));
    if jobs.is_empty() {
        return Ok(LastCheck::Clear);
    }
    wait_until_idle(host, ctx, only.as_deref(), jobs).await?;
    Ok(LastCheck::Waited)
}

fn may_end(ctx: &Context, job: &RunningJob) -> bool {
    job.is_young && ctx.plan().ends_short_jobs()
}

/// Waits for these jobs, and for those that begin meanwhile. Each gets its own time limit.
async fn wait_until_idle(
    host: &HostSteps,
    ctx: &Context,
    only: Option<&[NodeAlias]>,
    mut jobs: Vec<RunningJob>,
) -> Result<(), StepError> {
    let job_limit = job_wait_limit(ctx);
    let total_limit = total_limit(ctx);
    let mut first_seen = BTreeMap::new();

    while let Some(RunningJob { object: first, .. }) = jobs.first() {
        let polled_at = ctx.now();
        let mut overdue = Vec::new();
        for RunningJob { object, .. } in &jobs {
            let since = *first_seen.entry(object.loss_name()).or_insert_with(|| {
                ctx.job_waits().jobs.push(job_label(object, &object.loss_name()));
                polled_at
            });
            if polled_at.duration_since(since) >= job_limit {
                overdue.push(object.clone());
            }
        }
        if !overdue.is_empty() {
            return Err(overdue_error(ctx, &overdue, job_limit));
        }
        if ctx.job_waits().total >= total_limit {
            return Err(overlap_error(ctx, &jobs, total_limit));
        }

        let name = job_label(first, &first.name);
        ctx.report_node(&first.node, &format!("is still running the batch job {name}"));
        ctx.with_deadline(tokio::time::sleep(POLL_INTERVAL)).await?;
        jobs = running_jobs(host, ctx, only).await?;
        jobs.retain(|job| !may_end(ctx, job) || first_seen.contains_key(&job.object.loss_name()));
        ctx.job_waits().total += ctx.now().duration_since(polled_at);
    }
    Ok(())
}

/// How long a host may wait for jobs in all, as far as that leaves the step time for the stop.
fn total_limit(ctx: &Context) -> Duration {
    let in_all = |ms| Duration::from_millis(ms).saturating_mul(JOB_WAITS_MAX);
    let available = ctx.remaining().saturating_add(in_all(ctx.plan().extra_job_wait_ms())) / 2;
    in_all(ctx.plan().job_wait_ms()).min(ctx.job_waits().total.saturating_add(available))
}

fn overdue_error(ctx: &Context, jobs: &[MemoryObject], limit: Duration) -> StepError {
    let waited = format_duration(millis(limit));
    let rollout = &ctx.input().rollout;
    let commands = accept_command(ctx);
    let jobs = describe(jobs);
    let text = format!(
        "these batch jobs still run after {waited}, so their node was not stopped: {jobs}. When \
         they have ended: `grayfin rollout retry {rollout}`. To accept the loss: {commands}"
    );
    StepError::new(Code::MemoryLoss, text)
}

fn overlap_error(ctx: &Context, jobs: &[RunningJob], limit: Duration) -> StepError {
    let waited = format_duration(millis(limit));
    let rollout = &ctx.input().rollout;
    let commands = accept_command(ctx);
    let jobs = describe(&Vec::from_iter(jobs.iter().map(|it| it.object.clone())));
    let text = format!(
        "batch jobs have followed each other for {waited}, so their node was not stopped; now \
         running: {jobs}. When they pause: `grayfin rollout retry {rollout}`. To let the stop end \
         short jobs: {commands}"
    );
    StepError::new(Code::JobsOverlap, text)
}

/// Names the jobs for which the step has waited, and forgets them.
pub(in crate::steps) fn take_job_waits(ctx: &Context) -> String {
    let JobWaits { total, reported, jobs } = &mut *ctx.job_waits();
    let jobs = std::mem::take(jobs);
    let waited = total.saturating_sub(std::mem::replace(reported, *total));
    if jobs.is_empty() {
        return String::new();
    }
    let waited = format_duration(millis(waited));
    format!("waited {waited} for these batch jobs: {}", format_names(&jobs))
}
