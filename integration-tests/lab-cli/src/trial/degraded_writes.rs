//! Asks which writes succeed while one of two data nodes is down. The manual contradicts itself on that.

use anyhow::{anyhow, ensure};
use lab_harness::{Lab, ddb::Ddb, wait};
use standin::config::Role;

use super::Trial;
use super::assumptions::{self, DEGRADED_PARTITIONS, DEGRADED_WRITES, NODE_LIMIT, WATCHED};

const EXISTING_PARTITION: u8 = 1;
const NEW_PARTITION: u8 = 2;

async fn insert(client: &Ddb, partition: u8) -> anyhow::Result<()> {
    let script = format!(
        "tableInsert(loadTable(\"dfs://degraded\", \"rows\"), table([{partition}] as id, [1] as credit))"
    );
    client.run(&script).await.map(drop)
}

/// Makes a table with one partition while both data nodes run. Returns a client of the node that stays up.
pub(super) async fn create_table(lab: &Lab) -> anyhow::Result<Ddb> {
    ensure!(lab.count_nodes(Role::DataNode) == 2, "it needs a cluster of two hosts");
    let client = lab.ddb(&lab.alias(1, Role::DataNode)?)?.for_data();
    let script = "db = database(\"dfs://degraded\", VALUE, 1..2); \
        t = table(1:0, `id`credit, [INT, INT]); db.createPartitionedTable(t, `rows, `id)";
    client.run(script).await?;
    insert(&client, EXISTING_PARTITION).await?;
    Ok(client)
}

/// Records both answers. The other data node has been stopped.
pub(super) async fn check(lab: &Lab, trial: &mut Trial, client: anyhow::Result<Ddb>) {
    let client = async {
        let (client, leader) = (client?, assumptions::leader(lab).await?);
        let stopped = assumptions::node(lab, Role::DataNode)?.alias();
        wait::until_true("the controller to miss the data node", NODE_LIMIT, || async {
            let online = leader.texts("exec name from getClusterPerf(true) where state = 1").await;
            online.is_ok_and(|all| all.iter().all(|it| it != stopped))
        })
        .await?;
        anyhow::Ok(client)
    };
    let client = client.await;
    for (question, partition) in
        [(DEGRADED_WRITES, EXISTING_PARTITION), (DEGRADED_PARTITIONS, NEW_PARTITION)]
    {
        let answer = async {
            let client = client.as_ref().map_err(|error| anyhow!("{error:#}"))?;
            let mut result = insert(client, partition).await;
            if result.is_err() {
                // The data node may learn of the outage later than its controller.
                tokio::time::sleep(WATCHED).await;
                result = insert(client, partition).await;
            }
            let holds = result.is_ok() == (partition == EXISTING_PARTITION);
            let refusal =
                result.err().map(|error| format!("the write failed: {}", error.root_cause()));
            Ok((holds, refusal.unwrap_or_else(|| "the write was accepted".to_owned())))
        };
        trial.record_answer(&question, answer.await);
    }
}
