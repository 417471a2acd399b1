//! A new version that starts well and is bad all the same stops after one host.

use anyhow::ensure;
use grayfin_types::rollout::RolloutState;
use integration_tests::suite::{self, CANARY, FROM, TO};
use integration_tests::{Lab, Options, Target};
use standin::config::Role;

fn options() -> Options {
    Options { version: FROM.to_owned(), ..Options::default() }
}

/// Every host but the first still runs the old version.
async fn ensure_one_host_upgraded(lab: &Lab, hosts: &[u8]) -> anyhow::Result<()> {
    for host in &hosts[1..] {
        lab.check_host_version(*host, FROM).await.map_err(anyhow::Error::msg)?;
    }
    Ok(())
}

/// Only the host agent's report of `join` can reveal the first crash: no coordinator has seen that process.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_node_that_crashes_halts_the_rollout_however_quickly_it_is_back() {
    suite::in_lab(&options(), async |lab| {
        let hosts = lab.arm_stop_points(&["ledger.ended.up.after"]).await?;
        let (data, observer) = (lab.alias(hosts[0], Role::DataNode)?, lab.observer()?);
        let node = Target::Node(data.clone());
        let options = [&CANARY[..], &["--pause-after", "first"]].concat();
        let id = lab.start_in_order(&hosts, TO, &options).await?;
        lab.wait_agent_stopped(hosts[0]).await?;
        lab.kill(&node).await?;
        lab.restart(&node).await?;
        lab.resume_agent(hosts[0]).await?;
        let status = lab
            .wait_status(&id, "to stop", |it| {
                matches!(it.state, RolloutState::Halted | RolloutState::Paused)
            })
            .await?;
        let said = suite::summary(&status);
        ensure!(said.contains("GF0423") && said.contains(&data), "{said}");
        lab.wait_healthy().await?;
        lab.steer("resume", &id).await?;

        lab.wait_state(&id, RolloutState::Paused).await?;
        lab.kill(&node).await?;
        let status = lab.wait_halted(&id, &["GF0423", &data]).await?;
        let said = suite::summary(&status);
        ensure!(!said.contains("says:"), "a killed process logs nothing: {said}");
        suite::print_line(&lab.cli(&["rollout", "status", &id]).await?.out);
        ensure_one_host_upgraded(lab, &hosts).await?;
        lab.restart(&node).await?;
        lab.steer("resume", &id).await?;
        lab.wait_succeeded(&id, TO, observer).await.map(drop)
    })
    .await;
}
