//! A data node's volume fails or vanishes while its host is down. The version is never suspected, and
//! the printed remedy leads on.

use anyhow::{Context, ensure};
use grayfin_types::rollout::RolloutState;
use lab_harness::{
    Lab,
    suite::{self, CANARY, TO},
    wait,
};
use standin::config::Role;

use crate::repairs::{
    goals::ensure_healthy,
    repair::{options, run},
};

fn data_node_home(lab: &Lab, host: u8) -> anyhow::Result<std::path::PathBuf> {
    let mut nodes = lab.cluster().with_role(Role::DataNode);
    lab.home(nodes.find(|node| node.host == host).context("no data node")?)
}

/// Waits for a halt that names these texts, and recommends to continue.
async fn wait_blameless_halt(lab: &Lab, id: &str, texts: &[&str]) -> anyhow::Result<String> {
    lab.wait_halted(id, texts).await?;
    run(lab, &["explain", "--lang", "zh"], 0).await?;
    let screen = run(lab, &["explain"], 0).await?;
    ensure!(screen.contains("continue (recommended)"), "the version is suspected");
    Ok(screen)
}

/// Runs the `kill` command of a screen, and waits for the process to end.
async fn type_kill(lab: &Lab, host: u8, screen: &str) -> anyhow::Result<()> {
    let command = screen.split('`').find(|it| it.starts_with("kill ")).context("no command")?;
    let pid = command.rsplit(' ').next().unwrap_or_default();
    lab.shell(host, &format!("{command}; while [ -e /proc/{pid}/exe ]; do sleep 0.1; done"))
        .await
        .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_read_only_or_vanished_volume_is_named_and_its_remedy_finishes_the_upgrade() {
    suite::in_lab(&options(), async |lab| {
        let places =
            ["act.execute.start.before", "step.start.controlling_up", "act.execute.upgrade.before"];
        let hosts = lab.arm_stop_points(&places).await?;
        let id = lab.start_in_order(&hosts, TO, &CANARY).await?;

        // Too late for an undo.
        let (host, home) = (hosts[0], data_node_home(lab, hosts[0])?);
        lab.wait_agent_stopped(host).await?;
        lab.set_read_only(host, &home).await?;
        lab.restart_agent(host).await?;
        wait_blameless_halt(lab, &id, &["GF0517", "is read-only"]).await?;
        lab.set_writable(host, &home).await?;
        lab.steer("retry", &id).await?;

        // An empty directory hides the node's own, just after the last check.
        let (host, home) = (hosts[1], data_node_home(lab, hosts[1])?);
        lab.wait_agent_stopped(host).await?;
        let path = home.display();
        lab.shell(host, &format!("mount -t tmpfs -o mode=777 empty {path}")).await?;
        lab.resume_agent(host).await?;
        // The start is repeated, and passes that place again.
        wait::until_true("the halt", suite::ROLLOUT_LIMIT, async || {
            if lab.is_agent_stopped(host).await.unwrap_or(false) {
                lab.resume_agent(host).await.ok();
            }
            lab.rollout_status(&id).await.is_ok_and(|it| it.state == RolloutState::Halted)
        })
        .await?;
        lab.restart_agent(host).await?;
        let screen = wait_blameless_halt(lab, &id, &["GF0520", "Stop it first"]).await?;
        ensure!(screen.contains("It cannot wait"));

        // The operator mounts first, against the advice.
        lab.shell(host, &format!("umount -l {path}")).await?;
        lab.steer("retry", &id).await?;
        lab.wait_status(&id, "to refuse the process", |it| suite::summary(it).contains("kill -9"))
            .await?;
        let screen = wait_blameless_halt(lab, &id, &["GF0520", "kill -9"]).await?;
        type_kill(lab, host, &screen).await?;
        lab.steer("retry", &id).await?;

        // In time for the undo, which needs the volume too.
        let (host, home) = (hosts[2], data_node_home(lab, hosts[2])?);
        lab.wait_agent_stopped(host).await?;
        lab.set_read_only(host, &home).await?;
        lab.restart_agent(host).await?;
        lab.wait_halted(&id, &["GF0307", "is read-only", "first_start: false"]).await?;
        run(lab, &["explain"], 0).await?;
        lab.set_writable(host, &home).await?;
        lab.steer("retry", &id).await?;
        lab.finish_with_retries(&id).await?;
        ensure_healthy(lab, TO).await
    })
    .await;
}
