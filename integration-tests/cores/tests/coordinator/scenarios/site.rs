//! The cluster of a night, and what its cause does to it.

use grayfin_coordinator_core::ways_out;
use grayfin_types::{
    Code, HostId, NodeAlias,
    reason::Observed,
    rollout::{HostPhase, RolloutState},
    step::Step,
    ways_out::{WaysOut, WaysRequest},
};

use super::{Cause, Night, Symptom};
use crate::{
    new_version::serving::{CANARY, behave},
    repairs::{
        dead_ends::availability,
        failures::{FIX, restart},
    },
    support::{
        agent::Fault,
        model::{Model, NEW, OLD, alias, cluster, host, version},
        probes::FAST,
        world::{STEP_MS, World, request},
    },
};

pub(super) struct NightSite {
    pub(super) night: Night,
    pub(super) world: World,
    pub(super) is_mended: bool,
    /// A cause that strikes once has done so.
    has_struck: bool,
}

impl NightSite {
    pub(super) fn new(night: Night) -> Self {
        let mut world = World::new(3);
        world.policy.recover_timeout_ms = 15_000;
        let is_restart = matches!(night.cause, Cause::Setting(_));
        world.model.settings = is_restart.into();
        assert!(world.start(&if is_restart { restart() } else { request(CANARY) }).ready);
        Self { night, world, is_mended: false, has_struck: false }
    }

    pub(super) fn host(&self) -> HostId {
        host(self.night.host)
    }

    fn node(&self, role: &str) -> NodeAlias {
        alias(&format!("{role}{}", self.night.host))
    }

    fn step(&mut self) {
        self.inject();
        let (had_quorum, before) = availability(&self.world.model);
        self.world.step();
        let (has_quorum, chunks) = availability(&self.world.model);
        assert!(has_quorum >= had_quorum && chunks.is_superset(&before), "S4: {:?}", self.night);
    }

    pub(super) fn wait(&mut self, seconds: u64) {
        (0..seconds * 1_000 / STEP_MS).for_each(|_| self.step());
    }

    /// Waits until the rollout has ended or needs an operator, for two minutes at most.
    pub(super) fn settle(&mut self) {
        let rests = |it: RolloutState| {
            it.is_final() || matches!(it, RolloutState::Halted | RolloutState::Paused)
        };
        for _ in 0..120 {
            let has_rested = self.world.rollout_state().is_some_and(rests);
            self.wait(1);
            if has_rested {
                return;
            }
        }
    }

    /// Whether the host is up after its upgrade, and watched.
    fn has_joined(&self) -> bool {
        let run = self.world.state.rollouts[&self.world.id].host(&self.host()).unwrap();
        match run.phase() {
            HostPhase::Working { .. } => false,
            HostPhase::Recovering => run.watched.is_some(),
            _ => self.world.model.of_host(&self.host()).all(|it| it.version != version(OLD)),
        }
    }

    fn inject(&mut self) {
        let (cause, node, now_ms) = (self.night.cause, self.node("node"), self.world.now_ms);
        let strikes = self.has_joined() && !std::mem::replace(&mut self.has_struck, true);
        match cause {
            Cause::Hook => {
                let agent = self.world.agents.get_mut(&self.host()).unwrap();
                agent.fault = (!self.is_mended).then_some(Fault::Fail(Step::Join));
                agent.failure_code = Code::HookFailed;
            }
            Cause::Login if strikes => {
                self.world.tamper = |facts| {
                    facts.login_failure = Some("refused".to_owned());
                    facts
                        .nodes
                        .iter_mut()
                        .for_each(|it| it.ready = Observed::Unknown("refused".to_owned()));
                };
            }
            Cause::Administrator if strikes => self.world.model.shut_down(&node, now_ms),
            Cause::OldNode if strikes => self.world.model.set_up(&alias("node3"), false, now_ms),
            _ => cause.symptom().into_iter().for_each(|it| self.show(it, strikes)),
        }
    }

    fn show(&mut self, symptom: Symptom, is_first_time: bool) {
        let bad: &[&str] = match self.night.cause {
            Cause::Version(_) => &[NEW],
            Cause::VersionWithoutFix(_) => &[NEW, FIX],
            _ if self.is_mended => &[],
            Cause::Setting(_) => &[OLD],
            _ => &[NEW, FIX],
        };
        let bad = Vec::from_iter(bad.iter().map(|it| version(it)));
        let node = match symptom {
            Symptom::NoStart(role) | Symptom::Crash(role) => self.node(role),
            _ => self.node("node"),
        };
        let has_joined = self.has_joined();
        let world = &mut self.world;
        let is_affected = bad.contains(&world.model.node_mut(node.as_str()).version);
        match symptom {
            Symptom::NoStart(_) => world.model.node_mut(node.as_str()).fails_in = bad,
            Symptom::Crash(_) if is_affected && has_joined => {
                world.model.set_up(&node, false, world.now_ms);
            }
            Symptom::FailsQueries => {
                behave(world, move |it| FAST.filter(|_| !is_affected || it.spec.alias != node));
            }
            Symptom::RefusesWrites => {
                world.writes.refusing = Vec::from_iter(is_affected.then_some(node));
            }
            Symptom::LosesReplicas if is_first_time => {
                world.model.chunks[0].current_on.retain(|it| *it != node);
            }
            Symptom::Crash(_) | Symptom::LosesReplicas => {}
        }
    }

    /// Does what is possible at the site. It mends no version, but lost replicas can be copied.
    pub(super) fn mend(&mut self) {
        if std::mem::replace(&mut self.is_mended, true) {
            return;
        }
        self.world.model.chunks = Model::new(3).chunks;
        match self.night.cause {
            Cause::Administrator => self.set_up(&[self.node("node")], true),
            Cause::Login => self.world.tamper = |_| {},
            Cause::OldNode => self.set_up(&[alias("node3")], true),
            _ => {}
        }
        self.wait(3);
    }

    pub(super) fn set_up(&mut self, nodes: &[NodeAlias], is_up: bool) {
        nodes.iter().for_each(|node| self.world.model.set_up(node, is_up, self.world.now_ms));
    }

    /// Whether every node answers with this version, and has the present settings.
    pub(super) fn runs(&self, expected: &str) -> bool {
        let Model { nodes, settings, .. } = &self.world.model;
        nodes
            .iter()
            .all(|it| it.answers && it.version == version(expected) && it.settings == *settings)
    }

    /// What `rollout repair` shows.
    pub(super) fn ways_out(&self) -> Option<WaysOut> {
        let World { state, view, now_ms, .. } = &self.world;
        ways_out::find(state, view, &WaysRequest::new(cluster()), *now_ms)
    }

    pub(super) fn alarms(&self) -> usize {
        let notifications = self.world.state.notifications.pending.iter();
        notifications.filter(|it| it.text.contains("needs you now")).count()
    }
}
