//! The status tables of replication between clusters and of Orca's stream graphs, in the forms of the vendor's manual.
//! Nothing is replicated or computed: the faults `replication` and `stream_graphs` say what they show.

use standin_lang::eval::CallError;
use standin_lang::value::{Value, Vector};

use super::{AllowedNodes, AllowedUsers, Call, Function, Outcome, f};
use crate::faults::Kind;
use crate::node::log::local_ms;

pub(super) const FUNCTIONS: &[Function] = &[
    f(
        "getRecentSlaveReplicationInfo",
        &[],
        AllowedNodes::Controllers,
        AllowedUsers::Administrators,
    ),
    f(
        "getMasterReplicationStatus",
        &["limit"],
        AllowedNodes::Controllers,
        AllowedUsers::Administrators,
    ),
    f(
        "getSlaveReplicationQueueStatus",
        &[],
        AllowedNodes::Controllers,
        AllowedUsers::Administrators,
    ),
    f("getStreamGraphMeta", &["name"], AllowedNodes::Workers, AllowedUsers::Users),
    f("getOrcaCheckpointConfig", &["name"], AllowedNodes::Workers, AllowedUsers::Users),
    f("getOrcaCheckpointJobInfo", &["name"], AllowedNodes::Workers, AllowedUsers::Users),
    f("getOrcaStreamEngineMeta", &["name"], AllowedNodes::Workers, AllowedUsers::Users),
];

const ORCA_SINCE: [u32; 4] = [3, 0, 3, 0];
const ORCA_OFF_BY_DEFAULT: [u32; 4] = [3, 0, 5, 0];

fn table<const N: usize>(columns: [(&str, Vector); N]) -> Outcome {
    Value::table(columns).map_err(|error| CallError::Error(error.to_string()))
}

pub(super) fn call(call: &Call<'_>) -> Outcome {
    if call.name.contains("Replication") { replication(call) } else { graphs(call) }
}

fn replication(call: &Call<'_>) -> Outcome {
    let since = if call.name.contains("Queue") { [2, 0, 10, 2] } else { [2, 0, 9, 0] };
    if !call.node.shared.version.is_at_least(since) {
        return Err(call.not_in_this_version());
    }
    let fault = call.node.shared.faults.get(Kind::Replication);
    let rows = usize::from(fault.is_some());
    let (finished, backlog, status) = match fault.as_deref() {
        Some("advancing") => (local_ms() / 100, 50_000, "EXECUTING"),
        Some("stopped") => (233, 12, "STOPPED"),
        Some(_) | None => (233, 0, "FINISHED"),
    };
    let (texts, longs) =
        (|text| Vector::strings(vec![text; rows]), |number| Vector::longs(vec![number; rows]));
    match call.name {
        "getRecentSlaveReplicationInfo" => table([
            ("connectedController", texts("192.0.2.1:8900")),
            ("allControllersInRaft", texts("192.0.2.1:8900,192.0.2.2:8900")),
            ("lastFinishedTaskId", longs(finished)),
        ]),
        "getMasterReplicationStatus" => table([
            ("taskId", longs(finished + backlog)),
            ("isTruncated", Vector::bools(vec![false; rows])),
        ]),
        _ => table([
            ("executionSet", longs(0)),
            ("queueId", longs(0)),
            ("unfinishedTasks", longs(backlog)),
            ("executionGroupId", longs(finished)),
            ("status", texts(status)),
        ]),
    }
}

fn graphs(call: &Call<'_>) -> Outcome {
    let shared = &call.node.shared;
    if !shared.version.is_at_least(ORCA_SINCE) {
        return Err(call.not_in_this_version());
    }
    if shared.version.is_at_least(ORCA_OFF_BY_DEFAULT) && !shared.is_on("enableORCA") {
        // The real wording is unknown.
        return Err(CallError::Error("Orca is not enabled.".to_owned()));
    }
    let fault = shared.faults.get(Kind::StreamGraphs).unwrap_or_default();
    let graphs: Vec<(&str, &str)> =
        fault.split_whitespace().filter_map(|it| it.split_once('=')).collect();
    if call.name == "getStreamGraphMeta" {
        let statuses = graphs.iter().map(|(_, words)| words.split(',').next().unwrap_or_default());
        let settings = graphs
            .iter()
            .map(|(_, words)| format!("{{\"enable\":{}}}", words.contains("checkpoints")));
        return table([
            ("fqn", Vector::strings(graphs.iter().map(|(name, _)| *name))),
            ("status", Vector::strings(statuses)),
            ("checkpointConfig", Vector::strings(settings)),
        ]);
    }
    let name = call.text(0)?;
    let has = |word| graphs.iter().any(|(graph, words)| *graph == name && words.contains(word));
    if call.name == "getOrcaCheckpointConfig" {
        return Ok(Value::dictionary([("enable", Value::bool(has("checkpoints")))]));
    }
    if call.name == "getOrcaCheckpointJobInfo" {
        let status = if has("unsaved") { "RUNNING" } else { "SUCCESS" };
        return table([("status", Vector::strings(has("checkpoints").then_some(status)))]);
    }
    table([("type", Vector::strings(has("engine").then_some("ReactiveStateEngine")))])
}
