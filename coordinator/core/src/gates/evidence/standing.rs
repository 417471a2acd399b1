//! The urgent failures that stand: those that are seen now, and those on record that no fresh
//! result has ended.

use grayfin_types::{
    Code, HostId, NodeAlias,
    reason::Reason,
    rollout::{HostPhase, RolloutState},
    text::join_names,
};

use crate::{
    gates::{
        Gate, GateInput,
        evidence::{Aspect, EvidenceState, Reaction, assess},
    },
    state::{
        Rollout,
        code_policy::{Urgency, code_policy},
    },
    view::View,
};

/// For how long after an abort a stopped feed or a failed script stays urgent. No host has failed
/// by them, so nothing that an operator types would end that.
const WATCH_MS: u64 = 3_600_000;

#[derive(Debug)]
pub(crate) struct StandingFailure {
    pub(crate) code: Code,
    /// The failed host that has it on record.
    pub(crate) host: Option<HostId>,
    pub(crate) node: Option<NodeAlias>,
    pub(crate) text: String,
}

impl StandingFailure {
    fn new(why: &Reason, node: Option<&NodeAlias>) -> Self {
        let text = format!("{}: {}", why.subject, why.evidence);
        Self { code: why.code, host: None, node: node.cloned(), text }
    }
}

/// The rollout of `input` is the latest of its cluster, and may have ended.
pub(crate) fn urgent_failures(input: &GateInput<'_>) -> Vec<StandingFailure> {
    let Some(rollout) = input.rollout else { return Vec::new() };
    let mut failures = seen_failures(input, rollout);
    failures.extend(halt_failures(input, rollout));
    failures.extend(aborted_script_failure(input, rollout));

    for record in input.state.failed_hosts(input.cluster) {
        for entry in record.entries() {
            let node = entry.node.as_ref();
            if stands(input, entry.code, Some(&entry.host), node) {
                failures.push(StandingFailure {
                    code: entry.code,
                    host: Some(entry.host.clone()),
                    node: node.cloned(),
                    text: entry.describe(),
                });
            }
        }
    }

    // A halt has given its reasons, which may take many lines.
    let halt_reasons = rollout.halt.causes.iter().cloned().chain(rollout.halt.reason.clone());
    for why in halt_reasons.filter(|_| rollout.state == RolloutState::Halted) {
        for failure in failures.iter_mut().filter(|it| it.code == why.code) {
            why.code.title().clone_into(&mut failure.text);
        }
    }
    failures
}

/// Whether a rollout's stopped feeds and failed scripts still count.
pub(crate) fn is_watched(view: &View, rollout: &Rollout) -> bool {
    rollout.ended_ms.is_none_or(|at_ms| view.fleet.wall_ms.saturating_sub(at_ms) < WATCH_MS)
}

/// An abort ends the halt for a startup script, but does not run the rest of that script.
fn aborted_script_failure(input: &GateInput<'_>, rollout: &Rollout) -> Option<StandingFailure> {
    let is_aborted = matches!(rollout.state, RolloutState::Aborting | RolloutState::Aborted);
    let nodes = join_names(&rollout.caveats.failed_scripts);
    let has_halted = rollout.halt.at_ms.is_some();
    (is_aborted && has_halted && !nodes.is_empty() && is_watched(input.view, rollout)).then(|| {
        let text = format!("a startup script has failed on `{nodes}`");
        StandingFailure { code: Code::StartupScriptFailed, host: None, node: None, text }
    })
}

fn seen_failures(input: &GateInput<'_>, rollout: &Rollout) -> Vec<StandingFailure> {
    // After a rollout, the site changes its subscriptions as it likes.
    let has_ended = rollout.state.is_final();
    let has_stopped_feeds = !rollout.pending_losses.is_empty() && is_watched(input.view, rollout);
    if !rollout.plan.kind().controls_nodes() || (has_ended && !has_stopped_feeds) {
        return Vec::new();
    }
    let soaking = rollout.current_host().filter(|run| run.phase() == HostPhase::Recovering);
    let hosts = soaking.map_or(&[][..], |run| std::slice::from_ref(&run.host));
    let input = GateInput { hosts, ..*input };

    // The wait for a feed is not urgent. Its halt is, and so is an abort in either.
    let has_wait_ended = rollout.is_halted_by_feeds()
        || !matches!(rollout.state, RolloutState::Running | RolloutState::Halted);
    let aspects = [Aspect::Subscriptions, Aspect::Feeds, Aspect::Memory];
    let outcomes = aspects.into_iter().flat_map(|aspect| assess(&input, aspect));
    outcomes
        .filter(|it| {
            if !matches!(it.evidence, EvidenceState::Fails(_, Reaction::AwaitFeed(_))) {
                return !has_ended;
            }
            has_wait_ended
                && it.object.as_ref().is_some_and(|name| rollout.pending_losses.contains_key(name))
        })
        .filter_map(|it| Some(StandingFailure::new(it.evidence.failure()?, it.node)))
        .filter(|it| it.code != Code::NotRestored)
        .collect()
}

fn halt_failures(input: &GateInput<'_>, rollout: &Rollout) -> Vec<StandingFailure> {
    if rollout.state.is_final() {
        return Vec::new();
    }
    // A reason that fails no host is never among the causes.
    let mut causes = rollout.halt.causes.clone();
    causes
        .extend(rollout.halt.reason.clone().filter(|why| code_policy(why.code).failure.is_none()));

    let nodes = || rollout.plan.hosts.iter().flat_map(|it| &it.nodes).map(|it| &it.alias);
    // After a failed step, only the host agent knows what is missing.
    let host = rollout.last_started_host().filter(|_| !rollout.has_failed_start());
    let failures = causes.iter().filter_map(|why| {
        let node = nodes().find(|node| why.is_about(node));
        stands(input, why.code, host, node).then(|| StandingFailure::new(why, node))
    });
    failures.collect()
}

/// Whether a failure on record is urgent, and its own probe has not shown that it is over.
fn stands(
    input: &GateInput<'_>,
    code: Code,
    host: Option<&HostId>,
    node: Option<&NodeAlias>,
) -> bool {
    let policy = code_policy(code);
    // Lost rows are urgent until they are acknowledged, which their own record tells.
    if policy.urgency == Urgency::CanWait || policy.check() == Some(Gate::Canary) {
        return false;
    }

    // Each feed is judged by itself, among the failures that are seen.
    if code == Code::FeedStopped {
        return false;
    }

    // The health's table of nodes ends failed queries and writes, node by node.
    if matches!(policy.check(), Some(Gate::Serves | Gate::AcceptsWrites)) {
        return true;
    }

    let input = GateInput { hosts: host.map_or(&[], std::slice::from_ref), ..*input };
    let aspect = policy.check().and_then(|check| Aspect::of(check).next());
    let mut outcomes = aspect.map(|it| assess(&input, it)).unwrap_or_default();
    outcomes.retain(|it| it.node.is_none() || node.is_none() || it.node == node);
    outcomes.is_empty() || !outcomes.iter().all(|it| it.evidence.is_resolved())
}
