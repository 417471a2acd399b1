//! What is done beside nodes that still run or still end, so that a host is down for as short as can be.

use std::{fs, os::unix::fs::MetadataExt, path::PathBuf};

use crate::common::{Host, wait_for};
use grayfin_agent::{
    backup::BackupStore,
    files::{IoControl, RealDisk},
};
use grayfin_types::step::Step;

#[tokio::test]
async fn a_controller_that_follows_ends_beside_its_data_node() {
    let host = Host::new("testnode");
    host.make_slow("node43");
    host.fake.set(|inner| inner.leader = Some("ctl44".parse().unwrap()));
    host.start_all().await;
    wait_for("the node's trap", || host.work_file("pid-node43").exists().then_some(())).await;
    host.run_to(Step::Guard).await;
    let controller_ends = async {
        wait_for("the controller's end", || host.process("ctl43").is_none().then_some(())).await;
        assert!(host.process("node43").is_some(), "it waited for the data node");
        host.let_end("node43").await;
    };
    let (quiesced, ()) = tokio::join!(host.run(Step::Quiesce), controller_ends);
    quiesced.unwrap();
    assert_eq!(host.count(), 0);
    // Each had a permit and a guard of its own.
    let asked: Vec<usize> = host.double.permit_requests().iter().map(Vec::len).collect();
    assert_eq!((asked, host.fake.get(|inner| inner.guards)), (vec![3, 1, 1, 1], 4));
    host.undo_from(Step::Quiesce).await;
    assert_eq!(host.count(), 3);
}

#[tokio::test]
async fn a_controller_that_leads_or_may_not_go_stays_until_its_own_step() {
    for (leader, guard_refuses_from) in [("ctl43", None), ("ctl44", Some(3))] {
        let host = Host::new("testnode");
        host.make_slow("node43");
        host.fake.set(|inner| {
            inner.leader = Some(leader.parse().unwrap());
            // After the guard's own look, the DolphinDB agent and the data node.
            inner.guard_refuses_from = guard_refuses_from;
        });
        host.start_all().await;
        wait_for("the node's trap", || host.work_file("pid-node43").exists().then_some(())).await;
        let ending = host.work_file("ending-node43");
        let node_ends = async {
            wait_for("the data node to be ending", || ending.exists().then_some(())).await;
            host.let_end("node43").await;
        };
        tokio::join!(host.run_to(Step::Quiesce), node_ends);
        assert!(host.process("ctl43").is_some() && host.count() == 1, "{leader}");
        host.undo_from(Step::Quiesce).await;
        assert_eq!(host.count(), 3, "{leader}");
    }
}

#[tokio::test]
async fn the_backup_is_copied_while_the_nodes_still_run() {
    let host = Host::up().await;
    host.run_to(Step::Quiesce).await;
    let early = host.installation.backup_dir.join(".early-host43@trade-hold7");
    let open = |path: PathBuf| fs::File::open(path).unwrap();
    let files = ["executable", "software/libDolphinDB.so", "ctl43-raft/raftWAL"];
    // They stay open: as long as somebody has a file, no new one gets its number.
    let before = files.map(|file| open(early.join("tree").join(file)));
    let wal = host.work_file("data/ctl43/raft/raftWAL");
    fs::write(&wal, "written while it ended").unwrap();
    host.run(Step::Stop).await.unwrap();
    host.run(Step::Backup).await.unwrap();
    let folder = host.installation.backup_dir.clone();
    let store = BackupStore { disk: &RealDisk, folder: &folder };
    let listed = store.list().unwrap();
    assert_eq!(listed.len(), 1);
    store.verify(&listed[0].name, &IoControl::default()).unwrap();
    let tree = folder.join(&listed[0].name).join("tree");
    let after = files.map(|file| open(tree.join(file)));
    let inode = |file: &fs::File| file.metadata().unwrap().ino();
    let are_the_copies: Vec<bool> =
        before.iter().zip(&after).map(|(old, new)| inode(old) == inode(new)).collect();
    // The executable is held by then, and its copy counts all the same.
    assert_eq!(are_the_copies, [true, true, false]);
    assert_eq!(fs::read_to_string(tree.join(files[2])).unwrap(), "written while it ended");
    assert!(!early.exists());
    host.undo_from(Step::Backup).await;

    // Not needed any more, it goes.
    host.run_to(Step::Quiesce).await;
    assert!(early.exists());
    host.undo_from(Step::Quiesce).await;
    assert!(!early.exists());
}
