//! The messages by which coordinators and host agents notice each other's lost state (S8).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{ClusterId, Incarnation, OrderNumber, Token};

/// A digest of a ledger up to a position: two ledgers that differ in any entry up to there have
/// different marks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedgerMark {
    /// Number of entries.
    pub position: u64,
    /// The running hash over them, in hex.
    pub chain: String,
}

/// One change in the coordinators' history. Each host agent keeps the newest that it was sent, so
/// that coordinators on an older copy of their state can be told.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryMark {
    pub group: String,
    pub incarnation: Incarnation,
    /// Changes count from 1.
    pub number: u64,
    /// The running hash of all changes up to this one.
    pub digest: u32,
    /// Milliseconds since 1970; for display only.
    pub at_ms: u64,
}

impl HistoryMark {
    /// Whether a host agent keeps this mark in place of `recorded`. A deposed leader may still send
    /// an older one. Numbers compare only within one incarnation.
    pub fn supersedes(&self, recorded: Option<&Self>) -> bool {
        recorded.is_none_or(|recorded| {
            (&recorded.group, recorded.incarnation) != (&self.group, self.incarnation)
                || recorded.number < self.number
        })
    }
}

/// An operator's statement that a host's state is proven, and from where its ledger continues.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Readmit {
    /// Identifies the act.
    #[serde(rename = "act")]
    pub act_id: String,
    /// Fencing tokens up to this one are refused from then on: the largest in the coordinators'
    /// log and of all other host agents.
    #[serde(rename = "floor")]
    pub fenced_up_to: Token,
    /// The lock that is open there, which nobody can close otherwise.
    pub closes: Option<Token>,
    /// Orders up to these numbers are refused.
    pub orders: BTreeMap<ClusterId, OrderNumber>,
    /// The ledger is an old copy or a new one: its staging and canary records are no longer valid.
    pub forget: bool,
}

impl Readmit {
    /// Whether an operator vouched for the host's state; a registration only takes over a floor.
    pub const fn is_proven(&self) -> bool {
        self.forget || self.closes.is_some()
    }
}

/// What an operator signs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryAct {
    /// The group's random id.
    pub group: String,
    /// The incarnation of the state that is continued.
    pub from: Incarnation,
    /// The new incarnation.
    pub to: Incarnation,
    /// `restore` or `force-recover`.
    #[serde(rename = "act")]
    pub command: String,
    /// The operator's reason.
    pub reason: String,
    /// When, milliseconds since 1970; for display only.
    pub at_ms: u64,
}

/// A signed act. The signature covers the text exactly as it is here.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedRecoveryAct {
    /// A [`RecoveryAct`] in JSON.
    pub text: String,
    /// The operator's certificate, DER in hex.
    pub certificate: String,
    /// The signature in hex: ECDSA over P-256 with SHA-256, or another scheme that the key
    /// supports.
    pub signature: String,
}
