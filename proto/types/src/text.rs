//! Formats amounts and durations for people, and handles the text that they type.

use std::{fmt, time::Duration};

use serde::{Deserialize, Serialize};

use crate::FOREIGN_MAX;

/// Truncates foreign text to [`FOREIGN_MAX`] bytes for an error.
pub fn truncate_foreign(text: &str) -> std::borrow::Cow<'_, str> {
    ellipsize(text, FOREIGN_MAX)
}

/// Keeps at most `bytes` of a text, and marks a cut with an ellipsis.
pub fn ellipsize(text: &str, bytes: usize) -> std::borrow::Cow<'_, str> {
    if text.len() <= bytes {
        return text.into();
    }
    let head = text.get(..text.floor_char_boundary(bytes)).unwrap_or_default();
    format!("{head}…").into()
}

/// Marks text that is not Grayfin's, such as an operator's reason or a program's output, so that it
/// is never translated. Each line stands in `«…»`, with an inner `»` doubled. Empty text stays
/// empty.
pub fn quoted(text: &str) -> String {
    let lines: Vec<String> =
        text.lines().map(|line| format!("«{}»", line.replace('»', "»»"))).collect();
    lines.join("\n")
}

/// Who has decided something, and why.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attribution {
    pub by: String,
    /// As it was typed. It may be empty.
    pub reason: String,
}

impl fmt::Display for Attribution {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { by, reason } = self;
        if reason.is_empty() { f.write_str(by) } else { write!(f, "{by}: {}", quoted(reason)) }
    }
}

/// Up to this length a time and its limit are both written in seconds: `6 of 16 s`.
const SECONDS_MAX_MS: u64 = 120_000;

pub fn format_bytes(count: u64) -> String {
    let (number, unit) = scale_bytes(count);
    format!("{number} {unit}")
}

/// Formats a number with thousands separators.
pub fn format_count(number: u64) -> String {
    let digits = number.to_string();
    let mut formatted = String::with_capacity(digits.len() + digits.len() / 3);
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            formatted.push(',');
        }
        formatted.push(digit);
    }
    formatted
}

/// Formats a noun with its number: `1 host`, `3 hosts`.
pub fn pluralize(number: usize, noun: &str) -> String {
    let ending = if number == 1 { "" } else { "s" };
    format!("{number} {noun}{ending}")
}

/// `unit` is `bytes`, `ms` or a plural noun; a total of 0 means unknown.
pub fn format_progress(done: u64, total: u64, unit: &str) -> String {
    // A step reads and writes in several passes: once it exceeds its total, the total counts as
    // unknown.
    let total = if done > total { 0 } else { total };
    match (unit, total) {
        ("ms", 0) => format_duration(done),
        ("ms", _) => format_time_progress(done, total),
        ("bytes", 0) => format_bytes(done),
        ("bytes", _) => {
            let (number, unit) = scale_bytes(done);
            let (total_number, total_unit) = scale_bytes(total);
            let unit = if unit == total_unit { String::new() } else { format!(" {unit}") };
            format!("{number}{unit} of {total_number} {total_unit}")
        }
        (_, 0) => format!("{} {unit}", format_count(done)),
        (_, _) => format!("{} of {} {unit}", format_count(done), format_count(total)),
    }
}

/// Formats the elapsed part of a total time.
pub fn format_time_progress(done_ms: u64, total_ms: u64) -> String {
    let done_ms = done_ms.min(total_ms);
    if total_ms > SECONDS_MAX_MS {
        return format!("{} of {}", format_duration(done_ms), format_duration(total_ms));
    }
    // Tenths of a second for short totals.
    let seconds = |ms: u64| {
        if total_ms < 10_000 {
            format!("{}.{}", ms / 1_000, ms % 1_000 / 100)
        } else {
            (ms / 1_000).to_string()
        }
    };
    format!("{} of {} s", seconds(done_ms), seconds(total_ms))
}

/// Formats an estimated duration coarsely, so that nobody takes it for a promise.
pub fn format_estimate(ms: u64) -> String {
    let minutes = ms.div_ceil(60_000);
    match minutes {
        0 | 1 => "1 min".to_owned(),
        2..60 => format!("{minutes} min"),
        _ => format!("{} h {} min", minutes / 60, minutes % 60),
    }
}

fn scale_bytes(count: u64) -> (String, &'static str) {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    let mut unit = 0;
    let mut scale: u64 = 1;
    while unit + 1 < UNITS.len() && count / scale >= 1024 {
        scale *= 1024;
        unit += 1;
    }

    let name = UNITS.get(unit).copied().unwrap_or("TiB");
    if scale == 1 {
        return (count.to_string(), name);
    }
    let tenths = u128::from(count) * 10 / u128::from(scale);
    (format!("{}.{}", tenths / 10, tenths % 10), name)
}

/// Whole milliseconds, saturating at the largest number.
pub fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

pub fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// Formats a time, given in milliseconds since 1970, where the reader's time zone is unknown.
pub fn format_utc(at_ms: u64) -> String {
    let at = i64::try_from(at_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    at.unwrap_or(jiff::Timestamp::MAX).strftime("%Y-%m-%dT%H:%MZ").to_string()
}

/// Formats a latency given in microseconds.
pub fn format_latency(us: u64) -> String {
    match us {
        0..10_000 => format!("{}.{} ms", us / 1_000, us % 1_000 / 100),
        10_000..1_000_000 => format!("{} ms", us / 1_000),
        _ => format_duration(us / 1_000),
    }
}

/// Formats a duration given in milliseconds.
pub fn format_duration(ms: u64) -> String {
    let seconds = ms / 1_000;
    match seconds {
        0 if ms < 100 => format!("{ms} ms"),
        0..=9 => format!("{}.{} s", seconds, ms % 1_000 / 100),
        10..=59 => format!("{seconds} s"),
        60..=3_599 => format!("{}m {:02}s", seconds / 60, seconds % 60),
        _ => format!("{}h {:02}m", seconds / 3_600, seconds % 3_600 / 60),
    }
}

// Lookalikes of the ASCII characters in a command: a Chinese keyboard produces them, and chat
// clients and word processors substitute them.

/// The intended ASCII character, if `letter` is a lookalike.
fn ascii_equivalent(letter: char) -> Option<char> {
    Some(match letter {
        '“' | '”' | '„' => '"',
        '‘' | '’' => '\'',
        '–' | '—' | '−' => '-',
        '。' => '.',
        '【' => '[',
        '】' => ']',
        '\u{a0}' | '\u{3000}' => ' ',
        '\u{ff01}'..='\u{ff5e}' => char::from_u32(u32::from(letter) - 0xfee0)?,
        _ => return None,
    })
}

/// Replaces lookalike characters with their ASCII equivalents.
pub fn replace_lookalikes(text: &str) -> String {
    text.chars().map(|letter| ascii_equivalent(letter).unwrap_or(letter)).collect()
}

/// A message that names the first lookalike character of a text, if there is one.
pub fn lookalike_hint(text: &str) -> Option<String> {
    let (letter, ascii) =
        text.chars().find_map(|letter| Some((letter, ascii_equivalent(letter)?)))?;
    Some(if ascii == ' ' {
        "one of the spaces is another letter that looks like one: type it anew".to_owned()
    } else {
        format!("`{letter}` is not `{ascii}`: type it anew")
    })
}

/// The lookalike hint for a line of a configuration, to append to its error; empty if the line has
/// no lookalike. Lines count from 1, and comments are ignored.
pub fn line_lookalike_hint(text: &str, line: usize) -> String {
    let line = text.lines().nth(line.saturating_sub(1)).unwrap_or_default();
    let why = lookalike_hint(line.split('#').next().unwrap_or_default());
    why.map_or_else(String::new, |why| format!("; {why}"))
}

/// Quotes a word for a shell, if needed. Names that others chose may contain metacharacters.
pub fn shell_quote(word: &str) -> String {
    let is_plain = |letter: char| letter.is_alphanumeric() || "/._-+:,@%=".contains(letter);
    if !word.is_empty() && word.chars().all(is_plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// Lists names, separated by commas.
pub fn join_names(names: impl IntoIterator<Item: ToString>) -> String {
    Vec::from_iter(names.into_iter().map(|name| name.to_string())).join(", ")
}
