//! Runs the site's scripts so that none of their processes outlives the call.
//!
//! Each runs in its own session under a supervisor that is the subreaper of all its orphans (S8).
//! Everything it starts carries a mark in its environment, and lives in a dedicated cgroup where
//! one can be created. So a restarted host agent finds and kills what an earlier one left, even if
//! the supervisor was killed too.

use std::{path::Path, time::Duration};

use data_encoding::HEXLOWER;
use grayfin_proto::util::sha256::Sha256;
use grayfin_types::{
    rule::check_rule,
    text::{millis, quoted},
};
use tokio::{io::AsyncReadExt, time::Instant};

use crate::{
    files::decode_lines,
    process::{
        self, Error, identify,
        launch::{LaunchMode, LaunchRequest, Launcher, Program},
    },
};

/// How many characters from the end of a program's output are reported.
const TAIL_CHARS: usize = 300;
/// The variable that marks everything a helper starts.
const MARK: &str = "GRAYFIN_HELPER";

/// A script's output is truncated to its head and its tail.
const HEAD_BYTES_MAX: usize = 16 << 10;
/// The tail shows how the script went.
const TAIL_BYTES_MAX: usize = 48 << 10;

/// How long killed processes may take to be gone: they only have to be scheduled once, unless the
/// kernel holds them in a disk's queue.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(10);

/// Identifies the helpers of one host agent for one installation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Scope(String);

impl Scope {
    /// The scope of a state directory and a cluster.
    pub fn new(state_dir: &Path, cluster: &str) -> Self {
        let mut hasher = Sha256::new();
        hasher.update(state_dir.as_os_str().as_encoded_bytes());
        hasher.update([0]);
        hasher.update(cluster);
        let digest = HEXLOWER.encode(&hasher.finalize());
        Self(digest.chars().take(16).collect())
    }

    fn cgroup_name(&self) -> String {
        format!("grayfin-helper-{}", self.0)
    }
}

/// A script's exit status and output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HelperOutcome {
    /// `exit 0`, `exit 1`, `signal 9`.
    pub status: String,
    /// Its output, without colours; the middle is omitted if it is too long.
    pub output: String,
}

impl HelperOutcome {
    /// Whether it exited with code 0.
    pub fn succeeded(&self) -> bool {
        self.status == "exit 0"
    }

    /// Whether a signal ended it.
    pub fn was_signalled(&self) -> bool {
        self.status.starts_with("signal ")
    }

    /// The end of its output, on one line.
    pub fn output_tail(&self) -> String {
        one_line_tail(&self.output)
    }
}

/// Runs helpers.
#[derive(Debug, Clone)]
pub struct Helper {
    launcher: Launcher,
    scope: Scope,
    /// The grace period for processes that a script leaves running; by default they are killed
    /// immediately.
    pub patience: Duration,
}

/// Reads a supervisor's `stdout` into `output` and its `stderr` into `status`, until both close.
async fn read_until_closed(
    stdout: &mut tokio::process::ChildStdout,
    stderr: &mut tokio::process::ChildStderr,
    output: &mut TruncatedOutput,
    status: &mut Vec<u8>,
) -> std::io::Result<()> {
    let mut out_buffer = vec![0; 8192];
    let mut err_buffer = vec![0; 1024];
    let (mut out_open, mut err_open) = (true, true);
    while out_open || err_open {
        tokio::select! {
            count = stdout.read(&mut out_buffer), if out_open => {
                let count = count?;
                out_open = count > 0;
                output.push(out_buffer.get(..count).unwrap_or_default());
            }
            count = stderr.read(&mut err_buffer), if err_open => {
                let count = count?;
                err_open = count > 0;
                status.extend_from_slice(err_buffer.get(..count).unwrap_or_default());
                status.truncate(4096);
            }
        }
    }
    Ok(())
}

impl Helper {
    pub fn new(launcher: Launcher, scope: Scope) -> Self {
        Self { launcher, scope, patience: Duration::ZERO }
    }

    /// Runs a script with `input` on its stdin. Stdin stays open after that: an unexpected prompt
    /// blocks until the timeout, and is not answered by accident.
    ///
    /// However this returns, no process that the script started is left, or the error lists them.
    /// If the future is dropped the same happens a moment later; call [`Self::sweep`] to be
    /// sure.
    pub async fn run(
        &self,
        program: &Program,
        input: &str,
        timeout: Duration,
    ) -> Result<HelperOutcome, Error> {
        self.sweep(&program.display()).await?;
        let cgroup = process::HelperCgroup::create(&self.scope.cgroup_name());
        let mut marked_program = program.clone().with_env(MARK, &self.scope.0);
        marked_program.joins.extend(cgroup.as_ref().map(process::HelperCgroup::procs_file));
        let mode = LaunchMode::Supervised { input: input.to_owned(), patience: self.patience };
        let request = LaunchRequest { program: marked_program, manner: mode };

        let outcome = self.supervise(&request, timeout).await;
        self.sweep(&program.display()).await?;
        if let Some(cgroup) = cgroup {
            cgroup.remove();
        }
        outcome
    }

    /// Runs the request under a supervisor process. The supervisor's stdout carries the program's
    /// output, and its stderr the program's exit status.
    async fn supervise(
        &self,
        request: &LaunchRequest,
        timeout: Duration,
    ) -> Result<HelperOutcome, Error> {
        let name = request.program.display();
        let run_error = |source| Error::Run { program: name.clone(), source };
        let deadline = Instant::now() + timeout;
        let mut child = self.launcher.spawn(request, &[(MARK, self.scope.0.as_str())]).await?;
        let keepalive = child.stdin.take();
        let (Some(mut stdout), Some(mut stderr)) = (child.stdout.take(), child.stderr.take())
        else {
            return Err(run_error(std::io::ErrorKind::BrokenPipe.into()));
        };

        let mut captured_output = TruncatedOutput::default();
        let mut status = Vec::new();
        let read_until_exit = async {
            read_until_closed(&mut stdout, &mut stderr, &mut captured_output, &mut status).await?;
            child.wait().await
        };
        let result = tokio::time::timeout_at(deadline, read_until_exit).await;
        // The supervisor kills everything when this pipe closes, if it has not done so already.
        drop(keepalive);

        let Ok(exit) = result else {
            // The caller's sweep kills the supervisor if it does not exit on its own.
            drop(tokio::time::timeout(SWEEP_TIMEOUT, child.wait()).await);
            let limit_ms = millis(timeout);
            let output = one_line_tail(&captured_output.text());
            return Err(Error::Timeout { program: name, limit_ms, output });
        };
        exit.map_err(run_error)?;

        let status = String::from_utf8_lossy(&status).trim().to_owned();
        let output = captured_output.text();
        let is_exit_status = status.starts_with("exit ") || status.starts_with("signal ");
        if is_exit_status {
            return Ok(HelperOutcome { status, output });
        }
        Err(Error::Failed { program: name, status, output })
    }

    /// Kills every process that helpers of this scope have left, in this or an earlier run of the
    /// host agent. `program` names the program in the error. Returns how many were killed.
    pub async fn sweep(&self, program: &str) -> Result<usize, Error> {
        let deadline = Instant::now() + SWEEP_TIMEOUT;
        let mut kill_count = 0;
        loop {
            let leftovers = self.leftover_processes();
            if check_rule("no-helper-left", leftovers.is_empty()) {
                return Ok(kill_count);
            }
            if Instant::now() >= deadline {
                let pids = leftovers.iter().map(|identity| identity.pid).collect();
                return Err(Error::NotEmptied { program: program.to_owned(), pids });
            }

            if let Some(group) = process::HelperCgroup::find_existing(&self.scope.cgroup_name()) {
                group.kill();
            }
            for identity in &leftovers {
                if matches!(process::send_signal(identity, process::StopSignal::Kill), Ok(true)) {
                    kill_count += 1;
                }
            }

            let wait_for_exits = async {
                for identity in &leftovers {
                    process::wait_until_gone(identity).await?;
                }
                Ok::<(), Error>(())
            };
            if let Ok(result) = tokio::time::timeout_at(deadline, wait_for_exits).await {
                result?;
            }
        }
    }

    fn leftover_processes(&self) -> Vec<grayfin_types::host::ProcessIdentity> {
        let mut pids = process::HelperCgroup::find_existing(&self.scope.cgroup_name())
            .map(|group| group.pids())
            .unwrap_or_default();
        for pid in process::pids().unwrap_or_default() {
            let is_marked = process::environment(pid).is_ok_and(|variables| {
                variables.iter().any(|(name, value)| name == MARK && *value == self.scope.0)
            });
            if is_marked && !pids.contains(&pid) {
                pids.push(pid);
            }
        }
        pids.retain(|pid| *pid != std::process::id());
        pids.into_iter().filter_map(|pid| identify(pid).ok().flatten()).collect()
    }
}

/// Head and tail of a script's output.
#[derive(Debug, Default)]
pub struct TruncatedOutput {
    head: Vec<u8>,
    tail: Vec<u8>,
    omitted_bytes: u64,
}

impl TruncatedOutput {
    /// Appends output.
    pub fn push(&mut self, bytes: &[u8]) {
        let room = HEAD_BYTES_MAX.saturating_sub(self.head.len()).min(bytes.len());
        let (first, rest) = bytes.split_at(room);
        self.head.extend_from_slice(first);
        self.tail.extend_from_slice(rest);
        let surplus = self.tail.len().saturating_sub(TAIL_BYTES_MAX);
        self.omitted_bytes += surplus as u64;
        self.tail.drain(..surplus);
    }

    /// The output as plain text, with the middle omitted if it is too long.
    pub fn text(&self) -> String {
        let mut text = strip_control_chars(&decode_lines(&self.head));
        if self.omitted_bytes > 0 {
            text.push_str(&format!("\n… {} bytes left out …\n", self.omitted_bytes));
        }
        text.push_str(&strip_control_chars(&decode_lines(&self.tail)));
        text.trim().to_owned()
    }
}

/// Removes colours, cursor movements and other control characters.
fn strip_control_chars(text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        if c == '\u{1b}' {
            // Skip an ANSI sequence: escape, `[`, parameters and a final letter.
            if chars.next_if_eq(&'[').is_some() {
                while chars.next_if(|c| !c.is_ascii_alphabetic()).is_some() {}
                chars.next();
            } else if chars.next_if_eq(&'(').is_some() {
                // `tput sgr0` also selects a character set.
                chars.next();
            }
        } else if c == '\n' || c == '\t' || !c.is_control() {
            plain.push(c);
        }
    }
    plain
}

/// The end of a program's output, on one line.
fn one_line_tail(text: &str) -> String {
    let count = text.chars().count();
    let end: String = text.chars().skip(count.saturating_sub(TAIL_CHARS)).collect();
    if end.trim().is_empty() {
        "nothing".to_owned()
    } else {
        quoted(&end.trim().replace('\n', " | "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terminal_escape_sequences_are_stripped_from_output() {
        let said = "\u{1b}[H\u{1b}[2Jdone  \u{1b}[32m UpgradeSuccess\u{1b}(B\u{1b}[0m\r\n";
        assert_eq!(strip_control_chars(said), "done   UpgradeSuccess\n");
    }

    #[test]
    fn truncated_output_keeps_its_beginning_and_its_end() {
        let mut words = TruncatedOutput::default();
        words.push(b"begin ");
        for _ in 0..1000 {
            words.push(&[b'x'; 1000]);
        }
        words.push(b" end");
        let text = words.text();
        assert!(text.starts_with("begin ") && text.ends_with(" end"));
        assert!(text.len() < HEAD_BYTES_MAX + TAIL_BYTES_MAX + 100);
    }

    #[test]
    fn scopes_differ_by_folder_and_cluster() {
        let scope = |dir: &str, cluster| Scope::new(Path::new(dir), cluster);
        assert_eq!(scope("/a", "x"), scope("/a", "x"));
        assert_ne!(scope("/a", "x"), scope("/b", "x"));
        assert_ne!(scope("/a", "x"), scope("/a", "y"));
    }
}
