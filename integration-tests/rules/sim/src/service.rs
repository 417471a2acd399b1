//! A service of the site that restarts a host's nodes when something changes beside their installation
//! (S15), until a person keeps it from doing so.
//!
//! Only seeds from [`AGENT_FIRST_FROM`] on have one, and few of them: the others stay what they were.

use crate::{executor::AGENT_FIRST_FROM, rng::Rng, world::World};

/// Makes another stream of chance of the same seed.
const SIDE: u64 = 0x05e2_71ce;

/// The service, and what it did.
#[derive(Debug)]
pub struct Service {
    dice: Rng,
    there: bool,
    /// Hosts whose nodes it has ended and that are not all up since.
    restarts: Vec<usize>,
}

impl Service {
    /// Draws whether there is one.
    pub fn new(seed: u64) -> Self {
        let mut dice = Rng::new(seed ^ SIDE);
        let there = seed >= AGENT_FIRST_FROM && dice.percent(12);
        Self { dice, there, restarts: Vec::new() }
    }
}

impl World {
    /// What takes a host down after its nodes have all been up again is another fault.
    pub(crate) fn clear_restarts(&mut self) {
        let cluster = &self.cluster;
        self.service.restarts.retain(|host| !cluster.all_up(*host));
    }

    /// A package was unpacked beside an installation. Whatever runs there is restarted, and nobody else's nodes
    /// may be down for the same reason (S15). Coordinators that are copies of each other do not know what the
    /// others have prepared.
    pub(crate) fn on_package_unpacked(&mut self, h: usize) {
        if !self.service.there || self.chaos.over {
            return;
        }
        let others = self.service.restarts.clone();
        let copied = self.has_coordinator_copies();
        self.truth.expect("S15", others.is_empty() || copied, || {
            format!(
                "preparing host {h} restarts its nodes while those of {others:?} are down for that"
            )
        });
        let back_ms = self.now_ms + self.service.dice.between(80, 400);
        for node in self.cluster.nodes_of(h).collect::<Vec<_>>() {
            if self.cluster.nodes[node].up {
                self.cluster.mark_exited(node, self.now_ms);
                self.cluster.start(node, back_ms);
            }
        }
        self.service.restarts.push(h);
        self.log_trace(|w| format!("FAULT a service restarts the nodes of {}", w.agents[h].id));
        self.tally.record("nodes restarted where a host was prepared");
    }
}
