//! Nodes that run and could not start again, or not as the same nodes: found before anything is stopped, and
//! gone when somebody has mended it. And starts that take long, or fail and say why.
//!
//! Each is a fault that operators of other clusters reported. All but the last could run on a real cluster.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::ensure;
use grayfin_types::rollout::HostPhase;
use lab_harness::Lab;
use lab_harness::suite::{self, CANARY, FileOverride, TO, options};
use standin::config::Role;
use standin::faults::Kind;

use crate::host_faults::faults_of_others::is_missed;

/// Longer than a node's process is waited for when nothing is left of its start command.
const SLOW_SECS: u32 = 40;
/// `preflight` takes less, though it looks for all of this.
const ANSWER_MAX: Duration = Duration::from_secs(5);

fn work(lab: &Lab, host: u8) -> anyhow::Result<PathBuf> {
    Ok(lab.paths().work(&lab.host(host)?.name, lab.cluster()))
}

/// The Raft directory of a host's controller.
fn raft(lab: &Lab, host: u8) -> anyhow::Result<String> {
    let controller = lab.alias(host, Role::Controller)?;
    Ok(work(lab, host)?.join("data").join(controller).join("raft").display().to_string())
}

/// The commands that put an empty directory in the place of one, and that put the old one back.
fn emptied(folder: &str) -> [String; 2] {
    let (moved, like) = (format!("{folder}.moved"), "chown --reference");
    [
        format!("mv {folder} {moved} && mkdir {folder} && {like}={moved} {folder}"),
        format!("rm -r {folder} && mv {moved} {folder}"),
    ]
}

/// A data node's volume has gigabytes free, and room for a hundred files.
async fn no_inodes(lab: &Lab) -> anyhow::Result<()> {
    let node = lab.alias(3, Role::DataNode)?;
    let home = lab.home(lab.node(&node)?.node)?.display().to_string();
    // With nothing beside it that a backup would have to weigh.
    let volume = format!(
        "set -e; t=$(mktemp -d); mount -t tmpfs -o size=256m none $t; cp -a {home}/. $t/; \
         mount --bind $t {home}; umount $t; rmdir $t"
    );
    lab.shell(3, &volume).await?;
    let harm = format!(
        "used=$(df --output=iused {home} | tail -n 1) && mount -o remount,nr_inodes=$((used + 100)) {home}"
    );
    let mend = format!("mount -o remount,nr_inodes=100000 {home}");
    is_missed(lab, 3, [&harm, &mend], [&node, "more files fit"]).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn restart_obstacles_are_found_before_any_stop() {
    suite::in_lab(&options(), async |lab| {
        lab.wait_ready(TO, &CANARY).await?;
        let observer = lab.observer()?;
        let replaced = raft(lab, 1)?;
        let [harm, mend] = emptied(&replaced);
        is_missed(lab, 1, [&harm, &mend], [&replaced, "somebody replaced it"]).await?;

        let foreign = raft(lab, 2)?;
        let harm = format!("chown -R root:root {foreign}");
        let mend = format!("chown -R --reference={foreign}/.. {foreign}");
        is_missed(lab, 2, [&harm, &mend], [&foreign, "it belongs to root"]).await?;

        let script = work(lab, 1)?.join("startController.sh").display().to_string();
        let harm = format!("sed -i 's/-home data /-home data2 /' {script}");
        let mend = format!("sed -i 's/-home data2 /-home data /' {script}");
        is_missed(lab, 1, [&harm, &mend], [&script, "data2"]).await?;

        no_inodes(lab).await?;
        suite::ensure_untouched(&observer).await
    })
    .await;
}

/// Between two hosts somebody saves a setting that only the new version knows. Before that, a directory of the
/// first host is replaced when the rollout has begun: its guard looks for all that `preflight` looks for.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_setting_that_is_saved_between_two_hosts_holds_the_next_one() {
    suite::in_lab(&options(), async |lab| {
        let hosts = lab.arm_stop_points(&["act.execute.guard.before"; 2]).await?;
        let observer = lab.observer()?;
        let id = lab.start_in_order(&hosts, TO, &CANARY).await?;
        lab.wait_agent_stopped(hosts[0]).await?;
        let raft = raft(lab, hosts[0])?;
        let [harm, mend] = emptied(&raft);
        lab.shell(hosts[0], &harm).await?;
        lab.resume_agent(hosts[0]).await?;
        lab.wait_halted(&id, &["MayNotRestart", &raft]).await?;
        lab.shell(hosts[0], &mend).await?;
        lab.retry(&id).await?;
        lab.wait_agent_stopped(hosts[1]).await?;
        let file = work(lab, hosts[1])?.join("config/controller.cfg");
        let saved = FileOverride::edit(&file, |text| format!("{text}onlyTheNewOneKnows=1\n"))?;
        lab.resume_agent(hosts[1]).await?;
        let file = file.display().to_string();
        let names =
            [lab.host(hosts[1])?.name.as_str(), "SettingsSaved", "onlyTheNewOneKnows", &file];
        let status = lab.wait_halted(&id, &names).await?;
        ensure!(status.hosts.iter().filter(|it| it.phase == HostPhase::Done).count() == 1);
        drop(saved);
        lab.retry(&id).await?;
        let seen = lab.ensure_eventual_success(&id, TO, observer).await?;
        lab.ensure_restarts(&seen, &[])
    })
    .await;
}

/// One host's controller is there only after a while, another one's does not start at all.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_slow_start_is_waited_for_and_a_failed_one_says_why() {
    suite::in_lab(&options(), async |lab| {
        let hosts = lab.host_order().await?;
        let script = work(lab, hosts[0])?.join("startController.sh");
        let wait = format!("\nsleep {SLOW_SECS}\nnohup ");
        let _slow = FileOverride::edit(&script, |text| text.replace("\nnohup ", &wait))?;
        let failing = lab.alias(hosts[1], Role::Controller)?;
        lab.inject_fault(&failing, Kind::RefuseStartVersion, TO)?;
        lab.wait_ready(TO, &CANARY).await?;
        // All that is looked for before a stop holds up nobody whose cluster is well. Other labs run beside this
        // one, so the quickest of three answers counts.
        let mut quickest = Duration::MAX;
        for _ in 0..3 {
            let asked = Instant::now();
            let answer = lab.preflight(TO, &CANARY).await?;
            ensure!(answer.ready, "{answer:?}");
            quickest = quickest.min(asked.elapsed());
        }
        ensure!(quickest < ANSWER_MAX, "`preflight` took {quickest:?}");
        let observer = lab.observer()?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        let names = [failing.as_str(), "StartFailed", "controller.log` says: ", "<ERROR>"];
        let status = lab.wait_halted(&id, &names).await?;
        ensure!(status.hosts.iter().filter(|it| it.phase == HostPhase::Done).count() == 1);
        // Started once: its old process and its new one.
        let slow = lab.alias(hosts[0], Role::Controller)?;
        let processes = observer.report().node(&slow).map_or(0, |node| node.processes.len());
        ensure!(processes == 2, "`{slow}` had {processes} processes");
        lab.clear_fault(&failing, Kind::RefuseStartVersion)?;
        lab.steer("retry", &id).await?;
        lab.ensure_eventual_success(&id, TO, observer).await.map(drop)
    })
    .await;
}
