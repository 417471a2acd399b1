//! The fallback for the live `cluster.cfg`, if the leading controller's response is unreadable.
//!
//! This host's file may be outdated: a cluster with several controllers stores its configuration in
//! their Raft log. So every data and compute node is queried for the Raft groups that it runs with,
//! and these are added to the file's.

use std::collections::BTreeSet;

use grayfin_proto::wire::documents::DecodedText;
use grayfin_types::{host::NodeSpec, ids::NodeRole};

use crate::{
    ddb::{CallOptions, Error, Value, Vector, catalogue::GET_SETTING, pool::QueryError},
    host::config_files::Properties,
    probe::Prober,
};

/// The kinds of Raft groups of data nodes, and the settings that name them.
pub(super) const GROUP_KEYS: [(&str, &str); 2] =
    [("streaming", "streamingRaftGroups"), ("mvcc", "mvccTableRaftGroups")];

/// Adds the Raft group settings that a node reported, unless `pairs` has them for any node.
fn add_unlisted_groups(
    pairs: &mut Vec<(String, String)>,
    spec: &NodeSpec,
    groups: Vec<(&str, String)>,
) {
    for (key, value) in groups {
        let is_listed =
            pairs.iter().any(|(name, existing)| name.ends_with(key) && *existing == value);
        if !is_listed {
            pairs.push((format!("{}.{key}", spec.alias), value));
        }
    }
}

impl Prober {
    /// Returns this host's `cluster.cfg` with every Raft group that a running node names.
    pub(super) async fn config_from_nodes(
        &self,
        nodes: &[NodeSpec],
        file: &Properties,
    ) -> Result<Properties, String> {
        let is_worker =
            |spec: &&NodeSpec| matches!(spec.role, NodeRole::DataNode | NodeRole::ComputeNode);
        let workers = nodes.iter().filter(is_worker).cloned().collect();
        let queries = self.fan_out(workers, |prober, spec| async move {
            let groups = prober.query_group_settings(&spec).await;
            (spec, groups)
        });

        let mut pairs = file.pairs();
        let mut silent_hosts = BTreeSet::new();
        let mut has_response = false;
        for (spec, groups) in queries.await {
            match groups {
                Ok(groups) => {
                    has_response = true;
                    add_unlisted_groups(&mut pairs, &spec, groups);
                }
                Err(error) => {
                    silent_hosts.insert(spec.address.clone());
                    // One host may be down or starting: the other members name its groups.
                    let is_transient =
                        error.call_error().is_some_and(|it: &Error| !it.is_unreadable());
                    if silent_hosts.len() > 1 || !is_transient {
                        return Err(format!("`{}`: {}", spec.alias, error.describe()));
                    }
                }
            }
        }

        if !has_response {
            return Err("no data node tells its Raft groups".to_owned());
        }
        let text = pairs.iter().map(|(key, value)| [key, "=", value, "\n"].concat()).collect();
        Ok(Properties::parse_lenient("cluster.cfg", &DecodedText { text, guessed: false }).0)
    }

    async fn query_group_settings(
        &self,
        spec: &NodeSpec,
    ) -> Result<Vec<(&'static str, String)>, QueryError> {
        let mut settings = Vec::new();
        let call = CallOptions::urgent(self.0.options.probe);
        for (_, key) in GROUP_KEYS {
            let value = self.0.pool.query(spec, &GET_SETTING, &[Value::text(key)], &call).await?;
            if !value.is_null() {
                settings.push((
                    key,
                    value.vector().map(Vector::to_strings).unwrap_or_default().join(","),
                ));
            }
        }
        Ok(settings)
    }
}
