//! Host agents of other builds: rolled out side by side, replaced in the middle, and refused where they
//! cannot be understood.

use std::{future::ready, sync::Arc};

use fake_agent::Dialect;
use grayfin_coordinator::api::v1::{
    ListClustersRequest, cluster_service_client::ClusterServiceClient,
};
use grayfin_proto::{
    tls::certificates::Identity,
    v1::{
        Empty, Hello, RolloutName, admission_client::AdmissionClient,
        host_agent_link_client::HostAgentLinkClient, operator_client::OperatorClient,
    },
    wire::{VERSION, WIRE},
};
use grayfin_types::{
    Code, Generation,
    events::{Event, EventBody},
    rollout::{HostInfo, RolloutState, RolloutStatus},
};
use http_body_util::{BodyExt, Full};
use tonic::transport::{
    Certificate, Channel, ClientTlsConfig, Server, ServerTlsConfig, server::TcpIncoming,
};

use crate::{
    cli::grayfin,
    common,
    coordinator::{end_of, operator, read, wish},
    rollout::{Lab, check_gapless, follow, is_final},
    world::{Agent, NEW, agent_of_build, host},
};

/// A lab whose host agents are of these builds.
fn lab(dialects: [Dialect; 3]) -> Lab {
    let mut lab = Lab::new();
    let address = format!("127.0.0.1:{}", lab.port);
    let hosts = lab.world.hosts();
    lab.fakes = hosts
        .iter()
        .zip(dialects)
        .map(|(host, dialect)| agent_of_build(&lab.world, host, &lab.pki, &address, dialect))
        .collect();
    lab
}

fn fake<'a>(lab: &'a Lab, name: &str) -> &'a Arc<Agent> {
    lab.fakes.iter().find(|fake| fake.host == host(name)).unwrap()
}

async fn host_lines(lab: &Lab) -> Vec<HostInfo> {
    read(operator(&lab.pki, lab.port).hosts(Empty {}).await.unwrap().get_ref())
}

async fn status(lab: &Lab, id: &str) -> RolloutStatus {
    let name = RolloutName { id: id.to_owned(), cluster: String::new() };
    read(operator(&lab.pki, lab.port).status(name).await.unwrap().get_ref())
}

fn granted(event: &Event, name: &str) -> bool {
    matches!(&event.body, EventBody::Granted { host: held, .. } if *held == host(name))
}

fn released(event: &Event, name: &str) -> bool {
    matches!(&event.body, EventBody::Released { host: held, .. } if *held == host(name))
}

/// Watches to the end; it must be a good one.
async fn ends_well(lab: &Lab, id: &str) {
    let events = follow(lab, id, |_| false).await;
    check_gapless(&events, 1);
    assert_eq!(is_final(&events), Some(RolloutState::Succeeded), "{:#?}", events.last());
    lab.check_upgraded();
}

#[test]
fn a_newer_host_agent_is_rolled_out_beside_those_of_this_build() {
    let lab = lab([Dialect::Same, Dialect::Newer, Dialect::Same]);
    common::process(async {
        let (_running, _fakes) = lab.up().await;
        let lines = host_lines(&lab).await;
        let versions: Vec<&str> = lines.iter().map(|line| line.agent_version.as_str()).collect();
        assert_eq!(versions, ["0.1.0", "7.3.0-beta.1", "0.1.0"]);
        let id = lab.begin("wish").await;
        ends_well(&lab, &id).await;
    });
}

#[test]
fn host_agents_are_replaced_between_two_hosts_and_under_an_open_lock() {
    let lab = lab([Dialect::Same; 3]);
    common::process(async {
        let (_running, _fakes) = lab.up().await;
        fake(&lab, "db2").stuck.send_replace(true);
        let id = lab.begin("wish").await;
        let between = |event: &Event| released(event, "db1");
        follow(&lab, &id, between).await;
        fake(&lab, "db1").replace_build(Dialect::Newer);
        follow(&lab, &id, |event| granted(event, "db2")).await;
        // Its disk, and what is open on it, stay: the newer one can read it.
        fake(&lab, "db2").replace_build(Dialect::Newer);
        common::until_told("the newer one to be connected", async || {
            let lines = host_lines(&lab).await;
            let line = lines.iter().find(|line| line.host == host("db2"))?;
            (line.connected && line.agent_version == "7.3.0-beta.1").then_some(())
        })
        .await;
        fake(&lab, "db2").stuck.send_replace(false);
        ends_well(&lab, &id).await;
    });
}

#[test]
fn a_build_that_cannot_be_understood_holds_its_host_until_it_can() {
    let lab = lab([Dialect::Same; 3]);
    common::process(async {
        let (_running, _fakes) = lab.up().await;
        let id = lab.begin("wish").await;
        follow(&lab, &id, |event| granted(event, "db1")).await;
        fake(&lab, "db2").replace_build(Dialect::Beyond);
        let waits = common::until_told("it waits for the one that is not understood", async || {
            let status = status(&lab, &id).await;
            let codes = [Code::AgentMissing, Code::FactUnknown];
            let reason =
                status.waiting.iter().find(|r| r.subject == "db2" && codes.contains(&r.code));
            reason.cloned()
        });
        let reason = waits.await;
        assert!(!reason.remedy.is_empty());
        assert!(lab.world.look(&host("db2")).down.is_empty());
        fake(&lab, "db2").replace_build(Dialect::Same);
        ends_well(&lab, &id).await;
    });
}

#[test]
fn a_host_agent_of_another_release_is_refused_and_named_with_both_versions() {
    let lab = lab([Dialect::Same; 3]);
    common::process(async {
        let (_running, fakes) = lab.up().await;
        drop(fakes);
        let db1 = fake(&lab, "db1");
        let is_gone = async || host_lines(&lab).await.iter().all(|it| !it.connected).then_some(());
        common::until_told("the sessions to end", is_gone).await;

        for (wire, version, remedy) in [
            (1, "0.5.0", format!("install Grayfin {VERSION} on db1")),
            (WIRE + 1, "9.9.0", "install Grayfin 9.9.0 on the coordinators".to_owned()),
        ] {
            let hello = Hello { wire, agent_version: version.to_owned(), ..db1.hello() };
            let refusal = db1.connect(hello).await.unwrap_err();
            assert_eq!(refusal.code(), tonic::Code::PermissionDenied);

            let hosts = grayfin(&lab, &["hosts"]).await.out;
            let preflight = grayfin(&lab, &["preflight", "--to", NEW]).await.out;
            for text in [refusal.message(), &hosts, &preflight] {
                let text = Vec::from_iter(text.split_whitespace()).join(" ");
                let versions = format!("db1 runs Grayfin {version}, and the coordinator {VERSION}");
                assert!(text.contains(&versions) && text.contains(&remedy), "{text}");
            }
        }

        drop(db1.connect(db1.hello()).await.unwrap());
        assert!(!grayfin(&lab, &["hosts"]).await.out.contains("9.9.0"));
    });
}

/// The greeting of 0.5.0 has no version.
#[test]
fn the_command_line_asks_an_older_coordinator_for_nothing_but_its_greeting() {
    let lab = Lab::new();
    common::process(async {
        let (paths, mut called) = tokio::sync::mpsc::unbounded_channel();
        let answer_empty = tower::service_fn(move |request: hyper::Request<tonic::body::Body>| {
            paths.send(request.uri().path().to_owned()).unwrap();
            let mut trailers = hyper::HeaderMap::new();
            tonic::Status::ok("").add_header(&mut trailers).unwrap();
            let body = Full::new(&[0_u8; 5][..]).with_trailers(ready(Some(Ok(trailers))));
            let response = hyper::Response::builder().header("content-type", "application/grpc");
            ready(response.body(tonic::body::Body::new(
                body.map_frame(|frame| frame.map_data(hyper::body::Bytes::from_static)),
            )))
        });
        let files = lab.pki.files(&Identity::Coordinator(1));
        let pem = |path| std::fs::read(path).unwrap();
        let identity = tonic::transport::Identity::from_pem(pem(&files.cert), pem(&files.key));
        let server = Server::builder().tls_config(ServerTlsConfig::new().identity(identity));
        let incoming = TcpIncoming::bind(([127, 0, 0, 1], lab.port).into()).unwrap();
        tokio::spawn(server.unwrap().serve_with_incoming(answer_empty, incoming));

        let output = grayfin(&lab, &["rollout", "start", "trade", "--to", NEW, "--yes"]).await;
        assert!(output.code != 0 && output.err.contains("an older release"), "{}", output.err);
        while let Ok(path) = called.try_recv() {
            assert!(path.ends_with("/Greet"), "{path}");
        }
    });
}

/// A channel that names no version, as those of 0.5.0.
fn anonymous_channel(lab: &Lab, identity: &Identity) -> Channel {
    let files = lab.pki.files(identity);
    let pem = |path| std::fs::read(path).unwrap();
    let tls = ClientTlsConfig::new()
        .ca_certificate(Certificate::from_pem(pem(&files.ca)))
        .identity(tonic::transport::Identity::from_pem(pem(&files.cert), pem(&files.key)))
        .domain_name(grayfin_proto::COORDINATOR_NAME);
    let endpoint = Channel::from_shared(format!("https://127.0.0.1:{}", lab.port)).unwrap();
    endpoint.tls_config(tls).unwrap().connect_lazy()
}

#[test]
fn another_release_reaches_only_the_greeting_the_public_api_and_the_renewal() {
    let lab = lab([Dialect::Same; 3]);
    common::process(async {
        let (_running, _fakes) = lab.up().await;
        let channel = anonymous_channel(&lab, &Identity::Operator("ann".to_owned()));
        let refusal = OperatorClient::new(channel.clone()).start(wish("wish")).await.unwrap_err();
        assert!(refusal.message().contains(&format!("runs Grayfin {VERSION}")), "{refusal}");

        let greeting = AdmissionClient::new(channel.clone()).greet(Empty {}).await.unwrap();
        assert_eq!(greeting.get_ref().version, VERSION);
        let mut api = ClusterServiceClient::new(channel);
        api.list_clusters(ListClustersRequest::default()).await.unwrap();

        // This coordinator has no CA, which only the handler knows.
        let agent = Identity::HostAgent { host: host("db1"), generation: Generation(1) };
        let mut link = HostAgentLinkClient::new(anonymous_channel(&lab, &agent));
        let refusal = link.renew_certificate(Empty {}).await.unwrap_err();
        assert!(refusal.message().contains("`issuer_dir`"), "{refusal}");
    });
}

#[test]
fn a_document_of_a_newer_schema_is_refused_with_the_remedy() {
    let lab = lab([Dialect::Same; 3]);
    common::process(async {
        let (_running, fakes) = lab.up().await;
        drop(fakes);
        let beyond = agent_of_build(
            &lab.world,
            &host("db1"),
            &lab.pki,
            &format!("127.0.0.1:{}", lab.port),
            Dialect::Beyond,
        );
        let (out, mut incoming, _welcome) = beyond.connect(beyond.hello()).await.unwrap();
        beyond.send_facts(&out).await;
        let refused = end_of(&mut incoming).await;
        assert!(refused.message().contains("upgrade this side"), "{refused}");
    });
}
