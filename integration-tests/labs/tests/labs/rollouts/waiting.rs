//! What is waited for, what makes a host agent turn back, and what an operator can do meanwhile.
//!
//! Needs the stand-in for its faults (a recovery that does not end, a slow stop, a leader that gives
//! up, a version that does not start); the rest could run on a real cluster.

use std::collections::BTreeSet;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use grayfin_types::{
    Code,
    events::{Event, EventBody},
    host_sequence::SequenceState,
    rollout::{HostPhase, LockStatus, RolloutState, RolloutStatus},
};
use lab_harness::load::run_on_any;
use lab_harness::suite::{self, CANARY, FROM, NOTICE_LIMIT, ROLLOUT_LIMIT, Refusal, TO, options};
use lab_harness::{Lab, Options, wait};
use standin::config::Role;
use standin::faults::Kind;

use crate::host_faults::faults_of_others::{EMPTY, chunks_on_a_volume, copies};

fn phase_of(status: &RolloutStatus, lab: &Lab, host: u8) -> anyhow::Result<HostPhase> {
    let name = &lab.host(host)?.name;
    let found = status.hosts.iter().find(|it| it.host.as_str() == name);
    Ok(found.with_context(|| format!("`{name}` is not in the rollout"))?.phase)
}

/// A process that watches a rollout, each event one line.
struct Watcher(tokio::task::JoinHandle<anyhow::Result<Vec<String>>>);

impl Watcher {
    fn start(lab: &Lab, id: &str, from: u64) -> anyhow::Result<Self> {
        let from = from.to_string();
        let mut command = lab.grayfin(["rollout", "watch", id, "--json", "--from", &from]);
        let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        Ok(Self(tokio::spawn(async move {
            let whole = child.wait_with_output();
            let output = wait::within("`grayfin rollout watch`", ROLLOUT_LIMIT, whole).await??;
            let said = String::from_utf8_lossy(&output.stderr).into_owned();
            ensure!(output.status.success(), "watch: {} {said}", output.status);
            Ok(String::from_utf8(output.stdout)?.lines().map(str::to_owned).collect())
        })))
    }

    async fn lines(self) -> anyhow::Result<Vec<String>> {
        self.0.await?
    }
}

/// Every event from the first on, without a gap, each bound to the one before.
fn ensure_chain(lines: &[String]) -> anyhow::Result<Vec<Event>> {
    let events: Vec<Event> = lines
        .iter()
        .map(|line| serde_json::from_slice(line.as_bytes()))
        .collect::<Result<_, _>>()?;
    let mut previous = String::new();
    for (event, number) in events.iter().zip(1_u64..) {
        ensure!(event.seq.0 == number, "event {number} has the number {}", event.seq);
        ensure!(event.previous == previous, "event {number} is not bound to the one before");
        previous.clone_from(&event.hash);
    }
    let last = events.last().context("there are events")?;
    let ended = matches!(&last.body, EventBody::State { state } if state.is_final());
    ensure!(ended, "the last event is not the end: {last:?}");
    Ok(events)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn recovering_chunks_are_waited_for_and_two_watchers_see_the_same() {
    suite::in_lab(&options(), async |lab| {
        let first = lab.host_order().await?[0];
        let data = lab.alias(first, Role::DataNode)?;
        let _rows = lab.write_rows().await?;
        lab.inject_fault(&data, Kind::NeverFinishRecovery, "")?;
        let observer = lab.observer()?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        let (one, two) = (Watcher::start(lab, &id, 1)?, Watcher::start(lab, &id, 1)?);
        // It waits, says for which chunk and since when, and the next host stays as it is.
        let waits = lab.wait_status(&id, "to wait for recovering chunks", |status| {
            status.waiting.iter().any(|it| it.code == Code::ChunksRecovering)
        });
        let status = waits.await?;
        let reason = status.waiting.iter().find(|it| it.code == Code::ChunksRecovering);
        let reason = reason.context("just seen")?;
        ensure!(reason.subject.starts_with('/'), "no chunk's path: {reason:?}");
        ensure!(
            status.waiting_since_ms.is_some_and(|since| since > status.started_ms),
            "{status:?}"
        );
        ensure!(phase_of(&status, lab, first)? == HostPhase::Recovering, "{status:?}");
        let explained = suite::combined_output(&lab.cli(&["explain", &id]).await?);
        ensure!(explained.contains("GF0405") && explained.contains(&reason.subject), "{explained}");
        // Pausing now stops it between two hosts.
        lab.steer("pause", &id).await?;
        lab.steer_refused("retry", &id).await?;
        lab.clear_fault(&data, Kind::NeverFinishRecovery)?;
        lab.wait_status(&id, "to finish its first host", |status| {
            phase_of(status, lab, first).is_ok_and(|phase| phase == HostPhase::Done)
        })
        .await?;
        let locks: Vec<LockStatus> = lab.cli_json(&["lock", "show", "--json"]).await?;
        ensure!(locks.iter().all(|lock| lock.state == "none"), "{locks:?}");
        let paused = lab.rollout_status(&id).await?;
        ensure!(paused.state == RolloutState::Paused, "{}", suite::summary(&paused));
        let disturbed = observer.report().downtime_by_host(&lab.cluster().name);
        let disturbed: Vec<_> = disturbed.iter().filter(|(_, spans)| !spans.is_empty()).collect();
        ensure!(
            disturbed.len() == 1,
            "while it is paused more than one host went down: {disturbed:?}"
        );
        lab.steer("resume", &id).await?;
        lab.steer_refused("resume", &id).await?;
        let seen = lab.wait_succeeded(&id, TO, observer).await?;
        lab.ensure_restarts(&seen, &[])?;
        // Who watched from the beginning, and who asks afterwards, from wherever, sees the same.
        let (one, two) = (one.lines().await?, two.lines().await?);
        ensure!(one == two, "two watchers saw different things");
        let events = ensure_chain(&one)?;
        let middle = events.len() / 2;
        let from = u64::try_from(middle)? + 1;
        let later = Watcher::start(lab, &id, from)?.lines().await?;
        ensure!(Some(later.as_slice()) == one.get(middle..), "from {from} on it is another story");
        // People are told the same of the canary once.
        let told =
            events.iter().filter(|event| !matches!(event.body, EventBody::Canary { .. })).count();
        let plain = lab.cli(&["rollout", "watch", &id, "--verbose"]).await?;
        ensure!(plain.code == Some(0) && plain.out.lines().count() >= told, "{plain:?}");
        Ok(())
    })
    .await;
}

/// Partitions that come and go all the time, each with some rows; returns how many came.
async fn churn(lab: &Lab, ends: Arc<AtomicBool>, made: Arc<AtomicU64>) -> anyhow::Result<()> {
    let make = "db = database(\"dfs://churn\", VALUE, 1..3); \
                t = table(1:0, [`part, `x], [INT, INT]); \
                db.createPartitionedTable(t, `rows, `part)";
    let mut nodes = lab.data_nodes()?;
    run_on_any(&nodes, make).await.map_err(anyhow::Error::msg)?;
    let mut part = 0_usize;
    while !ends.load(Ordering::Relaxed) {
        part += 1;
        let rows = format!(
            "tableInsert(loadTable(\"dfs://churn\", \"rows\"), table(take({part}, 5) as part, 1..5 as x))"
        );
        nodes.rotate_left(1);
        if run_on_any(&nodes, &rows).await.is_ok() {
            made.fetch_add(1, Ordering::Relaxed);
        }
        if let Some(old) = part.checked_sub(5).filter(|old| *old > 0) {
            let drop = format!("dropPartition(database(\"dfs://churn\"), {old}, \"rows\")");
            // One that was not made, or that nobody dropped now, stays.
            run_on_any(&nodes, &drop).await.ok();
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_stream_table_is_accepted_by_name_and_partitions_come_and_go() {
    let more = ["newValuePartitionPolicy=add".to_owned()];
    let options = Options { cluster_cfg: more.to_vec(), ..options() };
    suite::in_lab(&options, async |lab| {
        let node = lab.alias(2, Role::DataNode)?;
        lab.ddb(&node)?
            .run("share streamTable(1:0, [`time,`x], [TIMESTAMP,INT]) as trades")
            .await?;
        let name = format!("{node}/stream_table/trades");
        let names = [name.as_str(), "--accept-loss"];
        let code = Code::MemoryLoss;
        lab.ensure_refused(&Refusal { to: TO, more: &CANARY, code, also: &[], names: &names })
            .await?;
        let mut more = CANARY.to_vec();
        more.extend(["--accept-loss", &name]);
        let observer = lab.observer()?;
        let (ends, made) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let rollout = async {
            let id = lab.start_rollout(TO, &more).await;
            let ended = match &id {
                Ok(id) => lab.wait_rollout(id, ROLLOUT_LIMIT).await.map(drop),
                Err(_) => Ok(()),
            };
            ends.store(true, Ordering::Relaxed);
            ended.and(id)
        };
        let (id, churned) = tokio::join!(rollout, churn(lab, ends.clone(), made.clone()));
        let (id, ()) = (id?, churned?);
        let seen = observer.stop();
        lab.ensure_succeeded(&id, TO, &seen).await?;
        lab.ensure_restarts(&seen, &[])?;
        let made = made.load(Ordering::Relaxed);
        suite::print_line(&format!("{made} partitions came"));
        ensure!(made > 20, "only {made} partitions were made: that is no load");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_host_that_is_down_longer_than_the_recovery_wait_is_recovered_from() {
    let controller_cfg = vec![suite::short_recovery_wait()];
    suite::in_lab(&Options { controller_cfg, ..options() }, async |lab| {
        let hosts = lab.arm_stop_points(&["act.execute.upgrade.before"]).await?;
        let first = hosts[0];
        for host in &hosts {
            chunks_on_a_volume(lab, *host, EMPTY).await?;
        }
        // Otherwise nothing is copied.
        let allow = [&CANARY[..], &["--recovery", "allow"]].concat();
        lab.wait_ready(TO, &allow).await?;
        let (_, before) = copies(lab).await?;
        let observer = lab.observer()?;
        let id = lab.start_in_order(&hosts, TO, &allow).await?;
        lab.wait_agent_stopped(first).await?;
        let begun = wait::until("DolphinDB to copy replicas", NOTICE_LIMIT, || async {
            let (_, begun) = copies(lab).await.map_err(|error| format!("{error:#}"))?;
            if begun > before { Ok(begun - before) } else { Err("it copies none".to_owned()) }
        })
        .await?;
        suite::print_line(&format!("{begun} copies were begun while the host was down"));
        lab.resume_agent(first).await?;
        let seen = lab.wait_succeeded(&id, TO, observer).await?;
        lab.ensure_restarts(&seen, &[])
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn an_abort_brings_the_host_back_before_the_upgrade_and_forward_after_the_first_start() {
    // What does not start is not tried again and again here, nor for minutes. Others start within seconds.
    let policy_cfg = ["start_attempts=1", "start_timeout_ms=30000"].map(str::to_owned).to_vec();
    suite::in_lab(&Options { policy_cfg, ..options() }, async |lab| {
        let hosts = lab.arm_stop_points(&["act.execute.backup.after"]).await?;
        let first = hosts[0];
        // Aborted with everything stopped and nothing replaced: the host comes back as it was.
        let observer = lab.observer()?;
        let id = lab.start_in_order(&hosts, TO, &CANARY).await?;
        lab.wait_agent_stopped(first).await?;
        lab.steer("abort", &id).await?;
        lab.resume_agent(first).await?;
        let ended = lab.wait_rollout(&id, ROLLOUT_LIMIT).await?;
        ensure!(ended.state == RolloutState::Aborted, "{}", suite::summary(&ended));
        lab.steer_refused("resume", &id).await?;
        lab.wait_healthy().await?;
        let seen = observer.stop();
        ensure!(seen.overlaps().is_empty(), "{:?}", seen.overlaps());
        let names: BTreeSet<&str> = seen
            .changed_nodes()
            .iter()
            .filter_map(|a| seen.node(a))
            .map(|n| n.host.as_str())
            .collect();
        ensure!(names == BTreeSet::from([lab.host(first)?.name.as_str()]), "{names:?}");
        for (alias, version) in lab.versions().await? {
            ensure!(version == FROM, "`{alias}` answers {version} after an abort");
        }
        // A new version that does not start: there is no rollback, the lock stays, a person helps.
        let hosts = lab.host_order().await?;
        let first = hosts[0];
        let data = lab.alias(first, Role::DataNode)?;
        lab.inject_fault(&data, Kind::RefuseStartVersion, TO)?;
        let observer = lab.observer()?;
        let id = lab.start_in_order(&hosts, TO, &CANARY).await?;
        let halted = lab.wait_state(&id, RolloutState::Halted).await?;
        let name = lab.host(first)?.name.clone();
        let run = halted.hosts.iter().find(|it| it.host.as_str() == name).context("the host")?;
        let forward_only =
            matches!(&run.sequence, Some(SequenceState::Failed { first_start: true, .. }));
        ensure!(forward_only, "{}", suite::summary(&halted));
        let explained = suite::combined_output(&lab.cli(&["explain", &id]).await?);
        ensure!(explained.contains("retry"), "{explained}");
        let refused = lab.cli(&["rollout", "rollback-host", &id, "--reason", "a test"]).await?;
        ensure!(
            refused.code == Some(1),
            "a rollback after the first start: {}",
            suite::combined_output(&refused)
        );
        lab.clear_fault(&data, Kind::RefuseStartVersion)?;
        // Given up now, the host comes up with the new version; the next rollout would do the others.
        lab.steer("abort", &id).await?;
        let ended = lab.wait_rollout(&id, ROLLOUT_LIMIT).await?;
        ensure!(ended.state == RolloutState::Aborted, "{}", suite::summary(&ended));
        lab.wait_host_version(first, TO).await?;
        lab.wait_preflight_refusal(TO, &CANARY, &["GF0333", &id]).await?;
        let consent = [&CANARY[..], &["--override", "failed-version=a test"]].concat();
        let due = lab.pending_hosts(TO, &consent).await?;
        ensure!(!due.contains(&first), "host {first} would be upgraded again: {due:?}");
        let seen = observer.stop();
        ensure!(seen.overlaps().is_empty(), "{:?}", seen.overlaps());
        Ok(())
    })
    .await;
}

/// A command line that cannot be understood ends with 2, before anybody is asked.
#[tokio::test(flavor = "multi_thread")]
async fn wrong_command_lines_end_with_2() {
    let binaries = tokio::task::spawn_blocking(lab_harness::binaries::Binaries::ensure);
    let grayfin = binaries.await.expect("it does not panic").expect("it builds").grayfin();
    let lines: [&[&str]; 11] = [
        &["rollout", "start", "trade"],
        &["rollout", "start", "--to", TO],
        &["rollout", "start", "trade", "--to", TO, "--canary", "sometimes"],
        &["rollout", "start", "trade", "--to", TO, "--soak", "soon"],
        &["rollout", "start", "trade", "--to", TO, "--mode", "magic"],
        &["rollout", "start", "trade", "--to", TO, "--override", "no-reason"],
        &["rollout", "start", "tr ade", "--to", TO],
        &["rollout", "dance", "4f1c"],
        &["rollout", "pause"],
        &["watch"],
        &["hosts", "--colour"],
    ];
    for line in lines {
        let mut command = tokio::process::Command::new(&grayfin);
        let output = command.args(line).stdin(Stdio::null()).output().await.expect("it runs");
        let said = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{line:?}: {said}");
        assert!(said.contains("error") && output.stdout.is_empty(), "{line:?}: {said}");
    }
}

/// A table that a Raft group of all data nodes keeps. A site with such tables has these settings.
const KEPT: &str = "haStreamTable(2, table(1:0, [`time,`x], [TIMESTAMP,INT]), `orders, 1000)";
const ORDER: &str = "tableInsert(objByName(\"orders\", true), table([now()] as time, [1] as x))";
const ORDERS: &str = "exec count(*) from objByName(\"orders\", true)";

/// Two of three members run, and one of them lacks what was written while it was away: if the next host went down now,
/// nobody could write to the group's tables.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_member_of_a_raft_group_catches_up_before_the_next_host_goes_down() {
    let mut options = options();
    // A member that had caught up has until the next look for each write. The shipped soak is a minute.
    options.policy_cfg.push("soak_ms=30000".to_owned());
    options.controller_cfg.push("clusterName=trade".to_owned());
    let lines = [
        "persistenceDir=streams",
        "maxPubConnections=64",
        "streamingRaftGroups=2:node43:node44:node45",
    ];
    options.cluster_cfg.extend(lines.map(str::to_owned));
    suite::in_lab(&options, async |lab| {
        lab.wait_ready(TO, &CANARY).await?;
        let nodes = lab.data_nodes()?;
        wait::until("a table of the group", NOTICE_LIMIT, || run_on_any(&nodes, KEPT)).await?;
        let first = lab.host_order().await?[0];
        let data = lab.alias(first, Role::DataNode)?;
        lab.inject_fault(&data, Kind::SlowCatchUp, "3600000")?;
        let written = Arc::new(AtomicU64::new(0));
        let (count, writers) = (Arc::clone(&written), nodes.clone());
        let writer = tokio::spawn(async move {
            loop {
                // Only the group's leader takes it, and that changes.
                if run_on_any(&writers, ORDER).await.is_ok() {
                    count.fetch_add(1, Ordering::Relaxed);
                }
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        });
        let observer = lab.observer()?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        let behind = |it: &RolloutStatus| {
            let words = format!("`{data}` has the group's log up to");
            it.waiting.iter().any(|it| it.code == Code::GroupBehind && it.evidence.contains(&words))
        };
        let status = lab.wait_status(&id, "to wait for the member", behind).await?;
        ensure!(phase_of(&status, lab, first)? == HostPhase::Recovering, "{status:?}");
        // Meanwhile the others take every write.
        let before = written.load(Ordering::Relaxed);
        wait::until("ten more writes", NOTICE_LIMIT, || async {
            let now = written.load(Ordering::Relaxed);
            if now >= before + 10 { Ok(()) } else { Err(format!("{} came", now - before)) }
        })
        .await?;
        ensure!(
            lab.rollout_status(&id)
                .await?
                .hosts
                .iter()
                .filter(|it| it.started_ms.is_some())
                .count()
                == 1
        );
        lab.clear_fault(&data, Kind::SlowCatchUp)?;
        let seen = lab.wait_succeeded(&id, TO, observer).await?;
        lab.ensure_restarts(&seen, &[])?;
        writer.abort();
        drop(writer.await);
        let written = i64::try_from(written.load(Ordering::Relaxed))?;
        wait::until("every member to have every order", NOTICE_LIMIT, || async {
            for node in &nodes {
                let found = node.number(ORDERS).await.map_err(|error| format!("{error:#}"))?;
                if found < written {
                    return Err(format!("{found} of {written}"));
                }
            }
            Ok(())
        })
        .await
    })
    .await;
}
