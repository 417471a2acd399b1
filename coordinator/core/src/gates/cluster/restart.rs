//! Nodes must stay the same when they are restarted (S14); a rolling restart also needs a version
//! for every host.

use std::collections::BTreeMap;

use grayfin_types::{
    ClusterId, Code, DdbVersion, HostId,
    host::{PendingSetting, UncomparedNode},
    reason::{Observed, Reason},
};

use crate::{
    advice::{absent_agents::agent_remedy, failures::finish_upgrade_remedy},
    gates::{Findings, GateInput, GateResult, Note, check_each_host, host_version, is_target},
    state::State,
    view::View,
};

/// Returns the newest version of the named hosts. If none is named, all hosts must run the same.
pub(crate) fn running_version(
    state: &State,
    view: &View,
    cluster: &ClusterId,
    named_hosts: &[HostId],
) -> Result<DdbVersion, Reason> {
    let mut hosts_by_version: BTreeMap<DdbVersion, Vec<&str>> = BTreeMap::new();
    for host in state.hosts_of(cluster).map(|it| &it.host) {
        let observed = view.facts(host, cluster).ok_or_else(|| unknown_host(state, view, host))?;
        let version = host_version(state, host, &observed.value)?;
        let equivalent = hosts_by_version.keys().find(|it| is_target(it, &version)).cloned();
        hosts_by_version.entry(equivalent.unwrap_or(version)).or_default().push(host.as_str());
    }
    hosts_by_version.retain(|_, hosts| {
        named_hosts.is_empty() || named_hosts.iter().any(|it| hosts.contains(&it.as_str()))
    });

    let listing =
        hosts_by_version.iter().map(|(version, hosts)| format!("{version} ({})", hosts.join(", ")));
    let listing = listing.collect::<Vec<_>>().join("; ");
    let is_ambiguous = named_hosts.is_empty() && hosts_by_version.len() > 1;
    match hosts_by_version.pop_last() {
        Some((newest, _)) if is_ambiguous => {
            let evidence = format!("its hosts run different versions: {listing}");
            let finish = finish_upgrade_remedy(state, view, cluster, &newest);
            let remedy = format!(
                "{finish}. To restart hosts in the versions that they have, name each with \
                 `--host`"
            );
            Err(Reason::new(Code::VersionsMixed, cluster.as_str(), evidence, remedy))
        }
        Some((newest, _)) => Ok(newest),
        None => {
            let remedy = "`grayfin hosts` shows the clusters of each host";
            Err(Reason::new(Code::AgentMissing, cluster.as_str(), "nothing is known of it", remedy))
        }
    }
}

pub(crate) fn unknown_host(state: &State, view: &View, host: &HostId) -> Reason {
    Reason::new(
        Code::AgentMissing,
        host.as_str(),
        "nothing is known of it",
        agent_remedy(state, view, host),
    )
}

/// No pending setting changes a node's identity, and a restart does not change its version.
/// Each host agent checks this again before its first stop.
pub(in crate::gates) fn same_nodes(input: &GateInput<'_>) -> GateResult {
    if !input.kind.is_restart() {
        return Ok(same_nodes_if_known(input));
    }

    let mut uncompared = Vec::new();
    let mut findings = check_each_host(input, |host, facts, findings| {
        let Some(pending) = &facts.pending_settings else {
            return Err(GateInput::unknown_host_fact(
                host,
                "what a restart would change",
                "its host agent has not reported it",
            ));
        };

        let version = input.target_of(host);
        // Software drift is left to the check `same-software`, which has the remedy.
        if !facts.has_software_drift()
            && !facts.installed.known().is_some_and(|it| is_target(it, &version))
        {
            let evidence = format!("its executable is not known to be that of {version}");
            let remedy =
                "if somebody has replaced it, put the running one back: a restart must not upgrade";
            findings.block(Reason::new(Code::VersionsMixed, host.as_str(), evidence, remedy));
        }

        let pending = match pending {
            Observed::Known(pending) => pending,
            // An unstable node may not answer. The host agent still compares those that do.
            Observed::Unknown(_) if !input.unstable_nodes().is_disjoint(&input.nodes_of(host)?) => {
                return Ok(());
            }
            Observed::Unknown(why) => {
                let fact = "what a restart would change";
                return Err(GateInput::unknown_host_fact(host, fact, why));
            }
        };
        block_identity_changes(input, pending, findings);
        uncompared.extend(facts.uncompared_nodes.iter().cloned());
        Ok(())
    });

    // A failed node may hang, and its repair does not wait for it.
    let unstable = input.unstable_nodes();
    uncompared.retain(|it| !unstable.contains(&it.node));
    for reason in UncomparedNode::restart_blockers(&uncompared, input.accepted_losses) {
        if reason.code == Code::FactUnknown {
            findings.wait(reason);
        } else {
            findings.block(reason);
        }
    }
    Ok(findings)
}

/// The variant of [`same_nodes`] for upgrades and rollbacks: unknown settings hold nothing back.
fn same_nodes_if_known(input: &GateInput<'_>) -> Findings {
    let mut findings = Findings::default();
    let mut uncompared = Vec::new();
    for host in input.hosts {
        let facts = input.host_facts(host).ok();
        match facts.and_then(|it| it.pending_settings.as_ref()?.known()) {
            Some(pending) => block_identity_changes(input, pending, &mut findings),
            None => uncompared.push(host.as_str()),
        }
        let nodes = facts.into_iter().flat_map(|it| &it.uncompared_nodes);
        uncompared.extend(nodes.map(|it| it.node.as_str()));
    }

    let is_nothing_compared =
        !uncompared.is_empty() && input.hosts.iter().all(|it| uncompared.contains(&it.as_str()));
    if is_nothing_compared && findings.blocks.is_empty() {
        return Findings::unjudged("the host agents cannot read the settings");
    }
    if !uncompared.is_empty() {
        let hosts = uncompared.join(", ");
        let has_all_facts = input.hosts.iter().all(|it| input.host_facts(it).is_ok());
        findings.note = Some(Note::skip(if has_all_facts {
            format!("not compared on `{hosts}`: the host agent cannot read the settings")
        } else {
            format!("not compared on `{hosts}`: not every host agent reports now")
        }));
    }
    findings
}

fn block_identity_changes(
    input: &GateInput<'_>,
    pending: &[PendingSetting],
    findings: &mut Findings,
) {
    for setting in pending.iter().filter(|it| it.blocks_stop(input.accepted_losses)) {
        findings.block(Reason::new(
            Code::NodeWouldChange,
            setting.node.as_str(),
            setting.describe(),
            setting.remedy(),
        ));
    }
}
