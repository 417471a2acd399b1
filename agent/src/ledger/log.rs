//! The ledger's file: an append-only log of entries.
//!
//! ```text
//! file    "GFLEDGER" format:u32 0:u32   checkpoint?   record*   zeros
//! record  length:u32 crc:u32 position:u32 header_crc:u32   payload   zeros up to a multiple of 16
//! payload version:u8 JSON
//! ```
//! A file of format 2 begins with a checkpoint: a record with the position of the last entry that
//! it stands for. Such a file is written whole and then renamed, so its checkpoint is never
//! incomplete.
//!
//! The running hash (S8) is not stored in records: `chain(n) = SHA-256(chain(n-1), payload n)`, its
//! first 16 bytes, from zeros on, so that ledgers of older builds have it too.
//!
//! Numbers are little-endian, checksums CRC-32. The room behind the last record is preallocated
//! and zero. A record counts when `sync` has returned, so only the last one can be incomplete: its
//! header lies within one 512-byte sector, which a disk writes whole or not at all, and its payload
//! has no zero byte, so zeros at its end or a sector of zeros in it were never written. That is
//! healed by cutting the record off, for nobody was told that it is there. Everything else is
//! damage, and never skipped.

use std::{
    io,
    path::{Path, PathBuf},
};

use grayfin_agent_core::{LedgerEntry, entries};
use grayfin_proto::util::sha256::Sha256;
use serde::{Serialize, de::DeserializeOwned};

use crate::ledger::{
    Error,
    checkpoint::{Checkpoint, Contents},
    hash_chain::{ChainHash, HashChain},
    storage::{Storage, is_all_zero},
};

/// First bytes of the file.
const MAGIC: &[u8; 8] = b"GFLEDGER";

/// Format of the file around the entries.
const FORMAT: u32 = 1;

/// The format with a checkpoint.
const FORMAT_COMPACTED: u32 = 2;

/// A compaction is due when the entries have grown by so many bytes: some thirty turns, or one
/// large upgrade.
pub(super) const COMPACT_AFTER: u64 = 512 << 10;

/// Length of the file's header, and alignment of records.
const ALIGN: usize = 16;

/// The unit that a disk writes atomically.
const SECTOR: usize = 512;

/// The longest payload: a plan of the largest message (64 MiB) and what is around it.
const PAYLOAD_MAX: usize = 80 << 20;

/// Space that is preallocated after the last record: an order with a plan for three hosts takes
/// about 10 KiB, and a sequence with it about 60 KiB.
const AHEAD: u64 = 1 << 20;

/// An open log with its replayed contents.
#[derive(Debug)]
pub(super) struct OpenedLog {
    pub(super) log: Log,
    pub(super) contents: Contents,
    /// The offset at which a torn last record was truncated.
    pub(super) healed_at: Option<u64>,
}

/// The open log.
#[derive(Debug)]
pub(super) struct Log {
    storage: Box<dyn Storage>,
    file: PathBuf,
    /// Where the next record goes.
    end: u64,
    /// The end of the allocated space.
    allocated: u64,
    /// Where the records ended when compaction was last tried.
    compacted_at: u64,
    pub(super) chain: HashChain,
    /// An fsync failed: the content on disk is unknown until it is read again.
    poisoned: bool,
}

impl Log {
    /// Opens a log, initializing it if it is empty. `file` is only named in errors.
    pub(super) fn open(mut storage: Box<dyn Storage>, file: &Path) -> Result<OpenedLog, Error> {
        let io_error = |what| move |source| Error::Io { what, file: file.to_owned(), source };
        let bytes = storage.read().map_err(io_error("read"))?;
        if is_all_zero(&bytes) {
            // The file is new, or its creator died before the first entry, so nothing is lost.
            storage.truncate(0).map_err(io_error("truncate"))?;
            storage.write_at(0, &file_header(FORMAT)).map_err(io_error("write"))?;
            storage.sync().map_err(io_error("sync"))?;
            return Ok(Self::from_scan(storage, file, ScanResult::default(), ALIGN as u64));
        }

        let records = scan(file, &bytes)?;
        if records.is_torn {
            storage.truncate(records.end as u64).map_err(io_error("truncate"))?;
        }

        // The last record's fsync may have failed. Linux then serves it from the page cache and
        // treats it as clean, until it is written again.
        let last_record =
            bytes.get(records.last_offset..records.end.min(bytes.len())).unwrap_or_default();
        storage.write_at(records.last_offset as u64, last_record).map_err(io_error("write"))?;
        storage.sync().map_err(io_error("sync"))?;
        let allocated = storage.length().map_err(io_error("read"))?;
        Ok(Self::from_scan(storage, file, records, allocated))
    }

    fn from_scan(
        storage: Box<dyn Storage>,
        file: &Path,
        records: ScanResult,
        allocated: u64,
    ) -> OpenedLog {
        let file = file.to_owned();
        let end = records.end as u64;
        let compacted_at = records.first_offset as u64;
        let chain = HashChain(records.chain);
        let log = Self { storage, file, end, allocated, compacted_at, chain, poisoned: false };
        OpenedLog { log, contents: records.contents, healed_at: records.is_torn.then_some(end) }
    }

    /// Returns the number of committed records.
    pub(super) fn position(&self) -> u64 {
        self.chain.0.len() as u64
    }

    /// Rereads the whole file, for entries that are no longer in memory.
    pub(super) fn reread(&mut self) -> Result<Contents, Error> {
        let bytes = self.storage.read().map_err(|source| self.io_error("read", source))?;
        let mut contents = scan(&self.file, &bytes)?.contents;
        // A record whose fsync failed is present, but not committed.
        let committed_count = self.position().saturating_sub(contents.checkpoint.state.position);
        contents.entries.truncate(usize::try_from(committed_count).unwrap_or(usize::MAX));
        Ok(contents)
    }

    /// Whether the log has grown enough to be compacted.
    pub(super) const fn needs_compaction(&self) -> bool {
        self.end.saturating_sub(self.compacted_at) >= COMPACT_AFTER
    }

    /// Replaces all records with the checkpoint that `build_checkpoint` builds from them; reserved
    /// space stays. On an error nothing has changed, or the log is poisoned until it is
    /// reopened.
    pub(super) fn compact(
        &mut self,
        build_checkpoint: impl FnOnce(&Contents, &HashChain) -> Checkpoint,
    ) -> Result<(), Error> {
        if self.poisoned {
            return Err(Error::Poisoned { file: self.file.clone() });
        }

        // Do not retry a failed compaction with each entry.
        self.compacted_at = self.end;
        let checkpoint = build_checkpoint(&self.reread()?, &self.chain);
        let (record, _) = encode_record(entries::VERSION, &checkpoint, self.position(), None)
            .ok_or_else(|| Error::TooLong { file: self.file.clone(), max: PAYLOAD_MAX })?;
        let bytes = [file_header(FORMAT_COMPACTED), record].concat();
        // If the checkpoint does not round-trip, as with an open lock, the entries stay in place.
        let is_lossless =
            scan(&self.file, &bytes).is_ok_and(|records| records.contents.checkpoint == checkpoint);
        if !is_lossless {
            return Err(
                self.io_error("compact", io::Error::other("the checkpoint would lose something"))
            );
        }

        let reserved_bytes = self.allocated.saturating_sub(self.end);
        self.storage
            .replace(&bytes, reserved_bytes)
            .map_err(|source| self.io_error("compact", source))?;
        self.end = bytes.len() as u64;
        (self.compacted_at, self.allocated) = (self.end, self.end.saturating_add(reserved_bytes));

        self.poisoned = true;
        self.storage.sync().map_err(|source| self.io_error("sync", source))?;
        self.poisoned = false;
        Ok(())
    }

    /// Preallocates space for this many more bytes.
    pub(super) fn reserve(&mut self, bytes: u64) -> Result<(), Error> {
        let required_end = self.end.saturating_add(bytes);
        if required_end > self.allocated {
            let extra_bytes = required_end - self.allocated;
            self.storage
                .allocate(self.allocated, extra_bytes)
                .map_err(|source| self.io_error("allocate disk space in", source))?;
            self.allocated = required_end;
        }
        Ok(())
    }

    /// Appends durably and returns the position. On an error nothing was appended, or the log is
    /// poisoned until it is reopened.
    pub(super) fn append(&mut self, entry: &LedgerEntry) -> Result<u64, Error> {
        if self.poisoned {
            return Err(Error::Poisoned { file: self.file.clone() });
        }

        let position = self.position().saturating_add(1);
        let (record, hash) = encode_record(entries::VERSION, entry, position, self.chain.0.last())
            .ok_or_else(|| Error::TooLong { file: self.file.clone(), max: PAYLOAD_MAX })?;
        let length = record.len() as u64;
        if self.end.saturating_add(length) > self.allocated {
            self.reserve(length.max(AHEAD))?;
        }

        self.poisoned = true;
        self.storage
            .write_at(self.end, &record)
            .map_err(|source| self.io_error("write", source))?;
        self.storage.sync().map_err(|source| self.io_error("sync", source))?;
        self.poisoned = false;

        self.end = self.end.saturating_add(length);
        self.chain.0.push(hash);
        Ok(position)
    }

    /// Writes half of a record and does not sync it, as a power loss may: for fail points.
    pub(super) fn append_torn(&mut self, entry: &LedgerEntry) {
        let position = self.position().saturating_add(1);
        if let Some((record, _)) = encode_record(entries::VERSION, entry, position, None) {
            let half = record.get(..record.len() / 2).unwrap_or_default();
            // Whether the write reaches the disk is deliberately left open.
            drop(self.storage.write_at(self.end, half));
            self.poisoned = true;
        }
    }

    fn io_error(&self, what: &'static str, source: io::Error) -> Error {
        Error::Io { what, file: self.file.clone(), source }
    }
}

/// Parses a ledger file's bytes; a torn last entry is skipped.
pub(super) fn parse(file: &Path, bytes: &[u8]) -> Result<Contents, Error> {
    if is_all_zero(bytes) {
        return Ok(Contents::default());
    }
    Ok(scan(file, bytes)?.contents)
}

fn file_header(format: u32) -> Vec<u8> {
    let mut header = MAGIC.to_vec();
    header.extend(format.to_le_bytes());
    header.resize(ALIGN, 0);
    header
}

/// Encodes a record, and computes its running hash from the previous one.
fn encode_record(
    version: u8,
    content: &impl Serialize,
    position: u64,
    previous_hash: Option<&ChainHash>,
) -> Option<(Vec<u8>, ChainHash)> {
    let mut payload = vec![version];
    serde_json::to_writer(&mut payload, content).ok()?;
    if payload.len() > PAYLOAD_MAX {
        return None;
    }

    let mut record = u32::try_from(payload.len()).ok()?.to_le_bytes().to_vec();
    record.extend(crc32fast::hash(&payload).to_le_bytes());
    record.extend(u32::try_from(position).ok()?.to_le_bytes());
    record.extend(crc32fast::hash(&record).to_le_bytes());
    let hash = next_hash(previous_hash, &payload);
    record.append(&mut payload);
    record.resize(record.len().next_multiple_of(ALIGN), 0);
    Some((record, hash))
}

/// Returns the running hash after one more payload.
fn next_hash(previous_hash: Option<&ChainHash>, payload: &[u8]) -> ChainHash {
    let mut hasher = Sha256::new();
    hasher.update(previous_hash.copied().unwrap_or_default());
    hasher.update(payload);
    let mut hash = ChainHash::default();
    hash.iter_mut().zip(hasher.finalize()).for_each(|(to, from)| *to = from);
    hash
}

/// The valid records of a ledger file, and whether its tail is torn.
#[derive(Debug)]
struct ScanResult {
    contents: Contents,
    chain: Vec<ChainHash>,
    /// Where the first entry begins.
    first_offset: usize,
    /// Where the last record begins.
    last_offset: usize,
    /// Where the next record goes.
    end: usize,
    /// A torn record is at `end`.
    is_torn: bool,
}

impl Default for ScanResult {
    fn default() -> Self {
        let contents = Contents::default();
        Self {
            contents,
            chain: Vec::new(),
            first_offset: ALIGN,
            last_offset: 0,
            end: ALIGN,
            is_torn: false,
        }
    }
}

/// The framing in front of each record in the ledger file.
struct RecordHeader {
    length: usize,
    crc: u32,
    position: u32,
}

/// Parses and verifies a ledger file. A partly written last record sets `is_torn`; any other
/// damage is an error.
fn scan(file: &Path, bytes: &[u8]) -> Result<ScanResult, Error> {
    let damaged = |offset: usize, entry: usize, why: &str| Error::Damaged {
        file: file.to_owned(),
        offset: offset as u64,
        entry: entry as u64,
        why: why.to_owned(),
    };

    if bytes.get(..8) != Some(MAGIC) {
        return Err(damaged(0, 0, "it does not begin as a ledger does"));
    }
    let mut records = match read_u32(bytes, 8) {
        Some(FORMAT) => ScanResult::default(),
        Some(FORMAT_COMPACTED) => read_checkpoint(file, bytes)
            .map_err(|e| e.unwrap_or_else(|| damaged(ALIGN, 0, "its checkpoint is damaged")))?,
        Some(version) if version > FORMAT_COMPACTED => {
            return Err(Error::Newer {
                file: file.to_owned(),
                found: version,
                known: FORMAT_COMPACTED,
            });
        }
        Some(_) | None => return Err(damaged(8, 0, "its format number is not one")),
    };

    loop {
        let offset = records.end;
        let position = records.chain.len() + 1;
        let (payload, next_offset) = match scan_record(bytes, offset, position) {
            ScannedRecord::Intact { payload, next_offset } => (payload, next_offset),
            ScannedRecord::End => return Ok(records),
            ScannedRecord::Torn => return Ok(ScanResult { is_torn: true, ..records }),
            ScannedRecord::Damaged(why) => return Err(damaged(offset, position, &why)),
        };

        let entry = decode_payload(file, payload).map_err(|e| {
            e.unwrap_or_else(|| damaged(offset, position, "its content is not an entry"))
        })?;
        records.contents.entries.push(entry);
        records.chain.push(next_hash(records.chain.last(), payload));
        (records.last_offset, records.end) = (offset, next_offset);
    }
}

/// What a ledger file holds where a record is expected.
enum ScannedRecord<'a> {
    Intact {
        payload: &'a [u8],
        next_offset: usize,
    },
    /// Nothing but zeros follows.
    End,
    /// A partly written last record.
    Torn,
    Damaged(String),
}

/// Verifies the header and checksum of the record at `offset`, which must be entry `position`.
fn scan_record(bytes: &[u8], offset: usize, position: usize) -> ScannedRecord<'_> {
    let rest = bytes.get(offset..).unwrap_or_default();
    if is_all_zero(rest) {
        return ScannedRecord::End;
    }
    if rest.len() < ALIGN {
        // The file was extended by less than a header.
        return ScannedRecord::Torn;
    }

    let Some(header) = parse_header(rest) else {
        if is_first_sector_missing(rest, offset) && !has_later_record(rest, position) {
            return ScannedRecord::Torn;
        }
        return ScannedRecord::Damaged("its header is damaged".to_owned());
    };
    if header.position as usize != position {
        return ScannedRecord::Damaged(format!("it says that it is entry {}", header.position));
    }

    let Some(payload) = rest.get(ALIGN..ALIGN.saturating_add(header.length)) else {
        return ScannedRecord::Torn;
    };
    let next_offset = (offset + ALIGN + header.length).next_multiple_of(ALIGN);
    if crc32fast::hash(payload) != header.crc {
        let is_last = is_all_zero(bytes.get(next_offset..).unwrap_or_default());
        if is_last && has_hole(payload, offset + ALIGN) {
            return ScannedRecord::Torn;
        }
        return ScannedRecord::Damaged("its content does not match its checksum".to_owned());
    }
    ScannedRecord::Intact { payload, next_offset }
}

/// Reads the checkpoint of a compacted file. `Err(None)` means corruption.
fn read_checkpoint(file: &Path, bytes: &[u8]) -> Result<ScanResult, Option<Error>> {
    let rest = bytes.get(ALIGN..).ok_or(None)?;
    let header = parse_header(rest).ok_or(None)?;
    let payload = rest.get(ALIGN..ALIGN.saturating_add(header.length));
    let payload = payload.filter(|it| crc32fast::hash(it) == header.crc).ok_or(None)?;
    let checkpoint: Checkpoint = decode_payload(file, payload)?;

    let chain = checkpoint.chain.0.clone();
    let position = u64::from(header.position);
    if position == 0 || chain.len() as u64 != position || checkpoint.state.position != position {
        return Err(None);
    }

    let end = (2 * ALIGN + header.length).next_multiple_of(ALIGN);
    let contents = Contents { checkpoint, entries: Vec::new() };
    // With `last_offset: end`, `open` does not rewrite the checkpoint, which is already durable.
    Ok(ScanResult { contents, chain, first_offset: end, last_offset: end, end, is_torn: false })
}

fn read_u32(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(offset..offset + 4)?.try_into().ok()?))
}

fn parse_header(rest: &[u8]) -> Option<RecordHeader> {
    let length = read_u32(rest, 0)?;
    let crc = read_u32(rest, 4)?;
    let position = read_u32(rest, 8)?;
    let header_crc = read_u32(rest, 12)?;
    let length = usize::try_from(length).ok()?;
    let is_valid =
        crc32fast::hash(rest.get(..12)?) == header_crc && (1..=PAYLOAD_MAX).contains(&length);
    is_valid.then_some(RecordHeader { length, crc, position })
}

/// Whether the sector with the record's header, which begins at file offset `start`, was not
/// written although later ones of the same record were.
fn is_first_sector_missing(rest: &[u8], start: usize) -> bool {
    let sector_rest = SECTOR - start % SECTOR;
    rest.iter().take(sector_rest).all(|byte| *byte == 0)
}

/// Whether a later record than `position` follows: then `position` was synced and is not torn.
fn has_later_record(rest: &[u8], position: usize) -> bool {
    let mut slots = rest.chunks(ALIGN);
    slots.any(|slot| parse_header(slot).is_some_and(|header| header.position as usize > position))
}

/// Whether the end of the payload, or some sector's part of it, is zero and so was never written.
/// The payload begins at file offset `start`.
fn has_hole(payload: &[u8], start: usize) -> bool {
    let head_len = (SECTOR - start % SECTOR).min(payload.len());
    let (head, tail) = payload.split_at(head_len);
    let is_zeroed = |part: &[u8]| !part.is_empty() && part.iter().all(|byte| *byte == 0);
    payload.last() == Some(&0) || is_zeroed(head) || tail.chunks(SECTOR).any(is_zeroed)
}

/// `Err(None)` means corruption.
fn decode_payload<T: DeserializeOwned>(file: &Path, payload: &[u8]) -> Result<T, Option<Error>> {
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
