//! The steps of a host's upgrade, one row each. The host agent, the coordinator and the test
//! doubles all read this table.

use serde::{Deserialize, Serialize};

use self::{
    Precondition::{Leader, NodesUp},
    Timeout::{Backup, Fixed, Join, Start, Stop, Upgrade},
};

/// Whether a step or a temporary setting is carried out, or taken back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    Forward,
    Undo,
}

impl Direction {
    /// Reports store the direction as a flag.
    pub const fn from_undo_flag(is_undo: bool) -> Self {
        if is_undo { Self::Undo } else { Self::Forward }
    }

    pub const fn is_undo(self) -> bool {
        matches!(self, Self::Undo)
    }
}

/// Generates [`Step`] from the table: a variant for each row, and the row behind [`Step::spec`].
macro_rules! steps {
    ($($(#[$doc:meta])* $step:ident => $spec:expr,)*) => {
        /// One step of a host's upgrade. The variants are in the order in which they run.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(rename_all = "snake_case")]
        pub enum Step {
            $($(#[$doc])* $step,)*
        }

        impl Step {
            pub const ALL: [Self; [$(Self::$step),*].len()] = [$(Self::$step),*];

            pub const fn spec(self) -> StepSpec {
                match self {
                    $(Self::$step => $spec,)*
                }
            }
        }
    };
}

steps! {
    /// Verifies and unpacks the package next to the installation, and checks disk space. Needs no lock.
    Stage => StepSpec {
        name: "stage",
        wording: "preparing",
        effect: Effect::Unpacks,
        // It copies and unpacks as much as a backup and an upgrade do.
        timeout: &[Backup, Upgrade],
        rollback: Rollback::None,
        needs: &[],
    },
    /// Checks from this host that the cluster can do without it (S4).
    Guard => StepSpec {
        name: "guard",
        wording: "checking before the stop",
        effect: Effect::ReadOnly,
        // Counting tens of millions of chunks takes minutes. Nothing is stopped yet.
        timeout: &[Fixed { ms: 600_000 }],
        rollback: Rollback::None,
        needs: &[Leader],
    },
    /// Disables automatic restarts, flushes caches, and stops data nodes, compute nodes and the DolphinDB agent.
    Quiesce => StepSpec {
        name: "quiesce",
        wording: "stopping the data nodes",
        effect: Effect::StopsDataNodes,
        // The backup's pre-copy, the flush, then the DolphinDB agent and its nodes one after the other.
        timeout: &[Backup, Fixed { ms: 75_000 }, Stop, Stop],
        rollback: Rollback::Undo(&[Start, Join]),
        needs: &[Leader],
    },
    /// Stops the remaining processes of the installation.
    Stop => StepSpec {
        name: "stop",
        wording: "stopping",
        effect: Effect::StopsControllers,
        timeout: &[Stop],
        rollback: Rollback::Undo(&[Start]),
        needs: &[],
    },
    /// Turns the interlock on, then copies and verifies metadata and software.
    Backup => StepSpec {
        name: "backup",
        wording: "backing up",
        effect: Effect::BacksUp,
        timeout: &[Backup],
        rollback: Rollback::Undo(&[Backup]),
        needs: &[],
    },
    /// Replaces the software.
    Upgrade => StepSpec {
        name: "upgrade",
        wording: "replacing the software",
        effect: Effect::ReplacesSoftware,
        timeout: &[Upgrade],
        rollback: Rollback::Undo(&[Upgrade]),
        needs: &[],
    },
    /// Turns the interlock off and starts the nodes in order. The point of no return (S12).
    Start => StepSpec {
        name: "start",
        wording: "starting",
        effect: Effect::StartsNodes,
        timeout: &[Start],
        // The proof reads every file of the metadata once more.
        rollback: Rollback::IfUnchanged(&[Backup]),
        needs: &[Leader],
    },
    /// Verifies process, version, role and readiness of every node of the host.
    Join => StepSpec {
        name: "join",
        wording: "joining the cluster",
        effect: Effect::ReadOnly,
        timeout: &[Join],
        rollback: Rollback::None,
        needs: &[Leader, NodesUp],
    },
}

const _: () = assert!(Step::ALL.len() == Step::Join as usize + 1, "no step may follow `join`");

/// A row of the step table: everything about a [`Step`] except its implementation.
#[derive(Debug, Clone, Copy)]
pub struct StepSpec {
    /// As in JSON, logs and fail points.
    pub name: &'static str,
    /// What status shows while it runs.
    pub wording: &'static str,
    pub effect: Effect,
    /// The step's timeout is the sum of these.
    pub timeout: &'static [Timeout],
    pub rollback: Rollback,
    /// The cluster checks that it waits for. Status names those that fail.
    pub needs: &'static [Precondition],
}

/// What a step does to its host. Test doubles simulate a step by this.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    ReadOnly,
    /// Writes only next to the installation.
    Unpacks,
    StopsDataNodes,
    StopsControllers,
    BacksUp,
    ReplacesSoftware,
    StartsNodes,
}

/// One term of a step's timeout: a timeout of the rollout's policy, or a fixed time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Timeout {
    Stop,
    Backup,
    Upgrade,
    /// Once for each wave of nodes.
    Start,
    Join,
    Fixed {
        ms: u64,
    },
}

/// Whether a step can be undone, and the timeout for that.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rollback {
    /// It leaves nothing to undo.
    None,
    /// It is undone when it or a later step fails before the first start.
    Undo(&'static [Timeout]),
    /// Only on proof that it changed nothing.
    IfUnchanged(&'static [Timeout]),
}

/// A state of the cluster without which a step cannot finish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Precondition {
    /// The controllers agree on a leader.
    Leader,
    NodesUp,
}

impl Step {
    pub const fn name(self) -> &'static str {
        self.spec().name
    }

    pub const fn effect(self) -> Effect {
        self.spec().effect
    }

    pub const fn takes_nodes_down(self) -> bool {
        matches!(self.effect(), Effect::StopsDataNodes | Effect::StopsControllers)
    }

    pub const fn is_undoable(self) -> bool {
        matches!(self.spec().rollback, Rollback::Undo(_))
    }

    /// Whether the host still serves when this step has ended.
    pub fn precedes_downtime(self) -> bool {
        Self::ALL.into_iter().all(|step| step > self || !step.takes_nodes_down())
    }

    /// Whether the new version may have run once this step has begun.
    pub fn is_past_first_start(self) -> bool {
        self >= Self::Start
    }

    /// The undoable steps, last first.
    pub fn rollback_order() -> impl Iterator<Item = Self> {
        Self::ALL.into_iter().rev().filter(|step| step.is_undoable())
    }
}

impl std::fmt::Display for Step {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}
