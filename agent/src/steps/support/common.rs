//! Helpers of all steps: fail points, errors, cancellation and wording.

use std::path::PathBuf;

use grayfin_proto::{net::client::error_chain, util::sha256::Sha256};
use grayfin_types::{Code, NodeAlias, ids::NodeRole, vouch::VouchedFact};

use crate::{
    files::{self, IoControl},
    packages,
    process::{
        installation::{InstallationProcess, server_processes},
        units::Systemctl,
    },
    step_context::{Context, StepError, process_error},
};

pub(in crate::steps) fn with_remedy(ctx: &Context, fact: VouchedFact, missing: &str) -> String {
    format!("{missing}; {}", fact.remedy(&ctx.input().rollout, &ctx.input().host))
}

/// Fail points inside steps, at which a test can kill the process, besides those of the runner and
/// the ledger: one before and after each kind of effect.
pub const FAIL_POINTS: [&str; 21] = [
    "step.quiesce.copied",
    "step.quiesce.kept_down",
    "step.quiesce.going_down",
    "step.quiesce.agent_down",
    "step.quiesce.stopped",
    "step.stop.going_down",
    "step.stop.stopped",
    "step.backup.locked",
    "step.backup.taken",
    "step.upgrade.listed",
    "step.upgrade.operation",
    "step.upgrade.script_ran",
    "step.upgrade.taken_back",
    "step.start.unlocked",
    "step.start.controlling_up",
    "step.start.working_up",
    "step.stop.started_again",
    "step.backup.unlocked",
    "restore.beside",
    "restore.locked",
    "restore.swapped",
];

/// Kills the process if a test has enabled this fail point; see [`FAIL_POINTS`].
pub(in crate::steps) fn fail_point(name: &'static str) {
    debug_assert!(FAIL_POINTS.contains(&name), "{name} is not listed");
    grayfin_proto::util::failpoint::hit_fail_point(&[name]);
}

/// Every process of the installation, known node or not.
pub(in crate::steps) fn installation_processes(
    ctx: &Context,
) -> Result<Vec<InstallationProcess>, StepError> {
    let installation = ctx.installation();
    server_processes(&installation.server_dir, &installation.executable)
        .map_err(|e| process_error(&e, "look for processes of the installation"))
}

pub(in crate::steps) fn installation_systemctl(ctx: &Context) -> Systemctl {
    Systemctl::new(&ctx.installation().units.systemctl)
}

pub(in crate::steps) fn stage_dir(ctx: &Context) -> PathBuf {
    let installation = ctx.installation();
    let state_dir = &ctx.input().state_dir;
    let cluster = installation.cluster.as_str();
    packages::staging_dir(&installation.server_dir, state_dir, cluster, &staging_digest(ctx))
}

/// Identifies what is staged: the package's SHA-256, or a digest over it and those of the plugin
/// archives.
pub(in crate::steps) fn staging_digest(ctx: &Context) -> String {
    let plan = ctx.plan();
    if plan.plugins.is_empty() {
        return plan.package.sha256.clone();
    }
    let digests: Vec<&str> = plan.files().map(|it| it.sha256.as_str()).collect();
    data_encoding::HEXLOWER.encode(&Sha256::digest(digests.join(" ")))
}

/// A control for blocking work, cancelled when the step has to stop.
pub(in crate::steps) fn cancellable_control(ctx: &Context) -> IoControl {
    let ctx = ctx.clone();
    IoControl::default().with_cancel(move || ctx.check_cancelled().is_err())
}

/// The same, and it reports progress in bytes out of `total`.
pub(in crate::steps) fn reporting_control(ctx: &Context, total: u64) -> IoControl {
    let reporter = ctx.clone();
    cancellable_control(ctx)
        .with_progress(move |bytes_done| reporter.report_progress(bytes_done, total, "bytes"))
}

/// Converts a file error; for a cancellation, gives its reason.
pub(in crate::steps) fn file_error(ctx: &Context, code: Code, error: &files::Error) -> StepError {
    if matches!(error, files::Error::Stopped) {
        return cancellation_error(ctx);
    }
    let code = if error.is_no_space() { Code::DiskTooSmall } else { code };
    StepError::new(code, error_chain(error))
}

pub(in crate::steps) fn package_error(ctx: &Context, error: &packages::Error) -> StepError {
    if matches!(error, packages::Error::Files(files::Error::Stopped)) {
        return cancellation_error(ctx);
    }
    StepError::new(error.code(), error_chain(error))
}

pub(in crate::steps) fn backup_error(ctx: &Context, error: &crate::backup::Error) -> StepError {
    if matches!(error, crate::backup::Error::Files(files::Error::Stopped)) {
        return cancellation_error(ctx);
    }
    StepError::new(error.code(), error_chain(error))
}

fn cancellation_error(ctx: &Context) -> StepError {
    ctx.check_cancelled().err().unwrap_or_else(|| {
        StepError::new(Code::Internal, "work was stopped though nobody asked for it")
    })
}

/// Formats node aliases for a message.
pub(in crate::steps) fn format_aliases<'a>(
    nodes: impl IntoIterator<Item = &'a NodeAlias>,
) -> String {
    nodes.into_iter().map(|alias| format!("`{alias}`")).collect::<Vec<_>>().join(", ")
}

pub(in crate::steps) fn is_worker_role(role: NodeRole) -> bool {
    matches!(role, NodeRole::DataNode | NodeRole::ComputeNode)
}

/// Whether the role is neither data node nor compute node.
pub(in crate::steps) fn is_control_role(role: NodeRole) -> bool {
    !is_worker_role(role)
}
