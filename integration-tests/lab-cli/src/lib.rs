//! The `lab` command, and the trial on a real server.
//!
//! Apart from the labs' library because the trial links the host agent, for which the demo need not wait.

pub mod cli;
pub mod trial;
