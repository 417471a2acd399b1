//! Step `start`: releases the interlock, then starts all nodes with the new version.

use std::{os::unix::fs::MetadataExt, path::PathBuf};

use grayfin_types::{Code, rule::check_rule};
use serde_json::Value;

use crate::{
    files::{PathExt, display_path},
    host::state_dirs::BackupSource,
    probe::node_control::LocalNode,
    step_context::{Context, StepError},
    step_summary::StepSummary,
    steps::{
        legacy::records_start_intent,
        support::{
            backup::{
                copying::{engage_interlock, open_manifest},
                room::blame_volume,
            },
            common::{fail_point, format_aliases, is_worker_role},
            host::{HostStep, HostSteps, Precheck},
            software::{compare_with_backup, running_software::ensure_undo_exists},
            start::{
                node_accounts::ensure_same_accounts,
                start_logs::{LOG_MARKS, log_excerpt, log_marks},
                starting::{
                    START_INTENT, runs_installed_executable, start_controlling_nodes,
                    start_failure_code, start_worker_nodes,
                },
            },
            stop::{
                interlock::{InterlockState, installation_interlock},
                stopping::release_executable,
                systemd::{move_into_scopes, unmask_units},
            },
        },
    },
};

/// The step `start`. Starts the nodes on the new version.
pub(super) struct StartStep;

impl HostStep for StartStep {
    async fn precheck(host: &HostSteps, ctx: &Context) -> Result<Precheck, StepError> {
        let nodes = host.local_nodes(ctx, |_| true).await?;
        let all_running = nodes.iter().all(|node| runs_installed_executable(ctx, node));
        if all_running && installation_interlock(ctx).state() == InterlockState::Off {
            return Ok(Precheck::AlreadyDone);
        }
        Ok(Precheck::Ready)
    }

    async fn execute(host: &HostSteps, ctx: &Context) -> Result<StepSummary, StepError> {
        if let Some(earlier_failure) = recorded_start_failure(ctx) {
            return Err(earlier_failure);
        }

        let mut result = match start_all(host, ctx).await {
            Ok(summary) => Ok(summary),
            Err(error) => Err(blame_volume(host, ctx, error).await),
        };
        // If a node runs under the wrong account, report that as the cause of the failure.
        if result.is_err()
            && let Err(cause) = ensure_same_accounts(host, ctx).await
            && cause.code == Code::WrongAccount
        {
            result = Err(cause);
        }

        if let Err(error) = &result {
            record_start_failure(ctx, error);
            // The nodes that did start may run for days, until somebody has repaired the others.
            move_into_scopes(host, ctx).await;
        }
        result
    }

    async fn verify(host: &HostSteps, ctx: &Context) -> Result<StepSummary, StepError> {
        let nodes = host.local_nodes(ctx, |_| true).await?;
        let down: Vec<&LocalNode> =
            nodes.iter().filter(|node| !runs_installed_executable(ctx, node)).collect();
        if !down.is_empty() {
            let names = format_aliases(down.iter().map(|node| &node.spec.alias));
            let executable = display_path(&installation_interlock(ctx).open);
            let mut message = format!("did not start from {executable}: {names}");
            let code = start_failure_code(down.iter().all(|node| node.process.is_some()));
            for node in down {
                if let Some(process) = &node.process {
                    let pid = process.pid;
                    let other_executable = &process.executable;
                    message.push_str(&format!(
                        "; process {pid} runs `{other_executable}`: end it, and retry"
                    ));
                } else {
                    message.push_str(&log_excerpt(host, ctx, &node.spec).await);
                }
            }
            return Err(blame_volume(host, ctx, StepError::new(code, message)).await);
        }
        Ok(format!("{} nodes run", nodes.len()).into())
    }

    /// Proves that the start changed nothing, and leaves the interlock engaged. If that cannot be
    /// proven, the executable is put back: rollback is impossible, and operators may want to
    /// start a node by hand.
    async fn undo(host: &HostSteps, ctx: &Context) -> Result<StepSummary, StepError> {
        ensure_undo_exists(ctx)?;
        let workers_may_have_started =
            !records_start_intent(ctx)? || ctx.captured(&START_INTENT)?.is_some();
        if !check_rule("no-data-node-told", !workers_may_have_started) {
            let message = "data or compute nodes were told to start in the new version";
            return Err(StepError::new(Code::UndoImpossible, message));
        }
        ensure_no_data_node_ran(host, ctx).await?;

        let host = host.clone();
        ctx.run_blocking(move |ctx| {
            let result =
                engage_interlock(&host, ctx).and_then(|()| ensure_metadata_unchanged(&host, ctx));
            let Err(mut error) = result else {
                return Ok("the executable is held, and the metadata equal the backup".into());
            };

            let interlock = installation_interlock(ctx);
            if interlock.state() == InterlockState::On
                && let Err(release_error) = interlock.turn_off(&*host.disk)
            {
                error.message.push_str(&format!("; {}", release_error.message));
            }
            Err(error)
        })
        .await
    }
}

async fn start_all(host: &HostSteps, ctx: &Context) -> Result<StepSummary, StepError> {
    mark_logs(host, ctx).await?;
    release_executable(host, ctx).await?;

    ctx.run_blocking(ensure_executable).await?;
    fail_point("step.start.unlocked");
    unmask_units(ctx).await?;
    start_controlling_nodes(host, ctx).await?;
    fail_point("step.start.controlling_up");
    start_worker_nodes(host, ctx).await?;
    fail_point("step.start.working_up");
    Ok("every node of this host was started".into())
}

/// Without the executable bit nodes would fail to start silently, because the start scripts run
/// them in the background.
fn ensure_executable(ctx: &Context) -> Result<(), StepError> {
    let path = installation_interlock(ctx).open;
    let mode = path.stat().map_or(0, |metadata| metadata.mode());
    if mode & 0o111 != 0 {
        return Ok(());
    }
    let message = format!("{} is not executable: `chmod a+x` it and retry", display_path(&path));
    Err(StepError::new(Code::StartObstructed, message))
}

async fn mark_logs(host: &HostSteps, ctx: &Context) -> Result<(), StepError> {
    if ctx.captured(&LOG_MARKS)?.is_none() {
        let nodes = host.local_nodes(ctx, |_| true).await?;
        let marks = ctx.with_deadline(host.nodes(ctx).mark_logs(ctx, &nodes)).await?;
        // An unreadable log must not keep a node down: a response from the node then has to
        // suffice.
        let marks = marks.unwrap_or_else(|error| {
            tracing::warn!(%error, "the start marker is not looked for");
            Value::Null
        });
        ctx.capture(&LOG_MARKS, &marks)?;
    }
    Ok(())
}

/// The file that records that starting was abandoned.
fn start_failure_file(ctx: &Context) -> PathBuf {
    ctx.work_dir().join("start-given-up.json")
}

/// Records that the nodes used up their start timeout, and why they did not start.
fn record_start_failure(ctx: &Context, error: &StepError) {
    let timed_out =
        matches!(error.code, Code::StartFailed | Code::StartObstructed | Code::StepTimeout);
    if ctx.has_first_start() && timed_out {
        let bytes = serde_json::to_vec(&(error.code, &error.message)).unwrap_or_default();
        if let Err(error) = std::fs::write(start_failure_file(ctx), bytes) {
            tracing::warn!(%error, "the nodes are retried for as long");
        }
    }
}

/// Returns why starting was abandoned, until an operator orders a retry. The step is repeated
/// immediately, which helps if a node died later; here it would only add delay.
fn recorded_start_failure(ctx: &Context) -> Option<StepError> {
    let file = start_failure_file(ctx);
    if ctx.is_ordered() {
        drop(std::fs::remove_file(file));
        return None;
    }
    let (code, message): (Code, String) =
        serde_json::from_slice(&std::fs::read(file).ok()?).ok()?;
    Some(StepError::new(code, message))
}

/// Adds a hint that the host also waits for nodes that an operator accepted as down. Accepting them
/// lets the upgrade begin, but not finish.
pub(super) fn add_accepted_down_hint(ctx: &Context, mut error: StepError) -> StepError {
    let accepted = ctx.plan().down.as_deref().unwrap_or_default();
    let nodes = ctx.host_plan().nodes.iter().map(|node| &node.alias);
    let accepted_here = format_aliases(
        nodes.filter(|alias| accepted.contains(alias) && !ctx.plan().failed_nodes.contains(*alias)),
    );
    if !accepted_here.is_empty()
        && matches!(error.code, Code::StartFailed | Code::StartObstructed | Code::JoinFailed)
    {
        error.message.push_str(&format!(
            "; this host is finished only when all its nodes run, also those that were accepted \
             as down ({accepted_here}): repair what does not start, and retry"
        ));
    }
    error
}

/// Fails if the log of a data or compute node has grown since it was marked. One of the site's
/// units, or a person, may have started the node.
async fn ensure_no_data_node_ran(host: &HostSteps, ctx: &Context) -> Result<(), StepError> {
    let marks = log_marks(ctx)?;
    let mut nodes_that_logged = Vec::new();
    for node in host.local_nodes(ctx, is_worker_role).await? {
        if ctx.with_deadline(host.nodes(ctx).has_log_grown(&node, &marks)).await? {
            nodes_that_logged.push(node.spec.alias);
        }
    }
    if nodes_that_logged.is_empty() {
        return Ok(());
    }
    let message =
        format!("{} wrote to the log: somebody has started it", format_aliases(&nodes_that_logged));
    Err(StepError::new(Code::UndoImpossible, message))
}

fn ensure_metadata_unchanged(host: &HostSteps, ctx: &Context) -> Result<(), StepError> {
    let Some(backup) = open_manifest(host, ctx)? else {
        let message = "there is no good backup of this sequence to compare with";
        return Err(StepError::new(Code::UndoImpossible, message));
    };
    let comparison =
        compare_with_backup(host, ctx, &backup, &BackupSource::is_metadata, Code::UndoImpossible);
    if check_rule("start-changed-nothing", comparison.is_ok()) { Ok(()) } else { comparison }
}
