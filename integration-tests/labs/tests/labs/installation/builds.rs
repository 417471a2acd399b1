//! An older release is upgraded to this build, in the middle of a
//! rollout too, and what this one wrote is met by the older one.
//!
//! `GRAYFIN_OLDER_BUILD` names the directory with the older `grayfin` and `grayfin-agent`, development
//! builds. Without it there is nothing to meet, and the suite says that it is skipped. Could run on a
//! real cluster. Two of its tests want a build with an older `FORMAT_VERSION`, and fail with others.
//!
//! ```text
//! git worktree add ../older COMMIT
//! (cd ../older && cargo build --workspace --bin grayfin --bin grayfin-agent)
//! GRAYFIN_OLDER_BUILD=$PWD/../older/target/debug cargo lab suite --part builds
//! ```
//!
//! By hand: `cargo lab up --dir /tmp/lab --other-build DIR --other agent:2,coordinator:1`, and
//! `cargo lab restart --dir /tmp/lab --build DIR agent:2` to replace a part. Without a lab, the tests `versions` of both
//! programs play a newer other side.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use grayfin_agent::{ledger::Ledger, testing::take_turn};
use grayfin_agent_core::entries::VERSION as LEDGER_FORMAT;
use grayfin_coordinator::raft::recover::read_offline_state;
use grayfin_proto::wire::VERSION;
use grayfin_types::{
    Code,
    rollout::{HostPhase, RolloutState},
};
use lab_harness::observer::Observer;
use lab_harness::processes::ProcessId;
use lab_harness::suite::{self, CANARY, FROM, NOTICE_LIMIT, RESTART_INTERVAL_S, TO};
use lab_harness::{Lab, Options, Target, wait};
use rustix::process::Signal;
use standin::{config::Role, faults::Kind, package::Release};

use crate::{
    installation::packages::tell,
    repairs::{alarms, goals, repair},
    rollouts::units,
};

/// Names the directory of the older build.
const OLDER: &str = "GRAYFIN_OLDER_BUILD";
/// In the middle of a host's turn: everything on it is down.
const DOWN_AT: &str = "act.execute.upgrade.before";

/// They write more than the 512 KiB after which a ledger is compacted.
const TURNS_TO_COMPACT: usize = 100;

/// The error code that came with this build's ledger format. No program prints its format.
const LEDGER_FORMAT_CODE: Code = Code::NotRestored;
const _: () = assert!(LEDGER_FORMAT == 13, "name the code that came with the new ledger format");

const AGENTS: [Target; 3] = [Target::Agent(1), Target::Agent(2), Target::Agent(3)];
const COORDINATOR: Target = Target::Coordinator(1);
const ALL_PARTS: [Target; 4] = [COORDINATOR, Target::Agent(1), Target::Agent(2), Target::Agent(3)];
const GROUP: [Target; 3] = [COORDINATOR, Target::Coordinator(2), Target::Coordinator(3)];

/// Runs a test in a lab in which these parts are of the older build, with as many coordinators as are
/// named, one at least. Changes to the cluster as a whole are made and undone in each turn.
async fn in_mixed_lab(older: &[Target], test: impl AsyncFnOnce(&Lab, &Path) -> anyhow::Result<()>) {
    in_mixed_lab_with(Options::default(), older, test).await;
}

/// A test of a failed start passes [`repair::options`]: an older host agent may wait for the whole
/// start timeout.
async fn in_mixed_lab_with(
    base: Options,
    older: &[Target],
    test: impl AsyncFnOnce(&Lab, &Path) -> anyhow::Result<()>,
) {
    let Some(build) = std::env::var_os(OLDER).map(PathBuf::from) else {
        suite::skip(format!("{OLDER} names no directory with an older build"));
        return;
    };
    let group = older.iter().filter(|part| GROUP.contains(part)).count();
    let options = Options {
        coordinators: u8::try_from(group.max(1)).expect("there are three"),
        version: FROM.to_owned(),
        controller_cfg: suite::restart_interval(),
        other_build: Some(build.clone()),
        other: older.to_vec(),
        ..base
    };
    suite::in_lab(&options, async |lab| {
        keep_only_the_server(lab)?;
        test(lab, &build).await
    })
    .await;
}

/// Repacks the target's zip on each host: older host agents refuse one with files beside `server/`.
fn keep_only_the_server(lab: &Lab) -> anyhow::Result<()> {
    let name = Release::find(TO).context("the target is modelled")?.zip_name();
    for host in &lab.topology().hosts {
        let path = lab.paths().packages(&host.name).join(&name);
        let mut shipped = zip::ZipArchive::new(fs::File::open(&path)?)?;
        // It is a hard link into the cache of all labs.
        fs::remove_file(&path)?;
        let mut repacked = zip::ZipWriter::new(fs::File::create_new(&path)?);
        for index in 0..shipped.len() {
            let entry = shipped.by_index_raw(index)?;
            if entry.name_raw().starts_with(b"server/") {
                repacked.raw_copy_file(entry)?;
            }
        }
        repacked.finish()?;
    }
    Ok(())
}

async fn start(lab: &Lab) -> anyhow::Result<String> {
    let more = [&CANARY[..], &["--recovery", "suspend"]].concat();
    lab.wait_ready(TO, &more).await?;
    lab.start_rollout(TO, &more).await
}

/// The rollout succeeds, each node was restarted once, and every cluster-wide effect is undone.
async fn ends_well(lab: &Lab, id: &str, observer: Observer) -> anyhow::Result<()> {
    // A machine that is too busy for a fresh permit turns a host back before anything is stopped.
    let seen = lab.ensure_eventual_success(id, TO, observer).await?;
    lab.ensure_restarts(&seen, &[])?;
    lab.ensure_controllers_restored(RESTART_INTERVAL_S).await
}

async fn upgrade_grayfin(lab: &Lab) -> anyhow::Result<()> {
    for part in &ALL_PARTS {
        lab.replace(part, &lab.paths().bin_dir()).await?;
    }
    lab.wait_hosts_connected().await
}

/// All parts are upgraded in this order while the first host is down, its lock open.
async fn upgraded_under_an_open_lock(order: [&[Target]; 2]) {
    in_mixed_lab(&order.concat(), async |lab, _| {
        let hosts = lab.arm_stop_points(&[DOWN_AT]).await?;
        let observer = lab.observer()?;
        let id = start(lab).await?;
        lab.wait_agent_stopped(hosts[0]).await?;
        for part in order.concat() {
            lab.replace(&part, &lab.paths().bin_dir()).await?;
            if part == COORDINATOR && order[0] == [COORDINATOR] {
                ensure_refusal_is_explained(lab, &hosts).await?;
            }
        }
        ends_well(lab, &id, observer).await
    })
    .await;
}

/// The first host is locked, and its agent stands still. Those of the others call, and are refused.
async fn ensure_refusal_is_explained(lab: &Lab, hosts: &[u8]) -> anyhow::Result<()> {
    let refused = &lab.host(hosts[1])?.name;
    let phrases = [&format!("install Grayfin {VERSION} on {refused}"), "stays suspended"];
    for command in [&["hosts"][..], &["preflight", "--to", TO]] {
        let screen = wait::until("the refusal to be explained", NOTICE_LIMIT, || async {
            let screen = lab.cli(command).await.map_err(|error| format!("{error:#}"))?.out;
            let words = Vec::from_iter(screen.split_whitespace()).join(" ");
            if phrases.iter().all(|it| words.contains(it)) { Ok(screen) } else { Err(screen) }
        });
        suite::print_line(&screen.await?);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn units_that_an_older_host_agent_has_masked_come_back_after_an_undo() {
    in_mixed_lab_with(units::options(), &ALL_PARTS, async |lab, _| {
        units::install(lab).await?;
        let hosts = lab.arm_stop_points(&["act.execute.backup.before"]).await?;
        let id = lab.start_in_order(&hosts, TO, &CANARY).await?;
        lab.wait_agent_stopped(hosts[0]).await?;

        // The backup fails, so the new host agent undoes the stop.
        let backups = lab.paths().backups(&lab.host(hosts[0])?.name, lab.cluster());
        lab.set_read_only(hosts[0], &backups).await?;
        upgrade_grayfin(lab).await?;
        lab.wait_halted(&id, &["Read-only file system"]).await?;
        lab.set_writable(hosts[0], &backups).await?;
        lab.steer("abort", &id).await?;
        lab.wait_state(&id, RolloutState::Aborted).await?;
        lab.wait_healthy().await?;

        let versions = lab.versions().await?;
        let node = lab.alias(hosts[0], Role::DataNode)?;
        ensure!(versions.get(&node).is_some_and(|it| it == FROM), "{versions:?}");
        units::ensure_restored(lab, hosts[0])
    })
    .await;
}

/// All parts are upgraded in this order when the first host is done, the rollout paused.
async fn upgraded_between_two_hosts(order: [&[Target]; 2]) {
    in_mixed_lab(&order.concat(), async |lab, _| {
        let hosts = lab.arm_stop_points(&[DOWN_AT]).await?;
        let observer = lab.observer()?;
        let id = start(lab).await?;
        lab.wait_agent_stopped(hosts[0]).await?;
        lab.steer("pause", &id).await?;
        lab.resume_agent(hosts[0]).await?;
        lab.wait_status(&id, "to be done with its first host", |status| {
            status.state == RolloutState::Paused
                && status.hosts.iter().any(|host| host.phase == HostPhase::Done)
        })
        .await?;
        for part in order.concat() {
            lab.replace(&part, &lab.paths().bin_dir()).await?;
        }
        lab.wait_hosts_connected().await?;
        lab.steer("resume", &id).await?;
        ends_well(lab, &id, observer).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn host_agents_then_the_coordinator_under_an_open_lock() {
    upgraded_under_an_open_lock([&AGENTS, &[COORDINATOR]]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_coordinator_then_host_agents_under_an_open_lock() {
    upgraded_under_an_open_lock([&[COORDINATOR], &AGENTS]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn host_agents_then_the_coordinator_between_two_hosts() {
    upgraded_between_two_hosts([&AGENTS, &[COORDINATOR]]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_coordinator_then_host_agents_between_two_hosts() {
    upgraded_between_two_hosts([&[COORDINATOR], &AGENTS]).await;
}

/// Coordinators of two builds do not speak with each other: the group stands still until a majority is of
/// one of them.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn host_agents_then_a_group_of_coordinators_between_two_hosts() {
    upgraded_between_two_hosts([&AGENTS, &GROUP]).await;
}

const UNCOMMITTED_SERIAL: &str = "b001";

/// A group is upgraded in a pause. One member has missed the whole rollout, or only the last commit,
/// and the leader has an entry that no other member has.
async fn group_upgraded_with_a_member_behind(is_far_behind: bool) {
    in_mixed_lab(&[AGENTS, GROUP].concat(), async |lab, _| {
        let stop = ("GRAYFIN_STOPPOINTS".to_owned(), "commit.coordinators.before".to_owned());
        for member in &GROUP {
            lab.restart_with(member, &BTreeMap::from([stop.clone()])).await?;
        }
        lab.wait_hosts_connected().await?;
        let observer = lab.observer()?;
        let behind = lab.coordinators_except(lab.leading_coordinator().await?)[0];
        if is_far_behind {
            lab.stop_gracefully(&Target::Coordinator(behind)).await?;
        }
        let (id, ..) = alarms::pause_after_first(lab).await?;
        lab.stop_gracefully(&Target::Coordinator(behind)).await?;
        let freeze =
            ["freeze", "add", "--from", "2099-01-01", "--until", "2099-01-02", "--reason", "last"];
        lab.cli(&freeze).await?.ensure_answered()?;

        let leader = lab.leading_coordinator().await?;
        let follower = lab.coordinators_except(leader).into_iter().find(|it| *it != behind);
        let follower = follower.context("a third coordinator")?;
        let lose_majority = async {
            let target = Target::Coordinator(leader);
            wait::until_true("the leader to stand still", NOTICE_LIMIT, || async {
                lab.processes_of(&target)
                    .await
                    .is_ok_and(|it| it.into_iter().any(ProcessId::is_stopped))
            })
            .await?;
            lab.stop_gracefully(&Target::Coordinator(follower)).await?;
            lab.signal(&target, Signal::CONT).await?;
            wait_for_one_state(lab, &[leader]).await
        };
        let revoke = ["coordinator", "revoke", UNCOMMITTED_SERIAL];
        // The command line would go on trying for minutes.
        tokio::select! {
            answer = lab.cli(&revoke) => bail!("it was answered without a majority: {answer:?}"),
            lost = lose_majority => lost?,
        }

        let newer = lab.paths().bin_dir();
        for number in [leader, behind] {
            lab.replace(&Target::Coordinator(number), &newer).await?;
        }
        wait_for_one_state(lab, &[leader, behind]).await?;
        for part in [&[Target::Coordinator(follower)][..], &AGENTS].concat() {
            lab.replace(&part, &newer).await?;
        }
        lab.wait_hosts_connected().await?;
        lab.wait_group_healthy().await?;
        wait_for_one_state(lab, &[leader, behind, follower]).await?;

        lab.steer("resume", &id).await?;
        ends_well(lab, &id, observer).await
    })
    .await;
}

/// Waits until the files of these coordinators have the same state, with the freeze and the revocation.
async fn wait_for_one_state(lab: &Lab, numbers: &[u8]) -> anyhow::Result<()> {
    let read = |number: &u8| {
        let (file, _) = memory(lab, &Target::Coordinator(*number))?;
        anyhow::Ok(read_offline_state(file.parent().context("a directory")?)?.0)
    };
    wait::until("one state with the last two commands", NOTICE_LIMIT, || async {
        let states = numbers.iter().map(read).collect::<anyhow::Result<Vec<_>>>();
        let mut states = states.map_err(|error| format!("{error:#}"))?;
        states.dedup();
        let found = Vec::from_iter(states.iter().map(|it| {
            (it.fleet.freezes.len(), it.coordinators.revoked.contains(UNCOMMITTED_SERIAL))
        }));
        if found == [(1, true)] { Ok(()) } else { Err(format!("{found:?}")) }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_group_with_a_member_far_behind_and_an_uncommitted_tail() {
    group_upgraded_with_a_member_behind(true).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_group_with_a_member_that_lacks_the_last_commit_and_an_uncommitted_tail() {
    group_upgraded_with_a_member_behind(false).await;
}

/// Where a part keeps what it knows, and its log.
fn memory(lab: &Lab, part: &Target) -> anyhow::Result<(PathBuf, PathBuf)> {
    let (folder, file, log) = match part {
        Target::Agent(host) => {
            (lab.paths().agent(&lab.host(*host)?.name), "ledger", "grayfin-agent.log")
        }
        Target::Coordinator(number) => {
            (lab.paths().machine(&lab.coordinator(*number)?.name), "coordinator.db", "grayfin.log")
        }
        Target::Node(_) | Target::Host(_) => bail!("`{part}` is no part of Grayfin"),
    };
    Ok((folder.join("state").join(file), folder.join(log)))
}

/// Starts a part that does not run, from a build. Returns true if it ended and said these words, false if
/// it works.
async fn refuses(lab: &Lab, part: &Target, build: &Path, words: &str) -> anyhow::Result<bool> {
    let (_, log) = memory(lab, part)?;
    lab.install(part, build)?;
    // It may have ended before anybody saw it run.
    lab.restart(part).await.ok();
    let refused = wait::until(&format!("{part} to end or to work"), NOTICE_LIMIT, || async {
        let text = fs::read_to_string(&log).map_err(|error| error.to_string())?;
        let said = text.contains(words);
        // A host agent of another release has read its ledger, and gets no session.
        let has_greeted = matches!(part, Target::Agent(_))
            && text
                .lines()
                .rev()
                .take_while(|it| !it.contains("host agent started"))
                .any(|it| it.contains(Code::AgentMissing.as_str()));
        let running = lab.processes_of(part).await.map_err(|error| format!("{error:#}"))?;
        // Not for long: it may be about to end.
        let works = tokio::time::timeout(Duration::from_secs(5), lab.wait_hosts_connected());
        match (said, running.is_empty()) {
            (true, true) => Ok(true),
            (false, false) if has_greeted || matches!(works.await, Ok(Ok(()))) => Ok(false),
            (said, ended) => Err(format!("said why: {said}, ended: {ended}")),
        }
    })
    .await?;
    suite::print_line(&format!("{part} from `{}` refuses: {refused}", build.display()));
    Ok(refused)
}

/// Starts the older build in place of a part that has ended. Returns false if it can read what the newer one wrote;
/// else it must leave that as it is.
async fn older_refuses(lab: &Lab, part: &Target, older: &Path) -> anyhow::Result<bool> {
    let (memory, _) = memory(lab, part)?;
    let before = fs::read(&memory)?;
    let refused = refuses(lab, part, older, "start the newer `grayfin").await?;
    ensure!(!refused || fs::read(&memory)? == before, "{part} changed `{}`", memory.display());
    Ok(refused)
}

/// The same, and then goes forward again.
async fn refuses_to_go_back(lab: &Lab, part: &Target, older: &Path) -> anyhow::Result<bool> {
    lab.stop_gracefully(part).await?;
    let refused = older_refuses(lab, part, older).await?;
    lab.replace(part, &lab.paths().bin_dir()).await?;
    lab.wait_hosts_connected().await?;
    Ok(refused)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn an_older_part_leaves_alone_what_it_cannot_read() {
    in_mixed_lab(&[], async |lab, older| {
        let (observer, plan) = (lab.observer()?, lab.plan(TO, &CANARY).await?);
        let id = start(lab).await?;
        ends_well(lab, &id, observer).await?;
        lab.cli(&["turn", &lab.host(1)?.name, "--", "true"]).await?.ensure_answered()?;
        let turn = lab.rollout_ids().await?.remove(0);
        lab.wait_state(&turn, RolloutState::Succeeded).await?;
        ensure!(refuses_to_go_back(lab, &COORDINATOR, older).await?, "it reads a newer state");
        for agent in AGENTS {
            refuses_to_go_back(lab, &agent, older).await?;
        }

        // A ledger is in the newest form once it has been compacted.
        let (agent, host) = (Target::Agent(1), &lab.host(1)?.name);
        lab.stop_gracefully(&agent).await?;
        let ledger = Ledger::open(&lab.paths().agent(host).join("state"), &host.parse()?)?;
        (0..TURNS_TO_COMPACT).try_for_each(|_| take_turn(&ledger, &plan))?;
        drop(ledger);
        let is_same_format = knows_code(older, LEDGER_FORMAT_CODE).await?;
        let is_refused = older_refuses(lab, &agent, older).await?;
        ensure!(is_refused != is_same_format, "it refuses a compacted ledger: {is_refused}");
        Ok(())
    })
    .await;
}

/// What an older coordinator decided last only that one may apply: if it was killed, it has to end in order
/// before the newer one continues.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_newer_coordinator_does_not_go_on_where_an_older_one_was_killed() {
    in_mixed_lab(&ALL_PARTS, async |lab, older| {
        let observer = lab.observer()?;
        let id = start(lab).await?;
        lab.kill(&COORDINATOR).await?;
        let newer = lab.paths().bin_dir();
        let refused = refuses(lab, &COORDINATOR, &newer, "did not end cleanly").await?;
        ensure!(refused, "it applied what the older one had decided");
        lab.replace(&COORDINATOR, older).await?;
        lab.wait_hosts_connected().await?;
        upgrade_grayfin(lab).await?;
        ends_well(lab, &id, observer).await
    })
    .await;
}

async fn knows_code(build: &Path, code: Code) -> anyhow::Result<bool> {
    let mut command = tokio::process::Command::new(build.join("grayfin"));
    Ok(command.args(["help", code.as_str()]).output().await?.status.success())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_host_that_an_older_build_has_trapped_is_freed() {
    in_mixed_lab_with(repair::options(), &ALL_PARTS, async |lab, _| {
        let (id, _) = repair::fail_to_start(lab, Role::DataNode).await?;
        upgrade_grayfin(lab).await?;
        repair::leave_down(lab, &id, 0).await?;
        repair::roll_out_fix(lab).await?;
        lab.ensure_controllers_restored(RESTART_INTERVAL_S).await
    })
    .await;
}

/// The older build halts at a node of this role, and then every part of Grayfin is upgraded.
async fn after_an_older_halt(role: Role, test: impl AsyncFnOnce(&Lab) -> anyhow::Result<()>) {
    in_mixed_lab_with(repair::options(), &ALL_PARTS, async |lab, _| {
        repair::fail_to_start(lab, role).await?;
        upgrade_grayfin(lab).await?;
        let output = repair::run(lab, &["explain"], 0).await?;
        ensure!(output.contains("choose a way out") && !output.contains("fix the cause"));
        test(lab).await?;
        lab.ensure_controllers_restored(RESTART_INTERVAL_S).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_halt_of_an_older_build_is_undone() {
    after_an_older_halt(Role::Controller, async |lab| {
        goals::choose(lab, "2", &["2. go back (recommended)", "The upgrade was undone"]).await?;
        goals::ensure_healthy(lab, FROM).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_halt_of_an_older_build_is_continued() {
    after_an_older_halt(Role::DataNode, async |lab| {
        lab.cluster()
            .with_role(Role::DataNode)
            .try_for_each(|node| lab.clear_fault(node.alias(), Kind::RefuseStartVersion))?;
        goals::choose(lab, "1", &["Nothing is left to do"]).await?;
        goals::ensure_healthy(lab, TO).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_pause_of_an_older_build_gets_alarms_and_its_command_line_is_refused() {
    in_mixed_lab(&ALL_PARTS, async |lab, older| {
        let file = tell(lab).await?;
        let (id, _, next) = alarms::pause_after_first(lab).await?;
        upgrade_grayfin(lab).await?;
        let refusal = run_older(lab, older, &["rollout", "resume", &id]).await.err();
        let refusal = refusal.context("the older command line was obeyed")?.to_string();
        ensure!(refusal.contains(VERSION), "{refusal}");

        lab.kill(&Target::Host(next)).await?;
        alarms::wait_for_notification(&file, "needs you now").await?;

        lab.lose_power(next, &BTreeMap::new()).await?;
        lab.boot(next).await?;
        lab.steer("resume", &id).await?;
        lab.wait_state(&id, RolloutState::Succeeded).await?;
        goals::ensure_healthy(lab, TO).await
    })
    .await;
}

/// Runs the older build's command line, which must succeed.
async fn run_older(lab: &Lab, older: &Path, arguments: &[&str]) -> anyhow::Result<()> {
    let mut command = tokio::process::Command::new(older.join("grayfin"));
    let output = command.envs(lab.grayfin_environment()).args(arguments).output().await?;
    ensure!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_certificates_and_revocations_of_an_older_build_stay_in_force() {
    in_mixed_lab(&ALL_PARTS, async |lab, older| {
        let pki = lab.paths().pki().display().to_string();
        let host = &lab.host(1)?.name;
        for extension in ["pem", "key"] {
            fs::remove_file(format!("{pki}/{host}.{extension}"))?;
        }
        for (role, name) in [("operator", "stays"), ("operator", "left"), ("agent", host)] {
            let out = format!("{pki}/{name}");
            run_older(lab, older, &["pki", "issue", "--dir", &pki, "--out", &out, role, name])
                .await?;
        }
        let revoked = format!("{pki}/left.pem");
        run_older(lab, older, &["coordinator", "revoke", &revoked, "--reason", "left"]).await?;

        upgrade_grayfin(lab).await?;
        let freeze_as = async |name: &str, code| {
            let [cert, key] = ["pem", "key"].map(|extension| format!("{pki}/{name}.{extension}"));
            let mut command =
                lab.grayfin(["freeze", "add", "--until", "2099-01-01", "--reason", name]);
            let output = command.env("GRAYFIN_CERT", cert).env("GRAYFIN_KEY", key).output().await?;
            let errors = String::from_utf8(output.stderr)?;
            ensure!(output.status.code() == Some(code), "{name}: {errors}");
            anyhow::Ok(errors)
        };
        ensure!(freeze_as("left", 1).await?.contains("revoked"));

        let observer = lab.observer()?;
        let id = start(lab).await?;
        ends_well(lab, &id, observer).await?;
        lab.replace(&COORDINATOR, &lab.paths().bin_dir()).await?;
        lab.wait_hosts_connected().await?;
        ensure!(freeze_as("left", 1).await?.contains("revoked"));
        freeze_as("stays", 0).await.map(drop)
    })
    .await;
}
