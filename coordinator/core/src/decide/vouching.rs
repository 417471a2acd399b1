//! `--override` with `retry` and `resume`: an operator vouches for what is unknown on one host
//! (S9).

use std::collections::BTreeMap;

use grayfin_types::{
    Code, HostId, RolloutId,
    events::EventBody,
    reason::Reason,
    rollout::HostPhase,
    rule::test_breaks_rule,
    step::Step,
    text::truncate_foreign,
    vouch::{Vouch, VouchedFact},
};

use crate::{
    apply::Applier,
    gates::{GateInput, GatePhase},
    state::{
        HostRun, LockStage, OrderBody, OrderKind, Rollout, State,
        commands::{ControlAction, Response, wrong_state},
    },
    view::View,
};

/// An operator's request to vouch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// The host; none for the locked one.
    pub host: Option<HostId>,
    /// The reason for each fact, by its name.
    pub overrides: BTreeMap<String, String>,
    /// The command was `resume`.
    pub resume: bool,
    /// The operator's name, from the certificate.
    pub by: String,
}

/// Builds the action for a request, or its refusal. Only what is currently unknown can be vouched
/// for, so that the operator has seen the nodes' response, and the event log records it.
pub fn review(
    state: &State,
    view: &View,
    rollout: &Rollout,
    request: &Request,
    now_ms: u64,
) -> Result<ControlAction, Response> {
    if rollout.plan.kind().is_turn() {
        let id = &rollout.id;
        return Err(wrong_state(format!(
            "a turn upgrades nothing: `grayfin explain {id}` names the commands"
        )));
    }
    let locked_host = rollout.current_host().map(|run| &run.host);
    let Some(host) = request.host.as_ref().or(locked_host) else {
        return Err(bad_request(
            "no host is locked: name the one that you mean with `--host`".to_owned(),
        ));
    };
    let Some(run) = rollout.host(host) else {
        let why = format!("`{host}` is not part of rollout `{}`", rollout.id);
        return Err(Response::refused(Code::NoSuchObject, why));
    };
    if request.overrides.is_empty() {
        return Err(bad_request("it needs a reason: `--override CHECK=REASON`".to_owned()));
    }

    let input = GateInput::for_rollout(state, view, rollout, GatePhase::After, Some(host), now_ms);
    let vouches = request
        .overrides
        .iter()
        .map(|(name, reason)| build_vouch(&input, run, request, name, reason))
        .collect::<Result<_, _>>()?;
    Ok(ControlAction::Vouch { host: host.clone(), vouches, resume: request.resume })
}

/// Turns one `--override name=reason` of a request into a vouch for the host of `run`.
fn build_vouch(
    input: &GateInput<'_>,
    run: &HostRun,
    request: &Request,
    name: &str,
    reason: &str,
) -> Result<Vouch, Response> {
    let host = &run.host;
    let Some(fact) = VouchedFact::from_name(name) else {
        let names = VouchedFact::ALL.map(VouchedFact::name).join(", ");
        return Err(bad_request(format!(
            "`{}` cannot be overridden while a rollout runs; these can, if they are unknown: \
                 {names}",
            truncate_foreign(name)
        )));
    };
    if reason.trim().is_empty() {
        return Err(bad_request("it needs a reason: `--override CHECK=REASON`".to_owned()));
    }

    // When a request is repeated, the nodes may be down already. The recorded answer is reused.
    let earlier_answer =
        || run.vouches.iter().find(|it| it.fact == fact).map(|it| it.answer.clone());
    let mutant_answer = || test_breaks_rule("vouch-needs-unknown").then(String::new);
    let Some(answer) =
        input.unreadable_response(host, fact).or_else(earlier_answer).or_else(mutant_answer)
    else {
        return Err(wrong_state(format!(
            "there is nothing to vouch for: `{name}` is known on `{host}`, or one of its \
                 nodes does not answer"
        )));
    };
    Ok(Vouch { fact, answer, reason: reason.to_owned(), by: request.by.clone() })
}

fn bad_request(why: String) -> Response {
    Response::refused(Code::BadRequest, why)
}

/// Lists the unknown facts of the locked host that nobody has vouched for yet, each with its nodes'
/// response.
pub(crate) fn unvouched_facts(
    state: &State,
    view: &View,
    rollout: &Rollout,
    now_ms: u64,
) -> Vec<(VouchedFact, String)> {
    let run = rollout.current_host().filter(|_| rollout.plan.kind().controls_nodes());
    let Some(host) = run.map(|run| &run.host) else { return Vec::new() };
    let input = GateInput::for_rollout(state, view, rollout, GatePhase::After, Some(host), now_ms);
    let is_open = |fact: &VouchedFact| {
        let is_overridden = rollout.plan.is_overridden(fact.name());
        !is_overridden && !input.is_vouched(host, *fact)
    };
    let open_facts = VouchedFact::ALL.into_iter().filter(is_open);
    open_facts.filter_map(|fact| Some((fact, input.unreadable_response(host, fact)?))).collect()
}

/// Reports the unknown facts that keep a host from joining. Its agent retries for many minutes
/// before it gives up, and an operator need not wait for that.
pub(crate) fn join_blockers(
    state: &State,
    view: &View,
    rollout: &Rollout,
    now_ms: u64,
) -> Vec<Reason> {
    let is_joining = |run: &&HostRun| run.phase() == HostPhase::Working { step: Step::Join };
    let Some(HostRun { host, .. }) = rollout.current_host().filter(is_joining) else {
        return Vec::new();
    };

    let reason = |(fact, answer): (VouchedFact, String)| {
        let evidence = format!("`{}` is unknown: {answer}", fact.name());
        Reason::new(Code::FactUnknown, host.as_str(), evidence, fact.remedy(&rollout.id, host))
    };
    // Nodes list their memory only after their startup script.
    let open_facts = unvouched_facts(state, view, rollout, now_ms).into_iter();
    open_facts.filter(|(fact, _)| *fact != VouchedFact::Memory).map(reason).collect()
}

impl Applier<'_> {
    /// Records a vouch, and sends it to the host's agent if the host is locked already.
    pub(crate) fn record_vouch(&mut self, id: &RolloutId, host: &HostId, vouch: &Vouch) {
        let Some(run) = self.run_mut(id, host) else { return };
        run.vouches.retain(|earlier| earlier.fact != vouch.fact);
        run.vouches.push(vouch.clone());
        let action = format!("vouches for `{}` on {host} ({})", vouch.fact.name(), vouch.answer);
        self.emit_action(
            id,
            &vouch.by,
            EventBody::Operator { action, reason: vouch.reason.clone() },
        );
        if let Some(cluster) = self.state.proofs.cluster_of(id).cloned() {
            self.void_candidate(&cluster, "an operator had to vouch for a host");
        }
        self.order_vouch(id, host, vouch);
    }

    /// Sends earlier vouches to a host that has just been locked.
    pub(crate) fn order_vouches(&mut self, id: &RolloutId, host: &HostId) {
        let run = self.state.rollouts.get(id).and_then(|rollout| rollout.host(host));
        for vouch in run.map(|run| run.vouches.clone()).unwrap_or_default() {
            self.order_vouch(id, host, &vouch);
        }
    }

    fn order_vouch(&mut self, id: &RolloutId, host: &HostId, vouch: &Vouch) {
        let lock =
            self.state.lock_of(id).filter(|it| it.host == *host && it.stage == LockStage::Held);
        let cluster = self.state.rollouts.get(id).map(|rollout| rollout.cluster.clone());
        if let Some(token) = lock.map(|lock| lock.token)
            && let Some(cluster) = cluster
            && let Some(registration) = self.state.hosts.get_mut(host)
        {
            registration.push_order(
                &cluster,
                token,
                OrderKind::Vouch,
                id,
                OrderBody::Vouch(vouch.clone()),
            );
        }
    }
}
