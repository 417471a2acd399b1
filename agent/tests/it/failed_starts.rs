//! Starts of which nothing came, and the rollback after them (S12).

use std::{fs, os::unix::fs::symlink, time::Instant};

use grayfin_types::{Code, host_sequence::ReportKind, step::Step};

use crate::common::{Host, OLD, version_of};

/// The new version is installed, and its start is about to fail within a second.
async fn before_start() -> Host {
    let mut host = Host::up().await;
    host.run_to(Step::Upgrade).await;
    host.double.set_first_start(true);
    host.policy.start_timeout_ms = 800;
    host
}

/// The start script becomes this one. Returns what it was.
fn replace_script(host: &Host, text: &str) -> String {
    let script = host.work_file("startController.sh");
    let before = fs::read_to_string(&script).unwrap();
    fs::write(&script, format!("#!/bin/sh\n{text}\n")).unwrap();
    before
}

fn is_held(host: &Host) -> bool {
    let server = &host.installation.server_dir;
    let there =
        [server.join(".grayfin-held/testnode"), server.join("testnode")].map(|it| it.exists());
    assert_ne!(there[0], there[1], "the executable is in one place");
    there[0]
}

/// The shell may not write the file that it was to make: DolphinDB never began.
#[tokio::test]
async fn a_start_that_failed_before_the_program_began_can_be_taken_back() {
    let mut host = before_start().await;
    // Also root cannot write to a directory.
    let said = host.work_file("controller.nohup");
    drop(fs::remove_file(&said));
    fs::create_dir(&said).unwrap();
    let error = host.run(Step::Start).await.unwrap_err();
    assert_eq!(error.code, Code::StartFailed);
    assert!(error.message.contains("controller.nohup"), "{error}");
    let told = host.double.transient_reports().into_iter().any(|(_, _, happened)| {
        matches!(happened, ReportKind::Node { state, .. } if state.contains("controller.nohup"))
    });
    assert!(told, "it is said at once");

    host.undo(Step::Start).await.unwrap();
    assert!(is_held(&host));
    // Whoever asks again, after a crash, gets the same answer.
    host.undo(Step::Start).await.unwrap();

    fs::remove_dir(&said).unwrap();
    host.policy.start_timeout_ms = 50_000;
    host.double.set_first_start(false);
    host.undo_from(Step::Upgrade).await;
    assert_eq!(host.count(), 3);
    let controller = host.running("ctl43").await;
    assert_eq!(version_of(controller.executable.as_ref()).as_deref(), Some(OLD));
}

/// As where `su` asks for a new password, or a unit's program is not there.
#[tokio::test]
async fn a_start_command_that_ends_with_an_error_is_not_waited_for() {
    let mut host = before_start().await;
    host.policy.start_timeout_ms = 2_000;
    let words = "You are required to change your password immediately (password expired).";
    let script = replace_script(&host, &format!("echo '{words}'\nexit 1"));
    let begun = Instant::now();
    let error = host.run(Step::Start).await.unwrap_err();
    assert!(error.message.contains(words), "{error}");
    assert!(begun.elapsed().as_secs() < 25, "nothing can come of it: {:?}", begun.elapsed());
    host.undo(Step::Start).await.unwrap();
    assert!(is_held(&host));

    // With the cause gone an operator has it tried again.
    fs::write(host.work_file("startController.sh"), script).unwrap();
    host.policy.start_timeout_ms = 50_000;
    host.run(Step::Start).await.unwrap();
    assert_eq!(host.count(), 3);
}

/// A port is free again a while later: attempts are spread over some time.
#[tokio::test]
async fn a_transient_start_failure_is_retried_until_the_node_is_up() {
    let mut host = before_start().await;
    host.policy.start_timeout_ms = 50_000;
    let script = host.work_file("startController.sh");
    let text = fs::read_to_string(&script).unwrap();
    // The port is taken when it starts the first four times.
    let fails = "#!/bin/sh\necho >> tried\nif [ \"$(wc -l < tried)\" -lt 5 ]; then\n\
        echo 'Failed to bind the socket on port 8920 with error code 98'; exit 1; fi";
    fs::write(&script, text.replacen("#!/bin/sh", fails, 1)).unwrap();
    host.run(Step::Start).await.unwrap();
    let troubles =
        host.double.transient_reports().into_iter().filter_map(|(_, _, happened)| match happened {
            ReportKind::Failed { code: Code::StartFailed, message } => Some(message),
            _ => None,
        });
    let troubles: Vec<String> = troubles.collect();
    assert_eq!(troubles.len(), 4, "{troubles:?}");
    assert!(troubles.iter().all(|it| it.contains("on port 8920") && it.contains("retried for")));
}

/// No process was seen, and still something ran.
#[tokio::test]
async fn a_program_that_dies_at_once_and_has_changed_a_byte_closes_the_way_back() {
    let host = before_start().await;
    let raft = "data/ctl43/raft";
    let changes = format!("printf W | dd of={raft}/raftWAL bs=1 conv=notrunc 2> /dev/null\nexit 1");
    replace_script(&host, &changes);
    host.run(Step::Start).await.unwrap_err();
    assert_eq!(fs::read(host.work_file(&format!("{raft}/raftWAL"))).unwrap(), b"Wal");
    let error = host.undo(Step::Start).await.unwrap_err();
    assert_eq!(error.code, Code::UndoImpossible, "{error}");
    assert!(error.message.contains("raftWAL"), "{error}");
    assert!(!is_held(&host), "the only way is forward, and people may start it by hand");
}

#[tokio::test]
async fn a_file_that_is_new_missing_or_unreadable_closes_the_way_back() {
    let host = before_start().await;
    let file = |name: &str| host.work_file(&format!("data/ctl43/raft/{name}"));
    let (wal, kept) = (file("raftWAL"), host.path("kept"));
    fs::write(file("snapshot"), "new").unwrap();
    host.undo(Step::Start).await.unwrap_err();
    fs::remove_file(file("snapshot")).unwrap();
    fs::rename(&wal, &kept).unwrap();
    host.undo(Step::Start).await.unwrap_err();
    symlink(&kept, &wal).unwrap();
    host.undo(Step::Start).await.unwrap_err();
    fs::remove_file(&wal).unwrap();
    fs::rename(&kept, &wal).unwrap();
    host.undo(Step::Start).await.unwrap();
}

#[tokio::test]
async fn there_is_no_way_back_once_data_nodes_were_told_to_start() {
    let mut host = Host::up().await;
    host.run_to(Step::Start).await;
    host.end_all().await;
    host.policy.start_timeout_ms = 800;
    let error = host.undo(Step::Start).await.unwrap_err();
    assert!(error.message.contains("told to start"), "{error}");
    assert!(!is_held(&host));
}

#[tokio::test]
async fn the_executable_is_not_interlocked_while_a_node_of_the_new_version_runs() {
    let host = before_start().await;
    // Somebody has started it by hand.
    let server = &host.installation.server_dir;
    fs::rename(server.join(".grayfin-held/testnode"), server.join("testnode")).unwrap();
    host.start("startController.sh").await;
    host.running("ctl43").await;
    let error = host.undo(Step::Start).await.unwrap_err();
    assert_eq!(error.code, Code::ProcessAppeared, "{error}");
    assert!(!is_held(&host));
}
