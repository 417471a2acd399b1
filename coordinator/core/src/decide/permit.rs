//! The response to a host agent that wants to take nodes down (Commitment).

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    ClusterId, Code, HostId, NodeAlias, Token,
    cluster::ClusterNode,
    ids::NodeRole,
    reason::Reason,
    rollout::RolloutState,
    rule::{rule_enforced, test_breaks_rule},
};

use crate::{
    advice::{
        operator_actions::{self, Work},
        temporary_settings::missing_protection,
        turns,
    },
    apply::locks,
    gates::{self, GateInput, GatePhase},
    state::{
        HostLock, LockStage, Rollout, State,
        code_policy::code_policy,
        commands::{Cmd, PermitDecision},
    },
    view::{View, cluster::ClusterView},
};

/// A host agent's request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    pub cluster: ClusterId,
    /// The requesting host, as its certificate names it.
    pub host: HostId,
    /// The lock's fencing token.
    pub token: Token,
    /// The request's number.
    pub request: u64,
    /// The nodes that would go down now.
    pub nodes: Vec<NodeAlias>,
}

/// The response to a permit request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Permit {
    /// True if the nodes may be stopped now.
    pub allowed: bool,
    /// The reasons for a denial.
    pub reasons: Vec<Reason>,
    /// The only objection is that something is currently unknown. Send no response, and evaluate
    /// again after more observations. The host agent retries automatically.
    pub wait: bool,
    /// The command to commit before responding; the response is then the command's own
    /// [`crate::Response::Permit`]. `None` if there is no such lock: send the refusal as it
    /// is.
    pub record: Option<Cmd>,
}

/// Decides a permit request. The driver confirms its leadership (a linearizable read) before it
/// calls this.
pub fn permit(state: &State, view: &View, request: &Request, now_ms: u64) -> Permit {
    let lock = state.locks.get(&request.cluster).filter(|lock| {
        lock.token == request.token && lock.host == request.host && lock.stage == LockStage::Held
    });
    let rollout = lock.and_then(|lock| state.rollouts.get(&lock.rollout));
    let (Some(lock), Some(rollout)) = (lock, rollout) else {
        let why =
            denial_reason(request, "no lock with this fencing token is in force on this host");
        return Permit { allowed: false, reasons: vec![why], wait: false, record: None };
    };

    let stale_ledger = state.hosts.get(&request.host).and_then(|e| e.stale_ledger.as_ref());
    let reasons = if let Some(why) = stale_ledger {
        vec![denial_reason(
            request,
            &format!("its host agent is read-only until it is readmitted: {why}"),
        )]
    } else if let Some(why) = locks::outdated_reason(state, lock) {
        vec![denial_reason(request, &why)]
    } else {
        evaluate(state, view, lock, rollout, request, now_ms)
    };

    let record = Cmd::Permit(PermitDecision {
        rollout: rollout.id.clone(),
        host: request.host.clone(),
        token: request.token,
        request: request.request,
        action: describe_action(rollout, request),
        allowed: reasons.is_empty(),
        reasons: reasons.clone(),
    });

    // A new leader learns of the replicas only some seconds after it has heard from their nodes.
    let is_scan_premature =
        view.clusters.get(&request.cluster).is_some_and(ClusterView::is_scan_premature);
    let may_clear = |why: &Reason| {
        is_transient(view, &request.cluster, why)
            || (is_scan_premature
                && matches!(why.code, Code::ReplicaAtRisk | Code::ReplicasMissing))
    };
    let wait = !reasons.is_empty() && reasons.iter().all(may_clear);
    Permit { allowed: reasons.is_empty(), reasons, wait, record: Some(record) }
}

/// Whether a reason is worth waiting out. After a failover, during an election, or when another
/// host agent becomes the observer, facts are missing for seconds and windows are not computed yet.
/// A denial would make the host agent undo what it has stopped.
fn is_transient(view: &View, cluster: &ClusterId, reason: &Reason) -> bool {
    if reason.code == Code::WindowClosed {
        let are_windows_known = view.fleet.openings.contains_key(cluster);
        return !are_windows_known;
    }
    code_policy(reason.code).clears_in_seconds
}

/// Why the rollout's state allows no stop; `None` if it allows one.
fn rollout_state_denial(rollout: &Rollout, request: &Request) -> Option<Reason> {
    match rollout.state {
        RolloutState::Paused if test_breaks_rule("pause-lets-host-finish") => {
            Some(denial_reason(request, "the rollout is paused"))
        }
        RolloutState::Running | RolloutState::Paused => None,
        RolloutState::Aborting if test_breaks_rule("abort-stops-nothing-more") => None,
        RolloutState::Aborting => {
            let remedy = "the host agent brings back what it stopped";
            let host = request.host.to_string();
            Some(Reason::new(Code::Aborted, host, "the rollout was aborted", remedy))
        }
        RolloutState::Staging
        | RolloutState::Halted
        | RolloutState::Verifying
        | RolloutState::Succeeded
        | RolloutState::Incomplete
        | RolloutState::Aborted
        | RolloutState::Failed => {
            Some(denial_reason(request, &format!("the rollout is {}", rollout.state)))
        }
    }
}

/// Denies a request that names no node, or a node of another host.
fn foreign_nodes_denial(request: &Request, host_nodes: &BTreeSet<NodeAlias>) -> Option<Reason> {
    let foreign_nodes: Vec<_> = request
        .nodes
        .iter()
        .filter(|n| !host_nodes.contains(*n))
        .map(|n| format!("`{n}`"))
        .collect();
    if !request.nodes.is_empty() && foreign_nodes.is_empty() {
        return None;
    }
    let evidence = format!("it asked for nodes that are not its own: {}", foreign_nodes.join(", "));
    let remedy = "see the host agent's configuration";
    Some(Reason::new(Code::BadRequest, request.host.to_string(), evidence, remedy))
}

/// Whether Grayfin has yet to stop a node of the host that serves clients. The DolphinDB agent,
/// which is stopped first, serves none.
fn is_first_stop(
    input: &GateInput<'_>,
    rollout: &Rollout,
    request: &Request,
    host_nodes: &BTreeSet<NodeAlias>,
) -> bool {
    let nodes = input.nodes().unwrap_or_default();
    let serves_clients = |alias: &&NodeAlias| {
        !nodes.iter().any(|n| n.spec.alias == **alias && n.spec.role == NodeRole::DdbAgent)
    };
    let are_serving_nodes_up = input
        .live_nodes()
        .is_ok_and(|alive| host_nodes.iter().filter(serves_clients).all(|n| alive.contains(n)));
    // Some of its nodes may be down though Grayfin has stopped none yet: they died, or somebody
    // stopped them.
    let is_disturbed = rollout.host(&request.host).is_none_or(|run| run.is_disturbed());
    !is_disturbed
        || (are_serving_nodes_up && !follows_data_nodes(nodes, host_nodes, &request.nodes))
}

/// Returns the reasons against a request under a lock that is in force.
fn evaluate(
    state: &State,
    view: &View,
    lock: &HostLock,
    rollout: &Rollout,
    request: &Request,
    now_ms: u64,
) -> Vec<Reason> {
    if let Some(why) = rollout_state_denial(rollout, request) {
        return vec![why];
    }

    let mut input =
        GateInput::for_rollout(state, view, rollout, GatePhase::Permit, Some(&lock.host), now_ms);
    let host_nodes = match input.nodes_of(&request.host) {
        Ok(nodes) => nodes,
        Err(why) => return vec![why],
    };
    if let Some(why) = foreign_nodes_denial(request, &host_nodes) {
        return vec![why];
    }

    // Before the first node that serves clients goes down, nothing else in the cluster may be down.
    // Afterwards only S4 counts: a denial causes an undo, which disturbs clients as well.
    let is_first_stop = is_first_stop(&input, rollout, request, &host_nodes);
    if is_first_stop {
        input.phase = GatePhase::FirstPermit;
    }

    let mut reasons = gates::failures(&gates::evaluate_all(&input));
    reasons.extend(turns::unrenewed_reason(view, rollout, now_ms));
    if is_first_stop && rule_enforced("promise-gone-with-ledger") {
        reasons.extend(lost_promises(state, lock));
    }
    // Since the grant, a controller may have restarted, or the settings may have been dropped
    // because the host was left alone and is being retried.
    let lacks_permit = rollout
        .host(&request.host)
        .is_some_and(|run| run.last_go.as_ref().is_none_or(|last_permit| !last_permit.allowed));
    if (is_first_stop || lacks_permit) && rule_enforced("settings-before-stop") {
        reasons.extend(missing_protection(state, view, rollout, lock.token, now_ms));
    }
    reasons
}

/// Returns whether the requested nodes are controllers of a host whose data and compute nodes are
/// stopped before them. The last probe may still have seen those nodes up.
fn follows_data_nodes(
    nodes: &[ClusterNode],
    host_nodes: &BTreeSet<NodeAlias>,
    requested: &[NodeAlias],
) -> bool {
    let role = |alias: &NodeAlias| {
        nodes.iter().find(|node| node.spec.alias == *alias).map(|node| node.spec.role)
    };
    let is_worker =
        |alias: &NodeAlias| matches!(role(alias), Some(NodeRole::DataNode | NodeRole::ComputeNode));
    host_nodes.iter().any(is_worker)
        && !requested.iter().any(is_worker)
        && requested.iter().any(|alias| role(alias) == Some(NodeRole::Controller))
}

/// A host agent that lost its ledger has forgotten its promise (S2). It could obey another copy of
/// these coordinators.
pub(crate) fn lost_promises(state: &State, lock: &HostLock) -> Vec<Reason> {
    let mut required = locks::required_promises(state, &lock.host, &lock.covers);
    // A host may have promised for several clusters.
    required.dedup_by(|(a, _), (b, _)| a == b);
    let promises = required.iter();
    promises
        .filter_map(|(peer, cluster)| {
            operator_actions::read_only_reason(state, cluster, peer, Work::WithoutLock)
        })
        .collect()
}

fn denial_reason(request: &Request, evidence: &str) -> Reason {
    Reason::new(
        Code::NoPermit,
        request.host.to_string(),
        evidence,
        "the host agent brings back what it stopped; `grayfin lock show` says which lock is in \
         force",
    )
}

/// Describes what would go down: `data node node43`, `controller HActl43`.
fn describe_action(rollout: &Rollout, request: &Request) -> String {
    let host_plan = rollout.plan.host(&request.host);
    let roles: BTreeMap<&NodeAlias, NodeRole> =
        host_plan.iter().flat_map(|h| &h.nodes).map(|n| (&n.alias, n.role)).collect();
    let descriptions: Vec<String> = request
        .nodes
        .iter()
        .map(|alias| match roles.get(alias) {
            Some(role) => format!("{role} {alias}"),
            None => alias.to_string(),
        })
        .collect();
    descriptions.join(", ")
}
