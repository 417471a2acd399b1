//! Whether a node could open again what it has open for writing, or make it anew where it was removed: its log, the
//! file that takes its output, its data.
//!
//! The node that runs is the witness. Nobody has to know what it writes, and its own files stay open to it whoever owns
//! them by now.

use std::cell::{LazyCell, RefCell};
use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use grayfin_types::{Code, facts::Problem};
use rustix::{fs::Access, io::Errno};

use super::{
    Found, Running,
    log_line::log_of,
    rights::{ENTER, READ_WRITE, User, WRITE, name_of},
    room,
    scripts::Start,
};
use crate::{backup::Part, config::Installation, process::procfs};

/// A data node may have more files open than anybody wants to look at; what is wrong with one is wrong with many.
const FILES_MAX: usize = 1_000;
/// No files of a disk, though they may look so.
const NO_FILES: [&str; 5] = ["/dev/", "/memfd:", "/proc/", "/sys/", "/SYSV"];
/// Standard output and standard error.
const OUTPUT: [u32; 2] = [1, 2];

/// What a process has open for writing, under one name.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
struct Open {
    /// As it is open: to write, or to read as well.
    wanted: u32,
    /// Whoever started the process opened it, not the process itself.
    is_output: bool,
}

pub(super) fn look(installation: &Installation, node: &Running, parts: &[Part]) -> Found {
    let mut found = Found::default();
    let pid = node.process.pid;
    // It has ended meanwhile: then others say so.
    let Some(user) = User::of(pid) else { return found };
    let log = real(&log_of(installation, node));
    let own = LazyCell::new(|| own_places(installation, node, parts));
    let witness = Witness { root: procfs::path_of(pid, "root"), user, folders: RefCell::default() };
    let mut files = open_files(pid);
    if log.exists() {
        // If it was renamed, the process has it open by its new name.
        files.entry(log.clone()).or_insert(Open { wanted: WRITE, is_output: false });
    }
    for (file, open) in files {
        let is_needed = open.is_output || file == log;
        let Some(fault) = witness.fault(&file, &open, is_needed) else { continue };
        let is_sure = if open.is_output {
            let Some(opener) = opener(installation, node, &file) else { continue };
            opener == Opener::Node
        } else {
            own.iter().any(|place| file.starts_with(place))
        };
        let (is_sure, alias) = (is_sure && fault.is_sure, node.alias());
        let would = if is_sure { "could" } else { "might" };
        let detail = format!("`{alias}` {would} not start again: {}", fault.why);
        let problem = super::problem(&fault.place, detail);
        if is_sure {
            found.sure.push(problem);
        } else {
            found.perhaps.push(Problem { code: Code::StartAtRisk, ..problem });
        }
    }
    found
}

/// Where files of a node's own lie. What it has open elsewhere may only have been left to it by whoever started it.
fn own_places(installation: &Installation, node: &Running, parts: &[Part]) -> Vec<PathBuf> {
    let mut places = room::places(node, parts);
    places.push(installation.work_dir.clone());
    places.extend(log_of(installation, node).parent().map(Path::to_path_buf));
    places.iter().filter_map(|place| place.canonicalize().ok()).collect()
}

/// Returns the place of a file that may be gone, as the kernel names it.
fn real(file: &Path) -> PathBuf {
    let in_folder = || Some(file.parent()?.canonicalize().ok()?.join(file.file_name()?));
    file.canonicalize().ok().or_else(in_folder).unwrap_or_else(|| file.to_path_buf())
}

/// Who opens the file for a node's output at the next start.
#[derive(Debug, PartialEq, Eq)]
enum Opener {
    /// Its own account.
    Node,
    /// Root, or the node's account once root has become it.
    Unclear,
}

/// None if no script that starts the node names this file: then systemd opens it as root, or somebody's shell has.
fn opener(installation: &Installation, node: &Running, file: &Path) -> Option<Opener> {
    let start = Start::of(installation, node)?;
    let name = file.file_name()?.to_str()?;
    let is_named = start.scripts().any(|(_, text)| text.contains(name));
    let by_node = procfs::uid_of(node.process.pid) == Some(0) || !start.as_root;
    is_named.then_some(if by_node { Opener::Node } else { Opener::Unclear })
}

/// Lists the files of a disk that a process has open for writing.
fn open_files(pid: u32) -> BTreeMap<PathBuf, Open> {
    let mut found: BTreeMap<PathBuf, Open> = BTreeMap::new();
    let Ok(entries) = fs::read_dir(procfs::path_of(pid, "fd")) else { return found };
    for entry in entries.flatten() {
        let number = entry.file_name();
        let Some(number) = number.to_str().and_then(|name| name.parse::<u32>().ok()) else {
            continue;
        };
        let Ok((file, _)) = procfs::link(pid, &format!("fd/{number}")) else { continue };
        let is_other =
            |prefix: &&str| file.as_os_str().as_encoded_bytes().starts_with(prefix.as_bytes());
        if !file.is_absolute() || NO_FILES.iter().any(is_other) {
            continue;
        }
        let Some(wanted) = written(pid, number) else { continue };
        if !fs::metadata(entry.path()).is_ok_and(|it| it.is_file()) {
            continue;
        }
        let open = found.entry(file).or_insert(Open { wanted, is_output: true });
        open.wanted |= wanted;
        open.is_output &= OUTPUT.contains(&number);
        if found.len() >= FILES_MAX {
            break;
        }
    }
    found
}

/// The rights that a file was opened with; none if it is only read.
fn written(pid: u32, number: u32) -> Option<u32> {
    let text = fs::read_to_string(procfs::path_of(pid, &format!("fdinfo/{number}"))).ok()?;
    let flags = text.lines().find_map(|line| line.strip_prefix("flags:"))?;
    match u32::from_str_radix(flags.trim(), 8).ok()? & 0o3 {
        0 => None,
        1 => Some(WRITE),
        _ => Some(READ_WRITE),
    }
}

/// Why a file could not be opened again.
struct Fault {
    place: PathBuf,
    why: String,
    /// The node needs this file, and not only one like it.
    is_sure: bool,
}

/// A node that runs, and what it sees: its service may have mounts of its own.
struct Witness {
    root: PathBuf,
    user: User,
    /// Whether the user may not enter them: most files lie in a few folders.
    folders: RefCell<BTreeMap<PathBuf, bool>>,
}

impl Witness {
    /// The file as the node sees it.
    fn seen(&self, path: &Path) -> PathBuf {
        self.root.join(path.strip_prefix("/").unwrap_or(path))
    }

    /// `is_needed` files are opened at each start; others the node may have made and removed itself.
    fn fault(&self, file: &Path, open: &Open, is_needed: bool) -> Option<Fault> {
        let there = match fs::symlink_metadata(self.seen(file)) {
            Ok(there) => there,
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return self.cannot_make(file, is_needed);
            }
            // What cannot be looked at by root either has no owner here.
            Err(_) => return None,
        };
        if there.is_dir() {
            let why = "a folder lies there now, where it writes a file: move the folder away";
            return Some(fault(file, why.to_owned(), is_needed));
        }
        let there = fs::metadata(self.seen(file)).ok().filter(Metadata::is_file)?;
        if let Some(folder) = self.closed_way(file) {
            return Some(self.not_allowed(&folder, "enter", true));
        }
        // What it has made read-only itself stays so.
        let made_so = there.uid() == self.user.uid && !is_needed;
        if !made_so && !self.user.may_use(&self.seen(file), &there, open.wanted) {
            return Some(self.not_allowed(file, "write", true));
        }
        if self.is_guarded(file, &there) {
            let why = format!(
                "it belongs to {}, and in a folder with the sticky bit nobody else may open it to write: `chown` \
                 it to {}",
                name_of(there.uid()),
                self.user.name()
            );
            return Some(fault(file, why, true));
        }
        if let Some(why) = self.shut_for_all(file) {
            return Some(fault(file, why, true));
        }
        let folder = file.parent().filter(|_| is_needed && !open.is_output)?;
        let place = self.seen(folder);
        let there = fs::metadata(&place).ok()?;
        let is_shut = !self.user.may_use(&place, &there, WRITE | ENTER);
        is_shut.then(|| self.not_allowed(folder, "begin a new log in", false))
    }

    /// It was removed: whether it could be made anew.
    fn cannot_make(&self, file: &Path, is_needed: bool) -> Option<Fault> {
        let folder = file.parent()?;
        let Ok(there) = fs::metadata(self.seen(folder)) else {
            // Nodes remove folders of their data with files that are still open.
            let why = format!(
                "the folder was removed while it writes `{}` there: make it again, and give it to {}",
                file.file_name().unwrap_or_default().to_string_lossy(),
                self.user.name()
            );
            return is_needed.then(|| fault(folder, why, true));
        };
        if let Some(folder) = self.closed_way(file) {
            return Some(self.not_allowed(&folder, "enter", is_needed));
        }
        if !self.user.may_use(&self.seen(folder), &there, WRITE | ENTER) {
            let name = file.file_name().unwrap_or_default().to_string_lossy().into_owned();
            return Some(self.not_allowed(folder, &format!("make `{name}` anew in"), is_needed));
        }
        self.shut_for_all(folder).map(|why| fault(folder, why, is_needed))
    }

    /// A folder on the way to a file that the user may not enter.
    fn closed_way(&self, file: &Path) -> Option<PathBuf> {
        let mut known = self.folders.borrow_mut();
        let mut is_closed = |folder: &&Path| {
            if let Some(closed) = known.get(*folder) {
                return *closed;
            }
            let place = self.seen(folder);
            let closed =
                fs::metadata(&place).is_ok_and(|it| !self.user.may_use(&place, &it, ENTER));
            known.insert(folder.to_path_buf(), closed);
            closed
        };
        file.ancestors().skip(1).find(|folder| is_closed(folder)).map(Path::to_path_buf)
    }

    /// Tells whether the kernel refuses to open somebody else's file in a folder that everybody may write to, as a
    /// script's `>` does it.
    fn is_guarded(&self, file: &Path, there: &Metadata) -> bool {
        if there.uid() == self.user.uid {
            return false;
        }
        let folder = file.parent().and_then(|folder| fs::metadata(self.seen(folder)).ok());
        let is_shared = |it: &Metadata| it.mode() & 0o1002 == 0o1002 && it.uid() != there.uid();
        let is_on = || {
            let setting = fs::read_to_string("/proc/sys/fs/protected_regular").unwrap_or_default();
            !matches!(setting.trim(), "" | "0")
        };
        folder.is_some_and(|it| is_shared(&it)) && is_on()
    }

    /// What keeps everybody from writing, root as well.
    fn shut_for_all(&self, path: &Path) -> Option<String> {
        match rustix::fs::access(self.seen(path), Access::WRITE_OK) {
            Err(Errno::ROFS) => Some(
                "its volume can only be read now. `dmesg` says why; then `mount -o remount,rw` opens it again"
                    .to_owned(),
            ),
            Err(Errno::PERM) => Some(
                "nobody may change it, for it is marked as immutable: `chattr -i` ends that".to_owned(),
            ),
            Ok(()) | Err(_) => None,
        }
    }

    fn not_allowed(&self, path: &Path, what: &str, is_sure: bool) -> Fault {
        let owner =
            fs::metadata(self.seen(path)).map_or((0, 0), |it| (it.uid(), it.mode() & 0o7777));
        let why = format!(
            "{} may not {what} {}: it belongs to {}, mode {:04o}. Give it back with chown or chmod",
            self.user.name(),
            if what.ends_with("in") { "this folder" } else { "it" },
            name_of(owner.0),
            owner.1,
        );
        fault(path, why, is_sure)
    }
}

fn fault(place: &Path, why: String, is_sure: bool) -> Fault {
    Fault { place: place.to_path_buf(), why, is_sure }
}

#[cfg(test)]
mod tests;
