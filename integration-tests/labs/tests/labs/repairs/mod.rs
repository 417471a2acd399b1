//! Bad versions, and the ways out.

pub(crate) mod aborted_rows;
pub(crate) mod alarms;
pub(crate) mod bad_versions;
pub(crate) mod goals;
pub(crate) mod isolation;
pub(crate) mod repair;
pub(crate) mod rollback;
pub(crate) mod site_check;
pub(crate) mod starts;
pub(crate) mod startup_scripts;
pub(crate) mod sweep;
pub(crate) mod transient_failures;
