//! A group of three is taken over from an older build, whose rules gave its last command another effect.

use std::{collections::BTreeMap, fs};

use grayfin_coordinator::raft::{Batch, Entry, NodeInfo, ReplicatedStore, Vote, sha256_hex};
use grayfin_coordinator_core::{Cmd, state::joining::GroupChangeRequest};
use grayfin_types::{Incarnation, Term};
use openraft::{
    EntryPayload, Membership,
    storage::{RaftLogStorage, RaftLogStorageExt},
};

use super::{
    GROUP, ProcessGroup,
    older_builds::{commands, log_id, revocation, saved_copies},
};
use crate::{common, store::written_in_form};

/// The term and the leader of the older build's entries.
const LEADER: (u64, u64) = (1, 1);

/// How many of the four entries a member has in its log, and how many of those it has applied.
type Progress = (usize, usize);
const UP_TO_DATE: Progress = (4, 4);
const FAR_BEHIND: Progress = (2, 2);
/// The last entry has arrived, but not the news of its commit.
const UNCOMMITTED: Progress = (4, 3);

/// What only the older rules put into the state.
const OLDER_EFFECT: &str = "by the older rules";

/// Writes the directories. Nothing runs.
fn left_behind(progress: [Progress; 3]) -> ProcessGroup {
    let mut site = ProcessGroup::new();
    fs::remove_dir_all(site.folder(1)).unwrap();
    let ids = [1, site.configure(), site.configure()];
    let stores = ids.map(|id| ReplicatedStore::open_files(&site.folder(id)).unwrap());
    let nodes = BTreeMap::from_iter(ids.iter().zip(&stores).map(|(id, store)| {
        (*id, NodeInfo { address: site.address(*id), instance: store.2.clone() })
    }));

    let mut beginning = vec![
        Cmd::Bootstrap { group: GROUP.to_owned(), incarnation: Incarnation(1) },
        Cmd::Lease { coordinator: 1, term: Term(1) },
    ];
    beginning.extend(["db1", "db2", "db3"].map(common::register));
    let payload = EntryPayload::Membership(Membership::from(nodes));
    let log_entries = [
        Entry { log_id: log_id((0, 0), 0), payload },
        commands(LEADER, 1, beginning),
        commands(LEADER, 2, vec![common::start("wish"), revocation("b001")]),
        commands(LEADER, 3, vec![revocation("b002")]),
    ];
    site.revoked.extend(["b001", "b002"].map(str::to_owned));
    let Cmd::Coordinators(last) = revocation("b002") else { panic!() };
    let last = GroupChangeRequest { reason: OLDER_EFFECT.to_owned(), ..last };
    let mut as_applied = log_entries.clone();
    as_applied[3] = commands(LEADER, 3, vec![Cmd::Coordinators(last)]);

    common::process(async {
        for ((mut log, machine, _), (stored, applied)) in stores.into_iter().zip(progress) {
            log.save_vote(&Vote::new_committed(LEADER.0, LEADER.1)).await.unwrap();
            log.blocking_append(log_entries[..stored].to_vec()).await.unwrap();
            log.save_committed(Some(log_entries[applied - 1].log_id)).await.unwrap();
            machine.replay(as_applied[..applied].to_vec()).unwrap();
        }
    });
    for id in ids {
        written_in_form(&site.folder(id), -1);
    }
    site
}

/// Starts a majority, changes the state, and starts the third. Returns who was repaired.
fn upgrade(site: &mut ProcessGroup, [first, second, third]: [u64; 3]) -> Vec<u64> {
    site.start(first);
    site.start(second);
    site.revoke_one();
    site.start(third);
    site.assert_whole();
    site.status();
    (1..=3).filter(|id| !saved_copies(site, *id).is_empty()).collect()
}

fn has_older_effect(site: &ProcessGroup) -> bool {
    site.contents(1).0.coordinators.audit_log.iter().any(|it| it.reason == OLDER_EFFECT)
}

#[test]
fn a_member_that_is_far_behind_and_a_new_one_apply_no_older_command() {
    let mut site = left_behind([UP_TO_DATE, UP_TO_DATE, FAR_BEHIND]);
    assert_eq!(upgrade(&mut site, [1, 3, 2]), [0; 0]);
    site.add();
    site.assert_whole();
    assert!(has_older_effect(&site) && saved_copies(&site, 4).is_empty());
}

#[test]
fn a_member_that_lacks_only_the_last_commit_takes_the_leaders_state() {
    let mut site = left_behind([UP_TO_DATE, UP_TO_DATE, UNCOMMITTED]);
    assert_eq!(upgrade(&mut site, [1, 2, 3]), [3]);
    assert!(has_older_effect(&site));

    // It may lead again.
    site.running.remove(&1);
    site.revoke_one();
    site.assert_whole();
}

#[test]
fn a_leader_applies_its_uncommitted_tail_by_todays_rules_and_the_former_leader_follows() {
    let mut site = left_behind([UP_TO_DATE, UNCOMMITTED, FAR_BEHIND]);
    assert_eq!(upgrade(&mut site, [2, 3, 1]), [1]);
    assert!(!has_older_effect(&site));
}

#[test]
fn a_majority_of_two_that_differ_ends_with_one_state_whoever_leads() {
    let mut site = left_behind([UP_TO_DATE, UNCOMMITTED, UNCOMMITTED]);
    let repaired = upgrade(&mut site, [1, 2, 3]);
    assert_eq!(repaired, if has_older_effect(&site) { vec![2, 3] } else { vec![1] });
}

/// Coordinator 1 died before it learnt of that commit. Its log is the shortest now, so nobody is elected
/// before the repair.
#[test]
fn a_majority_that_differs_from_the_digest_is_repaired_by_its_author_without_a_leader() {
    let mut site = left_behind([UP_TO_DATE, UNCOMMITTED, UNCOMMITTED]);
    let sha256 = sha256_hex(&serde_json::to_vec(&site.contents(1).0).unwrap());
    let digest = serde_json::json!({ "after": log_id(LEADER, 3), "sha256": sha256 });
    let batch = Batch { commands: Vec::new(), digest: serde_json::from_value(digest).unwrap() };
    let digest = Entry { log_id: log_id((2, 1), 4), payload: EntryPayload::Normal(batch) };
    let blank = Entry { log_id: log_id((3, 2), 5), payload: EntryPayload::Blank };
    common::process(async {
        for id in 1..=3 {
            let (mut log, ..) = ReplicatedStore::open_files(&site.folder(id)).unwrap();
            log.save_vote(&Vote::new_committed(2, 1)).await.unwrap();
            log.blocking_append([digest.clone()]).await.unwrap();
            if id > 1 {
                log.save_vote(&Vote::new_committed(3, 2)).await.unwrap();
                log.blocking_append([blank.clone()]).await.unwrap();
                log.save_committed(Some(blank.log_id)).await.unwrap();
            }
        }
    });

    site.start(2);
    site.start(3);
    site.until(|| {
        let screen = site.grayfin(&["coordinator", "status"]).out;
        let words = Vec::from_iter(screen.split_whitespace()).join(" ");
        let says = |id| words.contains(&format!("the state of coordinator {id} differs"));
        (says(2) && says(3) && words.contains("start the coordinators")).then_some(()).ok_or(screen)
    });
    site.start(1);
    site.revoke_one();
    site.assert_whole();
    assert!(has_older_effect(&site));
}
