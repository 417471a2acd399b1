//! The checks that replication and Orca's stream graphs work after each host if they did before (S7), and that no graph
//! loses its state without consent (S13).

use std::collections::BTreeSet;

use grayfin_types::{
    Code,
    pipelines::{Pipeline, PipelineHealth, PipelineId},
    reason::{Observed, Reason},
    text::quoted,
};

use crate::{
    failures::unfinished_soak,
    gates::{
        Gate, GateInput, GatePhase, GateResult, GateVerdict, serving::not_judged,
        start_options::accept_loss_remedy,
    },
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Replication,
    Graphs,
}

impl Kind {
    const fn of(id: &PipelineId) -> Self {
        match id {
            PipelineId::ToStandby(_) | PipelineId::FromMaster => Self::Replication,
            PipelineId::Graph(_) => Self::Graphs,
        }
    }

    fn facts<'a>(self, input: &GateInput<'a>) -> Option<&'a Observed<Vec<Pipeline>>> {
        let facts = &input.cluster_facts().ok()?.pipelines;
        match self {
            Self::Replication => facts.replication.as_ref(),
            Self::Graphs => facts.graphs.as_ref(),
        }
    }

    fn known<'a>(self, input: &GateInput<'a>) -> &'a [Pipeline] {
        self.facts(input).and_then(Observed::known).map_or(&[], Vec::as_slice)
    }

    pub(super) fn is_in_use(self, input: &GateInput<'_>) -> bool {
        self.facts(input).is_some_and(|it| it.known().is_none_or(|all| !all.is_empty()))
            || baseline(input).any(|id| Self::of(id) == self)
    }

    /// The pipelines that worked before, each with what is wrong now. A graph's name may have several records.
    fn regressions<'a>(
        self,
        input: &GateInput<'a>,
    ) -> Vec<(&'a PipelineId, Option<&'a PipelineHealth>)> {
        let now = |id: &PipelineId| {
            let records = self.known(input).iter().filter(|it| it.id == *id).map(|it| &it.health);
            records.min_by_key(|health| (**health == PipelineHealth::Retired, *health))
        };
        let judged = baseline(input).filter(|id| Self::of(id) == self).map(|id| (id, now(id)));
        judged
            .filter(|(_, health)| {
                !matches!(health, Some(PipelineHealth::Healthy | PipelineHealth::Retired))
            })
            .collect()
    }

    /// Whether it is seen that everything which worked before does now.
    pub(super) fn has_recovered(self, input: &GateInput<'_>) -> bool {
        self.facts(input).is_some_and(|it| it.known().is_some())
            && self.regressions(input).is_empty()
    }
}

/// What worked before a host was stopped: in this rollout, or in one whose host has failed or still owes its soak.
fn baseline<'a>(input: &GateInput<'a>) -> impl Iterator<Item = &'a PipelineId> + use<'a> {
    let (state, cluster) = (input.state, input.cluster);
    let has_any = state
        .rollouts
        .values()
        .any(|it| it.cluster == *cluster && !it.healthy_pipelines.is_empty());
    let hosts = state.hosts_of(cluster).take_while(|_| has_any);
    let unsoaked = hosts.filter_map(|it| unfinished_soak(state, cluster, &it.host));
    let failed =
        state.failed_hosts(cluster).filter_map(|it| state.rollouts.get(&it.failure.rollout));
    let sources = input.rollout.into_iter().chain(unsoaked).chain(failed);
    sources.flat_map(|it| &it.healthy_pipelines).collect::<BTreeSet<_>>().into_iter()
}

/// What is to be recorded before a host.
pub(crate) fn next_baseline(input: &GateInput<'_>) -> BTreeSet<PipelineId> {
    let all = Kind::Replication.known(input).iter().chain(Kind::Graphs.known(input));
    let healthy = all.filter(|it| it.health == PipelineHealth::Healthy).map(|it| &it.id);
    healthy.chain(baseline(input)).cloned().collect()
}

fn describe(id: &PipelineId) -> String {
    match id {
        PipelineId::ToStandby(controllers) => {
            format!("the replication to the standby {}", quoted(controllers))
        }
        PipelineId::FromMaster => "the replication from the master cluster".to_owned(),
        PipelineId::Graph(name) => format!("the stream graph {}", quoted(name)),
    }
}

fn describe_health(health: Option<&PipelineHealth>) -> String {
    match health {
        Some(PipelineHealth::Broken(status)) => format!("its status is {}", quoted(status)),
        Some(_) => "it has a backlog, and does not advance".to_owned(),
        None => "DolphinDB no longer lists it".to_owned(),
    }
}

fn regression_reason(
    input: &GateInput<'_>,
    id: &PipelineId,
    health: Option<&PipelineHealth>,
) -> Reason {
    let (code, gate, call) = match id {
        PipelineId::ToStandby(_) | PipelineId::FromMaster => {
            (Code::ReplicationStopped, Gate::Replication, None)
        }
        PipelineId::Graph(_) => {
            (Code::GraphStopped, Gate::StreamGraphs, Some("getStreamGraphMeta()"))
        }
    };
    let (what, why, commands) =
        (describe(id), describe_health(health), input.override_commands(gate));
    let remedy = match call {
        Some(call) => format!(
            "see `{call}` on a data node; it continues automatically when the graph runs again. To continue without it: {commands}"
        ),
        None => format!(
            "see `getSlaveReplicationStatus()` on the standby; it continues automatically when replication works again. To continue without it: {commands}"
        ),
    };
    Reason::new(
        code,
        input.cluster.as_str(),
        format!("{what} worked before, and does not now: {why}"),
        remedy,
    )
}

fn unconfirmed_reason(input: &GateInput<'_>, id: &PipelineId) -> Reason {
    let evidence =
        format!("{what} has a backlog, and is watched until it advances", what = describe(id));
    Reason::new(
        Code::NodeProbed,
        input.cluster.as_str(),
        evidence,
        "that takes two minutes at most",
    )
}

/// What a plan says: what is not judged, and what will hold the rollout back.
pub(crate) fn plan_notes(input: &GateInput<'_>, kind: Kind) -> Vec<String> {
    if let Some(why) = kind.facts(input).and_then(Observed::why_unknown) {
        return vec![match kind {
            Kind::Replication => format!("replication is not judged: {why}"),
            Kind::Graphs => format!("stream graphs are not judged: {why}"),
        }];
    }
    let is_broken =
        |it: &&Pipeline| matches!(it.health, PipelineHealth::Stalled | PipelineHealth::Broken(_));
    let note = |pipeline: &Pipeline| {
        let (what, why) = (describe(&pipeline.id), describe_health(Some(&pipeline.health)));
        if baseline(input).any(|id| *id == pipeline.id) {
            format!("{what} has stopped in an earlier rollout, so healthy hosts wait for it: {why}")
        } else {
            format!("{what} is broken already, so it holds no host back: {why}")
        }
    };
    let unconfirmed = kind.known(input).iter().filter(|it| it.health == PipelineHealth::Unconfirmed).map(|it| {
        format!("{what} has a backlog, and was not seen to advance yet. If it stands still for two minutes, it counts as broken already", what = describe(&it.id))
    });
    kind.known(input)
        .iter()
        .filter(is_broken)
        .map(note)
        .chain(unconfirmed)
        .take(super::REASONS_MAX)
        .collect()
}

fn judge(input: &GateInput<'_>, kind: Kind) -> GateVerdict {
    let mut verdict = GateVerdict::default();
    if input.phase == GatePhase::Start {
        verdict.note = plan_notes(input, kind).into_iter().next();
        return verdict;
    }
    if input.hosts.iter().any(|host| input.is_repair(host)) {
        verdict.set_note(not_judged("a repair does not wait for it"));
        return verdict;
    }
    let pipelines = match kind.facts(input) {
        Some(Observed::Known(pipelines)) => pipelines,
        unread => {
            let why = unread.and_then(Observed::why_unknown);
            verdict.set_note(not_judged(
                why.unwrap_or("DolphinDB does not report it, or the host agent is too old"),
            ));
            return verdict;
        }
    };
    for (id, health) in kind
        .regressions(input)
        .into_iter()
        .filter(|(_, it)| *it != Some(&PipelineHealth::Unconfirmed))
    {
        verdict.wait(regression_reason(input, id, health));
    }
    // Before a host it must be known whether it works, so that it can be judged afterwards. Samples of a soak are taken
    // without the soak, so a pause between two tasks delays its end and does not restart it.
    let soaked_ms = input.rollout.and_then(|it| input.view.soaks.get(&it.id)?.soaked_ms());
    let is_awaited = |it: &&Pipeline| {
        input.phase == GatePhase::Grant
            || soaked_ms >= Some(input.policy.soak_ms) && baseline(input).any(|id| *id == it.id)
    };
    for pipeline in
        pipelines.iter().filter(|it| it.health == PipelineHealth::Unconfirmed).filter(is_awaited)
    {
        verdict.wait(unconfirmed_reason(input, &pipeline.id));
    }
    verdict
}

#[expect(clippy::unnecessary_wraps, reason = "the signature of all checks")]
pub(super) fn replication(input: &GateInput<'_>) -> GateResult {
    Ok(judge(input, Kind::Replication))
}

/// Grayfin cannot know whether the tool of a turn restarts nodes, so a turn only gets a warning.
#[expect(clippy::unnecessary_wraps, reason = "the signature of all checks")]
pub(super) fn stream_graphs(input: &GateInput<'_>) -> GateResult {
    if input.kind.controls_nodes() {
        return Ok(judge(input, Kind::Graphs));
    }
    let names = Vec::from_iter(volatile_graphs(input).map(quoted)).join(", ");
    let note = (!names.is_empty()).then(|| format!("these stream graphs have no checkpoints, so a restart of the nodes loses their state: {names}"));
    Ok(GateVerdict { note, ..GateVerdict::default() })
}

/// The graphs whose state would go down with the hosts of the input.
fn volatile_graphs<'a>(input: &GateInput<'a>) -> impl Iterator<Item = &'a str> {
    let is_on_hosts = |graph: &Pipeline| {
        let mut stopped =
            input.hosts.iter().flat_map(|host| input.nodes_of(host).unwrap_or_default());
        stopped.any(|node| graph.nodes.is_empty() || graph.nodes.contains(node.as_str()))
    };
    Kind::Graphs.known(input).iter().filter_map(move |graph| match &graph.id {
        PipelineId::Graph(name) if graph.is_volatile && is_on_hosts(graph) => Some(name.as_str()),
        PipelineId::Graph(_) | PipelineId::ToStandby(_) | PipelineId::FromMaster => None,
    })
}

/// A part of `memory-loss`. A repair that has started does not wait for it.
pub(super) fn check_graph_state(input: &GateInput<'_>, verdict: &mut GateVerdict) {
    if input.phase == GatePhase::After || input.host().is_some_and(|host| input.is_repair(host)) {
        return;
    }
    for name in volatile_graphs(input)
        .map(|name| ["graph/", name].concat())
        .filter(|it| !input.accepted_losses.contains(it))
    {
        let accept = accept_loss_remedy(input, &name);
        let evidence =
            "this stream graph holds state, and has no checkpoints: a restart loses its state";
        verdict.block_at_start(
            input,
            Reason::new(
                Code::MemoryLoss,
                name,
                evidence,
                format!("turn its checkpoints on, or accept the loss with {accept}"),
            ),
        );
    }
}
