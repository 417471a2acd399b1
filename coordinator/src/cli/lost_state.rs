//! Dangerous commands that need confirmation: `lock break`, `host declare-dead`, `host readmit`,
//! and restoring a coordinator.

mod state_commands;

use clap::{Args, Subcommand};
use grayfin_proto::v1::{ControlAction, ControlRequest};
use grayfin_types::{ClusterId, Code, HostId, rollout::HostInfo};

pub(crate) use self::state_commands::{RecoveryArgs, StateCommand, force_recover, run};
use crate::cli::placeholders;
use crate::cli::{
    client::{Client, new_request_id},
    control,
    output::{ClusterHost, Error, Exit, HostInCluster, Output},
    show,
};

#[derive(Debug, Subcommand)]
pub(crate) enum LockCommand {
    /// Show the lock of each cluster
    Show {
        /// Only this cluster
        cluster: Option<ClusterId>,
    },
    /// Break the lock of a host whose agent does not answer. The rollout ends. The next rollout
    /// still needs this host agent, or `host declare-dead`
    Break {
        /// The cluster
        #[arg(env = "GRAYFIN_CLUSTER")]
        cluster: ClusterId,
        /// The fencing token from `lock show`; refused if it has changed
        #[arg(long)]
        token: u64,
        #[command(flatten)]
        confirmation: ConfirmationArgs,
    },
}

#[derive(Debug, Args)]
pub(crate) struct AcknowledgeArgs {
    /// Its name; with the cluster, its other clusters are left as they are
    #[arg(value_name = "[CLUSTER/]HOST")]
    place: HostInCluster,
    /// The reason, for the report of that rollout
    #[arg(long)]
    reason: String,
    /// It was a false alarm: clear the versions that failed on this host too
    #[arg(long)]
    clear_version: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum HostCommand {
    /// Say that a host which failed in a rollout is healthy, so that it no longer needs attention
    Acknowledge(AcknowledgeArgs),
    /// End the alarms for a host that is meant to stay down. It stays failed, or left down
    Mute {
        /// Its name; with the cluster, its other clusters are left as they are
        #[arg(value_name = "[CLUSTER/]HOST")]
        place: HostInCluster,
        /// The reason, which `grayfin hosts` shows
        #[arg(long)]
        reason: String,
    },
    /// Let a host agent work again that is read-only, or that has a lock which the coordinators do
    /// not know. All nodes of the host must run and answer
    Readmit {
        /// The cluster and the host
        #[arg(value_name = "CLUSTER/HOST")]
        place: ClusterHost,
        #[command(flatten)]
        confirmation: ConfirmationArgs,
    },
    /// Declare that a host has no power and does not come back, so that nobody waits for it.
    /// DANGER: if it still runs, two hosts can be down at once. To come back it needs a new
    /// certificate
    DeclareDead(DeclareDeadArgs),
    /// Remove a host whose agent does not come back; otherwise use `grayfin-agent leave` on the
    /// host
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
    /// The fencing token of its cluster, from `lock show`; refused if it has changed
    #[arg(long)]
    pub(crate) token: u64,
    #[command(flatten)]
    confirmation: ConfirmationArgs,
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

/// Breaks a lock: shows what is known of the host and the results of the checks, and requires a
/// reason and the host's name.
pub(crate) async fn break_lock(
    client: &Client,
    cluster: &ClusterId,
    token: u64,
    confirmation: &ConfirmationArgs,
    output: Output,
) -> Result<Exit, Error> {
    let locks = show::fetch_locks(client).await?;
    let active_lock = locks.iter().find(|lock| &lock.cluster == cluster && lock.state != "broken");
    let holder = active_lock.and_then(|it| Some((it.host.clone()?, it.rollout.clone()?, it.token)));
    let Some((host, rollout, current)) = holder else {
        return Err(Error::refused(
            Code::NoSuchObject,
            format!("no host of cluster `{cluster}` is locked"),
        )
        .hint("`grayfin lock show` lists all locks"));
    };
    if current.0 != token {
        return Err(Error::refused(
            Code::TokenStale,
            format!("the lock now has fencing token {current}, not {token}"),
        )
        .hint(format!("check again: `grayfin lock show {cluster}`")));
    }

    show_host(client, &host, output).await?;
    // The checks are run now, for the operator to read; they do not decide.
    let explanation = show::fetch_explanation(client, Some(&rollout)).await?;
    let width = output.width();
    output.print_note(&show::draw_explanation(&explanation, width).render(false));
    output.print_note(&format!(
        "If you break the lock, rollout {rollout} ends as failed, and `{host}` stays as it is \
         now. The next rollout still needs the agent of `{host}`, or `grayfin host declare-dead \
         {host} --token {token}` if the host has no power."
    ));

    let request = ControlRequest {
        rollout: rollout.to_string(),
        action: ControlAction::BreakHold.into(),
        token,
        host: host.to_string(),
        ..ControlRequest::default()
    };
    confirm_and_send(client, request, confirmation, "break its lock", output).await
}

/// Declares a host dead: shows what is known of it, warns, and requires a reason and the host's
/// name.
pub(crate) async fn declare_dead(
    client: &Client,
    DeclareDeadArgs { host, token, confirmation }: &DeclareDeadArgs,
    output: Output,
) -> Result<Exit, Error> {
    // A removed host is not listed and cannot be shown, but it can still be declared dead.
    if show::fetch_hosts(client).await?.iter().any(|line| line.host == *host) {
        show_host(client, host, output).await?;
    }
    output.print_note(&format!(
        "WARNING: make sure that `{host}` has no power and cannot start on its own. If it still \
         runs, two hosts can be down at once. To come back, it needs a new certificate."
    ));

    let request = ControlRequest {
        action: ControlAction::AttestPoweredOff.into(),
        token: *token,
        host: host.to_string(),
        ..ControlRequest::default()
    };
    let exit = confirm_and_send(client, request, confirmation, "declare it dead", output).await?;

    let lines = show::fetch_hosts(client).await.unwrap_or_default();
    let problems = lines.iter().filter(|line| line.host == *host).flat_map(|line| &line.problems);
    problems.filter(|it| it.code == Code::PoweredOff).for_each(|it| output.print_note(&it.detail));
    Ok(exit)
}

/// Readmits a host: shows what is known of it, explains the effect, and requires a reason and the
/// host's name. The coordinator checks again that its nodes run and respond.
pub(crate) async fn readmit(
    client: &Client,
    place: &ClusterHost,
    confirmation: &ConfirmationArgs,
    output: Output,
) -> Result<Exit, Error> {
    let ClusterHost { cluster, host } = place;
    if let Some(tool) = show_host(client, host, output).await?.lent_to {
        output.print_warning(&format!(
            "{host} is lent to `{tool}`. This ends its turn, and another host may go down: first \
             check that nothing of that command runs any more, on any machine."
        ));
    }
    output.print_note(&format!(
        "The agent of `{host}` continues with the ledger that it has. It closes an open lock \
         there and undoes nothing. First check that nothing is half done: every node runs the \
         right version, no systemd unit of it is masked, and its software directory has no \
         `.grayfin-held` (`grayfin help GF0604`)."
    ));

    let request = ControlRequest {
        action: ControlAction::Readmit.into(),
        host: host.to_string(),
        cluster: cluster.to_string(),
        ..ControlRequest::default()
    };
    confirm_and_send(client, request, confirmation, "readmit it", output).await
}

pub(crate) async fn acknowledge(
    client: &Client,
    args: &AcknowledgeArgs,
    output: Output,
) -> Result<Exit, Error> {
    let HostInCluster { cluster, host } = &args.place;
    let lines = show::fetch_hosts(client).await?;
    for failure in lines.iter().filter(|it| it.host == *host).flat_map(|it| &it.failures) {
        let is_in_cluster = cluster.as_ref().is_none_or(|it| *it == failure.cluster);
        let will_be_cleared = failure.holds_host || args.clear_version;
        if is_in_cluster && will_be_cleared {
            output.print_note(&failure.text);
        }
    }

    let request = ControlRequest {
        request_id: new_request_id(),
        action: ControlAction::AcknowledgeHost.into(),
        host: host.to_string(),
        cluster: cluster.as_ref().map(ToString::to_string).unwrap_or_default(),
        clears_version: args.clear_version,
        reason: args.reason.clone(),
        ..ControlRequest::default()
    };
    control::send_control(client, request, output).await
}

pub(crate) async fn mute(
    client: &Client,
    HostInCluster { cluster, host }: &HostInCluster,
    reason: &str,
    output: Output,
) -> Result<Exit, Error> {
    let request = ControlRequest {
        request_id: new_request_id(),
        cluster: cluster.as_ref().map(ToString::to_string).unwrap_or_default(),
        reason: reason.to_owned(),
        ..control::control_request(ControlAction::MuteHost, Some(host))
    };
    control::send_control(client, request, output).await
}

async fn show_host(client: &Client, host: &HostId, output: Output) -> Result<HostInfo, Error> {
    let lines = show::fetch_hosts(client).await?;
    let Some(line) = lines.into_iter().find(|line| &line.host == host) else {
        return Err(Error::refused(Code::NoSuchObject, format!("no host `{host}` has joined"))
            .hint("`grayfin hosts` lists all hosts"));
    };
    output.print_note(&show::draw_hosts(std::slice::from_ref(&line), output.width()).render(false));
    Ok(line)
}

/// Sends a request once the reason and the host's name were given.
async fn confirm_and_send(
    client: &Client,
    request: ControlRequest,
    confirmation: &ConfirmationArgs,
    action: &str,
    output: Output,
) -> Result<Exit, Error> {
    let reason = confirm_host(confirmation, &request.host, action, output)?;
    control::send_control(
        client,
        ControlRequest { request_id: new_request_id(), reason, ..request },
        output,
    )
    .await
}

/// Returns the reason. It is asked for only once the host's name was typed or given.
fn confirm_host(
    confirmation: &ConfirmationArgs,
    host: &str,
    action: &str,
    output: Output,
) -> Result<String, Error> {
    let reason = confirmation.reason.clone().filter(|it| !it.trim().is_empty());
    if confirmation.confirm.is_none() && !output.is_interactive() {
        let hint = format!("add `--confirm {host}` and `--reason` to do it without a question");
        return Err(Error::no_terminal(hint));
    }
    if reason.is_none() && !output.is_interactive() {
        return Err(Error::usage(format!("to {action}, give a `--reason`")));
    }

    let typed_name = match &confirmation.confirm {
        Some(name) => name.to_string(),
        None => output.prompt(&format!("Type `{host}` to {action}: "))?,
    };
    if typed_name != host {
        return Err(Error::unconfirmed(format!(
            "`{typed_name}` is not `{host}`: nothing was done"
        )));
    }

    let reason = match reason {
        Some(reason) => Some(reason),
        None => placeholders::ask(output, "Type a reason to continue, or nothing to stop:")?,
    };
    reason.ok_or_else(|| Error::unconfirmed("nothing was changed"))
}

#[cfg(test)]
mod tests {
    use std::{
        fs,
        os::unix::fs::{MetadataExt, lchown},
        path::Path,
    };

    use grayfin_types::Incarnation;

    use super::state_commands::{chown_state, next_incarnation};

    #[test]
    #[ignore = "needs root: `cargo lab suite --part root` runs it"]
    fn state_restored_by_root_is_owned_by_the_coordinators_account() {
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
        chown_state(&dir, &key).unwrap();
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
