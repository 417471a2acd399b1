//! The host sequence on real processes and files.

use std::{fs, io, os::unix::fs::PermissionsExt, path::PathBuf, time::Duration};

use crate::{
    common::{Host, NEW, NODE_MS, OLD, launcher, steps, wait_for, within_some_limit},
    programs::write_program,
};
use grayfin_agent::{
    backup::BackupStore,
    config::StopMethod,
    files::{IoControl, RealDisk},
    probe::node_control::NodeControl,
    process::{self, Presence, launch::Program, presence},
    step_context::{CancelReason, Canceller, PermitDenied, StepError},
    steps::{Executor, Precheck},
    testing::Fault,
};
use grayfin_types::{
    Code, NodeAlias, Token,
    cluster::RaftGroup,
    host::{MemoryObject, Problem},
    step::{Direction, Step},
    text::millis,
};

fn version(host: &Host, alias: &str) -> String {
    let pid = host.process(alias).unwrap().pid;
    let bytes = fs::read(format!("/proc/{pid}/exe")).unwrap();
    String::from_utf8_lossy(&bytes[bytes.len() - 16..]).trim().to_owned()
}

#[tokio::test]
async fn a_host_goes_through_the_whole_sequence() {
    let host = Host::up().await;
    let before = [host.process("ctl43"), host.process("agent43"), host.process("node43")];
    host.run_to(Step::Join).await;
    for (alias, old) in ["ctl43", "agent43", "node43"].into_iter().zip(before) {
        assert_eq!(version(&host, alias), NEW, "{alias}");
        assert_eq!(presence(&old.unwrap()).unwrap(), Presence::Gone);
    }
    let pid = host.process("ctl43").unwrap().pid;
    let environment = fs::read_to_string(format!("/proc/{pid}/environ")).unwrap();
    assert!(environment.contains("SITE=kept"), "the environment it had: {environment:?}");
    assert!(!environment.contains("GRAYFIN"), "and nothing of ours: {environment:?}");

    let server = &host.installation.server_dir;
    assert!(!server.join(".grayfin-held").exists());
    assert_eq!(
        fs::read_to_string(server.join("libDolphinDB.so")).unwrap(),
        format!("library of {NEW}")
    );
    assert!(!server.join("lib200810.so").exists() && server.join("lib200812.so").exists());
    assert_eq!(fs::read_to_string(server.join("dolphindb.cfg")).unwrap(), "sample");
    let old = host.path("srv/.grayfin-old-server-7");
    assert!(old.join("testnode").exists() && old.join("lib200810.so").exists());
    let backups = host.installation.backup_dir.clone();
    let store = BackupStore { disk: &RealDisk, folder: &backups };
    let listed = store.list().unwrap();
    assert_eq!(listed.len(), 1);
    store.verify(&listed[0].name, &IoControl::default()).unwrap();

    // The guard's own look, and down actions: the agent, the data node, the controller.
    let asked: Vec<usize> = host.double.permit_requests().iter().map(Vec::len).collect();
    assert_eq!(asked, [3, 1, 1, 1]);
    assert_eq!(host.fake.get(|inner| inner.guards), 4);
    host.steps.clean_up(&host.context(Step::Join)).await.unwrap();
    let left: Vec<String> = fs::read_dir(host.path("srv"))
        .unwrap()
        .map(|e| e.unwrap().file_name().into_string().unwrap())
        .collect();
    assert!(!left.iter().any(|name| name.starts_with(".grayfin")), "{left:?}");
}

#[tokio::test]
async fn every_step_can_be_repeated_and_knows_when_it_is_done() {
    let host = Host::up().await;
    for step in Step::ALL {
        if step == Step::Start {
            host.double.set_first_start(true);
        }
        host.run(step).await.unwrap();
        let ctx = host.context(step);
        let again = host.steps.precheck(step, &ctx).await;
        let repeats = step == Step::Stop || step.effect() == grayfin_types::step::Effect::ReadOnly;
        assert_eq!(matches!(again, Precheck::AlreadyDone), !repeats, "{step}: {again:?}");
        if !matches!(step, Step::Backup) {
            host.steps.execute(step, &ctx).await.unwrap_or_else(|e| panic!("{step} again: {e}"));
        }
        host.steps.verify(step, &ctx).await.unwrap();
    }
    assert_eq!(version(&host, "node43"), NEW);
}

#[tokio::test]
async fn undoing_after_each_step_brings_the_old_version_back() {
    for last in [Step::Quiesce, Step::Stop, Step::Backup, Step::Upgrade] {
        let host = Host::new("testnode");
        let software = host.software();
        host.start_all().await;
        host.run_to(last).await;
        host.undo_from(last).await;
        assert_eq!(host.software(), software, "{last}");
        for alias in ["ctl43", "agent43", "node43"] {
            assert_eq!(version(&host, alias), OLD, "{last}: {alias}");
        }
        // And it can be tried again, to the end.
        host.run_to(Step::Join).await;
        assert_eq!(version(&host, "ctl43"), NEW, "{last}");
    }
}

#[tokio::test]
async fn no_node_is_stopped_without_a_permit() {
    let host = Host::up().await;
    host.run_to(Step::Guard).await;
    host.double.deny_permits(PermitDenied { reasons: vec![], why: "the link is cut".into() });
    let error = host.run(Step::Quiesce).await.unwrap_err();
    assert_eq!(error.code, Code::NoPermit);
    assert_eq!(host.count(), 3);
    host.undo_from(Step::Quiesce).await;
    assert_eq!(host.count(), 3);
}

#[tokio::test]
async fn nodes_that_load_after_a_restart_of_the_machine_are_waited_for() {
    let host = Host::up().await;
    host.run_to(Step::Guard).await;
    host.fake.set(|inner| inner.loading = 3);
    host.run(Step::Quiesce).await.unwrap();
    host.undo_from(Step::Quiesce).await;
    host.end_all().await;

    // These never come to an end with it.
    let mut host = Host::up().await;
    host.run_to(Step::Guard).await;
    host.policy.start_timeout_ms = 300;
    host.fake.set(|inner| inner.loading = usize::MAX);
    let error = host.run(Step::Quiesce).await.unwrap_err();
    assert!(error.code == Code::FactUnknown && error.message.contains("`node43` loads"), "{error}");
    assert_eq!(host.count(), 3, "something was stopped");
}

#[tokio::test]
async fn a_step_that_fails_before_capturing_anything_is_undone_at_once() {
    let host = Host::up().await;
    host.run_to(Step::Guard).await;
    host.double.break_ledger(Some(StepError::new(Code::DiskTooSmall, "the ledger is full")));
    let error = host.run(Step::Quiesce).await.unwrap_err();
    assert_eq!(error.code, Code::DiskTooSmall);
    host.double.break_ledger(None);
    let seen = host.undo(Step::Quiesce).await.unwrap();
    assert_eq!(seen.to_string(), "nothing was stopped");
    assert_eq!(host.count(), 3);
}

#[tokio::test]
async fn a_reboot_in_the_middle_leaves_nothing_down() {
    let host = Host::up().await;
    host.fake.set(|inner| inner.guard_refuses_from = Some(1));
    host.run_to(Step::Guard).await;
    assert!(host.run(Step::Quiesce).await.is_err());
    // Everything is gone, and what would have started it was kept from that.
    host.end_all().await;
    host.undo_from(Step::Quiesce).await;
    assert_eq!(host.count(), 3, "though `stop` never began");
}

/// In a large cluster that takes minutes, and the count of the guard may be too old for a later stop.
#[tokio::test]
async fn each_stop_waits_until_the_chunks_are_counted() {
    let host = Host::up().await;
    host.run_to(Step::Stage).await;
    for step in [Step::Guard, Step::Quiesce] {
        host.fake.set(|inner| inner.counts_chunks = true);
        host.run(step).await.unwrap();
    }
}

#[tokio::test]
async fn a_guard_that_refuses_half_way_spares_the_controller() {
    let host = Host::up().await;
    host.run_to(Step::Quiesce).await;
    assert_eq!(host.count(), 1);
    host.fake.set(|inner| inner.guard_refuses_from = Some(inner.guards));
    let error = host.run(Step::Stop).await.unwrap_err();
    assert_eq!(error.code, Code::QuorumAtRisk);
    assert!(host.process("ctl43").is_some());
    host.undo_from(Step::Stop).await;
    assert_eq!(host.count(), 3);
}

/// The vendor's, but for the word: other tests run nodes, too.
#[tokio::test]
async fn a_stop_script_runs_only_if_it_ends_this_hosts_controller() {
    let mut host = Host::new("testnode");
    host.installation.stop = StopMethod::Script(vec!["sh".into(), "stop.sh".into()]);
    let word = format!("onlyThisTest{}", std::process::id());
    let start = host.work_file("startController.sh");
    let text = fs::read_to_string(&start).unwrap();
    write_program(&start, text.replace(" ctl43 ", &format!(" ctl43 {word} ")));
    let stops = |word: &str| {
        let text = format!(
            "ps -ef | grep {word} | grep -v grep | awk '{{print $2}}' | xargs kill -TERM\n"
        );
        fs::write(host.work_file("stop.sh"), text).unwrap();
    };
    host.start_all().await;
    host.run_to(Step::Quiesce).await;
    stops("somethingElse");
    let error = host.run(Step::Stop).await.unwrap_err();
    assert_eq!(error.code, Code::StopScriptTooWide, "{error}");
    assert!(host.process("ctl43").is_some());
    stops(&word);
    host.run(Step::Stop).await.unwrap();
    assert_eq!(host.count(), 0);
}

/// Somebody started it while the host agent was away, and chunks may need it by now.
#[tokio::test]
async fn a_data_node_that_came_back_is_stopped_with_a_permit_or_not_at_all() {
    let host = Host::up().await;
    host.run_to(Step::Quiesce).await;
    host.fake.request_start(&host.context(Step::Stop), &[]).await;
    let node = host.running("node43").await;
    host.double.deny_permits(PermitDenied { reasons: vec![], why: "the link is cut".into() });
    let error = host.run(Step::Stop).await.unwrap_err();
    assert_eq!(error.code, Code::NoPermit);
    assert_eq!(presence(&node).unwrap(), Presence::Same);
    host.undo_from(Step::Stop).await;
    assert_eq!(host.count(), 3);
}

#[tokio::test]
async fn a_node_that_ignores_sigterm_is_killed_only_if_that_is_allowed() {
    let mut host = Host::new("testnode");
    fs::write(host.work_file("stubborn-node43"), "").unwrap();
    host.start_all().await;
    host.policy.stop_timeout_ms = 700;
    host.run_to(Step::Guard).await;
    let stubborn = host.running("node43").await;
    wait_for("the node's trap", || host.work_file("pid-node43").exists().then_some(())).await;
    let error = host.run(Step::Quiesce).await.unwrap_err();
    assert_eq!(error.code, Code::StopFailed, "{error}");
    assert!(error.message.contains("allow-kill"), "{error}");
    assert_eq!(presence(&stubborn).unwrap(), Presence::Same);
    host.policy.allow_kill = true;
    let seen = host.run(Step::Quiesce).await.unwrap();
    assert_eq!(presence(&stubborn).unwrap(), Presence::Gone, "{seen:?}");
}

#[tokio::test]
async fn a_process_that_appears_blocks_backup_and_upgrade() {
    let host = Host::up().await;
    host.run_to(Step::Stop).await;
    let stray = async || {
        // Whoever looks for the executable can start it all the same.
        let held = host.installation.server_dir.join(".grayfin-held/testnode");
        let program = if held.exists() { held } else { host.installation.executable_path() };
        let program = program.display().to_string();
        let words = [program, "run-node.sh".into(), "stray".into(), "stray".into()];
        let program = Program::new(&words, &host.installation.work_dir);
        launcher().start(&program, &host.path("stray-said")).await.unwrap();
        let server = host.installation.server_dir.clone();
        wait_for("the stray", || {
            let all = process::installation::server_processes(&server, "testnode").unwrap();
            (!all.is_empty()).then_some(())
        })
        .await;
    };
    stray().await;
    let error = host.run(Step::Backup).await.unwrap_err();
    assert_eq!(error.code, Code::ProcessAppeared);
    host.end_all().await;
    host.run(Step::Backup).await.unwrap();
    // Now nobody can start one: the executable is not where it was.
    assert!(!host.installation.executable_path().exists());
    host.run(Step::Upgrade).await.unwrap();
    host.undo_from(Step::Upgrade).await;
}

#[tokio::test]
async fn a_full_disk_fails_the_backup_and_everything_is_as_before() {
    let mut host = Host::new("testnode");
    let software = host.software();
    host.start_all().await;
    host.run_to(Step::Stop).await;
    let (result, _) = host.run_with(Fault::Full(4096), Step::Backup).await;
    let error = result.unwrap_err();
    assert_eq!(error.code, Code::DiskTooSmall, "{error}");
    let left = fs::read_dir(&host.installation.backup_dir).unwrap().count();
    assert_eq!(left, 0);
    host.undo_from(Step::Backup).await;
    assert_eq!(host.software(), software);
    assert_eq!(host.count(), 3);
}

#[tokio::test]
async fn an_upgrade_that_breaks_at_any_operation_is_undone() {
    let mut host = Host::new("testnode");
    let software = host.software();
    host.start_all().await;
    host.run_to(Step::Backup).await;
    for at in (0..60).step_by(7) {
        let fault = Fault::At(at, io::ErrorKind::StorageFull);
        let (result, operations) = host.run_with(fault, Step::Upgrade).await;
        if operations > at {
            assert_eq!(result.unwrap_err().code, Code::DiskTooSmall, "operation {at}");
        }
        host.undo(Step::Upgrade).await.unwrap_or_else(|e| panic!("operation {at}: {e}"));
        host.double.clear_journal(Step::Upgrade);
    }
    host.undo_from(Step::Backup).await;
    assert_eq!(host.software(), software);
}

/// The host agent may die when all is taken back and that is not yet in its ledger.
#[tokio::test]
async fn an_upgrade_that_is_taken_back_already_is_taken_back_again() {
    let host = Host::still("dolphindb");
    host.run_to(Step::Backup).await;
    let before = host.software();
    host.run(Step::Upgrade).await.unwrap();
    host.undo(Step::Upgrade).await.unwrap();
    host.undo(Step::Upgrade).await.unwrap();
    // Or in the middle of removing the old tree, with its list gone.
    let ctx = host.context(Step::Upgrade);
    let name = format!(".grayfin-old-server-{}", ctx.token());
    fs::create_dir(host.installation.server_dir.with_file_name(name)).unwrap();
    host.undo(Step::Upgrade).await.unwrap();
    assert_eq!(host.software(), before);
}

/// As after an undoing that a ledger forgot, because it was put back to an older copy.
#[tokio::test]
async fn the_upgrade_replaces_no_file_while_the_old_version_can_be_started() {
    let host = Host::still("testnode");
    let software = host.software();
    host.run_to(Step::Backup).await;
    host.undo(Step::Backup).await.unwrap();
    let error = host.run(Step::Upgrade).await.unwrap_err();
    assert!(
        error.code == Code::UpgradeFailed && error.to_string().contains("interlock"),
        "{error}"
    );
    assert_eq!(host.software(), software);
    host.run(Step::Backup).await.unwrap();
    host.run(Step::Upgrade).await.unwrap();
}

#[tokio::test]
async fn an_upgrade_that_was_interrupted_at_any_operation_is_completed() {
    let mut host = Host::up().await;
    host.run_to(Step::Backup).await;
    let (mut at, mut without_executable) = (0, 0);
    loop {
        let fault = Fault::At(at, io::ErrorKind::StorageFull);
        let (result, operations) = host.run_with(fault, Step::Upgrade).await;
        if operations <= at {
            result.unwrap();
            break;
        }
        result.unwrap_err();
        let held = host.installation.server_dir.join(".grayfin-held/testnode");
        without_executable += usize::from(!held.exists());
        host.run(Step::Upgrade).await.unwrap_or_else(|e| panic!("operation {at}: {e}"));
        host.undo(Step::Upgrade).await.unwrap();
        host.double.clear_journal(Step::Upgrade);
        at += 1;
    }
    assert!(without_executable > 0, "the moment between the two executables was never met");
    host.double.set_first_start(true);
    for step in [Step::Start, Step::Join] {
        host.run(step).await.unwrap();
    }
}

#[tokio::test]
async fn changed_metadata_stops_the_way_back() {
    let host = Host::up().await;
    host.run_to(Step::Upgrade).await;
    let wal = host.work_file("data/ctl43/raft/raftWAL");
    fs::write(&wal, "somebody wrote").unwrap();
    let error = host.undo(Step::Upgrade).await.unwrap_err();
    assert_eq!(error.code, Code::UndoImpossible, "{error}");
    assert!(error.message.contains("raftWAL"), "{error}");
    host.double.set_first_start(true);
    let error = host.undo(Step::Upgrade).await.unwrap_err();
    assert_eq!(error.code, Code::UndoImpossible);
}

#[tokio::test]
async fn an_executable_that_cannot_be_executed_is_named_at_once() {
    let host = Host::up().await;
    host.run_to(Step::Upgrade).await;
    let held = host.installation.server_dir.join(".grayfin-held/testnode");
    let mode = fs::metadata(&held).unwrap().permissions().mode();
    fs::set_permissions(&held, fs::Permissions::from_mode(mode & !0o111)).unwrap();
    host.double.set_first_start(true);
    let error = host.run(Step::Start).await.unwrap_err();
    assert_eq!(error.code, Code::StartObstructed);
    assert!(error.message.contains("chmod"), "{error}");
    let open = host.installation.server_dir.join("testnode");
    fs::set_permissions(&open, fs::Permissions::from_mode(mode)).unwrap();
    host.run(Step::Start).await.unwrap();
}

/// Two nodes on the same files would be the end of them.
#[tokio::test]
async fn a_slow_start_is_not_begun_a_second_time() {
    let mut host = Host::up().await;
    host.run_to(Step::Upgrade).await;
    let go_on = host.make_start_wait("echo once >> starts");
    host.double.set_first_start(true);
    host.policy.start_timeout_ms = 500;
    for _ in 0..2 {
        let error = host.run(Step::Start).await.unwrap_err();
        assert_eq!(error.code, Code::StartFailed);
        assert!(error.message.contains("start_timeout_ms"), "{error}");
        assert!(error.message.contains("its start command continues, process "), "{error}");
    }
    // Another life of the host agent knows of it too.
    host.steps = steps(&host.fake);
    host.policy.start_timeout_ms = NODE_MS;
    let opened = tokio::task::spawn_blocking(move || fs::write(go_on, "now\n"));
    host.run(Step::Start).await.unwrap();
    opened.await.unwrap().unwrap();
    assert_eq!(fs::read_to_string(host.work_file("starts")).unwrap(), "once\n");
    assert_eq!(host.count(), 3);
}

#[tokio::test]
async fn a_node_that_does_not_start_says_why() {
    let mut host = Host::up().await;
    host.run_to(Step::Upgrade).await;
    let (script, log) = (host.work_file("startController.sh"), host.work_file("ctl43.log"));
    let text = fs::read_to_string(&script).unwrap();
    let old = "2020-01-01 00:00:00.000 <ERROR> :an old one\n";
    fs::write(&log, old).unwrap();
    let refuses = "#!/bin/sh\nsleep 0.1\n\
        echo \"$(date '+%Y-%m-%d %H:%M:%S.%N') <ERROR> :The license has expired.\" >> ctl43.log\n";
    fs::write(&script, refuses).unwrap();
    host.double.set_first_start(true);
    host.policy.start_attempts = 1;
    let begun = std::time::Instant::now();
    let error = host.run(Step::Start).await.unwrap_err();
    assert_eq!(error.code, Code::StartFailed);
    let said = format!("`{}` says: ", log.display());
    assert!(error.message.contains(&said), "{error}");
    let also =
        "<ERROR> :The license has expired.»; this host is finished only when all its nodes run";
    assert!(error.message.contains(also), "it began with all of them down: {error}");
    // Half a minute is waited for a process that may still appear.
    assert!(begun.elapsed() < Duration::from_secs(25), "nothing is waited for that has failed");
    fs::write(&script, text).unwrap();
    host.run(Step::Start).await.unwrap();
}

#[tokio::test]
async fn a_volume_that_fills_during_the_stop_keeps_the_old_software() {
    for (floor_bytes, free_bytes) in [(0, 4_096), (1 << 30, 1 << 29)] {
        let mut host = Host::still("testnode");
        let software = host.software();
        host.run_to(Step::Backup).await;
        host.policy.free_floor_bytes = floor_bytes;

        let (result, operations) = host.run_with(Fault::Full(free_bytes), Step::Upgrade).await;
        assert_eq!((result.unwrap_err().code, operations), (Code::DiskTooSmall, 0));
        host.undo(Step::Upgrade).await.unwrap();
        host.undo(Step::Backup).await.unwrap();
        assert!(host.software() == software);
    }
}

#[tokio::test]
async fn a_start_that_fails_on_a_full_volume_blames_the_host() {
    let mut host = Host::up().await;
    host.run_to(Step::Upgrade).await;
    let error = "echo \"$(date '+%Y-%m-%d %H:%M:%S.%N') <ERROR> :Cannot write.\" >> ctl43.log";
    fs::write(host.work_file("startController.sh"), format!("sleep 0.1\n{error}\n")).unwrap();
    host.double.set_first_start(true);
    host.policy.start_attempts = 1;

    let error = host.run_with(Fault::Full(4_096), Step::Start).await.0.unwrap_err();
    assert_eq!(error.code, Code::StartObstructed, "{error}");
    assert!(error.message.contains("free some room"), "{error}");
}

#[tokio::test]
async fn a_setting_that_is_saved_after_staging_is_told_once() {
    let mut host = Host::up().await;
    host.run_to(Step::Guard).await;
    let file = host.work_file("config/controller.cfg");
    let pair = |key: &str| (key.to_owned(), "1".to_owned());
    fs::write(&file, "mode=controller\n").unwrap();
    host.run(Step::Guard).await.unwrap();
    host.fake.set(|inner| inner.live.pairs = vec![pair("onlyTheNewOneKnows")]);
    let error = host.run(Step::Guard).await.unwrap_err();
    assert_eq!(error.code, Code::SettingsSaved);
    assert!(error.message.contains("`onlyTheNewOneKnows` in the live cluster.cfg"), "{error}");
    // As after a crash of the host agent.
    let again = host.context(Step::Guard).with_attempt(2);
    let again = host.steps.execute(Step::Guard, &again).await;
    assert!(again.is_err(), "nobody has decided anything yet");
    // Whoever retries continues under the same lock, or gets a new one.
    host.run(Step::Guard).await.unwrap();
    let again = host.context(Step::Guard).with_attempt(2);
    host.steps.execute(Step::Guard, &again).await.expect("what was decided once");
    host.token = Token(8);
    host.run(Step::Guard).await.unwrap();
    host.fake.set(|inner| inner.live.pairs.push(pair("another")));
    let error = host.run(Step::Guard).await.unwrap_err();
    assert!(error.message.contains("`another`"), "{error}");
}

/// Its host agent may have been away since the guard looked.
#[tokio::test]
async fn no_node_is_stopped_after_another_has_exited_by_itself() {
    let host = Host::up().await;
    host.run_to(Step::Guard).await;
    let controller = host.running("ctl43").await;
    process::send_signal(&controller, process::StopSignal::Kill).unwrap();
    process::wait_until_gone(&controller).await.unwrap();
    let error = host.run(Step::Quiesce).await.unwrap_err();
    assert_eq!(error.code, Code::NodeDown, "{error}");
    assert!(error.message.contains("`ctl43` has ended"), "{error}");
    assert_eq!(host.count(), 2);
    assert_eq!(host.undo(Step::Quiesce).await.unwrap().to_string(), "nothing was stopped");
}

/// Whatever has changed since `preflight` looked.
#[tokio::test]
async fn a_node_that_could_not_restart_is_not_stopped() {
    let host = Host::up().await;
    let obstacle = |code| Problem { code, subject: "raft".into(), detail: "it is empty".into() };
    host.fake.set(|inner| inner.obstacles = vec![obstacle(Code::MayNotRestart)]);
    host.run(Step::Stage).await.unwrap();
    let error = host.run(Step::Guard).await.expect_err("it could not start again");
    assert_eq!((error.code, error.message.as_str()), (Code::MayNotRestart, "`raft`: it is empty"));
    assert_eq!(host.count(), 3);
    host.fake.set(|inner| inner.obstacles.clear());
    host.run(Step::Guard).await.unwrap();
}

/// The controllers may restart nodes again before `join` ends.
#[tokio::test]
async fn a_restart_does_not_hide_an_exit_during_join() {
    let host = Host::up().await;
    host.run_to(Step::Join).await;
    let controller = host.running("ctl43").await;
    process::send_signal(&controller, process::StopSignal::Kill).unwrap();
    process::wait_until_gone(&controller).await.unwrap();
    host.start("startController.sh").await;
    host.running("ctl43").await;

    let resumed = host.context(Step::Join).with_attempt(2);
    let error = host.steps.execute(Step::Join, &resumed).await.unwrap_err();
    assert_eq!(error.code, Code::JoinFailed, "{error}");
    assert!(error.message.contains("`ctl43` has ended after its start"), "{error}");
    host.run(Step::Join).await.expect("a retry accepts the new process");
}

#[tokio::test]
async fn join_detects_a_wrong_version_a_changed_home_and_a_lost_table() {
    let host = Host::new("testnode");
    let object = |name: &str| MemoryObject {
        node: "node43".parse().unwrap(),
        kind: "stream_table".into(),
        name: name.into(),
        survives_restart: name == "dear",
        user: None,
        age_ms: None,
        publisher_peers: Vec::new(),
        unpersisted: None,
        is_persisted: None,
    };
    let group = RaftGroup {
        kind: "streaming".into(),
        id: "2".into(),
        members: vec!["node43".parse().unwrap(), "node44".parse().unwrap()],
    };
    host.fake.set(|inner| {
        inner.memory = vec![object("accepted"), object("dear")];
        inner.live.groups = vec![group];
        inner.chunks = 40;
    });
    host.start_all().await;
    host.run_to(Step::Start).await;
    host.fake.set(|inner| inner.lie = Some(OLD.into()));
    let error = host.run(Step::Join).await.unwrap_err();
    assert_eq!(error.code, Code::VersionNotReached, "{error}");
    // It answers, is ready, and has come up on another home: new and empty.
    host.fake.set(|inner| {
        inner.lie = None;
        inner.memory = vec![object("dear")];
        inner.other_home = Some("/elsewhere/node43".into());
    });
    let error = host.run(Step::Join).await.unwrap_err();
    assert_eq!(error.code, Code::WrongDirectory, "{error}");
    assert!(error.message.contains("/elsewhere/node43/storage/CHUNK_METADATA"), "{error}");
    host.fake.set(|inner| {
        inner.other_home = None;
        inner.chunks = 1;
    });
    let error = host.run(Step::Join).await.unwrap_err();
    assert!(error.message.contains("`node43` has 1 chunks now, and had 40"), "{error}");
    host.fake.set(|inner| inner.chunks = 39);
    // Somebody has taken it out of its Raft group. Whoever retries means it.
    host.fake.set(|inner| inner.live.groups.clear());
    let error = host.run(Step::Join).await.unwrap_err();
    assert!(error.message.contains("`node43` is not in the streaming Raft group 2"), "{error}");
    host.double.set_repeats(true);
    assert!(host.run(Step::Join).await.is_err(), "it was repeated, and nobody was asked");
    host.double.set_repeats(false);
    host.run(Step::Join).await.unwrap();
    host.double.set_repeats(true);
    host.run(Step::Join).await.expect("what was accepted once");
    host.fake.set(|inner| inner.memory.clear());
    // The rest of a short limit is all that is waited for a startup script.
    let join = async |limit: Duration| {
        let ctx = host.context(Step::Join).for_step(
            Step::Join,
            Direction::Forward,
            limit,
            Canceller::default(),
        );
        host.steps.execute(Step::Join, &ctx).await
    };
    let error = within_some_limit("the loss to be told", async |limit| {
        join(limit).await.err().filter(|error| error.code == Code::MemoryLoss)
    });
    let error = error.await;
    assert!(error.message.contains("dear") && !error.message.contains("accepted/"), "{error}");
    // What can never be made again keeps no host locked for ever.
    host.double.set_repeats(false);
    within_some_limit("it to continue", async |limit| join(limit).await.ok()).await;
}

#[tokio::test]
async fn an_abort_ends_a_wait_at_once() {
    let mut host = Host::new("testnode");
    fs::write(host.work_file("stubborn-node43"), "").unwrap();
    host.start_all().await;
    host.policy.stop_timeout_ms = 600_000;
    host.run_to(Step::Guard).await;
    wait_for("the node's trap", || host.work_file("pid-node43").exists().then_some(())).await;
    let stop = Canceller::default();
    let ctx = host.context(Step::Quiesce);
    let ctx =
        ctx.for_step(Step::Quiesce, Direction::Forward, Duration::from_secs(600), stop.clone());
    let steps = host.steps.clone();
    let running = tokio::spawn(async move { steps.execute(Step::Quiesce, &ctx).await });
    wait_for("the stop", || (!host.double.permit_requests().is_empty()).then_some(())).await;
    stop.cancel(CancelReason::Aborted);
    let error: StepError = running.await.unwrap().unwrap_err();
    assert_eq!(error.code, Code::Aborted);
}

/// A node that has its signal answers until it has written out what it holds.
#[tokio::test]
async fn a_signalled_node_counts_as_up_only_after_its_old_process_has_exited() {
    for (step, before, slow) in
        [(Step::Quiesce, Step::Guard, "node43"), (Step::Stop, Step::Quiesce, "ctl43")]
    {
        let host = Host::new("testnode");
        host.make_slow(slow);
        host.start_all().await;
        let old = host.running(slow).await;
        let trap = host.work_file(&format!("pid-{slow}"));
        wait_for("the node's trap", || trap.exists().then_some(())).await;
        host.run_to(before).await;
        let stop = Canceller::default();
        let ctx = host.context(step);
        let ctx = ctx.for_step(step, Direction::Forward, Duration::from_secs(60), stop.clone());
        let steps = host.steps.clone();
        let running = tokio::spawn(async move { steps.execute(step, &ctx).await });
        let ending = host.work_file(&format!("ending-{slow}"));
        wait_for("the signal", || ending.exists().then_some(())).await;
        stop.cancel(CancelReason::Aborted);
        assert_eq!(running.await.unwrap().unwrap_err().code, Code::Aborted);
        assert_eq!(presence(&old).unwrap(), Presence::Same, "{slow} is on its way down");
        tokio::join!(host.undo_from(step), host.let_end(slow));
        assert_eq!(presence(&old).unwrap(), Presence::Gone, "{slow}");
        assert_eq!(host.count(), 3, "{slow}");
    }
}

#[tokio::test]
async fn a_leader_that_does_not_take_the_order_to_start_is_soon_asked_again() {
    let host = Host::up().await;
    host.run_to(Step::Upgrade).await;
    host.fake.set(|inner| inner.starts_refused = 3);
    host.run(Step::Start).await.unwrap();
    let asked = host.fake.get(|inner| inner.start_orders.clone());
    assert_eq!(asked.len(), 4);
    // After an order that may have been taken each pause would be 3 s.
    let shortest = asked.windows(2).map(|pair| pair[1] - pair[0]).min().unwrap();
    assert!(shortest < Duration::from_secs(3), "{shortest:?}");
}

/// Gives controller and DolphinDB agent a unit each. Returns the directory with the calls of `systemctl`.
fn under_units(host: &mut Host, agents_unit: &str) -> PathBuf {
    let units = host.path("units-home");
    fs::create_dir_all(units.join("units")).unwrap();
    let systemctl = units.join("systemctl");
    write_program(&systemctl, include_str!("stand_in_systemctl.sh"));
    let work = host.installation.work_dir.display().to_string();
    for (unit, script, more) in [
        ("ddbcontroller.service", "startController.sh", ""),
        ("ddbagent.service", "startAgent.sh", agents_unit),
    ] {
        let text = format!(
            "LoadState=loaded\nActiveState=active\nUnitFileState=enabled\nMainPID=0\n{more}\
             ExecStart=cd {work} && setsid sh {script}\n"
        );
        fs::write(units.join("units").join(unit), text).unwrap();
    }
    host.installation.units.systemctl = systemctl.display().to_string();
    let names = &mut host.installation.units.names;
    names.insert("controller".into(), "ddbcontroller.service".into());
    names.insert("ddb_agent".into(), "ddbagent.service".into());
    units
}

#[tokio::test]
async fn nodes_under_units_are_stopped_and_started_through_them() {
    let mut host = Host::new("testnode");
    let units = under_units(&mut host, "KillMode=process\n");
    host.start_all().await;
    host.run_to(Step::Join).await;
    assert_eq!(version(&host, "ctl43"), NEW);
    let calls = fs::read_to_string(units.join("calls")).unwrap();
    let calls: Vec<&str> = calls.lines().filter(|line| !line.starts_with("show")).collect();
    let of = |unit: &str| -> Vec<String> {
        calls.iter().filter_map(|c| c.strip_suffix(unit)).map(|c| c.trim().to_owned()).collect()
    };
    let whole = ["mask", "stop", "unmask", "reset-failed", "start"];
    assert_eq!(of("ddbcontroller.service"), whole, "{calls:?}");
    assert_eq!(of("ddbagent.service"), whole, "{calls:?}");
}

/// The agent goes first, so that it starts nothing again, but not where systemd would end the data nodes
/// with it, or may.
#[tokio::test]
async fn data_nodes_go_before_an_agent_that_they_would_end_with() {
    for (unit, first) in [
        ("KillMode=process\nControlGroup=/\n", "agent43"),
        ("KillMode=control-group\nControlGroup=/elsewhere\n", "agent43"),
        ("KillMode=control-group\nControlGroup=/\n", "node43"),
        ("KillMode=control-group\nControlGroup=\n", "node43"),
    ] {
        let mut host = Host::new("testnode");
        under_units(&mut host, unit);
        host.start_all().await;
        host.run_to(Step::Stop).await;
        let asked = host.double.permit_requests();
        let asked: Vec<Vec<&str>> =
            asked.iter().map(|nodes| nodes.iter().map(NodeAlias::as_str).collect()).collect();
        let second = if first == "agent43" { "node43" } else { "agent43" };
        assert_eq!(asked[1..], [vec![first], vec![second], vec!["ctl43"]], "{unit}");
        assert_eq!(host.count(), 0);
    }
}

#[tokio::test]
async fn data_nodes_go_before_their_agent_only_where_no_controller_restarts_them() {
    for (restarts_off, order) in [(true, ["node43", "agent43"]), (false, ["agent43", "node43"])] {
        let host = Host::up().await;
        host.fake.set(|inner| inner.restarts_off = restarts_off);
        host.run_to(Step::Quiesce).await;
        let asked = host.double.permit_requests();
        let stopped: Vec<&str> = asked[1..].iter().flatten().map(NodeAlias::as_str).collect();
        // With restarts off, the agent's exit does not follow the data nodes' inside the downtime.
        assert_eq!((stopped, asked[1].len()), (order.into(), if restarts_off { 2 } else { 1 }));
        host.undo_from(Step::Quiesce).await;
        assert_eq!(host.count(), 3);
    }
}

#[tokio::test]
async fn a_restart_obstacle_is_found_before_the_first_stop_in_either_order() {
    for restarts_off in [true, false] {
        let host = Host::up().await;
        host.run_to(Step::Guard).await;
        let (subject, detail) = ("node43".to_owned(), "since the guard".to_owned());
        let obstacles = vec![Problem { code: Code::MayNotRestart, subject, detail }];
        host.fake.set(|inner| (inner.restarts_off, inner.obstacles) = (restarts_off, obstacles));
        let refused = host.run(Step::Quiesce).await.unwrap_err();
        assert_eq!((refused.code, host.count()), (Code::MayNotRestart, 3), "{restarts_off}");
    }
}

#[tokio::test]
async fn a_controller_that_an_operator_gave_up_is_killed_and_nobody_else() {
    let mut host = Host::new("testnode");
    for alias in ["ctl43", "node43"] {
        fs::write(host.work_file(&format!("stubborn-{alias}")), "").unwrap();
    }
    host.start_all().await;
    for alias in ["ctl43", "node43"] {
        let trap = host.work_file(&format!("pid-{alias}"));
        wait_for("the node's trap", || trap.exists().then_some(())).await;
    }
    host.may_kill = vec!["ctl43".parse().unwrap()];
    host.run_to(Step::Guard).await;
    // The DolphinDB agent goes first, and takes its time on a busy machine.
    within_some_limit("the data node to outlive it", async |limit| {
        host.policy.stop_timeout_ms = millis(limit);
        let error = host.run(Step::Quiesce).await.unwrap_err();
        assert_eq!(error.code, Code::StopFailed, "{error}");
        error.message.contains("node43").then_some(())
    })
    .await;
    let node = host.running("node43").await;
    process::send_signal(&node, process::StopSignal::Kill).unwrap();
    process::wait_until_gone(&node).await.unwrap();
    host.run(Step::Quiesce).await.unwrap();
    host.run(Step::Stop).await.unwrap();
    assert_eq!(host.count(), 0);
}
