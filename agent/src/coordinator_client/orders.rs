//! Handles promises and orders from the wire: parsed, checked by the core, and durable before the
//! response.

use std::{path::Path, time::Duration};

use grayfin_agent_core::{
    EntryBody,
    entries::{LeaderEpoch, Order, OrderResponse, Task},
    fence::{self, AuthorityRank, OrderVerdict, PromiseVerdict, Refusal},
};
use grayfin_proto::{util::failpoint, v1, wire::documents};
use grayfin_types::{
    Code, HostId, Incarnation, NodeAlias, OrderNumber, Term, Token,
    plan::{Package, Plan, RecoveryPolicy},
    reason::Reason,
};
use tokio::{
    sync::oneshot,
    time::{Instant, timeout_at},
};
use tracing::field::display;

use crate::{
    coordinator_client::{ActiveSession, CoordinatorClient, packages},
    ledger::{self, LOCK_ROOM, Ledger},
    packages::{FetchedPackages, PackageToFetch},
    step_context::{Boxed, Coordination, PermitDenied, StepError, StepInput},
};

pub(super) fn parse_authority(wire: Option<&v1::Authority>) -> LeaderEpoch {
    // A missing authority becomes an empty group, which the fence refuses.
    let wire = wire.cloned().unwrap_or_default();
    LeaderEpoch {
        group: wire.group,
        incarnation: Incarnation(wire.incarnation),
        term: Term(wire.term),
    }
}

/// Handles a promise request. A granted promise is durable before this returns.
pub(super) fn handle_promise(
    ledger: &Ledger,
    stale_ledger: bool,
    request: v1::PromiseRequest,
) -> Result<v1::PromiseResponse, ledger::Error> {
    let decision =
        if stale_ledger { Err(stale_ledger_refusal()) } else { decide_promise(ledger, &request)? };
    if let Err(refusal) = &decision {
        tracing::warn!(token = request.token, code = %refusal.code, why = refusal.why, "promise refused");
    }

    let (code, why) = code_and_why(decision.as_ref().err());
    let mark = ledger.mark(None);
    Ok(v1::PromiseResponse {
        cluster: request.cluster,
        token: request.token,
        promised: decision.is_ok(),
        code,
        why,
        ledger_position: mark.position,
        ledger_chain: mark.chain,
        authority: request.authority,
    })
}

/// Checks a promise and records it. The outer error is a fatal failure of the ledger; the inner one
/// only refuses this promise.
fn decide_promise(
    ledger: &Ledger,
    request: &v1::PromiseRequest,
) -> Result<Result<(), Refusal>, ledger::Error> {
    let cluster = match request.cluster.parse() {
        Ok(cluster) => cluster,
        Err(e) => return Ok(Err(bad_request(format!("{e}")))),
    };
    let token = Token(request.token);
    let authority = parse_authority(request.authority.as_ref());
    let locked_host = HostId::new(request.held.as_str()).ok();

    refuse_if_recoverable(ledger.decide_and_append(|state| {
        match fence::check_promise(state, &authority, &cluster, token, locked_host.as_ref()) {
            PromiseVerdict::Record(body) => (Some(*body), Ok(())),
            PromiseVerdict::Already => (None, Ok(())),
            PromiseVerdict::Refuse(refusal) => (None, Err(refusal)),
        }
    }))
}

/// Handles an order, which is durable before this returns. The loops pick up the resulting work
/// from the ledger.
pub(super) fn handle_order(
    ledger: &Ledger,
    stale_ledger: bool,
    boot_id: &str,
    wire: &v1::Order,
) -> Result<v1::OrderResponse, ledger::Error> {
    let host = ledger.state(|state| state.host.clone()).map(display);
    let rollout = wire.rollout.escape_debug();
    let cluster = wire.cluster.escape_debug();
    let _span = tracing::error_span!("rollout", %rollout, %cluster, host).entered();

    let decision = if stale_ledger {
        Err(stale_ledger_refusal())
    } else {
        decide_order(ledger, boot_id, wire)?
    };
    let response =
        decision.unwrap_or_else(|refusal| OrderResponse::reject(refusal.code, refusal.why));
    if response.accepted {
        tracing::info!(number = wire.number, kind = wire.kind, token = wire.token, "order taken");
    } else {
        tracing::warn!(number = wire.number, kind = wire.kind, why = response.why, "order refused");
    }

    let mark = ledger.mark(None);
    Ok(v1::OrderResponse {
        cluster: wire.cluster.clone(),
        number: wire.number,
        token: wire.token,
        accepted: response.accepted,
        code: response.code.map(|code| code.to_string()).unwrap_or_default(),
        why: response.why,
        ledger_position: mark.position,
        ledger_chain: mark.chain,
        state: response.state.as_ref().map(documents::to_document),
    })
}

/// Checks an order and records it. The outer error is a fatal failure of the ledger; the inner one
/// only refuses this order.
fn decide_order(
    ledger: &Ledger,
    boot_id: &str,
    wire: &v1::Order,
) -> Result<Result<OrderResponse, Refusal>, ledger::Error> {
    let order = match parse_order(wire) {
        Ok(order) => order,
        Err(why) => return Ok(Err(bad_request(why))),
    };

    // Reserve disk space for the entire sequence before it begins (S5). A duplicate order already
    // has it, and gets the same response even if the disk is full by now.
    let is_new = ledger.state(|state| order.number > state.last_order_number(&order.cluster));
    if is_new
        && matches!(order.task, Task::Run { .. })
        && let Err(e) = ledger.reserve(LOCK_ROOM)
    {
        return refuse_if_recoverable(Err(e));
    }

    refuse_if_recoverable(ledger.decide_and_append(|state| {
        match fence::check_order(state, &order, boot_id) {
            OrderVerdict::Record(body, response) => (Some(*body), Ok(response)),
            OrderVerdict::Repeat(response) => (None, Ok(response)),
            OrderVerdict::Refuse(refusal) => (None, Err(refusal)),
        }
    }))
}

/// Maps a full disk or an illegal entry to a refusal. Any other ledger error is fatal to the host
/// agent.
fn refuse_if_recoverable<T>(
    decision: Result<(u64, Result<T, Refusal>), ledger::Error>,
) -> Result<Result<T, Refusal>, ledger::Error> {
    match decision {
        Ok((_, result)) => Ok(result),
        Err(e @ ledger::Error::Illegal(_)) => {
            Ok(Err(Refusal { code: Code::Internal, why: e.to_string() }))
        }
        Err(e) if e.code() == Code::DiskTooSmall => {
            let why = format!("no disk space for the ledger: {e}");
            Ok(Err(Refusal { code: Code::DiskTooSmall, why }))
        }
        Err(other) => Err(other),
    }
}

/// Parses an order. The error is a message that describes what is wrong.
fn parse_order(wire: &v1::Order) -> Result<Order, String> {
    let text = |e: &dyn std::fmt::Display| e.to_string();
    let document = wire.document.as_ref();
    let plan = || {
        let plan: Plan = documents::read("plan", document).map_err(|e| describe_parse_error(&e))?;
        plan.files().try_for_each(|it| validate_package_name(&it.file))?;
        Ok::<_, String>(Box::new(plan))
    };
    let canary = || documents::read("canary order", document).map_err(|e| describe_parse_error(&e));

    let kind = v1::OrderKind::try_from(wire.kind).map_err(|_| {
        format!("this host agent does not know orders of kind {}: upgrade it", wire.kind)
    })?;
    let task = match kind {
        v1::OrderKind::Stage => Task::Stage { plan: plan()? },
        v1::OrderKind::Run | v1::OrderKind::Lend => Task::Run { plan: plan()? },
        v1::OrderKind::Retry => Task::Retry,
        v1::OrderKind::Undo => Task::Undo,
        v1::OrderKind::Vouch => Task::Vouch {
            vouch: documents::read("vouch", document).map_err(|e| describe_parse_error(&e))?,
        },
        v1::OrderKind::Abort => Task::Abort,
        v1::OrderKind::LeaveDown => Task::LeaveDown,
        v1::OrderKind::Acknowledge => Task::Acknowledge,
        v1::OrderKind::Close => Task::Close,
        v1::OrderKind::CanaryStart => Task::CanaryStart { canary: canary()? },
        v1::OrderKind::CanaryStop => Task::CanaryStop { canary: canary()? },
        v1::OrderKind::CanaryCheck => Task::CanaryCheck { canary: canary()? },
        v1::OrderKind::PayDebt => {
            let why =
                "each host agent sets the controller of its own host now: upgrade the coordinator";
            return Err(why.to_owned());
        }
        v1::OrderKind::Unspecified => return Err("the order has no kind".to_owned()),
    };

    Ok(Order {
        authority: parse_authority(wire.authority.as_ref()),
        cluster: wire.cluster.parse().map_err(|e| text(&e))?,
        number: OrderNumber(wire.number),
        token: Token(wire.token),
        rollout: wire.rollout.parse().map_err(|e| text(&e))?,
        task,
    })
}

/// Prevents path traversal: a package is read and written by this name in the host agent's
/// directories.
fn validate_package_name(file: &str) -> Result<(), String> {
    let is_plain = !file.contains(['/', '\0']) && !matches!(file, "." | "..");
    if is_plain { Ok(()) } else { Err(format!("`{file}` is not the plain name of a package")) }
}

/// Describes why an order's document cannot be parsed.
fn describe_parse_error(error: &documents::Error) -> String {
    let mut message = grayfin_proto::net::client::error_chain(error);
    if matches!(error, documents::Error::Malformed { .. }) {
        // A newer coordinator may send a field or a value that this build does not know. It must
        // not be ignored: it may be a limit.
        message.push_str("; if the coordinator is newer, upgrade this host agent");
    }
    message
}

fn bad_request(why: String) -> Refusal {
    Refusal { code: Code::BadRequest, why }
}

fn stale_ledger_refusal() -> Refusal {
    let why = "the ledger of this host agent was lost or replaced by an older copy: readmit the \
               host with `grayfin host readmit CLUSTER/HOST`";
    Refusal { code: Code::StaleLedger, why: why.to_owned() }
}

fn code_and_why(refusal: Option<&Refusal>) -> (String, String) {
    refusal.map_or_else(Default::default, |r| (r.code.to_string(), r.why.clone()))
}

/// The timeout for one permit request before it is resent, perhaps to another coordinator. The
/// coordinator confirms its leadership (one round among coordinators) and may wait for a fresh
/// probe by the observer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The delay before the next request, after an invalid response or a closed session.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The time allowed for the coordinators to elect a leader, and for the leader to have the package.
const FETCH_TIMEOUT: Duration = Duration::from_secs(20);

/// The backoff between fetch attempts.
const FETCH_RETRY_DELAY: Duration = Duration::from_secs(1);

impl Coordination for CoordinatorClient {
    fn request_permit<'a>(
        &'a self,
        input: &'a StepInput,
        nodes: &'a [NodeAlias],
        limit: Duration,
    ) -> Boxed<'a, Result<(), PermitDenied>> {
        Box::pin(self.request_permit(input, nodes, Instant::now() + limit))
    }

    fn fetch_package<'a>(
        &'a self,
        input: &'a StepInput,
        package: &'a Package,
        target: &'a Path,
    ) -> Boxed<'a, Result<(), StepError>> {
        Box::pin(async move {
            failpoint::hit_fail_point(&["act.fetch_package.before"]);
            let result = self.fetch_with_retry(input, package, target).await;
            failpoint::hit_fail_point(&["act.fetch_package.after"]);
            result
        })
    }

    fn reapply_settings<'a>(&'a self, input: &'a StepInput) -> Boxed<'a, Result<(), String>> {
        Box::pin(self.reapply_to_controller(input))
    }
}

impl CoordinatorClient {
    async fn request_permit(
        &self,
        input: &StepInput,
        nodes: &[NodeAlias],
        deadline: Instant,
    ) -> Result<(), PermitDenied> {
        // The message names two causes: a coordinator that waits for facts does not answer either.
        let why = "no permit came in time: no leading coordinator is reachable, or it lacks fresh \
                   facts of the cluster";
        let timed_out = || PermitDenied { reasons: Vec::new(), why: why.to_owned() };
        let mut sessions = self.watch_session();
        loop {
            let session = match timeout_at(deadline, sessions.wait_for(Option::is_some)).await {
                Ok(Ok(current)) => current.clone(),
                Ok(Err(_)) | Err(_) => return Err(timed_out()),
            };
            let Some(session) = session else { continue };

            let (request, mut receiver) = self.register_permit_request();
            let permit_request = v1::PermitRequest {
                cluster: input.installation.cluster.to_string(),
                token: input.token.0,
                request,
                nodes: nodes.iter().map(ToString::to_string).collect(),
            };
            let message = v1::from_host::Message::Go(permit_request);

            let response_deadline = deadline.min(Instant::now() + RESPONSE_TIMEOUT);
            let response = tokio::select! {
                // The session died: retry on the next one.
                gone = sessions.wait_for(|now| now.as_ref().map(|s| s.id) != Some(session.id)) => {
                    drop(gone);
                    None
                }
                answered = timeout_at(response_deadline, send_permit_request(&session, message, &mut receiver)) => {
                    answered.ok().flatten()
                }
            };
            self.remove_permit_request(request);

            match response.and_then(|answer| self.evaluate_permit(input, request, answer)) {
                Some(verdict) => return verdict,
                None if Instant::now() >= deadline => return Err(timed_out()),
                None => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Turns the response to a permit request into a verdict; `None` if it must be ignored.
    fn evaluate_permit(
        &self,
        input: &StepInput,
        request: u64,
        response: v1::PermitResponse,
    ) -> Option<Result<(), PermitDenied>> {
        let matches_request = response.request == request
            && response.token == input.token.0
            && response.cluster == input.installation.cluster.as_str();
        let authority = parse_authority(response.authority.as_ref());
        let authority_check = self.ledger.decide_and_append(|state| {
            match fence::check_authority(state, &authority) {
                Ok(AuthorityRank::Known) => (None, true),
                Ok(AuthorityRank::Higher) => {
                    (Some(EntryBody::EpochAdvanced { authority: authority.clone() }), true)
                }
                Err(_) => (None, false),
            }
        });
        let is_authority_accepted = matches!(authority_check, Ok((_, true)));
        if !matches_request || !is_authority_accepted {
            tracing::warn!(
                request,
                "ignored an answer to a permit request: it answers another one, comes from an \
                 older leader, or the ledger cannot be written"
            );
            return None;
        }

        if response.allowed {
            let suspends_recovery = input.plan.policy.recovery == RecoveryPolicy::Suspend;
            if suspends_recovery
                && !self.has_settings_request(&input.installation.cluster, input.token)
            {
                let why = "recovery is to be suspended, and no coordinator asked this host for it";
                return Some(Err(PermitDenied { reasons: Vec::new(), why: why.to_owned() }));
            }
            return Some(Ok(()));
        }

        let reasons: Vec<Reason> =
            documents::read("reasons", response.reasons.as_ref()).unwrap_or_default();
        Some(Err(PermitDenied { reasons, why: "the coordinator gave no permit".to_owned() }))
    }

    async fn fetch_with_retry(
        &self,
        input: &StepInput,
        package: &Package,
        target: &Path,
    ) -> Result<(), StepError> {
        let request = PackageToFetch {
            file: package.file.clone(),
            sha256: package.sha256.clone(),
            bytes: package.bytes,
            free_floor_bytes: input.plan.policy.free_floor_bytes,
        };
        let store = FetchedPackages::new(&self.settings.state_dir);

        let deadline = Instant::now() + FETCH_TIMEOUT;
        loop {
            match packages::download(self, &store, &request, target, &|_| true).await {
                Ok(()) => return Ok(()),
                Err(error) if error.lasts || Instant::now() > deadline => {
                    let why = format!("fetch `{}` from the coordinator: {error}", package.file);
                    return Err(StepError::new(error.code, why));
                }
                Err(_) => tokio::time::sleep(FETCH_RETRY_DELAY).await,
            }
        }
    }
}

async fn send_permit_request(
    session: &ActiveSession,
    message: v1::from_host::Message,
    receiver: &mut oneshot::Receiver<v1::PermitResponse>,
) -> Option<v1::PermitResponse> {
    session.sender.send(v1::FromHost { message: Some(message) }).await.ok()?;
    receiver.await.ok()
}

#[cfg(test)]
mod tests {
    use grayfin_proto::wire::documents;
    use grayfin_types::plan::HostPlan;

    use super::*;
    use crate::testing::LossyFile;

    #[test]
    fn a_run_order_that_comes_again_needs_no_more_room() {
        let (file, host) = (LossyFile::default(), HostId::new("db1").unwrap());
        let storage = Box::new(file.clone());
        let ledger = Ledger::open_with_storage(storage, Path::new("/s/ledger"), &host).unwrap();
        let hosts = vec![HostPlan::minimal(host)];
        let plan = Plan::minimal("trade".parse().unwrap(), "2.00.8.12".parse().unwrap(), hosts);
        let authority = v1::Authority { group: "g".to_owned(), incarnation: 1, term: 1 };
        let run = v1::Order {
            authority: Some(authority),
            cluster: "trade".to_owned(),
            number: 1,
            token: 5,
            kind: v1::OrderKind::Run.into(),
            rollout: "r1".to_owned(),
            document: Some(documents::to_document(&plan)),
        };
        let first = handle_order(&ledger, false, "boot", &run).unwrap();
        assert!(first.accepted, "{first:?}");
        file.set_capacity(Some(0));
        assert_eq!(handle_order(&ledger, false, "boot", &run).unwrap(), first);
    }

    #[test]
    fn a_package_name_with_path_components_is_refused() {
        assert_eq!(validate_package_name("DolphinDB_Linux64_V2.00.8.12.zip"), Ok(()));
        for bad in ["/etc/passwd", "../x.zip", "a/b.zip", "..", "a\0b"] {
            assert!(validate_package_name(bad).is_err(), "{bad:?}");
        }
    }
}
