//! The steps of a host's sequence: what the runner asks of a step, and what it gives to it.
//!
//! The runner ([`crate::host_sequence`]) decides nothing itself: the pure core (`grayfin_agent_core`) says
//! which step comes next, the runner writes the intent to the ledger and calls an [`Executor`].
//! The real executor is [`HostSteps`]; each row of the step table is a `HostStep` in a module here. The
//! runner's tests use scripted executors.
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
//!    ctx.ask_permit(&nodes).await?`, then S4 by direct probes, then `ctx.going_down(…)?` (durable: from
//!    here on the host counts as disturbed), then act at once, with no other entry in between.
//! 4. **Stop when told.** Call [`Context::check_cancelled`] between any two effects and wait with
//!    [`Context::with_deadline`]; both end with an error when the deadline has passed or an operator aborted.
//!    A step may block its thread for a look or a small write; a task that it spawns needs `allow_blocking` for that.
//!    Longer work goes through [`Context::run_blocking`]. A thread that hangs is left behind, so files are changed only
//!    through the step's own disk, and anything else within [`Context::begin_change`] (see [`crate::io_tracker`]).
//! 5. **`verify` believes nothing that `execute` returned**; it looks again.
//! 6. **`undo` is called for a step that began**, also if it did nothing yet, also twice. It ends with
//!    proof that the step's effects are gone. `undo` of `Stop` starts what `Stop` and `Quiesce`
//!    stopped apart from data and compute nodes; `undo` of `Quiesce` starts all and releases what
//!    was kept from restarting; it is done when every node of the host answers with the old version.
//! 7. `Start` is called after the first-start intent is durable. From there on nothing is undone;
//!    `Start` and `Join` are repeated, at most `start_attempts` times (S12). If `Start` has failed for good, its `undo`
//!    proves that it changed nothing, and holds the executable, or fails: then there is no rollback.

mod account;
mod backup;
mod guard;
mod interlock;
mod join;
mod memory;
mod node_identity;
mod quiesce;
mod stage;
mod start;
mod stop;
mod systemd;
mod turn;
mod upgrade;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use grayfin_proto::client::error_chain;
use grayfin_types::{
    ClusterId, Code, NodeAlias, Token,
    ids::NodeRole,
    rule::check_rule,
    step::{Rollback, Step},
};
use parking_lot::Mutex;
use tokio::time::Instant;

use self::{interlock::Interlock, start::add_accepted_down_hint, stop::DOWN};
use crate::{
    config::Installation,
    files::{self, Disk, IoControl, RealDisk},
    io_tracker::TrackedDisk,
    packages::{self, StagedPackage},
    probe::node_control::{LocalNode, NodeControl},
    process::{
        Helper, Scope,
        installation::{InstallationProcess, server_processes},
        launch::Launcher,
        units::Systemctl,
    },
    step_context::{Context, Poller, StepError, StepSummary, process_error},
};

pub use guard::config_drift::snapshot_settings;
pub use interlock::{RestoreContext, restore_in_place};

/// The result of a step's precheck.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Precheck {
    /// The step's entire effect is there already, and verified.
    AlreadyDone,
    /// It can begin, or resume where it stopped.
    Ready,
    /// It must not begin. Also when the check itself failed: unknown blocks (S9).
    Refused(StepError),
}

impl From<StepError> for Precheck {
    fn from(error: StepError) -> Self {
        Self::Refused(error)
    }
}

/// Executes steps. See the module's rules.
pub trait Executor: Send + Sync + 'static {
    /// Kills the scripts that an earlier run of this host agent may have left running for this installation.
    /// DolphinDB's own processes are never touched. Called before each precheck, before each undo, and before an
    /// operator's readmission is accepted (S8).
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

    /// Undoes what `step` did. Called in [`Step::rollback_order`], only before the first-start intent, or after `undo`
    /// of `Start` has proven that the start changed nothing.
    fn undo(
        &self,
        step: Step,
        ctx: &Context,
    ) -> impl Future<Output = Result<StepSummary, StepError>> + Send;

    /// Cleans up after the lock was closed, or after a rollout's staging is not needed any more:
    /// retention of backups, unpacked packages. Failures are logged and change nothing.
    fn clean_up(&self, ctx: &Context) -> impl Future<Output = Result<(), StepError>> + Send;
}

/// The implementation of one row of the step table. The methods are those of [`Executor`].
trait HostStep {
    async fn precheck(host: &HostSteps, ctx: &Context) -> Result<Precheck, StepError>;

    async fn execute(host: &HostSteps, ctx: &Context) -> Result<StepSummary, StepError>;

    async fn verify(host: &HostSteps, ctx: &Context) -> Result<StepSummary, StepError>;

    /// A step whose row has a rollback must override this: otherwise its rollback fails.
    async fn undo(_: &HostSteps, ctx: &Context) -> Result<StepSummary, StepError> {
        let step = ctx.step();
        if step.spec().rollback == Rollback::None {
            return Ok(format!("step `{step}` has nothing to undo").into());
        }
        Err(StepError::new(Code::Internal, format!("step `{step}` has nothing to undo")))
    }
}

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

/// How long it may stay unclear which process is which node. A process that was just forked looks like its parent, for
/// milliseconds, or for longer if the machine has no free memory.
const UNCLEAR_MAX: Duration = Duration::from_secs(2);

/// The same once nodes were stopped: giving up could keep the host down. A duplicate process of a node, started by a
/// site's watchdog, exits on its own; so does a script that is run with the server's executable.
const UNCLEAR_DOWN_MAX: Duration = Duration::from_secs(60);

/// Fail points inside steps, at which a test can kill the process, besides those of the runner and the ledger: one
/// before and after each kind of effect.
pub const FAIL_POINTS: [&str; 21] = [
    "step.quiesce.copied",
    "step.quiesce.kept_down",
    "step.quiesce.going_down",
    "step.quiesce.agent_down",
    "step.quiesce.stopped",
    "step.stop.going_down",
    "step.stop.stopped",
    "step.backup.locked",
    "step.backup.taken",
    "step.upgrade.listed",
    "step.upgrade.operation",
    "step.upgrade.script_ran",
    "step.upgrade.taken_back",
    "step.start.unlocked",
    "step.start.controlling_up",
    "step.start.working_up",
    "step.stop.started_again",
    "step.backup.unlocked",
    "restore.beside",
    "restore.locked",
    "restore.swapped",
];

/// Kills the process if a test has enabled this fail point; see [`FAIL_POINTS`].
fn fail_point(name: &'static str) {
    debug_assert!(FAIL_POINTS.contains(&name), "{name} is not listed");
    grayfin_proto::failpoint::hit_fail_point(&[name]);
}

/// The real [`Executor`]. It holds what all steps need: the node clients, the disk and the process launcher.
#[derive(Clone)]
pub struct HostSteps {
    nodes: BTreeMap<ClusterId, Arc<dyn NodeControl>>,
    disk: Arc<dyn Disk>,
    launcher: Launcher,
    /// The staged package that was verified last; see [`VerifiedStage`].
    proven: Arc<Mutex<Option<VerifiedStage>>>,
    hashed: Arc<upgrade::DigestCache>,
}

/// A staged package that the precheck has just verified. The step's own verification reuses this: reading a gigabyte
/// again takes a second, under the lock.
#[derive(Debug)]
struct VerifiedStage {
    place: PathBuf,
    pub(crate) token: Token,
    files: u64,
    at: Instant,
}

impl std::fmt::Debug for HostSteps {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HostSteps").field("disk", &self.disk).finish_non_exhaustive()
    }
}

impl HostSteps {
    /// Takes the node control of every installation.
    pub fn new(nodes: BTreeMap<ClusterId, Arc<dyn NodeControl>>) -> Self {
        Self {
            nodes,
            disk: Arc::new(RealDisk),
            launcher: Launcher::default(),
            proven: Arc::default(),
            hashed: Arc::default(),
        }
    }

    /// Uses another disk, for tests.
    #[must_use]
    pub fn with_disk(self, disk: Arc<dyn Disk>) -> Self {
        Self { disk, ..self }
    }

    /// Uses another launcher, for tests: see [`Launcher::from_executable`].
    #[must_use]
    pub fn with_launcher(self, launcher: Launcher) -> Self {
        Self { launcher, ..self }
    }

    /// A copy whose disk rejects changes once this call is over.
    fn for_call(&self, ctx: &Context) -> Self {
        let (work, installation) = (ctx.io_tracker().clone(), Arc::clone(ctx.installation()));
        let disk = Arc::new(TrackedDisk { disk: Arc::clone(&self.disk), work, installation });
        Self { disk, ..self.clone() }
    }

    /// The nodes of the installation that is worked on.
    pub(crate) fn nodes(&self, ctx: &Context) -> &dyn NodeControl {
        let nodes = self.nodes.get(&ctx.installation().cluster);
        &**nodes.expect("each installation of the configuration has its nodes")
    }

    fn helper(&self, ctx: &Context) -> Helper {
        let scope = Scope::new(&ctx.input().state_dir, ctx.installation().cluster.as_str());
        Helper::new(self.launcher.clone(), scope)
    }

    /// Opens the staged package of the plan.
    fn open_staged(&self, ctx: &Context) -> Result<Option<StagedPackage>, StepError> {
        let place = stage_dir(ctx);
        let staged =
            StagedPackage::open(&*self.disk, &place).map_err(|e| package_error(ctx, &e))?;
        let wanted = &ctx.plan().package.sha256;
        Ok(staged.filter(|staged| staged.sha256.eq_ignore_ascii_case(wanted)))
    }

    /// The nodes of this host whose role matches `wanted`. A process that was just forked matches no node, or looks
    /// like its parent, so only a lasting ambiguity is an error.
    async fn local_nodes(
        &self,
        ctx: &Context,
        wanted: impl Fn(NodeRole) -> bool,
    ) -> Result<Vec<LocalNode>, StepError> {
        let was_stopped = ctx.captured(&DOWN)?.is_some();
        let deadline = ctx.now() + if was_stopped { UNCLEAR_DOWN_MAX } else { UNCLEAR_MAX };
        let mut poller = Poller::default();
        loop {
            match ctx.with_deadline(self.nodes(ctx).local_nodes(ctx)).await? {
                Ok(all) => {
                    return Ok(all.into_iter().filter(|node| wanted(node.spec.role)).collect());
                }
                Err(e) if ctx.now() >= deadline => return Err(e),
                Err(e) if matches!(e.code, Code::FactUnknown | Code::NodeUnclaimed) => {
                    poller.pause(ctx).await?;
                }
                Err(e) => return Err(e),
            }
        }
    }

    /// A poller that wakes when a node of this host writes to its log.
    async fn log_poller(&self, ctx: &Context) -> Result<Poller, StepError> {
        let here = self.local_nodes(ctx, |_| true).await?;
        Ok(Poller::with_log_wakeup(here.iter().filter_map(|node| node.log.as_deref())))
    }

    /// The matching nodes of this host that have a process.
    async fn running_nodes(
        &self,
        ctx: &Context,
        wanted: impl Fn(NodeRole) -> bool,
    ) -> Result<Vec<LocalNode>, StepError> {
        let mut here = self.local_nodes(ctx, wanted).await?;
        here.retain(|node| node.process.is_some());
        Ok(here)
    }
}

impl Executor for HostSteps {
    async fn settle(&self, state_dir: &Path, installation: &Installation) -> Result<(), StepError> {
        let scope = Scope::new(state_dir, installation.cluster.as_str());
        let swept = Helper::new(self.launcher.clone(), scope).sweep("an earlier helper").await;
        swept.map(drop).map_err(|e| process_error(&e, "end what earlier helpers left"))
    }

    async fn precheck(&self, step: Step, ctx: &Context) -> Precheck {
        if ctx.plan().turn.is_some() {
            return Precheck::Ready;
        }
        dispatch!(step, precheck(&self.for_call(ctx), ctx)).unwrap_or_else(Precheck::Refused)
    }

    async fn execute(&self, step: Step, ctx: &Context) -> Result<StepSummary, StepError> {
        let host = self.for_call(ctx);
        let done = if ctx.plan().turn.is_some() {
            turn::execute_step(&host, step, ctx).await
        } else {
            dispatch!(step, execute(&host, ctx))
        };
        done.map_err(|error| add_accepted_down_hint(ctx, error))
    }

    async fn verify(&self, step: Step, ctx: &Context) -> Result<StepSummary, StepError> {
        if ctx.plan().turn.is_some() {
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

    async fn clean_up(&self, ctx: &Context) -> Result<(), StepError> {
        stage::clean_up(&self.for_call(ctx), ctx).await
    }
}

/// Every process of the installation, known node or not.
fn installation_processes(ctx: &Context) -> Result<Vec<InstallationProcess>, StepError> {
    let installation = ctx.installation();
    server_processes(&installation.server_dir, &installation.executable)
        .map_err(|e| process_error(&e, "look for processes of the installation"))
}

/// Fails if any process of the installation runs (S6), or if a restore in place was interrupted.
fn ensure_nothing_runs(ctx: &Context) -> Result<(), StepError> {
    installation_interlock(ctx).ensure_no_partial_restore()?;
    let members = installation_processes(ctx)?;
    if check_rule("nothing-runs", members.is_empty()) {
        return Ok(());
    }
    let shown: Vec<String> = members.iter().map(InstallationProcess::describe).collect();
    let text = format!("{} run while none may: end them", shown.join(", "));
    Err(StepError::new(Code::ProcessAppeared, text))
}

fn installation_interlock(ctx: &Context) -> Interlock {
    Interlock::for_installation(ctx.installation())
}

fn installation_systemctl(ctx: &Context) -> Systemctl {
    Systemctl::new(&ctx.installation().units.systemctl)
}

fn stage_dir(ctx: &Context) -> PathBuf {
    let (installation, state_dir) = (ctx.installation(), &ctx.input().state_dir);
    let (cluster, sha256) = (installation.cluster.as_str(), &ctx.plan().package.sha256);
    packages::staging_dir(&installation.server_dir, state_dir, cluster, sha256)
}

/// A control for blocking work, cancelled when the step has to stop.
fn cancellable_control(ctx: &Context) -> IoControl {
    let ctx = ctx.clone();
    IoControl::default().with_cancel(move || ctx.check_cancelled().is_err())
}

/// The same, and it reports progress in bytes out of `total`.
fn reporting_control(ctx: &Context, total: u64) -> IoControl {
    let watched = ctx.clone();
    cancellable_control(ctx)
        .with_progress(move |done| watched.report_progress(done, total, "bytes"))
}

/// Converts a file error; for a cancellation, gives its reason.
fn file_error(ctx: &Context, code: Code, error: &files::Error) -> StepError {
    if matches!(error, files::Error::Stopped) {
        return cancellation_error(ctx);
    }
    let code = if error.is_no_space() { Code::DiskTooSmall } else { code };
    StepError::new(code, error_chain(error))
}

fn package_error(ctx: &Context, error: &packages::Error) -> StepError {
    if matches!(error, packages::Error::Files(files::Error::Stopped)) {
        return cancellation_error(ctx);
    }
    StepError::new(error.code(), error_chain(error))
}

fn backup_error(ctx: &Context, error: &crate::backup::Error) -> StepError {
    if matches!(error, crate::backup::Error::Files(files::Error::Stopped)) {
        return cancellation_error(ctx);
    }
    StepError::new(error.code(), error_chain(error))
}

fn cancellation_error(ctx: &Context) -> StepError {
    ctx.check_cancelled().err().unwrap_or_else(|| {
        StepError::new(Code::Internal, "work was stopped though nobody asked for it")
    })
}

/// Formats node aliases for a message.
fn format_aliases<'a>(nodes: impl IntoIterator<Item = &'a NodeAlias>) -> String {
    nodes.into_iter().map(|alias| format!("`{alias}`")).collect::<Vec<_>>().join(", ")
}

fn is_worker_role(role: NodeRole) -> bool {
    matches!(role, NodeRole::DataNode | NodeRole::ComputeNode)
}
