//! Step `join`: verifies that every node of the host runs the new version and is ready, and that no
//! memory-only object is missing unless its loss was accepted.

mod memory;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use grayfin_agent_core::entries::JOINED_PROCESSES;
use grayfin_types::{
    Code, NodeAlias, host::ProcessIdentity, host::describe_unapplied, host_sequence::node_state,
    reason::Observed, vouch::VouchedFact,
};
use tokio::time::Instant;

use self::memory::ensure_nothing_lost;
use crate::{
    host::logs::scripts::ScriptState,
    probe::node_control::{LocalNode, NodeSelfReport},
    step_context::{Context, Key, StepError},
    step_summary::StepSummary,
    steps::support::{
        backup::room::blame_volume,
        common::{is_worker_role, with_remedy},
        hooks::put_into_service,
        host::{HostStep, HostSteps, Precheck},
        start::{
            node_accounts::ensure_same_accounts,
            node_identity::ensure_same_nodes,
            start_logs::{StartProgress, describe_waiting, log_excerpt, log_marks},
            starting::{blame_login, is_version_match, runs_installed_executable},
            startup_scripts::{ScriptVerdict, judge_scripts, read_script_runs},
        },
        stop::{
            memory::TELLS_MEMORY,
            systemd::{move_into_scopes, start_dependent_units},
        },
    },
};

/// How long to wait for what a startup script recreates, unless the node's log shows that one still
/// runs: a node is ready before it has run the script.
const STARTUP_SCRIPT_WAIT: Duration = Duration::from_secs(30);

/// How long nodes with an unreadable version are retried. More time does not change their response,
/// and an operator is needed.
const UNREADABLE_VERSION_TIMEOUT: Duration = Duration::from_secs(10);

/// The coordinator watches these processes from here on, so it also learns of an exit while it was
/// away.
const PROCESSES: Key<BTreeMap<NodeAlias, ProcessIdentity>> = Key::new(JOINED_PROCESSES);

/// The processes that ran when this step began. The controllers get their restart interval back
/// during it, and would replace a node that exits.
const STARTED_PROCESSES: Key<BTreeMap<NodeAlias, ProcessIdentity>> = Key::new("started-processes");

/// The step `join`. Waits until every node is ready on the new version.
pub(super) struct JoinStep;

impl HostStep for JoinStep {
    async fn precheck(_: &HostSteps, _: &Context) -> Result<Precheck, StepError> {
        Ok(Precheck::Ready)
    }

    async fn execute(host: &HostSteps, ctx: &Context) -> Result<StepSummary, StepError> {
        // Check this first: a node under the wrong account may never become ready, and the new
        // version must not be blamed for that.
        ensure_same_accounts(host, ctx).await?;
        let started = record_started_processes(host, ctx).await?;
        let mut poller = host.log_poller(ctx).await?;
        let mut progress = StartProgress::new(ctx, ctx.remaining());
        let mut ready = BTreeSet::new();
        let mut script_waits = BTreeMap::new();
        let scopes = move_into_scopes(host, ctx).await;
        let mut unreadable_since = None;

        loop {
            let JoinRound { waiting, unreadable_count, may_lack_login } =
                poll_nodes(host, ctx, &mut ready, &mut script_waits).await?;
            if waiting.is_empty() {
                break;
            }

            // Give up early if all remaining nodes keep answering without a readable version.
            let is_stuck =
                unreadable_count == waiting.len() && !ctx.is_vouched(VouchedFact::Version);
            let since = unreadable_since.unwrap_or_else(|| ctx.now());
            unreadable_since = is_stuck.then_some(since);
            if is_stuck && ctx.now() >= since + UNREADABLE_VERSION_TIMEOUT {
                return Err(StepError::new(
                    Code::JoinFailed,
                    describe_waiting(host, ctx, &waiting).await,
                ));
            }

            progress.report_if_due(ctx, waiting.iter().map(|(node, why)| (node, why.as_str())));
            if let Err(error) = poller.pause(ctx).await {
                let error = join_error(&error, &describe_waiting(host, ctx, &waiting).await);
                let error = blame_volume(host, ctx, error).await;
                return Err(if may_lack_login {
                    blame_login(host, ctx, error).await
                } else {
                    error
                });
            }
        }

        ensure_no_restart(host, ctx, &started).await?;
        let summary = finish_join(host, ctx, &ready, scopes).await;
        // An exit explains whatever else has failed.
        ensure_no_restart(host, ctx, &started).await.and(summary)
    }

    async fn verify(host: &HostSteps, ctx: &Context) -> Result<StepSummary, StepError> {
        let mut processes = BTreeMap::new();
        for node in host.local_nodes(ctx, |_| true).await? {
            let probe =
                ctx.with_deadline(host.nodes(ctx).probe_node(ctx, &node, &log_marks(ctx)?)).await?;
            if let Some(why) = check_node(host, ctx, &node, &probe).await? {
                let message = format!("`{}`: {why}", node.spec.alias);
                return Err(StepError::new(Code::JoinFailed, message));
            }
            processes.extend(node.process.map(|process| (node.spec.alias, process)));
        }

        ensure_same_accounts(host, ctx).await?;
        // Best effort: without this entry the coordinator takes the processes from the next probe.
        ctx.append_journal(&PROCESSES, &processes).ok();
        let count = processes.len();
        Ok(StepSummary::routine(format!("{count} nodes answer with {}", ctx.plan().target)))
    }
}

/// A retry or a reboot begins with new processes. A resumed attempt keeps those on record.
async fn record_started_processes(
    host: &HostSteps,
    ctx: &Context,
) -> Result<BTreeMap<NodeAlias, ProcessIdentity>, StepError> {
    let recorded = ctx.read_journal(ctx.step(), &STARTED_PROCESSES)?.pop();
    if let Some(processes) = recorded.filter(|_| ctx.is_resumed()) {
        return Ok(processes);
    }

    let nodes = host.local_nodes(ctx, |_| true).await?.into_iter();
    let processes = nodes.filter_map(|node| Some((node.spec.alias, node.process?))).collect();
    // Best effort: a full disk must not keep the host from joining.
    ctx.append_journal(&STARTED_PROCESSES, &processes).ok();
    Ok(processes)
}

/// Fails if a node has another process than the one that was `started`.
async fn ensure_no_restart(
    host: &HostSteps,
    ctx: &Context,
    started: &BTreeMap<NodeAlias, ProcessIdentity>,
) -> Result<(), StepError> {
    // When the step's time is up, the caller's own error says more.
    let nodes = host.local_nodes(ctx, |_| true).await.unwrap_or_default();
    let restarted = nodes.iter().find(|node| {
        let processes = started.get(&node.spec.alias).zip(node.process.as_ref());
        processes.is_some_and(|(old, new)| (old.pid, old.start_ticks) != (new.pid, new.start_ticks))
    });
    let Some(node) = restarted else { return Ok(()) };
    Err(exit_error(host, ctx, node).await)
}

async fn exit_error(host: &HostSteps, ctx: &Context, node: &LocalNode) -> StepError {
    let alias = &node.spec.alias;
    let excerpt = log_excerpt(host, ctx, &node.spec).await;
    let message = format!("`{alias}` has ended after its start{excerpt}");
    blame_volume(host, ctx, StepError::new(Code::JoinFailed, message)).await
}

/// What one poll of this host's nodes has found.
struct JoinRound {
    /// The nodes that have not joined yet, each with the reason.
    waiting: Vec<(LocalNode, String)>,
    /// How many of them answer without a readable version.
    unreadable_count: usize,
    /// Whether a failed login could explain the wait.
    may_lack_login: bool,
}

/// Probes each node once. A node that has newly joined is reported, and added to `ready`.
async fn poll_nodes(
    host: &HostSteps,
    ctx: &Context,
    ready: &mut BTreeSet<NodeAlias>,
    script_waits: &mut BTreeMap<NodeAlias, ScriptWait>,
) -> Result<JoinRound, StepError> {
    let mut round = JoinRound { waiting: Vec::new(), unreadable_count: 0, may_lack_login: true };
    for node in host.local_nodes(ctx, |_| true).await? {
        let probe =
            ctx.with_deadline(host.nodes(ctx).probe_node(ctx, &node, &log_marks(ctx)?)).await?;
        if let Some(why) = check_node(host, ctx, &node, &probe).await? {
            // A failed login cannot explain a node that is silent or reports not ready.
            if !probe.answered || probe.ready == Observed::Known(false) {
                round.may_lack_login = false;
            }
            if probe.answered && probe.version.known().is_none() {
                round.unreadable_count += 1;
            }
            round.waiting.push((node, why));
        } else if is_loading(host, ctx, &node, &probe, script_waits).await? {
            round.waiting.push((node, "its startup script has not run yet".to_owned()));
        } else {
            let is_newly_ready = ready.insert(node.spec.alias.clone());
            if is_newly_ready {
                ctx.report_node(&node.spec.alias, node_state::READY);
            }
        }
    }
    Ok(round)
}

/// Adds what is `missing` to the error that ended the wait. A timeout counts as a failed join.
fn join_error(error: &StepError, missing: &str) -> StepError {
    let code = if error.code == Code::StepTimeout { Code::JoinFailed } else { error.code };
    StepError::new(code, format!("{}; {missing}", error.message))
}

/// Once all nodes are ready: puts the host into service, and verifies that it has lost nothing.
async fn finish_join(
    host: &HostSteps,
    ctx: &Context,
    ready_nodes: &BTreeSet<NodeAlias>,
    scopes_summary: String,
) -> Result<StepSummary, StepError> {
    ensure_same_nodes(host, ctx).await?;
    // Units and hooks may recreate shared tables and subscriptions, so check for losses last.
    let dependent_units = start_dependent_units(ctx).await?;
    let in_service = put_into_service(host, ctx).await?;
    let missing = ensure_nothing_lost(host, ctx).await;
    let (missing, scripts) = match (missing, judge_scripts(host, ctx).await) {
        (Ok(missing), Ok(ScriptVerdict::Accepted(warning))) => (missing, warning),
        // One halt names the loss and its cause, so that one retry accepts both.
        (Err(loss), Ok(ScriptVerdict::Failed(script))) => {
            // With a failed script, more than an operator's word was wrong.
            let code = if loss.code == Code::NotRestored { Code::MemoryLoss } else { loss.code };
            return Err(StepError::new(code, format!("{}; {}", loss.message, script.message)));
        }
        (Err(error), _) | (Ok(_), Ok(ScriptVerdict::Failed(error)) | Err(error)) => {
            return Err(error);
        }
    };

    let ready = format!("{} nodes run {} and are ready", ready_nodes.len(), ctx.plan().target);
    let pending =
        ctx.with_deadline(host.nodes(ctx).pending_settings(ctx)).await.unwrap_or_default();
    let unapplied = describe_unapplied(&pending).unwrap_or_default();
    let summary = StepSummary::routine(ready).and(scopes_summary).and(dependent_units);
    Ok(summary.and(in_service).and(missing).and(scripts).and(unapplied))
}

/// Returns why a node has not joined yet, `None` if it has; fails if waiting cannot help.
async fn check_node(
    host: &HostSteps,
    ctx: &Context,
    node: &LocalNode,
    probe: &NodeSelfReport,
) -> Result<Option<String>, StepError> {
    let alias = &node.spec.alias;
    let Some(process) = &node.process else { return Err(exit_error(host, ctx, node).await) };
    if !runs_installed_executable(ctx, node) {
        let message = format!(
            "`{alias}` (process {}) runs `{}`, which is not the new executable: end it, and retry",
            process.pid, process.executable
        );
        return Err(StepError::new(Code::VersionNotReached, message));
    }

    let target = &ctx.plan().target;
    match &probe.version {
        Observed::Known(version) if is_version_match(version, target) => {}
        Observed::Known(version) => {
            let message = format!(
                "`{alias}` answers with {version}, not with {target}: the package is not what its \
                 name says. End the nodes of this host, put the software of {target} in its place \
                 by hand, and retry"
            );
            return Err(StepError::new(Code::VersionNotReached, message));
        }
        Observed::Unknown(why) => {
            let missing = format!("it does not tell its version: {why}");
            if let Some(missing) = unless_vouched(ctx, probe, VouchedFact::Version, missing) {
                return Ok(Some(missing));
            }
        }
    }

    match &probe.ready {
        Observed::Known(true) => {}
        Observed::Known(false) => return Ok(Some("it is not ready yet".to_owned())),
        Observed::Unknown(why) => {
            let missing = format!("it may not be ready: {why}");
            if let Some(missing) = unless_vouched(ctx, probe, VouchedFact::Readiness, missing) {
                return Ok(Some(missing));
            }
        }
    }
    if let Some(Observed::Unknown(why)) = &probe.leader {
        return Ok(Some(format!("it names no leader: {why}")));
    }
    Ok(None)
}

/// Whether a responding data or compute node has not run its startup script yet: then its start
/// marker is not in its log. Not every version may write one, so the wait is short unless the log
/// shows that a script runs, and never lasts until the step's deadline.
async fn is_loading(
    host: &HostSteps,
    ctx: &Context,
    node: &LocalNode,
    probe: &NodeSelfReport,
    script_waits: &mut BTreeMap<NodeAlias, ScriptWait>,
) -> Result<bool, StepError> {
    let is_loading = probe.start_marker == Observed::Known(false) && is_worker_role(node.spec.role);
    if !is_loading || ctx.remaining() < TELLS_MEMORY * 2 {
        return Ok(false);
    }

    let runs = read_script_runs(host, ctx, node).await?;
    let wait =
        script_waits.entry(node.spec.alias.clone()).or_insert_with(|| ScriptWait::Since(ctx.now()));
    if runs.iter().any(|run| run.state == ScriptState::Running) {
        *wait = ScriptWait::Running;
    } else if *wait == ScriptWait::Running && !runs.is_empty() {
        *wait = ScriptWait::Since(ctx.now());
    }
    Ok(match *wait {
        ScriptWait::Running => true,
        ScriptWait::Since(since) => ctx.now().duration_since(since) < STARTUP_SCRIPT_WAIT,
    })
}

/// The wait for a node's start marker.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ScriptWait {
    /// No script is known to run since then.
    Since(Instant),
    /// A script has begun. That still holds when its line is lost with a truncated log.
    Running,
}

/// Returns `missing`, unless an operator vouches for the fact. Vouching never counts for a node
/// that does not respond.
fn unless_vouched(
    ctx: &Context,
    probe: &NodeSelfReport,
    fact: VouchedFact,
    missing: String,
) -> Option<String> {
    if !probe.answered {
        return Some(missing);
    }
    (!ctx.is_vouched(fact)).then(|| with_remedy(ctx, fact, &missing))
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt};

    use super::*;
    use crate::checks::why_not_runnable;

    #[test]
    fn a_server_that_does_not_name_its_build_may_be_the_right_one() {
        let target = "3.00.4.1_JIT".parse().unwrap();
        for (answered, is_match) in
            [("3.00.4.1_JIT", true), ("3.00.4.1", true), ("3.00.4.1_ABI", false), ("3.00.4", false)]
        {
            assert_eq!(
                is_version_match(&answered.parse().unwrap(), &target),
                is_match,
                "{answered}"
            );
        }
    }

    #[test]
    fn a_hook_that_cannot_run_is_known_before_anything_is_stopped() {
        let dir = tempfile::tempdir().unwrap();
        let script = dir.path().join("hook.sh");
        fs::write(&script, "#!/bin/sh\n").unwrap();
        let mode = |mode| fs::set_permissions(&script, fs::Permissions::from_mode(mode)).unwrap();
        let why = |args: &[&str]| {
            let command: Vec<String> = args.iter().map(|arg| (*arg).to_owned()).collect();
            why_not_runnable(&command, dir.path(), "/usr/bin:/bin").unwrap_or_default()
        };
        mode(0o644);
        assert!(why(&["./hook.sh"]).starts_with("may not be run: `chmod +x "));
        assert_eq!(why(&["bash", "./hook.sh"]), "");
        mode(0o755);
        for fine in [
            &["./hook.sh"][..],
            &["sh", "hook.sh"],
            &["sh", "-c", "cat /no/such"],
            &["sh", "touch"],
            &["touch", "/no/such"],
        ] {
            assert_eq!(why(fine), "", "{fine:?}");
        }
        for missing in [
            &["/no/such"][..],
            &["no-such-program"],
            &["bash", "/no/such"],
            &["bash", "startController.sh"],
            &["/bin/sh", "./no"],
            &["./"],
        ] {
            assert!(why(missing).starts_with("is not there: `"), "{missing:?}");
        }
    }
}
