//! The advice that a halt stored before it only named `rollout repair`.

use grayfin_types::{
    Code, HostId, RolloutId, RolloutKind, host_sequence::SequenceState, ways_out::repair_command,
};

use crate::{
    apply::{
        Applier,
        operator_actions::{RolloutAction, can_leave_down, is_left_down_at_abort},
    },
    state::{HostRun, Rollout},
};

impl Applier<'_> {
    /// The remedy of a failed step. `None` for a command of a later format.
    ///
    /// Needed up to format 14.
    pub(crate) fn former_step_remedy(&self, entry: &Rollout, host: &HostId) -> Option<String> {
        if self.is_after_format_14() {
            return None;
        }

        let rollout = &entry.id;
        let sequence = entry.host(host).and_then(HostRun::sequence);
        let remedy = match entry.plan.kind() {
            RolloutKind::Restart | RolloutKind::Isolation => next_restart_action(rollout, sequence),
            RolloutKind::Rollback => next_rollback_action(rollout, sequence),
            RolloutKind::Upgrade | RolloutKind::Turn => next_action(rollout, sequence),
        };

        let repair = repair_command(&entry.cluster);
        Some(if !entry.records_failures() || !can_leave_down(sequence) {
            remedy
        } else if !is_left_down_at_abort(sequence) {
            let command = RolloutAction::LeaveDown.command(rollout);
            format!(
                "{remedy}. If the host cannot come up, `{command}` ends the rollout, so that \
                 another one can repair it"
            )
        } else if entry.plan.kind().replaces_software() {
            format!(
                "`{repair}` leads out of it; or fix the cause, then `grayfin rollout retry \
                 {rollout}`"
            )
        } else {
            format!(
                "`{repair}` leads out of it; or fix the cause, such as a wrong setting, then \
                 `grayfin rollout retry {rollout}`"
            )
        })
    }

    /// The same for `skip` on a host that may be down.
    ///
    /// Needed up to format 14.
    pub(crate) fn former_skip_refusal(&self, id: &RolloutId, host: &HostId) -> Option<String> {
        (!self.is_after_format_14()).then(|| {
            format!(
                "nodes of `{host}` may be down, so it cannot be left out: bring it up first with \
                 `grayfin rollout rollback-host {id}` or `grayfin rollout abort {id}`"
            )
        })
    }

    /// The same for a host that could not be prepared.
    ///
    /// Needed up to format 14.
    pub(crate) fn former_staging_remedy(
        &self,
        rollout: &RolloutId,
        host: &HostId,
    ) -> Option<String> {
        (!self.is_after_format_14()).then(|| {
            format!(
                "fix it on `{host}`, then `grayfin rollout retry {rollout}`; or leave the host \
                 out with `grayfin rollout skip {rollout} --host {host}`"
            )
        })
    }
}

impl Rollout {
    /// The stored advice of its halt, which screens replace. That for lost rows still holds.
    ///
    /// Needed up to format 14.
    pub(crate) fn former_halt_remedy(&self) -> Option<&String> {
        let why = self.halted.as_ref().filter(|why| why.code != Code::CanaryLoss)?;
        self.halted_ms.is_none().then_some(&why.remedy)
    }
}

/// Describes the commands with which an operator continues after a halt.
fn next_action(rollout: &RolloutId, sequence: Option<&SequenceState>) -> String {
    match sequence {
        Some(SequenceState::Failed { code: Code::UndoImpossible, .. }) => format!(
            "fix the cause, then `grayfin rollout retry {rollout}`; Grayfin cannot roll back: the \
             metadata of the host differs from its backup"
        ),
        Some(SequenceState::Failed { first_start: true, .. }) => format!(
            "fix the cause, then `grayfin rollout retry {rollout}`; if that does not help, see \
             `grayfin explain {rollout}`"
        ),
        Some(SequenceState::Failed { .. }) => format!(
            "fix the cause, then `grayfin rollout retry {rollout}`; or roll back to the old \
             version with `grayfin rollout rollback-host {rollout}`"
        ),
        Some(SequenceState::Refused { .. } | SequenceState::Undone { .. }) => format!(
            "fix the cause, then `grayfin rollout retry {rollout}`; or leave the host on the old \
             version with `grayfin rollout skip {rollout}`; or end the rollout with `grayfin \
             rollout abort {rollout}`"
        ),
        Some(SequenceState::Up) => format!(
            "fix the cause, then `grayfin rollout resume {rollout}`; or end the rollout with \
             `grayfin rollout abort {rollout}`; the host is up"
        ),
        Some(SequenceState::Running { .. } | SequenceState::Lent | SequenceState::Closed)
        | None => format!(
            "`grayfin rollout retry {rollout}`, or end the rollout with `grayfin rollout abort \
             {rollout}`"
        ),
    }
}

/// Describes the commands with which an operator continues a halted restart.
fn next_restart_action(rollout: &RolloutId, sequence: Option<&SequenceState>) -> String {
    match sequence {
        Some(SequenceState::Failed { .. }) => format!(
            "fix the cause, such as a wrong setting, then `grayfin rollout retry {rollout}`; no \
             other host is stopped meanwhile"
        ),
        Some(SequenceState::Refused { .. } | SequenceState::Undone { .. }) => format!(
            "fix the cause, then `grayfin rollout retry {rollout}`; or leave the host out with \
             `grayfin rollout skip {rollout}`; or end the rollout with `grayfin rollout abort \
             {rollout}`"
        ),
        Some(
            SequenceState::Up
            | SequenceState::Running { .. }
            | SequenceState::Lent
            | SequenceState::Closed,
        )
        | None => next_action(rollout, sequence),
    }
}

/// The same in a rollback, where "the old version" could be either.
fn next_rollback_action(rollout: &RolloutId, sequence: Option<&SequenceState>) -> String {
    if matches!(sequence, Some(SequenceState::Failed { .. })) {
        return format!(
            "if the older version is at fault, end the rollout, and upgrade to a version with the \
             fix. Otherwise fix the cause, then `grayfin rollout retry {rollout}`"
        );
    }
    next_restart_action(rollout, sequence)
}
