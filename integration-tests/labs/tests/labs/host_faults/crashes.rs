//! `kill -9` of the host agent, of the coordinator, and of both at places of the code's own list, and a
//! power loss of the whole machine there, then started again: the rollout ends by itself or says what is
//! to be done, no host is down beside another, and no acknowledged row of the canary is missing.
//!
//! The agents stand still at named places (SIGSTOP, by `GRAYFIN_STOPPOINTS`, debug builds only), so
//! that each kill hits its step. All the while recovery is suspended and `datanodeRestartInterval` is
//! 0, and in the end every controller is as before. Could run on a real cluster, but for the changed software.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::ensure;
use grayfin_types::rollout::{HostPhase, RolloutStatus};
use lab_harness::binaries::Binaries;
use lab_harness::matrix::{self, CellOutcome, CrashTarget, KillPoints, Reachability, Run};
use lab_harness::suite::{self, CANARY, FROM, RESTART_INTERVAL_S, ROLLOUT_LIMIT, TO};
use lab_harness::{Lab, Options, Target, wait};

/// Here somebody changes a file of the new software: the upgrade fails and is undone.
const SPOIL_AT: &str = "act.verify.upgrade.before";
/// Places in the write that closes a lock.
const CLOSING: &str = "ledger.ordered.close.";
/// Set, machines lose their power at every place and not only around each step's action: `all`, or the
/// number of one rollout.
const EVERY_LOSS: &str = "GRAYFIN_EVERY_POWER_LOSS";
/// So many rollouts share these places, for only so many attempts at a step are allowed.
const ROLLOUTS: usize = 5;
/// In front of the generated table.
const TABLE_BEGINS: &str = "Generated, by the command above.";

fn options() -> Options {
    let controller_cfg = suite::restart_interval();
    Options { version: FROM.to_owned(), controller_cfg, ..Options::default() }
}

/// All places of the code's own list.
async fn fail_points() -> anyhow::Result<Vec<String>> {
    let binaries = tokio::task::spawn_blocking(Binaries::ensure).await??;
    let mut command = tokio::process::Command::new(binaries.grayfin_agent());
    let output = command.arg("fail-points").output().await?;
    ensure!(output.status.success(), "`fail-points`: {output:?}");
    Ok(String::from_utf8(output.stdout)?.lines().map(str::to_owned).collect())
}

/// Controllers have temporary settings while each host is down: every kill meets them.
async fn start(lab: &Lab) -> anyhow::Result<String> {
    let more = [&CANARY[..], &["--recovery", "suspend"]].concat();
    lab.wait_hosts_connected().await?;
    lab.wait_ready(TO, &more).await?;
    lab.start_rollout(TO, &more).await
}

/// Drives a rollout through its cells; everything must end well. Where only processes were killed, nodes
/// started once, and once more on the host that was undone.
async fn end_well(lab: &Lab, run: Run, victim: CrashTarget) -> anyhow::Result<()> {
    let undone = run.hosts.iter().find(|(_, it)| it.sabotage.is_some()).map(|(host, _)| *host);
    let observer = lab.observer()?;
    let id = matrix::drive(lab, run, start).await?;
    let seen = lab.ensure_eventual_success(&id, TO, observer).await?;
    lab.ensure_controllers_restored(RESTART_INTERVAL_S).await?;
    if victim == CrashTarget::Machine {
        return Ok(());
    }
    let nodes = lab.cluster().nodes.iter().filter(|node| Some(node.host) == undone);
    let others: Vec<(&str, usize)> = nodes.map(|node| (node.alias(), 3)).collect();
    lab.ensure_restarts(&seen, &others)
}

/// The matrix beside this file is the one that is tested.
#[tokio::test]
async fn the_documented_matrix_is_the_codes_own() {
    let table = matrix::table(&fail_points().await.unwrap()).unwrap();
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/labs/crash-matrix.txt");
    let text = std::fs::read_to_string(&file).unwrap();
    let (head, _) = text.split_once(TABLE_BEGINS).unwrap();
    let expected = format!("{head}{TABLE_BEGINS}\n\n{table}");
    if std::env::var_os("GRAYFIN_WRITE_MATRIX").is_some() {
        std::fs::write(&file, expected).unwrap();
        return;
    }
    assert!(
        text == expected,
        "crash-matrix.txt is not what the code's list of places makes: \
         `GRAYFIN_WRITE_MATRIX=1 cargo test --workspace --test labs documented` writes it"
    );
}

/// One rollout with these cells of a victim: each host has a part of them, for only so many attempts at
/// a step are allowed.
async fn pass(victim: CrashTarget, places: Vec<String>) {
    suite::in_lab(&options(), async |lab| {
        let hosts = lab.host_order().await?;
        let mut run = Run::default();
        for host in &hosts {
            run.hosts.insert(*host, KillPoints::for_victim(victim, Vec::new()));
        }
        let mut going = 0;
        for place in places {
            let Some(end) = matrix::expected_outcome(&place, victim)? else { continue };
            let mut host = hosts[0];
            match matrix::reachability(&place)? {
                Reachability::OneHost => {
                    run.shared.push(place);
                    continue;
                }
                Reachability::Undo | Reachability::Boot | Reachability::Elsewhere(_) => {}
                // The first host has enough with its rollback.
                Reachability::Going => {
                    host = hosts[going % hosts.len()];
                    going += 1;
                    if (place == SPOIL_AT || end == CellOutcome::TurnsBack) && host == hosts[0] {
                        host = hosts[1 + going % 2];
                    }
                    // Who is killed in closing may tidy up in another way; the others pass the
                    // places of tidying up.
                    if place.starts_with(CLOSING) {
                        host = hosts[2];
                    }
                }
            }
            run.hosts.entry(host).and_modify(|it| it.left.push(place));
        }
        run.hosts.entry(hosts[0]).and_modify(|it| it.sabotage = Some(SPOIL_AT.to_owned()));
        end_well(lab, run, victim).await
    })
    .await;
}

/// Every place that a rollout on a lab passes, with one victim.
async fn complete(victim: CrashTarget) {
    pass(victim, fail_points().await.expect("the host agent lists its places")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn agents_killed_at_every_place_are_started_again() {
    complete(CrashTarget::Agent).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_coordinator_killed_at_every_place_comes_back() {
    complete(CrashTarget::Coordinator).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn both_killed_at_every_place_come_back() {
    complete(CrashTarget::Both).await;
}

/// A boot takes seconds: every day the power goes before and after each step's action, and each undoing.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn machines_that_lose_their_power_at_every_step_come_back() {
    let places = fail_points().await.unwrap();
    let Ok(wanted) = std::env::var(EVERY_LOSS) else {
        let places = places.into_iter().filter(|place| matrix::is_action(place)).collect();
        return pass(CrashTarget::Machine, places).await;
    };
    let chosen = |number: &usize| wanted == "all" || wanted == number.to_string();
    let numbers: Vec<usize> = (1..=ROLLOUTS).filter(chosen).collect();
    assert!(!numbers.is_empty(), "{EVERY_LOSS} is `{wanted}`: give `all`, or 1 to {ROLLOUTS}");
    for number in numbers {
        suite::print_line(&format!("rollout {number} of {ROLLOUTS}"));
        let part = places.iter().skip(number - 1).step_by(ROLLOUTS);
        pass(CrashTarget::Machine, part.cloned().collect()).await;
    }
}

/// What the coordinator does itself between two hosts: granting, soaking, closing, verifying.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_coordinator_killed_between_hosts_goes_on_where_it_was() {
    let options = Options { version: FROM.to_owned(), ..Options::default() };
    suite::in_lab(&options, async |lab| {
        lab.wait_ready(TO, &CANARY).await?;
        let observer = lab.observer()?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        let mut killed = BTreeSet::new();
        let what = format!("rollout {id} to end");
        let killed_in = |status: &RolloutStatus| {
            let phase = |wanted: &HostPhase| status.hosts.iter().any(|it| it.phase == *wanted);
            [HostPhase::Granting, HostPhase::Recovering, HostPhase::Closing]
                .into_iter()
                .filter(phase)
                .map(|phase| format!("{phase:?}"))
                .chain([status.state.to_string()])
                .collect::<Vec<String>>()
        };
        loop {
            let status = wait::until(&what, ROLLOUT_LIMIT, || async {
                let status = lab.rollout_status(&id).await.map_err(|error| format!("{error:#}"))?;
                let new = killed_in(&status).iter().any(|phase| !killed.contains(phase));
                if status.state.is_final() || new {
                    Ok(status)
                } else {
                    Err(suite::summary(&status))
                }
            })
            .await?;
            if status.state.is_final() {
                break;
            }
            suite::print_line(&format!("killed while {:?}", killed_in(&status)));
            killed.extend(killed_in(&status));
            lab.restart(&Target::Coordinator(1)).await?;
        }
        let seen = observer.stop();
        lab.ensure_succeeded(&id, TO, &seen).await?;
        lab.ensure_restarts(&seen, &[])?;
        ensure!(killed.contains("Recovering"), "it was never killed while it soaked: {killed:?}");
        Ok(())
    })
    .await;
}
