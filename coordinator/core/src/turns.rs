//! The turn of a host that another tool takes (`grayfin turn`).
//!
//! It is a rollout of one host, with the same promises, lock and checks, in which nothing is prepared or upgraded: its
//! plan has a [`Turn`]. When the host agent has its permit it *lends* the host. The tool's end or a reboot gives it
//! back; the nodes come up, and the cluster soaks as after any host. Grayfin changes no setting meanwhile: a controller
//! that may not restart nodes would keep them down, and a tool that is gone keeps its turn for days.
//!
//! The tool takes the whole machine. So each other cluster that it serves is looked at and checked as well.

use grayfin_types::{
    Code, RolloutId,
    host_sequence::{SequenceState, Step},
    plan::Turn,
    rollout::{HostPhase, HostStatus, RolloutState},
    why::Reason,
};

use crate::{
    apply::Applier,
    operator_actions::end_turn,
    state::{
        OrderBody, OrderKind, Rollout,
        commands::{Response, wrong},
    },
};

impl Applier<'_> {
    /// The tool has ended. Also for a lock that was broken meanwhile: nothing else lets its host agent go on.
    pub(crate) fn give_back(&mut self, id: &RolloutId) -> Response {
        let turn = self.state.rollouts.get_mut(id).and_then(|entry| {
            let (host, cluster) = (entry.plan.turn.clone()?.host, entry.cluster.clone());
            Some((cluster, entry.host_mut(&host)?))
        });
        let Some((cluster, run)) = turn else {
            return wrong(format!("rollout `{id}` is not the turn of another tool"));
        };
        let Some(token) = run.token.filter(|_| run.is_lent()) else {
            return wrong(format!("no tool has `{}` now", run.host));
        };
        run.given_back();
        if let Some(enrolment) = self.state.hosts.get_mut(&run.host) {
            enrolment.push(&cluster, token, OrderKind::Retry, id, OrderBody::Nothing);
        }
        Response::Done
    }
}

/// Says who has the turn, and what ends it.
pub(crate) fn taken(rollout: &Rollout, turn: &Turn) -> Reason {
    let Turn { host, tool } = turn;
    Reason::new(
        Code::TurnTaken,
        host.to_string(),
        format!("{} has its turn, for `{tool}`", rollout.by),
        format!(
            "it ends with that command, or after a reboot; if the command is gone, `{}`",
            end_turn(host)
        ),
    )
}

/// Says what happens now.
pub(crate) fn headline(state: RolloutState, run: &HostStatus) -> String {
    match state {
        RolloutState::Staging | RolloutState::Running | RolloutState::Verifying => {
            step(run).to_owned()
        }
        RolloutState::Succeeded => "over, every node is up".to_owned(),
        RolloutState::Paused | RolloutState::Halted | RolloutState::Aborting => {
            format!("{state}, {}", step(run))
        }
        RolloutState::Incomplete | RolloutState::Aborted | RolloutState::Failed => {
            state.to_string()
        }
    }
}

/// Says where its host stands.
pub(crate) const fn step(run: &HostStatus) -> &'static str {
    match (run.phase, &run.sequence) {
        (_, Some(SequenceState::Lent)) => "the tool has the host",
        (HostPhase::Waiting | HostPhase::Staged, _) => "waiting until the host may go down",
        (HostPhase::Granting, _) => "getting the lock",
        (HostPhase::Working { step: Step::Join }, _) => "waiting for the nodes",
        (HostPhase::Working { .. }, _) => "checking before the host is lent",
        (HostPhase::Recovering | HostPhase::Closing, _) => "up, being checked",
        (HostPhase::Failed, Some(SequenceState::Failed { .. })) => "the nodes are not up",
        (HostPhase::Failed | HostPhase::Skipped, _) => "the host was not lent",
        (HostPhase::Done, _) => "done",
    }
}
