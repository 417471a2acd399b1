//! A healthy cluster whose facts a test bends, and a gate that is asked about it.

use std::sync::Arc;

use grayfin_coordinator_core::gates::{Gate, GateInput, GatePhase, evaluate_gates, is_passing};
use grayfin_types::{
    Code, HostId,
    cluster::ClusterFacts,
    host::HostFacts,
    plan::{CanarySpec, Override, Policy},
    reason::{CheckDecision, Observed},
};

use crate::support::{
    model::{NEW, cluster, host, version},
    world::{World, policy},
};

/// A cluster that is looked at, and what a gate is asked with.
pub(crate) struct GateFixture {
    pub(crate) world: World,
    pub(crate) hosts: Vec<HostId>,
    pub(crate) moment: GatePhase,
    pub(crate) policy: Policy,
    pub(crate) target: String,
    pub(crate) overrides: Vec<Override>,
    pub(crate) losses: Vec<String>,
    pub(crate) accepted: Option<String>,
    pub(crate) canary: CanarySpec,
}

pub(crate) fn unknown<T>() -> Observed<T> {
    Observed::Unknown("it was not readable".to_owned())
}

impl GateFixture {
    pub(crate) fn new(hosts: usize) -> Self {
        let mut world = World::new(hosts);
        world.look_around(NEW);
        Self {
            world,
            hosts: (1..=hosts).map(host).collect(),
            moment: GatePhase::Start,
            policy: policy(),
            target: NEW.to_owned(),
            overrides: Vec::new(),
            losses: Vec::new(),
            accepted: None,
            canary: CanarySpec::Off,
        }
    }

    pub(crate) fn host(&mut self, number: usize) -> &mut HostFacts {
        let seen = self.world.view.hosts.get_mut(&host(number)).unwrap();
        &mut Arc::make_mut(seen.facts.get_mut(&cluster()).unwrap()).value
    }

    pub(crate) fn cluster(&mut self) -> &mut ClusterFacts {
        let seen = self.world.view.clusters.get_mut(&cluster()).unwrap();
        &mut seen.facts.as_mut().unwrap().value
    }

    pub(crate) fn chunks(&mut self) -> &mut grayfin_types::cluster::ChunkFacts {
        let seen = self.world.view.clusters.get_mut(&cluster()).unwrap();
        Arc::make_mut(&mut seen.chunks.as_mut().unwrap().facts)
    }

    pub(crate) fn node_down(&mut self, name: &str) {
        if let Observed::Known(nodes) = &mut self.cluster().nodes {
            nodes.iter_mut().find(|n| n.spec.alias.as_str() == name).unwrap().up = false;
        }
    }

    pub(crate) fn ask(&self, gate: Gate) -> CheckDecision {
        self.find(gate).0
    }

    pub(crate) fn find(&self, gate: Gate) -> (CheckDecision, bool) {
        let finding = self.with_input(|input| evaluate_gates([gate], input).remove(0));
        let passes = is_passing(&finding);
        (finding.decision, passes)
    }

    /// Judges by what the facts say now.
    pub(crate) fn with_input<T>(&self, judge: impl FnOnce(&GateInput<'_>) -> T) -> T {
        let cluster = cluster();
        let target = version(&self.target);
        let input = GateInput {
            repair: &[],
            request: None,
            state: &self.world.state,
            view: &self.world.view,
            now_ms: self.world.now_ms,
            phase: self.moment,
            cluster: &cluster,
            policy: &self.policy,
            target: &target,
            hosts: &self.hosts,
            overrides: &self.overrides,
            accepted_losses: &self.losses,
            compat_accepted: self.accepted.as_deref(),
            proof_accepted: false,
            canary: &self.canary,
            turn: None,
            kind: grayfin_types::RolloutKind::Upgrade,
            rollback: None,
            schedule: &grayfin_types::plan::Schedule::default(),
            rollout: None,
        };
        judge(&input)
    }

    pub(crate) fn goes(&self, gate: Gate) {
        let found = self.ask(gate);
        assert_eq!(found, CheckDecision::Pass, "{}", gate.name());
    }

    /// Checks that it stands against it, with a code, naming a subject, and with a remedy.
    pub(crate) fn against(&self, gate: Gate, stop: bool, code: Code, subject: &str) {
        let found = self.ask(gate);
        let is_stop = matches!(found, CheckDecision::Block { .. });
        let about =
            |r: &grayfin_types::reason::Reason| r.code == code && r.subject.contains(subject);
        assert!(found.reasons().iter().any(about), "{}: {found:#?}", gate.name());
        assert_eq!(is_stop, stop, "{}: {found:#?}", gate.name());
        assert!(found.reasons().iter().all(|r| !r.remedy.is_empty() && !r.evidence.is_empty()));
    }

    pub(crate) fn holds(&self, gate: Gate, code: Code, subject: &str) {
        self.against(gate, false, code, subject);
    }

    pub(crate) fn stops(&self, gate: Gate, code: Code, subject: &str) {
        self.against(gate, true, code, subject);
    }
}

pub(crate) fn after_a_while(hosts: usize, ms: u64) -> GateFixture {
    let mut bench = GateFixture::new(hosts);
    bench.world.now_ms += ms;
    bench
}
