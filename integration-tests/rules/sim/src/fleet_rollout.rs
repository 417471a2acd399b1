//! Operator actions on a whole fleet, and the coordinators' driver of its fleet rollout.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use grayfin_coordinator_core::{
    Cmd, Response,
    fleet::{PendingPlan, decide, preflight_outcome},
    plan,
    state::{
        Fleet,
        fleet::{FleetAction, FleetChangeRequest, FleetCmd, FleetRolloutAction, FleetRolloutSpec},
        rollout::RolloutStart,
    },
    view::OpenWindow,
};
use grayfin_types::{
    ClusterId, FleetRolloutId,
    fleet::{ClusterSettings, ClusterState, FleetConfig, RolloutOptions, Strategy, Wave},
    windows::{Selector, Span},
};

use crate::{
    cluster::{NEW, parse_version},
    group::hasher,
    operator::policy,
    rng::Rng,
    world::World,
};

/// The fleet rollout's strategy.
const STRATEGY: &str = "together";

/// If no fleet rollout could be started by then, each cluster's operator upgrades it.
const LAUNCHED_MS: u64 = 4_000;

/// A preflight waits so long for facts.
const LOOK_MS: u64 = 1_500;

/// A fleet rollout that has not ended so long after the last fault is stopped.
const FLEET_ROLLOUT_MS: u64 = 60_000;

/// What operators do with a fleet as a whole.
#[derive(Debug, Clone)]
pub struct FleetRolloutRequests {
    /// A fleet rollout upgrades it, two clusters at a time. Without one each cluster has an operator who does.
    pub fleet_rollout: bool,
    /// When the first two clusters are declared to be partners.
    partners_ms: Option<u64>,
    freeze: Option<Freeze>,
}

/// Windows that close in the middle.
#[derive(Debug, Clone)]
struct Freeze {
    at_ms: u64,
    lasts_ms: u64,
    /// For one cluster, or for all.
    cluster: Option<ClusterId>,
}

impl FleetRolloutRequests {
    /// Draws them.
    pub fn new(dice: &mut Rng, clusters: &[ClusterId]) -> Self {
        let fleet_rollout = dice.percent(45);
        let (partners, early) = (dice.percent(50), dice.percent(20));
        let later_ms = dice.between(1_200, 3_000);
        let freeze = Freeze {
            at_ms: dice.between(1_500, 5_000),
            lasts_ms: dice.between(2_000, 7_000),
            cluster: clusters.get(dice.index(clusters.len() + 1)).cloned(),
        };
        Self {
            fleet_rollout,
            partners_ms: partners.then_some(if fleet_rollout || early { 0 } else { later_ms }),
            freeze: dice.percent(60).then_some(freeze),
        }
    }
}

fn fleet_config(clusters: &[ClusterId], partners: bool) -> FleetConfig {
    let one = |(at, id): (usize, &ClusterId)| {
        let partner = clusters.get(1).filter(|_| partners && at == 0);
        let settings = ClusterSettings {
            labels: BTreeMap::from([("name".to_owned(), id.to_string())]),
            never_with: partner.cloned().into_iter().collect::<BTreeSet<ClusterId>>(),
            ..ClusterSettings::default()
        };
        (id.clone(), settings)
    };
    let wave = Wave { concurrency: 2, tolerate: 3, ..Wave::catch_all("all") };
    let settings = FleetConfig {
        clusters: clusters.iter().enumerate().map(one).collect(),
        strategies: BTreeMap::from([(STRATEGY.to_owned(), Strategy { waves: vec![wave] })]),
        ..FleetConfig::default()
    };
    settings.with_mutual_partners()
}

/// Returns the times in which hosts of a cluster may be taken down: all but its freezes.
fn open_windows(fleet: &Fleet, cluster: &ClusterId) -> Vec<OpenWindow> {
    let mut spans = Vec::new();
    let mut from_ms = 0;
    for freeze in fleet.freezes_of(cluster) {
        spans.push(Span { from_ms, until_ms: freeze.from_ms });
        from_ms = from_ms.max(freeze.until_ms);
    }
    spans.push(Span { from_ms, until_ms: u64::MAX });
    let open = spans.into_iter().filter(|span| span.from_ms < span.until_ms);
    open.map(|span| OpenWindow { span, begins: String::new() }).collect()
}

impl World {
    /// Operators inspect the fleet and act.
    pub(crate) fn operate_fleet(&mut self) {
        let Some(among) = &self.fleet else { return };
        if among.clusters.first() == Some(&self.cluster.id) {
            self.manage_fleet();
        }
        self.unblock_fleet_rollout();
    }

    /// Declares the fleet, starts its fleet rollout, and has its windows close.
    fn manage_fleet(&mut self) {
        let Some(among) = &self.fleet else { return };
        let (requests, now_ms) = (among.requests.clone(), self.now_ms);
        let partners = requests.partners_ms.is_some_and(|at_ms| now_ms >= at_ms);
        let settings = fleet_config(&among.clusters, partners);
        let state = &self.groups[0].state;
        let all_there = state.hosts.len() >= among.hosts;
        let to_launch =
            requests.fleet_rollout && state.fleet.newest().is_none() && now_ms < LAUNCHED_MS;
        if state.fleet.settings() != Some(&settings) {
            let what = if partners { "clusters declared to be partners" } else { "fleet declared" };
            self.request_fleet_action(FleetAction::Declare { settings: Box::new(settings) }, what);
        } else if to_launch && all_there {
            let launch = FleetRolloutSpec {
                fleet_rollout: FleetRolloutId::new(format!("c{now_ms}"))
                    .expect("a short plain name"),
                target: parse_version(NEW),
                strategy: STRATEGY.to_owned(),
                options: RolloutOptions::default(),
            };
            self.request_fleet_action(
                FleetAction::Launch(Box::new(launch)),
                "fleet rollout started",
            );
        } else if let Some(freeze) = requests.freeze.filter(|it| now_ms >= it.at_ms) {
            let from_ms = self.clock_ms();
            let until_ms = from_ms + freeze.lasts_ms;
            let name = freeze.cluster.map(|id| format!("name={id}")).unwrap_or_default();
            let select: Selector = name.parse().expect("a label and its value");
            let act = FleetAction::Freeze { from_ms, until_ms, select };
            if self.request_fleet_action(act, "windows closed in the middle")
                && let Some(among) = &mut self.fleet
            {
                among.requests.freeze = None;
            }
        }
    }

    /// True if the coordinators did it.
    fn request_fleet_action(&mut self, action: FleetAction, what: &'static str) -> bool {
        let request = FleetChangeRequest {
            request_id: format!("{what}, {} at {} ms", self.cluster.id, self.now_ms),
            action,
            reason: "because".to_owned(),
            by: "ann".to_owned(),
        };
        let done = self.propose(0, Cmd::Fleet(FleetCmd::Request(request))) == Some(Response::Done);
        if done {
            self.tally.record(what);
        }
        done
    }

    /// Operators attend to a stalled fleet rollout. While faults are active they do so only occasionally.
    fn unblock_fleet_rollout(&mut self) {
        let Some(fleet_rollout) = self.groups[0].state.fleet.active() else { return };
        let held = fleet_rollout.paused || fleet_rollout.version_failure.is_some();
        let stands = fleet_rollout.members.get(&self.cluster.id).is_some_and(|it| {
            let refused = it.state == ClusterState::Waiting && it.found.reason.is_some();
            refused || it.state == ClusterState::Failed
        });
        let over = self.chaos.over;
        let long = over && self.now_ms > self.chaos.until_ms + FLEET_ROLLOUT_MS;
        if !held && !stands && !long {
            return;
        }
        if !over && self.chaos.side.percent(90) {
            return;
        }
        let cluster = self.cluster.id.clone();
        let (steer, what) = if long {
            (FleetRolloutAction::Stop, "fleet rollout stopped")
        } else if held {
            (FleetRolloutAction::Resume, "fleet rollout resumed")
        } else if over {
            // Its own operator upgrades it.
            (FleetRolloutAction::Skip { cluster }, "cluster left out of its fleet rollout")
        } else if !self.groups[0].state.failed_versions(&cluster).is_empty() {
            (
                FleetRolloutAction::RetryFailedVersion { cluster },
                "cluster taken up again by its fleet rollout",
            )
        } else {
            (FleetRolloutAction::Retry { cluster }, "cluster taken up again by its fleet rollout")
        };
        self.request_fleet_action(FleetAction::Control { fleet_rollout: None, steer }, what);
    }

    /// Tells whether a fleet rollout upgrades this cluster, or is about to.
    pub(crate) fn is_left_to_fleet_rollout(&self) -> bool {
        if !self.fleet.as_ref().is_some_and(|among| among.requests.fleet_rollout) {
            return false;
        }
        let fleet = &self.groups[0].state.fleet;
        if fleet.newest().is_none() {
            return self.now_ms < LAUNCHED_MS;
        }
        let member = fleet.active().and_then(|it| it.members.get(&self.cluster.id));
        member.is_some_and(|it| it.state == ClusterState::Waiting || it.is_in_progress())
    }

    /// Tells a coordinator what time it is, and when hosts may be taken down, as its driver does.
    pub(crate) fn send_windows(&mut self, g: usize, r: usize) {
        let Some(among) = &self.fleet else { return };
        let wall_ms = self.clock_ms();
        let group = &mut self.groups[g];
        let fleet = &group.state.fleet;
        let bounded = among.clusters.iter().filter(|id| fleet.has_time_limits(id));
        let openings: BTreeMap<ClusterId, Arc<Vec<OpenWindow>>> =
            bounded.map(|id| (id.clone(), Arc::new(open_windows(fleet, id)))).collect();
        let view = &mut group.replicas[r].view.fleet;
        (view.wall_ms, view.openings) = (wall_ms, openings);
    }

    /// Takes the fleet rollout on, as the driver of the coordinator that leads does: to its next stage, and with this
    /// cluster if its turn has come.
    pub(crate) fn drive_fleet_rollout(&mut self) {
        let Some(r) = self.groups[0].leader.filter(|_| self.fleet.is_some()) else { return };
        self.send_windows(0, r);
        let group = &mut self.groups[0];
        let Some(fleet_rollout) = group.state.fleet.active().map(|it| it.id.clone()) else {
            return;
        };
        let view = &mut group.replicas[r].view;
        view.track_down_nodes(&group.state, self.now_ms);
        let decision = decide(&group.state, view, self.now_ms);
        for command in decision.commands {
            if self.propose(0, command).is_none() {
                return;
            }
        }
        let mut wanted = decision.pending_plans.into_iter();
        if let Some(own) = wanted.find(|it| it.request.cluster == self.cluster.id) {
            self.plan_and_start(fleet_rollout, own);
        } else if let Some(among) = &mut self.fleet {
            among.asked_ms = None;
        }
    }

    /// Plans for this cluster, and starts its rollout if nothing blocks it.
    fn plan_and_start(
        &mut self,
        fleet_rollout: FleetRolloutId,
        PendingPlan { request, start }: PendingPlan,
    ) {
        let Some(r) = self.groups[0].leader else { return };
        let now_ms = self.now_ms;
        let group = &mut self.groups[0];
        let target = Some(parse_version(NEW));
        group.replicas[r].view.request_probes(&self.cluster.id, target, now_ms + 1_000);
        let view = &group.replicas[r].view;
        let answer = plan::build(&group.state, view, &request, &policy(), &hasher, now_ms);
        let Some(among) = &mut self.fleet else { return };
        let asked_ms = *among.asked_ms.get_or_insert(now_ms);
        if !answer.ready && now_ms < asked_ms + LOOK_MS {
            return;
        }
        among.asked_ms = None;
        let found = preflight_outcome(&answer);
        let plan = answer.plan.filter(|_| start && answer.ready && !found.done && !found.blocked);
        let cmd = if let Some(plan) = plan {
            let rollout = self.next_rollout();
            let start = RolloutStart {
                request_id: format!("start-{rollout}"),
                rollout,
                plan,
                findings: answer.findings,
                by: request.by,
            };
            FleetCmd::Begin { fleet_rollout, start: Box::new(start), hosts_ms: found.hosts_ms }
        } else {
            FleetCmd::Checked { fleet_rollout, cluster: self.cluster.id.clone(), found }
        };
        if matches!(self.propose(0, Cmd::Fleet(cmd)), Some(Response::Started { .. })) {
            self.tally.record("rollout started");
            self.tally.record("rollout started by a fleet rollout");
        }
    }
}
