//! What the host's nodes hold only in memory, judged before their stop (S13).
//!
//! The coordinator's list may be half a minute old, and a host may wait for its permit for much
//! longer. So the host agent makes its own: once when the host is out of service, to wait for batch
//! jobs, and again with the first permit.

use std::time::Duration;

use grayfin_agent_core::entries::MISSING_OBJECTS;
use grayfin_types::{
    Code,
    host::{MemoryInventory, MemoryObject},
    memory::{describe_row_loss, is_row_loss_accepted},
    step::Step,
    text::{format_duration, millis},
    vouch::VouchedFact,
};

use crate::{
    step_context::{Context, Key, Poller, StepError},
    steps::{
        legacy,
        support::{
            common::{is_worker_role, join_summaries, with_remedy},
            failed_nodes::confirm_down_nodes,
            host::HostSteps,
            inheritance::unfinished_join,
            records::{DOWN, MEMORY, is_signalled},
        },
    },
};

/// How long the query for a node's memory objects is retried: a busy node may be late.
pub(in crate::steps) const TELLS_MEMORY: Duration = Duration::from_secs(30);

const JOB_POLL_INTERVAL: Duration = Duration::from_secs(1);

const MISSING: Key<Vec<String>> = Key::new(MISSING_OBJECTS);

/// What was expected back at the first stop of this lock. Unlike the journal, it outlasts an undo.
const FIRST_EXPECTED: Key<Vec<MemoryObject>> = Key::new("first-expected");

/// Objects named in a message; the rest are left out.
const SHOWN_MAX: usize = 5;

/// Lists what this host's nodes hold only in memory. Retries while the list has unexcused gaps, and
/// finally fails. With a vouch or override, returns a partial list, or `None` if there is no list.
pub(in crate::steps) async fn memory_objects(
    host: &HostSteps,
    ctx: &Context,
) -> Result<Option<MemoryInventory>, StepError> {
    Ok(list_memory(host, ctx).await?.map(|inventory| settle(ctx, inventory)))
}

/// The same before a stop. Fails if that would lose rows without consent.
async fn list_before_stop(
    host: &HostSteps,
    ctx: &Context,
) -> Result<Option<MemoryInventory>, StepError> {
    let Some(inventory) = list_memory(host, ctx).await? else { return Ok(None) };
    if !is_memory_overridden(ctx) {
        ensure_row_loss_accepted(ctx, &inventory.objects)?;
    }
    Ok(Some(settle(ctx, inventory)))
}

fn ensure_row_loss_accepted(ctx: &Context, objects: &[MemoryObject]) -> Result<(), StepError> {
    let plan = ctx.plan();
    let consent = plan.accepted_row_loss.as_ref();
    let mut at_risk = Vec::from_iter(objects.iter().filter(|it| it.has_unpersisted_rows()));
    at_risk.retain(|it| !is_row_loss_accepted(it, consent, &plan.accepted_losses));
    if at_risk.is_empty() {
        return Ok(());
    }

    // The digest is of all hosts, so only the coordinator can print the new start.
    let loss = describe_row_loss(&at_risk);
    let cluster = &plan.cluster;
    let text = format!(
        "nothing was stopped, because {loss}. Persist them, or accept the loss with `grayfin \
         rollout repair {cluster} --way finish`"
    );
    Err(StepError::new(Code::RowsInMemory, text))
}

/// Prepares a list for the journal, and marks what `--expect-back` covers.
fn settle(ctx: &Context, mut inventory: MemoryInventory) -> MemoryInventory {
    inventory.objects.iter_mut().for_each(|it| it.settle(ctx.plan().job_wait_ms()));
    if let Some(consent) = &ctx.plan().expected_back {
        consent.mark_expected(&mut inventory.objects);
    }
    inventory
}

async fn list_memory(
    host: &HostSteps,
    ctx: &Context,
) -> Result<Option<MemoryInventory>, StepError> {
    let deadline = ctx.now() + TELLS_MEMORY;
    let mut poller = Poller::default();
    loop {
        let result = ctx.with_deadline(host.nodes(ctx).memory_objects(ctx)).await?;
        let (why, partial) = match result {
            Ok(inventory) => match inventory.why_incomplete() {
                Some(why) if !are_gaps_excused(host, ctx, &inventory).await? => {
                    (why.to_owned(), Some(inventory))
                }
                Some(_) | None => return Ok(Some(inventory)),
            },
            Err(error) if error.code == Code::FactUnknown => (error.message, None),
            Err(error) => return Err(error),
        };

        if ctx.is_vouched(VouchedFact::Memory) || is_memory_overridden(ctx) {
            return Ok(partial);
        }
        if ctx.now() >= deadline {
            return Err(StepError::new(
                Code::FactUnknown,
                with_remedy(ctx, VouchedFact::Memory, &why),
            ));
        }
        poller.pause(ctx).await?;
    }
}

/// A failed node that is not up has nothing to lose.
async fn are_gaps_excused(
    host: &HostSteps,
    ctx: &Context,
    inventory: &MemoryInventory,
) -> Result<bool, StepError> {
    if ctx.has_first_start() {
        return Ok(false);
    }
    let down = confirm_down_nodes(host, ctx).await?;
    Ok(inventory.gaps.iter().all(|gap| down.contains(&gap.node)))
}

/// The objects that are known to be there now.
async fn known_objects(host: &HostSteps, ctx: &Context) -> Result<Vec<MemoryObject>, StepError> {
    Ok(list_before_stop(host, ctx).await?.unwrap_or_default().objects)
}

/// Tells whether the rollout was started with `--override memory-loss`.
pub(in crate::steps) fn is_memory_overridden(ctx: &Context) -> bool {
    ctx.plan().is_overridden(VouchedFact::Memory.name())
}

/// The site's limit for queries and for batch jobs, as far as it leaves the step time for the stop.
pub(in crate::steps) fn job_wait_limit(ctx: &Context) -> Duration {
    let extra = Duration::from_millis(ctx.plan().extra_job_wait_ms());
    Duration::from_millis(ctx.plan().job_wait_ms()).min(ctx.remaining() / 4 + extra)
}

/// Waits for the batch jobs that are running now. Later ones do not hold the stop: a stream of
/// short jobs never ends.
pub(in crate::steps) async fn wait_for_jobs(
    host: &HostSteps,
    ctx: &Context,
) -> Result<String, StepError> {
    if !is_before_first_stop(host, ctx).await? || is_memory_overridden(ctx) {
        return Ok(String::new());
    }

    let started_at = ctx.now();
    let limit = job_wait_limit(ctx);
    let awaited_jobs = jobs_at_risk(ctx, &known_objects(host, ctx).await?)?;
    let mut running = awaited_jobs.clone();
    while let Some(job) = running.first() {
        if ctx.now().duration_since(started_at) >= limit {
            let waited = format_duration(millis(limit));
            let jobs = describe(&running);
            let rollout = &ctx.input().rollout;
            let commands = accept_commands(ctx, &running);
            let text = format!(
                "these batch jobs still run after {waited}, so nothing was stopped: {jobs}. When \
                 they have ended: `grayfin rollout retry {rollout}`. To accept the loss: \
                 {commands}"
            );
            return Err(StepError::new(Code::MemoryLoss, text));
        }

        let name = job_label(job, &job.name);
        ctx.report_node(&job.node, &format!("is still running the batch job {name}"));
        ctx.with_deadline(tokio::time::sleep(JOB_POLL_INTERVAL)).await?;
        let current_jobs = jobs_at_risk(ctx, &known_objects(host, ctx).await?)?;
        running.retain(|job| current_jobs.contains(job));
    }

    if awaited_jobs.is_empty() {
        return Ok(String::new());
    }
    let waited = format_duration(millis(ctx.now().duration_since(started_at)));
    Ok(format!("waited {waited} for these batch jobs: {}", describe(&awaited_jobs)))
}

/// Lists the memory-only objects just before the first node stops, and records them for `join`.
/// Fails if the stop would lose one without consent, other than a batch job. Does nothing before
/// later stops.
pub(in crate::steps) async fn judge_before_stop(
    host: &HostSteps,
    ctx: &Context,
) -> Result<(), StepError> {
    if ctx.step() != Step::Quiesce || !is_before_first_stop(host, ctx).await? {
        return Ok(());
    }

    let mut inventory = list_before_stop(host, ctx).await?;
    if let Some(inventory) = &mut inventory
        && ctx.captured(&DOWN)?.is_some()
    {
        // What an undone stop has destroyed is still expected back.
        let expected = ctx.captured(&FIRST_EXPECTED)?.unwrap_or_default();
        inventory.objects.extend(inventory.missing(&expected).into_iter().cloned());
    }
    record_missing(ctx, &[], inventory.as_ref())?;

    let objects = inventory.unwrap_or_default().objects;
    if !is_memory_overridden(ctx) {
        // Only the error matters here: running batch jobs no longer delay the stop.
        jobs_at_risk(ctx, &objects)?;
    }

    let expected = Vec::from_iter(objects.iter().filter(|it| it.survives_restart).cloned());
    if !expected.is_empty() && ctx.captured(&FIRST_EXPECTED)?.is_none() {
        ctx.capture(&FIRST_EXPECTED, &expected)?;
    }
    if recorded_list(ctx)?.as_ref() != Some(&objects) {
        ctx.append_journal(&MEMORY, &objects)?;
    }
    Ok(())
}

/// Tells the coordinator which objects of the plan and of `expected` are absent, so that it does
/// not wait for them.
pub(in crate::steps) fn record_missing(
    ctx: &Context,
    expected: &[MemoryObject],
    inventory: Option<&MemoryInventory>,
) -> Result<(), StepError> {
    // The plan may list an expected object under an older name.
    let planned = MemoryObject::missing(&ctx.host_plan().memory, expected);
    let objects = planned.into_iter().chain(expected).filter(|it| !it.is_one_off_job());
    let missing = inventory.map(|it| it.missing(objects)).unwrap_or_default();
    let mut names = Vec::from_iter(missing.into_iter().map(MemoryObject::loss_name));
    names.sort();
    names.dedup();

    if ctx.read_journal(ctx.step(), &MISSING)?.pop().unwrap_or_default() != names {
        ctx.append_journal(&MISSING, &names)?;
    }
    Ok(())
}

/// Names what the stop has destroyed although nobody accepted it by name.
pub(in crate::steps) fn describe_losses(ctx: &Context) -> Result<String, StepError> {
    let (jobs, others) = split_at_risk(ctx, &recorded_list(ctx)?.unwrap_or_default());
    let mut summaries = Vec::new();
    if !jobs.is_empty() {
        let jobs = describe_all(&jobs).join(", ");
        summaries.push(format!(
            "these batch jobs were running just before the stop, which ends them: {jobs}"
        ));
    }
    if !others.is_empty() {
        summaries.push(format!(
            "lost with the stop, as `--override memory-loss` allows: {}",
            describe(&others)
        ));
    }
    Ok(join_summaries(summaries).0)
}

/// What must be there again after the start. One-off jobs were awaited or named.
pub(in crate::steps) fn expected_objects(ctx: &Context) -> Result<Vec<MemoryObject>, StepError> {
    let mut objects: Vec<MemoryObject> = match recorded_list(ctx)? {
        Some(objects) => objects.into_iter().filter(|it| !it.is_one_off_job()).collect(),
        None => legacy::captured_memory(ctx)?,
    };
    let mut inherited = unfinished_join(ctx)?.memory;
    inherited.retain(|it| !objects.contains(it));
    objects.extend(inherited);
    Ok(objects)
}

fn recorded_list(ctx: &Context) -> Result<Option<Vec<MemoryObject>>, StepError> {
    Ok(ctx.read_journal(Step::Quiesce, &MEMORY)?.pop())
}

/// Whether data or compute nodes run, and this attempt has signalled none. After an undo they are
/// new processes.
pub(in crate::steps) async fn is_before_first_stop(
    host: &HostSteps,
    ctx: &Context,
) -> Result<bool, StepError> {
    if ctx.captured(&DOWN)?.is_some() && recorded_list(ctx)?.is_some() {
        return Ok(false);
    }
    let workers = host.running_nodes(ctx, is_worker_role).await?;
    for process in workers.iter().filter_map(|node| node.process.as_ref()) {
        if is_signalled(ctx, process)? {
            return Ok(false);
        }
    }
    Ok(!workers.is_empty())
}

/// The batch jobs and the other objects that are neither provided for nor accepted by name.
fn split_at_risk(
    ctx: &Context,
    objects: &[MemoryObject],
) -> (Vec<MemoryObject>, Vec<MemoryObject>) {
    let accepted = &ctx.plan().accepted_losses;
    let at_risk =
        objects.iter().filter(|it| !it.survives_restart && !accepted.contains(&it.loss_name()));
    at_risk.cloned().partition(MemoryObject::is_batch_job)
}

/// The batch jobs that a stop would end. Fails if it would lose anything else.
fn jobs_at_risk(ctx: &Context, objects: &[MemoryObject]) -> Result<Vec<MemoryObject>, StepError> {
    let (jobs, others) = split_at_risk(ctx, objects);
    if others.is_empty() {
        return Ok(jobs);
    }
    let names = describe(&others);
    let commands = accept_commands(ctx, &others);
    let text = format!(
        "a restart would lose what is only in memory, so nothing was stopped: {names}. Have \
         startup.dos create it, or remove it, then `grayfin rollout retry {}`. To accept the \
         loss: {commands}",
        ctx.input().rollout
    );
    Err(StepError::new(Code::MemoryLoss, text))
}

/// Names the objects that the message shows. The new rollout's checks list any others.
fn accept_commands(ctx: &Context, objects: &[MemoryObject]) -> String {
    let names: Vec<String> = objects.iter().take(SHOWN_MAX).map(MemoryObject::loss_name).collect();
    ctx.plan().accept_loss_commands(&ctx.input().rollout, &names, grayfin_proto::clock::wall_ms())
}

/// Adds a batch job's user to its name.
fn job_label(object: &MemoryObject, name: &str) -> String {
    object.user.as_ref().map_or_else(|| name.to_owned(), |user| format!("{name} ({user})"))
}

fn describe_all(objects: &[MemoryObject]) -> Vec<String> {
    objects.iter().map(|it| job_label(it, &it.loss_name())).collect()
}

fn describe(objects: &[MemoryObject]) -> String {
    format_names(&describe_all(objects))
}

fn format_names(names: &[String]) -> String {
    let first_names: Vec<&str> = names.iter().take(SHOWN_MAX).map(String::as_str).collect();
    let ellipsis = if names.len() > SHOWN_MAX { ", …" } else { "" };
    format!("{}{ellipsis}", first_names.join(", "))
}
