//! Streaming file digests: SHA-256 for manifests, and the faster BLAKE3 to check whether a file is
//! unchanged.

use std::{collections::BTreeMap, fs::File, path::Path};

use data_encoding::HEXLOWER;
use grayfin_proto::util::sha256::Sha256;

use crate::files::{Disk, Error, IoControl};

/// Bytes per read: large enough that system calls do not matter, small enough to stay in cache.
/// Below glibc's mmap threshold of 128 KiB: after one such allocation glibc retains twice as much
/// in each thread's arena forever, some 15 MiB in an idle host agent.
pub(crate) const BLOCK: usize = 64 << 10;

/// A running SHA-256.
#[derive(Debug, Clone, Default)]
pub struct Hasher(Sha256);

impl Hasher {
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// Returns the digest in hex.
    pub fn finish(self) -> String {
        HEXLOWER.encode(&self.0.finalize())
    }
}

/// Without SHA instructions BLAKE3 is ten times as fast as SHA-256, and hashing counts as downtime.
#[derive(Debug, Clone, Default)]
struct Blake3Hasher(blake3::Hasher);

impl Blake3Hasher {
    fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// Returns the digest in hex.
    fn finish(self) -> String {
        HEXLOWER.encode(self.0.finalize().as_bytes())
    }
}

/// Both digests of the same bytes.
#[derive(Debug, Default)]
pub struct Digests {
    pub(super) sha256: Hasher,
    blake3: Blake3Hasher,
}

impl Digests {
    pub fn update(&mut self, bytes: &[u8]) {
        self.sha256.update(bytes);
        self.blake3.update(bytes);
    }

    /// Returns SHA-256 and BLAKE3 in hex.
    pub fn finish(self) -> (String, String) {
        (self.sha256.finish(), self.blake3.finish())
    }
}

pub type Blake3BySha256 = BTreeMap<String, String>;

/// Hashes a regular file without following a link at its name. Returns digest and length.
pub fn hash_file(
    disk: &dyn Disk,
    path: &Path,
    control: &IoControl,
) -> Result<(String, u64), Error> {
    let file = disk.open_read(path).map_err(Error::with_context("open", path))?;
    sha256_open_file(disk, (&file, path), &mut vec![0; BLOCK], control)
}

/// Hashes a regular file with BLAKE3, without following a link at its name. Returns digest and
/// length.
pub fn blake3_file(
    disk: &dyn Disk,
    path: &Path,
    control: &IoControl,
) -> Result<(String, u64), Error> {
    let file = disk.open_read(path).map_err(Error::with_context("open", path))?;
    blake3_open_file(disk, (&file, path), &mut vec![0; BLOCK], control)
}

/// Returns the SHA-256 and length of an open file.
pub(super) fn sha256_open_file(
    disk: &dyn Disk,
    file: (&File, &Path),
    buffer: &mut [u8],
    control: &IoControl,
) -> Result<(String, u64), Error> {
    let mut hasher = Hasher::default();
    let length = read_blocks(disk, file, buffer, control, &mut |bytes| hasher.update(bytes))?;
    Ok((hasher.finish(), length))
}

/// Returns the BLAKE3 and length of an open file.
pub(crate) fn blake3_open_file(
    disk: &dyn Disk,
    file: (&File, &Path),
    buffer: &mut [u8],
    control: &IoControl,
) -> Result<(String, u64), Error> {
    let mut hasher = Blake3Hasher::default();
    let length = read_blocks(disk, file, buffer, control, &mut |bytes| hasher.update(bytes))?;
    Ok((hasher.finish(), length))
}

/// Reads an open file to its end; returns its length.
fn read_blocks(
    disk: &dyn Disk,
    (file, path): (&File, &Path),
    buffer: &mut [u8],
    control: &IoControl,
    consume: &mut dyn FnMut(&[u8]),
) -> Result<u64, Error> {
    let mut length = 0_u64;
    loop {
        control.check_cancelled()?;
        let count = disk.read(file, path, buffer).map_err(Error::with_context("read", path))?;
        let Some(bytes) = buffer.get(..count).filter(|bytes| !bytes.is_empty()) else { break };
        consume(bytes);
        length += bytes.len() as u64;
        control.advance(bytes.len() as u64)?;
    }
    Ok(length)
}
