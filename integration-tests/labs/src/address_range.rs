//! Claims a /24 of loopback, so that several labs can run concurrently.
//!
//! The claim is a lock on a file in the temporary directory. The lab's hosts inherit the lock (as their standard
//! input), so it lasts exactly as long as any of them runs, whatever happens to the process that started them.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::Context;
use rand::RngExt;
use rustix::fs::FlockOperation;

use crate::processes;
use crate::topology::AddressRange;

/// Tries before giving up; with some 50,000 ranges even many labs leave nearly all of them free.
const TRIES: u32 = 200;

/// A claimed range; given back when this and every copy of its file are closed.
#[derive(Debug)]
pub struct Claim {
    /// The addresses.
    pub range: AddressRange,
    /// The locked file; none only while this is dropped.
    file: Option<File>,
}

impl Claim {
    /// Another handle of the locked file, for a second holder.
    pub fn duplicate(&self) -> anyhow::Result<File> {
        let file = self.file.as_ref().context("the claim is being given back")?;
        file.try_clone().context("copy the claim's file")
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.file = None;
        // Does nothing while somebody else holds it.
        remove_lock_file(self.range);
    }
}

fn lock_dir() -> PathBuf {
    std::env::temp_dir().join("grayfin-lab-ranges")
}

fn lock_path(range: AddressRange) -> PathBuf {
    lock_dir().join(format!("127.{}.{}.lock", range.a, range.b))
}

/// Claims a range that nobody has.
pub fn claim() -> anyhow::Result<Claim> {
    let folder = lock_dir();
    fs::create_dir_all(&folder).with_context(|| format!("make `{}`", folder.display()))?;
    // For other users' labs; if the directory is theirs already, this is not ours to change.
    fs::set_permissions(&folder, fs::Permissions::from_mode(0o1777)).ok();
    let listening = processes::listening();
    let mut random = rand::rng();
    for _ in 0..TRIES {
        let range =
            AddressRange { a: random.random_range(16..=250), b: random.random_range(0..=250) };
        let prefix = format!("127.{}.{}.", range.a, range.b);
        if listening.iter().any(|address| address.starts_with(&prefix)) {
            continue;
        }
        if let Some(file) = try_lock(&lock_path(range)) {
            return Ok(Claim { range, file: Some(file) });
        }
    }
    anyhow::bail!("no free 127.a.b.0/24 found after {TRIES} tries")
}

/// Claims a known range again, for a host that is started later; `None` while the lab's others hold
/// it, and then nothing is needed.
pub fn reclaim(range: AddressRange) -> Option<File> {
    try_lock(&lock_path(range))
}

/// Removes the lock file of a range that nobody holds any more.
pub fn remove_lock_file(range: AddressRange) {
    let path = lock_path(range);
    if let Some(_held) = try_lock(&path) {
        fs::remove_file(&path).ok();
    }
}

/// True while somebody holds the range.
pub fn is_claimed(range: AddressRange) -> bool {
    let path = lock_path(range);
    path.exists() && try_lock(&path).is_none()
}

/// Locks the file, making sure that it is still the one with that name.
fn try_lock(path: &Path) -> Option<File> {
    let file =
        OpenOptions::new().create(true).truncate(false).read(true).write(true).open(path).ok()?;
    rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive).ok()?;
    let same = fs::metadata(path).ok()?.ino() == file.metadata().ok()?.ino();
    same.then_some(file)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;

    /// A process that another test is just starting has every open file until it runs its program.
    fn until(holds: impl Fn() -> bool) {
        let deadline = Instant::now() + Duration::from_secs(60);
        while !holds() {
            assert!(Instant::now() < deadline, "it never held");
            std::thread::yield_now();
        }
    }

    #[test]
    fn a_range_is_claimed_once_and_can_be_given_back() {
        let first = claim().unwrap();
        assert!(is_claimed(first.range));
        assert!(reclaim(first.range).is_none());
        let second = claim().unwrap();
        assert_ne!(first.range, second.range);
        let range = first.range;
        let copy = first.duplicate().unwrap();
        drop(first);
        assert!(is_claimed(range), "a copy holds it");
        drop(copy);
        until(|| !is_claimed(range));
        until(|| {
            remove_lock_file(range);
            !lock_path(range).exists()
        });
        drop(second);
        until(|| {
            let range = claim().unwrap().range;
            // The last one tidies up.
            !lock_path(range).exists()
        });
    }
}
