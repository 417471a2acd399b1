//! Nothing is wrong with the new version, and yet it cannot start for a while, or nobody can read in a log that it has
//! started. Once, such a host stayed down until a person came.
//!
//! Each is a fault that operators of other systems reported. All could run on a real cluster.

use anyhow::ensure;
use lab_harness::suite::{self, CANARY, TO, options};
use lab_harness::{Lab, Options, Target};
use standin::config::Role;

/// Takes a port as soon as its node has left it, and keeps it until a file is there. `connect` is for an outgoing
/// connection, as any program may get it from the kernel.
const TAKER: &str = r#"
import os, socket, sys, time
how, own, port, other, other_port, end = sys.argv[1:]
while True:
    taken = socket.socket()
    try:
        taken.bind((own, int(port)))
        if how == "connect":
            taken.connect((other, int(other_port)))
        else:
            taken.listen()
        break
    except OSError:
        taken.close()
        time.sleep(0.001)
while not os.path.exists(end):
    time.sleep(0.01)
"#;

/// Somebody waits for the port of a node; returns the command that ends this.
pub(super) async fn wants_port(
    lab: &Lab,
    host: u8,
    role: Role,
    how: &str,
) -> anyhow::Result<String> {
    let other = lab.host(if host == 1 { 2 } else { 1 })?;
    let node = lab.node(&lab.alias(host, role)?)?.node;
    let target = lab.node(&lab.alias(other.number, Role::DataNode)?)?.node;
    let folder = lab.paths().machine(&lab.host(host)?.name);
    let (taker, end) = (folder.join("taker.py"), folder.join("taker.end"));
    std::fs::write(&taker, TAKER)?;
    // What is left of closed connections would keep the port from everybody.
    lab.shell(host, "echo 0 > /proc/sys/net/ipv4/tcp_max_tw_buckets").await?;
    let (own, there) = (&node.site, &target.site);
    let command = format!(
        "setsid python3 {} {how} {} {} {} {} {} > /dev/null 2>&1 < /dev/null &",
        taker.display(),
        own.host,
        own.port,
        there.host,
        there.port,
        end.display(),
    );
    lab.shell(host, &command).await?;
    Ok(format!("touch {}", end.display()))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_port_that_somebody_has_taken_is_named_and_waited_for() {
    let options = Options { netns: true, ..options() };
    suite::in_lab(&options, async |lab| {
        lab.wait_ready(TO, &CANARY).await?;
        let hosts = lab.host_order().await?;
        let ends = [
            (hosts[0], wants_port(lab, hosts[0], Role::Controller, "connect").await?),
            (hosts[1], wants_port(lab, hosts[1], Role::DataNode, "listen").await?),
            (hosts[2], wants_port(lab, hosts[2], Role::DdbAgent, "connect").await?),
        ];
        let observer = lab.observer()?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        for (host, end) in ends {
            let name = &lab.host(host)?.name;
            let names = |it: &str| it.contains("is taken by process") && it.contains("python3");
            lab.wait_status(&id, &format!("to say who has a port on {name}"), |status| {
                names(&format!("{status:?}"))
            })
            .await?;
            lab.shell(host, &end).await?;
            lab.wait_status(&id, &format!("to continue after {name}"), |status| {
                !names(&format!("{status:?}"))
            })
            .await?;
        }
        lab.wait_succeeded(&id, TO, observer).await.map(drop)
    })
    .await;
}

/// Neither controller writes the line that a start is proven by: one has no log, one logs to its output, and one writes
/// errors only.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn controllers_without_a_start_line_are_upgraded_at_once() {
    suite::in_lab(&options(), async |lab| {
        let work = |host: u8| -> anyhow::Result<String> {
            let folder = lab.paths().work(&lab.host(host)?.name, lab.cluster());
            Ok(folder.display().to_string())
        };
        let harms = [
            (1, format!("ln -sfn /dev/null {}/log/controller.log", work(1)?)),
            (
                2,
                format!(
                    "sed -i 's/-console 0/-console 0 -stdoutLog 1/' {}/startController.sh",
                    work(2)?
                ),
            ),
            (3, format!("echo logLevel=ERROR >> {}/config/controller.cfg", work(3)?)),
        ];
        for (host, harm) in harms {
            lab.shell(host, &harm).await?;
            lab.restart(&Target::Node(lab.alias(host, Role::Controller)?)).await?;
            lab.wait_healthy().await?;
        }
        lab.wait_ready(TO, &CANARY).await?;
        let observer = lab.observer()?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        let seen = lab.wait_succeeded(&id, TO, observer).await?;
        // Started once, and not again because nobody saw it.
        lab.ensure_restarts(&seen, &[])?;
        ensure!(seen.nodes.iter().all(|node| !node.down.is_empty()), "{seen:?}");
        Ok(())
    })
    .await;
}
