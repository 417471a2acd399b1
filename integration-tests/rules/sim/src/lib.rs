//! Deterministic simulation of Grayfin's pure cores.
//!
//! One seed is one run: coordinators (one or three of a group), host agents, their disks, network and
//! clocks, machines and a model of the DolphinDB cluster live in one thread and in virtual time. The
//! decisions are those of the real cores: `grayfin-coordinator-core` (`apply`, `decide`, `go`, `plan`,
//! `explain`) and `grayfin-agent-core` (ledger, fence, sequence, staging, guard, reports). What is
//! played here is what lies around them: [`group`] plays the replicated log, [`agent`] and [`runner`] the
//! runner, [`session`] the hello and the welcome, [`executor`] and [`down`] the contract of the steps, [`cluster`]
//! DolphinDB and the machines, [`temporary`] what its controllers are told while a host is down, [`network`] and
//! [`world`] messages and time, [`faults`], [`losses`], [`copies`], [`rewinds`], [`late`], [`service`] and [`site`] what goes
//! wrong, [`operator`] and [`repair`] the people, [`tools`] others that take turns.
//! A [`fleet`] is several such worlds with the same coordinators;
//! [`fleet_rollout`] plays what is done with it as a whole, and [`cross_cluster`] judges that.
//!
//! The model of DolphinDB is a compact one of its own. The stand-in's pure cluster logic models
//! messages between nodes, elections by votes and row contents; what the rules need (who leads, who is
//! up, which replica has which version) takes a hundredth of the time here, and time is what a hundred
//! thousand rollouts cost.
//!
//! After everything that happens [`check`], [`commits`] and [`clauses`] judge the rules by [`truth`], which nobody
//! in the simulation can read: what was really down, promised, closed, written, lost.

pub mod agent;
pub mod canary;
pub mod check;
pub mod chunk_baseline;
pub mod clauses;
pub mod cluster;
pub mod commits;
pub mod copies;
pub mod crash_points;
pub mod cross_cluster;
pub mod down;
pub mod executor;
pub mod facts;
pub mod faults;
pub mod fixed_seeds;
pub mod fleet;
pub mod fleet_rollout;
pub mod group;
pub mod injected_faults;
pub mod late;
pub mod left_down;
pub mod losses;
pub mod membership;
pub mod message;
pub mod mutations;
pub mod network;
pub mod operator;
pub mod orders;
pub mod pairs;
pub mod repair;
pub mod restarts;
pub mod rewinds;
pub mod rng;
pub mod run;
pub mod runner;
pub mod service;
pub mod session;
pub mod site;
pub mod stale_ledger;
pub mod step_faults;
pub mod strays;
pub mod suggestions;
pub mod tally;
pub mod temporary;
pub mod tools;
pub mod truth;
pub mod world;
