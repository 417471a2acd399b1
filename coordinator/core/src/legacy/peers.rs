//! What `apply` does for older host agents and clients. Stored logs replay by it.

use grayfin_types::{Code, reason::Reason};

const UPGRADE_AGENTS: &str = "upgrade Grayfin's host agents; `grayfin hosts` shows their versions";

/// Needed up to format 8.
pub(crate) fn too_old_for_chunk_list(chunk: &str, count: u64, factor: u32, max: u32) -> Reason {
    let evidence = format!(
        "at least {count} chunks have fewer than {factor} replicas, and an older host agent \
         cannot keep a list of more than {max}"
    );
    Reason::new(Code::BaselineTooLarge, chunk, evidence, UPGRADE_AGENTS)
}
