//! Root's work in directories that others can change has one door: `agent/src/files`.

use std::collections::BTreeSet;

use crate::{every_source, existing, is_for_tests, is_within, product_part};

/// Parts of the host agent's source that work as root where others can change files.
const BEHIND_THE_DOOR: [&str; 14] = [
    "backup",
    "checks/account.rs",
    "checks/stop_script.rs",
    "cli/backup.rs",
    "coordinator_client",
    "host/state_dirs.rs",
    "host_sequence",
    "joining/files.rs",
    "joining/mod.rs",
    "joining/prompts.rs",
    "joining/request.rs",
    "ledger",
    "step_context.rs",
    "steps",
];

/// Functions there that touch no such directory, and why.
const NO_DOOR: [(&str, &[&str], &str); 13] = [
    ("checks/stop_script.rs", &["ps_line", "ps_lines"], "they read /proc"),
    (
        "host_sequence/staging.rs",
        &["remove_work_dir", "sweep_work_dirs"],
        "folders of locks are in the state folder",
    ),
    (
        "joining/files.rs",
        &["adjacent_backup_dir", "drop", "write_public", "reserve_space", "write"],
        "they write /etc/grayfin",
    ),
    ("joining/mod.rs", &["ensure_no_root_agent", "machine_id", "run"], "they read /etc"),
    (
        "joining/prompts.rs",
        &["read_credentials", "verify_or_prompt_credentials"],
        "they read what the person who joins has named",
    ),
    (
        "joining/request.rs",
        &[
            "ensure_idle",
            "ensure_not_running",
            "ensure_nothing_open",
            "renew_certificate",
            "archive_ledger",
            "archived_ledgers",
        ],
        "/etc/grayfin and the state folder are the host agent's own",
    ),
    (
        "ledger/mod.rs",
        &["read_contents", "lock_dir", "open"],
        "the state folder is the host agent's own",
    ),
    (
        "ledger/storage.rs",
        &["create", "replace", "sync"],
        "the state folder is the host agent's own",
    ),
    ("steps/support/inheritance.rs", &["load"], "the state folder is the host agent's own"),
    ("steps/support/start/starting/attempts.rs", &["conflicting_sockets"], "it reads /proc"),
    ("steps/support/start/starting/mod.rs", &["load_environment"], NOTES),
    ("steps/support/start/start_logs.rs", &["last_command", "log_excerpt", "record_start"], NOTES),
    ("steps/start.rs", &["recorded_start_failure", "record_start_failure"], NOTES),
];

const NOTES: &str = "their notes are in the folder of a lock";

/// What goes past the door. A look at what was found already is none.
fn goes_past_the_door(line: &str) -> bool {
    let looks = ["exists", "is_dir", "is_file", "is_symlink", "canonicalize", "symlink_metadata"];
    let known = ["found", "metadata", "kind", "file_type()"];
    let looks = looks.iter().any(|look| {
        let mut parts = line.split(&format!(".{look}()")).collect::<Vec<_>>();
        parts.pop();
        parts.iter().any(|before| !known.iter().any(|it| before.ends_with(it)))
    });
    let is_call = |rest: &str| {
        let name = rest.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or("");
        name.starts_with(char::is_lowercase)
            && rest.get(name.len()..).is_some_and(|it| it.starts_with('('))
    };
    // `std::fs`, but neither `rustix::fs` nor `procfs`.
    let plain = line.replace("rustix::fs::", "").replace("procfs::", "");
    let calls = plain.split("fs::").skip(1).any(is_call);
    let opens = [
        "File::open(",
        "File::create(",
        "File::options(",
        "OpenOptions::",
        "documents::read_file(",
        "documents::read_text_file(",
    ];
    looks || calls || opens.iter().any(|open| line.contains(open))
}

/// Root's work in directories that others can change goes through `crate::files`, which no link leads elsewhere.
#[test]
fn root_uses_only_the_safe_file_api_where_others_can_change_files() {
    for past in [
        "std::fs::read(file)",
        "let a = fs::create_dir_all(&to)?;",
        "tokio::fs::metadata(x).await",
        "File::open(path)?",
        "if path.is_dir() {",
    ] {
        assert!(goes_past_the_door(past), "{past}");
    }
    for fine in [
        "found.metadata.is_dir()",
        "rustix::fs::statvfs(path)",
        "fs::Metadata",
        "path.is_directory()",
    ] {
        assert!(!goes_past_the_door(fine), "{fine}");
    }
    let agent = existing("agent/src");
    let mut found = BTreeSet::new();
    for (path, text) in every_source() {
        let Ok(path) = path.strip_prefix(&agent) else { continue };
        let parts = BEHIND_THE_DOOR.map(|part| agent.join(part));
        if is_for_tests(&agent.join(path)) || !is_within(&agent.join(path), parts) {
            continue;
        }
        let mut function = "";
        for line in product_part(&text).lines().filter(|line| !line.trim_start().starts_with("//"))
        {
            if let Some((_, rest)) = line.split_once("fn ") {
                function = rest.split(['(', '<']).next().unwrap_or(rest);
            }
            if goes_past_the_door(line) {
                found.insert(format!("{}: {function}", path.display()));
            }
        }
    }
    let excepted: BTreeSet<String> = NO_DOOR
        .iter()
        .flat_map(|(file, functions, _)| functions.iter().map(move |it| format!("{file}: {it}")))
        .collect();
    let past: Vec<_> = found.difference(&excepted).collect();
    assert!(past.is_empty(), "use `crate::files` instead, in {past:?}");
    let unused: Vec<_> = excepted.difference(&found).collect();
    assert!(unused.is_empty(), "these need no exception any more: {unused:?}");
}
