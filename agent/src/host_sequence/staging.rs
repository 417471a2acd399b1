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
use grayfin_proto::failpoint;
use grayfin_types::{Code, OrderNumber, Token, plan, step::Step};
use tokio::sync::{Mutex, watch};
use tracing::Instrument;

use crate::{
    backup::remove_precopies,
    config::{AgentConfig, Installation},
    files::{RealDisk, create_dirs_durably},
    host_sequence::{FatalError, RunnerContext, call, lost_state, step_failure, step_success},
    ledger::{self, Ledger},
    step_context::{Canceller, Context, Coordination, StepError, StepSummary},
    steps::{Executor, Precheck},
    threads::run_blocking,
};

/// Stages packages for one installation.
pub(super) struct StagingLoop<E> {
    pub(super) parts: Arc<RunnerContext<E>>,
    pub(super) coordination: Arc<dyn Coordination>,
    pub(super) installation: Arc<Installation>,
    pub(super) turn: Arc<Mutex<()>>,
}

/// The result of staging, with the order that it answers.
type StagingResult = (OrderNumber, Result<StepSuccess, StepFailure>);

impl<E: Executor> StagingLoop<E> {
    pub(super) async fn run(self) -> Result<(), FatalError> {
        let mut changed = self.parts.ledger.watch();
        let mut done: Option<StagingResult> = None;
        if self.next_action(None).is_some_and(|(_, action)| action != StagingAction::Idle) {
            lost_state::wait_for_trust_verdict(&self.parts.trust).await;
        }
        loop {
            changed.borrow_and_update();
            lost_state::wait_while_stale(&self.parts.trust).await;
            let Some((now, action)) = self.next_action(done.take()) else {
                wait_for_change(&mut changed).await;
                continue;
            };
            match action {
                StagingAction::Idle => wait_for_change(&mut changed).await,
                StagingAction::Write(event) => {
                    self.append_event(&now, event)?;
                }
                StagingAction::Run { intent, attempt } => {
                    let _turn = self.turn.lock().await;
                    if self.append_event(&now, intent)? {
                        done = Some((now.number, self.stage(&now, attempt).await?));
                    }
                }
            }
        }
    }

    fn next_action(&self, done: Option<StagingResult>) -> Option<(state::Staging, StagingAction)> {
        let cluster = &self.installation.cluster;
        let now = self.parts.ledger.state(|s| s.cluster(cluster)?.staging.clone())?;
        // Ignore the outcome of an order that was replaced meanwhile.
        let outcome = done.filter(|(number, _)| *number == now.number).map(|(_, outcome)| outcome);
        let action = staging::next_action(&now, outcome.as_ref());
        Some((now, action))
    }

    fn append_event(
        &self,
        staging: &state::Staging,
        event: grayfin_agent_core::entries::StagingEvent,
    ) -> Result<bool, FatalError> {
        let cluster = self.installation.cluster.clone();
        let (number, rollout, host) = (staging.number, &staging.rollout, &self.parts.settings.host);
        let _span = tracing::error_span!("rollout", %rollout, %cluster, %host).entered();
        tracing::info!(%cluster, %number, ?event, "staging");
        match self.parts.ledger.append(EntryBody::Staging { cluster, number, event }) {
            Ok(_) => Ok(true),
            Err(ledger::Error::Illegal(_)) => Ok(false),
            Err(other) => Err(other.into()),
        }
    }

    async fn stage(
        &self,
        now: &state::Staging,
        attempt: u32,
    ) -> Result<Result<StepSuccess, StepFailure>, FatalError> {
        let begun = Instant::now();
        let (parts, installation) = (&self.parts, &self.installation);
        let whole = parts.build_context(
            &self.coordination,
            installation,
            &now.rollout,
            Token(0),
            &now.plan,
        )?;
        let Some(whole) = whole else {
            let text = format!("host `{}` has no part in the plan", parts.settings.host);
            return Ok(Err(step_failure(Step::Stage, StepError::new(Code::BadRequest, text))));
        };
        let nodes = whole.host_plan().nodes.len();
        let limit = plan::step_timeout_ms(Step::Stage, false, &whole.plan().policy, nodes);
        let stop = Canceller::default();
        let limit = Duration::from_millis(limit);
        let ctx = whole.for_step(Step::Stage, false, limit, stop.clone()).with_attempt(attempt);
        let cluster = self.installation.cluster.clone();
        let number = now.number;
        let replaced = move |state: &State| {
            let newest = state.cluster(&cluster).and_then(|c| c.staging.as_ref());
            newest.is_none_or(|newest| newest.number != number)
        };
        let executor = Arc::clone(&self.parts.executor);
        let all = |ctx| async move { run_stage_step(&*executor, &ctx).await };
        failpoint::hit_fail_point(&["act.execute.stage.before"]);
        let ended =
            call::run(&self.parts.ledger, &ctx, &stop, replaced, all).instrument(ctx.span()).await;
        failpoint::hit_fail_point(&["act.execute.stage.after"]);
        Ok(match ended {
            Ok(words) => Ok(step_success(&[&words.0], begun)),
            Err(e) => {
                clean_up(&self.parts, &ctx).await;
                remove_work_dir(ctx.work_dir());
                Err(step_failure(Step::Stage, e))
            }
        })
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

async fn wait_for_change(changed: &mut watch::Receiver<u64>) {
    if changed.changed().await.is_err() {
        // Unreachable: the shared ledger holds the sender.
        std::future::pending::<()>().await;
    }
}

/// The parent of the work directories, under the state directory.
const WORK: &str = "work";

/// The name prefix of the work directories of locks.
const LOCK_FOLDER: &str = "hold-";

/// The timeout for removing old backups and unpacked packages: tens of thousands of files.
const TIDY_MAX: Duration = Duration::from_secs(120);

/// Cleans up after an upgrade or a failed staging. Errors are only logged.
pub(super) async fn clean_up<E: Executor>(parts: &RunnerContext<E>, ctx: &Context) -> StepSummary {
    let (executor, stop) = (Arc::clone(&parts.executor), Canceller::default());
    let ctx = ctx.for_step(Step::Join, false, TIDY_MAX, stop.clone());
    let tidy = |ctx| async move { executor.clean_up(&ctx).await };
    let result = call::run(&parts.ledger, &ctx, &stop, |_| false, tidy).await;
    result.inspect_err(|error| tracing::warn!(%error, "cannot tidy up")).unwrap_or_default()
}

pub(super) fn remove_work_dir(folder: &Path) {
    if let Err(error) = run_blocking(|| std::fs::remove_dir_all(folder)) {
        tracing::warn!(%error, folder = %folder.display(), "cannot remove a work directory");
    }
}

pub(super) fn lock_dir_name(token: Token) -> String {
    format!("{LOCK_FOLDER}{token}")
}

/// Creates a work directory durably: it holds what is needed to restart the nodes.
pub(super) fn create_work_dir(settings: &AgentConfig, name: &str) -> Result<PathBuf, FatalError> {
    let folder = settings.state_dir.join(WORK).join(name);
    match run_blocking(|| create_dirs_durably(&RealDisk, &folder, 0o755)) {
        Ok(()) => Ok(folder),
        Err(e) => Err(FatalError::Folder { folder, source: e.into() }),
    }
}

/// Removes the leftovers of locks that were closed just before an earlier process exited: their work directories and
/// their backup precopies.
pub(super) fn sweep_work_dirs(settings: &AgentConfig, ledger: &Ledger) {
    let open = ledger.state(State::open_token);
    for installation in &settings.installations {
        let (host, installation) = (settings.host.clone(), Arc::clone(installation));
        tokio::task::spawn_blocking(move || {
            let owner = (&host, &installation.cluster);
            if let Err(error) = remove_precopies(&RealDisk, &installation.backup_dir, owner, open) {
                tracing::warn!(%error, "cannot remove what was copied for a backup");
            }
        });
    }
    let keep = open.map(|token| lock_dir_name(token).into());
    let list = || std::fs::read_dir(settings.state_dir.join(WORK)).map(Vec::from_iter);
    for entry in run_blocking(list).unwrap_or_default().into_iter().flatten() {
        let name = entry.file_name();
        let of_a_lock = name.to_string_lossy().starts_with(LOCK_FOLDER);
        if of_a_lock && Some(&name) != keep.as_ref() {
            remove_work_dir(&entry.path());
        }
    }
}
