//! One POST of a document, over TLS or without, directly or through a proxy.

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use data_encoding::BASE64;
use grayfin_proto::{clock::system_ms, dial};
use http_body_util::{BodyExt, Limited};
use hyper::{
    Request, Response, StatusCode, Uri,
    body::Incoming,
    client::conn::http1,
    header::{
        AUTHORIZATION, CONNECTION, CONTENT_TYPE, HOST, PROXY_AUTHORIZATION, RETRY_AFTER, USER_AGENT,
    },
    http::request::Builder,
};
use hyper_util::rt::TokioIo;
use rustls::{ClientConfig, RootCertStore, pki_types::ServerName};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    task::JoinSet,
};
use tokio_rustls::TlsConnector;

use crate::notifiers::{load_root_certificates, read_secret, tls_hint};

/// The maximum size of a response body.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// A webhook URL. Its path and query may hold a secret, and are never shown.
#[derive(Clone)]
pub(super) struct WebhookUrl {
    uri: Uri,
    host: String,
    port: u16,
    secure: bool,
}

impl fmt::Debug for WebhookUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name())
    }
}

impl WebhookUrl {
    /// Validates a URL. Errors never quote the URL, which may contain a secret. `login` is the
    /// configuration key to suggest if the URL contains a password.
    pub(super) fn new(url: &str, login: &str) -> Result<Self, String> {
        let uri: Uri = url.parse().map_err(|_| "is not a URL".to_owned())?;
        let secure = match uri.scheme_str() {
            Some("https") => true,
            Some("http") => false,
            Some(_) | None => return Err("must begin with `https://` or `http://`".to_owned()),
        };
        if uri.authority().is_some_and(|authority| authority.as_str().contains('@')) {
            return Err(format!("has a password in it: use `{login}`"));
        }

        // An IPv6 address is bracketed in a URL, but nowhere else.
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        if host.is_empty() {
            return Err("names no host".to_owned());
        }
        let port = uri.port_u16().unwrap_or(if secure { 443 } else { 80 });
        Ok(Self { uri, host, port, secure })
    }

    /// Host and port, without the secret parts.
    pub(super) fn name(&self) -> String {
        format!("{}:{}", self.uri.host().unwrap_or_default(), self.port)
    }

    pub(super) const fn is_secure(&self) -> bool {
        self.secure
    }
}

/// Where documents are posted.
#[derive(Debug, Clone)]
pub(crate) struct Webhook {
    pub(super) address: WebhookUrl,
    pub(super) token: Option<PathBuf>,
    pub(super) ca: Option<PathBuf>,
    pub(super) proxy: Option<WebhookUrl>,
    /// A file with `USER:PASSWORD` for the proxy.
    pub(super) proxy_login: Option<PathBuf>,
}

/// The body is empty if it was cut off or exceeds the limit.
#[derive(Debug)]
pub(super) struct WebhookResponse {
    pub(super) status: StatusCode,
    pub(super) body: Vec<u8>,
    pub(super) retry_after: Option<Duration>,
}

/// Parses `Retry-After`: seconds, or a date. The result is between a second and an hour.
fn parse_retry_after(value: &str, now_ms: u64) -> Option<Duration> {
    let seconds = value.trim().parse().ok().or_else(|| {
        let at = jiff::fmt::rfc2822::parse(value).ok()?.timestamp().as_second();
        Some(u64::try_from(at).ok()?.saturating_sub(now_ms / 1_000))
    })?;
    Some(Duration::from_secs(seconds.clamp(1, 3_600)))
}

/// The tasks that drive a request's connections; dropping the set aborts them.
type ConnectionTasks = JoinSet<Result<(), hyper::Error>>;

impl Webhook {
    /// Posts a document, appending `query` to the URL's query. The caller must set a timeout.
    pub(super) async fn post(
        &self,
        query: &str,
        document: String,
    ) -> Result<WebhookResponse, String> {
        let request = self.build_request(query, document).await?;
        let first_hop = self.proxy.as_ref().unwrap_or(&self.address);
        let stream = dial::connect((first_hop.host.as_str(), first_hop.port)).await;
        let stream = stream.map_err(|e| match &self.proxy {
            Some(proxy) => format!("the proxy {} cannot be reached: {e}", proxy.name()),
            None => format!("it cannot be reached: {e}"),
        })?;
        self.post_over(stream, request).await
    }

    async fn post_over(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        request: Request<String>,
    ) -> Result<WebhookResponse, String> {
        let mut tasks = ConnectionTasks::new();
        let response = if !self.address.secure {
            send(stream, request, &mut tasks).await?
        } else if self.proxy.is_some() {
            let tunnel = self.open_tunnel(stream, &mut tasks).await?;
            send(self.connect_tls(tunnel).await?, request, &mut tasks).await?
        } else {
            send(self.connect_tls(stream).await?, request, &mut tasks).await?
        };

        let status = response.status();
        let retry_after = response.headers().get(RETRY_AFTER);
        let retry_after =
            retry_after.and_then(|it| parse_retry_after(it.to_str().ok()?, system_ms()));
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
        Ok(WebhookResponse {
            status,
            retry_after,
            body: body.map(|collected| collected.to_bytes().into()).unwrap_or_default(),
        })
    }

    /// Opens a CONNECT tunnel, so that the proxy sees neither the URL's secret nor the
    /// notification.
    async fn open_tunnel(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        tasks: &mut ConnectionTasks,
    ) -> Result<impl AsyncRead + AsyncWrite + Unpin + Send + 'static, String> {
        let target = self.address.name();
        let request = self.add_proxy_auth(Request::connect(&target).header(HOST, &target)).await?;
        let request = request.body(String::new()).map_err(|e| e.to_string())?;
        let response = send(stream, request, tasks).await.map_err(|e| format!("the proxy: {e}"))?;
        let status = response.status();
        if !status.is_success() {
            return Err(format!("the proxy answered {}{}", status.as_u16(), status_hint(status)));
        }
        hyper::upgrade::on(response).await.map(TokioIo::new).map_err(|e| format!("the proxy: {e}"))
    }

    async fn add_proxy_auth(&self, request: Builder) -> Result<Builder, String> {
        let Some(file) = &self.proxy_login else { return Ok(request) };
        let login = BASE64.encode(read_secret("proxy_login_file", file).await?.as_bytes());
        Ok(request.header(PROXY_AUTHORIZATION, format!("Basic {login}")))
    }

    async fn connect_tls<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
    ) -> Result<tokio_rustls::client::TlsStream<S>, String> {
        let connector = TlsConnector::from(Arc::new(tls_config(self.ca.as_deref()).await?));
        let name = ServerName::try_from(self.address.host.clone()).map_err(|e| e.to_string())?;
        connector.connect(name, stream).await.map_err(|e| {
            let e = e.to_string();
            format!("no TLS with it: {}", tls_hint(&e).unwrap_or(&e))
        })
    }

    async fn build_request(
        &self,
        query: &str,
        document: String,
    ) -> Result<Request<String>, String> {
        let uri = &self.address.uri;
        let authority = uri.authority().map(|it| it.as_str()).unwrap_or_default();
        let mut target = uri.path_and_query().map_or("/", |path| path.as_str()).to_owned();
        if !query.is_empty() {
            target = format!("{target}{}{query}", if uri.query().is_some() { '&' } else { '?' });
        }

        let mut request = Request::post(&target);
        // Plain HTTP uses no tunnel, so the proxy needs its login and the absolute URL here.
        if self.proxy.is_some() && !self.address.secure {
            request =
                self.add_proxy_auth(request.uri(format!("http://{authority}{target}"))).await?;
        }
        if let Some(file) = &self.token {
            let token = read_secret("token_file", file).await?;
            request = request.header(AUTHORIZATION, format!("Bearer {token}"));
        }

        request
            .header(HOST, authority)
            .header(CONTENT_TYPE, "application/json; charset=utf-8")
            .header(USER_AGENT, concat!("grayfin/", env!("CARGO_PKG_VERSION")))
            .header(CONNECTION, "close")
            .body(document)
            // The original error is dropped, because it could reveal a secret header.
            .map_err(|_| "the token has characters that a header cannot have".to_owned())
    }
}

/// The remedy for an HTTP status, as a sentence suffix.
pub(super) fn status_hint(status: StatusCode) -> &'static str {
    if status.is_redirection() {
        ": give the address that it leads to"
    } else if status == StatusCode::PROXY_AUTHENTICATION_REQUIRED {
        ": it wants the right `proxy_login_file`"
    } else {
        ""
    }
}

async fn tls_config(ca: Option<&Path>) -> Result<ClientConfig, String> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(load_root_certificates(ca).await?);
    let provider = Arc::new(grayfin_proto::certificate_files::crypto_provider());
    let config = ClientConfig::builder_with_provider(provider);
    let config = config.with_safe_default_protocol_versions().map_err(|e| e.to_string())?;
    let mut config = config.with_root_certificates(roots).with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(config)
}

async fn send(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: Request<String>,
    tasks: &mut ConnectionTasks,
) -> Result<Response<Incoming>, String> {
    let connection_error = |e: hyper::Error| format!("the connection broke: {e}");
    let (mut sender, connection) =
        http1::handshake(TokioIo::new(stream)).await.map_err(connection_error)?;
    tasks.spawn(connection.with_upgrades());
    sender.send_request(request).await.map_err(connection_error)
}

#[cfg(test)]
mod tests {
    use grayfin_proto::{
        COORDINATOR_NAME,
        certificates::{self, Identity},
    };
    use rustls::{
        ServerConfig,
        pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    };
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
    use tokio_rustls::TlsAcceptor;

    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        let seconds = |value| parse_retry_after(value, 1_798_545_610_000).map(|it| it.as_secs());
        let values = ["30", "0", "999999", "Tue, 29 Dec 2026 12:02:10 GMT", "soon"];
        assert_eq!(values.map(seconds), [Some(30), Some(1), Some(3_600), Some(120), None]);
    }

    /// A server with a certificate of this CA, which is made.
    fn acceptor(ca: &Path) -> TlsAcceptor {
        certificates::create_ca(ca).unwrap();
        certificates::issue(ca, &Identity::Coordinator(1), &ca.join("server")).unwrap();
        let certificate = CertificateDer::from_pem_file(ca.join("server.pem")).unwrap();
        let key = PrivateKeyDer::from_pem_file(ca.join("server.key")).unwrap();
        let provider = Arc::new(grayfin_proto::certificate_files::crypto_provider());
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certificate], key)
            .unwrap();
        TlsAcceptor::from(Arc::new(config))
    }

    async fn read_to(stream: &mut (impl AsyncRead + Unpin), end: &[u8]) -> Option<String> {
        let mut said = Vec::new();
        while !said.ends_with(end) {
            said.push(stream.read_u8().await.ok()?);
        }
        String::from_utf8(said).ok()
    }

    #[tokio::test]
    async fn secrets_are_sent_only_to_whom_the_given_authority_knows_and_not_to_a_proxy() {
        let dir = tempfile::tempdir().unwrap();
        let (ours, other) = (dir.path().join("ours"), dir.path().join("other"));
        let (acceptor, token, login) =
            (acceptor(&ours), dir.path().join("token"), dir.path().join("login"));
        certificates::create_ca(&other).unwrap();
        std::fs::write(&token, "\u{feff}s3cret\r\n").unwrap();
        std::fs::write(&login, "ann:open").unwrap();
        let url = format!("https://{COORDINATOR_NAME}/hook?key=s3cret");
        for (ca, known, proxy) in
            [(&ours, true, false), (&other, false, false), (&ours, true, true)]
        {
            let webhook = Webhook {
                address: WebhookUrl::new(&url, "").unwrap(),
                token: Some(token.clone()),
                ca: Some(ca.join("ca.pem")),
                proxy: proxy.then(|| WebhookUrl::new("http://proxy:3128", "").unwrap()),
                proxy_login: proxy.then(|| login.clone()),
            };
            let (here, mut there) = duplex(64 << 10);
            let site = async {
                if proxy {
                    let asked = read_to(&mut there, b"\r\n\r\n").await.unwrap();
                    assert!(asked.starts_with(&format!("CONNECT {COORDINATOR_NAME}:443 ")));
                    assert!(asked.contains("Basic YW5uOm9wZW4=") && !asked.contains("s3cret"));
                    there.write_all(b"HTTP/1.1 200 Established\r\n\r\n").await.unwrap();
                }
                let mut stream = acceptor.accept(there).await.ok()?;
                let said = read_to(&mut stream, b"{}").await?;
                stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
                stream.flush().await.unwrap();
                Some(said)
            };
            let request = webhook.build_request("a=b", "{}".to_owned()).await.unwrap();
            let (heard, sent) = tokio::join!(site, webhook.post_over(here, request));
            assert_eq!((heard.is_some(), sent.is_ok()), (known, known), "{sent:?}");
            assert!(heard.is_none_or(|heard| heard.starts_with("POST /hook?key=s3cret&a=b ")
                && heard.contains("Bearer s3cret\r\n")
                && !heard.contains("Basic")));
        }
    }
}
