//! The command line. Data go to stdout, everything else to stderr.

mod backup;
mod canary;
mod check;
mod coordinators;
mod doctor;
mod earlier;
mod join;
mod leave;
mod run;

use std::{
    ffi::OsString,
    io::{self, Write},
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
};

use clap::{Args, Parser, Subcommand};
use grayfin_proto::terminal;
use grayfin_types::{ClusterId, Code};

use crate::{
    config::{Error, Installation, Settings},
    failpoint, files,
};

/// Grayfin's host agent: watches the DolphinDB nodes on this host, and upgrades them when a rollout says so.
#[derive(Debug, Parser)]
#[command(name = "grayfin-agent", version, after_help = EXIT_CODES)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

const EXIT_CODES: &str = "Exit codes: 0 done; 1 refused or failed; 2 bad command line or \
    configuration; 70 a fault in Grayfin itself.";

#[derive(Debug, Subcommand)]
enum Command {
    /// Run the host agent.
    Run(Config),
    /// Join the coordinators: finds DolphinDB on this machine, and restarts nothing.
    Join(Box<join::Join>),
    /// Undo `join`: DolphinDB stays as it is.
    Leave(leave::Leave),
    /// Check that the configuration, the certificate and the connection to the coordinators work.
    CheckConfig(Config),
    /// Check whether DolphinDB answers as a rollout needs it; changes nothing.
    Doctor(doctor::Ask),
    /// List, verify and restore backups of this host.
    #[command(subcommand)]
    Backup(backup::Verb),
    /// Check that no row of the canary was lost.
    #[command(subcommand)]
    Canary(canary::Verb),
    /// List the fail points of this build.
    #[command(hide = true)]
    FailPoints,
    /// Write manual pages and completions below a `share` folder, such as `/usr/local/share`.
    #[command(hide = true)]
    Generate {
        /// The folder
        share: PathBuf,
    },
    /// Fail while a rollout works on this host; asked before Grayfin is removed.
    #[command(hide = true)]
    Idle(Config),
}

/// Where the configuration is, unless somebody chooses.
const CONFIG: &str = "/etc/grayfin/agent.toml";

/// The configuration file.
#[derive(Debug, Args)]
struct Config {
    /// The configuration file
    #[arg(long, value_name = "FILE", default_value = CONFIG)]
    config: PathBuf,
}

impl Config {
    /// Returns the file; where there is none in the usual place, the one that `join` made without root.
    fn file(&self) -> PathBuf {
        let usual = self.config == Path::new(CONFIG) && !self.config.exists();
        let own = usual.then(join::own_config).flatten().filter(|file| file.exists());
        own.unwrap_or_else(|| self.config.clone())
    }
}

/// The configuration file, and which installation of it.
#[derive(Debug, Args)]
struct Chosen {
    #[command(flatten)]
    config: Config,
    /// The cluster; needed only if this host has installations of several
    #[arg(long)]
    cluster: Option<ClusterId>,
}

/// Why a verb failed: what it exits with and what it says.
#[derive(Debug)]
struct Failure {
    exit: u8,
    code: Option<Code>,
    words: String,
}

impl Failure {
    /// Refused, or failed for a reason that a person can act on.
    fn refused(code: Code, error: &(dyn std::error::Error + 'static)) -> Self {
        Self { exit: 1, code: Some(code), words: files::chain(error) }
    }

    /// Bad command line or configuration.
    fn usage(code: Option<Code>, words: String) -> Self {
        Self { exit: 2, code, words }
    }

    /// Our own fault, or the machine's.
    fn internal(words: String) -> Self {
        Self { exit: 70, code: None, words }
    }

    /// Returns what a person reads. The page of a code is printed by the other program, which lies beside this one.
    fn text(&self) -> String {
        let words = &self.words;
        self.code.map_or_else(
            || format!("error: {words}"),
            |code| {
                let title = code.title();
                format!("error: {code} {words}\nhint: `grayfin help {code}` explains: {title}")
            },
        )
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        // Whoever reads has seen enough (`grayfin-agent backup list | head`): an end like any other.
        if error.kind() == io::ErrorKind::BrokenPipe {
            return Self { exit: 0, code: None, words: String::new() };
        }
        Self::internal(format!("write to standard output: {error}"))
    }
}

/// Runs the program with its arguments, the program's name first.
pub fn main(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let cli = match Cli::try_parse_from(args) {
        Ok(cli) => cli,
        Err(refused) => {
            // Help and version come this way too; they go to stdout and are no error.
            let exit = if refused.use_stderr() { 2 } else { 0 };
            drop(in_our_words(refused).print());
            return exit.into();
        }
    };
    match dispatch(&cli.command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) if failure.words.is_empty() => failure.exit.into(),
        Err(failure) => {
            drop(writeln!(io::stderr(), "{}", terminal::for_stderr(&failure.text())));
            failure.exit.into()
        }
    }
}

/// Commands of `grayfin` that somebody who sets a server up may look for here.
const OF_GRAYFIN: [&str; 8] =
    ["coordinators", "hosts", "package", "plan", "preflight", "rollout", "setup", "token"];

/// The parser does not know that there are two programs.
fn in_our_words(mut refused: clap::Error) -> clap::Error {
    use clap::error::{ContextKind, ContextValue};
    let typed = refused.get(ContextKind::InvalidSubcommand).cloned();
    if let Some(ContextValue::String(verb)) = typed
        && OF_GRAYFIN.contains(&verb.as_str())
    {
        let meant = ContextValue::Strings(vec![format!("grayfin {verb}")]);
        refused.insert(ContextKind::SuggestedSubcommand, meant);
    }
    refused
}

fn dispatch(command: &Command) -> Result<(), Failure> {
    grayfin_proto::tls::install_provider();
    match command {
        Command::Run(config) => run::run(&config.file()),
        Command::Join(join) => join::run(join),
        Command::Leave(leave) => leave::run(leave),
        Command::CheckConfig(config) => check::run(&config.file()),
        Command::Doctor(ask) => doctor::run(ask),
        Command::Backup(verb) => backup::run(verb),
        Command::Canary(verb) => canary::run(verb),
        Command::FailPoints => {
            let mut out = io::stdout().lock();
            for name in failpoint::all() {
                writeln!(out, "{name}")?;
            }
            Ok(())
        }
        Command::Generate { share } => {
            let command = <Cli as clap::CommandFactory>::command();
            grayfin_proto::manual::write(&command, share).map_err(|e| {
                Failure::usage(None, format!("write below `{}`: {e}", share.display()))
            })
        }
        Command::Idle(config) => earlier::ensure_idle(&config.config),
    }
}

/// Standard output for text that people read: a terminal obeys nothing in it.
fn plain_output() -> impl Write {
    terminal::Harmless(io::stdout().lock())
}

/// Prints a document for programs.
fn print_document(document: &serde_json::Value) -> Result<(), Failure> {
    let line = document.to_string();
    Ok(writeln!(io::stdout(), "{}", terminal::harmless_json(&line))?)
}

/// Prints text for people, in lines that fit.
fn print(write: impl FnOnce(&mut Vec<u8>) -> io::Result<()>) -> Result<(), Failure> {
    let mut text = Vec::new();
    write(&mut text)?;
    let text = terminal::for_stdout(&String::from_utf8_lossy(&text));
    Ok(io::stdout().write_all(text.as_bytes())?)
}

/// Makes the runtime of a verb that ends again.
fn runtime() -> Result<tokio::runtime::Runtime, Failure> {
    crate::threads::for_command().map_err(|e| no_runtime(&e))
}

fn no_runtime(error: &io::Error) -> Failure {
    Failure::internal(format!("start the runtime: {error}"))
}

fn load(file: &Path) -> Result<Settings, Failure> {
    Settings::load(file).map_err(|e| {
        let is = |wanted: io::ErrorKind| matches!(&e, Error::Read { source, .. } if source.kind() == wanted);
        let remedy = match (is(io::ErrorKind::NotFound), is(io::ErrorKind::PermissionDenied)) {
            (true, _) => ". `grayfin-agent join` makes it; `--config` names another one",
            (false, true) => ". Only its owner may: use `sudo`",
            (false, false) => "",
        };
        Failure::usage(Some(e.code()), files::chain(&e) + remedy)
    })
}

/// Loads the configuration and picks the installation.
fn choose(chosen: &Chosen) -> Result<(Settings, Arc<Installation>), Failure> {
    let settings = load(&chosen.config.file())?;
    let found = match (&chosen.cluster, settings.installations.as_slice()) {
        (None, [only]) => Some(Arc::clone(only)),
        (None, _) => None,
        (Some(cluster), _) => settings.installation(cluster).map(Arc::clone),
    };
    let installation = found.ok_or_else(|| {
        let known: Vec<_> = settings.installations.iter().map(|i| i.cluster.as_str()).collect();
        Failure::usage(None, format!("name a cluster with `--cluster`: {}", known.join(", ")))
    })?;
    Ok((settings, installation))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    /// The configuration of `db1` in cluster `trade`, with everything below a folder.
    pub(super) fn configuration(folder: &Path) -> String {
        format!(
            "host = \"db1\"\nstate_dir = \"{0}/state\"\ncoordinators = [\"c:1\"]\n[tls]\nca = \"\"\ncert = \"\"\nkey = \"\"\n[[installation]]\ncluster = \"trade\"\nserver_dir = \"{0}\"\npackage_dir = \"{0}\"\nbackup_dir = \"{0}\"\ncredentials_file = \"{0}/credentials.toml\"\n",
            folder.display()
        )
    }

    #[test]
    fn the_command_line_is_well_formed() {
        Cli::command().debug_assert();
    }

    #[test]
    fn a_command_of_the_other_program_is_named_with_it() {
        let said = |verb| in_our_words(Cli::try_parse_from(["x", verb]).unwrap_err()).to_string();
        assert!(said("setup").contains("'grayfin setup'"), "{}", said("setup"));
        assert!(!said("fly").contains("'grayfin fly'"), "{}", said("fly"));
    }

    #[test]
    fn an_error_names_the_page_of_its_code() {
        let mut failure = Failure::usage(Some(Code::ForbiddenName), "no".to_owned());
        let text = failure.text();
        assert!(text.starts_with("error: GF0104 no\nhint: `grayfin help GF0104` "), "{text}");
        failure.code = None;
        assert_eq!(failure.text(), "error: no");
    }

    /// Scripts of sites have them.
    #[test]
    fn command_lines_of_the_first_builds_are_understood() {
        for line in include_str!("../../tests/earlier/commands.txt").lines() {
            let read = Cli::try_parse_from(line.split_whitespace());
            assert!(read.is_ok(), "{line}: {}", read.unwrap_err());
        }
    }
}
