//! Plans a way out, and turns the findings into its consents and what it lacks.

use grayfin_types::{
    ClusterId, Code, DdbVersion,
    consent::{Consent, Risk},
    host::MemoryObject,
    memory::{SHORT_JOBS, is_shared_kind},
    plan::{PlanRequest, PlanResponse, Policy, REPAIR_WINDOW},
    reason::{CheckDecision, CheckReport, Reason, Responsible},
    rollback::RISK,
    start_command::split_override,
    ways_out::{WayKind, WayOut, WayStep, WaysRequest},
};

use crate::{
    advice::data_loss,
    gates::{self, Gate, GateInput, GatePhase},
    plan::{
        self, Audience, Target,
        consents::{self, Solution},
    },
    state::{Rollout, State},
    view::View,
    ways_out::abort::Ending,
};

/// The operator's reason replaces it.
const REASON: &str = "REASON";

/// Faults of the request itself, which no abort mends.
const OF_REQUEST: [Code; 5] = [
    Code::BadRequest,
    Code::UnknownVersion,
    Code::Downgrade,
    Code::MajorLine,
    Code::VariantMismatch,
];

pub(super) struct Judge<'a> {
    /// After the abort, if one is needed.
    pub(super) state: &'a State,
    pub(super) view: &'a View,
    pub(super) ending: Option<&'a Ending>,
    /// The cluster's last rollout that is no turn.
    pub(super) last: Option<&'a Rollout>,
    /// Why the open rollout has halted. The abort forgets that.
    pub(super) halt: Option<Code>,
    pub(super) stalled: Vec<(Gate, Reason)>,
    pub(super) request: &'a WaysRequest,
    pub(super) now_ms: u64,
}

impl Judge<'_> {
    /// A way whose steps follow the abort.
    pub(super) fn after_abort(&self, kind: WayKind, title: String, steps: Vec<WayStep>) -> WayOut {
        let abort = self.ending.map(|it| it.step.clone());
        let disk_risk = self.ending.and_then(|it| it.disk_risk.clone());
        let risks =
            disk_risk.map(|text| Risk { consent: Consent::DiskRisk, text }).into_iter().collect();
        WayOut { risks, ..WayOut::new(kind, title, abort.into_iter().chain(steps).collect()) }
    }

    /// A way that starts a rollout.
    pub(super) fn start(&self, kind: WayKind, title: String, request: PlanRequest) -> WayOut {
        self.judge(kind, title, request, Target::Requested)
    }

    /// The same for a fix whose version the operator is to fill in.
    pub(super) fn start_unknown_fix(
        &self,
        title: String,
        request: PlanRequest,
        newest: &DdbVersion,
    ) -> WayOut {
        self.judge(WayKind::Fix, title, request, Target::FixOf(newest))
    }

    /// Builds the way out that starts `request`. It plans the request, adds the consents that the
    /// checks ask for as risks, and lists the remaining obstacles in `lacks`.
    fn judge(
        &self,
        kind: WayKind,
        title: String,
        request: PlanRequest,
        target: Target<'_>,
    ) -> WayOut {
        let request = self.with_operator_options(request);
        let Solution { request, response, mut risks } = self.plan_with_consents(request, target);
        let PlanResponse { plan, mut findings, .. } = response;

        let mut steps = Vec::new();
        for (rollout, text) in lost_rows(self.state, &request.cluster) {
            risks.insert(0, Risk { consent: Consent::LostRows, text });
            steps.push(WayStep::AcknowledgeLoss { rollout: rollout.id.clone() });
        }

        let edits_note =
            findings.iter().find(|it| it.gate == Gate::EditedFiles).and_then(|it| it.note.clone());
        // Lost rows are no obstacle: the steps above acknowledge them before the start.
        findings.retain(|it| !gates::is_passing(it) && it.gate != Gate::LostRows);

        let obstacles = self.hangs_and_stalls(&request);
        steps.push(WayStep::Start(Box::new(self.limit_consent(request))));
        let mut way = self.after_abort(kind, title, steps);
        way.risks.extend(risks);
        way.blockers = obstacles;
        way.edits_note = edits_note;
        // A note that appears during the question for this way has it asked again.
        if let Some(plan) = plan.filter(|_| self.request.probe == Some(kind)) {
            way.notes.extend(plan::notes::changed_setting_notes(&plan));
            way.notes.extend(plan::overrides::scope_notes(&plan));
        }

        self.record_findings(&findings, target, &mut way);
        way
    }

    /// Adds the operator's overrides and choice for edited files to `request`.
    fn with_operator_options(&self, mut request: PlanRequest) -> PlanRequest {
        request.edited_files = self
            .request
            .edited_files
            .or(request.edited_files)
            .filter(|_| request.kind().replaces_software());
        for check in &self.request.overrides {
            request = request.with_override(check);
        }
        request
    }

    fn plan_with_consents(&self, mut request: PlanRequest, target: Target<'_>) -> Solution {
        let mut unasked = self.repeated_table_risks(&request);
        unasked.extend(self.short_jobs_risk(&request));
        for risk in &unasked {
            request = request.with_consent(&risk.consent, REASON);
        }
        let build_plan = |request: &_| self.plan(request, target);
        let offer = |request: &_, finding: &_| self.offer(request, finding);
        let mut solution = consents::solve(request, REASON, build_plan, offer);
        solution.risks.splice(..0, unasked);

        if solution.request.kind().is_rollback() {
            let findings = solution.response.findings.iter();
            let note =
                findings.filter(|it| it.gate == Gate::Rollback).find_map(|it| it.note.clone());
            let texts = [RISK.to_owned()].into_iter().chain(note);
            solution
                .risks
                .splice(..0, texts.map(|text| Risk { consent: Consent::RollbackRisk, text }));
        }
        solution
    }

    /// A repeated digest also covers the shared tables that the last rollout gave up by name. Without
    /// those names it would expect them back.
    fn repeated_table_risks(&self, request: &PlanRequest) -> Vec<Risk> {
        let Some(last) = self.last.filter(|_| !request.expect_back.is_empty()) else {
            return Vec::new();
        };
        let named = Vec::from_iter(request.restart.iter().flatten().chain(&request.repair));
        let hosts = self.state.hosts_of(&request.cluster).map(|it| &it.host);
        let hosts = hosts.filter(|host| named.is_empty() || named.contains(host));
        let facts = hosts.filter_map(|host| self.view.facts(host, &request.cluster));
        let tables =
            facts.flat_map(|it| it.value.known_memory()).filter(|it| is_shared_kind(&it.kind));

        let names = tables.map(MemoryObject::loss_name);
        let consents = names.filter(|it| last.plan.accepted_losses.contains(it)).map(Consent::Loss);
        consents.filter(|it| !request.has_consent(it)).map(repeated_risk).collect()
    }

    /// No check sees that jobs overlap: only the halt shows it.
    fn short_jobs_risk(&self, request: &PlanRequest) -> Option<Risk> {
        self.halt.filter(|code| *code == Code::JobsOverlap)?;
        let text = "each stop ends the batch jobs that are younger than `job_wait_ms`".to_owned();
        let is_missing = request.accept_losses.iter().all(|it| it != SHORT_JOBS);
        is_missing.then(|| Risk { consent: Consent::Loss(SHORT_JOBS.to_owned()), text })
    }

    /// The hung nodes that hold `request` back, and the stalled checks that it does not override.
    fn hangs_and_stalls(&self, request: &PlanRequest) -> Vec<Reason> {
        let mut obstacles = self.hung_nodes(request);
        if request.kind().is_isolation() {
            return obstacles;
        }
        let is_overridden = |check: &Gate| {
            let mut overrides = request.overrides.iter().map(|(name, _)| split_override(name));
            overrides.any(|(overridden, _)| overridden == *check)
        };
        obstacles.extend(
            self.stalled
                .iter()
                .filter(|(check, _)| !is_overridden(check))
                .map(|(_, why)| why.clone()),
        );
        obstacles
    }

    /// Adds the findings that do not pass to `way`, and a first step if it needs a package.
    fn record_findings(&self, findings: &[CheckReport], target: Target<'_>, way: &mut WayOut) {
        let mut needs_package = matches!(target, Target::FixOf(_));
        for finding in findings {
            needs_package |= self.record_finding(finding, way);
        }
        if !way.blockers.is_empty() {
            // Name the hung nodes of other hosts too: once one exits, its host may go first.
            let others = self.hung_nodes_of_all_hosts().filter(|why| !way.blockers.contains(why));
            way.blockers.extend(Vec::from_iter(others));
        }
        if needs_package {
            way.steps.insert(0, WayStep::AddPackage);
            way.commands.insert(0, WayStep::AddPackage.command());
        }
    }

    /// A command may be typed much later. Its consent to a failed version covers only the failures
    /// so far.
    fn limit_consent(&self, request: PlanRequest) -> PlanRequest {
        let check = Gate::FailedVersion.name();
        let has_consent = request.overrides.iter().any(|(name, _)| name == check);
        let target = request.target.parse().ok().filter(|_| has_consent);
        match target
            .as_ref()
            .and_then(|it| self.state.newest_blocking_failure(&self.request.cluster, it))
        {
            Some(failure) => request.with_override(&format!("{check}@{}", failure.rollout)),
            None => request,
        }
    }

    fn plan(&self, request: &PlanRequest, target: Target<'_>) -> PlanResponse {
        // Reuse the last plan's policy, but not an `--allow-kill` that came from its request.
        let policy = self.last.map_or_else(Policy::default, |last| Policy {
            allow_kill: last.plan.policy.allow_kill && !last.plan.to_request().allow_kill,
            ..last.plan.policy.clone()
        });
        let mut response = plan::build_for(
            self.state,
            self.view,
            (request, target),
            Audience::Solver,
            &policy,
            &|_| String::new(),
            self.now_ms,
        );

        // The vendor's reference is still a placeholder, which the check rejects. Drop that reason,
        // because the operator will fill the reference in.
        let will_confirm =
            request.rollback.as_ref().is_some_and(|it| it.vendor_reference.is_some());
        for finding in response.findings.iter_mut().filter(|_| will_confirm) {
            if let [first, rest @ ..] = finding.decision.reasons()
                && first.code == Code::RollbackUnconfirmed
            {
                finding.decision = CheckDecision::Wait { reasons: rest.to_vec() };
            }
        }
        response
    }

    /// Adds a finding that does not pass to `way`. A reason that needs a person becomes an obstacle
    /// (`lacks`); others mark the way as unchecked. Returns whether a package must be added.
    fn record_finding(&self, finding: &CheckReport, way: &mut WayOut) -> bool {
        let is_package = finding.gate == Gate::Package;
        // If the abort starts nodes first, the finding may no longer hold afterwards.
        let is_in_doubt = self.ending.is_some_and(|it| it.starts_nodes) && !is_package;

        let mut needs_package = false;
        for why in finding.decision.reasons() {
            let is_fact_missing = matches!(why.code, Code::FactUnknown | Code::FactStale);
            let needs_person = matches!(finding.decision, CheckDecision::Block { .. })
                || (!is_fact_missing && why.code.responsible() != Responsible::Automatic);
            let holds_after_abort = !is_in_doubt || OF_REQUEST.contains(&why.code);
            if is_package && why.code == Code::PackageMissing && !self.has_package(way) {
                needs_package = true;
            } else if needs_person && holds_after_abort && !gates::allows_start(finding) {
                way.blockers.push(why.clone());
            } else {
                way.unchecked = true;
                if is_package && way.package_wait.is_none() {
                    way.package_wait = Some(why.clone());
                }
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
        let input = last.map(|rollout| {
            GateInput::for_rollout(
                self.state,
                self.view,
                rollout,
                GatePhase::Start,
                None,
                self.now_ms,
            )
        });
        input.map(|input| gates::failures::repair::hung_failed_nodes(&input)).unwrap_or_default()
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
            last.hosts
                .iter()
                .flat_map(move |run| gates::failures::repair::hung_nodes(&input, &run.host))
        })
    }

    /// What a repair offers for a check that does not pass. Most overrides are offered only if the
    /// last rollout needed them too.
    fn offer(&self, request: &PlanRequest, finding: &CheckReport) -> Vec<Risk> {
        let reasons = finding.decision.reasons();
        let (Some(gate), Some(first)) = (Gate::from_check(&finding.gate), reasons.first()) else {
            return Vec::new();
        };

        // Objects come first: to give one up covers its rows too.
        let has_objects = reasons.iter().any(|why| why.code == Code::MemoryLoss);
        let named = consents::named_risks(finding, |consent, why| {
            if why.code == Code::MemoryLoss {
                // A repair has no `--expect-back`: it only inherits one.
                return Some(Consent::Loss(why.subject.clone()));
            }
            (!has_objects && *consent != Consent::KeepEdits).then(|| consent.clone())
        });

        let override_of = |check: &str| Consent::Override(check.to_owned());
        let is_blocked = matches!(finding.decision, CheckDecision::Block { .. });
        let was_overridden = self.last.is_some_and(|it| it.plan.is_overridden(gate));
        if !named.is_empty() {
            named
        } else if gate == Gate::Window && self.state.has_failed_hosts(&request.cluster) {
            let text = gates::request::window::describe_consent(
                self.view,
                &request.cluster,
                self.failed_hosts(),
            );
            vec![Risk { consent: override_of(REPAIR_WINDOW), text }]
        } else if gate == Gate::NodesUp && reasons.iter().all(|why| self.is_on_isolated_host(why)) {
            // Starting its DolphinDB agent for it would start the isolated nodes too.
            reasons.iter().map(|why| risk_of(override_of(gate.name()), why)).collect()
        } else if gate == Gate::ReplicaElsewhere && self.is_last_copy_stopped(request) && is_blocked
        {
            vec![risk_of(override_of(Gate::NodesUp.name()), first)]
        } else if is_blocked
            && gate.is_overridable()
            && (was_overridden || gate == Gate::FailedVersion)
        {
            reasons.iter().map(|why| risk_of(override_of(gate.name()), why)).collect()
        } else {
            Vec::new()
        }
    }

    fn is_on_isolated_host(&self, why: &Reason) -> bool {
        let isolations = self.state.isolations(&self.request.cluster);
        let mut nodes =
            isolations.filter_map(|(host, plan)| plan.host(host)).flat_map(|it| &it.nodes);
        why.code == Code::NodeDown && nodes.any(|node| why.is_about(&node.alias))
    }

    fn failed_hosts(&self) -> impl Iterator<Item = &grayfin_types::HostId> {
        self.state.failed_hosts(&self.request.cluster).map(|it| &it.failure.host)
    }

    /// Whether nothing runs on the failed hosts, so that only a start can bring their last copies
    /// back.
    fn is_last_copy_stopped(&self, request: &PlanRequest) -> bool {
        let has_stopped = |host| {
            let facts = self.view.facts(host, &request.cluster);
            facts.is_some_and(|facts| {
                facts
                    .value
                    .nodes
                    .iter()
                    .all(|node| node.process == grayfin_types::host::ProcessState::Absent)
            })
        };
        !request.kind().is_rollback() && self.failed_hosts().any(has_stopped)
    }
}

/// The risk that the operator takes with `consent`, in the words of `why`.
fn risk_of(consent: Consent, why: &Reason) -> Risk {
    Risk { consent, text: format!("{}: {}", why.subject, why.evidence) }
}

/// Whoever repeats a consent gives it anew.
pub(super) fn repeated_risk(consent: Consent) -> Risk {
    Risk { text: format!("it repeats `{}` of the earlier rollout", consent.flag()), consent }
}

/// The rollouts whose lost rows keep any other from starting.
fn lost_rows<'a>(
    state: &'a State,
    cluster: &'a ClusterId,
) -> impl Iterator<Item = (&'a Rollout, String)> {
    let rollouts = state.rollouts.values().filter(move |it| it.cluster == *cluster);
    rollouts.filter_map(|rollout| Some((rollout, data_loss::unacknowledged(rollout)?.evidence)))
}
