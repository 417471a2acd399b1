//! Quoted text: an operator's reason, or the output of a log, a node or a script. It is masked
//! while a line is parsed, so that none of it is mistaken for Grayfin's own text.
//!
//! A quote stands in `«…»`.

use std::ops::Range;

use crate::legacy::find_unmarked;

/// The mask characters, one per quote of a line: control characters that no text contains.
const COVERS: Range<char> = '\u{e}'..'\u{18}';

/// A line with its foreign quotes masked, at the same length.
pub(crate) struct MaskedLine {
    pub(crate) line: String,
    quotes: Vec<(String, String)>,
}

/// Whether a part of a masked line begins with a quote.
pub(crate) fn is_quote(part: &str) -> bool {
    part.starts_with(|it| COVERS.contains(&it))
}

/// Finds the first marked quote. One that is not closed, as after truncation, runs to the end.
pub fn find_quote(line: &str) -> Option<Range<usize>> {
    let begin = line.find('«')?;
    let mut chars = line.char_indices().skip_while(|(at, _)| *at < begin).peekable();
    while let Some((offset, ch)) = chars.next() {
        if ch == '»' && chars.next_if(|(_, next)| *next == '»').is_none() {
            return Some(begin..offset + ch.len_utf8());
        }
    }
    Some(begin..line.len())
}

impl MaskedLine {
    /// `None` if the line has more quotes than can be masked.
    pub(crate) fn from_line(line: &str) -> Option<Self> {
        let mut masked = Self { line: line.to_owned(), quotes: Vec::new() };
        let mut masks = COVERS;
        for find in [find_quote, |line: &str| find_unmarked(line, &COVERS)] {
            while let Some(range) = find(&masked.line) {
                let mask = masks.next()?.to_string().repeat(range.len());
                masked.quotes.push((mask.clone(), masked.line.get(range.clone())?.to_owned()));
                masked.line.replace_range(range, &mask);
            }
        }
        Some(masked)
    }

    /// Restores the quotes in the translated line.
    pub(crate) fn unmask(&self, translation: String) -> String {
        self.quotes.iter().fold(translation, |text, (mask, quote)| text.replace(mask, quote))
    }
}
