//! Talking to the coordinators: whoever leads is found, and a request that may have been lost is
//! sent again with the same id.

use std::{
    env,
    fs::{self, File},
    io,
    os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, chown},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, SystemTime},
};

use clap::Args;
use grayfin_proto::{
    MESSAGE_MAX,
    certificate_files::{self, CertMismatch, RevocationFile},
    certificates::Identity,
    client::{self, CertRejection, ConnectError, Connector},
    clock::system_ms,
    documents,
    service::Service,
    v1::{
        Document, Empty, Greeting, admission_client::AdmissionClient,
        operator_client::OperatorClient,
    },
};
use grayfin_types::Code;
use rustix::{fs::access, io::Errno};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Response, Status, transport::Channel};

use crate::{
    auth::{CODE, LEADER, STALE},
    cli::output::{Error, Exit, Output},
    raft::sha256_hex,
};

/// What every command needs that talks to coordinators.
#[derive(Debug, Clone, Args)]
pub(crate) struct ConnectionArgs {
    /// Addresses of the coordinators, `host:port`, separated by commas
    #[arg(long, global = true, env = "GRAYFIN_COORDINATORS", value_delimiter = ',')]
    pub(crate) coordinators: Vec<String>,
    /// The folder with your access, if it is not `~/.config/grayfin`
    #[arg(long, global = true, env = "GRAYFIN_ACCESS", value_name = "FOLDER")]
    pub(crate) access: Option<PathBuf>,
    /// The CA's certificate
    #[arg(long, global = true, env = "GRAYFIN_CA", value_name = "FILE")]
    pub(crate) ca: Option<PathBuf>,
    /// Your certificate
    #[arg(long, global = true, env = "GRAYFIN_CERT", value_name = "FILE")]
    pub(crate) cert: Option<PathBuf>,
    /// Your private key
    #[arg(long, global = true, env = "GRAYFIN_KEY", value_name = "FILE")]
    pub(crate) key: Option<PathBuf>,
    /// Print one JSON document on stdout (with `watch` one per line), everything else on stderr
    #[arg(long, global = true)]
    pub(crate) json: bool,
    /// Print only results and errors
    #[arg(short, long, global = true)]
    pub(crate) quiet: bool,
}

/// The coordinator as a service.
pub(super) const SERVICE: Service = Service {
    unit: "grayfin-coordinator.service",
    shipped: include_str!("../../../deploy/systemd/grayfin-coordinator.service"),
};

/// Says how the coordinator of this machine is started, if there is one and it does not run.
fn how_to_start() -> Option<String> {
    let service = SERVICE.here().filter(|_| Path::new("/etc/grayfin/coordinator.toml").exists())?;
    (!service.is_active()).then(|| service.how_to_start())
}

/// A failover takes 1 to 3 s with the default timing; five of them are enough patience.
const PATIENCE: Duration = Duration::from_secs(20);

/// The answer needs nobody else and comes at once, but the first DNS server may be silent: the next one is asked after
/// 5 s.
const GREETING_MAX: Duration = Duration::from_secs(8);

/// Between two rounds over all coordinators.
const ROUND: Duration = Duration::from_millis(300);

/// Whoever waits for so long wants to know for what.
const TOLD_AFTER: Duration = Duration::from_millis(500);

/// Coordinators tell of each other; a group of more is none of ours.
const LEARNED_MAX: usize = 16;

/// What helps whoever has a certificate that ends.
const RENEW: &str =
    "make a new one: `sudo grayfin setup` on the coordinator's machine, or `grayfin pki issue`";

/// The service's client.
pub(crate) type Operator = OperatorClient<Channel>;

/// The coordinators, as the command line names them.
#[derive(Debug)]
pub(crate) struct Client {
    files: certificate_files::TlsFiles,
    /// What they had when the command began: a view that runs for hours does not change its mind with them.
    caller: Connector,
    own: Identity,
    addresses: Vec<String>,
    /// What coordinators told of each other.
    learned: Mutex<Vec<String>>,
    /// Who answered last, or was named as the leader.
    preferred: Mutex<String>,
    revoked: Option<RevocationFile>,
    /// Somebody has answered: addresses and certificate are right, and what goes wrong now may pass.
    worked: AtomicBool,
    /// Something is drawn on the terminal that a note would shift.
    silent: AtomicBool,
    /// Where it says that it still tries.
    output: Output,
}

/// What an attempt came to.
enum Attempt<T> {
    Answer(T),
    /// An answer that may be old: another coordinator may know more.
    Old(T),
    /// Another coordinator leads; perhaps it is known where.
    Elsewhere(Option<String>),
    /// No answer: the outcome is unknown, and may be asked for again.
    Lost(NoResponse),
    /// An answer that stays the same.
    Refused(Error),
}

/// Why no coordinator responded.
#[derive(Debug, Clone, PartialEq, Eq)]
struct NoResponse {
    why: String,
    /// Waiting does not help.
    lasts: bool,
    /// A coordinator does not accept the caller's certificate, and neither will the others.
    refused: bool,
    hint: Option<&'static str>,
}

impl Client {
    /// Checks what the command line, the environment and the caller's own folder say.
    pub(crate) fn new(common: &ConnectionArgs) -> Result<Self, Error> {
        Self::with(ClientConfig::of(common)?, Output::new(common.json, common.quiet))
    }

    /// The same for an access that is known.
    pub(crate) fn with(access: ClientConfig, output: Output) -> Result<Self, Error> {
        let ClientConfig { addresses, files } = access;
        files.check().map_err(|e| misfit(&e))?;
        let own = files.own_identity().map_err(|e| {
            Error::from_chain(Exit::Usage, &e).hint("`grayfin pki issue` makes one")
        })?;
        let caller = files.caller().map_err(|e| Error::from_chain(Exit::Usage, &e))?;
        let revoked = load(&files.ca);
        let preferred = Mutex::new(addresses.first().cloned().unwrap_or_default());
        let (learned, worked, silent) =
            (Mutex::default(), AtomicBool::new(false), AtomicBool::new(false));
        Ok(Self {
            files,
            caller,
            own,
            addresses,
            learned,
            preferred,
            revoked,
            worked,
            silent,
            output,
        })
    }

    /// Tells whether the caller's certificate has this name: rollouts name whoever started them.
    pub(crate) fn is_named(&self, name: &str) -> bool {
        matches!(&self.own, Identity::Operator(own) if own == name)
    }

    /// Says no more that it still tries: a live view says so itself.
    pub(crate) fn hush(&self) {
        self.silent.store(true, Ordering::Relaxed);
    }

    /// Says that the caller's own certificate expires soon, or has expired.
    pub(crate) fn ending(&self) -> Option<String> {
        let (life, now_ms) = (self.files.lifetime().ok()?, system_ms());
        let how = if life.until_ms <= now_ms {
            "has expired".to_owned()
        } else {
            format!("expires in {} days", life.days_left(now_ms))
        };
        let (code, file) = (Code::CertificateEnds, self.files.cert.display());
        let text = format!("{code}: your certificate `{file}` {how}; {RENEW}");
        life.is_late(now_ms).then_some(text)
    }

    /// Calls whoever leads, each attempt with a limit, until an answer is there.
    pub(crate) async fn call<T>(
        &self,
        limit: Duration,
        call: impl AsyncFn(Channel) -> Result<Response<T>, Status>,
    ) -> Result<T, Error> {
        let began = Instant::now();
        let ends = began + PATIENCE.max(limit);
        let mut lost: Vec<(String, NoResponse)> = Vec::new();
        // Whoever reads this in a log learns it from the error.
        let mut told = !self.output.can_ask();
        loop {
            let mut queue = self.in_order();
            lost.clear();
            let mut old = None;
            while !queue.is_empty() {
                let address = queue.remove(0);
                match self.attempt(&address, limit, &call).await {
                    Attempt::Answer(answer) => {
                        self.prefer(&address);
                        return Ok(answer);
                    }
                    Attempt::Old(answer) => {
                        old.get_or_insert(answer);
                    }
                    Attempt::Refused(error) => return Err(error),
                    Attempt::Elsewhere(leader) => {
                        self.worked.store(true, Ordering::Relaxed);
                        let loss =
                            NoResponse::passing(&address, &format!("`{address}` does not lead"));
                        lost.push((address, loss));
                        if let Some(leader) = leader
                            && !lost.iter().any(|(tried, _)| *tried == leader)
                        {
                            queue.retain(|a| *a != leader);
                            queue.insert(0, leader);
                        }
                    }
                    Attempt::Lost(why) => lost.push((address, why)),
                }
            }
            if let Some(answer) = old {
                return Ok(answer);
            }
            let hopeless = lost.iter().any(|(_, loss)| loss.refused)
                || lost.iter().all(|(_, loss)| loss.lasts);
            let hopeless = hopeless && !self.worked.load(Ordering::Relaxed);
            if Instant::now() >= ends || hopeless {
                return Err(unreachable(&lost));
            }
            if !told && !self.silent.load(Ordering::Relaxed) && began.elapsed() >= TOLD_AFTER {
                told = true;
                let whys: Vec<&str> = lost.iter().map(|(_, loss)| loss.why.as_str()).collect();
                let (whys, rest) =
                    (whys.join("; "), ends.saturating_duration_since(Instant::now()));
                let start =
                    how_to_start().map(|start| format!(" To start the one here: `{start}`."));
                let start = start.unwrap_or_default();
                self.output.note(&format!("{whys}. Trying for {} s more.{start}", rest.as_secs()));
            }
            sleep(ROUND).await;
        }
    }

    /// Calls and reads the document that comes back.
    pub(crate) async fn document<T: DeserializeOwned>(
        &self,
        what: &'static str,
        limit: Duration,
        call: impl AsyncFn(Channel) -> Result<Response<Document>, Status>,
    ) -> Result<T, Error> {
        let answer = self.call(limit, call).await?;
        documents::read(what, Some(&answer)).map_err(|e| Error::from_chain(Exit::Internal, &e))
    }

    /// Asks one coordinator whether it is there, once.
    pub(crate) async fn greet(&self, address: &str) -> Result<Greeting, String> {
        let channel = self.channel(address).map_err(|e| e.message)?;
        let asked = async { AdmissionClient::new(channel).greet(Empty {}).await };
        match timeout(GREETING_MAX, asked).await {
            Ok(answer) => answer.map(Response::into_inner).map_err(|status| status_chain(&status)),
            Err(_) => Err(format!("`{address}` does not answer")),
        }
    }

    /// Tells whether a coordinator refuses the caller's certificate because it was revoked.
    pub(crate) async fn is_revoked(&self, address: &str) -> bool {
        let Ok(channel) = self.channel(address) else { return false };
        let asked = async { AdmissionClient::new(channel).greet(Empty {}).await };
        let Ok(Err(status)) = timeout(GREETING_MAX, asked).await else { return false };
        matches!(
            ConnectError::find(&status),
            Some(ConnectError::Refused { why: CertRejection::Revoked, .. })
        )
    }

    /// Returns the coordinators to try, the preferred one first.
    pub(crate) fn in_order(&self) -> Vec<String> {
        let preferred = self.preferred.lock().map(|p| p.clone()).unwrap_or_default();
        let mut all = vec![preferred.clone()];
        all.extend(self.addresses.iter().filter(|a| **a != preferred).cloned());
        let learned = self.learned.lock().map(|l| l.clone()).unwrap_or_default();
        all.extend(learned.into_iter().filter(|a| *a != preferred));
        all
    }

    /// Remembers coordinators beyond those that were named.
    pub(crate) fn learn(&self, addresses: impl IntoIterator<Item = String>) {
        if let Ok(mut learned) = self.learned.lock() {
            for address in addresses {
                let known = self.addresses.contains(&address) || learned.contains(&address);
                if !known && learned.len() < LEARNED_MAX {
                    learned.push(address);
                }
            }
        }
    }

    /// Makes a client for one coordinator.
    pub(crate) fn to(&self, address: &str) -> Result<Operator, Error> {
        self.channel(address).map(operator)
    }

    /// Makes a channel to one coordinator.
    pub(crate) fn channel(&self, address: &str) -> Result<Channel, Error> {
        let revoked = self.revoked.as_ref().map(RevocationFile::names).transpose();
        let revoked = revoked.map_err(|e| Error::from_chain(Exit::Usage, &e))?;
        let channel = self.caller.channel_without(address, revoked.unwrap_or_default());
        channel.map_err(|e| Error::from_chain(Exit::Usage, &e))
    }

    /// Learns which certificates were revoked, if that is due.
    pub(crate) async fn refresh(&self) {
        if let Some(revoked) = &self.revoked {
            refresh(self, revoked).await;
        }
    }

    fn prefer(&self, address: &str) {
        self.worked.store(true, Ordering::Relaxed);
        if let Ok(mut preferred) = self.preferred.lock() {
            address.clone_into(&mut preferred);
        }
    }

    async fn attempt<T>(
        &self,
        address: &str,
        limit: Duration,
        call: &impl AsyncFn(Channel) -> Result<Response<T>, Status>,
    ) -> Attempt<T> {
        let channel = match self.channel(address) {
            Ok(channel) => channel,
            Err(error) => return Attempt::Refused(error),
        };
        match timeout(limit, call(channel)).await {
            Err(_) => Attempt::Lost(NoResponse::passing(
                address,
                &format!("no answer in {} s", limit.as_secs()),
            )),
            Ok(Ok(response)) if response.metadata().contains_key(STALE) => {
                Attempt::Old(response.into_inner())
            }
            Ok(Ok(response)) => Attempt::Answer(response.into_inner()),
            Ok(Err(status)) => evaluate(address, &status),
        }
    }
}

/// Makes the id of a request: what is lost on the way is sent again under the same one.
pub(crate) fn new_id() -> String {
    uuid::Uuid::new_v4().to_string()
}

/// Makes the operators' service out of a channel.
pub(crate) fn operator(channel: Channel) -> Operator {
    OperatorClient::new(channel).max_decoding_message_size(MESSAGE_MAX)
}

/// Sorts a status that is no answer.
fn evaluate<T>(address: &str, status: &Status) -> Attempt<T> {
    if let Some(trouble) = ConnectError::find(status) {
        return Attempt::Lost(NoResponse::of(trouble));
    }
    match code_of(status) {
        Some(Code::NotLeader) => {
            let leader = status.metadata().get(LEADER).and_then(|v| v.to_str().ok());
            Attempt::Elsewhere(leader.map(str::to_owned))
        }
        Some(Code::NoQuorum) => {
            Attempt::Lost(NoResponse::passing(address, &describe_status(status)))
        }
        Some(code) => Attempt::Refused(Error::refused(code, describe_status(status))),
        None => match status.code() {
            tonic::Code::Unavailable
            | tonic::Code::Unknown
            | tonic::Code::Cancelled
            | tonic::Code::DeadlineExceeded
            | tonic::Code::Aborted => {
                Attempt::Lost(NoResponse::passing(address, &status_chain(status)))
            }
            tonic::Code::PermissionDenied | tonic::Code::Unauthenticated => {
                Attempt::Refused(Error::refused(Code::NotAllowed, describe_status(status)))
            }
            tonic::Code::Ok
            | tonic::Code::InvalidArgument
            | tonic::Code::NotFound
            | tonic::Code::AlreadyExists
            | tonic::Code::ResourceExhausted
            | tonic::Code::FailedPrecondition
            | tonic::Code::OutOfRange
            | tonic::Code::Unimplemented
            | tonic::Code::Internal
            | tonic::Code::DataLoss => {
                Attempt::Refused(Error::refused(Code::Internal, describe_status(status)))
            }
        },
    }
}

/// Returns the error code that a status carries.
pub(crate) fn code_of(status: &Status) -> Option<Code> {
    status.metadata().get(CODE).and_then(|v| v.to_str().ok()).and_then(Code::from_text)
}

/// Returns a status's words without the code in front, which is printed anyway.
fn describe_status(status: &Status) -> String {
    let text = status.message();
    match text.split_once(": ") {
        Some((code, rest)) if Code::from_text(code).is_some() => rest.to_owned(),
        _ => text.to_owned(),
    }
}

/// Returns a status's words with their causes: a refused connection hides behind "transport error".
pub(crate) fn status_chain(status: &Status) -> String {
    if let Some(trouble) = ConnectError::find(status) {
        return trouble.to_string();
    }
    let mut text = status.message().to_owned();
    let mut source = std::error::Error::source(status);
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text.push_str(": ");
            text.push_str(&cause_text);
        }
        source = cause.source();
    }
    text
}

/// Names a coordinator in front of its words, unless they do so already.
pub(crate) fn named(address: &str, why: &str) -> String {
    let name = format!("`{address}`");
    if why.contains(&name) { why.to_owned() } else { format!("{name}: {why}") }
}

impl NoResponse {
    fn passing(address: &str, why: &str) -> Self {
        Self { why: named(address, why), lasts: false, refused: false, hint: None }
    }

    fn of(trouble: &ConnectError) -> Self {
        let hint = match trouble {
            ConnectError::Nameless { .. } | ConnectError::Other { .. } => {
                Some("check the address in `GRAYFIN_COORDINATORS` or `~/.config/grayfin`")
            }
            ConnectError::OtherCa { .. } => Some("check that `GRAYFIN_CA` names the right file"),
            ConnectError::Refused { why: CertRejection::Ended(_), .. } => Some(RENEW),
            ConnectError::Refused {
                why: CertRejection::Revoked | CertRejection::OtherCa | CertRejection::Unsaid,
                ..
            } => Some("ask the administrator of Grayfin for a new certificate"),
            ConnectError::Silent { .. }
            | ConnectError::CoordinatorEnded { .. }
            | ConnectError::Revoked { .. }
            | ConnectError::Closed { .. } => None,
        };
        let lasts = trouble.lasts();
        let refused = lasts && matches!(trouble, ConnectError::Refused { .. });
        Self { why: trouble.to_string(), lasts, refused, hint }
    }
}

fn misfit(misfit: &CertMismatch) -> Error {
    let error = Error::from_chain(Exit::Usage, misfit);
    match misfit {
        CertMismatch::Files(_) => error.hint("`grayfin pki issue` makes certificate and key"),
        CertMismatch::KeyAsCertificate(_)
        | CertMismatch::CertificateAsKey(_)
        | CertMismatch::OtherKey { .. } => {
            error.hint("`GRAYFIN_CERT` and `GRAYFIN_KEY` must name two files that belong together")
        }
        CertMismatch::OtherCa { .. } => error,
    }
}

fn unreachable(lost: &[(String, NoResponse)]) -> Error {
    // One that is the matter by itself is what is wrong.
    let only = match lost {
        [(_, only)] if only.lasts => Some(only),
        _ => lost.iter().map(|(_, loss)| loss).find(|loss| loss.refused),
    };
    if let Some(NoResponse { why, hint, .. }) = only {
        let error = Error::refused(Code::Unreachable, why);
        return match hint {
            Some(hint) => error.hint(*hint),
            None => error,
        };
    }
    let error = Error::refused(Code::Unreachable, "cannot reach the leading coordinator");
    let mut error = lost.iter().fold(error, |error, (_, loss)| error.cause(&*loss.why));
    for hint in lost.iter().filter_map(|(_, loss)| loss.hint) {
        if !error.hints.iter().any(|known| known == hint) {
            error = error.hint(hint);
        }
    }
    if lost.iter().all(|(_, loss)| loss.lasts) {
        return error;
    }
    error
        .hint("`grayfin coordinators` shows which coordinators answer; a majority must run")
        .hint(start())
}

/// Says how a coordinator is started that does not run.
pub(crate) fn start() -> String {
    how_to_start().map_or_else(
        || {
            "if one does not run: `sudo systemctl start grayfin-coordinator` on its machine"
                .to_owned()
        },
        |start| format!("the coordinator of this machine does not run: `{start}`"),
    )
}

// ----
// How a command reaches the coordinators: by what the command line and the environment say, and otherwise by
// what `grayfin setup` has put into the caller's own folder.

/// The name of the file in the caller's folder.
const FILE: &str = "access.toml";

/// Coordinator addresses and TLS files of the command line.
#[derive(Debug, Clone)]
pub(crate) struct ClientConfig {
    /// Where the coordinators are; never empty.
    pub(crate) addresses: Vec<String>,
    pub(crate) files: certificate_files::TlsFiles,
}

/// The client's configuration file. Relative paths start at its folder.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ClientConfigFile {
    coordinators: Vec<String>,
    ca: PathBuf,
    cert: PathBuf,
    key: PathBuf,
}

impl ClientConfig {
    /// Puts together what is given and what is kept; what is given counts.
    pub(crate) fn of(common: &ConnectionArgs) -> Result<Self, Error> {
        let kept = Self::kept(common)?;
        let given: Vec<&str> =
            common.coordinators.iter().map(|it| it.trim()).filter(|it| !it.is_empty()).collect();
        let named = given.into_iter().map(client::read_address).collect::<Result<Vec<_>, _>>();
        let named = named.map_err(|e| Error::usage(e.to_string()))?;
        let addresses = if named.is_empty() {
            kept.as_ref().map(|it| it.addresses.clone()).unwrap_or_default()
        } else {
            named
        };
        let mut missing = Vec::new();
        if addresses.is_empty() {
            missing.push("GRAYFIN_COORDINATORS");
        }
        let files = files(common, kept.as_ref().map(|it| &it.files), &mut missing);
        match files.filter(|_| missing.is_empty()) {
            Some(files) => Ok(Self { addresses, files }),
            None => Err(not_set_up(&missing)),
        }
    }

    /// Reads what is kept in the folder that is named, or else in the caller's own, or in that of whoever typed `sudo`;
    /// none if there is nothing.
    fn kept(common: &ConnectionArgs) -> Result<Option<Self>, Error> {
        if let Some(folder) = common.access.as_ref().filter(|it| !it.as_os_str().is_empty()) {
            let none = || {
                Error::usage(format!("there is no access in `{}`", folder.display()))
                    .hint("`--access` and GRAYFIN_ACCESS name a folder with `access.toml`")
            };
            return Self::read(folder)?.map(Some).ok_or_else(none);
        }
        for person in [UnixAccount::who_asks(), UnixAccount::current()] {
            if let Some(kept) = Self::read(&person.folder())? {
                return Ok(Some(kept));
            }
        }
        Ok(None)
    }

    /// Reads what is kept in a folder.
    pub(crate) fn read(folder: &Path) -> Result<Option<Self>, Error> {
        let file = folder.join(FILE);
        let text = match fs::read_to_string(&file) {
            Ok(text) => text,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            // Somebody else's, behind `sudo -u`.
            Err(e) if e.kind() == io::ErrorKind::PermissionDenied => return Ok(None),
            Err(e) => {
                return Err(Error::from_chain(Exit::Usage, &e).cause(file.display().to_string()));
            }
        };
        let bad = |why: &str| Error::usage(format!("`{}`: {why}", file.display()));
        let kept: ClientConfigFile = toml::from_str(&text).map_err(|e| bad(e.message()))?;
        let files = certificate_files::TlsFiles {
            ca: folder.join(kept.ca),
            cert: folder.join(kept.cert),
            key: folder.join(kept.key),
        };
        Ok(Some(Self { addresses: kept.coordinators, files }))
    }

    /// Renames a folder if it is for coordinators of another CA. Returns its new name then.
    pub(crate) fn set_aside(folder: &Path, ca: &str) -> io::Result<Option<PathBuf>> {
        let known = match fs::read_to_string(folder.join("ca.pem")) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            other => other?,
        };
        if known == ca {
            return Ok(None);
        }
        let free = Self::free_beside(folder);
        fs::rename(folder, &free)?;
        Ok(Some(free))
    }

    /// Returns a name beside a folder that nothing has yet.
    pub(crate) fn free_beside(folder: &Path) -> PathBuf {
        let beside = |number: u32| folder.with_file_name(format!("grayfin-{number}"));
        (1..).map(beside).find(|it| !it.exists()).unwrap_or_else(|| beside(0))
    }

    /// Writes certificate, key and addresses into a folder, for this person.
    pub(crate) fn keep(
        person: &UnixAccount,
        folder: &Path,
        coordinators: &[String],
        (ca, cert, key): (&str, &str, &str),
    ) -> io::Result<Self> {
        let missing: Vec<&Path> = folder.ancestors().take_while(|it| !it.exists()).collect();
        for made in missing.into_iter().rev() {
            fs::DirBuilder::new().mode(0o700).create(made)?;
            person.own(made)?;
        }
        let kept = ClientConfigFile {
            coordinators: coordinators.to_vec(),
            ca: "ca.pem".into(),
            cert: "operator.pem".into(),
            key: "operator.key".into(),
        };
        let text = toml::to_string(&kept).map_err(io::Error::other)?;
        let note = "# Made by `grayfin setup`. Options and the variables GRAYFIN_* count before this file.\n";
        let text = format!("{note}{text}");
        for (name, text) in
            [("ca.pem", ca), ("operator.pem", cert), ("operator.key", key), (FILE, text.as_str())]
        {
            let file = folder.join(name);
            write_whole(&file, text, 0o600)?;
            person.own(&file)?;
        }
        let file = |name: &str| folder.join(name);
        let files = certificate_files::TlsFiles {
            ca: file("ca.pem"),
            cert: file("operator.pem"),
            key: file("operator.key"),
        };
        Ok(Self { addresses: kept.coordinators, files })
    }
}

/// The certificate files alone, for what is done to the files of a coordinator.
pub(crate) fn certificates(common: &ConnectionArgs) -> Result<certificate_files::TlsFiles, Error> {
    let (kept, mut missing) = (ClientConfig::kept(common)?, Vec::new());
    let files = files(common, kept.as_ref().map(|it| &it.files), &mut missing);
    files.ok_or_else(|| not_set_up(&missing))
}

fn files(
    common: &ConnectionArgs,
    kept: Option<&certificate_files::TlsFiles>,
    missing: &mut Vec<&'static str>,
) -> Option<certificate_files::TlsFiles> {
    let mut one = |given: &Option<PathBuf>, kept: Option<&PathBuf>, name: &'static str| {
        let found = given.clone().or_else(|| kept.cloned());
        if found.is_none() {
            missing.push(name);
        }
        found
    };
    let ca = one(&common.ca, kept.map(|it| &it.ca), "GRAYFIN_CA");
    // One of them alone would be half of somebody else.
    let own = kept.filter(|_| common.cert.is_none() && common.key.is_none());
    let cert = one(&common.cert, own.map(|it| &it.cert), "GRAYFIN_CERT");
    let key = one(&common.key, own.map(|it| &it.key), "GRAYFIN_KEY");
    Some(certificate_files::TlsFiles { ca: ca?, cert: cert?, key: key? })
}

fn not_set_up(missing: &[&str]) -> Error {
    if let [one @ ("GRAYFIN_CERT" | "GRAYFIN_KEY")] = missing {
        return Error::usage(format!("certificate and key belong together: {one} is missing"));
    }
    Error::usage(format!("`grayfin` is not set up for this user yet; missing: {}", missing.join(", ")))
        .hint("run `sudo grayfin setup` on the coordinator's machine; to work from another machine, copy `~/.config/grayfin` there")
}

/// Writes a file whole, or leaves the old one. It has this mode whatever `umask` says: the coordinator's account reads
/// a configuration that root has written.
pub(crate) fn write_whole(file: &Path, text: &str, mode: u32) -> io::Result<()> {
    use io::Write;
    let mut beside = file.as_os_str().to_owned();
    beside.push(".new");
    match fs::remove_file(&beside) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
        Ok(()) | Err(_) => {}
    }
    let mut new = fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(&beside)?;
    new.set_permissions(fs::Permissions::from_mode(mode))?;
    new.write_all(text.as_bytes())?;
    new.sync_all()?;
    fs::rename(&beside, file)?;
    File::open(file.parent().unwrap_or_else(|| Path::new(".")))?.sync_all()
}

// ----
// The command line remembers which certificates were revoked, for each account: whoever has a coordinator's
// stolen key must not fool it either.

/// What is known gets old after this.
const GOOD_FOR: Duration = Duration::from_secs(86_400);

/// Nobody waits longer for news, after the work is done.
const ASK_MAX: Duration = Duration::from_secs(1);

/// Finds what is known of the group with this CA; nothing for an account without a home.
fn load(ca: &Path) -> Option<RevocationFile> {
    let home = || own_home().map(|home| home.join(".local/state"));
    let state = env::var_os("XDG_STATE_HOME").map(PathBuf::from).or_else(home)?;
    let group = sha256_hex(&fs::read(ca).ok()?);
    Some(RevocationFile::new(state.join("grayfin").join(format!("revoked-{group}"))))
}

/// Returns the caller's home. `sudo` may leave root with somebody else's, who could not read what root writes there.
fn own_home() -> Option<PathBuf> {
    let home = env::var_os("HOME").map(PathBuf::from)?;
    let owner = fs::metadata(&home).map_or(0, |it| it.uid());
    if owner != 0 && rustix::process::geteuid().is_root() {
        return UnixAccount::find("0").map(|root| root.home);
    }
    Some(home)
}

/// Asks for news, once a day. If that fails it is tried after the next command.
async fn refresh(client: &Client, revoked: &RevocationFile) {
    let asked = fs::metadata(revoked.file()).and_then(|it| it.modified());
    if asked.is_ok_and(|at| at.elapsed().is_ok_and(|age| age < GOOD_FOR)) {
        return;
    }
    let Some(Ok(mut operator)) = client.in_order().first().map(|address| client.to(address)) else {
        return;
    };
    // An older coordinator does not know the question.
    if let Ok(Ok(answer)) = timeout(ASK_MAX, operator.revoked(Empty {})).await {
        drop(remember(revoked, &answer.into_inner().revoked));
    }
}

fn remember(revoked: &RevocationFile, told: &[String]) -> io::Result<()> {
    if let Some(folder) = revoked.file().parent() {
        fs::create_dir_all(folder)?;
    }
    revoked.learn(told)?;
    let file = File::options().append(true).create(true).open(revoked.file())?;
    file.set_modified(SystemTime::now())
}

// ----
// Accounts of this machine: whoever typed the command, and the one that a service runs as.

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct UnixAccount {
    pub(crate) name: String,
    uid: u32,
    gid: u32,
    home: PathBuf,
}

impl UnixAccount {
    /// Finds an account by its name or number, wherever the machine has its accounts from.
    pub(crate) fn find(name: &str) -> Option<Self> {
        let asked = Command::new("getent").args(["passwd", name]).stdin(Stdio::null()).output();
        let told = asked.ok().filter(|done| done.status.success());
        let text = match told {
            Some(done) => String::from_utf8_lossy(&done.stdout).into_owned(),
            None => fs::read_to_string("/etc/passwd").unwrap_or_default(),
        };
        text.lines().filter_map(Self::read).find(|it| it.name == name || it.uid.to_string() == name)
    }

    fn read(line: &str) -> Option<Self> {
        let fields: Vec<&str> = line.split(':').collect();
        let [name, _, uid, gid, _, home, ..] = fields.as_slice() else { return None };
        let (uid, gid) = (uid.parse().ok()?, gid.parse().ok()?);
        Some(Self { name: (*name).to_owned(), uid, gid, home: PathBuf::from(home) })
    }

    /// Who typed the command: behind `sudo` it is not root, unless root may not write into their home.
    pub(crate) fn who_asks() -> Self {
        match Self::behind_sudo() {
            Some(person) if is_closed(&person.home) => {
                Self::find("0").unwrap_or_else(Self::current)
            }
            Some(person) => person,
            None => Self::current(),
        }
    }

    /// Returns the home of whoever typed `sudo`, if root may not write there.
    pub(crate) fn closed_home() -> Option<PathBuf> {
        Self::behind_sudo().map(|person| person.home).filter(|home| is_closed(home))
    }

    fn behind_sudo() -> Option<Self> {
        let is_root = rustix::process::geteuid().is_root();
        let name = env::var("SUDO_USER").ok().filter(|name| is_root && name != "root")?;
        Self::find(&name)
    }

    /// The account that this process runs as.
    pub(crate) fn current() -> Self {
        let uid = rustix::process::geteuid();
        let (number, gid) = (uid.as_raw(), rustix::process::getegid().as_raw());
        let found = Self::find(&number.to_string());
        let home = env::var_os("HOME").map(PathBuf::from);
        let home = home.or_else(|| found.as_ref().map(|it| it.home.clone()));
        let name = found.map_or_else(|| number.to_string(), |it| it.name);
        Self { name, uid: number, gid, home: home.unwrap_or_else(|| PathBuf::from("/")) }
    }

    /// Where this person keeps what `grayfin` needs.
    pub(crate) fn folder(&self) -> PathBuf {
        let own = self.uid == rustix::process::geteuid().as_raw();
        let named = env::var_os("XDG_CONFIG_HOME").filter(|_| own).map(PathBuf::from);
        let named = named.filter(|folder| folder.is_absolute());
        named.unwrap_or_else(|| self.home.join(".config")).join("grayfin")
    }

    /// Gives a file or folder to this account; only root can give anything away.
    pub(crate) fn own(&self, path: &Path) -> io::Result<()> {
        if !rustix::process::geteuid().is_root() {
            return Ok(());
        }
        chown(path, Some(self.uid), Some(self.gid))
    }
}

/// Tells whether a folder refuses this process. An NFS server takes root for nobody (`root_squash`).
fn is_closed(folder: &Path) -> bool {
    access(folder, rustix::fs::Access::WRITE_OK | rustix::fs::Access::EXEC_OK) == Err(Errno::ACCESS)
}

#[cfg(test)]
mod tests;
