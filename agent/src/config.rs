//! `agent.toml`: parsed, fully validated, and passed on as [`AgentConfig`].
//!
//! Nothing else in the binary reads its own configuration. Every error names the file, the line and
//! the key, and a remedy. Secrets (keys, `credentials.toml`) are not read here.

mod ps_identity;

use std::{
    collections::BTreeMap,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use grayfin_proto::{
    tls::{certificate_files, certificates::Identity},
    wire::documents,
};
use grayfin_types::{ClusterId, Code, Generation, HostId, plan::UpgradeMode, text};
use serde::Deserialize;
use toml::Spanned;

pub use self::ps_identity::PsIdentity;
use self::ps_identity::{FORBIDDEN, check_forbidden_word};

/// The licence file, next to the executable.
pub const LICENCE: &str = "dolphindb.lic";

/// The probe interval, unless the coordinator sets another.
pub const LOOK_INTERVAL_MS: u64 = 5000;

/// The validated contents of `agent.toml`.
#[derive(Debug, Clone)]
pub struct AgentConfig {
    /// The file it came from.
    pub file: PathBuf,
    /// This host's name; the certificate carries the same.
    pub host: HostId,
    /// Ledger, OS lock, interlocks, canary journals; absolute.
    pub state_dir: PathBuf,
    /// Addresses of coordinators, `host:port`; never empty.
    pub coordinators: Vec<String>,
    /// The probe interval, until a coordinator sets another.
    pub look_interval: Duration,
    pub tls: certificate_files::TlsFiles,
    /// The DolphinDB installations of this host, one per cluster; never empty.
    pub installations: Vec<Arc<Installation>>,
}

/// One DolphinDB installation on this host. All paths are absolute.
#[derive(Debug, Clone)]
pub struct Installation {
    /// The cluster that it is part of.
    pub cluster: ClusterId,
    /// The directory with the executable, `*.so`, licence and `clusterDemo/`.
    pub server_dir: PathBuf,
    /// File name of the executable in `server_dir`.
    pub executable: String,
    /// The base directory of the site's scripts and of relative paths in DolphinDB's
    /// configuration.
    pub work_dir: PathBuf,
    /// The directory with the package zips.
    pub package_dir: PathBuf,
    /// The parent directory of all backups.
    pub backup_dir: PathBuf,
    /// Names and passwords of the accounts `probe` and `operate`; mode 0600.
    pub credentials_file: PathBuf,
    /// What the site prefers; the plan decides.
    pub upgrade_mode: UpgradeMode,
    /// The site's upgrade script.
    pub upgrade_script: PathBuf,
    /// `PATH` for the site's scripts.
    pub path: String,
    /// Command that starts the DolphinDB controller, run in `work_dir` as the owner.
    pub start_controller: Vec<String>,
    /// Command that starts the DolphinDB agent, run in `work_dir` as the owner.
    pub start_ddb_agent: Vec<String>,
    /// The account that runs the site's scripts; `None` for that of the running processes.
    pub user: Option<String>,
    /// How processes are stopped.
    pub stop: StopMethod,
    /// Service manager and the units that nodes run under.
    pub units: Units,
    /// TLS settings for DolphinDB's nodes; `None` if they do not use TLS.
    pub database_tls: Option<DatabaseTls>,
    /// Outside TLS, passwords are sent without encryption.
    pub clear_text_login: bool,
    /// The site's commands before and after this host's upgrade.
    pub hooks: Hooks,
}

impl Installation {
    /// Returns the executable's full path.
    pub fn executable_path(&self) -> PathBuf {
        self.server_dir.join(&self.executable)
    }

    /// Returns the path of the licence file, next to the executable.
    pub fn licence_path(&self) -> PathBuf {
        self.server_dir.join(LICENCE)
    }
}

/// TLS to DolphinDB's nodes, which enable it with `enableHTTPS`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DatabaseTls {
    /// The CAs that their certificates are verified against, as PEM.
    pub ca: PathBuf,
    /// The name in their certificates, where it is not the address.
    pub name: Option<String>,
    /// Only the controllers use TLS.
    #[serde(default)]
    pub controllers_only: bool,
}

/// How the processes of an installation are stopped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StopMethod {
    /// SIGTERM to exactly the processes that were identified.
    Signal,
    /// The site's script, run in `work_dir`; refused while it would match anything else (S4).
    Script(Vec<String>),
}

/// The service manager of an installation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Units {
    /// The command, `systemctl` by default.
    pub systemctl: String,
    /// `controller`, `ddb_agent` or a node's alias, and its unit.
    pub names: BTreeMap<String, String>,
}

impl Units {
    /// Returns the unit configured for a node: by its alias, or else by `controller`/`ddb_agent`.
    pub fn unit_for(&self, spec: &grayfin_types::host::NodeSpec) -> Option<&str> {
        use grayfin_types::ids::NodeRole;
        let role = match spec.role {
            NodeRole::Controller => "controller",
            NodeRole::DdbAgent => "ddb_agent",
            NodeRole::DataNode | NodeRole::ComputeNode => "",
        };
        let unit = self.names.get(spec.alias.as_str()).or_else(|| self.names.get(role));
        unit.map(String::as_str)
    }
}

impl AgentConfig {
    /// Reads and validates a file. Does not read the certificates, so that `check-config` can
    /// report more.
    pub fn load(file: &Path) -> Result<Self, Error> {
        let text = documents::read_text_file(file)
            .map_err(|source| Error::Read { file: file.to_owned(), source })?;
        Self::parse(file, &text)
    }

    /// Parses and validates a file's text; `file` is only named in errors.
    pub fn parse(file: &Path, text: &str) -> Result<Self, Error> {
        let raw: RawAgentConfig = toml::from_str(text).map_err(|e| {
            let line = e.span().map_or(1, |span| line_number(text, &span));
            let why = text::truncate_foreign(e.message());
            let hint = documents::toml_hint(e.message(), text, line);
            Error::Syntax { file: file.to_owned(), line, why: format!("{why}{hint}") }
        })?;
        ConfigValidator { file, text }.validate(raw)
    }

    /// Finds the installation of a cluster.
    pub fn installation(&self, cluster: &ClusterId) -> Option<&Arc<Installation>> {
        self.installations.iter().find(|i| &i.cluster == cluster)
    }

    /// Compares the certificate with the configured host and returns its generation (GF0103).
    pub fn check_identity(&self) -> Result<Generation, Error> {
        let mismatch = |identity: String| Error::Identity {
            file: self.file.clone(),
            host: self.host.clone(),
            found: identity,
        };
        match self.tls.own_identity()? {
            Identity::HostAgent { host, generation } if host == self.host => Ok(generation),
            Identity::HostAgent { host, .. } => Err(mismatch(format!("host `{host}`'s"))),
            other @ (Identity::Coordinator(_) | Identity::Operator(_) | Identity::Viewer(_)) => {
                Err(mismatch(format!("`{other}`")))
            }
        }
    }
}

/// Why the configuration is not accepted.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("read `{file}`")]
    Read {
        /// The configuration file.
        file: PathBuf,
        #[source]
        source: std::io::Error,
    },
    /// The file is not TOML, or has unknown keys.
    #[error("`{file}` line {line}: {why}")]
    Syntax {
        /// The configuration file.
        file: PathBuf,
        /// Line, from 1.
        line: usize,
        /// What is wrong in that line.
        why: String,
    },
    #[error("`{file}` line {line}: `{key}` {why}")]
    Value {
        /// The configuration file.
        file: PathBuf,
        /// Line, from 1.
        line: usize,
        key: String,
        /// Why, and what to do.
        why: String,
    },
    /// The vendor's stop script would kill the host agent.
    #[error(
        "{what} contains the word `{FORBIDDEN}`: the vendor's stop script ends every process \
         whose line in `ps` has it, so it would end this host agent; {remedy}"
    )]
    ForbiddenWord {
        /// `the user name`, `the executable's path`, an argument or a key.
        what: String,
        remedy: &'static str,
    },
    #[error(
        "`{file}` says host `{host}`, but the certificate is {found}. Correct `host` if that is \
         wrong; otherwise run `sudo grayfin-agent join --replace`, or issue one with `grayfin pki \
         issue --dir CA --out FILE agent {host}` and name it in `[tls]`"
    )]
    Identity {
        /// The configuration file.
        file: PathBuf,
        /// The configured host.
        host: HostId,
        /// The identity in the certificate.
        found: String,
    },
    /// A certificate file cannot be used.
    #[error(transparent)]
    Tls(#[from] certificate_files::Error),
}

impl Error {
    pub const fn code(&self) -> Code {
        match self {
            Self::Read { .. } | Self::Syntax { .. } | Self::Value { .. } => Code::ConfigUnreadable,
            Self::ForbiddenWord { .. } => Code::ForbiddenName,
            Self::Identity { .. } | Self::Tls(_) => Code::BadIdentity,
        }
    }
}

/// More frequent probes would only load the host; at more than a minute apart, every check sees
/// stale facts.
const LOOK_INTERVAL_RANGE_MS: std::ops::RangeInclusive<u64> = 50..=60_000;

/// Keys of `[installation.units]` that are not aliases.
const SYSTEMCTL: &str = "systemctl";

/// `agent.toml` before validation.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawAgentConfig {
    host: Spanned<String>,
    state_dir: Spanned<PathBuf>,
    coordinators: Spanned<Vec<Spanned<String>>>,
    look_interval_ms: Option<Spanned<u64>>,
    tls: certificate_files::TlsFiles,
    installation: Option<Vec<Spanned<RawInstallation>>>,
}

/// An `[[installation]]` of `agent.toml`, before validation.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawInstallation {
    cluster: Spanned<String>,
    server_dir: Spanned<PathBuf>,
    executable: Option<Spanned<String>>,
    work_dir: Option<PathBuf>,
    package_dir: Spanned<PathBuf>,
    backup_dir: Spanned<PathBuf>,
    credentials_file: Spanned<PathBuf>,
    upgrade_mode: Option<UpgradeMode>,
    upgrade_script: Option<PathBuf>,
    path: Option<String>,
    start_controller: Option<Spanned<Vec<String>>>,
    start_ddb_agent: Option<Spanned<Vec<String>>>,
    user: Option<String>,
    stop: Option<Spanned<String>>,
    stop_script: Option<Spanned<Vec<String>>>,
    units: Option<BTreeMap<String, String>>,
    database_tls: Option<DatabaseTls>,
    clear_text_login: Option<bool>,
    hooks: Option<Spanned<RawHooks>>,
}

/// Validates the raw configuration. It keeps the text, to name lines in errors.
struct ConfigValidator<'a> {
    file: &'a Path,
    text: &'a str,
}

impl ConfigValidator<'_> {
    fn validate(&self, raw: RawAgentConfig) -> Result<AgentConfig, Error> {
        let host = HostId::new(raw.host.get_ref().as_str())
            .map_err(|e| self.invalid_value(&raw.host.span(), "host", e))?;
        let state_dir = self.absolute_path("state_dir", &raw.state_dir)?;
        check_forbidden_word(
            "`state_dir`",
            &state_dir.to_string_lossy(),
            "choose another directory, such as /var/lib/grayfin-agent",
        )?;
        let installations = self.installations(raw.installation.unwrap_or_default())?;

        Ok(AgentConfig {
            file: self.file.to_owned(),
            host,
            state_dir,
            coordinators: self.coordinators(&raw.coordinators)?,
            look_interval: self.look_interval(raw.look_interval_ms.as_ref())?,
            tls: raw.tls,
            installations,
        })
    }

    fn coordinators(&self, list: &Spanned<Vec<Spanned<String>>>) -> Result<Vec<String>, Error> {
        if list.get_ref().is_empty() {
            return Err(self.invalid_value(
                &list.span(),
                "coordinators",
                "needs at least one `host:port`",
            ));
        }

        for address in list.get_ref() {
            let is_valid = address
                .get_ref()
                .rsplit_once(':')
                .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok());
            if !is_valid {
                let excerpt = text::truncate_foreign(address.get_ref());
                let why = format!("has `{excerpt}`, which is not `host:port`")
                    + &text::line_lookalike_hint(address.get_ref(), 1);
                return Err(self.invalid_value(&address.span(), "coordinators", why));
            }
        }
        Ok(list.get_ref().iter().map(|a| a.get_ref().clone()).collect())
    }

    fn look_interval(&self, value: Option<&Spanned<u64>>) -> Result<Duration, Error> {
        let Some(value) = value else { return Ok(Duration::from_millis(LOOK_INTERVAL_MS)) };
        if !LOOK_INTERVAL_RANGE_MS.contains(value.get_ref()) {
            return Err(self.invalid_value(
                &value.span(),
                "look_interval_ms",
                "must be from 50 to 60000",
            ));
        }
        Ok(Duration::from_millis(*value.get_ref()))
    }

    fn installations(
        &self,
        raw_installations: Vec<Spanned<RawInstallation>>,
    ) -> Result<Vec<Arc<Installation>>, Error> {
        let mut installations: Vec<Arc<Installation>> = Vec::new();
        if raw_installations.is_empty() {
            return Err(self.invalid_value(
                &(0..0),
                "installation",
                "is missing: add an `[[installation]]`",
            ));
        }

        for raw in raw_installations {
            let span = raw.get_ref().cluster.span();
            let installation = self.installation(raw.into_inner())?;
            for other in &installations {
                if other.cluster == installation.cluster {
                    return Err(self.invalid_value(&span, "cluster", "is given twice"));
                }
                if other.server_dir == installation.server_dir {
                    return Err(self.invalid_value(
                        &span,
                        "server_dir",
                        "is used by two installations",
                    ));
                }
            }
            installations.push(Arc::new(installation));
        }
        Ok(installations)
    }

    fn installation(&self, raw: RawInstallation) -> Result<Installation, Error> {
        let cluster = ClusterId::new(raw.cluster.get_ref().as_str())
            .map_err(|e| self.invalid_value(&raw.cluster.span(), "cluster", e))?;
        let server_dir = self.absolute_path("server_dir", &raw.server_dir)?;
        let in_server_dir = |path: Option<PathBuf>, default: &str| {
            server_dir.join(path.unwrap_or_else(|| PathBuf::from(default)))
        };
        let executable = self.executable(raw.executable.as_ref())?;
        let work_dir = in_server_dir(raw.work_dir, "clusterDemo");
        let upgrade_script = in_server_dir(raw.upgrade_script, "clusterDemo/upgrade.sh");
        let start_command =
            |configured: &Option<Spanned<Vec<String>>>, key: &str, script: &str| match configured {
                Some(command) => self.command(key, command),
                None => Ok(vec!["bash".to_owned(), script.to_owned()]),
            };

        Ok(Installation {
            cluster,
            executable,
            work_dir,
            package_dir: self.absolute_path("package_dir", &raw.package_dir)?,
            backup_dir: self.absolute_path("backup_dir", &raw.backup_dir)?,
            credentials_file: self.absolute_path("credentials_file", &raw.credentials_file)?,
            upgrade_mode: raw.upgrade_mode.unwrap_or(UpgradeMode::Native),
            upgrade_script,
            path: raw.path.unwrap_or_else(|| "/usr/local/bin:/usr/bin:/bin".to_owned()),
            start_controller: start_command(
                &raw.start_controller,
                "start_controller",
                "startController.sh",
            )?,
            start_ddb_agent: start_command(
                &raw.start_ddb_agent,
                "start_ddb_agent",
                "startAgent.sh",
            )?,
            // The account's existence is checked before a host goes down: the host agent must start
            // while the directory service is down.
            user: raw.user.filter(|name| !name.is_empty()),
            stop: self.stop_method(raw.stop.as_ref(), raw.stop_script.as_ref())?,
            units: parse_units(raw.units.unwrap_or_default()),
            database_tls: raw.database_tls,
            clear_text_login: raw.clear_text_login.unwrap_or(false),
            hooks: self.hooks(raw.hooks)?,
            server_dir,
        })
    }

    fn executable(&self, value: Option<&Spanned<String>>) -> Result<String, Error> {
        let Some(value) = value else { return Ok(FORBIDDEN.to_owned()) };
        let name = value.get_ref();
        if name.is_empty() || name.contains('/') || name == "." || name == ".." {
            return Err(self.invalid_value(
                &value.span(),
                "executable",
                "must be a file name in server_dir",
            ));
        }
        Ok(name.clone())
    }

    fn command(&self, key: &str, value: &Spanned<Vec<String>>) -> Result<Vec<String>, Error> {
        if value.get_ref().first().is_none_or(String::is_empty) {
            return Err(self.invalid_value(
                &value.span(),
                key,
                "needs a program and its arguments",
            ));
        }
        Ok(value.get_ref().clone())
    }

    fn hooks(&self, value: Option<Spanned<RawHooks>>) -> Result<Hooks, Error> {
        let Some(value) = value else { return Ok(Hooks::default()) };
        let span = value.span();
        value.into_inner().validate().map_err(|(key, why)| self.invalid_value(&span, key, why))
    }

    fn stop_method(
        &self,
        method: Option<&Spanned<String>>,
        script: Option<&Spanned<Vec<String>>>,
    ) -> Result<StopMethod, Error> {
        let Some(method) = method else { return Ok(StopMethod::Signal) };
        match (method.get_ref().as_str(), script) {
            ("signal", _) => Ok(StopMethod::Signal),
            ("script", Some(script)) => self.command("stop_script", script).map(StopMethod::Script),
            ("script", None) => Err(self.invalid_value(
                &method.span(),
                "stop",
                "is `script`, so `stop_script` must be given",
            )),
            (_, _) => {
                Err(self.invalid_value(&method.span(), "stop", "must be `signal` or `script`"))
            }
        }
    }

    fn absolute_path(&self, key: &str, value: &Spanned<PathBuf>) -> Result<PathBuf, Error> {
        if !value.get_ref().is_absolute() {
            let path = value.get_ref().to_string_lossy();
            let why = format!("is `{}`: give an absolute path", text::truncate_foreign(&path));
            return Err(self.invalid_value(&value.span(), key, why));
        }
        Ok(value.get_ref().clone())
    }

    fn invalid_value(&self, span: &Range<usize>, key: &str, why: impl ToString) -> Error {
        Error::Value {
            file: self.file.to_owned(),
            line: line_number(self.text, span),
            key: key.to_owned(),
            why: why.to_string(),
        }
    }
}

fn parse_units(mut names: BTreeMap<String, String>) -> Units {
    let systemctl = names.remove(SYSTEMCTL).unwrap_or_else(|| SYSTEMCTL.to_owned());
    names.retain(|_, unit| !unit.is_empty());
    Units { systemctl, names }
}

fn line_number(text: &str, span: &Range<usize>) -> usize {
    let offset = span.start.min(text.len());
    1 + text.as_bytes().iter().take(offset).filter(|byte| **byte == b'\n').count()
}

/// The default hook timeout: long enough for a load balancer to drain connections.
const TIMEOUT_MS: u64 = 120_000;

/// A hook is part of a step, whose own timeout is about ten minutes.
const TIMEOUT_RANGE_MS: std::ops::RangeInclusive<u64> = 1_000..=600_000;

/// The site's commands before and after this host's upgrade, such as for a load balancer or feed
/// handler.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Hooks {
    /// Runs before the first node goes down; empty for no hook.
    pub before_stop: Vec<String>,
    /// Runs next, when the running queries have been awaited; empty for no hook.
    pub after_drain: Vec<String>,
    /// Runs when every node is up again; empty for no hook.
    pub after_join: Vec<String>,
    /// Runs when the host works; empty for no hook.
    pub admit: Vec<String>,
    /// Runs when the host has failed; empty for no hook.
    pub withdraw: Vec<String>,
    /// The timeout for one run of a hook.
    pub limit: Duration,
}

impl Hooks {
    /// The hooks that are configured, by their keys.
    pub fn configured(&self) -> impl Iterator<Item = (&'static str, &[String])> {
        let Self { before_stop, after_drain, after_join, admit, withdraw, limit: _ } = self;
        let hooks = [
            ("before_stop", before_stop),
            ("after_drain", after_drain),
            ("after_join", after_join),
            ("admit", admit),
            ("withdraw", withdraw),
        ];
        hooks
            .into_iter()
            .map(|(key, command)| (key, command.as_slice()))
            .filter(|(_, command)| !command.is_empty())
    }
}

/// The site's hook commands in `agent.toml`, before validation.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawHooks {
    #[serde(default)]
    before_stop: Vec<String>,
    #[serde(default)]
    after_drain: Vec<String>,
    #[serde(default)]
    after_join: Vec<String>,
    #[serde(default)]
    admit: Vec<String>,
    #[serde(default)]
    withdraw: Vec<String>,
    #[serde(default = "timeout_ms")]
    timeout_ms: u64,
}

const fn timeout_ms() -> u64 {
    TIMEOUT_MS
}

impl RawHooks {
    /// Validates the hooks. An error names the key and what is wrong with it.
    fn validate(self) -> Result<Hooks, (&'static str, String)> {
        let Self { before_stop, after_drain, after_join, admit, withdraw, timeout_ms } = self;
        let hooks = Hooks {
            before_stop,
            after_drain,
            after_join,
            admit,
            withdraw,
            limit: Duration::from_millis(timeout_ms),
        };

        if let Some((key, _)) =
            hooks.configured().find(|(_, command)| command.first().is_some_and(String::is_empty))
        {
            return Err((key, "needs a program and its arguments".to_owned()));
        }
        if hooks.admit.is_empty() && !hooks.withdraw.is_empty() {
            return Err((
                "withdraw",
                "needs the hook `admit`, which puts a repaired host back".to_owned(),
            ));
        }
        if !TIMEOUT_RANGE_MS.contains(&timeout_ms) {
            let (min, max) = (TIMEOUT_RANGE_MS.start(), TIMEOUT_RANGE_MS.end());
            return Err(("timeout_ms", format!("must be from {min} to {max}")));
        }
        Ok(hooks)
    }
}

#[cfg(test)]
mod tests;
