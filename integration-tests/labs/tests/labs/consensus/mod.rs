//! Coordinators, their elections, locks and restored state.

pub(crate) mod coordinators;
pub(crate) mod group_by_name;
pub(crate) mod linear;
pub(crate) mod locks;
pub(crate) mod partitions;
pub(crate) mod restored;
