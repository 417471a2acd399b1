//! Human-readable status of the fleet and its fleet rollouts.

use std::cmp::Ordering;

use grayfin_types::{
    ClusterId, Code,
    caveats::SkipReason,
    fleet::{
        ClusterInfo, ClusterState, ClusterStatus, FleetOverview, FleetRolloutState,
        FleetRolloutStatus, WaveState, WaveStatus, WindowStatus,
    },
    plan::CanarySpec,
    reason::Reason,
    rollout::HostPhase,
    text::{format_time_progress, pluralize},
};

use crate::{
    advice::{
        deadlines::shown_waits,
        windows::{self, closed_reason, wave_name},
    },
    fleet::eligibility::{FleetRolloutView, Reachability, ScheduleForecast},
    health,
    state::{FleetRollout, FleetRolloutMember, FleetRolloutStage, HostRun, Rollout, State},
    view::View,
};

/// Why a soak of the active fleet rollout cannot end, if there is a reason besides its time.
pub fn soak_blocker(state: &State, view: &View, now_ms: u64) -> Option<String> {
    let fleet_rollout = state.fleet.active()?;
    let is_soaking = fleet_rollout.members.values().any(|it| it.state == ClusterState::Soaking);
    FleetRolloutView::new(state, view, fleet_rollout, now_ms).soak_blocker().filter(|_| is_soaking)
}

/// The declared fleet configuration, and its current effect.
pub fn fleet_overview(state: &State, view: &View) -> FleetOverview {
    let fleet = &state.fleet;
    let now_ms = view.fleet.wall_ms;
    let mut clusters = state.hosts.clusters();
    clusters.extend(fleet.settings().into_iter().flat_map(|it| it.clusters.keys().cloned()));

    let cluster_line = |cluster: ClusterId| {
        let closed = closed_reason(state, view, &cluster, 0);
        let openings =
            view.fleet.openings.get(&cluster).filter(|_| fleet.has_time_limits(&cluster));
        let next = openings.into_iter().flat_map(|it| it.iter());
        ClusterInfo {
            labels: fleet.labels(&cluster),
            hosts: state.hosts_of(&cluster).count(),
            connected: state.hosts_of(&cluster).filter(|it| view.is_connected(&it.host)).count(),
            window: WindowStatus {
                open: closed.is_none(),
                text: closed.map_or_else(|| "open".to_owned(), |(why, _)| why.evidence),
                next: next
                    .map(|opening| opening.span)
                    .filter(|span| now_ms < span.until_ms)
                    .take(WindowStatus::NEXT_MAX)
                    .collect(),
            },
            calendar: windows::describe_calendar(fleet, &cluster),
            cluster,
        }
    };

    let declared = fleet.declared.as_ref();
    FleetOverview {
        at_ms: now_ms,
        settings: fleet.settings().cloned().unwrap_or_default(),
        applied_by: declared.map(|it| it.by.clone()).unwrap_or_default(),
        applied_ms: declared.map(|it| it.at_ms),
        freezes: fleet.freezes.iter().filter(|it| now_ms < it.until_ms).cloned().collect(),
        clusters: clusters.into_iter().map(cluster_line).collect(),
    }
}

pub fn fleet_rollout_status(
    state: &State,
    view: &View,
    fleet_rollout: &FleetRollout,
    now_ms: u64,
) -> FleetRolloutStatus {
    let fleet_view = FleetRolloutView::new(state, view, fleet_rollout, now_ms);
    let count = fleet_rollout.strategy.waves.len();
    let waves: Vec<WaveStatus> = (0..count).map(|wave| fleet_view.wave_status(wave)).collect();
    let stall = fleet_view.stall_reason();
    let started_members =
        fleet_rollout.members.iter().filter(|(_, member)| member.rollout.is_some());
    let is_overdue = state
        .unfinished_rollouts()
        .any(|it| it.is_overdue() && fleet_rollout.members.contains_key(&it.cluster));

    FleetRolloutStatus {
        id: fleet_rollout.id.clone(),
        target: fleet_rollout.target.clone(),
        strategy: fleet_rollout.strategy_name.clone(),
        by: fleet_rollout.by.clone(),
        started_ms: fleet_rollout.started_ms.saturating_add_signed(fleet_rollout.jumped_ms),
        ended_ms: fleet_rollout.ended_ms,
        at_ms: view.fleet.wall_ms,
        state: fleet_rollout.state(),
        code: stall.as_ref().map(|why| why.code),
        responsible: stall.as_ref().map(|why| why.code.responsible()),
        remedy: stall.as_ref().map(|why| why.remedy.to_string()).unwrap_or_default(),
        text: stall.map_or_else(|| fleet_view.headline(), |why| why.evidence),
        ends_ms: fleet_view.predicted_end_ms().filter(|_| !is_overdue),
        waves,
        audit_log: fleet_rollout.audit_log.clone(),
        ways_out: Vec::new(),
        health: health::worst(state, view, started_members.map(|(cluster, _)| cluster), now_ms),
    }
}

impl FleetRolloutView<'_> {
    /// What an operator has to do before the fleet rollout can continue.
    fn stall_reason(&self) -> Option<Reason> {
        let fleet_rollout = self.fleet_rollout;
        if fleet_rollout.ended_ms.is_some() {
            return None;
        }
        if let Some(why) = self.global_blocker() {
            return Some(why.clone());
        }
        if fleet_rollout.stage == FleetRolloutStage::Checking {
            return self.missing_package_reason();
        }

        let name = wave_name(fleet_rollout, fleet_rollout.wave_awaiting_approval()?);
        let text = format!("wave `{name}` waits for a person's approval");
        Some(Reason::new(Code::ApprovalMissing, name, text, "`grayfin fleet approve`"))
    }

    /// Names a cluster that delays the first wave because its package cannot be supplied
    /// automatically.
    fn missing_package_reason(&self) -> Option<Reason> {
        let lacks_package = |(cluster, member): &(&ClusterId, &FleetRolloutMember)| {
            let state = member.state;
            let outcome = &member.found;
            state == ClusterState::Waiting
                && outcome.blocked
                && !outcome.supplied
                && self.reachability(cluster) != Reachability::Unreachable
        };

        let (cluster, member) = self.fleet_rollout.members.iter().find(lacks_package)?;
        let why = member.found.reason.as_ref()?;
        let text = format!("the first wave waits for {cluster}: {}", why.evidence);
        let remedy = format!("{}; or `grayfin fleet skip {cluster}` leaves it out", why.remedy);
        Some(Reason::new(why.code, cluster.as_str(), text, remedy))
    }

    /// One line on the current activity.
    fn headline(&self) -> String {
        let fleet_rollout = self.fleet_rollout;
        let members = || fleet_rollout.members.values();
        let count = |state| members().filter(|it| it.state == state).count();
        let soaking = count(ClusterState::Soaking);
        let upgraded = count(ClusterState::Succeeded).saturating_add(soaking);
        let total = pluralize(members().count(), "cluster");

        match (fleet_rollout.state(), fleet_rollout.stage) {
            (FleetRolloutState::Succeeded, _) => {
                format!("done: {total} on {}", fleet_rollout.target)
            }
            (FleetRolloutState::Incomplete, _) => {
                format!(
                    "ended: {upgraded} of {total} on {}, the others were left out or failed",
                    fleet_rollout.target
                )
            }
            (FleetRolloutState::Stopped, _) => {
                format!(
                    "stopped: {upgraded} of {total} on {}; rollouts that had begun are paused",
                    fleet_rollout.target
                )
            }
            (_, FleetRolloutStage::Checking) => {
                let checked = members().filter(|it| it.found.supplied).count();
                format!("every cluster is checked before the first wave: {checked} of {total}")
            }
            (_, FleetRolloutStage::Soaking { wave }) => {
                let (since_ms, soak_ms) = fleet_rollout.soak_period(wave);
                let elapsed_ms = self.wall_ms().saturating_sub(since_ms);
                let name = wave_name(fleet_rollout, wave);
                let progress = format_time_progress(elapsed_ms, soak_ms);
                format!(
                    "wave `{name}` is done and watched: {progress}{}",
                    self.soak_blocker_suffix()
                )
            }
            (_, FleetRolloutStage::Wave { .. }) if soaking > 0 && upgraded == members().count() => {
                let down = self.soak_blocker_suffix();
                format!("{total} on {}; {soaking} still watched{down}", fleet_rollout.target)
            }
            (_, FleetRolloutStage::Wave { wave }) => {
                let name = wave_name(fleet_rollout, wave);
                let running = count(ClusterState::Running);
                format!(
                    "wave `{name}`: {running} under way; {upgraded} of {total} on {}",
                    fleet_rollout.target
                )
            }
            (_, FleetRolloutStage::Finished) => "ended".to_owned(),
        }
    }

    fn soak_blocker_suffix(&self) -> String {
        self.soak_blocker().map(|why| format!("; {why}")).unwrap_or_default()
    }

    /// Names a node or a cluster that keeps the soak from ending.
    fn soak_blocker(&self) -> Option<String> {
        if let Some((cluster, (node, _))) = self.view.fleet.down.first_key_value() {
            let key = (cluster.clone(), node.clone());
            return Some(match self.soak_failure(cluster, node) {
                Some(fault) => format!("in {cluster}, {fault}"),
                None if self.view.fleet.full_volume_exits.contains(&key) => {
                    format!(
                        "`{node}` of `{cluster}` does not run, and a volume of its host was full"
                    )
                }
                None => format!("`{node}` of `{cluster}` does not run"),
            });
        }

        let is_unchecked = |(cluster, member): &(&ClusterId, &FleetRolloutMember)| {
            let end_ms = self.fleet_rollout.own_soak_end_ms(member);
            member.state == ClusterState::Soaking
                && end_ms <= self.wall_ms()
                && !self.has_passed_check(cluster, end_ms)
        };
        let (cluster, _) = self.fleet_rollout.members.iter().find(is_unchecked)?;
        Some(format!("not every node of {cluster} has answered a query yet"))
    }

    /// Why the nodes of a cluster are not queried in its wave's soak.
    fn why_unchecked(&self, cluster: &ClusterId) -> Option<SkipReason> {
        if self.fleet_rollout.options.canary == CanarySpec::Off {
            return Some(SkipReason::CanaryOff);
        }
        self.view.fleet.soak_checks.get(cluster)?.not_checked
    }

    fn predicted_end_ms(&self) -> Option<u64> {
        if self.fleet_rollout.ended_ms.is_some() || self.global_blocker().is_some() {
            return None;
        }

        let remaining = self.fleet_rollout.members.iter().filter(|(_, it)| !it.is_settled());
        let remaining = remaining.map(|(cluster, member)| {
            let hosts_ms = &member.found.hosts_ms;
            let (upgraded, _) = self.host_counts(member);
            let hosts_done = upgraded.min(hosts_ms.len());
            (cluster, member.wave, hosts_ms.get(hosts_done..).unwrap_or_default())
        });

        let soak_end_ms = match self.fleet_rollout.stage {
            FleetRolloutStage::Soaking { wave } => self.fleet_rollout.wave_soak_end_ms(wave),
            FleetRolloutStage::Checking
            | FleetRolloutStage::Wave { .. }
            | FleetRolloutStage::Finished => 0,
        };

        let FleetRollout { strategy, options, .. } = self.fleet_rollout;
        let from_ms = self.wall_ms().max(soak_end_ms);
        let forecast =
            ScheduleForecast::new(self.state, self.view, (strategy, options), remaining, from_ms);
        let ends: Option<Vec<u64>> = forecast.times.values().map(|times| times.ends_ms).collect();
        ends?.into_iter().max()
    }

    /// Returns how many hosts run the target, and how many there are.
    fn host_counts(&self, member: &FleetRolloutMember) -> (usize, usize) {
        let rollout = member.rollout.as_ref().and_then(|id| self.state.rollouts.get(id));
        let Some(rollout) = rollout else {
            // The cluster has had no rollout, or its rollout has been evicted.
            let total = member.found.hosts_ms.len();
            let is_upgraded = member.is_settled() && member.skipped.is_none();
            return (if is_upgraded { total } else { 0 }, total);
        };

        // A later rollout may have replaced the target.
        let successor = crate::advice::rollback::successor(self.state, rollout);
        let has_target = |run: &&HostRun| match successor {
            Some(successor) => successor.installed_version(&run.host) == Some(&rollout.plan.target),
            None => run.phase() == HostPhase::Done,
        };
        let included_runs = || rollout.hosts.iter().filter(|run| run.phase() != HostPhase::Skipped);
        (included_runs().filter(has_target).count(), included_runs().count())
    }

    fn wave_status(&self, wave: usize) -> WaveStatus {
        let fleet_rollout = self.fleet_rollout;
        let queued_text = if self.free_slots(wave) > 0 {
            "its turn is next"
        } else {
            "others of its wave come first"
        };
        let clusters: Vec<ClusterStatus> = fleet_rollout
            .wave_members(wave)
            .map(|(cluster, it)| self.cluster_status(cluster, it, queued_text))
            .collect();
        let settled_count =
            fleet_rollout.wave_members(wave).filter(|(_, it)| it.is_settled()).count();

        let state = self.wave_state(wave);
        let text = format!("{settled_count} of {} done", pluralize(clusters.len(), "cluster"));
        WaveStatus { name: wave_name(fleet_rollout, wave), state, text, clusters }
    }

    fn wave_state(&self, wave: usize) -> WaveState {
        let stage = self.fleet_rollout.stage;
        let current_wave = match stage {
            FleetRolloutStage::Checking => return WaveState::Pending,
            FleetRolloutStage::Finished => return WaveState::Finished,
            FleetRolloutStage::Wave { wave } | FleetRolloutStage::Soaking { wave } => wave,
        };
        let is_soaking = matches!(stage, FleetRolloutStage::Soaking { .. });
        match wave.cmp(&current_wave) {
            Ordering::Less => WaveState::Finished,
            Ordering::Equal if is_soaking => WaveState::Soaking,
            Ordering::Equal if self.fleet_rollout.is_approved(wave) => WaveState::Running,
            Ordering::Equal => WaveState::Approval,
            Ordering::Greater => WaveState::Pending,
        }
    }

    /// How to go on with a cluster whose rollout was aborted.
    fn remedy_after_abort(&self, cluster: &ClusterId, rollout: Option<&Rollout>) -> String {
        let target = &self.fleet_rollout.target;
        if self.state.has_failed_hosts(cluster) {
            format!("`{}`", grayfin_types::ways_out::repair_command(cluster))
        } else if self.fleet_rollout.ended_ms.is_some() {
            let request = match rollout {
                Some(rollout) => crate::advice::operator_actions::next_request(self.state, rollout),
                None => self.fleet_rollout.options.plan_request(cluster, target, ""),
            };
            format!("`{}`", request.start_command())
        } else if self.state.newest_blocking_failure(cluster, target).is_some() {
            crate::gates::failures::fleet_remedy(cluster)
        } else {
            format!("`grayfin fleet retry {cluster}`, or `grayfin fleet skip {cluster}`")
        }
    }

    /// `queued_text` is the text for a cluster that only waits for others of its wave.
    fn cluster_status(
        &self,
        cluster: &ClusterId,
        member: &FleetRolloutMember,
        queued_text: &str,
    ) -> ClusterStatus {
        let (hosts_done, hosts) = self.host_counts(member);
        let target = &self.fleet_rollout.target;
        let progress = || format!("{hosts_done} of {} on {target}", pluralize(hosts, "host"));

        let is_waiting =
            member.state == ClusterState::Waiting && self.fleet_rollout.ended_ms.is_none();
        let blocker = if is_waiting { self.blocker(cluster, member) } else { None };
        let blocker = blocker.and_then(|it| self.describe(cluster, member, it));
        let until_ms = blocker.as_ref().and_then(|(_, until_ms)| *until_ms);

        let rollout = member.rollout.as_ref().and_then(|id| self.state.rollouts.get(id));
        let responsible_for = |why: &Reason| {
            let who = why.code.responsible();
            if rollout.is_some_and(|it| it.is_overdue()) { who.or_operator() } else { who }
        };

        // A cluster that failed without a recorded reason had its rollout aborted.
        let abort_reason = || {
            let text = format!("its rollout was aborted; {}", progress());
            let remedy = self.remedy_after_abort(cluster, rollout);
            Reason::new(Code::Aborted, cluster.as_str(), text, remedy)
        };

        let first_wait = || {
            let rollout = rollout?;
            shown_waits(self.state, rollout, rollout.waiting.clone()).into_iter().next()
        };
        let reason = blocker
            .map(|(why, _)| why)
            .or_else(first_wait)
            .or_else(|| member.found.reason.clone())
            .or_else(|| (member.state == ClusterState::Failed).then(abort_reason));

        let text = if member.state == ClusterState::Skipped
            && let Some(who) = &member.skipped
        {
            format!("left out by {who}")
        } else if member.state == ClusterState::Soaking
            && let Some(why) = self.why_unchecked(cluster)
        {
            format!(
                "every node runs {target}; queries are not checked: {why}",
                why = why.describe()
            )
        } else if matches!(member.state, ClusterState::Succeeded | ClusterState::Soaking) {
            format!("every node runs {target}")
        } else {
            let is_running = member.state == ClusterState::Running;
            match &reason {
                Some(why) if is_running => format!("{}; {}", progress(), why.evidence),
                Some(why) => why.evidence.clone(),
                None if is_running => progress(),
                None if is_waiting => queued_text.to_owned(),
                None => "it was not begun".to_owned(),
            }
        };

        let hosts_ms = &member.found.hosts_ms;
        let predicted_ms = hosts_ms.iter().copied().fold(0, u64::saturating_add);
        ClusterStatus {
            cluster: cluster.clone(),
            state: member.state,
            text,
            code: reason.as_ref().map(|why| why.code),
            responsible: reason.as_ref().map(responsible_for),
            remedy: reason.map(|why| why.remedy.into()).unwrap_or_default(),
            until_ms,
            rollout: member.rollout.clone(),
            hosts_done,
            hosts,
            started_ms: member.started_ms,
            ended_ms: member.ended_ms,
            predicted_ms: (!hosts_ms.is_empty()).then_some(predicted_ms),
            took_ms: member.took_ms,
        }
    }
}
