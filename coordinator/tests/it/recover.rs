//! The state put back from a backup, and a group that lost its majority for good.

use std::{mem::MaybeUninit, path::Path};

use grayfin_coordinator::raft::{
    ReplicatedStore, Store,
    recover::{self, OfflineStore},
};
use grayfin_coordinator_core::{
    Response, State,
    state::{GroupAction, commands::ControlAction},
};
use grayfin_proto::tls::{certificates::Identity, recovery_act};
use grayfin_types::{Incarnation, Seq, lost_state::RecoveryAct, rollout::RolloutState};
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};

use crate::common::{self, Pki};

async fn fill(store: &ReplicatedStore) {
    let group = "g".to_owned();
    let found = grayfin_coordinator_core::Cmd::Bootstrap { group, incarnation: Incarnation(1) };
    store.propose(found).await.unwrap();
    for host in ["db1", "db2", "db3"] {
        store.propose(common::register(host)).await.unwrap();
    }
    let started = store.propose(common::start("wish")).await.unwrap();
    assert!(matches!(started, Response::Started { .. }), "{started:?}");
}

/// What the command line does, without its questions.
fn go_on_alone(pki: &Pki, dir: &Path, act: GroupAction) -> RecoveryAct {
    let stopped = OfflineStore::open(dir).unwrap();
    let act_word = act.to_string();
    let recovery_act = RecoveryAct {
        group: stopped.group(),
        from: stopped.incarnation(),
        to: Incarnation(stopped.incarnation().0 + 1),
        command: act_word,
        reason: "the disk died".to_owned(),
        at_ms: 1,
    };
    let files = pki.files(&Identity::Operator("ann".to_owned()));
    let (signed, by) = recovery_act::sign(&files, &recovery_act).unwrap();
    assert_eq!(
        recovery_act::verify(&files.ca, &stopped.revoked(), &signed).unwrap(),
        (recovery_act.clone(), "ann".to_owned())
    );
    stopped.force_single_member(1, act, &recovery_act, signed, &by).unwrap();
    recovery_act
}

fn check(before: &State, after: &State, recovery_act: &RecoveryAct) {
    assert_eq!(after.incarnation, recovery_act.to);
    assert_eq!(after.group, before.group);
    assert_eq!(after.hosts, before.hosts);
    assert!(after.last_token > before.last_token, "tokens leap over what was allotted since");
    let act = after.coordinators.audit_log.back().unwrap();
    assert_eq!((act.by.as_str(), act.reason.as_str()), ("ann", "the disk died"));
    let rollout = &after.rollouts[&common::rollout_id("wish")];
    assert_eq!(rollout.state, RolloutState::Aborting);
}

#[test]
fn a_backup_of_a_running_coordinator_is_put_back_elsewhere_and_goes_on() {
    let pki = Pki::new();
    let dir = tempfile::tempdir().unwrap();
    let (old, new) = (dir.path().join("old"), dir.path().join("new"));
    let file = dir.path().join("backup");
    let before = common::process(async {
        let store = pki.open_store(&old).await;
        fill(&store).await;
        let made = recover::backup(&old, &file).unwrap();
        assert_eq!((made.group.as_str(), made.incarnation), ("g", Incarnation(1)));
        assert!(recover::backup(&old, &file).is_err(), "nothing is overwritten");
        let before = store.state();
        // What comes later is not in it.
        store.propose(common::register("db4")).await.unwrap();
        before
    });
    // Killed in the middle: nothing is cleaned up, and there is no state to start on.
    let killed = std::mem::ManuallyDrop::new(recover::PendingRestore::begin(&file, &new).unwrap());
    go_on_alone(&pki, killed.dir(), GroupAction::Restore);
    assert!(!new.join("coordinator.db").exists());
    let pending = recover::PendingRestore::begin(&file, &new).unwrap();
    let recovery_act = go_on_alone(&pki, pending.dir(), GroupAction::Restore);
    assert_eq!(recovery_act.from, Incarnation(1));
    pending.commit().unwrap();
    assert_eq!(std::fs::read_dir(&new).unwrap().count(), 1, "only the state is left");
    assert!(recover::PendingRestore::begin(&file, &new).is_err(), "nothing is overwritten");
    common::process(async {
        let store = pki.open_store(&new).await;
        check(&before, &store.state(), &recovery_act);
        let rollout = common::rollout_id("wish");
        let events = store.events_from(&rollout, Seq(1), usize::MAX).unwrap();
        assert_eq!(events.last().unwrap().seq, store.state().rollouts[&rollout].last_seq);
        // It comes to its end, also for an operator who asks for that.
        let abort = common::control("end", &rollout, ControlAction::Abort);
        assert_eq!(store.propose(abort).await.unwrap(), Response::Done);
        store.close().await.unwrap();
        // And once more from its own log.
        drop(store);
        let again = pki.open_store(&new).await;
        assert_eq!(again.state().incarnation, recovery_act.to);
    });
}

/// Only the directory's sync keeps the new name through a power loss. The kernel tells who opens it, and when.
#[test]
fn the_folder_of_a_backup_is_opened_for_its_sync_after_the_rename() {
    let pki = Pki::new();
    let (state, folder) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let watch = inotify::init(CreateFlags::NONBLOCK).unwrap();
    inotify::add_watch(&watch, folder.path(), WatchFlags::MOVED_TO | WatchFlags::OPEN).unwrap();
    common::process(async {
        let store = pki.open_store(state.path()).await;
        fill(&store).await;
        recover::backup(state.path(), &folder.path().join("backup")).unwrap();
    });
    let mut buffer = [MaybeUninit::uninit(); 4096];
    let mut events = inotify::Reader::new(&watch, &mut buffer);
    let seen: Vec<(ReadFlags, bool)> =
        std::iter::from_fn(|| events.next().ok().map(|it| (it.events(), it.file_name().is_none())))
            .collect();
    let mut after = seen.iter().skip_while(|(what, _)| !what.contains(ReadFlags::MOVED_TO));
    assert!(after.any(|(what, itself)| *itself && what.contains(ReadFlags::OPEN)), "{seen:?}");
}

#[test]
fn a_sole_surviving_coordinator_continues_alone_and_knows_the_dropped_members() {
    let pki = Pki::new();
    let dir = tempfile::tempdir().unwrap();
    let before = common::process(async {
        let store = pki.open_store(dir.path()).await;
        fill(&store).await;
        // Members that never answer: with them there is no majority any more.
        for id in [2, 3] {
            let node = grayfin_coordinator::raft::NodeInfo {
                address: "127.0.0.1:1".to_owned(),
                instance: format!("instance-{id}"),
            };
            store.raft().add_learner(id, node, false).await.unwrap();
        }
        let voters = std::collections::BTreeSet::from([1, 2, 3]);
        let change = store.raft().change_membership(voters, false);
        drop(tokio::time::timeout(std::time::Duration::from_secs(1), change).await);
        store.state()
    });
    let recovery_act = go_on_alone(&pki, dir.path(), GroupAction::ForceRecover);
    common::process(async {
        // It had joined the others once, and its configuration still says so.
        let store = pki.open_store_as(dir.path(), false).await;
        check(&before, &store.state(), &recovery_act);
        assert_eq!(store.members().len(), 1);
        let removed = store.state().coordinators.removed.clone();
        assert_eq!(removed.into_iter().collect::<Vec<_>>(), [2, 3]);
        store.ensure_linearizable().await.unwrap();
        store.propose(common::register("db4")).await.unwrap();
    });
}
