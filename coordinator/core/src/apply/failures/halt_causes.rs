//! Stores the causes of a halt. Each stands until its own check passes, and an abort records those
//! that do (S7).

use grayfin_types::{Code, RolloutId, Seq, reason::Reason, rollout::RolloutState};

use crate::{
    apply::Applier,
    state::{
        Rollout,
        code_policy::{Cause, Recording, code_policy},
        commands::Response,
    },
};

/// Adds a cause, unless it is known. Chunks come and go, so the first stands for all.
pub(crate) fn add_cause(causes: &mut Vec<Reason>, why: Reason) {
    let is_per_node = code_policy(why.code).cause == Cause::Node || why.code == Code::NodeDown;
    let is_same = |cause: &Reason| {
        cause.code == why.code && (!is_per_node || cause.subject_key() == why.subject_key())
    };
    if !causes.iter().any(is_same) {
        causes.push(why);
    }
}

/// Whether a running node shows it, so that it counts without a halt of its own.
pub(crate) fn is_node_symptom(rollout: &Rollout, why: &Reason) -> bool {
    let policy = code_policy(why.code);
    !follows_from_exit(rollout, why)
        && (policy.fails_clients() || policy.is_recorded(Recording::AtAbort))
}

/// A node stops answering while it exits, and the exit is recorded by itself.
pub(crate) fn follows_from_exit(rollout: &Rollout, why: &Reason) -> bool {
    let is_silence = code_policy(why.code).fails_clients()
        || matches!(why.code, Code::NodeHung | Code::VersionNotReached);
    is_silence && rollout.exits.keys().any(|node| why.is_about(node))
}

impl Applier<'_> {
    /// Stores why a rollout has halted: the earlier `causes`, the present failure, and the symptoms
    /// of upgraded nodes among the `waits` from before the halt.
    pub(crate) fn collect_halt_causes(
        &mut self,
        id: &RolloutId,
        mut causes: Vec<Reason>,
        waits: Vec<Reason>,
    ) {
        let rollout = self.state.rollouts.get_mut(id).filter(|it| it.records_failures());
        let Some(rollout) = rollout else { return };

        let probe_failure = rollout.halt.reason.as_ref().filter(|_| rollout.is_halted_by_probes());
        let main_cause = rollout.pending_failure().or(probe_failure).cloned();
        // Only upgraded nodes count: waits are normal on a host whose steps still run.
        let is_about_upgraded_node =
            |why: &Reason| rollout.upgraded_nodes().any(|it| why.is_about(&it.alias));
        let symptoms = waits
            .into_iter()
            .filter(|why| is_node_symptom(rollout, why) && is_about_upgraded_node(why));
        main_cause.into_iter().chain(symptoms).for_each(|why| add_cause(&mut causes, why));
        rollout.halt.causes = causes;
    }

    pub(crate) fn record_halt_causes(
        &mut self,
        id: &RolloutId,
        seq: Seq,
        causes: &[Reason],
    ) -> Response {
        let is_unchanged = |it: &&mut Rollout| it.last_seq == seq && !it.state.is_final();
        let Some(rollout) = self.state.rollouts.get_mut(id).filter(is_unchanged) else {
            return Response::ignored("the rollout is not in that halt any more");
        };
        rollout.halt.causes = causes.to_vec();
        Response::Done
    }

    pub(crate) fn record_abort_failure(&mut self, id: &RolloutId, why: &Reason) -> Response {
        if self.state_of(id) != Some(RolloutState::Aborting) {
            return Response::ignored("there is no such unfinished rollout");
        }
        self.record_standing(id, why);
        Response::Done
    }

    /// Updates the halt causes before a rollout changes its state. If the rollout is aborted or
    /// fails, they are recorded as failures.
    pub(super) fn update_halt_causes(&mut self, id: &RolloutId, new_state: RolloutState) {
        let Some(rollout) = self.state.rollouts.get_mut(id) else { return };
        let mut causes = rollout.halt.causes.clone();
        let is_halted = rollout.state == RolloutState::Halted;
        let is_given_up = matches!(new_state, RolloutState::Aborting | RolloutState::Failed);

        if is_given_up && !is_halted {
            let symptoms = rollout.waiting.iter().filter(|why| is_node_symptom(rollout, why));
            let is_about_node = |why: &&Reason| {
                rollout.plan.hosts.iter().flat_map(|it| &it.nodes).any(|it| why.is_about(&it.alias))
            };
            let symptoms =
                symptoms.filter(|why| is_about_node(why) || why.code == Code::WritesFail);
            symptoms.for_each(|why| add_cause(&mut causes, why.clone()));
        } else if !is_given_up && is_halted && rollout.has_failed_start() {
            // The start is retried, and fails again if the cause remains.
            causes.clear();
        }

        rollout.halt.causes.clone_from(&causes);
        if is_given_up {
            causes.iter().for_each(|why| self.record_standing(id, why));
            self.record_waits(id, |code| code_policy(code).fails_clients());
        }
    }
}
