//! Whether the user that a node runs as can still use its files.
//!
//! A process keeps the files that it has open, whoever owns them now; the next one has to open them.

use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use grayfin_types::facts::{BackupClass, Problem};
use walkdir::WalkDir;

use super::{Running, START_KNOWN_MS, access_list::AccessList, problem};
use crate::backup::Part;
use crate::config::Installation;
use crate::probe::processes::started_ms;
use crate::process::{how::user_name, procfs};

/// Names read in one part: metadata of ten million chunks has fewer.
const NAMES_MAX: usize = 200_000;

/// Read, write, enter: a digit of a file's mode.
pub(super) const ENTER: u32 = 0o1;
pub(super) const WRITE: u32 = 0o2;
const READ: u32 = 0o4;
const READ_ENTER: u32 = 0o5;
pub(super) const READ_WRITE: u32 = 0o6;
const ALL: u32 = 0o7;

/// As whom a process works.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct User {
    pub(super) uid: u32,
    pub(super) groups: Vec<u32>,
}

impl User {
    pub(super) fn of(pid: u32) -> Option<Self> {
        let status = fs::read_to_string(procfs::path_of(pid, "status")).ok()?;
        let numbers = |name: &str| -> Vec<u32> {
            let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
            line.split_ascii_whitespace().flat_map(str::parse).collect()
        };
        // Real, effective, saved, file system.
        let uid = *numbers("Uid:").get(1)?;
        let mut groups = numbers("Groups:");
        groups.extend(numbers("Gid:").get(1));
        Some(Self { uid, groups })
    }

    /// Tells whether a file or folder gives it these rights: by its access list, where it has one, or by its mode.
    pub(super) fn may_use(&self, path: &Path, file: &Metadata, wanted: u32) -> bool {
        match AccessList::of(path) {
            Some(list) => self.uid == 0 || list.gives(self, file, wanted),
            None => self.may(file, wanted),
        }
    }

    /// Its name, or its number.
    pub(super) fn name(&self) -> String {
        name_of(self.uid)
    }

    /// Tells whether the file's mode gives it these rights. Access lists may give more.
    pub(super) fn may(&self, file: &Metadata, wanted: u32) -> bool {
        let shift = match file {
            file if file.uid() == self.uid => 6,
            file if self.groups.contains(&file.gid()) => 3,
            _ => 0,
        };
        self.uid == 0 || (file.mode() >> shift) & wanted == wanted
    }

    /// What it needs of a file or folder in a part of its backup. It writes to what it cannot be without; the
    /// rest may be the site's own, such as a start script of root's. What it made read-only itself stays so.
    fn needs(&self, part: &Part, file: &Metadata) -> u32 {
        let writes = part.class == BackupClass::Must;
        match file {
            file if file.is_dir() => {
                if writes {
                    ALL
                } else {
                    READ_ENTER
                }
            }
            file if file.uid() != self.uid && writes => READ_WRITE,
            _ => READ,
        }
    }
}

/// Returns what tells whether a process may read a file; one that is not there it may. The host agent reads as root
/// what nodes name, and people see parts of it.
pub fn readable_by(pid: u32) -> impl Fn(&Path) -> bool {
    // Nothing is known of one that has ended: then everybody must be allowed to.
    let user = User::of(pid).unwrap_or(User { uid: u32::MAX, groups: Vec::new() });
    move |file| user.uid == 0 || barrier(&user, file, READ).is_none()
}

/// Finds what keeps a user from a file that is there: itself, or a folder on the way to it.
fn barrier(user: &User, file: &Path, wanted: u32) -> Option<PathBuf> {
    let real = file.canonicalize().ok()?;
    let is_shut = |path: &Path, wanted| {
        !fs::metadata(path)
            .is_ok_and(|found| user.may(&found, wanted) || user.may_use(path, &found, wanted))
    };
    if is_shut(&real, wanted) {
        return Some(file.to_path_buf());
    }
    real.ancestors().skip(1).find(|folder| is_shut(folder, ENTER)).map(Path::to_path_buf)
}

pub(super) fn problems(
    installation: &Installation,
    node: &Running,
    parts: &[Part],
) -> Vec<Problem> {
    // It has ended meanwhile: then others say so.
    let Some(user) = User::of(node.process.pid).filter(|user| user.uid != 0) else {
        return Vec::new();
    };
    // What nobody knows it may never have used.
    let own = node.parts(parts).filter(|part| !part.is_stray());
    let started_ms = started_ms(&node.process);
    let shut = own.filter_map(|part| {
        first_closed(&user, part, started_ms).or_else(|| barrier(&user, &part.path(), READ))
    });
    let mut found: Vec<PathBuf> = shut.collect();
    let config = installation.work_dir.join("config");
    for file in ["controller.cfg", "agent.cfg", "cluster.cfg", "cluster.nodes"] {
        found.extend(barrier(&user, &config.join(file), READ));
    }
    found.extend(barrier(&user, &node.source.home, ALL));
    found.extend(barrier(&user, &installation.executable_path(), ENTER));
    found.iter().map(|file| closed(node, &user, file)).collect()
}

/// Finds a file or folder in a part that this user cannot use. What has been as it is since before the node started,
/// such as a copy that root made there, did not keep it from starting.
pub(super) fn first_closed(user: &User, part: &Part, started_ms: Option<i64>) -> Option<PathBuf> {
    let (root, left_out) = (part.path(), part.left_out());
    let kept = |path: &Path| {
        let relative = path.strip_prefix(&root).unwrap_or(path);
        relative.as_os_str().is_empty() || !left_out(relative)
    };
    // Also `chown` and `chmod` set this time, and nobody can set it back.
    let is_older = |found: &Metadata| {
        let changed_ms =
            found.ctime().saturating_mul(1_000).saturating_add(found.ctime_nsec() / 1_000_000);
        started_ms.is_some_and(|started| changed_ms.saturating_add(START_KNOWN_MS) < started)
    };
    let names = WalkDir::new(&root).into_iter().filter_entry(|entry| kept(entry.path()));
    names.flatten().take(NAMES_MAX).find_map(|entry| {
        let metadata = entry.metadata().ok().filter(|it| it.is_dir() || it.is_file())?;
        let needs = user.needs(part, &metadata);
        let shut = !user.may(&metadata, needs) && !user.may_use(entry.path(), &metadata, needs);
        (shut && !is_older(&metadata)).then(|| entry.into_path())
    })
}

pub(super) fn name_of(uid: u32) -> String {
    user_name(uid).unwrap_or_else(|| format!("user {uid}"))
}

fn closed(node: &Running, user: &User, file: &Path) -> Problem {
    let (owner, mode) =
        fs::symlink_metadata(file).map_or((0, 0), |it| (it.uid(), it.mode() & 0o7777));
    problem(
        file,
        format!(
            "`{}` runs as {} and could not use it after a restart: it belongs to {}, mode {mode:04o}. \
             Give it back with chown or chmod",
            node.alias(),
            user.name(),
            name_of(owner),
        ),
    )
}

#[cfg(test)]
mod tests {
    use std::{
        os::unix::{fs::PermissionsExt, process::CommandExt},
        process::{Command, Stdio},
    };

    use super::*;

    #[test]
    fn a_folder_on_the_way_keeps_a_user_from_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().canonicalize().unwrap();
        let file = folder.join("file");
        fs::write(&file, "").unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
        fs::set_permissions(&folder, fs::Permissions::from_mode(0o700)).unwrap();
        let uid = fs::metadata(&file).unwrap().uid() + 4_711;
        let stranger = User { uid, groups: vec![] };
        assert_eq!(barrier(&stranger, &file, READ), Some(folder.clone()));
        assert_eq!(barrier(&stranger, &file, READ_WRITE), Some(file));
        assert_eq!(barrier(&stranger, &folder.join("none"), READ), None);
    }

    /// Only root can play somebody else.
    #[test]
    #[ignore = "needs root: `cargo lab suite --part root` runs it"]
    fn a_process_may_read_what_its_user_may() {
        let dir = tempfile::tempdir().unwrap();
        let secret = dir.path().join("secret");
        fs::write(&secret, "").unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o700)).unwrap();
        let mut cat =
            Command::new("cat").stdin(Stdio::piped()).uid(4321).gid(4321).spawn().unwrap();
        let may = readable_by(cat.id());
        let found = (may(&secret), may(Path::new("/etc/passwd")), may(Path::new("/none")));
        cat.kill().unwrap();
        cat.wait().unwrap();
        assert_eq!(found, (false, true, true));
        assert!(readable_by(std::process::id())(&secret));
    }
}
