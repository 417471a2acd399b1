//! Delayed effects: calls that nobody waits for any more, and actions of a host agent that was suspended between its
//! intent and the action.

use grayfin_types::{Token, temporary_settings::TemporarySetting};

use crate::{message::SimEvent, world::World};

/// The first seed of a range that is played apart: see [`crate::run::seed_ranges`].
pub const LATE_FROM: u64 = 1_100_000_000_000;

/// An effect that arrives late.
#[derive(Debug, Clone)]
pub enum DelayedEffect {
    /// A controller carries a call out, if it is still the same process.
    Call {
        /// The controller, by its place in the cluster.
        node: usize,
        /// Which process of it has the call.
        ticks: u64,
        /// What it changes.
        effect: TemporarySetting,
        /// Whether it restores that.
        undo: bool,
    },
    /// A host agent that was stopped between its intent and the act continues.
    Down {
        /// The host, by its place in the cluster.
        host: usize,
        /// Which process of it.
        life: u64,
        /// Under which lock.
        token: Token,
        /// What goes down.
        nodes: Vec<usize>,
    },
}

impl World {
    /// Nodes are told to end: at once after the durable intent, or when a host agent that was stopped
    /// between the two continues.
    pub(crate) fn go_down(&mut self, host: usize, token: Token, nodes: Vec<usize>) {
        let thaws = self.thaws_in(host);
        if thaws > 0 {
            let life = self.agents[host].life;
            self.schedule(thaws, SimEvent::Late(DelayedEffect::Down { host, life, token, nodes }));
            return;
        }
        self.check_down(host, token, &nodes);
        for node in nodes {
            let loaded = self.dice.percent(20).then(|| self.dice.between(50, 900));
            let idle = self.dice.between(5, 120);
            // Earlier seeds stay the same runs.
            let loaded = loaded.filter(|_| self.agent_first);
            if loaded.is_some() {
                self.tally.record("node took long to stop");
            }
            self.cluster.stop(node, self.now_ms + loaded.unwrap_or(idle));
        }
    }

    pub(crate) fn apply_delayed(&mut self, what: DelayedEffect) {
        match what {
            DelayedEffect::Call { node, ticks, effect, undo } => {
                let one = &self.cluster.nodes[node];
                if one.up && one.ticks == ticks {
                    self.tally.record("controller carried out a call that nobody waited for");
                    self.apply_call(node, effect, undo);
                }
            }
            DelayedEffect::Down { host, life, token, nodes } => {
                if self.is_alive(host, life) {
                    self.tally.record("host agent stood still between its intent and the act");
                    self.go_down(host, token, nodes);
                }
            }
        }
    }
}
