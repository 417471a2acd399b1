//! The steps of a host's sequence: what the runner asks of a step, and what it gives to it.
//!
//! The runner (`crate::runner`) decides nothing itself: the pure core (`grayfin_agent_core`) says
//! which step comes next, the runner writes the intent to the ledger and calls an [`Executor`].
//! The real executor is `steps::host::HostSteps`; each step has a module of its own here. The
//! runner's tests use scripted executors.
//!
//! # How one step is run
//! ```text
//! settle ─ precheck ─┬─ Refused ───────────────────────────► failed (undo, as S12 allows)
//!                    ├─ AlreadyDone ─────────────► verify ─┬► finished
//!                    └─ Ready ─ [intent] ─ execute ─ verify ┘
//! failed ─ for each begun step, last one first: [intent] ─ undo ─ [undone]
//! ```
//! `[…]` is a durable write. `Stage` and `Guard` change nothing that must be undone: their `undo` is
//! never called.
//!
//! # Rules for whoever implements a step
//! 1. **Any call may be the first of a new process.** After a crash the runner calls `settle`, then
//!    `precheck` of the step that was running. Find out what is true; never trust memory. A step
//!    that is partly done is `Ready` and completes what is missing.
//! 2. **Write ahead.** What cannot be found out again later is recorded *before* it is changed:
//!    [`Context::capture`] for original values (once per lock, inherited by retries, S10),
//!    [`Context::journal`] for the course of one step (each rename, each process to stop). A
//!    step's journal is empty again after its undo has finished; captured values stay.
//! 3. **Down actions** (the DolphinDB agent, data nodes as one, each controller): `let permit =
//!    ctx.ask_permit(&nodes).await?`, then S4 by direct probes, then `ctx.going_down(permit)?` (durable: from
//!    here on the host counts as disturbed), then act at once.
//! 4. **Stop when told.** Call [`Context::check`] between any two effects and wait with
//!    [`Context::until`]; both end with an error when the deadline has passed or an operator aborted.
//!    A step may block its thread for a look or a small write; a task that it spawns needs `may_block_in` for that.
//!    Longer work goes through [`Context::blocking`], which the runner waits for before
//!    it judges anything. Never detach work in another way. Only the copying of a backup may be left behind, for a
//!    silent volume would keep the host down.
//! 5. **`verify` believes nothing that `execute` returned**; it looks again.
//! 6. **`undo` is called for a step that began**, also if it did nothing yet, also twice. It ends with
//!    proof that the step's effects are gone. `undo` of `Stop` starts what `Stop` and `Quiesce`
//!    stopped apart from data and compute nodes; `undo` of `Quiesce` starts all and releases what
//!    was kept from restarting; it is done when every node of the host answers with the old version.
//! 7. `Start` is called after the first-start intent is durable. From there on nothing is undone;
//!    `Start` and `Join` are repeated, at most `start_attempts` times (S12). If `Start` has failed for good, its `undo`
//!    proves that it changed nothing, and holds the executable, or fails: then there is no way back.

mod account;
mod attempts;
mod backup;
mod changed;
mod context;
mod down;
mod ending;
mod guard;
mod hooks;
pub mod host;
mod interlock;
mod join;
pub mod nodes;
mod permit;
mod quiesce;
mod reach;
mod restore;
mod same;
mod settings;
mod stage;
mod start;
mod starting;
mod stop;
mod taken;
pub mod testing;
mod told;
mod unstarted;
mod upgrade;
mod volume;
mod waiting;

pub(crate) use account::{changes_no_account, only_root_writes};
pub use context::{Boxed, Context, Coordination, Records, Reporting, Work};
pub(crate) use hooks::cannot_run;
pub use permit::{Denied, GO_FRESH_MAX, StopPermit};
pub(crate) use reach::ends_only_ours;
pub use restore::{Restoring, restore_in_place};
pub use stop::{Stop, Why};

use std::path::Path;

use grayfin_types::{Code, step::Step};

use crate::config::Installation;

/// What was seen, in words for people: `4 of 4 processes gone after 1.2 s`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Seen(pub String);

impl<T: Into<String>> From<T> for Seen {
    fn from(text: T) -> Self {
        Self(text.into())
    }
}

/// Why a step refused or failed.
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

/// What a look before a step found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Precheck {
    /// The step's whole effect is there already and proven.
    AlreadyDone,
    /// It can begin, or go on where it stopped.
    Ready,
    /// It must not begin. Also when the look itself failed: unknown blocks (S9).
    Refused(StepError),
}

impl From<StepError> for Precheck {
    fn from(error: StepError) -> Self {
        Self::Refused(error)
    }
}

/// Carries out steps. See the module's rules.
pub trait Executor: Send + Sync + 'static {
    /// Ends what scripts of an earlier life of this host agent may still be doing for this
    /// installation. DolphinDB's own processes are never touched. Called before each look at a step, before each
    /// undoing, and before an operator's readmission is taken in (S8).
    fn settle(
        &self,
        state_dir: &Path,
        installation: &Installation,
    ) -> impl Future<Output = Result<(), StepError>> + Send;

    /// Looks whether `step` is done, can be done, or must not be done. Changes nothing.
    fn precheck(&self, step: Step, ctx: &Context) -> impl Future<Output = Precheck> + Send;

    /// Does `step`, or completes it.
    fn execute(
        &self,
        step: Step,
        ctx: &Context,
    ) -> impl Future<Output = Result<Seen, StepError>> + Send;

    /// Proves that `step` is done, from what is true on the host.
    fn verify(
        &self,
        step: Step,
        ctx: &Context,
    ) -> impl Future<Output = Result<Seen, StepError>> + Send;

    /// Takes back what `step` did. Called for `Upgrade`, `Backup`, `Stop` and `Quiesce`, in this
    /// order, only before the first-start intent, or after `undo` of `Start` has proven that nothing came of it.
    fn undo(
        &self,
        step: Step,
        ctx: &Context,
    ) -> impl Future<Output = Result<Seen, StepError>> + Send;

    /// Cleans up after the lock was closed, or after a rollout's staging is not needed any more:
    /// retention of backups, unpacked packages. Failures are logged and change nothing.
    fn tidy(&self, ctx: &Context) -> impl Future<Output = Result<(), StepError>> + Send;
}
