//! What a node holds only in memory, and loses when it stops.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use standin_lang::value::{Table, TableHandle};
use standin_model::message::TableView;

use super::identity::is_worker;
use super::jobs::{Job, Scheduled};
use super::plugins::Plugin;
use super::stream_groups::Logs;
use super::{jobs, plugins, stream_files, stream_groups};
use crate::node::shared::Shared;
use crate::node::start::StartError;

/// Texts that are remembered of what clients wanted and this stand-in does not have.
const UNMODELLED_MAX: usize = 50;

/// `tableInsert{loadTable(…)}` asks for the table twice within a few milliseconds.
const VIEW_AGE: Duration = Duration::from_millis(200);

/// A table that all sessions share.
#[derive(Clone, Debug)]
pub(crate) struct SharedTable {
    pub(crate) table: Table,
    pub(crate) owner: String,
    pub(crate) is_stream: bool,
    pub(crate) is_persisted: bool,
    /// The Raft group that keeps it.
    pub(crate) raft_group: Option<i64>,
    /// The last entry of the group's log that was about it; -1 where no group keeps it.
    pub(crate) log_number: i64,
}

impl SharedTable {
    /// A stream table that a Raft group keeps.
    pub(super) fn for_group(table: Table, group: i64, log_number: i64) -> Self {
        let raft_group = Some(group);
        let owner = "admin".to_owned();
        Self { table, owner, is_stream: true, is_persisted: true, raft_group, log_number }
    }
}

/// A subscription of this node to a stream table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Subscription {
    /// `host:port:alias/table/action`; newer versions have other forms too.
    pub(crate) topic: String,
    pub(crate) table: String,
    pub(crate) action: String,
    pub(crate) server: String,
    /// The Raft group that takes the subscription over when this node goes down.
    pub(crate) raft_group: Option<i64>,
    /// The thread that runs its handler.
    pub(crate) worker: i64,
    pub(crate) processed: i64,
    pub(crate) failed: i64,
    pub(crate) queued: i64,
    /// `batchSize`; 0 if the handler gets each message at once.
    pub(crate) batch_size: i64,
    pub(crate) throttle_ms: i64,
    pub(crate) persists_offset: bool,
    /// The messages that wait for a full batch, or for the throttle.
    pub(crate) batched: i64,
    pub(crate) last_batch_ms: i64,
}

/// A subscription of any node to a stream table of this one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Subscriber {
    pub(crate) table: String,
    pub(crate) site: String,
    pub(crate) action: String,
    /// How many rows were published to it.
    pub(crate) offset: i64,
    /// When it was last heard of; `None` for a subscription of this node itself.
    pub(crate) heard_ms: Option<i64>,
}

/// Everything that a restart takes away, and the scheduled jobs, which are on disk as well.
#[derive(Debug, Default)]
pub(crate) struct Memory {
    unmodelled: Mutex<(u64, VecDeque<String>)>,
    tables: Mutex<BTreeMap<String, SharedTable>>,
    /// The owner of each shared dictionary.
    dictionaries: Mutex<BTreeMap<String, String>>,
    /// The type of each stream engine.
    engines: Mutex<BTreeMap<String, super::engines::Engine>>,
    group_logs: Mutex<Logs>,
    /// Whoever writes into a Raft group that this node leads.
    pub(super) group_turn: tokio::sync::Mutex<()>,
    subscriptions: Mutex<Vec<Subscription>>,
    subscribers: Mutex<Vec<Subscriber>>,
    plugins: Mutex<Vec<Plugin>>,
    jobs: Mutex<Vec<Job>>,
    scheduled: Mutex<Vec<Scheduled>>,
    views: Mutex<HashMap<TableHandle, (Instant, Box<TableView>)>>,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    match mutex.lock() {
        Ok(guard) => guard,
        Err(poisoned) => poisoned.into_inner(),
    }
}

impl Memory {
    /// What a start fills in: plugins to be preloaded, scheduled jobs from the disk.
    pub(crate) fn load(shared: &Shared) -> Result<Self, StartError> {
        let memory = Self::default();
        *locked(&memory.plugins) = plugins::preload(shared).map_err(StartError)?;
        if is_worker(shared.role) {
            for (group, entry) in stream_files::entries(shared) {
                stream_groups::apply(&memory, group, entry);
            }
        }
        *locked(&memory.scheduled) = jobs::load(shared).map_err(|e| StartError(e.to_string()))?;
        Ok(memory)
    }

    /// Counts something that the simulated server does not have.
    pub(crate) fn record_unmodelled(&self, what: &str) {
        let mut unmodelled = locked(&self.unmodelled);
        unmodelled.0 += 1;
        unmodelled.1.push_back(what.chars().take(500).collect());
        if unmodelled.1.len() > UNMODELLED_MAX {
            unmodelled.1.pop_front();
        }
    }

    /// How often that was, and the last of it.
    pub(crate) fn unmodelled(&self) -> (u64, Vec<String>) {
        let unmodelled = locked(&self.unmodelled);
        (unmodelled.0, unmodelled.1.iter().cloned().collect())
    }

    /// Remembers a table for the insert that probably follows.
    pub(super) fn cache_view(&self, handle: &TableHandle, view: Box<TableView>) {
        let mut views = locked(&self.views);
        views.retain(|_, (at, _)| at.elapsed() < VIEW_AGE);
        views.insert(handle.clone(), (Instant::now(), view));
    }

    /// A table as it was a moment ago. That is enough for an insert: the leader checks all of it
    /// again when the transaction begins.
    pub(super) fn recent_view(&self, handle: &TableHandle) -> Option<Box<TableView>> {
        let views = locked(&self.views);
        let (at, view) = views.get(handle)?;
        (at.elapsed() < VIEW_AGE).then(|| view.clone())
    }

    pub(super) fn tables(&self) -> MutexGuard<'_, BTreeMap<String, SharedTable>> {
        locked(&self.tables)
    }

    pub(super) fn dictionaries(&self) -> MutexGuard<'_, BTreeMap<String, String>> {
        locked(&self.dictionaries)
    }

    pub(super) fn engines(&self) -> MutexGuard<'_, BTreeMap<String, super::engines::Engine>> {
        locked(&self.engines)
    }

    pub(super) fn group_logs(&self) -> MutexGuard<'_, Logs> {
        locked(&self.group_logs)
    }

    pub(super) fn subscriptions(&self) -> MutexGuard<'_, Vec<Subscription>> {
        locked(&self.subscriptions)
    }

    pub(super) fn subscribers(&self) -> MutexGuard<'_, Vec<Subscriber>> {
        locked(&self.subscribers)
    }

    pub(super) fn plugins(&self) -> MutexGuard<'_, Vec<Plugin>> {
        locked(&self.plugins)
    }

    pub(super) fn jobs(&self) -> MutexGuard<'_, Vec<Job>> {
        locked(&self.jobs)
    }

    pub(super) fn scheduled(&self) -> MutexGuard<'_, Vec<Scheduled>> {
        locked(&self.scheduled)
    }
}
