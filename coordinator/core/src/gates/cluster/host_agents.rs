//! Checks of the participants: host agents, their facts, the nodes that they claim.

use std::{cell::LazyCell, collections::BTreeSet};

use grayfin_types::{
    CheckName, Code, HostId, NodeAlias, RolloutKind,
    cluster::ClusterNode,
    host::{LOGIN_REMEDY, Problem, ProcessState},
    ids::NodeRole,
    packages::parse_name,
    plan::{LIBRARIES, PlanRequest},
    reason::{Observed, Reason},
    rollback::RollbackConsent,
    rollout::HostPhase,
    rule::test_breaks_rule,
    text::format_duration,
};

use crate::{
    advice::{
        absent_agents::{expired_certificate_remedy, remedy_or_declare_dead},
        dead_hosts::removed_host_remedy,
        history::rewind_reason,
        operator_actions::{self, Work},
        turns,
    },
    gates::{
        Findings, Gate, GateInput, GatePhase, GateResult,
        cluster::node_list::{config_equal, needed_edits},
        has_unavailable_chunks, last_copy_warning,
    },
    state::{HostRun, Rollout, StagingProgress},
};

pub(in crate::gates) fn coordinator_state(input: &GateInput<'_>) -> GateResult {
    let blocks = Vec::from_iter(rewind_reason(input.state, input.view, input.cluster));
    Ok(Findings { blocks, ..Findings::default() })
}

pub(in crate::gates) fn cluster_free(input: &GateInput<'_>) -> GateResult {
    let mut findings = Findings::default();
    let Some(active) = input.state.active_rollout(input.cluster) else { return Ok(findings) };

    if active.plan.kind().is_turn() {
        for why in turns::taken_reasons(input.view, active, input.now_ms) {
            findings.wait(why);
        }
    } else {
        let evidence = match active.plan.kind() {
            RolloutKind::Isolation => {
                format!("isolation `{}`, started by {}, is {}", active.id, active.by, active.state)
            }
            RolloutKind::Restart => {
                format!("restart `{}`, started by {}, is {}", active.id, active.by, active.state)
            }
            RolloutKind::Upgrade | RolloutKind::Rollback | RolloutKind::Turn => {
                format!(
                    "rollout `{}` to {}, started by {}, is {}",
                    active.id, active.plan.target, active.by, active.state
                )
            }
        };
        findings.block(Reason::new(
            Code::ClusterBusy,
            input.cluster.to_string(),
            evidence,
            format!(
                "wait for its end (`grayfin rollout watch {}`), or ask {} before you type \
                 `grayfin rollout abort {}`",
                active.id, active.by, active.id
            ),
        ));
    }
    Ok(findings)
}

pub(in crate::gates) fn agents_connected(input: &GateInput<'_>) -> GateResult {
    let mut findings = Findings::default();
    let mut has_agents = false;
    for registration in input.state.hosts_of(input.cluster) {
        has_agents = true;
        let host = &registration.host;
        if let Some(why) =
            operator_actions::read_only_reason(input.state, input.cluster, host, Work::WithoutLock)
        {
            findings.block(why);
        } else if !input.view.is_connected(host) {
            let lost_ms = input.view.hosts.get(host).and_then(|h| h.lost_ms);
            let since = lost_ms.map_or_else(
                || "since this coordinator took the lead".to_owned(),
                |lost_ms| format!("for {}", format_duration(input.now_ms.saturating_sub(lost_ms))),
            );
            let why = Reason::new(
                Code::AgentMissing,
                host.to_string(),
                format!("its host agent is not connected, {since}"),
                remedy_or_declare_dead(input.state, input.view, host),
            );
            findings.block_at_start(input, why);
        }
    }

    duplicates(input).for_each(|why| findings.block_at_start(input, why));
    if !has_agents {
        findings.block(Reason::new(
            Code::AgentMissing,
            input.cluster.to_string(),
            "no host agent has an installation of this cluster",
            "start a host agent on each of its hosts; `grayfin hosts` shows the clusters that are \
             known",
        ));
    }
    Ok(findings)
}

/// Hosts whose agent has a duplicate. Their facts may be those of the copy, so nothing else about
/// them counts.
pub(crate) fn duplicates(input: &GateInput<'_>) -> impl Iterator<Item = Reason> {
    input.state.hosts_of(input.cluster).filter_map(|registration| {
        let facts = &input.view.facts(&registration.host, input.cluster)?.value;
        let problem = facts.problems.iter().find(|it| it.code == Code::BadIdentity)?;
        let remedy = "it continues a minute after the copy is gone";
        Some(Reason::new(Code::BadIdentity, registration.host.as_str(), &problem.detail, remedy))
    })
}

/// The host agents that cannot log in to DolphinDB. Before the start, `host-checks` names them.
pub(crate) fn login_failures(input: &GateInput<'_>) -> Vec<Reason> {
    let is_needed = input.rollout.is_some() && input.kind.controls_nodes();
    let hosts = input.state.hosts_of(input.cluster).filter(|_| is_needed).map(|it| &it.host);
    let failure = |host: &HostId| {
        let evidence = input.view.facts(host, input.cluster)?.value.login_failure.as_ref()?;
        Some(Reason::new(Code::CredentialsRefused, host.as_str(), evidence, LOGIN_REMEDY))
    };
    hosts.filter_map(failure).collect()
}

pub(in crate::gates) fn facts_fresh(input: &GateInput<'_>) -> GateResult {
    let mut findings = Findings { waits: login_failures(input), ..Findings::default() };
    for registration in input.state.hosts_of(input.cluster) {
        if let Err(why) = input.host_facts(&registration.host) {
            findings.wait(why);
        }
    }
    if let Err(why) = input.nodes() {
        findings.wait(why);
    }

    if input.phase == GatePhase::Start
        && let Some(skew) =
            crate::advice::clocks::cluster_skew(input.state, input.view, input.cluster)
    {
        findings.set_note(format!("{skew} ({})", Code::ClockSkew));
    }
    Ok(findings)
}

/// Every node of the cluster belongs to exactly one host agent.
pub(in crate::gates) fn nodes_claimed(input: &GateInput<'_>) -> GateResult {
    if let Some(findings) = moved_nodes(input) {
        return Ok(findings);
    }

    let nodes = input.nodes()?;
    // One sign of life is enough here: a node that may be running must have a known host (S1).
    let live: BTreeSet<NodeAlias> = nodes
        .iter()
        .filter(|n| n.up || n.answers == Observed::Known(true))
        .map(|n| n.spec.alias.clone())
        .collect();
    let mut topology = input.topology();
    for node in nodes {
        topology.configured.entry(node.spec.alias.clone()).or_insert_with(|| node.spec.clone());
    }

    // No host agent claims the nodes of a host that an operator declared dead. If one of them is
    // alive, the host is not dead.
    let dead = input.state.dead_nodes(input.cluster);
    topology.configured.retain(|alias, _| !dead.contains(alias));
    // Failed nodes do not count as live: in a crash loop, the host agent may see no process.
    let unclaimed =
        topology.ownership_problems(&live.difference(&input.failed_nodes()).cloned().collect());
    // Do not advise joining a server again if its host agent is merely disconnected.
    if !unclaimed.is_empty()
        && let Some(unreported_host) = topology.unheard.first()
    {
        input.host_facts(unreported_host)?;
    }
    // Nor if it cannot tell its nodes, as after a refused password.
    if !unclaimed.is_empty()
        && let Some((host, why)) = topology.list_errors.first_key_value()
    {
        return Err(GateInput::unknown_host_fact(host, "cluster.nodes", why));
    }

    let mut findings = Findings::default();
    if !unclaimed.is_empty() && !needed_edits(input).is_empty() {
        // Host agents find their nodes in `cluster.nodes`, so report the outdated files instead.
        return config_equal(input);
    }

    for mut why in unclaimed {
        let down = topology.configured.keys().find(|it| why.is_about(it) && !live.contains(*it));
        if let Some(remedy) =
            down.and_then(|node| removed_host_remedy(input.state, input.view, input.cluster, node))
        {
            why.add_advice(remedy);
        }
        findings.block_at_start(input, why);
    }
    Ok(findings)
}

/// The hosts whose nodes run from another directory. That explains what else seems wrong with those
/// nodes.
fn moved_nodes(input: &GateInput<'_>) -> Option<Findings> {
    if input.phase != GatePhase::Start {
        return None;
    }
    let mut findings = Findings::default();
    for host in input.state.hosts_of(input.cluster).map(|it| &it.host) {
        let problems = input.host_facts(host).into_iter().flat_map(|facts| &facts.problems);
        for problem in problems.filter(|it| it.code == Code::NodesMoved) {
            findings.block(problem_reason(input, host, problem.clone()));
        }
    }
    Some(findings).filter(|it| it.first_reason().is_some())
}

fn problem_reason(
    input: &GateInput<'_>,
    host: &HostId,
    Problem { code, subject, detail }: Problem,
) -> Reason {
    let remedy = match input.state.hosts.get(host).filter(|_| code == Code::CertificateEnds) {
        Some(registration) => {
            let join_address = input.view.coordinator.join_address.as_deref();
            expired_certificate_remedy(input.state, registration, join_address)
        }
        None if code == Code::CredentialsRefused => LOGIN_REMEDY.to_owned(),
        None => format!("fix it on {host}; `grayfin help {code}` says how"),
    };
    Reason::new(code, format!("{host}: {subject}"), detail, remedy)
}

pub(in crate::gates) fn host_checks(input: &GateInput<'_>) -> GateResult {
    let mut findings = Findings::default();
    for (host, problem) in host_findings(input) {
        findings.block(problem_reason(input, &host, problem));
    }
    if is_host_checks_overridden(input) {
        findings.list_all();
    }
    Ok(findings)
}

pub(crate) fn is_host_checks_overridden(input: &GateInput<'_>) -> bool {
    input.is_overridden(CheckName::HostChecks)
}

/// What `host-checks` finds, which is also what its override covers.
pub(crate) fn host_findings(input: &GateInput<'_>) -> Vec<(HostId, Problem)> {
    let mut findings = Vec::new();
    let edits = LazyCell::new(|| needed_edits(input));
    for host in input.state.hosts_of(input.cluster).map(|it| &it.host) {
        // `facts-fresh` reports missing facts.
        let problems = input.host_facts(host).into_iter().flat_map(|facts| &facts.problems);
        // Check `package` covers the target's package, and no other package matters.
        let problems = problems.filter(|it| parse_name(&it.subject).is_none()).cloned();
        let is_for_upgrades = |code| matches!(code, Code::InitScriptChanged | Code::UpgradeFailed);
        let problems = problems.filter(|it| !input.kind.is_restart() || !is_for_upgrades(it.code));
        // These protect what a healthy host holds, and only from a stop.
        let is_at_stake = input.hosts.contains(host) && !input.is_repair(host);
        let problems = problems.filter(|it| {
            (it.code != Code::CannotCheck || is_at_stake)
                && (it.code != Code::StopCommandSkipped
                    || is_at_stake && input.kind.controls_nodes())
        });
        // `config-equal` reports nodes that are unclaimed because `cluster.nodes` lacks them.
        let lacks_lines =
            || edits.iter().any(|(facts, it)| facts.host == *host && !it.add.is_empty());
        let problems = problems.filter(|it| it.code != Code::NodeUnclaimed || !lacks_lines());
        // An earlier staging problem is listed only so that an override covers it. Without an
        // override, staging checks again, because the system may have been updated.
        let from_staging =
            staging_problem(input, host).filter(|_| is_host_checks_overridden(input));
        findings.extend(problems.chain(from_staging).map(|problem| (host.clone(), problem)));
    }
    findings
}

/// What an earlier rollout to the same version found when it staged a host. No probe can see it.
fn staging_problem(input: &GateInput<'_>, host: &HostId) -> Option<Problem> {
    let is_same_upgrade =
        |it: &&Rollout| it.cluster == *input.cluster && it.plan.target == *input.target;
    if !input.hosts.contains(host) {
        return None;
    }
    input.state.rollouts.values().filter(is_same_upgrade).find_map(|rollout| {
        let StagingProgress::Failed { code: Code::MayNotRestart, finding, .. } =
            &rollout.host(host)?.staging
        else {
            return None;
        };
        let finding = Some(finding).filter(|it| !it.is_empty())?;
        let detail = format!("rollout {} found: {finding}", rollout.id);
        Some(Problem { code: Code::MayNotRestart, subject: LIBRARIES.to_owned(), detail })
    })
}

/// Before a host goes down, other tools on every host count, except on the host that has the turn.
/// Afterwards only that host counts: a tool that has only scheduled its reboot is not done.
pub(in crate::gates) fn other_tools(input: &GateInput<'_>) -> GateResult {
    let mut findings = Findings::default();
    for host in input.state.hosts_of(input.cluster).map(|it| &it.host) {
        let has_turn = input.turn.is_some_and(|turn| turn.host == *host);
        let is_relevant = if input.phase == GatePhase::After { has_turn } else { !has_turn };
        if !is_relevant {
            continue;
        }
        // Other checks report missing facts.
        let Ok(facts) = input.host_facts(host) else { continue };
        for tool in &facts.other_tools {
            let remedy = "it continues when that is over; `shutdown -c` there cancels a reboot";
            findings.wait(Reason::new(
                Code::OtherTool,
                host.to_string(),
                tool.detail.clone(),
                remedy,
            ));
        }
    }
    Ok(findings)
}

/// Explains how to upgrade a host whose nodes no longer start, for example because upgraded nodes
/// refuse them. `None` if it is not to be upgraded, or its upgrade has begun.
fn upgrade_next_hint(input: &GateInput<'_>, host: &HostId) -> Option<String> {
    if input.kind.is_turn() {
        return None;
    }

    if !input.repair.is_empty() && !input.repair.contains(host) {
        // Only a rollout of the whole cluster reaches a host that has no failure on record.
        let mut request = PlanRequest { repair: Vec::new(), ..input.repeat_request() };
        if input.kind.is_rollback() {
            // A second host goes back only with the vendor's confirmation.
            request.rollback = Some(RollbackConsent::template(true));
        }
        let commands = input.start_commands(&request.with_override(Gate::NodesUp.name()));
        return Some(format!("if `{host}` has the same fault, take every host: {commands}"));
    }

    let is_pending_run = |run: &HostRun| {
        matches!(run.phase(), HostPhase::Waiting | HostPhase::Staged | HostPhase::Granting)
    };
    let is_pending = match input.rollout {
        None => input.hosts.contains(host),
        Some(rollout) => rollout.host(host).is_some_and(is_pending_run),
    };
    if !is_pending {
        return None;
    }

    let commands = input.override_commands(Gate::NodesUp);
    if input.kind.is_restart() {
        return Some(format!("to have all of `{host}` restarted next: {commands}"));
    }
    Some(format!(
        "if it cannot start before `{host}` is upgraded, have that host upgraded next: {commands}"
    ))
}

/// A DolphinDB node that does not run or answer, with the evidence.
pub(crate) struct DownNode {
    pub(crate) alias: NodeAlias,
    role: NodeRole,
    /// What was seen.
    evidence: String,
    /// It runs, but the leader controller does not see it.
    isolated: bool,
}

/// Every node is up: the leader counts it as alive, it answers the observer, and its own host
/// agent sees its process. While a host is down, its own nodes do not count.
pub(in crate::gates) fn nodes_up(input: &GateInput<'_>) -> GateResult {
    if let Some(findings) = moved_nodes(input) {
        return Ok(findings);
    }

    let is_stopping = matches!(input.phase, GatePhase::FirstPermit | GatePhase::Permit);
    let exempt = match input.host().filter(|_| is_stopping) {
        Some(host) => input.nodes_of(host)?,
        None => BTreeSet::new(),
    };
    let down = match unaccepted_down_nodes(input) {
        Ok(down) => down,
        Err(why) => return stopped_controllers(input).ok_or(why),
    };

    let owners = input.node_owners();
    // Lazy, because it scans all chunk placements.
    let has_copies_down = LazyCell::new(|| has_unavailable_chunks(input));
    let edits = LazyCell::new(|| needed_edits(input));

    let mut findings = Findings::default();
    let failed: Vec<String> = input.failed_nodes().iter().map(ToString::to_string).collect();
    if !failed.is_empty() {
        findings.set_note(format!(
            "`{}` may be down until the failed host is repaired",
            failed.join(", ")
        ));
    }

    for DownNode { alias, role, evidence, isolated } in down {
        // Do not advise starting a node that only an outdated `cluster.nodes` still names.
        // `config-equal` reports that file.
        let is_retired = || edits.iter().flat_map(|(_, it)| &it.remove).any(|it| it.alias == alias);
        if exempt.contains(&alias) || is_retired() {
            continue;
        }

        let mut remedy =
            if isolated { unreachable_node_remedy(&alias) } else { start_node_remedy(&alias) };
        if let Some(host) = owners.get(&alias)
            && let Some(hint) = upgrade_next_hint(input, host)
        {
            remedy = format!("{remedy}; {hint}");
            if input.has_exited_data_nodes(host) && *has_copies_down {
                remedy = format!("{remedy}. {}", last_copy_warning(input, host));
            }
        }

        let subject = alias.to_string();
        let evidence = format!("this {role} {evidence}");
        findings.block_at_start(input, Reason::new(Code::NodeDown, subject, evidence, remedy));
    }
    Ok(findings)
}

/// Blocks a start for each controller whose host agent sees no process. This is the fallback for
/// when no leading controller lists the nodes.
fn stopped_controllers(input: &GateInput<'_>) -> Option<Findings> {
    if input.phase != GatePhase::Start {
        return None;
    }

    let mut findings = Findings::default();
    let accepted = input.accepted_down();
    let facts =
        input.state.hosts_of(input.cluster).filter_map(|it| input.host_facts(&it.host).ok());
    for node in facts.flat_map(|it| &it.nodes).filter(|it| it.process == ProcessState::Absent) {
        let alias = &node.spec.alias;
        let role = node.spec.role;
        if role == NodeRole::Controller && !accepted.contains(alias) {
            let evidence = format!("has {}", node.no_process_message());
            let evidence = format!("this {role} {evidence}");
            findings.block(Reason::new(
                Code::NodeDown,
                alias.as_str(),
                evidence,
                start_node_remedy(alias),
            ));
        }
    }
    Some(findings).filter(|it| it.first_reason().is_some())
}

/// Lists the nodes that are not proven to be up, except those that an operator accepted as down.
pub(crate) fn unaccepted_down_nodes(input: &GateInput<'_>) -> Result<Vec<DownNode>, Reason> {
    let mut accepted = input.state.dead_nodes(input.cluster);
    accepted.extend(input.accepted_down());
    let mut down = nodes_down(input)?;
    down.retain(|node| !accepted.contains(&node.alias));
    Ok(down)
}

/// Lists the nodes that are not proven to be up.
pub(crate) fn nodes_down(input: &GateInput<'_>) -> Result<Vec<DownNode>, Reason> {
    let (mut isolated, mut down): (Vec<DownNode>, Vec<DownNode>) =
        input.nodes()?.iter().filter_map(observed_as_down).partition(|node| node.isolated);
    add_nodes_without_process(input, &isolated, &mut down);

    isolated.retain(|node| down.iter().all(|listed| listed.alias != node.alias));
    down.append(&mut isolated);
    Ok(down)
}

/// Describes a node as down, unless the leading controller sees it and it answers the observer.
fn observed_as_down(node: &ClusterNode) -> Option<DownNode> {
    let leader_sees_node = node.up;
    if leader_sees_node && test_breaks_rule("node-answers-itself") {
        return None;
    }

    let isolated = !leader_sees_node && node.answers == Observed::Known(true);
    let evidence = if leader_sees_node {
        match &node.answers {
            Observed::Known(true) => return None,
            Observed::Known(false) => "does not answer".to_owned(),
            Observed::Unknown(why) => format!("may not answer: {why}"),
        }
    } else if isolated {
        "runs and answers, but the leading controller does not see it".to_owned()
    } else {
        "is down, says the leading controller".to_owned()
    };
    Some(DownNode { alias: node.spec.alias.clone(), role: node.spec.role, evidence, isolated })
}

/// Adds to `down` the nodes whose own host agent does not see their process.
fn add_nodes_without_process(
    input: &GateInput<'_>,
    isolated: &[DownNode],
    down: &mut Vec<DownNode>,
) {
    for registration in input.state.hosts_of(input.cluster) {
        let Some(observed) = input.view.facts(&registration.host, input.cluster) else { continue };
        if test_breaks_rule("node-answers-itself") {
            continue;
        }
        for node in &observed.value.nodes {
            let alias = &node.spec.alias;
            let role = node.spec.role;
            let evidence = match &node.process {
                ProcessState::Running(_) => continue,
                ProcessState::Absent => {
                    // Replaces the leader controller's evidence: this one includes the end of the
                    // node's log.
                    down.retain(|it| it.alias != *alias);
                    format!("has {}", node.no_process_message())
                }
                ProcessState::Unknown(_)
                    if down.iter().chain(isolated).any(|it| it.alias == *alias) =>
                {
                    continue;
                }
                ProcessState::Unknown(why) => format!("may have no process: {why}"),
            };
            down.push(DownNode { alias: alias.clone(), role, evidence, isolated: false });
        }
    }
}

fn start_node_remedy(alias: &NodeAlias) -> String {
    format!("start `{alias}` and see its log; every node must be up before a host is taken down")
}

/// For a node that already runs, so that starting it would not help.
fn unreachable_node_remedy(alias: &NodeAlias) -> String {
    format!(
        "find out why `{alias}` and the leading controller do not hear each other: a network or \
         firewall between their hosts, an address or port in `cluster.nodes` that is not the \
         node's, versions that do not work together. The logs of both say more"
    )
}
