//! Tracks the file IO of one step invocation: it names an access that hangs, and refuses changes
//! after the invocation has ended.
//!
//! A thread that is blocked on a hung volume cannot be killed. It is abandoned, and may wake up
//! hours later while nodes are running again. So it checks before each change whether its call is
//! still active. A change that has begun cannot be revoked that way: until it has returned, the
//! runner does nothing on this host, and no other host agent gets the locks.

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
    time::Duration,
};

use tokio::{sync::watch, time::Instant};

use crate::{
    config::Installation,
    files::{Attributes, DirHandle, Disk, DiskSpace, NewEntry, OwnerPolicy},
    ledger::Locks,
};

/// Tracks the file IO of one step invocation, to name what hangs and to refuse IO after its end.
#[derive(Debug, Clone, Default)]
pub struct IoTracker {
    state: Arc<watch::Sender<IoState>>,
    /// This host agent's locks, if it has any.
    locks: Option<Weak<Locks>>,
}

/// The file operations of one step call that have not returned yet.
#[derive(Debug, Default)]
struct IoState {
    is_closed: bool,
    last_id: u64,
    /// The pending accesses, oldest first.
    accesses: BTreeMap<u64, PendingIo>,
}

/// A disk access that has not returned.
#[derive(Debug, Clone)]
pub struct PendingIo {
    /// The file or directory that is accessed.
    pub path: PathBuf,
    started_at: Instant,
    /// Nothing else may happen on the host meanwhile.
    blocks_host: bool,
}

impl PendingIo {
    /// How long the access has been pending.
    pub fn elapsed(&self) -> Duration {
        self.started_at.elapsed()
    }
}

/// Registers a [`PendingIo`] until it is dropped.
#[derive(Debug)]
pub struct PendingIoGuard {
    state: Arc<watch::Sender<IoState>>,
    id: u64,
    _locks: Option<Arc<Locks>>,
}

impl Drop for PendingIoGuard {
    fn drop(&mut self) {
        self.state.send_modify(|state| drop(state.accesses.remove(&self.id)));
    }
}

impl IoTracker {
    /// Creates the tracker of a host agent that holds these locks.
    pub fn with_locks(locks: &Arc<Locks>) -> Self {
        Self { state: Arc::default(), locks: Some(Arc::downgrade(locks)) }
    }

    /// Creates the tracker for the next call.
    #[must_use]
    pub fn for_next_call(&self) -> Self {
        Self { state: Arc::default(), locks: self.locks.clone() }
    }

    /// Begins an access that may be abandoned: a read, or a write to the backup volume.
    pub fn begin_read(&self, path: &Path) -> io::Result<PendingIoGuard> {
        self.begin(path, false)
    }

    /// Begins a change of the host.
    pub fn begin_write(&self, path: &Path) -> io::Result<PendingIoGuard> {
        self.begin(path, true)
    }

    /// Registers a file access until the guard is dropped. Fails if the tracker is closed.
    /// With `blocks_host`, the guard also keeps `self.locks` alive.
    fn begin(&self, path: &Path, blocks_host: bool) -> io::Result<PendingIoGuard> {
        let closed_error = || io::Error::other("its step was given up");
        let locks = self.locks.as_ref().filter(|_| blocks_host);
        let locks = locks.map(|locks| locks.upgrade().ok_or_else(closed_error)).transpose()?;

        let access = PendingIo { path: path.to_owned(), started_at: Instant::now(), blocks_host };
        let mut id = None;
        self.state.send_if_modified(|state| {
            if !state.is_closed {
                state.last_id += 1;
                state.accesses.insert(state.last_id, access);
                id = Some(state.last_id);
            }
            // A new access need not wake any watcher.
            false
        });

        let id = id.ok_or_else(closed_error)?;
        Ok(PendingIoGuard { state: Arc::clone(&self.state), id, _locks: locks })
    }

    /// Marks the call as over: no new access may begin.
    pub fn close(&self) {
        self.state.send_modify(|state| state.is_closed = true);
    }

    pub fn is_closed(&self) -> bool {
        self.state.borrow().is_closed
    }

    /// Returns the access that is being waited for: a change before any other, else the oldest one.
    pub fn oldest_pending(&self) -> Option<PendingIo> {
        let state = self.state.borrow();
        let change = state.accesses.values().find(|access| access.blocks_host);
        change.or_else(|| state.accesses.values().next()).cloned()
    }

    /// Waits until no change is in flight.
    pub async fn wait_for_writes(&self) {
        let has_no_writes =
            |state: &IoState| !state.accesses.values().any(|access| access.blocks_host);
        // An error is impossible while `self` keeps the sender.
        drop(self.state.subscribe().wait_for(has_no_writes).await);
    }
}

/// A [`Disk`] that registers each access with an [`IoTracker`].
#[derive(Debug)]
pub(crate) struct TrackedDisk {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) work: IoTracker,
    pub(crate) installation: Arc<Installation>,
}

impl TrackedDisk {
    fn track_read<T>(
        &self,
        path: &Path,
        read: impl FnOnce(&dyn Disk) -> io::Result<T>,
    ) -> io::Result<T> {
        let _guard = self.work.begin_read(path)?;
        read(&*self.disk)
    }

    fn track_write<T>(
        &self,
        path: &Path,
        write: impl FnOnce(&dyn Disk) -> io::Result<T>,
    ) -> io::Result<T> {
        let _guard = self.work.begin(path, !self.is_backup_path(path))?;
        write(&*self.disk)
    }

    /// Either directory may be inside the other.
    fn is_backup_path(&self, path: &Path) -> bool {
        let Installation { backup_dir, server_dir, .. } = &*self.installation;
        let is_software = server_dir.starts_with(backup_dir) && path.starts_with(server_dir);
        path.starts_with(backup_dir) && !is_software
    }
}

impl Disk for TrackedDisk {
    fn open_read(&self, path: &Path) -> io::Result<File> {
        self.track_read(path, |disk| disk.open_read(path))
    }

    fn open_read_in(&self, folder: &DirHandle, path: &Path) -> io::Result<File> {
        self.track_read(path, |disk| disk.open_read_in(folder, path))
    }

    fn read(&self, file: &File, path: &Path, buffer: &mut [u8]) -> io::Result<usize> {
        self.track_read(path, |disk| disk.read(file, path, buffer))
    }

    fn create_file(&self, path: &Path, mode: u32) -> io::Result<File> {
        self.track_write(path, |disk| disk.create_file(path, mode))
    }

    fn create_file_in(&self, folder: &DirHandle, path: &Path, mode: u32) -> io::Result<File> {
        self.track_write(path, |disk| disk.create_file_in(folder, path, mode))
    }

    fn reflink(&self, from: &File, to: &File, path: &Path) -> io::Result<bool> {
        self.track_write(path, |disk| disk.reflink(from, to, path))
    }

    fn write_all(&self, file: &File, path: &Path, bytes: &[u8]) -> io::Result<()> {
        self.track_write(path, |disk| disk.write_all(file, path, bytes))
    }

    fn set_len(&self, file: &File, path: &Path, length: u64) -> io::Result<()> {
        self.track_write(path, |disk| disk.set_len(file, path, length))
    }

    // A sync changes nothing visible.
    fn sync_file(&self, file: &File, path: &Path) -> io::Result<()> {
        self.track_read(path, |disk| disk.sync_file(file, path))
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.track_read(path, |disk| disk.sync_dir(path))
    }

    fn sync_volume(&self, path: &Path) -> io::Result<()> {
        self.track_read(path, |disk| disk.sync_volume(path))
    }

    fn create_dir(&self, path: &Path, mode: u32) -> io::Result<()> {
        self.track_write(path, |disk| disk.create_dir(path, mode))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.track_write(if self.is_backup_path(to) { from } else { to }, |disk| {
            disk.rename(from, to)
        })
    }

    fn rename_over(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.track_write(if self.is_backup_path(to) { from } else { to }, |disk| {
            disk.rename_over(from, to)
        })
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.track_write(path, |disk| disk.remove_file(path))
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.track_write(path, |disk| disk.remove_dir(path))
    }

    fn symlink(&self, target: &Path, path: &Path) -> io::Result<()> {
        self.track_write(path, |disk| disk.symlink(target, path))
    }

    fn create_with_attributes(
        &self,
        new: NewEntry<'_>,
        path: &Path,
        to: &Attributes,
        owners: OwnerPolicy,
    ) -> io::Result<()> {
        self.track_write(path, |disk| disk.create_with_attributes(new, path, to, owners))
    }

    fn set_attributes(&self, path: &Path, to: &Attributes, owners: OwnerPolicy) -> io::Result<()> {
        self.track_write(path, |disk| disk.set_attributes(path, to, owners))
    }

    fn set_file_attributes(
        &self,
        file: &File,
        path: &Path,
        to: &Attributes,
        owners: OwnerPolicy,
    ) -> io::Result<()> {
        self.track_write(path, |disk| disk.set_file_attributes(file, path, to, owners))
    }

    fn space(&self, path: &Path) -> io::Result<DiskSpace> {
        self.track_read(path, |disk| disk.space(path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{files::RealDisk, testing::installation};

    #[test]
    fn a_thread_that_was_left_behind_changes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let (work, installation) = (IoTracker::default(), Arc::new(installation(dir.path())));
        let disk = TrackedDisk { disk: Arc::new(RealDisk), work: work.clone(), installation };
        let (old, new) = (dir.path().join("old"), dir.path().join("new"));
        disk.create_file(&old, 0o600).unwrap();
        work.close();
        assert!(disk.rename(&old, &new).is_err() && disk.remove_file(&old).is_err());
        assert!(old.exists() && !new.exists());
    }

    #[test]
    fn only_what_lies_with_the_backups_may_be_left_behind() {
        let is_backup = |backups: &str, path: &str| {
            let site = Installation { backup_dir: backups.into(), ..installation(Path::new("/d")) };
            let (disk, work) = (Arc::new(RealDisk), IoTracker::default());
            TrackedDisk { disk, work, installation: Arc::new(site) }.is_backup_path(Path::new(path))
        };
        assert!(
            is_backup("/d/backups", "/d/backups/b1") && !is_backup("/d/backups", "/d/server/x")
        );
        assert!(is_backup("/d/server/backups", "/d/server/backups/b1"));
        assert!(is_backup("/d", "/d/b1") && !is_backup("/d", "/d/server/x"));
    }

    #[test]
    fn no_other_host_agent_begins_while_a_change_hangs() {
        let dir = tempfile::tempdir().unwrap();
        let take = || Locks::acquire(dir.path(), []);
        let locks = Arc::new(take().unwrap());
        let work = IoTracker::with_locks(&locks);
        let (_reads, changes) =
            (work.begin_read(dir.path()).unwrap(), work.begin_write(dir.path()).unwrap());
        drop(locks);
        assert!(take().is_err());
        drop(changes);
        let _next = take().unwrap();
        assert!(work.begin_write(dir.path()).is_err(), "the next one has the host");
    }
}
