//! Group chat bots: each service's request format, and how it reports errors. Most report them in a
//! 200 response.

use std::{path::PathBuf, sync::Arc, time::Duration};

use data_encoding::BASE64;
use grayfin_types::text::{format_duration, millis};
use hyper::StatusCode;
use parking_lot::Mutex;
use ring::hmac;
use serde_json::{Value, json};

use crate::notifiers::{
    DeliveryError, Message, RATE_LIMIT_DELAY, Retry, read_secret,
    webhook::{Webhook, WebhookResponse, status_hint},
};

/// WeCom's limit for a text, in bytes. It is enough for a phone.
const TEXT_MAX: usize = 2_048;

/// The limits of `mention`.
const MENTIONS_MAX: usize = 10;
const MENTION_BYTES_MAX: usize = 64;

/// No service takes more than one message a second for sure.
const RESEND_DELAY: Duration = Duration::from_secs(1);

/// In `mention`: everybody in the group.
const EVERYBODY: &str = "all";

fn is_phone_number(mention: &str) -> bool {
    mention.len() == 11 && mention.starts_with('1') && mention.bytes().all(|it| it.is_ascii_digit())
        || mention.starts_with('+')
}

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

    /// The least time between two messages. It leaves room for `notify test`.
    const fn interval(self) -> Duration {
        Duration::from_secs(match self {
            // 20 a minute.
            Self::DingTalk | Self::WeCom => 4,
            // 100 a minute.
            Self::Feishu => 1,
            // One a second.
            Self::Slack => 2,
        })
    }

    pub(super) fn check_mentions(self, mentions: &[String]) -> Result<(), String> {
        if mentions.len() > MENTIONS_MAX {
            return Err(format!("has more than {MENTIONS_MAX} entries: use `all`"));
        }

        for mention in mentions {
            let is_plain =
                mention.bytes().all(|it| it.is_ascii_alphanumeric() || b"+-_.@".contains(&it));
            let has_valid_length = (1..=MENTION_BYTES_MAX).contains(&mention.len());
            if !is_plain || mention.starts_with('@') || !has_valid_length {
                return Err(format!(
                    "`{mention}` is no user ID and no mobile number, and not `all`"
                ));
            }
            if is_phone_number(mention) && matches!(self, Self::Feishu | Self::Slack) {
                return Err(format!(
                    "has `{mention}`, but this service knows people only by their user ID"
                ));
            }
        }
        Ok(())
    }

    /// Adds mentions to a request's body.
    fn mention(self, document: &mut Value, mentions: &[String]) {
        let (phones, users): (Vec<&str>, Vec<&str>) =
            mentions.iter().map(String::as_str).partition(|user| is_phone_number(user));
        let append = |text: &mut Value, tag: fn(&str) -> String| {
            let tags: Vec<String> = users.iter().map(|user| tag(user)).collect();
            *text = format!("{}\n{}", text.as_str().unwrap_or_default(), tags.join(" ")).into();
        };

        match self {
            Self::DingTalk => {
                let user_ids: Vec<&&str> =
                    users.iter().filter(|user| **user != EVERYBODY).collect();
                // DingTalk needs the mentions in the text too.
                let tags: String = mentions
                    .iter()
                    .filter(|user| *user != EVERYBODY)
                    .map(|user| format!(" @{user}"))
                    .collect();
                let text = &mut document["text"]["content"];
                *text = format!("{}{tags}", text.as_str().unwrap_or_default()).into();
                document["at"] = json!({ "atMobiles": phones, "atUserIds": user_ids, "isAtAll": users.contains(&EVERYBODY) });
            }
            Self::WeCom => {
                let users = users.iter().map(|user| if *user == EVERYBODY { "@all" } else { user });
                document["text"]["mentioned_list"] = users.collect();
                document["text"]["mentioned_mobile_list"] = phones.into();
            }
            // Feishu accepts an unknown ID, and then shows the tag's text.
            Self::Feishu => append(&mut document["content"]["text"], |user| {
                format!("<at user_id=\"{user}\">{user}</at>")
            }),
            Self::Slack => append(&mut document["text"], |user| {
                if user == EVERYBODY { "<!channel>".to_owned() } else { format!("<@{user}>") }
            }),
        }
    }

    /// Escapes untrusted text, so that it is not parsed as a mention or a link. Feishu has no
    /// escape syntax.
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
    fn check_response(self, response: &WebhookResponse) -> Result<(), DeliveryError> {
        ensure_accepted(response)?;
        let document: Value = serde_json::from_str(&response.body).unwrap_or_default();
        let code = match self {
            Self::Slack if response.body.trim() == "ok" => Some(0),
            Self::Slack => None,
            Self::DingTalk | Self::WeCom => integer_field(&document, "errcode"),
            Self::Feishu => {
                integer_field(&document, "code").or_else(|| integer_field(&document, "StatusCode"))
            }
        };

        match code {
            Some(0) => Ok(()),
            Some(code) => Err(refusal_error(code, response)),
            None => {
                Err(response_error(format!("its answer is not that of {}", self.name()), response))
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
    /// Who is mentioned in all but routine messages.
    pub(super) mention: Vec<String>,
    /// Set while the service takes messages only without mentions.
    pub(super) mention_refusal: Arc<Mutex<Option<DeliveryError>>>,
}

impl Chat {
    /// A message that is refused with its mentions is sent again without them. That refusal is the
    /// result of each delivery until a mention is accepted, or good news would hide it.
    pub(super) async fn send(&self, message: &Message, now_ms: u64) -> Result<(), DeliveryError> {
        let secret = match &self.secret {
            Some(file) => Some(read_secret("secret_file", file).await?),
            None => None,
        };
        let post = async |mentions: &[String]| {
            let (query, document) =
                self.build_request(message, mentions, secret.as_deref(), now_ms);
            self.webhook.post(&query, document.to_string()).await
        };

        let mentions = self.mentions_for(message);
        let response = post(mentions).await?;
        match self.service.check_response(&response) {
            Ok(()) if mentions.is_empty() => {}
            Ok(()) => *self.mention_refusal.lock() = None,
            Err(refusal)
                if !mentions.is_empty()
                    && refusal.retry == Retry::Backoff
                    && !response.status.is_server_error() =>
            {
                tokio::time::sleep(RESEND_DELAY).await;
                self.service.check_response(&post(&[]).await?)?;
                let why = format!(
                    "messages arrive only without mentions, so change `mention`, or what the \
                     group allows: {}",
                    refusal.why
                );
                let refusal = DeliveryError { why, retry: Retry::Needless, ..refusal };
                *self.mention_refusal.lock() = Some(refusal);
            }
            Err(error) => return Err(error),
        }
        self.mention_refusal.lock().clone().map_or(Ok(()), Err)
    }

    /// The least time between two messages. One whose mentions are refused takes two requests.
    pub(super) fn interval(&self) -> Duration {
        self.service.interval() * (1 + u32::from(self.mention_refusal.lock().is_some()))
    }

    fn mentions_for(&self, message: &Message) -> &[String] {
        if message.mentions_nobody || message.is_routine() { &[] } else { &self.mention }
    }

    fn build_request(
        &self,
        message: &Message,
        mentions: &[String],
        secret: Option<&str>,
        now_ms: u64,
    ) -> (String, Value) {
        let (query, mut document) =
            self.service.build_request(&self.render_text(message), secret, now_ms);
        if !mentions.is_empty() {
            self.service.mention(&mut document, mentions);
        }
        (query, document)
    }

    /// Truncates the longest lines until the text fits: the command to type comes last, and must
    /// stay.
    fn render_text(&self, message: &Message) -> String {
        let keyword = self.keyword.iter().cloned();
        let escaped_lines = message.lines().into_iter().map(|line| self.service.escape(&line));
        let mut lines: Vec<String> = keyword.chain(escaped_lines).collect();
        while lines.iter().map(|line| line.len() + 1).sum::<usize>() > TEXT_MAX
            && let Some(longest) = lines.iter_mut().max_by_key(|line| line.len())
        {
            longest.truncate(longest.floor_char_boundary(longest.len() * 3 / 4));
            longest.push('…');
        }
        lines.join("\n")
    }
}

/// Checks any webhook's response for a refusal: a status other than 2xx, or one of the chat
/// services' error formats.
pub(super) fn ensure_accepted(response: &WebhookResponse) -> Result<(), DeliveryError> {
    if response.status == StatusCode::TOO_MANY_REQUESTS {
        return Err(rate_limit_error(RATE_LIMIT_DELAY, response));
    }
    if !response.status.is_success() {
        let why =
            format!("it answered {}{}", response.status.as_u16(), status_hint(response.status));
        let retry = response.retry_after.map_or(Retry::Backoff, Retry::After);
        return Err(DeliveryError { retry, ..response_error(why, response) });
    }

    let document: Value = serde_json::from_str(&response.body).unwrap_or_default();
    // Other services send `"code": 200` for success, so only Feishu's own codes count here.
    let feishu_code =
        integer_field(&document, "code").filter(|code| matches!(code, 9499 | 19000..20000));
    match integer_field(&document, "errcode").or(feishu_code) {
        None | Some(0) if document["ok"] == false => {
            Err(response_error("it refused".to_owned(), response))
        }
        None | Some(0) => Ok(()),
        Some(code) => Err(refusal_error(code, response)),
    }
}

fn integer_field(document: &Value, name: &str) -> Option<i64> {
    let value = document.get(name)?;
    value.as_i64().or_else(|| value.as_str()?.parse().ok())
}

fn refusal_error(code: i64, response: &WebhookResponse) -> DeliveryError {
    let remedy = match code {
        // DingTalk bans for ten minutes.
        130_101 | 410_100 => return rate_limit_error(Duration::from_mins(10), response),
        // WeCom and Feishu count by the minute.
        45_009 | 11_232 => return rate_limit_error(RATE_LIMIT_DELAY, response),
        310_000 => ": compare `keyword`, `secret_file` and the allowed addresses with the robot's",
        19_021 => ": compare `secret_file` with the robot's, and look at this machine's clock",
        19_022 => ": the robot does not allow this machine's address",
        19_024 => ": set `keyword` to one of the robot's",
        _ => "",
    };
    response_error(format!("it refused with code {code}{remedy}"), response)
}

fn rate_limit_error(default_delay: Duration, response: &WebhookResponse) -> DeliveryError {
    let delay = response.retry_after.unwrap_or(default_delay);
    let why = format!(
        "its rate limit was exceeded, so it takes nothing for {}: give Grayfin a robot or webhook \
         of its own",
        format_duration(millis(delay))
    );
    DeliveryError { retry: Retry::After(delay), ..response_error(why, response) }
}

/// Keeps the response body apart from the reason: it may echo a secret from the URL.
fn response_error(why: String, response: &WebhookResponse) -> DeliveryError {
    let body = response.body.replace(char::is_control, " ");
    DeliveryError {
        output: grayfin_types::text::truncate_foreign(body.trim()).into_owned(),
        ..why.into()
    }
}

#[cfg(test)]
mod tests {
    use grayfin_types::notifications::Notification;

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
    fn a_chat_message_counts_as_delivered_only_on_a_success_response() {
        let answer = |body: &str| WebhookResponse {
            status: StatusCode::OK,
            body: body.into(),
            retry_after: None,
        };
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
    fn people_are_mentioned_in_each_services_way_but_not_for_good_news() {
        let address = WebhookUrl::new("https://chat.example/", "").unwrap();
        let webhook = Webhook { address, token: None, ca: None, proxy: None, proxy_login: None };
        let test = Notification::for_test("a".into(), "x".into(), 0);
        let success = Notification {
            state: Some(grayfin_types::rollout::RolloutState::Succeeded),
            ..test.clone()
        };
        let with_phone = ["ann", "all", "13800000000"].map(str::to_owned);
        for (service, mention, expected) in [
            (
                ChatService::DingTalk,
                &with_phone[..],
                r#""at":{"atMobiles":["13800000000"],"atUserIds":["ann"],"isAtAll":true}"#,
            ),
            (
                ChatService::WeCom,
                &with_phone[..],
                r#""mentioned_list":["ann","@all"],"mentioned_mobile_list":["13800000000"]"#,
            ),
            (
                ChatService::Feishu,
                &with_phone[..2],
                r#"x\n<at user_id=\"ann\">ann</at> <at user_id=\"all\">all</at>"#,
            ),
            (ChatService::DingTalk, &with_phone[..], "x @ann @13800000000"),
            (ChatService::Slack, &with_phone[..2], r"x\n<@ann> <!channel>"),
        ] {
            assert_eq!(service.check_mentions(mention), Ok(()));
            let chat = Chat {
                service,
                webhook: webhook.clone(),
                secret: None,
                keyword: None,
                mention: mention.to_vec(),
                mention_refusal: Arc::default(),
            };
            let body = |notification: &Notification| {
                let message = Message::for_test(notification.clone());
                chat.build_request(&message, chat.mentions_for(&message), None, 0).1.to_string()
            };
            assert!(body(&test).contains(expected), "{}", body(&test));
            assert!(!body(&success).contains("ann"), "{}", body(&success));
        }
    }

    #[test]
    fn a_long_text_keeps_keyword_and_command_and_mentions_nobody() {
        let text = format!("<!channel> <at user_id=\"all\"> {}", "节点".repeat(3_000));
        let notification = Notification {
            remedy: "`grayfin x`".to_owned(),
            ..Notification::for_test("a".into(), text, 0)
        };
        let address = WebhookUrl::new("https://chat.example/", "").unwrap();
        let webhook = Webhook { address, token: None, ca: None, proxy: None, proxy_login: None };
        for service in [ChatService::WeCom, ChatService::Feishu, ChatService::Slack] {
            let keyword = Some("告警".to_owned());
            let chat = Chat {
                service,
                webhook: webhook.clone(),
                secret: None,
                keyword,
                mention: Vec::new(),
                mention_refusal: Arc::default(),
            };
            let text = chat.render_text(&Message::for_test(notification.clone()));
            assert!(text.len() <= TEXT_MAX && !text.contains('<'), "{text}");
            assert!(text.starts_with("告警\n") && text.contains("`grayfin x`"), "{text}");
        }
    }
}
