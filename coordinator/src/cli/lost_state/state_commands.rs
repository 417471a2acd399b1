//! Commands for the state of one coordinator: backup, restore, and recovery without a quorum.

use std::{
    fs, io,
    os::unix::fs::{MetadataExt, lchown},
    path::{Path, PathBuf},
};

use clap::{Args, Subcommand};
use grayfin_coordinator_core::state::GroupAction;
use grayfin_proto::{
    tls::{certificate_files, certificates::Identity},
    util::clock::system_ms,
};
use grayfin_types::{Code, Incarnation, lost_state::RecoveryAct};
use serde_json::json;

use crate::{
    cli::{
        client::{self, ConnectionArgs},
        output::{Error, Exit, Output},
    },
    config::Config,
    raft::recover::{self, OfflineStore, PendingRestore},
};

#[derive(Debug, Subcommand)]
pub(crate) enum StateCommand {
    /// Copy the state into one file, and check the copy. The coordinator may run
    Backup {
        /// The new file
        file: PathBuf,
        /// The coordinator's configuration file
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
    /// Restore a backup: one coordinator starts a new group. You sign this, and host agents check
    /// your signature
    Restore {
        /// The backup
        file: PathBuf,
        #[command(flatten)]
        recover: RecoveryArgs,
    },
}

/// Flags of the commands that raise the incarnation.
#[derive(Debug, Clone, Args)]
pub(crate) struct RecoveryArgs {
    /// The configuration file of the coordinator that continues
    #[arg(long, value_name = "FILE")]
    pub(crate) config: PathBuf,
    /// The reason, which is recorded
    #[arg(long)]
    pub(crate) reason: String,
    /// Do it without a question
    #[arg(short, long)]
    pub(crate) yes: bool,
}

fn refusal_error(error: &dyn std::error::Error) -> Error {
    Error::from_chain(Exit::Refused, error)
}

pub(super) fn load_config(file: &Path) -> Result<Config, Error> {
    let usage = |e: &crate::config::Error| Error::from_chain(Exit::Usage, e);
    let config = Config::read(file).map_err(|e| usage(&e))?;
    config.own_identity().map_err(|e| usage(&e))?;
    Ok(config)
}

/// `state backup` and `state restore`.
pub(crate) fn run(
    common: &ConnectionArgs,
    verb: &StateCommand,
    output: Output,
) -> Result<Exit, Error> {
    match verb {
        StateCommand::Backup { file, config } => back_up_state(&load_config(config)?, file, output),
        StateCommand::Restore { file, recover } => restore_state(common, file, recover, output),
    }
}

/// `state backup`: copies this coordinator's state to `file`.
fn back_up_state(config: &Config, file: &Path, output: Output) -> Result<Exit, Error> {
    let backup = recover::backup(&config.state_dir, file).map_err(|e| refusal_error(&e))?;
    let document = json!({
        "file": file, "group": backup.group, "incarnation": backup.incarnation,
    });
    output.print_json_or_text(&document, || {
        format!(
            "`{}` has the state of group {}, incarnation {}. Keep it as safe as the state \
                     itself.\n",
            file.display(),
            backup.group,
            backup.incarnation
        )
    })?;
    Ok(Exit::Done)
}

/// `state restore`: after a confirmation, starts a new incarnation from the backup in `file`.
fn restore_state(
    common: &ConnectionArgs,
    file: &Path,
    recover: &RecoveryArgs,
    output: Output,
) -> Result<Exit, Error> {
    let config = load_config(&recover.config)?;
    let operator = operator_files(common)?;
    let warning = format!(
        "This restores `{}`: coordinator {} starts a new group, alone. It does not know \
                 what happened after the backup. Rollouts that were running end. From then on, \
                 host agents refuse every other coordinator of the old group.",
        file.display(),
        config.id
    );
    confirm(recover, "restore", &warning, output)?;

    let pending = PendingRestore::begin(file, &config.state_dir).map_err(|e| refusal_error(&e))?;
    // Older builds also made backups of diverged coordinators.
    warn_if_diverged(&config, pending.dir(), output);
    let recovery =
        raise_incarnation(&config, pending.dir(), &operator, GroupAction::Restore, recover)?;
    pending.commit().map_err(|e| refusal_error(&e))?;
    print_result(GroupAction::Restore, &config, &recovery, output)
}

/// `coordinator force-recover`.
pub(crate) fn force_recover(
    common: &ConnectionArgs,
    args: &RecoveryArgs,
    output: Output,
) -> Result<Exit, Error> {
    let config = load_config(&args.config)?;
    let operator = operator_files(common)?;

    let warning = if OfflineStore::open(&config.state_dir).is_ok_and(|store| store.is_rewound()) {
        format!(
            "Coordinator {} continues alone, with an older copy of its state. Later freezes, \
             revocations, failed versions and rollback targets stay forgotten: repeat what you \
             need. Rollouts that were running end, and a fleet rollout is paused. From then on, \
             host agents refuse the newer state.",
            config.id
        )
    } else {
        format!(
            "Coordinator {} starts a new group, alone, with the state that it has. Do this only if \
             a majority of the coordinators does not come back: what this one has not received is \
             lost. Rollouts that were running end. From then on, host agents refuse every other \
             coordinator of the old group.",
            config.id
        )
    };
    warn_if_diverged(&config, &config.state_dir, output);
    confirm(args, "force-recover", &warning, output)?;

    let recovery =
        raise_incarnation(&config, &config.state_dir, &operator, GroupAction::ForceRecover, args)?;
    print_result(GroupAction::ForceRecover, &config, &recovery, output)
}

/// If the state cannot be opened, the recovery itself reports why.
fn warn_if_diverged(config: &Config, state_dir: &Path, output: Output) {
    if OfflineStore::open(state_dir).is_ok_and(|store| store.is_diverged()) {
        output.print_note(&format!(
            "WARNING: coordinator {} lacks the state that was restored before it was added. If it \
             continues alone, that state is lost, and certificates that were revoked in it work \
             again. `grayfin help GF0609` names better ways.",
            config.id
        ));
    }
}

/// Loads the operator's TLS files: host agents verify who did this.
fn operator_files(common: &ConnectionArgs) -> Result<certificate_files::TlsFiles, Error> {
    let files = client::load_tls_files(common)?;
    match files.own_identity() {
        Ok(Identity::Operator(_)) => Ok(files),
        Ok(other) => Err(Error::usage(format!(
            "this needs the certificate of an operator, and yours is `{other}`"
        ))),
        Err(error) => Err(Error::from_chain(Exit::Usage, &error)),
    }
}

fn confirm(args: &RecoveryArgs, word: &str, warning: &str, output: Output) -> Result<(), Error> {
    if args.reason.trim().is_empty() {
        return Err(Error::usage("this needs a `--reason`"));
    }

    output.print_note(warning);
    if args.yes {
        return Ok(());
    }
    if !output.is_interactive() {
        return Err(Error::no_terminal("add `--yes` to do it without a question"));
    }
    let typed = output.prompt(&format!("Type `{word}` to do this: "))?;
    if grayfin_proto::cli::input::fold(&typed) == word {
        Ok(())
    } else {
        Err(Error::unconfirmed("nothing was changed"))
    }
}

/// Makes this coordinator the only member of a new incarnation of its group. Returns the record of
/// the recovery, which is signed with the operator's key, and the signer's name.
fn raise_incarnation(
    config: &Config,
    state_dir: &Path,
    operator: &certificate_files::TlsFiles,
    action: GroupAction,
    args: &RecoveryArgs,
) -> Result<(RecoveryAct, String), Error> {
    let store = OfflineStore::open(state_dir).map_err(|e| refusal_error(&e))?;
    let from = store.incarnation();
    let at_ms = system_ms();
    let recovery_act = RecoveryAct {
        group: store.group(),
        from,
        to: next_incarnation(from, at_ms),
        command: action.to_string(),
        reason: args.reason.clone(),
        at_ms,
    };
    if recovery_act.group.is_empty() {
        return Err(Error::usage(format!(
            "the state in `{}` belongs to no group: there is nothing to restore or recover",
            config.state_dir.display()
        )));
    }

    let (signed, signer) = grayfin_proto::tls::recovery_act::sign(operator, &recovery_act)
        .map_err(|e| refusal_error(&e))?;
    // A signature that host agents would not accept must not end the old incarnation.
    grayfin_proto::tls::recovery_act::verify(&config.tls.ca, &store.revoked(), &signed).map_err(
        |why| {
            let text = format!(
                "nothing was changed, because your certificate cannot sign this: {why}. Use \
                 another operator's, or make a new one with `grayfin pki issue`"
            );
            Error::refused(Code::BadIdentity, text)
        },
    )?;

    store
        .force_single_member(config.id, action, &recovery_act, signed, &signer)
        .map_err(|e| refusal_error(&e))?;
    Ok((recovery_act, signer))
}

/// Generates a unique incarnation: one backup may be restored repeatedly, even on several machines
/// concurrently, and host agents have nothing else to tell those groups apart. It fits into the 53
/// bits that every JSON parser preserves.
pub(super) fn next_incarnation(from: Incarnation, at_ms: u64) -> Incarnation {
    let jitter = uuid::Uuid::new_v4().as_u64_pair().1 % 1_000;
    let now_us = at_ms.saturating_mul(1_000);
    Incarnation(from.0.max(now_us).saturating_add(1 + jitter))
}

/// Transfers ownership of what root has written to the account that the coordinator runs as: the
/// owner of its key.
pub(super) fn chown_state(state_dir: &Path, key: &Path) -> io::Result<()> {
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }

    let key_metadata = fs::metadata(key)?;
    let chown_path = |path: &Path| lchown(path, Some(key_metadata.uid()), Some(key_metadata.gid()));
    if fs::metadata(state_dir)?.uid() == 0 {
        chown_path(state_dir)?;
    }

    for entry in fs::read_dir(state_dir)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        // A file with a second hard link may be somebody else's.
        if metadata.is_file() && metadata.uid() == 0 && metadata.nlink() == 1 {
            chown_path(&entry.path())?;
        }
    }
    Ok(())
}

fn print_result(
    action: GroupAction,
    config: &Config,
    (recovery_act, signer): &(RecoveryAct, String),
    output: Output,
) -> Result<Exit, Error> {
    if let Err(error) = chown_state(&config.state_dir, &config.tls.key) {
        output.print_note(&format!(
            "Before you start the coordinator, give `{}` to its account: {error}",
            config.state_dir.display()
        ));
    }

    let document = json!({
        "act": action.label(), "coordinator": config.id, "group": recovery_act.group,
        "from": recovery_act.from, "to": recovery_act.to, "by": signer,
    });
    output.print_json_or_text(&document, || {
        format!(
            "Coordinator {} now continues alone with group {}, incarnation {}. Start it, then add \
             new coordinators.\n",
            config.id, recovery_act.group, recovery_act.to
        )
    })?;
    Ok(Exit::Done)
}
