//! `--override host-checks` covers the findings that were listed, and no later one (S14).

use anyhow::ensure;
use grayfin_types::rollout::RolloutState;
use integration_tests::suite::{self, CANARY, FROM, TO};
use integration_tests::{Lab, Options};

/// Gives a file of a host's controller to root, so that the controller could not open it again. Returns its path.
async fn take_away(lab: &Lab, host: u8, file: &str) -> anyhow::Result<String> {
    let file = lab.paths().work(&lab.host(host)?.name, lab.cluster()).join(file);
    let file = file.display().to_string();
    lab.shell(host, &format!("chown root:root {file} && chmod 644 {file}")).await?;
    Ok(file)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_finding_that_nobody_has_seen_halts_the_rollout_before_the_stop() {
    suite::in_lab(&Options { version: FROM.to_owned(), ..Options::default() }, async |lab| {
        let hosts = lab.host_order().await?;
        let known = take_away(lab, hosts[2], "controller.nohup").await?;
        let options = [&CANARY[..], &["--override", "host-checks=known"]].concat();
        let paused = [&options[..], &["--pause-after", "first"]].concat();
        let id = lab.start_rollout(TO, &paused).await?;
        lab.wait_state(&id, RolloutState::Paused).await?;

        let new = take_away(lab, hosts[1], "log/controller.log").await?;
        let observer = lab.observer()?;
        lab.steer("resume", &id).await?;
        let again = format!("--to {TO} --override host-checks=REASON`");
        lab.wait_halted(&id, &["GF0316", &new, &again]).await?;
        let seen = observer.stop();
        ensure!(seen.changed_nodes().is_empty(), "{:?} were stopped", seen.changed_nodes());
        for language in ["en", "zh"] {
            suite::print_line(&lab.cli(&["explain", &id, "--lang", language]).await?.out);
        }
        lab.steer("abort", &id).await?;
        lab.wait_state(&id, RolloutState::Aborted).await?;

        let preflight = [&["preflight", "--to", TO][..], &options].concat();
        let shown = lab.cli(&preflight).await?.out;
        suite::print_line(&shown);
        let shown: String = shown.split_whitespace().collect();
        ensure!(shown.contains(&known) && shown.contains(&new), "not every finding is listed");

        // Covered as listed: the host agent now goes past its checks.
        lab.restart_agent_with_stops(hosts[1], &["ledger.finished.guard.after".to_owned()]).await?;
        lab.wait_hosts_connected().await?;
        lab.wait_ready(TO, &options).await?;
        let id = lab.start_rollout(TO, &options).await?;
        lab.wait_agent_stopped(hosts[1]).await?;
        let file = new.as_str();
        lab.shell(hosts[1], &format!("chown --reference=$(dirname {file}) {file}")).await?;
        lab.steer("abort", &id).await?;
        lab.resume_agent(hosts[1]).await?;
        lab.wait_state(&id, RolloutState::Aborted).await.map(drop)
    })
    .await;
}
