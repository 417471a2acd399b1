//! Background write load while hosts are upgraded.

use std::time::Duration;

use standin::config::Role;
use tokio::task::JoinHandle;

use crate::ddb::Ddb;
use crate::suite::NOTICE_LIMIT;
use crate::{Lab, wait};

/// So many partitions that every data node has some of them.
const MAKE: &str = "db = database(\"dfs://site\", VALUE, 1..12); \
    t = table(1:0, [`part, `x], [INT, INT]); \
    db.createPartitionedTable(t, `rows, `part)";
/// Adds a row to each partition.
pub const WRITE: &str =
    "tableInsert(loadTable(\"dfs://site\", \"rows\"), table(1..12 as part, 1..12 as x))";
/// Between two rows of a partition: a node that is down misses some of each.
const PAUSE: Duration = Duration::from_millis(500);

/// Writes until it is dropped.
#[derive(Debug)]
#[must_use = "nothing is written any more when it is dropped"]
pub struct Load(JoinHandle<()>);

impl Drop for Load {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Lab {
    /// Writes to a table of the site's all the while, beginning before this returns. The canary alone
    /// may come to a data node only when that has been down, and then it has missed nothing.
    pub async fn write_rows(&self) -> anyhow::Result<Load> {
        let nodes = self.data_nodes()?;
        wait::until("a table for the rows", NOTICE_LIMIT, || async {
            match run_on_any(&nodes, MAKE).await {
                // Made by an attempt whose answer did not come.
                Err(refused) if refused.contains("already exist") => Ok(()),
                made => made,
            }
        })
        .await?;
        self.write_to_every_partition().await?;
        Ok(Load(tokio::spawn(async move {
            loop {
                // Leaders change and nodes go down: the next rows come anyway.
                run_on_any(&nodes, WRITE).await.ok();
                tokio::time::sleep(PAUSE).await;
            }
        })))
    }

    /// Commits a row to each partition of [`Self::write_rows`], so that a node that is down has something to recover.
    pub async fn write_to_every_partition(&self) -> anyhow::Result<()> {
        let nodes = self.data_nodes()?;
        wait::until("rows in every partition", NOTICE_LIMIT, || run_on_any(&nodes, WRITE)).await
    }

    /// The data nodes of the first cluster, each to be asked for a short time only.
    pub fn data_nodes(&self) -> anyhow::Result<Vec<Ddb>> {
        let nodes = self.cluster().with_role(Role::DataNode);
        nodes.map(|node| Ok(self.ddb(node.alias())?.with_timeout(Duration::from_secs(3)))).collect()
    }
}

/// Runs a script on the first node that takes it: the nodes of a held host are down, and leaders
/// change.
pub async fn run_on_any(nodes: &[Ddb], script: &str) -> Result<(), String> {
    let mut refused = "there is no data node".to_owned();
    for node in nodes {
        match node.run(script).await {
            Ok(_) => return Ok(()),
            Err(error) => refused = format!("{error:#}"),
        }
    }
    Err(refused)
}
