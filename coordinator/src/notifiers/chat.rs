//! Group chat bots: each service's request format, and how it reports errors. Most report them in a 200 response.

use std::path::PathBuf;

use data_encoding::BASE64;
use ring::hmac;
use serde_json::{Value, json};

use crate::notifiers::{
    DeliveryError, Message, read_secret,
    webhook::{Webhook, WebhookResponse, status_hint},
};

/// WeCom's limit for a text, in bytes. It is enough for a phone.
const TEXT_MAX: usize = 2_048;

/// A chat service that gets notifications by webhook.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ChatService {
    DingTalk,
    WeCom,
    Feishu,
    Slack,
}

impl ChatService {
    /// Its table in `[notify]`.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::DingTalk => "dingtalk",
            Self::WeCom => "wecom",
            Self::Feishu => "feishu",
            Self::Slack => "slack",
        }
    }

    pub(super) const fn supports_signing(self) -> bool {
        matches!(self, Self::DingTalk | Self::Feishu)
    }

    /// Escapes untrusted text, so that it is not parsed as a mention or a link. Feishu has no escape syntax.
    fn escape(self, text: &str) -> String {
        match self {
            Self::Slack => text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;"),
            Self::Feishu | Self::WeCom => text.replace('<', "\u{2039}"),
            Self::DingTalk => text.to_owned(),
        }
    }

    /// Builds the extra query string and the JSON body.
    fn build_request(self, text: &str, secret: Option<&str>, now_ms: u64) -> (String, Value) {
        let signature = |key: &str, data: &str| {
            let key = hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes());
            BASE64.encode(hmac::sign(&key, data.as_bytes()).as_ref())
        };
        let plain = json!({ "msgtype": "text", "text": { "content": text } });
        match (self, secret) {
            (Self::DingTalk, Some(secret)) => {
                let sign = signature(secret, &format!("{now_ms}\n{secret}"));
                let sign = sign.replace('+', "%2B").replace('/', "%2F").replace('=', "%3D");
                (format!("timestamp={now_ms}&sign={sign}"), plain)
            }
            (Self::DingTalk | Self::WeCom, _) => (String::new(), plain),
            (Self::Feishu, _) => {
                let mut document = json!({ "msg_type": "text", "content": { "text": text } });
                if let Some(secret) = secret {
                    let seconds = (now_ms / 1_000).to_string();
                    document["sign"] = signature(&format!("{seconds}\n{secret}"), "").into();
                    document["timestamp"] = seconds.into();
                }
                (String::new(), document)
            }
            (Self::Slack, _) => (String::new(), json!({ "text": text, "mrkdwn": false })),
        }
    }

    /// Only the service's own success marker counts: a proxy's login page comes with 200, too.
    fn check_response(self, answer: &WebhookResponse) -> Result<(), DeliveryError> {
        ensure_accepted(answer)?;
        let document: Value = serde_json::from_slice(&answer.body).unwrap_or_default();
        let code = match self {
            Self::Slack if answer.body.trim_ascii() == b"ok" => Some(0),
            Self::Slack => None,
            Self::DingTalk | Self::WeCom => integer_field(&document, "errcode"),
            Self::Feishu => {
                integer_field(&document, "code").or_else(|| integer_field(&document, "StatusCode"))
            }
        };
        match code {
            Some(0) => Ok(()),
            Some(code) => Err(refusal_error(code, answer)),
            None => {
                Err(response_error(format!("its answer is not that of {}", self.name()), answer))
            }
        }
    }
}

/// A bot in a group chat.
#[derive(Debug, Clone)]
pub(crate) struct Chat {
    pub(super) service: ChatService,
    pub(super) webhook: Webhook,
    pub(super) secret: Option<PathBuf>,
    /// The keyword that the bot requires in each message.
    pub(super) keyword: Option<String>,
}

impl Chat {
    pub(super) async fn send(&self, message: &Message, now_ms: u64) -> Result<(), DeliveryError> {
        let secret = match &self.secret {
            Some(file) => Some(read_secret("secret_file", file).await?),
            None => None,
        };
        let (query, document) =
            self.service.build_request(&self.render_text(message), secret.as_deref(), now_ms);
        self.service.check_response(&self.webhook.post(&query, document.to_string()).await?)
    }

    /// Truncates the longest lines until the text fits: the command to type comes last, and must stay.
    fn render_text(&self, message: &Message) -> String {
        let keyword = self.keyword.iter().cloned();
        let said = message.lines().into_iter().map(|line| self.service.escape(&line));
        let mut lines: Vec<String> = keyword.chain(said).collect();
        while lines.iter().map(|line| line.len() + 1).sum::<usize>() > TEXT_MAX
            && let Some(longest) = lines.iter_mut().max_by_key(|line| line.len())
        {
            longest.truncate(longest.floor_char_boundary(longest.len() * 3 / 4));
            longest.push('…');
        }
        lines.join("\n")
    }
}

/// Checks any webhook's response for a refusal: a status other than 2xx, or one of the chat services' error formats.
pub(super) fn ensure_accepted(answer: &WebhookResponse) -> Result<(), DeliveryError> {
    if !answer.status.is_success() {
        let why = format!("it answered {}{}", answer.status.as_u16(), status_hint(answer.status));
        return Err(response_error(why, answer));
    }
    let document: Value = serde_json::from_slice(&answer.body).unwrap_or_default();
    // Other services send `"code": 200` for success, so only Feishu's own codes count here.
    let of_feishu =
        integer_field(&document, "code").filter(|code| matches!(code, 9499 | 19000..20000));
    match integer_field(&document, "errcode").or(of_feishu) {
        None | Some(0) if document["ok"] == false => {
            Err(response_error("it refused".to_owned(), answer))
        }
        None | Some(0) => Ok(()),
        Some(code) => Err(refusal_error(code, answer)),
    }
}

fn integer_field(document: &Value, name: &str) -> Option<i64> {
    let value = document.get(name)?;
    value.as_i64().or_else(|| value.as_str()?.parse().ok())
}

fn refusal_error(code: i64, answer: &WebhookResponse) -> DeliveryError {
    let remedy = match code {
        310_000 => ": compare `keyword`, `secret_file` and the allowed addresses with the robot's",
        19_021 => ": compare `secret_file` with the robot's, and look at this machine's clock",
        19_022 => ": the robot does not allow this machine's address",
        19_024 => ": set `keyword` to one of the robot's",
        _ => "",
    };
    response_error(format!("it refused with code {code}{remedy}"), answer)
}

/// Keeps the response body apart from the reason: it may echo a secret from the URL.
fn response_error(why: String, answer: &WebhookResponse) -> DeliveryError {
    let said = String::from_utf8_lossy(&answer.body).replace(char::is_control, " ");
    DeliveryError { why, said: grayfin_types::text::truncate_foreign(said.trim()).into_owned() }
}

#[cfg(test)]
mod tests {
    use grayfin_types::notices::Notice;
    use hyper::StatusCode;

    use super::*;
    use crate::notifiers::webhook::WebhookUrl;

    /// The expected ones were made with Python's `hmac`, by each service's recipe.
    #[test]
    fn signatures_are_those_of_the_services() {
        let now_ms = 1_797_811_200_123;
        let (query, _) = ChatService::DingTalk.build_request("x", Some("SECabc"), now_ms);
        assert_eq!(
            query,
            "timestamp=1797811200123&sign=rA6Hbb0zyea6y%2Fm4bPwlpKCRQmT5HhgqkwSdeo%2Boux4%3D"
        );
        let (_, document) = ChatService::Feishu.build_request("x", Some("abc"), now_ms);
        assert_eq!(document["timestamp"], "1797811200");
        assert_eq!(document["sign"], "oIIATAlJBv1Zop1uQscyf54i/hhWLAuV7RGcIK+FqCs=");
    }

    #[test]
    fn only_the_word_for_success_counts_as_told() {
        let answer = |body: &str| WebhookResponse { status: StatusCode::OK, body: body.into() };
        for (service, yes, no) in [
            (ChatService::DingTalk, r#"{"errcode":0}"#, r#"{"errcode":310000,"errmsg":"sign"}"#),
            (ChatService::WeCom, r#"{"errcode":0,"errmsg":"ok"}"#, r#"{"errcode":"93000"}"#),
            (ChatService::Feishu, r#"{"code":0}"#, r#"{"code":19024,"msg":"Key Words Not Found"}"#),
            (ChatService::Feishu, r#"{"StatusCode":0}"#, r#"{"code":9499}"#),
            (ChatService::Slack, "ok", r#"{"ok":false,"error":"no_text"}"#),
        ] {
            assert_eq!(
                (service.check_response(&answer(yes)), ensure_accepted(&answer(yes))),
                (Ok(()), Ok(()))
            );
            assert!(ensure_accepted(&answer(no)).is_err(), "{no}");
            for other in [no, "", "<html>Please log in</html>", r#"{"code":11232}"#] {
                assert!(service.check_response(&answer(other)).is_err(), "{service:?}: {other}");
            }
        }
        assert_eq!(ensure_accepted(&answer(r#"{"code":200,"msg":"success"}"#)), Ok(()));
    }

    #[test]
    fn a_long_text_keeps_keyword_and_command_and_mentions_nobody() {
        let text = format!("<!channel> <at user_id=\"all\"> {}", "节点".repeat(3_000));
        let notice =
            Notice { remedy: "`grayfin x`".to_owned(), ..Notice::for_test("a".into(), text, 0) };
        let address = WebhookUrl::new("https://chat.example/", "").unwrap();
        let webhook = Webhook { address, token: None, ca: None, proxy: None, proxy_login: None };
        for service in [ChatService::WeCom, ChatService::Feishu, ChatService::Slack] {
            let keyword = Some("告警".to_owned());
            let chat = Chat { service, webhook: webhook.clone(), secret: None, keyword };
            let text = chat.render_text(&Message::for_test(notice.clone()));
            assert!(text.len() <= TEXT_MAX && !text.contains('<'), "{text}");
            assert!(text.starts_with("告警\n") && text.contains("`grayfin x`"), "{text}");
        }
    }
}
