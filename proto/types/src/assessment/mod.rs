//! The rules that assess an upgrade path. Preflight, `assess --from` and `doctor --files` all use
//! them.

pub mod compatibility;
pub mod layout;
pub mod notes;
pub mod offline;
pub mod risks;
pub mod screen;
pub mod settings;
