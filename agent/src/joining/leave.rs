//! `grayfin-agent leave`: takes the host out of Grayfin. DolphinDB stays as it is.

use std::{
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
};

use clap::Args;
use grayfin_proto::{cli::command_line, net::client::error_chain};
use grayfin_types::Code;

use crate::{
    config::{AgentConfig, Installation},
    files::{RealDisk, remove_tree},
    joining::{
        BACKUPS, MADE_BY,
        copies::ensure_original,
        greet_leader,
        request::{self, AgentClient},
        restart_after_failure,
    },
    packages::is_staging_dir_name,
    packages::old_tree_token,
    probe::own_databases,
    terminal::{
        CliError, ConfigArg, Prompter, SERVICE, Terminal, command_runtime, confirm_default_no,
        load_config, print,
    },
};

/// How a host leaves.
#[derive(Debug, Args)]
pub(crate) struct LeaveArgs {
    #[command(flatten)]
    config: ConfigArg,
    /// Leave without telling the coordinators, because none answers or this server is a copy
    #[arg(long)]
    alone: bool,
    /// Leave without asking first
    #[arg(short, long)]
    yes: bool,
}

/// Takes the host out, and removes what `join` created.
pub(crate) fn run(args: &LeaveArgs) -> Result<(), CliError> {
    let file = &args.config.file();
    if !file.exists() {
        return print(|out| {
            writeln!(out, "No host agent is set up here: there is no {}", file.display())
        });
    }

    let settings = load_config(file)?;
    request::ensure_nothing_open(&settings)?;
    let active_service =
        Some(SERVICE).filter(|service| is_default_config(file) && service.is_active());
    if active_service.is_none() {
        request::ensure_not_running(&settings)?;
    }

    if !args.yes {
        confirm_leaving(&settings)?;
    }
    if !args.alone {
        let (_, greeting) = greet_leader(&settings, &command_runtime()?).map_err(unreachable)?;
        ensure_original(&settings, &greeting)?;
    }

    let service_error =
        |e: grayfin_proto::util::service::Error| CliError::internal(error_chain(&e));
    // Stop before the coordinators are notified: otherwise the host agent would reconnect, and be
    // refused.
    if let Some(service) = active_service {
        service.stop().map_err(|e| restart_after_failure(active_service, service_error(e)))?;
    }
    if !args.alone {
        notify_coordinators(&settings)
            .map_err(|refusal| restart_after_failure(active_service, refusal))?;
    }

    if is_default_config(file) {
        // A service that was stopped earlier would start at the next boot, and find no
        // configuration.
        let inactive_service = SERVICE
            .if_supported()
            .filter(|it| active_service.is_none() && it.unit_file().is_some());
        if let Some(service) = inactive_service {
            service.stop().map_err(service_error)?;
        }
        SERVICE.remove().map_err(service_error)?;
    }

    request::ensure_not_running(&settings)?;
    let leftovers = remove_files(&settings)?;
    print(|out| {
        print_departure(out, &settings, args.alone)?;
        print_leftovers(out, &settings, &leftovers, args.alone)
    })
}

/// Fails unless a user is there, and agrees.
fn confirm_leaving(settings: &AgentConfig) -> Result<(), CliError> {
    let mut prompter = Terminal { asks: command_line::is_interactive() };
    if !prompter.is_interactive() {
        let message = "nobody can be asked here: add `--yes` if you mean it".to_owned();
        return Err(CliError::usage(None, message));
    }
    let question = format!("Take `{}` out of Grayfin? DolphinDB continues as it is", settings.host);
    if !confirm_default_no(&mut prompter, &question)? {
        return Err(CliError { exit: 1, code: None, message: "nothing was changed".to_owned() });
    }
    Ok(())
}

fn print_departure(out: &mut impl Write, settings: &AgentConfig, alone: bool) -> io::Result<()> {
    writeln!(out, "`{}` has left. DolphinDB is as it was, and continues.", settings.host)?;
    // With `--alone` this may be a cloned machine whose original stays joined, so do not warn.
    if !alone {
        writeln!(
            out,
            "While DolphinDB lists its nodes, a rollout of its cluster needs a host agent on \
             their machine, under any name."
        )?;
    }
    Ok(())
}

/// Whether this is the service's own configuration file.
fn is_default_config(file: &Path) -> bool {
    file == Path::new(crate::terminal::CONFIG)
}

fn unreachable(why: impl std::fmt::Display) -> CliError {
    let message =
        format!("cannot reach the leading coordinator: {why}. `--alone` leaves without telling it");
    CliError { exit: 1, code: Some(Code::Unreachable), message }
}

fn notify_coordinators(settings: &AgentConfig) -> Result<(), CliError> {
    let runtime = command_runtime()?;
    let (leader, _) = greet_leader(settings, &runtime).map_err(unreachable)?;
    let response = runtime.block_on(AgentClient::new(settings).leave(&leader));
    let response = response.map_err(|error| unreachable(error.why))?;

    // `NoSuchObject` counts as success: the host never connected, or was removed by hand.
    let code = Code::from_text(&response.code);
    if response.accepted || code == Some(Code::NoSuchObject) {
        return Ok(());
    }
    Err(CliError { exit: 1, code, message: response.why })
}

/// Removes the files that are no longer useful, and returns those that the operator may want to
/// keep.
fn remove_files(settings: &AgentConfig) -> Result<Vec<PathBuf>, CliError> {
    let file_error = |e: crate::files::Error| CliError::internal(error_chain(&e));
    for installation in &settings.installations {
        for staging_dir in staged_packages(installation) {
            remove_tree(&RealDisk, &staging_dir).map_err(file_error)?;
        }
    }

    let text = fs::read_to_string(&settings.file).unwrap_or_default();
    if !text.starts_with(MADE_BY) {
        // A hand-written configuration may still be needed.
        let archived_ledger = request::archive_ledger(settings)?;
        return Ok([Some(settings.file.clone()), archived_ledger].into_iter().flatten().collect());
    }

    let tls = &settings.tls;
    let credentials_files = settings.installations.iter().map(|it| &it.credentials_file);
    let secrets = [&tls.ca, &tls.cert, &tls.key].into_iter().chain(credentials_files);
    let secrets: Vec<&PathBuf> = secrets.collect();
    request::remove_ledger(settings)?;
    for file in secrets.iter().copied().chain([&settings.file]) {
        remove_tree(&RealDisk, file).map_err(file_error)?;
    }

    remove_empty_dirs(settings, &secrets);
    Ok(request::archived_ledgers(settings))
}

/// Removes the directories of the secrets, packages and backups, if they are empty.
fn remove_empty_dirs(settings: &AgentConfig, secrets: &[&PathBuf]) {
    // `remove_dir` removes only empty directories, so other people's files stay.
    let folders = secrets.iter().filter_map(|file| file.parent());
    let packages = settings.installations.iter().map(|it| it.package_dir.as_path());
    let backups = settings.installations.iter().map(|it| it.backup_dir.as_path());
    let backup_roots = backups.clone().filter_map(Path::parent).filter(|it| it.ends_with(BACKUPS));
    for folder in folders.chain(packages).chain(backups).chain(backup_roots) {
        fs::remove_dir(folder).ok();
    }
}

/// Unpacked packages next to an installation, which were never used.
fn staged_packages(installation: &Installation) -> Vec<PathBuf> {
    adjacent_entries(installation, |name| {
        name.starts_with('.')
            && is_staging_dir_name(&installation.server_dir, installation.cluster.as_str(), name)
    })
}

/// The old software of an upgrade that did not end, or that an earlier release has made.
fn old_trees(installation: &Installation) -> Vec<PathBuf> {
    adjacent_entries(installation, |name| old_tree_token(&installation.server_dir, name).is_some())
}

fn adjacent_entries(installation: &Installation, matches: impl Fn(&str) -> bool) -> Vec<PathBuf> {
    let search_dirs = [installation.server_dir.parent(), Some(installation.server_dir.as_path())];
    let entries = search_dirs.into_iter().flatten().filter_map(|folder| fs::read_dir(folder).ok());
    let entries =
        entries.flatten().flatten().filter(|it| matches(&it.file_name().to_string_lossy()));
    entries.map(|entry| entry.path()).collect()
}

/// Prints what is left, and who may remove it. `alone` means that the coordinators were not
/// notified.
fn print_leftovers(
    out: &mut impl Write,
    settings: &AgentConfig,
    leftover_files: &[PathBuf],
    alone: bool,
) -> io::Result<()> {
    if alone {
        // Cloned machines use `--alone` too. For them, `host remove` would remove the original.
        writeln!(
            out,
            "The coordinators do not know: `grayfin host remove {0}`. Do not type that if this \
             server is a copy of `{0}`.",
            settings.host
        )?;
    }

    let folders = settings.installations.iter().flat_map(|it| [&it.package_dir, &it.backup_dir]);
    let old_trees = Vec::from_iter(settings.installations.iter().flat_map(|it| old_trees(it)));
    let mut leftovers: Vec<&PathBuf> = leftover_files
        .iter()
        .chain(folders)
        .chain(&old_trees)
        .filter(|path| path.exists())
        .collect();
    leftovers.sort();
    leftovers.dedup();
    if !leftovers.is_empty() {
        writeln!(out, "\nKept, for you to remove when nobody needs it:")?;
        for path in leftovers {
            writeln!(out, "    {}", path.display())?;
        }
    }

    writeln!(
        out,
        "\nOnce the last host of a cluster has left, an administrator may remove in DolphinDB \
         what Grayfin had there:"
    )?;
    // Only the databases of the engines in use were ever created.
    for database in own_databases() {
        writeln!(out, "    if(existsDatabase(\"{database}\")){{ dropDatabase(\"{database}\") }}")?;
    }
    writeln!(out, "    deleteUser(\"NAME\"), for the account that it used")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(folder: &Path, begins: &str) -> AgentConfig {
        let text = format!(
            "{begins}\nhost = \"db1\"\nstate_dir = \"{0}/state\"\ncoordinators = \
             [\"c:1\"]\n[tls]\nca = \"{0}/secrets/ca.pem\"\ncert = \"{0}/secrets/agent.pem\"\nkey \
             = \"{0}/secrets/agent.key\"\n[[installation]]\ncluster = \"trade\"\nserver_dir = \
             \"{0}/ddb/server\"\npackage_dir = \"{0}/packages\"\nbackup_dir = \
             \"{0}/backups\"\ncredentials_file = \"{0}/secrets/credentials.toml\"\n",
            folder.display()
        );
        for name in ["state/ledger", "secrets/ca.pem", "secrets/agent.pem", "secrets/agent.key"]
            .into_iter()
            .chain(["secrets/credentials.toml", "ddb/server/dolphindb", "packages/a.zip"])
            .chain(["backups/ledger-db1.mark", "ddb/.grayfin-stage-server-0123456789abcdef/x"])
        {
            let file = folder.join(name);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, "").unwrap();
        }
        let file = folder.join("agent.toml");
        fs::write(&file, text).unwrap();
        AgentConfig::load(&file).unwrap()
    }

    fn files(folder: &Path) -> Vec<String> {
        let found = crate::files::walk(folder, &|_| false).unwrap();
        let files = found.iter().filter(|it| folder.join(&it.relative).is_file());
        let mut names: Vec<String> = files.map(|it| it.relative.display().to_string()).collect();
        names.sort();
        names
    }

    #[test]
    fn leaving_removes_generated_files_and_keeps_the_database_and_packages() {
        let folder = tempfile::tempdir().unwrap();
        let settings = settings(folder.path(), MADE_BY);
        assert_eq!(remove_files(&settings).unwrap(), Vec::<PathBuf>::new());
        assert_eq!(files(folder.path()), ["ddb/server/dolphindb", "packages/a.zip"]);
        let mut out = Vec::new();
        print_leftovers(&mut out, &settings, &[], true).unwrap();
        let said = String::from_utf8(out).unwrap();
        assert!(said.contains("Do not type that if this server is a copy of `db1`"), "{said}");
        assert!(said.contains("/packages\n") && !said.contains("/backups"), "{said}");
        for engine in ["", "_tsdb", "_pkey"] {
            let statement = format!("dropDatabase(\"dfs://grayfin_canary{engine}\")");
            assert!(said.contains(&statement), "{said}");
        }
    }

    #[test]
    fn leaving_keeps_a_hand_written_configuration() {
        let folder = tempfile::tempdir().unwrap();
        let settings = settings(folder.path(), "# ours");
        fs::create_dir(settings.state_dir.join("nodes")).unwrap();
        let kept = remove_files(&settings).unwrap();
        assert!(!kept[1].join("nodes").exists());
        assert_eq!(kept, [folder.path().join("agent.toml"), folder.path().join("state-before-1")]);
        let left = files(folder.path());
        assert!(left.contains(&"secrets/agent.key".to_owned()), "{left:?}");
        assert!(!left.iter().any(|name| name.contains("stage")), "{left:?}");
    }

    #[test]
    fn an_old_software_tree_is_named_among_what_stays() {
        let folder = tempfile::tempdir().unwrap();
        let settings = settings(folder.path(), MADE_BY);
        for name in [".grayfin-old-server-7", ".grayfin-old-other-7"] {
            fs::create_dir_all(folder.path().join("ddb").join(name)).unwrap();
        }

        let mut screen = Vec::new();
        print_leftovers(&mut screen, &settings, &[], false).unwrap();
        let screen = String::from_utf8(screen).unwrap();
        assert!(screen.contains("old-server-7") && !screen.contains("old-other"), "{screen}");
    }
}
