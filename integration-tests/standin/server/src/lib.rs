//! The simulated DolphinDB server: a test double, not the real one.
//!
//! One process per node, as in the real product: [`run`] is the whole program. [`config`] and [`package`] are the files
//! around it, [`faults`] the faults that a test can inject.

pub mod call_log;
pub mod config;
pub mod faults;
mod functions;
mod net;
mod node;
mod options;
pub mod package;
mod partition;
mod program;
pub mod quirks;
mod store;
mod version;

pub use options::{Error as OptionsError, HELP, HIDDEN_ARGUMENTS, Options};
pub use program::run;
pub use version::{BadVersion, Version};
