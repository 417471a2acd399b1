//! The kind of a rollout. Plans, requests and statuses store it as four fields; everything else
//! asks here.

use serde::Serialize;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum RolloutKind {
    Upgrade,
    /// Every node gets the version that it has.
    Restart,
    /// Back to the version from before the last upgrade.
    Rollback,
    /// Another tool has one host.
    Turn,
    /// Stops the failing nodes of a failed host, and leaves them down.
    Isolation,
}

impl RolloutKind {
    pub const ALL: [Self; 5] =
        [Self::Upgrade, Self::Restart, Self::Rollback, Self::Turn, Self::Isolation];

    /// Only an invalid request has more than one of the first three. An isolation is stored as a
    /// restart with the nodes that stay down.
    pub(crate) const fn from_flags(
        turn: bool,
        restart: bool,
        rollback: bool,
        isolation: bool,
    ) -> Self {
        match (rollback, turn, restart) {
            (true, _, _) => Self::Rollback,
            (false, true, _) => Self::Turn,
            (false, false, true) if isolation => Self::Isolation,
            (false, false, true) => Self::Restart,
            (false, false, false) => Self::Upgrade,
        }
    }

    /// Its name on screens, in JSON and in metrics.
    pub const fn noun(self) -> &'static str {
        match self {
            Self::Upgrade => "upgrade",
            Self::Restart => "restart",
            Self::Rollback => "rollback",
            Self::Turn => "turn",
            Self::Isolation => "isolation",
        }
    }

    /// Whether it installs a package.
    pub const fn replaces_software(self) -> bool {
        match self {
            Self::Upgrade | Self::Rollback => true,
            Self::Restart | Self::Turn | Self::Isolation => false,
        }
    }

    /// Whether Grayfin itself stops, starts and judges the nodes.
    pub const fn controls_nodes(self) -> bool {
        match self {
            Self::Upgrade | Self::Restart | Self::Rollback | Self::Isolation => true,
            Self::Turn => false,
        }
    }

    /// Whether it starts nodes on a version that they have run before. The hosts that it does not
    /// stop are not judged.
    pub const fn starts_known_version(self) -> bool {
        match self {
            Self::Restart | Self::Rollback | Self::Isolation => true,
            Self::Upgrade | Self::Turn => false,
        }
    }

    // No `matches!`: a new kind must not compile before it has answered these too.

    pub const fn is_upgrade(self) -> bool {
        match self {
            Self::Upgrade => true,
            Self::Restart | Self::Rollback | Self::Turn | Self::Isolation => false,
        }
    }

    /// An isolation counts too: it is the first half of a restart, and a repair does the second.
    pub const fn is_restart(self) -> bool {
        match self {
            Self::Restart | Self::Isolation => true,
            Self::Upgrade | Self::Rollback | Self::Turn => false,
        }
    }

    pub const fn is_rollback(self) -> bool {
        match self {
            Self::Rollback => true,
            Self::Upgrade | Self::Restart | Self::Turn | Self::Isolation => false,
        }
    }

    pub const fn is_turn(self) -> bool {
        match self {
            Self::Turn => true,
            Self::Upgrade | Self::Restart | Self::Rollback | Self::Isolation => false,
        }
    }

    pub const fn is_isolation(self) -> bool {
        match self {
            Self::Isolation => true,
            Self::Upgrade | Self::Restart | Self::Rollback | Self::Turn => false,
        }
    }
}
