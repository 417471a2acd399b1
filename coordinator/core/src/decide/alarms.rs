//! Raises and ends the alarms of the clusters for which Grayfin is on duty. An alarm is urgency
//! that has lasted: only the timers are here. Silence counts too (S9).

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{ClusterId, Code, health::HealthLevel, reason::Reason, rule::rule_enforced};

use crate::{
    decide::REASONS_MAX,
    gates::evidence::standing::is_watched,
    health::{
        self, Concern, Health,
        clients::{ClientFailure, ClientFault, ProbeState, ServingNode},
        losses::{LossReview, is_healthy},
    },
    state::{
        State,
        alarms::{Alarm, FailingNodes},
        commands::{Cmd, NotificationAction},
    },
    view::{
        View,
        cluster::longest_election_ms,
        timers::{Duty, NodeTimer},
    },
};

/// Outlasts an election (16 s) and the restart of a host agent. Facts turn stale after 15 s, so an
/// alarm takes less than a minute.
const GRACE_MS: u64 = 30_000;

/// A heavy query may slow a node down for a minute, and its probes show that somewhat longer.
const SLOW_GRACE_MS: u64 = 120_000;

/// How long it takes until the end of an election is seen, at a site whose elections take longer.
const ELECTION_LAG_MS: u64 = 14_000;

/// A new leader gives its host agents this long to connect. Ten thousand take half of it.
const RECONNECT_MS: u64 = 60_000;

/// An alarm ends after this long without its cause, so that a flapping node is notified once.
/// So does the timer of a node.
const RECOVERY_MS: u64 = 60_000;

impl View {
    /// Updates the set of unhealthy clusters, and each watched cluster's `Duty`: the timers that
    /// decide whether it has an alarm.
    pub(super) fn track_alarms(&mut self, state: &State, now_ms: u64) {
        self.first_tick_ms.get_or_insert(now_ms);
        let on_duty = state.clusters_on_duty();
        let mut clusters = BTreeSet::from_iter(state.unfinished_rollouts().map(|it| &it.cluster));
        clusters
            .extend(on_duty.iter().copied().chain(state.alarms.keys()).chain(self.duties.keys()));
        clusters.extend(state.failing_nodes.keys());

        let mut duties = BTreeMap::new();
        let mut unhealthy = BTreeSet::new();
        for cluster in clusters {
            let health = health::of(state, self, cluster, now_ms);
            if health.level != HealthLevel::Serves {
                unhealthy.insert(cluster.clone());
            }
            let has_work = on_duty.contains(cluster);
            let needs_duty = has_work || state.alarms.contains_key(cluster);
            let mut duty = match self.duties.get(cluster) {
                Some(duty) => duty.clone(),
                None if needs_duty || state.failing_nodes.contains_key(cluster) => Duty::default(),
                None => continue,
            };

            duty.update(
                &LossReview { state, view: self, cluster, health: &health, now_ms },
                has_work,
            );
            // Trouble prolongs the duty, or an outage that begins just before a rollout ends would
            // raise no alarm. So does a fault that may come back.
            let is_in_doubt = |row: &ServingNode<'_>| {
                matches!(row.queries, ProbeState::Suspect | ProbeState::WorksAgain)
            };
            let may_relapse =
                !duty.faulty_nodes.is_empty() || health.clients.nodes.iter().any(is_in_doubt);
            if needs_duty || duty.has_trouble || may_relapse {
                duties.insert(cluster.clone(), duty);
            }
        }
        self.duties = duties;
        self.unhealthy = unhealthy;
    }
}

impl NodeTimer {
    /// Counts the episodes of a node's failure, and notes when it has come back. Enough
    /// failures for an alarm show that even if the probes have forgotten the earlier ones.
    fn track_relapse(&mut self, failure: Option<ClientFailure>, now_ms: u64) {
        let seen = failure.filter(|it| !it.evidence.is_remembered && it.fault != ClientFault::Slow);
        self.episodes = self.episodes.saturating_add(u32::from(seen.is_some() && !self.is_failing));
        self.is_failing = seen.is_some();

        let Some(ClientFailure { fault, evidence, .. }) = seen.filter(|it| it.evidence.is_current)
        else {
            return;
        };
        let is_serious = matches!(fault, ClientFault::Hang { .. }) || self.failed_ms >= GRACE_MS;
        if (self.episodes > 1 && is_serious)
            || evidence.intermittent_ms > 0
            || self.remembered_fault(now_ms).is_some()
        {
            self.relapse = Some((fault, now_ms));
        }
    }
}

impl Duty {
    /// Advances the timers, and sets `self.alarm` to the alarm that the cluster should have now.
    fn update(&mut self, review: &LossReview<'_>, has_work: bool) {
        let LossReview { state, cluster, health, now_ms, .. } = *review;
        let stored_alarm = state.alarms.get(cluster);
        let concerns = review.concerns(true);
        // A canary that has fallen silent does not show that writes work again.
        let unproven = state.alarm_reasons(cluster).iter().find(|why| health.lacks_probes_for(why));
        if is_duty_over(review, has_work, &concerns, unproven.is_some()) {
            *self = Self::default();
            return;
        }
        self.remember(review);

        let may_not_serve = health.level.may_not_serve() || unproven.is_some();
        let has_trouble = may_not_serve || !concerns.is_empty();
        self.has_trouble = has_trouble;
        let grace_ms = GRACE_MS.max(self.election_ms.saturating_add(ELECTION_LAG_MS));
        let has_cluster_trouble = may_not_serve || concerns.iter().any(|it| it.node.is_none());
        let failed_before_exit_ms =
            self.time_faulty_nodes(health, state.alarm_reasons(cluster), now_ms);
        self.trouble.backdate(failed_before_exit_ms, now_ms);
        let has_trouble_lasted = self.trouble.update(has_cluster_trouble, now_ms) >= grace_ms;
        let has_outage_lasted = self.outage.update(may_not_serve, now_ms) >= grace_ms;
        let is_outage_seen =
            self.seen_outage.update(health.level == HealthLevel::Outage, now_ms) >= grace_ms;
        let has_recovered = self.calm.update(!has_trouble, now_ms) >= RECOVERY_MS;
        let serves_again = self.serving.update(!may_not_serve, now_ms) >= RECOVERY_MS;

        let awaits_agents = awaits_reconnecting_agents(review);
        let is_critical = concerns.iter().any(|it| it.is_critical);
        // A new leader keeps the stored alarm: hosts whose agents have not reconnected yet would
        // look lost.
        if awaits_agents && !is_critical {
            self.alarm = stored_alarm.cloned();
            return;
        }

        let has_fault_lasted = concerns.iter().any(|it| self.has_fault_lasted(it));
        let is_first =
            (has_trouble_lasted || has_fault_lasted) && state.alarm_reasons(cluster).is_empty();
        let mut alarm = Alarm { reasons: Vec::new(), ..stored_alarm.cloned().unwrap_or_default() };
        let is_outage_due = |is_lasting: bool| {
            alarm.is_outage || has_outage_lasted || is_first || (is_lasting && is_critical)
        };
        if health.symptom.as_ref().is_some_and(|it| is_outage_due(it.is_lasting)) {
            add_outage(&mut alarm, health, is_outage_seen);
        }

        alarm.reasons.extend(unproven.cloned());
        self.add_due_concerns(&mut alarm, concerns, has_trouble_lasted, is_first, now_ms);
        // The operator knows of the isolated host, and was told that it can wait.
        if state.isolations(cluster).next().is_some() {
            let losses = alarm.reasons.iter().filter(|why| why.code == Code::NodeLost);
            alarm.lost_beside_isolation.extend(losses.map(|why| why.subject.clone()));
        }
        if serves_again && !alarm.reasons.is_empty() {
            alarm.is_outage = false;
        }

        let is_open = !alarm.reasons.is_empty() || (stored_alarm.is_some() && !has_recovered);
        self.alarm = (is_open && rule_enforced("alarm-raised")).then_some(alarm);
    }

    /// Adds the time since the last tick to each node whose probes have failed throughout. Returns
    /// the time of a node that has failed until it exited: its exit gets no new grace.
    fn time_faulty_nodes(
        &mut self,
        health: &Health<'_>,
        alarm_reasons: &[Reason],
        now_ms: u64,
    ) -> u64 {
        let mut previous = std::mem::take(&mut self.faulty_nodes);
        for row in &health.clients.nodes {
            let pid = row.node.pid();
            let is_kept = |it: &NodeTimer| {
                it.pid.zip(pid).is_none_or(|(earlier, current)| earlier == current)
                    && now_ms.saturating_sub(it.faulty_ms) < RECOVERY_MS
            };
            let timer = previous.remove(row.alias()).filter(is_kept);
            let failure = row.failure.filter(|it| !it.is_excused);
            // A coordinator that has led before may have seen it fail.
            let has_alarm = alarm_reasons
                .iter()
                .any(|why| why.code == Code::ClientsAffected && why.is_about(row.alias()));
            let earlier = NodeTimer { episodes: 1, failed_ms: GRACE_MS, ..NodeTimer::default() };
            let new_timer = if has_alarm { earlier } else { NodeTimer::default() };
            let Some(mut timer) = timer.or_else(|| failure.map(|_| new_timer)) else { continue };
            timer.track_relapse(failure, now_ms);

            // An election hides slowness. Its time counts if the node is still slow afterwards.
            if failure.is_none() && timer.is_slow && health.clients.has_had_election {
                self.faulty_nodes.insert(row.alias().clone(), timer);
                continue;
            }
            let is_slow = failure.is_some_and(|it| it.fault == ClientFault::Slow);
            if std::mem::replace(&mut timer.is_slow, is_slow) && !is_slow {
                timer.counted_ms = None;
            }

            let elapsed_ms =
                timer.counted_ms.take().map_or(0, |at_ms| now_ms.saturating_sub(at_ms));
            if let Some(ClientFailure { evidence, .. }) = failure {
                (timer.pid, timer.faulty_ms) = (pid.or(timer.pid), now_ms);
                if evidence.is_current {
                    let total_ms = if is_slow { &mut timer.slow_ms } else { &mut timer.failed_ms };
                    *total_ms = total_ms.saturating_add(elapsed_ms);
                    timer.counted_ms = Some(now_ms);
                }
                // The probes have seen more: between two ticks, and before a failover.
                timer.failed_ms = timer.failed_ms.max(evidence.intermittent_ms);
                timer.slow_ms = timer.slow_ms.max(evidence.slow_ms);
            }
            self.faulty_nodes.insert(row.alias().clone(), timer);
        }
        let exited = previous.values().filter(|it| it.counted_ms.is_some());
        exited.map(|it| it.failed_ms).max().unwrap_or(0)
    }

    fn has_fault_lasted(&self, concern: &Concern<'_>) -> bool {
        let timer = concern.node.and_then(|node| self.faulty_nodes.get(node));
        timer.is_some_and(|it| it.failed_ms >= GRACE_MS || it.slow_ms >= SLOW_GRACE_MS)
    }

    /// Adds to the alarm the concerns that are critical or have lasted, or all if the alarm is new.
    /// A host that begins to fail while an alarm is open gets its own grace period.
    fn add_due_concerns(
        &mut self,
        alarm: &mut Alarm,
        concerns: Vec<Concern<'_>>,
        has_trouble_lasted: bool,
        is_first: bool,
        now_ms: u64,
    ) {
        self.troubled_hosts.retain(|host, _| concerns.iter().any(|it| it.host == Some(host)));
        for concern in concerns.into_iter().take(REASONS_MAX) {
            let has_lasted = match concern.host {
                host if concern.node.is_some() => {
                    self.has_fault_lasted(&concern)
                        || host.is_some_and(|it| alarm.hosts.contains(it))
                }
                Some(host) => {
                    let timer = self.troubled_hosts.entry(host.clone()).or_default();
                    timer.update(true, now_ms) >= GRACE_MS || alarm.hosts.contains(host)
                }
                None => has_trouble_lasted,
            };
            if has_lasted || is_first || concern.is_critical {
                alarm.hosts.extend(concern.host.cloned());
                alarm.reasons.push(concern.reason);
            }
        }
    }

    /// Keeps what nobody tells once it matters: a host's planned reboot, how long an election
    /// takes, and which nodes have failed their probes.
    fn remember(&mut self, LossReview { view, health, now_ms, .. }: &LossReview<'_>) {
        let facts = &health.facts;
        // A new leader knows no node before its host agents have reported.
        if facts.hosts.values().any(Option::is_some) {
            self.failing_nodes = Some(health.clients.to_remember.clone());
        }
        self.announced_ms.retain(|host, at_ms| {
            !facts.is_up(host) && now_ms.saturating_sub(*at_ms) < view.limits.wait_ms
        });
        for host in facts.hosts.values().flatten().filter(|it| it.announces_shutdown()) {
            self.announced_ms.insert(host.host.clone(), *now_ms);
        }
        if let Some(tick) = facts.observed.and_then(|it| it.election_tick.known()) {
            self.election_ms = longest_election_ms(*tick);
        }
    }
}

/// Whether an alarm ends at once, although nothing has recovered: its hosts are given up, or
/// nothing will show the end of its cause.
fn is_duty_over(
    review: &LossReview<'_>,
    has_work: bool,
    concerns: &[Concern<'_>],
    is_unproven: bool,
) -> bool {
    let LossReview { state, view, cluster, health, .. } = *review;
    // Muting hosts does not end the alarm of a visible outage, nor that of a node which runs.
    let is_given_up = !has_work
        && !may_be_in_outage(health.level, state.alarms.get(cluster))
        && health.clients.urgent_faults().next().is_none()
        && review.are_all_given_up();

    let has_watch_ended =
        state.alarm_reasons(cluster).iter().any(|it| it.code == Code::WorkloadFails)
            && state.latest_rollout(cluster).is_some_and(|it| !is_watched(view, it))
            && !health.level.may_not_serve();
    let is_unwatched = (is_unproven || has_watch_ended)
        && concerns.is_empty()
        && state.active_rollout(cluster).is_none();
    is_given_up || is_unwatched
}

/// Whether the cluster has an outage, or is still degraded after one.
fn may_be_in_outage(level: HealthLevel, stored_alarm: Option<&Alarm>) -> bool {
    let had_outage = stored_alarm.is_some_and(|it| it.is_outage);
    level == HealthLevel::Outage || (level == HealthLevel::Degraded && had_outage)
}

/// Whether a new leader sees no outage, and has yet to hear from some of the host agents.
fn awaits_reconnecting_agents(review: &LossReview<'_>) -> bool {
    let LossReview { view, health, now_ms, .. } = *review;
    let is_new_leader =
        view.first_tick_ms.is_some_and(|it| now_ms.saturating_sub(it) < RECONNECT_MS);
    is_new_leader
        && health.level != HealthLevel::Outage
        && health.facts.hosts.values().any(Option::is_none)
}

/// Marks an alarm as an outage, and adds the symptom to its reasons.
fn add_outage(alarm: &mut Alarm, health: &Health<'_>, is_outage_seen: bool) {
    let Some(symptom) = &health.symptom else { return };
    alarm.reasons.push(Reason::new(
        Code::PossibleOutage,
        symptom.subject,
        &symptom.evidence,
        symptom.remedy,
    ));
    // An alarm is blind if it comes from missing facts, and no outage was seen since.
    alarm.is_blind = if alarm.is_outage {
        alarm.is_blind && !is_outage_seen
    } else {
        health.level == HealthLevel::Unknown && !symptom.is_lasting
    };
    alarm.is_outage = true;
}

/// Evidence, with its changing errors and examples, is ignored. A remedy is not: it may be typed.
fn are_alike(first: &Alarm, second: &Alarm) -> bool {
    let is_same =
        |(a, b): (&Reason, &Reason)| *a == Reason { evidence: a.evidence.clone(), ..b.clone() };
    first.is_outage == second.is_outage
        && first.is_blind == second.is_blind
        && first.reasons.len() == second.reasons.len()
        && first.reasons.iter().zip(&second.reasons).all(is_same)
}

/// Returns the commands that record changed alarms and failing nodes, and unmute hosts that are
/// healthy or were locked again.
pub(super) fn drive(state: &State, view: &View, now_ms: u64) -> Vec<Cmd> {
    let mut actions = Vec::new();
    for (cluster, duty) in &view.duties {
        if !is_recorded(state, cluster, duty.alarm.as_ref()) {
            actions.push(NotificationAction::Alarm {
                cluster: cluster.clone(),
                alarm: duty.alarm.clone(),
            });
        }
    }

    actions.extend(failing_node_changes(state, view));

    for (cluster, hosts) in &state.muted_hosts {
        for (host, mute) in hosts {
            let is_locked_anew =
                state.lock_in_force(host).is_some_and(|lock| lock.token > mute.token);
            if is_locked_anew || is_healthy(state, view, cluster, host, now_ms) {
                actions.push(NotificationAction::Unmute {
                    cluster: cluster.clone(),
                    host: host.clone(),
                });
            }
        }
    }
    actions.into_iter().map(Cmd::Notification).collect()
}

/// The failing nodes of a cluster are forgotten when the duty ends.
fn failing_node_changes(state: &State, view: &View) -> Vec<NotificationAction> {
    let none = FailingNodes::default();
    let clusters = BTreeSet::from_iter(view.duties.keys().chain(state.failing_nodes.keys()));
    let change = |cluster: &ClusterId| {
        let nodes = match view.duties.get(cluster) {
            Some(duty) => duty.failing_nodes.as_ref()?,
            None => &none,
        };
        (state.failing_nodes.get(cluster).unwrap_or(&none) != nodes).then(|| {
            NotificationAction::FailingNodes { cluster: cluster.clone(), nodes: nodes.clone() }
        })
    };
    clusters.into_iter().filter_map(change).collect()
}

fn is_recorded(state: &State, cluster: &ClusterId, alarm: Option<&Alarm>) -> bool {
    match (state.alarms.get(cluster), alarm) {
        (Some(stored), Some(alarm)) => are_alike(stored, alarm),
        (stored, alarm) => stored == alarm,
    }
}
