//! Installing and upgrading Grayfin itself.

pub(crate) mod builds;
pub(crate) mod doctor;
pub(crate) mod first_hour;
pub(crate) mod months_later;
pub(crate) mod package;
pub(crate) mod packages;
pub(crate) mod readme;
pub(crate) mod replaced;
pub(crate) mod services;
