//! A name is written back as it was read: one changed byte would break the hash of an event.

use grayfin_coordinator_core::state::read_back::ReadBackPurpose;
use grayfin_types::{CanaryState, CheckName, ChunkState, ObjectKind, RaftGroupKind, VolumePurpose};
use serde_json::{from_value, json};

#[test]
fn known_and_unknown_names_survive_a_round_trip() {
    let known = ["holds-closed", "backup", "idle", "COMPLETE", "mvcc", "plugin"];
    let purposes = ["", "rest", "vanished", "end", "abort", "before 097fd075", "db2:1:0:1:0"];
    let unknown = ["Backup", " idle", "before ", "serves@097fd075", "新的"];

    for name in [&known[..], &purposes, &unknown].concat() {
        let stored = json!(vec![name; 7]);
        let parsed: (
            CheckName,
            VolumePurpose,
            CanaryState,
            ChunkState,
            RaftGroupKind,
            ObjectKind,
            ReadBackPurpose,
        ) = from_value(stored.clone()).unwrap();
        assert_eq!(json!(parsed), stored);
    }
}

#[test]
fn names_sort_as_the_strings_of_older_builds_do() {
    let mut kinds = ["stream_table", "queue", "shared_table", "engine"].map(ObjectKind::from);
    kinds.sort();
    assert_eq!(json!(kinds), json!(["engine", "queue", "shared_table", "stream_table"]));
}
