//! Step `join`: verifies that every node of the host runs the new version and is ready, and that no
//! memory-only object is missing unless its loss was accepted.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use grayfin_agent_core::entries::JOINED_PROCESSES;
use grayfin_types::{
    Code, NodeAlias,
    host::describe_unapplied,
    host::{MemoryInventory, MemoryObject, ProcessIdentity},
    host_sequence::node_state,
    memory::describe_objects,
    reason::Observed,
    rule::check_rule,
    text::pluralize,
    vouch::VouchedFact,
};
use tokio::time::Instant;

use crate::{
    host::logs::scripts::ScriptState,
    probe::node_control::{LocalNode, NodeSelfReport},
    step_context::{Context, Key, Poller, StepError},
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
            memory::{
                TELLS_MEMORY, expected_objects, is_memory_overridden, memory_objects,
                record_missing,
            },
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

/// The poll interval for the memory objects of nodes that still run a startup script: they are
/// busy.
const SCRIPT_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The losses that were reported to an operator.
const REPORTED_LOST: Key<Vec<String>> = Key::new("told-lost");

/// Those of them that a retry has given up.
const GIVEN_UP: Key<Vec<String>> = Key::new("told-lost-meant");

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
            return Err(StepError::new(loss.code, format!("{}; {}", loss.message, script.message)));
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

/// S13: every memory-only object is back, or its loss was accepted by name, or by a retry after it
/// was reported. Returns a summary of what stays missing.
async fn ensure_nothing_lost(host: &HostSteps, ctx: &Context) -> Result<String, StepError> {
    let expected = expected_objects(ctx)?;
    if expected.is_empty() && ctx.host_plan().memory.iter().all(MemoryObject::is_one_off_job) {
        return Ok(String::new());
    }

    let (inventory, script_runs) = wait_for_objects(host, ctx, &expected).await?;
    let Some(inventory) = inventory else { return Ok(String::new()) };
    let lost = unaccepted_losses(&expected, &inventory, &ctx.plan().accepted_losses);
    if !lost.is_empty() && !is_memory_overridden(ctx) {
        ensure_given_up(ctx, &lost, script_runs)?;
    }

    record_missing(ctx, &expected, Some(&inventory))?;
    let missing = inventory.missing(&expected);
    if missing.is_empty() {
        return Ok(String::new());
    }
    let names = describe_objects(missing.into_iter().map(MemoryObject::loss_name));
    Ok(format!("stayed missing from memory: {names}"))
}

/// Waits until the objects are back, or their time is up. Returns the last list, and whether a
/// script still runs.
async fn wait_for_objects(
    host: &HostSteps,
    ctx: &Context,
    expected: &[MemoryObject],
) -> Result<(Option<MemoryInventory>, bool), StepError> {
    let is_complete = |inventory: &MemoryInventory| {
        unaccepted_losses(expected, inventory, &ctx.plan().accepted_losses).is_empty()
    };
    let next_deadline = || ctx.now() + STARTUP_SCRIPT_WAIT.min(ctx.remaining() / 2);
    let mut deadline = next_deadline();
    let mut script_runs = false;
    let mut poller = Poller::default();
    let mut progress = StartProgress::new(ctx, ctx.remaining());

    loop {
        let inventory = memory_objects(host, ctx).await;
        if inventory.as_ref().is_ok_and(|it| it.as_ref().is_none_or(is_complete)) {
            return Ok((inventory?, script_runs));
        }

        if inventory.is_err() || ctx.now() >= deadline {
            let script_ran = script_runs;
            script_runs = is_script_running(host, ctx, &mut progress).await?;
            let has_time = ctx.remaining() > TELLS_MEMORY * 2;
            let may_still_appear = script_ran || script_runs;
            if !has_time || !may_still_appear {
                return Ok((inventory?, script_runs));
            }
            // A script's last objects, or the next script, may appear a moment after it ends.
            deadline = next_deadline();
        }

        if script_runs {
            ctx.with_deadline(tokio::time::sleep(SCRIPT_POLL_INTERVAL)).await?;
        } else {
            poller.pause(ctx).await?;
        }
    }
}

/// Fails with what is lost, unless all of it was reported before and an operator retries.
fn ensure_given_up(ctx: &Context, lost: &[String], script_runs: bool) -> Result<(), StepError> {
    let is_listed = |key: &Key<Vec<String>>| -> Result<bool, StepError> {
        let names =
            BTreeSet::from_iter(ctx.read_journal(ctx.step(), key)?.pop().unwrap_or_default());
        Ok(lost.iter().all(|name| names.contains(name)))
    };
    if is_listed(&GIVEN_UP)? {
        return Ok(());
    }
    if ctx.is_ordered() && is_listed(&REPORTED_LOST)? {
        return ctx.append_journal(&GIVEN_UP, &lost.to_vec());
    }
    ctx.append_journal(&REPORTED_LOST, &lost.to_vec())?;

    let remedy = if script_runs {
        "A startup script still runs: wait for its end, then retry. What is still missing then is \
         given up"
    } else {
        "Create them again, then retry. A retry gives up what is still missing, on this host only"
    };
    let count = pluralize(lost.len(), "object");
    let names = describe_objects(lost);
    let message = format!("{count} did not come back after the restart: {names}. {remedy}");
    Err(StepError::new(Code::MemoryLoss, message))
}

/// Whether a startup script still runs. Some take half an hour, and until they finish a node has no
/// scheduled jobs.
async fn is_script_running(
    host: &HostSteps,
    ctx: &Context,
    progress: &mut StartProgress,
) -> Result<bool, StepError> {
    let mut busy_nodes = Vec::new();
    for node in host.local_nodes(ctx, is_worker_role).await? {
        if read_script_runs(host, ctx, &node).await?.iter().any(|it| it.state.is_open()) {
            busy_nodes.push(node);
        }
    }
    progress
        .report_if_due(ctx, busy_nodes.iter().map(|node| (node, "its startup script still runs")));
    Ok(!busy_nodes.is_empty())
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

/// Objects that are missing and whose loss nobody accepted, as `node/kind/name`.
fn unaccepted_losses(
    expected: &[MemoryObject],
    inventory: &MemoryInventory,
    accepted: &[String],
) -> Vec<String> {
    let is_accepted = |name: &String| check_rule("loss-noticed", accepted.contains(name));
    let missing = inventory.missing(expected).into_iter().map(MemoryObject::loss_name);
    missing.filter(|name| !is_accepted(name)).collect()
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
    fn a_missing_memory_object_counts_as_lost_unless_accepted() {
        let object = |name: &str| MemoryObject {
            node: "node43".parse().unwrap(),
            kind: "stream_table".into(),
            name: name.into(),
            survives_restart: false,
            user: None,
            age_ms: None,
            publisher_peers: Vec::new(),
            unpersisted: None,
        };
        let before = [object("a"), object("b"), object("c")];
        let accepted = ["node43/stream_table/b".to_owned()];
        assert_eq!(
            unaccepted_losses(&before, &MemoryInventory::complete(vec![object("a")]), &accepted),
            ["node43/stream_table/c"]
        );
        assert!(
            unaccepted_losses(&[], &MemoryInventory::complete(before.to_vec()), &[]).is_empty()
        );
    }

    #[test]
    fn a_subscription_that_is_named_after_its_raft_group_now_is_the_same() {
        let subscription = |name: &str| MemoryObject {
            node: "node43".parse().unwrap(),
            kind: "subscription".into(),
            name: name.into(),
            survives_restart: false,
            user: None,
            age_ms: None,
            publisher_peers: Vec::new(),
            unpersisted: None,
        };
        let before = [
            subscription("10.0.0.1:8902:node43/trades/agg"),
            subscription("10.0.0.1:8902:node43/quotes/agg"),
        ];
        let now = [subscription("prod_2/trades/agg"), subscription("10.0.0.2:8902:x/quotes/agg")];
        assert_eq!(
            unaccepted_losses(&before, &MemoryInventory::complete(now.to_vec()), &[]),
            ["node43/subscription/10.0.0.1:8902:node43/quotes/agg"]
        );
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
