//! A new version that starts well and is bad all the same stops after one host.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::ensure;
use grayfin_types::{
    Code,
    rollout::{RolloutState, RolloutStatus},
};
use lab_harness::suite::{self, CANARY, FROM, Refusal, TO, options};
use lab_harness::{Lab, Options, Target, wait};
use rustix::process::Signal;
use standin::config::Role;
use standin::faults::Kind;

/// Every host but the first still runs the old version.
async fn ensure_one_host_upgraded(lab: &Lab, hosts: &[u8]) -> anyhow::Result<()> {
    for host in &hosts[1..] {
        lab.check_host_version(*host, FROM).await.map_err(anyhow::Error::msg)?;
    }
    Ok(())
}

/// Only the host agent's report of `join` can reveal the first crash: no coordinator has seen that process.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_node_that_crashes_halts_the_rollout_however_quickly_it_is_back() {
    suite::in_lab(&options(), async |lab| {
        let hosts = lab.arm_stop_points(&["ledger.ended.up.after"]).await?;
        let (data, observer) = (lab.alias(hosts[0], Role::DataNode)?, lab.observer()?);
        let node = Target::Node(data.clone());
        let options = [&CANARY[..], &["--pause-after", "first"]].concat();
        let id = lab.start_in_order(&hosts, TO, &options).await?;
        lab.wait_agent_stopped(hosts[0]).await?;
        lab.kill(&node).await?;
        lab.restart(&node).await?;
        lab.resume_agent(hosts[0]).await?;
        let status = lab
            .wait_status(&id, "to stop", |it| {
                matches!(it.state, RolloutState::Halted | RolloutState::Paused)
            })
            .await?;
        let said = suite::summary(&status);
        ensure!(said.contains("GF0423") && said.contains(&data), "{said}");
        lab.wait_healthy().await?;
        lab.steer("resume", &id).await?;

        lab.wait_state(&id, RolloutState::Paused).await?;
        let before_ms = lab.reported_downtime_ms(&id, hosts[0]).await?;
        lab.kill(&node).await?;
        let status = lab.wait_halted(&id, &["GF0423", &data]).await?;
        let said = suite::summary(&status);
        ensure!(!said.contains("says:"), "a killed process logs nothing: {said}");
        suite::print_line(&lab.cli(&["rollout", "status", &id]).await?.out);
        ensure_one_host_upgraded(lab, &hosts).await?;
        let tolerance_ms = u64::from(lab.options().look_interval_ms);
        wait::until_true(
            "an outage longer than the report may err",
            suite::NOTICE_LIMIT,
            || async {
                let seen = observer.report();
                let outage = seen.node(&data).and_then(|it| it.down.last());
                outage.is_some_and(|it| seen.last_sample_ms > it.from_ms + 2 * tolerance_ms)
            },
        )
        .await?;
        lab.restart(&node).await?;
        let after_ms = lab.reported_downtime_ms(&id, hosts[0]).await?;
        lab.ensure_outage_agrees(after_ms - before_ms, &observer, &data)?;
        ensure_verdict_outlives_abort(lab, &id, &data).await?;
        ensure_one_host_upgraded(lab, &hosts).await?;

        let id = lab.start_rollout(TO, &[&CANARY[..], &CONSENT].concat()).await?;
        lab.wait_succeeded(&id, TO, observer).await?;
        let events = lab.cli(&["rollout", "watch", &id, "--from", "1"]).await?.out;
        ensure!(events.contains("has passed its soak"), "{events}");
        let output = lab.cli(&["hosts"]).await?.out;
        ensure!(!output.contains("GF0"), "{output}");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_crash_in_the_soak_is_downtime_in_the_reports_of_the_failure_and_of_its_repair() {
    let options = Options { policy_cfg: vec!["soak_ms=6000".to_owned()], ..options() };
    suite::in_lab(&options, async |lab| {
        lab.wait_ready(TO, &CANARY).await?;
        let hosts = lab.host_order().await?;
        let (data, observer) = (lab.alias(hosts[0], Role::DataNode)?, lab.observer()?);
        let id = lab.start_in_order(&hosts, TO, &CANARY).await?;
        let is_soaking =
            |it: &RolloutStatus| it.waiting.iter().any(|why| why.code == Code::Soaking);
        lab.wait_status(&id, "to soak", is_soaking).await?;
        let before_ms = lab.reported_downtime_ms(&id, hosts[0]).await?;
        lab.kill(&Target::Node(data.clone())).await?;
        lab.wait_halted(&id, &["GF0423", &data]).await?;

        let repair = ["rollout", "repair", "--way", "restart", "--reason", "a test", "--yes"];
        suite::print_line(&suite::combined_output(&lab.cli(&repair).await?));
        let after_ms = lab.reported_downtime_ms(&id, hosts[0]).await?;
        lab.ensure_outage_agrees(after_ms - before_ms, &observer, &data)?;

        let failure = lab.report_summary(&id).await?;
        let repair_id = failure["repaired_by"][0].as_str().unwrap_or_default();
        let repair_ms = lab.reported_downtime_ms(repair_id, hosts[0]).await?;
        lab.ensure_outage_agrees(repair_ms, &observer, &data)?;
        for command in [&["rollout", "list"][..], &["hosts"]] {
            suite::print_line(&lab.cli(command).await?.out);
        }
        Ok(())
    })
    .await;
}

const CONSENT: [&str; 2] = ["--override", "failed-version=a test"];

async fn ensure_verdict_outlives_abort(lab: &Lab, id: &str, node: &str) -> anyhow::Result<()> {
    lab.steer("abort", id).await?;
    lab.wait_state(id, RolloutState::Aborted).await?;
    lab.restart(&Target::Coordinator(1)).await?;
    lab.wait_hosts_connected().await?;
    lab.wait_healthy().await?;
    let names = [id, node, "--to FIXED_VERSION"];
    let refusal =
        Refusal { to: TO, more: &CANARY, code: Code::VersionFailed, also: &[], names: &names };
    lab.ensure_refused(&refusal).await?;
    let output = lab.cli(&["hosts"]).await?.out;
    ensure!(output.contains("GF0437") && output.contains("GF0334"), "{output}");
    Ok(())
}

/// A function of every data node misbehaves once that node is upgraded.
fn break_in_new_version(lab: &Lab, function: &str) -> anyhow::Result<()> {
    for node in lab.cluster().with_role(Role::DataNode) {
        lab.inject_fault(node.alias(), Kind::StrangeAnswer, &format!("{function}@{TO}"))?;
    }
    Ok(())
}

/// Waits until the rollout halts or begins a second host; it must be the halt, with this code. Returns the first host.
async fn halted_after_one_host(lab: &Lab, id: &str, code: Code) -> anyhow::Result<u8> {
    let status = lab
        .wait_status(id, "to halt", |status| {
            let begun = status.hosts.iter().filter(|host| host.started_ms.is_some());
            status.state == RolloutState::Halted || begun.count() > 1
        })
        .await?;
    suite::print_line(&lab.cli(&["rollout", "status", id]).await?.out);
    let hosts = status.hosts.iter().map(|host| lab.host_number(&host.host));
    let hosts = hosts.collect::<anyhow::Result<Vec<u8>>>()?;
    let node = lab.alias(hosts[0], Role::DataNode)?;
    let is_named = status.waiting.iter().any(|why| why.code == code && why.subject == node);
    ensure!(is_named, "{}", suite::summary(&status));
    ensure_one_host_upgraded(lab, &hosts).await?;
    Ok(hosts[0])
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_version_that_serves_nobody_stops_after_one_host_and_is_refused_afterwards() {
    suite::in_lab(&options(), async |lab| {
        break_in_new_version(lab, "loadTable")?;
        let observer = lab.observer()?;
        let id = lab.start_rollout(TO, &[&CANARY[..], &["--soak", "1s"]].concat()).await?;
        let first = halted_after_one_host(lab, &id, Code::NotServing).await?;
        lab.steer("abort", &id).await?;
        lab.wait_state(&id, RolloutState::Aborted).await?;
        let names = [&lab.alias(first, Role::DataNode)?, "--override serves=REASON"];
        let refusal = Refusal {
            to: TO,
            more: &CANARY,
            code: Code::NotServing,
            also: &[Code::VersionFailed],
            names: &names,
        };
        lab.ensure_refused(&refusal).await?;

        // The override covers only the nodes that fail at its start.
        let options = [&CANARY[..], &CONSENT, &["--override", "serves=a test"]].concat();
        let id = lab.start_rollout(TO, &options).await?;
        lab.wait_halted(&id, &["GF0425"]).await?;
        lab.steer("abort", &id).await?;
        lab.wait_state(&id, RolloutState::Aborted).await?;
        lab.wait_preflight_refusal(TO, &options, &[Code::LastServing.as_str()]).await?;
        for node in lab.cluster().with_role(Role::DataNode) {
            lab.clear_fault(node.alias(), Kind::StrangeAnswer)?;
        }
        let options = [&CANARY[..], &CONSENT].concat();
        lab.wait_ready(TO, &options).await?;
        let id = lab.start_rollout(TO, &options).await?;
        lab.wait_succeeded(&id, TO, observer).await.map(drop)
    })
    .await;
}

/// Lets a node run for a tenth of the time, until the future is dropped.
async fn stall(lab: &Lab, node: &Target) -> anyhow::Result<()> {
    let processes = lab.processes_of(node).await?;
    loop {
        // With a steady rhythm, every probe could arrive just before the node runs again.
        for stopped_ms in [310, 390, 270, 350] {
            for (signal, ms) in [(Signal::STOP, stopped_ms), (Signal::CONT, 30)] {
                processes.iter().for_each(|process| process.signal(signal));
                tokio::time::sleep(Duration::from_millis(ms)).await;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_much_slower_node_holds_the_rollout_back_until_it_is_fast_again() {
    suite::in_lab(&options(), async |lab| {
        let hosts = lab.arm_stop_points(&["ledger.ended.up.after"]).await?;
        let (data, observer) = (lab.alias(hosts[0], Role::DataNode)?, lab.observer()?);
        let node = Target::Node(data.clone());
        let id =
            lab.start_in_order(&hosts, TO, &[&CANARY[..], &["--soak", "10s"]].concat()).await?;
        lab.wait_agent_stopped(hosts[0]).await?;
        lab.resume_agent(hosts[0]).await?;
        let is_slow = |status: &RolloutStatus| {
            status.waiting.iter().any(|why| why.code.as_str() == "GF0427" && why.subject == data)
        };
        let judged = async {
            let is_over =
                |status: &RolloutStatus| is_slow(status) || status.hosts[1].started_ms.is_some();
            let status = lab.wait_status(&id, "to wait", is_over).await?;
            ensure!(is_slow(&status), "{}", suite::summary(&status));
            for (command, control) in [
                (&["rollout", "status"][..], "old nodes  "),
                (&["explain"], "old nodes  "),
                (&["explain", "--lang", "zh"], "旧版本节点"),
            ] {
                let shown = lab.cli(&[command, &[&id]].concat()).await?.out;
                ensure!(shown.contains(control), "{shown}");
                suite::print_line(&shown);
            }
            let file = lab.paths().root().join("report.html").display().to_string();
            lab.cli(&["rollout", "report", &id, "--output", &file]).await?;
            let report = tokio::fs::read_to_string(&file).await?;
            ensure!(report.contains("much slower"), "{report}");
            ensure_one_host_upgraded(lab, &hosts).await
        };
        tokio::select! { outcome = judged => outcome?, outcome = stall(lab, &node) => outcome? }
        lab.signal(&node, Signal::CONT).await?;
        lab.wait_succeeded(&id, TO, observer).await.map(drop)
    })
    .await;
}

/// The load begins after the baseline, so every node is slower than before.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_good_version_beside_busy_loops_raises_no_alarm() {
    suite::in_lab(&Options { compute_nodes_per_host: 1, ..options() }, async |lab| {
        let observer = lab.observer()?;
        let id = lab.start_rollout(TO, &[&CANARY[..], &["--soak", "10s"]].concat()).await?;
        lab.wait_status(&id, "to begin", |status| status.hosts[0].started_ms.is_some()).await?;
        let busy = Arc::new(AtomicBool::new(true));
        for _ in 0..std::thread::available_parallelism()?.get() {
            let busy = Arc::clone(&busy);
            std::thread::spawn(move || {
                while busy.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            });
        }
        let is_alarmed = |status: &RolloutStatus| {
            status.waiting.iter().any(|why| {
                grayfin_coordinator_core::state::code_policy::code_policy(why.code).is_probe_result
            })
        };
        let status =
            lab.wait_status(&id, "to end", |it| it.state.is_final() || is_alarmed(it)).await;
        busy.store(false, Ordering::Relaxed);
        let status = status?;
        ensure!(!is_alarmed(&status), "{}", suite::summary(&status));
        let shown = lab.cli(&["rollout", "status", &id]).await?.out;
        suite::print_line(&shown);
        ensure!(
            shown.contains(&lab.alias(1, Role::ComputeNode)?)
                || shown.contains("not listed: 2 nodes"),
            "{shown}"
        );
        lab.wait_succeeded(&id, TO, observer).await.map(drop)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_version_that_refuses_writes_stops_after_one_host() {
    suite::in_lab(&options(), async |lab| {
        for node in lab.cluster().with_role(Role::DataNode) {
            lab.inject_fault(node.alias(), Kind::RefuseInserts, TO)?;
        }
        let observer = lab.observer()?;
        let id = lab.start_rollout(TO, &[&CANARY[..], &["--soak", "1s"]].concat()).await?;
        halted_after_one_host(lab, &id, Code::WritesRefused).await?;
        for node in lab.cluster().with_role(Role::DataNode) {
            lab.clear_fault(node.alias(), Kind::RefuseInserts)?;
        }
        lab.steer("resume", &id).await?;
        lab.wait_succeeded(&id, TO, observer).await.map(drop)
    })
    .await;
}
