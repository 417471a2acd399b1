//! What an operator's retry does with a host that could not be brought back to the old version.

use std::{fs, io};

use grayfin_agent::{
    backup::BackupStore,
    files::{IoControl, RealDisk},
    process::launch::Program,
    step_context::Canceller,
    steps::{Executor, Precheck, RestoreContext, restore_in_place},
    testing::Fault,
};
use grayfin_types::{
    Code,
    step::{Direction, Step},
};

use crate::common::{Host, launcher, specs, within_some_limit};

/// As the ledger says it when an operator retries after a failed undoing.
fn left_down(host: &Host) {
    host.double.set_backup_may_be_old(true);
    host.double.set_left_down(Some(specs().into_iter().map(|spec| spec.alias).collect()));
}

/// The upgrade is taken back, but somebody has changed metadata meanwhile: all nodes stay down.
async fn without_a_way_back(host: &Host) {
    host.run_to(Step::Upgrade).await;
    fs::write(host.work_file("data/ctl43/raft/raftWAL"), "somebody wrote").unwrap();
    let error = host.undo(Step::Upgrade).await.unwrap_err();
    assert_eq!(error.code, Code::UndoImpossible, "{error}");
    assert_eq!(host.count(), 0);
}

#[tokio::test]
async fn a_host_that_cannot_go_back_goes_on_to_the_new_version() {
    let host = Host::up().await;
    without_a_way_back(&host).await;
    let asked = host.double.permit_requests().len();
    let error = host.run(Step::Guard).await.unwrap_err();
    assert_eq!(error.code, Code::GuardRefused, "this ledger does not say who stopped the nodes");
    left_down(&host);
    host.run(Step::Guard).await.unwrap();
    assert_eq!(host.double.permit_requests().len(), asked, "nothing is left to be stopped");
    host.double.set_left_down(None);
    host.run(Step::Upgrade).await.unwrap();
    host.double.set_first_start(true);
    host.run(Step::Start).await.unwrap();
    host.run(Step::Join).await.unwrap();
    assert_eq!(host.count(), 3);
}

#[tokio::test]
async fn an_upgrade_that_was_taken_back_is_done_again_after_any_interruption() {
    let mut host = Host::still("testnode");
    without_a_way_back(&host).await;
    for at in 0..12 {
        let fault = Fault::At(at, io::ErrorKind::StorageFull);
        host.run_with(fault, Step::Upgrade).await.0.unwrap_err();
        host.run(Step::Upgrade).await.unwrap_or_else(|e| panic!("operation {at}: {e}"));
        let error = host.undo(Step::Upgrade).await.unwrap_err();
        assert_eq!(error.code, Code::UndoImpossible, "operation {at}: {error}");
    }
}

/// Somebody tidies up before an operator retries. How much of the package was installed by then makes no difference.
#[tokio::test]
async fn a_package_that_was_removed_meanwhile_is_unpacked_again() {
    for (at, whole) in [(5, true), (14, true), (23, false), (60, true)] {
        let mut host = Host::still("testnode");
        host.run_to(Step::Backup).await;
        let fault = Fault::At(at, io::ErrorKind::StorageFull);
        let _perhaps_done = host.run_with(fault, Step::Upgrade).await;
        let staged = host.staged();
        fs::remove_dir_all(if whole { staged.clone() } else { staged.join("server") }).unwrap();
        host.double.set_backup_may_be_old(true);
        host.run(Step::Upgrade).await.unwrap_or_else(|e| panic!("operation {at}: {e}"));
        // The rollback is open as well.
        fs::remove_dir_all(staged).unwrap();
        host.undo(Step::Upgrade).await.unwrap_or_else(|e| panic!("operation {at}, back: {e}"));
    }
}

/// The other way that `grayfin explain` names.
#[tokio::test]
async fn with_its_metadata_restored_a_host_goes_back_after_all() {
    let host = Host::new("testnode");
    let software = host.software();
    host.start_all().await;
    without_a_way_back(&host).await;
    let store = BackupStore { disk: &RealDisk, folder: &host.installation.backup_dir };
    let name = store.list().unwrap().remove(0).name;
    let how = RestoreContext {
        disk: &RealDisk,
        control: &IoControl::default(),
        installation: &host.installation,
        lock: Some(host.token),
        at_work: false,
        current_backup: Some(&name),
        open: &|store, name| store.open(name),
    };
    restore_in_place(&how, &name, &[]).unwrap();
    host.undo_from(Step::Upgrade).await;
    assert_eq!(host.software(), software);
    assert_eq!(host.count(), 3);
}

#[tokio::test]
async fn an_old_version_that_somebody_has_started_again_counts_as_the_way_back() {
    let host = Host::up().await;
    without_a_way_back(&host).await;
    let held = host.installation.server_dir.join(".grayfin-held/testnode");
    fs::rename(held, host.installation.executable_path()).unwrap();
    let error = host.undo(Step::Upgrade).await.unwrap_err();
    assert!(error.message.contains("start every node of this host"), "{error}");
    host.start_all().await;
    left_down(&host);
    let error = host.run(Step::Guard).await.unwrap_err();
    assert_eq!(error.code, Code::ProcessAppeared, "{error}");
    let running = host.running("node43").await;
    host.undo_from(Step::Upgrade).await;
    assert_eq!(host.count(), 3);
    assert_eq!(host.running("node43").await, running, "it was left alone");
}

#[tokio::test]
async fn no_node_is_stopped_while_another_could_not_be_restarted() {
    let host = Host::up().await;
    host.run_to(Step::Stop).await;
    // As undoing does first.
    let held = host.installation.server_dir.join(".grayfin-held/testnode");
    fs::rename(held, host.installation.executable_path()).unwrap();
    let words = ["bash", "startController.sh"].map(str::to_owned);
    let program =
        Program::new(&words, &host.installation.work_dir).with_env("PATH", "/usr/bin:/bin");
    launcher().start(&program, &host.path("said")).await.unwrap();
    let controller = host.running("ctl43").await;
    left_down(&host);
    let error = host.run(Step::Guard).await.unwrap_err();
    assert_eq!(error.code, Code::NodeDown, "{error}");
    assert!(error.message.contains("still down since the attempt before"), "{error}");
    assert_eq!(host.running("ctl43").await, controller);
    // The message names the way.
    host.end_all().await;
    host.run(Step::Guard).await.unwrap();
    host.run(Step::Backup).await.unwrap();
}

#[tokio::test]
async fn a_volume_that_is_not_mounted_is_no_reason_to_go_on() {
    let host = Host::still("testnode");
    host.run_to(Step::Upgrade).await;
    let raft = host.work_file("data/ctl43/raft");
    fs::rename(&raft, host.path("away")).unwrap();
    let error = host.undo(Step::Upgrade).await.unwrap_err();
    assert_eq!(error.code, Code::UndoImpossible, "{error}");
    left_down(&host);
    let error = within_some_limit("the data to be missed", async |limit| {
        let ctx = host.context(Step::Guard).for_step(
            Step::Guard,
            Direction::Forward,
            limit,
            Canceller::default(),
        );
        let Precheck::Refused(error) = host.steps.precheck(Step::Guard, &ctx).await else {
            panic!("it continues without the data");
        };
        (error.code != Code::StepTimeout).then_some(error)
    });
    let error = error.await;
    assert!(error.message.contains("Mount it and retry"), "{error}");
    fs::rename(host.path("away"), &raft).unwrap();
    host.undo(Step::Upgrade).await.unwrap();
}

#[tokio::test]
async fn a_host_that_has_its_backup_needs_no_room_for_another_one() {
    let mut host = Host::still("testnode");
    host.run_to(Step::Stop).await;
    // The ledger's 16 MiB, and less than a backup takes.
    let tight = Fault::Full(17 << 20);
    let error = host.run_with(tight, Step::Stage).await.0.unwrap_err();
    assert_eq!(error.code, Code::DiskTooSmall, "{error}");
    host.run(Step::Backup).await.unwrap();
    left_down(&host);
    host.run_with(tight, Step::Stage).await.0.unwrap();
    // A backup that lacks something has to be taken again.
    fs::write(host.work_file("data/ctl43/raft/raftWAL"), "somebody wrote").unwrap();
    let error = host.run_with(tight, Step::Stage).await.0.unwrap_err();
    assert_eq!(error.code, Code::DiskTooSmall, "{error}");
}

/// Days may have passed since the backup was proven.
#[tokio::test]
async fn the_way_forward_needs_the_backup() {
    let host = Host::still("testnode");
    without_a_way_back(&host).await;
    left_down(&host);
    let backups = &host.installation.backup_dir;
    fs::rename(backups, host.path("away")).unwrap();
    let error = host.run(Step::Guard).await.unwrap_err();
    assert_eq!(error.code, Code::BackupIncomplete, "{error}");
    fs::rename(host.path("away"), backups).unwrap();
    host.run(Step::Guard).await.unwrap();
}

#[tokio::test]
async fn the_way_back_does_not_need_the_volume_of_the_backups() {
    let host = Host::new("testnode");
    let software = host.software();
    host.start_all().await;
    host.run_to(Step::Upgrade).await;
    fs::rename(&host.installation.backup_dir, host.path("away")).unwrap();
    host.undo_from(Step::Upgrade).await;
    assert_eq!(host.software(), software);
    assert_eq!(host.count(), 3);
}
