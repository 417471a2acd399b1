//! Locks, ledgers, and who may take part.

pub(crate) mod absent_agents;
pub(crate) mod locks;
pub(crate) mod powered_off;
pub(crate) mod readmit;
pub(crate) mod restored;
pub(crate) mod rewinds;
pub(crate) mod sessions;
pub(crate) mod tokens;
pub(crate) mod witness;
