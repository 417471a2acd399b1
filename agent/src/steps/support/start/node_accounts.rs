//! Checks that the nodes run under the accounts that they had before their stop (S14).
//!
//! A watchdog of the site can start a node before Grayfin does. As root, that node leaves files
//! that the right account cannot use.

use std::{collections::BTreeSet, path::PathBuf};

use grayfin_types::{Code, host::ProcessIdentity, ids::NodeRole, text::shell_quote};

use crate::{
    files::PathExt,
    probe::node_control::LocalNode,
    process::{self, LaunchSpec, installation::describe, permissions::user_label},
    step_context::{Context, StepError},
    steps::support::{
        common::is_worker_role,
        host::HostSteps,
        records::{backup_sources, launch_specs},
        start::node_identity::homes_and_volumes,
    },
};

/// A node's process with another account than before.
struct ForeignProcess<'a> {
    launch: &'a LaunchSpec,
    process: &'a ProcessIdentity,
    uid: u32,
    parent: u32,
}

/// Fails if a node runs under another account than before its stop, and says how to repair that.
pub(in crate::steps) async fn ensure_same_accounts(
    host: &HostSteps,
    ctx: &Context,
) -> Result<(), StepError> {
    let launches = launch_specs(ctx)?;
    let nodes = host.local_nodes(ctx, |_| true).await?;
    let foreign: Vec<ForeignProcess<'_>> =
        nodes.iter().filter_map(|node| find_foreign(&launches, node)).collect();
    let Some(first) = foreign.first() else { return Ok(()) };

    let findings = Vec::from_iter(foreign.iter().map(describe_foreign)).join("; ");
    let pids = Vec::from_iter(foreign.iter().map(|it| it.process.pid.to_string())).join(" ");
    let uid = first.uid;
    let owner = &first.launch.owner;
    let paths = written_paths(ctx, &nodes).await?;
    let kill = format!("kill {pids}");
    let chown = format!("chown -R --from={uid} {}:{} {paths}", owner.uid, owner.gid);
    let message = format!(
        "{findings}. Switch off what started it, such as a watchdog or cron job. Then run \
         `{kill}`, wait for the exit, run `{chown}`, and retry"
    );
    Err(StepError::new(Code::WrongAccount, message))
}

/// Returns the node's process if it runs under another account than the recorded one.
fn find_foreign<'a>(launches: &'a [LaunchSpec], node: &'a LocalNode) -> Option<ForeignProcess<'a>> {
    // Skip a node that was down when it was recorded: its account is only a guess.
    let launch =
        launches.iter().find(|it| it.spec.alias == node.spec.alias && it.identity.is_some())?;
    let process = node.process.as_ref()?;
    let status = process::status(process.pid).ok().filter(|_| !process::has_exited(process))?;

    // Whoever started it last time, a data node gets the account of its DolphinDB agent.
    let is_from_agent = is_worker_role(launch.spec.role)
        && launch.unit.is_empty()
        && launches
            .iter()
            .any(|it| it.spec.role == NodeRole::DdbAgent && it.owner.uid == status.ruid);
    let uid = status.ruid;
    let parent = u32::try_from(status.ppid).unwrap_or(0);
    (uid != launch.owner.uid && !is_from_agent).then_some(ForeignProcess {
        launch,
        process,
        uid,
        parent,
    })
}

fn describe_foreign(foreign: &ForeignProcess<'_>) -> String {
    let alias = &foreign.launch.spec.alias;
    let pid = foreign.process.pid;
    let (account, expected) = (user_label(foreign.uid), user_label(foreign.launch.owner.uid));
    let parent = describe(foreign.parent);
    let finding = format!(
        "`{alias}` runs as `{account}`, not as `{expected}`: process {pid}, whose parent is \
         {parent}"
    );
    // After `nohup … &` the parent is init, but the process stays in the service that started it.
    match process::service_of(pid) {
        Some(unit) => format!("{finding}; it belongs to `{unit}`"),
        None => finding,
    }
}

/// Where nodes write, as arguments for a shell.
async fn written_paths(ctx: &Context, nodes: &[LocalNode]) -> Result<String, StepError> {
    let parts =
        backup_sources(ctx)?.into_iter().filter(|part| !part.node.is_empty() && !part.is_stray());
    let mut paths: BTreeSet<PathBuf> = parts.map(|part| part.path()).collect();
    paths.extend(homes_and_volumes(ctx)?);
    paths.extend(nodes.iter().filter_map(|node| node.log.clone()));
    // Omit directories that contain the installation: `chown` must not change the software.
    paths.retain(|path| !ctx.installation().server_dir.starts_with(path));

    let paths = ctx
        .run_blocking(move |_| {
            Ok(Vec::from_iter(paths.into_iter().filter(|path| path.stat().is_ok())))
        })
        .await?;
    let is_outermost =
        |path: &&PathBuf| !paths.iter().any(|other| other != *path && path.starts_with(other));
    let arguments =
        paths.iter().filter(is_outermost).map(|path| shell_quote(&path.to_string_lossy()));
    Ok(Vec::from_iter(arguments).join(" "))
}
