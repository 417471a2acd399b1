//! What fails from outside while a host is down: links, coordinators, people, nodes that lie.
//! Each rollout ends by itself, or says why it waits, and the way out that it names works. An
//! observer sees that no second host goes down meanwhile.
//!
//! Needs the stand-in for its faults (a node that ignores SIGTERM, one that lies about its version);
//! the rest could run on a real cluster.

use std::time::Duration;

use anyhow::{Context, ensure};
use grayfin_types::rollout::{HostPhase, RolloutState, RolloutStatus};
use lab_harness::relay::Mode;
use lab_harness::suite::{self, CANARY, FROM, NOTICE_LIMIT, TO, options};
use lab_harness::{Lab, Options, Target, wait};
use standin::config::Role;
use standin::faults::Kind;

/// By which a slow link delays everything, in each direction.
const LATE: Duration = Duration::from_millis(700);

/// Lets each host's agent stand still at a place of its own, starts a rollout, and returns the hosts
/// in their order and the rollout.
async fn start(lab: &Lab, places: [&str; 3]) -> anyhow::Result<(Vec<u8>, String)> {
    let hosts = lab.arm_stop_points(&places).await?;
    let id = lab.start_in_order(&hosts, TO, &CANARY).await?;
    Ok((hosts, id))
}

fn is_done(status: &RolloutStatus, host: &str) -> bool {
    status.hosts.iter().any(|it| it.host.as_str() == host && it.phase == HostPhase::Done)
}

/// Without a link a host agent takes nothing more down: what it has begun it takes back as long as
/// it can (the first host), and brings to its end where it cannot (the others).
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn cut_off_with_a_host_down_its_agent_brings_it_up_alone() {
    let options = Options { relayed: true, ..options() };
    suite::in_lab(&options, async |lab| {
        let places = [
            // It has the permit for its data node and its DolphinDB agent. The controller needs another.
            "step.quiesce.going_down",
            "act.execute.backup.before",
            "act.execute.upgrade.before",
        ];
        let (hosts, id) = start(lab, places).await?;
        let observer = lab.observer()?;
        let relay = lab.relay(1)?;

        lab.wait_agent_stopped(hosts[0]).await?;
        let data = lab.node(&lab.alias(hosts[0], Role::DataNode)?)?;
        let controller = lab.node(&lab.alias(hosts[0], Role::Controller)?)?;
        let controller_pid = controller.pid().context("the controller does not run")?;
        relay.set(Mode::Cut);
        lab.resume_agent(hosts[0]).await?;
        wait::until_true("its data node to end", NOTICE_LIMIT, || async { data.pid().is_none() })
            .await?;
        lab.wait_host_version(hosts[0], FROM).await?;
        ensure!(
            controller.pid() == Some(controller_pid),
            "a controller was stopped without a permit"
        );
        relay.set(Mode::Open);

        // Only the permit was missing, so the host is tried once more without an operator.
        lab.wait_agent_stopped(hosts[1]).await?;
        let status = lab.rollout_status(&id).await?;
        ensure!(is_done(&status, &lab.host(hosts[0])?.name), "{}", suite::summary(&status));
        let kept = lab.snapshot_installation(hosts[1])?;

        // The coordinator is away for the whole rest of the second host.
        lab.kill(&Target::Coordinator(1)).await?;
        lab.resume_agent(hosts[1]).await?;
        lab.wait_host_version(hosts[1], TO).await?;
        lab.restart(&Target::Coordinator(1)).await?;

        // Half-open: nothing ends the connection, and nothing comes through.
        lab.wait_agent_stopped(hosts[2]).await?;
        relay.set(Mode::Frozen);
        lab.resume_agent(hosts[2]).await?;
        lab.wait_host_version(hosts[2], TO).await?;
        relay.set(Mode::Open);
        lab.ensure_eventual_success(&id, TO, observer).await?;
        lab.ensure_restorable(hosts[1], &kept).await
    })
    .await;
}

/// A link that is slow from the beginning of a host's turn to its end makes it longer, and nothing else.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_slow_link_costs_time_alone() {
    let options = Options { relayed: true, ..options() };
    suite::in_lab(&options, async |lab| {
        let places = ["act.execute.guard.before", "act.execute.backup.before"];
        let hosts = lab.arm_stop_points(&places).await?;
        let id = lab.start_in_order(&hosts, TO, &CANARY).await?;
        let observer = lab.observer()?;
        let relay = lab.relay(1)?;
        lab.wait_agent_stopped(hosts[0]).await?;
        relay.set(Mode::Slow(LATE));
        lab.resume_agent(hosts[0]).await?;
        lab.wait_agent_stopped(hosts[1]).await?;
        relay.set(Mode::Open);
        let status = lab.rollout_status(&id).await?;
        ensure!(is_done(&status, &lab.host(hosts[0])?.name), "{}", suite::summary(&status));
        lab.resume_agent(hosts[1]).await?;
        lab.ensure_eventual_success(&id, TO, observer).await.map(drop)
    })
    .await;
}

/// Colleagues and nodes: the vendor's stop script by hand in the middle, a node that does not stop,
/// a node that answers with its old version.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn people_and_nodes_that_interfere_are_survived_or_named() {
    let options = Options { policy_cfg: vec!["stop_timeout_ms=8000".to_owned()], ..options() };
    suite::in_lab(&options, async |lab| {
        let places = [
            "act.execute.upgrade.before",
            "act.execute.quiesce.before",
            "act.execute.start.before",
        ];
        let (hosts, id) = start(lab, places).await?;
        let observer = lab.observer()?;

        lab.wait_agent_stopped(hosts[0]).await?;
        let before = lab.processes_of(&Target::Agent(hosts[0])).await?;
        let host = lab.host(hosts[0])?;
        let folder = lab.paths().work(&host.name, lab.cluster());
        let limit = Duration::from_secs(30);
        lab.run_as_database(host, folder, &["bash", "stopAllNode.sh"], limit).await?;
        let after = lab.processes_of(&Target::Agent(hosts[0])).await?;
        ensure!(before == after, "the stop script ended the host agent");
        lab.resume_agent(hosts[0]).await?;

        // Nobody allowed SIGKILL: the host is brought back, and the rollout says which node it was.
        lab.wait_agent_stopped(hosts[1]).await?;
        let data = lab.cluster().on_host(hosts[1], Role::Controller).context("a controller")?;
        lab.inject_fault(data.alias(), Kind::IgnoreSigterm, "")?;
        lab.resume_agent(hosts[1]).await?;
        let halted = lab.wait_state(&id, RolloutState::Halted).await?;
        let said = suite::summary(&halted);
        ensure!(said.contains(data.alias()) && said.contains("GF0502"), "{said}");
        lab.wait_host_version(hosts[1], FROM).await?;
        lab.clear_fault(data.alias(), Kind::IgnoreSigterm)?;
        lab.retry(&id).await?;

        // After the first start there is no rollback; it says so, and continues once it is true.
        lab.wait_agent_stopped(hosts[2]).await?;
        let data = lab.cluster().on_host(hosts[2], Role::DataNode).context("a data node")?;
        lab.inject_fault(data.alias(), Kind::ReportOldVersion, FROM)?;
        lab.resume_agent(hosts[2]).await?;
        let halted = lab.wait_state(&id, RolloutState::Halted).await?;
        let said = suite::summary(&halted);
        ensure!(said.contains(data.alias()), "{said}");
        let back = lab.cli(&["rollout", "rollback-host", &id, "--reason", "a test"]).await?;
        ensure!(back.code == Some(1), "no rollback: {}", suite::combined_output(&back));
        lab.clear_fault(data.alias(), Kind::ReportOldVersion)?;
        lab.ensure_eventual_success(&id, TO, observer).await.map(drop)
    })
    .await;
}
