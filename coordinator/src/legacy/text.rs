//! Facts that are stored or sent only inside a text. Rewording it takes a new format, with a field
//! for the fact.

use grayfin_types::text::quoted;

/// An operator's reason is stored with the name after it: ``REASON (`NAME`)``. Any other is
/// Grayfin's own.
///
/// Needed up to format 15.
pub(crate) fn quote_skip_reason(stored: &str) -> String {
    match stored.rsplit_once(" (`").filter(|_| stored.ends_with("`)")) {
        Some((reason, name)) => format!("{} (`{name}", quoted(reason)),
        None => stored.to_owned(),
    }
}

/// Needed up to format 15.
pub(crate) fn is_command_notifier(name: &str) -> bool {
    name.starts_with("command ")
}
