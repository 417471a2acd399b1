//! What nobody should do by mistake: `lock break`, `host declare-dead`, `host readmit`, and restoring a coordinator.

use std::{
    fs, io,
    os::unix::fs::{MetadataExt, lchown},
    path::{Path, PathBuf},
};

use clap::{Args, Subcommand};
use grayfin_coordinator_core::state::GroupAction;
use grayfin_proto::{
    certificate_files,
    certificates::Identity,
    clock::system_ms,
    v1::{ControlAction, ControlRequest},
};
use grayfin_types::{ClusterId, Code, HostId, Incarnation, lost_state::RecoveryAct};
use serde_json::json;

use crate::{
    cli::{
        client::{self, Client, ConnectionArgs, new_id},
        output::{ClusterHost, Error, Exit, Output},
        rollout, show,
    },
    config::Config,
    raft::recover::{self, OfflineStore},
};

// ----
// `lock break`, `host declare-dead` and `host readmit`: what nobody should do by mistake.

#[derive(Debug, Subcommand)]
pub(crate) enum LockCommand {
    /// Show the lock of each cluster
    Show {
        /// Only this cluster
        cluster: Option<ClusterId>,
    },
    /// Break the lock of a host whose agent does not answer. The rollout ends. The next rollout still
    /// needs this host agent, or `host declare-dead`
    Break {
        /// The cluster
        #[arg(env = "GRAYFIN_CLUSTER")]
        cluster: ClusterId,
        /// The token from `lock show`; refused if it has changed
        #[arg(long)]
        token: u64,
        #[command(flatten)]
        sure: ConfirmationArgs,
    },
    /// `host declare-dead`, as it was called at first
    #[command(hide = true)]
    Attest(DeclareDeadArgs),
}

#[derive(Debug, Subcommand)]
pub(crate) enum HostCommand {
    /// Let a host agent work again that is read-only, or that has a lock which the coordinators do not
    /// know. All nodes of the host must run and answer
    Readmit {
        /// The cluster and the host
        #[arg(value_name = "CLUSTER/HOST")]
        place: ClusterHost,
        #[command(flatten)]
        sure: ConfirmationArgs,
    },
    /// Declare that a host has no power and does not come back, so that nobody waits for it. DANGER: if
    /// it still runs, two hosts can be down at once. To come back it needs a new certificate
    DeclareDead(DeclareDeadArgs),
    /// Remove a host whose agent does not come back; otherwise use `grayfin-agent leave` on the host
    Remove {
        /// Its name
        host: HostId,
        /// The reason, for the event log
        #[arg(long, default_value = "")]
        reason: String,
    },
}

/// A host that does not come back.
#[derive(Debug, Clone, Args)]
pub(crate) struct DeclareDeadArgs {
    /// The host
    pub(crate) host: HostId,
    /// The token of its cluster, from `lock show`; refused if it has changed
    #[arg(long)]
    pub(crate) token: u64,
    #[command(flatten)]
    sure: ConfirmationArgs,
}

/// Confirmation flags of destructive commands.
#[derive(Debug, Clone, Args)]
pub(crate) struct ConfirmationArgs {
    /// The reason, for the event log; if not given, you are asked
    #[arg(long)]
    pub(crate) reason: Option<String>,
    /// The host's name, for scripts; if not given, you type it
    #[arg(long, value_name = "HOST")]
    confirm: Option<HostId>,
}

/// Breaks a lock: shows what is known of the host and what the checks say, and wants a reason and the
/// host's name.
pub(crate) async fn break_lock(
    client: &Client,
    cluster: &ClusterId,
    token: u64,
    sure: &ConfirmationArgs,
    output: Output,
) -> Result<Exit, Error> {
    let locks = show::lock_list(client).await?;
    let held = locks.iter().find(|lock| &lock.cluster == cluster && lock.state != "broken");
    let found = held.and_then(|h| Some((h.host.clone()?, h.rollout.clone()?, h.token)));
    let Some((host, rollout, current)) = found else {
        return Err(Error::refused(
            Code::NoSuchObject,
            format!("no host of cluster `{cluster}` is locked"),
        )
        .hint("`grayfin lock show` lists all locks"));
    };
    if current.0 != token {
        return Err(Error::refused(
            Code::TokenStale,
            format!("the lock now has token {current}, not {token}"),
        )
        .hint(format!("look again: `grayfin lock show {cluster}`")));
    }
    show_host(client, &host, output).await?;
    // The checks are run now, for the operator to read; they do not decide.
    let explained = show::explanation(client, Some(&rollout)).await?;
    let width = output.width();
    output.note(&show::draw_explanation(&explained, width).paint(false));
    output.note(&format!(
        "If you break the lock, rollout {rollout} ends as failed, and `{host}` stays as it is now. The next rollout still needs the agent of `{host}`, or `grayfin host declare-dead {host} --token {token}` if the host has no power."
    ));
    let request = ControlRequest {
        rollout: rollout.to_string(),
        action: ControlAction::BreakHold.into(),
        token,
        host: host.to_string(),
        ..ControlRequest::default()
    };
    send(client, request, sure, "break its lock", output).await
}

/// Declares that a host does not come back: shows what is known of it, warns, and wants a reason and the
/// host's name.
pub(crate) async fn declare_dead(
    client: &Client,
    DeclareDeadArgs { host, token, sure }: &DeclareDeadArgs,
    output: Output,
) -> Result<Exit, Error> {
    show_host(client, host, output).await?;
    output.note(&format!(
        "WARNING: make sure that `{host}` has no power and cannot start by itself. If it still runs, two hosts can be down at once. To come back, it needs a new certificate."
    ));
    let request = ControlRequest {
        action: ControlAction::AttestPoweredOff.into(),
        token: *token,
        host: host.to_string(),
        ..ControlRequest::default()
    };
    send(client, request, sure, "declare it dead", output).await
}

/// Readmits a host: shows what is known of it, says what happens, and wants a reason and the host's
/// name. The coordinator checks again that its nodes run and answer.
pub(crate) async fn readmit(
    client: &Client,
    place: &ClusterHost,
    sure: &ConfirmationArgs,
    output: Output,
) -> Result<Exit, Error> {
    let ClusterHost { cluster, host } = place;
    show_host(client, host, output).await?;
    output.note(&format!(
        "The agent of `{host}` goes on with the ledger that it has. It closes an open lock there and undoes nothing. First check that nothing is half done: every node runs the right version, no systemd unit of it is masked, and its software folder has no `.grayfin-held` (`grayfin help when-it-waits`)."
    ));
    let request = ControlRequest {
        action: ControlAction::Readmit.into(),
        host: host.to_string(),
        cluster: cluster.to_string(),
        ..ControlRequest::default()
    };
    send(client, request, sure, "readmit it", output).await
}

async fn show_host(client: &Client, host: &HostId, output: Output) -> Result<(), Error> {
    let lines = show::host_lines(client).await?;
    let known: Vec<_> = lines.into_iter().filter(|line| &line.host == host).collect();
    if known.is_empty() {
        return Err(Error::refused(Code::NoSuchObject, format!("no host `{host}` has joined"))
            .hint("`grayfin hosts` lists all hosts"));
    }
    output.note(&show::draw_hosts(&known, output.width()).paint(false));
    Ok(())
}

/// Sends a request once the reason and the host's name were given.
async fn send(
    client: &Client,
    request: ControlRequest,
    sure: &ConfirmationArgs,
    what: &str,
    output: Output,
) -> Result<Exit, Error> {
    let reason = confirmed(sure, &request.host, what, output)?;
    rollout::send(client, ControlRequest { request_id: new_id(), reason, ..request }, output).await
}

/// Returns the reason, once the host's name was typed or given.
fn confirmed(
    sure: &ConfirmationArgs,
    host: &str,
    what: &str,
    output: Output,
) -> Result<String, Error> {
    let mut reason = sure.reason.clone().unwrap_or_default();
    if sure.confirm.is_none() && !output.can_ask() {
        let hint = format!("add `--confirm {host}` and `--reason` to do it without a question");
        return Err(Error::no_terminal(hint));
    }
    if reason.trim().is_empty() && output.can_ask() {
        reason = output.ask("Reason, for the event log: ")?;
    }
    if reason.trim().is_empty() {
        return Err(Error::usage(format!("to {what}, give a `--reason`")));
    }
    let named = match &sure.confirm {
        Some(named) => named.to_string(),
        None => output.ask(&format!("Type `{host}` to {what}: "))?,
    };
    if named != host {
        return Err(Error::refused(
            Code::Aborted,
            format!("`{named}` is not `{host}`: nothing was done"),
        ));
    }
    Ok(reason)
}

// ----
// Commands for the state of one coordinator: backup, restore, and going on without a majority.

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
    /// Restore a backup: one coordinator starts a new group. You sign this, and host agents check your signature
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
    /// The configuration file of the coordinator that goes on
    #[arg(long, value_name = "FILE")]
    pub(crate) config: PathBuf,
    /// The reason, which is recorded
    #[arg(long)]
    pub(crate) reason: String,
    /// Do it without a question
    #[arg(short, long)]
    pub(crate) yes: bool,
}

fn failed(error: &dyn std::error::Error) -> Error {
    Error::from_chain(Exit::Refused, error)
}

fn config(file: &Path) -> Result<Config, Error> {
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
        StateCommand::Backup { file, config: from } => {
            let config = config(from)?;
            let made = recover::backup(&config.state_dir, file).map_err(|e| failed(&e))?;
            let document = json!({
                "file": file, "group": made.group, "incarnation": made.incarnation,
            });
            output.either(&document, || {
                format!(
                    "`{}` has the state of group {}, incarnation {}. Keep it as safe as the state itself.\n",
                    file.display(),
                    made.group,
                    made.incarnation
                )
            })?;
            Ok(Exit::Done)
        }
        StateCommand::Restore { file, recover } => {
            let config = config(&recover.config)?;
            let operator = operator(common)?;
            let warning = format!(
                "This restores `{}`: coordinator {} starts a new group, alone. It does not know what happened after the backup. Rollouts that were running end. From then on, host agents refuse every other coordinator of the old group.",
                file.display(),
                config.id
            );
            confirm(recover, "restore", &warning, output)?;
            recover::restore(file, &config.state_dir).map_err(|e| failed(&e))?;
            // Older builds also made backups of diverged coordinators.
            warn_if_diverged(&config, output);
            let raised = recovery_act(&config, &operator, GroupAction::Restore, recover);
            if raised.is_err() {
                take_away(&config.state_dir);
            }
            print_result(GroupAction::Restore, &config, &raised?, output)
        }
    }
}

/// `coordinator force-recover`.
pub(crate) fn force_recover(
    common: &ConnectionArgs,
    recover: &RecoveryArgs,
    output: Output,
) -> Result<Exit, Error> {
    let config = config(&recover.config)?;
    let operator = operator(common)?;
    let warning = format!(
        "Coordinator {} starts a new group, alone, with the state that it has. Do this only if a majority of the coordinators does not come back: what this one has not received is lost. Rollouts that were running end. From then on, host agents refuse every other coordinator of the old group.",
        config.id
    );
    warn_if_diverged(&config, output);
    confirm(recover, "force-recover", &warning, output)?;
    let raised = recovery_act(&config, &operator, GroupAction::ForceRecover, recover)?;
    print_result(GroupAction::ForceRecover, &config, &raised, output)
}

/// A state that cannot be opened is left to the act itself, which says why.
fn warn_if_diverged(config: &Config, output: Output) {
    if OfflineStore::open(&config.state_dir).is_ok_and(|stopped| stopped.is_diverged()) {
        output.note(&format!(
            "WARNING: coordinator {} lacks the state that was restored before it was added. If it goes on alone, that state is lost, and certificates that were revoked in it work again. `grayfin help GF0609` names better ways.",
            config.id
        ));
    }
}

/// The operator's files: host agents verify who did this.
fn operator(common: &ConnectionArgs) -> Result<certificate_files::TlsFiles, Error> {
    let files = client::certificates(common)?;
    match files.own_identity() {
        Ok(Identity::Operator(_)) => Ok(files),
        Ok(other) => Err(Error::usage(format!(
            "this needs the certificate of an operator, and yours is `{other}`"
        ))),
        Err(error) => Err(Error::from_chain(Exit::Usage, &error)),
    }
}

fn confirm(recover: &RecoveryArgs, word: &str, warning: &str, output: Output) -> Result<(), Error> {
    if recover.reason.trim().is_empty() {
        return Err(Error::usage("this needs a `--reason`"));
    }
    output.note(warning);
    if recover.yes {
        return Ok(());
    }
    if !output.can_ask() {
        return Err(Error::no_terminal("add `--yes` to do it without a question"));
    }
    if output.ask(&format!("Type `{word}` to do this: "))? == word {
        Ok(())
    } else {
        Err(Error::refused(Code::Aborted, "nothing was changed"))
    }
}

fn recovery_act(
    config: &Config,
    operator: &certificate_files::TlsFiles,
    act: GroupAction,
    recover: &RecoveryArgs,
) -> Result<(RecoveryAct, String), Error> {
    let stopped = OfflineStore::open(&config.state_dir).map_err(|e| failed(&e))?;
    let (from, at_ms) = (stopped.incarnation(), system_ms());
    let recovery_act = RecoveryAct {
        group: stopped.group(),
        from,
        to: next_incarnation(from, at_ms),
        act: act.to_string(),
        reason: recover.reason.clone(),
        at_ms,
    };
    if recovery_act.group.is_empty() {
        return Err(Error::usage(format!(
            "the state in `{}` belongs to no group: there is nothing to restore or recover",
            config.state_dir.display()
        )));
    }
    let (signed, by) =
        grayfin_proto::recovery_act::sign(operator, &recovery_act).map_err(|e| failed(&e))?;
    // A signature that host agents would not accept must not end the old incarnation.
    grayfin_proto::recovery_act::verify(&config.tls.ca, &signed).map_err(|e| failed(&e))?;
    stopped.go_on_alone(config.id, act, &recovery_act, signed, &by).map_err(|e| failed(&e))?;
    Ok((recovery_act, by))
}

/// Makes an incarnation that no other act has made: one backup may be put back again and again, also on
/// several machines at once, and host agents tell those groups apart by nothing else. It fits into the
/// 53 bits that every reader of JSON keeps.
fn next_incarnation(from: Incarnation, at_ms: u64) -> Incarnation {
    let chance = uuid::Uuid::new_v4().as_u64_pair().1 % 1_000;
    let now = at_ms.saturating_mul(1_000);
    Incarnation(from.0.max(now).saturating_add(1 + chance))
}

/// Gives what root has written to the account that the coordinator runs as: the owner of its key.
fn hand_over(state_dir: &Path, key: &Path) -> io::Result<()> {
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let account = fs::metadata(key)?;
    let give = |path: &Path| lchown(path, Some(account.uid()), Some(account.gid()));
    if fs::metadata(state_dir)?.uid() == 0 {
        give(state_dir)?;
    }
    for entry in fs::read_dir(state_dir)? {
        let entry = entry?;
        let seen = entry.metadata()?;
        // A file with a second name may be somebody else's.
        if seen.is_file() && seen.uid() == 0 && seen.nlink() == 1 {
            give(&entry.path())?;
        }
    }
    Ok(())
}

fn take_away(state_dir: &Path) {
    for ending in ["", "-wal", "-shm"] {
        let file = state_dir.join(format!("{}{ending}", crate::raft::FILE_NAME));
        if let Err(error) = fs::remove_file(&file)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(file = %file.display(), %error, "the half-restored state stays");
        }
    }
}

fn print_result(
    act: GroupAction,
    config: &Config,
    (recovery_act, by): &(RecoveryAct, String),
    output: Output,
) -> Result<Exit, Error> {
    if let Err(error) = hand_over(&config.state_dir, &config.tls.key) {
        output.note(&format!(
            "Before you start the coordinator, give `{}` to its account: {error}",
            config.state_dir.display()
        ));
    }
    let document = json!({
        "act": act.word(), "coordinator": config.id, "group": recovery_act.group,
        "from": recovery_act.from, "to": recovery_act.to, "by": by,
    });
    output.either(&document, || {
        format!(
            "Coordinator {} now goes on alone with group {}, incarnation {}. Start it, then add new coordinators.\n",
            config.id, recovery_act.group, recovery_act.to
        )
    })?;
    Ok(Exit::Done)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs root: `cargo lab suite --part root` runs it"]
    fn what_root_restores_belongs_to_the_account_of_the_coordinator() {
        let place = tempfile::tempdir().unwrap();
        let [key, dir] = ["key.pem", "state"].map(|name| place.path().join(name));
        let [state, linked] = ["grayfin.sqlite", "linked"].map(|name| dir.join(name));
        fs::create_dir(&dir).unwrap();
        let other = place.path().join("other");
        for file in [&key, &state, &other] {
            fs::write(file, "").unwrap();
        }
        fs::hard_link(&other, &linked).unwrap();
        lchown(&key, Some(4_711), Some(4_712)).unwrap();
        hand_over(&dir, &key).unwrap();
        let owner = |path: &Path| fs::metadata(path).map(|it| (it.uid(), it.gid())).unwrap();
        assert_eq!([owner(&dir), owner(&state)], [(4_711, 4_712); 2]);
        assert_eq!(owner(&other), (0, 0));
    }

    #[test]
    fn a_backup_that_is_put_back_twice_at_once_gets_two_incarnations() {
        let at_ms = 1_797_000_000_000;
        // With the clock right, and with one that a new machine has before it asks for the time.
        for (from, at_ms) in [(1, at_ms), (at_ms * 1_000, 5)] {
            let from = Incarnation(from);
            let made: std::collections::BTreeSet<_> =
                (0..20).map(|_| next_incarnation(from, at_ms)).collect();
            assert!(made.len() > 10, "{made:?}");
            assert!(made.iter().all(|to| *to > from && to.0 < 1 << 53), "{made:?}");
            let next = next_incarnation(from, at_ms + 1);
            assert!(at_ms == 5 || made.iter().all(|to| next > *to), "later is higher");
        }
    }
}
