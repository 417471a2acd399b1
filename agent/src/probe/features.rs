//! Probes which storage engines and features a cluster uses: both versions must support them side
//! by side.
//!
//! A cluster can have thousands of databases. Their list is read every few minutes, and each
//! database's engine is queried once, in batches. All of that runs in the background; probes report
//! what is cached so far.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use grayfin_types::{
    NodeAlias, RaftGroupKind,
    cluster::RaftGroup,
    host::NodeSpec,
    ids::NodeRole,
    proofs::{FeaturesInUse, features},
    reason::Observed,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Semaphore, watch};

use crate::{
    ddb::{
        CallOptions, Vector,
        catalogue::{
            GET_CLUSTER_DFS_DATABASES, GET_USER_ACCESS, LICENSE, OWN_DATABASE, STAND_IN,
            database_engines,
        },
        pool::Pool,
    },
    host::config_files::Properties,
    probe::{Prober, memory, node},
};

/// The cache is refreshed after this time.
const AGE_MAX: Duration = Duration::from_secs(120);
/// How long a result stays valid while refreshes fail, for example because a host is down.
const GOOD_FOR: Duration = Duration::from_secs(600);
/// The retry delay after a failed refresh, for a plan or a rollout at work.
const RETRY_AFTER: Duration = Duration::from_secs(15);
/// Databases per query.
const AT_ONCE: usize = 100;
/// How long a probe waits for the first refresh. It does not wait for later ones.
const FIRST_WAIT: Duration = Duration::from_millis(700);
/// How long a caller that needs a fresh result waits.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(5);
/// DolphinDB's own name for the engine of databases that do not name one.
pub(crate) const OLAP: &str = "OLAP";

/// Caches the storage engines and features that the cluster uses.
#[derive(Debug)]
pub(super) struct UsageCache {
    state: Mutex<UsageState>,
    /// Held while a refresh runs.
    refresh_slot: Arc<Semaphore>,
    /// Changes with each list of databases, and when a refresh finishes.
    updates: watch::Sender<u64>,
}

impl Default for UsageCache {
    fn default() -> Self {
        Self {
            state: Mutex::default(),
            refresh_slot: Arc::new(Semaphore::new(1)),
            updates: watch::Sender::new(0),
        }
    }
}

/// The cached probe of which DolphinDB features the cluster uses.
#[derive(Debug, Default)]
struct UsageState {
    /// When the last refresh finished, and its error, if any.
    last_refresh: Option<(Instant, Option<String>)>,
    /// The last successful result, and its time.
    last_success: Option<(Instant, FeaturesInUse)>,
    /// The generation of credentials for which the account is known to be an administrator.
    admin_generation: Option<u64>,
    /// Databases with their engines, and when their list was read.
    databases: BTreeMap<String, String>,
    listed_at: Option<Instant>,
    /// Whether nodes have stream tables or subscriptions.
    streams: BTreeMap<NodeAlias, bool>,
    stand_in: bool,
}

impl UsageState {
    fn is_due(&self, is_urgent: bool) -> bool {
        self.last_refresh.as_ref().is_none_or(|(at, why)| {
            at.elapsed() >= if why.is_some() && is_urgent { RETRY_AFTER } else { AGE_MAX }
        })
    }

    fn record_refresh(&mut self, error: Option<String>) {
        let now = Instant::now();
        if error.is_none() {
            let has_streams = self.streams.values().any(|has| *has);
            let uses = FeaturesInUse {
                engines: self.engines(),
                features: has_streams.then(|| features::STREAMS.to_owned()).into_iter().collect(),
                stand_in: self.stand_in,
            };
            self.last_success = Some((now, uses));
        }
        self.last_refresh = Some((now, error));
    }

    /// The engines of the site's databases.
    fn engines(&self) -> BTreeSet<String> {
        let site_databases = self.databases.iter().filter(|(path, _)| !is_canary_database(path));
        site_databases.map(|(_, engine)| engine.clone()).collect()
    }

    fn features_in_use(&self) -> Observed<FeaturesInUse> {
        let recent = self.last_success.as_ref().filter(|(at, _)| at.elapsed() < GOOD_FOR);
        recent.map_or_else(|| self.unknown(), |(_, uses)| Observed::Known(uses.clone()))
    }

    fn unknown<T>(&self) -> Observed<T> {
        let why = self.last_refresh.as_ref().and_then(|(_, why)| why.clone());
        Observed::Unknown(why.unwrap_or_else(|| "nobody has found it out yet".to_owned()))
    }
}

/// Whether the canary created this database, with any engine.
fn is_canary_database(path: &str) -> bool {
    path.strip_prefix(OWN_DATABASE).is_some_and(|rest| rest.is_empty() || rest.starts_with('_'))
}

impl UsageCache {
    fn lock(&self) -> MutexGuard<'_, UsageState> {
        self.state.lock()
    }
}

impl Prober {
    /// The storage engines of the site's databases, refreshed first if that finishes in time.
    pub(crate) async fn current_engines(&self) -> Observed<BTreeSet<String>> {
        let is_listed_since =
            |state: &UsageState, since| state.listed_at.is_some_and(|at| at >= since);
        self.await_usage(true, REFRESH_TIMEOUT, is_listed_since).await;
        let state = self.0.usage.lock();
        let is_fresh = state.listed_at.is_some_and(|at| at.elapsed() < GOOD_FOR);
        if is_fresh { Observed::Known(state.engines()) } else { state.unknown() }
    }

    /// Starts a background refresh if `refresh` is set. Waits up to `wait` for a running one to
    /// finish, or for `is_enough` to hold for the cached state and the time of this call.
    async fn await_usage(
        &self,
        refresh: bool,
        wait: Duration,
        is_enough: impl Fn(&UsageState, Instant) -> bool,
    ) {
        let now = Instant::now();
        let cache = &self.0.usage;
        let mut updates = cache.updates.subscribe();
        updates.borrow_and_update();

        if refresh && let Ok(permit) = Arc::clone(&cache.refresh_slot).try_acquire_owned() {
            let prober = self.clone();
            tokio::spawn(async move {
                prober.refresh_usage().await;
                drop(permit);
                prober.0.usage.updates.send_modify(|count| *count += 1);
            });
        }

        let wait_for_update = async {
            let is_refreshing = || cache.refresh_slot.available_permits() == 0;
            while is_refreshing() && !is_enough(&cache.lock(), now) {
                if updates.changed().await.is_err() {
                    return;
                }
            }
        };
        // On a timeout the cached state has to do.
        drop(tokio::time::timeout(wait, wait_for_update).await);
    }

    /// A database's storage engine, if cached.
    pub(crate) fn engine_of(&self, database: &str) -> Option<String> {
        self.0.usage.lock().databases.get(database).cloned()
    }

    /// All features that the cluster uses, including those in the leading controller's
    /// configuration. Unless it `is_urgent`, a refresh that failed is not repeated sooner than one that worked.
    pub(super) async fn features_in_use(
        &self,
        groups: &Observed<Vec<RaftGroup>>,
        replicates: &Observed<bool>,
        may_wait: bool,
        is_urgent: bool,
    ) -> Observed<FeaturesInUse> {
        let (is_due, is_first) = {
            let state = self.0.usage.lock();
            (state.is_due(is_urgent), state.last_refresh.is_none())
        };
        let wait = if is_first && may_wait { FIRST_WAIT } else { Duration::ZERO };
        let is_refreshed_since = |state: &UsageState, since| {
            state.last_refresh.as_ref().is_some_and(|(at, _)| *at >= since)
        };
        self.await_usage(is_due, wait, is_refreshed_since).await;

        let mut uses = match self.0.usage.lock().features_in_use() {
            Observed::Known(uses) => uses,
            Observed::Unknown(why) => return Observed::Unknown(why),
        };
        let (groups, replicates) = match (groups, replicates) {
            (Observed::Known(groups), Observed::Known(replicates)) => (groups, *replicates),
            (Observed::Unknown(why), _) | (_, Observed::Unknown(why)) => {
                return Observed::Unknown(why.clone());
            }
        };

        let kinds = [
            (RaftGroupKind::Streaming, features::STREAMS_HA),
            (RaftGroupKind::Mvcc, features::MVCC_HA),
        ];
        for (kind, feature) in kinds {
            if groups.iter().any(|group| group.kind == kind) {
                uses.features.insert(feature.to_owned());
            }
        }
        if replicates {
            uses.features.insert(features::REPLICATION.to_owned());
        }
        Observed::Known(uses)
    }

    /// Refreshes the databases from the first data node that can list them, and then the streams.
    async fn refresh_usage(&self) {
        let nodes = self.nodes().await;
        let with_role = |role| nodes.iter().filter(move |node| node.role == role);
        let local_nodes = self.local_nodes().await;
        // This host's own nodes first: no network is in between.
        let mut data_nodes: Vec<&NodeSpec> = with_role(NodeRole::DataNode).collect();
        data_nodes.sort_by_key(|node| !local_nodes.contains(node));
        let controllers: Vec<&NodeSpec> = with_role(NodeRole::Controller).collect();

        if let Err(why) = self.refresh_databases_from_any(&data_nodes, &controllers).await {
            self.0.usage.lock().record_refresh(Some(why));
            return;
        }
        self.0.usage.lock().listed_at = Some(Instant::now());
        // Wake `current_engines`, which waits only for the databases.
        self.0.usage.updates.send_modify(|count| *count += 1);

        let workers = with_role(NodeRole::DataNode)
            .chain(with_role(NodeRole::ComputeNode))
            .cloned()
            .collect();
        let streams_error = self.refresh_streams(workers).await.err();
        self.0.usage.lock().record_refresh(streams_error);
    }

    /// Tries `data_nodes` in turn until one lists the databases. Fails with the last one's error.
    async fn refresh_databases_from_any(
        &self,
        data_nodes: &[&NodeSpec],
        controllers: &[&NodeSpec],
    ) -> Result<(), String> {
        let mut last_error = "no data node is known".to_owned();
        for node in data_nodes {
            match self.refresh_databases(node, controllers).await {
                Ok(()) => return Ok(()),
                Err(why) => last_error = why,
            }
        }
        Err(last_error)
    }

    /// Refreshes the databases and their engines from one data node.
    async fn refresh_databases(
        &self,
        node: &NodeSpec,
        controllers: &[&NodeSpec],
    ) -> Result<(), String> {
        let pool = &self.0.pool;
        let call = CallOptions::normal(self.0.options.probe);
        let describe_failure =
            |name: &str, why: String| format!("`{name}` on `{}`: {why}", node.alias);
        let licence = pool.query(node, &LICENSE, &[], &call).await;
        let licence = licence.map_err(|error| describe_failure("license", error.describe()))?;
        let client = licence.dictionary().and_then(|it| it.get_text("clientName"));

        self.require_admin(controllers, &call).await?;
        // The node has just answered. These queries take longer the more chunks there are, and
        // after a timeout the next node would begin the same work.
        let call = CallOptions::normal(self.0.options.scan);
        let name = GET_CLUSTER_DFS_DATABASES.name;
        let response = pool.query(node, &GET_CLUSTER_DFS_DATABASES, &[], &call).await;
        let response = response.map_err(|error| describe_failure(name, error.describe()))?;
        let databases = response.vector().map(Vector::to_strings).unwrap_or_default();
        let databases: BTreeSet<String> =
            databases.into_iter().filter(|path| !path.is_empty()).collect();

        let uncached: Vec<String> = {
            let mut state = self.0.usage.lock();
            state.stand_in = client.as_deref() == Some(STAND_IN);
            state.databases.retain(|path, _| databases.contains(path));
            databases.iter().filter(|path| !state.databases.contains_key(*path)).cloned().collect()
        };
        for paths in uncached.chunks(AT_ONCE) {
            let engines = query_engines(pool, node, paths, &call).await?;
            self.0.usage.lock().databases.extend(engines);
        }
        Ok(())
    }

    /// Fails if the account may not see every database. Every controller knows the accounts.
    async fn require_admin(
        &self,
        controllers: &[&NodeSpec],
        call: &CallOptions,
    ) -> Result<(), String> {
        let generation = self.0.pool.credentials().generation();
        if self.0.usage.lock().admin_generation == Some(generation) {
            return Ok(());
        }

        let mut last_error = "no controller is known".to_owned();
        for controller in controllers {
            match self.0.pool.query(controller, &GET_USER_ACCESS, &[], call).await {
                Ok(response) => {
                    return match node::parse_admin_status(&response) {
                        Some((_, true)) => {
                            self.0.usage.lock().admin_generation = Some(generation);
                            Ok(())
                        }
                        Some((user, false)) => Err(not_admin_message(&user)),
                        None => Err(format!(
                            "`{}` does not say whether the account `operate` is an administrator",
                            GET_USER_ACCESS.name
                        )),
                    };
                }
                Err(error)
                    if error.call_error().is_some_and(crate::ddb::Error::is_permission_denied) =>
                {
                    return Err(not_admin_message(""));
                }
                Err(error) => last_error = format!("`{}`: {}", controller.alias, error.describe()),
            }
        }
        Err(last_error)
    }

    /// Refreshes which nodes have streams. A node that does not respond keeps its previous value.
    async fn refresh_streams(&self, nodes: Vec<NodeSpec>) -> Result<(), String> {
        let call = CallOptions::normal(self.0.options.probe);
        let queries = self.fan_out(nodes, |prober, node| {
            let call = call.clone();
            async move {
                let has_streams = memory::has_streams(&prober.0.pool, &node, &call).await;
                (node.alias, has_streams)
            }
        });
        let results = queries.await;

        let mut state = self.0.usage.lock();
        let mut error = None;
        for (alias, result) in results {
            match result {
                Ok(has_streams) => drop(state.streams.insert(alias, has_streams)),
                Err(why) if !state.streams.contains_key(&alias) => error = Some(why),
                Err(_) => {}
            }
        }

        // If one node has streams, the others do not matter.
        let any_has_streams = state.streams.values().any(|has| *has);
        if any_has_streams {
            return Ok(());
        }
        error.map_or(Ok(()), Err)
    }
}

fn not_admin_message(user: &str) -> String {
    let user = if user.is_empty() { String::new() } else { format!(" (user `{user}`)") };
    format!(
        "the account `operate`{user} is no administrator, so DolphinDB may not tell it of every \
         database"
    )
}

/// Whether a database path can be put in a script without escaping.
pub(super) fn is_script_safe(path: &str) -> bool {
    !path.is_empty() && !path.contains(['"', '\\', '\n', '\r'])
}

/// Queries the engines of databases. If the batch fails, each is queried separately, so that the
/// error names the database. If that database was just dropped, the next refresh omits it.
async fn query_engines(
    pool: &Pool,
    node: &NodeSpec,
    paths: &[String],
    call: &CallOptions,
) -> Result<Vec<(String, String)>, String> {
    if let Some(unsafe_path) = paths.iter().find(|path| !is_script_safe(path)) {
        return Err(format!("the database {unsafe_path:?} has a name that Grayfin cannot ask for"));
    }

    let names: Vec<&str> = paths.iter().map(String::as_str).collect();
    let response = pool.run_script(node, &database_engines(&names), call).await;
    let describe_failure =
        |why: String| format!("the engine of `{}` on `{}`: {why}", names.join(", "), node.alias);
    let response = match response {
        Ok(response) => response,
        Err(error)
            if paths.len() > 1 && error.call_error().is_some_and(crate::ddb::Error::is_server) =>
        {
            let mut engines = Vec::new();
            for path in paths {
                engines.extend(
                    Box::pin(query_engines(pool, node, std::slice::from_ref(path), call)).await?,
                );
            }
            return Ok(engines);
        }
        Err(error) => return Err(describe_failure(error.describe())),
    };

    let engines = response.vector().map(Vector::to_strings).unwrap_or_default();
    if engines.len() != paths.len() {
        return Err(describe_failure(format!(
            "{} answers to {} questions",
            engines.len(),
            paths.len()
        )));
    }
    let normalize =
        |name: String| if name.is_empty() { OLAP.to_owned() } else { name.to_uppercase() };
    Ok(paths.iter().cloned().zip(engines.into_iter().map(normalize)).collect())
}

/// Whether a live `cluster.cfg` has data nodes replicate to or from another cluster.
pub(super) fn has_cluster_replication(cfg: &Properties) -> bool {
    let is_replicating =
        |value: &str| matches!(value.trim().to_lowercase().as_str(), "master" | "slave");
    cfg.get_all("clusterReplicationMode").any(is_replicating)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn canary_databases_do_not_count_as_features_in_use() {
        for (path, own) in [
            ("dfs://grayfin_canary", true),
            ("dfs://grayfin_canary_tsdb", true),
            ("dfs://grayfin_canary2", false),
            ("dfs://trade", false),
        ] {
            assert_eq!(is_canary_database(path), own, "{path}");
        }
    }

    #[test]
    fn replication_is_read_from_each_nodes_line() {
        let replicates =
            |text: &str| has_cluster_replication(&Properties::parse("c", text).unwrap());
        assert!(replicates("n1.clusterReplicationMode=master\n"));
        assert!(replicates("clusterReplicationMode=Slave\n"));
        assert!(!replicates("clusterReplicationExecutionUsername=admin\n"));
    }
}
