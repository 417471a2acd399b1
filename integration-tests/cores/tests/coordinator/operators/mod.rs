//! What operators type and read.

pub(crate) mod node_states;
pub(crate) mod notification_queue;
pub(crate) mod notifications;
pub(crate) mod operator_actions;
pub(crate) mod operator_commands;
pub(crate) mod printed_commands;
pub(crate) mod requests;
pub(crate) mod status_views;
pub(crate) mod vouching;
