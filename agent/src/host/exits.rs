//! Tells whether a node's process was shut down cleanly, also if the next one runs already.

use std::{
    collections::HashMap,
    io::{Read, Seek, SeekFrom},
    path::Path,
};

use grayfin_types::{
    NodeAlias,
    host::{ProcessIdentity, ProcessState},
};
use parking_lot::Mutex;

use crate::{
    files::open_file,
    host::logs::{IN_ORDER, LogPosition},
};

/// How much of a log's end is searched. The next process writes less between two probes.
const SEARCH_BYTES: u64 = 1 << 20;

#[derive(Debug, Default)]
struct NodeHistory {
    /// With the end of the log when it was first seen. What stands before that is of earlier processes.
    running: Option<(ProcessIdentity, Option<LogPosition>)>,
    clean_exit: Option<ProcessIdentity>,
}

/// Follows the processes of this host's nodes. An exit that it has not seen counts as a crash.
#[derive(Debug, Default)]
pub(crate) struct ExitWatcher(Mutex<HashMap<NodeAlias, NodeHistory>>);

impl ExitWatcher {
    /// Blocks when the process has changed.
    pub(crate) fn observe(&self, node: &NodeAlias, state: ProcessState, log: &Path) {
        let process = match state {
            ProcessState::Running(process) => Some(process),
            ProcessState::Absent => None,
            ProcessState::Unknown(_) => return,
        };
        let key = |it: &ProcessIdentity| (it.pid, it.start_ticks);
        let before = self.0.lock().get(node).and_then(|it| it.running.clone());
        if before.as_ref().map(|(it, _)| key(it)) == process.as_ref().map(key) {
            return;
        }
        let clean_exit = match before {
            Some((ended, since)) => {
                since.and_then(|it| has_shutdown_line(log, it)?.then_some(ended))
            }
            None => self.clean_exit(node),
        };
        let running = process.map(|it| (it, LogPosition::end_of(log).ok().flatten()));
        self.0.lock().insert(node.clone(), NodeHistory { running, clean_exit });
    }

    /// The node's last process that has ended, if it was shut down cleanly.
    pub(crate) fn clean_exit(&self, node: &NodeAlias) -> Option<ProcessIdentity> {
        self.0.lock().get(node)?.clean_exit.clone()
    }
}

/// `None` if the log cannot be read.
fn has_shutdown_line(log: &Path, since: LogPosition) -> Option<bool> {
    let end = LogPosition::end_of(log).ok()??;
    // After a rotation, all of the file is newer.
    let first = if end.file == since.file && end.bytes >= since.bytes { since.bytes } else { 0 };
    let (mut file, mut bytes) = (open_file(log).ok()?, Vec::new());
    file.seek(SeekFrom::Start(first.max(end.bytes.saturating_sub(SEARCH_BYTES)))).ok()?;
    file.take(SEARCH_BYTES).read_to_end(&mut bytes).ok()?;
    // A logged script may quote the words.
    let is_shutdown =
        |line: &str| line.split_once("> :").is_some_and(|(_, text)| text.starts_with(IN_ORDER));
    Some(String::from_utf8_lossy(&bytes).lines().any(is_shutdown))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHUTDOWN: &str = "2026-12-20 08:00:03.000001 <INFO> :MainServer shutdown.\n";

    fn running(pid: u32) -> ProcessState {
        ProcessState::Running(ProcessIdentity {
            pid,
            start_ticks: 1,
            executable: String::new(),
            executable_deleted: false,
            working_directory: String::new(),
        })
    }

    #[test]
    fn only_the_shutdown_line_of_the_process_itself_counts() {
        let dir = tempfile::tempdir().unwrap();
        let (log, node) = (dir.path().join("n1.log"), "n1".parse().unwrap());
        let (watcher, mut text) = (ExitWatcher::default(), String::new());
        for (lines, state, expected) in [
            (SHUTDOWN, running(1), None),
            ("", running(2), None),
            (SHUTDOWN, running(2), None),
            ("<INFO> :starting\n", running(3), Some(2)),
            ("<INFO> :print('MainServer shutdown')\n", ProcessState::Absent, None),
            ("", running(4), None),
            (SHUTDOWN, ProcessState::Absent, Some(4)),
            ("", running(5), Some(4)),
            ("", ProcessState::Absent, None),
        ] {
            text += lines;
            std::fs::write(&log, &text).unwrap();
            watcher.observe(&node, state, &log);
            assert_eq!(watcher.clean_exit(&node).map(|it| it.pid), expected, "{text}");
        }
    }
}
