//! The host agent's persistent state: a durable list of [`LedgerEntry`] and its fold.
//!
//! One ledger for all installations of a host, in `STATE_DIR/ledger`. An entry that
//! [`Ledger::append`] returned `Ok` for survives a power loss. Entries that the core rejects as
//! illegal are never written.
//!
//! Readers never wait for the disk: they have their own fold, which applies an entry once it is
//! durable.
//!
//! When the ledger has grown and no lock is open, it is compacted (`checkpoint`).

mod checkpoint;
mod fail_points;
mod hash_chain;
mod high_water_mark;
mod log;
mod storage;

use std::{
    collections::VecDeque,
    fmt,
    fs::File,
    io,
    path::{Path, PathBuf},
};

use grayfin_agent_core::{EntryBody, IllegalTransition, LedgerEntry, State, entries};
use grayfin_proto::util::{clock, failpoint};
use grayfin_types::{
    Code, Generation, HostId, LedgerId, host_sequence::Report, lost_state::LedgerMark,
    rule::rule_enforced,
};
use parking_lot::{Mutex, MutexGuard};
use rustix::fs::FlockOperation;
use tokio::sync::watch;

use self::{
    checkpoint::Contents, hash_chain::HashChain, high_water_mark::HighWaterMarks, log::Log,
};
use crate::threads::run_blocking;

pub use self::fail_points::{entry_name, fail_points};
pub use high_water_mark::{archive_marks, mark_paths};
pub use storage::{RealFile, Storage};

/// File name of the ledger in the state directory.
pub const FILE: &str = "ledger";

/// Reports kept in memory; older ones are read from the file when a coordinator wants them again.
const RECENT: usize = 1024;

/// Bytes that must be free before the host is locked. Three attempts at every step, each with the
/// journal of a native upgrade (2000 entries of 300 bytes), take 2 MiB.
pub const LOCK_ROOM: u64 = 4 << 20;

/// Why the ledger cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{what} `{file}`")]
    Io {
        /// The operation that failed.
        what: &'static str,
        file: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error(
        "the ledger `{file}` is damaged at entry {entry}, byte {offset}: {why}; restore the file \
         from a copy of this very host taken after the last rollout, or move it away and let an \
         operator readmit the host"
    )]
    Damaged {
        file: PathBuf,
        /// How many bytes into the file the damage begins.
        offset: u64,
        /// Entry, from 1; 0 is the file's header.
        entry: u64,
        /// What is wrong.
        why: String,
    },
    /// Each entry is readable, but they do not follow from one another.
    #[error(
        "the ledger `{file}` is damaged: {source}; restore the file from a copy of this very host \
         taken after the last rollout, or move it away and let an operator readmit the host"
    )]
    Contradicts {
        file: PathBuf,
        /// What is wrong, and where.
        #[source]
        source: IllegalTransition,
    },
    #[error(
        "the ledger `{file}` has form {found}, this build reads up to {known}: start the newer \
         `grayfin-agent` again"
    )]
    Newer {
        file: PathBuf,
        /// Its format version.
        found: u32,
        /// The newest format version that this build reads.
        known: u32,
    },
    #[error(
        "the ledger `{file}` belongs to host `{found}`, this is host `{own}`: never copy a state \
         directory from one host to another"
    )]
    Stranger {
        file: PathBuf,
        /// Its host.
        found: String,
        /// The host that this agent is configured for.
        own: HostId,
    },
    #[error("another host agent works on `{folder}`: stop it first, or leave this one stopped")]
    Locked {
        /// The locked directory.
        folder: PathBuf,
    },
    /// The entry is an illegal transition; nothing was written.
    #[error(transparent)]
    Illegal(#[from] IllegalTransition),
    /// An earlier write failed and left the file's content unknown.
    #[error(
        "an earlier write to the ledger `{file}` failed: repair the disk and start the host agent \
         again"
    )]
    Poisoned { file: PathBuf },
    #[error("an entry for the ledger `{file}` is longer than {max} bytes")]
    TooLong {
        file: PathBuf,
        /// The longest allowed.
        max: usize,
    },
}

impl Error {
    pub fn code(&self) -> Code {
        match self {
            Self::Io { source, .. }
                if matches!(
                    source.kind(),
                    io::ErrorKind::StorageFull
                        | io::ErrorKind::QuotaExceeded
                        | io::ErrorKind::ReadOnlyFilesystem
                ) =>
            {
                Code::DiskTooSmall
            }
            Self::Io { .. }
            | Self::Damaged { .. }
            | Self::Contradicts { .. }
            | Self::Newer { .. }
            | Self::Stranger { .. }
            | Self::Poisoned { .. } => Code::LedgerCorrupt,
            Self::Locked { .. } => Code::AgentLocked,
            Self::Illegal(_) | Self::TooLong { .. } => Code::Internal,
        }
    }
}

/// The open ledger. Shared by everything that runs in a host agent.
pub struct Ledger {
    writer: Mutex<Writer>,
    durable: Mutex<DurableState>,
    position: watch::Sender<u64>,
    host: HostId,
    id: LedgerId,
}

/// The write side. Its lock is held during disk IO.
struct Writer {
    log: Log,
    marks: HighWaterMarks,
    /// Includes the entry that is being written.
    state: State,
}

/// The state as of the last fsync. Its lock is never held during disk IO.
struct DurableState {
    state: State,
    chain: HashChain,
    /// Why a high-water mark shows this ledger to be stale.
    stale_reason: Option<String>,
    recent: VecDeque<Report>,
    /// Entries up to this one may have reports that are not in `recent`.
    evicted_through: u64,
}

impl fmt::Debug for Ledger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ledger").field("id", &self.id).finish_non_exhaustive()
    }
}

impl Ledger {
    /// Opens or creates the ledger in `state_dir`, which must exist and be locked.
    pub fn open(state_dir: &Path, host: &HostId) -> Result<Self, Error> {
        let file = state_dir.join(FILE);
        let storage = RealFile::open(&file).map_err(|source| Error::Io {
            what: "open",
            file: file.clone(),
            source,
        })?;
        Self::open_with_storage(Box::new(storage), &file, host)
    }

    /// Opens a ledger on any storage; `file` is only named in errors.
    pub fn open_with_storage(
        storage: Box<dyn Storage>,
        file: &Path,
        host: &HostId,
    ) -> Result<Self, Error> {
        let mut opened_log = Log::open(storage, file)?;
        if let Some(offset) = opened_log.healed_at {
            tracing::warn!(
                file = %file.display(), at = offset, entries = opened_log.log.position(),
                "cut an incomplete last entry off the ledger: its writer died before it counted"
            );
        }

        if opened_log.log.position() == 0 {
            let entry = Self::first_entry(host);
            append_with_fail_points(&mut opened_log.log, &entry)?;
            opened_log.contents.entries.push(entry);
        }

        let contradiction_error = |source| Error::Contradicts { file: file.to_owned(), source };
        let state = opened_log.contents.state().map_err(contradiction_error)?;
        let (Some(id), Some(owner)) = (state.ledger.clone(), state.host.clone()) else {
            let why = "it does not say whose it is".to_owned();
            return Err(contradiction_error(IllegalTransition { position: 1, why }));
        };
        if owner != *host {
            let file = file.to_owned();
            let owner = owner.to_string();
            return Err(Error::Stranger { file, found: owner, own: host.clone() });
        }

        let mut durable = DurableState {
            state: state.clone(),
            chain: opened_log.log.chain.clone(),
            stale_reason: None,
            recent: VecDeque::new(),
            evicted_through: 0,
        };
        for report in opened_log.contents.reports(host, &opened_log.log.chain) {
            durable.cache_report(report);
        }
        Ok(Self {
            position: watch::Sender::new(state.position),
            writer: Mutex::new(Writer {
                log: opened_log.log,
                marks: HighWaterMarks::default(),
                state,
            }),
            durable: Mutex::new(durable),
            host: host.clone(),
            id,
        })
    }

    /// The entry that gives a new ledger a random ID, and names its host.
    fn first_entry(host: &HostId) -> LedgerEntry {
        let id = LedgerId::new(uuid::Uuid::new_v4().to_string())
            .expect("a UUID has only letters, digits and dashes");
        let body = EntryBody::Created { ledger: id, host: host.clone() };
        LedgerEntry { at_ms: clock::wall_ms(), body }
    }

    /// Maintains high-water marks in these directories, and compares the ledger with the existing
    /// ones (S8).
    #[must_use]
    pub fn with_high_water_marks(
        self,
        folders: impl IntoIterator<Item = PathBuf>,
        generation: Generation,
    ) -> Self {
        let chain_at = |position| self.lock_durable().chain.at(position);
        let marks =
            HighWaterMarks::open(&self.host, folders, generation, self.id.as_str(), chain_at);
        self.lock_durable().stale_reason.clone_from(&marks.lost);
        self.lock_writer().marks = marks;
        self
    }

    /// Why this ledger is stale, if a high-water mark outside its directory shows that.
    pub fn stale_reason(&self) -> Option<String> {
        self.lock_durable().stale_reason.clone()
    }

    /// Returns the random id (S8).
    pub fn id(&self) -> &LedgerId {
        &self.id
    }

    pub fn host(&self) -> &HostId {
        &self.host
    }

    /// Returns the number of entries.
    pub fn position(&self) -> u64 {
        *self.position.borrow()
    }

    /// Returns the position and running hash, now or at an earlier position (S8).
    pub fn mark(&self, position: Option<u64>) -> LedgerMark {
        let durable = self.lock_durable();
        let position = position.unwrap_or(durable.state.position);
        LedgerMark { position, chain: durable.chain.at(position) }
    }

    /// Returns a watch on the number of entries: it changes after each append.
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.position.subscribe()
    }

    /// Reads the state. `read` must be quick: it keeps writers waiting.
    pub fn state<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        read(&self.lock_durable().state)
    }

    /// Appends durably and returns the position. Blocks for the time of an fsync.
    pub fn append(&self, body: EntryBody) -> Result<u64, Error> {
        self.decide_and_append(|_| (Some(body), ())).map(|(position, ())| position)
    }

    /// Atomically decides from the state what to append, and appends it. Returns the position of
    /// the last entry afterwards, whether or not there is a new one.
    pub fn decide_and_append<T>(
        &self,
        decide: impl FnOnce(&State) -> (Option<EntryBody>, T),
    ) -> Result<(u64, T), Error> {
        run_blocking(|| self.decide_and_append_blocking(decide))
    }

    fn decide_and_append_blocking<T>(
        &self,
        decide: impl FnOnce(&State) -> (Option<EntryBody>, T),
    ) -> Result<(u64, T), Error> {
        let mut writer = self.lock_writer();
        let (body, result) = decide(&writer.state);
        let Some(body) = body else { return Ok((writer.state.position, result)) };

        let entry = LedgerEntry { at_ms: clock::wall_ms(), body };
        writer.state.apply(&entry)?;
        let position = match append_with_fail_points(&mut writer.log, &entry) {
            Ok(position) => position,
            Err(error) => {
                // Revert to the durable state. Cloning it before every write would be too slow.
                writer.state = self.state(State::clone);
                return Err(error);
            }
        };
        let chain = writer.log.chain.at(position);
        writer.marks.advance(self.id.as_str(), position, &chain, &entry.body);

        let mut durable = self.lock_durable();
        durable.state.apply(&entry)?;
        durable.chain.catch_up(&writer.log.chain);
        durable.stale_reason.clone_from(&writer.marks.lost);
        if let Some(report) = entries::entry_report(&self.host, position, &chain, &entry) {
            durable.cache_report(report);
        }
        drop(durable);
        self.position.send_replace(position);

        if writer.state.lock.is_none() && writer.log.needs_compaction() {
            // A failed compaction is only logged, because the entry is already durable.
            match writer.compact(&self.host) {
                Ok(()) => tracing::info!(position, "compacted the ledger"),
                Err(error) => {
                    let reason = grayfin_proto::net::client::error_chain(&error);
                    tracing::warn!(reason, "the ledger is not compacted");
                }
            }
        }
        Ok((position, result))
    }

    /// Preallocates disk space for this many more bytes (S5).
    pub fn reserve(&self, bytes: u64) -> Result<(), Error> {
        run_blocking(|| self.lock_writer().log.reserve(bytes))
    }

    /// Returns at most `max` reports for entries after `position`, and the position up to which
    /// there is nothing more to report. `None` if they are no longer in memory.
    pub fn recent_reports(&self, position: u64, max: usize) -> Option<ReportBatch> {
        let durable = self.lock_durable();
        let newer = durable.recent.iter().filter(|report| report.position > position);
        (position >= durable.evicted_through)
            .then(|| take_batch(newer.cloned(), max, durable.state.position))
    }

    /// Returns at most `max` reports after `position`, from the file if necessary. Blocks in that
    /// case.
    pub fn reports_after(&self, position: u64, max: usize) -> Result<ReportBatch, Error> {
        if let Some(batch) = self.recent_reports(position, max) {
            return Ok(batch);
        }

        let mut writer = self.lock_writer();
        let contents = writer.log.reread()?;
        let last_position = writer.log.position();
        let reports = contents.reports(&self.host, &writer.log.chain);
        Ok(take_batch(reports.filter(|report| report.position > position), max, last_position))
    }

    fn lock_writer(&self) -> MutexGuard<'_, Writer> {
        self.writer.lock()
    }

    fn lock_durable(&self) -> MutexGuard<'_, DurableState> {
        // Nothing panics while it is held; if something does, the state is still that of the disk.
        self.durable.lock()
    }
}

/// Reports, and the position up to which there are no others.
pub type ReportBatch = (Vec<Report>, u64);

fn take_batch(
    reports: impl Iterator<Item = Report>,
    max: usize,
    last_position: u64,
) -> ReportBatch {
    let batch: Vec<Report> = reports.take(max).collect();
    let covered_position =
        batch.last().filter(|_| batch.len() == max).map_or(last_position, |it| it.position);
    (batch, covered_position)
}

impl Writer {
    fn compact(&mut self, host: &HostId) -> Result<(), Error> {
        self.log.compact(|contents, chain| contents.to_checkpoint(host, &self.state, chain))
    }
}

impl DurableState {
    fn cache_report(&mut self, report: Report) {
        self.recent.push_back(report);
        if self.recent.len() > RECENT
            && let Some(oldest) = self.recent.pop_front()
        {
            self.evicted_through = oldest.position;
        }
    }
}

fn append_with_fail_points(log: &mut Log, entry: &LedgerEntry) -> Result<u64, Error> {
    let name = entry_name(&entry.body);
    failpoint::hit_fail_point(&["ledger", &name, "before"]);
    if failpoint::should_fail_at(&["ledger", &name, "torn"]) {
        log.append_torn(entry);
        failpoint::exit_at_fail_point(&format!("ledger.{name}.torn"));
    }
    let position = log.append(entry)?;
    failpoint::hit_fail_point(&["ledger", &name, "after"]);
    Ok(position)
}

/// Reads the last written state without changing anything; an empty state if there is no ledger.
/// For the command line, while a host agent is running.
pub fn peek(state_dir: &Path) -> Result<State, Error> {
    let contradiction_error = |source| Error::Contradicts { file: state_dir.join(FILE), source };
    read_contents(state_dir)?.state().map_err(contradiction_error)
}

/// Whether this host agent took the backup whose manifest has this digest.
pub fn has_taken_backup(state_dir: &Path, digest: &str) -> Result<bool, Error> {
    Ok(read_contents(state_dir)?.digests().any(|recorded_digest| recorded_digest == digest))
}

fn read_contents(state_dir: &Path) -> Result<Contents, Error> {
    let file = state_dir.join(FILE);
    let bytes = match std::fs::read(&file) {
        Ok(bytes) => bytes,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Contents::default()),
        Err(source) => return Err(Error::Io { what: "read", file, source }),
    };
    log::parse(&file, &bytes)
}

/// Locks that last as long as this value, or until the process dies.
#[derive(Debug)]
pub struct Locks(Vec<File>);

impl Locks {
    /// Locks the state directory and the directories of all installations. An installation whose
    /// directory does not exist is skipped: there is nothing to work on.
    pub fn acquire<'a>(
        state_dir: &Path,
        installations: impl IntoIterator<Item = &'a Path>,
    ) -> Result<Self, Error> {
        let mut locks = vec![lock_dir(state_dir).map_err(|e| lock_error(state_dir, e))?];
        for folder in installations {
            match lock_dir(folder) {
                Ok(file) => locks.push(file),
                Err(e) if e.kind() == io::ErrorKind::NotFound => {
                    tracing::warn!(folder = %folder.display(), "the installation is not there");
                }
                Err(e) => return Err(lock_error(folder, e)),
            }
        }
        Ok(Self(locks))
    }
}

/// Unlocks explicitly, because closing the files is not enough: a child process that is being
/// spawned has them open too, until it execs.
impl Drop for Locks {
    fn drop(&mut self) {
        for file in &self.0 {
            rustix::fs::flock(file, FlockOperation::Unlock).ok();
        }
    }
}

/// Locks the directory itself, so that no lock file has to be put into an installation. The
/// descriptor is close-on-exec, so that no helper keeps the lock.
fn lock_dir(folder: &Path) -> io::Result<File> {
    let file = File::open(folder)?;
    if rule_enforced("one-host-agent") {
        rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive)?;
    }
    Ok(file)
}

fn lock_error(folder: &Path, source: io::Error) -> Error {
    if source.kind() == io::ErrorKind::WouldBlock {
        return Error::Locked { folder: PathBuf::from(folder) };
    }
    Error::Io { what: "lock", file: PathBuf::from(folder), source }
}

#[cfg(test)]
mod tests;
