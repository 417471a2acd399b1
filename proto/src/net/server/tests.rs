//! Connections over real TLS.

use std::{fs, path::Path};

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType, string::Ia5String,
};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::{TlsConnector, client};
use tokio_stream::StreamExt;

use super::*;
use crate::tls::certificates;

fn files(dir: &Path, identity: &Identity, name: &str) -> TlsFiles {
    certificates::issue(dir, identity, &dir.join(name)).unwrap();
    let file = |suffix: &str| dir.join(format!("{name}.{suffix}"));
    TlsFiles { ca: dir.join("ca.pem"), cert: file("pem"), key: file("key") }
}

/// The same as the first builds did it: without an end.
fn first_files(dir: &Path, identity: &Identity, name: &str) -> TlsFiles {
    let (ca, key) = (dir.join("ca.pem"), dir.join("ca.key"));
    if !ca.exists() {
        let own = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.distinguished_name.push(DnType::CommonName, "Grayfin CA");
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        fs::write(&ca, params.self_signed(&own).unwrap().pem()).unwrap();
        fs::write(&key, own.serialize_pem()).unwrap();
    }
    let issuer = KeyPair::from_pem(&fs::read_to_string(&key).unwrap()).unwrap();
    let issuer = Issuer::from_ca_cert_pem(&fs::read_to_string(&ca).unwrap(), issuer).unwrap();
    let is_coordinator = matches!(identity, Identity::Coordinator(_));
    let names = is_coordinator.then(|| crate::COORDINATOR_NAME.to_owned());
    let mut params = CertificateParams::new(Vec::from_iter(names)).unwrap();
    let uri = Ia5String::try_from(identity.to_string()).unwrap();
    params.subject_alt_names.push(SanType::URI(uri));
    params.distinguished_name.push(DnType::CommonName, identity.to_string());
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth];
    params.use_authority_key_identifier_extension = true;
    let own = KeyPair::generate().unwrap();
    let file = |suffix: &str| dir.join(format!("{name}.{suffix}"));
    fs::write(file("pem"), params.signed_by(&own, &issuer).unwrap().pem()).unwrap();
    fs::write(file("key"), own.serialize_pem()).unwrap();
    TlsFiles { ca, cert: file("pem"), key: file("key") }
}

/// Greets whoever is accepted, and waits until the client hangs up.
async fn greet_all(server: &TlsServer) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let at = listener.local_addr().unwrap();
    let mut accepted = server.incoming(listener);
    tokio::spawn(async move {
        while let Some(Ok(mut connection)) = accepted.next().await {
            tokio::spawn(async move {
                connection.write_u8(1).await.unwrap();
                connection.flush().await.unwrap();
                connection.read_u8().await.unwrap_err();
            });
        }
    });
    at
}

/// Returns the connection if it was accepted.
async fn connect(files: &TlsFiles, to: SocketAddr) -> Option<client::TlsStream<TcpStream>> {
    let name = ServerName::try_from(crate::COORDINATOR_NAME).unwrap();
    let stream = TcpStream::connect(to).await.unwrap();
    let config = Arc::new(files.client_config().unwrap());
    let mut stream = TlsConnector::from(config).connect(name, stream).await.unwrap();
    // The server greets whom it serves, and hangs up on others.
    stream.read_u8().await.ok().map(|_| stream)
}

#[tokio::test]
async fn connections_are_limited_per_certificate_holder_without_affecting_others() {
    let dir = tempfile::tempdir().unwrap();
    certificates::create_ca(dir.path()).unwrap();
    let server = files(dir.path(), &Identity::Coordinator(1), "server");
    let at = greet_all(&server.server_with_limits(Connections::new(2)).unwrap()).await;
    let ann = Identity::Operator("ann".to_owned());
    let (laptop, desk) = (files(dir.path(), &ann, "laptop"), files(dir.path(), &ann, "desk"));
    let wall = files(dir.path(), &Identity::Viewer("wall".to_owned()), "wall");
    let first = connect(&laptop, at).await.unwrap();
    let _second = connect(&desk, at).await.unwrap();
    assert!(connect(&laptop, at).await.is_none(), "she has two already");
    assert!(connect(&desk, at).await.is_none(), "with every certificate of hers");
    assert!(connect(&wall, at).await.is_some());
    drop(first);
    let deadline = tokio::time::Instant::now() + Duration::from_secs(60);
    while connect(&laptop, at).await.is_none() {
        assert!(tokio::time::Instant::now() < deadline, "her place is not free again");
    }
}

#[tokio::test]
async fn certificates_of_the_first_builds_keep_working_beside_new_ones() {
    let dir = tempfile::tempdir().unwrap();
    let server = first_files(dir.path(), &Identity::Coordinator(1), "server");
    let at = greet_all(&server.server().unwrap()).await;
    let ann = Identity::Operator("ann".to_owned());
    let (old, new) = (first_files(dir.path(), &ann, "old"), files(dir.path(), &ann, "new"));
    assert!(connect(&old, at).await.is_some());
    assert!(connect(&new, at).await.is_some(), "the old CA issues new ones");
    let validity = old.validity().unwrap();
    assert!(
        !validity.is_renewal_due(crate::util::clock::system_ms()),
        "nobody has to renew it: {validity:?}"
    );
}

#[test]
fn the_log_has_one_line_a_minute_of_whoever_is_refused() {
    let (complaints, begin) = (RejectionLog::default(), Instant::now());
    let at = |last: u8, secs: u64| {
        let address = IpAddr::from([10, 0, 0, last]);
        complaints.try_log(address, begin + Duration::from_secs(secs))
    };
    assert_eq!([at(1, 0), at(1, 1), at(1, 59), at(2, 59)], [Some(0), None, None, Some(0)]);
    assert_eq!([at(1, 60), at(1, 61)], [Some(2), None]);
    // However many addresses there are, they do not fill the log either.
    let many = (0..2_000_u32).filter(|number| {
        let address = IpAddr::from(number.to_be_bytes());
        complaints.try_log(address, begin + Duration::from_secs(61)).is_some()
    });
    assert!(many.count() <= KEPT + 1);
}

#[tokio::test]
async fn a_repeated_rejection_is_counted_and_not_listed_twice() {
    let memory = RecentRejections::default();
    let address = IpAddr::from([10, 0, 0, 2]);
    let alert =
        |alert| io::Error::new(io::ErrorKind::InvalidData, rustls::Error::AlertReceived(alert));
    for error in [
        alert(AlertDescription::UnknownCA),
        alert(AlertDescription::UnknownCA),
        // Somebody who does not speak TLS, or hung up, is no refused host agent.
        io::ErrorKind::UnexpectedEof.into(),
        alert(AlertDescription::CloseNotify),
    ] {
        memory.track_handshake(address, false, async { Err::<(), _>(error) }).await.unwrap_err();
    }
    let person = async { Err::<(), _>(alert(AlertDescription::UnknownCA)) };
    memory.track_handshake(address, true, person).await.unwrap_err();
    let reason = RejectionReason::RefusesUs;
    assert_eq!(memory.list(), [RejectedClient { address, identity: None, reason, times: 2 }]);
}
