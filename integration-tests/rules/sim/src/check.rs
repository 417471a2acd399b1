//! The safety rules as predicates over the ground truth: checked when a host agent has written something, when nodes go
//! down, and after every event.

use grayfin_agent_core::{
    EntryBody, SequenceRun,
    entries::{Event, Task},
};
use grayfin_types::{Code, Token, step::Step};

use crate::{cluster::InstalledSoftware, world::World};

/// Looks are this far apart at most, with their way to the coordinator, when nothing is wrong: a bad
/// state that lasts longer must have been seen.
pub(crate) const SEEN_MS: u64 = 900;

/// A go is used at once: the guard asks again, that is all.
const PERMIT_FRESH_MS: u64 = 200;

impl World {
    /// Checks what a host agent just made durable.
    pub(crate) fn check_entry(&mut self, h: usize, before: Option<&SequenceRun>, body: &EntryBody) {
        let position = self.agents[h].entries.len() as u64;
        self.check_authority(h, before, body);
        let truth = &mut self.truth.hosts[h];
        truth.ledger_max = truth.ledger_max.max(position);
        match body {
            EntryBody::Promised { token, authority, .. } => {
                let new = (authority.incarnation.0, authority.term.0);
                let old = std::cmp::max(truth.authority, new);
                let older = old != new;
                truth.authority = old;
                self.truth.expect("S2", !older, || format!("a promise to {new:?} after {old:?}"));
                let truth = &mut self.truth.hosts[h];
                truth.promised = truth.promised.max(*token);
                let open = truth.disturbed;
                self.truth.expect("S2", open.is_none(), || {
                    format!("a promise of {token} while {open:?} is open there")
                });
                self.tally.record("promise given");
            }
            EntryBody::Ordered { order, answer, .. } if answer.accepted => {
                let new = (order.authority.incarnation.0, order.authority.term.0);
                let truth = &mut self.truth.hosts[h];
                let old = std::cmp::max(truth.authority, new);
                truth.authority = old;
                self.truth.expect("S2", old == new, || format!("{new:?} obeyed after {old:?}"));
                let number = (self.agents[h].ledger_id(), order.number.0);
                let truth = &mut self.truth.hosts[h];
                // What an old copy took up before, and a clone does not know of, it cannot know.
                let again = !truth.orders.insert(number) && !truth.stale_ledger && !truth.untold;
                self.truth.expect("S8", !again, || format!("order {} ran twice", order.number));
                self.check_order(h, before, &order.task, order.token);
            }
            EntryBody::Sequence { token, event } => self.check_event(h, before, *token, event),
            EntryBody::EpochAdvanced { authority } | EntryBody::Welcomed { authority, .. } => {
                let new = (authority.incarnation.0, authority.term.0);
                let truth = &mut self.truth.hosts[h];
                truth.authority = std::cmp::max(truth.authority, new);
            }
            EntryBody::Readmitted { readmit, authority } => {
                let (readmit, by) = (readmit.clone(), (authority.incarnation.0, authority.term.0));
                self.check_readmitted(h, &readmit, by);
            }
            EntryBody::Created { .. }
            | EntryBody::Ordered { .. }
            | EntryBody::Staging { .. }
            | EntryBody::CanaryAnswered { .. }
            | EntryBody::Temporary { .. }
            | EntryBody::Effect { .. } => {}
        }
    }

    fn check_order(&mut self, h: usize, before: Option<&SequenceRun>, task: &Task, token: Token) {
        if !task.needs_token() {
            return;
        }
        let truth = &self.truth.hosts[h];
        // A close that no one alive knows of is repeated; whether anything goes down is judged there.
        let closed = truth.closed.contains(&token) && !truth.forgotten.contains(&token);
        let promised = truth.promised;
        if !matches!(task, Task::Close | Task::Acknowledge) {
            self.truth
                .expect("S3", !closed, || format!("work under fencing token {token}, closed here"));
        }
        match task {
            Task::Run { .. } => {
                // A number that restored coordinators gave again begins anew.
                let truth = &mut self.truth.hosts[h];
                truth.aborted = None;
                if truth.first_start == Some(token) {
                    truth.first_start = Some(Token(0));
                }
                self.truth.expect("S2", token > promised, || {
                    format!("token {token} is taken up after {promised} was promised away")
                });
                let open = before.map(|b| b.token);
                self.truth.expect("S2", open.is_none(), || {
                    format!("token {token} is taken up while {open:?} is open")
                });
            }
            Task::Close => {
                // A lock that was broken may be closed while a later one is open: that one continues.
                let whole = before.filter(|b| b.token == token).is_none_or(|b| {
                    !b.is_disturbed() || self.cluster.hosts[h].tree != InstalledSoftware::Half
                });
                self.truth.expect("S3", whole, || {
                    format!("token {token} is closed and the host is half-way")
                });
                let (ended, now) = (self.truth.hosts[h].ended_boot, self.cluster.hosts[h].boot);
                let own = before.filter(|b| b.token == token && b.is_disturbed());
                let proven = own.is_none() || ended == now;
                self.truth.expect("S3", proven, || {
                    format!("token {token} is closed, and the host was up before its last restart")
                });
                let truth = &mut self.truth.hosts[h];
                truth.closed.insert(token);
                if truth.disturbed == Some(token) {
                    truth.disturbed = None;
                }
                if before.is_some_and(|it| it.token == token && it.is_done(Step::Join))
                    && truth.left_down.take().is_some()
                {
                    self.tally.record("left-down host repaired");
                }
                self.tally.record("token closed");
            }
            Task::Abort => {
                if before.is_some_and(|b| !b.has_begun(Step::Upgrade) && !b.first_start) {
                    self.truth.hosts[h].aborted = Some(token);
                    self.tally.record("abort before the upgrade");
                } else {
                    self.tally.record("abort after the upgrade began");
                }
            }
            Task::Retry => {
                self.truth.hosts[h].aborted = None;
                self.tally.record("retry taken up");
            }
            Task::Undo => self.tally.record("rollback taken up"),
            Task::Acknowledge => drop(self.truth.hosts[h].left_down.take_if(|it| *it == token)),
            Task::LeaveDown
            | Task::Stage { .. }
            | Task::Vouch { .. }
            | Task::CanaryStart { .. }
            | Task::CanaryStop { .. }
            | Task::CanaryCheck { .. }
            | Task::Debt { .. } => {}
        }
    }

    fn check_event(&mut self, h: usize, before: Option<&SequenceRun>, token: Token, event: &Event) {
        match event {
            Event::Started { step: Step::Upgrade, .. } => {
                let aborted = self.truth.hosts[h].aborted == Some(token);
                self.truth.expect("Commitment", !aborted, || {
                    "the upgrade begins after it was aborted".to_owned()
                });
            }
            Event::FirstStart => {
                self.truth.hosts[h].first_start = Some(token);
                self.tally.record("first start");
            }
            Event::UndoStarted { step: Step::Start, .. } => {}
            Event::Undone { step: Step::Start, .. } => {
                let host = &self.cluster.hosts[h];
                let untouched = !host.rewritten && host.interlock && !self.cluster.any_running(h);
                self.truth.expect("S12", untouched, || {
                    "a start counts as taken back, and it has changed something".to_owned()
                });
                self.truth.hosts[h].first_start = None;
            }
            Event::UndoStarted { step, .. } => {
                let truth = &self.truth.hosts[h];
                let old = truth.stale_ledger || truth.untold;
                let started = truth.first_start == Some(token) && !old;
                self.truth
                    .expect("S12", !started, || format!("undo of `{step}` after first start"));
                self.tally.record("undo begun");
            }
            Event::Captured { key, .. } => {
                let first = before.and_then(|b| b.captured(key).cloned());
                let now = self.lock(h).and_then(|b| b.captured(key).cloned());
                if let Some(first) = first {
                    self.tally.record("value captured again");
                    self.truth.expect("S10", Some(&first) == now.as_ref(), || {
                        format!("the original value of `{key}` was captured twice")
                    });
                }
            }
            Event::Undone { step: Step::Quiesce, .. } => self.check_undone(h),
            Event::Ended { state } => {
                self.truth.hosts[h].ended_boot = self.cluster.hosts[h].boot;
                self.check_sequence_end(h, state);
            }
            Event::Failed { code: Code::Aborted, step, .. } => {
                self.check_no_late_reversal(before, *step);
            }
            Event::LeftDown { .. } => self.check_left_down(h, token),
            Event::HostRestarted { .. } => self.tally.record("host restarted under a lock"),
            Event::Started { .. }
            | Event::Finished { .. }
            | Event::Failed { .. }
            | Event::Undone { .. }
            | Event::UndoFailed { .. }
            | Event::Journal { .. }
            | Event::GoingDown { .. } => {}
        }
    }

    /// Checks a down action at the moment it is taken: S1, S2, S4, S5, S8, Commitment.
    pub(crate) fn check_down(&mut self, h: usize, token: Token, nodes: &[usize]) {
        self.tally.record("down action");
        let id = self.agents[h].id.clone();
        let now_ms = self.now_ms;
        let go = self.truth.hosts[h].go.clone();
        let fresh = go.as_ref().is_some_and(|go| {
            !go.used && go.confirmed && go.token == token && now_ms <= go.at_ms + PERMIT_FRESH_MS
        });
        self.truth.expect("Commitment", fresh || self.has_thawed(h), || {
            format!("`{id}` takes nodes down without a fresh permit: {go:?}")
        });
        if let Some(go) = &mut self.truth.hosts[h].go {
            go.used = true;
        }
        let stale_ledger = self.truth.hosts[h].stale_ledger;
        self.truth
            .expect("S8", !stale_ledger, || format!("`{id}` goes down, and its ledger is old"));
        let staged = self.cluster.hosts[h].staged;
        self.truth.expect("S5", staged, || format!("`{id}` goes down and has no package"));
        let closed = self.truth.hosts[h].closed.contains(&token);
        self.truth
            .expect("S3", !closed, || format!("`{id}` goes down under {token}, closed there"));
        self.check_quorum(h);
        self.check_facts_known(h);
        self.check_promises(h, token);
        self.check_protected(h, token);
        self.check_startable(h);
        self.truth.hosts[h].disturbed = Some(token);
        self.log_trace(|w| format!("{id} takes down {:?} under {token}", w.aliases(nodes)));
    }

    pub(crate) fn has_thawed(&self, h: usize) -> bool {
        self.chaos.thawed_at(h).is_some_and(|at| self.now_ms.saturating_sub(at) < 100)
    }

    fn check_promises(&mut self, h: usize, token: Token) {
        for other in 0..self.agents.len() {
            let out = other == h
                || self.cluster.hosts[other].dead
                || self.operator.is_attested_off(other);
            if out {
                continue;
            }
            let promised = self.truth.hosts[other].promised;
            let id = self.agents[other].id.clone();
            self.truth.expect("S2", promised >= token, || {
                format!(
                    "a host goes down under fencing token {token}, `{id}` promised {promised} last"
                )
            });
            let open = self.agents[other].state.lock.as_ref().map(|lock| lock.token);
            let old = self.truth.hosts[other].stale_ledger;
            self.truth.expect("S2", open.is_none() || old, || {
                format!(
                    "a host goes down under fencing token {token} while `{id}` has {open:?} open"
                )
            });
        }
    }

    /// Checks the moment at which the software begins to be replaced (S6).
    pub(crate) fn check_swap(&mut self, h: usize) {
        let host = &self.cluster.hosts[h];
        let ran_ms = host.ran_ms;
        let backup = host.backup;
        let token = self.lock(h).map(|lock| lock.token);
        let good = backup.is_some_and(|b| b.at_ms >= ran_ms && Some(b.token) == token);
        let locked = host.interlock;
        self.truth.expect("S6", good, || {
            format!("replaced with backup {backup:?}, a process ran at {ran_ms} ms")
        });
        self.truth.expect("S6", locked, || "replaced without the interlock".to_owned());
    }

    /// Checks the moment at which the software is rolled back (S12).
    pub(crate) fn check_undo(&mut self, h: usize) {
        let rewritten = self.cluster.hosts[h].rewritten;
        self.truth.expect("S12", !rewritten, || "old software on new metadata".to_owned());
    }

    /// Checks what must hold after every event.
    pub(crate) fn check_invariants(&mut self) {
        for h in 0..self.agents.len() {
            let whole =
                self.cluster.all_up(h) && self.cluster.hosts[h].tree != InstalledSoftware::Half;
            let truth = &mut self.truth.hosts[h];
            if truth.untold && whole && self.agents[h].state.lock.is_none() {
                // No one alive knows of its lock, and nothing is left of it.
                (truth.disturbed, truth.left_down) = (None, None);
            }
        }
        let disturbed: Vec<usize> = (0..self.agents.len())
            .filter(|h| self.truth.hosts[*h].disturbed.or(self.truth.hosts[*h].left_down).is_some())
            .collect();
        self.truth.expect("S1", disturbed.len() <= 1, || {
            format!("hosts {disturbed:?} are disturbed at once")
        });
        for h in 0..self.agents.len() {
            let half = self.cluster.hosts[h].tree == InstalledSoftware::Half
                && self.cluster.any_running(h);
            self.truth.expect("S6", !half, || format!("host {h} runs while it is replaced"));
            let up = self.cluster.all_up(h);
            let truth = &mut self.truth.hosts[h];
            truth.up_since_ms = up.then(|| truth.up_since_ms.unwrap_or(self.now_ms));
            truth.down_since_ms = (!up).then(|| truth.down_since_ms.unwrap_or(self.now_ms));
        }
        let now_ms = self.now_ms;
        if self.cluster.is_healthy(&self.operator.gone) {
            self.truth.bad_since_ms = None;
        } else {
            self.truth.bad_since_ms.get_or_insert(now_ms);
        }
        if self.truth.bad_since_ms.is_none() || self.is_healthy_for_repair() {
            self.truth.whole_last_ms = now_ms;
            self.truth.unrecovered_since_ms = None;
        } else {
            let since = *self.truth.unrecovered_since_ms.get_or_insert(now_ms);
            if now_ms.saturating_sub(since) > SEEN_MS {
                self.truth.bad_seen_ms = now_ms;
            }
        }
    }
}
