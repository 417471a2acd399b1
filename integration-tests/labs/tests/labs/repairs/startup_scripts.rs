//! A startup script that fails halts the rollout, although its node starts.

use std::{fs, time::Duration};

use anyhow::ensure;
use grayfin_types::rollout::RolloutState;
use lab_harness::{
    Lab, Target,
    suite::{self, CANARY, TO},
    wait,
};
use standin::config::Role;

use crate::{
    installation::packages::tell,
    repairs::{
        alarms::notifications,
        goals::ensure_healthy,
        repair::{options, run},
    },
};

const WORKS: &str = "x = 1";
const FAILS: &str = r#"run("feed.dos")"#;

fn write_script(lab: &Lab, host: u8, script: &str) -> anyhow::Result<()> {
    let server_dir = lab.paths().server(&lab.host(host)?.name, lab.cluster());
    Ok(fs::write(server_dir.join("startup.dos"), script)?)
}

fn log_file(lab: &Lab, host: u8) -> anyhow::Result<std::path::PathBuf> {
    let server_dir = lab.paths().server(&lab.host(host)?.name, lab.cluster());
    Ok(server_dir.join(format!("clusterDemo/log/{}.log", lab.alias(host, Role::DataNode)?)))
}

/// Leaves a run of this script in the log of the host's data node.
async fn start_with_script(lab: &Lab, host: u8, script: &str) -> anyhow::Result<()> {
    write_script(lab, host, script)?;
    let node = Target::Node(lab.alias(host, Role::DataNode)?);
    lab.kill(&node).await?;
    lab.restart(&node).await?;
    lab.wait_healthy().await
}

async fn repair(lab: &Lab, way: &str, code: i32) -> anyhow::Result<String> {
    run(lab, &["rollout", "repair", "--yes", "--reason", "tried", "--way", way], code).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_failure_halts_unless_the_previous_start_had_it_and_a_retry_accepts_it() {
    suite::in_lab(&options(), async |lab| {
        let hosts = lab.host_order().await?;
        start_with_script(lab, hosts[0], FAILS).await?;
        start_with_script(lab, hosts[1], WORKS).await?;
        hosts.iter().try_for_each(|host| write_script(lab, *host, FAILS))?;

        let id = lab.start_in_order(&hosts, TO, &CANARY).await?;
        for (host, code, exit_code) in [(hosts[1], "GF0518", 5), (hosts[2], "GF0519", 0)] {
            let node = lab.alias(host, Role::DataNode)?;
            lab.wait_halted(&id, &[code, &node, "Cannot open the script file"]).await?;
            run(lab, &["explain", "--lang", "zh"], 0).await?;
            ensure!(run(lab, &["explain"], 0).await?.contains("It cannot wait"));
            repair(lab, "retry", exit_code).await?;
        }

        let caveat = "a startup script has failed on";
        ensure!(run(lab, &["rollout", "status", &id], 0).await?.contains(caveat));
        ensure!(lab.rollout_status(&id).await?.caveats.failed_scripts.len() == 3);
        let report = lab.paths().root().join("report.html").display().to_string();
        run(lab, &["rollout", "report", &id, "--output", &report], 0).await?;
        ensure!(fs::read_to_string(report)?.contains(caveat));
        ensure_healthy(lab, TO).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_failure_outlives_an_abort_until_the_script_has_completed() {
    suite::in_lab(&options(), async |lab| {
        let hosts = lab.host_order().await?;
        start_with_script(lab, hosts[0], WORKS).await?;
        write_script(lab, hosts[0], FAILS)?;
        let id = lab.start_in_order(&hosts, TO, &CANARY).await?;
        lab.wait_halted(&id, &["GF0518"]).await?;
        ensure!(repair(lab, "restart", 5).await?.contains("GF0518"));

        write_script(lab, hosts[0], WORKS)?;
        repair(lab, "restart", 0).await?;
        crate::repairs::goals::choose(lab, "1", &["Nothing is left to do"]).await?;
        ensure_healthy(lab, TO).await
    })
    .await;
}

/// The vendor recommends that a startup script waits until every chunk is complete.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_script_that_waits_for_the_recovery_and_a_clients_error_halt_nothing() {
    const STARTUP: &str = r#"def awaitChunks() {
    for (attempt in 1..3000) {
        chunks = rpc(getControllerAlias(), getClusterChunksStatus)
        if ((exec count(*) from chunks where state != "COMPLETE") == 0) { return attempt }
        sleep(200)
    }
}
sleep(3000)
awaitChunks()
share table(1..3 as id) as loaded"#;
    const CLIENT_ERROR: &str = "<ERROR> :select * from missing => No such table.";

    let mut options = lab_harness::Options::default();
    options.controller_cfg.extend(suite::restart_interval());
    options.controller_cfg.push("dfsRecoveryWaitTime=60000".to_owned());
    suite::in_lab(&options, async |lab| {
        let _rows = lab.write_rows().await?;
        let notification_file = tell(lab).await?;
        let hosts = lab.host_order().await?;
        hosts.iter().try_for_each(|host| write_script(lab, *host, STARTUP))?;
        let server_dir = lab.paths().server(&lab.host(hosts[0])?.name, lab.cluster());
        fs::write(server_dir.join("postStart.dos"), "sleep(3000000)")?;

        let observer = lab.observer()?;
        let id = lab.start_in_order(&hosts, TO, &CANARY).await?;
        let log = log_file(lab, hosts[0])?;
        wait::until_true("the endless script to begin", suite::NOTICE_LIMIT, async || {
            fs::read_to_string(&log).is_ok_and(|text| text.contains("Executing the post start"))
        })
        .await?;
        lab_harness::lab::long_running_site::append(&log, &format!("{CLIENT_ERROR}\n"))?;
        lab.wait_succeeded(&id, TO, observer).await?;

        run(lab, &["rollout", "status", &id, "--lang", "zh"], 0).await?;
        let screen = run(lab, &["rollout", "status", &id], 0).await?;
        ensure!(screen.contains("this error may be its own") && screen.contains("No such table"));
        let urgent = notifications(&notification_file, "\"urgent\":true");
        ensure!(urgent.is_empty(), "{urgent:?}");
        ensure_healthy(lab, TO).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_truncated_log_does_not_end_the_wait_for_a_script() {
    suite::in_lab(&lab_harness::Options::default(), async |lab| {
        write_script(lab, 1, "sleep(55000)\nshare table(1..3 as id) as loaded")?;
        let id = lab.start_restart(&["--host", &lab.host(1)?.name]).await?;
        let log = log_file(lab, 1)?;
        wait::until_true("the script to begin", suite::NOTICE_LIMIT, async || {
            fs::read_to_string(&log).is_ok_and(|text| text.contains("Executing the startup"))
        })
        .await?;
        lab.wait_status(&id, "to join", |it| suite::summary(it).contains("Join")).await?;
        tokio::time::sleep(Duration::from_secs(5)).await;
        fs::write(&log, "")?;

        lab.wait_state(&id, RolloutState::Succeeded).await?;
        ensure!(
            lab.ddb(&lab.alias(1, Role::DataNode)?)?.texts("objs(true).name").await? == ["loaded"]
        );
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn what_only_looks_persisted_needs_a_consent_or_halts_after_one_host() {
    const TABLE: &str = "streamTable(1:0, `time`price, [TIMESTAMP, DOUBLE])";
    const ENGINE: &str = r#"createTimeSeriesEngine(name="bars", snapshotDir="/snapshots")"#;
    let options = lab_harness::Options {
        cluster_cfg: vec!["persistenceDir=streams".to_owned()],
        ..options()
    };
    suite::in_lab(&options, async |lab| {
        let hosts = lab.host_order().await?;
        let persisted = format!(r#"enableTableShareAndPersistence({TABLE}, "orders")"#);
        for host in &hosts {
            write_script(lab, *host, &format!("share({TABLE}, \"orders\")\n{ENGINE}"))?;
            let node = lab.ddb(&lab.alias(*host, Role::DataNode)?)?;
            node.run(&format!("{persisted}\n{ENGINE}")).await?;
        }
        let id = lab.start_in_order(&hosts, TO, &CANARY).await?;
        lab.wait_halted(&id, &["GF0453", "without persistence", "orders", "/startup.dos"]).await?;
        ensure!(run(lab, &["rollout", "status"], 0).await?.contains("It can wait"));
        run(lab, &["explain", "--lang", "zh"], 0).await?;

        let mended = format!("{persisted}\n{ENGINE}");
        hosts.iter().try_for_each(|host| write_script(lab, *host, &mended))?;
        let first = lab.ddb(&lab.alias(hosts[0], Role::DataNode)?)?;
        first.run(&format!("undef(\"orders\", SHARED)\n{persisted}")).await?;
        repair(lab, "retry", 0).await?;
        ensure!(
            lab.rollout_status(&id).await?.hosts.iter().all(|it| it.missing_objects.is_empty())
        );

        first.run(r#"createTimeSeriesEngine(name="ticks")"#).await?;
        let screen = run(lab, &["preflight", "--restart"], 1).await?;
        ensure!(screen.contains("open windows"), "{screen}");
        ensure_healthy(lab, TO).await
    })
    .await;
}
