//! A disk with fault injection, for tests: full, broken, or losing power.
//!
//! It works on real directories. Every mutating operation has a number; one of them can be made to
//! fail, or the machine can "crash" there, after which every operation fails.
//! `FaultyDisk::lose_power` then reverts every directory entry change that was not fsynced, and
//! empties every file whose bytes were not, as an unlucky file system may. `FaultyDisk::revive`
//! simulates only a process exit: nothing is lost, and nothing more becomes durable.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
};

use parking_lot::{Mutex, MutexGuard};

use crate::files::{Attributes, DirHandle, Disk, DiskSpace, NewEntry, OwnerPolicy, RealDisk};

/// Numbers the disks of this process.
static BORN: AtomicU64 = AtomicU64::new(0);

/// The fault to inject.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Fault {
    /// No fault.
    #[default]
    None,
    /// The mutating operation with this index, from 0, fails once, half done where possible.
    At(u64, io::ErrorKind),
    /// Every mutating operation from this index on fails.
    Crash(u64),
    /// The disk is full after this many bytes.
    Full(u64),
    /// Every volume reports that no more files fit.
    OutOfInodes,
    /// Every volume reports that it is read-only.
    ReadOnly,
    /// The read with this index fails.
    Read(u64),
}

/// A disk with a fault.
#[derive(Debug)]
pub struct FaultyDisk {
    /// Holds replaced and removed files; on the same file system.
    trash: PathBuf,
    /// A unique number, so that several disks can share a trash directory.
    born: u64,
    /// A file in which external processes list the files that they write.
    others: Option<PathBuf>,
    state: Mutex<FaultState>,
}

#[derive(Debug, Default)]
struct FaultState {
    fault: Fault,
    operations: u64,
    syncs: u64,
    reads: u64,
    written: u64,
    crashed: bool,
    trashed: u64,
    pending: Vec<PendingChange>,
    /// Files with bytes that are not durable.
    dirty: BTreeSet<PathBuf>,
}

/// A directory entry change that is not durable yet.
#[derive(Debug)]
struct PendingChange {
    undo: Undo,
    /// The directories that must be fsynced before it is durable.
    folders: BTreeSet<PathBuf>,
}

#[derive(Debug)]
enum Undo {
    RemoveFile(PathBuf),
    RemoveDir(PathBuf),
    CreateDir(PathBuf),
    /// Rename back, and restore what was replaced.
    Rename {
        from: PathBuf,
        to: PathBuf,
        replaced: Option<PathBuf>,
    },
    Restore {
        path: PathBuf,
        kept: PathBuf,
    },
}

impl FaultyDisk {
    /// `trash` must be an existing directory on the same file system, outside the trees under test.
    pub fn new(trash: &Path, fault: Fault) -> Self {
        let state = FaultState { fault, ..FaultState::default() };
        let born = BORN.fetch_add(1, Ordering::Relaxed);
        Self { trash: trash.to_path_buf(), born, others: None, state: Mutex::new(state) }
    }

    /// Also loses the bytes of files written by external processes, which append each path to
    /// `list`, one per line.
    #[must_use]
    pub fn with_external_writes(self, list: &Path) -> Self {
        Self { others: Some(list.to_path_buf()), ..self }
    }

    /// Sets the next fault; operations are counted from here.
    pub fn set_fault(&self, fault: Fault) {
        let mut state = self.state();
        (state.fault, state.operations, state.syncs) = (fault, 0, 0);
    }

    /// The number of mutating operations so far.
    pub fn operation_count(&self) -> u64 {
        self.state().operations
    }

    /// The number of mutating operations so far, excluding fsyncs.
    pub fn change_count(&self) -> u64 {
        let state = self.state();
        state.operations - state.syncs
    }

    pub fn read_count(&self) -> u64 {
        self.state().reads
    }

    pub fn has_crashed(&self) -> bool {
        self.state().crashed
    }

    /// Simulates a process restart without a reboot: the disk works again, without a fault.
    pub fn revive(&self) {
        let mut state = self.state();
        state.crashed = false;
        state.fault = Fault::None;
    }

    /// Reverts everything that was not durable. Afterwards the disk works again, without a fault.
    pub fn lose_power(&self) -> io::Result<()> {
        let mut state = self.state();
        self.track_external_writes(&mut state)?;
        for path in std::mem::take(&mut state.dirty) {
            if path.exists() {
                File::options().write(true).open(&path)?.set_len(0)?;
            }
        }
        while let Some(pending) = state.pending.pop() {
            match pending.undo {
                // An external process may have removed it.
                Undo::RemoveFile(path) => match fs::remove_file(path) {
                    Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                    other => other?,
                },
                Undo::RemoveDir(path) => fs::remove_dir_all(path)?,
                Undo::CreateDir(path) => fs::create_dir(path)?,
                Undo::Rename { from, to, replaced } => {
                    fs::rename(&to, &from)?;
                    if let Some(kept) = replaced {
                        fs::rename(kept, &to)?;
                    }
                }
                Undo::Restore { path, kept } => fs::rename(kept, path)?,
            }
        }
        state.crashed = false;
        state.fault = Fault::None;
        Ok(())
    }

    fn state(&self) -> MutexGuard<'_, FaultState> {
        self.state.lock()
    }

    /// Marks as dirty the files that external processes have written since the last call.
    fn track_external_writes(&self, state: &mut FaultState) -> io::Result<()> {
        let Some(list) = self.others.as_ref().filter(|list| list.exists()) else { return Ok(()) };
        state.dirty.extend(fs::read_to_string(list)?.lines().map(PathBuf::from));
        fs::remove_file(list)
    }

    /// Counts a mutating operation, and fails it if the fault applies.
    fn begin_change(&self) -> io::Result<MutexGuard<'_, FaultState>> {
        let mut state = self.state();
        self.track_external_writes(&mut state)?;
        let number = state.operations;
        state.operations += 1;
        if matches!(state.fault, Fault::Crash(at) if number >= at) {
            state.crashed = true;
        }
        if state.crashed {
            return Err(io::Error::other("the machine is off"));
        }
        match state.fault {
            Fault::At(at, kind) if at == number => Err(kind.into()),
            Fault::At(..)
            | Fault::None
            | Fault::Crash(_)
            | Fault::Full(_)
            | Fault::OutOfInodes
            | Fault::ReadOnly
            | Fault::Read(_) => Ok(state),
        }
    }

    /// Counts an fsync as a mutating operation, and fails it if the fault applies.
    fn begin_sync(&self) -> io::Result<MutexGuard<'_, FaultState>> {
        let mut state = self.begin_change()?;
        state.syncs += 1;
        Ok(state)
    }

    /// Hard-links a file into the trash and returns the link's path.
    fn link_into_trash(&self, state: &mut FaultState, path: &Path) -> io::Result<PathBuf> {
        let kept = self.trash.join(format!("{}-{}", self.born, state.trashed));
        state.trashed += 1;
        fs::hard_link(path, &kept)?;
        Ok(kept)
    }
}

impl FaultState {
    fn push_pending(&mut self, undo: Undo, names: &[&Path]) {
        let folders = names.iter().filter_map(|p| p.parent()).map(Path::to_path_buf).collect();
        self.pending.push(PendingChange { undo, folders });
    }

    fn mark_synced(&mut self, is_synced: impl Fn(&Path) -> bool) {
        for pending in &mut self.pending {
            pending.folders.retain(|folder| !is_synced(folder));
        }
        self.pending.retain(|pending| !pending.folders.is_empty());
    }

    fn track_rename(&mut self, from: &Path, to: &Path) {
        let moved: Vec<PathBuf> =
            self.dirty.iter().filter(|p| p.starts_with(from)).cloned().collect();
        for path in moved {
            self.dirty.remove(&path);
            if let Ok(rest) = path.strip_prefix(from) {
                let new = if rest.as_os_str().is_empty() { to.into() } else { to.join(rest) };
                self.dirty.insert(new);
            }
        }
    }
}

impl Disk for FaultyDisk {
    fn open_read_in(&self, folder: &DirHandle, path: &Path) -> io::Result<File> {
        RealDisk.open_read_in(folder, path)
    }

    fn read(&self, file: &File, path: &Path, buffer: &mut [u8]) -> io::Result<usize> {
        let mut state = self.state();
        let number = state.reads;
        state.reads += 1;
        if state.fault == Fault::Read(number) {
            return Err(io::Error::other("input/output error"));
        }
        drop(state);
        RealDisk.read(file, path, buffer)
    }

    fn create_file_in(&self, folder: &DirHandle, path: &Path, mode: u32) -> io::Result<File> {
        let mut state = self.begin_change()?;
        let file = RealDisk.create_file_in(folder, path, mode)?;
        state.push_pending(Undo::RemoveFile(path.into()), &[path]);
        Ok(file)
    }

    /// No reflinks: every copied byte is written, and counted.
    fn reflink(&self, _: &File, _: &File, _: &Path) -> io::Result<bool> {
        Ok(false)
    }

    fn write_all(&self, file: &File, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let half = bytes.get(..bytes.len() / 2).unwrap_or_default();
        match self.begin_change() {
            Ok(mut state) => {
                state.dirty.insert(path.into());
                state.written += bytes.len() as u64;
                let full = matches!(state.fault, Fault::Full(limit) if state.written > limit);
                if full {
                    RealDisk.write_all(file, path, half)?;
                    return Err(io::ErrorKind::StorageFull.into());
                }
                RealDisk.write_all(file, path, bytes)
            }
            Err(e) if e.kind() == io::ErrorKind::StorageFull => {
                self.state().dirty.insert(path.into());
                RealDisk.write_all(file, path, half)?;
                Err(e)
            }
            Err(e) => Err(e),
        }
    }

    fn set_len(&self, file: &File, path: &Path, length: u64) -> io::Result<()> {
        let mut state = self.begin_change()?;
        state.dirty.insert(path.into());
        RealDisk.set_len(file, path, length)
    }

    fn sync_file(&self, _: &File, path: &Path) -> io::Result<()> {
        self.begin_sync()?.dirty.remove(path);
        Ok(())
    }

    fn create_dir(&self, path: &Path, mode: u32) -> io::Result<()> {
        let mut state = self.begin_change()?;
        RealDisk.create_dir(path, mode)?;
        state.push_pending(Undo::RemoveDir(path.into()), &[path]);
        Ok(())
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.begin_sync()?.mark_synced(|folder| folder == path);
        Ok(())
    }

    fn sync_volume(&self, _: &Path) -> io::Result<()> {
        let mut state = self.begin_sync()?;
        state.mark_synced(|_| true);
        state.dirty.clear();
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.begin_change()?;
        RealDisk.rename(from, to)?;
        state.track_rename(from, to);
        let undo = Undo::Rename { from: from.into(), to: to.into(), replaced: None };
        state.push_pending(undo, &[from, to]);
        Ok(())
    }

    fn rename_over(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.begin_change()?;
        let replaced = if to.exists() { Some(self.link_into_trash(&mut state, to)?) } else { None };
        RealDisk.rename_over(from, to)?;
        state.track_rename(from, to);
        state
            .push_pending(Undo::Rename { from: from.into(), to: to.into(), replaced }, &[from, to]);
        Ok(())
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let mut state = self.begin_change()?;
        let kept = self.link_into_trash(&mut state, path)?;
        RealDisk.remove_file(path)?;
        state.dirty.remove(path);
        state.push_pending(Undo::Restore { path: path.into(), kept }, &[path]);
        Ok(())
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        let mut state = self.begin_change()?;
        RealDisk.remove_dir(path)?;
        // Pending changes inside a removed directory become durable with its removal.
        let above = path.parent().unwrap_or(path);
        for pending in &mut state.pending {
            if pending.folders.remove(path) {
                pending.folders.insert(above.into());
            }
        }
        state.push_pending(Undo::CreateDir(path.into()), &[path]);
        Ok(())
    }

    fn symlink(&self, target: &Path, path: &Path) -> io::Result<()> {
        let mut state = self.begin_change()?;
        RealDisk.symlink(target, path)?;
        state.push_pending(Undo::RemoveFile(path.into()), &[path]);
        Ok(())
    }

    fn create_with_attributes(
        &self,
        new: NewEntry<'_>,
        path: &Path,
        to: &Attributes,
        owners: OwnerPolicy,
    ) -> io::Result<()> {
        let mut state = self.begin_change()?;
        RealDisk.create_with_attributes(new, path, to, owners)?;
        let undo = match new {
            NewEntry::Folder => Undo::RemoveDir(path.into()),
            NewEntry::Link(_) => Undo::RemoveFile(path.into()),
        };
        state.push_pending(undo, &[path]);
        Ok(())
    }

    fn set_attributes(&self, path: &Path, to: &Attributes, owners: OwnerPolicy) -> io::Result<()> {
        drop(self.begin_change()?);
        RealDisk.set_attributes(path, to, owners)
    }

    fn set_file_attributes(
        &self,
        file: &File,
        path: &Path,
        to: &Attributes,
        owners: OwnerPolicy,
    ) -> io::Result<()> {
        drop(self.begin_change()?);
        RealDisk.set_file_attributes(file, path, to, owners)
    }

    fn space(&self, path: &Path) -> io::Result<DiskSpace> {
        let mut space = RealDisk.space(path)?;
        let state = self.state();
        if let Fault::Full(limit) = state.fault {
            space.free_bytes = limit.saturating_sub(state.written);
        }
        if state.fault == Fault::OutOfInodes {
            space.free_inodes = Some(0);
        }
        space.is_read_only |= state.fault == Fault::ReadOnly;
        Ok(space)
    }
}
