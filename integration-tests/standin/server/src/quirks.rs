//! Named switches. Each makes a node do the opposite of something that Grayfin assumes about DolphinDB.
//!
//! The fault [`Kind::Quirks`](crate::faults::Kind::Quirks) lists the switches that are on. `NAME@VERSION` applies from
//! that version on, so an upgrade can bring a surprise.

use std::fmt;
use std::str::FromStr;

use crate::version::Version;

macro_rules! quirks {
    ($($(#[$doc:meta])* $variant:ident = $name:literal,)*) => {
        /// A way in which a real server might differ from what Grayfin expects.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Quirk {
            $($(#[$doc])* $variant,)*
        }

        impl Quirk {
            /// Every switch.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// Its name in the fault's file.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }
        }
    };
}

quirks! {
    /// A following controller redirects every login to the leader.
    FollowerRefusesLogin = "follower-refuses-login",
    /// `getDynamicPublicKey` does not exist.
    NoEncryptedLogin = "no-encrypted-login",
    /// A following controller redirects changes of its own settings to the leader.
    FollowerRefusesSettings = "follower-refuses-settings",
    /// `isNodeInitialized` is false at a following controller.
    FollowerNotInitialized = "follower-not-initialized",
    /// `suspendRecovery` and `resumeRecovery` do not exist.
    NoSuspendRecovery = "no-suspend-recovery",
    /// `datanodeRestartInterval` can be configured, but has no getter and no setter.
    NoRestartIntervalFunctions = "no-restart-interval-functions",
    /// A script with a deadline is a syntax error.
    NoDeadlineScripts = "no-deadline-scripts",
    /// `getActiveMaster` does not exist.
    NoActiveMaster = "no-active-master",
    /// `getActiveMaster` answers `host:port:alias`.
    ActiveMasterAsSite = "active-master-as-site",
    /// `isControllerInitialized` has an unreadable answer.
    OddControllerFlag = "odd-controller-flag",
    /// `isDataNodeInitialized` has an unreadable answer.
    OddDataNodeFlag = "odd-data-node-flag",
    /// All three readiness flags have unreadable answers.
    UnreadableReadiness = "unreadable-readiness",
    /// `version()` has other words around its numbers.
    RewordedVersion = "reworded-version",
    /// `version()` has no version number.
    UnreadableVersion = "unreadable-version",
    /// The log has other words for a complete start.
    RewordedStartMarker = "reworded-start-marker",
    /// The log has other words for the begin and the end of a startup script.
    RewordedScriptLines = "reworded-script-lines",
    /// `getClusterPerf` has a `mode` that nobody knows for agents, and a row for a new kind of node.
    OddNodeModes = "odd-node-modes",
    /// `getClusterPerf` has an unreadable answer.
    UnreadableClusterPerf = "unreadable-cluster-perf",
    /// `loadClusterNodesConfigs` does not exist.
    NoLiveClusterConfig = "no-live-cluster-config",
    /// `raftElectionTick` is no number.
    OddElectionTick = "odd-election-tick",
    /// `getConfig` tells only what the files set, and no defaults.
    NoConfigDefaults = "no-config-defaults",
    /// `getConfig` also tells the defaults of `persistenceOffsetDir` and `recoverLogDir`.
    MoreConfigDefaults = "more-config-defaults",
    /// `getConfig` leaves secrets out.
    HiddenSecrets = "hidden-secrets",
    /// Of a key that `controller.cfg` or `agent.cfg` repeats, the first line counts.
    FirstLineCounts = "first-line-counts",
    /// `getHomeDir` of a controller ends with its alias.
    AliasInHome = "alias-in-home",
    /// In `regexReplace`, `^` matches again after each replacement.
    RegexAnchorRepeats = "regex-anchor-repeats",
    /// `regexReplace` replaces only the first match.
    RegexFirstOnly = "regex-first-only",
    /// Every script that calls `regexReplace` is refused.
    NoRegex = "no-regex",
    /// `getRedoLogGCStat` has an unreadable answer.
    OddRedoLogStat = "odd-redo-log-stat",
    /// Every flush of a cache is refused.
    FlushesRefused = "flushes-refused",
    /// The functions about MVCC Raft groups have unreadable answers.
    OddMvccGroups = "odd-mvcc-groups",
    /// `license` takes no file name.
    LicenseTakesNoFile = "license-takes-no-file",
    /// `getMarketCalendar` does not exist.
    NoMarketCalendar = "no-market-calendar",
    /// A node that publishes nothing says so without an error code.
    RewordedPublishingOff = "reworded-publishing-off",
    /// An ordinary subscription has the Raft group 0.
    RaftGroupZero = "raft-group-zero",
    /// An Orca graph runs here: its engine and its subscription are listed with the ordinary ones.
    OrcaGraph = "orca-graph",
    /// `objs` has an unreadable answer.
    UnreadableMemory = "unreadable-memory",
    /// `startDataNode` accepts aliases and starts nothing for them.
    StartIgnoresAliases = "start-ignores-aliases",
    /// The command line of a data or compute node has neither `-localSite` nor `-home`.
    AnonymousProcesses = "anonymous-processes",
    /// `database` refuses a partition scheme for a database that exists, even the same scheme.
    NoRedeclaration = "no-redeclaration",
    /// Data and compute nodes die when their DolphinDB agent ends.
    NodesDieWithAgent = "nodes-die-with-agent",
}

/// What a switch does to a whole function.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// It does not exist.
    Missing,
    /// It answers in a form that no version has.
    Unreadable,
    /// It answers with an error.
    Refused,
}

/// The switches that replace whole functions.
const REPLACED: &[(Quirk, Change, &[&str])] = &[
    (Quirk::NoSuspendRecovery, Change::Missing, &["suspendRecovery", "resumeRecovery"]),
    (
        Quirk::NoRestartIntervalFunctions,
        Change::Missing,
        &["setDatanodeRestartInterval", "getDatanodeRestartInterval"],
    ),
    (Quirk::NoEncryptedLogin, Change::Missing, &["getDynamicPublicKey"]),
    (Quirk::NoActiveMaster, Change::Missing, &["getActiveMaster"]),
    (Quirk::NoLiveClusterConfig, Change::Missing, &["loadClusterNodesConfigs"]),
    (Quirk::NoMarketCalendar, Change::Missing, &["getMarketCalendar"]),
    (Quirk::OddControllerFlag, Change::Unreadable, &["isControllerInitialized"]),
    (Quirk::OddDataNodeFlag, Change::Unreadable, &["isDataNodeInitialized"]),
    (
        Quirk::UnreadableReadiness,
        Change::Unreadable,
        &["isControllerInitialized", "isDataNodeInitialized", "isNodeInitialized"],
    ),
    (Quirk::UnreadableClusterPerf, Change::Unreadable, &["getClusterPerf"]),
    (Quirk::OddRedoLogStat, Change::Unreadable, &["getRedoLogGCStat"]),
    (Quirk::OddMvccGroups, Change::Unreadable, &["getHaMvccRaftGroups", "getHaMvccLeader"]),
    (Quirk::UnreadableMemory, Change::Unreadable, &["objs"]),
    (
        Quirk::FlushesRefused,
        Change::Refused,
        &["flushOLAPCache", "flushTSDBCache", "flushPKEYCache", "flushComputeNodeMemCache"],
    ),
];

impl fmt::Display for Quirk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Quirk {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        Self::ALL.iter().copied().find(|quirk| quirk.name() == name).ok_or_else(|| {
            let known: Vec<&str> = Self::ALL.iter().map(|quirk| quirk.name()).collect();
            format!("unknown quirk `{name}`: one of {}", known.join(", "))
        })
    }
}

/// The switches that are on for one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Quirks(Vec<Quirk>);

impl Quirks {
    /// Reads the fault's argument for a node of this version.
    pub(crate) fn parse(list: &str, running: &Version) -> Result<Self, String> {
        let mut on = Vec::new();
        for word in list.split([',', ' ', '\n']).filter(|word| !word.is_empty()) {
            let (name, since) = word.split_once('@').unwrap_or((word, "0"));
            let quirk: Quirk = name.parse()?;
            if *running >= since.parse::<Version>().map_err(|error| error.to_string())? {
                on.push(quirk);
            }
        }
        Ok(Self(on))
    }

    pub(crate) fn has(&self, quirk: Quirk) -> bool {
        self.0.contains(&quirk)
    }

    /// What has become of a function, if anything.
    pub(crate) fn change_of(&self, function: &str) -> Option<Change> {
        let found = |(quirk, _, names): &&(Quirk, Change, &[&str])| {
            self.has(*quirk) && names.contains(&function)
        };
        REPLACED.iter().find(found).map(|(_, change, _)| *change)
    }

    /// The error with which a script is refused, if it is.
    pub(crate) fn refusal_of(&self, script: &str) -> Option<String> {
        let refused = [(Quirk::NoDeadlineScripts, "throw"), (Quirk::NoRegex, "regexReplace")];
        let (_, word) = refused.iter().find(|(it, word)| self.has(*it) && script.contains(word))?;
        Some(format!("Syntax Error: [line #1] unexpected {word}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_switch_can_begin_with_a_version() {
        let list = "no-regex, no-active-master@3.00.5";
        let of = |version: &str| Quirks::parse(list, &version.parse().unwrap()).unwrap();
        assert_eq!(of("3.00.4.2"), Quirks(vec![Quirk::NoRegex]));
        assert_eq!(of("3.00.4.2").change_of("getActiveMaster"), None);
        assert_eq!(of("3.00.5").change_of("getActiveMaster"), Some(Change::Missing));
        assert!(Quirks::parse("no-regexp", &"3.00.5".parse().unwrap()).is_err());
    }
}
