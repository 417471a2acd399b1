//! Starts programs isolated from the host agent.
//!
//! A node that we start must survive us, and must not inherit our session, limits, umask or cgroup:
//! it passes all of them on to what it starts. A script that we run must be killed together with
//! everything it started. Both need work between fork and exec, which safe Rust does not offer. So
//! the host agent's own executable is started again as a small single-threaded launcher, which does
//! this work and then execs or supervises the program.

use std::{
    fs,
    io::{self, Read, Write},
    os::{
        fd::AsFd,
        unix::process::{CommandExt, ExitStatusExt},
    },
    path::{Path, PathBuf},
    process::{Command, ExitCode, ExitStatus, Stdio},
    time::{Duration, Instant},
};

use rustix::{
    fs::Mode,
    io::Errno,
    process::{Gid, Resource, Rlimit, Uid, WaitOptions},
};
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    process::Child,
};

use crate::{
    files::DirHandle,
    process::{
        self, Error, Owner, ProcessSession, environment::Environment, identify,
        installation::with_descendants, scheduling::Scheduling,
    },
};

/// First argument that makes the executable a launcher.
pub const LAUNCH: &str = "launch";

/// First argument of the stage that execs the program.
pub const BECOME: &str = "become";

/// The file next to `output` that gets a detached program's exit status, if it exits soon.
fn exit_status_file(output: &Path) -> PathBuf {
    output.with_extension("end")
}

/// Whether the program that was started with this output file has exited with an error.
pub fn exited_with_error(output: &Path) -> bool {
    fs::read_to_string(exit_status_file(output)).is_ok_and(|status| status != "exit 0")
}

/// The size limit of a launch request: the kernel limits an environment to 2 MiB.
const REQUEST_BYTES_MAX: usize = 4 << 20;

/// What is run, and as whom.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Program {
    /// The program and its arguments; a bare name is searched in the environment's `PATH`.
    pub arguments: Vec<String>,
    /// Its working directory.
    pub folder: PathBuf,
    /// Enters that directory before the user is changed, who may be unable to reach it.
    #[serde(default)]
    pub enters_folder_first: bool,
    /// Its whole environment.
    pub environment: Environment,
    /// The user to run as; `None` for ourselves.
    pub owner: Option<Owner>,
    /// File mode mask.
    pub umask: Option<u32>,
    /// Limits by the names of `/proc/PID/limits`: soft and hard, none for unlimited.
    pub limits: Vec<(String, Option<u64>, Option<u64>)>,
    /// `cgroup.procs` files to be joined.
    pub joins: Vec<PathBuf>,
    /// `None` for our own.
    pub scheduling: Option<Scheduling>,
}

impl Program {
    /// A program with an empty environment, as ourselves.
    pub fn new(arguments: &[String], folder: &Path) -> Self {
        Self {
            arguments: arguments.to_vec(),
            folder: folder.to_path_buf(),
            enters_folder_first: false,
            environment: Environment::default(),
            owner: None,
            umask: None,
            limits: Vec::new(),
            joins: Vec::new(),
            scheduling: None,
        }
    }

    /// Sets an environment variable, replacing an earlier value.
    #[must_use]
    pub fn with_env(mut self, name: &str, value: &str) -> Self {
        self.environment.set(name, value.into());
        self
    }

    /// The command as a person would type it.
    pub fn display(&self) -> String {
        self.arguments.join(" ")
    }
}

/// A request to a launcher: one line of JSON on its standard input.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LaunchRequest {
    pub(crate) program: Program,
    pub(crate) manner: LaunchMode,
}

/// Whether the launched program is detached or supervised.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum LaunchMode {
    /// It runs on its own; its output goes to this file.
    Detached {
        /// The file, appended to.
        output: PathBuf,
    },
    /// It is a helper: it gets this input, and is killed with all its children when our end of the
    /// launcher's stdin is closed.
    Supervised {
        /// Written to its stdin, which stays open afterwards.
        input: String,
        /// The grace period for processes that it leaves running, before they are killed.
        patience: Duration,
    },
}

/// Starts launchers.
#[derive(Debug, Clone)]
pub struct Launcher {
    program: PathBuf,
}

impl Default for Launcher {
    /// The running executable itself, also when its file was replaced meanwhile.
    fn default() -> Self {
        Self { program: PathBuf::from("/proc/self/exe") }
    }
}

impl Launcher {
    /// Uses another executable whose `main` calls [`entry`] first.
    pub fn from_executable(program: &Path) -> Self {
        Self { program: program.to_path_buf() }
    }

    /// Starts a detached program and returns its pid. Its output goes to `output`.
    pub async fn start(&self, program: &Program, output: &Path) -> Result<u32, Error> {
        self.prepare()?.start(program, output).await
    }

    /// Spawns a launcher that waits for its request. It exits without one if we exit first, so its
    /// session can be recorded before the request is sent.
    pub fn prepare(&self) -> Result<IdleLauncher, Error> {
        Ok(IdleLauncher { child: self.spawn_process(&[])? })
    }

    /// Spawns a launcher and sends it its request. Its standard input stays open.
    pub(crate) async fn spawn(
        &self,
        request: &LaunchRequest,
        environment: &[(&str, &str)],
    ) -> Result<Child, Error> {
        let mut child = self.spawn_process(environment)?;
        send_request(&mut child, request).await?;
        Ok(child)
    }

    fn spawn_process(&self, environment: &[(&str, &str)]) -> Result<Child, Error> {
        let mut command = tokio::process::Command::new(&self.program);
        command
            .arg0("grayfin-agent")
            .arg(LAUNCH)
            .current_dir("/")
            .env_clear()
            .envs(environment.iter().copied())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let program = self.program.display().to_string();
        command.spawn().map_err(|source| Error::Run { program, source })
    }
}

/// A spawned launcher that waits for its request.
#[derive(Debug)]
pub struct IdleLauncher {
    child: Child,
}

impl IdleLauncher {
    /// The session that will contain every process started by its request.
    pub fn session(&self) -> Result<ProcessSession, Error> {
        let pid = self.child.id();
        pid.map_or_else(
            || Err(Error::Unknown("the launcher has ended".to_owned())),
            ProcessSession::for_leader,
        )
    }

    /// Starts a detached program and returns its pid. Its output goes to `output`.
    pub async fn start(mut self, program: &Program, output: &Path) -> Result<u32, Error> {
        // The previous program's exit status says nothing about this one.
        drop(fs::remove_file(exit_status_file(output)));
        let manner = LaunchMode::Detached { output: output.to_path_buf() };
        send_request(&mut self.child, &LaunchRequest { program: program.clone(), manner }).await?;
        drop(self.child.stdin.take());

        let name = program.display();
        let run_error = |source| Error::Run { program: name.clone(), source };
        let mut response = String::new();
        if let Some(stdout) = self.child.stdout.take() {
            BufReader::new(stdout.take(4096)).read_line(&mut response).await.map_err(run_error)?;
        }
        if let Ok(pid) = response.trim().parse() {
            // The launcher stays for a moment, to see whether the program exits.
            return Ok(pid);
        }

        let mut error_output = String::new();
        if let Some(stderr) = self.child.stderr.take() {
            stderr.take(4096).read_to_string(&mut error_output).await.map_err(run_error)?;
        }
        let status = self.child.wait().await.map_err(run_error)?;
        Err(Error::Failed { program: name, status: status.to_string(), output: error_output })
    }
}

async fn send_request(child: &mut Child, request: &LaunchRequest) -> Result<(), Error> {
    let name = request.program.display();
    let run_error = |source| Error::Run { program: name.clone(), source };
    let mut line = serde_json::to_vec(request).map_err(|e| run_error(e.into()))?;
    line.push(b'\n');
    if let Some(input) = &mut child.stdin {
        input.write_all(&line).await.map_err(run_error)?;
        input.flush().await.map_err(run_error)?;
    }
    Ok(())
}

// The launcher process, between the host agent and what it starts.
//
// It is single-threaded until it starts the requested program (a supervisor then has a second
// thread that waits for EOF on its input), because user, group and limits are per-thread properties
// in Linux. It never prints its request: an environment can hold secrets.

/// Exit code of a launcher that could not do what it was asked for; shells use it for "not found".
const FAILED: u8 = 127;

/// How long exec is retried on `ETXTBSY`: somebody is writing the file, or did so a moment ago.
const BUSY_MAX: Duration = Duration::from_secs(10);

/// How long a detached program is watched for an exit: start scripts take a moment.
const WATCH_MAX: Duration = Duration::from_secs(30);

/// The delay between exec retries, and between polls for an exit.
const BUSY_PAUSE: Duration = Duration::from_millis(10);

/// Call this first in `main`, before any thread is started. Returns the exit code if this process
/// is a launcher, none if it is the host agent.
pub fn entry() -> Option<ExitCode> {
    let stage = std::env::args_os().nth(1)?;
    let result = match stage.to_str()? {
        LAUNCH => launch(),
        BECOME => exec_program(),
        _ => return None,
    };
    Some(match result {
        Ok(code) => code,
        Err(e) => {
            // Standard error is a pipe to the host agent, or the program's output file.
            drop(writeln!(io::stderr(), "{e}"));
            ExitCode::from(FAILED)
        }
    })
}

/// The launcher process: reads a request from stdin, and runs its program in a new session.
fn launch() -> io::Result<ExitCode> {
    let line = read_line()?;
    let request: LaunchRequest = serde_json::from_slice(&line)?;
    new_session();

    match request.manner {
        LaunchMode::Detached { output } => {
            let open_append =
                |path: &Path| fs::OpenOptions::new().append(true).create(true).open(path);
            // A full disk must not keep a node from starting: its output is thrown away then.
            let file = open_append(&output).or_else(|_| open_append("/dev/null".as_ref()))?;
            let mut child = exec_stage_command().stdout(file.try_clone()?).stderr(file).spawn()?;
            if let Some(mut input) = child.stdin.take() {
                input.write_all(&line)?;
            }

            // The host agent waits only for the pid, so an early exit is reported in a file.
            writeln!(io::stdout(), "{}", child.id())?;
            if let Some(status) = wait_for_exit(&mut child)? {
                fs::write(exit_status_file(&output), format_status(status))?;
            }
            Ok(ExitCode::SUCCESS)
        }
        LaunchMode::Supervised { input, patience } => supervise(&line, &input, patience),
    }
}

/// The command for the stage that reads the request and execs the program.
fn exec_stage_command() -> Command {
    let mut stage = Command::new("/proc/self/exe");
    stage.arg0("grayfin-agent").arg(BECOME).stdin(Stdio::piped());
    stage
}

/// Makes this process the leader of a new session: signals to the host agent's process group or
/// terminal do not reach it.
fn new_session() {
    match rustix::process::setsid() {
        // An error means that it is a leader already.
        Ok(_) | Err(_) => {}
    }
}

/// Runs the program, then kills all its descendants. On EOF of our input, it is killed immediately.
fn supervise(line: &[u8], input: &str, patience: Duration) -> io::Result<ExitCode> {
    // Orphans of the program become our children, whatever sessions and groups they create.
    rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
    let mut child =
        exec_stage_command().stderr(io::stdout().as_fd().try_clone_to_owned()?).spawn()?;
    let mut pipe = child.stdin.take();
    if let Some(pipe) = &mut pipe {
        // Ignore write errors: the program may exit without reading its input.
        drop(pipe.write_all(line).and_then(|()| pipe.write_all(input.as_bytes())));
    }

    std::thread::spawn(|| {
        // The host agent sends nothing more; EOF means that it is gone or wants us to exit.
        drop(io::copy(&mut io::stdin(), &mut io::sink()));
        signal_descendants(process::StopSignal::Kill);
    });
    let status = child.wait()?;
    drop(pipe);

    if !patience.is_zero() {
        terminate_gracefully(patience);
    }
    kill_descendants();
    writeln!(io::stderr(), "{}", format_status(status))?;
    Ok(ExitCode::SUCCESS)
}

/// Waits a bounded time for a program to exit. Only its parent gets the exit status.
#[expect(clippy::disallowed_methods, reason = "nothing else runs in this process")]
fn wait_for_exit(child: &mut std::process::Child) -> io::Result<Option<ExitStatus>> {
    let deadline = Instant::now() + WATCH_MAX;
    loop {
        let status = child.try_wait()?;
        if status.is_some() || Instant::now() >= deadline {
            return Ok(status);
        }
        std::thread::sleep(BUSY_PAUSE);
    }
}

/// `exit N` or `signal N`: what [`crate::process::helper`] reads.
fn format_status(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit {code}"),
        (None, Some(signal)) => format!("signal {signal}"),
        (None, None) => "unknown".to_owned(),
    }
}

/// Sends SIGTERM once to all remaining descendants, and waits up to `patience` for them to exit.
#[expect(clippy::disallowed_methods, reason = "nothing else runs in this process")]
fn terminate_gracefully(patience: Duration) {
    let deadline = Instant::now() + patience;
    signal_descendants(process::StopSignal::Terminate);
    while Instant::now() < deadline {
        match rustix::process::wait(WaitOptions::NOHANG) {
            Ok(None) => std::thread::sleep(BUSY_PAUSE),
            Ok(Some(_)) | Err(Errno::INTR) => {}
            Err(_) => return,
        }
    }
}

/// Kills until this process has no children left. Every orphaned descendant becomes our child, so
/// no children means no descendants.
fn kill_descendants() {
    loop {
        signal_descendants(process::StopSignal::Kill);
        match rustix::process::wait(WaitOptions::empty()) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(_) => return,
        }
    }
}

fn signal_descendants(signal: process::StopSignal) {
    let pids = process::pids().unwrap_or_default().into_iter();
    let stats: Vec<_> = pids.filter_map(|pid| process::read_stat(pid).ok().flatten()).collect();
    for pid in with_descendants(&stats, vec![std::process::id()]).into_iter().skip(1) {
        if let Ok(Some(identity)) = identify(pid) {
            // One that exited or changed meanwhile is handled in the next round.
            drop(process::send_signal(&identity, signal));
        }
    }
}

/// Applies the program's cgroups, scheduling, limits, umask and user, then execs it. Only the program
/// gets its environment: this process may be root's.
fn exec_program() -> io::Result<ExitCode> {
    let request: LaunchRequest = serde_json::from_slice(&read_line()?)?;
    let program = request.program;

    for file in &program.joins {
        // A group that vanished meanwhile is no reason not to start.
        drop(fs::write(file, std::process::id().to_string()));
    }
    if let Some(scheduling) = &program.scheduling {
        scheduling.apply_to_self();
    }
    set_limits(&program)?;
    if let Some(mask) = program.umask {
        rustix::process::umask(Mode::from_raw_mode(mask & 0o777));
    }
    if program.enters_folder_first {
        DirHandle::enter(&program.folder)?;
    }
    set_owner(&program)?;

    let Some((name, arguments)) = program.arguments.split_first() else {
        return Err(io::Error::other("no program was given"));
    };
    let mut command = Command::new(name);
    command.args(arguments).env_clear().envs(program.environment.0);
    if !program.enters_folder_first {
        command.current_dir(&program.folder);
    }
    let error = exec_with_retry(&mut command);
    Err(io::Error::new(error.kind(), format!("start `{name}`: {error}")))
}

/// Execs a program; returns only the error. Retries while the file is open for writing (`ETXTBSY`).
/// A site's script may just be getting saved, and a child that its writer forked meanwhile holds
/// the file open until it execs: both are transient.
#[expect(clippy::disallowed_methods, reason = "nothing else runs in this process")]
fn exec_with_retry(command: &mut Command) -> io::Error {
    let deadline = Instant::now() + BUSY_MAX;
    loop {
        let error = command.exec();
        if error.kind() != io::ErrorKind::ExecutableFileBusy || Instant::now() >= deadline {
            return error;
        }
        std::thread::sleep(BUSY_PAUSE);
    }
}

fn set_limits(program: &Program) -> io::Result<()> {
    for (name, soft, hard) in &program.limits {
        let Some(resource) = rlimit_by_name(name) else { continue };
        let limit = Rlimit { current: *soft, maximum: *hard };
        match rustix::process::setrlimit(resource, limit) {
            // Without the right to raise it, the limit stays as it is; the node says so if it
            // minds.
            Ok(()) | Err(Errno::PERM) => {}
            Err(e) => return Err(e.into()),
        }
    }
    Ok(())
}

/// Finds a limit by its name in `/proc/PID/limits`.
pub(crate) fn rlimit_by_name(name: &str) -> Option<Resource> {
    Some(match name {
        "Max cpu time" => Resource::Cpu,
        "Max file size" => Resource::Fsize,
        "Max data size" => Resource::Data,
        "Max stack size" => Resource::Stack,
        "Max core file size" => Resource::Core,
        "Max resident set" => Resource::Rss,
        "Max processes" => Resource::Nproc,
        "Max open files" => Resource::Nofile,
        "Max locked memory" => Resource::Memlock,
        "Max address space" => Resource::As,
        "Max file locks" => Resource::Locks,
        "Max pending signals" => Resource::Sigpending,
        "Max msgqueue size" => Resource::Msgqueue,
        "Max nice priority" => Resource::Nice,
        "Max realtime priority" => Resource::Rtprio,
        "Max realtime timeout" => Resource::Rttime,
        _ => return None,
    })
}

fn set_owner(program: &Program) -> io::Result<()> {
    let Some(owner) = &program.owner else { return Ok(()) };
    if rustix::process::getuid().as_raw() == owner.uid && owner.uid != 0 {
        return Ok(());
    }
    let groups: Vec<Gid> = owner.groups.iter().map(|g| Gid::from_raw(*g)).collect();
    rustix::thread::set_thread_groups(&groups)?;
    rustix::thread::set_thread_gid(Gid::from_raw(owner.gid))?;
    rustix::thread::set_thread_uid(Uid::from_raw(owner.uid))?;
    Ok(())
}

/// Reads one line from standard input, byte by byte: what follows belongs to the program.
fn read_line() -> io::Result<Vec<u8>> {
    let mut input = fs::File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut line = Vec::new();
    let mut byte = [0];
    while line.len() < REQUEST_BYTES_MAX {
        if input.read(&mut byte)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        line.push(byte[0]);
        if byte == *b"\n" {
            return Ok(line);
        }
    }
    Err(io::Error::other("the order is too long"))
}
