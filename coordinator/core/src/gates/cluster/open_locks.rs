//! The check that no other host of a cluster is locked, or was left down.

use std::collections::BTreeSet;

use grayfin_types::{ClusterId, Code, HostId, Remedy, Token, reason::Reason, rule::rule_enforced};

use crate::{
    advice::{operator_actions, turns},
    apply::locks,
    gates::{Findings, GateInput, GatePhase, GateResult},
    state::{Registration, State},
    view::View,
};

/// No other lock is open, and no other host is left down, in any cluster that the hosts serve.
#[expect(clippy::unnecessary_wraps, reason = "the signature of all checks")]
pub(in crate::gates) fn locks_closed(input: &GateInput<'_>) -> GateResult {
    // Only clusters of the hosts in question count. Other machines may be held for their own
    // clusters.
    let hosts = input.hosts.iter();
    let mut covered: BTreeSet<_> =
        hosts.flat_map(|host| locks::covered_clusters(input.state, host, input.cluster)).collect();
    covered.insert(input.cluster.clone());

    let mut findings = Findings::default();
    check_reported_locks(input, &covered, &mut findings);
    check_left_down_hosts(input, &covered, &mut findings);
    check_conflicting_lock(input, &covered, &mut findings);
    Ok(findings)
}

/// Adds to `verdict` the locks that host agents report as open, except this rollout's own.
fn check_reported_locks(
    input: &GateInput<'_>,
    covered: &BTreeSet<ClusterId>,
    findings: &mut Findings,
) {
    let rollout_lock = input.rollout.and_then(|rollout| input.state.lock_of(&rollout.id));
    for cluster in covered {
        for registration in input.state.hosts_of(cluster) {
            let Some(token) = input.view.open_lock(&registration.host, cluster) else { continue };
            let is_rollout_lock = rollout_lock
                .is_some_and(|lock| lock.host == registration.host && lock.token == token);
            if is_rollout_lock {
                continue;
            }

            match unknown_lock(input.state, input.view, cluster, registration) {
                // The pending readmission will close the lock.
                Some(why) if registration.readmission.is_some() => findings.wait(why),
                Some(why) => findings.block_at_start(input, why),
                None => {
                    for why in known_lock_reasons(input, cluster, &registration.host, token) {
                        findings.wait(why);
                    }
                }
            }
        }
    }
}

/// Adds to `verdict` the hosts that are left down, and do not go next.
fn check_left_down_hosts(
    input: &GateInput<'_>,
    covered: &BTreeSet<ClusterId>,
    findings: &mut Findings,
) {
    for (cluster, record) in input.state.left_down_hosts(covered) {
        // A plan puts a host first only if its own cluster has left it down. A host that another
        // cluster has left down is sure to go next only if no other host is to be stopped.
        let is_next = input.hosts.contains(&record.failure.host)
            && (cluster == input.cluster || input.hosts.len() == 1);
        if !is_next && rule_enforced("left-down-host-first") {
            let mut why =
                crate::advice::failures::left_down_reason(input.state, cluster, &record.failure);
            // The repair is a new rollout of that cluster, so it cannot start before this one has
            // ended.
            if let Some(rollout) = input.rollout.filter(|it| it.cluster == *cluster) {
                why.remedy =
                    why.remedy.wrap(|it| format!("`grayfin rollout abort {}`; {it}", rollout.id));
            }
            findings.block_at_start(input, why);
        }
    }
}

/// Adds a wait if another rollout has locked a host that serves one of the `covered` clusters.
fn check_conflicting_lock(
    input: &GateInput<'_>,
    covered: &BTreeSet<ClusterId>,
    findings: &mut Findings,
) {
    if let Some(other) = locks::conflicting_lock(input.state, input.cluster, covered)
        && input.phase != GatePhase::Start
    {
        let shared = covered.intersection(&other.covers).next().unwrap_or(input.cluster);
        findings.wait(Reason::new(
            Code::LockOpen,
            other.host.to_string(),
            format!(
                "rollout {} works on this host. It and the next one serve `{shared}`, and two \
                 hosts of a cluster are never down at once",
                other.rollout
            ),
            format!(
                "it continues when that host is done: `grayfin rollout watch {}`",
                other.rollout
            ),
        ));
    }
}

fn describe_lock(cluster: &ClusterId, token: Token) -> String {
    format!("its host agent still works for {cluster} under fencing token {token}")
}

/// Explains a lock that the coordinators hold or have just seen closed.
fn known_lock_reasons(
    input: &GateInput<'_>,
    cluster: &ClusterId,
    host: &HostId,
    token: Token,
) -> Vec<Reason> {
    let lock_open =
        |evidence, remedy| vec![Reason::new(Code::LockOpen, host.as_str(), evidence, remedy)];
    if !input.state.knows_lock(host, token) {
        let evidence =
            format!("its host agent has just closed the lock with fencing token {token}");
        return lock_open(evidence, operator_actions::reprobe_remedy(Some(host)));
    }

    if let Some(turn) = turns::find_lent_turn(input.state, token) {
        return turns::taken_reasons(input.view, turn, input.now_ms);
    }
    let remedy = Remedy::automatic("it ends automatically when the host is up and checked")
        .then("`grayfin lock show` says more");
    lock_open(describe_lock(cluster, token), remedy)
}

/// Explains an open lock that the coordinators do not know, as after a restore. Only an operator
/// can close it.
pub(crate) fn unknown_lock(
    state: &State,
    view: &View,
    cluster: &ClusterId,
    registration: &Registration,
) -> Option<Reason> {
    let host = &registration.host;
    let token = view.open_lock(host, cluster).filter(|token| !state.knows_lock(host, *token))?;
    let agent_status = view.facts(host, cluster).map(|it| &it.value.agent_status);
    // The close is reported immediately, but the facts show it only after the next probe.
    let is_outdated =
        agent_status.is_none_or(|it| it.ledger_position < registration.ledger_position);
    let was_just_closed =
        token == registration.allocated && is_outdated && registration.stale_ledger.is_none();
    if was_just_closed {
        return None;
    }

    let lock_open =
        |evidence, remedy| Some(Reason::new(Code::LockOpen, host.as_str(), evidence, remedy));
    if let Some(tool) = agent_status.and_then(|it| it.lent_to.as_ref()) {
        let evidence = format!(
            "it is lent to `{tool}` under fencing token {token}, which the coordinators do not \
             know"
        );
        return lock_open(evidence, operator_actions::unknown_turn_remedy(cluster, host));
    }
    let evidence = format!(
        "{works}, which the coordinators do not know",
        works = describe_lock(cluster, token)
    );
    lock_open(evidence, operator_actions::unknown_lock_remedy(cluster, host))
}
