//! What one step records in the ledger and others read.

use grayfin_agent_core::entries::BACKUP_TAKEN;
use grayfin_types::{
    Code,
    host::{MemoryObject, ProcessIdentity},
    step::Step,
};
use serde::{Deserialize, Serialize};

use crate::{
    host::state_dirs::BackupSource,
    process::{LaunchSpec, units::UnitState},
    step_context::{Context, Key, StepError},
};

/// The list before the first stop, in the journal of `quiesce`: an undo forgets it.
pub(in crate::steps) const MEMORY: Key<Vec<MemoryObject>> = Key::new("memory");

pub(in crate::steps) const PROOF: Key<BackupProof> = Key::new(BACKUP_TAKEN);

/// The ledger's record of a verified backup.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(in crate::steps) struct BackupProof {
    pub(in crate::steps) name: String,
    pub(in crate::steps) digest: String,
    pub(in crate::steps) bytes: u64,
}

pub(in crate::steps) fn backup_proof(ctx: &Context) -> Result<Option<BackupProof>, StepError> {
    Ok(ctx.read_journal(Step::Backup, &PROOF)?.pop())
}

/// Whether this sequence has verified a backup. Does not access it: its volume may hang.
pub(in crate::steps) fn is_backed_up(ctx: &Context) -> Result<bool, StepError> {
    Ok(backup_proof(ctx)?.is_some())
}

/// How the nodes ran before anything was touched.
pub(in crate::steps) const LAUNCH_SPECS: Key<Vec<LaunchSpec>> = Key::new("how-run");

/// The units' original states.
pub(in crate::steps) const UNITS: Key<Vec<UnitState>> = Key::new("units");

/// What a backup consists of, by the configuration that ran.
pub(in crate::steps) const BACKUP_SOURCES: Key<Vec<BackupSource>> = Key::new("backup-parts");

/// How the nodes ran, as captured.
pub(in crate::steps) fn launch_specs(ctx: &Context) -> Result<Vec<LaunchSpec>, StepError> {
    ctx.captured(&LAUNCH_SPECS)?.ok_or_else(|| {
        StepError::new(Code::Internal, "how the nodes ran was not captured in this lock")
    })
}

/// What a backup consists of, as captured.
pub(in crate::steps) fn backup_sources(ctx: &Context) -> Result<Vec<BackupSource>, StepError> {
    ctx.captured(&BACKUP_SOURCES)?.ok_or_else(|| {
        StepError::new(Code::Internal, "the parts of a backup were not captured in this lock")
    })
}

pub(in crate::steps) fn captured_units(ctx: &Context) -> Result<Vec<UnitState>, StepError> {
    Ok(ctx.captured(&UNITS)?.unwrap_or_default())
}

/// Something was stopped under this lock.
pub(in crate::steps) const DOWN: Key<bool> = Key::new("down");

// Nodes that were signalled and may still be shutting down (S4).
//
// A signalled node keeps responding until it has flushed its data, for minutes on a loaded host. An
// undo during that time would report it as up, and the node would exit a moment later. So the
// signalled processes are persisted, by identity and not by name, and an undo waits for them.

const SIGNALLED: Key<bool> = Key::new("told-to-end");

/// The process was not signalled after all.
const NOT_SIGNALLED: Key<bool> = Key::new("spared");

/// Captured values belong to one lock. A process of a later boot is distinguished well enough by
/// its start time; at worst it is waited for in vain.
pub(in crate::steps) fn process_key(base: &Key<bool>, process: &ProcessIdentity) -> Key<bool> {
    base.with_suffix(&format!("/{}/{}", process.pid, process.start_ticks))
}

/// Returns the keys that mark a process as signalled, and as not signalled after all. The first
/// captured value wins, so new keys are derived each time that the signal was not sent.
pub(in crate::steps) fn signal_keys(
    ctx: &Context,
    process: &ProcessIdentity,
) -> Result<(Key<bool>, Key<bool>), StepError> {
    let mut signalled = process_key(&SIGNALLED, process);
    let mut not_signalled = process_key(&NOT_SIGNALLED, process);
    while ctx.captured(&not_signalled)?.is_some() {
        (signalled, not_signalled) = (signalled.with_suffix("+"), not_signalled.with_suffix("+"));
    }
    Ok((signalled, not_signalled))
}

/// Whether this lock has signalled a process, or was about to.
pub(in crate::steps) fn is_signalled(
    ctx: &Context,
    process: &ProcessIdentity,
) -> Result<bool, StepError> {
    Ok(ctx.captured(&signal_keys(ctx, process)?.0)?.is_some())
}
