//! Plans, and the checks before a start.

mod agreed_losses;
pub(crate) mod assess;
mod cluster_names;
pub(crate) mod compat;
pub(crate) mod consent;
pub(crate) mod copies;
pub(crate) mod edited_files;
pub(crate) mod expected_back;
pub(crate) mod gates;
pub(crate) mod gates_software;
pub(crate) mod lasting_causes;
mod next_step;
pub(crate) mod packages;
pub(crate) mod plans;
pub(crate) mod proofs;
pub(crate) mod raft_groups;
pub(crate) mod replaced_software;
pub(crate) mod resized;
mod row_loss;
pub(crate) mod stopping;
pub(crate) mod unattended;
