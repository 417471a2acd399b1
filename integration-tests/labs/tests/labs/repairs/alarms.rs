//! Bad nights outside a halt: the site is told, the screens are true, and the printed commands lead to a healthy cluster.

use std::{collections::BTreeMap, fs, path::Path, time::Duration};

use anyhow::{Context, ensure};
use grayfin_types::rollout::RolloutState;
use lab_harness::{
    Lab, Options, Target,
    suite::{self, CANARY, TO},
    wait,
};
use serde_json::Value;
use standin::{config::Role, faults::Kind};

use crate::{
    installation::packages::tell,
    repairs::{
        goals::{choose, ensure_healthy},
        repair::{FIX, fail_to_start, leave_down, options, run},
    },
    rollouts::units,
};

pub(crate) fn notifications(file: &Path, words: &str) -> Vec<Value> {
    let text = fs::read_to_string(file).unwrap_or_default();
    text.lines()
        .filter(|line| line.contains(words))
        .filter_map(|line| serde_json::from_str::<Value>(line).ok())
        .filter(|notification| notification["event"] != "test")
        .collect()
}

pub(crate) async fn wait_for_notification(file: &Path, words: &str) -> anyhow::Result<Value> {
    let notification = wait::until(words, Duration::from_mins(3), async || {
        notifications(file, words).pop().ok_or_else(|| format!("{:?}", notifications(file, "")))
    })
    .await?;
    suite::print_line(&format!(
        "notified: {} {} {}",
        notification["text"], notification["serves"], notification["remedy"]
    ));
    Ok(notification)
}

/// Returns the rollout, the upgraded host, and the one that is next.
pub(crate) async fn pause_after_first(lab: &Lab) -> anyhow::Result<(String, u8, u8)> {
    let flags = [&CANARY[..], &["--pause-after", "first"]].concat();
    lab.wait_ready(TO, &flags).await?;
    let id = lab.start_rollout(TO, &flags).await?;
    let status = lab.wait_status(&id, "to pause", |it| it.state == RolloutState::Paused).await?;

    let find = |has_begun: bool| {
        let run = status.hosts.iter().find(|it| it.started_ms.is_some() == has_begun);
        lab.host_number(run.context("such a host")?.host.as_str())
    };
    Ok((id, find(true)?, find(false)?))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_power_fails_in_a_pause() {
    suite::in_lab(&options(), async |lab| {
        let file = tell(lab).await?;
        let (id, upgraded, next) = pause_after_first(lab).await?;
        for host in [upgraded, next] {
            lab.kill(&Target::Host(host)).await?;
        }

        let alarm = wait_for_notification(&file, "needs you now").await?;
        ensure!(alarm["health"] == "outage" && alarm["urgent"] == true, "{alarm}");
        let status = run(lab, &["rollout", "status"], 0).await?;
        ensure!(
            status.contains("GF0442")
                && !status.contains("passes")
                && !status.contains("no host is down")
        );
        ensure!(run(lab, &["hosts"], 0).await?.contains("may be unavailable"));
        ensure!(run(lab, &["--lang", "zh", "rollout", "status"], 0).await?.contains("不足多数"));

        for host in [upgraded, next] {
            lab.lose_power(host, &BTreeMap::new()).await?;
            lab.boot(host).await?;
        }
        wait_for_notification(&file, "\"resolved\"").await?;
        ensure!(
            notifications(&file, "needs you now").len() == 1
                && notifications(&file, "GF0428").is_empty()
        );
        run(lab, &["rollout", "status"], 0).await?;
        lab.steer("resume", &id).await?;
        lab.wait_state(&id, RolloutState::Succeeded).await?;
        ensure_healthy(lab, TO).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_machine_dies_in_its_turn() {
    suite::in_lab(&options(), async |lab| {
        let file = tell(lab).await?;
        let order = lab.arm_stop_points(&["ledger.finished.quiesce.after"]).await?;
        lab.wait_ready(TO, &CANARY).await?;
        let id = lab.start_in_order(&order, TO, &CANARY).await?;
        lab.wait_agent_stopped(order[0]).await?;
        lab.kill(&Target::Host(order[0])).await?;

        let alarm = wait_for_notification(&file, "the machine may be lost").await?;
        ensure!(alarm["health"] == "degraded", "{alarm}");
        let status = run(lab, &["rollout", "status"], 0).await?;
        ensure!(
            status.contains("no news")
                && status.contains("The database serves")
                && !status.contains("automatically")
        );

        lab.lose_power(order[0], &BTreeMap::new()).await?;
        lab.wait_halted(&id, &["GF0512"]).await?;
        lab.wait_healthy().await?;
        choose(lab, "1", &["Nothing is left to do"]).await?;
        wait_for_notification(&file, "\"resolved\"").await?;
        ensure!(notifications(&file, "needs you now").len() == 1);
        ensure_healthy(lab, TO).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_recovery_is_stuck() {
    let options = Options { policy_cfg: vec!["recover_timeout_ms=20000".to_owned()], ..options() };
    suite::in_lab(&options, async |lab| {
        lab.wait_ready(TO, &CANARY).await?;
        let _rows = lab.write_rows().await?;
        let data_nodes = || lab.cluster().with_role(Role::DataNode);
        data_nodes()
            .try_for_each(|node| lab.inject_fault(node.alias(), Kind::NeverFinishRecovery, ""))?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        lab.wait_halted(&id, &["GF0405"]).await?;

        let explanation = run(lab, &["explain"], 0).await?;
        ensure!(
            explanation.contains("stop nothing else") && !explanation.contains("(recommended)")
        );
        for way in [&["--way", "rollback"][..], &["--way", "fix", "--to", FIX]] {
            let command = [&["rollout", "repair", "--yes"], way].concat();
            ensure!(run(lab, &command, 1).await?.contains("would only wait"));
            ensure!(lab.rollout_status(&id).await?.state == RolloutState::Halted);
        }

        choose(lab, "restart", &["the vendor promises nothing", "1 host restarted"]).await?;
        data_nodes()
            .try_for_each(|node| lab.clear_fault(node.alias(), Kind::NeverFinishRecovery))?;
        lab.wait_healthy().await?;
        choose(lab, "1", &["Nothing is left to do"]).await?;
        ensure_healthy(lab, TO).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_host_that_is_left_down_is_watched_until_it_is_muted() {
    suite::in_lab(&options(), async |lab| {
        let file = tell(lab).await?;
        let (id, failed) = fail_to_start(lab, Role::DataNode).await?;
        leave_down(lab, &id, 0).await?;
        let second = Target::Node(lab.alias(failed % 3 + 1, Role::DataNode)?);
        lab.kill(&second).await?;
        wait_for_notification(&file, "needs you now").await?;
        lab.restart(&second).await?;

        lab.kill(&Target::Host(failed)).await?;
        let name = &lab.host(failed)?.name;
        ensure!(
            run(lab, &["hosts"], 0)
                .await?
                .contains(&format!("`grayfin host mute {name} --reason REASON`"))
        );
        run(lab, &["host", "mute", name, "--reason", "a new disk comes on Monday"], 0).await?;
        run(lab, &["host", "mute", "nowhere", "--reason", "a typo"], 1).await?;
        wait_for_notification(&file, "\"resolved\"").await?;
        let hosts = run(lab, &["hosts"], 0).await?;
        ensure!(hosts.contains("on Monday") && hosts.contains("GF0610"));

        lab.cluster()
            .with_role(Role::DataNode)
            .try_for_each(|node| lab.clear_fault(node.alias(), Kind::RefuseStartVersion))?;
        lab.lose_power(failed, &BTreeMap::new()).await?;
        lab.wait_hosts_connected().await?;
        choose(lab, "1", &["1 host restarted"]).await?;
        choose(lab, "1", &["Nothing is left to do"]).await?;
        ensure!(!run(lab, &["hosts"], 0).await?.contains("muted"));
        ensure_healthy(lab, TO).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn root_types_the_commands_of_an_alarm_in_another_directory() {
    suite::in_lab(&options(), async |lab| follow_alarm(lab, "/sbin/runuser ").await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn root_types_the_commands_of_an_alarm_for_nodes_with_units() {
    let options = Options { installation_cfg: units::options().installation_cfg, ..options() };
    suite::in_lab(&options, async |lab| {
        units::install_without_restarts(lab).await?;
        follow_alarm(lab, "systemctl start db-").await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn root_types_the_commands_of_an_alarm_for_units_that_the_host_agent_has_found() {
    let options = Options { installation_cfg: vec!["units = {}".to_owned()], ..options() };
    suite::in_lab(&options, async |lab| {
        units::install_without_restarts(lab).await?;
        units::adopt_nodes(lab).await?;
        follow_alarm(lab, "systemctl start db-").await
    })
    .await;
}

/// Kills a host's nodes in a pause, and types every command of the alarm. Those that start a
/// controller or a DolphinDB agent must begin with `start_prefix`.
async fn follow_alarm(lab: &Lab, start_prefix: &str) -> anyhow::Result<()> {
    let file = tell(lab).await?;
    let (id, _, host) = pause_after_first(lab).await?;
    for role in [Role::DdbAgent, Role::DataNode, Role::Controller] {
        lab.kill(&Target::Node(lab.alias(host, role)?)).await?;
    }

    let alarm = wait_for_notification(&file, "needs you now").await?;
    run(lab, &["--lang", "zh", "explain"], 0).await?;
    let remedy = alarm["remedy"].as_str().context("no remedy")?;
    let [controller, agent, data_node, status, mute] =
        Vec::from_iter(remedy.split('`').skip(1).step_by(2))[..]
    else {
        anyhow::bail!("steps are missing: {remedy}");
    };
    let screen = run(lab, &Vec::from_iter(status.split(' ').skip(1)), 0).await?;
    ensure!([controller, agent, data_node].iter().all(|step| screen.contains(step)), "{screen}");
    run(lab, &Vec::from_iter(mute.split(' ').skip(1)), 0).await?;
    wait_for_notification(&file, "ends only because").await?;

    let systemctl_dir = units::home(lab, host)?;
    for command in [controller, agent] {
        ensure!(command.starts_with(start_prefix), "{remedy}");
        lab.shell(host, &format!("PATH={}:$PATH; cd /; {command}", systemctl_dir.display()))
            .await?;
    }
    let leader = lab.ddb(lab.leader(lab.cluster()).await?.alias())?;
    let has_started = async || leader.run(data_node).await.is_ok();
    wait::until_true(data_node, suite::NOTICE_LIMIT, has_started).await?;

    lab.wait_healthy().await?;
    lab.steer("resume", &id).await?;
    lab.wait_state(&id, RolloutState::Succeeded).await?;
    ensure_healthy(lab, TO).await
}
