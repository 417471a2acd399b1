//! A name is not a cluster. Windows, freezes and history are stored by name, and a name can be
//! changed or used again.

use grayfin_types::ClusterId;

use crate::{
    apply::Applier,
    state::{commands::Response, upgrades::controller_addresses},
};

impl Applier<'_> {
    /// Called before a host registers. Under a name without hosts it may bring another cluster,
    /// which inherits no rollback target. Failed versions and lost rows only ask for care, so they
    /// stay.
    pub(super) fn detach_upgrade_record(&mut self, cluster: &ClusterId) {
        if self.state.hosts_of(cluster).next().is_some() {
            return;
        }
        let Some(mut record) = self.state.upgrade_record(cluster) else { return };

        if record.controllers.is_empty() {
            let hosts =
                self.state.newest_rollout(Some(cluster)).into_iter().flat_map(|it| &it.plan.hosts);
            record.controllers = controller_addresses(hosts.flat_map(|it| &it.nodes));
        }
        self.state.upgrades.remove(cluster);
        self.state.detached_upgrades.insert(cluster.clone(), record);
    }

    pub(super) fn reattach_upgrade_record(&mut self, cluster: &ClusterId) -> Response {
        if let Some(record) = self.state.detached_upgrades.remove(cluster) {
            self.state.upgrades.insert(cluster.clone(), record);
        }
        Response::Done
    }
}
