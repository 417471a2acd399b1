//! `[notify]`: the site's webhook and command, by which notices go out.

use std::{
    fmt,
    path::{Path, PathBuf},
    process::Stdio,
    sync::Arc,
    time::Duration,
};

use grayfin_proto::outgoing;
use grayfin_types::{
    notices::Notice,
    text::{duration, millis},
};
use hyper::{
    Request, StatusCode, Uri,
    client::conn::http1,
    header::{AUTHORIZATION, CONNECTION, CONTENT_TYPE, HOST, USER_AGENT},
};
use hyper_util::rt::TokioIo;
use rustix::process::{Pid, Signal, kill_process_group};
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, ServerName, pem::PemObject},
};
use serde::Deserialize;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    process::{Child, Command},
};
use tokio_rustls::TlsConnector;

/// A way to tell the site.
#[derive(Debug, Clone)]
pub(crate) enum Way {
    /// A program with its arguments; the document is its standard input.
    Command(Vec<String>),
    /// The document is posted there.
    Webhook(Webhook),
}

/// Why a way failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Failure {
    /// What went wrong. No secrets: it is logged.
    pub(crate) why: String,
    /// The program's own last words. They may hold secrets, and are for the operator who tries it.
    pub(crate) said: String,
}

impl From<String> for Failure {
    fn from(why: String) -> Self {
        Self { why, said: String::new() }
    }
}

impl Failure {
    /// All of it, for operators.
    pub(crate) fn words(&self) -> String {
        if self.said.is_empty() {
            return self.why.clone();
        }
        format!("{}; it said: {}", self.why, self.said)
    }
}

impl Way {
    /// Names it, without secrets.
    pub(crate) fn name(&self) -> String {
        match self {
            Self::Command(command) => {
                format!("command {}", command.first().map_or("", String::as_str))
            }
            Self::Webhook(webhook) => format!("webhook {}", webhook.host()),
        }
    }

    /// Tells, within a limit.
    pub(crate) async fn tell(&self, notice: &Notice, limit: Duration) -> Result<(), Failure> {
        let document = serde_json::to_string(notice).map_err(|e| e.to_string())?;
        match self {
            Self::Command(command) => run_command(command, &document, limit).await,
            Self::Webhook(webhook) => {
                let posted = tokio::time::timeout(limit, webhook.post(document)).await;
                let late = || format!("no answer within {}", duration(millis(limit)));
                posted.map_err(|_| late())?.map_err(Failure::from)
            }
        }
    }
}

// ----
// The site's webhook: one POST of the document, over TLS or without.

/// Where distributions keep the authorities that everybody trusts: CentOS, Kylin and openEuler; Debian;
/// SUSE; Alpine.
const BUNDLES: [&str; 4] = [
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// An address that is told. Its path and query may hold a secret, and are shown nowhere.
#[derive(Clone)]
pub(crate) struct Webhook {
    uri: Uri,
    host: String,
    port: u16,
    secure: bool,
    token: Option<PathBuf>,
    ca: Option<PathBuf>,
}

impl fmt::Debug for Webhook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Webhook").field("host", &self.host()).finish_non_exhaustive()
    }
}

impl Webhook {
    /// Checks an address. The error does not repeat it.
    pub(crate) fn new(
        url: &str,
        token: Option<PathBuf>,
        ca: Option<PathBuf>,
    ) -> Result<Self, String> {
        let uri: Uri = url.parse().map_err(|_| "is not a URL".to_owned())?;
        let secure = match uri.scheme_str() {
            Some("https") => true,
            Some("http") => false,
            Some(_) | None => return Err("must begin with `https://` or `http://`".to_owned()),
        };
        let authority = uri.authority().map(|all| all.as_str()).unwrap_or_default();
        if authority.contains('@') {
            return Err("has a password in it: use `token_file`".to_owned());
        }
        // An IPv6 address stands in brackets there, and nowhere else.
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        if host.is_empty() {
            return Err("names no host".to_owned());
        }
        let port = uri.port_u16().unwrap_or(if secure { 443 } else { 80 });
        Ok(Self { uri, host, port, secure, token, ca })
    }

    /// Names it without its secrets.
    pub(crate) fn host(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }

    /// Posts a document. Whoever calls this sets a limit.
    async fn post(&self, document: String) -> Result<(), String> {
        let request = self.off_thread(|hook| hook.request(document)).await?;
        let stream = outgoing::connect((self.host.as_str(), self.port)).await;
        self.post_over(stream.map_err(|e| format!("it cannot be reached: {e}"))?, request).await
    }

    /// Sends a request over a connection. An answer other than 2xx is an error.
    async fn post_over(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        request: Request<String>,
    ) -> Result<(), String> {
        let status = if self.secure {
            let connector = TlsConnector::from(Arc::new(self.off_thread(Self::trust).await?));
            let name = ServerName::try_from(self.host.clone()).map_err(|e| e.to_string())?;
            let stream = connector.connect(name, stream).await;
            send(stream.map_err(|e| format!("no TLS with it: {e}"))?, request).await?
        } else {
            send(stream, request).await?
        };
        if status.is_success() {
            return Ok(());
        }
        let hint = if status.is_redirection() { ": give the address that it leads to" } else { "" };
        Err(format!("it answered {}{hint}", status.as_u16()))
    }

    /// For what reads a file.
    async fn off_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, String> + Send + 'static,
    ) -> Result<T, String> {
        let hook = self.clone();
        tokio::task::spawn_blocking(move || work(&hook)).await.map_err(|e| e.to_string())?
    }

    fn request(&self, document: String) -> Result<Request<String>, String> {
        let path = self.uri.path_and_query().map_or("/", |path| path.as_str());
        let authority = self.uri.authority().map(|all| all.as_str()).unwrap_or_default();
        let mut request = Request::post(path)
            .header(HOST, authority)
            .header(CONTENT_TYPE, "application/json; charset=utf-8")
            .header(USER_AGENT, concat!("grayfin/", env!("CARGO_PKG_VERSION")))
            .header(CONNECTION, "close");
        if let Some(file) = &self.token {
            let token = std::fs::read_to_string(file)
                .map_err(|e| format!("read `token_file` `{}`: {e}", file.display()))?;
            request = request.header(AUTHORIZATION, format!("Bearer {}", token.trim()));
        }
        // The error could show a header.
        request
            .body(document)
            .map_err(|_| "the token has characters that a header cannot have".to_owned())
    }

    fn trust(&self) -> Result<ClientConfig, String> {
        let mut roots = RootCertStore::empty();
        let known = BUNDLES.iter().map(Path::new).find(|bundle| bundle.is_file());
        let Some(bundle) = self.ca.as_deref().or(known) else {
            return Err("this machine has no list of trusted authorities: set `ca`".to_owned());
        };
        let read = |e: &dyn fmt::Display| format!("read `{}`: {e}", bundle.display());
        let pem = std::fs::read(bundle).map_err(|e| read(&e))?;
        // A system's list may have old ones that nobody can read any more.
        roots.add_parsable_certificates(CertificateDer::pem_slice_iter(&pem).flatten());
        if roots.is_empty() {
            return Err(read(&"no certificate in it can be used"));
        }
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider);
        let config = config.with_safe_default_protocol_versions().map_err(|e| e.to_string())?;
        let mut config = config.with_root_certificates(roots).with_no_client_auth();
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(config)
    }
}

async fn send(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: Request<String>,
) -> Result<StatusCode, String> {
    let lost = |e: hyper::Error| format!("the connection broke: {e}");
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(lost)?;
    let answering = async move { sender.send_request(request).await.map(|answer| answer.status()) };
    tokio::pin!(answering);
    tokio::select! {
        status = &mut answering => status.map_err(lost),
        // With its end, whoever waits for an answer hears why there is none.
        _ = connection => answering.await.map_err(lost),
    }
}

// ----
// The site's command: the document is its standard input, never an argument that `ps` would show.

/// What is kept of the program's complaints.
const SAID_MAX: usize = 300;

/// For the rest of its words, once it has ended: something that it started may hold them open.
const REST_MAX: Duration = Duration::from_millis(200);

/// Runs it to its end, or ends it with all that it started.
async fn run_command(command: &[String], document: &str, limit: Duration) -> Result<(), Failure> {
    let (program, arguments) = command.split_first().ok_or_else(|| "no command".to_owned())?;
    let spawned = Command::new(program)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .process_group(0)
        .spawn()
        .map_err(|e| format!("it does not start: {e}"))?;
    let mut running = Running(spawned);
    let mut said = Vec::new();
    let ended = tokio::time::timeout(limit, talk(&mut running.0, document, &mut said)).await;
    let said = String::from_utf8_lossy(&said).trim().replace('\n', " | ");
    match ended {
        Ok(Ok(status)) if status.success() => Ok(()),
        Ok(Ok(status)) => Err(Failure { why: format!("it ended with {status}"), said }),
        Ok(Err(error)) => Err(Failure { why: format!("it was lost: {error}"), said }),
        Err(_) => {
            let why = format!("it did not end within {} and was ended", duration(millis(limit)));
            Err(Failure { why, said })
        }
    }
}

async fn talk(
    child: &mut Child,
    document: &str,
    said: &mut Vec<u8>,
) -> std::io::Result<std::process::ExitStatus> {
    if let Some(mut input) = child.stdin.take() {
        // One that does not want to read it may still do its work.
        drop(input.write_all(format!("{document}\n").as_bytes()).await);
    }
    let Some(mut errors) = child.stderr.take() else { return child.wait().await };
    let reading = async {
        let mut buffer = [0; 1024];
        while let Ok(count @ 1..) = errors.read(&mut buffer).await {
            said.extend_from_slice(buffer.get(..count).unwrap_or_default());
            let surplus = said.len().saturating_sub(SAID_MAX);
            said.drain(..surplus);
        }
    };
    tokio::pin!(reading);
    tokio::select! {
        status = child.wait() => {
            let status = status?;
            // What it said last says why.
            drop(tokio::time::timeout(REST_MAX, reading).await);
            Ok(status)
        }
        () = &mut reading => child.wait().await,
    }
}

/// A program; if it has not ended by then, it ends with this, and everything that it started.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        // None once it has ended: from then on the number may be another process's.
        let pid = self.0.id().and_then(|pid| i32::try_from(pid).ok());
        if let Some(group) = pid.and_then(Pid::from_raw) {
            kill_process_group(group, Signal::KILL).unwrap_or_default();
        }
    }
}

// ----
// `[notify]` of the configuration.

/// Limits of one try, in milliseconds.
const TIMEOUT_MS: std::ops::RangeInclusive<u64> = 100..=300_000;

/// What the file says, as it is written.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Fragment {
    command: Option<Vec<String>>,
    url: Option<String>,
    token_file: Option<PathBuf>,
    ca: Option<PathBuf>,
    #[serde(default = "timeout_ms")]
    timeout_ms: u64,
    #[serde(default = "wait_ms")]
    wait_ms: u64,
}

const fn timeout_ms() -> u64 {
    10_000
}

/// Long enough for a DolphinDB controller to catch up, short beside a night.
const fn wait_ms() -> u64 {
    900_000
}

/// How the site is told.
#[derive(Debug, Clone)]
pub struct Settings {
    pub(crate) ways: Vec<Way>,
    /// For one try of one way.
    pub(crate) limit: Duration,
    /// A rollout or a campaign that has waited for a person for so long is told.
    pub(crate) wait: Duration,
}

impl Fragment {
    /// Checks it; relative paths start at `base`. An error names the field and what is wrong with it.
    pub fn check(self, base: &Path) -> Result<Settings, (&'static str, String)> {
        let mut ways = Vec::new();
        if let Some(mut command) = self.command {
            let program = command.first_mut().filter(|program| !program.is_empty());
            let program = program.ok_or_else(|| {
                ("notify.command", "needs a program, and its arguments apart from it".to_owned())
            })?;
            if program.contains('/') {
                let path = base.join(&*program);
                if !path.is_file() {
                    let why = format!("there is no program `{}`", path.display());
                    return Err(("notify.command", why));
                }
                *program = path.to_string_lossy().into_owned();
            }
            ways.push(Way::Command(command));
        }
        let file = |path: Option<PathBuf>| path.map(|path| base.join(path));
        if let Some(url) = self.url {
            let webhook = Webhook::new(&url, file(self.token_file), file(self.ca));
            ways.push(Way::Webhook(webhook.map_err(|why| ("notify.url", why))?));
        } else if self.token_file.is_some() || self.ca.is_some() {
            return Err(("notify.url", "is missing: `token_file` and `ca` are for it".to_owned()));
        }
        if ways.is_empty() {
            return Err(("notify", "needs a `command` or a `url`".to_owned()));
        }
        if !TIMEOUT_MS.contains(&self.timeout_ms) {
            let why = format!("must be from {} to {}", TIMEOUT_MS.start(), TIMEOUT_MS.end());
            return Err(("notify.timeout_ms", why));
        }
        Ok(Settings {
            ways,
            limit: Duration::from_millis(self.timeout_ms),
            wait: Duration::from_millis(self.wait_ms),
        })
    }
}

#[cfg(test)]
mod tests {
    use grayfin_proto::{
        COORDINATOR_NAME,
        certificates::{self, Identity},
    };
    use rustls::{ServerConfig, pki_types::PrivateKeyDer};
    use tokio::io::duplex;
    use tokio_rustls::TlsAcceptor;

    use super::*;

    /// A server with a certificate of this CA, which is made.
    fn acceptor(ca: &Path) -> TlsAcceptor {
        certificates::make_ca(ca).unwrap();
        certificates::issue(ca, &Identity::Coordinator(1), &ca.join("server")).unwrap();
        let certificate = CertificateDer::from_pem_file(ca.join("server.pem")).unwrap();
        let key = PrivateKeyDer::from_pem_file(ca.join("server.key")).unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certificate], key)
            .unwrap();
        TlsAcceptor::from(Arc::new(config))
    }

    #[tokio::test]
    async fn the_token_is_sent_only_to_whom_the_given_authority_knows() {
        let dir = tempfile::tempdir().unwrap();
        let (ours, other) = (dir.path().join("ours"), dir.path().join("other"));
        let (acceptor, token) = (acceptor(&ours), dir.path().join("token"));
        certificates::make_ca(&other).unwrap();
        std::fs::write(&token, "s3cret\n").unwrap();
        let url = format!("https://{COORDINATOR_NAME}/hook");
        for (ca, known) in [(&ours, true), (&other, false)] {
            let webhook = Webhook::new(&url, Some(token.clone()), Some(ca.join("ca.pem"))).unwrap();
            let (here, there) = duplex(64 << 10);
            let site = async {
                let mut stream = acceptor.accept(there).await.ok()?;
                let mut said = Vec::new();
                while !said.ends_with(b"{}") {
                    let byte = stream.read_u8().await.ok()?;
                    said.push(byte);
                }
                stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
                stream.flush().await.unwrap();
                Some(String::from_utf8(said).unwrap())
            };
            let request = webhook.request("{}".to_owned()).unwrap();
            let (heard, sent) = tokio::join!(site, webhook.post_over(here, request));
            assert_eq!((heard.is_some(), sent.is_ok()), (known, known), "{sent:?}");
            assert!(heard.is_none_or(|heard| heard.contains("Bearer s3cret")));
        }
    }

    async fn shell(script: &str, limit: Duration) -> Result<(), Failure> {
        run_command(&["sh".to_owned(), "-c".to_owned(), script.to_owned()], "{\"id\":1}", limit)
            .await
    }

    #[tokio::test]
    async fn it_reads_the_document_and_its_end_is_told() {
        let long = Duration::from_secs(60);
        let expected = "read line; [ \"$line\" = '{\"id\":1}' ] && ! read more";
        assert_eq!(shell(expected, long).await, Ok(()));
        assert_eq!(shell("exit 0", long).await, Ok(()), "it need not read");
        let failed = shell("echo no route >&2; exit 3", long).await.unwrap_err();
        assert!(failed.why.contains('3') && failed.said == "no route", "{failed:?}");
        let absent = run_command(&["/no/such".to_owned()], "{}", long).await.unwrap_err();
        assert!(absent.why.contains("does not start"), "{absent:?}");
    }

    #[tokio::test]
    async fn one_that_hangs_is_ended_with_what_it_started() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("pid");
        let script = format!("sleep 600 & echo $! > {}; wait", file.display());
        let late = shell(&script, Duration::from_secs(3)).await.unwrap_err();
        assert!(late.why.contains("was ended"), "{late:?}");
        let pid = std::fs::read_to_string(file).unwrap();
        // A zombie has no command line.
        let line = format!("/proc/{}/cmdline", pid.trim());
        let gone = async {
            while std::fs::read(&line).is_ok_and(|line| !line.is_empty()) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), gone).await.expect("it is ended too");
    }

    fn check(text: &str) -> Result<Settings, String> {
        let fragment: Fragment = toml::from_str(text).map_err(|e| e.message().to_owned())?;
        let checked = fragment.check(Path::new("/etc/grayfin"));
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
    fn what_cannot_work_is_named() {
        for (text, expected) in [
            ("", "needs a `command` or a `url`"),
            ("command = []", "notify.command needs a program"),
            ("command = [\"no/such\"]", "no program `/etc/grayfin/no/such`"),
            ("token_file = \"t\"", "notify.url is missing"),
            ("command = [\"true\"]\ntimeout_ms = 1", "notify.timeout_ms must be from 100"),
            ("command = [\"true\"]\ncolour = 1", "unknown field `colour`"),
        ] {
            let why = check(text).unwrap_err();
            assert!(why.contains(expected), "{why} should have {expected}");
        }
    }
}
