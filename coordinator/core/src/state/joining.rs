//! Join tokens, and who has joined with one.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt,
};

use grayfin_types::{ClusterId, Generation, HostId, Token, lost_state::SignedRecoveryAct};
use serde::{Deserialize, Serialize};

use crate::state::State;

/// The maximum number of stored tokens. A site of a thousand hosts joins them with one each.
pub const TOKENS_KEPT: usize = 2_000;

/// A used or expired token stays listed for a week, so that an operator can see why it does not
/// work.
pub const TOKEN_SHOWN_MS: u64 = 7 * 24 * 60 * 60 * 1_000;

/// Who may join, and who has.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Joining {
    /// Tokens by id.
    pub tokens: BTreeMap<String, JoinToken>,
    /// Hosts that joined with one, or that have left.
    pub hosts: BTreeMap<HostId, JoinRecord>,
    /// Numbers that were given to coordinators which joined.
    pub coordinators: BTreeSet<u64>,
}

/// Whether a join token admits a host or a coordinator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TokenScope {
    /// One host: this one, or any.
    Host(Option<HostId>),
    Coordinator,
}

/// A token. Its secret is known by a hash only.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinToken {
    /// SHA-256 of the secret.
    pub secret: String,
    /// What the token admits.
    pub admits: TokenScope,
    /// When it expires, in milliseconds since 1970.
    pub until_ms: u64,
    /// Who created it.
    pub by: String,
    pub used: Option<TokenUse>,
}

/// Who redeemed a join token, and when.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenUse {
    /// The host's name, or the coordinator's number.
    pub by: String,
    /// A hash of the joiner's key: the same key may retry, because a response may be lost.
    pub key: String,
    /// When, in milliseconds since 1970.
    pub at_ms: u64,
}

/// A host that joined with a token, or that has left.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRecord {
    /// The generation of its newest certificate; an older one is refused.
    pub generation: Generation,
    /// A hash of the machine's identity; empty if it has none.
    pub machine: String,
    /// Where its nodes are, as `cluster.nodes` has it.
    pub addresses: BTreeSet<String>,
    /// The largest fencing token that was allocated to lock the host before it left: other agents
    /// remember having promised it.
    #[serde(rename = "allotted", default)]
    pub allocated: Token,
    /// The host has left: its certificates are no longer valid.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub left: bool,
    /// The nodes that it had when it was declared dead.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub dead_nodes: NodesByCluster,
    /// The clusters that it had when it left.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub former_clusters: BTreeSet<ClusterId>,
}

pub type NodesByCluster = BTreeMap<ClusterId, BTreeSet<grayfin_types::NodeAlias>>;

/// The prefix of a coordinator's name. No host has a space in its name.
const COORDINATOR: &str = "coordinator ";

impl TokenUse {
    pub(crate) fn coordinator_name(id: u64) -> String {
        format!("{COORDINATOR}{id}")
    }

    /// Returns the number that a coordinator got; none if it was a host.
    pub fn coordinator(&self) -> Option<u64> {
        self.by.strip_prefix(COORDINATOR)?.parse().ok()
    }
}

impl Joining {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl JoinToken {
    /// Returns whether the token is unused and has not expired.
    pub const fn is_redeemable(&self, now_ms: u64) -> bool {
        self.used.is_none() && now_ms < self.until_ms
    }
}

impl State {
    /// Returns the generation of a host's newest certificate; none for a name that nobody has or
    /// had.
    pub fn generation_of(&self, host: &HostId) -> Option<Generation> {
        let registered = self.hosts.get(host).map(|registration| registration.generation);
        let joined = self.joining.hosts.get(host).map(|record| record.generation);
        registered.max(joined)
    }

    /// Returns whether a certificate of this generation is no longer valid: there is a newer one,
    /// or the host has left.
    pub fn is_superseded(&self, host: &HostId, generation: Generation) -> bool {
        let has_left = self.joining.hosts.get(host).is_some_and(|it| it.left);
        let newest = self.generation_of(host);
        newest.is_some_and(|newest| generation < newest || has_left && generation == newest)
    }
}

/// A command about join tokens, joining or leaving.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "admission")]
pub enum JoinCmd {
    /// An operator created a token.
    Offer {
        id: String,
        /// SHA-256 of its secret.
        secret: String,
        /// What the token admits.
        admits: TokenScope,
        /// When it expires, in milliseconds since 1970.
        until_ms: u64,
        /// The operator, from the certificate.
        by: String,
    },
    /// An operator revokes a token.
    Withdraw {
        id: String,
        /// The operator, from the certificate.
        by: String,
    },
    /// A host or coordinator joins with a token.
    Join(Join),
    /// A name whose hosts had all left has the same controllers again.
    ClusterReturned { cluster: ClusterId },
    /// A host is removed.
    Leave {
        /// The host that leaves.
        host: HostId,
        /// The reason, for the event log.
        reason: String,
        /// Its own agent, or an operator.
        by: String,
    },
}

/// A request to join with a token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Join {
    /// The token's id.
    pub token: String,
    /// SHA-256 of the secret that came with it.
    pub secret: String,
    /// A hash of the key that the certificate is requested for.
    pub key: String,
    /// The host or coordinator that joins.
    pub party: Joiner,
}

/// The host or coordinator that redeems a join token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Joiner {
    Host {
        name: HostId,
        /// A hash of the machine's identity; empty if it has none.
        machine: String,
        /// Where its nodes are.
        addresses: BTreeSet<String>,
        /// It replaces the host that has this name.
        replace: bool,
    },
    /// A coordinator, with the number that it gets.
    Coordinator(u64),
}

/// The maximum number of stored changes; a group changes a few times in its life.
const ACTS_KEPT: usize = 200;

/// The audit trail of the coordinator group, with removed members and revoked certificates.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupHistory {
    /// Oldest first.
    #[serde(rename = "acts")]
    pub audit_log: VecDeque<GroupChangeRecord>,
    /// Ids that are never reused: their former owner may come back with an old directory.
    pub removed: BTreeSet<u64>,
    /// Serial numbers of certificates that are not accepted any more.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub revoked: BTreeSet<String>,
    /// The operator's act that raised the incarnation, which host agents verify (S2).
    #[serde(rename = "raise")]
    pub recovery_act: Option<SignedRecoveryAct>,
}

impl GroupHistory {
    /// Appends a change, evicting the oldest beyond the limit.
    pub fn record(&mut self, change: GroupChangeRecord) {
        self.audit_log.push_back(change);
        while self.audit_log.len() > ACTS_KEPT {
            self.audit_log.pop_front();
        }
    }
}

/// One entry of the [`GroupHistory`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupChangeRecord {
    /// When, milliseconds since 1970.
    pub at_ms: u64,
    /// The operator's name, from the certificate.
    pub by: String,
    /// Serial number of the certificate that was used.
    #[serde(rename = "signed_with", default, skip_serializing_if = "String::is_empty")]
    pub cert_serial: String,
    /// What happened to the group.
    pub what: GroupAction,
    /// Which coordinator.
    pub id: u64,
    /// Where it listens, if it was added.
    pub address: String,
    /// Serial number of the certificate, if one was revoked.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub certificate: String,
    /// The operator's reason.
    pub reason: String,
}

/// An operator's action on the coordinator group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum GroupAction {
    /// The coordinator joins as a learner, then becomes a voter.
    Add,
    /// The coordinator is removed permanently.
    Remove,
    /// The leader steps down.
    TransferLead,
    /// A certificate is not accepted any more.
    Revoke,
    /// The state was restored from a backup, as a new group of one.
    Restore,
    /// The group had lost its quorum and continues as a group of one.
    ForceRecover,
}

impl GroupAction {
    /// Returns the action's name in logs and lists.
    pub const fn label(self) -> &'static str {
        match self {
            Self::Add => "add",
            Self::Remove => "remove",
            Self::TransferLead => "transfer-lead",
            Self::Revoke => "revoke",
            Self::Restore => "restore",
            Self::ForceRecover => "force-recover",
        }
    }
}

impl fmt::Display for GroupAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.label())
    }
}

/// An operator's request to change the coordinator group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupChangeRequest {
    /// Unique per request.
    pub request_id: String,
    /// What is to happen to the group.
    pub what: GroupAction,
    /// Which coordinator; for a leadership transfer, the previous leader.
    pub id: u64,
    /// Where it listens; empty unless it is added.
    pub address: String,
    /// Serial number of the certificate that is revoked; empty otherwise.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub certificate: String,
    /// The host agent whose certificate it is: all certificates of its generation are revoked.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub holder: String,
    /// The operator's reason.
    pub reason: String,
    /// The operator's name, from the certificate.
    pub by: String,
}
