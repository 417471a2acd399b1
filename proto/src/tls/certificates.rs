//! The private CA, the certificates of all parties, and the identities in them.

use std::{
    fmt, fs,
    io::Write,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    time::Duration,
};

use data_encoding::HEXLOWER;
use grayfin_types::{Generation, HostId};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData, SanType,
    SubjectPublicKeyInfo, string::Ia5String,
};

use crate::util::sha256::Sha256;

/// Why a certificate could not be issued.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("`{0}` exists already: choose another directory, or move it away first")]
    Exists(PathBuf),
    #[error("{what} `{file}`")]
    File {
        /// `read`, `write`.
        what: &'static str,
        /// The certificate or key that was read or written.
        file: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("`{file}` cannot be used as a CA: {why}")]
    NotACa {
        /// The file that cannot be used.
        file: PathBuf,
        /// Why; never the key itself.
        why: String,
    },
    /// The certificate to renew is not a Grayfin certificate.
    #[error("the certificate cannot be renewed: {0}")]
    NotOurs(String),
    #[error("make a certificate: {0}")]
    Generate(#[from] rcgen::Error),
}

/// The default lifetime of a certificate.
pub const YEAR: Duration = Duration::from_secs(365 * DAY_S);

/// The lifetime of a CA.
pub const CA_LIFE: Duration = Duration::from_secs(20 * 365 * DAY_S);

const DAY_S: u64 = 24 * 60 * 60;

/// Allows for clock skew: a certificate is valid from one day before it was issued.
const CLOCKS_DIFFER: Duration = Duration::from_secs(DAY_S);

/// Subject and lifetime of a certificate to issue.
#[derive(Debug, Clone)]
pub struct CertParams<'a> {
    /// What the certificate proves: a role, and a name or a host.
    pub identity: &'a Identity,
    /// The clusters that a host agent is authorized for; empty means any.
    pub clusters: &'a [String],
    /// The lifetime.
    pub life: Duration,
}

impl CertParams<'_> {
    fn to_rcgen(&self) -> Result<CertificateParams, Error> {
        let names = match self.identity {
            Identity::Coordinator(_) => vec![crate::COORDINATOR_NAME.to_owned()],
            Identity::HostAgent { .. } | Identity::Operator(_) | Identity::Viewer(_) => Vec::new(),
        };
        let mut params = CertificateParams::new(names)?;
        let clusters = self.clusters.iter().map(|name| format!("{CLUSTER}{name}"));
        for uri in std::iter::once(self.identity.to_string()).chain(clusters) {
            params.subject_alt_names.push(SanType::URI(Ia5String::try_from(uri)?));
        }

        params.distinguished_name.push(DnType::CommonName, self.identity.to_string());
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth];
        params.use_authority_key_identifier_extension = true;
        set_validity(&mut params, self.life);
        Ok(params)
    }
}

fn set_validity(params: &mut CertificateParams, validity: Duration) {
    let since_1970 = Duration::from_millis(crate::util::clock::system_ms());
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    params.not_before = epoch + since_1970.saturating_sub(CLOCKS_DIFFER);
    params.not_after = epoch + since_1970 + validity;
}

/// Creates a CA in `dir`: `ca.pem` and `ca.key`. A key without a certificate is left from an
/// interrupted run, and is reused.
pub fn create_ca(dir: &Path) -> Result<(), Error> {
    let (ca_file, key_file) = (dir.join("ca.pem"), dir.join("ca.key"));
    if ca_file.exists() {
        return Err(Error::Exists(ca_file));
    }

    fs::create_dir_all(dir).map_err(|source| Error::File {
        what: "write",
        file: dir.to_owned(),
        source,
    })?;

    let mut params = CertificateParams::new(Vec::new())?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.distinguished_name.push(DnType::CommonName, "Grayfin CA");
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    set_validity(&mut params, CA_LIFE);

    let key = if key_file.exists() {
        read_key(key_file)?
    } else {
        let key = KeyPair::generate()?;
        write_new(&key_file, key.serialize_pem().as_bytes(), 0o600)?;
        key
    };
    write_new(&ca_file, params.self_signed(&key)?.pem().as_bytes(), 0o644)
}

/// Issues a certificate for `identity`, valid for a year, from the CA in `ca_dir`: `<out>.pem` and
/// `<out>.key`.
pub fn issue(ca_dir: &Path, identity: &Identity, out: &Path) -> Result<(), Error> {
    issue_with_params(ca_dir, &CertParams { identity, clusters: &[], life: YEAR }, out)
}

/// Like `issue`, with explicit clusters and lifetime.
pub fn issue_with_params(ca_dir: &Path, params: &CertParams<'_>, out: &Path) -> Result<(), Error> {
    let key = KeyPair::generate()?;
    let certificate = params.to_rcgen()?.signed_by(&key, &load_issuer(ca_dir)?)?;
    write_new(&with_suffix(out, ".key"), key.serialize_pem().as_bytes(), 0o600)?;
    write_new(&with_suffix(out, ".pem"), certificate.pem().as_bytes(), 0o644)
}

/// Reissues a peer's certificate for the same key, which the peer has just proven to possess. The
/// new validity period includes the old one: otherwise a wrong clock here would make others reject
/// it.
pub fn renew(ca_dir: &Path, certificate: &[u8], lifetime: Duration) -> Result<String, Error> {
    let not_ours = |e: &dyn fmt::Display| Error::NotOurs(e.to_string());
    let identity = identity_from_der(certificate).map_err(|e| not_ours(&e))?;
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).map_err(|e| not_ours(&e))?;
    let key = SubjectPublicKeyInfo::from_der(parsed.public_key().raw)?;
    let clusters = clusters_from_der(certificate);

    let cert_params = CertParams { identity: &identity, clusters: &clusters, life: lifetime };
    let mut params = cert_params.to_rcgen()?;
    let old_validity = parsed.validity();
    params.not_before = params.not_before.min(old_validity.not_before.to_datetime());
    params.not_after = params.not_after.max(old_validity.not_after.to_datetime());
    Ok(params.signed_by(&key, &load_issuer(ca_dir)?)?.pem())
}

/// A new private key and its certificate signing request, both PEM.
#[derive(Clone)]
pub struct KeyAndCsr {
    /// The private key. It never leaves the machine that generated it.
    pub key: String,
    pub request: String,
}

impl fmt::Debug for KeyAndCsr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyAndCsr").field("request", &self.request).finish_non_exhaustive()
    }
}

/// Generates a key and a certificate signing request. The issuer decides on the identity.
pub fn generate_csr() -> Result<KeyAndCsr, Error> {
    let key = KeyPair::generate()?;
    let request = CertificateParams::new(Vec::new())?.serialize_request(&key)?;
    Ok(KeyAndCsr { key: key.serialize_pem(), request: request.pem()? })
}

/// Verifies the signature of a CSR and returns a hash of its public key.
pub fn csr_key_hash(request: &str) -> Result<String, Error> {
    let csr = CertificateSigningRequestParams::from_pem(request)?;
    Ok(HEXLOWER.encode(&Sha256::digest(csr.public_key.der_bytes())))
}

/// Issues a certificate for the key of a CSR. Everything else in the CSR is ignored.
pub fn sign_csr(ca_dir: &Path, params: &CertParams<'_>, request: &str) -> Result<String, Error> {
    let csr = CertificateSigningRequestParams::from_pem(request)?;
    Ok(params.to_rcgen()?.signed_by(&csr.public_key, &load_issuer(ca_dir)?)?.pem())
}

fn load_issuer(ca_dir: &Path) -> Result<Issuer<'static, KeyPair>, Error> {
    let (ca_file, key_file) = (ca_dir.join("ca.pem"), ca_dir.join("ca.key"));
    let ca = read_text(&ca_file)?;
    Issuer::from_ca_cert_pem(&ca, read_key(key_file)?)
        .map_err(|e| Error::NotACa { file: ca_file, why: e.to_string() })
}

fn read_key(file: PathBuf) -> Result<KeyPair, Error> {
    KeyPair::from_pem(&read_text(&file)?)
        .map_err(|_| Error::NotACa { file, why: "not a PEM private key".to_owned() })
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    PathBuf::from(name)
}

fn read_text(file: &Path) -> Result<String, Error> {
    crate::wire::documents::read_text_file(file).map_err(|source| Error::File {
        what: "read",
        file: file.to_owned(),
        source,
    })
}

fn write_new(file: &Path, content: &[u8], mode: u32) -> Result<(), Error> {
    let write_error = |source| Error::File { what: "write", file: file.to_owned(), source };
    let mut handle = match fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(file)
    {
        Ok(handle) => handle,
        Err(e) if e.kind() == std::io::ErrorKind::AlreadyExists => {
            return Err(Error::Exists(file.to_owned()));
        }
        Err(e) => return Err(write_error(e)),
    };
    handle.write_all(content).and_then(|()| handle.sync_all()).map_err(write_error)
}

/// The prefix of a URI name that authorizes a host agent for a cluster.
const CLUSTER: &str = "urn:grayfin:cluster:";

/// An identity read from, or to be written into, a certificate's URI name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Identity {
    /// A coordinator with its id.
    Coordinator(u64),
    /// A host agent, bound to one host and one registration generation.
    HostAgent {
        host: HostId,
        /// The generation; an older one is refused.
        generation: Generation,
    },
    /// A user or client with write access.
    Operator(String),
    /// A user or client with read-only access.
    Viewer(String),
}

/// Why a certificate is not accepted as an identity.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    #[error(
        "the peer showed no client certificate: point GRAYFIN_CERT and GRAYFIN_KEY at one made by \
         `grayfin pki`"
    )]
    NoCertificate,
    #[error("the certificate carries no Grayfin identity (URI name `urn:grayfin:…`): {0}")]
    NotOurs(String),
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Coordinator(id) => write!(f, "urn:grayfin:coordinator:{id}"),
            Self::HostAgent { host, generation } => {
                write!(f, "urn:grayfin:agent:{host}:{generation}")
            }
            Self::Operator(name) => write!(f, "urn:grayfin:operator:{name}"),
            Self::Viewer(name) => write!(f, "urn:grayfin:viewer:{name}"),
        }
    }
}

impl std::str::FromStr for Identity {
    type Err = IdentityError;

    fn from_str(uri: &str) -> Result<Self, IdentityError> {
        let invalid = || IdentityError::NotOurs(uri.chars().take(200).collect());
        let parts: Vec<&str> = uri.split(':').collect();
        match parts.as_slice() {
            ["urn", "grayfin", "coordinator", id] => {
                id.parse().map(Self::Coordinator).map_err(|_| invalid())
            }
            ["urn", "grayfin", "agent", host, generation] => Ok(Self::HostAgent {
                host: host.parse().map_err(|_| invalid())?,
                generation: Generation(generation.parse().map_err(|_| invalid())?),
            }),
            ["urn", "grayfin", "operator", name] if !name.is_empty() => {
                Ok(Self::Operator((*name).to_owned()))
            }
            ["urn", "grayfin", "viewer", name] if !name.is_empty() => {
                Ok(Self::Viewer((*name).to_owned()))
            }
            _ => Err(invalid()),
        }
    }
}

/// Reads the identity of a request's peer from its certificate.
pub fn peer_identity<T>(request: &tonic::Request<T>) -> Result<Identity, IdentityError> {
    let certificates = request.peer_certs().ok_or(IdentityError::NoCertificate)?;
    identity_from_der(certificates.first().ok_or(IdentityError::NoCertificate)?)
}

/// Reads the serial number of a request's peer's certificate, as tools print it; empty without one.
pub fn peer_serial<T>(request: &tonic::Request<T>) -> String {
    let certificates = request.peer_certs();
    let leaf = certificates.as_ref().and_then(|chain| chain.first());
    leaf.map(|der| serial_from_der(der)).unwrap_or_default()
}

/// Empty if the bytes are not a certificate.
pub fn serial_from_der(der: &[u8]) -> String {
    let parsed = x509_parser::parse_x509_certificate(der);
    let text = parsed.map(|(_, certificate)| certificate.raw_serial_as_string());
    text.ok().and_then(|text| normalize_serial(&text)).unwrap_or_default()
}

/// Normalizes a serial number for comparison, however a tool has printed it: `3F:2A`, `0x3f2a`,
/// `003f2a`.
pub fn normalize_serial(text: &str) -> Option<String> {
    let text = text.trim().to_ascii_lowercase();
    let digits: String = text.trim_start_matches("0x").chars().filter(|c| *c != ':').collect();
    let digits = digits.trim_start_matches('0');
    let is_valid =
        !digits.is_empty() && digits.len() <= 40 && digits.chars().all(|c| c.is_ascii_hexdigit());
    is_valid.then(|| digits.to_owned())
}

/// Reads the clusters that a host agent's certificate was issued for. Empty if it names none, as
/// with older certificates.
pub fn peer_clusters<T>(request: &tonic::Request<T>) -> Vec<String> {
    let certificates = request.peer_certs();
    let leaf = certificates.as_ref().and_then(|chain| chain.first());
    leaf.map(|der| clusters_from_der(der)).unwrap_or_default()
}

/// Reads the clusters that a DER certificate was issued for.
pub fn clusters_from_der(der: &[u8]) -> Vec<String> {
    let cluster_name = |uri: &str| uri.strip_prefix(CLUSTER).map(str::to_owned);
    uri_names(der).unwrap_or_default().iter().filter_map(|uri| cluster_name(uri)).collect()
}

pub fn identity_from_der(der: &[u8]) -> Result<Identity, IdentityError> {
    let uris = uri_names(der)?;
    let first = uris.iter().find(|uri| !uri.starts_with(CLUSTER));
    first.ok_or_else(|| IdentityError::NotOurs("no URI name".to_owned()))?.parse()
}

fn uri_names(der: &[u8]) -> Result<Vec<String>, IdentityError> {
    let not_ours = |e: &dyn fmt::Display| IdentityError::NotOurs(e.to_string());
    let (_, certificate) = x509_parser::parse_x509_certificate(der).map_err(|e| not_ours(&e))?;
    let names = certificate.subject_alternative_name().map_err(|e| not_ours(&e))?;
    let names = names.iter().flat_map(|names| &names.value.general_names);
    let uri = |name: &x509_parser::extensions::GeneralName<'_>| {
        if let x509_parser::extensions::GeneralName::URI(uri) = name {
            Some((*uri).to_owned())
        } else {
            None
        }
    };
    Ok(names.filter_map(uri).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_serial_number_is_the_same_however_it_is_printed() {
        for text in ["3F:2A:01", "0x3f2a01", "003f2a01", " 3f2a01\n"] {
            assert_eq!(normalize_serial(text).as_deref(), Some("3f2a01"), "{text}");
        }
        for text in ["", "0", "ann", "3f-2a", &"a".repeat(41)] {
            assert_eq!(normalize_serial(text), None, "{text}");
        }
    }

    #[test]
    fn identities_survive_the_round_trip_and_others_are_refused() {
        for text in [
            "urn:grayfin:coordinator:3",
            "urn:grayfin:agent:db43:2",
            "urn:grayfin:operator:ann",
            "urn:grayfin:viewer:wall",
        ] {
            assert_eq!(text.parse::<Identity>().unwrap().to_string(), text);
        }
        for text in
            ["", "urn:grayfin:agent:db43", "urn:other:operator:x", "urn:grayfin:coordinator:x"]
        {
            assert!(text.parse::<Identity>().is_err(), "{text}");
        }
    }
}
