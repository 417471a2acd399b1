//! What a node's log says about its startup scripts.
//!
//! The vendor documents the lines before and after a script, but not the error of one that fails.
//! So a script has failed if an error follows its first line, and its last line does not.

use std::{io, ops::RangeInclusive, path::Path};

use jiff::{Timestamp, tz::TimeZone};

use super::{
    LogLine, LogPosition, SCAN_BYTES_MAX, SCRIPT_BEGINS, SCRIPT_ENDS, TICK_SLACK_MS,
    find_start_offset, is_error, is_marker, list_archives, parse_timestamp_ms, quote_line,
    read_lines, read_since, to_log_time,
};
use crate::files::open_file;

/// `startup.dos` and `postStart.dos` as the log names them, in the order of [`SCRIPT_BEGINS`].
const NAMES: [&str; 2] = ["startup script", "post start script"];

/// `postStart.dos` begins within this time after the start marker, or never.
const POST_START_DELAY_MS: i64 = 60_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScriptState {
    Running,
    /// An error names some script or statement, which may be a client's.
    Doubtful,
    Completed,
    Failed,
    /// The start went on without a word about the script.
    Unknown,
}

impl ScriptState {
    /// Whether the script may still complete.
    pub const fn is_open(self) -> bool {
        matches!(self, Self::Running | Self::Doubtful)
    }
}

/// The newest run of a script.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScriptRun {
    pub state: ScriptState,
    /// A script that has completed may have caught it.
    pub error: Option<LogLine>,
    /// The runs before the marked position, oldest first. Read only if it may have failed.
    pub history: Vec<ScriptState>,
}

#[derive(Debug)]
struct LoggedRun {
    /// An index into [`NAMES`].
    script: usize,
    state: ScriptState,
    error: Option<String>,
}

fn read_line(runs: &mut Vec<LoggedRun>, line: &str) {
    if let Some(script) = SCRIPT_BEGINS.iter().position(|it| line.contains(it)) {
        if script == 0 {
            runs.iter_mut().rev().take(NAMES.len()).for_each(LoggedRun::end_with_process);
        }
        runs.push(LoggedRun { script, state: ScriptState::Running, error: None });
    } else if let Some(run) = runs.last_mut() {
        run.read_line(line);
    } else if is_error(line)
        && let Some(script) = NAMES.iter().position(|name| line.contains(name))
    {
        // The log was truncated after the script's first line.
        runs.push(LoggedRun { script, state: ScriptState::Failed, error: Some(line.to_owned()) });
    }
}

fn is_completion(line: &str) -> bool {
    line.contains(SCRIPT_ENDS) && line.contains(" script")
}

impl LoggedRun {
    fn read_line(&mut self, line: &str) {
        let is_named = NAMES.get(self.script).is_some_and(|name| line.contains(name));
        let is_open = self.state.is_open();
        // The start marker follows `startup.dos`, and precedes `postStart.dos`.
        let ends_at_marker = self.script == 0;

        if is_completion(line) {
            self.state = ScriptState::Completed;
        } else if is_open && is_error(line) {
            let names_script = line.contains(" script");
            if names_script || self.error.as_ref().is_none_or(|it| !it.contains(" script")) {
                self.error = Some(line.to_owned());
            }
            if is_named {
                self.state = ScriptState::Failed;
            } else if (names_script || line.contains(" => ")) && !ends_at_marker {
                self.state = ScriptState::Doubtful;
            }
        } else if is_open && is_marker(line) {
            if ends_at_marker && self.error.is_some() {
                self.state = ScriptState::Failed;
            }
            self.end_with_process();
        }
    }

    fn end_with_process(&mut self) {
        if self.state == ScriptState::Running {
            self.state = ScriptState::Unknown;
        }
    }
}

/// The newest run of each script after a position.
pub fn read_runs(log: &Path, since: Option<LogPosition>) -> io::Result<Vec<ScriptRun>> {
    let mut runs = Vec::new();
    read_since(log, since, &mut |line| {
        read_line(&mut runs, line);
        false
    })?;

    let newest = (0..NAMES.len()).filter_map(|script| runs.iter().rfind(|it| it.script == script));
    let describe = |run: &LoggedRun| {
        let has_failed = matches!(run.state, ScriptState::Failed | ScriptState::Doubtful);
        let error =
            run.error.as_ref().filter(|_| has_failed || run.state == ScriptState::Completed);
        let history = since.filter(|_| has_failed).and_then(|it| read_history(log, it, run.script));
        ScriptRun {
            state: run.state,
            error: error.map(|line| quote_line(log, line)),
            history: history.unwrap_or_default(),
        }
    };
    Ok(newest.map(describe).collect())
}

/// `None` if the log was rotated or truncated, or cannot be read.
fn read_history(log: &Path, mark: LogPosition, script: usize) -> Option<Vec<ScriptState>> {
    LogPosition::end_of(log)
        .ok()?
        .filter(|end| end.file == mark.file && end.bytes >= mark.bytes)?;
    let mut runs = Vec::new();
    let from = mark.bytes.saturating_sub(SCAN_BYTES_MAX);
    read_lines(&mut open_file(log).ok()?, from, mark.bytes, &mut Vec::new(), &mut |line| {
        read_line(&mut runs, line);
        false
    })
    .ok()?;
    Some(runs.iter().filter(|it| it.script == script).map(|it| it.state).collect())
}

/// When the scripts of one process ran, by the log's clock.
#[derive(Debug, Default)]
pub struct ScriptPeriods {
    /// In the order of [`NAMES`]. `None` unless both the beginning and the completion are logged.
    completed: [Option<RangeInclusive<i64>>; 2],
    /// The script that has begun and not completed, with its beginning.
    open: Option<(usize, i64)>,
    marker_ms: Option<i64>,
}

impl ScriptPeriods {
    /// Reads the log and its archives from the start of a process, in Unix milliseconds.
    pub fn read(log: &Path, started_ms: i64) -> io::Result<Self> {
        let started_ms = to_log_time(log, started_ms);
        let mut periods = Self::default();
        let mut is_done = false;

        for path in list_archives(log, started_ms)?.into_iter().chain([log.to_owned()]) {
            let mut file = open_file(&path)?;
            let file_len = file.metadata()?.len();
            let (from, _) = find_start_offset(&mut file, file_len, started_ms)?;
            let to = file_len.min(from.saturating_add(SCAN_BYTES_MAX));
            read_lines(&mut file, from, to, &mut Vec::new(), &mut |line| {
                let time_ms =
                    parse_timestamp_ms(line).filter(|it| it + TICK_SLACK_MS >= started_ms);
                is_done = time_ms.is_some_and(|time_ms| periods.read_line(line, time_ms));
                is_done
            })?;
            if is_done || to < file_len {
                break;
            }
        }
        Ok(periods)
    }

    /// Returns whether no later line matters.
    fn read_line(&mut self, line: &str, time_ms: i64) -> bool {
        if let Some(script) = SCRIPT_BEGINS.iter().position(|it| line.contains(it)) {
            self.open = Some((script, time_ms));
        } else if is_marker(line) {
            self.marker_ms = Some(time_ms);
            self.open.take_if(|(script, _)| *script == 0);
        } else if let Some((script, began_ms)) = self.open.take_if(|_| is_completion(line))
            && let Some(period) = self.completed.get_mut(script)
        {
            *period = Some(began_ms..=time_ms);
        }
        self.open.is_none() && self.marker_ms.is_some_and(|it| time_ms > it + POST_START_DELAY_MS)
    }

    /// The script that ran at a `TIMESTAMP` of the node, and has completed: 0 is `startup.dos`, 1
    /// is `postStart.dos`. Such a value has no time zone, like the log's times.
    pub fn script_at(&self, timestamp_ms: i64) -> Option<usize> {
        let local_time = TimeZone::UTC.to_datetime(Timestamp::from_millisecond(timestamp_ms).ok()?);
        let time_ms =
            local_time.to_zoned_datetime(TimeZone::system()).ok()?.timestamp().as_millisecond();
        self.completed.iter().position(|it| it.as_ref().is_some_and(|it| it.contains(&time_ms)))
    }
}

#[cfg(test)]
mod tests {
    use super::{ScriptState::*, *};

    const BEGINS: &str = "Executing the startup script: /ddb/startup.dos";
    const ENDS: &str = "The startup script: /ddb/startup.dos execution completed.";
    const POST_BEGINS: &str = "Executing the post start script: /ddb/postStart.dos";
    const MARKER: &str = "Job scheduler initialization completed.";
    const ERROR: &str = "<ERROR> :subscribe(`hush) => No such table.";
    const SCRIPT_ERROR: &str = "<ERROR> :Failed to run the script: no such table.";
    const NAMED_ERROR: &str = "<ERROR> :Failed to run the startup script: no such table.";

    fn last_run(before: &[&str], after: &[&str]) -> Option<ScriptRun> {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("node.log");
        std::fs::write(&log, [before, &[""]].concat().join("\n")).unwrap();
        let mark = LogPosition::end_of(&log).unwrap();
        std::fs::write(&log, [before, after, &[""]].concat().join("\n")).unwrap();
        read_runs(&log, mark).unwrap().pop()
    }

    #[test]
    fn a_script_has_failed_only_with_an_error_and_without_its_completion() {
        for (lines, state) in [
            (&[BEGINS, ERROR, SCRIPT_ERROR][..], Running),
            (&[BEGINS, NAMED_ERROR, ENDS, ERROR, MARKER], Completed),
            (&[BEGINS, NAMED_ERROR], Failed),
            (&[BEGINS, ERROR, MARKER], Failed),
            (&[BEGINS, MARKER, ERROR], Unknown),
            (&[BEGINS, ERROR, MARKER, BEGINS, ENDS], Completed),
            (&[MARKER, POST_BEGINS, "<ERROR> :Lost a peer."], Running),
            (&[MARKER, POST_BEGINS, ERROR], Doubtful),
            (&[MARKER, POST_BEGINS, SCRIPT_ERROR], Doubtful),
        ] {
            assert_eq!(last_run(&[], lines).unwrap().state, state, "{lines:?}");
        }
        assert_eq!(last_run(&[BEGINS], &[ERROR, MARKER]), None);
    }

    #[test]
    fn a_time_belongs_to_a_script_only_between_its_logged_beginning_and_completion() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, lines: &[(u8, &str)]| {
            let line =
                |(second, text): &(u8, &str)| format!("2026-01-05 09:00:{second:02}.5 {text}\n");
            std::fs::write(dir.path().join(name), String::from_iter(lines.iter().map(line)))
                .unwrap();
        };
        // The process starts at second 10. Its log is rotated, and its `postStart.dos` never ends.
        write("20260105000node.log", &[(1, BEGINS), (5, ENDS), (11, BEGINS)]);
        write("node.log", &[(20, ENDS), (21, MARKER), (22, POST_BEGINS)]);
        let started_ms = parse_timestamp_ms("2026-01-05 09:00:10").unwrap();
        let log = dir.path().join("node.log");
        let last_write = std::time::Duration::from_millis(started_ms.unsigned_abs() + 12_500);
        let file = std::fs::File::options().append(true).open(&log).unwrap();
        file.set_modified(std::time::UNIX_EPOCH + last_write).unwrap();

        let periods = ScriptPeriods::read(&log, started_ms).unwrap();
        let minute_ms = "2026-01-05T09:00Z".parse::<Timestamp>().unwrap().as_millisecond();
        let scripts = [3, 11, 12, 20, 21, 30].map(|it| periods.script_at(minute_ms + it * 1_000));
        assert_eq!(scripts, [None, None, Some(0), Some(0), None, None]);
    }

    #[test]
    fn an_error_that_names_the_script_counts_when_its_first_line_was_truncated() {
        assert_eq!(last_run(&[], &[NAMED_ERROR, MARKER]).map(|it| it.state), Some(Failed));
    }

    #[test]
    fn a_failure_has_its_cause_and_the_earlier_runs() {
        let run = last_run(&[BEGINS, NAMED_ERROR, BEGINS, ENDS], &[BEGINS, ERROR, MARKER]).unwrap();
        assert_eq!(run.history, [Failed, Completed]);
        assert_eq!(run.error.unwrap().line, "<ERROR> :No such table.");
    }
}
