//! The coordinator's one SQLite file: opening, checking, transactions, sealed values.
//!
//! Log, vote, state and events share the file, because its WAL is one ordered stream: whatever a
//! later `FULL` commit makes durable, every earlier commit is durable too, in order. Applying may
//! therefore leave the fsync to the next append.

use std::{
    fs,
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use data_encoding::HEXLOWER;
use grayfin_coordinator_core::FORMAT_VERSION;
use grayfin_proto::util::{clock::system_ms, sha256::Sha256};
use parking_lot::{Mutex, MutexGuard};
use rusqlite::{Connection, OpenFlags, OptionalExtension, backup::Backup, params};
use serde::{Serialize, de::DeserializeOwned};

use crate::raft::Error;

/// The name of the file within the state directory.
pub const FILE_NAME: &str = "coordinator.db";

/// The file's format version. A newer build writes a larger number.
const FORMAT: i64 = FORMAT_VERSION as i64;

/// The format version of a sealed value; it is the first byte of each.
const SEAL_VERSION: u8 = 1;

/// Version byte and CRC-32 in front of a sealed value's JSON.
const SEAL_HEAD: usize = 5;

/// How long to wait while an external `sqlite3` locks the file.
const BUSY_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to wait for another coordinator's lock. If that process was killed, the kernel releases
/// the lock a moment later, when its last thread has exited.
const LOCK_TIMEOUT: Duration = Duration::from_secs(3);
/// The delay between attempts to take the lock.
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(50);

/// All pages are copied in one step. The coordinator keeps writing meanwhile; an incremental copy
/// would restart with each command, and never finish under load.
const PAGES: i32 = i32::MAX;

/// The delay before retrying the copy, if the file is locked.
const PAUSE: Duration = Duration::from_millis(2);

const SCHEMA: &str = "
CREATE TABLE IF NOT EXISTS meta(k TEXT PRIMARY KEY, v BLOB NOT NULL) STRICT, WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS log(idx INTEGER PRIMARY KEY, body BLOB NOT NULL) STRICT;
CREATE TABLE IF NOT EXISTS events(
    rollout TEXT NOT NULL,
    seq INTEGER NOT NULL,
    body TEXT NOT NULL,
    PRIMARY KEY(rollout, seq)
) STRICT;";

/// How durable a transaction is when it returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Durability {
    /// On disk.
    Full,
    /// On disk with the next `Full` one or [`SqliteFile::sync`] at the latest.
    Deferred,
}

/// The coordinator's SQLite database, locked against a second process.
#[derive(Debug)]
pub(crate) struct SqliteFile {
    path: PathBuf,
    instance: String,
    writer: Mutex<Connection>,
    reader: Mutex<Connection>,
    /// The write-ahead log, for [`Self::sync`]. SQLite keeps it while a connection is open.
    wal: fs::File,
    // Held while the file is open: two coordinators on one directory would both vote.
    _lock: fs::File,
}

impl SqliteFile {
    /// Opens or creates the file in `dir`, and runs SQLite's integrity check.
    pub(crate) fn open(dir: &Path) -> Result<Self, Error> {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(dir)
            .map_err(|source| Error::Folder { folder: dir.to_owned(), source })?;
        let lock = lock_dir(dir)?;

        let path = dir.join(FILE_NAME);
        let is_new = !path.exists();
        let writer = Connection::open(&path).map_err(|e| map_sql_error(&path, e))?;
        writer.busy_timeout(BUSY_TIMEOUT).map_err(|e| map_sql_error(&path, e))?;
        if !is_new {
            check_integrity(&writer, &path)?;
        }
        init_schema(&writer, &path)?;
        let instance = instance_id(&writer).map_err(|e| map_sql_error(&path, e))?;
        let folder_error = |source| Error::Folder { folder: dir.to_owned(), source };
        let wal = fs::File::open(dir.join(format!("{FILE_NAME}-wal"))).map_err(folder_error)?;
        // A process that was killed may have left entries in the page cache only.
        wal.sync_data().map_err(folder_error)?;
        fs::File::open(dir).and_then(|d| d.sync_all()).map_err(folder_error)?;

        let reader = Connection::open_with_flags(
            &path,
            OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX,
        )
        .map_err(|e| map_sql_error(&path, e))?;
        reader.busy_timeout(BUSY_TIMEOUT).map_err(|e| map_sql_error(&path, e))?;

        Ok(Self {
            path,
            instance,
            writer: Mutex::new(writer),
            reader: Mutex::new(reader),
            wal,
            _lock: lock,
        })
    }

    /// Returns the random id that this directory got when it was created.
    pub(crate) fn instance(&self) -> &str {
        &self.instance
    }

    /// Whether the stored state is still that of an older build.
    pub(crate) fn has_older_format(&self, connection: &Connection) -> Result<bool, Error> {
        stored_format(connection).map(|format| format < FORMAT).map_err(|e| self.sql_error(e))
    }

    /// Gives the file this build's format, which an older build refuses.
    pub(crate) fn set_format(&self, connection: &Connection) -> Result<(), Error> {
        connection.pragma_update(None, "user_version", FORMAT).map_err(|e| self.sql_error(e))
    }

    pub(crate) fn unfinished_error(&self) -> Error {
        Error::Unfinished { file: self.path.clone() }
    }

    /// Builds the error for corrupt content in the file.
    pub(crate) fn damaged_error(&self, place: impl Into<String>, what: impl Into<String>) -> Error {
        Error::Damaged { file: self.path.clone(), place: place.into(), what: what.into() }
    }

    /// Runs `work` in one atomic transaction.
    pub(crate) fn write<T>(
        &self,
        durability: Durability,
        work: impl FnOnce(&Connection) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let connection = lock_connection(&self.writer);
        let begin = match durability {
            Durability::Full => "PRAGMA synchronous=FULL; BEGIN IMMEDIATE",
            Durability::Deferred => "PRAGMA synchronous=NORMAL; BEGIN IMMEDIATE",
        };
        connection.execute_batch(begin).map_err(|e| map_sql_error(&self.path, e))?;

        let result = work(&connection).and_then(|value| {
            connection.execute_batch("COMMIT").map_err(|e| map_sql_error(&self.path, e))?;
            Ok(value)
        });
        if result.is_err()
            && let Err(error) = connection.execute_batch("ROLLBACK")
        {
            // The caller gets the first error. After most errors, SQLite has rolled back
            // automatically.
            tracing::debug!(%error, "roll back a failed transaction");
        }
        result
    }

    /// Makes every finished transaction durable, as a `Full` one would. Readers and writers go on
    /// meanwhile.
    pub(crate) fn sync(&self) -> Result<(), Error> {
        self.wal.sync_data().map_err(|source| Error::Folder { folder: self.path.clone(), source })
    }

    /// Moves everything from the WAL into the file proper.
    pub(crate) fn checkpoint(&self) -> Result<(), Error> {
        lock_connection(&self.writer)
            .query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(()))
            .map_err(|e| map_sql_error(&self.path, e))
    }

    /// Saves a durable copy next to the file, before a repair overwrites something. Returns its
    /// path.
    pub(crate) fn save_copy(&self) -> Result<PathBuf, Error> {
        let target = self.path.with_file_name(format!("before-repair-{}.db", system_ms()));
        let part = target.with_extension("part");
        let folder_error = |source| Error::Folder { folder: target.clone(), source };
        let save = || {
            let mut options = fs::OpenOptions::new();
            let file = options
                .create_new(true)
                .write(true)
                .mode(0o600)
                .open(&part)
                .map_err(folder_error)?;
            self.read(|source| copy_database(source, &part))?;
            file.sync_all().and_then(|()| fs::rename(&part, &target)).map_err(folder_error)?;
            fs::File::open(self.path.with_file_name("."))
                .and_then(|it| it.sync_all())
                .map_err(folder_error)
        };
        save().inspect_err(|_| drop(fs::remove_file(&part)))?;
        Ok(target)
    }

    /// Reads on a dedicated connection, which never waits for a writer.
    pub(crate) fn read<T>(
        &self,
        work: impl FnOnce(&Connection) -> Result<T, Error>,
    ) -> Result<T, Error> {
        work(&lock_connection(&self.reader))
    }

    /// Reads a sealed value of the `meta` table.
    pub(crate) fn get_meta<T: DeserializeOwned>(
        &self,
        connection: &Connection,
        key: &str,
    ) -> Result<Option<T>, Error> {
        self.get_meta_bytes(connection, key)?.map(|sealed| self.unseal(key, &sealed)).transpose()
    }

    /// Reads a value of the `meta` table as it is stored.
    pub(crate) fn get_meta_bytes(
        &self,
        connection: &Connection,
        key: &str,
    ) -> Result<Option<Vec<u8>>, Error> {
        connection
            .prepare_cached("SELECT v FROM meta WHERE k = ?1")
            .and_then(|mut s| s.query_row([key], |row| row.get(0)).optional())
            .map_err(|e| map_sql_error(&self.path, e))
    }

    /// Writes a sealed value into the `meta` table.
    pub(crate) fn put_meta<T: Serialize>(
        &self,
        connection: &Connection,
        key: &str,
        value: &T,
    ) -> Result<(), Error> {
        self.put_meta_bytes(connection, key, &seal(value)?)
    }

    /// Writes a value into the `meta` table as it is.
    pub(crate) fn put_meta_bytes(
        &self,
        connection: &Connection,
        key: &str,
        sealed: &[u8],
    ) -> Result<(), Error> {
        connection
            .prepare_cached("INSERT OR REPLACE INTO meta(k, v) VALUES(?1, ?2)")
            .and_then(|mut s| s.execute(params![key, sealed]))
            .map_err(|e| map_sql_error(&self.path, e))?;
        Ok(())
    }

    /// Removes a value from the `meta` table, if it is there.
    pub(crate) fn delete_meta(&self, connection: &Connection, key: &str) -> Result<(), Error> {
        connection
            .execute("DELETE FROM meta WHERE k = ?1", [key])
            .map(drop)
            .map_err(|e| self.sql_error(e))
    }

    /// Verifies and decodes a sealed value that was found at `place`.
    pub(crate) fn unseal<T: DeserializeOwned>(
        &self,
        place: &str,
        sealed: &[u8],
    ) -> Result<T, Error> {
        let json = open_seal(sealed).map_err(|detail| self.damaged_error(place, detail))?;
        serde_json::from_slice(json).map_err(|e| self.damaged_error(place, e.to_string()))
    }

    /// Wraps an SQLite error with the file's name.
    pub(crate) fn sql_error(&self, error: rusqlite::Error) -> Error {
        map_sql_error(&self.path, error)
    }
}

/// Copies a consistent snapshot of a database into a file.
pub(super) fn copy_database(source: &Connection, target: &Path) -> Result<(), Error> {
    let sql_error = |source| Error::Sql { file: target.to_owned(), source };
    let mut destination = Connection::open(target).map_err(sql_error)?;
    Backup::new(source, &mut destination)
        .and_then(|backup| backup.run_to_completion(PAGES, PAUSE, None))
        .map_err(sql_error)
}

/// Puts version byte and checksum in front of a value's JSON.
pub(crate) fn seal<T: Serialize>(value: &T) -> Result<Vec<u8>, Error> {
    serde_json::to_vec(value).map(|json| seal_bytes(&json)).map_err(Error::Encode)
}

/// Puts version byte and checksum in front of bytes.
pub(crate) fn seal_bytes(content: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(SEAL_HEAD + content.len());
    out.push(SEAL_VERSION);
    out.extend_from_slice(&crc32fast::hash(content).to_le_bytes());
    out.extend_from_slice(content);
    out
}

/// Checks version byte and checksum and returns the JSON.
pub fn open_seal(sealed: &[u8]) -> Result<&[u8], String> {
    let (head, json) = sealed.split_at_checked(SEAL_HEAD).ok_or("it is cut short")?;
    let (version, checksum) = head.split_first().ok_or("it is empty")?;
    if *version != SEAL_VERSION {
        return Err(format!("its version byte is {version}, this build reads {SEAL_VERSION}"));
    }
    if checksum == crc32fast::hash(json).to_le_bytes() {
        Ok(json)
    } else {
        Err("its checksum does not match".to_owned())
    }
}

fn lock_connection(mutex: &Mutex<Connection>) -> MutexGuard<'_, Connection> {
    // A panic in the middle of a transaction leaves it open; SQLite refuses the next `BEGIN` then.
    mutex.lock()
}

#[expect(clippy::disallowed_methods, reason = "before anything else runs in this process")]
fn lock_dir(dir: &Path) -> Result<fs::File, Error> {
    let folder_error = |source| Error::Folder { folder: dir.to_owned(), source };
    let lock = fs::OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .mode(0o600)
        .open(dir.join("coordinator.lock"))
        .map_err(folder_error)?;

    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        match rustix::fs::flock(&lock, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(lock),
            Err(rustix::io::Errno::WOULDBLOCK) if Instant::now() < deadline => {
                std::thread::sleep(LOCK_RETRY_DELAY);
            }
            Err(rustix::io::Errno::WOULDBLOCK) => {
                return Err(Error::Busy { folder: dir.to_owned() });
            }
            Err(errno) => return Err(folder_error(errno.into())),
        }
    }
}

fn check_integrity(connection: &Connection, path: &Path) -> Result<(), Error> {
    let damaged = |what: String| Error::Damaged {
        file: path.to_owned(),
        place: "the SQLite file itself".to_owned(),
        what,
    };
    let result: Result<Vec<String>, _> = connection
        .prepare("PRAGMA integrity_check(10)")
        .and_then(|mut s| s.query_map([], |row| row.get(0))?.collect());
    match result {
        Ok(lines) if lines.iter().all(|line| line == "ok") => Ok(()),
        Ok(lines) => Err(damaged(lines.join("; "))),
        Err(error) => Err(damaged(error.to_string())),
    }
}

fn stored_format(connection: &Connection) -> rusqlite::Result<i64> {
    connection.pragma_query_value(None, "user_version", |row| row.get(0))
}

/// Sets up pragmas and schema. A new file gets this build's format.
fn init_schema(connection: &Connection, path: &Path) -> Result<(), Error> {
    let sql_error = |e| map_sql_error(path, e);
    let format = stored_format(connection).map_err(sql_error)?;
    if format > FORMAT {
        return Err(Error::Newer { file: path.to_owned(), found: format, known: FORMAT });
    }

    connection.pragma_update(None, "journal_mode", "WAL").map_err(sql_error)?;
    connection.pragma_update(None, "synchronous", "FULL").map_err(sql_error)?;
    connection.set_prepared_statement_cache_capacity(64);
    connection.execute_batch(SCHEMA).map_err(sql_error)?;
    if format == 0 {
        connection.pragma_update(None, "user_version", FORMAT).map_err(sql_error)?;
    }
    Ok(())
}

fn instance_id(connection: &Connection) -> rusqlite::Result<String> {
    let key = "instance";
    let stored: Option<Vec<u8>> = connection
        .query_row("SELECT v FROM meta WHERE k = ?1", [key], |row| row.get(0))
        .optional()?;
    if let Some(stored) = stored {
        return Ok(String::from_utf8_lossy(&stored).into_owned());
    }
    let id = uuid::Uuid::new_v4().to_string();
    connection
        .execute("INSERT INTO meta(k, v) VALUES(?1, ?2)", params![key, id.as_bytes()])
        .map(|_| id)
}

fn map_sql_error(path: &Path, source: rusqlite::Error) -> Error {
    use rusqlite::ErrorCode::{DatabaseCorrupt, NotADatabase};
    match source.sqlite_error_code() {
        Some(DatabaseCorrupt | NotADatabase) => Error::Damaged {
            file: path.to_owned(),
            place: "the SQLite file itself".to_owned(),
            what: source.to_string(),
        },
        _ => Error::Sql { file: path.to_owned(), source },
    }
}

/// Returns the SHA-256 of bytes in hex: the hasher that the core is given everywhere.
pub fn sha256_hex(bytes: &[u8]) -> String {
    HEXLOWER.encode(&Sha256::digest(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seal_finds_every_flipped_bit_and_every_cut() {
        let sealed = seal(&("some", 42)).unwrap();
        assert_eq!(open_seal(&sealed).unwrap(), br#"["some",42]"#);
        for at in 0..sealed.len() {
            for bit in 0..8 {
                let mut bad = sealed.clone();
                bad[at] ^= 1 << bit;
                assert!(open_seal(&bad).is_err(), "byte {at}, bit {bit}");
            }
            assert!(open_seal(&sealed[..at]).is_err(), "cut at {at}");
        }
    }

    #[test]
    fn a_folder_is_opened_once_only_and_keeps_its_instance_id() {
        let dir = tempfile::tempdir().unwrap();
        let first = SqliteFile::open(dir.path()).unwrap();
        assert!(matches!(SqliteFile::open(dir.path()), Err(Error::Busy { .. })));
        let name = first.instance().to_owned();
        drop(first);
        assert_eq!(SqliteFile::open(dir.path()).unwrap().instance(), name);
    }

    #[test]
    fn a_newer_file_and_one_that_is_no_database_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        drop(SqliteFile::open(dir.path()).unwrap());
        let path = dir.path().join(FILE_NAME);
        let raw = Connection::open(&path).unwrap();
        raw.pragma_update(None, "user_version", FORMAT + 1).unwrap();
        drop(raw);
        assert!(matches!(SqliteFile::open(dir.path()), Err(Error::Newer { .. })));
        fs::write(&path, vec![7_u8; 8192]).unwrap();
        assert!(matches!(SqliteFile::open(dir.path()), Err(Error::Damaged { .. })));
    }

    #[test]
    fn the_hash_is_sha_256() {
        // The second test vector of FIPS 180.
        assert_eq!(
            sha256_hex(b"abc"),
            "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
        );
    }
}
