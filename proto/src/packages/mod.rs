//! Packages, as both programs handle them: a file that arrives in pieces, and what its zip holds.

mod archive;
mod inspect;
mod partial_file;
mod plugin;

pub use archive::{Archive, ArchiveEntry, BINARY, EntryKind, InvalidPackage, TOP, stays_inside};
pub use partial_file::{PIECE, PartialFile};
pub use plugin::{DESCRIPTION_BYTES, Plugin, may_describe};
