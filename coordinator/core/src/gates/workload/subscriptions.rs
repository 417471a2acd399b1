//! The check that subscriptions which were healthy before still are, once their node or their
//! publisher is upgraded (S7).

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    Code, HostId, NodeAlias, ObjectKind, RaftGroupKind,
    ids::NodeRole,
    reason::Reason,
    rollout::HostPhase,
    subscriptions::{
        SubscriptionHealth, SubscriptionStatus, WINDOW_MS, is_same_topic, publisher_alias,
        publisher_group,
    },
    text::{quoted, truncate_foreign},
};

use crate::{
    gates::{Gate, GateInput, GatePhase, GateResult, GateVerdict, remedies::override_verdict},
    state::Rollout,
};

/// What another host's downtime has caused may show for this long after its end.
const SETTLE_MS: u64 = WINDOW_MS + 15_000;

/// A suspicion extends a soak by at most this time: among many subscriptions, one may always have
/// failed lately.
const EXTENSION_MAX_MS: u64 = 4 * WINDOW_MS;

/// The judged subscriptions that were healthy before, and are not now.
#[derive(Debug, Default)]
struct Regressions<'a> {
    confirmed: BTreeMap<&'a NodeAlias, Vec<&'a SubscriptionStatus>>,
    suspected: BTreeMap<&'a NodeAlias, &'a SubscriptionStatus>,
}

/// Whether a subscription's publisher is upgraded. If that is a Raft group, one upgraded member is
/// enough. If its members are unknown, any upgraded data or compute node is.
pub(crate) fn has_upgraded_publisher(input: &GateInput<'_>, status: &SubscriptionStatus) -> bool {
    let mut upgraded = input.rollout.into_iter().flat_map(Rollout::upgraded_nodes);
    if let Some(publisher) = publisher_alias(&status.topic) {
        return upgraded.any(|node| node.alias.as_str() == publisher);
    }

    let groups = input.cluster_facts().ok().and_then(|facts| facts.raft_groups.known());
    let group = groups.into_iter().flatten().find(|group| {
        group.kind == RaftGroupKind::Streaming
            && publisher_group(&status.topic) == Some(group.id.as_str())
    });
    upgraded.any(|node| match group {
        Some(group) => group.members.contains(&node.alias),
        None => matches!(node.role, NodeRole::DataNode | NodeRole::ComputeNode),
    })
}

/// Finds the subscriptions that were healthy, and no longer are after an upgrade of either end.
fn find_regressions<'a>(input: &GateInput<'a>) -> Regressions<'a> {
    let mut regressions = Regressions::default();
    let Some(rollout) = input.rollout else { return regressions };
    for (host, workload) in &rollout.workloads {
        let is_upgraded = rollout.upgraded_hosts().any(|run| run.host == *host);
        let was_healthy = |status: &&SubscriptionStatus| {
            let mut topics =
                workload.baseline.subscriptions.get(&status.node).into_iter().flatten();
            topics.any(|topic| is_same_topic(topic, &status.topic))
                && (is_upgraded || has_upgraded_publisher(input, status))
        };

        let statuses = input.workload(host).into_iter().flat_map(|facts| &facts.subscriptions);
        let is_settled = std::cell::LazyCell::new(|| is_settled(input, host));
        for status in
            statuses.filter(|it| it.health != SubscriptionHealth::Healthy).filter(was_healthy)
        {
            if status.health != SubscriptionHealth::Suspect && *is_settled {
                regressions.confirmed.entry(&status.node).or_default().push(status);
            } else {
                regressions.suspected.entry(&status.node).or_insert(status);
            }
        }
    }
    regressions
}

/// Whether no node of another host is down, or was until a moment ago. An election is shorter than
/// [`WINDOW_MS`].
fn is_settled(input: &GateInput<'_>, host: &HostId) -> bool {
    let is_other_host_down = input.rollout.is_some_and(|rollout| {
        let since_ms = input.view.turns.get(&rollout.id).and_then(|it| it.since_ms);
        let is_recent =
            since_ms.is_some_and(|at_ms| input.now_ms.saturating_sub(at_ms) < SETTLE_MS);
        let other = rollout.current_host().filter(|run| run.host != *host);
        other.is_some_and(|run| {
            run.may_be_down() || run.phase() == HostPhase::Recovering && is_recent
        })
    });
    !is_other_host_down && Gate::NodesUp.evaluate(input).is_pass()
}

pub(in crate::gates) fn failing_nodes(input: &GateInput<'_>) -> BTreeSet<NodeAlias> {
    find_regressions(input).confirmed.into_keys().cloned().collect()
}

/// Names the nodes of these hosts that have subscriptions, and do not report their counters.
pub(crate) fn unjudged_note<'a>(
    input: &GateInput<'_>,
    hosts: impl IntoIterator<Item = &'a HostId>,
) -> Option<String> {
    let mut nodes = BTreeSet::new();
    for facts in hosts.into_iter().filter_map(|host| input.host_facts(host).ok()) {
        let subscribers = facts
            .known_memory()
            .iter()
            .filter(|it| it.kind == ObjectKind::Subscription)
            .map(|it| &it.node);
        let is_unread = |node: &&NodeAlias| {
            facts.workload.as_ref().is_none_or(|it| it.unread_subscriptions.contains(*node))
        };
        nodes.extend(subscribers.filter(is_unread).map(NodeAlias::as_str));
    }
    let nodes = Vec::from_iter(nodes).join(", ");
    (!nodes.is_empty()).then(|| {
        format!(
            "the subscriptions of `{nodes}` are not judged: their counters cannot be read, or the \
             host agent is too old"
        )
    })
}

/// Subscriptions that were healthy still are, after the upgrade of either end.
pub(in crate::gates) fn subscriptions(input: &GateInput<'_>) -> GateResult {
    let Some(rollout) = input.rollout else { return Ok(GateVerdict::default()) };
    if input.phase != GatePhase::After && input.host().is_some_and(|host| input.is_repair(host)) {
        return Ok(GateVerdict::excused());
    }

    let note = unjudged_note(input, rollout.upgraded_hosts().map(|run| &run.host));
    let mut verdict = GateVerdict { note, ..GateVerdict::default() };
    let Regressions { confirmed, suspected } = find_regressions(input);
    confirmed
        .values()
        .filter_map(|statuses| failure_reason(input, statuses))
        .for_each(|reason| verdict.wait(reason));

    // A suspicion counts only once the soak's time is up: it delays the end, without a restart.
    let soaked_ms = input.view.soaks.get(&rollout.id).and_then(crate::view::Soak::soaked_ms);
    let extension_ms = soaked_ms.and_then(|ms| ms.checked_sub(input.policy.soak_ms));
    if input.phase == GatePhase::After && extension_ms.is_some_and(|ms| ms < EXTENSION_MAX_MS) {
        for (node, status) in suspected {
            let topic = quoted(&status.topic);
            let evidence = format!(
                "the subscription {topic} has just failed or stalled, so it is watched for longer"
            );
            verdict.wait(Reason::new(
                Code::NodeProbed,
                node.as_str(),
                evidence,
                "that takes two minutes at most",
            ));
        }
    }
    Ok(verdict)
}

fn failure_reason(input: &GateInput<'_>, statuses: &[&SubscriptionStatus]) -> Option<Reason> {
    let (status, others) = statuses.split_first()?;
    let topic = quoted(&status.topic);
    let mut evidence = vec![if status.health == SubscriptionHealth::Stuck {
        format!(
            "the subscription {topic} was healthy before, and is stuck: its queue has grown, and \
             it processes nothing"
        )
    } else {
        format!("the subscription {topic} was healthy before, and keeps failing")
    }];
    if !status.last_error.is_empty() {
        let error = quoted(&truncate_foreign(&status.last_error));
        evidence.push(format!("its last error is {error}"));
    }
    let omitted = others.len();
    if omitted > 0 {
        evidence.push(format!("and {omitted} more like this"));
    }

    let commands = override_verdict(input, Gate::Subscriptions);
    let remedy = format!(
        "see `getStreamingStat().subWorkers` on that node; it continues when the subscription \
         works again. {commands}"
    );
    Some(Reason::new(Code::SubscriptionFails, status.node.as_str(), evidence.join("; "), remedy))
}
