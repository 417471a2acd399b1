//! Certificates that are renewed, revoked, or of a coordinator that nobody added.

use std::{sync::Arc, time::Duration};

use grayfin_proto::{
    MESSAGE_MAX,
    tls::{
        certificate_files,
        certificates::{self, Identity},
    },
    util::clock::system_ms,
    v1::{
        CoordinatorsAction, CoordinatorsRequest, Document, Empty, FleetSettings, Hello, Sealed,
        StartRequest, fleet_client::FleetClient, group_client::GroupClient,
        host_agent_link_client::HostAgentLinkClient, operator_client::OperatorClient,
    },
    wire::documents::REQUEST_MAX,
};
use grayfin_types::Generation;
use tokio::{io::AsyncReadExt, net::TcpStream, sync::mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

use crate::{
    common::{self, Pki, until, until_told},
    coordinator::{client, configuration, free_port, operator, start, start_with},
    world::{World, agent, agent_with, host},
};

/// Nearly over: its life began a day before it was issued.
const SHORT: Duration = Duration::from_secs(10 * 60 * 60);

#[test]
fn a_host_agents_certificate_is_renewed_for_the_same_key_where_a_ca_is_at_hand() {
    let (pki, dir, port) = (Pki::new(), tempfile::tempdir().unwrap(), free_port());
    common::process(async {
        let mut config = configuration(&pki, dir.path(), port);
        config.issuer_dir = Some(pki.dir().to_owned());
        let _running = start_with(config).await;
        let identity = Identity::HostAgent { host: host("db1"), generation: Generation(1) };
        let clusters = [common::CLUSTER.to_owned()];
        let params =
            certificates::CertParams { identity: &identity, clusters: &clusters, life: SHORT };
        let files = pki.issue(&params, "short");
        let (key, before) = (std::fs::read(&files.key).unwrap(), files.validity().unwrap());
        let address = format!("127.0.0.1:{port}");
        let mut link = HostAgentLinkClient::new(files.channel(&address).unwrap());
        let refused = link.renew_certificate(Empty {}).await.unwrap_err();
        assert!(refused.message().contains("of an enrolled host"), "{refused}");

        let world = Arc::new(World::new(&["db1"]));
        let fake = agent_with(&world, &host("db1"), files.clone(), &address);
        let _session = fake.connect(fake.hello()).await.unwrap();
        let renewed = link.renew_certificate(Empty {}).await.unwrap().into_inner();
        let after = files.install_renewed(&renewed.pem).unwrap();
        assert!(after.until_ms > before.until_ms && !after.is_renewal_due(system_ms()));
        assert_eq!(files.validity().unwrap(), after);
        assert_eq!(std::fs::read(&files.key).unwrap(), key);
        assert!(files.install_renewed(&renewed.pem).is_err(), "it does not last longer");
        // New connections use it, and it names the same clusters.
        let fake = agent_with(&world, &host("db1"), files.clone(), &address);
        drop(fake.connect(fake.hello()).await.unwrap());
        let other = Hello { clusters: vec!["risk".to_owned()], ..fake.hello() };
        let refused = fake.connect(other).await.unwrap_err();
        assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
    });
}

#[test]
fn a_coordinator_with_a_ca_at_hand_renews_its_own_certificate() {
    let (pki, dir, port) = (Pki::new(), tempfile::tempdir().unwrap(), free_port());
    common::process(async {
        let identity = Identity::Coordinator(1);
        let own = pki.issue(
            &certificates::CertParams { identity: &identity, clusters: &[], life: SHORT },
            "own",
        );
        let mut config = configuration(&pki, dir.path(), port);
        config.issuer_dir = Some(pki.dir().to_owned());
        config.tls = own.clone();
        let _running = start_with(config).await;
        let ann = pki.files(&Identity::Operator("ann".to_owned()));
        until("the certificate to be renewed", || {
            (!own.validity().unwrap().is_renewal_due(system_ms())).then_some(())
        })
        .await;
        until_told("an operator to be served", async || {
            let channel = ann.channel(&format!("127.0.0.1:{port}")).unwrap();
            OperatorClient::new(channel).hosts(Empty {}).await.ok()
        })
        .await;
    });
}

#[test]
fn a_certificate_that_names_no_clusters_is_good_for_those_of_its_first_hello() {
    let (pki, dir, port) = (Pki::new(), tempfile::tempdir().unwrap(), free_port());
    common::process(async {
        let _running = start(&pki, dir.path(), port).await;
        let world = Arc::new(World::new(&["db1"]));
        let fake = agent(&world, &host("db1"), &pki, &format!("127.0.0.1:{port}"));
        let hello = fake.hello();
        drop(fake.connect(hello.clone()).await.unwrap());
        let clusters = vec![common::CLUSTER.to_owned(), "risk".to_owned()];
        let more = Hello { clusters, ..hello.clone() };
        let refused = fake.connect(more).await.unwrap_err();
        assert!(refused.message().contains("issue one with `--cluster`"), "{refused}");
        drop(fake.connect(hello).await.unwrap());
    });
}

#[test]
fn a_revoked_certificate_is_refused_and_its_connections_end() {
    let (pki, dir, port) = (Pki::new(), tempfile::tempdir().unwrap(), free_port());
    common::process(async {
        let _running = start(&pki, dir.path(), port).await;
        let bob = Identity::Operator("bob".to_owned());
        let mut stolen = client(&pki, &bob, port);
        stolen.hosts(Empty {}).await.unwrap();
        let revoke = |request_id: &str, certificate: String| CoordinatorsRequest {
            request_id: request_id.to_owned(),
            action: CoordinatorsAction::Revoke.into(),
            certificate,
            reason: "the laptop is gone".to_owned(),
            ..CoordinatorsRequest::default()
        };
        let own = pki.files(&Identity::Coordinator(1)).serial().unwrap();
        for (id, certificate, accepted) in [
            ("1", "bob".to_owned(), false),
            ("2", own, false),
            ("3", pki.files(&bob).serial().unwrap().to_uppercase(), true),
        ] {
            let answer = operator(&pki, port).change_coordinators(revoke(id, certificate)).await;
            let answer = answer.unwrap().into_inner();
            assert_eq!(answer.accepted, accepted, "{answer:?}");
        }
        // The channel connects anew by itself, in vain.
        until_told("the stolen certificate to be shut out", async || {
            stolen.hosts(Empty {}).await.is_err().then_some(())
        })
        .await;
        assert!(client(&pki, &bob, port).hosts(Empty {}).await.is_err());
        let acts = operator(&pki, port).coordinators(Empty {}).await.unwrap().into_inner().acts;
        let act = acts.iter().find(|act| act.what == "revoke").unwrap();
        assert_eq!((act.by.as_str(), act.signed_with.is_empty()), ("ann", false), "{acts:?}");
        let revoked = operator(&pki, port).revoked(Empty {}).await.unwrap().into_inner().revoked;
        assert_eq!(revoked.concat(), act.certificate);
    });
}

#[test]
fn with_a_host_agents_certificate_all_of_its_generation_are_revoked() {
    let (pki, dir, port) = (Pki::new(), tempfile::tempdir().unwrap(), free_port());
    common::process(async {
        let _running = start(&pki, dir.path(), port).await;
        let agent = Identity::HostAgent { host: host("db1"), generation: Generation(1) };
        let next = Identity::HostAgent { host: host("db1"), generation: Generation(2) };
        let stolen = pki.files(&agent).serial().unwrap();
        for (id, holder, accepted) in
            [("1", "urn:grayfin:operator:ann".to_owned(), false), ("2", agent.to_string(), true)]
        {
            let revoke = CoordinatorsRequest {
                request_id: id.to_owned(),
                action: CoordinatorsAction::Revoke.into(),
                certificate: stolen.clone(),
                holder,
                reason: "the host was broken into".to_owned(),
                ..CoordinatorsRequest::default()
            };
            let answer = operator(&pki, port).change_coordinators(revoke).await.unwrap();
            assert_eq!(answer.get_ref().accepted, accepted, "{answer:?}");
        }
        // Whoever is let in is told that a host agent may not ask this.
        let told = async |files: &certificate_files::TlsFiles| {
            let channel = files.channel(&format!("127.0.0.1:{port}")).unwrap();
            OperatorClient::new(channel).hosts(Empty {}).await.unwrap_err().code()
        };
        let params = certificates::CertParams { identity: &agent, clusters: &[], life: SHORT };
        let other = pki.issue(&params, "other");
        assert_ne!(other.serial().unwrap(), stolen);
        until_told("its other certificate to be shut out", async || {
            (told(&other).await != Code::PermissionDenied).then_some(())
        })
        .await;
        let next = pki.files(&next);
        assert_eq!(told(&next).await, Code::PermissionDenied, "the next generation is let in");
    });
}

#[test]
fn a_coordinator_that_was_never_added_cannot_speak_to_the_group() {
    let (pki, dir, port) = (Pki::new(), tempfile::tempdir().unwrap(), free_port());
    common::process(async {
        let running = start(&pki, dir.path(), port).await;
        let stranger = pki.files(&Identity::Coordinator(7));
        let channel = stranger.channel(&format!("127.0.0.1:{port}")).unwrap();
        let mut client = GroupClient::new(channel);
        let message = Sealed {
            data: Vec::new(),
            from_instance: "a directory of its own".to_owned(),
            to_instance: client.introduce(Empty {}).await.unwrap().into_inner().instance,
            incarnation: None,
        };
        let refused = client.vote(message).await.unwrap_err();
        assert!(refused.message().contains("was never added"), "{refused}");
        assert!(running.context().is_driving() && running.context().store.members().len() == 1);
    });
}

#[test]
fn excessive_requests_are_refused_and_other_clients_are_served() {
    let (pki, dir, port) = (Pki::new(), tempfile::tempdir().unwrap(), free_port());
    common::process(async {
        let _running = start(&pki, dir.path(), port).await;
        // With what is around it, it is a little more than an operator may send.
        let large = Document { schema: 1, json: vec![b' '; REQUEST_MAX] };
        let files = pki.files(&Identity::Operator("ann".to_owned()));
        let channel = || files.channel(&format!("127.0.0.1:{port}")).unwrap();
        let start = StartRequest { request: Some(large.clone()), ..StartRequest::default() };
        let settings = FleetSettings { settings: Some(large.clone()), ..FleetSettings::default() };
        for refused in [
            OperatorClient::new(channel()).plan(large).await.unwrap_err(),
            OperatorClient::new(channel()).start(start).await.unwrap_err(),
            FleetClient::new(channel()).apply(settings).await.unwrap_err(),
        ] {
            assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
            for words in ["GF0703: ", "too large", "the limit is: 1048576", "name less"] {
                assert!(refused.message().contains(words), "{refused}");
            }
        }

        // They never begin their handshakes. The last one is not held open, while the first one has its time.
        let mut silent = Vec::new();
        for _ in 0..300 {
            silent.push(TcpStream::connect(("127.0.0.1", port)).await.unwrap());
        }
        let mut last = silent.pop().unwrap();
        let (mut of_last, mut of_first) = ([0], [0]);
        let read = tokio::select! {
            biased;
            _ = silent[0].read(&mut of_first) => panic!("the first one is closed already"),
            read = last.read(&mut of_last) => read,
        };
        assert!(matches!(read, Ok(0) | Err(_)), "{read:?}");
        drop(silent);
        until_told("an operator to be served", async || {
            operator(&pki, port).hosts(Empty {}).await.ok()
        })
        .await;
    });
}

#[test]
fn a_forbidden_call_is_refused_unread_and_host_agent_sessions_are_limited() {
    let (pki, dir, port) = (Pki::new(), tempfile::tempdir().unwrap(), free_port());
    common::process(async {
        let _running = start(&pki, dir.path(), port).await;
        let channel = |identity: &Identity| {
            pki.files(identity).channel(&format!("127.0.0.1:{port}")).unwrap()
        };
        // More than anybody may send: only who reads it finds that out.
        let large = Sealed { data: vec![0; MESSAGE_MAX + 1], ..Sealed::default() };
        let mut group = GroupClient::new(channel(&Identity::Viewer("wall".to_owned())));
        let refused = group.append(large).await.unwrap_err();
        assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");

        let db1 = Identity::HostAgent { host: host("db1"), generation: Generation(1) };
        let mut link = HostAgentLinkClient::new(channel(&db1));
        // They never say hello.
        let mut open = Vec::new();
        let refused = until_told("a session too many", async || {
            let (out, messages) = mpsc::channel(1);
            match link.session(ReceiverStream::new(messages)).await {
                Ok(session) => {
                    open.push((out, session));
                    None
                }
                Err(refused) => Some(refused),
            }
        })
        .await;
        assert!(refused.message().contains("16 calls under way"), "{refused}");
        let world = Arc::new(World::new(&["db2"]));
        let other = agent(&world, &host("db2"), &pki, &format!("127.0.0.1:{port}"));
        drop(other.connect(other.hello()).await.unwrap());
    });
}
