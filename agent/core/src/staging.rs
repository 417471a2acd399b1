//! Staging: the preparation of a rollout. It disturbs nothing and needs no lock.

use grayfin_types::Code;

use crate::{
    entries::StagingEvent,
    host_sequence::{ATTEMPTS_MAX, StepFailure, StepSuccess},
    state::{Staging, StagingState},
};

/// The effect that staging asks its runner for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StagingAction {
    /// Idle until an order arrives.
    Idle,
    /// Record this event, then call again without an outcome.
    Write(StagingEvent),
    /// Record the intent, then do step `stage` unless it is done already, and verify it.
    Run {
        /// What to write to the ledger first.
        intent: StagingEvent,
        /// Which attempt, from 1.
        attempt: u32,
    },
}

/// Returns the next staging action.
pub fn next_action(
    staging: &Staging,
    outcome: Option<&Result<StepSuccess, StepFailure>>,
) -> StagingAction {
    let StagingState::Pending(attempts) = staging.stage else { return StagingAction::Idle };
    match outcome {
        Some(Ok(success)) if attempts > 0 => StagingAction::Write(StagingEvent::Finished {
            detail: success.detail.clone(),
            brief: success.brief.clone(),
            took_ms: success.took_ms,
        }),
        Some(Err(failure)) => StagingAction::Write(StagingEvent::Failed {
            code: failure.code,
            message: failure.message.clone(),
            finding: failure.finding.clone(),
        }),
        Some(Ok(_)) | None if attempts >= ATTEMPTS_MAX => {
            StagingAction::Write(StagingEvent::Failed {
                code: Code::Internal,
                message: format!(
                    "staging was begun {ATTEMPTS_MAX} times and never ended: something ends the \
                     host agent in the middle of it"
                ),
                finding: None,
            })
        }
        Some(Ok(_)) | None => {
            let attempt = attempts.saturating_add(1);
            StagingAction::Run { intent: StagingEvent::Started { attempt }, attempt }
        }
    }
}
