//! Whether the site's load balancer sends clients to a host, as far as the hooks `admit` and
//! `withdraw` tell.

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TrafficState {
    /// Also a host that Grayfin has never stopped.
    #[default]
    Admitted,
    /// `before_stop` has begun, and `admit` has not.
    Out,
    /// `admit` has begun, and has not succeeded.
    Admitting,
    /// The same for `withdraw`.
    Withdrawing,
    Withdrawn,
}

/// What a host agent with an `admit` hook reports.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficFacts {
    pub state: TrafficState,
    /// Grows with each change of the state.
    pub revision: u64,
    /// Why the hook that has begun has not succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The lines that the last hook has begun with `warning:`, although it succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    pub has_withdraw_hook: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TrafficHook {
    Admit,
    Withdraw,
}

impl TrafficHook {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Admit => "admit",
            Self::Withdraw => "withdraw",
        }
    }

    /// The state until it has succeeded.
    pub const fn pending_state(self) -> TrafficState {
        match self {
            Self::Admit => TrafficState::Admitting,
            Self::Withdraw => TrafficState::Withdrawing,
        }
    }

    pub const fn final_state(self) -> TrafficState {
        match self {
            Self::Admit => TrafficState::Admitted,
            Self::Withdraw => TrafficState::Withdrawn,
        }
    }
}
