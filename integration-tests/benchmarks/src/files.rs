//! The backup of a host with its nodes down, beside `cp -r` and `rsync -a --checksum` of the same files.
//!
//! The files are a data node's chunk metadata. Grayfin's backup proves what it copied and makes it durable;
//! `cp -r` does neither. What Grayfin copies before the nodes stop is told apart: nobody waits for it. It takes
//! longest, so it is done once, and each round begins with it.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use grayfin_agent::{
    backup::{
        BackupHeader, BackupRequest, BackupStore, PrecopyRequest, create_backup, run_precopy,
    },
    files::{DiskSpace, IoControl, RealDisk},
    host::state_dirs::{BackupSource, InstallationSource, NodeSource, select_parts},
};
use grayfin_types::{ClusterId, HostId, Token, host::NodeSpec, ids::NodeRole, text::millis};

use super::table::{Goal, Row, Samples};
use lab_harness::demo::print_line;

/// The backup's name.
const NAME: &str = "one";
/// Names in one directory.
const IN_A_FOLDER: u64 = 1_000;
/// One file of so many is written again before the backup, as a node does that is told to stop.
const CHANGED: u64 = 100;
/// For what is copied before the nodes stop.
const EARLY_MAX: Duration = Duration::from_secs(3_600);
/// Another round is begun only if it should end by then.
const ROUNDS_MAX: Duration = Duration::from_secs(40);
/// A file is made of such a block again and again.
const BLOCK: u64 = 64 << 10;
/// Room beside the files: journals, and what others write meanwhile.
const SPARE: u64 = 1 << 30;

/// The amount of data to copy.
#[derive(Debug, Clone)]
pub(super) struct Dataset {
    /// In words.
    pub(super) name: String,
    /// How many files.
    pub(super) files: u64,
    /// Bytes of each.
    pub(super) bytes: u64,
}

/// Whether the files are in the page cache when the nodes are down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PageCache {
    Warm,
    Cold,
}

/// An installation that consists of files only.
struct Fixture {
    root: PathBuf,
    parts: Vec<BackupSource>,
}

/// What was copied while the nodes ran.
struct Precopy {
    folder: PathBuf,
    /// The files in it that are no copies.
    lists: Vec<(OsString, Vec<u8>)>,
    took_ms: u64,
}

/// Measures one amount, warm and cold, at most so many times, and tells each row when it is known.
pub(super) fn measure(folder: &Path, amount: &Dataset, times: usize) -> anyhow::Result<Vec<Row>> {
    // The files, what was copied of them early, and what `cp` makes.
    let needed = amount.files.saturating_mul(amount.bytes).saturating_mul(3).saturating_add(SPARE);
    let free = DiskSpace::for_path(folder)?.free_bytes;
    let (needed_mib, free_mib) = (needed >> 20, free >> 20);
    ensure!(
        free >= needed,
        "{needed_mib} MiB are needed in `{}`, {free_mib} are free",
        folder.display()
    );
    // Removed with whatever becomes of this.
    let files = tempfile::tempdir_in(folder).context("make a directory for files")?;
    let place = Fixture::create(files.path(), amount)?;
    let early = place.precopy(amount)?;
    print_line(&format!("    copied before the nodes stop, in {} ms", early.took_ms));
    let mut rows = Vec::new();
    for cache in [PageCache::Warm, PageCache::Cold] {
        let row = place.measure(cache, amount, times, &early)?;
        row.print();
        rows.push(row);
    }
    place.verify()?;
    files.close().context("remove the files that were copied")?;
    Ok(rows)
}

impl Fixture {
    fn create(root: &Path, amount: &Dataset) -> anyhow::Result<Self> {
        let server = root.join("server");
        let work_dir = server.join("clusterDemo");
        let home = work_dir.join("data/node1");
        for folder in [work_dir.join("config"), home.join("storage"), root.join("backups")] {
            fs::create_dir_all(&folder).with_context(|| format!("make `{}`", folder.display()))?;
        }
        fs::write(server.join("node"), "no program")?;
        let source = InstallationSource {
            server_dir: server,
            executable: "node".to_owned(),
            work_dir,
            apart: Vec::new(),
            unit_files: Vec::new(),
        };
        let spec = NodeSpec {
            alias: "node1".parse()?,
            role: NodeRole::DataNode,
            address: "127.0.0.1".to_owned(),
            port: 1,
            compute_group: String::new(),
        };
        let node = NodeSource { spec, home, config: BTreeMap::new() };
        let place = Self { root: root.to_owned(), parts: select_parts(&source, &[node]) };
        for number in 0..amount.files {
            place.write(number, amount.bytes, 0)?;
        }
        Ok(place)
    }

    /// Copies in each way, round after round. The last backup stays.
    fn measure(
        &self,
        cache: PageCache,
        amount: &Dataset,
        times: usize,
        early: &Precopy,
    ) -> anyhow::Result<Row> {
        let (mut ours, mut cp, mut rsync) = (Vec::new(), Vec::new(), Vec::new());
        let word = if cache == PageCache::Warm { "warm" } else { "cold" };
        let begun = Instant::now();
        for round in 1..=u32::try_from(times.max(1))? {
            cp.extend(self.copy(cache, &["cp", "-r"], "")?);
            if round == 1 {
                // It takes longest of all, and no aim is about it.
                rsync.extend(self.copy(cache, &["rsync", "-a", "--checksum"], "/")?);
            }
            let down = self.back_up(cache, amount, early, u64::from(round))?;
            ours.push(down);
            let took = begun.elapsed();
            print_line(&format!(
                "    {word}, round {round}: {down} ms, after {} s",
                took.as_secs()
            ));
            if took + took / round > ROUNDS_MAX {
                break;
            }
        }
        let median = |times: Vec<u64>| {
            (!times.is_empty()).then(|| times.into_iter().collect::<Samples>().median_ms())
        };
        let note =
            format!("median of {}; {} ms more before the nodes stopped", ours.len(), early.took_ms);
        let what = format!("backup with the nodes down, {}, {word}", amount.name);
        let ours = ours.into_iter().collect::<Samples>().median_ms();
        let row = Row::new(what, ours).with_baseline("`cp -r`", median(cp));
        Ok(row.with_baseline("`rsync`", median(rsync)).with_goal(Goal::NoMore).with_note(note))
    }

    fn backups(&self) -> PathBuf {
        self.root.join("backups")
    }

    fn metadata(&self) -> PathBuf {
        self.root.join("server/clusterDemo/data/node1/storage/CHUNK_METADATA")
    }

    /// Writes a file anew; `turn` makes its content another one.
    fn write(&self, number: u64, bytes: u64, turn: u64) -> anyhow::Result<()> {
        let folder = self.metadata().join((number / IN_A_FOLDER).to_string());
        fs::create_dir_all(&folder)?;
        let seed = (number << 20) ^ turn;
        let block: Vec<u8> = (0..bytes.min(BLOCK).div_ceil(8))
            .flat_map(|at| (seed ^ at.wrapping_mul(0x9E37_79B9)).to_le_bytes())
            .collect();
        let mut file = File::create(folder.join(format!("edit{number}")))?;
        let mut left = usize::try_from(bytes)?;
        while left > 0 {
            let part = block.get(..left.min(block.len())).unwrap_or_default();
            file.write_all(part)?;
            left -= part.len();
        }
        Ok(())
    }

    /// Has a program copy the metadata; returns its time, none if it is not installed.
    fn copy(&self, cache: PageCache, program: &[&str], slash: &str) -> anyhow::Result<Option<u64>> {
        let (name, arguments) = program.split_first().context("a program")?;
        if Command::new(name).arg("--version").output().is_err() {
            return Ok(None);
        }
        let to = self.root.join("copied");
        prepare_cache(cache, &self.metadata())?;
        let from = format!("{}{slash}", self.metadata().display());
        let begun = Instant::now();
        let status = Command::new(name).args(arguments).arg(from).arg(&to).status();
        let status = status.with_context(|| format!("run `{name}`"))?;
        let took = millis(begun.elapsed());
        ensure!(status.success(), "`{name}` ended with {status}");
        fs::remove_dir_all(&to).with_context(|| format!("remove what `{name}` copied"))?;
        Ok(Some(took))
    }

    /// Copies everything, as a host agent does before the nodes stop.
    fn precopy(&self, amount: &Dataset) -> anyhow::Result<Precopy> {
        let (host, cluster): (HostId, ClusterId) = ("host1".parse()?, "bench".parse()?);
        let (control, backups) = (IoControl::default(), self.backups());
        let begun = Instant::now();
        let copied = run_precopy(&PrecopyRequest {
            disk: &RealDisk,
            control: &control,
            backup_dir: &backups,
            host: &host,
            cluster: &cluster,
            token: Token(1),
            parts: &self.parts,
            floor_bytes: 0,
            until: begun + EARLY_MAX,
            expect: &|_| (),
        })
        .context("copy while the nodes run")?;
        let took_ms = millis(begun.elapsed());
        ensure!(copied.files >= amount.files, "only {} files were copied", copied.files);
        let folder = fs::read_dir(&backups)?.next().context("there is no early copy")??.path();
        let mut lists = Vec::new();
        for name in file_names(&folder)? {
            let content = fs::read(folder.join(&name))?;
            lists.push((name, content));
        }
        Ok(Precopy { folder, lists, took_ms })
    }

    /// Resets the last backup to its state before the nodes stopped. Files that were copied again since then have no
    /// copy: they are rewritten in each round.
    fn reset_to_precopy(&self, early: &Precopy) -> anyhow::Result<()> {
        let made = self.backups().join(NAME);
        for name in file_names(&made)? {
            fs::remove_file(made.join(name))?;
        }
        for (name, content) in &early.lists {
            fs::write(made.join(name), content)?;
        }
        fs::rename(&made, &early.folder).context("put the early copy back")
    }

    /// Makes a backup as a host agent does with the nodes down; returns its time.
    fn back_up(
        &self,
        cache: PageCache,
        amount: &Dataset,
        early: &Precopy,
        turn: u64,
    ) -> anyhow::Result<u64> {
        let (host, cluster): (HostId, ClusterId) = ("host1".parse()?, "bench".parse()?);
        let (control, backups) = (IoControl::default(), self.backups());
        if backups.join(NAME).exists() {
            self.reset_to_precopy(early)?;
        }
        for number in (0..amount.files).step_by(usize::try_from(CHANGED)?) {
            self.write(number, amount.bytes, turn)?;
        }
        prepare_cache(cache, &self.root)?;
        for (name, _) in &early.lists {
            // It was written last, and so is in memory in any case.
            drop(fs::read(early.folder.join(name))?);
        }
        let header = BackupHeader {
            name: NAME.to_owned(),
            cluster,
            host,
            rollout: "r1".parse()?,
            token: Token(1),
            created_ms: 0,
            from: None,
            to: lab_harness::suite::TO.parse()?,
            parts: Vec::new(),
        };
        let begun = Instant::now();
        create_backup(&BackupRequest {
            disk: &RealDisk,
            control: &control,
            backup_dir: &backups,
            header,
            parts: &self.parts,
            moved: &[],
            expect: &|_| (),
        })?;
        Ok(millis(begun.elapsed()))
    }

    /// Proves that it was a backup that was measured.
    fn verify(&self) -> anyhow::Result<()> {
        let folder = self.backups();
        let store = BackupStore { disk: &RealDisk, folder: &folder };
        store.verify(NAME, &IoControl::default()).map(drop).context("verify the backup")
    }
}

/// Names of the files directly in a directory.
fn file_names(folder: &Path) -> anyhow::Result<Vec<OsString>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            names.push(entry.file_name());
        }
    }
    Ok(names)
}

/// Flushes all files under a directory to disk, and leaves them in the page cache or not, as requested. No writeback is
/// left for the next measurement: reading the files has changed their timestamps.
fn prepare_cache(cache: PageCache, folder: &Path) -> anyhow::Result<()> {
    let volume = File::open(folder)?;
    rustix::fs::syncfs(&volume)?;
    prepare_cache_recursive(cache, folder)?;
    Ok(rustix::fs::syncfs(&volume)?)
}

fn prepare_cache_recursive(cache: PageCache, folder: &Path) -> anyhow::Result<()> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            prepare_cache_recursive(cache, &entry.path())?;
            continue;
        }
        let mut file = File::open(entry.path())?;
        match cache {
            PageCache::Warm => drop(std::io::copy(&mut file, &mut std::io::sink())?),
            PageCache::Cold => rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?,
        }
    }
    Ok(())
}
