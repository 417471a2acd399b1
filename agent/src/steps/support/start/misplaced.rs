//! Detects a node that was started on the wrong directory, such as an empty mount point.
//!
//! Such a process has an empty state in memory. If the volume is mounted under it, everything looks
//! right, and it may write that state over the real one. So once its directories have changed
//! again, only a process that was started after the host agent has seen that clears the node.

use grayfin_types::{Code, NodeAlias, host::ProcessIdentity, step::Step};
use serde::{Deserialize, Serialize};

use crate::step_context::{Context, Key, StepError};

/// The inode and creation time of each directory that a node had before its stop.
pub(in crate::steps) type DirStamps = Vec<(Option<u64>, Option<u64>)>;

/// What a step has learned about a node. Journalled under the step that has learned it.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Sighting {
    alias: NodeAlias,
    /// Orders the entries of the two steps.
    number: usize,
    placement: Placement,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Placement {
    /// It ran on the wrong directory, while its own were like this.
    Wrong(DirStamps),
    /// Its directories are right again, under the process with this pid and start time.
    CorrectedUnder(u32, u64),
    /// Nothing speaks against its process.
    Right,
}

const SIGHTINGS: Key<Sighting> = Key::new("misplaced");

fn sightings(ctx: &Context) -> Result<Vec<Sighting>, StepError> {
    Ok([ctx.read_journal(Step::Start, &SIGHTINGS)?, ctx.read_journal(Step::Join, &SIGHTINGS)?]
        .concat())
}

fn last_placement(ctx: &Context, alias: &NodeAlias) -> Result<Placement, StepError> {
    let last =
        sightings(ctx)?.into_iter().filter(|it| it.alias == *alias).max_by_key(|it| it.number);
    Ok(last.map_or(Placement::Right, |it| it.placement))
}

fn record(ctx: &Context, alias: &NodeAlias, placement: Placement) -> Result<(), StepError> {
    if last_placement(ctx, alias)? == placement {
        return Ok(());
    }
    let number = sightings(ctx)?.len();
    ctx.append_journal(&SIGHTINGS, &Sighting { alias: alias.clone(), number, placement })
}

/// Records that a node runs on the wrong directory, and returns the error that says so.
pub(in crate::steps) fn report_misplaced(
    ctx: &Context,
    (alias, pid): (&NodeAlias, u32),
    stamps: DirStamps,
    finding: &str,
) -> StepError {
    if let Err(error) = record(ctx, alias, Placement::Wrong(stamps)) {
        tracing::warn!(%alias, %error, "cannot record that the node runs on the wrong directory");
    }
    let host = &ctx.input().host;
    let message = format!(
        "{finding}. Stop it first, with `kill {pid}` on {host}: it could write over its real data. \
         Only then mount the volume or correct the directory, and retry"
    );
    StepError::new(Code::WrongDirectory, message)
}

/// Call when the host agent starts a node that has no process.
pub(in crate::steps) fn record_new_start(ctx: &Context, alias: &NodeAlias) {
    if let Err(error) = record(ctx, alias, Placement::Right) {
        tracing::warn!(%alias, %error, "the node may have to be started once more");
    }
}

/// Fails if a node's directories were put right under a process that may have had the wrong ones.
pub(in crate::steps) fn ensure_started_anew(
    ctx: &Context,
    (alias, process): (&NodeAlias, &ProcessIdentity),
    stamps: &DirStamps,
) -> Result<(), StepError> {
    let corrected = Placement::CorrectedUnder(process.pid, process.start_ticks);
    let is_suspect = match last_placement(ctx, alias)? {
        // With the same directories as then, an operator has accepted them.
        Placement::Wrong(earlier) => earlier != *stamps,
        other @ (Placement::CorrectedUnder(..) | Placement::Right) => other == corrected,
    };
    if !is_suspect {
        return Ok(());
    }

    record(ctx, alias, corrected)?;
    let (host, pid) = (&ctx.input().host, process.pid);
    let message = format!(
        "`{alias}` was started on the wrong directory, and Grayfin has not started it since. End it \
         before it writes over its real data, with `kill -9 {pid}` on {host}, and retry"
    );
    Err(StepError::new(Code::WrongDirectory, message))
}
