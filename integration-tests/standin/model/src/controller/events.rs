//! A controller's inputs and actions.

use crate::ids::{Alias, RequestId};
use crate::message::{Answer, LeaderRequest, Order};
use crate::raft::{self, Persist, Term};

/// An event for the controller.
#[derive(Clone, Debug, PartialEq)]
pub enum Input {
    /// Time passed.
    Tick,
    /// Another controller spoke.
    Raft {
        /// The controller that spoke.
        from: Alias,
        /// What it said.
        message: raft::Message,
    },
    /// A node, or this node's own evaluator, asks; exactly one [`Action::Reply`] follows.
    Ask {
        /// The driver's number for it.
        request: RequestId,
        /// What is asked.
        ask: LeaderRequest,
    },
    /// What became of an [`Action::Order`] with that token.
    Ordered {
        token: u64,
        /// The node's answer, or why there is none.
        result: Result<Answer, String>,
    },
    /// `setDatanodeRestartInterval`, in milliseconds.
    SetRestart(Option<u64>),
    /// `suspendRecovery` and `resumeRecovery`.
    SuspendRecovery(bool),
    /// `triggerNodeReport`: a node is to report all its chunks again.
    AskReport(Alias),
    /// A fault: give leadership up and keep quiet for so long.
    StepDown {
        /// Milliseconds on top of the ordinary election wait.
        quiet_ms: u64,
    },
}

/// What the driver has to do.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Durable before anything after it.
    Persist(Persist),
    /// One-way, to another controller.
    SendRaft {
        /// The controller that it is for.
        to: Alias,
        /// What it is told.
        message: raft::Message,
    },
    /// The answer to an [`Input::Ask`].
    Reply {
        /// The driver's number.
        request: RequestId,
        answer: Answer,
    },
    /// A request to a node that is not a controller; the outcome comes back as
    /// [`Input::Ordered`] if there is a token.
    Order {
        /// To find it again.
        token: Option<u64>,
        /// The node that it is for.
        to: Alias,
        /// What the node is to do.
        order: Order,
    },
    /// Worth a line in the log.
    Notice(LogEvent),
}

/// Events that a controller writes to its log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogEvent {
    /// It follows.
    Following {
        term: Term,
        /// Whom, if known.
        leader: Option<Alias>,
    },
    /// It leads.
    Leading { term: Term },
    /// It leads and has everything it needs.
    Initialized,
    /// A node came.
    Online(Alias),
    /// A node went.
    Offline(Alias),
    /// A recovery task failed.
    RecoveryFailed {
        /// The chunk's path.
        path: String,
        /// As `getRecoveryTaskStatus` shows it.
        reason: String,
    },
}
