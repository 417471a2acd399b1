//! Node logs: the last error or line of a node, and the marker that shows that a controller has started.

use std::{
    collections::HashMap,
    fmt,
    fs::File,
    io::{Read, Seek, SeekFrom},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::SystemTime,
};

use grayfin_proto::documents;
use grayfin_types::{NodeAlias, host::ProcessIdentity, reason::Observed, text::quoted};
use jiff::{civil::DateTime, tz::TimeZone};
use parking_lot::Mutex;

use crate::{files::open_file, host::started_ms, process};

// The last lines of a node's log, with secrets redacted.
//
// An operator who reads that a node did not start should not have to search for the reason on another machine. But logs
// quote scripts and settings, and messages go to operators, events and other logs.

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
/// Phrases after such a word that show that no secret follows: they explain why an account cannot start a node.
const SPOKEN_OF: [&str; 6] =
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

/// Returns the last error that a node logged since `since_ms` (Unix milliseconds). Without a start time, the last lines
/// before it fell silent count. After a clean stop, returns the shutdown line.
pub fn last_error(log: &Path, since_ms: Option<i64>) -> Option<LogLine> {
    let text = read_tail(log)?;
    let lines = non_blank_lines(&text);
    let since_ms = since_ms.map(|at| to_log_time(log, at));
    let since_ms = since_ms.or_else(|| Some(last_timestamp(&lines)? - NEAR_END_MS));

    let line = match lines.split_last()? {
        (last, before) if is_shutdown(last) => {
            let end_ms = last_timestamp(&lines);
            if !is_since(end_ms, since_ms) {
                return None;
            }
            find_start_error(before, since_ms).unwrap_or(last)
        }
        _ => find_last_error(&lines).filter(|(at, _)| is_since(*at, since_ms))?.1,
    };
    Some(quote_line(log, line))
}

/// Returns the error that a process exited with: one of its own, and near the end of its log.
pub fn last_exit_error(log: &Path, started_ms: Option<i64>) -> Option<LogLine> {
    let near_end = last_error(log, None)?;
    // The last start may be later than that of the last process that was seen.
    last_error(log, started_ms).map(|_| near_end)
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
        find_last_error(&lines).and_then(|(at, _)| at)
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

/// The cause of a failed start, in the lines before a shutdown line. `None` if the process had started, or was stopped.
pub(crate) fn find_start_error<'a>(lines: &[&'a str], since_ms: Option<i64>) -> Option<&'a str> {
    let since_ms = since_ms.or_else(|| Some(last_timestamp(lines)? - NEAR_END_MS));
    let is_own = |line: &&str| !is_shutdown(line) && is_since(parse_timestamp_ms(line), since_ms);
    let mut own_lines = lines.iter().copied().rev().take_while(is_own);

    let is_clean_stop = own_lines.clone().any(|line| is_marker(line) || line.contains(SIGNAL));
    own_lines.find(|line| !is_clean_stop && is_error(line))
}

/// Returns the last line that a node logged since `since_ms`: what it is doing.
pub fn last_line(log: &Path, since_ms: Option<i64>) -> Option<LogLine> {
    let text = read_tail(log)?;
    let lines = non_blank_lines(&text);
    let line = lines.last()?;
    let since_ms = since_ms.map(|at| to_log_time(log, at));
    is_since(last_timestamp(&lines), since_ms).then(|| quote_line(log, line))
}

/// A file's mtime in Unix milliseconds.
pub fn mtime_ms(file: &Path) -> Option<i64> {
    let written = std::fs::metadata(file).ok()?.modified().ok()?;
    i64::try_from(written.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_millis()).ok()
}

/// Converts a time to the log's clock: the node may have its own time zone.
pub fn to_log_time(log: &Path, moment_ms: i64) -> i64 {
    let last = read_tail(log).and_then(|text| last_timestamp(&non_blank_lines(&text)));
    let behind = mtime_ms(log).zip(last).map(|(at, last)| zone_offset_ms(at, last));
    moment_ms.saturating_sub(behind.unwrap_or_default())
}

/// The last error of the newest process, with its time.
fn find_last_error<'a>(lines: &[&'a str]) -> Option<(Option<i64>, &'a str)> {
    let at = lines.iter().rposition(|line| is_error(line))?;
    // What precedes a clean shutdown is from an earlier process.
    if lines.get(at..)?.iter().any(|line| is_shutdown(line)) {
        return None;
    }
    Some((last_timestamp(lines.get(..=at)?), lines.get(at).copied()?))
}

/// The last timestamp in these lines: a stack trace has that of the line above it.
fn last_timestamp(lines: &[&str]) -> Option<i64> {
    lines.iter().rev().find_map(|line| parse_timestamp_ms(line))
}

/// Lines without a time are judged by the file as a whole.
fn is_since(at: Option<i64>, since_ms: Option<i64>) -> bool {
    let (Some(at), Some(since)) = (at, since_ms) else { return true };
    at.saturating_add(FILE_SLACK_MS) >= since
}

/// Reads the end of a log, starting at a line boundary.
fn read_tail(log: &Path) -> Option<String> {
    let mut file = open_file(log).ok()?;
    let metadata = file.metadata().ok().filter(std::fs::Metadata::is_file)?;
    let from = metadata.len().saturating_sub(TAIL_BYTES);
    file.seek(SeekFrom::Start(from)).ok()?;
    let mut bytes = Vec::new();
    file.take(TAIL_BYTES).read_to_end(&mut bytes).ok()?;
    let text = documents::decode(&bytes).text;
    if from == 0 {
        return Some(text);
    }
    text.split_once('\n').map(|(_, rest)| rest.to_owned())
}

fn non_blank_lines(text: &str) -> Vec<&str> {
    text.lines().filter(|line| !line.trim().is_empty()).collect()
}

fn quote_line(log: &Path, line: &str) -> LogLine {
    let plain: String = line.chars().filter(|letter| !letter.is_control()).collect();
    let masked = redact_secrets(plain.trim());
    let mut line: String = masked.chars().take(SHOWN_MAX).collect();
    if line.len() < masked.len() {
        line.push('…');
    }
    LogLine { file: log.to_path_buf(), line }
}

/// Truncates a line where a secret may begin. The rest may be useful, but the end of a secret cannot be detected.
pub fn redact_secrets(line: &str) -> String {
    // The same length in bytes as the line.
    let lower = line.to_ascii_lowercase();
    let words = SECRETS.iter().chain(&CALLS);
    let is_told = |end: &usize| {
        let rest = lower.get(*end..).unwrap_or_default().trim_start();
        !SPOKEN_OF.iter().any(|words| rest.starts_with(words))
    };
    let words = words
        .filter_map(|word| lower.match_indices(word).map(|(at, _)| at + word.len()).find(is_told));
    // `https://user:password@host`
    let address = lower.find("://").filter(|at| {
        let rest = lower.get(at + 3..).unwrap_or_default();
        rest.split([' ', '/']).next().is_some_and(|host| host.contains('@'))
    });
    match words.chain(address.map(|at| at + 3)).min().and_then(|at| line.get(..at)) {
        Some(shown) if shown.len() < line.len() => format!("{shown} (the rest is hidden)"),
        Some(_) | None => line.to_owned(),
    }
}

// The start marker in a controller's log. The log is followed by inode and offset, so that each byte is read once.
//
// A marker counts only if the current process wrote it. Its timestamp is compared with the process's start; a line
// without one counts if it was appended while the process was being followed. A host agent that starts later searches
// the earlier output for the start (`past`).
//
// The process's start time is derived from the current clock, its lines carry the clock at the time of writing. If the
// clock was set forward in between, as after a boot, the lines seem older than the process. So anything appended since
// a scan of the same process belongs to it, whatever its timestamp.

/// The most bytes read in one scan, to keep probes cheap; the next scan continues.
const LOOK_BYTES: u64 = 64 << 20;
/// Slack between the kernel's tick count and the log's wall clock.
const TICK_SLACK_MS: i64 = 1000;
/// A process that has run this long has finished starting, even if the log of its start was removed or has wrong
/// timestamps. Nothing is read for it: its logs may have many gigabytes.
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
            Ok(m) => Ok(Some(Self { file: (m.dev(), m.ino()), bytes: m.size() })),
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
    found: bool,
    /// The log was followed from before this process started, or its lines reach back that far.
    complete: bool,
    /// There is unread data after the position.
    behind: bool,
    /// The last, unfinished line.
    rest: Vec<u8>,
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
    /// Searches for the start marker of a process. Blocks while it reads what was appended since the last scan; once
    /// the marker is found, nothing more is read.
    pub fn scan(&self, alias: &NodeAlias, process: &ProcessIdentity, log: &Path) -> Observed<bool> {
        if self.is_found(alias, process) {
            return Observed::Known(true);
        }
        let Some(started_ms) = started_ms(process) else {
            return Observed::Unknown("the start time of its process cannot be told".to_owned());
        };
        let now_ms = i64::try_from(grayfin_proto::clock::wall_ms()).unwrap_or(i64::MAX);
        self.scan_at(now_ms, alias, process, started_ms, log)
    }

    fn is_found(&self, alias: &NodeAlias, process: &ProcessIdentity) -> bool {
        let logs = self.logs.lock();
        logs.get(alias).is_some_and(|(_, follow)| follow.found && follow.is_for_process(process))
    }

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
        let before = logs.remove(alias).filter(|(path, _)| path == log).map(|(_, follow)| follow);
        match advance_cursor(before, process, started_ms, log) {
            Ok(follow) => {
                let answer = if follow.found {
                    Observed::Known(true)
                } else if follow.behind {
                    Observed::Unknown(format!("`{}` is still being read", log.display()))
                } else if follow.complete {
                    Observed::Known(false)
                } else {
                    Observed::Unknown(format!(
                        "`{}` does not reach back to the start of the process",
                        log.display()
                    ))
                };
                logs.insert(alias.clone(), (log.to_owned(), follow));
                answer
            }
            Err(error) => Observed::Unknown(format!("`{}` cannot be read: {error}", log.display())),
        }
    }
}

/// Whether a marker was written to a log after a position, for the step that starts a node. A file that was rotated or
/// truncated since is read from its beginning.
pub fn has_marker_since(log: &Path, since: Option<LogPosition>) -> std::io::Result<bool> {
    let mut found = false;
    let rest = read_since(log, since, &mut |line| {
        found = is_marker(line);
        found
    })?;
    Ok(found || is_marker(&rest))
}

/// Whether a responsive node logs somewhere other than this file: to standard output, or to `/dev/null`. Every node
/// logs when it starts.
pub fn is_logging_elsewhere(log: &Path, process: &ProcessIdentity) -> bool {
    if std::fs::metadata(log).is_ok_and(|found| !found.is_file()) {
        return true;
    }
    let Some(started) = started_ms(process) else { return false };
    let now = i64::try_from(grayfin_proto::clock::wall_ms()).unwrap_or(i64::MAX);
    // The process may have just started, or the log may be rotating.
    if now.saturating_sub(started) <= SILENT_MS {
        return false;
    }
    match mtime_ms(log) {
        None => !log.exists(),
        Some(at) if at + TICK_SLACK_MS < started => true,
        // The previous process may have written until the very end.
        Some(at) => at <= started + TICK_SLACK_MS && !has_file_open(process.pid, log),
    }
}

/// Whether a process has a file open; also true if that cannot be determined.
fn has_file_open(pid: u32, file: &Path) -> bool {
    let Ok(wanted) = LogPosition::end_of(file) else { return true };
    let Ok(open) = std::fs::read_dir(process::proc_path(pid, "fd")) else { return true };
    let is_it = |path: &Path| LogPosition::end_of(path).ok().flatten().map(|it| it.file);
    let wanted = wanted.map(|it| it.file);
    wanted.is_some() && open.flatten().any(|one| is_it(&one.path()) == wanted)
}

/// Whether anything was written to a log after a position. An empty rotated log does not count.
pub fn has_grown(log: &Path, since: Option<LogPosition>) -> std::io::Result<bool> {
    let Some(now) = LogPosition::end_of(log)? else { return Ok(false) };
    Ok(match since {
        Some(then) if then.file == now.file => now.bytes != then.bytes,
        Some(_) | None => now.bytes > 0,
    })
}

/// Whether a node is still running a startup script, judged by its log after a position. A failed script logs an error;
/// if that does not mention a script, the next stage of the start shows that it is over.
pub fn is_running_script(log: &Path, since: Option<LogPosition>) -> std::io::Result<bool> {
    let mut runs = false;
    let has_failed = |line: &str| line.contains("<ERROR>") && line.contains(" script");
    read_since(log, since, &mut |line| {
        if SCRIPT_BEGINS.iter().any(|words| line.contains(words)) {
            runs = true;
        } else if line.contains(SCRIPT_ENDS) || has_failed(line) || is_marker(line) {
            runs = false;
        }
        false
    })?;
    Ok(runs)
}

/// Passes each complete line after a position to `each`, until it returns true. Returns the unfinished last line.
fn read_since(
    log: &Path,
    since: Option<LogPosition>,
    each: &mut dyn FnMut(&str) -> bool,
) -> std::io::Result<String> {
    let Some(now) = LogPosition::end_of(log)? else { return Ok(String::new()) };
    let from = since.filter(|p| p.file == now.file && p.bytes <= now.bytes).map_or(0, |p| p.bytes);
    let mut rest = Vec::new();
    read_lines(&mut open_file(log)?, from, now.bytes, &mut rest, each)?;
    Ok(String::from_utf8_lossy(&rest).into_owned())
}

/// Reads the new part of the log.
fn advance_cursor(
    before: Option<LogCursor>,
    process: &ProcessIdentity,
    started_ms: i64,
    log: &Path,
) -> std::io::Result<LogCursor> {
    let now = LogPosition::end_of(log)?.ok_or(std::io::ErrorKind::NotFound)?;
    let same_file =
        |follow: &LogCursor| follow.position.file == now.file && follow.position.bytes <= now.bytes;
    let same_process = |follow: &LogCursor| follow.is_for_process(process);
    let followed = before.as_ref().is_some_and(|follow| same_process(follow) || same_file(follow));
    let its_own = before.as_ref().is_some_and(|follow| same_process(follow) && !follow.behind);
    let mut file = open_file(log)?;
    let mut follow = match before {
        Some(follow) if same_process(&follow) && same_file(&follow) => follow,
        // Rotated under the same process: the new file begins with its lines, and the end of the old
        // one may not have been read yet.
        Some(follow) if same_process(&follow) => LogCursor {
            position: LogPosition { file: now.file, bytes: 0 },
            rest: Vec::new(),
            found: follow.found || search_archives(log, started_ms, LOOK_BYTES)?.found,
            ..follow
        },
        // A new process, and the log was followed before it started: all new lines may be its own.
        Some(follow) if same_file(&follow) => {
            new_cursor(process, LogPosition { file: now.file, bytes: follow.position.bytes }, true)
        }
        Some(_) | None => {
            let archived = search_archives(log, started_ms, LOOK_BYTES)?;
            let (from, reaches_back) = find_start_offset(&mut file, now.bytes, started_ms)?;
            let position = LogPosition { file: now.file, bytes: from };
            let complete = archived.reach_back || reaches_back;
            LogCursor { found: archived.found, ..new_cursor(process, position, complete) }
        }
    };
    if follow.found {
        follow.position = now;
        return Ok(follow);
    }
    let from = follow.position.bytes;
    let to = now.bytes.min(from.saturating_add(LOOK_BYTES));
    let mut rest = std::mem::take(&mut follow.rest);
    read_lines(&mut file, from, to, &mut rest, &mut |line| {
        follow.found =
            if its_own { is_marker(line) } else { is_current_marker(line, started_ms, followed) };
        follow.found
    })?;
    follow.rest = rest;
    follow.behind = to < now.bytes;
    follow.position = LogPosition { file: now.file, bytes: to };
    Ok(follow)
}

/// Whether a line is the marker of a process that started at `started_ms`. A line without a timestamp counts if it was
/// appended while the process was followed.
fn is_current_marker(line: &str, started_ms: i64, followed: bool) -> bool {
    is_marker(line)
        && parse_timestamp_ms(line).map_or(followed, |at| at + TICK_SLACK_MS >= started_ms)
}

fn new_cursor(process: &ProcessIdentity, position: LogPosition, complete: bool) -> LogCursor {
    LogCursor {
        pid: process.pid,
        start_ticks: process.start_ticks,
        position,
        found: false,
        complete,
        behind: false,
        rest: Vec::new(),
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
const ZONES_MS: i64 = 26 * 60 * 60 * 1000;
/// The longest delay between a line's timestamp and its write to the file.
const WRITTEN_MS: i64 = 10_000;

fn is_marker(line: &str) -> bool {
    MARKERS.iter().any(|marker| line.contains(marker))
}

/// Reads the local time that a line begins with, in milliseconds since 1970: `2023-10-13 09:52:30.007743`,
/// from newer servers with nanoseconds and a thread behind them (`….108123000,cef1`).
fn parse_timestamp_ms(line: &str) -> Option<i64> {
    let date = line.get(..DATE)?.replace('.', "-");
    let clock = line.get(DATE..)?.trim_start_matches([' ', 'T']);
    let end = clock.find(|c: char| !c.is_ascii_digit() && !matches!(c, ':' | '.'));
    let clock = clock.get(..end.unwrap_or(clock.len()))?;
    let moment: DateTime = format!("{date}T{clock}").parse().ok()?;
    Some(moment.to_zoned(TimeZone::system()).ok()?.timestamp().as_millisecond())
}

/// How far a log's timestamps are behind ours, if its node has its own time zone. `written_ms` is the file's mtime,
/// `last_ms` the timestamp of its last line. A difference that is no time zone offset counts as 0.
fn zone_offset_ms(written_ms: i64, last_ms: i64) -> i64 {
    // The file system's clock may be a few milliseconds behind.
    let apart = written_ms.saturating_sub(last_ms).saturating_add(TICK_SLACK_MS);
    let zones = apart.div_euclid(QUARTER_MS).saturating_mul(QUARTER_MS);
    if apart - zones <= WRITTEN_MS && (-ZONES_MS..=ZONES_MS).contains(&zones) { zones } else { 0 }
}

/// Reads bytes `from` to `to` and passes each complete line to `each`, until it returns true. `rest` carries the
/// unfinished line.
fn read_lines(
    file: &mut File,
    from: u64,
    to: u64,
    rest: &mut Vec<u8>,
    each: &mut dyn FnMut(&str) -> bool,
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
            let room = LINE_MAX.saturating_sub(rest.len());
            rest.extend(part.iter().take(room));
            if part.ends_with(b"\n") {
                let enough = each(&String::from_utf8_lossy(rest));
                rest.clear();
                if enough {
                    return Ok(());
                }
            }
        }
    }
}

// Finds the start of a process in its logs, for a host agent that starts later.
//
// A controller may have been up for months, with its marker a gigabyte back or in an archive: a full log is renamed to
// `<date><number><name>` (`20181109000controller.log`).

/// Finds an offset before which no line is from a process that started at `started_ms`, and whether the log reaches
/// back to that start. Lines are in time order, so a binary search reads only a few blocks.
fn find_start_offset(log: &mut File, bytes: u64, started_ms: i64) -> std::io::Result<(u64, bool)> {
    let block = u64::try_from(BLOCK).unwrap_or(u64::MAX);
    let mut first_time = |from: u64| {
        let mut found = None;
        let (mut whole, mut rest) = (from == 0, Vec::new());
        read_lines(log, from, bytes.min(from.saturating_add(block)), &mut rest, &mut |line| {
            // A partial first line has no timestamp of its own.
            if std::mem::replace(&mut whole, true) {
                found = parse_timestamp_ms(line);
            }
            found.is_some()
        })?;
        Ok::<_, std::io::Error>(found)
    };
    let reaches_back = first_time(0)?.is_some_and(|at| at <= started_ms + TICK_SLACK_MS);
    let (mut low, mut high) = (0, bytes);
    while high - low > block {
        let middle = low + (high - low) / 2;
        if first_time(middle)?.is_some_and(|at| at + TICK_SLACK_MS < started_ms) {
            low = middle;
        } else {
            high = middle;
        }
    }
    Ok((low, reaches_back))
}

/// The result of searching a log's archives for the marker of a process.
#[derive(Debug, Default)]
struct ArchiveScan {
    /// The marker was found.
    found: bool,
    /// The archives reach back to the start of the process.
    reach_back: bool,
}

/// Searches the archives that were written since a process started, oldest first.
fn search_archives(log: &Path, started_ms: i64, bytes_max: u64) -> std::io::Result<ArchiveScan> {
    let mut seen = ArchiveScan::default();
    for path in list_archives(log, started_ms)? {
        let mut file = open_file(&path)?;
        let bytes = file.metadata()?.len();
        let (from, reaches_back) = find_start_offset(&mut file, bytes, started_ms)?;
        seen.reach_back |= reaches_back;
        let to = bytes.min(from.saturating_add(bytes_max));
        read_lines(&mut file, from, to, &mut Vec::new(), &mut |line| {
            seen.found = is_current_marker(line, started_ms, false);
            seen.found
        })?;
        if seen.found {
            break;
        }
        // The marker may be in what was not read.
        seen.reach_back &= to == bytes;
    }
    Ok(seen)
}

fn list_archives(log: &Path, started_ms: i64) -> std::io::Result<Vec<PathBuf>> {
    let (Some(folder), Some(name)) = (log.parent(), log.file_name().and_then(|n| n.to_str()))
    else {
        return Ok(Vec::new());
    };
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder)?.flatten() {
        let other = entry.file_name().to_string_lossy().into_owned();
        let numbered = other
            .strip_suffix(name)
            .is_some_and(|front| !front.is_empty() && front.bytes().all(|b| b.is_ascii_digit()));
        let written = entry.metadata().and_then(|m| m.modified()).ok();
        let written = written.and_then(|at| jiff::Timestamp::try_from(at).ok());
        // The start is in the log's clock, perhaps in another time zone.
        let since = written.is_some_and(|at| at.as_millisecond() + ZONES_MS >= started_ms);
        if numbered && since {
            found.push(entry.path());
        }
    }
    // Date and number: names are in the order of time.
    found.sort();
    Ok(found)
}

#[cfg(test)]
mod tests;
