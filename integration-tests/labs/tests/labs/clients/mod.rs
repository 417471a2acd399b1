//! What the database's clients notice.

pub(crate) mod feeds;
pub(crate) mod fresh_memory;
pub(crate) mod load_balancers;
pub(crate) mod official_client;
pub(crate) mod pipelines;
pub(crate) mod workload;
