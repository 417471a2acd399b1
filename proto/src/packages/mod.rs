//! Package handling shared by both binaries: a file that arrives in chunks, and the content of its
//! zip.

mod archive;
pub mod elf;
mod inspect;
mod partial_file;
mod plugin;

pub use archive::{
    Archive, ArchiveEntry, BINARY, EntryKind, INIT_SCRIPT, InvalidPackage, TOP, is_contained_link,
};
pub use partial_file::{PIECE, PartialFile};
pub use plugin::{DESCRIPTION_BYTES, Plugin, can_be_description};
