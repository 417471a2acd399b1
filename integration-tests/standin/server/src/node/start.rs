//! From a command line to a running node.

mod configured;
mod machines;
mod refusals;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::sync::mpsc;

pub(crate) use self::configured::effective;
use self::configured::{configure, node_paths, timing};
use self::machines::{start_controller, start_member};
use self::refusals::{check_cache_sizes, check_init_script, check_license, refuse_by_fault};
use super::Node;
use super::log::Log;
use super::session::Sessions;
use super::shared::Shared;
use crate::config::{Role, Site};
use crate::faults::Kind;
use crate::functions::memory::Memory;
use crate::options::Options;
use crate::package::trailer::Trailer;
use crate::quirks::Quirk;
use crate::store;
use crate::version::Version;

/// Why a node does not start: for its log and its standard error.
#[derive(Debug)]
pub(crate) struct StartError(pub(crate) String);

impl<E: std::error::Error> From<E> for StartError {
    fn from(error: E) -> Self {
        Self(error.to_string())
    }
}

/// A node that runs, and what ends it.
pub(crate) struct Started {
    pub(crate) node: Arc<Node>,
    pub(crate) failed: mpsc::UnboundedReceiver<store::Error>,
}

/// Starts the node that the command line asks for.
pub(crate) async fn start(options: &Options, trailer: Trailer) -> Result<Started, StartError> {
    let work = std::env::current_dir()?;
    let version: Version = trailer.version.parse()?;
    let log = Log::open(&work.join(&options.log_file), options.log_to, &version)?;
    let started = start_logged(options, trailer, work.clone(), log).await;
    if let Err(refused) = &started
        && let Ok(log) = Log::open(&work.join(&options.log_file), options.log_to, &version)
    {
        log.error(&refused.0);
        log.shutdown();
    }
    started
}

async fn start_logged(
    options: &Options,
    trailer: Trailer,
    work: PathBuf,
    log: Log,
) -> Result<Started, StartError> {
    log.info(&format!(
        "This is a test double that stands in for DolphinDB {}; it is not DolphinDB.",
        trailer.version_line()
    ));
    let version: Version = trailer.version.parse()?;
    let mut configured = configure(options, &work)?;
    let log = log.with_level(configured.settings.get("logLevel"));
    let places = node_paths(options, &configured, work)?;
    refuse_by_fault(&places.own, &version)?;
    configured.apply_line_order(options, &places, &version)?;
    check_cache_sizes(options.mode, &configured.settings, &version)?;
    let license =
        check_license(&places.server, &version, &configured.settings, configured.files.as_ref())?;
    check_init_script(options, &configured.settings, &places, &version)?;
    let listener = bind(&configured.site).await?;
    let (scale, timing) = timing(&configured.settings, &version)?;
    let shared = Arc::new(Shared::new(
        (options.mode, configured.site.clone()),
        (version, trailer),
        license,
        places,
        log,
        (scale, timing),
        configured.settings.clone(),
        (configured.ha, configured.controllers.clone()),
    ));
    if shared.faults.get(Kind::ReadNewerPatch).is_some() {
        store::lines::accept_newer_patch();
    }
    let (failures, failed) = mpsc::unbounded_channel();
    let ready = Arc::new(AtomicBool::new(false));
    let brain = match options.mode {
        Role::Controller => start_controller(&shared, configured.files, failures)?,
        Role::DdbAgent | Role::ComputeNode | Role::DataNode => {
            start_member(&shared, &ready, failures)?
        }
    };
    let (sessions, memory) = (Sessions::default(), Memory::load(&shared)?);
    let node = Arc::new(Node { shared, brain, sessions, memory, ready });
    let left = super::inserts::left_by_last_run(&node.shared.places.own);
    tokio::spawn(super::server::serve(Arc::clone(&node), listener));
    super::housekeeping::start(&node, left);
    Ok(Started { node, failed })
}

async fn bind(site: &Site) -> Result<TcpListener, StartError> {
    // Binds with SO_REUSEADDR, so that only a living process is in the way.
    TcpListener::bind(site.address()).await.map_err(|error| {
        let code = error.raw_os_error().unwrap_or(0);
        StartError(format!(
            "Failed to bind the socket on port {} with error code {code}",
            site.port
        ))
    })
}

/// The last marker of a start, in the words of the version; then a fault may end it again.
pub(crate) fn log_complete(shared: &Shared) {
    shared.log.info(if shared.has(Quirk::RewordedStartMarker) {
        "All services are up."
    } else if shared.version.has_new_markers() {
        "Job scheduler initialization completed."
    } else {
        "Job schedule initialized successfully."
    });
    let delay_ms = shared.faults.get(Kind::StartThenDie).and_then(|argument| {
        let (ms, version) = argument.split_once(' ').unwrap_or((&argument, ""));
        (version.is_empty() || version == shared.version.to_string())
            .then(|| ms.parse().unwrap_or(0))
    });
    if let Some(ms) = delay_ms {
        shared.runtime.spawn(async move {
            tokio::time::sleep(Duration::from_millis(ms)).await;
            super::stop::die();
        });
    }
}
