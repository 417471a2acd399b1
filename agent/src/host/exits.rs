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
    host::logs::{LogPosition, find_start_error, is_shutdown},
};

/// How much of a log's end is searched. The next process writes less between two probes.
const SEARCH_BYTES: u64 = 1 << 20;

#[derive(Debug, Clone)]
struct RunningProcess {
    identity: ProcessIdentity,
    /// The end of the log when it was first seen. A shutdown before that is an earlier process's.
    log_end: Option<LogPosition>,
    /// Then it has started, whatever its log lacks.
    has_answered: bool,
}

#[derive(Debug, Default)]
struct NodeHistory {
    running: Option<RunningProcess>,
    clean_exit: Option<ProcessIdentity>,
}

/// Follows the processes of this host's nodes. An exit that it has not seen counts as a crash.
#[derive(Debug, Default)]
pub(crate) struct ExitWatcher(Mutex<HashMap<NodeAlias, NodeHistory>>);

impl ExitWatcher {
    /// Records a node's current process. If the process has changed, reads the log (blocking) to
    /// find out whether the previous one was stopped cleanly.
    pub(crate) fn observe(
        &self,
        node: &NodeAlias,
        state: ProcessState,
        is_answering: bool,
        log: &Path,
    ) {
        let process = match state {
            ProcessState::Running(process) => Some(process),
            ProcessState::Absent => None,
            ProcessState::Unknown(_) => return,
        };
        let key = |it: &ProcessIdentity| (it.pid, it.start_ticks);
        let previous = self.0.lock().get(node).and_then(|it| it.running.clone());
        let is_unchanged =
            previous.as_ref().map(|it| key(&it.identity)) == process.as_ref().map(key);
        if is_unchanged {
            if let Some(running) = self.0.lock().get_mut(node).and_then(|it| it.running.as_mut()) {
                running.has_answered |= is_answering;
            }
            return;
        }

        let clean_exit = match previous {
            Some(exited_process) => (was_stopped_cleanly(log, &exited_process) == Some(true))
                .then_some(exited_process.identity),
            None => self.clean_exit(node),
        };
        let running = process.map(|identity| RunningProcess {
            identity,
            log_end: LogPosition::end_of(log).ok().flatten(),
            has_answered: is_answering,
        });
        self.0.lock().insert(node.clone(), NodeHistory { running, clean_exit });
    }

    /// The node's last process that has ended, if it was shut down cleanly.
    pub(crate) fn clean_exit(&self, node: &NodeAlias) -> Option<ProcessIdentity> {
        self.0.lock().get(node)?.clean_exit.clone()
    }
}

/// Whether the process has logged a shutdown that was not the end of a failed start.
/// `None` if the log cannot be read.
fn was_stopped_cleanly(log: &Path, process: &RunningProcess) -> Option<bool> {
    let end = LogPosition::end_of(log).ok()??;
    let read_offset = end.bytes.saturating_sub(SEARCH_BYTES);
    let mut file = open_file(log).ok()?;
    let mut bytes = Vec::new();
    file.seek(SeekFrom::Start(read_offset)).ok()?;
    file.take(SEARCH_BYTES).read_to_end(&mut bytes).ok()?;

    // Split the text where the log ended when the process was first seen. After a rotation, the
    // whole file is newer than that.
    let initial_end = process.log_end?;
    let was_rotated = end.file != initial_end.file || end.bytes < initial_end.bytes;
    let process_offset = if was_rotated { 0 } else { initial_end.bytes };
    let (older, newer) =
        bytes.split_at_checked(process_offset.saturating_sub(read_offset).try_into().ok()?)?;
    let [older, newer] = [older, newer].map(String::from_utf8_lossy);
    let Some(shutdown_index) = newer.lines().position(is_shutdown) else { return Some(false) };

    let lines = Vec::from_iter(older.lines().chain(newer.lines().take(shutdown_index)));
    Some(process.has_answered || find_start_error(&lines, None).is_none())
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
    fn a_failed_start_is_no_clean_stop_but_a_process_that_has_answered_has_started() {
        let dir = tempfile::tempdir().unwrap();
        let (log, node) = (dir.path().join("n1.log"), "n1".parse().unwrap());
        let error = "2026-12-20 08:00:02.000001 <ERROR> :Failed to unmarshall the job.\n";
        for answers in [false, true] {
            let watcher = ExitWatcher::default();
            std::fs::write(&log, error).unwrap();
            watcher.observe(&node, running(1), false, &log);
            watcher.observe(&node, running(1), answers, &log);

            std::fs::write(&log, [error, SHUTDOWN].concat()).unwrap();
            watcher.observe(&node, ProcessState::Absent, false, &log);
            assert_eq!(watcher.clean_exit(&node).is_some(), answers);
        }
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
            watcher.observe(&node, state, false, &log);
            assert_eq!(watcher.clean_exit(&node).map(|it| it.pid), expected, "{text}");
        }
    }
}
