//! The shipped hooks with real HAProxy and nginx on loopback, while the official client keeps opening connections.

mod scripts;

use std::{
    collections::BTreeMap,
    fs,
    io::{BufRead, BufReader, Write},
    net::TcpListener,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use anyhow::{Context, ensure};
use fakes::free_port;
use grayfin_agent::ddb::catalogue;
use grayfin_types::rollout::RolloutState;
use lab_harness::suite::{self, CANARY, NOTICE_LIMIT, TO};
use lab_harness::{Lab, Options, Target, ddb::Ddb, wait};
use rustix::process::{Pid, Signal, kill_process};
use standin::{config::Role, faults::Kind};
use tokio::io::AsyncBufReadExt;

use crate::{
    clients::official_client::python,
    repairs::repair::run,
    rollouts::restarts::{self, show},
};

const BAD: &str = "2.00.9.4";
const QUERY: &str = "select part from loadTable(\"dfs://site\", \"rows\")";
/// The client also sees the state in which a rollout has ended, for longer than nginx avoids a node.
const ROUNDS_AFTER: usize = 200;

fn repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}

fn options(has_hooks: bool) -> Options {
    let hooks = ["before_stop", "after_drain", "admit", "withdraw"]
        .map(|name| format!("{name} = [\"bash\", \"hook.sh\"]"));
    let installation_cfg =
        Vec::from_iter(has_hooks.then(|| format!("hooks = {{ {} }}", hooks.join(", "))));
    Options { installation_cfg, ..restarts::options() }
}

fn work_dir(lab: &Lab, host: u8) -> anyhow::Result<PathBuf> {
    Ok(lab.paths().work(&lab.host(host)?.name, lab.cluster()))
}

pub(crate) fn put_on_hosts(lab: &Lab, name: &str, script: &str) -> anyhow::Result<()> {
    for host in &lab.topology().hosts {
        let path = work_dir(lab, host.number)?.join(name);
        fs::write(&path, script)?;
        fs::set_permissions(path, fs::Permissions::from_mode(0o755))?;
    }
    Ok(())
}

/// Ends with its workers when it is dropped.
struct Balancer(Child);

impl Drop for Balancer {
    fn drop(&mut self) {
        kill_process(Pid::from_child(&self.0), Signal::TERM).ok();
        self.0.wait().ok();
    }
}

type StartBalancer = fn(&Lab, u16) -> anyhow::Result<Balancer>;

/// Returns the balancer with its port, once a query has passed through it.
async fn start_serving(lab: &Lab, start: StartBalancer) -> anyhow::Result<(Balancer, u16)> {
    let port = free_port();
    let balancer = start(lab, port)?;
    let client = Ddb::for_address(format!("127.0.0.1:{port}"));
    wait::until_true("a query through the balancer", NOTICE_LIMIT, || async {
        client.run("1").await.is_ok()
    })
    .await?;
    Ok((balancer, port))
}

fn start_haproxy(lab: &Lab, port: u16) -> anyhow::Result<Balancer> {
    let api = format!("127.0.0.1:{}", free_port());
    let mut config = fs::read_to_string(repository("deploy/load-balancers/haproxy.cfg"))?
        .replace("10.0.0.10:9999", &api)
        .replace("10.0.0.10:8848", &format!("127.0.0.1:{port}"));
    for (number, node) in (1..).zip(lab.cluster().with_role(Role::DataNode)) {
        let example = format!("node{number} 10.0.0.{number}:8902");
        config = config.replace(&example, &format!("{} {}", node.alias(), node.site.address()));
    }
    let file = lab.paths().root().join("haproxy.cfg");
    fs::write(&file, config)?;
    put_on_hosts(
        lab,
        "haproxy.sh",
        &fs::read_to_string(repository("deploy/load-balancers/haproxy.sh"))?,
    )?;
    put_on_hosts(lab, "hook.sh", &format!("exec bash haproxy.sh --drain 3 {api} ddb"))?;
    Ok(Balancer(Command::new("/usr/sbin/haproxy").args(["-db", "-f"]).arg(file).spawn()?))
}

fn start_nginx(lab: &Lab, port: u16) -> anyhow::Result<Balancer> {
    let root = lab.paths().root().display().to_string();
    let [file, servers, pid, log] = ["nginx.conf", "servers.conf", "nginx.pid", "nginx.log"]
        .map(|name| format!("{root}/{name}"));
    let config = fs::read_to_string(repository("deploy/load-balancers/nginx.conf"))?
        .replace("/run/nginx.pid", &pid)
        .replace("/etc/nginx/ddb/servers.conf", &servers)
        .replace("10.0.0.10:8848", &format!("127.0.0.1:{port}"));
    fs::write(&file, config)?;
    let lines = lab
        .cluster()
        .with_role(Role::DataNode)
        .map(|node| format!("server {};", node.site.address()));
    fs::write(&servers, Vec::from_iter(lines).join("\n"))?;
    put_on_hosts(
        lab,
        "nginx.sh",
        &fs::read_to_string(repository("deploy/load-balancers/nginx.sh"))?,
    )?;
    put_on_hosts(lab, "ssh", &serve_ssh(lab)?)?;
    let command = format!(
        "PATH=$PWD:$PATH exec bash nginx.sh --ssh balancer {servers} {pid} /usr/sbin/nginx -e {log} -c {file}"
    );
    put_on_hosts(lab, "hook.sh", &command)?;
    Ok(Balancer(
        Command::new("/usr/sbin/nginx")
            .args(["-e", &log, "-c", &file, "-g", "daemon off;"])
            .spawn()?,
    ))
}

/// Returns a stand-in for `ssh`, which runs its input beside nginx: the lab's hosts cannot see that process. A secret
/// in the script keeps others from using the port.
fn serve_ssh(lab: &Lab) -> anyhow::Result<String> {
    let (listener, file) =
        (TcpListener::bind("127.0.0.1:0")?, lab.paths().root().join("remote.sh"));
    let (port, secret) = (
        listener.local_addr()?.port(),
        fs::read_to_string("/proc/sys/kernel/random/uuid")?.trim().to_owned(),
    );
    let script = format!(
        "#!/bin/bash\nexec 3<>/dev/tcp/127.0.0.1/{port}\n(echo {secret}; cat; echo {secret}) >&3\nread -r status <&3\ncat <&3\nexit $status"
    );
    std::thread::spawn(move || -> std::io::Result<()> {
        for mut stream in listener.incoming().flatten() {
            let mut lines = BufReader::new(&stream).lines().map_while(Result::ok);
            if lines.next().as_ref() == Some(&secret) {
                fs::write(
                    &file,
                    Vec::from_iter(lines.take_while(|line| *line != secret)).join("\n"),
                )?;
                let output =
                    Command::new("bash").arg("-s").stdin(fs::File::open(&file)?).output()?;
                writeln!(stream, "{}", output.status.code().unwrap_or(255))?;
                stream.write_all(&[output.stdout, output.stderr].concat())?;
            }
        }
        Ok(())
    });
    Ok(script)
}

/// Counts the client's rounds by their lines, such as `failed node43`, during `work` and [`ROUNDS_AFTER`] it.
async fn count_queries(
    python: &Path,
    port: u16,
    title: &str,
    work: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<BTreeMap<String, usize>> {
    let mut command = tokio::process::Command::new(python);
    command
        .arg(repository("integration-tests/labs/python/connect_loop.py"))
        .args([&port.to_string(), QUERY]);
    let mut client = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()?;
    let stdout = client.stdout.take().context("the client's output")?;
    let mut lines = tokio::io::BufReader::new(stdout).lines();
    let (mut counts, mut rounds_left) = (BTreeMap::new(), None);
    let mut work = std::pin::pin!(work);
    while rounds_left != Some(0) {
        tokio::select! {
            result = &mut work, if rounds_left.is_none() => rounds_left = Some(result.map(|()| ROUNDS_AFTER)?),
            line = tokio::time::timeout(NOTICE_LIMIT, lines.next_line()) => {
                let line = line??.context("the client has ended")?;
                if line.starts_with("ok ") || line.starts_with("failed ") {
                    *counts.entry(line).or_default() += 1;
                    rounds_left = rounds_left.map(|left| left - 1);
                }
            }
        }
    }
    suite::print_line(&format!("{title}: {counts:?}"));
    Ok(counts)
}

fn has_balancers() -> bool {
    let files = ["/usr/sbin/haproxy", "/usr/lib/nginx/modules/ngx_stream_module.so"];
    let is_installed = files.iter().all(|it| Path::new(it).exists());
    if !is_installed {
        suite::skip("it needs Debian's packages haproxy, nginx and libnginx-mod-stream");
    }
    is_installed
}

async fn upgrade_behind(start: StartBalancer, has_hooks: bool) {
    if !has_balancers() {
        return;
    }
    let Some(python) = python() else { return };
    suite::in_lab(&options(has_hooks), async |lab| {
        let (_balancer, port) = start_serving(lab, start).await?;
        let table = catalogue::create_canary_table("dfs://site", "rows", "OLAP", 2);
        lab.ddb(&lab.alias(1, Role::DataNode)?)?.run(table.source()).await?;
        lab.wait_ready(TO, &CANARY).await?;
        let counts = count_queries(&python, port, "a good upgrade", async {
            let id = lab.start_rollout(TO, &CANARY).await?;
            lab.wait_state(&id, RolloutState::Succeeded).await.map(drop)
        });
        ensure!(!counts.await?.contains_key("failed -") || !has_hooks, "a connection has failed");

        let nodes = || lab.cluster().with_role(Role::DataNode);
        nodes().try_for_each(|it| {
            lab.inject_fault(it.alias(), Kind::StrangeAnswer, &format!("loadTable@{BAD}"))
        })?;
        let more = [&CANARY[..], &["--accept-compat-risk", "a test"]].concat();
        lab.wait_ready(BAD, &more).await?;
        let counts = count_queries(&python, port, "a version that fails every query", async {
            let id = lab.start_rollout(BAD, &more).await?;
            lab.wait_state(&id, RolloutState::Halted).await.map(drop)
        });
        let counts = counts.await?;
        ensure!(
            counts.keys().any(|it| it.starts_with("ok"))
                && counts.keys().any(|it| it.starts_with("failed")) != has_hooks
        );
        ensure!(show(lab, &["rollout", "status"]).await?.contains("is withdrawn") == has_hooks);

        nodes().try_for_each(|it| lab.clear_fault(it.alias(), Kind::StrangeAnswer))?;
        run(lab, &["rollout", "repair", "--way", "restart", "--reason", "mended", "--yes"], 0)
            .await?;
        let counts = count_queries(&python, port, "after the repair", async { Ok(()) }).await?;
        ensure!(
            nodes().all(|it| counts.contains_key(&format!("ok {}", it.alias()))),
            "a host is left out"
        );
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn haproxy_sends_no_client_to_a_bad_version() {
    upgrade_behind(start_haproxy, true).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn nginx_sends_no_client_to_a_bad_version() {
    upgrade_behind(start_nginx, true).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn haproxy_does_without_the_hooks() {
    upgrade_behind(start_haproxy, false).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn nginx_does_without_the_hooks() {
    upgrade_behind(start_nginx, false).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_long_query_through_a_balancer_is_awaited() {
    for start in [start_haproxy, start_nginx].into_iter().filter(|_| has_balancers()) {
        suite::in_lab(&options(true), async |lab| {
            let (_balancer, port) = start_serving(lab, start).await?;
            lab.wait_ready(TO, &CANARY).await?;
            let mut queries = tokio::task::JoinSet::new();
            for _ in 0..12 {
                let client =
                    Ddb::for_address(format!("127.0.0.1:{port}")).with_timeout(NOTICE_LIMIT);
                queries.spawn(async move { client.run("sleep(30000)").await });
            }
            let id = lab.start_rollout(TO, &CANARY).await?;
            queries.join_all().await.into_iter().try_for_each(|it| it.map(drop))?;
            lab.wait_state(&id, RolloutState::Succeeded).await?;
            let log = lab.cli(&["rollout", "watch", &id, "--from", "1"]).await?.out;
            ensure!(log.contains("for the queries of"), "{log}");
            Ok(())
        })
        .await;
    }
}

/// Has its effect, and then waits for the test: so a kill loses the hook's result.
const SLOW_HOOK: &str =
    "echo $GRAYFIN_HOOK >> ran\nuntil [ -e pass-$GRAYFIN_HOOK ]; do sleep 0.1; done";

async fn wait_runs(file: &Path, hook: &str, count: usize) -> anyhow::Result<()> {
    wait::until_true(&format!("run {count} of `{hook}`"), NOTICE_LIMIT * 2, || async {
        let ran = fs::read_to_string(file).unwrap_or_default();
        ran.lines().rev().take_while(|line| *line == hook).count() >= count
    })
    .await
}

/// Kills the host agent and the coordinator within a hook, and returns the status while it runs again.
async fn kill_within(lab: &Lab, host: u8, hook: &str) -> anyhow::Result<String> {
    let file = work_dir(lab, host)?.join("ran");
    wait_runs(&file, hook, 1).await?;
    for target in [Target::Coordinator(1), Target::Agent(host)] {
        lab.kill(&target).await?;
        lab.restart(&target).await?;
    }
    wait_runs(&file, hook, 2).await?;
    lab.wait_hosts_connected().await?;
    wait::until_true("a note on the traffic", NOTICE_LIMIT, || async {
        lab.cli(&["rollout", "status"]).await.is_ok_and(|it| it.out.contains("traffic:"))
    })
    .await?;
    let status = show(lab, &["rollout", "status"]).await?;
    put_on_hosts(lab, &format!("pass-{hook}"), "")?;
    Ok(status)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn each_hook_runs_again_after_a_kill_and_the_status_tells_meanwhile() {
    suite::in_lab(&Options { coordinators: 1, ..options(true) }, async |lab| {
        put_on_hosts(lab, "hook.sh", SLOW_HOOK)?;
        let hosts = lab.host_order().await?;
        let host = *hosts.first().context("a first host")?;
        let id = lab
            .start_in_order(&hosts, TO, &[&CANARY[..], &["--pause-after", "first"]].concat())
            .await?;
        for hook in ["before_stop", "after_drain", "admit"] {
            ensure!(kill_within(lab, host, hook).await?.contains("is not admitted"), "{hook}");
        }
        lab.wait_state(&id, RolloutState::Paused).await?;
        let node = lab.alias(host, Role::DataNode)?;
        lab.kill(&Target::Node(node.clone())).await?;
        ensure!(kill_within(lab, host, "withdraw").await?.contains("may still get clients"));
        let notes = async |count: usize, text: &str| {
            let has_notes = |status: &grayfin_types::rollout::RolloutStatus| {
                status
                    .situation
                    .iter()
                    .any(|it| it.traffic.len() == count && it.traffic.concat().contains(text))
            };
            wait::until_true(text, NOTICE_LIMIT, || async {
                lab.rollout_status(&id).await.is_ok_and(|it| has_notes(&it))
            })
            .await
        };
        notes(1, "is withdrawn").await?;
        ensure!(show(lab, &["hosts"]).await?.contains("GF0444"));

        run(lab, &["rollout", "abort", &id], 0).await?;
        lab.wait_state(&id, RolloutState::Aborted).await?;
        lab.restart(&Target::Node(node)).await?;
        run(
            lab,
            &["host", "acknowledge", &lab.host(host)?.name, "--reason", "a test killed it"],
            0,
        )
        .await?;
        wait_runs(&work_dir(lab, host)?.join("ran"), "admit", 1).await?;
        notes(0, "").await
    })
    .await;
}
