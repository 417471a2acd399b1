//! Fleet rollouts: which cluster is upgraded when. Pure, like the rest of this crate.
//!
//! A fleet rollout checks every cluster, and then proceeds wave by wave. [`decide()`] computes what
//! comes next. A plan needs fresh probes of the cluster, so it only *requests* one
//! ([`PendingPlan`]): the driver builds it, and proposes a rollout, which is checked once more when
//! it is applied. [`crate::gates`] keep a host from starting outside of windows, and stop every
//! cluster when a failure is attributed to the new version.

mod changes;
mod eligibility;
mod soak_checks;
mod status;

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    ClusterId, Code, HostId, NodeAlias, Remedy,
    fleet::{ClusterState, FleetConfig, Strategy},
    host::ProcessState,
    ids::NodeRole,
    plan::{CanarySpec, HostPlan, Plan, PlanRequest, PlanResponse},
    reason::Reason,
    rollout::HostPhase,
    status_view::{CheckResult, PreflightOutcome},
    ways_out::repair_command,
};

use self::eligibility::{FleetRolloutView, Reachability};
use crate::{
    gates::has_full_volume,
    gates::{Gate, GateInput, GatePhase, allows_start, unaccepted_down_nodes},
    state::{
        FleetRollout, FleetRolloutMember, FleetRolloutStage, HostRun, State,
        commands::Cmd,
        fleet::{CheckOutcome, FleetCmd},
    },
    view::View,
};

pub use eligibility::{Candidate, plan};
pub use status::{fleet_overview, fleet_rollout_status, soak_blocker};

/// Clusters by wave.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Waves {
    /// The number of each cluster's wave; the first is 0.
    pub of: BTreeMap<ClusterId, usize>,
    /// Clusters that no wave selects.
    pub left_out: Vec<ClusterId>,
}

/// Finds a strategy by name; the empty name selects the default one.
pub fn find_strategy(settings: Option<&FleetConfig>, name: &str) -> Result<Strategy, String> {
    if name.is_empty() {
        return Ok(Strategy::builtin());
    }
    let strategies = settings.map(|settings| &settings.strategies);
    if let Some(strategy) = strategies.and_then(|it| it.get(name)) {
        return Ok(strategy.clone());
    }

    let names: Vec<String> =
        strategies.into_iter().flatten().map(|(name, _)| format!("`{name}`")).collect();
    let choices = if names.is_empty() { "there are none".to_owned() } else { names.join(", ") };
    Err(format!(
        "there is no strategy `{}`; {choices}",
        grayfin_types::text::truncate_foreign(name)
    ))
}

/// Assigns every cluster that has hosts to the first wave that selects it. A wave with a size limit
/// takes the smallest clusters: less is at stake there.
pub fn assign_waves(state: &State, strategy: &Strategy) -> Waves {
    let host_count = |cluster: &ClusterId| state.hosts_of(cluster).count();
    let mut unassigned: Vec<(usize, ClusterId)> = state
        .hosts
        .clusters()
        .into_iter()
        .map(|cluster| (host_count(&cluster), cluster))
        .filter(|(hosts, _)| *hosts > 0)
        .collect();
    unassigned.sort();

    let mut waves = Waves::default();
    for (number, wave) in strategy.waves.iter().enumerate() {
        let mut free_slots =
            wave.take.map_or(usize::MAX, |take| usize::try_from(take).unwrap_or(0));
        unassigned.retain(|(_, cluster)| {
            let is_selected = free_slots > 0 && wave.selects(cluster, &state.fleet.labels(cluster));
            if is_selected {
                free_slots = free_slots.saturating_sub(1);
                waves.of.insert(cluster.clone(), number);
            }
            !is_selected
        });
    }

    waves.left_out = unassigned.into_iter().map(|(_, cluster)| cluster).collect();
    waves.left_out.sort();
    waves
}

/// Says why a fleet rollout cannot start with a strategy.
pub fn start_blocker(state: &State, strategy: &Strategy) -> Option<String> {
    unmatched_approval(state, strategy).or_else(|| blocked_wave(state, strategy))
}

/// Describes a deadlock between waves, if there is one. A left-down host blocks its cluster's
/// partners and the other clusters of its machine, so its repair must not come in a later wave.
fn blocked_wave(state: &State, strategy: &Strategy) -> Option<String> {
    let waves = assign_waves(state, strategy).of;
    waves.iter().find_map(|(cluster, wave)| {
        let shared = state.hosts_of(cluster).flat_map(|host| &host.clusters);
        let related = BTreeSet::from_iter(shared.chain(state.fleet.partners(cluster)).cloned());
        let (later, record) =
            state.left_down_hosts(&related).find(|(it, _)| waves.get(it) > Some(wave))?;
        let host = &record.failure.host;
        let repair = repair_command(later);
        Some(format!(
            "{host} of {later} is left down, and would block {cluster} in an earlier wave. Repair \
             it first: `{repair}`"
        ))
    })
}

/// Says why a strategy cannot be used, if a wave with an approval selects no cluster of the whole
/// fleet. The clusters that it was meant for would be upgraded in a later wave, unasked.
fn unmatched_approval(state: &State, strategy: &Strategy) -> Option<String> {
    let clusters = state.hosts.clusters();
    let joined_clusters = || clusters.iter().filter(|it| state.hosts_of(it).next().is_some());
    let mut approval_waves = strategy.waves.iter().filter(|wave| wave.approval);
    let wave = approval_waves
        .find(|wave| !joined_clusters().any(|it| wave.selects(it, &state.fleet.labels(it))))?;
    Some(format!(
        "the wave `{}` needs an approval, but selects no cluster, so nobody would be asked. \
         Correct or remove it, then `grayfin fleet apply FILE`",
        wave.name
    ))
}

/// A node of an upgraded host that has been down this long did not merely restart.
const NODE_GONE_AFTER_MS: u64 = 60_000;

/// The next actions of a fleet rollout.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FleetDecision {
    /// Commands to propose.
    pub commands: Vec<Cmd>,
    /// Clusters to be planned, the most urgent first.
    pub pending_plans: Vec<PendingPlan>,
}

/// A plan that the driver should build.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingPlan {
    /// The cluster, the target version and the options.
    pub request: PlanRequest,
    /// Start the rollout if the checks pass. If false, the cluster is only checked.
    pub start: bool,
}

/// Computes the next decision. Only the leader calls it, after [`View::track_down_nodes`].
pub fn decide(state: &State, view: &View, now_ms: u64) -> FleetDecision {
    let Some(fleet_rollout) = state.fleet.active() else { return FleetDecision::default() };
    let fleet_view = FleetRolloutView::new(state, view, fleet_rollout, now_ms);
    let id = || fleet_rollout.id.clone();

    // A failure is recorded before anything advances or starts, or the version would reach more
    // clusters.
    if fleet_rollout.version_failure.is_none()
        && let Some((cluster, reason)) = fleet_view.find_failed_node()
    {
        let failure = FleetCmd::VersionFailed { fleet_rollout: id(), cluster, reason };
        return FleetDecision { commands: vec![Cmd::Fleet(failure)], pending_plans: Vec::new() };
    }
    if let Some(to) = fleet_view.next_stage() {
        let advance = FleetCmd::Advance { fleet_rollout: id(), from: fleet_rollout.stage, to };
        return FleetDecision { commands: vec![Cmd::Fleet(advance)], pending_plans: Vec::new() };
    }
    FleetDecision { commands: Vec::new(), pending_plans: fleet_view.pending_plans() }
}

/// Reduces a cluster's preflight to what a fleet rollout records of it.
pub fn preflight_outcome(response: &PlanResponse) -> CheckOutcome {
    let Some(preflight) = &response.preflight else { return CheckOutcome::default() };
    let hosts_ms = preflight.hosts.iter().map(|host| host.ms).collect();
    let package = response.findings.iter().find(|it| it.gate == Gate::Package);

    // Some checks may still be waiting when a rollout starts; name one that prevents the start.
    let prevents_start = |name: &str| {
        response.findings.iter().any(|it| it.gate.as_str() == name && !allows_start(it))
    };
    let blocking_check = preflight.checks.iter().find(|check| prevents_start(&check.name));
    let failed_check =
        blocking_check.or_else(|| preflight.checks.first()).filter(|_| !response.ready);
    let check_reason = failed_check.and_then(|check| {
        let code = check.code?;
        Some(Reason::new(code, check.name.clone(), check.detail.clone(), check.remedy.clone()))
    });
    let last_copies = response.plan.as_ref().filter(|_| response.ready).and_then(last_copies_risk);

    CheckOutcome {
        done: preflight.outcome == PreflightOutcome::NothingToDo,
        blocked: last_copies.is_some()
            || failed_check.is_some_and(|check| check.result == CheckResult::Block),
        reason: check_reason.or(last_copies),
        supplied: package.is_none_or(|it| it.decision.is_pass()),
        hosts_ms,
        expect_back: preflight.expect_back.clone(),
        accept_loss: preflight.accept_loss.clone(),
    }
}

/// Turns a cluster's block into a wait, if it is a left-down host that the fleet rollout itself is
/// to repair.
fn await_repair(
    state: &State,
    cluster: &ClusterId,
    outcome: &CheckOutcome,
) -> Option<CheckOutcome> {
    let why = outcome.reason.clone().filter(|why| why.code == Code::HostLeftDown)?;
    let members = &state.fleet.active()?.members;
    let wave = members.get(cluster)?.wave;
    let will_be_repaired = |other: &ClusterId| {
        members.get(other).is_some_and(|member| {
            other != cluster && member.wave <= wave && !member.has_failed() && !member.is_settled()
        })
    };

    let this_cluster = BTreeSet::from([cluster.clone()]);
    let damaged: Vec<&ClusterId> =
        state.left_down_hosts(&this_cluster).map(|(other, _)| other).collect();
    let other = damaged.first()?;
    if !damaged.iter().all(|it| will_be_repaired(it)) {
        return None;
    }

    let evidence = format!("a host of {other} is left down, and is repaired first");
    let reason = Reason::new(
        Code::QueuedInFleet,
        why.subject,
        evidence,
        Remedy::automatic("its turn comes automatically"),
    );
    Some(CheckOutcome { reason: Some(reason), blocked: false, ..outcome.clone() })
}

/// Names a host whose data nodes are down, and that may have the only current copies of some
/// chunks. An operator who accepted down nodes for an entire fleet does not know of them, and there
/// is no rollback once the new version has started.
fn last_copies_risk(plan: &Plan) -> Option<Reason> {
    let down = plan.down.as_ref()?;
    let may_have_last_copies = |host: &&HostPlan| {
        let mut data_nodes = host.nodes.iter().filter(|node| node.role == NodeRole::DataNode);
        !host.already_done
            && host.stays.replicas_min == Some(0)
            && data_nodes.any(|node| down.contains(&node.alias))
    };
    let host = plan.hosts.iter().find(may_have_last_copies)?;

    Some(Reason::new(
        Code::ReplicaAtRisk,
        host.host.as_str(),
        "data nodes are down there, and it may have the only current copies of some chunks",
        format!(
            "start them; if only the upgrade can do that, upgrade this cluster separately: `{}`",
            plan.to_request().with_override(Gate::NodesUp.name()).start_command()
        ),
    ))
}

impl View {
    /// Tracks which nodes went down after their upgrade, or fail their clients in a soak.
    pub fn track_down_nodes(&mut self, state: &State, now_ms: u64) {
        self.fleet.since_ms.get_or_insert(now_ms);
        self.track_soak_checks(state, now_ms);
        let members =
            state.fleet.active().into_iter().flat_map(|fleet_rollout| &fleet_rollout.members);
        let mut down = BTreeMap::new();
        let mut full_volume_exits = BTreeSet::new();
        for (cluster, member) in members {
            let (spared, nodes): (Vec<_>, Vec<_>) =
                (self.down_since_upgrade(state, cluster, member, now_ms).into_iter())
                    .partition(|node| self.has_exited_on_full_volume(state, cluster, node));
            full_volume_exits.extend(spared.iter().map(|node| (cluster.clone(), node.clone())));

            // Keep timing the same node while it is down, or each further exit could restart the
            // timer.
            if let Some((node, since_ms)) = self.fleet.down.get(cluster)
                && nodes.contains(node)
            {
                down.insert(cluster.clone(), (node.clone(), *since_ms));
            } else if let Some(node) = nodes.first() {
                down.insert(cluster.clone(), (node.clone(), now_ms));
            } else if member.state == ClusterState::Soaking {
                // After a reboot or a full volume, the soak waits until somebody starts the nodes.
                // They do not count against the version: their timer restarts on every call.
                let down_after_reboot = self.exited_cluster_nodes(state, cluster, true);
                if let Some(node) = spared.iter().chain(&down_after_reboot).next() {
                    down.insert(cluster.clone(), (node.clone(), now_ms));
                }
            }
        }
        self.fleet.down = down;
        self.fleet.full_volume_exits = full_volume_exits;
    }

    /// That still holds when somebody has made room, until the node runs again.
    fn has_exited_on_full_volume(
        &self,
        state: &State,
        cluster: &ClusterId,
        node: &NodeAlias,
    ) -> bool {
        let is_known = self.fleet.full_volume_exits.contains(&(cluster.clone(), node.clone()));
        state.hosts_of(cluster).any(|registration| {
            let facts = self.facts(&registration.host, cluster);
            self.exited_host_nodes(&registration.host, cluster).contains(node)
                && (is_known || facts.is_some_and(|it| has_full_volume(&it.value, node)))
        })
    }

    /// Lists the nodes of a cluster that were upgraded, and are down or fail their clients.
    fn down_since_upgrade(
        &self,
        state: &State,
        cluster: &ClusterId,
        member: &FleetRolloutMember,
        now_ms: u64,
    ) -> Vec<NodeAlias> {
        if member.state == ClusterState::Soaking {
            let check = self.fleet.soak_checks.get(cluster);
            let failing = check.and_then(|it| it.failure.as_ref()).map(|(node, _)| node.clone());
            let mut nodes = self.exited_cluster_nodes(state, cluster, false);
            nodes.extend(failing);
            return nodes;
        }

        let rollout = member.rollout.as_ref().and_then(|id| state.rollouts.get(id));
        let Some(rollout) = rollout.filter(|_| member.is_in_progress()) else { return Vec::new() };
        let finished_runs = rollout.hosts.iter().filter(|run| run.phase() == HostPhase::Done);
        let mut down: Vec<NodeAlias> =
            finished_runs.flat_map(|run| self.exited_host_nodes(&run.host, cluster)).collect();
        if !rollout.waiting.iter().any(|why| why.code == Code::NodeDown) {
            return down;
        }

        let input = GateInput::for_rollout(state, self, rollout, GatePhase::Grant, None, now_ms);
        let is_upgraded =
            |run: &&HostRun| matches!(run.phase(), HostPhase::Recovering | HostPhase::Done);
        let hosts = rollout.hosts.iter().filter(is_upgraded);
        let nodes = hosts.filter_map(|run| rollout.plan.host(&run.host)).flat_map(|it| &it.nodes);
        let nodes: BTreeSet<&NodeAlias> = nodes.map(|node| &node.alias).collect();
        let missing = unaccepted_down_nodes(&input).unwrap_or_default().into_iter();
        down.extend(missing.map(|it| it.alias).filter(|alias| nodes.contains(alias)));
        down
    }

    /// Lists a cluster's nodes that have no process. With `restarted`, on the machines that were
    /// rebooted since all their nodes ran; otherwise on the others.
    fn exited_cluster_nodes(
        &self,
        state: &State,
        cluster: &ClusterId,
        restarted: bool,
    ) -> Vec<NodeAlias> {
        let was_restarted = |host: &HostId| {
            let previous_boot = self.hosts.get(host).and_then(|it| it.ran_in.get(cluster));
            let current_boot = self.facts(host, cluster).map(|observed| &observed.value.boot_id);
            previous_boot.zip(current_boot).is_some_and(|(previous, current)| previous != current)
        };
        let hosts = state.hosts_of(cluster).map(|registration| &registration.host);
        let hosts = hosts.filter(|host| was_restarted(host) == restarted);
        hosts.flat_map(|host| self.exited_host_nodes(host, cluster)).collect()
    }

    /// Lists a host's nodes that have no process. Its host agent reports that without being asked.
    fn exited_host_nodes(&self, host: &HostId, cluster: &ClusterId) -> Vec<NodeAlias> {
        let nodes =
            self.facts(host, cluster).into_iter().flat_map(|observed| &observed.value.nodes);
        let exited = nodes.filter(|node| node.process == ProcessState::Absent);
        exited.map(|node| node.spec.alias.clone()).collect()
    }
}

impl FleetRolloutView<'_> {
    /// How a node fails its clients in its wave's soak, if it does.
    fn soak_failure(&self, cluster: &ClusterId, node: &NodeAlias) -> Option<&str> {
        let (failing, fault) = self.view.fleet.soak_checks.get(cluster)?.failure.as_ref()?;
        (failing == node).then_some(fault)
    }

    /// Whether a cluster's nodes have answered queries since this time, or are not waited for.
    fn has_passed_check(&self, cluster: &ClusterId, since_ms: u64) -> bool {
        let passed_ms = self.view.fleet.soak_checks.get(cluster).and_then(|it| it.passed_ms);
        passed_ms >= Some(since_ms)
            || self.fleet_rollout.options.canary == CanarySpec::Off
            || self.reachability(cluster) == Reachability::Unreachable
    }

    /// Describes an upgraded node that fails its clients, or has gone down, with the end of its log.
    fn node_down_reason(&self, cluster: &ClusterId, node: &NodeAlias) -> Reason {
        if let Some(fault) = self.soak_failure(cluster, node) {
            let remedy = format!("see the log of `{node}`, and mend it");
            return Reason::new(Code::NotServing, node.as_str(), fault, remedy);
        }

        let hosts = self.state.hosts_of(cluster);
        let facts = hosts.filter_map(|registration| self.view.facts(&registration.host, cluster));
        let mut facts = facts.map(|observed| &observed.value);
        let facts = facts.find(|host| host.nodes.iter().any(|it| it.spec.alias == *node));
        let mut nodes = facts.iter().flat_map(|host| &host.nodes);
        let exited = nodes.find(|it| it.spec.alias == *node && !it.last_words.is_empty());
        let log_suffix = exited.map(|it| format!("; {}", it.last_words)).unwrap_or_default();
        let text = format!(
            "`{node}` was upgraded to {} and has gone down since{log_suffix}",
            self.fleet_rollout.target
        );
        let remedy = format!("find out why (its log says more), and start `{node}`");
        Reason::new(Code::NodeDown, node.as_str(), text, remedy)
    }

    /// Finds a node that was upgraded, and has gone down since.
    fn find_failed_node(&self) -> Option<(ClusterId, Reason)> {
        // Another rollout of the cluster takes its nodes down on purpose.
        let has_other_rollout = |cluster: &ClusterId| {
            let is_in_progress = self
                .fleet_rollout
                .members
                .get(cluster)
                .is_some_and(FleetRolloutMember::is_in_progress);
            self.busy.contains(cluster) && !is_in_progress
        };

        let mut down = self.view.fleet.down.iter();
        let (cluster, (node, _)) = down.find(|(cluster, (_, since_ms))| {
            self.now_ms.saturating_sub(*since_ms) >= NODE_GONE_AFTER_MS
                && !has_other_rollout(cluster)
        })?;
        Some((cluster.clone(), self.node_down_reason(cluster, node)))
    }

    /// The stage that the fleet rollout should advance to, if any.
    fn next_stage(&self) -> Option<FleetRolloutStage> {
        let fleet_rollout = self.fleet_rollout;
        if fleet_rollout.version_failure.is_some() || fleet_rollout.paused {
            return None;
        }

        let is_soaking = |it: &FleetRolloutMember| it.state == ClusterState::Soaking;

        match fleet_rollout.stage {
            FleetRolloutStage::Checking => {
                self.are_all_checked().then_some(FleetRolloutStage::Wave { wave: 0 })
            }
            FleetRolloutStage::Wave { wave } if !self.is_wave_done(wave) => None,
            FleetRolloutStage::Wave { wave } => {
                if fleet_rollout.wave_members(wave).any(|(_, member)| is_soaking(member)) {
                    Some(FleetRolloutStage::Soaking { wave })
                } else {
                    self.stage_after(wave)
                }
            }
            // The last wave's soak ends even if other clusters are unfinished. The stage then
            // returns to that wave, to wait for them.
            FleetRolloutStage::Soaking { wave } => self
                .has_wave_soaked(wave)
                .then(|| self.stage_after(wave).unwrap_or(FleetRolloutStage::Wave { wave })),
            FleetRolloutStage::Finished => None,
        }
    }

    /// The next wave, or the end. `None` after the last wave, while a cluster is unfinished.
    fn stage_after(&self, wave: usize) -> Option<FleetRolloutStage> {
        let next = wave.saturating_add(1);
        if next < self.fleet_rollout.strategy.waves.len() {
            return Some(FleetRolloutStage::Wave { wave: next });
        }
        let has_unfinished_cluster = self.fleet_rollout.members.iter().any(|(cluster, member)| {
            member.state == ClusterState::Waiting
                || member.is_in_progress()
                || (member.state == ClusterState::Soaking && !self.has_soaked(cluster, member))
        });
        (!has_unfinished_cluster).then_some(FleetRolloutStage::Finished)
    }

    /// Whether a wave is done, its soak time is up, its nodes have answered queries since, and no
    /// soaking cluster has a node down.
    fn has_wave_soaked(&self, wave: usize) -> bool {
        let end_ms = self.fleet_rollout.wave_soak_end_ms(wave);
        let has_elapsed = self.wall_ms() >= end_ms;
        let has_answered = self.fleet_rollout.wave_members(wave).all(|(cluster, member)| {
            member.state != ClusterState::Soaking || self.has_passed_check(cluster, end_ms)
        });
        let has_node_down = self
            .view
            .fleet
            .down
            .keys()
            .filter_map(|cluster| self.fleet_rollout.members.get(cluster))
            .any(|member| member.state == ClusterState::Soaking);
        let is_healthy = has_answered && !has_node_down && self.is_wave_done(wave);
        has_elapsed && is_healthy && self.is_reachability_known(wave)
    }

    /// Whether every reachable cluster was checked and has its package. Offline and skipped
    /// clusters are not waited for.
    fn are_all_checked(&self) -> bool {
        self.fleet_rollout.members.iter().all(|(cluster, member)| {
            member.state != ClusterState::Waiting
                || member.found.supplied
                || self.reachability(cluster) == Reachability::Unreachable
        })
    }

    /// Whether a wave has nothing left to do. Offline clusters do not count, and failures only
    /// beyond the wave's tolerance. No cluster is passed over before the wave is approved, or
    /// the next wave would begin without that approval.
    fn is_wave_done(&self, wave: usize) -> bool {
        let is_passed_over = |cluster: &ClusterId, member: &FleetRolloutMember| {
            member.has_failed()
                || member.state == ClusterState::Waiting
                    && self.reachability(cluster) == Reachability::Unreachable
                || self.is_cut_off(cluster, member)
        };
        let is_approved = self.fleet_rollout.is_approved(wave);
        let is_done = |(cluster, member): (&ClusterId, &FleetRolloutMember)| {
            member.is_settled() || is_approved && is_passed_over(cluster, member)
        };
        (0..=wave).all(|wave| !self.fleet_rollout.has_too_many_failures(wave))
            && self.fleet_rollout.wave_members(wave).all(is_done)
    }

    /// Whether a cluster that was upgraded after its wave was over has soaked as long as the rest
    /// of the wave.
    fn has_soaked(&self, cluster: &ClusterId, member: &FleetRolloutMember) -> bool {
        let end_ms = self.fleet_rollout.own_soak_end_ms(member);
        self.wall_ms() >= end_ms
            && self.has_passed_check(cluster, end_ms)
            && !self.view.fleet.down.contains_key(cluster)
            && self.reachability(cluster) != Reachability::Unsure
    }

    /// A coordinator that has just become the leader does not know yet whether the soaking clusters
    /// are healthy.
    fn is_reachability_known(&self, wave: usize) -> bool {
        let is_soaking = |it: &FleetRolloutMember| it.state == ClusterState::Soaking;
        let mut clusters =
            self.fleet_rollout.wave_members(wave).filter(|(_, member)| is_soaking(member));
        clusters.all(|(cluster, _)| self.reachability(cluster) != Reachability::Unsure)
    }

    /// Lists the clusters to be planned now: either to start their rollout, or only to check them.
    fn pending_plans(&self) -> Vec<PendingPlan> {
        let fleet_rollout = self.fleet_rollout;
        let waiting =
            fleet_rollout.members.iter().filter(|(_, it)| it.state == ClusterState::Waiting);
        let mut waiting: Vec<(&ClusterId, &FleetRolloutMember)> = waiting.collect();
        // Within a wave, clusters that are refused repeatedly must not starve the others.
        waiting.sort_by_key(|(cluster, member)| {
            (member.wave, !self.state.has_failed_hosts(cluster), member.next_check_ms, *cluster)
        });

        let waves = 0..fleet_rollout.strategy.waves.len();
        let mut free_slots: Vec<usize> = waves.map(|wave| self.free_slots(wave)).collect();
        let mut starting: BTreeSet<&ClusterId> = BTreeSet::new();
        let mut plans = Vec::new();
        for (cluster, member) in waiting {
            let start = fleet_rollout.stage != FleetRolloutStage::Checking && !member.found.blocked;
            if start {
                let Some(slots) = free_slots.get_mut(member.wave) else { continue };
                // A partner that starts in this same decision has no rollout yet, so it does not
                // count as busy.
                let is_partner_starting =
                    || self.state.fleet.partners(cluster).any(|it| starting.contains(it));
                if *slots == 0 || is_partner_starting() || self.blocker(cluster, member).is_some() {
                    continue;
                }
                *slots = slots.saturating_sub(1);
                starting.insert(cluster);
            } else if !self.is_check_due(cluster, member) {
                continue;
            }
            plans.push(PendingPlan { request: self.plan_request(cluster, member), start });
        }
        plans
    }

    /// Builds a cluster's plan request. The fleet rollout's `failed-version` override covers only
    /// failures from before its start. A later failure needs a consent for this cluster.
    fn plan_request(&self, cluster: &ClusterId, member: &FleetRolloutMember) -> PlanRequest {
        let FleetRollout { options, target, by, started_ms, .. } = self.fleet_rollout;
        let mut request = options.plan_request(cluster, target, by);
        let check = Gate::FailedVersion.name();
        let Some(failure) = self.state.newest_blocking_failure(cluster, target) else {
            return request;
        };

        let consent = member.consent.as_ref().filter(|it| it.rollout == failure.rollout);
        if consent.is_some() || failure.at_ms >= *started_ms {
            request.overrides.retain(|(name, _)| name != check);
        }
        request
            .overrides
            .extend(consent.map(|it| (check.to_owned(), format!("{}: {}", it.by, it.reason))));
        request
    }

    /// Before the first wave every cluster is checked. Later only those that an operator had to fix
    /// are: a cluster that blocks all others must be able to clear.
    fn is_check_due(&self, cluster: &ClusterId, member: &FleetRolloutMember) -> bool {
        let is_unchecked =
            self.fleet_rollout.stage == FleetRolloutStage::Checking && !member.found.supplied;
        (is_unchecked || member.found.blocked)
            && self.wall_ms() >= member.next_check_ms
            && !self.fleet_rollout.paused
            && self.reachability(cluster) == Reachability::Reachable
    }
}

/// Checks, from the state alone, that a fleet rollout still allows a cluster's rollout to start.
fn ensure_can_start(
    fleet_rollout: &FleetRollout,
    state: &State,
    cluster: &ClusterId,
    is_repair: bool,
) -> Result<(), String> {
    let Some(member) = fleet_rollout.members.get(cluster) else {
        return Err(format!("`{cluster}` is not part of the fleet rollout"));
    };

    // Conditions that need a view were checked earlier; an empty view passes them all.
    let view = View::default();
    let fleet_view = FleetRolloutView::new(state, &view, fleet_rollout, 0);
    let has_wave_begun = match fleet_rollout.stage {
        FleetRolloutStage::Wave { wave } | FleetRolloutStage::Soaking { wave } => {
            member.wave <= wave
        }
        FleetRolloutStage::Checking | FleetRolloutStage::Finished => false,
    };

    if member.state != ClusterState::Waiting {
        return Err("the cluster does not wait any more".to_owned());
    }
    if let Some(why) = fleet_view.blocker_of_all(is_repair) {
        return Err(why.evidence.clone());
    }
    if !has_wave_begun
        || !fleet_rollout.is_approved(member.wave)
        || fleet_view.free_slots(member.wave) == 0
    {
        return Err("its turn in the fleet rollout is not now".to_owned());
    }
    Ok(())
}
