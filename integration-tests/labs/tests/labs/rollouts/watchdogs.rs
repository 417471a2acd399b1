//! A watchdog of the site starts a node before Grayfin does.
//!
//! Needs root, for two accounts. Could run on a real cluster.

use anyhow::ensure;
use grayfin_types::rollout::RolloutState;
use lab_harness::suite::{self, CANARY, TO};
use lab_harness::{Lab, Target};
use standin::config::Role;

use crate::rollouts::restarts::{options, show};

/// Where the executable is back, and Grayfin has started nothing yet.
const BEFORE_START: &str = "step.start.unlocked";

/// Waits for the host agent to stand still, wins the race for the DolphinDB agent, and lets it continue.
async fn run_watchdog(lab: &Lab, host: u8, as_root: bool) -> anyhow::Result<()> {
    lab.wait_agent_stopped(host).await?;
    let work_dir = lab.paths().work(&lab.host(host)?.name, lab.cluster());
    let account = if as_root { String::new() } else { lab.database_user_prefix(lab.host(host)?) };
    lab.shell(host, &format!("cd {} && {account}sh startAgent.sh", work_dir.display())).await?;
    lab.resume_agent(host).await
}

/// Does what the halt says.
async fn cure(lab: &Lab, id: &str, host: u8, begun_hosts: usize) -> anyhow::Result<()> {
    let (agent, node) = (lab.alias(host, Role::DdbAgent)?, lab.alias(host, Role::DataNode)?);
    let status =
        lab.wait_halted(id, &["GF0516", &agent, &node, "`root`", "`ddb`", "parent"]).await?;
    ensure!(status.hosts.iter().filter(|it| it.started_ms.is_some()).count() == begun_hosts);
    show(lab, &["explain", id]).await?;
    let hosts = show(lab, &["hosts"]).await?;
    ensure!(!hosts.contains("GF0437") && !hosts.contains("GF0333"), "{hosts}");
    for alias in [agent, node] {
        lab.kill(&Target::Node(alias)).await?;
    }
    let summary = suite::summary(&status);
    let chown = summary.split('`').find(|part| part.starts_with("chown ")).unwrap_or("false");
    lab.shell(host, chown).await.map(drop)
}

fn has_accounts(lab: &Lab) -> bool {
    let has_accounts = lab.database_user().is_some();
    if !has_accounts {
        suite::skip("it needs root");
    }
    has_accounts
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_watchdog_of_root_halts_the_rollout_and_one_of_the_right_account_does_not() {
    suite::in_lab(&options(), async |lab| {
        if !has_accounts(lab) {
            return Ok(());
        }
        let hosts = lab.arm_stop_points(&[BEFORE_START, BEFORE_START]).await?;
        let id = lab.start_in_order(&hosts, TO, &CANARY).await?;
        run_watchdog(lab, hosts[0], false).await?;
        run_watchdog(lab, hosts[1], true).await?;
        cure(lab, &id, hosts[1], 2).await?;
        lab.restart_agent_with_stops(hosts[1], &[]).await?;
        lab.wait_hosts_connected().await?;
        lab.steer("retry", &id).await?;
        lab.wait_state(&id, RolloutState::Succeeded).await?;
        let plan = show(lab, &["preflight", "--restart"]).await?;
        ensure!(!plan.contains("GF03"), "{plan}");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_watchdog_does_not_count_against_the_version_after_an_abort() {
    suite::in_lab(&options(), async |lab| {
        if !has_accounts(lab) {
            return Ok(());
        }
        let hosts = lab.arm_stop_points(&[BEFORE_START]).await?;
        let id = lab.start_in_order(&hosts, TO, &CANARY).await?;
        run_watchdog(lab, hosts[0], true).await?;
        cure(lab, &id, hosts[0], 1).await?;
        lab.restart_agent_with_stops(hosts[0], &[]).await?;
        lab.wait_hosts_connected().await?;
        lab.steer("abort", &id).await?;
        lab.wait_state(&id, RolloutState::Aborted).await?;
        lab.wait_ready(TO, &CANARY).await?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        lab.wait_state(&id, RolloutState::Succeeded).await.map(drop)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_node_that_root_has_started_by_mistake_is_given_back_to_its_account() {
    suite::in_lab(&options(), async |lab| {
        if !has_accounts(lab) {
            return Ok(());
        }
        let (host, agent) = (lab.host(2)?, Target::Node(lab.alias(2, Role::DdbAgent)?));
        let work_dir = lab.paths().work(&host.name, lab.cluster());
        lab.kill(&agent).await?;
        lab.shell(2, &format!("cd {} && sh startAgent.sh", work_dir.display())).await?;
        lab.wait_preflight_refusal(TO, &CANARY, &["by mistake", "`chown`"]).await?;
        show(lab, &["preflight", "--to", TO]).await?;

        lab.kill(&agent).await?;
        lab.shell(2, &format!("cd / && chown -R ddb: {}", work_dir.display())).await?;
        lab.restart(&agent).await?;
        lab.wait_ready(TO, &CANARY).await?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        lab.wait_state(&id, RolloutState::Succeeded).await.map(drop)
    })
    .await;
}
