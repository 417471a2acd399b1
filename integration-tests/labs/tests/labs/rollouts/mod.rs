//! Whole rollouts, on sites of many kinds.

pub(crate) mod clocks;
pub(crate) mod database_load;
pub(crate) mod fleets;
pub(crate) mod footprint;
pub(crate) mod ignored_sigterm;
pub(crate) mod industrial;
pub(crate) mod long_running_site;
pub(crate) mod mission;
pub(crate) mod other_tools;
pub(crate) mod quirks;
pub(crate) mod recovery;
pub(crate) mod restarts;
pub(crate) mod sites;
pub(crate) mod topologies;
pub(crate) mod units;
pub(crate) mod waiting;
pub(crate) mod watchdogs;
