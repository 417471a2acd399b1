//! What goes wrong at the site itself (S14): a host that could not start again, starts that take very long, other
//! hosts without room for copies, settings that somebody saves between two hosts, an old host that dies among new
//! ones and is refused by them.
//!
//! Only seeds from [`SITES_FROM`] on have any of it, drawn from a chance of its own: the others stay what they were.

use grayfin_agent_core::SequenceRun;
use grayfin_types::{Code, Token, host::Problem, plan::RecoveryPolicy};

use crate::{cluster::InstalledSoftware, rng::Rng, world::World};

/// The first seed of a range that is played apart: see [`crate::run::seed_ranges`].
pub const SITES_FROM: u64 = 10_000_000_000_000;

/// Makes another stream of chance of the same seed.
const SIDE: u64 = 0x0051_7e5a;

/// A node goes down so soon after its host agent has looked.
const PROVEN_MS: u64 = 100;

/// Whether a machine's nodes come up when they are started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Startability {
    /// They do.
    Well,
    /// They do not until somebody mends it, and nobody sees that while they run.
    Never {
        /// Since when.
        since_ms: u64,
    },
    /// Only with the new version: the other hosts refuse the old one.
    OnlyNew,
}

impl Startability {
    /// Tells whether nodes come up from this software.
    pub fn allows(self, tree: InstalledSoftware) -> bool {
        match self {
            Self::Well => true,
            Self::Never { .. } => false,
            Self::OnlyNew => tree == InstalledSoftware::New,
        }
    }
}

/// What is to go wrong at the site.
#[derive(Debug)]
pub struct SiteFaults {
    dice: Rng,
    there: bool,
    /// The other hosts have no room for copies of one that stays away, and DolphinDB would make some.
    pub crowded: bool,
    /// The replication factor was raised.
    pub raised: bool,
    /// A host that is not to start any more, and from when on.
    unfit: Option<(usize, u64)>,
    /// The last old host is to die.
    dies: bool,
    /// Somebody is to save a setting when the first host is done.
    saves: bool,
    /// On which host it was, and under which lock that was told.
    saved: Option<(usize, Option<Token>)>,
}

impl SiteFaults {
    /// Draws what will be.
    pub fn new(seed: u64) -> Self {
        let mut dice = Rng::new(seed ^ SIDE);
        let there = seed >= SITES_FROM;
        let mut draw = |chance| there && dice.percent(chance);
        let (crowded, unfit, dies, saves) = (draw(40), draw(35), draw(50), draw(40));
        let unfit = unfit.then(|| (dice.index(3), dice.between(300, 6_000)));
        // From another chance again: these came later, and the others stay what they were.
        let mut late = Rng::new(seed ^ SIDE ^ 1);
        let raised = there && late.percent(60);
        Self { dice, there, crowded, raised, unfit, dies, saves, saved: None }
    }
}

impl World {
    /// What was drawn happens when its time has come.
    pub(crate) fn apply_site_faults(&mut self) {
        if !self.site.there || self.chaos.over {
            return;
        }
        let calm = |w: &Self, h: usize| w.truth.hosts[h].disturbed.is_none() && w.cluster.all_up(h);
        let unfit = self.site.unfit.filter(|(_, at_ms)| self.now_ms >= *at_ms);
        if let Some((h, _)) = unfit.filter(|(h, _)| calm(self, *h)) {
            self.site.unfit = None;
            self.cluster.hosts[h].starts = Startability::Never { since_ms: self.now_ms };
            self.log_trace(|w| format!("FAULT {} could not start again", w.agents[h].id));
            self.tally.record("host that could not start again");
        }
        let old = |h: &usize| self.cluster.hosts[*h].tree == InstalledSoftware::Old;
        let old: Vec<usize> = (0..self.agents.len()).filter(old).collect();
        let between = self.truth.hosts.iter().all(|host| host.disturbed.is_none());
        let Some(h) = old.first().copied().filter(|h| between && calm(self, *h)) else { return };
        if self.site.saves && old.len() < self.agents.len() {
            self.site.saves = false;
            self.site.saved = Some((h, None));
            self.log_trace(|w| format!("FAULT somebody saves a setting on {}", w.agents[h].id));
            self.tally.record("setting saved between two hosts");
        }
        if self.site.dies && old.len() == 1 {
            self.site.dies = false;
            self.cluster.hosts[h].starts = Startability::OnlyNew;
            for node in self.cluster.nodes_of(h).collect::<Vec<_>>() {
                self.cluster.mark_exited(node, self.now_ms);
            }
            self.log_trace(|w| {
                format!("FAULT {} dies, and the new ones refuse it", w.agents[h].id)
            });
            self.tally.record("old host died among new ones");
        }
    }

    /// The last fault clears: operators have fixed what kept a host from starting, except what only an upgrade fixes.
    pub(crate) fn clear_site_faults(&mut self) {
        self.site.saved = None;
        for host in &mut self.cluster.hosts {
            if matches!(host.starts, Startability::Never { .. }) {
                host.starts = Startability::Well;
            }
        }
    }

    /// How much longer than usual a node takes to be there.
    pub(crate) fn slow_start_ms(&mut self) -> u64 {
        if !self.site.there || !self.site.dice.percent(10) {
            return 0;
        }
        self.tally.record("start took very long");
        self.site.dice.between(1_000, 6_000)
    }

    /// What a host agent proves before nodes go down: that the others do without them, and before the first one
    /// that they could start again.
    pub(crate) fn guard_host(&mut self, h: usize) -> Result<(), (Code, String)> {
        self.guard_now(h)?;
        if self.lock(h).is_some_and(SequenceRun::is_disturbed) {
            return Ok(());
        }
        let unproven = grayfin_types::rule::test_breaks_rule("next-start-proven");
        if matches!(self.cluster.hosts[h].starts, Startability::Never { .. }) && !unproven {
            self.tally.record("guard spared a host that could not start again");
            return Err((Code::MayNotRestart, "a node could not start again".to_owned()));
        }
        let token = self.lock(h).map(|lock| lock.token).unwrap_or_default();
        let Some((_, told)) = self.site.saved.as_mut().filter(|(host, _)| *host == h) else {
            return Ok(());
        };
        // Whoever retries after having been told means it, and gets a new lock.
        if told.get_or_insert(token).0 < token.0 {
            return Ok(());
        }
        Err((Code::SettingsSaved, "somebody has saved another setting".to_owned()))
    }

    /// What it says of that at each look.
    pub(crate) fn start_problems(&self, h: usize) -> Vec<Problem> {
        let detail = "it could not start again".to_owned();
        let problem = Problem { code: Code::MayNotRestart, subject: "a node".to_owned(), detail };
        let never = matches!(self.cluster.hosts[h].starts, Startability::Never { .. });
        never.then_some(problem).into_iter().collect()
    }

    /// S14, when the first node of a host goes down.
    pub(crate) fn check_startable(&mut self, h: usize) {
        let Startability::Never { since_ms } = self.cluster.hosts[h].starts else { return };
        let first = self.truth.hosts[h].disturbed.is_none();
        let known = first && self.now_ms > since_ms + PROVEN_MS && !self.has_thawed(h);
        self.truth.expect("S14", !known, || format!("host {h} goes down and cannot start again"));
    }

    /// The recovery policy that the operator requests. Where other hosts lack disk space, nobody has thought of it, or
    /// somebody wants the copies anyway.
    pub(crate) fn requested_recovery(&mut self) -> Option<RecoveryPolicy> {
        if !self.site.crowded {
            return self.settings.recovery();
        }
        let rash = !self.chaos.over && self.site.dice.percent(10);
        self.tally.record("others had no room for copies");
        rash.then_some(RecoveryPolicy::Allow)
    }

    /// Overrides `nodes-up` for an old host that only its upgrade can start, once the plan has suggested that.
    pub(crate) fn dead_host_override(&mut self) -> Option<(String, String)> {
        let dead = |h: usize| {
            let host = &self.cluster.hosts[h];
            host.starts == Startability::OnlyNew
                && host.tree == InstalledSoftware::Old
                && !self.cluster.all_up(h)
        };
        let named = |why: &grayfin_types::reason::Reason| {
            why.code == Code::NodeDown && why.remedy.contains("--override nodes-up=REASON")
        };
        let any = (0..self.agents.len()).any(dead) && self.operator.against.iter().any(named);
        any.then(|| {
            self.tally.record("remedy: a dead old host is upgraded next");
            ("nodes-up".to_owned(), "the new ones refuse it".to_owned())
        })
    }
}
