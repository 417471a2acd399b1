//! `rollout repair` does what it has said, or nothing.

use anyhow::{Context, ensure};
use grayfin_types::rollout::RolloutState;
use lab_harness::{
    Lab, Options,
    suite::{self, CANARY, FROM, TO},
};
use standin::{config::Role, faults::Kind};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    process::Child,
    time::timeout,
};

use super::{choose, ensure_healthy, repair};
use crate::{
    clients::load_balancers::put_on_hosts,
    installation::packages::tell,
    repairs::{
        alarms::{pause_after_first, wait_for_notification},
        repair::{fail_to_start, options, run},
    },
};

fn with_hooks() -> Options {
    let hooks = r#"hooks = { before_stop = ["sh", "before.sh"], after_join = ["sh", "after.sh"] }"#;
    Options { installation_cfg: vec![hooks.to_owned()], ..options() }
}

fn set_hooks(lab: &Lab, before_stop: &str, after_join: &str) -> anyhow::Result<()> {
    put_on_hosts(lab, "before.sh", before_stop)?;
    put_on_hosts(lab, "after.sh", after_join)
}

async fn read_until(child: &mut Child, text: &str) -> anyhow::Result<()> {
    let screen = child.stdout.as_mut().context("its output")?;
    let mut output = Vec::new();
    while !String::from_utf8_lossy(&output).contains(text) {
        let count = timeout(suite::NOTICE_LIMIT, screen.read_buf(&mut output)).await??;
        ensure!(count > 0, "it does not say `{text}`: {}", String::from_utf8_lossy(&output));
    }
    suite::print_line(&String::from_utf8_lossy(&output));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_late_answer_does_not_abort_a_healthy_rollout() {
    suite::in_lab(&with_hooks(), async |lab| {
        set_hooks(lab, "false", "true")?;
        let id =
            lab.start_rollout(TO, &[&CANARY[..], &["--pause-after", "first"]].concat()).await?;
        lab.wait_halted(&id, &["GF0521"]).await?;

        let mut child = lab.spawn_at_terminal(&["rollout", "repair", "--way", "undo"])?;
        read_until(&mut child, "Type a reason").await?;

        set_hooks(lab, "true", "true")?;
        lab.steer("retry", &id).await?;
        lab.wait_state(&id, RolloutState::Paused).await?;
        child.stdin.as_mut().context("its input")?.write_all(b"too late\n").await?;
        read_until(&mut child, "nothing was started").await?;
        ensure!(child.wait().await?.code() == Some(1));

        lab.steer("resume", &id).await?;
        lab.wait_state(&id, RolloutState::Succeeded).await?;
        ensure_healthy(lab, TO).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_bad_option_is_refused_before_the_abort() {
    suite::in_lab(&options(), async |lab| {
        let (id, _) = fail_to_start(lab, Role::Controller).await?;
        for way in [
            "undo --override latncy=x",
            "stop --override latncy=x",
            "fix --to 2.00.7.4",
            "fix --to 2.00.8,13",
        ] {
            repair(lab, way, 1).await?;
            lab.wait_halted(&id, &["GF0505"]).await?;
        }

        let output = repair(lab, "undo --accept-proof --verbose", 0).await?;
        ensure!(output.contains("does not need `--accept-proof`"));
        ensure_healthy(lab, FROM).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn continuing_takes_a_new_consent() {
    suite::in_lab(&with_hooks(), async |lab| {
        let go = lab.paths().root().join("go");
        set_hooks(lab, &format!("until [ -e {} ]; do sleep 0.1; done", go.display()), "true")?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        let status = lab
            .wait_status(&id, "to run the hook", |it| format!("{it:?}").contains("Quiesce"))
            .await?;
        let host = status.hosts.iter().find(|it| it.started_ms.is_some()).context("a host")?;
        let node = lab.alias(lab.host_number(&host.host)?, Role::DataNode)?;
        lab.ddb(&node)?.run("share table(1..3 as id) as late").await?;
        std::fs::write(go, "")?;
        lab.wait_halted(&id, &["GF0411"]).await?;

        let screen = run(lab, &["explain"], 0).await?;
        let name = screen.split([' ', '`']).find(|it| it.ends_with("/late")).context("its name")?;
        let output = repair(lab, &format!("retry --accept-loss {name}"), 2).await?;
        ensure!(output.contains("takes no `--accept-loss`") && output.contains("`--way finish`"));
        repair(lab, &format!("finish --accept-loss {name}"), 0).await?;
        ensure_healthy(lab, TO).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_last_host_takes_an_override() {
    suite::in_lab(&options(), async |lab| {
        lab.wait_ready(TO, &CANARY).await?;
        let node = lab.alias(lab.host_order().await?[2], Role::DataNode)?;
        lab.inject_fault(&node, Kind::RefuseInserts, TO)?;
        lab.wait_halted(&lab.start_rollout(TO, &CANARY).await?, &["GF0428"]).await?;

        repair(lab, "finish --override accepts-writes=x --override failed-version=x", 0).await?;
        ensure!(run(lab, &["hosts"], 0).await?.contains("GF0437"));

        lab.clear_fault(&node, Kind::RefuseInserts)?;
        repair(lab, "restart", 0).await?;
        choose(lab, "1", &["Nothing is left to do"]).await?;
        ensure_healthy(lab, TO).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_retry_says_that_it_keeps_the_limits() {
    let mut options = options();
    options.policy_cfg.push("stop_timeout_ms=5000".to_owned());
    suite::in_lab(&options, async |lab| {
        lab.wait_ready(TO, &CANARY).await?;
        let node = lab.alias(lab.host_order().await?[2], Role::DataNode)?;
        lab.inject_fault(&node, Kind::IgnoreSigterm, "")?;
        lab.wait_halted(&lab.start_rollout(TO, &CANARY).await?, &["GF0502"]).await?;

        ensure!(run(lab, &["explain"], 0).await?.contains("A retry keeps the limits"));
        let command = ["rollout", "repair", "--allow-kill"];
        let output = lab.cli_at_terminal(&command, "1\ntried\n", suite::ROLLOUT_LIMIT).await?;
        ensure!(output.code == Some(0), "{}", output.out);
        ensure_healthy(lab, TO).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_failing_hook_does_not_prevent_stopping_here() {
    suite::in_lab(&with_hooks(), async |lab| {
        // It fails first in an undo, then after the upgrade.
        for before_stop in ["false", "true"] {
            set_hooks(lab, before_stop, "false")?;
            let id = lab.start_rollout(TO, &CANARY).await?;
            lab.wait_halted(&id, &["after_join"]).await?;
            repair(lab, "stop", 0).await?;
            lab.wait_state(&id, RolloutState::Aborted).await?;

            set_hooks(lab, "true", "true")?;
            choose(lab, "1", &["1. continue (recommended)"]).await?;
        }
        choose(lab, "1", &["Nothing is left to do"]).await?;
        ensure_healthy(lab, TO).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_narrower_restart_leaves_the_other_hosts_to_do() {
    suite::in_lab(&options(), async |lab| {
        let notifications = tell(lab).await?;
        let id = lab.start_restart(&[&CANARY[..], &["--pause-after", "first"]].concat()).await?;
        let status = lab.wait_state(&id, RolloutState::Paused).await?;
        lab.steer("abort", &id).await?;
        lab.wait_state(&id, RolloutState::Aborted).await?;

        let waiting = Vec::from_iter(status.hosts.iter().filter(|it| it.started_ms.is_none()));
        let id = lab
            .start_restart(&[&CANARY[..], &["--host", waiting[0].host.as_str()]].concat())
            .await?;
        lab.wait_state(&id, RolloutState::Succeeded).await?;
        let remaining = format!("Not restarted yet: `{}`", waiting[1].host);
        ensure!(run(lab, &["rollout", "repair"], 0).await?.contains(&remaining));
        let notification = wait_for_notification(&notifications, &id).await?;
        ensure!(!notification.to_string().contains("Nothing is to be done"), "{notification}");

        choose(lab, "1", &["Nothing is left to do"]).await?;
        ensure_healthy(lab, FROM).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_way_back_is_named_in_a_pause_and_after_a_success() {
    suite::in_lab(&options(), async |lab| {
        let (id, ..) = pause_after_first(lab).await?;
        let refusal = repair(lab, "rollback", 1).await?;
        ensure!(refusal.contains("rollout abort") && refusal.contains("rollout rollback trade"));
        let mut watch = lab.spawn_at_terminal(&["rollout", "repair"])?;
        read_until(&mut watch, "rollout rollback trade").await?;

        lab.steer("resume", &id).await?;
        lab.wait_state(&id, RolloutState::Succeeded).await?;
        let output = repair(lab, "rollback", 0).await?;
        ensure!(
            output.contains("grayfin rollout rollback trade")
                && !output.contains("Nothing is left")
        );
        ensure_healthy(lab, TO).await
    })
    .await;
}
