//! Compares what a host's nodes hold in memory with the list from before the stop (S13).

use std::{collections::BTreeSet, time::Duration};

use grayfin_types::{
    Code,
    host::{MemoryInventory, MemoryObject},
    memory::describe_objects,
    rule::check_rule,
    text::{join_names, pluralize},
};

use super::STARTUP_SCRIPT_WAIT;
use crate::{
    step_context::{Context, Key, Poller, StepError},
    steps::support::{
        common::is_worker_role,
        host::HostSteps,
        start::{start_logs::StartProgress, startup_scripts::read_script_runs},
        stop::memory::{
            TELLS_MEMORY, expected_objects, is_memory_overridden, memory_objects, record_missing,
        },
    },
};

/// How often the objects that are still awaited are reported.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// The poll interval for the memory objects of nodes that still run a startup script: they are
/// busy.
const SCRIPT_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The losses that were reported to an operator.
const REPORTED_LOST: Key<Vec<String>> = Key::new("told-lost");

/// Those of them that a retry has given up.
const GIVEN_UP: Key<Vec<String>> = Key::new("told-lost-meant");

/// S13: every memory-only object is back, or its loss was accepted by name, or by a retry after it
/// was reported. Returns a summary of what stays missing.
pub(super) async fn ensure_nothing_lost(
    host: &HostSteps,
    ctx: &Context,
) -> Result<String, StepError> {
    let expected = expected_objects(ctx)?;
    if expected.is_empty() && ctx.host_plan().memory.iter().all(MemoryObject::is_one_off_job) {
        return Ok(String::new());
    }

    let (inventory, script_runs) = wait_for_objects(host, ctx, &expected).await?;
    let Some(inventory) = inventory else { return Ok(String::new()) };
    let lost = unaccepted_losses(&expected, &inventory, &ctx.plan().accepted_losses);
    if !lost.is_empty() && !is_memory_overridden(ctx) {
        let names = Vec::from_iter(lost.iter().map(|it| it.loss_name()));
        if !is_given_up(ctx, &names)? {
            ctx.append_journal(&REPORTED_LOST, &names)?;
            return Err(loss_error(host, ctx, &lost, &inventory, script_runs).await);
        }
    }

    record_missing(ctx, &expected, Some(&inventory))?;
    let missing = inventory.missing(&expected);
    if missing.is_empty() {
        return Ok(String::new());
    }
    let names = describe_objects(missing.into_iter().map(MemoryObject::loss_name));
    Ok(format!("stayed missing from memory: {names}"))
}

/// Waits until the objects are back, or their time is up. Returns the last list, and whether a
/// script still runs.
async fn wait_for_objects(
    host: &HostSteps,
    ctx: &Context,
    expected: &[MemoryObject],
) -> Result<(Option<MemoryInventory>, bool), StepError> {
    let next_deadline = || ctx.now() + STARTUP_SCRIPT_WAIT.min(ctx.remaining() / 2);
    let mut deadline = next_deadline();
    let mut next_report = ctx.now() + REPORT_INTERVAL;
    let mut script_runs = false;
    let mut poller = Poller::default();
    let mut progress = StartProgress::new(ctx, ctx.remaining());

    loop {
        let inventory = memory_objects(host, ctx).await;
        let awaited = inventory.iter().flatten();
        let awaited = Vec::from_iter(
            awaited.flat_map(|it| unaccepted_losses(expected, it, &ctx.plan().accepted_losses)),
        );
        if inventory.is_ok() && awaited.is_empty() {
            return Ok((inventory?, script_runs));
        }
        if !awaited.is_empty() && ctx.now() >= next_report {
            next_report = ctx.now() + REPORT_INTERVAL;
            report_awaited(ctx, &awaited);
        }

        if inventory.is_err() || ctx.now() >= deadline {
            let script_ran = script_runs;
            script_runs = is_script_running(host, ctx, &mut progress).await?;
            let has_time = ctx.remaining() > TELLS_MEMORY * 2;
            let may_still_appear = script_ran || script_runs;
            if !has_time || !may_still_appear {
                return Ok((inventory?, script_runs));
            }
            // A script's last objects, or the next script, may appear a moment after it ends.
            deadline = next_deadline();
        }

        if script_runs {
            ctx.with_deadline(tokio::time::sleep(SCRIPT_POLL_INTERVAL)).await?;
        } else {
            poller.pause(ctx).await?;
        }
    }
}

fn report_awaited(ctx: &Context, awaited: &[&MemoryObject]) {
    let count = pluralize(awaited.len(), "object");
    let names = describe_objects(awaited.iter().map(|it| it.loss_name()));
    let message = format!("waiting for {count} to come back in memory: {names}");
    ctx.report_problem(StepError::new(Code::AwaitingObjects, message));
}

/// Whether all of it was reported before, and an operator retries.
fn is_given_up(ctx: &Context, lost: &[String]) -> Result<bool, StepError> {
    let is_listed = |key: &Key<Vec<String>>| -> Result<bool, StepError> {
        let names =
            BTreeSet::from_iter(ctx.read_journal(ctx.step(), key)?.pop().unwrap_or_default());
        Ok(lost.iter().all(|name| names.contains(name)))
    };
    if is_listed(&GIVEN_UP)? {
        return Ok(true);
    }
    let is_retry = ctx.is_ordered() && is_listed(&REPORTED_LOST)?;
    if is_retry {
        ctx.append_journal(&GIVEN_UP, &lost.to_vec())?;
    }
    Ok(is_retry)
}

async fn loss_error(
    host: &HostSteps,
    ctx: &Context,
    lost: &[&MemoryObject],
    inventory: &MemoryInventory,
    script_runs: bool,
) -> StepError {
    let (absent, unpersisted) = MemoryObject::split_missing(lost, &inventory.objects);
    let mut sentences = Vec::new();
    if !absent.is_empty() {
        let count = pluralize(absent.len(), "object");
        let names = describe_objects(absent.iter().map(|it| it.loss_name()));
        sentences.push(format!("{count} did not come back after the restart: {names}"));
    }
    if !unpersisted.is_empty() {
        let count = pluralize(unpersisted.len(), "object");
        let names = describe_objects(unpersisted.iter().map(|it| it.loss_name()));
        let scripts = host.nodes(ctx).scripts_creating(&unpersisted).await;
        let scripts = join_names(scripts.iter().map(|it| it.display()));
        let scripts = if scripts.is_empty() { "startup.dos" } else { &scripts };
        sentences.push(format!("{count} came back without persistence: {names}"));
        sentences.push(format!("Let `{scripts}` persist them, also on the other hosts"));
    }

    let remedy = if script_runs {
        "A startup script still runs: wait for its end, then retry. What is still missing then is \
         given up"
    } else if absent.is_empty() {
        "Persist them again, then retry. A retry accepts them as they are, on this host only"
    } else {
        "Create them again, then retry. A retry gives up what is still missing, on this host only"
    };
    sentences.push(remedy.to_owned());
    StepError::new(ctx.plan().code_for_missing(lost, &inventory.objects), sentences.join(". "))
}

/// Whether a startup script still runs. Some take half an hour, and until they finish a node has no
/// scheduled jobs.
async fn is_script_running(
    host: &HostSteps,
    ctx: &Context,
    progress: &mut StartProgress,
) -> Result<bool, StepError> {
    let mut busy_nodes = Vec::new();
    for node in host.local_nodes(ctx, is_worker_role).await? {
        if read_script_runs(host, ctx, &node).await?.iter().any(|it| it.state.is_open()) {
            busy_nodes.push(node);
        }
    }
    progress
        .report_if_due(ctx, busy_nodes.iter().map(|node| (node, "its startup script still runs")));
    Ok(!busy_nodes.is_empty())
}

/// Objects that are missing and whose loss nobody accepted.
fn unaccepted_losses<'a>(
    expected: &'a [MemoryObject],
    inventory: &MemoryInventory,
    accepted: &[String],
) -> Vec<&'a MemoryObject> {
    let mut missing = inventory.missing(expected);
    missing.retain(|it| !check_rule("loss-noticed", accepted.contains(&it.loss_name())));
    missing
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_memory_object_counts_as_lost_unless_accepted() {
        let object = |name: &str| MemoryObject {
            node: "node43".parse().unwrap(),
            kind: "stream_table".into(),
            name: name.into(),
            survives_restart: false,
            user: None,
            age_ms: None,
            publisher_peers: Vec::new(),
            unpersisted: None,
            is_persisted: None,
        };
        let before = [object("a"), object("b"), object("c")];
        let accepted = ["node43/stream_table/b".to_owned()];
        assert_eq!(
            unaccepted_losses(&before, &MemoryInventory::complete(vec![object("a")]), &accepted),
            [&object("c")]
        );
        assert!(
            unaccepted_losses(&[], &MemoryInventory::complete(before.to_vec()), &[]).is_empty()
        );
    }

    #[test]
    fn a_subscription_that_is_named_after_its_raft_group_now_is_the_same() {
        let subscription = |name: &str| MemoryObject {
            node: "node43".parse().unwrap(),
            kind: "subscription".into(),
            name: name.into(),
            survives_restart: false,
            user: None,
            age_ms: None,
            publisher_peers: Vec::new(),
            unpersisted: None,
            is_persisted: None,
        };
        let before = [
            subscription("10.0.0.1:8902:node43/trades/agg"),
            subscription("10.0.0.1:8902:node43/quotes/agg"),
        ];
        let now = [subscription("prod_2/trades/agg"), subscription("10.0.0.2:8902:x/quotes/agg")];
        assert_eq!(
            unaccepted_losses(&before, &MemoryInventory::complete(now.to_vec()), &[]),
            [&before[1]]
        );
    }
}
