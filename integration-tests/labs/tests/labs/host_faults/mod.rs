//! Processes, disks and links that fail during a rollout.

pub(crate) mod chaos;
pub(crate) mod crashes;
pub(crate) mod disks;
pub(crate) mod faults;
pub(crate) mod faults_of_others;
pub(crate) mod full_disks;
pub(crate) mod guards;
pub(crate) mod hangs;
pub(crate) mod helpers;
pub(crate) mod link_loss;
pub(crate) mod sick_volumes;
