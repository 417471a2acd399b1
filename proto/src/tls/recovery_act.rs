//! Signs and verifies an operator's record of a forced recovery or a restore. Host agents accept
//! the recovered coordinators only with it (S2).
//!
//! The signature is made with the key of an operator's certificate, so that a host agent needs only
//! the CA's certificate to distinguish an operator's act from a copied state directory.

use std::{collections::BTreeSet, path::Path, sync::Arc, time::Duration};

use data_encoding::HEXLOWER;
use grayfin_types::lost_state::{RecoveryAct, SignedRecoveryAct};
use rustls::{
    SignatureScheme,
    pki_types::{CertificateDer, UnixTime, pem::PemObject},
    server::WebPkiClientVerifier,
};

use crate::tls::{
    certificate_files::{self, TlsFiles},
    certificates::{self, Identity},
};

/// First the scheme of the keys that `grayfin pki` generates, then those of a site's own CA.
const SCHEMES: [SignatureScheme; 4] = [
    SignatureScheme::ECDSA_NISTP256_SHA256,
    SignatureScheme::ECDSA_NISTP384_SHA384,
    SignatureScheme::ED25519,
    SignatureScheme::RSA_PKCS1_SHA256,
];

/// Why an act is not signed or not accepted.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("read the operator's certificate and key")]
    Files(#[from] certificate_files::Error),
    #[error("`{0}` is not an operator")]
    NotOperator(Identity),
    #[error("the signer's certificate")]
    Identity(#[from] certificates::IdentityError),
    #[error("the certificate of the operator `{0}` was revoked")]
    Revoked(String),
    /// The act or its signature is invalid.
    #[error("{0}")]
    Invalid(String),
}

fn invalid(why: impl ToString) -> Error {
    Error::Invalid(why.to_string())
}

/// Signs an act with an operator's key. Returns the operator's name too.
pub fn sign(
    files: &TlsFiles,
    recovery_act: &RecoveryAct,
) -> Result<(SignedRecoveryAct, String), Error> {
    let Identity::Operator(operator) = files.own_identity()? else {
        return Err(Error::NotOperator(files.own_identity()?));
    };

    let text = serde_json::to_string(recovery_act).map_err(invalid)?;
    let certified = files.certified_key()?;
    let signer = certified
        .key
        .choose_scheme(&SCHEMES)
        .ok_or_else(|| invalid("the operator's key is of a kind that cannot sign this"))?;
    let signature = signer.sign(text.as_bytes()).map_err(invalid)?;

    let certificate = certified.end_entity_cert().map_err(invalid)?;
    Ok((
        SignedRecoveryAct {
            text,
            certificate: HEXLOWER.encode(certificate),
            signature: HEXLOWER.encode(&signature),
        },
        operator,
    ))
}

/// Verifies that an operator of this CA signed an act, with a certificate whose serial number is
/// not in `revoked`. Returns the act with the operator's name.
pub fn verify(
    ca: &Path,
    revoked: &BTreeSet<String>,
    signed: &SignedRecoveryAct,
) -> Result<(RecoveryAct, String), Error> {
    let (act, operator) = verify_at(ca, signed, UnixTime::now())?;
    let der = HEXLOWER.decode(signed.certificate.as_bytes()).map_err(invalid)?;
    if revoked.contains(&certificates::serial_from_der(&der)) {
        return Err(Error::Revoked(operator));
    }
    Ok((act, operator))
}

/// Verifies that an operator signed the act, and returns it with the operator's name. The
/// certificate must be valid now or at the time of signing: an offline host gets the act late.
fn verify_at(
    ca: &Path,
    signed: &SignedRecoveryAct,
    now: UnixTime,
) -> Result<(RecoveryAct, String), Error> {
    let provider = Arc::new(certificate_files::crypto_provider());
    let roots = read_roots(ca)?;
    let verifier =
        WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider))
            .build()
            .map_err(invalid)?;

    let der = HEXLOWER
        .decode(signed.certificate.as_bytes())
        .map_err(|_| invalid("a certificate that is no hex"))?;
    let certificate = CertificateDer::from(der);
    let act: RecoveryAct = serde_json::from_slice(signed.text.as_bytes()).map_err(invalid)?;
    let signed_at = Duration::from_millis(act.at_ms);
    let verify_certificate = |at| verifier.verify_client_cert(&certificate, &[], at);
    verify_certificate(now)
        .or_else(|_| verify_certificate(UnixTime::since_unix_epoch(signed_at)))
        .map_err(|e| {
            invalid(format!("the signer's certificate, on the day of the signature: {e}"))
        })?;
    let Identity::Operator(operator) = certificates::identity_from_der(&certificate)? else {
        return Err(Error::NotOperator(certificates::identity_from_der(&certificate)?));
    };

    verify_signature(signed, &certificate, &provider)?;
    Ok((act, operator))
}

fn read_roots(ca: &Path) -> Result<rustls::RootCertStore, Error> {
    let pem = crate::wire::documents::read_file(ca).map_err(invalid)?;
    let mut roots = rustls::RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(&pem) {
        roots.add(certificate.map_err(invalid)?).map_err(invalid)?;
    }
    Ok(roots)
}

/// Verifies that the act's text was signed with the key of `certificate`.
fn verify_signature(
    signed: &SignedRecoveryAct,
    certificate: &CertificateDer<'_>,
    provider: &rustls::crypto::CryptoProvider,
) -> Result<(), Error> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).map_err(invalid)?;
    let key = &parsed.public_key().subject_public_key.data;
    let signature = HEXLOWER
        .decode(signed.signature.as_bytes())
        .map_err(|_| invalid("a signature that is no hex"))?;
    let is_authentic = provider.signature_verification_algorithms.all.iter().any(|algorithm| {
        algorithm.verify_signature(key, signed.text.as_bytes(), &signature).is_ok()
    });
    if !is_authentic {
        return Err(invalid("the signature does not match"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use grayfin_types::Incarnation;

    use super::*;
    use crate::tls::{certificate_files, certificates};

    fn files(dir: &Path, identity: &Identity, name: &str) -> TlsFiles {
        let out = dir.join(name);
        certificates::issue(dir, identity, &out).unwrap();
        TlsFiles {
            ca: dir.join("ca.pem"),
            cert: dir.join(format!("{name}.pem")),
            key: dir.join(format!("{name}.key")),
        }
    }

    #[test]
    fn only_what_an_operator_of_the_ca_signed_is_verified() {
        certificate_files::install_provider();
        let folder = tempfile::tempdir().unwrap();
        let (dir, other) = (folder.path().join("ours"), folder.path().join("other"));
        certificates::create_ca(&dir).unwrap();
        certificates::create_ca(&other).unwrap();
        let recovery_act = RecoveryAct {
            group: "g".to_owned(),
            from: Incarnation(1),
            to: Incarnation(2),
            command: "restore".to_owned(),
            reason: "the disk died".to_owned(),
            at_ms: 7,
        };
        let operator = Identity::Operator("ann".to_owned());
        let (signed, by) = sign(&files(&dir, &operator, "ann"), &recovery_act).unwrap();
        assert_eq!(by, "ann");
        let ca = dir.join("ca.pem");
        assert_eq!(
            verify(&ca, &BTreeSet::new(), &signed).unwrap(),
            (recovery_act.clone(), "ann".to_owned())
        );
        let changed = SignedRecoveryAct { text: signed.text.replace(":2", ":3"), ..signed.clone() };
        assert!(verify(&ca, &BTreeSet::new(), &changed).is_err());
        assert!(verify(&other.join("ca.pem"), &BTreeSet::new(), &signed).is_err());
        // A host that comes back after the signer's certificate has ended.
        let much_later = UnixTime::since_unix_epoch(Duration::from_secs(1 << 33));
        let today = UnixTime::now().as_secs() * 1_000;
        let (late, _) = sign(
            &files(&dir, &operator, "ann2"),
            &RecoveryAct { at_ms: today, ..recovery_act.clone() },
        )
        .unwrap();
        assert_eq!(verify_at(&ca, &late, much_later).unwrap().0.at_ms, today);
        let error = verify_at(&ca, &signed, much_later).unwrap_err().to_string();
        assert!(error.contains("on the day of the signature"), "{error}");
        let coordinator = files(&dir, &Identity::Coordinator(1), "c1");
        assert!(matches!(sign(&coordinator, &recovery_act), Err(Error::NotOperator(_))));
    }
}
