//! `[notify]`: the notification channels, and the message that they send.

mod chat;
mod command;
mod mail;
mod webhook;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use grayfin_coordinator_core::{
    advice::notifications::{is_pause, is_success},
    state::code_policy::code_policy,
    status_view::impact::ImpactSummary,
};
use grayfin_language::Language;
use grayfin_proto::{util::clock::wall_ms, wire::documents};
use grayfin_types::{
    Code,
    notifications::{Notification, NotificationKind},
    text::{format_duration, millis, quoted},
    ways_out::WaysOut,
};
use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, pem::PemObject},
};
use serde::{Deserialize, Serialize};

use self::{
    chat::{Chat, ChatService},
    mail::Mail,
    webhook::{Webhook, WebhookUrl},
};

/// A notification channel.
#[derive(Debug, Clone)]
pub(crate) enum Notifier {
    /// An executable with its arguments; the document is its standard input.
    Command(Vec<String>),
    /// The document is posted there.
    Webhook(Webhook),
    Chat(Chat),
    Mail(Mail),
}

/// Why a notifier failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DeliveryError {
    /// What went wrong. No secrets: it is logged.
    pub(crate) why: String,
    /// The other side's own output. It may hold secrets, so it is only for operators.
    pub(crate) output: String,
    pub(crate) retry: Retry,
    /// The recipients of a mail who got it all the same.
    pub(crate) reached: Vec<String>,
}

/// When a failed delivery is repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Retry {
    Backoff,
    /// The service's rate limit was hit: it takes nothing for this long.
    After(Duration),
    Never,
    /// The message has arrived, but not as it should.
    Needless,
}

/// The wait after a refusal for rate that names no time.
const RATE_LIMIT_DELAY: Duration = Duration::from_secs(60);

/// Exchange Online takes 30 mails a minute.
const MAIL_INTERVAL: Duration = Duration::from_secs(4);

impl From<String> for DeliveryError {
    fn from(why: String) -> Self {
        Self { why, output: String::new(), retry: Retry::Backoff, reached: Vec::new() }
    }
}

impl DeliveryError {
    /// The full description, for operators.
    pub(crate) fn describe(&self) -> String {
        if self.output.is_empty() {
            return self.why.clone();
        }
        format!("{}; it said: {}", self.why, quoted(&self.output))
    }
}

impl Notifier {
    /// Its display name, without secrets.
    pub(crate) fn name(&self) -> String {
        match self {
            Self::Command(command) => {
                format!("command {}", command.first().map_or("", String::as_str))
            }
            Self::Webhook(webhook) => format!("webhook {}", webhook.address.name()),
            Self::Chat(chat) => format!("{} {}", chat.service.name(), chat.webhook.address.name()),
            Self::Mail(mail) => format!("mail {}", mail.server()),
        }
    }

    /// The least time between two messages; `None` without a rate limit.
    pub(crate) fn interval(&self) -> Option<Duration> {
        match self {
            Self::Command(_) | Self::Webhook(_) => None,
            Self::Chat(chat) => Some(chat.interval()),
            Self::Mail(_) => Some(MAIL_INTERVAL),
        }
    }

    /// Sends a message to all recipients but those `reached` before, with `limit` as the timeout.
    pub(crate) async fn send(
        &self,
        message: &Message,
        reached: &[String],
        limit: Duration,
    ) -> Result<(), DeliveryError> {
        let document = serde_json::to_string(message).map_err(|e| e.to_string())?;
        match self {
            Self::Command(command) => command::run_command(command, &document, limit).await,
            Self::Webhook(webhook) => {
                with_timeout(limit, async {
                    chat::ensure_accepted(&webhook.post("", document).await?)
                })
                .await
            }
            Self::Chat(chat) => with_timeout(limit, Box::pin(chat.send(message, wall_ms()))).await,
            Self::Mail(mail) => with_timeout(limit, Box::pin(mail.send(message, reached))).await,
        }
    }
}

async fn with_timeout(
    limit: Duration,
    delivery: impl Future<Output = Result<(), DeliveryError>>,
) -> Result<(), DeliveryError> {
    let timeout_error = |_| format!("no answer within {}", format_duration(millis(limit)));
    tokio::time::timeout(limit, delivery).await.map_err(timeout_error)?
}

/// Explains the TLS errors whose own words name no cause.
fn tls_hint(error: &str) -> Option<&'static str> {
    if error.contains("CaUsedAsEndEntity") {
        Some(
            "the server presents a CA certificate as its own, as `openssl req -x509` makes them: \
             give it one with `basicConstraints=CA:FALSE`",
        )
    } else if ["HandshakeFailure", "ProtocolVersion", "peer is incompatible"]
        .iter()
        .any(|it| error.contains(it))
    {
        Some(
            "the server has no TLS that Grayfin speaks, which is 1.2 with ECDHE and GCM, or 1.3: \
             send through a relay of your own",
        )
    } else {
        None
    }
}

/// Reads a secret from its file on each use, as it may be rotated.
async fn read_secret(key: &str, file: &Path) -> Result<String, String> {
    Ok(read_text(key, file).await?.trim().to_owned())
}

async fn read_text(key: &str, file: &Path) -> Result<String, String> {
    let path = file.to_owned();
    let result = tokio::task::spawn_blocking(move || documents::read_text_file(&path)).await;
    result.unwrap_or_else(|e| Err(e.into())).map_err(|e| unreadable_message(key, file, &e))
}

fn unreadable_message(key: &str, file: &Path, error: &std::io::Error) -> String {
    let file = file.display();
    format!(
        "read `{key}` `{file}`: {error}; put it into /etc/grayfin, for the user `grayfin` to read"
    )
}

/// Loads the trusted root certificates from a file, or else from the system.
async fn load_root_certificates(ca: Option<&Path>) -> Result<Vec<CertificateDer<'static>>, String> {
    let mut certificates = if let Some(file) = ca {
        let pem = read_text("ca", file).await?;
        CertificateDer::pem_slice_iter(pem.as_bytes()).flatten().collect()
    } else {
        let native = tokio::task::spawn_blocking(rustls_native_certs::load_native_certs).await;
        native.map_err(|e| e.to_string())?.certs
    };
    // A system's trust store may hold old certificates that cannot be parsed.
    certificates.retain(|certificate| RootCertStore::empty().add(certificate.clone()).is_ok());
    if !certificates.is_empty() {
        return Ok(certificates);
    }
    match ca {
        Some(file) => Err(format!("no certificate in `{}` can be used", file.display())),
        None => Err("this machine has no list of trusted authorities: set `ca`".to_owned()),
    }
}

/// A notification, with the status at the time of sending, which may be hours later.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Message {
    #[serde(flatten)]
    pub(crate) notification: Notification,
    #[serde(flatten)]
    pub(crate) outlook: ImpactSummary,
    /// At a halt, and after a failure.
    pub(crate) ways_out: Option<WaysOut>,
    /// The URL of its page; empty without `[web]`.
    pub(crate) page: String,
    /// The language for chats and mail. The document is in English.
    #[serde(skip)]
    pub(crate) language: Language,
    /// More successes, which share a chat message or mail with this one.
    #[serde(skip)]
    pub(crate) merged: Vec<Notification>,
    /// Set for a test that nobody asked for.
    #[serde(skip)]
    pub(crate) mentions_nobody: bool,
}

impl Message {
    pub(crate) fn for_test(notification: Notification) -> Self {
        Self {
            notification,
            outlook: ImpactSummary::default(),
            ways_out: None,
            page: String::new(),
            language: Language::English,
            merged: Vec::new(),
            mentions_nobody: false,
        }
    }

    pub(crate) fn notifications(&self) -> impl Iterator<Item = &Notification> {
        [&self.notification].into_iter().chain(&self.merged)
    }

    /// Whether it is good news, or a pause that somebody asked for.
    fn is_routine(&self) -> bool {
        !self.outlook.urgent
            && (is_success(&self.notification)
                || is_pause(&self.notification)
                || self.notification.event == NotificationKind::Resolved)
    }

    /// The subject line, which a phone's lock screen shows.
    fn subject(&self) -> String {
        let notification = &self.notification;
        let translate = |text: &str| self.language.translate(text).into_owned();
        let urgent = if self.outlook.urgent { translate("URGENT ") } else { String::new() };
        let topic = notification
            .cluster
            .as_ref()
            .map_or_else(|| translate("fleet rollout"), ToString::to_string);

        if matches!(notification.event, NotificationKind::Test) {
            return translate("Grayfin: a test");
        }
        if notification.code == Some(Code::Internal) && notification.cluster.is_none() {
            return format!("{urgent}{}", translate("Grayfin: a coordinator has exited"));
        }
        if !self.merged.is_empty() {
            return translate(&format!(
                "Grayfin: {} rollouts have succeeded",
                self.merged.len() + 1
            ));
        }

        let has_halted_or_ended =
            matches!(notification.event, NotificationKind::Halted | NotificationKind::Ended);
        let outcome = if is_pause(notification) {
            translate("paused")
        } else if matches!(notification.event, NotificationKind::Resolved) {
            translate("alarm has ended")
        } else if notification.code.is_some_and(|code| code_policy(code).is_alarm) {
            translate("needs you")
        } else if has_halted_or_ended && let Some(state) = notification.state {
            translate(&state.to_string())
        } else {
            translate("waits")
        };
        format!("{urgent}Grayfin: {topic} {}", outcome.as_str())
    }

    /// The human-readable text: what happened, whether the database is serving, whether it can
    /// wait, and what to type.
    fn lines(&self) -> Vec<String> {
        let Self { ways_out, page, language, merged, .. } = self;
        let clusters = self.notifications().filter_map(|it| Some(it.cluster.as_ref()?.as_str()));
        let hosts = self.notifications().filter_map(|it| Some(it.host.as_ref()?.as_str()));
        // Cluster and host names must not be translated.
        language.with_language(|| grayfin_language::keep_names(clusters.chain(hosts)));
        if !merged.is_empty() {
            let texts = self.notifications().map(|it| language.translate(&it.text).into_owned());
            return [self.subject()].into_iter().chain(texts).collect();
        }

        let mut body = self.notification_lines();
        if let Some(ways) = ways_out {
            body.extend(self.ways_out_lines(ways));
        }
        let lines = [self.subject()].into_iter().chain(body).chain([page.clone()]);
        lines.filter(|line| !line.is_empty()).collect()
    }

    /// What happened, its impact and its remedy, translated. A line that does not apply is empty.
    fn notification_lines(&self) -> Vec<String> {
        let Self { notification, outlook, language, .. } = self;
        let code =
            notification.code.filter(|_| !is_pause(notification)).map(|code| format!(" ({code})"));
        let labelled = |label: &str, text: &str| match text {
            "" => String::new(),
            _ => format!("{label}{text}"),
        };
        let needs_explanation = code.is_some() || outlook.urgent;
        let rollout_to_explain = notification.rollout.as_ref().filter(|_| needs_explanation);
        let lines = [
            format!("{}{}", notification.text, code.unwrap_or_default()),
            outlook.serves.clone(),
            outlook.urgency.clone(),
            labelled("To do: ", &notification.remedy),
            rollout_to_explain
                .map(|id| format!("More: `grayfin explain {id}`"))
                .unwrap_or_default(),
        ];
        lines.map(|line| language.translate(&line).into_owned()).to_vec()
    }

    /// The rollout's progress and the numbered menu of its ways out, translated.
    fn ways_out_lines(&self, ways: &WaysOut) -> Vec<String> {
        let translate = |text: &str| self.language.translate(text).into_owned();
        let mut lines = vec![translate(&ways.progress), translate(&ways.heading())];
        lines.extend(ways.leading_line().map(|line| translate(&line)));
        for item in ways.menu() {
            let text = item.text(|way| way.title.clone());
            lines.push(format!("{}. {}", item.number, translate(&text)));
            if let Ok(way) = item.way
                && let Some(lack) = way.describe_lack()
            {
                lines.push(translate(&lack));
            }
        }
        lines
    }
}

/// The allowed timeouts for one attempt, in milliseconds.
const TIMEOUT_MS: std::ops::RangeInclusive<u64> = 100..=300_000;

/// The name of an invalid field, and the reason.
type FieldError = (String, String);

/// `[notify]` before validation.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RawNotifyConfig {
    command: Option<Vec<String>>,
    url: Option<String>,
    token_file: Option<PathBuf>,
    ca: Option<PathBuf>,
    proxy: Option<String>,
    proxy_login_file: Option<PathBuf>,
    dingtalk: Option<RawChatConfig>,
    wecom: Option<RawChatConfig>,
    feishu: Option<RawChatConfig>,
    slack: Option<RawChatConfig>,
    mail: Option<mail::RawMailConfig>,
    #[serde(default = "default_timeout_ms")]
    timeout_ms: u64,
    #[serde(default = "default_wait_ms")]
    wait_ms: u64,
}

/// A chat service's table before validation.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawChatConfig {
    url: String,
    secret_file: Option<PathBuf>,
    keyword: Option<String>,
    #[serde(default)]
    mention: Vec<String>,
    ca: Option<PathBuf>,
    proxy: Option<String>,
    proxy_login_file: Option<PathBuf>,
}

impl RawChatConfig {
    fn to_webhook(&self, table: &str, base: &Path) -> Result<Webhook, FieldError> {
        let field_error = |key: &'static str| move |why: String| (format!("{table}.{key}"), why);
        let address = WebhookUrl::new(&self.url, "token_file").map_err(field_error("url"))?;
        let proxy = self.proxy.as_deref().map(|url| WebhookUrl::new(url, "proxy_login_file"));
        let proxy = proxy.transpose().map_err(field_error("proxy"))?;
        if proxy.is_none() && self.proxy_login_file.is_some() {
            return Err(field_error("proxy")(
                "is missing: `proxy_login_file` is for it".to_owned(),
            ));
        }

        let resolve = |path: &Option<PathBuf>| path.as_ref().map(|path| base.join(path));
        let ca = resolve(&self.ca);
        let proxy_login = resolve(&self.proxy_login_file);
        Ok(Webhook { address, token: None, ca, proxy, proxy_login })
    }

    fn validate(self, service: ChatService, base: &Path) -> Result<Chat, FieldError> {
        let table = format!("notify.{}", service.name());
        if self.secret_file.is_some() && !service.supports_signing() {
            let why = "this service knows no signature: its `url` is the secret".to_owned();
            return Err((format!("{table}.secret_file"), why));
        }
        let webhook = self.to_webhook(&table, base)?;
        service.check_mentions(&self.mention).map_err(|why| (format!("{table}.mention"), why))?;
        let secret = self.secret_file.map(|file| base.join(file));
        Ok(Chat {
            service,
            webhook,
            secret,
            keyword: self.keyword,
            mention: self.mention,
            mention_refusal: Arc::default(),
        })
    }
}

const fn default_timeout_ms() -> u64 {
    10_000
}

/// Long enough for a DolphinDB controller to catch up, short compared to a night.
const fn default_wait_ms() -> u64 {
    900_000
}

/// The validated `[notify]` section.
#[derive(Debug, Clone)]
pub struct NotifyConfig {
    pub(crate) ways: Vec<Notifier>,
    /// The timeout for one attempt on one channel.
    pub(crate) limit: Duration,
    /// A notification is sent once a rollout or fleet rollout has waited this long for an
    /// operator.
    pub(crate) wait: Duration,
}

impl RawNotifyConfig {
    /// Validates the section; relative paths are resolved against `base`. An error names the field
    /// and what is wrong with it.
    pub fn validate(self, base: &Path) -> Result<NotifyConfig, (String, String)> {
        let field_error = |field: &str, why: &str| Err((field.to_owned(), why.to_owned()));
        let mut notifiers = Vec::new();
        if let Some(command) = self.command {
            let command = crate::site_command::resolve(command, base)
                .map_err(|why| ("notify.command".to_owned(), why))?;
            notifiers.push(Notifier::Command(command));
        }

        let Self { ca, proxy, proxy_login_file, token_file, .. } = self;
        if let Some(url) = self.url {
            let raw_webhook =
                RawChatConfig { url, ca, proxy, proxy_login_file, ..RawChatConfig::default() };
            let token = token_file.map(|file| base.join(file));
            notifiers.push(Notifier::Webhook(Webhook {
                token,
                ..raw_webhook.to_webhook("notify", base)?
            }));
        } else if token_file.is_some() || ca.is_some() || proxy.is_some() {
            let why = "is missing: `token_file`, `ca` and `proxy` are for it; those of a chat \
                       service go into its own table";
            return field_error("notify.url", why);
        }

        for (service, chat) in [
            (ChatService::DingTalk, self.dingtalk),
            (ChatService::WeCom, self.wecom),
            (ChatService::Feishu, self.feishu),
            (ChatService::Slack, self.slack),
        ] {
            if let Some(chat) = chat {
                notifiers.push(Notifier::Chat(chat.validate(service, base)?));
            }
        }
        if let Some(mail) = self.mail {
            notifiers.push(Notifier::Mail(mail.validate(base)?));
        }

        if notifiers.is_empty() {
            let why = "needs a `command` or a `url`, or a table `dingtalk`, `wecom`, `feishu`, \
                       `slack` or `mail`";
            return field_error("notify", why);
        }
        if !TIMEOUT_MS.contains(&self.timeout_ms) {
            let why = format!("must be from {} to {}", TIMEOUT_MS.start(), TIMEOUT_MS.end());
            return field_error("notify.timeout_ms", &why);
        }

        Ok(NotifyConfig {
            ways: notifiers,
            limit: Duration::from_millis(self.timeout_ms),
            wait: Duration::from_millis(self.wait_ms),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(text: &str) -> Result<NotifyConfig, String> {
        let raw: RawNotifyConfig = toml::from_str(text).map_err(|e| e.message().to_owned())?;
        let checked = raw.validate(Path::new("/etc/grayfin"));
        checked.map_err(|(field, why)| format!("{field} {why}"))
    }

    #[test]
    fn a_secret_in_the_address_is_in_no_name_and_no_error() {
        let settings = check("url = \"https://hooks.example/send?key=s3cret\"").unwrap();
        assert_eq!(settings.ways[0].name(), "webhook hooks.example:443");
        assert_eq!((settings.limit.as_secs(), settings.wait.as_secs()), (10, 900));
        assert!(!format!("{settings:?}").contains("s3cret"));
        for bad in ["ftp://h/s3cret", "https://", "h s3cret", "https://u:s3cret@h/x", "/s3cret"] {
            let why = check(&format!("url = \"{bad}\"")).unwrap_err();
            assert!(why.starts_with("notify.url") && !why.contains("s3cret"), "{why}");
        }
    }

    #[test]
    fn a_requested_pause_has_no_error_code() {
        let notification = Notification {
            event: NotificationKind::Waiting,
            state: Some(grayfin_types::rollout::RolloutState::Paused),
            code: Some(Code::WrongState),
            cluster: "trade".parse().ok(),
            rollout: "r1".parse().ok(),
            ..Notification::for_test("a".to_owned(), "It is paused".to_owned(), 0)
        };
        let message = Message::for_test(notification);
        assert!(message.is_routine());
        assert_eq!(message.lines(), ["Grayfin: trade paused", "It is paused"]);
    }

    #[test]
    fn invalid_notify_settings_are_refused_with_the_cause() {
        for (text, expected) in [
            ("", "needs a `command` or a `url`"),
            ("command = []", "notify.command needs a program"),
            ("command = [\"no/such\"]", "no program `/etc/grayfin/no/such`"),
            ("token_file = \"t\"", "notify.url is missing"),
            ("command = [\"true\"]\ntimeout_ms = 1", "notify.timeout_ms must be from 100"),
            ("wecom = { url = 'http://h', secret_file = 's' }", "wecom.secret_file this service"),
            ("slack = { url = 'http://h', proxy = 'http://u:p@x' }", "use `proxy_login_file`"),
            (
                "wecom = { url = 'http://h', mention = ['@ann'] }",
                "wecom.mention `@ann` is no user ID",
            ),
            ("feishu = { url = 'http://h', mention = ['13800000000'] }", "only by their user ID"),
            ("proxy = 'http://x'\nslack = { url = 'http://h' }", "go into its own table"),
            ("mail = { server = 'h', from = 'a@b', to = ['a@b'] }", "server must be `HOST:PORT`"),
            ("mail = { server = 'h:25', from = 'a@b', to = ['ann'] }", "`ann` is no mail address"),
            (
                "mail = { server = 'h:25', from = 'a@b', to = ['a@b'], security = 'none', user = \
                 'a', password_file = 'p' }",
                "no password is sent without TLS",
            ),
            ("command = [\"true\"]\ncolour = 1", "unknown field `colour`"),
        ] {
            let why = check(text).unwrap_err();
            assert!(why.contains(expected), "{why} should have {expected}");
        }
    }
}
