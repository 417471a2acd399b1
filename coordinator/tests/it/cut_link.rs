//! In a large fleet pings are seldom, and the kernels notice that a link is gone.

use std::{env, process::Command, sync::Arc, time::Duration};

use grayfin_proto::{
    tls::certificates::Identity,
    v1::{Empty, host_agent_link_client::HostAgentLinkClient},
};
use grayfin_types::Generation;
use tokio::{
    io::{self, AsyncReadExt},
    net::TcpListener,
    time::timeout,
};
use tokio_stream::StreamExt;

use crate::common::{self, DEADLINE, Pki};

/// Set for the run of the test that has a network of its own.
const INSIDE: &str = "GRAYFIN_TEST_OWN_NETWORK";

fn set_link(state: &str) {
    assert!(Command::new("ip").args(["link", "set", "lo", state]).status().unwrap().success());
}

#[test]
#[ignore = "needs root, for a network of its own: `cargo lab suite --part root` runs it"]
fn both_ends_notice_a_cut_link_without_any_ping() {
    if env::var_os(INSIDE).is_some() {
        common::process(cut());
    } else {
        let name = std::thread::current().name().unwrap().to_owned();
        let mut again = Command::new("unshare");
        again.arg("--net").arg(env::current_exe().unwrap()).args(["--ignored", "--exact", &name]);
        let ran = again.env(INSIDE, "1").output().unwrap();
        let said = String::from_utf8_lossy(&ran.stdout);
        assert!(said.contains("ok. 1 passed"), "{said}{}", String::from_utf8_lossy(&ran.stderr));
    }
}

async fn cut() {
    let links = Command::new("ip").args(["link", "show", "up"]).output().unwrap();
    assert!(links.status.success() && links.stdout.is_empty(), "this network is in use");
    set_link("up");
    let pki = Pki::new();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let server = pki.files(&Identity::Coordinator(1)).server().unwrap();
    let mut accepted = server.incoming(listener);

    let who = Identity::HostAgent { host: "db1".parse().unwrap(), generation: Generation(1) };
    let caller = pki.files(&who).connector().unwrap().with_keepalive(Duration::from_hours(1));
    let client =
        HostAgentLinkClient::new(caller.channel_with_revoked(&address, Arc::default()).unwrap());
    let call = || {
        let mut client = client.clone();
        tokio::spawn(async move { client.renew_certificate(Empty {}).await })
    };
    let before = call();
    let mut connection = accepted.next().await.unwrap().unwrap();
    connection.read_u8().await.unwrap();

    set_link("down");
    // As a host agent tells of its next look.
    let _unacknowledged = call();
    timeout(DEADLINE, before).await.expect("the caller notices").unwrap().unwrap_err();
    let read = timeout(DEADLINE, io::copy(&mut connection, &mut io::sink())).await;
    read.expect("the coordinator notices").unwrap_err();
}
