//! The gRPC client: mTLS channels to coordinators, with keepalive. It rejects a coordinator whose
//! certificate is revoked.
//!
//! A connection is not used until the coordinator has sent its first bytes: only then is the client
//! certificate known to be accepted. Any earlier failure is a [`ConnectError`] with the reason.

mod address;

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error as StdError,
    io,
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use hyper_util::rt::TokioIo;
use parking_lot::{Mutex, MutexGuard};
use rustix::net::sockopt::set_tcp_user_timeout;
use rustls::{AlertDescription, Error as TlsError, pki_types::ServerName};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    net::TcpStream,
    time::{Instant, timeout},
};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tonic::transport::{Channel, Endpoint, Uri};

pub use self::address::{AddressError, PORT, host_of, parse_address};
use crate::{
    net::dial,
    tls::{
        certificate_files::{
            self, Error, KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT, TlsFiles, is_outside_validity,
            is_untrusted_issuer,
        },
        certificates::{self, Identity},
    },
    wire,
};

/// The timeout for connect and handshake, after name resolution.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// An ALPN protocol that the CLI offers next to `h2`, and that is never selected. A coordinator
/// whose certificate is rejected never sees the client's, so it uses this to distinguish a user
/// from a host agent.
pub(crate) const PERSON: &[u8] = b"grayfin-person";

/// The timeout for the coordinator's first bytes, which it sends right after the handshake. After
/// the timeout the connection is used anyway.
const FIRST_BYTES_TIMEOUT: Duration = Duration::from_millis(500);

/// A TLS stream that the server accepted. The buffer keeps the bytes read while checking that.
type AcceptedStream = BufReader<TlsStream<TcpStream>>;

/// `TCP_USER_TIMEOUT` for connections with infrequent pings.
const TCP_USER_TIMEOUT_MS: u32 = 5_000;

/// Connects to coordinators over mTLS. It holds a snapshot of the TLS files: later changes do not
/// affect it.
#[derive(Debug, Clone)]
pub struct Connector {
    config: Arc<rustls::ClientConfig>,
    ca: String,
    cert: String,
    ends_ms: u64,
    ping_after: Duration,
}

impl Connector {
    /// Sets the keepalive ping interval, if `time` is longer than the default. A dead machine or
    /// link is still detected when it does not acknowledge what is sent.
    #[must_use]
    pub fn with_keepalive(self, time: Duration) -> Self {
        Self { ping_after: time.max(KEEPALIVE_INTERVAL), ..self }
    }

    /// Creates a lazily connecting channel to a coordinator at `address` (host:port). A coordinator
    /// whose certificate's serial number is in `revoked` is refused.
    pub fn channel_with_revoked(
        &self,
        address: &str,
        revoked: Arc<BTreeSet<String>>,
    ) -> Result<Channel, Error> {
        let endpoint = base_endpoint(address)?.http2_keep_alive_interval(self.ping_after);
        let error_context = Arc::new(ConnectErrorContext {
            address: address.to_owned(),
            ca: self.ca.clone(),
            cert: self.cert.clone(),
            ends_ms: self.ends_ms,
        });
        let config = Arc::clone(&self.config);
        let has_rare_pings = self.ping_after > KEEPALIVE_INTERVAL;

        Ok(endpoint.connect_with_connector_lazy(tower::service_fn(move |_: Uri| {
            let config = Arc::clone(&config);
            let error_context = Arc::clone(&error_context);
            let revoked = Arc::clone(&revoked);
            async move {
                let stream = dial(config, &error_context, &revoked).await?;
                if has_rare_pings {
                    // If this fails, the pings still detect a dead peer, only later.
                    let (socket, _) = stream.get_ref().get_ref();
                    set_tcp_user_timeout(socket, TCP_USER_TIMEOUT_MS).ok();
                }
                Ok::<_, ConnectError>(TokioIo::new(stream))
            }
        })))
    }
}

impl TlsFiles {
    /// Reads the files once, for all channels that the connector creates.
    pub fn connector(&self) -> Result<Connector, Error> {
        Ok(Connector {
            config: Arc::new(self.client_config()?),
            ca: format!("`{}`", self.ca.display()),
            cert: self.cert.display().to_string(),
            ends_ms: self.validity().map_or(0, |validity| validity.until_ms),
            ping_after: KEEPALIVE_INTERVAL,
        })
    }

    /// Creates a lazily connecting channel to a coordinator at `address` (host:port).
    pub fn channel(&self, address: &str) -> Result<Channel, Error> {
        self.channel_with_revoked(address, Arc::default())
    }

    /// Like `channel`, but refuses a coordinator whose certificate's serial number is in `revoked`.
    pub fn channel_with_revoked(
        &self,
        address: &str,
        revoked: Arc<BTreeSet<String>>,
    ) -> Result<Channel, Error> {
        self.connector()?.channel_with_revoked(address, revoked)
    }

    pub(crate) fn client_config(&self) -> Result<rustls::ClientConfig, Error> {
        let setup_error = |e: rustls::Error| Error::Setup(e.to_string());
        let provider = Arc::new(certificate_files::crypto_provider());
        let mut config = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(setup_error)?
            .with_root_certificates(self.root_store()?)
            .with_client_auth_cert(self.read_chain()?, self.private_key()?)
            .map_err(setup_error)?;

        config.alpn_protocols = vec![b"h2".to_vec()];
        if let Ok(Identity::Operator(_) | Identity::Viewer(_)) = self.own_identity() {
            config.alpn_protocols.push(PERSON.to_vec());
        }
        // Each connection presents the certificate again.
        config.resumption = rustls::client::Resumption::disabled();
        Ok(config)
    }
}

/// The settings that all channels share. The connector does the TLS, so to the layers above the
/// connection is plain HTTP.
pub(crate) fn base_endpoint(address: &str) -> Result<Endpoint, Error> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .and_then(|endpoint| endpoint.user_agent(wire::USER_AGENT))
        .map_err(|_| Error::Address { address: address.to_owned() })?;
    Ok(endpoint
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true))
}

/// Connects, and waits until the other side has accepted the connection.
pub(crate) async fn dial(
    config: Arc<rustls::ClientConfig>,
    context: &ConnectErrorContext,
    revoked: &BTreeSet<String>,
) -> Result<AcceptedStream, ConnectError> {
    let addresses = resolve_address(&context.address).await.map_err(|error| {
        let is_transient = error.kind() == io::ErrorKind::TimedOut;
        if is_transient {
            context.unreachable_error(&error.to_string())
        } else {
            context.dns_error(&error)
        }
    })?;
    let handshake = timeout(CONNECT_TIMEOUT, tls_handshake(config, context, &addresses)).await;
    let stream = handshake.map_err(|_| context.connection_error(&connect_timeout_error()))??;

    let (_, tls_session) = stream.get_ref();
    let certificates = tls_session.peer_certificates().unwrap_or_default();
    let serial = certificates.first().map(|der| certificates::serial_from_der(der));
    if serial.is_some_and(|serial| revoked.contains(&serial)) {
        return Err(ConnectError::Revoked { address: context.address.clone() });
    }

    // The server's rejection of the client shows only at the first read. If the server stays
    // silent, the connection is used anyway.
    let mut stream = BufReader::new(stream);
    let is_accepted = match timeout(FIRST_BYTES_TIMEOUT, stream.fill_buf()).await {
        Ok(first_read) => {
            first_read.map(|bytes| !bytes.is_empty()).map_err(|e| context.handshake_error(&e))?
        }
        Err(_) => true,
    };
    if is_accepted { Ok(stream) } else { Err(context.closed_error()) }
}

async fn tls_handshake(
    config: Arc<rustls::ClientConfig>,
    context: &ConnectErrorContext,
    addresses: &[SocketAddr],
) -> Result<TlsStream<TcpStream>, ConnectError> {
    let unreachable = |why: &dyn std::fmt::Display| context.unreachable_error(&why.to_string());
    let name = ServerName::try_from(crate::COORDINATOR_NAME).map_err(|e| unreachable(&e))?;
    let stream = connect_any(addresses).await.map_err(|error| context.connection_error(&error))?;
    stream.set_nodelay(true).map_err(|e| unreachable(&e))?;
    let connecting = TlsConnector::from(config).connect(name, stream);
    connecting.await.map_err(|e| context.handshake_error(&e))
}

/// Connects to the first address that responds. Each gets a share of the remaining time: a server
/// has addresses in several networks, and a firewall may drop the packets to one of them.
async fn connect_any(addresses: &[SocketAddr]) -> io::Result<TcpStream> {
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    let mut remaining = u32::try_from(addresses.len()).unwrap_or(u32::MAX);
    let mut last_error = io::Error::new(io::ErrorKind::NotFound, "its name has no address");
    for address in addresses {
        let share = deadline.saturating_duration_since(Instant::now()) / remaining;
        remaining -= 1;
        match timeout(share, dial::connect(address)).await {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(error)) => last_error = error,
            Err(_) => last_error = connect_timeout_error(),
        }
    }
    Err(last_error)
}

fn connect_timeout_error() -> io::Error {
    let text = format!("no answer in {} s", CONNECT_TIMEOUT.as_secs());
    io::Error::new(io::ErrorKind::TimedOut, text)
}

// Connection errors, with messages that say what to fix.
//
// TLS gives each side different information: the side that rejects knows why, and the other only
// gets an alert code. Both are turned into messages here, so that the user reads the same wherever
// it fails.

/// Why a connection to a coordinator failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConnectError {
    #[error("this machine does not know the name `{host}`: {why}")]
    UnresolvedName {
        /// The host name.
        host: String,
        /// The resolver's error message.
        why: String,
    },
    #[error("`{address}` does not answer: {why}")]
    Timeout {
        /// The coordinator's address, as dialed.
        address: String,
        /// The system's error message.
        why: String,
        kind: io::ErrorKind,
    },
    #[error("what answers at `{address}` is not a Grayfin coordinator")]
    Other {
        /// The coordinator's address, as dialed.
        address: String,
    },
    /// The coordinator's certificate is not from the caller's CA.
    #[error("`{address}` was not certified by {ca}: these coordinators have another one")]
    OtherCa {
        /// The coordinator's address, as dialed.
        address: String,
        /// A description of the caller's CA.
        ca: String,
    },
    #[error(
        "the certificate of the coordinator at `{address}` has ended, or the clock of this \
         machine is wrong"
    )]
    CoordinatorExpired {
        /// The coordinator's address, as dialed.
        address: String,
    },
    #[error("GF0103: the certificate of the coordinator at `{address}` was revoked")]
    Revoked {
        /// The coordinator's address, as dialed.
        address: String,
    },
    #[error("`{address}` refused the certificate `{cert}`: {why}")]
    Refused {
        /// The coordinator's address, as dialed.
        address: String,
        /// The caller's certificate.
        cert: String,
        /// What is wrong with that certificate.
        why: CertRejection,
    },
    #[error(
        "`{address}` lets nobody join: its `grayfin` is older, or `issuer_dir` is not set in its \
         coordinator.toml"
    )]
    Closed {
        /// The coordinator's address, as dialed.
        address: String,
    },
}

/// Why a coordinator rejected our certificate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CertRejection {
    #[error("it expired on {0}")]
    Expired(String),
    #[error("it was revoked")]
    Revoked,
    #[error("it is from another CA")]
    OtherCa,
    #[error("the connection was closed at once; the coordinator's log says why")]
    Unspecified,
}

/// Formats an error with all of its sources on one line.
pub fn error_chain(error: &(dyn StdError + 'static)) -> String {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        text.push_str(": ");
        text.push_str(&cause.to_string());
        next = cause.source();
    }
    text
}

impl ConnectError {
    /// Finds a connect error among an error and its sources.
    pub fn find_in_chain<'a>(error: &'a (dyn StdError + 'static)) -> Option<&'a Self> {
        let mut next = Some(error);
        while let Some(error) = next {
            if let Some(connect_error) = error.downcast_ref::<Self>() {
                return Some(connect_error);
            }
            next = error.source();
        }
        None
    }

    /// Whether retrying cannot help.
    pub const fn is_permanent(&self) -> bool {
        // A peer that closes the connection may be shutting down.
        !matches!(
            self,
            Self::Timeout { .. } | Self::Refused { why: CertRejection::Unspecified, .. }
        )
    }

    /// Whether the peer was reached, and one side rejected the other.
    pub const fn is_refusal(&self) -> bool {
        !matches!(self, Self::Timeout { .. } | Self::UnresolvedName { .. } | Self::Other { .. })
    }
}

/// The address and files that a [`ConnectError`]'s message names.
#[derive(Debug)]
pub(crate) struct ConnectErrorContext {
    pub(crate) address: String,
    pub(crate) ca: String,
    pub(crate) cert: String,
    /// When the caller's certificate expires, in Unix milliseconds.
    pub(crate) ends_ms: u64,
}

impl ConnectErrorContext {
    fn unreachable_error(&self, why: &str) -> ConnectError {
        ConnectError::Timeout {
            address: self.address.clone(),
            why: why.to_owned(),
            kind: io::ErrorKind::Other,
        }
    }

    fn connection_error(&self, error: &io::Error) -> ConnectError {
        ConnectError::Timeout {
            address: self.address.clone(),
            why: error.to_string(),
            kind: error.kind(),
        }
    }

    fn dns_error(&self, error: &io::Error) -> ConnectError {
        let host = host_of(&self.address).to_owned();
        ConnectError::UnresolvedName { host, why: error.to_string() }
    }

    /// The other side accepted the handshake and closed the connection.
    fn closed_error(&self) -> ConnectError {
        self.rejection_error(CertRejection::Unspecified)
    }

    fn rejection_error(&self, why: CertRejection) -> ConnectError {
        ConnectError::Refused { address: self.address.clone(), cert: self.cert.clone(), why }
    }

    /// Classifies an error during or right after the handshake.
    fn handshake_error(&self, error: &io::Error) -> ConnectError {
        let address = self.address.clone();
        let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<TlsError>());
        let Some(inner) = inner else { return self.unreachable_error(&error.to_string()) };

        if let TlsError::AlertReceived(alert) = inner {
            return self.alert_error(*alert);
        }
        if let TlsError::InvalidCertificate(why) = inner {
            return if is_outside_validity(why) {
                ConnectError::CoordinatorExpired { address }
            } else if is_untrusted_issuer(why) {
                ConnectError::OtherCa { address, ca: self.ca.clone() }
            } else {
                ConnectError::Other { address }
            };
        }
        if matches!(inner, TlsError::InvalidMessage(_)) {
            return ConnectError::Other { address };
        }
        self.unreachable_error(&inner.to_string())
    }

    fn alert_error(&self, alert: AlertDescription) -> ConnectError {
        if alert == AlertDescription::NoApplicationProtocol {
            return ConnectError::Closed { address: self.address.clone() };
        }

        let why = if alert == AlertDescription::CertificateExpired {
            CertRejection::Expired(certificate_files::format_day(self.ends_ms))
        } else if alert == AlertDescription::CertificateRevoked {
            CertRejection::Revoked
        } else if [AlertDescription::UnknownCA, AlertDescription::DecryptError].contains(&alert) {
            CertRejection::OtherCa
        } else {
            return self.unreachable_error(&format!("it ended the handshake ({alert:?})"));
        };
        self.rejection_error(why)
    }
}

/// The DNS timeout for a name that was never resolved: if the first DNS server is dead, the next
/// one is queried after five seconds. Callers give up after eight, and should learn before then
/// that resolution is the problem.
const DNS_TIMEOUT: Duration = Duration::from_secs(7);

/// The DNS timeout for a name that was resolved before: its cached addresses are the fallback.
const DNS_REFRESH_TIMEOUT: Duration = Duration::from_millis(500);

/// The last resolved addresses of each name.
static KNOWN: Mutex<BTreeMap<String, Vec<SocketAddr>>> = Mutex::new(BTreeMap::new());

fn dns_cache() -> MutexGuard<'static, BTreeMap<String, Vec<SocketAddr>>> {
    KNOWN.lock()
}

/// Resolves `host:port`. Falls back to the cached addresses if the lookup fails or times out.
async fn resolve_address(address: &str) -> io::Result<Vec<SocketAddr>> {
    let cached = dns_cache().get(address).cloned();
    let time_limit = if cached.is_some() { DNS_REFRESH_TIMEOUT } else { DNS_TIMEOUT };

    // The lookup continues after the timeout, so that the next call has its result.
    let lookup = tokio::spawn(lookup_and_cache(address.to_owned()));
    let result = match timeout(time_limit, lookup).await {
        Ok(Ok(result)) => result,
        Ok(Err(panic)) => Err(io::Error::other(panic)),
        Err(_) => Err(io::Error::new(
            io::ErrorKind::TimedOut,
            "its name is still being looked up; see whether the DNS servers in /etc/resolv.conf \
             answer",
        )),
    };
    result.or_else(|error| cached.ok_or(error))
}

async fn lookup_and_cache(address: String) -> io::Result<Vec<SocketAddr>> {
    let addresses: Vec<SocketAddr> = tokio::net::lookup_host(&address).await?.collect();
    dns_cache().insert(address, addresses.clone());
    Ok(addresses)
}

#[cfg(test)]
mod tests {
    use rustls::CertificateError;

    use super::*;

    fn told() -> ConnectErrorContext {
        ConnectErrorContext {
            address: "db1:7430".to_owned(),
            ca: "`ca.pem`".to_owned(),
            cert: "ann.pem".to_owned(),
            ends_ms: 1_797_700_000_000,
        }
    }

    fn words(error: TlsError) -> String {
        let trouble = told().handshake_error(&io::Error::new(io::ErrorKind::InvalidData, error));
        assert!(trouble.is_permanent(), "{trouble}");
        trouble.to_string()
    }

    #[test]
    fn tls_errors_are_explained_for_each_side() {
        let alert = |alert| words(TlsError::AlertReceived(alert));
        let refused = "`db1:7430` refused the certificate `ann.pem`: ";
        for (text, end) in [
            (alert(AlertDescription::CertificateExpired), "it expired on 2026-12-19"),
            (alert(AlertDescription::CertificateRevoked), "it was revoked"),
            (alert(AlertDescription::UnknownCA), "it is from another CA"),
            (alert(AlertDescription::DecryptError), "it is from another CA"),
        ] {
            assert_eq!(text, format!("{refused}{end}"));
        }
        let other = words(TlsError::InvalidCertificate(CertificateError::BadSignature));
        assert!(other.starts_with("`db1:7430` was not certified by `ca.pem`"), "{other}");
        let ended = words(TlsError::InvalidCertificate(CertificateError::Expired));
        assert!(ended.contains("has ended"), "{ended}");
        let closed = alert(AlertDescription::NoApplicationProtocol);
        assert!(closed.contains("`issuer_dir`"), "{closed}");
    }

    #[test]
    fn transient_connection_errors_are_distinguished_from_permanent_ones() {
        let refused = io::Error::from(io::ErrorKind::ConnectionRefused);
        let silent = told().handshake_error(&refused);
        assert!(!silent.is_permanent() && !silent.is_refusal(), "{silent}");
        let nameless = told().dns_error(&refused);
        assert!(nameless.is_permanent() && !nameless.is_refusal(), "{nameless}");
        let hung_up = told().closed_error();
        assert!(hung_up.is_refusal() && !hung_up.is_permanent(), "{hung_up}");
        let wrapped = Box::new(silent.clone());
        assert_eq!(ConnectError::find_in_chain(&*wrapped), Some(&silent));
    }

    #[tokio::test]
    async fn a_name_that_no_longer_resolves_uses_its_cached_address() {
        // Without a port no resolver is asked.
        let (name, place) = ("a name of no use", SocketAddr::from(([127, 0, 0, 1], 7430)));
        assert!(resolve_address(name).await.is_err());
        dns_cache().insert(name.to_owned(), vec![place]);
        assert_eq!(resolve_address(name).await.unwrap(), [place]);
    }

    #[test]
    fn addresses_are_read_as_people_write_them() {
        for (text, address) in [
            ("db1:7430", "db1:7430"),
            (" db1.example:1 ", "db1.example:1"),
            ("db1", "db1:7430"),
            ("db1：9", "db1:9"),
            ("10.0.0.1", "10.0.0.1:7430"),
            ("fd00::1", "[fd00::1]:7430"),
            ("[fd00::1]", "[fd00::1]:7430"),
            ("[fd00::1]:9", "[fd00::1]:9"),
        ] {
            assert_eq!(parse_address(text).as_deref(), Ok(address), "{text}");
        }
        assert_eq!(host_of("[fd00::1]:9"), "fd00::1");
        assert_eq!(host_of("db1:7430"), "db1");
        for bad in ["", ":7430", "db1:", "db1:0", "db1:x", "db1:99999", "a b:1", "a/b:1", "a,b"] {
            assert!(parse_address(bad).unwrap_err().to_string().contains("`db1:7430`"), "{bad}");
        }
        let schemed = parse_address("https://db7:7430/").unwrap_err();
        assert_eq!(schemed.to_string(), "write the address as `db7:7430`, without `https://`");
    }
}
