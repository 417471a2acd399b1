//! The package service: operators upload packages; coordinators and host agents fetch them.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use grayfin_coordinator_core::{
    Cmd,
    packages::{offers_for, package_lines},
    state::{
        PackageRecord,
        commands::{PackageAction, PackageRequest},
    },
};
use grayfin_proto::{
    MESSAGE_MAX,
    net::server::CallSlot,
    tls::certificates::{self, Identity},
    v1::{
        ControlResponse, Document, Empty, PackageChangeRequest, PackageFile, PackageGet,
        PackageHeld, PackagePiece, PackagePut, PackageReceived, PackageWanted, PackagesHeld,
        PackagesWanted, packages_client::PackagesClient, packages_server::Packages,
    },
    wire::documents,
};
use grayfin_types::{
    Code, HostId,
    packages::{CoordinatorCopy, PackageInfo, PackageTransfer},
    text::millis,
};
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{MissedTickBehavior, interval},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming, transport::Channel};

use crate::{
    auth::{self, READ_MAX, check_reason, check_request_id, control_answer, slot_of},
    context::{
        CoordinatorContext,
        package_store::{Error, PackageStore, chunk_size_for},
    },
    coordinators::{require_leader, revoked_certificates},
    raft::Member,
};

/// The timeout for fetching a missing chunk from another coordinator. The host agent waits 30 s,
/// and there may be two to ask.
const PROXY_TIMEOUT: Duration = Duration::from_secs(10);

/// The `Packages` service of this coordinator.
#[derive(Debug, Clone)]
pub(crate) struct PackageService {
    ctx: Arc<CoordinatorContext>,
    /// The coordinator that last supplied a missing chunk: it is asked first.
    last_supplier: Arc<AtomicU64>,
}

fn error_status(error: &Error) -> Status {
    let kind = match error {
        Error::Bad(_) | Error::TooLarge { .. } => tonic::Code::InvalidArgument,
        Error::Missing(_) => tonic::Code::NotFound,
        Error::NoRoom { .. } | Error::Differs { .. } | Error::Io { .. } => {
            tonic::Code::FailedPrecondition
        }
    };
    auth::status_with(error.code(), kind, &error.describe())
}

fn require_package(package: Option<PackageFile>) -> Result<PackageFile, Status> {
    let missing = || Error::Bad("the package is not named".to_owned());
    package.ok_or_else(|| error_status(&missing()))
}

impl PackageService {
    pub(crate) fn new(ctx: Arc<CoordinatorContext>) -> Self {
        Self { ctx, last_supplier: Arc::default() }
    }

    /// Refuses a different package of the same name, which must be removed first, so that a name is
    /// unambiguous. Returns whether this very package was already added.
    fn check_name_conflict(&self, package: &PackageFile) -> Result<bool, Status> {
        let state = self.ctx.store.state();
        let Some(existing) = state.packages.get(&package.file) else { return Ok(false) };
        if existing.sha256 == package.sha256 {
            return Ok(true);
        }
        let why = format!(
            "another `{0}` was added before, with SHA-256 {1}: `grayfin package remove {0}` first",
            package.file, existing.sha256
        );
        Err(auth::status_with(Code::PackageDiffers, tonic::Code::FailedPrecondition, &why))
    }

    async fn propose_change(
        &self,
        certificate: &str,
        request: PackageRequest,
    ) -> Result<ControlResponse, Status> {
        tracing::info!(file = request.file, by = request.by, what = ?request.what, "operator's request");
        let result = self.ctx.store.propose_signed(certificate, Cmd::Package(request)).await;
        result.map(control_answer).map_err(|e| auth::refusal_status(&e))
    }

    /// Adds how much of each package each coordinator has.
    async fn add_coordinator_copies(&self, lines: &mut [PackageInfo]) {
        let local_id = self.ctx.store.id();
        let mut tasks = JoinSet::new();
        for member in self.ctx.store.members() {
            let local_inventory = (member.id == local_id).then(|| self.held());
            let ctx = Arc::clone(&self.ctx);
            tasks.spawn(async move {
                let inventory = match local_inventory {
                    Some(inventory) => Ok(inventory),
                    None => query_peer_packages(&ctx, &member).await,
                };
                (member.id, inventory)
            });
        }

        let mut inventories = tasks.join_all().await;
        inventories.sort_by_key(|(id, _)| *id);
        for (id, inventory) in &inventories {
            for line in &mut *lines {
                let copy = coordinator_copy(*id, inventory.as_ref(), line);
                line.coordinators.push(copy);
            }
        }
    }

    fn held(&self) -> PackagesHeld {
        let state = self.ctx.store.state();
        let packages = state.packages.iter().map(|(file, record)| {
            let package = to_package_file(file, record);
            let received = self.ctx.package_store.received_bytes(&package);
            let why = self.ctx.package_store.fetch_error(&package);
            PackageHeld { package: Some(package), received, why }
        });
        PackagesHeld { packages: packages.collect() }
    }

    /// Proxies a chunk from another coordinator to a host agent. The leader may lack the disk space
    /// for a package, or have lost it, and host agents know no other coordinator.
    async fn proxy_chunk(
        &self,
        package: PackageFile,
        offset: u64,
    ) -> Result<Response<PackagePiece>, Status> {
        // This costs more than a local read, even if nobody has the package, so it is rate-limited
        // too.
        let chunk_size = chunk_size_for(self.ctx.store.state().hosts.len());
        match self.ctx.package_store.reserve_bandwidth(Instant::now(), chunk_size) {
            Ok(delay) => tokio::time::sleep(delay).await,
            Err(delay) => return Ok(retry_after(delay)),
        }

        let not_found = error_status(&Error::Missing(package.file.clone()));
        let request = PackageGet { package: Some(package), offset };
        let local_id = self.ctx.store.id();
        let preferred = self.last_supplier.load(Ordering::Relaxed);
        let mut peers = self.ctx.store.members();
        peers.retain(|member| member.id != local_id);
        // The peer that supplied the last chunk is asked first.
        peers.sort_by_key(|member| member.id != preferred);

        for member in peers {
            let Ok(channel) = channel_to(&self.ctx, &member.address) else { continue };
            let mut client = PackagesClient::new(channel).max_decoding_message_size(MESSAGE_MAX);
            let result = tokio::time::timeout(PROXY_TIMEOUT, client.get(request.clone())).await;
            if let Ok(Ok(piece)) = result {
                self.last_supplier.store(member.id, Ordering::Relaxed);
                return Ok(Response::new(piece.into_inner()));
            }
        }
        Err(not_found)
    }
}

/// Tells the caller to retry after this delay: others are served first.
fn retry_after(delay: Duration) -> Response<PackagePiece> {
    let again_ms = u32::try_from(millis(delay)).unwrap_or(u32::MAX);
    Response::new(PackagePiece { data: Vec::new(), again_ms })
}

/// Asks another coordinator which packages it has.
async fn query_peer_packages(
    ctx: &CoordinatorContext,
    member: &Member,
) -> Result<PackagesHeld, String> {
    let channel = channel_to(ctx, &member.address)?;
    let call = async move { PackagesClient::new(channel).held(Empty {}).await };
    match tokio::time::timeout(READ_MAX / 2, call).await {
        Ok(result) => {
            result.map(Response::into_inner).map_err(|status| auth::describe_status(&status))
        }
        Err(_) => Err("it does not answer".to_owned()),
    }
}

fn coordinator_copy(
    id: u64,
    inventory: Result<&PackagesHeld, &String>,
    line: &PackageInfo,
) -> CoordinatorCopy {
    let inventory = match inventory {
        Ok(inventory) => inventory,
        Err(why) => return CoordinatorCopy { id, bytes: None, why: why.clone() },
    };
    let is_same_package = |entry: &&PackageHeld| {
        entry.package.as_ref().is_some_and(|it| it.file == line.file && it.sha256 == line.sha256)
    };
    // A coordinator that does not know the package yet has 0 bytes of it.
    let entry = inventory.packages.iter().find(is_same_package);
    let why = entry.map(|it| it.why.clone()).unwrap_or_default();
    CoordinatorCopy { id, bytes: Some(entry.map_or(0, |it| it.received)), why }
}

#[tonic::async_trait]
impl Packages for PackageService {
    async fn put(&self, request: Request<PackagePut>) -> Result<Response<PackageReceived>, Status> {
        // `require_operator` logs each call. An upload begins with a call without data, which asks
        // for the offset. Only that call is logged, not the operator's chunks that follow.
        let is_continuation = !request.get_ref().data.is_empty()
            && matches!(certificates::peer_identity(&request), Ok(Identity::Operator(_)));
        if !is_continuation {
            auth::require_operator(&request)?;
        }
        if !is_continuation || !self.ctx.is_driving() {
            require_leader(&self.ctx).await?;
        }

        let PackagePut { package, offset, data } = request.into_inner();
        let package = require_package(package)?;
        let is_registered = self.check_name_conflict(&package)?;
        let write = with_store_blocking(
            &self.ctx.package_store,
            &package,
            move |package_store, package| package_store.write_chunk(package, offset, &data),
        );
        let bytes = write.await.map_err(|e| error_status(&e))?;
        let added = is_registered && self.ctx.package_store.contains(&package);
        Ok(Response::new(PackageReceived { bytes, added }))
    }

    async fn add(
        &self,
        request: Request<PackageChangeRequest>,
    ) -> Result<Response<ControlResponse>, Status> {
        let operator = auth::require_operator(&request)?;
        let PackageChangeRequest { request_id, package, reason } = request.into_inner();
        check_request_id(&request_id)?;
        check_reason(&reason)?;
        require_leader(&self.ctx).await?;

        let package = require_package(package)?;
        self.check_name_conflict(&package)?;
        let package_store = &self.ctx.package_store;
        with_store_blocking(package_store, &package, |package_store, it| package_store.verify(it))
            .await
            .map_err(|e| error_status(&e))?;

        let PackageFile { file, sha256, bytes } = package.clone();
        let action = PackageAction::Add { sha256, bytes };
        let response = self
            .propose_change(
                &operator.certificate,
                PackageRequest { request_id, file, what: action, reason, by: operator.name },
            )
            .await?;

        if response.accepted {
            // If this coordinator crashes here, it completes the rename at its next start.
            with_store_blocking(package_store, &package, |package_store, package| {
                package_store.commit(package)
            })
            .await
            .map_err(|e| error_status(&e))?;
        }
        Ok(Response::new(response))
    }

    async fn remove(
        &self,
        request: Request<PackageChangeRequest>,
    ) -> Result<Response<ControlResponse>, Status> {
        let operator = auth::require_operator(&request)?;
        let PackageChangeRequest { request_id, package, reason } = request.into_inner();
        check_request_id(&request_id)?;
        check_reason(&reason)?;
        require_leader(&self.ctx).await?;
        let file = require_package(package)?.file;
        let action = PackageAction::Remove;
        self.propose_change(
            &operator.certificate,
            PackageRequest { request_id, file, what: action, reason, by: operator.name },
        )
        .await
        .map(Response::new)
    }

    async fn list(&self, request: Request<Empty>) -> Result<Response<Document>, Status> {
        auth::require_viewer(&request)?;
        require_leader(&self.ctx).await?;
        let state = self.ctx.store.state();
        let mut lines = self.ctx.view.read(|view| package_lines(&state, view));
        drop(state);
        self.add_coordinator_copies(&mut lines).await;
        Ok(Response::new(documents::to_document(&lines)))
    }

    async fn get(&self, request: Request<PackageGet>) -> Result<Response<PackagePiece>, Status> {
        let state = self.ctx.store.state();
        auth::authorize_fetch(&request, &state)?;
        let chunk_size = chunk_size_for(state.hosts.len());
        drop(state);

        // Proxy only for host agents: coordinators ask each other directly.
        let is_host =
            matches!(certificates::peer_identity(&request), Ok(Identity::HostAgent { .. }));
        let PackageGet { package, offset } = request.into_inner();
        let package = require_package(package)?;
        let package_store = &self.ctx.package_store;
        // Thousands of hosts may keep retrying: read nothing for a caller that is throttled.
        if let Err(delay) = package_store.reserve_bandwidth(Instant::now(), 0) {
            return Ok(retry_after(delay));
        }

        let result = with_store_blocking(package_store, &package, move |package_store, package| {
            package_store.read_chunk(package, offset, chunk_size)
        })
        .await;
        if is_host && matches!(result, Err(Error::Missing(_))) {
            return self.proxy_chunk(package, offset).await;
        }
        let data = result.map_err(|e| error_status(&e))?;

        match package_store.reserve_bandwidth(Instant::now(), data.len()) {
            Ok(delay) => {
                tokio::time::sleep(delay).await;
                Ok(Response::new(PackagePiece { data, again_ms: 0 }))
            }
            Err(delay) => Ok(retry_after(delay)),
        }
    }

    async fn held(&self, request: Request<Empty>) -> Result<Response<PackagesHeld>, Status> {
        auth::require_coordinator(&request)?;
        Ok(Response::new(self.held()))
    }

    type FollowStream = ReceiverStream<Result<PackagesWanted, Status>>;

    async fn follow(
        &self,
        request: Request<Streaming<Document>>,
    ) -> Result<Response<Self::FollowStream>, Status> {
        let (host, _) = auth::require_current_agent(&request, &self.ctx.store.state())?;
        if !self.ctx.is_driving() {
            require_leader(&self.ctx).await?;
        }
        let slot = slot_of(&request);
        let stream = spawn_sync_stream(&self.ctx, host, request.into_inner(), slot);
        Ok(Response::new(stream))
    }
}

/// The queue of package lists for a host agent: the newest one supersedes the others.
const QUEUE: usize = 2;

/// The longest poll interval in a small fleet. What a host needs changes with its facts.
const BASE_POLL_INTERVAL_MAX: Duration = Duration::from_secs(2);

/// The poll interval grows by this per host, so that thousands of hosts cost no more time than
/// hundreds.
const POLL_INTERVAL_PER_HOST: Duration = Duration::from_millis(3);

/// The maximum number of packages in a host agent's report.
const SAID_MAX: usize = 1_000;

/// Streams are numbered: one that a host agent has abandoned may end after its next one has begun.
static STREAMS: AtomicU64 = AtomicU64::new(1);

/// Starts the bidirectional package stream with a host agent. It holds the slot `slot` until it
/// ends.
fn spawn_sync_stream(
    ctx: &Arc<CoordinatorContext>,
    host: HostId,
    incoming: Streaming<Document>,
    slot: Option<Arc<CallSlot>>,
) -> ReceiverStream<Result<PackagesWanted, Status>> {
    let (out, stream) = mpsc::channel(QUEUE);
    let ctx = Arc::clone(ctx);
    tokio::spawn(async move {
        let stream_id = STREAMS.fetch_add(1, Ordering::Relaxed);
        ctx.view.update_silently(|view| view.packages.record_report(&host, stream_id, Vec::new()));
        let status = tokio::select! {
            () = ctx.stopped() => Status::unavailable("the coordinator stops"),
            end = run_sync_stream(&ctx, &host, stream_id, incoming, &out) => end,
        };
        ctx.view.update_silently(|view| view.packages.on_stream_ended(&host, stream_id));
        // The host agent may be gone already.
        drop(out.try_send(Err(status)));
        drop(slot);
    });
    ReceiverStream::new(stream)
}

/// Tells a host agent which packages it needs whenever that list changes, and records its transfer
/// reports. Returns why the stream ended.
async fn run_sync_stream(
    ctx: &CoordinatorContext,
    host: &HostId,
    stream_id: u64,
    mut incoming: Streaming<Document>,
    out: &mpsc::Sender<Result<PackagesWanted, Status>>,
) -> Status {
    let hosts = u32::try_from(ctx.store.state().hosts.len()).unwrap_or(u32::MAX);
    let period = ctx.config.look_interval.min(BASE_POLL_INTERVAL_MAX);
    let mut ticker = interval(period.max(POLL_INTERVAL_PER_HOST.saturating_mul(hosts)));
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);

    let mut last_sent = None;
    loop {
        tokio::select! {
            _ = ticker.tick() => {
                if !ctx.is_driving() {
                    return ctx.redirect_to_leader();
                }
                let wanted = wanted_packages(ctx, host);
                if last_sent.as_ref() != Some(&wanted) {
                    if out.send(Ok(wanted.clone())).await.is_err() {
                        return Status::cancelled("the host agent is gone");
                    }
                    last_sent = Some(wanted);
                }
            }
            message = incoming.message() => match message {
                Ok(Some(message)) => match parse_transfers(&message) {
                    Ok(all) => ctx.view.update_silently(|view| view.packages.record_report(host, stream_id, all)),
                    Err(why) => return Status::invalid_argument(why),
                },
                Ok(None) => return Status::cancelled("the host agent closed the stream"),
                Err(status) => return status,
            },
        }
    }
}

fn parse_transfers(message: &Document) -> Result<Vec<PackageTransfer>, String> {
    let transfers: Vec<PackageTransfer> = documents::read("PackageArrival list", Some(message))
        .map_err(|e| format!("GF0703: {e}"))?;
    if transfers.len() > SAID_MAX {
        return Err(format!("GF0703: more than {SAID_MAX} packages"));
    }
    Ok(transfers)
}

fn wanted_packages(ctx: &CoordinatorContext, host: &HostId) -> PackagesWanted {
    let state = ctx.store.state();
    let offers = ctx.view.read(|view| offers_for(&state, view, host));
    let to_proto = |offer: grayfin_coordinator_core::packages::PackageOffer| PackageWanted {
        free_floor_bytes: ctx.config.policy(&offer.cluster).free_floor_bytes,
        cluster: offer.cluster.to_string(),
        package: Some(to_package_file(&offer.file, &offer.package)),
        needed: offer.needed,
    };
    PackagesWanted { packages: offers.into_iter().map(to_proto).collect() }
}

/// The timeout for one chunk; its sender may throttle it.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);

/// The timeout for all chunks from one coordinator. Then the next one is asked for the rest.
const FETCH_TIMEOUT: Duration = Duration::from_mins(10);

/// The interval between retries, and between checks for deleted files.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The minimum backoff before an undelivered chunk is requested again.
const BACKOFF_MIN: Duration = Duration::from_millis(50);

/// Fetches and removes packages until the coordinator stops.
pub async fn replicate_packages(ctx: Arc<CoordinatorContext>) {
    tokio::select! {
        () = ctx.stopped() => {}
        () = replication_loop(&ctx) => {}
    }
}

/// Keeps the local package files in line with the replicated state: removes old packages, and
/// fetches missing ones from other coordinators.
async fn replication_loop(ctx: &Arc<CoordinatorContext>) {
    let mut changes = ctx.store.changes();
    let mut previous = BTreeMap::new();
    let mut fetches = Fetches::default();
    loop {
        let current = ctx.store.state().packages.clone();
        fetches.retain(|file| current.get(file) == previous.get(file));
        let package_store = Arc::clone(&ctx.package_store);
        let (old, new) = (previous, current.clone());
        let removed = tokio::task::spawn_blocking(move || package_store.clean_up(&old, &new)).await;
        for file in removed.unwrap_or_default() {
            tracing::info!(file, "an old package was removed");
        }

        for (file, record) in &current {
            let package = to_package_file(file, record);
            if !ctx.package_store.contains(&package) {
                let ctx = Arc::clone(ctx);
                fetches.ensure_running(file, async move {
                    let result = fetch_from_peers(&ctx, &package).await;
                    ctx.package_store.set_fetch_error(&package.file, result.err());
                });
            }
        }

        // Every command changes the state, so wait for a change of the packages in particular.
        let packages_changed = changes.wait_for(|_| ctx.store.state().packages != current);
        drop(tokio::time::timeout(RETRY_INTERVAL, packages_changed).await);
        previous = current;
    }
}

/// The running package fetches. They are concurrent, so a stalled one blocks no other.
#[derive(Default)]
struct Fetches(BTreeMap<String, JoinSet<()>>);

impl Fetches {
    /// Spawns a fetch, unless one is running for that file.
    fn ensure_running(&mut self, file: &str, fetch: impl Future<Output = ()> + Send + 'static) {
        let tasks = self.0.entry(file.to_owned()).or_default();
        if tasks.try_join_next().is_some() || tasks.is_empty() {
            tasks.spawn(fetch);
        }
    }

    /// Aborts the fetches of all other files.
    fn retain(&mut self, should_keep: impl Fn(&str) -> bool) {
        self.0.retain(|file, _| should_keep(file));
    }
}

/// Converts a package record to its wire form.
fn to_package_file(file: &str, record: &PackageRecord) -> PackageFile {
    PackageFile { file: file.to_owned(), sha256: record.sha256.clone(), bytes: record.bytes }
}

async fn fetch_from_peers(ctx: &CoordinatorContext, package: &PackageFile) -> Result<(), String> {
    // An operator's upload may have completed right before this coordinator exited.
    if verify_and_commit(&ctx.package_store, package).await.is_ok() {
        return Ok(());
    }

    let local_id = ctx.store.id();
    let mut errors = Vec::new();
    for member in ctx.store.members().into_iter().filter(|member| member.id != local_id) {
        let result = match channel_to(ctx, &member.address) {
            Ok(channel) => {
                with_fetch_timeout(fetch_from_peer(&ctx.package_store, package, channel)).await
            }
            Err(why) => Err(PeerFetchError::There(why)),
        };
        match result {
            Ok(()) => {
                verify_and_commit(&ctx.package_store, package).await.map_err(|e| e.describe())?;
                let file = &package.file;
                let bytes = package.bytes;
                tracing::info!(file, bytes, from = member.id, "a package has arrived");
                return Ok(());
            }
            Err(PeerFetchError::Here(error)) => return Err(error.describe()),
            Err(PeerFetchError::Missing) => {}
            Err(PeerFetchError::There(why)) => {
                errors.push(format!("coordinator {}: {why}", member.id));
            }
        }
    }

    if errors.is_empty() {
        errors.push("no coordinator has it: `grayfin package add` it again".to_owned());
    }
    Err(errors.join("; "))
}

/// Creates a channel to another coordinator. A peer with a revoked certificate is rejected.
fn channel_to(ctx: &CoordinatorContext, address: &str) -> Result<Channel, String> {
    let revoked = revoked_certificates(ctx.store.as_ref());
    ctx.config.tls.channel_with_revoked(address, revoked).map_err(|e| e.to_string())
}

/// Verifies a received package, and renames it to its final name.
async fn verify_and_commit(
    package_store: &Arc<PackageStore>,
    package: &PackageFile,
) -> Result<(), Error> {
    with_store_blocking(package_store, package, |package_store, package| {
        package_store.verify(package).and_then(|()| package_store.commit(package))
    })
    .await
}

/// Why a package could not be fetched from another coordinator.
enum PeerFetchError {
    /// This coordinator cannot store it.
    Here(Error),
    /// The peer does not have it.
    Missing,
    /// The peer failed to deliver it, but may have it.
    There(String),
}

impl From<Status> for PeerFetchError {
    fn from(status: Status) -> Self {
        if status.code() == tonic::Code::NotFound {
            return Self::Missing;
        }
        Self::There(auth::describe_status(&status))
    }
}

async fn with_fetch_timeout(
    fetch: impl Future<Output = Result<(), PeerFetchError>>,
) -> Result<(), PeerFetchError> {
    let timeout_error =
        |_| PeerFetchError::There("it sends too slowly; the rest is fetched later".to_owned());
    tokio::time::timeout(FETCH_TIMEOUT, fetch).await.map_err(timeout_error)?
}

/// Downloads the rest of a package from one coordinator, chunk by chunk.
async fn fetch_from_peer(
    package_store: &Arc<PackageStore>,
    package: &PackageFile,
    channel: Channel,
) -> Result<(), PeerFetchError> {
    let mut client = PackagesClient::new(channel).max_decoding_message_size(MESSAGE_MAX);
    // An empty write returns how many bytes are already stored.
    let mut received = with_store_blocking(package_store, package, |package_store, package| {
        package_store.write_chunk(package, 0, &[])
    })
    .await;
    loop {
        let offset = received.map_err(PeerFetchError::Here)?;
        if offset == package.bytes {
            return Ok(());
        }

        let request = PackageGet { package: Some(package.clone()), offset };
        let result = tokio::time::timeout(CHUNK_TIMEOUT, client.get(request)).await;
        let piece = result.map_err(|_| PeerFetchError::There("no answer in time".to_owned()))?;
        let piece = piece?.into_inner();
        if piece.data.is_empty() {
            // The peer throttles the download, and says when to ask again.
            let delay = Duration::from_millis(piece.again_ms.into());
            tokio::time::sleep(delay.clamp(BACKOFF_MIN, CHUNK_TIMEOUT)).await;
        }

        received = with_store_blocking(package_store, package, move |package_store, package| {
            package_store.write_chunk(package, offset, &piece.data)
        })
        .await;
    }
}

/// Runs an operation of the package store on a blocking thread.
async fn with_store_blocking<T: Send + 'static>(
    package_store: &Arc<PackageStore>,
    package: &PackageFile,
    work: impl FnOnce(&PackageStore, &PackageFile) -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    let package_store = Arc::clone(package_store);
    let package = package.clone();
    let result = tokio::task::spawn_blocking(move || work(&package_store, &package)).await;
    result.unwrap_or_else(|e| Err(Error::Bad(format!("the work broke off: {e}"))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_package_that_does_not_come_is_given_up_and_keeps_no_other_one_waiting() {
        let (mut fetches, (say, mut said)) = (Fetches::default(), mpsc::channel(4));
        for (file, comes) in [("a", false), ("a", true), ("b", true)] {
            let say = say.clone();
            let fetch = async move { if comes { Ok(()) } else { std::future::pending().await } };
            fetches.ensure_running(file, async move {
                say.send((file, with_fetch_timeout(fetch).await.is_ok())).await.unwrap();
            });
        }
        assert_eq!((said.recv().await, said.recv().await), (Some(("b", true)), Some(("a", false))));
    }
}
