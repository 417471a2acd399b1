//! Stream engines, without rows: they are listed, compute nothing, and are gone after a restart.

use std::collections::BTreeMap;

use standin_lang::eval::CallError;
use standin_lang::value::{Type, Value};

use super::table::{Rows, text};
use super::{AllowedNodes, AllowedUsers, Call, Function, Outcome, f, subscriptions};
use crate::quirks::Quirk;

pub(super) const FUNCTIONS: &[Function] = &[
    f(
        "createReactiveStateEngine",
        &[
            "name",
            "metrics",
            "dummyTable",
            "outputTable",
            "keyColumn",
            "filter",
            "snapshotDir",
            "snapshotIntervalInMsgCount",
        ],
        AllowedNodes::Workers,
        AllowedUsers::Users,
    ),
    f(
        "createTimeSeriesEngine",
        &[
            "name",
            "windowSize",
            "step",
            "metrics",
            "dummyTable",
            "outputTable",
            "timeColumn",
            "useSystemTime",
            "keyColumn",
            "garbageSize",
            "updateTime",
            "useWindowStartTime",
            "roundTime",
            "snapshotDir",
            "snapshotIntervalInMsgCount",
        ],
        AllowedNodes::Workers,
        AllowedUsers::Users,
    ),
    f("getStreamEngineStat", &["name"], AllowedNodes::Workers, AllowedUsers::Anybody),
];

const REACTIVE: &str = "ReactiveStreamEngine";

#[derive(Debug, Clone)]
pub(super) struct Engine {
    engine_type: &'static str,
    /// Empty without snapshots.
    snapshot_dir: String,
}

pub(super) fn call(call: &Call<'_>) -> Outcome {
    match call.name {
        "createReactiveStateEngine" => create(call, REACTIVE, 6),
        "createTimeSeriesEngine" => create(call, "TimeSeriesEngine", 13),
        "getStreamEngineStat" => list(call),
        _ => Err(CallError::Unknown),
    }
}

fn create(call: &Call<'_>, engine_type: &'static str, snapshot_place: usize) -> Outcome {
    let name = call.text(0)?;
    let snapshot_dir = call.optional(snapshot_place).map(|_| call.text(snapshot_place));
    let snapshot_dir = snapshot_dir.transpose()?.unwrap_or_default();
    let mut engines = call.node.memory.engines();
    if engines.contains_key(&name) {
        return Err(CallError::Error(format!("The stream engine {name} already exists.")));
    }
    engines.insert(name, Engine { engine_type, snapshot_dir });
    Ok(Value::Nothing)
}

/// One table for each type that has engines.
fn list(call: &Call<'_>) -> Outcome {
    let mut engines = call.node.memory.engines().clone();
    if call.node.shared.has(Quirk::OrcaGraph) {
        let engine = Engine { engine_type: REACTIVE, snapshot_dir: String::new() };
        engines.insert(format!("{}engine", subscriptions::ORCA), engine);
    }

    let mut rows_by_type = BTreeMap::new();
    for (name, Engine { engine_type, snapshot_dir }) in engines {
        let rows = rows_by_type
            .entry(engine_type)
            .or_insert_with(|| Rows::new(&[("name", Type::String), ("snapshotDir", Type::String)]));
        rows.push([text(name), text(snapshot_dir)]);
    }

    let mut tables = Vec::new();
    for (engine_type, rows) in rows_by_type {
        tables.push((engine_type, rows.into_outcome()?));
    }
    Ok(Value::dictionary(tables))
}
