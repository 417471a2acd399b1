//! The names of the canary's tables.

use crate::{ddb::catalogue::OWN_DATABASE, probe::OLAP};

/// The engines in which the canary can have a database of its own.
const ENGINES: [&str; 3] = [OLAP, "TSDB", "PKEY"];

/// Lists every database that the canary may have created.
pub(crate) fn own_databases() -> impl Iterator<Item = String> {
    ENGINES.into_iter().filter_map(own_database)
}

/// The canary's own database for an engine; `None` for an unsupported engine.
pub(crate) fn own_database(engine: &str) -> Option<String> {
    match engine {
        // No suffix: existing sites have this name.
        "" | OLAP => Some(OWN_DATABASE.to_owned()),
        _ if ENGINES.contains(&engine) => Some(format!("{OWN_DATABASE}_{}", engine.to_lowercase())),
        _ => None,
    }
}

/// Validates the names of a site's table, because they are interpolated into scripts.
pub(crate) fn validate_site_table(database: &str, table: &str) -> Result<(), String> {
    let is_valid = |text: &str, punctuation: &str| {
        !text.is_empty()
            && text.chars().all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
    };
    let path = database.strip_prefix("dfs://").unwrap_or_default();
    if is_valid(path, "_-./") && is_valid(table, "_") {
        return Ok(());
    }
    Err(format!(
        "`{database}` and `{table}` are not a database `dfs://…` and a table whose names are \
         letters, digits and `_`"
    ))
}
