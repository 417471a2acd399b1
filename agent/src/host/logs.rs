//! Node logs: the last error or line of a node, and the marker that shows that a controller has
//! started.

pub mod scripts;

use std::{
    collections::HashMap,
    fmt,
    fs::File,
    io::{Read, Seek, SeekFrom},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::SystemTime,
};

use grayfin_proto::wire::documents;
use grayfin_types::{NodeAlias, host::ProcessIdentity, reason::Observed, text::quoted};
use jiff::{civil::DateTime, tz::TimeZone};
use parking_lot::Mutex;

use crate::{
    files::{decode_lines, open_file},
    host::started_ms,
    process,
};

// The last lines of a node's log, with secrets redacted.
//
// An operator who reads that a node did not start should not have to search for the reason on
// another machine. But logs quote scripts and settings, and messages go to operators, events and
// other logs.

/// How much of a log's end is read: a fatal error is followed by a few lines, or a stack trace.
const TAIL_BYTES: u64 = 64 << 10;
/// The most characters quoted from a line.
const SHOWN_MAX: usize = 300;
/// If the node's start time is unknown, errors count from this long before its last line.
const NEAR_END_MS: i64 = 60_000;
/// Tolerance between the file system's clock and the log's timestamps.
const FILE_SLACK_MS: i64 = 1_000;
/// How DolphinDB marks errors.
const ERRORS: [&str; 2] = ["<ERROR>", "<FATAL>"];
/// Errors that every orderly shutdown logs.
const HARMLESS_ERRORS: [&str; 2] = ["The socket server ended", "Shut down the subscription daemon"];
/// Logged when somebody stops a node with `kill`.
const SIGNAL: &str = "Received signal";
/// The last line of an orderly shutdown, which may also follow a failed start.
pub const IN_ORDER: &str = "MainServer shutdown";
/// A secret may follow these words.
const SECRETS: [&str; 8] =
    ["password", "passwd", "pwd", "secret", "accesskey", "passphrase", "credential", "privatekey"];
/// Phrases after such a word that show that no secret follows: they explain why an account cannot
/// start a node.
const HARMLESS_PHRASES: [&str; 6] =
    ["has expired", "expired", "is expired", "immediately", "must be changed", "is locked"];
/// The arguments of these functions may be secrets.
const CALLS: [&str; 4] = ["login(", "createuser(", "connect(", "xdb("];

/// A line of a node's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogLine {
    /// The log file that has the line.
    pub file: PathBuf,
    /// The line, redacted.
    pub line: String,
}

impl fmt::Display for LogLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}` says: {}", self.file.display(), quoted(&self.line))
    }
}

/// Returns the last error that a node logged since `since_ms` (Unix milliseconds). Without a start
/// time, the last lines before it fell silent count. After a clean stop, returns the shutdown line.
pub fn last_error(log: &Path, since_ms: Option<i64>) -> Option<LogLine> {
    let text = read_tail(log)?;
    let lines = non_blank_lines(&text);
    let since_ms = since_ms.map(|time_ms| to_log_time(log, time_ms));
    let since_ms = since_ms.or_else(|| Some(last_timestamp(&lines)? - NEAR_END_MS));

    let (last, earlier_lines) = lines.split_last()?;
    let line = if is_shutdown(last) {
        let end_ms = last_timestamp(&lines);
        if !is_since(end_ms, since_ms) {
            return None;
        }
        find_start_error(earlier_lines, since_ms).unwrap_or(last)
    } else {
        let (time_ms, error_line) = find_last_error(&lines)?;
        if !is_since(time_ms, since_ms) {
            return None;
        }
        error_line
    };
    Some(quote_line(log, line))
}

/// Returns the error that a process exited with: one of its own, and near the end of its log.
pub fn last_exit_error(log: &Path, started_ms: Option<i64>) -> Option<LogLine> {
    let final_error = last_error(log, None)?;
    // The last start may be later than that of the last process that was seen.
    last_error(log, started_ms).map(|_| final_error)
}

/// Whether a node logged an error or its shutdown, certainly later than `moment_ms`.
pub fn has_failed_since(log: &Path, moment_ms: i64) -> bool {
    // The file system's clock may be a few milliseconds behind.
    let since_ms = to_log_time(log, moment_ms).saturating_add(FILE_SLACK_MS + 10);
    let text = read_tail(log).unwrap_or_default();
    let lines = non_blank_lines(&text);

    let failed_ms = if lines.last().is_some_and(|line| is_shutdown(line)) {
        last_timestamp(&lines)
    } else {
        find_last_error(&lines).and_then(|(time_ms, _)| time_ms)
    };
    failed_ms.is_some() && is_since(failed_ms, Some(since_ms))
}

/// Whether a line is an error that can be the cause of something.
pub fn is_error(line: &str) -> bool {
    ERRORS.iter().any(|mark| line.contains(mark))
        && !HARMLESS_ERRORS.iter().any(|text| line.contains(text))
}

/// A logged script may quote the words.
pub(crate) fn is_shutdown(line: &str) -> bool {
    line.split_once("> :").is_some_and(|(_, text)| text.trim_start().starts_with(IN_ORDER))
}

/// The cause of a failed start, in the lines before a shutdown line. `None` if the process had
/// started, or was stopped.
pub(crate) fn find_start_error<'a>(lines: &[&'a str], since_ms: Option<i64>) -> Option<&'a str> {
    let since_ms = since_ms.or_else(|| Some(last_timestamp(lines)? - NEAR_END_MS));
    let is_same_run =
        |line: &&str| !is_shutdown(line) && is_since(parse_timestamp_ms(line), since_ms);
    let mut run_lines = lines.iter().copied().rev().take_while(is_same_run);

    let is_clean_stop = run_lines.clone().any(|line| is_marker(line) || line.contains(SIGNAL));
    run_lines.find(|line| !is_clean_stop && is_error(line))
}

/// Returns the last line that a node logged since `since_ms`: what it is doing.
pub fn last_line(log: &Path, since_ms: Option<i64>) -> Option<LogLine> {
    let text = read_tail(log)?;
    let lines = non_blank_lines(&text);
    let line = lines.last()?;
    let since_ms = since_ms.map(|time_ms| to_log_time(log, time_ms));
    is_since(last_timestamp(&lines), since_ms).then(|| quote_line(log, line))
}

/// A file's mtime in Unix milliseconds.
pub fn mtime_ms(file: &Path) -> Option<i64> {
    let mtime = std::fs::metadata(file).ok()?.modified().ok()?;
    i64::try_from(mtime.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_millis()).ok()
}

/// Converts a time to the log's clock: the node may have its own time zone.
pub fn to_log_time(log: &Path, moment_ms: i64) -> i64 {
    let last_line_ms = read_tail(log).and_then(|text| last_timestamp(&non_blank_lines(&text)));
    let offset_ms = mtime_ms(log)
        .zip(last_line_ms)
        .map(|(written_ms, line_ms)| zone_offset_ms(written_ms, line_ms));
    moment_ms.saturating_sub(offset_ms.unwrap_or_default())
}

/// The last error of the newest process, with its time.
fn find_last_error<'a>(lines: &[&'a str]) -> Option<(Option<i64>, &'a str)> {
    let index = lines.iter().rposition(|line| is_error(line))?;
    // What precedes a clean shutdown is from an earlier process.
    if lines.get(index..)?.iter().any(|line| is_shutdown(line)) {
        return None;
    }
    Some((last_timestamp(lines.get(..=index)?), lines.get(index).copied()?))
}

/// The last timestamp in these lines: a stack trace has that of the line above it.
fn last_timestamp(lines: &[&str]) -> Option<i64> {
    lines.iter().rev().find_map(|line| parse_timestamp_ms(line))
}

/// Lines without a time are judged by the file as a whole.
fn is_since(time_ms: Option<i64>, since_ms: Option<i64>) -> bool {
    let (Some(time_ms), Some(since_ms)) = (time_ms, since_ms) else { return true };
    time_ms.saturating_add(FILE_SLACK_MS) >= since_ms
}

/// Reads the end of a log, starting at a line boundary.
fn read_tail(log: &Path) -> Option<String> {
    let mut file = open_file(log).ok()?;
    let metadata = file.metadata().ok().filter(std::fs::Metadata::is_file)?;
    let offset = metadata.len().saturating_sub(TAIL_BYTES);
    file.seek(SeekFrom::Start(offset)).ok()?;
    let mut bytes = Vec::new();
    file.take(TAIL_BYTES).read_to_end(&mut bytes).ok()?;

    let text = decode_lines(&bytes);
    if offset == 0 {
        return Some(text);
    }
    text.split_once('\n').map(|(_, rest)| rest.to_owned())
}

fn non_blank_lines(text: &str) -> Vec<&str> {
    text.lines().filter(|line| !line.trim().is_empty()).collect()
}

fn quote_line(log: &Path, line: &str) -> LogLine {
    LogLine { file: log.to_path_buf(), line: quote(line) }
}

/// Makes a line that a node wrote fit to be shown. DolphinDB writes errors as
/// `STATEMENT => CAUSE`, and any argument in the statement may be a password: only the time and
/// level before it, and the cause, are kept.
pub fn quote(line: &str) -> String {
    let line = line.replace(char::is_control, " ");
    let line = match line.rsplit_once(" => ") {
        Some((statement, cause)) => format!("{}{cause}", log_prefix(statement)),
        None => line,
    };
    let masked = redact_secrets(line.trim());
    let mut shown: String = masked.chars().take(SHOWN_MAX).collect();
    if shown.len() < masked.len() {
        shown.push('…');
    }
    shown
}

/// The time, thread and level with which a line of a log begins; empty for any other text.
fn log_prefix(line: &str) -> &str {
    let is_prefix =
        |text: &&str| text.chars().all(|it| it.is_ascii_alphanumeric() || " -:.,<>".contains(it));
    line.split_inclusive("> :")
        .next()
        .filter(|it| it.ends_with("> :"))
        .filter(is_prefix)
        .unwrap_or_default()
}

/// Truncates a line where a secret may begin. The rest may be useful, but the end of a secret
/// cannot be detected.
pub(crate) fn redact_secrets(line: &str) -> String {
    // ASCII lowercasing keeps all byte offsets, so they are valid in `line` too.
    let lower = line.to_ascii_lowercase();
    let secret_start =
        [secret_keyword_end(&lower), url_credentials_start(&lower), text_arguments_start(&lower)]
            .into_iter()
            .flatten()
            .min();
    match secret_start.and_then(|index| line.get(..index)) {
        Some(prefix) if prefix.len() < line.len() => format!("{prefix} (the rest is hidden)"),
        Some(_) | None => line.to_owned(),
    }
}

/// In a lowercase line, the offset after the first keyword that a secret may follow.
fn secret_keyword_end(lower: &str) -> Option<usize> {
    let keywords = SECRETS.iter().chain(&CALLS);
    let may_precede_secret = |end: &usize| {
        let rest = lower.get(*end..).unwrap_or_default().trim_start();
        !HARMLESS_PHRASES.iter().any(|phrase| rest.starts_with(phrase))
    };
    let keyword_ends = keywords.filter_map(|keyword| {
        lower
            .match_indices(keyword)
            .map(|(index, _)| index + keyword.len())
            .find(may_precede_secret)
    });
    keyword_ends.min()
}

/// The offset of the arguments of the first call that is given a text. A statement has no arrow
/// after it in a syntax error, or if it is cut or has several lines.
fn text_arguments_start(line: &str) -> Option<usize> {
    let has_text = |start: &usize| {
        let (before, arguments) = line.split_at_checked(*start).unwrap_or_default();
        let is_call = before.chars().rev().nth(1).is_some_and(|it| it.is_ascii_alphanumeric());
        let mut depth = 1_i32;
        let mut inside = arguments.chars().take_while(|letter| {
            depth += i32::from(*letter == '(') - i32::from(*letter == ')');
            depth > 0
        });
        is_call && inside.any(|it| matches!(it, '"' | '\'' | '`'))
    };
    line.match_indices(['(', '{']).map(|(index, _)| index + 1).find(has_text)
}

/// The offset of `user` in the first URL that is like `https://user:password@host`.
fn url_credentials_start(line: &str) -> Option<usize> {
    let has_credentials = |start: &usize| {
        let authority = line.get(*start..).and_then(|rest| rest.split([' ', '/']).next());
        authority.is_some_and(|it| it.contains('@'))
    };
    line.match_indices("://").map(|(index, mark)| index + mark.len()).find(has_credentials)
}

// The start marker in a controller's log. The log is followed by inode and offset, so that each
// byte is read once.
//
// A marker counts only if the current process wrote it. Its timestamp is compared with the
// process's start; a line without one counts if it was appended while the process was being
// followed. A host agent that starts later searches the earlier output for the start (`past`).
//
// The process's start time is derived from the current clock, its lines carry the clock at the time
// of writing. If the clock was set forward in between, as after a boot, the lines seem older than
// the process. So anything appended since a scan of the same process belongs to it, whatever its
// timestamp.

/// The most bytes read in one scan, to keep probes cheap; the next scan continues.
const SCAN_BYTES_MAX: u64 = 64 << 20;
/// Slack between the kernel's tick count and the log's wall clock.
const TICK_SLACK_MS: i64 = 1000;
/// A process that has run this long has finished starting, even if the log of its start was removed
/// or has wrong timestamps. Nothing is read for it: its logs may have many gigabytes.
const LONG_UP_MS: i64 = 24 * 60 * 60 * 1000;

/// A process that has run this long without writing to a log does not use that log.
const SILENT_MS: i64 = 5_000;

/// What a node writes before it runs `startup.dos` and `postStart.dos`.
pub const SCRIPT_BEGINS: [&str; 2] =
    ["Executing the startup script", "Executing the post start script"];
/// What it writes after either.
pub const SCRIPT_ENDS: &str = "execution completed";

/// An offset in a log, with the file's identity to detect rotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogPosition {
    /// Device and inode of the file.
    pub file: (u64, u64),
    /// Its length.
    pub bytes: u64,
}

impl LogPosition {
    /// The current end of a log; `None` if it does not exist.
    pub fn end_of(log: &Path) -> std::io::Result<Option<Self>> {
        match std::fs::metadata(log) {
            Ok(metadata) => {
                Ok(Some(Self { file: (metadata.dev(), metadata.ino()), bytes: metadata.size() }))
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// The read position in one log, for one process.
#[derive(Debug, Clone)]
struct LogCursor {
    pid: u32,
    start_ticks: u64,
    position: LogPosition,
    has_marker: bool,
    /// The log was followed from before this process started, or its lines reach back that far.
    covers_start: bool,
    /// There is unread data after the position.
    has_unread: bool,
    /// The last, unfinished line.
    partial_line: Vec<u8>,
}

impl LogCursor {
    fn is_for_process(&self, process: &ProcessIdentity) -> bool {
        (self.pid, self.start_ticks) == (process.pid, process.start_ticks)
    }
}

/// Tails the logs of this host's controllers.
#[derive(Debug, Default)]
pub struct LogFollower {
    logs: Mutex<HashMap<NodeAlias, (PathBuf, LogCursor)>>,
}

impl LogFollower {
    /// Searches for the start marker of a process. Blocks while it reads what was appended since
    /// the last scan; once the marker is found, nothing more is read.
    pub fn scan(&self, alias: &NodeAlias, process: &ProcessIdentity, log: &Path) -> Observed<bool> {
        if self.is_found(alias, process) {
            return Observed::Known(true);
        }
        let Some(started_ms) = started_ms(process) else {
            return Observed::Unknown("the start time of its process cannot be told".to_owned());
        };
        let now_ms = i64::try_from(grayfin_proto::util::clock::wall_ms()).unwrap_or(i64::MAX);
        self.scan_at(now_ms, alias, process, started_ms, log)
    }

    fn is_found(&self, alias: &NodeAlias, process: &ProcessIdentity) -> bool {
        let logs = self.logs.lock();
        logs.get(alias)
            .is_some_and(|(_, cursor)| cursor.has_marker && cursor.is_for_process(process))
    }

    /// Whether a process has logged the marker of a complete start. A long uptime counts as yes.
    /// `started_ms` is when the process started, in milliseconds since 1970.
    fn scan_at(
        &self,
        now_ms: i64,
        alias: &NodeAlias,
        process: &ProcessIdentity,
        started_ms: i64,
        log: &Path,
    ) -> Observed<bool> {
        if now_ms.saturating_sub(started_ms) >= LONG_UP_MS {
            return Observed::Known(true);
        }

        let started_ms = to_log_time(log, started_ms);
        let mut logs = self.logs.lock();
        let previous = logs.remove(alias).filter(|(path, _)| path == log).map(|(_, cursor)| cursor);
        match advance_cursor(previous, process, started_ms, log) {
            Ok(cursor) => {
                let has_started = if cursor.has_marker {
                    Observed::Known(true)
                } else if cursor.has_unread {
                    Observed::Unknown(format!("`{}` is still being read", log.display()))
                } else if cursor.covers_start {
                    Observed::Known(false)
                } else {
                    Observed::Unknown(format!(
                        "`{}` does not reach back to the start of the process",
                        log.display()
                    ))
                };
                logs.insert(alias.clone(), (log.to_owned(), cursor));
                has_started
            }
            Err(error) => Observed::Unknown(format!("`{}` cannot be read: {error}", log.display())),
        }
    }
}

/// Whether a marker was written to a log after a position, for the step that starts a node. A file
/// that was rotated or truncated since is read from its beginning.
pub fn has_marker_since(log: &Path, since: Option<LogPosition>) -> std::io::Result<bool> {
    let mut has_marker = false;
    let partial_line = read_since(log, since, &mut |line| {
        has_marker = is_marker(line);
        has_marker
    })?;
    Ok(has_marker || is_marker(&partial_line))
}

/// Whether a responsive node logs somewhere other than this file: to standard output, or to
/// `/dev/null`. Every node logs when it starts.
pub fn is_logging_elsewhere(log: &Path, process: &ProcessIdentity) -> bool {
    if std::fs::metadata(log).is_ok_and(|metadata| !metadata.is_file()) {
        return true;
    }
    let Some(started) = started_ms(process) else { return false };
    let now = i64::try_from(grayfin_proto::util::clock::wall_ms()).unwrap_or(i64::MAX);
    // The process may have just started, or the log may be rotating.
    if now.saturating_sub(started) <= SILENT_MS {
        return false;
    }

    match mtime_ms(log) {
        None => !log.exists(),
        Some(written_ms) if written_ms + TICK_SLACK_MS < started => true,
        // A last write around the start may be the previous process's, so check the open files.
        Some(written_ms) => {
            written_ms <= started + TICK_SLACK_MS && !has_file_open(process.pid, log)
        }
    }
}

/// Whether a process has a file open; also true if that cannot be determined.
fn has_file_open(pid: u32, file: &Path) -> bool {
    let Ok(position) = LogPosition::end_of(file) else { return true };
    let Ok(descriptors) = std::fs::read_dir(process::proc_path(pid, "fd")) else { return true };
    let file_id = |path: &Path| LogPosition::end_of(path).ok().flatten().map(|it| it.file);
    let expected_id = position.map(|it| it.file);
    expected_id.is_some()
        && descriptors.flatten().any(|entry| file_id(&entry.path()) == expected_id)
}

/// Whether anything was written to a log after a position. An empty rotated log does not count.
pub fn has_grown(log: &Path, since: Option<LogPosition>) -> std::io::Result<bool> {
    let Some(end) = LogPosition::end_of(log)? else { return Ok(false) };
    Ok(match since {
        Some(previous) if previous.file == end.file => end.bytes != previous.bytes,
        Some(_) | None => end.bytes > 0,
    })
}

/// Passes each complete line after a position to `on_line`, until it returns true. Returns the
/// unfinished last line.
fn read_since(
    log: &Path,
    since: Option<LogPosition>,
    on_line: &mut dyn FnMut(&str) -> bool,
) -> std::io::Result<String> {
    let Some(end) = LogPosition::end_of(log)? else { return Ok(String::new()) };
    let from = since.filter(|p| p.file == end.file && p.bytes <= end.bytes).map_or(0, |p| p.bytes);
    let mut partial_line = Vec::new();
    read_lines(&mut open_file(log)?, from, end.bytes, &mut partial_line, on_line)?;
    Ok(String::from_utf8_lossy(&partial_line).into_owned())
}

/// Searches the log for the start marker of a process, continuing from the `previous` cursor.
fn advance_cursor(
    previous: Option<LogCursor>,
    process: &ProcessIdentity,
    started_ms: i64,
    log: &Path,
) -> std::io::Result<LogCursor> {
    let end = LogPosition::end_of(log)?.ok_or(std::io::ErrorKind::NotFound)?;
    let is_same_file =
        |cursor: &LogCursor| cursor.position.file == end.file && cursor.position.bytes <= end.bytes;
    let is_same_process = |cursor: &LogCursor| cursor.is_for_process(process);
    let was_followed =
        previous.as_ref().is_some_and(|cursor| is_same_process(cursor) || is_same_file(cursor));
    let was_caught_up =
        previous.as_ref().is_some_and(|cursor| is_same_process(cursor) && !cursor.has_unread);

    let mut file = open_file(log)?;
    let mut cursor = match previous {
        Some(cursor) if is_same_process(&cursor) && is_same_file(&cursor) => cursor,
        // The log was rotated. Read the new file from its start, and search the archives too,
        // because the end of the old file may not have been read yet.
        Some(cursor) if is_same_process(&cursor) => LogCursor {
            position: LogPosition { file: end.file, bytes: 0 },
            partial_line: Vec::new(),
            has_marker: cursor.has_marker
                || search_archives(log, started_ms, SCAN_BYTES_MAX)?.has_marker,
            ..cursor
        },
        // A new process, and the log was followed before it started: all new lines may be its own.
        Some(cursor) if is_same_file(&cursor) => {
            new_cursor(process, LogPosition { file: end.file, bytes: cursor.position.bytes }, true)
        }
        Some(_) | None => {
            let archive_scan = search_archives(log, started_ms, SCAN_BYTES_MAX)?;
            let (from, reaches_back) = find_start_offset(&mut file, end.bytes, started_ms)?;
            let position = LogPosition { file: end.file, bytes: from };
            let covers_start = archive_scan.covers_start || reaches_back;
            LogCursor {
                has_marker: archive_scan.has_marker,
                ..new_cursor(process, position, covers_start)
            }
        }
    };
    if cursor.has_marker {
        cursor.position = end;
        return Ok(cursor);
    }

    let is_own_marker = |line: &str| {
        if was_caught_up {
            is_marker(line)
        } else {
            is_current_marker(line, started_ms, was_followed)
        }
    };
    read_until_marker(&mut cursor, &mut file, end.bytes, is_own_marker)?;
    Ok(cursor)
}

/// Moves the cursor at most `SCAN_BYTES_MAX` ahead, and records in it whether a marker was found.
fn read_until_marker(
    cursor: &mut LogCursor,
    file: &mut File,
    file_len: u64,
    is_own_marker: impl Fn(&str) -> bool,
) -> std::io::Result<()> {
    let from = cursor.position.bytes;
    let to = file_len.min(from.saturating_add(SCAN_BYTES_MAX));
    read_lines(file, from, to, &mut cursor.partial_line, &mut |line| {
        cursor.has_marker = is_own_marker(line);
        cursor.has_marker
    })?;
    cursor.has_unread = to < file_len;
    cursor.position.bytes = to;
    Ok(())
}

/// Whether a line is the marker of a process that started at `started_ms`. A line without a
/// timestamp counts if it was appended while the process was followed.
fn is_current_marker(line: &str, started_ms: i64, was_followed: bool) -> bool {
    is_marker(line)
        && parse_timestamp_ms(line)
            .map_or(was_followed, |time_ms| time_ms + TICK_SLACK_MS >= started_ms)
}

fn new_cursor(process: &ProcessIdentity, position: LogPosition, covers_start: bool) -> LogCursor {
    LogCursor {
        pid: process.pid,
        start_ticks: process.start_ticks,
        position,
        has_marker: false,
        covers_start,
        has_unread: false,
        partial_line: Vec::new(),
    }
}

/// Both wordings of "start complete": since 2.00.11, and before.
pub const MARKERS: [&str; 2] =
    ["Job scheduler initialization completed", "Job schedule initialized successfully"];
/// Bytes per read.
const BLOCK: usize = 64 * 1024;
/// A longer line is truncated: its beginning holds timestamp and marker.
const LINE_MAX: usize = 4096;
/// `2023-10-13`.
const DATE: usize = 10;
/// Time zones differ by a multiple of this.
const QUARTER_MS: i64 = 15 * 60 * 1000;
/// The largest difference between two time zones.
const TIME_ZONE_SLACK_MS: i64 = 26 * 60 * 60 * 1000;
/// The longest delay between a line's timestamp and its write to the file.
const WRITTEN_MS: i64 = 10_000;

fn is_marker(line: &str) -> bool {
    MARKERS.iter().any(|marker| line.contains(marker))
}

/// Reads the local time that a line begins with, in milliseconds since 1970: `2023-10-13
/// 09:52:30.007743`, from newer servers with nanoseconds and a thread behind them
/// (`….108123000,cef1`).
fn parse_timestamp_ms(line: &str) -> Option<i64> {
    let date = line.get(..DATE)?.replace('.', "-");
    let time = line.get(DATE..)?.trim_start_matches([' ', 'T']);
    let end = time.find(|c: char| !c.is_ascii_digit() && !matches!(c, ':' | '.'));
    let time = time.get(..end.unwrap_or(time.len()))?;
    let moment: DateTime = format!("{date}T{time}").parse().ok()?;
    Some(moment.to_zoned_datetime(TimeZone::system()).ok()?.timestamp().as_millisecond())
}

/// How far a log's timestamps are behind ours, if its node has its own time zone. `written_ms` is
/// the file's mtime, `last_ms` the timestamp of its last line. A difference that is no time zone
/// offset counts as 0.
fn zone_offset_ms(written_ms: i64, last_ms: i64) -> i64 {
    // The file system's clock may be a few milliseconds behind.
    let difference_ms = written_ms.saturating_sub(last_ms).saturating_add(TICK_SLACK_MS);
    let offset_ms = difference_ms.div_euclid(QUARTER_MS).saturating_mul(QUARTER_MS);
    if difference_ms - offset_ms <= WRITTEN_MS
        && (-TIME_ZONE_SLACK_MS..=TIME_ZONE_SLACK_MS).contains(&offset_ms)
    {
        offset_ms
    } else {
        0
    }
}

/// Reads bytes `from` to `to` and passes each complete line to `on_line`, until it returns true.
/// `partial_line` carries the unfinished line.
fn read_lines(
    file: &mut File,
    from: u64,
    to: u64,
    partial_line: &mut Vec<u8>,
    on_line: &mut dyn FnMut(&str) -> bool,
) -> std::io::Result<()> {
    file.seek(SeekFrom::Start(from))?;
    let mut reader = file.take(to.saturating_sub(from));
    let mut block = vec![0; BLOCK.min(usize::try_from(to.saturating_sub(from)).unwrap_or(BLOCK))];

    loop {
        let count = reader.read(&mut block)?;
        let Some(bytes) = block.get(..count).filter(|bytes| !bytes.is_empty()) else {
            return Ok(());
        };
        for part in bytes.split_inclusive(|byte| *byte == b'\n') {
            let room = LINE_MAX.saturating_sub(partial_line.len());
            partial_line.extend(part.iter().take(room));
            if part.ends_with(b"\n") {
                // A line that was cut inside a character would be taken for another encoding.
                while partial_line.pop_if(|byte| !byte.is_ascii()).is_some() {}
                let should_stop = on_line(&documents::decode(partial_line).text);
                partial_line.clear();
                if should_stop {
                    return Ok(());
                }
            }
        }
    }
}

// Finds the start of a process in its logs, for a host agent that starts later.
//
// A controller may have been up for months, with its marker a gigabyte back or in an archive: a
// full log is renamed to `<date><number><name>` (`20181109000controller.log`).

/// Finds an offset before which no line is from a process that started at `started_ms`, and whether
/// the log reaches back to that start. Lines are in time order, so a binary search reads only a few
/// blocks.
fn find_start_offset(
    log: &mut File,
    log_len: u64,
    started_ms: i64,
) -> std::io::Result<(u64, bool)> {
    let block = u64::try_from(BLOCK).unwrap_or(u64::MAX);
    let mut first_timestamp =
        |from: u64| read_first_timestamp(log, from, log_len.min(from.saturating_add(block)));
    let reaches_back =
        first_timestamp(0)?.is_some_and(|time_ms| time_ms <= started_ms + TICK_SLACK_MS);

    let (mut low, mut high) = (0, log_len);
    while high - low > block {
        let middle = low + (high - low) / 2;
        if first_timestamp(middle)?.is_some_and(|time_ms| time_ms + TICK_SLACK_MS < started_ms) {
            low = middle;
        } else {
            high = middle;
        }
    }
    Ok((low, reaches_back))
}

/// The time, in milliseconds, of the first whole line that has one in bytes `from` to `to`.
fn read_first_timestamp(log: &mut File, from: u64, to: u64) -> std::io::Result<Option<i64>> {
    let mut timestamp = None;
    let mut is_whole_line = from == 0;
    let mut partial_line = Vec::new();
    read_lines(log, from, to, &mut partial_line, &mut |line| {
        // A partial first line has no timestamp of its own.
        if is_whole_line {
            timestamp = parse_timestamp_ms(line);
        }
        is_whole_line = true;
        timestamp.is_some()
    })?;
    Ok(timestamp)
}

/// The result of searching a log's archives for the marker of a process.
#[derive(Debug, Default)]
struct ArchiveScan {
    /// The marker was found.
    has_marker: bool,
    /// The archives reach back to the start of the process.
    covers_start: bool,
}

/// Searches the archives that were written since a process started, oldest first.
fn search_archives(log: &Path, started_ms: i64, bytes_max: u64) -> std::io::Result<ArchiveScan> {
    let mut scan = ArchiveScan::default();
    for path in list_archives(log, started_ms)? {
        let mut file = open_file(&path)?;
        let file_len = file.metadata()?.len();
        let (from, reaches_back) = find_start_offset(&mut file, file_len, started_ms)?;
        scan.covers_start |= reaches_back;

        let to = file_len.min(from.saturating_add(bytes_max));
        read_lines(&mut file, from, to, &mut Vec::new(), &mut |line| {
            scan.has_marker = is_current_marker(line, started_ms, false);
            scan.has_marker
        })?;
        if scan.has_marker {
            break;
        }
        // The marker may be in what was not read.
        scan.covers_start &= to == file_len;
    }
    Ok(scan)
}

/// Lists the rotated logs that may have been written since `started_ms`, oldest first.
fn list_archives(log: &Path, started_ms: i64) -> std::io::Result<Vec<PathBuf>> {
    let (Some(folder), Some(name)) = (log.parent(), log.file_name().and_then(|n| n.to_str()))
    else {
        return Ok(Vec::new());
    };

    let mut archives = Vec::new();
    for entry in std::fs::read_dir(folder)?.flatten() {
        let entry_name = entry.file_name().to_string_lossy().into_owned();
        let is_archive = entry_name
            .strip_suffix(name)
            .is_some_and(|prefix| !prefix.is_empty() && prefix.bytes().all(|b| b.is_ascii_digit()));
        let mtime = entry.metadata().and_then(|m| m.modified()).ok();
        let mtime = mtime.and_then(|time| jiff::Timestamp::try_from(time).ok());
        // The start is in the log's clock, perhaps in another time zone.
        let is_recent =
            mtime.is_some_and(|time| time.as_millisecond() + TIME_ZONE_SLACK_MS >= started_ms);
        if is_archive && is_recent {
            archives.push(entry.path());
        }
    }

    // The names begin with a date and a number, so they sort chronologically.
    archives.sort();
    Ok(archives)
}

#[cfg(test)]
mod tests;
