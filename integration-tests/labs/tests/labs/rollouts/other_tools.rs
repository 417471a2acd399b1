//! Others who take hosts down: a planned reboot, nightly updates, and tools that take turns.
//!
//! Could run on a real cluster.

use std::fs;
use std::process::Stdio;

use anyhow::{Context, ensure};
use grayfin_types::{
    Code,
    host_sequence::SequenceState,
    rollout::{RolloutState, RolloutStatus},
};
use lab_harness::suite::{
    self, CANARY, NOTICE_LIMIT, TO, combined_output, ensure_untouched, options,
};
use lab_harness::{Lab, Options, Target, wait};
use rustix::process::{Pid, Signal, kill_process};
use standin::config::Role;
use tokio::process::{Child, Command};

const PLAN_REBOOT: &str = "mkdir -p /run/systemd/shutdown && \
    printf 'USEC=%s000000\\nMODE=reboot\\n' $(($(date +%s) + 600)) > /run/systemd/shutdown/scheduled";
const CANCEL_REBOOT: &str = "rm /run/systemd/shutdown/scheduled";

/// Runs a command on a host that gets a `/run` of its own first.
async fn with_own_run(lab: &Lab, host: u8, command: &str) -> anyhow::Result<()> {
    lab.shell(host, &format!("mount -t tmpfs none /run && {{ {command}; }}")).await.map(drop)
}

async fn waits_for_tool(lab: &Lab, id: &str, host: u8, words: &str) -> anyhow::Result<()> {
    let name = &lab.host(host)?.name;
    let waits = |status: &RolloutStatus| {
        let of_tools = status.waiting.iter().filter(|why| why.code == Code::OtherTool);
        of_tools.filter(|why| why.subject == *name).any(|why| why.evidence.contains(words))
    };
    lab.wait_status(id, &format!("to wait for `{words}`"), waits).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn no_host_goes_down_while_another_one_has_a_reboot_planned() {
    suite::in_lab(&options(), async |lab| {
        let other = *lab.host_order().await?.last().context("a host")?;
        with_own_run(lab, other, PLAN_REBOOT).await?;
        let observer = lab.observer()?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        waits_for_tool(lab, &id, other, "a reboot is planned").await?;
        ensure_untouched(&observer).await?;
        lab.lose_power(other, &[].into()).await?;
        lab.boot(other).await?;
        let status = lab.wait_state(&id, RolloutState::Succeeded).await?;
        ensure!(observer.report().overlaps().is_empty(), "{}", suite::summary(&status));
        Ok(())
    })
    .await;
}

/// It begins when the first host is locked already.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn no_host_goes_down_while_a_package_manager_works_on_another_one() {
    suite::in_lab(&options(), async |lab| {
        let hosts = lab.arm_stop_points(&["act.execute.guard.before"]).await?;
        let (first, other) = (hosts[0], hosts[2]);
        let observer = lab.observer()?;
        let id = lab.start_in_order(&hosts, TO, &CANARY).await?;
        lab.wait_agent_stopped(first).await?;
        with_own_run(lab, other, "setsid sleep 900 > /dev/null 2>&1 & echo $! > /run/yum.pid")
            .await?;
        lab.cli(&["hosts"]).await?;
        lab.restart_agent(first).await?;
        waits_for_tool(lab, &id, other, "changes its software").await?;
        ensure_untouched(&observer).await?;
        lab.shell(other, "kill $(cat /run/yum.pid)").await?;
        lab.wait_succeeded(&id, TO, observer).await.map(drop)
    })
    .await;
}

/// Takes a turn for a command that says when it has begun, and ends with its input.
fn take_turn(lab: &Lab, host: u8) -> anyhow::Result<Child> {
    let name = &lab.host(host)?.name;
    let command = format!(": > {}/began-{host}; read -r _; exit 7", lab.paths().root().display());
    let mut turn = Command::new(lab.paths().bin_dir().join("grayfin"));
    turn.args(["turn", name, "--", "sh", "-c", &command, "hunter2"]).kill_on_drop(true);
    turn.envs(lab.grayfin_environment()).env("XDG_STATE_HOME", lab.paths().pki().join("state"));
    Ok(turn.stdin(Stdio::piped()).spawn()?)
}

fn has_begun(lab: &Lab, host: u8) -> bool {
    lab.paths().root().join(format!("began-{host}")).exists()
}

/// Returns the id of the turn whose command has begun.
async fn begun(lab: &Lab, host: u8) -> anyhow::Result<String> {
    wait::until_true("the command to begin", NOTICE_LIMIT, || async { has_begun(lab, host) })
        .await?;
    fs::remove_file(lab.paths().root().join(format!("began-{host}")))?;
    lab.rollout_ids().await?.into_iter().next().context("a turn is listed")
}

async fn says(lab: &Lab, command: &[&str], code: i32, wanted: &[&str]) -> anyhow::Result<()> {
    let done = lab.cli(command).await?;
    suite::print_line(&format!("$ grayfin {}\n{}{}", command.join(" "), done.out, done.err));
    let said = combined_output(&done).split_whitespace().collect::<Vec<_>>().join(" ");
    let has_all = wanted.iter().all(|words| said.contains(words));
    ensure!(done.code == Some(code) && has_all && !said.contains("hunter2"), "{wanted:?}: {said}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn tools_take_turns_and_a_turn_ends_by_proof() {
    suite::in_lab(
        &Options { controller_cfg: suite::restart_interval(), ..options() },
        async |lab| {
            lab.wait_ready(TO, &CANARY).await?;
            let observer = lab.observer()?;
            says(lab, &["turn", "nowhere", "--", "true"], 1, &["no host `nowhere`"]).await?;

            // A reboot whose tool is gone, so that a person ends its turn. Meanwhile nobody else gets a host.
            let mut reboot = take_turn(lab, 1)?;
            let id = begun(lab, 1).await?;
            let mut update = take_turn(lab, 2)?;
            says(lab, &["rollout", "start", "--to", TO, "--yes"], 3, &["GF0608", "for `sh`"])
                .await?;
            says(lab, &["turn", "host45", "--wait", "2s", "--", "true"], 3, &["host43", "GF0608"])
                .await?;
            lab.ensure_controllers_restored(suite::RESTART_INTERVAL_S).await?;
            reboot.kill().await?;
            lab.lose_power(1, &[].into()).await?;
            says(lab, &["turn", "host43", "--end"], 0, &[]).await?;
            let joins = |status: &RolloutStatus| {
                matches!(status.hosts[0].sequence, Some(SequenceState::Running { .. }))
            };
            lab.wait_status(&id, "to wait for the nodes", joins).await?;
            says(lab, &["rollout", "status", &id], 0, &["turn of host43", "waiting for the nodes"])
                .await?;
            ensure!(!has_begun(lab, 2), "two hosts have their turn");
            lab.boot(1).await?;
            lab.wait_state(&id, RolloutState::Succeeded).await?;
            says(lab, &["rollout", "watch", &id], 0, &["is lent"]).await?;

            // A tool that only plans its reboot keeps the turn until then.
            let id = begun(lab, 2).await?;
            with_own_run(lab, 2, PLAN_REBOOT).await?;
            ensure!(update.wait().await?.code() == Some(7), "the exit code is the command's");
            waits_for_tool(lab, &id, 2, "a reboot is planned").await?;
            lab.shell(2, CANCEL_REBOOT).await?;
            lab.wait_state(&id, RolloutState::Succeeded).await?;

            // One that vanishes keeps it, whatever else is restarted or typed.
            let mut gone = take_turn(lab, 3)?;
            let id = begun(lab, 3).await?;
            gone.kill().await?;
            lab.restart_agent(3).await?;
            says(lab, &["rollout", "abort", &id], 0, &[]).await?;
            says(lab, &["explain"], 0, &["has its turn, for `sh`", "grayfin turn host45 --end"])
                .await?;
            says(lab, &["turn", "host45", "--end"], 0, &[]).await?;
            lab.wait_state(&id, RolloutState::Aborted).await?;
            says(lab, &["turn", "host45", "--end"], 1, &["nobody has the turn"]).await?;
            says(lab, &["rollout", "list"], 0, &["turn of host44"]).await?;
            ensure!(observer.report().overlaps().is_empty(), "two hosts were down at once");

            lab.wait_ready(TO, &CANARY).await?;
            let id = lab.start_rollout(TO, &CANARY).await?;
            lab.wait_state(&id, RolloutState::Succeeded).await.map(drop)
        },
    )
    .await;
}

/// Longer than the soak of a lab and the checks after it, so that a turn that is over would let the next one begin.
const NEXT_TURN: [&str; 6] = ["turn", "host45", "--wait", "15s", "--", "true"];

/// The command of host 2 runs on elsewhere while that host reboots twice, as a playbook does.
async fn outlives_reboots(lab: &Lab, mut playbook: Child) -> anyhow::Result<()> {
    let observer = lab.observer()?;
    let id = begun(lab, 2).await?;
    lab.lose_power(2, &[].into()).await?;
    lab.boot(2).await?;
    says(lab, &NEXT_TURN, 3, &["host44", "has its turn, for `sh`"]).await?;
    says(lab, &["rollout", "status", &id], 0, &["the tool has the host"]).await?;
    lab.lose_power(2, &[].into()).await?;
    lab.boot(2).await?;
    ensure!(playbook.wait().await?.code() == Some(7), "the exit code is the command's");
    lab.wait_state(&id, RolloutState::Succeeded).await?;
    says(lab, &["turn", "host45", "--", "true"], 0, &[]).await?;
    ensure!(observer.report().overlaps().is_empty(), "two hosts were down at once");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_reboot_does_not_end_the_turn_of_a_command_that_runs_elsewhere() {
    suite::in_lab(&options(), async |lab| outlives_reboots(lab, take_turn(lab, 2)?).await).await;
}

/// The job is out of the signal's reach, like the remote half of `ssh`. Afterwards its node stays down for longer than
/// `recover_timeout_ms`, and somebody aborts.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_signal_leaves_the_turn_taken_and_it_ends_only_through_the_soak() {
    let policy_cfg = vec!["recover_timeout_ms=3000".to_owned()];
    suite::in_lab(&Options { policy_cfg, ..options() }, async |lab| {
        let began = lab.paths().root().join("began-2");
        let job = format!("exec 3<&0; setsid cat <&3 > /dev/null & : > {}; wait", began.display());
        let mut turn = lab.grayfin(["turn", "host44", "--", "sh", "-c", &job]);
        let mut turn = turn.stdin(Stdio::piped()).spawn()?;
        let job = turn.stdin.take();
        let id = begun(lab, 2).await?;
        let pid = turn.id().and_then(|pid| Pid::from_raw(pid.cast_signed()));
        kill_process(pid.context("it runs")?, Signal::TERM)?;
        ensure!(turn.wait().await?.code() == Some(143), "the exit code is the command's");
        says(lab, &NEXT_TURN, 3, &["host44", "grayfin turn host44 --end"]).await?;

        let alias = lab.alias(2, Role::DataNode)?;
        let node = Target::Node(alias.clone());
        lab.kill(&node).await?;
        drop(job);
        says(lab, &["rollout", "abort", &id], 0, &[]).await?;
        says(lab, &["turn", "host44", "--end"], 0, &[]).await?;
        says(lab, &NEXT_TURN, 3, &[&alias]).await?;
        says(lab, &["rollout", "status", &id], 0, &["aborting, waiting for the nodes"]).await?;
        lab.restart(&node).await?;
        lab.wait_state(&id, RolloutState::Aborted).await?;
        let events = lab.cli(&["--json", "rollout", "watch", &id, "--from", "1"]).await?.out;
        ensure!(events.contains("host_verified") && !events.contains("halted"), "{events}");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_reboot_ends_the_turn_of_a_command_on_that_host_and_on_another_host_it_warns() {
    suite::in_lab(&options(), async |lab| {
        let access = lab.grayfin_environment().into_iter();
        let access: String = access.map(|(key, value)| format!("{key}={value} ")).collect();
        let grayfin = format!("{access}{}", lab.paths().bin_dir().join("grayfin").display());
        let root = lab.paths().root().display().to_string();

        let job = format!("sh -c ': > {root}/began-2; sleep 900'");
        lab.shell(2, &format!("setsid env {grayfin} turn host44 -- {job} > {root}/said 2>&1 &"))
            .await?;
        let id = begun(lab, 2).await?;
        let said = fs::read_to_string(format!("{root}/said"))?;
        ensure!(said.contains("on this machine, which is host44"), "{said}");
        lab.lose_power(2, &[].into()).await?;
        lab.boot(2).await?;
        lab.wait_state(&id, RolloutState::Succeeded).await?;
        says(lab, &["rollout", "watch", &id, "--from", "1"], 0, &["that has rebooted"]).await?;

        let said = lab.shell(1, &format!("{grayfin} --quiet turn host44 -- true 2>&1")).await?;
        ensure!(said.contains("THIS machine, which is host43, NOT on host44"), "{said}");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_host_of_two_clusters_has_its_turn_when_both_can_spare_it_and_until_both_are_whole() {
    suite::in_lab(&Options { clusters: 2, ..options() }, async |lab| {
        // A turn is listed under the first by name.
        let second = lab.topology().clusters.iter().max_by_key(|it| &it.name).context("two")?;
        let data_node = |host| {
            let node = second.on_host(host, Role::DataNode).context("a data node")?;
            Ok::<_, anyhow::Error>(node.alias().to_owned())
        };
        let (own, other) = (data_node(1)?, data_node(2)?);
        let in_second = format!("in {}, ", second.name);
        lab.wait_ready(TO, &[]).await?;

        lab.kill(&Target::Node(other.clone())).await?;
        let turn = ["turn", "host43", "--wait", "2s", "--", "true"];
        says(lab, &turn, 3, &[&in_second, &other]).await?;
        lab.restart(&Target::Node(other)).await?;

        let mut update = take_turn(lab, 1)?;
        let id = begun(lab, 1).await?;
        lab.kill(&Target::Node(own.clone())).await?;
        ensure!(update.wait().await?.code() == Some(7), "the exit code is the command's");
        says(lab, &["turn", "host44", "--wait", "5s", "--", "true"], 3, &[&own]).await?;
        says(lab, &["rollout", "status", &id], 0, &["waiting for the nodes"]).await?;
        lab.restart(&Target::Node(own)).await?;
        lab.wait_state(&id, RolloutState::Succeeded).await.map(drop)
    })
    .await;
}

/// The tool returns before the reboot begins, as `shutdown -r +1` on a busy server does.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_turn_with_reboots_lasts_until_the_reboot_or_until_it_is_ended() {
    suite::in_lab(&options(), async |lab| {
        let observer = lab.observer()?;
        let newest = async || lab.rollout_ids().await?.into_iter().next().context("a turn");
        says(lab, &["turn", "host44", "--reboots", "--", "true"], 0, &["when it has rebooted"])
            .await?;
        let id = newest().await?;
        says(lab, &NEXT_TURN, 3, &["host44", "until the host has rebooted"]).await?;
        lab.lose_power(2, &[].into()).await?;
        lab.boot(2).await?;
        lab.wait_state(&id, RolloutState::Succeeded).await?;

        says(lab, &["turn", "host45", "--reboots", "--", "false"], 1, &["turn host45 --end"])
            .await?;
        says(lab, &["turn", "host45", "--end"], 0, &[]).await?;
        lab.wait_state(&newest().await?, RolloutState::Succeeded).await?;
        ensure!(observer.report().overlaps().is_empty(), "two hosts were down at once");
        Ok(())
    })
    .await;
}
