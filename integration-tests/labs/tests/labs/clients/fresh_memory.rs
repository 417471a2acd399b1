//! What appears in a node's memory after the coordinator's last check is not lost with the stop (S13).

use anyhow::{Context, ensure};
use lab_harness::suite::{self, CANARY, NOTICE_LIMIT, TO, options};
use lab_harness::{Lab, wait};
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

/// A batch job that runs until it is cancelled.
const JOB: &str = r#"submitJob("import", "x", sleep, 3600000)"#;
const CANCEL: &str = r#"cancelJob("import")"#;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_batch_job_that_has_just_begun_is_awaited_and_so_is_the_next() {
    suite::in_lab(&options(), async |lab| {
        let observer = lab.observer()?;
        let (id, node) = run_before_the_stop(lab, JOB).await?;
        let wait_for_job = async |name: &str| {
            wait::until("the wait for the job", NOTICE_LIMIT, || async {
                let status = lab.cli(&["rollout", "status", &id, "--json"]).await;
                let status = status.map_err(|error| error.to_string())?.out;
                if status.contains(&format!("batch job {name} (admin)")) {
                    Ok(())
                } else {
                    Err(status)
                }
            })
            .await
        };
        wait_for_job("import").await?;

        // The import's next step begins as the first one ends, and on the controller.
        let host =
            lab.cluster().nodes.iter().find(|it| it.alias() == node).context("no node")?.host;
        let controller = lab.ddb(&lab.alias(host, Role::Controller)?)?;
        controller.run(&JOB.replace("import", "next")).await?;
        lab.ddb(&node)?.run(CANCEL).await?;
        wait_for_job("next").await?;
        controller.run(&CANCEL.replace("import", "next")).await?;
        lab.wait_succeeded(&id, TO, observer).await?;
        let events = lab.cli(&["rollout", "watch", &id, "--json"]).await?.out;
        let named = format!("for these batch jobs: {node}/batch_job/import (admin)");
        ensure!(events.contains(&named) && events.contains("/batch_job/next (admin)"), "{events}");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_batch_job_that_outlasts_the_wait_halts_the_rollout_until_it_has_ended() {
    suite::in_lab(&options(), async |lab| {
        let (untouched, observer) = (lab.observer()?, lab.observer()?);
        let (id, node) = run_before_the_stop(lab, JOB).await?;
        let (name, retry) = (format!("{node}/batch_job/import"), format!("rollout retry {id}"));
        lab.wait_halted(&id, &["GF0411", &name, &retry]).await?;
        let seen = untouched.stop();
        ensure!(seen.changed_nodes().is_empty(), "{:?} were stopped", seen.changed_nodes());
        suite::print_line(&lab.cli(&["explain", &id]).await?.out);
        lab.ddb(&node)?.run(CANCEL).await?;
        lab.retry(&id).await?;
        lab.wait_succeeded(&id, TO, observer).await.map(drop)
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
        let command = said.split('`').find(|words| words.ends_with("--way finish"));
        let command = command.context("a command that accepts it")?;
        let observer = lab.observer()?;
        let id = crate::rollouts::long_running_site::paste(lab, command, "only a test\n").await?;
        lab.wait_succeeded(&id, TO, observer).await.map(drop)
    })
    .await;
}
