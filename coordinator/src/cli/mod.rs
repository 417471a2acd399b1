//! The operator's CLI. Most commands call the coordinators.

mod abort;
mod certificates;
mod client;
mod consents;
mod control;
mod coordinators;
mod examples;
mod fleet;
mod fleet_view;
mod help;
mod joining;
mod lost_state;
mod names;
mod notifications;
pub(crate) mod output;
mod packages;
mod placeholders;
mod plan;
mod repair;
mod rollout;
mod setup;
mod show;
mod status_view;
mod text;
mod turn;
mod watch;
mod ways_out;
mod web;
mod windows;

use std::{ffi::OsString, path::PathBuf, process::ExitCode};

use clap::{CommandFactory, Parser, Subcommand, error::ErrorKind};
use grayfin_proto::cli::command_line::{self, LanguageOption, Shell};
use grayfin_types::RolloutId;

use self::{
    certificates::PkiCommand,
    client::{Client, ConnectionArgs},
    coordinators::CoordinatorCommand,
    joining::TokenCommand,
    lost_state::{HostCommand, LockCommand, StateCommand},
    notifications::NotifyCommand,
    output::{Error, Exit, Output},
    packages::PackageCommand,
    plan::{AssessArgs, PlanArgs},
    rollout::RolloutCommand,
    setup::SetupArgs,
};
use crate::config;

/// Runs the program with its arguments, the program's name first. `commit` is the one that it was
/// built from.
pub fn main(args: impl IntoIterator<Item = OsString>, commit: &str) -> ExitCode {
    let args = join_canary(args);
    let json = args.iter().take_while(|arg| *arg != "--").any(|arg| arg == "--json");
    if let Some((topic, language_option)) = help::parse_topic(&args) {
        if !json {
            language_option.apply();
        }
        return report_outcome(help::run(&topic, Output::new(json, false)), json);
    }

    let args = match placeholders::resolve(args, definition, Output::new(json, false)) {
        Ok(args) => args,
        Err(error) => return report_outcome(Err(error), json),
    };
    let parsed = command_line::with_commit(parser(&args), commit).try_get_matches_from(&args);
    let parsed =
        parsed.and_then(|matches| Ok((clap::FromArgMatches::from_arg_matches(&matches)?, matches)));
    let (cli, matches): (Cli, _) = match parsed {
        Ok(parsed) => parsed,
        Err(error) => return report_clap_error(&improve_clap_error(error, &args), json),
    };

    let output = Output::new(cli.common.json, cli.common.quiet);
    // Documents, logs and what our own scripts read are in English.
    if !output.json && !matches!(cli.command, Command::Serve { .. } | Command::Relied { .. }) {
        cli.language_option.apply();
    }
    warn_of_bare_numbers(&matches, output);
    grayfin_proto::tls::certificate_files::install_provider();
    report_outcome(run(&cli, output), output.json)
}

/// Prints what clap returned instead of a parsed command line.
fn report_clap_error(error: &clap::Error, json: bool) -> ExitCode {
    // Help and version come this way too; they go to stdout and are no error.
    let exit = if error.use_stderr() { Exit::Usage } else { Exit::Done };
    if json && exit == Exit::Usage {
        return report_outcome(Err(to_usage_error(error)), json);
    }
    drop(error.print());
    exit.into()
}

/// Warns of every duration without a unit, in whichever option it was given.
fn warn_of_bare_numbers(matches: &clap::ArgMatches, output: Output) {
    let durations = matches.ids().filter_map(|id| {
        matches.try_get_one::<grayfin_proto::cli::input::Duration>(id.as_str()).ok()?
    });
    durations.filter_map(|it| it.warning()).for_each(|text| output.print_warning(&text));
    if let Some((_, inner)) = matches.subcommand() {
        warn_of_bare_numbers(inner, output);
    }
}

/// Returns the definition of the command line.
pub fn definition() -> clap::Command {
    examples::with_examples(help::groups::group_flags(Cli::command()))
}

/// The definition for these arguments. The overview takes a moment to draw, and only a line without
/// a command shows it.
fn parser(args: &[OsString]) -> clap::Command {
    let root = definition();
    if args.iter().skip(1).any(|arg| root.find_subcommand(arg).is_some()) {
        return root;
    }
    let overview = help::groups::overview(&root, args.iter().any(|arg| arg == "help"));
    root.override_help(overview)
}

/// Parses arguments as [`main`] does, and runs nothing.
pub fn check_syntax(args: impl IntoIterator<Item = OsString>) -> Result<(), clap::Error> {
    let args = join_canary(args);
    if help::parse_topic(&args).is_some_and(|(topic, _)| help::has_page(&topic)) {
        return Ok(());
    }
    Cli::try_parse_from(args).map(drop)
}

/// Prints the error, if any, and returns the exit code.
fn report_outcome(outcome: Result<Exit, Error>, json: bool) -> ExitCode {
    let exit = outcome.unwrap_or_else(|error| {
        if error.exit != Exit::BrokenPipe {
            output::print_error(&error, json);
        }
        error.exit
    });
    exit.into()
}

/// Commands of the host agent's binary.
const OF_AGENT: [&str; 6] = ["backup", "canary", "check-config", "doctor", "join", "leave"];

/// What other tools call a command, and ours.
const SYNONYMS: [(&str, &str); 6] = [
    ("upgrade", "rollout start"),
    ("update", "rollout start"),
    ("history", "rollout list"),
    ("cancel", "rollout abort"),
    ("rollback", "help rollback"),
    ("nodes", "hosts"),
];

/// Suggests the command that a user who types an unknown one probably means.
fn suggest_command(verb: &str) -> Option<String> {
    if let Some((_, ours)) = SYNONYMS.iter().find(|(theirs, _)| *theirs == verb) {
        return Some((*ours).to_owned());
    }
    let root = Cli::command();
    let rollout_command = root.find_subcommand("rollout").and_then(|it| it.find_subcommand(verb));
    if rollout_command.is_some() {
        return Some(format!("rollout {verb}"));
    }
    OF_AGENT.contains(&verb).then(|| format!("grayfin-agent {verb}"))
}

/// Improves clap's errors. For a missing command clap lists all, including those for developers. It
/// also does not know that `pause` means `rollout pause`, that `join` is a command of
/// `grayfin-agent`, or that chat clients turn two hyphens into one long dash.
fn improve_clap_error(mut error: clap::Error, args: &[OsString]) -> clap::Error {
    use clap::error::{ContextKind, ContextValue};
    let invalid = error.get(ContextKind::InvalidSubcommand).cloned();
    if let Some(ContextValue::String(verb)) = invalid
        && let Some(suggestion) = suggest_command(&verb)
    {
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(vec![suggestion]));
    }

    let valid = error.get(ContextKind::ValidSubcommand).cloned();
    if let Some(ContextValue::Strings(mut verbs)) = valid {
        verbs.retain(|verb| !["fail-points", "relied"].contains(&verb.as_str()));
        error.insert(ContextKind::ValidSubcommand, ContextValue::Strings(verbs));
    }

    // Point out lookalikes of ASCII characters only in arguments that are otherwise ASCII. A reason
    // in Chinese has such characters legitimately.
    let arguments = args.iter().filter_map(|arg| arg.to_str());
    let lookalike_tip = arguments
        .filter(|arg| grayfin_types::text::replace_lookalikes(arg).is_ascii())
        .find_map(grayfin_types::text::lookalike_hint);
    if let Some(tip) = lookalike_tip.filter(|_| error.use_stderr()) {
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

/// Converts a clap error for JSON output: what is wrong, and the suggestions. The rest is only for
/// people.
fn to_usage_error(clap_error: &clap::Error) -> Error {
    if clap_error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand {
        return Error::usage("a command is missing").hint("`--help` lists the commands");
    }

    let text = clap_error.to_string();
    let parts =
        text.split("\n\n").map(|part| part.split_whitespace().collect::<Vec<_>>().join(" "));
    let parts: Vec<String> = parts.take_while(|part| !part.starts_with("Usage:")).collect();
    let message = parts.first().map(String::as_str).unwrap_or_default();
    let error = Error::usage(message.strip_prefix("error: ").unwrap_or(message));
    let tips = parts.iter().filter_map(|part| part.strip_prefix("tip: "));
    tips.fold(error, |error, tip| error.hint(tip))
}

fn run(cli: &Cli, output: Output) -> Result<Exit, Error> {
    match &cli.command {
        Command::Setup(args) => setup::run(args, output),
        Command::Pki(pki) => certificates::run(pki, output),
        Command::State(verb) => lost_state::run(&cli.common, verb, output),
        Command::Coordinator(CoordinatorCommand::ForceRecover(recover)) => {
            lost_state::force_recover(&cli.common, recover, output)
        }
        Command::FailPoints => output
            .print_result(&(crate::raft::fail_points().join("\n") + "\n"))
            .map(|()| Exit::Done),
        Command::Generate { share } => command_line::write_manual(&definition(), share)
            .map(|()| Exit::Done)
            .map_err(|e| Error::usage(format!("write below `{}`: {e}", share.display()))),
        Command::Completion { shell } => {
            let script = command_line::completion_script(&definition(), *shell);
            let result = if output.json {
                output.print_json(&serde_json::json!({ "script": script }))
            } else {
                output.print_raw(&script)
            };
            result.map(|()| Exit::Done)
        }
        Command::Relied { config } => setup::print_dependents(config, output),
        Command::Serve { config } => run_coordinator(config),
        Command::Assess(args @ AssessArgs { from: Some(from), .. }) => {
            args.run_offline(from, output)
        }
        Command::Assess(_)
        | Command::Preflight { .. }
        | Command::Plan { .. }
        | Command::Rollout(_)
        | Command::Turn(_)
        | Command::Hosts
        | Command::Host(_)
        | Command::Lock(_)
        | Command::Explain { .. }
        | Command::Package(_)
        | Command::Fleet(_)
        | Command::Freeze(_)
        | Command::Window(_)
        | Command::Notify(_)
        | Command::Web(_)
        | Command::Coordinator(_)
        | Command::Coordinators
        | Command::Token(_) => connect_and_run(cli, output),
    }
}

/// `serve`: runs a coordinator until it stops.
fn run_coordinator(config: &std::path::Path) -> Result<Exit, Error> {
    grayfin_proto::util::logging::init_logging();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .on_thread_park(crate::driver::coalesce_wakeups)
        .build();
    runtime
        .map_err(|e| runtime_error(&e))?
        .block_on(crate::serve::run(config))
        .map(|()| Exit::Done)
        .map_err(|e| serve_error(&e))
}

/// Sets up a client and a runtime, and runs a command that talks to the coordinators.
fn connect_and_run(cli: &Cli, output: Output) -> Result<Exit, Error> {
    let client = Client::new(&cli.common).map_err(|error| {
        if matches!(cli.command, Command::Assess(_)) {
            error.hint("with `--from VERSION`, it needs no set-up")
        } else {
            error
        }
    })?;
    if let Some(warning) = client.expiry_warning() {
        output.print_note(&warning);
    }

    let runtime = build_runtime()?;
    let result: Result<Exit, Error> = runtime.block_on(async {
        let exit = run_remote(&client, cli, output).await?;
        client.refresh_revocations().await;
        Ok(exit)
    });
    // Do not wait for the runtime's threads: a silent DNS server can block one for half a
    // minute.
    runtime.shutdown_background();
    result
}

/// Builds the runtime of a command that waits for responses.
fn build_runtime() -> Result<tokio::runtime::Runtime, Error> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|e| runtime_error(&e))
}

async fn run_remote(client: &Client, cli: &Cli, output: Output) -> Result<Exit, Error> {
    match &cli.command {
        Command::Assess(args) => plan::run(client, args, output).await,
        Command::Preflight { plan: args, verbose } => {
            plan::preflight(client, args, *verbose, output).await
        }
        Command::Plan { plan: args, verbose } => plan::plan(client, args, *verbose, output).await,
        Command::Rollout(verb) => rollout::run(client, verb, cli.language_option, output).await,
        Command::Turn(args) => turn::run(client, args, output).await,
        Command::Hosts => show::hosts(client, output).await,
        Command::Lock(LockCommand::Show { cluster }) => {
            show::locks(client, cluster.as_ref(), output).await
        }
        Command::Lock(LockCommand::Break { cluster, token, confirmation }) => {
            lost_state::break_lock(client, cluster, *token, confirmation, output).await
        }
        Command::Host(HostCommand::DeclareDead(dead)) => {
            lost_state::declare_dead(client, dead, output).await
        }
        Command::Host(HostCommand::Readmit { place, confirmation }) => {
            lost_state::readmit(client, place, confirmation, output).await
        }
        Command::Host(HostCommand::Acknowledge(args)) => {
            lost_state::acknowledge(client, args, output).await
        }
        Command::Host(HostCommand::Mute { place, reason }) => {
            lost_state::mute(client, place, reason, output).await
        }
        Command::Host(HostCommand::Remove { host, reason }) => {
            joining::remove_host(client, host, reason, output).await
        }
        Command::Token(verb) => joining::run(client, verb, output).await,
        Command::Explain { id } => show::explain(client, id.as_ref(), output).await,
        Command::Package(verb) => packages::run(client, verb, output).await,
        Command::Fleet(verb) => fleet::run(client, verb, output).await,
        Command::Freeze(verb) => windows::freeze(client, verb, output).await,
        Command::Window(verb) => windows::window(client, verb, output).await,
        Command::Notify(NotifyCommand::Test) => notifications::test(client, output).await,
        Command::Web(web::WebCommand::Login) => web::login(client, output).await,
        Command::Coordinators => coordinators::list(client, output).await,
        Command::Coordinator(verb) => coordinators::run(client, verb, output).await,
        Command::Setup(_)
        | Command::Pki(_)
        | Command::State(_)
        | Command::Serve { .. }
        | Command::FailPoints
        | Command::Completion { .. }
        | Command::Relied { .. }
        | Command::Generate { .. } => Err(Error::usage("this command talks to no coordinator")),
    }
}

fn runtime_error(error: &std::io::Error) -> Error {
    Error::from_chain(Exit::Internal, error).cause("start the runtime")
}

fn serve_error(error: &crate::serve::Error) -> Error {
    use crate::{raft::Error as StoreError, serve::Error as ServeError};
    let exit = match error {
        ServeError::Config(_) | ServeError::Tls(_) | ServeError::CertMismatch(_) => Exit::Usage,
        ServeError::Store(_) | ServeError::Listen { .. } | ServeError::System { .. } => {
            Exit::Refused
        }
        ServeError::Removed { .. } => Exit::Removed,
        ServeError::Fatal(_) | ServeError::Serve(_) => Exit::Internal,
    };

    let cli_error = Error::from_chain(exit, error);
    if let ServeError::Store(StoreError::Folder { folder, source }) = error
        && let Some(remedy) = config::read_only_remedy(folder, source)
    {
        return cli_error.hint(remedy);
    }
    cli_error
}

/// Rolling upgrades of DolphinDB clusters, one host at a time, while they are being written to.
#[derive(Debug, Parser)]
#[command(
    name = "grayfin",
    version,
    after_help = "`grayfin help GF0303` explains a code, `grayfin help soak` a term, and `grayfin help troubleshooting` prints a page of the manual. `grayfin help` lists the pages.\n\nExit codes: 0 done; 1 refused or failed, and you can fix it; 2 bad command line or configuration; 3 it waits, nothing is wrong; 4 this coordinator was removed from its group; 5 the rollout halted and needs you; 70 a fault in Grayfin; 130 you pressed CTRL-C; 141 the output was closed before the result was known."
)]
struct Cli {
    #[command(flatten)]
    common: ConnectionArgs,
    #[command(flatten)]
    language_option: LanguageOption,
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the known problems of a version that concern this cluster; changes nothing
    #[command(after_help = "Exit codes: 0 nothing must be fixed first; 1 something must be fixed \
                            first; 3 some facts are unknown.")]
    Assess(AssessArgs),
    /// Check whether a rollout could start now; changes nothing
    Preflight {
        #[command(flatten)]
        plan: PlanArgs,
        /// Also list the checks that pass
        #[arg(long)]
        verbose: bool,
    },
    /// Show what a rollout would do, host by host; changes nothing
    Plan {
        #[command(flatten)]
        plan: PlanArgs,
        /// Show more: every directory that is backed up, checksums, defaults
        #[arg(long)]
        verbose: bool,
    },
    /// Start, watch, pause and end rollouts
    #[command(subcommand)]
    Rollout(RolloutCommand),
    /// Run a command on this machine that takes a host down, when the cluster can spare the host
    #[command(after_help = "Exit codes: that of the command; if it did not run, 3 after \
                            `--wait`, else 1.")]
    Turn(turn::TurnArgs),
    /// List hosts, their host agents and nodes
    Hosts,
    /// Acknowledge or mute a failed host; readmit one whose agent is read-only; declare one dead;
    /// remove one
    #[command(subcommand)]
    Host(HostCommand),
    /// Show which host is locked, or break the lock
    #[command(subcommand)]
    Lock(LockCommand),
    /// Say why a rollout waits, which host is next, and whether you can roll back
    Explain {
        /// The rollout; the newest if none is named
        id: Option<RolloutId>,
    },
    /// Add DolphinDB packages; every host fetches them automatically
    #[command(subcommand)]
    Package(PackageCommand),
    /// Upgrade many clusters, in waves and within their maintenance windows
    #[command(subcommand)]
    Fleet(fleet::FleetCommand),
    /// Forbid upgrades for some days, such as the end of the year
    #[command(subcommand)]
    Freeze(windows::FreezeCommand),
    /// Show when hosts may be stopped
    #[command(subcommand)]
    Window(windows::WindowCommand),
    /// Test the notifications that Grayfin sends
    #[command(subcommand)]
    Notify(NotifyCommand),
    /// Open the web UI in a browser
    #[command(subcommand)]
    Web(web::WebCommand),
    /// List the coordinators and who leads
    Coordinators,
    /// Show, add and remove coordinators
    #[command(subcommand)]
    Coordinator(CoordinatorCommand),
    /// Back up or restore a coordinator, on its own machine
    #[command(subcommand)]
    State(StateCommand),
    /// Set up a coordinator on this machine, and your credentials for it. Run again, it repairs
    /// service and credentials
    Setup(SetupArgs),
    /// Make, list and revoke join tokens; a server needs one to join
    #[command(subcommand)]
    Token(TokenCommand),
    /// Make your own CA and certificates
    #[command(subcommand)]
    Pki(PkiCommand),
    /// Run a coordinator
    Serve {
        /// The configuration file
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
    /// Print the completion script for a shell; the packages install those of bash, zsh and fish
    Completion {
        /// The shell
        shell: Shell,
    },
    /// List the fail points of this build
    #[command(hide = true)]
    FailPoints,
    /// Say who needs the coordinator of this server; the script that removes Grayfin asks it
    #[command(hide = true)]
    Relied {
        /// The coordinator's configuration file
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
    /// Write manual pages and completions below a `share` directory, such as `/usr/local/share`
    #[command(hide = true)]
    Generate {
        /// The directory
        share: PathBuf,
    },
}

/// Joins `--canary table DB.TABLE` into one value, so that no value swallows the cluster's name.
fn join_canary(args: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    let mut joined: Vec<OsString> = Vec::new();
    for arg in args {
        let is_table_name = match joined.as_slice() {
            [.., option, value] if option == "--canary" && value == "table" => true,
            [.., option] => option == "--canary=table",
            [] => false,
        };
        if is_table_name && let Some(last) = joined.last_mut() {
            last.push(":");
            last.push(arg);
        } else {
            joined.push(arg);
        }
    }
    joined
}

#[cfg(test)]
mod tests;
