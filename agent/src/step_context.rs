//! What a step is given (its work, a durable memory, limits, a way to cancel it), and what it gives back.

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
use grayfin_proto::client::error_chain;
use grayfin_types::{
    Code, HostId, NodeAlias, RolloutId, Token,
    host_sequence::ReportKind,
    plan::{HostPlan, Package, Plan, UpgradeMode},
    reason::Reason,
    rule::{check_rule, mutant_active},
    step::Step,
    text::{duration, millis},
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

pub(crate) fn process_error(error: &process::Error, doing: &str) -> StepError {
    StepError::new(error.code(), format!("{doing}: {}", error_chain(error)))
}

/// A step's result for operators: `4 of 4 processes gone after 1.2 s`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StepSummary(pub String);

impl<T: Into<String>> From<T> for StepSummary {
    fn from(text: T) -> Self {
        Self(text.into())
    }
}

/// Why a step failed: an error code and a message for the operator.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{code}: {message}")]
pub struct StepError {
    /// The code with a page of its own.
    pub code: Code,
    /// In a person's words: what, on which node, file or host, and what to do. No secrets.
    pub message: String,
}

impl StepError {
    /// Makes one.
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }
}

/// The name under which steps record a value in the ledger, with the value's type. Names are stored: never change one.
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

/// A future behind a pointer, for ports that are used as trait objects.
pub type Boxed<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The plan and identities that all steps of one sequence share.
#[derive(Debug, Clone)]
pub struct StepInput {
    pub host: HostId,
    /// The installation that is worked on.
    pub installation: Arc<Installation>,
    /// The other ones of this host, which go down with it in the turn of another tool.
    pub beside: Vec<Arc<Installation>>,
    pub rollout: RolloutId,
    /// The lock's token; 0 while staging.
    pub token: Token,
    /// The plan; `host_plan` is this host's part of it.
    pub plan: Arc<Plan>,
    /// This host's part of the plan.
    pub host_plan: HostPlan,
    /// The host agent's own folder.
    pub state_dir: PathBuf,
    /// A folder of this sequence alone, made by the runner and removed after the close: below
    /// `state_dir`, on the same file system as the ledger, so for small files only.
    pub work_dir: PathBuf,
}

/// The ledger, as far as a step needs it.
pub trait Records: Send + Sync {
    /// Writes durably; after `Ok` it survives a power loss. Blocks for the time of an fsync.
    fn append(&self, event: Event) -> Result<(), StepError>;
    /// Reads a captured value.
    fn captured(&self, key: &str) -> Option<Value>;
    /// Reads the lines of a step's journal of one kind, in order.
    fn journal(&self, step: Step, key: &str) -> Vec<Value>;
    /// Tells whether the first-start intent is durable.
    fn first_start(&self) -> bool;
    /// Returns the nodes that this lock has stopped, if the undoing of that failed and an operator retries.
    fn left_down(&self) -> Option<Vec<NodeAlias>>;
    /// Tells whether start and join are repeated without an operator's order.
    fn repeats(&self) -> bool;
    /// Tells whether an operator retries although undoing has failed.
    fn backup_may_be_old(&self) -> bool;
}

/// The coordinators, as far as a step needs them.
pub trait Coordination: Send + Sync {
    /// Asks for a fresh permit until it is given, denied, or `limit` has passed.
    fn ask_permit<'a>(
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

    /// Waits until this host's DolphinDB controller, which was just started and has forgotten them, has its
    /// temporary settings again (S10). Says why it has not.
    fn set_again<'a>(&'a self, _work: &'a StepInput) -> Boxed<'a, Result<(), String>> {
        Box::pin(std::future::ready(Ok(())))
    }
}

/// Takes passing reports (progress, nodes); they may be lost.
pub trait Reporting: Send + Sync {
    /// Hands one on. Never blocks.
    fn passing(&self, step: Step, undo: bool, happened: ReportKind);
}

/// What one call of a step is given. Cheap to clone; clones share everything.
#[derive(Clone)]
pub struct Context {
    work: Arc<StepInput>,
    step: Step,
    undo: bool,
    deadline: Instant,
    stop: Canceller,
    records: Arc<dyn Records>,
    coordination: Arc<dyn Coordination>,
    reporting: Arc<dyn Reporting>,
    busy: Arc<watch::Sender<usize>>,
    files: IoTracker,
    attempt: u32,
}

impl fmt::Debug for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Context")
            .field("host", &self.work.host)
            .field("token", &self.work.token)
            .field("step", &self.step)
            .field("undo", &self.undo)
            .finish_non_exhaustive()
    }
}

/// How long a permit is waited for. A coordinators' failover takes about 5 s (3 s until the dead link is
/// noticed, 1 to 2 s for the election); three of those, and their facts must be fresh again (15 s).
const PERMIT_LIMIT: Duration = Duration::from_secs(30);

impl Context {
    /// Makes the context of one sequence; the runner derives one per call with [`Self::for_step`].
    pub fn new(
        work: Arc<StepInput>,
        records: Arc<dyn Records>,
        coordination: Arc<dyn Coordination>,
        reporting: Arc<dyn Reporting>,
    ) -> Self {
        Self {
            work,
            step: Step::Stage,
            undo: false,
            deadline: Instant::now(),
            stop: Canceller::default(),
            records,
            coordination,
            reporting,
            busy: Arc::new(watch::Sender::new(0)),
            files: IoTracker::default(),
            attempt: 1,
        }
    }

    /// Derives the context for one call about `step`, with its limit and stop.
    #[must_use]
    pub fn for_step(&self, step: Step, undo: bool, limit: Duration, stop: Canceller) -> Self {
        Self { step, undo, stop, deadline: Instant::now() + limit, ..self.clone() }
    }

    /// Derives that of the next call, which has nothing to do with what an earlier one has left behind. For the runner.
    #[must_use]
    pub fn for_call(&self, files: &IoTracker) -> Self {
        Self { busy: Arc::default(), files: files.next(), ..self.clone() }
    }

    /// Derives one for each other installation of this host, to look at it. The plan names none of its nodes.
    pub(crate) fn beside(&self) -> Vec<Self> {
        let of = |installation: &Arc<Installation>| {
            let work = StepInput {
                installation: Arc::clone(installation),
                plan: Arc::new(Plan { hosts: Vec::new(), down: None, ..self.plan().clone() }),
                host_plan: HostPlan::bare(self.work.host.clone()),
                ..self.input().clone()
            };
            Self { work: Arc::new(work), ..self.clone() }
        };
        self.work.beside.iter().map(of).collect()
    }

    /// Gives it a limit that may have passed.
    #[cfg(test)]
    pub(crate) fn ending_at(self, deadline: Instant) -> Self {
        Self { deadline, ..self }
    }

    /// Returns what this call does with files.
    pub fn files(&self) -> &IoTracker {
        &self.files
    }

    /// Begins a change of the host that does not go through a disk's port, if this call still counts.
    pub fn change(&self, path: &Path) -> Result<PendingIoGuard, StepError> {
        self.files.begin_write(path).map_err(|_| self.stopped(CancelReason::Deadline))
    }

    /// Says which attempt at the step it is. For the runner.
    #[must_use]
    pub fn with_attempt(self, attempt: u32) -> Self {
        Self { attempt, ..self }
    }

    /// Returns what is to be done.
    pub fn input(&self) -> &StepInput {
        &self.work
    }

    /// The tracing span of everything that this host does for the rollout. At `error` level, so that no filter hides it.
    pub(crate) fn span(&self) -> Span {
        let StepInput { rollout, installation, host, .. } = self.input();
        tracing::error_span!("rollout", %rollout, cluster = %installation.cluster, %host)
    }

    pub fn installation(&self) -> &Arc<Installation> {
        &self.work.installation
    }

    pub fn plan(&self) -> &Plan {
        &self.work.plan
    }

    /// Returns this host's part of the plan.
    pub fn host_plan(&self) -> &HostPlan {
        &self.work.host_plan
    }

    /// Returns how the software is replaced.
    pub fn mode(&self) -> UpgradeMode {
        self.host_plan().mode.unwrap_or_else(|| self.plan().mode)
    }

    /// Returns the lock's token; 0 while staging.
    pub fn token(&self) -> Token {
        self.work.token
    }

    /// Returns the folder of this sequence alone. See [`StepInput::work_dir`].
    pub fn work_dir(&self) -> &Path {
        &self.work.work_dir
    }

    /// Returns the step that this context was made for.
    pub fn step(&self) -> Step {
        self.step
    }

    /// Tells whether the step is being undone.
    pub fn undoes(&self) -> bool {
        self.undo
    }

    /// Returns when this call's limit passes.
    pub fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Returns the time until the limit passes, zero afterwards.
    pub fn remaining(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Returns the monotonic clock's time; tests can stop it.
    pub fn now(&self) -> Instant {
        Instant::now()
    }

    /// Returns the wall clock in milliseconds since 1970, for display and names only.
    pub fn wall_ms(&self) -> u64 {
        grayfin_proto::clock::wall_ms()
    }

    /// Tells whether the first-start intent is durable: from then on nothing is undone.
    pub fn first_start(&self) -> bool {
        self.records.first_start()
    }

    /// Returns the nodes that this lock has stopped, if the undoing of that failed and an operator retries: they may
    /// still be down.
    pub fn left_down(&self) -> Option<Vec<NodeAlias>> {
        self.records.left_down()
    }

    /// Tells whether an operator's order has begun this attempt. Otherwise it goes on after a crash of the host agent,
    /// or start and join are repeated because they failed.
    pub fn is_ordered(&self) -> bool {
        self.attempt == 1 && !self.records.repeats()
    }

    /// Tells whether nodes may have written something since the backup: undoing has failed, and an operator retries.
    pub fn backup_may_be_old(&self) -> bool {
        self.records.backup_may_be_old()
    }

    /// Fails when the step has to stop: aborted, or its limit has passed.
    pub fn check(&self) -> Result<(), StepError> {
        match self.stop.asked() {
            Some(why) => Err(self.stopped(why)),
            None if self.remaining().is_zero() || self.files.is_over() => {
                Err(self.stopped(CancelReason::Deadline))
            }
            None => Ok(()),
        }
    }

    /// Waits for `future`, but no longer than the step's limit or an abort.
    pub async fn with_deadline<T>(&self, future: impl Future<Output = T>) -> Result<T, StepError> {
        tokio::select! {
            biased;
            why = self.stop.wait() => Err(self.stopped(why)),
            () = tokio::time::sleep_until(self.deadline) => Err(self.stopped(CancelReason::Deadline)),
            done = future => Ok(done),
        }
    }

    /// Runs work that blocks a thread (copying, hashing, unzipping). The work must call
    /// [`Self::check`] often (at least every 100 ms or 4 MiB). Even if the returned future is dropped, the
    /// runner waits for the work's end, unless it hangs: see [`crate::io_tracker`].
    pub async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, StepError> + Send + 'static,
    ) -> Result<T, StepError> {
        let ctx = self.clone();
        let busy = Busy::new(&self.busy);
        let span = Span::current();
        let joined = tokio::task::spawn_blocking(move || {
            let _busy = busy;
            span.in_scope(|| work(&ctx))
        });
        joined.await.unwrap_or_else(|e| {
            Err(StepError::new(Code::Internal, format!("step `{}` broke off: {e}", self.step)))
        })
    }

    /// Waits until no work of [`Self::blocking`] runs any more. For the runner.
    pub async fn wait_for_blocking(&self) {
        let mut busy = self.busy.subscribe();
        // An error is impossible while `self` keeps the sender.
        drop(busy.wait_for(|count| *count == 0).await);
    }

    /// Asks the coordinator for a fresh permit to take `nodes` down. Waits while no leading
    /// coordinator is reached, at most 30 s and at most to the step's limit.
    pub async fn ask_permit(&self, nodes: &[NodeAlias]) -> Result<StopPermit, StepError> {
        self.check()?;
        let limit = PERMIT_LIMIT.min(self.remaining());
        let asking = self.coordination.ask_permit(&self.work, nodes, limit);
        let answered = self.with_deadline(asking).await?;
        if !mutant_active("go-given") {
            answered?;
        }
        Ok(StopPermit { nodes: nodes.to_vec(), asked_at: Instant::now() })
    }

    /// Makes durable that the nodes of the permit go down now, and captures `marks` with the same entry. Act at once
    /// after `Ok`. The permit may grow too old while the entry is written.
    pub fn going_down(&self, permit: StopPermit, marks: Vec<String>) -> Result<(), StepError> {
        self.check()?;
        permit.is_fresh("looking at the cluster took too long")?;
        self.append(Event::GoingDown { nodes: permit.nodes.clone(), marks })?;
        permit.is_fresh("the disk of the ledger is too slow")
    }

    fn append(&self, event: Event) -> Result<(), StepError> {
        let _changing = self.change(&self.work.state_dir)?;
        self.records.append(event)
    }

    /// Records an original value unless one is recorded under `key`; returns the one that counts.
    pub fn capture<T: Serialize + DeserializeOwned>(
        &self,
        typed: &Key<T>,
        value: &T,
    ) -> Result<T, StepError> {
        let key = typed.name();
        if self.records.captured(key).is_none() {
            let value = json(key, value)?;
            self.append(Event::Captured { key: key.to_owned(), value })?;
        }
        self.captured(typed)?
            .ok_or_else(|| StepError::new(Code::Internal, format!("`{key}` was not recorded")))
    }

    /// Reads what was captured under `key` in this lock.
    pub fn captured<T: DeserializeOwned>(&self, key: &Key<T>) -> Result<Option<T>, StepError> {
        let key = key.name();
        self.records.captured(key).map(|value| from_json(key, value)).transpose()
    }

    /// Tells whether an operator vouches for a fact that this host's nodes do not tell.
    pub fn is_vouched(&self, fact: VouchedFact) -> bool {
        self.records.captured(&fact.key()).is_some()
    }

    /// Appends a line to this step's journal. Blocks for the time of an fsync.
    pub fn journal<T: Serialize>(&self, key: &Key<T>, value: &T) -> Result<(), StepError> {
        let key = key.name();
        let value = json(key, value)?;
        self.append(Event::Journal { step: self.step, key: key.to_owned(), value })
    }

    /// Reads a step's journal lines of one kind, in order.
    pub fn journalled<T: DeserializeOwned>(
        &self,
        step: Step,
        key: &Key<T>,
    ) -> Result<Vec<T>, StepError> {
        let key = key.name();
        self.records.journal(step, key).into_iter().map(|value| from_json(key, value)).collect()
    }

    /// Fetches the plan's package from the coordinator. See [`Coordination::fetch_package`].
    pub async fn fetch_package(&self, target: &Path) -> Result<(), StepError> {
        self.with_deadline(self.coordination.fetch_package(
            &self.work,
            &self.work.plan.package,
            target,
        ))
        .await?
    }

    /// See [`Coordination::set_again`].
    pub async fn reapply_settings(&self) -> Result<(), String> {
        self.coordination.set_again(&self.work).await
    }

    /// Tells how far the step is. May be called often; the runner thins it out.
    pub fn progress(&self, done: u64, total: u64, unit: &str) {
        let happened = ReportKind::Progress { done, total, unit: unit.to_owned() };
        self.reporting.passing(self.step, self.undo, happened);
    }

    /// Tells what became of a node: see [`ReportKind::Node`].
    pub fn report_node(&self, alias: &NodeAlias, state: &str) {
        let happened = ReportKind::Node { alias: alias.clone(), state: state.to_owned() };
        self.reporting.passing(self.step, self.undo, happened);
    }

    /// Tells that a node does not start, and for how long this goes on trying: a person may have to help.
    pub fn report_start_failure(&self, alias: &NodeAlias, why: &str, left: Duration) {
        let left = duration(millis(left));
        let message = format!("`{alias}` does not start, and is tried again for {left}: {why}");
        let happened = ReportKind::Failed { code: Code::StartFailed, message };
        self.reporting.passing(self.step, self.undo, happened);
    }

    /// Tells that a volume keeps this call waiting. For the runner.
    pub fn report_hang(&self, access: &PendingIo) {
        let mut message = format!(
            "the volume of `{}` has not answered for {}",
            access.path.display(),
            duration(millis(access.elapsed()))
        );
        if self.files.is_over() {
            message.push_str(
                ". The step is given up, but this change may still happen: nothing is undone or started on this host \
                 until it has returned, or the machine was restarted",
            );
        }
        let happened = ReportKind::Failed { code: Code::VolumeSilent, message };
        self.reporting.passing(self.step, self.undo, happened);
    }

    fn stopped(&self, why: CancelReason) -> StepError {
        let undo = if self.undo { "undoing " } else { "" };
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
struct Busy(Arc<watch::Sender<usize>>);

impl Busy {
    fn new(count: &Arc<watch::Sender<usize>>) -> Self {
        count.send_modify(|count| *count += 1);
        Self(Arc::clone(count))
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count = count.saturating_sub(1));
    }
}

fn json<T: Serialize>(key: &str, value: &T) -> Result<Value, StepError> {
    serde_json::to_value(value)
        .map_err(|e| StepError::new(Code::Internal, format!("`{key}` cannot be recorded: {e}")))
}

fn from_json<T: DeserializeOwned>(key: &str, value: Value) -> Result<T, StepError> {
    serde_json::from_value(value).map_err(|e| {
        let message = format!(
            "the recorded `{key}` cannot be read ({e}): use the version of `grayfin-agent` that wrote it"
        );
        StepError::new(Code::LedgerCorrupt, message)
    })
}

/// Why a step is cancelled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CancelReason {
    /// An operator aborted the rollout or asked for the host to be rolled back.
    Aborted,
    /// The step's limit has passed.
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
    /// Asks for it; the first reason stays.
    pub fn ask(&self, why: CancelReason) {
        self.0.send_if_modified(|now| {
            let first = now.is_none();
            if first {
                *now = Some(why);
            }
            first
        });
    }

    /// Returns the reason, once it was asked for.
    pub fn asked(&self) -> Option<CancelReason> {
        *self.0.borrow()
    }

    /// Waits until it is asked for.
    pub async fn wait(&self) -> CancelReason {
        let mut seen = self.0.subscribe();
        loop {
            if let Some(why) = *seen.borrow_and_update() {
                return why;
            }
            if seen.changed().await.is_err() {
                // Cannot be: the sender lives in `self`.
                std::future::pending::<()>().await;
            }
        }
    }
}

/// The shortest pause: what is started often answers within milliseconds.
const SHORTEST: Duration = Duration::from_millis(5);
/// The longest pause: what takes seconds may be noticed a fifth of a second late.
const LONGEST: Duration = Duration::from_millis(200);
/// A pause is this part of the time that was waited already: on average a twentieth of the wait is
/// lost to looking too late, and waiting a second takes about forty looks.
const PART: u32 = 10;

/// A line in a log ends it after this part at the earliest: a node may write thousands in a second, also for our looks.
const PART_AFTER_LINE: u32 = 100;

/// Growing delays between polls, within the step's timeout. A write to a node's log ends a delay early, since a node
/// that opens its port mostly logs it.
#[derive(Debug)]
pub(crate) struct Poller {
    begun: Instant,
    logs: WriteWatcher,
}

impl Default for Poller {
    fn default() -> Self {
        Self { begun: Instant::now(), logs: WriteWatcher::default() }
    }
}

impl Poller {
    /// Makes some that a line in one of these logs ends.
    pub(crate) fn woken_by_logs<'a>(logs: impl IntoIterator<Item = &'a Path>) -> Self {
        Self { begun: Instant::now(), logs: WriteWatcher::to(logs) }
    }

    /// Begins with the shortest one again.
    pub(crate) fn reset(&mut self) {
        self.begun = Instant::now();
    }

    /// Waits a little longer than the last time, and tells whether a line has ended that. Fails when the step has to stop.
    pub(crate) async fn pause(&mut self, ctx: &Context) -> Result<bool, StepError> {
        let (now, waited) = (Instant::now(), self.begun.elapsed());
        let next = (waited / PART).clamp(SHORTEST, LONGEST);
        let line = async {
            self.logs.next().await;
            if next > SHORTEST {
                tokio::time::sleep_until(now + waited / PART_AFTER_LINE).await;
            }
        };
        Ok(ctx.with_deadline(tokio::time::timeout_at(now + next, line)).await?.is_ok())
    }
}

/// A permit older than this is not used: the cluster may have changed. The S4 probes between the
/// answer and the act take well under a second on a healthy cluster. With slow controllers, or a host that is down,
/// they take longer: then another permit is asked for behind them.
pub const PERMIT_FRESH_MAX: Duration = Duration::from_secs(5);

/// A fresh permission to take nodes down; used up by [`Context::going_down`].
#[derive(Debug)]
pub struct StopPermit {
    pub(crate) nodes: Vec<NodeAlias>,
    asked_at: Instant,
}

impl StopPermit {
    /// Tells how long ago it was given.
    pub(crate) fn age(&self) -> Duration {
        self.asked_at.elapsed()
    }

    /// Fails if it is too old, which is because of `why`.
    fn is_fresh(&self, why: &str) -> Result<(), StepError> {
        if check_rule("go-fresh", self.age() <= PERMIT_FRESH_MAX) {
            return Ok(());
        }
        let (age, max) = (duration(millis(self.age())), duration(millis(PERMIT_FRESH_MAX)));
        Err(StepError::new(Code::NoGo, format!("the permit is {age} old, more than {max}: {why}")))
    }
}

/// Why the coordinator gave no permit to stop nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PermitDenied {
    /// What the coordinator's gates said; empty when nobody answered.
    pub reasons: Vec<Reason>,
    /// In a person's words.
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
        Self { code: Code::NoGo, message }
    }
}
