//! Checks before the stop which in-memory objects a restart would lose, and afterwards which have
//! come back (S13).
//!
//! The coordinator's list may be half a minute old, and a host may wait for its permit for much
//! longer. So the host agent makes its own: once when the host is out of service, to wait for batch
//! jobs, and again with the first permit. `jobs` does the waiting.

use std::time::Duration;

use grayfin_agent_core::entries::MISSING_OBJECTS;
use grayfin_types::{
    Code, NodeAlias,
    host::{MemoryInventory, MemoryObject, ProcessIdentity},
    ids::NodeRole,
    memory::{describe_row_loss, is_row_loss_accepted},
    step::Step,
    vouch::VouchedFact,
};

use crate::{
    step_context::{Context, Key, Poller, StepError},
    step_summary::StepSummary,
    steps::{
        legacy,
        support::{
            common::with_remedy,
            host::HostSteps,
            inheritance::unfinished_join,
            records::{DOWN, MEMORY, is_signalled},
            stop::failed_nodes::confirm_down_nodes,
        },
    },
};

/// How long the query for a node's memory objects is retried: a busy node may be late.
pub(in crate::steps) const TELLS_MEMORY: Duration = Duration::from_secs(30);

/// The processes whose memory the recorded list describes.
const LISTED_PROCESSES: Key<Vec<ProcessIdentity>> = Key::new("listed-processes");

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
    Ok(list_memory(host, ctx, None).await?.map(|inventory| settle(ctx, inventory)))
}

/// A batch job that a stop would end, and that is neither expected back nor given up by name.
#[derive(Debug, Clone)]
pub(in crate::steps) struct RunningJob {
    pub(in crate::steps) object: MemoryObject,
    /// It is younger than `job_wait_ms`.
    pub(in crate::steps) is_young: bool,
}

/// Lists the jobs of the whole host, or of some of its nodes. Fails if a stop would lose rows
/// or another object without consent: an awaited job may have made them.
pub(in crate::steps) async fn running_jobs(
    host: &HostSteps,
    ctx: &Context,
    only: Option<&[NodeAlias]>,
) -> Result<Vec<RunningJob>, StepError> {
    let inventory = list_memory(host, ctx, only).await?.unwrap_or_default();
    ensure_losses_accepted(ctx, &inventory)?;
    Ok(jobs_at_risk(ctx, &inventory))
}

fn jobs_at_risk(ctx: &Context, inventory: &MemoryInventory) -> Vec<RunningJob> {
    if is_memory_overridden(ctx) {
        return Vec::new();
    }
    let is_young = |job: &MemoryObject| {
        let mut listed =
            inventory.objects.iter().filter(|it| it.is_young_job(ctx.plan().job_wait_ms()));
        listed.any(|it| it.node == job.node && it.name == job.name)
    };
    let (jobs, _) = split_at_risk(ctx, &settle(ctx, inventory.clone()).objects);
    jobs.into_iter().map(|object| RunningJob { is_young: is_young(&object), object }).collect()
}

/// Fails if a stop would lose an object other than a batch job, or rows, without consent.
fn ensure_losses_accepted(ctx: &Context, inventory: &MemoryInventory) -> Result<(), StepError> {
    if is_memory_overridden(ctx) {
        return Ok(());
    }
    ensure_objects_accepted(ctx, &settle(ctx, inventory.clone()).objects)?;
    ensure_row_loss_accepted(ctx, &inventory.objects)
}

fn ensure_row_loss_accepted(ctx: &Context, objects: &[MemoryObject]) -> Result<(), StepError> {
    let plan = ctx.plan();
    let consent = plan.accepted_row_loss.as_ref();
    let mut at_risk = Vec::from_iter(objects.iter().filter(|it| it.has_unpersisted_rows()));
    at_risk.retain(|it| !is_row_loss_accepted(it, consent, &plan.accepted_losses));
    at_risk.retain(|it| !plan.predates_consent_for(it));
    if at_risk.is_empty() {
        return Ok(());
    }

    // The digest is of all hosts, so only the coordinator can print the new start.
    let loss = describe_row_loss(&at_risk);
    let command = plan.accept_losses_command();
    let text = format!(
        "the stop was refused, because {loss}. Persist them, or accept the loss with `{command}`"
    );
    Err(StepError::new(Code::RowsInMemory, text))
}

/// Prepares a list for the journal, and marks what `--expect-back` covers.
fn settle(ctx: &Context, mut inventory: MemoryInventory) -> MemoryInventory {
    for object in &mut inventory.objects {
        object.mark_expected_job(&ctx.plan().expected_jobs);
        object.settle(ctx.plan().job_wait_ms());
    }
    if let Some(consent) = &ctx.plan().expected_back {
        consent.mark_expected(&mut inventory.objects);
    }
    inventory
}

async fn list_memory(
    host: &HostSteps,
    ctx: &Context,
    only: Option<&[NodeAlias]>,
) -> Result<Option<MemoryInventory>, StepError> {
    let deadline = ctx.now() + TELLS_MEMORY;
    let mut poller = Poller::default();
    loop {
        let result = ctx.with_deadline(host.nodes(ctx).memory_objects(ctx, only)).await?;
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

/// Tells whether the rollout was started with `--override memory-loss`.
pub(in crate::steps) fn is_memory_overridden(ctx: &Context) -> bool {
    ctx.plan().is_overridden(VouchedFact::Memory.name())
}

/// The site's limit for queries and for batch jobs, as far as it leaves the step time for the stop.
pub(in crate::steps) fn job_wait_limit(ctx: &Context) -> Duration {
    let extra = Duration::from_millis(ctx.plan().extra_job_wait_ms());
    Duration::from_millis(ctx.plan().job_wait_ms()).min(ctx.remaining() / 4 + extra)
}

/// Lists the memory-only objects just before the first node stops, and records them for `join`.
/// Fails if the stop would lose one without consent. Returns the batch jobs that it would end.
pub(in crate::steps) async fn record_before_stop(
    host: &HostSteps,
    ctx: &Context,
) -> Result<Vec<RunningJob>, StepError> {
    let listed = list_memory(host, ctx, None).await?;
    let mut inventory = listed.clone().map(|it| settle(ctx, it));
    if let Some(inventory) = &mut inventory
        && ctx.captured(&DOWN)?.is_some()
    {
        // What an undone stop has destroyed is still expected back.
        let expected = ctx.captured(&FIRST_EXPECTED)?.unwrap_or_default();
        inventory.objects.extend(inventory.missing(&expected).into_iter().cloned());
    }
    record_missing(ctx, &[], inventory.as_ref())?;

    let listed = listed.unwrap_or_default();
    ensure_losses_accepted(ctx, &listed)?;

    let objects = inventory.unwrap_or_default().objects;
    let expected = Vec::from_iter(objects.iter().filter(|it| it.survives_restart).cloned());
    if !expected.is_empty() && ctx.captured(&FIRST_EXPECTED)?.is_none() {
        ctx.capture(&FIRST_EXPECTED, &expected)?;
    }
    if recorded_list(ctx)?.as_ref() != Some(&objects) {
        ctx.append_journal(&MEMORY, &objects)?;
    }

    let members = host.running_nodes(ctx, NodeRole::is_member).await?;
    let processes = Vec::from_iter(members.into_iter().filter_map(|node| node.process));
    if listed_processes(ctx)?.as_ref() != Some(&processes) {
        ctx.append_journal(&LISTED_PROCESSES, &processes)?;
    }
    Ok(jobs_at_risk(ctx, &listed))
}

fn listed_processes(ctx: &Context) -> Result<Option<Vec<ProcessIdentity>>, StepError> {
    Ok(ctx.read_journal(Step::Quiesce, &LISTED_PROCESSES)?.pop())
}

/// Those of `nodes` that have served without a break since the recorded list. One that a watchdog
/// has started again is still loading, and could not be asked. Without a list, each counts.
pub(in crate::steps) async fn undisturbed_nodes(
    host: &HostSteps,
    ctx: &Context,
    nodes: &[NodeAlias],
) -> Result<Vec<NodeAlias>, StepError> {
    let listed = listed_processes(ctx)?;
    let is_listed = |process: &_| listed.as_ref().is_none_or(|it| it.contains(process));
    let mut undisturbed = Vec::new();
    for node in host.running_nodes(ctx, NodeRole::is_member).await? {
        if let Some(process) = node.process.filter(is_listed)
            && nodes.contains(&node.spec.alias)
            && !is_signalled(ctx, &process)?
        {
            undisturbed.push(node.spec.alias);
        }
    }
    Ok(undisturbed)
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
    Ok(StepSummary::from_iter(summaries).to_string())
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

/// Whether controllers, data or compute nodes run, and this attempt has signalled none. After an undo they are
/// new processes.
pub(in crate::steps) async fn is_before_first_stop(
    host: &HostSteps,
    ctx: &Context,
) -> Result<bool, StepError> {
    if ctx.captured(&DOWN)?.is_some() && recorded_list(ctx)?.is_some() {
        return Ok(false);
    }
    let members = host.running_nodes(ctx, NodeRole::is_member).await?;
    for process in members.iter().filter_map(|node| node.process.as_ref()) {
        if is_signalled(ctx, process)? {
            return Ok(false);
        }
    }
    Ok(!members.is_empty())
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

fn ensure_objects_accepted(ctx: &Context, objects: &[MemoryObject]) -> Result<(), StepError> {
    let (_, others) = split_at_risk(ctx, objects);
    if others.is_empty() {
        return Ok(());
    }
    let names = describe(&others);
    let commands = accept_command(ctx);
    let text = format!(
        "a restart would lose what is only in memory, so the stop was refused: {names}. Have \
         startup.dos create it, or remove it, then `grayfin rollout retry {}`. To accept the \
         loss: {commands}",
        ctx.input().rollout
    );
    Err(StepError::new(Code::MemoryLoss, text))
}

pub(in crate::steps) fn accept_command(ctx: &Context) -> String {
    format!("`{}`", ctx.plan().accept_losses_command())
}

/// Adds a batch job's user to its name.
pub(in crate::steps) fn job_label(object: &MemoryObject, name: &str) -> String {
    object.user.as_ref().map_or_else(|| name.to_owned(), |user| format!("{name} ({user})"))
}

fn describe_all(objects: &[MemoryObject]) -> Vec<String> {
    objects.iter().map(|it| job_label(it, &it.loss_name())).collect()
}

pub(in crate::steps) fn describe(objects: &[MemoryObject]) -> String {
    format_names(&describe_all(objects))
}

pub(in crate::steps) fn format_names(names: &[String]) -> String {
    let first_names: Vec<&str> = names.iter().take(SHOWN_MAX).map(String::as_str).collect();
    let ellipsis = if names.len() > SHOWN_MAX { ", …" } else { "" };
    format!("{}{ellipsis}", first_names.join(", "))
}
