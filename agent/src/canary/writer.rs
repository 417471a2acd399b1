//! The writer: sends rows at a steady rate to one data node at a time, and fails over to the next.
//! Row numbers are journaled durably before the rows are sent.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use grayfin_proto::{net::client::error_chain, util::clock::wall_ms};
use grayfin_types::{
    NodeAlias,
    host::NodeSpec,
    plan::{CanaryOrder, CanarySpec},
    reason::Observed,
    text::millis,
};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::{
    canary::{
        CanaryCluster,
        journal::{Journal, JournalContents, JournalEntry},
        scheduler::{PartitionPicker, RowScheduler},
        table::{Batch, CanaryTable, CanaryTableError, epoch_column_value},
        write_probe,
        writer_state::SharedWriterState,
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
/// How often the list of data nodes is refreshed while the writer searches for one that accepts
/// rows.
const LIST_AGE_MAX: Duration = Duration::from_secs(1);
/// A node that timed out is avoided for this long, if there are others.
const AVOID_SLOW_NODE_FOR: Duration = Duration::from_secs(10);
/// The backoff between two rounds over all nodes, and after a refusal.
const PAUSE: Duration = Duration::from_millis(100);
/// The backoff after DolphinDB refused to create the table.
const TABLE_PAUSE: Duration = Duration::from_secs(5);
/// Refusals in a row before another node is tried.
const REFUSALS_MAX: u32 = 3;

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
    pub(super) shared: Arc<SharedWriterState>,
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
    scheduler: RowScheduler,
    pending: Option<(Batch, bool)>,
    /// The time between two rows while idle.
    idle_interval: Duration,
    /// A row was acknowledged since the last idle wait.
    is_idle_wait_due: bool,
    /// An insert of this round over all nodes has an unknown outcome.
    has_unknown_outcome: bool,
}

/// Chooses the data node that a writer connects to next.
#[derive(Default)]
struct NodeRotation {
    next_index: usize,
    /// Failed connections since the last acknowledgement or pause.
    failures: usize,
    /// Nodes that timed out recently. The others are tried first.
    slow_since: BTreeMap<NodeAlias, Instant>,
    cached_nodes: Option<(Instant, Vec<NodeSpec>)>,
}

impl NodeRotation {
    /// Returns the cached data nodes, and lists them anew if the cache is old.
    async fn refresh_nodes(&mut self, site: &CanaryCluster) -> Vec<NodeSpec> {
        if let Some((listed_at, nodes)) = &self.cached_nodes
            && listed_at.elapsed() < LIST_AGE_MAX
        {
            return nodes.clone();
        }
        let nodes = site.data_nodes().await;
        self.cached_nodes = Some((Instant::now(), nodes.clone()));
        nodes
    }

    /// Forgets old timeouts, and picks the next node that is not slow, or else the next one.
    fn pick<'a>(&mut self, nodes: &'a [NodeSpec]) -> Option<&'a NodeSpec> {
        self.slow_since.retain(|_, since| since.elapsed() < AVOID_SLOW_NODE_FOR);
        let first = self.next_index.checked_rem(nodes.len())?;
        let mut candidates = nodes.iter().cycle().skip(first).take(nodes.len());
        let fast_node = candidates.find(|node| !self.slow_since.contains_key(&node.alias));
        fast_node.or_else(|| nodes.get(first))
    }

    /// Counts a failure, and moves on to the node after the failed one.
    fn record_failure(&mut self, failed: &NodeSpec, nodes: &[NodeSpec]) {
        let position = nodes.iter().position(|node| node.alias == failed.alias);
        self.next_index = position.map_or(0, |index| index + 1);
        self.failures += 1;
    }
}

impl Writer {
    pub(super) fn new(
        site: Arc<CanaryCluster>,
        target: CanaryTable,
        writers: u32,
        (journal, contents): (Journal, &JournalContents),
        changed: Arc<Notify>,
        command: watch::Receiver<WriterCommand>,
    ) -> Self {
        let epoch = epoch_column_value(&contents.order.rollout, contents.order.epoch);
        let planned = contents.tally.planned;
        Self {
            parts: PartitionPicker::new(8, target.is_own),
            scheduler: RowScheduler::new(target.rows_per_second, writers),
            idle_interval: site.limits.idle,
            is_idle_wait_due: false,
            has_unknown_outcome: false,
            reset: false,
            site,
            shared: Arc::new(SharedWriterState::new(contents, changed)),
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
        let mut rotation = NodeRotation::default();
        while !self.is_stopped() {
            // In an outage no node is probed. The results from before a restart must go all the same.
            self.refresh_probe_targets();
            let nodes = rotation.refresh_nodes(&self.site).await;
            if nodes.is_empty() {
                self.shared.set_problem("no data node is known to write to".to_owned());
                self.backoff(PAUSE).await;
                continue;
            }

            self.adapt_to_node_count(nodes.len());
            let Some(node) = rotation.pick(&nodes) else { continue };

            let acked_before = self.shared.tally().acked.count();
            let started_at = Instant::now();
            match self.write_to(node, &nodes).await {
                Disconnect::Stopped => break,
                Disconnect::Journal(why) => {
                    self.shared.mark_broken(why);
                    return;
                }
                Disconnect::Table(why) => {
                    self.shared.set_table_error(Some(format!("`{}`: {why}", node.alias)));
                    self.backoff(TABLE_PAUSE).await;
                }
                Disconnect::Node(why) => {
                    self.shared.set_problem(format!("`{}`: {why}", node.alias));
                    rotation.record_failure(node, &nodes);
                    let has_written = self.shared.tally().acked.count() > acked_before;
                    if has_written {
                        rotation.failures = 0;
                    } else if started_at.elapsed() >= self.site.limits.connect {
                        rotation.slow_since.insert(node.alias.clone(), Instant::now());
                    }
                    if rotation.failures >= nodes.len() {
                        rotation.failures = 0;
                        self.pause_after_failed_round().await;
                    }
                }
            }
        }

        self.finalize_stats();
        if let Err(why) = self.commit_group(true).await {
            self.shared.mark_broken(why);
        }
    }

    /// Accounts for what was pending at the stop: the time since the last acknowledgement, and rows
    /// that were definitely not applied.
    fn finalize_stats(&mut self) {
        let mut state = self.shared.state();
        let gap = self.shared.gap_ms(&state);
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
            tokio::time::sleep_until(self.scheduler.next_due().into()).await;
        }
        // The writer may have become idle during the sleep.
        if !self.is_idle() || !self.is_idle_wait_due {
            return Ok(());
        }
        self.is_idle_wait_due = false;

        // A crash during the idle wait must not turn the last rows into rows of unknown outcome.
        self.planned = self.planned.max(self.next_seq + 1);
        self.commit_group(false).await?;

        let interval = {
            let mut state = self.shared.state();
            (state.resting, state.idle) = (true, true);
            // A failure is confirmed within seconds, so that its alarm comes in time.
            if state.probes.has_suspect() { write_probe::INTERVAL } else { self.idle_interval }
        };
        self.wait_while_idle(interval).await;
        self.shared.wake();
        self.scheduler.reset();
        Ok(())
    }

    /// Removes the rows of earlier rollouts, if that is still to be done.
    async fn reset_table(&mut self, lease: &mut PooledConnection<'_>) -> Result<(), String> {
        if !self.reset || self.is_stopped() {
            return Ok(());
        }
        // A large table takes a while, and that is no failure.
        self.shared.state().resting = true;
        let outcome = self.target.reset(lease, self.epoch, self.site.limits.reset).await;
        self.shared.wake();
        self.scheduler.reset();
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

    fn adapt_to_node_count(&mut self, node_count: usize) {
        // Write to four partitions per node. With three nodes and two replicas, the chance that a
        // node gets no chunk is then about one in a million.
        let partitions = u32::try_from(node_count).unwrap_or(u32::MAX).saturating_mul(4);
        self.parts.set_base(partitions.clamp(8, 200));
        self.idle_interval = self.scheduler.idle_interval(self.site.limits.idle, node_count);
    }

    async fn pause_after_failed_round(&mut self) {
        self.backoff(PAUSE).await;
        // Each retry after an unknown outcome may duplicate the row, so an idle writer waits longer
        // before the next round.
        let had_unknown_outcome = std::mem::take(&mut self.has_unknown_outcome);
        if had_unknown_outcome {
            self.wait_while_idle(self.scheduler.idle_interval(self.site.limits.idle, 1)).await;
        }
    }

    /// Writes over one connection until it fails or the writer is stopped.
    async fn write_to(&mut self, node: &NodeSpec, nodes: &[NodeSpec]) -> Disconnect {
        let site = Arc::clone(&self.site);
        let connection = site.prober.pool().open(node, Account::Operate, site.limits.connect).await;
        let mut lease = match connection {
            Ok(lease) => lease,
            Err(error) => return Disconnect::Node(error.describe()),
        };

        if let Err(disconnect) = self.prepare_table(&mut lease).await {
            return disconnect;
        }
        self.write_batches(&mut lease, nodes).await
    }

    /// Resets the table if that is due, and creates it if it is missing.
    async fn prepare_table(&mut self, lease: &mut PooledConnection<'_>) -> Result<(), Disconnect> {
        self.reset_table(lease).await.map_err(Disconnect::Node)?;
        let was_created = match self.target.ensure_exists(lease, self.site.limits.insert).await {
            Ok(was_created) => was_created,
            Err(CanaryTableError::NotMade(why)) => return Err(Disconnect::Table(why)),
            Err(CanaryTableError::Unknown(why)) => return Err(Disconnect::Node(why)),
        };
        self.shared.set_table_error(None);
        let mut state = self.shared.state();
        state.table_vanished |= was_created && state.tally.acked.count() > 0;
        Ok(())
    }

    /// Sends batch after batch. One that fails is kept in `pending`, and is the next to be sent.
    async fn write_batches(
        &mut self,
        lease: &mut PooledConnection<'_>,
        nodes: &[NodeSpec],
    ) -> Disconnect {
        let insert_limit = self.site.limits.insert;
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

            let (batch, may_be_applied) = match self.pending.take() {
                Some(pending) => pending,
                None => match self.next_batch().await {
                    Ok(batch) => (batch, false),
                    Err(why) => return Disconnect::Journal(why),
                },
            };
            let was_sent_as_probe = batch.attempt == 1 && self.probe_if_due(&batch, nodes).await;
            if was_sent_as_probe {
                continue;
            }

            let result = self.insert(lease, &batch, may_be_applied, insert_limit).await;
            if result.is_err() {
                self.shared.state().probes.mark_failures_shared();
            }
            match result {
                Ok(()) => refusals = 0,
                Err(error) if error.is_server() => {
                    let part = self.parts.pick_fallback(batch.part);
                    self.pending =
                        Some((Batch { part, attempt: batch.attempt + 1, ..batch }, may_be_applied));
                    refusals += 1;
                    if refusals >= REFUSALS_MAX || is_node_unavailable(&error) {
                        return Disconnect::Node(error_chain(&error));
                    }
                    self.shared.set_problem(error_chain(&error));
                    self.backoff(PAUSE).await;
                }
                Err(error) => {
                    self.has_unknown_outcome |= error.is_outcome_unknown();
                    let may_be_applied = may_be_applied || error.is_outcome_unknown();
                    if may_be_applied {
                        self.shared.state().in_flight = 0;
                    }
                    self.pending =
                        Some((Batch { attempt: batch.attempt + 1, ..batch }, may_be_applied));
                    return Disconnect::Node(error_chain(&error));
                }
            }
        }
    }

    fn refresh_probe_targets(&self) {
        let targets = self.site.prober.write_targets();
        self.shared.state().probes.set_targets(targets);
    }

    /// If a node's write probe is due, sends the batch through that node and returns `true`. If the
    /// probe fails, the batch is left in `pending` for the usual node.
    async fn probe_if_due(&mut self, batch: &Batch, nodes: &[NodeSpec]) -> bool {
        let interval = if self.is_idle() { self.site.limits.idle } else { write_probe::INTERVAL };
        self.refresh_probe_targets();
        let Some(alias) = self.shared.state().probes.next_due(interval) else { return false };

        let site = Arc::clone(&self.site);
        let started_at = Instant::now();
        let limit = self.site.limits.insert / 2;
        self.shared.state().probe_ms = millis(limit);
        let outcome = match connect(&site, nodes, &alias, limit).await {
            Ok(mut lease) => {
                let sent_at = Instant::now();
                let result = self.insert(&mut lease, batch, false, limit).await;
                result
                    .map(|()| sent_at.elapsed())
                    .map_err(|error| (error_chain(&error), error.is_outcome_unknown()))
            }
            Err(why) => {
                self.shared.state().tally.record_send(batch.rows(), true, false);
                Err((why, false))
            }
        };

        let lacks_login = outcome.is_err() && site.prober.login_failure().await.is_some();
        let mut state = self.shared.state();
        if let Err((_, may_be_applied)) = outcome {
            state.probe_ms = millis(started_at.elapsed());
            state.in_flight = if may_be_applied { 0 } else { batch.rows() };
            self.pending = Some((Batch { attempt: 2, ..batch.clone() }, may_be_applied));
        }
        state.probes.record(&alias, outcome.map_err(|(why, _)| why), started_at.elapsed());
        if lacks_login {
            state.probes.discard_results(&alias);
        }
        true
    }

    /// Takes the next rows: as many as the rate limiter allows since the last batch.
    async fn next_batch(&mut self) -> Result<Batch, String> {
        let is_idle = self.is_idle();
        let rows = if is_idle { 1 } else { self.scheduler.take_due() };
        let exceeds_planned = self.next_seq + rows > self.planned;
        if exceeds_planned || (!is_idle && self.last_group.elapsed() >= GROUP) {
            // Reserve row numbers for half a second, which is two commit intervals.
            let lookahead = u64::from(self.target.rows_per_second) / 2;
            self.planned = self.planned.max(self.next_seq + rows + lookahead);
            self.commit_group(false).await?;
        }

        let from = self.next_seq;
        self.next_seq += rows;
        // An idle writer reuses partitions. Its rows are so rare that `pick` would create a new
        // partition for each.
        let part = if is_idle { self.parts.pick_existing() } else { self.parts.pick() };
        Ok(Batch { from, to: from + rows, part, attempt: 1 })
    }

    /// Sends a batch and waits for its outcome.
    async fn insert(
        &mut self,
        lease: &mut PooledConnection<'_>,
        batch: &Batch,
        may_be_applied: bool,
        limit: Duration,
    ) -> Result<(), Error> {
        {
            let mut state = self.shared.state();
            state.tally.record_send(batch.rows(), batch.attempt == 1, may_be_applied);
            state.in_flight = if may_be_applied { 0 } else { batch.rows() };
        }

        let call = CallOptions::normal(limit);
        let rows = Value::Table(batch.to_table(self.epoch, wall_ms()));
        let started_at = Instant::now();
        let response = lease.call_partial(&self.target.insert_function(), &[rows], &call).await?;

        let accepted_rows = response.integer().and_then(|count| u64::try_from(count).ok());
        if accepted_rows.is_some_and(|count| count < batch.rows()) {
            // Rows outside the declared partitions are dropped by default.
            return Err(Error::Server {
                endpoint: crate::ddb::Endpoint::new("the data node", 0),
                text: format!(
                    "only {} of {} rows were taken: the table has no partition for `part` {}",
                    accepted_rows.unwrap_or(0),
                    batch.rows(),
                    batch.part
                ),
                tag: None,
            });
        }

        self.shared.record_ack(batch, started_at.elapsed(), self.is_idle());
        (self.is_idle_wait_due, self.has_unknown_outcome) = (true, false);
        self.acked.add(batch.from, batch.to);
        Ok(())
    }

    /// Durably journals the planned row numbers and the acknowledged rows.
    async fn commit_group(&mut self, ended: bool) -> Result<(), String> {
        self.groups = self.groups.wrapping_add(1);
        let has_figures = ended || self.groups.is_multiple_of(FIGURES_EVERY);
        let figures = has_figures.then(|| self.shared.tally().figures);
        let acked = std::mem::take(&mut self.acked).iter().collect();
        let at_ms = wall_ms();
        let planned = self.planned;
        let entry = JournalEntry::Group { at_ms, planned, acked, figures, ended };

        let journal = Arc::clone(&self.journal);
        let append_task = tokio::task::spawn_blocking(move || journal.lock().append(&entry));
        self.last_group = Instant::now();
        self.shared.state().journaling_since = Some(self.last_group);
        let outcome = append_task.await;
        self.shared.state().journaling_since = None;
        match outcome {
            Ok(Ok(())) => {
                self.shared.state().tally.planned = planned;
                Ok(())
            }
            Ok(Err(error)) => Err(error_chain(&error)),
            Err(error) => Err(format!("write the canary's journal: {error}")),
        }
    }
}

/// Returns a pooled connection to the node, after a test query. The test avoids an insert over a
/// dead connection, whose outcome would be unknown.
async fn connect<'a>(
    site: &'a CanaryCluster,
    nodes: &[NodeSpec],
    alias: &NodeAlias,
    limit: Duration,
) -> Result<PooledConnection<'a>, String> {
    let spec = nodes.iter().find(|spec| spec.alias == *alias);
    let spec = spec.ok_or("the host of the canary does not know this data node")?;
    let pool = site.prober.pool();
    let call = CallOptions::normal(limit);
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
