//! The site's command: the document is its standard input, never an argument that `ps` would show.

use std::{process::Stdio, time::Duration};

use grayfin_types::text::{format_duration, millis};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    process::{Child, Command},
};

use crate::notifiers::DeliveryError;

/// How many trailing bytes of the command's stderr are kept.
const SAID_MAX: usize = 300;

/// The timeout for draining stderr after the exit: a descendant may hold it open.
const REST_MAX: Duration = Duration::from_millis(200);

/// Runs the command to completion or, on timeout, kills it with all its descendants.
pub(super) async fn run_command(
    command: &[String],
    document: &str,
    limit: Duration,
) -> Result<(), DeliveryError> {
    let (program, arguments) = command.split_first().ok_or_else(|| "no command".to_owned())?;
    let spawned = Command::new(program)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .process_group(0)
        .spawn()
        .map_err(|e| format!("it does not start: {e}"))?;
    let mut running = ChildGuard(spawned);
    let mut said = Vec::new();
    let ended = tokio::time::timeout(limit, communicate(&mut running.0, document, &mut said)).await;
    let said = String::from_utf8_lossy(&said).trim().replace('\n', " | ");
    match ended {
        Ok(Ok(status)) if status.success() => Ok(()),
        Ok(Ok(status)) => Err(DeliveryError { why: format!("it ended with {status}"), said }),
        Ok(Err(error)) => Err(DeliveryError { why: format!("it was lost: {error}"), said }),
        Err(_) => {
            let why =
                format!("it did not end within {} and was ended", format_duration(millis(limit)));
            Err(DeliveryError { why, said })
        }
    }
}

async fn communicate(
    child: &mut Child,
    document: &str,
    said: &mut Vec<u8>,
) -> std::io::Result<std::process::ExitStatus> {
    if let Some(mut input) = child.stdin.take() {
        // A command that ignores its input may still do its work.
        drop(input.write_all(format!("{document}\n").as_bytes()).await);
    }
    let Some(mut errors) = child.stderr.take() else { return child.wait().await };
    let reading = async {
        let mut buffer = [0; 1024];
        while let Ok(count @ 1..) = errors.read(&mut buffer).await {
            said.extend_from_slice(buffer.get(..count).unwrap_or_default());
            let surplus = said.len().saturating_sub(SAID_MAX);
            said.drain(..surplus);
        }
    };
    tokio::pin!(reading);
    tokio::select! {
        status = child.wait() => {
            let status = status?;
            // Its last output explains a failure.
            drop(tokio::time::timeout(REST_MAX, reading).await);
            Ok(status)
        }
        () = &mut reading => child.wait().await,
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

#[cfg(test)]
mod tests {
    use super::*;

    async fn shell(script: &str, limit: Duration) -> Result<(), DeliveryError> {
        run_command(&["sh".to_owned(), "-c".to_owned(), script.to_owned()], "{\"id\":1}", limit)
            .await
    }

    #[tokio::test]
    async fn it_reads_the_document_and_its_end_is_told() {
        let long = Duration::from_secs(60);
        let expected = "read line; [ \"$line\" = '{\"id\":1}' ] && ! read more";
        assert_eq!(shell(expected, long).await, Ok(()));
        assert_eq!(shell("exit 0", long).await, Ok(()), "it need not read");
        let failed = shell("echo no route >&2; exit 3", long).await.unwrap_err();
        assert!(failed.why.contains('3') && failed.said == "no route", "{failed:?}");
        let absent = run_command(&["/no/such".to_owned()], "{}", long).await.unwrap_err();
        assert!(absent.why.contains("does not start"), "{absent:?}");
    }

    #[tokio::test]
    async fn one_that_hangs_is_ended_with_what_it_started() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("pid");
        let script = format!("sleep 600 & echo $! > {}; wait", file.display());
        let late = shell(&script, Duration::from_secs(3)).await.unwrap_err();
        assert!(late.why.contains("was ended"), "{late:?}");
        let pid = std::fs::read_to_string(file).unwrap();
        // A zombie has no command line.
        let line = format!("/proc/{}/cmdline", pid.trim());
        let gone = async {
            while std::fs::read(&line).is_ok_and(|line| !line.is_empty()) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), gone).await.expect("it is ended too");
    }
}
