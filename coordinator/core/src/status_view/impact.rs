//! The impact of a halt, for whoever is on call: is the database available, and can it wait until morning?

use grayfin_types::{
    Code, NodeAlias,
    host::{NodeFacts, ProcessState},
    rollout::RolloutState,
    text::format_count,
};
use serde::Serialize;

use crate::{
    State, View,
    apply::data_loss,
    gates::{
        self, Gate, GateInput, GatePhase,
        new_version::{old_nodes, serving, writes},
    },
    state::{CanaryPhase, Rollout, verdicts::verdict},
    view::live_canary_status,
};

/// The maximum number of nodes that are named.
const NAMED_MAX: usize = 6;

/// Whether the database is available and how urgent action is, in sentences for whoever is on call.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct ImpactSummary {
    /// Whether the database is available, and how that is known.
    pub serves: String,
    /// Somebody has to investigate now. Also set if availability is unknown.
    pub urgent: bool,
    /// The urgency as text.
    pub urgency: String,
    /// The database serves, and every node is up.
    #[serde(skip)]
    pub is_whole: bool,
}

impl ImpactSummary {
    fn urgent(serves: String) -> Self {
        let urgency = "It cannot wait: call whoever is responsible for DolphinDB now.".to_owned();
        Self { serves, urgent: true, urgency, is_whole: false }
    }
}

/// Assesses the impact on a rollout's cluster.
pub fn for_rollout(state: &State, view: &View, rollout: &Rollout, now_ms: u64) -> ImpactSummary {
    let lost = live_canary_status(rollout, Some(view)).lost;
    if lost > 0 {
        return ImpactSummary::urgent(format!(
            "Test rows that were acknowledged are missing: {}.",
            format_count(lost)
        ));
    }
    if let Some(why) = rollout.emergency().cloned().or_else(|| data_loss::vanished_table(rollout)) {
        let text = format!("The database may not serve: {}: {}.", why.subject, why.evidence);
        return ImpactSummary::urgent(text);
    }
    let input = GateInput::for_rollout(state, view, rollout, GatePhase::Permit, None, now_ms);
    // After the rollout has ended, the cluster as a whole is no longer probed.
    let seen = if rollout.state.is_final() {
        availability_from_hosts(&input)
    } else {
        availability_from_cluster(&input, rollout)
    };
    let (serves, down) = match seen {
        Ok(seen) => seen,
        Err(why) => return ImpactSummary::urgent(why),
    };
    let careful = if down {
        ", but stop nothing else: a second host that fails may stop the database"
    } else {
        ""
    };
    let urgency = if rollout.state == RolloutState::Succeeded {
        "Nothing is to be done.".to_owned()
    } else if rollout.state.is_final() || rollout.state == RolloutState::Halted {
        format!("It can wait until the morning{careful}. Grayfin stops nothing more.")
    } else {
        format!("It can wait until the morning{careful}.")
    };
    ImpactSummary { serves, urgent: false, urgency, is_whole: !down }
}

/// Assesses all clusters that are being upgraded: an urgent one determines the result.
pub fn for_fleet(state: &State, view: &View, now_ms: u64) -> ImpactSummary {
    let lost = state.rollouts.values().filter(|rollout| rollout.has_open_loss());
    for rollout in lost.chain(state.unfinished_rollouts()) {
        let one = for_rollout(state, view, rollout, now_ms);
        if one.urgent {
            return ImpactSummary { serves: format!("{}: {}", rollout.cluster, one.serves), ..one };
        }
    }
    let serves = match state.unfinished_rollouts().count() {
        0 => "No cluster is being upgraded now.",
        _ => "Each cluster that is being upgraded serves.",
    };
    let urgency = "It can wait until the morning.".to_owned();
    ImpactSummary { serves: serves.to_owned(), urgent: false, urgency, is_whole: false }
}

/// A description and whether nodes are down, if the database is available; otherwise why it may not be.
type Availability = Result<(String, bool), String>;

fn availability_from_cluster(input: &GateInput<'_>, rollout: &Rollout) -> Availability {
    let unknown = |why: &str| format!("Whether the database serves is not known: {why}.");
    let nodes = input.nodes().map_err(|why| unknown(&why.evidence))?;
    let doubt = |why: &str| format!("The database may not serve: {why}.");
    input.leader().map_err(|why| doubt(&why.evidence))?;
    let alive = input.live_nodes().unwrap_or_default();
    let down = nodes.iter().map(|node| &node.spec.alias).filter(|alias| !alive.contains(*alias));
    let down: Vec<&str> = down.map(|alias| alias.as_str()).collect();
    if let Some(example) = gates::unavailable_chunk(input) {
        return Err(doubt(&format!("no node that is up has a current copy of {example}")));
    }
    if let Some(problem) = live_canary_status(rollout, Some(input.view)).problem {
        return Err(doubt(&format!("test writes fail: {problem}")));
    }
    let probed = serving::probed_nodes(input).unwrap_or_default();
    let upgraded = probed.into_iter().find(|node| node.upgraded && node.now.failing().is_some());
    if let Some(node) = upgraded.or_else(|| old_nodes::newly_failing(input).next()) {
        return Err(doubt(&format!("queries through `{}` fail", node.alias)));
    }
    let mut written = writes::write_results(input).into_iter().flatten();
    if let Some((node, _)) = written.find(|(_, it)| it.failing().is_some()) {
        return Err(doubt(&format!("writes through `{node}` fail")));
    }
    let proof = if matches!(rollout.canary.phase, CanaryPhase::Writing { .. }) {
        if let Some(why) = Gate::Canary.evaluate(input).reasons().first() {
            return Err(doubt(&format!("test writes do not arrive: {}", why.evidence)));
        }
        "test writes continue"
    } else {
        "its controllers have a leader (no test rows are being written)"
    };
    Ok((format!("The database serves: {proof}. {}", describe_down_nodes(&down)), !down.is_empty()))
}

fn availability_from_hosts(input: &GateInput<'_>) -> Availability {
    let mut down = Vec::new();
    for enrolment in input.state.hosts_of(input.cluster).filter(|it| it.gone.is_none()) {
        let facts = input.host_facts(&enrolment.host).map_err(|why| {
            format!("Whether all nodes run is not known: {}: {}.", why.subject, why.evidence)
        })?;
        let is_silent = |it: &NodeFacts| it.version.known().is_none() && it.ready.known().is_none();
        let ended = facts
            .nodes
            .iter()
            .filter(|it| !matches!(it.process, ProcessState::Running(_)) || is_silent(it));
        down.extend(ended.map(|node| node.spec.alias.as_str()));
    }
    let is_down = |node: &NodeAlias| down.contains(&node.as_str());
    let mut failed =
        input.state.failed_hosts(input.cluster).filter(|it| !it.nodes.iter().all(is_down));
    let fails_clients = |code: &Code| verdict(*code).fails_clients();
    if let Some(record) = failed.find(|it| it.codes.iter().any(fails_clients)) {
        return Err(format!("The database may not serve: {}.", record.failure.describe()));
    }
    if down.is_empty() {
        return Ok((describe_down_nodes(&down), false));
    }
    let text = format!(
        "{} Nobody checks any more whether the database serves.",
        describe_down_nodes(&down)
    );
    if can_spare(input, &down) { Ok((text, true)) } else { Err(text) }
}

/// Whether these nodes are all on one failed host, which was stopped under S4, and the last scan has no chunk only there.
fn can_spare(input: &GateInput<'_>, down: &[&str]) -> bool {
    let failed = input.state.failed_hosts(input.cluster);
    let mut nodes = failed.filter_map(|it| input.nodes_of(&it.failure.host).ok());
    let scan = input.view.clusters.get(input.cluster).and_then(|it| it.chunks.as_ref());
    let lost =
        scan.map(|it| it.facts.count_under_replicated(1, |node| !down.contains(&node.as_str())));
    nodes.any(|own| down.iter().all(|name| own.iter().any(|it| it.as_str() == *name)))
        && input.state.dead_hosts(input.cluster).is_empty()
        && matches!(lost, None | Some(Ok((0, _))))
}

fn describe_down_nodes(down: &[&str]) -> String {
    match down.split_at_checked(NAMED_MAX) {
        _ if down.is_empty() => "Every node is up.".to_owned(),
        Some((named, more @ [_, ..])) => {
            format!("Down: {} and {} more.", named.join(", "), more.len())
        }
        Some(_) | None => format!("Down: {}.", down.join(", ")),
    }
}
