//! What an administrator does to the cluster.

use std::time::Duration;

use standin_lang::eval::CallError;
use standin_lang::value::Value;
use standin_model::controller::Input;
use standin_model::message::LeaderRequest;

use super::{AllowedNodes, AllowedUsers, Call, Function, Outcome, cluster, f};
use crate::node::{Node, NodeEngine};
use crate::quirks::Quirk;

pub(super) const FUNCTIONS: &[Function] = &[
    f("startDataNode", &["X"], AllowedNodes::Controllers, AllowedUsers::Administrators),
    f("stopDataNode", &["X"], AllowedNodes::Controllers, AllowedUsers::Administrators),
    f(
        "setDatanodeRestartInterval",
        &["interval"],
        AllowedNodes::Controllers,
        AllowedUsers::Administrators,
    ),
    f("getDatanodeRestartInterval", &[], AllowedNodes::Controllers, AllowedUsers::Administrators),
    f("suspendRecovery", &[], AllowedNodes::Controllers, AllowedUsers::Administrators),
    f("resumeRecovery", &[], AllowedNodes::Controllers, AllowedUsers::Administrators),
    f("standinRecoveryIsSuspended", &[], AllowedNodes::Controllers, AllowedUsers::Anybody),
    f(
        "triggerNodeReport",
        &["nodeAlias", "chunkId"],
        AllowedNodes::Controllers,
        AllowedUsers::Administrators,
    ),
];

/// `triggerNodeReport` came with this version.
const REPORT_SINCE: [u32; 4] = [2, 0, 8, 0];

pub(super) async fn call(call: &mut Call<'_>) -> Outcome {
    let node = call.node;
    let sets = ["setDatanodeRestartInterval", "suspendRecovery", "resumeRecovery"];
    if sets.contains(&call.name)
        && node.shared.has(Quirk::FollowerRefusesSettings)
        && let Some(redirect) = node.redirect().await
    {
        return Err(redirect);
    }
    match call.name {
        "startDataNode"
            if node.shared.has(Quirk::StartIgnoresAliases)
                && !call.texts(0)?.iter().any(|name| name.contains(':')) => {}
        "startDataNode" => {
            let nodes = aliases(call).await?;
            node.ask_leader(LeaderRequest::StartNodes { nodes }).await?;
        }
        "stopDataNode" => {
            let (nodes, wait) = (aliases(call).await?, !node.shared.version.stops_asynchronously());
            node.ask_leader(LeaderRequest::StopNodes { nodes, wait }).await?;
        }
        "setDatanodeRestartInterval" => set_restart_interval(call)?,
        "getDatanodeRestartInterval" => return restart_interval(node).await,
        "suspendRecovery" => send_input(node, Input::SuspendRecovery(true))?,
        "resumeRecovery" => send_input(node, Input::SuspendRecovery(false))?,
        // A real server has no way to ask this.
        "standinRecoveryIsSuspended" => {
            let NodeEngine::Controller(engine) = &node.brain else {
                return Err(CallError::Unknown);
            };
            let suspended = engine.with_machine(|m, _| m.controller.recovery_is_suspended()).await;
            return Ok(Value::bool(suspended.map_err(CallError::Error)?));
        }
        "triggerNodeReport" if node.shared.version.is_at_least(REPORT_SINCE) => {
            cluster::with_leader(node, |_, _| ()).await?;
            send_input(node, Input::AskReport(call.text(0)?))?;
        }
        "triggerNodeReport" => return Err(call.not_in_this_version()),
        _ => return Err(CallError::Unknown),
    }
    Ok(Value::Nothing)
}

/// Nodes are named by `host:port`, as the manual has it, or by alias, as the vendor's web page does.
async fn aliases(call: &Call<'_>) -> Result<Vec<String>, CallError> {
    let known = &call.node.cluster().await?.nodes;
    let alias = |name: String| {
        let found = known.iter().find(|node| node.site == name);
        found.map_or(name, |node| node.alias.clone())
    };
    Ok(call.texts(0)?.into_iter().map(alias).collect())
}

fn send_input(node: &Node, input: Input) -> Result<(), CallError> {
    let NodeEngine::Controller(engine) = &node.brain else { return Err(CallError::Unknown) };
    engine.input(input);
    Ok(())
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Lost at a restart, and not told to the other controllers.
fn set_restart_interval(call: &Call<'_>) -> Result<(), CallError> {
    let shared = &call.node.shared;
    let seconds = u64::try_from(call.number(0)?).unwrap_or(0);
    let ms = shared
        .version
        .restart_seconds(seconds)
        .map(|seconds| millis(shared.scaled(Duration::from_secs(seconds))));
    send_input(call.node, Input::SetRestart(ms))
}

async fn restart_interval(node: &Node) -> Outcome {
    let NodeEngine::Controller(engine) = &node.brain else { return Err(CallError::Unknown) };
    let ms =
        engine.with_machine(|m, _| m.controller.restart_ms()).await.map_err(CallError::Error)?;
    let Some(ms) = ms else { return Ok(Value::int(0)) };
    let seconds = Duration::from_millis(ms).div_f64(node.shared.scale).as_secs();
    // Before 2.00.9.4 a hundred seconds did not count.
    let hidden = if node.shared.version.is_at_least([2, 0, 9, 4]) { 0 } else { 100 };
    Ok(Value::int(i32::try_from(seconds + hidden).unwrap_or(i32::MAX)))
}
