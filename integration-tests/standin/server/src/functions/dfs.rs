//! Databases and tables of the distributed file system.

use standin_lang::eval::CallError;
use standin_lang::value::{Database as DatabaseValue, Table, TableHandle, Type, Value, Vector};
use standin_model::message::{Answer, LeaderRequest, TableView};
use standin_model::meta::{Command, Database};

use super::identity::texts;
use super::{AllowedNodes, AllowedUsers, Call, Function, Outcome, f, insert, users};
use crate::node::Node;
use crate::node::shared::Shared;
use crate::partition::{COMPO, DatabaseSpec, Level, Partitioner, TableSpec};
use crate::quirks::Quirk;

pub(super) const FUNCTIONS: &[Function] = &[
    f(
        "database",
        &["directory", "partitionType", "partitionScheme", "locations", "engine", "atomic"],
        AllowedNodes::Workers,
        AllowedUsers::Anybody,
    ),
    f(
        "createPartitionedTable",
        &[
            "dbHandle",
            "table",
            "tableName",
            "partitionColumns",
            "compressMethods",
            "sortColumns",
            "keepDuplicates",
            "sortKeyMappingFunction",
            "softDelete",
            "indexes",
            "latestKeyCache",
            "compressHashSortKey",
            "encryptMode",
            // The manual has it in the place of `sortColumns`.
            "primaryKey",
        ],
        AllowedNodes::Workers,
        AllowedUsers::Users,
    ),
    f(
        "loadTable",
        &["database", "tableName", "partitions", "memoryMode"],
        AllowedNodes::Workers,
        AllowedUsers::Users,
    ),
    f("schema", &["tableOrDatabase"], AllowedNodes::Workers, AllowedUsers::Users),
    f("tableInsert", &["table", "data"], AllowedNodes::Workers, AllowedUsers::Users),
    f("append!", &["table", "data"], AllowedNodes::Workers, AllowedUsers::Users),
    f("deleteRows", &["table", "data"], AllowedNodes::Workers, AllowedUsers::Users),
    f("existsDatabase", &["dbUrl"], AllowedNodes::Workers, AllowedUsers::Users),
    f("getClusterDFSDatabases", &[], AllowedNodes::Workers, AllowedUsers::Users),
    f("existsTable", &["dbUrl", "tableName"], AllowedNodes::Workers, AllowedUsers::Users),
    f("dropDatabase", &["directory"], AllowedNodes::Workers, AllowedUsers::Users),
    f("dropTable", &["dbHandle", "tableName"], AllowedNodes::Workers, AllowedUsers::Users),
    f(
        "dropPartition",
        &["dbHandle", "partitionPaths", "tableName", "forceDelete", "deleteSchema"],
        AllowedNodes::Workers,
        AllowedUsers::Users,
    ),
];

/// A scheme without a path, which `database("", …)` makes for COMPO.
const SCHEME_ONLY: &str = "standin-scheme:";

pub(super) async fn call(call: &mut Call<'_>) -> Outcome {
    match call.name {
        "database" => database(call).await,
        "createPartitionedTable" => create_table(call).await,
        "loadTable" => load_table(call).await,
        "schema" => schema(call).await,
        "tableInsert" => insert::insert(call, true).await,
        "append!" => {
            insert::insert(call, true).await?;
            Ok(call.arg(0).clone())
        }
        "deleteRows" => insert::insert(call, false).await,
        "existsDatabase" => {
            let path = path_of(call, 0)?;
            Ok(Value::bool(find_database(call.node, &path).await?.is_some()))
        }
        "existsTable" => {
            let found = find_table(call.node, &path_of(call, 0)?, &call.text(1)?).await?;
            Ok(Value::bool(found.is_some()))
        }
        "getClusterDFSDatabases" => databases(call).await,
        "dropDatabase" => {
            let path = path_of(call, 0)?;
            users::check_database_access(call, "DB_MANAGE", &path)?;
            run_drop(call.node, Command::DropDatabase { path }).await
        }
        "dropTable" => {
            let (db, name) = (path_of(call, 0)?, call.text(1)?);
            users::check_database_access(call, "DBOBJ_DELETE", &db)?;
            run_drop(call.node, Command::DropTable { db, name }).await
        }
        "dropPartition" => drop_partition(call).await,
        _ => Err(CallError::Unknown),
    }
}

fn unexpected(answer: &Answer) -> CallError {
    CallError::Error(format!("an unexpected answer of the leader: {answer:?}"))
}

/// A database by its handle or its path.
fn path_of(call: &Call<'_>, place: usize) -> Result<String, CallError> {
    if let Value::Database(database) = call.arg(place) {
        return Ok(database.path.clone());
    }
    let path = call.arg(place).as_str().map(str::to_owned);
    path.ok_or_else(|| call.type_error(place, "a database"))
}

async fn find_database(
    node: &Node,
    path: &str,
) -> Result<Option<(Database, Vec<String>)>, CallError> {
    let answer = node.ask_leader(LeaderRequest::Database { path: path.to_owned() }).await?;
    let Answer::Database(found) = answer else { return Err(unexpected(&answer)) };
    Ok(found
        .map(|(database, tables)| (database, tables.into_iter().map(|table| table.name).collect())))
}

async fn require_database(
    node: &Node,
    path: &str,
) -> Result<(DatabaseSpec, Vec<String>), CallError> {
    let Some((database, tables)) = find_database(node, path).await? else {
        return Err(CallError::Error(format!("The database [{path}] does not exist.")));
    };
    Ok((parse(&database.spec)?, tables))
}

/// Reads a spec; only this program writes them.
pub(super) fn parse<T: serde::de::DeserializeOwned>(spec: &str) -> Result<T, CallError> {
    serde_json::from_slice(spec.as_bytes()).map_err(|error| CallError::Error(error.to_string()))
}

fn spec<T: serde::Serialize>(value: &T) -> Result<String, CallError> {
    serde_json::to_string(value).map_err(|error| CallError::Error(error.to_string()))
}

async fn find_table(
    node: &Node,
    db: &str,
    name: &str,
) -> Result<Option<Box<TableView>>, CallError> {
    let ask = LeaderRequest::Table { db: db.to_owned(), name: name.to_owned() };
    let answer = node.ask_leader(ask).await?;
    let Answer::Table(found) = answer else { return Err(unexpected(&answer)) };
    Ok(found)
}

/// A table with its chunks; an error if there is none.
pub(super) async fn require_table(
    node: &Node,
    handle: &TableHandle,
) -> Result<Box<TableView>, CallError> {
    let found = find_table(node, &handle.database, &handle.table).await?;
    found.ok_or_else(|| missing_table_error(&handle.database, &handle.table))
}

fn missing_table_error(db: &str, table: &str) -> CallError {
    CallError::Error(format!(
        "getFileBlocksMeta on path '{db}/{table}' failed, reason: path does not exist"
    ))
}

/// A table's columns, without rows.
pub(super) fn empty_table(spec: &TableSpec) -> Table {
    let columns = spec.columns.iter();
    Table::empty(
        columns.map(|(name, code)| (name.clone(), Type::from_code(*code).unwrap_or(Type::Void))),
    )
}

async fn database(call: &Call<'_>) -> Outcome {
    let path = call.arg(0).as_str().unwrap_or("").to_owned();
    if matches!(call.arg(1), Value::Nothing) {
        require_database(call.node, &path).await?;
        return Ok(Value::Database(DatabaseValue { path }));
    }
    let levels = levels(call)?;
    if path.is_empty() {
        let path = format!("{SCHEME_ONLY}{}", spec(&levels)?);
        return Ok(Value::Database(DatabaseValue { path }));
    }
    if !path.starts_with("dfs://") {
        return Err(call.unmodelled("databases that are not in the DFS"));
    }
    users::check_database_access(call, "DB_OWNER", &path)?;
    let engine = call.arg(4).as_str().unwrap_or("OLAP").to_owned();
    check_engine(call, &engine)?;
    let wanted = DatabaseSpec {
        levels,
        engine,
        atomic: call.arg(5).as_str().unwrap_or("TRANS").to_owned(),
        granularity: "TABLE".to_owned(),
        owner: call.session.user.clone(),
    };
    if let Some((known, _)) = find_database(call.node, &path).await? {
        if call.node.shared.has(Quirk::NoRedeclaration) {
            return Err(CallError::Error(format!("The database [{path}] already exists.")));
        }
        let known: DatabaseSpec = parse(&known.spec)?;
        if known.levels != wanted.levels {
            return Err(CallError::Error(format!(
                "The database [{path}] already exists with another partition scheme."
            )));
        }
        return Ok(Value::Database(DatabaseValue { path }));
    }
    let database = Database { path: path.clone(), spec: spec(&wanted)?, revision: 1 };
    call.node.ask_leader(LeaderRequest::Change(Command::CreateDatabase(database))).await?;
    Ok(Value::Database(DatabaseValue { path }))
}

/// The levels of a scheme: one, or for COMPO those of several schemes.
fn levels(call: &Call<'_>) -> Result<Vec<Level>, CallError> {
    let kind = call.number(1)?;
    if kind != COMPO {
        return Ok(vec![Level::new(kind, call.arg(2)).map_err(CallError::Error)?]);
    }
    let parts = call.arg(2).to_vector().ok_or_else(|| call.type_error(2, "databases"))?;
    let mut levels = Vec::new();
    for part in parts.values() {
        let Value::Database(database) = part else { return Err(call.type_error(2, "databases")) };
        let Some(scheme) = database.path.strip_prefix(SCHEME_ONLY) else {
            return Err(call.unmodelled("COMPO of databases with a path"));
        };
        levels.extend(parse::<Vec<Level>>(scheme)?);
    }
    Ok(levels)
}

/// Checks that this server can store data in an engine.
fn check_engine(call: &Call<'_>, engine: &str) -> Result<(), CallError> {
    let shared = &call.node.shared;
    let since = match engine {
        "OLAP" | "TSDB" => return check_cache(shared, engine),
        "PKEY" => [3, 0, 1, 0],
        _ => return Err(call.unmodelled(&format!("the engine {engine}"))),
    };
    if !shared.version.is_at_least(since) {
        return Err(CallError::Error(format!("The storage engine {engine} is not supported.")));
    }
    check_cache(shared, engine)
}

/// Without their caches TSDB and PKEY cannot work. They have 1 GB where nothing is set.
fn check_cache(shared: &Shared, engine: &str) -> Result<(), CallError> {
    let key = format!("{engine}CacheEngineSize");
    let size = shared.setting(&key).and_then(|text| text.trim().parse::<f64>().ok());
    if engine == "OLAP" || size.is_none_or(|size| size > 0.0) {
        return Ok(());
    }
    Err(CallError::Error(format!("The {engine} engine is not enabled: {key} must be positive.")))
}

/// The databases that the caller may know of.
async fn databases(call: &Call<'_>) -> Outcome {
    let answer = call.node.ask_leader(LeaderRequest::Databases).await?;
    let Answer::Databases(paths) = answer else { return Err(unexpected(&answer)) };
    Ok(texts(paths.into_iter().filter(|path| users::has_any_right(call.session, path))))
}

async fn create_table(call: &Call<'_>) -> Outcome {
    let db = path_of(call, 0)?;
    users::check_database_access(call, "DBOBJ_CREATE", &db)?;
    let Value::Table(table) = call.arg(1) else { return Err(call.type_error(1, "a table")) };
    let name = call.text(2)?;
    let keep = call.optional(6).map_or(0, |value| value.as_i64().unwrap_or(-1));
    if keep != 0 {
        return Err(call.unmodelled("keepDuplicates other than ALL"));
    }
    if (7..13).any(|place| call.optional(place).is_some()) {
        return Err(call.unmodelled("what createPartitionedTable takes behind keepDuplicates"));
    }
    let table = TableSpec {
        columns: table.columns().iter().map(|(n, c)| (n.clone(), c.ty.code())).collect(),
        partition_columns: call.texts(3)?,
        sort_columns: if call.optional(5).is_some() { call.texts(5)? } else { Vec::new() },
        keep_duplicates: "ALL".to_owned(),
        primary_key: if call.optional(13).is_some() { call.texts(13)? } else { Vec::new() },
    };
    let (database, _) = require_database(call.node, &db).await?;
    Partitioner::new(&database, &table).map_err(CallError::Error)?;
    if database.engine == "TSDB" && table.sort_columns.is_empty() {
        return Err(CallError::text("A TSDB table needs sortColumns."));
    }
    if database.engine == "TSDB" {
        check_sort_columns(&table)?;
    }
    let keyed = |column: &String| table.primary_key.contains(column);
    if database.engine == "PKEY" && !table.partition_columns.iter().all(keyed) {
        return Err(CallError::text("The primaryKey of a PKEY table has its partition columns."));
    }
    let command = Command::CreateTable { db: db.clone(), name: name.clone(), spec: spec(&table)? };
    call.node.ask_leader(LeaderRequest::Change(command)).await?;
    Ok(Value::TableHandle(TableHandle { database: db, table: name }))
}

async fn load_table(call: &Call<'_>) -> Outcome {
    let (db, name) = (path_of(call, 0)?, call.text(1)?);
    let handle = TableHandle { database: db, table: name };
    let view = require_table(call.node, &handle).await?;
    call.node.memory.cache_view(&handle, view);
    Ok(Value::TableHandle(handle))
}

async fn run_drop(node: &Node, command: Command) -> Outcome {
    node.ask_leader(LeaderRequest::Change(command)).await?;
    Ok(Value::Nothing)
}

async fn drop_partition(call: &Call<'_>) -> Outcome {
    let db = path_of(call, 0)?;
    users::check_database_access(call, "DB_MANAGE", &db)?;
    let name = call.arg(2).as_str().map(str::to_owned);
    let (database, tables) = require_database(call.node, &db).await?;
    let Some(any) = name.clone().or_else(|| tables.first().cloned()) else {
        return Ok(Value::Nothing);
    };
    let handle = TableHandle { database: db.clone(), table: any };
    let view = require_table(call.node, &handle).await?;
    let partitioner =
        Partitioner::new(&database, &parse(&view.table.spec)?).map_err(CallError::Error)?;
    let keys = partitioner.keys_of(call.arg(1)).map_err(CallError::Error)?;
    run_drop(call.node, Command::DropPartition { db, name, keys }).await
}

async fn schema(call: &Call<'_>) -> Outcome {
    if let Value::TableHandle(handle) = call.arg(0) {
        let view = require_table(call.node, handle).await?;
        let (database, table): (DatabaseSpec, TableSpec) =
            (parse(&view.database.spec)?, parse(&view.table.spec)?);
        return Ok(Value::dictionary(table_schema(&handle.database, &database, &table)));
    }
    let Value::Database(handle) = call.arg(0) else { return Err(CallError::Unknown) };
    let (database, _) = require_database(call.node, &handle.path).await?;
    Ok(Value::dictionary(database_schema(&handle.path, &database)))
}

/// The last of several sort columns is a time or a whole number, the others are no times of a day.
fn check_sort_columns(table: &TableSpec) -> Result<(), CallError> {
    let refused = |column: &str| {
        Err(CallError::Error(format!(
            "The column {column} cannot be in this place of sortColumns."
        )))
    };
    for (place, column) in table.sort_columns.iter().enumerate() {
        let known = table.columns.iter().find(|(name, _)| name.eq_ignore_ascii_case(column));
        let Some(ty) = known.and_then(|(_, code)| Type::from_code(*code)) else {
            return refused(column);
        };
        let is_last = place > 0 && place + 1 == table.sort_columns.len();
        let whole = matches!(ty, Type::Char | Type::Short | Type::Int | Type::Long);
        let precise = [Type::Time, Type::Timestamp, Type::NanoTime, Type::NanoTimestamp];
        let fits = if is_last {
            whole || ty.is_temporal()
        } else {
            !precise.contains(&ty) && !matches!(ty, Type::Float | Type::Double)
        };
        if !fits {
            return refused(column);
        }
    }
    Ok(())
}

fn scalar_or_vector(values: Vec<Value>) -> Value {
    match <[Value; 1]>::try_from(values) {
        Ok([value]) => value,
        Err(values) => Value::Vector(Vector::collect(values)),
    }
}

fn database_schema(path: &str, database: &DatabaseSpec) -> Vec<(&'static str, Value)> {
    let kinds = database.levels.iter();
    let schemes: Vec<Value> =
        database.levels.iter().map(|level| Value::Vector(level.vector())).collect();
    let kind = |level: &Level| Value::int(i32::try_from(level.kind).unwrap_or(0));
    // The manual's examples of OLAP have no such key.
    let engine = Some(&database.engine).filter(|engine| *engine != "OLAP");
    let mut entries: Vec<(&'static str, Value)> =
        engine.map(|engine| ("engineType", Value::string(engine.clone()))).into_iter().collect();
    entries.extend([
        ("databaseDir", Value::string(path)),
        ("partitionSchema", scalar_or_vector(schemes)),
        ("partitionSites", Value::null()),
        ("atomic", Value::string(database.atomic.clone())),
        ("chunkGranularity", Value::string(database.granularity.clone())),
        ("partitionType", scalar_or_vector(kinds.clone().map(kind).collect())),
        (
            "partitionTypeName",
            scalar_or_vector(kinds.map(|l| Value::string(l.kind_name())).collect()),
        ),
    ]);
    entries
}

fn table_schema(
    path: &str,
    database: &DatabaseSpec,
    table: &TableSpec,
) -> Vec<(&'static str, Value)> {
    let mut entries = database_schema(path, database);
    let places: Vec<usize> = table
        .partition_columns
        .iter()
        .filter_map(|column| {
            table.columns.iter().position(|(name, _)| name.eq_ignore_ascii_case(column))
        })
        .collect();
    let names = table.partition_columns.iter().map(|name| Value::string(name.clone()));
    let code = |place: &usize| table.columns.get(*place).map_or(0, |(_, code)| i32::from(*code));
    entries.extend([
        ("colDefs", Value::Table(empty_table(table).column_definitions())),
        ("partitionColumnName", scalar_or_vector(names.collect())),
        (
            "partitionColumnIndex",
            scalar_or_vector(places.iter().map(|p| Value::count(*p)).collect()),
        ),
        (
            "partitionColumnType",
            scalar_or_vector(places.iter().map(|place| Value::int(code(place))).collect()),
        ),
        ("sortColumns", texts(table.sort_columns.iter().cloned())),
        ("keepDuplicates", Value::string(table.keep_duplicates.clone())),
    ]);
    entries
}
