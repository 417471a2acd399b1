//! The state of one rollout of one cluster.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    CanaryState, ClusterId, Code, DdbVersion, HostId, NodeAlias, OrderNumber, RolloutId, Seq,
    caveats::Caveats,
    cluster::{BaselineRef, UnsettledChunk},
    host::{NodeSpec, PendingSetting},
    host_sequence::SequenceState,
    pipelines::PipelineId,
    plan::PauseAfter,
    plan::{CanaryOrder, Plan, PlanRequest},
    reason::{CheckReport, Reason},
    rollout::{CanaryStatus, DataLoss, EngineRows, HostPhase, RolloutState, UnverifiedRows},
    rule::check_rule,
    scheduled_jobs::MissedRuns,
    serving::{ProbeResults, ProbeSnapshot},
};
use serde::{Deserialize, Serialize};

use crate::{
    state::read_back::ReadBackPurpose,
    state::{
        OrderBody,
        code_policy::code_policy,
        deadlines::{Milestone, WaitClass, WaitClocks},
        host_run::{HostRun, StagingProgress},
        outages::NodeOutage,
        workload::{HostWorkload, PendingLosses},
    },
};

/// The parameters of a new rollout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutStart {
    /// Unique per request.
    pub request_id: String,
    /// The id of the new rollout.
    pub rollout: RolloutId,
    /// The plan; its hash was computed by the proposer.
    pub plan: Plan,
    /// The results of the checks.
    pub findings: Vec<CheckReport>,
    /// The operator who started it, from the certificate.
    pub by: String,
}

/// The replicated state of one cluster's rolling upgrade: its plan and each host's progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    pub id: RolloutId,
    pub cluster: ClusterId,
    /// What is to be done; never changed.
    pub plan: Plan,
    /// The current state.
    pub state: RolloutState,
    /// Who started it.
    pub by: String,
    /// When, milliseconds since 1970.
    pub started_ms: u64,
    /// By how much the coordinator's clock has jumped since the start.
    #[serde(default, skip_serializing_if = "super::is_default")]
    pub jumped_ms: i64,
    /// When it ended.
    pub ended_ms: Option<u64>,
    /// Its hosts, in the plan's order.
    pub hosts: Vec<HostRun>,
    /// Chunks that differed before the first host (S7); none until it was taken.
    pub baseline: Option<Vec<UnsettledChunk>>,
    /// The hosts whose agents store the list of these chunks, if there are too many for the
    /// baseline, which is then empty.
    #[serde(rename = "lists", default, skip_serializing_if = "BTreeMap::is_empty")]
    pub baselines: BTreeMap<HostId, BaselineRef>,
    /// The earlier rollout that made these lists, before a host failed.
    #[serde(rename = "lists_of", default, skip_serializing_if = "Option::is_none")]
    pub baselines_of: Option<RolloutId>,
    /// When the baseline was scanned or inherited, milliseconds since 1970. `None` before format
    /// 15.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub baseline_ms: Option<u64>,
    /// The host that was staged alone, before the others (S15).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub watched: Option<StagingWatch>,
    pub canary: CanaryRun,
    /// The rows that the canary found missing, and has not found again since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loss: Option<DataLoss>,
    /// Set if it ended without a complete read-back, until one succeeds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unverified: Option<UnverifiedRows>,
    /// The exits of upgraded nodes for which no operator has resumed the rollout yet (S7).
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub exits: BTreeMap<NodeAlias, Reason>,
    /// The nodes whose last exit a full volume explains.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub exits_on_full_volume: BTreeSet<NodeAlias>,
    /// Oldest first. Grayfin's own stops are in the events.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub outages: Vec<NodeOutage>,
    /// Its last soak has passed every check with which its version had failed.
    #[serde(default, skip_serializing_if = "super::is_default")]
    pub has_proven_version: bool,
    /// What differed from the configuration at the end.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unapplied_settings: Vec<PendingSetting>,
    /// Old nodes that fail queries beside upgraded ones, and in spite of which an operator has
    /// resumed the rollout.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub accepted_old_nodes: BTreeSet<NodeAlias>,
    /// The rollouts in which its version has failed, and in spite of which an operator lets it
    /// stop hosts.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub accepted_failures: BTreeSet<RolloutId>,
    /// The read probes of each node before its upgrade.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub probes_before: BTreeMap<NodeAlias, ProbeResults>,
    /// The data nodes that refused writes before the first host.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub refused_writes_before: BTreeSet<NodeAlias>,
    /// The read probes when a host was last verified, or the rollout was held back. Shown while
    /// there are no newer ones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub probes_after: Option<ProbeSnapshot>,
    /// The hosts that have subscriptions or scheduled jobs.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub workloads: BTreeMap<HostId, HostWorkload>,
    /// The replication and the stream graphs that worked before one of its hosts.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub healthy_pipelines: BTreeSet<PipelineId>,
    /// The checks that could not read them when they were last needed.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unjudged_checks: BTreeSet<String>,
    #[serde(default, skip_serializing_if = "Caveats::is_empty")]
    pub caveats: Caveats,
    /// The losses for which it has paused or halted. A resume accepts them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub pending_losses: PendingLosses,
    /// The last result of the site check that is in the events.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site_check: Option<(CheckMoment, CheckVerdict)>,
    /// What it waits for.
    pub waiting: Vec<Reason>,
    /// Since when, milliseconds since 1970.
    pub waiting_since_ms: Option<u64>,
    /// Read it with [`Self::is_overdue`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait_clocks: Option<WaitClocks>,
    #[serde(default, skip_serializing_if = "super::is_default")]
    pub halt: Halt,
    /// The leading DolphinDB controller as last seen.
    pub leader: Option<NodeAlias>,
    /// How often the leader changed.
    pub leader_changes: u32,
    /// The last event's number.
    pub last_seq: Seq,
    /// The last event's hash.
    pub last_hash: String,
}

/// What a rollout's last halt has left. Each part lasts for a different time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Halt {
    /// Why the rollout is halted, has failed, or is incomplete.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<Reason>,
    /// When it halted last, milliseconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub at_ms: Option<u64>,
    /// The causes whose checks have not passed since (S7). After an abort, those that stood then.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub causes: Vec<Reason>,
}

impl Rollout {
    /// Whether the plan wants a pause after the hosts that are done.
    pub(crate) fn is_pause_planned(&self) -> bool {
        let done_count = self.hosts.iter().filter(|it| it.phase() == HostPhase::Done).count();
        let is_due = match self.plan.pause_after {
            PauseAfter::Never => false,
            PauseAfter::First => done_count == 1,
            PauseAfter::Each => done_count > 0,
        };
        is_due && !self.all_ended()
    }

    /// Finds a host's run.
    pub fn host(&self, host: &HostId) -> Option<&HostRun> {
        self.hosts.iter().find(|h| &h.host == host)
    }

    pub(crate) fn host_mut(&mut self, host: &HostId) -> Option<&mut HostRun> {
        self.hosts.iter_mut().find(|h| &h.host == host)
    }

    /// Returns the host that is currently being worked on.
    pub fn current_host(&self) -> Option<&HostRun> {
        self.hosts.iter().find(|run| run.is_current())
    }

    /// Returns whether every host is done or skipped.
    pub fn all_ended(&self) -> bool {
        self.hosts.iter().all(HostRun::has_ended)
    }

    /// Returns the hosts that an operator skipped; those that were on the target already do not
    /// count.
    pub fn skipped_hosts(&self) -> Vec<HostId> {
        let is_skipped = |run: &&HostRun| {
            run.phase() == HostPhase::Skipped && !matches!(run.staging, StagingProgress::NotNeeded)
        };
        self.hosts.iter().filter(is_skipped).map(|h| h.host.clone()).collect()
    }

    /// Returns whether rows were lost and no operator has acknowledged that.
    pub fn has_open_loss(&self) -> bool {
        self.loss.as_ref().is_some_and(|loss| loss.acknowledged.is_none())
    }

    /// Returns whether rows still await their read-back, and no operator has waived it.
    pub fn has_unverified_rows(&self) -> bool {
        self.unverified.as_ref().is_some_and(|rows| rows.acknowledged.is_none())
    }

    /// Builds the payload of an order about the canary's current writer.
    pub(crate) fn canary_order(&self) -> OrderBody {
        OrderBody::Canary(self.canary_writer())
    }

    /// Identifies the canary's current writer.
    pub(crate) fn canary_writer(&self) -> CanaryOrder {
        CanaryOrder::new(self.id.clone(), self.canary.epoch, self.plan.canary.clone())
    }

    /// Lists the nodes of the hosts that have come up on the new version.
    pub fn upgraded_nodes(&self) -> impl Iterator<Item = &NodeSpec> {
        let upgraded: BTreeSet<&HostId> = self.upgraded_hosts().map(|run| &run.host).collect();
        self.plan
            .hosts
            .iter()
            .filter(move |it| upgraded.contains(&it.host))
            .flat_map(|it| &it.nodes)
    }

    /// Returns the hosts that are judged: those on the new version, or those that were restarted or
    /// rolled back.
    pub fn upgraded_hosts(&self) -> impl Iterator<Item = &HostRun> {
        let is_untouched = |run: &HostRun| {
            run.staging == StagingProgress::NotNeeded
                && self.plan.leaves_alone(&run.host)
                && !self.plan.soak_first.contains(&run.host)
        };
        self.hosts.iter().filter(move |run| run.is_upgraded() && !is_untouched(run))
    }

    /// Whether its failures outlive it. Those of a turn do not.
    pub(crate) const fn records_failures(&self) -> bool {
        self.plan.kind().controls_nodes()
    }

    /// Whether a node failed queries before this rollout stopped any host. That does not count
    /// where a failed version was the cause: an upgrade that does not mend it has the same
    /// fault.
    pub(crate) fn failed_before(&self, node: &NodeAlias) -> bool {
        let plan = &self.plan;
        let host = plan.hosts.iter().find(|host| host.nodes.iter().any(|it| it.alias == *node));
        let is_fix = plan.kind().is_upgrade()
            && plan.failed_nodes.contains(node)
            && host.and_then(|it| it.from.as_ref()).is_some_and(|from| {
                plan.failed_versions.iter().any(|it| it.has_same_numbers(from))
            });
        !is_fix && self.probes_before.get(node).is_some_and(|probes| probes.failing().is_some())
    }

    /// The hosts that ran the target before this rollout, and have yet to pass their soak.
    pub(crate) fn unsoaked_hosts(&self) -> impl Iterator<Item = &HostRun> {
        self.plan
            .soak_first
            .iter()
            .filter_map(|host| self.host(host))
            .filter(|run| !run.has_ended())
    }

    /// The version that this rollout has left on a host; `None` in the middle of its upgrade.
    pub fn installed_version(&self, host: &HostId) -> Option<&DdbVersion> {
        let run = self.host(host)?;
        if run.is_upgraded() || run.has_started_target() || self.plan.kind().is_restart() {
            return Some(self.plan.target_of(host));
        }
        self.plan.host(host)?.from.as_ref().filter(|_| !run.may_be_down())
    }

    /// Whether it has halted because an upgraded node fails queries or writes.
    pub(crate) fn is_halted_by_probes(&self) -> bool {
        let is_probe = |why: &Reason| code_policy(why.code).fails_clients();
        self.state == RolloutState::Halted && self.halt.reason.as_ref().is_some_and(is_probe)
    }

    /// Whether it is an isolation whose nodes are down. It then ends as an abort does, which needs no
    /// node to be up, but has succeeded.
    pub(crate) fn has_isolated(&self) -> bool {
        let is_isolated = |run: &HostRun| {
            run.is_left_down()
                && matches!(
                    run.sequence(),
                    Some(SequenceState::Failed { code: Code::HostLeftDown, .. })
                )
        };
        self.plan.kind().is_isolation() && self.hosts.iter().any(is_isolated)
    }

    /// The host that counts as failed if a reason names none: the last on which the target was
    /// started.
    pub(crate) fn last_started_host(&self) -> Option<&HostId> {
        let started = self.hosts.iter().filter(|run| run.has_started_target());
        let last = started.max_by_key(|run| run.token).map(|run| &run.host);
        last.or_else(|| self.plan.soak_first.first())
    }

    /// Whether a step has failed on the locked host after its first start.
    pub(crate) fn has_failed_start(&self) -> bool {
        let sequence = self.current_host().and_then(HostRun::sequence);
        matches!(sequence, Some(SequenceState::Failed { first_start: true, .. }))
    }

    /// The host on which a retry would give up memory-only objects.
    pub(crate) fn host_lacking_objects(&self) -> Option<&HostId> {
        let is_lacking = (self.has_failed_start() || !self.pending_losses.is_empty())
            && self.halt.causes.iter().any(|why| code_policy(why.code).lacks_objects());
        self.current_host().filter(|_| is_lacking).map(|run| &run.host)
    }

    pub(crate) fn is_halted_by_feeds(&self) -> bool {
        self.halt.reason.as_ref().is_some_and(|why| why.code == Code::FeedStopped)
    }

    /// Whether a subscription that is gone or silent holds it back, so that a resume accepts that.
    pub(crate) fn awaits_feeds(&self) -> bool {
        self.state == RolloutState::Running && !self.pending_losses.is_empty()
    }

    /// Whether a resume or a retry would accept the loss of a feed.
    pub(crate) fn would_give_up_feeds(&self) -> bool {
        self.awaits_feeds() || (self.is_halted_by_feeds() && !self.pending_losses.is_empty())
    }

    /// Whether a retry would accept a failed startup script.
    pub(crate) fn is_halted_by_startup_script(&self) -> bool {
        let code = self.halt.reason.as_ref().map(|why| why.code);
        matches!(code, Some(Code::StartupScriptRegressed | Code::StartupScriptFailed))
    }

    /// Whether it goes back, stops only failed hosts, or has yet to repair one.
    pub(crate) fn is_repairing(&self) -> bool {
        let plan = &self.plan;
        let to_stop = || self.hosts.iter().filter(|run| run.staging != StagingProgress::NotNeeded);
        let has_failed = |run: &HostRun| plan.failed_hosts.contains(&run.host);
        plan.kind().is_rollback()
            || (!plan.failed_hosts.is_empty() && to_stop().all(has_failed))
            || to_stop().any(|run| has_failed(run) && !run.is_upgraded() && !run.has_ended())
    }

    /// The reason of its halt, if an abort is to record it. What keeps a host from being prepared,
    /// stopped or installed says nothing about a version that has not run there.
    pub(crate) fn pending_failure(&self) -> Option<&Reason> {
        let is_before_start =
            |run: &HostRun| run.phase() != HostPhase::Granting && !run.has_started_target();
        let why =
            self.halt.reason.as_ref().filter(|why| code_policy(why.code).is_pending_at_halt())?;
        let is_pending = self.state == RolloutState::Halted
            && self.records_failures()
            && self.all_staged()
            && !self.current_host().is_some_and(is_before_start);
        is_pending.then_some(why)
    }

    /// Whether a node of a host that it has not upgraded is down.
    pub(crate) fn is_old_node_down(&self, why: &Reason) -> bool {
        let is_old = |host: &HostId| {
            self.last_started_host() != Some(host)
                && self.upgraded_hosts().all(|run| run.host != *host)
        };
        let old = self.plan.hosts.iter().filter(|it| is_old(&it.host));
        why.code == Code::NodeDown && old.flat_map(|it| &it.nodes).any(|it| why.is_about(&it.alias))
    }

    pub(crate) fn milestone(&self) -> Milestone {
        let locked = self.current_host().filter(|run| run.phase() != HostPhase::Granting);
        Milestone {
            state: self.state,
            staged_hosts: self
                .hosts
                .iter()
                .filter(|run| run.staging == StagingProgress::Done)
                .count(),
            ended_hosts: self.hosts.iter().filter(|run| run.has_ended()).count(),
            phase: locked.map(|run| run.phase()),
            is_lent: locked.is_some_and(|run| run.is_lent()),
        }
    }

    pub(crate) fn current_clocks(&self) -> Option<&WaitClocks> {
        self.wait_clocks.as_ref().filter(|clocks| clocks.milestone == self.milestone())
    }

    pub(crate) fn is_overdue_for(&self, class: WaitClass) -> bool {
        self.current_clocks().is_some_and(|clocks| clocks.overdue.contains(&class))
    }

    /// Whether a wait is past its deadline, and so needs a person. A requested pause is only
    /// notified.
    pub fn is_overdue(&self) -> bool {
        self.current_clocks()
            .is_some_and(|clocks| clocks.overdue.iter().any(|it| *it != WaitClass::Pause))
    }

    /// Identifies the current point of the rollout. A site check result counts only for that point.
    /// Returns `None` if the plan has no site check, while a host is down, and before the repair of
    /// a failed host, which could make the check fail.
    pub fn check_moment(&self) -> Option<CheckMoment> {
        let finished = self.hosts.iter().filter(|run| run.has_ended()).count();
        let moment = match self.current_host().map(|run| (run, run.phase())) {
            None | Some((_, HostPhase::Granting))
                if finished < self.hosts.len() && !self.is_repair_next() =>
            {
                CheckMoment { finished, host: None, attempt: 0 }
            }
            Some((run, HostPhase::Recovering)) => {
                CheckMoment { finished, host: Some(run.host.clone()), attempt: run.attempt.into() }
            }
            None | Some(_) => return None,
        };
        self.plan.site_check.then_some(moment)
    }

    fn is_repair_next(&self) -> bool {
        if let Some(run) = self.current_host() {
            return self.plan.failed_hosts.contains(&run.host);
        }
        let mut failed = self.plan.failed_hosts.iter().filter_map(|host| self.host(host));
        self.unsoaked_hosts().next().is_none()
            && failed.any(|run| !run.has_ended() && !run.is_upgraded())
    }

    /// The rollout under which host agents store its lists.
    pub(crate) fn baselines_id(&self) -> &RolloutId {
        self.baselines_of.as_ref().unwrap_or(&self.id)
    }

    /// The request for the hosts that this rollout has not finished, with its options.
    pub fn repeat_request(&self) -> PlanRequest {
        let mut request =
            self.plan.repeat_request(&self.id).as_of(self.ended_ms.unwrap_or(self.started_ms));

        let remaining = || self.hosts.iter().filter(|run| !run.is_upgraded()).map(|run| &run.host);
        if remaining().next().is_some() {
            request.restart = self.plan.restart_of(remaining());
        }
        let is_pending = |host: &HostId| self.host(host).is_some_and(|run| !run.soaked);
        if request.repair.iter().any(is_pending) {
            request.repair.retain(is_pending);
        }

        if self.has_begun() {
            request.schedule.not_before = None;
        }
        // A first host that was rolled back is to be the first again.
        let first = self.plan.schedule.first.clone();
        request.schedule.first = first.filter(|first| remaining().any(|host| host == first));
        request
    }

    pub fn missed_jobs(&self) -> Vec<MissedRuns> {
        self.workloads.values().flat_map(|workload| &workload.missed).cloned().collect()
    }

    /// Returns whether its baseline lets any chunk have fewer replicas than the factor.
    pub(crate) fn has_under_replicated_baseline(&self) -> bool {
        !self.baselines.is_empty() || self.baseline.iter().any(|chunks| !chunks.is_empty())
    }

    /// Returns whether any host has been locked in this rollout.
    pub fn has_begun(&self) -> bool {
        self.hosts.iter().any(|run| run.started_ms.is_some())
    }

    /// Returns whether it has stopped or soaked a host, so that the canary has something to watch.
    pub(crate) fn has_judged_hosts(&self) -> bool {
        self.has_begun() || self.hosts.iter().any(|run| run.soaked)
    }

    /// Returns whether every host has what it needs to begin.
    pub fn all_staged(&self) -> bool {
        self.hosts.iter().all(|run| {
            let is_staged =
                matches!(run.staging, StagingProgress::Done | StagingProgress::NotNeeded);
            check_rule("prepared-before-lock", run.has_ended() || is_staged)
        })
    }
}

/// A point of a rollout at which the site check runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckMoment {
    /// How many hosts are done or skipped.
    pub finished: usize,
    /// The host that has just come up; `None` before the next one.
    pub host: Option<HostId>,
    /// That host's attempt.
    pub attempt: u64,
}

/// What the site check says.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CheckVerdict {
    Pass,
    Wait,
    Halt,
    /// It did not start, hung, or has an exit code without a meaning.
    Broken,
}

/// The processes of the first staged host: staging must not restart its nodes (S15).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StagingWatch {
    pub host: HostId,
    /// The processes of its nodes when staging began, or when the rollout was halted because they
    /// had been replaced.
    pub processes: BTreeMap<NodeAlias, String>,
    /// The processes were replaced: from then on hosts are staged one at a time.
    pub restarted: bool,
}

/// The canary's phase.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "phase")]
pub enum CanaryPhase {
    /// The plan has no canary.
    Off,
    /// No writer runs, and none was ordered to.
    Idle,
    /// A writer was ordered to start.
    Starting {
        /// The host that writes.
        host: HostId,
    },
    /// It writes.
    Writing {
        /// The host that writes.
        host: HostId,
    },
    /// It was ordered to stop.
    Stopping {
        /// The host that writes.
        host: HostId,
    },
    /// It will not write again in this rollout.
    Ended,
}

impl CanaryPhase {
    /// Returns the host whose writer runs, or is to start or stop.
    pub const fn host(&self) -> Option<&HostId> {
        match self {
            Self::Starting { host } | Self::Writing { host } | Self::Stopping { host } => {
                Some(host)
            }
            Self::Off | Self::Idle | Self::Ended => None,
        }
    }
}

/// One round of verifying the canary's rows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadBackRound {
    /// The order's number at that host.
    pub number: OrderNumber,
    /// The response.
    pub result: Option<CanaryStatus>,
    /// What the previous round found, shown until the response arrives.
    pub before: Option<CanaryStatus>,
}

impl ReadBackRound {
    /// Returns whether the response has arrived and accounts for every acknowledged row.
    pub fn is_complete(&self) -> bool {
        self.result.as_ref().is_some_and(accounts_for_all)
    }

    /// Returns the last response if it does not account for every row. It still counts while it is
    /// being requested again.
    pub(crate) fn incomplete_result(&self) -> Option<&CanaryStatus> {
        self.result.as_ref().or(self.before.as_ref()).filter(|status| !accounts_for_all(status))
    }
}

/// A row that could not be read, or that a damaged journal does not list, is neither present nor
/// lost, and unknown is never acceptable (S9).
fn accounts_for_all(status: &CanaryStatus) -> bool {
    let rows_read = status.verified.saturating_add(status.lost);
    check_rule("every-row-read", status.problem.is_none() && rows_read >= status.acknowledged)
}

/// One writer's last report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriterStatus {
    /// Where it wrote.
    pub host: HostId,
    /// Which writer.
    pub epoch: u64,
    /// What it reported.
    pub status: CanaryStatus,
}

/// The canary of one rollout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CanaryRun {
    /// The current phase.
    pub phase: CanaryPhase,
    /// The last writer's epoch; each start has the next one.
    pub epoch: u64,
    /// Every host that ever wrote: each reads its own journals back.
    pub wrote: BTreeSet<HostId>,
    /// Each writer's last report, in epoch order.
    pub writers: Vec<WriterStatus>,
    /// The current read-back round, by host; empty before the first.
    pub checks: BTreeMap<HostId, ReadBackRound>,
    /// What the current round is for.
    pub purpose: ReadBackPurpose,
    /// Rounds so far.
    pub rounds: u32,
    /// Hosts that refused to write, and why; they are not asked again before a retry or resume.
    pub refused: BTreeMap<HostId, String>,
    /// The current writer was ordered to write only an occasional row.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub idle: bool,
    /// A writer has found its table gone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub table_vanished: bool,
}

impl CanaryRun {
    /// Creates the canary of a new rollout.
    pub const fn new(is_off: bool) -> Self {
        Self {
            phase: if is_off { CanaryPhase::Off } else { CanaryPhase::Idle },
            epoch: 0,
            wrote: BTreeSet::new(),
            writers: Vec::new(),
            checks: BTreeMap::new(),
            purpose: ReadBackPurpose::None,
            rounds: 0,
            refused: BTreeMap::new(),
            idle: false,
            table_vanished: false,
        }
    }

    /// Returns whether every host that wrote has responded in the current round.
    pub fn is_round_answered(&self) -> bool {
        self.wrote.iter().all(|h| self.checks.get(h).is_some_and(|c| c.result.is_some()))
    }

    /// Returns what the last read-back round found missing.
    pub(crate) fn loss(&self) -> Option<DataLoss> {
        let mut results =
            self.checks.values().filter_map(|c| c.result.as_ref().or(c.before.as_ref()));
        let total = results.any(|result| result.lost > 0).then(|| self.total(None))?;
        Some(DataLoss { rows: total.lost, examples: total.lost_examples, acknowledged: None })
    }

    /// Sums all writers and read-backs. `live` is the current writer's latest report, which may be
    /// newer.
    pub fn total(&self, live: Option<&CanaryStatus>) -> CanaryStatus {
        let mut sum = CanaryStatus {
            state: match self.phase {
                CanaryPhase::Off => CanaryState::Off,
                CanaryPhase::Idle | CanaryPhase::Starting { .. } => CanaryState::Starting,
                CanaryPhase::Writing { .. } => CanaryState::Writing,
                CanaryPhase::Stopping { .. } => CanaryState::Moving,
                CanaryPhase::Ended => CanaryState::Ended,
            },
            host: self.phase.host().cloned(),
            ..CanaryStatus::default()
        };

        self.add_writers(&mut sum, live);
        self.add_read_backs(&mut sum);
        self.add_engines(&mut sum);
        sum
    }

    /// Adds each writer's counts to `sum`. `live` replaces the record of the current writer.
    fn add_writers(&self, sum: &mut CanaryStatus, live: Option<&CanaryStatus>) {
        let last_epoch = self.writers.last().map(|w| w.epoch);
        for writer in &self.writers {
            let is_current = Some(writer.epoch) == last_epoch && writer.epoch == self.epoch;
            let status = live.filter(|_| is_current).unwrap_or(&writer.status);
            add_writer(sum, status, is_current);
        }
        let is_current_writer_recorded = last_epoch == Some(self.epoch);
        if !is_current_writer_recorded && let Some(status) = live {
            add_writer(sum, status, true);
        }
    }

    /// Adds the results of the read-backs to `sum`, which has the writers' counts already.
    fn add_read_backs(&self, sum: &mut CanaryStatus) {
        // Until a read-back has answered, the result of its previous round (`before`) counts.
        let mut acknowledged = 0u64;
        for result in self.checks.values().filter_map(|c| c.result.as_ref().or(c.before.as_ref())) {
            acknowledged = acknowledged.saturating_add(result.acknowledged);
            sum.verified = sum.verified.saturating_add(result.verified);
            sum.lost = sum.lost.saturating_add(result.lost);
            sum.duplicates = sum.duplicates.saturating_add(result.duplicates);
            let room = 10usize.saturating_sub(sum.lost_examples.len());
            sum.lost_examples.extend(result.lost_examples.iter().take(room).cloned());
        }

        // A read-back may know of more rows than the writer's last report did.
        sum.acknowledged = sum.acknowledged.max(acknowledged);
        sum.sent = sum.sent.max(sum.acknowledged);
    }

    /// Adds the read-back results of each storage engine.
    fn add_engines(&self, sum: &mut CanaryStatus) {
        let results = self.checks.values().filter_map(|c| c.result.as_ref().or(c.before.as_ref()));
        let mut read_back = Vec::new();
        for rows in results.flat_map(|result| &result.engines) {
            let total = EngineRows::get_or_insert(&mut read_back, &rows.engine);
            total.acknowledged = total.acknowledged.saturating_add(rows.acknowledged);
            total.verified = total.verified.saturating_add(rows.verified);
            total.lost = total.lost.saturating_add(rows.lost);
            total.duplicates = total.duplicates.saturating_add(rows.duplicates);
        }

        for total in read_back {
            let rows = EngineRows::get_or_insert(&mut sum.engines, &total.engine);
            rows.acknowledged = rows.acknowledged.max(total.acknowledged);
            rows.verified = total.verified;
            rows.lost = total.lost;
            rows.duplicates = total.duplicates;
        }
    }
}

fn add_writer(sum: &mut CanaryStatus, status: &CanaryStatus, is_current: bool) {
    for writer_rows in &status.engines {
        let rows = EngineRows::get_or_insert(&mut sum.engines, &writer_rows.engine);
        rows.acknowledged = rows.acknowledged.saturating_add(writer_rows.acknowledged);
        rows.longest_gap_ms = rows.longest_gap_ms.max(writer_rows.longest_gap_ms);
        if is_current {
            rows.problem.clone_from(&writer_rows.problem);
        }
    }

    sum.sent = sum.sent.saturating_add(status.sent);
    sum.acknowledged = sum.acknowledged.saturating_add(status.acknowledged);
    sum.unknown = sum.unknown.saturating_add(status.unknown);
    sum.retries = sum.retries.saturating_add(status.retries);
    sum.longest_gap_ms = sum.longest_gap_ms.max(status.longest_gap_ms);
    sum.writer_outage_ms = sum.writer_outage_ms.max(status.writer_outage_ms);
    // Percentiles of several writers cannot be added up: the worst one is shown.
    sum.p50_ms = sum.p50_ms.max(status.p50_ms);
    sum.p99_ms = sum.p99_ms.max(status.p99_ms);

    if is_current {
        sum.problem.clone_from(&status.problem);
        if sum.state == CanaryState::Writing
            && matches!(status.state, CanaryState::Failed | CanaryState::Idle)
        {
            status.state.clone_into(&mut sum.state);
        }
    }
}
