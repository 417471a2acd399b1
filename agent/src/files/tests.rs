//! Fidelity of copies, and what is left after each possible failure.

use std::{
    fs,
    io::Write,
    os::unix::fs::{MetadataExt, PermissionsExt},
    sync::atomic::AtomicBool,
};

use super::*;
use crate::testing::{Fault, FaultyDisk};

struct Scratch {
    dir: tempfile::TempDir,
}

impl Scratch {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("trash")).unwrap();
        Self { dir }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn faulty(&self, fault: Fault) -> FaultyDisk {
        FaultyDisk::new(&self.path("trash"), fault)
    }

    /// A tree with every kind of thing that the software and metadata directories have.
    fn tree(&self) -> PathBuf {
        let root = self.path("source");
        fs::create_dir_all(root.join("a/b")).unwrap();
        fs::create_dir(root.join("empty")).unwrap();
        fs::write(root.join("a/one"), b"one").unwrap();
        fs::write(root.join("a/b/big"), vec![7; 3 << 20]).unwrap();
        fs::write(root.join("a/nothing"), b"").unwrap();
        fs::set_permissions(root.join("a/one"), fs::Permissions::from_mode(0o751)).unwrap();
        fs::set_permissions(root.join("a/b"), fs::Permissions::from_mode(0o2750)).unwrap();
        std::os::unix::fs::symlink("../a/one", root.join("empty/link")).unwrap();
        std::os::unix::fs::symlink("/nowhere", root.join("dangling")).unwrap();
        let mut sparse = fs::File::create(root.join("sparse")).unwrap();
        sparse.write_all(b"head").unwrap();
        sparse.set_len(4 << 20).unwrap();
        rustix::fs::setxattr(
            root.join("a/one"),
            "user.note",
            b"kept",
            rustix::fs::XattrFlags::empty(),
        )
        .unwrap();
        if rustix::process::geteuid().is_root() {
            std::os::unix::fs::chown(root.join("a/one"), Some(1234), Some(4321)).unwrap();
            fs::set_permissions(root.join("a/one"), fs::Permissions::from_mode(0o751)).unwrap();
        }
        let _listener = std::os::unix::net::UnixListener::bind(root.join("socket")).unwrap();
        root
    }
}

type Change = Box<dyn Fn(&Path)>;

fn all(_: &Path) -> bool {
    false
}

/// Copies a tree to a place where nothing is, one file after the other.
fn copy(disk: &dyn Disk, control: &IoControl, from: &Path, to: &Path) -> Result<CopiedTree, Error> {
    let copier = Copier { workers: 1, ..Copier::new(disk, control) };
    let tree = Tree { from: from.to_path_buf(), to: to.to_path_buf(), skip: &all };
    mirror(&copier, &[tree], &|_, _, _| None, &|_| ()).map(|mut copied| copied.remove(0))
}

fn differences(root: &Path, entries: &[TreeEntry]) -> Vec<String> {
    let control = IoControl::default();
    let mut comparison = CompareOptions::new(&RealDisk, &control);
    comparison.extra = Some(&all);
    let compared = comparison.run(root, entries).unwrap();
    compared.differences.iter().map(ToString::to_string).collect()
}

#[test]
fn a_copy_is_the_same_in_everything_that_belongs_to_a_file() {
    let scratch = Scratch::new();
    let (from, to) = (scratch.tree(), scratch.path("copy"));
    let control = IoControl::default();
    let copied = copy(&RealDisk, &control, &from, &to).unwrap();
    assert_eq!(differences(&to, &copied.entries), Vec::<String>::new());
    assert_eq!(differences(&from, &copied.entries), Vec::<String>::new());
    assert_eq!(copied.bytes, 3 + (3 << 20) + (4 << 20));
    let special = copied.entries.iter().find(|e| e.path == "socket").unwrap();
    assert_eq!(special.kind, FileKind::Special);
    assert!(!to.join("socket").exists());

    let (old, new) = (fs::metadata(from.join("a/one")), fs::metadata(to.join("a/one")));
    let (old, new) = (old.unwrap(), new.unwrap());
    assert_eq!((old.mode(), old.uid(), old.gid()), (new.mode(), new.uid(), new.gid()));
    assert_eq!((old.mtime(), old.mtime_nsec()), (new.mtime(), new.mtime_nsec()));
    let folder = |root: &Path| fs::metadata(root.join("a/b")).unwrap();
    assert_eq!(folder(&from).mtime_nsec(), folder(&to).mtime_nsec());
    assert!(fs::metadata(to.join("sparse")).unwrap().blocks() < 1000, "holes stay holes");
}

#[test]
fn every_difference_is_found_and_named() {
    let scratch = Scratch::new();
    let from = scratch.tree();
    let control = IoControl::default();
    let change: Vec<(&str, Change)> = vec![
        ("a/one", Box::new(|p| fs::write(p, b"two").unwrap())),
        ("a/nothing", Box::new(|p| fs::remove_file(p).unwrap())),
        ("a/new", Box::new(|p| fs::write(p, b"").unwrap())),
        (
            "dangling",
            Box::new(|p| {
                fs::remove_file(p).unwrap();
                std::os::unix::fs::symlink("/else", p).unwrap();
            }),
        ),
        (
            "a/b",
            Box::new(|p| {
                fs::set_permissions(p, fs::Permissions::from_mode(0o700)).unwrap();
            }),
        ),
        (
            "empty",
            Box::new(|p| {
                fs::remove_file(p.join("link")).unwrap();
                fs::remove_dir(p).unwrap();
                fs::write(p, b"").unwrap();
            }),
        ),
    ];
    for (at, (name, change)) in change.iter().enumerate() {
        let to = scratch.path(&format!("copy{at}"));
        let copied = copy(&RealDisk, &control, &from, &to).unwrap();
        change(&to.join(name));
        let found = differences(&to, &copied.entries);
        assert!(found.iter().any(|d| d.contains(name)), "{name}: {found:?}");
    }
}

#[test]
fn a_source_that_changes_meanwhile_is_noticed() {
    let scratch = Scratch::new();
    let from = scratch.tree();
    for (at, name) in ["a/one", "a/late"].into_iter().enumerate() {
        let path = from.join(name);
        // It grows each time: two writes can have the same time.
        let control = IoControl::default().with_progress(move |_| {
            let mut file = fs::OpenOptions::new().create(true).append(true).open(&path).unwrap();
            file.write_all(b"more").unwrap();
        });
        let result = copy(&RealDisk, &control, &from, &scratch.path(&format!("copy{at}")));
        assert!(matches!(result, Err(Error::SourceChanged { .. })), "{name}: {result:?}");
        drop(fs::remove_file(from.join("a/late")));
    }
}

/// A watchdog of the site continues writing its log while no node runs.
#[test]
fn a_file_rewritten_during_the_copy_is_copied_again() {
    let scratch = Scratch::new();
    let (from, to) = (scratch.tree(), scratch.path("copy"));
    let (log, new, old) = (from.join("a/one"), from.join("a/late"), from.join("a/nothing"));
    let is_first = AtomicBool::new(true);
    let control = IoControl::default().with_progress(move |_| {
        if is_first.swap(false, Ordering::Relaxed) {
            fs::write(&log, b"one more line").unwrap();
            fs::write(&new, b"of today").unwrap();
            fs::remove_file(&old).unwrap();
        }
    });
    let copied = copy(&RealDisk, &control, &from, &to).unwrap();
    assert_eq!(fs::read(to.join("a/one")).unwrap(), b"one more line");
    for root in [from, to] {
        assert_eq!(differences(&root, &copied.entries), Vec::<String>::new());
    }
}

#[test]
fn a_copy_fails_cleanly_at_every_operation_and_read() {
    let scratch = Scratch::new();
    let from = scratch.tree();
    let control = IoControl::default();
    let attempt = |fault, to: &Path| {
        let disk = scratch.faulty(fault);
        let result = copy(&disk, &control, &from, to);
        remove_tree(&RealDisk, to).unwrap();
        for kept in fs::read_dir(scratch.path("trash")).unwrap() {
            fs::remove_file(kept.unwrap().path()).unwrap();
        }
        (result, disk.operation_count())
    };
    let to = scratch.path("copy");
    let (whole, count) = attempt(Fault::None, &to);
    whole.unwrap();
    assert!(count > 20, "{count}");
    for at in 0..count {
        let (result, _) = attempt(Fault::At(at, io::ErrorKind::StorageFull), &to);
        assert!(result.unwrap_err().is_no_space(), "operation {at}");
    }
    for at in 0..3 {
        let (result, _) = attempt(Fault::Read(at), &to);
        assert!(matches!(result, Err(Error::Io { action: "read", .. })), "read {at}");
    }
    let (result, _) = attempt(Fault::Full(1 << 20), &to);
    assert!(result.unwrap_err().is_no_space());
}

#[test]
fn a_file_written_durably_is_old_or_new_whatever_power_loss_does() {
    let scratch = Scratch::new();
    let path = scratch.path("file");
    for at in 0.. {
        fs::write(&path, b"old").unwrap();
        let disk = scratch.faulty(Fault::Crash(at));
        let result = write_durably(&disk, &path, b"new content", 0o600);
        disk.lose_power().unwrap();
        let now = fs::read(&path).unwrap();
        match result {
            Ok(()) => {
                assert_eq!(now, b"new content");
                assert!(at > 3, "the crash points are all behind");
                return;
            }
            Err(_) => assert_eq!(now, b"old", "crash at {at}"),
        }
    }
}

#[test]
fn renames_never_replace_and_survive_power_loss() {
    let scratch = Scratch::new();
    let (a, b) = (scratch.path("a"), scratch.path("sub/b"));
    let disk = scratch.faulty(Fault::None);
    create_dir_durably(&disk, &scratch.path("sub"), 0o755).unwrap();
    create_dir_durably(&disk, &scratch.path("sub"), 0o755).unwrap();
    fs::write(&a, b"a").unwrap();
    rename_durably(&disk, &a, &b).unwrap();
    disk.lose_power().unwrap();
    assert_eq!(fs::read(&b).unwrap(), b"a");
    fs::write(&a, b"other").unwrap();
    assert!(rename_durably(&disk, &a, &b).is_err());
    assert_eq!(fs::read(&b).unwrap(), b"a");

    // Without the directory's sync the rename is lost: the fault disk can tell.
    disk.rename(&b, &scratch.path("c")).unwrap();
    disk.lose_power().unwrap();
    assert!(b.exists() && !scratch.path("c").exists());
}

#[test]
fn removing_a_tree_follows_no_link() {
    let scratch = Scratch::new();
    let tree = scratch.tree();
    fs::write(scratch.path("outside"), b"x").unwrap();
    std::os::unix::fs::symlink(scratch.path("outside"), tree.join("out")).unwrap();
    remove_tree(&RealDisk, &tree).unwrap();
    remove_tree(&RealDisk, &tree).unwrap();
    assert!(!tree.exists() && scratch.path("outside").exists());
}

#[test]
fn concurrent_removals_of_one_tree_both_succeed() {
    let scratch = Scratch::new();
    let tree = scratch.path("tree");
    for folder in 0..10 {
        let folder = tree.join(folder.to_string());
        fs::create_dir_all(&folder).unwrap();
        (0..100).for_each(|file| fs::write(folder.join(file.to_string()), "").unwrap());
    }
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| remove_tree(&RealDisk, &tree).unwrap());
        }
    });
    assert!(!tree.exists());
}

#[test]
fn a_rate_limit_delays_io_and_cancelling_ends_the_wait() {
    let control = IoControl::default().with_rate_limit(1 << 20);
    let begin = Instant::now();
    control.advance(1 << 16).unwrap();
    assert!(begin.elapsed() >= Duration::from_millis(60));

    let stop = CancelFlag::default();
    let free = IoControl::new(stop.clone()).with_rate_limit(1).with_burst(1_000_000);
    free.advance(1_000_000).unwrap();

    let control = IoControl::new(stop.clone()).with_rate_limit(1);
    let waiter = std::thread::spawn(move || control.advance(1_000_000));
    stop.cancel();
    assert!(matches!(waiter.join().unwrap(), Err(Error::Stopped)));
}

#[test]
fn each_line_of_a_program_has_its_own_encoding() {
    let said = [&b"\xc9\xfd\xbc\xb6\xb3\xc9\xb9\xa6\r\n"[..], "完成\n".as_bytes()].concat();
    assert_eq!(decode_lines(&said), "升级成功\n完成\n");
    assert_eq!(decode_lines(b""), "");
}

#[test]
fn read_text_refuses_a_directory_or_an_oversized_file() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(read_text(&dir.path().join("none"), 10).unwrap(), None);
    assert!(read_text(dir.path(), 10).unwrap_err().to_string().contains("not a file"));
    let path = dir.path().join("long");
    fs::write(&path, "eleven bytes").unwrap();
    assert!(read_text(&path, 10).unwrap_err().to_string().contains("more than 10 B"));
    assert_eq!(read_text(&path, 20).unwrap().unwrap().text, "eleven bytes");
}
