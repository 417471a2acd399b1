//! Small helpers around the operating system, for both programs.

pub mod atomic_file;
pub mod backoff;
pub mod boot;
pub mod clock;
pub mod failpoint;
pub mod logging;
pub mod service;
pub mod sha256;
