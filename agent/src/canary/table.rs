//! The canary's tables: its own, created on first use, or one that the site provides.
//!
//! The canary has its own table for each storage engine that holds the site's data, because each
//! engine has its own files, caches and logs, which an upgrade can break independently. The
//! database has one partition per value of `part`. Thousands are declared up front and each is
//! created by its first row. So the writer gets a new partition whenever it wants one, without
//! `newValuePartitionPolicy=add`, which is off by default and without which rows of an undeclared
//! partition vanish silently.
//!
//! Where the running version can do so safely, the coordinator has the first writer of a rollout
//! drop and recreate the canary's own table, so that it holds the rows of one rollout only.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use grayfin_proto::net::client::error_chain;
use grayfin_types::{
    RolloutId,
    host::NodeSpec,
    plan::CanarySpec,
    rollout::CanaryStatus,
    rule::{check_rule, rule_enforced},
};

use crate::{
    canary::{CanaryCluster, Tally},
    ddb::{
        CallOptions, Error, Table, Value, Vector,
        catalogue::{
            self, Account, EXISTS_DATABASE, EXISTS_TABLE, OWN_TABLE, PartialApplication, Script,
        },
        pool::PooledConnection,
    },
    files::Hasher,
    probe::{OLAP, own_database, validate_site_table},
};

/// Declared partitions: with a new one every ten seconds they last eleven hours before the first is
/// used again.
pub(super) const PARTS: u32 = 4000;

/// The columns of our tables, in their order.
const COLUMNS: [&str; 5] = ["epoch", "seq", "attempt", "part", "sent"];

/// The table that the canary writes to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CanaryTable {
    database: String,
    table: String,
    /// Its storage engine; empty if that is not known.
    pub(super) engine: String,
    /// The canary owns the table: it creates it if missing, and periodically writes to new
    /// partitions.
    pub(super) is_own: bool,
    /// The total over all tables.
    pub(super) rows_per_second: u32,
}

/// Why the canary's table cannot be written to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum CanaryTableError {
    /// The table is missing, and DolphinDB refuses to create it.
    NotMade(String),
    /// Its existence could not be determined right now.
    Unknown(String),
}

impl CanaryTable {
    /// Returns the table that `spec` selects in a storage engine; `None` if the canary is off or
    /// cannot write to the engine.
    pub(super) fn from_spec(spec: &CanarySpec, engine: &str) -> Result<Option<Self>, String> {
        match spec {
            CanarySpec::Off => Ok(None),
            CanarySpec::New { rows_per_second } => Ok(own_database(engine).map(|database| Self {
                database,
                table: OWN_TABLE.to_owned(),
                engine: engine.to_owned(),
                is_own: true,
                rows_per_second: (*rows_per_second).max(1),
            })),
            CanarySpec::Table { database, table, rows_per_second } => {
                validate_site_table(database, table)?;
                Ok(Some(Self {
                    database: database.clone(),
                    table: table.clone(),
                    engine: engine.to_owned(),
                    is_own: false,
                    rows_per_second: (*rows_per_second).max(1),
                }))
            }
        }
    }

    /// Creates the canary's own database and table if they are missing.
    /// Returns whether this call has created it.
    pub(super) async fn ensure_exists(
        &self,
        lease: &mut PooledConnection<'_>,
        deadline: Duration,
    ) -> Result<bool, CanaryTableError> {
        if !self.is_own {
            return Ok(false);
        }

        let call = CallOptions::normal(deadline);
        let names = [Value::text(self.database.as_str()), Value::text(self.table.as_str())];
        let exists = lease.call_function(&EXISTS_TABLE, &names, &call).await;
        match exists.map(|value| value.boolean()) {
            Ok(Some(true)) => return Ok(false),
            Ok(Some(false)) => {}
            Ok(None) => {
                let why = "`existsTable` answered neither true nor false";
                return Err(CanaryTableError::Unknown(why.to_owned()));
            }
            Err(error) => return Err(CanaryTableError::Unknown(error_chain(&error))),
        }

        let Err(error) = self.create(lease, &call).await else { return Ok(true) };

        // Another writer may have created it concurrently.
        match lease.call_function(&EXISTS_TABLE, &names, &call).await.map(|value| value.boolean()) {
            Ok(Some(true)) => Ok(false),
            Ok(Some(false)) if error.is_server() => {
                Err(CanaryTableError::NotMade(self.describe_create_error(&error)))
            }
            Ok(_) | Err(_) => Err(CanaryTableError::Unknown(format!(
                "make the canary's table: {}",
                error_chain(&error)
            ))),
        }
    }

    /// Creates the table, and the database only if that is missing too.
    async fn create(
        &self,
        lease: &mut PooledConnection<'_>,
        call: &CallOptions,
    ) -> Result<(), Error> {
        let Self { database, table, engine, .. } = self;
        let name = [Value::text(database.as_str())];
        let exists = lease.call_function(&EXISTS_DATABASE, &name, call).await?;

        let script = if exists.boolean() == Some(true) {
            catalogue::add_canary_table(database, table, engine)
        } else {
            catalogue::create_canary_table(database, table, engine, PARTS)
        };
        lease.run_script(&script, call).await.map(drop)
    }

    /// Drops the canary's own table if it has rows and none are from this rollout. Never drops a
    /// table of the site, nor one with the same name but other columns. If DolphinDB refuses,
    /// the rows stay, which only costs disk space.
    ///
    /// # Errors
    /// The outcome is unknown. No row may be written then: the drop may still take effect.
    pub(super) async fn reset(
        &self,
        lease: &mut PooledConnection<'_>,
        epoch: i64,
        deadline: Duration,
    ) -> Result<(), String> {
        if !self.is_own {
            return Ok(());
        }
        match self.drop_if_ours(lease, epoch, &CallOptions::normal(deadline)).await {
            Ok(()) => Ok(()),
            Err(error) if error.is_server() => {
                tracing::warn!(
                    database = self.database,
                    reason = error_chain(&error),
                    "the canary's rows of earlier rollouts stay"
                );
                Ok(())
            }
            Err(error) => Err(error_chain(&error)),
        }
    }

    /// Drops the table if it has the canary's columns and has rows, none of them from this rollout.
    /// The script checks the last condition on the server.
    async fn drop_if_ours(
        &self,
        lease: &mut PooledConnection<'_>,
        epoch: i64,
        call: &CallOptions,
    ) -> Result<(), Error> {
        let database = self.database.as_str();
        let table = self.table.as_str();
        let names = [Value::text(database), Value::text(table)];
        if lease.call_function(&EXISTS_TABLE, &names, call).await?.boolean() != Some(true) {
            return Ok(());
        }

        let sample = lease.run_script(&catalogue::sample_row(database, table), call).await?;
        let is_ours = |it: &Table| it.columns.iter().map(|(name, _)| name.as_str()).eq(COLUMNS);
        if sample.table().is_some_and(|it| it.rows > 0 && is_ours(it)) {
            let script = catalogue::drop_canary_table(database, table, rollout_epoch_range(epoch));
            lease.run_script(&script, call).await?;
        }
        Ok(())
    }

    /// Whether another rollout wrote to the canary's own table after `after_ms`; false if no data
    /// node confirms it.
    pub(super) async fn is_reused(&self, site: &CanaryCluster, epoch: i64, after_ms: u64) -> bool {
        let query =
            catalogue::newest_other_row(&self.database, &self.table, rollout_epoch_range(epoch));
        for node in site.data_nodes().await.iter().filter(|_| self.is_own) {
            let Ok(response) = query_node(site, node, &query).await else { continue };
            let newest = response.table().and_then(|it| it.column("newest")?.integer(0));
            return newest.and_then(|it| u64::try_from(it).ok()).is_some_and(|it| it > after_ms);
        }
        false
    }

    /// Explains why the table could not be created, with a remedy.
    fn describe_create_error(&self, error: &Error) -> String {
        let database = &self.database;
        let table = &self.table;
        let engine = &self.engine;
        let engine = if engine.is_empty() { OLAP } else { engine };
        let remedy = if error.is_permission_denied() {
            "give the account `operate` the right DB_OWNER".to_owned()
        } else {
            format!(
                "correct what it says, or have the canary write to a {engine} table of yours: \
                 `--canary table DB.TABLE`"
            )
        };
        format!(
            "`{database}` with the table `{table}` cannot be made in the engine {engine}: {}; \
             {remedy}",
            error_chain(error)
        )
    }

    /// The partial application that inserts rows into the table.
    pub(super) fn insert_function(&self) -> PartialApplication {
        catalogue::insert_into(&self.database, &self.table)
    }

    /// The query that counts the copies of each row of an epoch.
    pub(super) fn count_query(&self, epoch: i64, from: u64, to: u64) -> Script {
        catalogue::count_canary_rows(&self.database, &self.table, epoch, from, to)
    }
}

/// Consecutively numbered rows of one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Batch {
    pub(super) from: u64,
    pub(super) to: u64,
    pub(super) part: u32,
    pub(super) attempt: u32,
}

impl Batch {
    pub(super) const fn rows(&self) -> u64 {
        self.to - self.from
    }

    pub(super) fn to_table(&self, epoch: i64, sent_ms: u64) -> Table {
        let count = usize::try_from(self.rows()).unwrap_or(0);
        let seqs = (self.from..self.to).map(|seq| i64::try_from(seq).unwrap_or(i64::MAX)).collect();
        let int_column = |number: u32| vec![i32::try_from(number).unwrap_or(i32::MAX); count];
        let sent = i64::try_from(sent_ms).unwrap_or(0);
        let values = [
            Vector::long(vec![epoch; count]),
            Vector::long(seqs),
            Vector::int(int_column(self.attempt)),
            Vector::int(int_column(self.part)),
            Vector::timestamp(vec![sent; count]),
        ];
        let columns = COLUMNS.map(str::to_owned).into_iter().zip(values).collect();
        Table { rows: count, columns }
    }
}

/// The value of the column `epoch`. It includes a hash of the rollout's id, because rows of
/// different rollouts share a table.
pub(super) fn epoch_column_value(rollout: &RolloutId, epoch: u64) -> i64 {
    let mut hasher = Hasher::default();
    hasher.update(rollout.as_str().as_bytes());
    let digest = hasher.finish();
    // 47 bits of the digest above 16 bits of the epoch: always positive, never null.
    let prefix = digest.get(..12).and_then(|text| u64::from_str_radix(text, 16).ok()).unwrap_or(1);
    let number = ((prefix >> 1) << 16) | (epoch & 0xffff);
    i64::try_from(number).unwrap_or(i64::MAX)
}

/// The first and last value of the column `epoch` that belong to the same rollout as `epoch`.
const fn rollout_epoch_range(epoch: i64) -> (i64, i64) {
    (epoch & !0xffff, epoch | 0xffff)
}

/// Row numbers per query: the response has at most this many rows of 16 bytes. Each query scans the
/// entire table, and the coordinator retries after a minute, so there must be few queries, even
/// after days.
const WINDOW: u64 = 500_000;
/// The maximum number of missing ranges that are listed.
const EXAMPLES_MAX: usize = 10;
/// The backoff between two rounds over all nodes.
const PAUSE: Duration = Duration::from_millis(200);

/// The result of verifying the acknowledged rows of one epoch.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct ReadBackResult {
    verified: u64,
    lost: u64,
    duplicates: u64,
    examples: Vec<String>,
    /// Why not everything could be read.
    pub(super) problem: Option<String>,
}

impl ReadBackResult {
    /// Copies the result into `status`.
    pub(super) fn apply_to(self, status: &mut CanaryStatus) {
        status.verified = self.verified;
        status.lost = self.lost;
        status.duplicates = self.duplicates;
        status.lost_examples = self.examples;
        if self.problem.is_some() {
            status.problem = self.problem;
        }
    }
}

/// Compares all acknowledged rows of one epoch with what is in the table. Tries every data node
/// until `deadline`, and reports what it could not read. `column` is the value that the rows have
/// in the table's epoch column.
pub(super) async fn read_back(
    site: &CanaryCluster,
    target: &CanaryTable,
    epoch: u64,
    column: i64,
    tally: &Tally,
    deadline: Instant,
) -> ReadBackResult {
    let mut result = ReadBackResult::default();
    let end = tally.acked.iter().last().map_or(0, |(_, to)| to).max(tally.planned);
    let mut from = 0;
    let mut node_index = 0;
    while from < end {
        let to = end.min(from.saturating_add(WINDOW));
        if tally.acked.intersect(from, to).next().is_some() {
            let query = target.count_query(column, from, to);
            match fetch_row_counts(site, &query, &mut node_index, deadline).await {
                Ok(counts) => compare_window(&mut result, epoch, tally, from, to, &counts),
                Err(why) => {
                    let unread = tally.acked.count() - result.verified - result.lost;
                    result.problem =
                        Some(format!("{unread} acknowledged rows could not be read back: {why}"));
                    return result;
                }
            }
        }
        from = to;
    }
    result
}

/// Queries the data nodes in turn until one responds.
async fn fetch_row_counts(
    site: &CanaryCluster,
    query: &Script,
    node_index: &mut usize,
    deadline: Instant,
) -> Result<HashMap<u64, u64>, String> {
    let mut failures = 0_usize;
    loop {
        let nodes = site.data_nodes().await;
        let node = nodes.get(*node_index % nodes.len().max(1));
        let why = match node {
            Some(node) => match query_node(site, node, query)
                .await
                .and_then(|response| parse_row_counts(&response))
            {
                Ok(counts) => return Ok(counts),
                Err(why) => format!("`{}`: {why}", node.alias),
            },
            None => "no data node is known".to_owned(),
        };

        *node_index = node_index.wrapping_add(1);
        failures += 1;
        if Instant::now() >= deadline {
            return Err(why);
        }
        let has_tried_all_nodes = failures.is_multiple_of(nodes.len().max(1));
        if has_tried_all_nodes {
            tokio::time::sleep(PAUSE).await;
        }
    }
}

async fn query_node(
    site: &CanaryCluster,
    node: &NodeSpec,
    query: &Script,
) -> Result<Value, String> {
    let pool = site.prober.pool();
    let lease = pool.checkout(node, Account::Operate, site.limits.connect).await;
    let mut lease = lease.map_err(|error| error.describe())?;
    let call = CallOptions::normal(site.limits.read);
    lease.run_script(query, &call).await.map_err(|error| error_chain(&error))
}

/// Parses the number of copies of each row.
fn parse_row_counts(response: &Value) -> Result<HashMap<u64, u64>, String> {
    let table = response.table().ok_or("it answered no table")?;
    let number = |name: &str, row: usize| {
        let value = table.column(name).and_then(|column| column.integer(row));
        value
            .and_then(|number| u64::try_from(number).ok())
            .ok_or_else(|| format!("a row of its answer has no good `{name}`"))
    };
    (0..table.rows).map(|row| Ok((number("seq", row)?, number("n", row)?))).collect()
}

/// Counts each acknowledged row in `from..to` as verified or lost, and notes runs of lost rows as
/// examples. `counts` says how often each sequence number is in the table.
fn compare_window(
    result: &mut ReadBackResult,
    epoch: u64,
    tally: &Tally,
    from: u64,
    to: u64,
    counts: &HashMap<u64, u64>,
) {
    if rule_enforced("repeats-counted") {
        result.duplicates += counts.values().map(|count| count.saturating_sub(1)).sum::<u64>();
    }

    let mut missing: Option<(u64, u64)> = None;
    for seq in tally.acked.intersect(from, to).flat_map(|(from, to)| from..to) {
        let is_present = counts.get(&seq).is_some_and(|count| *count > 0);
        if check_rule("missing-row-is-lost", is_present) {
            result.verified += 1;
            continue;
        }
        result.lost += 1;
        match &mut missing {
            Some((_, end)) if *end == seq => *end = seq + 1,
            Some(range) => {
                push_example(&mut result.examples, epoch, *range);
                *range = (seq, seq + 1);
            }
            None => missing = Some((seq, seq + 1)),
        }
    }
    if let Some(range) = missing {
        push_example(&mut result.examples, epoch, range);
    }
}

fn push_example(examples: &mut Vec<String>, epoch: u64, (from, to): (u64, u64)) {
    if examples.len() < EXAMPLES_MAX {
        examples.push(match to - from {
            1 => format!("epoch {epoch} row {from}"),
            _ => format!("epoch {epoch} rows {from} to {}", to - 1),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_the_site_cannot_break_out_of_a_script() {
        let spec = |database: &str, table: &str| CanarySpec::Table {
            database: database.to_owned(),
            table: table.to_owned(),
            rows_per_second: 5,
        };
        assert!(CanaryTable::from_spec(&spec("dfs://a/b-c.d", "rows_1"), "").unwrap().is_some());
        for (database, table) in [
            ("dfs://a\"); x(", "t"),
            ("dfs://a", "t`"),
            ("a", "t"),
            ("dfs://a", ""),
            ("dfs://", "t"),
        ] {
            assert!(
                CanaryTable::from_spec(&spec(database, table), "").is_err(),
                "{database} {table}"
            );
        }
        assert_eq!(CanaryTable::from_spec(&CanarySpec::Off, ""), Ok(None));
    }

    #[test]
    fn each_engine_has_a_database_of_its_own() {
        let spec = CanarySpec::New { rows_per_second: 5 };
        let of =
            |engine| CanaryTable::from_spec(&spec, engine).unwrap().map(|target| target.database);
        for old in ["", "OLAP"] {
            assert_eq!(of(old).as_deref(), Some("dfs://grayfin_canary"));
        }
        assert_eq!(of("TSDB").as_deref(), Some("dfs://grayfin_canary_tsdb"));
        assert_eq!(of("PKEY").as_deref(), Some("dfs://grayfin_canary_pkey"));
        assert_eq!(of("IOTDB"), None);
    }

    #[test]
    fn epochs_of_rollouts_never_meet() {
        let id = |text: &str| RolloutId::new(text).unwrap();
        let one = epoch_column_value(&id("r1"), 1);
        assert!(one > 0);
        assert_eq!(one + 1, epoch_column_value(&id("r1"), 2));
        assert_ne!(one >> 16, epoch_column_value(&id("r2"), 1) >> 16);
    }

    #[test]
    fn a_batch_is_a_table_of_its_rows() {
        let table = Batch { from: 5, to: 8, part: 2, attempt: 1 }.to_table(9, 1000);
        assert_eq!(table.rows, 3);
        assert_eq!(table.column("seq").unwrap().integer(2), Some(7));
        assert!(table.columns.iter().all(|(_, column)| column.len() == 3));
    }

    #[test]
    fn lost_and_repeated_rows_are_counted_and_named() {
        let mut tally = Tally { planned: 30, ..Tally::default() };
        tally.acked.add(0, 20);
        // 20 was sent and its outcome is unknown.
        let mut counts: HashMap<u64, u64> = (0..21).map(|seq| (seq, 1)).collect();
        for lost in [3, 7, 8, 9] {
            counts.remove(&lost);
        }
        counts.insert(5, 3);
        counts.insert(20, 2);
        let mut found = ReadBackResult::default();
        compare_window(&mut found, 2, &tally, 0, 30, &counts);
        assert_eq!((found.verified, found.lost, found.duplicates), (16, 4, 3));
        assert_eq!(found.examples, ["epoch 2 row 3", "epoch 2 rows 7 to 9"]);
    }
}
