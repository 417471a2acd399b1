//! The ledger's port to the disk: one file.

use std::{
    fmt, fs, io,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use rustix::fs::FallocateFlags;

use crate::files::temp_path;

/// Compares in blocks, not byte by byte: the space after the last record is a mebibyte or more.
pub(super) fn is_all_zero(bytes: &[u8]) -> bool {
    const ZEROS: [u8; 4096] = [0; 4096];
    bytes.chunks(ZEROS.len()).all(|block| ZEROS.starts_with(block))
}

/// The preallocated space is scanned in blocks of this size, so that it is never in memory all at
/// once.
const BLOCK: u64 = 64 << 10;

/// The file that a ledger lives in.
pub trait Storage: fmt::Debug + Send {
    /// Reads everything. Zeros at the end may be left out.
    fn read(&mut self) -> io::Result<Vec<u8>>;
    /// Returns the length, including trailing zeros.
    fn length(&mut self) -> io::Result<u64>;
    /// Writes at an offset. Not durable before [`Self::sync`].
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Truncates to `length`. Not durable before [`Self::sync`].
    fn truncate(&mut self, length: u64) -> io::Result<()>;
    /// Allocates disk space for this range; new space reads as zeros.
    fn allocate(&mut self, offset: u64, length: u64) -> io::Result<()>;
    /// Replaces everything with these bytes and `room` more, atomically; on an error nothing has
    /// changed. Until [`Self::sync`] a power loss may bring the old content back.
    fn replace(&mut self, bytes: &[u8], room: u64) -> io::Result<()>;
    /// Makes all that was written durable. Must not return `Ok` before it is.
    fn sync(&mut self) -> io::Result<()>;
}

/// The ledger's storage on a real file system.
#[derive(Debug)]
pub struct RealFile {
    file: fs::File,
    path: PathBuf,
    /// Its directory entry may not be durable.
    is_new: bool,
}

impl RealFile {
    /// Opens or creates the file, with a durable directory entry; readable only by us.
    pub fn open(path: &Path) -> io::Result<Self> {
        let mut storage = Self::create(path)?;
        storage.sync()?;
        Ok(storage)
    }

    fn create(path: &Path) -> io::Result<Self> {
        let file = fs::OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(path)?;
        Ok(Self { file, path: path.to_owned(), is_new: true })
    }

    /// Durably replaces the content with these bytes, followed by `room` preallocated bytes.
    fn overwrite(&mut self, bytes: &[u8], room: u64) -> io::Result<()> {
        // A crash may have left something.
        self.truncate(0)?;
        self.write_at(0, bytes)?;
        if room > 0 {
            self.allocate(bytes.len() as u64, room)?;
        }
        self.file.sync_all()
    }

    fn read_at(&self, from: u64, to: u64) -> io::Result<Vec<u8>> {
        let length = usize::try_from(to - from).map_err(|_| io::ErrorKind::FileTooLarge)?;
        let mut bytes = vec![0; length];
        self.file.read_exact_at(&mut bytes, from)?;
        Ok(bytes)
    }
}

impl Storage for RealFile {
    fn read(&mut self) -> io::Result<Vec<u8>> {
        let mut end = self.length()?;
        while end > 0 {
            let from = (end - 1) / BLOCK * BLOCK;
            if !is_all_zero(&self.read_at(from, end)?) {
                break;
            }
            end = from;
        }
        self.read_at(0, end)
    }

    fn length(&mut self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, offset)
    }

    fn truncate(&mut self, length: u64) -> io::Result<()> {
        self.file.set_len(length)
    }

    fn allocate(&mut self, offset: u64, length: u64) -> io::Result<()> {
        match rustix::fs::fallocate(&self.file, FallocateFlags::empty(), offset, length) {
            Err(rustix::io::Errno::OPNOTSUPP) => {
                // Zeros in place of the system call; only ever called beyond what is written.
                let zeros = vec![0; usize::try_from(length).unwrap_or(0)];
                self.file.write_all_at(&zeros, offset)
            }
            other => Ok(other?),
        }
    }

    fn replace(&mut self, bytes: &[u8], room: u64) -> io::Result<()> {
        let mut replacement = Self::create(&temp_path(&self.path))?;
        let result = replacement
            .overwrite(bytes, room)
            .and_then(|()| fs::rename(&replacement.path, &self.path));
        if let Err(error) = result {
            // If it stays, the next attempt writes over it.
            fs::remove_file(&replacement.path).ok();
            return Err(error);
        }
        (self.file, self.is_new) = (replacement.file, true);
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        if !self.is_new {
            return self.file.sync_data();
        }
        self.file.sync_all()?;
        if let Some(folder) = self.path.parent() {
            fs::File::open(folder)?.sync_all()?;
        }
        self.is_new = false;
        Ok(())
    }
}
