//! `notify test`: any coordinator may be the leader when it matters, so each of them is tested.

use std::time::Duration;

use clap::Subcommand;
use grayfin_proto::v1::{Empty, NoticesTried, notices_client::NoticesClient};
use grayfin_types::Code;
use serde_json::json;

use crate::cli::{
    client::{Client, operator_client, status_chain},
    output::{Error, Exit, Output},
    show::READ_MAX,
};
use crate::legacy::text::is_command_notifier;

/// The longest timeout that can be configured, plus a few seconds.
const TEST_MAX: Duration = Duration::from_secs(310);

#[derive(Debug, Subcommand)]
pub(crate) enum NotifyCommand {
    /// Let each coordinator send a test notification through each of its channels
    Test,
}

/// Has each coordinator send a test notification.
pub(crate) async fn test(client: &Client, output: Output) -> Result<Exit, Error> {
    let known = client
        .call(READ_MAX, async |channel| operator_client(channel).coordinators(Empty {}).await);
    client.learn_addresses(
        known.await?.coordinators.into_iter().map(|coordinator| coordinator.address),
    );
    let mut tried: Vec<(String, Result<NoticesTried, String>)> = Vec::new();
    for address in client.candidates() {
        let mut notices = NoticesClient::new(client.channel(&address)?);
        let answer = match tokio::time::timeout(TEST_MAX, notices.test(Empty {})).await {
            Ok(Ok(answer)) => Ok(answer.into_inner()),
            Ok(Err(status)) => Err(status_chain(&status)),
            Err(_) => Err("no answer in time".to_owned()),
        };
        // One coordinator may be known by two addresses.
        let again = |one: &NoticesTried| {
            tried.iter().any(|(_, other)| {
                other.as_ref().is_ok_and(|other| other.coordinator == one.coordinator)
            })
        };
        if !answer.as_ref().is_ok_and(again) {
            tried.push((address, answer));
        }
    }
    output.print_json_or_text(&results_json(&tried), || render_results(&tried))?;
    if tried.iter().all(|(_, one)| one.as_ref().is_ok_and(is_delivered)) {
        return Ok(Exit::Done);
    }
    let refused =
        Error::refused(Code::NoticeFailed, "not every coordinator can send notifications");
    Err(failure_hints(&tried).into_iter().fold(refused, Error::hint))
}

/// Returns a hint for each kind of error that occurred.
fn failure_hints(tried: &[(String, Result<NoticesTried, String>)]) -> Vec<&'static str> {
    let answers = || tried.iter().filter_map(|(_, one)| one.as_ref().ok());
    let failed = |is_command: bool| {
        let mut ways = answers().flat_map(|one| &one.ways);
        ways.any(|way| !way.problem.is_empty() && is_command_notifier(&way.way) == is_command)
    };
    let all = [
        (
            answers().any(|one| one.ways.is_empty()),
            "each coordinator needs `[notify]` in its coordinator.toml: `grayfin help notify.md`",
        ),
        (
            failed(true),
            "a command that works when you type it may fail here: the coordinator's service can gain no rights and \
             writes only to its own directories, so `mail`, `sendmail` and `sudo` do not work. `[notify.mail]` \
             does: `grayfin help notify.md`",
        ),
        (
            failed(false),
            "`grayfin help notify.md` has the keys of each channel, and `proxy` for machines without internet access",
        ),
        (
            tried.iter().any(|(_, one)| one.is_err()),
            "a coordinator that does not answer was not tried: `grayfin coordinators` shows how they are",
        ),
    ];
    all.into_iter().filter(|(applies, _)| *applies).map(|(_, hint)| hint).collect()
}

/// Returns whether the notification was delivered on every channel.
fn is_delivered(tried: &NoticesTried) -> bool {
    !tried.ways.is_empty() && tried.ways.iter().all(|way| way.problem.is_empty())
}

fn render_results(tried: &[(String, Result<NoticesTried, String>)]) -> String {
    let mut out = String::new();
    let mut line = |address: &str, what: &str| out.push_str(&format!("{address}  {what}\n"));
    for (address, one) in tried {
        match one {
            Err(why) => line(address, &format!("no answer: {why}")),
            Ok(one) if one.ways.is_empty() => {
                line(address, "sends no notifications: its coordinator.toml has no `[notify]`");
            }
            Ok(one) => {
                for way in &one.ways {
                    let end = if way.problem.is_empty() { "told" } else { way.problem.as_str() };
                    line(address, &format!("{}: {end}", way.way));
                }
            }
        }
    }
    out
}

fn results_json(tried: &[(String, Result<NoticesTried, String>)]) -> serde_json::Value {
    let one = |(address, one): &(String, Result<NoticesTried, String>)| match one {
        Err(why) => json!({ "address": address, "why": why }),
        Ok(one) => {
            let ways = one.ways.iter().map(|way| json!({ "way": way.way, "problem": way.problem }));
            let ways: Vec<_> = ways.collect();
            json!({ "address": address, "coordinator": one.coordinator, "ways": ways })
        }
    };
    tried.iter().map(one).collect()
}

#[cfg(test)]
mod tests {
    use grayfin_proto::v1::NoticeWay;

    use super::*;

    #[test]
    fn the_hint_fits_what_went_wrong() {
        let tried = |ways: &[(&str, &str)]| {
            let way = |(way, problem): &(&str, &str)| NoticeWay {
                way: (*way).to_owned(),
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
