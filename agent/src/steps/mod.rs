//! The steps of a host's sequence: what the runner asks of a step, and what it gives to it.
//!
//! The runner ([`crate::host_sequence`]) decides nothing itself: the pure core
//! (`grayfin_agent_core`) says which step comes next, the runner writes the intent to the ledger
//! and calls an [`Executor`]. The real executor is [`HostSteps`]; each row of the step table is a
//! `HostStep` in a module here. The runner's tests use scripted executors.
//!
//! # How one step is run
//! ```text
//! settle ─ precheck ─┬─ Refused ───────────────────────────► failed (undo, as S12 allows)
//!                    ├─ AlreadyDone ─────────────► verify ─┬► finished
//!                    └─ Ready ─ [intent] ─ execute ─ verify ┘
//! failed ─ for each begun step, last one first: [intent] ─ undo ─ [undone]
//! ```
//! `[…]` is a durable write. `undo` is called only for steps whose row has a rollback.
//!
//! # Rules for whoever implements a step
//! 1. **Any call may be the first of a new process.** After a crash the runner calls `settle`, then
//!    `precheck` of the step that was running. Find out what is true; never trust memory. A step
//!    that is partly done is `Ready` and completes what is missing.
//! 2. **Write ahead.** What cannot be found out again later is recorded *before* it is changed:
//!    [`Context::capture`] for original values (once per lock, inherited by retries, S10),
//!    [`Context::append_journal`] for the course of one step (each rename, each process to stop). A
//!    step's journal is empty again after its undo has finished; captured values stay.
//! 3. **Down actions** (the DolphinDB agent, data nodes as one, each controller): `let permit =
//!    ctx.request_permit(&nodes).await?`, then S4 by direct probes, then `ctx.record_going_down(…)?` (durable:
//!    from here on the host counts as disturbed), then act at once, with no other entry in between.
//! 4. **Stop when told.** Call [`Context::check_cancelled`] between any two effects and wait with
//!    [`Context::with_deadline`]; both end with an error when the deadline has passed or an
//!    operator aborted. A step may block its thread for a look or a small write; a task that it
//!    spawns needs `allow_blocking` for that. Longer work goes through [`Context::run_blocking`]. A
//!    thread that hangs is left behind, so files are changed only through the step's own disk, and
//!    anything else within [`Context::begin_change`] (see [`crate::io_tracker`]).
//! 5. **`verify` believes nothing that `execute` returned**; it looks again.
//! 6. **`undo` is called for a step that began**, also if it did nothing yet, also twice. It ends
//!    with proof that the step's effects are gone. `undo` of `Stop` starts what `Stop` and
//!    `Quiesce` stopped apart from data and compute nodes; `undo` of `Quiesce` starts all and
//!    releases what was kept from restarting; it is done when every node of the host answers with
//!    the old version.
//! 7. `Start` is called after the first-start intent is durable. From there on nothing is undone;
//!    `Start` and `Join` are repeated, at most `start_attempts` times (S12). If `Start` has failed
//!    for good, its `undo` proves that it changed nothing, and holds the executable, or fails: then
//!    there is no rollback.

mod backup;
mod guard;
mod join;
#[path = "../legacy/locks.rs"]
mod legacy;
mod quiesce;
mod stage;
mod start;
mod stop;
pub(crate) mod support;
mod upgrade;

use std::{path::Path, sync::Arc};

use grayfin_types::{
    Code,
    step::{Rollback, Step},
};

use self::{
    start::add_accepted_down_hint,
    support::{host::HostStep, inheritance, release, turn},
};
use crate::{
    config::Installation,
    process::{Helper, Scope},
    step_context::{Context, StepError, process_error},
    step_summary::StepSummary,
};

pub use self::support::{
    common::FAIL_POINTS,
    hooks::traffic::{HookSite, TrafficHooks},
    host::{HostSteps, Precheck},
    start::config_drift::snapshot_settings,
    stop::interlock::{RestoreContext, restore_in_place},
};

/// Calls a method of [`HostStep`] on the type that implements `$step`.
macro_rules! dispatch {
    ($step:expr, $method:ident $arguments:tt) => {
        match $step {
            Step::Stage => stage::StageStep::$method $arguments.await,
            Step::Guard => guard::GuardStep::$method $arguments.await,
            Step::Quiesce => quiesce::QuiesceStep::$method $arguments.await,
            Step::Stop => stop::StopStep::$method $arguments.await,
            Step::Backup => backup::BackupStep::$method $arguments.await,
            Step::Upgrade => upgrade::UpgradeStep::$method $arguments.await,
            Step::Start => start::StartStep::$method $arguments.await,
            Step::Join => join::JoinStep::$method $arguments.await,
        }
    };
}

/// Executes steps. See the module's rules.
pub trait Executor: Send + Sync + 'static {
    /// The records that its steps keep for the hooks `admit` and `withdraw`.
    fn traffic_hooks(&self) -> Arc<TrafficHooks> {
        Arc::default()
    }

    /// Kills the scripts that an earlier run of this host agent may have left running for this
    /// installation. DolphinDB's own processes are never touched. Called before each precheck,
    /// before each undo, and before an operator's readmission is accepted (S8).
    fn settle(
        &self,
        state_dir: &Path,
        installation: &Installation,
    ) -> impl Future<Output = Result<(), StepError>> + Send;

    /// Checks whether `step` is done, can be done, or must not be done. Changes nothing.
    fn precheck(&self, step: Step, ctx: &Context) -> impl Future<Output = Precheck> + Send;

    /// Does `step`, or completes it.
    fn execute(
        &self,
        step: Step,
        ctx: &Context,
    ) -> impl Future<Output = Result<StepSummary, StepError>> + Send;

    /// Verifies that `step` is done, from the host's actual state.
    fn verify(
        &self,
        step: Step,
        ctx: &Context,
    ) -> impl Future<Output = Result<StepSummary, StepError>> + Send;

    /// Undoes what `step` did. Called in [`Step::rollback_order`], only before the first-start
    /// intent, or after `undo` of `Start` has proven that the start changed nothing.
    fn undo(
        &self,
        step: Step,
        ctx: &Context,
    ) -> impl Future<Output = Result<StepSummary, StepError>> + Send;

    /// Prepares a failed host for the close of its lock, or refuses that. It starts nothing, and
    /// may be repeated.
    fn release(&self, ctx: &Context) -> impl Future<Output = Result<(), StepError>> + Send;

    /// Cleans up after the lock was closed, or after a rollout's staging is not needed any more:
    /// retention of backups, unpacked packages. The summary names each removed backup. Failures are
    /// only logged.
    fn clean_up(
        &self,
        ctx: &Context,
    ) -> impl Future<Output = Result<StepSummary, StepError>> + Send;
}

impl Executor for HostSteps {
    fn traffic_hooks(&self) -> Arc<TrafficHooks> {
        Arc::clone(&self.traffic)
    }

    async fn settle(&self, state_dir: &Path, installation: &Installation) -> Result<(), StepError> {
        let scope = Scope::new(state_dir, installation.cluster.as_str());
        let result = Helper::new(self.launcher.clone(), scope).sweep("an earlier helper").await;
        result.map(drop).map_err(|e| process_error(&e, "end what earlier helpers left"))
    }

    async fn precheck(&self, step: Step, ctx: &Context) -> Precheck {
        if ctx.plan().kind().is_turn() {
            return Precheck::Ready;
        }
        dispatch!(step, precheck(&self.for_call(ctx), ctx)).unwrap_or_else(Precheck::Refused)
    }

    async fn execute(&self, step: Step, ctx: &Context) -> Result<StepSummary, StepError> {
        let host = self.for_call(ctx);
        let result = if ctx.plan().kind().is_turn() {
            turn::execute_step(&host, step, ctx).await
        } else {
            dispatch!(step, execute(&host, ctx))
        };
        result.map_err(|error| add_accepted_down_hint(ctx, error))
    }

    async fn verify(&self, step: Step, ctx: &Context) -> Result<StepSummary, StepError> {
        if ctx.plan().kind().is_turn() {
            // A turn's steps change nothing, and the tool should not wait after the last check.
            return Ok(StepSummary::default());
        }
        dispatch!(step, verify(&self.for_call(ctx), ctx))
            .map_err(|error| add_accepted_down_hint(ctx, error))
    }

    async fn undo(&self, step: Step, ctx: &Context) -> Result<StepSummary, StepError> {
        if ctx.has_first_start() && !matches!(step.spec().rollback, Rollback::IfUnchanged(_)) {
            let text = "the new version may have been started: Grayfin cannot roll back";
            return Err(StepError::new(Code::UndoImpossible, text));
        }
        dispatch!(step, undo(&self.for_call(ctx), ctx))
    }

    async fn release(&self, ctx: &Context) -> Result<(), StepError> {
        release::release_host(&self.for_call(ctx), ctx).await
    }

    async fn clean_up(&self, ctx: &Context) -> Result<StepSummary, StepError> {
        if ctx.has_first_start() {
            inheritance::clear_unfinished_join(&self.for_call(ctx), ctx);
        }
        stage::clean_up(&self.for_call(ctx), ctx).await
    }
}
