//! An operator at a terminal reaches a goal by its number, and accepts no risk to the data.

mod causes;
mod promises;

use std::{fs, time::Duration};

use anyhow::ensure;
use grayfin_types::rollout::RolloutState;
use lab_harness::{
    Lab, Options, Target,
    suite::{self, CANARY, FROM, TO},
};
use standin::{config::Role, faults::Kind};

use crate::{
    preflight::refusals::{credentials, failed_logins, wait_for_user},
    repairs::repair::{FIX, fail_to_start, options, run},
};

/// Answers `rollout repair`, whose output must have these texts.
pub(crate) async fn choose(lab: &Lab, answer: &str, texts: &[&str]) -> anyhow::Result<()> {
    let answers = format!("{answer}\ntried\n");
    let output =
        lab.cli_at_terminal(&["rollout", "repair"], &answers, Duration::from_mins(5)).await?;
    suite::print_line(&output.out);
    ensure!(output.code == Some(0), "{:?}", output.code);
    texts.iter().try_for_each(|text| {
        ensure!(output.out.contains(text), "it does not say: {text}");
        Ok(())
    })
}

/// Takes a way as a script would. Further flags follow its name.
async fn repair(lab: &Lab, way: &str, code: i32) -> anyhow::Result<String> {
    let command = format!("rollout repair --yes --reason tried --way {way}");
    run(lab, &Vec::from_iter(command.split(' ')), code).await
}

pub(crate) async fn ensure_healthy(lab: &Lab, version: &str) -> anyhow::Result<()> {
    lab.wait_healthy().await?;
    for host in &lab.topology().hosts {
        lab.wait_host_version(host.number, version).await?;
    }
    let hosts = run(lab, &["hosts"], 0).await?;
    ensure!(!hosts.contains("GF0") && !hosts.contains("rollout repair"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_controller_that_never_starts_is_undone() {
    suite::in_lab(&options(), async |lab| {
        fail_to_start(lab, Role::Controller).await?;
        let texts = ["2. go back (recommended)", "without risk", "The upgrade was undone"];
        choose(lab, "2", &texts).await?;
        ensure_healthy(lab, FROM).await?;
        ensure!(run(lab, &["preflight", "--to", TO], 1).await?.contains("GF0333"));
        ensure!(run(lab, &["rollout", "repair", "--json"], 0).await?.ends_with(" null"));
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn after_a_repair_by_hand_the_upgrade_is_finished() {
    suite::in_lab(&options(), async |lab| {
        fail_to_start(lab, Role::DataNode).await?;
        choose(lab, "4", &["will stay down"]).await?;
        lab.cluster()
            .with_role(Role::DataNode)
            .try_for_each(|node| lab.clear_fault(node.alias(), Kind::RefuseStartVersion))?;
        choose(lab, "1", &["It can wait", "1 host restarted", "Not on "]).await?;
        // A script's way is for failed hosts only.
        run(lab, &["rollout", "repair", "--way", "rollback", "--yes"], 0).await?;
        choose(lab, "1", &["1. continue (recommended)", "risk: ", "Nothing is left to do"]).await?;
        ensure_healthy(lab, TO).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_controller_that_never_starts_gets_the_fix() {
    suite::in_lab(&options(), async |lab| {
        fail_to_start(lab, Role::Controller).await?;
        ensure!(run(lab, &["explain"], 0).await?.contains("It can"), "it says how urgent it is");
        let command = ["rollout", "repair", "--to", FIX];
        let output = lab.cli_at_terminal(&command, "3\ntried\n", suite::ROLLOUT_LIMIT).await?;
        ensure!(output.code == Some(0), "{}", output.out);
        choose(lab, "1", &["Nothing is left to do"]).await?;
        ensure_healthy(lab, FIX).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_machine_with_two_clusters_is_repaired_from_its_halt() {
    suite::in_lab(&Options { clusters: 2, ..options() }, async |lab| {
        fail_to_start(lab, Role::DataNode).await?;
        ensure!(!run(lab, &["explain"], 0).await?.contains("GF0603"));
        lab.cluster()
            .with_role(Role::DataNode)
            .try_for_each(|node| lab.clear_fault(node.alias(), Kind::RefuseStartVersion))?;

        for answers in ["restart\ntried\n", "1\ntried\n"] {
            let command = ["rollout", "repair", &lab.cluster().name];
            let output = lab.cli_at_terminal(&command, answers, suite::ROLLOUT_LIMIT).await?;
            ensure!(output.code == Some(0), "{}", output.out);
        }
        ensure_healthy(lab, TO).await
    })
    .await;
}

/// Writes Grayfin's own account into every credentials file.
fn configure_password(lab: &Lab, password: &str) -> anyhow::Result<()> {
    let login = format!("user = \"upgrader\"\npassword = \"{password}\"\n");
    for host in &lab.topology().hosts {
        fs::write(credentials(lab, host.number)?, format!("[probe]\n{login}[operate]\n{login}"))?;
    }
    Ok(())
}

/// Changes the password while the first host stands at a fail point; `resume` lets that host continue. Corrects the
/// files after the halt.
async fn halt_by_password(
    lab: &Lab,
    fail_point: &str,
    resume: impl AsyncFnOnce(u8) -> anyhow::Result<()>,
) -> anyhow::Result<String> {
    let create = |password: &str| format!("createUser(\"upgrader\", \"{password}\", , true)");
    let order = lab.arm_stop_points(&[fail_point]).await?;
    let [first, _, last] = order[..] else { anyhow::bail!("three hosts") };
    let client = lab.ddb(&lab.alias(last, Role::DataNode)?)?;
    client.run(&create("first horse")).await?;
    wait_for_user(lab, "upgrader").await?;
    configure_password(lab, "first horse")?;
    lab.wait_ready(TO, &CANARY).await?;
    let id = lab.start_in_order(&order, TO, &CANARY).await?;
    let refusal = run(lab, &["rollout", "repair", "--way", "rollback"], 1).await?;
    ensure!(refusal.contains("does not apply"));

    lab.wait_agent_stopped(first).await?;
    client.run("deleteUser(\"upgrader\")").await?;
    // The node may not have learned of the deletion yet.
    lab_harness::wait::until("the new password", suite::NOTICE_LIMIT, async || {
        client.run(&create("second horse")).await.map_err(|error| format!("{error:#}"))
    })
    .await?;
    resume(first).await?;
    ensure!(!wait_for_status(lab, "GF0201").await?.contains("halted"));
    lab.wait_halted(&id, &["GF0201"]).await?;
    ensure!(!run(lab, &["hosts"], 0).await?.contains("GF0437"));
    ensure!(failed_logins(lab, "upgrader")? <= 3 * order.len());
    configure_password(lab, "second horse")?;
    Ok(id)
}

async fn continue_to_the_end(lab: &Lab, id: &str) -> anyhow::Result<()> {
    choose(lab, "1", &["1. continue (recommended)", "Nothing is left to do"]).await?;
    lab.wait_state(id, RolloutState::Succeeded).await?;
    ensure_healthy(lab, TO).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_changed_password_fails_neither_host_nor_version() {
    suite::in_lab(&options(), async |lab| {
        let resume = async |host| lab.resume_agent(host).await;
        continue_to_the_end(lab, &halt_by_password(lab, "step.backup.locked", resume).await?).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_changed_password_between_two_stops_brings_the_old_version_up_first() {
    suite::in_lab(&options(), async |lab| {
        // Connections that are open stay logged in, and with them the host agent may stop the
        // controller too. So the lab sends the first signals, and restarts the host agent.
        let resume = async |host| {
            for role in [Role::DataNode, Role::DdbAgent] {
                lab.stop_gracefully(&Target::Node(lab.alias(host, role)?)).await?;
            }
            lab.restart_agent_with_stops(host, &[]).await
        };
        let id = halt_by_password(lab, "step.quiesce.going_down", resume).await?;

        // The undo could not start the data node. The first retry does only that.
        let command = ["rollout", "repair"];
        let output = lab.cli_at_terminal(&command, "1\ntried\n", suite::ROLLOUT_LIMIT).await?;
        ensure!(output.code == Some(5) && output.out.contains("GF0207"), "{}", output.out);
        lab.wait_healthy().await?;
        continue_to_the_end(lab, &id).await
    })
    .await;
}

async fn wait_for_status(lab: &Lab, text: &str) -> anyhow::Result<String> {
    lab_harness::wait::until(text, Duration::from_mins(2), async || {
        let output = lab.cli(&["rollout", "status"]).await.map_err(|it| it.to_string())?;
        let screen = output.out;
        if !screen.contains(text) {
            return Err(screen);
        }
        suite::print_line(&screen);
        Ok(screen)
    })
    .await
}
