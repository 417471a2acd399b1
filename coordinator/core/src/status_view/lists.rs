//! What `status`, `hosts`, `lock show` and `preflight` print.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    ClusterId, Code, HostId, RolloutId,
    host::{HostFacts, NodeFacts, Problem, ProcessState},
    plan::{HostPlan, PlanResponse},
    reason::{CheckReport, Observed, Reason, Responsible},
    rollout::{
        Explanation, FailureInfo, HostInfo, HostPhase, HostStatus, LockStatus, RolloutState,
        RolloutStatus,
    },
    status_view::{Check, CheckResult, HostTime, Preflight, PreflightOutcome},
    text::pluralize,
};

use crate::{
    State, View,
    advice::{
        absent_agents::renamed_remedy, data_loss, dead_hosts, deadlines::shown_waits, failures,
        history::rewind_reason,
    },
    decide::{are_same_reasons, decide},
    forecast::Forecast,
    gates::{Gate, cluster::open_locks::unknown_lock, software::same_software::describe_drift},
    health,
    state::{HostRun, LockStage, Registration, Rollout, code_policy::code_policy},
    status_view::{self, hosts::explain, join_alike},
    view::{
        cluster::{Topology, join_remedy},
        live_canary_status,
    },
};

/// A rollout's status. `live` is the leader's current view, with the current time: it adds what is
/// newer than the log. Without it the status is marked as stale.
pub fn rollout_status(
    state: &State,
    rollout: &Rollout,
    live: Option<(&View, u64)>,
) -> RolloutStatus {
    build_status(state, rollout, live.map(|(view, _)| view), &live_waits(state, live))
}

/// All rollouts, newest first; `live` as in [`rollout_status`].
pub fn list(state: &State, live: Option<(&View, u64)>) -> Vec<RolloutStatus> {
    let waits = live_waits(state, live);
    let mut rollouts: Vec<&Rollout> = state.rollouts.values().collect();
    rollouts.sort_by(|a, b| (b.started_ms, &b.id).cmp(&(a.started_ms, &a.id)));
    rollouts
        .into_iter()
        .map(|it| build_status(state, it, live.map(|(view, _)| view), &waits))
        .collect()
}

/// A rollout's status with its status view. `wall_ms` is the current wall-clock time.
pub fn describe(
    state: &State,
    rollout: &Rollout,
    live: Option<(&View, u64)>,
    wall_ms: u64,
) -> RolloutStatus {
    let mut status = rollout_status(state, rollout, live);
    status.situation = Some(status_view::build(state, rollout, &status, live, wall_ms));
    status.silent_ms = turn_silence_ms(rollout, live);
    status
}

fn turn_silence_ms(rollout: &Rollout, live: Option<(&View, u64)>) -> Option<u64> {
    let (view, now_ms) =
        live.filter(|_| rollout.plan.kind().is_turn() && !rollout.state.is_final())?;
    Some(crate::advice::turns::silence_ms(view, rollout, now_ms))
}

/// All rollouts, newest first, each with its status view. The views of finished rollouts omit their
/// hosts, because there may be many.
pub fn describe_list(
    state: &State,
    live: Option<(&View, u64)>,
    wall_ms: u64,
) -> Vec<RolloutStatus> {
    let mut statuses = list(state, live);
    for status in &mut statuses {
        let Some(rollout) = state.rollouts.get(&status.id) else { continue };
        let mut situation = status_view::build(state, rollout, status, live, wall_ms);
        if rollout.state.is_final() {
            situation.hosts.clear();
            situation.comparison = None;
        }
        status.situation = Some(situation);
        status.silent_ms = turn_silence_ms(rollout, live);
    }
    statuses
}

/// A rollout's explanation with its status view. `wall_ms` is the current wall-clock time.
pub fn explain_with_status(
    state: &State,
    view: &View,
    id: &RolloutId,
    now_ms: u64,
    wall_ms: u64,
) -> Option<Explanation> {
    let mut explanation = explain(state, view, id, now_ms)?;
    let live = Some((view, now_ms));
    explanation.situation = describe(state, state.rollouts.get(id)?, live, wall_ms).situation;
    Some(explanation)
}

/// What each rollout waits for, according to the leader's current view.
fn live_waits(state: &State, live: Option<(&View, u64)>) -> BTreeMap<RolloutId, Vec<Reason>> {
    live.map(|(view, now_ms)| decide(state, view, now_ms).waiting).unwrap_or_default()
}

fn build_status(
    state: &State,
    rollout: &Rollout,
    view: Option<&View>,
    current_waits: &BTreeMap<RolloutId, Vec<Reason>>,
) -> RolloutStatus {
    let upgraded = rollout.plan.hosts.iter().filter(|host| !host.already_done);
    let from: BTreeSet<_> = upgraded.filter_map(|host| host.from.clone()).collect();
    let mut waiting = wait_reasons(rollout, current_waits);
    waiting.extend(later_exit(rollout));
    dead_hosts::update_reasons(state, rollout, &mut waiting);
    // No other remedy works before this one. A finished rollout may not be the last that really ran.
    let rewind = view.and_then(|view| rewind_reason(state, view, &rollout.cluster));
    if let Some(why) = rewind.filter(|_| state.is_latest(rollout)) {
        waiting.retain(|it| it.code != why.code);
        waiting.insert(0, why);
    }

    RolloutStatus {
        planned_pause: rollout.state == RolloutState::Paused
            && rollout.current_host().is_none()
            && rollout.is_pause_planned(),
        id: rollout.id.clone(),
        cluster: rollout.cluster.clone(),
        from: from.into_iter().collect(),
        target: rollout.plan.target.clone(),
        plan_hash: rollout.plan.hash.clone(),
        state: rollout.state,
        hosts: rollout
            .hosts
            .iter()
            .map(|run| HostStatus {
                host: run.host.clone(),
                phase: display_phase(run),
                sequence: run.sequence().cloned(),
                started_ms: run.started_ms,
                ended_ms: run.ended_ms,
                backup: run.backup.clone(),
                units_down: run.units_down.clone(),
                missing_objects: run.missing_objects.iter().cloned().collect(),
                vouches: run.vouches.clone(),
                leave_down: run.leave_down.clone(),
            })
            .collect(),
        waiting: shown_waits(state, rollout, waiting),
        waiting_since_ms: rollout.waiting_since_ms,
        canary: live_canary_status(rollout, view),
        data_loss: rollout.loss.clone(),
        unverified_rows: rollout.unverified.clone(),
        leader_changes: rollout.leader_changes,
        last_seq: rollout.last_seq,
        by: rollout.by.clone(),
        turn: rollout.plan.turn.clone(),
        restart: rollout.plan.kind().is_restart(),
        isolated: rollout.plan.isolated.clone(),
        rollback: rollout.plan.kind().is_rollback(),
        repair: rollout.plan.repair.clone(),
        failed_hosts: failed_hosts(rollout),
        unapplied_settings: rollout.unapplied_settings.clone(),
        missed_jobs: rollout.missed_jobs(),
        caveats: rollout.caveats.clone(),
        unjudged_checks: rollout.unjudged_checks.clone(),
        already_done: rollout
            .plan
            .hosts
            .iter()
            .filter(|it| it.already_done)
            .map(|it| it.host.clone())
            .collect(),
        untouched_hosts: rollout.plan.untouched_hosts().cloned().collect(),
        change: rollout.plan.schedule.change.clone(),
        started_ms: rollout.started_ms.saturating_add_signed(rollout.jumped_ms),
        ended_ms: rollout.ended_ms,
        stale: view.is_none(),
        silent_ms: None,
        situation: None,
        ways_out: None,
    }
}

fn failed_hosts(rollout: &Rollout) -> Vec<HostId> {
    let has_failed = |run: &&HostRun| {
        run.has_failed || (rollout.state.is_final() && display_phase(run) == HostPhase::Failed)
    };
    let runs = rollout.hosts.iter().filter(|_| rollout.state != RolloutState::Succeeded);
    runs.filter(has_failed).map(|run| run.host.clone()).collect()
}

/// An abort closes the lock of a host that is up, whatever the results of its checks.
fn display_phase(run: &HostRun) -> HostPhase {
    let has_failed = run.phase() == HostPhase::Done && run.has_failed_check();
    if has_failed { HostPhase::Failed } else { run.phase() }
}

/// What a rollout waits for. The log has the evidence from when the wait began; while it is the
/// same wait, `current_waits` shows its progress.
fn wait_reasons(
    rollout: &Rollout,
    current_waits: &BTreeMap<RolloutId, Vec<Reason>>,
) -> Vec<Reason> {
    let loss_findings = data_loss::open_findings(rollout);
    if !loss_findings.is_empty() {
        return loss_findings;
    }
    let newer =
        current_waits.get(&rollout.id).filter(|newer| are_same_reasons(newer, &rollout.waiting));
    newer.unwrap_or(&rollout.waiting).clone()
}

/// A halt may quote the clean stop of a node that has crashed since.
fn later_exit(rollout: &Rollout) -> Option<Reason> {
    let halt = rollout.halt.reason.as_ref().filter(|why| why.code == Code::NodeExited)?;
    let exit = rollout.exits.values().find(|why| why.subject_key() == halt.subject_key())?;
    (exit.evidence != halt.evidence).then(|| Reason { remedy: halt.remedy.clone(), ..exit.clone() })
}

/// Lists all hosts. The first host of a cluster also carries what concerns the whole cluster: its
/// health, mixed versions, machines without a host agent, and lost rows.
pub fn hosts(state: &State, view: &View, now_ms: u64) -> Vec<HostInfo> {
    let mut lines = registered_hosts(state, view, now_ms);
    for cluster in state.clusters() {
        let first_host = state.hosts.in_cluster(&cluster).next();
        let index =
            first_host.and_then(|it| lines.binary_search_by(|line| line.host.cmp(&it.host)).ok());
        if let Some(first) = index.and_then(|index| lines.get_mut(index)) {
            first.problems.splice(..0, rewind_reason(state, view, &cluster).map(to_problem));
            first.problems.extend(failures::mixed_versions(state, view, &cluster).map(to_problem));
            first.health.push(health::summarize(state, view, &cluster, now_ms));
        }

        let topology = topology_in_use(state, view, &cluster);

        let agentless = topology.agentless_addresses();
        let has_unjoined_servers =
            topology.unheard.is_empty() && topology.list_errors.is_empty() && !agentless.is_empty();
        let first_connected =
            lines.iter_mut().find(|line| line.connected && line.clusters.contains(&cluster));
        if has_unjoined_servers && let Some(line) = first_connected {
            line.problems.push(Problem {
                code: Code::NodeUnclaimed,
                subject: cluster.to_string(),
                detail: format!("some of its servers have not joined: {}", join_remedy(&agentless)),
            });
        }
    }

    add_lost_rows(state, &mut lines);
    lines
}

/// A cluster's topology without its dead and retired nodes.
fn topology_in_use(state: &State, view: &View, cluster: &ClusterId) -> Topology {
    let mut topology = Topology::from_view(state, view, cluster);
    let dead = state.dead_nodes(cluster);
    topology.configured.retain(|alias, _| !dead.contains(alias));
    let observed = view.clusters.get(cluster).and_then(|it| it.facts.as_ref());
    if let Some(nodes) = observed.and_then(|it| it.value.nodes.known()) {
        // The configuration files may still name a retired machine.
        let live: BTreeSet<_> = nodes.iter().map(|it| &it.spec.alias).collect();
        topology.configured.retain(|alias, _| live.contains(alias));
    }
    topology
}

/// Makes each unacknowledged loss the first problem of its cluster's first host.
fn add_lost_rows(state: &State, lines: &mut [HostInfo]) {
    for loss in state.rollouts.values().filter_map(data_loss::unacknowledged) {
        let is_in_cluster =
            |line: &&mut HostInfo| line.clusters.iter().any(|it| it.as_str() == loss.subject);
        if let Some(first) = lines.iter_mut().find(is_in_cluster) {
            let code = loss.code;
            let subject = loss.subject;
            let detail = loss.evidence;
            first.problems.insert(0, Problem { code, subject, detail });
        }
    }
}

/// Removes what has failed in the other clusters of a cluster's machines.
pub fn keep_failures_of(state: &State, cluster: &ClusterId, lines: &mut [HostInfo]) {
    for line in lines {
        line.failures.retain(|it| it.cluster == *cluster);
        for other in line.clusters.iter().filter(|it| *it != cluster) {
            let record = state.failed_host(other, &line.host);
            let failure =
                record.map(|it| to_problem(failures::host_reason(state, other, &it.failure)));
            line.problems.retain(|it| Some(it) != failure.as_ref() && it.subject != other.as_str());
        }
    }
}

fn failure_lines(state: &State, cluster: &ClusterId, host: &HostId) -> Vec<FailureInfo> {
    let host_entries = state.acknowledged_entries(cluster, host, false);
    let entries = state.acknowledged_entries(cluster, host, true).into_iter();
    entries
        .map(|entry| FailureInfo {
            cluster: cluster.clone(),
            text: entry.describe(),
            holds_host: host_entries.contains(&entry),
        })
        .collect()
}

fn to_problem(Reason { code, subject, evidence, remedy, .. }: Reason) -> Problem {
    Problem { code, subject, detail: format!("{evidence}; {remedy}") }
}

/// All hosts, without cluster-wide problems.
pub fn registered_hosts(state: &State, view: &View, now_ms: u64) -> Vec<HostInfo> {
    state.hosts.values().map(|registration| host_line(state, view, registration, now_ms)).collect()
}

/// Describes one host, with its nodes and its own problems.
fn host_line(state: &State, view: &View, registration: &Registration, now_ms: u64) -> HostInfo {
    let host_view = view.hosts.get(&registration.host);
    let facts: Vec<_> = host_view.map(|it| it.facts.values().collect()).unwrap_or_default();
    let reports: Vec<&HostFacts> = facts.iter().map(|it| &it.value).collect();
    let mut problems = machine_problems(view, registration, &reports);
    problems.extend(rollout_problems(state, view, registration));
    for report in reports {
        let traffic = crate::gates::workload::traffic::Traffic {
            state,
            view,
            cluster: &report.cluster,
            now_ms,
        };
        problems.extend(traffic.note(report).map(to_problem));
    }

    HostInfo {
        failures: registration
            .clusters
            .iter()
            .flat_map(|it| failure_lines(state, it, &registration.host))
            .collect(),
        host: registration.host.clone(),
        clusters: registration.clusters.iter().cloned().collect(),
        connected: host_view.is_some_and(|it| it.connection.is_some()),
        agent_version: registration.agent_version.clone(),
        boot_id: view.boot_id(&registration.host).map(str::to_owned),
        facts_age_ms: facts.iter().map(|it| now_ms.saturating_sub(it.at_ms)).max(),
        nodes: facts
            .iter()
            .flat_map(|facts| {
                let is_fresh = now_ms.saturating_sub(facts.at_ms) <= view.limits.fact_age_max_ms;
                facts.value.nodes.iter().map(move |node| node_line(node, is_fresh))
            })
            .collect(),
        open_lock: registration
            .clusters
            .iter()
            .find_map(|cluster| view.open_lock(&registration.host, cluster)),
        lent_to: facts.iter().find_map(|it| it.value.agent_status.lent_to.clone()),
        problems,
        ways_out: Vec::new(),
        health: Vec::new(),
    }
}

/// What a host agent reports, and what is wrong with its host's executables, clock or ledger.
fn machine_problems(
    view: &View,
    registration: &Registration,
    reports: &[&HostFacts],
) -> Vec<Problem> {
    let mut problems: Vec<_> = reports.iter().flat_map(|it| it.problems.iter().cloned()).collect();
    let mut notes = reports.iter().flat_map(|it| &it.notes);
    problems.extend(notes.find(|it| it.code == Code::CertificateEnds).cloned());

    let host_problem =
        |code, detail| Problem { code, subject: registration.host.to_string(), detail };
    let drift = reports.iter().copied().filter_map(describe_drift);
    problems.extend(drift.map(|finding| {
        host_problem(Code::ExecutableReplaced, format!("{finding}; its upgrade would have no undo"))
    }));
    let skew = crate::advice::clocks::host_skew(view, &registration.host);
    problems.extend(skew.map(|it| host_problem(Code::ClockSkew, it)));
    if let Some(why) = &registration.stale_ledger {
        problems.push(host_problem(Code::StaleLedger, why.clone()));
    }
    problems
}

/// Why a host may hold rollouts back: it is dead, has an unknown lock, or has failed.
fn rollout_problems(state: &State, view: &View, registration: &Registration) -> Vec<Problem> {
    let mut problems = Vec::new();
    // A dead host is reported for one cluster, preferably one whose rollouts are blocked.
    let mut clusters = Vec::from_iter(&registration.clusters);
    clusters.sort_by_key(|cluster| {
        registration.declared_dead.is_none() || !dead_hosts::blocks_rollouts(state, cluster)
    });
    let dead_reason =
        clusters.first().and_then(|it| dead_hosts::dead_host_reason(state, it, &registration.host));
    problems.extend(dead_reason.map(to_problem));
    problems.extend(renamed_remedy(state, view, &registration.host).map(|detail| Problem {
        code: Code::AgentMissing,
        subject: registration.host.to_string(),
        detail,
    }));
    let lock = clusters.iter().find_map(|it| unknown_lock(state, view, it, registration));
    problems.extend(lock.map(to_problem));

    for cluster in &registration.clusters {
        let record = state.failed_host(cluster, &registration.host);
        problems.extend(
            record.map(|it| to_problem(failures::host_reason(state, cluster, &it.failure))),
        );
    }
    problems
}

/// Returns whether a node has a process, if that is known.
pub const fn is_running(node: &NodeFacts) -> Option<bool> {
    match node.process {
        ProcessState::Running(_) => Some(true),
        ProcessState::Absent => Some(false),
        ProcessState::Unknown(_) => None,
    }
}

fn node_line(node: &NodeFacts, is_fresh: bool) -> (String, String, String, String) {
    let process = is_running(node)
        .filter(|_| is_fresh)
        .map_or("unknown", |runs| if runs { "up" } else { "down" });
    let version = match &node.version {
        Observed::Known(version) => version.to_string(),
        Observed::Unknown(why) => why.clone(),
    };
    (node.spec.alias.to_string(), node.spec.role.to_string(), process.to_owned(), version)
}

/// The lock of every cluster, and those that were broken and are not closed yet.
pub fn lock_statuses(state: &State) -> Vec<LockStatus> {
    let broken = state.broken.iter().map(|broken| LockStatus {
        cluster: broken.cluster.clone(),
        token: broken.token,
        host: Some(broken.host.clone()),
        rollout: Some(broken.rollout.clone()),
        state: "broken".to_owned(),
        promised: Vec::new(),
        awaited: Vec::new(),
        debts: Vec::new(),
    });

    state
        .clusters()
        .into_iter()
        .map(|cluster| cluster_lock_status(state, cluster))
        .chain(broken)
        .collect()
}

/// Describes a cluster's lock, or that it has none.
fn cluster_lock_status(state: &State, cluster: ClusterId) -> LockStatus {
    let lock = state.locks.get(&cluster);
    let hosts_by_promise = |promised: bool| {
        let promises = lock.into_iter().flat_map(|lock| &lock.promises);
        let matching = promises.filter(|it| it.promised == promised);
        let mut hosts: Vec<_> = matching.map(|it| it.host.clone()).collect();
        hosts.dedup();
        hosts
    };
    let is_asking = lock.is_some_and(|lock| lock.stage == LockStage::Acquiring);
    LockStatus {
        token: lock.map_or(state.last_token, |lock| lock.token),
        host: lock.map(|lock| lock.host.clone()),
        rollout: lock.map(|lock| lock.rollout.clone()),
        state: lock.map_or("none", |lock| lock.stage.label()).to_owned(),
        promised: hosts_by_promise(true),
        awaited: if is_asking { hosts_by_promise(false) } else { Vec::new() },
        debts: state.settings_to_restore(&cluster),
        cluster,
    }
}

/// Summarizes a plan response, with the estimated duration.
pub(crate) fn preflight_with_forecast(
    state: &State,
    view: &View,
    response: &PlanResponse,
) -> Preflight {
    let mut preflight = preflight_summary(response);
    let Some(plan) =
        response.plan.as_ref().filter(|_| preflight.outcome != PreflightOutcome::NothingToDo)
    else {
        return preflight;
    };

    let forecast = Forecast::new(state, view, plan, None);
    let pending: Vec<&HostPlan> = plan.hosts.iter().filter(|host| !host.already_done).collect();
    let host_time =
        |host: &&HostPlan| HostTime { host: host.host.clone(), ms: forecast.host_ms(host) };
    preflight.hosts = pending.iter().map(host_time).collect();

    let mut time = forecast.estimate_remaining(pending.iter().copied(), 0);
    if pending.len() > 1 && !plan.kind().is_restart() {
        // The host that is staged first is watched before the others are staged.
        time.ms = time.ms.saturating_add(plan.policy.stage_watch_ms);
    }
    if !plan.soak_first.is_empty() {
        time.ms = time.ms.saturating_add(plan.policy.soak_ms);
    }
    preflight.time = Some(time);
    preflight
}

/// Summarizes a plan response on its own: everything but the estimated duration.
pub fn preflight_summary(response: &PlanResponse) -> Preflight {
    let checks = describe_checks(&response.findings);
    let (outcome, text) = preflight_outcome(response, &checks);

    Preflight {
        outcome,
        text,
        checks,
        time: None,
        hosts: Vec::new(),
        notes: Vec::new(),
        routine_notes: Vec::new(),
        expect_back: None,
        accept_loss: None,
        start_loss: None,
        first_stop: None,
        start_command: None,
        missing_consents: Vec::new(),
        risks: Vec::new(),
        start_warning: None,
        scan_running_ms: None,
    }
}

/// Whether a rollout could start, and the sentence that says so.
fn preflight_outcome(response: &PlanResponse, checks: &[Check]) -> (PreflightOutcome, String) {
    if let Some(plan) = &response.plan
        && plan.soak_first.is_empty()
        && plan.hosts.iter().all(|host| host.already_done)
    {
        let nodes = plan.hosts.iter().map(|host| host.nodes.len()).sum();
        let text = format!("Nothing to do: all {} run {}", pluralize(nodes, "node"), plan.target);
        return (PreflightOutcome::NothingToDo, text);
    }
    if response.ready {
        return (PreflightOutcome::Ready, describe_ready(checks).to_owned());
    }

    let count_of = |result| checks.iter().filter(|check| check.result == result).count();
    let blocks = count_of(CheckResult::Block);
    if blocks > 0 {
        let verb = if blocks == 1 { "blocks" } else { "block" };
        let text = format!("Not ready: {} {verb} the rollout", pluralize(blocks, "check"));
        return (PreflightOutcome::Block, text);
    }

    let waits = count_of(CheckResult::Wait);
    let verb = if waits == 1 { "waits" } else { "wait" };
    let not_overridden = response.findings.iter().filter(|it| it.overridden.is_none());
    let mut reasons = not_overridden.flat_map(|it| it.decision.reasons());
    let text = if reasons.all(|why| code_policy(why.code).is_transient) {
        format!("Not yet: {} {verb}, and may pass without help", pluralize(waits, "check"))
    } else {
        format!("Not yet: {} {verb}, and may need your help", pluralize(waits, "check"))
    };
    (PreflightOutcome::Wait, text)
}

/// Says that a rollout can start, and what it would wait for before it stops a host.
fn describe_ready(checks: &[Check]) -> &'static str {
    let waiting: Vec<&Check> =
        checks.iter().filter(|check| check.result == CheckResult::Wait).collect();
    if waiting.is_empty() {
        "Ready: a rollout can start now"
    } else if waiting.iter().any(|check| check.name == Gate::SiteCheck.name()) {
        "The site check does not pass. A rollout can start, but stops no host until it does"
    } else {
        "Ready: a rollout can start now; it stops no host until the waiting checks pass"
    }
}

/// Describes the results of the checks, those that block or wait first.
pub fn describe_checks(findings: &[CheckReport]) -> Vec<Check> {
    let mut checks: Vec<Check> = findings
        .iter()
        .enumerate()
        .map(|(index, finding)| {
            let earlier = findings.get(..index).unwrap_or_default();
            let has_same_reasons = |other: &&CheckReport| {
                !other.decision.is_pass() && other.decision.reasons() == finding.decision.reasons()
            };
            describe_check(finding, earlier.iter().find(has_same_reasons))
        })
        .collect();
    checks.sort_by_key(|check| check.result);
    checks
}

/// Builds one line; `same` is an earlier check with the same reasons.
fn describe_check(finding: &CheckReport, same: Option<&CheckReport>) -> Check {
    let reasons = finding.decision.reasons();
    let result = finding.outcome();

    let detail = if reasons.is_empty() {
        let pass_text =
            Gate::from_check(&finding.gate).map_or("nothing speaks against it", Gate::pass_text);
        finding.note.as_deref().unwrap_or(pass_text).to_owned()
    } else if let Some(why) = &finding.overridden {
        let describe =
            if finding.gate == Gate::HostChecks { list_reasons } else { summarize_reasons };
        format!("reason: {why}; {}", describe(reasons))
    } else if let Some(same) = same {
        format!("the same as {}", same.gate)
    } else {
        summarize_reasons(reasons)
    };

    let is_obstacle = matches!(result, CheckResult::Block | CheckResult::Wait);
    let obstacle = reasons.first().filter(|_| is_obstacle);
    let remedy = obstacle.filter(|_| same.is_none()).map(|_| merged_remedies(reasons));
    Check {
        name: finding.gate.to_string(),
        result,
        detail,
        code: obstacle.map(|why| why.code),
        responsible: obstacle.map(|why| who_clears(why.code, result)),
        remedy: remedy.unwrap_or_default(),
    }
}

/// A loss of rows is never summarized away, because the printed start command accepts it.
fn is_always_shown(reason: &Reason) -> bool {
    reason.code == Code::RowsInMemory
}

/// Each distinct remedy of the reasons that [`summarize_reasons`] merges into one line.
fn merged_remedies(reasons: &[Reason]) -> String {
    let Some(first) = reasons.first() else { return String::new() };
    let mut remedies: Vec<&str> = Vec::new();
    for reason in reasons.iter().filter(|it| it.code == first.code || is_always_shown(it)) {
        if !remedies.iter().any(|listed| listed.ends_with(reason.remedy.as_str())) {
            remedies.push(&reason.remedy);
        }
    }
    remedies.join("; ")
}

/// Who clears an obstacle. A block does not clear automatically, whatever its code.
fn who_clears(code: Code, result: CheckResult) -> Responsible {
    let who = code.responsible();
    if result == CheckResult::Block && who == Responsible::Automatic {
        Responsible::You
    } else {
        who
    }
}

/// Writes every reason of a check, with nothing left out. Equal evidence stands once.
pub(crate) fn list_reasons(reasons: &[Reason]) -> String {
    let mut groups: Vec<(&str, Vec<&str>)> = Vec::new();
    for reason in reasons {
        match groups.iter_mut().find(|(evidence, _)| *evidence == reason.evidence) {
            Some((_, subjects)) => subjects.push(&reason.subject),
            None => groups.push((&reason.evidence, vec![&reason.subject])),
        }
    }
    let line =
        |(evidence, subjects): &(&str, Vec<&str>)| format!("{}: {evidence}", subjects.join(", "));
    groups.iter().map(line).collect::<Vec<_>>().join("; ")
}

/// Writes the reasons of a check in one line: those like the first one, and how many others there
/// are.
fn summarize_reasons(reasons: &[Reason]) -> String {
    let Some(first) = reasons.first() else { return String::new() };
    let alike = Vec::from_iter(reasons.iter().filter(|reason| reason.evidence == first.evidence));
    let others = reasons.iter().filter(|reason| reason.evidence != first.evidence);
    let (losses, others): (Vec<_>, Vec<_>) = others.partition(|it| is_always_shown(it));
    let losses = String::from_iter(losses.iter().flat_map(|it| ["; ", &it.evidence]));
    let suffix = match others
        .iter()
        .map(|reason| reason.omitted.saturating_add(1))
        .fold(0, usize::saturating_add)
    {
        0 => String::new(),
        count => format!(" (other findings: {count})"),
    };
    format!("{}{losses}{suffix}", join_alike(&alike))
}
