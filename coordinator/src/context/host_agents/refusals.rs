//! Running host agents that are refused, or that refuse these coordinators. `grayfin hosts` shows
//! them; otherwise only their own logs would.

use std::{
    collections::BTreeMap,
    sync::OnceLock,
    time::{Duration, Instant},
};

use grayfin_coordinator_core::{
    State,
    advice::{
        absent_agents::{expired_certificate_remedy, rejoin_remedy},
        history::recovery_remedy,
    },
};
use grayfin_proto::{
    net::server::{self, RejectedClient, RejectionReason},
    tls::certificates::Identity,
    v1,
};
use grayfin_types::{Code, HostId, host::Problem, rollout::HostInfo};
use parking_lot::Mutex;
use tonic::Status;

use super::version_mismatch::VersionMismatch;
use crate::{config::Config, context::CoordinatorContext, raft::uptime_ms};

/// A refused host agent retries at least every half minute.
const REMEMBERED: Duration = Duration::from_secs(150);

/// A host agent of another release tries up to five coordinators in turn, each within a minute.
const MISMATCH_REMEMBERED: Duration = Duration::from_secs(330);

/// A client that rejects our certificate is anonymous. This many attempts rule out a human.
const TRIES_MIN: u32 = 3;

/// A restarted host agent connects before its previous session has ended, which takes a few
/// seconds. One that keeps connecting for longer is a duplicate.
pub(super) const DOUBLE_MIN: Duration = Duration::from_secs(15);

/// The last refusal that was logged for a host agent, and when.
#[derive(Debug)]
struct LoggedRefusal {
    code: Code,
    why: String,
    at: Instant,
}

/// A host agent that connects under the name of an already connected one.
#[derive(Debug)]
pub(super) struct DuplicateAgent {
    why: String,
    pub(super) since: Instant,
    at: Instant,
}

impl CoordinatorContext {
    /// Records that a host's agent refuses these coordinators. One of their own group knows a
    /// newer term, membership or incarnation: then they need mending, and the host does not.
    pub(crate) fn record_agent_refusal(&self, host: &HostId, refusal: &v1::Refusal) {
        let why = grayfin_types::text::truncate_foreign(&refusal.why);
        let detail = if refusal.group == self.store.state().group {
            let remedy = recovery_remedy(&self.config_file(), self.has_peers());
            format!(
                "its agent runs, but does not follow these coordinators: {why}. If coordinators \
                 with a newer state still run, stop these. If not, {remedy}"
            )
        } else {
            let remedy = certificate_remedy(host, &self.config);
            format!(
                "its agent runs, but does not follow these coordinators: {why}. If they were set \
                 up anew, {remedy}"
            )
        };
        self.refusals.record(host, Code::CoordinatorRefused, detail);
    }
}

/// The refused host agents known to this coordinator.
#[derive(Debug, Default)]
pub struct Refusals {
    logged: Mutex<BTreeMap<HostId, LoggedRefusal>>,
    mismatches: Mutex<BTreeMap<HostId, (VersionMismatch, Instant)>>,
    pub(super) doubles: Mutex<BTreeMap<HostId, DuplicateAgent>>,
    server: OnceLock<server::TlsServer>,
}

impl Refusals {
    /// Attaches the TLS server, which knows the clients that it rejected.
    pub(crate) fn attach_server(&self, server: server::TlsServer) {
        // There is one for each coordinator.
        self.server.set(server).ok();
    }

    /// Records why a host's agent has no session.
    pub(crate) fn record(&self, host: &HostId, code: Code, why: impl Into<String>) {
        let mut logged = self.logged.lock();
        logged.retain(|_, it| it.at.elapsed() < REMEMBERED);
        logged.insert(host.clone(), LoggedRefusal { code, why: why.into(), at: Instant::now() });
    }

    /// Records why a session did not start, if the host's agent was refused.
    pub(crate) fn record_status(&self, host: &HostId, status: &Status) {
        let refusal_codes = [
            tonic::Code::PermissionDenied,
            tonic::Code::Unauthenticated,
            tonic::Code::InvalidArgument,
            // This coordinator is at capacity.
            tonic::Code::ResourceExhausted,
        ];
        if !refusal_codes.contains(&status.code()) || self.mismatches.lock().contains_key(host) {
            return;
        }

        let text = status.message();
        let parsed =
            text.split_once(": ").and_then(|(code, why)| Some((Code::from_text(code)?, why)));
        let (code, why) = parsed.unwrap_or((Code::BadIdentity, text));
        self.record(host, code, format!("its agent runs and is refused: {why}"));
    }

    pub(crate) fn record_version_mismatch(&self, host: &HostId, mismatch: VersionMismatch) {
        self.mismatches.lock().insert(host.clone(), (mismatch, Instant::now()));
    }

    pub(crate) fn clear_version_mismatch(&self, host: &HostId) {
        self.mismatches.lock().remove(host);
    }

    /// The host agents that were lately refused for their release.
    pub(crate) fn version_mismatches(&self) -> BTreeMap<HostId, VersionMismatch> {
        let mut mismatches = self.mismatches.lock();
        mismatches.retain(|_, (_, at)| at.elapsed() < MISMATCH_REMEMBERED);
        mismatches.iter().map(|(host, (mismatch, _))| (host.clone(), mismatch.clone())).collect()
    }

    /// Records that a second host agent connects under the name of a connected host.
    pub(crate) fn record_duplicate(&self, host: &HostId, why: impl Into<String>) {
        let now = Instant::now();
        let why = why.into();
        let mut duplicates = self.doubles.lock();
        duplicates.retain(|_, it| it.at.elapsed() < REMEMBERED);
        let since = duplicates.get(host).map_or(now, |previous| previous.since);
        duplicates.insert(host.clone(), DuplicateAgent { why, since, at: now });
    }

    /// Returns why a host's agent has no session.
    pub(crate) fn reason_for(&self, host: &HostId, state: &State) -> Option<(Code, String)> {
        if let Some(mismatch) = self.version_mismatches().get(host) {
            return Some((Code::AgentMissing, mismatch.describe(host, state)));
        }
        let logged = self.logged.lock();
        let recent = logged.get(host).filter(|it| it.at.elapsed() < REMEMBERED);
        recent.map(|it| (it.code, it.why.clone()))
    }

    /// Lists the recent refusals, of sessions and by TLS, each with its remedy.
    pub(crate) fn list(&self, state: &State, config: &Config) -> Vec<(HostId, Code, String)> {
        let mut refusals: Vec<(HostId, Code, String)> = Vec::new();
        {
            let logged = self.logged.lock();
            let recent = logged.iter().filter(|(_, it)| it.at.elapsed() < REMEMBERED);
            refusals.extend(recent.map(|(host, it)| (host.clone(), it.code, it.why.clone())));
        }
        for (host, mismatch) in self.version_mismatches() {
            let why = mismatch.describe(&host, state);
            refusals.push((host, Code::AgentMissing, why));
        }
        let rejected_clients =
            self.server.get().map(server::TlsServer::rejected_clients).unwrap_or_default();
        refusals.extend(
            rejected_clients.iter().filter_map(|it| describe_tls_rejection(it, state, config)),
        );
        refusals
    }

    /// Adds the known refusals to the host list, including hosts that were never admitted.
    pub(crate) fn annotate_hosts(&self, lines: &mut Vec<HostInfo>, state: &State, config: &Config) {
        for (host, code, detail) in self.list(state, config) {
            let existing = lines.iter_mut().find(|line| line.host == host);
            // A refusal is outdated once the host agent has connected.
            if existing.as_ref().is_some_and(|line| line.connected) {
                continue;
            }
            let problem = Problem { code, subject: host.to_string(), detail };
            match existing {
                Some(line) => line.problems.push(problem),
                None => lines.push(unknown_host_line(host, problem)),
            }
        }

        let mut mismatches = self.version_mismatches();
        for line in lines.iter_mut().filter(|line| !line.connected) {
            if let Some(mismatch) = mismatches.remove(&line.host) {
                line.agent_version = mismatch.agent_version;
            }
        }

        self.annotate_duplicates(lines);
        add_never_connected(lines, state);
        annotate_reconnecting(lines, uptime_ms());
    }

    /// Flags connected hosts whose name a second host agent also uses.
    pub(super) fn annotate_duplicates(&self, lines: &mut [HostInfo]) {
        let duplicates = self.doubles.lock();
        for line in lines.iter_mut().filter(|line| line.connected) {
            let recent = duplicates.get(&line.host).filter(|it| it.at.elapsed() < REMEMBERED);
            if let Some(duplicate) =
                recent.filter(|it| it.at.duration_since(it.since) >= DOUBLE_MIN)
            {
                let code = Code::BadIdentity;
                let subject = line.host.to_string();
                line.problems.push(Problem { code, subject, detail: duplicate.why.clone() });
            }
        }
    }
}

/// A host agent that has lost its coordinator retries at least this often.
pub(super) const BACK_WITHIN_MS: u64 = 30_000;

/// Notes that disconnected hosts may still be reconnecting, if this coordinator has just started.
pub(super) fn annotate_reconnecting(lines: &mut [HostInfo], running_ms: u64) {
    let is_unexplained = |line: &&mut HostInfo| !line.connected && line.problems.is_empty();
    for line in lines.iter_mut().filter(is_unexplained).filter(|_| running_ms < BACK_WITHIN_MS) {
        let detail = "its agent is awaited: this coordinator has just been started. Check again \
                      in half a minute";
        let code = Code::AgentMissing;
        let subject = line.host.to_string();
        line.problems.push(Problem { code, subject, detail: detail.to_owned() });
    }
}

/// Adds hosts that have joined, but whose agents never connected.
pub(super) fn add_never_connected(lines: &mut Vec<HostInfo>, state: &State) {
    let joined = state.joining.hosts.iter().filter(|(_, joined)| !joined.left);
    for (host, _) in joined.filter(|(host, _)| state.hosts.get(host).is_none()) {
        if lines.iter().all(|line| line.host != *host) {
            let detail = "it has joined, and its agent has not called yet. Where there is no \
                          service, start it there: `grayfin-agent join` says how";
            let code = Code::AgentMissing;
            let subject = host.to_string();
            let problem = Problem { code, subject, detail: detail.to_owned() };
            lines.push(unknown_host_line(host.clone(), problem));
        }
    }
}

pub(super) fn unknown_host_line(host: HostId, problem: Problem) -> HostInfo {
    HostInfo {
        ways_out: Vec::new(),
        failures: Vec::new(),
        health: Vec::new(),
        host,
        clusters: Vec::new(),
        connected: false,
        agent_version: String::new(),
        boot_id: None,
        facts_age_ms: None,
        nodes: Vec::new(),
        open_lock: None,
        lent_to: None,
        problems: vec![problem],
    }
}

/// Describes a client that TLS rejected, if it is a host agent.
fn describe_tls_rejection(
    client: &RejectedClient,
    state: &State,
    config: &Config,
) -> Option<(HostId, Code, String)> {
    // On a dual-stack socket, 10.0.0.1 is ::ffff:10.0.0.1.
    let address = client.address.to_canonical().to_string();
    let host = match &client.identity {
        Some(Identity::HostAgent { host, .. }) => host.clone(),
        Some(Identity::Coordinator(_) | Identity::Operator(_) | Identity::Viewer(_)) => {
            return None;
        }
        // Report an anonymous client only if it keeps refusing this coordinator's certificate.
        None if client.reason != RejectionReason::RefusesUs || client.times < TRIES_MIN => {
            return None;
        }
        None => host_by_address(&address, state)
            .or_else(|| HostId::new(address.replace(':', "-")).ok())?,
    };

    let reason = &client.reason;
    let is_expired = matches!(reason, RejectionReason::Expired(_));
    let remedy = if is_expired && let Some(registration) = state.hosts.get(&host) {
        expired_certificate_remedy(state, registration, config.join_address())
    } else {
        certificate_remedy(&host, config)
    };
    // The name is unverified: anybody can create a certificate with it.
    let summary = if client.identity.is_some() {
        format!("somebody at {address} calls itself {host}, but {reason}")
    } else {
        format!("somebody calls again and again from {address}: {reason}")
    };
    let detail = format!("{summary}. If that is the host agent of this server, {remedy}");
    Some((host, Code::BadIdentity, detail))
}

/// Finds the host whose nodes have an address.
pub(super) fn host_by_address(address: &str, state: &State) -> Option<HostId> {
    let joined = state.joining.hosts.iter();
    joined.filter(|(_, it)| it.addresses.contains(address)).map(|(host, _)| host.clone()).next()
}

/// Explains how a host gets a certificate that is accepted.
fn certificate_remedy(host: &HostId, config: &Config) -> String {
    if let Some(address) = config.join_address() {
        return rejoin_remedy(address);
    }
    format!(
        "issue a new certificate with `grayfin pki issue --dir DIR --out {host} agent {host} \
         --generation N`: DIR has the CA's key, and N is one more than before"
    )
}
