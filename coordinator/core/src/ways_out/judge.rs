//! Plans a way out, and turns the findings into its consents and what it lacks.

use grayfin_types::{
    Code, DdbVersion,
    plan::{PlanRequest, PlanResponse, Policy, REPAIR_WINDOW, undo_loss_name},
    reason::{Decision, Finding, Reason, Responsible},
    rollback::{RISK, RollbackConsent},
    start_command::FIXED_VERSION,
    ways_out::{Consent, Risk, WayKind, WayOut, WayStep, WaysRequest},
};

use crate::{
    gates::{self, Gate, GateInput, GatePhase},
    plan,
    state::{Rollout, State},
    view::View,
    ways_out::{abort::Ending, lost_rows},
};

/// One consent can uncover the need for another, as that for down nodes does for their memory.
const ROUNDS_MAX: usize = 3;

/// These judge the version or its package, so they say nothing of a fix that has no name yet.
const OF_VERSION: [Gate; 9] = [
    Gate::FailedVersion,
    Gate::Compat,
    Gate::StartBlockers,
    Gate::Downgrade,
    Gate::Variant,
    Gate::Package,
    Gate::Room,
    Gate::Plugins,
    Gate::Licence,
];

pub(super) struct Judge<'a> {
    /// After the abort, if one is needed.
    pub(super) state: &'a State,
    pub(super) view: &'a View,
    pub(super) ending: Option<&'a Ending>,
    /// The cluster's last rollout that is no turn.
    pub(super) last: Option<&'a Rollout>,
    pub(super) request: &'a WaysRequest,
    pub(super) now_ms: u64,
}

pub(super) fn way(kind: WayKind, title: String, steps: Vec<WayStep>) -> WayOut {
    WayOut {
        kind,
        title,
        commands: steps.iter().map(WayStep::command).collect(),
        risks: Vec::new(),
        lacks: Vec::new(),
        package_wait: None,
        unchecked: false,
        steps,
    }
}

impl Judge<'_> {
    /// A way whose steps follow the abort.
    pub(super) fn after_abort(&self, kind: WayKind, title: String, steps: Vec<WayStep>) -> WayOut {
        let abort = self.ending.map(|it| it.step.clone());
        let disk_risk = self.ending.and_then(|it| it.disk_risk.clone());
        let risks =
            disk_risk.map(|text| Risk { consent: Consent::DiskRisk, text }).into_iter().collect();
        WayOut { risks, ..way(kind, title, abort.into_iter().chain(steps).collect()) }
    }

    /// A way that starts a rollout.
    pub(super) fn start(&self, kind: WayKind, title: String, request: PlanRequest) -> WayOut {
        self.judge(kind, title, request, None)
    }

    /// The same for a fix whose version the operator is to fill in. It is judged as the patch after `newest`.
    pub(super) fn start_unknown_fix(
        &self,
        title: String,
        request: PlanRequest,
        newest: &DdbVersion,
    ) -> WayOut {
        let [major, minor, release, patch] = newest.numbers();
        let stand_in = format!("{major}.{minor:02}.{release}.{}", patch.saturating_add(1));
        self.judge(WayKind::Fix, title, request, Some(&stand_in))
    }

    fn judge(
        &self,
        kind: WayKind,
        title: String,
        mut request: PlanRequest,
        stand_in: Option<&str>,
    ) -> WayOut {
        let mut risks = Vec::new();
        for check in &self.request.overrides {
            request = request.with_override(check);
        }
        let mut findings = self.plan(&request, stand_in);
        for _ in 0..ROUNDS_MAX {
            let needed: Vec<Risk> =
                findings.iter().flat_map(|it| self.needed_consents(&request, it)).collect();
            if needed.is_empty() {
                break;
            }
            request = needed.iter().fold(request, |request, risk| give(request, &risk.consent));
            risks.extend(needed);
            findings = self.plan(&request, stand_in);
        }
        if request.kind().is_rollback() {
            let note = findings
                .iter()
                .filter(|it| it.gate == Gate::Rollback.name())
                .find_map(|it| it.note.clone());
            let texts = [RISK.to_owned()].into_iter().chain(note);
            risks.splice(..0, texts.map(|text| Risk { consent: Consent::RollbackRisk, text }));
        }
        let mut steps = Vec::new();
        for (rollout, text) in lost_rows(self.state, &request.cluster) {
            risks.insert(0, Risk { consent: Consent::LostRows, text });
            steps.push(WayStep::AcknowledgeLoss { rollout: rollout.id.clone() });
        }
        findings.retain(|it| !gates::is_passing(it) && it.gate != Gate::LostRows.name());
        let hung = self.hung_nodes(&request);
        steps.push(WayStep::Start(Box::new(request)));
        let mut way = self.after_abort(kind, title, steps);
        way.risks.extend(risks);
        way.lacks = hung;
        let mut needs_package = stand_in.is_some();
        for finding in &findings {
            needs_package |= self.sort_finding(finding, &mut way);
        }
        if !way.lacks.is_empty() {
            // Once it has exited, its host may go first.
            let others = self.hung_nodes_of_all_hosts().filter(|why| !way.lacks.contains(why));
            way.lacks.extend(Vec::from_iter(others));
        }
        for (why, version) in way.lacks.iter_mut().zip(stand_in.iter().cycle()) {
            why.remedy = why.remedy.replace(version, FIXED_VERSION);
        }
        if needs_package {
            way.steps.insert(0, WayStep::AddPackage);
            way.commands.insert(0, WayStep::AddPackage.command());
        }
        way
    }

    fn plan(&self, request: &PlanRequest, stand_in: Option<&str>) -> Vec<Finding> {
        // The last plan has the cluster's limits, merged with what its own request had allowed.
        let policy = self.last.map_or_else(Policy::default, |it| Policy {
            allow_kill: it.plan.policy.allow_kill && !it.plan.to_request().allow_kill,
            ..it.plan.policy.clone()
        });
        let target = stand_in.map_or_else(|| request.target.clone(), str::to_owned);
        let mut request = PlanRequest { target, ..request.clone() };
        // The placeholder confirms nothing. The command is judged as the operator will fill it in.
        if let Some(reference) =
            request.rollback.as_mut().and_then(|it| it.vendor_reference.as_mut())
        {
            "given".clone_into(reference);
        }
        let PlanResponse { mut findings, .. } =
            plan::build(self.state, self.view, &request, &policy, &|_| String::new(), self.now_ms);
        findings.retain(|it| {
            stand_in.is_none() || OF_VERSION.iter().all(|gate| gate.name() != it.gate)
        });
        findings
    }

    /// Notes a finding that does not pass. Returns whether it asks for a package.
    fn sort_finding(&self, finding: &Finding, way: &mut WayOut) -> bool {
        let is_package = finding.gate == Gate::Package.name();
        let is_in_doubt = self.ending.is_some_and(|it| it.starts_nodes) && !is_package;
        let mut needs_package = false;
        for why in finding.decision.reasons() {
            let needs_person = matches!(finding.decision, Decision::Block { .. })
                || !matches!(why.code, Code::FactUnknown | Code::FactStale)
                    && why.code.responsible() != Responsible::Automatic;
            if is_package && why.code == Code::PackageMissing && !self.has_package(way) {
                needs_package = true;
            } else if needs_person && !is_in_doubt && !gates::allows_start(finding) {
                way.lacks.push(why.clone());
            } else {
                way.unchecked = true;
                way.package_wait =
                    way.package_wait.take().or_else(|| is_package.then(|| why.clone()));
            }
        }
        needs_package
    }

    /// Whether the coordinators have the package, so that adding it again would not help.
    fn has_package(&self, way: &WayOut) -> bool {
        let Some(WayStep::Start(request)) = way.steps.last() else { return false };
        plan::resolve_target(self.state, self.view, request).is_ok_and(|target| {
            gates::software::added_packages(self.state, &target).next().is_some()
        })
    }

    /// No check refuses a start for them, but they would not stop.
    fn hung_nodes(&self, request: &PlanRequest) -> Vec<Reason> {
        let last = self.last.filter(|_| !request.repair.is_empty() || request.kind().is_restart());
        let input = last.map(|it| {
            GateInput::for_rollout(self.state, self.view, it, GatePhase::Start, None, self.now_ms)
        });
        input.map(|input| gates::repair::hung_failed_nodes(&input)).unwrap_or_default()
    }

    fn hung_nodes_of_all_hosts(&self) -> impl Iterator<Item = Reason> {
        self.last.into_iter().flat_map(|last| {
            let input = GateInput::for_rollout(
                self.state,
                self.view,
                last,
                GatePhase::Start,
                None,
                self.now_ms,
            );
            last.hosts.iter().flat_map(move |run| gates::repair::hung_nodes(&input, &run.host))
        })
    }

    /// The consents with which a finding would pass. An override is offered only if the last rollout needed it too.
    fn needed_consents(&self, request: &PlanRequest, finding: &Finding) -> Vec<Risk> {
        let (Some(gate), Some(first)) =
            (Gate::from_name(&finding.gate), finding.decision.reasons().first())
        else {
            return Vec::new();
        };
        let risk = |consent, why: &Reason| Risk {
            consent,
            text: format!("{}: {}", why.subject, why.evidence),
        };
        let reasons = finding.decision.reasons().iter();
        let overriding = |check: &str| Consent::Override(check.to_owned());
        let is_blocked = matches!(finding.decision, Decision::Block { .. });
        let was_overridden = self.last.is_some_and(|it| it.plan.is_overridden(gate.name()));
        let mut needed = if gates::is_passing(finding) {
            Vec::new()
        } else if gate == Gate::Window && self.state.has_failed_hosts(&request.cluster) {
            let text =
                gates::window::describe_consent(self.view, &request.cluster, self.failed_hosts());
            vec![Risk { consent: overriding(REPAIR_WINDOW), text }]
        } else if gate == Gate::MemoryLoss && is_blocked {
            let lost = reasons.filter(|why| why.code == Code::MemoryLoss);
            lost.map(|why| risk(Consent::Loss(why.subject.clone()), why)).collect()
        } else if gate == Gate::SameSoftware && request.kind().replaces_software() {
            let replaced = reasons.filter(|why| why.code == Code::ExecutableReplaced);
            let consent =
                |why: &Reason| Some(Consent::Loss(undo_loss_name(&why.subject.parse().ok()?)));
            replaced.filter_map(|why| Some(risk(consent(why)?, why))).collect()
        } else if first.code == Code::RollbackUnconfirmed {
            vec![risk(Consent::Vendor, first)]
        } else if first.code == Code::CompatRisk {
            vec![risk(Consent::CompatRisk, first)]
        } else if first.code == Code::ProofNew {
            vec![risk(Consent::Proof, first)]
        } else if gate == Gate::ReplicaElsewhere && self.is_last_copy_stopped(request) && is_blocked
        {
            vec![risk(overriding(Gate::NodesUp.name()), first)]
        } else if is_blocked
            && gate.is_overridable()
            && gate != Gate::FailedVersion
            && was_overridden
        {
            reasons.map(|why| risk(overriding(gate.name()), why)).collect()
        } else {
            Vec::new()
        };
        needed.retain(|it| give(request.clone(), &it.consent) != *request);
        needed
    }

    fn failed_hosts(&self) -> impl Iterator<Item = &grayfin_types::HostId> {
        self.state.failed_hosts(&self.request.cluster).map(|it| &it.failure.host)
    }

    /// Whether nothing runs on the failed hosts, so that only a start can bring their last copies back.
    fn is_last_copy_stopped(&self, request: &PlanRequest) -> bool {
        let has_stopped = |host| {
            let facts = self.view.facts(host, &request.cluster);
            facts.is_some_and(|it| {
                it.value
                    .nodes
                    .iter()
                    .all(|node| node.process == grayfin_types::host::ProcessState::Absent)
            })
        };
        !request.kind().is_rollback() && self.failed_hosts().any(has_stopped)
    }
}

/// Adds a consent to a request, with a placeholder for its reason.
fn give(mut request: PlanRequest, consent: &Consent) -> PlanRequest {
    match consent {
        Consent::Override(check) if !request.overrides.iter().any(|(name, _)| name == check) => {
            return request.with_override(check);
        }
        Consent::Loss(name) if !request.accept_losses.contains(name) => {
            request.accept_losses.push(name.clone());
        }
        Consent::Vendor => request.rollback = Some(RollbackConsent::template(true)),
        Consent::CompatRisk => request.accept_compat_risk = Some("REASON".to_owned()),
        Consent::Proof => request.accept_proof = true,
        Consent::Override(_)
        | Consent::Loss(_)
        | Consent::DiskRisk
        | Consent::LostRows
        | Consent::RollbackRisk => {}
    }
    request
}
