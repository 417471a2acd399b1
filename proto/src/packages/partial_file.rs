//! A file whose transfer can be resumed, also by another process.

use std::{
    fs::File,
    io,
    os::unix::fs::{FileExt, MetadataExt},
};

use data_encoding::HEXLOWER;
use rustix::fs::Advice;

use crate::util::sha256::Sha256;

/// The largest chunk that a host agent is sent.
pub const PIECE: usize = 1 << 20;

/// Bytes written between fsyncs. A larger backlog would stall the disk's other writers: the
/// coordinators' log, the database.
const FLUSHED: u64 = 4 << 20;

/// A file whose transfer can be resumed.
#[derive(Debug)]
pub struct PartialFile {
    file: File,
    total_bytes: u64,
    received: u64,
}

impl PartialFile {
    /// Resumes a file, open for reading and writing, whose final size is `total_bytes`. A longer
    /// file is from another transfer, and is emptied.
    pub fn new(file: File, total_bytes: u64) -> io::Result<Self> {
        let mut received = file.metadata()?.size();
        if received > total_bytes {
            file.set_len(0)?;
            received = 0;
        }
        Ok(Self { file, total_bytes, received })
    }

    /// The offset at which the next chunk begins.
    pub const fn received_bytes(&self) -> u64 {
        self.received
    }

    pub const fn is_complete(&self) -> bool {
        self.received == self.total_bytes
    }

    /// Appends a chunk. One that does not start at the end of the file, or would make it too long,
    /// is ignored: it is a duplicate, or another sender was quicker. Returns the bytes received
    /// so far.
    pub fn write_chunk(&mut self, offset: u64, data: &[u8]) -> io::Result<u64> {
        let end = offset.saturating_add(data.len() as u64);
        if offset != self.received || end > self.total_bytes || data.is_empty() {
            return Ok(self.received);
        }

        self.file.write_all_at(data, offset)?;
        if offset / FLUSHED != end / FLUSHED {
            self.file.sync_data()?;
            self.evict_page_cache();
        }
        self.received = end;
        Ok(end)
    }

    /// Fsyncs the file, rereads all of it, and returns its SHA-256 in hex.
    pub fn finish(&self) -> io::Result<String> {
        self.file.sync_all()?;

        let mut hash = Sha256::new();
        let mut buffer = vec![0; PIECE];
        let mut offset = 0;
        loop {
            let count = match self.file.read_at(&mut buffer, offset) {
                Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
                other => other?,
            };
            let Some(chunk) = buffer.get(..count).filter(|chunk| !chunk.is_empty()) else { break };
            hash.update(chunk);
            offset += count as u64;
        }

        self.evict_page_cache();
        Ok(HEXLOWER.encode(&hash.finalize()))
    }

    /// The file is not read again soon: the memory is better used by the database.
    fn evict_page_cache(&self) {
        // Advice only.
        rustix::fs::fadvise(&self.file, 0, None, Advice::DontNeed).unwrap_or_default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(path: &std::path::Path) -> File {
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(false).open(path).unwrap()
    }

    #[test]
    fn pieces_that_come_twice_early_or_too_long_change_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("part");
        let mut file = PartialFile::new(open(&path), 7).unwrap();
        assert_eq!(file.write_chunk(0, b"abc").unwrap(), 3);
        assert_eq!(file.write_chunk(0, b"xyz").unwrap(), 3, "it came twice");
        assert_eq!(file.write_chunk(5, b"fg").unwrap(), 3, "it came early");
        assert_eq!(file.write_chunk(3, b"defgh").unwrap(), 3, "it would be too long");
        assert!(!file.is_complete());
        // Another process continues.
        let mut file = PartialFile::new(open(&path), 7).unwrap();
        assert_eq!((file.received_bytes(), file.write_chunk(3, b"defg").unwrap()), (3, 7));
        assert!(file.is_complete());
        assert_eq!(std::fs::read(&path).unwrap(), b"abcdefg");
        let expected = HEXLOWER.encode(&Sha256::digest(b"abcdefg"));
        assert_eq!(file.finish().unwrap(), expected);
        assert_eq!(
            PartialFile::new(open(&path), 3).unwrap().received_bytes(),
            0,
            "it is of something else"
        );
    }
}
