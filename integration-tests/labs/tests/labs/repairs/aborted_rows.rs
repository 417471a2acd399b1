//! An aborted rollout reads the canary's rows back, or the next one does (S11).

use anyhow::{Context as _, ensure};
use grayfin_types::rollout::RolloutState;
use lab_harness::suite::{self, CANARY, NOTICE_LIMIT, TO, options};
use lab_harness::{Lab, Target, wait};
use standin::config::Role;

/// Clears the host that an ended rollout has upgraded, and its version.
async fn clear_false_alarm(lab: &Lab, id: &str) -> anyhow::Result<()> {
    let status = lab.wait_state(id, RolloutState::Aborted).await?;
    let run =
        status.hosts.iter().find(|run| run.started_ms.is_some()).context("an upgraded host")?;
    let place = format!("{}/{}", status.cluster, run.host);
    let output =
        lab.cli(&["host", "acknowledge", &place, "--clear-version", "--reason", "a test"]).await?;
    ensure!(output.code == Some(0), "{}", suite::combined_output(&output));
    Ok(())
}

/// Pauses a rollout after its first host, and deletes some rows that have been read back.
async fn pause_and_lose_rows(lab: &Lab) -> anyhow::Result<String> {
    let id = lab.start_rollout(TO, &[&CANARY[..], &["--pause-after", "first"]].concat()).await?;
    lab.wait_state(&id, RolloutState::Paused).await?;
    let nodes: Vec<_> = lab.cluster().with_role(Role::DataNode).collect();
    let client = lab.ddb(nodes[0].alias())?;
    lab.expect_row_loss();
    // A node that is too late for the transaction has it rolled back.
    wait::until("rows to be deleted", NOTICE_LIMIT, || async {
        let script = "delete from loadTable(\"dfs://grayfin_canary\", \"rows\") where seq < 5";
        client.run(script).await.map(drop).map_err(|error| format!("{error:#}"))
    })
    .await?;
    Ok(id)
}

async fn abort(lab: &Lab, id: &str) -> anyhow::Result<String> {
    lab.steer("abort", id).await?;
    lab.wait_state(id, RolloutState::Aborted).await?;
    for language in ["en", "zh"] {
        suite::print_line(&lab.cli(&["explain", id, "--lang", language]).await?.out);
    }
    Ok(lab.cli(&["rollout", "status", id]).await?.out)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn an_abort_finds_lost_rows() {
    suite::in_lab(&options(), async |lab| {
        let id = pause_and_lose_rows(lab).await?;
        let shown = abort(lab, &id).await?;
        ensure!(shown.contains("ROWS LOST"), "{shown}");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_next_rollout_finds_what_an_abort_could_not_read() {
    suite::in_lab(&options(), async |lab| {
        let first = pause_and_lose_rows(lab).await?;
        let agents: Vec<Target> = (1..=3).map(Target::Agent).collect();
        for agent in &agents {
            lab.kill(agent).await?;
        }
        let shown = abort(lab, &first).await?;
        ensure!(shown.contains("unverified") && shown.contains("GF0904"), "{shown}");
        for agent in &agents {
            lab.restart(agent).await?;
        }
        lab.wait_hosts_connected().await?;
        lab.wait_ready(TO, &CANARY).await?;
        suite::print_line(&lab.cli(&["preflight", "--to", TO]).await?.out);
        let observer = lab.observer()?;
        let second = lab.start_rollout(TO, &CANARY).await?;
        lab.wait_status(&second, "to find the loss", |it| suite::summary(it).contains("GF0903"))
            .await?;
        suite::print_line(&lab.cli(&["explain", &second]).await?.out);
        lab.cli(&["rollout", "acknowledge-loss", &first, "--reason", "deleted by us"]).await?;
        lab.wait_status(&second, "to blame the version", |it| {
            suite::summary(it).contains("GF0333")
        })
        .await?;
        clear_false_alarm(lab, &first).await?;
        lab.wait_succeeded(&second, TO, observer).await.map(drop)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_table_that_vanishes_in_a_pause_halts_the_rollout_unasked() {
    suite::in_lab(&options(), async |lab| {
        let id =
            lab.start_rollout(TO, &[&CANARY[..], &["--pause-after", "first"]].concat()).await?;
        lab.wait_state(&id, RolloutState::Paused).await?;
        let client = lab.ddb(&lab.alias(1, Role::DataNode)?)?;
        lab.expect_row_loss();
        wait::until("the database to be dropped", NOTICE_LIMIT, || async {
            let dropped = client.run("dropDatabase(\"dfs://grayfin_canary\")").await;
            dropped.map(drop).map_err(|error| format!("{error:#}"))
        })
        .await?;
        lab.wait_halted(&id, &["GF0901", "its table has vanished"]).await?;
        lab.wait_status(&id, "to count the rows", |status| status.data_loss.is_some()).await?;
        abort(lab, &id).await?;
        let output = lab.cli(&["rollout", "acknowledge-loss", &id, "--reason", "a test"]).await?;
        ensure!(output.code == Some(0), "{}", suite::combined_output(&output));
        clear_false_alarm(lab, &id).await?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        lab.wait_state(&id, RolloutState::Succeeded).await.map(drop)
    })
    .await;
}
