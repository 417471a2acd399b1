//! Packages: good ones, damaged ones, hostile ones.

use std::{fs::File, io::Write, os::unix::fs::PermissionsExt};

use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
use zip::{System, ZipWriter, write::SimpleFileOptions};

use super::*;
use crate::{
    files::{self, RealDisk},
    testing::{BESIDE_SERVER, Fault, FaultyDisk},
};

const VERSION: &str = "2.00.8.12";

/// The mode of an [`Item`] that is a link to its content.
const LINK: u32 = 0o120_777;

/// A small package: name, mode, content.
type Item = (&'static str, u32, Vec<u8>);

fn good() -> Vec<Item> {
    let noise: Vec<u8> =
        (0..40_000_u32).flat_map(|n| n.wrapping_mul(2_654_435_761).to_le_bytes()).collect();
    let mut binary = fakes::executable(&noise);
    binary.extend_from_slice(b"\x00 2.00.8.12 2023.01.10\x00");
    let mut all = vec![
        ("server/dolphindb", 0o644, binary),
        ("server/libDolphinDB.so", 0o644, vec![1; 1000]),
        ("server/plugins/zip/PluginZip.txt", 0o644, b"zip,libPluginZip.so,2.00.8.12\n".to_vec()),
        ("server/clusterDemo/startAgent.sh", 0o755, b"#!/bin/sh\n".to_vec()),
        ("server/web/index.html", 0o600, b"<html>".to_vec()),
        ("server/tzdb/", 0o755, Vec::new()),
        ("server/dolphindb.dos", 0o644, b"def f(){}".to_vec()),
    ];
    all.extend(BESIDE_SERVER.map(|name| (name, 0o644, b"placeholder".to_vec())));
    all
}

fn good_with(more: &[(&'static str, u32, &str)]) -> Vec<Item> {
    let more = more.iter().map(|(name, mode, text)| (*name, *mode, text.as_bytes().to_vec()));
    good().into_iter().chain(more).collect()
}

fn write(path: &Path, items: &[Item]) {
    let mut zip = ZipWriter::new(File::create(path).unwrap());
    for (name, mode, content) in items {
        let options = SimpleFileOptions::default().unix_permissions(*mode);
        if name.ends_with('/') {
            zip.add_directory(*name, options).unwrap();
        } else if *mode == LINK {
            zip.add_symlink(*name, String::from_utf8_lossy(content), options).unwrap();
        } else {
            zip.start_file(*name, options).unwrap();
            zip.write_all(content).unwrap();
        }
    }
    zip.finish().unwrap();
}

struct Scratch {
    dir: tempfile::TempDir,
    package: PathBuf,
}

impl Scratch {
    fn new(items: &[Item]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("server")).unwrap();
        fs::create_dir_all(dir.path().join("trash")).unwrap();
        fs::create_dir_all(dir.path().join("state")).unwrap();
        let package = dir.path().join(file_name(&VERSION.parse().unwrap(), Platform::Linux64));
        write(&package, items);
        Self { dir, package }
    }

    fn inspect(&self) -> Result<Inspection, Error> {
        inspect(&RealDisk, &self.package, &VERSION.parse().unwrap(), &IoControl::default())
    }

    fn stage(&self, disk: &dyn Disk) -> Result<StagedPackage, Error> {
        let control = IoControl::default();
        let owner = (rustix::process::getuid().as_raw(), rustix::process::getgid().as_raw());
        let how = UnpackOptions { plugins: &[], disk, control: &control, owner };
        let place = self.place();
        StagedPackage::create(&how, &self.package, "ab12", &VERSION.parse().unwrap(), &place)
    }

    /// Writes the package anew as Windows does: with names as bytes, and without Unix modes.
    fn repack(&self, rename: impl Fn(&str) -> String, more: &[&[u8]]) {
        let mut zip = ZipWriter::new(File::create(&self.package).unwrap());
        let own = good().into_iter().map(|(name, _, bytes)| (rename(name).into_bytes(), bytes));
        for (name, bytes) in own.chain(more.iter().map(|name| (name.to_vec(), b"more".to_vec()))) {
            let options =
                SimpleFileOptions::default().system(System::Dos).external_attributes(0x20);
            zip.start_file_with_options(options.name(&name)).unwrap();
            zip.write_all(&bytes).unwrap();
        }
        zip.finish().unwrap();
    }

    /// Checks and unpacks it. Returns all paths that are there then.
    fn unpacked(&self) -> BTreeSet<String> {
        self.inspect().unwrap();
        let staged = self.stage(&RealDisk).unwrap();
        staged.verify(&RealDisk, &IoControl::default()).unwrap();
        files::walk(&staged.root, &|_| false)
            .unwrap()
            .iter()
            .map(files::WalkEntry::encoded_path)
            .collect()
    }

    fn place(&self) -> PathBuf {
        staging_dir(
            &self.dir.path().join("server"),
            &self.dir.path().join("state"),
            "trade",
            "ab12",
        )
    }
}

/// What lies around an installation may be watched (S15).
#[test]
fn a_package_is_unpacked_in_the_host_agents_own_folder_where_files_can_move_from_there() {
    let scratch = Scratch::new(&good());
    let (server, root) = (scratch.dir.path().join("server"), scratch.dir.path());
    assert_eq!(scratch.place(), root.join("state/stage-trade-ab12"));
    let beside = root.join(".grayfin-stage-server-ab12");
    // Another file system.
    assert_eq!(staging_dir(&server, Path::new("/proc"), "trade", "ab12"), beside);
    // An older host agent has unpacked it there, and may have stopped the host since.
    fs::create_dir(&beside).unwrap();
    assert_eq!(scratch.place(), beside);
}

#[test]
#[ignore = "needs ext4 or XFS, for quotas of projects: `cargo lab suite --part root` runs it"]
fn a_package_is_unpacked_in_an_installation_whose_quota_takes_no_files_from_outside() {
    let scratch = Scratch::new(&good());
    let server = scratch.dir.path().join("server");
    let folder = File::open(&server).unwrap();
    let before = ioctl_getflags(&folder).unwrap();
    ioctl_setflags(&folder, before | IFlags::PROJECT_INHERIT).unwrap();
    assert_eq!(scratch.place(), server.join(".grayfin-stage-server-ab12"));
}

/// The database's account could put a whole directory beside the installation, with a program that
/// root makes its own.
#[test]
fn a_staged_packages_manifest_cannot_grant_setuid_or_capabilities() {
    let scratch = Scratch::new(&good());
    let staged = scratch.stage(&RealDisk).unwrap();
    let mut entries = staged.entries.clone();
    for entry in &mut entries {
        entry.attributes.mode |= 0o6000;
        entry.attributes.xattrs.insert("security.capability".to_owned(), "01".to_owned());
    }
    let header = serde_json::json!({ "sha256": "ab12", "version": VERSION });
    let contents = scratch.place().join("CONTENTS.jsonl");
    files::write_manifest(&RealDisk, &contents, &header, &entries).unwrap();
    let read = StagedPackage::open(&RealDisk, &scratch.place()).unwrap().unwrap();
    assert_eq!(read.entries, staged.entries);
}

#[test]
fn unpacked_packages_of_an_installation_are_known_by_their_names() {
    let known = |name: &str| is_staging_dir_name(Path::new("/srv/server"), "a", name);
    for own in ["stage-a-ab12", "stage-a-ab12.partial", ".grayfin-stage-server-ab12"] {
        assert!(known(own), "{own}");
    }
    for other in ["stage-a-beef-ab12", "stage-b-ab12", "stage-a-", ".grayfin-old-server-7", "work"]
    {
        assert!(!known(other), "{other}");
    }
}

#[test]
fn a_good_package_is_read_through_and_unpacked() {
    let scratch = Scratch::new(&good());
    let seen = scratch.inspect().unwrap();
    assert_eq!(seen.plugins, [("zip".to_owned(), VERSION.to_owned())]);

    assert!(StagedPackage::open(&RealDisk, &scratch.place()).unwrap().is_none());
    let staged = scratch.stage(&RealDisk).unwrap();
    assert_eq!(staged.root, scratch.place());
    staged.verify(&RealDisk, &IoControl::default()).unwrap();
    let mode = |name: &str| {
        fs::metadata(staged.root.join("server").join(name)).unwrap().permissions().mode() & 0o7777
    };
    assert_eq!(mode("dolphindb"), 0o755, "made executable");
    assert_eq!(mode("clusterDemo/startAgent.sh"), 0o755);
    assert_eq!(mode("web/index.html"), 0o600);
    let again = StagedPackage::open(&RealDisk, &scratch.place()).unwrap().unwrap();
    assert_eq!(again.entries, staged.entries);
    fs::write(staged.root.join("server/web/index.html"), b"<HTML>").unwrap();
    let error = again.verify(&RealDisk, &IoControl::default()).unwrap_err();
    assert!(error.to_string().contains("index.html"), "{error}");
    assert_eq!(
        list_names(&RealDisk, &scratch.package).unwrap().len(),
        6,
        "directories are not files"
    );
    let read = |name, max| read_file(&RealDisk, &scratch.package, name, max).unwrap();
    let page = read("web/index.html", 1000).unwrap();
    assert_eq!(page.len(), "<html>".len());
    assert_eq!((read("web/index.html", 1), read("web/other.html", 1000)), (None, None));
}

#[test]
fn hostile_packages_are_refused() {
    let with = |item: Item| {
        let mut all = good();
        all.push(item);
        all
    };
    let without = |name: &str| good().into_iter().filter(|i| i.0 != name).collect::<Vec<_>>();
    let cases: Vec<(&str, Vec<Item>)> = vec![
        ("no binary", without("server/dolphindb")),
        ("climbing beside", with(("../x", 0o644, vec![1]))),
        ("drive", with(("C:\\x", 0o644, vec![1]))),
        ("twice", with(("server//libDolphinDB.so", 0o644, vec![1]))),
        ("climbing", with(("server/../../x", 0o644, vec![1]))),
        ("absolute", with(("/server/x", 0o644, vec![1]))),
        ("backslash", with(("server/..\\x", 0o644, vec![1]))),
        ("control", with(("server/a\u{7}b", 0o644, vec![1]))),
        ("below a file", with(("server/libDolphinDB.so/x", 0o644, vec![1]))),
        ("bomb", with(("server/bomb", 0o644, vec![0; 90 << 20]))),
        (
            "long",
            with((
                Box::leak(format!("server/{}", "x".repeat(1100)).into_boxed_str()),
                0o644,
                vec![],
            )),
        ),
    ];
    for (what, items) in cases {
        let scratch = Scratch::new(&items);
        let error = scratch.inspect().unwrap_err();
        assert_eq!(error.code(), Code::PackageCorrupt, "{what}: {error}");
        assert!(scratch.stage(&RealDisk).is_err(), "{what}");
        assert!(!scratch.place().exists(), "{what}");
    }
}

#[test]
fn zip_entries_outside_the_server_directory_are_skipped() {
    let scratch = Scratch::new(&good());
    let names = scratch.unpacked();
    assert!(names.contains("server/dolphindb") && !names.contains("README.txt"), "{names:?}");
    assert!(has_vendor_layout(&RealDisk, &scratch.package).unwrap());
    // An upgrade script would unpack these.
    for more in [("docs", LINK, "/etc"), ("Icon\r", 0o644, ""), ("说明.pdf", 0o644, "x")] {
        let scratch = Scratch::new(&good_with(&[more]));
        assert_eq!(scratch.unpacked(), names, "{more:?}");
        assert!(!has_vendor_layout(&RealDisk, &scratch.package).unwrap(), "{more:?}");
    }
}

#[test]
fn a_repacked_zip_unpacks_to_the_same_tree() {
    type Form = (&'static str, fn(&str) -> String, &'static [&'static [u8]]);
    let scratch = Scratch::new(&good());
    let expected = scratch.unpacked();
    let of_macos: &[&[u8]] =
        &[b"__MACOSX/server/._dolphindb", b"server/.DS_Store", b"server/web/._index.html"];
    let forms: [Form; 5] = [
        ("macOS", str::to_owned, of_macos),
        ("backslashes", |name| name.replace('/', "\\"), &[b"server\\web\\Thumbs.db"]),
        ("deeper", |name| format!("DolphinDB_Linux64_V{VERSION}/{name}"), &[]),
        ("dot", |name| format!("./{name}"), &[]),
        ("all at once", |name| format!("下载\\新 版\\{name}"), &[b"__MACOSX/server/dolphindb"]),
    ];
    for (form, rename, more) in forms {
        scratch.repack(rename, more);
        assert_eq!(scratch.unpacked(), expected, "{form}");
        assert!(!has_vendor_layout(&RealDisk, &scratch.package).unwrap(), "{form}");
        let page = read_file(&RealDisk, &scratch.package, "web/index.html", 100).unwrap();
        assert_eq!(page.as_deref(), Some(&b"<html>"[..]), "{form}");
        let folder = fs::metadata(scratch.place().join("server/tzdb")).unwrap();
        assert_eq!(folder.permissions().mode() & 0o555, 0o555, "{form}");
    }
}

#[test]
fn names_may_be_gbk_and_have_two_dots() {
    let scratch = Scratch::new(&good());
    // The second byte of `乗` is that of a backslash.
    let gbk: [&[u8]; 2] = [b"server/\xcb\xb5\xc3\xf7.txt", b"server/\x81\x5c.txt"];
    scratch.repack(str::to_owned, &[gbk[0], gbk[1], b"server/web/vendors..chunk.js"]);
    let names = scratch.unpacked();
    for name in ["server/说明.txt", "server/乗.txt", "server/web/vendors..chunk.js"] {
        assert!(names.contains(name), "{name}: {names:?}");
    }
}

#[test]
fn a_zip_without_one_server_says_what_it_holds() {
    let scratch = Scratch::new(&good());
    let refusal = |rename: fn(&str) -> String, more: &[&[u8]]| {
        scratch.repack(rename, more);
        scratch.inspect().unwrap_err().to_string()
    };
    for (said, cause) in [
        (refusal(|name| name.replace("server/", ""), &[]), "repacked without the directory"),
        (refusal(|name| name.replace("/dolphindb", "/dolphindb.exe"), &[]), "for Windows"),
        (refusal(|name| name.replace("/dolphindb", ".ZIP"), &[]), "around the zip `server.ZIP`"),
        (refusal(|name| format!("a/{name}"), &[b"b/server/dolphindb"]), "two servers"),
    ] {
        assert!(said.contains(cause), "{said}");
    }
}

#[test]
fn links_that_stay_inside_are_unpacked_and_others_are_refused() {
    let scratch = Scratch::new(&good_with(&[
        ("server/libDolphinDB.so.1", LINK, "libDolphinDB.so"),
        ("server/plugins/zip/lib.so", LINK, "./../../libDolphinDB.so.1"),
        ("server/www", LINK, "web/"),
    ]));
    scratch.unpacked();
    let server = scratch.place().join("server");
    assert!(server.join("plugins/zip/lib.so").is_symlink());
    assert_eq!(fs::read(server.join("plugins/zip/lib.so")).unwrap(), [1; 1000]);
    assert!(server.join("www/index.html").is_file());

    let refused: [(&[_], &str); 6] = [
        (&[("server/link", LINK, "/etc")], "could lead out"),
        (&[("server/link", LINK, "../README.txt")], "could lead out"),
        (&[("server/web/link", LINK, "../../server/dolphindb")], "could lead out"),
        (&[("server/here", LINK, "."), ("server/link", LINK, "here/..")], "could lead out"),
        (&[("server/www", LINK, "web"), ("server/www/x", 0o644, "x")], "below a file or a link"),
        (&[("server/here", LINK, "."), ("server/here/up", LINK, "..")], "below a file or a link"),
    ];
    for (more, cause) in refused {
        let scratch = Scratch::new(&good_with(more));
        let error = scratch.inspect().unwrap_err();
        assert!(error.to_string().contains(cause), "{more:?}: {error}");
        assert!(scratch.stage(&RealDisk).is_err() && !scratch.place().exists(), "{more:?}");
    }
}

#[test]
fn an_outdated_plugin_is_skipped_only_where_the_installed_one_fits() {
    let scratch = Scratch::new(&good_with(&[
        ("server/plugins/aws/PluginAWSS3.txt", 0o644, "aws,libPluginAWSS3.so,2.00.7\n"),
        ("server/plugins/aws/libPluginAWSS3.so", 0o644, "older"),
    ]));
    assert_eq!(scratch.inspect().unwrap().plugins.len(), 2);
    let staged = scratch.stage(&RealDisk).unwrap();
    let server = scratch.dir.path().join("server");
    for (installed, is_skipped) in [("2.00.6", false), ("2.00.7", false), ("2.00.8.3", true)] {
        for name in ["aws", "zip"] {
            let folder = server.join("plugins").join(name);
            fs::create_dir_all(&folder).unwrap();
            fs::write(folder.join("own.txt"), format!("{name},lib.so,{installed}\n")).unwrap();
        }
        let mut rest = staged.clone();
        let skipped = rest.skip_outdated_plugins(&server);
        assert_eq!(skipped, Vec::from_iter(is_skipped.then(|| PathBuf::from("plugins/aws"))));
        assert_eq!(staged.entries.len() - rest.entries.len(), if is_skipped { 3 } else { 0 });
    }
}

#[test]
fn damage_anywhere_in_a_file_is_found() {
    let scratch = Scratch::new(&good());
    let whole = fs::read(&scratch.package).unwrap();
    let spots = (0..whole.len()).step_by(whole.len() / 97);
    for at in spots.chain([whole.len() - 30, whole.len() - 5]) {
        let mut bytes = whole.clone();
        bytes[at] ^= 0x10;
        fs::write(&scratch.package, &bytes).unwrap();
        // A few bytes (times, comments) carry nothing; the plan's SHA-256 covers those.
        if let Err(error) = scratch.inspect() {
            assert_eq!(error.code(), Code::PackageCorrupt, "{at}: {error}");
        }
    }
    let middle = whole.len() / 2;
    let mut bytes = whole.clone();
    bytes[middle] ^= 1;
    fs::write(&scratch.package, &bytes).unwrap();
    assert_eq!(scratch.inspect().unwrap_err().code(), Code::PackageCorrupt);
    fs::write(&scratch.package, &whole[..middle]).unwrap();
    assert_eq!(scratch.inspect().unwrap_err().code(), Code::PackageCorrupt);
    fs::write(&scratch.package, b"not a zip").unwrap();
    assert_eq!(scratch.inspect().unwrap_err().code(), Code::PackageCorrupt);
    fs::remove_file(&scratch.package).unwrap();
    assert!(scratch.stage(&RealDisk).is_err());
}

#[test]
fn another_release_inside_is_refused() {
    let mut items = good();
    items[2].2 = b"zip,libPluginZip.so,2.00.9.4\n".to_vec();
    let error = Scratch::new(&items).inspect().unwrap_err();
    assert_eq!(error.code(), Code::PackageWrongVersion);
    assert!(error.to_string().contains("2.00.9.4"), "{error}");

    let mut items = good();
    items[0].2 = fakes::executable(b" binary of 2.00.8.10 2022.12.28");
    items[2].2 = b"zip,libPluginZip.so,2.00.8.10\n".to_vec();
    assert_eq!(Scratch::new(&items).inspect().unwrap_err().code(), Code::PackageWrongVersion);
}

#[test]
fn unpacking_fails_cleanly_at_every_operation_and_can_be_repeated() {
    let mut items = good();
    items[0].2 = b"binary 2.00.8.12".to_vec();
    let scratch = Scratch::new(&items);
    let trash = scratch.dir.path().join("trash");
    let disk = FaultyDisk::new(&trash, Fault::None);
    scratch.stage(&disk).unwrap();
    let count = disk.operation_count();
    files::remove_tree(&RealDisk, &scratch.place()).unwrap();
    for at in 0..count {
        let disk = FaultyDisk::new(&trash, Fault::At(at, io::ErrorKind::StorageFull));
        let error = scratch.stage(&disk).unwrap_err();
        assert_eq!(error.code(), Code::DiskTooSmall, "operation {at}: {error}");
        // A crash and power loss at the same place; then it works again.
        let disk = FaultyDisk::new(&trash, Fault::Crash(at));
        assert!(scratch.stage(&disk).is_err());
        disk.lose_power().unwrap();
        let found = StagedPackage::open(&RealDisk, &scratch.place()).unwrap();
        if let Some(found) = found {
            found.verify(&RealDisk, &IoControl::default()).unwrap();
        }
        scratch.stage(&disk).unwrap().verify(&RealDisk, &IoControl::default()).unwrap();
        files::remove_tree(&RealDisk, &scratch.place()).unwrap();
    }
    let full = FaultyDisk::new(&trash, Fault::Full(500));
    assert_eq!(scratch.stage(&full).unwrap_err().code(), Code::DiskTooSmall);
    let left: Vec<_> = fs::read_dir(scratch.dir.path().join("state"))
        .unwrap()
        .map(|e| e.unwrap().file_name())
        .collect();
    assert!(left.is_empty(), "nothing of a failed attempt takes room: {left:?}");
}

#[test]
fn packages_are_found_by_name() {
    let scratch = Scratch::new(&good());
    let folder = scratch.dir.path();
    fs::write(folder.join("DolphinDB_ARM64_V2.00.9.4.zip"), b"").unwrap();
    fs::write(folder.join("DolphinDB_Linux64_V2.00.10.2_JIT.zip"), b"").unwrap();
    fs::write(folder.join("DolphinDB_Linux64_V2.0.zip"), b"").unwrap();
    std::os::unix::fs::symlink("gone", folder.join("DolphinDB_Linux64_V2.00.7.1.zip")).unwrap();
    let circle = "DolphinDB_Linux64_V2.00.7.2.zip";
    std::os::unix::fs::symlink(circle, folder.join(circle)).unwrap();
    let all = list(folder).unwrap();
    let versions: Vec<String> = all.iter().map(|p| p.version.to_string()).collect();
    assert_eq!(versions, ["2.00.8.12", "2.00.9.4", "2.00.10.2_JIT"]);
    let error = find(folder, &"3.00.0".parse().unwrap()).unwrap_err();
    assert_eq!(error.code(), Code::PackageMissing);
}

#[test]
#[ignore = "needs root: `cargo lab suite --part root` runs it"]
fn a_description_that_its_owner_may_not_read_is_not_shown_to_him() {
    let dir = tempfile::tempdir().unwrap();
    let (secret, link) = (dir.path().join("secret"), dir.path().join("PluginX.txt"));
    fs::write(&secret, "password,libx.so,hunter2\n").unwrap();
    let mine = PermissionsExt::from_mode(0o600);
    fs::set_permissions(&secret, mine).unwrap();
    assert_eq!(read_plugin_descriptions(dir.path()), Ok(Vec::new()));
    std::os::unix::fs::symlink(&secret, &link).unwrap();
    assert_eq!(read_plugin_descriptions(dir.path()).unwrap().len(), 1);
    std::os::unix::fs::lchown(&link, Some(4321), None).unwrap();
    let refused = read_plugin_descriptions(dir.path()).unwrap_err();
    assert!(refused.contains("`chown -h root`"), "{refused}");
}

fn plugin(name: &str, version: Option<&str>) -> Plugin {
    Plugin { name: name.to_owned(), version: version.map(str::to_owned) }
}

#[test]
fn installed_plugins_are_found_whatever_their_descriptions_are_called() {
    let dir = tempfile::tempdir().unwrap();
    for (path, text) in [
        ("odbc/PluginODBC.txt", "odbc,libPluginODBC.so\n"),
        ("odbc/PluginODBC_win.txt", "odbc,libPluginODBC.dll,2.00.16\n"),
        ("own/rates.txt", "rates,librates.so,2.00.8\n"),
        ("own/readme.txt", "How to use the rates\n"),
    ] {
        let path = dir.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    let mut found = list_installed_plugins(dir.path()).unwrap();
    found.sort();
    assert_eq!(found, [plugin("odbc", None), plugin("own", Some("2.00.8"))]);
    assert_eq!(list_installed_plugins(&dir.path().join("none")), Ok(vec![]));
}

#[test]
fn a_package_needs_a_whole_executable_and_its_init_script() {
    let program = fs::read("/bin/sh").unwrap();
    let with_executable = |content: &[u8]| {
        let mut items = good();
        items[0].2 = content.to_vec();
        items
    };
    Scratch::new(&with_executable(&program)).inspect().unwrap();

    let mut without_script = good();
    without_script.retain(|(name, ..)| !name.ends_with(".dos"));
    for (items, cause) in [
        (with_executable(b""), "is empty"),
        (with_executable(b"<html>Not found</html>"), "no program"),
        (with_executable(&program[..program.len() / 2]), "cut short"),
        (with_executable(&program[..program.len() - 1]), "cut short"),
        (without_script, "`dolphindb.dos` is missing"),
    ] {
        let error = Scratch::new(&items).inspect().unwrap_err();
        assert!(
            error.code() == Code::PackageCorrupt && error.to_string().contains(cause),
            "{error}"
        );
    }
}

#[test]
fn unpacked_files_are_not_writable_by_others() {
    let scratch =
        Scratch::new(&good_with(&[("server/new/", 0o777, ""), ("server/a.so", 0o777, "x")]));
    let staged = scratch.stage(&RealDisk).unwrap();
    let mode = |path| fs::metadata(staged.root.join(path)).unwrap().permissions().mode() & 0o777;
    let paths = ["server/new", "server/a.so", "server/web/index.html"];
    assert_eq!(paths.map(mode), [0o755, 0o755, 0o600]);
    assert!(!has_vendor_layout(&RealDisk, &scratch.package).unwrap(), "a script gets a repack");
}

#[test]
fn all_names_of_a_zip_have_one_encoding() {
    // In GBK, `系统` is also valid UTF-8, and `行情` is not.
    let (top, module) = (b"\xcf\xb5\xcd\xb3/", b"\xd0\xd0\xc7\xe9.dos");
    let scratch = Scratch::new(&good());
    let mut zip = ZipWriter::new(File::create(&scratch.package).unwrap());
    let own = good().into_iter().map(|(name, _, bytes)| (name.as_bytes().to_vec(), bytes));
    for (name, bytes) in own.chain([([&b"server/modules/"[..], module].concat(), Vec::new())]) {
        zip.start_file_with_options(SimpleFileOptions::default().name(&[&top[..], &name].concat()))
            .unwrap();
        zip.write_all(&bytes).unwrap();
    }
    zip.finish().unwrap();
    // The writer marks valid UTF-8 as such; Windows marks nothing.
    let mut bytes = fs::read(&scratch.package).unwrap();
    for (header, flags_high) in [(b"PK\x01\x02", 9), (b"PK\x03\x04", 7)] {
        let found: Vec<usize> =
            (0..bytes.len()).filter(|at| bytes[*at..].starts_with(header)).collect();
        found.into_iter().for_each(|at| bytes[at + flags_high] &= !0x08);
    }
    fs::write(&scratch.package, bytes).unwrap();
    let unpacked = scratch.unpacked();
    assert!(unpacked.contains("server/modules/行情.dos"), "{unpacked:?}");
}

#[test]
fn implied_directories_and_the_length_of_a_name_have_limits() {
    let scratch = Scratch::new(&good());
    let refusal = |names: &[String]| {
        scratch.repack(str::to_owned, &names.iter().map(String::as_bytes).collect::<Vec<_>>());
        scratch.inspect().err().map(|error| error.to_string())
    };
    let long = |bytes| [format!("server/{}", "n".repeat(bytes))];
    assert_eq!(refusal(&long(255)), None);
    assert!(refusal(&long(256)).unwrap().contains("255 bytes"));
    let deep = |count| {
        (0..count).map(|at| format!("server/{at}/{}f", "d/".repeat(400))).collect::<Vec<_>>()
    };
    assert_eq!(refusal(&deep(2)), None);
    assert!(refusal(&deep(60)).unwrap().contains("20000 directories"));
}

#[test]
fn a_program_for_another_processor_is_refused_whatever_its_package_is_called() {
    let program = |machine: u8| {
        let mut program = fakes::executable(b" 2.00.8.12 ");
        program[18] = machine;
        program
    };
    let (own, other) = if local_platform() == Platform::Arm64 { (183, 62) } else { (62, 183) };
    let with = |machine| {
        let mut items = good();
        items[0].2 = program(machine);
        Scratch::new(&items).inspect()
    };
    with(own).unwrap();
    let error = with(other).unwrap_err().to_string();
    assert!(["x86-64", "ARM64", "do not rename"].iter().all(|it| error.contains(it)), "{error}");
}
