//! Grayfin's own parts are replaced while a rollout runs: told to end (SIGTERM), the program's file
//! exchanged, started again. Between two hosts this changes nothing; under an open lock the next host
//! agent must be able to read that lock's ledger.
//!
//! Could run on a real cluster. Parts of two builds meet in `builds.rs`, and are played in
//! `agent/tests/it/versions.rs` and `coordinator/tests/it/versions.rs`.

use std::fs;
use std::path::Path;

use anyhow::ensure;
use grayfin_types::{
    Code,
    rollout::{HostPhase, RolloutState, RolloutStatus},
};
use lab_harness::suite::{self, CANARY, FROM, FileOverride, NOTICE_LIMIT, TO};
use lab_harness::{Lab, Options, Target, wait};

/// Where the number of the ledger's form stands: behind its eight letters.
const FORM_AT: usize = 8;

/// A ledger as a newer host agent would leave it: of a form that this build does not know.
fn of_a_newer_form(ledger: &Path) -> anyhow::Result<FileOverride> {
    let mut bytes = fs::read(ledger)?;
    let form = bytes.get_mut(FORM_AT);
    *form.ok_or_else(|| anyhow::anyhow!("the ledger is empty"))? = u8::MAX;
    FileOverride::replace(ledger, Some(&bytes))
}

/// In the middle of a host its agent is replaced by one that cannot read the ledger: that one ends at
/// once and says why, the rollout waits and the host stays as it is; then the right one continues.
async fn under_an_open_lock(lab: &Lab, id: &str, host: u8) -> anyhow::Result<()> {
    lab.wait_agent_stopped(host).await?;
    let agent = Target::Agent(host);
    lab.stop_gracefully(&agent).await?;
    let name = lab.host(host)?.name.clone();
    let folder = lab.paths().agent(&name);
    let newer = of_a_newer_form(&folder.join("state/ledger"))?;
    // It may have ended before anybody saw it run.
    let started = lab.restart(&agent).await;
    suite::print_line(&format!("an agent that cannot read the ledger: {started:?}"));
    wait::until("it to end and to say why", NOTICE_LIMIT, || async {
        let log = fs::read_to_string(folder.join("grayfin-agent.log")).unwrap_or_default();
        let said = log.contains("start the newer `grayfin-agent` again");
        let runs = lab.processes_of(&agent).await.map_err(|error| format!("{error:#}"))?;
        if said && runs.is_empty() { Ok(()) } else { Err(format!("{runs:?}, said: {said}")) }
    })
    .await?;
    let waits = |status: &RolloutStatus| {
        let missing = status.waiting.iter().find(|it| it.code == Code::AgentMissing);
        missing.is_some_and(|reason| reason.subject == name)
    };
    let status = lab.wait_status(id, "to miss the host agent", waits).await?;
    ensure!(status.state == RolloutState::Running, "{}", suite::summary(&status));
    drop(newer);
    lab.restart(&agent).await?;
    lab.wait_hosts_connected().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn agents_and_the_coordinator_are_replaced_while_a_rollout_runs() {
    let options = Options { version: FROM.to_owned(), ..Options::default() };
    suite::in_lab(&options, async |lab| {
        let hosts = lab.arm_stop_points(&["act.execute.upgrade.before"]).await?;
        let build = lab.paths().bin_dir();
        let observer = lab.observer()?;
        let id = lab.start_in_order(&hosts, TO, &CANARY).await?;
        under_an_open_lock(lab, &id, hosts[0]).await?;
        // The other kind: without a pause, whatever the rollout does at that moment.
        lab.replace(&Target::Agent(hosts[2]), &build).await?;
        lab.steer("pause", &id).await?;
        let first = lab.host(hosts[0])?.name.clone();
        lab.wait_status(&id, "to be done with its first host", |status| {
            let done = |it: &grayfin_types::rollout::HostStatus| {
                it.host.as_str() == first && it.phase == HostPhase::Done
            };
            status.state == RolloutState::Paused && status.hosts.iter().any(done)
        })
        .await?;
        lab.replace(&Target::Agent(hosts[1]), &build).await?;
        lab.replace(&Target::Coordinator(1), &build).await?;
        lab.replace(&Target::Agent(hosts[0]), &build).await?;
        lab.wait_hosts_connected().await?;
        let paused = lab.rollout_status(&id).await?;
        ensure!(paused.state == RolloutState::Paused, "{}", suite::summary(&paused));
        lab.steer("resume", &id).await?;
        let seen = lab.ensure_eventual_success(&id, TO, observer).await?;
        // Nobody was turned back, and nothing was done twice.
        lab.ensure_restarts(&seen, &[])
    })
    .await;
}
