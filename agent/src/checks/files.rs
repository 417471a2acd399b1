//! Whether a node's files let it restart: permissions, directories, mounts, disk space and open
//! files.

use std::{
    cell::{LazyCell, RefCell},
    collections::BTreeMap,
    fs::{self, Metadata},
    io::ErrorKind,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use grayfin_types::{
    Code,
    host::{BackupClass, Problem},
    ids::NodeRole,
};
use rustix::{fs::Access, io::Errno};
use walkdir::WalkDir;

use crate::{
    checks::{
        START_KNOWN_MS, StartFindings, account::StartMethod, restart_problem,
        start_command::log_path,
    },
    config::Installation,
    files::volumes::{DiskSpace, Headroom},
    files::volumes::{Mount, OWN_WAYS, containing_mounts, parse_fstab, parse_mountinfo},
    host::{RunningNode, started_ms, state_dirs::BackupSource},
    process::{
        self,
        permissions::{
            ALL, ENTER, READ, READ_ENTER, READ_WRITE, User, WRITE, blocking_path, user_label,
        },
    },
};

impl User {
    /// The permissions that the user needs on a file or directory in a backup part. It must be able
    /// to write to essential parts; the rest may belong to the site, such as a start script
    /// owned by root. Files that it made read-only itself may stay so.
    fn required_access(&self, part: &BackupSource, file: &Metadata) -> u32 {
        let needs_write = part.class == BackupClass::Must;
        match file {
            file if file.is_dir() => {
                if needs_write {
                    ALL
                } else {
                    READ_ENTER
                }
            }
            file if file.uid() != self.uid && needs_write => READ_WRITE,
            _ => READ,
        }
    }
}

// Checks that the node's user can still access its files.
//
// A process keeps its open files, whoever owns them now; the next process has to open them again.

/// The maximum directory entries read per part. The metadata of ten million chunks has fewer.
const NAMES_MAX: usize = 200_000;

/// Finds files that the node needs at its next start, and that its account cannot access.
pub(super) fn check_permissions(
    installation: &Installation,
    node: &RunningNode,
    parts: &[BackupSource],
) -> Vec<Problem> {
    // Root can access everything. If the process has exited meanwhile, other checks report that.
    let Some(user) = User::from_pid(node.process.pid).filter(|user| user.uid != 0) else {
        return Vec::new();
    };

    // Skip unrecognized (stray) parts, because the node may never have used them.
    let node_parts = node.backup_parts(parts).filter(|part| !part.is_stray());
    let started_ms = started_ms(&node.process);
    let blocked_parts = node_parts.filter_map(|part| {
        first_inaccessible(&user, part, started_ms)
            .or_else(|| blocking_path(&user, &part.path(), READ))
    });
    let mut blocked_paths: Vec<PathBuf> = blocked_parts.collect();

    let config = installation.work_dir.join("config");
    for file in ["controller.cfg", "agent.cfg", "cluster.cfg", "cluster.nodes"] {
        blocked_paths.extend(blocking_path(&user, &config.join(file), READ));
    }
    blocked_paths.extend(blocking_path(&user, &node.source.home, ALL));
    blocked_paths.extend(blocking_path(&user, &installation.executable_path(), ENTER));
    blocked_paths.iter().map(|file| permission_problem(node, &user, file)).collect()
}

/// Finds a file or directory in a part that this user cannot access. Entries unchanged since before
/// the node started, such as a copy made by root, are skipped: they did not keep it from starting.
pub(super) fn first_inaccessible(
    user: &User,
    part: &BackupSource,
    started_ms: Option<i64>,
) -> Option<PathBuf> {
    let root = part.path();
    let is_excluded = part.exclusions();
    let is_included = |path: &Path| {
        let relative = path.strip_prefix(&root).unwrap_or(path);
        relative.as_os_str().is_empty() || !is_excluded(relative)
    };
    // `chown` and `chmod` also update ctime, and nobody can set it back.
    let is_older = |metadata: &Metadata| {
        let changed_ms = metadata
            .ctime()
            .saturating_mul(1_000)
            .saturating_add(metadata.ctime_nsec() / 1_000_000);
        started_ms.is_some_and(|started| changed_ms.saturating_add(START_KNOWN_MS) < started)
    };

    let entries = WalkDir::new(&root).into_iter().filter_entry(|entry| is_included(entry.path()));
    entries.flatten().take(NAMES_MAX).find_map(|entry| {
        let metadata = fs::symlink_metadata(entry.path()).ok();
        let metadata = metadata.filter(|it| it.is_dir() || it.is_file())?;
        let access = user.required_access(part, &metadata);
        let is_denied = !user.can_access(entry.path(), &metadata, access);
        (is_denied && !is_older(&metadata)).then(|| entry.into_path())
    })
}

fn permission_problem(node: &RunningNode, user: &User, file: &Path) -> Problem {
    let (owner, mode) =
        fs::symlink_metadata(file).map_or((0, 0), |it| (it.uid(), it.mode() & 0o7777));
    restart_problem(
        file,
        format!(
            "`{}` runs as {} and could not use it after a restart: it belongs to {}, mode \
             {mode:04o}. Give it back with chown or chmod",
            node.alias(),
            user.name(),
            user_label(owner),
        ),
    )
}

/// Checks that a node's state directories are still the ones that it works in.
///
/// Renaming a directory and putting another in its place does not disturb a process that has its
/// files open. The next process finds the other directory.
pub(super) fn check_replaced_dirs(node: &RunningNode, parts: &[BackupSource]) -> Vec<Problem> {
    let essential_parts: Vec<&BackupSource> =
        node.backup_parts(parts).filter(|part| part.class == BackupClass::Must).collect();
    let mut problems = check_emptied_dirs(node, &essential_parts);
    problems.extend(check_renamed_dirs(node, &essential_parts, parts));
    problems
}

/// Reports required directories that are empty although the node runs.
fn check_emptied_dirs(node: &RunningNode, essential_parts: &[&BackupSource]) -> Vec<Problem> {
    essential_parts
        .iter()
        .filter(|part| part.required && is_unexpectedly_empty(node, &part.path()))
        .map(|part| {
            let detail = format!(
                "it is empty although `{}` runs ({}): somebody replaced it. Put the old directory \
                 back; without it the node could not start, and there would be nothing to roll \
                 back to",
                node.alias(),
                part.what,
            );
            restart_problem(&part.path(), detail)
        })
        .collect()
}

/// Reports directories whose renamed predecessor still holds files that the node has open.
fn check_renamed_dirs(
    node: &RunningNode,
    essential_parts: &[&BackupSource],
    parts: &[BackupSource],
) -> Vec<Problem> {
    // Thousands of open files may share a few directories, and only the directories matter.
    let open_paths = sample_open_files(node.process.pid);
    // Leave out unrecognized (stray) parts, because one of them may be the renamed directory.
    let part_paths: Vec<PathBuf> =
        node.backup_parts(parts).filter(|part| !part.is_stray()).map(BackupSource::path).collect();
    let holds_part = |dir: &PathBuf| part_paths.iter().any(|path| path.starts_with(dir));

    let mut problems = Vec::new();
    for part in essential_parts {
        let folder = part.path();
        let mut renamed_dirs = open_paths.iter().filter_map(|file| renamed_dir(&folder, file));
        let Some(old_dir) = renamed_dirs.find(|dir| !holds_part(dir)) else { continue };
        let detail = format!(
            "`{}` still works in `{}`, which this directory has replaced ({}): after a restart it \
             would continue with other data. Put the old directory back",
            node.alias(),
            old_dir.display(),
            part.what,
        );
        problems.push(restart_problem(&folder, detail));
    }
    problems
}

/// Finds required backup parts that are missing. With the nodes stopped, it would be too late to
/// report them.
pub(super) fn check_required_parts(parts: &[BackupSource]) -> impl Iterator<Item = Problem> {
    let is_missing = |path: &Path| {
        path.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound)
    };
    parts.iter().filter(move |part| part.required && is_missing(&part.path())).map(|part| {
        let detail = format!(
            "it is not there, and belongs to {} ({}): put it back if somebody removed or renamed \
             it. Without it there is no backup, and the host would stay as it is",
            part.owner(),
            part.what,
        );
        restart_problem(&part.path(), detail)
    })
}

/// Whether a directory is empty although the running node must have written to it. A data node
/// without chunks has no chunk metadata.
fn is_unexpectedly_empty(node: &RunningNode, folder: &Path) -> bool {
    let is_empty =
        |folder: &Path| fs::read_dir(folder).is_ok_and(|mut entries| entries.next().is_none());
    let has_chunks = || folder.parent().is_some_and(|volume| has_entries(&volume.join("CHUNKS")));
    is_empty(folder) && (node.source.spec.role == NodeRole::Controller || has_chunks())
}

fn has_entries(folder: &Path) -> bool {
    fs::read_dir(folder).is_ok_and(|mut entries| entries.next().is_some())
}

/// One open file, by its current path, for each directory in which a process has files open.
fn sample_open_files(pid: u32) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(process::proc_path(pid, "fd")) else { return Vec::new() };
    let links = entries.flatten().filter_map(|entry| fs::read_link(entry.path()).ok());
    let mut by_folder = BTreeMap::new();
    for file in links.filter(|target| target.as_os_str().as_encoded_bytes().starts_with(b"/")) {
        let folder = file.parent().unwrap_or(&file).as_os_str().to_owned();
        by_folder.entry(folder).or_insert(file);
    }
    by_folder.into_values().collect()
}

/// Returns the directory that contains `file` if it is a sibling of `folder` with a longer name:
/// `raft.moved` for `raft`.
pub(super) fn renamed_dir(folder: &Path, file: &Path) -> Option<PathBuf> {
    let (parent, name) = (folder.parent()?, folder.file_name()?.to_str()?);
    let sibling_name = file.strip_prefix(parent).ok()?.components().next()?.as_os_str().to_str()?;
    let sibling = parent.join(sibling_name);
    let is_renamed = sibling_name.len() > name.len() && sibling_name.starts_with(name);
    (is_renamed && sibling.is_dir() && file != sibling).then_some(sibling)
}

// Checks that the volumes that a node writes to would be mounted after a reboot.
//
// A volume mounted by hand is gone after a reboot. Nodes started without it begin on empty
// directories, and a host that loses power during its upgrade stays down.

/// systemd's unit directories, including the one with units generated from `/etc/fstab`.
const UNITS: [&str; 4] = [
    "/etc/systemd/system",
    "/run/systemd/generator",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
];

/// Finds file systems that the node writes to, and that would not be mounted after a reboot.
pub(super) fn check_mounts(node: &RunningNode, parts: &[BackupSource]) -> Vec<Problem> {
    let read = |file: &Path| fs::read_to_string(file).unwrap_or_default();
    let fstab = parse_fstab(&read(Path::new("/etc/fstab")));
    // An empty fstab means that mounts are managed elsewhere, as in a container.
    if fstab.is_empty() {
        return vec![];
    }

    let mounts = parse_mountinfo(&read(&process::proc_path(node.process.pid, "mountinfo")));
    let paths = write_paths(node, parts);
    let mut transient_mounts: Vec<&Mount> =
        paths.iter().filter_map(|it| transient_mount(it, &mounts, &fstab)).collect();
    transient_mounts.retain(|mount| {
        !UNITS
            .iter()
            .any(|unit_dir| Path::new(unit_dir).join(mount_unit_name(&mount.mount_point)).exists())
    });
    transient_mounts.sort_by(|a, b| a.mount_point.cmp(&b.mount_point));
    transient_mounts.dedup();

    transient_mounts
        .into_iter()
        .map(|mount| Problem {
            code: Code::MountForgotten,
            subject: mount.mount_point.display().to_string(),
            detail: format!(
                "`{}` writes to it, and neither `/etc/fstab` nor a systemd unit mounts it",
                node.alias()
            ),
        })
        .collect()
}

/// Returns the mount that contains `path`, if nothing would mount it after a reboot.
pub(super) fn transient_mount<'a>(
    path: &Path,
    mounts: &'a [Mount],
    fstab: &[PathBuf],
) -> Option<&'a Mount> {
    let containing = containing_mounts(path, mounts);
    // The last mount is on top.
    let mount = containing.last().filter(|it| it.mount_point != Path::new("/"))?;
    let is_self_mounting = containing.iter().any(|it| OWN_WAYS.contains(&it.kind.as_str()));
    (!is_self_mounting && !fstab.contains(&mount.mount_point)).then_some(*mount)
}

/// The name of the systemd mount unit for a path: `/data/db-1` is `data-db\x2d1.mount`.
pub(super) fn mount_unit_name(path: &Path) -> String {
    let mut name = String::new();
    for byte in path.to_string_lossy().trim_matches('/').bytes() {
        match byte {
            b'/' => name.push('-'),
            b':' | b'_' | b'.' => name.push(char::from(byte)),
            _ if byte.is_ascii_alphanumeric() => name.push(char::from(byte)),
            _ => name.push_str(&format!("\\x{byte:02x}")),
        }
    }
    name + ".mount"
}

/// A start writes logs, locks and a checkpoint or two: some dozens of files, some megabytes. Below
/// these limits a running node is about to fail as well.
const HEADROOM: Headroom = Headroom { bytes: 64 << 20, inodes: 1_000 };

/// The paths that a node writes to.
fn write_paths(node: &RunningNode, parts: &[BackupSource]) -> Vec<PathBuf> {
    let mut paths: Vec<PathBuf> = node.backup_parts(parts).map(BackupSource::path).collect();
    paths.push(node.source.home.clone());
    let volumes = node.source.config.get("volumes").map(String::as_str).unwrap_or_default();
    let volumes = volumes.replace("<ALIAS>", node.alias());
    paths
        .extend(volumes.split(',').map(str::trim).filter(|it| it.starts_with('/')).map(Into::into));
    paths
}

pub(super) fn check_disk_space(node: &RunningNode, parts: &[BackupSource]) -> Vec<Problem> {
    let mut by_device: BTreeMap<u64, PathBuf> = BTreeMap::new();
    for path in write_paths(node, parts) {
        if let Ok(metadata) = fs::metadata(&path) {
            by_device.entry(metadata.dev()).or_insert(path);
        }
    }
    by_device.into_values().filter_map(|path| space_problem(node, path)).collect()
}

fn space_problem(node: &RunningNode, path: PathBuf) -> Option<Problem> {
    let why = DiskSpace::for_path(&path).ok()?.fault(HEADROOM)?.describe(&path);
    let detail = format!("`{}` could not start again: {why}", node.alias());
    Some(restart_problem(&path, detail))
}

// Checks that a node could reopen the files that it has open for writing, or recreate removed ones:
// its log, its output file, its data.
//
// The list comes from the running node, so nobody has to know what it writes. Its files stay open
// to it whoever owns them by now.

/// The maximum open files inspected. A data node may have very many, and a problem with one usually
/// affects many.
const FILES_MAX: usize = 1_000;
/// Path prefixes that look like files on a disk but are not.
const PSEUDO_FILE_PREFIXES: [&str; 5] = ["/dev/", "/memfd:", "/proc/", "/sys/", "/SYSV"];
/// Standard output and standard error.
const OUTPUT: [u32; 2] = [1, 2];

/// A file that a process has open for writing.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
struct OpenFile {
    /// The access mode: write, or read and write.
    access: u32,
    /// It is stdout or stderr, opened by the process's parent.
    is_output: bool,
}

/// Finds files that the node writes now, but could not open again after a restart.
pub(super) fn inspect_open_files(
    installation: &Installation,
    node: &RunningNode,
    parts: &[BackupSource],
) -> StartFindings {
    let mut findings = StartFindings::default();
    let pid = node.process.pid;
    // The process has exited meanwhile; other checks report that.
    let Some(user) = User::from_pid(pid) else { return findings };

    let log = canonical_path(&log_path(installation, node));
    let dirs = LazyCell::new(|| node_dirs(installation, node, parts));
    let view = MountNamespaceView {
        root: process::proc_path(pid, "root"),
        user,
        denied_dirs: RefCell::default(),
    };

    let mut files = open_files(pid);
    if log.exists() {
        // Check the log's path in any case: a rotated log is open under another name.
        files.entry(log.clone()).or_insert(OpenFile { access: WRITE, is_output: false });
    }

    for (file, open_file) in files {
        let is_needed = open_file.is_output || file == log;
        let Some(error) = view.check_reopen(&file, &open_file, is_needed) else { continue };
        let is_reopened_by_node = if open_file.is_output {
            let Some(opener) = output_opener(installation, node, &file) else { continue };
            opener == Opener::Node
        } else {
            dirs.iter().any(|dir| file.starts_with(dir))
        };

        let is_sure = is_reopened_by_node && error.certainty == Certainty::Certain;
        let alias = node.alias();
        let verb = if is_sure { "could" } else { "might" };
        let detail = format!("`{alias}` {verb} not start again: {}", error.why);
        let problem = restart_problem(&error.path, detail);
        if is_sure {
            findings.sure.push(problem);
        } else {
            findings.perhaps.push(Problem { code: Code::StartAtRisk, ..problem });
        }
    }
    findings
}

/// The directories of a node's own files. Files open elsewhere may only be inherited from its
/// parent.
fn node_dirs(
    installation: &Installation,
    node: &RunningNode,
    parts: &[BackupSource],
) -> Vec<PathBuf> {
    let mut paths = write_paths(node, parts);
    paths.push(installation.work_dir.clone());
    paths.extend(log_path(installation, node).parent().map(Path::to_path_buf));
    paths.iter().filter_map(|path| path.canonicalize().ok()).collect()
}

/// Canonicalizes the path of a file that may no longer exist.
fn canonical_path(file: &Path) -> PathBuf {
    let in_folder = || Some(file.parent()?.canonicalize().ok()?.join(file.file_name()?));
    file.canonicalize().ok().or_else(in_folder).unwrap_or_else(|| file.to_path_buf())
}

/// Who opens the file for a node's output at the next start.
#[derive(Debug, PartialEq, Eq)]
enum Opener {
    /// The node's own account.
    Node,
    /// Root, or the node's account after root has switched to it.
    Unclear,
}

/// `None` if no start script names this file: then systemd opens it as root, or somebody's shell
/// did.
fn output_opener(installation: &Installation, node: &RunningNode, file: &Path) -> Option<Opener> {
    let start = StartMethod::for_node(installation, node)?;
    let name = file.file_name()?.to_str()?;
    let is_named = start.scripts().any(|(_, text)| text.contains(name));
    let is_opened_by_node = process::real_uid(node.process.pid) == Some(0) || !start.as_root;
    is_named.then_some(if is_opened_by_node { Opener::Node } else { Opener::Unclear })
}

/// Lists the regular files that a process has open for writing.
fn open_files(pid: u32) -> BTreeMap<PathBuf, OpenFile> {
    let mut files: BTreeMap<PathBuf, OpenFile> = BTreeMap::new();
    let Ok(entries) = fs::read_dir(process::proc_path(pid, "fd")) else { return files };
    for entry in entries.flatten() {
        let name = entry.file_name();
        let Some(fd) = name.to_str().and_then(|name| name.parse::<u32>().ok()) else {
            continue;
        };
        let Ok((file, _)) = process::read_link(pid, &format!("fd/{fd}")) else { continue };
        let has_prefix =
            |prefix: &&str| file.as_os_str().as_encoded_bytes().starts_with(prefix.as_bytes());
        if !file.is_absolute() || PSEUDO_FILE_PREFIXES.iter().any(has_prefix) {
            continue;
        }
        let Some(access) = fd_write_mode(pid, fd) else { continue };
        if !fs::metadata(entry.path()).is_ok_and(|it| it.is_file()) {
            continue;
        }

        let open_file = files.entry(file).or_insert(OpenFile { access, is_output: true });
        open_file.access |= access;
        open_file.is_output &= OUTPUT.contains(&fd);
        if files.len() >= FILES_MAX {
            break;
        }
    }
    files
}

/// The access mode of a file descriptor; `None` if it is read-only.
fn fd_write_mode(pid: u32, fd: u32) -> Option<u32> {
    let text = fs::read_to_string(process::proc_path(pid, &format!("fdinfo/{fd}"))).ok()?;
    let flags = text.lines().find_map(|line| line.strip_prefix("flags:"))?;
    match u32::from_str_radix(flags.trim(), 8).ok()? & 0o3 {
        0 => None,
        1 => Some(WRITE),
        _ => Some(READ_WRITE),
    }
}

/// Why a node could not open a file again after a restart.
struct ReopenError {
    path: PathBuf,
    why: String,
    certainty: Certainty,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Certainty {
    /// The node needs this file, and not only one like it.
    Certain,
    Possible,
}

impl Certainty {
    const fn of_file(is_needed: bool) -> Self {
        if is_needed { Self::Certain } else { Self::Possible }
    }
}

/// The file system as a running node sees it: its service may have a mount namespace of its own.
struct MountNamespaceView {
    root: PathBuf,
    user: User,
    /// Caches whether the user is denied entry to a directory: most files share a few directories.
    denied_dirs: RefCell<BTreeMap<PathBuf, bool>>,
}

impl MountNamespaceView {
    /// The path through which the file is seen as the node sees it.
    fn resolve(&self, path: &Path) -> PathBuf {
        self.root.join(path.strip_prefix("/").unwrap_or(path))
    }

    /// Checks whether the node could reopen `file`. `is_needed` files are opened at each start;
    /// others the node may have created and removed itself.
    fn check_reopen(
        &self,
        file: &Path,
        open_file: &OpenFile,
        is_needed: bool,
    ) -> Option<ReopenError> {
        let link_metadata = match fs::symlink_metadata(self.resolve(file)) {
            Ok(metadata) => metadata,
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return self.check_recreate(file, is_needed);
            }
            // If even root cannot stat it, its owner cannot be checked.
            Err(_) => return None,
        };
        if link_metadata.is_dir() {
            let why = "a directory is there now, where it writes a file: move the directory away";
            return Some(reopen_error(file, why.to_owned(), Certainty::of_file(is_needed)));
        }

        let metadata = fs::metadata(self.resolve(file)).ok().filter(Metadata::is_file)?;
        if let Some(folder) = self.blocked_ancestor(file) {
            return Some(self.permission_error(&folder, FileAccess::Enter, Certainty::Certain));
        }
        // A file that the node made read-only itself may stay so.
        let may_be_read_only = metadata.uid() == self.user.uid && !is_needed;
        if !may_be_read_only
            && !self.user.can_access(&self.resolve(file), &metadata, open_file.access)
        {
            return Some(self.permission_error(file, FileAccess::Write, Certainty::Certain));
        }

        if self.is_protected_regular(file, &metadata) {
            let why = format!(
                "it belongs to {}, and in a directory with the sticky bit nobody else may open it \
                 to write: `chown` it to {}",
                user_label(metadata.uid()),
                self.user.name()
            );
            return Some(reopen_error(file, why, Certainty::Certain));
        }
        if let Some(why) = self.read_only_reason(file) {
            return Some(reopen_error(file, why, Certainty::Certain));
        }

        let is_log = is_needed && !open_file.is_output;
        if is_log { self.check_log_dir(file.parent()?) } else { None }
    }

    /// To begin a new log, the node must be able to create files in the log's directory.
    fn check_log_dir(&self, folder: &Path) -> Option<ReopenError> {
        let resolved_folder = self.resolve(folder);
        let folder_metadata = fs::metadata(&resolved_folder).ok()?;
        let is_denied = !self.user.can_access(&resolved_folder, &folder_metadata, WRITE | ENTER);
        is_denied.then(|| self.permission_error(folder, FileAccess::CreateLog, Certainty::Possible))
    }

    /// Checks whether a removed file could be recreated.
    fn check_recreate(&self, file: &Path, is_needed: bool) -> Option<ReopenError> {
        let folder = file.parent()?;
        let Ok(metadata) = fs::metadata(self.resolve(folder)) else {
            // A missing directory matters only for a file that is opened at each start: nodes
            // themselves remove data directories that still have open files.
            let why = format!(
                "the directory was removed while it writes `{}` there: make it again, and give it \
                 to {}",
                file.file_name().unwrap_or_default().to_string_lossy(),
                self.user.name()
            );
            return is_needed.then(|| reopen_error(folder, why, Certainty::Certain));
        };

        let certainty = Certainty::of_file(is_needed);
        if let Some(folder) = self.blocked_ancestor(file) {
            return Some(self.permission_error(&folder, FileAccess::Enter, certainty));
        }
        if !self.user.can_access(&self.resolve(folder), &metadata, WRITE | ENTER) {
            let name = file.file_name().unwrap_or_default().to_string_lossy().into_owned();
            return Some(self.permission_error(folder, FileAccess::Recreate(&name), certainty));
        }
        self.read_only_reason(folder).map(|why| reopen_error(folder, why, certainty))
    }

    /// An ancestor directory of `file` that the user may not enter.
    fn blocked_ancestor(&self, file: &Path) -> Option<PathBuf> {
        let mut cache = self.denied_dirs.borrow_mut();
        let mut is_blocked = |folder: &&Path| {
            if let Some(is_denied) = cache.get(*folder) {
                return *is_denied;
            }
            let path = self.resolve(folder);
            let is_denied =
                fs::metadata(&path).is_ok_and(|it| !self.user.can_access(&path, &it, ENTER));
            cache.insert(folder.to_path_buf(), is_denied);
            is_denied
        };
        file.ancestors().skip(1).find(|folder| is_blocked(folder)).map(Path::to_path_buf)
    }

    /// Whether the kernel refuses to open another user's file in a sticky, world-writable
    /// directory, as a script's `>` does.
    fn is_protected_regular(&self, file: &Path, metadata: &Metadata) -> bool {
        if metadata.uid() == self.user.uid {
            return false;
        }
        let folder = file.parent().and_then(|folder| fs::metadata(self.resolve(folder)).ok());
        let is_shared = |it: &Metadata| it.mode() & 0o1002 == 0o1002 && it.uid() != metadata.uid();
        let is_enabled = || {
            let setting = fs::read_to_string("/proc/sys/fs/protected_regular").unwrap_or_default();
            !matches!(setting.trim(), "" | "0")
        };
        folder.is_some_and(|it| is_shared(&it)) && is_enabled()
    }

    /// Why nobody can write to `path`, not even root.
    fn read_only_reason(&self, path: &Path) -> Option<String> {
        match rustix::fs::access(self.resolve(path), Access::WRITE_OK) {
            Err(Errno::ROFS) => Some(
                "its volume can only be read now. `dmesg` says why; then `mount -o remount,rw` \
                 opens it again"
                    .to_owned(),
            ),
            Err(Errno::PERM) => Some(
                "nobody may change it, for it is marked as immutable: `chattr -i` ends that"
                    .to_owned(),
            ),
            Ok(()) | Err(_) => None,
        }
    }

    fn permission_error(
        &self,
        path: &Path,
        access: FileAccess<'_>,
        certainty: Certainty,
    ) -> ReopenError {
        let (verb, object) = match access {
            FileAccess::Enter => ("enter".to_owned(), "it"),
            FileAccess::Write => ("write".to_owned(), "it"),
            FileAccess::CreateLog => ("begin a new log in".to_owned(), "this directory"),
            FileAccess::Recreate(name) => (format!("make `{name}` anew in"), "this directory"),
        };

        let (owner_uid, mode) =
            fs::metadata(self.resolve(path)).map_or((0, 0), |it| (it.uid(), it.mode() & 0o7777));
        let why = format!(
            "{} may not {verb} {object}: it belongs to {}, mode {:04o}. Give it back with chown \
             or chmod",
            self.user.name(),
            user_label(owner_uid),
            mode,
        );
        reopen_error(path, why, certainty)
    }
}

/// What a node's account is denied.
#[derive(Debug, Clone, Copy)]
enum FileAccess<'a> {
    Enter,
    Write,
    CreateLog,
    Recreate(&'a str),
}

fn reopen_error(path: &Path, why: String, certainty: Certainty) -> ReopenError {
    ReopenError { path: path.to_path_buf(), why, certainty }
}

#[cfg(test)]
mod tests;
