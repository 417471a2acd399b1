//! An undo starts only the software that ran before the stop.

use std::fs;

use grayfin_types::{Code, step::Step};

use crate::{common::Host, programs::write_program};

/// Replaces the executable as `install` does, and returns the one before.
fn replace_executable(host: &Host, change: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let held =
        host.installation.server_dir.join(".grayfin-held").join(&host.installation.executable);
    let path = if held.exists() { held } else { host.installation.executable_path() };
    let before = fs::read(&path).unwrap();
    let mut bytes = before.clone();
    change(&mut bytes);
    fs::remove_file(&path).unwrap();
    write_program(&path, bytes);
    before
}

fn patch(host: &Host) -> Vec<u8> {
    replace_executable(host, |bytes| *bytes.last_mut().unwrap() ^= 1)
}

#[tokio::test]
async fn replaced_files_stop_no_node_until_they_are_put_back() {
    let host = Host::up().await;
    host.run_to(Step::Guard).await;
    let original = patch(&host);
    let error = host.run(Step::Quiesce).await.unwrap_err();
    assert_eq!((error.code, host.count()), (Code::ExecutableReplaced, 3));
    host.undo_from(Step::Quiesce).await;
    replace_executable(&host, |bytes| *bytes = original);
    host.run_to(Step::Backup).await;
    host.undo_from(Step::Backup).await;
    assert_eq!(host.count(), 3);
}

#[tokio::test]
async fn with_the_consent_an_undo_starts_nothing_and_the_upgrade_can_be_finished() {
    for step in [Step::Quiesce, Step::Stop, Step::Backup] {
        let mut host = Host::up().await;
        host.accepted_losses.push("host43/undo".to_owned());
        patch(&host);
        host.run_to(step).await;
        let running = host.count();
        let error = host.undo(step).await.unwrap_err();
        assert_eq!((error.code, host.count()), (Code::ExecutableReplaced, running), "{step}");
        assert!(!host.installation.executable_path().exists(), "anybody could start it");
        // A retry guards a host on which nodes still run.
        for next in
            Step::ALL.into_iter().filter(|it| *it >= step || *it == Step::Guard && running > 0)
        {
            host.double.set_first_start(next >= Step::Start);
            host.run(next).await.unwrap();
        }
        assert_eq!(host.count(), 3);
    }
}

#[tokio::test]
async fn files_that_are_replaced_during_the_stop_are_not_started() {
    let host = Host::up().await;
    host.run_to(Step::Quiesce).await;
    let (original, running) = (patch(&host), host.count());
    let error = host.undo(Step::Quiesce).await.unwrap_err();
    assert_eq!((error.code, host.count()), (Code::ExecutableReplaced, running));
    replace_executable(&host, |bytes| *bytes = original);
    host.undo_from(Step::Quiesce).await;
    assert_eq!(host.count(), 3);
}

#[tokio::test]
async fn a_retry_installs_nothing_older_than_what_has_run_meanwhile() {
    let host = Host::up().await;
    host.run_to(Step::Guard).await;
    host.fake.set(|inner| inner.installed = "3.00.5.1".parse().ok());
    assert_eq!(host.run(Step::Guard).await.unwrap_err().code, Code::Downgrade);
}

#[tokio::test]
async fn a_retry_without_an_undo_stops_no_further_node_while_the_guard_refuses() {
    let host = Host::up().await;
    host.run_to(Step::Quiesce).await;
    patch(&host);
    host.undo(Step::Quiesce).await.unwrap_err();
    let running = host.count();
    host.run(Step::Guard).await.unwrap();
    host.fake.set(|inner| inner.guard_refuses_from = Some(0));
    host.run(Step::Stop).await.unwrap_err();
    assert_eq!(host.count(), running);
    host.fake.set(|inner| inner.guard_refuses_from = None);
    host.run(Step::Stop).await.unwrap();
    assert_eq!(host.count(), 0);
}
