//! The TLS side of the gRPC server: concurrent handshakes, limits per client, and closing
//! connections whose certificate is revoked. Rejected clients are remembered for a while.

mod limits;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    future::Future,
    io,
    net::{IpAddr, SocketAddr},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use rustix::net::sockopt;
use rustls::{
    AlertDescription, CertificateError, DigitallySignedStruct, DistinguishedName, RootCertStore,
    ServerConfig, SignatureScheme,
    client::danger::HandshakeSignatureValid,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, UnixTime},
    server::{
        Acceptor, WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpListener, TcpStream},
    sync::mpsc,
};
use tokio_rustls::{LazyConfigAcceptor, server::TlsStream};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::server::{Connected, TcpConnectInfo, TlsConnectInfo};

pub use self::limits::{CallSlot, ConcurrencyLimits};
use crate::{
    net::{client, joining},
    tls::{
        certificate_files::{
            Error, Reloadable, TlsFiles, Validity, format_day, is_outside_validity,
            is_untrusted_issuer,
        },
        certificates::{self, Identity},
    },
};

impl TlsFiles {
    /// Creates a TLS server that requires client certificates from the CA.
    pub fn server(&self) -> Result<TlsServer, Error> {
        self.server_with_limits(Connections::new(CONNECTIONS_MAX))
    }

    /// Creates a TLS server for up to `connections_max` browser connections. Browsers have no
    /// certificate: the HTTP layer authenticates them.
    pub fn server_for_browsers(&self, connections_max: usize) -> Result<TlsServer, Error> {
        let verifier = WebPkiClientVerifier::no_client_auth();
        self.server_with_verifier(Arc::new(Connections::new(connections_max)), verifier)
    }

    /// Like `server`, with the given connection limits.
    fn server_with_limits(&self, connections: Connections) -> Result<TlsServer, Error> {
        let provider = Arc::new(crate::tls::certificate_files::crypto_provider());
        let connections = Arc::new(connections);
        let verifier = connections.client_verifier(self.root_store()?, &provider)?;
        self.server_with_verifier(connections, verifier)
    }

    fn server_with_verifier(
        &self,
        connections: Arc<Connections>,
        verifier: Arc<dyn ClientCertVerifier>,
    ) -> Result<TlsServer, Error> {
        let provider = Arc::new(crate::tls::certificate_files::crypto_provider());
        let resolver = Arc::new(Reloadable {
            files: self.clone(),
            current: ArcSwap::from_pointee(self.certified_key()?),
        });

        let mut config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|e| Error::Setup(e.to_string()))?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(
                Arc::clone(&resolver) as Arc<dyn rustls::server::ResolvesServerCert>
            );
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];

        let joining = Some(Arc::new(joining::server_config(&resolver)?));
        let acceptors = TlsAcceptors { members: Arc::new(config), joining };
        let secret = Arc::new(KeyMaterial::from(self.key_bytes()?));
        Ok(TlsServer { acceptors, resolver, connections, secret })
    }
}

/// The server side of TLS; certificates can be renewed without a restart.
#[derive(Debug, Clone)]
pub struct TlsServer {
    acceptors: TlsAcceptors,
    resolver: Arc<Reloadable>,
    connections: Arc<Connections>,
    secret: Arc<KeyMaterial>,
}

/// The server's current private key, from which other keys are derived.
pub struct KeyMaterial(ArcSwap<Vec<u8>>);

impl KeyMaterial {
    pub fn bytes(&self) -> Arc<Vec<u8>> {
        self.0.load_full()
    }
}

impl From<Vec<u8>> for KeyMaterial {
    fn from(bytes: Vec<u8>) -> Self {
        Self(ArcSwap::from_pointee(bytes))
    }
}

impl fmt::Debug for KeyMaterial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyMaterial").finish_non_exhaustive()
    }
}

impl TlsServer {
    /// Reloads certificate and key. New connections use them; open streams continue.
    pub fn reload(&self) -> Result<(), Error> {
        let certified = self.resolver.files.certified_key()?;
        let secret = self.resolver.files.key_bytes()?;
        self.secret.0.store(Arc::new(secret));
        self.resolver.current.store(Arc::new(certified));
        Ok(())
    }

    /// The server's private key, which is updated by each [`TlsServer::reload`].
    pub fn key_material(&self) -> Arc<KeyMaterial> {
        Arc::clone(&self.secret)
    }

    /// Whether new connections get the certificate that is in the file now.
    pub fn is_certificate_current(&self) -> Result<bool, Error> {
        Ok(self.resolver.current.load().cert == self.resolver.files.read_chain()?)
    }

    /// Refuses certificates with these serial numbers from now on, and closes their connections.
    pub fn set_revoked(&self, serials: BTreeSet<String>) {
        self.connections.set_revoked(serials);
    }

    /// Accepts connections until the returned stream is dropped. The stream suits tonic's
    /// `serve_with_incoming_shutdown`.
    pub fn incoming(&self, listener: TcpListener) -> ReceiverStream<io::Result<ClientConnection>> {
        self.accept_members(listener).members
    }

    /// Accepts only clients with a certificate; joining is disabled.
    pub fn accept_members(&self, listener: TcpListener) -> Incoming {
        self.connections
            .incoming(TlsAcceptors { joining: None, ..self.acceptors.clone() }, listener)
    }

    /// Also accepts clients that have no certificate yet, on a separate stream: they reach only the
    /// server of that stream. See [`crate::net::joining`].
    pub fn accept_with_joining(&self, listener: TcpListener) -> Incoming {
        self.connections.incoming(self.acceptors.clone(), listener)
    }

    /// The clients whose handshake was recently rejected.
    pub fn rejected_clients(&self) -> Vec<RejectedClient> {
        self.connections.rejected_clients()
    }
}

/// A client that does not finish its handshake in this time is dropped.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Concurrent handshakes, per address and in total. Further ones are dropped; the client may retry.
/// Each takes a file descriptor, and established connections need theirs.
const HANDSHAKES_MAX: usize = 256;
const ALL_HANDSHAKES_MAX: usize = 4_096;

/// Connections of one identity. A host agent has two, an operator one for each command that runs.
const CONNECTIONS_MAX: usize = 1_024;

/// Connections without a certificate, per address and in total. Each serves one short call; a
/// browser's counts until it presents a login.
const JOINING_MAX: usize = 16;
const ALL_JOINING_MAX: usize = 256;

/// The lifetime of a join connection. However busy the coordinators are, the call is answered by
/// then.
const JOINING_LASTS: Duration = Duration::from_secs(30);

/// Revoked serial numbers, and host agents whose certificates are all revoked.
pub(crate) type RevocationList = ArcSwap<BTreeSet<String>>;

/// One TLS acceptor for clients with a certificate, one for those that join.
#[derive(Debug, Clone)]
struct TlsAcceptors {
    /// For clients with a certificate.
    members: Arc<ServerConfig>,
    /// For joining clients; `None` if joining is disabled.
    joining: Option<Arc<ServerConfig>>,
}

/// The streams of accepted connections, for tonic to serve.
#[derive(Debug)]
pub struct Incoming {
    /// With a certificate of the CA.
    pub members: ReceiverStream<io::Result<ClientConnection>>,
    /// Joining clients, which have no certificate.
    pub joining: ReceiverStream<io::Result<ClientConnection>>,
}

/// Connection limits, revocations and recent rejections of one listener.
#[derive(Debug)]
pub(crate) struct Connections {
    handshakes: Arc<ConcurrencyLimits>,
    connections: Arc<ConcurrencyLimits>,
    /// The maximum number of connections per certificate holder.
    connections_max: usize,
    revoked: Arc<RevocationList>,
    rejections: Arc<RecentRejections>,
    rejection_log: RejectionLog,
}

/// The sending side of [`Incoming`].
#[derive(Debug, Clone)]
struct ConnectionSenders {
    members: mpsc::Sender<io::Result<ClientConnection>>,
    joining: mpsc::Sender<io::Result<ClientConnection>>,
}

impl Connections {
    /// Allows each certificate holder `connections_max` connections.
    pub(crate) fn new(connections_max: usize) -> Self {
        Self {
            handshakes: Arc::default(),
            connections: Arc::default(),
            connections_max,
            revoked: Arc::default(),
            rejections: Arc::default(),
            rejection_log: RejectionLog::default(),
        }
    }

    /// Refuses these certificates from now on; their open connections are closed.
    fn set_revoked(&self, serials: BTreeSet<String>) {
        if **self.revoked.load() != serials {
            self.revoked.store(Arc::new(serials));
        }
    }

    /// The clients whose handshake was recently rejected.
    fn rejected_clients(&self) -> Vec<RejectedClient> {
        self.rejections.list()
    }

    fn client_verifier(
        &self,
        roots: RootCertStore,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Arc<ClientVerifier>, Error> {
        let revoked = Arc::clone(&self.revoked);
        let rejections = Arc::clone(&self.rejections);
        ClientVerifier::new(roots, provider, revoked, rejections).map(Arc::new)
    }

    /// Accepts connections until the returned streams are dropped. Handshakes run concurrently, so
    /// a stalled peer blocks nobody.
    fn incoming(self: &Arc<Self>, acceptors: TlsAcceptors, listener: TcpListener) -> Incoming {
        let (members, member_receiver) = mpsc::channel(32);
        let (joining, joining_receiver) = mpsc::channel(JOINING_MAX);
        let connections = Arc::clone(self);
        let senders = ConnectionSenders { members, joining };

        tokio::spawn(async move {
            loop {
                let accepted = tokio::select! {
                    accepted = listener.accept() => accepted,
                    () = senders.members.closed() => return,
                };
                let Ok((stream, peer)) = accepted else {
                    // Out of file descriptors, most likely: give others a moment to close some.
                    tokio::time::sleep(Duration::from_millis(50)).await;
                    continue;
                };

                connections.spawn_handshake(stream, peer, &acceptors, &senders);
            }
        });

        Incoming {
            members: ReceiverStream::new(member_receiver),
            joining: ReceiverStream::new(joining_receiver),
        }
    }

    /// Runs a TLS handshake in its own task, which passes the connection on to `senders`. Drops
    /// the connection if too many handshakes are under way.
    fn spawn_handshake(
        self: &Arc<Self>,
        stream: TcpStream,
        peer: SocketAddr,
        acceptors: &TlsAcceptors,
        senders: &ConnectionSenders,
    ) {
        let address = peer.ip();
        let address_slot = self.handshakes.try_acquire(&address.to_string(), HANDSHAKES_MAX);
        let global_slot = self.handshakes.try_acquire("all", ALL_HANDSHAKES_MAX);
        let (Some(address_slot), Some(global_slot)) = (address_slot, global_slot) else {
            tracing::debug!(%peer, "too many handshakes are under way");
            return;
        };

        if let Err(error) = stream.set_nodelay(true) {
            tracing::debug!(%peer, %error, "set TCP_NODELAY");
        }
        let acceptors = acceptors.clone();
        let senders = senders.clone();
        let connections = Arc::clone(self);
        tokio::spawn(async move {
            let handshake = connections.handshake(&acceptors, stream, address, &senders);
            let result = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await;
            drop((address_slot, global_slot));
            match result {
                // A send error means that the server has shut down.
                Ok(Ok((connection, sender))) => drop(sender.send(Ok(connection)).await),
                // Load balancers' health checks connect and disconnect every few seconds.
                Ok(Err(error)) if is_disconnect(&error) => {
                    tracing::debug!(%peer, "hung up");
                }
                Ok(Err(error)) => connections.log_rejection(peer, &error),
                Err(_) => connections.log_rejection(peer, &"the TLS handshake timed out"),
            }
        });
    }

    /// Logs a refused connection, rate-limited so that repeats cannot fill the disk.
    fn log_rejection(&self, peer: SocketAddr, error: &dyn fmt::Display) {
        if let Some(unsaid) = self.rejection_log.try_log(peer.ip(), Instant::now()) {
            tracing::warn!(%peer, %error, unsaid, "connection refused");
        }
    }

    /// Runs the TLS handshake, and returns the connection with the channel that it belongs in.
    async fn handshake<'a>(
        &self,
        acceptors: &TlsAcceptors,
        stream: TcpStream,
        address: IpAddr,
        senders: &'a ConnectionSenders,
    ) -> io::Result<(ClientConnection, &'a mpsc::Sender<io::Result<ClientConnection>>)> {
        let start = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
        let protocols = start.client_hello().alpn();
        let is_joining =
            protocols.is_some_and(|mut offered| offered.any(|it| it == joining::PROTOCOL));
        if let Some(config) = acceptors.joining.as_ref().filter(|_| is_joining) {
            let stream = start.into_stream(Arc::clone(config)).await?;
            return Ok((self.admit_joining(stream, address)?, &senders.joining));
        }

        let protocols = start.client_hello().alpn();
        let is_person = protocols.is_some_and(|mut offered| offered.any(|it| it == client::PERSON));
        let handshake = start.into_stream(Arc::clone(&acceptors.members));
        let stream = self.rejections.track_handshake(address, is_person, handshake).await?;
        Ok((self.admit_member(stream, address)?, &senders.members))
    }

    /// Accepts a connection, unless its certificate is revoked or a connection limit is reached.
    fn admit_member(
        &self,
        stream: TlsStream<TcpStream>,
        address: IpAddr,
    ) -> io::Result<ClientConnection> {
        let (socket, tls_session) = stream.get_ref();
        let certificates = tls_session.peer_certificates().unwrap_or_default();
        let der = certificates.first().map(AsRef::as_ref).unwrap_or_default();
        let names = RevocationKeys::from_der(der);
        let who = &names.holder;
        if names.is_revoked_in(&self.revoked) {
            let why = format!("the certificate {} of `{who}` was revoked", names.serial);
            return Err(permission_denied(why));
        }

        let anonymous = if der.is_empty() {
            let slots = self.reserve_anonymous_slots(address);
            slots.ok_or_else(|| {
                permission_denied("too many connections have shown no login".to_owned())
            })?
        } else {
            Vec::new()
        };
        let max = self.connections_max;
        let slot = self.connections.try_acquire(who, max);
        let slot = slot.ok_or_else(|| {
            permission_denied(format!("`{who}` has {max} connections open already"))
        })?;

        if !der.is_empty()
            && let Err(error) = enable_tcp_keepalive(socket)
        {
            tracing::debug!(who, %error, "set SO_KEEPALIVE");
        }
        let revoked = Arc::clone(&self.revoked);
        Ok(ClientConnection { stream, names, revoked, expiry: None, anonymous, _slot: Some(slot) })
    }

    fn admit_joining(
        &self,
        stream: TlsStream<TcpStream>,
        address: IpAddr,
    ) -> io::Result<ClientConnection> {
        let anonymous = self.reserve_anonymous_slots(address);
        let anonymous =
            anonymous.ok_or_else(|| permission_denied("too many join at once".to_owned()))?;
        let names = RevocationKeys::default();
        let revoked = Arc::clone(&self.revoked);
        let expiry = Some(Box::pin(tokio::time::sleep(JOINING_LASTS)));
        Ok(ClientConnection { stream, names, revoked, expiry, anonymous, _slot: None })
    }

    /// Counts a connection of an unauthenticated client, unless there are too many.
    fn reserve_anonymous_slots(&self, address: IpAddr) -> Option<Vec<CallSlot>> {
        let address_slot =
            self.connections.try_acquire(&format!("joining from {address}"), JOINING_MAX)?;
        Some(vec![address_slot, self.connections.try_acquire("joining", ALL_JOINING_MAX)?])
    }
}

/// Has the kernel close a connection whose peer has been gone for 9 s. Unlike a ping, this wakes no
/// task here; and a host agent that reports its facts every 5 s is never probed.
fn enable_tcp_keepalive(stream: &TcpStream) -> rustix::io::Result<()> {
    sockopt::set_tcp_keepidle(stream, Duration::from_secs(6))?;
    sockopt::set_tcp_keepintvl(stream, Duration::from_secs(1))?;
    sockopt::set_tcp_keepcnt(stream, 3)?;
    sockopt::set_socket_keepalive(stream, true)
}

/// Whether the client closed the connection itself.
fn is_disconnect(error: &io::Error) -> bool {
    [io::ErrorKind::UnexpectedEof, io::ErrorKind::ConnectionReset].contains(&error.kind())
}

fn permission_denied(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, why)
}

/// The names under which a certificate can appear in the [`RevocationList`].
#[derive(Debug, Default)]
pub(crate) struct RevocationKeys {
    serial: String,
    /// The holder's identity: all certificates of a host agent's generation are revoked together.
    holder: String,
}

impl RevocationKeys {
    pub(crate) fn from_der(der: &[u8]) -> Self {
        let serial = certificates::serial_from_der(der);
        // A client without an identity gets that error from its first call.
        let holder = certificates::identity_from_der(der)
            .map_or_else(|_| serial.clone(), |it| it.to_string());
        Self { serial, holder }
    }

    fn is_revoked_in(&self, revoked: &RevocationList) -> bool {
        let revoked = revoked.load();
        revoked.contains(&self.serial) || revoked.contains(&self.holder)
    }
}

/// An accepted connection. It is closed when its certificate is revoked; that of a joining client
/// has none, and times out soon.
pub struct ClientConnection {
    stream: TlsStream<TcpStream>,
    names: RevocationKeys,
    revoked: Arc<RevocationList>,
    expiry: Option<Pin<Box<tokio::time::Sleep>>>,
    /// The slots that count it against its address, if it has no certificate.
    anonymous: Vec<CallSlot>,
    _slot: Option<CallSlot>,
}

impl ClientConnection {
    /// Takes the slots that count a connection without a certificate against its address. Drop them
    /// once the client has authenticated.
    pub fn take_anonymous_slots(&mut self) -> Vec<CallSlot> {
        std::mem::take(&mut self.anonymous)
    }
}

impl fmt::Debug for ClientConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientConnection").field("names", &self.names).finish_non_exhaustive()
    }
}

impl Connected for ClientConnection {
    type ConnectInfo = TlsConnectInfo<TcpConnectInfo>;

    fn connect_info(&self) -> Self::ConnectInfo {
        self.stream.connect_info()
    }
}

impl AsyncRead for ClientConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.names.is_revoked_in(&self.revoked) {
            let why = "the certificate was revoked";
            return Poll::Ready(Err(permission_denied(why.to_owned())));
        }
        if self.expiry.as_mut().is_some_and(|expiry| expiry.as_mut().poll(cx).is_ready()) {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for ClientConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

/// A client not seen for this long has stopped retrying. A refused host agent retries at least
/// every half minute.
const REMEMBERED: Duration = Duration::from_secs(150);

/// The maximum number of clients that are remembered.
const KEPT: usize = 256;

/// Why a client's handshake failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RejectionReason {
    #[error("its certificate expired on {0}")]
    Expired(String),
    #[error("its certificate was revoked")]
    Revoked,
    #[error("its certificate is from another CA")]
    OtherCa,
    /// The client does not accept this coordinator's certificate.
    #[error("it does not accept the certificate of these coordinators: it has another CA")]
    RefusesUs,
}

/// A client whose TLS handshake was refused, and how often.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RejectedClient {
    /// The client's address.
    pub address: IpAddr,
    /// The claimed identity: the certificate was not accepted, so it is unverified.
    pub identity: Option<Identity>,
    /// What was wrong with the certificate.
    pub reason: RejectionReason,
    /// The number of rejections.
    pub times: u32,
}

/// The clients that were rejected lately, for status output.
#[derive(Debug, Default)]
pub(crate) struct RecentRejections {
    clients: Mutex<BTreeMap<(IpAddr, String), (RejectedClient, Instant)>>,
}

impl RecentRejections {
    /// Runs a handshake with a client at this address, and records a rejection by either side. A
    /// `is_person` who rejects our certificate is not recorded: the CLI shows the error itself.
    async fn track_handshake<T>(
        &self,
        address: IpAddr,
        is_person: bool,
        handshake: impl Future<Output = io::Result<T>>,
    ) -> io::Result<T> {
        let result = FROM.scope(address, handshake).await;
        if !is_person && result.as_ref().is_err_and(is_rejected_by_peer) {
            self.record(address, None, RejectionReason::RefusesUs);
        }
        result
    }

    fn record(&self, address: IpAddr, identity: Option<Identity>, reason: RejectionReason) {
        let name = identity.as_ref().map(ToString::to_string).unwrap_or_default();
        let now = Instant::now();
        let mut clients = self.clients.lock();
        clients.retain(|_, (_, last_seen)| now.duration_since(*last_seen) < REMEMBERED);
        if let Some((client, last_seen)) = clients.get_mut(&(address, name.clone())) {
            *client =
                RejectedClient { address, identity, reason, times: client.times.saturating_add(1) };
            *last_seen = now;
        } else if clients.len() < KEPT {
            clients.insert(
                (address, name),
                (RejectedClient { address, identity, reason, times: 1 }, now),
            );
        }
    }

    pub(crate) fn list(&self) -> Vec<RejectedClient> {
        let clients = self.clients.lock();
        let recent = clients.values().filter(|(_, last_seen)| last_seen.elapsed() < REMEMBERED);
        recent.map(|(client, _)| client.clone()).collect()
    }
}

/// The minimum interval between log lines about the same address.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Limits the logging of rejections to one line per minute and address. Beyond a number of
/// addresses, the rest share one.
#[derive(Debug, Default)]
struct RejectionLog {
    last_logged: Mutex<BTreeMap<Option<IpAddr>, (Instant, u32)>>,
}

impl RejectionLog {
    /// If a log line is due, returns how many were suppressed before it.
    fn try_log(&self, address: IpAddr, now: Instant) -> Option<u32> {
        let mut entries = self.last_logged.lock();
        // Entries outlive the interval, so that the next line can report the suppressed count.
        entries.retain(|_, (logged_at, _)| now.duration_since(*logged_at) < LOG_INTERVAL * 2);

        // When the table is full, all new addresses share the key `None`.
        let gets_own_entry = entries.len() < KEPT || entries.contains_key(&Some(address));
        let key = gets_own_entry.then_some(address);
        match entries.get_mut(&key) {
            Some((logged_at, suppressed)) if now.duration_since(*logged_at) < LOG_INTERVAL => {
                *suppressed = suppressed.saturating_add(1);
                None
            }
            Some((logged_at, suppressed)) => {
                *logged_at = now;
                Some(std::mem::take(suppressed))
            }
            None => {
                entries.insert(key, (now, 0));
                Some(0)
            }
        }
    }
}

tokio::task_local! {
    /// The client address of this handshake. rustls does not pass it to the certificate verifier.
    static FROM: IpAddr;
}

/// Whether the peer rejected our certificate.
fn is_rejected_by_peer(error: &io::Error) -> bool {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    let Some(rustls::Error::AlertReceived(alert)) = inner else { return false };
    matches!(alert, AlertDescription::UnknownCA | AlertDescription::DecryptError)
}

/// Why a certificate was refused, if an operator can fix it.
fn rejection_reason(certificate: &[u8], why: &CertificateError) -> Option<RejectionReason> {
    if is_outside_validity(why) {
        let ends_ms = Validity::from_der(certificate).map_or(0, |validity| validity.until_ms);
        Some(RejectionReason::Expired(format_day(ends_ms)))
    } else if matches!(why, CertificateError::Revoked) {
        Some(RejectionReason::Revoked)
    } else {
        is_untrusted_issuer(why).then_some(RejectionReason::OtherCa)
    }
}

/// Verifies client certificates, checks revocation, and records rejections.
#[derive(Debug)]
pub(crate) struct ClientVerifier {
    inner: Arc<dyn ClientCertVerifier>,
    revoked: Arc<RevocationList>,
    memory: Arc<RecentRejections>,
}

impl ClientVerifier {
    pub(crate) fn new(
        roots: RootCertStore,
        provider: &Arc<CryptoProvider>,
        revoked: Arc<RevocationList>,
        rejections: Arc<RecentRejections>,
    ) -> Result<Self, Error> {
        let provider = Arc::clone(provider);
        let result = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).build();
        let inner = result.map_err(|e| Error::Setup(e.to_string()))?;
        Ok(Self { inner, revoked, memory: rejections })
    }

    fn record_rejection(&self, certificate: &[u8], error: &rustls::Error) {
        if let rustls::Error::InvalidCertificate(why) = error
            && let Some(reason) = rejection_reason(certificate, why)
            && let Ok(address) = FROM.try_get()
        {
            self.memory.record(address, certificates::identity_from_der(certificate).ok(), reason);
        }
    }

    fn is_revoked(&self, certificate: &[u8]) -> bool {
        !self.revoked.load().is_empty()
            && RevocationKeys::from_der(certificate).is_revoked_in(&self.revoked)
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn offer_client_auth(&self) -> bool {
        self.inner.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.inner.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let result = self.inner.verify_client_cert(leaf, intermediates, now);
        let verified = result.and_then(|verified| {
            let revoked = rustls::Error::InvalidCertificate(CertificateError::Revoked);
            if self.is_revoked(leaf) { Err(revoked) } else { Ok(verified) }
        });
        verified.inspect_err(|error| self.record_rejection(leaf, error))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests;
