//! Coordinators that have gone back in time (S8): what their history records, what a host agent's
//! hello shows, and the way on.

use grayfin_types::rule::rule_enforced;

use crate::{
    apply::Applier,
    state::{
        commands::{Cmd, Register, Response, StampedCmd},
        fleet::FleetCmd,
        history::Rewind,
    },
};

const fn is_operators_request(cmd: &Cmd) -> bool {
    matches!(
        cmd,
        Cmd::Coordinators(_)
            | Cmd::Join(_)
            | Cmd::Package(_)
            | Cmd::Fleet(FleetCmd::Request(_))
            | Cmd::Start(_)
            | Cmd::Control(_)
    )
}

impl Applier<'_> {
    /// Adds an applied command to the history if it was an operator's, took or ended a lock, or
    /// changed the state of a rollout. Observations are left out, or every host agent would write
    /// all the time.
    ///
    /// A later build may apply the last of these commands, and should get the same hashes. So
    /// nothing is hashed that a build serialises.
    pub(super) fn record_history(&mut self, command: &StampedCmd, response: &Response) {
        let has_effect = !matches!(response, Response::Refused { .. } | Response::Ignored { .. });
        let is_change = self.has_changed_rollout_state
            || is_operators_request(&command.cmd)
            || matches!(command.cmd, Cmd::AllocateToken { .. } | Cmd::Close { .. });
        if !(has_effect && is_change) {
            return;
        }

        let StampedCmd { at_ms, request_digest, cmd, .. } = command;
        let hasher = self.hasher;
        self.state.history.record(*at_ms, |previous| {
            let text = format!("{previous} {at_ms} {} {request_digest}", cmd.kind());
            let hex = hasher(text.as_bytes());
            hex.get(..8).and_then(|it| u32::from_str_radix(it, 16).ok()).unwrap_or_default()
        });
    }

    /// Holds the clusters of a host agent that knows a change which this state lacks. Its word
    /// counts for no other cluster, so a broken host cannot stop the work of a whole fleet.
    pub(super) fn detect_rewind(&mut self, hello: &Register) {
        let forgotten = hello.history.as_ref().filter(|mark| self.state.has_forgotten(mark));
        let Some(mark) = forgotten.filter(|_| rule_enforced("history-compared")) else { return };
        for cluster in &hello.clusters {
            let rewind = Rewind { witness: hello.host.clone(), change_ms: mark.at_ms };
            self.state.history.rewinds.entry(cluster.clone()).or_insert(rewind);
        }
    }

    /// An operator has accepted the loss. A fleet rollout is paused: it would begin its next
    /// cluster before anybody could add a forgotten freeze again.
    pub(super) fn clear_rewinds(&mut self) {
        if std::mem::take(&mut self.state.history.rewinds).is_empty() {
            return;
        }
        let fleet = &mut self.state.fleet;
        if let Some(id) = fleet.active().map(|it| it.id.clone())
            && let Some(fleet_rollout) = fleet.fleet_rollouts.get_mut(&id)
        {
            fleet_rollout.paused = true;
        }
    }
}
