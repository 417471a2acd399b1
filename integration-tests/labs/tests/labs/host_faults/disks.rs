//! Disks that fill up, turn read-only, or are written to by somebody else in the middle of a host, and
//! upgrade scripts with traps. Each time the host is brought back, the rollout says which path, and
//! continues once that is mended.
//!
//! Could run on a real cluster, but for the written scripts.

use std::path::PathBuf;

use anyhow::{Context, ensure};
use grayfin_types::{
    host_sequence::SequenceState,
    rollout::{RolloutState, RolloutStatus},
    step::Step,
};
use lab_harness::suite::{self, CANARY, FROM, FileOverride, TO};
use lab_harness::verdict::MaybeFlaky;
use lab_harness::{Lab, Options, Target};

/// What a script that does not end is given; the good one takes a second.
const UPGRADE_LIMIT: &str = "upgrade_timeout_ms=8000";

fn options(policy: &[&str]) -> Options {
    let policy_cfg = policy.iter().map(|line| (*line).to_owned()).collect();
    Options { version: FROM.to_owned(), policy_cfg, ..Options::default() }
}

/// The directories of a host that matter here.
fn backups(lab: &Lab, host: u8) -> anyhow::Result<PathBuf> {
    Ok(lab.paths().backups(&lab.host(host)?.name, lab.cluster()))
}

fn server(lab: &Lab, host: u8) -> anyhow::Result<PathBuf> {
    Ok(lab.paths().server(&lab.host(host)?.name, lab.cluster()))
}

/// The volume with the backups is full in the middle of one, and read-only at the next attempt.
async fn backups_cannot_be_written(lab: &Lab, id: &str, host: u8) -> anyhow::Result<()> {
    let (name, folder) = (lab.host(host)?.name.clone(), backups(lab, host)?);
    lab.wait_agent_stopped(host).await?;
    // What was copied while the nodes ran would not fit on it.
    lab.shell(host, &format!("rm -rf {}/.early-*", folder.display())).await?;
    lab.mount_small_volume(host, &folder, 64).await?;
    lab.resume_agent(host).await?;
    lab.wait_halted(id, &[&name, "Backup", "DiskTooSmall", "backups"]).await?;
    lab.wait_host_version(host, FROM).await?;
    lab.unmount_volume(host, &folder).await?;
    lab.retry(id).await?;

    lab.wait_agent_stopped(host).await?;
    lab.set_read_only(host, &folder).await?;
    lab.resume_agent(host).await?;
    lab.wait_halted(id, &[&name, "Backup", "Read-only file system", "backups"]).await?;
    lab.wait_host_version(host, FROM).await?;
    lab.set_writable(host, &folder).await?;
    let left = lab.shell(host, &format!("ls -A {}", folder.display())).await?;
    // The next attempt makes its early copy anew.
    let half = left.lines().any(|name| name.contains("-hold") && !name.starts_with(".early-"));
    ensure!(!half, "half a backup is left: {left}");
    lab.retry(id).await
}

/// The installation turns read-only when the software is to be replaced, so that nothing can be taken
/// back either; once it can be written again, that is done first.
async fn read_only_at_upgrade(lab: &Lab, id: &str, host: u8) -> anyhow::Result<()> {
    lab.wait_agent_stopped(host).await?;
    let folder = server(lab, host)?;
    lab.set_read_only(host, &folder).await?;
    lab.resume_agent(host).await?;
    let name = &lab.host(host)?.name;
    lab.wait_halted(id, &[name, "Read-only file system", "first_start: false"]).await?;
    lab.set_writable(host, &folder).await?;
    // What failed was the undoing: it is retried first, and then the host as a whole.
    let done = lab.cli(&["rollout", "rollback-host", id, "--reason", "it can be written"]).await?;
    ensure!(done.code == Some(0), "{}", suite::combined_output(&done));
    lab.wait_status(id, "to have undone the host", |status| {
        status.hosts.iter().any(|it| {
            it.host.as_str() == name && matches!(it.sequence, Some(SequenceState::Undone { .. }))
        })
    })
    .await?;
    lab.wait_host_version(host, FROM).await?;
    lab.retry(id).await
}

/// Somebody writes into the installation all the time while it is copied.
async fn source_changes(lab: &Lab, id: &str, host: u8) -> anyhow::Result<()> {
    lab.wait_agent_stopped(host).await?;
    let file = server(lab, host)?.join("clusterDemo/config/notes.txt").display().to_string();
    // The shell pauses by waiting for a pipe that stays empty: a program for each line would take the processor.
    let write = format!("echo more >> {file}; read -t 0.005 -u 9");
    let write = format!("(exec 9<> <(:); while [ ! -e {file}.enough ]; do {write}; done) &");
    // Reading this file takes longer than that pause, so some line is written meanwhile.
    let large = format!("head -c 33554432 /dev/zero > {file}");
    lab.shell(host, &format!("rm -f {file}.enough; {large}; {write}")).await?;
    lab.resume_agent(host).await?;
    let name = &lab.host(host)?.name;
    let passed = |status: &RolloutStatus| {
        let past = |it: &SequenceState| {
            matches!(it, SequenceState::Up | SequenceState::Closed)
                || matches!(it, SequenceState::Running { step } if *step > Step::Backup)
        };
        let run = status.hosts.iter().find(|it| it.host.as_str() == name);
        run.and_then(|it| it.sequence.as_ref()).is_some_and(past)
    };
    let status = lab.wait_status(id, "to halt, or to continue behind the backup", |status| {
        status.state == RolloutState::Halted || status.state.is_final() || passed(status)
    });
    if status.await?.state != RolloutState::Halted {
        // On a busy machine the writer may stand still for as long as that.
        return Err(MaybeFlaky("nothing was written while the backup was taken".to_owned()).into());
    }
    lab.wait_halted(id, &[name, "Backup", "notes.txt"]).await?;
    lab.shell(host, &format!("touch {file}.enough")).await?;
    lab.wait_host_version(host, FROM).await?;
    lab.retry(id).await
}

/// The volume with the ledger is full, or the one with the backups read-only, before a rollout.
async fn seen_before_the_lock(lab: &Lab, hosts: &[u8]) -> anyhow::Result<()> {
    let host = hosts[1];
    let state = lab.paths().agent(&lab.host(host)?.name).join("state");
    lab.kill(&Target::Agent(host)).await?;
    lab.mount_small_volume(host, &state, 80 << 10).await?;
    let places = ["act.execute.upgrade.before".to_owned()];
    lab.restart_agent_with_stops(host, &places).await?;
    lab.wait_hosts_connected().await?;
    // What `preflight` sees, and that it is gone when somebody has made room.
    lab.fill(host, &state).await?;
    let name = lab.host(host)?.name.clone();
    lab.wait_preflight_refusal(TO, &CANARY, &["GF0307", &name]).await?;
    lab.free_space(host, &state).await?;
    // The same of backups that cannot be written: a host that is stopped already would be too late.
    let (host, folder) = (hosts[0], backups(lab, hosts[0])?);
    lab.set_read_only(host, &folder).await?;
    let name = lab.host(host)?.name.clone();
    let path = folder.display().to_string();
    lab.wait_preflight_refusal(TO, &CANARY, &["GF0307", &name, &path, "read-only"]).await?;
    lab.set_writable(host, &folder).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn disks_that_fail_in_the_middle_turn_the_host_back_until_they_are_mended() {
    suite::in_lab(&options(&[]), async |lab| {
        let places = [
            "act.execute.backup.before,act.execute.backup.before",
            "act.execute.upgrade.before",
            "act.execute.backup.before",
        ];
        let hosts = lab.arm_stop_points(&places).await?;
        seen_before_the_lock(lab, &hosts).await?;
        lab.wait_ready(TO, &CANARY).await?;
        let observer = lab.observer()?;
        let id = lab.start_in_order(&hosts, TO, &CANARY).await?;
        backups_cannot_be_written(lab, &id, hosts[0]).await?;
        read_only_at_upgrade(lab, &id, hosts[1]).await?;
        source_changes(lab, &id, hosts[2]).await?;
        lab.ensure_eventual_success(&id, TO, observer).await.map(drop)
    })
    .await;
}

/// The site's script on a host, changed for a while.
fn script(
    lab: &Lab,
    host: u8,
    change: impl FnOnce(&str) -> String,
) -> anyhow::Result<FileOverride> {
    let path = server(lab, host)?.join("clusterDemo/upgrade.sh");
    FileOverride::edit(&path, change)
}

/// Lets the script fall into one trap: the host comes back as it was, the rollout says what the
/// script said, and continues with the script as it should be.
async fn trap(
    lab: &Lab,
    id: &str,
    host: u8,
    changed: FileOverride,
    names: &[&str],
) -> anyhow::Result<()> {
    let name = lab.host(host)?.name.clone();
    let status = lab.wait_halted(id, &[&[name.as_str()][..], names].concat()).await?;
    let one = status.hosts.iter().find(|it| it.host.as_str() == name).context("the host")?;
    let undone = matches!(one.sequence, Some(SequenceState::Undone { .. }));
    ensure!(undone, "{}", suite::summary(&status));
    lab.wait_host_version(host, FROM).await?;
    drop(changed);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn no_trap_of_the_upgrade_script_is_taken_for_success() {
    suite::in_lab(&options(&[UPGRADE_LIMIT]), async |lab| {
        let hosts = lab.arm_stop_points(&["act.execute.guard.before"; 3]).await?;
        let more = [&CANARY[..], &["--mode", "script"]].concat();
        let observer = lab.observer()?;
        let id = lab.start_in_order(&hosts, TO, &more).await?;
        let success = "echo UpgradeSuccess\n";

        lab.wait_agent_stopped(hosts[0]).await?;
        let nothing = script(lab, hosts[0], |text| text.replace("cp -rf ./* $here/..", "true"))?;
        lab.resume_agent(hosts[0]).await?;
        trap(lab, &id, hosts[0], nothing, &["ScriptFailed", "there is no new"]).await?;
        let late = script(lab, hosts[0], |text| format!("{text}\nexit 7\n"))?;
        lab.retry(&id).await?;
        trap(lab, &id, hosts[0], late, &["ScriptFailed", "7"]).await?;
        lab.retry(&id).await?;

        lab.wait_agent_stopped(hosts[1]).await?;
        let asks = script(lab, hosts[1], |text| {
            text.replace("unzip $name", "echo 'Keep a copy?'; read x\nunzip $name")
        })?;
        lab.resume_agent(hosts[1]).await?;
        trap(lab, &id, hosts[1], asks, &["Keep a copy?"]).await?;
        lab.retry(&id).await?;

        lab.wait_agent_stopped(hosts[2]).await?;
        let endless =
            script(lab, hosts[2], |text| format!("{text}\n{success}while :; do sleep 1; done\n"))?;
        lab.resume_agent(hosts[2]).await?;
        trap(lab, &id, hosts[2], endless, &["StepTimeout"]).await?;
        lab.retry(&id).await?;
        lab.ensure_eventual_success(&id, TO, observer).await.map(drop)
    })
    .await;
}
