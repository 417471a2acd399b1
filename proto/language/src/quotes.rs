//! Quoted output of a log, a node or a script. It is masked while a line is parsed, so that none of it is mistaken for
//! Grayfin's own text.

use std::ops::Range;

/// A quote begins after these words.
const OPENINGS: [&str; 3] = ["` says: ", "` answered: ", " said: "];

/// A quote ends where Grayfin's own text may resume.
const ENDS: [&str; 5] = ["; ", " (", ")", "`", "  "];

/// The mask characters, one per quote of a line: control characters that no text contains.
const COVERS: Range<char> = '\u{e}'..'\u{18}';

/// A line with its foreign quotes masked, at the same length.
pub(crate) struct MaskedLine<'a> {
    pub(crate) line: String,
    quotes: Vec<(String, &'a str)>,
}

impl<'a> MaskedLine<'a> {
    pub(crate) fn from_line(line: &'a str) -> Self {
        let (mut covered, mut rest) = (Self { line: String::new(), quotes: Vec::new() }, line);
        for letter in COVERS {
            let behind = |opening: &&str| Some(rest.find(opening)? + opening.len());
            let Some(begin) = OPENINGS.iter().filter_map(behind).min() else { break };
            let (before, from) = rest.split_at(begin);
            let end = ENDS.iter().filter_map(|end| from.find(end)).min().unwrap_or(from.len());
            let (quote, after) = from.split_at(end);
            covered.line.push_str(before);
            // A single word may be ours: `nothing`.
            if quote.contains(' ') {
                let cover = letter.to_string().repeat(quote.len());
                covered.line.push_str(&cover);
                covered.quotes.push((cover, quote));
            } else {
                covered.line.push_str(quote);
            }
            rest = after;
        }
        covered.line.push_str(rest);
        covered
    }

    /// Restores the quotes in the translated line.
    pub(crate) fn unmask(&self, said: String) -> String {
        self.quotes.iter().fold(said, |said, (cover, quote)| said.replace(cover, quote))
    }
}
