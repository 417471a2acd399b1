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
    certificates::{self, Identity},
    documents,
    server::CallSlot,
    v1::{
        ControlAnswer, Document, Empty, PackageFile, PackageGet, PackageHeld, PackagePiece,
        PackagePut, PackageReceived, PackageWanted, PackageWish, PackagesHeld, PackagesWanted,
        packages_client::PackagesClient, packages_server::Packages,
    },
};
use grayfin_types::{
    Code, HostId,
    packages::{CoordinatorCopy, PackageLine, PackageTransfer},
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

/// The timeout for fetching a missing chunk from another coordinator. The host agent waits 30 s, and there may be two
/// to ask.
const HELP_MAX: Duration = Duration::from_secs(10);

/// The `Packages` service of this coordinator.
#[derive(Debug, Clone)]
pub(crate) struct PackageService {
    ctx: Arc<CoordinatorContext>,
    /// The coordinator that last supplied a missing chunk: it is asked first.
    helped: Arc<AtomicU64>,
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
        Self { ctx, helped: Arc::default() }
    }

    /// Refuses a different package of the same name, which must be removed first, so that a name is unambiguous.
    /// Returns whether this very package was already added.
    fn check_name_conflict(&self, package: &PackageFile) -> Result<bool, Status> {
        let state = self.ctx.store.state();
        let Some(known) = state.packages.get(&package.file) else { return Ok(false) };
        if known.sha256 == package.sha256 {
            return Ok(true);
        }
        let why = format!(
            "another `{0}` was added before, with SHA-256 {1}: `grayfin package remove {0}` first",
            package.file, known.sha256
        );
        Err(auth::status_with(Code::PackageDiffers, tonic::Code::FailedPrecondition, &why))
    }

    async fn propose_change(
        &self,
        with: &str,
        request: PackageRequest,
    ) -> Result<ControlAnswer, Status> {
        tracing::info!(file = request.file, by = request.by, what = ?request.what, "operator's request");
        let applied = self.ctx.store.propose_signed(with, Cmd::Package(request)).await;
        applied.map(control_answer).map_err(|e| auth::refusal_status(&e))
    }

    /// Adds how much of each package each coordinator has.
    async fn add_coordinator_copies(&self, lines: &mut [PackageLine]) {
        let own = self.ctx.store.id();
        let mut asked = JoinSet::new();
        for member in self.ctx.store.members() {
            let here = (member.id == own).then(|| self.held());
            let ctx = Arc::clone(&self.ctx);
            asked.spawn(async move {
                let held = match here {
                    Some(held) => Ok(held),
                    None => query_peer_packages(&ctx, &member).await,
                };
                (member.id, held)
            });
        }
        let mut answers = asked.join_all().await;
        answers.sort_by_key(|(id, _)| *id);
        for (id, held) in &answers {
            for line in &mut *lines {
                let copy = coordinator_copy(*id, held.as_ref(), line);
                line.coordinators.push(copy);
            }
        }
    }

    fn held(&self) -> PackagesHeld {
        let state = self.ctx.store.state();
        let held = state.packages.iter().map(|(file, added)| {
            let package = to_package_file(file, added);
            let received = self.ctx.package_store.received_bytes(&package);
            let why = self.ctx.package_store.fetch_error(&package);
            PackageHeld { package: Some(package), received, why }
        });
        PackagesHeld { packages: held.collect() }
    }

    /// Proxies a chunk from another coordinator to a host agent. The leader may lack the disk space for a package, or
    /// have lost it, and host agents know no other coordinator.
    async fn proxy_chunk(
        &self,
        package: PackageFile,
        offset: u64,
    ) -> Result<Response<PackagePiece>, Status> {
        // This costs more than a local read, even if nobody has the package, so it is rate-limited too.
        let piece = chunk_size_for(self.ctx.store.state().hosts.len());
        match self.ctx.package_store.reserve_bandwidth(Instant::now(), piece) {
            Ok(line) => tokio::time::sleep(line).await,
            Err(line) => return Ok(retry_after(line)),
        }
        let missing = error_status(&Error::Missing(package.file.clone()));
        let asked = PackageGet { package: Some(package), offset };
        let (own, first) = (self.ctx.store.id(), self.helped.load(Ordering::Relaxed));
        let mut others = self.ctx.store.members();
        others.retain(|member| member.id != own);
        others.sort_by_key(|member| member.id != first);
        for member in others {
            let Ok(channel) = channel_to(&self.ctx, &member.address) else { continue };
            let mut client = PackagesClient::new(channel).max_decoding_message_size(MESSAGE_MAX);
            let answer = tokio::time::timeout(HELP_MAX, client.get(asked.clone())).await;
            if let Ok(Ok(piece)) = answer {
                self.helped.store(member.id, Ordering::Relaxed);
                return Ok(Response::new(piece.into_inner()));
            }
        }
        Err(missing)
    }
}

/// Tells the caller to retry after this delay: others are served first.
fn retry_after(line: Duration) -> Response<PackagePiece> {
    let again_ms = u32::try_from(millis(line)).unwrap_or(u32::MAX);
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
        Ok(answer) => {
            answer.map(Response::into_inner).map_err(|refused| auth::describe_status(&refused))
        }
        Err(_) => Err("it does not answer".to_owned()),
    }
}

fn coordinator_copy(
    id: u64,
    held: Result<&PackagesHeld, &String>,
    line: &PackageLine,
) -> CoordinatorCopy {
    let held = match held {
        Ok(held) => held,
        Err(why) => return CoordinatorCopy { id, bytes: None, why: why.clone() },
    };
    let is_it = |one: &&PackageHeld| {
        one.package.as_ref().is_some_and(|it| it.file == line.file && it.sha256 == line.sha256)
    };
    // A coordinator that does not know the package yet has 0 bytes of it.
    let found = held.packages.iter().find(is_it);
    let why = found.map(|one| one.why.clone()).unwrap_or_default();
    CoordinatorCopy { id, bytes: Some(found.map_or(0, |one| one.received)), why }
}

#[tonic::async_trait]
impl Packages for PackageService {
    async fn put(&self, request: Request<PackagePut>) -> Result<Response<PackageReceived>, Status> {
        // Every operator call is logged; for an upload, logging the offset query before its chunks is enough.
        let goes_on = !request.get_ref().data.is_empty()
            && matches!(certificates::peer_identity(&request), Ok(Identity::Operator(_)));
        if !goes_on {
            auth::require_operator(&request)?;
        }
        if !goes_on || !self.ctx.is_driving() {
            require_leader(&self.ctx).await?;
        }
        let PackagePut { package, offset, data } = request.into_inner();
        let package = require_package(package)?;
        let added = self.check_name_conflict(&package)?;
        let put =
            with_store_blocking(&self.ctx.package_store, &package, move |package_store, it| {
                package_store.write_chunk(it, offset, &data)
            });
        let bytes = put.await.map_err(|e| error_status(&e))?;
        let added = added && self.ctx.package_store.contains(&package);
        Ok(Response::new(PackageReceived { bytes, added }))
    }

    async fn add(&self, request: Request<PackageWish>) -> Result<Response<ControlAnswer>, Status> {
        let by = auth::require_operator(&request)?;
        let PackageWish { request_id, package, reason } = request.into_inner();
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
        let what = PackageAction::Add { sha256, bytes };
        let answer = self
            .propose_change(
                &by.certificate,
                PackageRequest { request_id, file, what, reason, by: by.name },
            )
            .await?;
        if answer.accepted {
            // If this coordinator crashes here, it completes the rename at its next start.
            with_store_blocking(package_store, &package, |package_store, it| {
                package_store.commit(it)
            })
            .await
            .map_err(|e| error_status(&e))?;
        }
        Ok(Response::new(answer))
    }

    async fn remove(
        &self,
        request: Request<PackageWish>,
    ) -> Result<Response<ControlAnswer>, Status> {
        let by = auth::require_operator(&request)?;
        let PackageWish { request_id, package, reason } = request.into_inner();
        check_request_id(&request_id)?;
        check_reason(&reason)?;
        require_leader(&self.ctx).await?;
        let file = require_package(package)?.file;
        let what = PackageAction::Remove;
        self.propose_change(
            &by.certificate,
            PackageRequest { request_id, file, what, reason, by: by.name },
        )
        .await
        .map(Response::new)
    }

    async fn list(&self, request: Request<Empty>) -> Result<Response<Document>, Status> {
        auth::require_viewer(&request)?;
        require_leader(&self.ctx).await?;
        let state = self.ctx.store.state();
        let mut all = self.ctx.view.read(|view| package_lines(&state, view));
        drop(state);
        self.add_coordinator_copies(&mut all).await;
        Ok(Response::new(documents::to_document(&all)))
    }

    async fn get(&self, request: Request<PackageGet>) -> Result<Response<PackagePiece>, Status> {
        let state = self.ctx.store.state();
        auth::authorize_fetch(&request, &state)?;
        let most = chunk_size_for(state.hosts.len());
        drop(state);
        // Proxy only for host agents: coordinators ask each other directly.
        let is_host =
            matches!(certificates::peer_identity(&request), Ok(Identity::HostAgent { .. }));
        let PackageGet { package, offset } = request.into_inner();
        let package = require_package(package)?;
        let package_store = &self.ctx.package_store;
        // Thousands of hosts may keep retrying: read nothing for a caller that is throttled.
        if let Err(line) = package_store.reserve_bandwidth(Instant::now(), 0) {
            return Ok(retry_after(line));
        }
        let read = with_store_blocking(package_store, &package, move |package_store, it| {
            package_store.read_chunk(it, offset, most)
        })
        .await;
        if is_host && matches!(read, Err(Error::Missing(_))) {
            return self.proxy_chunk(package, offset).await;
        }
        let data = read.map_err(|e| error_status(&e))?;
        match package_store.reserve_bandwidth(Instant::now(), data.len()) {
            Ok(line) => {
                tokio::time::sleep(line).await;
                Ok(Response::new(PackagePiece { data, again_ms: 0 }))
            }
            Err(line) => Ok(retry_after(line)),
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
        let counted = slot_of(&request);
        let stream = spawn_sync_stream(&self.ctx, host, request.into_inner(), counted);
        Ok(Response::new(stream))
    }
}

/// The queue of package lists for a host agent: the newest one supersedes the others.
const QUEUE: usize = 2;

/// The longest poll interval in a small fleet. What a host needs changes with its facts.
const LOOK_MAX: Duration = Duration::from_secs(2);

/// The poll interval grows by this per host, so that thousands of hosts cost no more time than hundreds.
const LOOK_EACH: Duration = Duration::from_millis(3);

/// The maximum number of packages in a host agent's report.
const SAID_MAX: usize = 1_000;

/// Streams are numbered: one that a host agent has abandoned may end after its next one has begun.
static STREAMS: AtomicU64 = AtomicU64::new(1);

/// Starts the bidirectional package stream with a host agent. It holds the slot `counted` until it ends.
fn spawn_sync_stream(
    ctx: &Arc<CoordinatorContext>,
    host: HostId,
    said: Streaming<Document>,
    counted: Option<Arc<CallSlot>>,
) -> ReceiverStream<Result<PackagesWanted, Status>> {
    let (out, stream) = mpsc::channel(QUEUE);
    let ctx = Arc::clone(ctx);
    tokio::spawn(async move {
        let number = STREAMS.fetch_add(1, Ordering::Relaxed);
        ctx.view.update_silently(|view| view.packages.record_report(&host, number, Vec::new()));
        let end = tokio::select! {
            () = ctx.stopped() => Status::unavailable("the coordinator stops"),
            end = run_sync_stream(&ctx, &host, number, said, &out) => end,
        };
        ctx.view.update_silently(|view| view.packages.on_stream_ended(&host, number));
        // The host agent may be gone already.
        drop(out.try_send(Err(end)));
        drop(counted);
    });
    ReceiverStream::new(stream)
}

async fn run_sync_stream(
    ctx: &CoordinatorContext,
    host: &HostId,
    number: u64,
    mut said: Streaming<Document>,
    out: &mpsc::Sender<Result<PackagesWanted, Status>>,
) -> Status {
    let hosts = u32::try_from(ctx.store.state().hosts.len()).unwrap_or(u32::MAX);
    let each = ctx.config.look_interval.min(LOOK_MAX);
    let mut look = interval(each.max(LOOK_EACH.saturating_mul(hosts)));
    look.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut told = None;
    loop {
        tokio::select! {
            _ = look.tick() => {
                if !ctx.is_driving() {
                    return ctx.redirect_to_leader();
                }
                let now = wanted_packages(ctx, host);
                if told.as_ref() != Some(&now) {
                    if out.send(Ok(now.clone())).await.is_err() {
                        return Status::cancelled("the host agent is gone");
                    }
                    told = Some(now);
                }
            }
            message = said.message() => match message {
                Ok(Some(message)) => match parse_transfers(&message) {
                    Ok(all) => ctx.view.update_silently(|view| view.packages.record_report(host, number, all)),
                    Err(why) => return Status::invalid_argument(why),
                },
                Ok(None) => return Status::cancelled("the host agent closed the stream"),
                Err(status) => return status,
            },
        }
    }
}

fn parse_transfers(message: &Document) -> Result<Vec<PackageTransfer>, String> {
    let all: Vec<PackageTransfer> = documents::read("PackageArrival list", Some(message))
        .map_err(|e| format!("GF0703: {e}"))?;
    if all.len() > SAID_MAX {
        return Err(format!("GF0703: more than {SAID_MAX} packages"));
    }
    Ok(all)
}

fn wanted_packages(ctx: &CoordinatorContext, host: &HostId) -> PackagesWanted {
    let state = ctx.store.state();
    let offered = ctx.view.read(|view| offers_for(&state, view, host));
    let one = |it: grayfin_coordinator_core::packages::PackageOffer| PackageWanted {
        free_floor_bytes: ctx.config.policy(&it.cluster).free_floor_bytes,
        cluster: it.cluster.to_string(),
        package: Some(to_package_file(&it.file, &it.package)),
        needed: it.needed,
    };
    PackagesWanted { packages: offered.into_iter().map(one).collect() }
}

/// The timeout for one chunk; its sender may throttle it.
const PIECE_MAX: Duration = Duration::from_secs(30);

/// The timeout for all chunks from one coordinator. Then the next one is asked for the rest.
const FETCH_MAX: Duration = Duration::from_mins(10);

/// The interval between retries, and between checks for deleted files.
const AGAIN: Duration = Duration::from_secs(10);

/// The minimum backoff before an undelivered chunk is requested again.
const AGAIN_MIN: Duration = Duration::from_millis(50);

/// Fetches and removes packages until the coordinator stops.
pub async fn replicate_packages(ctx: Arc<CoordinatorContext>) {
    tokio::select! {
        () = ctx.stopped() => {}
        () = replication_loop(&ctx) => {}
    }
}

async fn replication_loop(ctx: &Arc<CoordinatorContext>) {
    let mut changes = ctx.store.changes();
    let (mut before, mut fetches) = (BTreeMap::new(), Fetches::default());
    loop {
        let now = ctx.store.state().packages.clone();
        fetches.retain(|file| now.get(file) == before.get(file));
        let package_store = Arc::clone(&ctx.package_store);
        let (old, new) = (before, now.clone());
        let removed = tokio::task::spawn_blocking(move || package_store.clean_up(&old, &new)).await;
        for file in removed.unwrap_or_default() {
            tracing::info!(file, "an old package was removed");
        }
        for (file, added) in &now {
            let package = to_package_file(file, added);
            if !ctx.package_store.contains(&package) {
                let ctx = Arc::clone(ctx);
                fetches.ensure_running(file, async move {
                    let fetched = fetch_from_peers(&ctx, &package).await;
                    ctx.package_store.set_fetch_error(&package.file, fetched.err());
                });
            }
        }
        // Every command wakes this, but few concern packages.
        let other = changes.wait_for(|_| ctx.store.state().packages != now);
        drop(tokio::time::timeout(AGAIN, other).await);
        before = now;
    }
}

/// The running package fetches. They are concurrent, so a stalled one blocks no other.
#[derive(Default)]
struct Fetches(BTreeMap<String, JoinSet<()>>);

impl Fetches {
    /// Spawns a fetch, unless one is running for that file.
    fn ensure_running(&mut self, file: &str, fetch: impl Future<Output = ()> + Send + 'static) {
        let work = self.0.entry(file.to_owned()).or_default();
        if work.try_join_next().is_some() || work.is_empty() {
            work.spawn(fetch);
        }
    }

    /// Aborts the fetches of all other files.
    fn retain(&mut self, wanted: impl Fn(&str) -> bool) {
        self.0.retain(|file, _| wanted(file));
    }
}

/// Converts a package record to its wire form.
fn to_package_file(file: &str, added: &PackageRecord) -> PackageFile {
    PackageFile { file: file.to_owned(), sha256: added.sha256.clone(), bytes: added.bytes }
}

async fn fetch_from_peers(ctx: &CoordinatorContext, package: &PackageFile) -> Result<(), String> {
    // An operator's upload may have completed right before this coordinator exited.
    if verify_and_commit(&ctx.package_store, package).await.is_ok() {
        return Ok(());
    }
    let own = ctx.store.id();
    let mut whys = Vec::new();
    for member in ctx.store.members().into_iter().filter(|member| member.id != own) {
        let fetched = match channel_to(ctx, &member.address) {
            Ok(channel) => {
                with_fetch_timeout(fetch_from_peer(&ctx.package_store, package, channel)).await
            }
            Err(why) => Err(PeerFetchError::There(why)),
        };
        match fetched {
            Ok(()) => {
                verify_and_commit(&ctx.package_store, package).await.map_err(|e| e.describe())?;
                let (file, bytes) = (&package.file, package.bytes);
                tracing::info!(file, bytes, from = member.id, "a package has arrived");
                return Ok(());
            }
            Err(PeerFetchError::Here(error)) => return Err(error.describe()),
            Err(PeerFetchError::Missing) => {}
            Err(PeerFetchError::There(why)) => {
                whys.push(format!("coordinator {}: {why}", member.id));
            }
        }
    }
    if whys.is_empty() {
        whys.push("no coordinator has it: `grayfin package add` it again".to_owned());
    }
    Err(whys.join("; "))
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
    with_store_blocking(package_store, package, |package_store, it| {
        package_store.verify(it).and_then(|()| package_store.commit(it))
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
    fn from(refused: Status) -> Self {
        if refused.code() == tonic::Code::NotFound {
            return Self::Missing;
        }
        Self::There(auth::describe_status(&refused))
    }
}

async fn with_fetch_timeout(
    fetch: impl Future<Output = Result<(), PeerFetchError>>,
) -> Result<(), PeerFetchError> {
    let late =
        |_| PeerFetchError::There("it sends too slowly; the rest is fetched later".to_owned());
    tokio::time::timeout(FETCH_MAX, fetch).await.map_err(late)?
}

async fn fetch_from_peer(
    package_store: &Arc<PackageStore>,
    package: &PackageFile,
    channel: Channel,
) -> Result<(), PeerFetchError> {
    let mut client = PackagesClient::new(channel).max_decoding_message_size(MESSAGE_MAX);
    let mut have = with_store_blocking(package_store, package, |package_store, it| {
        package_store.write_chunk(it, 0, &[])
    })
    .await;
    loop {
        let offset = have.map_err(PeerFetchError::Here)?;
        if offset == package.bytes {
            return Ok(());
        }
        let asked = PackageGet { package: Some(package.clone()), offset };
        let answer = tokio::time::timeout(PIECE_MAX, client.get(asked)).await;
        let piece = answer.map_err(|_| PeerFetchError::There("no answer in time".to_owned()))?;
        let piece = piece?.into_inner();
        if piece.data.is_empty() {
            let again = Duration::from_millis(piece.again_ms.into());
            tokio::time::sleep(again.clamp(AGAIN_MIN, PIECE_MAX)).await;
        }
        have = with_store_blocking(package_store, package, move |package_store, it| {
            package_store.write_chunk(it, offset, &piece.data)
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
    let (package_store, package) = (Arc::clone(package_store), package.clone());
    let done = tokio::task::spawn_blocking(move || work(&package_store, &package)).await;
    done.unwrap_or_else(|e| Err(Error::Bad(format!("the work broke off: {e}"))))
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
