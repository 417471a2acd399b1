//! Why the canary's rows are read back. Each purpose gets one round.

use serde::{Deserialize, Serialize};

/// The purpose of a round. It is stored as a string.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum ReadBackPurpose {
    /// Before the first round, and after a pause, a halt or a wait for a window.
    None,
    /// After a host. The key is `HOST:TOKEN:ATTEMPT:TERM:RESTARTS`; an unknown purpose is kept here
    /// too.
    AfterHost(String),
    /// After a pause, a halt or a wait for a window.
    AfterRest,
    /// To count the rows of a table that has vanished.
    AfterVanishing,
    /// After the last host.
    AtEnd,
    AtAbort,
    /// Before the later rollout with this id.
    BeforeNext(String),
}

impl ReadBackPurpose {
    /// Whether the round comes after everything that the rollout did.
    pub(crate) const fn is_final(&self) -> bool {
        match self {
            Self::AtEnd | Self::AtAbort | Self::BeforeNext(_) => true,
            Self::None | Self::AfterHost(_) | Self::AfterRest | Self::AfterVanishing => false,
        }
    }
}

impl From<String> for ReadBackPurpose {
    fn from(stored: String) -> Self {
        match stored.as_str() {
            "" => Self::None,
            "rest" => Self::AfterRest,
            "vanished" => Self::AfterVanishing,
            "end" => Self::AtEnd,
            "abort" => Self::AtAbort,
            other => match other.strip_prefix("before ") {
                Some(rollout) => Self::BeforeNext(rollout.to_owned()),
                None => Self::AfterHost(stored),
            },
        }
    }
}

impl From<ReadBackPurpose> for String {
    fn from(purpose: ReadBackPurpose) -> Self {
        match purpose {
            ReadBackPurpose::None => Self::new(),
            ReadBackPurpose::AfterHost(key) => key,
            ReadBackPurpose::AfterRest => "rest".to_owned(),
            ReadBackPurpose::AfterVanishing => "vanished".to_owned(),
            ReadBackPurpose::AtEnd => "end".to_owned(),
            ReadBackPurpose::AtAbort => "abort".to_owned(),
            ReadBackPurpose::BeforeNext(rollout) => format!("before {rollout}"),
        }
    }
}
