//! The command line. Data go to stdout, everything else to stderr.

mod backup;
mod inspect;

use std::{
    collections::BTreeMap,
    ffi::OsString,
    io::{self, Write},
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
    time::Duration,
};

use clap::{CommandFactory, Parser, Subcommand};
use grayfin_proto::{
    cli::command_line::{self, format_for_stderr},
    net::client::{self, error_chain},
    util::{clock::system_ms, logging},
};
use grayfin_types::{ClusterId, Code};
use tokio::signal::unix::{SignalKind, signal};

use crate::{
    canary::{Canaries, CanaryCluster, CanaryTimeouts},
    config::{AgentConfig, Error, Installation, PsIdentity},
    ddb::accounts::Credentials,
    joining::{
        self, leave,
        request::{self, AgentClient, renew_command},
    },
    ledger::{self, Ledger},
    probe::{ProbedNodes, Prober, Probers, exposed_backups, node_control::NodeControl},
    process::Owner,
    serve::{self, Backends},
    steps::HostSteps,
    terminal::{
        CliError, ConfigArg, SERVICE, build_probers, cert_mismatch, command_runtime, load_config,
        plain_output,
    },
    threads,
};

/// Grayfin's host agent: watches the DolphinDB nodes on this host, and upgrades them when a rollout
/// says so.
#[derive(Debug, Parser)]
#[command(name = "grayfin-agent", version, after_help = EXIT_CODES)]
pub(crate) struct Cli {
    #[command(flatten)]
    language_option: command_line::LanguageOption,
    #[command(subcommand)]
    command: Command,
}

const EXIT_CODES: &str = "Exit codes: 0 done; 1 refused or failed; 2 bad command line or \
                          configuration; 70 a fault in Grayfin itself.";

#[derive(Debug, Subcommand)]
enum Command {
    /// Run the host agent.
    Run(ConfigArg),
    /// Join the coordinators: finds DolphinDB on this machine, and restarts nothing.
    Join(Box<joining::JoinArgs>),
    /// Undo `join`: DolphinDB stays as it is.
    Leave(leave::LeaveArgs),
    /// Check that the configuration, the certificate and the connection to the coordinators work.
    CheckConfig(ConfigArg),
    /// Check whether DolphinDB answers as a rollout needs it; changes nothing.
    Doctor(inspect::DoctorArgs),
    /// List, verify and restore backups of this host.
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Check that no row of the canary was lost.
    #[command(subcommand)]
    Canary(inspect::CanaryCommand),
    /// List the fail points of this build.
    #[command(hide = true)]
    FailPoints,
    /// Write manual pages and completions below a `share` directory, such as `/usr/local/share`.
    #[command(hide = true)]
    Generate {
        /// The directory
        share: PathBuf,
    },
    /// Fail while a rollout works on this host; asked before Grayfin is removed.
    #[command(hide = true)]
    Idle(ConfigArg),
}

/// Runs the command line. `args` starts with the executable's name. `commit` is the one that it was
/// built from.
pub fn main(args: impl IntoIterator<Item = OsString>, commit: &str) -> ExitCode {
    let matches = command_line::with_commit(definition(), commit).try_get_matches_from(args);
    let cli = match matches.and_then(|it| <Cli as clap::FromArgMatches>::from_arg_matches(&it)) {
        Ok(cli) => cli,
        Err(error) => {
            // Help and version also arrive as errors; they go to stdout and exit with 0.
            let exit = if error.use_stderr() { 2 } else { 0 };
            drop(suggest_other_binary(error).print());
            return exit.into();
        }
    };

    // The service's output is a log, which is not translated.
    if !matches!(cli.command, Command::Run(_)) {
        cli.language_option.apply();
    }
    match dispatch(&cli.command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) if failure.message.is_empty() => failure.exit.into(),
        Err(failure) => {
            drop(writeln!(io::stderr(), "{}", format_for_stderr(&failure.render())));
            failure.exit.into()
        }
    }
}

/// Returns the clap definition of the command line.
pub fn definition() -> clap::Command {
    Cli::command()
}

/// Subcommands of `grayfin` that somebody setting up a server may try here.
const OF_GRAYFIN: [&str; 8] =
    ["coordinators", "hosts", "package", "plan", "preflight", "rollout", "setup", "token"];

/// Suggests `grayfin` for its subcommands: the parser does not know that there are two binaries.
fn suggest_other_binary(mut error: clap::Error) -> clap::Error {
    use clap::error::{ContextKind, ContextValue};
    let subcommand = error.get(ContextKind::InvalidSubcommand).cloned();
    if let Some(ContextValue::String(verb)) = subcommand
        && OF_GRAYFIN.contains(&verb.as_str())
    {
        let suggestion = ContextValue::Strings(vec![format!("grayfin {verb}")]);
        error.insert(ContextKind::SuggestedSubcommand, suggestion);
    }
    error
}

fn dispatch(command: &Command) -> Result<(), CliError> {
    grayfin_proto::tls::certificate_files::install_provider();
    match command {
        Command::Run(config) => run_agent(&config.file()),
        Command::Join(join) => joining::run(join),
        Command::Leave(leave) => leave::run(leave),
        Command::CheckConfig(config) => check_config(&config.file()),
        Command::Doctor(args) => inspect::doctor(args),
        Command::Backup(subcommand) => backup::run(subcommand),
        Command::Canary(subcommand) => inspect::run_canary(subcommand),
        Command::FailPoints => {
            let mut out = plain_output();
            for name in ledger::fail_points() {
                writeln!(out, "{name}")?;
            }
            Ok(())
        }
        Command::Generate { share } => {
            let command = definition();
            command_line::write_manual(&command, share).map_err(|e| {
                CliError::usage(None, format!("write below `{}`: {e}", share.display()))
            })
        }
        Command::Idle(config) => request::ensure_idle(&config.config),
    }
}

/// Prints machine-readable JSON.
fn print_json(document: &serde_json::Value) -> Result<(), CliError> {
    let line = document.to_string();
    Ok(writeln!(command_line::Stdout, "{}", command_line::sanitize_json(&line))?)
}

/// The grace period for running tasks at shutdown; then the process exits anyway. The next start
/// resumes from the ledger.
const SHUTDOWN_MAX: Duration = Duration::from_secs(2);

/// Runs the host agent until a signal or an error ends it.
fn run_agent(config: &Path) -> Result<(), CliError> {
    logging::init_logging();
    let usage_error = |e: Error| CliError::usage(Some(e.code()), error_chain(&e));
    PsIdentity::current().check().map_err(usage_error)?;
    let settings = load_config(config)?;
    settings.tls.check().map_err(|e| cert_mismatch(config, &e))?;
    let generation = settings.check_identity().map_err(usage_error)?;

    let runtime =
        threads::build_service_runtime().map_err(|e| crate::terminal::runtime_error(&e))?;
    let settings = Arc::new(settings);
    let probers = build_probers(&settings)?;

    let result = runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate())
            .map_err(|e| CliError::internal(format!("wait for signals: {e}")))?;
        let mut interrupt = signal(SignalKind::interrupt())
            .map_err(|e| CliError::internal(format!("wait for signals: {e}")))?;
        tokio::select! {
            result = serve::serve(Arc::clone(&settings), generation, build_backends(&settings, probers)) => {
                result.map_err(|e| CliError::refused(e.code(), &e))
            }
            _ = terminate.recv() => on_shutdown_signal(),
            _ = interrupt.recv() => on_shutdown_signal(),
        }
    });

    threads::shut_down_service(runtime, SHUTDOWN_MAX);
    result
}

fn on_shutdown_signal() -> Result<(), CliError> {
    tracing::info!(
        "the host agent stops, as a signal asked; DolphinDB's nodes and an open lock stay as they \
         are"
    );
    Ok(())
}

/// Builds the backends that probe and act on this host.
fn build_backends(
    settings: &Arc<AgentConfig>,
    probers: BTreeMap<ClusterId, Prober>,
) -> Backends<
    HostSteps,
    Probers,
    impl FnOnce(&Arc<Ledger>, tokio::sync::mpsc::Sender<grayfin_proto::v1::CanaryReport>) -> Canaries
    + use<>,
> {
    let nodes = probers.iter().map(|(cluster, prober)| {
        let nodes: Arc<dyn NodeControl> = Arc::new(ProbedNodes::new(prober.clone()));
        (cluster.clone(), nodes)
    });
    let fact_source = Probers::new(probers.clone());
    let host = settings.host.clone();
    let state_dir = settings.state_dir.clone();

    Backends {
        executor: Arc::new(HostSteps::new(nodes.collect())),
        prober: Arc::new(fact_source),
        canary: move |ledger: &Arc<Ledger>, reports| {
            let sites = probers.into_iter().map(|(cluster, prober)| {
                let ledger = Arc::clone(ledger);
                let is_locked = move || ledger.state(|state| state.lock.is_some());
                (cluster, CanaryCluster::new(prober, CanaryTimeouts::default(), is_locked))
            });
            Canaries::new(host, &state_dir, sites.collect(), reports)
        },
    }
}

/// Prints the effective configuration, warns about what is missing, and fails on what cannot work.
fn check_config(file: &Path) -> Result<(), CliError> {
    let usage_error = |e: Error| CliError::usage(Some(e.code()), error_chain(&e));
    let settings = load_config(file)?;
    PsIdentity::current().check().map_err(usage_error)?;
    settings.tls.check().map_err(|e| cert_mismatch(file, &e))?;
    let generation = settings.check_identity().map_err(usage_error)?;

    let mut out = plain_output();
    writeln!(out, "host {} generation {generation}", settings.host)?;
    writeln!(out, "state_dir {}", settings.state_dir.display())?;
    writeln!(out, "coordinators {}", settings.coordinators.join(" "))?;
    for installation in &settings.installations {
        print_installation(&mut out, installation)?;
    }
    out.flush()?;

    warn_about_installations(&settings);
    warn_if_renewal_is_due(&settings);
    check_coordinators(&settings, &mut out)
}

/// Only warns: a host may be checked before DolphinDB is installed.
fn warn_about_installations(settings: &AgentConfig) {
    for installation in &settings.installations {
        for path in [installation.executable_path(), installation.work_dir.clone()] {
            if !path.exists() {
                warn(&format!("`{}` does not exist", path.display()));
            }
        }
        if let Some(problem) = exposed_backups(installation) {
            warn(&format!("`backup_dir` of `{}`: {}", installation.cluster, problem.detail));
        }
        if let Some(Err(error)) = installation.user.as_deref().map(Owner::from_name) {
            warn(&format!("`user` of `{}`: {}", installation.cluster, error_chain(&error)));
        }
        let credentials = Credentials::new(installation.credentials_file.clone());
        credentials.refresh();
        if let Some(error) = credentials.load_error() {
            warn(&format!("the accounts of `{}` cannot be used: {error}", installation.cluster));
        }
    }
}

fn warn_if_renewal_is_due(settings: &AgentConfig) {
    let validity = settings.tls.validity();
    let now_ms = system_ms();
    if let Some(validity) = validity.ok().filter(|validity| validity.is_renewal_due(now_ms)) {
        let cert = settings.tls.cert.display();
        warn(&if validity.until_ms <= now_ms {
            format!(
                "`{cert}` has expired: no coordinator accepts it any more. {} gets a new one",
                renew_command()
            )
        } else {
            format!("`{cert}` expires in {} days", validity.days_left(now_ms))
        });
    }
}

fn print_installation(out: &mut impl Write, installation: &Installation) -> io::Result<()> {
    writeln!(out, "installation of {}:", installation.cluster)?;
    writeln!(out, "  executable {}", installation.executable_path().display())?;
    writeln!(out, "  work_dir {}", installation.work_dir.display())?;
    writeln!(out, "  package_dir {}", installation.package_dir.display())?;
    writeln!(out, "  backup_dir {}", installation.backup_dir.display())?;
    writeln!(out, "  credentials_file {}", installation.credentials_file.display())?;
    writeln!(out, "  upgrade_script {}", installation.upgrade_script.display())?;
    writeln!(out, "  start_controller {}", installation.start_controller.join(" "))?;
    writeln!(out, "  start_ddb_agent {}", installation.start_ddb_agent.join(" "))?;
    writeln!(out, "  stop {:?}", installation.stop)?;
    for (node, unit) in &installation.units.names {
        writeln!(out, "  unit of {node}: {unit}")?;
    }
    Ok(())
}

fn warn(message: &str) {
    // A failed write to stderr cannot be reported.
    writeln!(io::stderr(), "{}", format_for_stderr(&format!("warning: {message}"))).ok();
}

/// Connects to each coordinator. An unreachable one is no configuration error; one that refuses
/// this host is.
fn check_coordinators(settings: &AgentConfig, out: &mut impl Write) -> Result<(), CliError> {
    if let Some(error) = settings.coordinators.iter().find_map(|it| client::parse_address(it).err())
    {
        let message = format!("`coordinators` of `{}`: {error}", settings.file.display());
        return Err(CliError::usage(Some(Code::ConfigUnreadable), message));
    }

    let runtime = command_runtime()?;
    let agent_client = AgentClient::new(settings);
    let mut is_accepted = false;
    let mut refusals = Vec::new();
    for address in &settings.coordinators {
        match runtime.block_on(agent_client.handshake(address)) {
            Ok(greeting) => {
                is_accepted = true;
                writeln!(out, "coordinator {address} answers")?;
                if !greeting.refused.is_empty() {
                    refusals.push(format!("`{address}`: {}", greeting.refused));
                }
            }
            Err(error) if error.refusal => refusals.push(error.why),
            Err(error) => warn(&error.why),
        }
    }

    if !is_accepted {
        // During a CA rotation, coordinators accept certificates of both CAs.
        settings.tls.check_issuer().map_err(|e| cert_mismatch(&settings.file, &e))?;
    }
    if refusals.is_empty() {
        writeln!(out, "No password was tried: `sudo grayfin-agent doctor` does that.")?;
        let restart = SERVICE.restart_command();
        writeln!(
            out,
            "The host agent can use this file. After a change it has to restart: `{restart}`"
        )?;
        return Ok(());
    }
    Err(CliError::usage(Some(Code::BadIdentity), refusals.join("; ")))
}

#[cfg(test)]
pub(crate) mod tests {
    use std::fs::{self, File};

    use grayfin_proto::tls::{
        certificate_files::{self, RevocationFile},
        certificates::{self, Identity},
    };
    use grayfin_types::Generation;

    use super::*;

    /// The configuration of `db1` in cluster `trade`, with all paths under one directory.
    pub(crate) fn configuration(folder: &Path) -> String {
        format!(
            "host = \"db1\"\nstate_dir = \"{0}/state\"\ncoordinators = [\"c:1\"]\n[tls]\nca = \
             \"\"\ncert = \"\"\nkey = \"\"\n[[installation]]\ncluster = \"trade\"\nserver_dir = \
             \"{0}\"\npackage_dir = \"{0}\"\nbackup_dir = \"{0}\"\ncredentials_file = \
             \"{0}/credentials.toml\"\n",
            folder.display()
        )
    }

    #[test]
    fn the_command_line_is_well_formed() {
        Cli::command().debug_assert();
    }

    #[test]
    fn a_command_of_the_other_program_is_named_with_it() {
        let said =
            |verb| suggest_other_binary(Cli::try_parse_from(["x", verb]).unwrap_err()).to_string();
        assert!(said("setup").contains("'grayfin setup'"), "{}", said("setup"));
        assert!(!said("fly").contains("'grayfin fly'"), "{}", said("fly"));
    }

    #[test]
    fn an_error_names_the_page_of_its_code() {
        let mut failure = CliError::usage(Some(Code::ForbiddenName), "no".to_owned());
        let text = failure.render();
        assert!(text.starts_with("error: GF0104 no\nhint: `grayfin help GF0104` "), "{text}");
        failure.code = None;
        assert_eq!(failure.render(), "error: no");
    }

    /// Sites' scripts depend on them.
    #[test]
    fn command_lines_of_the_first_builds_are_understood() {
        for line in include_str!("../../tests/earlier/commands.txt").lines() {
            let read = Cli::try_parse_from(line.split_whitespace());
            assert!(read.is_ok(), "{line}: {}", read.unwrap_err());
        }
    }

    #[test]
    fn a_login_that_leaves_the_host_in_clear_text_is_warned_of() {
        let folder = tempfile::tempdir().unwrap();
        let at = folder.path().display();
        certificates::create_ca(folder.path()).unwrap();
        let default = configuration(folder.path());
        let plain =
            default.replace("[[installation]]", "[[installation]]\nclear_text_login = true");
        let with_tls = format!("{plain}[installation.database_tls]\nca = \"{at}/ca.pem\"\n");
        let in_part = format!("{with_tls}controllers_only = true\n");
        for (text, warns) in [(default, false), (plain, true), (with_tls, false), (in_part, true)] {
            let settings = AgentConfig::parse(Path::new("agent.toml"), &text).unwrap();
            let log = folder.path().join("log");
            let file = File::create(&log).unwrap();
            let logger = tracing_subscriber::fmt().with_ansi(false).with_writer(file).finish();
            let made = tracing::subscriber::with_default(logger, || build_probers(&settings));
            assert_eq!(made.unwrap().len(), 1);
            let said = fs::read_to_string(&log).unwrap();
            assert_eq!(said.contains("cross the network in clear text"), warns, "{said}");
        }
    }

    #[test]
    fn a_coordinator_whose_name_leads_nowhere_is_told_at_once() {
        certificate_files::install_provider();
        let folder = tempfile::tempdir().unwrap();
        let identity =
            Identity::HostAgent { host: "db1".parse().unwrap(), generation: Generation(1) };
        certificates::create_ca(folder.path()).unwrap();
        certificates::issue(folder.path(), &identity, &folder.path().join("agent")).unwrap();
        let file = |name: &str| folder.path().join(name);
        let files = certificate_files::TlsFiles {
            ca: file("ca.pem"),
            cert: file("agent.pem"),
            key: file("agent.key"),
        };
        // The label is too long for DNS, so no server is queried.
        let address = format!("{}:7430", "x".repeat(64));
        let caller = AgentClient { files: &files, revoked: RevocationFile::new(file("revoked")) };
        let asked = command_runtime().unwrap().block_on(caller.handshake(&address));
        let unheard = asked.unwrap_err();
        assert!(unheard.why.contains("does not know the name"), "{}", unheard.why);
        assert!(!unheard.refusal, "it may be known later");
    }
}
