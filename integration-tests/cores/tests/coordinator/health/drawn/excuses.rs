//! The documented limits for which the oracle does not hold Grayfin to a rule.

/// Each rests on a sentence of the manual. Without one, mend the product.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Excuse {
    OffDuty,
    BeingRestarted,
    ProbesPaused,
    FailedBefore,
    CanaryOff,
    TurnWritesNothing,
    WaveWritesNothing,
    NoWritesBetweenRollouts,
    RareWrites,
    RareQueries,
    NoLatencyBaseline,
    NoLatencyControl,
    SlowWritesInRecovery,
    NewCoordinator,
    Election,
    OldNodeRefusesWrites,
    RestartMixesNoVersions,
    UrgentAtOnce,
}

impl Excuse {
    /// The page in `docs`, and its words.
    const fn source(self) -> (&'static str, &'static str) {
        const HEALTH: &str = "operate/health.md";
        const RULES: &str = "rules.md";
        match self {
            Self::OffDuty => (HEALTH, "Grayfin can wake you only while it is *on duty*"),
            Self::BeingRestarted => (
                RULES,
                "A node that Grayfin or a turn stops or starts counts as failing its clients only \
                 when it has joined, or when the step is overdue.",
            ),
            Self::ProbesPaused => {
                (HEALTH, "These probes pause while a host agent works on a stopped host")
            }
            Self::FailedBefore => (HEALTH, "its queries or writes failed before the rollout began"),
            Self::CanaryOff => {
                ("operate/upgrade.md", "`--canary off` writes no test rows, and probes no node.")
            }
            Self::TurnWritesNothing => {
                ("operate/other-tools.md", "A turn writes and creates nothing.")
            }
            Self::WaveWritesNothing => (
                "operate/fleets.md",
                "In a wave's soak, Grayfin queries its data and compute nodes every five minutes \
                 and at the end, and writes nothing.",
            ),
            Self::NoWritesBetweenRollouts => {
                (HEALTH, "afterwards, without test writes, while a host has failed")
            }
            Self::RareWrites => (
                HEALTH,
                "Rare probes may miss such a fault. In a pause or a halt, each node gets a write \
                 every half minute",
            ),
            Self::RareQueries => (HEALTH, "In a wave's soak, it gets a query every five minutes."),
            Self::NoLatencyBaseline => {
                ("errors/GF0427.md", "more than five times its median from before its upgrade")
            }
            Self::NoLatencyControl => (
                "operate/upgrade.md",
                "no node is over five times slower than before, unless old nodes are too",
            ),
            Self::SlowWritesInRecovery => {
                ("errors/GF0427.md", "during a recovery no node is blamed")
            }
            Self::Election => (
                HEALTH,
                "Grayfin adds up the time in which a node hangs or fails its probes, outside elections.",
            ),
            Self::NewCoordinator => (HEALTH, "a new leading coordinator lengthens that"),
            Self::OldNodeRefusesWrites => {
                (RULES, "An old node that refuses writes holds nothing back.")
            }
            Self::RestartMixesNoVersions => {
                ("errors/GF0438.md", "an old node fails queries beside upgraded ones")
            }
            Self::UrgentAtOnce => (RULES, "A screen calls the cause of an alarm urgent at once."),
        }
    }

    /// Whether the screen must then name the failure, or say that nothing looks for it.
    pub(super) const fn must_be_shown(self) -> bool {
        matches!(
            self,
            Self::ProbesPaused
                | Self::FailedBefore
                | Self::CanaryOff
                | Self::TurnWritesNothing
                | Self::NoWritesBetweenRollouts
        )
    }

    #[track_caller]
    pub(super) fn assert_documented(self) {
        let (page, words) = self.source();
        let path = format!("{}/../../docs/{page}", env!("CARGO_MANIFEST_DIR"));
        let text = std::fs::read_to_string(path).unwrap();
        let text = Vec::from_iter(text.split_whitespace()).join(" ");
        assert!(text.contains(words), "{self:?} is no excuse: {page} does not say `{words}`");
    }
}
