//! The rules as predicates over the ground truth, checked when the coordinators have committed something.

use grayfin_coordinator_core::{
    Cmd, Response,
    state::{CanaryPhase, LockStage, Rollout, commands::ControlAction},
};
use grayfin_types::{Code, HostId, RolloutId, Token, rollout::RolloutState};

use crate::{check::SEEN_MS, operator::policy, world::World};

/// The state before a commit.
#[derive(Debug, Clone, Default)]
pub(crate) struct PreCommit {
    lock: Option<(Token, HostId, LockStage)>,
    state: Option<RolloutState>,
}

impl World {
    pub(crate) fn snapshot_pre_commit(&self, g: usize, _: &Cmd) -> PreCommit {
        let state = &self.groups[g].state;
        let active = state.active_rollout(&self.cluster.id);
        let lock = state.locks.get(&self.cluster.id);
        PreCommit {
            lock: lock.map(|h| (h.token, h.host.clone(), h.stage)),
            state: active.map(|r| r.state),
        }
    }

    fn has_rows_on_locked_host(&self, before: &PreCommit) -> bool {
        let locked = before.lock.as_ref().and_then(|(_, host, _)| self.host_index(host));
        locked.is_some_and(|h| self.cluster.hosts[h].rows_since_ms.is_some())
    }

    /// Checks what a group just committed.
    pub(crate) fn check_commit(
        &mut self,
        g: usize,
        before: &PreCommit,
        cmd: &Cmd,
        answer: &Response,
    ) {
        let state = &self.groups[g].state;
        let now = state.locks.get(&self.cluster.id).map(|h| (h.token, h.host.clone(), h.stage));
        if let Some((token, host, stage)) = &before.lock
            && *stage != LockStage::Acquiring
            && now.as_ref().is_none_or(|(t, _, _)| t != token)
        {
            self.check_lock_ended(cmd, *token, host);
        }
        if let (Cmd::Permit(decided), Response::Permit { allowed: true, .. }) = (cmd, answer) {
            let state = self.groups[g].state.rollouts.get(&decided.rollout).map(|r| r.state);
            let drives = matches!(state, Some(RolloutState::Running | RolloutState::Paused));
            self.truth.expect("Commitment", drives, || format!("a permit while it is {state:?}"));
        }
        if let Cmd::AllocateToken { host, .. } = cmd {
            self.receive_rows(host);
        }
        self.check_control(g, cmd, answer);
        self.check_turn_commit(g, cmd, answer);
        if *answer != Response::Done {
            return;
        }
        match cmd {
            Cmd::Grant { rollout, host, token, .. } => {
                self.check_grant(g, before, host, *token);
                self.check_grant_clauses(g, rollout, host);
                self.check_window_and_partners(g, rollout);
                let run = self.groups[g].state.rollouts.get(rollout).and_then(|it| it.host(host));
                if run.is_some_and(|it| it.retried_for_permit) {
                    self.tally.record("host tried again after a missing permit");
                }
            }
            Cmd::AbandonToken { .. } if self.has_rows_on_locked_host(before) => {
                self.tally.record("token abandoned while rows were only in memory");
            }
            Cmd::Halt { reason, .. } if reason.code == Code::RowsInMemory => {
                self.tally.record("halt for rows that are only in memory");
            }
            Cmd::Close { host, .. } => {
                self.check_ledger(g, host);
                self.check_recovered(g, host);
                self.check_rows_read(g);
            }
            Cmd::CloseBroken { token } => {
                let broken = self.groups[g].state.broken.iter().find(|b| b.token == *token);
                if let Some(host) = broken.map(|b| b.host.clone()) {
                    self.check_ledger(g, &host);
                }
            }
            Cmd::Finish { rollout, ok: true, .. } => self.check_success(g, rollout),
            Cmd::Finish { .. } => self.tally.record("rollout ended without the new version"),
            Cmd::Bootstrap { .. }
            | Cmd::Coordinators(_)
            | Cmd::Join(_)
            | Cmd::Package(_)
            | Cmd::Notification(_)
            | Cmd::Fleet(_)
            | Cmd::Temporary { .. }
            | Cmd::Former {}
            | Cmd::Lease { .. }
            | Cmd::ClockChanged { .. }
            | Cmd::Register(_)
            | Cmd::Start(_)
            | Cmd::Control(_)
            | Cmd::Proof(_)
            | Cmd::Turn { .. }
            | Cmd::Stage { .. }
            | Cmd::StagingDisturbed { .. }
            | Cmd::WatchProcesses { .. }
            | Cmd::RecordOutages { .. }
            | Cmd::RecordProbes { .. }
            | Cmd::RecordWorkload { .. }
            | Cmd::RecordCaveats { .. }
            | Cmd::RecordLosses { .. }
            | Cmd::RecordFailure { .. }
            | Cmd::RecordPipelines { .. }
            | Cmd::AllocateToken { .. }
            | Cmd::AbandonToken { .. }
            | Cmd::RecordPromise(_)
            | Cmd::OrderAnswered(_)
            | Cmd::Reported { .. }
            | Cmd::Permit(_)
            | Cmd::SkipDone { .. }
            | Cmd::SetBaseline { .. }
            | Cmd::CanaryStart { .. }
            | Cmd::CanaryStop { .. }
            | Cmd::CanaryGiveUp { .. }
            | Cmd::CanaryCheck { .. }
            | Cmd::CanaryReported(_)
            | Cmd::HostRecovered { .. }
            | Cmd::VersionProven { .. }
            | Cmd::RecordHaltCauses { .. }
            | Cmd::SiteChecked { .. }
            | Cmd::LeaderSeen { .. }
            | Cmd::Waiting { .. }
            | Cmd::Halt { .. }
            | Cmd::Verify { .. }
            | Cmd::FinishAbort { .. } => {}
        }
    }

    /// S3: a lock ends by its agent's durable close, or by an operator's break, and by nothing else.
    fn check_lock_ended(&mut self, cmd: &Cmd, token: Token, host: &HostId) {
        let Some(h) = self.host_index(host) else { return };
        let broken = matches!(
            cmd,
            Cmd::Control(c) if matches!(c.action, ControlAction::BreakLock { .. })
        );
        if !broken {
            self.check_turn_released(h, token);
        }
        let closed = self.truth.hosts[h].closed.contains(&token);
        self.truth.expect("S3", broken || closed, || {
            format!(
                "the lock with fencing token {token} on `{host}` ended without its close: {cmd:?}"
            )
        });
    }

    fn check_grant(&mut self, g: usize, before: &PreCommit, host: &HostId, token: Token) {
        let Some(h) = self.host_index(host) else { return };
        let staged = self.cluster.hosts[h].staged || self.is_turn(g);
        self.truth.expect("S5", staged, || format!("`{host}` is held and has no package"));
        let paused = before.state != Some(RolloutState::Running);
        self.truth.expect("Commitment", !paused, || {
            format!("`{host}` is granted while the rollout is {:?}", before.state)
        });
        let age = self.now_ms.saturating_sub(self.truth.clear_ms);
        let known = age <= policy().fact_age_max_ms + 50;
        self.truth.expect("S9", known, || {
            format!("`{host}` is granted on facts that nobody saw for {age} ms")
        });
        let stale_ledger = self.truth.hosts[h].stale_ledger;
        self.truth.expect("S8", !stale_ledger, || {
            format!("`{host}` is granted, and its ledger is stale")
        });
        self.log_trace(|_| format!("lock {token} granted on {host}"));
        self.tally.record("lock granted");
    }

    /// S7, S11, S13: before the lock of a host that is done is closed.
    fn check_recovered(&mut self, g: usize, host: &HostId) {
        let Some(h) = self.host_index(host) else { return };
        let now_ms = self.now_ms;
        let truth = &self.truth;
        let up_for = truth.hosts[h].up_since_ms.map_or(0, |since| now_ms.saturating_sub(since));
        let whole_ago = now_ms.saturating_sub(truth.whole_last_ms);
        let bad_ago = now_ms.saturating_sub(truth.bad_seen_ms);
        let soak_ms = policy().soak_ms;
        let new = self
            .cluster
            .nodes_of(h)
            .all(|n| self.cluster.nodes[n].version == self.target_version());
        // A look may have been just before.
        let new = new || self.is_turn(g) || now_ms < self.chaos.old_version_ms + SEEN_MS;
        let memory = self.cluster.hosts[h].memory_there || self.is_turn(g);
        let units = self.cluster.hosts[h].units_on == self.cluster.hosts[h].units_before;
        let lost = self.lost_rows();
        self.truth.expect("S7", new, || format!("`{host}` is closed and not on the target"));
        self.truth.expect("S7", whole_ago <= SEEN_MS, || {
            format!("`{host}` is closed and the cluster was whole {whole_ago} ms ago last")
        });
        let soaked = up_for + SEEN_MS >= soak_ms && bad_ago + SEEN_MS / 2 >= soak_ms;
        self.truth.expect("S7", soaked, || {
            format!("`{host}` is closed, up for {up_for} ms, bad {bad_ago} ms ago; soak {soak_ms}")
        });
        self.truth.expect("S11", lost == 0, || format!("`{host}` is closed, {lost} rows are lost"));
        self.truth.expect("S13", memory, || {
            format!("`{host}` is closed and what lived in its memory is not there")
        });
        // An old copy that nobody can tell has captured what an earlier life had changed already.
        let old = self.truth.hosts[h].untold;
        self.truth.expect("S10", units || old, || {
            format!("`{host}` is closed and its units are not set as they were")
        });
        self.tally.record("host done");
    }

    /// Rows that are missing for so long that a canary that wrote any had to find out.
    fn lost_rows(&self) -> u64 {
        let active = self.groups[0].state.active_rollout(&self.cluster.id);
        let wrote = active.is_some_and(|r| {
            let phase = &r.canary.phase;
            *phase != CanaryPhase::Off
                && self
                    .agents
                    .iter()
                    .any(|a| r.canary.wrote.contains(&a.id) && a.writer.has_written(&r.id))
        });
        let long = self.now_ms >= self.chaos.rows_lost_ms + SEEN_MS;
        if wrote && long { self.cluster.lost_rows } else { 0 }
    }

    /// Every node runs the new version, except on hosts that an operator left out, or attested as gone.
    fn check_success(&mut self, g: usize, rollout: &RolloutId) {
        let run = self.groups[g].state.rollouts.get(rollout);
        if run.is_some_and(|r| r.plan.turn.is_some()) {
            return;
        }
        if let Some(isolation) = run.filter(|r| r.plan.kind().is_isolation()) {
            // It comes this way only if an operator has left its host out.
            let is_incomplete = isolation.state == RolloutState::Incomplete;
            self.truth.expect("S3", is_incomplete, || {
                "an isolation has succeeded, and its host is not left down".to_owned()
            });
            return;
        }
        if let Some(restart) = run.filter(|r| r.plan.restart).cloned() {
            self.check_restarted(&restart);
        }
        let run = self.groups[g].state.rollouts.get(rollout);
        let complete = run.is_some_and(|r| r.state == RolloutState::Succeeded);
        let out = run.map(Rollout::skipped_hosts).unwrap_or_default();
        let told = complete == out.is_empty();
        self.truth.expect("S7", told, || format!("complete: {complete}, left out: {out:?}"));
        let left_out: Vec<usize> = out.iter().filter_map(|host| self.host_index(host)).collect();
        let lost = self.lost_rows();
        self.truth.expect("S11", lost == 0, || format!("success, and {lost} rows are lost"));
        let old: Vec<_> = self
            .cluster
            .nodes
            .iter()
            .filter(|n| !left_out.contains(&n.host) && !self.operator.is_attested_off(n.host))
            .filter(|n| n.version != self.target_version())
            .map(|n| n.spec.alias.to_string())
            .collect();
        // What began to lie since the last look is beyond anybody.
        let seen = self.now_ms >= self.chaos.old_version_ms + SEEN_MS;
        self.truth
            .expect("S7", old.is_empty() || !seen, || format!("success, and {old:?} are old"));
        let what = if complete { "rollout succeeded" } else { "rollout ended without every host" };
        self.tally.record(what);
    }
}
