//! The protocol of a machine's init process: one JSON line each way over `init.sock`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// A program to start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// Program and arguments.
    pub argv: Vec<String>,
    /// Working directory.
    pub cwd: PathBuf,
    /// The whole environment; nothing is inherited.
    pub env: BTreeMap<String, String>,
    /// Number of the user, and of the group, to run it as; the first process's own if there is none.
    pub user: Option<u32>,
}

/// A request to the init process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Start something that continues; `name` is how it is asked for later.
    Start {
        name: String,
        /// What to start.
        command: Command,
        /// Where its output goes.
        log: PathBuf,
    },
    /// Run something to its end. What it leaves in the background continues.
    Run {
        /// What to run.
        command: Command,
        /// Kill it after this long.
        limit_ms: u64,
    },
    /// The number, inside the machine, of something started.
    Find { name: String },
    /// How an orphan ended, by its number inside the machine.
    Ended { number: i32 },
    /// Be switched off when this connection ends. The first request of all: a machine that nobody
    /// owns soon after its start is switched off as well.
    Own,
    /// Stay on when this connection ends, after all.
    Disown,
}

/// How a process exited.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finished {
    /// Exit code, unless a signal ended it.
    pub code: Option<i32>,
    /// The signal that ended it.
    pub signal: Option<i32>,
    /// It was killed because the time was over.
    pub timed_out: bool,
    /// What it wrote, the first 256 KiB.
    pub output: String,
}

impl Finished {
    /// True for exit code 0.
    pub fn is_success(&self) -> bool {
        self.code == Some(0)
    }
}

/// The init process's response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// It was done, and there is nothing to tell.
    Done,
    /// Number inside the machine.
    Number(i32),
    /// There is no such process.
    NotRunning,
    /// It ended.
    Finished(Finished),
    /// It could not be done.
    Failed(String),
}
