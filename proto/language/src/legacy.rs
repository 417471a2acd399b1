//! What exists only for older events. `docs/develop/adding.md` explains the marks.

use std::ops::Range;

/// An unmarked quote begins after these words.
const OPENINGS: [&str; 3] = ["` says: ", "` answered: ", " said: "];

/// It ends where Grayfin's own text may resume.
const ENDS: [&str; 5] = ["; ", " (", ")", "`", "  "];

/// Finds the first quote that lacks `«…»`, by the words before it.
///
/// Needed up to format 11.
pub(crate) fn find_unmarked(line: &str, masks: &Range<char>) -> Option<Range<usize>> {
    let offsets_after =
        |opening: &'static &str| line.match_indices(*opening).map(|(at, _)| at + opening.len());
    let quotes = OPENINGS.iter().flat_map(offsets_after).filter_map(|begin| {
        let rest = line.get(begin..)?;
        let length = ENDS.iter().filter_map(|end| rest.find(end)).min().unwrap_or(rest.len());
        let quote = rest.get(..length)?;
        // A single word may be ours: `nothing`.
        (quote.contains(' ') && !quote.contains(|it| masks.contains(&it)))
            .then_some(begin..begin + length)
    });
    quotes.min_by_key(|quote| quote.start)
}
