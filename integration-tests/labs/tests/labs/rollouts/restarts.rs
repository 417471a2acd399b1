//! Rolling restarts, with a good setting, one that keeps a node from starting, and one that would move its data.
//!
//! Could run on a real cluster.

use std::{fs, path::PathBuf};

use anyhow::{Context, ensure};
use grayfin_types::rollout::RolloutState;
use lab_harness::suite::{self, CANARY, FROM, TO, combined_output, print_line};
use lab_harness::{Lab, Options, wait};
use standin::{config::Role, faults::Kind, quirks::Quirk};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::{
    clients::official_client::{Client, python},
    repairs::goals::choose,
};

pub(crate) fn options() -> Options {
    Options { version: FROM.to_owned(), ..Options::default() }
}

pub(crate) fn controller_cfg(lab: &Lab, host: u8) -> anyhow::Result<PathBuf> {
    Ok(lab.paths().work(&lab.host(host)?.name, lab.cluster()).join("config/controller.cfg"))
}

/// Adds a line to a host's `controller.cfg`, and returns the file as it was.
pub(crate) fn configure(lab: &Lab, host: u8, line: &str) -> anyhow::Result<String> {
    let path = controller_cfg(lab, host)?;
    let before = fs::read_to_string(&path)?;
    fs::write(path, format!("{before}\n{line}\n"))?;
    Ok(before)
}

/// Saves the live `cluster.cfg` with one more line, as the controller's web page does.
pub(crate) async fn save_live(lab: &Lab, line: &str) -> anyhow::Result<()> {
    let leader = async || lab.ddb(lab.leader(lab.cluster()).await?.alias());
    let mut lines = leader().await?.texts("loadClusterNodesConfigs()").await?;
    lines.push(line.to_owned());
    let script = format!("saveClusterNodesConfigs({lines:?})");
    let save = async || leader().await?.run(&script).await.map(drop);
    // On a busy machine the leader may lose its term before the commit.
    wait::until("the settings to be saved", suite::NOTICE_LIMIT, async || {
        save().await.map_err(|error| format!("{error:#}"))
    })
    .await
}

/// At the question of a planned pause, neither a `y` typed ahead nor an empty line is a yes.
async fn ensure_only_a_yes_resumes(lab: &Lab, id: &str) -> anyhow::Result<()> {
    let mut watch = lab.spawn_at_terminal(&["rollout", "watch", id])?;
    let mut keyboard = watch.stdin.take().context("its input")?;
    let mut terminal = watch.stdout.take().context("its output")?;
    keyboard.write_all(b"y\n").await?;

    let mut screen = Vec::new();
    let conversation = async {
        for (answered, answer) in ["\n", "n\n"].into_iter().enumerate() {
            while String::from_utf8_lossy(&screen).matches("[y/n]").count() <= answered {
                ensure!(terminal.read_buf(&mut screen).await? > 0, "nobody is asked");
            }
            keyboard.write_all(answer.as_bytes()).await?;
        }
        terminal.read_to_end(&mut screen).await?;
        anyhow::Ok(())
    };
    wait::within("the question", suite::NOTICE_LIMIT, conversation).await??;

    let screen = String::from_utf8_lossy(&screen);
    print_line(&screen);
    ensure!(screen.contains(&format!("`grayfin rollout resume {id} --watch`")));
    ensure!(lab.rollout_status(id).await?.state == RolloutState::Paused);
    Ok(())
}

pub(crate) async fn show(lab: &Lab, arguments: &[&str]) -> anyhow::Result<String> {
    print_line(&combined_output(&lab.cli(&[arguments, &["--lang", "zh"]].concat()).await?));
    let shown = combined_output(&lab.cli(arguments).await?);
    print_line(&shown);
    Ok(shown.split_whitespace().collect::<Vec<_>>().join(" "))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn every_node_gets_a_changed_setting_while_the_official_client_writes() {
    let Some(python) = python() else { return };
    suite::in_lab(&options(), async |lab| {
        let mut client = Client::start(lab, &python)?;
        client.create_for_today().await?;
        client.write_every("0.1").await?;
        client.rows(5).await?;
        for host in lab.host_order().await? {
            configure(lab, host, "webWorkerNum=777")?;
        }
        save_live(lab, "webWorkerNum=777").await?;
        save_live(lab, "s3SecretAccessKey=hush").await?;
        let file = controller_cfg(lab, 1)?.with_file_name("cluster.cfg");
        fs::write(&file, fs::read_to_string(&file)? + "\nmaxBatchJobWorker=7\n")?;
        let plan = show(lab, &["plan", "--restart"]).await?;
        for words in [
            "«777» (controller.cfg)",
            "«777» (the live cluster.cfg)",
            "cannot be compared",
            "`maxBatchJobWorker` in the file cluster.cfg has no effect",
        ] {
            ensure!(plan.contains(words) && !plan.contains("hush"), "{words}: {plan}");
        }

        let observer = lab.observer()?;
        let id = lab.start_restart(&CANARY).await?;
        lab.wait_state(&id, RolloutState::Succeeded).await?;
        let seen = observer.stop();
        ensure!(seen.overlaps().is_empty(), "two hosts at once: {:?}", seen.overlaps());
        lab.ensure_restarts(&seen, &[])?;
        for node in lab.cluster().nodes.iter().filter(|node| node.role != Role::DdbAgent) {
            let value = lab.ddb(node.alias())?.text("getConfig(\"webWorkerNum\")").await?;
            ensure!(value == "777", "`{}` has {value}", node.alias());
        }
        client.rows(5).await?;
        let rows = client.finish().await?;
        client.ensure_rows_stored(rows).await?;
        let events = show(lab, &["rollout", "watch", &id, "--from", "1"]).await?;
        ensure!(!events.contains("upgrad") && !events.contains("replacing"), "{events}");
        show(lab, &["rollout", "status", &id]).await?;
        show(lab, &["rollout", "list"]).await?;
        let plan = show(lab, &["plan", "--restart"]).await?;
        ensure!(!plan.contains("«777»") && !plan.contains("hush"), "{plan}");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_setting_that_keeps_a_node_from_starting_meets_one_host() {
    suite::in_lab(&options(), async |lab| {
        let hosts = lab.host_order().await?;
        let mut files = Vec::new();
        for host in &hosts {
            files.push((
                controller_cfg(lab, *host)?,
                configure(lab, *host, "raftElectionTick=abc")?,
            ));
        }
        let observer = lab.observer()?;
        let id = lab.start_restart(&CANARY).await?;
        lab.wait_halted(&id, &["raftElectionTick"]).await?;
        ensure!(show(lab, &["explain", &id]).await?.contains("such as a wrong setting"));
        let seen = observer.stop();
        let changed = seen.changed_nodes();
        let number = lab.host(hosts[0])?.name.trim_start_matches("host");
        let is_first = |alias: &&str| alias.ends_with(number);
        ensure!(!changed.is_empty() && changed.iter().all(is_first), "{changed:?}");
        for (path, before) in files {
            fs::write(path, before)?;
        }
        choose(lab, "1", &["1. continue (recommended)", "Nothing is left to do"]).await?;
        lab.wait_state(&id, RolloutState::Succeeded).await.map(drop)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_changed_directory_is_refused_by_the_plan_and_again_before_the_stop() {
    suite::in_lab(&options(), async |lab| {
        let second = *lab.host_order().await?.get(1).context("a second host")?;
        let (path, name) = (controller_cfg(lab, second)?, lab.host(second)?.name.clone());
        let before = configure(lab, second, "dfsMetaDir=/elsewhere")?;
        let refused = show(lab, &["preflight", "--restart", "--host", &name]).await?;
        ensure!(refused.contains("GF0329") && refused.contains("/elsewhere"), "{refused}");
        fs::write(&path, &before)?;

        let id = lab.start_restart(&[&CANARY[..], &["--pause-after", "first"]].concat()).await?;
        lab.wait_state(&id, RolloutState::Paused).await?;
        ensure_only_a_yes_resumes(lab, &id).await?;
        configure(lab, second, "dfsMetaDir=/elsewhere")?;
        let observer = lab.observer()?;
        lab.steer("resume", &id).await?;
        lab.wait_halted(&id, &["GF0329", "dfsMetaDir"]).await?;
        show(lab, &["explain", &id]).await?;
        suite::ensure_untouched(&observer).await?;
        fs::write(&path, &before)?;
        lab.steer("retry", &id).await?;
        lab.wait_state(&id, RolloutState::Succeeded).await.map(drop)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_operator_chooses_the_first_host_the_time_and_the_ticket() {
    suite::in_lab(&options(), async |lab| {
        let order = lab.host_order().await?;
        let (second, leads) = (&lab.host(order[1])?.name, &lab.host(order[2])?.name);
        let refused = show(lab, &["preflight", "--restart", "--first", leads]).await?;
        ensure!(refused.contains("two elections"), "{refused}");

        let at = jiff::Timestamp::now() + jiff::SignedDuration::from_secs(20);
        let time = at.to_string();
        let chosen = ["--first", second, "--not-before", &time, "--change", "done <b>7"];
        show(lab, &[&["plan", "--restart"][..], &chosen].concat()).await?;
        let id = lab.start_restart(&[&CANARY[..], &chosen].concat()).await?;
        lab.wait_status(&id, "to wait", |it| !it.waiting.is_empty()).await?;
        show(lab, &["rollout", "status", &id]).await?;
        let status = lab.wait_state(&id, RolloutState::Succeeded).await?;
        let first = status.hosts.iter().min_by_key(|it| it.started_ms).context("a host")?;
        ensure!(first.host.as_str() == second, "{} went first", first.host);
        ensure!(first.started_ms >= Some(at.as_millisecond().try_into()?), "it began early");

        for command in [&["rollout", "list"][..], &["rollout", "watch", &id, "--from", "1"]] {
            let chinese = lab.cli(&[command, &["--lang", "zh"]].concat()).await?.out;
            let english = show(lab, command).await?;
            ensure!([chinese, english].iter().all(|it| it.contains("«done <b>7»")), "{command:?}");
        }
        let report = lab.paths().root().join("report.html");
        lab.cli(&["rollout", "report", &id, "--output", &report.to_string_lossy()]).await?;
        ensure!(fs::read_to_string(report)?.contains("done &lt;b&gt;7"));
        Ok(())
    })
    .await;
}

/// Host agents are restarted, so that they forget what the controllers told them with a login.
async fn let_followers_refuse_logins(lab: &Lab) -> anyhow::Result<()> {
    for node in lab.cluster().with_role(Role::Controller) {
        lab.inject_fault(node.alias(), Kind::Quirks, Quirk::FollowerRefusesLogin.name())?;
    }
    for host in &lab.topology().hosts {
        lab.restart_agent(host.number).await?;
    }
    lab.wait_hosts_connected().await
}

/// An upgrade is refused if the data node beside a follower would get another volume.
async fn ensure_moved_volume_is_refused(lab: &Lab, host: u8) -> anyhow::Result<()> {
    let node = lab.alias(host, Role::DataNode)?;
    let leader = lab.ddb(lab.leader(lab.cluster()).await?.alias())?;
    let lines = leader.texts("loadClusterNodesConfigs()").await?;
    save_live(lab, &format!("{node}.volumes=/elsewhere")).await?;
    lab.wait_preflight_refusal(TO, &CANARY, &["GF0329", &node, "/elsewhere"]).await?;
    leader.run(&format!("saveClusterNodesConfigs({lines:?})")).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn followers_that_refuse_logins_are_compared_as_a_guest() {
    suite::in_lab(&options(), async |lab| {
        let_followers_refuse_logins(lab).await?;
        let follower = lab.host_order().await?[0];
        ensure_moved_volume_is_refused(lab, follower).await?;
        let before = configure(lab, follower, "dfsMetaDir=/elsewhere")?;
        lab.wait_preflight_refusal(TO, &CANARY, &["GF0329", "dfsMetaDir"]).await?;
        fs::write(controller_cfg(lab, follower)?, before)?;

        let plan = show(lab, &["plan", "--restart"]).await?;
        ensure!(!plan.contains("are not compared") && !plan.contains("is unknown"), "{plan}");
        let id = lab.start_restart(&CANARY).await?;
        lab.wait_state(&id, RolloutState::Succeeded).await.map(drop)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_follower_that_tells_guests_nothing_needs_consent_only_in_a_restart() {
    let controller_cfg = vec!["enableConfigAccessControl=true".to_owned()];
    suite::in_lab(&Options { controller_cfg, ..options() }, async |lab| {
        let_followers_refuse_logins(lab).await?;
        let hosts = lab.host_order().await?;
        ensure_moved_volume_is_refused(lab, hosts[0]).await?;

        let refusal = show(lab, &["preflight", "--restart"]).await?;
        let mut consent = CANARY.map(str::to_owned).to_vec();
        for host in &hosts[..2] {
            let name = format!("{}/settings", lab.alias(*host, Role::Controller)?);
            ensure!(refusal.contains(&format!("--accept-loss {name}")), "{refusal}");
            consent.extend(["--accept-loss".to_owned(), name]);
        }
        let id = lab.start_restart(&Vec::from_iter(consent.iter().map(String::as_str))).await?;
        lab.wait_state(&id, RolloutState::Succeeded).await?;

        lab.wait_ready(TO, &CANARY).await?;
        let plan = show(lab, &["plan", "--to", TO]).await?;
        ensure!(plan.contains("are not compared"), "{plan}");
        let observer = lab.observer()?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        lab.wait_succeeded(&id, TO, observer).await.map(drop)
    })
    .await;
}
