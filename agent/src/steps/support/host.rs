//! What a step is, and what it works with.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use grayfin_types::{ClusterId, Code, Token, ids::NodeRole, step::Rollback};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    files::{Disk, FileCache, RealDisk},
    io_tracker::TrackedDisk,
    packages::StagedPackage,
    probe::node_control::{LocalNode, NodeControl},
    process::{Helper, Scope, launch::Launcher},
    step_context::{Context, Poller, StepError},
    step_summary::StepSummary,
    steps::support::{
        common::{package_error, stage_dir},
        hooks::traffic::TrafficHooks,
        records::DOWN,
        software::replacement::plan::DigestCache,
    },
};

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

/// The implementation of one row of the step table. The methods are those of [`Executor`].
pub(in crate::steps) trait HostStep {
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

/// How long it may stay unclear which process is which node. A process that was just forked looks
/// like its parent, for milliseconds, or for longer if the machine has no free memory.
const AMBIGUITY_TIMEOUT: Duration = Duration::from_secs(2);

/// The same once nodes were stopped: giving up could keep the host down. A duplicate process of a
/// node, started by a site's watchdog, exits on its own; so does a script that is run with the
/// server's executable.
const AMBIGUITY_TIMEOUT_AFTER_STOP: Duration = Duration::from_secs(60);

/// The real `Executor`. It holds what all steps need: the node clients, the disk and the process
/// launcher.
#[derive(Clone)]
pub struct HostSteps {
    nodes: BTreeMap<ClusterId, Arc<dyn NodeControl>>,
    pub(in crate::steps) disk: Arc<dyn Disk>,
    pub(in crate::steps) launcher: Launcher,
    /// The staged package that was verified last; see [`VerifiedStage`].
    pub(in crate::steps) proven: Arc<Mutex<Option<VerifiedStage>>>,
    pub(in crate::steps) hashed: Arc<DigestCache>,
    /// The file names in the installed version's package, from the dry run.
    pub(in crate::steps) old_names: Arc<FileCache<BTreeSet<PathBuf>>>,
    pub(in crate::steps) traffic: Arc<TrafficHooks>,
}

/// A staged package that the precheck has just verified. The step's own verification reuses this:
/// reading a gigabyte again takes a second, under the lock.
#[derive(Debug)]
pub(in crate::steps) struct VerifiedStage {
    pub(in crate::steps) place: PathBuf,
    pub(crate) token: Token,
    pub(in crate::steps) files: u64,
    pub(in crate::steps) at: Instant,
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
            old_names: Arc::default(),
            traffic: Arc::default(),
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
        Self { traffic: Arc::new(TrafficHooks::new(launcher.clone())), launcher, ..self }
    }

    /// A copy whose disk rejects changes once this call is over.
    pub(in crate::steps) fn for_call(&self, ctx: &Context) -> Self {
        let io_tracker = ctx.io_tracker().clone();
        let installation = Arc::clone(ctx.installation());
        let disk =
            Arc::new(TrackedDisk { disk: Arc::clone(&self.disk), work: io_tracker, installation });
        Self { disk, ..self.clone() }
    }

    /// The nodes of the installation that is worked on.
    pub(crate) fn nodes(&self, ctx: &Context) -> &dyn NodeControl {
        let nodes = self.nodes.get(&ctx.installation().cluster);
        &**nodes.expect("each installation of the configuration has its nodes")
    }

    pub(in crate::steps) fn helper(&self, ctx: &Context) -> Helper {
        let scope = Scope::new(&ctx.input().state_dir, ctx.installation().cluster.as_str());
        Helper::new(self.launcher.clone(), scope)
    }

    /// Opens the staged package of the plan.
    pub(in crate::steps) fn open_staged(
        &self,
        ctx: &Context,
    ) -> Result<Option<StagedPackage>, StepError> {
        let dir = stage_dir(ctx);
        let staged = StagedPackage::open(&*self.disk, &dir).map_err(|e| package_error(ctx, &e))?;
        let expected_digest = &super::common::staging_digest(ctx);
        Ok(staged.filter(|staged| staged.sha256.eq_ignore_ascii_case(expected_digest)))
    }

    /// The nodes of this host whose role matches `is_selected`. A process that was just forked
    /// matches no node, or looks like its parent, so only a lasting ambiguity is an error.
    pub(in crate::steps) async fn local_nodes(
        &self,
        ctx: &Context,
        is_selected: impl Fn(NodeRole) -> bool,
    ) -> Result<Vec<LocalNode>, StepError> {
        let was_stopped = ctx.captured(&DOWN)?.is_some();
        let deadline =
            ctx.now() + if was_stopped { AMBIGUITY_TIMEOUT_AFTER_STOP } else { AMBIGUITY_TIMEOUT };
        let mut poller = Poller::default();

        loop {
            match ctx.with_deadline(self.nodes(ctx).local_nodes(ctx)).await? {
                Ok(nodes) => {
                    return Ok(nodes
                        .into_iter()
                        .filter(|node| is_selected(node.spec.role))
                        .collect());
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
    pub(in crate::steps) async fn log_poller(&self, ctx: &Context) -> Result<Poller, StepError> {
        let nodes = self.local_nodes(ctx, |_| true).await?;
        Ok(Poller::with_log_wakeup(nodes.iter().filter_map(|node| node.log.as_deref())))
    }

    /// The matching nodes of this host that have a process.
    pub(in crate::steps) async fn running_nodes(
        &self,
        ctx: &Context,
        is_selected: impl Fn(NodeRole) -> bool,
    ) -> Result<Vec<LocalNode>, StepError> {
        let mut nodes = self.local_nodes(ctx, is_selected).await?;
        nodes.retain(|node| node.process.is_some());
        Ok(nodes)
    }
}
