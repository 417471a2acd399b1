//! Wraps and sanitizes text for a terminal.

use std::{
    borrow::Cow,
    io::{self, IsTerminal, Write},
    os::fd::AsFd,
};

use grayfin_language::translate;
use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

/// A narrower terminal is treated as having no known width.
const COLUMNS_MIN: usize = 40;

/// Characters that must not begin a line of Chinese.
const CLOSING: &str = "，。、；：！？）》」』】”’";

/// Characters that must not end a line of Chinese.
const OPENING: &str = "（《「『【“‘";

/// The width in columns, if `stream` is a terminal.
pub fn terminal_width(stream: impl AsFd + IsTerminal) -> Option<usize> {
    let size = if stream.is_terminal() { rustix::termios::tcgetwinsize(stream).ok() } else { None };
    size.map(|size| usize::from(size.ws_col)).filter(|columns| *columns >= COLUMNS_MIN)
}

/// Prepares a text for stderr: translated, free of control characters, and wrapped if stderr is a
/// terminal.
pub fn format_for_stderr(text: &str) -> String {
    format_for_display(text, terminal_width(io::stderr()))
}

/// Prepares a text for stdout: translated, free of control characters, and wrapped if stdout is a
/// terminal.
pub fn format_for_stdout(text: &str) -> String {
    format_for_display(text, terminal_width(io::stdout()))
}

fn format_for_display(text: &str, columns: Option<usize>) -> String {
    let text = sanitize(&translate(text)).into_owned();
    match columns {
        Some(columns) => wrap_long_lines(&text, columns),
        None => text,
    }
}

/// Whether a terminal would act on a character instead of showing it, or reorder other characters.
/// File names and foreign text may contain such characters, and could hide or spoof a line.
pub(super) fn is_terminal_control(letter: char) -> bool {
    let bidi_controls = ['\u{200e}'..='\u{200f}', '\u{2028}'..='\u{202e}', '\u{2066}'..='\u{2069}'];
    letter.is_control() || bidi_controls.iter().any(|range| range.contains(&letter))
}

/// Replaces control characters, except for newlines and tabs.
pub fn sanitize(text: &str) -> Cow<'_, str> {
    let is_unsafe = |letter: char| is_terminal_control(letter) && !matches!(letter, '\n' | '\t');
    if text.contains(is_unsafe) {
        Cow::Owned(text.replace(is_unsafe, "\u{fffd}"))
    } else {
        Cow::Borrowed(text)
    }
}

/// Replaces control characters, and turns newlines and tabs into spaces.
pub fn sanitize_line(text: &str) -> Cow<'_, str> {
    match sanitize(text) {
        line if line.contains(['\n', '\t']) => Cow::Owned(line.replace(['\n', '\t'], " ")),
        line => line,
    }
}

/// Rewrites the control characters in a JSON document as Unicode escapes, which parse to the same
/// value.
pub fn sanitize_json(document: &str) -> Cow<'_, str> {
    if !document.contains(is_terminal_control) {
        return Cow::Borrowed(document);
    }
    let escape = |letter: char| {
        if is_terminal_control(letter) {
            format!("\\u{:04x}", u32::from(letter))
        } else {
            letter.to_string()
        }
    };
    Cow::Owned(document.chars().map(escape).collect())
}

/// Filters out control characters, so that foreign text cannot drive the terminal.
#[derive(Debug)]
pub struct SanitizingWriter<W>(pub W);

impl<W: Write> Write for SanitizingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write_all(sanitize(&String::from_utf8_lossy(bytes)).as_bytes())?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Wraps the lines that are too long. Continuation lines keep the line's indentation.
pub fn wrap_long_lines(text: &str, columns: usize) -> String {
    let mut wrapped = String::new();
    for line in text.split_inclusive('\n') {
        let content = line.trim_start_matches(' ');
        if line.trim_end().width() <= columns {
            wrapped.push_str(line);
            continue;
        }

        let indent = " ".repeat(line.len() - content.len());
        let parts = wrap(content, columns.saturating_sub(indent.len()));
        let parts: Vec<String> = parts.iter().map(|part| format!("{indent}{part}")).collect();
        wrapped.push_str(&parts.join("\n"));
        if line.ends_with('\n') {
            wrapped.push('\n');
        }
    }
    wrapped
}

/// Wraps text at spaces, and Chinese between characters, into lines of at most `width` columns. A
/// longer word gets its own line, and so does a longer command in backticks: a line break would cut
/// it in two when it is pasted.
pub fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines = Vec::new();
    let mut line = String::new();
    for word in split_words(text) {
        for (index, part) in split_at_breaks(&word).into_iter().enumerate() {
            let space = usize::from(index == 0 && !line.is_empty());
            if !line.is_empty() && line.width() + space + part.width() > width {
                lines.push(std::mem::take(&mut line));
            } else if space > 0 {
                line.push(' ');
            }
            line.push_str(&part);
        }
    }
    lines.push(line);
    lines
}

/// Pads cells to their widths on a terminal, two columns apart.
pub fn align_cells<'a>(cells: impl Iterator<Item = (&'a str, usize)>) -> String {
    let mut line = String::new();
    for (cell, width) in cells {
        line.push_str(cell);
        line.extend(std::iter::repeat_n(' ', width.saturating_sub(cell.width()) + 2));
    }
    line.trim_end().to_owned()
}

/// Splits text at spaces, except for those between backticks. Backticks inside «…» belong to quoted
/// text, and do not mark a command.
fn split_words(text: &str) -> Vec<String> {
    let mut words = vec![String::new()];
    let mut in_command = false;
    let mut in_quotation = false;
    let last_backtick = text.rfind('`');
    for (offset, letter) in text.char_indices() {
        match letter {
            '«' | '»' if !in_command => in_quotation = letter == '«' && text.contains('»'),
            // The last backtick cannot open a command, because nothing would close it.
            '`' if !in_quotation => in_command = !in_command && Some(offset) != last_backtick,
            _ => {}
        }
        match words.last_mut() {
            Some(word) if in_command || !letter.is_whitespace() => word.push(letter),
            Some(_) | None => words.push(String::new()),
        }
    }

    words.retain(|word| !word.is_empty());
    words
}

/// Splits a word at its line break opportunities: next to double-width characters, but not in
/// backticks.
fn split_at_breaks(word: &str) -> Vec<String> {
    let is_wide = |letter: char| letter.width() == Some(2);
    let mut parts: Vec<String> = Vec::new();
    let has_paired_backticks = word.matches('`').count().is_multiple_of(2);
    let mut is_quoted = false;
    for letter in word.chars() {
        let last = parts.last().map_or("", String::as_str);
        let is_open = is_quoted || last.ends_with(|it| OPENING.contains(it));
        if has_paired_backticks && letter == '`' {
            is_quoted = !is_quoted;
        }
        let is_next_to_wide =
            last.chars().next_back().is_none_or(|it| is_wide(it) || is_wide(letter));
        let may_break = is_next_to_wide && !is_open && !CLOSING.contains(letter);
        match parts.last_mut() {
            Some(last) if !may_break => {
                last.push(letter);
            }
            Some(_) | None => parts.push(letter.to_string()),
        }
    }
    parts
}
