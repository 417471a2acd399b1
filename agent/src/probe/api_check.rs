//! Calls each function of the catalogue, and compares the response with the expected shape.
//!
//! It uses the same connections, accounts and timeouts as a rollout. Nothing here changes anything,
//! and expensive calls are left to the probes, which ration them.

use std::{path::Path, sync::Arc, time::Duration};

use grayfin_types::{
    NodeAlias,
    cluster::{ClusterFacts, RaftGroup},
    host::{AgentStatus, HostFacts, NodeSpec, Problem},
    ids::NodeRole,
};
use serde::{Deserialize, Serialize};

use crate::{
    ddb::{
        CallOptions, Error, RedirectTag, Value, Vector,
        catalogue::{
            self, Account, CallTarget, EXISTS_TABLE, Function, GET_CLUSTER_DFS_DATABASES,
            GET_HA_MVCC_LEADER, GET_STREAM_TABLES, GET_STREAMING_LEADER, LICENSE, LICENSE_OF,
            OWN_DATABASE, OWN_TABLE, Privilege, ResponseSchema, Script, VERSION,
        },
        pool::{Pool, QueryError},
    },
    probe::{ProbeDepth, Prober, features, licence::is_argument_error, memory, node, raft_groups},
};

/// The result of calling one DolphinDB function on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiCheckResult {
    pub node: NodeAlias,
    /// The function, as the catalogue names it.
    pub function: String,
    /// A description of its arguments, which distinguishes two entries of one name.
    #[serde(default)]
    pub arguments: String,
    pub outcome: ApiCheckOutcome,
}

/// Whether a DolphinDB function that Grayfin relies on has answered, and in which shape.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ApiCheckOutcome {
    /// A response with this schema.
    Answered(ResponseSchema),
    /// The call failed.
    Failed {
        /// Which kind of failure.
        why: ApiCheckFailure,
        /// The error message.
        text: String,
    },
}

/// Why a function gave no response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ApiCheckFailure {
    /// The server does not have the function.
    Absent,
    /// Streaming is off on this node, and with it the function.
    StreamingOff,
    /// The account may not call it.
    Right,
    /// No login works.
    Login,
    /// The node did not answer at all.
    Silent,
    /// The server returned another error, or violated the protocol.
    Error,
}

impl ApiCheckResult {
    fn new(spec: &NodeSpec, function: &Function, response: &Result<Value, QueryError>) -> Self {
        Self {
            node: spec.alias.clone(),
            function: function.name.to_owned(),
            arguments: function.arguments.to_owned(),
            outcome: ApiCheckOutcome::from_result(response),
        }
    }
}

impl ApiCheckOutcome {
    fn from_result(response: &Result<Value, QueryError>) -> Self {
        let error = match response {
            Ok(value) => return Self::Answered(ResponseSchema::from_value(value)),
            Err(QueryError::Call(Error::Form { form, .. })) => {
                return Self::Answered(ResponseSchema::clone(form));
            }
            Err(error) => error,
        };

        let text = error.call_error().and_then(Error::server_text).map(str::to_owned);
        let text = text.unwrap_or_else(|| error.describe());
        let why = match error {
            QueryError::Login(_) | QueryError::Call(Error::Refused { .. }) => {
                ApiCheckFailure::Login
            }
            QueryError::Call(Error::Io { .. } | Error::Timeout { .. } | Error::Closed { .. }) => {
                ApiCheckFailure::Silent
            }
            QueryError::Call(error) if error.is_unknown_function() => ApiCheckFailure::Absent,
            QueryError::Call(error) if error.is_streaming_off() => ApiCheckFailure::StreamingOff,
            QueryError::Call(error) if error.is_permission_denied() => ApiCheckFailure::Right,
            QueryError::Call(_) => ApiCheckFailure::Error,
        };
        Self::Failed { why, text }
    }

    const fn is_unresponsive(&self) -> bool {
        matches!(self, Self::Failed { why: ApiCheckFailure::Silent, .. })
    }
}

impl Prober {
    /// Probes everything as for a preflight, and waits for the chunk scan however long it takes.
    pub async fn full_probe(&self, status: AgentStatus) -> (HostFacts, ClusterFacts) {
        let cluster = self.probe_cluster(true, None, self.0.options.scan, Duration::ZERO).await;
        let cluster = self.with_progress(cluster).await;
        let host = self.host_facts(&ProbeDepth::Full { package: None }, status).await;
        (host, cluster)
    }

    /// Calls on every node each function that it must support. Only `leader` gets the calls that a
    /// rollout makes only on the leader controller. Members of `groups` are queried for their
    /// group's leader.
    pub async fn check_api(
        &self,
        nodes: &[NodeSpec],
        leader: Option<&NodeAlias>,
        groups: &[RaftGroup],
    ) -> Vec<ApiCheckResult> {
        let local_nodes = self.local_nodes().await;
        let targets = nodes.iter().map(|spec| {
            let is_local = local_nodes.iter().any(|node| node.alias == spec.alias);
            let groups = groups.iter().filter(|group| group.members.contains(&spec.alias));
            (spec.clone(), leader == Some(&spec.alias), is_local, groups.cloned().collect())
        });

        let results = self.fan_out(
            targets.collect(),
            |prober, (spec, is_leader, is_local, groups)| async move {
                let options = CallOptions::urgent(prober.0.options.probe);
                let licence = prober.0.installation.licence_path();
                let licence = Some(&*licence)
                    .filter(|file| is_local && crate::threads::run_blocking(|| file.exists()));
                let pool = &prober.0.pool;
                ApiChecker { pool, spec: &spec, options: &options, licence, groups }
                    .check_all(is_leader)
                    .await
            },
        );
        results.await.into_iter().flatten().collect()
    }
}

fn is_redirect(error: &QueryError) -> bool {
    error.call_error().and_then(Error::tag) == Some(RedirectTag::NotLeader)
}

/// Calls each function of the catalogue on one node.
struct ApiChecker<'a> {
    pool: &'a Pool,
    spec: &'a NodeSpec,
    options: &'a CallOptions,
    /// The licence file that the node would read at its next start, if it exists and can be passed
    /// to it.
    licence: Option<&'a Path>,
    /// The Raft groups that it is a member of.
    groups: Vec<RaftGroup>,
}

impl ApiChecker<'_> {
    /// Tries each read-only function that applies to this node, until the node stops responding.
    async fn check_all(&self, is_leader: bool) -> Vec<ApiCheckResult> {
        let mut results = Vec::new();
        for function in catalogue::functions().filter(|function| function.changes.is_none()) {
            let Some(trial_arguments) = function.trial else { continue };
            let needs_leader = function.on == CallTarget::Leader;
            let applies_here = function.on.includes(self.spec.role) && (is_leader || !needs_leader);
            if !applies_here {
                continue;
            }

            let response = self.query(function, &trial_arguments()).await;
            // A follower's redirect is no failure: a rollout makes only guest calls on such a node.
            if !is_leader && response.as_ref().is_err_and(is_redirect) {
                continue;
            }
            results.push(ApiCheckResult::new(self.spec, function, &response));
            // A hung node would cost the full deadline on each call.
            if results.last().is_some_and(|result| result.outcome.is_unresponsive()) {
                break;
            }
            if let Ok(value) = response {
                results.extend(self.check_follow_ups(function, &value).await);
            }
        }

        if results.iter().any(|result| result.outcome.is_unresponsive()) {
            return results;
        }
        if self.spec.role == NodeRole::DataNode {
            results.extend(self.check_script(&catalogue::count_own_chunks()).await);
        }
        results.extend(self.check_group_leaders().await);
        results
    }

    /// Asks for the leader of one Raft group of each kind that this node is a member of.
    async fn check_group_leaders(&self) -> Vec<ApiCheckResult> {
        let mut results = Vec::new();
        for function in [&GET_STREAMING_LEADER, &GET_HA_MVCC_LEADER] {
            let groups = self
                .groups
                .iter()
                .filter(|group| raft_groups::leader_function(group) == function.name);
            if let Some(id) = groups.filter_map(|group| group.id.parse().ok()).next() {
                let response = self.query(function, &[Value::int(id)]).await;
                results.push(ApiCheckResult::new(self.spec, function, &response));
            }
        }
        results
    }

    /// Calls a function with the account that it is listed with. A guest function falls back to no
    /// login if none works.
    async fn query(&self, function: &Function, arguments: &[Value]) -> Result<Value, QueryError> {
        if function.right == Privilege::Guest {
            return self
                .pool
                .query_with_guest_fallback(self.spec, function, arguments, self.options)
                .await;
        }
        self.pool.query(self.spec, function, arguments, self.options).await
    }

    /// Makes the follow-up calls that need an object which a response has just shown to exist.
    async fn check_follow_ups(&self, function: &Function, response: &Value) -> Vec<ApiCheckResult> {
        if function.name == LICENSE.name {
            return self.check_licence_file().await;
        }
        if function.name == catalogue::GET_STREAM_GRAPH_META.name {
            return self.check_first_graph(response).await;
        }
        match follow_up_script(function, response) {
            Some(script) => self.check_script(&script).await,
            None => Vec::new(),
        }
    }

    /// Lets the node read this host's licence file, unless its version takes no such argument.
    async fn check_licence_file(&self) -> Vec<ApiCheckResult> {
        let Some(file) = self.licence else { return Vec::new() };
        let result = self.query(&LICENSE_OF, &[Value::text(file.to_string_lossy())]).await;
        match result {
            Err(QueryError::Call(error)) if is_argument_error(&error) => Vec::new(),
            result => vec![ApiCheckResult::new(self.spec, &LICENSE_OF, &result)],
        }
    }

    /// Makes Orca's calls for the first stream graph in the table `graphs`.
    async fn check_first_graph(&self, graphs: &Value) -> Vec<ApiCheckResult> {
        let Some(name) = graphs.table().and_then(|it| it.column("fqn")?.str(0)) else {
            return Vec::new();
        };
        let mut results = Vec::new();
        for function in [
            &catalogue::GET_ORCA_CHECKPOINT_CONFIG,
            &catalogue::GET_ORCA_CHECKPOINT_JOB_INFO,
            &catalogue::GET_ORCA_STREAM_ENGINE_META,
        ] {
            let response = self.query(function, &[Value::text(name)]).await;
            results.push(ApiCheckResult::new(self.spec, function, &response));
        }
        results
    }

    async fn check_script(&self, script: &Script) -> Vec<ApiCheckResult> {
        let response = self
            .pool
            .run_script(self.spec, script, &CallOptions::normal(self.options.deadline))
            .await;
        let functions = catalogue::functions().filter(|it| script.calls().contains(&it.name));
        functions.map(|function| ApiCheckResult::new(self.spec, function, &response)).collect()
    }
}

/// The result of checking the database accounts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccountCheck {
    /// The nodes that were queried; empty if no controller responds, and then nothing is verified.
    pub queried_nodes: Vec<NodeAlias>,
    /// Why controllers did not answer.
    pub silent: Vec<String>,
    /// Refused logins and missing privileges.
    pub problems: Vec<Problem>,
}

impl Prober {
    /// Logs in with the account `operate`, on the leader if `controller` redirects. Returns the
    /// controller that was asked last, and its response.
    async fn try_operate_login(
        &self,
        controller: NodeSpec,
        options: &CallOptions,
    ) -> (NodeSpec, Result<Value, QueryError>) {
        let pool = &self.0.pool;
        let response = pool.query_as(&controller, Account::Operate, &VERSION, &[], options).await;
        if response.as_ref().is_err_and(is_redirect)
            && let Ok(leader) = self.find_leader().await
        {
            let response = pool.query_as(&leader, Account::Operate, &VERSION, &[], options).await;
            return (leader, response);
        }
        (controller, response)
    }

    /// Checks both accounts on a controller and on one of this host's data nodes, with every query
    /// that a rollout will make. Changes nothing.
    pub async fn check_accounts(&self) -> AccountCheck {
        let inner = Arc::clone(&self.0);
        let credentials = inner.pool.credentials();
        credentials.refresh();
        let options = CallOptions::urgent(inner.options.probe);

        let nodes = self.nodes().await;
        let local_nodes = self.local_nodes().await;
        let has_role = |role| move |node: &&NodeSpec| node.role == role;
        // This host's own controller first: there is no network in between.
        let local_controllers = local_nodes.iter().filter(has_role(NodeRole::Controller));
        let controllers =
            local_controllers.chain(nodes.iter().filter(has_role(NodeRole::Controller)));

        let mut errors = Vec::new();
        let mut responding_controller = None;
        for controller in controllers {
            let response =
                inner.pool.query_as(controller, Account::Guest, &VERSION, &[], &options).await;
            match response {
                Ok(_) => {
                    responding_controller = Some(controller.clone());
                    break;
                }
                Err(error) => errors.push(format!("`{}`: {}", controller.alias, error.describe())),
            }
        }
        let Some(controller) = responding_controller else {
            errors.dedup();
            return AccountCheck {
                queried_nodes: Vec::new(),
                silent: errors,
                problems: credentials.problems(),
            };
        };

        // Try the login alone first: DolphinDB locks an account after five failed logins.
        let (controller, login_result) = self.try_operate_login(controller, &options).await;
        if matches!(
            login_result,
            Err(QueryError::Login(_) | QueryError::Call(Error::Refused { .. }))
        ) {
            let aliases = vec![controller.alias];
            let problems = credentials.problems();
            return AccountCheck { queried_nodes: aliases, silent: errors, problems };
        }

        let mut targets = vec![controller.clone()];
        targets.extend(local_nodes.iter().find(has_role(NodeRole::DataNode)).cloned());
        // The results are not needed: the calls record missing rights in `credentials`.
        self.check_api(&targets, None, &[]).await;
        let file = &inner.installation.credentials_file;
        let mut problems = node::missing_rights(&inner.pool, &controller, &options, file).await;
        problems.extend(credentials.problems());
        let aliases = targets.into_iter().map(|node| node.alias).collect();
        AccountCheck { queried_nodes: aliases, silent: errors, problems }
    }
}

/// The script to try on an object that the `response` of `function` has shown to exist.
fn follow_up_script(function: &Function, response: &Value) -> Option<Script> {
    if function.name == catalogue::GET_RECENT_SLAVE_REPLICATION_INFO.name {
        let has_standby = response.table().is_some_and(|standbys| standbys.rows > 0);
        return has_standby.then(catalogue::newest_replication_task);
    }
    if function.name == GET_STREAM_TABLES.name {
        let (_, persisted_tables) = memory::loaded_stream_tables(response.table()?);
        let safe_name = persisted_tables.into_iter().find(|name| memory::is_script_safe(name));
        return safe_name.map(|name| catalogue::table_raft_groups(&[&name]));
    }
    if function.name == GET_CLUSTER_DFS_DATABASES.name {
        let paths = response.vector().map(Vector::to_strings).unwrap_or_default();
        let safe_path = paths.iter().find(|path| features::is_script_safe(path));
        return safe_path.map(|path| catalogue::database_engines(&[path]));
    }
    let has_table = function.name == EXISTS_TABLE.name && response.boolean() == Some(true);
    has_table.then(|| catalogue::count_first_partition(OWN_DATABASE, OWN_TABLE))
}
