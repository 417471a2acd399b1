//! `grayfin-agent backup list|verify|restore|move`.

use std::{
    io::{self, Write},
    ops::Range,
    path::{Path, PathBuf},
};

use clap::{Args, Subcommand};
use grayfin_agent_core::entries::BACKUP_TAKEN;
use grayfin_agent_core::host_sequence::Phase;
use grayfin_proto::{cli::command_line, net::client::error_chain};
use grayfin_types::{
    Code,
    step::Step,
    text::{self, pluralize},
};
use serde::Deserialize;
use serde_json::json;
use toml::{Spanned, Value};

use crate::{
    backup::{Backup, BackupListing, BackupStore, Error, STALE_METADATA},
    cli::print_json,
    config::{AgentConfig, Installation},
    files::{self, IoControl, PathExt, RealDisk, create_dirs_durably, find_untrusted_dir},
    joining::{FileTransaction, absolute_path, default_backup_dir, request, restart_after_failure},
    ledger,
    process::{Owner, installation::HELD, launch_spec::user_name},
    steps::{RestoreContext, restore_in_place},
    terminal::{
        CONFIG, CliError, InstallationArgs, Prompter, SERVICE, Terminal, confirm_default_no,
        plain_output, select_installation,
    },
};

/// What to do with backups.
#[derive(Debug, Subcommand)]
pub(super) enum BackupCommand {
    /// List the backups of this host, newest first
    List {
        #[command(flatten)]
        chosen: InstallationArgs,
        /// Print one JSON document
        #[arg(long)]
        json: bool,
    },
    /// Read backups back and compare everything with their manifests
    Verify {
        /// The backups; all of them if none is named
        names: Vec<String>,
        #[command(flatten)]
        chosen: InstallationArgs,
    },
    /// Restore a backup to a scratch directory, or in place under an open lock
    Restore(RestoreArgs),
    /// Let backups go to another directory from now on
    Move(MoveArgs),
}

pub(super) fn run(command: &BackupCommand) -> Result<(), CliError> {
    match command {
        BackupCommand::List { chosen, json } => list(chosen, *json),
        BackupCommand::Verify { names, chosen } => verify(names, chosen),
        BackupCommand::Restore(args) => restore(args),
        BackupCommand::Move(args) => move_backups(args),
    }
}

fn backup_error(error: &Error) -> CliError {
    // In a rollout a missing backup is a damaged one; here its name was typed.
    let is_missing = matches!(error, Error::Missing { .. });
    CliError::refused(if is_missing { Code::NoSuchObject } else { error.code() }, error)
}

fn list(args: &InstallationArgs, as_json: bool) -> Result<(), CliError> {
    let (_, installation) = select_installation(args)?;
    let store = BackupStore { disk: &RealDisk, folder: &installation.backup_dir };
    let listings = store.list().map_err(|e| backup_error(&e))?;
    if as_json {
        let lines: Vec<_> = listings.iter().map(listing_to_json).collect();
        return print_json(&json!(lines));
    }

    let mut out = plain_output();
    for listing in &listings {
        match &listing.state {
            Ok(header) => {
                let bytes: u64 = header.parts.iter().map(|part| part.bytes).sum();
                let from = header.from.as_ref().map_or_else(|| "?".to_owned(), ToString::to_string);
                writeln!(
                    out,
                    "{}  {from} to {}  rollout {}  {}",
                    listing.name,
                    header.to,
                    header.rollout,
                    text::format_bytes(bytes)
                )?;
            }
            Err(e) => writeln!(out, "{}  NOT GOOD: {}", listing.name, error_chain(e))?,
        }
    }
    Ok(())
}

fn listing_to_json(listing: &BackupListing) -> serde_json::Value {
    match &listing.state {
        Ok(header) => json!({ "name": listing.name, "good": true, "backup": header }),
        Err(e) => json!({ "name": listing.name, "good": false, "why": error_chain(e) }),
    }
}

fn verify(names: &[String], args: &InstallationArgs) -> Result<(), CliError> {
    let (_, installation) = select_installation(args)?;
    let store = BackupStore { disk: &RealDisk, folder: &installation.backup_dir };
    let names = if names.is_empty() {
        let listings = store.list().map_err(|e| backup_error(&e))?;
        listings.into_iter().map(|listing| listing.name).collect()
    } else {
        names.to_vec()
    };

    let mut out = plain_output();
    let mut first_error = None;
    for name in &names {
        match store.verify(name, &IoControl::default()) {
            Ok(totals) => {
                let size = text::format_bytes(totals.bytes);
                writeln!(out, "{name}  good: {} files, {size}", totals.files)?;
            }
            Err(error) => {
                writeln!(out, "{name}  NOT GOOD: {}", error_chain(&error))?;
                first_error.get_or_insert_with(|| backup_error(&error));
            }
        }
    }

    match first_error {
        Some(error) => Err(error),
        None if names.is_empty() => {
            let message = format!("there is no backup in `{}`", installation.backup_dir.display());
            Err(CliError { exit: 1, code: Some(Code::NoSuchObject), message })
        }
        None => Ok(()),
    }
}

/// What is restored, and where to.
#[derive(Debug, Args)]
pub(super) struct RestoreArgs {
    /// The backup
    name: String,
    #[command(flatten)]
    chosen: InstallationArgs,
    /// Only these parts, as `backup list --json` names them
    #[arg(long = "part", value_name = "PART")]
    parts: Vec<String>,
    /// An empty directory to restore to
    #[arg(long, value_name = "DIR", required_unless_present = "in_place")]
    to: Option<PathBuf>,
    /// Restore where it belongs: needs an open lock and no running process
    #[arg(long, conflicts_with = "to")]
    in_place: bool,
    /// Restore it without a question, even if accounts other than root may have changed it
    #[arg(short, long)]
    yes: bool,
}

/// Restores a backup and prints the destinations.
fn restore(args: &RestoreArgs) -> Result<(), CliError> {
    let (settings, installation) = select_installation(&args.chosen)?;
    let store = BackupStore { disk: &RealDisk, folder: &installation.backup_dir };
    let control = IoControl::default();
    let open = |store: &BackupStore<'_>, name: &str| {
        let mut prompter = Terminal { asks: !args.yes && command_line::is_interactive() };
        args.confirm_and_sanitize(store.open(name)?, &settings, &installation, &mut prompter)
    };

    let paths = if let Some(folder) = &args.to {
        let backup = open(&store, &args.name).map_err(|e| backup_error(&e))?;
        let result = store.restore_to(&backup, &args.parts, folder, &control);
        result.map_err(|e| backup_error(&e))?
    } else {
        writeln!(
            io::stderr(),
            "{}",
            grayfin_language::translate(&format!("warning: {STALE_METADATA}"))
        )?;

        let state =
            ledger::peek(&settings.state_dir).map_err(|e| CliError::refused(e.code(), &e))?;
        let lock = state.lock.filter(|lock| lock.cluster == installation.cluster);
        // The undo of the backup lets nodes start, and empties this journal.
        let taken = lock.as_ref().filter(|it| !it.first_start);
        let taken = taken.and_then(|it| it.journal(Step::Backup, BACKUP_TAKEN).last());
        let ctx = RestoreContext {
            disk: &RealDisk,
            control: &control,
            installation: &installation,
            lock: lock.as_ref().map(|lock| lock.token),
            current_backup: taken.and_then(|it| it.get("name")?.as_str()),
            at_work: lock.as_ref().is_some_and(|lock| !matches!(lock.phase, Phase::Ended(_))),
            open: &open,
        };
        restore_in_place(&ctx, &args.name, &args.parts).map_err(|error| CliError {
            exit: 1,
            code: Some(error.code),
            message: error.message,
        })?
    };

    let mut out = plain_output();
    for path in paths {
        writeln!(out, "{}", path.display())?;
    }

    Ok(())
}

impl RestoreArgs {
    /// Returns the backup, sanitized for a restore. Asks for confirmation unless only the host
    /// agent can have written it.
    fn confirm_and_sanitize(
        &self,
        backup: Backup,
        settings: &AgentConfig,
        installation: &Installation,
        prompter: &mut impl Prompter,
    ) -> Result<Backup, Error> {
        // If the ledger cannot be read, the backup counts as unknown to it.
        let is_in_ledger =
            ledger::has_taken_backup(&settings.state_dir, &backup.digest).unwrap_or(false);
        let tamper_risk = if is_in_ledger { None } else { backup.tamper_risk() };
        let Some(risk) = tamper_risk else {
            return Ok(backup.without_privileges());
        };

        let name = &self.name;
        let refused = |why: String| Error::Doubtful { name: name.clone(), why };
        let owner = ddb_account(installation).map_err(|why| {
            refused(format!(
                "as whom it would be written is unknown: {why}. Name the account with `user` in \
                 agent.toml"
            ))
        })?;
        let writes = backup.planned_writes(&self.parts, self.in_place)?;
        if self.in_place {
            backup.check_destinations(&writes, owner.uid, &installation.server_dir)?;
        }

        let account = user_name(owner.uid).unwrap_or_else(|| format!("user {}", owner.uid));
        prompter.print(&format!(
            "Somebody else may have made or changed `{name}`: {risk}, and the ledger does not \
             know this backup. It would write, as {account}:"
        ));
        for write in &writes {
            let destination =
                self.to.as_ref().map_or_else(|| write.destination.clone(), |to| to.join(&write.id));
            let files = pluralize(write.files, "file");
            let size = text::format_bytes(write.bytes);
            prompter.print(&format!("  {}  {files}, {size}", destination.display()));
        }

        if !self.yes {
            confirm_doubtful_backup(prompter, &risk).map_err(refused)?;
        }
        Ok(backup.with_owner((owner.uid, owner.gid)))
    }
}

/// DolphinDB's account: the configured one, or the owner of the executable, wherever it is now.
fn ddb_account(installation: &Installation) -> Result<Owner, String> {
    if let Some(name) = &installation.user {
        return Owner::from_name(name).map_err(|e| error_chain(&e));
    }
    let held_path = installation.server_dir.join(HELD).join(&installation.executable);
    let owner =
        Owner::from_file(&installation.executable_path()).or_else(|_| Owner::from_file(&held_path));
    owner.map_err(|e| error_chain(&e))
}

/// Where backups are to go.
#[derive(Debug, Args)]
pub(super) struct MoveArgs {
    /// The new directory; without one, it is made on the disk with the most free space
    #[arg(value_name = "DIR")]
    to: Option<PathBuf>,
    #[command(flatten)]
    chosen: InstallationArgs,
}

/// Asks whether to restore a backup despite `risk`. The error says why it is not restored.
fn confirm_doubtful_backup(prompter: &mut impl Prompter, risk: &str) -> Result<(), String> {
    if !prompter.is_interactive() {
        return Err(format!(
            "{risk}, and the ledger does not know this backup. Nobody can be asked here: add \
             `--yes` if you know that it is good"
        ));
    }
    let answer = confirm_default_no(prompter, "Do you know that it is good, and want it written?");
    let is_confirmed = answer.map_err(|failure| failure.message)?;
    if is_confirmed { Ok(()) } else { Err("nothing was changed".to_owned()) }
}

/// Refuses the present directory, and one that accounts other than root can change.
fn check_new_backup_dir(new_dir: &Path, old_dir: &Path) -> Result<(), CliError> {
    let refused = |message: String| CliError { exit: 1, code: Some(Code::BackupsExposed), message };
    if new_dir == old_dir {
        return Err(refused(format!(
            "backups go to `{}` already: name another directory",
            new_dir.display()
        )));
    }
    let untrusted = find_untrusted_dir(new_dir)
        .map_err(|e| CliError::usage(None, format!("inspect `{}`: {e}", new_dir.display())))?;
    if let Some(component) = untrusted {
        return Err(refused(format!(
            "accounts other than root can change `{}`: name a directory that only root can change",
            component.display()
        )));
    }
    Ok(())
}

/// Returns the text of `agent.toml` with `new_dir` as the installation's `backup_dir`.
fn validated_config_text(
    settings: &AgentConfig,
    installation: &Installation,
    new_dir: &Path,
) -> Result<String, CliError> {
    let file = files::read_text(&settings.file, u64::MAX).ok().flatten();
    let Some(text) = file.and_then(|file| with_backup_dir(&file.text, installation, new_dir))
    else {
        let message = format!("`{}` cannot be changed here", settings.file.display());
        return Err(CliError::usage(Some(Code::ConfigUnreadable), message));
    };
    AgentConfig::parse(&settings.file, &text)
        .map_err(|e| CliError::usage(Some(e.code()), error_chain(&e)))?;
    Ok(text)
}

/// Changes `backup_dir`, and restarts the host agent if it runs as a service.
fn move_backups(args: &MoveArgs) -> Result<(), CliError> {
    let (settings, installation) = select_installation(&args.chosen)?;
    request::ensure_nothing_open(&settings)?;
    let new_dir = absolute_path(args.to.as_deref())?
        .unwrap_or_else(|| default_cluster_dir(&settings, &installation));
    let old_dir = &installation.backup_dir;

    check_new_backup_dir(&new_dir, old_dir)?;
    let text = validated_config_text(&settings, &installation, &new_dir)?;
    create_dirs_durably(&RealDisk, &new_dir, 0o700)
        .map_err(|e| CliError::usage(None, error_chain(&e)))?;

    let active_service =
        Some(SERVICE).filter(|it| settings.file == Path::new(CONFIG) && it.is_active());
    let stop_and_write_config = || -> Result<(), CliError> {
        if let Some(service) = active_service {
            service.stop().map_err(|e| CliError::internal(error_chain(&e)))?;
        }
        // A rollout may have begun meanwhile: its backup is in the old directory.
        request::ensure_nothing_open(&settings)?;
        let mut transaction = FileTransaction::default();
        transaction.write_secret(&settings.file, &text)?;
        transaction.commit();
        Ok(())
    };
    stop_and_write_config().map_err(|failure| restart_after_failure(active_service, failure))?;
    if let Some(service) = active_service {
        service.start().map_err(|e| CliError::internal(error_chain(&e)))?;
    }

    let mut out = plain_output();
    writeln!(out, "Backups of `{}` go to {} now.", installation.cluster, new_dir.display())?;
    if active_service.is_none() {
        writeln!(out, "Restart the host agent: it uses the old directory until then.")?;
    }
    if old_dir.entry_exists() {
        writeln!(
            out,
            "Those that exist stay in {}: remove it when nobody needs them.",
            old_dir.display()
        )?;
    }
    Ok(())
}

/// The backup directory that `join` would choose.
fn default_cluster_dir(settings: &AgentConfig, installation: &Installation) -> PathBuf {
    let data = settings.state_dir.parent().unwrap_or(&settings.state_dir);
    default_backup_dir(data, &installation.server_dir).join(installation.cluster.as_str())
}

/// The part of `agent.toml` that says where backups are.
#[derive(Debug, Deserialize)]
struct InstallationArg {
    installation: Vec<BackupLocation>,
}

/// One cluster's backup directory in `agent.toml`.
#[derive(Debug, Deserialize)]
struct BackupLocation {
    cluster: String,
    backup_dir: Spanned<String>,
}

/// Replaces `backup_dir` in a configuration, preserving the rest of the text.
fn with_backup_dir(text: &str, installation: &Installation, new_dir: &Path) -> Option<String> {
    let config: InstallationArg = toml::from_str(text).ok()?;
    let location =
        config.installation.iter().find(|it| it.cluster == installation.cluster.as_str())?;
    let Range { start, end } = location.backup_dir.span();
    let (before, after) = (text.get(..start)?, text.get(end..)?);
    Some(format!("{before}{}{after}", Value::from(new_dir.to_str()?)))
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt};

    use super::*;
    use crate::{
        backup::{BackupHeader, BackupRequest, create_backup},
        cli::tests::configuration,
        host::state_dirs::{InstallationSource, select_parts},
        terminal::{ConfigArg, scripted::ScriptedPrompter},
    };

    /// Takes a backup of an installation without nodes.
    fn take_one(installation: &Installation) {
        fs::create_dir_all(installation.work_dir.join("config")).unwrap();
        fs::create_dir(&installation.backup_dir).unwrap();
        fs::write(installation.executable_path(), "old").unwrap();
        let source = InstallationSource {
            server_dir: installation.server_dir.clone(),
            executable: installation.executable.clone(),
            work_dir: installation.work_dir.clone(),
            apart: Vec::new(),
            unit_files: Vec::new(),
        };
        let header = BackupHeader {
            name: "b1".to_owned(),
            cluster: installation.cluster.clone(),
            host: "db1".parse().unwrap(),
            rollout: "r1".parse().unwrap(),
            token: grayfin_types::Token(5),
            created_ms: 1,
            from: None,
            to: "2.00.8.12".parse().unwrap(),
            parts: Vec::new(),
        };
        let parts = select_parts(&source, &[]);
        create_backup(&BackupRequest {
            disk: &RealDisk,
            control: &IoControl::default(),
            backup_dir: &installation.backup_dir,
            header,
            parts: &parts,
            moved: &[],
            expect: &|_| (),
        })
        .unwrap();
    }

    #[test]
    fn restoring_an_untrusted_backup_first_shows_what_it_would_write() {
        let dir = tempfile::tempdir().unwrap();
        let installation = crate::testing::installation(dir.path());
        take_one(&installation);
        let text = configuration(dir.path());
        let settings = AgentConfig::parse(Path::new("agent.toml"), &text).unwrap();
        let store = BackupStore { disk: &RealDisk, folder: &installation.backup_dir };
        let what = RestoreArgs {
            name: "b1".to_owned(),
            chosen: InstallationArgs {
                config: ConfigArg { config: "agent.toml".into() },
                cluster: None,
            },
            parts: vec!["executable".to_owned()],
            to: Some("/scratch".into()),
            in_place: false,
            yes: false,
        };
        let settle = |prompter: &mut ScriptedPrompter| {
            what.confirm_and_sanitize(store.open("b1").unwrap(), &settings, &installation, prompter)
        };
        let mut prompter = ScriptedPrompter::with_answers(&[]);
        settle(&mut prompter).unwrap();
        assert!(prompter.heard.is_empty(), "only root can have made it: {:?}", prompter.heard);

        let open = fs::Permissions::from_mode(0o777);
        fs::set_permissions(&installation.backup_dir, open).unwrap();
        for (answers, restored) in
            [(&[][..], false), (&[""], false), (&["no"], false), (&["yes"], true)]
        {
            let mut prompter = ScriptedPrompter::with_answers(answers);
            assert_eq!(settle(&mut prompter).is_ok(), restored, "{answers:?}");
            let heard = prompter.heard.join("\n");
            assert!(heard.contains("/scratch/executable  1 file, 3 B"), "{heard}");
        }
    }

    #[test]
    fn only_the_folder_of_one_cluster_changes() {
        let text = configuration(Path::new("/s"));
        let (_, one) = text.split_once("[[installation]]").unwrap();
        let other = one.replace("\"trade\"", "\"risk\"").replace("= \"/s\"", "= \"/r\"");
        let both = format!("{text}# ours\n[[installation]]{other}");
        let installation = crate::testing::installation(Path::new("/s"));
        let changed = with_backup_dir(&both, &installation, Path::new("/new")).unwrap();
        assert_eq!(changed, both.replacen("backup_dir = \"/s\"", "backup_dir = \"/new\"", 1));
    }
}
