//! A node's log file, in the form of the server's: time, level, text. Newer servers write nanoseconds, and
//! the thread behind them.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::Path;
use std::sync::Mutex;

use crate::{options::LogTo, version::Version};

/// The log of one node.
#[derive(Debug)]
pub(crate) struct Log {
    /// None if everything goes to standard output.
    file: Option<Mutex<File>>,
    to_output: bool,
    names_threads: bool,
    level: Level,
}

/// How much a line matters; `logLevel` keeps those of its own level and above.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Level {
    Info,
    Warning,
    Error,
}

impl Level {
    const ALL: [(Self, &'static str); 3] =
        [(Self::Info, "INFO"), (Self::Warning, "WARNING"), (Self::Error, "ERROR")];

    fn as_str(self) -> &'static str {
        Self::ALL.iter().find(|(level, _)| *level == self).map_or("", |(_, word)| word)
    }
}

impl Log {
    /// Opens the log to add to it.
    pub(crate) fn open(path: &Path, to: LogTo, version: &Version) -> io::Result<Self> {
        let file = if to == LogTo::Output {
            None
        } else {
            if let Some(folder) = path.parent() {
                fs::create_dir_all(folder)?;
            }
            Some(Mutex::new(OpenOptions::new().create(true).append(true).open(path)?))
        };
        let (to_output, names_threads) = (to != LogTo::File, version.logs_threads());
        Ok(Self { file, to_output, names_threads, level: Level::Info })
    }

    /// Writes only what `logLevel` keeps from here on.
    pub(crate) fn with_level(self, setting: Option<&String>) -> Self {
        let wanted = |(_, word): &&(Level, &str)| setting.is_some_and(|it| it == word);
        let level = Level::ALL.iter().find(wanted).map_or(self.level, |(level, _)| *level);
        Self { level, ..self }
    }

    /// Something worth knowing.
    pub(crate) fn info(&self, text: &str) {
        self.write(Level::Info, text);
    }

    /// Something unexpected that the node copes with.
    pub(crate) fn warning(&self, text: &str) {
        self.write(Level::Warning, text);
    }

    /// Something that went wrong.
    pub(crate) fn error(&self, text: &str) {
        self.write(Level::Error, text);
    }

    /// How a real node's log ends at a clean stop, and also after a failed start. The errors mean nothing.
    pub(crate) fn shutdown(&self) {
        self.error("The socket server ended.");
        self.error("AsynchronousSubscriberImp::run Shut down the subscription daemon.");
        self.info("MainServer shutdown.");
    }

    fn write(&self, level: Level, text: &str) {
        if level < self.level {
            return;
        }
        let text = text.replace('\n', " ");
        let line = line(&jiff::ZonedDateTime::now(), self.names_threads, level.as_str(), &text);
        // A full disk must not take the node down, nor an output that nobody reads.
        if self.to_output {
            drop(io::stdout().write_all(line.as_bytes()));
        }
        if let Some(file) = &self.file {
            let mut file = match file.lock() {
                Ok(file) => file,
                Err(poisoned) => poisoned.into_inner(),
            };
            drop(file.write_all(line.as_bytes()));
        }
    }
}

fn line(now: &jiff::ZonedDateTime, names_threads: bool, level: &str, text: &str) -> String {
    if names_threads {
        let thread = rustix::thread::gettid().as_raw_nonzero();
        format!("{},{thread:x} <{level}> :{text}\n", now.strftime("%Y-%m-%d %H:%M:%S%.9f"))
    } else {
        format!("{} <{level}> :{text}\n", now.strftime("%Y-%m-%d %H:%M:%S%.6f"))
    }
}

/// The local time in milliseconds since 1970, as the server's `now()` counts it.
pub(crate) fn local_ms() -> i64 {
    let now = jiff::ZonedDateTime::now();
    now.timestamp().as_millisecond() + i64::from(now.offset().seconds()) * 1_000
}

/// Today as `yyyy.mm.dd`.
pub(crate) fn today() -> String {
    jiff::ZonedDateTime::now().strftime("%Y.%m.%d").to_string()
}

#[cfg(test)]
mod tests {
    use super::line;

    #[test]
    fn lines_begin_as_the_servers_do() {
        let now: jiff::ZonedDateTime = "2023-11-02T21:14:07.310221[UTC]".parse().unwrap();
        let old = line(&now, false, "INFO", "Controller ctlA is starting.");
        assert_eq!(old, "2023-11-02 21:14:07.310221 <INFO> :Controller ctlA is starting.\n");
        let new = line(&now, true, "ERROR", "x");
        assert!(new.starts_with("2023-11-02 21:14:07.310221000,"), "{new}");
        assert!(new.ends_with(" <ERROR> :x\n"), "{new}");
    }
}
