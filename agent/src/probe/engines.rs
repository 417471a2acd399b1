//! Reads the answer of `getStreamEngineStat`: a dictionary with a table for each type of engine.

use std::collections::BTreeMap;

use grayfin_types::host::Unpersisted;

use crate::ddb::{Table, Value};

/// These pass each row on, and keep nothing.
const STATELESS_TYPES: [&str; 2] = ["StreamFilter", "StreamDispatchEngine"];

pub(super) struct EngineState {
    pub(super) has_snapshot: bool,
    pub(super) unpersisted: Option<Unpersisted>,
}

pub(super) fn engine_names(stat: &Value) -> Vec<String> {
    engine_states(stat).into_keys().collect()
}

pub(super) fn engine_states(stat: &Value) -> BTreeMap<String, EngineState> {
    let mut states = BTreeMap::new();
    let Some(dictionary) = stat.dictionary() else { return states };
    for index in 0..dictionary.keys.len() {
        let Some(engines) = dictionary.values.value(index).and_then(Value::table) else { continue };
        let keeps_state =
            dictionary.keys.str(index).is_none_or(|it| !STATELESS_TYPES.contains(&it));
        states.extend((0..engines.rows).filter_map(|row| read_engine(engines, row, keeps_state)));
    }
    states
}

fn read_engine(engines: &Table, row: usize, keeps_state: bool) -> Option<(String, EngineState)> {
    let text = |column| engines.column(column)?.text_at(row).filter(|it| !it.is_empty());
    let has_snapshot = text("snapshotDir").is_some();
    let is_unused = engines.column("numRows").and_then(|it| it.integer(row)) == Some(0);
    let contents = if is_unused { Unpersisted::Nothing } else { Unpersisted::EngineState };

    let unpersisted = (keeps_state && !has_snapshot).then_some(contents);
    Some((text("name")?.into_owned(), EngineState { has_snapshot, unpersisted }))
}
