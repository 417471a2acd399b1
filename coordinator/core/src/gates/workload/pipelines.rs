//! The checks that replication and Orca's stream graphs work after each host if they did before
//! (S7), and that no graph loses its state without consent (S13).

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    Code, NodeAlias,
    consent::Consent,
    host::NodeFacts,
    ids::NodeRole,
    pipelines::{OrcaSetting, Pipeline, PipelineHealth, PipelineId, is_orca_on_by_default},
    reason::{CheckReport, Observed, Reason},
    text::{join_names, quoted},
};

use crate::{
    advice::failures::unfinished_soak,
    gates::{Findings, Gate, GateInput, GatePhase, GateResult, Note, remedies::accept_loss_remedy},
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

    fn read<'a>(self, input: &GateInput<'a>) -> Result<&'a [Pipeline], &'a str> {
        match self.facts(input) {
            Some(Observed::Known(pipelines)) => Ok(pipelines),
            Some(Observed::Unknown(why)) => Err(why),
            None => Err("DolphinDB does not report it"),
        }
    }

    fn known<'a>(self, input: &GateInput<'a>) -> &'a [Pipeline] {
        self.read(input).unwrap_or_default()
    }

    pub(in crate::gates) fn is_in_use(self, input: &GateInput<'_>) -> bool {
        self.facts(input).is_some_and(|it| it.known().is_none_or(|pipelines| !pipelines.is_empty()))
            || baseline(input).any(|id| Self::of(id) == self)
    }

    /// The pipelines that worked before, each with what is wrong now. A graph's name may have
    /// several records.
    fn regressions<'a>(
        self,
        input: &GateInput<'a>,
    ) -> Vec<(&'a PipelineId, Option<&'a PipelineHealth>)> {
        let current_health = |id: &PipelineId| {
            let records = self.known(input).iter().filter(|it| it.id == *id).map(|it| &it.health);
            // A retired record counts only if there is no other.
            records.min_by_key(|health| (**health == PipelineHealth::Retired, *health))
        };
        let pipelines =
            baseline(input).filter(|id| Self::of(id) == self).map(|id| (id, current_health(id)));
        pipelines
            .filter(|(_, health)| {
                !matches!(health, Some(PipelineHealth::Healthy | PipelineHealth::Retired))
            })
            .collect()
    }

    /// Whether it is seen that everything which worked before does now.
    pub(in crate::gates) fn has_recovered(self, input: &GateInput<'_>) -> bool {
        self.facts(input).is_some_and(|it| it.known().is_some())
            && self.regressions(input).is_empty()
    }
}

/// What worked before a host was stopped: in this rollout, or in one whose host has failed or still
/// owes its soak.
fn baseline<'a>(input: &GateInput<'a>) -> impl Iterator<Item = &'a PipelineId> + use<'a> {
    let state = input.state;
    let cluster = input.cluster;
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
    let pipelines = Kind::Replication.known(input).iter().chain(Kind::Graphs.known(input));
    let healthy = pipelines.filter(|it| it.health == PipelineHealth::Healthy).map(|it| &it.id);
    healthy.chain(baseline(input)).cloned().collect()
}

/// The findings of the checks whose pipelines worked before, and cannot be read now.
pub(crate) fn unjudged_findings(input: &GateInput<'_>) -> Vec<CheckReport> {
    let checks = [(Kind::Replication, Gate::Replication), (Kind::Graphs, Gate::StreamGraphs)];
    let unreadable = checks.into_iter().filter(|(kind, _)| {
        kind.read(input).is_err() && baseline(input).any(|id| Kind::of(id) == *kind)
    });
    crate::gates::evaluate_gates(unreadable.map(|(_, gate)| gate), input)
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

    let pipeline = describe(id);
    let why = describe_health(health);
    let commands = input.override_commands(gate);
    let remedy = match call {
        Some(call) => format!(
            "see `{call}` on a data node; it continues when the graph runs again. To continue \
             without it: {commands}"
        ),
        None => format!(
            "see `getSlaveReplicationStatus()` on the standby's leading controller, fix the \
             cause, and call `startClusterReplication()` there: it does not resume by itself. The \
             rollout then continues. To continue without it: {commands}"
        ),
    };
    Reason::new(
        code,
        input.cluster.as_str(),
        format!("{pipeline} worked before, and does not now: {why}"),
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
pub(crate) fn plan_notes(input: &GateInput<'_>, kind: Kind) -> Vec<Note> {
    if let Some(why) = kind.facts(input).and_then(Observed::why_unknown) {
        return vec![Note::skip(match kind {
            Kind::Replication => format!("replication is not checked: {why}"),
            Kind::Graphs => format!("stream graphs are not checked: {why}"),
        })];
    }

    let is_broken =
        |it: &&Pipeline| matches!(it.health, PipelineHealth::Stalled | PipelineHealth::Broken(_));
    let pipelines = || kind.known(input).iter();
    let unread_orca = unread_orca_note(input).filter(|_| kind == Kind::Graphs);
    let unread_state = pipelines().filter(|it| it.is_volatility_unknown).map(unread_state_note);
    let unjudged = unread_orca.into_iter().chain(unread_state).map(|text| Note::not_judged(&text));
    let broken = pipelines().filter(is_broken).map(|pipeline| broken_note(input, pipeline));
    let unconfirmed =
        pipelines().filter(|it| it.health == PipelineHealth::Unconfirmed).map(backlog_note);
    unjudged
        .chain(broken.chain(unconfirmed).map(Note::remark))
        .take(crate::gates::REASONS_MAX)
        .collect()
}

/// Says whether a pipeline that is broken before the rollout holds hosts back.
fn broken_note(input: &GateInput<'_>, pipeline: &Pipeline) -> String {
    let name = describe(&pipeline.id);
    let why = describe_health(Some(&pipeline.health));
    if baseline(input).any(|id| *id == pipeline.id) {
        format!("{name} has stopped in an earlier rollout, so healthy hosts wait for it: {why}")
    } else {
        format!("{name} is broken already, so it holds no host back: {why}")
    }
}

fn backlog_note(pipeline: &Pipeline) -> String {
    format!(
        "{what} has a backlog, and was not seen to advance yet. If it stands still for two \
         minutes, it counts as broken already",
        what = describe(&pipeline.id)
    )
}

fn unread_state_note(pipeline: &Pipeline) -> String {
    format!(
        "whether a restart loses the state of {what}: its checkpoints or engines cannot be read",
        what = describe(&pipeline.id)
    )
}

/// Waits for the pipelines of one kind that worked before and do not now, or are unconfirmed.
fn judge(input: &GateInput<'_>, kind: Kind) -> Findings {
    let mut findings = Findings::default();
    let pipelines = match kind.read(input) {
        Ok(pipelines) => pipelines,
        Err(why) => {
            findings.note = Some(Note::not_judged(why));
            return findings;
        }
    };

    if input.phase == GatePhase::Start {
        findings.note = plan_notes(input, kind).into_iter().next();
        return findings;
    }
    if input.hosts.iter().any(|host| input.is_repair(host)) {
        findings.note = Some(Note::not_judged("a repair does not wait for it"));
        return findings;
    }

    for (id, health) in kind
        .regressions(input)
        .into_iter()
        .filter(|(_, it)| *it != Some(&PipelineHealth::Unconfirmed))
    {
        findings.wait(regression_reason(input, id, health));
    }

    // An unconfirmed pipeline is awaited before a host, so that it can be judged afterwards. In a
    // soak it is awaited only once the time is up, so that a pause between two of its tasks delays
    // the soak's end instead of restarting the soak.
    let soaked_ms = input.rollout.and_then(|it| input.view.soaks.get(&it.id)?.soaked_ms());
    let is_soak_time_up = soaked_ms >= Some(input.policy.soak_ms);
    let is_awaited = |pipeline: &&Pipeline| {
        input.phase == GatePhase::Grant
            || (is_soak_time_up && baseline(input).any(|id| *id == pipeline.id))
    };
    for pipeline in
        pipelines.iter().filter(|it| it.health == PipelineHealth::Unconfirmed).filter(is_awaited)
    {
        findings.wait(unconfirmed_reason(input, &pipeline.id));
    }
    findings
}

#[expect(clippy::unnecessary_wraps, reason = "the signature of all checks")]
pub(in crate::gates) fn replication(input: &GateInput<'_>) -> GateResult {
    Ok(judge(input, Kind::Replication))
}

/// Grayfin cannot know whether the tool of a turn restarts nodes, so a turn only gets a warning.
#[expect(clippy::unnecessary_wraps, reason = "the signature of all checks")]
pub(in crate::gates) fn stream_graphs(input: &GateInput<'_>) -> GateResult {
    if input.kind.controls_nodes() {
        let mut findings = judge(input, Kind::Graphs);
        if let Some(reason) = orca_off_reason(input) {
            findings.block_at_start(input, reason);
        }
        return Ok(findings);
    }

    let names = Vec::from_iter(volatile_graphs(input).map(quoted)).join(", ");
    let note = (!names.is_empty()).then(|| {
        format!(
            "these stream graphs have no checkpoints, so a restart of the nodes loses their \
             state: {names}"
        )
    });
    Ok(Findings { note: note.map(Note::remark), ..Findings::default() })
}

/// The nodes on which an upgrade must keep Orca on, each with its setting if that is known. A
/// repair has none.
fn orca_nodes<'a>(input: &GateInput<'a>) -> Vec<(&'a NodeFacts, Option<&'a OrcaSetting>)> {
    let is_needed = input.phase != GatePhase::After
        && input.kind.is_upgrade()
        && Kind::Graphs.known(input).iter().any(|it| it.health == PipelineHealth::Healthy);
    let hosts = input.hosts.iter().filter(|host| is_needed && !input.is_repair(host));
    let nodes = hosts.filter_map(|host| input.host_facts(host).ok()).flat_map(|facts| {
        let setting =
            |node: &NodeFacts| facts.orca_settings.iter().find(|it| it.node == node.spec.alias);
        facts.nodes.iter().map(move |node| (node, setting(node)))
    });
    nodes.filter(|(node, _)| node.spec.role != NodeRole::DdbAgent).collect()
}

fn unread_orca_note(input: &GateInput<'_>) -> Option<String> {
    let unread = orca_nodes(input).into_iter().filter(|(_, setting)| setting.is_none());
    let nodes = join_names(unread.map(|(node, _)| &node.spec.alias));
    (!nodes.is_empty() && !is_orca_on_by_default(input.target)).then(|| {
        format!("whether Orca stays on for `{nodes}`: see that they have `enableORCA=true`")
    })
}

/// The nodes that run with Orca on and would start with it off, by the place of their setting.
fn nodes_losing_orca<'a>(input: &GateInput<'a>) -> BTreeMap<&'a str, Vec<&'a NodeAlias>> {
    let mut nodes_by_place: BTreeMap<&str, Vec<&NodeAlias>> = BTreeMap::new();
    for (node, setting) in orca_nodes(input) {
        let Some(setting) = setting else { continue };
        let is_on_now = setting
            .running
            .unwrap_or_else(|| node.version.known().is_none_or(is_orca_on_by_default));
        let is_on_after_start = setting.next.unwrap_or_else(|| is_orca_on_by_default(input.target));
        if is_on_now && !is_on_after_start {
            nodes_by_place.entry(&setting.source_file).or_default().push(&setting.node);
        }
    }
    nodes_by_place
}

/// Names the nodes that run with Orca on, and would start with it off in the target version.
fn orca_off_reason(input: &GateInput<'_>) -> Option<Reason> {
    let mut edits = Vec::new();
    for (place, nodes) in nodes_losing_orca(input) {
        let nodes = join_names(nodes);
        edits.push(format!("write `enableORCA=true` into {place}, for `{nodes}`"));
    }
    if edits.is_empty() {
        return None;
    }

    let steps = edits.join("; ");
    let target = input.target;
    let commands = input.override_commands(Gate::StreamGraphs);
    let evidence = format!("stream graphs run, and {target} would start with Orca off");
    let remedy = format!(
        "{steps}; `grayfin preflight` reads the settings again. To upgrade without the graphs: \
         {commands}"
    );
    Some(Reason::new(Code::StartBlocked, input.cluster.as_str(), evidence, remedy))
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

/// The part of `memory-loss` that reports stream graphs whose state a restart would lose. It does
/// not hold back a host under repair.
pub(in crate::gates) fn check_graph_state(input: &GateInput<'_>, findings: &mut Findings) {
    if input.phase == GatePhase::After || input.host().is_some_and(|host| input.is_repair(host)) {
        return;
    }

    for name in volatile_graphs(input)
        .map(|name| ["graph/", name].concat())
        .filter(|it| !input.accepted_losses.contains(it))
    {
        let accept = accept_loss_remedy(input, &name);
        let evidence = "this stream graph holds state, and no checkpoint of it has succeeded: a \
                        restart loses its state";
        findings.block_at_start(
            input,
            Reason::new(
                Code::MemoryLoss,
                &name,
                evidence,
                format!(
                    "turn its checkpoints on, and wait until `getOrcaCheckpointJobInfo()` shows \
                     SUCCESS for it; or accept the loss with {accept}"
                ),
            )
            .with_consent(Consent::Loss(name)),
        );
    }
}
