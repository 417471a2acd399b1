//! Ids and numbers that must not be mixed up.

use std::{fmt, sync::Arc};

use serde::{Deserialize, Serialize, Serializer};

/// The longest text accepted for any id, in bytes; ids come from certificates and configuration.
pub const MAX_ID_BYTES: usize = 128;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "`{text}` is not a valid {what}: use 1 to 128 letters, digits, `.`, `_` or `-`, starting with \
     a letter or digit",
    text = crate::text::truncate_foreign(.text)
)]
pub struct BadId {
    what: &'static str,
    text: String,
}

macro_rules! text_id {
    ($(#[$doc:meta])* $name:ident, $what:literal) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize)]
        #[serde(try_from = "String")]
        // Shared, because the cores copy ids all the time.
        pub struct $name(Arc<str>);

        impl $name {
            /// Checks and wraps a text. Fails if it is empty, too long or has other characters.
            pub fn new(text: impl Into<String>) -> Result<Self, BadId> {
                let text = text.into();
                let ok = text.len() <= MAX_ID_BYTES
                    && text.chars().next().is_some_and(|c| c.is_ascii_alphanumeric())
                    && text.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
                if ok { Ok(Self(text.into())) } else { Err(BadId { what: $what, text }) }
            }

            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl TryFrom<String> for $name {
            type Error = BadId;
            fn try_from(text: String) -> Result<Self, BadId> {
                Self::new(text)
            }
        }

        impl std::str::FromStr for $name {
            type Err = BadId;
            fn from_str(text: &str) -> Result<Self, BadId> {
                Self::new(text)
            }
        }

        impl From<$name> for String {
            fn from(id: $name) -> Self {
                id.as_str().to_owned()
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(&self.0)
            }
        }
    };
}

macro_rules! number {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(
            Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
        )]
        #[serde(transparent)]
        pub struct $name(pub u64);

        impl $name {
            /// Returns the following number.
            #[must_use]
            pub const fn next(self) -> Self {
                Self(self.0.saturating_add(1))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

text_id!(
    /// The operator's name for a DolphinDB cluster.
    ClusterId,
    "cluster name"
);
text_id!(
    /// A fleet rollout: one run over many clusters.
    FleetRolloutId,
    "fleet rollout id"
);
text_id!(
    /// The operator's name for a machine; its host agent's certificate carries it.
    HostId,
    "host name"
);
text_id!(
    /// A DolphinDB node's alias. Case matters, and it is unique in its cluster.
    NodeAlias,
    "node alias"
);
text_id!(
    /// A rollout: one run over one cluster.
    RolloutId,
    "rollout id"
);
text_id!(
    /// The random id that a host agent's ledger got when it was created (S8).
    LedgerId,
    "ledger id"
);

number!(
    /// The fencing token of a lock. It only ever grows within a group (S2).
    Token
);
number!(
    /// The coordinators' Raft term. Terms compare only within one [`Incarnation`].
    Term
);
number!(
    /// Raised by an operator's act when the coordinators' state was restored or forced (S2).
    Incarnation
);
number!(
    /// The number of an order to one host agent; each runs once, in sequence.
    OrderNumber
);
number!(
    /// A position in a rollout's event log; the first event is 1, and there are no gaps.
    Seq
);
number!(
    /// A host agent's registration generation; an older one is refused.
    Generation
);

/// What a DolphinDB process is in its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeRole {
    /// A DolphinDB controller: member of the Raft group that stores the cluster's metadata.
    Controller,
    /// A DolphinDB agent: starts the data and compute nodes of its host.
    DdbAgent,
    /// A data node: stores chunks.
    DataNode,
    /// A compute node: stores no chunks.
    ComputeNode,
}

impl NodeRole {
    /// Whether it has accounts, jobs and objects in memory. A DolphinDB agent has none.
    pub const fn is_member(self) -> bool {
        !matches!(self, Self::DdbAgent)
    }
}

impl fmt::Display for NodeRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Controller => "controller",
            Self::DdbAgent => "DolphinDB agent",
            Self::DataNode => "data node",
            Self::ComputeNode => "compute node",
        })
    }
}
