//! `--override host-checks` covers the findings that were listed, and no later one (S14).

use anyhow::{Context, ensure};
use grayfin_types::rollout::RolloutState;
use lab_harness::suite::{self, CANARY, FROM, TO};
use lab_harness::{Lab, Options};
use standin::package::{Builder, Release};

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
        let again =
            format!("--to {TO} --pause-after first --rate 20 --override host-checks=REASON`");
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

/// Gives every host a package whose executable needs the C library 2.99.
fn need_a_newer_c_library(lab: &Lab) -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let release = Release::find(TO).context("the target is modelled")?;
    let (executable, zip) = (folder.path().join("node"), folder.path().join("zip"));
    let installed = lab.paths().server(&lab.host(1)?.name, lab.cluster()).join("dolphindb");
    let mut program = std::fs::read(installed)?;
    // Every Rust program needs this version.
    let at = program.windows(11).position(|it| it == b"GLIBC_2.17\0").context("a version")?;
    program[at..at + 10].copy_from_slice(b"GLIBC_2.99");
    std::fs::write(&executable, program)?;
    Builder::new(&executable)?.write_zip(&release, &zip)?;
    for host in &lab.topology().hosts {
        // The old file is a hard link that other labs share.
        let package = lab.paths().packages(&host.name).join(release.zip_name());
        std::fs::remove_file(&package)?;
        std::fs::copy(&zip, package)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_finding_of_staging_is_listed_and_covered_by_the_next_start() {
    suite::in_lab(&Options { version: FROM.to_owned(), ..Options::default() }, async |lab| {
        let observer = lab.observer()?;
        need_a_newer_c_library(lab)?;
        let options = [&CANARY[..], &["--override", "host-checks=known"]].concat();
        let hosts = lab.arm_stop_points(&["ledger.finished.guard.after"]).await?;
        let again = format!("--to {TO} --rate 20 --override host-checks=REASON`");
        // Staging ends at its first failure, so a rollout may not find it on every host.
        let mut listed = 0;
        while listed < hosts.len() {
            let id = lab.start_rollout(TO, &options).await?;
            lab.wait_halted(&id, &["GF0316", "libc.so.6`, with `GLIBC_2.99`", &again]).await?;
            lab.steer("abort", &id).await?;
            lab.wait_state(&id, RolloutState::Aborted).await?;
            let shown = lab.cli(&[&["preflight", "--to", TO][..], &options].concat()).await?.out;
            suite::print_line(&shown);
            let now = shown.split_whitespace().collect::<String>().matches(":libraries").count();
            ensure!(now > listed, "the new finding is not listed");
            listed = now;
        }
        let id = lab.start_rollout(TO, &options).await?;
        lab.wait_agent_stopped(hosts[0]).await?;
        // The executable really cannot start.
        lab.steer("abort", &id).await?;
        lab.resume_agent(hosts[0]).await?;
        lab.wait_state(&id, RolloutState::Aborted).await?;
        let seen = observer.stop();
        ensure!(seen.changed_nodes().is_empty(), "{:?} were stopped", seen.changed_nodes());
        Ok(())
    })
    .await;
}
