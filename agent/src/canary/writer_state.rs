//! The live state of the canary's writers, and the status that is reported from it.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use grayfin_proto::util::clock::wall_ms;
use grayfin_types::{
    CanaryState, HostId,
    rollout::{CanaryStatus, EngineRows},
    serving::{ACK_TIMEOUT_MS, WriterProgress},
    text::millis,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::canary::{
    Tally, journal::JournalContents, merge_status, table::Batch, with_engine,
    write_probe::WriteProbes,
};

/// How often the writer checks whether its own process stalled.
const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// A longer delay counts as an outage of the writer, not of the cluster.
const LATE: Duration = Duration::from_millis(250);

/// A writer's state, shared with the tasks that report it.
#[derive(Debug)]
pub(super) struct SharedWriterState {
    state: Mutex<WriterState>,
    /// The total time that the writer itself was stalled.
    stalled_ms: AtomicU64,
    /// Fires at the first acknowledged row, and at the first after a problem or a change of rate.
    /// One task waits on it for all writers.
    pub(super) changed: Arc<Notify>,
}

/// The canary writer's live counters, from which its status is derived.
#[derive(Debug)]
pub(super) struct WriterState {
    pub(super) tally: Tally,
    /// The time of the last acknowledgement, and `stalled_ms` at that time.
    last_ack: Option<(Instant, u64)>,
    /// Rows that are in flight or were refused. They do not count as rows of unknown outcome.
    pub(super) in_flight: u64,
    /// Why no row is acknowledged at the moment; the next acknowledgement clears it.
    problem: Option<String>,
    /// Like `last_ack`, for the wait for the first acknowledgement.
    started: (Instant, u64),
    /// When the pending write to the journal began.
    pub(super) journaling_since: Option<Instant>,
    /// The writer has failed permanently.
    broken: bool,
    /// The table is missing, and DolphinDB refuses to create it.
    without_table: bool,
    /// The table had to be created again after rows were acknowledged.
    pub(super) table_vanished: bool,
    /// No row is due just now, so no gap grows.
    pub(super) resting: bool,
    /// The writer has slowed down, and no row was acknowledged at the full rate since.
    pub(super) idle: bool,
    pub(super) probes: WriteProbes,
    /// The time that a probe has cost since the last acknowledgement. It is no gap of the cluster,
    /// if the usual node then accepts the same rows much faster.
    pub(super) probe_ms: u64,
}

impl SharedWriterState {
    pub(super) fn new(journal: &JournalContents, changed: Arc<Notify>) -> Self {
        let mut tally = journal.tally.clone();
        if journal.last_ms > 0 && !journal.ended {
            // The writer's process died. Nothing was written between its last journal entry and
            // now.
            tally.record_outage(wall_ms().saturating_sub(journal.last_ms));
        }

        let is_resumed = tally.acked.count() > 0;
        let last_ack = is_resumed.then(|| (Instant::now(), 0));
        let state = WriterState {
            tally,
            last_ack,
            in_flight: 0,
            problem: None,
            started: (Instant::now(), 0),
            journaling_since: None,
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

    pub(super) fn state(&self) -> MutexGuard<'_, WriterState> {
        self.state.lock()
    }

    /// The time since the last acknowledgement, excluding the writer's own outages and idle waits.
    pub(super) fn gap_ms(&self, state: &WriterState) -> Option<u64> {
        let last_ack = state.last_ack.filter(|_| !state.resting)?;
        Some(self.running_ms_since(last_ack).saturating_sub(state.probe_ms))
    }

    fn running_ms_since(&self, (at, stalled_before_ms): (Instant, u64)) -> u64 {
        let stalled_ms = self.stalled_ms.load(Ordering::Relaxed).saturating_sub(stalled_before_ms);
        millis(at.elapsed()).saturating_sub(stalled_ms)
    }

    pub(super) fn status(&self) -> CanaryStatus {
        let state = self.state();
        let mut tally = state.tally.clone();
        let gap = self.gap_ms(&state);
        tally.record_gap(gap.unwrap_or(0));

        let wait_start = state.last_ack.unwrap_or(state.started);
        let progress = WriterProgress {
            ack_wait_ms: if state.resting { 0 } else { millis(wait_start.0.elapsed()) },
            has_written: state.last_ack.is_some(),
            is_idle: state.idle,
        };
        let state_name = if state.broken { CanaryState::Failed } else { progress.state() };
        // The database is blamed only for the time in which the writer waited for it.
        let is_stalled = progress.state() == CanaryState::Failed
            && self.running_ms_since(wait_start) <= ACK_TIMEOUT_MS;
        // No insert is tried while the journal hangs, so an earlier error says nothing about now.
        let journal_hangs = state
            .journaling_since
            .is_some_and(|since| is_stalled || millis(since.elapsed()) > ACK_TIMEOUT_MS);
        let problem = if journal_hangs {
            Some("the disk with the canary's journal does not answer")
        } else {
            let stall = is_stalled.then_some("the canary's writer has stalled");
            state.problem.as_deref().or(stall)
        };

        let status = tally.status(state_name);
        let unknown = status.unknown.saturating_sub(state.in_flight);
        CanaryStatus {
            unknown,
            problem: problem.map(str::to_owned),
            table_vanished: state.table_vanished,
            writer_broken: state.broken || is_stalled || journal_hangs,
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

    pub(super) fn set_problem(&self, why: String) {
        self.state().problem = Some(why);
    }

    pub(super) fn set_table_error(&self, why: Option<String>) {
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
    pub(super) fn mark_broken(&self, why: String) {
        tracing::error!(reason = %why, "the canary's writer cannot continue");
        let mut state = self.state();
        state.broken = true;
        state.problem = Some(why);
    }

    /// Ends an idle wait: the gap is measured from now, when the next row is due.
    pub(super) fn wake(&self) {
        let now = Instant::now();
        let stalled_ms = self.stalled_ms.load(Ordering::Relaxed);
        let mut state = self.state();
        state.resting = false;
        state.started = (now, stalled_ms);
        state.last_ack = state.last_ack.map(|_| (now, stalled_ms));
    }

    pub(super) fn record_ack(&self, batch: &Batch, latency: Duration, is_idle: bool) {
        let stalled_ms = self.stalled_ms.load(Ordering::Relaxed);
        let mut state = self.state();
        // `gap_ms` subtracts the time lost in a probe. That is right only if the probed node alone
        // was slow, so that the usual node then accepted the same rows much faster.
        let is_fast_retry = batch.attempt == 2 && millis(latency) <= state.probe_ms / 2;
        if !is_fast_retry {
            state.probe_ms = 0;
        }
        let gap = self.gap_ms(&state);
        state.probe_ms = 0;
        state.tally.record_ack(batch.from, batch.to, millis(latency), gap);

        if state.last_ack.is_none() || state.problem.is_some() || state.idle != is_idle {
            self.changed.notify_one();
        }
        state.idle = is_idle;
        state.last_ack = Some((Instant::now(), stalled_ms));
        state.in_flight = 0;
        state.problem = None;
    }
}

/// Detects stalls of the writer: its journal's disk hangs, or its process is stopped or starved, or
/// its machine suspended.
pub(super) async fn detect_stalls(shared: Arc<SharedWriterState>) {
    loop {
        let started_at = Instant::now();
        tokio::time::sleep(STALL_CHECK_INTERVAL).await;
        let delay = started_at.elapsed().saturating_sub(STALL_CHECK_INTERVAL);
        let journal_wait = shared.state().journaling_since.map(|since| since.elapsed());
        if let Some(wait) = journal_wait.filter(|wait| *wait > LATE) {
            shared.stalled_ms.fetch_add(millis(started_at.elapsed()), Ordering::Relaxed);
            shared.state().tally.record_outage(millis(wait));
        } else if delay > LATE {
            shared.stalled_ms.fetch_add(millis(delay), Ordering::Relaxed);
            shared.state().tally.record_outage(millis(delay));
        }
    }
}

/// Writers of one order, one for each engine.
#[derive(Debug)]
pub(super) struct Writers {
    pub(super) host: HostId,
    /// Each writer's engine and state.
    pub(super) states: Vec<(String, Arc<SharedWriterState>)>,
    /// Engines in use that the canary cannot write to.
    pub(super) unsupported: Vec<EngineRows>,
    /// Fires when a writer's status should be reported immediately.
    pub(super) changed: Arc<Notify>,
}

impl Writers {
    /// Their combined status.
    pub(super) fn status(&self) -> CanaryStatus {
        let writer_status = |(engine, shared): &(String, Arc<SharedWriterState>)| {
            (with_engine(shared.status(), engine), shared.is_table_missing())
        };
        let mut total = combine_statuses(self.states.iter().map(writer_status).collect());
        total.engines.extend(self.unsupported.iter().cloned());
        total.host = Some(self.host.clone());
        let nodes = total.nodes.insert(BTreeMap::new());
        self.states.iter().for_each(|(_, shared)| shared.state().probes.merge_into(nodes));
        total
    }
}

/// Merges the writers' statuses. An engine whose table cannot be created is listed, but blocks
/// nothing as long as another engine accepts rows.
fn combine_statuses(writers: Vec<(CanaryStatus, bool)>) -> CanaryStatus {
    let has_any_table = writers.iter().any(|(_, without_table)| !without_table);
    let has_several = writers.len() > 1;

    let mut total = CanaryStatus::default();
    let mut states = Vec::new();
    for (mut status, without_table) in writers {
        if without_table && has_any_table {
            status.problem = None;
        } else {
            states.push(std::mem::take(&mut status.state));
        }
        if has_several
            && let Some(problem) = &mut status.problem
            && let Some(rows) = status.engines.first()
        {
            *problem = format!("{}: {problem}", rows.engine);
        }
        merge_status(&mut total, &status);
    }

    let state = [CanaryState::Failed, CanaryState::Starting, CanaryState::Idle]
        .into_iter()
        .find(|state| states.contains(state));
    total.state = state.unwrap_or(CanaryState::Writing);
    total
}

#[cfg(test)]
mod tests {
    use grayfin_types::plan::{CanaryOrder, CanarySpec};

    use super::*;
    use crate::canary::journal::Journal;

    fn new_writer() -> SharedWriterState {
        let dir = tempfile::tempdir().unwrap();
        let spec = CanarySpec::New { rows_per_second: 50 };
        let order = CanaryOrder::new(grayfin_types::RolloutId::new("r1").unwrap(), 1, spec);
        let (_, contents) = Journal::open(&dir.path().join("j"), &order, "").unwrap();
        SharedWriterState::new(&contents, Arc::default())
    }

    #[test]
    fn the_database_is_blamed_only_for_the_time_in_which_the_writer_waited_for_it() {
        let writer = new_writer();
        let minute_ago = Instant::now().checked_sub(Duration::from_mins(1)).unwrap();
        writer.state().last_ack = Some((minute_ago, 0));
        let status = writer.status();
        assert_eq!(status.write_problem(), Some("an insert gets no answer"));
        assert!(!status.writer_broken);

        writer.stalled_ms.store(120_000, Ordering::Relaxed);
        let status = writer.status();
        assert_eq!((&status.state, status.writer_broken), (&CanaryState::Failed, true));
        assert_eq!(status.write_problem(), Some("the canary's writer has stalled"));

        writer.state().journaling_since = Some(minute_ago);
        assert!(writer.status().problem.unwrap().contains("journal does not answer"));
    }

    #[test]
    fn a_journal_that_hangs_outranks_an_earlier_error_of_the_database() {
        let seconds_ago = |seconds| Instant::now().checked_sub(Duration::from_secs(seconds));
        let writer = new_writer();
        writer.state().last_ack = seconds_ago(100).map(|at| (at, 0));
        writer.set_problem("connection refused".to_owned());
        writer.state().journaling_since = seconds_ago(0);
        let status = writer.status();
        assert_eq!(
            (status.write_problem(), status.writer_broken),
            (Some("connection refused"), false)
        );

        for stalled_seconds in [50, 99] {
            writer.stalled_ms.store(stalled_seconds * 1000, Ordering::Relaxed);
            writer.state().journaling_since = seconds_ago(stalled_seconds);
            let status = writer.status();
            assert!(status.writer_broken, "{status:?}");
            assert!(status.problem.unwrap().contains("journal does not answer"));
        }
    }

    #[tokio::test]
    async fn a_journal_that_hangs_is_an_outage_of_the_writer() {
        let writer = Arc::new(new_writer());
        writer.state().journaling_since = Instant::now().checked_sub(Duration::from_mins(1));
        let detector = tokio::spawn(detect_stalls(Arc::clone(&writer)));
        while writer.status().writer_outage_ms == 0 {
            assert!(writer.state().started.0.elapsed() < Duration::from_mins(1));
            tokio::time::sleep(STALL_CHECK_INTERVAL).await;
        }
        detector.abort();
        assert!(writer.status().writer_outage_ms >= 60_000);
        assert!(writer.stalled_ms.load(Ordering::Relaxed) > 0);
    }

    #[tokio::test]
    async fn only_the_first_row_and_the_first_after_a_problem_are_news() {
        let shown = new_writer();
        let changed = async || tokio::time::timeout(Duration::ZERO, shown.changed.notified()).await;
        let row = |from| {
            shown.record_ack(
                &Batch { from, to: from + 1, part: 0, attempt: 1 },
                STALL_CHECK_INTERVAL,
                false,
            );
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
            state: state.into(),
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
