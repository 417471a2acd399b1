//! The site's command as a notifier.

use std::time::Duration;

use crate::{
    notifiers::DeliveryError,
    site_command::{Capture, Finished, SiteCommand},
};

pub(super) async fn run_command(
    command: &[String],
    document: &str,
    limit: Duration,
) -> Result<(), DeliveryError> {
    let command = SiteCommand { argv: command, environment: &[], capture: Capture::Errors, limit };
    let Finished { status, output: stderr } = command.run(document).await;
    match status {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => {
            Err(DeliveryError { output: stderr, ..format!("it ended with {status}").into() })
        }
        Err(why) => Err(DeliveryError { output: stderr, ..why.into() }),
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
    async fn the_notify_command_gets_the_document_on_stdin_and_its_exit_is_reported() {
        let long = Duration::from_secs(60);
        let expected = "read line; [ \"$line\" = '{\"id\":1}' ] && ! read more";
        assert_eq!(shell(expected, long).await, Ok(()));
        assert_eq!(shell("exit 0", long).await, Ok(()), "it need not read");
        let failed = shell("echo no route >&2; exit 3", long).await.unwrap_err();
        assert!(failed.why.contains('3') && failed.output == "no route", "{failed:?}");
        let absent = run_command(&["/no/such".to_owned()], "{}", long).await.unwrap_err();
        assert!(absent.why.contains("does not start"), "{absent:?}");
    }

    #[tokio::test]
    async fn a_hung_notify_command_is_killed_with_its_children() {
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
