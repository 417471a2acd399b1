//! Names that documents hold as strings, and that decisions match as enums.
//!
//! Events are hashed as they are written. So a name that this build does not know is kept in
//! `Other`, and is written back unchanged.

use std::{cmp::Ordering, fmt};

use serde::{Deserialize, Serialize, Serializer};

macro_rules! open_enum {
    ($(#[$doc:meta])* $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $text:literal,)+ }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, Hash, Deserialize)]
        #[serde(from = "String")]
        pub enum $name {
            $($(#[$variant_doc])* $variant,)+
            /// Any other name. Build it with `From`, which recognises the known ones.
            Other(String),
        }

        impl $name {
            pub const fn as_str(&self) -> &str {
                match self {
                    $(Self::$variant => $text,)+
                    Self::Other(text) => text.as_str(),
                }
            }
        }

        impl From<&str> for $name {
            fn from(text: &str) -> Self {
                match text {
                    $($text => Self::$variant,)+
                    _ => Self::Other(text.to_owned()),
                }
            }
        }

        impl From<String> for $name {
            fn from(text: String) -> Self {
                text.as_str().into()
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(self.as_str())
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(self.as_str())
            }
        }

        /// Alphabetical, so that every build sorts alike.
        impl Ord for $name {
            fn cmp(&self, other: &Self) -> Ordering {
                self.as_str().cmp(other.as_str())
            }
        }

        impl PartialOrd for $name {
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }
    };
}
pub(crate) use open_enum;

open_enum! {
    /// What a volume holds.
    VolumePurpose {
        Backup = "backup",
        Package = "package",
        Installation = "installation",
        Ledger = "ledger",
        /// The chunks of data nodes.
        Data = "data",
    }
}

open_enum! {
    /// What the canary is doing.
    CanaryState {
        /// It has not reported yet.
        Unknown = "",
        Off = "off",
        /// Before the first host.
        Resting = "resting",
        Starting = "starting",
        Writing = "writing",
        /// Slowed down while the rollout waits.
        Idle = "idle",
        Moving = "moving",
        Failed = "failed",
        Ended = "ended",
    }
}

#[expect(clippy::derivable_impls, reason = "the other enums of the macro have no default")]
impl Default for CanaryState {
    fn default() -> Self {
        Self::Unknown
    }
}

open_enum! {
    /// DolphinDB's state of a chunk.
    ChunkState {
        Complete = "COMPLETE",
        Constructing = "CONSTRUCTING",
        Recovering = "RECOVERING",
    }
}

open_enum! {
    /// What a Raft group of data nodes replicates.
    RaftGroupKind {
        Streaming = "streaming",
        Mvcc = "mvcc",
    }
}

open_enum! {
    /// The kind of an object in a node's memory.
    ObjectKind {
        SharedTable = "shared_table",
        SharedDict = "shared_dict",
        StreamTable = "stream_table",
        Subscription = "subscription",
        Engine = "engine",
        Plugin = "plugin",
        BatchJob = "batch_job",
        ScheduledJob = "scheduled_job",
    }
}
