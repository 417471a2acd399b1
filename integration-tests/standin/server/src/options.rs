//! The command line, word for word the one that the package's scripts use.

use std::path::PathBuf;

use crate::config::{Role, Site};

/// A variable with more words for the command line, one on each line. Nobody sees them in the list of processes.
pub const HIDDEN_ARGUMENTS: &str = "STANDIN_HIDDEN_ARGUMENTS";

/// What `-help` says.
pub const HELP: &str = "\
This program is a test double: it stands in for a DolphinDB node in tests and is not DolphinDB.

usage: <program> -mode controller|agent|datanode|computenode -home DIR -config FILE [options]
  -console 0            no interactive console; there is none anyway
  -mode MODE            what this node is
  -home DIR             its home folder
  -script FILE          the init script beside the program
  -config FILE          its configuration
  -localSite H:P:ALIAS  where it listens, if the configuration does not say
  -logFile FILE         its log
  -nodesFile FILE       controllers: cluster.nodes
  -clusterConfig FILE   controllers: cluster.cfg
  -stdoutLog N          0: it logs to the file; 1: to standard output; 2: to both
  -maxLogSize N         accepted, no effect
";

/// The command line, taken apart.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    /// What to be.
    pub mode: Role,
    /// `-home`.
    pub home: PathBuf,
    /// `-script`.
    pub script: Option<PathBuf>,
    /// `-config`.
    pub config: PathBuf,
    /// `-localSite`.
    pub site: Option<Site>,
    /// `-logFile`.
    pub log_file: PathBuf,
    /// `-stdoutLog`.
    pub log_to: LogTo,
    /// `-nodesFile`.
    pub nodes_file: PathBuf,
    /// `-clusterConfig`.
    pub cluster_config: PathBuf,
}

/// Where a node logs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum LogTo {
    /// Its log file.
    #[default]
    File,
    /// Its standard output.
    Output,
    Both,
}

impl std::str::FromStr for LogTo {
    type Err = String;

    fn from_str(value: &str) -> Result<Self, String> {
        match value {
            "0" => Ok(Self::File),
            "1" => Ok(Self::Output),
            "2" => Ok(Self::Both),
            _ => Err("it is 0, 1 or 2".to_owned()),
        }
    }
}

/// A command line that cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("{HELP}")]
    Help,
    #[error("unknown option `{0}`")]
    Unknown(String),
    #[error("the option `{0}` needs a value")]
    NoValue(String),
    #[error("the option `{option}` cannot be `{value}`: {reason}")]
    BadValue {
        option: &'static str,
        value: String,
        /// Why not.
        reason: String,
    },
    #[error("the option `{0}` is missing")]
    Missing(&'static str),
}

impl Options {
    /// Reads the words behind the program's name.
    pub fn parse(words: impl IntoIterator<Item = String>) -> Result<Self, Error> {
        let mut words = words.into_iter();
        let (mut mode, mut home, mut script, mut config) = (None, None, None, None);
        let (mut site, mut log_file, mut log_to) = (None, None, LogTo::default());
        let (mut nodes_file, mut cluster_config) = (None, None);
        while let Some(word) = words.next() {
            if matches!(word.as_str(), "-help" | "--help" | "-h") {
                return Err(Error::Help);
            }
            let mut value = || words.next().ok_or_else(|| Error::NoValue(word.clone()));
            match word.as_str() {
                "-console" | "-maxLogSize" => drop(value()?),
                "-stdoutLog" => log_to = read("-stdoutLog", value()?)?,
                "-mode" => mode = Some(read("-mode", value()?)?),
                "-home" => home = Some(PathBuf::from(value()?)),
                "-script" => script = Some(PathBuf::from(value()?)),
                "-config" => config = Some(PathBuf::from(value()?)),
                "-localSite" => site = Some(read("-localSite", value()?)?),
                "-logFile" => log_file = Some(PathBuf::from(value()?)),
                "-nodesFile" => nodes_file = Some(PathBuf::from(value()?)),
                "-clusterConfig" => cluster_config = Some(PathBuf::from(value()?)),
                _ => return Err(Error::Unknown(word)),
            }
        }
        Ok(Self {
            mode: mode.ok_or(Error::Missing("-mode"))?,
            home: home.ok_or(Error::Missing("-home"))?,
            script,
            config: config.ok_or(Error::Missing("-config"))?,
            site,
            log_file: log_file.ok_or(Error::Missing("-logFile"))?,
            log_to,
            nodes_file: nodes_file.unwrap_or_else(|| "config/cluster.nodes".into()),
            cluster_config: cluster_config.unwrap_or_else(|| "config/cluster.cfg".into()),
        })
    }
}

fn read<T: std::str::FromStr<Err = String>>(
    option: &'static str,
    value: String,
) -> Result<T, Error> {
    value.parse().map_err(|reason| Error::BadValue { option, value, reason })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Options, Error> {
        Options::parse(line.split_whitespace().map(str::to_owned))
    }

    #[test]
    fn the_scripts_lines_are_understood() {
        let controller = parse(
            "-console 0 -mode controller -home data -script dolphindb.dos -config \
             config/controller.cfg -logFile log/controller.log -nodesFile config/cluster.nodes \
             -clusterConfig config/cluster.cfg",
        )
        .unwrap();
        assert_eq!(controller.mode, Role::Controller);
        let agent = parse(
            "-console 0 -mode agent -home data -script dolphindb.dos -config config/agent.cfg \
             -logFile log/agent.log",
        )
        .unwrap();
        assert_eq!(agent.home, PathBuf::from("data"));
    }

    #[test]
    fn unknown_incomplete_or_missing_options_are_refused() {
        assert_eq!(parse("-mode agent -x 1"), Err(Error::Unknown("-x".to_owned())));
        assert_eq!(parse("-mode"), Err(Error::NoValue("-mode".to_owned())));
        assert_eq!(parse("-mode agent"), Err(Error::Missing("-home")));
        assert!(matches!(parse("-mode single"), Err(Error::BadValue { .. })));
        assert!(parse("--help").unwrap_err().to_string().contains("test double"));
    }
}
