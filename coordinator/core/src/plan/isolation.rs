//! Which nodes an isolation stops.

use grayfin_types::{
    ClusterId, Code, HostId, NodeAlias,
    ids::NodeRole,
    plan::PlanRequest,
    reason::{Observed, Reason},
    temporary_settings::{TemporaryFacts, TemporarySetting},
    ways_out::halt_remedy,
};

use crate::{state::State, view::View};

/// Refuses a request that names anything but nodes of one failed host, or a controller.
pub(super) fn check_request(
    state: &State,
    view: &View,
    request: &PlanRequest,
) -> Result<(), Reason> {
    let cluster = &request.cluster;
    let is_valid = |host: &HostId| {
        let nodes = view.facts(host, cluster).into_iter().flat_map(|it| &it.value.nodes);
        let stoppable = nodes.filter(|node| node.spec.role != NodeRole::Controller);
        let stoppable = Vec::from_iter(stoppable.map(|node| &node.spec.alias));
        state.failed_host(cluster, host).is_some()
            && request.isolate.iter().all(|node| stoppable.contains(&node))
    };
    if request.isolate.is_empty()
        || request.kind().is_isolation()
            && matches!(request.restart.as_deref(), Some([host]) if is_valid(host))
    {
        return Ok(());
    }
    let evidence = "only data and compute nodes of one failed host can be isolated";
    Err(Reason::new(Code::BadRequest, cluster.as_str(), evidence, halt_remedy(cluster)))
}

/// The nodes of a request, and the DolphinDB agents that have to go with them.
pub(super) fn isolated_nodes(state: &State, view: &View, request: &PlanRequest) -> Vec<NodeAlias> {
    let mut nodes = request.isolate.clone();
    for host in request.restart.iter().flatten().filter(|_| request.kind().is_isolation()) {
        nodes.extend(restarting_agents(state, view, &request.cluster, host));
    }
    nodes.sort();
    nodes.dedup();
    nodes
}

/// The DolphinDB agents of a host, unless no controller would restart a node through them. While
/// they are down, nothing can: the restart interval stays as it is, for the other hosts' sake.
pub(crate) fn restarting_agents(
    state: &State,
    view: &View,
    cluster: &ClusterId,
    host: &HostId,
) -> Vec<NodeAlias> {
    let never_restarts = |facts: &TemporaryFacts| {
        let is_suspended = |change: &TemporarySetting| {
            matches!(change, TemporarySetting::RestartInterval { original_s: 1.. })
        };
        facts.controller.is_none()
            || facts.restart_interval_s == Observed::Known(0)
                && !facts.changed.iter().any(is_suspended)
    };
    let mut controllers = state
        .hosts_of(cluster)
        .map(|it| view.facts(&it.host, cluster).and_then(|it| it.value.temporary.as_ref()));
    if controllers.all(|facts| facts.is_some_and(never_restarts)) {
        return Vec::new();
    }

    let nodes = view.facts(host, cluster).into_iter().flat_map(|it| &it.value.nodes);
    nodes.filter(|it| it.spec.role == NodeRole::DdbAgent).map(|it| it.spec.alias.clone()).collect()
}
