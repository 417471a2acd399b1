//! The event log of a rollout: ordered, gapless, hash-chained.

use serde::{Deserialize, Serialize};

use crate::{
    HostId, RolloutId, Seq, Token,
    cluster::UnsettledChunk,
    host_sequence::Report,
    plan::Plan,
    reason::{Finding, HasReasons, Reason},
    rollout::{CanaryStatus, RolloutState},
    temporary_settings::TemporarySetting,
};

/// One event. `hash` covers the event as it is stored, with `hash` empty, and the hash of the one before.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    pub rollout: RolloutId,
    /// Its place; the first is 1.
    pub seq: Seq,
    /// The deciding coordinator's wall clock, milliseconds since 1970; for display only.
    pub at_ms: u64,
    /// Who caused it: `coordinator`, `host NAME`, or the operator's name.
    pub by: String,
    /// Serial number of the certificate that the operator used.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub signed_with: String,
    /// What happened.
    pub body: EventBody,
    /// Hash of the event before, empty for the first.
    pub previous: String,
    /// SHA-256 in hex.
    pub hash: String,
}

impl HasReasons for Event {
    fn reasons_mut(&mut self) -> Vec<&mut Reason> {
        match &mut self.body {
            EventBody::Gates { findings, .. } => findings.reasons_mut(),
            EventBody::Go { reasons, .. } | EventBody::Waiting { reasons } => {
                reasons.iter_mut().collect()
            }
            EventBody::Started { .. }
            | EventBody::Baseline { .. }
            | EventBody::TokenAllotted { .. }
            | EventBody::Promised { .. }
            | EventBody::Granted { .. }
            | EventBody::Reported { .. }
            | EventBody::LeaderChanged { .. }
            | EventBody::HostVerified { .. }
            | EventBody::Released { .. }
            | EventBody::Skipped { .. }
            | EventBody::Operator { .. }
            | EventBody::Canary { .. }
            | EventBody::State { .. }
            | EventBody::FinalVerification { .. }
            | EventBody::Debt { .. }
            | EventBody::Lease { .. } => Vec::new(),
        }
    }
}

const fn is_zero(count: &u64) -> bool {
    *count == 0
}

/// The payload of an [`Event`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "type")]
pub enum EventBody {
    /// A rollout was started with this plan.
    Started { plan: Box<Plan> },
    /// The gates' findings at the start or before a grant.
    Gates {
        /// For which host; none for the whole cluster.
        host: Option<HostId>,
        /// What each gate said.
        findings: Vec<Finding>,
    },
    /// Chunks that already differ from the replication factor (S7).
    Baseline {
        /// The list.
        chunks: Vec<UnsettledChunk>,
        /// How many there are, where the list is too long and host agents keep it; else 0.
        #[serde(default, skip_serializing_if = "is_zero")]
        kept: u64,
    },
    /// A token was allotted and promises are asked for.
    TokenAllotted {
        /// The host that is to be held.
        host: HostId,
        token: Token,
    },
    /// A host agent promised.
    Promised {
        /// Who promised.
        host: HostId,
        token: Token,
    },
    /// The lock took effect.
    Granted {
        /// The held host.
        host: HostId,
        token: Token,
        /// Why this host is next.
        reason: String,
    },
    /// A host agent asked for a permit to stop nodes, and got it or not.
    Go {
        host: HostId,
        token: Token,
        /// For what: `data nodes`, `controller HActl43`, …
        action: String,
        /// True if the nodes may be stopped.
        allowed: bool,
        /// Why not.
        reasons: Vec<Reason>,
    },
    /// A host agent reported.
    Reported { report: Report },
    /// The leading DolphinDB controller changed.
    LeaderChanged {
        /// Before; none if unknown.
        from: Option<String>,
        /// Alias of the controller that leads now.
        to: String,
    },
    /// What the rollout waits for changed; empty when it goes on.
    Waiting {
        /// Everything that is waited for.
        reasons: Vec<Reason>,
    },
    /// The gates were passed after a host.
    HostVerified {
        host: HostId,
        /// How long everything had been well, milliseconds.
        soaked_ms: u64,
    },
    /// The lock was closed by its host agent and released.
    Released { host: HostId, token: Token },
    /// A host was found on the target version and skipped, or skipped by an operator.
    Skipped {
        host: HostId,
        /// In words, for people.
        reason: String,
    },
    /// An operator did something.
    Operator {
        /// `pause`, `resume`, `abort`, `retry`, `skip`, `break`, …
        action: String,
        reason: String,
    },
    /// The canary's state.
    Canary {
        /// Where it stands now.
        canary: CanaryStatus,
    },
    /// The rollout's state changed.
    State {
        /// The new state.
        state: RolloutState,
    },
    /// Every node's version at the end.
    FinalVerification {
        /// Node, its role in words, version or what was seen instead.
        versions: Vec<(String, String, String)>,
        /// All are on the target.
        ok: bool,
    },
    /// A temporary setting of the cluster's DolphinDB controllers (S10).
    Debt {
        /// Which: 1 for suspended recovery, 2 for the restart interval.
        debt: u64,
        /// What it is, with the original value.
        effect: TemporarySetting,
        /// `recorded` before it is made, `in force` when every controller has it, `paid` when every
        /// controller is as before.
        state: String,
        /// What comes next, or who was waited for.
        detail: String,
    },
    /// Another coordinator took the lead.
    Lease {
        /// The number of the coordinator that leads now.
        coordinator: u64,
        term: u64,
    },
}
