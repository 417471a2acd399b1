//! Stream engines, as names only: they are listed, compute nothing, and are gone after a restart.

use std::collections::BTreeMap;

use standin_lang::eval::CallError;
use standin_lang::value::{Type, Value};

use super::table::{Rows, text};
use super::{AllowedNodes, AllowedUsers, Call, Function, Outcome, f, subscriptions};
use crate::quirks::Quirk;

pub(super) const FUNCTIONS: &[Function] = &[
    f(
        "createReactiveStateEngine",
        &["name", "metrics", "dummyTable", "outputTable", "keyColumn"],
        AllowedNodes::Workers,
        AllowedUsers::Users,
    ),
    f(
        "createTimeSeriesEngine",
        &["name", "windowSize", "step", "metrics", "dummyTable", "outputTable", "timeColumn"],
        AllowedNodes::Workers,
        AllowedUsers::Users,
    ),
    f("getStreamEngineStat", &["name"], AllowedNodes::Workers, AllowedUsers::Anybody),
];

const REACTIVE: &str = "ReactiveStreamEngine";

pub(super) fn call(call: &Call<'_>) -> Outcome {
    match call.name {
        "createReactiveStateEngine" => create(call, REACTIVE),
        "createTimeSeriesEngine" => create(call, "TimeSeriesEngine"),
        "getStreamEngineStat" => list(call),
        _ => Err(CallError::Unknown),
    }
}

fn create(call: &Call<'_>, engine_type: &'static str) -> Outcome {
    let name = call.text(0)?;
    let mut engines = call.node.memory.engines();
    if engines.contains_key(&name) {
        return Err(CallError::Error(format!("The stream engine {name} already exists.")));
    }
    engines.insert(name, engine_type);
    Ok(Value::Nothing)
}

/// One table for each type that has engines.
fn list(call: &Call<'_>) -> Outcome {
    let mut engines = call.node.memory.engines().clone();
    if call.node.shared.has(Quirk::OrcaGraph) {
        engines.insert(format!("{}engine", subscriptions::ORCA), REACTIVE);
    }

    let mut rows_by_type = BTreeMap::new();
    for (name, engine_type) in engines {
        let rows =
            rows_by_type.entry(engine_type).or_insert_with(|| Rows::new(&[("name", Type::String)]));
        rows.push([text(name)]);
    }

    let mut tables = Vec::new();
    for (engine_type, rows) in rows_by_type {
        tables.push((engine_type, rows.into_outcome()?));
    }
    Ok(Value::dictionary(tables))
}
