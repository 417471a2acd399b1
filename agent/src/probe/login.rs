//! Tells the host agent's own refused login from the failure of a node.

use grayfin_types::ids::NodeRole;

use crate::probe::Prober;

impl Prober {
    /// Why no node can be logged in to. After a refusal, this tries the login once on another host.
    pub(crate) async fn login_failure(&self) -> Option<String> {
        if self.0.pool.credentials().has_refusal() {
            let prober = self.clone();
            // The login is retried only once. A separate task survives a cancelled probe.
            let confirmation = tokio::spawn(async move {
                let _guard = prober.0.login_lock.lock().await;
                let mut nodes = prober.nodes().await;
                nodes.retain(|it| it.role.is_member());
                // Controllers come last, because a follower may accept no logins at all.
                nodes.sort_by_key(|it| it.role == NodeRole::Controller);
                prober.0.pool.confirm_refusal(&nodes, prober.0.options.probe).await;
            });
            tokio::time::timeout(self.0.options.probe, confirmation).await.ok();
        }
        self.0.pool.credentials().general_failure()
    }
}
