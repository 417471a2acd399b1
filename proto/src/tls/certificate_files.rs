//! A party's TLS files (certificate, key, CA): consistency checks, validity periods and revocation.

mod revocation;

use std::{
    collections::BTreeSet,
    io::{self},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use crate::util::atomic_file::replace;
use arc_swap::ArcSwap;
use rustls::{
    CertificateError,
    pki_types::{CertificateDer, PrivateKeyDer, UnixTime, pem::PemObject},
    server::WebPkiClientVerifier,
};

pub use self::revocation::RevocationFile;
use crate::tls::certificates;

/// Whether the certificate is expired or not yet valid.
pub(crate) const fn is_outside_validity(why: &CertificateError) -> bool {
    matches!(
        why,
        CertificateError::Expired
            | CertificateError::ExpiredContext { .. }
            | CertificateError::NotValidYet
            | CertificateError::NotValidYetContext { .. }
    )
}

/// Whether a CA other than the trusted one issued the certificate. All CAs that Grayfin creates
/// have the same name, so only the signature differs.
pub(crate) const fn is_untrusted_issuer(why: &CertificateError) -> bool {
    matches!(why, CertificateError::UnknownIssuer | CertificateError::BadSignature)
}

/// Ping a silent peer after this; with [`KEEPALIVE_TIMEOUT`] a dead one is noticed in 5 s.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);

/// A ping not answered in this time closes the connection. With less, a slow link, or a machine so
/// busy that a reply takes a second, would be disconnected again and again.
pub const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(3);

/// The paths of CA, certificate and key.
#[derive(Debug, Clone, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TlsFiles {
    /// The CA's certificate, PEM.
    pub ca: PathBuf,
    /// This party's certificate chain, PEM.
    pub cert: PathBuf,
    /// This party's private key, PEM.
    pub key: PathBuf,
}

/// Why TLS could not be set up. The key's content is never part of it.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("read `{file}`")]
    Read {
        file: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("write `{file}`")]
    Write {
        file: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("`{file}` holds no usable {what}: {why}")]
    Content {
        file: PathBuf,
        /// `certificate` or `private key`.
        what: &'static str,
        /// What is wrong with its content.
        why: String,
    },
    #[error("`{address}` is not an address of the form host:port")]
    Address {
        /// As given.
        address: String,
    },
    #[error("set up TLS: {0}")]
    Setup(String),
}

/// The cryptography of every TLS connection.
#[expect(
    deprecated,
    reason = "ring is the one provider, though it lacks post-quantum key exchange"
)]
pub fn crypto_provider() -> rustls::crypto::CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// Installs ring as the process's only cryptography provider. Call it first in every `main`.
pub fn install_provider() {
    // A second call in the same process, as in tests, finds the provider installed already.
    drop(crypto_provider().install_default());
}

fn read(file: &Path) -> Result<Vec<u8>, Error> {
    crate::wire::documents::read_file(file)
        .map_err(|source| Error::Read { file: file.to_owned(), source })
}

/// Reads the serial number of the first certificate in a PEM file.
pub fn read_serial(file: &Path) -> Result<String, Error> {
    cert_only(file).serial()
}

/// Reads the identity from the certificate in a PEM file.
pub fn read_identity(file: &Path) -> Result<certificates::Identity, Error> {
    cert_only(file).own_identity()
}

fn cert_only(cert: &Path) -> TlsFiles {
    TlsFiles { ca: PathBuf::new(), cert: cert.to_owned(), key: PathBuf::new() }
}

impl TlsFiles {
    /// Reads the serial number of this party's own certificate.
    pub fn serial(&self) -> Result<String, Error> {
        let chain = self.read_chain()?;
        let first = chain.first().map(|der| certificates::serial_from_der(der));
        first
            .filter(|serial| !serial.is_empty())
            .ok_or_else(|| self.content_error("certificate", "it has no serial number"))
    }

    /// Reads this party's own identity from its certificate.
    pub fn own_identity(&self) -> Result<certificates::Identity, Error> {
        let chain = self.read_chain()?;
        let first =
            chain.first().ok_or_else(|| self.content_error("certificate", "the file is empty"))?;
        certificates::identity_from_der(first)
            .map_err(|e| self.content_error("certificate", &e.to_string()))
    }

    pub(crate) fn read_chain(&self) -> Result<Vec<CertificateDer<'static>>, Error> {
        self.parse_chain(&read(&self.cert)?)
    }

    fn parse_chain(&self, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, Error> {
        CertificateDer::pem_slice_iter(pem)
            .collect::<Result<Vec<_>, _>>()
            .map_err(|e| self.content_error("certificate", &e.to_string()))
    }

    pub(crate) fn ca_certificates(&self) -> Result<Vec<CertificateDer<'static>>, Error> {
        let parsed =
            CertificateDer::pem_slice_iter(&read(&self.ca)?).collect::<Result<Vec<_>, _>>();
        let content_error =
            |why: String| Error::Content { file: self.ca.clone(), what: "certificate", why };
        let certificates = parsed.map_err(|e| content_error(e.to_string()))?;
        if certificates.is_empty() {
            Err(content_error("there is none in it".to_owned()))
        } else {
            Ok(certificates)
        }
    }

    pub(crate) fn root_store(&self) -> Result<rustls::RootCertStore, Error> {
        let mut roots = rustls::RootCertStore::empty();
        for certificate in self.ca_certificates()? {
            roots.add(certificate).map_err(|e| Error::Setup(e.to_string()))?;
        }
        Ok(roots)
    }

    pub(crate) fn private_key(&self) -> Result<PrivateKeyDer<'static>, Error> {
        PrivateKeyDer::from_pem_slice(&read(&self.key)?).map_err(|_| Error::Content {
            file: self.key.clone(),
            what: "private key",
            why: "not a PEM private key".to_owned(),
        })
    }

    pub(crate) fn certified_key(&self) -> Result<rustls::sign::CertifiedKey, Error> {
        let bad_key =
            |why: String| Error::Content { file: self.key.clone(), what: "private key", why };
        let key = self.private_key()?;
        let signer = rustls::crypto::ring::sign::any_supported_type(&key)
            .map_err(|_| bad_key("key type not supported".to_owned()))?;
        Ok(rustls::sign::CertifiedKey::new(self.read_chain()?, signer))
    }

    /// Checks that the key matches the certificate, regardless of the issuer.
    pub fn check_pair(&self) -> Result<(), Error> {
        let why = format!("it does not go with the key `{}`", self.key.display());
        self.certified_key()?.keys_match().map_err(|_| self.content_error("certificate", &why))
    }

    /// Reads the key's bytes, to derive other keys from.
    pub fn key_bytes(&self) -> Result<Vec<u8>, Error> {
        Ok(self.private_key()?.secret_der().to_vec())
    }

    fn content_error(&self, what: &'static str, why: &str) -> Error {
        Error::Content { file: self.cert.clone(), what, why: why.to_owned() }
    }
}

/// A TLS certificate that can be reloaded from its files while the server runs.
#[derive(Debug)]
pub(crate) struct Reloadable {
    pub(crate) files: TlsFiles,
    pub(crate) current: ArcSwap<rustls::sign::CertifiedKey>,
}

impl rustls::server::ResolvesServerCert for Reloadable {
    fn resolve(
        &self,
        _: rustls::server::ClientHello<'_>,
    ) -> Option<Arc<rustls::sign::CertifiedKey>> {
        Some(self.current.load_full())
    }
}

/// How certificate, key and CA fail to match.
#[derive(Debug, thiserror::Error)]
pub enum CertMismatch {
    /// A file cannot be used.
    #[error(transparent)]
    Files(#[from] Error),
    #[error(
        "`{0}` is a private key, and a certificate is needed here: the file that ends in `.pem`"
    )]
    KeyAsCertificate(PathBuf),
    #[error(
        "`{0}` is a certificate, and a private key is needed here: the file that ends in `.key`"
    )]
    CertificateAsKey(PathBuf),
    #[error("`{key}` does not belong to `{cert}`")]
    OtherKey {
        key: PathBuf,
        /// The certificate.
        cert: PathBuf,
    },
    #[error("`{cert}` was not issued by `{ca}`")]
    OtherCa {
        /// The certificate.
        cert: PathBuf,
        ca: PathBuf,
    },
}

impl TlsFiles {
    /// Checks that certificate and key match. Expiry is not checked, since it depends on the
    /// verifier's clock: see [`TlsFiles::validity`].
    pub fn check(&self) -> Result<(), CertMismatch> {
        let cert = self.cert.clone();
        let key = self.key.clone();
        let chain = self.read_chain()?;
        if chain.is_empty() {
            return Err(if PrivateKeyDer::from_pem_file(&cert).is_ok() {
                CertMismatch::KeyAsCertificate(cert)
            } else {
                self.content_error("certificate", "there is none in it").into()
            });
        }

        if let Err(error) = self.private_key() {
            let holds_certificate = CertificateDer::from_pem_file(&key).is_ok();
            return Err(if holds_certificate {
                CertMismatch::CertificateAsKey(key)
            } else {
                error.into()
            });
        }

        let inconsistent = rustls::InconsistentKeys::KeyMismatch.into();
        if self.certified_key()?.keys_match() == Err(inconsistent) {
            return Err(CertMismatch::OtherKey { key, cert });
        }
        Ok(())
    }

    /// Checks that the CA issued the certificate. During a CA rotation it may be from the older CA,
    /// and still be valid.
    pub fn check_issuer(&self) -> Result<(), CertMismatch> {
        let chain = self.read_chain()?;
        if is_issued_by(&chain, self.root_store()?) {
            return Ok(());
        }
        Err(CertMismatch::OtherCa { cert: self.cert.clone(), ca: self.ca.clone() })
    }

    /// Returns the certificate of the CA that this party's own certificate is from.
    pub fn issuer(&self) -> Result<CertificateDer<'static>, Error> {
        let chain = self.read_chain()?;
        let is_issuer = |ca: &CertificateDer<'static>| {
            let mut roots = rustls::RootCertStore::empty();
            roots.add(ca.clone()).is_ok() && is_issued_by(&chain, roots)
        };
        let issuer = self.ca_certificates()?.into_iter().find(is_issuer);
        issuer.ok_or_else(|| {
            self.content_error("certificate", "none of the CA's certificates signed it")
        })
    }
}

/// Whether one of these CAs issued the certificate. Any other defect is ignored.
fn is_issued_by(chain: &[CertificateDer<'static>], roots: rustls::RootCertStore) -> bool {
    let provider = Arc::new(crypto_provider());
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).build();
    let (Ok(verifier), Some((leaf, intermediates))) = (verifier, chain.split_first()) else {
        return false;
    };
    // Verify in the middle of the validity period, so that expiry does not hide the issuer.
    let at_ms =
        Validity::from_der(leaf).map_or(0, |validity| validity.from_ms.midpoint(validity.until_ms));
    let at = UnixTime::since_unix_epoch(Duration::from_millis(at_ms));
    let result = verifier.verify_client_cert(leaf, intermediates, at);
    !matches!(result, Err(rustls::Error::InvalidCertificate(why)) if is_untrusted_issuer(&why))
}

/// A day, in milliseconds.
const DAY_MS: u64 = 24 * 60 * 60 * 1_000;

/// A third of a year. A certificate that is valid for many years is not renewed earlier: the new
/// one would not last longer.
const LATE_MS: u64 = 122 * DAY_MS;

/// Why a certificate cannot be renewed with a local CA.
#[derive(Debug, thiserror::Error)]
pub enum RenewalError {
    /// Certificate, key and CA do not match.
    #[error(transparent)]
    CertMismatch(#[from] CertMismatch),
    /// The CA cannot be used.
    #[error(transparent)]
    Issuer(#[from] certificates::Error),
    /// The old certificate has names that the new one would lack.
    #[error("`{cert}` has names that Grayfin does not write into certificates: {names}")]
    Names {
        /// The old certificate.
        cert: PathBuf,
        names: String,
    },
    /// A file cannot be read or written, or the new certificate is unusable.
    #[error(transparent)]
    Files(#[from] Error),
}

/// A certificate's validity period, in Unix milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    /// The certificate's `notBefore`.
    pub from_ms: u64,
    /// The certificate's `notAfter`.
    pub until_ms: u64,
}

/// The last day with a four-digit year.
const LAST_DAY_MS: u64 = 253_402_214_400_000;

/// Formats Unix milliseconds as a date such as `2026-12-19` (UTC).
pub fn format_day(ms: u64) -> String {
    let since_1970 = Duration::from_millis(ms.min(LAST_DAY_MS));
    (rcgen::date_time_ymd(1970, 1, 1) + since_1970).date().to_string()
}

impl Validity {
    pub fn from_der(der: &[u8]) -> Option<Self> {
        let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
        let validity = certificate.validity();
        let to_ms = |seconds: i64| u64::try_from(seconds).unwrap_or_default().saturating_mul(1_000);
        Some(Self {
            from_ms: to_ms(validity.not_before.timestamp()),
            until_ms: to_ms(validity.not_after.timestamp()),
        })
    }

    /// Full days until expiry; 0 once expired.
    pub const fn days_left(&self, now_ms: u64) -> u64 {
        self.until_ms.saturating_sub(now_ms) / DAY_MS
    }

    /// Whether less than a third of the lifetime is left, and less than four months: time to renew
    /// and to warn.
    pub const fn is_renewal_due(&self, now_ms: u64) -> bool {
        let left_ms = self.until_ms.saturating_sub(now_ms);
        left_ms < LATE_MS && left_ms < self.until_ms.saturating_sub(self.from_ms) / 3
    }
}

impl TlsFiles {
    /// Reads the validity period of this party's own certificate.
    pub fn validity(&self) -> Result<Validity, Error> {
        let chain = self.read_chain()?;
        let first = chain.first().and_then(|der| Validity::from_der(der));
        first.ok_or_else(|| self.content_error("certificate", "it cannot be read"))
    }

    /// Replaces this party's certificate with a renewed one: the same identity and key, and a later
    /// expiry. New connections use it.
    pub fn install_renewed(&self, pem: &str) -> Result<Validity, Error> {
        let chain = self.parse_chain(pem.as_bytes())?;
        let old_chain = self.read_chain()?;
        let refusal =
            |why: &str| self.content_error("certificate", &format!("the renewed one {why}"));
        let (Some(new), Some(old)) = (chain.first(), old_chain.first()) else {
            return Err(refusal("is empty"));
        };

        let public_key = |der: &[u8]| {
            let parsed = x509_parser::parse_x509_certificate(der).ok();
            parsed.map(|(_, certificate)| certificate.public_key().raw.to_vec())
        };
        if certificates::identity_from_der(new).ok() != certificates::identity_from_der(old).ok() {
            return Err(refusal("is of somebody else"));
        }
        if public_key(new) != public_key(old) {
            return Err(refusal("is for another key"));
        }
        // Every peer would reject such a certificate.
        if !is_issued_by(&chain, self.root_store()?) {
            return Err(refusal("is from another CA: look at `issuer_dir` of the coordinator"));
        }

        // An old certificate that starts later than the new one was issued while a clock was ahead,
        // and is not valid yet.
        let is_better = |new: &Validity, old: Validity| {
            new.until_ms > old.until_ms || new.from_ms < old.from_ms
        };
        let validity = Validity::from_der(new)
            .filter(|new| Validity::from_der(old).is_some_and(|old| is_better(new, old)));
        let validity = validity.ok_or_else(|| refusal("does not last longer"))?;

        replace(&self.cert, pem.as_bytes())
            .map_err(|source| Error::Write { file: self.cert.clone(), source })?;
        Ok(validity)
    }

    /// Issues a new certificate for the same key and names from the CA in `ca_dir`, and installs
    /// it. It is valid for a year, even if the CA expires earlier: TLS does not check the
    /// expiry of a trust anchor.
    pub fn renew_with_ca(&self, ca_dir: &Path) -> Result<Validity, RenewalError> {
        self.check()?;
        // Peers may trust only the CA that issued the old certificate.
        Self { ca: ca_dir.join("ca.pem"), ..self.clone() }.check_issuer()?;

        let chain = self.read_chain()?;
        let old = chain.first().ok_or_else(|| self.content_error("certificate", "it is empty"))?;
        let pem = certificates::renew(ca_dir, old, certificates::YEAR)?;

        let new = self.parse_chain(pem.as_bytes())?;
        let new_names = new.first().map(|der| subject_alt_names(der)).unwrap_or_default();
        let lost_names: Vec<String> =
            subject_alt_names(old).difference(&new_names).cloned().collect();
        if !lost_names.is_empty() {
            return Err(RenewalError::Names {
                cert: self.cert.clone(),
                names: lost_names.join(", "),
            });
        }
        Ok(self.install_renewed(&pem)?)
    }
}

/// Each name includes its kind.
fn subject_alt_names(der: &[u8]) -> BTreeSet<String> {
    let Ok((_, certificate)) = x509_parser::parse_x509_certificate(der) else {
        return BTreeSet::new();
    };
    let names = certificate.subject_alternative_name().ok().flatten();
    let names = names.iter().flat_map(|names| &names.value.general_names);
    names.map(ToString::to_string).collect()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};

    use rcgen::{
        BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
        KeyPair, KeyUsagePurpose, SanType, string::Ia5String,
    };

    use super::*;
    use crate::{
        tls::certificates::{self, Identity},
        util::clock::system_ms,
    };

    fn files(dir: &Path, name: &str) -> TlsFiles {
        certificates::issue(dir, &Identity::Operator(name.to_owned()), &dir.join(name)).unwrap();
        let file = |suffix: &str| dir.join(format!("{name}{suffix}"));
        TlsFiles { ca: dir.join("ca.pem"), cert: file(".pem"), key: file(".key") }
    }

    /// Only the directory's sync keeps the new name through a power loss. The kernel tells who
    /// opens it, and when.
    #[test]
    fn the_list_of_revoked_certificates_is_durable_also_after_a_failed_write() {
        use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("revoked");
        let (revoked, told) = (RevocationFile::new(file.clone()), ["3f".to_owned()]);
        fs::create_dir(file.with_extension("new")).unwrap();
        revoked.merge(&told).unwrap_err();
        assert!(revoked.revoked_names().unwrap().contains("3f"));
        fs::remove_dir(file.with_extension("new")).unwrap();

        let watch = inotify::init(CreateFlags::NONBLOCK).unwrap();
        inotify::add_watch(&watch, folder.path(), WatchFlags::MOVED_TO | WatchFlags::OPEN).unwrap();
        revoked.merge(&told).unwrap();
        let mut buffer = [std::mem::MaybeUninit::uninit(); 4096];
        let mut events = inotify::Reader::new(&watch, &mut buffer);
        let next = || events.next().ok().map(|it| (it.events(), it.file_name().is_none()));
        let seen: Vec<(ReadFlags, bool)> = std::iter::from_fn(next).collect();
        let mut after = seen.iter().skip_while(|(what, _)| !what.contains(ReadFlags::MOVED_TO));
        assert!(after.any(|(what, itself)| *itself && what.contains(ReadFlags::OPEN)), "{seen:?}");
        assert!(RevocationFile::new(file).revoked_names().unwrap().contains("3f"));
    }

    #[test]
    fn mismatched_tls_files_are_refused_with_the_cause() {
        install_provider();
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path();
        let (ours, theirs) = (dir.join("ours"), dir.join("theirs"));
        certificates::create_ca(&ours).unwrap();
        certificates::create_ca(&theirs).unwrap();
        let (ann, bob) = (files(&ours, "ann"), files(&ours, "bob"));
        ann.check().unwrap();
        ann.check_issuer().unwrap();
        assert_eq!(ann.issuer().unwrap(), CertificateDer::from_pem_file(&ann.ca).unwrap());
        let own = CertificateDer::from_pem_file(&ann.cert).unwrap();
        let renewed = |ca: &Path| {
            ann.install_renewed(&certificates::renew(ca, &own, certificates::YEAR * 2).unwrap())
        };
        assert!(renewed(&theirs).unwrap_err().to_string().contains("is from another CA"));
        renewed(&ours).unwrap();
        let says = |files: TlsFiles| {
            let checked = files.check().and_then(|()| files.check_issuer());
            checked.unwrap_err().to_string()
        };
        for (files, words) in [
            (TlsFiles { key: bob.key, ..ann.clone() }, "bob.key` does not belong to `"),
            (TlsFiles { cert: ann.key.clone(), ..ann.clone() }, "ann.key` is a private key"),
            (TlsFiles { key: ann.cert.clone(), ..ann.clone() }, "ann.pem` is a certificate"),
            (TlsFiles { ca: theirs.join("ca.pem"), ..ann.clone() }, "ann.pem` was not issued by `"),
            (TlsFiles { cert: dir.join("none.pem"), ..ann }, "none.pem"),
        ] {
            let said = says(files);
            assert!(said.contains(words), "{said} should contain {words}");
        }
    }

    /// From and until when, in days from today.
    type Days = (i64, i64);

    fn last(params: &mut CertificateParams, (from, until): Days) {
        let now = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_millis(system_ms());
        let day = |days: i64| {
            let length = Duration::from_secs(days.unsigned_abs() * 24 * 60 * 60);
            if days < 0 { now - length } else { now + length }
        };
        (params.not_before, params.not_after) = (day(from), day(until));
    }

    fn make_ca(dir: &Path, days: Days) {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.distinguished_name.push(DnType::CommonName, "Grayfin CA");
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        last(&mut params, days);
        let key = KeyPair::generate().unwrap();
        fs::write(dir.join("ca.pem"), params.self_signed(&key).unwrap().pem()).unwrap();
        fs::write(dir.join("ca.key"), key.serialize_pem()).unwrap();
    }

    /// Makes a coordinator's certificate with more names, and as if its time were another one.
    fn issue(dir: &Path, more: &[&str], days: Days) -> TlsFiles {
        let read = |name: &str| fs::read_to_string(dir.join(name)).unwrap();
        let ca_key = KeyPair::from_pem(&read("ca.key")).unwrap();
        let issuer = Issuer::from_ca_cert_pem(&read("ca.pem"), ca_key).unwrap();
        let names = std::iter::once(&crate::COORDINATOR_NAME).chain(more);
        let names: Vec<String> = names.map(|name| (*name).to_owned()).collect();
        let mut params = CertificateParams::new(names).unwrap();
        let uri = Ia5String::try_from(Identity::Coordinator(1).to_string()).unwrap();
        params.subject_alt_names.push(SanType::URI(uri));
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth];
        last(&mut params, days);
        let key = KeyPair::generate().unwrap();
        let (cert, key_file) = (dir.join("own.pem"), dir.join("own.key"));
        fs::write(&cert, params.signed_by(&key, &issuer).unwrap().pem()).unwrap();
        fs::write(&key_file, key.serialize_pem()).unwrap();
        TlsFiles { ca: dir.join("ca.pem"), cert, key: key_file }
    }

    #[test]
    fn a_certificate_is_renewed_in_place_with_a_local_ca() {
        install_provider();
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        make_ca(dir, (-600, 6_000));
        let files = issue(dir, &[], (-300, 60));
        assert!(files.validity().unwrap().is_renewal_due(system_ms()));
        fs::set_permissions(&files.cert, fs::Permissions::from_mode(0o640)).unwrap();
        // Only root can give a file away.
        drop(chown(&files.cert, Some(7), Some(7)));
        let owner = |file: &Path| {
            let found = fs::metadata(file).unwrap();
            (found.uid(), found.gid(), found.mode())
        };
        let (before, link) = (owner(&files.cert), dir.join("link.pem"));
        symlink(&files.cert, &link).unwrap();
        // A run that was cut off has left it.
        fs::write(dir.join("own.pem.new"), "half").unwrap();
        let linked = TlsFiles { cert: link.clone(), ..files.clone() };
        let validity = linked.renew_with_ca(dir).unwrap();
        assert!(!validity.is_renewal_due(system_ms()) && validity.from_ms < system_ms());
        assert_eq!((files.validity().unwrap(), owner(&files.cert)), (validity, before));
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
        assert!(!dir.join("own.pem.new").exists());
        files.check().unwrap();
        assert_eq!(files.own_identity().unwrap(), Identity::Coordinator(1));
    }

    #[test]
    fn a_certificate_with_names_of_its_own_stays() {
        install_provider();
        let dir = tempfile::tempdir().unwrap();
        make_ca(dir.path(), (-600, 6_000));
        let files = issue(dir.path(), &["db1.example"], (-300, 60));
        let (before, refused) = (files.serial().unwrap(), files.renew_with_ca(dir.path()));
        let refused = refused.unwrap_err().to_string();
        assert!(refused.contains("db1.example") && !refused.contains("urn:"), "{refused}");
        assert_eq!(files.serial().unwrap(), before);
    }

    /// The clock may be wrong when it is renewed, or have been wrong when it was made.
    #[test]
    fn a_renewed_certificate_is_valid_now_and_whenever_the_old_one_was() {
        install_provider();
        let dir = tempfile::tempdir().unwrap();
        make_ca(dir.path(), (-600, 6_000));
        for days in [(-300, 60), (1_000, 1_366)] {
            let files = issue(dir.path(), &[], days);
            let (old, new) = (files.validity().unwrap(), files.renew_with_ca(dir.path()).unwrap());
            assert!(new.from_ms <= old.from_ms && new.until_ms >= old.until_ms, "{old:?} {new:?}");
            assert!(new.from_ms < system_ms() && !new.is_renewal_due(system_ms()), "{new:?}");
        }
    }

    #[test]
    fn a_long_lived_certificate_is_renewed_only_when_the_new_one_lasts_longer() {
        let now_ms = 4_000 * DAY_MS;
        let life = |left: u64| Validity { from_ms: 0, until_ms: now_ms + left * DAY_MS };
        assert!(!life(300).is_renewal_due(now_ms) && life(121).is_renewal_due(now_ms));
    }

    /// So nobody has to be told when a CA ends.
    #[test]
    fn certificates_are_accepted_beyond_the_end_of_their_ca() {
        install_provider();
        let dir = tempfile::tempdir().unwrap();
        make_ca(dir.path(), (-600, -10));
        let files = issue(dir.path(), &[], (-300, 60));
        files.renew_with_ca(dir.path()).unwrap();
        let provider = Arc::new(crypto_provider());
        let roots = Arc::new(files.root_store().unwrap());
        let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider).build();
        let (chain, now) = (files.read_chain().unwrap(), Duration::from_millis(system_ms()));
        let now = UnixTime::since_unix_epoch(now);
        let verified = verifier.unwrap().verify_client_cert(&chain[0], &[], now);
        assert!(verified.is_ok(), "{verified:?}");
    }

    #[test]
    fn a_revoked_certificate_stays_revoked() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("revoked");
        let load = || RevocationFile::new(file.clone());
        assert!(load().revoked_names().unwrap().is_empty());
        for told in [&["3f2a".to_owned()][..], &["77".to_owned()], &[]] {
            load().merge(told).unwrap();
        }
        assert_eq!(load().revoked_names().unwrap().iter().collect::<Vec<_>>(), ["3f2a", "77"]);
        // Damaged: that is not the same as none, and it is not written over.
        fs::write(&file, [0xff]).unwrap();
        assert!(load().revoked_names().is_err() && load().merge(&["5".to_owned()]).is_err());
        assert_eq!(fs::read(&file).unwrap(), [0xff]);
    }
}
