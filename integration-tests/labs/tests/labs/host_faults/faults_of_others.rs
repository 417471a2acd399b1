//! More faults that operators of other clusters reported, and some of the same kinds that nobody has reported
//! yet: services of the site that restart nodes, hosts that stay away, die or are not heard, and what else a
//! next start needs.
//!
//! Needs the stand-in for a version that is refused; the rest could run on a real cluster.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, bail, ensure};
use grayfin_types::{
    Code,
    rollout::{Explanation, HostPhase, RolloutState, RolloutStatus},
};
use lab_harness::suite::{
    self, CANARY, FROM, FileOverride, NOTICE_LIMIT, ROLLOUT_LIMIT, TO, options,
};
use lab_harness::{Lab, Options, Target, wait};
use standin::config::Role;
use standin::faults::Kind;

/// What `preflight` wants to be free for the ledger (64 MiB), and some more.
const STATE_KIB: u64 = 80 << 10;

/// A volume for chunks, in MiB: its size, and what is taken of it. A node wants 64 to be free.
pub(crate) type Volume = (u32, u32);
/// Has more on it than fits on two of the small ones.
const FULL: Volume = (256, 170);
const SMALL: Volume = (80, 0);
pub(crate) const EMPTY: Volume = (256, 0);

/// What a service of the site may watch: names and sizes around a host's installation, one level deep.
fn around(lab: &Lab, host: u8) -> anyhow::Result<BTreeMap<PathBuf, u64>> {
    let server = lab.paths().server(&lab.host(host)?.name, lab.cluster());
    let above = server.parent().context("an installation lies in a directory")?;
    let mut seen = BTreeMap::new();
    for folder in [above, server.as_path()] {
        for entry in fs::read_dir(folder)? {
            let entry = entry?;
            let found = entry.metadata()?;
            seen.insert(entry.path(), if found.is_file() { found.len() } else { 0 });
        }
    }
    Ok(seen)
}

fn around_all(lab: &Lab) -> anyhow::Result<BTreeMap<u8, BTreeMap<PathBuf, u64>>> {
    let hosts = lab.topology().hosts.iter();
    hosts.map(|host| Ok((host.number, around(lab, host.number)?))).collect()
}

/// The service: it restarts the data node of a host when something changes there, once, until it is switched
/// off.
async fn restart_what_changes(lab: &Lab, off: &AtomicBool) -> anyhow::Result<()> {
    let mut known = around_all(lab)?;
    loop {
        let changed = wait::until("the service to be switched off", ROLLOUT_LIMIT, || async {
            if off.load(Ordering::Relaxed) {
                return Ok(None);
            }
            for (host, before) in &known {
                if around(lab, *host).is_ok_and(|now| now != *before) {
                    return Ok(Some(*host));
                }
            }
            Err("nothing has changed".to_owned())
        })
        .await?;
        let Some(host) = changed else { return Ok(()) };
        known.remove(&host);
        lab.restart(&Target::Node(lab.alias(host, Role::DataNode)?)).await?;
    }
}

/// Starts a rollout that halts because preparing a host disturbed its nodes; returns its id.
async fn halts_while_it_prepares(lab: &Lab) -> anyhow::Result<String> {
    let id = lab.start_rollout(TO, &CANARY).await?;
    let status = lab.wait_halted(&id, &["GF0322"]).await?;
    ensure!(status.hosts.iter().all(|it| it.started_ms.is_none()), "{}", suite::summary(&status));
    Ok(id)
}

/// Host agents whose own directory is on another volume have to unpack beside the installation.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_service_that_restarts_nodes_where_a_package_is_unpacked_gets_at_one_host_only() {
    let policy_cfg = vec!["stage_watch_ms=5000".to_owned()];
    suite::in_lab(&Options { policy_cfg, ..options() }, async |lab| {
        for host in &lab.topology().hosts {
            let state = lab.paths().agent(&host.name).join("state");
            lab.kill(&Target::Agent(host.number)).await?;
            lab.mount_small_volume(host.number, &state, STATE_KIB).await?;
            lab.restart_agent(host.number).await?;
        }
        lab.wait_hosts_connected().await?;
        lab.wait_ready(TO, &CANARY).await?;
        let observer = lab.observer()?;
        let off = AtomicBool::new(false);
        let halting = async {
            let halted = halts_while_it_prepares(lab).await;
            off.store(true, Ordering::Relaxed);
            halted
        };
        let service = Box::pin(restart_what_changes(lab, &off));
        let (halted, served) = tokio::join!(halting, service);
        served?;
        let id = halted?;
        let seen = observer.report();
        let changed = seen.changed_nodes();
        let [restarted] = changed.as_slice() else { bail!("these were disturbed: {changed:?}") };
        // Nobody restarts anything any more.
        lab.wait_healthy().await?;
        lab.steer("resume", &id).await?;
        let seen = lab.wait_succeeded(&id, TO, observer).await?;
        lab.ensure_restarts(&seen, &[(*restarted, 3)])
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn files_around_an_installation_are_unchanged_until_its_host_is_locked() {
    suite::in_lab(&options(), async |lab| {
        let hosts = lab.arm_stop_points(&["act.execute.guard.before"]).await?;
        lab.wait_ready(TO, &CANARY).await?;
        let before = around_all(lab)?;
        lab.start_in_order(&hosts, TO, &CANARY).await?;
        // Every host is prepared by now.
        lab.wait_agent_stopped(hosts[0]).await?;
        let now = around_all(lab)?;
        ensure!(now == before, "it was {before:?} and is {now:?}");
        Ok(())
    })
    .await;
}

/// Where a host's data node keeps its chunks.
fn storage(lab: &Lab, host: u8) -> anyhow::Result<String> {
    let node = lab.alias(host, Role::DataNode)?;
    Ok(lab.home(lab.node(&node)?.node)?.join("storage").display().to_string())
}

/// Puts the chunks of a host's data node on a volume of their own.
pub(crate) async fn chunks_on_a_volume(lab: &Lab, host: u8, volume: Volume) -> anyhow::Result<()> {
    let (node, storage) = (Target::Node(lab.alias(host, Role::DataNode)?), storage(lab, host)?);
    let (size, taken) = volume;
    lab.kill(&node).await?;
    let command = format!(
        "set -e; t=$(mktemp -d); mount -t tmpfs -o size={size}m none $t; cp -a {storage}/. $t/; \
         dd if=/dev/zero of=$t/taken bs=1M count={taken}; mount --bind $t {storage}; umount $t; rmdir $t"
    );
    lab.shell(host, &command).await?;
    lab.restart(&node).await?;
    lab.wait_healthy().await
}

/// How many recovery tasks DolphinDB has made, and how many of them it has begun.
pub(crate) async fn copies(lab: &Lab) -> anyhow::Result<(i64, i64)> {
    let leader = lab.ddb(lab.leader(lab.cluster()).await?.alias())?;
    let all = leader.number("exec count(*) from getRecoveryTaskStatus()").await?;
    // One that was given up before it began has no such time.
    let begun = leader.number("exec count(LastStartTime) from getRecoveryTaskStatus()").await?;
    Ok((all, begun))
}

/// A host is away for longer than DolphinDB waits, the others have no room for its replicas, and nobody has
/// said anything about recovery.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn replicas_of_a_host_that_stays_away_are_not_copied_to_volumes_without_room() {
    let controller_cfg = vec![suite::short_recovery_wait()];
    suite::in_lab(&Options { controller_cfg, ..options() }, async |lab| {
        let hosts = lab.arm_stop_points(&["act.execute.upgrade.before"]).await?;
        let away = hosts[0];
        for host in &hosts {
            chunks_on_a_volume(lab, *host, if *host == away { FULL } else { SMALL }).await?;
        }
        let name = lab.host(away)?.name.clone();
        let allow = [&CANARY[..], &["--recovery", "allow"]].concat();
        let words = ["GF0412", &name, "from it to the other hosts"];
        lab.wait_preflight_refusal(TO, &allow, &words).await?;
        lab.wait_ready(TO, &CANARY).await?;
        let (made, begun) = copies(lab).await?;
        let observer = lab.observer()?;
        let id = lab.start_in_order(&hosts, TO, &CANARY).await?;
        lab.wait_agent_stopped(away).await?;
        let now = wait::until("DolphinDB to want copies", NOTICE_LIMIT, || async {
            let now = copies(lab).await.map_err(|error| format!("{error:#}"))?;
            if now.0 > made { Ok(now) } else { Err(format!("{now:?}")) }
        })
        .await?;
        ensure!(now.1 <= begun, "{} copies were begun", now.1 - begun);
        let disturbed = observer.report().downtime_by_host(&lab.cluster().name);
        let alone = disturbed.iter().all(|(host, spans)| *host == name || spans.is_empty());
        ensure!(alone, "others went down too: {disturbed:?}");
        lab.resume_agent(away).await?;
        let seen = lab.wait_succeeded(&id, TO, observer).await?;
        lab.ensure_restarts(&seen, &[])?;
        lab.ensure_controllers_restored(0).await
    })
    .await;
}

async fn paused_after(lab: &Lab, id: &str, hosts: usize) -> anyhow::Result<RolloutStatus> {
    let paused = |status: &RolloutStatus| {
        let done = status.hosts.iter().filter(|it| it.phase == HostPhase::Done).count();
        status.state == RolloutState::Paused && done == hosts
    };
    lab.wait_status(id, &format!("to pause after {hosts} hosts"), paused).await
}

/// Two hosts are new. The third one is old, dies, and cannot start any more as it is. Returns the rollout that
/// waits for it, and its number.
async fn old_one_dies(lab: &Lab) -> anyhow::Result<(String, u8)> {
    lab.wait_ready(TO, &CANARY).await?;
    let more = [&CANARY[..], &["--pause-after", "each"]].concat();
    let id = lab.start_rollout(TO, &more).await?;
    paused_after(lab, &id, 1).await?;
    lab.steer("resume", &id).await?;
    let status = paused_after(lab, &id, 2).await?;
    let old = status.hosts.iter().find(|it| it.phase != HostPhase::Done).context("an old host")?;
    let old = lab.host_number(&old.host)?;
    for node in lab.cluster().nodes.iter().filter(|node| node.host == old) {
        lab.inject_fault(node.alias(), Kind::RefuseStartVersion, FROM)?;
        lab.kill(&Target::Node(node.alias().to_owned())).await?;
    }
    lab.steer("resume", &id).await?;
    Ok((id, old))
}

/// `explain` names the way out, and it leads there.
async fn is_upgraded_next(lab: &Lab, id: &str, old: u8) -> anyhow::Result<()> {
    let cluster = &lab.cluster().name;
    let way = format!(
        "`grayfin rollout abort {id}`, then `grayfin rollout start {cluster} --to {TO} --pause-after each --rate 20 --override nodes-up=REASON`"
    );
    wait::until("`explain` to name the way out", NOTICE_LIMIT, || async {
        let explained = lab.cli_json::<Explanation>(&["explain", id, "--json"]).await;
        let waiting = explained.map_err(|error| format!("{error:#}"))?.waiting;
        let named = waiting.iter().any(|why| why.remedy.contains(&way));
        if named { Ok(()) } else { Err(format!("{waiting:?}")) }
    })
    .await?;
    lab.steer("abort", id).await?;
    let ended = lab.wait_rollout(id, ROLLOUT_LIMIT).await?;
    ensure!(ended.state == RolloutState::Aborted, "{}", suite::summary(&ended));
    // Without an operator's word it does not begin.
    lab.wait_preflight_refusal(TO, &CANARY, &["GF0207", &lab.alias(old, Role::DataNode)?]).await?;
    let word = [&CANARY[..], &["--override", "nodes-up=the new ones refuse it"]].concat();
    lab.wait_ready(TO, &word).await?;
    let observer = lab.observer()?;
    let id = lab.start_rollout(TO, &word).await?;
    lab.wait_succeeded(&id, TO, observer).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn an_old_host_that_dies_among_new_ones_is_upgraded_next_on_an_operators_word() {
    suite::in_lab(&options(), async |lab| {
        let (id, old) = old_one_dies(lab).await?;
        is_upgraded_next(lab, &id, old).await
    })
    .await;
}

/// The same after a reboot of its machine: its host agent has not seen the old version run.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn an_old_host_that_was_rebooted_since_it_died_is_upgraded_next_too() {
    suite::in_lab(&options(), async |lab| {
        let (id, old) = old_one_dies(lab).await?;
        lab.lose_power(old, &BTreeMap::new()).await?;
        lab.wait_hosts_connected().await?;
        is_upgraded_next(lab, &id, old).await
    })
    .await;
}

/// Something has just ended the data node of the host whose turn it is: whether it could start again is not
/// known.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_host_whose_own_data_node_has_just_died_is_not_taken_down() {
    suite::in_lab(&options(), async |lab| {
        let host = lab.arm_stop_points(&["act.execute.guard.before"]).await?[0];
        let data = lab.alias(host, Role::DataNode)?;
        lab.wait_ready(TO, &CANARY).await?;
        let observer = lab.observer()?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        lab.wait_agent_stopped(host).await?;
        lab.kill(&Target::Node(data.clone())).await?;
        lab.resume_agent(host).await?;
        lab.wait_halted(&id, &[&data]).await?;
        let seen = observer.report();
        let changed = seen.changed_nodes();
        ensure!(changed == [data.as_str()], "beside `{data}` these went down: {changed:?}");
        lab.restart(&Target::Node(data)).await?;
        lab.retry(&id).await?;
        lab.wait_succeeded(&id, TO, observer).await.map(drop)
    })
    .await;
}

/// What `preflight` says of a node that is down, and what clears it; none if it says nothing.
async fn said_of(lab: &Lab, node: &str) -> Result<Option<String>, String> {
    let answer = lab.preflight(TO, &CANARY).await.map_err(|error| format!("{error:#}"))?;
    let mut reasons = answer.findings.iter().flat_map(|finding| finding.decision.reasons());
    let found = reasons.find(|why| why.code == Code::NodeDown && why.subject == node);
    Ok(found.map(|why| format!("{}; {}", why.evidence, why.remedy)))
}

/// The leading controller does not hear a node that runs and answers: that is said, and not to start it.
async fn is_not_heard(lab: &Lab, node: &str) -> anyhow::Result<()> {
    wait::until(&format!("`{node}` not to be heard"), NOTICE_LIMIT, || async {
        let said = said_of(lab, node).await?.unwrap_or_default();
        let right = said.contains("runs and answers") && said.contains("do not hear each other");
        if right { Ok(()) } else { Err(said) }
    })
    .await?;
    lab.heal_partitions()?;
    lab.wait_healthy().await?;
    wait::until(&format!("`{node}` to be heard again"), NOTICE_LIMIT, || async {
        said_of(lab, node).await?.map_or(Ok(()), Err)
    })
    .await
}

/// Networks need root: elsewhere this is skipped with a message.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_node_that_runs_and_that_the_leader_does_not_hear_is_not_to_be_started() {
    suite::in_lab(&Options { hosts: 4, netns: true, ..options() }, async |lab| {
        lab.wait_ready(TO, &CANARY).await?;
        // The fourth host has no controller: whoever leads continues.
        let (leads, apart) = (lab.leader(lab.cluster()).await?.host, 4);
        let (leader, name) = (lab.host(leads)?.name.clone(), lab.host(apart)?.name.clone());
        let node = lab.alias(apart, Role::DataNode)?;
        let observer = lab.observer()?;
        // Then somebody looks at the cluster who reaches both.
        for host in [leads, apart] {
            lab.kill(&Target::Agent(host)).await?;
        }
        lab.cut_both(&name, &leader)?;
        is_not_heard(lab, &node).await?;
        // A firewall that drops what goes in one direction.
        lab.cut(&name, &leader)?;
        is_not_heard(lab, &node).await?;
        for host in [leads, apart] {
            lab.restart_agent(host).await?;
        }
        lab.wait_hosts_connected().await?;
        lab.wait_ready(TO, &CANARY).await?;
        suite::ensure_untouched(&observer).await
    })
    .await;
}

/// Settings that were saved before a rollout come into force with it: that is mentioned and holds nothing up.
async fn saved_settings_are_mentioned(lab: &Lab, file: &str) -> anyhow::Result<()> {
    let setting = "maxPartitionNumPerQuery";
    let _saved = FileOverride::edit(Path::new(file), |text| format!("{text}{setting}=70000\n"))?;
    wait::until("the saved setting to be mentioned", NOTICE_LIMIT, || async {
        let answer = lab.preflight(TO, &CANARY).await.map_err(|error| format!("{error:#}"))?;
        let risks = answer.assessment.iter().flat_map(|found| &found.risks);
        let mut seen = risks.flat_map(|risk| &risk.evidence);
        let told = seen.any(|it| it.subject == file && it.value.contains(setting));
        let against = suite::blocking_reasons(&answer);
        if told && answer.ready { Ok(()) } else { Err(format!("told: {told}; {against:?}")) }
    })
    .await
}

/// Breaks something that a node's next start needs, sees that `preflight` says what and why, and mends it.
pub(crate) async fn is_missed(
    lab: &Lab,
    host: u8,
    [harm, mend]: [&str; 2],
    [what, why]: [&str; 2],
) -> anyhow::Result<()> {
    lab.shell(host, harm).await?;
    let name = lab.host(host)?.name.as_str();
    lab.wait_preflight_refusal(TO, &CANARY, &["GF0316", name, what, why]).await?;
    lab.shell(host, mend).await?;
    lab.wait_ready(TO, &CANARY).await
}

/// An older copy in the place of a directory is no better than an empty one.
async fn older_copy(lab: &Lab, raft: &str) -> anyhow::Result<()> {
    let harm = format!("cp -a {raft} {raft}.copy && mv {raft} {raft}.old && mv {raft}.copy {raft}");
    let mend = format!("rm -r {raft} && mv {raft}.old {raft}");
    is_missed(lab, 1, [&harm, &mend], [raft, "which this directory has replaced"]).await
}

/// A data node's volume has inodes, and hardly any bytes.
async fn no_bytes(lab: &Lab) -> anyhow::Result<()> {
    let (node, storage) = (lab.alias(3, Role::DataNode)?, storage(lab, 3)?);
    let harm = format!(
        "used=$(df --output=used {storage} | tail -n 1) && \
         mount -o remount,size=$((used + 32768))k {storage}"
    );
    let mend = format!("mount -o remount,size=256m {storage}");
    is_missed(lab, 3, [&harm, &mend], [&node, "free some room"]).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn other_missing_start_prerequisites_are_reported_before_any_stop() {
    suite::in_lab(&options(), async |lab| {
        chunks_on_a_volume(lab, 3, EMPTY).await?;
        lab.wait_ready(TO, &CANARY).await?;
        let observer = lab.observer()?;
        let server = lab.paths().server(&lab.host(1)?.name, lab.cluster()).display().to_string();
        let controller = lab.alias(1, Role::Controller)?;
        older_copy(lab, &format!("{server}/clusterDemo/data/{controller}/raft")).await?;
        no_bytes(lab).await?;

        let config = format!("{server}/clusterDemo/config/controller.cfg");
        let (harm, mend) = (format!("chmod a-r {config}"), format!("chmod a+r {config}"));
        let words = [config.as_str(), "could not use it after a restart"];
        is_missed(lab, 1, [&harm, &mend], words).await?;

        let script = format!("{server}/clusterDemo/startAgent.sh");
        let harm = format!("sed -i 's/-home data /-home data2 /' {script}");
        let mend = format!("sed -i 's/-home data2 /-home data /' {script}");
        is_missed(lab, 1, [&harm, &mend], [&script, "data2"]).await?;

        let licence = format!("{server}/dolphindb.lic");
        let harm = format!("mv {licence} {licence}.away");
        let mend = format!("mv {licence}.away {licence}");
        is_missed(lab, 1, [&harm, &mend], [&licence, "could not start again"]).await?;

        saved_settings_are_mentioned(lab, &config).await?;
        suite::ensure_untouched(&observer).await
    })
    .await;
}
