//! Finds every process of one installation.
//!
//! A process belongs to the installation if its executable is under the installation's directory,
//! or in one of the sibling directories in which Grayfin stores old and new software. That finds
//! renamed executables, copies, and processes whose executable was replaced under them; it does not
//! depend on arguments, users or names. What cannot be read is unknown, and unknown blocks.

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use grayfin_types::host::ProcessIdentity;
use serde::{Deserialize, Serialize};

use crate::process::{self, Error, Stat, boot_id, identify};

/// The directory in the installation that holds the executable while nothing may be started.
pub const HELD: &str = ".grayfin-held";

/// The name prefix of Grayfin's own directories in and next to an installation.
pub const OWN_PREFIX: &str = ".grayfin-";

/// A process that runs a DolphinDB installation's executable, known node or not.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstallationProcess {
    /// Distinguishes this process from any other, past or future.
    pub identity: ProcessIdentity,
    pub arguments: Vec<String>,
}

impl InstallationProcess {
    /// A one-line description. Arguments are omitted: some sites pass passwords there.
    pub fn describe(&self) -> String {
        let mode = self.argument("-mode").unwrap_or("unknown mode");
        let deleted = if self.identity.executable_deleted { ", replaced on disk" } else { "" };
        format!("process {} ({mode}{deleted})", self.identity.pid)
    }

    /// Whether it is a terminal: the server's executable used as a client of a node. Operators
    /// leave one open for days, and cron runs scripts with it. Any process with `-mode` may be
    /// a node, and counts as one.
    fn is_terminal(&self) -> bool {
        self.argument("-remoteHost").is_some() && self.argument("-mode").is_none()
    }

    /// Returns what follows an option such as `-mode`.
    pub fn argument(&self, option: &str) -> Option<&str> {
        option_value(&self.arguments, option)
    }
}

/// Returns what follows an option in a command.
pub(crate) fn option_value<'a>(arguments: &'a [impl AsRef<str>], option: &str) -> Option<&'a str> {
    let index = arguments.iter().position(|argument| argument.as_ref() == option)?;
    arguments.get(index + 1).map(AsRef::as_ref)
}

/// Lists the processes of the installation in `server_dir`, whose executable has this name.
/// Terminals are omitted: they are not nodes, and have no database files open.
pub fn server_processes(
    server_dir: &Path,
    executable: &str,
) -> Result<Vec<InstallationProcess>, Error> {
    let mut processes = all_processes(server_dir, executable)?;
    processes.retain(|member| !member.is_terminal());
    Ok(processes)
}

/// Lists all processes of an installation, oldest first. Includes interactive terminals, because a
/// site's stop script may kill them too.
pub fn all_processes(
    server_dir: &Path,
    executable: &str,
) -> Result<Vec<InstallationProcess>, Error> {
    // With `hidepid` on `/proc`, other users' processes would silently be missing.
    if let Err(e) = fs::read(process::proc_path(1, "stat")) {
        return Err(Error::Unknown(format!("`/proc` hides processes: {e}; run as root")));
    }

    let locations = ExecutableLocations::new(server_dir, executable)?;
    let own_pid = std::process::id();
    let mut processes = Vec::new();
    for pid in process::pids().map_err(Error::io("list", "/proc"))? {
        if pid != own_pid && locations.owns(pid)? {
            processes.extend(read_process(pid)?);
        }
    }
    processes.sort_by_key(|m| (m.identity.start_ticks, m.identity.pid));
    Ok(processes)
}

/// How long a new process may have no arguments: they are set last during exec.
const UNFINISHED_MAX: Duration = Duration::from_millis(100);

fn read_process(pid: u32) -> Result<Option<InstallationProcess>, Error> {
    let deadline = Instant::now() + UNFINISHED_MAX;
    loop {
        let Some(identity) = identify(pid)? else { return Ok(None) };
        match process::arguments(pid) {
            Ok(arguments) if arguments.is_empty() && Instant::now() < deadline => {
                std::thread::yield_now();
            }
            Ok(arguments) => return Ok(Some(InstallationProcess { identity, arguments })),
            Err(e) if process::is_gone(&e) => return Ok(None),
            Err(e) => return Err(Error::io("read", process::proc_path(pid, "cmdline"))(e)),
        }
    }
}

/// The paths and inodes by which a process is known to belong to an installation.
struct ExecutableLocations {
    /// With all links resolved, as the kernel names executables.
    server_dir: PathBuf,
    parent: PathBuf,
    executable: String,
    /// Device and inode of the executable, to find it in other mount namespaces: where it belongs,
    /// and where the interlock keeps it.
    inodes: Vec<(u64, u64)>,
    namespace: Option<PathBuf>,
    /// Device and inode of our root directory.
    root: Option<(u64, u64)>,
}

impl ExecutableLocations {
    fn new(server_dir: &Path, executable: &str) -> Result<Self, Error> {
        let server_dir =
            fs::canonicalize(server_dir).map_err(Error::io("find the directory", server_dir))?;
        let parent = server_dir.parent().unwrap_or(&server_dir).to_path_buf();
        let paths = [server_dir.join(executable), server_dir.join(HELD).join(executable)];
        let metadata = paths.iter().filter_map(|path| fs::metadata(path).ok());
        let inodes = metadata.map(|m| (m.dev(), m.ino())).collect();
        let namespace = fs::read_link("/proc/self/ns/mnt").ok();
        let root = fs::metadata("/").ok().map(|m| (m.dev(), m.ino()));
        Ok(Self { server_dir, parent, executable: executable.to_owned(), inodes, namespace, root })
    }

    fn owns(&self, pid: u32) -> Result<bool, Error> {
        match process::read_link(pid, "exe") {
            Ok((path, _)) if self.shares_namespace(pid) => Ok(self.contains_path(&path)),
            Ok((path, _)) => {
                let is_known =
                    || self.executable_inode(pid).is_some_and(|it| self.inodes.contains(&it));
                Ok(self.shares_root(pid) && self.contains_path(&path) || is_known())
            }
            // Kernel threads and zombies have no executable; others have exited.
            Err(e) if process::is_gone(&e) => Ok(false),
            Err(e) if e.kind() == io::ErrorKind::PermissionDenied => self.check_arguments(pid),
            Err(e) => Err(Error::io("read", process::proc_path(pid, "exe"))(e)),
        }
    }

    fn contains_path(&self, executable: &Path) -> bool {
        if executable.starts_with(&self.server_dir) {
            return true;
        }
        let is_in_sibling = executable.strip_prefix(&self.parent).ok().and_then(|rest| {
            let name = rest.components().next()?.as_os_str().to_str()?;
            // `.grayfin-old-<installation>-7`, `.grayfin-stage-<installation>-ab12`
            let (_, suffix) = name.strip_prefix(OWN_PREFIX)?.split_once('-')?;
            let dir_name = self.server_dir.file_name()?.to_str()?;
            Some(suffix.strip_prefix(dir_name)?.starts_with('-'))
        });
        is_in_sibling.unwrap_or(false)
    }

    fn shares_namespace(&self, pid: u32) -> bool {
        let namespace = fs::read_link(process::proc_path(pid, "ns/mnt")).ok();
        namespace.is_none() || self.namespace.is_none() || namespace == self.namespace
    }

    /// A service with a private `/tmp` has other mounts but the same root directory: paths mean the
    /// same there.
    fn shares_root(&self, pid: u32) -> bool {
        let root = fs::metadata(process::proc_path(pid, "root"));
        root.is_ok_and(|it| Some((it.dev(), it.ino())) == self.root)
    }

    fn executable_inode(&self, pid: u32) -> Option<(u64, u64)> {
        fs::metadata(process::proc_path(pid, "exe")).ok().map(|m| (m.dev(), m.ino()))
    }

    /// The fallback without permission to read the executable link: arguments are world-readable. A
    /// process that may be ours makes the whole result unknown.
    fn check_arguments(&self, pid: u32) -> Result<bool, Error> {
        let Ok(arguments) = process::arguments(pid) else { return Ok(false) };
        let program = arguments.first().map(Path::new);
        let has_same_name =
            program.and_then(Path::file_name).is_some_and(|n| *n == *self.executable);
        let is_inside = program.is_some_and(|p| p.starts_with(&self.server_dir));
        if has_same_name || is_inside {
            let why = format!("process {pid} may be one, but its executable cannot be read");
            return Err(Error::Unknown(format!("{why}; run the host agent as root")));
        }
        Ok(false)
    }
}

// Tracks whether a start command, or anything that it started, is still alive.
//
// A start script may wait before its node appears: for a volume, or for the site's own checks.
// Started a second time meanwhile, it would bring up two nodes on the same files.

/// The session of a start command. All processes that it started are in this session, or are
/// children of such processes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessSession {
    /// The boot in which the session began; pids mean nothing in another one.
    boot_id: String,
    /// The session id: the pid of the session leader.
    session: u32,
    /// When that process started.
    start_ticks: u64,
}

impl ProcessSession {
    /// The session that a process is about to create.
    pub(super) fn for_leader(pid: u32) -> Result<Self, Error> {
        let path = process::proc_path(pid, "stat");
        let stat = process::read_stat(pid).map_err(Error::io("read", &path))?;
        let stat = stat.ok_or_else(|| Error::Unknown(format!("process {pid} has just ended")))?;
        let boot_id = boot_id().map_err(Error::io("read the boot id of", "/proc"))?;
        Ok(Self { boot_id, session: pid, start_ticks: stat.start_ticks })
    }

    /// Finds a live process of the start command; `None` if all have exited. `nodes` are the pids
    /// of DolphinDB's nodes: they and their descendants do not count.
    pub fn find_live_process(&self, nodes: &[u32]) -> Result<Option<u32>, Error> {
        if boot_id().ok().as_ref() != Some(&self.boot_id) {
            return Ok(None);
        }
        let mut stats = Vec::new();
        for pid in process::pids().map_err(Error::io("list", "/proc"))? {
            let path = process::proc_path(pid, "stat");
            stats.extend(process::read_stat(pid).map_err(Error::io("read", path))?);
        }
        stats.retain(|stat| !stat.is_dead());
        Ok(self.first_member(&stats, nodes))
    }

    fn first_member(&self, stats: &[Stat], nodes: &[u32]) -> Option<u32> {
        // The session id can be reused as a pid once the session is empty.
        let is_reused_pid =
            |stat: &Stat| stat.pid == self.session && stat.start_ticks != self.start_ticks;
        if stats.iter().any(is_reused_pid) {
            return None;
        }
        let node_pids = with_descendants(stats, nodes.to_vec());
        // The launcher itself stays for a moment, to collect the command's exit status.
        let members =
            stats.iter().filter(|stat| stat.session == self.session && stat.pid != self.session);
        let pids = with_descendants(stats, members.map(|stat| stat.pid).collect());
        pids.into_iter().find(|pid| !node_pids.contains(pid))
    }
}

/// Adds all descendants of these processes.
pub(super) fn with_descendants(stats: &[Stat], mut pids: Vec<u32>) -> Vec<u32> {
    let mut index = 0;
    while let Some(parent) = pids.get(index).copied() {
        let children = stats.iter().filter(|stat| stat.parent == parent).map(|stat| stat.pid);
        let new_pids: Vec<u32> = children.filter(|pid| !pids.contains(pid)).collect();
        pids.extend(new_pids);
        index += 1;
    }
    pids
}

/// Describes a process without its arguments: some sites pass passwords there.
pub fn describe(pid: u32) -> String {
    match process::status(pid) {
        Ok(status) => format!("process {pid} (`{}`)", status.name),
        Err(_) => format!("process {pid}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process;

    #[test]
    fn an_executable_is_matched_by_its_directory_and_not_its_name() {
        let dir = tempfile::tempdir().unwrap();
        let server = dir.path().join("one/server");
        fs::create_dir_all(&server).unwrap();
        let place = ExecutableLocations::new(&server, "node").unwrap();
        let real = fs::canonicalize(dir.path()).unwrap();
        for (path, ours) in [
            ("one/server/node", true),
            ("one/server/renamed", true),
            ("one/server/.grayfin-held/node", true),
            ("one/.grayfin-old-server-7/node", true),
            ("one/.grayfin-old-other-7/node", false),
            ("one/server2/node", false),
            ("one/other/node", false),
            ("two/server/node", false),
        ] {
            assert_eq!(place.contains_path(&real.join(path)), ours, "{path}");
        }
    }

    /// A node in a mount namespace of its own, as a unit with `PrivateTmp` has it, is known by
    /// nothing else.
    #[test]
    fn the_executable_is_known_while_the_interlock_holds_it() {
        let dir = tempfile::tempdir().unwrap();
        let held = dir.path().join(HELD);
        fs::create_dir(&held).unwrap();
        fs::write(held.join("node"), "").unwrap();
        assert_eq!(ExecutableLocations::new(dir.path(), "node").unwrap().inodes.len(), 1);
    }

    #[test]
    fn only_a_client_is_taken_for_a_terminal() {
        let identity = identify(std::process::id()).unwrap().unwrap();
        let is_terminal = |arguments: &[&str]| {
            let arguments = arguments.iter().map(|word| (*word).to_owned()).collect();
            InstallationProcess { identity: identity.clone(), arguments }.is_terminal()
        };
        assert!(is_terminal(&["dolphindb", "-remoteHost", "db1", "-remotePort", "8848"]));
        assert!(!is_terminal(&["dolphindb", "-mode", "datanode", "-remoteHost", "db1"]));
        assert!(!is_terminal(&["dolphindb", "-run", "beside.dos"]), "a server of its own");
    }

    #[test]
    fn a_missing_folder_is_not_an_absence_of_processes() {
        assert!(server_processes(Path::new("/nowhere/at/all"), "node").is_err());
    }

    fn stat(pid: u32, parent: u32, session: u32) -> Stat {
        Stat { threads: 1, pid, state: 'S', parent, session, start_ticks: 100 + u64::from(pid) }
    }

    #[test]
    fn a_command_lives_as_long_as_anything_of_it_but_the_nodes() {
        let family = ProcessSession { boot_id: String::new(), session: 10, start_ticks: 110 };
        // The launcher has ended: 11 is the script, 12 what it waits for.
        let all = [stat(1, 0, 1), stat(11, 1, 10), stat(12, 11, 10), stat(50, 1, 50)];
        assert_eq!(family.first_member(&all, &[]), Some(11));
        // A child that made a session of its own.
        let all = [stat(11, 1, 10), stat(12, 11, 12), stat(13, 12, 12)];
        assert_eq!(family.first_member(&all, &[11]), None, "the node and what it started");
        assert_eq!(family.first_member(&all, &[12]), Some(11));
        // Only the node is left of it, with a helper.
        let all = [stat(20, 1, 10), stat(21, 20, 10), stat(30, 1, 30)];
        assert_eq!(family.first_member(&all, &[20]), None);
        // Another process has the number by now, and a session of its own.
        let later = Stat { start_ticks: 999, ..stat(10, 1, 10) };
        assert_eq!(family.first_member(&[later, stat(11, 10, 10)], &[]), None);
    }

    #[test]
    fn a_process_session_from_another_boot_is_not_alive() {
        let own = std::process::id();
        let family = ProcessSession::for_leader(own).unwrap();
        let session = process::read_stat(own).unwrap().unwrap().session;
        assert_eq!(family.session, own);
        let start_ticks =
            process::read_stat(session).unwrap().map_or(family.start_ticks, |it| it.start_ticks);
        let ours = ProcessSession { session, start_ticks, ..family };
        assert!(ours.find_live_process(&[]).unwrap().is_some(), "we belong to our session");
        let other = ProcessSession { boot_id: "another".to_owned(), ..ours };
        assert_eq!(other.find_live_process(&[]).unwrap(), None);
    }
}
