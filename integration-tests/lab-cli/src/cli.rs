//! The command line of `lab`.

use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use clap::{Parser, Subcommand};
use standin::faults::Kind;

use crate::trial::Trial;
use lab_harness::chaos;
use lab_harness::ddb;
use lab_harness::demo;
use lab_harness::hostns;
use lab_harness::lab::{Lab, Status, Target};
use lab_harness::runner;
use lab_harness::topology::Options;

/// A cluster of the stand-in database on this machine, with Grayfin's host agents and coordinators.
///
/// The database is a test double, not DolphinDB, unless `--server` names the vendor's package.
#[derive(Debug, Parser)]
#[command(name = "lab")]
struct Arguments {
    #[command(subcommand)]
    verb: LabCommand,
}

/// Which lab.
#[derive(Debug, clap::Args)]
struct DirArgs {
    /// The lab's directory.
    #[arg(long)]
    dir: PathBuf,
}

#[derive(Debug, Subcommand)]
enum LabCommand {
    /// Bring a lab up; it is left running.
    Up {
        #[command(flatten)]
        folder: DirArgs,
        #[command(flatten)]
        options: Box<Options>,
    },
    /// Print shell exports: what `grayfin` needs, and where the database is.
    Env {
        #[command(flatten)]
        folder: DirArgs,
    },
    /// Open a shell on a host, or run a command there: with `up --no-grayfin` it is a server on which
    /// Grayfin can be set up.
    On {
        #[command(flatten)]
        folder: DirArgs,
        /// The host's number, from 1.
        host: u8,
        /// The command.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        argv: Vec<String>,
    },
    /// Show what runs.
    Status {
        #[command(flatten)]
        folder: DirArgs,
        /// One JSON document.
        #[arg(long)]
        json: bool,
    },
    /// Kill (SIGKILL) coordinator:N, agent:N, node:ALIAS or host:N (a power loss).
    Kill {
        #[command(flatten)]
        folder: DirArgs,
        /// What is killed.
        target: Target,
    },
    /// Start again coordinator:N, agent:N, node:ALIAS or host:N.
    Restart {
        #[command(flatten)]
        folder: DirArgs,
        /// What is started again.
        target: Target,
        /// Replace a coordinator or host agent by that of the build in this directory: it is told to end
        /// (SIGTERM) first.
        #[arg(long, value_name = "DIR")]
        build: Option<PathBuf>,
    },
    /// Make a node of the database misbehave; without a kind, list what it does wrong.
    Fault {
        #[command(flatten)]
        folder: DirArgs,
        /// The node's alias.
        node: String,
        /// What goes wrong, such as `slow_stop`; see the list in the error for a wrong one.
        kind: Option<Kind>,
        /// The fault's argument, such as milliseconds.
        #[arg(default_value = "")]
        argument: String,
        /// Let it behave again.
        #[arg(long, requires = "kind")]
        clear: bool,
    },
    /// Upgrade a cluster and check the result; with `--server`, try Grayfin on the vendor's own server.
    Demo {
        #[command(flatten)]
        arguments: demo::Arguments,
    },
    /// Say which of our beliefs about DolphinDB the file of such a trial contradicts.
    Replay {
        /// The file.
        file: PathBuf,
        /// Print what it has seen instead, as `beliefs.txt` has it.
        #[arg(long)]
        as_beliefs: bool,
    },
    /// Run the labs that `cargo test` leaves out, or a part of them.
    Suite {
        #[command(flatten)]
        arguments: runner::Arguments,
    },
    /// Roll out under faults of all kinds, in labs of its own with three coordinators.
    Chaos {
        #[command(flatten)]
        arguments: chaos::Arguments,
        /// Directory for the labs; a temporary one if not given.
        #[arg(long, value_name = "DIR")]
        dir: Option<PathBuf>,
    },
    /// Take the lab down; nothing of it is left.
    Down {
        #[command(flatten)]
        folder: DirArgs,
        /// Keep the files.
        #[arg(long)]
        keep_files: bool,
    },
    /// The first process of a machine.
    #[command(hide = true)]
    HostInit,
    /// Starts a program in a session of its own.
    #[command(hide = true)]
    HostOuter {
        /// Program and arguments.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, required = true)]
        argv: Vec<String>,
    },
}

/// Runs the command line; the exit code is 0, 1 for a failure, or 2 for a command line that cannot be
/// understood.
pub fn main() -> ExitCode {
    let outcome = match Arguments::parse().verb {
        LabCommand::Demo { arguments } if arguments.vendor.packages().is_some() => {
            arguments.wish.apply();
            return demo::run_to_end(crate::trial::run(&arguments));
        }
        LabCommand::Demo { arguments } => return demo::main(&arguments),
        LabCommand::Replay { file, as_beliefs } => Trial::read(&file)
            .and_then(|trial| print(&if as_beliefs { trial.as_beliefs() } else { trial.replay() })),
        LabCommand::HostInit => hostns::run_init(),
        LabCommand::HostOuter { argv } => Err(hostns::exec_in_new_session(&argv)),
        verb @ (LabCommand::Up { .. }
        | LabCommand::Env { .. }
        | LabCommand::On { .. }
        | LabCommand::Status { .. }
        | LabCommand::Kill { .. }
        | LabCommand::Restart { .. }
        | LabCommand::Fault { .. }
        | LabCommand::Suite { .. }
        | LabCommand::Chaos { .. }
        | LabCommand::Down { .. }) => run_in_runtime(verb),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // With a standard error that cannot be written there is nobody to tell.
            writeln!(std::io::stderr(), "error: {error:#}").ok();
            ExitCode::FAILURE
        }
    }
}

fn run_in_runtime(verb: LabCommand) -> anyhow::Result<()> {
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .with_target(false)
        .with_ansi(false)
        .without_time()
        .init();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let outcome = runtime.block_on(async {
        tokio::select! {
            outcome = run(verb) => outcome,
            () = shutdown_signal() => Err(anyhow::anyhow!("interrupted")),
        }
    });
    // A nested build may still be running in the background; it is not waited for.
    runtime.shutdown_background();
    outcome
}

/// Completes on Ctrl-C, SIGTERM or a closed terminal.
pub async fn shutdown_signal() {
    use tokio::signal::unix::{SignalKind, signal};
    let wait_for = |kind| async move {
        match signal(kind) {
            Ok(mut signal) => {
                signal.recv().await;
            }
            Err(_) => std::future::pending().await,
        }
    };
    tokio::select! {
        () = wait_for(SignalKind::interrupt()) => {}
        () = wait_for(SignalKind::terminate()) => {}
        () = wait_for(SignalKind::hangup()) => {}
    }
}

async fn run(verb: LabCommand) -> anyhow::Result<()> {
    match verb {
        LabCommand::Up { folder, options } => {
            let lab = Lab::up(&folder.dir, &options).await?;
            if options.no_grayfin && lab.fresh_unsupported_reason().is_none() {
                lab.add_binaries().await?;
                lab.make_fresh().await?;
            }
            let words = summary(&lab);
            lab.leave_running().await?;
            print(&words)
        }
        LabCommand::Env { folder } => print(&exports(&Lab::open(&folder.dir)?)),
        LabCommand::On { folder, host, argv } => {
            let lab = Lab::open(&folder.dir)?;
            let mut command = lab.terminal_command(lab.host(host)?, &argv)?;
            // It has the terminal until it ends.
            Err(anyhow::Error::new(command.exec()).context("run `nsenter`"))
        }
        LabCommand::Status { folder, json } => {
            let status = Lab::open(&folder.dir)?.status().await?;
            if json {
                print(&format!("{}\n", serde_json::to_string(&status)?))
            } else {
                print(&status_table(&status))
            }
        }
        LabCommand::Kill { folder, target } => {
            let lab = Lab::open(&folder.dir)?;
            let _lock = lab.lock()?;
            lab.kill(&target).await
        }
        LabCommand::Restart { folder, target, build } => {
            let lab = Lab::open(&folder.dir)?;
            let _lock = lab.lock()?;
            match build {
                Some(build) => lab.replace(&target, &build).await,
                None => lab.restart(&target).await,
            }
        }
        LabCommand::Suite { arguments } => runner::run(&arguments).await,
        LabCommand::Chaos { arguments, dir } => {
            let temporary = lab_harness::lab::temp_lab_dir("grayfin-chaos-")?;
            let folder = dir.unwrap_or_else(|| temporary.path().to_owned());
            let outcome = chaos::run(&arguments, &folder).await;
            if outcome.is_err() {
                let _kept = temporary.keep();
            }
            outcome
        }
        LabCommand::Fault { folder, node, kind, argument, clear } => {
            let lab = Lab::open(&folder.dir)?;
            match kind {
                None => {
                    let mut text = String::new();
                    for (kind, argument) in lab.faults(&node)?.list()? {
                        text.push_str(&format!("{} {argument}\n", kind.name()));
                    }
                    print(&text)
                }
                Some(kind) if clear => lab.clear_fault(&node, kind),
                Some(kind) => lab.inject_fault(&node, kind, &argument),
            }
        }
        LabCommand::Down { folder, keep_files } => {
            let lab = Lab::open(&folder.dir)?;
            if keep_files {
                let kept = lab.down_keeping_files()?;
                print(&format!("the files are kept in {}\n", kept.display()))
            } else {
                lab.down()
            }
        }
        LabCommand::Demo { .. }
        | LabCommand::Replay { .. }
        | LabCommand::HostInit
        | LabCommand::HostOuter { .. } => Ok(()),
    }
}

fn print(text: &str) -> anyhow::Result<()> {
    std::io::stdout().write_all(text.as_bytes()).context("write to standard output")
}

fn summary(lab: &Lab) -> String {
    let topology = lab.topology();
    let folder = lab.paths().root().display();
    let first = topology.hosts.first().filter(|host| lab.private_root(&host.name).is_dir());
    let fresh = first.map(|host| {
        format!(
            "Grayfin is not set up. `lab on --dir {folder} 1` is a shell on `{}`; type there:\n\
             grayfin setup --address {}:7430\n",
            host.name, host.address
        )
    });
    let fresh = fresh.unwrap_or_default();
    let package = lab.options().vendor.server.as_deref();
    let database =
        package.map_or_else(|| "a stand-in, not DolphinDB".to_owned(), lab_harness::vendor::name);
    let range = topology.range;
    let range = if lab.options().netns {
        format!("{}/24", range.net_address(0))
    } else {
        range.to_string()
    };
    format!(
        "{} hosts, {} nodes, {} coordinator(s) on {}; {}\n\
         The database is {database}.\n\
         eval \"$(lab env --dir {folder})\" sets a shell up; lab down --dir {folder} ends it.\n{fresh}",
        topology.hosts.len(),
        topology.nodes().count(),
        topology.coordinators.len(),
        range,
        lab.isolation().describe(),
    )
}

/// The shell exports of `lab env`.
fn exports(lab: &Lab) -> String {
    use standin::config::Role;
    let cluster = lab.cluster();
    let sites = |role: Role| {
        let sites: Vec<String> = cluster.with_role(role).map(|it| it.site.address()).collect();
        sites.join(" ")
    };
    let mut variables: Vec<(String, String)> = lab.grayfin_environment().into_iter().collect();
    variables.extend(
        [
            ("LAB_DIR", lab.paths().root().display().to_string()),
            ("LAB_CLUSTER", cluster.name.clone()),
            ("LAB_CONTROLLERS", sites(Role::Controller)),
            ("LAB_DATANODES", sites(Role::DataNode)),
            ("LAB_USER", ddb::USER.to_owned()),
            ("LAB_PASSWORD", ddb::PASSWORD.to_owned()),
        ]
        .map(|(name, value)| (name.to_owned(), value)),
    );
    let mut text = String::new();
    for (name, value) in variables {
        text.push_str(&format!("export {name}={}\n", shell_quote(&value)));
    }
    let programs = lab.paths().bin_dir().display().to_string();
    text.push_str(&format!("export PATH={}:\"$PATH\"\n", shell_quote(&programs)));
    text
}

fn shell_quote(word: &str) -> String {
    format!("'{}'", word.replace('\'', "'\\''"))
}

fn status_table(status: &Status) -> String {
    let mut text = format!("{}\n", status.isolation);
    for machine in &status.machines {
        let grayfin = machine.grayfin_pid.map_or_else(|| "-".to_owned(), |pid| pid.to_string());
        let on = if machine.on { "on" } else { "off" };
        text.push_str(&format!("{:<14} {on:<4} grayfin pid {grayfin}\n", machine.name));
    }
    for node in &status.nodes {
        let pid = node.pid.map_or_else(|| "-".to_owned(), |pid| pid.to_string());
        let version = node.version.as_deref().unwrap_or("-");
        let leads = if node.leads { " leads" } else { "" };
        let port = if node.listening { "open" } else { "closed" };
        text.push_str(&format!(
            "{:<12} {:<12} {:<10} {:<20} {port:<7} pid {pid:<8} {version}{leads}\n",
            node.alias,
            node.role.as_str(),
            node.host,
            node.address,
        ));
    }
    text
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_sound_and_its_defaults_are_the_librarys() {
        Arguments::command().debug_assert();
        demo::Arguments::command().debug_assert();
        let parsed = Arguments::try_parse_from(["lab", "up", "--dir", "/x"]).unwrap();
        let LabCommand::Up { options, .. } = parsed.verb else { panic!("not `up`") };
        assert_eq!(*options, Options::default());
    }

    #[test]
    fn values_survive_a_shell() {
        assert_eq!(shell_quote("it's"), "'it'\\''s'");
    }
}
