//! What a release has stored opens. `tests/released/README.md` describes the files.

use std::{fs, path::Path};

use grayfin_coordinator_core::{StampedCmd, State};

#[test]
fn released_states_and_logs_decode() {
    let dirs = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released")).unwrap();
    for dir in dirs.map(|it| it.unwrap().path()).filter(|it| it.is_dir()) {
        for line in fs::read_to_string(dir.join("states.jsonl")).unwrap().lines() {
            serde_json::from_str::<State>(line).unwrap();
        }
        for line in fs::read_to_string(dir.join("log.jsonl")).unwrap().lines() {
            serde_json::from_str::<StampedCmd>(line).unwrap();
        }
    }
}
