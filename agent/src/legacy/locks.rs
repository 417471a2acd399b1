//! Continues a lock that an older host agent began.

use grayfin_types::host::MemoryObject;

use crate::{
    step_context::{Context, StepError},
    steps::support::{
        host::HostSteps,
        inheritance,
        records::{BACKUP_SOURCES, MEMORY},
        start::{
            launch_capture::save_captured_launches,
            node_identity::{IDENTITIES, save_captured_identities},
        },
    },
};

/// Whether this lock records when data and compute nodes are told to start.
///
/// Needed up to ledger format 5.
pub(super) fn records_start_intent(ctx: &Context) -> Result<bool, StepError> {
    Ok(ctx.captured(&IDENTITIES)?.is_some_and(|identities| identities.notes_start))
}

/// The list from before the first stop was captured, and is not in the journal.
///
/// Needed up to ledger format 8.
pub(super) fn captured_memory(ctx: &Context) -> Result<Vec<MemoryObject>, StepError> {
    Ok(ctx.captured(&MEMORY)?.unwrap_or_default())
}

/// Saves what the repair will need, and what was only captured.
///
/// Needed up to ledger format 9.
pub(super) fn save_captures(host: &HostSteps, ctx: &Context) -> Result<(), StepError> {
    save_captured_launches(host, ctx)?;
    save_captured_identities(host, ctx)?;
    if let Some(sources) = ctx.captured(&BACKUP_SOURCES)? {
        inheritance::save(host, ctx, &BACKUP_SOURCES, &sources)?;
    }
    Ok(())
}
