//! Compares the hosts' `cluster.nodes` with the live list of nodes, as after a cluster was resized
//! online.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    Code, HostId, NodeAlias,
    cluster::ClusterNode,
    host::{HostFacts, NodeSpec},
    ids::NodeRole,
    reason::{Observed, Reason},
    text::{join_names, quoted},
};

use crate::{
    gates::{Findings, GateInput, GatePhase, GateResult},
    view::cluster::reads_cluster_nodes,
};

/// What one file needs to equal the live list.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::gates) struct Edits<'a> {
    pub(in crate::gates) add: BTreeSet<&'a NodeSpec>,
    pub(in crate::gates) remove: BTreeSet<&'a NodeSpec>,
}

/// An address may be written in several ways.
const fn identity(spec: &NodeSpec) -> (&NodeAlias, NodeRole, u16) {
    (&spec.alias, spec.role, spec.port)
}

/// Lists the hosts whose `cluster.nodes` differs from the live list of nodes, with the edits that
/// each needs. Other checks leave these to `config-equal`, so the list is empty in the phases in
/// which that check does not run.
pub(in crate::gates) fn needed_edits<'a>(input: &GateInput<'a>) -> Vec<(&'a HostFacts, Edits<'a>)> {
    let (GatePhase::Start | GatePhase::Grant, Ok(nodes)) = (input.phase, input.nodes()) else {
        return Vec::new();
    };

    let live: BTreeSet<_> = nodes.iter().map(|it| identity(&it.spec)).collect();
    let hosts = input.state.hosts_of(input.cluster);
    let hosts = Vec::from_iter(hosts.filter_map(|it| input.host_facts(&it.host).ok()));
    let claimed: BTreeSet<_> =
        hosts.iter().flat_map(|it| &it.nodes).map(|it| identity(&it.spec)).collect();
    let specs = nodes.iter().map(|node| &node.spec);
    let unclaimed = Vec::from_iter(specs.filter(|spec| !claimed.contains(&identity(spec))));

    let mut edits_by_host = Vec::new();
    for facts in hosts {
        let mut listed = Vec::from_iter(facts.nodes.iter().map(|node| &node.spec));
        if reads_cluster_nodes(facts) {
            // Suggest no edits for a file that could not be read.
            if facts.nodes_digest.known().is_none() {
                continue;
            }
            listed.extend(&facts.configured);
        }

        let in_file: BTreeSet<_> = listed.iter().copied().map(identity).collect();
        let mut add = nodes_to_list(facts, nodes, &unclaimed);
        add.retain(|spec| !in_file.contains(&identity(spec)));
        let remove = listed.into_iter().filter(|spec| !live.contains(&identity(spec))).collect();
        let edits = Edits { add, remove };
        if edits != Edits::default() {
            edits_by_host.push((facts, edits));
        }
    }
    edits_by_host
}

/// The live nodes that a host's `cluster.nodes` must name. No host agent claims the `unclaimed`.
fn nodes_to_list<'a>(
    facts: &HostFacts,
    live: &'a [ClusterNode],
    unclaimed: &[&'a NodeSpec],
) -> BTreeSet<&'a NodeSpec> {
    if reads_cluster_nodes(facts) {
        // If the file names no controllers, `configured` has at most the host's own one.
        let names_controllers =
            facts.configured.iter().filter(|spec| spec.role == NodeRole::Controller).count() > 1;
        return live
            .iter()
            .map(|node| &node.spec)
            .filter(|spec| {
                spec.role != NodeRole::Controller || names_controllers || unclaimed.contains(spec)
            })
            .collect();
    }
    if facts.nodes_file.is_none() {
        return BTreeSet::new();
    }

    // Only the host agent reads this file, to find the host's own nodes.
    let is_local =
        |spec: &&NodeSpec| facts.nodes.iter().any(|node| node.spec.address == spec.address);
    unclaimed.iter().copied().filter(is_local).collect()
}

/// Tells the operator how to correct each `cluster.nodes`. Hosts with the same edits are grouped.
fn edits_reason(input: &GateInput<'_>) -> Option<Reason> {
    let mut groups: BTreeMap<Edits<'_>, BTreeMap<&str, Vec<&HostId>>> = BTreeMap::new();
    for (facts, edits) in needed_edits(input) {
        let file = facts.nodes_file.as_deref().unwrap_or("cluster.nodes");
        groups.entry(edits).or_default().entry(file).or_default().push(&facts.host);
    }

    let zones = &input.cluster_facts().ok()?.zones;
    let line = |spec: &NodeSpec| {
        let zone = zones.iter().find(|it| it.data_nodes.contains(&spec.alias));
        quoted(&spec.config_line(zone.map_or("", |it| &it.name)))
    };

    let mut steps = Vec::new();
    let mut nodes = BTreeSet::new();
    for (Edits { add, remove }, files) in &groups {
        for (file, hosts) in files {
            let hosts = join_names(hosts);
            steps.push(format!("edit `{file}` on `{hosts}`"));
        }
        steps.extend(remove.iter().map(|it| format!("remove the line {line}", line = line(it))));
        steps.extend(add.iter().map(|it| format!("add the line {line}", line = line(it))));
        nodes.extend(add.union(remove).map(|it| &it.alias));
    }
    steps.push("no node needs a restart".to_owned());

    let evidence = "cluster.nodes differs from the live list of nodes, which counts";
    (!nodes.is_empty())
        .then(|| Reason::new(Code::NodesDiffer, join_names(nodes), evidence, steps.join("; ")))
}

/// Names two groups of hosts that share no node. Rewriting their files would harm one of two
/// clusters.
fn two_clusters_reason(input: &GateInput<'_>) -> Option<Reason> {
    let facts =
        input.state.hosts_of(input.cluster).filter_map(|it| input.host_facts(&it.host).ok());
    // A file may name no controllers, so all nodes count.
    let mut hosts = Vec::from_iter(facts.filter(|it| reads_cluster_nodes(it)).map(|facts| {
        (&facts.host, BTreeSet::from_iter(facts.configured.iter().map(|it| (&it.address, it.port))))
    }));
    hosts.retain(|(_, nodes)| !nodes.is_empty());

    let (_, first) = hosts.first()?;
    let (apart, together): (Vec<_>, Vec<_>) =
        hosts.iter().partition(|(_, it)| it.is_disjoint(first));
    let mut groups = [apart, together];
    groups.sort_by_key(Vec::len);
    let [minority, majority] = groups.map(|group| join_names(group.iter().map(|(host, _)| host)));

    (!minority.is_empty()).then(|| {
        Reason::new(
            Code::NodesDiffer,
            minority,
            format!(
                "no DolphinDB controller in common with `{majority}`: two clusters seem to have \
                 one name"
            ),
            "type `sudo grayfin-agent leave` on the hosts that do not belong here, and join them \
             under another name. Only if it is one cluster, write its addresses alike in every \
             cluster.nodes",
        )
    })
}

/// The digest of a host's `cluster.nodes`; `None` if only its host agent reads that file.
fn nodes_file_digest<'a>(
    input: &GateInput<'a>,
    host: &HostId,
) -> Result<Option<&'a String>, Reason> {
    let facts = input.host_facts(host)?;
    if !reads_cluster_nodes(facts) {
        return Ok(None);
    }
    match &facts.nodes_digest {
        Observed::Known(digest) => Ok(Some(digest)),
        Observed::Unknown(why) => Err(GateInput::unknown_host_fact(host, "cluster.nodes", why)),
    }
}

/// Each `cluster.nodes` matches the live list of nodes, and has the same digest as the first one.
#[expect(clippy::unnecessary_wraps, reason = "the signature of all checks")]
pub(in crate::gates) fn config_equal(input: &GateInput<'_>) -> GateResult {
    let mut findings = Findings::default();
    if let Some(reason) = edits_reason(input) {
        findings.block_at_start(input, two_clusters_reason(input).unwrap_or(reason));
        return Ok(findings);
    }

    let mut first: Option<(&HostId, &String)> = None;
    for host in input.state.hosts_of(input.cluster).map(|it| &it.host) {
        let digest = match nodes_file_digest(input, host) {
            Ok(Some(digest)) => digest,
            Ok(None) => continue,
            Err(why) => {
                findings.wait(why);
                continue;
            }
        };
        let Some((other, expected)) = first else {
            first = Some((host, digest));
            continue;
        };
        if digest != expected {
            if let Some(reason) = two_clusters_reason(input) {
                findings.block_at_start(input, reason);
                break;
            }
            let evidence = format!("its cluster.nodes is not the same as on `{other}`");
            let remedy =
                "write the lines of `getClusterNodesCfg()` into both files, below the header";
            let reason = Reason::new(Code::NodesDiffer, host.as_str(), evidence, remedy);
            findings.block_at_start(input, reason);
        }
    }

    // Without the live list no edits were found above, so equal files may all be outdated.
    if let Err(why) = input.nodes() {
        findings.wait(why);
    }
    Ok(findings)
}
