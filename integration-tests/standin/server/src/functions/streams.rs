//! Stream tables and shared tables: enough of them to be listed, and to be gone after a restart. Persisted
//! ones are listed then, but not loaded; those of Raft groups are there again. No row is ever published, and only tables
//! of Raft groups take any.

use standin_lang::eval::CallError;
use standin_lang::value::{Cell, Table, Type, Value};

use super::memory::SharedTable;
use super::table::{Rows, flag, int, text};
use super::{AllowedNodes, AllowedUsers, Call, Function, Outcome, f, stream_files, stream_groups};

pub(super) const FUNCTIONS: &[Function] = &[
    f("streamTable", &[], AllowedNodes::Any, AllowedUsers::Anybody),
    f("share", &["table", "sharedName"], AllowedNodes::Workers, AllowedUsers::Anybody),
    f(
        "enableTableShareAndPersistence",
        &["table", "tableName", "asynWrite", "compress", "cacheSize"],
        AllowedNodes::Workers,
        AllowedUsers::Users,
    ),
    f("dropStreamTable", &["tableName", "force"], AllowedNodes::Workers, AllowedUsers::Users),
    f("getStreamTables", &["option"], AllowedNodes::Workers, AllowedUsers::Anybody),
    f("objs", &["shared"], AllowedNodes::Any, AllowedUsers::Anybody),
    f(
        "haStreamTable",
        &["raftGroup", "table", "tableName", "cacheSize", "keyColumn", "retentionMinutes"],
        AllowedNodes::Workers,
        AllowedUsers::Users,
    ),
    f("objByName", &["name", "sharedVar"], AllowedNodes::Any, AllowedUsers::Anybody),
    f("getPersistenceMeta", &["table"], AllowedNodes::Workers, AllowedUsers::Anybody),
    f(
        "syncDict",
        &["keyType", "valueType", "sharedName"],
        AllowedNodes::Workers,
        AllowedUsers::Anybody,
    ),
    f("standinUnshare", &["names"], AllowedNodes::Workers, AllowedUsers::Anybody),
];

/// How a stream table is told from others until it is shared.
const STREAM: &str = "streamTable";

pub(super) async fn call(call: &mut Call<'_>) -> Outcome {
    match call.name {
        "streamTable" => stream_table(call).await,
        "share" => share(call, false),
        "enableTableShareAndPersistence" => {
            if call.node.shared.setting("persistenceDir").is_none() {
                return Err(CallError::text("persistenceDir is not configured."));
            }
            share(call, true)
        }
        "dropStreamTable" => drop_table(call).await,
        "haStreamTable" => ha_table(call).await,
        "objByName" => by_name(call),
        "getPersistenceMeta" => persistence_meta(call),
        "getStreamTables" => stream_tables(call),
        "objs" => objects(call),
        "syncDict" => share_dictionary(call),
        "standinUnshare" => unshare(call),
        _ => Err(CallError::Unknown),
    }
}

/// The same arguments as `table`, another kind of table.
async fn stream_table(call: &mut Call<'_>) -> Outcome {
    let function = standin_lang::value::Function::named("table");
    let args = std::mem::take(&mut call.args);
    let mut made = standin_lang::eval::apply(call.caller, call.session, &function, args).await?;
    if let Value::Table(table) = &mut made {
        STREAM.clone_into(&mut table.name);
    }
    Ok(made)
}

fn share(call: &Call<'_>, is_persisted: bool) -> Outcome {
    let Value::Table(table) = call.arg(0).clone() else {
        return Err(call.type_error(0, "a table"));
    };
    let name = call.text(1)?;
    let is_stream = table.name == STREAM;
    if is_persisted && !is_stream {
        return Err(call.type_error(0, "a stream table"));
    }
    let owner = call.session.user.clone();
    let mut tables = call.node.memory.tables();
    if tables.contains_key(&name) {
        return Err(CallError::Error(format!("The shared table {name} already exists.")));
    }
    if is_persisted {
        stream_files::mark_persisted(&call.node.shared, &name).map_err(CallError::Error)?;
    }
    let (raft_group, log_number) = (None, -1);
    let shared = SharedTable { table, owner, is_stream, is_persisted, raft_group, log_number };
    tables.insert(name, shared);
    Ok(Value::Nothing)
}

/// Only its name is kept.
fn share_dictionary(call: &Call<'_>) -> Outcome {
    if call.optional(2).is_some() {
        call.node.memory.dictionaries().insert(call.text(2)?, call.session.user.clone());
    }
    Ok(Value::dictionary::<String>([]))
}

/// What `undef(names, SHARED)` does.
fn unshare(call: &Call<'_>) -> Outcome {
    for name in call.texts(0)? {
        call.node.memory.tables().remove(&name);
        call.node.memory.dictionaries().remove(&name);
    }
    Ok(Value::Nothing)
}

/// `force` also drops what is only on disk.
async fn drop_table(call: &mut Call<'_>) -> Outcome {
    let name = call.text(0)?;
    let shared = &call.node.shared;
    let known = call.node.memory.tables().get(&name).map(|table| table.raft_group);
    match known {
        Some(Some(group)) => return stream_groups::change(call, group, &name, Value::null()).await,
        Some(None) => drop(call.node.memory.tables().remove(&name)),
        None if call.arg(1).as_bool() == Some(true) => {}
        None => return Err(CallError::Error(format!("Can't find stream table {name}"))),
    }
    stream_files::remove_persisted(shared, &name).map_err(CallError::Error)?;
    Ok(Value::Nothing)
}

/// Makes a stream table that a Raft group keeps.
async fn ha_table(call: &mut Call<'_>) -> Outcome {
    let (group, name) = (call.number(0)?, call.text(2)?);
    let Value::Table(_) = call.arg(1) else { return Err(call.type_error(1, "a table")) };
    if call.node.memory.tables().contains_key(&name) {
        return Err(CallError::Error(format!("The shared table {name} already exists.")));
    }
    let table = call.arg(1).clone();
    stream_groups::change(call, group, &name, table).await
}

/// A shared table, which keeps its name.
fn by_name(call: &Call<'_>) -> Outcome {
    let name = call.text(0)?;
    if let Some(value) = call.session.variables.get(&name)
        && call.arg(1).as_bool() != Some(true)
    {
        return Ok(value.clone());
    }
    let tables = call.node.memory.tables();
    let found = tables.get(&name).map(|shared| shared.table.clone());
    let mut table =
        found.ok_or_else(|| CallError::Error(format!("Can't find the object with name {name}")))?;
    table.name = name;
    Ok(Value::Table(table))
}

fn persistence_meta(call: &Call<'_>) -> Outcome {
    let Value::Table(table) = call.arg(0) else { return Err(call.type_error(0, "a table")) };
    let tables = call.node.memory.tables();
    let found = tables.get(&table.name).filter(|shared| shared.is_persisted);
    let Some(shared) = found else { return Err(call.type_error(0, "a persisted stream table")) };
    Ok(Value::dictionary([
        ("lastLogSeqNum", Value::long(shared.log_number)),
        ("totalSize", Value::count(shared.table.rows())),
        ("raftGroup", Value::long(shared.raft_group.unwrap_or(-1))),
    ]))
}

/// Bytes of a table, roughly.
fn bytes(table: &Table) -> usize {
    60 * table.columns().len() + 8 * table.rows() * table.columns().len()
}

fn stream_tables(call: &Call<'_>) -> Outcome {
    let option = call.arg(0).as_i64().unwrap_or(0);
    let mut rows = Rows::new(&[
        ("name", Type::String),
        ("shared", Type::Bool),
        ("persisted", Type::Bool),
        ("cachePurgeEnabled", Type::Bool),
        ("loaded", Type::Bool),
        ("columns", Type::Int),
        ("rowsInMemory", Type::Long),
        ("totalRows", Type::Long),
        ("memoryUsed", Type::Long),
    ]);
    for (name, shared) in call.node.memory.tables().iter().filter(|(_, t)| t.is_stream) {
        let wanted = match option {
            1 => shared.is_persisted,
            2 => !shared.is_persisted,
            _ => true,
        };
        if wanted {
            rows.push([
                text(name.clone()),
                flag(true),
                flag(shared.is_persisted),
                flag(false),
                flag(true),
                int(shared.table.columns().len()),
                int(shared.table.rows()),
                int(shared.table.rows()),
                int(bytes(&shared.table)),
            ]);
        }
    }
    if option != 2 {
        for name in stream_files::persisted_tables(&call.node.shared) {
            if !call.node.memory.tables().contains_key(&name) {
                rows.push([text(name), Cell::Null, flag(true), Cell::Null, flag(false)]);
            }
        }
    }
    rows.into_outcome()
}

fn objects(call: &Call<'_>) -> Outcome {
    let all = call.arg(0).as_bool() == Some(true);
    let mut columns = vec![
        ("name", Type::String),
        ("type", Type::String),
        ("form", Type::String),
        ("rows", Type::Int),
        ("columns", Type::Int),
        ("bytes", Type::Long),
        ("shared", Type::Bool),
        ("extra", Type::String),
    ];
    if all {
        columns.push(("owner", Type::String));
    }
    let mut rows = Rows::new(&columns);
    for (name, value) in &call.session.variables {
        let (form, count, extra) = match value {
            Value::Table(table) => ("TABLE", table.columns().len(), String::new()),
            Value::TableHandle(handle) => {
                ("TABLE", 0, format!("{}/{}", handle.database, handle.table))
            }
            Value::Vector(_) => ("VECTOR", 1, String::new()),
            Value::Dictionary(_) => ("DICTIONARY", 1, String::new()),
            Value::Matrix(_) => ("MATRIX", 1, String::new()),
            Value::Pair(_) => ("PAIR", 1, String::new()),
            Value::Set(_) => ("SET", 1, String::new()),
            Value::Nothing | Value::Scalar(_) | Value::Database(_) | Value::Reference(_) => {
                ("SCALAR", 1, String::new())
            }
            Value::Function(_) => continue,
        };
        let kind = if form == "TABLE" { "BASIC" } else { value.data_type().name() };
        let cells = [text(name.clone()), text(kind), text(form), int(value.len()), int(count)];
        let more = [int(8 * value.len()), flag(false), text(extra), text("")];
        rows.push(cells.into_iter().chain(more).take(columns.len()));
    }
    if all {
        for (name, shared) in call.node.memory.tables().iter() {
            let kind = if shared.is_stream { "REALTIME" } else { "BASIC" };
            rows.push([
                text(name.clone()),
                text(kind),
                text("TABLE"),
                int(shared.table.rows()),
                int(shared.table.columns().len()),
                int(bytes(&shared.table)),
                flag(true),
                text(""),
                text(shared.owner.clone()),
            ]);
        }
        for (name, owner) in call.node.memory.dictionaries().iter() {
            let shape = [text(name.clone()), text("ANY"), text("DICTIONARY"), int(0), int(1)];
            rows.push(shape.into_iter().chain([int(0), flag(true), text(""), text(owner.clone())]));
        }
    }
    rows.into_outcome()
}
