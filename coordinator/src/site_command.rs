//! Runs a command of the site. Its document is its standard input, never an argument that `ps`
//! would show.

use std::{
    io,
    path::Path,
    process::{ExitStatus, Stdio},
    time::Duration,
};

use grayfin_types::text::{format_duration, millis};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::unix::pipe,
    process::{Child, Command},
};

/// How many trailing bytes of the output are kept.
const OUTPUT_MAX: usize = 300;

/// The timeout for draining the output after the exit: a descendant may hold it open.
const LAST_OUTPUT_TIMEOUT: Duration = Duration::from_millis(200);

/// Checks a configured command, and resolves a relative path of its program against `base`.
pub(crate) fn resolve(mut argv: Vec<String>, base: &Path) -> Result<Vec<String>, String> {
    let Some(program) = argv.first_mut().filter(|program| !program.is_empty()) else {
        return Err("needs a program, and its arguments apart from it".to_owned());
    };
    if program.contains('/') {
        let path = base.join(&*program);
        if !path.is_file() {
            return Err(format!("there is no program `{}`", path.display()));
        }
        *program = path.to_string_lossy().into_owned();
    }
    Ok(argv)
}

/// Which output is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Capture {
    Errors,
    All,
}

#[derive(Debug)]
pub(crate) struct SiteCommand<'a> {
    pub(crate) argv: &'a [String],
    pub(crate) environment: &'a [(&'a str, String)],
    pub(crate) capture: Capture,
    pub(crate) limit: Duration,
}

#[derive(Debug)]
pub(crate) struct Finished {
    /// The error says why there is none.
    pub(crate) status: Result<ExitStatus, String>,
    /// The end of the output, as one line.
    pub(crate) output: String,
}

impl SiteCommand<'_> {
    /// Runs the command with `document` as its input. On timeout or cancellation, the command is
    /// killed with all its descendants.
    pub(crate) async fn run(&self, document: &str) -> Finished {
        let mut output = Vec::new();
        let status = match self.spawn() {
            Err(error) => Err(format!("it does not start: {error}")),
            Ok((mut child, pipe)) => {
                let exchange = communicate(&mut child.0, pipe, document, &mut output);
                match tokio::time::timeout(self.limit, exchange).await {
                    Ok(result) => result.map_err(|error| format!("it was lost: {error}")),
                    Err(_) => {
                        let limit = format_duration(millis(self.limit));
                        Err(format!("it did not end within {limit} and was ended"))
                    }
                }
            }
        };

        Finished { status, output: output_as_line(&output) }
    }

    fn spawn(&self) -> io::Result<(ChildGuard, pipe::Receiver)> {
        let (program, arguments) =
            self.argv.split_first().ok_or_else(|| io::Error::other("no command"))?;
        let (writer, reader) = pipe::pipe()?;
        let writer = writer.into_blocking_fd()?;
        let stdout = match self.capture {
            Capture::All => writer.try_clone()?.into(),
            Capture::Errors => Stdio::null(),
        };

        let child = Command::new(program)
            .args(arguments)
            .envs(self.environment.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::piped())
            .stdout(stdout)
            .stderr(writer)
            .process_group(0)
            .spawn()?;
        Ok((ChildGuard(child), reader))
    }
}

/// Decodes a command's output, and joins its lines into one.
fn output_as_line(output: &[u8]) -> String {
    // Only the end of a long output is kept, so it may begin inside a UTF-8 character.
    let is_truncated = output.len() == OUTPUT_MAX;
    let is_continuation = |byte: &&u8| **byte & 0xc0 == 0x80;
    let stray_bytes =
        if is_truncated { output.iter().take(3).take_while(is_continuation).count() } else { 0 };
    let intact = output.get(stray_bytes..).unwrap_or_default();
    let text = grayfin_proto::wire::documents::decode(intact).text;
    text.trim().lines().collect::<Vec<_>>().join(" | ")
}

/// Writes `document` to the child and waits for its exit. Keeps the end of its output in `output`.
async fn communicate(
    child: &mut Child,
    mut pipe: pipe::Receiver,
    document: &str,
    output: &mut Vec<u8>,
) -> io::Result<ExitStatus> {
    let input = child.stdin.take();
    let write_input = async {
        if let Some(mut input) = input {
            // A command that ignores its input may still do its work.
            drop(input.write_all(format!("{document}\n").as_bytes()).await);
        }
    };
    let read_output = async {
        let mut buffer = [0; 1024];
        while let Ok(count @ 1..) = pipe.read(&mut buffer).await {
            output.extend_from_slice(buffer.get(..count).unwrap_or_default());
            let surplus = output.len().saturating_sub(OUTPUT_MAX);
            output.drain(..surplus);
        }
    };

    let transfer = async { tokio::join!(write_input, read_output) };
    tokio::pin!(transfer);
    tokio::select! {
        status = child.wait() => {
            let status = status?;
            // Wait briefly for the remaining output, which may explain a failure.
            tokio::time::timeout(LAST_OUTPUT_TIMEOUT, transfer).await.ok();
            Ok(status)
        }
        ((), ()) = &mut transfer => child.wait().await,
    }
}

/// Kills a child process and its descendants on drop.
struct ChildGuard(Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        // `None` once it has exited: the pid may then be reused.
        let pid = self.0.id().and_then(|pid| i32::try_from(pid).ok());
        if let Some(group) = pid.and_then(Pid::from_raw) {
            kill_process_group(group, Signal::KILL).unwrap_or_default();
        }
    }
}
