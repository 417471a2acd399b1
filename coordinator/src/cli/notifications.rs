//! `notify test`: any coordinator may be the leader when it matters, so each of them is tested.

use std::time::Duration;

use clap::Subcommand;
use grayfin_proto::v1::{Empty, NoticeWay, NoticesTried, notices_client::NoticesClient};
use grayfin_types::Code;
use serde_json::json;

use crate::cli::{
    client::{Client, operator_client, status_chain},
    output::{Error, Exit, Output},
    show::READ_MAX,
    watch::wait_for_interrupt,
};

/// The longest timeout that can be configured, plus a few seconds.
const TEST_TIMEOUT: Duration = Duration::from_secs(310);

/// A little more than the coordinator waits for its channels.
const AWAIT_TIMEOUT: Duration = Duration::from_secs(13);

#[derive(Debug, Subcommand)]
pub(crate) enum NotifyCommand {
    /// Let each coordinator send a test notification through each of its channels
    Test,
}

/// Has each coordinator send a test notification.
pub(crate) async fn test(client: &Client, output: Output) -> Result<Exit, Error> {
    let group = client
        .call(READ_MAX, async |channel| operator_client(channel).coordinators(Empty {}).await)
        .await?;
    client.learn_addresses(group.coordinators.into_iter().map(|coordinator| coordinator.address));

    let mut results: Vec<(String, Result<NoticesTried, String>)> = Vec::new();
    for address in client.candidates() {
        let mut service = NoticesClient::new(client.channel(&address)?);
        let answer = match tokio::time::timeout(TEST_TIMEOUT, service.test(Empty {})).await {
            Ok(Ok(answer)) => Ok(answer.into_inner()),
            Ok(Err(status)) => Err(status_chain(&status)),
            Err(_) => Err("no answer in time".to_owned()),
        };

        // One coordinator may be known by two addresses.
        let is_duplicate = |report: &NoticesTried| {
            results.iter().any(|(_, other)| {
                other.as_ref().is_ok_and(|other| other.coordinator == report.coordinator)
            })
        };
        if !answer.as_ref().is_ok_and(is_duplicate) {
            results.push((address, answer));
        }
    }

    output.print_json_or_text(&results_json(&results), || render_results(&results))?;
    if results.iter().all(|(_, result)| result.as_ref().is_ok_and(is_delivered)) {
        return Ok(Exit::Done);
    }
    let error =
        Error::refused(Code::NotificationFailed, "not every coordinator can send notifications");
    Err(failure_hints(&results).into_iter().fold(error, Error::hint))
}

/// Warns of each channel that has failed the test after a start. The start has succeeded whatever
/// happens here.
pub(crate) async fn print_failed_channels(client: &Client, output: Output) {
    let call = client.call(AWAIT_TIMEOUT, async |channel| {
        NoticesClient::new(channel).await_test(Empty {}).await
    });
    let result = tokio::select! {
        result = tokio::time::timeout(AWAIT_TIMEOUT, call) => result,
        () = wait_for_interrupt() => return,
    };

    match result {
        Ok(Ok(report)) => {
            for NoticeWay { way, problem, .. } in report.ways {
                output.print_warning(&format!(
                    "the last message through `{way}` failed: {problem}. A halt may wake nobody: \
                     mend that, then type `grayfin notify test` ({})",
                    Code::NotificationFailed
                ));
            }
        }
        Ok(Err(_)) | Err(_) => output.print_warning(
            "it is not known whether notifications arrive: type `grayfin notify test`",
        ),
    }
}

/// Returns a hint for each kind of error that occurred.
fn failure_hints(results: &[(String, Result<NoticesTried, String>)]) -> Vec<&'static str> {
    let answers = || results.iter().filter_map(|(_, result)| result.as_ref().ok());
    let has_failed = |is_command: bool| {
        let mut channels = answers().flat_map(|it| &it.ways);
        channels.any(|way| !way.problem.is_empty() && way.is_command == is_command)
    };

    let has_command_failed = has_failed(true);
    let has_other_channel_failed = has_failed(false);

    // `ways` are a coordinator's notification channels.
    let hints = [
        (
            answers().any(|it| it.ways.is_empty()),
            "each coordinator needs `[notify]` in its coordinator.toml: `grayfin help notify.md`",
        ),
        (
            has_command_failed,
            "a command that works when you type it may fail here: the coordinator's service can \
             gain no rights and writes only to its own directories, so `mail`, `sendmail` and \
             `sudo` do not work. `[notify.mail]` does: `grayfin help notify.md`",
        ),
        (
            has_other_channel_failed,
            "`grayfin help notify.md` has the keys of each channel, and `proxy` for machines \
             without internet access",
        ),
        (
            results.iter().any(|(_, result)| result.is_err()),
            "a coordinator that does not answer was not tried: `grayfin coordinators` shows how \
             they are",
        ),
    ];
    hints.into_iter().filter(|(applies, _)| *applies).map(|(_, hint)| hint).collect()
}

/// Returns whether the notification was delivered on every channel.
fn is_delivered(report: &NoticesTried) -> bool {
    !report.ways.is_empty() && report.ways.iter().all(|way| way.problem.is_empty())
}

fn render_results(results: &[(String, Result<NoticesTried, String>)]) -> String {
    let mut out = String::new();
    let mut line = |address: &str, text: &str| out.push_str(&format!("{address}  {text}\n"));
    for (address, result) in results {
        match result {
            Err(why) => line(address, &format!("no answer: {why}")),
            Ok(report) if report.ways.is_empty() => {
                line(address, "sends no notifications: its coordinator.toml has no `[notify]`");
            }
            Ok(report) => {
                for channel in &report.ways {
                    let outcome =
                        if channel.problem.is_empty() { "told" } else { channel.problem.as_str() };
                    line(address, &format!("{}: {outcome}", channel.way));
                }
            }
        }
    }
    out
}

fn results_json(results: &[(String, Result<NoticesTried, String>)]) -> serde_json::Value {
    let result = |(address, result): &(String, Result<NoticesTried, String>)| match result {
        Err(why) => json!({ "address": address, "why": why }),
        Ok(report) => {
            let ways =
                report.ways.iter().map(|way| json!({ "way": way.way, "problem": way.problem }));
            let ways: Vec<_> = ways.collect();
            json!({ "address": address, "coordinator": report.coordinator, "ways": ways })
        }
    };
    results.iter().map(result).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hint_fits_what_went_wrong() {
        let tried = |ways: &[(&str, &str)]| {
            let way = |(way, problem): &(&str, &str)| NoticeWay {
                way: (*way).to_owned(),
                is_command: way.starts_with("command "),
                problem: (*problem).to_owned(),
            };
            let ways = ways.iter().map(way).collect();
            vec![("c1:7430".to_owned(), Ok(NoticesTried { coordinator: 1, ways }))]
        };
        for (ways, expected) in [
            (&[][..], "needs `[notify]`"),
            (&[("command mail", "Permission denied"), ("webhook w", "")], "can gain no rights"),
            (&[("command tell", ""), ("webhook w", "it answered 503")], "`proxy` for"),
        ] {
            let hints = failure_hints(&tried(ways));
            assert!(hints.len() == 1 && hints[0].contains(expected), "{hints:?}");
        }
        let away = vec![("c1:7430".to_owned(), Err("refused".to_owned()))];
        assert!(failure_hints(&away)[0].contains("does not answer"));
    }
}
