//! Checks that the cluster is healthy, and can spare a host.

pub(super) mod after_host;
pub(super) mod availability;
pub(crate) mod host_agents;
pub(super) mod node_list;
pub(crate) mod open_locks;
pub(crate) mod replicas;
pub(crate) mod restart;
