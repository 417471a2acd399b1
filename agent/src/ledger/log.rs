//! The ledger's file: an append-only log of entries.
//!
//! ```text
//! file    "GFLEDGER" format:u32 0:u32   record*   zeros
//! record  length:u32 crc:u32 position:u32 header_crc:u32   payload   zeros up to a multiple of 16
//! payload version:u8 JSON
//! ```
//! The running hash (S8) is not stored: `chain(n) = SHA-256(chain(n-1), payload n)`, its first 16
//! bytes, from zeros on, so that ledgers of older builds have it too.
//!
//! Numbers are little-endian, checksums CRC-32. The room behind the last record is preallocated
//! and zero. A record counts when `sync` has returned, so only the last one can be incomplete: its
//! header lies within one 512-byte sector, which a disk writes whole or not at all, and its payload
//! has no zero byte, so zeros at its end or a sector of zeros in it were never written. That is healed
//! by cutting the record off, for nobody was told that it is there. Everything else is damage, and
//! never skipped.

use std::{
    fmt, fs, io,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use data_encoding::HEXLOWER;
use grayfin_agent_core::{Entry, entries};
use rustix::fs::FallocateFlags;
use sha2::{Digest, Sha256};

use crate::ledger::Error;

/// First bytes of the file.
const MAGIC: &[u8; 8] = b"GFLEDGER";

/// Format of the file around the entries.
const FORMAT: u32 = 1;

/// Length of the file's header, and alignment of records.
const ALIGN: usize = 16;

/// What a disk writes whole or not at all.
const SECTOR: usize = 512;

/// The longest payload: a plan of the largest message (64 MiB) and what is around it.
const PAYLOAD_MAX: usize = 80 << 20;

/// Room that is kept allocated behind the last record: an order with a plan for three hosts takes
/// about 10 KiB, and a sequence with it about 60 KiB.
const AHEAD: u64 = 1 << 20;

/// The running hash over all payloads up to one.
type Sum = [u8; 16];

/// The running hash at each record; they are as many as the ledger is long.
#[derive(Debug, Clone, Default)]
pub(super) struct Chain(Vec<Sum>);

impl Chain {
    /// Returns the one at a position in hex; empty where there is none.
    pub(super) fn at(&self, position: u64) -> String {
        let at = usize::try_from(position).ok().and_then(|position| position.checked_sub(1));
        at.and_then(|at| self.0.get(at)).map(|sum| HEXLOWER.encode(sum)).unwrap_or_default()
    }

    /// Takes what a longer one has beyond.
    pub(super) fn catch_up(&mut self, longer: &Self) {
        self.0.extend(longer.0.iter().skip(self.0.len()));
    }
}

/// What opening found.
#[derive(Debug)]
pub(super) struct Opened {
    pub(super) log: Log,
    pub(super) entries: Vec<Entry>,
    /// An incomplete last record was cut off, here.
    pub(super) healed_at: Option<u64>,
}

/// The open log.
#[derive(Debug)]
pub(super) struct Log {
    storage: Box<dyn Storage>,
    file: PathBuf,
    /// Where the next record goes.
    end: u64,
    /// Up to where room is allocated.
    allocated: u64,
    pub(super) chain: Chain,
    /// A sync failed: what is on the disk is unknown until it is read again.
    poisoned: bool,
}

impl Log {
    /// Opens a log, making it if it is empty. `file` is only named in errors.
    pub(super) fn open(mut storage: Box<dyn Storage>, file: &Path) -> Result<Opened, Error> {
        let io = |what| move |source| Error::Io { what, file: file.to_owned(), source };
        let bytes = storage.read().map_err(io("read"))?;
        if all_zero(&bytes) {
            // New, or its maker died before the first entry: nobody was told anything.
            let mut header = MAGIC.to_vec();
            header.extend(FORMAT.to_le_bytes());
            header.resize(ALIGN, 0);
            storage.truncate(0).map_err(io("truncate"))?;
            storage.write_at(0, &header).map_err(io("write"))?;
            storage.sync().map_err(io("sync"))?;
            let end = ALIGN as u64;
            let log = Self::at(storage, file, end, end, Vec::new());
            return Ok(Opened { log, entries: Vec::new(), healed_at: None });
        }
        let read = scan(file, &bytes)?;
        let end = read.end as u64;
        if read.torn {
            storage.truncate(end).map_err(io("truncate"))?;
        }
        // Its sync may have failed. Linux then shows it from memory and takes it for written, until it is written again.
        let last = bytes.get(read.last..read.end.min(bytes.len())).unwrap_or_default();
        storage.write_at(read.last as u64, last).map_err(io("write"))?;
        storage.sync().map_err(io("sync"))?;
        let allocated = if read.torn { end } else { bytes.len() as u64 };
        Ok(Opened {
            log: Self::at(storage, file, end, allocated, read.chain),
            entries: read.entries,
            healed_at: read.torn.then_some(end),
        })
    }

    fn at(
        storage: Box<dyn Storage>,
        file: &Path,
        end: u64,
        allocated: u64,
        sums: Vec<Sum>,
    ) -> Self {
        Self { storage, file: file.to_owned(), end, allocated, chain: Chain(sums), poisoned: false }
    }

    /// Returns the number of records that count.
    pub(super) fn position(&self) -> u64 {
        self.chain.0.len() as u64
    }

    /// Reads everything again, for entries that are not in memory any more.
    pub(super) fn read_again(&mut self) -> Result<Vec<Entry>, Error> {
        let bytes = self.storage.read().map_err(|source| self.io("read", source))?;
        Ok(scan(&self.file, &bytes)?.entries)
    }

    /// Makes sure that so many bytes more find room.
    pub(super) fn reserve(&mut self, bytes: u64) -> Result<(), Error> {
        let wanted = self.end.saturating_add(bytes);
        if wanted > self.allocated {
            let more = wanted - self.allocated;
            self.storage
                .allocate(self.allocated, more)
                .map_err(|source| self.io("allocate room in", source))?;
            self.allocated = wanted;
        }
        Ok(())
    }

    /// Appends durably and returns the position. On an error nothing was appended, or the log
    /// takes no more until it is opened again.
    pub(super) fn append(&mut self, entry: &Entry) -> Result<u64, Error> {
        if self.poisoned {
            return Err(Error::Poisoned { file: self.file.clone() });
        }
        let position = self.position().saturating_add(1);
        let (record, sum) = encode(entry, position, self.chain.0.last())
            .ok_or_else(|| Error::TooLong { file: self.file.clone(), max: PAYLOAD_MAX })?;
        let length = record.len() as u64;
        if self.end.saturating_add(length) > self.allocated {
            self.reserve(length.max(AHEAD))?;
        }
        self.poisoned = true;
        self.storage.write_at(self.end, &record).map_err(|source| self.io("write", source))?;
        self.storage.sync().map_err(|source| self.io("sync", source))?;
        self.poisoned = false;
        self.end = self.end.saturating_add(length);
        self.chain.0.push(sum);
        Ok(position)
    }

    /// Writes half of a record and does not sync it, as a power loss may: for fail points.
    pub(super) fn append_torn(&mut self, entry: &Entry) {
        if let Some((record, _)) = encode(entry, self.position().saturating_add(1), None) {
            let half = record.get(..record.len() / 2).unwrap_or_default();
            // Whether it arrives is just what is left open.
            drop(self.storage.write_at(self.end, half));
            self.poisoned = true;
        }
    }

    fn io(&self, what: &'static str, source: io::Error) -> Error {
        Error::Io { what, file: self.file.clone(), source }
    }
}

/// Reads the entries of a file's bytes; an incomplete last one is left out.
pub(super) fn read(file: &Path, bytes: &[u8]) -> Result<Vec<Entry>, Error> {
    if all_zero(bytes) {
        return Ok(Vec::new());
    }
    Ok(scan(file, bytes)?.entries)
}

/// Makes a record, and the running hash at it from the one before.
fn encode(entry: &Entry, position: u64, before: Option<&Sum>) -> Option<(Vec<u8>, Sum)> {
    let mut payload = vec![entry.body.version()];
    serde_json::to_writer(&mut payload, entry).ok()?;
    if payload.len() > PAYLOAD_MAX {
        return None;
    }
    let mut record = u32::try_from(payload.len()).ok()?.to_le_bytes().to_vec();
    record.extend(crc32fast::hash(&payload).to_le_bytes());
    record.extend(u32::try_from(position).ok()?.to_le_bytes());
    record.extend(crc32fast::hash(&record).to_le_bytes());
    let sum = follow(before, &payload);
    record.append(&mut payload);
    record.resize(record.len().next_multiple_of(ALIGN), 0);
    Some((record, sum))
}

/// Returns the running hash after one more payload.
fn follow(before: Option<&Sum>, payload: &[u8]) -> Sum {
    let mut hash = Sha256::new();
    hash.update(before.copied().unwrap_or_default());
    hash.update(payload);
    let mut sum = Sum::default();
    sum.iter_mut().zip(hash.finalize()).for_each(|(to, from)| *to = from);
    sum
}

/// What a file holds.
#[derive(Debug)]
struct Read {
    entries: Vec<Entry>,
    chain: Vec<Sum>,
    /// Where the last record begins.
    last: usize,
    /// Where the next record goes.
    end: usize,
    /// An incomplete record stands there.
    torn: bool,
}

/// The parts of a record's header.
struct Header {
    length: usize,
    crc: u32,
    position: u32,
}

fn scan(file: &Path, bytes: &[u8]) -> Result<Read, Error> {
    let damaged = |offset: usize, entry: usize, why: &str| Error::Damaged {
        file: file.to_owned(),
        offset: offset as u64,
        entry: entry as u64,
        why: why.to_owned(),
    };
    if bytes.get(..8) != Some(MAGIC) {
        return Err(damaged(0, 0, "it does not begin as a ledger does"));
    }
    match number(bytes, 8) {
        Some(FORMAT) => {}
        Some(newer) if newer > FORMAT => {
            return Err(Error::Newer { file: file.to_owned(), found: newer, known: FORMAT });
        }
        Some(_) | None => return Err(damaged(8, 0, "its format number is not one")),
    }
    let torn = |read: Read| Ok(Read { torn: true, ..read });
    let mut read =
        Read { entries: Vec::new(), chain: Vec::new(), last: 0, end: ALIGN, torn: false };
    loop {
        let (end, at) = (read.end, read.entries.len() + 1);
        let rest = bytes.get(end..).unwrap_or_default();
        if all_zero(rest) {
            return Ok(read);
        }
        if rest.len() < ALIGN {
            // The file was extended by less than a header.
            return torn(read);
        }
        let Some(header) = header(rest) else {
            if first_sector_missing(rest, end) && !any_record(rest, at) {
                return torn(read);
            }
            return Err(damaged(end, at, "its header is damaged"));
        };
        if header.position as usize != at {
            return Err(damaged(end, at, &format!("it says that it is entry {}", header.position)));
        }
        let Some(payload) = rest.get(ALIGN..ALIGN.saturating_add(header.length)) else {
            return torn(read);
        };
        let next = (end + ALIGN + header.length).next_multiple_of(ALIGN);
        if crc32fast::hash(payload) != header.crc {
            let last = all_zero(bytes.get(next..).unwrap_or_default());
            if last && has_hole(payload, end + ALIGN) {
                return torn(read);
            }
            return Err(damaged(end, at, "its content does not match its checksum"));
        }
        let entry = decode(file, payload)
            .map_err(|e| e.unwrap_or_else(|| damaged(end, at, "its content is not an entry")))?;
        read.entries.push(entry);
        read.chain.push(follow(read.chain.last(), payload));
        (read.last, read.end) = (end, next);
    }
}

/// The room behind the last record is a mebibyte and more: compared in blocks, not byte by byte.
fn all_zero(bytes: &[u8]) -> bool {
    const ZEROS: [u8; 4096] = [0; 4096];
    bytes.chunks(ZEROS.len()).all(|block| ZEROS.starts_with(block))
}

fn number(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

fn header(rest: &[u8]) -> Option<Header> {
    let (length, crc) = (number(rest, 0)?, number(rest, 4)?);
    let (position, own) = (number(rest, 8)?, number(rest, 12)?);
    let length = usize::try_from(length).ok()?;
    let whole = crc32fast::hash(rest.get(..12)?) == own && (1..=PAYLOAD_MAX).contains(&length);
    whole.then_some(Header { length, crc, position })
}

/// Tells whether the sector with the record's header, which begins at `start` of the file, was not
/// written although later ones of the same record were.
fn first_sector_missing(rest: &[u8], start: usize) -> bool {
    let upto = SECTOR - start % SECTOR;
    rest.iter().take(upto).all(|byte| *byte == 0)
}

/// Tells whether a later record than `at` follows: then `at` was synced and is not incomplete.
fn any_record(rest: &[u8], at: usize) -> bool {
    let mut places = rest.chunks(ALIGN);
    places.any(|place| header(place).is_some_and(|found| found.position as usize > at))
}

/// Tells whether the end of the payload, or some sector's part of it, is zero and so was never
/// written. The payload begins at `start` of the file.
fn has_hole(payload: &[u8], start: usize) -> bool {
    let first = (SECTOR - start % SECTOR).min(payload.len());
    let (head, tail) = payload.split_at(first);
    let zero = |part: &[u8]| !part.is_empty() && part.iter().all(|byte| *byte == 0);
    payload.last() == Some(&0) || zero(head) || tail.chunks(SECTOR).any(zero)
}

/// `Err(None)` is plain damage.
fn decode(file: &Path, payload: &[u8]) -> Result<Entry, Option<Error>> {
    let (version, json) = payload.split_first().ok_or(None)?;
    if *version > entries::VERSION {
        return Err(Some(Error::Newer {
            file: file.to_owned(),
            found: u32::from(*version),
            known: u32::from(entries::VERSION),
        }));
    }
    serde_json::from_slice(json).map_err(|_| None)
}

// ----
// The ledger's port to the disk: one file.

/// The file that a ledger lives in.
pub trait Storage: fmt::Debug + Send {
    /// Reads everything.
    fn read(&mut self) -> io::Result<Vec<u8>>;
    /// Writes at a place. Not durable before [`Self::sync`].
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Cuts off everything from `length` on. Not durable before [`Self::sync`].
    fn truncate(&mut self, length: u64) -> io::Result<()>;
    /// Makes sure that writes in this range find room; what is new there reads as zeros.
    fn allocate(&mut self, offset: u64, length: u64) -> io::Result<()>;
    /// Makes all that was written durable. Must not return `Ok` before it is.
    fn sync(&mut self) -> io::Result<()>;
}

/// A real file.
#[derive(Debug)]
pub struct RealFile(fs::File);

impl RealFile {
    /// Opens the file, or makes it, durably named in its folder; readable by us only.
    pub fn open(path: &Path) -> io::Result<Self> {
        let file = fs::OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(path)?;
        file.sync_all()?;
        if let Some(folder) = path.parent() {
            fs::File::open(folder)?.sync_all()?;
        }
        Ok(Self(file))
    }
}

impl Storage for RealFile {
    fn read(&mut self) -> io::Result<Vec<u8>> {
        let length = self.0.metadata()?.len();
        let length = usize::try_from(length).map_err(|_| io::ErrorKind::FileTooLarge)?;
        let mut bytes = vec![0; length];
        self.0.read_exact_at(&mut bytes, 0)?;
        Ok(bytes)
    }

    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn truncate(&mut self, length: u64) -> io::Result<()> {
        self.0.set_len(length)
    }

    fn allocate(&mut self, offset: u64, length: u64) -> io::Result<()> {
        match rustix::fs::fallocate(&self.0, FallocateFlags::empty(), offset, length) {
            Err(rustix::io::Errno::OPNOTSUPP) => {
                // Zeros in place of the system call; only ever called beyond what is written.
                let zeros = vec![0; usize::try_from(length).unwrap_or(0)];
                self.0.write_all_at(&zeros, offset)
            }
            other => Ok(other?),
        }
    }

    fn sync(&mut self) -> io::Result<()> {
        self.0.sync_data()
    }
}
