//! The lab: whole clusters of the stand-in database on one machine, with Grayfin on top.
//!
//! [`Lab`] brings one up, [`observer`] watches it without asking Grayfin, [`ddb`] is a small client for
//! tests. `lab` (the crate `lab-cli`) is the same for a person; the demo and the suites are made of it.
//!
//! The database in a lab is a stand-in, a test double: nothing that holds in a lab was seen on a real
//! server. Whoever has one can run a trial on it (`lab demo --server`).

pub mod address_range;
pub mod backups;
pub mod binaries;
pub mod browser;
pub mod canary;
pub mod chaos;
pub mod ddb;
pub mod demo;
pub mod file_override;
pub mod group;
pub mod hostns;
pub mod in_lab;
pub mod lab;
pub mod load;
pub mod matrix;
pub mod observer;
pub mod operator;
pub mod packages;
pub mod processes;
pub mod relay;
pub mod reports;
pub mod rollout;
pub mod runner;
pub mod suite;
pub mod tools;
pub mod topology;
pub mod vendor;
pub mod verdict;
pub mod volumes;
pub mod wait;

pub use lab::{Lab, Target};
pub use topology::Options;
