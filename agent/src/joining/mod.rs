//! `grayfin-agent join`: registers a server that runs DolphinDB with Grayfin.
//!
//! It discovers what it can, prompts for the rest, verifies the database account, and joins last:
//! until then the token is not consumed, and nothing is left but empty directories. DolphinDB is
//! neither changed nor restarted.

mod cluster_names;
mod copies;
pub mod discovery;
mod files;
pub(crate) mod leave;
mod prompts;
pub(crate) mod request;

use std::{
    collections::BTreeSet,
    env, fs,
    io::{self, Write},
    net::IpAddr,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use clap::Args;
use grayfin_proto::{
    cli::command_line,
    net::{
        client::{error_chain, host_of},
        joining::JoinToken,
    },
    tls::certificates,
    util::service::Service,
    v1::{Greeting, JoinResponse, KnownCluster},
};
use grayfin_types::{ClusterId, Code, HostId, host::Problem};
use tokio::runtime::Runtime;

use self::{
    discovery::{DiscoveredInstallation, Machine},
    files::Storage,
    prompts::NamedOnCommandLine,
    request::{AgentClient, JoinClient},
};
use crate::{
    config::{AgentConfig, Error, PsIdentity},
    terminal::{
        AgentDirs, CONFIG, CliError, Prompter, Terminal, build_prober, cert_mismatch,
        confirm_default_no, load_config, print,
    },
};

use files::{BACKUPS, MADE_BY};
pub(crate) use files::{FileTransaction, absolute_path, default_backup_dir};

/// An installation chosen to join, with its cluster name.
#[derive(Debug, Clone)]
struct SelectedInstallation {
    discovered: DiscoveredInstallation,
    cluster: ClusterId,
}

/// How a server joins.
#[derive(Debug, Args)]
pub(crate) struct JoinArgs {
    /// A coordinator, as `grayfin setup` has printed it; without one, those that the join token
    /// names are called
    #[arg(value_name = "HOST:PORT")]
    coordinator: Option<String>,
    /// This host's name; unless the token says it, the machine's own
    #[arg(long, value_name = "NAME")]
    host: Option<HostId>,
    /// The name of the cluster; with several installations once for each, as `DIR=NAME`
    #[arg(long, value_name = "[DIR=]NAME")]
    cluster: Vec<String>,
    /// The directory with DolphinDB's executable; without it, every installation that runs joins
    #[arg(long, value_name = "DIR")]
    server_dir: Vec<PathBuf>,
    /// A file with the database accounts: `[probe]` and `[operate]`, each with `user` and
    /// `password`; with several clusters it may be given once for each, as `CLUSTER=FILE`
    #[arg(long, value_name = "[CLUSTER=]FILE")]
    credentials: Vec<PathBuf>,
    /// Read the join token from a file. The variable `GRAYFIN_TOKEN` may have it, too
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// The directory for packages of new versions
    #[arg(long, value_name = "DIR")]
    package_dir: Option<PathBuf>,
    /// Where backups go, best on another disk; without it, to the disk with more free space
    #[arg(long, value_name = "DIR")]
    backup_dir: Option<PathBuf>,
    /// The CA of DolphinDB's own certificates, if `enableHTTPS` is on
    #[arg(long, value_name = "FILE")]
    database_ca: Option<PathBuf>,
    /// Replace the host that has this name, because this machine was installed anew or its
    /// certificate is no longer valid
    #[arg(long)]
    replace: bool,
    /// It is the named cluster, although its other hosts know its DolphinDB controllers under
    /// other addresses
    #[arg(long)]
    same_cluster: bool,
    /// Ask nothing, and fail if something is missing
    #[arg(short, long)]
    yes: bool,
    /// Keep everything in this directory, and make no service
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

impl JoinArgs {
    /// Lists the given options that only apply to a host that is not configured yet.
    fn new_host_options(&self) -> Vec<&'static str> {
        let options = [
            ("`--host`", self.host.is_some()),
            ("`--cluster`", !self.cluster.is_empty()),
            ("`--server-dir`", !self.server_dir.is_empty()),
            ("`--credentials`", !self.credentials.is_empty()),
            ("`--package-dir`", self.package_dir.is_some()),
            ("`--backup-dir`", self.backup_dir.is_some()),
            ("`--database-ca`", self.database_ca.is_some()),
        ];
        options.into_iter().filter(|(_, is_given)| *is_given).map(|(name, _)| name).collect()
    }
}

/// The configuration and installations with which a host is about to join.
#[derive(Debug)]
struct JoinPlan {
    settings: AgentConfig,
    /// The text of the configuration.
    text: String,
    installations: Vec<SelectedInstallation>,
    /// The clusters that the coordinators knew before.
    known_clusters: Vec<KnownCluster>,
}

/// Joins, or reports the status of a host that has already joined.
pub(crate) fn run(args: &JoinArgs) -> Result<(), CliError> {
    let usage_error = |e: Error| CliError::usage(Some(e.code()), error_chain(&e));
    // Check how the host agent will appear in `ps`. It will not have this command's arguments.
    PsIdentity { arguments: Vec::new(), ..PsIdentity::current() }.check().map_err(usage_error)?;
    let coordinator = args.coordinator.as_deref().map(parse_address).transpose()?;
    let token_file = args.token_file.as_deref();
    if let Some(file_name) = token_file.and_then(Path::to_str) {
        ensure_no_token(file_name)?;
    }

    let dirs = AgentDirs::resolve(args.dir.as_deref())?;
    if dirs.config.exists() && !args.replace {
        return report_status(&dirs);
    }

    let is_root = rustix::process::geteuid().is_root();
    if !is_root && args.dir.is_none() && !dirs.config.exists() {
        ensure_no_root_agent(Path::new(CONFIG))?;
    }
    let mut prompter = Terminal { asks: !args.yes && command_line::is_interactive() };
    confirm_non_root(is_root, &mut prompter)?;

    let token = command_line::read_token(token_file);
    let token = token.map_err(|e| CliError::usage(None, e.to_string()))?;
    let runtime = crate::terminal::command_runtime()?;
    let client = JoinClient { runtime: &runtime, token: &token, first: coordinator.as_deref() };
    if dirs.config.exists() {
        let ignored_options = args.new_host_options();
        if !ignored_options.is_empty() {
            let config = dirs.config.display();
            let options = ignored_options.join(", ");
            prompter.print(&format!(
                "Note: {config} stays as it is, so these change nothing: {options}."
            ));
        }
        return request::renew_certificate(&dirs, &client, args.same_cluster, &mut prompter);
    }

    let plan = ask_for_join_plan(args, &dirs, &client, &mut prompter)?;
    let response = register(args, &plan, &client, &mut prompter)?;
    start_service(&dirs, &plan.settings, &runtime)?;
    let problems = find_restart_problems(&plan.settings, &runtime)?;
    print(|out| {
        print_summary(out, &dirs, &plan, &response.clusters, coordinator.as_deref())?;
        print_restart_problems(out, &problems)
    })
}

/// Settles the host's name, installations and clusters with the user and the coordinators.
fn ask_for_join_plan(
    args: &JoinArgs,
    dirs: &AgentDirs,
    client: &JoinClient<'_>,
    prompter: &mut impl Prompter,
) -> Result<JoinPlan, CliError> {
    // Check the token first, so that nobody answers the following prompts in vain.
    let token_info = client.check_token_and_wait(args.host.as_ref(), prompter)?;

    let server_dirs = args.server_dir.as_slice();
    let discovered = discovery::discover(&Machine::local(), server_dirs);
    let selection = NamedOnCommandLine { clusters: &args.cluster, folders: server_dirs };
    let installations =
        prompts::select_installations(discovered, &selection, &token_info.clusters, prompter)?;
    let host = prompts::resolve_host_name(
        args.host.as_ref(),
        &token_info.host,
        &machine_name(),
        prompter,
    )?;
    client.ensure_can_join(&host, args.replace)?;
    let clusters =
        installations.iter().map(|it| (&it.cluster, it.discovered.controller_sites())).collect();
    let addresses = local_addresses(&installations);
    client.check_cluster_names(&host, &clusters, &addresses, args.same_cluster, prompter)?;

    let coordinators = files::merge_coordinators(client.first, &token_info.coordinators);
    let plan = build_join_plan(args, dirs, &host, &coordinators, installations)?;
    Ok(JoinPlan { known_clusters: token_info.clusters, ..plan })
}

/// Sets up credentials and directories, trades the token for a certificate, and stores that with
/// the configuration.
fn register(
    args: &JoinArgs,
    plan: &JoinPlan,
    client: &JoinClient<'_>,
    prompter: &mut impl Prompter,
) -> Result<JoinResponse, CliError> {
    request::ensure_not_running(&plan.settings)?;
    request::ensure_nothing_open(&plan.settings)
        .map_err(|refusal| request::with_recovery_hint(&plan.settings, refusal))?;

    let mut transaction = FileTransaction::default();
    prompts::set_up_credentials(
        &plan.settings,
        &args.credentials,
        &plan.known_clusters,
        client.runtime,
        &mut transaction,
        prompter,
    )?;
    files::create_storage_dirs(&plan.settings)?;

    let csr = certificates::generate_csr().map_err(|e| CliError::internal(error_chain(&e)))?;
    let reservation = files::reserve_space(&plan.settings)?;
    let response =
        client.join(&plan.settings, local_addresses(&plan.installations), args.replace, &csr)?;
    drop(reservation);
    let registration = (&response, csr.key.as_str());
    store_registration(&plan.settings, transaction, registration, Some(&plan.text), prompter)?;
    Ok(response)
}

/// Stores the issued certificate with its key, and starts a new ledger. The certificate cannot be
/// requested again, so it stays whatever comes next. The configuration is written last: it marks
/// the host as joined.
fn store_registration(
    settings: &AgentConfig,
    mut transaction: FileTransaction,
    (response, key): (&JoinResponse, &str),
    config: Option<&str>,
    prompter: &mut impl Prompter,
) -> Result<(), CliError> {
    let tls = &settings.tls;
    transaction.write_public(&tls.ca, &response.ca)?;
    transaction.write_secret(&tls.cert, &response.certificate)?;
    transaction.write_secret(&tls.key, key)?;
    if let Some(text) = config {
        transaction.write_secret(&settings.file, text)?;
    }
    transaction.commit();

    let archive = request::archive_ledger(settings).map_err(|mut failure| {
        failure.message.push_str(
            ". This host has its certificate. Stop its agent, move that directory away, and start \
             the agent",
        );
        failure
    })?;
    if let Some(archive) = archive {
        prompter
            .print(&format!("The ledger of an earlier life is in `{}` now.", archive.display()));
    }
    Ok(())
}

/// Parses a coordinator's address.
fn parse_address(argument: &str) -> Result<String, CliError> {
    ensure_no_token(argument)?;
    grayfin_proto::net::client::parse_address(argument)
        .map_err(|e| CliError::usage(None, e.to_string()))
}

/// Fails if the token itself was typed on the command line, where it is no longer secret.
fn ensure_no_token(argument: &str) -> Result<(), CliError> {
    let Ok(token) = argument.parse::<JoinToken>() else { return Ok(()) };
    let message = format!(
        "this is a join token, and other users of this machine can read command lines. `grayfin \
         token revoke {}`, and type the next one when you are asked for it",
        token.id
    );
    Err(CliError::usage(None, message))
}

/// Refuses a second host agent next to root's, whose configuration is `root_config`: the user has
/// only forgotten `sudo`.
fn ensure_no_root_agent(root_config: &Path) -> Result<(), CliError> {
    if !root_config.exists() {
        return Ok(());
    }
    let message = format!(
        "this host has joined already, as root: {}. `sudo grayfin-agent join` says how it stands. \
         Nothing was changed",
        root_config.display()
    );
    Err(CliError { exit: 1, code: None, message })
}

/// Explains the limitations of running without root, and asks for confirmation.
fn confirm_non_root(is_root: bool, prompter: &mut impl Prompter) -> Result<(), CliError> {
    if is_root {
        return Ok(());
    }
    prompter.print(REDUCED);
    if prompter.is_interactive() && !confirm_default_no(prompter, "Continue without root?")? {
        let message = "nothing was changed: `sudo grayfin-agent join` does it as root".to_owned();
        return Err(CliError { exit: 1, code: None, message });
    }
    Ok(())
}

/// The limitations of an account other than root.
const REDUCED: &str = "This is not root: the host agent will run as your account. It then cannot \
                       stop and start nodes that systemd or another account runs, cannot give \
                       files in backups their owners, and cannot raise the limits of nodes that \
                       it starts. There is no service either: you start it yourself.";

/// Renders the configuration, and parses it as the host agent will.
fn build_join_plan(
    args: &JoinArgs,
    dirs: &AgentDirs,
    host: &HostId,
    coordinators: &[String],
    installations: Vec<SelectedInstallation>,
) -> Result<JoinPlan, CliError> {
    let storage = Storage {
        packages: absolute_path(args.package_dir.as_deref())?,
        backups: absolute_path(args.backup_dir.as_deref())?,
        database_ca: absolute_path(args.database_ca.as_deref())?,
    };
    let text = files::render_config(dirs, host, coordinators, &installations, &storage);
    let settings = AgentConfig::parse(&dirs.config, &text);
    let settings = settings.map_err(|e| CliError::usage(Some(e.code()), error_chain(&e)))?;
    Ok(JoinPlan { settings, text, installations, known_clusters: Vec::new() })
}

/// The addresses of this host's nodes, as in `cluster.nodes`.
fn local_addresses(installations: &[SelectedInstallation]) -> BTreeSet<String> {
    let local_nodes = installations.iter().flat_map(|it| &it.discovered.local_nodes);
    local_nodes.map(|node| node.address.clone()).collect()
}

fn machine_name() -> String {
    let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    if name == "(none)" { String::new() } else { name }
}

/// A hash that distinguishes this machine from its clones and reveals nothing else; empty if there
/// is no machine id.
fn machine_id(paths: &[&str]) -> String {
    let read = |path: &&str| {
        let text = fs::read_to_string(Path::new(path)).ok()?;
        let id = text.trim();
        // `uninitialized`, in an image that has not booted yet.
        (id.len() >= 32)
            .then(|| grayfin_proto::net::joining::hash_secret(format!("grayfin {id}").as_bytes()))
    };
    paths.iter().find_map(read).unwrap_or_default()
}

/// Other machines of the clusters, which have not joined.
fn unjoined_hosts(
    installations: &[SelectedInstallation],
    clusters: &[KnownCluster],
) -> BTreeSet<String> {
    let has_joined = |cluster: &str, address: &str| {
        let entry = clusters.iter().find(|it| it.name == cluster);
        entry.is_some_and(|it| it.joined.iter().any(|member| member == address))
    };
    let addresses = installations.iter().flat_map(|installation| {
        let cluster = installation.cluster.as_str();
        installation
            .discovered
            .peer_addresses()
            .into_iter()
            .filter(move |address| !has_joined(cluster, address))
    });
    addresses.map(str::to_owned).collect()
}

fn refusal_error(code: &str, why: String) -> CliError {
    let code = Code::from_text(code).unwrap_or(Code::JoinRefused);
    CliError { exit: 1, code: Some(code), message: why }
}

/// A host agent that was just started is connected within a second or two.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

/// The timeout for probing what the nodes need to restart: it may have to wait for a hung volume.
const LOOKED_WITHIN: Duration = Duration::from_secs(30);

/// The polling interval.
const PAUSE: Duration = Duration::from_millis(250);

/// The status of this host's agent according to the coordinators.
#[derive(Debug, PartialEq, Eq)]
enum Membership {
    Connected,
    /// It runs and is refused.
    Refused(String),
    Away(String),
}

/// Starts the service, and waits until this host is connected. Without a service the user starts
/// the host agent.
fn start_service(
    dirs: &AgentDirs,
    settings: &AgentConfig,
    runtime: &Runtime,
) -> Result<(), CliError> {
    let Some(service) = dirs.service else { return Ok(()) };
    install_service(service)?;
    // The coordinators remember for some minutes that an earlier certificate was refused.
    let previous = query_membership(settings, runtime);
    service.start().map_err(|e| {
        let message = format!(
            "this host has joined, and its agent could not be started: {}. Once that is fixed: \
             `{}`",
            error_chain(&e),
            service.start_command()
        );
        CliError { exit: 1, code: None, message }
    })?;

    let deadline = Instant::now() + CONNECT_TIMEOUT;
    let why = loop {
        let membership = query_membership(settings, runtime);
        let is_new_refusal = matches!(membership, Membership::Refused(_)) && membership != previous;
        let should_give_up = || is_new_refusal || Instant::now() >= deadline;
        match membership {
            Membership::Connected => return Ok(()),
            Membership::Refused(why) if should_give_up() => break why,
            Membership::Away(why) if should_give_up() => {
                break format!("{why}; {} says more", service.log_location());
            }
            Membership::Refused(_) | Membership::Away(_) => {
                runtime.block_on(async { tokio::time::sleep(PAUSE).await });
            }
        }
    };
    let message = format!("this host has joined, and its agent does not get through: {why}");
    Err(CliError { exit: 1, code: Some(Code::Unreachable), message })
}

/// Installs the service, unless it exists. Returns whether it was installed.
fn install_service(service: Service) -> Result<bool, CliError> {
    let install_error = |why: String| {
        let message = format!(
            "this host has joined, and its service could not be made: {why}. Once that is fixed, \
             type `sudo grayfin-agent join` again"
        );
        CliError { exit: 1, code: None, message }
    };

    let previous_unit = service.unit_file();
    let program = env::current_exe().map_err(|e| install_error(e.to_string()))?;
    service.install(&program).map_err(|e| install_error(error_chain(&e)))?;
    Ok(service.unit_file() != previous_unit)
}

/// Restarts a service that was stopped for an operation that then failed. If it stays down, that is
/// added to the error.
pub(crate) fn restart_after_failure(
    stopped_service: Option<Service>,
    mut failure: CliError,
) -> CliError {
    if let Some(service) = stopped_service
        && let Err(error) = service.start()
    {
        failure.message.push_str(&format!(
            ". The host agent was stopped, and could not be started again: {}. Once that is \
             fixed: `{}`",
            error_chain(&error),
            service.start_command()
        ));
    }
    failure
}

/// Queries the coordinators about this host's agent.
fn query_membership(settings: &AgentConfig, runtime: &Runtime) -> Membership {
    Membership::from(greet_leader(settings, runtime))
}

/// Returns the leader's address and its answer, or why there is none.
fn greet_leader(settings: &AgentConfig, runtime: &Runtime) -> Result<(String, Greeting), String> {
    let client = AgentClient::new(settings);
    runtime.block_on(client.find_leader(&settings.coordinators)).map_err(|errors| errors.join("; "))
}

impl From<Result<(String, Greeting), String>> for Membership {
    fn from(response: Result<(String, Greeting), String>) -> Self {
        match response {
            Ok((_, greeting)) if greeting.connected => Self::Connected,
            Ok((_, greeting)) if !greeting.refused.is_empty() => Self::Refused(greeting.refused),
            Ok((leader, _)) => Self::Away(format!("it is not connected to `{leader}`")),
            Err(why) => Self::Away(why),
        }
    }
}

/// The same as [`query_membership`], but fails on a copy of the host: the answer would be about its
/// original.
fn query_own_membership(settings: &AgentConfig, runtime: &Runtime) -> Result<Membership, CliError> {
    let response = greet_leader(settings, runtime);
    if let Ok((_, greeting)) = &response {
        copies::ensure_original(settings, greeting)?;
    }
    Ok(response.into())
}

/// Reports the status of a host that has joined. Changes nothing, except that it installs the
/// service if an earlier `join` exited before it could.
fn report_status(dirs: &AgentDirs) -> Result<(), CliError> {
    let settings = load_config(&dirs.config)?;
    let host = &settings.host;
    let config = dirs.config.display();
    print(|out| writeln!(out, "This host has joined as `{host}`: {config}"))?;
    settings.tls.check().map_err(|e| cert_mismatch(&settings.file, &e))?;

    let mut change_note = "Nothing was changed";
    let why = match query_own_membership(&settings, &crate::terminal::command_runtime()?)? {
        Membership::Connected => {
            return print(|out| writeln!(out, "Its agent is connected. Nothing was changed."));
        }
        Membership::Refused(why) => format!("its agent is refused: {why}"),
        Membership::Away(why) => match dirs.service {
            Some(service) if !service.is_active() => {
                if install_service(service)? {
                    change_note = "Its service was missing, and was made";
                }
                format!(
                    "its agent does not run: `{}`. If it does not stay up, {} says why",
                    service.start_command(),
                    service.log_location()
                )
            }
            Some(_) => why,
            None => format!("{why}; its agent is started with: {}", dirs.run_command_line()),
        },
    };
    Err(CliError { exit: 1, code: None, message: format!("{why}. {change_note}") })
}

/// Prints the result of the join, and the next steps.
fn print_summary(
    out: &mut impl Write,
    dirs: &AgentDirs,
    plan: &JoinPlan,
    known_clusters: &[KnownCluster],
    coordinator: Option<&str>,
) -> io::Result<()> {
    let settings = &plan.settings;
    let clusters: Vec<String> =
        plan.installations.iter().map(|it| format!("`{}`", it.cluster)).collect();
    writeln!(
        out,
        "`{}` has joined, with {}. Nothing was restarted.",
        settings.host,
        clusters.join(", ")
    )?;
    for installation in &settings.installations {
        writeln!(
            out,
            "Backups of `{}` go to {}",
            installation.cluster,
            installation.backup_dir.display()
        )?;
        if let Some(note) = files::backup_space_hint(dirs, installation) {
            writeln!(out, "  ({note})")?;
        }
    }

    if dirs.service.is_none() {
        writeln!(
            out,
            "\nNo service was made. Start the host agent, now and at each boot:\n\n    {}",
            dirs.run_command_line()
        )?;
    }
    for installation in &plan.installations {
        if let Some(warning) =
            crate::host::config_files::single_controller_warning(&installation.discovered.nodes)
        {
            writeln!(out, "\n`{}`: {warning}.", installation.cluster)?;
        }
    }

    let missing_hosts = unjoined_hosts(&plan.installations, known_clusters);
    if !plan.installations.iter().all(|it| it.discovered.knows_all_nodes()) {
        writeln!(
            out,
            "\nLet every other server of the cluster join too. `grayfin preflight --to VERSION` \
             names the nodes that still lack a host agent."
        )?;
    } else if !missing_hosts.is_empty() {
        print_join_instructions(out, settings, &missing_hosts, coordinator)?;
    } else if !plan.installations.is_empty() {
        writeln!(out, "Next, where you use `grayfin`:\n    grayfin package add FILE")?;
    }
    Ok(())
}

/// Prints what to type on the hosts that have not joined yet.
fn print_join_instructions(
    out: &mut impl Write,
    settings: &AgentConfig,
    missing_hosts: &BTreeSet<String>,
    coordinator: Option<&str>,
) -> io::Result<()> {
    let host_addresses: Vec<&str> = missing_hosts.iter().map(String::as_str).collect();
    let configured = settings.coordinators.iter().map(String::as_str);
    let coordinators: Vec<&str> = coordinator.into_iter().chain(configured).collect();
    // A user who joins on the coordinator's machine may have typed `localhost`.
    let non_loopback = coordinators.iter().find(|address| !is_loopback_address(address));
    let address = non_loopback.or_else(|| coordinators.first()).copied().unwrap_or_default();
    writeln!(
        out,
        "Not joined yet: {}. Type there, with a new token:\n    sudo grayfin-agent join {address}",
        host_addresses.join(", ")
    )?;
    Ok(())
}

/// Finds problems that would keep nodes from restarting. The host still joins: nothing is stopped
/// until they are fixed.
fn find_restart_problems(
    settings: &AgentConfig,
    runtime: &Runtime,
) -> Result<Vec<Problem>, CliError> {
    let mut problems = Vec::new();
    for installation in &settings.installations {
        let prober = build_prober(settings, installation)?;
        let probe = async { tokio::time::timeout(LOOKED_WITHIN, prober.restart_problems()).await };
        problems.extend(runtime.block_on(probe).unwrap_or_default());
    }
    Ok(problems)
}

/// Prints what has to be fixed before the first upgrade.
fn print_restart_problems(out: &mut impl Write, problems: &[Problem]) -> io::Result<()> {
    if problems.is_empty() {
        return Ok(());
    }
    writeln!(out, "\nMend this before the first upgrade. Until then nothing is stopped here:\n")?;
    for problem in problems {
        writeln!(out, "    {}: {} ({})", problem.subject, problem.detail, problem.code)?;
    }
    Ok(())
}

/// Whether an address is `localhost` or a loopback address.
fn is_loopback_address(address: &str) -> bool {
    let host = host_of(address);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|it| it.is_loopback())
}

#[cfg(test)]
mod tests;
