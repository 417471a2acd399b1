//! Automatic package distribution: the leader announces the available packages, and those that this
//! host may need are downloaded into its package directories, long before a rollout.

use std::{
    fs::Metadata,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use grayfin_agent_core::host_sequence::Phase;
use grayfin_proto::{
    MESSAGE_MAX,
    v1::{PackageFile, PackageGet, PackageWanted, packages_client::PackagesClient},
    wire::documents,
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
    coordinator_client::{ActiveSession, CoordinatorClient},
    files::PathExt,
    packages::{FetchError, FetchedPackages, PackageToFetch, PartialDownload, local_platform},
};

/// The timeout for one piece of a package; the sender may queue the request.
const PIECE_MAX: Duration = Duration::from_secs(30);

/// The minimum backoff before a piece that did not arrive is requested again.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(50);

/// The interval between scans of the directories: a file may have been removed, or disk space
/// freed.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The minimum interval between progress reports.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// The packages on offer, and the state of their downloads.
#[derive(Debug, Default)]
pub(super) struct Downloads {
    /// The leader's latest offer; `None` before the first.
    offers: watch::Sender<Option<Vec<PackageWanted>>>,
    transfers: watch::Sender<Vec<PackageTransfer>>,
    /// Serializes downloads.
    download_lock: tokio::sync::Mutex<()>,
}

impl Downloads {
    fn set_state(&self, cluster: &ClusterId, file: &str, state: TransferState) {
        self.transfers.send_if_modified(|transfers| {
            let existing =
                transfers.iter_mut().find(|it| &it.cluster == cluster && it.file == file);
            match existing {
                Some(transfer) if transfer.transfer_state == state => return false,
                Some(transfer) => transfer.transfer_state = state,
                None => {
                    let cluster = cluster.clone();
                    let file = file.to_owned();
                    transfers.push(PackageTransfer { cluster, file, transfer_state: state });
                }
            }
            true
        });
    }
}

/// Exchanges package offers and transfer states with the leader. Runs forever.
pub(super) async fn follow_offers(link: Arc<CoordinatorClient>) {
    let mut sessions = link.watch_session();
    loop {
        let Ok(session) = sessions.wait_for(Option::is_some).await.map(|it| it.clone()) else {
            return;
        };
        let Some(session) = session else { continue };

        let id = session.id;
        let session_change =
            sessions.wait_for(|current| current.as_ref().map(|it| it.id) != Some(id));
        let status = tokio::select! {
            result = run_offer_stream(&link.downloads, session) => result,
            other = session_change => {
                drop(other);
                continue;
            }
        };
        tracing::debug!(why = status.message(), "packages are not followed");
        tokio::time::sleep(REPORT_INTERVAL).await;
    }
}

/// Receives package offers and sends transfer states until the stream ends. Returns why it ended.
async fn run_offer_stream(downloads: &Downloads, session: ActiveSession) -> Status {
    let (sender, receiver) = mpsc::channel(1);
    let mut client = PackagesClient::new(session.channel);
    let mut offers = match client.follow(ReceiverStream::new(receiver)).await {
        Ok(stream) => stream.into_inner(),
        Err(status) => return status,
    };

    let mut transfers = downloads.transfers.subscribe();
    transfers.mark_changed();
    loop {
        tokio::select! {
            message = offers.message() => match message {
                Ok(Some(all)) => drop(downloads.offers.send_replace(Some(all.packages))),
                Ok(None) => return Status::unavailable("the coordinator closed the stream"),
                Err(status) => return status,
            },
            changed = transfers.changed() => {
                // `changed` is never an error, because the sender lives as long as the link.
                drop(changed);
                tokio::time::sleep(REPORT_INTERVAL).await;
                let now = transfers.borrow_and_update().clone();
                if sender.send(documents::to_document(&now)).await.is_err() {
                    return Status::unavailable("the coordinator does not listen any more");
                }
            }
        }
    }
}

/// Downloads the packages that are offered and needed. Runs forever.
pub(super) async fn download_loop(link: Arc<CoordinatorClient>) {
    let mut offers = link.downloads.offers.subscribe();
    let store = FetchedPackages::new(&link.settings.state_dir);
    loop {
        let latest_offers = offers.borrow_and_update().clone();
        if let Some(latest_offers) = latest_offers {
            remove_withdrawn(&link, &store, latest_offers.clone()).await;
            for offer in latest_offers {
                sync_package(&link, &store, offer).await;
            }
        }
        // Wait for new offers or the next periodic check. The channel stays open with the link.
        drop(timeout(POLL_INTERVAL, offers.changed()).await);
    }
}

/// Removes packages that are no longer offered. Not while a lock is open: its sequence may need
/// them.
async fn remove_withdrawn(
    link: &CoordinatorClient,
    store: &FetchedPackages,
    offers: Vec<PackageWanted>,
) {
    link.downloads.transfers.send_if_modified(|transfers| {
        let count_before = transfers.len();
        transfers.retain(|transfer| {
            offers.iter().any(|offer| {
                offer.cluster == transfer.cluster.as_str()
                    && offer.package.as_ref().is_some_and(|package| package.file == transfer.file)
            })
        });
        transfers.len() != count_before
    });

    if is_locked(link) {
        return;
    }
    let _guard = link.downloads.download_lock.lock().await;
    let folders: Vec<PathBuf> =
        link.settings.installations.iter().map(|it| it.package_dir.clone()).collect();
    let store = store.clone();
    let clean_up = move || {
        let is_offered = |file: &str, hash_prefix: &str| {
            let mut packages = offers.iter().filter_map(|offer| offer.package.as_ref());
            packages.any(|package| package.file == file && package.sha256.starts_with(hash_prefix))
        };
        store.clean_up(&folders, &is_offered);
    };
    if let Err(error) = tokio::task::spawn_blocking(clean_up).await {
        tracing::warn!(%error, "cannot remove old packages");
    }
}

fn is_locked(link: &CoordinatorClient) -> bool {
    link.ledger.state(|state| state.open_token().is_some())
}

/// A halted host keeps its lock, and may need a package with the fix.
fn is_sequence_running(link: &CoordinatorClient) -> bool {
    link.ledger.state(|state| {
        state.lock.as_ref().is_some_and(|lock| !matches!(lock.phase, Phase::Ended(_)))
    })
}

/// Checks one package, and downloads it if it is needed here.
async fn sync_package(link: &CoordinatorClient, store: &FetchedPackages, offer: PackageWanted) {
    let Ok(cluster) = offer.cluster.parse::<ClusterId>() else { return };
    let (Some(installation), Some(package)) = (link.settings.installation(&cluster), offer.package)
    else {
        return;
    };
    // A valid package name cannot escape the directory.
    let Some((platform, _)) = parse_added_name(&package.file) else { return };
    let report = |state| link.downloads.set_state(&cluster, &package.file, state);
    if platform != local_platform() {
        return report(TransferState::OtherPlatform);
    }

    let target = installation.package_dir.join(&package.file);
    // The directory may be on a network volume that hangs.
    match file_metadata(&target).await {
        Some(metadata) if metadata.is_file() && metadata.len() == package.bytes => {
            return report(TransferState::Present);
        }
        Some(metadata) => {
            let why = format!(
                "`{}` has {} bytes, and the package that was added has {}: remove it, and the \
                 right one comes",
                target.display(),
                metadata.len(),
                package.bytes
            );
            return report(TransferState::Stuck { why });
        }
        None if !offer.needed => return,
        None => {}
    }

    let PackageFile { file, sha256, bytes } = package.clone();
    let request = PackageToFetch { file, sha256, bytes, free_floor_bytes: offer.free_floor_bytes };
    let on_progress = |bytes| {
        report(TransferState::InTransit { bytes });
        !is_sequence_running(link)
    };
    match download(link, store, &request, &target, &on_progress).await {
        Ok(()) => report(TransferState::Present),
        Err(FetchError { why, lasts: true, .. }) => {
            tracing::warn!(file = request.file, why, "the package cannot be fetched");
            report(TransferState::Stuck { why });
        }
        Err(error) => tracing::info!(file = request.file, why = error.why, "later"),
    }
}

/// Downloads a package, resuming a partial download. `on_progress` receives the byte count so far,
/// and cancels by returning false.
pub(super) async fn download(
    link: &CoordinatorClient,
    store: &FetchedPackages,
    request: &PackageToFetch,
    target: &Path,
    on_progress: &(dyn Fn(u64) -> bool + Sync),
) -> Result<(), FetchError> {
    let _guard = link.downloads.download_lock.lock().await;
    if file_metadata(target).await.is_some_and(|metadata| metadata.is_file()) {
        return Ok(());
    }

    let path = target.to_path_buf();
    let package = request.clone();
    let mut partial = run_blocking(move || PartialDownload::open(&path, &package)).await?;
    while !partial.is_complete() {
        if !on_progress(partial.received_bytes()) {
            return Err(FetchError::transient("this host is being worked on"));
        }
        let data = fetch_piece(link, request, partial.received_bytes()).await?;
        if !data.is_empty() {
            partial = run_blocking(move || partial.append_chunk(&data).map(|()| partial)).await?;
        }
    }

    let store = store.clone();
    run_blocking(move || partial.finish(&store)).await?;
    tracing::info!(file = request.file, bytes = request.bytes, "the package has arrived");
    Ok(())
}

/// Requests the next piece. Returns no bytes, after a delay, if others are served first.
async fn fetch_piece(
    link: &CoordinatorClient,
    package: &PackageToFetch,
    offset: u64,
) -> Result<Vec<u8>, FetchError> {
    let session = link.watch_session().borrow().clone();
    let session = session.ok_or_else(|| {
        FetchError::transient("no coordinator is connected to fetch the package from")
    })?;

    let PackageToFetch { file, sha256, bytes, .. } = package.clone();
    let request = PackageGet { package: Some(PackageFile { file, sha256, bytes }), offset };
    let mut client = PackagesClient::new(session.channel).max_decoding_message_size(MESSAGE_MAX);
    let response = timeout(PIECE_MAX, client.get(request)).await;
    let response =
        response.map_err(|_| FetchError::transient("the coordinator does not answer in time"))?;
    let piece = match response {
        Ok(piece) => piece.into_inner(),
        Err(status) => return Err(FetchError::transient(status.message())),
    };

    if piece.data.is_empty() {
        let retry_delay = Duration::from_millis(piece.again_ms.into());
        tokio::time::sleep(retry_delay.clamp(RETRY_DELAY_MIN, PIECE_MAX)).await;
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
    let result = tokio::task::spawn_blocking(work).await;
    result.unwrap_or_else(|e| {
        Err(FetchError::permanent(Code::Internal, format!("it broke off: {e}")))
    })
}
