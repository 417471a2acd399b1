//! Partition schemes, and the specs of databases and tables as the controllers keep them.

use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};
use standin_lang::eval::{Condition, Operator};
use standin_lang::value::{Cell, Table, Type, Value, Vector, cast_cell, format};
use standin_lang::wire::{self, Limits, Recipient};

/// Partition types by their numbers in scripts.
pub(crate) const VALUE: i64 = 1;
pub(crate) const RANGE: i64 = 2;
pub(crate) const COMPO: i64 = 4;
pub(crate) const HASH: i64 = 5;

/// Between the levels of a key.
const LEVELS: &str = "/";

/// One level of a scheme.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Level {
    /// [`VALUE`], [`RANGE`] or [`HASH`].
    pub(crate) kind: i64,
    /// The scheme, as [`to_hex`] writes it.
    pub(crate) scheme: String,
}

/// What the controllers keep of a database.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DatabaseSpec {
    pub(crate) levels: Vec<Level>,
    pub(crate) engine: String,
    pub(crate) atomic: String,
    pub(crate) granularity: String,
    pub(crate) owner: String,
}

/// What the controllers keep of a table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TableSpec {
    /// Names and type codes.
    pub(crate) columns: Vec<(String, u8)>,
    pub(crate) partition_columns: Vec<String>,
    pub(crate) sort_columns: Vec<String>,
    pub(crate) keep_duplicates: String,
    /// Of a PKEY table: a row replaces the one that has the same values in these columns.
    #[serde(default)]
    pub(crate) primary_key: Vec<String>,
}

/// Writes a value as text.
pub(crate) fn to_hex(value: &Value) -> Result<String, String> {
    let bytes = wire::encode(value, Recipient::Node).map_err(|error| error.to_string())?;
    Ok(HEXLOWER.encode(&bytes))
}

/// Reads a value back.
pub(crate) fn from_hex(text: &str) -> Result<Value, String> {
    let bytes =
        HEXLOWER.decode(text.as_bytes()).map_err(|_| "rows that cannot be read".to_owned())?;
    let (value, _) =
        wire::decode(&bytes, true, &Limits::default()).map_err(|error| error.to_string())?;
    Ok(value)
}

impl Level {
    /// A level of a database that is made.
    pub(crate) fn new(kind: i64, scheme: &Value) -> Result<Self, String> {
        let vector = scheme.to_vector().ok_or("the partition scheme must be a vector")?;
        match kind {
            VALUE if vector.is_empty() => return Err("an empty partition scheme".to_owned()),
            RANGE if vector.len() < 2 => {
                return Err("a RANGE scheme needs two values at least".to_owned());
            }
            HASH => {
                let buckets = vector.get(1).as_i64();
                if vector.len() != 2 || buckets.is_none_or(|n| n < 1) {
                    return Err("a HASH scheme is [type, number]".to_owned());
                }
            }
            VALUE | RANGE => {}
            _ => return Err(format!("the stand-in does not model partition type {kind}")),
        }
        Ok(Self { kind, scheme: to_hex(&Value::Vector(vector))? })
    }

    /// The scheme as a vector.
    pub(crate) fn vector(&self) -> Vector {
        from_hex(&self.scheme).ok().and_then(|value| value.to_vector()).unwrap_or_else(|| {
            // It was written by `new`.
            Vector::empty(Type::Void)
        })
    }

    pub(crate) fn kind_name(&self) -> &'static str {
        match self.kind {
            VALUE => "VALUE",
            RANGE => "RANGE",
            _ => "HASH",
        }
    }
}

/// A partition level, parsed for use.
struct ParsedLevel {
    kind: i64,
    scheme: Vector,
}

/// A scheme over a table's columns, read for use.
pub(crate) struct Partitioner {
    levels: Vec<(ParsedLevel, usize)>,
}

/// Where a row goes.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum RowPlacement {
    /// To this partition.
    Key(String),
    /// To a partition of a VALUE level that does not exist yet: the level and the value.
    New(usize, Cell),
    /// No partition takes it: the row is dropped, as DolphinDB does.
    Outside,
}

impl Partitioner {
    /// Prepares a scheme for a table.
    pub(crate) fn new(database: &DatabaseSpec, table: &TableSpec) -> Result<Self, String> {
        let mut levels = Vec::new();
        for (level, column) in database.levels.iter().zip(&table.partition_columns) {
            let position = table
                .columns
                .iter()
                .position(|(name, _)| name.eq_ignore_ascii_case(column))
                .ok_or_else(|| format!("the partition column {column} does not exist"))?;
            levels.push((ParsedLevel { kind: level.kind, scheme: level.vector() }, position));
        }
        if levels.len() != database.levels.len() {
            return Err("the number of partition columns does not fit the scheme".to_owned());
        }
        Ok(Self { levels })
    }

    /// Where a row of a typed table goes.
    pub(crate) fn place(&self, table: &Table, row: usize) -> RowPlacement {
        let mut parts = Vec::new();
        for (number, (level, position)) in self.levels.iter().enumerate() {
            let column = table.columns().get(*position).map(|(_, column)| column);
            let Some((ty, cell)) = column.and_then(|c| Some((c.ty, c.cells.get(row)?))) else {
                return RowPlacement::Outside;
            };
            match level.place(ty, cell) {
                RowPlacement::Key(part) => parts.push(part),
                RowPlacement::New(_, value) => return RowPlacement::New(number, value),
                RowPlacement::Outside => return RowPlacement::Outside,
            }
        }
        RowPlacement::Key(parts.join(LEVELS))
    }

    /// Partition pruning: returns whether the partition with a key may have rows that meet the conditions. Only
    /// equality with a constant of the column's own type prunes.
    pub(crate) fn key_filter(
        &self,
        table: &TableSpec,
        conditions: &[Condition],
    ) -> impl Fn(&str) -> bool + use<> {
        let required_part = |(level, position): &(ParsedLevel, usize)| {
            let (column, type_code) = table.columns.get(*position)?;
            let equality = conditions.iter().find(|it| {
                it.operator == Operator::Equal && it.column.eq_ignore_ascii_case(column)
            })?;
            let Value::Scalar(constant) = &equality.value else { return None };
            let RowPlacement::Key(part) = level.place(constant.ty, &constant.cell) else {
                return None;
            };
            (constant.ty.code() == *type_code).then_some(part)
        };
        let required: Vec<Option<String>> = self.levels.iter().map(required_part).collect();
        move |key| {
            // A value may contain the separator.
            key.split(LEVELS).count() != required.len()
                || key
                    .split(LEVELS)
                    .zip(&required)
                    .all(|(part, required)| required.as_ref().is_none_or(|it| it == part))
        }
    }

    /// The keys of partitions that a script names: by path, or by a value of the first level.
    pub(crate) fn keys_of(&self, given: &Value) -> Result<Vec<String>, String> {
        let vector = given.to_vector().ok_or("partitions are given by paths or values")?;
        vector
            .values()
            .map(|value| {
                let Value::Scalar(scalar) = value else {
                    return Err("the stand-in does not model partitions given by level".to_owned());
                };
                if let Some(path) = scalar.cell.as_str().and_then(|text| text.strip_prefix('/')) {
                    return Ok(path.to_owned());
                }
                let Some((level, _)) = self.levels.first().filter(|_| self.levels.len() == 1)
                else {
                    return Err("the stand-in does not model partitions given by level".to_owned());
                };
                match level.place(scalar.ty, &scalar.cell) {
                    RowPlacement::Key(key) => Ok(key),
                    RowPlacement::New(..) | RowPlacement::Outside => {
                        Err("The partition does not exist.".to_owned())
                    }
                }
            })
            .collect()
    }
}

impl ParsedLevel {
    fn place(&self, ty: Type, cell: &Cell) -> RowPlacement {
        match self.kind {
            VALUE => {
                let Some(value) = cast_cell(ty, cell, self.scheme.ty).filter(|v| !v.is_null())
                else {
                    return RowPlacement::Outside;
                };
                if self.scheme.cells.contains(&value) {
                    RowPlacement::Key(value_key(self.scheme.ty, &value))
                } else {
                    RowPlacement::New(0, value)
                }
            }
            RANGE => self.range(ty, cell).map_or(RowPlacement::Outside, RowPlacement::Key),
            _ => self.hash(ty, cell).map_or(RowPlacement::Outside, RowPlacement::Key),
        }
    }

    fn range(&self, ty: Type, cell: &Cell) -> Option<String> {
        let value = cast_cell(ty, cell, self.scheme.ty).filter(|value| !value.is_null())?;
        self.scheme.cells.windows(2).find_map(|pair| {
            let [low, high] = pair else { return None };
            let inside = value.compare(low)?.is_ge() && value.compare(high)?.is_lt();
            let text = |cell| value_key(self.scheme.ty, cell);
            inside.then(|| format!("{}_{}", text(low), text(high)))
        })
    }

    fn hash(&self, ty: Type, cell: &Cell) -> Option<String> {
        let code = u8::try_from(self.scheme.get(0).as_i64()?).ok()?;
        let buckets = u64::try_from(self.scheme.get(1).as_i64()?).ok()?;
        let ty_wanted = Type::from_code(code)?;
        let value = cast_cell(ty, cell, ty_wanted)?;
        let text = format::cell_text(ty_wanted, &value);
        // FNV-1a: any spread will do, the real function is not known.
        let hash = text.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
        });
        Some(format!("Key{}", hash.checked_rem(buckets)?))
    }
}

/// A value's part of a path: `20230101` for a date.
fn value_key(ty: Type, cell: &Cell) -> String {
    let text = format::cell_text(ty, cell);
    if ty.is_temporal() { text.replace(['.', ':'], "") } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(levels: Vec<Level>) -> DatabaseSpec {
        DatabaseSpec {
            levels,
            engine: "TSDB".to_owned(),
            atomic: "TRANS".to_owned(),
            granularity: "TABLE".to_owned(),
            owner: "admin".to_owned(),
        }
    }

    fn table_spec() -> TableSpec {
        TableSpec {
            columns: vec![
                ("time".to_owned(), Type::Timestamp.code()),
                ("id".to_owned(), Type::Int.code()),
            ],
            partition_columns: vec!["time".to_owned(), "id".to_owned()],
            sort_columns: Vec::new(),
            keep_duplicates: "ALL".to_owned(),
            primary_key: Vec::new(),
        }
    }

    fn rows(ms: i64, id: i64) -> Table {
        Table::new([
            ("time", Vector::new(Type::Timestamp, vec![Cell::Int(ms)])),
            ("id", Vector::new(Type::Int, vec![Cell::Int(id)])),
        ])
        .unwrap()
    }

    #[test]
    fn a_row_goes_to_the_partition_of_its_values() {
        let dates = Vector::new(Type::Date, vec![Cell::Int(19_358), Cell::Int(19_359)]);
        let levels = vec![
            Level::new(VALUE, &Value::Vector(dates)).unwrap(),
            Level::new(RANGE, &Value::Vector(Vector::ints([0, 50, 100]))).unwrap(),
        ];
        let partitioner = Partitioner::new(&spec(levels), &table_spec()).unwrap();
        let day = 86_400_000;
        let place = |ms, id| partitioner.place(&rows(ms, id), 0);
        assert_eq!(place(19_358 * day + 5, 50), RowPlacement::Key("20230101/50_100".to_owned()));
        assert_eq!(place(19_359 * day, 49), RowPlacement::Key("20230102/0_50".to_owned()));
        assert_eq!(place(19_360 * day, 49), RowPlacement::New(0, Cell::Int(19_360)));
        assert_eq!(place(19_359 * day, 100), RowPlacement::Outside);
        assert_eq!(place(19_359 * day, -1), RowPlacement::Outside);
    }

    #[test]
    fn only_equality_on_a_partition_column_prunes() {
        let dates = Vector::new(Type::Date, vec![Cell::Int(19_358)]);
        let levels = vec![
            Level::new(VALUE, &Value::Vector(dates)).unwrap(),
            Level::new(RANGE, &Value::Vector(Vector::ints([0, 50, 100]))).unwrap(),
        ];
        let partitioner = Partitioner::new(&spec(levels), &table_spec()).unwrap();
        let scanned = |column: &str, operator| {
            let condition =
                Condition { column: column.to_owned(), operator, value: Value::int(50) };
            ["20230101/0_50", "20230101/50_100"]
                .map(partitioner.key_filter(&table_spec(), &[condition]))
        };
        assert_eq!(scanned("ID", Operator::Equal), [false, true]);
        assert_eq!(scanned("id", Operator::NotEqual), [true, true]);
        assert_eq!(scanned("price", Operator::Equal), [true, true]);
        assert_eq!(scanned("time", Operator::Equal), [true, true]);
    }

    #[test]
    fn a_hash_scheme_spreads_and_stays() {
        let scheme = Value::Vector(Vector::ints([4, 3]));
        let levels = vec![Level::new(HASH, &scheme).unwrap()];
        let mut table = table_spec();
        table.partition_columns = vec!["id".to_owned()];
        let partitioner = Partitioner::new(&spec(levels), &table).unwrap();
        let keys: std::collections::BTreeSet<String> = (0..50)
            .map(|id| {
                let place = partitioner.place(&rows(0, id), 0);
                let RowPlacement::Key(key) = place else { panic!("{place:?}") };
                key
            })
            .collect();
        assert_eq!(keys.len(), 3);
    }

    #[test]
    fn schemes_that_make_no_sense_are_refused() {
        assert!(Level::new(RANGE, &Value::int(1)).is_err());
        assert!(Level::new(HASH, &Value::Vector(Vector::ints([4, 0]))).is_err());
        assert!(Level::new(3, &Value::int(1)).is_err());
    }

    #[test]
    fn values_survive_as_text() {
        let table = Value::Table(rows(5, 7));
        assert_eq!(from_hex(&to_hex(&table).unwrap()).unwrap(), table);
        assert!(from_hex("zz").is_err());
        assert!(from_hex("0").is_err());
    }
}
