//! Processes of this host: identifying them, signalling exactly those, restarting them as they ran
//! before, and running the site's scripts so that they leave no process behind.
//!
//! This file identifies a process (a pid alone is not enough, S6), and signals exactly that one.
//!
//! - [`installation`]: every process of one DolphinDB installation, or the reason why that is
//!   unknown; whether a start command, or any descendant of it, is still alive.
//! - [`launch_spec`]: how a node runs, captured before it is stopped, with its [`mod@environment`] and
//!   [`scheduling`]. [`permissions`]: what its account may do with a file.
//! - [`launch`]: our own small launcher, which starts a node outside our session, limits and
//!   cgroup.
//! - `helper`: the site's scripts, each in its own session under a supervisor that kills what is
//!   left.
//! - [`units`] talks to systemd; [`scopes`] has it stop the nodes that we started at a reboot.

mod cgroup;
pub mod environment;
mod helper;
pub mod installation;
pub mod launch;
pub mod launch_spec;
pub mod permissions;
pub mod scheduling;
pub mod scopes;
pub mod units;

use std::{
    fs,
    future::Future,
    io,
    os::{
        fd::OwnedFd,
        unix::{ffi::OsStrExt, fs::MetadataExt},
    },
    path::{Path, PathBuf},
    time::Duration,
};

use grayfin_types::{Code, host::ProcessIdentity, text::format_duration};
use procfs_core::{FromRead, process::Status};
use rustix::{
    io::Errno,
    process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open, pidfd_send_signal},
};
use serde::{Deserialize, Serialize};
use tokio::io::{Interest, unix::AsyncFd};

use self::launch_spec::Account;

pub(crate) use self::cgroup::{HelperCgroup, service_name, service_of};
use self::cgroup::{is_within, procs_files, read_cgroups, systemd_cgroup};
pub use helper::{Helper, HelperOutcome, Scope, TruncatedOutput};
pub use installation::ProcessSession;
pub use launch_spec::LaunchSpec;

/// A user with its groups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// User id.
    pub uid: u32,
    /// Group id.
    pub gid: u32,
    /// Supplementary groups.
    pub groups: Vec<u32>,
}

impl Owner {
    /// The owner of a file; does not follow a symlink.
    pub fn from_file(path: &Path) -> Result<Self, Error> {
        let metadata = fs::symlink_metadata(path).map_err(Error::io("inspect", path))?;
        let groups =
            Account::from_uid(metadata.uid()).map_or_else(|| Ok(Vec::new()), |it| it.groups())?;
        Ok(Self::with_groups(metadata.uid(), metadata.gid(), groups))
    }

    /// Looks up an account of this host.
    pub fn from_name(name: &str) -> Result<Self, Error> {
        let account = Account::from_name(name)?;
        Ok(Self::with_groups(account.uid, account.gid, account.groups()?))
    }

    fn with_groups(uid: u32, gid: u32, mut groups: Vec<u32>) -> Self {
        groups.push(gid);
        groups.sort_unstable();
        groups.dedup();
        Self { uid, gid, groups }
    }
}

/// Why a process operation failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{action} `{}`", path.display())]
    Io {
        /// What was being done.
        action: &'static str,
        /// The path that it was done on.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
    #[error("process {pid} is not the one that was inspected: {what}")]
    NotTheSame {
        pid: u32,
        /// What differs.
        what: String,
    },
    #[error("send {signal} to process {pid}")]
    Signal {
        pid: u32,
        /// The signal's name.
        signal: &'static str,
        /// The cause.
        #[source]
        source: io::Error,
    },
    #[error("run `{program}`")]
    Run {
        program: String,
        /// The cause.
        #[source]
        source: io::Error,
    },
    #[error("`{program}` ended with {status}: {output}")]
    Failed {
        /// The program with its arguments.
        program: String,
        /// The exit code or signal, as text.
        status: String,
        /// The end of its output.
        output: String,
    },
    #[error(
        "`{program}` did not end within {}; everything it had started was ended; it said: {output}",
        format_duration(*limit_ms)
    )]
    Timeout {
        program: String,
        limit_ms: u64,
        /// The end of its output: perhaps a prompt that nobody answered.
        output: String,
    },
    #[error("processes that `{program}` started are still there: {pids:?}; end them by hand")]
    NotEmptied {
        program: String,
        /// The processes that are left.
        pids: Vec<u32>,
    },
    #[error("it is unknown which processes run: {0}")]
    Unknown(String),
    #[error("more than {0} units depend on the units of the nodes")]
    TooManyUnits(usize),
}

impl Error {
    /// Builds an I/O error with its action and path, for `map_err`.
    pub(crate) fn io(
        action: &'static str,
        path: impl Into<PathBuf>,
    ) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io { action, path, source }
    }

    /// The error code, which has its own documentation page.
    pub const fn code(&self) -> Code {
        match self {
            Self::Io { .. } | Self::Unknown(_) | Self::TooManyUnits(_) => Code::FactUnknown,
            Self::NotTheSame { .. } | Self::Signal { .. } => Code::StopFailed,
            Self::Run { .. } | Self::Failed { .. } | Self::NotEmptied { .. } => Code::ScriptFailed,
            Self::Timeout { .. } => Code::StepTimeout,
        }
    }
}

/// Where the kernel shows processes.
const PROC: &str = "/proc";

/// What the kernel appends to the path of an executable that was replaced or removed.
pub(crate) const DELETED: &str = " (deleted)";

/// The part of `/proc/PID/stat` that we use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Stat {
    pub(crate) pid: u32,
    pub(crate) state: char,
    parent: u32,
    /// Its session id: the pid of the session leader; 0 if it is none of ours.
    pub(crate) session: u32,
    /// Clock ticks after boot.
    pub(crate) start_ticks: u64,
    threads: u32,
}

impl Stat {
    /// Tells whether it holds no file, port or memory any more.
    const fn is_dead(&self) -> bool {
        matches!(self.state, 'Z' | 'X' | 'x') && !self.is_lingering()
    }

    /// Whether its main thread has exited while another one still runs, perhaps stuck in a `sync`.
    /// It looks like a zombie, but holds its files and ports.
    const fn is_lingering(&self) -> bool {
        self.state == 'Z' && self.threads > 1
    }
}

/// Returns when a process started, in clock ticks after the boot. Unlike its identity, every user
/// may read that.
pub(crate) fn start_ticks(pid: u32) -> Option<u64> {
    Some(read_stat(pid).ok()??.start_ticks)
}

/// The path `/proc/PID/what`.
pub(crate) fn proc_path(pid: u32, entry: &str) -> PathBuf {
    Path::new(PROC).join(pid.to_string()).join(entry)
}

/// Reads `/proc/PID/stat`; none if there is no such process.
fn read_stat(pid: u32) -> io::Result<Option<Stat>> {
    match fs::read(proc_path(pid, "stat")) {
        Ok(bytes) => parse_stat(&String::from_utf8_lossy(&bytes))
            .map(Some)
            .ok_or_else(|| io::ErrorKind::InvalidData.into()),
        Err(e) if is_gone(&e) => Ok(None),
        Err(e) => Err(e),
    }
}

/// Whether an error means that the process has exited meanwhile.
fn is_gone(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound
        || error.raw_os_error() == Some(Errno::SRCH.raw_os_error())
}

fn parse_stat(text: &str) -> Option<Stat> {
    let stat = procfs_core::process::Stat::from_read(text.as_bytes()).ok()?;
    Some(Stat {
        pid: stat.pid.try_into().ok()?,
        state: stat.state,
        parent: stat.ppid.try_into().ok()?,
        // The kernel writes -1 for a process that is just being reaped.
        session: stat.session.try_into().unwrap_or(0),
        start_ticks: stat.starttime,
        threads: stat.num_threads.try_into().ok()?,
    })
}

/// Lists all pids.
pub(crate) fn pids() -> io::Result<Vec<u32>> {
    let mut pids = Vec::new();
    for entry in fs::read_dir(PROC)? {
        if let Some(pid) = entry?.file_name().to_str().and_then(|name| name.parse().ok()) {
            pids.push(pid);
        }
    }
    Ok(pids)
}

/// Reads an entry from `/proc/PID/task` for a process whose main thread has exited: the entries in
/// its own directory are gone then.
fn read_from_threads<T>(pid: u32, entry: &str, read: impl Fn(PathBuf) -> Option<T>) -> Option<T> {
    read_stat(pid).ok().flatten().filter(Stat::is_lingering)?;
    let threads = fs::read_dir(proc_path(pid, "task")).ok()?;
    threads.flatten().find_map(|thread| read(thread.path().join(entry)))
}

/// Reads a link of a process; the flag tells whether the kernel marked its target as deleted.
pub(crate) fn read_link(pid: u32, entry: &str) -> io::Result<(PathBuf, bool)> {
    let target = fs::read_link(proc_path(pid, entry)).or_else(|error| {
        let from_thread =
            is_gone(&error).then(|| read_from_threads(pid, entry, |it| fs::read_link(it).ok()));
        from_thread.flatten().ok_or(error)
    })?;
    let bytes = target.as_os_str().as_bytes();
    match bytes.strip_suffix(DELETED.as_bytes()) {
        Some(path) => Ok((PathBuf::from(std::ffi::OsStr::from_bytes(path)), true)),
        None => Ok((target, false)),
    }
}

/// Reads the arguments, lossily.
pub(crate) fn arguments(pid: u32) -> io::Result<Vec<String>> {
    let mut bytes = fs::read(proc_path(pid, "cmdline"))?;
    if bytes.is_empty() {
        let read = |path| fs::read(path).ok().filter(|bytes| !bytes.is_empty());
        bytes = read_from_threads(pid, "cmdline", read).unwrap_or_default();
    }
    Ok(split_nul(&bytes))
}

/// Reads the environment it was started with, lossily.
pub(crate) fn environment(pid: u32) -> io::Result<Vec<(String, String)>> {
    let variables = environment::Environment::of_process(pid)?.0.into_iter();
    Ok(variables.map(|(name, value)| (name.to_string_lossy(), value.to_string_lossy())).collect())
}

/// Splits `cmdline`, for which `procfs-core` has no parser.
pub(crate) fn split_nul(bytes: &[u8]) -> Vec<String> {
    let bytes = bytes.strip_suffix(b"\0").unwrap_or(bytes);
    if bytes.is_empty() {
        return Vec::new();
    }
    bytes.split(|b| *b == 0).map(|part| String::from_utf8_lossy(part).into_owned()).collect()
}

/// Reads the `status` file in a process's directory under `/proc`.
pub(crate) fn read_status(dir: &Path) -> io::Result<Status> {
    // A process name need not be UTF-8.
    let text = String::from_utf8_lossy(&fs::read(dir.join("status"))?).into_owned();
    Status::from_read(text.as_bytes()).map_err(io::Error::other)
}

/// Reads `/proc/PID/status`.
pub(crate) fn status(pid: u32) -> io::Result<Status> {
    read_status(&proc_path(pid, ""))
}

/// The real user id of a process; none if it has exited.
pub(crate) fn real_uid(pid: u32) -> Option<u32> {
    Some(status(pid).ok()?.ruid)
}

/// Returns the kernel's random id of this boot.
pub fn boot_id() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned())
}

/// Whether a process that was seen earlier is still there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Presence {
    /// The same process, with the same executable and working directory.
    Same,
    /// It has exited; its pid is free, a zombie's, or another process's.
    Gone,
    /// The same process, but with another executable or working directory.
    Changed(String),
}

/// Reads the identity of a process; `None` if it has exited.
pub fn identify(pid: u32) -> Result<Option<ProcessIdentity>, Error> {
    let Some(before) = stat_or_error(pid)? else { return Ok(None) };
    if before.is_dead() {
        return Ok(None);
    }

    let read = |entry: &'static str| match read_link(pid, entry) {
        Ok(link) => Ok(Some(link)),
        Err(e) if is_gone(&e) => Ok(None),
        Err(e) => Err(Error::io("read", proc_path(pid, entry))(e)),
    };
    let (Some((executable, executable_deleted)), Some((folder, _))) = (read("exe")?, read("cwd")?)
    else {
        return Ok(None);
    };

    // The same start time before and after: all of it was read from one process.
    if stat_or_error(pid)?
        .is_none_or(|after| after.start_ticks != before.start_ticks || after.is_dead())
    {
        return Ok(None);
    }
    Ok(Some(ProcessIdentity {
        pid,
        start_ticks: before.start_ticks,
        executable: lossy_string(&executable),
        executable_deleted,
        working_directory: lossy_string(&folder),
    }))
}

/// Checks whether a process is still the one that was seen.
pub fn presence(identity: &ProcessIdentity) -> Result<Presence, Error> {
    if !is_alive(identity)? {
        return Ok(Presence::Gone);
    }
    let Some(current) = identify(identity.pid)? else {
        // Its last threads may have given up the executable, and not yet the ports.
        let is_lingering = stat_or_error(identity.pid)?.is_some_and(|stat| stat.is_lingering());
        return Ok(if is_lingering { Presence::Same } else { Presence::Gone });
    };
    if current.start_ticks != identity.start_ticks {
        return Ok(Presence::Gone);
    }

    if current.executable != identity.executable {
        let difference =
            format!("it runs `{}` instead of `{}`", current.executable, identity.executable);
        return Ok(Presence::Changed(difference));
    }
    if current.working_directory != identity.working_directory {
        let (actual, expected) = (current.working_directory, &identity.working_directory);
        return Ok(Presence::Changed(format!("it works in `{actual}` instead of `{expected}`")));
    }
    Ok(Presence::Same)
}

/// Tells whether the process with this pid and start time is alive, whatever it runs.
pub fn is_alive(identity: &ProcessIdentity) -> Result<bool, Error> {
    Ok(stat_or_error(identity.pid)?
        .is_some_and(|stat| stat.start_ticks == identity.start_ticks && !stat.is_dead()))
}

/// Whether a process is known to have exited, or is exiting: `/proc` then shows only a part of it.
pub fn has_exited(identity: &ProcessIdentity) -> bool {
    identify(identity.pid).is_ok_and(|current| {
        current.is_none_or(|current| current.start_ticks != identity.start_ticks)
    })
}

fn stat_or_error(pid: u32) -> Result<Option<Stat>, Error> {
    read_stat(pid).map_err(Error::io("read", proc_path(pid, "stat")))
}

fn lossy_string(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// The poll interval on kernels that cannot notify us of a process's exit (before 5.3).
const POLL: Duration = Duration::from_millis(5);

/// SIGTERM or SIGKILL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopSignal {
    /// SIGTERM: a node finishes its transactions and flushes.
    Terminate,
    /// SIGKILL: only where the policy allows it.
    Kill,
}

impl StopSignal {
    const fn name(self) -> &'static str {
        match self {
            Self::Terminate => "SIGTERM",
            Self::Kill => "SIGKILL",
        }
    }

    const fn to_signal(self) -> Signal {
        match self {
            Self::Terminate => Signal::TERM,
            Self::Kill => Signal::KILL,
        }
    }
}

/// Sends a signal to exactly the process that was seen; `false` if it is gone already.
///
/// The pidfd is opened first and the identity is checked afterwards, so the signal cannot reach
/// another process that reused the pid in between.
pub fn send_signal(identity: &ProcessIdentity, signal: StopSignal) -> Result<bool, Error> {
    let Some(pid) = to_pid(identity.pid) else {
        return Err(Error::NotTheSame { pid: identity.pid, what: "it is no process id".into() });
    };
    let pidfd = match pidfd_open(pid, PidfdFlags::empty()) {
        Ok(pidfd) => Some(pidfd),
        Err(Errno::SRCH) => return Ok(false),
        Err(Errno::NOSYS) => None,
        Err(e) => return Err(signal_error(identity.pid, signal, e)),
    };

    match presence(identity)? {
        Presence::Same => {}
        Presence::Gone => return Ok(false),
        Presence::Changed(what) => return Err(Error::NotTheSame { pid: identity.pid, what }),
    }

    let result = match pidfd {
        Some(pidfd) => pidfd_send_signal(pidfd, signal.to_signal()),
        None => kill_process(pid, signal.to_signal()),
    };
    match result {
        Ok(()) => Ok(true),
        Err(Errno::SRCH) => Ok(false),
        Err(e) => Err(signal_error(identity.pid, signal, e)),
    }
}

/// Completes when the process is gone. Has no timeout.
pub fn wait_until_gone(
    identity: &ProcessIdentity,
) -> impl Future<Output = Result<(), Error>> + Send + use<> {
    let identity = identity.clone();
    async move {
        if let Some(pidfd) = open_pidfd(&identity)? {
            #[expect(
                deprecated,
                reason = "its successor is `unsafe`; an `OwnedFd` that is moved in is sound"
            )]
            let async_fd = AsyncFd::with_interest(pidfd, Interest::READABLE)
                .map_err(|e| watch_error(identity.pid, e))?;
            // Readable means exited; the check below is authoritative.
            drop(async_fd.readable().await.map_err(|e| watch_error(identity.pid, e))?);
        }

        while is_alive(&identity)? {
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    }
}

/// A pidfd, which becomes readable when the process exits; `None` if the process is gone, or the
/// kernel has no pidfds.
fn open_pidfd(identity: &ProcessIdentity) -> Result<Option<OwnedFd>, Error> {
    let Some(pid) = to_pid(identity.pid) else { return Ok(None) };
    match pidfd_open(pid, PidfdFlags::empty()) {
        Ok(pidfd) => Ok(is_alive(identity)?.then_some(pidfd)),
        Err(Errno::SRCH | Errno::NOSYS) => Ok(None),
        Err(e) => Err(signal_error(identity.pid, StopSignal::Terminate, e)),
    }
}

fn to_pid(pid: u32) -> Option<Pid> {
    i32::try_from(pid).ok().and_then(Pid::from_raw)
}

fn signal_error(pid: u32, signal: StopSignal, error: Errno) -> Error {
    Error::Signal { pid, signal: signal.name(), source: error.into() }
}

fn watch_error(pid: u32, source: io::Error) -> Error {
    Error::Io { action: "watch", path: proc_path(pid, ""), source }
}

/// Spawns a program that waits for EOF on its stdin.
#[cfg(test)]
pub(crate) fn spawn_waiting(command: &mut std::process::Command) -> std::process::Child {
    spawn_visible(command.stdin(std::process::Stdio::piped()))
}

/// Spawns a program, and returns when `/proc` shows its arguments: the kernel resumes the parent a
/// moment earlier.
#[cfg(test)]
pub(crate) fn spawn_visible(command: &mut std::process::Command) -> std::process::Child {
    let child = command.spawn().unwrap();
    let parent_arguments = arguments(std::process::id()).unwrap();
    while arguments(child.id())
        .is_ok_and(|current| current.is_empty() || current == parent_arguments)
    {
        assert!(!matches!(identify(child.id()), Ok(None)), "{command:?} has ended");
        std::thread::yield_now();
    }
    child
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::{
        cgroup::{hierarchy_mount, is_user_slice},
        *,
    };

    /// The samples have the fields of that kernel; the values are made up.
    #[test]
    fn the_formats_of_linux_3_10_are_parsed() {
        let dir = tempfile::tempdir().unwrap();
        let status = include_str!("status-linux-3.10.txt").split_once('\n').unwrap().1;
        // The kernel truncates a name to 15 bytes, also in the middle of a character.
        fs::write(dir.path().join("status"), [b"Name:\ta:\xe6\x95\n", status.as_bytes()].concat())
            .unwrap();
        let status = read_status(dir.path()).unwrap();
        assert_eq!((status.rgid, status.groups, status.umask), (990, vec![10, 990], None));
        let stat = parse_stat(
            "4242 (a b) c) S 1 4240 4240 0 -1 4202496 9 0 0 0 5 3 0 0 20 0 48 0 7001 2202009600 \
             22016 18446744073709551615 4194304 8388608 140736 140735 139637 0 0 4097 16386 \
             18446744073709551615 0 0 17 3 0 0 0 0 0 10485760 10489856 20971520 140740 140741 \
             140741 140742 0\n",
        );
        let stat = stat.unwrap();
        assert_eq!(
            (stat.parent, stat.session, stat.threads, stat.start_ticks),
            (1, 4240, 48, 7001)
        );
    }

    #[test]
    fn a_process_whose_main_thread_has_ended_is_still_there() {
        let script = "import ctypes, sys, threading\n\
            threading.Thread(target=sys.stdin.read).start()\n\
            ctypes.CDLL(None).pthread_exit(None)";
        let mut child = spawn_waiting(Command::new("python3").args(["-c", script]));
        let deadline = std::time::Instant::now() + Duration::from_secs(60);
        while read_stat(child.id()).unwrap().unwrap().state != 'Z' {
            assert!(std::time::Instant::now() < deadline, "its main thread continues");
            std::thread::yield_now();
        }
        let seen = identify(child.id()).unwrap().expect("its other thread has the executable");
        assert_eq!((is_alive(&seen).unwrap(), presence(&seen).unwrap()), (true, Presence::Same));
        assert!(arguments(child.id()).unwrap().contains(&"-c".to_owned()));
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(!is_alive(&seen).unwrap());
    }

    #[test]
    fn stat_is_read_whatever_the_name_is() {
        // Fields 25 to 52, which Linux has had since 3.5.
        let rest = "18446744073709551615 1 1 0 0 0 0 0 4096 0 18446744073709551615 0 0 17 0 0 0 0 \
                    0 0 0 0 0 0 0 0 0 0";
        let text = "42 (a) (b) c) S 7 42 41 0 -1 4194560 1 2 3 4 5 6 7 8 20 0 1 0 98765 1 2";
        let stat = parse_stat(&format!("{text} {rest}")).unwrap();
        assert_eq!((stat.pid, stat.state, stat.parent, stat.start_ticks), (42, 'S', 7, 98765));
        assert_eq!(stat.session, 41);
        let leaving = "8 (node) X 0 -1 -1 0 -1 4194560 1 2 3 4 5 6 7 8 20 0 0 0 98765 0 0";
        let leaving = parse_stat(&format!("{leaving} {rest}")).unwrap();
        assert!(leaving.is_dead() && leaving.start_ticks == 98765);
        for bad in ["", "42", "42 (x", "42 (x) S", "42 (x) S 7 1 1"] {
            assert_eq!(parse_stat(bad), None, "{bad}");
        }
    }

    #[test]
    fn the_proc_files_of_the_current_process_are_read() {
        let own = read_stat(std::process::id()).unwrap().unwrap();
        assert!(own.start_ticks > 0 && !own.is_dead());
        assert!(pids().unwrap().contains(&own.pid));
        assert!(!arguments(own.pid).unwrap().is_empty());
        assert!(status(own.pid).unwrap().umask.is_some());
        assert!(!boot_id().unwrap().is_empty());
        assert_eq!(read_stat(u32::MAX - 1).unwrap(), None);
    }

    #[test]
    fn another_process_with_the_same_pid_is_not_taken_for_it() {
        let own = identify(std::process::id()).unwrap().unwrap();
        assert_eq!(presence(&own).unwrap(), Presence::Same);
        let earlier = ProcessIdentity { start_ticks: own.start_ticks - 1, ..own.clone() };
        assert_eq!(presence(&earlier).unwrap(), Presence::Gone);
        let other = ProcessIdentity { executable: "/bin/other".into(), ..own.clone() };
        assert!(matches!(presence(&other).unwrap(), Presence::Changed(_)));
        let moved = ProcessIdentity { working_directory: "/else".into(), ..own };
        assert!(matches!(presence(&moved).unwrap(), Presence::Changed(_)));
    }

    #[test]
    fn a_zombie_is_gone() {
        let mut child = spawn_waiting(&mut Command::new("cat"));
        let seen = identify(child.id()).unwrap().unwrap();
        child.kill().unwrap();
        let deadline = std::time::Instant::now() + Duration::from_secs(60);
        while presence(&seen).unwrap() != Presence::Gone {
            assert!(std::time::Instant::now() < deadline, "{seen:?}");
            std::thread::yield_now();
        }
        assert!(stat_or_error(child.id()).unwrap().is_some(), "it is still to be reaped");
        child.wait().unwrap();
    }

    #[tokio::test]
    async fn a_process_is_ended_and_its_end_is_noticed() {
        let mut child = spawn_waiting(&mut Command::new("cat"));
        let seen = identify(child.id()).unwrap().unwrap();
        let gone = wait_until_gone(&seen);
        assert!(send_signal(&seen, StopSignal::Terminate).unwrap());
        tokio::time::timeout(Duration::from_secs(60), gone).await.unwrap().unwrap();
        child.wait().unwrap();
        assert!(!send_signal(&seen, StopSignal::Terminate).unwrap());
    }

    #[test]
    fn a_reused_pid_is_spared() {
        let mut child = spawn_waiting(&mut Command::new("cat"));
        let seen = identify(child.id()).unwrap().unwrap();
        // What the ledger would hold if the pid had belonged to an earlier process.
        let earlier = ProcessIdentity { start_ticks: seen.start_ticks - 5, ..seen.clone() };
        assert!(!send_signal(&earlier, StopSignal::Kill).unwrap());
        let other = ProcessIdentity { executable: "/srv/server/node".into(), ..seen.clone() };
        assert!(matches!(send_signal(&other, StopSignal::Kill), Err(Error::NotTheSame { .. })));
        assert!(is_alive(&seen).unwrap(), "it was not touched");
        child.kill().unwrap();
        child.wait().unwrap();
    }

    #[test]
    fn the_service_of_a_process_is_found_in_both_versions() {
        let v2 = "0::/system.slice/ddbcontroller.service\n";
        assert_eq!(service_name(v2), Some("ddbcontroller.service"));
        let v1 = "3:cpu,cpuacct:/x\n1:name=systemd:/system.slice/ddbagent.service/sub\n0::/\n";
        assert_eq!(service_name(v1), Some("ddbagent.service"));
        assert_eq!(service_name("0::/user.slice/user-0.slice/session-3.scope\n"), None);
        assert_eq!(service_name(""), None);
    }

    #[test]
    fn a_group_holds_what_is_in_it_and_below() {
        let group = "/system.slice/ddbagent.service";
        for (text, inside) in [
            ("0::/system.slice/ddbagent.service\n", true),
            ("4:cpu:/x\n1:name=systemd:/system.slice/ddbagent.service/nodes\n", true),
            ("0::/system.slice/ddbagent.service2\n", false),
            ("0::/user.slice/session-3.scope\n", false),
        ] {
            assert_eq!(is_within(text, group), inside, "{text}");
        }
        assert!(is_within("0::/\n", "/"));
    }

    #[test]
    fn a_node_that_was_started_by_hand_does_not_go_back_into_a_login_session() {
        assert!(is_user_slice("0::/user.slice/user-1000.slice/session-3.scope"));
        assert!(is_user_slice("1:name=systemd:/user.slice/user-1000.slice/session-3.scope"));
        assert!(!is_user_slice("1:name=systemd:/system.slice/ddbagent.service"));
    }

    #[test]
    fn hierarchies_are_found_by_controller() {
        let mounts = "24 1 0:20 / /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu,cpuacct\n\
                      25 1 0:21 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n\
                      26 1 0:22 / /sys/fs/cgroup/systemd rw - cgroup cgroup rw,name=systemd\n\
                      27 1 0:23 / /my\\040groups rw shared:4 - cgroup cgroup rw,pids\n";
        let mounts = &crate::files::volumes::parse_mountinfo(mounts);
        assert_eq!(hierarchy_mount(mounts, "pids").unwrap(), Path::new("/my groups"));
        let at = |controllers| hierarchy_mount(mounts, controllers).unwrap();
        assert_eq!(at(""), Path::new("/sys/fs/cgroup/unified"));
        assert_eq!(at("cpu,cpuacct"), Path::new("/sys/fs/cgroup/cpu"));
        assert_eq!(at("name=systemd"), Path::new("/sys/fs/cgroup/systemd"));
        assert_eq!(hierarchy_mount(mounts, "memory"), None);
    }

    #[test]
    fn the_boot_id_is_stable_while_the_machine_runs() {
        use grayfin_proto::util::boot::boot_id;
        let life = boot_id().unwrap();
        assert_eq!(life, boot_id().unwrap());
        assert!(life.len() > 36 + 1, "{life}");
    }
}
