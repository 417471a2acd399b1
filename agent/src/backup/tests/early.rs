//! What is copied before the nodes stop, and what of it still counts afterwards.

use std::{
    os::unix::fs::{MetadataExt, PermissionsExt},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use super::*;
use crate::files;

const WAL: &str = "server/clusterDemo/data/HActl43/raft/raftWAL";
const STATE: &str = "server/clusterDemo/data/HActl43/raft/raftHardstate";

/// What a change is, what makes it, and which file of the backup has the new content.
type Change = (&'static str, fn(&Host), &'static str, Option<&'static str>);

impl Host {
    fn owner(&self) -> (HostId, ClusterId) {
        ("host43".parse().unwrap(), "trade".parse().unwrap())
    }

    fn copy_early_with(&self, disk: &dyn Disk, floor_bytes: u64) -> Result<PrecopySummary, Error> {
        let (host, cluster) = self.owner();
        let copied = run_precopy(&PrecopyRequest {
            disk,
            control: &IoControl::default(),
            backup_dir: &self.path("backups"),
            host: &host,
            cluster: &cluster,
            token: Token(7),
            parts: &self.parts(),
            floor_bytes,
            until: Instant::now() + Duration::from_secs(600),
            expect: &|_| (),
        });
        Ok(copied?)
    }

    fn copy_early(&self) -> PrecopySummary {
        self.copy_early_with(&RealDisk, 0).unwrap()
    }

    /// Takes the backup `one`, and proves that it is what the host has now. Returns the backup's
    /// bytes, and how many were read from sources and copies.
    fn take_after_early(&self) -> (u64, u64) {
        let read = Arc::new(AtomicU64::new(0));
        let seen = Arc::clone(&read);
        let control = IoControl::default().with_progress(move |done| {
            seen.fetch_max(done, Relaxed);
        });
        let taken = self.take_with(&RealDisk, &control, "one", 1).unwrap();
        self.prove("one");
        (taken.bytes, read.load(Relaxed))
    }

    fn prove(&self, name: &str) {
        store!(self, store, control);
        store.verify(name, &control).unwrap();
        let differences =
            store.open(name).unwrap().compare_sources(&RealDisk, &control, &|_| true, &[]);
        assert_eq!(differences.unwrap(), []);
        let left: Vec<_> = fs::read_dir(self.path("backups")).unwrap().flatten().collect();
        assert_eq!(left.len(), 1, "{left:?}");
        let inside = fs::read_dir(self.path("backups").join(name)).unwrap().count();
        assert_eq!(inside, 2, "the manifest and the tree");
    }

    fn rename(&self, from: &str, to: &str) {
        fs::rename(self.path(from), self.path(to)).unwrap();
    }
}

#[test]
fn an_unchanged_precopied_file_is_reread_but_not_copied_again() {
    let host = Host::new();
    let early = host.copy_early();
    assert!(early.files > 10 && early.bytes > 50, "{early:?}");
    let inode = |file: &fs::File| file.metadata().unwrap().ino();
    // It stays open, so that no new file gets its number.
    let early = "backups/.early-host43@trade-hold7/tree/HActl43-raft/raftWAL";
    let early = fs::File::open(host.path(early)).unwrap();
    let copy = inode(&early);
    let (bytes, read) = host.take_after_early();
    assert_eq!(read, bytes, "every source once, and no copy");
    let in_backup = host.path("backups/one/tree/HActl43-raft/raftWAL");
    assert_eq!(inode(&fs::File::open(in_backup).unwrap()), copy, "the very copy");
    // It is nobody else's: the node continues writing its own file.
    let found = fs::metadata(host.path(WAL)).unwrap();
    assert!(found.ino() != copy && found.nlink() == 1);
    fs::write(host.path(WAL), "the node runs again").unwrap();
    store!(host, store, control);
    store.verify("one", &control).unwrap();
}

#[test]
fn changes_after_the_precopy_are_in_the_backup() {
    let changes: [Change; 11] = [
        (
            "it grows",
            |host| fs::write(host.path(WAL), "wal and more").unwrap(),
            "raftWAL",
            Some("wal and more"),
        ),
        ("other bytes", |host| fs::write(host.path(WAL), "WAL").unwrap(), "raftWAL", Some("WAL")),
        (
            "other bytes with the old time",
            |host| {
                let time = fs::metadata(host.path(WAL)).unwrap().modified().unwrap();
                fs::write(host.path(WAL), "WAL").unwrap();
                let file = fs::File::options().write(true).open(host.path(WAL)).unwrap();
                file.set_modified(time).unwrap();
            },
            "raftWAL",
            Some("WAL"),
        ),
        (
            "another file with the same name, size and time",
            |host| {
                let time = fs::metadata(host.path(WAL)).unwrap().modified().unwrap();
                let new = host.path("server/new");
                fs::write(&new, "WAL").unwrap();
                fs::File::options().write(true).open(&new).unwrap().set_modified(time).unwrap();
                host.rename("server/new", WAL);
            },
            "raftWAL",
            Some("WAL"),
        ),
        (
            "two files change places",
            |host| {
                host.rename(WAL, "server/x");
                host.rename(STATE, WAL);
                host.rename("server/x", STATE);
            },
            "raftWAL",
            Some("state"),
        ),
        (
            "a new file",
            |host| fs::write(host.path(&raft_file("new")), "new").unwrap(),
            "new",
            Some("new"),
        ),
        ("a file goes", |host| fs::remove_file(host.path(STATE)).unwrap(), "raftHardstate", None),
        (
            "a directory goes",
            |host| fs::remove_dir_all(host.path("server/plugins/own")).unwrap(),
            "raftWAL",
            Some("wal"),
        ),
        (
            "a file becomes a directory",
            |host| {
                fs::remove_file(host.path(STATE)).unwrap();
                fs::create_dir(host.path(STATE)).unwrap();
                fs::write(host.path(STATE).join("deep"), "deep").unwrap();
            },
            "raftHardstate/deep",
            Some("deep"),
        ),
        (
            "a directory becomes a link",
            |host| {
                fs::remove_dir_all(host.path("server/plugins/own")).unwrap();
                std::os::unix::fs::symlink("/x", host.path("server/plugins/own")).unwrap();
            },
            "raftWAL",
            Some("wal"),
        ),
        (
            "only its mode",
            |host| {
                let mode = fs::Permissions::from_mode(0o640);
                fs::set_permissions(host.path(WAL), mode).unwrap();
            },
            "raftWAL",
            Some("wal"),
        ),
    ];
    for (what, change, file, content) in changes {
        let host = Host::new();
        host.copy_early();
        change(&host);
        host.take_after_early();
        let copy = host.path("backups/one/tree/HActl43-raft").join(file);
        assert_eq!(fs::read_to_string(copy).ok().as_deref(), content, "{what}");
    }
}

fn raft_file(name: &str) -> String {
    format!("server/clusterDemo/data/HActl43/raft/{name}")
}

/// A clock that was set back, mapped memory and other file systems can give new bytes the old
/// times.
#[test]
fn changed_content_is_detected_despite_equal_size_and_timestamps() {
    let host = Host::new();
    host.copy_early();
    // As if the early copy had read other bytes, and everything else were the same.
    let early = host.path("backups/.early-host43@trade-hold7");
    let copy = early.join("tree/HActl43-raft/raftWAL");
    fs::write(&copy, "old").unwrap();
    let (digest, _) = hash_file(&RealDisk, &copy, &IoControl::default()).unwrap();
    let mut quick = files::Digests::default();
    quick.update(b"old");
    let list = early.join("EARLY.jsonl");
    let (header, mut lines, _): (serde_json::Value, Vec<serde_json::Value>, String) =
        read_manifest(&RealDisk, &list).unwrap();
    let stamp = files::FileStamp::from_metadata(&fs::metadata(&copy).unwrap());
    let line = lines.iter_mut().find(|line| line[1] == "raftWAL").unwrap();
    (line[2], line[3]) = (serde_json::to_value(stamp).unwrap(), digest.into());
    line[4] = quick.finish().1.into();
    files::write_manifest(&RealDisk, &list, &header, &lines).unwrap();
    host.take_after_early();
    let copy = host.path("backups/one/tree/HActl43-raft/raftWAL");
    assert_eq!(fs::read_to_string(copy).unwrap(), "wal");
}

#[test]
fn a_copy_that_somebody_touched_is_made_again() {
    let host = Host::new();
    host.copy_early();
    let copies = host.path("backups/.early-host43@trade-hold7/tree/HActl43-raft");
    let (wal, state) = (copies.join("raftWAL"), copies.join("raftHardstate"));
    let time = fs::metadata(&wal).unwrap().modified().unwrap();
    fs::write(&wal, "bad").unwrap();
    fs::File::options().write(true).open(&wal).unwrap().set_modified(time).unwrap();
    fs::remove_file(state).unwrap();
    fs::write(copies.join("surplus"), "x").unwrap();
    host.take_after_early();
}

#[test]
fn without_a_whole_list_everything_is_copied() {
    let host = Host::new();
    host.copy_early();
    fs::write(host.path("backups/.early-host43@trade-hold7/EARLY.jsonl"), "{}").unwrap();
    let (bytes, read) = host.take_after_early();
    assert_eq!(read, 2 * bytes, "each source, and its copy");
}

/// The host agent may be upgraded between the early copy and the stop.
#[test]
fn the_list_of_an_earlier_build_only_costs_time() {
    let host = Host::new();
    host.copy_early();
    let list = host.path("backups/.early-host43@trade-hold7/EARLY.jsonl");
    let (header, mut lines, _): (serde_json::Value, Vec<Vec<serde_json::Value>>, String) =
        read_manifest(&RealDisk, &list).unwrap();
    // It had no BLAKE3.
    lines.iter_mut().for_each(|line| drop(line.remove(4)));
    files::write_manifest(&RealDisk, &list, &header, &lines).unwrap();
    let (bytes, read) = host.take_after_early();
    assert_eq!(read, 2 * bytes, "each source, and its copy");
}

#[test]
fn an_early_copy_is_no_backup_and_goes_with_its_lock() {
    let host = Host::new();
    host.copy_early();
    store!(host, store, control);
    assert!(store.list().unwrap().is_empty());
    let name = ".early-host43@trade-hold7";
    for tried in [store.verify(name, &control).map(drop), store.open(name).map(drop)] {
        assert_eq!(tried.unwrap_err().code(), Code::BackupIncomplete);
    }
    let others = [".early-host44@trade-hold7", ".early-host43@trade-2-hold7", ".early-x"];
    others.iter().for_each(|name| fs::create_dir(host.path("backups").join(name)).unwrap());
    let (own, cluster) = host.owner();
    let remove = |keep| {
        remove_precopies(&RealDisk, &host.path("backups"), (&own, &cluster), keep).unwrap();
        host.path("backups").join(name).exists()
    };
    assert!(remove(Some(Token(7))), "that of the open lock stays");
    assert!(!remove(Some(Token(8))));
    assert!(others.iter().all(|name| host.path("backups").join(name).exists()));
}

#[test]
fn the_precopy_skips_files_that_would_use_up_the_free_space() {
    let host = Host::new();
    assert_eq!(host.copy_early_with(&RealDisk, u64::MAX).unwrap(), PrecopySummary::default());
    host.take_after_early();
}

#[test]
fn a_full_disk_is_named_and_nothing_is_left_on_it() {
    let host = Host::new();
    let disk = FaultyDisk::new(&host.path("trash"), Fault::None);
    host.copy_early_with(&disk, 0).unwrap();
    for at in (0..disk.operation_count()).step_by(3) {
        let disk = FaultyDisk::new(&host.path("trash"), Fault::None);
        remove_precopies(&RealDisk, &host.path("backups"), owner(&host.owner()), None).unwrap();
        disk.set_fault(Fault::At(at, io::ErrorKind::StorageFull));
        let error = host.copy_early_with(&disk, 0).unwrap_err();
        assert_eq!(error.code(), Code::DiskTooSmall, "operation {at}: {error}");
        assert_eq!(fs::read_dir(host.path("backups")).unwrap().count(), 0, "operation {at}");
    }
}

fn owner((host, cluster): &(HostId, ClusterId)) -> (&HostId, &ClusterId) {
    (host, cluster)
}

/// A life ends at every third operation of the early copy and of the backup that is made of it,
/// with the machine's power or alone.
#[test]
fn a_backup_completes_after_a_crash_at_any_point() {
    for (first, loses_power) in [(0, true), (1, false)] {
        for at in (first..).step_by(3) {
            let host = Host::new();
            let disk = FaultyDisk::new(&host.path("trash"), Fault::Crash(at));
            let end = || if loses_power { disk.lose_power().unwrap() } else { disk.revive() };
            let ended_early = host.copy_early_with(&disk, 0).is_err();
            if ended_early {
                end();
            }
            fs::write(host.path(WAL), "changed").unwrap();
            let taken = host.take_with(&disk, &IoControl::default(), "one", 1);
            if disk.has_crashed() {
                taken.unwrap_err();
                end();
                store!(host, store, control);
                if store.open("one").is_ok() {
                    // Its last operation, which only makes the name durable.
                    store.verify("one", &control).unwrap();
                    fs::remove_dir_all(host.path("backups/one")).unwrap();
                }
                host.take_with(&disk, &IoControl::default(), "one", 1).unwrap();
            } else {
                taken.unwrap();
                if !ended_early {
                    assert!(at > 100, "{at} operations");
                    break;
                }
            }
            // What counts is durable.
            disk.lose_power().unwrap();
            host.prove("one");
        }
    }
}

/// Whether reading a file has to ask the disk. Never on a file system in memory.
fn is_read_from_disk(file: &Path) -> bool {
    let disk_bytes = || {
        let counters = fs::read_to_string("/proc/thread-self/io").unwrap_or_default();
        let line = counters.lines().find_map(|line| line.strip_prefix("read_bytes: "));
        line.map_or(0, |bytes| bytes.parse::<usize>().unwrap())
    };
    let before = disk_bytes();
    let length = fs::read(file).unwrap().len();
    disk_bytes() - before > length / 2
}

#[test]
fn copies_leave_the_page_cache() {
    let host = Host::new();
    for file in [WAL, "evicted"] {
        fs::write(host.path(file), vec![7; 1 << 20]).unwrap();
    }
    let evicted = fs::File::open(host.path("evicted")).unwrap();
    evicted.sync_all().unwrap();
    rustix::fs::fadvise(&evicted, 0, None, rustix::fs::Advice::DontNeed).unwrap();
    let is_eviction_visible = is_read_from_disk(&host.path("evicted"));

    host.copy_early();
    let early_copy = host.path("backups/.early-host43@trade-hold7/tree/HActl43-raft/raftWAL");
    assert_eq!(is_read_from_disk(&early_copy), is_eviction_visible, "the early copy");

    fs::write(host.path(WAL), vec![8; 1 << 20]).unwrap();
    host.take_with(&RealDisk, &IoControl::default(), "one", 1).unwrap();
    let copy = host.path("backups/one/tree/HActl43-raft/raftWAL");
    assert_eq!(is_read_from_disk(&copy), is_eviction_visible, "the last copy");

    store!(host, store, control);
    store.verify("one", &control).unwrap();
    assert_eq!(is_read_from_disk(&copy), is_eviction_visible, "after `backup verify`");
}
