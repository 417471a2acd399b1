//! Facts that are stored or sent only inside a text. Rewording it takes a new format, with a field
//! for the fact.

use grayfin_types::text::quoted;

/// Needed up to format 15.
pub(crate) fn is_command_notifier(name: &str) -> bool {
    name.starts_with("command ")
}
