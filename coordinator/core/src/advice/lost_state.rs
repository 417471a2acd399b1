//! Whether a host whose ledger was lost may be readmitted, and what it still lacks (S8).

use grayfin_types::{
    ClusterId, Code, HostId, Token,
    host::{HostFacts, ProcessState},
    plan::Policy,
    reason::{Observed, Reason},
    text::format_duration,
};

use crate::{
    advice::operator_actions::{self, reprobe_remedy, start_agent_remedy},
    state::{
        Registration, State,
        commands::{Control, ControlAction, Response},
    },
    view::View,
};

/// Checks whether a host can be readmitted now. Returns the operator action to propose, or the
/// reasons against it. Before it applies the action, the host agent itself verifies that nothing it
/// began is still running.
pub fn check_readmission(
    state: &State,
    view: &View,
    cluster: &ClusterId,
    host: &HostId,
    now_ms: u64,
) -> Result<ControlAction, Vec<Reason>> {
    let registration = state.hosts.get(host).filter(|e| e.clusters.contains(cluster));
    let Some(registration) = registration else {
        return Err(vec![Reason::new(
            Code::NoSuchObject,
            host.to_string(),
            format!("no host agent `{host}` of cluster `{cluster}` is enrolled"),
            "`grayfin hosts` lists all",
        )]);
    };
    let Some(connection) = view.hosts.get(host).and_then(|h| h.connection.as_ref()) else {
        return Err(vec![disconnected_reason(state, host, "so the state of its nodes is unknown")]);
    };

    let mut blockers = Vec::new();
    // One ledger serves all clusters of the machine, so it may have forgotten work in any of them.
    for cluster in &registration.clusters {
        blockers.extend(unproven_nodes(view, registration, cluster, now_ms));
    }

    // The coordinators may have been restored too. Then only the other host agents know which
    // tokens the lost ledger may have promised (S2).
    let mut floor = state.last_token;
    for peer in peer_agents(state, registration) {
        match token_floor(view, peer) {
            Some(peer_floor) => floor = floor.max(peer_floor),
            None => {
                blockers.push(disconnected_reason(
                    state,
                    &peer.host,
                    "so the fencing tokens that it refuses are unknown",
                ));
            }
        }
    }
    if !blockers.is_empty() {
        return Err(blockers);
    }

    let closes = registration.clusters.iter().find_map(|cluster| view.open_lock(host, cluster));
    let host = host.clone();
    let ledger = connection.ledger_id.clone();
    Ok(ControlAction::Readmit { host, ledger, fenced_up_to: floor, closes })
}

pub fn readmission_refusal(host: &HostId, blockers: &[Reason]) -> Response {
    let code = blockers.first().map_or(Code::FactUnknown, |why| why.code);
    let descriptions: Vec<String> = blockers
        .iter()
        .map(|why| format!("`{}`: {}; {}", why.subject, why.evidence, why.remedy))
        .collect();
    Response::refused(
        code,
        format!("`{host}` cannot be readmitted yet: {}", descriptions.join("; ")),
    )
}

/// Returns the other host agents that share a cluster with this one.
fn peer_agents<'a>(
    state: &'a State,
    registration: &'a Registration,
) -> impl Iterator<Item = &'a Registration> {
    state.hosts.values().filter(|e| {
        e.host != registration.host
            && e.declared_dead.is_none()
            && !e.clusters.is_disjoint(&registration.clusters)
    })
}

/// Returns the largest token that a connected host agent refuses or works under.
fn token_floor(view: &View, registration: &Registration) -> Option<Token> {
    let fences = &view.hosts.get(&registration.host)?.connection.as_ref()?.fences;
    let floors =
        fences.values().map(|fence| fence.fenced_up_to.max(fence.open_lock.unwrap_or_default()));
    floors.max()
}

/// Returns the reasons why a host's nodes in one cluster are not proven to be up.
fn unproven_nodes(
    view: &View,
    registration: &Registration,
    cluster: &ClusterId,
    now_ms: u64,
) -> Vec<Reason> {
    let host = &registration.host;
    let limit_ms = Policy::default().fact_age_max_ms;
    let facts = view.facts(host, cluster);
    let Some(facts) = facts.filter(|facts| now_ms.saturating_sub(facts.at_ms) <= limit_ms) else {
        return vec![Reason::new(
            Code::FactStale,
            host.to_string(),
            format!("its host agent has not probed `{cluster}` for {}", format_duration(limit_ms)),
            reprobe_remedy(Some(host)),
        )];
    };
    node_down_reasons(&facts.value)
}

fn node_down_reasons(facts: &HostFacts) -> Vec<Reason> {
    let host = &facts.host;
    let mut reasons = Vec::new();
    let mut report_down = |alias: &str, evidence: String| {
        let remedy = format!("start `{alias}` on `{host}` and see its log, then readmit the host");
        reasons.push(Reason::new(Code::NodeDown, alias.to_owned(), evidence, remedy));
    };

    if facts.nodes.is_empty() {
        report_down(host.as_str(), "its configuration names no node".to_owned());
    }
    for node in &facts.nodes {
        let alias = node.spec.alias.as_str();
        match (&node.process, &node.version) {
            (ProcessState::Running(_), Observed::Known(_)) => {}
            (ProcessState::Running(_), Observed::Unknown(why)) => {
                report_down(alias, format!("it does not answer: {why}"));
            }
            (ProcessState::Absent, _) => {
                report_down(alias, format!("it has {}", node.no_process_message()));
            }
            (ProcessState::Unknown(why), _) => report_down(alias, format!("it may not run: {why}")),
        }
    }
    reasons
}

fn disconnected_reason(state: &State, host: &HostId, consequence: &str) -> Reason {
    Reason::new(
        Code::AgentMissing,
        host.to_string(),
        format!("its host agent is not connected, {consequence}"),
        format!(
            "{}; only if it is switched off for good, `{}`",
            start_agent_remedy(host),
            operator_actions::declare_dead_command(state, host)
        ),
    )
}

/// Refuses an operator action that comes without a reason.
pub(crate) fn refuse_without_reason(control: &Control) -> Option<Response> {
    let is_missing = control.reason.trim().is_empty();
    is_missing.then(|| Response::refused(Code::BadRequest, "this needs a reason: `--reason TEXT`"))
}
