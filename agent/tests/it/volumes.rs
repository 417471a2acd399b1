//! Volumes that are not mounted, or fail while the nodes are down.

use std::fs;

use crate::common::{Host, wait_for, within_some_limit};
use grayfin_agent::{step_context::Canceller, steps::Executor, testing::Fault};
use grayfin_types::{
    Code,
    step::{Direction, Step},
};

#[tokio::test]
async fn no_node_is_started_while_a_data_directory_is_missing() {
    let host = Host::new("testnode");
    fs::create_dir_all(host.work_file("data/node43/storage/CHUNKS/db")).unwrap();
    host.start_all().await;
    host.run_to(Step::Upgrade).await;
    host.double.set_first_start(true);
    for (folder, named) in
        [("data/node43/storage", "node43/storage/CHUNKS"), ("data/ctl43/raft", "ctl43/raft")]
    {
        let (folder, away) = (host.work_file(folder), host.work_file("away"));
        fs::rename(&folder, &away).unwrap();
        let error = within_some_limit("the data to be missed", async |limit| {
            let ctx = host.context(Step::Start);
            let ctx = ctx.for_step(Step::Start, Direction::Forward, limit, Canceller::default());
            let error = host.steps.execute(Step::Start, &ctx).await.unwrap_err();
            (error.code != Code::StepTimeout).then_some(error)
        });
        let error = error.await;
        assert_eq!(error.code, Code::StartObstructed, "{error}");
        assert!(error.message.contains(&format!("{named}` is not there any more")), "{error}");
        assert_eq!(host.count(), 0, "{named}");
        fs::rename(&away, &folder).unwrap();
    }
    // Somebody has dropped the last database, and moved damaged metadata away as the manual advises.
    fs::remove_dir(host.work_file("data/node43/storage/CHUNKS/db")).unwrap();
    let raft = host.work_file("data/ctl43/raft");
    fs::rename(&raft, raft.with_extension("damaged")).unwrap();
    host.run(Step::Start).await.unwrap();
    assert_eq!(host.count(), 3);
}

/// Its disk is lost for good, and another one is mounted there.
#[tokio::test]
async fn a_node_starts_without_its_chunks_when_an_operator_says_that_they_are_lost() {
    let host = Host::new("testnode");
    let storage = host.work_file("data/node43/storage");
    fs::create_dir_all(storage.join("CHUNKS/db")).unwrap();
    host.start_all().await;
    host.run_to(Step::Upgrade).await;
    host.double.set_first_start(true);
    fs::rename(&storage, host.path("lost")).unwrap();
    fs::create_dir(&storage).unwrap();
    fs::write(storage.join(format!(".grayfin-meant-{}", host.token)), "").unwrap();
    host.run(Step::Start).await.unwrap();
    host.run(Step::Join).await.unwrap();
    assert_eq!(host.count(), 3);
}

#[tokio::test]
async fn a_volume_that_fails_during_the_stop_is_found_before_the_software_is_replaced() {
    for (fault, words) in [(Fault::ReadOnly, "is read-only"), (Fault::OutOfInodes, "`df -i`")] {
        let mut host = Host::up().await;
        host.run_to(Step::Backup).await;
        let error = host.run_with(fault, Step::Upgrade).await.0.unwrap_err();
        assert!(error.code == Code::DiskTooSmall && error.message.contains(words), "{error}");
        host.undo_from(Step::Upgrade).await;
        assert_eq!(host.count(), 3);
    }
}

#[tokio::test]
async fn a_node_on_the_wrong_directory_is_cleared_only_by_a_new_start() {
    let host = Host::new("testnode");
    let (storage, away) = (host.work_file("data/node43/storage"), host.path("unmounted"));
    fs::create_dir_all(storage.join("CHUNKS/db")).unwrap();
    host.start_all().await;
    host.run_to(Step::Start).await;
    fs::rename(&storage, &away).unwrap();
    fs::create_dir_all(storage.join("CHUNKS")).unwrap();

    let pid = fs::read_to_string(host.work_file("pid-node43")).unwrap().trim().to_owned();
    let error = host.run(Step::Join).await.unwrap_err();
    assert_eq!(error.code, Code::WrongDirectory, "{error}");
    assert!(error.message.contains(&format!("Stop it first, with `kill {pid}`")), "{error}");

    // The volume is mounted under the running node.
    fs::remove_dir_all(&storage).unwrap();
    fs::rename(&away, &storage).unwrap();
    host.run(Step::Start).await.unwrap();
    let error = host.run(Step::Join).await.unwrap_err();
    assert!(error.code == Code::WrongDirectory && error.message.contains("kill -9"), "{error}");

    assert!(
        std::process::Command::new("sh")
            .args(["-c", &format!("kill -9 {pid}")])
            .status()
            .unwrap()
            .success()
    );
    wait_for("the node to end", || (host.count() == 2).then_some(())).await;
    host.run(Step::Start).await.unwrap();
    host.run(Step::Join).await.unwrap();
}
