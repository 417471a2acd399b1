//! The backup of a host, and the disk space that the steps need.

pub(in crate::steps) mod backup_volume;
pub(in crate::steps) mod copying;
pub(in crate::steps) mod room;
