//! The child process of a turn, and signal forwarding to it.

use std::{
    ffi::OsString,
    fs::{self, File},
    future::poll_fn,
    io,
    os::unix::process::ExitStatusExt,
    task::Poll,
    time::Duration,
};

use grayfin_coordinator_core::advice::turns::ToolExit;
use procfs_core::{
    FromRead,
    process::{Stat, Status},
};
use rustix::{
    process::{Pid, Signal, getpgrp, kill_process, kill_process_group},
    termios::tcgetpgrp,
};
use tokio::{
    process::{Child, Command},
    signal::unix::{self, SignalKind},
    time::timeout,
};

/// A terminal signals both processes simultaneously, and the command may exit before our own signal
/// is read.
const SIGNAL_GRACE: Duration = Duration::from_millis(100);

/// The signals that would terminate this process while the command keeps running.
pub(super) struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    /// Installs no handler for signals that are ignored, as under `nohup`, so that the command
    /// inherits that disposition.
    pub(super) fn new() -> io::Result<Self> {
        let ignored_mask = Status::from_file("/proc/self/status").map_or(0, |status| status.sigign);
        let handlers = [Signal::INT, Signal::QUIT, Signal::TERM, Signal::HUP]
            .into_iter()
            .filter(|signal| ignored_mask & (1 << (signal.as_raw() - 1)) == 0)
            .map(|signal| Ok((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?)));
        handlers.collect::<io::Result<_>>().map(Self)
    }

    pub(super) async fn next(&mut self) -> Signal {
        poll_fn(|context| {
            let received = self.0.iter_mut().find_map(|(signal, stream)| {
                stream.poll_recv(context).is_ready().then_some(*signal)
            });
            received.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// A running command.
pub(super) struct Process {
    child: Child,
    /// The controlling terminal. With one, the command shares our process group: so it can prompt
    /// for a password, and Ctrl-C and Ctrl-Z reach both of us. Without one, it leads a group
    /// of its own.
    terminal: Option<File>,
}

impl Process {
    pub(super) fn spawn(program: &OsString, arguments: &[OsString]) -> io::Result<Self> {
        let terminal = File::open("/dev/tty").ok();
        let mut command = Command::new(program);
        if terminal.is_none() {
            command.process_group(0);
        }
        Ok(Self { child: command.args(arguments).spawn()?, terminal })
    }

    /// Waits for the exit, forwarding signals. Returns how the command ended, and the exit code
    /// that a shell would give.
    pub(super) async fn wait(mut self, signals: &mut Signals) -> io::Result<(ToolExit, u8)> {
        let mut signalled = false;
        let status = loop {
            tokio::select! {
                status = self.child.wait() => break status?,
                signal = signals.next() => {
                    signalled = true;
                    self.forward(signal);
                }
            }
        };

        signalled |= status.signal().is_some();
        signalled |= timeout(SIGNAL_GRACE, signals.next()).await.is_ok();
        let code = status.code().or_else(|| Some(128 + status.signal()?));
        let code = code.and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX);
        Ok((if signalled { ToolExit::Signalled } else { ToolExit::Code(code) }, code))
    }

    /// Forwards a signal to the command and its descendants. Errors are ignored: a process may have
    /// just exited, or run as another user. The turn stays taken in any case.
    fn forward(&self, signal: Signal) {
        let Some(pid) = self.child.id().and_then(|pid| Pid::from_raw(pid.cast_signed())) else {
            return;
        };
        let Some(terminal) = &self.terminal else {
            kill_process_group(pid, signal).ok();
            return;
        };

        // The terminal has already sent keyboard signals to the whole foreground group. Many tools
        // take a second Ctrl-C as a forced stop.
        let is_from_keyboard = [Signal::INT, Signal::QUIT].contains(&signal);
        if is_from_keyboard && tcgetpgrp(terminal) == Ok(getpgrp()) {
            return;
        }

        // The shared group may also hold the script that called us, and the rest of a pipeline.
        for member in descendants_in_group(pid, getpgrp()) {
            kill_process(member, signal).ok();
        }
    }
}

/// Returns a process and those of its descendants that are in a process group, parents first.
fn descendants_in_group(root: Pid, group: Pid) -> Vec<Pid> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let members: Vec<(Pid, Pid)> = entries
        .filter_map(|entry| {
            let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
            let stat = Stat::from_file(entry.path().join("stat")).ok()?;
            (stat.pgrp == group.as_raw_pid()).then_some((pid, Pid::from_raw(stat.ppid)?))
        })
        .collect();

    let mut pids = vec![root];
    let mut next = 0;
    while let Some(parent) = pids.get(next).copied() {
        let children = members.iter().filter(|(pid, ppid)| *ppid == parent && *pid != root);
        pids.extend(children.map(|(pid, _)| *pid));
        next += 1;
    }
    pids
}
