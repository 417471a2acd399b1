//! Mail, by SMTP: the coordinator's service may not run `sendmail`.

use std::path::{Path, PathBuf};

use lettre::{
    AsyncSmtpTransport, AsyncTransport, Tokio1Executor,
    message::{Mailbox, header::ContentType},
    transport::smtp::{
        self,
        authentication::Credentials,
        client::{Certificate, CertificateStore, Tls, TlsParameters},
    },
};
use serde::Deserialize;

use crate::notifiers::{DeliveryError, FieldError, Message, load_root_certificates, read_secret};

/// How the connection to the mail server is encrypted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum SmtpSecurity {
    #[default]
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
    #[serde(default)]
    security: SmtpSecurity,
    user: Option<String>,
    password_file: Option<PathBuf>,
    ca: Option<PathBuf>,
}

impl RawMailConfig {
    pub(super) fn validate(self, base: &Path) -> Result<Mail, FieldError> {
        let wrong = |key: &str, why: &str| (format!("notify.mail.{key}"), why.to_owned());
        let mailbox = |key: &str, text: &str| {
            text.parse().map_err(|_| wrong(key, &format!("`{text}` is no mail address")))
        };
        let server = self.server.rsplit_once(':');
        let server = server.and_then(|(host, port)| Some((host, port.parse().ok()?)));
        let (host, port) = server.ok_or_else(|| wrong("server", "must be `HOST:PORT`"))?;
        if self.to.is_empty() {
            return Err(wrong("to", "names nobody"));
        }
        let login = match (self.user, self.password_file) {
            (None, None) => None,
            (Some(_), None) | (None, Some(_)) => {
                return Err(wrong("user", "and `password_file` go together"));
            }
            (Some(_), Some(_)) if self.security == SmtpSecurity::None => {
                return Err(wrong("security", "is `none`: no password is sent without TLS"));
            }
            (Some(user), Some(file)) => Some((user, base.join(file))),
        };
        Ok(Mail {
            host: host.trim_matches(['[', ']']).to_owned(),
            port,
            security: self.security,
            from: mailbox("from", &self.from)?,
            to: self.to.iter().map(|to| mailbox("to", to)).collect::<Result<_, _>>()?,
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

    pub(super) async fn send(&self, message: &Message) -> Result<(), DeliveryError> {
        let letter = lettre::Message::builder().from(self.from.clone()).subject(message.subject());
        let letter = self.to.iter().cloned().fold(letter, |letter, to| letter.to(to));
        let letter = letter.header(ContentType::TEXT_PLAIN).body(message.lines().join("\n\n"));
        let letter = letter.map_err(|e| e.to_string())?;
        // The timeout of the whole attempt applies instead.
        let mut server = AsyncSmtpTransport::<Tokio1Executor>::builder_dangerous(&self.host)
            .port(self.port)
            .timeout(None)
            .tls(match self.security {
                SmtpSecurity::StartTls => Tls::Required(self.tls_parameters().await?),
                SmtpSecurity::Tls => Tls::Wrapper(self.tls_parameters().await?),
                SmtpSecurity::None => Tls::None,
            });
        if let Some((user, file)) = &self.login {
            let password = read_secret("password_file", file).await?;
            server = server.credentials(Credentials::new(user.clone(), password));
        }
        server.build().send(letter).await.map(drop).map_err(|error| smtp_error(&error))
    }

    async fn tls_parameters(&self) -> Result<TlsParameters, String> {
        let mut trust =
            TlsParameters::builder(self.host.clone()).certificate_store(CertificateStore::None);
        for authority in load_root_certificates(self.ca.as_deref()).await? {
            let authority = Certificate::from_der(authority.to_vec()).map_err(|e| e.to_string())?;
            trust = trust.add_root_certificate(authority);
        }
        trust.build().map_err(|e| e.to_string())
    }
}

/// Keeps the server's reply apart from the reason: it may echo what it was sent.
fn smtp_error(error: &smtp::Error) -> DeliveryError {
    match error.status() {
        Some(code) => {
            DeliveryError { why: format!("it refused with {code}"), said: error.to_string() }
        }
        None => error.to_string().into(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use data_encoding::BASE64;
    use grayfin_types::notices::Notice;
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

    #[tokio::test]
    async fn a_password_goes_only_through_tls_to_a_server_that_is_known() {
        let dir = tempfile::tempdir().unwrap();
        let made = || rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let (ours, other) = (made(), made());
        std::fs::write(dir.path().join("ours"), ours.cert.pem()).unwrap();
        std::fs::write(dir.path().join("other"), other.cert.pem()).unwrap();
        std::fs::write(dir.path().join("password"), "s3cret\n").unwrap();
        grayfin_proto::certificate_files::install_provider();
        let key = PrivateKeyDer::try_from(ours.signing_key.serialize_der()).unwrap();
        let config = ServerConfig::builder().with_no_client_auth();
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
                Message::for_test(Notice::for_test("a".to_owned(), "Hello".to_owned(), 0));
            let both = async { tokio::join!(Box::pin(mail.send(&message)), server) };
            let (told, heard) = tokio::time::timeout(Duration::from_secs(60), both).await.unwrap();
            assert_eq!((told.is_ok(), heard.is_some()), (ca == "ours", ca == "ours"), "{told:?}");
            let login = BASE64.encode(b"\0ann\0s3cret");
            assert!(heard.is_none_or(|it| it.contains(&login) && it.contains("Hello")));
        }
    }
}
