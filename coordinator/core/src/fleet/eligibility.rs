//! Whether a cluster of a fleet rollout may start, and when it is predicted to.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    ClusterId, Code, DdbVersion, Remedy,
    fleet::{ClusterPlan, ClusterState, FleetPlan, Readiness, RolloutOptions, Strategy, WavePlan},
    plan::REPAIR_WINDOW,
    reason::{Reason, Responsible},
    text::pluralize,
    windows::Span,
};

use crate::{
    advice::windows::{
        self, WindowFit, closed_reason, first_fit, fleet_hold_reason, next_opening,
        partner_busy_reason, status_command, wave_failure_reason, wave_name, with_margin,
    },
    fleet::Waves,
    gates::{Gate, failures::failure_notes, software::proofs},
    state::{
        FleetRollout, FleetRolloutMember, FleetRolloutStage, HostRun, State, fleet::CheckOutcome,
    },
    view::View,
};

/// A cluster whose host agents have been disconnected this long is offline, and is not waited for.
/// Until then they may reconnect.
const AWAY_AFTER_MS: u64 = 300_000;

/// Whether a cluster's host agents are connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reachability {
    /// Every host agent is connected.
    Reachable,
    /// A host agent was connected recently, or may still connect.
    Unsure,
    /// A host agent has been disconnected for a while, or the cluster has none any more.
    Unreachable,
}

/// Why a cluster of a fleet rollout cannot start yet. [`FleetRolloutView::describe`] renders it on
/// demand: decisions need no text, and there are hundreds of clusters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Blocker<'a> {
    /// Some of its host agents are not connected.
    Disconnected,
    /// Its last check found this, and the next one is not due.
    Found(&'a Reason),
    /// This blocks every cluster.
    All(&'a Reason),
    /// Every cluster is checked first.
    Checks,
    /// This wave comes first.
    Wave(usize),
    /// An operator has to approve its wave.
    Approval,
    /// It has a rollout outside the fleet rollout.
    Busy,
    /// This partner is being upgraded, or has a host that may be down.
    Partner(&'a ClusterId),
    /// No window is open in which its next host fits.
    Closed,
}

/// A fleet rollout, with the state and view that decide which clusters are eligible.
pub(crate) struct FleetRolloutView<'a> {
    pub(super) state: &'a State,
    pub(super) view: &'a View,
    pub(super) fleet_rollout: &'a FleetRollout,
    pub(super) now_ms: u64,
    /// Clusters with an unfinished rollout.
    pub(super) busy: BTreeSet<&'a ClusterId>,
    /// Clusters with a host agent that is not connected.
    disconnected: BTreeMap<&'a ClusterId, Reachability>,
    /// The reason that blocks every cluster, if any.
    global_blocker: Option<Reason>,
}

impl<'a> FleetRolloutView<'a> {
    pub(crate) fn new(
        state: &'a State,
        view: &'a View,
        fleet_rollout: &'a FleetRollout,
        now_ms: u64,
    ) -> Self {
        let busy = state.unfinished_rollouts().map(|rollout| &rollout.cluster).collect();
        let disconnected = disconnected_clusters(state, view, now_ms);
        let global_blocker =
            fleet_hold_reason(state, fleet_rollout).or_else(|| wave_failure_reason(fleet_rollout));
        Self { state, view, fleet_rollout, now_ms, busy, disconnected, global_blocker }
    }

    pub(crate) const fn wall_ms(&self) -> u64 {
        self.view.fleet.wall_ms
    }

    pub(super) fn reachability(&self, cluster: &ClusterId) -> Reachability {
        if self.view.fleet.since_ms.is_none() {
            return Reachability::Unsure;
        }
        if self.state.hosts_of(cluster).next().is_none() {
            return Reachability::Unreachable;
        }
        self.disconnected.get(cluster).copied().unwrap_or(Reachability::Reachable)
    }

    /// Whether a cluster went offline between two of its hosts. Its rollout resumes automatically
    /// when the host agents reconnect, and is not waited for until then. The state of a host
    /// that is locked is unknown, so such a cluster counts as in progress.
    pub(super) fn is_cut_off(&self, cluster: &ClusterId, member: &FleetRolloutMember) -> bool {
        let rollout = member.rollout.as_ref().and_then(|id| self.state.rollouts.get(id));
        let Some(rollout) = rollout.filter(|_| member.state == ClusterState::Running) else {
            return false;
        };
        let lacks_facts = |why: &Reason| {
            matches!(why.code, Code::AgentMissing | Code::FactStale | Code::FactUnknown)
        };
        // While a command is applied there is no view, so the state alone must suffice.
        let has_no_view = self.view.fleet.since_ms.is_none();
        rollout.waiting.iter().any(lacks_facts)
            && !rollout.hosts.iter().any(HostRun::is_current)
            && (has_no_view || self.reachability(cluster) == Reachability::Unreachable)
    }

    /// Returns the partner that is being upgraded, or was left with a host that may be down.
    fn busy_partner(&self, cluster: &ClusterId) -> Option<&'a ClusterId> {
        let mut partners = self.state.fleet.partners(cluster);
        partners.find(|it| self.busy.contains(it) || self.state.is_partner_down(cluster, it))
    }

    /// How many more clusters of a wave may begin now.
    pub(super) fn free_slots(&self, wave: usize) -> usize {
        let concurrency =
            self.fleet_rollout.planned_wave(wave).map_or(1, |planned| planned.concurrency);
        let running = self.fleet_rollout.wave_members(wave).filter(|(cluster, member)| {
            member.state == ClusterState::Running && !self.is_cut_off(cluster, member)
        });
        usize::try_from(concurrency).unwrap_or(usize::MAX).saturating_sub(running.count())
    }

    /// The reason that blocks every cluster of the fleet rollout.
    pub(super) const fn global_blocker(&self) -> Option<&Reason> {
        self.global_blocker.as_ref()
    }

    /// The same for one cluster. A left-down host does not wait for a wave's other clusters: they
    /// may be waiting for it.
    pub(super) fn blocker_of_all(&self, is_repair: bool) -> Option<&Reason> {
        let is_held = self.fleet_rollout.paused || self.fleet_rollout.version_failure.is_some();
        self.global_blocker().filter(|_| is_held || !is_repair)
    }

    /// Why a waiting cluster cannot start; `None` if it can, given a free slot in its wave.
    pub(crate) fn blocker<'s>(
        &'s self,
        cluster: &ClusterId,
        member: &'s FleetRolloutMember,
    ) -> Option<Blocker<'s>> {
        if self.reachability(cluster) != Reachability::Reachable {
            return Some(Blocker::Disconnected);
        }
        // The reason from the last preflight applies until the next preflight is due.
        if let Some(why) = &member.found.reason
            && self.wall_ms() < member.next_check_ms
        {
            return Some(Blocker::Found(why));
        }
        let is_left_down = self.state.failed_hosts(cluster).any(|it| it.left_down.is_some());
        if let Some(why) = self.blocker_of_all(is_left_down) {
            return Some(Blocker::All(why));
        }

        match self.fleet_rollout.stage {
            FleetRolloutStage::Checking => return Some(Blocker::Checks),
            FleetRolloutStage::Wave { wave } | FleetRolloutStage::Soaking { wave }
                if wave < member.wave =>
            {
                return Some(Blocker::Wave(wave));
            }
            FleetRolloutStage::Wave { .. }
            | FleetRolloutStage::Soaking { .. }
            | FleetRolloutStage::Finished => {}
        }
        if !self.fleet_rollout.is_approved(member.wave) {
            return Some(Blocker::Approval);
        }

        if self.busy.contains(cluster) {
            return Some(Blocker::Busy);
        }
        if let Some(partner) = self.busy_partner(cluster) {
            return Some(Blocker::Partner(partner));
        }

        self.must_await_window(cluster, member).then_some(Blocker::Closed)
    }

    /// Whether a cluster's rollout may not begin before its next maintenance window.
    fn must_await_window(&self, cluster: &ClusterId, member: &FleetRolloutMember) -> bool {
        let terms = &self.fleet_rollout.options;
        let repairs_now = terms.overrides.iter().any(|(name, _)| name == REPAIR_WINDOW)
            && self.state.has_failed_hosts(cluster);
        if ignores_windows(terms) || repairs_now {
            return false;
        }

        let host_ms = next_host_ms(member);
        let is_open = next_opening(self.state, self.view, cluster, host_ms) == Some(WindowFit::Now);
        // If the clocks disagree, the rollout may begin anyway. It stops no host, and notifies
        // operators of why it waits.
        !is_open && windows::clock_reason(self.state, self.view, cluster, host_ms).is_none()
    }

    /// Renders the result of [`Self::blocker`] as a reason, with the time until which it applies,
    /// if known.
    pub(super) fn describe(
        &self,
        cluster: &ClusterId,
        member: &FleetRolloutMember,
        blocker: Blocker<'_>,
    ) -> Option<(Reason, Option<u64>)> {
        let name = cluster.as_str();
        let queued_reason = |text: &str| {
            Reason::new(
                Code::QueuedInFleet,
                "",
                text,
                Remedy::automatic("its turn comes automatically"),
            )
        };
        let why = match blocker {
            Blocker::Disconnected if self.state.hosts_of(cluster).next().is_none() => Reason::new(
                Code::AgentMissing,
                name,
                "it has no host agents any more, and nobody waits for it",
                format!("`grayfin fleet skip {name}` leaves it out"),
            ),
            Blocker::Disconnected => Reason::new(
                Code::AgentMissing,
                name,
                "not every host agent is connected: the cluster waits, and nobody waits for it",
                "start its host agents; `grayfin hosts` names them",
            ),
            Blocker::Found(why) => return Some((why.clone(), Some(member.next_check_ms))),
            Blocker::All(why) => why.clone(),
            Blocker::Checks => {
                queued_reason("every cluster is checked before the first wave begins")
            }
            Blocker::Wave(first) => queued_reason(&format!(
                "wave `{}` comes before it",
                wave_name(self.fleet_rollout, first)
            )),
            Blocker::Approval => {
                let wave = wave_name(self.fleet_rollout, member.wave);
                let text = format!("wave `{wave}` begins when a person has approved it");
                Reason::new(Code::ApprovalMissing, wave, text, "`grayfin fleet approve`")
            }
            Blocker::Busy => Reason::new(
                Code::ClusterBusy,
                name,
                "somebody upgrades it in a rollout of its own",
                format!("`{}` says how far it is", status_command(self.state, cluster)),
            ),
            Blocker::Partner(partner) => partner_busy_reason(self.state, cluster, partner),
            Blocker::Closed => {
                return closed_reason(self.state, self.view, cluster, next_host_ms(member));
            }
        };
        Some((why, None))
    }
}

/// Whether the fleet rollout's options override maintenance windows and freezes.
fn ignores_windows(terms: &RolloutOptions) -> bool {
    terms.overrides.iter().any(|(gate, _)| gate == Gate::Window.name())
}

/// Returns how long a cluster's next host is predicted to take.
fn next_host_ms(member: &FleetRolloutMember) -> u64 {
    member.found.hosts_ms.first().copied().unwrap_or_default()
}

/// Finds the clusters with a disconnected host agent. A single merge pass over the registered hosts
/// and the view's hosts, which are sorted alike: this runs every second, for thousands of hosts.
fn disconnected_clusters<'a>(
    state: &'a State,
    view: &View,
    now_ms: u64,
) -> BTreeMap<&'a ClusterId, Reachability> {
    let mut disconnected = BTreeMap::new();
    let Some(began_ms) = view.fleet.since_ms else { return disconnected };

    let mut host_views = view.hosts.iter().peekable();
    for registration in state.hosts.values().filter(|it| it.declared_dead.is_none()) {
        // Skip the views of hosts that sort before this one.
        while host_views.next_if(|(host, _)| **host < registration.host).is_some() {}
        let host_view = host_views
            .next_if(|(host, _)| **host == registration.host)
            .map(|(_, host_view)| host_view);
        if host_view.is_some_and(|it| it.connection.is_some()) {
            continue;
        }

        let lost_ms = host_view.and_then(|it| it.lost_ms);
        let since_ms = lost_ms.unwrap_or(began_ms).max(began_ms);
        let is_offline = now_ms.saturating_sub(since_ms) >= AWAY_AFTER_MS;
        for cluster in &registration.clusters {
            let reachability = disconnected.entry(cluster).or_insert(Reachability::Unsure);
            if is_offline {
                *reachability = Reachability::Unreachable;
            }
        }
    }
    disconnected
}

/// What is known of a cluster before a fleet rollout starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Candidate {
    /// It was checked.
    Checked(CheckOutcome),
    /// Some of its host agents are not connected.
    Disconnected,
}

/// The predicted start and end of a cluster's upgrade, in Unix milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PredictedTimes {
    /// When its first host would go down; `None` if it never could.
    begins_ms: Option<u64>,
    /// When its last host would be done.
    pub(super) ends_ms: Option<u64>,
    /// Between two hosts it waits for another window.
    is_split: bool,
}

/// Simulates the waves of a fleet rollout. Clusters without predicted times are omitted.
pub(crate) struct ScheduleForecast<'a> {
    state: &'a State,
    view: &'a View,
    /// Windows and freezes are overridden.
    ignores_windows: bool,
    pub(super) times: BTreeMap<&'a ClusterId, PredictedTimes>,
}

impl<'a> ScheduleForecast<'a> {
    /// Simulates the waves, each with its clusters and their hosts' durations, from `now_ms` on.
    pub(crate) fn new<'h>(
        state: &'a State,
        view: &'a View,
        (strategy, terms): (&Strategy, &RolloutOptions),
        clusters: impl Iterator<Item = (&'a ClusterId, usize, &'h [u64])> + Clone,
        now_ms: u64,
    ) -> Self {
        let anytime = ignores_windows(terms);
        let mut forecast = Self { state, view, ignores_windows: anytime, times: BTreeMap::new() };

        let mut begins_ms = now_ms;
        for (number, wave) in strategy.waves.iter().enumerate() {
            let concurrency = usize::try_from(wave.concurrency).unwrap_or(usize::MAX);
            let members = clusters
                .clone()
                .filter(|(_, cluster_wave, hosts)| *cluster_wave == number && !hosts.is_empty());

            // One lane per concurrent cluster; each takes the next cluster when it is free.
            let mut lanes = vec![begins_ms; concurrency.min(members.clone().count())];
            for (cluster, _, hosts) in members {
                let Some(lane) = lanes.iter_mut().min() else { continue };
                let times = forecast.predict_cluster(cluster, hosts, *lane);
                // A cluster that never fits a window delays no other here: an operator has to
                // decide about it.
                *lane = times.ends_ms.unwrap_or(*lane);
                forecast.times.insert(cluster, times);
            }
            if let Some(end) = lanes.into_iter().max() {
                begins_ms = end.saturating_add(wave.soak_ms);
            }
        }
        forecast
    }

    /// The times in which hosts of a cluster may be stopped.
    fn open_spans(&self, cluster: &ClusterId) -> Vec<Span> {
        if self.ignores_windows || !self.state.fleet.has_time_limits(cluster) {
            return vec![Span { from_ms: 0, until_ms: u64::MAX }];
        }
        let Some(openings) = self.view.fleet.openings.get(cluster) else { return Vec::new() };
        openings.iter().map(|opening| opening.span).collect()
    }

    /// Predicts when a cluster's rollout begins and ends, by fitting the durations in `hosts` into
    /// its maintenance windows. It begins after the partners that are already predicted.
    fn predict_cluster(&self, cluster: &ClusterId, hosts: &[u64], from_ms: u64) -> PredictedTimes {
        let partners = self.state.fleet.partners(cluster);
        let partner_ends = partners.filter_map(|it| self.times.get(it)?.ends_ms);
        let mut now_ms = partner_ends.fold(from_ms, u64::max);
        let spans = self.open_spans(cluster);

        // A host that is already in progress is finished regardless of the window.
        let rollout = self.state.active_rollout(cluster);
        let is_in_progress = rollout.is_some_and(|it| it.hosts.iter().any(HostRun::is_current));
        let mut begins_ms = None;
        let mut is_split = false;
        for (index, host_ms) in hosts.iter().enumerate() {
            let fit = if index == 0 && is_in_progress {
                WindowFit::Now
            } else {
                first_fit(spans.iter().copied(), now_ms, with_margin(*host_ms))
            };
            is_split |= fit != WindowFit::Now && begins_ms.is_some();
            match fit {
                WindowFit::Now => {}
                WindowFit::From(at_ms) => now_ms = at_ms,
                WindowFit::Never => return PredictedTimes { begins_ms, ends_ms: None, is_split },
            }
            begins_ms.get_or_insert(now_ms);
            now_ms = now_ms.saturating_add(*host_ms);
        }
        PredictedTimes { begins_ms, ends_ms: Some(now_ms), is_split }
    }

    /// Whether a cluster's windows do not suffice even if it begins immediately. Its predicted
    /// start is not used: late in a long fleet rollout the windows are not known yet.
    fn is_unschedulable(&self, cluster: &ClusterId, hosts: &[u64], now_ms: u64) -> bool {
        // Waiting for partners is not the fault of its windows either.
        let without_partners = Self { times: BTreeMap::new(), ..*self };
        self.view.fleet.openings.contains_key(cluster)
            && without_partners.predict_cluster(cluster, hosts, now_ms).ends_ms.is_none()
    }

    /// Returns the freeze that begins before a cluster is done.
    fn freeze_before_end(&self, cluster: &ClusterId, now_ms: u64) -> Option<u64> {
        if self.ignores_windows {
            return None;
        }
        let ends_ms = self.times.get(cluster)?.ends_ms.unwrap_or(u64::MAX);
        let mut freezes = self.state.fleet.freezes_of(cluster);
        freezes.find(|it| now_ms < it.from_ms && it.from_ms < ends_ms).map(|freeze| freeze.id)
    }
}

/// Predicts what a fleet rollout would do.
pub fn plan(
    state: &State,
    view: &View,
    (name, strategy): (&str, &Strategy),
    (target, terms): (&DdbVersion, &RolloutOptions),
    candidates: &BTreeMap<ClusterId, Candidate>,
) -> FleetPlan {
    let Waves { of: assignments, left_out } = crate::fleet::assign_waves(state, strategy);
    let now_ms = view.fleet.wall_ms;
    let clusters = assignments
        .iter()
        .map(|(cluster, wave)| (cluster, *wave, pending_hosts_ms(candidates.get(cluster))));
    let forecast = ScheduleForecast::new(state, view, (strategy, terms), clusters, now_ms);

    let mut waves = Vec::new();
    for (number, wave) in strategy.waves.iter().enumerate() {
        let clusters = assignments.iter().filter(|(_, cluster_wave)| **cluster_wave == number);
        let clusters: Vec<ClusterPlan> = clusters
            .map(|(cluster, _)| {
                plan_cluster(&forecast, cluster, candidates.get(cluster), target, now_ms)
            })
            .collect();
        waves.push(WavePlan {
            name: wave.name.clone(),
            concurrency: wave.concurrency,
            soak_ms: wave.soak_ms,
            approval: wave.approval,
            tolerate: wave.tolerate,
            begins_ms: clusters.iter().filter_map(|it| it.begins_ms).min(),
            ends_ms: clusters.iter().filter_map(|it| it.ends_ms).max(),
            clusters,
        });
    }

    let cluster_plans = || waves.iter().flat_map(|wave| &wave.clusters);
    let never_ends = cluster_plans().any(|it| it.takes_ms.is_some() && it.ends_ms.is_none());
    let blocker = match state.fleet.active() {
        Some(active) => Some(format!(
            "fleet rollout `{}` to {} is under way: `grayfin fleet status`",
            active.id, active.target
        )),
        None if assignments.is_empty() => {
            Some("no wave selects a cluster that has host agents".to_owned())
        }
        None => crate::fleet::start_blocker(state, strategy),
    };
    let proof = proofs::find_unaccepted_proof(state, view, assignments.keys(), target);

    let mut warnings = calendar_warnings(state, assignments.keys());
    warnings.extend(failure_notes(state, target, None));
    warnings.extend(expect_back_hint(terms, candidates));
    warnings.extend(row_loss_hint(terms, candidates));

    FleetPlan {
        warnings,
        at_ms: now_ms,
        target: target.clone(),
        strategy: name.to_owned(),
        ready: blocker.is_none(),
        text: blocker.unwrap_or_else(|| {
            readiness_summary(cluster_plans()) + &unknown_partners_hint(state, assignments.keys())
        }),
        ends_ms: cluster_plans().filter_map(|it| it.ends_ms).max().filter(|_| !never_ends),
        waves,
        proven_on: proof
            .filter(|_| terms.accept_compat_risk.is_none())
            .map(|it| it.cluster.clone()),
        left_out,
    }
}

/// Who is responsible for a cluster that is not ready.
fn who_must_act(readiness: Readiness, reason: Option<&Reason>) -> Option<Responsible> {
    let Some(reason) = reason else {
        return (readiness == Readiness::Disconnected).then_some(Responsible::HostAdmin);
    };
    let who = reason.code.responsible();
    // A blocker does not clear automatically, whatever its code means elsewhere.
    if who == Responsible::Automatic && readiness == Readiness::Blocked {
        return Some(Responsible::You);
    }
    Some(who)
}

/// Suggests one `--expect-back` option for the whole fleet: the digests already given, and those of
/// the clusters that would lose objects in memory. `None` if none is new, or there is only one.
fn expect_back_hint(
    terms: &RolloutOptions,
    candidates: &BTreeMap<ClusterId, Candidate>,
) -> Option<String> {
    let mut digests = terms.expect_back.clone();
    for candidate in candidates.values() {
        if let Candidate::Checked(outcome) = candidate
            && outcome.reason.as_ref().is_some_and(|why| why.code == Code::MemoryLoss)
        {
            digests
                .extend(outcome.expect_back.clone().filter(|it| !terms.expect_back.contains(it)));
        }
    }

    (digests.len() > terms.expect_back.len().max(1)).then(|| {
        format!(
            "objects that were made by hand are lost in a restart. Only if startup scripts create \
             the listed ones in every cluster: `--expect-back {digests}`",
            digests = digests.join(",")
        )
    })
}

/// Suggests the missing consents to a loss of rows, one for each cluster.
fn row_loss_hint(
    terms: &RolloutOptions,
    candidates: &BTreeMap<ClusterId, Candidate>,
) -> Option<String> {
    let mut options = Vec::new();
    for (cluster, candidate) in candidates {
        if let Candidate::Checked(outcome) = candidate
            && let Some(loss) = &outcome.accept_loss
            && !terms.losses_in(cluster).contains(loss)
        {
            options.push(format!("--accept-loss {loss}"));
        }
    }

    (!options.is_empty()).then(|| {
        format!(
            "rows that are only in memory are lost unless your scripts save or reload them; \
             a cluster's own plan counts them. To accept that, add `{options}`",
            options = options.join(" ")
        )
    })
}

/// Names partners that have no hosts. Such a cluster may have been renamed, and is then not
/// protected.
fn unknown_partners_hint<'a>(
    state: &'a State,
    clusters: impl Iterator<Item = &'a ClusterId>,
) -> String {
    let partners = clusters.flat_map(|cluster| state.fleet.partners(cluster));
    let unknown = partners.filter(|partner| state.hosts_of(partner).next().is_none());
    let unknown: BTreeSet<String> = unknown.map(|partner| format!("`{partner}`")).collect();
    if unknown.is_empty() {
        return String::new();
    }
    let names = unknown.into_iter().collect::<Vec<_>>().join(", ");
    format!("; no host of {names} has joined: is the name in `never_with` right?")
}

fn classify_readiness(target: &DdbVersion, candidate: Option<&Candidate>) -> (Readiness, String) {
    let outcome = match candidate {
        None => return (Readiness::Unknown, "not inspected".to_owned()),
        Some(Candidate::Disconnected) => {
            let text = "not every host agent is connected: it waits, and nobody waits for it";
            return (Readiness::Disconnected, text.to_owned());
        }
        Some(Candidate::Checked(outcome)) => outcome,
    };
    if outcome.done {
        return (Readiness::Done, format!("every node runs {target}"));
    }
    let Some(reason) = &outcome.reason else { return (Readiness::Ready, "ready".to_owned()) };
    let readiness = if outcome.blocked { Readiness::Blocked } else { Readiness::Waits };
    (readiness, format!("{}: {}", reason.subject, reason.evidence))
}

/// The predicted duration of each host that a cluster has yet to upgrade.
fn pending_hosts_ms(candidate: Option<&Candidate>) -> &[u64] {
    match candidate {
        Some(Candidate::Checked(outcome)) if !outcome.done => outcome.hosts_ms.as_slice(),
        Some(Candidate::Checked(_) | Candidate::Disconnected) | None => &[],
    }
}

/// One cluster's part of a fleet plan: whether it is ready, and when it would be upgraded.
fn plan_cluster(
    forecast: &ScheduleForecast<'_>,
    cluster: &ClusterId,
    candidate: Option<&Candidate>,
    target: &DdbVersion,
    now_ms: u64,
) -> ClusterPlan {
    let times = forecast.times.get(cluster);
    let hosts_ms = pending_hosts_ms(candidate);
    let takes_ms = hosts_ms.iter().copied().fold(0, u64::saturating_add);
    let (mut readiness, mut text) = classify_readiness(target, candidate);
    let mut reason = match candidate {
        Some(Candidate::Checked(outcome)) => outcome.reason.clone(),
        Some(Candidate::Disconnected) | None => None,
    };

    if readiness == Readiness::Ready && forecast.is_unschedulable(cluster, hosts_ms, now_ms) {
        let why = windows::insufficient_reason(forecast.state, cluster);
        readiness = Readiness::Blocked;
        text.clone_from(&why.evidence);
        reason = Some(why);
    } else if times.is_some_and(|times| times.is_split) {
        text = format!("{text}; it needs more than one window, and runs both versions in between");
    }

    ClusterPlan {
        cluster: cluster.clone(),
        hosts: hosts_ms.len(),
        readiness,
        text,
        code: reason.as_ref().map(|reason| reason.code),
        responsible: who_must_act(readiness, reason.as_ref()),
        remedy: reason.map(|reason| reason.remedy.into()).unwrap_or_default(),
        takes_ms: (!hosts_ms.is_empty()).then_some(takes_ms),
        begins_ms: times.and_then(|times| times.begins_ms),
        ends_ms: times.and_then(|times| times.ends_ms),
        not_before_freeze: forecast.freeze_before_end(cluster, now_ms),
    }
}

/// The distinct warnings about these clusters' calendars, sorted.
fn calendar_warnings<'a>(
    state: &State,
    clusters: impl Iterator<Item = &'a ClusterId>,
) -> Vec<String> {
    let mut warnings: Vec<String> = clusters
        .filter_map(|cluster| windows::inverted_calendar_warning(&state.fleet, cluster))
        .collect();
    warnings.sort();
    warnings.dedup();
    warnings
}

/// One line that counts the clusters by their readiness.
fn readiness_summary<'a>(clusters: impl Iterator<Item = &'a ClusterPlan> + Clone) -> String {
    let count = |readiness| clusters.clone().filter(|it| it.readiness == readiness).count();
    let parts = [
        (count(Readiness::Ready), "ready"),
        (count(Readiness::Done), "done already"),
        (count(Readiness::Waits), "not ready yet"),
        (count(Readiness::Blocked), "to be fixed first"),
        (count(Readiness::Disconnected), "away"),
        (count(Readiness::Unknown), "not inspected"),
    ];
    let parts: Vec<String> = parts
        .into_iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, label)| format!("{count} {label}"))
        .collect();

    let frozen = clusters.clone().filter(|it| it.not_before_freeze.is_some()).count();
    let freeze_suffix = if frozen == 0 {
        String::new()
    } else {
        format!("; {} cannot be done before the freeze", pluralize(frozen, "cluster"))
    };
    format!(
        "{}: {}{freeze_suffix}",
        pluralize(clusters.clone().count(), "cluster"),
        parts.join(", ")
    )
}
