//! `grayfin turn`: runs the user's command while a host is locked for it.

mod process;

use std::{
    cell::Cell,
    convert::Infallible,
    ffi::OsString,
    path::Path,
    time::{Duration, Instant},
};

use clap::Args;
use grayfin_coordinator_core::{advice::turns::ToolExit, gates, status_view::describe_waits};
use grayfin_proto::{
    util::{backoff::Backoff, boot::boot_id},
    v1::{ControlAction, ControlRequest, RolloutName},
};
use grayfin_types::{
    ClusterId, Code, HostId, RolloutId,
    host::MemoryObject,
    host_sequence::SequenceState,
    plan::{MaintenanceTurn, PlanRequest, PlanResponse},
    reason::{Reason, Responsible},
    rollout::{HostInfo, HostPhase, RolloutState, RolloutStatus},
    step::Step,
};
use serde_json::json;
use tokio::time::sleep;

use self::process::{Process, Signals};
use crate::cli::{
    client::{CONTROL_MAX, Client, new_request_id, operator_client},
    output::{self, Error, Exit, Output, Override, ensure_accepted},
    plan,
    show::{self, READ_MAX},
};

/// The poll interval while waiting for the host to be lent. Each poll renews the request.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Between two checks that the host is still lent, while the command runs.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);

/// A client that runs renews its turn within this time.
const RENEWS_WITHIN: Duration = Duration::from_secs(5);

/// The maximum backoff between requests for a turn: each one triggers a full inspection of the
/// cluster.
const REQUEST_BACKOFF_MAX: Duration = Duration::from_secs(30);

/// How long to wait for an abandoned turn to end, or to be lent after all.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(60);

/// How long to wait for the coordinators after the command, which may have rebooted them.
const REPORT_EXIT_TIMEOUT: Duration = Duration::from_mins(15);

#[derive(Debug, Clone, Args)]
pub(crate) struct TurnArgs {
    /// The host that the command takes down
    host: HostId,
    /// How long to wait for the turn
    #[arg(long, value_name = "DURATION", default_value = "1h")]
    wait: grayfin_proto::cli::input::Duration,
    /// Ignore a check, with a reason for the event log; may be repeated
    #[arg(long = "override", value_name = "CHECK=REASON")]
    overrides: Vec<Override>,
    /// The command reboots the host, perhaps after its own exit: keep the turn until the host has
    /// rebooted
    #[arg(long)]
    reboots: bool,
    /// End a turn when nothing of its command runs any more; the host stays locked until the
    /// cluster is healthy
    #[arg(long, conflicts_with_all = ["command", "wait", "overrides", "reboots"])]
    end: bool,
    /// With `--end`: also while its `grayfin turn` still runs
    #[arg(long, requires = "end", conflicts_with = "command")]
    force: bool,
    /// The command; it runs on THIS machine, as you: reach the host with `ssh`
    #[arg(last = true, required_unless_present = "end")]
    command: Vec<OsString>,
}

/// State of one run of `grayfin turn`.
struct TurnContext<'a> {
    client: &'a Client,
    output: Output,
    turn: &'a MaintenanceTurn,
    deadline: Instant,
    /// The code of the last wait reason printed.
    last_wait_code: Option<Code>,
    /// With `--reboots`, the host's boot ID just before the command began.
    boot_id: Option<String>,
}

/// Takes the turn, runs the command, and releases the turn if the command has provably finished.
pub(crate) async fn run(client: &Client, args: &TurnArgs, output: Output) -> Result<Exit, Error> {
    let Some((program, arguments)) = args.command.split_first() else {
        return end_turn(client, &args.host, args.force, output).await;
    };

    let tool = Path::new(program).file_name().unwrap_or(program).to_string_lossy().into_owned();
    let turn = MaintenanceTurn {
        host: args.host.clone(),
        tool,
        boot_id: boot_id().ok(),
        renews: true,
        reboots: args.reboots,
    };

    let hosts = show::fetch_hosts(client).await?;
    let cluster = any_cluster_of(&hosts, &turn)?;
    print_command_location(&hosts, &turn, output);

    let request = PlanRequest {
        turn: Some(turn.clone()),
        overrides: args.overrides.iter().map(|it| (it.gate.clone(), it.reason.clone())).collect(),
        ..PlanRequest::new(cluster.clone(), "")
    };
    let mut signals = Signals::new().map_err(|e| Error::from_chain(Exit::Internal, &e))?;
    let deadline = Instant::now() + Duration::from_millis(args.wait.ms);
    let mut ctx =
        TurnContext { client, output, turn: &turn, deadline, last_wait_code: None, boot_id: None };
    let Some(id) = ctx.request_turn(&request, &mut signals).await? else {
        return Ok(Exit::Interrupted);
    };

    let wait_end = tokio::select! {
        biased;
        _ = signals.next() => Ok(TurnWaitEnd::Interrupted),
        lent = ctx.wait_until_lent(&id) => lent.map(|()| TurnWaitEnd::Lent),
    };
    let result = match wait_end {
        Ok(TurnWaitEnd::Lent) => {
            output.print_note(&format!("{} has its turn, as rollout {id}.", turn.host));
            match Process::spawn(program, arguments) {
                Ok(process) => return ctx.supervise(&id, process, &mut signals).await,
                Err(e) => Err(Error::usage(format!("run `{}`: {e}", program.to_string_lossy()))),
            }
        }
        Ok(TurnWaitEnd::Interrupted) => Ok(Exit::Interrupted),
        Err(error) => Err(error),
    };

    // The command never ran, so release the turn.
    tokio::select! {
        released = release_turn(client, &id) => if let Err(error) = released {
            output::print_error(&error.hint(end_turn_hint(&turn.host)), output.json);
        },
        _ = signals.next() => {}
    }
    result
}

/// What ended the wait for a turn.
enum TurnWaitEnd {
    Lent,
    Interrupted,
}

/// Returns any cluster of the turn's host: the coordinators lock and check all that it serves.
fn any_cluster_of<'a>(
    hosts: &'a [HostInfo],
    turn: &MaintenanceTurn,
) -> Result<&'a ClusterId, Error> {
    let line = hosts.iter().find(|line| line.host == turn.host);
    let Some(cluster) = line.and_then(|line| line.clusters.first()) else {
        return Err(Error::refused(
            Code::NoSuchObject,
            format!("there is no host `{}`", turn.host),
        )
        .hint("`grayfin hosts` lists them"));
    };
    Ok(cluster)
}

/// Prints which machine runs the command. Users expect it to be the host that they named.
fn print_command_location(hosts: &[HostInfo], turn: &MaintenanceTurn, output: Output) {
    let MaintenanceTurn { host, tool, boot_id, .. } = turn;
    let is_local = |line: &&HostInfo| boot_id.is_some() && line.boot_id == *boot_id;
    match hosts.iter().filter(is_local).collect::<Vec<_>>().as_slice() {
        [local] if local.host == *host => {
            output.print_note(&format!("`{tool}` will run on this machine, which is {host}."));
        }
        [HostInfo { host: local_host, .. }] => {
            Output { quiet: false, ..output }.print_note(&format!(
                "WARNING: `{tool}` will run on THIS machine, which is {local_host}, NOT on \
                 {host}. Only {host} gets locked, so the command must not take {local_host} down. \
                 Use `ssh {host}` in it."
            ));
        }
        _ => output
            .print_note(&format!("`{tool}` will run on THIS machine. {host} only gets locked.")),
    }
}

fn end_turn_hint(host: &HostId) -> String {
    format!("if the turn stays taken, `grayfin turn {host} --end` ends it")
}

/// Retries a call on transient errors until the deadline.
async fn retry_until<T>(
    deadline: Instant,
    call: impl AsyncFn() -> Result<T, Error>,
) -> Result<T, Error> {
    loop {
        match call().await {
            Err(error) if error.is_transient() && Instant::now() < deadline => {
                sleep(POLL_INTERVAL).await;
            }
            result => return result,
        }
    }
}

impl TurnContext<'_> {
    /// Requests the turn, retrying until the cluster is free and healthy. `None` after a signal.
    async fn request_turn(
        &mut self,
        request: &PlanRequest,
        signals: &mut Signals,
    ) -> Result<Option<RolloutId>, Error> {
        let mut backoff = Backoff::starting_at(Duration::from_secs(1));
        let mut request_id = new_request_id();
        loop {
            // A signal is handled only after the response, so that a turn that has begun is
            // withdrawn immediately.
            let result =
                plan::send_start(self.client, request, request_id.clone(), String::new()).await;
            let error = match result {
                // Retry with the same ID: only the response may have been lost.
                Err(error) if error.is_transient() => {
                    self.print_unreachable(&error);
                    error
                }
                Err(error) => return Err(error),
                Ok(started) => {
                    let response: PlanResponse =
                        super::names::read_document("PlanAnswer", started.answer.as_ref())?;
                    if let Ok(id) = started.rollout.parse() {
                        print_memory(&response, &self.turn.host, self.output);
                        return Ok(Some(id));
                    }
                    request_id = new_request_id();
                    self.handle_refusal(request, &response)?
                }
            };

            let remaining = self.deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Err(Error { exit: Exit::Waiting, ..error });
            }
            tokio::select! {
                () = sleep(backoff.advance(REQUEST_BACKOFF_MAX).min(remaining)) => {}
                _ = signals.next() => return Ok(None),
            }
        }
    }

    /// Returns why a request was refused. It is an `Err` if waiting does not help.
    fn handle_refusal(
        &mut self,
        request: &PlanRequest,
        response: &PlanResponse,
    ) -> Result<Error, Error> {
        let failures = gates::failures(&response.findings);
        let error = plan::not_started_error(request, &response.findings);
        if failures.iter().any(|why| why.code == Code::BadRequest) {
            return Err(error);
        }
        self.print_wait_reason(&failures);
        Ok(error)
    }

    /// Waits until the host is lent and the cluster can still spare it: its agent's report may have
    /// arrived late.
    async fn wait_until_lent(&mut self, id: &RolloutId) -> Result<(), Error> {
        loop {
            let error = match self.poll_blockers(id).await {
                Ok(None) => return Ok(()),
                Ok(Some(blockers)) => {
                    self.print_wait_reason(&blockers);
                    Error::from_reasons("the turn has not come in time", &blockers)
                }
                Err(error) if error.is_transient() => {
                    self.print_unreachable(&error);
                    error
                }
                Err(error) => return Err(error),
            };

            if Instant::now() >= self.deadline {
                return Err(Error { exit: Exit::Waiting, ..error });
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns what the command still waits for; `None` once it may run.
    async fn poll_blockers(&mut self, id: &RolloutId) -> Result<Option<Vec<Reason>>, Error> {
        let status = self.renew(id).await?;
        if status.stale {
            return Ok(Some(status.waiting));
        }
        if !matches!(status.state, RolloutState::Running | RolloutState::Paused) {
            let message = format!("the command was not run: its turn is {}", status.state);
            return Err(Error::from_reasons(message, &status.waiting));
        }
        if has_had_turn(&status) {
            let message = "the command was not run: somebody has ended its turn";
            return Err(Error::refused(Code::WrongState, message));
        }
        if !is_lent(&status) {
            return Ok(Some(status.waiting));
        }

        if self.turn.reboots {
            // Read the boot ID only now, so that an earlier reboot is not taken for the command's.
            let mut hosts = show::fetch_hosts(self.client).await?.into_iter();
            self.boot_id = hosts.find(|it| it.host == self.turn.host).and_then(|it| it.boot_id);
            if self.boot_id.is_none() {
                return Ok(Some(status.waiting));
            }
        }

        let explanation = show::fetch_explanation(self.client, Some(id)).await?;
        let failures = gates::failures(&explanation.gates);
        let is_taken = explanation.waiting.iter().any(|why| why.code == Code::TurnTaken);
        let may_run = failures.is_empty() && is_taken;
        Ok(if may_run { None } else { Some(failures) })
    }

    async fn renew(&self, id: &RolloutId) -> Result<RolloutStatus, Error> {
        let name = RolloutName { id: id.to_string(), cluster: String::new() };
        let call = async |channel| operator_client(channel).renew_turn(name.clone()).await;
        self.client.fetch_document("RolloutStatus", READ_MAX, call).await
    }

    /// Supervises the command until it exits, regardless of signals.
    async fn supervise(
        &self,
        id: &RolloutId,
        process: Process,
        signals: &mut Signals,
    ) -> Result<Exit, Error> {
        // The command owns the terminal from here on.
        self.client.silence_retries();
        let is_lost = Cell::new(false);
        let result = tokio::select! {
            result = process.wait(signals) => result,
            never = self.monitor_turn(id, &is_lost) => match never {},
        };
        let (exit, code) = result.map_err(|e| {
            Error::from_chain(Exit::Internal, &e).hint(end_turn_hint(&self.turn.host))
        })?;

        // Never exit with 0 if the turn was lost, or the command may not have completed.
        let failure_exit = Exit::OfCommand(code.max(1));
        if !exit.proves_completion() && !is_lost.get() {
            return Err(Error { exit: failure_exit, ..self.in_doubt_error(exit) });
        }
        if exit.proves_completion() {
            tokio::select! {
                () = self.finish_turn(id, &is_lost, code) => {}
                _ = signals.next() => self.output.print_note(&end_turn_hint(&self.turn.host)),
            }
        }
        Ok(if is_lost.get() { failure_exit } else { Exit::OfCommand(code) })
    }

    async fn monitor_turn(&self, id: &RolloutId, is_lost: &Cell<bool>) -> Infallible {
        loop {
            // Unreachable coordinators change nothing: the host stays lent.
            drop(self.check_held(id, is_lost).await);
            sleep(WATCH_INTERVAL).await;
        }
    }

    /// Reports once if the turn no longer protects the command. The command keeps running: killing
    /// it half-way may do more harm.
    async fn check_held(&self, id: &RolloutId, is_lost: &Cell<bool>) -> Result<(), Error> {
        let is_held = match self.renew(id).await {
            Ok(status) => status.stale || (is_lent(&status) && !status.state.is_final()),
            // The coordinators' state was restored from before the turn.
            Err(error) if error.code == Some(Code::NoSuchObject) => false,
            Err(error) => return Err(error),
        };
        if !is_held && !is_lost.get() {
            is_lost.set(true);
            let MaintenanceTurn { host, tool, .. } = self.turn;
            let message = format!("`{tool}` has LOST the turn of {host}: another host may go down");
            let error = Error::refused(Code::TurnLost, message)
                .hint(format!("`grayfin rollout watch {id} --from 1` shows who ended it"));
            output::print_error(&error, self.output.json);
        }
        Ok(())
    }

    /// Reports the command's exit to the coordinators, with retries, and prints what happens next.
    async fn finish_turn(&self, id: &RolloutId, is_lost: &Cell<bool>, code: u8) {
        let deadline = Instant::now() + REPORT_EXIT_TIMEOUT;
        let check_result = match self.check_held(id, is_lost).await {
            Err(error) if error.is_transient() => {
                self.output.print_note(
                    "The command has ended. Waiting for the coordinators, to give the turn back.",
                );
                retry_until(deadline, async || self.check_held(id, is_lost).await).await
            }
            result => result,
        };

        let release_result = match check_result {
            Ok(()) => {
                retry_until(deadline, async || self.report_exit(id, is_lost.get(), code).await)
                    .await
            }
            Err(error) => Err(error),
        };

        match release_result {
            Ok(()) if self.boot_id.is_some() && !is_lost.get() => {
                let host = &self.turn.host;
                self.output.print_note(&format!(
                    "The turn of {host} ends when it has rebooted and the cluster is healthy: \
                     `grayfin rollout watch {id}`. If no reboot comes: `grayfin turn {host} \
                     --end`."
                ));
            }
            Ok(()) => self.output.print_note(&ending_message(&self.turn.host, id)),
            Err(error) => {
                output::print_error(&error.hint(end_turn_hint(&self.turn.host)), self.output.json);
            }
        }
    }

    /// Gives the host back; with `--reboots`, once it has rebooted.
    async fn report_exit(&self, id: &RolloutId, is_lost: bool, code: u8) -> Result<(), Error> {
        let Some(boot_id) = self.boot_id.clone() else {
            return release_turn(self.client, id).await;
        };
        if is_lost {
            return Ok(());
        }
        let action = ControlAction::AwaitReboot.into();
        let reason = if code == 0 { String::new() } else { format!("exit code {code}") };
        send_request(
            self.client,
            id,
            ControlRequest { action, boot_id, reason, ..ControlRequest::default() },
        )
        .await
    }

    fn in_doubt_error(&self, exit: ToolExit) -> Error {
        let MaintenanceTurn { host, tool, .. } = self.turn;
        let cause = match exit {
            ToolExit::Signalled => format!("a signal has interrupted `{tool}`"),
            ToolExit::Code(code) => {
                format!("`{tool}` exited with {code}, as after a signal or a lost connection")
            }
        };
        let message = format!("the turn of {host} stays taken: the command's work may continue");
        let end_command = format!("grayfin turn {host} --end");
        Error::refused(Code::TurnInDoubt, message).cause(cause).hint(format!(
            "when nothing of that command runs any more, on any machine: `{end_command}`"
        ))
    }

    fn print_wait_reason(&mut self, blockers: &[Reason]) {
        if let Some(wait) = describe_waits(blockers).first() {
            let is_new = self.last_wait_code != Some(wait.code);
            self.print_once(wait.code, &wait.text);
            if is_new && wait.responsible != Responsible::Automatic && !wait.remedy.is_empty() {
                self.output.print_note(&format!("hint: {}", wait.remedy));
            }
        }
    }

    fn print_unreachable(&mut self, error: &Error) {
        self.print_once(error.code.unwrap_or(Code::Unreachable), &error.message);
    }

    fn print_once(&mut self, code: Code, text: &str) {
        if self.last_wait_code.replace(code) != Some(code) {
            self.output.print_note(&format!("Waiting: {text} ({code})"));
        }
    }
}

fn is_lent(status: &RolloutStatus) -> bool {
    status.hosts.iter().any(|run| run.sequence == Some(SequenceState::Lent))
}

/// Tells whether the host was given back.
fn has_had_turn(status: &RolloutStatus) -> bool {
    status.hosts.iter().any(|run| {
        let join_phase = HostPhase::Working { step: Step::Join };
        [join_phase, HostPhase::Recovering, HostPhase::Done].contains(&run.phase)
            || matches!(run.sequence, Some(SequenceState::Up | SequenceState::Failed { .. }))
    })
}

/// Gives a lent host back, or withdraws the request if the host is not lent yet. Resumes a turn
/// that has halted after its command.
async fn release_turn(client: &Client, id: &RolloutId) -> Result<(), Error> {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    loop {
        let status = show::fetch_rollout(client, Some(id)).await?;
        if is_lent(&status) || (status.state == RolloutState::Halted && has_had_turn(&status)) {
            return send_action(client, id, ControlAction::GiveBack).await;
        }
        if !status.stale && (status.state.is_final() || has_had_turn(&status)) {
            return Ok(());
        }

        if !status.stale && status.state != RolloutState::Aborting {
            send_action(client, id, ControlAction::Abort).await?;
        }
        if Instant::now() >= deadline {
            return Err(Error::from_reasons("the turn is not over yet", &status.waiting));
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn send_action(client: &Client, id: &RolloutId, action: ControlAction) -> Result<(), Error> {
    send_request(client, id, ControlRequest { action: action.into(), ..ControlRequest::default() })
        .await
}

async fn send_request(
    client: &Client,
    id: &RolloutId,
    request: ControlRequest,
) -> Result<(), Error> {
    let request =
        ControlRequest { request_id: new_request_id(), rollout: id.to_string(), ..request };
    let call = async |channel| operator_client(channel).control(request.clone()).await;
    ensure_accepted(client.call(CONTROL_MAX, call).await?, format!("the turn {id} was not ended"))
}

fn ending_message(host: &HostId, id: &RolloutId) -> String {
    format!("The turn of {host} ends when the cluster is healthy: `grayfin rollout watch {id}`.")
}

/// Whether a `grayfin turn` still renews the turn. Waits for a new renewal, because a client that
/// has just exited has a recent one too. `silent_ms` is the time since the last renewal.
async fn is_renewed(
    client: &Client,
    id: &RolloutId,
    mut silent_ms: Option<u64>,
) -> Result<bool, Error> {
    let started_at = Instant::now();
    let mut waited = Duration::ZERO;
    while let Some(silence) = silent_ms.map(Duration::from_millis).filter(|it| *it < RENEWS_WITHIN)
    {
        if silence < waited {
            return Ok(true);
        }
        sleep(POLL_INTERVAL).await;
        // Before the request, so that a slow response is not taken for a renewal.
        waited = started_at.elapsed();
        let rollouts = show::fetch_rollouts(client).await?;
        silent_ms = rollouts.iter().find(|it| it.id == *id).and_then(|it| it.silent_ms);
    }
    Ok(false)
}

/// Warns of what a restart of the host's nodes loses. Grayfin cannot know whether the command
/// restarts them.
fn print_memory(response: &PlanResponse, host: &HostId, output: Output) {
    let host_plan = response.plan.as_ref().and_then(|plan| plan.host(host));
    let lost_objects = host_plan.iter().flat_map(|it| &it.memory).filter(|it| !it.survives_restart);
    let names: Vec<String> = lost_objects.map(MemoryObject::loss_name).collect();
    if !names.is_empty() {
        let names = names.join(", ");
        output.print_warning(&format!(
            "a restart of the nodes on {host} loses what is only in memory: {names}"
        ));
    }

    let graphs = response.findings.iter().filter(|it| it.gate == gates::Gate::StreamGraphs);
    graphs.filter_map(|it| it.note.as_deref()).for_each(|note| output.print_warning(note));
}

/// Ends a host's turn (`--end`). Without `force`, refuses while its `grayfin turn` still runs.
async fn end_turn(
    client: &Client,
    host: &HostId,
    force: bool,
    output: Output,
) -> Result<Exit, Error> {
    let current = fetch_open_turn(client, host).await?;
    let Some(RolloutStatus { id, state, by, silent_ms, .. }) = current else {
        let hosts = show::fetch_hosts(client).await?;
        let line = hosts.iter().find(|line| line.host == *host);
        if let Some((message, remedy)) = line.and_then(show::forgotten_turn) {
            return Err(Error::refused(Code::LockOpen, message).hint(remedy));
        }
        return Err(Error::refused(Code::NoSuchObject, format!("nobody has the turn of `{host}`"))
            .hint("`grayfin lock show` says which hosts are locked"));
    };

    if !force && is_renewed(client, &id, silent_ms).await? {
        let message =
            format!("the turn of {host} was not ended: the `grayfin turn` of {by} still runs");
        return Err(Error::refused(Code::TurnTaken, message).hint(format!(
            "ask {by}. To end it all the same, although another host may then go down: `grayfin \
             turn {host} --end --force`"
        )));
    }

    release_turn(client, &id).await?;
    // A paused turn would keep the cluster busy after its end.
    if state == RolloutState::Paused && show::fetch_rollout(client, Some(&id)).await?.state == state
    {
        send_action(client, &id, ControlAction::Resume).await?;
    }

    output.print_json_or_text(&json!({ "id": id, "host": host }), || {
        ending_message(host, &id) + "\n"
    })?;
    Ok(Exit::Done)
}

/// Fetches the host's turn that has not ended, or is still lent.
async fn fetch_open_turn(client: &Client, host: &HostId) -> Result<Option<RolloutStatus>, Error> {
    let is_open = |status: &RolloutStatus| {
        status.turn.as_ref().is_some_and(|turn| turn.host == *host)
            && (!status.state.is_final() || is_lent(status))
    };
    let mut open_turns: Vec<RolloutStatus> = show::fetch_rollouts(client).await?;
    open_turns.retain(is_open);

    // A turn that is lent under a broken lock takes precedence over one queued behind it.
    Ok(open_turns.into_iter().max_by_key(|it| (is_lent(it), it.started_ms)))
}
