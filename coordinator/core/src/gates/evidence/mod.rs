//! Whether what worked before still works (S7). Soaks, health, urgency and success all ask here.
//!
//! [`assess`] starts from what is expected, not from what a probe has returned. So a result that
//! is missing, old or frozen cannot pass for good news.

pub(super) mod checks;
pub(crate) mod feeds;
pub(crate) mod memory;
mod queries;
pub(crate) mod standing;
pub(crate) mod subscriptions;
pub(crate) mod writes;

use grayfin_types::{
    Code, NodeAlias, Remedy,
    caveats::{Caveats, SkipReason},
    reason::{CheckReport, Reason},
    rollout::RolloutState,
    serving::{ProbeResults, SUCCESS_THRESHOLD},
};

use crate::{
    gates::{
        Findings, Gate, GateInput, GatePhase, Note,
        new_version::serving::{Skipped, probed_nodes, probing_reason},
    },
    state::workload::LossKind,
};

/// A kind of thing that must keep working.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Aspect {
    Queries,
    /// The canary's writes, with failover.
    ClusterWrites,
    NodeWrites,
    Subscriptions,
    /// The flow of messages.
    Feeds,
    /// What the hosts of the input held only in memory.
    Memory,
}

impl Aspect {
    const ALL: [Self; 6] = [
        Self::Queries,
        Self::ClusterWrites,
        Self::NodeWrites,
        Self::Subscriptions,
        Self::Feeds,
        Self::Memory,
    ];

    const fn check(self) -> Gate {
        match self {
            Self::Queries => Gate::Serves,
            Self::ClusterWrites | Self::NodeWrites => Gate::AcceptsWrites,
            Self::Subscriptions => Gate::Subscriptions,
            Self::Feeds => Gate::Feeds,
            Self::Memory => Gate::MemoryLoss,
        }
    }

    pub(super) fn of(check: Gate) -> impl Iterator<Item = Self> {
        Self::ALL.into_iter().filter(move |aspect| aspect.check() == check)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum EvidenceState {
    /// Its latest result is fresh and good.
    Works,
    Fails(Reason, Reaction),
    /// An operator has accepted its loss.
    GivenUp,
    NotChecked(SkipReason),
    /// Its result is awaited. No soak begins, and no host is locked.
    Pending(Reason),
    /// Its latest result is old or bad, but confirms no failure yet. No soak ends.
    Suspect(Reason),
}

/// What a rollout does about a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reaction {
    /// Between hosts, another check waits for it.
    RestartSoak,
    Wait,
    /// A wait that restarts no soak, and is not urgent before it has become a halt.
    AwaitFeed(LossKind),
    Halt,
}

impl EvidenceState {
    pub(crate) const fn failure(&self) -> Option<&Reason> {
        if let Self::Fails(reason, _) = self { Some(reason) } else { None }
    }

    /// Whether it can end a recorded failure.
    const fn is_resolved(&self) -> bool {
        match self {
            Self::Works | Self::GivenUp => true,
            Self::Fails(..) | Self::NotChecked(_) | Self::Pending(_) | Self::Suspect(_) => false,
        }
    }
}

impl From<Skipped> for EvidenceState {
    fn from(unjudged: Skipped) -> Self {
        match unjudged {
            Skipped::Never(exemption) => Self::NotChecked(exemption),
            Skipped::NotYet(reason) => Self::Pending(reason),
        }
    }
}

/// The evidence about one thing.
#[derive(Debug)]
pub(crate) struct Outcome<'a> {
    /// `None` if it is about the whole aspect.
    pub(crate) node: Option<&'a NodeAlias>,
    /// `NODE/KIND/NAME`, for an object in memory.
    pub(crate) object: Option<String>,
    pub(crate) evidence: EvidenceState,
}

impl<'a> Outcome<'a> {
    const fn overall(evidence: EvidenceState) -> Self {
        Self { node: None, object: None, evidence }
    }

    const fn of_node(node: &'a NodeAlias, evidence: EvidenceState) -> Self {
        Self { node: Some(node), object: None, evidence }
    }
}

/// Judges everything of an aspect that is expected to work. An override changes nothing here: it
/// lets a rollout continue, and mends no database.
pub(crate) fn assess<'a>(input: &GateInput<'a>, aspect: Aspect) -> Vec<Outcome<'a>> {
    let outcomes = match aspect {
        Aspect::Queries => queries::assess(input),
        Aspect::ClusterWrites => Ok(vec![Outcome::overall(writes::assess_cluster(input))]),
        Aspect::NodeWrites => writes::assess_nodes(input),
        Aspect::Subscriptions => Ok(subscriptions::assess(input)),
        Aspect::Feeds => Ok(feeds::assess(input)),
        Aspect::Memory => Ok(memory::assess(input)),
    };
    outcomes.unwrap_or_else(|why| vec![Outcome::overall(why.into())])
}

/// When the soak's time was up. `None` before that, and in the soak's own samples.
fn soak_end_ms(input: &GateInput<'_>) -> Option<u64> {
    let rollout = input.rollout.filter(|it| it.state != RolloutState::Halted)?;
    let soak = input.view.soaks.get(&rollout.id).filter(|_| input.phase == GatePhase::After)?;
    let soak_ms = input.policy.soak_ms;
    (soak.soaked_ms()? >= soak_ms).then_some(soak.good_since_ms?.saturating_add(soak_ms))
}

/// Set when good news is about to be given: at the end of a soak, and after the last host. A result
/// from before this time proves nothing.
fn verdict_due_ms(input: &GateInput<'_>) -> Option<u64> {
    soak_end_ms(input).or_else(|| {
        let rollout = input.rollout.filter(|it| it.state == RolloutState::Running)?;
        let stage = input.view.stages.get(&rollout.id).filter(|_| rollout.all_ended())?;
        Some(stage.at_ms)
    })
}

/// A soak must not end between two failures of a fault that comes and goes. So it lasts until a
/// node has passed some probes, and until its failure is confirmed or forgotten.
fn suspect_at_soak_end(
    input: &GateInput<'_>,
    gate: Gate,
    node: &NodeAlias,
    results: &ProbeResults,
) -> Option<EvidenceState> {
    soak_end_ms(input).filter(|_| results.failing().is_none())?;
    let why = if has_just_failed(results) {
        recent_failure(input, gate, node)
    } else if (1..SUCCESS_THRESHOLD).contains(&results.successes) {
        let remedy = Remedy::automatic("it continues automatically within seconds");
        Reason::new(Code::Soaking, node.as_str(), "it must pass a few more probes", remedy)
    } else {
        return None;
    };
    Some(EvidenceState::Suspect(why))
}

/// Whether a failure is neither confirmed nor forgotten.
fn has_just_failed(results: &ProbeResults) -> bool {
    (results.failed_recently || results.failure.is_some()) && results.failing().is_none()
}

fn recent_failure(input: &GateInput<'_>, gate: Gate, node: &NodeAlias) -> Reason {
    let evidence = "a recent probe has failed, so it is probed for longer".to_owned();
    probing_reason(input, gate, node.as_str(), evidence)
}

/// The same as [`assess`], but `--override canary` excuses a canary that does not write.
fn assess_for_check<'a>(input: &GateInput<'a>, aspect: Aspect) -> Vec<Outcome<'a>> {
    let is_excused = aspect.check() == Gate::AcceptsWrites
        && input.is_overridden(Gate::Canary)
        && !matches!(
            writes::assess_cluster(input),
            EvidenceState::Works | EvidenceState::NotChecked(_)
        );
    if is_excused {
        return vec![Outcome::overall(EvidenceState::NotChecked(SkipReason::Overridden))];
    }
    assess(input, aspect)
}

/// The verdict of a check, from the evidence of its aspects.
pub(super) fn verdict(input: &GateInput<'_>, check: Gate) -> Findings {
    let is_due = verdict_due_ms(input).is_some();
    // Probes pause once a host begins to stop, and a plan has no time to wait for them.
    let awaits_probes = input.rollout.is_some() && input.phase != GatePhase::FirstPermit;

    let mut findings = Findings::default();
    for outcome in Aspect::of(check).flat_map(|aspect| assess_for_check(input, aspect)) {
        let is_overall = outcome.node.is_none();
        match outcome.evidence {
            EvidenceState::Fails(why, Reaction::Halt) => findings.block(why),
            EvidenceState::Fails(why, Reaction::Wait) => findings.wait(why),
            EvidenceState::Fails(why, Reaction::RestartSoak) => {
                findings.waits.extend((is_due || input.phase == GatePhase::After).then_some(why));
            }
            EvidenceState::Fails(why, Reaction::AwaitFeed(_)) => {
                findings.waits.extend((is_due || input.phase == GatePhase::Grant).then_some(why));
            }
            EvidenceState::Pending(why) => {
                findings.waits.extend((awaits_probes || is_overall).then_some(why));
            }
            EvidenceState::Suspect(why) => findings.waits.extend(is_due.then_some(why)),
            EvidenceState::NotChecked(why)
                if is_overall || why == SkipReason::FailedBefore || check == Gate::Feeds =>
            {
                findings.note = Some(Note::not_judged(why.describe()));
            }
            EvidenceState::NotChecked(_) | EvidenceState::GivenUp | EvidenceState::Works => {}
        }
    }

    // One line for a node is enough, however many subscriptions it has.
    findings.waits.dedup_by(|a, b| a.code == b.code && a.subject_key() == b.subject_key());
    findings
}

/// Whether the latest probe of an upgraded node has failed, but too few in a row to judge it.
pub(crate) fn has_unconfirmed_failure(input: &GateInput<'_>) -> bool {
    let nodes = probed_nodes(input).unwrap_or_default();
    let reads = nodes.iter().filter(|node| node.upgraded).map(|node| node.now);
    let writes = writes::write_results(input).into_iter().flat_map(|it| it.values());
    reads.chain(writes).any(|results| results.failure.is_some() && results.failing().is_none())
}

/// Whether all that a check expects of the input's hosts works, or is given up.
pub(super) fn is_proven(input: &GateInput<'_>, check: Gate) -> bool {
    let mut nodes = Vec::new();
    for host in input.hosts {
        nodes.extend(input.nodes_of(host).unwrap_or_default());
        // The record of a publisher also lists its subscribers on other hosts.
        let record = input.state.failed_host(input.cluster, host);
        nodes.extend(record.into_iter().flat_map(|it| it.nodes.clone()));
    }

    Aspect::of(check)
        .flat_map(|aspect| assess(input, aspect))
        .filter(|outcome| outcome.node.is_none_or(|node| nodes.contains(node)))
        .all(|outcome| outcome.evidence.is_resolved())
}

/// What a soak that has passed with these findings does not vouch for.
pub(crate) fn caveats(input: &GateInput<'_>, findings: &[CheckReport]) -> Caveats {
    let mut caveats = Caveats::default();
    let overridden = findings.iter().filter(|finding| finding.overridden.is_some());
    let mut unchecked =
        Vec::from_iter(overridden.map(|it| (SkipReason::Overridden, it.gate.to_string())));

    for aspect in Aspect::ALL {
        let check = aspect.check();
        for Outcome { object, evidence, .. } in assess_for_check(input, aspect) {
            match evidence {
                EvidenceState::GivenUp => caveats.given_up.extend(object),
                EvidenceState::NotChecked(SkipReason::ToleratedSilence) => {
                    caveats.silent_feeds.extend(object);
                }
                EvidenceState::NotChecked(SkipReason::ClosedMarket) => {
                    caveats.ended_feeds.extend(object);
                }
                EvidenceState::NotChecked(why) => unchecked.push((why, check.name().to_owned())),
                EvidenceState::Fails(_, Reaction::AwaitFeed(_)) if input.is_overridden(check) => {
                    caveats.silent_feeds.extend(object);
                }
                // These have passed by an override, which is listed above.
                EvidenceState::Fails(..)
                | EvidenceState::Pending(_)
                | EvidenceState::Suspect(_)
                | EvidenceState::Works => {}
            }
        }
    }

    if subscriptions::has_unjudged(input) {
        unchecked.push((SkipReason::Unreadable, Gate::Subscriptions.name().to_owned()));
    }

    let mut facts = input.hosts.iter().filter_map(|host| input.host_facts(host).ok());
    if input.kind.controls_nodes() && facts.any(|it| !it.unchecked_controllers.is_empty()) {
        unchecked.push((SkipReason::LoginRefused, Gate::MemoryLoss.name().to_owned()));
    }

    for (exemption, check) in unchecked {
        caveats.not_checked.entry(exemption).or_default().insert(check);
    }
    caveats
}
