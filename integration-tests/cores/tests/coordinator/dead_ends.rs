//! No dead end: whatever a bad version does, an operator who types only what Grayfin offers reaches a healthy cluster.

use std::collections::BTreeSet;

use grayfin_coordinator_core::{Response, gates::failures, state::commands::ControlAction};
use grayfin_types::{
    Code, NodeAlias,
    ids::NodeRole,
    plan::PlanRequest,
    rollout::{HostPhase, RolloutState},
};

use crate::{
    failures::{FIX, problems},
    model::{Model, NEW, OLD, alias, host, version},
    printed_commands::overriding,
    probes::{FAST, ReadProber, WriteProber},
    rollback::rollback,
    serving::{CANARY, behave},
    world::{Dice, World, request},
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Defect {
    NeverStarts,
    Crashes,
    CrashLoop,
    Hangs,
    FailsQueries,
    RefusesWrites,
}

/// The good version, if the first fix has the defect too.
const SECOND_FIX: &str = "2.00.8.14";

struct Scenario {
    world: World,
    dice: Dice,
    defect: Defect,
    /// The defect shows when the last of their hosts is upgraded.
    nodes: Vec<NodeAlias>,
    bad_versions: Vec<&'static str>,
    fixes: Vec<&'static str>,
    has_begun: bool,
    prefers_rollback: bool,
    request: PlanRequest,
}

/// Whether a majority of the controllers runs, and the chunks that have a running replica.
fn availability(model: &Model) -> (bool, BTreeSet<String>) {
    let is_up =
        |name: &NodeAlias| model.nodes.iter().any(|it| it.spec.alias == *name && it.answers);
    let controllers = || model.nodes.iter().filter(|it| it.spec.role == NodeRole::Controller);
    let chunks =
        model.chunks.iter().filter(|it| it.current_on.iter().any(is_up)).map(|it| it.id.clone());
    (controllers().filter(|it| it.answers).count() * 2 > controllers().count(), chunks.collect())
}

impl Scenario {
    fn new(defect: Defect, role: &str, count: usize, seed: u64, prefers_rollback: bool) -> Self {
        let mut dice = Dice(seed);
        // Two of three hosts would be a lost majority.
        let mut world = World::new(if count == 2 { 5 } else { 3 });
        (world.reads, world.writes) =
            (Some(ReadProber::new(|_| FAST)), Some(WriteProber::default()));
        world.twice = dice.roll(2) * 20;
        let nodes: Vec<NodeAlias> = [2, 3 + dice.roll(2)]
            .iter()
            .take(count)
            .map(|it| alias(&format!("{role}{it}")))
            .collect();
        let (bad_versions, fixes) = if seed.is_multiple_of(2) {
            (vec![NEW], vec![FIX])
        } else if prefers_rollback {
            (vec![NEW, OLD], vec![FIX])
        } else {
            (vec![NEW, FIX], vec![FIX, SECOND_FIX])
        };
        let request = request(CANARY);
        assert!(world.start(&request).ready);
        Self {
            world,
            dice,
            defect,
            nodes,
            bad_versions,
            fixes,
            has_begun: false,
            prefers_rollback,
            request,
        }
    }

    fn step(&mut self) {
        self.inject();
        let (_, before) = availability(&self.world.model);
        self.world.step();
        let (has_quorum, chunks) = availability(&self.world.model);
        assert!(has_quorum && chunks.is_superset(&before), "S4");
        let disturbed = self
            .world
            .agents
            .values()
            .filter(|it| it.lock.is_some() || it.left_down().next().is_some());
        assert!(disturbed.count() <= 1, "S1");
    }

    fn inject(&mut self) {
        let (world, bad) =
            (&mut self.world, self.bad_versions.iter().map(|it| version(it)).collect::<Vec<_>>());
        let last = world.model.node_mut(self.nodes.last().unwrap().as_str());
        if self.defect == Defect::NeverStarts {
            last.fails_in.clone_from(&bad);
        }
        self.has_begun |= last.version == version(NEW);
        let (mut affected, now_ms) = (self.nodes.clone(), world.now_ms);
        affected.retain(|name| {
            self.has_begun && bad.contains(&world.model.node_mut(name.as_str()).version)
        });
        match self.defect {
            Defect::RefusesWrites => return world.writes.as_mut().unwrap().refusing = affected,
            Defect::FailsQueries => {
                return behave(world, move |node| {
                    FAST.filter(|_| !affected.contains(&node.spec.alias))
                });
            }
            _ => {}
        }
        for name in &affected {
            let node = world.model.node_mut(name.as_str());
            let run = world.state.rollouts[&world.id].host(&node.host).unwrap();
            let (is_up, is_due) = (node.up, self.dice.roll(4) == 0);
            let is_starting = matches!(run.phase(), HostPhase::Working { .. })
                || run.phase() == HostPhase::Recovering && run.watched.is_none();
            match self.defect {
                _ if is_starting => {}
                Defect::Hangs => (node.hangs, node.answers) = (is_up, false),
                Defect::CrashLoop if is_due => world.model.set_up(name, !is_up, now_ms),
                Defect::CrashLoop => {}
                _ => world.model.set_up(name, false, now_ms),
            }
        }
    }

    /// Looks at the screen, and does what it offers.
    fn operate(&mut self) {
        let screen = self.world.screen();
        let offers = |text: &str| screen.actions.iter().any(|it| it.command.contains(text));
        if offers("rollout rollback ") && self.prefers_rollback {
            self.world.model.target = OLD;
            return self.start(rollback(offers("--vendor-confirmed").then_some("T-1")));
        }
        if offers("rollout start") || offers("rollout rollback ") {
            return self.start_fix();
        }
        let hung = screen.waits.iter().find(|it| it.code == Code::NodeHung);
        if let Some(wait) = hung.filter(|_| self.dice.roll(2) == 0) {
            return self.end_processes(&wait.remedy);
        }
        let needs_consent =
            screen.waits.iter().any(|it| it.remedy.contains("--override nodes-up="));
        let action = if self.world.rollout_state() == Some(RolloutState::Paused)
            && screen.waits.len() == 1
        {
            ControlAction::Resume
        } else if offers("--leave-down") && self.dice.roll(3) > 0 {
            ControlAction::LeaveDown
        } else if offers("abort") && (!offers("watch") || hung.is_some() || needs_consent) {
            ControlAction::Abort
        } else {
            return;
        };
        assert_eq!(self.world.control(action), Response::Done);
    }

    fn end_processes(&mut self, remedy: &str) {
        for node in self.world.model.nodes.clone() {
            let is_hung = node.hangs && remedy.contains(&format!("`kill -9 100` on {}", node.host));
            if is_hung || remedy.contains(&format!("`{}`, end all its nodes", node.host)) {
                self.world.model.set_up(&node.spec.alias, false, self.world.now_ms);
            }
        }
    }

    fn start_fix(&mut self) {
        let has_failed = |it: &&&str| {
            self.world.state.failed_version(&self.request.cluster, &version(it)).is_some()
        };
        let fix = *self.fixes.iter().find(|it| !has_failed(it)).expect("a good version is blamed");
        self.world.model.target = fix;
        self.start(PlanRequest { target: fix.to_owned(), ..request(CANARY) });
    }

    fn start(&mut self, next: PlanRequest) {
        self.request = PlanRequest { overrides: self.request.overrides.clone(), ..next };
        let response = self.world.start_next(&self.request);
        // Only an upgrade may touch a last copy.
        self.prefers_rollback &=
            failures(&response.findings).iter().all(|it| it.code != Code::ReplicaAtRisk);
        response.preflight.unwrap().notes.iter().for_each(|note| self.end_processes(note));
        // A node that began to fail after the abort is not recorded, and last copies are never excused.
        for why in failures(&response.findings)
            .iter()
            .filter(|it| it.remedy.contains("--override nodes-up="))
        {
            assert_eq!(self.nodes.len(), 2, "{why:?}");
            self.end_processes(&why.remedy);
            self.request = overriding("nodes-up", request(CANARY));
        }
    }

    fn reaches_health(&mut self) -> bool {
        (0..150).any(|_| {
            (0..5 + self.dice.roll(20)).for_each(|_| self.step());
            self.operate();
            if self.dice.roll(20) == 0 {
                self.world.restart_coordinator();
            }
            self.world.rollout_state() == Some(RolloutState::Succeeded)
        })
    }
}

#[test]
fn the_offered_actions_lead_from_every_defect_to_a_healthy_cluster() {
    assert_eq!(play_every_defect(false), 0);
}

/// In every other run the older version has the defect too.
#[test]
fn so_they_do_for_an_operator_who_prefers_a_rollback() {
    assert!(play_every_defect(true) >= 15);
}

/// Returns how many runs have ended on the old version.
fn play_every_defect(prefers_rollback: bool) -> usize {
    let mut rollbacks = 0;
    let of_processes = [Defect::NeverStarts, Defect::Crashes, Defect::CrashLoop, Defect::Hangs];
    let cases = of_processes.into_iter().flat_map(|it| [(it, "ctl"), (it, "node")]);
    let cases = cases.chain([(Defect::FailsQueries, "node"), (Defect::RefusesWrites, "node")]);
    let runs = cases.flat_map(|case| [1, 1, 2, 2].map(|count| (case, count)));
    for (seed, ((defect, role), count)) in (0..).zip(runs) {
        let mut scenario = Scenario::new(defect, role, count, seed, prefers_rollback);
        let is_healthy = scenario.reaches_health();
        let Scenario { world, bad_versions, request, .. } = scenario;
        let case = format!("seed {seed}: {defect:?} of {count} {role}");
        assert!(
            is_healthy,
            "{case}: {:?} {:?}",
            world.screen().waits,
            failures(&world.plan(&request).findings)
        );
        assert!(
            world
                .model
                .nodes
                .iter()
                .all(|it| it.answers && it.version == version(world.model.target)),
            "{case}"
        );
        let is_rolled_back = world.model.target == OLD;
        assert!(!bad_versions.contains(&world.model.target), "{case}");
        assert_eq!(
            (problems(&world), world.agents[&host(1)].runs),
            (vec![], u32::from(!is_rolled_back)),
            "{case}"
        );
        rollbacks += usize::from(is_rolled_back);
    }
    rollbacks
}
