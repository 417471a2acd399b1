//! Backups that somebody else may have made, and that somebody restores by hand.

use std::os::unix::fs::PermissionsExt;

use super::*;

/// Whoever wrote such a manifest would have it written wherever the link leads.
#[test]
fn a_restore_never_writes_through_a_symlink_of_the_same_backup() {
    let host = Host::new();
    host.take("one", 1);
    store!(host, store, control);
    let good = store.open("one").unwrap();
    let part = good.header.parts.iter().position(|it| it.part.id == "HActl43-raft").unwrap();
    let at = good.lines.iter().position(|it| it.part == part && it.entry.path == "raftWAL");
    let wal = good.lines[at.unwrap()].clone();
    fs::create_dir(host.path("evil")).unwrap();
    let link = FileKind::Link { target: host.path("evil").display().to_string() };
    let entry = |path: &str, kind: &FileKind| ManifestLine {
        part,
        entry: TreeEntry { path: path.to_owned(), kind: kind.clone(), ..wal.entry.clone() },
    };
    let tree = good.path.join("tree/HActl43-raft");
    fs::create_dir(tree.join("x")).unwrap();
    fs::copy(tree.join("raftWAL"), tree.join("x/raftWAL")).unwrap();
    for folders in [vec![], vec![entry("x", &FileKind::Folder)]] {
        let mut evil = good.clone();
        evil.lines.push(entry("x", &link));
        evil.lines.push(entry("x/raftWAL", &wal.entry.kind));
        evil.lines.extend(folders);
        let error = store.restore_to(&evil, &[], &host.path("out"), &control).unwrap_err();
        assert!(
            error.to_string().contains("`x/raftWAL` in something that is no directory"),
            "{error}"
        );
        assert_eq!(fs::read_dir(host.path("evil")).unwrap().count(), 0);
        fs::remove_dir_all(host.path("out")).unwrap();
    }
}

/// Root gives files their owners and modes back, so these must not be anybody's choice.
#[test]
fn an_untrusted_backup_loses_setuid_bits_and_privileged_xattrs() {
    let host = Host::new();
    host.take("one", 1);
    let folder = host.path("backups");
    let store = BackupStore { disk: &RealDisk, folder: &folder };
    let mut one = store.open("one").unwrap();
    assert_eq!(one.tamper_risk(), None, "{:?}", one.tamper_risk());
    for line in &mut one.lines {
        line.entry.attributes.mode |= 0o6000;
        for name in ["security.capability", "trusted.x", "user.x"] {
            line.entry.attributes.xattrs.insert(name.to_owned(), "00".to_owned());
        }
    }
    for backup in [one.clone().without_privileges(), one.clone().with_owner((7, 8))] {
        for TreeEntry { kind, attributes, .. } in backup.lines.iter().map(|line| &line.entry) {
            assert!(*kind == FileKind::Folder || attributes.mode & 0o6000 == 0, "{attributes:?}");
            assert_eq!(attributes.xattrs.keys().collect::<Vec<_>>(), ["user.x"]);
        }
    }
    let given = one.with_owner((7, 8));
    let all = given.lines.iter().map(|line| &line.entry.attributes);
    assert!(all.clone().all(|it| (it.uid, it.gid, it.mode & 0o6000) == (7, 8, 0)));

    fs::set_permissions(&folder, fs::Permissions::from_mode(0o777)).unwrap();
    let doubt = given.tamper_risk().unwrap();
    assert!(doubt.contains(&folder.display().to_string()), "{doubt}");
}

#[test]
fn a_doubtful_backup_goes_only_where_the_nodes_own_folders_are() {
    let host = Host::new();
    host.take("one", 1);
    let folder = host.path("backups");
    let store = BackupStore { disk: &RealDisk, folder: &folder };
    let one = store.open("one").unwrap();
    let (own, server) = (rustix::process::geteuid().as_raw(), host.path("server"));
    let parts = ["HActl43-raft".to_owned()];
    let writes = one.planned_writes(&parts, true).unwrap();
    assert!(writes.len() == 1 && writes[0].files > 0 && writes[0].bytes > 0, "{writes:?}");
    one.check_destinations(&writes, own, &server).unwrap();
    one.check_destinations(&writes, own + 1, &server).unwrap_err();
    let at = |destination: PathBuf| [RestoreWrites { destination, ..writes[0].clone() }];
    // Gone, and to be there again.
    one.check_destinations(&at(server.join("gone")), own, &server).unwrap();
    one.check_destinations(&at(server.join("gone/deeper")), own, &server).unwrap_err();
    if own == 0 {
        for destination in ["/etc/cron.d".into(), server.join("../../../../../../etc/cron.d")] {
            one.check_destinations(&at(destination), own, &server).unwrap_err();
        }
    }
}
