//! Stops nodes: the recorded intent, the signal, and the wait for their exit.

use std::time::Duration;

use grayfin_types::{
    Code, NodeAlias,
    host::ProcessIdentity,
    host_sequence::node_state,
    ids::NodeRole,
    rule::test_breaks_rule,
    step::Step,
    text::{format_duration, millis},
};

use crate::{
    probe::node_control::LocalNode,
    process,
    step_context::{Context, Key, StepError, StopPermit, process_error},
    step_summary::StepSummary,
    steps::support::{
        common::fail_point,
        host::HostSteps,
        records::{DOWN, LAUNCH_SPECS, is_signalled, process_key, signal_keys},
        software::running_software::ensure_safe_undo,
        start::node_identity::wait_for_volumes,
        stop::{
            interlock::{InterlockState, installation_interlock},
            permit::{acquire_permit, ensure_restartable},
        },
    },
};

/// Tells whether there is nothing to start again: nothing was stopped in this lock, and nothing
/// has gone down for another reason (a reboot, in which masked units did not start).
pub(in crate::steps) async fn is_untouched(
    host: &HostSteps,
    ctx: &Context,
) -> Result<bool, StepError> {
    if test_breaks_rule("stopped-is-started-again") {
        return Ok(true);
    }
    if ctx.captured(&DOWN)?.is_some() {
        return Ok(false);
    }
    if ctx.captured(&LAUNCH_SPECS)?.is_none() {
        return Ok(true);
    }
    Ok(host.local_nodes(ctx, |_| true).await?.iter().all(|node| node.process.is_some()))
}

/// How often processes may reappear during the stop before it fails. A controller's own restart of
/// a data node takes one round; three mean that something keeps restarting them.
pub(in crate::steps) const ROUNDS_MAX: u32 = 4;

/// How often a permit may expire before it is used.
const TOO_OLD_MAX: u32 = 3;

/// Engages the interlock before the backup does: some sites have a supervisor that restarts a node
/// immediately. Running nodes must be listed again afterwards, because they are also identified by
/// the path of their executable.
pub(in crate::steps) async fn hold_executable(
    host: &HostSteps,
    ctx: &Context,
) -> Result<(), StepError> {
    let steps = host.clone();
    ctx.run_blocking(move |ctx| installation_interlock(ctx).turn_on(&*steps.disk)).await
}

/// Turns the interlock off, so that nodes can start.
pub(in crate::steps) async fn release_executable(
    host: &HostSteps,
    ctx: &Context,
) -> Result<(), StepError> {
    wait_for_server_volume(ctx).await?;
    let steps = host.clone();
    ctx.run_blocking(move |ctx| installation_interlock(ctx).turn_off(&*steps.disk)).await
}

/// The same in an undo, which must start no other software than ran before (S12).
pub(in crate::steps) async fn release_for_undo(
    host: &HostSteps,
    ctx: &Context,
) -> Result<(), StepError> {
    wait_for_server_volume(ctx).await?;
    ensure_safe_undo(host, ctx).await?;
    release_executable(host, ctx).await
}

/// After a reboot the volume with the server's files may be mounted late.
pub(in crate::steps) async fn wait_for_server_volume(ctx: &Context) -> Result<(), StepError> {
    if installation_interlock(ctx).state() == InterlockState::Neither {
        wait_for_volumes(ctx).await?;
    }
    Ok(())
}

/// Stops the nodes: gets a permit, runs the guard, records the intent, signals them at once, and
/// waits for their exit. Does nothing if `nodes` is empty.
pub(in crate::steps) async fn stop_nodes(
    host: &HostSteps,
    ctx: &Context,
    nodes: &[LocalNode],
) -> Result<StepSummary, StepError> {
    if nodes.is_empty() {
        return Ok(StepSummary::default());
    }
    // Check again before the first stop: after a crash, the host agent resumes here, and the
    // result of step `guard` may be stale.
    let is_first_stop = ctx.captured(&DOWN)?.is_none();
    if is_first_stop {
        ensure_restartable(host, ctx).await?;
    }
    record_stop_intent(host, ctx, nodes).await?;
    signal_to_stop(ctx, nodes)?;
    wait_for_exit(ctx, nodes).await
}

/// Gets a permit, runs the guard and records the intent; retries if the disk was so slow that the
/// permit expired. The caller must act immediately.
pub(in crate::steps) async fn record_stop_intent(
    host: &HostSteps,
    ctx: &Context,
    nodes: &[LocalNode],
) -> Result<(), StepError> {
    let mut attempt = 1;
    loop {
        let (permit, _summary) = acquire_permit(host, ctx, &aliases(nodes)).await?;
        match persist_stop_intent(ctx, permit, nodes)? {
            Err(_) if attempt < TOO_OLD_MAX => attempt += 1,
            result => return result,
        }
    }
}

/// Waits until the signalled nodes have exited. Sends SIGKILL only if the policy allows it.
pub(in crate::steps) async fn wait_for_exit(
    ctx: &Context,
    nodes: &[LocalNode],
) -> Result<StepSummary, StepError> {
    let result = wait_or_kill(ctx, &stop_targets(nodes)).await;
    if result.as_ref().is_err_and(|error| error.code == Code::StopFailed) {
        record_stop_timeout(ctx, nodes)?;
    }
    let summary = result?;

    fail_point(if ctx.step() == Step::Quiesce {
        "step.quiesce.stopped"
    } else {
        "step.stop.stopped"
    });
    nodes.iter().for_each(|node| ctx.report_node(&node.spec.alias, node_state::STOPPED));
    Ok(summary)
}

/// Sends the stop signal. Follows [`persist_stop_intent`].
pub(in crate::steps) fn signal_to_stop(
    ctx: &Context,
    nodes: &[LocalNode],
) -> Result<(), StepError> {
    let is_first = ctx.step() == Step::Quiesce;
    fail_point(if is_first { "step.quiesce.going_down" } else { "step.stop.going_down" });
    nodes.iter().for_each(|node| ctx.report_node(&node.spec.alias, node_state::STOPPING));
    signal_all(&stop_targets(nodes))
}

fn aliases(nodes: &[LocalNode]) -> Vec<NodeAlias> {
    nodes.iter().map(|node| node.spec.alias.clone()).collect()
}

/// Nodes without a process are skipped.
pub(in crate::steps) fn stop_targets(nodes: &[LocalNode]) -> Vec<StopTarget> {
    let to_target = |node: &LocalNode| {
        let identity = node.process.clone()?;
        Some(StopTarget { node: node.spec.alias.clone(), identity })
    };
    nodes.iter().filter_map(to_target).collect()
}

/// Time reserved from the step's timeout for SIGKILL to take effect and for a re-probe.
const KILL_MARGIN: Duration = Duration::from_secs(30);

/// Interval between progress reports on a process that is still shutting down.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Divides the timeout for a controller that is known not to exit: it has no data to flush.
const KILLABLE_TIMEOUT_DIVISOR: u32 = 10;

/// A process to signal.
#[derive(Debug, Clone)]
pub(in crate::steps) struct StopTarget {
    /// The node that the process belongs to.
    pub(in crate::steps) node: NodeAlias,
    /// Distinguishes this process from a later one that reuses its PID.
    pub(crate) identity: ProcessIdentity,
}

/// Sends SIGTERM to each process. The targets are persisted beforehand, so that an undo
/// waits for them.
pub(in crate::steps) fn signal_all(processes: &[StopTarget]) -> Result<(), StepError> {
    for target in processes {
        process::send_signal(&target.identity, process::StopSignal::Terminate)
            .map_err(|e| process_error(&e, "end a process"))?;
    }
    Ok(())
}

/// Waits up to `stop_timeout_ms` for the signalled processes to exit. Then sends SIGKILL where the
/// plan allows it, or fails with the names of those that remain.
pub(in crate::steps) async fn wait_or_kill(
    ctx: &Context,
    processes: &[StopTarget],
) -> Result<StepSummary, StepError> {
    let started_at = ctx.now();
    let policy = &ctx.plan().policy;
    // Nodes that are known not to exit, and that an operator allowed by name to be killed.
    let may_kill = |target: &StopTarget| ctx.host_plan().may_kill.contains(&target.node);
    let limit = Duration::from_millis(policy.stop_timeout_ms);
    let limit =
        if processes.iter().all(may_kill) { limit / KILLABLE_TIMEOUT_DIVISOR } else { limit };
    // Reserve time for SIGKILL, but at most half of the step's remaining time.
    let available = ctx.remaining().saturating_sub(KILL_MARGIN).max(ctx.remaining() / 2);
    let timeout = limit.min(available);

    let survivors = wait_for_targets(ctx, processes, timeout).await?;
    if survivors.is_empty() {
        let elapsed = format_duration(millis(ctx.now().duration_since(started_at)));
        return Ok(StepSummary::routine(format!(
            "{} ended after {elapsed}",
            target_names(processes)
        )));
    }

    let protected: Vec<StopTarget> = survivors
        .iter()
        .filter(|target| !policy.allow_kill && !may_kill(target))
        .cloned()
        .collect();
    if !protected.is_empty() {
        let text = format!(
            "{} did not end within {} after SIGTERM; SIGKILL is not allowed by the policy \
             (`--allow-kill`): wait for it, or end it by hand, and retry",
            target_names(&protected),
            format_duration(millis(timeout))
        );
        return Err(StepError::new(Code::StopFailed, text));
    }

    kill_survivors(ctx, &survivors).await.map(StepSummary::from)
}

/// Sends SIGKILL to the processes that have outlived SIGTERM, and waits for them to exit.
async fn kill_survivors(ctx: &Context, survivors: &[StopTarget]) -> Result<String, StepError> {
    let signal_error = |e: process::Error| process_error(&e, "end a process");
    for target in survivors {
        process::send_signal(&target.identity, process::StopSignal::Kill).map_err(signal_error)?;
    }
    let unkillable = wait_for_targets(ctx, survivors, KILL_MARGIN).await?;
    describe_kill(survivors, &unkillable)
}

fn describe_kill(killed: &[StopTarget], unkillable: &[StopTarget]) -> Result<String, StepError> {
    if unkillable.is_empty() {
        let names = target_names(killed);
        return Ok(format!("{names} ended with SIGKILL, as the plan allows"));
    }

    let names = target_names(unkillable);
    let text = format!(
        "{names} do not even end with SIGKILL: they wait for a disk or a network volume that does \
         not answer. See to that, or restart the machine, and retry"
    );
    Err(StepError::new(Code::StopFailed, text))
}

/// Waits for each process to exit, periodically reporting which still run. Returns those that
/// remain.
async fn wait_for_targets(
    ctx: &Context,
    processes: &[StopTarget],
    limit: Duration,
) -> Result<Vec<StopTarget>, StepError> {
    let started_at = ctx.now();
    let deadline = started_at + limit;
    let mut running = processes.to_vec();
    loop {
        let next_report = deadline.min(ctx.now() + PROGRESS_INTERVAL);
        let mut still_running = Vec::new();
        for target in running {
            let exit =
                tokio::time::timeout_at(next_report, process::wait_until_gone(&target.identity));
            match ctx.with_deadline(exit).await? {
                Ok(result) => result.map_err(|e| process_error(&e, "wait for a process's end"))?,
                Err(_) => still_running.push(target),
            }
        }
        running = still_running;
        if running.is_empty() || ctx.now() >= deadline {
            return Ok(running);
        }

        let elapsed = format_duration(millis(ctx.now().duration_since(started_at)));
        for target in &running {
            let text =
                format!("is still stopping: {elapsed} of {}", format_duration(millis(limit)));
            ctx.report_node(&target.node, &text);
        }
    }
}

fn target_names(processes: &[StopTarget]) -> String {
    let names: Vec<&str> = processes.iter().map(|target| target.node.as_str()).collect();
    names.join(", ")
}

/// The process was signalled, but did not exit within the policy's timeout.
const TIMED_OUT: Key<bool> = Key::new("outlived-its-end");

/// The nodes that a rollback waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::steps) enum UndoWait {
    /// Only nodes whose stop has not already timed out. While other nodes of the host are still
    /// down, no time is spent on one that ignores signals.
    Unwatched,
    /// Every signalled node.
    All,
}

/// Persists, in one entry, that these nodes are about to be signalled. The inner error means that
/// the permit has expired: then they are not signalled.
pub(in crate::steps) fn persist_stop_intent(
    ctx: &Context,
    permit: StopPermit,
    nodes: &[LocalNode],
) -> Result<Result<(), StepError>, StepError> {
    let mut new_keys = Vec::new();
    for process in nodes.iter().filter_map(|node| node.process.as_ref()) {
        let (signalled, not_signalled) = signal_keys(ctx, process)?;
        if ctx.captured(&signalled)?.is_none() {
            new_keys.push((signalled, not_signalled));
        }
    }

    let marks = new_keys
        .iter()
        .map(|(signalled, _)| signalled.name().to_owned())
        .chain([DOWN.name().to_owned()]);
    match ctx.record_going_down(permit, marks.collect()) {
        Err(error) if error.code == Code::NoPermit => {
            for (_, not_signalled) in &new_keys {
                ctx.capture(not_signalled, &true)?;
            }
            Ok(Err(error))
        }
        result => result.map(Ok),
    }
}

/// Persists that some of these nodes did not exit within the policy's timeout.
fn record_stop_timeout(ctx: &Context, nodes: &[LocalNode]) -> Result<(), StepError> {
    for process in nodes.iter().filter_map(|node| node.process.as_ref()) {
        ctx.capture(&process_key(&TIMED_OUT, process), &true)?;
    }
    Ok(())
}

/// Waits up to the stop timeout for signalled nodes to exit. Returns whether any did, and so must
/// be restarted. A node that still runs then ignores signals, and counts as up.
pub(in crate::steps) async fn wait_for_signalled(
    host: &HostSteps,
    ctx: &Context,
    is_selected: impl Fn(NodeRole) -> bool,
    scope: UndoWait,
) -> Result<bool, StepError> {
    let mut targets = Vec::new();
    for node in host.local_nodes(ctx, is_selected).await? {
        let Some(identity) = node.process else { continue };
        if !is_signalled(ctx, &identity)? {
            continue;
        }
        let should_wait =
            scope == UndoWait::All || ctx.captured(&process_key(&TIMED_OUT, &identity))?.is_none();
        if should_wait {
            ctx.report_node(&node.spec.alias, "watched: it was told to end");
            targets.push(StopTarget { node: node.spec.alias, identity });
        }
    }
    if targets.is_empty() {
        return Ok(false);
    }

    let limit = Duration::from_millis(ctx.plan().policy.stop_timeout_ms);
    let survivors = wait_for_targets(ctx, &targets, limit.min(ctx.remaining() / 2)).await?;
    Ok(survivors.len() < targets.len())
}

#[cfg(test)]
mod tests {
    use std::{
        io::Read,
        process::{Command, Stdio},
        sync::Arc,
    };

    use grayfin_types::{host_sequence::ReportKind, step::Direction};

    use super::*;
    use crate::{process::identify, step_context::Canceller, testing};

    #[test]
    fn only_the_processes_that_outlive_sigkill_are_named() {
        let identity = identify(std::process::id()).unwrap().unwrap();
        let killed = ["ended", "stuck"]
            .map(|node| StopTarget { node: node.parse().unwrap(), identity: identity.clone() });
        let message = describe_kill(&killed, &killed[1..]).unwrap_err().message;
        assert!(message.contains("stuck") && !message.contains("ended"), "{message}");
    }

    /// The clock runs ahead as soon as everybody waits.
    #[tokio::test(start_paused = true)]
    async fn a_node_that_is_slow_to_stop_is_reported_with_the_remaining_time() {
        let mut child = process::spawn_waiting(&mut Command::new("cat"));
        let identity = identify(child.id()).unwrap().unwrap();
        let double = Arc::new(testing::FakeEnvironment::default());
        let ctx = double.context(testing::step_input(), Step::Quiesce);
        let one = StopTarget { node: "node43".parse().unwrap(), identity };
        let left = wait_for_targets(&ctx, &[one], Duration::from_secs(25)).await.unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(left.len(), 1);
        let said: Vec<String> = double
            .transient_reports()
            .into_iter()
            .filter_map(|(_, _, kind)| match kind {
                ReportKind::Node { alias, state } => Some(format!("{alias} {state}")),
                ReportKind::Started
                | ReportKind::Progress { .. }
                | ReportKind::Finished { .. }
                | ReportKind::Failed { .. }
                | ReportKind::LeftDown { .. }
                | ReportKind::State { .. } => None,
            })
            .collect();
        assert_eq!(
            said,
            ["node43 is still stopping: 10 s of 25 s", "node43 is still stopping: 20 s of 25 s"]
        );
    }

    /// Under load it first writes out what it holds.
    #[tokio::test(start_paused = true)]
    async fn a_node_that_needs_minutes_to_stop_gets_them() {
        let mut child = Command::new("sh")
            .args(["-c", "trap '' TERM; echo; read -r x"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        // Once it has said something, it does not end on the signal.
        child.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        let identity = identify(child.id()).unwrap().unwrap();
        let nodes = [StopTarget { node: "node43".parse().unwrap(), identity }];
        let ctx = Arc::new(testing::FakeEnvironment::default())
            .context(testing::step_input(), Step::Quiesce);
        let limit = Duration::from_secs(1_200);
        let ctx = ctx.for_step(Step::Quiesce, Direction::Forward, limit, Canceller::default());
        let writes_out = async {
            tokio::time::sleep(Duration::from_secs(300)).await;
            child.kill().unwrap();
            child.wait().unwrap();
        };
        signal_all(&nodes).unwrap();
        let (ended, ()) = tokio::join!(wait_or_kill(&ctx, &nodes), writes_out);
        let ended = ended.unwrap();
        assert!(ended.to_string().starts_with("node43 ended after 5m"), "{ended}");
    }
}
