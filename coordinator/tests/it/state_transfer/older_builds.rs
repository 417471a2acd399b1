//! Groups as older builds left them: after a restore they began a log at entry 0, and sent newcomers nothing but that log.

use std::{collections::BTreeMap, fs, path::PathBuf};

use grayfin_coordinator::raft::{
    Batch, Entry, FILE_NAME, LogId, NodeInfo, ReplicatedStore, Vote, recover,
};
use grayfin_coordinator_core::{
    Cmd, StampedCmd,
    state::{GroupAction, joining::GroupChangeRequest},
};
use grayfin_proto::v1::RolloutName;
use grayfin_types::{Incarnation, Term};
use openraft::{
    EntryPayload, Membership, RaftSnapshotBuilder,
    storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine},
};
use serde_json::Value;

use super::{GROUP, ProcessGroup};
use crate::{common, coordinator::operator};

const SECOND_GROUP: &str = "founded-by-an-empty-leader";

/// How far it has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum History {
    /// Coordinator 1 was restored, and has led alone.
    Alone,
    /// 2 and 3 were added.
    Grown,
    /// 3 has led while 1 was away, and has founded a second group.
    EmptyLeader,
    /// 2 and 3 have purged the beginning of their logs since.
    Purged,
}

pub(super) fn log_id((term, leader): (u64, u64), index: u64) -> LogId {
    grayfin_coordinator::raft::log_id(term, leader, index)
}

pub(super) fn commands(leader: (u64, u64), index: u64, commands: Vec<Cmd>) -> Entry {
    let commands = Vec::from_iter(commands.into_iter().map(|cmd| StampedCmd::new(1, cmd)));
    Entry { log_id: log_id(leader, index), payload: EntryPayload::Normal(Batch::from(commands)) }
}

pub(super) fn revocation(serial: &str) -> Cmd {
    Cmd::Coordinators(GroupChangeRequest {
        request_id: serial.to_owned(),
        what: GroupAction::Revoke,
        id: 0,
        address: String::new(),
        certificate: serial.to_owned(),
        holder: String::new(),
        reason: String::new(),
        by: "ann".to_owned(),
    })
}

/// Writes the directories. Nothing runs.
fn left_behind(history: History) -> ProcessGroup {
    let mut site = ProcessGroup::new();
    site.start(1);
    site.revoke_one();
    site.backup(1, "backup");
    site.running.clear();
    fs::remove_dir_all(site.folder(1)).unwrap();
    site.recover(1, &["state", "restore", &site.path("backup")]);
    let ids = if history == History::Alone {
        vec![1]
    } else {
        vec![1, site.configure(), site.configure()]
    };
    let stores: Vec<_> =
        ids.iter().map(|id| ReplicatedStore::open_files(&site.folder(*id)).unwrap()).collect();
    let members = |leader, index, count| {
        let all = ids.iter().zip(&stores).take(count);
        let nodes: BTreeMap<u64, NodeInfo> = all
            .map(|(id, store)| {
                (*id, NodeInfo { address: site.address(*id), instance: store.2.clone() })
            })
            .collect();
        let membership = Membership::from(nodes);
        Entry { log_id: log_id(leader, index), payload: EntryPayload::Membership(membership) }
    };
    let lease = |coordinator, term| Cmd::Lease { coordinator, term: Term(term) };
    let found = || Cmd::Bootstrap { group: SECOND_GROUP.to_owned(), incarnation: Incarnation(1) };
    let whole = [
        members((0, 0), 0, 1),
        commands((1, 1), 1, vec![lease(1, 1)]),
        members((1, 1), 2, 3),
        commands((2, 3), 3, vec![found(), lease(3, 2)]),
        commands((2, 3), 4, vec![revocation("b001")]),
    ];
    if history >= History::EmptyLeader {
        site.revoked.insert("b001".to_owned());
    }
    common::process(async {
        for (id, (mut log, mut machine, _)) in ids.iter().zip(stores) {
            let has_led = *id > 1 && history >= History::EmptyLeader;
            let mut entries = whole[..if has_led { 5 } else { 3 }].to_vec();
            let last = entries.last().unwrap().log_id;
            let vote = Vote::new_committed(last.leader_id.term, last.leader_id.node_id);
            log.save_vote(&vote).await.unwrap();
            log.blocking_append(entries.clone()).await.unwrap();
            log.save_committed(Some(last)).await.unwrap();
            if has_led {
                // This build would ignore the founding where the log has it.
                entries[1] = commands((1, 1), 1, vec![found(), lease(1, 1)]);
            }
            machine.replay(entries).unwrap();
            if has_led && history == History::Purged {
                machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
                log.purge(whole[1].log_id).await.unwrap();
            }
        }
    });
    site
}

/// Waits until `coordinator status` calls these diverged, and returns its text.
fn status_with_diverged(site: &ProcessGroup, wanted: &[u64]) -> String {
    site.until(|| {
        let ran = site.grayfin(&["coordinator", "status", "--json"]);
        let status: Value = serde_json::from_str(&ran.out).map_err(|_| ran.err.clone())?;
        let all = status["coordinators"].as_array().unwrap().iter();
        let reached = all.clone().filter(|it| it["reached"] == true).count();
        let diverged = all.filter(|it| it["diverged"] == true).map(|it| it["id"].as_u64().unwrap());
        let is_so = reached == site.ids().len() && diverged.eq(wanted.iter().copied());
        is_so.then_some(()).ok_or(ran.out)
    });
    site.grayfin(&["coordinator", "status"]).expect(3).out
}

pub(super) fn saved_copies(site: &ProcessGroup, id: u64) -> Vec<PathBuf> {
    let all = fs::read_dir(site.folder(id)).unwrap().map(|entry| entry.unwrap().path());
    all.filter(|file| file.file_name().unwrap().to_string_lossy().starts_with("before-repair-"))
        .collect()
}

/// Returns the group id in the one copy that a coordinator has saved.
fn saved_group(site: &ProcessGroup, id: u64) -> String {
    let [saved] = saved_copies(site, id).try_into().unwrap();
    let elsewhere = tempfile::tempdir().unwrap();
    fs::copy(saved, elsewhere.path().join(FILE_NAME)).unwrap();
    recover::OfflineStore::open(elsewhere.path()).unwrap().group()
}

/// Repairs the group as `coordinator status` says, then lets a repaired one lead and pass the state on.
fn repair_as_told(site: &mut ProcessGroup, group_before: &str) {
    let told = status_with_diverged(site, &[2, 3]);
    assert!(
        told.contains("GF0609: coordinator 2 ") && told.contains("GF0609: coordinator 3 "),
        "{told}"
    );
    assert!(
        told.contains("coordinator 1 has the whole state") && !told.contains("may fail"),
        "{told}"
    );
    let command: Vec<&str> = told.split('`').nth(1).unwrap().split(' ').skip(1).collect();
    site.surely(&command);
    site.revoke_one();
    site.assert_whole();
    assert_eq!([2, 3].map(|id| saved_group(site, id)), [group_before; 2]);
    assert_eq!(saved_copies(site, 1), Vec::<PathBuf>::new());

    site.running.remove(&1);
    site.add();
    site.assert_whole();
    site.running.remove(&2);
    site.start(2);
    assert_eq!(site.status()["group"], GROUP);
}

#[test]
fn a_coordinator_that_an_older_build_restored_passes_its_state_on() {
    let mut site = left_behind(History::Alone);
    site.start(1);
    site.add();
    site.assert_whole();
}

#[test]
fn a_majority_without_the_restored_state_does_not_lead_and_is_repaired() {
    for (history, group) in [(History::Grown, ""), (History::EmptyLeader, SECOND_GROUP)] {
        let mut site = left_behind(history);
        site.start(2);
        site.start(3);
        let told = status_with_diverged(&site, &[2, 3]);
        assert!(told.contains("start the one on which it was restored"), "{told}");
        assert!(told.contains("nobody leads"), "{told}");
        assert!(site.grayfin(&["coordinator", "repair"]).expect(1).err.contains("GF0609"));
        let backup = ["state", "backup", &site.path("wrong"), "--config", &site.config(2)];
        assert!(site.grayfin(&backup).expect(1).err.contains("GF0609"));
        common::process(async {
            let status = operator(&site.pki, site.ports[&3]).status(RolloutName::default()).await;
            assert!(status.unwrap_err().message().contains("lacks the state"));
        });
        site.start(1);
        if history == History::Grown {
            // Both vote for the one that may lead, and it does not hand over to them.
            site.revoke_one();
            let refused = site.grayfin(&["coordinator", "transfer-lead"]).expect(1).err;
            assert!(refused.contains("lacks the state"), "{refused}");
        } else {
            // They hear no candidate with a shorter log, and stand for none of its elections themselves.
            site.until(|| {
                let ran = site.grayfin(&["coordinator", "status", "--json"]);
                let status: Value = ran.document();
                assert!(status["leader"] != 2 && status["leader"] != 3, "{status}");
                (status["answering"] == 1 && status["term"].as_u64() > Some(3))
                    .then_some(())
                    .ok_or(ran.out)
            });
        }
        repair_as_told(&mut site, group);
    }
}

#[test]
fn a_leader_whose_log_does_not_show_the_restore_learns_of_it_from_the_restored_one() {
    let mut site = left_behind(History::Purged);
    for id in [2, 3] {
        site.start(id);
    }
    site.revoke_one();
    site.start(1);
    status_with_diverged(&site, &[2, 3]);
    assert!(!site.contents(1).0.coordinators.revoked.contains("b001"), "it has followed them");
    repair_as_told(&mut site, SECOND_GROUP);
}

#[test]
fn a_diverged_coordinator_can_go_on_alone_after_a_warning_and_a_copy() {
    let mut site = left_behind(History::EmptyLeader);
    assert!(site.recover(2, &["coordinator", "force-recover"]).err.contains("WARNING"));
    assert_eq!(saved_group(&site, 2), SECOND_GROUP);
    site.start(2);
    assert_eq!(site.status()["group"], SECOND_GROUP);
}
