//! Subscriptions that were healthy still are, once their node or their publisher is upgraded.

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
};

use grayfin_types::{
    Code, HostId, NodeAlias, ObjectKind, RaftGroupKind,
    caveats::SkipReason,
    host::{HostFacts, NodeSpec, ProcessState},
    ids::NodeRole,
    reason::Reason,
    rollout::{HostPhase, RolloutState},
    subscriptions::{
        SubscriptionHealth, SubscriptionStatus, WINDOW_MS, is_same_topic, publisher_alias,
        publisher_group,
    },
    text::{format_duration, quoted, truncate_foreign},
};

use crate::{
    gates::{
        Gate, GateInput,
        evidence::{EvidenceState, Outcome, Reaction, soak_end_ms, verdict_due_ms},
        remedies::override_verdict,
    },
    state::{
        HostRun, Rollout,
        workload::{FEED_WAIT_MS, LossKind, subscription_name},
    },
};

/// What another host's downtime has caused may show for this long after its end.
const SETTLE_MS: u64 = WINDOW_MS + 15_000;

/// A suspicion extends a soak by at most this time: among many subscriptions, one may always have
/// failed lately.
const EXTENSION_MAX_MS: u64 = 4 * WINDOW_MS;

pub(crate) fn has_upgraded_publisher(input: &GateInput<'_>, topic: &str) -> bool {
    has_publisher_among(input, topic, input.rollout.into_iter().flat_map(Rollout::upgraded_nodes))
}

/// Whether one of `nodes` publishes a topic. For a Raft group, any member counts. If its members
/// are unknown, any data or compute node does.
pub(crate) fn has_publisher_among<'n>(
    input: &GateInput<'_>,
    topic: &str,
    mut nodes: impl Iterator<Item = &'n NodeSpec>,
) -> bool {
    if let Some(publisher) = publisher_alias(topic) {
        return nodes.any(|node| node.alias.as_str() == publisher);
    }

    let groups = input.cluster_facts().ok().and_then(|facts| facts.raft_groups.known());
    let group = groups.into_iter().flatten().find(|group| {
        group.kind == RaftGroupKind::Streaming && publisher_group(topic) == Some(group.id.as_str())
    });
    nodes.any(|node| match group {
        Some(group) => group.members.contains(&node.alias),
        None => matches!(node.role, NodeRole::DataNode | NodeRole::ComputeNode),
    })
}

/// Finds the present status of each of a node's earlier `topics`, also under a new name.
pub(crate) fn find_statuses<'t, 'f>(
    facts: &'f HostFacts,
    node: &NodeAlias,
    topics: &'t BTreeSet<String>,
) -> BTreeMap<&'t str, &'f SubscriptionStatus> {
    let mut found = BTreeMap::new();
    let mut new_statuses = Vec::new();
    let statuses = facts.workload.subscriptions.iter();
    // Exact names are matched first, so that a new name cannot take the place of a subscription
    // that still exists.
    for status in statuses.filter(|it| it.node == *node) {
        match topics.get(&status.topic) {
            Some(topic) => found.extend([(topic.as_str(), status)]),
            None => new_statuses.push(status),
        }
    }

    for status in new_statuses {
        let object = facts.known_memory().iter().find(|it| it.name == status.topic);
        let peers = object.map_or(&[][..], |it| &it.publisher_peers);
        let mut unmatched = topics.iter().filter(|it| !found.contains_key(it.as_str()));
        if let Some(topic) = unmatched.find(|it| is_same_topic(it, &status.topic, peers)) {
            found.insert(topic.as_str(), status);
        }
    }
    found
}

fn is_running(facts: &HostFacts, node: &NodeAlias) -> bool {
    facts.nodes.iter().any(|it| it.spec.alias == *node && it.process != ProcessState::Absent)
}

/// Whether the facts have all subscriptions of a node, so that any other is gone.
pub(crate) fn are_all_listed(facts: &HostFacts, node: &NodeAlias) -> bool {
    let is_in_inventory = facts.memory.known().is_some()
        || facts.partial_memory.as_ref().is_some_and(|inventory| {
            !inventory.gaps.iter().any(|it| it.node == *node && it.kind == ObjectKind::Subscription)
        });
    let is_sampled = !facts.workload.unread_subscriptions.contains(node);
    is_running(facts, node) && is_in_inventory && is_sampled
}

pub(super) fn assess<'a>(input: &GateInput<'a>) -> Vec<Outcome<'a>> {
    let Some(rollout) = input.rollout else { return Vec::new() };
    let mut outcomes = Vec::new();
    for (host, workload) in &rollout.workloads {
        let Some(run) = rollout.host(host) else { continue };
        for (node, topics) in &workload.baseline.subscriptions {
            let subscriber = Subscriber { input, rollout, run, node, is_settled: OnceCell::new() };
            outcomes.extend(subscriber.assess(topics));
        }
    }
    outcomes
}

/// A node that had healthy subscriptions.
struct Subscriber<'i, 'a> {
    input: &'i GateInput<'a>,
    rollout: &'a Rollout,
    run: &'a HostRun,
    node: &'a NodeAlias,
    is_settled: OnceCell<bool>,
}

impl<'a> Subscriber<'_, 'a> {
    fn assess(&self, topics: &BTreeSet<String>) -> Vec<Outcome<'a>> {
        let Self { input, node, run, .. } = *self;
        let is_upgraded = self.rollout.upgraded_hosts().any(|it| it.host == run.host);
        let is_judged = |topic: &&String| {
            (is_upgraded || has_upgraded_publisher(input, topic))
                && !run.was_gone_before_stop(&self.object_name(topic))
        };
        let facts = input.host_facts(&run.host);
        let statuses = facts.as_ref().map(|it| find_statuses(it, node, topics)).unwrap_or_default();
        let judged = Vec::from_iter(
            topics.iter().filter(is_judged).map(|it| (it, statuses.get(it.as_str()).copied())),
        );

        let is_broken = |status: &SubscriptionStatus| {
            matches!(status.health, SubscriptionHealth::Failing | SubscriptionHealth::Stuck)
        };
        let broken = Vec::from_iter(judged.iter().filter_map(|it| it.1).filter(|it| is_broken(it)));
        let failure = failure_reason(input, &broken).filter(|_| self.is_settled());

        let judge = |topic: &str, status: Option<&SubscriptionStatus>| match (status, &failure) {
            (None, _) => self.judge_unlisted(topic, &facts),
            (Some(status), Some(why)) if is_broken(status) => {
                EvidenceState::Fails(why.clone(), Reaction::Wait)
            }
            (Some(status), _) if status.health == SubscriptionHealth::Healthy => {
                EvidenceState::Works
            }
            (Some(status), _) => self.suspect(&status.topic),
        };
        let outcomes = judged.into_iter().map(|(topic, status)| Outcome {
            object: Some(self.object_name(topic)),
            ..Outcome::of_node(node, judge(topic, status))
        });
        outcomes.collect()
    }

    fn object_name(&self, topic: &str) -> String {
        subscription_name(self.node, topic)
    }

    fn is_settled(&self) -> bool {
        *self.is_settled.get_or_init(|| is_settled(self.input, &self.run.host))
    }

    fn judge_unlisted(&self, topic: &str, facts: &Result<&HostFacts, Reason>) -> EvidenceState {
        let Self { input, run, node, .. } = *self;
        let is_given_up = is_given_up(input, run, &self.object_name(topic));
        let is_dead = input.state.hosts.get(&run.host).is_none_or(|it| it.declared_dead.is_some());
        if is_dead || run.may_be_down() || facts.as_ref().is_ok_and(|it| !is_running(it, node)) {
            return EvidenceState::NotChecked(SkipReason::NodeUnavailable);
        }

        match facts {
            Ok(facts) if are_all_listed(facts, node) && is_given_up => EvidenceState::GivenUp,
            Ok(facts) if are_all_listed(facts, node) => self.judge_gone(topic),
            // Counters that vanish end no failure.
            _ if let Some(failure) = self.reported_failure(topic) => failure,
            Ok(_) => EvidenceState::NotChecked(SkipReason::Unreadable),
            Err(why) => EvidenceState::Suspect(why.clone()),
        }
    }

    fn reported_failure(&self, topic: &str) -> Option<EvidenceState> {
        if self.rollout.pending_losses.get(&self.object_name(topic)) == Some(&LossKind::Gone) {
            return Some(loss(self.rollout, self.node, topic, LossKind::Gone));
        }
        let mut reasons = self.rollout.waiting.iter().chain(&self.rollout.halt.causes);
        let why =
            reasons.find(|it| it.code == Code::SubscriptionFails && it.is_about(self.node))?;
        Some(EvidenceState::Fails(why.clone(), Reaction::Wait))
    }

    fn judge_gone(&self, topic: &str) -> EvidenceState {
        let Self { input, rollout, run, .. } = *self;
        // An inherited baseline may be weeks old. It is renewed before the first host.
        let is_outdated = !rollout.has_begun() && !rollout.plan.soak_first.contains(&run.host);
        if is_outdated || rollout.is_repairing() {
            return EvidenceState::NotChecked(SkipReason::ToleratedSilence);
        }

        // During its own host's soak, a startup script may still create it.
        let is_soaking = run.phase() == HostPhase::Recovering && soak_end_ms(input).is_none();
        let is_reported = rollout.pending_losses.contains_key(&self.object_name(topic));
        if is_reported || (!is_soaking && self.is_settled()) {
            loss(rollout, self.node, topic, LossKind::Gone)
        } else {
            self.suspect(topic)
        }
    }

    fn suspect(&self, topic: &str) -> EvidenceState {
        let extension_ms =
            verdict_due_ms(self.input).map(|ms| self.input.now_ms.saturating_sub(ms));
        if extension_ms >= Some(EXTENSION_MAX_MS) {
            return EvidenceState::NotChecked(SkipReason::Inconclusive);
        }

        let topic = quoted(topic);
        let evidence = format!(
            "the subscription {topic} has just failed or stalled, so it is watched for longer"
        );
        let remedy = "that takes two minutes at most";
        EvidenceState::Suspect(Reason::new(Code::NodeProbed, self.node.as_str(), evidence, remedy))
    }
}

/// Whether an operator has accepted the loss of a host's object.
pub(super) fn is_given_up(input: &GateInput<'_>, run: &HostRun, name: &String) -> bool {
    input.rollout.is_some_and(|it| it.caveats.given_up.contains(name))
        || run.missing_objects.contains(name)
        || input.accepted_losses.contains(name)
}

/// The failure of a subscription that is gone or silent.
pub(super) fn loss(
    rollout: &Rollout,
    node: &NodeAlias,
    topic: &str,
    kind: LossKind,
) -> EvidenceState {
    let topic = quoted(topic);
    let evidence = match kind {
        LossKind::Gone => format!("the subscription {topic} was healthy before, and is gone"),
        LossKind::Silent => {
            format!("the subscription {topic} got messages before the last stop, and gets none now")
        }
    };

    let id = &rollout.id;
    let limit = format_duration(FEED_WAIT_MS);
    let remedy = if rollout.state == RolloutState::Running && !rollout.is_resting() {
        format!(
            "it continues when the feed is back, and halts after {limit}. Only if you accept the \
             loss: `grayfin rollout resume {id}`"
        )
    } else {
        "start its feed, or subscribe again".to_owned()
    };
    let why = Reason::new(Code::FeedStopped, node.as_str(), evidence, remedy);
    EvidenceState::Fails(why, Reaction::AwaitFeed(kind))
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
    let failing = assess(input).into_iter().filter(|it| it.evidence.failure().is_some());
    failing.filter_map(|it| it.node.cloned()).collect()
}

/// Whether the input's hosts have subscriptions whose counters or flow are not reported. These
/// never enter a baseline, so no outcome speaks of them.
pub(super) fn has_unjudged(input: &GateInput<'_>) -> bool {
    let workloads = input.hosts.iter().filter_map(|host| input.workload(host));
    workloads.flat_map(|it| &it.subscriptions).any(|it| it.flow.is_none())
        || unjudged_note(input, input.hosts).is_some()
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
        let is_unread = |node: &&NodeAlias| facts.workload.unread_subscriptions.contains(*node);
        nodes.extend(subscribers.filter(is_unread).map(NodeAlias::as_str));
    }
    let nodes = Vec::from_iter(nodes).join(", ");
    (!nodes.is_empty()).then(|| {
        format!("the subscriptions of `{nodes}` are not checked: their counters cannot be read")
    })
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
