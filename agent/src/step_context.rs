//! A step's context (its input, durable records, deadline and cancellation), and its result types.

use std::{
    borrow::Cow,
    fmt,
    marker::PhantomData,
    path::{Path, PathBuf},
    pin::Pin,
    sync::Arc,
    time::Duration,
};

use grayfin_agent_core::entries::Event;
use grayfin_proto::net::client::error_chain;
use grayfin_types::{
    Code, HostId, NodeAlias, RolloutId, Token,
    host_sequence::ReportKind,
    plan::{HostPlan, Package, Plan, UpgradeMode},
    reason::Reason,
    rule::{check_rule, rule_enforced},
    step::{Direction, Step},
    text::{format_duration, millis},
    vouch::VouchedFact,
};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;
use tokio::{sync::watch, time::Instant};
use tracing::Span;

use crate::{
    config::Installation,
    files::WriteWatcher,
    io_tracker::{IoTracker, PendingIo, PendingIoGuard},
    process,
};

pub(crate) fn process_error(error: &process::Error, action: &str) -> StepError {
    StepError::new(error.code(), format!("{action}: {}", error_chain(error)))
}

/// Why a step failed: an error code and a message for the operator.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{code}: {message}")]
pub struct StepError {
    /// The error code, which has its own documentation page.
    pub code: Code,
    /// For the operator: what failed, on which node, file or host, and what to do. No secrets.
    pub message: String,
    /// The message without its remedy, if a later rollout is to quote it.
    pub finding: Option<String>,
}

impl StepError {
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), finding: None }
    }
}

/// The name under which steps record a value in the ledger, with the value's type. Names are
/// stored: never change one.
#[derive(Debug, Clone)]
pub struct Key<T> {
    name: Cow<'static, str>,
    value: PhantomData<fn() -> T>,
}

impl<T> Key<T> {
    pub const fn new(name: &'static str) -> Self {
        Self { name: Cow::Borrowed(name), value: PhantomData }
    }

    /// Derives a key of the same type, for example one for each process.
    #[must_use]
    pub fn with_suffix(&self, suffix: &str) -> Self {
        Self { name: Cow::Owned([&self.name, suffix].concat()), value: PhantomData }
    }

    pub fn name(&self) -> &str {
        &self.name
    }
}

/// A boxed future, for traits that are used as trait objects.
pub type Boxed<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The plan and identities that all steps of one sequence share.
#[derive(Debug, Clone)]
pub struct StepInput {
    pub host: HostId,
    /// The installation that is worked on.
    pub installation: Arc<Installation>,
    /// This host's other installations, which go down with it in the turn of another tool.
    pub beside: Vec<Arc<Installation>>,
    pub rollout: RolloutId,
    /// The lock's fencing token; 0 while staging.
    pub token: Token,
    /// The plan; `host_plan` is this host's part of it.
    pub plan: Arc<Plan>,
    /// This host's part of the plan.
    pub host_plan: HostPlan,
    /// The host agent's state directory.
    pub state_dir: PathBuf,
    /// This sequence's own directory, created by the runner and removed after the close. It is
    /// under `state_dir`, on the ledger's file system, so for small files only.
    pub work_dir: PathBuf,
}

/// The ledger, as far as a step needs it.
pub trait StepLedger: Send + Sync {
    /// Writes durably; after `Ok` it survives a power loss. Blocks for the time of an fsync.
    fn append(&self, event: Event) -> Result<(), StepError>;
    /// Reads a captured value.
    fn captured(&self, key: &str) -> Option<Value>;
    /// Reads the lines of a step's journal of one kind, in order.
    fn journal(&self, step: Step, key: &str) -> Vec<Value>;
    /// Whether the first-start intent is durable.
    fn has_first_start(&self) -> bool;
    /// The nodes that this lock has stopped, if undoing that failed and an operator retries.
    fn nodes_left_down(&self) -> Option<Vec<NodeAlias>>;
    /// Whether start and join are being retried automatically, without an operator's order.
    fn is_auto_retry(&self) -> bool;
    /// Whether an operator retries after a failed undo.
    fn is_backup_suspect(&self) -> bool;
}

/// The coordinators, as far as a step needs them.
pub trait Coordination: Send + Sync {
    /// Requests a fresh permit, retrying until it is granted or denied, or `limit` has passed.
    fn request_permit<'a>(
        &'a self,
        work: &'a StepInput,
        nodes: &'a [NodeAlias],
        limit: Duration,
    ) -> Boxed<'a, Result<(), PermitDenied>>;

    /// Fetches the package into `target`, which is written, synced and of the right length and
    /// SHA-256 after `Ok`. Fails if no coordinator has it.
    fn fetch_package<'a>(
        &'a self,
        work: &'a StepInput,
        package: &'a Package,
        target: &'a Path,
    ) -> Boxed<'a, Result<(), StepError>>;

    /// Waits until the temporary settings are reapplied to this host's DolphinDB controller, which
    /// lost them in its restart (S10). The error says why they are not.
    fn reapply_settings<'a>(&'a self, _work: &'a StepInput) -> Boxed<'a, Result<(), String>> {
        Box::pin(std::future::ready(Ok(())))
    }
}

/// A sink for transient reports (progress, nodes); they may be lost.
pub trait ReportSink: Send + Sync {
    /// Sends a report. Never blocks.
    fn send_transient(&self, step: Step, direction: Direction, kind: ReportKind);
}

/// What one call of a step is given. Cheap to clone; clones share everything.
#[derive(Clone)]
pub struct Context {
    input: Arc<StepInput>,
    step: Step,
    direction: Direction,
    deadline: Instant,
    canceller: Canceller,
    ledger: Arc<dyn StepLedger>,
    coordination: Arc<dyn Coordination>,
    reports: Arc<dyn ReportSink>,
    blocking_count: Arc<watch::Sender<usize>>,
    io_tracker: IoTracker,
    attempt: u32,
    job_waits: Arc<parking_lot::Mutex<JobWaits>>,
}

/// How long a host has waited for batch jobs before its stops.
#[derive(Debug, Default)]
pub(crate) struct JobWaits {
    /// Since `quiesce` began.
    pub(crate) total: Duration,
    /// The part of it that an earlier step has reported.
    pub(crate) reported: Duration,
    /// The jobs that no step has reported yet.
    pub(crate) jobs: Vec<String>,
}

impl fmt::Debug for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Context")
            .field("host", &self.input.host)
            .field("token", &self.input.token)
            .field("step", &self.step)
            .field("undo", &self.direction.is_undo())
            .finish_non_exhaustive()
    }
}

/// How long to wait for a permit. A coordinator failover takes about 5 s (3 s to detect the dead
/// link, 1 to 2 s for the election). This allows for three of those, and for their facts to be
/// fresh again (15 s).
const PERMIT_LIMIT: Duration = Duration::from_secs(30);

impl Context {
    /// Creates the context of one sequence; the runner derives one per call with
    /// [`Self::for_step`].
    pub fn new(
        input: Arc<StepInput>,
        ledger: Arc<dyn StepLedger>,
        coordination: Arc<dyn Coordination>,
        reports: Arc<dyn ReportSink>,
    ) -> Self {
        Self {
            input,
            step: Step::Stage,
            direction: Direction::Forward,
            deadline: Instant::now(),
            canceller: Canceller::default(),
            ledger,
            coordination,
            reports,
            blocking_count: Arc::new(watch::Sender::new(0)),
            io_tracker: IoTracker::default(),
            attempt: 1,
            job_waits: Arc::default(),
        }
    }

    /// Derives the context for one call of `step`, with its timeout and canceller.
    #[must_use]
    pub fn for_step(
        &self,
        step: Step,
        direction: Direction,
        timeout: Duration,
        canceller: Canceller,
    ) -> Self {
        Self { step, direction, canceller, deadline: Instant::now() + timeout, ..self.clone() }
    }

    /// Derives the context of the next call, isolated from any work that an earlier call left
    /// running. For the runner.
    #[must_use]
    pub fn for_call(&self, io_tracker: &IoTracker) -> Self {
        Self {
            blocking_count: Arc::default(),
            io_tracker: io_tracker.for_next_call(),
            ..self.clone()
        }
    }

    /// Derives a context for each other installation of this host, to probe it. Its plan names none
    /// of its nodes.
    pub(crate) fn for_other_installations(&self) -> Vec<Self> {
        let context_for = |installation: &Arc<Installation>| {
            let input = StepInput {
                installation: Arc::clone(installation),
                plan: Arc::new(Plan { hosts: Vec::new(), down: None, ..self.plan().clone() }),
                host_plan: HostPlan::minimal(self.input.host.clone()),
                ..self.input().clone()
            };
            Self { input: Arc::new(input), ..self.clone() }
        };
        self.input.beside.iter().map(context_for).collect()
    }

    /// Sets the deadline, which may be in the past.
    #[cfg(test)]
    pub(crate) fn expiring_at(self, deadline: Instant) -> Self {
        Self { deadline, ..self }
    }

    /// The tracker of this call's file I/O.
    pub fn io_tracker(&self) -> &IoTracker {
        &self.io_tracker
    }

    /// Registers a change to the host that bypasses the disk trait. Fails if this call was
    /// abandoned.
    pub fn begin_change(&self, path: &Path) -> Result<PendingIoGuard, StepError> {
        self.io_tracker.begin_write(path).map_err(|_| self.cancel_error(CancelReason::Deadline))
    }

    pub(crate) fn job_waits(&self) -> parking_lot::MutexGuard<'_, JobWaits> {
        self.job_waits.lock()
    }

    /// Sets the attempt number of the step. For the runner.
    #[must_use]
    pub fn with_attempt(self, attempt: u32) -> Self {
        Self { attempt, ..self }
    }

    pub fn input(&self) -> &StepInput {
        &self.input
    }

    /// The tracing span of everything that this host does for the rollout. At `error` level, so
    /// that no filter hides it.
    pub(crate) fn span(&self) -> Span {
        let StepInput { rollout, installation, host, .. } = self.input();
        tracing::error_span!("rollout", %rollout, cluster = %installation.cluster, %host)
    }

    pub fn installation(&self) -> &Arc<Installation> {
        &self.input.installation
    }

    pub fn plan(&self) -> &Plan {
        &self.input.plan
    }

    /// Returns this host's part of the plan.
    pub fn host_plan(&self) -> &HostPlan {
        &self.input.host_plan
    }

    /// Returns how the software is replaced.
    pub fn mode(&self) -> UpgradeMode {
        self.host_plan().mode.unwrap_or_else(|| self.plan().mode)
    }

    /// The lock's fencing token; 0 while staging.
    pub fn token(&self) -> Token {
        self.input.token
    }

    /// This sequence's own directory. See [`StepInput::work_dir`].
    pub fn work_dir(&self) -> &Path {
        &self.input.work_dir
    }

    /// The step that this context was created for.
    pub fn step(&self) -> Step {
        self.step
    }

    pub fn is_undo(&self) -> bool {
        self.direction.is_undo()
    }

    /// The deadline of this call.
    pub fn deadline(&self) -> Instant {
        self.deadline
    }

    /// The time until the deadline, zero afterwards.
    pub fn remaining(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Returns the monotonic clock's time; tests can stop it.
    pub fn now(&self) -> Instant {
        Instant::now()
    }

    /// Returns the wall clock in milliseconds since 1970, for display and names only.
    pub fn wall_ms(&self) -> u64 {
        grayfin_proto::util::clock::wall_ms()
    }

    /// Whether the first-start intent is durable: from then on nothing is undone.
    pub fn has_first_start(&self) -> bool {
        self.ledger.has_first_start()
    }

    /// The nodes that this lock has stopped, if undoing that failed and an operator retries: they
    /// may still be down.
    pub fn nodes_left_down(&self) -> Option<Vec<NodeAlias>> {
        self.ledger.nodes_left_down()
    }

    /// Whether an operator's order began this attempt. Otherwise it resumes after a crash of the
    /// host agent, or retries a failed start and join automatically.
    pub fn is_ordered(&self) -> bool {
        self.attempt == 1 && !self.ledger.is_auto_retry()
    }

    /// Whether this attempt continues one that a crash of the host agent has cut short.
    pub const fn is_resumed(&self) -> bool {
        self.attempt > 1
    }

    /// Whether nodes may have written something since the backup: the undo failed, and an operator
    /// retries.
    pub fn is_backup_suspect(&self) -> bool {
        self.ledger.is_backup_suspect()
    }

    /// Fails when the step has to stop: it was aborted, or its deadline has passed.
    pub fn check_cancelled(&self) -> Result<(), StepError> {
        match self.canceller.reason() {
            Some(why) => Err(self.cancel_error(why)),
            None if self.remaining().is_zero() || self.io_tracker.is_closed() => {
                Err(self.cancel_error(CancelReason::Deadline))
            }
            None => Ok(()),
        }
    }

    /// Waits for `future`, but no longer than the step's deadline or an abort.
    pub async fn with_deadline<T>(&self, future: impl Future<Output = T>) -> Result<T, StepError> {
        tokio::select! {
            biased;
            why = self.canceller.wait() => Err(self.cancel_error(why)),
            () = tokio::time::sleep_until(self.deadline) => Err(self.cancel_error(CancelReason::Deadline)),
            result = future => Ok(result),
        }
    }

    /// Runs work that blocks a thread (copying, hashing, unzipping). The work must call
    /// [`Self::check_cancelled`] often (at least every 100 ms or 4 MiB). Even if the returned
    /// future is dropped, the runner waits for the work's end, unless it hangs: see
    /// [`crate::io_tracker`].
    pub async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, StepError> + Send + 'static,
    ) -> Result<T, StepError> {
        let ctx = self.clone();
        let guard = BlockingGuard::new(&self.blocking_count);
        let span = Span::current();
        let task = tokio::task::spawn_blocking(move || {
            let _guard = guard;
            span.in_scope(|| work(&ctx))
        });
        task.await.unwrap_or_else(|e| {
            Err(StepError::new(Code::Internal, format!("step `{}` broke off: {e}", self.step)))
        })
    }

    /// Waits until no work of [`Self::run_blocking`] runs any more. For the runner.
    pub async fn wait_for_blocking(&self) {
        let mut blocking_count = self.blocking_count.subscribe();
        // An error is impossible while `self` keeps the sender.
        drop(blocking_count.wait_for(|count| *count == 0).await);
    }

    /// Requests a fresh permit from the coordinator to take `nodes` down. Waits while no leading
    /// coordinator is reachable, at most 30 s and at most until the step's deadline.
    pub async fn request_permit(&self, nodes: &[NodeAlias]) -> Result<StopPermit, StepError> {
        self.check_cancelled()?;
        let timeout = PERMIT_LIMIT.min(self.remaining());
        let request = self.coordination.request_permit(&self.input, nodes, timeout);
        let response = self.with_deadline(request).await?;
        if rule_enforced("go-given") {
            response?;
        }
        Ok(StopPermit { nodes: nodes.to_vec(), granted_at: Instant::now() })
    }

    /// Durably records that the permit's nodes go down now, and captures `marks` with the same
    /// entry. Act immediately after `Ok`. The permit may expire while the entry is written.
    pub fn record_going_down(
        &self,
        permit: StopPermit,
        marks: Vec<String>,
    ) -> Result<(), StepError> {
        self.check_cancelled()?;
        permit.ensure_fresh("probing the cluster took too long")?;
        self.append(Event::GoingDown { nodes: permit.nodes.clone(), marks })?;
        permit.ensure_fresh("the disk of the ledger is too slow")
    }

    fn append(&self, event: Event) -> Result<(), StepError> {
        let _changing = self.begin_change(&self.input.state_dir)?;
        self.ledger.append(event)
    }

    /// Records an original value unless one is recorded under `key`; returns the recorded one.
    pub fn capture<T: Serialize + DeserializeOwned>(
        &self,
        typed_key: &Key<T>,
        value: &T,
    ) -> Result<T, StepError> {
        let key = typed_key.name();
        if self.ledger.captured(key).is_none() {
            let value = to_json(key, value)?;
            self.append(Event::Captured { key: key.to_owned(), value })?;
        }
        self.captured(typed_key)?
            .ok_or_else(|| StepError::new(Code::Internal, format!("`{key}` was not recorded")))
    }

    /// Reads what was captured under `key` in this lock.
    pub fn captured<T: DeserializeOwned>(&self, key: &Key<T>) -> Result<Option<T>, StepError> {
        let key = key.name();
        self.ledger.captured(key).map(|value| from_json(key, value)).transpose()
    }

    /// Whether an operator vouches for a fact that this host's nodes do not report.
    pub fn is_vouched(&self, fact: VouchedFact) -> bool {
        self.ledger.captured(&fact.key()).is_some()
    }

    /// Appends a line to this step's journal. Blocks for the time of an fsync.
    pub fn append_journal<T: Serialize>(&self, key: &Key<T>, value: &T) -> Result<(), StepError> {
        let key = key.name();
        let value = to_json(key, value)?;
        self.append(Event::Journal { step: self.step, key: key.to_owned(), value })
    }

    /// Reads a step's journal lines of one kind, in order.
    pub fn read_journal<T: DeserializeOwned>(
        &self,
        step: Step,
        key: &Key<T>,
    ) -> Result<Vec<T>, StepError> {
        let key = key.name();
        self.ledger.journal(step, key).into_iter().map(|value| from_json(key, value)).collect()
    }

    /// Fetches a file of the plan from the coordinator. See [`Coordination::fetch_package`].
    pub async fn fetch_package(&self, package: &Package, target: &Path) -> Result<(), StepError> {
        self.with_deadline(self.coordination.fetch_package(&self.input, package, target)).await?
    }

    /// See [`Coordination::reapply_settings`].
    pub async fn reapply_settings(&self) -> Result<(), String> {
        self.coordination.reapply_settings(&self.input).await
    }

    /// Reports the step's progress. May be called often; the runner throttles it.
    pub fn report_progress(&self, done: u64, total: u64, unit: &str) {
        let report = ReportKind::Progress { done, total, unit: unit.to_owned() };
        self.reports.send_transient(self.step, self.direction, report);
    }

    /// Reports a node's new state: see [`ReportKind::Node`].
    pub fn report_node(&self, alias: &NodeAlias, state: &str) {
        let report = ReportKind::Node { alias: alias.clone(), state: state.to_owned() };
        self.reports.send_transient(self.step, self.direction, report);
    }

    /// Reports that a node does not start, and for how long it is retried: an operator may have to
    /// help.
    pub fn report_start_failure(&self, alias: &NodeAlias, why: &str, remaining: Duration) {
        let remaining = format_duration(millis(remaining));
        let message = format!("`{alias}` does not start, and is retried for {remaining}: {why}");
        self.report_problem(StepError::new(Code::StartFailed, message));
    }

    /// Reports what keeps the step waiting.
    pub fn report_problem(&self, StepError { code, message, .. }: StepError) {
        self.reports.send_transient(
            self.step,
            self.direction,
            ReportKind::Failed { code, message },
        );
    }

    /// Reports that a volume blocks this call. For the runner.
    pub fn report_hang(&self, access: &PendingIo) {
        let mut message = format!(
            "the volume of `{}` has not answered for {}",
            access.path.display(),
            format_duration(millis(access.elapsed()))
        );
        if self.io_tracker.is_closed() {
            message.push_str(
                ". The step is given up, but this change may still happen: nothing is undone or \
                 started on this host until it has returned, or the machine was restarted",
            );
        }
        let report = ReportKind::Failed { code: Code::VolumeSilent, message };
        self.reports.send_transient(self.step, self.direction, report);
    }

    fn cancel_error(&self, why: CancelReason) -> StepError {
        let undo = if self.direction.is_undo() { "undoing " } else { "" };
        match why {
            CancelReason::Aborted => StepError::new(
                Code::Aborted,
                format!("{undo}step `{}` was aborted by an operator", self.step),
            ),
            CancelReason::Deadline => StepError::new(
                Code::StepTimeout,
                format!("{undo}step `{}` took longer than its limit", self.step),
            ),
        }
    }
}

/// Counts running blocking work.
struct BlockingGuard(Arc<watch::Sender<usize>>);

impl BlockingGuard {
    fn new(count: &Arc<watch::Sender<usize>>) -> Self {
        count.send_modify(|count| *count += 1);
        Self(Arc::clone(count))
    }
}

impl Drop for BlockingGuard {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count = count.saturating_sub(1));
    }
}

fn to_json<T: Serialize>(key: &str, value: &T) -> Result<Value, StepError> {
    serde_json::to_value(value)
        .map_err(|e| StepError::new(Code::Internal, format!("`{key}` cannot be recorded: {e}")))
}

fn from_json<T: DeserializeOwned>(key: &str, value: Value) -> Result<T, StepError> {
    serde_json::from_value(value).map_err(|e| {
        let message = format!(
            "the recorded `{key}` cannot be read ({e}): use the version of `grayfin-agent` that \
             wrote it"
        );
        StepError::new(Code::LedgerCorrupt, message)
    })
}

/// Why a step is cancelled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CancelReason {
    /// An operator aborted the rollout or asked for the host to be rolled back.
    Aborted,
    /// The step's deadline has passed.
    Deadline,
}

/// Cancels a running step. The runner owns it; steps observe it through their [`Context`].
#[derive(Debug, Clone)]
pub struct Canceller(Arc<watch::Sender<Option<CancelReason>>>);

impl Default for Canceller {
    fn default() -> Self {
        Self(Arc::new(watch::Sender::new(None)))
    }
}

impl Canceller {
    /// Requests cancellation; the first reason wins.
    pub fn cancel(&self, why: CancelReason) {
        self.0.send_if_modified(|reason| {
            let is_first = reason.is_none();
            if is_first {
                *reason = Some(why);
            }
            is_first
        });
    }

    /// The reason, once cancellation was requested.
    pub fn reason(&self) -> Option<CancelReason> {
        *self.0.borrow()
    }

    /// Waits until cancellation is requested.
    pub async fn wait(&self) -> CancelReason {
        let mut receiver = self.0.subscribe();
        loop {
            if let Some(why) = *receiver.borrow_and_update() {
                return why;
            }
            if receiver.changed().await.is_err() {
                // Unreachable: the sender lives in `self`.
                std::future::pending::<()>().await;
            }
        }
    }
}

/// The shortest delay: a started process often responds within milliseconds.
const SHORTEST: Duration = Duration::from_millis(5);
/// The longest delay: what takes seconds may be noticed a fifth of a second late.
const LONGEST: Duration = Duration::from_millis(200);
/// A delay is the time waited so far divided by this. On average a twentieth of the wait is lost to
/// polling late, and waiting a second takes about forty polls.
const PART: u32 = 10;

/// A log write ends a delay no earlier than the time waited so far divided by this: a node may log
/// thousands of lines a second, also for our probes.
const PART_AFTER_LINE: u32 = 100;

/// Growing delays between polls, within the step's timeout. A write to a node's log ends a delay
/// early, since a node that opens its port mostly logs it.
#[derive(Debug)]
pub(crate) struct Poller {
    started_at: Instant,
    logs: WriteWatcher,
}

impl Default for Poller {
    fn default() -> Self {
        Self { started_at: Instant::now(), logs: WriteWatcher::default() }
    }
}

impl Poller {
    /// A poller whose delays end early on a write to one of these logs.
    pub(crate) fn with_log_wakeup<'a>(logs: impl IntoIterator<Item = &'a Path>) -> Self {
        Self { started_at: Instant::now(), logs: WriteWatcher::for_files(logs) }
    }

    /// Starts over with the shortest delay.
    pub(crate) fn reset(&mut self) {
        self.started_at = Instant::now();
    }

    /// Waits a little longer than the last time. Returns whether a log write ended the wait. Fails
    /// when the step has to stop.
    pub(crate) async fn pause(&mut self, ctx: &Context) -> Result<bool, StepError> {
        let now = Instant::now();
        let elapsed = self.started_at.elapsed();
        let delay = (elapsed / PART).clamp(SHORTEST, LONGEST);
        let log_write = async {
            self.logs.changed().await;
            if delay > SHORTEST {
                tokio::time::sleep_until(now + elapsed / PART_AFTER_LINE).await;
            }
        };
        Ok(ctx.with_deadline(tokio::time::timeout_at(now + delay, log_write)).await?.is_ok())
    }
}

/// A permit older than this is not used: the cluster may have changed. The S4 probes between the
/// grant and the action take well under a second on a healthy cluster. With slow controllers, or a
/// host that is down, they take longer: then another permit is requested after them.
pub const PERMIT_FRESH_MAX: Duration = Duration::from_secs(5);

/// A fresh permission to take nodes down; used up by [`Context::record_going_down`].
#[derive(Debug)]
pub struct StopPermit {
    pub(crate) nodes: Vec<NodeAlias>,
    granted_at: Instant,
}

impl StopPermit {
    /// The time since it was granted.
    pub(crate) fn age(&self) -> Duration {
        self.granted_at.elapsed()
    }

    /// Fails if it has expired, with `why` as the cause.
    fn ensure_fresh(&self, why: &str) -> Result<(), StepError> {
        if check_rule("go-fresh", self.age() <= PERMIT_FRESH_MAX) {
            return Ok(());
        }
        let age = format_duration(millis(self.age()));
        let max = format_duration(millis(PERMIT_FRESH_MAX));
        Err(StepError::new(
            Code::NoPermit,
            format!("the permit is {age} old, more than {max}: {why}"),
        ))
    }
}

/// Why the coordinator gave no permit to stop nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PermitDenied {
    /// The reasons from the coordinator's checks; empty if nobody responded.
    pub reasons: Vec<Reason>,
    /// A message for the operator.
    pub why: String,
}

impl From<PermitDenied> for StepError {
    fn from(denied: PermitDenied) -> Self {
        let mut message = denied.why;
        for reason in &denied.reasons {
            message.push_str(&format!(
                "; {} {}: {} ({})",
                reason.code, reason.subject, reason.evidence, reason.remedy
            ));
        }
        Self::new(Code::NoPermit, message)
    }
}
