//! Replication between clusters and Orca's stream graphs in a rollout. The stand-in shows only their status tables.

use anyhow::ensure;
use grayfin_types::Code;
use lab_harness::suite::{self, CANARY};
use lab_harness::{Lab, Options};
use standin::{config::Role, faults::Kind};

use crate::{
    clients::workload::wait_for,
    preflight::variants::put_package,
    rollouts::restarts::{configure, options, save_live, show},
};

fn set_on_all(lab: &Lab, role: Role, kind: Kind, argument: &str) -> anyhow::Result<()> {
    lab.cluster()
        .with_role(role)
        .try_for_each(|node| lab.inject_fault(node.alias(), kind, argument))
}

async fn wait_first_lock(lab: &Lab, id: &str) -> anyhow::Result<()> {
    lab.wait_status(id, "a lock", |status| status.hosts.iter().any(|it| it.started_ms.is_some()))
        .await
        .map(drop)
}

async fn wait_held_after_one_host(lab: &Lab, id: &str, code: Code) -> anyhow::Result<String> {
    let status = wait_for(lab, id, code).await?;
    ensure!(status.hosts.iter().filter(|host| host.started_ms.is_some()).count() == 1);
    show(lab, &["explain", id]).await
}

async fn replication_stops_and_catches_up(mode: &str) {
    const TO: &str = "3.00.2.4";
    let cluster_cfg = vec![format!("clusterReplicationMode={mode}")];
    let options = Options { version: "3.00.2.1".to_owned(), cluster_cfg, ..options() };
    suite::in_lab(&options, async |lab| {
        put_package(lab, TO).await?;
        let set = |state| set_on_all(lab, Role::Controller, Kind::Replication, state);
        set("idle")?;
        let observer = lab.observer()?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        wait_first_lock(lab, &id).await?;
        // The followers are asked instead.
        let leader = lab.leader(lab.cluster()).await?.alias();
        lab.inject_fault(leader, Kind::StrangeAnswer, "getSlaveReplicationQueueStatus")?;
        if mode == "master" {
            lab.cluster()
                .with_role(Role::Controller)
                .try_for_each(|it| lab.clear_fault(it.alias(), Kind::Replication))?;
        } else {
            set("stopped")?;
        }
        let output = wait_held_after_one_host(lab, &id, Code::ReplicationStopped).await?;
        ensure!(output.contains("--override replication=REASON"), "{output}");
        // The control: it stays far behind, and delays no host.
        set("advancing")?;
        lab.wait_succeeded(&id, TO, observer).await.map(drop)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_master_waits_for_a_standby_that_is_gone_and_not_for_one_that_is_behind() {
    replication_stops_and_catches_up("master").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_standby_waits_for_a_stopped_queue_and_not_for_one_that_is_behind() {
    replication_stops_and_catches_up("slave").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_graph_needs_consent_for_its_state_and_must_run_again() {
    const TARGET: &str = "3.00.5.1";
    let cluster_cfg = vec!["enableORCA=true".to_owned()];
    suite::in_lab(
        &Options { version: "3.00.5".to_owned(), cluster_cfg, ..options() },
        async |lab| {
            let set = |status: &str| {
                let graphs = format!(
                    "bars={status},engine saved=running,engine,checkpoints plain=running old=failed"
                );
                set_on_all(lab, Role::DataNode, Kind::StreamGraphs, &graphs)
            };
            put_package(lab, TARGET).await?;
            set("running,checkpoints,unsaved")?;
            lab.wait_preflight_refusal(TARGET, &CANARY, &["memory-loss", "graph/bars"]).await?;
            set_on_all(lab, Role::DataNode, Kind::StrangeAnswer, "getOrcaCheckpointJobInfo")?;
            lab.wait_ready(TARGET, &CANARY).await?;
            ensure!(
                show(lab, &["plan", "--to", TARGET])
                    .await?
                    .contains("not checked: whether a restart loses")
            );
            set_on_all(lab, Role::DataNode, Kind::StrangeAnswer, "none")?;
            set("running")?;
            lab.wait_preflight_refusal(TARGET, &CANARY, &["memory-loss", "graph/bars"]).await?;
            let more = [&CANARY[..], &["--accept-loss", "graph/bars"]].concat();
            lab.wait_ready(TARGET, &more).await?;
            let plan = show(lab, &[&["plan", "--to", TARGET], &more[..]].concat()).await?;
            ensure!(plan.contains("«old» is broken already") && !plan.contains("saved"), "{plan}");

            let observer = lab.observer()?;
            let id = lab.start_rollout(TARGET, &more).await?;
            wait_first_lock(lab, &id).await?;
            set("failed")?;
            let output = wait_held_after_one_host(lab, &id, Code::GraphStopped).await?;
            ensure!(
                output.contains("«bars» worked before") && !output.contains("«old»"),
                "{output}"
            );
            set("running")?;
            lab.wait_succeeded(&id, TARGET, observer).await?;

            let turn = lab.cli(&["turn", &lab.host(1)?.name, "--", "true"]).await?;
            let output = suite::combined_output(&turn);
            ensure!(turn.code == Some(0) && output.contains("«bars»"), "{output}");
            Ok(())
        },
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn orca_is_kept_on_and_graphs_are_judged_while_any_node_lists_them() {
    const TARGET: &str = "3.00.5.1";
    suite::in_lab(&Options { version: "3.00.4.1".to_owned(), ..options() }, async |lab| {
        let set = |graphs| set_on_all(lab, Role::DataNode, Kind::StreamGraphs, graphs);
        let more = [&CANARY[..], &["--accept-compat-risk", "a test"]].concat();
        put_package(lab, TARGET).await?;
        lab.wait_ready(TARGET, &more).await?;
        set("bars=running")?;
        lab.wait_preflight_refusal(TARGET, &more, &["stream-graphs", "Orca"]).await?;
        show(lab, &[&["plan", "--to", TARGET], &more[..]].concat()).await?;
        save_live(lab, "enableORCA=true").await?;
        lab.wait_preflight_refusal(TARGET, &more, &["stream-graphs", "Orca"]).await?;
        for host in &lab.topology().hosts {
            configure(lab, host.number, "enableORCA=true")?;
        }
        lab.wait_ready(TARGET, &more).await?;

        let unreadable = format!("getStreamGraphMeta@{TARGET}");
        set_on_all(lab, Role::DataNode, Kind::StrangeAnswer, &unreadable)?;
        let id = lab.start_rollout(TARGET, &more).await?;
        lab.wait_status(&id, "the second lock", |status| {
            status.hosts.iter().filter(|it| it.started_ms.is_some()).count() == 2
        })
        .await?;
        set("bars=failed")?;
        wait_for(lab, &id, Code::GraphStopped).await?;
        set("bars=running")?;
        lab.wait_state(&id, grayfin_types::rollout::RolloutState::Succeeded).await?;
        let output = show(lab, &["rollout", "status", &id]).await?;
        ensure!(output.contains("no longer checked: `stream-graphs`"), "{output}");
        let log = lab.cli(&["rollout", "watch", &id, "--from", "1"]).await?.out;
        ensure!(log.contains("`stream-graphs` is not checked"), "{log}");
        let file = lab.paths().root().join("report.html").display().to_string();
        show(lab, &["rollout", "report", &id, "--output", &file]).await?;
        ensure!(std::fs::read_to_string(file)?.contains("no longer checked"));
        Ok(())
    })
    .await;
}
