//! The way that takes failing nodes out, so that their clients move. It reaches none of the goals,
//! and is never recommended.

use grayfin_types::{
    Code, HostId,
    ids::NodeRole,
    plan::PlanRequest,
    reason::Reason,
    text::join_names,
    ways_out::{WayKind, WayOut, WayStep, WaysOut},
};

use crate::{
    health::{self, clients::ServingNode},
    plan::isolation::restarting_agents,
    ways_out::{judge::Judge, situation::Situation},
};

impl Situation<'_> {
    /// Offers to isolate the nodes of a failed host that fail their clients, if it has any. The way
    /// goes first while they suffer, unless an undo or a fix is at hand.
    pub(super) fn add_isolation(&self, ways_out: &mut WaysOut) {
        let Judge { view, now_ms, .. } = self.judge;
        let health = health::of(self.before_abort, view, self.cluster, now_ms);
        let rows = &health.clients.nodes;
        let failing_on = |host: &HostId| {
            Vec::from_iter(
                rows.iter().filter(|row| row.node.host == Some(host) && row.failure.is_some()),
            )
        };
        let mut hosts = self.failed_hosts.iter().map(|host| (host, failing_on(host)));
        let Some((host, failing)) = hosts.find(|(_, failing)| !failing.is_empty()) else { return };

        let mut way = self.isolation(host, &failing);
        let can_take_over = |row: &ServingNode<'_>| {
            row.node.spec.role == NodeRole::DataNode
                && row.node.host != Some(host)
                && row.failure.is_none()
        };
        if !rows.iter().any(can_take_over) {
            let evidence = "no data node of another host is known to work";
            let remedy = "repair another data node first";
            way.blockers.push(Reason::new(Code::LastServing, host.as_str(), evidence, remedy));
        }

        let is_at_hand = |way: &WayOut| {
            matches!(way.kind, WayKind::Undo | WayKind::Fix | WayKind::Forward)
                && way.blockers.is_empty()
                && !way.steps.contains(&WayStep::AddPackage)
        };
        let goes_first = failing.iter().any(|row| row.urgent_fault().is_some())
            && way.blockers.is_empty()
            && !ways_out.ways.iter().any(is_at_hand);
        ways_out.ways.insert(if goes_first { 0 } else { ways_out.ways.len() }, way);
    }

    fn isolation(&self, host: &HostId, failing: &[&ServingNode<'_>]) -> WayOut {
        let isolate = Vec::from_iter(failing.iter().map(|row| row.alias().clone()));
        let nodes = join_names(&isolate);
        let mut parts = vec![format!(
            "stop `{nodes}` until a repair, so that clients with high availability move"
        )];
        if failing.iter().any(|row| row.node.spec.role == NodeRole::DataNode) {
            parts.push("chunks then have one copy fewer".to_owned());
        }

        let request = PlanRequest { isolate, ..self.restart_request(vec![host.clone()]) };
        let mut way = self.judge.start(WayKind::Isolate, parts.join("; "), request);
        let agents = join_names(restarting_agents(self.state, self.judge.view, self.cluster, host));
        if !agents.is_empty() {
            way.notes.push(format!(
                "The DolphinDB agent `{agents}` is stopped too: the controllers would restart the \
                 nodes through it."
            ));
        }
        way
    }
}
