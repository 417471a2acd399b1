//! Building a plan: what blocks it, the order of the hosts, and what stays up meanwhile.

pub mod assess;
pub(crate) mod consents;
mod identity;
pub(crate) mod isolation;
mod next_step;
pub(crate) mod notes;
pub(crate) mod overrides;
mod rollback;
mod unattended;

use std::{borrow::Cow, collections::BTreeSet};

use grayfin_types::{
    CheckName, Code, DdbVersion, HostId, NodeAlias, VolumePurpose,
    cluster::PlannedStop,
    host::{BackupClass, HostFacts, MemoryObject},
    ids::NodeRole,
    known_problems::{Assessment, KnownRisk},
    memory::row_loss_digest,
    plan::{
        AcceptedFinding, CanarySpec, HostPlan, MaintenanceTurn, Override, Package, Plan,
        PlanRequest, PlanResponse, Policy, RecoveryPolicy, RemainingCapacity, UpgradeMode,
    },
    reason::{CheckDecision, CheckReport, Observed, Reason},
    rule::rule_enforced,
    start_command::split_override,
    status_view::Preflight,
};

pub use self::{
    identity::{differs_only_in_consents, hash},
    unattended::note_finding,
};
use crate::{
    Hasher,
    advice::turns,
    decide::next_host,
    gates::{
        self, Gate, GateInput, GatePhase,
        cluster::restart,
        host_version, is_target,
        new_version::serving,
        package_of,
        software::{edited_files, known_problems, proofs},
        workload::{memory, row_loss},
    },
    packages,
    state::State,
    status_view::lists,
    view::View,
};

/// The step after which there is no automatic rollback (S12).
pub const POINT_OF_NO_RETURN: &str = "start: the new version rewrites the metadata. Before it \
                                      every step is undone automatically, after it a host only \
                                      goes forward";

/// The version that a plan is for.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Target<'a> {
    /// The one that follows from the request.
    Requested,
    /// A fix of this version, which has no name yet. No host runs it, and nothing is known of its
    /// package.
    FixOf(&'a DdbVersion),
}

/// Who reads a plan's findings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Audience {
    Operator,
    /// It takes a consent from each reason, so none is merged.
    Solver,
}

/// Builds a plan, or reports what blocks it. `policy` is the cluster's configured policy; the
/// request overrides it.
pub fn build(
    state: &State,
    view: &View,
    request: &PlanRequest,
    policy: &Policy,
    hasher: Hasher<'_>,
    now_ms: u64,
) -> PlanResponse {
    let build_plan = |request: &PlanRequest, audience| {
        build_for(state, view, (request, Target::Requested), audience, policy, hasher, now_ms)
    };
    let mut response = build_plan(request, Audience::Operator);
    next_step::add_start_command(state, view, request, &mut response, |it| {
        build_plan(it, Audience::Solver)
    });
    response
}

/// Runs the start checks, and builds the plan and its preflight. For `Target::FixOf` the version
/// is not known yet, so the response has only the findings that do not depend on it.
pub(crate) fn build_for(
    state: &State,
    view: &View,
    (request, target): (&PlanRequest, Target<'_>),
    audience: Audience,
    policy: &Policy,
    hasher: Hasher<'_>,
    now_ms: u64,
) -> PlanResponse {
    // These kinds take their version from the cluster, so a mistyped cluster name would otherwise
    // be reported as a problem with the target.
    if request.kind().starts_known_version() && state.hosts_of(&request.cluster).next().is_none() {
        return unknown_cluster(state, request);
    }
    let (resolved, is_version_known) = match target {
        Target::Requested => (resolve_target(state, view, request), true),
        Target::FixOf(version) => (Ok(version.clone()), false),
    };
    let target = match resolved {
        Ok(target) => target,
        Err(why) => return blocked_response("target", why),
    };
    if state.hosts_of(&request.cluster).next().is_none() {
        return unknown_cluster(state, request);
    }

    let policy = effective_policy(policy, request, view);
    let overrides = overrides::requested(request);
    let (finished_hosts, pending_hosts) =
        partition_hosts(state, view, request, is_version_known.then_some(&target));
    let input = GateInput {
        state,
        view,
        now_ms,
        phase: GatePhase::Start,
        cluster: &request.cluster,
        policy: &policy,
        target: &target,
        hosts: &pending_hosts,
        overrides: &overrides,
        accepted_losses: &request.accept_losses,
        compat_accepted: request.accept_compat_risk.as_deref(),
        proof_accepted: request.accept_proof,
        canary: &request.canary,
        turn: request.turn.as_ref(),
        kind: request.kind(),
        rollback: request.rollback.as_ref(),
        repair: &request.repair,
        schedule: &request.schedule,
        rollout: None,
        request: Some(request),
    };

    let mut findings = gates::evaluate_all(&input);
    let expect_back = match audience {
        Audience::Operator => memory::offer_consent(&input, &mut findings),
        Audience::Solver => None,
    };
    let refuse_override = |why| blocking_finding("overrides", why);
    findings.extend(overrides::invalid(request).map(refuse_override));
    findings.extend(invalid_change(request));
    if !is_version_known {
        findings.retain(|it| Gate::OF_VERSION.iter().all(|gate| it.gate != *gate));
        return PlanResponse {
            plan: None,
            findings,
            ready: false,
            assessment: None,
            preflight: None,
        };
    }

    let assessment = input.kind.is_upgrade().then(|| assess::assess(&input));
    let risks =
        assessment.iter().flat_map(Assessment::serious_risks).map(KnownRisk::from).collect();
    let plan = assemble_plan(&input, request, &overrides, &finished_hosts, risks, hasher);
    if let Some(plan) = &plan {
        findings.extend(plugins_in_script_mode(plan));
        for why in overrides::widened(&input, request, plan) {
            findings.push(refuse_override(why));
        }
        findings.extend(coverage_finding(plan));
    }
    let mut response = response_with_preflight(&input, plan, findings, assessment, expect_back);
    for finding in unattended::findings(&input) {
        add_finding(&mut response, finding);
    }
    response
}

/// Completes a plan and its findings with the preflight.
fn response_with_preflight(
    input: &GateInput<'_>,
    plan: Option<Plan>,
    findings: Vec<CheckReport>,
    assessment: Option<Assessment>,
    expect_back: Option<String>,
) -> PlanResponse {
    let ready = plan.is_some() && findings.iter().all(gates::allows_start);
    let response = PlanResponse { plan, findings, ready, assessment, preflight: None };
    let notes = notes::describe(input, response.plan.as_ref());
    let mut preflight = Preflight {
        notes: notes.all,
        routine_notes: notes.routine,
        expect_back,
        accept_loss: row_loss::offer(input),
        scan_running_ms: input.awaited_scan_ms().filter(|_| !ready),
        ..lists::preflight_with_forecast(input.state, input.view, &response)
    };
    preflight.first_stop =
        response.plan.as_ref().and_then(|plan| next_step::first_stop(input, plan, &preflight));
    append_first_stop(&mut preflight);
    PlanResponse { preflight: Some(preflight), ..response }
}

/// It stands in the outcome's text, so that every client shows it.
fn append_first_stop(preflight: &mut Preflight) {
    if let Some(first_stop) = &preflight.first_stop {
        preflight.text.extend([". ", first_stop]);
    }
}

/// Adds what the coordinator has found outside the checks. It does not change whether a rollout can
/// start.
pub fn add_finding(response: &mut PlanResponse, finding: CheckReport) {
    let note = finding.note.as_ref().map(|note| format!("{}: {note}", finding.gate));
    response.findings.push(finding);
    let Preflight { text, checks, .. } = lists::preflight_summary(response);
    if let Some(preflight) = &mut response.preflight {
        (preflight.text, preflight.checks) = (text, checks);
        append_first_stop(preflight);
        preflight.notes.extend(note);
    }
}

/// Returns the requested version; for a turn or a restart, the running one; for a rollback, the
/// previous one.
pub fn resolve_target(
    state: &State,
    view: &View,
    request: &PlanRequest,
) -> Result<DdbVersion, Reason> {
    check_named_hosts(state, request)?;
    isolation::check_request(state, view, request)?;
    if request.kind().is_rollback() {
        let is_only_rollback = matches!((&request.turn, &request.restart), (None, None));
        if !is_only_rollback || !request.target.is_empty() {
            let evidence = "a rollback has no `target`, `turn` or `restart`";
            return Err(Reason::new(
                Code::BadRequest,
                request.cluster.as_str(),
                evidence,
                "leave them out",
            ));
        }
        return Ok(gates::software::rollback::require_record(state, &request.cluster)?.previous);
    }

    match (&request.turn, &request.restart) {
        (None, None) => request.target.parse::<DdbVersion>().map_err(|error| {
            let remedy = suggest_version(state, view, request);
            Reason::new(Code::UnknownVersion, &request.target, error.to_string(), remedy)
        }),
        (Some(MaintenanceTurn { host, .. }), None) => {
            let observed = view
                .facts(host, &request.cluster)
                .ok_or_else(|| restart::unknown_host(state, view, host));
            host_version(state, host, &observed?.value)
        }
        (None, Some(hosts)) if request.target.is_empty() => {
            restart::running_version(state, view, &request.cluster, hosts)
        }
        (None | Some(_), Some(_)) => {
            let evidence = "a restart has no `target` and no `turn`";
            let remedy = "leave them out";
            Err(Reason::new(Code::BadRequest, request.cluster.as_str(), evidence, remedy))
        }
    }
}

fn check_named_hosts(state: &State, request: &PlanRequest) -> Result<(), Reason> {
    let cluster = &request.cluster;
    let hosts = request.turn.iter().map(|it| &it.host).chain(request.restart.iter().flatten());
    for host in hosts.chain(&request.repair) {
        if !state.hosts_of(cluster).any(|it| it.host == *host) {
            let evidence = format!("it is no host of `{}`", request.cluster);
            let remedy = "`grayfin hosts` shows the clusters of each host";
            return Err(Reason::new(Code::BadRequest, host.as_str(), evidence, remedy));
        }
    }

    let is_refused = |host: &&HostId| {
        state.failed_host(cluster, host).is_none() || !request.kind().replaces_software()
    };
    if let Some(host) = request.repair.iter().find(is_refused) {
        let evidence = "only a failed host can be upgraded or rolled back alone";
        let remedy = "leave `--host` out; `grayfin hosts` shows the failed hosts";
        return Err(Reason::new(Code::BadRequest, host.as_str(), evidence, remedy));
    }
    Ok(())
}

fn effective_policy(policy: &Policy, request: &PlanRequest, view: &View) -> Policy {
    let mut policy = policy.clone();
    if let Some(soak_ms) = request.soak_ms {
        policy.soak_ms = soak_ms;
    }
    // A suspension ends with the lock, and an isolated node stays down.
    if request.kind().is_turn() || request.kind().is_isolation() {
        policy.recovery = RecoveryPolicy::Allow;
    } else if let Some(recovery) = request.recovery {
        policy.recovery = recovery;
    } else if policy.recovery == RecoveryPolicy::Allow {
        // A configured `Allow` stands for `auto`: suspend recovery, unless DolphinDB has it off
        // anyway. Only an explicit `--recovery allow` lets DolphinDB copy chunks.
        let facts = view.clusters.get(&request.cluster).and_then(|cluster| cluster.facts.as_ref());
        let is_recovery_off =
            facts.is_some_and(|it| it.value.recovery_wait_ms == Observed::Known(0));
        policy.recovery =
            if is_recovery_off { RecoveryPolicy::Allow } else { RecoveryPolicy::Suspend };
    }
    policy.allow_kill |= request.allow_kill;
    policy
}

/// Suggests a version: the newest one for which a host has a package.
fn suggest_version(state: &State, view: &View, request: &PlanRequest) -> String {
    // A version's second number has two digits, so try `2.00.8` for `2.0.8`.
    let padded = request.target.replacen('.', ".0", 1);
    if padded.parse::<DdbVersion>().is_ok() {
        return format!("did you mean {padded}?");
    }

    let hosts = state.hosts_of(&request.cluster);
    let packages = hosts.flat_map(|registration| {
        let observed = view.facts(&registration.host, &request.cluster);
        let packages = observed.into_iter().flat_map(|it| &it.value.packages);
        packages.map(move |package| (&package.version, &registration.host))
    });
    match packages.max() {
        Some((version, host)) => format!("name a version; {host} has the package of {version}"),
        None => "name the version, such as 2.00.8.12".to_owned(),
    }
}

/// Builds the response for an unknown cluster. One reason is enough: everything else is unknown
/// because of it.
fn unknown_cluster(state: &State, request: &PlanRequest) -> PlanResponse {
    let clusters: BTreeSet<String> =
        state.hosts.values().flat_map(|e| &e.clusters).map(|c| format!("`{c}`")).collect();
    let hint = if clusters.is_empty() {
        "no host agent has ever connected".to_owned()
    } else {
        format!("there are host agents of {}", clusters.into_iter().collect::<Vec<_>>().join(", "))
    };
    let evidence = format!("no host agent has an installation of this cluster; {hint}");
    let remedy = "name another cluster, or start a host agent on each of its hosts; `grayfin \
                  hosts` shows what is known";
    blocked_response(
        Gate::AgentsConnected.name(),
        Reason::new(Code::AgentMissing, request.cluster.as_str(), &evidence, remedy),
    )
}

fn blocking_finding(gate: &str, reason: Reason) -> CheckReport {
    CheckReport {
        gate: gate.into(),
        rule: Gate::from_name(gate).map_or("S9", Gate::rule).to_owned(),
        decision: CheckDecision::Block { reasons: vec![reason] },
        overridden: None,
        note: None,
        skipped: false,
    }
}

/// So `preflight` and the event log say what the overrides of probes cover.
fn coverage_finding(plan: &Plan) -> Option<CheckReport> {
    let notes = overrides::coverage_notes(plan);
    (!notes.is_empty()).then(|| CheckReport {
        gate: CheckName::Overrides,
        rule: Gate::Serves.rule().to_owned(),
        decision: CheckDecision::Pass,
        overridden: None,
        note: Some(notes.join("; ")),
        skipped: false,
    })
}

/// Builds a response with no plan and a single blocking reason.
fn blocked_response(gate: &str, reason: Reason) -> PlanResponse {
    let findings = vec![blocking_finding(gate, reason)];
    let response =
        PlanResponse { plan: None, findings, ready: false, assessment: None, preflight: None };
    PlanResponse { preflight: Some(lists::preflight_summary(&response)), ..response }
}

/// The most characters of a change ticket.
const CHANGE_MAX: usize = 80;

/// A ticket goes into titles and subjects.
fn invalid_change(request: &PlanRequest) -> Option<CheckReport> {
    let change = request.schedule.change.as_ref()?;
    let is_line = !change.trim().is_empty() && !change.contains(char::is_control);
    (!is_line || change.chars().count() > CHANGE_MAX).then(|| {
        let evidence = format!("a change ticket is one line of 1 to {CHANGE_MAX} characters");
        let why = Reason::new(Code::BadRequest, "--change", evidence, "give the ticket's number");
        blocking_finding("change", why)
    })
}

/// Splits the cluster's hosts into those that are on the target already and those that are not.
fn partition_hosts(
    state: &State,
    view: &View,
    request: &PlanRequest,
    target: Option<&DdbVersion>,
) -> (Vec<HostId>, Vec<HostId>) {
    let is_finished = |host: &HostId| match (&request.turn, &request.restart) {
        (Some(turn), _) => turn.host != *host,
        (None, Some(hosts)) => !hosts.is_empty() && !hosts.contains(host),
        (None, None) if !request.repair.is_empty() && !request.repair.contains(host) => true,
        // A host that was left down never finished its `join`, whatever version runs there now.
        (None, None) if state.is_left_down(&request.cluster, host) => false,
        (None, None) => {
            view.facts(host, &request.cluster).zip(target).is_some_and(|(observed, target)| {
                is_done(&observed.value, target)
                    || has_nothing_to_roll_back(state, request, &observed.value, target)
            })
        }
    };
    state.hosts_of(&request.cluster).map(|e| e.host.clone()).partition(is_finished)
}

/// A host that still has the older version only needs its nodes started, unless an operator has
/// accepted them as down.
fn has_nothing_to_roll_back(
    state: &State,
    request: &PlanRequest,
    facts: &HostFacts,
    target: &DdbVersion,
) -> bool {
    request.kind().is_rollback()
        && state.failed_host(&request.cluster, &facts.host).is_none()
        && request.overrides.iter().all(|(name, _)| split_override(name).0 != Gate::NodesUp)
        && !facts.has_software_drift()
        && facts.installed.known().is_some_and(|it| is_target(it, target))
        && host_version(state, &facts.host, facts).is_ok_and(|it| is_target(&it, target))
}

/// Returns whether a host needs no upgrade: every node reports the target version, and the
/// installation on disk agrees.
pub(crate) fn is_done(facts: &HostFacts, target: &DdbVersion) -> bool {
    let reports_target =
        |probe: &Observed<DdbVersion>| probe.known().is_some_and(|v| is_target(v, target));
    !facts.nodes.is_empty()
        && !facts.has_software_drift()
        && facts.nodes.iter().all(|n| reports_target(&n.version))
        && facts.installed.known().is_none_or(|v| is_target(v, target))
}

/// The order of a plan's hosts. Earlier fields count more, and `false` goes first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct HostOrder {
    is_not_most_urgent: bool,
    is_up: bool,
    has_not_failed: bool,
    is_not_chosen: bool,
    answers_queries: bool,
    has_leader: bool,
}

/// Orders the hosts and builds the hashed plan. Returns `None` if there is no host, or if a host's
/// facts or the package are missing.
fn assemble_plan(
    input: &GateInput<'_>,
    request: &PlanRequest,
    overrides: &[Override],
    finished_hosts: &[HostId],
    known_risks: Vec<KnownRisk>,
    hasher: Hasher<'_>,
) -> Option<Plan> {
    let mut hosts = ordered_host_plans(input, request, finished_hosts)?;
    if hosts.is_empty() {
        return None;
    }

    let expected_back = memory::consent_to_store(input, &hosts);
    if let Some(consent) = &expected_back {
        hosts.iter_mut().for_each(|host| consent.mark_expected(&mut host.memory));
    }

    let named_losses = request.accept_losses.iter().filter(|it| row_loss_digest(it).is_none());
    let failure = input.state.newest_blocking_failure(input.cluster, input.target);
    let failure = failure.filter(|_| input.is_overridden(Gate::FailedVersion));
    let mut plan = Plan {
        hash: String::new(),
        cluster: input.cluster.clone(),
        target: input.target.clone(),
        mode: if input.kind.is_restart() { UpgradeMode::Native } else { request.mode },
        package: pinned_package(input, finished_hosts)?,
        plugins: pinned_plugins(input),
        compatibility: known_problems::with_accepted_risk(
            proofs::worst_compatibility(input),
            request,
        ),
        hosts,
        overrides: overrides.to_vec(),
        down: accepted_down(input),
        accepted_findings: accepted_findings(input, request),
        accepted_losses: named_losses.cloned().collect(),
        expected_back,
        expected_jobs: memory::expected_jobs(input),
        accepted_row_loss: row_loss::consent(input).map(Cow::into_owned),
        edits: input.kind.replaces_software().then(|| edited_files::plan_edits(input)),
        policy: input.policy.clone(),
        canary: if rule_enforced("canary-planned") {
            request.canary.clone()
        } else {
            CanarySpec::Off
        },
        pause_after: request.pause_after,
        point_of_no_return: if input.kind.is_restart() { "" } else { POINT_OF_NO_RETURN }
            .to_owned(),
        restart: input.kind.is_restart(),
        isolated: isolation::isolated_nodes(input.state, input.view, request),
        rollback: request.rollback.clone(),
        repair: request.repair.clone(),
        changed_settings: notes::changed_settings(input),
        known_risks,
        agent_job_wait_ms: None,
        host_boot_id: input.turn.and_then(|it| input.view.boot_id(&it.host)).map(str::to_owned),
        schedule: request.schedule.clone(),
        overridden_nodes: overrides::covered_nodes(input, request),
        accepted_failure: failure.map(|it| it.rollout.clone()),
        failed_hosts: input
            .state
            .failed_hosts(input.cluster)
            .map(|it| it.failure.host.clone())
            .collect(),
        failed_nodes: input.failed_nodes(),
        failed_versions: input
            .state
            .failed_versions(input.cluster)
            .iter()
            .map(|it| it.version.clone())
            .collect(),
        soak_first: gates::failures::hosts_to_soak(input, finished_hosts),
        requested: request.kind().controls_nodes().then(|| request.requested_options()),
        consent_reason: request.consent_reason.clone(),
        site_check: request.site_check && request.kind().controls_nodes(),
        turn: request.turn.as_ref().map(|turn| turns::planned_turn(input.view, turn)),
    };

    for host in plan.hosts.iter_mut().filter(|it| plan.soak_first.contains(&it.host)) {
        host.reason =
            format!("it is on {} already, and must pass a soak", input.target_of(&host.host));
    }
    if let Some(note) = notes::no_undo_note(&plan) {
        plan.point_of_no_return = [POINT_OF_NO_RETURN, &note].join("; ");
    }
    rollback::add_precautions(input, &mut plan);
    plan.hash = hash(&plan, hasher);
    Some(plan)
}

/// Plans each host: the finished ones first, then the others in the order of their turns.
/// Returns `None` if a host's facts are missing.
fn ordered_host_plans(
    input: &GateInput<'_>,
    request: &PlanRequest,
    finished_hosts: &[HostId],
) -> Option<Vec<HostPlan>> {
    let topology = input.topology();
    let leader = input.leader().ok();
    let leader_host = leader.and_then(|alias| topology.host_of(alias));
    let failing_nodes = serving::failing_old_nodes(input);
    let pending_hosts = order_pending_hosts(input, leader_host, &failing_nodes);
    let ordered: Vec<&HostId> = finished_hosts.iter().chain(pending_hosts).collect();
    let mut replica_counts = surviving_replica_counts(input, &ordered).into_iter();
    let has_failed_replicas = input.has_failed_replicas();
    let uses_host_mode = request.mode_of_hosts && !input.kind.starts_known_version();

    let mut plans = Vec::new();
    for host in ordered {
        let mut plan = host_plan(input, host, leader, leader_host, finished_hosts.contains(host))?;
        let only_fails_queries = serving::has_any(input, host, &failing_nodes)
            && !input.is_failed_host(host)
            && input.accepted_exited_nodes(host).is_empty();
        if only_fails_queries {
            plan.reason = next_host::not_serving_reason(input, host, &failing_nodes);
        }
        plan.mode = plan.mode.filter(|mode| uses_host_mode && *mode != request.mode);
        // The replicas of a failed node cannot be counted before its repair.
        plan.stays.replicas_min = replica_counts.next().flatten().filter(|_| {
            input.is_repair(host) || input.has_exited_data_nodes(host) || !has_failed_replicas
        });
        plans.push(plan);
    }
    Some(plans)
}

/// Sorts the input's hosts into the order of their turns.
fn order_pending_hosts<'a>(
    input: &GateInput<'a>,
    leader_host: Option<&HostId>,
    failing_nodes: &BTreeSet<NodeAlias>,
) -> Vec<&'a HostId> {
    let mut hosts: Vec<&HostId> = input.hosts.iter().collect();
    let urgent_host = gates::failures::repair::most_urgent(input, input.hosts);
    hosts.sort_by_cached_key(|host| HostOrder {
        is_not_most_urgent: urgent_host != Some(host),
        is_up: input.accepted_exited_nodes(host).is_empty(),
        has_not_failed: !input.is_failed_host(host),
        is_not_chosen: input.schedule.first.as_ref() != Some(host),
        answers_queries: !serving::has_any(input, host, failing_nodes),
        has_leader: Some(*host) == leader_host,
    });
    hosts
}

/// For each host, the fewest replicas that a chunk keeps while it is down. Empty without a scan.
fn surviving_replica_counts(input: &GateInput<'_>, hosts: &[&HostId]) -> Vec<Option<u32>> {
    let nodes_by_host: Vec<_> =
        hosts.iter().map(|host| input.nodes_of(host).unwrap_or_default()).collect();
    let alive = input.live_nodes().unwrap_or_default();
    let Ok(chunks) = input.chunks() else { return Vec::new() };
    let counts = chunks.min_surviving_replicas(|node| alive.contains(node), &nodes_by_host);
    counts.into_iter().map(|count| u32::try_from(count?).ok()).collect()
}

/// Returns the nodes that an operator accepts as they are.
fn accepted_down(input: &GateInput<'_>) -> Option<Vec<NodeAlias>> {
    let is_overridden = input.is_overridden(Gate::NodesUp);
    let down = gates::nodes_down(input).unwrap_or_default();
    let names: BTreeSet<NodeAlias> = down.into_iter().map(|down| down.alias).collect();
    is_overridden.then(|| names.into_iter().collect())
}

/// Returns the findings that an operator's override of `host-checks` covers; `None` if it covers
/// any.
fn accepted_findings(input: &GateInput<'_>, request: &PlanRequest) -> Option<Vec<AcceptedFinding>> {
    if !gates::cluster::host_agents::is_host_checks_overridden(input)
        || request.for_fleet
        || request.kind().is_turn()
    {
        return None;
    }
    let findings = gates::cluster::host_agents::host_findings(input).into_iter();
    let accepted: BTreeSet<AcceptedFinding> = findings
        .map(|(host, it)| AcceptedFinding { host, code: it.code, subject: it.subject })
        .collect();
    Some(accepted.into_iter().collect())
}

/// Returns the package whose digest every host must match.
fn pinned_package(input: &GateInput<'_>, finished_hosts: &[HostId]) -> Option<Package> {
    let no_package = Package { file: String::new(), sha256: String::new(), bytes: 0 };
    if !input.kind.replaces_software() {
        return Some(no_package);
    }

    let host_package = input
        .hosts
        .iter()
        .chain(finished_hosts.iter().filter(|it| !input.keeps_version(it)))
        .find_map(|host| {
            let facts = &input.view.facts(host, input.cluster)?.value;
            let package = package_of(facts, input.target)?;
            Some(Package {
                file: package.file.clone(),
                sha256: package.sha256.known().cloned().unwrap_or_default(),
                bytes: package.bytes,
            })
        });

    if host_package.is_none() && input.hosts.is_empty() && !finished_hosts.is_empty() {
        // Everything is done: no package is needed to prove that.
        return Some(no_package);
    }
    host_package.or_else(|| packages::incoming_package(input))
}

fn pinned_plugins(input: &GateInput<'_>) -> Vec<Package> {
    if !input.kind.replaces_software() || input.hosts.is_empty() {
        return Vec::new();
    }
    gates::software::plugins::archives(input).into_iter().map(|(_, package)| package).collect()
}

/// The vendor's script installs the package alone.
fn plugins_in_script_mode(plan: &Plan) -> Option<CheckReport> {
    let archive = &plan.plugins.first()?.file;
    let mut pending_hosts = plan.hosts.iter().filter(|host| !host.already_done);
    let host = pending_hosts.find(|host| host.mode.unwrap_or(plan.mode) == UpgradeMode::Script)?;
    let evidence = format!("its upgrade script cannot install `{archive}`");
    let remedy = format!("add `--mode native`, or `grayfin package remove {archive}`");
    let why = Reason::new(Code::PluginMismatch, host.host.as_str(), evidence, remedy);
    Some(blocking_finding("mode", why))
}

fn host_plan(
    input: &GateInput<'_>,
    host: &HostId,
    leader: Option<&NodeAlias>,
    leader_host: Option<&HostId>,
    already_done: bool,
) -> Option<HostPlan> {
    let facts = &input.view.facts(host, input.cluster)?.value;
    let has_leader = leader_host == Some(host);
    let reason = if already_done {
        finished_host_reason(input, host)
    } else {
        position_reason(input, host, leader, has_leader)
    };

    let backup_dir = facts
        .volumes
        .iter()
        .find(|v| v.purpose == VolumePurpose::Backup)
        .map_or_else(String::new, |v| v.path.clone());
    let mut backup = facts.backup.clone();
    if input.is_overridden(CheckName::BackupShould) {
        // Host agents do not copy optional parts.
        for part in backup.iter_mut().filter(|it| it.class == BackupClass::Should) {
            part.class = BackupClass::Optional;
        }
    }

    Some(HostPlan {
        host: host.clone(),
        reason,
        from: host_version(input.state, host, facts).ok().or_else(|| {
            facts.installed.known().filter(|_| already_done && !input.repair.is_empty()).cloned()
        }),
        already_done,
        nodes: facts.nodes.iter().map(|n| n.spec.clone()).collect(),
        has_leader,
        stays: remaining_capacity(input, host),
        backup,
        backup_dir,
        memory: memory_objects(input, facts),
        may_kill: gates::killable_controllers(input, host),
        mode: match facts.upgrade_mode.as_str() {
            "native" => Some(UpgradeMode::Native),
            "script" => Some(UpgradeMode::Script),
            _ => None,
        },
    })
}

/// Says why the rollout does not stop a host.
fn finished_host_reason(input: &GateInput<'_>, host: &HostId) -> String {
    if !input.kind.replaces_software() || input.keeps_version(host) {
        "it stays up".to_owned()
    } else {
        format!("it is on {} already: verified and skipped", input.target)
    }
}

/// Says why a pending host has its place in the order.
fn position_reason(
    input: &GateInput<'_>,
    host: &HostId,
    leader: Option<&NodeAlias>,
    has_leader: bool,
) -> String {
    if !input.accepted_exited_nodes(host).is_empty() {
        goes_first_reason(input, host)
    } else if input.kind.controls_nodes() && input.is_failed_host(host) {
        next_host::FAILED.to_owned()
    } else if input.schedule.first.as_ref() == Some(host) {
        next_host::CHOSEN.to_owned()
    } else if let Some(leader) = leader {
        let remaining = if has_leader { 1 } else { input.hosts.len() };
        next_host::explain_position(has_leader, leader, remaining)
    } else {
        "which DolphinDB controller leads is not known now".to_owned()
    }
}

/// Explains why a host that is upgraded as it is comes first, and what is at stake there.
fn goes_first_reason(input: &GateInput<'_>, host: &HostId) -> String {
    if input.has_exited_data_nodes(host) && gates::has_unavailable_chunks(input) {
        format!(
            "{}. {}",
            next_host::urgent_reason(input, host),
            gates::last_copy_warning(input, host)
        )
    } else {
        next_host::urgent_reason(input, host).to_owned()
    }
}

/// Counts what stays up while a host is down; 0 where that is unknown.
fn remaining_capacity(input: &GateInput<'_>, host: &HostId) -> RemainingCapacity {
    let nodes = input.nodes().unwrap_or_default();
    let mut alive = input.live_nodes().unwrap_or_default();
    if !input.is_repair(host) {
        // Failed nodes are repaired first, so they are up again before this host is stopped.
        alive.extend(input.failed_nodes());
    }

    let host_nodes = input.nodes_of(host).unwrap_or_default();
    let stays_up = |alias: &NodeAlias| alive.contains(alias) && !host_nodes.contains(alias);
    let to_u32 = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    let count = |role: NodeRole| {
        let of_role = nodes.iter().filter(|n| n.spec.role == role);
        let total = of_role.clone().count();
        (to_u32(of_role.filter(|n| stays_up(&n.spec.alias)).count()), to_u32(total))
    };

    let (controllers, controllers_of) = count(NodeRole::Controller);
    let (data_nodes, data_nodes_of) = count(NodeRole::DataNode);
    let groups = input.cluster_facts().ok().and_then(|facts| facts.raft_groups.known());
    let groups = groups.into_iter().flatten().map(|group| {
        let margin =
            PlannedStop { up: &alive, stopping_nodes: &host_nodes }.raft_group_margin(group);
        (format!("{} {}", group.kind, group.id), to_u32(margin.stay), to_u32(margin.of))
    });

    // `ordered_host_plans` fills in `replicas_min`, for all hosts at once.
    RemainingCapacity {
        controllers,
        controllers_of,
        data_nodes,
        data_nodes_of,
        replicas_min: None,
        groups: groups.collect(),
    }
}

/// What lives only in memory on a host. Another tool takes the nodes of all its clusters down.
fn memory_objects(input: &GateInput<'_>, facts: &HostFacts) -> Vec<MemoryObject> {
    let mut objects = match input.view.hosts.get(&facts.host).filter(|_| input.kind.is_turn()) {
        Some(host_view) => {
            host_view.facts.values().flat_map(|it| it.value.known_memory()).cloned().collect()
        }
        None => facts.known_memory().to_vec(),
    };
    // Young jobs come and go, so a plan that lists them could never be confirmed.
    let job_wait_ms = input.policy.job_wait_ms;
    objects.retain(|it| input.kind.is_turn() || !it.is_young_job(job_wait_ms));
    let expected_jobs = memory::expected_jobs(input);
    for object in &mut objects {
        object.mark_expected_job(&expected_jobs);
        object.settle(job_wait_ms);
    }
    objects
}
