//! Automatic package distribution: the leader announces the available packages, and those that this host may need are
//! downloaded into its package directories, long before a rollout.

use std::{
    fs::Metadata,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use grayfin_agent_core::host_sequence::Phase;
use grayfin_proto::{
    MESSAGE_MAX, documents,
    v1::{PackageFile, PackageGet, PackageWanted, packages_client::PackagesClient},
};
use grayfin_types::{
    ClusterId, Code,
    packages::{PackageTransfer, TransferState, parse_added_name},
};
use tokio::{
    sync::{mpsc, watch},
    time::timeout,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::{
    coordinator_client::{ActiveSession, Link},
    files::PathExt,
    legacy,
    packages::{FetchError, FetchedPackages, PackageToFetch, PartialDownload, local_platform},
};

/// The timeout for one piece of a package; the sender may queue the request.
const PIECE_MAX: Duration = Duration::from_secs(30);

/// The minimum backoff before a piece that did not arrive is requested again.
const AGAIN_MIN: Duration = Duration::from_millis(50);

/// The interval between scans of the directories: a file may have been removed, or disk space freed.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// The minimum interval between progress reports.
const SAY_EVERY: Duration = Duration::from_millis(500);

/// The packages on offer, and the state of their downloads.
#[derive(Debug, Default)]
pub(super) struct Downloads {
    /// The leader's latest offer; `None` before the first.
    offered: watch::Sender<Option<Vec<PackageWanted>>>,
    arrivals: watch::Sender<Vec<PackageTransfer>>,
    /// Serializes downloads.
    turn: tokio::sync::Mutex<()>,
}

impl Downloads {
    fn set_state(&self, cluster: &ClusterId, file: &str, arrival: TransferState) {
        self.arrivals.send_if_modified(|all| {
            let known = all.iter_mut().find(|one| &one.cluster == cluster && one.file == file);
            match known {
                Some(known) if known.arrival == arrival => return false,
                Some(known) => known.arrival = arrival,
                None => {
                    let (cluster, file) = (cluster.clone(), file.to_owned());
                    all.push(PackageTransfer { cluster, file, arrival });
                }
            }
            true
        });
    }
}

/// Exchanges package offers and transfer states with the leader. Runs forever.
pub(super) async fn follow_offers(link: Arc<Link>) {
    let mut connected = link.watch_session();
    loop {
        let Ok(session) = connected.wait_for(Option::is_some).await.map(|it| it.clone()) else {
            return;
        };
        let Some(session) = session else { continue };
        let id = session.id;
        let another = connected.wait_for(|now| now.as_ref().map(|it| it.id) != Some(id));
        let ended = tokio::select! {
            ended = run_offer_stream(&link.travels, session) => ended,
            other = another => {
                drop(other);
                continue;
            }
        };
        tracing::debug!(why = ended.message(), "packages are not followed");
        tokio::time::sleep(legacy::packages_backoff(&ended).unwrap_or(SAY_EVERY)).await;
    }
}

async fn run_offer_stream(travels: &Downloads, session: ActiveSession) -> Status {
    let (say, said) = mpsc::channel(1);
    let mut client = PackagesClient::new(session.channel);
    let mut offered = match client.follow(ReceiverStream::new(said)).await {
        Ok(stream) => stream.into_inner(),
        Err(status) => return status,
    };
    let mut arrivals = travels.arrivals.subscribe();
    arrivals.mark_changed();
    loop {
        tokio::select! {
            message = offered.message() => match message {
                Ok(Some(all)) => drop(travels.offered.send_replace(Some(all.packages))),
                Ok(None) => return Status::unavailable("the coordinator closed the stream"),
                Err(status) => return status,
            },
            changed = arrivals.changed() => {
                // The sender lives as long as the link.
                drop(changed);
                tokio::time::sleep(SAY_EVERY).await;
                let now = arrivals.borrow_and_update().clone();
                if say.send(documents::to_document(&now)).await.is_err() {
                    return Status::unavailable("the coordinator does not listen any more");
                }
            }
        }
    }
}

/// Downloads the packages that are offered and needed. Runs forever.
pub(super) async fn download_loop(link: Arc<Link>) {
    let mut offered = link.travels.offered.subscribe();
    let fetched = FetchedPackages::new(&link.settings.state_dir);
    loop {
        let all = offered.borrow_and_update().clone();
        if let Some(all) = all {
            remove_withdrawn(&link, &fetched, all.clone()).await;
            for wanted in all {
                sync_package(&link, &fetched, wanted).await;
            }
        }
        // Its sender lives as long as the link.
        drop(timeout(LOOK_EVERY, offered.changed()).await);
    }
}

/// Removes packages that are no longer offered. Not while a lock is open: its sequence may need them.
async fn remove_withdrawn(link: &Link, fetched: &FetchedPackages, offered: Vec<PackageWanted>) {
    link.travels.arrivals.send_if_modified(|all| {
        let before = all.len();
        all.retain(|one| {
            offered.iter().any(|wanted| {
                wanted.cluster == one.cluster.as_str()
                    && wanted.package.as_ref().is_some_and(|package| package.file == one.file)
            })
        });
        all.len() != before
    });
    if is_locked(link) {
        return;
    }
    let _turn = link.travels.turn.lock().await;
    let folders: Vec<PathBuf> =
        link.settings.installations.iter().map(|it| it.package_dir.clone()).collect();
    let fetched = fetched.clone();
    let work = move || {
        let known = |file: &str, digits: &str| {
            let mut packages = offered.iter().filter_map(|wanted| wanted.package.as_ref());
            packages.any(|package| package.file == file && package.sha256.starts_with(digits))
        };
        fetched.clean_up(&folders, &known);
    };
    if let Err(error) = tokio::task::spawn_blocking(work).await {
        tracing::warn!(%error, "cannot remove old packages");
    }
}

fn is_locked(link: &Link) -> bool {
    link.ledger.state(|state| state.open_token().is_some())
}

/// A halted host keeps its lock, and may need a package with the fix.
fn is_sequence_running(link: &Link) -> bool {
    link.ledger.state(|state| {
        state.lock.as_ref().is_some_and(|lock| !matches!(lock.phase, Phase::Ended(_)))
    })
}

/// Checks one package, and downloads it if it is needed here.
async fn sync_package(link: &Link, fetched: &FetchedPackages, wanted: PackageWanted) {
    let Ok(cluster) = wanted.cluster.parse::<ClusterId>() else { return };
    let (Some(installation), Some(package)) =
        (link.settings.installation(&cluster), wanted.package)
    else {
        return;
    };
    // A valid package name cannot escape the directory.
    let Some((platform, _)) = parse_added_name(&package.file) else { return };
    let say = |arrival| link.travels.set_state(&cluster, &package.file, arrival);
    if platform != local_platform() {
        return say(TransferState::OtherPlatform);
    }
    let target = installation.package_dir.join(&package.file);
    // The directory may be on a network volume that hangs.
    match file_metadata(&target).await {
        Some(found) if found.is_file() && found.len() == package.bytes => {
            return say(TransferState::Present);
        }
        Some(found) => {
            let why = format!(
                "`{}` has {} bytes, and the package that was added has {}: remove it, and the right one comes",
                target.display(),
                found.len(),
                package.bytes
            );
            return say(TransferState::Stuck { why });
        }
        None if !wanted.needed => return,
        None => {}
    }
    let PackageFile { file, sha256, bytes } = package.clone();
    let wanted = PackageToFetch { file, sha256, bytes, free_floor_bytes: wanted.free_floor_bytes };
    let goes_on = |bytes| {
        say(TransferState::InTransit { bytes });
        !is_sequence_running(link)
    };
    match download(link, fetched, &wanted, &target, &goes_on).await {
        Ok(()) => say(TransferState::Present),
        Err(FetchError { why, lasts: true, .. }) => {
            tracing::warn!(file = wanted.file, why, "the package cannot be fetched");
            say(TransferState::Stuck { why });
        }
        Err(trouble) => tracing::info!(file = wanted.file, why = trouble.why, "later"),
    }
}

/// Downloads a package, resuming a partial download. `goes_on` receives the byte count so far, and cancels by returning
/// false.
pub(super) async fn download(
    link: &Link,
    fetched: &FetchedPackages,
    wanted: &PackageToFetch,
    target: &Path,
    goes_on: &(dyn Fn(u64) -> bool + Sync),
) -> Result<(), FetchError> {
    let _turn = link.travels.turn.lock().await;
    if file_metadata(target).await.is_some_and(|found| found.is_file()) {
        return Ok(());
    }
    let (goal, what) = (target.to_path_buf(), wanted.clone());
    let mut part = run_blocking(move || PartialDownload::open(&goal, &what)).await?;
    while !part.is_complete() {
        if !goes_on(part.received_bytes()) {
            return Err(FetchError::transient("this host is being worked on"));
        }
        let data = fetch_piece(link, wanted, part.received_bytes()).await?;
        if !data.is_empty() {
            part = run_blocking(move || part.append_chunk(&data).map(|()| part)).await?;
        }
    }
    let fetched = fetched.clone();
    run_blocking(move || part.finish(&fetched)).await?;
    tracing::info!(file = wanted.file, bytes = wanted.bytes, "the package has arrived");
    Ok(())
}

/// Requests the next piece. Returns no bytes, after a delay, if others are served first.
async fn fetch_piece(
    link: &Link,
    wanted: &PackageToFetch,
    offset: u64,
) -> Result<Vec<u8>, FetchError> {
    let session = link.watch_session().borrow().clone();
    let session = session.ok_or_else(|| {
        FetchError::transient("no coordinator is connected to fetch the package from")
    })?;
    let PackageToFetch { file, sha256, bytes, .. } = wanted.clone();
    let asked = PackageGet { package: Some(PackageFile { file, sha256, bytes }), offset };
    let mut client = PackagesClient::new(session.channel).max_decoding_message_size(MESSAGE_MAX);
    let answer = timeout(PIECE_MAX, client.get(asked)).await;
    let answer =
        answer.map_err(|_| FetchError::transient("the coordinator does not answer in time"))?;
    let piece = match answer {
        Ok(piece) => piece.into_inner(),
        Err(status) => return Err(FetchError::transient(legacy::explain_failed_fetch(&status))),
    };
    if piece.data.is_empty() {
        let again = Duration::from_millis(piece.again_ms.into());
        tokio::time::sleep(again.clamp(AGAIN_MIN, PIECE_MAX)).await;
    }
    Ok(piece.data)
}

async fn file_metadata(path: &Path) -> Option<Metadata> {
    let path = path.to_owned();
    run_blocking(move || Ok(path.stat().ok())).await.ok().flatten()
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, FetchError> + Send + 'static,
) -> Result<T, FetchError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or_else(|e| {
        Err(FetchError::permanent(Code::Internal, format!("it broke off: {e}")))
    })
}
