//! The invariants of every state. Checked in tests, in the simulator, and after each command in
//! production (the driver reports a violation and stops deciding).
//!
//! Every host agent that connects causes a command, so a check must not iterate over all hosts: its
//! cost must scale with the work in progress, not with the fleet. A finished rollout can no longer
//! change, except by being evicted.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    ClusterId, HostId, OrderNumber, RolloutId, Token,
    rollout::{HostPhase, RolloutState},
};

use crate::state::{HostLock, LockStage, OrderEntry, OrderKind, Registration, Rollout, State};

/// The invariants, one line each.
pub const ALL: &[(&str, &str)] = &[
    ("I1", "no cluster is covered by two locks (S1)"),
    ("I2", "a lock is in force only when every host agent asked has promised (S2)"),
    ("I3", "the last token never decreases, and no lock or order carries a larger one (S2)"),
    (
        "I4",
        "a finished rollout has no lock; only closes, canary stops and what ends a broken lock \
         stay",
    ),
    ("I5", "a plan names each host once"),
    ("I6", "order numbers grow within an outbox and never pass the last one given"),
    ("I7", "a rollout's events are numbered without a gap from 1"),
    ("I8", "work is ordered under a lock in force, or to bring up the host of a broken one (S3)"),
    ("I9", "at most one host of a rollout is in turn, and a lock exists exactly then"),
    ("I10", "a cluster has at most one unfinished rollout"),
    ("I11", "no host is worked on before the baseline was taken (S7)"),
    ("I12", "only a disturbed host has a permit, and it keeps its lock (S3)"),
];

/// An invariant that does not hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The invariant's number, such as `I4`.
    pub id: &'static str,
    /// What was seen.
    pub detail: String,
}

/// Collects violated invariants of the replicated state.
struct InvariantChecker {
    violations: Vec<Violation>,
}

impl InvariantChecker {
    fn expect(&mut self, id: &'static str, holds: bool, detail: impl FnOnce() -> String) {
        if !holds {
            self.violations.push(Violation { id, detail: detail() });
        }
    }
}

/// Checks the invariants of a single state.
pub fn check_invariants(state: &State) -> Vec<Violation> {
    let mut checker = InvariantChecker { violations: Vec::new() };
    check_locks(state, &mut checker);
    check_outboxes(state, &mut checker);
    check_rollouts(state, &mut checker);
    checker.violations
}

/// Checks the transition from a state whose last fencing token was `before`.
pub fn check_transition(before: Token, state: &State) -> Vec<Violation> {
    let mut checker = InvariantChecker { violations: Vec::new() };
    checker.expect("I3", state.last_token >= before, || {
        format!("the last token went from {before} to {}", state.last_token)
    });
    checker.violations
}

fn check_locks(state: &State, checker: &mut InvariantChecker) {
    let mut covered: BTreeMap<&ClusterId, &HostLock> = BTreeMap::new();
    for (cluster, lock) in &state.locks {
        if lock.stage != LockStage::Acquiring {
            for covered_cluster in &lock.covers {
                let other = covered.insert(covered_cluster, lock);
                checker.expect("I1", other.is_none(), || {
                    format!("locks on `{}` and {other:?} cover the same cluster", lock.host)
                });
            }
            let has_all_promises = lock.promises.iter().all(|p| p.promised);
            checker.expect("I2", has_all_promises, || {
                format!("token {} is in force without all promises", lock.token)
            });
        }

        checker.expect("I3", lock.token <= state.last_token, || {
            format!("fencing token {} is beyond {}", lock.token, state.last_token)
        });

        let rollout = state.rollouts.get(&lock.rollout);
        let has_owner = rollout.is_some_and(|rollout| {
            &rollout.cluster == cluster
                && !rollout.state.is_final()
                && rollout.host(&lock.host).is_some_and(|run| run.token == Some(lock.token))
        });
        checker.expect("I9", has_owner, || {
            format!("the lock on `{}` belongs to no host in turn", lock.host)
        });
    }
}

fn check_outboxes(state: &State, checker: &mut InvariantChecker) {
    for registration in state.hosts.with_orders() {
        for (cluster, outbox) in &registration.outboxes {
            let mut previous = OrderNumber(0);
            for order in &outbox.pending {
                checker.expect(
                    "I6",
                    order.number > previous && order.number <= outbox.last,
                    || format!("order {} to `{}` is out of turn", order.number, registration.host),
                );
                previous = order.number;
                check_pending_order(state, registration, cluster, order, checker);
            }
        }
    }
}

/// Checks that a work order has a lock (I8), and that no order outlives its rollout (I4).
fn check_pending_order(
    state: &State,
    registration: &Registration,
    cluster: &ClusterId,
    order: &OrderEntry,
    checker: &mut InvariantChecker,
) {
    let is_work = matches!(
        order.kind,
        OrderKind::Run
            | OrderKind::Retry
            | OrderKind::Undo
            | OrderKind::Abort
            | OrderKind::LeaveDown
            | OrderKind::Vouch
    );
    let is_in_force = state.locks.get(cluster).is_some_and(|lock| {
        lock.token == order.token
            && lock.host == registration.host
            && lock.stage != LockStage::Acquiring
    });
    let is_for_broken_lock = state.broken.iter().any(|lock| {
        lock.token == order.token
            && lock.host == registration.host
            && matches!(order.kind, OrderKind::Abort | OrderKind::Retry | OrderKind::LeaveDown)
    });
    checker.expect("I8", !is_work || is_in_force || is_for_broken_lock, || {
        format!("order {} to `{}` has no lock in force", order.number, registration.host)
    });

    let has_ended = state.rollouts.get(&order.rollout).is_none_or(|r| r.state.is_final());
    let reads_back = order.kind == OrderKind::CanaryCheck
        && state.rollouts.get(&order.rollout).is_some_and(Rollout::has_unverified_rows);
    let may_stay = is_for_broken_lock
        || reads_back
        || matches!(order.kind, OrderKind::Close | OrderKind::CanaryStop | OrderKind::Acknowledge);
    checker.expect("I4", !has_ended || may_stay, || {
        format!("order {} to `{}` outlived its rollout", order.number, registration.host)
    });
}

fn check_rollouts(state: &State, checker: &mut InvariantChecker) {
    let mut busy_clusters = BTreeSet::new();
    let locks: BTreeMap<&RolloutId, &HostLock> =
        state.locks.values().map(|lock| (&lock.rollout, lock)).collect();
    for rollout in state.rollouts.values() {
        let is_hashed = !rollout.last_hash.is_empty() || rollout.last_seq.0 == 0;
        checker.expect("I7", is_hashed, || {
            format!("rollout `{}` has events without a hash", rollout.id)
        });

        let lock = locks.get(&rollout.id).copied();
        if rollout.state.is_final() {
            checker.expect("I4", lock.is_none(), || {
                format!("rollout `{}` is {} and holds a host", rollout.id, rollout.state)
            });
            continue;
        }

        let planned_hosts: BTreeSet<&HostId> = rollout.plan.hosts.iter().map(|h| &h.host).collect();
        let expected_runs = if rollout.plan.kind().is_turn() { 1 } else { planned_hosts.len() };
        let names_each_host_once =
            planned_hosts.len() == rollout.plan.hosts.len() && expected_runs == rollout.hosts.len();
        checker.expect("I5", names_each_host_once, || {
            format!("rollout `{}` names a host twice", rollout.id)
        });
        let is_first_in_cluster = busy_clusters.insert(&rollout.cluster);
        checker.expect("I10", is_first_in_cluster, || {
            format!("`{}` has two unfinished rollouts", rollout.cluster)
        });

        check_runs_against_lock(rollout, lock, checker);
    }
}

/// Checks that the hosts of an unfinished rollout are in phases that its lock and baseline allow.
fn check_runs_against_lock(
    rollout: &Rollout,
    lock: Option<&HostLock>,
    checker: &mut InvariantChecker,
) {
    let current_runs: Vec<_> = rollout.hosts.iter().filter(|h| h.is_current()).collect();
    let is_consistent = match (lock, current_runs.as_slice()) {
        (None, []) => true,
        (Some(lock), [run]) => lock.host == run.host && run.token == Some(lock.token),
        (Some(_), _) | (None, [_, ..]) => false,
    };
    checker.expect("I9", is_consistent, || {
        let hosts: Vec<_> = current_runs.iter().map(|h| h.host.as_str()).collect();
        format!("rollout `{}` has {hosts:?} in turn with lock {lock:?}", rollout.id)
    });

    let is_working = rollout.hosts.iter().any(|h| matches!(h.phase(), HostPhase::Working { .. }));
    checker.expect("I11", !is_working || rollout.baseline.is_some(), || {
        format!("rollout `{}` works without a baseline", rollout.id)
    });
    for run in rollout.hosts.iter().filter(|h| h.is_disturbed()) {
        let is_in_force =
            lock.is_some_and(|lock| lock.host == run.host && lock.stage != LockStage::Acquiring);
        checker.expect("I12", is_in_force, || {
            format!("`{}` is disturbed without a lock in force", run.host)
        });
    }

    let is_locked_at_end = rollout.state == RolloutState::Verifying && lock.is_some();
    checker.expect("I4", !is_locked_at_end, || {
        format!("rollout `{}` is at its final check and holds a host", rollout.id)
    });
}
