//! Plans, and the checks before a start.

pub(crate) mod assess;
pub(crate) mod compat;
pub(crate) mod consent;
pub(crate) mod copies;
pub(crate) mod gates;
pub(crate) mod gates_software;
pub(crate) mod lasting_causes;
pub(crate) mod packages;
pub(crate) mod plans;
pub(crate) mod proofs;
pub(crate) mod raft_groups;
pub(crate) mod replaced_software;
pub(crate) mod resized;
pub(crate) mod stopping;
