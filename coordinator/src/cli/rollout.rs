//! The `grayfin rollout` subcommands.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use grayfin_proto::cli::command_line;
use grayfin_proto::v1::{ControlAction, ControlRequest};
use grayfin_types::{ClusterId, Code, HostId, RolloutId, rollout::RolloutStatus};

use crate::cli::{
    client::{Client, new_request_id},
    control::{action_names, control_request, send_control},
    output::{Error, Exit, Output, Override},
    plan::{self, PlanArgs, RestartArgs, RollbackArgs, StartArgs},
    repair::{self, RepairArgs},
    show, watch, web,
};

#[derive(Debug, Subcommand)]
pub(crate) enum RolloutCommand {
    /// Upgrade a cluster: show the plan, ask you, then start
    #[command(mut_arg("restart", |arg| arg.hide(true)), mut_arg("hosts", |arg| arg.help("Upgrade only this failed host; may be repeated")))]
    #[command(mut_arg("rollback", |arg| arg.hide(true)), mut_arg("vendor_confirmed", |arg| arg.hide(true)))]
    Start {
        #[command(flatten)]
        plan: PlanArgs,
        #[command(flatten)]
        start_args: StartArgs,
        /// With `--watch`: stop watching when it halts, also without a terminal
        #[arg(long, requires = "watch")]
        until_halt: bool,
    },
    /// Restart a cluster host by host, so that changed settings take effect
    Restart {
        #[command(flatten)]
        restart: RestartArgs,
        #[command(flatten)]
        start_args: StartArgs,
        /// With `--watch`: stop watching when it halts, also without a terminal
        #[arg(long, requires = "watch")]
        until_halt: bool,
    },
    /// Attempt to bring back the version from before a patch upgrade, on the current data
    Rollback {
        #[command(flatten)]
        rollback: RollbackArgs,
        #[command(flatten)]
        start_args: StartArgs,
        /// With `--watch`: stop watching when it halts, also without a terminal
        #[arg(long, requires = "watch")]
        until_halt: bool,
    },
    /// Lead out of a halt or a failure: choose a way, end the halted rollout, and repair the failed
    /// hosts
    Repair(RepairArgs),
    /// Watch a rollout until it ends; on a terminal also until it halts. CTRL-C ends only the view
    Watch {
        /// The rollout; the newest if none is named
        id: Option<RolloutId>,
        /// Print the events, beginning with this one; without it, a terminal has a live view
        #[arg(long, value_name = "SEQ")]
        from: Option<u64>,
        /// Print every event, instead of the live view or the short log
        #[arg(long)]
        verbose: bool,
        /// Stop when it halts, also without a terminal
        #[arg(long)]
        until_halt: bool,
    },
    /// Show the state of a rollout
    Status {
        /// The rollout; the newest if none is named
        id: Option<RolloutId>,
    },
    /// List rollouts, newest first
    List {
        /// Only those of this cluster
        cluster: Option<ClusterId>,
    },
    /// Write a rollout's page with all its events as one HTML file, which needs no server
    Report {
        /// The rollout; the newest if none is named
        id: Option<RolloutId>,
        /// The file to write
        #[arg(long, value_name = "FILE")]
        output: PathBuf,
    },
    /// Finish the present host, then pause
    Pause(RolloutActionArgs),
    /// Continue after a pause, or after a halt when the cause is fixed; accept the loss of a feed
    /// that the rollout waits for
    Resume {
        #[command(flatten)]
        args: ResumeArgs,
        /// Then watch it
        #[arg(long)]
        watch: bool,
    },
    /// End the rollout; a host that is down comes up first, unless you leave it down
    Abort(AbortArgs),
    /// Try the failed step again
    Retry(ResumeArgs),
    /// Leave a host as it is, and continue with the others
    Skip {
        #[command(flatten)]
        action_args: RolloutActionArgs,
        /// The host; if not given, the one that failed
        #[arg(long)]
        host: Option<HostId>,
    },
    /// Bring the present host back to the old version, if that is still possible
    RollbackHost(RolloutActionArgs),
    /// Let maintenance of a cluster continue after a rollout has lost rows, or could not read them
    /// back
    AcknowledgeLoss {
        /// The rollout that lost them
        id: RolloutId,
        /// What became of the rows, for the report
        #[arg(long)]
        reason: String,
    },
}

#[derive(Debug, Clone, Args)]
pub(crate) struct ResumeArgs {
    #[command(flatten)]
    action_args: RolloutActionArgs,
    /// Vouch for what Grayfin cannot read on one host: `memory-loss`, `versions` or `nodes-ready`;
    /// may be repeated. `failed-version` continues with a version that has failed in another
    /// cluster
    #[arg(long = "override", value_name = "CHECK=REASON")]
    overrides: Vec<Override>,
    /// The host that you vouch for; if not given, the locked one
    #[arg(long, requires = "overrides")]
    host: Option<HostId>,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct AbortArgs {
    #[command(flatten)]
    action_args: RolloutActionArgs,
    /// Leave a failed host as it is, so that another rollout can repair it. Recovery and automatic
    /// restarts resume
    #[arg(long, requires = "reason")]
    leave_down: bool,
    /// Even if recovery could fill the disks of the other hosts
    #[arg(long, requires = "leave_down")]
    accept_disk_risk: bool,
}

impl AbortArgs {
    fn to_request(&self) -> ControlRequest {
        let action = if self.leave_down { ControlAction::LeaveDown } else { ControlAction::Abort };
        ControlRequest { accept_disk_risk: self.accept_disk_risk, ..control_request(action, None) }
    }
}

impl ResumeArgs {
    fn to_request(&self, action: ControlAction) -> ControlRequest {
        let overrides = self.overrides.iter().map(|it| (it.gate.clone(), it.reason.clone()));
        ControlRequest {
            overrides: overrides.collect(),
            ..control_request(action, self.host.as_ref())
        }
    }
}

#[derive(Debug, Clone, Args)]
pub(crate) struct RolloutActionArgs {
    /// The rollout; not needed if only one runs
    pub(crate) id: Option<RolloutId>,
    /// The reason, for the event log
    #[arg(long, default_value = "")]
    pub(crate) reason: String,
}

pub(crate) async fn run(
    client: &Client,
    verb: &RolloutCommand,
    language_option: command_line::LanguageOption,
    output: Output,
) -> Result<Exit, Error> {
    match verb {
        RolloutCommand::Start { plan: args, start_args, until_halt } => {
            plan::start(client, args, start_args, *until_halt, output).await
        }
        RolloutCommand::Restart { restart, start_args, until_halt } => {
            plan::start(client, &restart.to_plan_args(), start_args, *until_halt, output).await
        }
        RolloutCommand::Rollback { rollback, start_args, until_halt } => {
            plan::start(client, &rollback.to_plan_args(), start_args, *until_halt, output).await
        }
        RolloutCommand::Repair(args) => repair::run(client, args, output).await,
        RolloutCommand::Watch { id, from, verbose, until_halt } => {
            let from = from.or_else(|| verbose.then_some(1));
            watch::run(client, id.as_ref(), from, *until_halt, output).await
        }
        RolloutCommand::Status { id } => show::status(client, id.as_ref(), output).await,
        RolloutCommand::List { cluster } => show::list(client, cluster.as_ref(), output).await,
        RolloutCommand::Report { id, output: file } => {
            web::report(client, id.as_ref(), file, language_option.lang, output).await
        }
        RolloutCommand::Pause(args) => {
            control_rollout(client, control_request(ControlAction::Pause, None), args, output).await
        }
        RolloutCommand::Resume { args, watch } => {
            let request = args.to_request(ControlAction::Resume);
            let Some(id) =
                choose_rollout(client, request.action(), &args.action_args, output).await?
            else {
                return Ok(Exit::Refused);
            };
            let action_args =
                RolloutActionArgs { id: Some(id.clone()), ..args.action_args.clone() };
            let exit = control_rollout(client, request, &action_args, output).await?;
            if *watch { watch::run(client, Some(&id), None, false, output).await } else { Ok(exit) }
        }
        RolloutCommand::Abort(args) => {
            control_rollout(client, args.to_request(), &args.action_args, output).await
        }
        RolloutCommand::Retry(args) => {
            let request = args.to_request(ControlAction::Retry);
            control_rollout(client, request, &args.action_args, output).await
        }
        RolloutCommand::Skip { action_args, host } => {
            control_rollout(
                client,
                control_request(ControlAction::Skip, host.as_ref()),
                action_args,
                output,
            )
            .await
        }
        RolloutCommand::RollbackHost(args) => {
            control_rollout(
                client,
                control_request(ControlAction::RollbackHost, None),
                args,
                output,
            )
            .await
        }
        RolloutCommand::AcknowledgeLoss { id, reason } => {
            let args = RolloutActionArgs { id: Some(id.clone()), reason: reason.clone() };
            control_rollout(
                client,
                control_request(ControlAction::AcknowledgeLoss, None),
                &args,
                output,
            )
            .await
        }
    }
}

/// Sends a control action to the named rollout, or to the only running one.
async fn control_rollout(
    client: &Client,
    request: ControlRequest,
    args: &RolloutActionArgs,
    output: Output,
) -> Result<Exit, Error> {
    let Some(id) = choose_rollout(client, request.action(), args, output).await? else {
        return Ok(Exit::Refused);
    };
    let request = ControlRequest {
        request_id: new_request_id(),
        rollout: id.to_string(),
        reason: args.reason.clone(),
        ..request
    };
    send_control(client, request, output).await
}

/// `None` if the operator declines to abort the rollout of somebody else.
async fn choose_rollout(
    client: &Client,
    action: ControlAction,
    args: &RolloutActionArgs,
    output: Output,
) -> Result<Option<RolloutId>, Error> {
    let id = match &args.id {
        Some(id) => id.clone(),
        None => {
            let (verb, _) = action_names(action);
            let status = fetch_running_rollout(client, verb).await?;
            let RolloutStatus { cluster, by, .. } = &status;
            output.print_note(&format!(
                "The rollout of {}, started by {by}:",
                crate::event_text::rollout_title(&status)
            ));

            // An abort cannot be undone, so ask before aborting somebody else's rollout.
            let is_abort = matches!(action, ControlAction::Abort | ControlAction::LeaveDown);
            let can_ask = output.terminal && output.is_interactive();
            let question = format!("Abort the rollout of {cluster}, which {by} has started?");
            if is_abort && can_ask && !client.is_named(by) && !output.confirm(&question)? {
                output.print_note("Nothing was changed.");
                return Ok(None);
            }
            status.id
        }
    };

    Ok(Some(id))
}

/// Returns the default rollout for a command that names none.
async fn fetch_running_rollout(client: &Client, verb: &str) -> Result<RolloutStatus, Error> {
    select_running(&show::fetch_rollouts(client).await?, &show::cluster_from_env(), verb)
}

/// Selects the only unfinished rollout, within `cluster` if one is given.
fn select_running(
    rollouts: &[RolloutStatus],
    cluster: &str,
    verb: &str,
) -> Result<RolloutStatus, Error> {
    let is_in_cluster =
        |status: &&RolloutStatus| cluster.is_empty() || status.cluster.as_str() == cluster;
    let unfinished: Vec<&RolloutStatus> =
        rollouts.iter().filter(|status| !status.state.is_final()).filter(is_in_cluster).collect();

    match unfinished.as_slice() {
        [only] => Ok((*only).clone()),
        [] => Err(Error::refused(Code::NoSuchObject, "no rollout is running")
            .hint("`grayfin rollout list` shows all; give the ID of the one that you mean")),
        [first, ..] => {
            let names: Vec<String> =
                unfinished.iter().map(|it| format!("{} of {}", it.id, it.cluster)).collect();
            Err(Error::usage(format!("which rollout? Running are {}", names.join(", ")))
                .hint(format!("`grayfin rollout {verb} {}`", first.id)))
        }
    }
}

#[cfg(test)]
mod tests {
    use grayfin_types::rollout::RolloutState;

    use super::*;
    use crate::cli::tests::status;

    #[test]
    fn no_id_is_needed_where_one_rollout_runs() {
        let of = |id: &str, cluster: &str, state| RolloutStatus {
            id: id.parse().unwrap(),
            cluster: cluster.parse().unwrap(),
            state,
            ..status()
        };
        let ended = of("aa", "trade", RolloutState::Succeeded);
        let (one, other) =
            (of("bb", "trade", RolloutState::Halted), of("cc", "risk", RolloutState::Running));
        let chosen = |all: &[RolloutStatus], cluster: &str| select_running(all, cluster, "retry");
        assert_eq!(chosen(&[ended.clone(), one.clone()], "").unwrap().id.as_str(), "bb");
        let both = [ended.clone(), one, other];
        assert_eq!(chosen(&both, "risk").unwrap().id.as_str(), "cc");
        let which = chosen(&both, "").unwrap_err();
        assert_eq!(which.exit, Exit::Usage);
        assert!(which.message.contains("bb of trade, cc of risk"), "{}", which.message);
        assert_eq!(which.hints, ["`grayfin rollout retry bb`"]);
        assert_eq!(chosen(&[ended], "").unwrap_err().code, Some(Code::NoSuchObject));
    }
}
