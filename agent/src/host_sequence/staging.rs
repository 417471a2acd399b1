//! The loop that prepares a rollout: step `stage` alone, without a lock.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use grayfin_agent_core::{
    EntryBody, State,
    host_sequence::{StepFailure, StepSuccess},
    staging::{self, StagingAction},
    state,
};
use grayfin_proto::util::failpoint;
use grayfin_types::{
    Code, OrderNumber, Token, plan,
    step::{Direction, Step},
};
use tokio::sync::{Mutex, watch};
use tracing::Instrument;

use crate::{
    backup::remove_precopies,
    config::{AgentConfig, Installation},
    files::{RealDisk, create_dirs_durably},
    host_sequence::{FatalError, RunnerContext, call, lost_state, step_failure, step_success},
    ledger::{self, Ledger},
    step_context::{Canceller, Context, Coordination, StepError},
    step_summary::StepSummary,
    steps::{Executor, Precheck},
    threads::run_blocking,
};

/// Stages packages for one installation.
pub(super) struct StagingLoop<E> {
    pub(super) shared: Arc<RunnerContext<E>>,
    pub(super) coordination: Arc<dyn Coordination>,
    pub(super) installation: Arc<Installation>,
    pub(super) mutex: Arc<Mutex<()>>,
}

/// The result of staging, with the order that it answers.
type StagingResult = (OrderNumber, Result<StepSuccess, StepFailure>);

impl<E: Executor> StagingLoop<E> {
    pub(super) async fn run(self) -> Result<(), FatalError> {
        let mut ledger_changes = self.shared.ledger.watch();
        let mut last_result: Option<StagingResult> = None;
        if self.next_action(None).is_some_and(|(_, action)| action != StagingAction::Idle) {
            lost_state::wait_for_trust_verdict(&self.shared.trust).await;
        }

        loop {
            ledger_changes.borrow_and_update();
            lost_state::wait_while_stale(&self.shared.trust).await;
            let Some((current, action)) = self.next_action(last_result.take()) else {
                wait_for_change(&mut ledger_changes).await;
                continue;
            };

            match action {
                StagingAction::Idle => wait_for_change(&mut ledger_changes).await,
                StagingAction::Write(event) => {
                    self.append_event(&current, event)?;
                }
                StagingAction::Run { intent, attempt } => {
                    let _guard = self.mutex.lock().await;
                    if self.append_event(&current, intent)? {
                        last_result = Some((current.number, self.stage(&current, attempt).await?));
                    }
                }
            }
        }
    }

    fn next_action(
        &self,
        last_result: Option<StagingResult>,
    ) -> Option<(state::Staging, StagingAction)> {
        let cluster = &self.installation.cluster;
        let current = self.shared.ledger.state(|s| s.cluster(cluster)?.staging.clone())?;
        // Ignore the outcome of an order that was replaced meanwhile.
        let outcome =
            last_result.filter(|(number, _)| *number == current.number).map(|(_, outcome)| outcome);
        let action = staging::next_action(&current, outcome.as_ref());
        Some((current, action))
    }

    /// Appends a staging event. Returns `false` if the ledger's state does not allow the event.
    fn append_event(
        &self,
        staging: &state::Staging,
        event: grayfin_agent_core::entries::StagingEvent,
    ) -> Result<bool, FatalError> {
        let cluster = self.installation.cluster.clone();
        let number = staging.number;
        let rollout = &staging.rollout;
        let host = &self.shared.settings.host;
        let _span = tracing::error_span!("rollout", %rollout, %cluster, %host).entered();
        tracing::info!(%cluster, %number, ?event, "staging");

        match self.shared.ledger.append(EntryBody::Staging { cluster, number, event }) {
            Ok(_) => Ok(true),
            Err(ledger::Error::Illegal(_)) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Runs one attempt of the step `stage`. A newer staging of the cluster aborts the attempt.
    async fn stage(
        &self,
        current: &state::Staging,
        attempt: u32,
    ) -> Result<Result<StepSuccess, StepFailure>, FatalError> {
        let started_at = Instant::now();
        let shared = &self.shared;
        let installation = &self.installation;
        let base_ctx = shared.build_context(
            &self.coordination,
            installation,
            &current.rollout,
            Token(0),
            &current.plan,
        )?;
        let Some(base_ctx) = base_ctx else {
            let message = format!("host `{}` has no part in the plan", shared.settings.host);
            return Ok(Err(step_failure(Step::Stage, StepError::new(Code::BadRequest, message))));
        };

        let node_count = base_ctx.host_plan().nodes.len();
        let timeout_ms = plan::step_timeout_ms(
            Step::Stage,
            Direction::Forward,
            &base_ctx.plan().policy,
            node_count,
        );
        let canceller = Canceller::default();
        let timeout = Duration::from_millis(timeout_ms);
        let ctx = base_ctx
            .for_step(Step::Stage, Direction::Forward, timeout, canceller.clone())
            .with_attempt(attempt);

        let result = self.stage_unless_replaced(&ctx, &canceller, current).await;
        Ok(match result {
            Ok(summary) => Ok(step_success(vec![summary], started_at)),
            Err(e) => {
                clean_up(&self.shared, &ctx).await;
                remove_work_dir(ctx.work_dir());
                Err(step_failure(Step::Stage, e))
            }
        })
    }

    /// Calls the executor, and aborts the call once `current` is no longer the newest staging.
    async fn stage_unless_replaced(
        &self,
        ctx: &Context,
        canceller: &Canceller,
        current: &state::Staging,
    ) -> Result<StepSummary, StepError> {
        let cluster = self.installation.cluster.clone();
        let number = current.number;
        let is_replaced = move |state: &State| {
            let newest = state.cluster(&cluster).and_then(|c| c.staging.as_ref());
            newest.is_none_or(|newest| newest.number != number)
        };
        let executor = Arc::clone(&self.shared.executor);
        let run_step = |ctx| async move { run_stage_step(&*executor, &ctx).await };

        failpoint::hit_fail_point(&["act.execute.stage.before"]);
        let result = call::run(&self.shared.ledger, ctx, canceller, is_replaced, run_step)
            .instrument(ctx.span())
            .await;
        failpoint::hit_fail_point(&["act.execute.stage.after"]);
        result
    }
}

async fn run_stage_step<E: Executor>(
    executor: &E,
    ctx: &Context,
) -> Result<StepSummary, StepError> {
    executor.settle(&ctx.input().state_dir, ctx.installation()).await?;
    match executor.precheck(Step::Stage, ctx).await {
        Precheck::Refused(e) => return Err(e),
        Precheck::AlreadyDone => {}
        Precheck::Ready => drop(executor.execute(Step::Stage, ctx).await?),
    }
    executor.verify(Step::Stage, ctx).await
}

async fn wait_for_change(ledger_changes: &mut watch::Receiver<u64>) {
    if ledger_changes.changed().await.is_err() {
        // Unreachable: the shared ledger holds the sender.
        std::future::pending::<()>().await;
    }
}

/// The parent of the work directories, under the state directory.
const WORK_DIR: &str = "work";

/// The name prefix of the work directories of locks.
const LOCK_FOLDER: &str = "hold-";

/// The timeout for removing old backups and unpacked packages: tens of thousands of files.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(120);

/// Cleans up after an upgrade or a failed staging. Errors are only logged.
pub(super) async fn clean_up<E: Executor>(shared: &RunnerContext<E>, ctx: &Context) -> StepSummary {
    let executor = Arc::clone(&shared.executor);
    let canceller = Canceller::default();
    let ctx = ctx.for_step(Step::Join, Direction::Forward, CLEANUP_TIMEOUT, canceller.clone());
    let cleanup = |ctx| async move { executor.clean_up(&ctx).await };
    let result = call::run(&shared.ledger, &ctx, &canceller, |_| false, cleanup).await;
    result.inspect_err(|error| tracing::warn!(%error, "cannot tidy up")).unwrap_or_default()
}

pub(super) fn remove_work_dir(dir: &Path) {
    if let Err(error) = run_blocking(|| std::fs::remove_dir_all(dir)) {
        tracing::warn!(%error, folder = %dir.display(), "cannot remove a work directory");
    }
}

pub(super) fn lock_dir_name(token: Token) -> String {
    format!("{LOCK_FOLDER}{token}")
}

/// Creates a work directory durably: it holds what is needed to restart the nodes.
pub(super) fn create_work_dir(settings: &AgentConfig, name: &str) -> Result<PathBuf, FatalError> {
    let dir = settings.state_dir.join(WORK_DIR).join(name);
    match run_blocking(|| create_dirs_durably(&RealDisk, &dir, 0o755)) {
        Ok(()) => Ok(dir),
        Err(e) => Err(FatalError::Folder { folder: dir, source: e.into() }),
    }
}

/// Removes the leftovers of locks that were closed just before an earlier process exited: their
/// work directories and their backup precopies.
pub(super) fn sweep_work_dirs(settings: &AgentConfig, ledger: &Ledger) {
    let open_token = ledger.state(State::open_token);
    for installation in &settings.installations {
        let host = settings.host.clone();
        let installation = Arc::clone(installation);
        tokio::task::spawn_blocking(move || {
            let owner = (&host, &installation.cluster);
            if let Err(error) =
                remove_precopies(&RealDisk, &installation.backup_dir, owner, open_token)
            {
                tracing::warn!(%error, "cannot remove what was copied for a backup");
            }
        });
    }

    let open_lock_dir = open_token.map(|token| lock_dir_name(token).into());
    let list = || std::fs::read_dir(settings.state_dir.join(WORK_DIR)).map(Vec::from_iter);
    for entry in run_blocking(list).unwrap_or_default().into_iter().flatten() {
        let name = entry.file_name();
        let is_lock_dir = name.to_string_lossy().starts_with(LOCK_FOLDER);
        if is_lock_dir && Some(&name) != open_lock_dir.as_ref() {
            remove_work_dir(&entry.path());
        }
    }
}
