//! No dead end: whatever a bad version does, an operator who types only what Grayfin offers reaches a healthy cluster.

use std::collections::BTreeSet;

use grayfin_coordinator_core::state::{
    CheckVerdict,
    code_policy::{Recording, code_policy},
    commands::ControlAction,
};
use grayfin_types::{
    Code, NodeAlias,
    ids::NodeRole,
    pipelines::{Pipeline, PipelineHealth, PipelineId},
    plan::PlanRequest,
    reason::{Observed, Reason},
    rollout::{HostPhase, RolloutState},
    ways_out::WayKind,
};

use crate::{
    new_version::{
        serving::{CANARY, behave, started},
        site_check::play,
    },
    repairs::{
        failures::{FIX, problems, records},
        halts::fail_join,
    },
    scheduling::windows::{freeze, tell},
    support::{
        model::{Model, NEW, OLD, alias, cluster, host, version},
        probes::FAST,
        typing::{SECOND_FIX, type_command},
        world::{Dice, EPOCH_MS, World, request},
    },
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
}

/// Whether a majority of the controllers runs, and the chunks that have a running replica.
pub(crate) fn availability(model: &Model) -> (bool, BTreeSet<String>) {
    let is_up =
        |name: &NodeAlias| model.nodes.iter().any(|it| it.spec.alias == *name && it.answers);
    let controllers = || model.nodes.iter().filter(|it| it.spec.role == NodeRole::Controller);
    let chunks =
        model.chunks.iter().filter(|it| it.current_on.iter().any(is_up)).map(|it| it.id.clone());
    (controllers().filter(|it| it.answers).count() * 2 > controllers().count(), chunks.collect())
}

impl Scenario {
    /// The hosts go in the order 2, 3, …, 1.
    fn new(defect: Defect, role: &str, numbers: &[u64], seed: u64, prefers_rollback: bool) -> Self {
        let mut dice = Dice(seed);
        // Two of three hosts would be a lost majority.
        let mut world = World::new(if numbers.len() == 2 { 5 } else { 3 });
        world.twice = dice.roll(2) * 20;
        // The ways out date the failures of their abort by this clock.
        world.epoch_ms = Some(EPOCH_MS);
        let nodes: Vec<NodeAlias> =
            numbers.iter().map(|it| alias(&format!("{role}{it}"))).collect();
        let (bad_versions, fixes) = if seed.is_multiple_of(2) {
            (vec![NEW], vec![FIX])
        } else if prefers_rollback {
            (vec![NEW, OLD], vec![FIX])
        } else {
            (vec![NEW, FIX], vec![FIX, SECOND_FIX])
        };
        assert!(world.start(&request(CANARY)).ready);
        Self { world, dice, defect, nodes, bad_versions, fixes, has_begun: false, prefers_rollback }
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
            Defect::RefusesWrites => return world.writes.refusing = affected,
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

    /// Looks at the screen, and types what it offers.
    fn operate(&mut self) {
        let status = self.world.status();
        let screen = status.situation.unwrap();
        let hung = screen.waits.iter().find(|it| it.code == Code::NodeHung);
        if let Some(wait) = hung.filter(|_| self.dice.roll(2) == 0) {
            return self.end_processes(&wait.remedy);
        }
        let Some(found) = status.ways_out else {
            let offer = |verb: &str| screen.actions.iter().find(|it| it.command.contains(verb));
            let is_stuck = hung.is_some()
                || screen.waits.iter().any(|it| it.remedy.contains("--override nodes-up="));
            let whole = screen
                .waits
                .iter()
                .flat_map(|it| it.remedy.split('`'))
                .find(|it| it.contains("--override nodes-up="));
            if let Some(start) =
                whole.filter(|_| !self.world.state.rollouts[&self.world.id].plan.repair.is_empty())
            {
                let commands = [offer("rollout abort").unwrap().command.clone(), start.to_owned()];
                return self.type_all(&commands);
            }
            let next = offer("rollout resume").filter(|_| screen.waits.len() == 1);
            let next = next.or_else(|| {
                offer("rollout abort").filter(|_| is_stuck || offer("rollout watch").is_none())
            });
            next.inspect(|it| drop(type_command(&mut self.world, &it.command, "")));
            return;
        };
        found
            .ways
            .iter()
            .flat_map(|way| &way.blockers)
            .for_each(|why| self.end_processes(&why.remedy));
        let open = |kind| found.ways.iter().find(|way| way.kind == kind && way.blockers.is_empty());
        let rollback = open(WayKind::Rollback)
            .filter(|way| self.prefers_rollback && !way.title.contains("failed before"));
        let way = rollback.or_else(|| {
            [WayKind::Forward, WayKind::Fix, WayKind::Finish].into_iter().find_map(open)
        });
        match way {
            Some(way) => self.type_all(&way.commands),
            // A node that began to fail after the abort is not recorded, and last copies are never excused.
            None => self.follow_lacks(
                &found.ways.iter().flat_map(|way| way.blockers.clone()).collect::<Vec<_>>(),
                found.abort.as_deref(),
            ),
        }
    }

    fn fix(&self) -> &'static str {
        let has_failed =
            |it: &&&str| self.world.state.failed_version(&cluster(), &version(it)).is_some();
        self.fixes.iter().find(|it| !has_failed(it)).copied().unwrap_or(SECOND_FIX)
    }

    fn type_all(&mut self, commands: &[String]) {
        for command in commands {
            let fix = self.fix();
            let refusals = type_command(&mut self.world, command, fix);
            // Nobody can foresee when a node in a crash loop is down, or when a second one fails.
            let is_luck = self.defect == Defect::CrashLoop || self.nodes.len() == 2;
            assert!(
                refusals.is_empty() || is_luck,
                "{:?} {:?}: {command}: {refusals:?}",
                self.defect,
                self.nodes
            );
            let lacks_consent = refusals.iter().any(|it| it.code == Code::RollbackUnconfirmed);
            assert!(!lacks_consent, "{command}: {refusals:?}");
            self.follow_lacks(&refusals, None);
            for _ in 0..600 {
                if self.world.rollout_state() == Some(RolloutState::Aborting) {
                    self.step();
                }
            }
            if !command.contains("package add")
                && self.world.state.active_rollout(&cluster()).is_some()
            {
                return;
            }
        }
    }

    fn follow_lacks(&mut self, lacks: &[Reason], abort: Option<&str>) {
        let is_start = |it: &&str| it.starts_with("grayfin") && it.contains("--override nodes-up=");
        let Some((why, start)) =
            lacks.iter().find_map(|why| Some((why, why.remedy.split('`').find(is_start)?)))
        else {
            return;
        };
        self.end_processes(&why.remedy);
        let fix = self.fix();
        type_command(&mut self.world, abort.unwrap_or(start), fix);
    }

    fn end_processes(&mut self, remedy: &str) {
        for node in self.world.model.nodes.clone() {
            let is_hung = node.hangs && remedy.contains(&format!("`kill -9 100` on {}", node.host));
            if is_hung || remedy.contains(&format!("`{}`, end all its nodes", node.host)) {
                self.world.model.set_up(&node.spec.alias, false, self.world.now_ms);
            }
        }
    }

    /// A read-back whose answer is lost in a coordinator's restart takes dozens of rounds.
    fn reaches_health(&mut self) -> bool {
        (0..400).any(|_| {
            (0..5 + self.dice.roll(20)).for_each(|_| self.step());
            self.operate();
            if self.dice.roll(20) == 0 {
                self.world.restart_coordinator();
            }
            self.world.rollout_state() == Some(RolloutState::Succeeded)
                && self.world.status().ways_out.is_none()
        })
    }
}

#[test]
fn the_offered_actions_lead_from_every_defect_to_a_healthy_cluster() {
    assert_eq!(play_every_defect(false), 0);
}

/// In every other run the older version has the defect too.
#[test]
fn the_offered_actions_lead_to_a_healthy_cluster_when_rollback_is_preferred() {
    assert!(play_every_defect(true) >= 15);
}

/// Returns how many runs have ended on the old version.
fn play_every_defect(prefers_rollback: bool) -> usize {
    let mut rollbacks = 0;
    let of_processes = [Defect::NeverStarts, Defect::Crashes, Defect::CrashLoop, Defect::Hangs];
    let cases = of_processes.into_iter().flat_map(|it| [(it, "ctl"), (it, "node")]);
    let cases = cases.chain([(Defect::FailsQueries, "node"), (Defect::RefusesWrites, "node")]);
    let hosts: [&[u64]; 5] = [&[2], &[3], &[1], &[2, 3], &[2, 4]];
    let runs = cases.flat_map(|case| hosts.map(|numbers| (case, numbers)));
    for (seed, ((defect, role), numbers)) in (0..).zip(runs) {
        let mut scenario = Scenario::new(defect, role, numbers, seed, prefers_rollback);
        let is_healthy = scenario.reaches_health();
        let Scenario { world, bad_versions, .. } = scenario;
        let case = format!("seed {seed}: {defect:?} of {role} {numbers:?}");
        assert!(is_healthy, "{case}: {:?} {:?}", world.screen().waits, world.status().ways_out);
        assert_healthy(&world, &case);
        assert!(!bad_versions.contains(&world.model.target), "{case}");
        rollbacks += usize::from(world.model.target == OLD);
    }
    rollbacks
}

fn assert_healthy(world: &World, case: &str) {
    let is_well =
        world.model.nodes.iter().all(|it| it.answers && it.version == version(world.model.target));
    assert!(is_well && problems(world).is_empty(), "{case}: {:?}", problems(world));
}

fn is_at_rest(world: &World) -> bool {
    world.rollout_state().is_some_and(|it| it.is_final() || it == RolloutState::Paused)
}

/// Types the commands of the way `kind`, or of the one that finishes. Returns whether any way was left.
fn take_printed_way(
    world: &mut World,
    kind: WayKind,
    case: &str,
    settle: impl Fn(&mut World),
) -> bool {
    let Some(found) = world.status().ways_out else { return false };
    let way = found.ways.iter().find(|it| [kind, WayKind::Finish].contains(&it.kind));
    let commands = &way.unwrap_or_else(|| panic!("{case}: {found:?}")).commands;
    for command in commands.iter().filter(|it| !it.contains("package add")) {
        assert_eq!(type_command(world, command, FIX), [], "{case}: {command}");
        settle(world);
    }
    if world.rollout_state() == Some(RolloutState::Paused) {
        world.control(ControlAction::Resume);
        settle(world);
        assert_eq!(world.rollout_state(), Some(RolloutState::Succeeded), "{case}");
    }
    true
}

/// The host fails once, with each code that fails a host. The circumstances and the chosen way go round.
#[test]
fn the_printed_commands_lead_out_of_every_row_of_the_table() {
    let of_steps = |code: &&Code| {
        code_policy(**code).failure.is_some_and(|it| {
            ![Recording::AtOnce, Recording::AtHalt, Recording::AfterReadBack]
                .contains(&it.recording)
        })
    };
    let cases =
        Code::ALL.iter().filter(of_steps).flat_map(|code| [2, 3, 1].map(|number| (*code, number)));
    for (round, (code, number)) in cases.enumerate() {
        let (kind, is_closed, is_shared) =
            ([WayKind::Fix, WayKind::Rollback][round % 2], round % 5 < 2, round % 7 < 2);
        let case =
            format!("{code:?} on db{number}, {kind:?}, closed {is_closed}, shared {is_shared}");
        let mut world = started(&request(CANARY), |_| FAST);
        let graph = Pipeline::new(PipelineId::Graph("bars".to_owned()), PipelineHealth::Healthy);
        world.pipelines.graphs = Some(Observed::Known(vec![graph]));
        if is_shared {
            world.add_neighbour();
        }
        fail_join(&mut world, number, code);
        world.agents.get_mut(&host(number)).unwrap().fault = None;
        if is_closed {
            freeze(&mut world);
            tell(&mut world, Vec::new());
        }
        for _ in 0..4 {
            if !take_printed_way(&mut world, kind, &case, |world| world.until(&case, is_at_rest)) {
                break;
            }
            // The repair has not waited for the window. The healthy hosts do.
            assert_eq!(records(&world).0, [], "{case}");
            world.state.fleet.freezes.clear();
            world.steps(10);
        }
        assert_healthy(&world, &case);
    }
}

/// The rows that no step of a host reports, and that no defect of a node shows.
#[test]
fn the_printed_commands_recover_from_lost_rows_and_a_failed_site_check() {
    let cases = [Code::CanaryLoss, Code::SiteCheckFailed]
        .into_iter()
        .flat_map(|code| [2, 3, 1].map(|number| (code, number)));
    for ((code, number), kind) in
        cases.flat_map(|case| [(case, WayKind::Fix), (case, WayKind::Rollback)])
    {
        let case = format!("{code:?} on db{number}, {kind:?}");
        let mut world = started(&PlanRequest { site_check: true, ..request(CANARY) }, |_| FAST);
        let run_until =
            |world: &mut World, verdict: CheckVerdict, is_done: &dyn Fn(&World) -> bool| {
                let is_reached = (0..3_000).any(|_| {
                    play(world, 1, |_| verdict);
                    is_done(world)
                });
                assert!(is_reached, "{case}: {:?}", world.screen().waits);
            };
        let rests = |it: &World| is_at_rest(it) || it.rollout_state() == Some(RolloutState::Halted);
        run_until(&mut world, CheckVerdict::Pass, &|it| it.phase(number) == HostPhase::Recovering);
        let is_loss = code == Code::CanaryLoss;
        world.agents.values_mut().for_each(|agent| agent.rows_lost = is_loss.into());
        run_until(
            &mut world,
            if is_loss { CheckVerdict::Pass } else { CheckVerdict::Halt },
            &rests,
        );
        assert_eq!(world.until_halted().code, code);
        for _ in 0..4 {
            let settle = |world: &mut World| {
                run_until(world, CheckVerdict::Pass, &rests);
                world.agents.values_mut().for_each(|agent| agent.rows_lost = 0);
            };
            if !take_printed_way(&mut world, kind, &case, settle) {
                break;
            }
            world.steps(10);
        }
        assert_healthy(&world, &case);
    }
}
