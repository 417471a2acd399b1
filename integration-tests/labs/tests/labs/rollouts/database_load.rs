//! A large or busy database: Grayfin asks it little, and waits for its slow answers.
//!
//! Needs the stand-in, which counts its calls.

use std::time::Duration;

use anyhow::{Context, ensure};
use grayfin_types::{Code, rollout::RolloutState};
use lab_harness::suite::{self, CANARY, NOTICE_LIMIT, ROLLOUT_LIMIT, TO, options};
use lab_harness::{Lab, Options, wait};
use standin::{call_log::CallCounts, config::Role, faults::Kind};

use crate::repairs::{alarms::pause_after_first, goals::ensure_healthy, repair::run};

const SCAN: &str = "getClusterChunksStatus";

/// Dozens of probes, and less than the half minute for which a host agent keeps its slow facts.
const WATCHED: Duration = Duration::from_secs(20);

/// Gives all nodes of a role a fault, and has them log their calls.
fn inject(lab: &Lab, role: Role, kind: Kind, argument: &str) -> anyhow::Result<()> {
    for node in lab.cluster().with_role(role) {
        lab.inject_fault(node.alias(), Kind::LogCalls, "")?;
        lab.inject_fault(node.alias(), kind, argument)?;
    }
    Ok(())
}

/// How often the nodes of a role have run a function, together.
fn runs(lab: &Lab, role: Role, function: &str) -> anyhow::Result<u64> {
    let nodes = lab.cluster().with_role(role);
    nodes.map(|node| Ok(CallCounts::read(&lab.faults(node.alias())?)?.runs_of(function))).sum()
}

async fn runs_while_watched(lab: &Lab, role: Role, function: &str) -> anyhow::Result<u64> {
    let before = runs(lab, role, function)?;
    tokio::time::sleep(WATCHED).await;
    Ok(runs(lab, role, function)? - before)
}

/// Waits until the controllers have answered so many probes that none from before can be running.
async fn wait_for_probes_in_flight(lab: &Lab) -> anyhow::Result<()> {
    inject(lab, Role::Controller, Kind::LogCalls, "")?;
    let have_ended =
        async || runs(lab, Role::Controller, "getClusterPerf").is_ok_and(|it| it >= 10);
    wait::until_true("further probes", NOTICE_LIMIT, have_ended).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_pause_scans_nothing_and_its_end_shows_a_lost_copy() {
    suite::in_lab(&options(), async |lab| {
        let (id, ..) = pause_after_first(lab).await?;
        wait_for_probes_in_flight(lab).await?;
        // From now on a scan would show that every chunk lacks a copy.
        inject(lab, Role::Controller, Kind::WrongReplicaCount, "-1")?;
        let scans = runs_while_watched(lab, Role::Controller, SCAN).await?;
        ensure!(scans == 0, "{scans} scans");
        let screen = run(lab, &["rollout", "status"], 0).await?;
        ensure!(
            screen.contains("The replicas of the chunks are not scanned now")
                && !screen.contains("GF02")
        );

        lab.steer("resume", &id).await?;
        let status = lab
            .wait_status(&id, "to miss the copies", |status| {
                status.waiting.iter().any(|why| why.code == Code::ReplicasMissing)
            })
            .await?;
        ensure!(status.hosts.iter().filter(|run| run.started_ms.is_some()).count() == 1);

        for node in lab.cluster().with_role(Role::Controller) {
            lab.clear_fault(node.alias(), Kind::WrongReplicaCount)?;
        }
        lab.wait_state(&id, RolloutState::Succeeded).await?;
        ensure_healthy(lab, TO).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn slow_nodes_are_not_asked_again_at_each_probe() {
    suite::in_lab(&options(), async |lab| {
        let delays = "objs=2500 license=2500 getClusterDFSDatabases=2500";
        for role in [Role::DataNode, Role::Controller, Role::DdbAgent] {
            inject(lab, role, Kind::SlowAnswer, delays)?;
        }
        let timed_out = async || runs(lab, Role::DataNode, "objs").is_ok_and(|count| count >= 3);
        wait::until_true("each node's inventory to time out", NOTICE_LIMIT, timed_out).await?;
        let (inventories, licences) = tokio::try_join!(
            runs_while_watched(lab, Role::DataNode, "objs"),
            runs_while_watched(lab, Role::Controller, "license"),
        )?;
        ensure!(
            inventories <= 3 && licences <= 3,
            "{inventories} inventories, {licences} licences"
        );

        // A plan does not take the gaps from the cache, and waits for the list of databases.
        for role in [Role::DataNode, Role::Controller, Role::DdbAgent] {
            inject(lab, role, Kind::SlowAnswer, "getClusterDFSDatabases=2500")?;
        }
        ensure!(lab.preflight(TO, &CANARY).await?.ready);
        let lists = runs_while_watched(lab, Role::DataNode, "getClusterDFSDatabases").await?;
        ensure!(lists == 0, "the databases were listed {lists} more times");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_scan_that_ran_out_of_memory_is_not_repeated_at_once() {
    suite::in_lab(&options(), async |lab| {
        inject(lab, Role::Controller, Kind::OutOfMemory, SCAN)?;
        for _ in 0..2 {
            let screen = run(lab, &["preflight", "--to", TO], 3).await?;
            let scans = runs(lab, Role::Controller, SCAN)?;
            ensure!(scans == 1, "{scans} scans");
            ensure!(screen.contains("setMaxMemSize") && screen.contains("restart"), "{screen}");
        }
        run(lab, &["--lang", "zh", "preflight", "--to", TO], 3).await?;

        for node in lab.cluster().with_role(Role::Controller) {
            lab.clear_fault(node.alias(), Kind::OutOfMemory)?;
        }
        for host in &lab.topology().hosts {
            lab.restart_agent(host.number).await?;
        }
        lab.wait_ready(TO, &CANARY).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_first_start_waits_for_a_scan_of_a_minute() {
    // While a scan runs, a probe takes 10 s. The labs' usual limit is below that.
    let options = Options { policy_cfg: vec!["fact_age_max_ms=15000".to_owned()], ..options() };
    suite::in_lab(&options, async |lab| {
        // This preflight's scan is too old for the start.
        lab.wait_ready(TO, &CANARY).await?;
        tokio::time::sleep(WATCHED).await;
        inject(lab, Role::Controller, Kind::SlowAnswer, &format!("{SCAN}=60000"))?;

        let start = ["rollout", "start", "--to", TO];
        let output = lab.cli_at_terminal(&start, "y\n", ROLLOUT_LIMIT).await?;
        suite::print_line(&output.out);
        let screen = output.out.split_whitespace().collect::<Vec<_>>().join(" ");
        ensure!(output.code == Some(0) && screen.contains("still counting"), "{screen}");
        ensure!(screen.contains("a chunk scan takes 1m"), "{screen}");
        ensure!(runs(lab, Role::Controller, SCAN)? == 1);

        // The first host's soak waits ten minutes for the next scan.
        let id = lab.rollout_ids().await?.pop().context("no rollout")?;
        lab.wait_status(&id, "to wait for the next scan", |status| {
            status.waiting.iter().any(|why| why.evidence.contains("the next scan begins in"))
        })
        .await?;
        run(lab, &["--lang", "zh", "rollout", "status"], 0).await?;
        run(lab, &["rollout", "status"], 0).await.map(drop)
    })
    .await;
}
