//! Executes what the core decides: writes the intent, calls the step, writes the outcome.
//!
//! One loop for the host sequence (there is at most one lock on a machine) and one per installation
//! for staging. The loops hold no essential state: after a kill at any point, the next process
//! reads the ledger and resumes. Stopping the host agent neither stops a DolphinDB node nor
//! releases anything.

mod call;
pub(crate) mod lost_state;
mod staging;

use std::{collections::BTreeMap, io, path::PathBuf, sync::Arc, time::Duration};

use grayfin_agent_core::{
    EntryBody, SequenceRun, State,
    entries::Event,
    fence,
    host_sequence::{
        self, ActionOutcome, NextAction, PrecheckResult, SequenceInput, StepFailure, StepSuccess,
    },
};
use grayfin_proto::util::{clock, failpoint};
use grayfin_types::{
    ClusterId, Code, HostId, NodeAlias, RolloutId, Token,
    host_sequence::{Report, ReportKind, SequenceState},
    plan::Plan,
    rule::test_breaks_rule,
    step::{Direction, Step},
    text::millis,
};
use serde_json::Value;
use tokio::{
    sync::{Mutex, mpsc, watch},
    task::{JoinError, JoinSet},
    time::Instant,
};
use tracing::Instrument;

use crate::{
    config::{AgentConfig, Installation},
    io_tracker::IoTracker,
    ledger::{self, Ledger, Locks},
    step_context::{
        Canceller, Context, Coordination, ReportSink, StepError, StepInput, StepLedger,
    },
    step_summary::StepSummary,
    steps::{Executor, Precheck},
};

pub use lost_state::{LedgerTrust, ReadmissionRequest};

/// An error after which the host agent must restart.
#[derive(Debug, thiserror::Error)]
pub enum FatalError {
    #[error("cannot write the ledger")]
    Ledger(#[from] ledger::Error),
    #[error("make the work directory `{folder}`")]
    Folder {
        /// The directory that could not be created.
        folder: PathBuf,
        #[source]
        source: io::Error,
    },
    /// A lock is open for an installation that the configuration lacks.
    #[error(
        "lock {token} is open for cluster `{cluster}`, which the configuration file does not \
         have: put its `[[installation]]` back"
    )]
    Unconfigured {
        /// The lock's fencing token.
        token: Token,
        cluster: ClusterId,
    },
    /// An essential task panicked.
    #[error("a part of the host agent crashed")]
    Panic(#[source] JoinError),
}

/// State shared by the runner's loops.
#[derive(Debug)]
pub struct RunnerContext<E> {
    /// Executes steps.
    pub executor: Arc<E>,
    /// The locks that exclude other host agents.
    pub locks: Arc<Locks>,
    /// What this host agent has promised, begun and done.
    pub ledger: Arc<Ledger>,
    /// This host's configuration.
    pub settings: Arc<AgentConfig>,
    /// Identifies the machine's current boot; see [`grayfin_proto::util::boot::boot_id`].
    pub boot_id: String,
    /// The queue for transient reports.
    pub passing: mpsc::Sender<Report>,
    /// The coordinators' verdict on the ledger.
    pub trust: watch::Receiver<LedgerTrust>,
    /// A pending readmission request.
    pub readmission_request: watch::Receiver<Option<ReadmissionRequest>>,
}

/// Runs the host sequence loop and the staging loops.
pub struct Runner<E> {
    shared: Arc<RunnerContext<E>>,
    coordination: Arc<dyn Coordination>,
    /// A mutex per installation: its staging and its sequence never run concurrently.
    mutexes: BTreeMap<ClusterId, Arc<Mutex<()>>>,
}

impl<E> std::fmt::Debug for Runner<E> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Runner").finish_non_exhaustive()
    }
}

/// Whether an iteration of the loop made progress.
enum LoopOutcome {
    Progress(Option<ActionOutcome>),
    Idle,
}

impl<E> RunnerContext<E> {
    /// Builds the step context of a lock, or of a staging, which has token 0. `None` if the plan
    /// has no part for this host.
    fn build_context(
        &self,
        coordination: &Arc<dyn Coordination>,
        installation: &Arc<Installation>,
        rollout: &RolloutId,
        token: Token,
        plan: &Arc<Plan>,
    ) -> Result<Option<Context>, FatalError> {
        let settings = &self.settings;
        let Some(host_plan) = plan.host(&settings.host).cloned() else { return Ok(None) };
        let staging_cluster = (token == Token(0)).then(|| installation.cluster.clone());
        let dir_name = match &staging_cluster {
            Some(cluster) => format!("stage-{cluster}"),
            None => staging::lock_dir_name(token),
        };

        let other_installations =
            settings.installations.iter().filter(|it| it.cluster != installation.cluster);
        let input = StepInput {
            beside: other_installations.cloned().collect(),
            host: settings.host.clone(),
            installation: Arc::clone(installation),
            rollout: rollout.clone(),
            token,
            plan: Arc::clone(plan),
            host_plan,
            state_dir: settings.state_dir.clone(),
            work_dir: staging::create_work_dir(settings, &dir_name)?,
        };

        let records = LockRecords { ledger: Arc::clone(&self.ledger), token };
        let reporter = ProgressReporter::new(
            settings.host.clone(),
            token,
            staging_cluster,
            self.passing.clone(),
        );
        let coordination = Arc::clone(coordination);
        let ctx =
            Context::new(Arc::new(input), Arc::new(records), coordination, Arc::new(reporter));
        Ok(Some(ctx.for_call(&IoTracker::with_locks(&self.locks))))
    }
}

impl<E: Executor> Runner<E> {
    /// Fails if an open lock cannot be handled with this configuration.
    pub fn new(
        shared: RunnerContext<E>,
        coordination: Arc<dyn Coordination>,
    ) -> Result<Self, FatalError> {
        let open_lock =
            shared.ledger.state(|s| s.lock.as_ref().map(|lock| (lock.token, lock.cluster.clone())));
        if let Some((token, cluster)) = open_lock
            && shared.settings.installation(&cluster).is_none()
        {
            return Err(FatalError::Unconfigured { token, cluster });
        }

        let clusters = shared.settings.installations.iter().map(|i| i.cluster.clone());
        let mutexes = clusters.map(|cluster| (cluster, Arc::default())).collect();
        Ok(Self { shared: Arc::new(shared), coordination, mutexes })
    }

    /// Runs all loops until one cannot continue.
    pub async fn run(self) -> Result<(), FatalError> {
        let mut loops = JoinSet::new();
        for installation in &self.shared.settings.installations {
            let staging = staging::StagingLoop {
                shared: Arc::clone(&self.shared),
                coordination: Arc::clone(&self.coordination),
                installation: Arc::clone(installation),
                mutex: self.installation_mutex(&installation.cluster),
            };
            loops.spawn(staging.run());
        }
        loops.spawn(self.run_sequence());

        match loops.join_next().await {
            Some(Ok(result)) => result,
            Some(Err(e)) if e.is_panic() => std::panic::resume_unwind(e.into_panic()),
            Some(Err(_)) | None => Ok(()),
        }
    }

    fn installation_mutex(&self, cluster: &ClusterId) -> Arc<Mutex<()>> {
        self.mutexes.get(cluster).map(Arc::clone).unwrap_or_default()
    }

    /// Runs the actions of the open lock one by one, and waits for a change when there is none.
    async fn run_sequence(self) -> Result<(), FatalError> {
        let mut ledger_changes = self.shared.ledger.watch();
        let mut current_ctx: Option<Context> = None;
        let mut outcome = None;
        let mut has_swept = false;
        if self.shared.ledger.state(|state| state.lock.is_some()) {
            lost_state::wait_for_trust_verdict(&self.shared.trust).await;
        }

        loop {
            ledger_changes.borrow_and_update();
            self.readmit().await?;
            tokio::select! {
                () = lost_state::wait_while_stale(&self.shared.trust) => {}
                () = self.wait_for_readmission() => continue,
            }

            if let Some(closed_ctx) = self.take_closed_context(&mut current_ctx) {
                staging::remove_work_dir(closed_ctx.work_dir());
            }
            let Some(lock_ctx) = self.ensure_context(&mut current_ctx)? else {
                if !has_swept {
                    has_swept = true;
                    // An earlier process may have exited just after closing a lock.
                    staging::sweep_work_dirs(&self.shared.settings, &self.shared.ledger);
                }
                self.wait_for_change(&mut ledger_changes).await;
                continue;
            };

            let mutex = self.installation_mutex(&lock_ctx.installation().cluster);
            let guard = mutex.lock_owned().await;
            match self.run_next_action(lock_ctx, outcome.take()).instrument(lock_ctx.span()).await?
            {
                LoopOutcome::Progress(next) => outcome = next,
                LoopOutcome::Idle => {
                    drop(guard);
                    self.wait_for_change(&mut ledger_changes).await;
                }
            }
        }
    }

    async fn wait_for_change(&self, ledger_changes: &mut watch::Receiver<u64>) {
        let result = tokio::select! {
            result = ledger_changes.changed() => result,
            () = self.wait_for_readmission() => return,
        };
        if result.is_err() {
            // Unreachable: our ledger holds the sender.
            std::future::pending::<()>().await;
        }
    }

    /// Takes the context out of `current` if its lock is no longer the open one.
    fn take_closed_context(&self, current: &mut Option<Context>) -> Option<Context> {
        let open_token = self.shared.ledger.state(State::open_token);
        current.take_if(|lock_ctx| Some(lock_ctx.token()) != open_token)
    }

    fn ensure_context<'a>(
        &self,
        current: &'a mut Option<Context>,
    ) -> Result<Option<&'a Context>, FatalError> {
        if current.is_none() {
            let Some(lock) = self.shared.ledger.state(|state| state.lock.clone()) else {
                return Ok(None);
            };
            *current = Some(self.context_for_lock(&lock)?);
        }
        Ok(current.as_ref())
    }

    fn context_for_lock(&self, lock: &SequenceRun) -> Result<Context, FatalError> {
        let unconfigured =
            || FatalError::Unconfigured { token: lock.token, cluster: lock.cluster.clone() };
        let installation = self.shared.settings.installation(&lock.cluster);
        let installation = installation.ok_or_else(unconfigured)?;
        let rollout = &lock.rollout;
        let coordination = &self.coordination;
        let ctx = self.shared.build_context(
            coordination,
            installation,
            rollout,
            lock.token,
            &lock.plan,
        )?;
        ctx.ok_or_else(unconfigured)
    }

    async fn run_next_action(
        &self,
        lock_ctx: &Context,
        outcome: Option<ActionOutcome>,
    ) -> Result<LoopOutcome, FatalError> {
        let input = SequenceInput { boot_id: &self.shared.boot_id, outcome };
        let action = self.shared.ledger.state(|state| {
            let lock = state.lock.as_ref().filter(|lock| lock.token == lock_ctx.token());
            lock.map_or(NextAction::Idle, |lock| host_sequence::next_action(lock, &input))
        });

        let outcome = match action {
            NextAction::Idle => return Ok(LoopOutcome::Idle),
            NextAction::Write(event) => {
                self.append_event(lock_ctx, event)?;
                None
            }
            NextAction::Release => Some(ActionOutcome::Released(
                self.release(lock_ctx).await.map_err(|error| error.message),
            )),
            NextAction::Check(step) => {
                let result = self.run_precheck(lock_ctx, step).await;
                Some(ActionOutcome::Checked(step, result))
            }
            NextAction::Run { intents, step, already, attempt } => {
                for intent in intents {
                    if !self.append_event(lock_ctx, intent)? {
                        return Ok(LoopOutcome::Progress(None));
                    }
                }
                Some(ActionOutcome::Ran(
                    step,
                    self.run_step(lock_ctx, step, already, attempt).await,
                ))
            }
            NextAction::Undo { intent, step, attempt } => {
                if !self.append_event(lock_ctx, intent)? {
                    return Ok(LoopOutcome::Progress(None));
                }
                Some(ActionOutcome::Undid(step, self.undo_step(lock_ctx, step, attempt).await))
            }
        };
        Ok(LoopOutcome::Progress(outcome))
    }

    /// Appends a ledger entry. Returns false if it is no longer valid because an order changed the
    /// state meanwhile; the core then decides again.
    fn append_event(&self, lock_ctx: &Context, event: Event) -> Result<bool, FatalError> {
        log_event(lock_ctx.token(), &event);
        match self.shared.ledger.append(EntryBody::Sequence { token: lock_ctx.token(), event }) {
            Ok(_) => Ok(true),
            Err(ledger::Error::Illegal(why)) => {
                tracing::info!(token = %lock_ctx.token(), %why, "an order came in between");
                Ok(false)
            }
            Err(error) => Err(error.into()),
        }
    }

    async fn run_precheck(&self, lock_ctx: &Context, step: Step) -> PrecheckResult {
        let (ctx, canceller) = step_context(lock_ctx, step, Direction::Forward, 1);
        if let Err(e) = self.settle_leftovers(&ctx, &canceller).await {
            return PrecheckResult::Refused(step_failure(step, e));
        }
        let precheck =
            self.call_executor("check", &ctx, &canceller, move |executor, ctx| async move {
                Ok(executor.precheck(step, &ctx).await)
            });
        match precheck.await {
            Ok(Precheck::AlreadyDone) => PrecheckResult::AlreadyDone,
            Ok(Precheck::Ready) => PrecheckResult::Ready,
            Ok(Precheck::Refused(e)) | Err(e) => PrecheckResult::Refused(step_failure(step, e)),
        }
    }

    /// Executes a step unless it is already done, and then verifies it.
    async fn run_step(
        &self,
        lock_ctx: &Context,
        step: Step,
        already_done: bool,
        attempt: u32,
    ) -> Result<StepSuccess, StepFailure> {
        let started_at = std::time::Instant::now();
        let (ctx, canceller) = step_context(lock_ctx, step, Direction::Forward, attempt);

        let mut execute_summary = StepSummary::default();
        if !already_done {
            let execution =
                self.call_executor("execute", &ctx, &canceller, move |executor, ctx| async move {
                    if step == Step::Start && test_breaks_rule("no-leave-to-start") {
                        ctx.request_permit(&[]).await?;
                    }
                    executor.execute(step, &ctx).await
                });
            execute_summary = execution.await.map_err(|e| step_failure(step, e))?;
        }

        let verification =
            self.call_executor("verify", &ctx, &canceller, move |executor, ctx| async move {
                executor.verify(step, &ctx).await
            });
        let verify_summary = verification.await.map_err(|e| step_failure(step, e))?;

        let cleanup_summary = if step == Step::Join && lock_ctx.plan().kind().controls_nodes() {
            self.clean_up(lock_ctx).await
        } else {
            StepSummary::default()
        };
        Ok(step_success(vec![execute_summary, verify_summary, cleanup_summary], started_at))
    }

    async fn undo_step(
        &self,
        lock_ctx: &Context,
        step: Step,
        attempt: u32,
    ) -> Result<StepSuccess, StepFailure> {
        let started_at = std::time::Instant::now();
        let (ctx, canceller) = step_context(lock_ctx, step, Direction::Undo, attempt);
        self.settle_leftovers(&ctx, &canceller).await.map_err(|e| step_failure(step, e))?;
        let undo = self.call_executor("undo", &ctx, &canceller, move |executor, ctx| async move {
            executor.undo(step, &ctx).await
        });
        let summary = undo.await.map_err(|e| step_failure(step, e))?;
        Ok(step_success(vec![summary], started_at))
    }

    async fn release(&self, lock_ctx: &Context) -> Result<(), StepError> {
        let (ctx, canceller) = step_context(lock_ctx, Step::Start, Direction::Forward, 1);
        self.settle_leftovers(&ctx, &canceller).await?;
        self.call_executor("release", &ctx, &canceller, |executor, ctx| async move {
            executor.release(&ctx).await
        })
        .await
    }

    async fn settle_leftovers(
        &self,
        ctx: &Context,
        canceller: &Canceller,
    ) -> Result<(), StepError> {
        let call = self.call_executor("settle", ctx, canceller, |executor, ctx| async move {
            executor.settle(&ctx.input().state_dir, ctx.installation()).await
        });
        call.await
    }

    /// Runs one call of the executor, within its deadline. An operator's rollback request ends it
    /// early.
    async fn call_executor<
        T: Send + 'static,
        F: Future<Output = Result<T, StepError>> + Send + 'static,
    >(
        &self,
        phase: &str,
        ctx: &Context,
        canceller: &Canceller,
        call: impl FnOnce(Arc<E>, Context) -> F,
    ) -> Result<T, StepError> {
        let must_roll_back =
            |state: &State| state.lock.as_ref().is_some_and(SequenceRun::must_roll_back);
        let call = |ctx| call(Arc::clone(&self.shared.executor), ctx);
        failpoint::hit_fail_point(&["act", phase, ctx.step().name(), "before"]);
        let result = call::run(&self.shared.ledger, ctx, canceller, must_roll_back, call).await;
        failpoint::hit_fail_point(&["act", phase, ctx.step().name(), "after"]);
        result
    }

    /// Runs while the lock is open, so that no other host is down: a service that watches the
    /// installation's directory may restart nodes because of it. If nothing was upgraded, the
    /// next upgrade cleans up.
    async fn clean_up(&self, lock_ctx: &Context) -> StepSummary {
        failpoint::hit_fail_point(&["act.tidy.before"]);
        let summary = staging::clean_up(&self.shared, lock_ctx).await;
        failpoint::hit_fail_point(&["act.tidy.after"]);
        summary
    }
}

/// Derives the context and the canceller for one call of a step.
fn step_context(
    lock_ctx: &Context,
    step: Step,
    direction: Direction,
    attempt: u32,
) -> (Context, Canceller) {
    let timeout = Duration::from_millis(step_timeout_ms(lock_ctx, step, direction));
    let canceller = Canceller::default();
    (
        lock_ctx.for_step(step, direction, timeout, canceller.clone()).with_attempt(attempt),
        canceller,
    )
}

/// The total timeout of a step. After a failed undo, `upgrade` first backs up what has changed
/// since: with the upgrade timeout alone, large metadata would never finish, however often it is
/// retried.
fn step_timeout_ms(ctx: &Context, step: Step, direction: Direction) -> u64 {
    let policy = &ctx.plan().policy;
    let base_ms = ctx.plan().step_timeout_ms(step, direction, ctx.host_plan().nodes.len());
    let backs_up = step == Step::Upgrade && !direction.is_undo() && ctx.is_backup_suspect();
    if backs_up { base_ms.saturating_add(policy.backup_timeout_ms) } else { base_ms }
}

fn step_failure(step: Step, error: StepError) -> StepFailure {
    StepFailure { step, code: error.code, message: error.message, finding: error.finding }
}

fn step_success(mut summaries: Vec<StepSummary>, started_at: std::time::Instant) -> StepSuccess {
    // The execute and verify messages may be the same.
    summaries.dedup();
    let took_ms = millis(started_at.elapsed());
    let summary = StepSummary::from_iter(summaries);
    StepSuccess { detail: summary.to_string(), brief: summary.brief(), took_ms }
}

/// Builds a transient report for a host and token.
fn transient_report(
    host: &HostId,
    token: Token,
    step: Step,
    direction: Direction,
    kind: ReportKind,
) -> Report {
    Report {
        host: host.clone(),
        token,
        cluster: None,
        step,
        undo: direction.is_undo(),
        kind,
        detail: String::new(),
        position: 0,
        chain: String::new(),
        at_ms: clock::wall_ms(),
    }
}

/// The minimum interval between progress reports: five a second look smooth.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// The records of a lock. Staging has none: no lock has its token, 0.
struct LockRecords {
    ledger: Arc<Ledger>,
    token: Token,
}

impl LockRecords {
    fn with_lock<T>(&self, read: impl FnOnce(&SequenceRun) -> T) -> Option<T> {
        self.ledger.state(|state: &State| {
            state.lock.as_ref().filter(|lock| lock.token == self.token).map(read)
        })
    }
}

impl StepLedger for LockRecords {
    fn append(&self, event: Event) -> Result<(), StepError> {
        let is_aborted = matches!(event, Event::GoingDown { .. })
            && self.with_lock(SequenceRun::must_roll_back).unwrap_or(true);
        match self.ledger.append(EntryBody::Sequence { token: self.token, event }) {
            Ok(_) => Ok(()),
            Err(ledger::Error::Illegal(_)) if is_aborted => {
                let message =
                    "an operator asked to undo the upgrade before another node was stopped";
                Err(StepError::new(Code::Aborted, message))
            }
            Err(e) => Err(StepError::new(e.code(), format!("cannot write the ledger: {e}"))),
        }
    }

    fn captured(&self, key: &str) -> Option<Value> {
        self.with_lock(|lock| lock.captured(key).cloned()).flatten()
    }

    fn journal(&self, step: Step, key: &str) -> Vec<Value> {
        self.with_lock(|lock| lock.journal(step, key).cloned().collect()).unwrap_or_default()
    }

    fn has_first_start(&self) -> bool {
        self.with_lock(|lock| lock.first_start).unwrap_or(false)
    }

    fn nodes_left_down(&self) -> Option<Vec<NodeAlias>> {
        self.with_lock(|lock| lock.nodes_left_down().map(<[NodeAlias]>::to_vec)).flatten()
    }

    fn is_auto_retry(&self) -> bool {
        self.with_lock(|lock| lock.start_failures > 0).unwrap_or(false)
    }

    fn is_backup_suspect(&self) -> bool {
        self.with_lock(|lock| lock.backup_may_be_old).unwrap_or(false)
    }
}

/// Forwards transient reports to the coordinator client, rate-limited. It drops them when the queue
/// is full.
#[derive(Debug)]
struct ProgressReporter {
    host: HostId,
    token: Token,
    cluster: Option<ClusterId>,
    sender: mpsc::Sender<Report>,
    last_progress: parking_lot::Mutex<Option<(Step, Instant)>>,
}

impl ProgressReporter {
    /// Creates a reporter for a lock, or for the staging of a cluster.
    fn new(
        host: HostId,
        token: Token,
        cluster: Option<ClusterId>,
        sender: mpsc::Sender<Report>,
    ) -> Self {
        Self { host, token, cluster, sender, last_progress: parking_lot::Mutex::new(None) }
    }

    fn should_throttle(&self, step: Step, kind: &ReportKind) -> bool {
        let ReportKind::Progress { done, total, .. } = kind else { return false };
        let mut last_progress = self.last_progress.lock();
        let is_too_soon = last_progress.is_some_and(|(last_step, sent_at)| {
            last_step == step && sent_at.elapsed() < PROGRESS_INTERVAL
        });
        if is_too_soon && done != total {
            return true;
        }
        *last_progress = Some((step, Instant::now()));
        false
    }
}

impl ReportSink for ProgressReporter {
    fn send_transient(&self, step: Step, direction: Direction, kind: ReportKind) {
        if !self.should_throttle(step, &kind) {
            // A full queue means a slow or missing link; transient reports may be lost.
            let report = transient_report(&self.host, self.token, step, direction, kind);
            drop(self.sender.try_send(Report { cluster: self.cluster.clone(), ..report }));
        }
    }
}

/// Logs an event of the sequence.
fn log_event(token: Token, event: &Event) {
    match event {
        Event::Started { step, attempt } => {
            tracing::info!(%token, %step, attempt, "step started");
        }
        Event::FirstStart => {
            tracing::info!(%token, "the new version starts now: from here, Grayfin cannot roll back");
        }
        Event::Finished { step, detail, took_ms, .. } => {
            tracing::info!(%token, %step, took_ms, seen = detail, "step finished");
        }
        Event::Failed { step, code, message } => {
            tracing::warn!(%token, %step, %code, message, "step failed");
        }
        Event::UndoStarted { step, attempt, .. } => {
            tracing::info!(%token, %step, attempt, "undo started");
        }
        Event::Undone { step, detail, took_ms } => {
            tracing::info!(%token, %step, took_ms, seen = detail, "step undone");
        }
        Event::UndoFailed { step, code, message } => {
            tracing::error!(%token, %step, %code, message, "undo failed");
        }
        Event::HostRestarted { boot_id } => {
            tracing::warn!(%token, boot_id, "the machine was restarted in the middle of a sequence");
        }
        Event::Ended { state: state @ SequenceState::Failed { .. } } => {
            tracing::error!(%token, state = fence::describe_state(state), "the sequence needs a person");
        }
        Event::Ended { state } => {
            tracing::info!(%token, state = fence::describe_state(state), "the sequence ended");
        }
        Event::LeftDown { .. } => {
            tracing::warn!(%token, "the lock is closed, and the host is left down");
        }
        Event::Captured { .. } | Event::Journal { .. } | Event::GoingDown { .. } => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeEnvironment, step_input};

    #[tokio::test]
    async fn an_upgrade_that_backs_up_first_has_the_time_for_both() {
        let env = Arc::new(FakeEnvironment::default());
        let ctx = env.context(step_input(), Step::Upgrade);
        let timeouts = || {
            (
                step_timeout_ms(&ctx, Step::Upgrade, Direction::Forward),
                step_timeout_ms(&ctx, Step::Upgrade, Direction::Undo),
            )
        };
        let (execute_ms, undo_ms) = timeouts();
        env.set_backup_may_be_old(true);
        assert_eq!(timeouts(), (execute_ms + ctx.plan().policy.backup_timeout_ms, undo_ms));
    }

    #[tokio::test(start_paused = true)]
    async fn progress_is_thinned_but_its_end_and_nodes_are_not() {
        let (sender, mut receiver) = mpsc::channel(16);
        let reporter = ProgressReporter::new("h".parse().unwrap(), Token(5), None, sender);
        let progress = |done| ReportKind::Progress { done, total: 3, unit: "files".to_owned() };
        for done in 1..=3 {
            reporter.send_transient(Step::Backup, Direction::Forward, progress(done));
        }
        let node = ReportKind::Node { alias: "n".parse().unwrap(), state: "stopped".to_owned() };
        reporter.send_transient(Step::Stop, Direction::Forward, node.clone());
        tokio::time::advance(PROGRESS_INTERVAL).await;
        reporter.send_transient(Step::Backup, Direction::Forward, progress(1));
        let mut received = Vec::new();
        while let Ok(report) = receiver.try_recv() {
            assert_eq!((report.position, report.token), (0, Token(5)));
            received.push(report.kind);
        }
        assert_eq!(received, [progress(1), progress(3), node, progress(1)]);
    }
}
