//! Mail, by SMTP: the coordinator's service may not run `sendmail`.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use grayfin_types::text::truncate_foreign;
use lettre::{
    Address,
    message::{
        Mailbox,
        header::{ContentType, MIME_VERSION_1_0},
    },
    transport::smtp::{
        self,
        authentication::{Credentials, DEFAULT_MECHANISMS},
        client::{AsyncSmtpConnection, Certificate, CertificateStore, TlsParameters},
        commands,
        extension::{ClientId, MailParameter},
    },
};
use serde::Deserialize;

use crate::notifiers::{
    DeliveryError, FieldError, Message, RATE_LIMIT_DELAY, Retry, load_root_certificates,
    read_secret, tls_hint,
};

/// On this port, servers expect TLS from the first byte.
const IMPLICIT_TLS_PORT: u16 = 465;

const QUIT_TIMEOUT: Duration = Duration::from_secs(1);

/// How the connection to the mail server is encrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum SmtpSecurity {
    StartTls,
    Tls,
    None,
}

/// `[notify.mail]` before validation.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawMailConfig {
    server: String,
    from: String,
    to: Vec<String>,
    security: Option<SmtpSecurity>,
    user: Option<String>,
    password_file: Option<PathBuf>,
    ca: Option<PathBuf>,
}

impl RawMailConfig {
    pub(super) fn validate(self, base: &Path) -> Result<Mail, FieldError> {
        let field_error = |key: &str, why: &str| (format!("notify.mail.{key}"), why.to_owned());
        let parse_mailbox = |key: &str, text: &str| {
            let parsed = text.parse();
            let text = truncate_foreign(text);
            parsed.map_err(|_| field_error(key, &format!("`{text}` is no mail address")))
        };

        let server = self.server.rsplit_once(':');
        let server = server.and_then(|(host, port)| Some((host, port.parse().ok()?)));
        let (host, port) = server.ok_or_else(|| field_error("server", "must be `HOST:PORT`"))?;
        if self.to.is_empty() {
            return Err(field_error("to", "names nobody"));
        }

        let default_security =
            if port == IMPLICIT_TLS_PORT { SmtpSecurity::Tls } else { SmtpSecurity::StartTls };
        let security = self.security.unwrap_or(default_security);
        let login = match (self.user, self.password_file) {
            (None, None) => None,
            (Some(_), None) | (None, Some(_)) => {
                return Err(field_error("user", "and `password_file` go together"));
            }
            (Some(_), Some(_)) if security == SmtpSecurity::None => {
                return Err(field_error("security", "is `none`: no password is sent without TLS"));
            }
            (Some(user), Some(file)) => Some((user, base.join(file))),
        };

        Ok(Mail {
            host: host.trim_matches(['[', ']']).to_owned(),
            port,
            security,
            from: parse_mailbox("from", &self.from)?,
            to: self.to.iter().map(|to| parse_mailbox("to", to)).collect::<Result<_, _>>()?,
            login,
            ca: self.ca.map(|file| base.join(file)),
        })
    }
}

/// The site's mail server, and the recipients.
#[derive(Debug, Clone)]
pub(crate) struct Mail {
    host: String,
    port: u16,
    security: SmtpSecurity,
    from: Mailbox,
    to: Vec<Mailbox>,
    /// A user, and the file with the password.
    login: Option<(String, PathBuf)>,
    ca: Option<PathBuf>,
}

impl Mail {
    pub(super) fn server(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }

    /// Sends one mail to all recipients but those `reached` before. If the server refuses one
    /// recipient, the others still get the mail.
    pub(super) async fn send(
        &self,
        message: &Message,
        reached: &[String],
    ) -> Result<(), DeliveryError> {
        let email = self.compose(message)?;
        let mut server = self.connect().await?;
        let is_ascii = self.to.iter().chain([&self.from]).all(|it| it.email.to_string().is_ascii());
        let options = if is_ascii { Vec::new() } else { vec![MailParameter::SmtpUtfEight] };
        server
            .command(commands::Mail::new(Some(self.from.email.clone()), options))
            .await
            .map_err(smtp_error)?;

        let mut accepted = Vec::new();
        let mut refused = Vec::new();
        for recipient in
            self.to.iter().map(|it| &it.email).filter(|it| !reached.contains(&it.to_string()))
        {
            match server.command(commands::Rcpt::new(recipient.clone(), Vec::new())).await {
                Ok(_) => accepted.push(recipient.to_string()),
                Err(error) if error.status().is_some() => refused.push((recipient, error)),
                Err(error) => return Err(smtp_error(error)),
            }
        }

        if !accepted.is_empty() {
            server.command(commands::Data).await.map_err(smtp_error)?;
            server.message(&email.formatted()).await.map_err(smtp_error)?;
        }
        // The mail is sent, so a server that hangs now must not fail the attempt.
        drop(tokio::time::timeout(QUIT_TIMEOUT, server.quit()).await);

        if refused.is_empty() {
            return Ok(());
        }
        let is_partly_delivered = !accepted.is_empty() || !reached.is_empty();
        Err(DeliveryError { reached: accepted, ..recipients_error(&refused, is_partly_delivered) })
    }

    fn compose(&self, message: &Message) -> Result<lettre::Message, String> {
        // A retry reuses the message id, so that mail clients show the mail once. A mail that
        // merges several notifications has other content, so it gets another id.
        let id = match message.merged.last() {
            Some(last) => format!("{}.{}", message.notification.id, last.id),
            None => message.notification.id.clone(),
        };
        let builder = lettre::Message::builder()
            .from(self.from.clone())
            .subject(message.subject())
            .message_id(Some(format!("<{id}.grayfin@{}>", self.from.email.domain())))
            .header(MIME_VERSION_1_0)
            .header(ContentType::TEXT_PLAIN);
        let builder = self.to.iter().cloned().fold(builder, |builder, to| builder.to(to));
        builder.body(message.lines().join("\n\n")).map_err(|e| e.to_string())
    }

    /// Connects and logs in. The caller must set a timeout.
    async fn connect(&self) -> Result<AsyncSmtpConnection, DeliveryError> {
        let address = (self.host.as_str(), self.port);
        let client_id = ClientId::default();
        let implicit_tls = match self.security {
            SmtpSecurity::Tls => Some(self.tls_parameters().await?),
            SmtpSecurity::StartTls | SmtpSecurity::None => None,
        };
        let server =
            AsyncSmtpConnection::connect_tokio1(address, None, &client_id, implicit_tls, None);
        let mut server = Box::pin(server).await.map_err(smtp_error)?;

        if self.security == SmtpSecurity::StartTls {
            // A server without STARTTLS causes an error: there is no fallback to plain text.
            server.starttls(self.tls_parameters().await?, &client_id).await.map_err(smtp_error)?;
        }

        if let Some((user, file)) = &self.login {
            let credentials =
                Credentials::new(user.clone(), read_secret("password_file", file).await?);
            server.auth(DEFAULT_MECHANISMS, &credentials).await.map_err(smtp_error)?;
        }
        Ok(server)
    }

    async fn tls_parameters(&self) -> Result<TlsParameters, String> {
        let mut builder =
            TlsParameters::builder(self.host.clone()).certificate_store(CertificateStore::None);
        for authority in load_root_certificates(self.ca.as_deref()).await? {
            let authority = Certificate::from_der(authority.to_vec()).map_err(|e| e.to_string())?;
            builder = builder.add_root_certificate(authority);
        }
        builder.build().map_err(|e| e.to_string())
    }
}

/// Converts an SMTP error. The server's reply is kept apart from the reason, because the reply may
/// echo what was sent to the server.
fn smtp_error(error: smtp::Error) -> DeliveryError {
    let reply = error.to_string();
    let why = match error.status().map(u16::from) {
        Some(421) => {
            let why = "it is busy, or its rate limit was exceeded (421)".to_owned();
            return DeliveryError {
                output: reply,
                retry: Retry::After(RATE_LIMIT_DELAY),
                ..why.into()
            };
        }
        Some(535) => format!("it refused the login (535): {LOGIN_HINT}"),
        Some(code) => format!("it refused with {code}"),
        // The SMTP library discards a reply that is not UTF-8, including its status code.
        None if std::error::Error::source(&error)
            .is_some_and(|it| it.is::<std::str::Utf8Error>()) =>
        {
            format!("its answer is not in UTF-8, which is mostly a refused login: {LOGIN_HINT}")
        }
        None => match tls_hint(&reply) {
            Some(hint) => hint.to_owned(),
            None => return reply.into(),
        },
    };
    DeliveryError { output: reply, ..why.into() }
}

const LOGIN_HINT: &str = "check `user` and `password_file`; QQ Mail and 163 Mail want the \
                          authorisation code (授权码), not the password";

/// Builds the error for refused recipients. If the server accepted other recipients, a permanent
/// refusal is caused by the address, and a retry would not help.
fn recipients_error(
    refused: &[(&Address, smtp::Error)],
    is_partly_delivered: bool,
) -> DeliveryError {
    let describe = |(to, error): &(&Address, smtp::Error)| {
        format!("{to} ({})", error.status().map_or(0, u16::from))
    };
    let recipients = refused.iter().map(describe).collect::<Vec<_>>().join(", ");
    let why = if is_partly_delivered {
        format!("it refused {recipients}; the other recipients have it")
    } else {
        format!("it refused every recipient: {recipients}")
    };

    let is_final = is_partly_delivered && refused.iter().all(|(_, error)| error.is_permanent());
    DeliveryError {
        output: refused.first().map(|(_, error)| error.to_string()).unwrap_or_default(),
        retry: if is_final { Retry::Never } else { Retry::Backoff },
        ..why.into()
    }
}

#[cfg(test)]
mod tests {
    use data_encoding::BASE64;
    use grayfin_types::notifications::Notification;
    use rustls::{ServerConfig, pki_types::PrivateKeyDer};
    use tokio::{
        io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader},
        net::TcpListener,
    };
    use tokio_rustls::TlsAcceptor;

    use super::*;

    /// Plays a server, until the client leaves or asks for TLS. Returns what it was sent.
    async fn serve(stream: impl AsyncRead + AsyncWrite + Unpin, greeting: &str) -> String {
        let (mut stream, mut heard) = (BufReader::new(stream), String::new());
        let mut answer = greeting;
        while stream.write_all(answer.as_bytes()).await.is_ok() && answer != "220 continue\r\n" {
            let mut line = String::new();
            if stream.read_line(&mut line).await.unwrap_or(0) == 0 {
                break;
            }
            heard.push_str(&line);
            answer = match line.get(..4) {
                Some("DATA") => "354 continue\r\n",
                _ if heard.contains("DATA") && !heard.contains("\n.\r\n") => "",
                Some("EHLO") => "250-here\r\n250-STARTTLS\r\n250 AUTH PLAIN\r\n",
                Some("STAR") => "220 continue\r\n",
                Some("AUTH") => "235 welcome\r\n",
                Some(_) | None => "250 ok\r\n",
            };
        }
        heard
    }

    fn mail(server: &str, more: &str, base: &Path) -> Mail {
        let text =
            format!("server = '{server}'\nfrom = 'g@a.example'\nto = ['dba@a.example']\n{more}");
        toml::from_str::<RawMailConfig>(&text).unwrap().validate(base).unwrap()
    }

    #[test]
    fn port_465_has_tls_from_the_first_byte() {
        let security = |server, more| mail(server, more, Path::new("/")).security;
        assert_eq!(security("h:465", ""), SmtpSecurity::Tls);
        assert_eq!(security("h:587", ""), SmtpSecurity::StartTls);
        assert_eq!(security("h:465", "security = 'starttls'"), SmtpSecurity::StartTls);
    }

    #[tokio::test]
    async fn obscure_failures_name_their_cause() {
        let dir = tempfile::tempdir().unwrap();
        grayfin_proto::tls::certificate_files::install_provider();
        // As `openssl req -x509` makes it.
        let mut params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = params.self_signed(&key).unwrap();
        std::fs::write(dir.path().join("ca"), certificate.pem()).unwrap();
        let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
        let config = ServerConfig::builder_with_provider(
            grayfin_proto::tls::certificate_files::crypto_provider().into(),
        );
        let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let config = config.with_single_cert(vec![certificate.der().clone()], key).unwrap();
        let acceptor = TlsAcceptor::from(std::sync::Arc::new(config));
        let in_gbk = &b"535 \xc7\xeb\xca\xb9\xd3\xc3\r\n"[..];
        let handshake_failure = &[0x15, 3, 3, 0, 2, 2, 40][..];
        for (security, answer, expected) in [
            ("none", Some(in_gbk), "授权码"),
            ("tls", Some(handshake_failure), "send through a relay"),
            ("tls", None, "CA:FALSE"),
        ] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let more = format!("security = '{security}'\nca = 'ca'");
            let mail = mail(&listener.local_addr().unwrap().to_string(), &more, dir.path());
            let server = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                match answer {
                    Some(bytes) => stream.write_all(bytes).await.unwrap(),
                    None => drop(acceptor.accept(&mut stream).await),
                }
                stream
            };
            let message =
                Message::for_test(Notification::for_test("a".to_owned(), String::new(), 0));
            let (sent, _stream) = tokio::join!(Box::pin(mail.send(&message, &[])), server);
            assert!(sent.as_ref().is_err_and(|it| it.why.contains(expected)), "{sent:?}");
        }
    }

    #[tokio::test]
    async fn a_password_goes_only_through_tls_to_a_server_that_is_known() {
        let dir = tempfile::tempdir().unwrap();
        let made = || rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let (ours, other) = (made(), made());
        std::fs::write(dir.path().join("ours"), ours.cert.pem()).unwrap();
        std::fs::write(dir.path().join("other"), other.cert.pem()).unwrap();
        std::fs::write(dir.path().join("password"), "s3cret\n").unwrap();
        grayfin_proto::tls::certificate_files::install_provider();
        let key = PrivateKeyDer::try_from(ours.signing_key.serialize_der()).unwrap();
        let config = ServerConfig::builder_with_provider(
            grayfin_proto::tls::certificate_files::crypto_provider().into(),
        );
        let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let config = config.with_single_cert(vec![ours.cert.der().clone()], key).unwrap();
        let acceptor = TlsAcceptor::from(std::sync::Arc::new(config));
        for (security, ca) in
            [("starttls", "ours"), ("tls", "ours"), ("starttls", "other"), ("tls", "other")]
        {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let text = format!(
                "server = '{}'\nsecurity = '{security}'\nca = '{ca}'\nuser = 'ann'\npassword_file = 'password'\n\
                 from = 'g@a.example'\nto = ['dba@a.example']",
                listener.local_addr().unwrap()
            );
            let mail =
                toml::from_str::<RawMailConfig>(&text).unwrap().validate(dir.path()).unwrap();
            let server = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut greeting = "220 ready\r\n";
                if security == "starttls" {
                    let open = serve(&mut stream, std::mem::take(&mut greeting)).await;
                    assert!(!open.contains("AUTH"), "{open}");
                }
                Some(serve(acceptor.accept(stream).await.ok()?, greeting).await)
            };
            let message =
                Message::for_test(Notification::for_test("a".to_owned(), "Hello".to_owned(), 0));
            let both = async { tokio::join!(Box::pin(mail.send(&message, &[])), server) };
            let (told, heard) = tokio::time::timeout(Duration::from_secs(60), both).await.unwrap();
            assert_eq!((told.is_ok(), heard.is_some()), (ca == "ours", ca == "ours"), "{told:?}");
            let login = BASE64.encode(b"\0ann\0s3cret");
            assert!(heard.is_none_or(|it| it.contains(&login) && it.contains("Hello")));
        }
    }
}
