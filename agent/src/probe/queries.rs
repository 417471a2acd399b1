//! Lists the queries that run on this host's data and compute nodes.

use std::collections::BTreeSet;

use grayfin_types::{NodeAlias, host::NodeSpec};

use crate::{
    ddb::{CallOptions, catalogue::GET_CONSOLE_JOBS},
    probe::Prober,
};

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RunningQuery {
    pub node: NodeAlias,
    pub user: String,
    pub id: String,
}

#[derive(Debug, Clone, Default)]
pub struct RunningQueries {
    /// The call that lists them is among them.
    pub queries: BTreeSet<RunningQuery>,
    pub unread: BTreeSet<NodeAlias>,
}

impl Prober {
    pub(super) async fn running_queries(&self, nodes: &[NodeSpec]) -> RunningQueries {
        let responses = self.fan_out(nodes.to_vec(), |prober, spec| async move {
            prober.console_jobs(&spec).await.ok_or(spec.alias)
        });
        let mut running = RunningQueries::default();
        for response in responses.await {
            match response {
                Ok(queries) => running.queries.extend(queries),
                Err(node) => drop(running.unread.insert(node)),
            }
        }
        running
    }

    /// Lists a node's running queries, without batch jobs. Returns `None` instead of an error,
    /// because the error's text may quote a user's script.
    async fn console_jobs(&self, spec: &NodeSpec) -> Option<Vec<RunningQuery>> {
        let call = CallOptions::urgent(self.0.options.probe);
        let response = self.0.pool.query(spec, &GET_CONSOLE_JOBS, &[], &call).await.ok()?;
        let table = response.table()?;

        let text = |column, row| table.column(column)?.str(row).filter(|it| !it.is_empty());
        let is_batch_job =
            |row| text("queue", row).is_some_and(|queue| queue.starts_with("batchJob"));
        let query = |row| {
            let user = text("userID", row).unwrap_or("?").to_owned();
            Some(RunningQuery {
                node: spec.alias.clone(),
                user,
                id: text("rootJobId", row)?.to_owned(),
            })
        };
        Some((0..table.rows).filter(|row| !is_batch_job(*row)).filter_map(query).collect())
    }
}
