//! Links that would lead elsewhere, names, and what belongs to a file.

use std::os::unix::fs::{PermissionsExt, symlink};

use rustix::thread::CapabilitySet;

use super::*;
use crate::files::{Disk, RealDisk};

/// The database's account.
const THEIRS: u32 = 4321;

fn give_away(path: &Path) {
    let user = Some(Uid::from_raw(THEIRS));
    rustix::fs::chownat(CWD, path, user, None, AtFlags::SYMLINK_NOFOLLOW).unwrap();
}

#[test]
fn links_of_ours_are_followed_and_paths_end_where_they_do_for_everybody() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().canonicalize().unwrap();
    fs::create_dir_all(root.join("real/deep")).unwrap();
    fs::write(root.join("real/deep/file"), "here").unwrap();
    symlink("real", root.join("near")).unwrap();
    symlink(root.join("near/deep/../deep"), root.join("real/far")).unwrap();
    symlink("loop", root.join("loop")).unwrap();
    for path in ["real/deep", "near/deep", "near/far", "near/./far/../deep"] {
        let path = root.join(path);
        for folder in [open(&path), resolve_path(&path, OpenPurpose::Change)] {
            let folder = folder.unwrap();
            let found = rustix::fs::statat(folder, "file", AtFlags::SYMLINK_NOFOLLOW);
            assert_eq!(found.unwrap().st_size, 4, "{}", path.display());
        }
        let text = io::read_to_string(open_file(&path.join("file")).unwrap());
        assert_eq!(text.unwrap(), "here");
    }
    let error = |path: &str| open(&root.join(path)).unwrap_err().raw_os_error();
    assert_eq!(error("loop"), Some(Errno::LOOP.raw_os_error()));
    assert_eq!(error("none"), Some(Errno::NOENT.raw_os_error()));
    assert_eq!(error("real/deep/file"), Some(Errno::NOTDIR.raw_os_error()));
}

/// Only root can be led anywhere, and only root can play somebody else.
#[test]
#[ignore = "needs root: `cargo lab suite --part root` runs it"]
fn a_users_symlink_cannot_lead_root_into_directories_of_others() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path();
    for folder in ["server/plugins", "etc", "other"] {
        fs::create_dir_all(root.join(folder)).unwrap();
    }
    fs::write(root.join("etc/shadow"), "secret").unwrap();
    ["server", "server/plugins", "other"].iter().for_each(|it| give_away(&root.join(it)));
    fs::remove_dir(root.join("server/plugins")).unwrap();
    let plugins = root.join("server/plugins");
    let lead_to = |target: &Path| {
        drop(fs::remove_file(&plugins));
        symlink(target, &plugins).unwrap();
        give_away(&plugins);
    };

    let attributes = Attributes { mode: 0o666, uid: THEIRS, ..Attributes::default() };
    for target in [root.join("etc"), PathBuf::from("../etc"), PathBuf::from("../other/../etc")] {
        lead_to(&target);
        let (new, old) = (plugins.join("new"), plugins.join("shadow"));
        let tried = [
            ("read", RealDisk.open_read(&old).map(drop)),
            ("create", RealDisk.create_file(&new, 0o644).map(drop)),
            ("make a directory", RealDisk.create_dir(&new, 0o755)),
            ("link", RealDisk.symlink(Path::new("x"), &new)),
            ("rename from", RealDisk.rename(&old, &root.join("server/taken"))),
            ("rename to", RealDisk.rename_over(&root.join("etc/shadow"), &new)),
            ("remove", RealDisk.remove_file(&old)),
            ("give away", RealDisk.set_attributes(&old, &attributes, OwnerPolicy::Exact)),
        ];
        for (what, outcome) in tried {
            let error = outcome.expect_err(what);
            assert_eq!(error.kind(), io::ErrorKind::PermissionDenied, "{what}: {error}");
            assert!(error.to_string().contains("`chown -h root`"), "{what}: {error}");
        }
        assert_eq!(fs::read_to_string(root.join("etc/shadow")).unwrap(), "secret");
        assert_eq!(fs::read_dir(root.join("etc")).unwrap().count(), 1);
    }

    lead_to(&root.join("other"));
    RealDisk.create_dir(&plugins.join("own"), 0o755).unwrap();
    assert!(root.join("other/own").is_dir(), "to his own directory he may lead");
}

#[test]
#[ignore = "needs root: `cargo lab suite --part root` runs it"]
fn root_reads_no_file_for_a_user_who_may_not_read_it() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path();
    let permit = |name: &str, mode: u32| {
        fs::set_permissions(root.join(name), fs::Permissions::from_mode(mode)).unwrap();
    };
    permit("", 0o755);
    for (folder, mode) in [("config", 0o700), ("etc", 0o755), ("home", 0o700)] {
        fs::create_dir(root.join(folder)).unwrap();
        permit(folder, mode);
    }
    for (file, mode) in
        [("etc/shadow", 0o600), ("etc/hosts", 0o644), ("home/notes", 0o644), ("config/own", 0o600)]
    {
        fs::write(root.join(file), "secret").unwrap();
        permit(file, mode);
    }
    ["config", "config/own"].iter().for_each(|it| give_away(&root.join(it)));
    let link = root.join("config/cluster.cfg");
    for (target, fine) in [
        ("../etc/shadow", false),
        ("../home/notes", false),
        ("../etc/hosts", true),
        ("own", true),
        // Whatever it is, it is not opened.
        ("/dev/null", false),
    ] {
        symlink(target, &link).unwrap();
        give_away(&link);
        let read = open_file(&link).and_then(io::read_to_string);
        assert_eq!(read.is_ok(), fine, "{target}: {read:?}");
        fs::remove_file(&link).unwrap();
    }
}

#[test]
fn path_encoding_round_trips_any_bytes() {
    for bytes in [
        &b"a/b.c"[..],
        b"100%",
        b"\xff\xfe/x",
        "käse/開源".as_bytes(),
        b"new\nline\x7f",
        "\u{85}x".as_bytes(),
        b"",
    ] {
        let path = PathBuf::from(OsString::from_vec(bytes.to_vec()));
        let text = encode_path(&path);
        assert!(!text.chars().any(char::is_control), "{text:?}");
        assert_eq!(decode_path(&text).unwrap(), path);
    }
    assert_eq!(encode_path(Path::new("käse/x")), "käse/x");
    for bad in ["%", "%1", "%zz", "a%00b"] {
        assert_eq!(decode_path(bad), None, "{bad}");
    }
}

#[test]
fn parents_come_first_links_are_not_followed_and_skipped_trees_are_left_out() {
    let dir = tempfile::tempdir().unwrap();
    for folder in ["b/c", "a", "left/out"] {
        fs::create_dir_all(dir.path().join(folder)).unwrap();
    }
    fs::write(dir.path().join("b/c/x"), b"1").unwrap();
    symlink("/", dir.path().join("a/root")).unwrap();
    let all = walk(dir.path(), &|p| p == Path::new("left")).unwrap();
    let names: Vec<_> = all.iter().map(WalkEntry::encoded_path).collect();
    let mut sorted = names.clone();
    sorted.sort();
    assert_eq!(sorted, ["", "a", "a/root", "b", "b/c", "b/c/x"]);
    for (at, name) in names.iter().enumerate() {
        let parent = Path::new(name).parent().and_then(Path::to_str).unwrap_or("");
        assert!(names.iter().position(|n| n == parent).unwrap() <= at);
    }
}

#[test]
fn an_entry_cannot_leave_its_root() {
    let entry = |path: &str| TreeEntry {
        path: path.to_owned(),
        kind: FileKind::Folder,
        attributes: Attributes::default(),
    };
    assert!(entry("a/b").relative_path().is_some());
    for bad in ["../a", "/etc/x", "a/../../b", "%00"] {
        assert!(entry(bad).relative_path().is_none(), "{bad}");
    }
}

#[test]
fn a_backup_goes_on_where_its_volume_does_not_know_the_owner() {
    for refused in [Errno::PERM, Errno::INVAL] {
        assert_eq!(check_chown(OwnerPolicy::WhereAllowed, Err(refused)), Ok(false));
        assert_eq!(check_chown(OwnerPolicy::Exact, Err(refused)), Err(refused));
    }
    assert_eq!(check_chown(OwnerPolicy::WhereAllowed, Err(Errno::IO)), Err(Errno::IO));
    assert_eq!(check_chown(OwnerPolicy::Exact, Ok(())), Ok(true));
}

#[test]
fn a_file_that_cannot_be_chowned_loses_its_setuid_bits() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("program");
    fs::write(&path, "").unwrap();
    let uid = rustix::process::geteuid().as_raw() + 4321;
    let theirs = Attributes { mode: 0o6755, uid, gid: uid, ..Attributes::default() };
    // As on a volume that does not know the account. Only this thread loses the right.
    std::thread::scope(|scope| {
        let as_others = scope.spawn(|| {
            let mut sets = rustix::thread::capabilities(None).unwrap();
            sets.effective.remove(CapabilitySet::CHOWN);
            rustix::thread::set_capabilities(None, sets).unwrap();
            let file = File::open(&path).unwrap();
            theirs.apply_to_fd(file.as_fd(), OwnerPolicy::WhereAllowed).unwrap();
        });
        as_others.join().unwrap();
    });
    let found = fs::metadata(&path).unwrap();
    assert_ne!(found.uid(), uid);
    assert_eq!(found.mode() & 0o7777, 0o755);
}
