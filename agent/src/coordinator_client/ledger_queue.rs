//! Serializes a session's ledger IO off the session's task. While a write hangs, the session still
//! answers pings and reports facts, among them the hung volume.

use std::{collections::VecDeque, sync::Arc};

use grayfin_agent_core::{EntryBody, State, entries::LeaderEpoch, fence};
use grayfin_proto::v1::{self, from_host::Message};
use grayfin_types::lost_state::RecoveryAct;
use tokio::task::JoinHandle;

use crate::{
    coordinator_client::{CoordinatorClient, orders},
    ledger::{self, ReportBatch},
};

/// The queue's capacity. Coordinators resend requests that are dropped.
const WAITING_MAX: usize = 64;

/// Work of a session that needs the ledger's disk.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum LedgerJob {
    /// A new leader, which is not obeyed before this is durable.
    Welcome(Box<Welcome>),
    Promise(v1::PromiseRequest),
    Order(v1::Order),
    SaveHistory,
    /// Reports that are not in memory any more.
    Reports {
        after: u64,
        max: usize,
    },
}

/// A leader's claims, which the fence checks.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Welcome {
    pub(super) by: LeaderEpoch,
    pub(super) membership: u64,
    pub(super) recovery_act: Option<RecoveryAct>,
}

impl Welcome {
    /// Returns the entry to record before this leader is obeyed.
    pub(super) fn entry_to_record(
        &self,
        state: &State,
    ) -> Result<Option<EntryBody>, fence::Refusal> {
        fence::check_welcome(state, &self.by, self.membership, self.recovery_act.as_ref())
    }
}

/// What the ledger queue returns to the session for one job.
#[derive(Debug)]
pub(super) enum LedgerJobResult {
    Welcomed,
    Answer(Box<Message>),
    Reports(ReportBatch),
    HistorySaved,
    /// The job belonged to an earlier session, so this session's hello does not reflect what it
    /// wrote.
    Late,
}

/// Serial queue of ledger IO. It survives reconnects, because a blocked write cannot be cancelled.
#[derive(Debug, Default)]
pub(super) struct LedgerQueue {
    pending_jobs: VecDeque<LedgerJob>,
    running_job: Option<JoinHandle<Result<LedgerJobResult, ledger::Error>>>,
    is_late: bool,
}

impl LedgerQueue {
    /// Drops the previous session's pending jobs. Call it before building the hello.
    pub(super) fn on_session_start(&mut self) {
        self.pending_jobs.clear();
        self.running_job.take_if(|task| task.is_finished());
        self.is_late = self.running_job.is_some();
    }

    pub(super) const fn is_idle(&self) -> bool {
        self.running_job.is_none()
    }

    pub(super) fn submit(
        &mut self,
        link: &Arc<CoordinatorClient>,
        stale_ledger: bool,
        job: LedgerJob,
    ) {
        if self.pending_jobs.len() < WAITING_MAX && !self.pending_jobs.contains(&job) {
            self.pending_jobs.push_back(job);
        }
        self.start_next(link, stale_ledger);
    }

    /// Starts the next job, unless one is running.
    pub(super) fn start_next(&mut self, link: &Arc<CoordinatorClient>, stale_ledger: bool) {
        if self.is_idle()
            && let Some(job) = self.pending_jobs.pop_front()
        {
            let link = Arc::clone(link);
            self.running_job =
                Some(tokio::task::spawn_blocking(move || run_job(&link, stale_ledger, job)));
        }
    }

    /// Waits for the running job to finish; pends forever if there is none.
    pub(super) async fn next_result(&mut self) -> Result<LedgerJobResult, ledger::Error> {
        let Some(task) = &mut self.running_job else { return std::future::pending().await };
        let outcome = task.await;
        self.running_job = None;
        match outcome {
            Ok(result) if self.is_late => result.map(|_| LedgerJobResult::Late),
            Ok(result) => result,
            Err(e) if e.is_panic() => std::panic::resume_unwind(e.into_panic()),
            // The task was cancelled: the process is exiting.
            Err(_) => std::future::pending().await,
        }
    }
}

fn run_job(
    link: &CoordinatorClient,
    stale_ledger: bool,
    job: LedgerJob,
) -> Result<LedgerJobResult, ledger::Error> {
    let ledger = &link.ledger;
    let response = match job {
        LedgerJob::Welcome(welcome) => {
            let decide = |state: &State| match welcome.entry_to_record(state) {
                Ok(entry) => (entry, LedgerJobResult::Welcomed),
                Err(_) => (None, LedgerJobResult::Late),
            };
            return ledger.decide_and_append(decide).map(|(_, result)| result);
        }
        LedgerJob::Promise(request) => {
            Message::Promise(orders::handle_promise(ledger, stale_ledger, request)?)
        }
        LedgerJob::Order(order) => {
            Message::Order(orders::handle_order(ledger, stale_ledger, &link.boot_id, &order)?)
        }
        LedgerJob::SaveHistory => {
            link.history.save();
            return Ok(LedgerJobResult::HistorySaved);
        }
        LedgerJob::Reports { after, max } => {
            return ledger.reports_after(after, max).map(LedgerJobResult::Reports);
        }
    };
    Ok(LedgerJobResult::Answer(Box::new(response)))
}
