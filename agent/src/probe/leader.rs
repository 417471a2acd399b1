//! Queries one controller for its current leader: with `getActiveMaster`, or with two fallbacks.

use grayfin_types::{NodeAlias, host::NodeSpec, reason::Observed};

use crate::{
    ddb::{
        CallOptions, Error, Value,
        catalogue::{GET_ACTIVE_MASTER, GET_CLUSTER_PERF, IS_CONTROLLER_INITIALIZED},
        pool::QueryError,
    },
    host::config_files::NodeAddress,
    probe::{Prober, node},
};

/// Older controllers can hang if `getClusterPerf` is called on several concurrently.
const PERF_IS_SAFE_SINCE: [u16; 4] = [3, 0, 3, 3];

impl Prober {
    /// Queries a controller for the leader's alias. If the response is unreadable, falls back to
    /// the controller's table of nodes, and then to the target of a redirect.
    pub(super) async fn query_leader_alias(&self, spec: &NodeSpec) -> Result<NodeAlias, String> {
        let why = match self.call_guest_function(spec, &GET_ACTIVE_MASTER).await {
            Ok(response) if response.is_null() => return Err("it knows no leader".to_owned()),
            Ok(response) => match response.to_text().as_deref().and_then(parse_alias) {
                Some(alias) => return Ok(alias),
                None => node::describe_response("getActiveMaster()", &response.excerpt()),
            },
            Err(error) if error.is_unreadable() => error.describe(),
            Err(error) => return redirect_target(&error).ok_or_else(|| error.describe()),
        };
        match self.leader_from_perf(spec).await {
            Some(alias) => Ok(alias),
            None => self.leader_from_redirect(spec).await.ok_or(why),
        }
    }

    /// Reads `isLeader` of the controller's own table of nodes.
    async fn leader_from_perf(&self, spec: &NodeSpec) -> Option<NodeAlias> {
        let Ok(Observed::Known(version)) = self.query_version(spec).await else { return None };
        if version.numbers() < PERF_IS_SAFE_SINCE {
            return None;
        }

        let arguments = [Value::bool(true)];
        let call = CallOptions::urgent(self.0.options.probe);
        let response = match self
            .0
            .pool
            .query_with_guest_fallback(spec, &GET_CLUSTER_PERF, &arguments, &call)
            .await
        {
            Ok(response) => response,
            Err(error) => return redirect_target(&error),
        };

        let table = response.table()?;
        let names = table.column("name")?;
        let leader_flags = table.column("isLeader")?;
        let mut leaders = (0..table.rows).filter(|row| leader_flags.boolean(*row) == Some(true));
        // Exactly one row must be marked as the leader.
        let (Some(row), None) = (leaders.next(), leaders.next()) else { return None };
        parse_alias(names.str(row)?)
    }

    /// Calls a leader-only function: a follower redirects to the leader instead. If followers
    /// answer it too, each names itself, and there is no majority.
    async fn leader_from_redirect(&self, spec: &NodeSpec) -> Option<NodeAlias> {
        match self.call_guest_function(spec, &IS_CONTROLLER_INITIALIZED).await {
            Ok(response) => (response.boolean() == Some(true)).then(|| spec.alias.clone()),
            Err(error) => redirect_target(&error),
        }
    }
}

/// Parses `alias` or `host:port:alias`.
fn parse_alias(text: &str) -> Option<NodeAlias> {
    NodeAlias::new(text.trim()).ok().or_else(|| Some(NodeAddress::parse(text).ok()?.alias))
}

/// Returns the leader that a `<NotLeader>` names.
fn redirect_target(error: &QueryError) -> Option<NodeAlias> {
    Some(NodeAddress::parse(error.call_error().and_then(Error::redirect)?).ok()?.alias)
}
