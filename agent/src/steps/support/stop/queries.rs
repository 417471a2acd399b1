//! Waits for running queries before the stop. A query never keeps a host from going down.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use grayfin_types::{
    host::NodeSpec,
    text::{format_duration, millis, quoted, truncate_foreign},
};

use crate::{
    probe::RunningQuery,
    step_context::{Context, StepError},
    step_summary::StepSummary,
    steps::support::{
        common::{format_aliases, is_worker_role},
        host::HostSteps,
        stop::memory::{is_before_first_stop, job_wait_limit},
    },
};

/// A query that ends within this time is not mentioned.
const SHORT_QUERY: Duration = Duration::from_secs(1);

/// How long a query is awaited on a node that has stopped listing them.
const UNREAD_LIST_TIMEOUT: Duration = Duration::from_secs(10);

/// The bounds of the backoff between two lists.
const POLL_MIN: Duration = Duration::from_millis(10);
const POLL_MAX: Duration = Duration::from_secs(1);

/// Waits for the queries that are running now. Later ones do not extend the wait.
pub(in crate::steps) async fn wait_for_queries(
    host: &HostSteps,
    ctx: &Context,
) -> Result<String, StepError> {
    let nodes = nodes_to_wait_for(host, ctx).await?;
    let started = ctx.now();
    let initial = ctx.with_deadline(host.nodes(ctx).running_queries(&nodes)).await?;
    let limit = job_wait_limit(ctx);
    let long_queries =
        wait_until_ended(host, ctx, &nodes, initial.queries, SHORT_QUERY.min(limit)).await?;

    let mut summaries = Vec::new();
    if let Some(query) = long_queries.first().filter(|_| limit > SHORT_QUERY) {
        let user = quoted(&truncate_foreign(&query.user));
        let time = format_duration(millis(limit));
        ctx.report_node(
            &query.node,
            &format!("is still running a query of {user}, which gets up to {time}"),
        );
        let users = describe(&long_queries);
        wait_until_ended(host, ctx, &nodes, long_queries, limit.saturating_sub(SHORT_QUERY))
            .await?;
        let waited = format_duration(millis(ctx.now().duration_since(started)));
        summaries.push(format!("waited {waited} for the queries of {users}"));
    }

    if !initial.unread.is_empty() {
        let nodes = format_aliases(&initial.unread);
        summaries
            .push(format!("the queries on {nodes} are not checked: their list cannot be read"));
    }
    Ok(StepSummary::from_iter(summaries).to_string())
}

/// Names the users whose queries the stop is about to end.
pub(in crate::steps) async fn describe_cut_off(
    host: &HostSteps,
    ctx: &Context,
) -> Result<String, StepError> {
    let nodes = nodes_to_wait_for(host, ctx).await?;
    let running = ctx.with_deadline(host.nodes(ctx).running_queries(&nodes)).await?;
    let long_queries = wait_until_ended(host, ctx, &nodes, running.queries, SHORT_QUERY).await?;
    if long_queries.is_empty() {
        return Ok(String::new());
    }
    let users = describe(&long_queries);
    Ok(format!("the stop has cut off the queries of {users}"))
}

/// None on a failed host, or once a node has been signalled.
async fn nodes_to_wait_for(host: &HostSteps, ctx: &Context) -> Result<Vec<NodeSpec>, StepError> {
    if ctx.plan().failed_hosts.contains(&ctx.host_plan().host)
        || !is_before_first_stop(host, ctx).await?
    {
        return Ok(Vec::new());
    }
    Ok(host.running_nodes(ctx, is_worker_role).await?.into_iter().map(|node| node.spec).collect())
}

/// Waits until these queries have ended, and returns those that still run at the limit.
async fn wait_until_ended(
    host: &HostSteps,
    ctx: &Context,
    nodes: &[NodeSpec],
    mut queries: BTreeSet<RunningQuery>,
    limit: Duration,
) -> Result<BTreeSet<RunningQuery>, StepError> {
    let deadline = ctx.now() + limit;
    let mut backoff = POLL_MIN;
    let mut last_complete = ctx.now();
    while !queries.is_empty() && ctx.now() < deadline {
        ctx.with_deadline(tokio::time::sleep_until(deadline.min(ctx.now() + backoff))).await?;
        backoff = POLL_MAX.min(backoff * 2);

        let running = ctx.with_deadline(host.nodes(ctx).running_queries(nodes)).await?;
        if queries.iter().all(|query| !running.unread.contains(&query.node)) {
            last_complete = ctx.now();
        }

        // A busy node may fail to list its queries; assume for a while that they still run. The
        // first, short wait assumes nothing, because its queries include our own listing call.
        let keeps_unread =
            limit > SHORT_QUERY && ctx.now().duration_since(last_complete) < UNREAD_LIST_TIMEOUT;
        queries.retain(|query| {
            running.queries.contains(query)
                || (keeps_unread && running.unread.contains(&query.node))
        });
    }
    Ok(queries)
}

/// Lists queries by user and node, such as `ann (node1), bob (node1, 2×)`.
fn describe(queries: &BTreeSet<RunningQuery>) -> String {
    let mut counts: BTreeMap<_, usize> = BTreeMap::new();
    for query in queries {
        *counts.entry((&query.user, &query.node)).or_default() += 1;
    }

    let names: Vec<String> = counts
        .into_iter()
        .map(|((user, node), count)| {
            if count == 1 {
                format!("{user} ({node})")
            } else {
                format!("{user} ({node}, {count}×)")
            }
        })
        .collect();
    quoted(&truncate_foreign(&names.join(", ")))
}
