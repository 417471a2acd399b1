//! Messages from host agents: validated, then committed in order. Also the admission checks.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use grayfin_coordinator_core::{
    Cmd, Response, State, TOKEN_LEAP,
    decide::permit::{self, permit},
    state::commands::{CanaryReported, LedgerClaims, OrderAnswered, PromiseAnswered, Register},
    view::{AgentConnection, Fence},
};
use grayfin_proto::{
    WIRE,
    v1::{self, Hello, to_host},
    wire::documents,
};
use grayfin_types::{
    ClusterId, Code, Generation, HostId, LedgerId, OrderNumber, RolloutId, Token,
    cluster::ClusterFacts,
    host::HostFacts,
    host_sequence::{LeftDown, Report, ReportKind, SequenceState},
    lost_state::{HistoryMark, LedgerMark},
    reason::Reason,
    rollout::CanaryStatus,
    rule::rule_enforced,
};
use tokio::sync::mpsc::{self, error::TrySendError};
use tonic::Status;

use crate::{
    auth,
    context::{
        CoordinatorContext,
        host_agents::{Outgoing, VersionMismatch, committed_message, to_host},
    },
    raft::{StoreRefusal, monotonic_ms},
};

/// Texts from host agents are truncated to this many bytes before they are stored.
const WHY_MAX: usize = 4_096;

/// More clusters on one machine are a mistake or an attack.
const CLUSTERS_MAX: usize = 64;

/// More hosts in one cluster are a mistake or an attack.
const HELD_MAX: usize = 4_096;

/// More nodes in one permit request are a mistake or an attack.
const NODES_MAX: usize = 1_024;

/// Why a message is not accepted; the session ends.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("GF0103: {0}")]
    Identity(String),
    #[error("GF0703: {0}")]
    Malformed(String),
    /// The message refers to facts that are not known here. The next session starts with the full
    /// facts.
    #[error("the probe that it names is not known here: connect again")]
    LookUnknown,
}

impl Error {
    /// Returns the gRPC status that ends the session.
    pub(crate) fn to_status(&self) -> Status {
        match self {
            Self::Identity(_) => Status::permission_denied(self.to_string()),
            Self::Malformed(_) => Status::invalid_argument(self.to_string()),
            Self::LookUnknown => Status::unavailable(self.to_string()),
        }
    }
}

fn malformed(error: impl std::fmt::Display) -> Error {
    Error::Malformed(error.to_string())
}

/// The host agent that a client certificate names.
#[derive(Debug, Clone)]
pub(crate) struct CertHolder {
    pub(crate) host: HostId,
    pub(crate) generation: Generation,
    /// The clusters that the certificate names; empty if it is valid for any.
    pub(crate) clusters: Vec<String>,
}

/// The host agent at the other end, authenticated by its certificate and its hello.
#[derive(Debug, Clone)]
pub(crate) struct Peer {
    pub(crate) host: HostId,
    pub(crate) generation: Generation,
    pub(crate) clusters: BTreeSet<ClusterId>,
}

impl Peer {
    /// Checks a hello against the certificate's identity.
    pub(crate) fn handshake(holder: CertHolder, hello: &Hello) -> Result<Self, Error> {
        let CertHolder { host, generation, clusters: allowed_clusters } = holder;
        if hello.host != host.as_str() {
            return Err(Error::Identity(format!(
                "the certificate is of `{host}`, but the host agent says it is on `{}`: correct \
                 `host` in its configuration, or issue a certificate for that host",
                truncate_to(&hello.host, 128)
            )));
        }
        if hello.clusters.len() > CLUSTERS_MAX {
            return Err(Error::Malformed(format!("more than {CLUSTERS_MAX} clusters")));
        }
        // A certificate that names no cluster is not restricted here.
        if !allowed_clusters.is_empty()
            && let Some(other) = hello.clusters.iter().find(|it| !allowed_clusters.contains(it))
        {
            return Err(Error::Identity(format!(
                "the certificate of `{host}` is for {}, but its host agent has an installation of \
                 `{}`: if the cluster was renamed, correct `cluster` in its agent.toml; otherwise \
                 issue one with `--cluster` for each, or type `grayfin-agent join --replace` there",
                allowed_clusters.join(", "),
                truncate_to(other, 128)
            )));
        }

        let clusters = hello
            .clusters
            .iter()
            .map(|c| ClusterId::new(c.clone()))
            .collect::<Result<_, _>>()
            .map_err(malformed)?;
        Ok(Self { host, generation, clusters })
    }

    fn parse_left_down(&self, hello: &Hello) -> Result<Vec<LeftDown>, Error> {
        let marks = hello.left_down.iter().take(self.clusters.len());
        let parse = |document| {
            let mut mark: LeftDown =
                documents::read("LeftDown", Some(document)).map_err(malformed)?;
            limit_mark(&mut mark, Token(hello.own_token));
            Ok(mark)
        };
        marks.map(parse).collect()
    }

    /// Builds the registration command from a hello.
    pub(crate) fn build_registration(
        &self,
        hello: &Hello,
        proof: Option<LedgerMark>,
    ) -> Result<Register, Error> {
        let fences = self.parse_fences(hello)?;
        let claims = LedgerClaims {
            chain: sanitize_hash(&hello.ledger_chain),
            proof,
            fenced_up_to: fences.values().map(|fence| fence.fenced_up_to).max().unwrap_or_default(),
            open_lock: fences.values().find_map(|fence| fence.open_lock),
            readmitted: Some(truncate_to(&hello.readmitted, 128)).filter(|act| !act.is_empty()),
            last_own_token: Token(hello.own_token),
            promised_for: parse_promised_tokens(hello)?,
            left_down: self.parse_left_down(hello)?,
            lost: Some(truncate_to(&hello.ledger_lost, WHY_MAX)).filter(|why| !why.is_empty()),
        };

        Ok(Register {
            host: self.host.clone(),
            clusters: self.clusters.clone(),
            generation: self.generation,
            ledger_id: LedgerId::new(hello.ledger_id.clone()).map_err(malformed)?,
            ledger_position: hello.ledger_position,
            agent_version: truncate_to(&hello.agent_version, 64),
            last_orders: fences.into_iter().map(|(c, fence)| (c, fence.last_order)).collect(),
            // A host agent that predates the running hash does not send it.
            ledger: (!hello.ledger_chain.is_empty()).then_some(claims),
            history: hello.history.as_ref().map(parse_history).transpose()?,
        })
    }

    /// Builds the view's record of a hello; the session has no number yet.
    pub(crate) fn build_connection(
        &self,
        hello: &Hello,
        now_ms: u64,
    ) -> Result<AgentConnection, Error> {
        Ok(AgentConnection {
            session: 0,
            since_ms: now_ms,
            ledger_id: LedgerId::new(hello.ledger_id.clone()).map_err(malformed)?,
            fences: self.parse_fences(hello)?,
        })
    }

    fn parse_fences(&self, hello: &Hello) -> Result<BTreeMap<ClusterId, Fence>, Error> {
        hello
            .fences
            .iter()
            .map(|fence| {
                Ok((
                    self.resolve_cluster(&fence.cluster)?,
                    Fence {
                        fenced_up_to: Token(fence.floor),
                        open_lock: nonzero_token(fence.open_lock),
                        last_order: OrderNumber(fence.last_order),
                    },
                ))
            })
            .collect()
    }

    /// Parses facts about the host itself.
    pub(crate) fn parse_host_facts(&self, facts: &v1::Document) -> Result<HostFacts, Error> {
        let facts: HostFacts = documents::read("HostFacts", Some(facts)).map_err(malformed)?;
        self.check_host(&facts.host)?;
        self.resolve_cluster(facts.cluster.as_str())?;
        if facts.agent_status.generation != self.generation {
            return Err(Error::Identity(format!(
                "`{}` reports generation {}, its certificate has {}",
                self.host, facts.agent_status.generation, self.generation
            )));
        }
        Ok(facts)
    }

    /// Parses facts about a whole cluster.
    pub(crate) fn parse_cluster_facts(&self, facts: &v1::Document) -> Result<ClusterFacts, Error> {
        let facts: ClusterFacts =
            documents::read("ClusterFacts", Some(facts)).map_err(malformed)?;
        self.check_host(&facts.seen_from)?;
        self.resolve_cluster(facts.cluster.as_str())?;
        Ok(facts)
    }

    pub(crate) fn parse_report(&self, report: &v1::Document) -> Result<Report, Error> {
        let mut report: Report = documents::read("Report", Some(report)).map_err(malformed)?;
        self.check_host(&report.host)?;
        report.texts_mut().into_iter().for_each(truncate_in_place);
        if let ReportKind::LeftDown { left_down } = &mut report.kind {
            limit_mark(left_down, report.token);
        }
        Ok(report)
    }

    pub(crate) fn parse_promise_answer(&self, answer: &v1::PromiseResponse) -> Result<Cmd, Error> {
        Ok(Cmd::RecordPromise(PromiseAnswered {
            host: self.host.clone(),
            cluster: self.resolve_cluster(&answer.cluster)?,
            token: Token(answer.token),
            promised: answer.promised,
            code: parse_code(&answer.code),
            why: truncate_to(&answer.why, WHY_MAX),
            ledger_position: answer.ledger_position,
            chain: sanitize_hash(&answer.ledger_chain),
        }))
    }

    pub(crate) fn parse_order_answer(&self, answer: &v1::OrderResponse) -> Result<Cmd, Error> {
        let parse_state = |state| documents::read("SequenceState", Some(state)).map_err(malformed);
        let mut state: Option<SequenceState> =
            answer.state.as_ref().map(parse_state).transpose()?;
        if let Some(message) = state.as_mut().and_then(SequenceState::message_mut) {
            truncate_in_place(message);
        }
        Ok(Cmd::OrderAnswered(OrderAnswered {
            host: self.host.clone(),
            cluster: self.resolve_cluster(&answer.cluster)?,
            number: OrderNumber(answer.number),
            token: Token(answer.token),
            accepted: answer.accepted,
            code: parse_code(&answer.code),
            why: truncate_to(&answer.why, WHY_MAX),
            ledger_position: answer.ledger_position,
            chain: sanitize_hash(&answer.ledger_chain),
            state,
        }))
    }

    pub(crate) fn parse_permit_request(
        &self,
        request: &v1::PermitRequest,
    ) -> Result<permit::Request, Error> {
        if request.nodes.len() > NODES_MAX {
            return Err(Error::Malformed(format!("more than {NODES_MAX} nodes")));
        }
        Ok(permit::Request {
            cluster: self.resolve_cluster(&request.cluster)?,
            host: self.host.clone(),
            token: Token(request.token),
            request: request.request,
            nodes: request
                .nodes
                .iter()
                .map(|alias| alias.parse())
                .collect::<Result<_, _>>()
                .map_err(malformed)?,
        })
    }

    pub(crate) fn parse_canary_report(
        &self,
        report: &v1::CanaryReport,
    ) -> Result<CanaryReported, Error> {
        self.resolve_cluster(&report.cluster)?;
        let status: CanaryStatus =
            documents::read("CanaryStatus", report.status.as_ref()).map_err(malformed)?;
        Ok(CanaryReported {
            rollout: RolloutId::new(report.rollout.clone()).map_err(malformed)?,
            host: self.host.clone(),
            epoch: report.epoch,
            order: OrderNumber(report.order),
            status,
        })
    }

    fn check_host(&self, host: &HostId) -> Result<(), Error> {
        if host == &self.host {
            Ok(())
        } else {
            Err(Error::Identity(format!("`{}` sent a message in the name of `{host}`", self.host)))
        }
    }

    /// Resolves a name to one of the peer's own clusters.
    pub(crate) fn resolve_cluster(&self, text: &str) -> Result<ClusterId, Error> {
        self.clusters.iter().find(|cluster| cluster.as_str() == text).cloned().ok_or_else(|| {
            Error::Identity(format!(
                "`{}` has records of cluster `{}`, which its agent.toml does not name: if the \
                 cluster was renamed there, change it back",
                self.host,
                truncate_to(text, 128)
            ))
        })
    }
}

/// Refuses a host agent of another release. Every coordinator does so at once: after a redirect to
/// the leader, the host agent would retry without a backoff.
pub(crate) fn reject_other_release(
    ctx: &CoordinatorContext,
    host: &HostId,
    hello: &Hello,
) -> Result<(), Status> {
    if hello.wire == WIRE {
        ctx.refusals.clear_version_mismatch(host);
        return Ok(());
    }
    let mismatch = VersionMismatch {
        agent_version: truncate_to(&hello.agent_version, 64),
        is_agent_newer: hello.wire > WIRE,
    };
    let why = mismatch.describe(host, &ctx.store.state());
    ctx.refusals.record_version_mismatch(host, mismatch);
    Err(auth::status_with(Code::AgentMissing, tonic::Code::PermissionDenied, &why))
}

/// Parses the fencing tokens that the agent has promised for other hosts.
fn parse_promised_tokens(hello: &Hello) -> Result<BTreeMap<HostId, Token>, Error> {
    if hello.promised_for.len() > HELD_MAX {
        return Err(Error::Malformed(format!("promises for more than {HELD_MAX} hosts")));
    }
    let parse = |promise: &v1::PromisedFor| {
        Ok((HostId::new(promise.host.clone()).map_err(malformed)?, Token(promise.token)))
    };
    hello.promised_for.iter().map(parse).collect()
}

fn parse_history(document: &v1::Document) -> Result<HistoryMark, Error> {
    let mark: HistoryMark = documents::read("HistoryMark", Some(document)).map_err(malformed)?;
    Ok(HistoryMark { group: truncate_to(&mark.group, 128), ..mark })
}

/// A running hash has 32 characters; it is only ever compared.
pub(crate) fn sanitize_hash(text: &str) -> String {
    truncate_to(text, 64)
}

fn nonzero_token(number: u64) -> Option<Token> {
    (number > 0).then_some(Token(number))
}

fn parse_code(text: &str) -> Option<Code> {
    // A newer host agent may send codes that are unknown here; its message is still kept.
    (!text.is_empty()).then(|| Code::from_text(text).unwrap_or(Code::Internal))
}

fn truncate_in_place(text: &mut String) {
    text.truncate(text.floor_char_boundary(WHY_MAX));
}

fn truncate_to(text: &str, max: usize) -> String {
    text.get(..text.floor_char_boundary(max)).unwrap_or_default().to_owned()
}

/// The maximum batch size; a batch's commands become one log entry.
const BATCH_MAX: usize = 256;

/// How long a permit request waits for missing facts (after a failover, during an election): less
/// than the 10 s after which the host agent retries.
const PERMIT_WAIT_TIMEOUT: Duration = Duration::from_secs(8);

/// Missing facts are requested again after this.
const PERMIT_RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// A message of a host agent that must be committed in order.
#[derive(Debug)]
pub(crate) enum AgentUpdate {
    /// To be committed.
    Command(Box<Cmd>),
    /// A permit request, which is decided after all earlier messages are committed.
    Permit(permit::Request),
}

/// Commits until the session ends, and returns the reason. The host agent then reconnects, and
/// resends whatever is unanswered.
pub(crate) async fn commit_in_order(
    ctx: Arc<CoordinatorContext>,
    peer: Peer,
    mut queue: mpsc::Receiver<AgentUpdate>,
    out: Outgoing,
) -> Status {
    let committer = Committer { ctx, peer, out };
    let mut updates = Vec::new();
    while queue.recv_many(&mut updates, BATCH_MAX).await > 0 {
        let mut batch = Vec::new();
        for update in updates.drain(..) {
            match update {
                AgentUpdate::Command(command) => batch.push(*command),
                AgentUpdate::Permit(request) => {
                    // Commit the earlier updates first, so that the decision sees them.
                    if let Err(status) = committer.commit(&mut batch).await {
                        return status;
                    }
                    if let Err(status) = committer.answer_permit(request).await {
                        return status;
                    }
                }
            }
        }

        if let Err(status) = committer.commit(&mut batch).await {
            return status;
        }
    }
    Status::cancelled("the session ended")
}

/// Commits what one host agent reports to the Raft log, in order.
struct Committer {
    ctx: Arc<CoordinatorContext>,
    peer: Peer,
    out: Outgoing,
}

impl Committer {
    /// Commits and empties the batch, then tells the host agent its highest committed position.
    async fn commit(&self, batch: &mut Vec<Cmd>) -> Result<(), Status> {
        if batch.is_empty() {
            return Ok(());
        }

        let commands = std::mem::take(batch);
        let changes_cluster = commands.iter().any(is_cluster_change);
        let responses = self.ctx.store.propose_all(commands).await;
        let responses = responses.map_err(|refusal| auth::refusal_status(&refusal))?;
        if changes_cluster {
            // Nodes have just come up or gone down: the next step depends on fresh facts about the
            // cluster.
            self.peer.clusters.iter().for_each(|cluster| self.ctx.agent_sessions.expedite(cluster));
        }

        let mut position = None;
        for response in responses {
            match response {
                Response::Committed { position: committed } => {
                    position = position.max(Some(committed));
                }
                Response::Ignored { why } => {
                    tracing::debug!(host = %self.peer.host, %why, "ignored");
                }
                Response::Refused { code, why } => {
                    tracing::warn!(host = %self.peer.host, %code, %why, "refused");
                }
                Response::Done
                | Response::Registered { .. }
                | Response::Started { .. }
                | Response::Allocated { .. }
                | Response::Permit { .. } => {}
            }
        }
        position.map_or(Ok(()), |position| send_to_host(&self.out, committed_message(position)))
    }

    /// Confirms leadership, decides, commits the decision, and only then responds (Commitment).
    async fn answer_permit(&self, request: permit::Request) -> Result<(), Status> {
        let (allowed, reasons) = match self.decide_permit(&request).await {
            Ok(Some(decision)) => decision,
            // The missing facts did not arrive in time: send no response, the host agent retries.
            Ok(None) => return Ok(()),
            Err(refusal) => (false, vec![denial_reason(&request, &refusal)]),
        };
        tracing::info!(
            host = %request.host,
            cluster = %request.cluster,
            token = %request.token,
            request = request.request,
            nodes = ?request.nodes,
            allowed,
            "permit answered"
        );

        let response = v1::PermitResponse {
            authority: Some(self.ctx.authority()),
            cluster: request.cluster.to_string(),
            token: request.token.0,
            request: request.request,
            allowed,
            reasons: Some(documents::to_document(&reasons)),
        };
        send_to_host(&self.out, to_host(to_host::Message::Go(response)))
    }

    /// Waits until all facts needed for the decision are present.
    async fn wait_for_facts(&self, request: &permit::Request) {
        let CoordinatorContext { store, view, .. } = &*self.ctx;
        let mut changes = view.changes();
        while changes.changed().await.is_ok() {
            let state = store.state();
            if !view.read(|view| permit(&state, view, request, monotonic_ms())).wait {
                return;
            }
        }
    }

    /// Decides a permit request, and commits the decision. `None` if facts were missing until the
    /// timeout.
    async fn decide_permit(
        &self,
        request: &permit::Request,
    ) -> Result<Option<(bool, Vec<Reason>)>, StoreRefusal> {
        let store = &self.ctx.store;
        let started_at = tokio::time::Instant::now();
        loop {
            if rule_enforced("lead-confirmed") {
                store.ensure_linearizable().await?;
            }
            let state = store.state();
            let decision = self.ctx.view.read(|view| permit(&state, view, request, monotonic_ms()));
            drop(state);

            if decision.wait {
                if started_at.elapsed() > PERMIT_WAIT_TIMEOUT {
                    tracing::info!(host = %request.host, reasons = ?decision.reasons, "permit waits");
                    return Ok(None);
                }
                self.ctx.agent_sessions.expedite(&request.cluster);
                tokio::time::timeout(PERMIT_RETRY_INTERVAL, self.wait_for_facts(request))
                    .await
                    .ok();
                continue;
            }

            let Some(record) = decision.record else {
                // Without a lock there is nothing to record, and nothing to allow either.
                return Ok(Some((false, decision.reasons)));
            };
            let recorded = store.propose(record).await?;
            if let Response::Permit { allowed, reasons } = recorded {
                return Ok(Some((allowed, reasons)));
            }
            tracing::warn!(host = %request.host, ?recorded, "a permit was not recorded");
            return Ok(Some((false, decision.reasons)));
        }
    }
}

/// Sends a response without blocking. The stream must have no gaps, so a host agent that does not
/// read loses its session. A closed stream is not an error: the agent's messages are still
/// committed.
fn send_to_host(out: &Outgoing, message: Box<v1::ToHost>) -> Result<(), Status> {
    match out.try_send(Ok(message)) {
        Ok(()) | Err(TrySendError::Closed(_)) => Ok(()),
        Err(TrySendError::Full(_)) => {
            Err(Status::resource_exhausted("the host agent does not read its session"))
        }
    }
}

fn denial_reason(request: &permit::Request, refusal: &StoreRefusal) -> Reason {
    Reason::new(
        Code::NoPermit,
        request.host.to_string(),
        refusal.to_string(),
        "it is asked again when a coordinator leads and has a majority",
    )
}

fn is_cluster_change(command: &Cmd) -> bool {
    matches!(command, Cmd::Reported { report } if report.kind.affects_cluster())
}

/// A certificate that names no clusters is valid only for those that its host registered with. Any
/// other cluster needs a new certificate from an operator.
pub(super) fn reject_other_cluster(ctx: &CoordinatorContext, peer: &Peer) -> Result<(), Status> {
    let state = ctx.store.state();
    let registration = state.hosts.get(&peer.host).filter(|it| it.generation == peer.generation);
    let new_cluster = registration.and_then(|it| peer.clusters.difference(&it.clusters).next());
    let Some(new_cluster) = new_cluster else { return Ok(()) };
    let why = format!(
        "`{}` has not enrolled for `{new_cluster}`, and its certificate names no clusters: if the \
         cluster was renamed, correct `cluster` in its agent.toml; otherwise issue one with \
         `--cluster` for each of its clusters, or type `grayfin-agent join --replace` there",
        peer.host
    );
    Err(auth::status_with(Code::BadIdentity, tonic::Code::PermissionDenied, &why))
}

/// Refuses a second host agent, with a different ledger, under the name of a connected one. The
/// connected one keeps its session; if it is the wrong one, an operator must intervene.
pub(super) fn reject_duplicate_host(
    ctx: &CoordinatorContext,
    hello: &Register,
) -> Result<(), Status> {
    let state = ctx.store.state();
    let Some(registration) = state.hosts.get(&hello.host) else { return Ok(()) };
    let is_duplicate = registration.generation == hello.generation
        && registration.ledger_id != hello.ledger_id
        && registration.stale_ledger.is_none()
        && ctx.view.read(|view| view.is_connected(&hello.host));
    if !is_duplicate {
        return Ok(());
    }

    ctx.refusals.record_duplicate(
        &hello.host,
        "a second host agent comes with its certificate and another ledger, and is refused: find \
         the server that has a copy of `/etc/grayfin`, and type `sudo grayfin-agent leave \
         --alone` there; then it may join under its own name",
    );
    let why = format!(
        "another host agent is connected as `{}`, with ledger `{}`: give each host a name and a \
         certificate of its own; if this one is to take its place, stop the other first",
        hello.host, registration.ledger_id
    );
    Err(auth::status_with(Code::BadIdentity, tonic::Code::PermissionDenied, &why))
}

/// More than any machine runs.
const MARKED_NODES_MAX: usize = 256;

fn limit_mark(mark: &mut LeftDown, token: Token) {
    mark.token = mark.token.min(token);
    mark.nodes.truncate(MARKED_NODES_MAX);
    mark.failure.message_mut().into_iter().for_each(truncate_in_place);
}

/// Refuses an implausibly large fencing token, since other agents would be told to refuse all
/// tokens up to it. No host agent can know one far beyond these coordinators' own: restoring their
/// state leaps past all allocated tokens.
pub(super) fn reject_forged_tokens(ctx: &CoordinatorContext, hello: &Hello) -> Result<(), Status> {
    let last_token = ctx.store.state().last_token;
    let fences = hello.fences.iter().flat_map(|fence| [fence.floor, fence.open_lock]);
    let promised = hello.promised_for.iter().map(|promise| promise.token);
    let largest = fences.chain(promised).fold(hello.own_token, u64::max);
    if largest <= last_token.0.saturating_add(2 * TOKEN_LEAP) {
        return Ok(());
    }

    let why = format!(
        "`{}` knows of fencing token {largest}, and the newest one here is {last_token}. If \
         somebody copied an old state back by hand, restore it with `grayfin state restore` \
         instead. If not, revoke this host agent's certificate: `grayfin coordinator revoke`",
        hello.host
    );
    Err(auth::status_with(Code::CoordinatorRefused, tonic::Code::PermissionDenied, &why))
}

/// Refuses a host agent that claims promises for implausibly many hosts. Their names are stored
/// permanently, so their number must be bounded.
pub(super) fn reject_forged_hosts(state: &State, hello: &Hello) -> Result<(), Status> {
    let is_new = |promise: &&v1::PromisedFor| {
        let host = HostId::new(promise.host.clone());
        host.is_ok_and(|host| !state.witnessed.contains_key(&host))
    };
    let new_count = hello.promised_for.iter().filter(is_new).count();
    let stored_count =
        || state.witnessed.values().filter(|record| record.by.as_str() == hello.host).count();
    if new_count == 0 || stored_count() + new_count <= HELD_MAX {
        return Ok(());
    }

    let why = format!(
        "`{}` has promised fencing tokens away for more than {HELD_MAX} hosts, which no genuine \
         host agent does: revoke its certificate with `grayfin coordinator revoke`",
        hello.host
    );
    Err(auth::status_with(Code::CoordinatorRefused, tonic::Code::PermissionDenied, &why))
}

#[cfg(test)]
mod tests {
    use grayfin_coordinator_core::state::Witness;

    use super::*;

    fn hello() -> Hello {
        Hello {
            agent_version: "0.1.0".to_owned(),
            wire: WIRE,
            host: "db1".to_owned(),
            clusters: vec!["trade".to_owned()],
            ledger_id: "l1".to_owned(),
            ..Hello::default()
        }
    }

    fn greet(hello: &Hello) -> Result<Peer, Error> {
        greet_with(&[], hello)
    }

    fn greet_with(clusters: &[&str], hello: &Hello) -> Result<Peer, Error> {
        let clusters = clusters.iter().map(ToString::to_string).collect();
        let holder =
            CertHolder { host: HostId::new("db1").unwrap(), generation: Generation(1), clusters };
        Peer::handshake(holder, hello)
    }

    #[test]
    fn a_certificate_that_names_clusters_is_good_for_no_other() {
        assert!(greet_with(&["trade", "risk"], &hello()).is_ok());
        let refused = greet_with(&["risk"], &hello()).unwrap_err().to_string();
        assert!(refused.contains("`trade`") && refused.contains("--cluster"), "{refused}");
    }

    #[test]
    fn a_host_agent_speaks_for_its_own_host_and_clusters_only() {
        assert!(matches!(
            greet(&Hello { host: "db2".to_owned(), ..hello() }),
            Err(Error::Identity(_))
        ));
        let peer = greet(&hello()).unwrap();
        let answer = v1::PromiseResponse { cluster: "other".to_owned(), ..Default::default() };
        assert!(matches!(peer.parse_promise_answer(&answer), Err(Error::Identity(_))));
        let answer = v1::PromiseResponse { cluster: "trade".to_owned(), ..Default::default() };
        assert!(peer.parse_promise_answer(&answer).is_ok());
    }

    #[test]
    fn long_texts_are_cut_at_a_character() {
        assert_eq!(truncate_to("äöü", 3), "ä");
        assert_eq!(truncate_to("abc", 9), "abc");
    }

    #[test]
    fn an_answer_that_has_no_room_ends_the_session_and_is_not_lost_in_silence() {
        let (out, read) = mpsc::channel(1);
        send_to_host(&out, committed_message(1)).unwrap();
        let end = send_to_host(&out, committed_message(2)).unwrap_err();
        assert!(end.message().contains("does not read its session"), "{end}");
        drop(read);
        send_to_host(&out, committed_message(3)).unwrap();
    }

    #[test]
    fn a_host_agent_names_a_bounded_number_of_hosts_however_often_it_comes() {
        let mut state = State::default();
        let mut says = |names: std::ops::Range<usize>| {
            let names = names.map(|number| format!("h{number}"));
            let said = names.map(|host| v1::PromisedFor { host, token: 1 }).collect::<Vec<_>>();
            let hello =
                Hello { host: "db1".to_owned(), promised_for: said.clone(), ..Hello::default() };
            reject_forged_hosts(&state, &hello)?;
            for one in said {
                let word = Witness { token: Token(1), by: HostId::new("db1").unwrap() };
                state.witnessed.insert(HostId::new(one.host).unwrap(), word);
            }
            Ok::<_, Status>(())
        };
        says(0..HELD_MAX).unwrap();
        says(0..HELD_MAX).unwrap();
        let refused = says(HELD_MAX..HELD_MAX + 1).unwrap_err();
        assert!(refused.message().contains("`db1` has promised fencing tokens away"), "{refused}");
    }
}
