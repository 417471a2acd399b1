//! Stream tables on disk: persisted ones, which a start lists and does not load, and the logs of Raft groups,
//! whose tables it loads.

use std::fs;
use std::io::Write as _;
use std::path::PathBuf;

use super::stream_groups::Entry;
use crate::config::NodeDirs;
use crate::node::shared::Shared;
use crate::node::start;
use crate::partition::{from_hex, to_hex};

/// What the log of a Raft group has as its file's ending.
const ENDING: &str = "standin";

fn dirs(shared: &Shared) -> NodeDirs {
    NodeDirs::new(&shared.places.home, &start::effective(shared), &shared.version)
}

pub(super) fn mark_persisted(shared: &Shared, name: &str) -> Result<(), String> {
    let folder = dirs(shared).persistence.ok_or("persistenceDir is not configured.")?.join(name);
    fs::create_dir_all(&folder).map_err(|error| format!("{}: {error}", folder.display()))
}

/// Removes what is stored of a persisted table.
pub(super) fn remove_persisted(shared: &Shared, name: &str) -> Result<(), String> {
    let Some(folder) = dirs(shared).persistence.map(|folder| folder.join(name)) else {
        return Ok(());
    };
    match fs::remove_dir_all(&folder) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error.to_string()),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Every persisted table, loaded or not.
pub(super) fn persisted_tables(shared: &Shared) -> Vec<String> {
    let folder = dirs(shared).persistence;
    let entries = folder.and_then(|folder| fs::read_dir(folder).ok()).into_iter().flatten();
    let mut names: Vec<String> =
        entries.flatten().filter_map(|entry| entry.file_name().into_string().ok()).collect();
    names.sort();
    names
}

fn file(shared: &Shared, group: i64) -> PathBuf {
    dirs(shared).streaming_ha.join(format!("{group}.{ENDING}"))
}

/// Adds an entry to the log of a Raft group.
pub(super) fn append(shared: &Shared, group: i64, entry: &Entry) -> Result<(), String> {
    let file = file(shared, group);
    let line = format!("{} {}\n", entry.table, to_hex(&entry.change)?);
    let write = || {
        file.parent().map_or(Ok(()), fs::create_dir_all)?;
        let mut log = fs::OpenOptions::new().create(true).append(true).open(&file)?;
        log.write_all(line.as_bytes())
    };
    write().map_err(|error| format!("{}: {error}", file.display()))
}

/// The logs of all Raft groups, at a start.
pub(super) fn entries(shared: &Shared) -> Vec<(i64, Entry)> {
    let files = fs::read_dir(dirs(shared).streaming_ha).into_iter().flatten().flatten();
    let paths =
        files.map(|file| file.path()).filter(|it| it.extension().is_some_and(|e| e == ENDING));
    let mut all = Vec::new();
    for path in paths {
        let group = path.file_stem().and_then(|stem| stem.to_str()?.parse().ok());
        let (Some(group), Ok(text)) = (group, fs::read_to_string(&path)) else { continue };
        all.extend(text.lines().filter_map(|line| {
            let (table, change) = line.split_once(' ')?;
            Some((group, Entry { table: table.to_owned(), change: from_hex(change).ok()? }))
        }));
    }
    all
}
