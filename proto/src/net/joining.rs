//! Enrolment: a new host or coordinator trades a join token for its certificate. It is the only call
//! that needs no certificate.
//!
//! A joining client is recognized by the ALPN protocol in its TLS hello, before anything else is
//! read from it. The coordinator then requests no client certificate, presents its CA along with
//! its own certificate, and hands the connection to a server that offers only `Joining.Join`. The
//! client sends nothing until it has verified that the coordinator's certificate is from the CA
//! that the token names.

use std::{collections::BTreeSet, fmt, str::FromStr, sync::Arc, time::Duration};

use data_encoding::{BASE32_NOPAD, HEXLOWER};
use grayfin_types::HostId;
use hyper_util::rt::TokioIo;
use rustls::{
    CertificateError, DigitallySignedStruct, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::CryptoProvider,
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};
use tonic::{
    Request, Response,
    transport::{Channel, Uri},
};

use crate::{
    net::client::{ConnectError, ConnectErrorContext, base_endpoint, dial},
    tls::certificate_files::{self, Reloadable},
    util::sha256::Sha256,
    v1::{JoinRequest, JoinResponse, joining_client::JoiningClient},
};

/// The ALPN protocol of a joining client; a coordinator that accepts no joins does not support it.
pub(crate) const PROTOCOL: &[u8] = b"grayfin-join/1";

/// The timeout for a response: a quorum of the coordinators records the join, and a certificate is
/// issued.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

/// The TLS configuration for clients without a certificate.
pub(crate) fn server_config(
    resolver: &Arc<Reloadable>,
) -> Result<rustls::ServerConfig, certificate_files::Error> {
    let provider = Arc::new(certificate_files::crypto_provider());
    let chain_resolver = ChainResolver {
        certificate: Arc::clone(resolver),
        authorities: resolver.files.ca_certificates()?,
    };
    let mut config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|e| certificate_files::Error::Setup(e.to_string()))?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(chain_resolver));
    config.alpn_protocols = vec![PROTOCOL.to_vec()];
    Ok(config)
}

/// Sends the CA's certificates with the server's own: a joining client knows only their hash.
#[derive(Debug)]
struct ChainResolver {
    certificate: Arc<Reloadable>,
    authorities: Vec<CertificateDer<'static>>,
}

impl ResolvesServerCert for ChainResolver {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let current = self.certificate.current.load_full();
        let chain = current.cert.iter().chain(&self.authorities).cloned().collect();
        Some(Arc::new(CertifiedKey::new(chain, Arc::clone(&current.key))))
    }
}

/// The error of a join that has reached no coordinator, with each one's reason.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", format_errors(.0))]
pub struct UnreachableCoordinators(pub Vec<JoinError>);

/// Why one coordinator has not answered a join.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    #[error(transparent)]
    Connect(ConnectError),
    #[error("`{address}` does not lead, `{leader}` does")]
    NotLeader { address: String, leader: String },
    #[error("`{address}`: {why}")]
    Failed { address: String, why: String },
}

fn format_errors(errors: &[JoinError]) -> String {
    if errors.is_empty() {
        return "the join token names no coordinator, and none was given".to_owned();
    }
    errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

/// Sends a join request to the leader. Tries `first`, if given, then the coordinators that the
/// token names.
pub async fn request_join(
    token: &JoinToken,
    first: Option<&str>,
    request: &JoinRequest,
) -> Result<JoinResponse, UnreachableCoordinators> {
    let mut queue: Vec<String> = first.map(str::to_owned).into_iter().collect();
    queue.extend(token.addresses.iter().filter(|it| Some(it.as_str()) != first).cloned());

    let mut errors = Vec::new();
    let mut tried = BTreeSet::new();
    while !queue.is_empty() {
        let address = queue.remove(0);
        if !tried.insert(address.clone()) {
            continue;
        }
        match request_join_at(token, &address, request).await {
            Ok(answer) if answer.leader.is_empty() => return Ok(answer),
            Ok(answer) => {
                errors.push(JoinError::NotLeader { address, leader: answer.leader.clone() });
                queue.insert(0, answer.leader);
            }
            Err(error) => errors.push(error),
        }
    }
    Err(UnreachableCoordinators(errors))
}

async fn request_join_at(
    token: &JoinToken,
    address: &str,
    request: &JoinRequest,
) -> Result<JoinResponse, JoinError> {
    let join_error = |why: &dyn fmt::Display| JoinError::Failed {
        address: address.to_owned(),
        why: why.to_string(),
    };
    let channel = connect_pinned(&token.ca, address).await?;
    let call = async { JoiningClient::new(channel).join(Request::new(request.clone())).await };
    match tokio::time::timeout(RESPONSE_TIMEOUT, call).await {
        Ok(answer) => {
            answer.map(Response::into_inner).map_err(|status| join_error(&status.message()))
        }
        Err(_) => Err(join_error(&format!("no answer in {} s", RESPONSE_TIMEOUT.as_secs()))),
    }
}

/// Connects without a client certificate, and verifies that the coordinator's certificate is from
/// this CA.
pub async fn connect_pinned(ca: &Fingerprint, address: &str) -> Result<Channel, JoinError> {
    let join_error = |why: &dyn fmt::Display| JoinError::Failed {
        address: address.to_owned(),
        why: why.to_string(),
    };

    let provider = Arc::new(certificate_files::crypto_provider());
    let verifier = Arc::new(PinnedCaVerifier { ca: ca.clone(), provider: Arc::clone(&provider) });
    let mut config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|e| join_error(&e))?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth();
    config.alpn_protocols = vec![PROTOCOL.to_vec()];

    let config = Arc::new(config);
    let context = Arc::new(error_context(address));
    let endpoint = base_endpoint(address).map_err(|e| join_error(&e))?;
    let connector = tower::service_fn(move |_: Uri| {
        let config = Arc::clone(&config);
        let context = Arc::clone(&context);
        async move { dial(config, &context, &BTreeSet::new()).await.map(TokioIo::new) }
    });
    endpoint.connect_with_connector(connector).await.map_err(|error| {
        ConnectError::find_in_chain(&error)
            .cloned()
            .map_or_else(|| join_error(&error), JoinError::Connect)
    })
}

fn error_context(address: &str) -> ConnectErrorContext {
    ConnectErrorContext {
        address: address.to_owned(),
        ca: "the CA that the join token names".to_owned(),
        cert: String::new(),
        ends_ms: 0,
    }
}

/// Accepts only a server certificate from the CA with the pinned hash.
#[derive(Debug)]
struct PinnedCaVerifier {
    ca: Fingerprint,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for PinnedCaVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let unknown_issuer = || rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer);
        let ca = intermediates
            .iter()
            .find(|ca| Fingerprint::from_certificate(ca) == self.ca)
            .ok_or_else(unknown_issuer)?;

        let mut roots = rustls::RootCertStore::empty();
        roots.add(ca.clone().into_owned())?;
        let provider = Arc::clone(&self.provider);
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider);
        let verifier = verifier.build().map_err(|_| unknown_issuer())?;
        verifier.verify_server_cert(leaf, intermediates, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, certificate, signed, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, certificate, signed, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

// Join tokens: one short text for a party that has no certificate yet.
//
// A token says where the coordinators are and how to authenticate them, and carries a secret that
// is valid for one party. The coordinators store only a hash of the secret.

/// The prefix of every token, so that a password pasted by mistake is not taken for one.
const PREFIX: &str = "GFJ";

/// The format version of a token.
const FORMAT_VERSION: u8 = 1;

/// Bytes of the token's id: enough for all tokens that a site ever creates.
const ID: usize = 5;

/// Bytes of the token's secret: too many to guess.
const SECRET: usize = 16;

/// Bytes of the CA's hash: too many to find another certificate with the same ones.
const FINGERPRINT: usize = 20;

/// Bytes of the checksum, which detects typos.
const CHECK: usize = 3;

/// The maximum length of a token. It names sixteen coordinators at most.
const TEXT_MAX: usize = 4_096;

/// A CA's certificate, by its hash.
#[derive(Clone, PartialEq, Eq)]
pub struct Fingerprint(Vec<u8>);

/// What a party without a certificate joins with.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// Identifies the token; not secret.
    pub id: String,
    secret: Vec<u8>,
    /// The CA that the coordinators' certificates are from.
    pub ca: Fingerprint,
    /// The coordinators' addresses.
    pub addresses: Vec<String>,
    /// The name that the host gets, if the token's creator has chosen one.
    pub host: Option<HostId>,
}

/// Why a text is not a token. The error never contains the text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error(
        "that is not a join token: one begins with `{PREFIX}`, and `grayfin token create` makes it"
    )]
    NoToken,
    /// The token is truncated or mistyped.
    #[error("the join token is not complete, or a letter in it is wrong: copy it once more")]
    Damaged,
    #[error("the join token is of a newer Grayfin: install the same version here")]
    Newer,
}

impl Fingerprint {
    pub fn from_certificate(certificate: &CertificateDer<'_>) -> Self {
        let hash = Sha256::digest(certificate);
        Self(hash.iter().copied().take(FINGERPRINT).collect())
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&HEXLOWER.encode(&self.0))
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Fingerprint({self})")
    }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinToken").field("id", &self.id).finish_non_exhaustive()
    }
}

impl JoinToken {
    /// Generates a token with a new id and secret; `None` if the system has no randomness.
    pub fn generate(ca: Fingerprint, addresses: Vec<String>, host: Option<HostId>) -> Option<Self> {
        let mut random = [0_u8; ID + SECRET];
        certificate_files::crypto_provider().secure_random.fill(&mut random).ok()?;
        let (id, secret) = random.split_at(ID);
        Some(Self { id: encode_id(id), secret: secret.to_vec(), ca, addresses, host })
    }

    /// Returns the secret as it is sent.
    pub fn secret(&self) -> &[u8] {
        &self.secret
    }

    /// Encodes the token as text: the only output that reveals the secret.
    pub fn encode(&self) -> String {
        let id = BASE32_NOPAD.decode(self.id.to_ascii_uppercase().as_bytes()).unwrap_or_default();
        let host = self.host.as_ref().map(HostId::as_str).unwrap_or_default();
        let names = format!("{}\n{host}", self.addresses.join(","));
        let mut bytes = vec![FORMAT_VERSION];
        for part in [&id, &self.secret, &self.ca.0, names.as_bytes()] {
            bytes.extend_from_slice(part);
        }
        bytes.extend(token_checksum(&bytes));
        format!("{PREFIX}{}", BASE32_NOPAD.encode(&bytes))
    }
}

/// The hash that the coordinators store in place of a secret.
pub fn hash_secret(secret: &[u8]) -> String {
    HEXLOWER.encode(&Sha256::digest(secret))
}

fn encode_id(bytes: &[u8]) -> String {
    BASE32_NOPAD.encode(bytes).to_ascii_lowercase()
}

fn token_checksum(bytes: &[u8]) -> Vec<u8> {
    Sha256::digest(bytes).iter().copied().take(CHECK).collect()
}

impl FromStr for JoinToken {
    type Err = Error;

    /// Accepts line breaks, spaces and lower case, which copying may introduce.
    fn from_str(text: &str) -> Result<Self, Error> {
        if text.len() > TEXT_MAX {
            return Err(Error::NoToken);
        }

        let text: String = text.split_whitespace().collect();
        let text = text.to_ascii_uppercase();
        let encoded = text.strip_prefix(PREFIX).ok_or(Error::NoToken)?;
        let bytes = BASE32_NOPAD.decode(encoded.as_bytes()).map_err(|_| Error::Damaged)?;
        let split = bytes.len().checked_sub(CHECK).ok_or(Error::Damaged)?;
        let (bytes, checksum) = bytes.split_at(split);
        if token_checksum(bytes) != checksum {
            return Err(Error::Damaged);
        }

        let (version, rest) = bytes.split_first().ok_or(Error::Damaged)?;
        if *version != FORMAT_VERSION {
            return Err(Error::Newer);
        }
        let (id, rest) = rest.split_at_checked(ID).ok_or(Error::Damaged)?;
        let (secret, rest) = rest.split_at_checked(SECRET).ok_or(Error::Damaged)?;
        let (ca, rest) = rest.split_at_checked(FINGERPRINT).ok_or(Error::Damaged)?;

        let names = std::str::from_utf8(rest).map_err(|_| Error::Damaged)?;
        let (addresses, host) = names.split_once('\n').ok_or(Error::Damaged)?;
        let host = match host {
            "" => None,
            name => Some(HostId::new(name).map_err(|_| Error::Damaged)?),
        };
        let addresses = addresses.split(',').filter(|it| !it.is_empty()).map(str::to_owned);
        Ok(Self {
            id: encode_id(id),
            secret: secret.to_vec(),
            ca: Fingerprint(ca.to_vec()),
            addresses: addresses.collect(),
            host,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(host: Option<&str>) -> JoinToken {
        let ca = Fingerprint::from_certificate(&CertificateDer::from(vec![1, 2, 3]));
        let addresses = vec!["db1:7430".to_owned(), "10.0.0.2:7430".to_owned()];
        JoinToken::generate(ca, addresses, host.map(|name| name.parse().unwrap())).unwrap()
    }

    #[test]
    fn a_token_file_is_read_in_any_encoding_and_refused_by_its_size() {
        let (token, file) = (token(None), tempfile::NamedTempFile::new().unwrap());
        let read = || crate::cli::command_line::read_token(Some(file.path()));
        let text = format!("\u{feff}{}\r\n", token.encode());
        let utf16 = |to_bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(to_bytes).collect();
        for bytes in [text.as_bytes().to_vec(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
            std::fs::write(file.path(), bytes).unwrap();
            assert_eq!(read().unwrap(), token);
        }
        file.as_file().set_len(1 << 30).unwrap();
        let error = crate::net::client::error_chain(&read().unwrap_err());
        assert!(error.contains("more than 8.0 MiB"), "{error}");
    }

    #[test]
    fn a_token_survives_being_copied() {
        for host in [None, Some("db-1.trade")] {
            let token = token(host);
            let text = token.encode();
            assert!(text.chars().all(|c| c.is_ascii_alphanumeric()), "one word: {text}");
            assert_eq!(text.parse::<JoinToken>(), Ok(token.clone()));
            let (one, two) = text.split_at(20);
            let wrapped = format!(" {one}\n  {two}\n").to_lowercase();
            assert_eq!(wrapped.parse::<JoinToken>(), Ok(token));
        }
    }

    #[test]
    fn a_malformed_join_token_is_explained_without_its_secret() {
        let token = token(None);
        let text = token.encode();
        let mut other = text.clone().into_bytes();
        let last = other.len() - 9;
        other[last] = if other[last] == b'A' { b'B' } else { b'A' };
        let other = String::from_utf8(other).unwrap();
        for (text, error) in [
            ("hunter2", Error::NoToken),
            ("", Error::NoToken),
            (text.get(..40).unwrap(), Error::Damaged),
            (&other, Error::Damaged),
            (PREFIX, Error::Damaged),
        ] {
            assert_eq!(text.parse::<JoinToken>(), Err(error), "{text}");
        }
        let shown = format!("{token:?}");
        assert!(shown.contains(&token.id) && !shown.contains(&hash_secret(token.secret())));
        assert!(!shown.contains("secret"), "{shown}");
    }
}
