//! The shipped scripts and samples with real HAProxy and nginx, before three echo servers.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::{
    fs,
    io::{Read, Write},
    net::TcpStream,
    process::Command,
    time::{Duration, Instant},
};

use fakes::free_port;
use lab_harness::suite::{NOTICE_LIMIT, print_line};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{Balancer, has_balancers, repository};

/// The hooks run on a host with the nodes 1 and 4. No balancer knows the second.
struct HookFixture {
    dir: tempfile::TempDir,
    nodes: Vec<u16>,
    _runtime: tokio::runtime::Runtime,
}

/// Answers each byte with its number.
async fn serve(listener: tokio::net::TcpListener, number: u8) {
    while let Ok((mut stream, _)) = listener.accept().await {
        tokio::spawn(async move {
            while stream.read_u8().await.is_ok() && stream.write_u8(number).await.is_ok() {}
        });
    }
}

#[expect(clippy::disallowed_methods, reason = "it polls, and runs on no runtime")]
fn connect(port: u16) -> TcpStream {
    let deadline = Instant::now() + NOTICE_LIMIT;
    loop {
        if let Ok(stream) = TcpStream::connect(("127.0.0.1", port)) {
            stream.set_read_timeout(Some(NOTICE_LIMIT)).unwrap();
            return stream;
        }
        assert!(Instant::now() < deadline, "nothing listens on {port}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// The node that answers; `None` if the connection is closed.
fn query(mut stream: &TcpStream) -> Option<u8> {
    let mut byte = [0];
    stream.write_all(&byte).and_then(|()| stream.read_exact(&mut byte)).ok().map(|()| byte[0])
}

fn session_with(port: u16, node: u8) -> Option<TcpStream> {
    (0..30).map(|_| connect(port)).find(|it| query(it) == Some(node))
}

impl HookFixture {
    fn new() -> Option<Self> {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let start = |number| {
            let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
            let port = listener.local_addr().unwrap().port();
            runtime.spawn(serve(listener, number));
            port
        };
        let (dir, nodes) = (tempfile::tempdir().unwrap(), (1..=3).map(start).collect());
        has_balancers().then_some(Self { dir, nodes, _runtime: runtime })
    }

    fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    /// Returns it with its port and its API. `options` are those of node 1.
    fn haproxy(&self, options: &str) -> (Balancer, u16, String) {
        let (port, api) = (free_port(), format!("127.0.0.1:{}", free_port()));
        let mut config = fs::read_to_string(repository("deploy/load-balancers/haproxy.cfg"))
            .unwrap()
            .replace("10.0.0.10:9999", &api)
            .replace("10.0.0.10:8848", &format!("127.0.0.1:{port}"))
            .replace("10.0.0.1:8902", &format!("10.0.0.1:8902 {options}"));
        for (number, node) in (1..).zip(&self.nodes) {
            config = config.replace(&format!("10.0.0.{number}:8902"), &format!("127.0.0.1:{node}"));
        }
        let file = self.path(&format!("{port}.cfg"));
        fs::write(&file, config).unwrap();
        let process = Command::new("/usr/sbin/haproxy").args(["-db", "-f", &file]).spawn();
        let balancer = Balancer(process.unwrap());
        query(&connect(port));
        (balancer, port, api)
    }

    /// Returns it with its port and the script's arguments.
    fn nginx(&self) -> (Balancer, u16, String) {
        let [file, servers, pid, log] = ["conf", "servers", "pid", "log"].map(|it| self.path(it));
        let port = free_port();
        let config = fs::read_to_string(repository("deploy/load-balancers/nginx.conf"))
            .unwrap()
            .replace("/run/nginx.pid", &pid)
            .replace("/etc/nginx/ddb/servers.conf", &servers)
            .replace("10.0.0.10:8848", &format!("127.0.0.1:{port}"));
        fs::write(&file, config).unwrap();
        let lines = self.nodes.iter().map(|it| format!("server 127.0.0.1:{it} ;"));
        fs::write(&servers, Vec::from_iter(lines).join("\n")).unwrap();
        let arguments = ["-e", &log, "-c", &file, "-g", "daemon off;"];
        let balancer = Balancer(Command::new("/usr/sbin/nginx").args(arguments).spawn().unwrap());
        query(&connect(port));
        (balancer, port, format!("{servers} {pid} nginx -e {log} -c {file}"))
    }

    /// Returns the output, as an error if the script has failed.
    fn run(&self, variables: &[(&str, &str)], command: &str) -> Result<String, String> {
        let (script, arguments) = command.split_once(' ').unwrap();
        let nodes = format!("data_node node1 127.0.0.1 {}\n{COMPUTE_NODE}", self.nodes[0]);
        let output = Command::new("bash")
            .arg(repository("deploy/load-balancers").join(script))
            .args(arguments.split(' '))
            .current_dir(&self.dir)
            .env_clear()
            .envs([("PATH", "/usr/local/bin:/usr/bin:/bin"), ("GRAYFIN_NODES", &nodes)])
            .envs(variables.iter().copied())
            .output()
            .unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        print_line(&format!("{variables:?} {command}: {}\n{text}", output.status));
        if output.status.success() { Ok(text) } else { Err(text) }
    }

    fn hook(&self, hook: &str, command: &str) -> Result<String, String> {
        self.run(&[("GRAYFIN_HOOK", hook)], command)
    }
}

const COMPUTE_NODE: &str = "compute_node node4 127.0.0.1 4";

#[test]
#[ignore = "it needs HAProxy and nginx: `cargo lab suite` runs it"]
fn haproxy_drains_first_and_closes_afterwards() {
    let Some(site) = HookFixture::new() else { return };
    let (_balancer, port, api) = site.haproxy("");
    let command = format!("haproxy.sh --drain 0 {api} ddb");
    let (own, other) = (session_with(port, 1).unwrap(), session_with(port, 2).unwrap());
    let output = site.hook("before_stop", &command).unwrap();
    assert!(query(&own).is_some() && session_with(port, 1).is_none());
    assert!(output.lines().all(|it| it.contains("node4") == it.starts_with("warning")));
    assert!(site.hook("after_drain", &command).unwrap().contains("closed connections: 1"));
    assert_eq!([query(&own), query(&other)], [None, Some(2)]);
    for (hook, is_changed) in [("before_stop", false), ("admit", true), ("admit", false)] {
        assert_eq!(site.hook(hook, &command).unwrap().contains("node1"), is_changed, "{hook}");
    }
    assert!(session_with(port, 1).is_some());
}

#[test]
#[ignore = "it needs HAProxy and nginx: `cargo lab suite` runs it"]
fn nginx_closes_no_session_and_reloads_only_for_a_change() {
    let Some(site) = HookFixture::new() else { return };
    let (_balancer, port, arguments) = site.nginx();
    let command = format!("nginx.sh {arguments}");
    let failing_reload = command.replace(" nginx ", " false ");
    site.hook("admit", &failing_reload).unwrap();
    site.hook("before_stop", &failing_reload).unwrap_err();
    let sessions = [1, 2].map(|node| session_with(port, node).unwrap());
    site.hook("before_stop", &command).unwrap();
    assert!(session_with(port, 1).is_none());
    site.hook("withdraw", &failing_reload).unwrap();
    site.hook("admit", &command).unwrap();
    assert!(session_with(port, 1).is_some() && sessions.iter().all(|it| query(it).is_some()));
}

#[test]
#[ignore = "it needs HAProxy and nginx: `cargo lab suite` runs it"]
fn the_samples_hold_512_clients_for_each_node() {
    let Some(site) = HookFixture::new() else { return };
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).unwrap();
    for (_balancer, port, _) in [site.haproxy(""), site.nginx()] {
        let sessions = (0..3 * 512).map(|_| connect(port)).take_while(|it| query(it).is_some());
        assert_eq!(Vec::from_iter(sessions).iter().filter_map(query).count(), 3 * 512);
    }
}

#[test]
#[ignore = "it needs HAProxy and nginx: `cargo lab suite` runs it"]
fn a_check_changes_nothing_and_only_skipped_nodes_may_be_unknown() {
    let Some(site) = HookFixture::new() else { return };
    let ((_haproxy, first, api), (_nginx, second, files)) = (site.haproxy(""), site.nginx());
    site.hook("before_stop", &format!("haproxy.sh --drain 0 {api} dbd")).unwrap_err();
    site.run(&[], &format!("haproxy.sh --check node1 {api} ddb dbd")).unwrap_err();
    let (upstream, rest) = files.split_once(' ').unwrap();
    fs::copy(upstream, format!("{upstream}.copy")).unwrap();
    let check = format!("nginx.sh --check 127.0.0.1:{} {upstream}.copy {rest}", site.nodes[0]);
    assert!(format!("{:?}", site.run(&[], &check).unwrap_err()).contains("does not include"));
    for (script, port, node, rest) in [
        ("haproxy.sh", first, "node1".to_owned(), format!("{api} ddb")),
        ("nginx.sh", second, format!("127.0.0.1:{}", site.nodes[0]), files),
    ] {
        site.run(&[], &format!("{script} --check {node} {rest}")).unwrap();
        site.run(&[], &format!("{script} --check {node},127.0.0.1:4 {rest}")).unwrap_err();
        for hook in ["before_stop", "admit"] {
            let variables = [("GRAYFIN_HOOK", hook), ("GRAYFIN_NODES", COMPUTE_NODE)];
            site.run(&variables, &format!("{script} {rest}")).unwrap_err();
            site.run(&variables, &format!("{script} --skip node5,node4 {rest}")).unwrap();
            assert!(session_with(port, 1).is_some());
        }
    }
}

#[test]
#[ignore = "it needs HAProxy and nginx: `cargo lab suite` runs it"]
fn a_balancer_that_is_down_holds_back_only_a_host_that_serves() {
    let Some(site) = HookFixture::new() else { return };
    let ((_balancer, port, api), (_, _, spare)) = (site.haproxy(""), site.haproxy(""));
    let haproxy = format!("haproxy.sh --drain 0 {spare},{api} ddb");
    let nginx = format!("nginx.sh {}", site.nginx().2);
    for command in [&haproxy, &nginx] {
        site.hook("before_stop", command).unwrap_err();
        for hook in ["before_stop", "after_drain"] {
            site.run(&[("GRAYFIN_HOOK", hook), ("GRAYFIN_SERVING", "no")], command).unwrap();
        }
    }
    assert!(session_with(port, 1).is_none());
    site.hook("admit", &format!("haproxy.sh {spare} ddb")).unwrap_err();
    assert!(site.hook("admit", &haproxy).unwrap().contains(&spare));
    assert!(session_with(port, 1).is_some());
}

#[test]
#[ignore = "it needs HAProxy and nginx: `cargo lab suite` runs it"]
fn a_server_that_an_administrator_has_disabled_stays_out() {
    let Some(site) = HookFixture::new() else { return };
    let ((_haproxy, port, api), (_nginx, _, files)) = (site.haproxy("disabled"), site.nginx());
    let servers = fs::read_to_string(site.path("servers")).unwrap().replacen(';', "down;", 1);
    fs::write(site.path("servers"), &servers).unwrap();
    for command in [format!("haproxy.sh {api} ddb"), format!("nginx.sh {files}")] {
        for hook in ["before_stop", "before_stop", "admit", "admit"] {
            site.hook(hook, &command).unwrap();
        }
        assert!(session_with(port, 1).is_none());
    }
    assert_eq!(fs::read_to_string(site.path("servers")).unwrap(), servers);
}
