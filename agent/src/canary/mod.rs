//! The canary: a writer that proves, row by row, that what the cluster acknowledged during a
//! rollout is still there (S11). It detects data loss, but cannot prevent it.
//!
//! - `writer` sends rows (epoch, sequence, attempt, part, sent) at a steady rate. A row whose
//!   outcome is unknown is resent with the next attempt number, so it may be duplicated, which is
//!   counted separately. Each storage engine that holds the site's data has its own table and
//!   writer; they share the order's row rate.
//! - `writer_state` has the writers' live counters, and combines their statuses.
//! - `write_probe` picks the batches that the writer sends through an upgraded data node instead of
//!   its own.
//! - [`journal`] is a writer's durable state, one per epoch and engine. It survives a restart of
//!   the host agent, and each host keeps the journals of the last rollout that it wrote for.
//! - `table` reads every acknowledged row back and counts verified, lost and duplicate rows.
//! - This file keeps the statistics, and separates the cluster's gaps from the writer's own
//!   outages.

pub mod journal;
mod range_set;
mod scheduler;
mod table;
mod write_probe;
mod writer;
mod writer_state;

use std::{
    collections::BTreeMap,
    fmt, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use grayfin_proto::{net::client::error_chain, v1, wire::documents};
use grayfin_types::{
    CanaryState, ClusterId, HostId, RolloutId,
    host::NodeSpec,
    ids::NodeRole,
    plan::{CanaryOrder, CanarySpec},
    rollout::{CanaryStatus, EngineRows},
    rule::rule_enforced,
};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::{Mutex, Notify, mpsc, watch},
    task::JoinHandle,
};
use tracing::{Instrument, Span};

use self::{
    journal::{Journal, JournalContents},
    table::{CanaryTable, epoch_column_value},
    writer::{Writer, WriterCommand, engine_name},
    writer_state::{Writers, detect_stalls},
};
use crate::{
    coordinator_client,
    files::{RealDisk, remove_tree},
    probe::{OLAP, Prober},
    threads::run_blocking,
};

pub use self::range_set::RangeSet;

/// The report interval: well below the age at which facts count as stale.
const REPORT_EVERY: Duration = Duration::from_millis(500);
/// The journals' file suffix. For the engine OLAP, or a table of the site, only the epoch precedes
/// it: `3.journal`, `3.tsdb.journal`.
const SUFFIX: &str = ".journal";

/// The timeouts of the canary's calls to DolphinDB.
#[derive(Debug, Clone)]
pub struct CanaryTimeouts {
    /// To connect and log in.
    pub connect: Duration,
    /// For one batch to be acknowledged. A transaction waits for a replica that has just died
    /// until the controller counts it as gone (8 s by default); longer than that a node is
    /// hung.
    pub insert: Duration,
    /// For one query of a check.
    pub read: Duration,
    /// For a check as a whole, while no data node answers.
    pub check: Duration,
    /// For dropping the table with the rows of earlier rollouts.
    pub reset: Duration,
    /// While the rollout waits, each data node gets at most one row in this time.
    pub idle: Duration,
}

impl Default for CanaryTimeouts {
    fn default() -> Self {
        Self {
            connect: Duration::from_secs(2),
            insert: Duration::from_secs(10),
            read: Duration::from_secs(30),
            // Below the minute after which the coordinator asks again.
            check: Duration::from_secs(45),
            reset: Duration::from_secs(120),
            idle: Duration::from_secs(10),
        }
    }
}

/// A cluster that this host's canary can write to.
pub struct CanaryCluster {
    prober: Prober,
    limits: CanaryTimeouts,
    /// Whether this host is currently locked; its own nodes are not used then.
    is_locked: Box<dyn Fn() -> bool + Send + Sync>,
}

impl fmt::Debug for CanaryCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CanaryCluster").field("prober", &self.prober).finish_non_exhaustive()
    }
}

impl CanaryCluster {
    /// `is_locked` returns whether this host is currently locked.
    pub fn new(
        prober: Prober,
        limits: CanaryTimeouts,
        is_locked: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Self {
        Self { prober, limits, is_locked: Box::new(is_locked) }
    }

    /// The data nodes to write to and read from, without this host's while it is locked.
    async fn data_nodes(&self) -> Vec<NodeSpec> {
        let local_nodes = if (self.is_locked)() { self.prober.local_nodes().await } else { vec![] };
        let nodes = self.prober.nodes().await;
        let is_usable = |spec: &NodeSpec| {
            spec.role == NodeRole::DataNode
                && !local_nodes.iter().any(|node| node.alias == spec.alias)
        };
        nodes.into_iter().filter(is_usable).collect()
    }
}

/// The running writers of one canary order.
#[derive(Debug)]
struct ActiveWriters {
    order: CanaryOrder,
    writers: Arc<Writers>,
    /// The writers' journal files.
    journals: Vec<PathBuf>,
    command: watch::Sender<WriterCommand>,
    tasks: Vec<JoinHandle<()>>,
    /// The pulse and report tasks, aborted on drop.
    helpers: Vec<JoinHandle<()>>,
}

/// What a check needs of the [`ActiveWriters`], copied so that it holds no lock meanwhile.
struct WritersToCheck {
    order: CanaryOrder,
    writers: Arc<Writers>,
    journals: Vec<PathBuf>,
}

impl Drop for ActiveWriters {
    fn drop(&mut self) {
        self.command.send_replace(WriterCommand::Stop);
        for helper in &self.helpers {
            helper.abort();
        }
    }
}

/// The canaries of all clusters that this host has an installation of.
#[derive(Debug)]
pub struct Canaries {
    host: HostId,
    folder: PathBuf,
    sites: BTreeMap<ClusterId, Arc<CanaryCluster>>,
    running: Mutex<BTreeMap<ClusterId, ActiveWriters>>,
    reports: mpsc::Sender<v1::CanaryReport>,
}

impl Canaries {
    /// Writes nothing yet. Journals are stored under `state_dir`. Writers send their reports to
    /// `reports`, and drop a report if the channel is full.
    pub fn new(
        host: HostId,
        state_dir: &Path,
        sites: BTreeMap<ClusterId, CanaryCluster>,
        reports: mpsc::Sender<v1::CanaryReport>,
    ) -> Self {
        let sites = sites.into_iter().map(|(cluster, site)| (cluster, Arc::new(site))).collect();
        let folder = state_dir.join(crate::probe::canary_journals::DIR);
        Self { host, folder, sites, running: Mutex::default(), reports }
    }
}

impl coordinator_client::Canary for Canaries {
    fn prune(&self, cluster: &ClusterId, keep: &RolloutId) {
        run_blocking(|| {
            let rollouts = std::fs::read_dir(self.folder.join(cluster.as_str()));
            let entries = rollouts.into_iter().flatten().flatten();
            for entry in entries.filter(|it| it.file_name() != keep.as_str()) {
                if let Err(error) = remove_tree(&RealDisk, &entry.path()) {
                    tracing::warn!(%cluster, reason = error_chain(&error), "old journals of the canary stay");
                }
            }
        });
    }

    /// Starts or resumes the writer of an order. If it already runs, only its rate is set; another
    /// order's writer is stopped first.
    async fn start(&self, cluster: &ClusterId, order: &CanaryOrder) {
        let mut running = self.running.lock().await;
        if let Some(active) =
            running.get_mut(cluster).filter(|active| active.order.is_same_writer(order))
        {
            active.order.idle = order.idle;
            active.command.send_replace(WriterCommand::for_order(order));
            return;
        }

        if let Some(previous) = running.remove(cluster) {
            self.stop_writers(cluster, previous).await;
        }
        match self.spawn_writers(cluster, order).instrument(self.span(cluster, order)).await {
            Ok(Some(active)) => {
                running.insert(cluster.clone(), active);
            }
            Ok(None) => {}
            Err(why) => {
                tracing::error!(%cluster, rollout = %order.rollout, reason = %why, "the canary's writer could not start");
                let status = CanaryStatus {
                    state: CanaryState::Failed,
                    writer_broken: true,
                    host: Some(self.host.clone()),
                    problem: Some(why),
                    ..CanaryStatus::default()
                };
                // If the report is lost, the coordinator notices that nothing is written.
                drop(self.reports.try_send(build_report(cluster, order, &status)));
            }
        }
    }

    /// Stops the writer of an order and returns its status. No row is sent after this returns. The
    /// journal stays.
    async fn stop(&self, cluster: &ClusterId, order: &CanaryOrder) -> CanaryStatus {
        let active = {
            let mut running = self.running.lock().await;
            let is_same = running.get(cluster).is_some_and(|active| {
                (&active.order.rollout, active.order.epoch) == (&order.rollout, order.epoch)
            });
            is_same.then(|| running.remove(cluster)).flatten()
        };
        if let Some(active) = active {
            self.stop_writers(cluster, active).await;
        }
        run_blocking(|| self.persisted_status(cluster, order))
    }

    /// Reads back all rows of the rollout that this host's journals record as acknowledged, whether
    /// or not a writer runs.
    async fn check(&self, cluster: &ClusterId, order: &CanaryOrder) -> CanaryStatus {
        let mut total = CanaryStatus { host: Some(self.host.clone()), ..CanaryStatus::default() };
        let Some(site) = self.sites.get(cluster) else {
            total.problem = Some(format!("this host has no installation of `{cluster}`"));
            return total;
        };

        let running = self.writers_to_check(cluster, &order.rollout).await;
        total.state = CanaryState::Ended;

        let deadline = Instant::now() + site.limits.check;
        let journals =
            run_blocking(|| self.list_journals(cluster, &order.rollout)).unwrap_or_else(|error| {
                total.problem = Some(format!("the canary's journals cannot be listed: {error}"));
                vec![]
            });
        for (_, path) in journals {
            // A running writer is ahead of its journal, so its own tally is checked below.
            if running.as_ref().is_some_and(|it| it.journals.contains(&path)) {
                continue;
            }
            match run_blocking(|| journal::read(&path)) {
                Ok(Some(contents)) => {
                    let status = journal_status(&contents);
                    let target = (&contents.order, engine_name(&contents.order, &contents.engine));
                    let status =
                        verify_epoch(site, target, &contents.tally, status, deadline).await;
                    merge_status(&mut total, &status);
                }
                Ok(None) => {}
                Err(error) => {
                    total.problem.get_or_insert_with(|| error_chain(&error));
                }
            }
        }

        if let Some(WritersToCheck { order, writers, .. }) = running {
            total.state = writers.status().state;
            for (engine, shared) in &writers.states {
                // A writer that cannot write now has still written rows: they are read back.
                let status = CanaryStatus { problem: None, ..shared.status() };
                let tally = shared.tally();
                let status = verify_epoch(site, (&order, engine), &tally, status, deadline).await;
                merge_status(&mut total, &status);
            }
        }
        total
    }

    async fn check_for_coordinator(
        &self,
        cluster: &ClusterId,
        order: &CanaryOrder,
    ) -> CanaryStatus {
        let mut status = self.check(cluster, order).await;
        if self.is_superseded(cluster, &order.rollout, &status).await {
            status.lost = 0;
            status.lost_examples.clear();
            status.engines.iter_mut().for_each(|rows| rows.lost = 0);
            status.problem = Some("a later rollout has dropped their table".to_owned());
        }
        status
    }
}

impl Canaries {
    /// The status of a cluster's writer, if one runs.
    pub async fn status(&self, cluster: &ClusterId) -> Option<(CanaryOrder, CanaryStatus)> {
        let running = self.running.lock().await;
        let active = running.get(cluster)?;
        Some((active.order.clone(), active.writers.status()))
    }

    /// Whether the rows that a check found missing were dropped with their table when a later
    /// rollout began.
    pub async fn is_superseded(
        &self,
        cluster: &ClusterId,
        rollout: &RolloutId,
        status: &CanaryStatus,
    ) -> bool {
        if status.lost == 0 {
            return false;
        }
        let Some(site) = self.sites.get(cluster) else { return false };
        let journals = run_blocking(|| self.list_journals(cluster, rollout)).unwrap_or_default();
        let read = |(_, path): (u64, PathBuf)| run_blocking(|| journal::read(&path)).ok().flatten();
        let Some(newest) =
            journals.into_iter().filter_map(read).max_by_key(|contents| contents.last_ms)
        else {
            return false;
        };

        let mut dropped_rows = 0;
        for rows in status.engines.iter().filter(|rows| rows.lost > 0 && rows.verified == 0) {
            if let Ok(Some(target)) = CanaryTable::from_spec(&newest.order.spec, &rows.engine)
                && target.is_reused(site, epoch_column_value(rollout, 0), newest.last_ms).await
            {
                dropped_rows += rows.lost;
            }
        }
        dropped_rows == status.lost
    }

    /// The writers that run for this rollout, if any.
    async fn writers_to_check(
        &self,
        cluster: &ClusterId,
        rollout: &RolloutId,
    ) -> Option<WritersToCheck> {
        let running = self.running.lock().await;
        let active = running.get(cluster).filter(|active| active.order.rollout == *rollout)?;
        Some(WritersToCheck {
            order: active.order.clone(),
            writers: Arc::clone(&active.writers),
            journals: active.journals.clone(),
        })
    }

    /// Lists the storage engines that need a writer for this order.
    async fn engines_to_write(
        &self,
        site: &CanaryCluster,
        cluster: &ClusterId,
        order: &CanaryOrder,
    ) -> Result<Vec<String>, String> {
        let mut engines = writer::target_engines(site, &order.spec).await;
        if !matches!(order.spec, CanarySpec::New { .. }) {
            return Ok(engines);
        }

        // After a restart, resume each engine that has a journal, even if no node answers now.
        let journals =
            run_blocking(|| self.list_journals(cluster, &order.rollout)).unwrap_or_default();
        for (_, path) in journals.into_iter().filter(|(epoch, _)| *epoch == order.epoch) {
            let contents =
                run_blocking(|| journal::read(&path)).map_err(|error| error_chain(&error))?;
            let Some(contents) = contents else { continue };
            let engine = engine_name(order, &contents.engine).to_owned();
            if !engines.contains(&engine) {
                engines.push(engine);
            }
        }
        Ok(engines)
    }

    /// Starts one writer per storage engine, and the tasks that watch them and report. Returns
    /// `None` if the order has no engine to write to.
    async fn spawn_writers(
        &self,
        cluster: &ClusterId,
        order: &CanaryOrder,
    ) -> Result<Option<ActiveWriters>, String> {
        // Reject invalid names before querying any node.
        CanaryTable::from_spec(&order.spec, "")?;
        let site = self.sites.get(cluster);
        let site = site.ok_or_else(|| format!("this host has no installation of `{cluster}`"))?;

        let engines = self.engines_to_write(site, cluster, order).await?;
        let (targets, unsupported) = tables_for_engines(&order.spec, engines)?;
        if targets.is_empty() {
            return match unsupported.first() {
                Some(rows) => Err(rows.problem.clone().unwrap_or_default()),
                None => Ok(None),
            };
        }

        let (command, commands) = watch::channel(WriterCommand::for_order(order));
        let changed = Arc::new(Notify::new());
        let mut states = Vec::new();
        let mut journals = Vec::new();
        let mut writers = Vec::new();
        let writer_count = u32::try_from(targets.len()).unwrap_or(u32::MAX);
        for target in targets {
            let path = self.journal_path(cluster, order, &target);
            journals.push(path.clone());
            let (journal, contents) =
                open_journal(path, order.clone(), target.engine.clone()).await?;

            let site = Arc::clone(site);
            let engine = target.engine.clone();
            let resume_from = (journal, &contents);
            let mut writer = Writer::new(
                site,
                target,
                writer_count,
                resume_from,
                Arc::clone(&changed),
                commands.clone(),
            );
            // Never drop a table to which this writer may have sent rows: they must be read back.
            writer.reset = order.reset && contents.tally.planned == 0;
            states.push((engine_name(order, &engine).to_owned(), Arc::clone(&writer.shared)));
            writers.push(writer);
        }

        let names: Vec<&str> = states.iter().map(|(engine, _)| engine.as_str()).collect();
        tracing::info!(%cluster, rollout = %order.rollout, epoch = order.epoch, engines = names.join(", "), "the canary's writer starts");
        let mut helpers: Vec<_> = states
            .iter()
            .map(|(_, shared)| tokio::spawn(detect_stalls(Arc::clone(shared))))
            .collect();
        let writer_group =
            Arc::new(Writers { host: self.host.clone(), states, unsupported, changed });
        let reports = report_loop(
            cluster.clone(),
            order.clone(),
            Arc::clone(&writer_group),
            self.reports.clone(),
        );
        helpers.push(tokio::spawn(reports));

        Ok(Some(ActiveWriters {
            order: order.clone(),
            writers: writer_group,
            journals,
            command,
            tasks: writers
                .into_iter()
                .map(|writer| tokio::spawn(writer.run().in_current_span()))
                .collect(),
            helpers,
        }))
    }

    /// The span of the canary's work for a rollout.
    fn span(&self, cluster: &ClusterId, order: &CanaryOrder) -> Span {
        tracing::error_span!("rollout", rollout = %order.rollout, %cluster, host = %self.host)
    }

    /// Stops the writers and waits until no rows are in flight.
    async fn stop_writers(&self, cluster: &ClusterId, mut active: ActiveWriters) {
        active.command.send_replace(WriterCommand::Stop);
        // No timeout here: an in-flight batch has its own deadline, like every other call of the
        // writer.
        for task in &mut active.tasks {
            if task.await.is_err() {
                tracing::error!(%cluster, rollout = %active.order.rollout, "the canary's writer broke off");
            }
        }
        tracing::info!(%cluster, rollout = %active.order.rollout, epoch = active.order.epoch, "the canary's writer stopped");
    }

    /// Sums up the journals of an order.
    fn persisted_status(&self, cluster: &ClusterId, order: &CanaryOrder) -> CanaryStatus {
        let mut total = CanaryStatus { host: Some(self.host.clone()), ..CanaryStatus::default() };
        total.state = CanaryState::Ended;
        let journals = self
            .list_journals(cluster, &order.rollout)
            .map_err(|error| format!("the canary's journals cannot be listed: {error}"));
        let is_of_order = |(epoch, _): &(u64, PathBuf)| *epoch == order.epoch;
        let read =
            |(_, path): (u64, PathBuf)| journal::read(&path).map_err(|error| error_chain(&error));
        let result: Result<Vec<_>, _> = journals
            .and_then(|journals| journals.into_iter().filter(is_of_order).map(read).collect());

        match result {
            Ok(journals) => {
                for contents in journals.iter().flatten() {
                    let status = with_engine(
                        journal_status(contents),
                        engine_name(&contents.order, &contents.engine),
                    );
                    merge_status(&mut total, &status);
                }
            }
            Err(why) => {
                total.state = CanaryState::Failed;
                total.problem = Some(why);
            }
        }
        total
    }

    /// The journal file for one table's rows.
    fn journal_path(
        &self,
        cluster: &ClusterId,
        order: &CanaryOrder,
        target: &CanaryTable,
    ) -> PathBuf {
        let engine = match engine_name(order, &target.engine) {
            engine if target.is_own && engine != OLAP => format!(".{}", engine.to_lowercase()),
            _ => String::new(),
        };
        let folder = self.folder.join(cluster.as_str()).join(order.rollout.as_str());
        folder.join(format!("{}{engine}{SUFFIX}", order.epoch))
    }

    /// Every journal of a rollout, oldest epoch first.
    fn list_journals(
        &self,
        cluster: &ClusterId,
        rollout: &RolloutId,
    ) -> io::Result<Vec<(u64, PathBuf)>> {
        let folder = self.folder.join(cluster.as_str()).join(rollout.as_str());
        let entries = match std::fs::read_dir(folder) {
            Ok(entries) => entries.collect::<io::Result<Vec<_>>>()?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(vec![]),
            Err(error) => return Err(error),
        };

        let mut journals: Vec<(u64, PathBuf)> = entries
            .into_iter()
            .filter_map(|entry| {
                let name = entry.file_name().into_string().ok()?;
                let epoch = name.strip_suffix(SUFFIX)?.split('.').next()?;
                Some((epoch.parse().ok()?, entry.path()))
            })
            .collect();
        journals.sort();
        Ok(journals)
    }
}

/// The status of a stopped writer, from its journal.
fn journal_status(journal: &JournalContents) -> CanaryStatus {
    CanaryStatus { problem: journal.damage.clone(), ..journal.tally.status(CanaryState::Ended) }
}

/// Reads back the rows that one epoch's tally records as acknowledged in one engine.
async fn verify_epoch(
    site: &CanaryCluster,
    (order, engine): (&CanaryOrder, &str),
    tally: &Tally,
    mut status: CanaryStatus,
    deadline: Instant,
) -> CanaryStatus {
    if let Ok(Some(target)) = CanaryTable::from_spec(&order.spec, engine) {
        let column = epoch_column_value(&order.rollout, order.epoch);
        let result = table::read_back(site, &target, order.epoch, column, tally, deadline).await;
        result.apply_to(&mut status);
        // A live writer may have had more rows acknowledged since the tally was taken.
        status.acknowledged = tally.acked.count();
        if target.is_own && engine != OLAP {
            status
                .lost_examples
                .iter_mut()
                .for_each(|rows| rows.push_str(&format!(" in {engine}")));
        }
    }
    with_engine(status, engine)
}

/// Periodically reports the writers' status.
async fn report_loop(
    cluster: ClusterId,
    order: CanaryOrder,
    writers: Arc<Writers>,
    reports: mpsc::Sender<v1::CanaryReport>,
) {
    loop {
        let status = writers.status();
        // If the channel is full, the next report covers this one.
        drop(reports.try_send(build_report(&cluster, &order, &status)));
        // The next host is locked only after a row was acknowledged, so report that immediately.
        drop(tokio::time::timeout(REPORT_EVERY, writers.changed.notified()).await);
    }
}

fn build_report(
    cluster: &ClusterId,
    order: &CanaryOrder,
    status: &CanaryStatus,
) -> v1::CanaryReport {
    v1::CanaryReport {
        cluster: cluster.to_string(),
        rollout: order.rollout.to_string(),
        epoch: order.epoch,
        status: Some(documents::to_document(status)),
        order: 0,
    }
}

/// Latencies below this many milliseconds have a histogram bucket each. Above it there are eight
/// buckets per doubling, so the error is at most an eighth.
const EXACT_MS: u64 = 16;

/// A writer's counters. They are journaled periodically, so that they survive a restart.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct WriterStats {
    /// Rows that were handed to a node at least once.
    pub sent: u64,
    /// Rows that were sent, definitely not applied, and abandoned when the writer stopped.
    #[serde(default)]
    pub refused: u64,
    /// Rows sent again after an unknown outcome.
    pub retries: u64,
    /// Longest time between two acknowledgements, excluding the writer's own outages.
    pub longest_gap_ms: u64,
    /// Longest time that the writer itself did not run.
    pub writer_outage_ms: u64,
    /// Histogram of acknowledged rows by latency bucket.
    pub latency: BTreeMap<u32, u64>,
}

/// A writer's progress and statistics for one epoch.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Tally {
    /// Rows below this number may have been sent.
    pub planned: u64,
    /// Rows that were acknowledged.
    pub acked: RangeSet,
    pub figures: WriterStats,
}

impl Tally {
    /// Records that a batch is sent to a node, for the first time or again. `may_be_applied` means
    /// that an earlier attempt may have been applied.
    pub fn record_send(&mut self, rows: u64, is_first: bool, may_be_applied: bool) {
        if is_first {
            self.figures.sent += rows;
        }
        if may_be_applied && rule_enforced("retries-counted") {
            self.figures.retries += rows;
        }
    }

    /// Records that a batch was acknowledged after `latency_ms`. `gap_ms` is the time since the
    /// previous acknowledgement, excluding the writer's own outages.
    pub fn record_ack(&mut self, from: u64, to: u64, latency_ms: u64, gap_ms: Option<u64>) {
        self.acked.add(from, to);
        *self.figures.latency.entry(latency_bucket(latency_ms)).or_default() +=
            to.saturating_sub(from);
        self.record_gap(gap_ms.unwrap_or(0));
    }

    /// Records a period without acknowledgements.
    pub fn record_gap(&mut self, gap_ms: u64) {
        let gap_ms = if rule_enforced("gaps-counted") { gap_ms } else { 0 };
        self.figures.longest_gap_ms = self.figures.longest_gap_ms.max(gap_ms);
    }

    /// Records a period in which the writer itself did not run.
    pub fn record_outage(&mut self, ms: u64) {
        let ms = if rule_enforced("outages-counted") { ms } else { 0 };
        self.figures.writer_outage_ms = self.figures.writer_outage_ms.max(ms);
    }

    /// The latency quantile of the acknowledged rows, given in thousandths.
    pub fn latency_quantile_ms(&self, per_mille: u64) -> u64 {
        let total =
            self.figures.latency.values().fold(0_u64, |total, rows| total.saturating_add(*rows));
        let rank = (total.saturating_mul(per_mille)).div_ceil(1000).max(1);
        let mut cumulative = 0_u64;
        for (bucket, rows) in &self.figures.latency {
            cumulative = cumulative.saturating_add(*rows);
            if cumulative >= rank {
                return bucket_upper_ms(*bucket);
            }
        }
        0
    }

    /// This writer's status, without read-back results.
    pub fn status(&self, state: CanaryState) -> CanaryStatus {
        let acknowledged = self.acked.count();
        CanaryStatus {
            state,
            sent: self.figures.sent,
            acknowledged,
            unknown: self
                .figures
                .sent
                .saturating_sub(acknowledged)
                .saturating_sub(self.figures.refused),
            retries: self.figures.retries,
            longest_gap_ms: self.figures.longest_gap_ms,
            writer_outage_ms: self.figures.writer_outage_ms,
            p50_ms: self.latency_quantile_ms(500),
            p99_ms: self.latency_quantile_ms(990),
            ..CanaryStatus::default()
        }
    }
}

/// Attributes a writer's statistics to a storage engine. An empty name means unknown.
pub fn with_engine(mut status: CanaryStatus, engine: &str) -> CanaryStatus {
    if engine.is_empty() {
        return status;
    }
    let rows = EngineRows {
        engine: engine.to_owned(),
        acknowledged: status.acknowledged,
        verified: status.verified,
        lost: status.lost,
        duplicates: status.duplicates,
        longest_gap_ms: status.longest_gap_ms,
        problem: status.problem.clone(),
    };
    status.engines = vec![rows];
    status
}

/// Returns the tables for these engines, and a problem for each engine that has none.
fn tables_for_engines(
    spec: &CanarySpec,
    engines: Vec<String>,
) -> Result<(Vec<CanaryTable>, Vec<EngineRows>), String> {
    let mut tables = Vec::new();
    let mut unsupported = Vec::new();
    for engine in engines {
        if let Some(table) = CanaryTable::from_spec(spec, &engine)? {
            tables.push(table);
        } else {
            let why = format!(
                "the canary has no table for the engine {engine}: have it write to one of yours, \
                 `--canary table DB.TABLE`"
            );
            unsupported.push(EngineRows { engine, problem: Some(why), ..EngineRows::default() });
        }
    }
    Ok((tables, unsupported))
}

/// Runs [`Journal::open`] on a thread that may block.
async fn open_journal(
    path: PathBuf,
    order: CanaryOrder,
    engine: String,
) -> Result<(Journal, JournalContents), String> {
    let task = tokio::task::spawn_blocking(move || Journal::open(&path, &order, &engine));
    let opened = task.await.map_err(|error| format!("open the canary's journal: {error}"))?;
    opened.map_err(|error| error_chain(&error))
}

/// Adds one writer's statistics to the sum, in total and per storage engine.
pub fn merge_status(total: &mut CanaryStatus, status: &CanaryStatus) {
    for rows in &status.engines {
        let engine_total = EngineRows::get_or_insert(&mut total.engines, &rows.engine);
        engine_total.acknowledged += rows.acknowledged;
        engine_total.verified += rows.verified;
        engine_total.lost += rows.lost;
        engine_total.duplicates += rows.duplicates;
        engine_total.longest_gap_ms = engine_total.longest_gap_ms.max(rows.longest_gap_ms);
        if engine_total.problem.is_none() {
            engine_total.problem.clone_from(&rows.problem);
        }
    }

    total.sent += status.sent;
    total.table_vanished |= status.table_vanished;
    total.writer_broken |= status.writer_broken;
    total.acknowledged += status.acknowledged;
    total.unknown += status.unknown;
    total.verified += status.verified;
    total.lost += status.lost;
    total.duplicates += status.duplicates;
    total.retries += status.retries;
    total.longest_gap_ms = total.longest_gap_ms.max(status.longest_gap_ms);
    total.writer_outage_ms = total.writer_outage_ms.max(status.writer_outage_ms);
    total.p50_ms = total.p50_ms.max(status.p50_ms);
    total.p99_ms = total.p99_ms.max(status.p99_ms);
    total.lost_examples.extend(status.lost_examples.iter().cloned());
    if total.problem.is_none() {
        total.problem.clone_from(&status.problem);
    }
}

fn latency_bucket(ms: u64) -> u32 {
    let exact = u32::try_from(EXACT_MS).unwrap_or(u32::MAX);
    if ms < EXACT_MS {
        return u32::try_from(ms).unwrap_or(0);
    }
    let doublings = ms.ilog2() - EXACT_MS.ilog2();
    let eighth = u32::try_from((ms >> (ms.ilog2() - 3)) & 7).unwrap_or(0);
    exact + doublings * 8 + eighth
}

/// The largest latency in a bucket.
fn bucket_upper_ms(bucket: u32) -> u64 {
    let exact = u32::try_from(EXACT_MS).unwrap_or(u32::MAX);
    if bucket < exact {
        return u64::from(bucket);
    }
    let doublings = (bucket - exact) / 8;
    let eighth = u64::from((bucket - exact) % 8);
    let shift = (doublings + EXACT_MS.ilog2()).saturating_sub(3).min(59);
    ((8 + eighth + 1) << shift) - 1
}

#[cfg(test)]
mod tests;
