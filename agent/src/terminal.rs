//! Shared by all commands: loading `agent.toml`, output, errors and prompts.

use std::{
    collections::BTreeMap,
    env,
    io::{self, Write},
    path::{Path, PathBuf},
    sync::Arc,
};

use clap::Args;
use grayfin_proto::{
    cli::{command_line, input},
    net::client::error_chain,
    tls::certificate_files::CertMismatch,
    util::service::Service,
};
use grayfin_types::{ClusterId, Code};

use crate::{
    config::{AgentConfig, DatabaseTls, Error, Installation},
    ddb::Tls,
    probe::{Options, Prober},
};

/// Prompts the user; tests script the answers.
pub(crate) trait Prompter {
    fn is_interactive(&self) -> bool;

    /// An empty answer selects the default, `offered`.
    fn prompt(&mut self, question: &str, offered: &str) -> Result<String, CliError>;

    fn prompt_password(&mut self, question: &str) -> Result<String, CliError>;

    fn print(&mut self, text: &str);
}

/// The terminal. With `--yes`, or without a TTY, it does not prompt, but still prints messages.
#[derive(Debug)]
pub(crate) struct Terminal {
    /// Prompts are allowed.
    pub(crate) asks: bool,
}

impl Prompter for Terminal {
    fn is_interactive(&self) -> bool {
        self.asks
    }

    fn prompt(&mut self, question: &str, offered: &str) -> Result<String, CliError> {
        command_line::prompt_with_default(question, offered).map_err(|e| no_answer_error(&e))
    }

    fn prompt_password(&mut self, question: &str) -> Result<String, CliError> {
        command_line::prompt_secret(question).map_err(|e| no_answer_error(&e))
    }

    fn print(&mut self, text: &str) {
        // A closed stderr cannot be reported anywhere.
        writeln!(io::stderr(), "{}", command_line::format_for_stderr(text)).ok();
    }
}

fn no_answer_error(error: &io::Error) -> CliError {
    CliError::usage(None, format!("nobody answered: {error}; nothing was changed"))
}

/// Asks a yes/no question; the default is yes.
pub(crate) fn confirm(prompter: &mut impl Prompter, question: &str) -> Result<bool, CliError> {
    input::ask_yes_no(question, |question| prompter.prompt(question, "yes"))
}

/// Asks a yes/no question; the default is no.
pub(crate) fn confirm_default_no(
    prompter: &mut impl Prompter,
    question: &str,
) -> Result<bool, CliError> {
    input::ask_yes_no(question, |question| prompter.prompt(question, "no"))
}

/// The error for a certificate and key that do not match.
pub(crate) fn cert_mismatch(file: &Path, error: &CertMismatch) -> CliError {
    let message = format!("`[tls]` of `{}`: {}", file.display(), error_chain(error));
    CliError::usage(Some(Code::BadIdentity), message)
}

/// The host agent as a service.
pub(crate) const SERVICE: Service = Service {
    unit: "grayfin-agent.service",
    shipped: include_str!("../../deploy/systemd/grayfin-agent.service"),
};

/// The directories of the host agent's configuration, secrets and data.
#[derive(Debug, Clone)]
pub(crate) struct AgentDirs {
    /// `agent.toml`.
    pub(crate) config: PathBuf,
    /// Certificates and credentials.
    pub(crate) secrets: PathBuf,
    /// Ledger, packages, backups.
    pub(crate) data: PathBuf,
    /// Set if the host agent is to run as a service.
    pub(crate) service: Option<Service>,
}

impl AgentDirs {
    /// The system directories for root. For other users, or if `dir` is given, one directory for
    /// everything.
    pub(crate) fn resolve(dir: Option<&Path>) -> Result<Self, CliError> {
        let is_root = rustix::process::geteuid().is_root();
        let dir = match dir {
            Some(dir) => dir.to_owned(),
            None if is_root => {
                let service = SERVICE.if_supported();
                return Ok(Self {
                    config: PathBuf::from("/etc/grayfin/agent.toml"),
                    secrets: PathBuf::from("/etc/grayfin/agent"),
                    data: PathBuf::from("/var/lib/grayfin-agent"),
                    service,
                });
            }
            None => {
                let home = env::var_os("HOME").map(PathBuf::from).filter(|it| it.is_absolute());
                let home = home.ok_or_else(|| {
                    CliError::usage(
                        None,
                        "`HOME` is not set: name a directory with `--dir`".to_owned(),
                    )
                })?;
                home.join(".grayfin-agent")
            }
        };

        let dir = std::path::absolute(dir).map_err(|e| CliError::usage(None, e.to_string()))?;
        Ok(Self {
            config: dir.join("agent.toml"),
            secrets: dir.join("secrets"),
            data: dir,
            service: None,
        })
    }

    /// The command that starts the host agent where there is no service.
    pub(crate) fn run_command_line(&self) -> String {
        format!("grayfin-agent run --config {}", self.config.display())
    }

    pub(crate) fn state_dir(&self) -> PathBuf {
        self.data.join("state")
    }

    /// The file with an installation's credentials.
    pub(crate) fn credentials_file(&self, cluster: &ClusterId) -> PathBuf {
        self.secrets.join(format!("credentials-{cluster}.toml"))
    }

    pub(crate) fn certificate_file(&self, name: &str) -> PathBuf {
        self.secrets.join(name)
    }
}

/// The configuration file of this account's host agent, if `join` created one.
fn user_config_path() -> Option<PathBuf> {
    AgentDirs::resolve(None).ok().map(|dirs| dirs.config)
}

/// The default path of the configuration.
pub(crate) const CONFIG: &str = "/etc/grayfin/agent.toml";

/// The configuration file.
#[derive(Debug, Args)]
pub(crate) struct ConfigArg {
    /// The configuration file
    #[arg(long, value_name = "FILE", default_value = CONFIG)]
    pub(crate) config: PathBuf,
}

impl ConfigArg {
    /// The configuration file. If the default one does not exist, falls back to the one that `join`
    /// created without root.
    pub(crate) fn file(&self) -> PathBuf {
        let is_default_missing = self.config == Path::new(CONFIG) && !self.config.exists();
        let user_config =
            is_default_missing.then(user_config_path).flatten().filter(|file| file.exists());
        user_config.unwrap_or_else(|| self.config.clone())
    }
}

/// The configuration file, and which installation of it.
#[derive(Debug, Args)]
pub(crate) struct InstallationArgs {
    #[command(flatten)]
    pub(crate) config: ConfigArg,
    /// The cluster; needed only if this host has installations of several
    #[arg(long)]
    pub(crate) cluster: Option<ClusterId>,
}

/// A failed command: exit code, error code and message.
#[derive(Debug)]
pub(crate) struct CliError {
    pub(crate) exit: u8,
    pub(crate) code: Option<Code>,
    pub(crate) message: String,
}

impl CliError {
    /// Refused, or failed for a reason that the user can act on.
    pub(crate) fn refused(code: Code, error: &(dyn std::error::Error + 'static)) -> Self {
        Self { exit: 1, code: Some(code), message: error_chain(error) }
    }

    /// Bad command line or configuration.
    pub(crate) fn usage(code: Option<Code>, message: String) -> Self {
        Self { exit: 2, code, message }
    }

    /// A fault of this binary, or of the machine.
    pub(crate) fn internal(message: String) -> Self {
        Self { exit: 70, code: None, message }
    }

    /// The human-readable message. The help page of a code is printed by the `grayfin` binary,
    /// which is installed next to this one.
    pub(crate) fn render(&self) -> String {
        let message = &self.message;
        self.code.map_or_else(
            || format!("error: {message}"),
            |code| {
                let title = code.title();
                format!("error: {code} {message}\nhint: `grayfin help {code}` explains: {title}")
            },
        )
    }
}

impl From<io::Error> for CliError {
    fn from(error: io::Error) -> Self {
        Self::internal(format!("write to standard output: {error}"))
    }
}

/// Standard output for human-readable text, with control characters sanitized.
pub(crate) fn plain_output() -> impl Write {
    command_line::SanitizingWriter(command_line::Stdout)
}

/// Prints human-readable text, wrapped to fit.
pub(crate) fn print(write: impl FnOnce(&mut Vec<u8>) -> io::Result<()>) -> Result<(), CliError> {
    let mut text = Vec::new();
    write(&mut text)?;
    let text = command_line::format_for_stdout(&String::from_utf8_lossy(&text));
    Ok(command_line::Stdout.write_all(text.as_bytes())?)
}

/// Creates the runtime for a short-lived subcommand.
pub(crate) fn command_runtime() -> Result<tokio::runtime::Runtime, CliError> {
    crate::threads::build_command_runtime().map_err(|e| runtime_error(&e))
}

pub(crate) fn runtime_error(error: &io::Error) -> CliError {
    CliError::internal(format!("start the runtime: {error}"))
}

pub(crate) fn load_config(file: &Path) -> Result<AgentConfig, CliError> {
    let keep_names = |config: &AgentConfig| {
        let clusters = config.installations.iter().map(|it| it.cluster.as_str());
        grayfin_language::keep_names(clusters.chain([config.host.as_str()]));
    };
    AgentConfig::load(file).inspect(keep_names).map_err(|e| {
        let has_kind =
            |kind: io::ErrorKind| matches!(&e, Error::Read { source, .. } if source.kind() == kind);
        let remedy = if has_kind(io::ErrorKind::NotFound) {
            ". `grayfin-agent join` makes it; `--config` names another one"
        } else if has_kind(io::ErrorKind::PermissionDenied) {
            ". Only its owner may: use `sudo`"
        } else {
            ""
        };
        CliError::usage(Some(e.code()), error_chain(&e) + remedy)
    })
}

/// Loads the configuration and picks the installation.
pub(crate) fn select_installation(
    args: &InstallationArgs,
) -> Result<(AgentConfig, Arc<Installation>), CliError> {
    let config = load_config(&args.config.file())?;
    let selected = match (&args.cluster, config.installations.as_slice()) {
        (None, [only]) => Some(Arc::clone(only)),
        (None, _) => None,
        (Some(cluster), _) => config.installation(cluster).map(Arc::clone),
    };
    let installation = selected.ok_or_else(|| {
        let clusters: Vec<_> = config.installations.iter().map(|i| i.cluster.as_str()).collect();
        CliError::usage(None, format!("name a cluster with `--cluster`: {}", clusters.join(", ")))
    })?;
    Ok((config, installation))
}

/// One prober for each installation.
pub(crate) fn build_probers(
    settings: &AgentConfig,
) -> Result<BTreeMap<ClusterId, Prober>, CliError> {
    let build = |installation: &Arc<Installation>| {
        Ok((installation.cluster.clone(), build_prober(settings, installation)?))
    };
    settings.installations.iter().map(build).collect()
}

/// Creates the prober for an installation's nodes.
pub(crate) fn build_prober(
    settings: &AgentConfig,
    installation: &Arc<Installation>,
) -> Result<Prober, CliError> {
    let tls = installation.database_tls.as_ref().map(database_tls).transpose()?;
    if installation.clear_text_login && tls.as_ref().is_none_or(|tls| tls.controllers_only) {
        tracing::warn!(
            cluster = %installation.cluster,
            "passwords of DolphinDB accounts cross the network in clear text: `clear_text_login` is set"
        );
    }

    Ok(Prober::new(
        settings.host.clone(),
        Arc::clone(installation),
        settings.state_dir.clone(),
        Options { tls, ..Options::default() },
    ))
}

fn database_tls(settings: &DatabaseTls) -> Result<Tls, CliError> {
    let config_error = |why: String| {
        let text = format!("`ca` of `database_tls`, `{}`: {why}", settings.ca.display());
        CliError::usage(Some(Code::ConfigUnreadable), text)
    };
    let authorities = grayfin_proto::wire::documents::read_file(&settings.ca)
        .map_err(|e| config_error(e.to_string()))?;
    let mut tls = Tls::new(&authorities, settings.name.as_deref()).map_err(config_error)?;
    tls.controllers_only = settings.controllers_only;
    Ok(tls)
}

#[cfg(test)]
pub(crate) mod scripted {
    use super::*;

    /// Replays scripted answers, and records prompts and messages.
    #[derive(Debug, Default)]
    pub(crate) struct ScriptedPrompter {
        pub(crate) answers: Vec<&'static str>,
        pub(crate) heard: Vec<String>,
    }

    impl ScriptedPrompter {
        pub(crate) fn with_answers(answers: &[&'static str]) -> Self {
            Self { answers: answers.iter().rev().copied().collect(), heard: Vec::new() }
        }

        fn next_answer(&mut self, question: &str, offered: &str) -> Result<String, CliError> {
            self.heard.push(format!("{question} [{offered}]"));
            match self.answers.pop() {
                Some("") => Ok(offered.to_owned()),
                Some(answer) => Ok(answer.to_owned()),
                None => Err(no_answer_error(&io::ErrorKind::UnexpectedEof.into())),
            }
        }
    }

    impl Prompter for ScriptedPrompter {
        fn is_interactive(&self) -> bool {
            !self.answers.is_empty()
        }

        fn prompt(&mut self, question: &str, offered: &str) -> Result<String, CliError> {
            self.next_answer(question, offered)
        }

        fn prompt_password(&mut self, question: &str) -> Result<String, CliError> {
            self.next_answer(question, "")
        }

        fn print(&mut self, text: &str) {
            self.heard.push(text.to_owned());
        }
    }
}
