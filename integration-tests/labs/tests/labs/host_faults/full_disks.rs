//! Disks that are full where room was counted on: under a package that is just being unpacked, and
//! under the ledger from the middle of a lock on. Nothing half-done is left, the host comes up, and the
//! rollout ends once there is room.
//!
//! Could run on a real cluster.

use std::path::PathBuf;

use anyhow::ensure;
use lab_harness::suite::{self, CANARY, FROM, NOTICE_LIMIT, TO};
use lab_harness::{Lab, Options, Target, wait};

use crate::repairs::{
    goals::{choose, ensure_healthy},
    repair::run,
};

/// What `preflight` wants to be free for the ledger (64 MiB), and some more.
const STATE_KIB: u64 = 80 << 10;
fn state(lab: &Lab, host: u8) -> anyhow::Result<PathBuf> {
    Ok(lab.paths().agent(&lab.host(host)?.name).join("state"))
}

/// Where the installation is, and where packages are unpacked beside it.
fn beside(lab: &Lab, host: u8) -> anyhow::Result<PathBuf> {
    let server = lab.paths().server(&lab.host(host)?.name, lab.cluster());
    Ok(server.parent().map(PathBuf::from).unwrap_or(server))
}

/// Reboots a host with its installation on a volume that has room for two more of the kind. Starts
/// nothing.
async fn boot_on_a_volume(lab: &Lab, host: u8) -> anyhow::Result<()> {
    let (name, folder) = (lab.host(host)?.name.clone(), beside(lab, host)?);
    lab.kill(&Target::Host(host)).await?;
    lab.switch_on(&name).await?;
    let size = lab.shell(host, &format!("du -sk {} | cut -f1", folder.display())).await?;
    let kib: u64 = size.trim().parse()?;
    lab.mount_small_volume(host, &folder, kib * 3 + (64 << 10)).await
}

/// Leaves the nodes' data on the large disk under that volume. A running controller exits when it
/// cannot write its log.
async fn keep_data_off_the_volume(lab: &Lab, host: u8) -> anyhow::Result<()> {
    let volume = beside(lab, host)?;
    let data = lab.paths().work(&lab.host(host)?.name, lab.cluster()).join("data");
    let original = volume.with_added_extension("under").join(data.strip_prefix(&volume)?);
    let command = format!("mount --bind {} {}", original.display(), data.display());
    lab.shell(host, &command).await.map(drop)
}

async fn start_host(lab: &Lab, host: u8) -> anyhow::Result<()> {
    lab.restart(&Target::Agent(host)).await?;
    lab.start_nodes(host).await
}

/// Lets a host agent's ledger lie on a small volume, and the host agent stand at a place.
async fn ledger_on_a_volume(lab: &Lab, host: u8, place: &str) -> anyhow::Result<()> {
    lab.kill(&Target::Agent(host)).await?;
    lab.mount_small_volume(host, &state(lab, host)?, STATE_KIB).await?;
    lab.restart_agent_with_stops(host, &[place.to_owned()]).await
}

/// Somebody else takes all the room as soon as the package is being unpacked.
async fn taken_while_it_is_unpacked(lab: &Lab, host: u8) -> anyhow::Result<()> {
    let folder = beside(lab, host)?;
    let (folder, taken) = (folder.display(), folder.join("filler"));
    let taken = taken.display();
    let wait_and_take = format!(
        "(while [ -z \"$(ls -d {folder}/.grayfin-*.partial 2>/dev/null)\" ]; do :; done; \
         dd if=/dev/zero of={taken} bs=64k 2>/dev/null) &"
    );
    lab.shell(host, &wait_and_take).await.map(drop)
}

/// The package did not fit: what there was of it is gone again, and no host was touched.
async fn full_at_unpack(lab: &Lab, id: &str, host: u8) -> anyhow::Result<()> {
    let (name, folder) = (lab.host(host)?.name.clone(), beside(lab, host)?);
    let status = lab.wait_halted(id, &[&name, "GF0307", "No space left", ".partial"]).await?;
    ensure!(status.hosts.iter().all(|it| it.started_ms.is_none()), "{}", suite::summary(&status));
    let left = lab.shell(host, &format!("ls -A {}", folder.display())).await?;
    ensure!(!left.contains(".grayfin-stage"), "something half-unpacked is left: {left}");
    lab.free_space(host, &folder).await?;
    lab.retry(id).await
}

/// The ledger's volume is full from the beginning of a lock on. What the ledger needs was reserved with
/// the lock; what is only kept beside it has no room, so the host is brought back before it is stopped.
async fn full_before_the_stop(lab: &Lab, id: &str, host: u8) -> anyhow::Result<()> {
    lab.wait_agent_stopped(host).await?;
    lab.fill(host, &state(lab, host)?).await?;
    lab.resume_agent(host).await?;
    let name = lab.host(host)?.name.clone();
    lab.wait_halted(id, &[&name, "No space left", "state"]).await?;
    lab.wait_host_version(host, FROM).await?;
    lab.free_space(host, &state(lab, host)?).await?;
    lab.retry(id).await?;
    read_only_before_the_stop(lab, id, host).await
}

/// The same with a directory that has turned read-only. An agent that is started in that time ends at once
/// and says why; its host stays as it is.
async fn read_only_before_the_stop(lab: &Lab, id: &str, host: u8) -> anyhow::Result<()> {
    let (name, folder) = (lab.host(host)?.name.clone(), state(lab, host)?);
    lab.wait_agent_stopped(host).await?;
    lab.set_read_only(host, &folder).await?;
    lab.resume_agent(host).await?;
    lab.wait_halted(id, &[&name, "Read-only file system", "state"]).await?;
    lab.wait_host_version(host, FROM).await?;
    let agent = Target::Agent(host);
    // It may have ended before anybody saw it run.
    let started = lab.restart(&agent).await.map_err(|error| error.to_string());
    suite::print_line(&format!("an agent whose ledger cannot be written: {started:?}"));
    let log = lab.paths().agent(&name).join("grayfin-agent.log");
    wait::until("it to end and to say why", NOTICE_LIMIT, || async {
        let text = std::fs::read_to_string(&log).map_err(|error| error.to_string())?;
        // The error, and a hint.
        let last: Vec<&str> = text.lines().rev().take(2).collect();
        let last = last.join(" ");
        let runs = lab.processes_of(&agent).await.map_err(|error| format!("{error:#}"))?;
        let said = last.contains("Read-only file system") && last.contains("state");
        if said && runs.is_empty() { Ok(()) } else { Err(format!("{runs:?} {last}")) }
    })
    .await?;
    lab.set_writable(host, &folder).await?;
    lab.restart(&agent).await?;
    lab.retry(id).await
}

/// It is full from the moment on when everything is stopped: the room that was reserved lasts until the
/// host is up.
async fn full_while_all_is_stopped(lab: &Lab, host: u8) -> anyhow::Result<()> {
    lab.wait_agent_stopped(host).await?;
    lab.fill(host, &state(lab, host)?).await?;
    lab.resume_agent(host).await?;
    lab.wait_host_version(host, TO).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_full_disk_at_unpacking_or_under_the_ledger_of_a_lock_leaves_nothing_half_done() {
    let options = Options { version: FROM.to_owned(), ..Options::default() };
    suite::in_lab(&options, async |lab| {
        let hosts = lab.host_order().await?;
        boot_on_a_volume(lab, hosts[0]).await?;
        keep_data_off_the_volume(lab, hosts[0]).await?;
        start_host(lab, hosts[0]).await?;
        // Which one leads has changed with it, perhaps.
        let hosts = {
            let mut order = lab.host_order().await?;
            order.retain(|host| *host != hosts[0]);
            [hosts[0], order[0], order[1]]
        };
        let twice = "act.execute.quiesce.before,act.execute.quiesce.before";
        ledger_on_a_volume(lab, hosts[1], twice).await?;
        ledger_on_a_volume(lab, hosts[2], "act.execute.backup.before").await?;
        lab.wait_hosts_connected().await?;
        lab.wait_ready(TO, &CANARY).await?;
        let observer = lab.observer()?;
        taken_while_it_is_unpacked(lab, hosts[0]).await?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        full_at_unpack(lab, &id, hosts[0]).await?;
        full_before_the_stop(lab, &id, hosts[1]).await?;
        full_while_all_is_stopped(lab, hosts[2]).await?;
        let name = lab.host(hosts[2])?.name.clone();
        wait::until("the host to be done", NOTICE_LIMIT, || async {
            let status = lab.rollout_status(&id).await.map_err(|error| format!("{error:#}"))?;
            let done =
                status.hosts.iter().any(|it| it.host.as_str() == name && it.ended_ms.is_some());
            if done { Ok(()) } else { Err(suite::summary(&status)) }
        })
        .await?;
        lab.free_space(hosts[2], &state(lab, hosts[2])?).await?;
        lab.ensure_eventual_success(&id, TO, observer).await.map(drop)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn an_installation_that_fills_up_while_its_host_is_down_blames_no_version() {
    let policy_cfg = vec!["start_timeout_ms=20000".to_owned()];
    let options = Options { version: FROM.to_owned(), policy_cfg, ..Options::default() };
    suite::in_lab(&options, async |lab| {
        let host = lab.host_order().await?[0];
        let volume = beside(lab, host)?;
        boot_on_a_volume(lab, host).await?;
        start_host(lab, host).await?;
        let places = "act.execute.upgrade.before,act.execute.start.before";
        lab.kill(&Target::Agent(host)).await?;
        lab.restart_agent_with_stops(host, &[places.to_owned()]).await?;
        lab.wait_hosts_connected().await?;
        let flags = [&CANARY[..], &["--first", &lab.host(host)?.name]].concat();
        lab.wait_ready(TO, &flags).await?;
        let id = lab.start_rollout(TO, &flags).await?;

        // The old version has room to start again, but the floor is not free.
        lab.wait_agent_stopped(host).await?;
        lab.fill(host, &volume).await?;
        lab.shell(host, &format!("truncate -s -900K {}/filler", volume.display())).await?;
        lab.resume_agent(host).await?;
        lab.wait_halted(&id, &["GF0307"]).await?;
        lab.wait_host_version(host, FROM).await?;
        run(lab, &["rollout", "status"], 0).await?;
        lab.free_space(host, &volume).await?;
        lab.retry(&id).await?;

        lab.wait_agent_stopped(host).await?;
        lab.fill(host, &volume).await?;
        lab.resume_agent(host).await?;
        lab.wait_halted(&id, &["GF0517", "has 0 B left"]).await?;
        run(lab, &["rollout", "status"], 0).await?;
        lab.free_space(host, &volume).await?;
        choose(lab, "1", &["removed the cause on the host", "Nothing is left to do"]).await?;
        ensure_healthy(lab, TO).await
    })
    .await;
}
