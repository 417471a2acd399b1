//! Facts that are stored only inside a text. Rewording it takes a new format, with a field for the
//! fact.

/// Splits a stored `NAME: REASON`.
///
/// Needed up to format 15.
pub fn split_name_and_reason(text: &str) -> Option<(&str, &str)> {
    text.split_once(": ")
}
