//! What a cluster in use has: data in both storage engines, scheduled jobs, a persisted stream table that a start
//! script loads again, and a stream table of a Raft group.

use std::fs;

use anyhow::{Context, ensure};
use standin::config::Role;

use crate::{Lab, Options};

/// Data nodes of the group, as the lab names them.
const GROUP: &str = "2:node43:node44:node45";

/// What loads the persisted table again.
const START_SCRIPT: &str = "enableTableShareAndPersistence(streamTable(1:0, `time`price, [TIMESTAMP, DOUBLE]), \
    `ticks, false, true, 10000)\n";

/// A table by day in the engine TSDB, as the vendor's example of an upgrade has it, and one in OLAP. Each gets ten rows.
const DATA: [(&str, &str, &str); 2] = [
    (
        "dfs://stock",
        "db = database(\"dfs://stock\", VALUE, 2023.01.01..2023.01.10, engine=\"TSDB\"); \
         t = table(1:0, `time`name`id, [TIMESTAMP, SYMBOL, INT]); \
         db.createPartitionedTable(t, `rows, `time, sortColumns=`name`time)",
        "table(timestamp(2023.01.01..2023.01.10) as time, string(1..10) as name, 1..10 as id)",
    ),
    (
        "dfs://clients",
        "db = database(\"dfs://clients\", VALUE, 1..10); \
         t = table(1:0, `id`credit, [INT, INT]); db.createPartitionedTable(t, `rows, `id)",
        "table(1..10 as id, 1..10 as credit)",
    ),
];

/// Everything that must be there again afterwards: what to ask for, and how many of them a node has.
const THINGS: [(&str, &str); 3] = [
    ("scheduled job `nightly`", "exec count(*) from getScheduledJobs() where jobId == `nightly"),
    (
        "stream table `ticks`",
        "exec count(*) from getStreamTables() where name == `ticks and loaded",
    ),
    (
        "stream table `orders`",
        "exec count(*) from getStreamTables() where name == `orders and loaded",
    ),
];

/// Adds the settings that it needs.
pub fn configure(options: &mut Options) {
    options.controller_cfg.push("clusterName=trade".to_owned());
    let lines = ["persistenceDir=streams", "maxPubConnections=64", "streamingHAMode=raft"]
        .map(str::to_owned);
    options.cluster_cfg.extend(lines);
    options.cluster_cfg.push(format!("streamingRaftGroups={GROUP}"));
}

fn has_raft_group(lab: &Lab) -> bool {
    lab.options().cluster_cfg.iter().any(|line| line.ends_with(GROUP))
}

/// Creates the data, jobs and stream tables of a cluster in use.
pub async fn populate(lab: &Lab) -> anyhow::Result<()> {
    let first = lab.cluster().with_role(Role::DataNode).next().context("a data node")?;
    create_jobs_and_streams(lab).await?;
    create_databases(lab, first.alias(), "").await?;
    verify_contents(lab).await.map(drop)
}

pub async fn create_jobs_and_streams(lab: &Lab) -> anyhow::Result<()> {
    for node in lab.cluster().with_role(Role::DataNode) {
        let script = lab.home(node)?.join("startup.dos");
        fs::write(&script, START_SCRIPT)
            .with_context(|| format!("write `{}`", script.display()))?;
        let client = lab.ddb(node.alias())?;
        if let Err(error) = client.run(START_SCRIPT).await {
            // The node itself may just be running its start script.
            ensure!(format!("{error:#}").contains("already exists"), error);
        }
        let job = "scheduleJob(`nightly, `counts, version, 03:00m, 2023.01.01, 2043.01.01, 'D')";
        client.run(job).await?;
    }
    let first = lab.cluster().with_role(Role::DataNode).next().context("a data node")?;
    let table = "haStreamTable(2, table(1:0, `time`id, [TIMESTAMP, INT]), `orders, 10000)";
    if has_raft_group(lab) {
        lab.ddb(first.alias())?.run(table).await?;
    }
    Ok(())
}

/// Creates and fills both databases, with a suffix to their names.
pub async fn create_databases(lab: &Lab, alias: &str, suffix: &str) -> anyhow::Result<()> {
    let client = lab.ddb(alias)?.for_data();
    for (database, script, rows) in DATA {
        let name = format!("{database}{suffix}");
        client.run(&script.replace(database, &name)).await?;
        client.run(&format!("tableInsert(loadTable(\"{name}\", \"rows\"), {rows})")).await?;
    }
    Ok(())
}

/// Counts their rows through one node.
pub async fn verify_databases(lab: &Lab, alias: &str, suffix: &str) -> anyhow::Result<()> {
    for (database, _, _) in DATA {
        let query = format!("exec count(*) from loadTable(\"{database}{suffix}\", \"rows\")");
        let count = lab.ddb(alias)?.for_data().number(&query).await?;
        ensure!(count == 10, "`{database}{suffix}` has {count} of 10 rows");
    }
    Ok(())
}

/// Checks that every data node has everything, and describes how much there is.
pub async fn verify_contents(lab: &Lab) -> anyhow::Result<String> {
    let mut found = 0;
    let first = lab.cluster().with_role(Role::DataNode).next().context("a data node")?;
    verify_databases(lab, first.alias(), "").await?;
    for node in lab.cluster().with_role(Role::DataNode) {
        for (thing, query) in THINGS {
            if thing.contains("orders") && !(has_raft_group(lab) && GROUP.contains(node.alias())) {
                continue;
            }
            let client = lab.ddb(node.alias())?;
            let count = match client.number(query).await {
                Ok(count) => count,
                // Older servers lack `getStreamTables`.
                Err(error) => {
                    let shared =
                        query.replace("getStreamTables()", "objs(true)").replace(" and loaded", "");
                    client.number(&shared).await.context(error)?
                }
            };
            ensure!(count == 1, "`{}` has {count} of: {thing}", node.alias());
            found += 1;
        }
    }
    Ok(format!(
        "all rows, and {found} jobs and stream tables on {} data nodes",
        lab.count_nodes(Role::DataNode)
    ))
}
