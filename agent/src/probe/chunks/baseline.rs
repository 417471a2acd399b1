//! The baseline: the chunks that were under-replicated before a rollout (S7).
//!
//! Old chunks keep the replicas that they had when the replication factor was raised, and a site
//! can have millions of them. So the baseline stays on a host agent's disk, as a file of ids and
//! counts sorted by id. The controller sorts its chunks the same way: both are streamed once, in a
//! merge join, and neither is ever fully in memory.
//!
//! A baseline is created once per rollout, before its first host, and is immutable. Its digest
//! identifies it.

use std::{
    fs::{self, File},
    io::{self, BufReader, BufWriter, Read, Write},
    path::{Path, PathBuf},
};

use grayfin_proto::net::client::error_chain;
use grayfin_types::{
    RolloutId,
    cluster::{
        BaselineComparison, BaselineRef, BaselineRequest, UnderReplicatedChunk,
        UnderReplicatedChunks,
    },
    rule::check_rule,
};
use tokio::sync::mpsc;
use uuid::Uuid;

use crate::{
    ddb::catalogue::{self, ReplicaFilter},
    files::{Disk, Hasher, RealDisk, create_dirs_durably, rename_durably, temp_path},
    probe::{
        chunks::{Replicas, ScanSession, as_count, as_table, int_cell, text_cell},
        run_blocking,
    },
};

/// Chunks per query.
const PAGE: usize = 100_000;
/// Maximum number of degraded chunks reported as examples.
const NAMED_MAX: usize = 10;
/// Bytes of an entry: the id, and the number of replicas.
const ENTRY: usize = 17;

/// A chunk that was under-replicated before the rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct BaselineEntry {
    id: u128,
    replicas: u8,
}

impl BaselineEntry {
    pub(super) fn new(id: &str, replicas: u32) -> Result<Self, String> {
        let uuid = Uuid::parse_str(id)
            .map_err(|_| format!("the chunk id `{id}` has a form that Grayfin does not know"))?;
        Ok(Self { id: uuid.as_u128(), replicas: u8::try_from(replicas).unwrap_or(u8::MAX) })
    }
}

/// A page of entries from the controller, or their end.
enum BaselinePage {
    Entries(Vec<BaselineEntry>),
    /// All entries were sent. Without this marker the scan was aborted.
    End,
}

/// A chunk that has fewer replicas than it needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct DegradedChunk {
    id: u128,
    replicas: u8,
    needed: u32,
}

/// The result of comparing the chunks with a baseline.
#[derive(Debug, PartialEq, Eq)]
struct BaselineResult {
    baseline: BaselineRef,
    degraded_count: u64,
    examples: Vec<DegradedChunk>,
}

/// Compares the under-replicated chunks with the baseline file, or creates that file from them.
/// Overwrites the numbers in `counts` with exact ones.
pub(super) async fn compare(
    session: &mut ScanSession<'_>,
    replicas: &Replicas<'_>,
    filter: &ReplicaFilter,
    request: &BaselineRequest,
    folder: &Path,
    counts: &mut UnderReplicatedChunks,
) -> Result<BaselineComparison, String> {
    let path = checked_path(folder, request)?;
    session.query(catalogue::sort_under_replicated(filter)).await?;
    let total = as_count(&session.query(catalogue::count_sorted_chunks()).await?);

    let (sender, receiver) = mpsc::channel(1);
    let worker_request = request.clone();
    let factor = filter.factor;
    let worker = tokio::spawn(run_blocking(move || {
        compare_or_create(&path, &worker_request, factor, receiver)
    }));

    (counts.chunks, counts.complete) = (0, 0);
    for offset in (0..total).step_by(PAGE) {
        let response = session.query(catalogue::sorted_chunks(&(offset..offset + PAGE))).await?;
        let rows = as_table(&response)?;
        let mut entries = Vec::with_capacity(rows.rows);
        for row in 0..rows.rows {
            let replica_count = replicas.count_at(rows, row)?;
            if replica_count >= filter.factor {
                continue;
            }
            entries.push(BaselineEntry::new(&text_cell(rows, "id", row)?, replica_count)?);
            counts.chunks = counts.chunks.saturating_add(1);
            counts.complete = counts.complete.saturating_add(int_cell(rows, "complete", row)?);
        }
        if sender.send(BaselinePage::Entries(entries)).await.is_err() {
            break;
        }
    }

    // If the worker has exited early, its result has the reason.
    sender.send(BaselinePage::End).await.ok();
    let outcome = worker.await.map_err(|error| error.to_string())??;
    let examples = fetch_paths(session, &outcome.examples).await?;
    let rollout = request.rollout.clone();
    Ok(BaselineComparison {
        rollout,
        baseline: outcome.baseline,
        fewer: outcome.degraded_count,
        examples,
    })
}

/// Like `compare`, for the plain scan, which has all entries in memory. `paths` covers only some of
/// the chunks.
pub(super) async fn compare_entries(
    mut entries: Vec<BaselineEntry>,
    paths: &[(String, String)],
    factor: u32,
    request: &BaselineRequest,
    folder: &Path,
) -> Result<BaselineComparison, String> {
    let path = checked_path(folder, request)?;
    let worker_request = request.clone();
    let outcome = run_blocking(move || {
        entries.sort_unstable_by_key(|entry| entry.id);
        let (sender, receiver) = mpsc::channel(2);
        for page in [BaselinePage::Entries(entries), BaselinePage::End] {
            sender.try_send(page).map_err(|_| aborted_message())?;
        }
        compare_or_create(&path, &worker_request, factor, receiver)
    });

    let BaselineResult { baseline, degraded_count, examples } = outcome.await?;
    let examples = with_paths(&examples, paths);
    Ok(BaselineComparison {
        rollout: request.rollout.clone(),
        baseline,
        fewer: degraded_count,
        examples,
    })
}

/// Returns the baseline's path. Fails if the request names a digest and the file is missing.
fn checked_path(folder: &Path, request: &BaselineRequest) -> Result<PathBuf, String> {
    let path = baseline_path(folder, &request.rollout);
    if request.digest.is_some() && !path.is_file() {
        return Err("this host agent has lost its list of them".to_owned());
    }
    Ok(path)
}

async fn fetch_paths(
    session: &mut ScanSession<'_>,
    chunks: &[DegradedChunk],
) -> Result<Vec<UnderReplicatedChunk>, String> {
    if chunks.is_empty() {
        return Ok(Vec::new());
    }

    let id = |chunk: &DegradedChunk| Uuid::from_u128(chunk.id).to_string();
    let ids: Vec<String> = chunks.iter().map(id).collect();
    let response = session.query(catalogue::chunk_paths(&ids)).await?;
    let rows = as_table(&response)?;
    let mut paths = Vec::new();
    for row in 0..rows.rows {
        paths.push((text_cell(rows, "id", row)?, text_cell(rows, "file", row)?));
    }
    Ok(with_paths(chunks, &paths))
}

/// Adds the paths that are known, by the chunks' ids.
fn with_paths(chunks: &[DegradedChunk], paths: &[(String, String)]) -> Vec<UnderReplicatedChunk> {
    let with_path = |chunk: &DegradedChunk| {
        let id = Uuid::from_u128(chunk.id).to_string();
        let path = paths.iter().find(|(chunk_id, _)| chunk_id.eq_ignore_ascii_case(&id));
        let path = path.map(|(_, path)| path.clone()).unwrap_or_default();
        UnderReplicatedChunk { id, path, replicas: u32::from(chunk.replicas), needed: chunk.needed }
    };
    chunks.iter().map(with_path).collect()
}

fn baseline_path(folder: &Path, rollout: &RolloutId) -> PathBuf {
    folder.join(format!("{rollout}.chunks"))
}

/// The first line of a baseline file: names its format and its rollout.
fn header_line(rollout: &RolloutId) -> String {
    format!("grayfin: chunks with too few replicas before rollout {rollout}, form 1\n")
}

/// Compares the incoming pages with the baseline, or creates it from them. Blocks.
fn compare_or_create(
    path: &Path,
    request: &BaselineRequest,
    factor: u32,
    pages: mpsc::Receiver<BaselinePage>,
) -> Result<BaselineResult, String> {
    if !path.exists() {
        return create_baseline(path, &request.rollout, pages);
    }

    let outcome = merge_compare(path, &request.rollout, factor, pages);
    let is_expected =
        |baseline: &BaselineRef| request.digest.as_ref().is_none_or(|it| *it == baseline.digest);
    match outcome {
        Ok(outcome) if is_expected(&outcome.baseline) => Ok(outcome),
        Ok(_) => Err(format!("`{}` is not the list that was made then", path.display())),
        Err(BaselineError::Damaged) => {
            if request.digest.is_none() {
                // Nothing depends on it yet: the next scan creates a new one.
                drop(fs::remove_file(path));
            }
            Err(format!("`{}` is damaged", path.display()))
        }
        Err(BaselineError::Other(why)) => Err(why),
    }
}

fn aborted_message() -> String {
    "the scan was broken off".to_owned()
}

/// Receives the next page and checks its sort order; `None` at the end.
fn recv_page(
    pages: &mut mpsc::Receiver<BaselinePage>,
    last_id: &mut Option<u128>,
) -> Result<Option<Vec<BaselineEntry>>, String> {
    let entries = match pages.blocking_recv() {
        Some(BaselinePage::Entries(entries)) => entries,
        Some(BaselinePage::End) => return Ok(None),
        None => return Err(aborted_message()),
    };
    for entry in &entries {
        if last_id.is_some_and(|previous_id| previous_id >= entry.id) {
            return Err("the controller did not sort the chunks by their ids".to_owned());
        }
        *last_id = Some(entry.id);
    }
    Ok(Some(entries))
}

fn create_baseline(
    path: &Path,
    rollout: &RolloutId,
    mut pages: mpsc::Receiver<BaselinePage>,
) -> Result<BaselineResult, String> {
    let folder = path.parent().unwrap_or(path);
    create_dirs_durably(&RealDisk, folder, 0o700).map_err(|error| error_chain(&error))?;
    let temp = temp_path(path);
    // An interrupted attempt may have left it behind.
    drop(fs::remove_file(&temp));

    let write_error = |error: io::Error| format!("write `{}`: {error}", temp.display());
    let result = write_entries(&temp, rollout, &mut pages, &write_error);
    let baseline = match result {
        Ok(baseline) => baseline,
        Err(why) => {
            drop(fs::remove_file(&temp));
            return Err(why);
        }
    };
    rename_durably(&RealDisk, &temp, path).map_err(|error| error_chain(&error))?;

    // A cluster has one rollout at a time, so other baselines are obsolete.
    for other in fs::read_dir(folder).into_iter().flatten().flatten() {
        if other.path() != path {
            drop(fs::remove_file(other.path()));
        }
    }
    Ok(BaselineResult { baseline, degraded_count: 0, examples: Vec::new() })
}

fn write_entries(
    path: &Path,
    rollout: &RolloutId,
    pages: &mut mpsc::Receiver<BaselinePage>,
    write_error: &impl Fn(io::Error) -> String,
) -> Result<BaselineRef, String> {
    let file = RealDisk.create_file(path, 0o600).map_err(write_error)?;
    let mut file = BufWriter::new(file);
    let mut hasher = Hasher::default();
    let mut chunks = 0_u64;
    let mut last_id = None;
    let mut write = |bytes: &[u8]| {
        hasher.update(bytes);
        file.write_all(bytes).map_err(write_error)
    };

    write(header_line(rollout).as_bytes())?;
    while let Some(entries) = recv_page(pages, &mut last_id)? {
        for entry in entries {
            write(&entry.id.to_be_bytes())?;
            write(&[entry.replicas])?;
            chunks = chunks.saturating_add(1);
        }
    }

    let file = file.into_inner().map_err(|error| write_error(error.into_error()))?;
    file.sync_all().map_err(write_error)?;
    Ok(BaselineRef { digest: hasher.finish(), chunks })
}

/// Why a baseline cannot be used.
enum BaselineError {
    Damaged,
    Other(String),
}

impl From<String> for BaselineError {
    fn from(why: String) -> Self {
        Self::Other(why)
    }
}

/// Streams a stored baseline, and hashes it on the way.
struct BaselineReader {
    path: PathBuf,
    file: BufReader<File>,
    hasher: Hasher,
    next: Option<BaselineEntry>,
    chunks: u64,
}

impl BaselineReader {
    fn open(path: &Path, rollout: &RolloutId) -> Result<Self, BaselineError> {
        let file = RealDisk.open_read(path);
        let file = file.map_err(|error| format!("read `{}`: {error}", path.display()))?;
        let file = BufReader::new(file);
        let path = path.to_owned();
        let hasher = Hasher::default();
        let mut reader = Self { path, file, hasher, next: None, chunks: 0 };

        let expected = header_line(rollout);
        let mut header = vec![0; expected.len()];
        if reader.fill(&mut header)? != header.len() || header != expected.as_bytes() {
            return Err(BaselineError::Damaged);
        }
        reader.advance()?;
        Ok(reader)
    }

    /// Reads until the buffer is full or the file ends. Returns the byte count.
    fn fill(&mut self, buffer: &mut [u8]) -> Result<usize, BaselineError> {
        let mut filled_len = 0;
        while let Some(rest) = buffer.get_mut(filled_len..).filter(|rest| !rest.is_empty()) {
            match self.file.read(rest) {
                Ok(0) => break,
                Ok(count) => filled_len += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => {
                    return Err(format!("read `{}`: {error}", self.path.display()).into());
                }
            }
        }
        self.hasher.update(buffer.get(..filled_len).unwrap_or_default());
        Ok(filled_len)
    }

    /// Reads the next entry into `self.next`: a 16-byte chunk ID and a one-byte replica count.
    fn advance(&mut self) -> Result<(), BaselineError> {
        let mut bytes = [0; ENTRY];
        self.next = match self.fill(&mut bytes)? {
            0 => None,
            ENTRY => {
                let (id, replicas) =
                    bytes.split_first_chunk::<16>().ok_or(BaselineError::Damaged)?;
                self.chunks = self.chunks.saturating_add(1);
                let replicas = replicas.first().copied().unwrap_or_default();
                Some(BaselineEntry { id: u128::from_be_bytes(*id), replicas })
            }
            _ => return Err(BaselineError::Damaged),
        };
        Ok(())
    }
}

/// Merge-joins the baseline with the incoming pages. A chunk in the baseline needs as many replicas
/// as it had; any other needs the replication factor. A chunk that is not in the pages has enough,
/// or is gone.
fn merge_compare(
    path: &Path,
    rollout: &RolloutId,
    factor: u32,
    mut pages: mpsc::Receiver<BaselinePage>,
) -> Result<BaselineResult, BaselineError> {
    let mut reader = BaselineReader::open(path, rollout)?;
    let mut last_id = None;
    let mut degraded_count = 0_u64;
    let mut examples = Vec::new();

    while let Some(entries) = recv_page(&mut pages, &mut last_id)? {
        for chunk in entries {
            while reader.next.is_some_and(|entry| entry.id < chunk.id) {
                reader.advance()?;
            }
            let baseline_entry = reader.next.filter(|entry| entry.id == chunk.id);
            let needed = baseline_entry.map_or(factor, |entry| u32::from(entry.replicas));
            if !check_rule("chunk-has-enough", u32::from(chunk.replicas) >= needed) {
                degraded_count = degraded_count.saturating_add(1);
                if examples.len() < NAMED_MAX {
                    examples.push(DegradedChunk { id: chunk.id, replicas: chunk.replicas, needed });
                }
            }
        }
    }

    // Read the rest, because the digest and the count must cover the whole file.
    while reader.next.is_some() {
        reader.advance()?;
    }
    let baseline = BaselineRef { digest: reader.hasher.finish(), chunks: reader.chunks };
    Ok(BaselineResult { baseline, degraded_count, examples })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(list: &[(u128, u8)]) -> Vec<BaselineEntry> {
        list.iter().map(|(id, replicas)| BaselineEntry { id: *id, replicas: *replicas }).collect()
    }

    /// Runs with what comes in parts of two.
    fn with(
        path: &Path,
        rollout: &str,
        digest: Option<&str>,
        now: &[(u128, u8)],
    ) -> Result<BaselineResult, String> {
        let (send, receive) = mpsc::channel(100);
        for part in now.chunks(2) {
            send.try_send(BaselinePage::Entries(entries(part))).ok().unwrap();
        }
        send.try_send(BaselinePage::End).ok().unwrap();
        let rollout = RolloutId::new(rollout).unwrap();
        let wanted = BaselineRequest { rollout, digest: digest.map(str::to_owned) };
        compare_or_create(path, &wanted, 3, receive)
    }

    const BEFORE: [(u128, u8); 5] = [(1, 1), (5, 2), (7, 1), (9, 2), (u128::MAX, 0)];

    #[test]
    fn each_chunk_needs_what_it_had_and_others_the_factor() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lists/r1.chunks");
        let made = with(&path, "r1", None, &BEFORE).unwrap();
        assert_eq!((made.baseline.chunks, made.degraded_count), (5, 0));
        let digest = made.baseline.digest.as_str();
        let again = with(&path, "r1", Some(digest), &BEFORE).unwrap();
        assert_eq!(again, made, "it is not made again");

        // 1 has more than before, 5 has lost one, 7 has enough or is gone, 8 is new; the sum is the
        // same.
        let now = [(1, 2), (5, 1), (8, 2), (9, 2), (u128::MAX, 0)];
        let found = with(&path, "r1", Some(digest), &now).unwrap();
        assert_eq!(found.degraded_count, 2, "one has lost a replica, and one is new");
        assert_eq!(found.baseline, made.baseline);
        let named: Vec<_> =
            found.examples.iter().map(|it| (it.id, it.replicas, it.needed)).collect();
        assert_eq!(named, [(5, 1, 2), (8, 2, 3)]);
        let found = with(&path, "r1", Some(digest), &[]).unwrap();
        assert_eq!(
            (found.degraded_count, &found.baseline),
            (0, &made.baseline),
            "it is read to its end"
        );
    }

    #[test]
    fn a_chunk_baseline_of_another_rollout_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("r1.chunks");
        let made = with(&path, "r1", None, &BEFORE).unwrap();
        assert!(with(&path, "r2", None, &BEFORE).unwrap_err().contains("damaged"));
        assert!(!path.exists(), "nothing depended on it");

        with(&path, "r1", None, &BEFORE[1..]).unwrap();
        let why = with(&path, "r1", Some(&made.baseline.digest), &BEFORE).unwrap_err();
        assert!(why.contains("is not the list"), "{why}");
        fs::write(&path, &fs::read(&path).unwrap()[..90]).unwrap();
        let why = with(&path, "r1", Some(&made.baseline.digest), &BEFORE).unwrap_err();
        assert!(why.contains("damaged") && path.exists(), "{why}");
    }

    #[test]
    fn half_a_scan_makes_no_list() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("r1.chunks");
        let (send, receive) = mpsc::channel(9);
        send.try_send(BaselinePage::Entries(entries(&BEFORE))).ok().unwrap();
        drop(send);
        let rollout = RolloutId::new("r1").unwrap();
        let wanted = BaselineRequest { rollout, digest: None };
        assert_eq!(compare_or_create(&path, &wanted, 2, receive), Err(aborted_message()));
        let why = with(&path, "r1", None, &[(2, 1), (1, 1)]).unwrap_err();
        assert!(why.contains("did not sort"), "{why}");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn only_the_list_of_the_last_rollout_stays() {
        let dir = tempfile::tempdir().unwrap();
        with(&dir.path().join("r1.chunks"), "r1", None, &BEFORE).unwrap();
        with(&dir.path().join("r2.chunks"), "r2", None, &BEFORE).unwrap();
        let names = fs::read_dir(dir.path()).unwrap().map(|it| it.unwrap().file_name());
        assert_eq!(names.collect::<Vec<_>>(), ["r2.chunks"]);
    }
}
