//! `grayfin token` and `grayfin host remove`: who may join, and who has left.

use clap::Subcommand;
use grayfin_proto::v1::{
    Empty, HostName, TokenName, TokenRequest, TokenResponse, admission_client::AdmissionClient,
};
use grayfin_types::{Code, HostId, rollout::JoinTokenInfo};
use jiff::tz::TimeZone;
use serde_json::{Value, json};

use crate::cli::{
    client::{CONTROL_MAX, Client},
    output::{Error, Exit, Output, ensure_accepted},
    text::{TableRow, Text, Tone, format_date_time},
};

/// The maximum number of tokens that one command creates.
const COUNT_MAX: i64 = 100;

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Make a join token. It lets one server join, and is shown only once
    Create {
        /// The name that the server must take; may be repeated, for a token each
        #[arg(long)]
        host: Vec<HostId>,
        /// How many join tokens, if no names are given
        #[arg(long, value_name = "N", default_value_t = 1, conflicts_with = "host",
            value_parser = clap::value_parser!(u8).range(1..=COUNT_MAX))]
        count: u8,
        /// How long it is valid, e.g. `30m`, `1h`
        #[arg(long, value_name = "DURATION", default_value = "1h")]
        valid: grayfin_proto::cli::input::Duration,
        /// For another coordinator (`grayfin setup --join HOST:PORT`), not for a server with
        /// DolphinDB
        #[arg(long, conflicts_with = "host")]
        coordinator: bool,
    },
    /// List the join tokens, and who used them
    List,
    /// Revoke a join token
    Revoke {
        /// Its id, as `grayfin token list` shows it
        id: String,
    },
}

pub(crate) async fn run(
    client: &Client,
    verb: &TokenCommand,
    output: Output,
) -> Result<Exit, Error> {
    match verb {
        TokenCommand::Create { host, count, valid, coordinator } => {
            let names = host.iter().map(ToString::to_string);
            let nameless = std::iter::repeat_n(String::new(), usize::from(*count));
            let names: Vec<String> =
                if host.is_empty() { nameless.collect() } else { names.collect() };

            let mut tokens = Vec::new();
            for name in names {
                let token = create_token(client, &name, *coordinator, valid.ms).await?;
                tokens.push((token, name));
            }

            let document: Vec<Value> =
                tokens.iter().map(|(it, host)| token_json(it, host)).collect();
            output.print_json_or_text(&document, || describe_tokens(&tokens, *coordinator))?;
        }
        TokenCommand::List => {
            let lines: Vec<JoinTokenInfo> = fetch_tokens(client).await?;
            output.print_view(&lines, |width| render_tokens(&lines, &TimeZone::system(), width))?;
        }
        TokenCommand::Revoke { id } => {
            let answer = client
                .call(CONTROL_MAX, async |channel| {
                    let name = TokenName { id: id.clone() };
                    AdmissionClient::new(channel).revoke_token(name).await
                })
                .await?;

            ensure_accepted(answer, "the join token was not revoked")?;
            output.print_json_or_text(&json!({ "revoked": id }), || {
                format!("{id} is revoked. A server that has joined with it stays.\n")
            })?;
        }
    }
    Ok(Exit::Done)
}

pub(crate) async fn create_token(
    client: &Client,
    host: &str,
    coordinator: bool,
    valid_ms: u64,
) -> Result<TokenResponse, Error> {
    let answer: TokenResponse = client
        .call(CONTROL_MAX, async |channel| {
            let request = TokenRequest { host: host.to_owned(), coordinator, valid_ms };
            AdmissionClient::new(channel).create_token(request).await
        })
        .await?;

    if answer.accepted {
        return Ok(answer);
    }
    let code = Code::from_text(&answer.code).unwrap_or(Code::JoinRefused);
    Err(Error::refused(code, "no join token was made").cause(answer.why))
}

async fn fetch_tokens(client: &Client) -> Result<Vec<JoinTokenInfo>, Error> {
    client
        .fetch_document("JoinTokenInfo list", CONTROL_MAX, async |channel| {
            AdmissionClient::new(channel).list_tokens(Empty {}).await
        })
        .await
}

/// `host remove`: removes a host whose agent does not come back.
pub(crate) async fn remove_host(
    client: &Client,
    host: &HostId,
    reason: &str,
    output: Output,
) -> Result<Exit, Error> {
    let answer = client
        .call(CONTROL_MAX, async |channel| {
            let name = HostName { name: host.to_string(), reason: reason.to_owned() };
            AdmissionClient::new(channel).remove_host(name).await
        })
        .await?;
    ensure_accepted(answer, format!("`{host}` was not removed"))?;

    output.print_json_or_text(&json!({ "removed": host }), || {
        format!("{host} is removed. To add it again, run `grayfin-agent join` there.\n")
    })?;
    output.print_note(
        "While DolphinDB lists its nodes, a rollout of its cluster needs a host agent on their \
         machine, under any name.",
    );
    Ok(Exit::Done)
}

fn token_json(token: &TokenResponse, host: &str) -> Value {
    json!({
        "id": token.id, "token": token.token, "until_ms": token.until_ms, "host": host,
        "coordinators": token.coordinators,
    })
}

/// The command to run on a server.
pub(crate) fn join_command(token: &TokenResponse, coordinator: bool) -> String {
    let address = token.coordinators.first().map(String::as_str).unwrap_or_default();
    if coordinator {
        format!("sudo grayfin setup --join {address}")
    } else {
        format!("sudo grayfin-agent join {address}")
    }
}

fn describe_tokens(tokens: &[(TokenResponse, String)], coordinator: bool) -> String {
    let Some((first, _)) = tokens.first() else { return String::new() };
    let until = format_date_time(first.until_ms, &TimeZone::system());
    let place = if coordinator { "the new coordinator's machine" } else { "the server" };

    let mut text =
        format!("Type this on {place}, until {until}:\n    {}\n", join_command(first, coordinator));
    text.push_str("It asks for a join token. Each token works once:\n");
    for (token, host) in tokens {
        let host = if host.is_empty() { String::new() } else { format!("{host}: ") };
        text.push_str(&format!("    {host}{}\n", token.token));
    }
    text
}

fn render_tokens(lines: &[JoinTokenInfo], zone: &TimeZone, width: usize) -> Text {
    let mut out = Text::default();
    if lines.is_empty() {
        out.line(Tone::Plain, "There is no join token. `grayfin token create` makes one.");
        return out;
    }

    let mut rows = vec![TableRow::new(Tone::Title, ["TOKEN", "FOR", "UNTIL", "BY", "STATE"])];
    rows.extend(lines.iter().map(|line| {
        let until = format_date_time(line.until_ms, zone);
        let cells: [&str; 5] = [&line.id, &line.admits, &until, &line.by, &line.state];
        TableRow::new(Tone::Plain, cells)
    }));
    out.table(&rows, 4, width);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn made(token: &str) -> TokenResponse {
        TokenResponse {
            accepted: true,
            token: token.to_owned(),
            coordinators: vec!["db1:7430".to_owned(), "db2:7430".to_owned()],
            until_ms: 1_797_700_000_000,
            ..TokenResponse::default()
        }
    }

    #[test]
    fn a_token_comes_with_the_line_to_type() {
        let text = describe_tokens(&[(made("GFJA"), String::new())], false);
        assert!(text.contains("\n    sudo grayfin-agent join db1:7430\n"), "{text}");
        assert!(text.ends_with("\n    GFJA\n"), "{text}");
        let both = [(made("GFJA"), "db2".to_owned()), (made("GFJB"), "db3".to_owned())];
        assert!(describe_tokens(&both, false).ends_with("\n    db2: GFJA\n    db3: GFJB\n"));
        assert!(
            describe_tokens(&[(made("GFJA"), String::new())], true)
                .contains("setup --join db1:7430")
        );
    }

    #[test]
    fn tokens_are_listed_without_secrets() {
        let line = JoinTokenInfo {
            id: "abc".to_owned(),
            admits: "any host".to_owned(),
            state: "used by db2".to_owned(),
            by: "ann".to_owned(),
            until_ms: 1_797_700_000_000,
        };
        let expected = "\
TOKEN  FOR       UNTIL             BY   STATE
abc    any host  2026-12-19 17:06  ann  used by db2
";
        assert_eq!(render_tokens(&[line], &TimeZone::UTC, 80).render(false), expected);
    }
}
