//! Files as the host sequence needs them: whole trees copied with everything that belongs to them,
//! compared by hash, renamed so that a crash leaves either the old or the new state, and never
//! more of a volume used than was agreed.
//!
//! Everything that changes a disk goes through [`Disk`], so that tests can make it fail at any
//! single operation ([`fault::FaultyDisk`]). Nothing here knows what DolphinDB is.
//!
//! **This is the one door for root's work in folders that others can change**: nobody is led elsewhere by a link, and
//! what is not ours is not taken for ours. Steps, backups, the ledger's marks and `join` use no `std::fs` beside it;
//! `tidy` refuses that, and has the few exceptions.
//!
//! **Everything here blocks**, a look like a write, and for hours if a volume is silent. So it is called only from
//! threads that may block: steps, `spawn_blocking`, the command line. Debug builds check that (`crate::threads`).

use std::{
    io,
    path::{Path, PathBuf},
};

mod atomic;
mod attributes;
mod compare;
mod control;
mod copy;
mod early;
pub mod fault;
mod folder;
mod given;
mod hand;
mod hash;
mod look;
mod manifest;
mod mirror;
mod name;
mod patience;
mod port;
mod space;
mod walk;
mod way;

pub use atomic::{
    create_dir_durably, create_dirs_durably, fresh_name, remove_tree, rename_durably,
    replace_durably, settle_rename, write_durably,
};
pub use attributes::{Attributes, Owners, modified_ns};
pub use compare::{Compared, Comparison, Difference};
pub use control::{Control, Stop};
pub use copy::{Content, Copier, make_names_durable};
pub use early::{Early, copy_early};
pub use folder::Folder;
pub(crate) use folder::open_file;
pub use given::New;
pub use grayfin_proto::trouble::chain;
pub(crate) use hash::BLOCK;
pub use hash::{Hasher, Quick, hash_file};
pub use look::LookAt;
pub use manifest::{ManifestError, read_manifest, write_manifest};
pub use mirror::{Copied, Known, Tree, mirror};
pub use name::{decode_path, encode_path};
pub(crate) use patience::Patient;
pub use patience::answers;
pub use port::{Disk, RealDisk};
pub use space::{Need, Shortage, Space, shortages, volume_root};
pub use walk::{Entry, Found, Kind, Stamp, walk};
pub use way::{belongs_to, changeable, changeable_folder, read_own};

/// Why something with files did not work.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The operating system said no.
    #[error("{action} `{}`", path.display())]
    Io {
        /// What was being done, in a person's words: `read`, `create the file`.
        action: &'static str,
        /// With what.
        path: PathBuf,
        /// The operating system's words.
        #[source]
        source: io::Error,
    },
    /// The source is not what it was when the copy began.
    #[error("`{}` changed while it was copied: {what}", path.display())]
    SourceChanged {
        /// The file or folder.
        path: PathBuf,
        /// What differs.
        what: String,
    },
    /// What was written is not what was read.
    #[error("`{}` reads back with another content than was written", path.display())]
    ReadBack {
        /// The copy.
        path: PathBuf,
    },
    /// Somebody asked to stop.
    #[error("stopped on request")]
    Stopped,
    /// A tree has more entries or is deeper than anything sensible.
    #[error("`{}` has more than {limit} {what}", path.display())]
    TooMuch {
        /// The tree.
        path: PathBuf,
        /// The limit.
        limit: usize,
        /// `entries` or `levels`.
        what: &'static str,
    },
}

impl Error {
    /// Names what was done and with what, for `map_err`.
    pub fn at(action: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io { action, path, source }
    }

    /// Tells whether the disk (or the quota) is full.
    pub fn is_no_space(&self) -> bool {
        use io::ErrorKind::{QuotaExceeded, StorageFull};
        matches!(self, Self::Io { source, .. }
            if matches!(source.kind(), StorageFull | QuotaExceeded))
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        match error {
            Error::Io { source, .. } => source,
            Error::SourceChanged { .. }
            | Error::ReadBack { .. }
            | Error::Stopped
            | Error::TooMuch { .. } => Self::other(error),
        }
    }
}

/// `root/relative`, without a trailing slash where `relative` is empty.
pub(crate) fn below(root: &Path, relative: &Path) -> PathBuf {
    if relative.as_os_str().is_empty() { root.to_path_buf() } else { root.join(relative) }
}

/// How many threads copy and hash at once. Two keep a disk and a core busy; more would only press
/// harder on the machine's other work.
pub const WORKERS: usize = 2;

/// Runs `work` for each item on a few threads; the first error ends it.
pub(crate) fn in_parallel<T: Sync, E: Send>(
    items: &[T],
    workers: usize,
    work: impl Fn(usize, &T) -> Result<(), E> + Sync,
) -> Result<(), E> {
    in_parallel_with(items, workers, || (), |(), at, item| work(at, item))
}

/// The same with something that each thread makes for itself and keeps.
pub(crate) fn in_parallel_with<T: Sync, S, E: Send>(
    items: &[T],
    workers: usize,
    own: impl Fn() -> S + Sync,
    work: impl Fn(&mut S, usize, &T) -> Result<(), E> + Sync,
) -> Result<(), E> {
    use std::sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    };
    if workers <= 1 || items.len() <= 1 {
        let mut own = own();
        return items.iter().enumerate().try_for_each(|(at, item)| work(&mut own, at, item));
    }
    let next = AtomicUsize::new(0);
    let failed = AtomicBool::new(false);
    let error = Mutex::new(None);
    std::thread::scope(|scope| {
        for _ in 0..workers.min(items.len()) {
            scope.spawn(|| {
                let mut own = own();
                while !failed.load(Ordering::Relaxed) {
                    let at = next.fetch_add(1, Ordering::Relaxed);
                    let Some(item) = items.get(at) else { return };
                    if let Err(e) = work(&mut own, at, item) {
                        failed.store(true, Ordering::Relaxed);
                        error.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(e);
                    }
                }
            });
        }
    });
    error.into_inner().unwrap_or_else(PoisonError::into_inner).map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests;
