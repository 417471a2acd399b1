//! S8: what follows from a ledger that is old, and from a host that is readmitted.
//!
//! If a ledger is believed that has forgotten a promise or a lock, two hosts can be down at once: the lock
//! model shows how. The coordinators know each ledger by its id, its
//! length and a running hash. So they notice one that is lost, shorter than it was, or restored from an older copy and
//! grown since.
//!
//! If the coordinators' state was restored as well, two things still show it: the other host agents remember for which host
//! they promised a token, and there is a mark in the directory of backups (`agent/src/ledger/high_water_mark.rs`).
//!
//! An old ledger that none of these can notice does no harm: nothing goes down under a lock from before the coordinators'
//! state was restored (`apply::restore`), nor while another host agent says that it has a lock open or knows a later
//! token (`locks::outdated_reason`). The simulator counts such ledgers. It excuses what they repeat, but never that a node was
//! stopped.

use grayfin_types::{HostId, LedgerId, Token, lost_state::Readmit};

use crate::{cluster::InstalledSoftware, world::World};

impl World {
    /// S8: nothing is decided on what an old ledger said, once that is known.
    pub(crate) fn check_ledger(&mut self, g: usize, host: &HostId) {
        let registration = self.groups[g].state.hosts.get(host);
        let known = registration.is_some_and(|e| e.stale_ledger.is_some());
        self.truth.expect("S8", !known, || format!("a close of `{host}`, whose ledger is stale"));
    }

    /// The largest token that anybody else can tell of: the coordinators, and the ledgers of the other hosts.
    fn largest_known_token(&self, h: usize) -> Token {
        let others = self.agents.iter().enumerate().filter(|(other, _)| *other != h);
        let tokens = others.flat_map(|(_, agent)| {
            let state = &agent.state;
            state.promised_for.values().chain([&state.fenced_up_to, &state.last_own_token]).copied()
        });
        tokens.chain([self.groups[0].state.last_token]).max().unwrap_or_default()
    }

    /// S8: a host that continues is proven, and refuses all that its lost ledger had promised away.
    pub(crate) fn check_readmitted(&mut self, h: usize, readmit: &Readmit, by: (u64, u64)) {
        let id = self.agents[h].id.clone();
        let operators = !readmit.act_id.starts_with("enrolment");
        let (up, half) =
            (self.cluster.all_up(h), self.cluster.hosts[h].tree == InstalledSoftware::Half);
        self.truth.expect("S8", !operators || up && !half, || {
            format!("`{id}` is readmitted while it is not up, or half-way")
        });
        let floor = self.agents[h].state.fenced_up_to;
        let told = self.largest_known_token(h);
        let truth = &mut self.truth.hosts[h];
        let promised = truth.promised;
        // What a copy of the coordinators had allocated is known to nobody, once that has ended and all who promised it
        // have lost their ledgers. No host obeys that copy any more.
        let all = floor >= promised.min(told);
        truth.promised = promised.max(floor);
        truth.authority = std::cmp::max(truth.authority, by);
        if readmit.closes.is_some() || readmit.forget {
            (truth.disturbed, truth.left_down) = (None, None);
        }
        truth.closed.extend(readmit.closes);
        // An old ledger may be told once more what it does not remember.
        truth.orders.clear();
        (truth.stale_ledger, truth.untold, truth.aborted) = (false, false, None);
        self.truth.expect("S8", all, || {
            format!("`{id}` continues with floor {floor} after it promised {promised} away")
        });
        self.tally.record(if operators {
            "host readmitted"
        } else {
            "floor taken at an enrolment"
        });
        if readmit.closes.is_some() {
            self.tally.record("lock closed by a readmission");
        }
    }

    /// S8: a ledger that is an old copy is not taken for the newest by coordinators that could know: by
    /// its mark, by what they have heard of it, or by what others promised away for the host. Where the
    /// others have yet to speak, it stays an old one, and nothing may come of it.
    pub(crate) fn check_ledger_intact(
        &mut self,
        g: usize,
        h: usize,
        known: Option<(LedgerId, u64)>,
    ) {
        if !self.truth.hosts[h].stale_ledger {
            return;
        }
        let kept = self.truth.hosts[h].kept;
        let (witness, heard) = self.witness(g, h);
        let of_ledger = known.is_some_and(|(ledger, position)| {
            let same = Some(&ledger) == self.agents[h].state.ledger.as_ref();
            !same || position > kept
        });
        let told = of_ledger || heard || self.agents[h].lost;
        let id = self.agents[h].id.clone();
        self.truth.expect("S8", !told, || format!("the old ledger of `{id}` is taken for whole"));
        if witness {
            self.tally.record("old ledger that another host agent will tell");
            return;
        }
        self.truth.hosts[h].stale_ledger = false;
        let truth = &mut self.truth.hosts[h];
        truth.untold = true;
        truth.forgotten.clone_from(&truth.closed);
        self.tally.record(if g == 0 {
            "old ledger that nobody alive can tell: its mark and the coordinators were put back too"
        } else {
            "old ledger that an undeclared clone cannot tell, its mark put back too"
        });
    }
}
