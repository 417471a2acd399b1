//! The running host agent: locks, ledger, loops. Stopping it, in whatever way, stops no DolphinDB
//! node and releases nothing.

use std::{io, path::PathBuf, sync::Arc, time::Duration};

use grayfin_proto::{net::dial, v1};
use grayfin_types::{Code, Generation};
use tokio::{sync::mpsc, time::Instant};

use crate::{
    config::AgentConfig,
    coordinator_client::{Canary, CanaryLoop, CoordinatorClient},
    files::{RealDisk, create_dirs_durably},
    host_sequence::{FatalError, Runner, RunnerContext},
    ledger::{self, Ledger, Locks},
    probe::FactSource,
    step_context::Coordination,
    steps::Executor,
    threads::run_blocking,
};

/// Why the host agent exited.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("make the state directory `{folder}`")]
    StateDir {
        /// The directory that could not be created.
        folder: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The boot id cannot be read; without it a reboot in the middle of a sequence would go
    /// unnoticed.
    #[error("read the boot id from /proc")]
    Boot(#[source] io::Error),
    /// The ledger cannot be used.
    #[error(transparent)]
    Ledger(#[from] ledger::Error),
    /// A loop cannot continue.
    #[error(transparent)]
    Fatal(#[from] FatalError),
}

impl Error {
    /// The error code, which has its own documentation page.
    pub fn code(&self) -> Code {
        match self {
            Self::StateDir { .. } => Code::ConfigUnreadable,
            Self::Boot(_) => Code::FactUnknown,
            Self::Ledger(e) | Self::Fatal(FatalError::Ledger(e)) => e.code(),
            Self::Fatal(FatalError::Folder { .. }) => Code::DiskTooSmall,
            Self::Fatal(FatalError::Unconfigured { .. }) => Code::ConfigUnreadable,
            Self::Fatal(FatalError::Panic(_)) => Code::Internal,
        }
    }
}

/// How long a host agent waits for another one's locks. One that was killed may take a moment to be
/// gone: the kernel releases its locks when its last thread has exited.
const LOCK_PATIENCE: Duration = Duration::from_secs(3);
/// The delay between retries.
const LOCK_PAUSE: Duration = Duration::from_millis(50);

/// Takes the locks; the error says who holds them.
async fn take_locks(settings: &AgentConfig) -> Result<Locks, ledger::Error> {
    let deadline = Instant::now() + LOCK_PATIENCE;
    loop {
        let folders = settings.installations.iter().map(|i| i.server_dir.as_path());
        match run_blocking(|| Locks::acquire(&settings.state_dir, folders)) {
            Err(ledger::Error::Locked { .. }) if Instant::now() < deadline => {
                tokio::time::sleep(LOCK_PAUSE).await;
            }
            result => return result,
        }
    }
}

/// The host agent's effectful parts; tests inject doubles.
#[derive(Debug)]
pub struct Backends<E, L, C> {
    /// Executes steps.
    pub executor: Arc<E>,
    /// Observes the host and its nodes.
    pub prober: Arc<L>,
    /// Creates the canary, given the ledger and the channel for its transient reports.
    pub canary: C,
}

/// Runs the host agent. Returns only with an error, or when a loop has exited.
pub async fn serve<E, L, C, M>(
    settings: Arc<AgentConfig>,
    generation: Generation,
    backends: Backends<E, L, M>,
) -> Result<(), Error>
where
    E: Executor,
    L: FactSource,
    C: Canary,
    M: FnOnce(&Arc<Ledger>, mpsc::Sender<v1::CanaryReport>) -> C,
{
    run_blocking(|| create_dirs_durably(&RealDisk, &settings.state_dir, 0o700))
        .map_err(|e| Error::StateDir { folder: settings.state_dir.clone(), source: e.into() })?;
    let locks = Arc::new(take_locks(&settings).await?);
    let boot_id = grayfin_proto::util::boot::boot_id().map_err(Error::Boot)?;

    let mark_dirs = settings.installations.iter().map(|i| i.backup_dir.clone());
    let ledger = run_blocking(|| Ledger::open(&settings.state_dir, &settings.host))?;
    let ledger = Arc::new(run_blocking(|| ledger.with_high_water_marks(mark_dirs, generation)));
    tracing::info!(
        host = %settings.host, config = %settings.file.display(), %generation, boot_id,
        version = env!("CARGO_PKG_VERSION"), ledger = %ledger.id(), position = ledger.position(),
        open_lock = ?ledger.state(|state| state.open_token().map(|token| token.0)),
        "host agent started"
    );

    // No outgoing connection may take the port of a node that is down, not even the first one.
    let node_ports = ledger.state(|state| {
        let plan = state.lock.as_ref().and_then(|lock| lock.plan.host(&settings.host));
        plan.map(|plan| plan.nodes.iter().map(|node| node.port).collect::<Vec<_>>())
    });
    dial::avoid_ports(node_ports.unwrap_or_default());

    let (link, link_loop) = CoordinatorClient::new(
        Arc::clone(&settings),
        Arc::clone(&ledger),
        generation,
        boot_id.clone(),
        backends.executor.traffic_hooks(),
    );
    let canary = Arc::new((backends.canary)(&ledger, link.canary_sender()));

    let context = RunnerContext {
        executor: backends.executor,
        locks,
        ledger,
        settings,
        boot_id,
        passing: link.transient_sender(),
        trust: link.watch_trust(),
        readmission_request: link.watch_readmission(),
    };
    let runner = Runner::new(context, Arc::clone(&link) as Arc<dyn Coordination>)?;

    // The canary gets its own task, so that waiting for its journals does not stall the link.
    let mut canary_task = tokio::task::JoinSet::new();
    canary_task.spawn(CanaryLoop::new(canary, link).run());
    tokio::select! {
        result = runner.run() => result.map_err(Error::from),
        result = link_loop.run(backends.prober) => result.map_err(Error::from),
        Some(result) = canary_task.join_next() => match result {
            Ok(result) => result.map_err(Error::from),
            Err(e) if e.is_panic() => std::panic::resume_unwind(e.into_panic()),
            Err(_) => Ok(()),
        },
    }
}
