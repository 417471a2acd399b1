//! The coordinator's state is put back to an older copy, and with it a host agent's ledger: who can
//! tell does, and nothing goes down under a lock that may have been closed since.
//!
//! Could run on a real cluster.

use std::path::PathBuf;

use anyhow::{Context, ensure};
use grayfin_proto::tls::{
    certificate_files,
    certificates::{self, Identity},
};
use grayfin_types::{Code, rollout::RolloutState};
use lab_harness::suite::{self, CANARY, FROM, NOTICE_LIMIT, TO};
use lab_harness::{Lab, Options, Target, wait};

use crate::repairs::{goals::ensure_healthy, repair::run};

fn options() -> Options {
    // The controllers have temporary settings when the state is put back.
    let controller_cfg = suite::restart_interval();
    Options { version: FROM.to_owned(), controller_cfg, ..Options::default() }
}

fn folder(lab: &Lab) -> anyhow::Result<PathBuf> {
    Ok(lab.paths().machine(&lab.coordinator(1)?.name))
}

/// Copies the coordinator's state while it runs.
async fn back_up(lab: &Lab) -> anyhow::Result<()> {
    let folder = folder(lab)?;
    let config = folder.join("coordinator.toml").display().to_string();
    let file = folder.join("backup").display().to_string();
    let done = lab.cli(&["state", "backup", &file, "--config", &config]).await?;
    ensure!(done.code == Some(0), "{}", suite::combined_output(&done));
    Ok(())
}

/// Kills the coordinator, puts its state back and starts it. Its state of before is kept beside it.
async fn restore(lab: &Lab) -> anyhow::Result<()> {
    restore_with(lab, &[]).await
}

async fn restore_with(lab: &Lab, options: &[&str]) -> anyhow::Result<()> {
    let folder = folder(lab)?;
    let config = folder.join("coordinator.toml").display().to_string();
    let file = folder.join("backup").display().to_string();
    lab.kill(&Target::Coordinator(1)).await?;
    let before = folder.join("state-before");
    if before.exists() {
        std::fs::remove_dir_all(&before)?;
    }
    std::fs::rename(folder.join("state"), before)?;
    let restore = ["state", "restore", &file, "--config", &config, "--reason", "a test"];
    let asked = lab.cli(&restore).await?;
    ensure!(asked.code == Some(2), "without a terminal it needs --yes: {asked:?}");
    let done = lab.cli(&[&restore[..], options, &["--yes"]].concat()).await?;
    ensure!(done.code == Some(0), "{}", suite::combined_output(&done));
    lab.restart(&Target::Coordinator(1)).await
}

/// Waits until a host agent's log says something.
async fn wait_log(lab: &Lab, host: u8, words: &str) -> anyhow::Result<()> {
    let log = lab.paths().agent(&lab.host(host)?.name).join("grayfin-agent.log");
    wait::until(&format!("the host agent to say `{words}`"), NOTICE_LIMIT, || async {
        let text = std::fs::read_to_string(&log).map_err(|error| error.to_string())?;
        if text.contains(words) { Ok(()) } else { Err("not yet".to_owned()) }
    })
    .await
}

/// A copy from before an earlier restore raises the incarnation from one that host agents have left
/// behind: they refuse it, until an operator raises it once more from there.
async fn raised_once_more(lab: &Lab, other: u8) -> anyhow::Result<()> {
    wait_log(lab, other, "no operator's signed act raises it").await?;
    force_recover(lab).await
}

async fn force_recover(lab: &Lab) -> anyhow::Result<()> {
    lab.kill(&Target::Coordinator(1)).await?;
    let config = folder(lab)?.join("coordinator.toml").display().to_string();
    let more = ["--config", &config, "--reason", "a test", "--yes"];
    let done = lab.cli(&[&["coordinator", "force-recover"], &more[..]].concat()).await?;
    ensure!(done.code == Some(0), "{}", suite::combined_output(&done));
    lab.restart(&Target::Coordinator(1)).await?;
    lab.wait_hosts_connected().await
}

/// Ledger and coordinator are as old as each other. The mark beside the backups tells; where it is
/// lost too, the promises of the other hosts do.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_ledger_put_back_with_the_state_is_told_by_its_mark_and_by_the_others_promises() {
    suite::in_lab(&options(), async |lab| {
        let order = lab.host_order().await?;
        let (host, other) = (order[0], order[1]);
        let name = lab.host(host)?.name.clone();
        let agent = lab.paths().agent(&name);
        let kept = agent.join("kept");
        lab.kill(&Target::Agent(host)).await?;
        suite::copy_dir(&agent.join("state"), &kept)?;
        lab.restart_agent(host).await?;
        lab.wait_hosts_connected().await?;
        back_up(lab).await?;
        let more = ["--canary", "off", "--pause-after", "first"];
        let first = lab.start_rollout(TO, &more).await?;
        lab.wait_state(&first, RolloutState::Paused).await?;

        lab.restore_ledger(host, &kept).await?;
        restore(lab).await?;
        lab.restart_agent(host).await?;
        lab.wait_preflight_refusal(TO, &[], &[&name, "mark"]).await?;

        let mark = lab.paths().backups(&name, lab.cluster()).join(format!("ledger-{name}.mark"));
        lab.restore_ledger(host, &kept).await?;
        std::fs::remove_file(mark)?;
        restore(lab).await?;
        lab.restart_agent(host).await?;
        raised_once_more(lab, other).await?;
        lab.wait_preflight_refusal(TO, &[], &[&name, "promised fencing token"]).await?;

        lab.readmit(host).await?;
        lab.wait_ready(TO, &CANARY).await?;
        let observer = lab.observer()?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        lab.wait_succeeded(&id, TO, observer).await.map(drop)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_state_from_before_a_lock_is_put_back_and_a_rollout_runs_again() {
    suite::in_lab(&Options { time_scale: 0.05, ..options() }, async |lab| {
        back_up(lab).await?;
        // Tokens are allocated and promised and orders are run that the backup knows nothing of.
        let more = ["--canary", "off", "--pause-after", "first"];
        let first = lab.start_rollout(TO, &more).await?;
        lab.wait_state(&first, RolloutState::Paused).await?;
        restore(lab).await?;
        // Host agents verified the act, or they would not be connected.
        lab.wait_hosts_connected().await?;
        ensure!(lab.rollout_ids().await?.is_empty(), "the rollout is forgotten here");
        lab.wait_ready(TO, &[]).await?;
        let observer = lab.observer()?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        lab.wait_succeeded(&id, TO, observer).await?;
        // The state of before, which is a copy by now, is not listened to any more.
        lab.kill(&Target::Coordinator(1)).await?;
        let folder = folder(lab)?;
        std::fs::rename(folder.join("state"), folder.join("state-after"))?;
        std::fs::rename(folder.join("state-before"), folder.join("state"))?;
        lab.restart(&Target::Coordinator(1)).await?;
        wait_log(lab, 1, "GF0710: refused").await
    })
    .await;
}

/// The state is put back while a host is held and still untouched: its agent gets no permit and turns back. Then once more
/// while a host is down: it comes up by itself. Each time the rollout ends, and the next one continues.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_rollout_of_before_is_ended_and_the_next_one_goes_on() {
    suite::in_lab(&options(), async |lab| {
        let places = ["ledger.started.quiesce.before", "act.execute.upgrade.before"];
        let hosts = lab.arm_stop_points(&places).await?;
        let observer = lab.observer()?;
        for host in hosts.iter().take(places.len()) {
            lab.wait_ready(TO, &CANARY).await?;
            let id = lab.start_rollout(TO, &CANARY).await?;
            lab.wait_agent_stopped(*host).await?;
            let backup = folder(lab)?.join("backup");
            if backup.exists() {
                std::fs::remove_file(backup)?;
            }
            back_up(lab).await?;
            restore(lab).await?;
            lab.resume_agent(*host).await?;
            lab.wait_state(&id, RolloutState::Aborted).await?;
        }
        lab.wait_host_version(hosts[1], TO).await?;
        lab.wait_ready(TO, &CANARY).await?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        let seen = lab.wait_succeeded(&id, TO, observer).await?;
        lab.ensure_restarts(&seen, &[])
    })
    .await;
}

/// The backup is older than the revocation, so only the host agents know of it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_restore_that_a_revoked_operator_signed_is_refused_until_another_one_signs() {
    suite::in_lab(&options(), async |lab| {
        back_up(lab).await?;
        let (pki, bob) = (lab.paths().pki(), folder(lab)?.join("bob"));
        certificates::issue(&pki, &Identity::Operator("bob".to_owned()), &bob)?;
        let serial = certificate_files::read_serial(&bob.with_extension("pem"))?;
        let revoked = lab.cli(&["coordinator", "revoke", &serial, "--reason", "he left"]).await?;
        ensure!(revoked.code == Some(0), "{}", suite::combined_output(&revoked));
        // Bob has never used his certificate, so the command warns, and names a page.
        let help = revoked.err.split('`').nth(1).unwrap_or_default();
        let page = lab.cli(&Vec::from_iter(help.split_whitespace().skip(1))).await?;
        ensure!(page.code == Some(0) && page.out.contains("signed_with"), "{}", revoked.err);

        // A welcome carries the revocations.
        for host in &lab.topology().hosts {
            lab.restart_agent(host.number).await?;
        }
        lab.wait_hosts_connected().await?;

        let [cert, key] = ["pem", "key"].map(|it| bob.with_extension(it).display().to_string());
        restore_with(lab, &["--cert", &cert, "--key", &key]).await?;
        for host in &lab.topology().hosts {
            wait_log(lab, host.number, "revoked certificate. Stop the coordinator, and run")
                .await?;
        }
        force_recover(lab).await?;
        lab.wait_ready(TO, &CANARY).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_turn_names_what_is_in_memory_and_its_host_is_still_lent_after_a_restore() {
    suite::in_lab(&options(), async |lab| {
        let (host, node) = (&lab.host(2)?.name, lab.alias(2, standin::config::Role::DataNode)?);
        lab.ddb(&node)?.run("share table(1..3 as x) as orders").await?;
        lab.wait_preflight_refusal(TO, &[], &["orders"]).await?;
        back_up(lab).await?;
        // An exit code of a lost connection keeps the turn.
        let taken = lab.cli(&["turn", host, "--quiet", "--", "sh", "-c", "exit 255"]).await?.err;
        ensure!(taken.contains(&format!("{node}/shared_table/orders")), "{taken}");
        restore(lab).await?;
        lab.wait_hosts_connected().await?;
        let place = format!("{}/{host}", lab.cluster().name);
        let commands: [&[&str]; 5] = [
            &["hosts"],
            &["lock", "show"],
            &["turn", host, "--end"],
            &["preflight", "--to", TO],
            &["host", "readmit", &place],
        ];
        for command in commands {
            let shown = wait::until("the loan to be shown", NOTICE_LIMIT, || async {
                let said =
                    suite::combined_output(&lab.cli(command).await.map_err(|e| e.to_string())?);
                let words = said.split_whitespace().collect::<Vec<_>>().join(" ");
                if words.contains("lent to `sh`") { Ok(said) } else { Err(said) }
            });
            suite::print_line(&shown.await?);
        }
        lab.readmit(2).await?;
        let done = lab.cli(&["turn", &lab.host(3)?.name, "--", "true"]).await?;
        ensure!(done.code == Some(0), "{}", suite::combined_output(&done));
        Ok(())
    })
    .await;
}

async fn kill_coordinators(lab: &Lab) -> anyhow::Result<()> {
    for coordinator in &lab.topology().coordinators {
        lab.kill(&Target::Coordinator(coordinator.number)).await?;
    }
    Ok(())
}

/// Stops the coordinators, copies one of the directories of each over another, and starts them.
async fn copy_state(lab: &Lab, from: &str, to: &str) -> anyhow::Result<()> {
    kill_coordinators(lab).await?;
    for coordinator in &lab.topology().coordinators {
        let folder = lab.paths().machine(&coordinator.name);
        if folder.join(to).exists() {
            std::fs::remove_dir_all(folder.join(to))?;
        }
        suite::copy_dir(&folder.join(from), &folder.join(to))?;
        lab.restart(&Target::Coordinator(coordinator.number)).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_coordinator_that_has_forgotten_a_freeze_stops_no_host_until_it_is_recovered() {
    forget_a_freeze_and_recover(1).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_group_that_has_forgotten_a_freeze_stops_no_host_until_its_leader_is_recovered() {
    forget_a_freeze_and_recover(3).await;
}

/// What snapshots of all coordinators' machines do. They forget a freeze. A group also forgets
/// its elections since, so its host agents know a later term, and do not follow it at all.
async fn forget_a_freeze_and_recover(coordinators: u8) {
    suite::in_lab(&Options { coordinators, ..options() }, async |lab| {
        let flags = [&CANARY[..], &["--pause-after", "first"]].concat();
        lab.wait_ready(TO, &flags).await?;
        let id = lab.start_rollout(TO, &flags).await?;
        lab.wait_state(&id, RolloutState::Paused).await?;
        copy_state(lab, "state", "snapshot").await?;
        lab.wait_hosts_connected().await?;
        ensure!(!run(lab, &["hosts"], 0).await?.contains("GF0710"), "a crash is no snapshot");

        let file = lab.paths().agent(&lab.host(1)?.name).join("state/coordinator-history");
        let before_freeze = std::fs::read(&file)?;
        run(lab, &["freeze", "add", "--until", "2099-01-01", "--reason", "an audit"], 0).await?;
        let is_recorded = async || std::fs::read(&file).is_ok_and(|it| it != before_freeze);
        wait::until_true("the freeze to be recorded", NOTICE_LIMIT, is_recorded).await?;
        // More elections than the snapshot's start may need.
        for _ in 0..if coordinators > 1 { 6 } else { 0 } {
            run(lab, &["coordinator", "transfer-lead"], 0).await?;
        }
        for host in &lab.topology().hosts {
            lab.restart_agent(host.number).await?;
        }
        lab.wait_hosts_connected().await?;

        // The second time, the host agents must still have their evidence.
        for _ in 0..2 {
            copy_state(lab, "snapshot", "state").await?;
            lab.steer("resume", &id).await?;
            lab.wait_status(&id, "to wait for an operator", |status| {
                status.waiting.iter().any(|why| why.code == Code::CoordinatorRefused)
            })
            .await?;
        }
        wait::until_true("every host agent to call", NOTICE_LIMIT, async || {
            lab.cli(&["hosts"]).await.is_ok_and(|it| !it.out.contains("is awaited"))
        })
        .await?;
        run(lab, &["--lang", "zh", "hosts"], 0).await?;
        let screens = [
            run(lab, &["hosts"], 0).await?,
            run(lab, &["rollout", "status"], 0).await?,
            run(lab, &["preflight", "--to", TO], 1).await?,
        ];
        let commands =
            screens[0].split('`').find(|it| it.starts_with("sudo ")).context("no command")?;
        ensure!(screens.iter().all(|screen| screen.contains(commands)));
        ensure!(!screens.iter().any(|screen| screen.contains("pki issue")), "the hosts are fine");

        ensure!(screens[0].contains("`grayfin coordinator status`") == (coordinators > 1));
        run(lab, &["coordinator", "status"], 0).await?;

        // The lab has no service: it stops the coordinators, and starts the leader itself.
        let recover =
            commands.split(';').find_map(|it| it.split(" && ").nth(1)).context("no recovery")?;
        let arguments = Vec::from_iter(recover.split(' ').skip(2).chain(["--yes"]));
        let mut group = lab.topology().coordinators.iter();
        let leader =
            group.find(|it| recover.contains(&format!("/{}/", it.name))).context("no leader")?;
        kill_coordinators(lab).await?;
        ensure!(run(lab, &arguments, 0).await?.contains("stay forgotten"));
        lab.restart(&Target::Coordinator(leader.number)).await?;
        let status = lab.wait_status(&id, "to end", |it| it.state == RolloutState::Aborted).await?;
        ensure!(status.hosts.iter().filter(|run| run.started_ms.is_some()).count() == 1);

        lab.wait_ready(TO, &CANARY).await?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        lab.wait_state(&id, RolloutState::Succeeded).await?;
        ensure_healthy(lab, TO).await
    })
    .await;
}
