//! The coordinator: the shell around its pure core.
//!
//! Only `grayfin-coordinator-core` decides. Here is everything that observes or acts, and the
//! operator's command line. `docs/develop/architecture.md` says what each module is for, and which
//! may use which.

pub mod api;
pub mod auth;
mod certificates;
pub mod cli;
pub mod config;
pub mod context;
pub mod coordinators;
pub mod driver;
mod event_text;
pub mod fleet;
pub mod host_agents;
mod http;
pub mod joining;
mod legacy;
mod metrics;
pub mod notifications;
pub mod notifiers;
pub mod operators;
pub mod packages;
mod planning;
pub mod raft;
pub mod serve;
mod site_check;
mod site_command;
mod timeline;
pub mod web;
pub mod windows;
