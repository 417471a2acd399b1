//! What Grayfin leaves in the cluster and on its hosts.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use grayfin_types::rollout::RolloutState;
use lab_harness::suite::{self, CANARY, NOTICE_LIMIT};
use lab_harness::{Lab, Options, Target, wait};

/// On older versions the canary leaves its table.
const FROM: &str = "3.00.5";
const TO: &str = "3.00.5.1";

async fn rows(lab: &Lab) -> anyhow::Result<u64> {
    let count = "exec count(*) from loadTable(\"dfs://grayfin_canary\", \"rows\")";
    let nodes = lab.data_nodes()?;
    let ask = || async { nodes[0].number(count).await.map_err(|error| format!("{error:#}")) };
    Ok(wait::until("the canary's table", NOTICE_LIMIT, ask).await?.try_into()?)
}

async fn has_malloc_settings(lab: &Lab, target: &Target) -> anyhow::Result<bool> {
    let process = lab.processes_of(target).await?.pop().context("it does not run")?;
    let all = fs::read(format!("/proc/{}/environ", process.pid))?;
    Ok(all.split(|byte| *byte == 0).any(|it| it.starts_with(b"MALLOC_")))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_paused_canary_idles_and_the_next_rollout_removes_its_rows() {
    suite::in_lab(&Options { version: FROM.to_owned(), ..Options::default() }, async |lab| {
        lab.wait_ready(TO, &CANARY).await?;
        let id =
            lab.start_rollout(TO, &[&CANARY[..], &["--pause-after", "first"]].concat()).await?;
        lab.wait_state(&id, RolloutState::Paused).await?;
        lab.wait_status(&id, "to idle", |it| it.canary.state.as_str() == "idle").await?;
        let (began, before) = (Instant::now(), rows(lab).await?);
        let idle = lab.rollout_status(&id).await?.canary;
        let more =
            |it: &grayfin_types::rollout::RolloutStatus| it.canary.acknowledged > idle.acknowledged;
        let later = lab.wait_status(&id, "to write an idle row", more).await?.canary;
        let written = rows(lab).await? - before;
        ensure!(written <= 1 + began.elapsed().as_secs() / 10, "{written} rows");
        let rest = Duration::from_secs(9).as_millis().try_into()?;
        ensure!(later.longest_gap_ms < idle.longest_gap_ms.max(rest) + 1, "{later:?}");
        lab.steer("abort", &id).await?;
        lab.wait_state(&id, RolloutState::Aborted).await?;
        ensure!(lab.verify_canary().await?.0, "the rows stay until the next rollout");

        lab.wait_ready(TO, &CANARY).await?;
        let observer = lab.observer()?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        lab.wait_succeeded(&id, TO, observer).await?;
        let (canary, rows) = (lab.rollout_status(&id).await?.canary, rows(lab).await?);
        ensure!(rows <= canary.sent + canary.duplicates, "{rows} rows: {canary:?}");
        let (is_content, said) = lab.verify_canary().await?;
        ensure!(is_content, "{said}");
        for host in &lab.topology().hosts {
            let journals = lab.paths().agent(&host.name).join("state/canary");
            for cluster in fs::read_dir(journals).into_iter().flatten() {
                ensure!(fs::read_dir(cluster?.path())?.count() == 1, "on `{}`", host.name);
            }
            ensure!(has_malloc_settings(lab, &Target::Agent(host.number)).await?);
        }
        // The host agents have started every one of them.
        for node in &lab.cluster().nodes {
            let target = Target::Node(node.alias().to_owned());
            ensure!(!has_malloc_settings(lab, &target).await?, "{target} has inherited them");
        }
        Ok(())
    })
    .await;
}
