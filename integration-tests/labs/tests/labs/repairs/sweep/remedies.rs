//! The remedies that are printed for a node which fails its clients, typed as they stand.

use anyhow::Context;
use grayfin_types::{health::HealthLevel, rollout::RolloutState};
use lab_harness::{
    Lab, Options,
    suite::{self, CANARY},
    wait,
};
use standin::config::Role;

use super::{NOTIFICATION_LIMIT, faults::Fault, health};
use crate::repairs::repair::run;

/// Waits until a node's remedy on the status screen has a command that begins like this, and returns it.
async fn printed_command(lab: &Lab, id: &str, beginning: &str) -> anyhow::Result<String> {
    wait::until(beginning, NOTIFICATION_LIMIT, async || {
        let screen = lab.cli(&["rollout", "status", id]).await.map_err(|it| it.to_string())?.out;
        let words = Vec::from_iter(screen.split_whitespace()).join(" ");
        let remedies = words.split("and choose one of these").next().unwrap_or_default();
        remedies.split('`').find(|it| it.starts_with(beginning)).map(str::to_owned).ok_or(screen)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_printed_commands_end_a_hung_node_and_test_refused_writes_again() {
    suite::in_lab(&Options::default(), async |lab| {
        drop(lab.write_rows().await?);
        let id = lab.start_restart(&[&CANARY[..], &["--pause-after", "first"]].concat()).await?;
        let status = lab.wait_state(&id, RolloutState::Paused).await?;
        let untouched = status.hosts.iter().find(|it| it.started_ms.is_none()).context("a host")?;
        let host = lab.host_number(&untouched.host)?;
        let node = lab.alias(host, Role::DataNode)?;

        Fault::NodeHangs.inject(lab, &node).await?;
        let command = printed_command(lab, &id, "kill -9").await?;
        run(lab, &["rollout", "status", &id], 0).await?;
        lab.shell(host, &command).await?;
        Fault::NodeHangs.remove(lab, &node).await?;
        let is_down = |it: &_| health(it) == Some(HealthLevel::Degraded);
        lab.wait_status(&id, "to see the exit", is_down).await?;
        run(lab, &["rollout", "status", &id], 0).await?;
        Fault::NodeExits.remove(lab, &node).await?;
        lab.wait_status(&id, "to serve", |it| health(it) == Some(HealthLevel::Serves)).await?;

        Fault::NodeRefusesWrites.inject(lab, &node).await?;
        lab.wait_status(&id, "to notice", |it| health(it) != Some(HealthLevel::Serves)).await?;
        wait::until_true("the refusal to be named", NOTIFICATION_LIMIT, async || {
            let screen = lab.cli(&["rollout", "status", &id]).await;
            screen.is_ok_and(|it| it.out.contains("point its clients"))
        })
        .await?;
        lab.steer("abort", &id).await?;
        Fault::NodeRefusesWrites.remove(lab, &node).await?;

        let command = printed_command(lab, &id, "grayfin rollout restart").await?;
        run(lab, &["rollout", "status", &id], 0).await?;
        let words = command.split(' ').skip(1).chain(["--yes", "--watch"]);
        run(lab, &Vec::from_iter(words), 0).await?;
        let retest =
            lab.rollout_ids().await?.into_iter().find(|it| *it != id).context("a retest")?;
        lab.wait_status(&retest, "to serve", |it| health(it) == Some(HealthLevel::Serves)).await?;
        run(lab, &["rollout", "status", &retest], 0).await?;
        lab.wait_healthy().await
    })
    .await;
}
