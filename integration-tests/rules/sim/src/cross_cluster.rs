//! What must be true between the clusters of a fleet: commands about one change nothing of another, partners take
//! turns, and no host goes down outside of its cluster's windows.
//!
//! - A command about one cluster changes no lock, state or event of another.
//! - No host is locked outside of its cluster's window. One that is down by then is brought up all the same.
//! - No rollout starts while a partner is upgraded. If both had begun when they were declared, the later one locks no
//!   further host before the other has ended.

use grayfin_coordinator_core::{
    Actions, Cmd, Response,
    state::{FleetRolloutStage, LockStage, Rollout, commands::ControlAction, fleet::FleetCmd},
};
use grayfin_types::{
    ClusterId, Code, HostId, RolloutId, Seq, Token, ids::NodeRole, rollout::RolloutState,
};

use crate::world::World;

/// The state of another cluster: its lock, and its rollout with the number of its last event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ClusterSnapshot {
    cluster: ClusterId,
    lock: Option<(Token, HostId, LockStage)>,
    rollout: Option<(RolloutId, RolloutState, Seq)>,
}

/// Tells whether a command is told to every rollout.
fn is_broadcast(cmd: &Cmd) -> bool {
    let readmits = |action: &ControlAction| matches!(action, ControlAction::Readmit { .. });
    matches!(
        cmd,
        Cmd::Bootstrap { .. }
            | Cmd::Lease { .. }
            | Cmd::ClockChanged { .. }
            | Cmd::Coordinators(_)
            | Cmd::Join(_)
            | Cmd::Package(_)
            | Cmd::Notification(_)
            | Cmd::Fleet(FleetCmd::Request(_))
    ) || matches!(cmd, Cmd::Control(control) if readmits(&control.action))
}

impl World {
    /// Tells whether a command is about this cluster. What a coordinator decides about another one is committed, and
    /// judged, there.
    pub(crate) fn is_ours(&self, g: usize, cmd: &Cmd) -> bool {
        let state = &self.groups[g].state;
        let rollout = match cmd {
            Cmd::Stage { rollout, .. }
            | Cmd::StagingDisturbed { rollout, .. }
            | Cmd::WatchProcesses { rollout, .. }
            | Cmd::RecordOutages { rollout, .. }
            | Cmd::RecordProbes { rollout, .. }
            | Cmd::RecordWorkload { rollout, .. }
            | Cmd::RecordCaveats { rollout, .. }
            | Cmd::RecordLosses { rollout, .. }
            | Cmd::RecordFailure { rollout, .. }
            | Cmd::RecordPipelines { rollout, .. }
            | Cmd::AllocateToken { rollout, .. }
            | Cmd::AbandonToken { rollout, .. }
            | Cmd::Grant { rollout, .. }
            | Cmd::Close { rollout, .. }
            | Cmd::SkipDone { rollout, .. }
            | Cmd::SetBaseline { rollout, .. }
            | Cmd::CanaryStart { rollout, .. }
            | Cmd::CanaryStop { rollout, .. }
            | Cmd::CanaryGiveUp { rollout }
            | Cmd::CanaryCheck { rollout, .. }
            | Cmd::HostRecovered { rollout, .. }
            | Cmd::VersionProven { rollout }
            | Cmd::RecordHaltCauses { rollout, .. }
            | Cmd::SiteChecked { rollout, .. }
            | Cmd::LeaderSeen { rollout, .. }
            | Cmd::Waiting { rollout, .. }
            | Cmd::Halt { rollout, .. }
            | Cmd::Turn { rollout, .. }
            | Cmd::Verify { rollout }
            | Cmd::Finish { rollout, .. }
            | Cmd::FinishAbort { rollout } => rollout,
            Cmd::CanaryReported(report) => &report.rollout,
            Cmd::Proof(seen) => &seen.rollout,
            Cmd::Reported { report } => return self.host_index(&report.host).is_some(),
            Cmd::Temporary { cluster, .. } => return *cluster == self.cluster.id,
            Cmd::CloseBroken { token } => {
                let broken = state.broken.iter().find(|broken| broken.token == *token);
                return broken.is_some_and(|broken| broken.cluster == self.cluster.id);
            }
            // Nobody decides these: people wish them, or host agents say them.
            Cmd::Bootstrap { .. }
            | Cmd::ClockChanged { .. }
            | Cmd::Lease { .. }
            | Cmd::Coordinators(_)
            | Cmd::Join(_)
            | Cmd::Package(_)
            | Cmd::Notification(_)
            | Cmd::Fleet(_)
            | Cmd::Register(_)
            | Cmd::Start(_)
            | Cmd::Control(_)
            | Cmd::RecordPromise(_)
            | Cmd::OrderAnswered(_)
            | Cmd::Permit(_)
            | Cmd::Former {} => return true,
        };
        state.rollouts.get(rollout).is_some_and(|it| it.cluster == self.cluster.id)
    }

    /// Drops what a coordinator has decided about other clusters. That is carried out where they are simulated, if
    /// anywhere: deciding anew for each of them takes most of a run's time.
    pub(crate) fn drop_foreign_decisions(
        &mut self,
        (g, r): (usize, usize),
        decision: &mut Actions,
    ) {
        if self.fleet.is_none() {
            return;
        }
        let all = decision.commands.len();
        decision.commands.retain(|cmd| self.is_ours(g, cmd));
        let wanted = &decision.requests;
        let promises = wanted.promises.iter().map(|it| &it.host);
        let orders = wanted.orders.iter().map(|it| &it.host);
        let settings = wanted.temporary.iter().map(|it| &it.host);
        let mut told = promises.chain(orders).chain(settings);
        let mut permits = self.groups[g].replicas[r].gos.iter();
        let others = decision.commands.len() < all
            || told.any(|host| self.host_index(host).is_none())
            || permits.any(|(ask, _, _)| ask.cluster != self.cluster.id);
        if let Some(among) = &mut self.fleet {
            among.decided = others.then_some((g, r));
        }
    }

    /// Records the state of the fleet's other clusters.
    pub(crate) fn snapshot_others(&self, g: usize) -> Vec<ClusterSnapshot> {
        let Some(among) = &self.fleet else { return Vec::new() };
        let state = &self.groups[g].state;
        let others = among.clusters.iter().filter(|cluster| **cluster != self.cluster.id);
        let look = |cluster: &ClusterId| ClusterSnapshot {
            cluster: cluster.clone(),
            lock: state.locks.get(cluster).map(|it| (it.token, it.host.clone(), it.stage)),
            rollout: state.active_rollout(cluster).map(|it| (it.id.clone(), it.state, it.last_seq)),
        };
        others.map(look).collect()
    }

    /// Checks what a group has just committed: the other clusters are unchanged, and a rollout that has started has no
    /// partner under way.
    pub(crate) fn check_cross_cluster(
        &mut self,
        g: usize,
        before: &[ClusterSnapshot],
        cmd: &Cmd,
        answer: &Response,
    ) {
        if self.fleet.is_none() {
            return;
        }
        let now = self.snapshot_others(g);
        self.truth.expect("S1", now == before || is_broadcast(cmd), || {
            format!("{cmd:?} is about one cluster and changed another: {before:?}, now {now:?}")
        });
        if let Cmd::Fleet(FleetCmd::Advance { to: FleetRolloutStage::Finished, .. }) = cmd
            && *answer == Response::Done
        {
            self.tally.record("fleet rollout ended on its own");
        }
        self.count_turned_back(cmd, answer);
        if matches!(answer, Response::Started { .. }) {
            let state = &self.groups[g].state;
            let mut partners = state.fleet.partners(&self.cluster.id);
            let busy = partners.find(|partner| state.active_rollout(partner).is_some()).cloned();
            self.truth.expect("S4", busy.is_none(), || {
                format!("a rollout starts while the partner {busy:?} is upgraded")
            });
        }
    }

    /// Counts the hosts that are turned back because their window has closed, although clients miss them already.
    fn count_turned_back(&mut self, cmd: &Cmd, answer: &Response) {
        let (Cmd::Permit(decided), Response::Permit { allowed: false, reasons }) = (cmd, answer)
        else {
            return;
        };
        let Some(h) = self.host_index(&decided.host) else { return };
        let data = |n: usize| {
            let node = &self.cluster.nodes[n];
            node.spec.role == NodeRole::DataNode && !node.up
        };
        let closed =
            reasons.iter().any(|why| matches!(why.code, Code::WindowClosed | Code::NoWindow));
        if closed && self.truth.hosts[h].disturbed.is_some() && self.cluster.nodes_of(h).any(data) {
            self.tally.record("host turned back for its window with its data node down");
        }
    }

    /// Checks the moment at which a host gets its lock: its window is open, and no partner that began first is under
    /// way. Partners may have been declared when both were.
    pub(crate) fn check_window_and_partners(&mut self, g: usize, rollout: &RolloutId) {
        if self.fleet.is_none() {
            return;
        }
        let closed = self.is_window_closed(g);
        self.truth.expect("S9", !closed, || "a host is locked outside of its window".to_owned());
        let state = &self.groups[g].state;
        let Some(own) = state.rollouts.get(rollout) else { return };
        let place = |it: &Rollout| (it.started_ms, it.id.clone());
        let partners =
            state.fleet.partners(&self.cluster.id).filter_map(|it| state.active_rollout(it));
        let first = partners.map(place).find(|partner| *partner < place(own));
        self.truth.expect("S4", first.is_none(), || {
            format!("a host is locked while a partner is upgraded that began first: {first:?}")
        });
    }

    /// Tells whether no host of the cluster may be taken down now.
    pub(crate) fn is_window_closed(&self, g: usize) -> bool {
        if self.fleet.is_none() {
            return false;
        }
        let now_ms = self.clock_ms();
        let mut freezes = self.groups[g].state.fleet.freezes_of(&self.cluster.id);
        freezes.any(|freeze| freeze.from_ms <= now_ms && now_ms < freeze.until_ms)
    }
}
