//! A process of another account has files open that are taken from it. Only root can play somebody
//! else.

use std::{
    fs::{File, Permissions},
    os::unix::{
        fs::{PermissionsExt, chown},
        process::CommandExt,
    },
    process::{Child, Command, Stdio},
};

use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};

use super::*;
use crate::{
    host::{config_files::NodeAddress, state_dirs::NodeSource},
    process::permissions::readable_by,
    testing::installation,
};

/// No account of any machine.
const UID: u32 = 43_210;

/// A controller that writes its log and its output, as the vendor's script starts it.
struct Place {
    folder: tempfile::TempDir,
    installation: Installation,
    child: Child,
    node: RunningNode,
}

impl Place {
    fn new(uid: u32) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let installation = installation(folder.path());
        let work = installation.work_dir.clone();
        fs::create_dir_all(work.join("log")).unwrap();
        fs::create_dir_all(work.join("data")).unwrap();
        let script = "nohup ./x -mode controller -home data > controller.nohup 2>&1 &\n";
        fs::write(work.join("startController.sh"), script).unwrap();
        let output = File::create(work.join("controller.nohup")).unwrap();
        let log = File::create(work.join("log/controller.log")).unwrap();
        let all = folder.path().ancestors().take(1).map(Path::to_path_buf);
        let inside = WalkDir::new(folder.path()).into_iter().flatten();
        for path in all.chain(inside.map(walkdir::DirEntry::into_path)) {
            chown(&path, Some(uid), Some(uid)).unwrap_or_default();
        }
        // Standard input stands for the log: it is neither output nor error.
        let mut command = Command::new("sh");
        command
            .args(["-c", "read line < fifo"])
            .current_dir(&work)
            .stdin(log)
            .stdout(output.try_clone().unwrap())
            .stderr(output);
        rustix::fs::mknodat(
            rustix::fs::CWD,
            work.join("fifo"),
            rustix::fs::FileType::Fifo,
            rustix::fs::Mode::from_raw_mode(0o666),
            0,
        )
        .unwrap();
        if rustix::process::geteuid().is_root() {
            command.uid(uid).gid(uid);
        }
        let child = process::spawn_visible(&mut command);
        let process = process::identify(child.id()).unwrap().unwrap();
        let spec = NodeAddress::parse("127.0.0.1:1:c1").unwrap().to_spec(NodeRole::Controller);
        let source = NodeSource { spec, home: work.join("data"), config: BTreeMap::new() };
        Self { folder, installation, child, node: RunningNode { source, process, unit: None } }
    }

    fn at(&self, name: &str) -> PathBuf {
        self.installation.work_dir.join(name)
    }

    /// Subjects and texts of what keeps the node from starting, and of what might.
    fn found(&self) -> [Vec<String>; 2] {
        let found = inspect_open_files(&self.installation, &self.node, &[]);
        [found.sure, found.perhaps].map(|all| {
            let line = |it: Problem| format!("{}: {}", it.subject, it.detail);
            all.into_iter().map(line).collect()
        })
    }

    fn ensure_fine(&self, when: &str) {
        let [sure, perhaps] = self.found();
        assert!(sure.is_empty() && perhaps.is_empty(), "{when}: {sure:?} {perhaps:?}");
    }

    /// One thing keeps it from starting: this, for this reason.
    fn ensure_blocked(&self, subject: &str, why: &str) {
        let [sure, perhaps] = self.found();
        let begin = format!("{}: ", self.at(subject).display());
        let is_it = |line: &String| line.starts_with(&begin) && line.contains(why);
        assert!(sure.len() == 1 && sure.iter().all(is_it), "{subject}: {sure:?}, {perhaps:?}");
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.child.kill().unwrap_or_default();
        self.child.wait().map(drop).unwrap_or_default();
        // Whatever a test has made of it.
        let open = Permissions::from_mode(0o755);
        fs::set_permissions(self.folder.path(), open).unwrap_or_default();
    }
}

#[test]
#[ignore = "needs root: `cargo lab suite --part root` runs it"]
fn node_files_chowned_to_root_are_reported() {
    let place = Place::new(UID);
    place.ensure_fine("nothing has changed");
    for (file, mode) in [("controller.nohup", 0o644), ("log/controller.log", 0o600)] {
        let path = place.at(file);
        chown(&path, Some(0), Some(0)).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
        place.ensure_blocked(file, "it belongs to root, mode 06");
        fs::set_permissions(&path, Permissions::from_mode(0o666)).unwrap();
        place.ensure_fine("everybody may write it");
        chown(&path, Some(UID), Some(UID)).unwrap();
    }
    chown(place.at("log"), Some(0), Some(0)).unwrap();
    let [sure, perhaps] = place.found();
    assert!(sure.is_empty() && perhaps[0].contains("begin a new log"), "{sure:?} {perhaps:?}");
}

#[test]
#[ignore = "needs root: `cargo lab suite --part root` runs it"]
fn removed_node_files_are_reported_if_they_cannot_be_recreated() {
    let place = Place::new(UID);
    fs::remove_file(place.at("log/controller.log")).unwrap();
    place.ensure_fine("it is made anew");
    chown(place.at("log"), Some(0), Some(0)).unwrap();
    place.ensure_blocked("log", "may not make `controller.log` anew");
    fs::remove_dir(place.at("log")).unwrap();
    place.ensure_blocked("log", "the directory was removed");
    fs::create_dir(place.at("log")).unwrap();
    chown(place.at("log"), Some(UID), Some(UID)).unwrap();
    fs::create_dir(place.at("log/controller.log")).unwrap();
    place.ensure_blocked("log/controller.log", "a directory is there now");
    fs::remove_dir(place.at("log/controller.log")).unwrap();

    fs::remove_file(place.at("controller.nohup")).unwrap();
    chown(place.at(""), Some(0), Some(0)).unwrap();
    let [sure, _] = place.found();
    assert!(sure.len() == 1 && sure[0].contains("make `controller.nohup` anew"), "{sure:?}");
}

/// The node continues writing to what it has open, and root is refused as well.
#[test]
#[ignore = "needs root, and a file system with `chattr`: `cargo lab suite --part root` runs it"]
fn immutable_node_files_are_reported() {
    let place = Place::new(UID);
    let while_immutable = |name: &str| {
        let file = File::open(place.at(name)).unwrap();
        let before = ioctl_getflags(&file).unwrap();
        ioctl_setflags(&file, before | IFlags::IMMUTABLE).unwrap();
        let [sure, _] = place.found();
        // Before anything is asserted: nobody could remove the directory.
        ioctl_setflags(&file, before).unwrap();
        let begin = format!("{}: ", place.at(name).display());
        assert!(sure.len() == 1 && sure[0].starts_with(&begin), "{name}: {sure:?}");
        assert!(sure[0].contains("`chattr -i`"), "{sure:?}");
        place.ensure_fine("the mark is gone");
    };
    while_immutable("controller.nohup");
    while_immutable("log/controller.log");
    fs::remove_file(place.at("log/controller.log")).unwrap();
    while_immutable("log");
}

/// Systemd opens the file for a unit's output as root, and a shell that root typed in leaves its
/// files open.
#[test]
#[ignore = "needs root: `cargo lab suite --part root` runs it"]
fn an_output_file_that_root_opens_for_a_node_does_not_block_its_start() {
    let mut place = Place::new(UID);
    let output = place.at("controller.nohup");
    chown(&output, Some(0), Some(0)).unwrap();
    place.ensure_blocked("controller.nohup", "it belongs to root");
    let mut unit = process::units::UnitDefinition::default();
    place.node.unit = Some(unit.clone());
    place.ensure_fine("systemd opens it");
    unit.command = ["su", "ddb", "-c", "sh", "startController.sh"].map(str::to_owned).to_vec();
    place.node.unit = Some(unit);
    let [sure, perhaps] = place.found();
    assert!(sure.is_empty() && perhaps.len() == 1, "{sure:?} {perhaps:?}");
}

/// Runs with any account: what is open is read from the process itself.
#[test]
fn only_files_of_a_disk_that_are_open_for_writing_count() {
    let uid = fs::metadata("/proc/self").unwrap().uid();
    let place = Place::new(uid);
    let found = open_files(place.child.id());
    let log = &found[&place.at("log/controller.log").canonicalize().unwrap()];
    assert!(!log.is_output && log.access == WRITE, "{log:?}");
    let output = &found[&place.at("controller.nohup").canonicalize().unwrap()];
    assert!(output.is_output, "{output:?}");
    // Others may be inherited from whatever runs the tests.
    let own_dir = place.at("").canonicalize().unwrap();
    assert_eq!(found.keys().filter(|file| file.starts_with(&own_dir)).count(), 2, "{found:?}");
    let mut cat = process::spawn_waiting(Command::new("cat").stdout(Stdio::null()));
    let none: Vec<_> = open_files(cat.id()).into_keys().collect();
    drop(cat.stdin.take());
    cat.wait().unwrap();
    assert!(none.iter().all(|file| !file.starts_with("/dev")), "{none:?}");
}

#[test]
fn a_folder_on_the_way_keeps_a_user_from_a_file() {
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path().canonicalize().unwrap();
    let file = folder.join("file");
    fs::write(&file, "").unwrap();
    fs::set_permissions(&file, Permissions::from_mode(0o644)).unwrap();
    fs::set_permissions(&folder, Permissions::from_mode(0o700)).unwrap();
    let uid = fs::metadata(&file).unwrap().uid() + 4_711;
    let stranger = User { uid, groups: vec![] };
    assert_eq!(blocking_path(&stranger, &file, READ), Some(folder.clone()));
    assert_eq!(blocking_path(&stranger, &file, READ_WRITE), Some(file));
    assert_eq!(blocking_path(&stranger, &folder.join("none"), READ), None);
}

/// Only root can play somebody else.
#[test]
#[ignore = "needs root: `cargo lab suite --part root` runs it"]
fn a_process_may_read_what_its_user_may() {
    let dir = tempfile::tempdir().unwrap();
    let secret = dir.path().join("secret");
    fs::write(&secret, "").unwrap();
    fs::set_permissions(dir.path(), Permissions::from_mode(0o700)).unwrap();
    let mut cat = process::spawn_waiting(Command::new("cat").uid(4321).gid(4321));
    let may = readable_by(cat.id());
    let found = (may(&secret), may(Path::new("/etc/passwd")), may(Path::new("/none")));
    cat.kill().unwrap();
    cat.wait().unwrap();
    assert_eq!(found, (false, true, true));
    assert!(readable_by(std::process::id())(&secret));
}
