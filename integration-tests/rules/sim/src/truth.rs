//! The ground truth, recorded separately from what Grayfin believes: the rules are checked against this alone.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::Token;

/// A rule that was broken.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// Which: `S1` to `S15`, `Commitment`, `Liveness`, or an invariant of a core.
    pub rule: &'static str,
    /// What was seen.
    pub what: String,
}

/// A permit that a coordinator granted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Permit {
    /// When it reached the host agent.
    pub at_ms: u64,
    /// Under which lock.
    pub token: Token,
    /// The coordinator that gave it led, confirmed, when it decided.
    pub confirmed: bool,
    /// A down action was taken on it.
    pub used: bool,
}

/// The ground truth of one host and its agent's past, even when its ledger has lost it.
#[derive(Debug, Clone, Default)]
pub struct HostTruth {
    /// Disturbed by Grayfin under this token and not closed since.
    pub disturbed: Option<Token>,
    /// Left down under this token, and neither repaired nor acknowledged since.
    pub left_down: Option<Token>,
    /// The highest token ever promised by this ledger's line.
    pub promised: Token,
    /// Tokens that were durably closed.
    pub closed: BTreeSet<Token>,
    /// Ledger and number of each order that was taken up.
    pub orders: BTreeSet<(String, u64)>,
    /// The longest that this ledger ever was.
    pub ledger_max: u64,
    /// The ledger was put back to an older copy, or wiped, and nobody readmitted the host since.
    pub stale_ledger: bool,
    /// How many of its entries the old copy had, 0 if it was wiped.
    pub kept: u64,
    /// The ledger was put back to an older copy, and so were the coordinators: nobody can tell.
    pub untold: bool,
    /// What had been closed there by then.
    pub forgotten: BTreeSet<Token>,
    /// The token under which the new version may run.
    pub first_start: Option<Token>,
    /// The token under which an abort came before the upgrade began.
    pub aborted: Option<Token>,
    /// The boot in which its sequence ended last.
    pub ended_boot: u64,
    /// The highest incarnation and term that its ledger's line has seen.
    pub authority: (u64, u64),
    /// The newest membership of the coordinators that it has seen, and in which incarnation.
    pub membership: (u64, u64),
    /// The last go, not more than one can be awaited.
    pub go: Option<Permit>,
    /// All its nodes run, since then.
    pub up_since_ms: Option<u64>,
    /// Not all of them run, since then.
    pub down_since_ms: Option<u64>,
}

/// The ground truth of the whole run.
#[derive(Debug, Clone, Default)]
pub struct Truth {
    pub hosts: Vec<HostTruth>,
    /// When it last was whole, apart from the nodes that a repair does not wait for.
    pub whole_last_ms: u64,
    /// When it was last not whole for long enough that looks had to see it.
    pub bad_seen_ms: u64,
    /// Since when it is not whole in that sense.
    pub unrecovered_since_ms: Option<u64>,
    /// Since when it is not whole, without that excuse.
    pub bad_since_ms: Option<u64>,
    /// When clear facts of the whole cluster last reached a coordinator.
    pub clear_ms: u64,
    /// When facts in which every controller names the same leader last reached one.
    pub agreed_ms: u64,
    /// To which incarnation operators have raised it; 0 for never.
    pub raised: u64,
    /// Terms that were confirmed, by group.
    pub confirmed: BTreeMap<usize, u64>,
    /// Rules that were broken.
    pub broken: Vec<Violation>,
}

impl Truth {
    /// Records that a rule is broken unless `holds`.
    pub fn expect(&mut self, rule: &'static str, holds: bool, what: impl FnOnce() -> String) {
        if !holds {
            self.broken.push(Violation { rule, what: what() });
        }
    }
}
