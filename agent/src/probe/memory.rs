//! What a node holds in memory, and whether it survives a restart (S13).

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    time::Instant,
};

use grayfin_proto::net::client::error_chain;
use grayfin_types::{
    Code, NodeAlias, ObjectKind,
    host::{
        MemoryGap, MemoryInventory, MemoryObject, NodeSpec, Problem, ProcessIdentity, Unpersisted,
        job_stem,
    },
    ids::NodeRole,
    subscriptions::publisher_peers,
};

use crate::{
    ddb::{
        CallOptions, Error, RedirectTag, Table, Value,
        catalogue::{
            self, FILTER_ENGINE_STAT, FILTER_STREAMING_STAT, Function, GET_LOADED_PLUGINS,
            GET_RECENT_JOBS, GET_REDO_LOG_GC_STAT, GET_SCHEDULED_JOBS, GET_SETTING,
            GET_STREAM_ENGINE_STAT, GET_STREAM_TABLES, GET_STREAMING_STAT, OBJS,
        },
        pool::{Pool, QueryError},
    },
    host::{logs::scripts::ScriptPeriods, started_ms},
    probe::{
        engines::{engine_names, engine_states},
        init_script::StartupScripts,
        node,
    },
};

/// Maximum objects listed per node; a kind that does not fit is reported as a gap.
pub(super) const OBJECTS_MAX: usize = 10_000;
/// Batch jobs to fetch if the node cannot filter for the running ones.
const JOBS_MAX: i32 = 10_000;
/// Stream tables per query.
pub(super) const TABLES_AT_ONCE: usize = 200;

/// The objects that a node would lose in a restart.
#[derive(Debug)]
pub(super) struct InMemoryState {
    pub(super) inventory: MemoryInventory,
    /// The node does not report its subscriptions: the publishers must be queried.
    pub(super) hides_subscriptions: bool,
    /// The topics that it lists itself, also those that a restart would not lose.
    pub(super) listed_topics: Vec<String>,
    job_times: JobTimes,
}

/// When the node received each of its running batch jobs, as a `TIMESTAMP`.
type JobTimes = BTreeMap<String, i64>;

impl InMemoryState {
    /// Expects a job back only if a script names it, and was running when the node received it. The
    /// name alone may stand in a function that a client has called. Blocks while it reads the log.
    pub(super) fn expect_script_jobs(
        &mut self,
        startup: &StartupScripts,
        process: &ProcessIdentity,
        log: &Path,
    ) {
        let periods =
            std::cell::LazyCell::new(|| ScriptPeriods::read(log, started_ms(process)?).ok());
        for job in self.inventory.objects.iter_mut().filter(|it| it.is_batch_job()) {
            let scripts = startup.scripts_naming_job(&job.node, &job.name);
            let received_ms = self.job_times.get(&job.name).filter(|_| !scripts.is_empty());
            let running_script = received_ms.and_then(|it| periods.as_ref()?.script_at(*it));
            job.survives_restart = running_script.is_some_and(|it| scripts.contains(&it));
        }
    }
}

/// The nodes whose lists were cut at the limit.
pub(super) fn overfull_nodes(inventory: &MemoryInventory) -> Vec<Problem> {
    let count = |node: &NodeAlias| inventory.objects.iter().filter(|it| it.node == *node).count();
    let nodes = BTreeSet::from_iter(inventory.gaps.iter().map(|it| &it.node));
    let to_problem = |node: &NodeAlias| Problem {
        code: Code::CannotCheck,
        subject: node.to_string(),
        detail: format!(
            "it holds more than {OBJECTS_MAX} objects, and the others cannot be checked"
        ),
    };
    nodes.into_iter().filter(|node| count(node) >= OBJECTS_MAX).map(to_problem).collect()
}

/// Every kind of object that is listed.
const KINDS: [&str; 8] = [
    "shared_table",
    "shared_dict",
    "stream_table",
    "subscription",
    "engine",
    "plugin",
    "batch_job",
    "scheduled_job",
];

/// Lists the in-memory objects of one node; of a controller, its batch jobs and shared objects.
/// What DolphinDB itself persists counts as provided for, as does what `startup` names. A query that
/// fails leaves a gap, and the others still count.
pub(super) async fn list_objects(
    pool: &Pool,
    spec: &NodeSpec,
    call: &CallOptions,
    startup: &StartupScripts,
) -> InMemoryState {
    let is_controller = spec.role == NodeRole::Controller;
    let mut collector = ObjectCollector {
        pool,
        spec,
        call,
        startup,
        inventory: MemoryInventory::default(),
        pending_kinds: if is_controller {
            vec!["batch_job", "shared_table", "shared_dict"]
        } else {
            KINDS.to_vec()
        },
        hides_subscriptions: false,
        listed_topics: Vec::new(),
        job_times: JobTimes::new(),
    };

    // A busy node may take a while for each of the queries.
    let result = tokio::time::timeout(call.deadline * 4, collector.query_all()).await;
    if let Err(why) =
        result.unwrap_or_else(|_| Err(format!("`{}` did not answer in time", spec.alias)))
    {
        for kind in collector.pending_kinds.clone() {
            collector.add_gap(kind, why.clone());
        }
    }
    collector.finish()
}

impl ObjectCollector<'_> {
    /// Queries each kind of object in turn. Fails at the first query that gets no reply.
    async fn query_all(&mut self) -> Result<(), String> {
        let (pool, spec, call) = (self.pool, self.spec, self.call);
        if spec.role == NodeRole::Controller {
            let jobs = self.query_jobs().await;
            self.settle(&["batch_job"], jobs, &mut Instant::now())?;
            let shared = self.query_controller_objects().await;
            return self.settle(&["shared_table", "shared_dict"], shared, &mut Instant::now());
        }

        let shared = match pool.query(spec, &OBJS, &[Value::bool(true)], call).await {
            Err(error) if !error.is_unreadable() => {
                return Err(describe_failure(spec, &OBJS, &error));
            }
            response => response.map_err(|error| describe_failure(spec, &OBJS, &error)),
        };
        let shared = shared.as_ref().map_err(String::clone).and_then(|it| as_table(&OBJS, it));

        let mut started_at = Instant::now();
        let tables = self.query_tables(shared).await;
        self.settle(&["shared_table", "shared_dict", "stream_table"], tables, &mut started_at)?;
        let subscriptions = self.query_subscriptions().await;
        self.settle(&["subscription"], subscriptions, &mut started_at)?;
        let engines = self.query_engines().await;
        self.settle(&["engine"], engines, &mut started_at)?;
        let plugins = self.query_plugins().await;
        self.settle(&["plugin"], plugins, &mut started_at)?;

        let jobs = self.query_jobs().await;
        self.settle(&["batch_job"], jobs, &mut started_at)?;
        let scheduled = self.query_scheduled_jobs().await;
        self.settle(&["scheduled_job"], scheduled, &mut started_at)
    }

    /// Records how the queries for some kinds ended, and restarts the clock. Fails if they timed
    /// out.
    fn settle(
        &mut self,
        kinds: &[&'static str],
        result: Result<(), String>,
        started_at: &mut Instant,
    ) -> Result<(), String> {
        let query_start = std::mem::replace(started_at, Instant::now());
        let is_late = query_start.elapsed() >= self.call.deadline;
        match result {
            Err(why) if is_late => return Err(why),
            Err(why) => kinds.iter().for_each(|kind| self.add_gap(kind, why.clone())),
            Ok(()) => {}
        }
        self.pending_kinds.retain(|kind| !kinds.contains(kind));
        Ok(())
    }

    async fn ask(
        &self,
        function: &'static Function,
        arguments: &[Value],
    ) -> Result<Value, QueryError> {
        self.pool.query(self.spec, function, arguments, self.call).await
    }

    /// Records shared tables, shared dictionaries and stream tables. `shared` is the response of
    /// `objs`. Stream tables are found if either `objs` or `getStreamTables` is readable.
    async fn query_tables(&mut self, shared: Result<&Table, String>) -> Result<(), String> {
        let mut row_counts = shared.as_ref().map(|it| count_rows(it, "rows")).unwrap_or_default();
        let mut persistence = BTreeMap::new();
        let (streams, persisted) = match self.ask(&GET_STREAM_TABLES, &[Value::int(0)]).await {
            Ok(value) => {
                let tables = as_table(&GET_STREAM_TABLES, &value)?;
                row_counts.extend(count_rows(tables, "rowsInMemory"));
                persistence.extend(flags_by_name(tables, "persisted"));
                loaded_stream_tables(tables)
            }
            // Fall back to the object's type. No stream table then counts as replicated by a Raft
            // group.
            Err(error) if error.is_unreadable() => {
                let shared = shared.clone()?;
                (
                    names_where(shared, "name", |row| cell_equals(shared, "type", row, "REALTIME")),
                    vec![],
                )
            }
            Err(error) => return Err(describe_failure(self.spec, &GET_STREAM_TABLES, &error)),
        };

        let rows = |name: &str| Some(Unpersisted::from_rows(row_counts.get(name).copied()));
        match shared {
            Ok(shared) => self.add_shared(shared, &streams, rows),
            Err(why) => {
                self.add_gap("shared_table", why.clone());
                self.add_gap("shared_dict", why);
            }
        }

        let raft_backed = raft_backed_tables(self.pool, self.spec, &persisted, self.call).await?;
        let (replicated, streams) =
            streams.into_iter().partition(|name| raft_backed.contains(name));
        self.add_persisted("stream_table", replicated);
        let persisted = BTreeSet::from_iter(persisted);
        let unpersisted_rows = |name: &str| rows(name).filter(|_| !persisted.contains(name));
        self.add_holding("stream_table", streams, unpersisted_rows);
        self.set_persistence(&ObjectKind::StreamTable, |name| persistence.get(name).copied());
        Ok(())
    }

    /// A controller persists no table. A follower that lists no jobs is not asked.
    async fn query_controller_objects(&mut self) -> Result<(), String> {
        if !self.inventory.unchecked_controllers.is_empty() {
            return Ok(());
        }
        let response = self.ask(&OBJS, &[Value::bool(true)]).await;
        let response = response.map_err(|error| describe_failure(self.spec, &OBJS, &error))?;
        let shared = as_table(&OBJS, &response)?;
        let row_counts = count_rows(shared, "rows");
        let rows = |name: &str| Some(Unpersisted::from_rows(row_counts.get(name).copied()));
        self.add_shared(shared, &[], rows);
        Ok(())
    }

    fn add_shared(
        &mut self,
        shared: &Table,
        streams: &[String],
        rows: impl Fn(&str) -> Option<Unpersisted> + Copy,
    ) {
        let mut tables = shared_objects(shared, "TABLE");
        tables.retain(|name| !streams.contains(name));
        self.add_holding("shared_table", tables, rows);
        self.add_holding("shared_dict", shared_objects(shared, "DICTIONARY"), rows);
    }

    async fn query_subscriptions(&mut self) -> Result<(), String> {
        let (pool, spec, call) = (self.pool, self.spec, self.call);
        match self.ask(&GET_STREAMING_STAT, &[]).await {
            Ok(stat) => {
                let filter = (&FILTER_STREAMING_STAT, &GET_STREAMING_STAT);
                let topics =
                    names_without_orca(pool, spec, call, filter, &stat, ungrouped_topics).await?;
                let persisting = BTreeSet::from_iter(topics_where(&stat, persists_offset));
                let startup = self.startup;
                let unused = BTreeSet::from_iter(topics_where(&stat, has_had_no_message));
                self.add_holding("subscription", topics, |topic| {
                    let traffic = Unpersisted::from_traffic(!unused.contains(topic));
                    let resumes = persisting.contains(topic) && startup.resumes(topic);
                    (!resumes).then_some(traffic)
                });
                self.set_persistence(&ObjectKind::Subscription, |it| Some(persisting.contains(it)));
                self.listed_topics = topics_where(&stat, |_, _| true);
            }
            Err(error) if is_publishing_off(pool, spec, call, &error).await => {
                self.hides_subscriptions = true;
            }
            Err(error) => return Err(describe_failure(spec, &GET_STREAMING_STAT, &error)),
        }
        Ok(())
    }

    async fn query_engines(&mut self) -> Result<(), String> {
        let (pool, spec, call) = (self.pool, self.spec, self.call);
        let engines = self.ask(&GET_STREAM_ENGINE_STAT, &[]).await;
        let engines = engines.map_err(|e| describe_failure(spec, &GET_STREAM_ENGINE_STAT, &e))?;
        let filter = (&FILTER_ENGINE_STAT, &GET_STREAM_ENGINE_STAT);
        let names = names_without_orca(pool, spec, call, filter, &engines, engine_names).await?;
        let engines = engine_states(&engines);
        self.add_holding("engine", names, |name| engines.get(name)?.unpersisted);
        self.set_persistence(&ObjectKind::Engine, |name| Some(engines.get(name)?.has_snapshot));
        Ok(())
    }

    async fn query_plugins(&mut self) -> Result<(), String> {
        match self.ask(&GET_LOADED_PLUGINS, &[]).await {
            Ok(value) => {
                let plugins = as_table(&GET_LOADED_PLUGINS, &value)?;
                self.add("plugin", names_where(plugins, "plugin", |_| true));
            }
            // Older versions cannot list loaded plugins; the installed ones are compared anyway.
            Err(QueryError::Call(error)) if error.is_unknown_function() => {}
            Err(error) => return Err(describe_failure(self.spec, &GET_LOADED_PLUGINS, &error)),
        }
        Ok(())
    }

    async fn query_jobs(&mut self) -> Result<(), String> {
        match running_jobs(self.pool, self.spec, self.call).await? {
            Some((jobs, times)) => {
                self.inventory.objects.extend(jobs);
                self.job_times = times;
            }
            None => self.inventory.unchecked_controllers.push(self.spec.alias.clone()),
        }
        Ok(())
    }

    async fn query_scheduled_jobs(&mut self) -> Result<(), String> {
        let jobs = self.ask(&GET_SCHEDULED_JOBS, &[]).await;
        let jobs = jobs.map_err(|e| describe_failure(self.spec, &GET_SCHEDULED_JOBS, &e))?;
        let names = names_where(as_table(&GET_SCHEDULED_JOBS, &jobs)?, "jobId", |_| true);
        // No script brings an interrupted run of a scheduled job back.
        self.job_times.retain(|id, _| names.iter().all(|name| job_stem(name) != job_stem(id)));
        self.add_persisted("scheduled_job", names);
        Ok(())
    }
}

/// The shared in-memory objects of one form in a response of `objs`.
fn shared_objects(objects: &Table, form: &str) -> Vec<String> {
    names_where(objects, "name", |row| {
        let flag = |name: &str| objects.column(name).and_then(|column| column.boolean(row));
        // A table of a database is only a handle: it has a path.
        let is_handle =
            objects.column("extra").and_then(|c| c.str(row)).is_some_and(|t| !t.is_empty());
        flag("shared") == Some(true) && cell_equals(objects, "form", row, form) && !is_handle
    })
}

/// The rows of each object that has a count in `column`.
fn count_rows(objects: &Table, column: &str) -> BTreeMap<String, u64> {
    let count = |row| {
        let name = objects.column("name")?.text_at(row)?.into_owned();
        Some((name, u64::try_from(objects.column(column)?.integer(row)?).ok()?))
    };
    (0..objects.rows).filter_map(count).collect()
}

/// The value of each object that has one in the boolean `column`.
fn flags_by_name(objects: &Table, column: &str) -> BTreeMap<String, bool> {
    let flag = |row| {
        let name = objects.column("name")?.text_at(row)?.into_owned();
        Some((name, objects.column(column)?.boolean(row)?))
    };
    (0..objects.rows).filter_map(flag).collect()
}

fn persists_offset(workers: &Table, row: usize) -> bool {
    workers.column("persistOffset").and_then(|column| column.boolean(row)) == Some(true)
}

/// A counter may be null before the first message.
fn has_had_no_message(workers: &Table, row: usize) -> bool {
    ["processedMsgCount", "failedMsgCount"].into_iter().all(|name| {
        workers.column(name).is_some_and(|it| it.is_null(row) || it.number(row) == Some(0.0))
    })
}

/// Describes why the list is unknown. Names the query and quotes the response: an operator may have
/// to vouch for it.
pub(super) fn describe_failure(spec: &NodeSpec, function: &Function, error: &QueryError) -> String {
    // `shared=true` is called as `true`; an argument without a value is left out.
    let argument = function.arguments.split_once('=').map_or("", |(_, value)| value);
    let mut why = node::describe_unreadable(&format!("{function}({argument})"), error);
    if error.call_error().is_some_and(|error| error.excerpt().is_some()) {
        why = format!("{why}; {}", error.describe());
    }
    format!("`{function}` on `{}`: {why}", spec.alias)
}

/// Extracts names from a response. If there are any, and the node has Orca's filter, uses the
/// filtered response instead: Orca restores its own engines and subscriptions.
async fn names_without_orca(
    pool: &Pool,
    spec: &NodeSpec,
    call: &CallOptions,
    (filter, stat): (&'static Function, &'static Function),
    response: &Value,
    extract_names: fn(&Value) -> Vec<String>,
) -> Result<Vec<String>, String> {
    let unfiltered = extract_names(response);
    if unfiltered.is_empty() {
        return Ok(unfiltered);
    }
    match pool.run_script(spec, &catalogue::without_orca(filter, stat), call).await {
        Ok(filtered) if stat.answer.check(&filtered).is_ok() => Ok(extract_names(&filtered)),
        Ok(_) => Ok(unfiltered),
        Err(error) if error.is_unreadable() => Ok(unfiltered),
        Err(error) => Err(describe_failure(spec, stat, &error)),
    }
}

/// Whether `getStreamingStat` failed because publishing is off: judged by the error code, or else
/// by the setting that enables it.
pub(super) async fn is_publishing_off(
    pool: &Pool,
    spec: &NodeSpec,
    call: &CallOptions,
    error: &QueryError,
) -> bool {
    let Some(error) = error.call_error().filter(|error| error.is_server()) else { return false };
    if error.is_streaming_off() {
        return true;
    }
    let key = [Value::text("maxPubConnections")];
    let is_off = |limit: Value| limit.is_null() || limit.integer() == Some(0);
    error.is_unreadable() && pool.query(spec, &GET_SETTING, &key, call).await.is_ok_and(is_off)
}

/// The unfinished batch jobs. Filtered on the node, or here if that fails. `None` from a follower
/// controller that sends logins to its leader.
async fn running_jobs(
    pool: &Pool,
    spec: &NodeSpec,
    call: &CallOptions,
) -> Result<Option<(Vec<MemoryObject>, JobTimes)>, String> {
    let is_redirect = |error: &QueryError| {
        let tag = error.call_error().and_then(Error::tag);
        spec.role == NodeRole::Controller && tag == Some(RedirectTag::NotLeader)
    };
    let describe = |error| describe_failure(spec, &GET_RECENT_JOBS, &error);
    match pool.run_script(spec, &catalogue::running_jobs(), call).await {
        Ok(Value::Table(jobs)) if jobs.column("jobId").is_some() => {
            return Ok(Some(unfinished_jobs(spec, &jobs)));
        }
        Err(error) if is_redirect(&error) => return Ok(None),
        Err(error) if !error.is_unreadable() => return Err(describe(error)),
        Ok(_) | Err(_) => {}
    }

    let jobs = pool
        .query(spec, &GET_RECENT_JOBS, &[Value::int(JOBS_MAX)], call)
        .await
        .map_err(describe)?;
    let jobs = as_table(&GET_RECENT_JOBS, &jobs)?;
    // A list that reaches the limit may lack an older job that still runs.
    if i32::try_from(jobs.rows).is_ok_and(|rows| rows < JOBS_MAX) {
        return Ok(Some(unfinished_jobs(spec, jobs)));
    }
    Err(format!("`{GET_RECENT_JOBS}` on `{}` answered no list", spec.alias))
}

fn unfinished_jobs(spec: &NodeSpec, jobs: &Table) -> (Vec<MemoryObject>, JobTimes) {
    let text = |column: &str, row| {
        let text = jobs.column(column)?.text_at(row)?;
        (!text.is_empty()).then(|| text.into_owned())
    };
    let job = |row| {
        let node = spec.alias.clone();
        let kind = "batch_job".to_owned();
        let name = text("jobId", row)?;
        Some(MemoryObject {
            node,
            kind: kind.into(),
            name,
            survives_restart: false,
            user: text("userID", row),
            // A clock that was set back makes the age unknown.
            age_ms: jobs.column("ageMs").and_then(|it| u64::try_from(it.integer(row)?).ok()),
            publisher_peers: Vec::new(),
            unpersisted: None,
            is_persisted: None,
        })
    };
    let is_running =
        |row: &usize| jobs.column("endTime").is_none_or(|end_times| end_times.is_null(*row));
    let job_time = |row| Some((text("jobId", row)?, jobs.column("receivedTime")?.integer(row)?));

    let rows = (0..jobs.rows).filter(is_running);
    (rows.clone().filter_map(job).collect(), rows.filter_map(job_time).collect())
}

/// Tells whether a node has stream tables, loaded or on disk, or subscriptions to those of others.
pub(super) async fn has_streams(
    pool: &Pool,
    spec: &NodeSpec,
    call: &CallOptions,
) -> Result<bool, String> {
    let describe = |name: &Function, why: String| format!("`{name}` on `{}`: {why}", spec.alias);
    let table_count = match pool.query(spec, &GET_STREAM_TABLES, &[Value::int(0)], call).await {
        Ok(value) => as_table(&GET_STREAM_TABLES, &value)?.rows,
        Err(error) if error.is_unreadable() => {
            let shared = pool.query(spec, &OBJS, &[Value::bool(true)], call).await;
            let shared = shared.map_err(|error| describe(&OBJS, error.describe()))?;
            let shared = as_table(&OBJS, &shared)?;
            names_where(shared, "name", |row| cell_equals(shared, "type", row, "REALTIME")).len()
        }
        Err(error) => return Err(describe(&GET_STREAM_TABLES, error.describe())),
    };
    if table_count > 0 {
        return Ok(true);
    }

    match pool.query(spec, &GET_STREAMING_STAT, &[], call).await {
        Ok(stat) => {
            let workers = stat.dictionary().and_then(|it| it.value("subWorkers"));
            Ok(workers.and_then(Value::table).is_some_and(|workers| workers.rows > 0))
        }
        Err(error) if is_publishing_off(pool, spec, call, &error).await => Ok(false),
        Err(error) => Err(describe(&GET_STREAMING_STAT, error.describe())),
    }
}

/// The stream tables that are in memory, and those of them that are also persisted. After a start,
/// persisted ones are listed again, but the site's scripts must load them.
pub(super) fn loaded_stream_tables(tables: &Table) -> (Vec<String>, Vec<String>) {
    let flag = |name: &str, row| tables.column(name).and_then(|column| column.boolean(row));
    let is_loaded = |row| flag("loaded", row) != Some(false);
    let is_persisted = |row| is_loaded(row) && flag("persisted", row) == Some(true);
    (names_where(tables, "name", is_loaded), names_where(tables, "name", is_persisted))
}

/// Whether a name can be put in a script without escaping.
pub(super) fn is_script_safe(name: &str) -> bool {
    name.chars().all(|c| c.is_alphanumeric() || c == '_')
}

/// The tables among `names` that a Raft group replicates, and that therefore survive a restart. If
/// the node cannot tell, a table counts as not replicated.
async fn raft_backed_tables(
    pool: &Pool,
    spec: &NodeSpec,
    names: &[String],
    call: &CallOptions,
) -> Result<BTreeSet<String>, String> {
    let names: Vec<&String> = names.iter().filter(|name| is_script_safe(name)).collect();
    let mut raft_backed = BTreeSet::new();
    for names in names.chunks(TABLES_AT_ONCE) {
        let script = catalogue::table_raft_groups(names);
        let groups = match pool.run_script(spec, &script, call).await {
            Ok(groups) => groups,
            Err(QueryError::Call(error)) if error.is_server() => {
                let alias = &spec.alias;
                let reason = error_chain(&error);
                tracing::warn!(%alias, %reason, "whether a Raft group keeps a stream table is unknown");
                continue;
            }
            Err(error) => return Err(format!("`{}`: {}", spec.alias, error.describe())),
        };

        let group_at = |index| groups.vector().and_then(|groups| groups.integer(index));
        let replicated =
            names.iter().enumerate().filter(|(index, _)| group_at(*index).is_some_and(|id| id > 0));
        raft_backed.extend(replicated.map(|(_, name)| (*name).clone()));
    }
    Ok(raft_backed)
}

/// A data node's transactions that are not yet persisted in its files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PendingTransactions {
    /// The number still to be flushed.
    pub flush: u64,
    /// The oldest one still to be flushed, if the node reports it.
    pub oldest: Option<i64>,
}

impl PendingTransactions {
    /// Whether everything that was pending at `earlier` has been flushed since. Under load there
    /// are always newer transactions; an engine flushes all that it holds together, so the rest
    /// went with the oldest.
    #[must_use]
    pub fn has_flushed(&self, earlier: &Self) -> bool {
        let oldest = (self.oldest, earlier.oldest);
        self.flush == 0 || matches!(oldest, (Some(now), Some(then)) if now > then)
    }
}

/// Queries the transactions that a stop would have to wait for, or a restart to replay.
pub(super) async fn pending_transactions(
    pool: &Pool,
    spec: &NodeSpec,
    call: &CallOptions,
) -> Result<PendingTransactions, QueryError> {
    let value = pool.query(spec, &GET_REDO_LOG_GC_STAT, &[], call).await?;
    let Some(table) = value.table() else { return Ok(PendingTransactions::default()) };
    let numbers = |name: &str| {
        let column = table.column(name);
        let rows = (0..table.rows).map(move |row| column.and_then(|column| column.integer(row)));
        rows.flatten().collect::<Vec<_>>()
    };
    let sum = |name: &str| {
        numbers(name).into_iter().filter_map(|count| u64::try_from(count).ok()).sum::<u64>()
    };

    Ok(PendingTransactions {
        flush: sum("numOfTxnPendingFlush"),
        oldest: numbers("minTidPendingFlush").into_iter().min(),
    })
}

/// Collects what one node holds only in memory, and would lose in a restart.
struct ObjectCollector<'a> {
    pool: &'a Pool,
    spec: &'a NodeSpec,
    call: &'a CallOptions,
    startup: &'a StartupScripts,
    inventory: MemoryInventory,
    /// The kinds whose queries have not ended.
    pending_kinds: Vec<&'static str>,
    hides_subscriptions: bool,
    listed_topics: Vec<String>,
    job_times: JobTimes,
}

impl ObjectCollector<'_> {
    /// Adds objects that only the startup script recreates.
    fn add(&mut self, kind: &str, names: Vec<String>) {
        self.add_holding(kind, names, |_| None);
    }

    /// The same for objects whose contents a restart may lose.
    fn add_holding(
        &mut self,
        kind: &str,
        names: Vec<String>,
        contents: impl Fn(&str) -> Option<Unpersisted>,
    ) {
        for name in names {
            let survives_restart = self.startup.recreates(kind, &name);
            let unpersisted = contents(&name);
            self.push(kind, name, survives_restart, unpersisted);
        }
    }

    fn set_persistence(&mut self, kind: &ObjectKind, is_persisted: impl Fn(&str) -> Option<bool>) {
        for object in self.inventory.objects.iter_mut().filter(|it| it.kind == *kind) {
            object.is_persisted = is_persisted(&object.name);
        }
    }

    /// Adds objects that DolphinDB persists and restores on start.
    fn add_persisted(&mut self, kind: &str, names: Vec<String>) {
        names.into_iter().for_each(|name| self.push(kind, name, true, None));
    }

    fn push(
        &mut self,
        kind: &str,
        name: String,
        survives_restart: bool,
        unpersisted: Option<Unpersisted>,
    ) {
        let node: NodeAlias = self.spec.alias.clone();
        self.inventory.objects.push(MemoryObject {
            node,
            kind: kind.into(),
            name,
            survives_restart,
            user: None,
            age_ms: None,
            publisher_peers: Vec::new(),
            unpersisted,
            is_persisted: None,
        });
    }

    fn add_gap(&mut self, kind: &str, why: String) {
        if self.inventory.gaps.iter().all(|gap| gap.kind.as_str() != kind) {
            let node = self.spec.alias.clone();
            let kind = kind.to_owned();
            self.inventory.gaps.push(MemoryGap { node, kind: kind.into(), why });
        }
    }

    fn finish(mut self) -> InMemoryState {
        let objects = &mut self.inventory.objects;
        objects.sort();
        objects.dedup();
        if objects.len() > OBJECTS_MAX {
            // What a restart would lose is kept first.
            objects.sort_by_key(|it| it.survives_restart);
            let why = format!("`{}` holds more than {OBJECTS_MAX} objects", self.spec.alias);
            for left_out in objects.split_off(OBJECTS_MAX) {
                self.add_gap(left_out.kind.as_str(), why.clone());
            }
        }
        let Self { inventory, hides_subscriptions, listed_topics, job_times, .. } = self;
        InMemoryState { inventory, hides_subscriptions, listed_topics, job_times }
    }
}

fn as_table<'v>(name: &Function, value: &'v Value) -> Result<&'v Table, String> {
    value.table().ok_or_else(|| format!("`{name}` answered no table"))
}

/// The texts of a column in the rows that match.
fn names_where(table: &Table, column: &str, matches: impl Fn(usize) -> bool) -> Vec<String> {
    let Some(column) = table.column(column) else { return Vec::new() };
    (0..table.rows)
        .filter(|row| matches(*row))
        .filter_map(|row| column.text_at(row).map(std::borrow::Cow::into_owned))
        .filter(|name| !name.is_empty())
        .collect()
}

fn cell_equals(table: &Table, column: &str, row: usize, text: &str) -> bool {
    table.column(column).and_then(|column| column.str(row)) == Some(text)
}

/// Topics (`publisher/table/action`) outside any Raft group; those in a group fail over to another
/// member. From 3.00.5 on, the name of a group's topic ends with the subscribing node.
fn ungrouped_topics(stat: &Value) -> Vec<String> {
    // Groups are numbered from 2, and nothing says whether "none" is -1, 0 or null.
    let mut topics = topics_where(stat, |workers, row| {
        workers.column("raftGroup").and_then(|it| it.integer(row)).is_none_or(|group| group <= 0)
    });
    topics.retain(|topic| topic.split('/').count() < 4);
    topics
}

/// The topics in the rows of `subWorkers` that match.
fn topics_where(stat: &Value, matches: impl Fn(&Table, usize) -> bool) -> Vec<String> {
    let workers = stat.dictionary().and_then(|tables| tables.value("subWorkers"));
    let Some(workers) = workers.and_then(Value::table) else { return Vec::new() };
    let column = if workers.column("topic").is_some() { "topic" } else { "topics" };
    names_where(workers, column, |row| matches(workers, row))
        .iter()
        .flat_map(|topics| topics.split(','))
        .map(|topic| topic.trim().to_owned())
        .filter(|topic| !topic.is_empty())
        .collect()
}

/// Tells each subscription to which nodes its publisher may move. `groups` is the setting
/// `streamingRaftGroups`.
pub(super) fn add_publisher_peers(inventory: &mut MemoryInventory, groups: &str) {
    for object in inventory.objects.iter_mut().filter(|it| it.kind == ObjectKind::Subscription) {
        object.publisher_peers = publisher_peers(&object.name, groups);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newer_transactions_do_not_keep_a_flush_from_being_done() {
        let pending = |flush, oldest| PendingTransactions { flush, oldest };
        let before = pending(5, Some(100));
        assert!(!pending(5, Some(100)).has_flushed(&before));
        assert!(!pending(9, Some(100)).has_flushed(&before));
        assert!(pending(9, Some(101)).has_flushed(&before));
        assert!(pending(0, None).has_flushed(&before));
        // A node that does not tell which one is the oldest: only none is enough.
        assert!(!pending(1, None).has_flushed(&before));
        assert!(!pending(1, Some(7)).has_flushed(&pending(2, None)));
    }
}
