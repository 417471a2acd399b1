//! What a lock has captured of the nodes, kept for the next lock: by then a node may be down, and
//! show none of it (S14).
//!
//! It is stored outside the ledger, in files that only the host agent's account reads: an
//! environment may hold secrets.

use std::{collections::BTreeSet, fs, io, path::PathBuf};

use grayfin_types::{Code, host::MemoryObject};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    files::{PathExt, create_dirs_durably, remove_tree, write_durably},
    process::units::UnitState,
    step_context::{Context, Key, StepError},
    steps::support::{common::file_error, host::HostSteps},
};

/// Below the state directory.
pub(crate) const DIR: &str = "nodes";

/// A host that was left down counts until it has joined, also after an operator has acknowledged
/// it.
pub(in crate::steps) fn is_failed_host(ctx: &Context) -> bool {
    ctx.plan().failed_hosts.contains(&ctx.input().host)
        || path(ctx, &UNFINISHED_JOIN).entry_exists()
}

pub(in crate::steps) const UNFINISHED_JOIN: Key<UnfinishedJoin> = Key::new("unfinished-join");

/// What a lock that was left down has stopped, and the next `join` must bring back.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(in crate::steps) struct UnfinishedJoin {
    pub(in crate::steps) units: BTreeSet<String>,
    /// What the startup scripts create (S13).
    pub(in crate::steps) memory: Vec<MemoryObject>,
    /// The original states of the nodes' units that an isolation keeps from starting.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(in crate::steps) inhibited_units: Vec<UnitState>,
}

pub(in crate::steps) fn unfinished_join(ctx: &Context) -> Result<UnfinishedJoin, StepError> {
    load(ctx, &UNFINISHED_JOIN)
}

/// A failure here is no reason to fail a host that is up.
pub(in crate::steps) fn clear_unfinished_join(host: &HostSteps, ctx: &Context) {
    let path = path(ctx, &UNFINISHED_JOIN);
    if path.entry_exists()
        && let Err(error) = remove_tree(&*host.disk, &path)
    {
        tracing::warn!(%error, "cannot tidy up");
    }
}

fn path<T>(ctx: &Context, key: &Key<T>) -> PathBuf {
    ctx.input().state_dir.join(DIR).join(format!(
        "{}-{}.json",
        key.name(),
        ctx.installation().cluster
    ))
}

pub(in crate::steps) fn save<T: Serialize>(
    host: &HostSteps,
    ctx: &Context,
    key: &Key<T>,
    value: &T,
) -> Result<(), StepError> {
    let bytes = serde_json::to_vec(value)
        .map_err(|error| StepError::new(Code::Internal, error.to_string()))?;
    create_dirs_durably(&*host.disk, &ctx.input().state_dir.join(DIR), 0o700)
        .and_then(|()| write_durably(&*host.disk, &path(ctx, key), &bytes, 0o600))
        .map_err(|error| file_error(ctx, Code::FactUnknown, &error))
}

/// Loads the value last saved for `key`, under this or an earlier lock, or else the default.
pub(in crate::steps) fn load<T: DeserializeOwned + Default>(
    ctx: &Context,
    key: &Key<T>,
) -> Result<T, StepError> {
    let path = path(ctx, key);
    // Drop the parser's message, because it may quote a secret.
    let parse = |bytes: Vec<u8>| {
        serde_json::from_slice(&bytes).ok().ok_or_else(|| io::ErrorKind::InvalidData.into())
    };
    match fs::read(&path).and_then(parse) {
        Ok(value) => Ok(value),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        Err(error) => {
            let text = format!(
                "`{}` records how the nodes last ran, and is unreadable ({error}). To start them \
                 without it, check that their volumes are mounted, remove the file, and retry",
                path.display()
            );
            Err(StepError::new(Code::FactUnknown, text))
        }
    }
}
