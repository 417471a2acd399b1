//! The writer: sends rows at a steady rate to one data node at a time, and fails over to the next. Row numbers are
//! journaled durably before the rows are sent.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use grayfin_proto::{client::error_chain, clock::wall_ms};
use grayfin_types::{
    HostId, NodeAlias,
    host::NodeSpec,
    plan::{CanaryOrder, CanarySpec},
    reason::Observed,
    rollout::{CanaryStatus, EngineRows},
    text::millis,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};

use crate::{
    canary::{
        CanaryCluster, Tally,
        journal::{Journal, JournalContents, JournalEntry},
        merge_status,
        scheduler::{PartitionPicker, RowScheduler},
        table::{Batch, CanaryTable, CanaryTableError, epoch_column_value},
        with_engine,
        write_probe::{self, WriteProbes},
    },
    ddb::{
        CallOptions, Error, RedirectTag, Value,
        catalogue::{Account, VERSION},
        pool::PooledConnection,
    },
    probe::OLAP,
};

/// The group commit interval for planned rows and acknowledgements: four fsyncs a second.
const GROUP: Duration = Duration::from_millis(250);
/// Statistics are journaled once per this many groups.
const FIGURES_EVERY: u32 = 20;
/// How often the list of data nodes is refreshed while the writer searches for one that accepts rows.
const LIST_AGE_MAX: Duration = Duration::from_secs(1);
/// A node that timed out is avoided for this long, if there are others.
const SLOW_FOR: Duration = Duration::from_secs(10);
/// The backoff between two rounds over all nodes, and after a refusal.
const PAUSE: Duration = Duration::from_millis(100);
/// The backoff after DolphinDB refused to create the table.
const TABLE_PAUSE: Duration = Duration::from_secs(5);
/// Refusals in a row before another node is tried.
const REFUSALS_MAX: u32 = 3;
/// How often the writer checks whether its own process stalled.
const PULSE: Duration = Duration::from_millis(50);
/// A longer delay counts as an outage of the writer, not of the cluster.
const LATE: Duration = Duration::from_millis(250);
/// After this long without an acknowledgement the writer reports that it has failed.
const FAILED_AFTER: Duration = Duration::from_secs(10);

/// The mode that a writer task is to be in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WriterCommand {
    /// Write at the order's rate.
    Write,
    /// Write a row now and then.
    Idle,
    Stop,
}

impl WriterCommand {
    pub(super) const fn for_order(order: &CanaryOrder) -> Self {
        if order.idle { Self::Idle } else { Self::Write }
    }
}

/// A writer's state, shared with the tasks that report it.
#[derive(Debug)]
pub(super) struct SharedWriterState {
    state: Mutex<WriterState>,
    /// The total time that the writer itself was stalled.
    stalled_ms: AtomicU64,
    /// Fires at the first acknowledged row, and at the first after a problem or a change of rate. One task waits on it
    /// for all writers.
    pub(super) changed: Arc<Notify>,
}

/// The canary writer's live counters, from which its status is derived.
#[derive(Debug)]
struct WriterState {
    tally: Tally,
    /// The time of the last acknowledgement, and `stalled_ms` at that time.
    last_ack: Option<(Instant, u64)>,
    /// Rows that are in flight or were refused. They do not count as rows of unknown outcome.
    in_flight: u64,
    /// Why no row is acknowledged at the moment; the next acknowledgement clears it.
    problem: Option<String>,
    started: Instant,
    /// The writer has failed permanently.
    broken: bool,
    /// The table is missing, and DolphinDB refuses to create it.
    without_table: bool,
    /// The table had to be created again after rows were acknowledged.
    table_vanished: bool,
    /// No row is due just now, so no gap grows.
    resting: bool,
    /// The writer has slowed down, and no row was acknowledged at the full rate since.
    idle: bool,
    probes: WriteProbes,
    /// The time that a probe has cost since the last acknowledgement. It is no gap of the cluster, if the usual node
    /// then accepts the same rows much faster.
    probe_ms: u64,
}

impl SharedWriterState {
    fn new(journal: &JournalContents, changed: Arc<Notify>) -> Self {
        let mut tally = journal.tally.clone();
        if journal.last_ms > 0 && !journal.ended {
            // The writer's process died. Nothing was written between its last journal entry and now.
            tally.record_outage(wall_ms().saturating_sub(journal.last_ms));
        }
        let resumed = tally.acked.count() > 0;
        let last_ack = resumed.then(|| (Instant::now(), 0));
        let started = Instant::now();
        let state = WriterState {
            tally,
            last_ack,
            in_flight: 0,
            problem: None,
            started,
            broken: false,
            without_table: false,
            table_vanished: false,
            resting: false,
            idle: false,
            probes: WriteProbes::default(),
            probe_ms: 0,
        };
        Self { state: Mutex::new(state), stalled_ms: AtomicU64::new(0), changed }
    }

    fn state(&self) -> MutexGuard<'_, WriterState> {
        self.state.lock()
    }

    /// The time since the last acknowledgement, excluding the writer's own outages and idle waits.
    fn gap_ms(&self, state: &WriterState) -> Option<u64> {
        let (at, stalled) = state.last_ack.filter(|_| !state.resting)?;
        let own = self.stalled_ms.load(Ordering::Relaxed).saturating_sub(stalled);
        Some(millis(at.elapsed()).saturating_sub(own).saturating_sub(state.probe_ms))
    }

    pub(super) fn status(&self) -> CanaryStatus {
        let state = self.state();
        let mut tally = state.tally.clone();
        let gap = self.gap_ms(&state);
        tally.record_gap(gap.unwrap_or(0));
        let quiet = state.last_ack.map_or(state.started, |(at, _)| at).elapsed();
        let word = if state.broken || quiet > FAILED_AFTER && !state.resting {
            "failed"
        } else if state.last_ack.is_none() {
            "starting"
        } else if state.idle {
            "idle"
        } else {
            "writing"
        };
        let status = tally.status(word);
        let unknown = status.unknown.saturating_sub(state.in_flight);
        CanaryStatus {
            unknown,
            problem: state.problem.clone(),
            table_vanished: state.table_vanished,
            ..status
        }
    }

    /// A snapshot of the tally.
    pub(super) fn tally(&self) -> Tally {
        self.state().tally.clone()
    }

    /// Whether the table is missing and cannot be created.
    fn is_table_missing(&self) -> bool {
        self.state().without_table
    }

    fn set_problem(&self, why: String) {
        self.state().problem = Some(why);
    }

    fn set_table_error(&self, why: Option<String>) {
        let mut state = self.state();
        state.without_table = why.is_some();
        if let Some(why) = why {
            if state.problem.as_ref() != Some(&why) {
                tracing::warn!(reason = %why, "the canary has no table in one engine");
            }
            state.problem = Some(why);
        }
    }

    /// Marks the writer as permanently failed.
    fn mark_broken(&self, why: String) {
        tracing::error!(reason = %why, "the canary's writer cannot continue");
        let mut state = self.state();
        state.broken = true;
        state.problem = Some(why);
    }

    /// Ends an idle wait: the gap is measured from now, when the next row is due.
    fn wake(&self) {
        let (now, stalled) = (Instant::now(), self.stalled_ms.load(Ordering::Relaxed));
        let mut state = self.state();
        state.resting = false;
        state.started = now;
        state.last_ack = state.last_ack.map(|_| (now, stalled));
    }

    fn record_ack(&self, batch: &Batch, took: Duration, idle: bool) {
        let stalled = self.stalled_ms.load(Ordering::Relaxed);
        let mut state = self.state();
        if batch.attempt != 2 || millis(took) > state.probe_ms / 2 {
            state.probe_ms = 0;
        }
        let gap = self.gap_ms(&state);
        state.probe_ms = 0;
        state.tally.record_ack(batch.from, batch.to, millis(took), gap);
        if state.last_ack.is_none() || state.problem.is_some() || state.idle != idle {
            self.changed.notify_one();
        }
        state.idle = idle;
        state.last_ack = Some((Instant::now(), stalled));
        state.in_flight = 0;
        state.problem = None;
    }
}

/// Detects stalls of this process: stopped, starved, or its machine suspended.
pub(super) async fn detect_stalls(shown: Arc<SharedWriterState>) {
    loop {
        let began = Instant::now();
        tokio::time::sleep(PULSE).await;
        let late = began.elapsed().saturating_sub(PULSE);
        if late > LATE {
            shown.stalled_ms.fetch_add(millis(late), Ordering::Relaxed);
            shown.state().tally.record_outage(millis(late));
        }
    }
}

/// Why a writer left its data node.
enum Disconnect {
    Stopped,
    /// Fail over to another node.
    Node(String),
    /// There is no table to write to.
    Table(String),
    /// The journal cannot be written.
    Journal(String),
}

/// The writer of one epoch.
pub(super) struct Writer {
    site: Arc<CanaryCluster>,
    pub(super) target: CanaryTable,
    pub(super) shown: Arc<SharedWriterState>,
    /// The rows of earlier rollouts are still to be removed.
    pub(super) reset: bool,
    command: watch::Receiver<WriterCommand>,
    journal: Arc<Mutex<Journal>>,
    epoch: i64,
    next_seq: u64,
    planned: u64,
    /// Acknowledged, not yet in the journal.
    acked: crate::canary::RangeSet,
    last_group: Instant,
    groups: u32,
    parts: PartitionPicker,
    pace: RowScheduler,
    pending: Option<(Batch, bool)>,
    /// The time between two rows while idle.
    rest: Duration,
    /// A row was acknowledged since the last idle wait.
    rest_due: bool,
    /// An insert of this round over all nodes has an unknown outcome.
    unsure: bool,
}

impl Writer {
    pub(super) fn new(
        site: Arc<CanaryCluster>,
        target: CanaryTable,
        writers: u32,
        (journal, told): (Journal, &JournalContents),
        changed: Arc<Notify>,
        command: watch::Receiver<WriterCommand>,
    ) -> Self {
        let epoch = epoch_column_value(&told.order.rollout, told.order.epoch);
        let planned = told.tally.planned;
        Self {
            parts: PartitionPicker::new(8, target.own),
            pace: RowScheduler::new(target.rows_per_second, writers),
            rest: site.limits.idle,
            rest_due: false,
            unsure: false,
            reset: false,
            site,
            shown: Arc::new(SharedWriterState::new(told, changed)),
            command,
            journal: Arc::new(Mutex::new(journal)),
            epoch,
            // Numbers that may have been sent are never used again.
            next_seq: planned,
            planned,
            acked: crate::canary::RangeSet::default(),
            last_group: Instant::now(),
            groups: 0,
            pending: None,
            target,
        }
    }

    /// Writes until it is stopped, or until its journal cannot be written.
    pub(super) async fn run(mut self) {
        let mut turn = 0_usize;
        let mut failures = 0_usize;
        // Nodes that timed out recently. The others are tried first.
        let mut slow: BTreeMap<NodeAlias, Instant> = BTreeMap::new();
        let mut listed: Option<(Instant, Vec<NodeSpec>)> = None;
        while !self.is_stopped() {
            let nodes = match &listed {
                Some((at, nodes)) if at.elapsed() < LIST_AGE_MAX => nodes.clone(),
                Some(_) | None => {
                    let nodes = self.site.data_nodes().await;
                    listed = Some((Instant::now(), nodes.clone()));
                    nodes
                }
            };
            if nodes.is_empty() {
                self.shown.set_problem("no data node is known to write to".to_owned());
                self.backoff(PAUSE).await;
                continue;
            }
            let data = u32::try_from(nodes.len()).unwrap_or(u32::MAX);
            // Four partitions per node: with two replicas each, a node without any chunk is one in
            // a million for three nodes.
            self.parts.set_base(data.saturating_mul(4).clamp(8, 200));
            self.rest = self.pace.idle_interval(self.site.limits.idle, nodes.len());
            slow.retain(|_, since| since.elapsed() < SLOW_FOR);
            let in_turn = nodes.iter().cycle().skip(turn % nodes.len()).take(nodes.len());
            let quick = in_turn.clone().find(|node| !slow.contains_key(&node.alias));
            let Some(node) = quick.or_else(|| in_turn.clone().next()) else { continue };
            let (before, began) = (self.shown.tally().acked.count(), Instant::now());
            match self.write_to(node, &nodes).await {
                Disconnect::Stopped => break,
                Disconnect::Journal(why) => {
                    self.shown.mark_broken(why);
                    return;
                }
                Disconnect::Table(why) => {
                    self.shown.set_table_error(Some(format!("`{}`: {why}", node.alias)));
                    self.backoff(TABLE_PAUSE).await;
                }
                Disconnect::Node(why) => {
                    self.shown.set_problem(format!("`{}`: {why}", node.alias));
                    turn = nodes.iter().position(|n| n.alias == node.alias).map_or(0, |at| at + 1);
                    failures += 1;
                    if self.shown.tally().acked.count() > before {
                        failures = 0;
                    } else if began.elapsed() >= self.site.limits.connect {
                        slow.insert(node.alias.clone(), Instant::now());
                    }
                    if failures >= nodes.len() {
                        failures = 0;
                        self.backoff(PAUSE).await;
                        // Each attempt may have left a copy of the row.
                        if std::mem::take(&mut self.unsure) {
                            self.wait_while_idle(self.pace.idle_interval(self.site.limits.idle, 1))
                                .await;
                        }
                    }
                }
            }
        }
        self.finalize_stats();
        if let Err(why) = self.commit_group(true).await {
            self.shown.mark_broken(why);
        }
    }

    /// Accounts for what was pending at the stop: the time since the last acknowledgement, and rows that were
    /// definitely not applied.
    fn finalize_stats(&mut self) {
        let mut state = self.shown.state();
        let gap = self.shown.gap_ms(&state);
        state.tally.record_gap(gap.unwrap_or(0));
        state.in_flight = 0;
        if let Some((batch, false)) = self.pending.take() {
            state.tally.figures.refused += batch.rows();
        }
    }

    fn is_stopped(&self) -> bool {
        *self.command.borrow() == WriterCommand::Stop
    }

    fn is_idle(&self) -> bool {
        *self.command.borrow() == WriterCommand::Idle
    }

    /// Waits up to `limit`, for as long as the command is `Idle`.
    async fn wait_while_idle(&mut self, limit: Duration) {
        drop(
            tokio::time::timeout(limit, self.command.wait_for(|it| *it != WriterCommand::Idle))
                .await,
        );
    }

    /// Waits until the next rows are due.
    async fn wait_for_next(&mut self) -> Result<(), String> {
        if !self.is_idle() {
            tokio::time::sleep_until(self.pace.next_due().into()).await;
        }
        if !self.is_idle() || !std::mem::take(&mut self.rest_due) {
            return Ok(());
        }
        // A crash during the idle wait must not turn the last rows into rows of unknown outcome.
        self.planned = self.planned.max(self.next_seq + 1);
        self.commit_group(false).await?;
        {
            let mut state = self.shown.state();
            (state.resting, state.idle) = (true, true);
        }
        self.wait_while_idle(self.rest).await;
        self.shown.wake();
        self.pace.reset();
        Ok(())
    }

    /// Removes the rows of earlier rollouts, if that is still to be done.
    async fn reset_table(&mut self, lease: &mut PooledConnection<'_>) -> Result<(), String> {
        if !self.reset || self.is_stopped() {
            return Ok(());
        }
        // A large table takes a while, and that is no failure.
        self.shown.state().resting = true;
        let outcome = self.target.reset(lease, self.epoch, self.site.limits.reset).await;
        self.shown.wake();
        self.pace.reset();
        self.reset = outcome.is_err();
        outcome
    }

    /// Sleeps for `limit`, or until the writer is stopped.
    async fn backoff(&mut self, limit: Duration) {
        // The sender lives as long as the writer's owner; without it the writer stops as well.
        drop(
            tokio::time::timeout(limit, self.command.wait_for(|it| *it == WriterCommand::Stop))
                .await,
        );
    }

    /// Writes over one connection until it fails or the writer is stopped.
    async fn write_to(&mut self, node: &NodeSpec, all: &[NodeSpec]) -> Disconnect {
        let site = Arc::clone(&self.site);
        let opened = site.prober.pool().open(node, Account::Operate, site.limits.connect).await;
        let mut lease = match opened {
            Ok(lease) => lease,
            Err(error) => return Disconnect::Node(error.describe()),
        };
        if let Err(why) = self.reset_table(&mut lease).await {
            return Disconnect::Node(why);
        }
        match self.target.ensure_exists(&mut lease, site.limits.insert).await {
            Ok(is_new) => {
                self.shown.set_table_error(None);
                let mut state = self.shown.state();
                state.table_vanished |= is_new && state.tally.acked.count() > 0;
            }
            Err(CanaryTableError::NotMade(why)) => return Disconnect::Table(why),
            Err(CanaryTableError::Unknown(why)) => return Disconnect::Node(why),
        }
        let mut refusals = 0;
        loop {
            if self.pending.is_none()
                && let Err(why) = self.wait_for_next().await
            {
                return Disconnect::Journal(why);
            }
            if self.is_stopped() {
                return Disconnect::Stopped;
            }
            let (batch, unknown) = match self.pending.take() {
                Some(pending) => pending,
                None => match self.next_batch().await {
                    Ok(batch) => (batch, false),
                    Err(why) => return Disconnect::Journal(why),
                },
            };
            if batch.attempt == 1 && self.probe_if_due(&batch, all).await {
                continue;
            }
            match self.insert(&mut lease, &batch, unknown, site.limits.insert).await {
                Ok(()) => refusals = 0,
                Err(error) if error.is_server() => {
                    let part = self.parts.pick_fallback(batch.part);
                    self.pending =
                        Some((Batch { part, attempt: batch.attempt + 1, ..batch }, unknown));
                    refusals += 1;
                    if refusals >= REFUSALS_MAX || is_node_unavailable(&error) {
                        return Disconnect::Node(error_chain(&error));
                    }
                    self.shown.set_problem(error_chain(&error));
                    self.backoff(PAUSE).await;
                }
                Err(error) => {
                    self.unsure |= error.is_outcome_unknown();
                    let maybe = unknown || error.is_outcome_unknown();
                    if maybe {
                        self.shown.state().in_flight = 0;
                    }
                    self.pending = Some((Batch { attempt: batch.attempt + 1, ..batch }, maybe));
                    return Disconnect::Node(error_chain(&error));
                }
            }
        }
    }

    /// Sends new rows through a node whose probe is due, and returns whether one was. If that fails, they are pending.
    async fn probe_if_due(&mut self, batch: &Batch, all: &[NodeSpec]) -> bool {
        let interval = if self.is_idle() { self.site.limits.idle } else { write_probe::INTERVAL };
        let named = self.site.prober.write_targets();
        let Some(alias) = self.shown.state().probes.next_due(named, interval) else { return false };
        let (site, began, limit) =
            (Arc::clone(&self.site), Instant::now(), self.site.limits.insert / 2);
        self.shown.state().probe_ms = millis(limit);
        let outcome = match connect(&site, all, &alias, limit).await {
            Ok(mut lease) => {
                let inserted = self.insert(&mut lease, batch, false, limit).await;
                inserted.map_err(|error| (error_chain(&error), error.is_outcome_unknown()))
            }
            Err(why) => {
                self.shown.state().tally.record_send(batch.rows(), true, false);
                Err((why, false))
            }
        };
        let lacks_login = outcome.is_err() && site.prober.login_failure().await.is_some();
        let mut state = self.shown.state();
        if let Err((_, unknown)) = outcome {
            state.probe_ms = millis(began.elapsed());
            state.in_flight = if unknown { 0 } else { batch.rows() };
            self.pending = Some((Batch { attempt: 2, ..batch.clone() }, unknown));
        }
        state.probes.record(&alias, outcome.map_err(|(why, _)| why), began.elapsed());
        if lacks_login {
            state.probes.discard_results(&alias);
        }
        true
    }

    /// Takes the next rows: as many as the rate limiter allows since the last batch.
    async fn next_batch(&mut self) -> Result<Batch, String> {
        let idle = self.is_idle();
        let rows = if idle { 1 } else { self.pace.take_due() };
        if self.next_seq + rows > self.planned || !idle && self.last_group.elapsed() >= GROUP {
            // Half a second ahead: a group is due twice in that time.
            let ahead = u64::from(self.target.rows_per_second) / 2;
            self.planned = self.planned.max(self.next_seq + rows + ahead);
            self.commit_group(false).await?;
        }
        let from = self.next_seq;
        self.next_seq += rows;
        // New partitions are as frequent as idle rows, so each idle row would create one.
        let part = if idle { self.parts.pick_existing() } else { self.parts.pick() };
        Ok(Batch { from, to: from + rows, part, attempt: 1 })
    }

    /// Sends a batch and waits for its outcome.
    async fn insert(
        &mut self,
        lease: &mut PooledConnection<'_>,
        batch: &Batch,
        unknown: bool,
        limit: Duration,
    ) -> Result<(), Error> {
        {
            let mut state = self.shown.state();
            state.tally.record_send(batch.rows(), batch.attempt == 1, unknown);
            state.in_flight = if unknown { 0 } else { batch.rows() };
        }
        let call = CallOptions::normal(limit);
        let rows = Value::Table(batch.to_table(self.epoch, wall_ms()));
        let began = Instant::now();
        let answer = lease.call_partial(&self.target.insert_function(), &[rows], &call).await?;
        let taken = answer.integer().and_then(|count| u64::try_from(count).ok());
        if taken.is_some_and(|count| count < batch.rows()) {
            // Rows outside the declared partitions are dropped by default.
            return Err(Error::Server {
                endpoint: crate::ddb::Endpoint::new("the data node", 0),
                text: format!(
                    "only {} of {} rows were taken: the table has no partition for `part` {}",
                    taken.unwrap_or(0),
                    batch.rows(),
                    batch.part
                ),
                tag: None,
            });
        }
        self.shown.record_ack(batch, began.elapsed(), self.is_idle());
        (self.rest_due, self.unsure) = (true, false);
        self.acked.add(batch.from, batch.to);
        Ok(())
    }

    /// Durably journals the planned row numbers and the acknowledged rows.
    async fn commit_group(&mut self, ended: bool) -> Result<(), String> {
        self.groups = self.groups.wrapping_add(1);
        let full = ended || self.groups.is_multiple_of(FIGURES_EVERY);
        let figures = full.then(|| self.shown.tally().figures);
        let acked = std::mem::take(&mut self.acked).iter().collect();
        let (at_ms, planned) = (wall_ms(), self.planned);
        let entry = JournalEntry::Group { at_ms, planned, acked, figures, ended };
        let journal = Arc::clone(&self.journal);
        let written = tokio::task::spawn_blocking(move || journal.lock().append(&entry));
        self.last_group = Instant::now();
        match written.await {
            Ok(Ok(())) => {
                self.shown.state().tally.planned = planned;
                Ok(())
            }
            Ok(Err(error)) => Err(error_chain(&error)),
            Err(error) => Err(format!("write the canary's journal: {error}")),
        }
    }
}

/// Returns a connection that has just worked: an insert into one that died with its node has an unknown outcome.
async fn connect<'a>(
    site: &'a CanaryCluster,
    all: &[NodeSpec],
    alias: &NodeAlias,
    limit: Duration,
) -> Result<PooledConnection<'a>, String> {
    let spec = all.iter().find(|spec| spec.alias == *alias);
    let spec = spec.ok_or("the host of the canary does not know this data node")?;
    let (pool, call) = (site.prober.pool(), CallOptions::normal(limit));
    if let Err(error) = pool.query_as(spec, Account::Operate, &VERSION, &[], &call).await
        && !error.is_unreadable()
    {
        return Err(error.describe());
    }
    pool.checkout(spec, Account::Operate, site.limits.connect)
        .await
        .map_err(|error| error.describe())
}

/// Whether this node cannot accept rows right now, while another may.
fn is_node_unavailable(error: &Error) -> bool {
    error.is_shutting_down()
        || matches!(error.tag(), Some(RedirectTag::NotLeader | RedirectTag::NotReady))
}

/// Returns `engine`, or the order's default if it is empty: OLAP, or empty for a table of the site.
pub(super) fn engine_name<'a>(order: &CanaryOrder, engine: &'a str) -> &'a str {
    if engine.is_empty() && matches!(order.spec, CanarySpec::New { .. }) { OLAP } else { engine }
}

/// The engines that an order writes to. A table of the site has one, which is empty if unknown.
pub(super) async fn target_engines(site: &CanaryCluster, spec: &CanarySpec) -> Vec<String> {
    if *spec == CanarySpec::Off {
        return Vec::new();
    }
    let engines = site.prober.current_engines().await;
    if let CanarySpec::Table { database, .. } = spec {
        return vec![site.prober.engine_of(database).unwrap_or_default()];
    }
    match engines {
        Observed::Known(engines) if !engines.is_empty() => engines.into_iter().collect(),
        // A cluster without data yet.
        Observed::Known(_) => vec![OLAP.to_owned()],
        Observed::Unknown(reason) => {
            tracing::warn!(%reason, "the canary writes to the engine {OLAP} alone: which engines the cluster uses is unknown");
            vec![OLAP.to_owned()]
        }
    }
}

/// Writers of one order, one for each engine.
#[derive(Debug)]
pub(super) struct Writers {
    pub(super) host: HostId,
    /// Each writer's engine and state.
    pub(super) all: Vec<(String, Arc<SharedWriterState>)>,
    /// Engines in use that the canary cannot write to.
    pub(super) others: Vec<EngineRows>,
    /// Fires when a writer's status should be reported immediately.
    pub(super) changed: Arc<Notify>,
}

impl Writers {
    /// Their combined status.
    pub(super) fn status(&self) -> CanaryStatus {
        let one = |(engine, shown): &(String, Arc<SharedWriterState>)| {
            (with_engine(shown.status(), engine), shown.is_table_missing())
        };
        let mut sum = combine_statuses(self.all.iter().map(one).collect());
        sum.engines.extend(self.others.iter().cloned());
        sum.host = Some(self.host.clone());
        let nodes = sum.nodes.insert(BTreeMap::new());
        self.all.iter().for_each(|(_, shown)| shown.state().probes.merge_into(nodes));
        sum
    }
}

/// Merges the writers' statuses. An engine whose table cannot be created is listed, but blocks nothing as long as
/// another engine accepts rows.
fn combine_statuses(writers: Vec<(CanaryStatus, bool)>) -> CanaryStatus {
    let some_write = writers.iter().any(|(_, without_table)| !without_table);
    let several = writers.len() > 1;
    let mut sum = CanaryStatus::default();
    let mut words = Vec::new();
    for (mut status, without_table) in writers {
        if without_table && some_write {
            status.problem = None;
        } else {
            words.push(std::mem::take(&mut status.state));
        }
        if let (Some(problem), Some(rows), true) =
            (&mut status.problem, status.engines.first(), several)
        {
            *problem = format!("{}: {problem}", rows.engine);
        }
        merge_status(&mut sum, &status);
    }
    let word =
        ["failed", "starting", "idle"].into_iter().find(|word| words.iter().any(|it| it == word));
    word.unwrap_or("writing").clone_into(&mut sum.state);
    sum
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_first_row_and_the_first_after_a_problem_are_news() {
        let dir = tempfile::tempdir().unwrap();
        let spec = CanarySpec::New { rows_per_second: 50 };
        let order = CanaryOrder::new(grayfin_types::RolloutId::new("r1").unwrap(), 1, spec);
        let (_, told) = Journal::open(&dir.path().join("j"), &order, "").unwrap();
        let shown = SharedWriterState::new(&told, Arc::default());
        let changed = async || tokio::time::timeout(Duration::ZERO, shown.changed.notified()).await;
        let row = |from| {
            shown.record_ack(&Batch { from, to: from + 1, part: 0, attempt: 1 }, PULSE, false);
        };
        assert!(changed().await.is_err());
        row(0);
        assert!(changed().await.is_ok());
        row(1);
        assert!(changed().await.is_err());
        shown.set_problem("for a moment".to_owned());
        row(2);
        assert!(changed().await.is_ok());
    }

    fn writer(engine: &str, state: &str, rows: u64, problem: Option<&str>) -> CanaryStatus {
        let problem = problem.map(str::to_owned);
        let state = state.to_owned();
        let longest_gap_ms = rows;
        let acknowledged = rows;
        let status = CanaryStatus {
            state,
            acknowledged,
            longest_gap_ms,
            problem,
            ..CanaryStatus::default()
        };
        with_engine(status, engine)
    }

    #[test]
    fn an_engine_without_a_table_is_named_and_stops_nobody() {
        let olap = writer("OLAP", "writing", 9, None);
        let tsdb = writer("TSDB", "failed", 0, Some("no table"));
        let sum = combine_statuses(vec![(olap, false), (tsdb.clone(), true)]);
        assert_eq!((sum.state.as_str(), &sum.problem, sum.acknowledged), ("writing", &None, 9));
        assert_eq!(sum.engines[1].problem.as_deref(), Some("no table"));
        // It is the only one that there is.
        let sum = combine_statuses(vec![(tsdb, true)]);
        assert_eq!((sum.state.as_str(), sum.problem.as_deref()), ("failed", Some("no table")));
    }

    #[test]
    fn an_engine_that_takes_no_rows_any_more_is_a_problem_of_the_canary() {
        let olap = writer("OLAP", "writing", 9, None);
        let tsdb = writer("TSDB", "failed", 4, Some("gone"));
        let sum = combine_statuses(vec![(olap, false), (tsdb, false)]);
        assert_eq!((sum.state.as_str(), sum.problem.as_deref()), ("failed", Some("TSDB: gone")));
        assert_eq!((sum.acknowledged, sum.longest_gap_ms), (13, 9));
        let rows: Vec<_> =
            sum.engines.iter().map(|it| (it.engine.as_str(), it.acknowledged)).collect();
        assert_eq!(rows, [("OLAP", 9), ("TSDB", 4)]);
    }
}
