//! The event log of a rollout: ordered, gapless, hash-chained.

use serde::{Deserialize, Serialize};

use crate::{
    CheckName, HostId, RolloutId, Seq, Token,
    cluster::UnsettledChunk,
    host_sequence::Report,
    plan::Plan,
    reason::{CheckReport, HasReasons, Reason},
    rollout::{CanaryStatus, RolloutState},
    status_view::CheckResult,
    temporary_settings::TemporarySetting,
    text::{Attribution, quoted},
};

/// One event. `hash` covers the event as it is stored, with `hash` empty, and the hash of the one
/// before.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    pub rollout: RolloutId,
    /// The sequence number; the first is 1.
    pub seq: Seq,
    /// The deciding coordinator's wall clock, milliseconds since 1970; for display only.
    pub at_ms: u64,
    /// Who caused it: `coordinator`, `host NAME`, or the operator's name.
    pub by: String,
    /// Serial number of the certificate that the operator used.
    #[serde(rename = "signed_with", default, skip_serializing_if = "String::is_empty")]
    pub cert_serial: String,
    /// What happened.
    pub body: EventBody,
    /// Hash of the event before, empty for the first.
    pub previous: String,
    /// SHA-256 in hex. It must stay the last field.
    pub hash: String,
}

impl HasReasons for Event {
    fn reasons_mut(&mut self) -> Vec<&mut Reason> {
        match &mut self.body {
            EventBody::Gates { findings, .. } => findings.reasons_mut(),
            EventBody::Permit { reasons, .. } | EventBody::Waiting { reasons } => {
                reasons.iter_mut().collect()
            }
            EventBody::Started { .. }
            | EventBody::Baseline { .. }
            | EventBody::TokenAllocated { .. }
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

impl CheckReport {
    /// Whether replication or stream graphs are not judged. Unlike an unjudged probe, that is news.
    pub fn is_unjudged_pipeline(&self) -> bool {
        matches!(self.gate, CheckName::Replication | CheckName::StreamGraphs)
            && self.outcome() == CheckResult::NotJudged
    }
}

impl EventBody {
    /// The result of the site check, if the event has nothing else.
    pub fn site_check(&self) -> Option<&CheckReport> {
        let Self::Gates { findings, .. } = self else { return None };
        findings.first().filter(|it| findings.len() == 1 && it.gate == CheckName::SiteCheck)
    }

    /// Whether it only names checks that are no longer judged.
    pub fn has_only_unjudged(&self) -> bool {
        matches!(self, Self::Gates { findings, .. } if !findings.is_empty() && findings.iter().all(CheckReport::is_unjudged_pipeline))
    }
}

const fn is_zero(count: &u64) -> bool {
    *count == 0
}

/// Why a host is left out of a rollout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostSkip {
    /// In words.
    pub reason: String,
    /// `None` if Grayfin has decided it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operator: Option<Attribution>,
}

impl HostSkip {
    pub fn of_operator(operator: Attribution) -> Self {
        Self {
            reason: format!("{} (`{}`)", operator.reason, operator.by),
            operator: Some(operator),
        }
    }

    /// With the operator's own words quoted.
    pub fn describe(&self) -> String {
        let describe = |it: &Attribution| format!("{} (`{}`)", quoted(&it.reason), it.by);
        self.operator.as_ref().map_or_else(|| self.reason.clone(), describe)
    }
}

/// The payload of an [`Event`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "type")]
pub enum EventBody {
    /// A rollout was started with this plan.
    Started { plan: Box<Plan> },
    /// The findings of the checks, at the start or before a grant.
    Gates {
        /// For which host; none for the whole cluster.
        host: Option<HostId>,
        /// The finding of each check.
        #[serde(deserialize_with = "CheckReport::deserialize_stored")]
        findings: Vec<CheckReport>,
    },
    /// Chunks that already differ from the replication factor (S7).
    Baseline {
        /// The list.
        chunks: Vec<UnsettledChunk>,
        /// Their number, if the list is too long and host agents store it; else 0.
        #[serde(default, skip_serializing_if = "is_zero")]
        kept: u64,
    },
    /// A fencing token was allocated, and promises are requested.
    #[serde(rename = "token_allotted")]
    TokenAllocated {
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
    /// A host agent requested a permit to stop nodes, which was granted or denied.
    #[serde(rename = "go")]
    Permit {
        host: HostId,
        token: Token,
        /// For what: `data nodes`, `controller HActl43`, …
        action: String,
        /// True if the nodes may be stopped.
        allowed: bool,
        /// The reasons for a denial.
        reasons: Vec<Reason>,
    },
    /// A host agent reported.
    Reported { report: Report },
    /// The leading DolphinDB controller changed.
    LeaderChanged {
        /// Before; none if unknown.
        from: Option<String>,
        /// Alias of the new leader.
        to: String,
    },
    /// What the rollout waits for has changed; empty when it continues.
    Waiting {
        /// Everything that is waited for.
        reasons: Vec<Reason>,
    },
    /// The checks passed after a host.
    HostVerified {
        host: HostId,
        /// The soak time, in milliseconds.
        soaked_ms: u64,
    },
    /// The lock was closed by its host agent and released.
    Released { host: HostId, token: Token },
    /// A host was found on the target version and skipped, or skipped by an operator.
    Skipped {
        host: HostId,
        #[serde(flatten, deserialize_with = "HostSkip::deserialize_stored")]
        reason: HostSkip,
    },
    /// An operator did something.
    Operator {
        /// `pause`, `resume`, `abort`, `retry`, `skip`, `break`, …
        action: String,
        reason: String,
    },
    /// The canary's state.
    Canary {
        /// The current status.
        canary: CanaryStatus,
    },
    /// The rollout's state changed.
    State {
        /// The new state.
        state: RolloutState,
    },
    /// Every node's version at the end.
    FinalVerification {
        /// Per node: its name, its role as text, and its version or what was observed instead.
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
        /// `recorded` before it is made, `in force` when every controller has it, `paid` when
        /// every controller is rid of it.
        state: String,
        /// What comes next, or who was waited for.
        detail: String,
    },
    /// Another coordinator became the leader.
    Lease {
        /// The id of the new leader.
        coordinator: u64,
        term: u64,
    },
}
