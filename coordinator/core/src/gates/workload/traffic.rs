//! Decides which hosts get the site's traffic (S7), and checks that none is left out.
//!
//! The coordinators store nothing for this. Each host agent records which hook it ran last, and
//! reports that.

use grayfin_types::{
    ClusterId, Code, HostId, Remedy,
    hooks::{HookSubject, TrafficRequest},
    host::{HostFacts, NodeFacts, ProcessState},
    ids::NodeRole,
    plan::CanarySpec,
    reason::{Observed, Reason},
    rollout::{HostPhase, RolloutState},
    traffic::{TrafficFacts, TrafficHook, TrafficState},
    ways_out::repair_command,
};

use crate::{
    advice::failures::unfinished_soak,
    gates::{self, Findings, Gate, GateInput, GatePhase, GateResult, REASONS_MAX},
    state::{FailedHost, HostRun, Rollout, State, code_policy::code_policy},
    view::View,
};

/// The hosts of one cluster, as seen at one moment.
#[derive(Clone, Copy)]
pub(crate) struct Traffic<'a> {
    pub(crate) state: &'a State,
    pub(crate) view: &'a View,
    pub(crate) cluster: &'a ClusterId,
    pub(crate) now_ms: u64,
}

fn workers(facts: &HostFacts) -> impl Iterator<Item = &NodeFacts> {
    facts
        .nodes
        .iter()
        .filter(|it| matches!(it.spec.role, NodeRole::DataNode | NodeRole::ComputeNode))
}

/// A host without the hooks is never taken out.
fn is_admitted(facts: &HostFacts) -> bool {
    facts.traffic.as_ref().is_none_or(|it| it.state == TrafficState::Admitted)
}

/// Some servers tell no readiness. Then any answer counts.
fn answers(node: &NodeFacts) -> bool {
    matches!(node.process, ProcessState::Running(_))
        && match node.ready {
            Observed::Known(is_ready) => is_ready,
            Observed::Unknown(_) => node.version.known().is_some(),
        }
}

fn is_at_work(run: &HostRun) -> bool {
    run.is_current() && matches!(run.phase(), HostPhase::Working { .. })
}

impl<'a> Traffic<'a> {
    const fn of(input: &GateInput<'a>) -> Self {
        Self { state: input.state, view: input.view, cluster: input.cluster, now_ms: input.now_ms }
    }

    /// The last report of each host whose agent is connected.
    fn hosts(self) -> impl Iterator<Item = &'a HostFacts> {
        let registered = self.state.hosts_of(self.cluster).filter(|it| it.declared_dead.is_none());
        registered.filter_map(move |it| Some(&self.view.facts(&it.host, self.cluster)?.value))
    }

    fn rollout(self) -> Option<&'a Rollout> {
        self.state.active_rollout(self.cluster).filter(|it| it.plan.kind().controls_nodes())
    }

    fn run(self, host: &HostId) -> Option<&'a HostRun> {
        self.rollout()?.host(host)
    }

    fn input(self, rollout: &'a Rollout, host: Option<&'a HostId>) -> GateInput<'a> {
        GateInput::for_rollout(self.state, self.view, rollout, GatePhase::After, host, self.now_ms)
    }

    /// The record of a host whose own nodes have crashed, or have failed queries or writes.
    fn own_failure(self, facts: &HostFacts) -> Option<&'a FailedHost> {
        self.state.failed_host(self.cluster, &facts.host).filter(|record| {
            record.codes.iter().any(|code| code_policy(*code).withdraws_host())
                && facts.nodes.iter().any(|it| record.nodes.contains(&it.spec.alias))
        })
    }

    /// Whether a host should be admitted to the load balancer or withdrawn; `None` for no change.
    fn due_hook(self, facts: &'a HostFacts) -> Option<TrafficHook> {
        let host = &facts.host;
        if self.run(host).is_some_and(is_at_work) {
            return None;
        }

        let judging_rollout = self.rollout().filter(|rollout| {
            !matches!(rollout.state, RolloutState::Staging | RolloutState::Aborting)
                && rollout.upgraded_hosts().any(|run| run.host == *host)
        });
        match judging_rollout {
            Some(rollout) => self.verdict_after_upgrade(rollout, facts),
            None => self.verdict_from_records(facts),
        }
    }

    /// The verdict on a host that no rollout judges now.
    fn verdict_from_records(self, facts: &'a HostFacts) -> Option<TrafficHook> {
        if self.own_failure(facts).is_some() {
            return Some(TrafficHook::Withdraw);
        }
        let host = &facts.host;
        let is_held_back = self.state.failed_host(self.cluster, host).is_some()
            || self.run(host).is_some_and(HostRun::is_current);
        let may_serve = !is_held_back && workers(facts).all(answers);
        may_serve.then_some(TrafficHook::Admit)
    }

    /// The verdict on a host that `rollout` has upgraded.
    fn verdict_after_upgrade(
        self,
        rollout: &'a Rollout,
        facts: &'a HostFacts,
    ) -> Option<TrafficHook> {
        let failure = self.own_failure(facts);
        let is_halted = rollout.state == RolloutState::Halted;
        // After a repair or a resume, the failure stays on record until the soak has passed. It
        // keeps the host out only while its rollout is halted, or if a node has exited.
        let still_applies = |record: &FailedHost| {
            (is_halted && record.failure.rollout == rollout.id)
                || facts.nodes.iter().any(|it| rollout.exits.contains_key(&it.spec.alias))
        };
        // A failure during a halt is recorded only at the abort, so look at the waits too.
        let is_failing = |why: &Reason| {
            code_policy(why.code).fails_clients()
                && facts.nodes.iter().any(|it| why.is_about(&it.spec.alias))
        };

        if failure.is_some_and(still_applies)
            || (is_halted && rollout.waiting.iter().any(is_failing))
        {
            return Some(TrafficHook::Withdraw);
        }
        (is_admitted(facts) || self.passes_probes(rollout, facts)).then_some(TrafficHook::Admit)
    }

    /// Whether a host's nodes are up, and have answered queries and accepted writes, as far as that
    /// is judged.
    fn passes_probes(self, rollout: &'a Rollout, facts: &'a HostFacts) -> bool {
        let input = self.input(rollout, Some(&facts.host));
        let live = input.live_nodes();
        let accepted_down = input.accepted_down();
        let Ok(live) = live else { return false };
        // The probes begin with the canary's first row. If there will be no probes, a failed host
        // passes only if this rollout has restarted it.
        let are_probes_due = *input.canary != CanarySpec::Off && !input.is_overridden(Gate::Canary);
        let is_restarted = rollout.host(&facts.host).is_some_and(|run| run.started_ms.is_some());
        if !self.view.has_canary_rows(rollout)
            && (are_probes_due || (!is_restarted && self.own_failure(facts).is_some()))
        {
            return false;
        }

        let is_up = |node: &NodeFacts| {
            (answers(node) && live.contains(&node.spec.alias))
                || accepted_down.contains(&node.spec.alias)
        };
        let other_nodes = || {
            rollout.plan.hosts.iter().filter(|it| it.host != facts.host).flat_map(|it| &it.nodes)
        };
        let reasons =
            gates::failures(&gates::evaluate_gates([Gate::Serves, Gate::AcceptsWrites], &input));
        // Every reason must concern another host. A list of maximum length may be truncated.
        workers(facts).all(is_up)
            && reasons.len() < REASONS_MAX
            && reasons.iter().all(|why| other_nodes().any(|node| why.is_about(&node.alias)))
    }

    /// Whether another admitted host has a data node that serves.
    fn is_served_without(self, host: &HostId) -> bool {
        let probes = self.rollout().and_then(|it| gates::snapshot(&self.input(it, None)).ok());
        let serves = |node: &NodeFacts| {
            let alias = &node.spec.alias;
            let passes = probes.as_ref().is_none_or(|snapshot| {
                let results = snapshot.upgraded.get(alias).or_else(|| snapshot.old.get(alias));
                results.is_some_and(|results| results.serves()) && !snapshot.refuses_writes(alias)
            });
            node.spec.role == NodeRole::DataNode && answers(node) && passes
        };

        self.hosts().filter(|facts| facts.host != *host).any(|facts| {
            is_admitted(facts)
                && self.due_hook(facts) != Some(TrafficHook::Withdraw)
                && !self.run(&facts.host).is_some_and(is_at_work)
                && facts.nodes.iter().any(serves)
        })
    }

    /// The hook that a host agent is to run now.
    pub(crate) fn request(self, host: &HostId) -> Option<TrafficRequest> {
        let facts = &self.view.facts(host, self.cluster)?.value;
        let traffic = facts.traffic.as_ref()?;
        let hook = self.due_hook(facts).filter(|hook| traffic.state != hook.final_state())?;
        let may_run = match hook {
            TrafficHook::Admit => true,
            TrafficHook::Withdraw => traffic.has_withdraw_hook && self.is_served_without(host),
        };
        let failed_in =
            self.own_failure(facts).and_then(|it| self.state.rollouts.get(&it.failure.rollout));
        let subject = HookSubject {
            nodes: facts.nodes.iter().map(|it| it.spec.clone()).collect(),
            rollout: self.rollout().or(failed_in).map(|it| (it.id.clone(), it.plan.target.clone())),
        };
        may_run.then_some(TrafficRequest { hook, revision: traffic.revision, subject })
    }

    /// Names the hosts that are out, and the failed ones that are not.
    pub(crate) fn notes(self) -> Vec<String> {
        let hosts = || {
            self.state
                .hosts_of(self.cluster)
                .filter(|it| it.declared_dead.is_none())
                .map(|it| &it.host)
        };
        let last_state =
            |host: &HostId| self.view.traffic.get(&(self.cluster.clone(), host.clone()));
        if hosts().all(|host| last_state(host).is_none()) {
            return Vec::new();
        }

        let note = |host: &HostId| match self.view.facts(host, self.cluster) {
            Some(facts) => self.reporting_host_note(host, &facts.value),
            None => self.silent_host_note(host, last_state(host).copied()),
        };
        hosts().filter_map(note).collect()
    }

    /// The note on a host without facts, unless it was admitted and nothing has put that in doubt.
    fn silent_host_note(self, host: &HostId, last_state: Option<TrafficState>) -> Option<String> {
        let is_in_doubt = last_state != Some(TrafficState::Admitted)
            || self.state.failed_host(self.cluster, host).is_some()
            || self.run(host).is_some_and(HostRun::is_current);
        is_in_doubt.then(|| {
            format!("whether {host} gets clients is unknown: its host agent does not report")
        })
    }

    /// The text of [`Self::note`], or else that the host gets clients without a finished soak.
    fn reporting_host_note(self, host: &HostId, facts: &'a HostFacts) -> Option<String> {
        if let Some(why) = self.note(facts) {
            return Some(why.evidence);
        }
        let lacks_soak = facts.traffic.is_some()
            && self.rollout().is_none()
            && unfinished_soak(self.state, self.cluster, host).is_some();
        lacks_soak.then(|| format!("{host} is admitted, but has not passed its soak"))
    }

    /// Describes a host that is not admitted, is still to be withdrawn, or whose hook warns.
    pub(crate) fn note(self, facts: &'a HostFacts) -> Option<Reason> {
        let host = &facts.host;
        let traffic = facts.traffic.as_ref()?;
        let verdict = self.due_hook(facts);
        let next_step = || {
            if verdict == Some(TrafficHook::Withdraw)
                || self.state.failed_host(self.cluster, host).is_some()
            {
                Remedy::command(repair_command(self.cluster))
            } else {
                Remedy::automatic("it is admitted automatically when its nodes answer")
            }
        };
        let note = |evidence: String, remedy| {
            Some(Reason::new(Code::HostOut, host.as_str(), evidence, remedy))
        };

        match (traffic.state, verdict) {
            (TrafficState::Withdrawn, None | Some(TrafficHook::Withdraw)) => {
                note(format!("{host} is withdrawn from the load balancer"), next_step())
            }
            (
                TrafficState::Admitted | TrafficState::Admitting | TrafficState::Withdrawing,
                Some(TrafficHook::Withdraw),
            ) => {
                let why = self.why_not_withdrawn(host, traffic);
                note(format!("{host} has failed, and may still get clients: {why}"), next_step())
            }
            (TrafficState::Admitted, None | Some(TrafficHook::Admit)) => {
                let warning = grayfin_types::text::quoted(traffic.warning.as_ref()?);
                note(
                    format!("{host} is admitted, but its hook warns: {warning}"),
                    "check the load balancer".into(),
                )
            }
            (_, None | Some(TrafficHook::Admit)) if traffic.error.is_some() => {
                let why = admit_reason(host, traffic);
                note(
                    format!(
                        "{host} is not admitted to the load balancer: {why}",
                        why = why.evidence
                    ),
                    why.remedy,
                )
            }
            (
                TrafficState::Out
                | TrafficState::Admitting
                | TrafficState::Withdrawing
                | TrafficState::Withdrawn,
                _,
            ) => note(format!("{host} is not admitted to the load balancer"), next_step()),
        }
    }

    fn why_not_withdrawn(self, host: &HostId, traffic: &TrafficFacts) -> String {
        let error = traffic.error.clone().filter(|_| traffic.state == TrafficState::Withdrawing);
        error.unwrap_or_else(|| {
            if !traffic.has_withdraw_hook {
                "it has no hook `withdraw`"
            } else if self.is_served_without(host) {
                "the hook `withdraw` has not ended yet"
            } else {
                "no other admitted host serves"
            }
            .to_owned()
        })
    }
}

fn admit_reason(host: &HostId, traffic: &TrafficFacts) -> Reason {
    match traffic.error.as_ref().filter(|_| traffic.state != TrafficState::Withdrawing) {
        Some(error) => Reason::new(
            Code::HookFailed,
            host.as_str(),
            error,
            "repair the hook or the load balancer: the host agent retries it",
        ),
        None => Reason::new(
            Code::AwaitsAdmission,
            host.as_str(),
            "the hook `admit` has not ended yet",
            Remedy::automatic("it continues automatically"),
        ),
    }
}

pub(in crate::gates) fn has_hooks(input: &GateInput<'_>) -> bool {
    Traffic::of(input).hosts().any(|facts| facts.traffic.is_some())
}

/// Every host that works is admitted, and the last admitted one is not stopped. A repair begins all
/// the same.
pub(in crate::gates) fn admitted(input: &GateInput<'_>) -> GateResult {
    let next_host = input.host().filter(|_| input.phase == GatePhase::Grant);
    if next_host.is_some_and(|host| input.is_repair(host)) {
        return Ok(Findings::excused());
    }

    let traffic = Traffic::of(input);
    let mut findings = Findings::default();
    let other_hosts = || traffic.hosts().filter(|it| Some(&it.host) != next_host);

    // Wait for each host whose hook `admit` is due.
    for facts in other_hosts() {
        if !is_admitted(facts) && traffic.due_hook(facts) == Some(TrafficHook::Admit) {
            findings.waits.extend(facts.traffic.iter().map(|it| admit_reason(&facts.host, it)));
        }
    }

    // Stop the next host only if another one with data or compute nodes gets traffic.
    let other_backends = || other_hosts().filter(|facts| workers(facts).next().is_some());
    if next_host.is_some() && findings.waits.is_empty() && !other_backends().any(is_admitted) {
        findings.waits.extend(other_backends().filter_map(|facts| traffic.note(facts)));
    }
    Ok(findings)
}
