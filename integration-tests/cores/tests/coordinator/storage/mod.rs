//! What coordinators store.

pub(crate) mod form;
pub(crate) mod hosts;
pub(crate) mod released;
pub(crate) mod reports;
