//! The world that the tests share: a cluster, host agents, probes and an operator.

pub(crate) mod agent;
pub(crate) mod bench;
pub(crate) mod model;
pub(crate) mod probes;
pub(crate) mod typing;
pub(crate) mod world;
