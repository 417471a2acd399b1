//! A data node that works for clients stays up (S4).

use grayfin_types::{Code, NodeAlias, ids::NodeRole, reason::Reason, serving::ProbeResults};

use crate::gates::{
    Findings, GateInput, GateResult,
    evidence::writes::write_results,
    new_version::serving::{ProbedNode, probed_nodes},
};

/// The host does not have the last data node that answers queries, or that accepts writes.
pub(in crate::gates) fn serving_elsewhere(input: &GateInput<'_>) -> GateResult {
    let nodes = match probed_nodes(input) {
        Ok(nodes) => nodes,
        Err(why) => return why.into(),
    };
    // Only a single host is judged. With several, another may go first and serve afterwards.
    let [host] = input.hosts else { return Ok(Findings::default()) };

    let host_nodes = input.nodes_of(host)?;
    let data_nodes = nodes.iter().filter(|node| node.role == NodeRole::DataNode);
    let (on_host, others): (Vec<&ProbedNode<'_>>, Vec<_>) =
        data_nodes.partition(|node| host_nodes.contains(node.alias));
    // A node that was not queried yet may be the last one that answers (S9).
    let last_serving = on_host.iter().find(|node| node.now.serves() || node.now.is_empty());
    let Some(last_serving) = last_serving else { return Ok(Findings::default()) };
    if others.iter().any(|node| node.now.serves()) {
        let Some(node) = last_writable(input, &on_host, &others) else {
            return Ok(Findings::default());
        };
        let evidence =
            format!("no data node of another host accepts writes, so {host} is not stopped");
        return Ok(spare_last_node(input, node, evidence));
    }
    if last_serving.now.is_empty() || others.iter().any(|node| node.now.is_empty()) {
        let unknown =
            input.unknown_fact("which data nodes answer queries", "no node was queried yet");
        // A plan need not wait for the probes: this check runs again before the host is locked.
        return if input.rollout.is_some() { Err(unknown) } else { Ok(Findings::default()) };
    }

    let evidence =
        format!("no data node of another host answers queries, so {host} is not stopped");
    Ok(spare_last_node(input, last_serving.alias, evidence))
}

/// A node of the host that accepts writes, if all others are seen to refuse them.
fn last_writable<'a>(
    input: &GateInput<'_>,
    on_host: &[&ProbedNode<'a>],
    others: &[&ProbedNode<'a>],
) -> Option<&'a NodeAlias> {
    let results = write_results(input).ok()?;
    let refuses =
        |node: &&ProbedNode<'_>| results.get(node.alias).is_some_and(|it| it.failing().is_some());
    let mut aliases = on_host.iter().map(|node| node.alias);
    let writable = aliases.find(|alias| results.get(*alias).is_some_and(ProbeResults::serves));
    writable.filter(|_| others.iter().all(refuses))
}

fn spare_last_node(input: &GateInput<'_>, node: &NodeAlias, evidence: String) -> Findings {
    let remedy = match input.rollout {
        Some(rollout) => format!(
            "repair another data node, and it continues; or `grayfin rollout abort {}`, and fix \
             the cause",
            rollout.id
        ),
        None if input.kind.is_turn() => "repair another data node first".to_owned(),
        None => "repair another data node first. If mixed versions are the cause, acknowledge \
                 this host, and finish the upgrade"
            .to_owned(),
    };
    let mut findings = Findings::default();
    findings.block_at_start(input, Reason::new(Code::LastServing, node.as_str(), evidence, remedy));
    findings
}
