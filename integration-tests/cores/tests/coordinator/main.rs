//! The core as its driver uses it: gates one by one, and whole rollouts in virtual time with fake
//! host agents, lost and late messages, restarts and operators.

#![expect(
    clippy::unwrap_used,
    clippy::panic,
    clippy::wildcard_enum_match_arm,
    reason = "tests fail by panicking, and pick the events that they look for"
)]

mod agent;
mod assess;
mod bench;
mod canary;
mod chunk_baseline;
mod clocks;
mod compat;
mod consent;
mod copies;
mod data_loss;
mod dead_ends;
mod dead_host;
mod failed_first;
mod failures;
mod faults;
mod fleets;
mod form;
mod gates;
mod gates_software;
mod halts;
mod hosts;
mod latency;
mod locks;
mod model;
mod mutation_cases;
mod nights;
mod notice_queue;
mod notifications;
mod operator_actions;
mod operator_commands;
mod other_clusters;
mod other_hosts;
mod override_scope;
mod packages;
mod pauses;
mod pipelines;
mod plans;
mod powered_off;
mod printed_commands;
mod probes;
mod proofs;
mod properties;
mod raft_groups;
mod readmit;
mod released;
mod repair;
mod repair_alone;
mod replaced_software;
mod reports;
mod requests;
mod resized;
mod restarts;
mod restored;
mod rollback;
mod rollout;
mod schedule;
mod scheduled_jobs;
mod serving;
mod sessions;
mod site_check;
mod staging;
mod status_views;
mod stays_up;
mod stopping;
mod subscriptions;
mod temporary;
mod tokens;
mod traffic;
mod turns;
mod typing;
mod unverified_rows;
mod verdicts;
mod vouching;
mod ways_out;
mod windows;
mod witness;
mod world;
mod writes;
