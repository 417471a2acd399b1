//! Records when a rollout's nodes were seen down, and up again.

use std::collections::BTreeSet;

use grayfin_types::{NodeAlias, RolloutId};

use crate::{
    apply::Applier,
    state::{commands::Response, outages::NodeOutage},
};

/// Beyond so many in a rollout, a node's next outage extends its last one. A crash loop then counts
/// as one outage, and cannot fill the state.
const OUTAGES_MAX: usize = 200;

impl Applier<'_> {
    pub(super) fn record_outages(
        &mut self,
        id: &RolloutId,
        down: &BTreeSet<NodeAlias>,
        up: &BTreeSet<NodeAlias>,
    ) -> Response {
        let Some(rollout) = self.state.rollouts.get_mut(id) else {
            return Response::ignored("there is no such rollout");
        };
        for outage in rollout.outages.iter_mut().filter(|it| up.contains(&it.node)) {
            outage.until_ms.get_or_insert(self.at_ms);
        }

        for host in &rollout.plan.hosts {
            for node in host.nodes.iter().map(|it| &it.alias).filter(|it| down.contains(*it)) {
                let is_full = rollout.outages.len() >= OUTAGES_MAX;
                match rollout.outages.iter_mut().rfind(|it| it.node == *node) {
                    Some(last) if is_full || last.is_open() => last.until_ms = None,
                    Some(_) | None => rollout.outages.push(NodeOutage {
                        host: host.host.clone(),
                        node: node.clone(),
                        from_ms: self.at_ms,
                        until_ms: None,
                    }),
                }
            }
        }
        Response::Done
    }
}
