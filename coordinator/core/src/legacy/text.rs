//! Facts that are stored or sent only inside a text. Rewording it takes a new format, with a field
//! for the fact.

/// The first sentence of a staging failure is the finding; the rest is its remedy.
///
/// Needed up to format 15.
pub(crate) fn staging_finding(message: &str) -> &str {
    message.split_once(". ").map_or(message, |(finding, _)| finding)
}

/// Outside the installation's own `plugins`, a place follows the name.
///
/// Needed up to format 15.
pub(crate) fn plugin_dir_name(plugin: &str) -> &str {
    plugin.split(' ').next().unwrap_or(plugin)
}
