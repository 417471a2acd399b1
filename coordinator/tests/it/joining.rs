//! Joining with a token, what can be reached without a certificate, and refusals that `grayfin hosts` shows.

use std::{collections::BTreeMap, fs, path::PathBuf, sync::Arc, time::Duration};

use grayfin_coordinator::{config::Config, serve::CoordinatorHandle};
use grayfin_proto::{
    WIRE,
    net::joining::{self, Fingerprint, JoinToken},
    tls::{
        certificate_files::TlsFiles,
        certificates::{self, Identity},
    },
    v1::{
        CoordinatorJoins, CoordinatorsAction, CoordinatorsRequest, Empty, FromHost, HostJoins,
        HostName, JoinRequest, JoinResponse, PackageGet, Refusal, TokenRequest,
        admission_client::AdmissionClient, from_host::Message, join_request::Who,
        packages_client::PackagesClient,
    },
};
use grayfin_types::{Code, Generation, host::Problem, rollout::HostInfo};
use tokio::{io::AsyncReadExt, net::TcpStream};
use tokio_rustls::TlsConnector;
use tonic::{
    codegen::{Service, http},
    transport::Channel,
};

use crate::{
    common::{self, CLUSTER, Pki, until_told},
    coordinator::{configuration, free_port, operator, read, start_with},
    world::{World, agent, agent_with, host},
};

/// `grpc-status` for a call that a server does not know.
const UNIMPLEMENTED: &str = "12";

struct JoinFixture {
    pki: Pki,
    port: u16,
    dir: tempfile::TempDir,
}

impl JoinFixture {
    fn new() -> Self {
        Self { pki: Pki::new(), port: free_port(), dir: tempfile::tempdir().unwrap() }
    }

    fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    fn config(&self) -> Config {
        let issuer_dir = Some(self.pki.dir().to_owned());
        Config { issuer_dir, ..configuration(&self.pki, self.dir.path(), self.port) }
    }

    async fn up(&self) -> CoordinatorHandle {
        start_with(self.config()).await
    }

    fn admission(&self) -> AdmissionClient<Channel> {
        let files = self.pki.files(&Identity::Operator("ann".to_owned()));
        AdmissionClient::new(files.channel(&self.address()).unwrap())
    }

    async fn token(&self, request: TokenRequest) -> JoinToken {
        let request = TokenRequest { valid_ms: 600_000, ..request };
        let made = self.admission().create_token(request).await.unwrap().into_inner();
        assert!(made.accepted, "{made:?}");
        made.token.parse().unwrap()
    }

    async fn ask(&self, token: &JoinToken, host: HostJoins, trial: bool) -> JoinResponse {
        let request = JoinRequest {
            wire: WIRE,
            token: token.id.clone(),
            secret: token.secret().to_vec(),
            trial,
            who: Some(Who::Host(host)),
        };
        joining::request_join(token, None, &request).await.unwrap()
    }

    async fn hosts(&self) -> Vec<HostInfo> {
        read(operator(&self.pki, self.port).hosts(Empty {}).await.unwrap().get_ref())
    }

    /// Waits until `grayfin hosts` says something of a host.
    async fn until_told_of(&self, name: &str, words: &str) {
        until_told(&format!("`{words}` of `{name}`"), async || {
            let lines = self.hosts().await;
            let line = lines.iter().find(|line| line.host.as_str() == name)?;
            line.problems.iter().any(|problem| problem.detail.contains(words)).then_some(())
        })
        .await;
    }

    /// Keeps what a host got, as its agent would.
    fn keep(
        &self,
        name: &str,
        answer: &JoinResponse,
        asking: &certificates::KeyAndCsr,
    ) -> TlsFiles {
        let file = |suffix: &str, text: &str| -> PathBuf {
            let file = self.dir.path().join(format!("{name}{suffix}"));
            fs::write(&file, text).unwrap();
            file
        };
        TlsFiles {
            ca: file("-ca.pem", &answer.ca),
            cert: file(".pem", &answer.certificate),
            key: file(".key", &asking.key),
        }
    }
}

fn joins(name: &str, asking: &certificates::KeyAndCsr) -> HostJoins {
    HostJoins {
        name: name.to_owned(),
        clusters: vec![CLUSTER.to_owned()],
        machine: format!("machine of {name}"),
        addresses: vec!["10.0.0.1".to_owned()],
        replace: false,
        request: asking.request.clone(),
    }
}

#[test]
fn a_host_joins_with_a_token_and_is_let_in_with_what_it_got() {
    let site = JoinFixture::new();
    common::process(async {
        let _running = site.up().await;
        let token = site.token(TokenRequest::default()).await;
        let trial = site.ask(&token, HostJoins::default(), true).await;
        assert!(trial.accepted && trial.certificate.is_empty(), "{trial:?}");
        let asking = certificates::generate_csr().unwrap();
        let answer = site.ask(&token, joins("db1", &asking), false).await;
        assert!(answer.accepted && answer.coordinators == [site.address()], "{answer:?}");
        let files = site.keep("db1", &answer, &asking);
        files.check().unwrap();
        files.check_issuer().unwrap();
        let world = Arc::new(World::new(&["db1"]));
        let before = files.clone();
        let fake = agent_with(&world, &host("db1"), files, &site.address());
        let session = fake.connect(fake.hello()).await.unwrap();

        // The same key may ask again, another one may not; nor may another machine take the name.
        assert!(site.ask(&token, joins("db1", &asking), false).await.accepted);
        let other = certificates::generate_csr().unwrap();
        let used = site.ask(&token, joins("db2", &other), false).await;
        assert!(used.why.contains("was used by `db1`"), "{used:?}");
        let next = site.token(TokenRequest::default()).await;
        let taken = site.ask(&next, joins("db1", &other), false).await;
        assert!(taken.why.contains("is connected as `db1`"), "{taken:?}");
        // It is told before its operator types a password.
        let tried = site.ask(&next, joins("db1", &other), true).await;
        assert_eq!((tried.accepted, &tried.why), (false, &taken.why));
        let copy = HostJoins { machine: "machine of db1".to_owned(), ..joins("db5", &other) };
        let tried = site.ask(&next, copy, true).await;
        assert!(tried.why.contains("one is a copy of the other"), "{tried:?}");
        assert!(site.ask(&next, joins("db5", &other), true).await.accepted);
        let name = HostName { name: "db1".to_owned(), ..HostName::default() };
        let runs = site.admission().remove_host(name).await.unwrap().into_inner();
        assert!(runs.why.contains("grayfin-agent leave"), "{runs:?}");
        drop(session);
        until_told("its name to be free", async || {
            site.hosts().await.iter().all(|line| !line.connected).then_some(())
        })
        .await;

        // Installed anew, it comes back; what it had before is of no use any more.
        let anew = HostJoins { replace: true, machine: "new".to_owned(), ..joins("db1", &other) };
        let answer = site.ask(&next, anew, false).await;
        assert!(answer.accepted, "{answer:?}");
        let old = fake.connect(fake.hello()).await.unwrap_err();
        assert!(old.message().contains("a newer certificate was issued"), "{old}");
        let channel = before.channel(&site.address()).unwrap();
        let leaves = AdmissionClient::new(channel.clone()).leave(Empty {}).await.unwrap_err();
        assert!(leaves.message().contains("has a newer certificate"), "{leaves}");
        let wanted = PackageGet::default();
        let fetches = PackagesClient::new(channel).get(wanted).await.unwrap_err();
        assert_eq!(fetches.code(), tonic::Code::PermissionDenied, "{fetches}");
        site.until_told_of("db1", "a newer certificate was issued").await;
        let files = site.keep("new", &answer, &other);
        let fake = agent_with(&world, &host("db1"), files, &site.address());
        let _session = fake.connect(fake.hello()).await.unwrap();
        until_told("the host to be let in again", async || {
            let lines = site.hosts().await;
            let line = lines.iter().find(|line| line.connected)?;
            let old = |it: &&Problem| it.detail.contains("a newer certificate");
            line.problems.iter().find(old).is_none().then_some(())
        })
        .await;

        let listed = site.admission().list_tokens(Empty {}).await.unwrap().into_inner();
        let listed = String::from_utf8(listed.json).unwrap();
        assert!(listed.contains("used by db1") && !listed.contains(&token.encode()), "{listed}");
    });
}

/// After its files were put back they may belong to root.
#[test]
fn no_token_is_used_up_while_the_ca_cannot_be_read() {
    let site = JoinFixture::new();
    common::process(async {
        let nothing = tempfile::tempdir().unwrap();
        let issuer_dir = Some(nothing.path().to_owned());
        let running = start_with(Config { issuer_dir, ..site.config() }).await;
        let token = site.token(TokenRequest::default()).await;
        let asking = certificates::generate_csr().unwrap();
        for trial in [true, false] {
            let refused = site.ask(&token, joins("db1", &asking), trial).await;
            assert!(refused.why.contains("cannot read its CA"), "{refused:?}");
        }
        running.stop().await.unwrap();
        let _running = site.up().await;
        assert!(site.ask(&token, joins("db1", &asking), false).await.accepted);
    });
}

/// Whoever has joined has the token and its key for good. They must not open another door.
#[test]
fn a_used_join_token_cannot_obtain_another_identity() {
    let site = JoinFixture::new();
    common::process(async {
        let _running = site.up().await;
        let (one, two) =
            (certificates::generate_csr().unwrap(), certificates::generate_csr().unwrap());
        let other = site.token(TokenRequest::default()).await;
        assert!(site.ask(&other, joins("db2", &two), false).await.accepted);
        let token = site.token(TokenRequest::default()).await;
        assert!(site.ask(&token, joins("db1", &one), false).await.accepted);

        let refused = site.ask(&token, joins("db2", &one), false).await;
        assert!(!refused.accepted && refused.certificate.is_empty(), "{refused:?}");
        let request = JoinRequest {
            wire: WIRE,
            token: token.id.clone(),
            secret: token.secret().to_vec(),
            trial: false,
            who: Some(Who::Coordinator(CoordinatorJoins {
                operator: "mallory".to_owned(),
                request: one.request.clone(),
                operator_request: one.request.clone(),
                ..CoordinatorJoins::default()
            })),
        };
        let refused = joining::request_join(&token, None, &request).await.unwrap();
        assert!(!refused.accepted && refused.issuer_key.is_empty(), "it has the CA's key");
        assert!(refused.why.contains("was used by `db1`"), "{}", refused.why);
    });
}

#[test]
fn a_wrong_secret_and_a_wrong_ca_end_it_before_anything_is_told() {
    let site = JoinFixture::new();
    common::process(async {
        let _running = site.up().await;
        let good = site.token(TokenRequest::default()).await;
        let mut guessed =
            JoinToken::generate(good.ca.clone(), good.addresses.clone(), None).unwrap();
        guessed.id.clone_from(&good.id);
        let refused = site.ask(&guessed, HostJoins::default(), true).await;
        assert_eq!(refused.code, Code::JoinRefused.to_string());
        assert!(refused.why.contains("do not know this join token"), "{refused:?}");

        let other = Pki::new().files(&Identity::Operator("bob".to_owned())).issuer().unwrap();
        let refused =
            joining::connect_pinned(&Fingerprint::from_certificate(&other), &site.address())
                .await
                .unwrap_err();
        assert!(
            refused.to_string().contains("was not certified by the CA that the join token names"),
            "{refused}"
        );
    });
}

/// Every call that there is, from the contract itself.
fn routes() -> Vec<String> {
    let (mut routes, mut service) = (Vec::new(), "");
    for line in include_str!("../../../proto/proto/grayfin.proto").lines() {
        let mut words = line.split([' ', '(', '{']).filter(|word| !word.is_empty());
        match (words.next(), words.next()) {
            (Some("service"), Some(name)) => service = name,
            (Some("rpc"), Some(name)) => routes.push(format!("/grayfin.v1.{service}/{name}")),
            _ => {}
        }
    }
    routes
}

/// Calls a route with an empty message; returns the status that comes back, empty for an answer.
async fn status_of(channel: &mut Channel, address: &str, route: &str) -> String {
    let request = http::Request::post(format!("http://{address}{route}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(tonic::body::Body::empty())
        .unwrap();
    std::future::poll_fn(|context| channel.poll_ready(context)).await.unwrap();
    let answer = channel.call(request).await.unwrap();
    let status = answer.headers().get("grpc-status");
    status.map_or_else(String::new, |status| status.to_str().unwrap().to_owned())
}

#[test]
fn without_a_certificate_joining_is_all_that_can_be_reached() {
    let site = JoinFixture::new();
    common::process(async {
        let _running = site.up().await;
        let routes = routes();
        assert!(routes.len() > 20, "{routes:?}");
        let ca = site.token(TokenRequest::default()).await.ca;
        // Through the door for those who join: it leads to one call.
        let mut reached = BTreeMap::new();
        let mut channel = joining::connect_pinned(&ca, &site.address()).await.unwrap();
        for route in &routes {
            reached.insert(route.clone(), status_of(&mut channel, &site.address(), route).await);
        }
        reached.retain(|_, status| status != UNIMPLEMENTED);
        assert_eq!(reached.keys().collect::<Vec<_>>(), ["/grayfin.v1.Joining/Join"]);
        // With a certificate, that door is shut.
        let files = site.pki.files(&Identity::Operator("ann".to_owned()));
        let mut channel = files.channel(&site.address()).unwrap();
        let status = status_of(&mut channel, &site.address(), "/grayfin.v1.Joining/Join").await;
        assert_eq!(status, UNIMPLEMENTED);

        // Through the other one nobody comes without a certificate, whatever he would call.
        let mut roots = rustls::RootCertStore::empty();
        roots.add(files.issuer().unwrap()).unwrap();
        let mut config = rustls::ClientConfig::builder_with_provider(
            grayfin_proto::tls::certificate_files::crypto_provider().into(),
        )
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
        config.alpn_protocols = vec![b"h2".to_vec()];
        let name = grayfin_proto::COORDINATOR_NAME.try_into().unwrap();
        let stream = TcpStream::connect(site.address()).await.unwrap();
        let refused = async {
            let mut stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await?;
            stream.read_u8().await
        };
        let refused = refused.await.unwrap_err().to_string();
        assert!(refused.contains("CertificateRequired"), "{refused}");
    });
}

#[test]
fn where_no_certificates_are_issued_nobody_joins() {
    let site = JoinFixture::new();
    common::process(async {
        let config = Config { issuer_dir: None, ..site.config() };
        let _running = start_with(config).await;
        let request = TokenRequest { valid_ms: 1_000, ..TokenRequest::default() };
        let none = site.admission().create_token(request).await.unwrap().into_inner();
        assert!(!none.accepted && none.why.contains("`issuer_dir`"), "{none:?}");
        let ca = site.pki.files(&Identity::Coordinator(1)).issuer().unwrap();
        let refused = joining::connect_pinned(&Fingerprint::from_certificate(&ca), &site.address())
            .await
            .unwrap_err();
        assert!(refused.to_string().contains("lets nobody join"), "{refused}");
    });
}

/// What somebody reads who calls with these files, once he is refused.
async fn refusal(files: &TlsFiles, address: &str) -> String {
    let status = until_told("a refusal", async || {
        let channel = files.channel(address).unwrap();
        AdmissionClient::new(channel).greet(Empty {}).await.err()
    });
    let status = status.await;
    let mut text = status.to_string();
    let mut cause = std::error::Error::source(&status);
    while let Some(inner) = cause {
        text.push_str(&inner.to_string());
        cause = inner.source();
    }
    text
}

#[test]
fn both_sides_say_why_a_certificate_is_not_taken() {
    let site = JoinFixture::new();
    common::process(async {
        let _running = site.up().await;
        let of = |name: &str| Identity::HostAgent { host: host(name), generation: Generation(1) };
        let (clusters, address) = ([], site.address());

        let identity = of("ended");
        let params = certificates::CertParams {
            identity: &identity,
            clusters: &clusters,
            life: Duration::ZERO,
        };
        let files = site.pki.issue(&params, "ended");
        assert!(refusal(&files, &address).await.contains("it expired on "));
        site.until_told_of("ended", "its certificate expired on ").await;
        site.until_told_of("ended", "grayfin-agent join --replace").await;

        // Its own certificate is from elsewhere, and it trusts these coordinators.
        let elsewhere = Pki::new();
        let files =
            TlsFiles { ca: site.pki.dir().join("ca.pem"), ..elsewhere.files(&of("foreign")) };
        assert!(refusal(&files, &address).await.contains("it is from another CA"));
        site.until_told_of("foreign", "its certificate is from another CA").await;

        // The command line of somebody who works with other coordinators is no host.
        let person = elsewhere.files(&Identity::Operator("eve".to_owned()));
        for _ in 0..4 {
            let why = refusal(&person, &address).await;
            assert!(why.contains("these coordinators have another one"), "{why}");
        }
        let is_shown = |line: &HostInfo| line.host.as_str() == "127.0.0.1";
        assert!(!site.hosts().await.iter().any(is_shown));

        // It trusts others only: nothing proves who it is, but that it calls again and again.
        let files = elsewhere.files(&of("stranger"));
        for _ in 0..4 {
            assert!(
                refusal(&files, &address).await.contains("these coordinators have another one")
            );
        }
        site.until_told_of("127.0.0.1", "it has another CA").await;

        let files = site.pki.files(&of("revoked"));
        let revoke = CoordinatorsRequest {
            request_id: "1".to_owned(),
            action: CoordinatorsAction::Revoke.into(),
            certificate: files.serial().unwrap(),
            reason: "the disk was sold".to_owned(),
            ..CoordinatorsRequest::default()
        };
        let answer = operator(&site.pki, site.port).change_coordinators(revoke).await.unwrap();
        assert!(answer.get_ref().accepted, "{answer:?}");
        until_told("the certificate to be refused", async || {
            refusal(&files, &address).await.contains("it was revoked").then_some(())
        })
        .await;
        site.until_told_of("revoked", "its certificate was revoked").await;
    });
}

#[test]
fn hosts_shows_whose_agent_follows_others_and_which_cluster_was_renamed() {
    let site = JoinFixture::new();
    common::process(async {
        let _running = site.up().await;
        let world = Arc::new(World::new(&["db1", "db2"]));
        let fake = agent(&world, &host("db1"), &site.pki, &site.address());
        for (is_own_group, remedy) in [(false, "join --replace"), (true, "force-recover")] {
            let (out, _stream, welcome) = fake.connect(fake.hello()).await.unwrap();
            let group = if is_own_group { welcome.authority.unwrap().group } else { "g".into() };
            let refusal = Message::Refusal(Refusal { why: "it is behind".to_owned(), group });
            out.send(FromHost { message: Some(refusal) }).await.unwrap();
            site.until_told_of("db1", remedy).await;
            site.until_told_of("db1", "does not follow these coordinators: it is behind").await;
        }

        let fake = agent(&world, &host("db2"), &site.pki, &site.address());
        drop(fake.connect(fake.hello()).await.unwrap());
        let mut renamed = fake.hello();
        renamed.clusters = vec!["other".to_owned()];
        fake.connect(renamed).await.unwrap_err();
        site.until_told_of("db2", "if the cluster was renamed").await;
    });
}

#[test]
fn a_host_that_leaves_is_gone_and_its_certificate_with_it() {
    let site = JoinFixture::new();
    common::process(async {
        let _running = site.up().await;
        let world = Arc::new(World::new(&["db1"]));
        let fake = agent(&world, &host("db1"), &site.pki, &site.address());
        drop(fake.connect(fake.hello()).await.unwrap());
        assert_eq!(site.hosts().await.len(), 1);
        let own = Identity::HostAgent { host: host("db1"), generation: Generation(1) };
        let channel = site.pki.files(&own).channel(&site.address()).unwrap();
        let left = AdmissionClient::new(channel).leave(Empty {}).await.unwrap().into_inner();
        assert!(left.accepted, "{left:?}");
        assert!(site.hosts().await.is_empty());
        let refused = fake.connect(fake.hello()).await.unwrap_err();
        assert!(refused.message().contains("has left"), "{refused}");
    });
}

#[test]
fn the_address_that_others_know_can_be_corrected() {
    let site = JoinFixture::new();
    common::process(async {
        site.up().await.stop().await.unwrap();
        let advertise = format!("localhost:{}", site.port);
        let config = Config { advertise: advertise.clone(), ..site.config() };
        let running = start_with(config).await;
        common::until("the new address", || {
            let members = running.context().store.members();
            (members.len() == 1 && members[0].address == advertise).then_some(())
        })
        .await;
        running.stop().await.unwrap();
    });
}
