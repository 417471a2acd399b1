//! One POST of a document, over TLS or without, directly or through a proxy.

use std::{
    error::Error,
    fmt,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use grayfin_proto::{net::client::error_chain, util::clock::system_ms, wire::documents};
use reqwest::{
    Client, Proxy, Response, StatusCode, Url,
    header::{CONTENT_TYPE, RETRY_AFTER},
    redirect,
};
use rustls::{ClientConfig, RootCertStore};

use crate::notifiers::{load_root_certificates, read_secret, tls_hint};

/// The maximum size of a response body.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// A webhook URL. Its path and query may hold a secret, and are never shown.
#[derive(Clone)]
pub(super) struct WebhookUrl(Url);

impl fmt::Debug for WebhookUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name())
    }
}

impl WebhookUrl {
    /// Validates a URL. Errors never quote the URL, which may contain a secret. `login` is the
    /// configuration key to suggest if the URL contains a password.
    pub(super) fn new(url: &str, login: &str) -> Result<Self, String> {
        let url = Url::parse(url).map_err(|_| "is not a URL".to_owned())?;
        if !matches!(url.scheme(), "https" | "http") {
            return Err("must begin with `https://` or `http://`".to_owned());
        }
        if !url.username().is_empty() || url.password().is_some() {
            return Err(format!("has a password in it: use `{login}`"));
        }
        Ok(Self(url))
    }

    /// Host and port, without the secret parts.
    pub(super) fn name(&self) -> String {
        let port = self.0.port_or_known_default().unwrap_or_default();
        format!("{}:{port}", self.0.host_str().unwrap_or_default())
    }

    fn is_loopback(&self) -> bool {
        let host = self.0.host_str().unwrap_or_default().trim_matches(['[', ']']);
        host == "localhost" || host.parse().is_ok_and(|it: IpAddr| it.is_loopback())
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
    pub(super) body: String,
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

impl Webhook {
    /// Posts a document, appending `query` to the URL's query. The caller must set a timeout.
    pub(super) async fn post(
        &self,
        query: &str,
        document: String,
    ) -> Result<WebhookResponse, String> {
        let mut url = self.address.0.clone();
        if !query.is_empty() {
            let queries = Vec::from_iter(self.address.0.query().into_iter().chain([query]));
            url.set_query(Some(&queries.join("&")));
        }

        let mut request = self.client().await?.post(url);
        if let Some(file) = &self.token {
            request = request.bearer_auth(read_secret("token_file", file).await?);
        }
        let request = request.header(CONTENT_TYPE, "application/json; charset=utf-8");
        let response = request.body(document).send().await.map_err(|e| self.describe_error(e))?;

        let retry_after = response.headers().get(RETRY_AFTER);
        Ok(WebhookResponse {
            status: response.status(),
            retry_after: retry_after
                .and_then(|it| parse_retry_after(it.to_str().ok()?, system_ms())),
            body: read_body(response).await.unwrap_or_default(),
        })
    }

    /// Built for each message, so that changed certificates and logins count at once.
    async fn client(&self) -> Result<Client, String> {
        let needs_tls = self.proxy.iter().chain([&self.address]).any(|it| it.0.scheme() == "https");
        let mut builder = Client::builder()
            .tls_backend_preconfigured(tls_config(self.ca.as_deref(), needs_tls).await?)
            .user_agent(concat!("grayfin/", env!("CARGO_PKG_VERSION")))
            // After a 302 the POST would become a GET, which succeeds and delivers nothing.
            .redirect(redirect::Policy::none());

        if let Some(url) = &self.proxy {
            let mut proxy = Proxy::all(url.0.clone()).map_err(|e| self.describe_error(e))?;
            if let Some(file) = &self.proxy_login {
                let login = read_secret("proxy_login_file", file).await?;
                let (user, password) = login.split_once(':').unwrap_or((&login, ""));
                proxy = proxy.basic_auth(user, password);
            }
            builder = builder.proxy(proxy);
        } else if self.address.is_loopback() {
            // The environment's proxy would get the token, and reach its own machine.
            builder = builder.no_proxy();
        }
        builder.build().map_err(|e| self.describe_error(e))
    }

    fn describe_error(&self, error: reqwest::Error) -> String {
        if error.is_builder() && self.token.is_some() {
            return "the token has characters that a header cannot have".to_owned();
        }
        let is_connect = error.is_connect();
        let error = error.without_url();
        let chain = error_chain(&error);
        let causes = std::iter::successors(Some::<&dyn Error>(&error), |it| (*it).source());
        let cause = causes.last().map(ToString::to_string).unwrap_or_default();

        if let Some(hint) = tls_hint(&chain) {
            format!("no TLS with it: {hint}")
        } else if !is_connect {
            format!("the connection broke: {cause}")
        } else if chain.contains("proxy authorization required") {
            format!(
                "the proxy answered 407{}",
                status_hint(StatusCode::PROXY_AUTHENTICATION_REQUIRED)
            )
        } else if let Some(proxy) = &self.proxy {
            format!("it cannot be reached through the proxy {}: {cause}", proxy.name())
        } else {
            format!("it cannot be reached: {cause}")
        }
    }
}

async fn read_body(mut response: Response) -> Option<String> {
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.ok()? {
        body.extend(chunk);
        if body.len() > RESPONSE_BYTES_MAX {
            return None;
        }
    }
    Some(documents::decode(&body).text)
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

async fn tls_config(ca: Option<&Path>, needs_roots: bool) -> Result<ClientConfig, String> {
    let mut roots = RootCertStore::empty();
    if needs_roots {
        roots.add_parsable_certificates(load_root_certificates(ca).await?);
    }
    let provider = Arc::new(grayfin_proto::tls::certificate_files::crypto_provider());
    let config = ClientConfig::builder_with_provider(provider);
    let config = config.with_safe_default_protocol_versions().map_err(|e| e.to_string())?;
    let mut config = config.with_root_certificates(roots).with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(config)
}

#[cfg(test)]
mod tests {
    use rustls::{ServerConfig, pki_types::PrivateKeyDer};
    use tokio::{
        io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
    };
    use tokio_rustls::TlsAcceptor;

    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        let seconds = |value| parse_retry_after(value, 1_798_545_610_000).map(|it| it.as_secs());
        let values = ["30", "0", "999999", "Tue, 29 Dec 2026 12:02:10 GMT", "soon"];
        assert_eq!(values.map(seconds), [Some(30), Some(1), Some(3_600), Some(120), None]);
    }

    /// A server whose certificate is written to `ca`.
    fn acceptor(ca: &Path) -> TlsAcceptor {
        let names = ["127.0.0.1", "chat.example"].map(str::to_owned);
        let identity = rcgen::generate_simple_self_signed(names).unwrap();
        std::fs::write(ca, identity.cert.pem()).unwrap();
        let certificate = identity.cert.der().clone();
        let key = PrivateKeyDer::Pkcs8(identity.signing_key.serialize_der().into());
        let provider = Arc::new(grayfin_proto::tls::certificate_files::crypto_provider());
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

    async fn listen() -> (TcpListener, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        (listener, address)
    }

    fn webhook(url: &str) -> Webhook {
        let address = WebhookUrl::new(url, "").unwrap();
        Webhook { address, token: None, ca: None, proxy: None, proxy_login: None }
    }

    /// Reads one request, and returns it.
    async fn answer(
        mut stream: impl AsyncRead + AsyncWriteExt + Unpin,
        response: &[u8],
    ) -> Option<String> {
        let request = read_to(&mut stream, b"{}").await?;
        stream.write_all(response).await.unwrap();
        stream.shutdown().await.unwrap();
        Some(request)
    }

    const NO_CONTENT: &[u8] = b"HTTP/1.1 204 No Content\r\n\r\n";

    #[tokio::test]
    async fn secrets_are_sent_only_to_whom_the_given_authority_knows_and_not_to_a_proxy() {
        let dir = tempfile::tempdir().unwrap();
        let [ours, other, token, login] =
            ["ours", "other", "token", "login"].map(|it| dir.path().join(it));
        acceptor(&other);
        let acceptor = acceptor(&ours);
        std::fs::write(&token, "\u{feff}s3cret\r\n").unwrap();
        std::fs::write(&login, "ann:open").unwrap();

        for (ca, is_known, has_proxy) in
            [(&ours, true, false), (&other, false, false), (&ours, true, true)]
        {
            let (listener, address) = listen().await;
            let host = if has_proxy { "chat.example" } else { &address };
            let webhook = Webhook {
                token: Some(token.clone()),
                ca: Some(ca.clone()),
                proxy: has_proxy
                    .then(|| WebhookUrl::new(&format!("http://{address}"), "").unwrap()),
                proxy_login: has_proxy.then(|| login.clone()),
                ..webhook(&format!("https://{host}/hook?key=s3cret"))
            };
            let site = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                if has_proxy {
                    let request = read_to(&mut stream, b"\r\n\r\n").await.unwrap();
                    assert!(request.starts_with("CONNECT chat.example:443 "));
                    assert!(request.contains("Basic YW5uOm9wZW4=") && !request.contains("s3cret"));
                    stream.write_all(b"HTTP/1.1 200 Established\r\n\r\n").await.unwrap();
                }
                answer(acceptor.accept(stream).await.ok()?, NO_CONTENT).await
            };

            let (request, result) = tokio::join!(site, webhook.post("a=b", "{}".to_owned()));
            assert_eq!((request.is_some(), result.is_ok()), (is_known, is_known), "{result:?}");
            assert!(
                result.err().is_none_or(|it| it.contains("certificate") && !it.contains("s3cret"))
            );
            assert!(request.is_none_or(|it| it.starts_with("POST /hook?key=s3cret&a=b ")
                && it.contains("Bearer s3cret\r\n")
                && !it.contains("Basic")));
        }
    }

    /// Runs again in a process of its own, which has the variable.
    #[tokio::test]
    async fn the_environments_proxy_is_used_but_not_for_loopback() {
        if std::env::var_os("GRAYFIN_TEST_PROXY").is_some() {
            let (listener, address) = listen().await;
            let site = async { answer(listener.accept().await.unwrap().0, NO_CONTENT).await };
            let local = webhook(&format!("http://{address}/"));
            tokio::join!(site, local.post("", "{}".to_owned())).1.unwrap();
            webhook("http://chat.invalid/hook").post("", "{}".to_owned()).await.unwrap();
            return;
        }

        let (listener, address) = listen().await;
        let mut child = tokio::process::Command::new(std::env::current_exe().unwrap());
        child.arg("the_environments_proxy_is_used").env_clear().kill_on_drop(true);
        child.env("GRAYFIN_TEST_PROXY", "1").env("HTTP_PROXY", format!("http://{address}"));
        let proxy = async {
            let request = answer(listener.accept().await.unwrap().0, NO_CONTENT).await.unwrap();
            assert!(request.starts_with("POST http://chat.invalid/hook "), "{request}");
        };
        let both = async { tokio::join!(proxy, child.output()).1.unwrap() };
        let output = tokio::time::timeout(Duration::from_mins(1), both).await.unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    #[tokio::test]
    async fn a_proxy_may_have_tls_and_is_named_if_it_wants_a_login() {
        let ca = tempfile::NamedTempFile::new().unwrap();
        let acceptor = acceptor(ca.path());
        let (listener, address) = listen().await;
        let webhook = Webhook {
            ca: Some(ca.path().to_owned()),
            proxy: Some(WebhookUrl::new(&format!("https://{address}"), "").unwrap()),
            ..webhook("https://chat.example/s3cret")
        };
        let proxy = async {
            let mut stream = acceptor.accept(listener.accept().await.unwrap().0).await.unwrap();
            read_to(&mut stream, b"\r\n\r\n").await.unwrap();
            stream.write_all(b"HTTP/1.1 407 Login\r\n\r\n").await.unwrap();
            stream.shutdown().await.unwrap();
        };

        let ((), result) = tokio::join!(proxy, webhook.post("", "{}".to_owned()));
        assert_eq!(
            result.unwrap_err(),
            "the proxy answered 407: it wants the right `proxy_login_file`"
        );
    }

    #[tokio::test]
    async fn a_url_is_encoded_a_gbk_reply_is_decoded_and_no_redirect_is_followed() {
        let (listener, address) = listen().await;
        let webhook = webhook(&format!("http://{address}/告警?to=a b"));
        let response = b"HTTP/1.1 302 Found\r\nlocation: /other\r\n\
                         content-type: text/plain; charset=GBK\r\n\r\n\xb4\xed\xce\xf3";
        let site = async { answer(listener.accept().await.unwrap().0, response).await.unwrap() };

        let (request, response) = tokio::join!(site, webhook.post("", "{}".to_owned()));
        assert!(request.starts_with("POST /%E5%91%8A%E8%AD%A6?to=a%20b "), "{request}");
        let response = response.unwrap();
        assert_eq!((response.status, response.body.as_str()), (StatusCode::FOUND, "错误"));
    }
}
