//! Locks that an operator breaks, ledgers that are lost or put back, a host that is gone for good, and
//! controllers that have temporary settings meanwhile: each with its way out, executed and working.
//!
//! Could run on a real cluster.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use grayfin_proto::tls::certificates::{self, Identity};
use grayfin_types::{
    Code, Generation,
    host_sequence::SequenceState,
    reason::Reason,
    rollout::{RolloutState, RolloutStatus},
};
use lab_harness::suite::{
    self, CANARY, FROM, NOTICE_LIMIT, RESTART_INTERVAL_S, ROLLOUT_LIMIT, TO, options,
};
use lab_harness::{Lab, Options, Target, wait};
use standin::config::Role;

use crate::host_faults::faults_of_others::copies;

/// A further version, at the same level of compatibility.
const NEXT: &str = "2.00.9.4";
/// Longer than DolphinDB's wait before it copies replicas, 6 s here.
const RECOVERY_WAIT: Duration = Duration::from_millis(7_500);

fn sequence(status: &RolloutStatus, name: &str) -> Option<SequenceState> {
    status.hosts.iter().find(|it| it.host.as_str() == name)?.sequence.clone()
}

/// A rollout to a version of the next line needs its risk accepted where the vendor does not
/// publish the pair; it changes nothing where it does.
const ACCEPT: [&str; 6] =
    ["--canary", "new", "--rate", "20", "--accept-compat-risk", "the vendor says that it works"];

/// Runs a rollout to its end and proves it.
async fn whole_rollout(lab: &Lab, to: &str) -> anyhow::Result<()> {
    lab.wait_ready(to, &ACCEPT).await?;
    let observer = lab.observer()?;
    let id = lab.start_rollout(to, &ACCEPT).await?;
    lab.wait_succeeded(&id, to, observer).await.map(drop)
}

/// A host agent stands still in the middle of its work, and its lock is broken. Nothing else of the cluster
/// may be touched until the agent is back. Then it brings the host up, at the latest when an operator
/// aborts, and its lock is closed.
async fn broken_while_it_stands(lab: &Lab) -> anyhow::Result<()> {
    let hosts = lab.arm_stop_points(&["act.execute.upgrade.before"]).await?;
    let name = lab.host(hosts[0])?.name.clone();
    let observer = lab.observer()?;
    let id = lab.start_in_order(&hosts, TO, &CANARY).await?;
    lab.wait_agent_stopped(hosts[0]).await?;
    let done = lab.break_lock().await?;
    ensure!(done.code == Some(0), "{}", suite::combined_output(&done));
    let ended = lab.wait_rollout(&id, ROLLOUT_LIMIT).await?;
    ensure!(ended.state == RolloutState::Failed, "{}", suite::summary(&ended));
    let again = lab.cli(&["rollout", "start", &lab.cluster().name, "--to", TO, "--yes"]).await?;
    ensure!(again.code == Some(1), "a rollout began: {}", suite::combined_output(&again));
    ensure!(suite::combined_output(&again).contains(&name), "{}", suite::combined_output(&again));
    lab.resume_agent(hosts[0]).await?;
    lab.wait_hosts_connected().await?;
    wait::until("the broken lock to be closed", NOTICE_LIMIT, || async {
        let done = lab.cli(&["rollout", "abort", &id, "--reason", "a test"]).await;
        let said = suite::combined_output(&done.map_err(|error| format!("{error:#}"))?);
        let locks = lab.locks().await.map_err(|error| format!("{error:#}"))?;
        if locks.iter().all(|lock| lock.state == "none") { Ok(()) } else { Err(said) }
    })
    .await?;
    lab.wait_ready(TO, &CANARY).await?;
    let seen = observer.stop();
    ensure!(seen.overlaps().is_empty(), "{:?}", seen.overlaps());
    Ok(())
}

/// Registers a host anew that was attested, as `docs/operate/when-it-waits.md` says: its agent gets a
/// certificate of the next generation and a ledger of its own.
async fn register_anew(lab: &Lab, host: u8, generation: u64) -> anyhow::Result<()> {
    let name = lab.host(host)?.name.clone();
    lab.kill(&Target::Agent(host)).await?;
    let pki_folder = lab.paths().pki();
    let identity = Identity::HostAgent { host: name.parse()?, generation: Generation(generation) };
    for suffix in ["pem", "key"] {
        std::fs::remove_file(pki_folder.join(format!("{name}.{suffix}")))?;
    }
    certificates::issue(&pki_folder, &identity, &pki_folder.join(&name))?;
    let state = lab.paths().agent(&name).join("state");
    std::fs::rename(&state, state.with_file_name(format!("state-before-{generation}")))?;
    lab.restart_agent(host).await?;
    lab.wait_hosts_connected().await
}

/// Starts a rollout in which the agent of a host stands still at a place with the host down.
async fn stands_with_its_host_down(
    lab: &Lab,
    (host, place): (u8, &str),
    to: &str,
) -> anyhow::Result<String> {
    lab.restart_agent_with_stops(host, &[place.to_owned()]).await?;
    lab.wait_hosts_connected().await?;
    lab.wait_ready(to, &ACCEPT).await?;
    let id = lab.start_rollout(to, &ACCEPT).await?;
    let stood = lab.wait_agent_stopped(host).await?;
    ensure!(stood == place, "{stood}");
    Ok(id)
}

/// Waits until the rollout says that the held host's agent is read-only; the host stays down.
async fn may_only_look(lab: &Lab, id: &str, host: u8) -> anyhow::Result<()> {
    let name = lab.host(host)?.name.clone();
    let says = |it: &Reason| it.code == Code::StaleLedger && it.subject == name;
    let waits = |status: &RolloutStatus| status.waiting.iter().any(says);
    let status = lab.wait_status(id, "to wait for a ledger", waits).await?;
    suite::print_line(&suite::summary(&status));
    for node in lab.cluster().nodes.iter().filter(|node| node.host == host) {
        ensure!(lab.node(node.alias())?.pid().is_none(), "`{}` was started", node.alias());
    }
    Ok(())
}

/// With its host down an agent finds a ledger from before the lock: it does nothing, until the newest
/// copy is back; then it continues, and the rollout ends as if nothing had been. Returns the older ledger.
async fn older_ledger_with_the_host_down(lab: &Lab, host: u8) -> anyhow::Result<PathBuf> {
    let state = lab.paths().agent(&lab.host(host)?.name).join("state");
    let (kept, newest) = (state.with_file_name("kept"), state.with_file_name("newest"));
    lab.kill(&Target::Agent(host)).await?;
    suite::copy_dir(&state, &kept)?;
    let observer = lab.observer()?;
    let id = stands_with_its_host_down(lab, (host, "act.execute.backup.before"), TO).await?;
    suite::copy_dir(&state, &newest)?;
    lab.restore_ledger(host, &kept).await?;
    lab.restart_agent(host).await?;
    may_only_look(lab, &id, host).await?;
    lab.restore_ledger(host, &newest).await?;
    lab.restart_agent(host).await?;
    lab.wait_succeeded(&id, TO, observer).await?;
    Ok(kept)
}

/// With its host down and the interlock on, an agent's ledger is gone for good. Nobody remembers what
/// was begun: the lock is broken, the host put in order by hand, and readmitted, as
/// `docs/operate/when-it-waits.md` says.
async fn wiped_ledger_with_the_host_down(lab: &Lab, host: u8) -> anyhow::Result<()> {
    let id = stands_with_its_host_down(lab, (host, "act.execute.upgrade.before"), TO).await?;
    let name = lab.host(host)?.name.clone();
    lab.kill(&Target::Agent(host)).await?;
    std::fs::remove_dir_all(lab.paths().agent(&name).join("state"))?;
    lab.restart_agent(host).await?;
    may_only_look(lab, &id, host).await?;
    let done = lab.break_lock().await?;
    ensure!(done.code == Some(0), "{}", suite::combined_output(&done));
    lab.wait_state(&id, RolloutState::Failed).await?;
    let server = lab.paths().server(&name, lab.cluster());
    let by_hand = "mv .grayfin-held/dolphindb . && rm -r .grayfin-held";
    lab.shell(host, &format!("cd {} && {by_hand}", server.display())).await?;
    lab.start_nodes(host).await?;
    lab.readmit(host).await?;
    lab.wait_host_version(host, FROM).await
}

/// A ledger from before the last rollout is put back: its agent is read-only, and says since when.
async fn older_ledger(lab: &Lab, host: u8, kept: &Path) -> anyhow::Result<()> {
    let name = lab.host(host)?.name.clone();
    lab.restore_ledger(host, kept).await?;
    lab.restart_agent(host).await?;
    lab.wait_preflight_refusal(NEXT, &ACCEPT, &[&name, "position"]).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_broken_lock_and_a_lost_ledger_hold_everything_until_their_way_out_is_taken() {
    suite::in_lab(&options(), async |lab| {
        broken_while_it_stands(lab).await?;
        // Its own host may run the new version by now.
        let next = lab.pending_hosts(TO, &CANARY).await?;
        wiped_ledger_with_the_host_down(lab, *next.first().context("a host is left")?).await?;
        // This rollout upgrades the host that was readmitted as well.
        let last = *lab.pending_hosts(TO, &CANARY).await?.last().context("a host is left")?;
        let kept = older_ledger_with_the_host_down(lab, last).await?;
        older_ledger(lab, last, &kept).await?;
        lab.readmit(last).await?;
        lab.wait_ready(NEXT, &ACCEPT).await
    })
    .await;
}

/// A host is down for longer than DolphinDB waits, with the coordinator dead for some of the time: no
/// replica is copied.
async fn down_for_long(lab: &Lab, host: u8) -> anyhow::Result<()> {
    lab.wait_agent_stopped(host).await?;
    lab.restart(&Target::Coordinator(1)).await?;
    let (began, before) = (std::time::Instant::now(), copies(lab).await?.1);
    wait::until_true("DolphinDB's wait to pass", NOTICE_LIMIT, || async {
        began.elapsed() > RECOVERY_WAIT
    })
    .await?;
    let (_, after) = copies(lab).await?;
    ensure!(after == before, "{} copies although recovery is suspended", after - before);
    let debts = lab.pending_restores().await?;
    let says = debts.iter().any(|debt| debt.contains("recovery is suspended"));
    ensure!(says, "`lock show` does not say that recovery is suspended: {debts:?}");
    lab.resume_agent(host).await
}

/// Recovery is suspended while a host is down, and only then; then a host dies for good meanwhile:
/// the others' controllers are restored, and the next rollout ends without that host.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn recovery_is_suspended_while_a_host_is_down_and_let_go_even_if_it_never_comes_back() {
    let mut controller_cfg = suite::restart_interval();
    controller_cfg.push(suite::short_recovery_wait());
    let options = Options { hosts: 4, controller_cfg, ..options() };
    let more = [&CANARY[..], &["--recovery", "suspend"]].concat();
    suite::in_lab(&options, async |lab| {
        let hosts = lab.arm_stop_points(&["act.execute.upgrade.before"]).await?;
        let observer = lab.observer()?;
        let id = lab.start_in_order(&hosts, TO, &more).await?;
        down_for_long(lab, hosts[0]).await?;
        lab.finish_with_retries(&id).await?;
        lab.ensure_succeeded(&id, TO, &observer.stop()).await?;
        lab.ensure_controllers_restored(RESTART_INTERVAL_S).await?;

        // The fourth host has no controller: the others can do without it. To everybody else it is dead:
        // nothing of it runs but its agent, and that one stands still.
        let gone = 4;
        lab.restart_agent_with_stops(gone, &["act.execute.backup.before".to_owned()]).await?;
        lab.wait_hosts_connected().await?;
        let more = [&ACCEPT[..], &["--recovery", "suspend"]].concat();
        lab.wait_ready(NEXT, &more).await?;
        let observer = lab.observer()?;
        let id = lab.start_rollout(NEXT, &more).await?;
        lab.wait_agent_stopped(gone).await?;
        let name = lab.host(gone)?.name.clone();
        let waits =
            |status: &RolloutStatus| status.waiting.iter().any(|it| it.subject.contains(&name));
        let status = lab.wait_status(&id, "to wait for the dead host", waits).await?;
        suite::print_line(&suite::summary(&status));
        ensure!(sequence(&status, &name).is_some(), "{}", suite::summary(&status));
        let refused = lab.attest(gone).await?;
        ensure!(
            refused.code == Some(1),
            "attested while it is held: {}",
            suite::combined_output(&refused)
        );
        let done = lab.break_lock().await?;
        ensure!(done.code == Some(0), "{}", suite::combined_output(&done));
        lab.wait_state(&id, RolloutState::Failed).await?;
        wait::until("the attestation to be accepted", NOTICE_LIMIT, || async {
            let done = lab.attest(gone).await.map_err(|error| format!("{error:#}"))?;
            if done.code == Some(0) { Ok(()) } else { Err(suite::combined_output(&done)) }
        })
        .await?;
        lab.ensure_controllers_restored(RESTART_INTERVAL_S).await?;
        // From here on that host is down in the observer's eyes, whatever becomes of the others.
        let seen = observer.stop();
        ensure!(seen.overlaps().is_empty(), "{:?}", seen.overlaps());
        without_it(lab, gone).await?;
        it_was_not_dead(lab, gone).await
    })
    .await;
}

/// The agent of a host that was attested as switched off only stood still. It continues, brings its host up
/// and nothing down, and is not listened to any more; what it has started holds the next rollout until it
/// is registered anew.
async fn it_was_not_dead(lab: &Lab, host: u8) -> anyhow::Result<()> {
    let observer = lab.observer()?;
    lab.resume_agent(host).await?;
    wait::until("the host to come up", ROLLOUT_LIMIT, || async {
        lab.wait_healthy().await.map_err(|error| format!("{error:#}"))
    })
    .await?;
    let name = lab.host(host)?.name.clone();
    lab.wait_preflight_refusal(NEXT, &ACCEPT, &[&lab.alias(host, Role::DataNode)?]).await?;
    let seen = observer.stop();
    let down = seen.nodes.iter().filter(|node| node.host != name && !node.down.is_empty());
    let down: Vec<&str> = down.map(|node| node.alias.as_str()).collect();
    ensure!(down.is_empty(), "others went down with it: {down:?}");
    register_anew(lab, host, 2).await?;
    whole_rollout(lab, NEXT).await
}

/// The rest of the cluster recovers and is upgraded; the host that is gone is not part of it.
async fn without_it(lab: &Lab, gone: u8) -> anyhow::Result<()> {
    let more = [&ACCEPT[..], &["--override", "nodes-up=the host is gone for good"]].concat();
    lab.wait_ready(NEXT, &more).await?;
    let id = lab.start_rollout(NEXT, &more).await?;
    let status = lab.wait_rollout(&id, ROLLOUT_LIMIT).await?;
    suite::print_line(&suite::summary(&status));
    let ended = [RolloutState::Succeeded, RolloutState::Incomplete].contains(&status.state);
    ensure!(ended && status.canary.lost == 0, "{}", suite::summary(&status));
    for node in lab.cluster().nodes.iter().filter(|node| node.host != gone) {
        let version = lab.ddb(node.alias())?.as_guest().text("version()").await?;
        ensure!(version.starts_with(NEXT), "`{}` answers {version}", node.alias());
    }
    Ok(())
}
