//! Messages and simulation events.

use grayfin_agent_core::entries::{LeaderEpoch, Order};
use grayfin_coordinator_core::{
    decide::permit::Request,
    state::commands::{CanaryReported, OrderAnswered, PromiseAnswered},
};
use grayfin_types::{
    HostId, Token, cluster::ClusterFacts, host::HostFacts, host_sequence::Report,
    temporary_settings::TemporarySettings,
};

use crate::late::DelayedEffect;

/// From a coordinator to a host agent.
#[derive(Debug, Clone)]
pub enum ToHost {
    /// A promise is asked for, so that this host can be held.
    Promise(LeaderEpoch, Token, HostId),
    Order(Box<Order>),
    /// Temporary settings are asked for.
    Temporary(LeaderEpoch, TemporarySettings),
    /// The answer to a request for a permit.
    Go {
        /// Who answers.
        by: LeaderEpoch,
        /// The lock.
        token: Token,
        request: u64,
        /// True if the nodes may be stopped now.
        allowed: bool,
        /// It led, confirmed, when it decided: known to the simulator alone.
        confirmed: bool,
    },
}

/// From a host agent to a coordinator.
#[derive(Debug, Clone)]
pub enum FromHost {
    /// The answer to a promise request.
    Promise(PromiseAnswered),
    Answer(OrderAnswered),
    Report(Report),
    /// A request for a permit.
    Go(Request),
    /// The canary's report.
    Canary(CanaryReported),
    Host(Box<HostFacts>),
    Cluster(Box<ClusterFacts>),
}

/// An event in the simulation's queue.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "most events in the queue are messages")]
pub enum SimEvent {
    /// The cluster's own time passes.
    Tick,
    /// The coordinators' own time passes.
    CoordinatorTick,
    /// A coordinator looks what to decide.
    Decide {
        group: usize,
        /// Which coordinator.
        replica: usize,
    },
    /// A group elects a leader.
    Elect {
        /// The group, by its number.
        group: usize,
    },
    /// A coordinator's process starts.
    ReplicaStart {
        group: usize,
        /// Which coordinator.
        replica: usize,
    },
    /// A message reaches a host agent.
    ToHost {
        /// The host, by its place in the cluster.
        host: usize,
        /// The ledger that it was meant for.
        line: u64,
        /// The session in which it was sent.
        session: u64,
        /// It dies with that session; else it may come late, over another one.
        bound: bool,
        /// What it is told.
        message: ToHost,
    },
    /// A message reaches a coordinator.
    FromHost {
        /// From which.
        host: usize,
        /// Over which session.
        session: u64,
        message: FromHost,
    },
    /// A host agent continues.
    Wake {
        /// The host, by its place in the cluster.
        host: usize,
        /// Which process of it.
        life: u64,
    },
    /// It tries to reach a coordinator.
    Connect {
        /// The host, by its place in the cluster.
        host: usize,
        /// Which process of it.
        life: u64,
    },
    Look {
        /// The host, by its place in the cluster.
        host: usize,
        /// Which process of it.
        life: u64,
    },
    /// Its process starts.
    AgentStart {
        /// The host, by its place in the cluster.
        host: usize,
    },
    /// The machine has power again.
    PowerOn {
        /// The host, by its place in the cluster.
        host: usize,
    },
    /// A host agent looks after its controller.
    Settings {
        /// The host, by its place in the cluster.
        host: usize,
        /// Which process of it.
        life: u64,
    },
    /// Something comes late.
    Late(DelayedEffect),
    /// Something goes wrong.
    Fault,
    /// The coordinators' group changes.
    Members,
    /// A step of the host that is worked on is to go wrong.
    Step,
    /// A link heals.
    Heal {
        /// Which host's.
        host: usize,
    },
    /// The clone of the coordinators ends.
    CloneEnds,
    /// An operator looks and acts.
    Operator,
}
