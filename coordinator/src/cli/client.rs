//! The CLI's client for the coordinators: it finds the leader, and retries a request that may have
//! been lost under the same id.

mod config;

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use clap::Args;
use grayfin_proto::{
    MESSAGE_MAX,
    cli::command_line::OUTPUT_HEADING,
    net::client::{CertRejection, ConnectError, Connector},
    tls::{
        certificate_files::{self, CertMismatch, RevocationFile},
        certificates::Identity,
    },
    util::{clock::system_ms, service::Service},
    v1::{
        Document, Empty, Greeting, admission_client::AdmissionClient,
        operator_client::OperatorClient,
    },
    wire::{self, VERSION},
};
use grayfin_types::Code;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Response, Status, transport::Channel};

pub(crate) use self::config::{ClientConfig, UnixAccount, load_tls_files};
use self::config::{load_revocations, refresh_revocations};
use crate::{
    auth::{CODE, LEADER, STALE},
    cli::output::{Error, Exit, Output},
};

const CONNECTION: &str = "Connection";

/// A command waits up to 5 s for a quorum.
pub(crate) const CONTROL_MAX: Duration = Duration::from_secs(12);

/// What every command needs that talks to coordinators.
#[derive(Debug, Clone, Args)]
pub(crate) struct ConnectionArgs {
    /// Addresses of the coordinators, `host:port`, separated by commas
    #[arg(long, global = true, env = "GRAYFIN_COORDINATORS", value_delimiter = ',', help_heading = CONNECTION)]
    pub(crate) coordinators: Vec<String>,
    /// The directory with your credentials, if it is not `~/.config/grayfin`
    #[arg(long, global = true, env = "GRAYFIN_ACCESS", value_name = "DIR", help_heading = CONNECTION)]
    pub(crate) access: Option<PathBuf>,
    /// The CA's certificate
    #[arg(long, global = true, env = "GRAYFIN_CA", value_name = "FILE", help_heading = CONNECTION)]
    pub(crate) ca: Option<PathBuf>,
    /// Your certificate
    #[arg(long, global = true, env = "GRAYFIN_CERT", value_name = "FILE", help_heading = CONNECTION)]
    pub(crate) cert: Option<PathBuf>,
    /// Your private key
    #[arg(long, global = true, env = "GRAYFIN_KEY", value_name = "FILE", help_heading = CONNECTION)]
    pub(crate) key: Option<PathBuf>,
    /// Print one JSON document on stdout (with `watch` one per line), everything else on stderr
    #[arg(long, global = true, help_heading = OUTPUT_HEADING)]
    pub(crate) json: bool,
    /// Print only results and errors
    #[arg(short, long, global = true, help_heading = OUTPUT_HEADING)]
    pub(crate) quiet: bool,
}

/// The coordinator as a service.
pub(super) const SERVICE: Service = Service {
    unit: "grayfin-coordinator.service",
    shipped: include_str!("../../../deploy/systemd/grayfin-coordinator.service"),
};

/// Describes how to start this machine's coordinator, if there is one and it is not running.
fn local_start_command() -> Option<String> {
    let service =
        SERVICE.if_supported().filter(|_| Path::new("/etc/grayfin/coordinator.toml").exists())?;
    (!service.is_active()).then(|| service.start_command())
}

/// The overall retry deadline. A failover takes 1 to 3 s with the default timing; this allows for
/// five.
const PATIENCE: Duration = Duration::from_secs(20);

/// The response needs no other coordinator and comes immediately, but the first DNS server may be
/// silent: the next one is queried after 5 s.
const GREETING_MAX: Duration = Duration::from_secs(8);

/// The backoff between two rounds over all coordinators.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// After this long, the user is told what the command is waiting for.
const WARNING_DELAY: Duration = Duration::from_millis(500);

/// The maximum number of coordinators learned from other coordinators; no group of ours is larger.
const LEARNED_MAX: usize = 16;

/// The hint for a certificate that expires.
const RENEW: &str =
    "make a new one: `sudo grayfin setup` on the coordinator's machine, or `grayfin pki issue`";

/// The service's client.
pub(crate) type Operator = OperatorClient<Channel>;

/// The coordinators, as the command line names them.
#[derive(Debug)]
pub(crate) struct Client {
    files: certificate_files::TlsFiles,
    /// The files' contents when the command began: a view that runs for hours is not affected by
    /// changes to them.
    connector: Connector,
    identity: Identity,
    addresses: Vec<String>,
    /// Addresses learned from coordinators.
    learned: Mutex<Vec<String>>,
    /// The coordinator that responded last, or was named as the leader.
    preferred: Mutex<String>,
    /// The coordinators that are known to be of this release.
    same_release: Mutex<BTreeSet<String>>,
    revoked: Option<RevocationFile>,
    /// A coordinator has responded: the addresses and certificate are right, and later errors may
    /// be transient.
    has_responded: AtomicBool,
    /// Something is drawn on the terminal that a note would shift.
    silent: AtomicBool,
    /// Where retry messages are printed.
    output: Output,
}

/// The outcome of one attempt.
enum Attempt<T> {
    Answer(T),
    /// A possibly stale response: another coordinator may know more.
    Old(T),
    /// Another coordinator is the leader; its address may be known.
    Elsewhere(Option<String>),
    /// No response: the outcome is unknown, and the request may be retried.
    Lost(NoResponse),
    /// A refusal that a retry would not change.
    Refused(Error),
}

/// Why no coordinator responded.
#[derive(Debug, Clone, PartialEq, Eq)]
struct NoResponse {
    why: String,
    /// The error is permanent: retrying does not help.
    is_permanent: bool,
    /// A coordinator does not accept the caller's certificate, and neither will the others.
    refused: bool,
    hint: Option<&'static str>,
}

impl Client {
    /// Creates a client from the command line, the environment and the caller's own configuration
    /// directory.
    pub(crate) fn new(common: &ConnectionArgs) -> Result<Self, Error> {
        Self::from_config(ClientConfig::from_args(common)?, Output::new(common.json, common.quiet))
    }

    /// Creates a client from a known configuration.
    pub(crate) fn from_config(config: ClientConfig, output: Output) -> Result<Self, Error> {
        let ClientConfig { addresses, files } = config;
        files.check().map_err(|e| cert_mismatch_error(&e))?;
        let identity = files.own_identity().map_err(|e| {
            Error::from_chain(Exit::Usage, &e).hint("`grayfin pki issue` makes one")
        })?;
        let connector = files.connector().map_err(|e| Error::from_chain(Exit::Usage, &e))?;

        let revoked = load_revocations(&files.ca);
        let preferred = Mutex::new(addresses.first().cloned().unwrap_or_default());
        let learned = Mutex::default();
        let has_responded = AtomicBool::new(false);
        let silent = AtomicBool::new(false);
        Ok(Self {
            files,
            connector,
            identity,
            addresses,
            learned,
            preferred,
            same_release: Mutex::default(),
            revoked,
            has_responded,
            silent,
            output,
        })
    }

    /// Returns whether the caller's certificate has this name: rollouts record who started them.
    pub(crate) fn is_named(&self, name: &str) -> bool {
        matches!(&self.identity, Identity::Operator(own) if own == name)
    }

    /// Suppresses retry messages: a live view shows that itself.
    pub(crate) fn silence_retries(&self) {
        self.silent.store(true, Ordering::Relaxed);
    }

    /// Returns a warning if the caller's own certificate expires soon, or has expired.
    pub(crate) fn expiry_warning(&self) -> Option<String> {
        let validity = self.files.validity().ok()?;
        let now_ms = system_ms();
        let expiry = if validity.until_ms <= now_ms {
            "has expired".to_owned()
        } else {
            format!("expires in {} days", validity.days_left(now_ms))
        };
        let code = Code::CertificateEnds;
        let file = self.files.cert.display();
        let text = format!("{code}: your certificate `{file}` {expiry}; {RENEW}");
        validity.is_renewal_due(now_ms).then_some(text)
    }

    /// Calls the leader, with a timeout for each attempt, and retries until there is a response.
    pub(crate) async fn call<T>(
        &self,
        limit: Duration,
        call: impl AsyncFn(Channel) -> Result<Response<T>, Status>,
    ) -> Result<T, Error> {
        let started = Instant::now();
        let deadline = started + PATIENCE.max(limit);
        let mut failures: Vec<(String, NoResponse)> = Vec::new();
        // Warn of retries once, and only on a terminal. In a log, the final error is enough.
        let mut may_warn = self.output.is_interactive();

        loop {
            let mut queue = self.candidates();
            failures.clear();
            let mut stale_answer = None;
            while !queue.is_empty() {
                let address = queue.remove(0);
                match self.attempt(&address, limit, &call).await {
                    Attempt::Answer(answer) => {
                        self.prefer(&address);
                        return Ok(answer);
                    }
                    Attempt::Old(answer) => {
                        stale_answer.get_or_insert(answer);
                    }
                    Attempt::Refused(error) => return Err(error),
                    Attempt::Elsewhere(leader) => {
                        self.has_responded.store(true, Ordering::Relaxed);
                        let failure =
                            NoResponse::transient(&address, &format!("`{address}` does not lead"));
                        failures.push((address, failure));
                        if let Some(leader) = leader {
                            queue_leader_next(&mut queue, leader, &failures);
                        }
                    }
                    Attempt::Lost(failure) => failures.push((address, failure)),
                }
            }

            if let Some(answer) = stale_answer {
                return Ok(answer);
            }

            let is_hopeless = self.is_retry_hopeless(&failures);
            if Instant::now() >= deadline || is_hopeless {
                return Err(unreachable_error(&failures));
            }

            if may_warn
                && !self.silent.load(Ordering::Relaxed)
                && started.elapsed() >= WARNING_DELAY
            {
                may_warn = false;
                self.warn_of_retries(&failures, deadline);
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Whether a round's failures are permanent, and no coordinator has ever responded.
    fn is_retry_hopeless(&self, failures: &[(String, NoResponse)]) -> bool {
        let is_permanent = failures.iter().any(|(_, failure)| failure.refused)
            || failures.iter().all(|(_, failure)| failure.is_permanent);
        is_permanent && !self.has_responded.load(Ordering::Relaxed)
    }

    /// Tells the user why no coordinator has answered, and for how long the client keeps trying.
    fn warn_of_retries(&self, failures: &[(String, NoResponse)], deadline: Instant) {
        let reasons: Vec<&str> = failures.iter().map(|(_, failure)| failure.why.as_str()).collect();
        let reasons = reasons.join("; ");
        let remaining = deadline.saturating_duration_since(Instant::now());
        let start_hint =
            local_start_command().map(|start| format!(" To start the one here: `{start}`."));
        let start_hint = start_hint.unwrap_or_default();
        self.output.print_note(&format!(
            "{reasons}. Trying for {} s more.{start_hint}",
            remaining.as_secs()
        ));
    }

    /// Calls the leader and parses the document that comes back.
    pub(crate) async fn fetch_document<T: DeserializeOwned>(
        &self,
        type_name: &'static str,
        limit: Duration,
        call: impl AsyncFn(Channel) -> Result<Response<Document>, Status>,
    ) -> Result<T, Error> {
        let answer = self.call(limit, call).await?;
        super::names::read_document(type_name, Some(&answer))
    }

    /// Checks once whether one coordinator is reachable.
    pub(crate) async fn handshake(&self, address: &str) -> Result<Greeting, String> {
        let channel = self.channel(address).map_err(|e| e.message)?;
        let greeting = async { AdmissionClient::new(channel).greet(Empty {}).await };
        match timeout(GREETING_MAX, greeting).await {
            Ok(answer) => answer.map(Response::into_inner).map_err(|status| status_chain(&status)),
            Err(_) => Err(format!("`{address}` does not answer")),
        }
    }

    /// Returns whether a coordinator refuses the caller's certificate because it was revoked.
    pub(crate) async fn is_revoked(&self, address: &str) -> bool {
        let Ok(channel) = self.channel(address) else { return false };
        let greeting = async { AdmissionClient::new(channel).greet(Empty {}).await };
        let Ok(Err(status)) = timeout(GREETING_MAX, greeting).await else { return false };
        matches!(
            ConnectError::find_in_chain(&status),
            Some(ConnectError::Refused { why: CertRejection::Revoked, .. })
        )
    }

    /// Returns the coordinators to try, the preferred one first.
    pub(crate) fn candidates(&self) -> Vec<String> {
        let preferred = self.preferred.lock().map(|it| it.clone()).unwrap_or_default();
        let mut candidates = vec![preferred.clone()];
        candidates.extend(self.addresses.iter().filter(|it| **it != preferred).cloned());
        let learned = self.learned.lock().map(|it| it.clone()).unwrap_or_default();
        candidates.extend(learned.into_iter().filter(|it| *it != preferred));
        candidates
    }

    /// Remembers coordinators beyond those that were named.
    pub(crate) fn learn_addresses(&self, addresses: impl IntoIterator<Item = String>) {
        if let Ok(mut learned) = self.learned.lock() {
            for address in addresses {
                let is_known = self.addresses.contains(&address) || learned.contains(&address);
                if !is_known && learned.len() < LEARNED_MAX {
                    learned.push(address);
                }
            }
        }
    }

    /// Creates a gRPC client for one coordinator.
    pub(crate) fn operator_at(&self, address: &str) -> Result<Operator, Error> {
        self.channel(address).map(operator_client)
    }

    /// Creates a channel to one coordinator.
    pub(crate) fn channel(&self, address: &str) -> Result<Channel, Error> {
        let revoked = self.revoked.as_ref().map(RevocationFile::revoked_names).transpose();
        let revoked = revoked.map_err(|e| Error::from_chain(Exit::Usage, &e))?;
        let channel = self.connector.channel_with_revoked(address, revoked.unwrap_or_default());
        channel.map_err(|e| Error::from_chain(Exit::Usage, &e))
    }

    /// Refreshes the list of revoked certificates, if that is due.
    pub(crate) async fn refresh_revocations(&self) {
        if let Some(revoked) = &self.revoked {
            refresh_revocations(self, revoked).await;
        }
    }

    fn prefer(&self, address: &str) {
        self.has_responded.store(true, Ordering::Relaxed);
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

        let checked_call = async {
            match self.check_release(address, channel.clone()).await? {
                Some(mismatch) => Ok(Err(mismatch)),
                None => call(channel).await.map(Ok),
            }
        };
        match timeout(limit, checked_call).await {
            Err(_) => Attempt::Lost(NoResponse::transient(
                address,
                &format!("no answer in {} s", limit.as_secs()),
            )),
            Ok(Ok(Ok(response))) if response.metadata().contains_key(STALE) => {
                Attempt::Old(response.into_inner())
            }
            Ok(Ok(Ok(response))) => Attempt::Answer(response.into_inner()),
            Ok(Ok(Err(mismatch))) => Attempt::Lost(mismatch),
            Ok(Err(status)) => classify_status(address, &status),
        }
    }

    /// Asks a coordinator for its version, once. One of an older release would carry out a request
    /// without the checks that this program promises. Another member of its group may be upgraded
    /// already, so a mismatch rules out only this one.
    async fn check_release(
        &self,
        address: &str,
        channel: Channel,
    ) -> Result<Option<NoResponse>, Status> {
        if self.same_release.lock().is_ok_and(|it| it.contains(address)) {
            return Ok(None);
        }
        let greeting = AdmissionClient::new(channel).greet(Empty {}).await?.into_inner();
        if !wire::is_same_release(&greeting.version) {
            return Ok(Some(NoResponse::other_release(address, &greeting.version)));
        }

        if let Ok(mut same_release) = self.same_release.lock() {
            same_release.insert(address.to_owned());
        }
        Ok(None)
    }
}

/// Moves the named leader to the front, unless it has already failed in this round.
fn queue_leader_next(queue: &mut Vec<String>, leader: String, failures: &[(String, NoResponse)]) {
    if !failures.iter().any(|(tried, _)| *tried == leader) {
        queue.retain(|it| *it != leader);
        queue.insert(0, leader);
    }
}

/// Generates a request id: a request that is lost is retried under the same one.
pub(crate) fn new_request_id() -> String {
    uuid::Uuid::new_v4().to_string()
}

/// Creates a client of the operators' service on a channel.
pub(crate) fn operator_client(channel: Channel) -> Operator {
    OperatorClient::new(channel).max_decoding_message_size(MESSAGE_MAX)
}

/// Classifies an error status.
fn classify_status<T>(address: &str, status: &Status) -> Attempt<T> {
    if let Some(error) = ConnectError::find_in_chain(status) {
        return Attempt::Lost(NoResponse::from_connect_error(error));
    }
    match code_of(status) {
        Some(Code::NotLeader) => {
            let leader = status.metadata().get(LEADER).and_then(|it| it.to_str().ok());
            Attempt::Elsewhere(leader.map(str::to_owned))
        }
        Some(Code::NoQuorum) => {
            Attempt::Lost(NoResponse::transient(address, &describe_status(status)))
        }
        Some(code) => Attempt::Refused(Error::refused(code, describe_status(status))),
        None => match status.code() {
            tonic::Code::Unavailable
            | tonic::Code::Unknown
            | tonic::Code::Cancelled
            | tonic::Code::DeadlineExceeded
            | tonic::Code::Aborted => {
                Attempt::Lost(NoResponse::transient(address, &status_chain(status)))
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
    status.metadata().get(CODE).and_then(|it| it.to_str().ok()).and_then(Code::from_text)
}

/// Returns a status's message without the leading code, which is printed anyway.
fn describe_status(status: &Status) -> String {
    let text = status.message();
    match text.split_once(": ") {
        Some((code, rest)) if Code::from_text(code).is_some() => rest.to_owned(),
        _ => text.to_owned(),
    }
}

/// Returns a status's message with its causes: a refused connection hides behind "transport error".
pub(crate) fn status_chain(status: &Status) -> String {
    if let Some(error) = ConnectError::find_in_chain(status) {
        return error.to_string();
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

/// Prefixes a message with the coordinator's address, unless it names it already.
pub(crate) fn prefix_address(address: &str, why: &str) -> String {
    let name = format!("`{address}`");
    if why.contains(&name) { why.to_owned() } else { format!("{name}: {why}") }
}

impl NoResponse {
    fn transient(address: &str, why: &str) -> Self {
        Self { why: prefix_address(address, why), is_permanent: false, refused: false, hint: None }
    }

    fn other_release(address: &str, version: &str) -> Self {
        let why = if version.is_empty() {
            format!("`{address}` runs an older release of Grayfin, and this program is {VERSION}")
        } else {
            format!("`{address}` runs Grayfin {version}, and this program is {VERSION}")
        };
        let hint = Some("install the same release on both, the coordinators first");
        Self { why, is_permanent: true, refused: false, hint }
    }

    fn from_connect_error(error: &ConnectError) -> Self {
        let hint = match error {
            ConnectError::UnresolvedName { .. } | ConnectError::Other { .. } => {
                Some("check the address in `GRAYFIN_COORDINATORS` or `~/.config/grayfin`")
            }
            ConnectError::OtherCa { .. } => Some("check that `GRAYFIN_CA` names the right file"),
            ConnectError::Refused { why: CertRejection::Expired(_), .. } => Some(RENEW),
            ConnectError::Refused {
                why: CertRejection::Revoked | CertRejection::OtherCa | CertRejection::Unspecified,
                ..
            } => Some("ask the administrator of Grayfin for a new certificate"),
            ConnectError::Timeout { .. }
            | ConnectError::CoordinatorExpired { .. }
            | ConnectError::Revoked { .. }
            | ConnectError::Closed { .. } => None,
        };

        let is_permanent = error.is_permanent();
        let refused = is_permanent && matches!(error, ConnectError::Refused { .. });
        Self { why: error.to_string(), is_permanent, refused, hint }
    }
}

fn cert_mismatch_error(mismatch: &CertMismatch) -> Error {
    let error = Error::from_chain(Exit::Usage, mismatch);
    match mismatch {
        CertMismatch::Files(_) => error.hint("`grayfin pki issue` makes certificate and key"),
        CertMismatch::KeyAsCertificate(_)
        | CertMismatch::CertificateAsKey(_)
        | CertMismatch::OtherKey { .. } => {
            error.hint("`GRAYFIN_CERT` and `GRAYFIN_KEY` must name two files that belong together")
        }
        CertMismatch::OtherCa { .. } => error,
    }
}

fn unreachable_error(failures: &[(String, NoResponse)]) -> Error {
    // A failure that is decisive on its own is reported as the error.
    let decisive = match failures {
        [(_, only)] if only.is_permanent => Some(only),
        _ => failures.iter().map(|(_, failure)| failure).find(|failure| failure.refused),
    };
    if let Some(NoResponse { why, hint, .. }) = decisive {
        let error = Error::refused(Code::Unreachable, why);
        return match hint {
            Some(hint) => error.hint(*hint),
            None => error,
        };
    }

    let error = Error::refused(Code::Unreachable, "cannot reach the leading coordinator");
    let mut error = failures.iter().fold(error, |error, (_, failure)| error.cause(&*failure.why));
    for hint in failures.iter().filter_map(|(_, failure)| failure.hint) {
        if !error.hints.iter().any(|it| it == hint) {
            error = error.hint(hint);
        }
    }

    if failures.iter().all(|(_, failure)| failure.is_permanent) {
        return error;
    }
    error
        .hint("`grayfin coordinators` shows which coordinators answer; a majority must run")
        .hint(start_hint())
}

/// Describes how to start a coordinator that is not running.
pub(crate) fn start_hint() -> String {
    local_start_command().map_or_else(
        || {
            "if one does not run: `sudo systemctl start grayfin-coordinator` on its machine"
                .to_owned()
        },
        |start| format!("the coordinator of this machine does not run: `{start}`"),
    )
}

#[cfg(test)]
mod tests;
