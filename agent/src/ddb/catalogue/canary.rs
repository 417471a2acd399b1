//! The functions and scripts of the canary's table.

use crate::ddb::{
    Value,
    catalogue::{
        Account, CallTarget, Function, OPEN_DATABASE, PartialApplication, Privilege, READS,
        ReturnShape, Script, Shape,
    },
};

/// The canary's own database.
pub const OWN_DATABASE: &str = "dfs://grayfin_canary";
pub const OWN_TABLE: &str = "rows";

/// Defaults for the canary's functions.
const CANARY: Function = Function {
    on: CallTarget::Workers,
    account: Account::Operate,
    without: "there is no canary; a rollout without one must be asked for",
    ..READS
};

pub static EXISTS_TABLE: Function = Function {
    name: "existsTable",
    arguments: "database, table",
    trial: Some(|| vec![Value::text(OWN_DATABASE), Value::text(OWN_TABLE)]),
    answer: ReturnShape::One(Shape::Flag),
    purpose: "see whether the canary's table is there",
    ..CANARY
};

pub static EXISTS_DATABASE: Function = Function {
    name: "existsDatabase",
    arguments: "database",
    trial: Some(|| vec![Value::text(OWN_DATABASE)]),
    purpose: "see whether the canary's database is there",
    ..EXISTS_TABLE
};

/// Creates a database.
pub static DATABASE: Function = Function {
    name: "database",
    arguments: "directory, VALUE, partitions",
    trial: None,
    right: Privilege::Granted("DB_OWNER"),
    changes: Some("makes a database for the canary"),
    purpose: "make the canary's database",
    ..CANARY
};

/// Creates a table. The database's creator may call it.
pub static CREATE_PARTITIONED_TABLE: Function = Function {
    name: "createPartitionedTable",
    arguments: "database, table, name, column",
    changes: Some("makes a table for the canary"),
    purpose: "make the canary's table",
    ..DATABASE
};

/// Drops a table. The database's creator may call it.
pub static DROP_TABLE: Function = Function {
    name: "dropTable",
    arguments: "database, table",
    changes: Some("removes the canary's rows of earlier rollouts"),
    purpose: "keep the canary's table small",
    without: "the canary's table grows with each rollout",
    ..DATABASE
};

/// A handle of a table, to read it or write to it.
pub static LOAD_TABLE: Function = Function {
    name: "loadTable",
    arguments: "database, table",
    trial: None,
    needs: "the canary's table",
    right: Privilege::Granted("TABLE_READ"),
    purpose: "read the canary's rows back",
    ..CANARY
};

/// Inserts rows and returns how many were accepted.
pub static TABLE_INSERT: Function = Function {
    name: "tableInsert",
    arguments: "table, rows",
    trial: None,
    // Before 2.00.9 `TABLE_WRITE`.
    right: Privilege::Granted("TABLE_INSERT"),
    answer: ReturnShape::One(Shape::Whole),
    changes: Some("adds rows to the canary's table"),
    purpose: "write the canary's rows",
    ..CANARY
};

pub(super) const CANARY_TABLE: &[&Function] = &[
    &EXISTS_TABLE,
    &EXISTS_DATABASE,
    &DATABASE,
    &CREATE_PARTITIONED_TABLE,
    &DROP_TABLE,
    &LOAD_TABLE,
    &TABLE_INSERT,
];

/// Creates the canary's own database and table, with `partitions` partitions. The names are
/// interpolated into the script: the caller must have validated them.
pub fn create_canary_table(database: &str, table: &str, engine: &str, partitions: u32) -> Script {
    let last = partitions.saturating_sub(1);
    // OLAP is the default engine in every version.
    let engine_option = match engine {
        "TSDB" | "PKEY" => format!(", engine=\"{engine}\""),
        _ => String::new(),
    };
    let handle = format!("database(\"{database}\", VALUE, 0..{last}{engine_option})");
    Script::new(
        &CREATE_PARTITIONED_TABLE,
        &[&DATABASE],
        canary_table_source(&handle, table, engine),
    )
}

/// Creates the canary's own table in its existing database. A server may refuse to declare that again.
pub fn add_canary_table(database: &str, table: &str, engine: &str) -> Script {
    let source = canary_table_source(&format!("database(\"{database}\")"), table, engine);
    Script::new(&CREATE_PARTITIONED_TABLE, &[&OPEN_DATABASE], source)
}

fn canary_table_source(database_handle: &str, table: &str, engine: &str) -> String {
    let options = match engine {
        // Older versions demand a time as the last sort column.
        "TSDB" => ", sortColumns=`epoch`sent",
        "PKEY" => ", primaryKey=`epoch`seq`part",
        _ => "",
    };
    format!(
        "grayfin_db = {database_handle}\ngrayfin_t = table(1:0, `epoch`seq`attempt`part`sent, \
         [LONG, LONG, INT, INT, TIMESTAMP])\ngrayfin_db.createPartitionedTable(grayfin_t, \
         `{table}, `part{options})"
    )
}

/// Any one row of a table, with all its columns.
pub fn sample_row(database: &str, table: &str) -> Script {
    let source = format!("select top 1 * from loadTable(\"{database}\", \"{table}\")");
    Script::new(&LOAD_TABLE, &[], source)
}

/// Drops the canary's own table, unless it has a row of these epochs. Check and drop are one
/// script, so that a script that the node runs late sees the rows written since.
pub fn drop_canary_table(database: &str, table: &str, (first, last): (i64, i64)) -> Script {
    let source = format!(
        "grayfin_n = exec count(*) from loadTable(\"{database}\", \"{table}\") where epoch >= {first}l and epoch <= {last}l\n\
         if(grayfin_n == 0){{ dropTable(database(\"{database}\"), `{table}) }}"
    );
    Script::new(&DROP_TABLE, &[&LOAD_TABLE, &OPEN_DATABASE], source)
}

/// When the newest row outside these epochs was sent; null if there is none.
pub fn newest_other_row(database: &str, table: &str, (first, last): (i64, i64)) -> Script {
    let source = format!(
        "select max(sent) as newest from loadTable(\"{database}\", \"{table}\") where epoch < \
         {first}l or epoch > {last}l"
    );
    Script::new(&LOAD_TABLE, &[], source)
}

/// Inserts rows into a table: the form of request that official clients use.
pub fn insert_into(database: &str, table: &str) -> PartialApplication {
    let text = format!("tableInsert{{loadTable('{database}', '{table}')}}");
    PartialApplication::new(&TABLE_INSERT, &[&LOAD_TABLE], text)
}

/// Counts the rows of a canary's first partition: a cheap query that shows whether its table is
/// readable.
pub fn count_first_partition(database: &str, table: &str) -> Script {
    let source =
        format!("exec count(*) from loadTable(\"{database}\", \"{table}\") where part == 0");
    Script::new(&LOAD_TABLE, &[], source)
}

/// Counts the copies of each row of an epoch: columns `seq` and `n`. The literals have the LONG
/// suffix, because the epoch does not fit into an INT.
pub fn count_canary_rows(database: &str, table: &str, epoch: i64, from: u64, to: u64) -> Script {
    let source = format!(
        "select count(*) as n from loadTable(\"{database}\", \"{table}\") where epoch == {epoch}l \
         and seq >= {from}l and seq < {to}l group by seq"
    );
    Script::new(&LOAD_TABLE, &[], source)
}
