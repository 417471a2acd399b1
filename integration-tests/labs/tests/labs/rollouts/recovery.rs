//! Replicas that are missing, and those that come back.
//!
//! - A recovery oscillates after a host: it ends, everything is well for a moment, and it begins again, several times.
//!   The rollout stands, says each time for what, and continues when it is quiet.
//! - DolphinDB copies a host's replicas to others though the host is up again.
//! - Old chunks have fewer replicas than the factor, which was raised since.
//!
//! Needs the stand-in for a recovery that does not end and for copies that nobody needs; the rest could be real.

use std::collections::BTreeSet;

use anyhow::{Context, ensure};
use grayfin_types::{
    Code,
    events::{Event, EventBody},
    rollout::{HostPhase, RolloutState, RolloutStatus},
};
use lab_harness::suite::{self, CANARY, FROM, FileOverride, NOTICE_LIMIT, ROLLOUT_LIMIT, TO};
use lab_harness::{Lab, Options, Target, wait};
use standin::config::Role;
use standin::faults::Kind;

use crate::host_faults::faults_of_others::copies;

/// How often it begins again.
const ROUNDS: usize = 3;
/// Time enough to see that all is well and to end that.
const SOAK: &str = "soak_ms=10000";

fn waits_for(status: &RolloutStatus, code: Code) -> bool {
    status.waiting.iter().any(|reason| reason.code == code)
}

/// Waits for the recovery of a chunk that is named; meanwhile no other host is begun with.
async fn recovers(lab: &Lab, id: &str, host: &str) -> anyhow::Result<()> {
    let what = "to wait for recovering chunks";
    let status = lab.wait_status(id, what, |it| waits_for(it, Code::ChunksRecovering)).await?;
    let reason = status.waiting.iter().find(|it| it.code == Code::ChunksRecovering);
    let reason = reason.context("just seen")?;
    ensure!(reason.subject.starts_with('/'), "no chunk's path: {reason:?}");
    ensure!(status.state == RolloutState::Running, "{}", suite::summary(&status));
    let begun = status.hosts.iter().filter(|it| it.started_ms.is_some());
    let begun: Vec<&str> = begun.map(|it| it.host.as_str()).collect();
    ensure!(begun == [host], "{}", suite::summary(&status));
    // Which chunks recover changes from look to look: both must come to name the same one.
    wait::until("`explain` to name the chunk", NOTICE_LIMIT, || async {
        let status = lab.rollout_status(id).await.map_err(|error| format!("{error:#}"))?;
        let explained = lab.cli(&["explain", id]).await.map_err(|error| format!("{error:#}"))?;
        let explained = suite::combined_output(&explained);
        let named = status
            .waiting
            .iter()
            .any(|it| it.code == Code::ChunksRecovering && explained.contains(&it.subject));
        if named && explained.contains("GF0405") { Ok(()) } else { Err(explained) }
    })
    .await
}

/// The recovery ends, all is well and has been for a moment, and then the data node dies and misses
/// rows: it begins again.
async fn ends_and_begins_again(lab: &Lab, id: &str, data: &str) -> anyhow::Result<()> {
    lab.clear_fault(data, Kind::NeverFinishRecovery)?;
    let soaks = |status: &RolloutStatus| {
        let well = |it: &grayfin_types::reason::Reason| it.evidence.starts_with("healthy for");
        waits_for(status, Code::Soaking) && status.waiting.iter().any(well)
    };
    lab.wait_status(id, "to soak", soaks).await?;
    lab.kill(&Target::Node(data.to_owned())).await?;
    // It ran the new version, so its exit halts the rollout.
    lab.wait_halted(id, &["GF0423", data]).await?;
    lab.write_to_every_partition().await?;
    lab.inject_fault(data, Kind::NeverFinishRecovery, "")?;
    lab.restart(&Target::Node(data.to_owned())).await?;
    lab.steer("resume", id).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_recovery_that_begins_again_and_again_is_waited_for_until_it_is_quiet() {
    let policy_cfg = vec![SOAK.to_owned()];
    let options = Options { version: FROM.to_owned(), policy_cfg, ..Options::default() };
    suite::in_lab(&options, async |lab| {
        lab.wait_ready(TO, &CANARY).await?;
        let _rows = lab.write_rows().await?;
        // Which host is the first is sure only when it has begun: the leading controller may change.
        let all = lab.cluster().with_role(Role::DataNode);
        let all: Vec<String> = all.map(|node| node.alias().to_owned()).collect();
        all.iter().try_for_each(|alias| lab.inject_fault(alias, Kind::NeverFinishRecovery, ""))?;
        let observer = lab.observer()?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        let begun = |status: &RolloutStatus| {
            let first = status.hosts.iter().find(|it| it.started_ms.is_some());
            first.map(|it| it.host.to_string())
        };
        let status = lab.wait_status(&id, "to begin", |it| begun(it).is_some()).await?;
        let name = begun(&status).context("just seen")?;
        let first = lab.host_number(&name)?;
        let data = lab.cluster().on_host(first, Role::DataNode).context("a data node")?;
        let data = data.alias().to_owned();
        let others = all.iter().filter(|alias| **alias != data);
        others
            .into_iter()
            .try_for_each(|alias| lab.clear_fault(alias, Kind::NeverFinishRecovery))?;
        recovers(lab, &id, &name).await?;
        for round in 1..=ROUNDS {
            ends_and_begins_again(lab, &id, &data).await?;
            recovers(lab, &id, &name).await?;
            suite::print_line(&format!("it began again, {round} of {ROUNDS}"));
        }
        let seen = observer.report();
        let disturbed: BTreeSet<&str> = seen
            .changed_nodes()
            .iter()
            .filter_map(|alias| seen.node(alias))
            .map(|node| node.host.as_str())
            .collect();
        ensure!(disturbed == BTreeSet::from([name.as_str()]), "{disturbed:?}");
        lab.clear_fault(&data, Kind::NeverFinishRecovery)?;
        let status = lab.wait_rollout(&id, ROLLOUT_LIMIT).await?;
        ensure!(status.hosts.iter().all(|it| it.phase == HostPhase::Done), "{status:?}");
        let seen = observer.stop();
        lab.ensure_succeeded(&id, TO, &seen).await?;
        lab.ensure_restarts(&seen, &[(data.as_str(), 2 + ROUNDS)])?;
        told_each_time(lab, &id).await
    })
    .await;
}

/// Who reads the events later sees every turn.
async fn told_each_time(lab: &Lab, id: &str) -> anyhow::Result<()> {
    let watched = lab.cli(&["rollout", "watch", id, "--json"]).await?;
    let events: Result<Vec<Event>, _> =
        watched.out.lines().map(|line| serde_json::from_slice(line.as_bytes())).collect();
    let recovering = |event: &&Event| {
        matches!(&event.body, EventBody::Waiting { reasons }
            if reasons.iter().any(|it| it.code == Code::ChunksRecovering))
    };
    let told = events?.iter().filter(recovering).count();
    ensure!(told > ROUNDS, "the recovery was told {told} times");
    Ok(())
}

/// DolphinDB keeps the copies that it wants while a host is away, and makes them when recovery continues.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn copies_that_wait_until_recovery_goes_on_are_told_and_waited_for() {
    let keeps = "standinKeepsRecoveryTasks=1".to_owned();
    let controller_cfg = vec![suite::short_recovery_wait(), keeps];
    let options = Options { version: FROM.to_owned(), controller_cfg, ..Options::default() };
    suite::in_lab(&options, async |lab| {
        let rows = lab.write_rows().await?;
        let hosts = lab.arm_stop_points(&["act.execute.upgrade.before"]).await?;
        lab.wait_ready(TO, &CANARY).await?;
        let (made, begun) = copies(lab).await?;
        let observer = lab.observer()?;
        let id = lab.start_in_order(&hosts, TO, &CANARY).await?;
        lab.wait_agent_stopped(hosts[0]).await?;
        wait::until("DolphinDB to want copies", NOTICE_LIMIT, || async {
            let now = copies(lab).await.map_err(|error| format!("{error:#}"))?;
            if now.0 > made { Ok(()) } else { Err(format!("{now:?}")) }
        })
        .await?;
        lab.resume_agent(hosts[0]).await?;
        let seen = lab.wait_succeeded(&id, TO, observer).await?;
        lab.ensure_restarts(&seen, &[])?;
        drop(rows);
        ensure!(copies(lab).await?.1 > begun, "nothing was copied");
        let watched = lab.cli(&["rollout", "watch", &id, "--json"]).await?;
        let told = watched.out.contains("copies of chunks to other hosts wait");
        ensure!(told && watched.out.contains("cancelRecoveryTask"), "{}", watched.out);
        lab.ensure_controllers_restored(0).await
    })
    .await;
}

/// The site's chunks have two replicas, new ones get three. Host agents keep the list of the old ones.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_site_that_raised_its_replication_factor_upgrades_without_an_override() {
    let policy_cfg = vec!["baseline_max=3".to_owned()];
    let options = Options { version: FROM.to_owned(), hosts: 4, policy_cfg, ..Options::default() };
    suite::in_lab(&options, async |lab| {
        let _rows = lab.write_rows().await?;
        let mut raised = Vec::new();
        for node in lab.cluster().with_role(Role::Controller) {
            let work = lab.paths().work(&lab.host(node.host)?.name, lab.cluster());
            let file = work.join("config/controller.cfg");
            let three =
                |text: &str| text.replace("dfsReplicationFactor=2", "dfsReplicationFactor=3");
            raised.push(FileOverride::edit(&file, three)?);
            lab.restart(&Target::Node(node.alias().to_owned())).await?;
            lab.wait_healthy().await?;
        }
        lab.wait_ready(TO, &CANARY).await?;
        let checked = lab.cli(&["preflight", &lab.cluster().name, "--to", TO]).await?;
        let said = suite::combined_output(&checked);
        ensure!(said.contains("have fewer than 3 replicas"), "{said}");
        let observer = lab.observer()?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        let seen = lab.wait_succeeded(&id, TO, observer).await?;
        lab.ensure_restarts(&seen, &[])?;
        let watched = lab.cli(&["rollout", "watch", &id, "--json"]).await?;
        ensure!(watched.out.contains("\"kept\":"), "no host agent kept the list: {}", watched.out);
        Ok(())
    })
    .await;
}
