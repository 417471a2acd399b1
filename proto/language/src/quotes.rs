//! Quoted text: an operator's reason, or the output of a log, a node or a script. It is masked while a line is parsed,
//! so that none of it is mistaken for Grayfin's own text.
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
fn find_marked(line: &str) -> Option<Range<usize>> {
    let begin = line.find('«')?;
    let mut letters = line.char_indices().skip_while(|(at, _)| *at < begin).peekable();
    while let Some((at, letter)) = letters.next() {
        if letter == '»' && letters.next_if(|(_, next)| *next == '»').is_none() {
            return Some(begin..at + letter.len_utf8());
        }
    }
    Some(begin..line.len())
}

impl MaskedLine {
    /// `None` if the line has more quotes than can be masked.
    pub(crate) fn from_line(line: &str) -> Option<Self> {
        let (mut masked, mut covers) = (Self { line: line.to_owned(), quotes: Vec::new() }, COVERS);
        for find in [find_marked, |line: &str| find_unmarked(line, &COVERS)] {
            while let Some(place) = find(&masked.line) {
                let cover = covers.next()?.to_string().repeat(place.len());
                masked.quotes.push((cover.clone(), masked.line.get(place.clone())?.to_owned()));
                masked.line.replace_range(place, &cover);
            }
        }
        Some(masked)
    }

    /// Restores the quotes in the translated line.
    pub(crate) fn unmask(&self, said: String) -> String {
        self.quotes.iter().fold(said, |said, (cover, quote)| said.replace(cover, quote))
    }
}
