//! The load on a node: while [`Kind::LogCalls`] is set, it logs each request of a client, and each
//! of its functions that runs. The log is a file, so it outlasts a restart, and reading it is no load.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::PathBuf;

use crate::faults::{FOLDER, Faults, Kind};

/// The line of a request. No function has this name.
const REQUEST: &str = "*";

/// What a node has logged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CallCounts(BTreeMap<String, u64>);

impl CallCounts {
    /// Reads the log of the node that has these faults.
    ///
    /// # Errors
    /// If it is there and cannot be read.
    pub fn read(faults: &Faults) -> io::Result<Self> {
        let log = match fs::read_to_string(path(faults)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            result => result?,
        };
        let mut counts = BTreeMap::new();
        for line in log.lines() {
            *counts.entry(line.to_owned()).or_default() += 1;
        }
        Ok(Self(counts))
    }

    /// What was logged after `earlier` was read.
    #[must_use]
    pub fn since(mut self, earlier: &Self) -> Self {
        for (name, count) in &mut self.0 {
            *count = count.saturating_sub(earlier.runs_of(name));
        }
        self
    }

    /// Logins, scripts and function calls of clients.
    #[must_use]
    pub fn requests(&self) -> u64 {
        self.runs_of(REQUEST)
    }

    /// How often the node has built its table of all chunks.
    #[must_use]
    pub fn chunk_scans(&self) -> u64 {
        self.runs_of("getClusterChunksStatus")
    }

    /// How often this user's password has arrived without encryption.
    #[must_use]
    pub fn clear_text_logins(&self, user: &str) -> u64 {
        self.runs_of(&clear_text_line(user))
    }

    #[must_use]
    pub fn runs_of(&self, function: &str) -> u64 {
        self.0.get(function).copied().unwrap_or(0)
    }
}

pub(crate) fn log_request(faults: &Faults) {
    log_function(faults, REQUEST);
}

pub(crate) fn log_clear_text_login(faults: &Faults, user: &str) {
    log_function(faults, &clear_text_line(user));
}

fn clear_text_line(user: &str) -> String {
    format!("clear-text login of {user}")
}

pub(crate) fn log_function(faults: &Faults, name: &str) {
    if faults.get(Kind::LogCalls).is_some() {
        let log = OpenOptions::new().create(true).append(true).open(path(faults));
        // One write, so that the lines of concurrent sessions do not mix.
        drop(log.and_then(|mut log| log.write_all(format!("{name}\n").as_bytes())));
    }
}

fn path(faults: &Faults) -> PathBuf {
    faults.home().join(FOLDER).join("calls.log")
}
