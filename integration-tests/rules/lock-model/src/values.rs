//! The small values that the model's states and messages are made of.

use grayfin_coordinator_core::state::OrderKind;
use grayfin_types::{
    ClusterId, Code, HostId, RolloutId, Token,
    host_sequence::{LeftDown, SequenceState},
    plan::{HostPlan, MaintenanceTurn, Plan, Policy},
    step::Step,
};

/// How many host agents the model has.
pub const HOSTS: usize = 3;

/// The host that the tool works on.
pub const TOOL_HOST: u8 = 0;

/// The group's id, the same in every copy of its state.
pub const GROUP: &str = "group";

/// How many clusters there can be.
pub const CLUSTERS: usize = 2;

pub fn cluster(number: u8) -> ClusterId {
    format!("cluster{number}").parse().expect("a word is a cluster's id")
}

/// The cluster of a rollout: each has two, one after the other.
pub const fn cluster_of(rollout: u8) -> u8 {
    rollout.saturating_sub(1) / 2
}

/// A cluster's first or second rollout.
pub const fn rollout_of(cluster: u8, second: bool) -> u8 {
    cluster * 2 + 1 + second as u8
}

pub fn cluster_number(cluster: &ClusterId) -> u8 {
    trailing_number(cluster.as_str())
}

pub fn host(number: u8) -> HostId {
    format!("host{number}").parse().expect("a word is a host's id")
}

pub fn host_number(host: &HostId) -> u8 {
    trailing_number(host.as_str())
}

pub fn rollout(number: u8) -> RolloutId {
    format!("r{number}").parse().expect("a word is a rollout's id")
}

pub fn rollout_number(id: &RolloutId) -> u8 {
    trailing_number(id.as_str())
}

/// The number at the end of an id.
fn trailing_number(id: &str) -> u8 {
    id.bytes().last().map_or(0, |digit| digit.saturating_sub(b'0'))
}

/// A small number of the model; what the bounds allow never comes near 255.
pub fn to_u8(number: u64) -> u8 {
    u8::try_from(number).expect("the bounds keep every number small")
}

/// The plan of a cluster's rollouts: these hosts, nothing else that the protocol looks at.
pub fn plan(of: u8, hosts: impl Iterator<Item = HostId>) -> Plan {
    let hosts = hosts.map(HostPlan::minimal);
    let target = "2.00.8.12".parse().expect("a version");
    Plan {
        hash: "h".to_owned(),
        policy: Policy { start_attempts: 0, ..Policy::default() },
        ..Plan::minimal(cluster(of), target, hosts.collect())
    }
}

/// Tells whether a rollout is the turn of the tool, where there is one.
pub const fn is_turn(rollout: u8, tool: bool) -> bool {
    tool && rollout == rollout_of(0, false)
}

/// The turn of the tool.
pub fn turn() -> MaintenanceTurn {
    MaintenanceTurn {
        host: host(TOOL_HOST),
        tool: "ssh".to_owned(),
        boot_id: None,
        renews: true,
        reboots: false,
    }
}

/// The mark of a left-down host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Mark {
    token: u8,
    rollout: u8,
}

impl Mark {
    pub fn from_left_down(mark: &LeftDown) -> Self {
        Self { token: to_u8(mark.token.0), rollout: rollout_number(&mark.rollout) }
    }

    pub fn to_left_down(self) -> LeftDown {
        let Plan { cluster, target, .. } = plan(cluster_of(self.rollout), std::iter::empty());
        let failure = SequenceKind::Failed { first_start: true }.to_state();
        LeftDown {
            cluster,
            token: Token(self.token.into()),
            rollout: rollout(self.rollout),
            target,
            is_upgrade: true,
            nodes: Vec::new(),
            failure,
        }
    }
}

/// A sequence's state without its text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SequenceKind {
    /// A step is under way.
    Running,
    /// A tool has the host.
    Lent,
    /// Up, with the new version.
    Up,
    /// Refused, nothing was taken down.
    Refused,
    /// Up again, with the old version.
    Undone,
    /// Failed; with the first start made or not.
    Failed {
        /// It was made.
        first_start: bool,
    },
    /// The lock is closed.
    Closed,
    /// The same, and the host is left down.
    LeftDown(Mark),
}

impl SequenceKind {
    /// Drops the text.
    pub const fn from_state(state: &SequenceState) -> Self {
        match state {
            SequenceState::Running { .. } => Self::Running,
            SequenceState::Lent => Self::Lent,
            SequenceState::Up => Self::Up,
            SequenceState::Refused { .. } => Self::Refused,
            SequenceState::Undone { .. } => Self::Undone,
            SequenceState::Failed { first_start, .. } => Self::Failed { first_start: *first_start },
            SequenceState::Closed => Self::Closed,
        }
    }

    /// Fills in the text.
    pub fn to_state(self) -> SequenceState {
        let (step, code, message) = (Step::Stop, Code::StopFailed, String::new());
        match self {
            Self::Running => SequenceState::Running { step },
            Self::Lent => SequenceState::Lent,
            Self::Up => SequenceState::Up,
            Self::Refused => SequenceState::Refused { step: Step::Guard, code, message },
            Self::Undone => SequenceState::Undone { step, code, message },
            Self::Failed { first_start } => {
                SequenceState::Failed { step, code, message, first_start }
            }
            Self::Closed | Self::LeftDown(_) => SequenceState::Closed,
        }
    }
}

/// What a message to a host agent asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MessageKind {
    /// A promise for this cluster.
    Promise(u8),
    /// An order with this number.
    Order {
        number: u8,
        /// What to do.
        kind: OrderKind,
        /// For which rollout, and so for which cluster.
        rollout: u8,
    },
}

/// A message to a host agent. It stays deliverable for ever, any number of times, in any order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Message {
    /// To which host's agent.
    pub to: u8,
    /// Of which of the two coordinators' states.
    pub from: u8,
    /// The sender's incarnation.
    pub incarnation: u8,
    /// The sender's term.
    pub term: u8,
    pub token: u8,
    /// What it asks for.
    pub asked: MessageKind,
}
