//! Waits until the database is healthy.

use std::collections::BTreeSet;
use std::time::Duration;

use standin::config::Role;

use super::Lab;
use crate::ddb::Ddb;
use crate::topology::{Cluster, Node};
use crate::wait;

/// On a busy machine even quick things take a while.
const SLACK: Duration = Duration::from_secs(60);

impl Lab {
    /// The timeout for something that takes `documented` on a real cluster.
    pub fn scaled_timeout(&self, documented: Duration) -> Duration {
        documented.mul_f64(self.spec.options.time_scale.max(0.01)) + SLACK
    }

    /// Waits until every cluster is well: all nodes on line and of one mind about the leader, data
    /// nodes ready, every chunk complete.
    pub async fn wait_healthy(&self) -> anyhow::Result<()> {
        for cluster in &self.spec.topology.clusters {
            self.wait_cluster_healthy(cluster).await?;
        }
        Ok(())
    }

    /// The same for one cluster.
    pub async fn wait_cluster_healthy(&self, cluster: &Cluster) -> anyhow::Result<()> {
        // Two elections and a start: 16 s each at most.
        let limit = self.scaled_timeout(Duration::from_secs(60));
        let what = format!("cluster `{}` to be healthy", cluster.name);
        wait::until(&what, limit, || async {
            self.probe_health(cluster).await.map_err(|error| format!("{error:#}"))
        })
        .await
    }

    /// The leading controller, as a majority of those configured name it. While one is elected, it is waited for.
    pub async fn leader<'cluster>(
        &self,
        cluster: &'cluster Cluster,
    ) -> anyhow::Result<&'cluster Node> {
        let limit = self.scaled_timeout(Duration::from_secs(60));
        let what = format!("a leader of `{}`", cluster.name);
        let led = wait::until(&what, limit, || async {
            self.probe_leader(cluster).await.map_err(|error| format!("{error:#}"))
        });
        Box::pin(led).await
    }

    /// Probes once; the error says what is missing.
    async fn probe_health(&self, cluster: &Cluster) -> anyhow::Result<()> {
        let leader = Ddb::for_address(self.probe_leader(cluster).await?.site.address());
        let online = leader.texts("exec name from getClusterPerf(true) where state = 1").await?;
        let online: BTreeSet<&str> = online.iter().map(String::as_str).collect();
        let missing: Vec<&str> =
            cluster.nodes.iter().map(|it| it.alias()).filter(|it| !online.contains(it)).collect();
        anyhow::ensure!(missing.is_empty(), "not on line: {}", missing.join(", "));
        for node in cluster.with_role(Role::DataNode) {
            let ready =
                Ddb::for_address(node.site.address()).eval("isDataNodeInitialized()").await?;
            anyhow::ensure!(ready.as_bool() == Some(true), "`{}` is not ready", node.alias());
        }
        let count = "exec count(*) from getClusterChunksStatus() where state != \"COMPLETE\"";
        let open = leader.number(count).await?;
        anyhow::ensure!(open == 0, "{open} chunks are not complete");
        Ok(())
    }
}
