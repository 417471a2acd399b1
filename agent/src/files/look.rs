//! Looks at names.
//!
//! A look says what was there a moment ago. Where others can change a folder it may be another thing by now, so nothing
//! is opened or changed because of a look alone: [`Disk`](super::Disk) looks again at what it has opened.

use std::{
    fs::{self, Metadata, ReadDir},
    io,
    path::{Path, PathBuf},
};

use crate::threads::blocks;

/// What can be asked of a path. Each question blocks for as long as its volume is silent.
pub trait LookAt {
    /// Tells whether anything has this name, be it a link that leads nowhere.
    fn is_there(&self) -> bool;
    /// Tells whether it is a folder, or a link to one.
    fn is_folder(&self) -> bool;
    /// Tells whether it is a regular file, or a link to one.
    fn is_plain_file(&self) -> bool;
    /// Says what has this name.
    fn look(&self) -> io::Result<Metadata>;
    /// Says what is there behind all links.
    fn look_behind(&self) -> io::Result<Metadata>;
    /// Returns the path without links.
    fn real(&self) -> io::Result<PathBuf>;
    /// Says where a link leads.
    fn points_to(&self) -> io::Result<PathBuf>;
    /// Lists a folder.
    fn names(&self) -> io::Result<ReadDir>;
}

impl LookAt for Path {
    fn is_there(&self) -> bool {
        self.look().is_ok()
    }

    fn is_folder(&self) -> bool {
        self.look_behind().is_ok_and(|found| found.is_dir())
    }

    fn is_plain_file(&self) -> bool {
        self.look_behind().is_ok_and(|found| found.is_file())
    }

    fn look(&self) -> io::Result<Metadata> {
        blocks();
        fs::symlink_metadata(self)
    }

    fn look_behind(&self) -> io::Result<Metadata> {
        blocks();
        fs::metadata(self)
    }

    fn real(&self) -> io::Result<PathBuf> {
        blocks();
        fs::canonicalize(self)
    }

    fn points_to(&self) -> io::Result<PathBuf> {
        blocks();
        fs::read_link(self)
    }

    fn names(&self) -> io::Result<ReadDir> {
        blocks();
        fs::read_dir(self)
    }
}
