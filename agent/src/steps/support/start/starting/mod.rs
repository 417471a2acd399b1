//! Starts nodes, each as it ran before: controllers and the DolphinDB agent by their commands, data
//! and compute nodes through the leader.

pub(in crate::steps) mod attempts;

use std::{path::PathBuf, time::Duration};

use grayfin_types::{
    Code, DdbVersion, NodeAlias,
    host::{NodeSpec, ProcessIdentity},
    host_sequence::node_state,
    ids::NodeRole,
    reason::Observed,
};
use serde_json::Value;
use tokio::{
    task::JoinSet,
    time::{Instant, timeout_at},
};
use tracing::Instrument;

use crate::{
    checks::account::check_root_command,
    config::Installation,
    files::PathExt,
    probe::node_control::{LocalNode, NodeSelfReport, StartRequestOutcome},
    process::{
        LaunchSpec, ProcessSession, environment::Environment, installation, is_alive,
        launch::Program,
    },
    step_context::{Context, Key, Poller, StepError, process_error},
    step_summary::StepSummary,
    steps::support::{
        common::{format_aliases, installation_processes, installation_systemctl, is_worker_role},
        host::HostSteps,
        records::launch_specs,
        software::running_software::ensure_unchanged,
        start::{
            node_identity::wait_for_volumes,
            start_logs::{
                StartProgress, describe_waiting, has_failed, log_excerpt, log_marks, output_file,
                record_start,
            },
            starting::attempts::{RetrySchedule, find_port_owner, start_with_retries},
        },
        stop::{
            failed_nodes::skipped_by_undo, interlock::installation_interlock,
            systemd::has_surviving_peer,
        },
    },
    threads::allow_blocking,
};

/// Whether a node that reports version `answered` may be running `wanted`. Some servers do not
/// report their build variant.
pub(in crate::steps) fn is_version_match(answered: &DdbVersion, wanted: &DdbVersion) -> bool {
    answered.has_same_numbers(wanted)
        && (answered.variant().is_empty() || answered.has_same_variant(wanted))
}

/// A cause that Grayfin has found on the host is no evidence against the version.
pub(in crate::steps) const fn start_failure_code(has_local_cause: bool) -> Code {
    if has_local_cause { Code::StartObstructed } else { Code::StartFailed }
}

/// The file that stores a node's environment.
pub(in crate::steps) fn environment_file(ctx: &Context, alias: &NodeAlias) -> PathBuf {
    ctx.work_dir().join(format!("environment-{alias}.json"))
}

/// Interval between requests to the leader to start nodes that have not appeared, if it may have
/// accepted the first. The DolphinDB agent has to connect first, which takes a heartbeat or two.
const REQUEST_INTERVAL: Duration = Duration::from_secs(3);

/// Minimum retry interval if the request was rejected, because there is no leader or the agent is
/// not connected yet. A node that was started despite the rejection has a process by then.
const REJECTED_DELAY_MIN: Duration = Duration::from_millis(20);

/// Above the minimum, the interval is elapsed time divided by this, up to [`REQUEST_INTERVAL`].
const REJECTED_DELAY_DIVISOR: u32 = 8;

/// The interval is divided by this once a node of this host has written to its log, as when it has
/// found the leader. After an election of ten seconds that makes a tenth of a second.
const AFTER_LOG_DIVISOR: u32 = 12;

/// A node that has been alive this long has bound its port, though it may load for long before it
/// responds. A node whose port is in use exits almost immediately.
const STABLE_UPTIME: Duration = Duration::from_secs(5);

/// How long data nodes stay down while their controller's temporary settings cannot be reapplied.
const REAPPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether a node runs the currently installed executable.
pub(in crate::steps) fn runs_installed_executable(ctx: &Context, node: &LocalNode) -> bool {
    let executable = installation_interlock(ctx).open;
    let real_path = executable.realpath().unwrap_or(executable);
    node.process.as_ref().is_some_and(|process| {
        !process.executable_deleted && std::path::Path::new(&process.executable) == real_path
    })
}

/// A node whose shared unit is still active starts as if it had none.
fn specs_to_start(ctx: &Context) -> Result<Vec<LaunchSpec>, StepError> {
    let launches = launch_specs(ctx)?;
    let skipped = skipped_by_undo(ctx)?;
    let mut specs = launches.clone();
    specs.retain(|it| !skipped.contains(&it.spec.alias));

    for spec in &mut specs {
        let command = start_command(ctx.installation(), spec.spec.role);
        if has_surviving_peer(ctx, spec, &launches)?
            && check_root_command(&spec.owner, ctx.installation(), command).is_ok()
        {
            spec.unit.clear();
        }
    }
    Ok(specs)
}

/// Starts the controllers, waiting for each to respond, then the DolphinDB agent.
pub(in crate::steps) async fn start_controlling_nodes(
    host: &HostSteps,
    ctx: &Context,
) -> Result<(), StepError> {
    wait_for_volumes(ctx).await?;
    let specs = specs_to_start(ctx)?;
    let marks = log_marks(ctx)?;
    let with_role = |role| specs.iter().filter(move |launch| launch.spec.role == role);

    for controller in with_role(NodeRole::Controller) {
        start_with_retries(host, ctx, controller, &marks).await?;
    }

    let start_agents = async {
        for agent in with_role(NodeRole::DdbAgent) {
            start_with_retries(host, ctx, agent, &marks).await?;
        }
        Ok(())
    };
    let Some(controller) = with_role(NodeRole::Controller).next() else {
        return start_agents.await;
    };
    reapply_settings(ctx, &controller.spec.alias).await?;
    // A controller that responds has changed the metadata already, so the intent to start the data
    // nodes can be written now. They then need not wait for that write.
    let (intent_result, start_result) = tokio::join!(record_start_intent(ctx), start_agents);
    intent_result.and(start_result)
}

/// A restarted controller has lost the settings that suspend recovery while this host is down and
/// keep it from starting nodes. They are reapplied before anything else on the host runs. If that
/// fails, the data nodes are delayed only for a limited time: they matter more.
async fn reapply_settings(ctx: &Context, alias: &NodeAlias) -> Result<(), StepError> {
    let deadline = ctx.now() + REAPPLY_TIMEOUT.min(ctx.remaining() / 4);
    let mut poller = Poller::default();
    loop {
        let why = match ctx.with_deadline(timeout_at(deadline, ctx.reapply_settings())).await? {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(why)) => why,
            Err(_) => "it does not answer".to_owned(),
        };
        if ctx.now() >= deadline {
            ctx.report_node(alias, &format!("runs without its temporary settings: {why}"));
            return Ok(());
        }
        poller.pause(ctx).await?;
    }
}

/// Starts a controller or DolphinDB agent as it ran before: through its unit, or with the
/// configured command as the owner, with its previous environment, limits, umask and cgroup.
/// Returns the command's process session.
async fn launch_node(
    host: &HostSteps,
    ctx: &Context,
    spec: &LaunchSpec,
) -> Result<Option<ProcessSession>, StepError> {
    let alias = &spec.spec.alias;
    installation_interlock(ctx).ensure_no_partial_restore()?;
    let start_error = |e: crate::process::Error| process_error(&e, &format!("start `{alias}`"));

    if !spec.unit.is_empty() {
        record_start(ctx, alias, None);
        let result = ctx.with_deadline(installation_systemctl(ctx).start(&spec.unit)).await?;
        let Err(error) = result else { return Ok(None) };
        if matches!(error, crate::process::Error::Timeout { .. }) {
            // Systemd continues the start: some start commands only return when the node is ready,
            // minutes later.
            return Ok(None);
        }

        let unit = &spec.unit;
        let why = grayfin_proto::net::client::error_chain(&error);
        let excerpt = log_excerpt(host, ctx, &spec.spec).await;
        let text = format!(
            "`{unit}` of `{alias}` does not start: {why}{excerpt}; see `journalctl -u {unit}`"
        );
        return Err(StepError::new(Code::StartFailed, text));
    }

    let installation = ctx.installation();
    let command = start_command(installation, spec.spec.role);
    let mut environment = load_environment(ctx, spec);
    let path = environment.search_path(spec.owner.uid, &installation.work_dir, &installation.path);
    if !path.untrusted_dirs.is_empty() {
        let dirs = path.untrusted_dirs.join(":");
        ctx.report_node(
            alias,
            &format!("starts without `{dirs}` in its PATH, since it runs as root"),
        );
    }
    environment.set("PATH", path.value);

    let program = spec.program(command, &installation.work_dir, environment);
    let _change_guard = ctx.begin_change(&installation.work_dir)?;
    let result = ctx.with_deadline(run_command(host, ctx, alias, &program)).await?;
    result.map(Some).map_err(start_error)
}

/// Starts data and compute nodes: through their unit if they have one, else through the leader,
/// retrying until they appear.
pub(in crate::steps) async fn start_worker_nodes(
    host: &HostSteps,
    ctx: &Context,
) -> Result<(), StepError> {
    record_start_intent(ctx).await?;
    let launches = specs_to_start(ctx)?;
    let workers = launches.iter().filter(|launch| is_worker_role(launch.spec.role));
    let (by_unit, by_leader): (Vec<&LaunchSpec>, Vec<&LaunchSpec>) =
        workers.partition(|launch| !launch.unit.is_empty());

    // Concurrently: each may load for minutes.
    let mut tasks = JoinSet::new();
    for launch in by_unit {
        let (host, ctx, launch, marks) =
            (host.clone(), ctx.clone(), launch.clone(), log_marks(ctx)?);
        let start = async move { start_with_retries(&host, &ctx, &launch, &marks).await };
        tasks.spawn(allow_blocking(start.in_current_span()));
    }

    let specs: Vec<NodeSpec> = by_leader.iter().map(|launch| launch.spec.clone()).collect();
    let mut accepted_requests = 0;
    if let Err(error) = start_through_leader(host, ctx, &specs, &mut accepted_requests).await {
        return Err(if accepted_requests == 0 {
            blame_login(host, ctx, error).await
        } else {
            error
        });
    }

    while let Some(result) = tasks.join_next().await {
        result.map_err(|e| StepError::new(Code::Internal, format!("a start broke off: {e}")))??;
    }
    Ok(())
}

/// For a wait that has timed out although no node has failed: names the host agent's login, if that
/// is refused.
pub(in crate::steps) async fn blame_login(
    host: &HostSteps,
    ctx: &Context,
    error: StepError,
) -> StepError {
    if !matches!(error.code, Code::StartFailed | Code::JoinFailed | Code::StepTimeout) {
        return error;
    }
    let failure = host.nodes(ctx).login_failure().await;
    failure.map_or(error, |why| StepError::new(Code::CredentialsRefused, why))
}

/// Paces the start requests to the leading controller.
struct LeaderRequests {
    last_sent: Option<Instant>,
    /// The wait before the next request.
    delay: Duration,
    /// Replaces `delay` once a node writes to its log.
    delay_after_log: Duration,
    /// The wait after an accepted request.
    backoff: Duration,
    /// What became of the last request, as the suffix of an error message.
    outcome_suffix: String,
}

impl LeaderRequests {
    const fn new() -> Self {
        Self {
            last_sent: None,
            delay: REQUEST_INTERVAL,
            delay_after_log: REQUEST_INTERVAL,
            backoff: REQUEST_INTERVAL,
            outcome_suffix: String::new(),
        }
    }

    fn is_due(&self) -> bool {
        self.last_sent.is_none_or(|at| at.elapsed() >= self.delay)
    }

    /// Requests the start of the `missing` nodes, and sets the delays by the outcome. Increments
    /// `accepted` if the leader accepts. The first request also records and reports the starts.
    async fn send(
        &mut self,
        host: &HostSteps,
        ctx: &Context,
        missing: &[LocalNode],
        waiting_since: Instant,
        accepted: &mut u32,
    ) -> Result<(), StepError> {
        if self.last_sent.is_none() {
            for node in missing {
                record_start(ctx, &node.spec.alias, None);
                ctx.report_node(&node.spec.alias, node_state::STARTING);
            }
        }

        let to_start: Vec<NodeSpec> = missing.iter().map(|node| node.spec.clone()).collect();
        let outcome = ctx.with_deadline(host.nodes(ctx).request_start(ctx, &to_start)).await?;
        self.outcome_suffix = match outcome {
            StartRequestOutcome::Accepted => {
                *accepted += 1;
                self.delay = self.backoff;
                self.delay_after_log = self.backoff;
                "; the leading controller accepted the request".to_owned()
            }
            StartRequestOutcome::Rejected(text) => {
                let pause =
                    (waiting_since.elapsed() / REJECTED_DELAY_DIVISOR).min(REQUEST_INTERVAL);
                self.delay = pause.max(REJECTED_DELAY_MIN);
                self.delay_after_log = (pause / AFTER_LOG_DIVISOR).max(REJECTED_DELAY_MIN);
                format!("; the leading controller refused the request: {text}")
            }
            StartRequestOutcome::Unknown(text) => {
                self.delay = REQUEST_INTERVAL;
                self.delay_after_log = REQUEST_INTERVAL;
                format!("; the leading controller did not answer the request: {text}")
            }
        };
        self.last_sent = Some(ctx.now());
        Ok(())
    }
}

/// Asks the leading controller to start the nodes, and repeats the request until all of them run.
/// `accepted` counts the requests that the leader has accepted.
async fn start_through_leader(
    host: &HostSteps,
    ctx: &Context,
    specs: &[NodeSpec],
    accepted: &mut u32,
) -> Result<(), StepError> {
    let limit = Duration::from_millis(ctx.plan().policy.start_timeout_ms).min(ctx.remaining());
    let deadline = ctx.now() + limit;
    let mut progress = StartProgress::new(ctx, limit);
    let mut requests = LeaderRequests::new();
    let min_attempts = ctx.plan().policy.start_attempts.max(1);
    let mut schedule = RetrySchedule::new(ctx, limit);
    let mut poller = host.log_poller(ctx).await?;
    let mut up_since = None;

    loop {
        let (mut missing, mut running) = (Vec::new(), Vec::new());
        for spec in specs {
            let node = local_node(host, ctx, spec).await?;
            if live_process(&node)?.is_none() {
                missing.push(node);
            } else {
                running.push(node);
            }
        }

        if missing.is_empty() {
            let since = *up_since.get_or_insert_with(|| ctx.now());
            if are_all_responsive(host, ctx, &running).await? || since.elapsed() >= STABLE_UPTIME {
                specs.iter().for_each(|spec| ctx.report_node(&spec.alias, node_state::STARTED));
                return Ok(());
            }
            poller.pause(ctx).await?;
            continue;
        }
        up_since = None;

        let is_due = requests.is_due();
        let is_first_request = requests.last_sent.is_none();
        let have_all_failed =
            is_due && !is_first_request && missing.iter().all(|node| has_failed(ctx, node));
        if have_all_failed || ctx.now() >= deadline {
            let (details, taken_ports) = describe_missing(host, ctx, &missing).await?;
            let remaining = schedule.remaining(ctx, taken_ports > 0);
            let is_exhausted =
                ctx.has_first_start() && *accepted >= min_attempts && remaining.is_zero();
            if is_exhausted || ctx.now() >= deadline {
                let names = format_aliases(missing.iter().map(|node| &node.spec.alias));
                let why = &requests.outcome_suffix;
                let text = format!("{names} did not start{why}{details}");
                return Err(StepError::new(start_failure_code(taken_ports == missing.len()), text));
            }

            let failure = details.trim_start_matches("; ");
            for node in &missing {
                ctx.report_start_failure(&node.spec.alias, failure, remaining);
            }
            requests.backoff = schedule.next_delay().max(REQUEST_INTERVAL);
        }

        if is_due {
            requests.send(host, ctx, &missing, progress.started_at, accepted).await?;
            poller.reset();
        }

        progress.report_if_due(ctx, missing.iter().map(|node| (node, "it has no process yet")));
        let was_log_written = poller.pause(ctx).await?;
        if was_log_written {
            requests.delay = requests.delay_after_log;
        }
    }
}

async fn are_all_responsive(
    host: &HostSteps,
    ctx: &Context,
    nodes: &[LocalNode],
) -> Result<bool, StepError> {
    let marks = log_marks(ctx)?;
    for node in nodes {
        let report = ctx.with_deadline(host.nodes(ctx).probe_node(ctx, node, &marks)).await?;
        if !report.answered {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns the log excerpts of the missing nodes, and how many of their ports other processes hold.
async fn describe_missing(
    host: &HostSteps,
    ctx: &Context,
    missing: &[LocalNode],
) -> Result<(String, usize), StepError> {
    let mut details = String::new();
    let mut taken_ports = 0;
    for node in missing {
        details.push_str(&log_excerpt(host, ctx, &node.spec).await);
        if let Some(owner) = find_port_owner(ctx, &node.spec).await? {
            details.push_str(&format!("; {owner}"));
            taken_ports += 1;
        }
    }
    Ok((details, taken_ports))
}

async fn local_node(
    host: &HostSteps,
    ctx: &Context,
    spec: &NodeSpec,
) -> Result<LocalNode, StepError> {
    let nodes = host.local_nodes(ctx, |_| true).await?;
    nodes.into_iter().find(|node| node.spec.alias == spec.alias).ok_or_else(|| {
        let text = format!(
            "`{}` is not configured for this host any more: put it back into the configuration of \
             the cluster, and retry",
            spec.alias
        );
        StepError::new(Code::NodesDiffer, text)
    })
}

async fn find_node_process(
    host: &HostSteps,
    ctx: &Context,
    spec: &NodeSpec,
) -> Result<Option<ProcessIdentity>, StepError> {
    live_process(&local_node(host, ctx, spec).await?)
}

/// After an undo, fails if a node is known to run another version than the host's old one.
fn ensure_no_other_version(
    ctx: &Context,
    node: &LocalNode,
    report: &NodeSelfReport,
) -> Result<(), StepError> {
    if let Observed::Known(version) = &report.version
        && let Some(old_version) = &ctx.host_plan().from
        && !is_version_match(version, old_version)
    {
        let alias = &node.spec.alias;
        let text = format!("`{alias}` answers with {version} after the undo");
        return Err(StepError::new(Code::UndoFailed, text));
    }
    Ok(())
}

/// Returns `None` if the node tells its version and is ready.
fn why_not_up(report: &NodeSelfReport) -> Option<String> {
    if let Observed::Unknown(why) = &report.version {
        return Some(why.clone());
    }
    match &report.ready {
        Observed::Known(true) => None,
        Observed::Known(false) => Some("it is not ready".to_owned()),
        Observed::Unknown(why) => Some(why.clone()),
    }
}

/// After an undo, waits until every node of the host reports its old version and is ready.
pub(in crate::steps) async fn wait_for_old_version(
    host: &HostSteps,
    ctx: &Context,
) -> Result<StepSummary, StepError> {
    let mut poller = host.log_poller(ctx).await?;
    let mut progress = StartProgress::new(ctx, ctx.remaining());
    // If the files were replaced, an undo gets this far only after an operator started every node.
    let is_started_by_hand = ctx.run_blocking(ensure_unchanged).await.is_err();

    loop {
        let mut waiting = Vec::new();
        let mut nodes = host.local_nodes(ctx, |_| true).await?;
        let skipped = skipped_by_undo(ctx)?;
        nodes.retain(|node| !skipped.contains(&node.spec.alias));
        if nodes.iter().any(|node| node.process.is_none() && is_worker_role(node.spec.role)) {
            // A node may still have been shutting down when it was counted as up.
            ctx.run_blocking(ensure_unchanged).await?;
            start_worker_nodes(host, ctx).await?;
        }

        for node in &nodes {
            let report =
                ctx.with_deadline(host.nodes(ctx).probe_node(ctx, node, &Value::Null)).await?;
            if !is_started_by_hand {
                ensure_no_other_version(ctx, node, &report)?;
            }
            if let Some(why) = why_not_up(&report) {
                waiting.push((node.clone(), why));
            }
        }

        if waiting.is_empty() {
            // The coordinator resumes the recovery on this report. A hook may wait for that.
            nodes.iter().for_each(|node| ctx.report_node(&node.spec.alias, node_state::READY));
            return Ok(if is_started_by_hand {
                "every node answers, with the software that it was started with by hand"
            } else if skipped.is_empty() {
                "every node of this host answers with its old version"
            } else {
                "the nodes that were up answer again"
            }
            .into());
        }

        progress.report_if_due(ctx, waiting.iter().map(|(node, why)| (node, why.as_str())));
        if ctx.check_cancelled().is_err() {
            let text = format!("not up again: {}", describe_waiting(host, ctx, &waiting).await);
            return Err(StepError::new(Code::UndoFailed, text));
        }
        if let Err(error) = poller.pause(ctx).await {
            let missing = describe_waiting(host, ctx, &waiting).await;
            let text = format!("{}; not up again: {missing}", error.message);
            return Err(StepError::new(error.code, text));
        }
    }
}

/// The command that starts a controller or a DolphinDB agent.
pub(in crate::steps) fn start_command(installation: &Installation, role: NodeRole) -> &[String] {
    match role {
        NodeRole::Controller => &installation.start_controller,
        NodeRole::DdbAgent | NodeRole::DataNode | NodeRole::ComputeNode => {
            &installation.start_ddb_agent
        }
    }
}

/// The node's process, if it is still alive.
fn live_process(node: &LocalNode) -> Result<Option<ProcessIdentity>, StepError> {
    let Some(identity) = &node.process else { return Ok(None) };
    let alive = is_alive(identity).map_err(|e| process_error(&e, "inspect a process"))?;
    Ok(alive.then(|| identity.clone()))
}

/// Loads the environment variables that a node ran with; empty if it did not run. The node starts
/// even if they cannot be read.
pub(in crate::steps) fn load_environment(ctx: &Context, spec: &LaunchSpec) -> Environment {
    if spec.identity.is_none() {
        return Environment::default();
    }
    let alias = &spec.spec.alias;
    let contents = std::fs::read(environment_file(ctx, alias));
    contents.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)).unwrap_or_else(|error| {
        ctx.report_node(alias, &format!("starts without the variables that it had: {error}"));
        Environment::default()
    })
}

/// Runs a start command. Its process session is recorded before it runs.
async fn run_command(
    host: &HostSteps,
    ctx: &Context,
    alias: &NodeAlias,
    program: &Program,
) -> Result<ProcessSession, crate::process::Error> {
    let launcher = host.launcher.prepare()?;
    let session = launcher.session()?;
    record_start(ctx, alias, Some(&session));
    launcher.start(program, &output_file(ctx, alias)).await?;
    Ok(session)
}

/// Describes what is still running of a node's start; `None` if it can no longer produce a process.
async fn pending_start(
    ctx: &Context,
    spec: &LaunchSpec,
    command: Option<&ProcessSession>,
) -> Result<Option<String>, StepError> {
    if !spec.unit.is_empty() {
        // Starting a unit is idempotent, so an unknown state is harmless here.
        let state = ctx.with_deadline(installation_systemctl(ctx).show(&spec.unit)).await?;
        let is_activating = state.is_ok_and(|state| state.active == "activating");
        return Ok(is_activating.then(|| format!("`{}` is activating", spec.unit)));
    }

    let Some(command) = command else { return Ok(None) };
    let node_pids: Vec<u32> =
        installation_processes(ctx)?.iter().map(|it| it.identity.pid).collect();
    let live_pid = command.find_live_process(&node_pids);
    let live_pid = live_pid.map_err(|e| process_error(&e, "inspect a start command"))?;
    Ok(live_pid.map(|pid| format!("its start command continues, {}", installation::describe(pid))))
}

// Checks whether a start that failed permanently changed anything (S12).
//
// A shell that may not write its log, a port in use, an expired password: often the new version
// never ran, and the old one could run again. That no process was seen proves nothing, since one
// may live for milliseconds. The files do prove it: the interlock is engaged again, and every
// metadata file is compared with the backup. Data are not backed up, so it must also be certain
// that no start of a data or compute node was requested.

/// Persisted before data and compute nodes are started on the new version.
pub(in crate::steps) const START_INTENT: Key<bool> = Key::new("told-to-start");

/// Durably records that data and compute nodes may start on the new version from here on.
async fn record_start_intent(ctx: &Context) -> Result<(), StepError> {
    if !ctx.has_first_start() || ctx.captured(&START_INTENT)?.is_some() {
        return Ok(());
    }
    ctx.run_blocking(|ctx| ctx.capture(&START_INTENT, &true)).await.map(drop)
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, fs, sync::Arc};

    use grayfin_types::step::{Direction, Step};

    use super::*;
    use crate::{
        host::config_files::NodeAddress,
        process::Owner,
        step_context::{Canceller, StepInput},
        testing::{FakeEnvironment, installation, step_input},
    };

    /// As where its command returns when the node has loaded its metadata.
    #[tokio::test(start_paused = true)]
    async fn a_unit_that_starts_for_minutes_has_not_failed() {
        let dir = tempfile::tempdir().unwrap();
        // Another process writes it: nobody can start a file that this one has open.
        let write = "printf '#!/bin/sh\\nexec sleep 60\\n' > systemctl && chmod +x systemctl";
        let mut writer = std::process::Command::new("sh");
        let written = writer.args(["-c", write]).current_dir(dir.path()).status().unwrap();
        assert!(written.success());
        let mut installation = installation(dir.path());
        installation.units.systemctl = dir.path().join("systemctl").display().to_string();
        let work_dir = dir.path().to_path_buf();
        let work = StepInput { work_dir, installation: Arc::new(installation), ..step_input() };
        let ctx = Arc::new(FakeEnvironment::default()).context(work, Step::Start);
        let ctx = ctx.for_step(
            Step::Start,
            Direction::Forward,
            Duration::from_secs(1_000),
            Canceller::default(),
        );
        let spec = NodeAddress::parse("h:1:ctl43").unwrap().to_spec(NodeRole::Controller);
        let owner = Owner { uid: 0, gid: 0, groups: Vec::new() };
        let unit = "ddbcontroller.service".to_owned();
        let how = LaunchSpec { unit, ..LaunchSpec::for_stopped_node(&spec, owner, "boot") };
        let steps = HostSteps::new(BTreeMap::new());
        assert_eq!(launch_node(&steps, &ctx, &how).await, Ok(None));
    }

    #[tokio::test]
    async fn a_node_that_starts_without_the_variables_that_it_had_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let work = StepInput { work_dir: dir.path().to_path_buf(), ..step_input() };
        let double = Arc::new(FakeEnvironment::default());
        let ctx = double.context(work, Step::Start);
        let spec = NodeAddress::parse("h:1:ctl43").unwrap().to_spec(NodeRole::Controller);
        let owner = Owner { uid: 0, gid: 0, groups: Vec::new() };
        let down = LaunchSpec::for_stopped_node(&spec, owner, "boot");
        assert_eq!(
            (load_environment(&ctx, &down), double.transient_reports()),
            (Environment::default(), Vec::new())
        );
        let identity = crate::process::identify(std::process::id()).unwrap();
        let runs = LaunchSpec { identity, ..down };
        assert!(load_environment(&ctx, &runs).0.is_empty());
        assert_eq!(double.transient_reports().len(), 1, "the file is gone");
        fs::write(environment_file(&ctx, &spec.alias), r#"[["TZ","UTC"]]"#).unwrap();
        assert_eq!(load_environment(&ctx, &runs).0, [("TZ".into(), "UTC".into())]);
        assert_eq!(double.transient_reports().len(), 1);
    }
}
