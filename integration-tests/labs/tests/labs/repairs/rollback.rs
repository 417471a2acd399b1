//! The rollback of a patch, for each thing that an older version may do with newer files.

use anyhow::ensure;
use grayfin_types::rollout::RolloutState;
use lab_harness::suite::{self, CANARY, FROM, TO};
use lab_harness::{Lab, demo::site, wait};
use standin::{config::Role, faults::Kind};

use crate::repairs::repair::{add_package, fail_to_start, leave_down, options, roll_out_fix, run};

fn inject(lab: &Lab, roles: &[Role], kind: Kind, argument: &str) -> anyhow::Result<()> {
    let mut nodes = lab.cluster().nodes.iter().filter(|node| roles.contains(&node.role));
    nodes.try_for_each(|node| lab.inject_fault(node.alias(), kind, argument))
}

const BOTH: [Role; 2] = [Role::Controller, Role::DataNode];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn an_older_patch_that_starts_repairs_a_left_down_host() {
    suite::in_lab(&options(), async |lab| {
        inject(lab, &BOTH, Kind::ReadNewerPatch, "")?;
        add_package(lab, FROM).await?;
        ensure!(run(lab, &["plan", "--to", TO], 0).await?.contains("would attempt a rollback"));
        let observer = lab.observer()?;
        let (id, _) = fail_to_start(lab, Role::DataNode).await?;
        ensure!(
            run(lab, &["explain", &id], 0).await?.contains(&format!("back to {FROM}, at a risk"))
        );
        leave_down(lab, &id, 0).await?;
        wait::until_true("the package to arrive", suite::NOTICE_LIMIT, || async {
            lab.cli(&["preflight", "--rollback"]).await.is_ok_and(|it| it.code == Some(0))
        })
        .await?;
        for language in ["en", "zh"] {
            run(lab, &["explain", &id, "--lang", language], 0).await?;
            run(lab, &["plan", "--rollback", "--lang", language], 0).await?;
        }
        let id = lab.start_rollback(&CANARY).await?;
        let status = lab.wait_state(&id, RolloutState::Succeeded).await?;
        for language in ["en", "zh"] {
            run(lab, &["rollout", "watch", &id, "--from", "1", "--lang", language], 0).await?;
        }
        lab.wait_healthy().await?;
        ensure!(lab.versions().await?.values().all(|it| it == FROM));
        ensure!(
            status.canary.verified > 0
                && status.canary.lost == 0
                && observer.stop().overlaps().is_empty()
        );
        ensure!(!run(lab, &["hosts"], 0).await?.contains("GF0"));
        Ok(())
    })
    .await;
}

/// Upgrades every host, and starts their rollback. That must halt on the first host; then the fix must heal it.
async fn fail_and_upgrade(lab: &Lab, evidence: &str) -> anyhow::Result<()> {
    lab.wait_ready(TO, &CANARY).await?;
    let id = lab.start_rollout(TO, &CANARY).await?;
    lab.wait_state(&id, RolloutState::Succeeded).await?;
    site::create_databases(lab, &lab.alias(1, Role::DataNode)?, "").await?;

    let observer = lab.observer()?;
    let id = lab.start_rollback(&[&CANARY[..], &["--vendor-confirmed", "T-1"]].concat()).await?;
    let halted = lab.wait_halted(&id, &[evidence]).await?;
    run(lab, &["explain", &id], 0).await?;
    if suite::summary(&halted).contains("first_start: true") {
        leave_down(lab, &id, 0).await?;
    } else {
        lab.steer("abort", &id).await?;
    }
    let canary = lab.wait_state(&id, RolloutState::Aborted).await?.canary;
    ensure!(canary.verified == canary.acknowledged && canary.lost == 0, "{canary:?}");
    let downtimes = observer.stop().downtime_by_host(&lab.cluster().name);
    ensure!(downtimes.values().filter(|spans| !spans.is_empty()).count() == 1, "{downtimes:?}");
    ensure!(run(lab, &["explain", &id], 0).await?.contains("--to FIXED_VERSION"));

    roll_out_fix(lab).await?;
    for node in lab.cluster().with_role(Role::DataNode) {
        site::verify_databases(lab, node.alias(), "").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn an_older_controller_refuses_the_files() {
    suite::in_lab(&options(), async |lab| {
        fail_and_upgrade(lab, "Unsupported metadata version").await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn only_the_older_data_node_refuses_the_files() {
    suite::in_lab(&options(), async |lab| {
        inject(lab, &[Role::Controller], Kind::ReadNewerPatch, "")?;
        fail_and_upgrade(lab, "Unsupported metadata version").await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_older_patch_rewrites_the_files_and_exits() {
    suite::in_lab(&options(), async |lab| {
        inject(lab, &BOTH, Kind::ReadNewerPatch, "")?;
        inject(lab, &[Role::DataNode], Kind::StartThenDie, &format!("4000 {FROM}"))?;
        fail_and_upgrade(lab, "exited").await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_older_patch_starts_with_chunks_missing() {
    suite::in_lab(&options(), async |lab| {
        inject(lab, &BOTH, Kind::ReadNewerPatch, "")?;
        inject(lab, &[Role::DataNode], Kind::LoseChunks, FROM)?;
        fail_and_upgrade(lab, "chunk").await
    })
    .await;
}
