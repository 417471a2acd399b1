//! What appears in a node's memory after the coordinator's last check is not lost with the stop (S13).

use anyhow::{Context, ensure};
use grayfin_types::rollout::RolloutState;
use integration_tests::suite::{self, CANARY, FROM, TO};
use integration_tests::{Lab, Options};
use standin::config::Role;

/// Starts a rollout, and runs a script on the first host's data node when that host is about to be stopped.
async fn run_before_the_stop(lab: &Lab, script: &str) -> anyhow::Result<(String, String)> {
    let hosts = lab.arm_stop_points(&["act.execute.quiesce.before"]).await?;
    let node = lab.alias(hosts[0], Role::DataNode)?;
    let id = lab.start_in_order(&hosts, TO, &CANARY).await?;
    lab.wait_agent_stopped(hosts[0]).await?;
    lab.ddb(&node)?.run(script).await?;
    lab.resume_agent(hosts[0]).await?;
    Ok((id, node))
}

fn options() -> Options {
    Options { version: FROM.to_owned(), ..Options::default() }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_batch_job_that_has_just_begun_is_awaited() {
    suite::in_lab(&options(), async |lab| {
        let observer = lab.observer()?;
        let script = "def work(){ sleep(6000); return 1 }; submitJob(\"import\", \"x\", work)";
        let (id, node) = run_before_the_stop(lab, script).await?;
        lab.wait_succeeded(&id, TO, observer).await?;
        let events = lab.cli(&["rollout", "watch", &id, "--json"]).await?.out;
        let named = format!("for these batch jobs: {node}/batch_job/import (admin)");
        ensure!(events.contains(&named), "{events}");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_table_that_was_just_shared_halts_the_rollout_before_any_stop() {
    suite::in_lab(&options(), async |lab| {
        let observer = lab.observer()?;
        let (id, node) = run_before_the_stop(lab, "share table(1..3 as x) as orders").await?;
        let name = format!("{node}/shared_table/orders");
        let status = lab.wait_halted(&id, &["GF0411", &name]).await?;
        let seen = observer.stop();
        ensure!(seen.changed_nodes().is_empty(), "{:?} were stopped", seen.changed_nodes());
        for language in ["en", "zh"] {
            suite::print_line(&lab.cli(&["explain", &id, "--lang", language]).await?.out);
        }

        let said = suite::summary(&status);
        let start = said.split('`').find(|words| words.contains("--accept-loss"));
        let start: Vec<&str> = start.context("a command that accepts it")?.split(' ').collect();
        ensure!(start[..6] == ["grayfin", "rollout", "start", &lab.cluster().name, "--to", TO]);
        lab.steer("abort", &id).await?;
        lab.wait_state(&id, RolloutState::Aborted).await?;
        let observer = lab.observer()?;
        let id = lab.start_rollout(TO, &[&CANARY[..], &start[6..]].concat()).await?;
        lab.wait_succeeded(&id, TO, observer).await.map(drop)
    })
    .await;
}
