//! Replacing software: what is touched and what never, and every crash in the middle.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::Write as _,
    os::unix::fs::{MetadataExt, PermissionsExt, symlink},
    path::{Path, PathBuf},
};

use zip::{ZipWriter, write::SimpleFileOptions};

use crate::{
    files::{IoControl, RealDisk, walk},
    packages::{StagedPackage, UnpackOptions},
    steps::support::software::replacement::{
        operations::{
            Operation, OperationError, UpgradePaths, apply, is_fully_applied, retire_operation,
            roll_back,
        },
        plan::{DiffError, DiffInput, DigestCache, UpgradeDiff, expected_entries},
    },
    testing::{BESIDE_SERVER, Fault, FaultyDisk},
};

/// The old software as it is installed; `node` is the renamed executable.
const OLD: [(&str, &str, u32); 13] = [
    ("server/.grayfin-held/node", "old binary", 0o750),
    ("server/libSame.so", "same", 0o644),
    ("server/libDolphinDB.so", "old library", 0o755),
    ("server/libOld.so", "only in the old package", 0o644),
    ("server/libSite.so", "the site's own", 0o644),
    ("server/dolphindb.cfg", "the site's configuration", 0o600),
    ("server/dolphindb.lic", "the site's licence", 0o600),
    ("server/plugins/zip/PluginZip.txt", "old plugin", 0o644),
    ("server/plugins/own/PluginOwn.txt", "the site's plugin", 0o644),
    ("server/web/index.html", "old page", 0o644),
    ("server/clusterDemo/startAgent.sh", "the site's script", 0o755),
    ("server/clusterDemo/data/x", "data", 0o600),
    ("server/modules/edited.dos", "edited by the site", 0o640),
];

/// The new package.
const NEW: [(&str, &str, u32); 12] = [
    ("server/dolphindb", "new binary", 0o644),
    ("server/libSame.so", "same", 0o644),
    ("server/libDolphinDB.so", "new library", 0o644),
    ("server/libNew.so", "only in the new package", 0o644),
    ("server/dolphindb.cfg", "sample", 0o644),
    ("server/dolphindb.lic", "trial", 0o644),
    ("server/plugins/zip/PluginZip.txt", "new plugin", 0o644),
    ("server/plugins/fresh/deep/Plugin.txt", "new directory", 0o644),
    ("server/web/index.html", "new page", 0o644),
    ("server/web/assets/main.js", "new asset", 0o644),
    ("server/clusterDemo/startAgent.sh", "sample", 0o755),
    ("server/modules/edited.dos", "the vendor's next", 0o644),
];

/// Names in the old package.
const OLD_PACKAGE: [&str; 7] = [
    "dolphindb",
    "libSame.so",
    "libDolphinDB.so",
    "libOld.so",
    "plugins/zip/PluginZip.txt",
    "web/index.html",
    "modules/edited.dos",
];

type Snapshot = BTreeMap<PathBuf, (u32, Vec<u8>)>;

struct Scene {
    dir: tempfile::TempDir,
    staged: StagedPackage,
    hashed: DigestCache,
}

impl Scene {
    fn new() -> Self {
        Self::with_links(&[])
    }

    /// The new package has these links too: name and target.
    fn with_links(links: &[(&str, &str)]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        for (path, text, mode) in OLD {
            let path = dir.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, text).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
        }
        fs::create_dir(dir.path().join("trash")).unwrap();
        fs::create_dir(dir.path().join("old")).unwrap();
        let package = dir.path().join("package.zip");
        let mut zip = ZipWriter::new(fs::File::create(&package).unwrap());
        for (name, text, mode) in NEW.into_iter().chain(BESIDE_SERVER.map(|it| (it, "", 0o644))) {
            zip.start_file(name, SimpleFileOptions::default().unix_permissions(mode)).unwrap();
            zip.write_all(text.as_bytes()).unwrap();
        }
        for (name, target) in links {
            zip.add_symlink(name, target, SimpleFileOptions::default()).unwrap();
        }
        zip.finish().unwrap();
        let control = IoControl::default();
        let owner = (rustix::process::getuid().as_raw(), rustix::process::getgid().as_raw());
        let disk = FaultyDisk::new(&dir.path().join("trash"), Fault::None);
        let how = UnpackOptions { plugins: &[], disk: &disk, control: &control, owner };
        let version = "2.00.8.12".parse().unwrap();
        let stage = dir.path().join("stage");
        let staged = StagedPackage::create(&how, &package, "ab", &version, &stage).unwrap();
        Self { dir, staged, hashed: DigestCache::default() }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn paths(&self) -> UpgradePaths {
        UpgradePaths {
            server: self.path("server"),
            stage: self.path("stage"),
            old: self.path("old"),
            executable: "node".into(),
            held: self.path("server/.grayfin-held/node"),
        }
    }

    fn change_with(&self, old_names: Option<&BTreeSet<PathBuf>>) -> Result<UpgradeDiff, DiffError> {
        self.change_where(&[], old_names)
    }

    fn change_where(
        &self,
        mounts: &[PathBuf],
        old_names: Option<&BTreeSet<PathBuf>>,
    ) -> Result<UpgradeDiff, DiffError> {
        let paths = self.paths();
        let control = IoControl::default();
        DiffInput {
            disk: &RealDisk,
            control: &control,
            hashed: &self.hashed,
            paths: &paths,
            executable: &paths.held,
            entries: &self.staged.entries,
            quick: &self.staged.quick,
            old_names,
            work_dir: &self.path("server/clusterDemo"),
            site_paths: &[],
            mounts,
        }
        .diff()
    }

    fn change(&self) -> UpgradeDiff {
        let names = OLD_PACKAGE.map(PathBuf::from).into();
        self.change_with(Some(&names)).unwrap()
    }

    fn snapshot(&self, what: &str) -> Snapshot {
        walk(&self.path(what), &|_| false)
            .unwrap()
            .into_iter()
            .filter(|f| f.metadata.is_file())
            .map(|f| {
                let path = self.path(what).join(&f.relative);
                (f.relative, (f.metadata.mode() & 0o7777, fs::read(path).unwrap()))
            })
            .collect()
    }

    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.path(path)).unwrap_or_default()
    }

    fn faulty(&self, fault: Fault) -> FaultyDisk {
        FaultyDisk::new(&self.path("trash"), fault)
    }

    fn run(&self, disk: &FaultyDisk, operations: &[Operation]) -> Result<(), OperationError> {
        apply(disk, &self.paths(), operations, &mut |_| true)
    }

    fn assert_new(&self, what: &str) {
        for (path, text) in [
            ("server/.grayfin-held/node", "new binary"),
            ("server/libSame.so", "same"),
            ("server/libDolphinDB.so", "new library"),
            ("server/libNew.so", "only in the new package"),
            ("server/libSite.so", "the site's own"),
            ("server/dolphindb.cfg", "the site's configuration"),
            ("server/dolphindb.lic", "the site's licence"),
            ("server/plugins/zip/PluginZip.txt", "new plugin"),
            ("server/plugins/own/PluginOwn.txt", "the site's plugin"),
            ("server/plugins/fresh/deep/Plugin.txt", "new directory"),
            ("server/web/assets/main.js", "new asset"),
            ("server/clusterDemo/startAgent.sh", "the site's script"),
            ("server/clusterDemo/data/x", "data"),
            ("server/modules/edited.dos", "the vendor's next"),
            ("old/libOld.so", "only in the old package"),
            ("old/node", "old binary"),
            ("old/modules/edited.dos", "edited by the site"),
        ] {
            assert_eq!(self.read(path), text, "{what}: {path}");
        }
        for gone in ["server/libOld.so", "server/dolphindb", "server/node"] {
            assert!(!self.path(gone).exists(), "{what}: {gone}");
        }
    }
}

#[test]
fn exactly_the_software_is_replaced() {
    let fixture = Scene::new();
    let change = fixture.change();
    assert_eq!(change.notes.unchanged, 1);
    assert_eq!(change.notes.retired, ["libOld.so"]);
    assert_eq!(change.notes.unknown, ["libSite.so", "plugins/own"]);
    assert!(change.notes.kept.is_empty());
    assert!(change.notes.summary().to_string().contains("libOld.so"), "{}", change.notes.summary());
    let disk = fixture.faulty(Fault::None);
    assert!(!is_fully_applied(&fixture.paths(), &change.operations).unwrap());
    fixture.run(&disk, &change.operations).unwrap();
    fixture.assert_new("after all operations");
    assert!(is_fully_applied(&fixture.paths(), &change.operations).unwrap());
    let mode = |path: &str| fs::metadata(fixture.path(path)).unwrap().mode() & 0o7777;
    assert_eq!(mode("server/.grayfin-held/node"), 0o750, "as the one before");
    assert_eq!(mode("server/libDolphinDB.so"), 0o755, "as the one before");
    assert_eq!(mode("server/libNew.so"), 0o644, "as in the package");
    // Once more: nothing is left to do.
    let before = disk.change_count();
    fixture.run(&disk, &change.operations).unwrap();
    assert_eq!(disk.change_count(), before);
    for (path, entry) in expected_entries(&fixture.staged.entries, "node", &[]) {
        let path = fixture.paths().current_path(&path);
        assert!(path.is_file(), "{} of {}", path.display(), entry.path);
    }
}

/// Packages differ in the plugins that they bring. A node whose jobs use one that is gone does not
/// start.
#[test]
fn a_plugin_that_the_new_package_does_not_bring_any_more_stays() {
    let fixture = Scene::new();
    let plugin = "plugins/mysql/libPluginMySQL.so";
    let path = fixture.path("server").join(plugin);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, "the site uses it").unwrap();
    let names = OLD_PACKAGE.into_iter().chain([plugin]).map(PathBuf::from).collect();
    let change = fixture.change_with(Some(&names)).unwrap();
    assert_eq!(change.notes.retired, ["libOld.so"]);
    assert!(change.notes.unknown.contains(&plugin.to_owned()), "{:?}", change.notes.unknown);
}

#[test]
fn without_the_old_package_nothing_is_retired_for_its_sake() {
    let fixture = Scene::new();
    let change = fixture.change_with(None).unwrap();
    assert!(change.notes.retired.is_empty() && !change.notes.old_known);
    assert!(change.notes.unknown.contains(&"libOld.so".to_owned()));
}

#[test]
fn links_are_kept_or_refused_and_never_moved() {
    let fixture = Scene::new();
    fs::rename(fixture.path("server/plugins"), fixture.path("shared")).unwrap();
    symlink(fixture.path("shared"), fixture.path("server/plugins")).unwrap();
    let change = fixture.change();
    assert_eq!(
        change.notes.kept,
        ["plugins/zip/PluginZip.txt", "plugins/fresh/deep/Plugin.txt"],
        "said, and left alone"
    );
    let disk = fixture.faulty(Fault::None);
    fixture.run(&disk, &change.operations).unwrap();
    assert_eq!(fixture.read("shared/zip/PluginZip.txt"), "old plugin");
    assert!(fs::symlink_metadata(fixture.path("server/plugins")).unwrap().is_symlink());

    let fixture = Scene::new();
    fs::remove_file(fixture.path("server/libDolphinDB.so")).unwrap();
    symlink("/usr/lib/x.so", fixture.path("server/libDolphinDB.so")).unwrap();
    let error = fixture.change_with(None).unwrap_err();
    assert!(error.to_string().contains("libDolphinDB.so"), "{error}");
    fs::remove_file(fixture.path("server/libDolphinDB.so")).unwrap();
    fs::create_dir(fixture.path("server/libDolphinDB.so")).unwrap();
    assert!(fixture.change_with(None).is_err());
}

#[test]
fn links_of_the_package_are_installed_and_taken_back_across_a_crash() {
    let names = ["server/fresh.so", "server/moved.so", "server/same.so", "server/libOld.so"];
    let fixture = Scene::with_links(&names.map(|name| (name, "libNew.so")));
    symlink("libSame.so", fixture.path("server/moved.so")).unwrap();
    symlink("libNew.so", fixture.path("server/same.so")).unwrap();
    let targets = || names.map(|name| fs::read_link(fixture.path(name)).ok());
    let before = (targets(), fixture.snapshot("server"));
    let change = fixture.change();
    assert!(!change.operations.contains(&retire_operation(Path::new("same.so"))));
    for at in 0.. {
        let disk = fixture.faulty(Fault::Crash(at));
        let is_done = fixture.run(&disk, &change.operations).is_ok();
        let disk = if is_done { fixture.faulty(Fault::None) } else { disk };
        disk.lose_power().unwrap();
        fixture.run(&disk, &change.operations).unwrap();
        assert_eq!(targets(), names.map(|_| Some("libNew.so".into())), "crash at {at}");
        roll_back(&disk, &fixture.paths(), &change.operations).unwrap();
        assert_eq!((targets(), fixture.snapshot("server")), before, "crash at {at}");
        if is_done {
            break;
        }
    }
    symlink("/usr/lib/x.so", fixture.path("server/fresh.so")).unwrap();
    assert!(fixture.change_with(None).is_err(), "a link that leads out is the site's");
}

/// A file cannot be moved there, although it is the same file system.
#[test]
fn mounts_inside_the_installation_are_kept_or_refused_before_any_stop() {
    let fixture = Scene::new();
    let change = fixture.change_where(&["plugins".into()], None).unwrap();
    assert_eq!(change.notes.kept, ["plugins/zip/PluginZip.txt", "plugins/fresh/deep/Plugin.txt"]);
    let error = fixture.change_where(&["web".into()], None).unwrap_err();
    assert!(error.to_string().contains("a mount"), "{error}");
}

#[test]
fn a_crash_with_power_loss_at_any_operation_is_completed_or_taken_back() {
    let fixture = Scene::new();
    let change = fixture.change();
    let (server, stage) = (fixture.snapshot("server"), fixture.snapshot("stage"));
    let counting = fixture.faulty(Fault::None);
    fixture.run(&counting, &change.operations).unwrap();
    let count = counting.operation_count();
    roll_back(&counting, &fixture.paths(), &change.operations).unwrap();
    assert_eq!(fixture.snapshot("server"), server);
    assert!(count > 40, "{count}");
    for at in 0..count {
        // Directories of the old tree are made once; a fresh one makes every attempt alike.
        fs::remove_dir_all(fixture.path("old")).unwrap();
        fs::create_dir(fixture.path("old")).unwrap();
        let what = format!("crash at {at}");
        // The crash, and then forward.
        let disk = fixture.faulty(Fault::Crash(at));
        assert!(fixture.run(&disk, &change.operations).is_err(), "{what}");
        disk.lose_power().unwrap();
        fixture.run(&disk, &change.operations).unwrap();
        fixture.assert_new(&what);
        roll_back(&disk, &fixture.paths(), &change.operations).unwrap();
        assert_eq!(fixture.snapshot("server"), server, "{what}");
        // The same crash, and back.
        fs::remove_dir_all(fixture.path("old")).unwrap();
        fs::create_dir(fixture.path("old")).unwrap();
        let disk = fixture.faulty(Fault::Crash(at));
        assert!(fixture.run(&disk, &change.operations).is_err(), "{what}");
        disk.lose_power().unwrap();
        roll_back(&disk, &fixture.paths(), &change.operations).unwrap();
        assert_eq!(fixture.snapshot("server"), server, "{what}, back");
        let names =
            |s: &Snapshot| s.iter().map(|(p, (_, b))| (p.clone(), b.clone())).collect::<Vec<_>>();
        assert_eq!(names(&fixture.snapshot("stage")), names(&stage), "{what}, back");
    }
}

#[test]
fn taking_back_survives_a_crash_at_any_operation_too() {
    let fixture = Scene::new();
    let change = fixture.change();
    let server = fixture.snapshot("server");
    let counting = fixture.faulty(Fault::None);
    fixture.run(&counting, &change.operations).unwrap();
    let before = counting.operation_count();
    roll_back(&counting, &fixture.paths(), &change.operations).unwrap();
    let count = counting.operation_count() - before;
    for at in 0..count {
        fixture.run(&fixture.faulty(Fault::None), &change.operations).unwrap();
        let disk = fixture.faulty(Fault::Crash(at));
        assert!(roll_back(&disk, &fixture.paths(), &change.operations).is_err());
        disk.lose_power().unwrap();
        roll_back(&disk, &fixture.paths(), &change.operations).unwrap();
        assert_eq!(fixture.snapshot("server"), server, "crash at {at}");
        // And once more: nothing is left to take back.
        roll_back(&disk, &fixture.paths(), &change.operations).unwrap();
        assert_eq!(fixture.snapshot("server"), server);
    }
}

/// Somebody has removed the unpacked package since, or some of it.
#[test]
fn the_old_software_comes_back_without_the_package_whatever_was_interrupted() {
    let fixture = Scene::new();
    let counting = fixture.faulty(Fault::None);
    fixture.run(&counting, &fixture.change().operations).unwrap();
    let removed = ["stage", "stage/server/web"].into_iter().cycle();
    for (at, removed) in (0..counting.operation_count()).zip(removed) {
        let fixture = Scene::new();
        let operations = fixture.change().operations;
        let server = fixture.snapshot("server");
        let disk = fixture.faulty(Fault::Crash(at));
        assert!(fixture.run(&disk, &operations).is_err());
        disk.lose_power().unwrap();
        fs::remove_dir_all(fixture.path(removed)).unwrap();
        let disk = fixture.faulty(Fault::Crash(at / 2));
        drop(roll_back(&disk, &fixture.paths(), &operations));
        disk.lose_power().unwrap();
        roll_back(&disk, &fixture.paths(), &operations).unwrap();
        assert_eq!(fixture.snapshot("server"), server, "crash at {at}, without `{removed}`");
    }
}

#[test]
fn a_list_cut_anywhere_is_completed_and_taken_back() {
    let fixture = Scene::new();
    let change = fixture.change();
    let server = fixture.snapshot("server");
    let disk = fixture.faulty(Fault::None);
    for cut in 0..=change.operations.len() {
        fixture.run(&disk, &change.operations[..cut]).unwrap();
        roll_back(&disk, &fixture.paths(), &change.operations).unwrap();
        assert_eq!(fixture.snapshot("server"), server, "cut at {cut}");
        fixture.run(&disk, &change.operations[..cut]).unwrap();
        fixture.run(&disk, &change.operations).unwrap();
        fixture.assert_new(&format!("cut at {cut}"));
        roll_back(&disk, &fixture.paths(), &change.operations).unwrap();
    }
}

#[test]
fn concurrent_changes_to_the_installation_are_never_overwritten() {
    let fixture = Scene::new();
    let change = fixture.change();
    let disk = fixture.faulty(Fault::None);
    // Between retiring and placing, somebody puts a file there.
    let retire = Operation::Retire { path: "libDolphinDB.so".into() };
    let at = change.operations.iter().position(|o| *o == retire).unwrap();
    fixture.run(&disk, std::slice::from_ref(&change.operations[at])).unwrap();
    fs::write(fixture.path("server/libDolphinDB.so"), "somebody's").unwrap();
    let error = fixture.run(&disk, &change.operations).unwrap_err();
    assert!(matches!(error, OperationError::Conflict(_)), "{error}");
    let error = roll_back(&disk, &fixture.paths(), &change.operations).unwrap_err();
    assert!(matches!(error, OperationError::Conflict(_)), "{error}");
    assert_eq!(fixture.read("server/libDolphinDB.so"), "somebody's");
    fs::remove_file(fixture.path("server/libDolphinDB.so")).unwrap();
    roll_back(&disk, &fixture.paths(), &change.operations).unwrap();
    // A file that vanished is said, not passed over.
    fs::remove_file(fixture.path("server/libOld.so")).unwrap();
    assert!(fixture.run(&disk, &change.operations).is_err());
    let bad = [Operation::Retire { path: "../../etc/passwd".into() }];
    assert!(matches!(fixture.run(&disk, &bad), Err(OperationError::BadPath(_))));
    assert!(Path::new("/etc/passwd").exists());
}

#[test]
fn a_file_that_was_replaced_since_the_trial_is_read_again() {
    let fixture = Scene::new();
    let trial = fixture.change();
    assert_eq!(fixture.change(), trial);
    fs::write(fixture.path("other"), "SAME").unwrap();
    fs::rename(fixture.path("other"), fixture.path("server/libSame.so")).unwrap();
    let replaces = |change: &UpgradeDiff| {
        change.operations.contains(&retire_operation(Path::new("libSame.so")))
    };
    assert!(!replaces(&trial) && replaces(&fixture.change()));
}

#[test]
fn other_bytes_are_found_by_the_quicker_digest_and_without_it() {
    let quick = Scene::new();
    let mut older = Scene::new();
    assert!(!older.staged.quick.is_empty());
    older.staged.quick.clear();
    for fixture in [quick, older] {
        let verify = || fixture.staged.verify(&RealDisk, &IoControl::default());
        verify().unwrap();
        fs::write(fixture.path("stage/server/libSame.so"), "SAME").unwrap();
        assert!(verify().unwrap_err().to_string().contains("libSame.so`: has another content"));
    }
}
